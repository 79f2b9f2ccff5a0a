//! Helpers for files and directories:
//! - locks on directories;
//! - writes, renames and copies that survive a power cut, and checksums for small files;
//! - checks that an open file or directory is still the one at its path;
//! - listing, removing, measuring disk space, and changing owners.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, Dir, FileType, FlockOperation, Gid, Mode, OFlags, Uid, chownat, flock, openat, statat};
use rustix::io::retry_on_intr;

use super::uncached;
use crate::error::{Error, Result};
use crate::system;
use crate::util::checksum::crc32c;

/// How long a start waits for a locked directory, and how often it tries. The previous server may hold the lock for a while after the host
/// has dropped that server's handle, because the server still hands over its leadership and drains its connections.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A lock on a directory, held until it is dropped.
#[derive(Debug)]
pub(crate) struct DirLock {
    file: File,
}

impl DirLock {
    /// Checks that the file `LOCK` in `dir` is still the one that is locked.
    ///
    /// # Errors
    /// `Failed`.
    pub(super) fn check_held(&self, dir: &Path) -> Result<()> {
        check_in_place(&self.file, &dir.join("LOCK"))
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing the file is not enough: while the host process spawns a child, the child briefly holds a copy of the descriptor.
        let _ = retry_on_intr(|| flock(&self.file, FlockOperation::Unlock));
    }
}

/// Locks a directory through a `LOCK` file in it. Creates the directory (mode 0700) if it is missing.
///
/// # Errors
/// `Locked`, `Io`.
pub(crate) fn lock_dir(dir: &Path) -> Result<DirLock> {
    make_dir(dir)?;
    lock_file_in(dir, dir)
}

/// Repeats `open` while it finds its directory locked, because the previous owner may still be stopping.
///
/// # Errors
/// Those of `open`; `Locked` only after [`LOCK_TIMEOUT`].
pub(crate) async fn when_unlocked<T>(open: impl FnMut() -> Result<T>) -> Result<T> {
    when_unlocked_unless(|| false, open).await
}

/// As [`when_unlocked`], but stops retrying once `given_up` returns true. An abandoned start that kept retrying could lock the directory
/// ahead of the next server, or create it again after the host has removed it.
///
/// # Errors
/// Those of `open`.
pub(crate) async fn when_unlocked_unless<T>(given_up: impl Fn() -> bool, mut open: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
    loop {
        let locked = match open() {
            Err(err @ Error::Locked { .. }) if tokio::time::Instant::now() < deadline => err,
            outcome => return outcome,
        };
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        if given_up() {
            return Err(locked);
        }
    }
}

/// Like [`lock_dir`], but locks the directory itself instead of a file in it, so that the content can be renamed or removed while the lock
/// is held. On NFS, the lock excludes only the processes of this machine.
///
/// # Errors
/// `Locked`, `Io`.
pub(crate) fn lock_dir_itself(dir: &Path) -> Result<DirLock> {
    make_dir(dir)?;
    lock(File::open(dir).map_err(|err| Error::io("lock", dir, err))?, FlockOperation::NonBlockingLockExclusive, dir, dir)
}

/// Takes a shared lock on the directory itself. Shared locks exclude [`lock_dir_itself`], but not each other.
///
/// # Errors
/// `Locked`, `Io`.
pub(super) fn share_dir(dir: &Path) -> Result<DirLock> {
    lock(File::open(dir).map_err(|err| Error::io("lock", dir, err))?, FlockOperation::NonBlockingLockShared, dir, dir)
}

/// Takes a shared lock on a directory's `LOCK` file, which excludes [`lock_dir`]. The lock is shared so that it works on a read-only disk:
/// on NFS, an exclusive lock would need write access. Returns `None` if the directory has never been locked.
///
/// # Errors
/// `Locked`, `Io`.
pub(crate) fn lock_if_used(dir: &Path) -> Result<Option<DirLock>> {
    let path = dir.join("LOCK");
    match File::open(&path) {
        Ok(file) => lock(file, FlockOperation::NonBlockingLockShared, &path, dir).map(Some),
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(err) => Err(Error::io("open", &path, err)),
    }
}

/// Locks the file `LOCK` in a directory; a `Locked` error reports the path `shown`.
pub(super) fn lock_file_in(dir: &Path, shown: &Path) -> Result<DirLock> {
    let path = dir.join("LOCK");
    let file = OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(&path);
    lock(file.map_err(|err| Error::io("open", &path, err))?, FlockOperation::NonBlockingLockExclusive, &path, shown)
}

