//! On-disk storage: the Raft log, the revision history, and the data directory that holds both. This layer is unaware of leases and
//! watches.
//!
//! | module | content |
//! |---|---|
//! | `wal` | the Raft log, in segment files |
//! | `history` | the revisions, packed into blocks on a [`Backend`] |
//! | `sled`, `mem` | the backends: on disk, and in memory with fault injection for tests |
//! | [`keys`], `space` | the keys of the backend; its use of the disk |
//! | `damage`, `uncached` | recognising and recording damage; reading past the page cache |
//! | `dir`, `files` | the data directory; durable file operations |
//! | `kind` | telling whether a directory belongs to a member, to an embedded node or to etcd |
//! | `mounts` | finding a disk that is not mounted yet |
//! | `log_dir`, `replace` | locating the log; replacing a directory's member with a restored, converted or exported one |
//! | `verdict_file` | the stored outcome of meeting another cluster: one joins the other, or the two have diverged |
//! | `bolt` | etcd's bbolt files |
//!
//! A [`Backend`] is an ordered map of bytes to bytes that is modified through atomic [`WriteBatch`]es.
//!
//! # Terms
//! - A *value file* holds large values outside sled, which keeps only a pointer to each.
//! - *Waste* is the disk space that deleted or overwritten values still take.
//! - A *rewrite* copies the live data into new files, the next *generation*, and then removes the old files.
//! - The *reserve* is disk space that is allocated in advance, and released on a full disk so that deletions can still be written.
//! - A *scrub* reads stored data back in the background, to find damage early.
//! - A *shortage* is a temporary lack of file descriptors or threads.
//!
//! # Durability levels
//! The durability of a batch depends on the results of the backend's `apply` and `sync`:
//! 1. `apply` failed: the batch is applied either fully or not at all, and only `reopen` (or a restart) reveals which. Until then no other
//!    batch can be applied, and reads either see the state before the batch or fail; they never see a partial batch.
//! 2. `apply` returned `Ok`: the batch survives a process crash (kill -9) and a `reopen`. If fsync is disabled, this holds only after the
//!    next `sync`.
//! 3. `sync` returned `Ok`: every batch applied before the call survives a power cut.
//!
//! After a power cut the store holds everything that was synced, plus a *prefix* of the later batches in apply order: there are no gaps and
//! no partial batches.
//!
//! # Example
//! ```text
//! let mut batch = WriteBatch::default();
//! batch.put(Key::Meta(b"applied").encode(), Bytes::from_static(b"7"));
//! batch.delete(Key::Block(Revision { main: 3, sub: 0 }).encode());
//! backend.apply(&batch)?;   // visible to readers, survives a process crash
//! backend.sync()?;          // survives a power cut
//! ```
//!
//! # Caveats
//! - A backend does not guarantee integrity: reading from a damaged file may yield [`Error::Corrupt`](crate::Error::Corrupt), the correct
//!   value, *a missing key, or an older value of an overwritten key*. Callers therefore store a checksum with each value. To detect the
//!   last two cases, they also store a digest of all keys and values.
//! - A scan is not a snapshot: during a concurrent `apply` it may see some of the batch's changes and not others.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Error, Result};

pub(crate) mod bolt;
pub(crate) mod damage;
pub(crate) mod dir;
pub(crate) mod files;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod kind;
pub(crate) mod log_dir;
#[cfg_attr(not(test), allow(dead_code, reason = "only tests inject every kind of fault"))]
pub(crate) mod mem;
pub(crate) mod mounts;
pub(crate) mod replace;
pub(crate) mod sled;
mod space;
#[cfg(test)]
mod tests;
mod uncached;
pub(crate) mod verdict_file;
pub(crate) mod wal;

pub use space::Space;

/// Maximum value size in bytes; `apply` rejects larger values. A sled page holds up to 19 values, and must stay below 512 KiB. sled would
/// move a larger page to a separate *blob file*. Blob files are unsafe: sled does not sync them, and does not survive a full disk while
/// writing one. Large values normally go to value files, but the limit holds for them too, because they fall back to sled when a value file
/// cannot be written.
pub const VALUE_BYTES_MAX: usize = 16 * 1024;

/// Maximum key size in bytes; `apply` rejects larger keys for the same reason (256 keys share a page).
pub const KEY_BYTES_MAX: usize = 1024;

/// Identifies a record of the history: the revision of its transaction, and its position among that transaction's writes.
///
/// Ordered by `main`, then by `sub`. A stored `main` is never negative.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Revision {
    /// The store's revision after the transaction; the first write to an empty store has revision 2, as in etcd.
    pub main: i64,
    /// 0 for the first write of the transaction, 1 for the second, and so on.
    pub sub: u32,
}

