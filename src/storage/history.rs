//! The history of all revisions: a map from revisions to immutable records, packed into blocks on a [`Backend`]. A record is one put or
//! deletion of a key. The backend is an ordered map on disk, normally sled.
//!
//! # Design
//! A new record passes through three stages, and can be read in each: the tail, a block in memory, and a block on the backend.
//! ```text
//! append ──> tail (memory) ──write_out──> block, in the unsynced batches and the cache ──backend.apply──> block on the backend
//!                                                                                      ──sync──────────> survives a power cut
//! ```
//! - The *tail* (`history/tail.rs`) holds the records that are appended as log entries are applied. [`commit`](History::commit) marks the
//!   end of a log entry, and its argument identifies that entry.
//! - The *block map* (`history/map.rs`) lists all blocks, and caches some of them.
//! - *Meta values* are small named values stored alongside the records: callers keep leases, alarms and the membership in them
//!   ([`put_meta`](History::put_meta)).
//! - A record is *dead* once a compaction has removed it ([`mark_dead`](History::mark_dead)), and *live* until then. Each block has a
//!   bitmap of its dead records.
//! - The *manifest* is the stored value that describes all others: the last batch's sequence number, counts, and a digest of their
//!   checksums.
//!
//! ## Writing
//! [`write_out`](History::write_out) runs on the background writer's thread, and takes these steps:
//! - It packs all committed records into blocks.
//! - It builds *one atomic batch* of these blocks, the bitmaps, the meta values, the manifest and the argument of the last `commit`. (A
//!   long tail is split into several such batches, between log entries.) The stored state is therefore always the state after a whole
//!   number of log entries.
//! - It *publishes* the batch: the batch joins the list of unsynced batches, its blocks enter the block map, and its records leave the
//!   tail.
//! - Only then does it apply the batch to the backend.
//!
//! The unsynced batches stay in memory because the backend may lose them: a write can fail, and reopening the backend, as after a full
//! disk, can drop its last batches. The lost batches are then reapplied in order, starting after the sequence number in the backend's
//! manifest. Readers are not affected.
//!
//! ## Dead records
//! A dead record in the tail is never written; one in a block is marked in the block's bitmap. A block without live records is deleted
//! immediately. A block that is less than half live is rewritten, together with small neighbours, by [`collect`](History::collect).
//!
//! Marking needs no log entry, so a compaction completes even on an idle store. Marks made between two entries are written by the next
//! `write_out`. If no entry was committed meanwhile, their batch repeats the argument of the last `commit`. A crash may undo the marks; the
//! caller marks the records again after a restart.
//!
//! # Block fill and write amplification
//! A block holds up to 32 records, so a batch of a few records creates a small block. Adding them to the last block instead would rewrite
//! that block for each batch, and so write a record up to 32 times. The small blocks at the end are therefore left alone until their
//! records and the new ones together fill a block. All their records then move into that full block, and are not repacked again. So **each
//! record is written once or twice**: almost always once at 40,000 puts/s (thousands of records per batch), and twice when records arrive a
//! few at a time. There are never more than 31 trailing small blocks.
//!
//! # Measurements
//! 1M records of 300 bytes; CPU time of the calling thread on a busy 2-core machine. Where two figures are given, the first
//! is for the in-memory backend and the second for sled.
//! - Append and commit: 0.04 us.
//! - `write_out`: 0.5 and 1.3 us per record, at 4000 records per call.
//! - A cached `get`: 0.1 us if its block is in the CPU cache, otherwise about 1 us.
//! - A cache miss: 4 and 75 us. So neighbours are prefetched when they are likely to be needed: in sequential reads, or while the cache has
//!   room.
//! - `open`: 0.3 and 0.6 s.
//! - Write amplification at 1, 16, 100 and 4000 records per `write_out`: 2.5, 2.1, 1.25, 1.07.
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
//! - Blocks do not overlap and precede the tail. Revisions ascend within each block. `history/check.rs` has the full list of
//!   invariants, and checks them.
//! - Readers check the tail first and then the map; a record is in the map before it leaves the tail.
//! - The counts and digest in the manifest match the content of the backend that stores the manifest.
//!
//! # Caveats
//! - An empty backend is indistinguishable from a newly created backend: only the log can reveal that data is missing.
//! - A dead record is subtracted from [`HistoryStats::live_bytes`] at once if it is still in the tail, and otherwise by the next
//!   `write_out`.
//! - A record's bytes share the memory of its block: callers that keep a few bytes for a long time should copy them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;

