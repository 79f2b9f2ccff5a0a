//! One sled 0.34.7 database in its directory, and the workarounds that make it reliable. Each database is a *generation*: sled cannot
//! shrink, so a *rewrite* periodically copies the live data to a new one. sled stores its pages in the file `db`, which is a log divided
//! into *segments*.
//!
//! - **`flush()` is not an fsync**: it writes and waits with `sync_file_range`, which covers neither the device cache nor the new extents
//!   of a grown file. [`Generation::sync`] follows it with fdatasync on `db`, through a descriptor of our own.
//! - **sled recycles segments that it believes durable.** After a page moves to another segment, its old location may be overwritten while
//!   the new copy is still in a cache. A power cut then loses data from an *earlier* sync. The danger lies between batches, because within
//!   a batch sled recycles nothing that predates the batch. Four measures prevent the loss:
//!
//!   1. The caller syncs after every batch, through [`Generation::recycling_barrier`].
//!   2. The caller syncs again right before the next batch, because reads also merge and write pages.
//!   3. sled's own flusher thread, which moves pages at any time, is disabled.
//!   4. `db` is synced before it is opened, because sled's recovery clears the segments that it finds unused.
//!
//! - **A full disk wedges sled** until it is reopened, and leaves a partial batch in memory. Space is therefore reserved (fallocate past
//!   the end of `db`) before sled gets a batch: a batch that does not fit is refused without any change. Part of the reserve is kept for
//!   very small batches, so that deletes still work on a full disk and free space inside the file. If sled runs out of space anyway, the
//!   handle can no longer be used for reads or writes. If fsync is turned off, no space is reserved.
//! - **sled trusts the newest [summary](super::summary) of its pages,** a file that it writes on each open, even if that file is half
//!   written or describes another log. Such summaries are therefore removed before the database is opened. Any other summary must stay.
//! - **sled's cache has no effective bound.** Each of its 256 shards must collect 64 page accesses before anything is evicted: with pages
//!   of 100 KiB that is 1.6 GB, whatever `cache_capacity` says. The [`CacheTrimmer`] therefore keeps a second tree of tiny pages, at least
//!   one per shard, and reads them in proportion to the bytes read and written. Every shard is thus trimmed once per 16 MiB of such bytes,
//!   which limits sled's memory to that much plus about 30 MB.
//! - **sled panics on damage.** Every call runs under `catch_unwind` and a panic becomes [`Error::Corrupt`]. The panic's own
//!   line still appears on stderr: silencing it would need a process-wide panic hook, which only the host program may set.
//!   Catching the panic needs `panic = "unwind"`; with `panic = "abort"` a damaged store aborts the process. If one of sled's I/O threads
//!   panics, `flush` waits forever, so flushes run on a [watched thread](super::watched).
//! - **sled may commit half a batch.** If a batch fails halfway because a write has failed, sled drops the batch. After any other failure,
//!   sled commits the partial batch as if it were complete. In that case the generation is marked with a file `DAMAGED`, and never opened
//!   again.
//! - **sled rewrites a page on every tenth change, and writes both halves on a split**, so that a value of 16 KiB is written 3.5 to 4
//!   times. Large values are therefore kept in [value files](super::values). Releases without value files wrote *placeholders*, which are
//!   empty values, to split pages early. Placeholders are invisible to readers, and a rewrite does not copy them.
//! - **sled's blob files are unsafe.** sled stores pages larger than a quarter of a segment in blob files, but does not sync them and does
//!   not survive a full disk while writing them. Segments are therefore large enough for the largest page: 19 values of
//!   [`VALUE_BYTES_MAX`](crate::storage::VALUE_BYTES_MAX) stay below a quarter of a segment.
//!
//! # Caveats
//! - Once used, sled keeps at least 7 idle threads (`sled-io-N`) per *process*, which cannot be stopped. The file and its lock are released
//!   when a [`Generation`] is dropped, but one of these threads may finish the release a moment later. Opening waits for the release
//!   ([`LOCK_TRIES`]).
//! - A flipped byte may silently lose keys or restore older content: on open, sled skips the rest of a damaged log segment, or treats it as
//!   the end of the log and overwrites what follows. In a test without precautions, 818 of 891 random flips in a 3.5 MB log made the start
//!   fail, and each failed start destroyed the data after the flipped byte. The log is therefore [checked](super::log_check) first, and if
//!   it is suspect, a [copy of the directory](RetainedCopy) is retained. The caller's own checksums then show whether the state is intact,
//!   and the copy replaces a state that is not. Damage to the log's very last message looks like the normal end of the log. A small log
//!   with such an end is copied as a precaution, but a large one is not.
//! - sled's batches take a process-wide lock, so batches of several servers in one process are serialized.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;

