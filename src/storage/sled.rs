//! The on-disk backend: a sled database, which keeps its large values in [value files](values). Together they are a *store*.
//!
//! ```text
//! state/                   0700, provided by the caller, who holds the data directory's lock
//!   CURRENT                names the current generation and its value files; see `sled/current.rs`
//!   gen-0000002/           0700; a sled database: db, conf, snap.*, blobs/ are sled's own
//!   gen-0000003/           a generation that is being filled or removed; if the process dies, the next start removes it
//!   gen-0000002.keep/      a copy made when sled's files look suspect, kept until the state is verified; see `sled/retained.rs`
//!   values-0000001/        the value files
//!   trash/                 directories that could not be removed for lack of a descriptor; see `sled/retired.rs`
//!   reserve                space for getting out of a full disk; see `sled/reserve.rs`
//! ```
//!
//! sled holds every key, and makes batches atomic. For each key, its *entry* is either the value itself or a *pointer* into a value file.
//! The *ledger* tracks which parts of the value files are live; the rest is *waste*. `sled/generation.rs` has the workarounds that make
//! sled reliable, and `sled/commit.rs` writes batches and frees the space of dead values. sled cannot shrink, so a *rewrite*
//! (`sled/rewrite.rs`) copies the live entries to a new database, the next *generation*.
//!
//! # Replacements
//! A member that receives a snapshot builds the new state in a separate store, a [replacement](Backend::create_replacement) in the same
//! directory. The replacement becomes current when `CURRENT` names it ([`activate`](Backend::activate)): a crash before that leaves the old
//! state, a crash after it leaves the new state. A store that is not current removes its files when it is closed or dropped, so readers of
//! the old store can finish. Generations are numbered per directory, not per store, and only the current store may write `CURRENT`.
//! Therefore a rewrite of the old store and the building of its replacement do not conflict.
//!
//! # Locks
//! The lock order is `changing`, then the `RwLock` around `state`, then `shared.current`.
//! - The mutex `changing` serializes writers. It is held for a whole batch, including its sync, or for one step of a rewrite.
//! - The `RwLock` is held for reading during a get, one chunk of a scan (never while a visitor runs), a flush, an fsync, and the copy of
//!   one chunk.
//! - The `RwLock` is held for writing while a batch is passed to sled or the generation changes. Readers therefore never see a partial
//!   batch, even one that fails halfway, and wait a few milliseconds at most.
//!
//! Reopening and removing old files happen outside the `RwLock`. Background work may yield the CPU while it holds `changing` and the read
//! lock, and that delays no read. New readers would block only if a thread were waiting for the write lock, but such a thread would first
//! have to hold `changing`.
//!
//! A reader holds the read lock from finding a pointer until it has read the value. So once a batch has removed a pointer, no reader still
//! uses that pointer, and the value's space can be freed.
//!
//! # Measurements
//! sled was faster with segments of 2 MiB than with 512 KiB or 8 MiB. Segments of 512 KiB also caused blob files. sled's `mode` has no
//! effect, as 0.34.7 never reads it.
//!
//! # Caveats
//! - A `CURRENT` that names generation 0 means that the creation of the first generation was interrupted, or that the store was
//!   [discarded](Backend::discard). A missing `CURRENT` while a generation exists is corruption.
//! - A state in format version 1 has no value files, and is opened as it is. New large values go to value files, and the first rewrite
//!   moves the older ones there.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use self::current::{CURRENT, Current, GENERATION, VALUES, directories, directory_name, read_current, write_current};
use self::generation::{Chunk, Generation};
use self::reserve::{MARGIN_BYTES, Reserve};
use self::retained::RetainedCopy;
use self::retired::{Retired, empty_trash};
use self::rewrite::Rewrite;
use self::values::{LARGE_VALUE_BYTES, POINTER_BYTES, Pointer, ValueFiles};
use super::damage::damaged;
use super::files::{check_in_place, free_bytes, make_dir, remove_tree};
use super::{Backend, ScanVisitor, ScrubCursor, Space, WriteBatch};
use crate::error::{Error, Result};
use crate::util::sync::{lock, read, write};

mod cache;
mod commit;
mod current;
mod generation;
mod guard;
pub(crate) mod log_check;
mod reserve;
mod retained;
mod retired;
mod rewrite;
mod salvage;
mod scrub;
mod stale_lock;
mod summary;
#[cfg(test)]
mod tests;
mod values;
mod watched;

pub(crate) use salvage::DamagedStore;

