//! An ordered map from byte strings to values that counts the live entries of a range in O(log n).
//!
//! # Design
//!
//! A B+ tree. A leaf holds up to 64 entries. It stores the keys packed without their common prefix (`keys`), the values in an array in the
//! same order, and one bit per entry that says whether the value is *live* ([`Weighted::live`]). For example, a key whose newest revision
//! is a deletion stays in the index but is not live. Inner nodes (`inner`) store a *separator* key between each two children, and the
//! number of live entries below each child. So the number of live entries before a key is a sum along one path, and the number in a range
//! is the difference of two such sums.
//!
//! Nodes are in two pools and refer to each other by index. Leaves also link to their neighbours, so an iterator steps from leaf to leaf
//! without visiting the inner nodes.
//!
//! In the store's index, each entry takes the key's bytes, a 48-byte value, and some overhead. The overhead is about 15 bytes if keys are
//! inserted in random order, and 9 bytes if they are inserted in ascending order. Where neighbours share a prefix, an entry can take less
//! than its key and value, because the prefix is stored once per leaf.
//!
//! # Example
//!
//! ```ignore
//! struct Revision { number: i64, deleted: bool }
//! impl Weighted for Revision {
//!     fn live(&self) -> bool { !self.deleted }
//! }
//!
//! let mut index = Tree::new();
//! for (number, key) in [(2, "pods/a"), (3, "pods/b"), (4, "services/a")] {
//!     index.insert(key.as_bytes(), Revision { number, deleted: false });
//! }
//! // One descent: find the entry, then modify, insert or remove it.
//! let previous = index.update(b"pods/a", |found| match found {
//!     Some(revision) => (Edit::Keep, Some(std::mem::replace(revision, Revision { number: 5, deleted: true }).number)),
//!     None => (Edit::Keep, None),
//! });
//! assert_eq!(previous, Some(2));
//! assert_eq!((index.len(), index.live()), (3, 2));
//! assert_eq!(index.count_live(b"pods/", Bound::Before(b"pods0")), 1);
//!
//! // A walk in steps: remember the last key, release the lock, resume at the next possible key.
//! let step = |last: &[u8]| index.range(&[last, b"\0"].concat(), Bound::Unbounded).next().map(|(key, _)| key.to_vec());
//! assert_eq!(step(b"pods/a").as_deref(), Some(&b"pods/b"[..]));
//! ```
//!
//! # Invariants (`Tree::check_invariants`)
//!
//! - Keys ascend strictly within a leaf and from leaf to leaf, and are between the separators above them.
//! - All leaves are at the same depth. No leaf is empty, unless it is the root.
//! - A bit of `Leaf::live` equals `Weighted::live` of its value; a count in an inner node equals the number of set bits in the leaves below
//!   that child.
//!
//! # Caveats
//!
//! - `live()` must depend on the value alone and change only through [`Tree::update`]; changing a value's liveness through a `Cell`
//!   corrupts the counts.
//! - Keys are not contiguous in memory, so an iterator yields [`TreeKey`], which can be copied to a byte string.
//! - The pool reuses the memory of removed nodes for new nodes, and shrinks only when the tree becomes empty.
//! - A leaf with few entries is merged with a neighbour only if the result is at most three quarters full. So a tree that has shrunk can
//!   stay at a quarter of its capacity. In that case only the fixed part of a leaf (about 8 bytes per possible entry) is wasted; the memory
//!   of values and keys is released.

mod inner;
mod keys;
mod leaf;
mod pool;
#[cfg(test)]
mod tests;

use inner::{CHILDREN_MAX, Inner};
pub use keys::TreeKey;
use keys::{KEYS_MAX, Keys, separator};
use leaf::{Leaf, NONE};
use pool::Pool;

/// A value in the tree, which is either live or not live.
pub trait Weighted {
    /// Whether [`Tree::count_live`] counts the entry.
    fn live(&self) -> bool;
}

/// Where a range ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bound<'a> {
    /// Before this key, which is excluded.
    Before(&'a [u8]),
    /// After the last key.
    Unbounded,
}