use ::sled::{Db, IVec, Tree};
use bytes::Bytes;
use rustix::io::Errno;

use super::cache::{CacheTrimmer, free_replaced_pages};
use super::current::{GENERATION, directory_name};
use super::guard::{guarded, is_lock_held};
use super::log_check::check_log;
use super::retained::RetainedCopy;
use super::retired::Retired;
use super::stale_lock::{self, LOCK_PAUSE, LOCK_TRIES};
use super::summary::{self, remove_unfinished, small_files};
use super::watched::WatchedThread;
use crate::error::{Error, Result};
use crate::runtime::throttle::yield_if_throttled;
use crate::storage::damage::{damaged, length_if_existing, retry_read};
use crate::storage::files::{DirLock, check_in_place, failed_sync, free_bytes, make_dir, remove_tree, share_dir, sync_dir};
use crate::system;

/// Size of sled's log segments. A page larger than a quarter of a segment goes to a blob file; see the module docs.
pub(super) const SEGMENT_BYTES: usize = 2 * 1024 * 1024;

/// The cache size that sled is configured with. sled's smallest possible cache, one page in each of 256 shards, is already larger, so the
/// effective bound comes from the [trimmer](CacheTrimmer).
const CACHE_CAPACITY: u64 = 1024 * 1024;

/// The average number of values per page, used to estimate a page's size from a value's size.
const PAGE_VALUES: usize = 12;

/// Disk space kept allocated past the end of `db` for batches below [`SMALL_BATCH_BYTES`] and for the next open. On a full disk, a larger
/// batch must leave a quarter of this reserve unused, or fails with a disk-full error.
const RESERVE_BYTES: u64 = 8 * 1024 * 1024;

/// A batch up to this size may use the reserve. To recover from a full disk, a member must still write such batches, with deletes and
/// updated counters.
pub(super) const SMALL_BATCH_BYTES: usize = 64 * 1024;

/// The estimated bytes that sled writes for each byte of a batch. sled writes each value once, and writes the value's whole page when the
/// page is next merged or split. Factors of 2.5 to 5 were measured.
const WRITE_FACTOR: u64 = 5;

/// The bytes that a placeholder counts for in a [chunk](Generation::chunk): skipping a few hundred takes as long as reading one page.
const PLACEHOLDER_COST: usize = 128;

/// The name of the file that marks a generation with a partially applied batch.
const DAMAGED: &str = "DAMAGED";

/// An open sled database in its directory.
pub(super) struct Generation {
    /// Generations are numbered from 1.
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// `None` only while being dropped.
    handle: Option<Handle>,
    /// A separate descriptor of `db`, used to fsync the file, reserve space and read the size. The kernel reports a failed write once to
    /// each descriptor that was open at the time, so this descriptor is opened before sled's and kept open.
    file: File,
    /// The error after which nothing may be read or changed. Set once. Writes check it themselves; a reader must call `check` first.
    failed: OnceLock<Error>,
    /// `applied` counts the occasions on which sled may have written: the opening, each batch, and each [barrier](Self::recycling_barrier).
    /// `synced` is that count as of the last sync. [`sync`](Self::sync) does nothing while the two are equal.
    applied: AtomicU64,
    synced: AtomicU64,
    /// Whether [`sync`](Self::sync) waits for the disk.
    fsync: bool,
    /// The size of all files in the directory except `db`, in bytes, measured when the generation was opened.
    other_bytes: u64,
    /// Runs the opening and the flushes, so that the caller can notice if sled hangs.
    pub(super) thread: Arc<WatchedThread>,
}

struct Handle {
    tree: Tree,
    trimmer: CacheTrimmer,
    db: Db,
    /// Set when sled has stopped responding; dropping it would then block forever too.
    stalled: OnceLock<()>,
    /// A shared lock on the directory. It tells another opener that sled's own lock has a live owner, and is not [stale](stale_lock).
    _in_use: DirLock,
}

/// A chunk of consecutive entries from a key range.
#[derive(Default)]
pub(super) struct Chunk {
    /// The keys and values, excluding placeholders.
    pub(super) entries: Vec<(IVec, IVec)>,
    /// Bytes of the entries, and [`PLACEHOLDER_COST`] for each placeholder.
    pub(super) bytes: usize,
    /// The start key of the next chunk, or `None` at the end of the range.
    pub(super) next: Option<Vec<u8>>,
}

