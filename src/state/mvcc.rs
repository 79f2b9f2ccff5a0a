//! Multi-version concurrency control: the key-value store as etcd defines it, over a history of records. This module is pure logic and uses
//! no clocks, network or tasks.
//!
//! Every request that writes creates one new *main revision*; its writes are numbered within it by the *sub* revision. `3.1` stands for
//! main revision 3 and sub revision 1, and `4+` for a deletion at revision 4, whose record is a *tombstone*. The store overwrites nothing:
//! a put or a deletion adds a [`Record`] to the [`History`] and its revision to the [index](index), and a read at revision *r* sees each
//! key's last write up to *r*. [Compaction](Store::compact_step) removes the records that no read at the compacted revision or later can
//! see.
//!
//! A key is *live* unless its last write is a deletion. A record is *dead* once a compaction has marked it for removal.
//!
//! The store calls no other part of the member: a commit *returns* its events ([`Committed`]), and the code that applies the log passes
//! them on to leases and watches.
//!
//! # Concurrency
//! One thread at a time writes, through [`Store::begin`]. The writer holds the state lock for one request, and publishes the new revision
//! at the end. So no reader ever sees half a transaction. A [long write](long_write), which visits or changes many keys, is the exception:
//! it releases the lock between its steps. Readers still see none of its writes, because they read at an earlier revision. Any thread may
//! read. Reads of more than a few keys work in steps and release the lock in between; a [`Pin`] prevents compaction from removing the
//! revision that they read.
//!
//! Every put passes through the writer's thread, so the cost of a put matters most. That is why the index is behind a plain lock: with a
//! million keys on two cores, the index takes 0.5 us of CPU for a put, and 69 MiB of memory. The alternatives cost more. Two alternating
//! copies (`left-right`) take 1.1 us and 135 MiB, though reads have a lower p99.9 (2 us against 11 us); a persistent tree (`imbl`) takes
//! 1.8 us and 75 MiB. The lock's cost on many cores is not measured.
//!
//! # Example
//! ```text
//! put a=1        -> revision 2        history: 2 {a,1}
//! txn put a=2,
//!     put b=1    -> revision 3                 3.0 {a,2}   3.1 {b,1}
//! delete a       -> revision 4                 4+ {a}
//! range a..z     -> b=1               a is gone, b is as it was
//! range at 3     -> a=2, b=1
//! compact 4      -> 2 and 3.0 are removed; 4+ stays until the next compaction, for watches that start at 4
//! ```
//!
//! # Invariants (`check.rs`)
//! - the index equals the index that a scan of the history builds;
//! - `compacted <= revision`, and neither ever decreases;
//! - a request that writes creates exactly one main revision; any other request creates no revision, except a [bump](Store::bump).

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use prost::Message;

use crate::error::{ApplyError, Error, Result};
use crate::proto::{EncodedKv, KeyValue, KeyValueRef, leading_key};
use crate::runtime::throttle::sort_yielding;
pub(crate) use crate::storage::history::Saved;
use crate::storage::history::{History, HistoryOptions, deletion_cost, deletion_memory};
use crate::storage::{Backend, Record, Revision};
use crate::util::sync::{lock, read, write};

pub(crate) mod allowance;
pub(crate) mod budget;
#[cfg(any(test, fuzzing))]
mod check;
pub(crate) mod claims;
pub(crate) mod hash;
pub(crate) mod index;
pub(crate) mod intervals;
pub(crate) mod long_write;
#[cfg(any(test, fuzzing))]
pub mod model;
mod own_reads;
mod page_counts;
mod pin;
pub(crate) mod range;
pub(crate) mod range_walk;
pub(crate) mod read_txn;
pub(crate) mod replica;
pub(crate) mod response_size;
pub(crate) mod tree;
pub(crate) mod txn;
pub(crate) mod usage;
mod value_order;
pub(crate) mod watch;

use hash::{HashScan, KvHash};
use index::{KeyIndex, KeyState, Meta};
use page_counts::PageCounts;
use pin::Pins;
pub(crate) use pin::{Pin, PinnedHistory};
use tree::{Bound, Edit, Tree};
use txn::Tally;
use watch::SharedLookups;

/// The number of keys that one step of a long read or of a compaction visits before it releases the lock. A step takes some tens of
/// microseconds. A longer walk takes more steps, so other threads wait for one step at most. Tests use a small value to exercise many
/// steps.
pub(crate) const STEP_KEYS: usize = if cfg!(any(test, fuzzing)) { 3 } else { 1024 };

/// The maximum number of operations in requests that run *inline*, that is, in one go on the calling thread. They take a few milliseconds.
/// The reads of such requests have further limits: see `range::InlineBudget`.
pub(crate) const INLINE_OPS: usize = 4 * STEP_KEYS;

/// The number of revisions that a compaction removes from the index before it marks their records as dead in the history. A list of that
/// many takes 16 MiB, so a lower limit applies if the history has little memory for unwritten records. The last step may overshoot the
/// limit.
const DYING_MAX: usize = if cfg!(any(test, fuzzing)) { 20 } else { 1 << 20 };

