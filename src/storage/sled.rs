//! The on-disk backend: a sequence of sled databases, called generations. One generation is current, and a rewrite copies it to the next.
//!
//! ```text
//! state/                   0700, provided by the caller, who holds the data directory's lock
//!   CURRENT                "quorate-state v1 gen-0000002 crc32c=...": the current generation
//!   gen-0000002/           0700; db, conf, snap.*, blobs/ are sled's own
//!   gen-0000003/           a generation that is being filled or removed; if the process dies, the next start removes it
//!   gen-0000002.keep/      a copy made when sled's log looks suspect, kept until the state is verified; see `sled/retained.rs`
//! ```
//!
//! `sled/generation.rs` holds the workarounds that make a single sled database reliable. This file and `sled/rewrite.rs` add the ability to
//! shrink, which sled lacks.
//!
//! # Replacements
//! A member that receives a snapshot builds the new state in a separate store, a [replacement](Backend::create_replacement) in the same
//! directory. The replacement becomes current when `CURRENT` names it ([`activate`](Backend::activate)): a crash before that leaves the old
//! state, a crash after it leaves the new state. A store that is not current removes its files when it is closed or dropped, so readers of
//! the old store can finish. Generations are numbered per directory, not per store, and only the current store may write `CURRENT`.
//! Therefore a rewrite of the old store and the building of its replacement do not conflict.
//!
//! # Locks
//! Writers hold the `changing` lock from the first check of a batch until the batch's recycling barrier, or for one step of a rewrite. The
//! lock order is `changing`, the `RwLock`, then the lock on the current store. The `RwLock` is held for reading during a get, one chunk of
//! a scan (never while a visitor runs), a flush, an fsync, and the copy of one chunk. It is held for writing while a batch is passed to
//! sled or the generation changes. Readers therefore never see a partial batch, even if it fails halfway, and wait a few milliseconds at
//! most. Reopening and removing old files happen outside the `RwLock`. Throttled work pauses while holding `changing` and the read lock;
//! only the holder of `changing` takes the write lock, so reads continue.
//!
//! # Measurements
//! On two cores and ext4, with batches of 64 values of 8 KiB: 12,900 values/s (apply 4 ms including its flush, fdatasync 0.3 ms; a third of
//! that rate on a busy machine). Segments of 512 KiB gave 7,600 values/s and caused blob files; segments of 8 MiB gave 5,900. sled's `mode`
//! has no effect, as 0.34.7 never reads it. A get from an uncached page takes 27, 44 or 75 us for values of 4, 8 or 16 KiB, and 3 us from a
//! cached page. 256 MB of values took 446 MB on disk, 500 MB after each was replaced, still 500 MB with a quarter left, and 136 MB after a
//! rewrite of 2 s. Memory stayed at 70 to 100 MB; without cache trimming it grew to the size of the data.
//!
//! # Caveats
//! - A `CURRENT` that names generation 0 means that the creation of the first generation was interrupted. A missing `CURRENT` while a
//!   generation exists is corruption.
//! - A rewrite pays off once the files take about 2.5 times the live bytes, because a freshly rewritten database takes 1.8 times the live
//!   bytes, plus 12 MB of reserve. Under steady overwrites the size levels off at 3 times the live bytes.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use self::current::{CURRENT, generations, read_current, write_current};
use self::generation::{Chunk, Generation, sled_batch};
use self::retained::RetainedCopy;
use self::retired::Retired;
use self::rewrite::Rewrite;
use super::files::{make_dir, remove_tree};
use super::{Backend, ScanVisitor, WriteBatch};
use crate::error::{Error, Result};
use crate::util::sync::{lock, read, write};
use crate::util::throttle::yield_if_throttled;

mod cache;
mod current;
mod generation;
mod guard;
pub(crate) mod log_check;
mod retained;
mod retired;
mod rewrite;
#[cfg(test)]
mod tests;