use self::block::Totals;
use self::large::LargeRecords;
use self::map::BlockMap;
pub use self::read::{LazyRecord, Reader};
use self::tail::Tail;
use super::damage::Damage;
use super::{Backend, Record, Revision, WriteBatch};
use crate::error::{Error, Result};
use crate::util::sync::{lock, read};

mod block;
#[cfg(any(test, fuzzing))]
mod check;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod large;
mod map;
mod open;
mod read;
mod read_ahead;
pub(crate) mod salvage;
mod tail;
#[cfg(test)]
mod tests;
mod write;

/// The overhead that each live record adds to [`HistoryStats::live_bytes`]: its entry in the block's table (20
/// bytes), and its share of the block's key, header, checksum and bitmap of dead records.
pub const RECORD_OVERHEAD: u64 = 32;

/// Maximum size of a record, in bytes. The request size limit is far lower, so appending a larger record is a bug, and panics.
pub const RECORD_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Maximum combined size of the name and value in [`History::put_meta`], and maximum size of `applied` in [`History::commit`], in bytes:
/// each is stored in a single backend value. Callers must split larger values; exceeding the limit panics.
pub const META_BYTES_MAX: usize = super::VALUE_BYTES_MAX / 2;

/// Maximum size of a name in [`History::put_meta`], in bytes. Passing a longer name is a bug, and panics.
pub const META_NAME_BYTES_MAX: usize = super::KEY_BYTES_MAX - 1;

/// The default and largest size of the tail, excluding dead-record marks, above which [`History::is_behind`] returns true. The history
/// still accepts changes above this size, but proposers slow down.
pub const TAIL_BYTES_HIGH: usize = 32 * 1024 * 1024;

/// Maximum size of the cache of large records if the backend is in memory, where a cached record is a second copy.
const LARGE_CACHE_IN_MEMORY_MAX: usize = 4 << 20;

/// An upper bound of the disk space for the tombstone of a key of `key_bytes`. A deletion needs this space first, and frees none until a
/// compaction.
pub(crate) fn deletion_cost(key_bytes: usize) -> u64 {
    // Very short keys cost extra, because a block of their tombstones may be under 1 KiB. The backend stores such a block in sled itself,
    // where it takes five times its size. A larger block goes to a value file, which has no such overhead.
    if key_bytes < 10 { 160 } else { (key_bytes + key_bytes / 16 + 40) as u64 }
}

/// An estimate of the memory that deleting a key takes until its tombstone is written.
pub(crate) fn deletion_memory(key_bytes: usize) -> u64 {
    // Each tombstone's share of sled's page copies and of its block's metadata, as measured.
    let batch_bytes = (key_bytes as u64 / 3).max(60);
    // A tombstone that is too large for any block is stored in separate chunks, which are one more copy of its key.
    let chunk_bytes = if key_bytes > block::INLINE_BYTES_MAX - 8 { key_bytes as u64 } else { 0 };
    deletion_cost(key_bytes) + batch_bytes + chunk_bytes
}

/// Internal limits. `open` adapts `behind_bytes` and `initial_cache_bytes`. Tests use smaller values, so that the limits are easy to reach.
#[derive(Clone, Copy)]
struct HistoryLimits {
    /// The tail groups whole log entries into *change sets*, the units from which batches are built. At this size a change set is closed,
    /// and the next entry begins a new one. An entry is never split, however large it is.
    change_set_bytes: usize,
    /// Maximum size of a batch; the rest of the tail goes into further batches. A larger change set gets a batch of its own. Large batches
    /// save syncs. But batches are written in order, so on a nearly full disk a large one would block the later ones that free space.
    batch_bytes: usize,
    /// Maximum size of the unsynced batches, which are kept in memory for reapplying. Above this size, the next batch waits for a sync.
    unsynced_bytes: usize,
    /// See [`HistoryOptions::unwritten_bytes`].
    behind_bytes: usize,
    /// The initial size limit of the block cache; each cache miss raises the limit, up to the configured size. The initial size is enough
    /// for all of a typical store, or for the recent revisions of a large store.
    initial_cache_bytes: usize,
    /// A history with at least this many blocks is read by a second thread at startup.
    read_ahead_blocks: u64,
}

