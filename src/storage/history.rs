//! The history of all revisions: immutable records, from revision to bytes, packed into blocks on a [`Backend`].
//!
//! # Idea
//! A new record passes through three stages, and can be read in each:
//! ```text
//! append ──> tail (memory) ──write_out──> block, in the unsynced batches and the cache ──backend.apply──> block on the backend
//!                                                                                      ──sync──────────> survives a power cut
//! ```
//! - The **tail** (`history/tail.rs`) takes what the applier appends. [`commit`](History::commit) marks the end of a log entry.
//! - *Meta values* are small, have names, and are stored beside the records: the callers keep leases, alarms and the membership in them
//!   ([`put_meta`](History::put_meta)).
//! - [`write_out`](History::write_out), on the background writer's thread, packs everything committed into blocks and makes
//!   *one atomic batch* of them with the bitmaps of dead records, the meta values, the manifest and the argument of `commit`: the stored
//!   state is always the state after a whole number of log entries.
//! - The batch is **published first and applied second**: it joins the unsynced batches, its blocks join the map, its records
//!   leave the tail, and only then the backend gets it. So memory is always ahead of the backend, by the unsynced batches.
//!   A backend that fails, or comes back from a `reopen` without its last batches,
//!   gets them again, in order; the sequence number in its manifest tells which it has. Readers notice nothing.
//! - A record that a compaction removes is dead ([`mark_dead`](History::mark_dead)): in the tail it is never written; for a block a bitmap
//!   beside the block is updated. That needs no log entry: records that die between two entries go out with the next batch, which then
//!   repeats the argument of the last `commit`, so that a compaction is completed on an idle store. A crash may undo the marks; the caller
//!   repeats them after a restart. A block without a live record is deleted at once. One that is less than half alive is rewritten,
//!   together with small neighbours, by [`collect`](History::collect).
//!
//! # How full blocks are, and how often a record is written
//! A batch of a few records makes a small block, and the last block is not rewritten each time for it. Only when
//! the small blocks at the end together with the new records fill a block are they repacked. As the old ones alone do not
//! fill one, what is left over for the next time are new records only: **each record is written once or twice**, at 40,000
//! puts/s (thousands of records a batch) practically once, where they come a few at a time twice, and at the end there are never
//! more than 31 small blocks. Rewriting the last block in place would write each record up to 31 times where they come one at a time.
//!
//! # Measured
//! 1M records of 300 bytes; CPU time of the calling thread on a busy 2-core machine, `tests/measure.rs`, in memory and on sled:
//! append and commit 0.04 us; `write_out` 0.5 and 1.3 us a record, of 4000 each; a cached `get` 0.1 us when its block is in the
//! processor's cache, about 1 us when it is not; a missed one 4 and 75 us (sled reads a whole page of its own for it, so neighbours are
//! read along where they are likely to be needed: in order, or while the cache has room);
//! `open` 0.3 and 0.6 s. Bytes given to the backend for each appended, at 1, 16, 100 and 4000 records a `write_out`:
//! 2.5, 2.1, 1.25, 1.07.
//!
//! # Example
//! ```text
//! let (history, saved) = History::open(backend, HistoryOptions::default(), &mut |rev, record| index.add(rev, record))?;
//! history.append(Revision { main: 2, sub: 0 }, Record { bytes, tombstone: false });
//! history.put_meta(b"lease/7", Some(ttl));
//! history.commit(log_id);          // end of the log entry
//! history.get(Revision { main: 2, sub: 0 })?;   // readable at once
//! history.write_out()?;            // each second or sooner, on the background writer
//! history.sync()?;                 // before the log is purged: returns the log id that is durable
//! ```
//!
//! # Invariants
//! - Blocks do not overlap and lie below the tail; within each, revisions ascend. `history/check.rs` checks
//!   the whole list.
//! - Readers look into the tail first and then into the map; a record is in the map before it leaves the tail.
//! - Counts and digest of the manifest match the backend that it is read from.
//!
//! # Caveats
//! - An empty backend looks like a new one: only the log can tell that there ought to be data.
//! - A dead record leaves [`HistoryStats::live_bytes`] at once if it is still in the tail, otherwise with the next `write_out`.
//! - A record's bytes share the memory of its block: callers that keep a few bytes for long should copy them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;