/// The limits of a chunk, in entries and bytes. A scan reads one chunk at a time and then calls its visitor. A rewrite uses the same limit
/// in bytes, but has its own limit in entries.
const CHUNK_ENTRIES: usize = 64;
const CHUNK_BYTES: usize = 512 * 1024;

/// The estimated size of a fresh database of small entries, as a multiple of their keys and values.
const SLED_OVERHEAD_FACTOR: u64 = 4;

/// The most disk space that one step may free, if the step may copy `max_bytes`. Freeing space keeps the disk busy too (see
/// `sled/retired.rs`), and this amount takes about as long as that copy.
fn freed_bytes(max_bytes: usize) -> u64 {
    (max_bytes as u64).saturating_mul(8).max(256 * 1024)
}

/// The on-disk [`Backend`], built on sled.
///
/// ```text
/// let backend = Sled::open(&data_dir.join("state"))?;
/// backend.apply(&batch)?;
/// backend.sync()?;
/// ```
pub struct Sled {
    dir: PathBuf,
    fsync: bool,
    /// The number of this store's first generation, which distinguishes the store from the other stores in the directory.
    id: u64,
    shared: Arc<SharedDirectory>,
    /// The value files, and the number of their directory.
    values: ValueFiles,
    values_number: u64,
    /// See [`Space::rewritten_bytes`].
    rewritten_bytes: AtomicU64,
    /// Held while the store is modified, copied or closed; serializes batches and rewrite steps.
    changing: Mutex<()>,
    /// Read-locked for get, scan, flush, fsync, and while a rewrite reads a chunk. Write-locked, as briefly as possible, to
    /// change the content or the generation.
    state: RwLock<SledState>,
    /// A copy of the files as they were before opening, kept until the content is [accepted](Backend::accept).
    retained_copy: Mutex<Option<RetainedCopy>>,
}

/// The state that the stores of one directory share.
struct SharedDirectory {
    /// The directory itself, to notice that it was deleted or unmounted.
    handle: File,
    next_generation: AtomicU64,
    /// The id of the store whose generation `CURRENT` names. It is `None` after a write of `CURRENT` has failed with an unknown outcome,
    /// and from then on nothing is written or removed. The lock is held while `CURRENT` is written.
    current: Mutex<Option<u64>>,
    reserve: Reserve,
}

impl SharedDirectory {
    fn new_generation(&self) -> u64 {
        self.next_generation.fetch_add(1, Ordering::Relaxed)
    }
}

struct SledState {
    /// The *live* generation, which this store reads and writes. During a `reopen`, or after a failed one, it is the error that made the
    /// `reopen` necessary. After `close` it is `Stopped`.
    live: Result<Generation>,
    rewrite: Option<Rewrite>,
    /// The generation that a rewrite has replaced. Removing it is the last phase of the rewrite.
    retired: Option<Retired>,
    /// The error that aborted the last rewrite, until `rewrite_step` returns it.
    aborted: Option<Error>,
}

impl SledState {
    /// The live generation. Fails if there is none, or if the generation has recorded a failure.
    fn live(&self) -> Result<&Generation> {
        let live = self.live.as_ref().map_err(Clone::clone)?;
        live.check()?;
        Ok(live)
    }
}

impl Sled {
    /// Opens the store in `dir`, or creates an empty one there. The caller must hold the lock on the data directory, because leftovers of
    /// an earlier process are removed.
    ///
    /// # Errors
    /// `Corrupt` names the file when `CURRENT`, or the generation it names, is missing or damaged; the files are left unchanged. `Format`
    /// for a `CURRENT` of a newer release. `Locked` when another handle is open.
    pub fn open(dir: &Path) -> Result<Sled> {
        Self::open_with(dir, true)
    }