/// Limits on the number of a writer's events, and on the bytes of its deleted keys. Beyond either limit, a [sparing](Writer::sparing)
/// writer drops all its events to save memory.
const KEPT_EVENTS_MAX: usize = 2 * INLINE_OPS;
const KEPT_KEY_BYTES_MAX: usize = 2 << 20;

/// The number of keys that one step of a compaction changes while it holds the lock.
const COMPACT_KEYS: usize = if cfg!(any(test, fuzzing)) { 2 } else { 128 };

/// The bytes that are read in one step of a delete, or of a compaction's hash. The limit may be exceeded by one record.
const STEP_BYTES: usize = if cfg!(any(test, fuzzing)) { 100 } else { 1 << 20 };

/// The maximum total length of a range's start and end, if the range is to be cached with a result, such as its number of keys. Results for
/// longer ranges are computed each time.
const CACHED_RANGE_BYTES_MAX: usize = 4096;

/// Name of the stored *compaction mark*: the revision of the last requested compaction, as 8 bytes, big-endian. Reads below the mark are
/// refused immediately. Background tasks remove the records later, and resume that work after a restart.
pub(crate) const META_COMPACTED: &[u8] = b"mvcc/compacted";

/// The revision of an empty store, as in etcd.
pub(crate) const FIRST_REVISION: i64 = 1;

/// The keys that a request selects by its `key` and `range_end`: one key, `[start, end)`, or all keys from `start` on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KeyRange {
    Key(Bytes),
    Span(Bytes, Bytes),
    From(Bytes),
}

impl KeyRange {
    /// Interprets etcd's two fields: an empty `range_end` selects the key alone, one zero byte means no upper bound.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        match range_end.as_ref() {
            [] => KeyRange::Key(key.clone()),
            [0] => KeyRange::From(key.clone()),
            _ => KeyRange::Span(key.clone(), range_end.clone()),
        }
    }

    /// A range for a cache to keep: it shares no memory with a request. `None` if the keys exceed [`CACHED_RANGE_BYTES_MAX`].
    fn copied(start: &[u8], end: Option<&[u8]>) -> Option<KeyRange> {
        if start.len() + end.map_or(0, <[u8]>::len) > CACHED_RANGE_BYTES_MAX {
            return None;
        }
        let start = Bytes::copy_from_slice(start);
        Some(match end {
            Some(end) => KeyRange::Span(start, Bytes::copy_from_slice(end)),
            None => KeyRange::From(start),
        })
    }

    /// The inverse of [`new`](Self::new).
    fn fields(&self) -> (&[u8], &[u8]) {
        match self {
            KeyRange::Key(key) => (key, &[]),
            KeyRange::Span(start, end) => (start, end),
            KeyRange::From(start) => (start, &[0]),
        }
    }

    pub fn start(&self) -> &Bytes {
        match self {
            KeyRange::Key(key) | KeyRange::Span(key, _) | KeyRange::From(key) => key,
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::Key(only) => key == only,
            KeyRange::Span(start, end) => start[..] <= *key && *key < end[..],
            KeyRange::From(start) => start[..] <= *key,
        }
    }

    /// The exclusive end of a `Span`; `None` for the other kinds.
    fn end(&self) -> Option<&[u8]> {
        if let KeyRange::Span(_, end) = self { Some(end) } else { None }
    }

    /// The start and the end of the range; `None` for a [`KeyRange::Key`].
    fn span(&self) -> Option<(&[u8], Bound<'_>)> {
        match self {
            KeyRange::Key(_) => None,
            KeyRange::Span(start, end) => Some((start, Bound::Before(end))),
            KeyRange::From(start) => Some((start, Bound::Unbounded)),
        }
    }
}

/// One change of one key, as watches see it.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub key: Bytes,
    pub revision: Revision,
    /// Whether the event is a deletion. If so, `kv` has only the key and the revision of the deletion.
    pub delete: bool,
    pub kv: EncodedKv,
}

impl Event {
    /// The event that wrote a record; `None` if the record is malformed.
    fn of_record(revision: Revision, record: &Record) -> Option<Event> {
        let key = leading_key(&record.bytes)?;
        let kv = if record.tombstone { deleted(&key, revision.main) } else { EncodedKv::from_encoded(record.bytes.clone()) };
        Some(Event { key, revision, delete: record.tombstone, kv })
    }

    fn is_creation(&self) -> bool {
        !self.delete && self.kv.view().is_ok_and(|kv| kv.create_revision == kv.mod_revision)
    }
}

/// The result of a request that wrote.
#[derive(Debug)]
pub(crate) struct Committed {
    /// The main revision that the request created.
    pub revision: i64,
    /// The request's writes, in order; none if `has_dropped_events` is set.
    pub events: Vec<Event>,
    /// Whether the writer has [dropped](Writer::sparing) the events to save memory. They must then be read from the history.
    pub has_dropped_events: bool,
    /// Keys whose lease changed, in order: the key, its old lease and its new lease. 0 means no lease.
    pub leases: Vec<(Bytes, i64, i64)>,
}