fn lock(file: File, operation: FlockOperation, path: &Path, shown: &Path) -> Result<DirLock> {
    match retry_on_intr(|| flock(&file, operation)) {
        Ok(()) => Ok(DirLock { file }),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::Locked { path: shown.to_owned() }),
        Err(errno) => Err(Error::io("lock", path, errno.into())),
    }
}

/// The directory that holds a file; the working directory for a bare name.
pub(crate) fn parent_of(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The directories that [`make_dir`] would create, deepest first.
pub(crate) fn missing_dirs(dir: &Path) -> Vec<&Path> {
    dir.ancestors().take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists()).collect()
}

/// Removes those of `dirs` that are empty, in order. Failures are ignored.
pub(crate) fn remove_empty_dirs(dirs: &[&Path]) {
    dirs.iter().for_each(|dir| drop(fs::remove_dir(dir)));
}

/// Creates a directory and its missing parents (mode 0700), durably.
pub(crate) fn make_dir(dir: &Path) -> Result<()> {
    let missing = missing_dirs(dir);
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(|err| Error::io("create the directory", dir, err))?;
    missing.iter().try_for_each(|made| sync_dir(parent_of(made))).inspect_err(|error| {
        // The caller retries if the process was short of descriptors. Remove the unsynced directories, or the retry would find them and
        // skip the sync.
        if error.is_shortage() {
            remove_empty_dirs(&missing);
        }
    })
}

/// Wraps the error of a sync so that it never counts as a [shortage](Error::is_shortage), a temporary lack of descriptors or threads.
/// Shortages are retried, and a failed sync must not be. On NFS and FUSE, a sync may fail with any error code.
pub(crate) fn failed_sync(err: io::Error) -> io::Error {
    let is_shortage = err.kind() == io::ErrorKind::WouldBlock
        || matches!(rustix::io::Errno::from_io_error(&err), Some(rustix::io::Errno::MFILE | rustix::io::Errno::NFILE));
    if is_shortage { io::Error::other(err) } else { err }
}

/// Makes file creations, renames and removals in a directory durable.
pub(crate) fn sync_dir(path: &Path) -> Result<()> {
    File::open(path).and_then(|dir| dir.sync_all().map_err(failed_sync)).map_err(|err| Error::io("sync the directory", path, err))
}

/// Durably gives a file or a directory another name in the same directory.
pub(crate) fn rename_within(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|err| Error::io("rename", from, err))?;
    sync_dir(parent_of(to))
}

/// Syncs a file, or a directory and everything in it.
pub(crate) fn sync_tree(path: &Path) -> Result<()> {
    if path.is_dir() {
        list_with_prefix(path, "")?.iter().try_for_each(|(_, entry)| sync_tree(entry))?;
    }
    File::open(path).and_then(|file| file.sync_all()).map_err(|err| Error::io("sync", path, err))
}

/// Makes a path absolute and resolves symlinks in the part that exists, so that two paths to the same location compare equal.
pub(crate) fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    // Canonicalize the longest ancestor that exists, and append the rest of the path.
    path.ancestors().find_map(|known| Some(known.canonicalize().ok()?.join(path.strip_prefix(known).ok()?))).unwrap_or(path)
}

/// Reads a file. Returns `None` if there is no such file.
pub(crate) fn read_existing(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(err) if err.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// Replaces a file atomically and durably: after a power cut it has its old content or the new one. If the call fails for [lack of a
/// descriptor](Error::is_out_of_descriptors), the file is unchanged.
///
/// The temporary file has a fixed name, so that crashes leave at most one. Two calls for one file must therefore never overlap. A blocking
/// job outlives a cancelled caller, so the job itself has to hold the lock that excludes other writers.
pub(crate) fn write_whole(dir: &Path, name: &str, content: &[u8]) -> Result<()> {
    write_whole_with(dir, name, |file| file.write_all(content))
}

/// Reads a small file, bypassing the page cache, and writes `content` if the file is missing, unreadable or not intact.
pub(super) fn scrub_whole(dir: &Path, name: &str, content: &[u8], is_intact: impl FnOnce(&[u8]) -> bool) -> Result<()> {
    let path = dir.join(name);
    match uncached::read_all(&path).map(|bytes| is_intact(&bytes)) {
        Ok(true) => Ok(()),
        // `read_all` reports a missing or unreadable file as `Corrupt`.
        Ok(false) | Err(Error::Corrupt { .. }) => {
            tracing::error!(path = %path.display(), "a file is damaged; writing it again");
            write_whole(dir, name, content)
        }
        Err(error) => Err(error),
    }
}

/// As [`write_whole`], for content that `fill` writes incrementally.
pub(crate) fn write_whole_with(dir: &Path, name: &str, fill: impl FnOnce(&mut File) -> io::Result<()>) -> Result<()> {
    let path = dir.join(name);
    let temporary = dir.join(format!("{name}.new"));
    let write = || -> io::Result<File> {
        // Opened first, so that nothing after the rename needs a descriptor.
        let handle = File::open(dir)?;
        let mut file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&temporary)?;
        fill(&mut file)?;
        file.sync_all().map_err(failed_sync)?;
        fs::rename(&temporary, &path).map(|()| handle)
    };
    // Remove the temporary file on failure, because it would keep a full disk full.
    let handle = write().inspect_err(|_| drop(fs::remove_file(&temporary))).map_err(|err| Error::io("write", &path, err))?;
    handle.sync_all().map_err(|err| Error::io("sync the directory", dir, failed_sync(err)))
}

