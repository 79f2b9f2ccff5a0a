//! The invariants of the store, for tests.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::tree::Bound;
use super::{Store, leased_keys};
use crate::proto::EncodedKv;
use crate::storage::Revision;
use crate::util::sync::lock;

impl Store {
    /// All keys that are attached to a lease, each with the id of its lease.
    pub fn attached(&self) -> Vec<(Bytes, i64)> {
        leased_keys(&self.state().index).collect()
    }

    /// Checks the invariants of the [store](super) against a scan of the whole history. Holds the state lock throughout.
    pub fn check(&self) -> Result<(), String> {
        let compaction = lock(&self.compaction);
        let state = self.state();
        if state.compacted > state.revision {
            return Err(format!("compacted {} above revision {}", state.compacted, state.revision));
        }

        // List every revision in the index, with its key and whether it is a tombstone.
        state.index.check_invariants();
        let mut indexed = BTreeMap::new();
        for (key, entry) in state.index.range(&[], Bound::Unbounded) {
            entry.check().map_err(|defect| format!("key {:02x?}: {defect}", key.to_vec()))?;
            for (revision, tombstone) in entry.revisions() {
                if indexed.insert(revision, (key.to_vec(), tombstone)).is_some() {
                    return Err(format!("revision {revision:?} is indexed under two keys"));
                }
            }
        }

        // Build the same list from the history.
        let mut stored = BTreeMap::new();
        let scanned = self.history.scan(Revision::default(), Revision { main: i64::MAX, sub: 0 }, &mut |revision, record| {
            let kv = EncodedKv::from_encoded(record.bytes.clone()).decode().map_err(|_| self.history.missing(revision))?;
            stored.insert(revision, (kv.key.to_vec(), record.tombstone));
            Ok(true)
        });
        scanned.map_err(|err| err.to_string())?;
        // An unfinished compaction has already removed these revisions from the index.
        for revision in compaction.pass.iter().flat_map(|pass| &pass.dying) {
            if stored.remove(revision).is_none() {
                return Err(format!("revision {revision:?} is due to be marked dead, but is missing from the history"));
            }
        }

        if indexed != stored {
            let only: Vec<_> = indexed.iter().filter(|entry| stored.get(entry.0) != Some(entry.1)).take(3).collect();
            let other: Vec<_> = stored.iter().filter(|entry| indexed.get(entry.0) != Some(entry.1)).take(3).collect();
            return Err(format!("only in the index: {only:?}; only in the history: {other:?}"));
        }
        Ok(())
    }
}