    /// Opens the store as [`open`](Self::open) does. Without `fsync`, a synced batch survives a process crash, but not a power cut. Small
    /// files such as `CURRENT` are fsynced either way.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_with(dir: &Path, fsync: bool) -> Result<Sled> {
        // If loading fails, the store is dropped. That puts back the copy of the files from before opening, if one was made.
        let store = Self::open_files(dir, fsync)?;
        store.load_pointers(store.read().live()?)?;
        Ok(store)
    }

    fn open_files(dir: &Path, fsync: bool) -> Result<Sled> {
        make_dir(dir)?;
        let handle = File::open(dir).map_err(|err| Error::io("open", dir, err))?;
        let current = match read_current(dir)? {
            Some(current) => current,
            None => {
                if let Some((_, found)) = directories(dir, GENERATION)?.first() {
                    let what = format!("the file is missing, but {} exists", found.display());
                    return Err(Error::Corrupt { path: dir.join(CURRENT), offset: None, what });
                }
                // Generation 0 stands for an empty store and has no directory. From here on a missing CURRENT means damage.
                let current = Current { generation: 0, values: None };
                write_current(dir, current)?;
                current
            }
        };

        // Remove the generations and value files that `CURRENT` does not name: they are leftovers of a rewrite or a replacement.
        empty_trash(dir);
        for (prefix, kept) in [(GENERATION, Some(current.generation)), (VALUES, current.values)] {
            directories(dir, prefix)?.iter().filter(|(found, _)| Some(*found) != kept).try_for_each(|(_, path)| remove_tree(path))?;
        }

        let (live, copy) = if current.generation == 0 {
            let live = Generation::create(dir, 1, fsync, None)?;
            write_current(dir, Current { generation: 1, values: Some(1) })?;
            (live, None)
        } else {
            Generation::open_current(dir, current.generation, fsync)?
        };

        let shared = Arc::new(SharedDirectory {
            handle,
            next_generation: AtomicU64::new(live.number + 1),
            current: Mutex::new(Some(live.number)),
            reserve: Reserve::open(dir),
        });
        // A `CURRENT` of format version 1 names no directory of value files, so that directory is numbered after the generation.
        let values_number = current.values.unwrap_or(live.number);
        let store = Sled::new(dir, fsync, live, values_number, copy, shared);
        store.values.open_files()?;
        Ok(store)
    }

    /// Verifies the checksums in the file of a store that is not open. Opening the store may skip such damage and load an older state.
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub(crate) fn verify_file(dir: &Path) -> Result<()> {
        let path = dir.join(directory_name(GENERATION, current_generation(dir)?)).join("db");
        let found = if path.exists() { log_check::check_log(&path, generation::SEGMENT_BYTES)? } else { Default::default() };
        // `suspect` is the first damaged place in sled's log, and `damaged_end` is a damaged or torn last message. Opening takes such a
        // message for the end of the log, but this check reports it too.
        let at_end = found.damaged_end.map(|offset| (offset, "the last message does not match its checksum"));
        let Some((offset, what)) = found.suspect.or(at_end) else { return Ok(()) };
        Err(Error::Corrupt { path, offset: Some(offset), what: format!("{what}; a crash during a write can also cause this") })
    }

    fn new(
        dir: &Path,
        fsync: bool,
        live: Generation,
        values_number: u64,
        copy: Option<RetainedCopy>,
        shared: Arc<SharedDirectory>,
    ) -> Sled {
        Sled {
            dir: dir.to_owned(),
            fsync,
            id: live.number,
            shared,
            values: ValueFiles::new(dir.join(directory_name(VALUES, values_number)), fsync),
            values_number,
            rewritten_bytes: AtomicU64::new(0),
            changing: Mutex::default(),
            state: RwLock::new(SledState { live: Ok(live), rewrite: None, retired: None, aborted: None }),
            retained_copy: Mutex::new(copy),
        }
    }

    /// The content for `CURRENT` that names `generation` and this store's value files.
    fn current(&self, generation: u64) -> Current {
        Current { generation, values: Some(self.values_number) }
    }

    /// Makes the store `id` the current one by writing `content` to `CURRENT`. Does nothing if that store is current already.
    fn set_current(&self, id: u64, content: Current) -> Result<()> {
        let mut current = lock(&self.shared.current);
        if *current == Some(id) {
            return Ok(());
        }

        // Ignore a failed read: `CURRENT` itself may be the damaged file for which the old store is being replaced.
        let before = read_current(&self.dir).ok();
        if let Err(error) = write_current(&self.dir, content) {
            // The file is unchanged if the write lacked a descriptor, or if it still reads as before. After any other failure, it is
            // unknown which store a restart would find.
            if !error.is_out_of_descriptors() && !read_current(&self.dir).is_ok_and(|now| Some(now) == before) {
                *current = None;
            }
            return Err(error);
        }
        *current = Some(id);
        Ok(())
    }

    /// Rebuilds the ledger from the pointers in sled, and estimates the size that the database would have after a rewrite.
    fn load_pointers(&self, live: &Generation) -> Result<()> {
        self.values.ledger().clear_pointers();
        let mut entry_bytes = 0;
        // `start` is the key at which the next chunk begins; an empty end key means no bound. Without value files there are no pointers, so
        // the scan is skipped, and the estimate is 0, which stands for unknown.
        let mut start = (!self.values.is_empty()).then(Vec::new);
        while let Some(from) = start {
            let Chunk { entries, next, .. } = live.chunk(&from, &[], usize::MAX, CHUNK_BYTES)?;
            for (key, entry) in &entries {
                Pointer::decode(key, entry).map_or(Ok(()), |pointer| self.values.load(key, pointer))?;
                // A large value that sled still holds counts only as much as a pointer, because a rewrite would move it to a value file.
                entry_bytes += key.len() + if entry.len() < LARGE_VALUE_BYTES { entry.len() } else { POINTER_BYTES };
            }
            start = next;
        }
        self.rewritten_bytes.store(SLED_OVERHEAD_FACTOR * entry_bytes as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Reads the value that an entry of sled points to. Returns `None` if the entry is the value itself. The caller must have held the read
    /// lock on `state` ever since it read the entry, or the value's space may have been freed.
    fn dereference(&self, key: &[u8], entry: &[u8]) -> Result<Option<Bytes>> {
        Pointer::decode(key, entry).map(|pointer| self.values.read(pointer)).transpose()
    }

    /// The size of all generations.
    fn database_bytes(&self) -> u64 {
        let state = self.read();
        let live = state.live.as_ref().map_or(0, Generation::disk_bytes);
        live + state.rewrite.as_ref().map_or(0, Rewrite::disk_bytes) + state.retired.as_ref().map_or(0, Retired::disk_bytes)
    }

    fn read(&self) -> RwLockReadGuard<'_, SledState> {
        read(&self.state)
    }

    fn write(&self) -> RwLockWriteGuard<'_, SledState> {
        write(&self.state)
    }
}