/// The limits of a chunk, in entries and bytes. A scan reads one chunk at a time and then calls its visitor; a rewrite copies one chunk per
/// batch.
const CHUNK_ENTRIES: usize = 64;
const CHUNK_BYTES: usize = 512 * 1024;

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
    /// Held while the store is modified, copied or closed; serializes batches and rewrite steps.
    changing: Mutex<()>,
    /// Read-locked for get, scan, flush, fsync, and all of a rewrite except the final switch. Write-locked, as briefly as possible, to
    /// change the content or the generation.
    state: RwLock<SledState>,
    /// A copy of the files as they were before opening, kept until the content is [accepted](Backend::accept).
    copy: Mutex<Option<RetainedCopy>>,
}

/// The state that the stores of one directory share.
struct SharedDirectory {
    next_generation: AtomicU64,
    /// The id of the store whose generation `CURRENT` names. It is `None` after a write of `CURRENT` has failed with an unknown outcome,
    /// and from then on nothing is written or removed. The lock is held while `CURRENT` is written.
    current: Mutex<Option<u64>>,
}

impl SharedDirectory {
    fn new_generation(&self) -> u64 {
        self.next_generation.fetch_add(1, Ordering::Relaxed)
    }
}

struct SledState {
    /// The live generation. Holds the original error instead while a `reopen` is in progress, or after a `reopen` has failed.
    live: Result<Generation>,
    rewrite: Option<Rewrite>,
    /// The generation that a rewrite has replaced. Removing it is the last phase of the rewrite.
    retired: Option<Retired>,
    /// The error that aborted the last rewrite, until `rewrite_step` returns it.
    aborted: Option<Error>,
}

impl SledState {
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

