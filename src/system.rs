//! All calls that depend on the operating system. The rest of the crate uses only calls that behave alike on Linux and macOS.
//!
//! There are two implementations with the same items. `linux` is for production. `portable` is for development on macOS, and gives up the
//! features that only Linux has: reserved disk space, direct I/O, and files in memory.
//!
//! The build script chooses between them. With `QUORATE_PORTABLE=1` in its environment it chooses `portable` on Linux too, so that the
//! tests can run that code without a Mac: see `tests/platforms/portable`.
//!
//! # Invariants
//! - No other module has a `cfg` on the system. `tests/layers.rs` checks this.
//! - `portable` has no such `cfg` either, so Linux runs exactly the code that macOS does.
//! - A file operation that the system lacks fails with `EOPNOTSUPP`, as on a Linux file system without it. Callers need only one fallback.
//! - Syncs go through `File::sync_all` and `File::sync_data`. On macOS these flush the drive's cache, and a plain `fsync` does not.

use std::path::Path;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

#[cfg(not(portable))]
mod linux;
#[cfg(portable)]
mod portable;

#[cfg(not(portable))]
pub use linux::*;
#[cfg(portable)]
pub use portable::*;

/// Whether this build uses the portable implementation.
pub const IS_PORTABLE: bool = cfg!(portable);

/// The resource usage of this process. A value is `None` if the system does not report it.
#[derive(Default)]
pub(crate) struct ProcessUsage {
    pub cpu_seconds: Option<f64>,
    /// In seconds since the Unix epoch.
    pub start_time: Option<f64>,
    pub resident_bytes: Option<f64>,
    pub virtual_bytes: Option<f64>,
    pub open_files: Option<f64>,
}

/// Atomically exchanges the names of two files or directories.
pub(crate) fn exchange(first: &Path, second: &Path) -> Result<(), Errno> {
    let exchanged = renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE);
    // The two codes are equal on Linux, and differ on macOS.
    exchanged.map_err(|errno| if errno == Errno::NOTSUP { Errno::OPNOTSUPP } else { errno })
}

/// Counts the entries of a directory that lists this process's descriptors.
fn count_descriptors(dir: &str) -> Option<f64> {
    // Subtract one, because the directory itself is open while it is read.
    std::fs::read_dir(dir).ok().map(|files| files.count().saturating_sub(1) as f64)
}
