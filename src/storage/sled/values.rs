//! Value files: append-only files that hold the large values of a store, while sled holds a [`Pointer`] to each.
//!
//! sled rewrites a page as its entries change, and returns space only when the whole database is copied. The history's values, however, are
//! mostly deleted in the order in which they were written. In append-only files, they are written only once, and freed a whole file at a
//! time.
//!
//! ```text
//! values-0000001/          0700; created with the first large value
//!   0000000007             values, one after the other, without headers
//!   0000000009             the active file, to which values are appended
//! ```
//!
//! A file without live values is removed. In the other files, deleted values remain as *waste*. The total waste may reach about half of the
//! live bytes, or less if the disk is filling up. Beyond that, the [`Ledger`] plans to move the live values out of the emptiest file. They
//! are taken from the file's end, so that the file can be truncated step by step.
//!
//! # Invariants
//! - A value is durable before its pointer is passed to sled, and its space is freed only when the pointer's removal is durable.
//! - Only sled's pointers determine which values are live. The [`Ledger`] tracks the live values of each file, and is rebuilt from the
//!   pointers when the store is opened. So any bytes that a crash has left without a pointer are simply waste.
//! - One thread at a time appends or frees. Any thread may read.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use bytes::Bytes;
use rustix::io::{Errno, pwritev};

use self::ledger::Ledger;
pub(super) use self::ledger::{Step, StepLimits};
pub(super) use self::pointer::{POINTER_BYTES, Pointer};
use super::retired::remove_or_defer;
use crate::error::{Error, Result};
use crate::runtime::throttle::yield_if_throttled;
use crate::storage::damage::{length_if_existing, retry_read};
use crate::storage::files::{check_in_place, failed_sync, if_existing, list_with_prefix, make_dir, sync_dir};
use crate::storage::{VALUE_BYTES_MAX, uncached};
use crate::system;
use crate::util::checksum::crc32c;
use crate::util::sync::{lock, read, write};

mod ledger;
mod pointer;

/// Values of at least this size are stored in value files.
pub(super) const LARGE_VALUE_BYTES: usize = 1024;

/// Values are joined into writes of about this size, because the kernel's cost per write is high.
const WRITE_BYTES: usize = 512 << 10;

/// Whether a value belongs in a value file: it is large, or its bytes happen to be a valid pointer for `key`, so that it would be mistaken
/// for one if sled held it.
pub(super) fn belongs_in_file(key: &[u8], value: &[u8]) -> bool {
    value.len() >= LARGE_VALUE_BYTES || Pointer::decode(key, value).is_some()
}

/// The value files of one store.
pub(super) struct ValueFiles {
    dir: PathBuf,
    fsync: bool,
    /// All files stay open, so that reads do not fail when the process runs out of file descriptors.
    files: RwLock<BTreeMap<u32, Arc<File>>>,
    ledger: Mutex<Ledger>,
}

impl ValueFiles {
    pub fn new(dir: PathBuf, fsync: bool) -> ValueFiles {
        ValueFiles { dir, fsync, files: RwLock::default(), ledger: Mutex::default() }
    }

    /// Opens the existing files. No value is live until it is [loaded](Self::load).
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub fn open_files(&self) -> Result<()> {
        let found = if length_if_existing(&self.dir)?.is_some() { list_with_prefix(&self.dir, "")? } else { Vec::new() };
        // Keep only the files whose names are exactly those that `path` gives to a number.
        let mut numbers: Vec<u32> = found.iter().filter_map(|(name, path)| name.parse().ok().filter(|n| self.path(*n) == *path)).collect();
        numbers.sort_unstable();
        // The previous process may have died before it synced the name of its last file.
        if self.fsync && !numbers.is_empty() {
            sync_dir(&self.dir)?;
        }
        for number in numbers {
            let path = self.path(number);
            let file = retry_read(|| File::options().read(true).write(true).open(&path).map_err(|err| Error::io("open", &path, err)))?;
            let meta = file.metadata().map_err(|err| Error::io("read the size of", &path, err))?;
            self.add_file(number, file, meta.len());
        }
        Ok(())
    }