const LIMITS: HistoryLimits = HistoryLimits {
    change_set_bytes: 256 * 1024,
    batch_bytes: 8 * 1024 * 1024,
    unsynced_bytes: 4 * 1024 * 1024,
    behind_bytes: TAIL_BYTES_HIGH,
    initial_cache_bytes: 96 * 1024 * 1024,
    read_ahead_blocks: 1024,
};

/// Options for opening a history.
#[derive(Clone, Debug)]
pub struct HistoryOptions {
    /// Maximum size of the caches in bytes: a quarter for large records, the rest for blocks. One block is kept even if it exceeds
    /// the limit.
    pub cache_bytes: usize,
    /// Size of the tail above which [`History::is_behind`] returns true; at most [`TAIL_BYTES_HIGH`].
    pub unwritten_bytes: usize,
    /// Called before committed changes are written; blocks until they may be written.
    pub log_barrier: Option<LogBarrier>,
}

/// Waits until the durable log has caught up with the applied state. An entry may be applied before it is in this member's own log, because
/// other members already have it on disk. The entry's effects must not reach the disk before the entry itself, or after a crash the state
/// would be ahead of the log.
#[derive(Clone)]
pub struct LogBarrier(pub Arc<dyn Fn() -> Result<()> + Send + Sync>);

impl std::fmt::Debug for LogBarrier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LogBarrier")
    }
}

impl Default for HistoryOptions {
    fn default() -> Self {
        HistoryOptions { cache_bytes: 64 * 1024 * 1024, unwritten_bytes: TAIL_BYTES_HIGH, log_barrier: None }
    }
}

/// The metadata stored alongside the records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Saved {
    /// The argument of the last stored [`History::commit`]; `None` in a new history.
    pub applied: Option<Bytes>,
    /// The values of [`History::put_meta`], by name.
    pub meta: BTreeMap<Vec<u8>, Bytes>,
}

/// The size of a backend without records (its manifest and metadata). The real size is small, so it is counted as one page.
const EMPTY_BYTES: u64 = 4096;

/// Statistics for metrics, the quota and the background writer. The fields are not read atomically.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HistoryStats {
    /// The size that counts against the space quota: the bytes of all live records, and [`RECORD_OVERHEAD`] for each.
    pub live_bytes: u64,
    /// Live records, in tail and blocks.
    pub live_records: u64,
    /// Records of the tail, dead ones included.
    pub tail_records: u64,
    /// Bytes of all changes in the tail.
    pub tail_bytes: u64,
    /// The number of blocks.
    pub blocks: u64,
    /// Size of the cached blocks and large records, in bytes.
    pub cache_bytes: u64,
    /// Size of the backend's files, in bytes.
    pub disk_bytes: u64,
    /// Bytes written to the backend since opening, keys included. Dividing by the bytes appended gives the write amplification.
    pub written_bytes: u64,
}

impl HistoryStats {
    /// The bytes in use, for the status response. Never 0, because the JSON encoding omits zeros.
    pub fn in_use_bytes(&self) -> u64 {
        self.live_bytes + EMPTY_BYTES
    }
}

/// The revision history, shared by reference between the applier, the background writer and readers.
///
/// [`append`](Self::append), [`put_meta`](Self::put_meta), [`mark_dead`](Self::mark_dead) and [`commit`](Self::commit) touch memory
/// only. [`write_out`](Self::write_out), [`sync`](Self::sync) and [`collect`](Self::collect) block on the backend, and on each other.
pub struct History {
    backend: Arc<dyn Backend>,
    limits: HistoryLimits,
    log_barrier: Option<LogBarrier>,
    /// Serializes writers. The lock stays held while the writer waits for the backend.
    writer: Mutex<WriterState>,
    // No two of the following locks are ever held together, and none of them is held during a call to the backend.
    tail: Mutex<Tail>,
    /// Records with a lower main revision than this have left the tail, so readers need not search the tail for them.
    left_tail: AtomicI64,
    map: RwLock<BlockMap>,
    large: Mutex<LargeRecords>,
    unsynced: Mutex<UnsyncedBatches>,
    live_records: AtomicU64,
    live_bytes: AtomicU64,
    written_bytes: AtomicU64,
    appended_bytes: AtomicU64,
    damage: Damage,
}

