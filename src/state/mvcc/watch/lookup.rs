//! Finds the records of a catch-up step through the index, instead of scanning the history for them. A catch-up step reads past events for
//! the watches of a stream that have fallen behind.
//!
//! The index has one *entry* per key, which lists the key's revisions. The cost of a lookup thus grows with the number of watched keys,
//! whereas the cost of a scan grows with the number of written records. Which is cheaper cannot be known in advance, so each stream decides
//! by its [`Credit`]. A stream earns credit by scanning records that it does not need. A lookup may cost as much as the stream has earned,
//! up to `WatchLimits::lookup_entries`. One scanned record pays for 16 entries, and each failed lookup doubles the credit that the next one
//! requires. For example, for a watch that is 20,000 writes behind:
//!
//! | watched keys | steps |
//! |---|---|
//! | one key | a lookup, which the initial credit covers |
//! | the prefix of those writes | scans, which need every record and so earn no credit |
//! | 100,000 other keys | scans of about 8000 records, and then a lookup. Other streams with this range [share](SharedLookups) its result |
//!
//! # Invariants
//! - A result has every write of the ranges up to its last revision, so no revision is delivered in part.
//! - A compaction removes from the index the same revisions as from the history. If a compaction runs during a lookup, the result may lack
//!   events, but only those of watches that the compaction cancels anyway. The same holds for a scan.

use std::collections::VecDeque;
use std::sync::Mutex;

use super::WatchLimits;
use crate::state::mvcc::{KeyRange, STEP_KEYS, Store};
use crate::storage::Revision;
use crate::util::sync::lock;

/// The number of index entries that can be visited in the time that it takes to scan one record, or to find the start of a range.
const ENTRIES_PER_RECORD: usize = 16;

/// The credit of a stream that has just fallen behind, in records. A lookup's result is shared only if the lookup cost more than this.
const INITIAL_CREDIT: usize = 64;

/// Limits on shared results. Beyond `SHARED_MAX` results, the oldest is dropped. A result with more than `SHARED_REVISIONS_MAX` revisions
/// is not shared.
const SHARED_MAX: usize = 64;
const SHARED_REVISIONS_MAX: usize = 4096;

/// The amount of work that a stream may spend on its next lookup.
#[derive(Clone, Copy, Debug)]
pub(super) struct Credit {
    /// The credit, in records. A scan adds the records that no watch needed, because a lookup would have skipped them. A successful lookup
    /// resets the credit to the number of records that the next lookup is expected to skip.
    records: usize,
    /// The credit that is needed before the next lookup is tried. After a lookup has run out of credit, the next one waits until the credit
    /// has doubled, so all failed lookups together cost at most twice as much as the last.
    required: usize,
}

impl Default for Credit {
    fn default() -> Credit {
        Credit::new(INITIAL_CREDIT)
    }
}

impl Credit {
    pub fn new(records: usize) -> Credit {
        Credit { records, required: 1 }
    }

    pub fn add(&mut self, records: usize) {
        self.records = self.records.saturating_add(records);
    }

    /// Finds the earliest writes up to `upto` in `ranges`, each of which has its own start revision. Returns `None` if the credit is too
    /// small.
    pub fn look_up<'a>(
        &mut self,
        store: &Store,
        ranges: impl Iterator<Item = (&'a KeyRange, i64)>,
        upto: i64,
        limits: &WatchLimits,
    ) -> Option<Writes> {
        if self.records < self.required {
            return None;
        }
        // Raise the requirement now, in case the lookup runs out of credit. If the lookup succeeds, the caller starts a new `Credit`, which
        // resets the requirement.
        self.required = self.records.saturating_mul(2);

        // The budget is in index entries. Finding the start of a range costs as much as scanning one record.
        let mut budget = self.records.saturating_mul(ENTRIES_PER_RECORD).min(limits.lookup_entries);
        let mut all = Writes::new(upto, limits.catch_up_records);
        for (range, from) in ranges {
            budget = budget.checked_sub(ENTRIES_PER_RECORD)?;
            match store.lookups.find(range, from) {
                Some(shared) => all.merge(shared),
                None => all.merge(walk(store, range, from, Writes::new(all.upto, all.limit), &mut budget)?),
            }
        }
        all.trim();
        Some(all)
    }
}

/// The earliest writes of some keys.
#[derive(Clone, Debug)]
pub(super) struct Writes {
    /// Ascending and distinct, once the lookup has ended.
    pub revisions: Vec<Revision>,
    /// The revision up to which the list is complete.
    pub upto: i64,
    /// The length at which the list is cut. The writes of one transaction share a *main* revision, and the cut never separates them, so the
    /// list may be longer.
    limit: usize,
    /// The length after the last trim.
    trimmed: usize,
}