impl Chunk {
    /// The smallest possible key after the chunk, even at the end of the range. `None` if the chunk ends the range and has no entries.
    pub(super) fn end(&self) -> Option<Vec<u8>> {
        self.next.clone().or_else(|| self.entries.last().map(|(last, _)| after(last)))
    }
}

impl Generation {
    /// Creates an empty generation and syncs it, replacing any leftover with the same number. A rewrite passes the old generation's
    /// `thread` for reuse; with `None`, a new thread is started.
    pub(super) fn create(dir: &Path, number: u64, fsync: bool, thread: Option<Arc<WatchedThread>>) -> Result<Generation> {
        let path = dir.join(directory_name(GENERATION, number));
        remove_tree(&path)?;
        let made = make_dir(&path).and_then(|()| {
            let generation = Generation::start(&path, number, fsync, thread)?;
            // Flush first, to make sure that sled has an I/O thread. It may have failed to start any, and the calls below would then hang.
            // A flush is safe, because `WatchedThread` notices the missing thread, and makes sled start one.
            generation.flush()?;
            let handle = generation.handle()?;
            guarded(&path, "create", || handle.trimmer.fill())?;
            generation.applied.fetch_add(1, Ordering::SeqCst);
            generation.sync()?;
            sync_file(&path.join("conf"))?;
            sync_dir(&path)?;
            sync_dir(dir)?;
            Ok(generation)
        });
        if made.is_err() {
            Retired::new(path).remove();
        }
        made
    }

    /// Opens the current generation at startup. If its files may be damaged, a copy of its directory is made first and returned.
    pub(super) fn open_current(dir: &Path, number: u64, fsync: bool) -> Result<(Generation, Option<RetainedCopy>)> {
        let path = dir.join(directory_name(GENERATION, number));
        RetainedCopy::recover(&path)?;
        stale_lock::remove(&path)?;
        // Read sled's small files here first, so that an unreadable one is reported as damage. sled's own errors do not tell a failed read
        // from a failed write.
        for file in small_files(&path) {
            retry_read(|| fs::read(&file).map_err(|err| Error::io("read", &file, err)))?;
        }

        // A missing file is reported when the database is opened.
        let db = path.join("db");
        let log = if db.exists() { retry_read(|| check_log(&db, SEGMENT_BYTES))? } else { Default::default() };
        let unusable = summary::unusable(&path, &log, SEGMENT_BYTES)?;
        let copy = RetainedCopy::make_if_suspect(&path, &log, !unusable.is_empty() || summary::is_missing(&path, &log))?;
        let removed = unusable.iter().try_for_each(|file| fs::remove_file(file).map_err(|err| Error::io("remove", file, err)));
        match removed.and_then(|()| Generation::open(dir, number, fsync)) {
            Ok(generation) => Ok((generation, copy)),
            Err(error) => {
                // Undo sled's changes by restoring the copy. But if another handle has locked the files, leave them alone and drop the
                // copy.
                let end = if matches!(error, Error::Locked { .. }) { RetainedCopy::release } else { RetainedCopy::restore };
                if let Some(Err(error)) = copy.map(end) {
                    tracing::warn!(%error, "failed to restore the state from its retained copy; the next start will retry");
                }
                Err(error)
            }
        }
    }

    /// Opens a generation without checking its log or retaining a copy.
    pub(super) fn open(dir: &Path, number: u64, fsync: bool) -> Result<Generation> {
        let path = dir.join(directory_name(GENERATION, number));
        let mark = path.join(DAMAGED);
        if length_if_existing(&mark)?.is_some() {
            let what = fs::read_to_string(&mark).unwrap_or_default();
            return Err(Error::Corrupt {
                path: mark,
                offset: None,
                what: format!("a batch was partially applied: {what}; restore the member from its peers or a backup"),
            });
        }
        // sled creates missing files, and would create an empty database in place of a lost database.
        for file in [path.join("db"), path.join("conf")] {
            if length_if_existing(&file)?.is_none_or(|len| len == 0) {
                return Err(damaged(&file, "the file is missing or empty"));
            }
        }
        // Recovery overwrites the segments that it finds unused, so the file must be synced before recovery reads it.
        sync_file(&path.join("db"))?;
        let generation = Generation::start(&path, number, fsync, None)?;
        generation.applied.fetch_add(1, Ordering::SeqCst);
        generation.sync()?;
        sync_dir(&path)?;
        Ok(generation)
    }