/// The action that [`Tree::update`] takes on the entry, after the closure has seen (and perhaps changed) its value.
#[derive(Debug)]
pub enum Edit<V> {
    /// Neither inserts nor removes an entry.
    Keep,
    /// Inserts the value, or replaces the old one.
    Set(V),
    /// Removes the entry, if there is one.
    Remove,
}

/// Leaves with fewer entries are merged with a neighbour if possible.
const LEAF_MIN: usize = KEYS_MAX / 4;

/// Inner nodes with fewer children are merged with a neighbour if possible.
const CHILDREN_MIN: usize = CHILDREN_MAX / 4;

/// The memory overhead of a leaf: the allocator's bookkeeping, and the leaf's share of the inner nodes.
const LEAF_OVERHEAD: usize = 192;

/// The most leaves that an estimate of the memory visits.
const SAMPLED_LEAVES: usize = 1024;

/// One step of a descent: from node `node` to its child `at`.
#[derive(Clone, Copy)]
struct DescentStep {
    node: u32,
    at: usize,
}

/// An ordered map from byte strings to `V` that counts the live entries of a range in O(log n).
pub struct Tree<V> {
    leaves: Pool<Leaf<V>>,
    inners: Pool<Inner>,
    /// An inner node, or a leaf if `height` is 0.
    root: u32,
    /// Number of inner nodes on the path from the root to a leaf.
    height: usize,
    len: usize,
    live: usize,
    /// The path of the last descent for a write, kept to reuse its memory.
    path: Vec<DescentStep>,
}

impl<V: Weighted> Default for Tree<V> {
    fn default() -> Self {
        Tree::new()
    }
}

impl<V: Weighted> Tree<V> {
    pub fn new() -> Tree<V> {
        let leaves = Pool::new();
        let inners = Pool::new();
        let mut tree = Tree { leaves, inners, root: 0, height: 0, len: 0, live: 0, path: Vec::new() };
        tree.clear();
        tree
    }

    pub fn clear(&mut self) {
        self.leaves.clear();
        self.inners.clear();
        self.root = self.leaves.add(Leaf::new(Keys::new(), Vec::new(), 0));
        self.height = 0;
        self.len = 0;
        self.live = 0;
    }

    /// The number of entries, live or not.
    pub fn len(&self) -> usize {
        self.len
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of live entries.
    pub fn live(&self) -> usize {
        self.live
    }

    /// An estimate of the tree's memory, without the heap memory of its values. In a large tree it is taken from a sample of the leaves.
    pub fn estimated_bytes(&self) -> usize {
        let slots = self.leaves.slots();
        let sample = (0..slots).step_by(slots.div_ceil(SAMPLED_LEAVES)).map(|id| self.leaves.at(id as u32));
        let count = sample.len();
        let of_leaf =
            |leaf: &Leaf<V>| size_of::<Leaf<V>>() + LEAF_OVERHEAD + leaf.keys.heap_bytes() + leaf.values.capacity() * size_of::<V>();
        // The average size per sampled slot, times the number of slots. A vacant slot holds an empty leaf, and counts as 0.
        sample.filter(|leaf| leaf.len() > 0).map(of_leaf).sum::<usize>() / count * slots
    }

    /// The value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let leaf = self.leaves.at(self.leaf_for(key));
        let i = leaf.keys.find(key).ok()?;
        leaf.values.get(i)
    }

    /// Inserts a value and returns the value that it replaces.
    #[cfg(test)]
    pub fn insert(&mut self, key: &[u8], value: V) -> Option<V> {
        self.update(key, |found| match found {
            Some(old) => (Edit::Keep, Some(std::mem::replace(old, value))),
            None => (Edit::Set(value), None),
        })
    }