impl Backend for Sled {
    fn path(&self) -> PathBuf {
        self.read().live().map_or_else(|_| self.dir.clone(), |live| live.path.join("db"))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let state = self.read();
        let Some(entry) = state.live()?.get(key)? else { return Ok(None) };
        Ok(Some(self.dereference(key, &entry)?.unwrap_or(entry)))
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut ScanVisitor<'_>) -> Result<()> {
        let mut start = start.to_vec();
        loop {
            let state = self.read();
            let Chunk { entries, next, .. } = state.live()?.chunk(&start, end, CHUNK_ENTRIES, CHUNK_BYTES)?;
            let values = entries.iter().map(|(key, entry)| self.dereference(key, entry)).collect::<Result<Vec<_>>>()?;
            drop(state);
            for ((key, entry), value) in entries.iter().zip(values) {
                if !visit(key, value.as_deref().unwrap_or(entry))? {
                    return Ok(());
                }
            }
            let Some(next) = next else { return Ok(()) };
            start = next;
        }
    }

    fn apply(&self, batch: &WriteBatch) -> Result<()> {
        batch.check()?;
        if batch.is_empty() {
            return Ok(());
        }
        let _changing = lock(&self.changing);
        self.commit(batch)
    }

    fn sync(&self) -> Result<()> {
        self.read().live()?.sync()
    }

    fn disk_bytes(&self) -> u64 {
        self.database_bytes() + self.values.ledger().file_bytes()
    }

    fn space(&self) -> Space {
        let database_bytes = self.database_bytes();
        let free_bytes = free_bytes(&self.dir);
        let is_low = self.shared.reserve.is_incomplete();
        let waste_max = self.waste_max(free_bytes);
        Space {
            database_bytes,
            rewritten_bytes: self.rewritten_bytes.load(Ordering::Relaxed),
            reclaimable_bytes: self.values.ledger().reclaimable_bytes(waste_max),
            free_bytes,
            is_low,
            room_bytes: free_bytes.saturating_sub(MARGIN_BYTES),
            reserve_bytes: self.shared.reserve.bytes(),
        }
    }

    fn reclaim(&self, max_bytes: usize) -> Result<bool> {
        let _changing = lock(&self.changing);
        empty_trash(&self.dir);
        let reclaimed = self.reclaim_step(max_bytes);
        // Without fsync no space is reserved anywhere.
        if self.fsync {
            let file_bytes = self.values.ledger().file_bytes();
            self.shared.reserve.adjust(file_bytes);
        }
        reclaimed
    }

    fn reserve_for_deletion(&self, bytes: u64) {
        self.shared.reserve.set_deletion_bytes(bytes);
    }

    fn lend_reserve(&self, free_bytes: u64) {
        self.shared.reserve.lend(free_bytes);
    }