/// One immutable record of the history: an encoded `mvccpb.KeyValue`, or a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The encoded message, copied unchanged into responses, events and hashes.
    pub bytes: Bytes,
    /// True when the record marks a deletion; `bytes` then holds the key alone.
    pub tombstone: bool,
}

/// An atomic set of changes: applied completely or not at all, even across a crash.
///
/// A key occurs at most once in a batch, in `puts` or in `deletes`, and no value is empty.
/// Deleting a missing key is not an error. An empty batch changes nothing.
#[derive(Default, Debug, Clone)]
pub struct WriteBatch {
    /// Keys and their new values.
    pub puts: Vec<(Vec<u8>, Bytes)>,
    /// Keys to remove.
    pub deletes: Vec<Vec<u8>>,
}

impl WriteBatch {
    /// Adds a key with its new value.
    pub fn put(&mut self, key: Vec<u8>, value: Bytes) {
        self.puts.push((key, value));
    }

    /// Adds a key to remove.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.deletes.push(key);
    }

    /// Whether the batch changes nothing.
    pub fn is_empty(&self) -> bool {
        self.puts.is_empty() && self.deletes.is_empty()
    }

    /// Total size of all keys and values: the batch's cost in memory and, roughly, on disk.
    pub fn bytes(&self) -> usize {
        let puts: usize = self.puts.iter().map(|(key, value)| key.len() + value.len()).sum();
        puts + self.deletes.iter().map(Vec::len).sum::<usize>()
    }

    /// Checks the sizes of keys and values; every backend calls this before applying a batch. Debug builds also check that no key occurs
    /// twice.
    pub(crate) fn check(&self) -> Result<()> {
        if cfg!(debug_assertions) {
            let mut keys = std::collections::BTreeSet::new();
            for key in self.puts.iter().map(|(key, _)| key).chain(&self.deletes) {
                assert!(keys.insert(key), "key {key:02x?} occurs twice in one batch");
            }
        }
        let is_valid = |key: &[u8], value: &[u8]| key.len() <= KEY_BYTES_MAX && (1..=VALUE_BYTES_MAX).contains(&value.len());
        match self.puts.iter().find(|(key, value)| !is_valid(key, value)) {
            Some((key, value)) => {
                Err(Error::Failed(format!("invalid size for storage: key of {} bytes, value of {} bytes", key.len(), value.len())))
            }
            None => Ok(()),
        }
    }
}

/// The progress of a [scrub](Backend::scrub). The default is its beginning.
#[derive(Clone, Debug, Default)]
pub struct ScrubCursor {
    /// The bytes of the database's own file that were verified; `u64::MAX` once all were.
    database_offset: u64,
    /// The next key whose value is verified.
    key: Vec<u8>,
    /// Whether each value is also read through the page cache, which may hold a damaged copy of intact data.
    pub reads_cache: bool,
    /// The bytes that were read so far.
    pub bytes: u64,
    /// A defect in the database's own files. The defect may be harmless, because it may lie in unused space. A
    /// [rewrite](Backend::start_rewrite) settles that, because it copies only live data: it fails if the defect matters, and otherwise
    /// yields files without the defect.
    pub suspect: Option<Error>,
}

/// Called by a scan with each key and value; returning false stops the scan.
pub type ScanVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<bool> + 'a;