/// The state of `write_out`, `sync` and `collect`.
struct WriterState {
    /// The sequence number of the newest batch, and the totals in that batch's manifest.
    sequence: u64,
    totals: Totals,
    /// The argument of the last commit in any batch; `None` if nothing was ever committed.
    applied: Option<Bytes>,
    /// The checksum of each stored meta value, needed to remove the value from the digest.
    metas: BTreeMap<Box<[u8]>, u32>,
    /// The blocks that are less than half live, which `collect` rewrites.
    sparse: BTreeSet<Revision>,
    /// The id of the next new block; see [`BlockMeta::id`](map::BlockMeta::id).
    next_id: u64,
}

/// A batch that is published, and perhaps applied to the backend, but not yet synced.
struct PendingBatch {
    sequence: u64,
    /// The puts of this batch are sorted by key.
    batch: WriteBatch,
    bytes: usize,
}

/// The batches since the last sync, oldest first. Their size exceeds [`HistoryLimits::unsynced_bytes`] by at most one batch.
#[derive(Default)]
struct UnsyncedBatches {
    batches: VecDeque<Arc<PendingBatch>>,
    bytes: usize,
    /// The sequence number of the newest synced batch.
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

    /// Records that all batches up to `sequence` are synced, and removes and returns those batches.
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
    /// [`Corrupt`](crate::Error::Corrupt) when a value is damaged, stored under the wrong key, missing, unexpected or stale; errors of the
    /// backend and of `visit`.
    pub fn open(
        backend: Arc<dyn Backend>,
        opts: HistoryOptions,
        visit: &mut dyn FnMut(Revision, &Record) -> Result<()>,
    ) -> Result<(History, Saved)> {
        // Cached blocks share their memory with an in-memory backend, so there is no reason to start with a small cache.
        let limits = if backend.is_in_memory() { HistoryLimits { initial_cache_bytes: usize::MAX, ..LIMITS } } else { LIMITS };
        let limits = HistoryLimits { behind_bytes: opts.unwritten_bytes, ..limits };
        History::open_limited(backend, opts, limits, visit)
    }