use self::block::Totals;
use self::large::LargeRecords;
use self::map::BlockMap;
pub use self::read::{LazyRecord, Reader};
use self::tail::Tail;
use super::{Backend, Record, Revision, WriteBatch};
use crate::error::{Error, Result};
use crate::lock::{lock, read};

mod block;
#[cfg(any(test, fuzzing))]
mod check;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod large;
mod map;
mod open;
mod read;
mod tail;
#[cfg(test)]
mod tests;
mod write;

/// What each live record adds to [`HistoryStats::live_bytes`] beside its own bytes: its entry in the block's table (20
/// bytes), and its share of the block's key, header, checksum and bitmap of dead records.
pub const RECORD_OVERHEAD: u64 = 32;

/// Largest record, in bytes. Requests are limited far below it; appending a larger one is a bug, and panics.
pub const RECORD_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Largest name and value of [`History::put_meta`] together, and largest `applied` of [`History::commit`], in bytes: both
/// are stored in one value of the backend. Callers split larger values; storing one is a bug, and panics.
pub const META_BYTES_MAX: usize = super::VALUE_BYTES_MAX / 2;

/// Largest name of [`History::put_meta`], in bytes; a larger one is a bug, and panics.
pub const META_NAME_BYTES_MAX: usize = super::KEY_BYTES_MAX - 1;

/// Size of the tail, without marks of dead records, above which [`History::is_behind`] returns true. Nothing is refused beyond it:
/// proposers slow down.
pub const TAIL_BYTES_HIGH: usize = 32 * 1024 * 1024;

/// Internal bounds; only tests set smaller ones, to reach them.
#[derive(Clone, Copy)]
struct HistoryLimits {
    /// Size at which a change set of the tail is sealed, so that the next entry begins a new one. A larger entry is a change set of its
    /// own.
    change_set_bytes: usize,
    /// Size of a batch: the rest of the tail goes into further batches. A larger change set is a batch of its own. It is small because
    /// the backend reserves a multiple of a batch before it takes it, and a nearly full disk must have that much left.
    batch_bytes: usize,
    /// Size of the batches that are not synced yet and kept in memory to be applied again. Beyond it
    /// the next batch waits for a sync first.
    unsynced_bytes: usize,
    /// See [`TAIL_BYTES_HIGH`].
    behind_bytes: usize,
}

const LIMITS: HistoryLimits = HistoryLimits {
    change_set_bytes: 256 * 1024,
    batch_bytes: 4 * 1024 * 1024,
    unsynced_bytes: 4 * 1024 * 1024,
    behind_bytes: TAIL_BYTES_HIGH,
};

/// How a history is opened.
#[derive(Clone, Debug)]
pub struct HistoryOptions {
    /// Size of the caches in bytes: a quarter for large records, the rest for blocks, of which one is kept even if it is larger.
    pub cache_bytes: usize,
    /// Called before committed changes are written; returns when they may be.
    pub log_barrier: Option<LogBarrier>,
}

/// Waits until the log is as far as the applied state. An entry may be applied, because other members have it on disk, before this member's
/// own log has. Its effects must not reach the disk then, or after a crash the log would end before the state.
#[derive(Clone)]
pub struct LogBarrier(pub Arc<dyn Fn() -> Result<()> + Send + Sync>);

impl std::fmt::Debug for LogBarrier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogBarrier")
    }
}

impl Default for HistoryOptions {
    fn default() -> Self {
        HistoryOptions { cache_bytes: 64 * 1024 * 1024, log_barrier: None }
    }
}