/// An ordered map of bytes to bytes, changed by atomic batches.
///
/// `get`, `scan`, `scrub`, `disk_bytes` and `space` may be called from any thread at any time. The other methods are called by one thread
/// at a time, the background writer.
pub trait Backend: Send + Sync + 'static {
    /// The value of a key.
    ///
    /// # Errors
    /// `Corrupt` when the stored bytes are damaged, `Io` when the disk fails.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Visits the keys of `[start, end)` in ascending order of their bytes until `visit` returns false or an error. Such an error is
    /// returned to the caller. An empty `end` scans to the last key. `visit` may call the backend: no lock is held during the call.
    ///
    /// # Errors
    /// As [`get`](Backend::get), and whatever `visit` returns.
    fn scan(&self, start: &[u8], end: &[u8], visit: &mut ScanVisitor<'_>) -> Result<()>;

    /// Applies a batch atomically. Readers see it at once. Until the next [`sync`](Backend::sync), a power cut may undo the batch. If fsync
    /// is disabled, so may a process crash, and a failure to write the batch may be reported only by a later call.
    ///
    /// # Errors
    /// After any error [`reopen`](Backend::reopen) must be called before anything else is applied or synced. After an error with
    /// `Error::is_disk_full` or `Error::is_shortage` the batch can be retried later; after any other error the member must stop.
    fn apply(&self, batch: &WriteBatch) -> Result<()>;

    /// Blocks until everything applied before the call is on disk.
    ///
    /// # Errors
    /// As [`apply`](Backend::apply). A failed sync is never retried on the same handle: the kernel marks the unwritten pages as clean, so a
    /// retry would succeed without writing them.
    fn sync(&self) -> Result<()>;

    /// The file that holds the live state, for error messages.
    fn path(&self) -> PathBuf;

    /// Whether the values are held in memory, so that a cache shares them with the backend and costs nothing.
    fn is_in_memory(&self) -> bool {
        false
    }

    /// The size of the files on disk, in bytes, without the reserve. During a rewrite, both generations count. Takes a few system calls.
    fn disk_bytes(&self) -> u64;

    /// The waste in the files, and the room on the disk. As cheap as [`disk_bytes`](Backend::disk_bytes).
    fn space(&self) -> Space {
        Space::UNLIMITED
    }

    /// Frees some of the space of deleted values, copying at most about `max_bytes`. Returns whether there may be more to free. Unlike a
    /// rewrite, this works on a full disk, even between a refused batch and the `reopen`.
    ///
    /// # Errors
    /// As [`apply`](Backend::apply).
    fn reclaim(&self, max_bytes: usize) -> Result<bool>;

    /// Tells the backend how much space it would take to write a deletion of all the caller's data. The next [`reclaim`](Backend::reclaim)
    /// adds that much to the reserve.
    fn reserve_for_deletion(&self, _bytes: u64) {}

    /// Makes room for the Raft log: releases part of the reserve, if that brings the disk's free space up to `free_bytes`. The part that is
    /// [reserved for deletion](Backend::reserve_for_deletion) is kept.
    fn lend_reserve(&self, _free_bytes: u64) {}

    /// Checks that the open files are still those that a restart would find.
    ///
    /// # Errors
    /// `Corrupt` if one was deleted or replaced; `Failed` if their whole directory was deleted, replaced or unmounted.
    fn check_files(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the next few megabytes from the disk, past all caches, and verifies them. Returns whether more remains.
    ///
    /// # Errors
    /// `Corrupt` if a value is damaged; `Io`.
    fn scrub(&self, _cursor: &mut ScrubCursor) -> Result<bool> {
        Ok(false)
    }

    /// Reopens the files after a disk-full error or a shortage, unless the handle is still usable. Afterwards the failed batch is applied
    /// either fully or not at all. All earlier batches are present, except that unsynced ones may be lost if fsync is disabled. Aborts any
    /// rewrite in progress.
    ///
    /// # Errors
    /// The same errors as when opening. The backend then stays unusable, and `reopen` may be retried.
    fn reopen(&self) -> Result<()>;

    /// Confirms that the caller has verified the backend's content after opening. Opening modifies the files, so files that may be damaged
    /// are copied first. This call deletes that copy. Without this call, closing the backend restores the files from the copy.
    ///
    /// # Errors
    /// `Io` if this cannot be recorded durably. The store must not be modified then, because the next start would still restore the files.
    fn accept(&self) -> Result<()> {
        Ok(())
    }

    /// Closes the files: every later call fails with `Stopped`. Readers may still hold a reference to the backend.
    fn close(&self) {}

    /// Creates an empty store next to this one, to be filled by the caller and then [activated](Backend::activate) in its place. Until it
    /// is activated, the new store is removed by a restart, and this store is not affected.
    ///
    /// # Errors
    /// `Io` when the files cannot be created.
    fn create_replacement(&self) -> Result<Arc<dyn Backend>>;

    /// Makes a filled replacement the current store, atomically even across a crash. The old store remains readable but must not be written
    /// to, and removes its files when it is closed or dropped.
    ///
    /// # Errors
    /// `Io`; the old store then remains current, although a restart may open the replacement instead. After a shortage of descriptors
    /// nothing has changed, and the call may be repeated.
    fn activate(&self) -> Result<()> {
        Err(Error::Failed("this storage cannot replace another".into()))
    }

    /// Closes the store and removes its files and its reserve, to make room for a replacement. Until the replacement is activated, a
    /// restart finds an empty store.
    ///
    /// # Errors
    /// `Io`; `Failed` when this kind of store cannot be discarded.
    fn discard(&self) -> Result<()> {
        Err(Error::Failed("this storage cannot be discarded".into()))
    }

    /// Starts copying the live data into new files to reclaim the space of deleted values. Does nothing if a rewrite is in progress.
    ///
    /// # Errors
    /// `Io` when the new files cannot be created; the old files are not affected.
    fn start_rewrite(&self) -> Result<()>;

    /// Advances the rewrite by copying about `max_bytes`. Once the copy is complete, the new files replace the old ones, and the final
    /// steps remove the old files. Returns false when no work is left. Reads and applies may run between and during the steps.
    ///
    /// # Errors
    /// `Io` or `Corrupt`; the rewrite is then aborted and its files are removed, and the old files are not affected.
    fn rewrite_step(&self, max_bytes: usize) -> Result<bool>;
}
