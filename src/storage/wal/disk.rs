//! The file operations that the log needs, as a trait.
//!
//! There are three implementations: [`Directory`] on the file system, `memory::MemoryDisk` for the test server, and `sim::SimDisk` for
//! tests and simulations. `SimDisk` tracks which data is durable, and can simulate power cuts, a full disk and I/O errors. Names are plain
//! file names in the log's directory.
//!
//! The log consists of preallocated files, called *segments*, and appends to them in *frames*, each of which is one durable write. These
//! rules hold for every implementation:
//!
//! - Syncing a file makes its length durable, and all bytes that were written before the call.
//! - Syncing the directory makes every earlier create, rename and remove durable.
//! - After a failed sync it is unknown which data is durable. The sync must never be retried without writing the data again.
//!
//! # Direct I/O
//! If the file system supports it, a frame is written with one direct write of whole blocks, which returns when the blocks are durable
//! (`O_DIRECT`, `O_DSYNC`). For a frame of 400 bytes this takes 100 us instead of 116, and 46 us of CPU time instead of 62, because nothing
//! is copied to the page cache and written back from there. The block in which a frame begins is written again, as it would be from the
//! page cache. The zeros of a new segment are written directly too, so they do not fill the page cache. Everything else is read and written
//! through the page cache, which the kernel keeps consistent.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use rustix::io::Errno;

use crate::storage::files::{self, FileId};
use crate::system;
use crate::util::sync::lock;

/// The unit of direct writes: the largest block size of common disks, and the size of a page.
const BLOCK: usize = 4096;

/// The largest direct write. It covers every frame, except one that holds a single oversized entry. There is a limit because the data must
/// first be copied into an aligned buffer.
const DIRECT_BYTES_MAX: usize = super::MAX_FRAME_BYTES + BLOCK;

/// Memory for the blocks of a direct write, plus one extra block for alignment to [`BLOCK`]. The files of a directory share it, because
/// only one is written at a time. Its size is at most [`DIRECT_BYTES_MAX`] plus three blocks.
type SharedBuffer = Arc<Mutex<Vec<u8>>>;

/// A directory of files.
pub(super) trait Disk: Send + Sync {
    /// The path of `name`, for errors.
    fn path(&self, name: &str) -> PathBuf;
    /// The names of all files, in arbitrary order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Creates an empty file for reading and writing, replacing any file of the same name.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn open(&self, name: &str, writable: bool) -> io::Result<Arc<dyn DiskFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes creates, renames and removes durable.
    fn sync(&self) -> io::Result<()>;
    /// The free space in bytes, as far as it is known.
    fn free(&self) -> u64;
    /// Checks that an open file has not been deleted, replaced or unmounted.
    fn check_exists(&self, _name: &str) -> crate::error::Result<()> {
        Ok(())
    }
}

/// An open file.
pub(super) trait DiskFile: Send + Sync {
    fn len(&self) -> io::Result<u64>;
    /// Fills the whole buffer or fails.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes the whole buffer or fails, possibly after a partial write.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the file `len` bytes long. Also allocates its space, unless syncing is off or the file system does not support that; writes
    /// then allocate it.
    fn reserve(&self, len: u64) -> io::Result<()>;
    /// Allocates the space that a sparse copy of the file lacks, if the file system supports that. The content does not change.
    fn fill_holes(&self) -> io::Result<()> {
        Ok(())
    }
    /// Makes everything written durable, including the file's length.
    fn sync(&self) -> io::Result<()>;
    /// Writes the whole buffer, which must lie within the file's length, and returns when the data is durable. Fails like `write_at` and
    /// `sync`. Use it only for sequential writes, because it overwrites the rest of the last block.
    fn append_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(buf, offset)?;
        self.sync()
    }
    /// Writes zeros, so that a later sync finds every block allocated and initialised. Fails like `write_at`.
    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        write_cached_zeros(self, from, to)
    }
}

/// Writes zeros through the page cache, one block at a time. The page cache keeps the pages of one write in one folio, and writes back the
/// whole folio when any byte of it changes. With large folios, each small frame would later cost a megabyte of I/O.
fn write_cached_zeros(file: &(impl DiskFile + ?Sized), from: u64, to: u64) -> io::Result<()> {
    (from..to).step_by(BLOCK).try_for_each(|at| file.write_at(&[0; BLOCK][..(to - at).min(BLOCK as u64) as usize], at))
}