    /// Opens sled in `path`, which creates a database if there is none.
    fn start(path: &Path, number: u64, fsync: bool, thread: Option<Arc<WatchedThread>>) -> Result<Generation> {
        let thread = thread.map_or_else(|| WatchedThread::start().map(Arc::new), Ok);
        let thread = thread.map_err(|e| Error::io("start a thread to write to", path, e))?;
        let db_path = path.join("db");
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(&db_path).map_err(|e| Error::io("open", &db_path, e))?;
        system::disable_copy_on_write(&file);
        let in_use = share_dir(path)?;

        let mut tries = 0;
        let mut reserve_released = false;
        let db = loop {
            // Remove half-written summaries before each attempt.
            remove_unfinished(path)?;
            let config = ::sled::Config::new()
                .path(path)
                .segment_size(SEGMENT_BYTES)
                .cache_capacity(CACHE_CAPACITY)
                .flush_every_ms(None)
                .use_compression(false);
            let opened_path = path.to_owned();
            match thread.run_to_end(move || guarded(&opened_path, "open", || config.open())).unwrap_or(Err(Error::Stopped)) {
                Ok(db) => break db,
                // Retry an interrupted open at once.
                Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::Interrupted => {}
                Err(Error::Io { source, .. }) if is_lock_held(&source) => {
                    tries += 1;
                    if tries > LOCK_TRIES {
                        return Err(Error::Locked { path: path.to_owned() });
                    }
                    thread::sleep(LOCK_PAUSE);
                }
                // sled writes a summary of its pages and some zeros when it opens. The reserved space is meant for these writes too.
                Err(error) if error.is_disk_full() && !reserve_released => {
                    tracing::warn!(path = %path.display(), "the disk is full: opening the state with the space that was reserved for it");
                    reserve_released = true;
                    let len = file.metadata().map_err(|e| Error::io("read the size of", &db_path, e))?.len();
                    // Truncating the file to its own length frees the space that is allocated past its end.
                    file.set_len(len).map_err(|e| Error::io("release the reserved space of", &db_path, e))?;
                }
                // `guarded` returns `Failed` for sled's remaining kinds of error. During an open, they mean that sled found its files
                // damaged.
                Err(Error::Failed(what)) => return Err(Error::Corrupt { path: path.to_owned(), offset: None, what }),
                Err(error) => return Err(error),
            }
        };

        let trim = guarded(path, "open", || db.open_tree("trim"))?;
        if fsync {
            extend_reserve(&file);
        }
        let other_bytes = files_below(path).saturating_sub(file.metadata().map_or(0, |meta| meta.len()));
        Ok(Generation {
            number,
            path: path.to_owned(),
            handle: Some(Handle {
                tree: Tree::clone(&db),
                trimmer: CacheTrimmer::new(trim),
                db,
                stalled: OnceLock::new(),
                _in_use: in_use,
            }),
            file,
            failed: OnceLock::new(),
            applied: AtomicU64::new(0),
            synced: AtomicU64::new(0),
            fsync,
            other_bytes,
            thread,
        })
    }

    fn handle(&self) -> Result<&Handle> {
        self.handle.as_ref().ok_or(Error::Stopped)
    }