impl Writes {
    fn new(upto: i64, limit: usize) -> Writes {
        Writes { revisions: Vec::new(), upto, limit: limit.max(1), trimmed: 0 }
    }

    /// Adds revisions from `ascending`, up to `upto`. If this call alone adds more than `limit`, it lowers `upto` to the main revision of
    /// the first one beyond the limit, because `trim` would drop all later ones anyway.
    fn extend(&mut self, ascending: impl Iterator<Item = Revision>) {
        for (before, revision) in ascending.enumerate() {
            if revision.main > self.upto {
                break;
            }
            self.revisions.push(revision);
            // `before` is the number of revisions that this call has added before this one.
            if before == self.limit {
                self.upto = revision.main;
            }
        }
    }

    fn merge(&mut self, other: Writes) {
        self.upto = self.upto.min(other.upto);
        self.extend(other.revisions.into_iter());
        self.trim_if_doubled();
    }

    /// Trims once the list is more than twice as long as both `limit` and its length after the last trim, so that sorting stays rare.
    fn trim_if_doubled(&mut self) {
        if self.revisions.len() / 2 > self.trimmed.max(self.limit) {
            self.trim();
        }
    }

    /// Sorts the list, and drops the revisions beyond its limit.
    fn trim(&mut self) {
        self.revisions.sort_unstable();
        self.revisions.dedup();
        if self.revisions.len() > self.limit {
            self.upto = self.upto.min(self.revisions[self.limit - 1].main);
        }
        self.trimmed = self.revisions.partition_point(|revision| revision.main <= self.upto);
        self.revisions.truncate(self.trimmed);
    }
}

/// Collects the writes of one range from revision `from` on, and charges `budget` for each entry. Returns `None` if the budget runs out.
fn walk(store: &Store, range: &KeyRange, from: i64, mut writes: Writes, budget: &mut usize) -> Option<Writes> {
    let Some((start, end)) = range.span() else {
        // The range is a single key. The caller's charge for the start of the range covers it.
        if let Some(entry) = store.state().index.get(range.start()) {
            writes.extend(entry.writes_since(from));
        }
        return Some(writes);
    };
    // Give up early if the live keys alone exceed the budget. The walk also visits deleted keys, so it may still run out.
    if store.state().index.count_live(start, end) > *budget {
        return None;
    }

    // Release the store's lock after every `STEP_KEYS` entries and revisions, so that writers do not wait long.
    let initial_budget = *budget;
    let mut cursor = Some(start.to_vec());
    while let Some(first) = cursor.take() {
        let state = store.state();
        let found_before = writes.revisions.len();
        for (visited, (key, entry)) in state.index.range(&first, end).enumerate() {
            if visited + writes.revisions.len() - found_before >= STEP_KEYS {
                cursor = Some(key.to_vec());
                break;
            }
            *budget = budget.checked_sub(1)?;
            writes.extend(entry.writes_since(from));
        }
        drop(state);
        writes.trim_if_doubled();
    }

    writes.trim();
    // Share the result only if the walk, together with finding the start of the range, cost more than a stream's initial credit covers.
    if initial_budget - *budget + ENTRIES_PER_RECORD > INITIAL_CREDIT * ENTRIES_PER_RECORD {
        store.lookups.share(range, from, &writes);
    }
    Some(writes)
}

/// The results of a store's last expensive lookups, for other streams that watch the same range.
#[derive(Default)]
pub(crate) struct SharedLookups(Mutex<VecDeque<SharedLookup>>);

struct SharedLookup {
    range: KeyRange,
    from: i64,
    writes: Writes,
}

impl SharedLookups {
    /// The writes of a range from revision `from` on, as far as an earlier lookup has found them. Uses the newest result for the same range
    /// whose revisions span `from`.
    fn find(&self, range: &KeyRange, from: i64) -> Option<Writes> {
        let lookups = lock(&self.0);
        let shared = lookups.iter().rev().find(|shared| (shared.from..=shared.writes.upto).contains(&from) && shared.range == *range)?;
        let mut writes = shared.writes.clone();
        writes.revisions.retain(|revision| revision.main >= from);
        Some(writes)
    }

    fn share(&self, range: &KeyRange, from: i64, writes: &Writes) {
        if writes.revisions.len() <= SHARED_REVISIONS_MAX
            && let Some(range) = KeyRange::copied(range.start(), range.end())
        {
            let mut lookups = lock(&self.0);
            if lookups.len() == SHARED_MAX {
                lookups.pop_front();
            }
            lookups.push_back(SharedLookup { range, from, writes: writes.clone() });
        }
    }
}