    /// Checks that all open files are still in place.
    ///
    /// # Errors
    /// `Failed`.
    pub fn check_files(&self) -> Result<()> {
        let files = read(&self.files).clone();
        files.iter().try_for_each(|(number, file)| check_in_place(file, &self.path(*number)))
    }

    pub fn is_empty(&self) -> bool {
        read(&self.files).is_empty()
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    /// Records a pointer that was found in sled.
    ///
    /// # Errors
    /// `Corrupt` if the file is missing or too short.
    pub fn load(&self, key: &[u8], pointer: Pointer) -> Result<()> {
        let mut ledger = self.ledger();
        match ledger.file_len(pointer.file) {
            None => return Err(self.damaged(pointer, "the file is missing")),
            Some(len) if len < pointer.end() => return Err(self.damaged(pointer, "the file is too short")),
            Some(_) => ledger.set(key, Some(pointer)),
        }
        Ok(())
    }

    /// Reads and verifies a value.
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub fn read(&self, pointer: Pointer) -> Result<Bytes> {
        retry_read(|| self.read_once(pointer))
    }

    fn read_once(&self, pointer: Pointer) -> Result<Bytes> {
        if pointer.len as usize > VALUE_BYTES_MAX {
            return Err(self.damaged(pointer, "the value's length is invalid"));
        }
        let file = self.file(pointer.file).ok_or_else(|| self.damaged(pointer, "the file is missing"))?;
        let mut value = vec![0; pointer.len as usize];
        match file.read_exact_at(&mut value, pointer.offset) {
            Ok(()) if crc32c(&value) == pointer.crc => Ok(value.into()),
            Ok(()) => Err(self.damaged(pointer, "a value does not match its checksum")),
            Err(err) if err.kind() == io::ErrorKind::UnexpectedEof => Err(self.damaged(pointer, "the file is too short")),
            Err(err) => Err(Error::io("read", self.path(pointer.file), err)),
        }
    }

    /// Reads as much of a value as its file has, without verifying it.
    pub fn read_unverified(&self, pointer: Pointer) -> Bytes {
        let mut value = vec![0; VALUE_BYTES_MAX.min(pointer.len as usize)];
        let read = self.file(pointer.file).and_then(|file| file.read_at(&mut value, pointer.offset).ok());
        value.truncate(read.unwrap_or(0));
        value.into()
    }

    /// Verifies values, bypassing the page cache, and returns their total size in bytes. Adjacent values are read together.
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub fn verify_uncached(&self, pointers: &[Pointer]) -> Result<u64> {
        for run in pointers.chunk_by(|before, next| before.file == next.file && before.end() == next.offset) {
            let len = run.iter().map(|pointer| pointer.len as usize).sum();
            let mut rest = uncached::read(&self.path(run[0].file), run[0].offset, len)?;
            for pointer in run {
                if rest.len() < pointer.len as usize {
                    return Err(self.damaged(*pointer, "the file is too short"));
                }
                if crc32c(&rest.split_to(pointer.len as usize)) != pointer.crc {
                    return Err(self.damaged(*pointer, "a value does not match its checksum"));
                }
            }
        }
        Ok(pointers.iter().map(|pointer| u64::from(pointer.len)).sum())
    }

    /// Appends values durably, and returns their pointers. The values are waste until the pointers are recorded in the ledger.
    ///
    /// # Errors
    /// `Io`. The call may be repeated even after a failed sync, because it writes all values again.
    pub fn append(&self, values: &[&[u8]]) -> Result<Vec<Pointer>> {
        let position = self.ledger().append_position();
        // `position` is `None` if there is no active file, or if the active file has reached its size limit. The values then begin a new
        // file.
        let (number, start) = position.map_or_else(|| self.create_file().map(|number| (number, 0)), Ok)?;
        // The file is absent only after `close`.
        let file = self.file(number).ok_or(Error::Stopped)?;
        let mut end = start;
        let mut locate = |value: &&[u8]| {
            let pointer = Pointer { file: number, offset: end, len: value.len() as u32, crc: crc32c(value) };
            end = pointer.end();
            yield_if_throttled();
            pointer
        };
        let pointers = values.iter().map(&mut locate).collect();
        if let Err(err) = self.write(&file, start, values) {
            // Remove a partial write, which would keep a full disk full.
            let _ = file.set_len(start);
            return Err(Error::io("write to", self.path(number), err));
        }
        self.ledger().set_file_len(number, end);
        Ok(pointers)
    }

    fn write(&self, file: &File, mut offset: u64, values: &[&[u8]]) -> io::Result<()> {
        let mut slices = Vec::new();
        let mut bytes = 0;
        for (index, value) in values.iter().enumerate() {
            slices.push(IoSlice::new(value));
            bytes += value.len();
            if bytes >= WRITE_BYTES || index + 1 == values.len() {
                write_all_vectored_at(file, &mut slices, offset)?;
                // Let the disk work on this part while the next is copied, which shortens the final sync.
                if self.fsync && index + 1 < values.len() {
                    system::start_writeback(file, offset, bytes as u64);
                }
                offset += bytes as u64;
                bytes = 0;
                slices.clear();
                yield_if_throttled();
            }
        }
        if self.fsync { file.sync_data().map_err(failed_sync) } else { Ok(()) }
    }

    /// Truncates a file, or removes it if `len` is 0. Neither needs to be durable: bytes that a crash brings back have no pointer, and are
    /// waste again.
    ///
    /// # Errors
    /// `Io`.
    pub fn truncate(&self, number: u32, len: u64) -> Result<()> {
        let path = self.path(number);
        if len > 0 {
            self.file(number).ok_or(Error::Stopped)?.set_len(len).map_err(|err| Error::io("truncate", &path, err))?;
            self.ledger().set_file_len(number, len);
            return Ok(());
        }
        if_existing(fs::remove_file(&path)).map_err(|err| Error::io("remove", &path, err))?;
        // Closing the file frees its blocks, which can be slow. So drop the handle only after the lock on `files` is released.
        let file = write(&self.files).remove(&number);
        drop(file);
        self.ledger().remove_file(number);
        Ok(())
    }

    /// Closes all files, and removes them if `is_obsolete` is set.
    pub fn close(&self, is_obsolete: bool) {
        let files = std::mem::take(&mut *write(&self.files));
        drop(files);
        if is_obsolete && let Err(error) = remove_or_defer(&self.dir) {
            tracing::warn!(%error, "failed to remove the values of an old state; the next start will retry");
        }
    }

    fn create_file(&self) -> Result<u32> {
        make_dir(&self.dir)?;
        let number = self.ledger().next_file();
        let path = self.path(number);
        // Open the directory, for the sync below, before the file is created, so that a shortage of descriptors leaves no file behind.
        let dir = File::open(&self.dir).map_err(|err| Error::io("open", &self.dir, err))?;
        let created = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
        let file = created.map_err(|err| Error::io("create", &path, err))?;
        if self.fsync {
            dir.sync_all().map_err(|err| Error::io("sync the directory", &self.dir, failed_sync(err)))?;
        }
        self.add_file(number, file, 0);
        Ok(number)
    }

    fn add_file(&self, number: u32, file: File, len: u64) {
        write(&self.files).insert(number, Arc::new(file));
        self.ledger().add_file(number, len);
    }

    fn file(&self, number: u32) -> Option<Arc<File>> {
        read(&self.files).get(&number).cloned()
    }

    fn path(&self, number: u32) -> PathBuf {
        self.dir.join(format!("{number:010}"))
    }

    fn damaged(&self, pointer: Pointer, what: &str) -> Error {
        Error::Corrupt { path: self.path(pointer.file), offset: Some(pointer.offset), what: what.to_owned() }
    }
}

/// Writes the slices one after the other, without joining them in memory first.
fn write_all_vectored_at(file: &File, mut slices: &mut [IoSlice<'_>], mut offset: u64) -> io::Result<()> {
    while !slices.is_empty() {
        match pwritev(file, slices, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut slices, written);
                offset += written as u64;
            }
            Err(Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_values_than_one_system_call_takes_are_written() {
        let dir = tempfile::tempdir().unwrap();
        let files = ValueFiles::new(dir.path().join("values"), false);
        let values: Vec<Vec<u8>> = (0..3000_u32).map(|number| number.to_be_bytes().repeat(70)).collect();

        let pointers = files.append(&values.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap();
        let read: Vec<Bytes> = pointers.into_iter().map(|pointer| files.read(pointer).unwrap()).collect();
        assert_eq!(read, values);
    }
}
