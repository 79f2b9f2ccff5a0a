//! The cache of large records. A record that is too large for a block is stored in separate chunks of 16 KiB. The block cache therefore
//! does not hold it, and reading it costs one backend read per chunk.
//!
//! Records are immutable, so entries never need invalidation. Eviction uses the second-chance algorithm: the oldest entry is evicted unless
//! it was read since it was queued.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::storage::Revision;

/// A size-bounded cache of large records, keyed by revision.
#[derive(Default)]
pub(super) struct LargeRecords {
    records: BTreeMap<Revision, CachedRecord>,
    /// The cached revisions, in insertion order.
    ring: VecDeque<Revision>,
    bytes: usize,
    capacity: usize,
}

struct CachedRecord {
    bytes: Bytes,
    used: bool,
}

impl LargeRecords {
    /// An empty cache of at most `capacity` bytes.
    pub fn new(capacity: usize) -> Self {
        LargeRecords { capacity, ..LargeRecords::default() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    pub fn get(&mut self, rev: Revision) -> Option<Bytes> {
        let cached = self.records.get_mut(&rev)?;
        cached.used = true;
        Some(cached.bytes.clone())
    }

    /// Caches a record, unless it is larger than half the capacity.
    pub fn insert(&mut self, rev: Revision, bytes: Bytes) {
        if bytes.len() > self.capacity / 2 || self.records.contains_key(&rev) {
            return;
        }
        self.bytes += bytes.len();
        self.records.insert(rev, CachedRecord { bytes, used: false });
        self.ring.push_back(rev);
        while self.bytes > self.capacity
            && let Some(oldest) = self.ring.pop_front()
        {
            if self.records.get_mut(&oldest).is_some_and(|cached| std::mem::take(&mut cached.used)) {
                self.ring.push_back(oldest);
            } else if let Some(evicted) = self.records.remove(&oldest) {
                self.bytes -= evicted.bytes.len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_read_records_survive_eviction() {
        let mut cache = LargeRecords::new(1000);
        let rev = |main| Revision { main, sub: 0 };
        let record = Bytes::from(vec![7; 300]);
        for main in 1..=3 {
            cache.insert(rev(main), record.clone());
        }
        assert_eq!((cache.get(rev(1)), cache.bytes()), (Some(record.clone()), 900));
        cache.insert(rev(4), record.clone());
        cache.insert(rev(4), record.clone());
        assert_eq!([1, 2, 3, 4].map(|main| cache.get(rev(main)).is_some()), [true, false, true, true]);
        cache.insert(rev(5), Bytes::from(vec![7; 501]));
        assert_eq!((cache.get(rev(5)), cache.bytes(), cache.ring.len()), (None, 900, 3));
    }
}
