//! The log's in-memory indexes and cache: the location of each entry on disk, its term, and the newest entries themselves.
//!
//! Each of the three structures covers a contiguous range of indexes that grows at the end, and is shortened at the end by a truncation and
//! at the front by a purge. [`LocationIndex`] covers the durable entries, [`TermIndex`] and [`EntryCache`] cover all appended entries.

use super::{LogEntry, LogId};
use std::collections::VecDeque;
use std::ops::Range;

/// The location of a record in its segment. These 8 bytes are all the memory that an old entry takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub offset: u32,
    pub len: u32,
}

/// Frees memory after a large purge, but not after every small purge.
fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.capacity() > 1024 && queue.len() < queue.capacity() / 4 {
        queue.shrink_to(queue.len() * 2);
    }
}

/// Entry index -> segment and location, for every durable entry.
#[derive(Debug, Default)]
pub(super) struct LocationIndex {
    /// The index of the entry in `locations[0]`. If `locations` is empty, the index of the next entry.
    first: u64,
    locations: VecDeque<RecordLocation>,
    /// One *run* per segment: the index of its first entry, and the segment's sequence number. A run ends where the next one begins. The
    /// first run covers `first`.
    runs: VecDeque<(u64, u64)>,
}

impl LocationIndex {
    pub(super) fn first(&self) -> u64 {
        self.first
    }

    /// The index after the last entry.
    pub(super) fn next(&self) -> u64 {
        self.first + self.locations.len() as u64
    }

    /// Adds the entry `index`, which is `next()` unless the log was empty.
    pub(super) fn push(&mut self, index: u64, segment: u64, location: RecordLocation) {
        if self.locations.is_empty() {
            self.first = index;
        }
        debug_assert_eq!(index, self.next(), "entries are added in order");
        if self.runs.back().is_none_or(|run| run.1 != segment) {
            self.runs.push_back((index, segment));
        }
        self.locations.push_back(location);
    }

    /// Removes entries from `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        let keep = next.saturating_sub(self.first).min(self.locations.len() as u64);
        self.locations.truncate(keep as usize);
        // If `next` is below `first`, nothing is left, and the log continues at `next`.
        self.first = self.first.min(next);
        while self.runs.back().is_some_and(|run| run.0 >= next) {
            self.runs.pop_back();
        }
    }

    /// Removes entries before `first`.
    pub(super) fn purge(&mut self, first: u64) {
        if first >= self.next() {
            self.locations.clear();
            self.runs.clear();
        } else if first > self.first {
            self.locations.drain(..(first - self.first) as usize);
            while self.runs.get(1).is_some_and(|run| run.0 <= first) {
                self.runs.pop_front();
            }
        }
        self.first = self.first.max(first);
        shrink(&mut self.locations);
    }

    /// The sequence number of the segment that holds entry `index`, and the entry's location in that segment.
    pub(super) fn get(&self, index: u64) -> Option<(u64, RecordLocation)> {
        let location = *self.locations.get(usize::try_from(index.checked_sub(self.first)?).ok()?)?;
        let run = self.runs.partition_point(|run| run.0 <= index).checked_sub(1)?;
        Some((self.runs.get(run)?.1, location))
    }

    /// The total size of the records of those `indexes` that are present.
    pub(super) fn bytes_of(&self, indexes: Range<u64>) -> u64 {
        let position = |index: u64| (index.clamp(self.first, self.next()) - self.first) as usize;
        let positions = position(indexes.start)..position(indexes.end.max(indexes.start));
        self.locations.range(positions).map(|location| u64::from(location.len)).sum()
    }

    /// The index of the first entry in `segment` or in a later segment; `next()` if there is none.
    pub(super) fn first_from(&self, segment: u64) -> u64 {
        self.runs.iter().find(|run| run.1 >= segment).map_or(self.next(), |run| run.0.max(self.first))
    }

    /// The oldest segment that holds an entry.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        if self.locations.is_empty() { None } else { self.runs.front().map(|run| run.1) }
    }
}

/// Entry index -> log id. Here a *run* is a sequence of entries from the same leader and term, and only its first id is stored. Terms
/// change rarely, so this takes almost no memory.
#[derive(Debug, Default)]
pub(super) struct TermIndex {
    runs: VecDeque<LogId>,
}

impl TermIndex {
    pub(super) fn push(&mut self, id: LogId) {
        if self.runs.back().is_none_or(|run| (run.term, run.node) != (id.term, id.node)) {
            self.runs.push_back(id);
        }
    }

    /// Removes entries from `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.runs.back().is_some_and(|run| run.index >= next) {
            self.runs.pop_back();
        }
    }

    /// Removes entries before `first`.
    pub(super) fn purge(&mut self, first: u64) {
        while self.runs.get(1).is_some_and(|run| run.index <= first) {
            self.runs.pop_front();
        }
    }

    /// The id of entry `index`, which the caller knows to be in the log.
    pub(super) fn get(&self, index: u64) -> Option<LogId> {
        let run = self.runs.get(self.runs.partition_point(|run| run.index <= index).checked_sub(1)?)?;
        Some(LogId { index, ..*run })
    }
}

/// The memory overhead of a cached entry, in addition to its payload.
const CACHED_OVERHEAD: usize = 80;