/// The state that readers and the writer share.
struct StoreState {
    index: Tree<KeyIndex>,
    /// The newest complete revision.
    revision: i64,
    /// The revision of the last requested compaction; reads below it are refused. It is -1 before the first compaction, as in etcd.
    compacted: i64,
    /// The cost of deleting all live keys. Each write keeps it up to date.
    deletion: DeletionCost,
    /// The number of deleted keys that the last completed compaction has kept, because they were deleted exactly at its revision. A watch
    /// that starts at that revision must still see these deletions.
    compacted_deletions: usize,
    /// Cached key counts, for clients that list a range page by page.
    page_counts: PageCounts,
}

/// The cost of deleting all live keys.
#[derive(Default)]
struct DeletionCost {
    disk_bytes: u64,
    memory_bytes: u64,
}

/// Progress of the background compaction.
struct Compaction {
    /// The revision of the last compaction that was completed since startup; -1 if there is none.
    done: i64,
    /// The requested revision for which the last pass was started. That revision is not [hashed](hash) again if a pin makes further passes
    /// necessary.
    hashed: i64,
    pass: Option<Pass>,
}

/// An unfinished compaction, which makes one pass over all keys.
struct Pass {
    /// The revision up to which the pass compacts.
    upto: i64,
    /// The unfinished hash of the history, which members compare to detect corruption. The pass computes the hash first, because the hash
    /// covers the records that the pass removes.
    hash: Option<HashScan>,
    /// The key to continue from; `None` once the pass has visited all keys.
    from: Option<Vec<u8>>,
    /// Revisions that are no longer in the index but not yet marked as dead in the history. The pass collects up to [`DYING_MAX`] of them
    /// from many keys, and then marks them in revision order. A history block is thus updated once, instead of once for each key that has a
    /// record in it, and is usually removed whole. Marking proceeds in steps, so that the history can be written out in between.
    ///
    /// If a crash undoes some of the marking, the next pass finds those revisions again. Each key's history stays consistent after the
    /// restart, because its revisions are marked in ascending order, so the unmarked revisions form a suffix of that history.
    dying: Vec<Revision>,
    /// Whether the pass is marking `dying` as dead, rather than collecting more revisions. While it is, `dying` is in descending order, so
    /// that each step takes its revisions off the end.
    is_marking: bool,
    /// The number of visited keys that were deleted exactly at `upto`.
    kept_deletions: usize,
}

/// The multi-version key-value store: an in-memory index over the history of records.
pub(crate) struct Store {
    state: RwLock<StoreState>,
    history: History,
    /// The compaction mark found in storage at startup; -1 if there was no mark. Compactions up to this revision are not hashed. A
    /// [replica] sets it to `i64::MAX`, so that none is.
    restored: i64,
    pins: Pins,
    /// Results of index lookups that the watches of different streams share.
    lookups: SharedLookups,
    compaction: Mutex<Compaction>,
    /// The hashes of the last compactions.
    hashes: Mutex<VecDeque<KvHash>>,
    /// The revisions of the most recently requested compactions. Compactions run one at a time, because the hash of each compaction depends
    /// on the previous compaction. When the queue is full, the oldest request is dropped, and the next compaction covers its work.
    requested: Mutex<VecDeque<i64>>,
    long_writes: long_write::LongWrites,
}

/// The store that holds a member's current state. Installing a snapshot replaces the store. A caller that reads in several steps keeps
/// using the store that it started with, and a caller that needs the newest state calls [`get`](Self::get) each time.
pub(crate) struct Current(RwLock<Arc<Store>>);

impl Current {
    pub fn new(store: Arc<Store>) -> Self {
        Current(RwLock::new(store))
    }

    pub fn get(&self) -> Arc<Store> {
        read(&self.0).clone()
    }

    /// Replaces the store and returns the old one.
    pub fn replace(&self, store: Arc<Store>) -> Arc<Store> {
        std::mem::replace(&mut *write(&self.0), store)
    }

    /// Whether `store` is the current one.
    pub fn is(&self, store: &Arc<Store>) -> bool {
        Arc::ptr_eq(&read(&self.0), store)
    }
}