/// What was stored beside the records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Saved {
    /// The argument of the last stored [`History::commit`]; `None` in a new history.
    pub applied: Option<Bytes>,
    /// The values of [`History::put_meta`], by name.
    pub meta: BTreeMap<Vec<u8>, Bytes>,
}

/// What a backend without any record takes: its manifest, and what is stored beside the history. It is little, and counted as one page.
const EMPTY_BYTES: u64 = 4096;

/// Figures for metrics, quota and the background writer's decisions. Read one after the other, not at one instant.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HistoryStats {
    /// What the space quota limits: the bytes of all live records, and [`RECORD_OVERHEAD`] for each.
    pub live_bytes: u64,
    /// Live records, in tail and blocks.
    pub live_records: u64,
    /// Records of the tail, dead ones included.
    pub tail_records: u64,
    /// Bytes of all changes in the tail.
    pub tail_bytes: u64,
    /// Blocks.
    pub blocks: u64,
    /// Size of the cached blocks and large records, in bytes.
    pub cache_bytes: u64,
    /// Size of the backend's files, in bytes.
    pub disk_bytes: u64,
    /// Bytes given to the backend since the start, keys included; divided by the bytes appended, the write amplification.
    pub written_bytes: u64,
}

impl HistoryStats {
    /// The bytes in use, for the status: never 0, which JSON leaves out.
    pub fn in_use_bytes(&self) -> u64 {
        self.live_bytes + EMPTY_BYTES
    }
}

/// The revision history. See the module head; shared by reference between the applier, the background writer and readers.
///
/// [`append`](Self::append), [`put_meta`](Self::put_meta), [`mark_dead`](Self::mark_dead) and [`commit`](Self::commit) touch memory
/// only. [`write_out`](Self::write_out), [`sync`](Self::sync) and [`collect`](Self::collect) block on the backend, and on each other.
pub struct History {
    backend: Arc<dyn Backend>,
    limits: HistoryLimits,
    log_barrier: Option<LogBarrier>,
    /// Held by one writer at a time, also while it waits for the backend.
    writer: Mutex<WriterState>,
    // No two of these locks are ever held together, and none during a call to the backend.
    tail: Mutex<Tail>,
    /// The records of revisions before this one are not in the tail any more, where readers need not look for them.
    left_tail: AtomicI64,
    map: RwLock<BlockMap>,
    large: Mutex<LargeRecords>,
    unsynced: Mutex<UnsyncedBatches>,
    live_records: AtomicU64,
    live_bytes: AtomicU64,
    written_bytes: AtomicU64,
}

/// The state of `write_out`, `sync` and `collect`.
struct WriterState {
    /// Number of the newest batch, and the totals in its manifest.
    sequence: u64,
    totals: Totals,
    applied: Option<Bytes>,
    /// The checksum of each stored meta value, to remove it from the digest.
    metas: BTreeMap<Box<[u8]>, u32>,
    /// The blocks that are less than half alive.
    sparse: BTreeSet<Revision>,
    next_id: u64,
}

/// A batch that is published, and perhaps applied, but not yet synced.
struct PendingBatch {
    sequence: u64,
    /// Its puts ascend by key.
    batch: WriteBatch,
    bytes: usize,
}

/// The batches since the last sync, oldest first. Bounded by [`HistoryLimits::unsynced_bytes`] and one batch.
#[derive(Default)]
struct UnsyncedBatches {
    batches: VecDeque<Arc<PendingBatch>>,
    bytes: usize,
    /// The newest batch that is synced.
    synced: u64,
}

impl UnsyncedBatches {
    /// The newest value of a key in these batches.
    fn find(&self, key: &[u8]) -> Option<Bytes> {
        self.batches.iter().rev().find_map(|pending| {
            let puts = &pending.batch.puts;
            let index = puts.binary_search_by(|(put, _)| put.as_slice().cmp(key)).ok()?;
            puts.get(index).map(|(_, value)| value.clone())
        })
    }