/// The real directory.
pub(super) struct Directory {
    path: PathBuf,
    /// Whether to sync. If not, the content after a power cut is undefined.
    fsync: bool,
    buffer: SharedBuffer,
    /// The directory itself. It stays open, because failing to open it for a sync, as when descriptors are short, would be fatal.
    handle: OnceLock<File>,
    /// The directory's identity at the first [`Disk::check_exists`], which accompanies each write of a frame.
    identity: OnceLock<FileId>,
    /// The last file that [`Disk::check_exists`] found in that directory.
    checked: Mutex<Option<CheckedFile>>,
}

struct CheckedFile {
    name: String,
    path: PathBuf,
    id: FileId,
}

impl Directory {
    pub(super) fn new(path: &Path, fsync: bool) -> Self {
        Self {
            path: path.to_owned(),
            fsync,
            buffer: Arc::default(),
            handle: OnceLock::new(),
            identity: OnceLock::new(),
            checked: Mutex::default(),
        }
    }

    /// Returns the handle of the directory itself. The first call opens it, and it then stays open.
    pub(super) fn hold(&self) -> io::Result<&File> {
        match self.handle.get() {
            Some(handle) => Ok(handle),
            None => File::open(&self.path).map(|handle| self.handle.get_or_init(|| handle)),
        }
    }

    fn file(&self, name: &str, file: File, writable: bool) -> Arc<dyn DiskFile> {
        let direct = if writable && self.fsync { DirectFile::open(&self.path.join(name), &self.buffer) } else { None };
        Arc::new(RealFile { file, fsync: self.fsync, direct: Mutex::new(direct) })
    }
}

impl Disk for Directory {
    fn path(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in files::read_dir(&self.path)? {
            let entry = entry?;
            // Skip names that are not UTF-8, because the log never creates such names.
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(self.path.join(name))?;
        system::disable_copy_on_write(&file);
        Ok(self.file(name, file, true))
    }

    fn open(&self, name: &str, writable: bool) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(writable).open(self.path.join(name))?;
        Ok(self.file(name, file, writable))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        if self.fsync { self.hold()?.sync_all() } else { Ok(()) }
    }

    fn free(&self) -> u64 {
        files::free_bytes(&self.path)
    }

    fn check_exists(&self, name: &str) -> crate::error::Result<()> {
        // Every write waits for this check, so the usual case takes a single system call.
        let mut checked = lock(&self.checked);
        if checked.as_ref().is_some_and(|file| file.name == name && FileId::of(&file.path) == Ok(file.id)) {
            return Ok(());
        }

        // The slow path, for a new or changed file: check that the file exists, and that the directory is still the same one.
        let path = self.path.join(name);
        let id = FileId::of(&path);
        // Like `FileId::of`, `access` reads no timestamps. After a `stat`, the kernel would keep finer timestamps for the file, which slows
        // the next write.
        if rustix::fs::access(&path, rustix::fs::Access::EXISTS) == Err(Errno::NOENT) {
            return Err(files::vanished(&path));
        }

        // Another disk may have been mounted at the path. Compare device and inode, which ignores harmless changes such as a recreated
        // link. A failed lookup proves nothing.
        let Ok(directory) = fs::metadata(&self.path).map(FileId::from) else { return Ok(()) };
        if directory != *self.identity.get_or_init(|| directory) {
            return Err(files::vanished(&path));
        }

        // If `FileId::of` has failed, as in a sandbox that forbids its system call, each write takes the slow path.
        *checked = id.ok().map(|id| CheckedFile { name: name.to_owned(), path, id });
        Ok(())
    }
}

struct RealFile {
    file: File,
    fsync: bool,
    /// The handle for direct writes, or `None` if direct I/O is unsupported or not used for this file.
    direct: Mutex<Option<DirectFile>>,
}

/// The file, opened for direct writes.
struct DirectFile {
    file: File,
    /// The known length of the file.
    len: u64,
    buffer: SharedBuffer,
    /// The end offset of the last write, and a copy of the last block's bytes up to that offset. The next write begins with these bytes.
    /// `end` is `u64::MAX` if the copy is stale, so that the bytes are read from the file instead.
    end: u64,
    tail: Vec<u8>,
}

impl DirectFile {
    fn open(path: &Path, buffer: &SharedBuffer) -> Option<DirectFile> {
        let file = system::open_for_direct_writes(path).ok()?;
        Some(DirectFile { file, len: 0, buffer: buffer.clone(), end: 0, tail: Vec::with_capacity(BLOCK) })
    }

    /// Whether a direct write is possible: it must be within the size limit, and its last block must lie within the file.
    fn can_write(&mut self, bytes: usize, offset: u64) -> io::Result<bool> {
        let to = (offset + bytes as u64).next_multiple_of(BLOCK as u64);
        if to > self.len {
            self.len = self.file.metadata()?.len();
        }
        Ok(bytes <= DIRECT_BYTES_MAX && to <= self.len)
    }

