//! An in-memory [`Store`] that replicates a subset of another store's keys, with their original revisions.
//!
//! A *mirror*, which is a client's local copy of some keys, keeps its data in a replica. The replica starts from a [listing](loader), which
//! has the keys and their values at one revision, and is treated as compacted at the listing's revision. It then applies the events of the
//! source store. Its history has gaps at the revisions that wrote only other keys. Ranges and watches work on a replica as they do on a
//! member's store. A read of a single key tries a [hash table](current) first.
//!
//! # Invariants
//! - A replica has a memory limit. Its live key-value pairs may use all of it. The history and the hash table may each use half of the
//!   remainder, but the history is always allowed `HISTORY_BYTES_MIN`.
//! - One task at a time [applies](Replica::apply) changes. [`tidy`](Replica::tidy) may run concurrently, on another thread.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, RwLock};

use bytes::Bytes;

use super::index::Meta;
use super::watch::{Session, WatchHub};
use super::{Committed, Event, Pin, Store, deleted, write_entry};
use crate::error::Result;
use crate::proto::{EncodedKv, KeyValue};
use crate::storage::{Record, Revision};
use crate::util::sync::{lock, write};

mod current;
mod loader;

use current::CurrentPairs;
pub(crate) use loader::ReplicaLoader;

/// Limits on the history that is kept for watches and for reads at old revisions. When the history exceeds either limit, it is compacted
/// until it is within half of both limits.
const HISTORY_REVISIONS_MAX: usize = 20_000;
const HISTORY_BYTES_MAX: usize = 64 << 20;

/// The limit on the history of a replica that has no room to spare.
const HISTORY_BYTES_MIN: usize = 4 << 20;

/// The memory overhead per pair, in addition to its key and value: its metadata, its entries in the index and in a block, and its
/// entry in a listing that is being loaded.
const KEY_OVERHEAD_BYTES: usize = 160;

/// The number of bytes of history blocks that one step of [`Replica::tidy`] rewrites.
const COLLECT_BYTES: usize = 4 << 20;

/// The memory of a pair, for [`Replica::bytes`]. The key is both in the index and in the history, and allocators waste up to an eighth.
pub(crate) fn size_of_pair(kv: &KeyValue) -> usize {
    (2 * kv.key.len() + kv.value.len() + KEY_OVERHEAD_BYTES) * 9 / 8
}

pub(crate) struct Replica {
    store: Arc<Store>,
    hub: Arc<WatchHub>,
    /// The hash table for reads of a single key. It is locked for writing while a revision is applied to the store.
    current: RwLock<CurrentPairs>,
    sizes: Mutex<Sizes>,
}

#[derive(Default)]
struct Sizes {
    /// The total size of the pairs at the newest revision.
    live: usize,
    /// The limit on `live`, which the replica's owner enforces.
    limit: usize,
    /// The revisions since the last compaction, each with the size of the pairs that it has superseded.
    history: VecDeque<(i64, usize)>,
    /// The sum of the sizes in `history`.
    superseded: usize,
}

impl Replica {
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

    /// The value that [`bytes`](Self::bytes) would have after one revision's changes. A change with version 0 is a deletion.
    ///
    /// # Errors
    /// Fails only if the in-memory history has a bug.
    pub fn bytes_after(&self, changes: &[KeyValue]) -> Result<usize> {
        let mut bytes = self.bytes() + changes.iter().filter(|kv| kv.version > 0).map(size_of_pair).sum::<usize>();
        for change in changes {
            // Subtract the pair that the change replaces or deletes. Revision 0 means the newest.
            let old = self.store.get(&change.key, 0)?;
            bytes = bytes.saturating_sub(old.and_then(|kv| kv.decode().ok()).map_or(0, |kv| size_of_pair(&kv)));
        }
        Ok(bytes)
    }