    fn push(&mut self, pending: Arc<PendingBatch>) {
        self.bytes += pending.bytes;
        self.batches.push_back(pending);
    }

    /// Removes and returns the batches up to that number, which are synced.
    fn set_synced(&mut self, sequence: u64) -> Vec<Arc<PendingBatch>> {
        self.synced = sequence;
        let done: Vec<_> = self.batches.drain(..self.batches.partition_point(|pending| pending.sequence <= sequence)).collect();
        self.bytes -= done.iter().map(|pending| pending.bytes).sum::<usize>();
        done
    }
}

impl History {
    /// Reads and checks the whole history, and visits every live record in ascending order of revisions.
    ///
    /// # Errors
    /// [`Corrupt`](crate::Error::Corrupt) when a value is damaged, stored under another's key, missing,
    /// surplus or older than the rest; errors of the backend and of `visit`.
    pub fn open(
        backend: Arc<dyn Backend>,
        opts: HistoryOptions,
        visit: &mut dyn FnMut(Revision, &Record) -> Result<()>,
    ) -> Result<(History, Saved)> {
        History::open_limited(backend, opts, LIMITS, visit)
    }

    fn open_limited(
        backend: Arc<dyn Backend>,
        opts: HistoryOptions,
        limits: HistoryLimits,
        visit: &mut dyn FnMut(Revision, &Record) -> Result<()>,
    ) -> Result<(History, Saved)> {
        let large_bytes = opts.cache_bytes / 4;
        let open::LoadedHistory { map, writer, saved, last } = open::load(&backend, opts.cache_bytes - large_bytes, visit)?;
        let totals = writer.totals;
        tracing::debug!(blocks = totals.blocks, records = totals.records, live_bytes = totals.live_bytes, "history opened");
        let unsynced = UnsyncedBatches { synced: writer.sequence, ..UnsyncedBatches::default() };
        let history = History {
            backend,
            limits,
            log_barrier: opts.log_barrier,
            tail: Mutex::new(Tail::new(last, limits.change_set_bytes)),
            left_tail: AtomicI64::new(last.main),
            map: RwLock::new(map),
            large: Mutex::new(LargeRecords::new(large_bytes)),
            unsynced: Mutex::new(unsynced),
            writer: Mutex::new(writer),
            live_records: AtomicU64::new(totals.records),
            live_bytes: AtomicU64::new(totals.live_bytes),
            written_bytes: AtomicU64::new(0),
        };
        Ok((history, saved))
    }

    /// Appends a record. It can be read at once, and is stored by a [`write_out`](Self::write_out) after the
    /// next [`commit`](Self::commit).
    ///
    /// # Panics
    /// When the revision is not above every earlier one, or the record beyond [`RECORD_BYTES_MAX`]: both are bugs of the caller.
    pub fn append(&self, rev: Revision, record: Record) {
        let bytes = record.bytes.len();
        assert!(bytes <= RECORD_BYTES_MAX, "record {rev:?} has {bytes} bytes, at most {RECORD_BYTES_MAX} are allowed");
        lock(&self.tail).append(rev, record);
        self.live_records.fetch_add(1, Ordering::Relaxed);
        self.live_bytes.fetch_add(bytes as u64 + RECORD_OVERHEAD, Ordering::Relaxed);
    }

    /// Sets or removes a small named value. Of several changes of a name before it is written only the last is stored.
    /// Only [`open`](Self::open) returns these values; callers keep their own copies.
    ///
    /// # Panics
    /// When the name is larger than [`META_NAME_BYTES_MAX`], or name and value together than [`META_BYTES_MAX`].
    pub fn put_meta(&self, key: &[u8], value: Option<Bytes>) {
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
        assert!(key.len() <= META_NAME_BYTES_MAX && bytes <= META_BYTES_MAX, "meta value {key:02x?} has {bytes} bytes");
        lock(&self.tail).put_meta(key, value);
    }