    fn check_files(&self) -> Result<()> {
        check_in_place(&self.shared.handle, &self.dir)?;
        let checked = self.read().live.as_ref().map_or(Ok(()), Generation::check_file);
        // The directory is still there, so a file that has vanished from it counts as damage.
        checked.and_then(|()| self.values.check_files()).map_err(|err| match err {
            Error::Failed(what) => damaged(&self.dir, what),
            err => err,
        })
    }

    fn scrub(&self, cursor: &mut ScrubCursor) -> Result<bool> {
        self.scrub_step(cursor)
    }

    fn reopen(&self) -> Result<()> {
        let _changing = lock(&self.changing);
        self.abort_rewrite(None);
        // A generation that is still usable need not be reopened. Without fsync, a write may have failed after its `apply` returned, and
        // only a flush reveals that.
        let usable = self.read().live().and_then(|live| if self.fsync { Ok(()) } else { live.flush() });
        let Err(cause) = usable else { return Ok(()) };

        let old = std::mem::replace(&mut self.write().live, Err(cause));
        // While the generation is reopened, readers get the error instead of waiting.
        drop(old);
        let number = current_generation(&self.dir)?;
        if *lock(&self.shared.current) != Some(self.id) {
            // Only the current store is reopened. A replaced store is not written to any more, and a failed replacement is rebuilt from
            // scratch.
            return Err(Error::Stopped);
        }
        // A child process that the host program has forked may still hold sled's file lock.
        stale_lock::remove(&self.dir.join(directory_name(GENERATION, number)))?;
        let opened = Generation::open(&self.dir, number, self.fsync)?;
        self.load_pointers(&opened)?;
        self.write().live = Ok(opened);
        Ok(())
    }

    fn accept(&self) -> Result<()> {
        lock(&self.retained_copy).take().map_or(Ok(()), RetainedCopy::release)
    }

    fn close(&self) {
        let _changing = lock(&self.changing);
        self.abort_rewrite(None);
        let old = std::mem::replace(&mut self.write().live, Err(Error::Stopped));
        // If it is unknown which store is current, keep the files.
        let is_current = lock(&self.shared.current).is_none_or(|current| current == self.id);
        // Drop the generation outside the lock, because sled flushes its remaining data on drop.
        match old {
            Ok(old) if !is_current => old.retire().remove(),
            old => drop(old),
        }
        self.values.close(!is_current);
        // A copy that is still retained means that the content was never accepted, so put back the files from before opening.
        if let Some(Err(error)) = lock(&self.retained_copy).take().map(RetainedCopy::restore) {
            tracing::warn!(%error, "failed to restore the state from its retained copy; the next start will retry");
        }
    }

    fn create_replacement(&self) -> Result<Arc<dyn Backend>> {
        check_in_place(&self.shared.handle, &self.dir)?;
        let live = Generation::create(&self.dir, self.shared.new_generation(), self.fsync, None)?;
        let values_number = live.number;
        Ok(Arc::new(Sled::new(&self.dir, self.fsync, live, values_number, None, self.shared.clone())))
    }

    fn activate(&self) -> Result<()> {
        let number = {
            let state = self.read();
            let live = state.live()?;
            live.sync()?;
            self.rewritten_bytes.store(live.disk_bytes(), Ordering::Relaxed);
            live.number
        };
        self.set_current(self.id, self.current(number))
    }

    fn discard(&self) -> Result<()> {
        {
            let _changing = lock(&self.changing);
            // Release the whole reserve first, because writing `CURRENT` needs space too. `true` includes the part that is kept for
            // operations that free space.
            self.shared.reserve.release(self.shared.reserve.bytes() as usize, true);
            // No store has the id 0, so this store is no longer current, and `close` removes its files.
            self.set_current(0, Current { generation: 0, values: None })?;
        }
        self.close();
        Ok(())
    }

    fn start_rewrite(&self) -> Result<()> {
        self.begin_rewrite()
    }

    fn rewrite_step(&self, max_bytes: usize) -> Result<bool> {
        self.step_rewrite(max_bytes)
    }
}

/// The generation that `CURRENT` names; 0 if there is none.
fn current_generation(dir: &Path) -> Result<u64> {
    Ok(read_current(dir)?.map_or(0, |current| current.generation))
}

impl Drop for Sled {
    fn drop(&mut self) {
        // Closing also aborts a rewrite in progress. That loses nothing, because the next open would remove its incomplete generation too.
        self.close();
    }
}
