//! The implementation for macOS, which also runs on Linux. `linux.rs` documents the purpose of each item, and this file the differences.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::SocketAddr;
use std::path::Path;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::{ProcessUsage, count_descriptors};
use crate::error::{Error, Result};

/// The memory of the smallest Mac with Apple silicon.
const ASSUMED_MEMORY_BYTES: u64 = 8 << 30;

/// The highest limit of open files that every release of macOS accepts.
const OPEN_MAX: u64 = 10_240;

pub(crate) const UNREADABLE: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ];

/// A constant, because `sysctl` needs unsafe code, and the value only caps the default size of a cache.
pub(crate) fn available_memory() -> u64 {
    ASSUMED_MEMORY_BYTES
}

/// Unknown, because listing the mounts needs unsafe code.
pub(crate) fn mount_tables() -> Option<(String, String)> {
    None
}

/// Unsupported: no path leads through the entries of `/dev/fd`.
pub(crate) fn link_to_open(_file: &File) -> Option<std::path::PathBuf> {
    None
}

/// There are no cgroups.
pub(crate) fn memory_ceiling() -> Option<u64> {
    None
}

/// Reports only CPU time and open files.
pub(crate) fn process_usage() -> ProcessUsage {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu_seconds = Some(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9);
    ProcessUsage { cpu_seconds, open_files: count_descriptors("/dev/fd"), ..ProcessUsage::default() }
}

/// Unknown, because listing the threads needs unsafe code.
pub(crate) fn has_thread(_prefix: &str) -> Option<bool> {
    None
}

/// Unsupported: APFS copies on write, so allocated space would not be reserved.
pub(crate) fn allocate(_file: &File, _offset: u64, _len: u64) -> rustix::io::Result<()> {
    Err(Errno::OPNOTSUPP)
}

/// Unsupported. rustix has a `fallocate` for macOS, but it always sets the file's length.
pub(crate) fn allocate_past_end(_file: &File, _offset: u64, _len: u64) -> rustix::io::Result<()> {
    Err(Errno::OPNOTSUPP)
}

/// Does nothing: APFS has no such setting.
pub(crate) fn disable_copy_on_write(_file: &File) {}

/// Does nothing, so a check of a file may read a cached copy.
pub(crate) fn evict(_file: &File, _offset: u64, _len: u64) {}

/// Does nothing, and leaves the writing to the next sync.
pub(crate) fn start_writeback(_file: &File, _offset: u64, _len: u64) {}

/// Unsupported: there is no `O_DIRECT`.
pub(crate) fn open_for_direct_reads(_path: &Path) -> io::Result<File> {
    Err(Errno::OPNOTSUPP.into())
}

/// Unsupported. macOS has `O_DSYNC`, but it does not flush the drive's cache, so the writes would not be durable.
pub(crate) fn open_for_direct_writes(_path: &Path) -> io::Result<File> {
    Err(Errno::OPNOTSUPP.into())
}

/// The device number, which identifies a mount on a system without bind mounts.
pub(crate) fn mount_id(path: &Path) -> Option<impl Eq + use<>> {
    path.metadata().ok().map(|meta| meta.dev())
}

pub(crate) fn device_and_inode(path: &Path) -> Result<(u64, u64), Errno> {
    let found = path.metadata().map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    Ok((found.dev(), found.ino()))
}

/// The path of a temporary file. Dropping it removes the file.
pub(crate) type TransientPath = tempfile::TempPath;

/// Creates a temporary file that only this user can read. A killed process leaves it behind.
pub(crate) fn transient_file(name: &str) -> Result<(File, TransientPath)> {
    let file = tempfile::NamedTempFile::with_prefix(format!("quorate-{name}-"));
    file.map(tempfile::NamedTempFile::into_parts).map_err(|err| Error::io("create a file in", std::env::temp_dir(), err))
}

/// Does nothing, because macOS cannot shut a listener down. The port is released when the last descriptor is closed.
pub(crate) fn stop_listening(_socket: impl AsFd) {}

/// Both ends of an idle connection that originates from the reserved port.
///
/// On Linux, a port is reserved by merely binding a socket to it. On macOS, such a socket keeps listeners off its address, and makes
/// connections time out instead of refusing them. A connected socket does neither.
#[cfg(feature = "testing")]
pub(crate) struct PortReservation {
    // Dropped first, because the end that closes first enters `TIME_WAIT`, and that must not be the reserved port.
    _accepted: std::net::TcpStream,
    _socket: tokio::net::TcpSocket,
}

#[cfg(feature = "testing")]
impl PortReservation {
    pub fn new(socket: tokio::net::TcpSocket) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((socket.local_addr()?.ip(), 0))?;
        // Blocking is harmless, because the kernel completes a local handshake by itself.
        rustix::io::ioctl_fionbio(&socket, false)?;
        rustix::net::connect(&socket, &listener.local_addr()?)?;

        // Skip other connections: a client of whichever server last had this listener's port may have connected first.
        loop {
            let (accepted, peer) = listener.accept()?;
            if peer == socket.local_addr()? {
                return Ok(PortReservation { _accepted: accepted, _socket: socket });
            }
        }
    }
}

/// Unsupported.
///
/// # Errors
/// Always fails.
pub fn abstract_socket_address(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "abstract sockets need Linux"))
}

/// Raises the open file limit no further than `OPEN_MAX`. The hard limit is usually "unlimited", which some releases refuse as a soft limit.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(OPEN_MAX, |maximum| maximum.min(OPEN_MAX));
    if limit.current.is_some_and(|current| current < wanted) {
        // On failure, fewer clients can be served.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit });
    }
}

/// Unsupported, so unsent bytes may fill the socket's whole send buffer.
pub(crate) fn limit_unsent_bytes(_: &impl AsFd, _: u32) -> io::Result<()> {
    Err(Errno::OPNOTSUPP.into())
}