    /// Removes an entry and returns its value.
    #[cfg(test)]
    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        match self.descend(key) {
            (leaf, Ok(i)) => Some(self.remove_at(leaf, i)),
            (_, Err(_)) => None,
        }
    }

    /// Calls `edit` with mutable access to the value of `key`, if the key exists, and then applies the returned [`Edit`]. This always takes
    /// a single descent, and updates the counts.
    ///
    /// Returns the second part of the result of `edit`.
    pub fn update<R>(&mut self, key: &[u8], edit: impl FnOnce(Option<&mut V>) -> (Edit<V>, R)) -> R {
        let (leaf, place) = self.descend(key);
        let found = place.ok().and_then(|i| self.leaves.at_mut(leaf).values.get_mut(i));
        let (edit, result) = edit(found);
        match (place, edit) {
            (Ok(i), Edit::Keep) => self.refresh_live(leaf, i),
            (Ok(i), Edit::Set(value)) => {
                self.leaves.at_mut(leaf).values[i] = value;
                self.refresh_live(leaf, i);
            }
            (Ok(i), Edit::Remove) => drop(self.remove_at(leaf, i)),
            (Err(i), Edit::Set(value)) => self.insert_at(leaf, i, key, value),
            (Err(_), Edit::Keep | Edit::Remove) => {}
        }
        result
    }

    /// The number of live entries from `start` (included) to `end`. O(log n).
    pub fn count_live(&self, start: &[u8], end: Bound<'_>) -> usize {
        let before_end = match end {
            Bound::Before(key) => self.rank(key),
            Bound::Unbounded => self.live,
        };
        // A range whose end is before its start is empty.
        before_end.saturating_sub(self.rank(start))
    }

    /// The entries from `start` (included) to `end`, in ascending order.
    pub fn range<'a>(&'a self, start: &[u8], end: Bound<'_>) -> Range<'a, V> {
        let front = self.seek(start);
        let back = match end {
            Bound::Before(key) if key <= start => front,
            Bound::Before(key) => self.seek(key),
            Bound::Unbounded => self.end(),
        };
        let mut range = Range { leaves: &self.leaves, leaf: self.leaves.at(front.leaf), front, stop: 0, back };
        range.find_stop();
        range
    }

    /// The position before `key`, whether the key has an entry or not.
    fn seek(&self, key: &[u8]) -> Gap {
        let leaf = self.leaf_for(key);
        let (Ok(at) | Err(at)) = self.leaves.at(leaf).keys.find(key);
        Gap { leaf, at }
    }

    fn end(&self) -> Gap {
        let mut id = self.root;
        for _ in 0..self.height {
            let inner = self.inners.at(id);
            id = inner.child(inner.len() - 1);
        }
        Gap { leaf: id, at: self.leaves.at(id).len() }
    }

    /// The leaf that contains `key`, or that would contain it.
    #[inline]
    fn leaf_for(&self, key: &[u8]) -> u32 {
        let mut id = self.root;
        for _ in 0..self.height {
            let inner = self.inners.at(id);
            id = inner.child(inner.route(key));
        }
        id
    }

    /// The number of live entries before `key`.
    fn rank(&self, key: &[u8]) -> usize {
        let mut id = self.root;
        let mut rank = 0;
        for _ in 0..self.height {
            let inner = self.inners.at(id);
            let at = inner.route(key);
            rank += inner.live_before(at);
            id = inner.child(at);
        }
        let leaf = self.leaves.at(id);
        let (Ok(i) | Err(i)) = leaf.keys.find(key);
        rank + leaf.live_before(i)
    }

    /// Like `leaf_for`, but also returns the position in the leaf: `Ok` if the key is there, and `Err` with the place to insert it if not.
    /// Fills `path` for a subsequent change.
    fn descend(&mut self, key: &[u8]) -> (u32, Result<usize, usize>) {
        self.path.clear();
        let mut id = self.root;
        for _ in 0..self.height {
            let inner = self.inners.at(id);
            let at = inner.route(key);
            self.path.push(DescentStep { node: id, at });
            id = inner.child(at);
        }
        (id, self.leaves.at(id).keys.find(key))
    }

    /// Updates the counts after a possible change of entry `i`. `path` leads to `leaf`.
    fn refresh_live(&mut self, leaf: u32, i: usize) {
        let leaf = self.leaves.at_mut(leaf);
        let was = leaf.live >> i & 1 == 1;
        let is = leaf.values[i].live();
        if was != is {
            leaf.live ^= 1 << i;
            self.count(is);
        }
    }

    /// Increments the live counts along `path` if `more` is true, and otherwise decrements them.
    fn count(&mut self, more: bool) {
        let by = |n: usize| if more { n + 1 } else { n - 1 };
        self.live = by(self.live);
        for step in &self.path {
            let inner = self.inners.at_mut(step.node);
            inner.set_live(step.at, by(inner.live(step.at)));
        }
    }

    /// Removes a leaf from the pool and from the chain of leaves.
    fn take_leaf(&mut self, id: u32) -> Leaf<V> {
        let leaf = self.leaves.take(id, Leaf::new(Keys::new(), Vec::new(), 0));
        self.link(leaf.prev, leaf.next);
        leaf
    }

    /// Links two leaves as neighbours; either may be `NONE`.
    fn link(&mut self, left: u32, right: u32) {
        if left != NONE {
            self.leaves.at_mut(left).next = right;
        }
        if right != NONE {
            self.leaves.at_mut(right).prev = left;
        }
    }

    fn take_inner(&mut self, id: u32) -> Inner {
        self.inners.take(id, Inner::new(NONE, 0))
    }

    /// Inserts an entry at position `i` of the leaf to which `path` leads.
    fn insert_at(&mut self, id: u32, i: usize, key: &[u8], value: V) {
        self.len += 1;
        if value.live() {
            self.count(true);
        }
        let leaf = self.leaves.at_mut(id);
        if leaf.keys.try_insert(i, key) {
            leaf.insert_value(i, value);
            return;
        }

        // The leaf is full, so split it. `leaf` keeps the first part, and `split` has the one or two new leaves that follow it. Link those
        // into the chain, and add them to the parent.
        let split = leaf.insert_divided(i, key, value);
        let mut added = Vec::with_capacity(split.len());
        let mut left = id;
        for leaf in split {
            let separator = separator(self.leaves.at(left).keys.last(), leaf.keys.first());
            let live = leaf.live_count();
            let right = self.leaves.add(leaf);
            let next = self.leaves.at(left).next;
            self.link(left, right);
            self.link(right, next);
            added.push(Child { separator, id: right, live });
            left = right;
        }
        let at_end = self.leaves.at(left).next == NONE;
        self.adopt(id, self.leaves.at(id).live_count(), added, at_end);
    }

    /// Inserts the new siblings `added` after node `id`, and splits its ancestors as necessary. `path` leads to node `id`, which now has
    /// `live` live entries. `at_end` is true if the leaf that was split was the last leaf of the tree.
    fn adopt(&mut self, mut id: u32, mut live: usize, mut added: Vec<Child>, at_end: bool) {
        while let Some(DescentStep { node, at }) = self.path.pop() {
            let inner = self.inners.at_mut(node);
            inner.set_live(at, live);
            for (i, child) in added.drain(..).enumerate() {
                inner.insert_after(at + i, child.separator, child.id, child.live);
            }
            let len = inner.len();
            if len <= CHILDREN_MAX {
                return;
            }
            // At the end of the tree, split off only two children, so that nodes stay nearly full when keys arrive in ascending order.
            let cut = if at_end { len - 2 } else { len / 2 };
            let (separator, right) = inner.split_off(cut);
            id = node;
            live = inner.live_total();
            added.push(Child { separator, live: right.live_total(), id: self.inners.add(right) });
        }

        // The root was split, so the tree grows by a level.
        let mut root = Inner::new(id, live);
        for (i, child) in added.into_iter().enumerate() {
            root.insert_after(i, child.separator, child.id, child.live);
        }
        self.root = self.inners.add(root);
        self.height += 1;
    }

    /// Removes entry `i` from the leaf to which `path` leads.
    fn remove_at(&mut self, id: u32, i: usize) -> V {
        let leaf = self.leaves.at_mut(id);
        let was_live = leaf.live >> i & 1 == 1;
        let value = leaf.remove(i);
        self.len -= 1;
        if was_live {
            self.count(false);
        }
        if self.len == 0 {
            self.clear();
        } else if self.leaves.at(id).len() < LEAF_MIN {
            self.join_leaf(id);
        }
        value
    }

    /// Removes the leaf at the end of `path` if it is empty, or merges it with a neighbour that has room.
    fn join_leaf(&mut self, id: u32) {
        let Some(&DescentStep { node, at }) = self.path.last() else { return };
        if self.leaves.at(id).len() == 0 {
            self.take_leaf(id);
            self.remove_child(at);
            return;
        }

        let parent = self.inners.at(node);
        // Try the right neighbour, then the left one. `at` is the left of the two leaves.
        for at in [Some(at), at.checked_sub(1)].into_iter().flatten().filter(|at| at + 1 < parent.len()) {
            let left = parent.child(at);
            let right = parent.child(at + 1);
            let left_leaf = self.leaves.at(left);
            let right_leaf = self.leaves.at(right);
            if left_leaf.len() + right_leaf.len() > KEYS_MAX * 3 / 4 {
                continue;
            }
            // `joined` fails if the keys' bytes do not fit into one leaf.
            let Some(keys) = left_leaf.keys.joined(&right_leaf.keys) else { continue };

            // Merge the two leaves. By the check above, the result has room left, so the next insertion does not split it again.
            let merged = self.take_leaf(right);
            let leaf = self.leaves.at_mut(left);
            leaf.live |= merged.live << leaf.len();
            leaf.keys = keys;
            leaf.values.reserve_exact(merged.values.len());
            leaf.values.extend(merged.values);
            let live = leaf.live_count();
            self.inners.at_mut(node).set_live(at, live);
            self.remove_child(at + 1);
            return;
        }
    }

    /// Removes child `at` from the inner node at the end of `path`, and then removes or merges this node as `join_leaf` does with leaves.
    fn remove_child(&mut self, mut at: usize) {
        while let Some(DescentStep { node, .. }) = self.path.pop() {
            let above = self.path.last().copied();
            // The node loses its only child, so remove the node itself from its parent.
            if self.inners.at(node).len() == 1 {
                self.take_inner(node);
                match above {
                    Some(step) => at = step.at,
                    None => unreachable!("a tree with entries has a root with children"),
                }
                continue;
            }

            let inner = self.inners.at_mut(node);
            inner.remove(at);
            let len = inner.len();
            let Some(above) = above else { break };
            if len >= CHILDREN_MIN {
                return;
            }

            // The node has too few children. Merge it with a neighbour that has room; the next iteration removes the right one of the two
            // from their parent.
            let parent = self.inners.at(above.node);
            // As in `join_leaf`, try the right neighbour first. Each candidate is the position of the left node of the pair.
            let fitting = [Some(above.at), above.at.checked_sub(1)].into_iter().flatten().find(|at| {
                let children = |at| self.inners.at(parent.child(at)).len();
                at + 1 < parent.len() && children(*at) + children(at + 1) <= CHILDREN_MAX * 3 / 4
            });
            let Some(left_at) = fitting else { return };

            let left = parent.child(left_at);
            let right = parent.child(left_at + 1);
            let between = parent.separators()[left_at].clone();
            let live = parent.live(left_at) + parent.live(left_at + 1);
            let merged = self.take_inner(right);
            self.inners.at_mut(left).append(between, merged);
            self.inners.at_mut(above.node).set_live(left_at, live);
            at = left_at + 1;
        }

        // A root with a single child is replaced by that child.
        while self.height > 0 && self.inners.at(self.root).len() == 1 {
            let old = self.root;
            self.root = self.inners.at(old).child(0);
            self.take_inner(old);
            self.height -= 1;
        }
    }

    /// Panics with a description unless the invariants in the module docs hold. O(n).
    #[cfg(any(test, fuzzing))]
    pub fn check_invariants(&self) {
        let mut chain = Vec::new();
        let counts = self.check_node(self.root, self.height, &[], None, &mut chain);
        assert_eq!(counts, (self.len, self.live), "entries and live entries of the tree");
        assert_eq!(chain.len(), self.leaves.used(), "leaves in the tree and in the pool");
        for (i, id) in chain.iter().enumerate() {
            let prev = if i == 0 { NONE } else { chain[i - 1] };
            let next = chain.get(i + 1).copied().unwrap_or(NONE);
            assert_eq!((self.leaves.at(*id).prev, self.leaves.at(*id).next), (prev, next), "neighbours of leaf {id}, number {i}");
        }
    }

    /// Checks the subtree of `id`, whose keys must be at least `low` and below `high`; returns its counts.
    #[cfg(any(test, fuzzing))]
    fn check_node(&self, id: u32, height: usize, low: &[u8], high: Option<&[u8]>, chain: &mut Vec<u32>) -> (usize, usize) {
        if height == 0 {
            let leaf = self.leaves.at(id);
            chain.push(id);
            leaf.keys.check_invariants();
            assert_eq!(leaf.keys.len(), leaf.len(), "keys and values of leaf {id}");
            assert!(leaf.len() > 0 || self.height == 0, "leaf {id} is empty");
            for (i, value) in leaf.values.iter().enumerate() {
                assert_eq!(leaf.live >> i & 1 == 1, value.live(), "live bit of {:?}", leaf.keys.key(i));
                assert!(leaf.keys.key(i).cmp_bytes(low).is_ge(), "{:?} is below its leaf's {:?}", leaf.keys.key(i), low);
                assert!(high.is_none_or(|high| leaf.keys.key(i).cmp_bytes(high).is_lt()), "{:?} is not below {high:?}", leaf.keys.key(i));
            }
            assert_eq!(leaf.live_count(), leaf.live_before(leaf.len()), "live bits after the last entry of leaf {id}");
            return (leaf.len(), leaf.live_count());
        }

        let inner = self.inners.at(id);
        inner.check_invariants();
        let mut len = 0;
        let mut live = 0;
        for i in 0..inner.len() {
            let low = if i == 0 { low } else { &inner.separators()[i - 1] };
            let high = inner.separators().get(i).map(|s| &**s).or(high);
            let below = self.check_node(inner.child(i), height - 1, low, high, chain);
            assert_eq!(below.1, inner.live(i), "live entries below child {i} of inner node {id}");
            len += below.0;
            live += below.1;
        }
        (len, live)
    }
}

