//! The newest part of the history, in memory: applied, but not yet in a *block*, the unit in which records are stored on disk. The tail
//! also holds the changes of *meta values*, which are named values beside the records, such as leases.
//!
//! The tail is a queue of [`ChangeSet`]s. A change set holds the changes of many whole log entries, up to about
//! [`HistoryLimits::change_set_bytes`](super::HistoryLimits); the last change set, `active`, is still growing, and the others are *sealed*.
//! Here, a log entry is *committed* once it is fully applied, which is unrelated to Raft's commit. In `active`, the committed changes are
//! followed by the changes of the entry that is being applied, which must not be written yet. A *batch*, which is one atomic write to the
//! *backend* (sled), takes whole change sets from the front, so that the stored state always ends on a log entry boundary.
//!
//! A compaction removes a record by marking it *dead*. A mark made between two entries belongs to neither entry. It joins the committed
//! part at once, so that it is written even if no entry follows. A mark made within an entry is committed with that entry, because the
//! record may be removable only as a result of that entry.
//!
//! ```text
//! sealed: [ entries 1..9 ] [ entries 10..14 ]     active: [ entries 15, 16 | entry 17, uncommitted ]
//! ```
//!
//! A large delete cannot be written before its entry ends, so all its tombstones stay in memory until then. They are therefore packed into
//! blocks as they arrive. A block takes a third of the memory of separate tombstones, and the batch takes it over without a copy. Each such
//! block is filled to the format's limit, because sled needs about 3 KiB of memory per block while it writes the batch.
//!
//! # Invariants
//! - Revisions ascend through the whole tail.
//! - A change set leaves the queue only after its records are in the *block map*, the history's index of its blocks. A reader checks the
//!   tail first and then the map, so it always finds the records.
//! - The set `Tail::dead` holds exactly the revisions in the `ChangeSet::dead` lists.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::RECORD_OVERHEAD;
use super::block::{BLOCK_RECORDS_READ, Block, BlockItem, INLINE_BYTES_MAX, pack};
use crate::storage::{Record, Revision};

/// The size that a dead record adds to a change set.
const DEAD_BYTES: usize = 48;

/// The overhead of a meta value in the tail.
const META_OVERHEAD: usize = 256;

/// The extra size that a meta value counts for in a batch. Unlike a record, each meta value is a separate backend key, and the backend
/// holds a page copy per key until the batch completes. The peak matters even though it is brief: the allocator cannot return that memory,
/// because live pages are scattered among the freed copies.
const META_PAGE_BYTES: usize = 2 << 10;

/// A run of consecutive tombstones in one log entry is packed into blocks once it reaches either limit: a count, or a size in bytes. Until
/// then the tombstones are *loose*.
const PACKED_RUN: usize = if cfg!(any(test, fuzzing)) { 40 } else { 16 * BLOCK_RECORDS_READ };
const PACKED_RUN_BYTES: usize = 1 << 20;

/// Consecutive records of the tail.
#[derive(Debug)]
pub(super) enum TailItem {
    Record(Revision, Record),
    /// A block without large records, and its checksum.
    Packed(Block, u32),
}

impl TailItem {
    pub fn len(&self) -> usize {
        match self {
            TailItem::Record(..) => 1,
            TailItem::Packed(block, _) => block.count(),
        }
    }

    pub fn revision(&self, index: usize) -> Revision {
        match self {
            TailItem::Record(rev, _) => *rev,
            TailItem::Packed(block, _) => block.entry(index).rev,
        }
    }

    pub fn last(&self) -> Revision {
        self.revision(self.len() - 1)
    }

    fn record(&self, index: usize) -> Record {
        match self {
            TailItem::Record(_, record) => record.clone(),
            TailItem::Packed(block, _) => {
                let item = block.item(index);
                Record { bytes: item.stored, tombstone: item.tombstone }
            }
        }
    }