    /// Opens the store as [`open`](Self::open) does. Without `fsync` a batch that was synced survives a process crash, but not
    /// a power cut; the small files that are written once are always synced.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_with(dir: &Path, fsync: bool) -> Result<Sled> {
        make_dir(dir)?;
        let number = match read_current(dir)? {
            Some(number) => number,
            None => {
                if let Some((_, found)) = generations(dir)?.first() {
                    let what = format!("the file is missing, but {} exists", found.display());
                    return Err(Error::Corrupt { path: dir.join(CURRENT), offset: None, what });
                }
                // Generation 0 stands for an empty store and has no directory. From here on a missing CURRENT means damage.
                write_current(dir, 0)?;
                0
            }
        };
        for (_, leftover) in generations(dir)?.into_iter().filter(|(found, _)| *found != number) {
            remove_tree(&leftover)?;
        }
        let (live, copy) = if number == 0 {
            let live = Generation::create(dir, 1, fsync)?;
            write_current(dir, 1)?;
            (live, None)
        } else {
            Generation::open_current(dir, number, fsync)?
        };
        let shared = SharedDirectory { next_generation: AtomicU64::new(live.number + 1), current: Mutex::new(Some(live.number)) };
        Ok(Sled::new(dir, fsync, live, copy, Arc::new(shared)))
    }

    /// Verifies the checksums in the file of a store that is not open. Opening the store may skip such damage and load an older state.
    ///
    /// # Errors
    /// `Corrupt`, `Io`.
    pub(crate) fn verify_file(dir: &Path) -> Result<()> {
        let path = dir.join(current::generation_name(read_current(dir)?.unwrap_or(0))).join("db");
        let found = if path.exists() { log_check::check_log(&path, generation::SEGMENT_BYTES)? } else { Default::default() };
        let at_end = found.damaged_end.map(|offset| (offset, "the last message does not match its checksum"));
        let Some((offset, what)) = found.suspect.or(at_end) else { return Ok(()) };
        Err(Error::Corrupt { path, offset: Some(offset), what: format!("{what}; a crash during a write can also cause this") })
    }

    fn new(dir: &Path, fsync: bool, live: Generation, copy: Option<RetainedCopy>, shared: Arc<SharedDirectory>) -> Sled {
        let (dir, id) = (dir.to_owned(), live.number);
        let state = RwLock::new(SledState { live: Ok(live), rewrite: None, retired: None, aborted: None });
        Sled { dir, fsync, id, shared, changing: Mutex::default(), state, copy: Mutex::new(copy) }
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
        self.read().live()?.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut ScanVisitor<'_>) -> Result<()> {
        let mut start = start.to_vec();
        loop {
            let Chunk { entries, next, .. } = self.read().live()?.chunk(&start, end, CHUNK_ENTRIES, CHUNK_BYTES)?;
            for (key, value) in &entries {
                if !visit(key, value)? {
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
        let bytes = batch.bytes();
        let _changing = lock(&self.changing);
        {
            let state = self.read();
            let live = state.live()?;
            // Earlier writes must be on disk before sled recycles the space that they replaced.
            live.recycling_barrier()?;
            live.reserve(bytes)?;
            live.insert_placeholders(batch.puts.iter().map(|(key, value)| (key.as_slice(), value.as_ref())))?;
        }
        let changes = sled_batch(&batch.puts, &batch.deletes);
        self.write().live()?.change(changes, bytes)?;
        // A barrier is needed after the batch too: a read that merges a page also writes, and may recycle space that this batch has freed.
        self.read().live()?.recycling_barrier()?;
        yield_if_throttled();
        self.apply_to_copy(batch, bytes);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.read().live()?.sync()
    }

    fn disk_bytes(&self) -> u64 {
        let state = self.read();
        let live = state.live.as_ref().map_or(0, Generation::disk_bytes);
        live + state.rewrite.as_ref().map_or(0, Rewrite::disk_bytes) + state.retired.as_ref().map_or(0, Retired::disk_bytes)
    }

    fn reopen(&self) -> Result<()> {
        let _changing = lock(&self.changing);
        self.abort_rewrite(None);
        // Without fsync, a write may have failed after its `apply` returned. Only a flush reveals that.
        let usable = self.read().live().and_then(|live| if self.fsync { Ok(()) } else { live.flush() });
        let Err(cause) = usable else { return Ok(()) };
        let old = std::mem::replace(&mut self.write().live, Err(cause));
        // While the generation is reopened, readers get the error instead of waiting.
        drop(old);
        let number = read_current(&self.dir)?.unwrap_or(0);
        if *lock(&self.shared.current) != Some(self.id) {
            // A replaced store is not written to any more, and a failed replacement is rebuilt from scratch.
            return Err(Error::Stopped);
        }
        let opened = Generation::open(&self.dir, number, self.fsync)?;
        self.write().live = Ok(opened);
        Ok(())
    }

    fn accept(&self) -> Result<()> {
        lock(&self.copy).take().map_or(Ok(()), RetainedCopy::release)
    }

    fn close(&self) {
        let _changing = lock(&self.changing);
        self.abort_rewrite(None);
        let old = std::mem::replace(&mut self.write().live, Err(Error::Stopped));
        let is_current = lock(&self.shared.current).is_none_or(|current| current == self.id);
        // Drop the generation outside the lock, because sled flushes its remaining data on drop.
        match old {
            Ok(old) if !is_current => old.retire().remove(),
            old => drop(old),
        }
        if let Some(Err(error)) = lock(&self.copy).take().map(RetainedCopy::restore) {
            tracing::warn!(%error, "failed to restore the state from its retained copy; the next start will retry");
        }
    }

    fn create_replacement(&self) -> Result<Arc<dyn Backend>> {
        let live = Generation::create(&self.dir, self.shared.new_generation(), self.fsync)?;
        Ok(Arc::new(Sled::new(&self.dir, self.fsync, live, None, self.shared.clone())))
    }

    fn activate(&self) -> Result<()> {
        let number = {
            let state = self.read();
            let live = state.live()?;
            live.sync()?;
            live.number
        };
        let mut current = lock(&self.shared.current);
        if *current == Some(self.id) {
            return Ok(());
        }
        let before = read_current(&self.dir)?;
        if let Err(error) = write_current(&self.dir, number) {
            if !read_current(&self.dir).is_ok_and(|now| now == before) {
                *current = None;
            }
            return Err(error);
        }
        *current = Some(self.id);
        Ok(())
    }

    fn start_rewrite(&self) -> Result<()> {
        self.begin_rewrite()
    }

    fn rewrite_step(&self, max_bytes: usize) -> Result<bool> {
        self.step_rewrite(max_bytes)
    }
}

impl Drop for Sled {
    fn drop(&mut self) {
        // An incomplete copy is useless; the next open would remove it as well.
        self.close();
    }
}