    pub(super) fn check(&self) -> Result<()> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Records the first failed write. From then on, `check` returns that error.
    pub(super) fn fail(&self, error: Error) -> Error {
        tracing::warn!(path = %self.path.display(), %error, "failed to write the state; refusing writes until it is reopened");
        self.failed.get_or_init(|| error).clone()
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let handle = self.handle()?;
        // An empty value is a placeholder, and counts as absent.
        let value = retry_read(|| guarded(&self.path, "read", || handle.tree.get(key)))?.filter(|value| !value.is_empty());
        // sled has loaded the key's whole page, so estimate the size of that page. For an absent key, assume values of 256 bytes.
        self.trim(key, value.as_ref().map_or(256, |value| value.len()) * PAGE_VALUES);
        // Copy the value, because sled's own buffer would hold the page's memory for as long as the caller's cache holds the value.
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    /// Returns the first entries of `[start, end)`, limited by `max_entries` and `max_bytes`; the last entry may exceed the limit. An empty
    /// `end` means no upper bound. Placeholders count as [`PLACEHOLDER_COST`] bytes, because many deletions can leave long stretches that
    /// hold only placeholders.
    pub(super) fn chunk(&self, start: &[u8], end: &[u8], max_entries: usize, max_bytes: usize) -> Result<Chunk> {
        retry_read(|| self.read_chunk(start, end, max_entries, max_bytes))
    }

    fn read_chunk(&self, start: &[u8], end: &[u8], max_entries: usize, max_bytes: usize) -> Result<Chunk> {
        let mut chunk = Chunk::default();
        if !end.is_empty() && start >= end {
            return Ok(chunk);
        }
        let handle = self.handle()?;
        guarded(&self.path, "scan", || {
            let iter = if end.is_empty() { handle.tree.range(start..) } else { handle.tree.range(start..end) };
            for entry in iter {
                let (key, value) = entry?;
                chunk.bytes += if value.is_empty() { PLACEHOLDER_COST } else { key.len() + value.len() };
                // End the chunk if the current entry, which is not pushed yet, reaches either limit.
                if chunk.bytes >= max_bytes || chunk.entries.len() + 1 >= max_entries {
                    chunk.next = Some(after(&key));
                }
                if !value.is_empty() {
                    chunk.entries.push((key, value));
                }
                if chunk.next.is_some() {
                    break;
                }
                yield_if_throttled();
            }
            Ok(())
        })?;
        self.trim(start, chunk.bytes);
        Ok(chunk)
    }

    /// Passes a batch to sled. The caller must exclude readers, which would see a partial batch if it fails.
    pub(super) fn change(&self, batch: ::sled::Batch, bytes: usize) -> Result<()> {
        self.check()?;
        let handle = self.handle()?;
        self.applied.fetch_add(1, Ordering::SeqCst);
        if let Err(error) = guarded(&self.path, "apply to", || handle.tree.apply_batch(batch)) {
            // After a failed write, sled sets its global error and stops writing, and recovery drops the incomplete batch. After any other
            // error, `global_error` is still `Ok`: sled keeps writing and would commit the partial batch, so mark the generation as
            // damaged.
            if guarded(&self.path, "apply to", || handle.db.context.global_error()).is_ok() {
                let _ = fs::write(self.path.join(DAMAGED), error.to_string());
                let _ = sync_file(&self.path.join(DAMAGED)).and_then(|()| sync_dir(&self.path));
                return Err(self.fail(damaged(&self.path, format!("a batch was partially applied: {error}"))));
            }
            return Err(self.fail(error));
        }
        self.trim(&[], bytes);
        free_replaced_pages(bytes);
        Ok(())
    }

    /// Waits until sled has written everything to the file. The data may still be only in the kernel's cache.
    pub(super) fn flush(&self) -> Result<()> {
        self.check()?;
        self.drain().map_err(|error| self.fail(error))
    }

    /// Like [`flush`](Self::flush), but neither checks for an earlier failure nor records a new one.
    ///
    /// sled's `flush_async` is not used: it blocks one of sled's few I/O threads, so several servers in one process could deadlock.
    fn drain(&self) -> Result<()> {
        let handle = self.handle()?;
        let tree = handle.tree.clone();
        let path = self.path.clone();
        let flushed = self.thread.run(move || guarded(&path, "write to", || tree.flush()).map(drop));
        flushed.unwrap_or_else(|| {
            let _ = handle.stalled.set(());
            Err(Error::Failed(format!("timed out flushing the state database {}", self.path.display())))
        })
    }

    /// Syncs all writes, including the page merges that reads cause. Otherwise sled could reuse a page's old space while a power cut could
    /// still lose the page's new copy. If fsync is turned off, this call does not wait: only a crash of the process must then be survived,
    /// and sled's own ordering suffices for that.
    pub(super) fn recycling_barrier(&self) -> Result<()> {
        self.applied.fetch_add(1, Ordering::SeqCst);
        if self.fsync { self.sync() } else { self.check() }
    }

    /// Blocks until every batch handed to sled before the call is on disk. Does nothing if those batches are already synced.
    pub(super) fn sync(&self) -> Result<()> {
        self.check()?;
        let applied = self.applied.load(Ordering::SeqCst);
        if self.synced.load(Ordering::SeqCst) >= applied {
            return Ok(());
        }
        self.flush()?;
        if self.fsync {
            // After a failure the kernel considers the lost pages clean. A retry would prove nothing, so the sync is not retried.
            self.file.sync_data().map_err(|e| self.fail(Error::io("sync", self.path.join("db"), failed_sync(e))))?;
        }
        self.synced.fetch_max(applied, Ordering::SeqCst);
        Ok(())
    }

    /// Makes sure that there is disk space for a batch before sled gets it, because sled does not recover from a full disk.
    pub(super) fn allocate(&self, bytes: usize) -> Result<()> {
        let db = self.path.join("db");
        let meta = self.file.metadata().map_err(|e| Error::io("read the size of", &db, e))?;
        let size = meta.len();
        let allocated = meta.blocks() * 512;

        // Try to allocate the space that the batch needs, plus a full reserve. On a full disk, the batch may instead use up the existing
        // reserve, except for the part that is `kept` for small batches.
        let needed = bytes as u64 * WRITE_FACTOR + SEGMENT_BYTES as u64;
        let wanted = needed + RESERVE_BYTES;
        let kept = if bytes <= SMALL_BATCH_BYTES { 0 } else { RESERVE_BYTES / 4 };

        // Check the free space first, because a file system may allocate the last of its space to a request that it then refuses.
        let result = if (size + wanted).saturating_sub(allocated) > free_bytes(&db) {
            Err(Errno::NOSPC)
        } else if !self.fsync {
            Ok(())
        } else {
            system::allocate_past_end(&self.file, size, wanted)
        };
        match result {
            // If the file system cannot reserve space, sled hits the full disk itself.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            // The space that is already reserved may be enough. Holes in the file make the reserve look smaller than it is, never larger.
            Err(Errno::NOSPC | Errno::DQUOT) if allocated.saturating_sub(size) >= needed + kept => Ok(()),
            Err(errno) => Err(Error::io("reserve space in", &db, errno.into())),
        }
    }

    /// Lets sled evict pages in proportion to the bytes touched. Failures are ignored, because the trimmer's pages hold no data.
    fn trim(&self, key: &[u8], bytes: usize) {
        if let Some(handle) = &self.handle {
            let _ = guarded(&self.path, "read", || handle.trimmer.touched(key, bytes as u64));
        }
    }

    /// The size of the files, without the space that is reserved past the end of `db`.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |meta| meta.len().min(meta.blocks() * 512)) + self.other_bytes
    }

