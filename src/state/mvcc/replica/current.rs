//! A hash table of current key-value pairs, for fast single-key reads of a [replica](super), the in-memory store behind a mirror. A read
//! through the index and the history causes about three times as many CPU cache misses.
//!
//! # Invariants
//! - Every pair in the table is up to date. A key that is not in the table may still exist in the store.
#![allow(clippy::disallowed_types, reason = "the table is never iterated")]

use std::borrow::Borrow;
use std::collections::HashSet;
use std::hash::{Hash, Hasher};

use bytes::Bytes;

use crate::proto::KeyValue;

/// Limits on the number of pairs and on the size of each pair, because the table holds copies. Pairs beyond these limits are left out.
const PAIRS_MAX: usize = 200_000;
const PAIR_BYTES_MAX: usize = 512;

/// The memory overhead per pair: its slot in a table that has just grown, and its allocations.
const PAIR_OVERHEAD_BYTES: usize = 240;

#[derive(Default)]
pub(super) struct CurrentPairs {
    pairs: HashSet<Pair>,
    bytes: usize,
    bytes_max: usize,
}

/// A table entry. Equality and hashing use only the key.
struct Pair {
    /// The key, followed by the value.
    bytes: Bytes,
    key_len: usize,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: i64,
}

impl CurrentPairs {
    /// Sets the limit on the table's memory. A table that exceeds it is emptied, and fills again with the pairs that change. The limit
    /// starts at 0, so a new table accepts nothing until this is called.
    pub fn set_limit(&mut self, bytes_max: usize) {
        if self.bytes > bytes_max {
            *self = CurrentPairs::default();
        }
        self.bytes_max = bytes_max;
    }

    pub fn get(&self, key: &[u8]) -> Option<KeyValue> {
        let &Pair { ref bytes, key_len, create_revision, mod_revision, version, lease } = self.pairs.get(key)?;
        Some(KeyValue { key: bytes.slice(..key_len), value: bytes.slice(key_len..), create_revision, mod_revision, version, lease })
    }

    /// Applies a change. A change with version 0 is a deletion.
    pub fn apply(&mut self, change: &KeyValue) {
        self.bytes -= self.pairs.take(&change.key[..]).map_or(0, |old| old.bytes.len() + PAIR_OVERHEAD_BYTES);
        if change.version > 0 {
            self.insert(change);
        }
    }

    /// Adds a pair whose key is not in the table, if it fits.
    pub fn insert(&mut self, kv: &KeyValue) {
        let &KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = kv;
        let len = key.len() + value.len();
        // Fill only three quarters of the limit, so that a small change of the limit does not empty the table.
        let has_room = self.pairs.len() < PAIRS_MAX && self.bytes + len + PAIR_OVERHEAD_BYTES <= self.bytes_max / 4 * 3;
        if has_room && len <= PAIR_BYTES_MAX {
            self.bytes += len + PAIR_OVERHEAD_BYTES;
            let bytes = [&key[..], value].concat().into();
            self.pairs.insert(Pair { bytes, key_len: key.len(), create_revision, mod_revision, version, lease });
        }
    }
}

impl Pair {
    fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }
}

impl Borrow<[u8]> for Pair {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl Hash for Pair {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

impl PartialEq for Pair {
    fn eq(&self, other: &Pair) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Pair {}