impl Store {
    /// Reads the history and builds the index from it.
    ///
    /// Calls `attached` with the lease and the key, for each live key that has a lease. Besides the store, returns the values that are
    /// stored alongside the records, such as the leases.
    ///
    /// # Errors
    /// `Corrupt` when a record is damaged, `Io` when the disk fails.
    pub fn open(backend: Arc<dyn Backend>, options: HistoryOptions, attached: &mut dyn FnMut(i64, Bytes)) -> Result<(Store, Saved)> {
        let path = backend.path();
        let mut index: Tree<KeyIndex> = Tree::new();
        let mut revision = FIRST_REVISION;
        let mut deletion = DeletionCost::default();
        let (history, saved) = History::open(backend, options, &mut |rev, record| {
            let damaged = |what: String| Error::Corrupt {
                path: path.clone(),
                offset: None,
                what: format!("record {}.{}: {what}", rev.main, rev.sub),
            };
            let kv = KeyValueRef::parse(&record.bytes).map_err(|err| damaged(err.to_string()))?;
            let meta = Meta { created: kv.create_revision, version: kv.version, lease: kv.lease };
            if !record.tombstone
                && (kv.mod_revision != rev.main || kv.create_revision < 1 || kv.create_revision > rev.main || kv.version < 1)
            {
                return Err(damaged(format!(
                    "invalid metadata: mod_revision {}, create_revision {}, version {}",
                    kv.mod_revision, kv.create_revision, kv.version
                )));
            }
            let meta = (!record.tombstone).then_some(meta);
            write_key(&mut index, &mut deletion, kv.key, rev, meta);
            revision = rev.main;
            Ok(())
        })?;

        let compacted = match saved.meta.get(META_COMPACTED).map(|bytes| <[u8; 8]>::try_from(bytes.as_ref())) {
            None => -1,
            Some(Ok(bytes)) => i64::from_be_bytes(bytes),
            Some(Err(_)) => return Err(Error::Corrupt { path, offset: None, what: "the compaction mark is not 8 bytes long".into() }),
        };

        leased_keys(&index).for_each(|(key, lease)| attached(lease, key));
        let store = Store {
            state: RwLock::new(StoreState {
                index,
                // The mark may lie beyond the last record, as after a restore that has raised the revision.
                revision: revision.max(compacted),
                compacted,
                deletion,
                compacted_deletions: 0,
                page_counts: PageCounts::default(),
            }),
            history,
            restored: compacted,
            pins: Pins::default(),
            lookups: SharedLookups::default(),
            // A crash may have interrupted a compaction. `done: -1` causes one more pass up to the mark, which removes any remaining
            // records.
            compaction: Mutex::new(Compaction { done: -1, hashed: -1, pass: None }),
            hashes: Mutex::default(),
            requested: Mutex::default(),
            long_writes: long_write::LongWrites::default(),
        };
        Ok((store, saved))
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    /// The newest revision.
    pub fn revision(&self) -> i64 {
        read(&self.state).revision
    }

    /// The newest revision, and the revision of the last requested compaction (-1 if there was none).
    pub fn revisions(&self) -> (i64, i64) {
        let state = read(&self.state);
        (state.revision, state.compacted)
    }

    /// The number of live keys.
    pub fn keys(&self) -> usize {
        read(&self.state).index.live()
    }

    /// The number of live keys in a range. Returns 0 for a [`KeyRange::Key`], even if that key exists.
    pub fn keys_in(&self, range: &KeyRange) -> usize {
        range.span().map_or(0, |(start, end)| self.state().index.count_live(start, end))
    }

    /// An estimate of the memory that grows with the store: the index, and the metadata of each block of the history.
    pub fn index_bytes(&self) -> usize {
        // The cost of one superseded revision, and of a key's list of such revisions. Both include unused capacity.
        const OLDER_REVISION_BYTES: usize = 32;
        const LIST_BYTES: usize = 32;
        const BLOCK_BYTES: usize = 256;

        let history = self.history.stats();
        let state = read(&self.state);
        // Estimate the records that are in such lists: all except those that the index's entries hold inline, one for a live key and up to
        // two for a deleted key. There are no more lists than listed records, and no more than entries.
        let deleted_keys = state.index.len() - state.index.live();
        let listed = (history.live_records as usize).saturating_sub(state.index.len() + deleted_keys);
        let lists = listed * OLDER_REVISION_BYTES + listed.min(state.index.len()) * LIST_BYTES;
        state.index.estimated_bytes() + lists + history.blocks as usize * BLOCK_BYTES
    }

    /// An estimate of the memory needed to delete this many keys in one revision. The memory is in use until their tombstones are on disk.
    pub fn deletion_memory(&self, keys: usize) -> usize {
        let state = self.state();
        (state.deletion.memory_bytes as usize).checked_div(state.index.live()).unwrap_or(0).saturating_mul(keys)
    }

    /// The fraction of the index's entries whose keys were deleted exactly at the compacted revision. As in etcd, it takes a later
    /// compaction to drop these entries.
    pub fn compacted_deletion_share(&self) -> f64 {
        let state = self.state();
        (state.compacted_deletions as f64 / state.index.len().max(1) as f64).min(1.0)
    }

    /// Whether a range has more than `count` keys, including the deleted ones that the index still has. The entries are visited only if a
    /// cheap upper bound exceeds `count`: the live keys of the range plus the deleted keys of the whole index. Always false for a
    /// [`KeyRange::Key`].
    pub fn has_more_entries(&self, range: &KeyRange, count: usize) -> bool {
        let state = self.state();
        let deleted_keys = state.index.len() - state.index.live();
        range.span().is_some_and(|(start, end)| {
            state.index.count_live(start, end) + deleted_keys > count && state.index.range(start, end).nth(count).is_some()
        })
    }

    /// Reads back the events of the revision that was just written. Call it before [`History::commit`], because from then on the history
    /// may move the records from memory into blocks, where this function does not look.
    fn uncommitted_events(&self, main: i64) -> impl Iterator<Item = Event> {
        let mut next = Revision { main, sub: 0 };
        let steps = std::iter::from_fn(move || {
            let records = self.history.unwritten(next, Revision { main: main + 1, sub: 0 }, STEP_KEYS);
            next.sub = records.last()?.0.sub + 1;
            Some(records)
        });
        steps.flatten().filter_map(|(revision, record)| Event::of_record(revision, &record))
    }

    /// The additional disk space that deleting all keys would take, until a compaction frees space.
    pub fn deletion_bytes(&self) -> u64 {
        read(&self.state).deletion.disk_bytes
    }

    /// Counts the index entries in a range, including those of deleted keys, up to `max`. A [`KeyRange::Key`] counts as 1, even if the key
    /// does not exist.
    fn count_entries(&self, range: &KeyRange, max: usize) -> usize {
        let Some((start, end)) = range.span() else { return 1 };
        let mut count = 0;
        let mut from = start.to_vec();
        while count < max {
            // Count in steps, releasing the lock in between so that writers are not blocked.
            let state = self.state();
            let step = STEP_KEYS.min(max - count);
            let mut entries = state.index.range(&from, end);
            count += entries.by_ref().take(step).count();
            let Some((next, _)) = entries.next() else { break };
            from = next.to_vec();
        }
        count
    }

    /// Whether a compaction at `at` keeps a record, regardless of the compaction's progress. `at` must be [pinned](Self::pin), so that no
    /// compaction goes beyond it.
    ///
    /// # Errors
    /// Fails if a record cannot be read.
    pub fn is_kept(&self, at: i64, revision: Revision, record: &Record) -> Result<bool> {
        if revision.main > at {
            return Ok(true);
        }
        let kv = EncodedKv::from_encoded(record.bytes.clone());
        let key = kv.view().map_err(|_| self.history.missing(revision))?.key;
        Ok(self.state().index.get(key).is_some_and(|entry| entry.kept_at(at) == Some(revision)))
    }

    fn state(&self) -> RwLockReadGuard<'_, StoreState> {
        read(&self.state)
    }

