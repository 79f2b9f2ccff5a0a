//! An in-memory [`Store`] that replicates a subset of another store's keys, with their original revisions.
//!
//! A replica starts from a listing of the keys, and is treated as compacted at the listing's revision. It then applies the events of the
//! source store. Its history has gaps at the revisions that wrote only other keys. Ranges and watches work on a replica as they do on a
//! member's store. Reads of a single key try a [hash table](current) first.
//!
//! # Invariants
//! - One task at a time [applies](Replica::apply) changes. [`tidy`](Replica::tidy) may run concurrently, on another thread.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;

use super::index::Meta;
use super::watch::{Session, WatchHub};
use super::{Committed, Event, Pin, Store, deleted, write_entry};
use crate::error::Result;
use crate::proto::{EncodedKv, KeyValue};
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::storage::{Record, Revision};
use crate::util::sync::{lock, write};

mod current;

use current::CurrentPairs;

/// Limits on the history that is kept for watches and for reads at old revisions. When the history exceeds either limit, it is compacted
/// until it is within half of both limits.
const HISTORY_REVISIONS_MAX: usize = 20_000;
const HISTORY_BYTES_MAX: usize = 64 << 20;

/// The memory overhead per pair, in addition to its key and value: its metadata, and its entries in the index and in a block.
const KEY_OVERHEAD_BYTES: usize = 100;

/// The number of bytes of history blocks that one step of [`Replica::tidy`] rewrites.
const COLLECT_BYTES: usize = 4 << 20;

/// The size of a pair, for [`Replica::bytes`].
pub(crate) fn size_of_pair(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + KEY_OVERHEAD_BYTES
}

pub(crate) struct Replica {
    store: Arc<Store>,
    hub: Arc<WatchHub>,
    /// Locked for writing while a revision is applied to the store.
    current: RwLock<CurrentPairs>,
    sizes: Mutex<Sizes>,
}

#[derive(Default)]
struct Sizes {
    /// The total size of the pairs at the newest revision.
    live: usize,
    /// The revisions since the last compaction, each with the size of the pairs that it has superseded.
    history: VecDeque<(i64, usize)>,
    superseded: usize,
}

impl Replica {
    /// Creates a replica from `kvs`, the pairs that exist at `revision`.
    ///
    /// # Errors
    /// Fails only if the in-memory history has a bug.
    pub fn new(revision: i64, mut kvs: Vec<KeyValue>) -> Result<Replica> {
        // The cache shares its blocks with the backend, so it need not be limited.
        let options = HistoryOptions { cache_bytes: usize::MAX / 2, log_barrier: None };
        let (mut store, _) = Store::open(Arc::new(Mem::new()), options, &mut |_, _| ())?;
        // No other member compares hashes with this store, so compactions skip hashing.
        store.restored = i64::MAX;
        let live = kvs.iter().map(size_of_pair).sum();
        let current = RwLock::new(CurrentPairs::new(&kvs));
        kvs.sort_by_key(|kv| kv.mod_revision);
        for pairs in kvs.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            store.replay(pairs);
        }
        drop(kvs);
        let mut state = write(&store.state);
        (state.revision, state.compacted) = (revision, revision);
        drop(state);
        lock(&store.compaction).done = revision;
        store.history.sync()?;
        let hub = Arc::new(WatchHub::new(revision, Arc::default()));
        let sizes = Mutex::new(Sizes { live, ..Sizes::default() });
        Ok(Replica { store: Arc::new(store), hub, current, sizes })
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Returns a key's current pair and the replica's revision, without waiting for a change that is being applied. `None` means that the
    /// caller must read the [store](Self::store) instead.
    pub fn get_quickly(&self, key: &[u8]) -> Option<(KeyValue, i64)> {
        let current = self.current.try_read().ok()?;
        Some((current.get(key)?, self.store.revision()))
    }

    /// The memory used by the pairs at the newest revision, in bytes.
    pub fn bytes(&self) -> usize {
        lock(&self.sizes).live
    }

    /// The value that [`bytes`](Self::bytes) would have after one revision's changes.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn bytes_after(&self, changes: &[KeyValue]) -> Result<usize> {
        let mut bytes = self.bytes() + changes.iter().filter(|kv| kv.version > 0).map(size_of_pair).sum::<usize>();
        for change in changes {
            let old = self.store.get(&change.key, 0)?;
            bytes = bytes.saturating_sub(old.and_then(|kv| kv.decode().ok()).map_or(0, |kv| size_of_pair(&kv)));
        }
        Ok(bytes)
    }

    /// Applies all changes of one revision. A change with version 0 is a deletion. A revision that is not newer than the replica's revision
    /// is ignored.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn apply(&self, changes: &[KeyValue]) -> Result<()> {
        let Some(revision) = changes.first().map(|kv| kv.mod_revision).filter(|at| *at > self.store.revision()) else { return Ok(()) };
        let live = self.bytes_after(changes)?;
        let mut current = write(&self.current);
        changes.iter().for_each(|change| current.apply(change));
        let events = self.store.replay(changes);
        drop(current);
        self.hub.publish(&Committed { revision, events, leases: Vec::new() });
        let mut sizes = lock(&self.sizes);
        let superseded = (sizes.live + changes.iter().map(size_of_pair).sum::<usize>()).saturating_sub(live);
        (sizes.live, sizes.superseded) = (live, sizes.superseded + superseded);
        sizes.history.push_back((revision, superseded));
        Ok(())
    }

    /// Advances the replica to `revision`. The replicated keys must have no unapplied changes up to that revision.
    pub fn advance(&self, revision: i64) {
        if revision > self.store.revision() {
            write(&self.store.state).revision = revision;
            self.hub.publish(&Committed { revision, events: Vec::new(), leases: Vec::new() });
        }
    }

    pub fn watch(&self) -> Session {
        Session::new(self.hub.clone(), self.store.clone())
    }

    /// Removes old history, and packs new records into blocks. The cost is proportional to the number of keys.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn tidy(&self) -> Result<()> {
        let compacted = lock(&self.sizes).trim();
        compacted.map(|revision| self.store.compact(revision)).transpose()?;
        while self.store.compact_step()?.is_some() {}
        self.store.history.sync()?;
        while self.store.history.collect(COLLECT_BYTES)? {}
        self.store.history.sync().map(drop)
    }
}