    fn open_limited(
        backend: Arc<dyn Backend>,
        opts: HistoryOptions,
        limits: HistoryLimits,
        visit: &mut dyn FnMut(Revision, &Record) -> Result<()>,
    ) -> Result<(History, Saved)> {
        let large_bytes = (opts.cache_bytes / 4).min(if backend.is_in_memory() { LARGE_CACHE_IN_MEMORY_MAX } else { usize::MAX });
        let open::LoadedHistory { map, writer, saved, last } = open::load(&backend, opts.cache_bytes - large_bytes, &limits, visit)?;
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
            appended_bytes: AtomicU64::new(0),
            damage: Damage::default(),
        };
        Ok((history, saved))
    }

    /// Appends a record. It can be read at once, and is stored by a [`write_out`](Self::write_out) after the
    /// next [`commit`](Self::commit).
    ///
    /// # Panics
    /// When the revision is not above every earlier revision, or the record exceeds [`RECORD_BYTES_MAX`]: both are bugs in the caller.
    pub fn append(&self, rev: Revision, record: Record) {
        let bytes = record.bytes.len();
        assert!(bytes <= RECORD_BYTES_MAX, "record {rev:?} has {bytes} bytes, at most {RECORD_BYTES_MAX} are allowed");
        lock(&self.tail).append(rev, record);
        self.live_records.fetch_add(1, Ordering::Relaxed);
        self.live_bytes.fetch_add(bytes as u64 + RECORD_OVERHEAD, Ordering::Relaxed);
        self.appended_bytes.fetch_add(bytes as u64 + RECORD_OVERHEAD, Ordering::Relaxed);
    }

    /// Sets or removes a small named value. If a name changes several times before it is written, only the last change is stored.
    /// Only [`open`](Self::open) returns these values; callers keep their own copies.
    ///
    /// # Panics
    /// When the name is larger than [`META_NAME_BYTES_MAX`], or name and value together are larger than [`META_BYTES_MAX`].
    pub fn put_meta(&self, key: &[u8], value: Option<Bytes>) {
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
        assert!(key.len() <= META_NAME_BYTES_MAX && bytes <= META_BYTES_MAX, "meta value {key:02x?} has {bytes} bytes");
        lock(&self.tail).put_meta(key, value);
    }

    /// Marks records dead. The caller promises not to read them again, although `get` may still find them for a while. Unknown and dead
    /// revisions are skipped, so that a call may be repeated.
    ///
    /// Marks made within a log entry are stored with that entry. Marks made between two entries are stored by the next `write_out`. A crash
    /// may undo the newest marks, but the stored marks are always a prefix of the marks that were made.
    ///
    /// The tail's lock is held during the call, so callers should mark thousands of records at a time, not millions.
    pub fn mark_dead(&self, revs: &[Revision]) {
        let mut records = 0;
        let mut bytes = 0;
        lock(&self.tail).mark_dead(revs, |record| {
            records += 1;
            bytes += record.bytes.len() as u64 + RECORD_OVERHEAD;
        });
        self.subtract_live(records, bytes);
    }

    /// Ends a log entry, which `applied` identifies. Everything since the last commit is stored in one batch with `applied`, or not at all.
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

    /// See [`HistoryStats::live_bytes`]. This call is cheap, because it runs for each request that needs space.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Ordering::Relaxed)
    }

    /// The total of all records appended since opening, counted as in [`live_bytes`](Self::live_bytes).
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }

    /// As [`HistoryStats::written_bytes`], without taking a lock.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// The size of the tail, excluding dead-record marks.
    pub(crate) fn unwritten_bytes(&self) -> u64 {
        lock(&self.tail).bytes_without_dead_records() as u64
    }

    /// See [`HistoryOptions::unwritten_bytes`].
    pub(crate) fn unwritten_limit(&self) -> u64 {
        self.limits.behind_bytes as u64
    }

    /// An estimate of the disk space of dead records that [`collect`](Self::collect) has yet to free. The call waits while the history is
    /// being written.
    pub(crate) fn collectable_bytes(&self) -> u64 {
        // Count half a block for each block that is less than half live.
        (lock(&self.writer).sparse.len() * block::BLOCK_BYTES / 2) as u64
    }

    /// The damage that any reader or writer has found.
    pub(crate) fn damage(&self) -> &Damage {
        &self.damage
    }

    /// Records permanent [damage](Self::damage) with the description `what`, and returns it as an error.
    pub(crate) fn damaged(&self, what: String) -> Error {
        let error = open::corrupt(&*self.backend, what);
        self.damage.report_permanent(&error);
        error
    }

    /// The error for a record that the store's key index refers to, but that the history lacks. It is not recorded as damage, because it
    /// also has a harmless cause: a compaction does not wait forever for a slow read, which may then find its records gone.
    pub(crate) fn missing(&self, revision: Revision) -> Error {
        open::corrupt(&*self.backend, format!("the record of revision {}.{} is missing or unreadable", revision.main, revision.sub))
    }

    /// Whether the background writer is falling behind: the tail holds more than [`HistoryOptions::unwritten_bytes`]. Dead-record marks do
    /// not count: client requests do not create them, so refusing requests would not reduce them.
    pub fn is_behind(&self) -> bool {
        lock(&self.tail).bytes_without_dead_records() > self.limits.behind_bytes
    }

    /// Whether the tail holds more than twice the limit of [`is_behind`](Self::is_behind). A follower then stops accepting entries.
    /// `is_behind` is not enough there: it slows down proposers, but the leader's proposers do not notice a follower's slow disk.
    pub fn is_far_behind(&self) -> bool {
        lock(&self.tail).bytes_without_dead_records() > 2 * self.limits.behind_bytes
    }

    /// The number of records that are marked dead in memory but not yet in a batch.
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
fn next_revision(rev: Revision) -> Revision {
    match rev.sub.checked_add(1) {
        Some(sub) => Revision { sub, ..rev },
        None => Revision { main: rev.main.saturating_add(1), sub: 0 },
    }
}