    /// Writes `buf` durably. Returns `false` if the file system does not support direct writes, in which case `buf` may be partly written.
    /// `cached` is an ordinary handle of the same file, for reading.
    fn append_at(&mut self, cached: &File, buf: &[u8], offset: u64) -> io::Result<bool> {
        // The write covers the whole blocks in `from..to`: the `before` bytes that the first block already holds, `buf`, and zeros.
        let end = offset + buf.len() as u64;
        let from = offset - offset % BLOCK as u64;
        let to = end.next_multiple_of(BLOCK as u64);
        let before = (offset - from) as usize;
        // If this write does not continue the previous one, read the start of its first block from the file.
        if self.end != offset {
            self.tail.resize(before, 0);
            cached.read_exact_at(&mut self.tail, from)?;
        }

        let len = (to - from) as usize;
        let mut buffer = lock(&self.buffer);
        if buffer.len() < len + BLOCK {
            buffer.resize(len + BLOCK, 0);
        }
        // Direct I/O needs aligned memory, so skip to the first address in the buffer that is a multiple of `BLOCK`.
        let at = buffer.as_ptr().align_offset(BLOCK);
        let Some(blocks) = buffer.get_mut(at..at.saturating_add(len)) else { return Ok(false) };
        let (head, rest) = blocks.split_at_mut(before);
        let (body, padding) = rest.split_at_mut(buf.len());
        head.copy_from_slice(&self.tail);
        body.copy_from_slice(buf);
        padding.fill(0);
        if !write_direct(&self.file, blocks, from)? {
            return Ok(false);
        }

        // Keep the written part of the last block for the next write. `last` is the offset of that block in `blocks`. If `end` is on a
        // block boundary, the part is empty.
        self.end = end;
        self.tail.clear();
        let last = end - end % BLOCK as u64 - from;
        self.tail.extend_from_slice(blocks.get(last as usize..(end - from) as usize).unwrap_or_default());
        Ok(true)
    }

    /// Writes zeros. Returns `false` if that is not possible with one direct write.
    fn write_zeros(&mut self, from: u64, to: u64) -> io::Result<bool> {
        let len = (to - from) as usize;
        if !from.is_multiple_of(BLOCK as u64) || !len.is_multiple_of(BLOCK) || !self.can_write(len, from)? {
            return Ok(false);
        }
        // The zeros may overwrite bytes that `tail` has copied, so mark the copy as stale.
        self.end = u64::MAX;
        let zeros = vec![0; len + BLOCK];
        let at = zeros.as_ptr().align_offset(BLOCK);
        zeros.get(at..at.saturating_add(len)).map_or(Ok(false), |blocks| write_direct(&self.file, blocks, from))
    }
}