impl Sizes {
    /// Returns the revision to compact at, if the history is too long.
    fn trim(&mut self) -> Option<i64> {
        let exceeds = |sizes: &Sizes, divisor| {
            sizes.history.len() > HISTORY_REVISIONS_MAX / divisor || sizes.superseded > HISTORY_BYTES_MAX / divisor
        };
        let mut compacted = None;
        while exceeds(self, if compacted.is_some() { 2 } else { 1 }) {
            let (revision, bytes) = self.history.pop_front()?;
            (compacted, self.superseded) = (Some(revision), self.superseded - bytes);
        }
        compacted
    }
}

impl Store {
    /// Writes the changes of one revision, keeping their original metadata, and returns their events.
    fn replay(&self, changes: &[KeyValue]) -> Vec<Event> {
        let encode = |(sub, kv): (u32, &KeyValue)| {
            let revision = Revision { main: kv.mod_revision, sub };
            let delete = kv.version == 0;
            let encoded = if delete { deleted(&kv.key, kv.mod_revision) } else { EncodedKv::encode(kv) };
            Event { key: kv.key.clone(), revision, delete, kv: encoded }
        };
        let events: Vec<Event> = (0..).zip(changes).map(encode).collect();
        for event in &events {
            self.history.append(event.revision, Record { bytes: event.kv.to_bytes(), tombstone: event.delete });
        }
        let mut state = write(&self.state);
        for (event, kv) in events.iter().zip(changes) {
            let meta = (!event.delete).then_some(Meta { created: kv.create_revision, version: kv.version, lease: kv.lease });
            state.index.update(&kv.key, |entry| write_entry(entry, event.revision, meta));
            state.revision = kv.mod_revision;
        }
        drop(state);
        self.history.commit(Bytes::new());
        events
    }
}

impl Pin {
    /// Visits the encoded changes after the pinned revision, up to and including `upto`. Only valid for a [`Replica`], whose tombstone
    /// records contain the revision of the deletion.
    ///
    /// # Errors
    /// Fails if a record cannot be read.
    pub fn changes_upto(&self, upto: i64, mut visit: impl FnMut(Bytes)) -> Result<()> {
        let [from, to] = [self.at(), upto].map(|revision| Revision { main: revision + 1, sub: 0 });
        self.store().history.scan(from, to, &mut |_, record| {
            visit(record.bytes.clone());
            Ok(true)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, revision: i64, value: Bytes) -> KeyValue {
        KeyValue { key: key.into(), create_revision: 2, mod_revision: revision, version: 1, value, lease: 0 }
    }

    #[test]
    fn quick_reads_are_never_stale() {
        let replica = Replica::new(9, vec![put("a", 2, "listed".into())]).unwrap();
        assert_eq!(replica.get_quickly(b"a"), Some((put("a", 2, "listed".into()), 9)));
        let deletion = KeyValue { key: "a".into(), mod_revision: 13, ..KeyValue::default() };
        let large = put("a", 11, vec![7; 1000].into());
        for (change, is_quick) in [(put("a", 10, "small".into()), true), (large, false), (put("a", 12, "".into()), true), (deletion, false)]
        {
            replica.apply(std::slice::from_ref(&change)).unwrap();
            assert_eq!(replica.get_quickly(b"a"), is_quick.then_some((change.clone(), change.mod_revision)));
        }
    }

    #[test]
    fn memory_stays_bounded_under_overwrites() {
        let replica = Replica::new(9, vec![put("a", 2, "old".into()), put("b", 5, "kept".into())]).unwrap();
        let value = Bytes::from(vec![7; 1 << 20]);
        for revision in (10..610).step_by(3) {
            replica.apply(&[put("a", revision, value.clone())]).unwrap();
            replica.tidy().unwrap();
            assert!(replica.store.history.live_bytes() < (HISTORY_BYTES_MAX + 2 * value.len()) as u64);
        }
        replica.apply(&[KeyValue { key: "a".into(), mod_revision: 700, ..KeyValue::default() }]).unwrap();
        assert_eq!(replica.bytes(), size_of_pair(&put("b", 5, "kept".into())));
        assert_eq!(replica.store.get(b"b", 0).unwrap().unwrap().decode().unwrap(), put("b", 5, "kept".into()));
        assert!(replica.store.get(b"a", 699).unwrap().is_some() && replica.store.get(b"a", 700).unwrap().is_none());
    }
}
