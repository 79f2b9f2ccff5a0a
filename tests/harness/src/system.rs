//! The calls that only Linux has. Elsewhere they fail, so the harness compiles for macOS, and tests without these faults run there.

#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no crate wraps seccomp notifications without linking libseccomp")]
mod seccomp;
#[cfg(not(target_os = "linux"))]
mod unsupported;

#[cfg(target_os = "linux")]
pub(crate) use seccomp::{Call, Listener};
#[cfg(not(target_os = "linux"))]
pub(crate) use unsupported::{Call, Listener, enter_new_namespaces};

/// Gives the calling thread its own network and mount namespaces.
#[cfg(target_os = "linux")]
pub(crate) fn enter_new_namespaces() -> std::io::Result<()> {
    use nix::sched::{CloneFlags, unshare};
    Ok(unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?)
}