/// Copies a directory recursively and durably, replacing anything at `to`.
pub(crate) fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    // `fs::copy` shares the data blocks if the file system supports that.
    copy_dir_with(from, to, |from, to| fs::copy(from, to).map(drop))
}

/// As [`copy_dir`], with a function that copies one file.
pub(super) fn copy_dir_with(from: &Path, to: &Path, copy: fn(&Path, &Path) -> io::Result<()>) -> Result<()> {
    remove_tree(to)?;
    DirBuilder::new().mode(0o700).create(to).map_err(|err| Error::io("create the directory", to, err))?;
    for entry in read_dir(from).map_err(|err| Error::io("list", from, err))? {
        let entry = entry.map_err(|err| Error::io("list", from, err))?;
        let from = entry.path();
        let to = to.join(entry.file_name());
        if entry.file_type().map_err(|err| Error::io("read the type of", &from, err))?.is_dir() {
            copy_dir_with(&from, &to, copy)?;
        } else {
            let copied = copy(&from, &to).and_then(|()| fs::File::open(&to)?.sync_all());
            copied.map_err(|err| Error::io("copy", &from, err))?;
        }
    }
    sync_dir(to)
}

/// Durably copies the files that `to` lacks, without subdirectories. Unlike [`copy_dir`], it keeps `to`, which may be a mount point.
pub(crate) fn copy_new_files(from: &Path, to: &Path) -> Result<()> {
    make_dir(to)?;
    for (name, path) in list_with_prefix(from, "")? {
        let copy = to.join(name);
        if path.is_file() && !copy.exists() {
            fs::copy(&path, &copy).and_then(|_| File::open(&copy)?.sync_all()).map_err(|err| Error::io("copy", &path, err))?;
        }
    }
    sync_dir(to)
}

/// Appends the CRC-32C of a file's content.
pub(crate) fn with_checksum(mut content: Vec<u8>) -> Vec<u8> {
    content.extend(crc32c(&content).to_be_bytes());
    content
}

/// The inverse of [`with_checksum`]; `None` if the checksum does not match.
pub(crate) fn without_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (content, checksum) = bytes.split_last_chunk()?;
    (crc32c(content) == u32::from_be_bytes(*checksum)).then_some(content)
}

/// Removes a directory with its content, if it exists.
pub(crate) fn remove_tree(path: &Path) -> Result<()> {
    if_existing(fs::remove_dir_all(path)).map_err(|err| Error::io("remove", path, err))
}