/// A new node that has yet to be inserted into a parent.
struct Child {
    separator: Box<[u8]>,
    id: u32,
    live: usize,
}

/// A position between two entries of a leaf, or at the leaf's start or end. `at` is the number of the leaf's entries before the position.
/// The end of a leaf and the start of the next leaf are the same position.
#[derive(Clone, Copy)]
struct Gap {
    leaf: u32,
    at: usize,
}

/// An iterator over the entries of a range. See [`Tree::range`].
pub struct Range<'a, V> {
    leaves: &'a Pool<Leaf<V>>,
    /// The leaf of `front`.
    leaf: &'a Leaf<V>,
    front: Gap,
    /// Where to stop in this leaf: at `back` if `back` is in this leaf, or else at the end.
    stop: usize,
    back: Gap,
}

impl<V: Weighted> Range<'_, V> {
    fn find_stop(&mut self) {
        self.stop = if self.front.leaf == self.back.leaf { self.back.at } else { self.leaf.len() };
    }
}

impl<'a, V: Weighted> Iterator for Range<'a, V> {
    type Item = (TreeKey<'a>, &'a V);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        while self.front.at >= self.stop {
            if self.front.leaf == self.back.leaf {
                return None;
            }
            self.front = Gap { leaf: self.leaf.next, at: 0 };
            self.leaf = self.leaves.at(self.front.leaf);
            self.find_stop();
        }
        let i = self.front.at;
        self.front.at += 1;
        Some((TreeKey::new(&self.leaf.keys, i), self.leaf.values.get(i)?))
    }
}
