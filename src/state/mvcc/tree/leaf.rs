//! A leaf of the [B+ tree](super): up to 64 entries, with packed keys and an array of values. One bit per entry says whether the entry is
//! *live*. The tree counts its live entries; in the store's index, they are the keys that are not deleted.

use super::Weighted;
use super::keys::Keys;

/// The number of slots by which a leaf's value array grows when it is full. It is small because a value takes far more memory than the rest
/// of its entry; the cost is a reallocation of at most 64 values every few insertions.
const VALUES_STEP: usize = 4;

/// Means "no leaf" in the links between leaves.
pub(super) const NONE: u32 = u32::MAX;

pub(super) struct Leaf<V> {
    pub(super) keys: Keys,
    /// Bit `i` = `values[i].live()`; the bits above are zero.
    pub(super) live: u64,
    pub(super) values: Vec<V>,
    pub(super) prev: u32,
    pub(super) next: u32,
}

impl<V: Weighted> Leaf<V> {
    pub(super) fn new(keys: Keys, values: Vec<V>, live: u64) -> Leaf<V> {
        Leaf { keys, live, values, prev: NONE, next: NONE }
    }

    fn one(key: &[u8], value: V) -> Leaf<V> {
        let mut values = Vec::with_capacity(VALUES_STEP);
        let live = u64::from(value.live());
        values.push(value);
        Leaf::new(Keys::one(key), values, live)
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    pub(super) fn live_count(&self) -> usize {
        self.live.count_ones() as usize
    }

    /// The number of live entries before position `i`, which may be the end.
    pub(super) fn live_before(&self, i: usize) -> usize {
        let below = 1u64.checked_shl(i as u32).map_or(u64::MAX, |bit| bit - 1);
        (self.live & below).count_ones() as usize
    }

    /// Inserts the value of a key that is already at position `i`.
    pub(super) fn insert_value(&mut self, i: usize, value: V) {
        if self.values.len() == self.values.capacity() {
            self.values.reserve_exact(VALUES_STEP);
        }
        // Keep the bits below `i`, insert the new bit, and move the other bits up.
        let below = (1u64 << i) - 1;
        self.live = (self.live & below) | u64::from(value.live()) << i | (self.live & !below) << 1;
        self.values.insert(i, value);
    }

    pub(super) fn remove(&mut self, i: usize) -> V {
        self.keys.remove(i);
        // Keep the bits below `i`, and move the bits above it down.
        let below = (1u64 << i) - 1;
        self.live = (self.live & below) | (self.live >> 1 & !below);
        let value = self.values.remove(i);
        if self.values.capacity() - self.values.len() > 2 * VALUES_STEP {
            self.values.shrink_to(self.values.len() + VALUES_STEP);
        }
        value
    }

    /// Keeps the entries before `cut` and returns the remaining entries.
    fn split_off(&mut self, cut: usize) -> Leaf<V> {
        let right = Leaf::new(self.keys.split_off(cut), self.values.split_off(cut), self.live >> cut);
        self.values.shrink_to(cut + VALUES_STEP);
        self.live &= (1 << cut) - 1;
        right
    }

    /// Inserts an entry into a leaf that has no room for it. Normally the leaf is split in two. Otherwise the entry gets a leaf of its own,
    /// before or after the old entries; a very long key may also get one between them, which makes three parts. `self` keeps the first
    /// part; the other parts are returned in order, for the caller to link into the chain of leaves.
    pub(super) fn insert_divided(&mut self, i: usize, key: &[u8], value: V) -> Vec<Leaf<V>> {
        // A key at either end of the tree starts a new leaf and leaves the full leaf intact, because further keys will probably arrive in
        // the same order. A key that lacks the common prefix of the leaf's keys also gets a leaf of its own: it would shorten that prefix,
        // which saves memory by being stored only once.
        let is_last_in_tree = i == self.len() && self.next == NONE;
        let is_first_in_tree = i == 0 && self.prev == NONE;
        let gets_own_leaf = is_last_in_tree || is_first_in_tree || self.keys.is_outside(key);
        if !gets_own_leaf && let Some(cut) = self.keys.cut_for(i, key) {
            let mut right = self.split_off(cut);
            let (side, i) = if i <= cut { (self, i) } else { (&mut right, i - cut) };
            let fits = side.keys.try_insert(i, key);
            assert!(fits, "key of {} bytes does not fit in a leaf with {} others", key.len(), side.len());
            side.insert_value(i, value);
            return vec![right];
        }

        // The key gets a leaf of its own: after, between or before the old entries. This also covers a key that fits into neither half.
        let one = Leaf::one(key, value);
        if i == self.len() {
            return vec![one];
        }
        if i > 0 {
            let tail = self.split_off(i);
            return vec![one, tail];
        }
        // The new key comes first, so it takes this leaf's place in the chain, and the old entries move to a new leaf.
        let tail = std::mem::replace(self, one);
        self.prev = tail.prev;
        self.next = tail.next;
        vec![tail]
    }
}