/// The free space in bytes of the file system that contains `path`; `u64::MAX` if unknown. That includes file systems that report a total
/// size of zero, such as ramfs and many that use FUSE.
pub(crate) fn free_bytes(path: &Path) -> u64 {
    let stat = retry_on_intr(|| rustix::fs::statvfs(path)).ok().filter(|stat| stat.f_blocks > 0);
    stat.map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The disk space that a file takes, or all files at any depth in a directory, in bytes.
pub(crate) fn allocated_bytes(path: &Path) -> Result<u64> {
    let meta = path.symlink_metadata().map_err(|err| Error::io("read the size of", path, err))?;
    if !meta.is_dir() {
        return Ok(meta.blocks() * 512);
    }
    list_with_prefix(path, "")?.iter().map(|(_, entry)| allocated_bytes(entry)).sum()
}

/// Whether a file has holes, for which no space is allocated.
pub(crate) fn is_sparse(meta: &fs::Metadata) -> bool {
    meta.blocks() * 512 < meta.len()
}

/// Hands the files that root owns at or below `path` over to `ids`, a user and a group. This is for a command that has run as root in a
/// service's directory. To affect only what the command wrote, it skips anything of root's that was last modified before the Unix time
/// `since`. A skipped directory is not entered.
///
/// The new owner could swap in a symbolic link meanwhile, so each name is resolved in an open directory, and no link is followed.
pub(crate) fn set_owner(path: &Path, ids: (u32, u32), since: i64) -> Result<()> {
    set_owner_at(CWD, path, ids, since).map_err(|err| Error::io("change the owner of", path, err.into()))
}

fn set_owner_at(parent: BorrowedFd<'_>, name: &Path, (user, group): (u32, u32), since: i64) -> rustix::io::Result<()> {
    let found = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let is_roots = found.st_uid == 0;
    if is_roots && found.st_mtime < since {
        return Ok(());
    }

    if FileType::from_raw_mode(found.st_mode).is_dir() {
        let dir = retry_on_intr(|| openat(parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()))?;
        for entry in Dir::read_from(&dir)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            match set_owner_at(dir.as_fd(), name.as_ref(), (user, group), since) {
                // A running server may have removed the file.
                Ok(()) | Err(rustix::io::Errno::NOENT) => {}
                Err(err) => return Err(err),
            }
        }
    }

    if is_roots {
        chownat(parent, name, Some(Uid::from_raw(user)), Some(Gid::from_raw(group)), AtFlags::SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

/// Whether a path exists, and is on another mount than its parent.
pub(crate) fn is_mount_point(path: &Path) -> bool {
    system::mount_id(path).is_some_and(|own| Some(own) != system::mount_id(&path.join("..")))
}

/// The device and inode of a file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileId(u64, u64);

impl FileId {
    /// The id of the file at a path. Unlike `fs::metadata`, this reads no timestamps. Once they have been read, the kernel records the
    /// file's next write with a finer timestamp, which costs an update of the inode.
    pub fn of(path: &Path) -> rustix::io::Result<FileId> {
        system::device_and_inode(path).map(|(device, inode)| FileId(device, inode))
    }
}

impl From<fs::Metadata> for FileId {
    fn from(meta: fs::Metadata) -> FileId {
        FileId(meta.dev(), meta.ino())
    }
}

/// Checks that an open file is still the one at its path.
///
/// # Errors
/// `Failed`.
pub(crate) fn check_in_place(file: &File, path: &Path) -> Result<()> {
    match (fs::metadata(path).map(FileId::from), file.metadata().map(FileId::from)) {
        (Ok(found), Ok(open)) if found != open => Err(vanished(path)),
        (Err(err), _) if matches!(err.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Err(vanished(path)),
        // Any other failed lookup does not prove that the file is gone.
        _ => Ok(()),
    }
}

/// An open directory, for checking that its path still leads to it. If a disk is mounted at that path later, the path leads to another
/// member's files.
pub(crate) struct HeldDir {
    path: PathBuf,
    /// `None` if the directory could not be opened, as for a log in memory.
    handle: Option<File>,
    /// The directory's id. It is set only if `handle` is `None`, and compared in its place. This check is weaker, because a new directory
    /// may reuse the inode of a deleted one that nobody holds open.
    id: Option<FileId>,
    /// `path` without links, when the directory was opened.
    location: PathBuf,
}

impl HeldDir {
    pub fn open(path: PathBuf) -> HeldDir {
        let handle = File::open(&path).ok();
        let id = if handle.is_none() { FileId::of(&path).ok() } else { None };
        HeldDir { location: resolved(&path), path, handle, id }
    }

    /// A path that leads to this directory in any case, for as long as it is held.
    pub fn open_path(&self) -> Option<PathBuf> {
        system::link_to_open(self.handle.as_ref()?)
    }

    /// Whether a mount hides this directory. One that was moved, deleted or unmounted has another location than before.
    pub fn is_covered(&self) -> bool {
        self.checked_path().is_err() && self.open_path().is_some_and(|link| fs::read_link(link).is_ok_and(|found| found == self.location))
    }

    /// The path, if it still leads to this directory.
    ///
    /// # Errors
    /// As [`check_in_place`].
    pub fn checked_path(&self) -> Result<&Path> {
        self.handle.iter().try_for_each(|handle| check_in_place(handle, &self.path))?;
        if self.id.is_some_and(|id| FileId::of(&self.path).is_ok_and(|found| found != id)) {
            return Err(vanished(&self.path));
        }
        Ok(&self.path)
    }
}

/// The error for a file that is open, but that a restart would not find.
pub(crate) fn vanished(path: &Path) -> Error {
    Error::Failed(format!("{} was deleted, replaced or unmounted while in use, so further writes would be lost", path.display()))
}

/// Treats a `NotFound` error from a removal as success.
pub(crate) fn if_existing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|err| if err.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(err) })
}

/// Like `fs::read_dir`, but repeats an interrupted call.
pub(crate) fn read_dir(dir: &Path) -> io::Result<fs::ReadDir> {
    loop {
        match fs::read_dir(dir) {
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            opened => return opened,
        }
    }
}

/// Lists the entries of a directory whose names begin with `prefix`. Returns each name without the prefix, and its path. Names that are not
/// UTF-8 are skipped.
pub(crate) fn list_with_prefix(dir: &Path, prefix: &str) -> Result<Vec<(String, PathBuf)>> {
    let list = || -> io::Result<Vec<_>> {
        let paths = read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>()?;
        let rest = |path: &Path| Some(path.file_name()?.to_str()?.strip_prefix(prefix)?.to_owned());
        Ok(paths.into_iter().filter_map(|path| Some((rest(&path)?, path))).collect())
    };
    list().map_err(|err| Error::io("list", dir, err))
}

/// Moves files into a directory, without syncing the moves. Creates the directory if needed, unless `paths` is empty.
///
/// # Errors
/// `Io`.
pub(crate) fn move_into(paths: impl IntoIterator<Item = PathBuf>, dir: &Path) -> Result<()> {
    paths.into_iter().try_for_each(|path| {
        make_dir(dir)?;
        fs::rename(&path, dir.join(path.file_name().unwrap_or_default())).map_err(|err| Error::io("set aside", &path, err))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn caller_that_has_given_up_does_not_take_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let mut owner = Some(lock_dir(dir.path()).unwrap());
        let open = || lock_dir(dir.path()).inspect_err(|_| drop(owner.take()));
        assert!(matches!(when_unlocked_unless(|| true, open).await, Err(Error::Locked { .. })));
    }

    #[test]
    fn drop_unlocks_despite_duplicated_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let lock = lock_dir(dir.path()).unwrap();
        // Simulates the descriptor inherited by a child process that is being spawned.
        let _copy = lock.file.try_clone().unwrap();
        assert!(matches!(lock_dir(dir.path()), Err(Error::Locked { .. })));
        drop(lock);
        lock_dir(dir.path()).unwrap();
    }

    #[test]
    fn failed_sync_is_never_a_shortage() {
        use rustix::io::Errno;
        let error = |errno: Errno| Error::io("sync", "file", failed_sync(errno.into()));
        for errno in [Errno::AGAIN, Errno::MFILE, Errno::NFILE] {
            assert!(!error(errno).is_shortage(), "{errno}");
        }
        assert!(error(Errno::NOSPC).is_disk_full());
    }

    #[test]
    fn held_directory_is_missed_once_another_has_its_path() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("member");
        fs::create_dir(&path).unwrap();
        let held = HeldDir::open(path.clone());

        fs::rename(&path, root.path().join("hidden")).unwrap();
        held.checked_path().unwrap_err();
        fs::create_dir(&path).unwrap();
        held.checked_path().unwrap_err();
    }

    #[test]
    fn held_directory_is_not_missed_after_a_failed_lookup() {
        let root = tempfile::tempdir().unwrap();
        let link = root.path().join("link");
        std::os::unix::fs::symlink(root.path(), &link).unwrap();
        let held = HeldDir::open(link.clone());
        held.checked_path().unwrap();

        // A link to itself stands for any error that does not say whether the directory exists.
        fs::remove_file(&link).unwrap();
        std::os::unix::fs::symlink(&link, &link).unwrap();
        held.checked_path().unwrap();
    }

    /// Root ignores permissions, so a link to itself stands for a file that cannot be opened.
    #[test]
    fn inaccessible_file_is_neither_missing_nor_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert!(matches!(lock_if_used(dir.path()), Err(Error::Io { .. })));
        assert!(matches!(scrub_whole(dir.path(), "LOCK", b"new", |_| false), Err(Error::Io { .. })));
        assert!(path.is_symlink());
    }

    #[tokio::test]
    async fn directories_that_cannot_be_synced_in_a_shortage_are_removed() {
        harness::in_own_process(async {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("data/member");
            assert!(harness::without_descriptors(|| make_dir(&dir)).unwrap_err().is_shortage());
            assert!(!root.path().join("data").exists());
            make_dir(&dir).unwrap();
        })
        .await;
    }
}