    /// Checks that the open file is still the one at its path.
    pub(super) fn check_file(&self) -> Result<()> {
        check_in_place(&self.file, &self.path.join("db"))
    }

    /// Closes the database so that its files can be removed.
    pub(super) fn retire(self) -> Retired {
        let path = self.path.clone();
        drop(self);
        Retired::new(path)
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        // Dropping the database makes sled write everything and wait for the writes, so first check that sled still responds.
        let _ = self.drain();
        let Some(handle) = self.handle.take() else { return };
        if handle.stalled.get().is_some() {
            std::mem::forget(handle);
        } else {
            let _ = guarded(&self.path, "close", move || {
                drop(handle);
                Ok(())
            });
        }
    }
}

/// Allocates [`RESERVE_BYTES`] past the end of the file. If that fails, tries again with one segment less each time.
fn extend_reserve(file: &File) {
    let len = file.metadata().map_or(0, |meta| meta.len());
    let fits = |bytes: &u64| system::allocate_past_end(file, len, *bytes).is_ok();
    let _ = (1..=RESERVE_BYTES / SEGMENT_BYTES as u64).rev().map(|segments| segments * SEGMENT_BYTES as u64).find(fits);
}

/// Converts puts and deletes into a sled batch.
pub(super) fn sled_batch<'a>(
    puts: impl IntoIterator<Item = &'a (Vec<u8>, Bytes)>,
    deletes: impl IntoIterator<Item = &'a Vec<u8>>,
) -> ::sled::Batch {
    let mut out = ::sled::Batch::default();
    puts.into_iter().for_each(|(key, value)| out.insert(key.as_slice(), value.as_ref()));
    deletes.into_iter().for_each(|key| out.remove(key.as_slice()));
    out
}

/// The first key after `key`.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

fn sync_file(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all().map_err(failed_sync)).map_err(|e| Error::io("sync", path, e))
}

/// Bytes of the files directly in a directory.
fn files_below(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    entries.flatten().filter_map(|entry| entry.metadata().ok()).filter(|meta| meta.is_file()).map(|meta| meta.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_without_new_writes_does_not_reach_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        let mut generation = Generation::create(dir.path(), 1, true, None).unwrap();
        // A pipe cannot be synced, so any attempt fails.
        let (_reader, writer) = std::io::pipe().unwrap();
        generation.file = std::os::fd::OwnedFd::from(writer).into();

        generation.sync().unwrap();
        generation.recycling_barrier().unwrap_err();
    }
}