/// Writes aligned blocks to a file that is open for direct writes. Returns `false` if the file system does not support that.
fn write_direct(file: &File, blocks: &[u8], offset: u64) -> io::Result<bool> {
    match file.write_all_at(blocks, offset) {
        Ok(()) => Ok(true),
        Err(e) if matches!(Errno::from_io_error(&e), Some(Errno::INVAL | Errno::OPNOTSUPP)) => Ok(false),
        Err(e) => Err(e),
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        if let Some(direct) = &mut *lock(&self.direct)
            && offset < direct.end
        {
            // This write may change bytes that `tail` has copied, so mark the copy as stale.
            direct.end = u64::MAX;
        }
        self.file.write_all_at(buf, offset)
    }

    fn append_at(&self, buf: &[u8], offset: u64) -> io::Result<()> {
        let mut direct = lock(&self.direct);
        if let Some(file) = &mut *direct
            && file.can_write(buf.len(), offset)?
        {
            if file.append_at(&self.file, buf, offset)? {
                return Ok(());
            }
            // The file system has refused the direct write. Use the page cache from now on.
            *direct = None;
        }
        drop(direct);
        self.write_at(buf, offset)?;
        self.sync()
    }

    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        let is_written = lock(&self.direct).as_mut().map_or(Ok(false), |direct| direct.write_zeros(from, to))?;
        if is_written { Ok(()) } else { write_cached_zeros(self, from, to) }
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        if !self.fsync {
            return self.file.set_len(len);
        }
        match system::allocate(&self.file, 0, len) {
            Ok(()) => Ok(()),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.file.set_len(len),
            Err(errno) => Err(errno.into()),
        }
    }

    fn fill_holes(&self) -> io::Result<()> {
        let meta = self.file.metadata()?;
        if files::is_sparse(&meta) { self.reserve(meta.len()) } else { Ok(()) }
    }

    // fdatasync makes the data and the length durable, but not the timestamps.
    fn sync(&self) -> io::Result<()> {
        if self.fsync { self.file.sync_data() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_copy_gets_its_space_again() {
        use std::os::unix::fs::MetadataExt;
        let here = tempfile::tempdir_in(".").unwrap();
        let path = here.path().join("file");
        File::create(&path).unwrap().set_len(1 << 20).unwrap();
        Directory::new(here.path(), true).open("file", true).unwrap().fill_holes().unwrap();
        assert!(path.metadata().unwrap().blocks() * 512 >= 1 << 20);
    }

    #[test]
    fn zeros_replace_exactly_their_range() {
        let here = tempfile::tempdir_in(".").unwrap();
        let file = Directory::new(here.path(), true).create("file").unwrap();
        for (from, to) in [(BLOCK, 3 * BLOCK), (0, BLOCK + 10), (10, BLOCK + 10), (0, DIRECT_BYTES_MAX + BLOCK)] {
            let mut expected = vec![1; 2 * DIRECT_BYTES_MAX];
            file.write_at(&expected, 0).unwrap();
            file.write_zeros(from as u64, to as u64).unwrap();
            expected[from..to].fill(0);
            let mut found = vec![2; expected.len()];
            file.read_at(&mut found, 0).unwrap();
            assert!(found == expected, "{from}..{to}");
        }
    }

    #[test]
    fn checked_file_is_missed_once_it_is_deleted_or_its_directory_is_replaced() {
        for is_replaced in [false, true] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path().join("wal");
            fs::create_dir(&dir).unwrap();
            let disk = Directory::new(&dir, true);
            let _open = disk.create("file").unwrap();
            disk.check_exists("file").unwrap();
            disk.check_exists("file").unwrap();
            assert!(disk.check_exists("other").is_err());

            if is_replaced {
                fs::rename(&dir, home.path().join("moved")).unwrap();
                fs::create_dir(&dir).unwrap();
                fs::write(dir.join("file"), "").unwrap();
            } else {
                disk.remove("file").unwrap();
            }
            assert!(disk.check_exists("file").is_err());
        }
    }

    /// Appends of all sizes read back correctly, including after marks and other writes through the page cache.
    #[test]
    fn direct_and_cached_writes_are_consistent() {
        let len = 3 * DIRECT_BYTES_MAX as u64;
        let here = tempfile::tempdir_in(".").unwrap();
        for (fsync, dir) in [(true, here.path().to_owned()), (false, here.path().join("again"))] {
            fs::create_dir_all(&dir).unwrap();
            let disk = Directory::new(&dir, fsync);
            let file = disk.create("file").unwrap();
            file.reserve(len).unwrap();
            let mut expected = vec![0; len as usize];
            let mut at = 64;
            let mut seed = 1u64;
            let sizes = [1, 40, 400, 4095, 4096, 4097, 8000, 100_000, DIRECT_BYTES_MAX + 1].into_iter().cycle();
            for (n, size) in sizes.enumerate() {
                let bytes: Vec<u8> = (0..size)
                    .map(|_| {
                        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                        (seed >> 56) as u8
                    })
                    .collect();
                if at + size > len as usize {
                    break;
                }
                match n % 5 {
                    // A mark, which the next append overwrites.
                    2 => file.write_at(&[9; 40], at as u64).unwrap(),
                    // An unrelated write.
                    3 => {
                        file.write_at(&[7; 3], at as u64 - 10).unwrap();
                        expected[at - 10..at - 7].fill(7);
                    }
                    _ => {}
                }
                file.append_at(&bytes, at as u64).unwrap();
                expected[at..at + size].copy_from_slice(&bytes);
                at += size;
                let mut found = vec![0; at];
                file.read_at(&mut found, 0).unwrap();
                assert!(found == expected[..at], "after append {n} of {size} bytes");
            }
            // The last block of a file whose length is not a multiple of the block size.
            let file = disk.create("odd").unwrap();
            file.reserve(5000).unwrap();
            file.append_at(&[1; 4000], 64).unwrap();
            file.append_at(&[2; 900], 4064).unwrap();
            assert_eq!(file.len().unwrap(), 5000);
            let mut found = [0; 900];
            disk.open("odd", true).unwrap().read_at(&mut found, 4064).unwrap();
            assert_eq!(found, [2; 900]);
            assert!(disk.open("odd", false).unwrap().append_at(&[1], 0).is_err());
        }
    }
}