    /// Applies all changes of one revision. A change with version 0 is a deletion. A revision that is not newer than the replica's revision
    /// is ignored.
    ///
    /// # Errors
    /// Fails only if the in-memory history has a bug.
    pub fn apply(&self, changes: &[KeyValue]) -> Result<()> {
        let Some(revision) = changes.first().map(|kv| kv.mod_revision).filter(|at| *at > self.store.revision()) else { return Ok(()) };

        // `superseded` is the size that this revision adds to the history: the replaced or deleted pairs, and the tombstones. It equals the
        // pairs that were live, plus all changes, minus the pairs that are live afterwards.
        let live = self.bytes_after(changes)?;
        let mut sizes = lock(&self.sizes);
        let superseded = (sizes.live + changes.iter().map(size_of_pair).sum::<usize>()).saturating_sub(live);
        sizes.live = live;
        let spare = sizes.spare_share();
        drop(sizes);

        // Hold the table's lock until the store has the revision too, so that `get_quickly` returns a pair and a revision that match.
        let mut current = write(&self.current);
        current.set_limit(spare);
        changes.iter().for_each(|change| current.apply(change));
        let events = self.store.replay(changes);
        drop(current);

        self.hub.publish(&Committed { revision, events, has_dropped_events: false, leases: Vec::new() });
        let mut sizes = lock(&self.sizes);
        sizes.superseded += superseded;
        sizes.history.push_back((revision, superseded));
        Ok(())
    }

    /// Advances the replica to `revision`. The replicated keys must have no unapplied changes up to that revision.
    pub fn advance(&self, revision: i64) {
        if revision > self.store.revision() {
            write(&self.store.state).revision = revision;
            self.hub.publish(&Committed { revision, events: Vec::new(), has_dropped_events: false, leases: Vec::new() });
        }
    }

    pub fn watch(&self) -> Session {
        Session::new(self.hub.clone(), self.store.clone())
    }

    /// Removes old history, and packs new records into blocks. The cost is proportional to the number of keys.
    ///
    /// # Errors
    /// Fails only if the in-memory history has a bug.
    pub fn tidy(&self) -> Result<()> {
        let compacted = lock(&self.sizes).trim();
        compacted.map(|revision| self.store.compact(revision)).transpose()?;
        while self.store.compact_step()?.is_some() {}
        // The backend is in memory. Here `sync` packs new records into blocks, and `collect` rewrites the blocks that are mostly dead.
        self.store.history.sync()?;
        while self.store.history.collect(COLLECT_BYTES)? {}
        self.store.history.sync().map(drop)
    }
}

impl Sizes {
    /// Half of the room that the live pairs leave below the limit. The history and the hash table may each use this much.
    fn spare_share(&self) -> usize {
        self.limit.saturating_sub(self.live) / 2
    }

    /// If the history is too long, removes its oldest revisions from `history` and `superseded`, and returns the revision at which to
    /// compact the store.
    fn trim(&mut self) -> Option<i64> {
        let bytes_max = self.spare_share().clamp(HISTORY_BYTES_MIN, HISTORY_BYTES_MAX);
        let exceeds =
            |sizes: &Sizes, divisor| sizes.history.len() > HISTORY_REVISIONS_MAX / divisor || sizes.superseded > bytes_max / divisor;
        // Trimming starts when a full limit is exceeded (divisor 1), and then continues down to half of the limits (divisor 2).
        let mut compacted = None;
        while exceeds(self, if compacted.is_some() { 2 } else { 1 }) {
            let (revision, bytes) = self.history.pop_front()?;
            compacted = Some(revision);
            self.superseded -= bytes;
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

    fn listed(kvs: Vec<KeyValue>, bytes_max: usize) -> Replica {
        let mut loader = ReplicaLoader::new(bytes_max).unwrap();
        loader.add(kvs).unwrap();
        loader.finish(9).unwrap()
    }

    #[test]
    fn replica_near_its_limit_keeps_little_history_and_no_hash_table() {
        let value = Bytes::from(vec![7; 1 << 20]);
        let large = put("a", 10, value.clone());
        let small = put("b", 5, "kept".into());
        let replica = listed(vec![small.clone()], size_of_pair(&large) + size_of_pair(&small));
        assert!(replica.get_quickly(b"b").is_some());
        for revision in 10..20 {
            replica.apply(&[put("a", revision, value.clone())]).unwrap();
            replica.tidy().unwrap();
            assert!(replica.store.history.live_bytes() < (HISTORY_BYTES_MIN + 2 * value.len()) as u64);
        }
        assert!(replica.get_quickly(b"b").is_none());
    }

    #[test]
    fn quick_reads_are_never_stale() {
        let replica = listed(vec![put("a", 2, "listed".into())], usize::MAX);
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
        let replica = listed(vec![put("a", 2, "old".into()), put("b", 5, "kept".into())], usize::MAX);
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