    /// The record at a revision that the index returned. A missing record is an error, because it means that the store is damaged.
    fn fetch(&self, revision: Revision) -> Result<Record> {
        self.history.get(revision)?.ok_or_else(|| self.history.missing(revision))
    }

    /// Returns the key's pair as of revision `at` (0 means the newest), without pinning the revision.
    pub fn get(&self, key: &[u8], at: i64) -> Result<Option<EncodedKv>> {
        loop {
            let found = {
                let state = self.state();
                state.check(at)?;
                let at = if at <= 0 { state.revision } else { at };
                state.index.get(key).and_then(|entry| entry.at(at))
            };
            let Some(found) = found else { return Ok(None) };
            // Without a pin, a compaction may remove the record after the index has returned its revision. If the record is missing, ask
            // the index again: a different result means a compaction, so retry, and the same result means damage.
            if let Some(record) = self.history.get(found.revision)? {
                return Ok(Some(EncodedKv::from_encoded(record.bytes)));
            }
            let state = self.state();
            let again = state.index.get(key).and_then(|entry| entry.at(if at <= 0 { state.revision } else { at }));
            if again == Some(found) {
                return Err(self.history.missing(found.revision));
            }
        }
    }

    /// The key's pair just before main revision `main`, for `prev_kv`; `None` if the pair did not exist or has been compacted.
    pub fn before(&self, key: &[u8], main: i64) -> Result<Option<EncodedKv>> {
        // Nothing precedes revision 1, and `get` would take 0 to mean the newest revision. An `Apply` error means that the revision cannot
        // be read.
        match self.get(key, main - 1) {
            Ok(kv) if main > 1 => Ok(kv),
            Ok(_) | Err(Error::Apply(_)) => Ok(None),
            Err(err) => Err(err),
        }
    }