    fn get(&self, rev: Revision) -> Option<Record> {
        match self {
            TailItem::Record(own, record) => (*own == rev).then(|| record.clone()),
            TailItem::Packed(block, _) => block.find(rev).map(|index| self.record(index)),
        }
    }

    pub fn records(&self) -> impl Iterator<Item = (Revision, Record)> {
        (0..self.len()).map(|index| (self.revision(index), self.record(index)))
    }
}

/// A record that was marked dead.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeadRecord {
    pub rev: Revision,
    /// Whether the record was in the tail when it was marked. If so, it is already subtracted from the history's totals of live records and
    /// bytes.
    pub was_in_tail: bool,
}

/// The changes of whole log entries, and dead records that belong to no entry.
#[derive(Default, Debug)]
pub(super) struct ChangeSet {
    pub records: Vec<TailItem>,
    pub dead: Vec<DeadRecord>,
    /// Changes of meta values, by name; `None` removes the value. If a name changes several times, only the last change is kept.
    pub metas: BTreeMap<Vec<u8>, Option<Bytes>>,
    /// Identifies the last log entry in the change set, as passed to `Tail::commit`. `None` if the change set holds only dead records.
    pub applied: Option<Bytes>,
    /// The highest revision so far, even if its record is in an earlier change set.
    pub last: Revision,
    bytes: usize,
}

/// The in-memory queue of changes that are not in a block yet.
#[derive(Default, Debug)]
pub(super) struct Tail {
    sealed: VecDeque<Arc<ChangeSet>>,
    active: ChangeSet,
    /// The numbers of items and dead records in `active` that are committed, as opposed to belonging to the entry being applied.
    committed_records: usize,
    committed_dead: usize,
    /// Whether `active` holds a committed log entry. The counts above do not show this, because an entry may change nothing.
    committed: bool,
    /// The meta value changes of the entry that is being applied; its commit moves them to `active.metas`.
    open_metas: BTreeMap<Vec<u8>, Option<Bytes>>,
    /// The size of that entry's changes; its commit adds it to `active.bytes`.
    open_bytes: usize,
    /// The count and the total size of the consecutive unpacked tombstones at the end of that entry.
    loose_tombstones: (usize, usize),
    /// The revisions that any change set marks dead, for fast lookups.
    dead: BTreeSet<Revision>,
    last: Revision,
    /// The number of records and the size of all changes in the whole tail, committed or not.
    records: usize,
    bytes: usize,
    change_set_bytes: usize,
}

impl Tail {
    /// An empty tail for a history that ends at `last`.
    pub fn new(last: Revision, change_set_bytes: usize) -> Tail {
        Tail { last, change_set_bytes, active: ChangeSet { last, ..ChangeSet::default() }, ..Tail::default() }
    }

    /// The number of records, and the bytes of all changes.
    pub fn size(&self) -> (usize, usize) {
        (self.records, self.bytes)
    }

    /// The number of dead records.
    pub fn dead_records(&self) -> usize {
        self.dead.len()
    }

    /// Bytes of all changes but dead records.
    pub fn bytes_without_dead_records(&self) -> usize {
        self.bytes - self.dead.len() * DEAD_BYTES
    }

    /// The highest revision so far.
    #[cfg(any(test, fuzzing))]
    pub fn last(&self) -> Revision {
        self.last
    }

    /// See [`History::append`](super::History::append).
    pub fn append(&mut self, rev: Revision, record: Record) {
        assert!(rev > self.last && rev.main >= 0, "revision {rev:?} is appended after {:?}", self.last);
        let bytes = record.bytes.len() + RECORD_OVERHEAD as usize;
        self.last = rev;
        // Extend the run of loose tombstones. Any other record ends the run, as does a tombstone that is too large for a block.
        let is_packable = record.tombstone && record.bytes.len() <= INLINE_BYTES_MAX;
        let (loose, loose_bytes) = if is_packable { (self.loose_tombstones.0 + 1, self.loose_tombstones.1 + bytes) } else { (0, 0) };
        self.loose_tombstones = (loose, loose_bytes);
        self.active.records.push(TailItem::Record(rev, record));
        self.records += 1;
        self.grow(bytes);
        if loose == PACKED_RUN || loose_bytes >= PACKED_RUN_BYTES {
            self.pack_tombstones();
        }
    }

