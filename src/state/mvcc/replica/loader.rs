//! Builds a [`Replica`] from a *listing*, which is all its key-value pairs as of one revision. The caller [adds](ReplicaLoader::add) the
//! pages of the listing, has them [sorted](ReplicaLoader::sort), stores the pairs in short [steps](ReplicaLoader::step), and then calls
//! [`finish`](ReplicaLoader::finish). The pairs are never held in memory twice.
//!
//! A listing is sorted by key, and a history by revision, so all pairs have to arrive before the first is stored. Until then each is kept
//! in its own allocation, which is freed when the pair moves into the history. Call [`ReplicaLoader::add`] and [`ReplicaLoader::step`] on
//! the same thread if possible: allocators reuse freed memory mostly for the thread that had allocated it.

use std::cmp::Reverse;
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;
use prost::Message;

use super::current::CurrentPairs;
use super::{Replica, Sizes, size_of_pair};
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::state::mvcc::Store;
use crate::state::mvcc::watch::WatchHub;
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::util::sync::{lock, write};

/// The size of the pairs that one step stores. A step takes about a millisecond.
const STEP_BYTES: usize = 256 << 10;

pub(crate) struct ReplicaLoader {
    /// The revision and the encoding of each pair that is not stored yet. Once sorted, the oldest is last.
    pairs: Vec<(i64, Box<[u8]>)>,
    is_sorted: bool,
    store: Store,
    current: CurrentPairs,
    sizes: Sizes,
}

impl ReplicaLoader {
    /// `bytes_max` limits the size of the replica's current pairs. The replica's history, and its hash table of the current pairs, may each
    /// use half of the room that remains.
    ///
    /// # Errors
    /// Fails only if the in-memory history has a bug.
    pub fn new(bytes_max: usize) -> Result<ReplicaLoader> {
        // The cache shares its blocks with the backend, so it need not be limited.
        let options = HistoryOptions { cache_bytes: usize::MAX / 2, ..HistoryOptions::default() };
        let (mut store, _) = Store::open(Arc::new(Mem::new()), options, &mut |_, _| ())?;
        // Compactions up to `restored` are not hashed. Skip them all, because no member compares hashes with this store.
        store.restored = i64::MAX;
        let sizes = Sizes { limit: bytes_max, ..Sizes::default() };
        Ok(ReplicaLoader { pairs: Vec::new(), is_sorted: false, store, current: CurrentPairs::default(), sizes })
    }

    /// Adds a page of the listing. All pages precede the first step.
    ///
    /// # Errors
    /// `MirrorTooLarge`.
    pub fn add(&mut self, mut page: Vec<KeyValue>) -> Result<()> {
        self.sizes.live += page.iter().map(size_of_pair).sum::<usize>();
        if self.sizes.live > self.sizes.limit {
            return Err(Error::MirrorTooLarge { limit: self.sizes.limit });
        }
        // Allocate the pairs in the order in which the steps will free them, so that the freed memory merges into space for the history's
        // blocks.
        page.sort_unstable_by_key(|kv| kv.mod_revision);
        self.pairs.extend(page.iter().map(|kv| (kv.mod_revision, kv.encode_to_vec().into())));
        Ok(())
    }

    /// Sorts the pairs by revision, and sets the hash table's limit. This takes long for a large listing, and may run on any thread. If the
    /// caller skips it, the first step sorts.
    pub fn sort(&mut self) {
        if !std::mem::replace(&mut self.is_sorted, true) {
            self.pairs.sort_unstable_by_key(|(revision, _)| Reverse(*revision));
            self.current.set_limit(self.sizes.spare_share());
        }
    }

    /// Stores the next revisions, and returns whether any are left.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn step(&mut self) -> Result<bool> {
        self.sort();
        let mut bytes = 0;
        while bytes < STEP_BYTES
            && let Some(&(revision, _)) = self.pairs.last()
        {
            let mut changes = Vec::new();
            while let Some((_, encoded)) = self.pairs.pop_if(|(next, _)| *next == revision) {
                let kv = KeyValue::decode(Bytes::from(encoded)).map_err(Error::failed)?;
                bytes += size_of_pair(&kv);
                self.current.insert(&kv);
                changes.push(kv);
            }
            self.store.replay(&changes);
        }
        // Pack the new records into blocks.
        self.store.history.sync()?;
        Ok(!self.pairs.is_empty())
    }

    /// Runs the remaining steps. `revision` is that of the listing.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn finish(mut self, revision: i64) -> Result<Replica> {
        while self.step()? {}
        let ReplicaLoader { store, current, sizes, .. } = self;

        // The replica has no history before the listing, so record a completed compaction at the listing's revision.
        let mut state = write(&store.state);
        state.revision = revision;
        state.compacted = revision;
        drop(state);
        lock(&store.compaction).done = revision;
        let hub = Arc::new(WatchHub::new(revision, Arc::default()));
        Ok(Replica { store: Arc::new(store), hub, current: RwLock::new(current), sizes: Mutex::new(sizes) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pairs whose revisions are not in the order of their keys.
    fn pairs() -> Vec<KeyValue> {
        let pair = |number: i64| {
            let revision = 2 + number * 7 % 500;
            let key = format!("key {number:04}").into();
            KeyValue { key, value: vec![7; 300].into(), create_revision: revision, mod_revision: revision, version: 1, lease: 0 }
        };
        (0..2000).map(pair).collect()
    }

    fn load(bytes_max: usize) -> Result<Replica> {
        let mut loader = ReplicaLoader::new(bytes_max)?;
        pairs().chunks(300).try_for_each(|page| loader.add(page.to_vec()))?;
        loader.finish(600)
    }

    #[test]
    fn replica_has_every_pair_and_a_hash_table_only_within_its_limit() {
        let bytes = pairs().iter().map(size_of_pair).sum();
        for (bytes_max, has_table) in [(bytes, false), (usize::MAX, true)] {
            let replica = load(bytes_max).unwrap();
            assert_eq!(replica.bytes(), bytes);
            assert_eq!(replica.store().revision(), 600);
            for kv in pairs() {
                assert_eq!(replica.get_quickly(&kv.key).is_some(), has_table);
                assert_eq!(replica.store().get(&kv.key, 0).unwrap().unwrap().decode().unwrap(), kv);
            }
        }
        assert!(matches!(load(bytes - 1), Err(Error::MirrorTooLarge { .. })));
    }
}