    /// Begins a request that may write. Readers wait until the [`Writer`] is dropped or finished.
    pub fn begin(&self) -> Writer<'_> {
        self.begin_with(LockedState::Exclusive(write(&self.state)))
    }

    /// Begins a read-only request, concurrently with other readers. It gets a `Writer` too, so that read-only Txns can share the code of
    /// other Txns.
    fn begin_reading(&self) -> Writer<'_> {
        self.begin_with(LockedState::Shared(read(&self.state)))
    }

    fn begin_with<'a>(&'a self, state: LockedState<'a>) -> Writer<'a> {
        let main = state.revision + 1;
        Writer {
            store: self,
            state,
            main,
            sub: 0,
            events: Vec::new(),
            is_sparing: false,
            deleted_key_bytes: 0,
            pair_bytes_max: usize::MAX,
            leases: Vec::new(),
            tally: Tally::default(),
            steps: None,
        }
    }

    /// Stores the compaction mark for a request to compact at `at`; [`compact_step`](Self::compact_step) does the work.
    pub fn compact(&self, at: i64) -> Result<(), ApplyError> {
        let mut state = write(&self.state);
        if at <= state.compacted {
            return Err(ApplyError::Compacted);
        }
        if at > state.revision {
            return Err(ApplyError::FutureRevision);
        }
        state.compacted = at;
        self.history.put_meta(META_COMPACTED, Some(Bytes::copy_from_slice(&at.to_be_bytes())));
        let mut requested = lock(&self.requested);
        requested.push_back(at);
        if requested.len() > hash::CACHED_HASHES_MAX {
            requested.pop_front();
        }
        Ok(())
    }

    /// Raises the revision without a write, and compacts up to the new one, which is stored as the compaction mark. Returns that revision.
    pub fn bump(&self, by: u64) -> Result<i64, ApplyError> {
        let mut state = write(&self.state);
        state.revision = state.revision.saturating_add_unsigned(by);
        let revision = state.revision;
        drop(state);
        self.compact(revision).map(|()| revision)
    }

    /// The stored compaction mark, with its name; `None` before the first compaction.
    pub fn compaction_mark(&self) -> Option<(Vec<u8>, Bytes)> {
        let compacted = self.state().compacted;
        (compacted >= 0).then(|| (META_COMPACTED.to_vec(), Bytes::copy_from_slice(&compacted.to_be_bytes())))
    }

    /// Takes one bounded step of the next requested compaction. Returns how many records it has marked as dead, which may be 0 although
    /// work remains. Returns `None` when there is nothing to do now: the compaction is complete, or a [`Pin`] blocks the remaining work.
    /// During a [long write](long_write) it does nothing, and returns `Some(0)`.
    ///
    /// # Errors
    /// Fails if a record cannot be read.
    pub fn compact_step(&self) -> Result<Option<usize>> {
        if self.revisions().1 <= self.compaction_done() {
            return Ok(None);
        }
        let Some(_no_long_write) = self.long_writes.exclude() else { return Ok(Some(0)) };

        let mut compaction = lock(&self.compaction);
        let mut pass = match compaction.pass.take() {
            Some(pass) => pass,
            None => {
                // `wanted` is the oldest request that is not done yet, or the compaction mark if there is no such request, as after a
                // restart. The pass compacts up to `upto`: `wanted`, or the oldest pin if that is lower.
                let newest = self.state().compacted;
                let wanted = lock(&self.requested).iter().copied().find(|at| *at > compaction.done).map_or(newest, |at| at.min(newest));
                let pinned = self.pins.oldest();
                let upto = pinned.map_or(wanted, |pinned| pinned.min(wanted));
                if upto <= compaction.done {
                    return Ok(None);
                }

                // Hash up to the requested revision even if a pin stops the pass earlier, because pins are local and other members compare
                // this hash with their own. Do not hash a compaction that was requested before the last start (`restored`). That compaction
                // may already have removed some of the records that the hash would cover.
                let needs_hash = wanted > compaction.hashed.max(self.restored).max(0);
                // The second argument is the previous compaction's revision.
                let hash = needs_hash.then(|| HashScan::of_compaction(wanted, compaction.done.max(self.restored)));
                compaction.hashed = wanted;
                Pass { upto, hash, from: Some(Vec::new()), dying: Vec::new(), is_marking: false, kept_deletions: 0 }
            }
        };

        let step = self.pass_step(&mut pass);
        // Keep an unfinished pass even if the step has failed, because the revisions in `dying` are no longer in the index and must still
        // be marked as dead.
        if pass.hash.is_none() && pass.from.is_none() && pass.dying.is_empty() {
            compaction.done = pass.upto;
            write(&self.state).compacted_deletions = pass.kept_deletions;
        } else {
            compaction.pass = Some(pass);
        }
        step.map(Some)
    }

    /// Takes one step of a pass, and returns the number of records that it has marked as dead. A pass first computes the hash. It then
    /// alternates between collecting revisions from the index and marking them as dead.
    fn pass_step(&self, pass: &mut Pass) -> Result<usize> {
        if let Some(hash) = &mut pass.hash {
            // `step` returns whether more remains. The finished hash goes into `hashes`.
            if !hash.step(self, STEP_KEYS, STEP_BYTES)?
                && let Some(hash) = pass.hash.take()
            {
                self.remember(hash);
            }
            return Ok(0);
        }

        // Collect revisions in `dying`, up to a limit. They are sorted in descending order, so that the oldest can be split off the end.
        if !pass.is_marking {
            if let Some(from) = pass.from.take() {
                pass.from = self.drop_superseded(&from, pass);
            }
            // The list may take half as much memory as the history allows for its unwritten records.
            let dying_max = DYING_MAX.min(self.history.unwritten_limit() as usize / 2 / size_of::<Revision>());
            if pass.from.is_some() && pass.dying.len() < dying_max {
                return Ok(0);
            }
            sort_yielding(&mut pass.dying, |a, b| b.cmp(a));
            pass.is_marking = true;
        }

        // Mark the oldest of them as dead. Once all are marked, the walk over the keys continues.
        let rest = pass.dying.len().saturating_sub(STEP_KEYS);
        let mut dying = pass.dying.split_off(rest);
        dying.reverse();
        self.history.mark_dead(&dying);
        pass.is_marking = !pass.dying.is_empty();
        Ok(dying.len())
    }

    /// Removes from the index the revisions that no read can see after this pass, starting at key `from`. Adds them to `pass.dying`.
    /// Returns the key to continue from, or `None` after the last key.
    fn drop_superseded(&self, from: &[u8], pass: &mut Pass) -> Option<Vec<u8>> {
        let upto = pass.upto;

        // Search under the shared lock, and take the exclusive lock only for the keys that have revisions to drop.
        let mut candidates: Vec<Vec<u8>> = Vec::new();
        let mut next = None;
        {
            let state = self.state();
            for (visited, (key, entry)) in state.index.range(from, Bound::Unbounded).enumerate() {
                if visited == STEP_KEYS || candidates.len() == COMPACT_KEYS {
                    next = Some(key.to_vec());
                    break;
                }
                // The key is deleted, and that deletion is exactly at `upto`.
                pass.kept_deletions += usize::from(entry.current().is_none() && entry.revision().main == upto);
                if entry.compactable(upto) {
                    candidates.push(key.to_vec());
                }
            }
        }

        let mut state = write(&self.state);
        for key in &candidates {
            state.index.update(key, |entry| {
                // `compact` moves the dropped revisions to `dying`, and returns whether the key has any revisions left.
                let gone = entry.is_some_and(|entry| !entry.compact(upto, &mut pass.dying));
                (if gone { Edit::Remove } else { Edit::Keep }, ())
            });
        }
        drop(state);
        next
    }

    /// The revision of the last completed compaction.
    pub fn compaction_done(&self) -> i64 {
        lock(&self.compaction).done
    }
}