    /// Replaces the loose tombstones at the end of `active` with blocks.
    fn pack_tombstones(&mut self) {
        let records = &mut self.active.records;
        let first = records.len() - std::mem::take(&mut self.loose_tombstones).0;
        let items: Vec<_> =
            records[first..].iter().flat_map(TailItem::records).map(|(rev, record)| BlockItem::new(rev, &record).0).collect();
        records.truncate(first);

        let mut rest = &items[..];
        for count in pack(&items, BLOCK_RECORDS_READ) {
            let (block, crc) = Block::build(&rest[..count]);
            records.push(TailItem::Packed(block, crc));
            rest = &rest[count..];
        }
    }

    /// See [`History::put_meta`](super::History::put_meta).
    pub fn put_meta(&mut self, key: &[u8], value: Option<Bytes>) {
        let bytes = key.len() + value.as_ref().map_or(0, Bytes::len) + META_OVERHEAD;
        // Only an entry's first change of a key counts towards the size; a later change replaces the value.
        if self.open_metas.insert(key.to_vec(), value).is_none() {
            self.grow(bytes);
        }
    }

    /// Marks revisions dead. Calls `died` for each record that is still in the tail and was not marked before.
    pub fn mark_dead(&mut self, revs: &[Revision], mut died: impl FnMut(&Record)) {
        for &rev in revs {
            if !self.dead.insert(rev) {
                continue;
            }
            let record = self.get(rev);
            let was_in_tail = record.is_some();
            record.iter().for_each(&mut died);
            self.active.dead.push(DeadRecord { rev, was_in_tail });
            if self.is_open() {
                self.grow(DEAD_BYTES);
                continue;
            }

            // The mark falls between two entries, so it is committed at once.
            self.committed_dead = self.active.dead.len();
            self.active.bytes += DEAD_BYTES;
            self.bytes += DEAD_BYTES;
            if self.active.bytes >= self.change_set_bytes {
                self.seal();
            }
        }
    }

    /// Whether the entry that is being applied has changed a record or a meta value yet. Until it has, a dead mark counts as made between
    /// two entries.
    fn is_open(&self) -> bool {
        !self.open_metas.is_empty() || self.active.records.len() > self.committed_records
    }

    /// See [`History::commit`](super::History::commit).
    pub fn commit(&mut self, applied: Bytes) {
        while let Some((key, value)) = self.open_metas.pop_first() {
            self.active.metas.insert(key, value);
        }
        self.active.applied = Some(applied);
        self.active.last = self.last;
        self.active.bytes += std::mem::take(&mut self.open_bytes);
        self.committed_records = self.active.records.len();
        self.committed_dead = self.active.dead.len();
        self.committed = true;
        self.loose_tombstones = (0, 0);
        if self.active.bytes >= self.change_set_bytes {
            self.seal();
        }
    }

    /// Seals the committed part of the active change set, if there is any; the uncommitted rest becomes the new active change set. Returns
    /// the total number of sealed change sets, including earlier ones.
    pub fn seal(&mut self) -> usize {
        if self.committed || self.committed_dead > 0 {
            let records = self.active.records.split_off(self.committed_records);
            let dead = self.active.dead.split_off(self.committed_dead);
            let next = ChangeSet { records, dead, last: self.active.last, ..ChangeSet::default() };
            self.sealed.push_back(Arc::new(std::mem::replace(&mut self.active, next)));
            (self.committed_records, self.committed_dead, self.committed) = (0, 0, false);
        }
        self.sealed.len()
    }