/// A cache of the newest entries. Entries that are not durable yet exist only here, so only durable entries are evicted.
#[derive(Debug, Default)]
pub(super) struct EntryCache {
    /// The index of the entry in `items[0]`.
    first: u64,
    /// Each entry with the *ticket* of its write request. Tickets number the requests in queue order, so an entry is durable if its ticket
    /// is at most that of the last durable request.
    items: VecDeque<(LogEntry, u64)>,
    bytes: usize,
    limit: usize,
}

impl EntryCache {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends an entry. The entry becomes durable together with the request numbered `ticket`.
    pub(super) fn push(&mut self, entry: LogEntry, ticket: u64) {
        if self.items.is_empty() {
            self.first = entry.id.index;
        }
        self.bytes += entry.payload.len() + CACHED_OVERHEAD;
        self.items.push_back((entry, ticket));
    }

    /// Subtracts the size of an item that the caller has popped from `items`, and returns its entry.
    fn remove(&mut self, item: Option<(LogEntry, u64)>) -> Option<LogEntry> {
        let (entry, _) = item?;
        self.bytes -= entry.payload.len() + CACHED_OVERHEAD;
        Some(entry)
    }

    /// Removes entries from `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.items.back().is_some_and(|(entry, _)| entry.id.index >= next) {
            let item = self.items.pop_back();
            self.remove(item);
        }
    }

    /// Removes entries before `first`.
    pub(super) fn purge(&mut self, first: u64) {
        while self.items.front().is_some_and(|(entry, _)| entry.id.index < first) {
            let item = self.items.pop_front();
            self.first += 1;
            self.remove(item);
        }
        shrink(&mut self.items);
    }

    /// While the cache exceeds its limit, moves the oldest entries into `out`, which the caller clears outside the lock. Only entries with
    /// a ticket up to `durable` are evicted.
    pub(super) fn evict(&mut self, durable: u64, out: &mut Vec<LogEntry>) {
        while self.bytes > self.limit && self.items.front().is_some_and(|(_, ticket)| *ticket <= durable) {
            let item = self.items.pop_front();
            self.first += 1;
            out.extend(self.remove(item));
        }
    }

    pub(super) fn get(&self, index: u64) -> Option<&LogEntry> {
        self.items.get(usize::try_from(index.checked_sub(self.first)?).ok()?).map(|(entry, _)| entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(offset: u32) -> RecordLocation {
        RecordLocation { offset, len: 1 }
    }

    #[test]
    fn locations_follow_truncation_and_purge() {
        let mut locations = LocationIndex::default();
        for (index, segment) in [(5, 1), (6, 1), (7, 2), (8, 2), (9, 3)] {
            locations.push(index, segment, location(index as u32));
        }
        assert_eq!(locations.get(4), None);
        assert_eq!(locations.get(6), Some((1, location(6))));
        assert_eq!(locations.get(8), Some((2, location(8))));
        assert_eq!([(6, 9), (0, 7), (8, 99), (9, 6)].map(|(start, end)| locations.bytes_of(start..end)), [3, 2, 2, 0]);
        locations.truncate(8);
        assert_eq!((locations.first(), locations.next()), (5, 8));
        locations.push(8, 3, location(80));
        assert_eq!(locations.get(8), Some((3, location(80))));
        locations.purge(7);
        assert_eq!(locations.oldest_segment(), Some(2));
        locations.purge(8);
        assert_eq!(locations.oldest_segment(), Some(3));
        assert_eq!(locations.get(8), Some((3, location(80))));
        locations.purge(20);
        assert_eq!((locations.first(), locations.next(), locations.oldest_segment()), (20, 20, None));
        locations.truncate(3);
        assert_eq!((locations.first(), locations.next()), (3, 3));
        locations.push(3, 9, location(0));
        assert_eq!(locations.get(3), Some((9, location(0))));
    }

    #[test]
    fn terms_are_runs() {
        let mut terms = TermIndex::default();
        let id = |term, index| LogId { term, node: 1, index };
        for entry in [id(1, 0), id(1, 1), id(3, 2), id(3, 3), id(4, 4)] {
            terms.push(entry);
        }
        assert_eq!(terms.get(1), Some(id(1, 1)));
        assert_eq!(terms.get(3), Some(id(3, 3)));
        terms.truncate(3);
        terms.push(id(5, 3));
        assert_eq!(terms.get(2), Some(id(3, 2)));
        assert_eq!(terms.get(3), Some(id(5, 3)));
        terms.purge(3);
        assert_eq!(terms.get(3), Some(id(5, 3)));
    }

    #[test]
    fn cache_evicts_only_durable_entries() {
        let mut cache = EntryCache::new(2 * (CACHED_OVERHEAD + 1));
        let mut out = Vec::new();
        for index in 0..4 {
            cache.push(LogEntry { id: LogId { term: 1, node: 1, index }, payload: bytes::Bytes::from_static(b"x") }, index + 1);
        }
        cache.evict(1, &mut out);
        assert_eq!(out.len(), 1);
        assert!(cache.get(0).is_none() && cache.get(1).is_some());
        cache.evict(4, &mut out);
        assert!(cache.get(1).is_none() && cache.get(2).is_some() && cache.get(3).is_some());
        cache.truncate(3);
        assert!(cache.get(3).is_none() && cache.get(2).is_some());
        cache.purge(9);
        assert_eq!(cache.bytes(), 0);
    }
}