/// All keys that are attached to a lease, each with the id of its lease.
fn leased_keys(index: &Tree<KeyIndex>) -> impl Iterator<Item = (Bytes, i64)> {
    let live = index.range(&[], Bound::Unbounded).filter_map(|(key, entry)| Some((key, entry.current()?.meta?.lease)));
    live.filter(|(_, lease)| *lease != 0).map(|(key, lease)| (key.to_vec().into(), lease))
}

/// Adds a write to the index, and updates the cost of deleting all live keys. `meta` is `None` for a deletion.
fn write_key(index: &mut Tree<KeyIndex>, deletion: &mut DeletionCost, key: &[u8], revision: Revision, meta: Option<Meta>) {
    let was_live = index.update(key, |entry| {
        let was_live = entry.as_ref().is_some_and(|entry| entry.current().is_some());
        (write_entry(entry, revision, meta).0, was_live)
    });
    // The cost changes only if the write creates the key or deletes it.
    if was_live != meta.is_some() {
        let change = if was_live { u64::saturating_sub } else { u64::saturating_add };
        deletion.disk_bytes = change(deletion.disk_bytes, deletion_cost(key.len()));
        deletion.memory_bytes = change(deletion.memory_bytes, deletion_memory(key.len()));
    }
}

/// Adds a write to the entry of a key, or creates the entry. The result has the form that [`Tree::update`] expects from its closure.
pub(crate) fn write_entry(entry: Option<&mut KeyIndex>, revision: Revision, meta: Option<Meta>) -> (Edit<KeyIndex>, ()) {
    match entry {
        Some(entry) => {
            entry.push(revision, meta);
            (Edit::Keep, ())
        }
        None => (Edit::Set(KeyIndex::first(revision, meta)), ()),
    }
}

impl StoreState {
    /// Checks that a read at `at` (0: the newest) can be served.
    fn check(&self, at: i64) -> Result<(), ApplyError> {
        if at > self.revision {
            Err(ApplyError::FutureRevision)
        } else if at > 0 && at < self.compacted {
            Err(ApplyError::Compacted)
        } else {
            Ok(())
        }
    }
}

/// The lock that a request holds on the state.
enum LockedState<'a> {
    Shared(RwLockReadGuard<'a, StoreState>),
    Exclusive(RwLockWriteGuard<'a, StoreState>),
    /// Only while a long write exchanges one lock for the other.
    Released,
}

impl Deref for LockedState<'_> {
    type Target = StoreState;

    fn deref(&self) -> &StoreState {
        match self {
            LockedState::Shared(state) => state,
            LockedState::Exclusive(state) => state,
            LockedState::Released => unreachable!("read without the lock"),
        }
    }
}

/// A write request in progress. It reads its own writes; other requests see the writes once it is [finished](Self::finish).
pub(crate) struct Writer<'a> {
    store: &'a Store,
    state: LockedState<'a>,
    /// The revision that this request creates, and the number of its writes so far.
    main: i64,
    sub: u32,
    events: Vec<Event>,
    /// Set by [`sparing`](Self::sparing).
    is_sparing: bool,
    deleted_key_bytes: usize,
    /// Set by [`limit_pairs`](Self::limit_pairs).
    pair_bytes_max: usize,
    /// Becomes [`Committed::leases`].
    leases: Vec<(Bytes, i64, i64)>,
    /// The operations performed so far, counted even if the request is eventually refused.
    pub tally: Tally,
    /// Set for a [long write](long_write).
    steps: Option<long_write::Steps<'a>>,
}