    /// Returns the oldest sealed change sets, for one batch: at most `count`, up to about `max_bytes` in total, and at least one unless
    /// none is sealed.
    pub fn first_sealed(&self, count: usize, max_bytes: usize) -> Vec<Arc<ChangeSet>> {
        let mut bytes = 0;
        let within = |set: &&Arc<ChangeSet>| {
            // Each set counts at least one byte, so `bytes` is 0 only before the first set.
            let first = bytes == 0;
            bytes += set.bytes.max(1) + set.metas.len() * META_PAGE_BYTES;
            first || bytes <= max_bytes
        };
        self.sealed.iter().take(count).take_while(within).cloned().collect()
    }

    /// Removes the first change sets, whose records are in blocks by now. The caller drops them outside the lock.
    pub fn remove_sealed(&mut self, count: usize) -> Vec<Arc<ChangeSet>> {
        let sets: Vec<_> = self.sealed.drain(..count.min(self.sealed.len())).collect();
        for set in &sets {
            self.bytes -= set.bytes;
            self.records -= set.records.iter().map(TailItem::len).sum::<usize>();
            set.dead.iter().for_each(|dead| _ = self.dead.remove(&dead.rev));
        }
        sets
    }

    /// The record of a revision, dead or not, if it is in the tail.
    pub fn get(&self, rev: Revision) -> Option<Record> {
        // Find the first change set, and then its first item, that ends at or after `rev`.
        let records = match self.sealed.partition_point(|set| set.last < rev) {
            index if index < self.sealed.len() => &self.sealed.get(index)?.records,
            _ => &self.active.records,
        };
        records.get(records.partition_point(|item| item.last() < rev))?.get(rev)
    }

    /// Up to `max` live records of `[from, to)`, ascending.
    pub fn range(&self, from: Revision, to: Revision, max: usize) -> Vec<(Revision, Record)> {
        let start = self.sealed.partition_point(|set| set.last < from);
        let sealed = self.sealed.iter().skip(start).map(|set| &set.records);
        let from_each = sealed.chain([&self.active.records]).flat_map(|records| {
            let start = records.partition_point(|item| item.last() < from);
            records[start..].iter().flat_map(TailItem::records)
        });
        from_each.take_while(|(rev, _)| *rev < to).filter(|(rev, _)| *rev >= from && !self.dead.contains(rev)).take(max).collect()
    }

    /// The revisions in `[from, to]` that are marked dead in the tail, but not yet in a block's bitmap.
    pub fn dead(&self, from: Revision, to: Revision) -> Vec<Revision> {
        if self.dead.is_empty() { Vec::new() } else { self.dead.range(from..=to).copied().collect() }
    }

    /// Checks the invariants; returns the number and bytes of the live records, and the list of dead records.
    #[cfg(any(test, fuzzing))]
    pub fn check(&self) -> (u64, u64, Vec<DeadRecord>) {
        let sets = || self.sealed.iter().map(|set| &**set).chain([&self.active]);
        let mut before = None;
        let mut live = 0;
        let mut live_bytes = 0;
        for (rev, record) in sets().flat_map(|set| &set.records).flat_map(TailItem::records) {
            assert!(before < Some(rev), "revision {rev:?} follows {before:?} in the tail");
            before = Some(rev);
            if !self.dead.contains(&rev) {
                live += 1;
                live_bytes += record.bytes.len() as u64 + RECORD_OVERHEAD;
            }
        }
        let all_dead: Vec<DeadRecord> = sets().flat_map(|set| &set.dead).copied().collect();
        let marked: BTreeSet<Revision> = all_dead.iter().map(|dead| dead.rev).collect();
        assert_eq!(marked, self.dead, "the set of dead revisions differs from the change sets' lists");
        assert_eq!(sets().flat_map(|set| &set.records).map(TailItem::len).sum::<usize>(), self.records, "count of records in the tail");
        assert_eq!(sets().map(|set| set.bytes).sum::<usize>() + self.open_bytes, self.bytes, "bytes of the tail");
        (live, live_bytes, all_dead)
    }

    /// Adds to the size of the entry that is being applied.
    fn grow(&mut self, bytes: usize) {
        self.open_bytes += bytes;
        self.bytes += bytes;
    }
}