    /// Marks records dead: no caller will read them again, but `get` may still find them for a while. Unknown and dead revisions are
    /// skipped, so that a call may be repeated.
    ///
    /// Marks within a log entry are stored with it. Marks between two entries are stored with the next batch, or the one after
    /// it; a crash before that undoes them, the last ones first: the stored marks are always a prefix of those made.
    ///
    /// The tail's lock is held meanwhile: mark thousands at a time, not millions.
    pub fn mark_dead(&self, revs: &[Revision]) {
        let (mut records, mut bytes) = (0, 0);
        lock(&self.tail).mark_dead(revs, |record| {
            records += 1;
            bytes += record.bytes.len() as u64 + RECORD_OVERHEAD;
        });
        self.subtract_live(records, bytes);
    }

    /// Ends a log entry: everything since the last commit is stored in one batch with `applied`, or not at all.
    ///
    /// # Panics
    /// When `applied` is larger than [`META_BYTES_MAX`].
    pub fn commit(&self, applied: Bytes) {
        assert!(applied.len() <= META_BYTES_MAX, "applied has {} bytes", applied.len());
        lock(&self.tail).commit(applied);
    }

    /// The backend that stores the history.
    pub fn backend(&self) -> &Arc<dyn Backend> {
        &self.backend
    }

    /// See [`HistoryStats::live_bytes`]. Cheap: called for each request that needs space.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }

    /// The error for damaged content.
    pub(crate) fn damaged(&self, what: String) -> Error {
        open::corrupt(&*self.backend, what)
    }

    /// The error for a record that is in the index but not in the history.
    pub(crate) fn missing(&self, revision: Revision) -> Error {
        self.damaged(format!("the record of revision {}.{} is missing or unreadable", revision.main, revision.sub))
    }

    /// Whether the background writer falls behind: more than [`TAIL_BYTES_HIGH`] wait in the tail. Marks of dead records do not count:
    /// clients do not make them, and refusing their requests would not make them fewer.
    pub fn is_behind(&self) -> bool {
        lock(&self.tail).bytes_without_dead_records() > self.limits.behind_bytes
    }

    /// Whether twice as much waits. A follower then takes no more entries, since its disk does not slow down the leader's proposers.
    pub fn is_far_behind(&self) -> bool {
        lock(&self.tail).bytes_without_dead_records() > 2 * self.limits.behind_bytes
    }

    /// How many records were marked dead in memory, but in no batch yet.
    pub fn pending_dead_records(&self) -> usize {
        lock(&self.tail).dead_records()
    }

    pub fn stats(&self) -> HistoryStats {
        let (tail_records, tail_bytes) = lock(&self.tail).size();
        let (blocks, cache_bytes) = {
            let map = read(&self.map);
            (map.len(), map.cached_bytes())
        };
        HistoryStats {
            live_bytes: self.live_bytes.load(Ordering::Relaxed),
            live_records: self.live_records.load(Ordering::Relaxed),
            tail_records: tail_records as u64,
            tail_bytes: tail_bytes as u64,
            blocks: blocks as u64,
            cache_bytes: (cache_bytes + lock(&self.large).bytes()) as u64,
            disk_bytes: self.backend.disk_bytes(),
            written_bytes: self.written_bytes.load(Ordering::Relaxed),
        }
    }

    fn subtract_live(&self, records: u64, bytes: u64) {
        self.live_records.fetch_sub(records, Ordering::Relaxed);
        self.live_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// The next possible revision.
fn successor(rev: Revision) -> Revision {
    match rev.sub.checked_add(1) {
        Some(sub) => Revision { sub, ..rev },
        None => Revision { main: rev.main.saturating_add(1), sub: 0 },
    }
}