impl Writer<'_> {
    /// Makes the writer drop its events if there are many, because they would take several times the memory of their records. A commit
    /// without its events has to be [published in steps](watch::WatchHub::publish_in_steps), which reads the events back from the history.
    pub fn sparing(self) -> Self {
        Writer { is_sparing: true, ..self }
    }

    /// Leaves the key-value pairs beyond `bytes_max` out of the response. This saves memory on a member that applies a request, but does
    /// not send its response. The [tally](Tally::pair_bytes) still counts all pairs.
    pub fn limit_pairs(&mut self, bytes_max: usize) {
        self.pair_bytes_max = bytes_max;
    }

    /// Counts a pair of the response, and returns it if it is [kept](Self::limit_pairs).
    fn count_pair(&mut self, kv: EncodedKv) -> Option<EncodedKv> {
        self.tally.pair_bytes += kv.encoded_len();
        (self.tally.pair_bytes <= self.pair_bytes_max).then_some(kv)
    }

    /// The revision at which this request reads: the newest, or, after its first write, the revision that it creates.
    pub fn at(&self) -> i64 {
        if self.sub == 0 { self.state.revision } else { self.main }
    }

    /// The key's current state.
    pub fn current(&self, key: &[u8]) -> Option<KeyState> {
        self.state.index.get(key).and_then(KeyIndex::current)
    }

    /// Reads the record for a key state that [`current`](Self::current) returned.
    pub fn fetch(&self, found: KeyState) -> Result<EncodedKv> {
        Ok(EncodedKv::from_encoded(self.store.fetch(found.revision)?.bytes))
    }

    pub fn put(&mut self, key: &Bytes, value: &Bytes, lease: i64) {
        let revision = Revision { main: self.main, sub: self.sub };
        let before = self.current(key).and_then(|found| found.meta);
        let (created, version, old_lease) = before.map_or((self.main, 1, 0), |meta| (meta.created, meta.version + 1, meta.lease));
        let kv = KeyValue { key: key.clone(), create_revision: created, mod_revision: self.main, version, value: value.clone(), lease };
        let kv = EncodedKv::encode(&kv);
        if old_lease != lease {
            self.leases.push((key.clone(), old_lease, lease));
        }
        self.record(key, revision, Some(Meta { created, version, lease }), Record { bytes: kv.to_bytes(), tombstone: false });
        self.keep_event(|| Event { key: key.clone(), revision, delete: false, kv });
        self.tally.puts += 1;
        self.tally.put_bytes += (key.len() + value.len()) as u64;
    }

    /// Deletes a key; does nothing if it does not exist.
    pub fn delete(&mut self, key: &Bytes) {
        let Some(Meta { lease, .. }) = self.current(key).and_then(|found| found.meta) else { return };
        let revision = Revision { main: self.main, sub: self.sub };
        if lease != 0 {
            self.leases.push((key.clone(), lease, 0));
        }
        self.deleted_key_bytes += key.len();
        let tombstone = EncodedKv::encode(&KeyValue { key: key.clone(), ..KeyValue::default() });
        self.record(key, revision, None, Record { bytes: tombstone.to_bytes(), tombstone: true });
        self.keep_event(|| Event { key: key.clone(), revision, delete: true, kv: deleted(key, revision.main) });
    }

    fn has_dropped_events(&self) -> bool {
        self.is_sparing && (self.sub as usize > KEPT_EVENTS_MAX || self.deleted_key_bytes > KEPT_KEY_BYTES_MAX)
    }

    fn keep_event(&mut self, event: impl FnOnce() -> Event) {
        if self.has_dropped_events() { self.events = Vec::new() } else { self.events.push(event()) }
    }

    /// Adds one write to the history and the index. A [long write](long_write) takes the exclusive lock first (`exclude_readers`), and lets
    /// readers in again if this write completes its step (`count_record`). For any other writer, those two calls do nothing.
    fn record(&mut self, key: &Bytes, revision: Revision, meta: Option<Meta>, record: Record) {
        self.exclude_readers();
        let bytes = record.bytes.len();
        let LockedState::Exclusive(state) = &mut self.state else { unreachable!("write in a read-only request") };
        self.store.history.append(revision, record);
        let StoreState { index, deletion, .. } = &mut **state;
        write_key(index, deletion, key, revision, meta);
        self.sub += 1;
        self.count_record(bytes);
    }

    /// Publishes the writes; returns `None` if there were none.
    pub fn finish(mut self) -> Option<Committed> {
        if self.sub == 0 {
            return None;
        }
        self.exclude_readers();
        if let LockedState::Exclusive(state) = &mut self.state {
            state.revision = self.main;
        }
        Some(Committed { revision: self.main, has_dropped_events: self.has_dropped_events(), events: self.events, leases: self.leases })
    }
}

/// The key-value of a deletion event: the key, and the revision of the deletion.
pub(crate) fn deleted(key: &Bytes, main: i64) -> EncodedKv {
    EncodedKv::encode(&KeyValue { key: key.clone(), mod_revision: main, ..KeyValue::default() })
}

#[cfg(test)]
mod tests;
