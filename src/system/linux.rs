//! The calls that depend on the operating system, as implemented for Linux.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, AtFlags, CWD, FallocateFlags, IFlags, MemfdFlags, OFlags, StatxFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::error::{Error, Result};

mod memory;
mod usage;

pub(crate) use memory::{available_memory, memory_ceiling};
pub(crate) use usage::{has_thread, process_usage};

/// The errors with which the system reports that stored data is unreadable.
pub(crate) const UNREADABLE: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA, Errno::UCLEAN];

/// Allocates disk space for a range, and extends the file to cover it.
pub(crate) fn allocate(file: &File, offset: u64, len: u64) -> rustix::io::Result<()> {
    retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), offset, len))
}

/// Allocates disk space for a range without changing the file's length.
pub(crate) fn allocate_past_end(file: &File, offset: u64, len: u64) -> rustix::io::Result<()> {
    retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, offset, len))
}

/// Turns off copy-on-write for a file on btrfs, so that allocated space is really reserved. The file loses btrfs' checksums too, so it
/// needs its own. Does nothing if the file is not empty, or is on another file system.
pub(crate) fn disable_copy_on_write(file: &File) {
    use rustix::fs::{fstatfs, ioctl_getflags, ioctl_setflags};
    const BTRFS_MAGIC: u32 = 0x9123_683e;
    if retry_on_intr(|| fstatfs(file)).is_ok_and(|stat| stat.f_type as u32 == BTRFS_MAGIC)
        && file.metadata().is_ok_and(|meta| meta.len() == 0)
    {
        // Ignore a failure: with copy-on-write still on, a full disk is merely noticed later.
        let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
    }
}

/// Asks the kernel to drop a range from the page cache. A `len` of 0 means the rest of the file.
pub(crate) fn evict(file: &File, offset: u64, len: u64) {
    let _ = rustix::fs::fadvise(file, offset, NonZeroU64::new(len), Advice::DontNeed);
}

/// Makes the kernel start writing a range to disk, so that the disk works while the caller writes the next range.
pub(crate) fn start_writeback(file: &File, offset: u64, len: u64) {
    // When asked to evict dirty pages, the kernel starts writing them back, but leaves them in the cache.
    evict(file, offset, len);
}

/// Opens a file for aligned reads that bypass the page cache.
pub(crate) fn open_for_direct_reads(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path)
}

/// Opens a file for aligned writes that bypass the page cache. Each write returns only when its data is durable.
pub(crate) fn open_for_direct_writes(path: &Path) -> io::Result<File> {
    File::options().write(true).custom_flags((OFlags::DIRECT | OFlags::DSYNC).bits() as i32).open(path)
}

/// A value that is equal for paths on the same mount. `None` if the path cannot be examined.
pub(crate) fn mount_id(path: &Path) -> Option<impl Eq + use<>> {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok()?;
    Some((found.stx_dev_major, found.stx_dev_minor, found.stx_mnt_id))
}

/// The file systems that are to be mounted, and those that are, both in the format of `fstab`.
pub(crate) fn mount_tables() -> Option<(String, String)> {
    let read = |path| fs::read(path).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Some((read("/etc/fstab")?, read("/proc/self/mounts")?))
}

/// A link to an open file or directory. It leads there even if a mount has covered the file, and its text is the file's own path.
pub(crate) fn link_to_open(file: &File) -> Option<PathBuf> {
    Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into())
}

/// The device and inode of a path. Unlike `stat`, this asks for no timestamps, because reading them makes the file's next write more
/// expensive: the kernel then gives that write a finer timestamp, and has to update the inode to store it.
pub(crate) fn device_and_inode(path: &Path) -> Result<(u64, u64), Errno> {
    let found = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::INO)?;
    Ok((rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

/// The path of a [`transient_file`].
pub(crate) type TransientPath = PathBuf;

/// Creates a file in memory, with a path that this user's processes can open for as long as the caller keeps the file and the path.
///
/// # Errors
/// `Io`.
pub(crate) fn transient_file(name: &str) -> Result<(File, TransientPath)> {
    let file = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC).map_err(|err| Error::io("create", name, err.into()))?;
    let process = fs::canonicalize("/proc/self").map_err(|err| Error::io("resolve", "/proc/self", err))?;
    let path = process.join(format!("fd/{}", file.as_raw_fd()));
    Ok((file.into(), path))
}

/// Releases a listener's port, even if its descriptor has duplicates.
pub(crate) fn stop_listening(socket: impl AsFd) {
    // If this fails, the port is released when the last descriptor is closed.
    let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
}

/// Keeps a port from being assigned as an ephemeral one. Connections to it are refused, and a listener can still bind to it explicitly.
#[cfg(feature = "testing")]
pub(crate) struct PortReservation {
    _socket: tokio::net::TcpSocket,
}

#[cfg(feature = "testing")]
impl PortReservation {
    /// Reserves the port of a socket that is bound, has `SO_REUSEADDR`, and does not listen.
    pub fn new(socket: tokio::net::TcpSocket) -> io::Result<Self> {
        Ok(PortReservation { _socket: socket })
    }
}

/// Makes writes to a TCP socket wait once the kernel has queued `bytes` that it has not sent yet. Bytes that are sent but unacknowledged do
/// not count.
pub(crate) fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes)
}

/// The address of an abstract Unix socket, which has no file.
///
/// # Errors
/// Fails if the name is too long.
pub fn abstract_socket_address(name: &[u8]) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}

/// Raises the open file limit to the hard limit, as the Go runtime does for etcd, because each client needs a file descriptor. Only the
/// binary calls this: the library leaves the limit to the host program.
pub fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    // On failure, fewer clients can be served.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}
