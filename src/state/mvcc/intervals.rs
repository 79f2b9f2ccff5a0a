//! A map from ranges of byte strings to values. Its main query, `stab`, finds the *hits* for a key: all ranges that contain the key.
//!
//! # Design
//!
//! A range is half-open, `[start, end)`; without an end it is unbounded. The ranges are in an AVL tree, ordered by start and then by end
//! (an unbounded end sorts last). Each node also refers to the range with the greatest end in its subtree, including the node itself
//! ([`IntervalNode::reach`]), and to the range with the greatest end if the right subtree is left out ([`IntervalNode::lower`]).
//!
//! A search for a key descends along one path, to the position where the key would sort among the range starts. All ranges to the left of
//! the path start at or before the key, so only their ends matter. A subtree on that side contains a hit if its `reach` ends after the key.
//! The search enters only those subtrees. This visits O(log n) nodes on the path and at most O(log n) more per hit; neighbouring hits share
//! nodes.
//!
//! The nodes are in one vector and refer to each other by index. A removal moves the last node into the gap, so there is no free list, and
//! each element of the vector is a node of the tree.
//!
//! # Example
//!
//! ```text
//! let mut spans: Intervals<Vec<&str>> = Intervals::new();
//! spans.entry("a".into(), Some("c".into())).push("first");
//! spans.entry("a".into(), Some("c".into())).push("again");        // the same range: the same value
//! spans.entry("b".into(), Some("d".into())).push("overlaps");
//! spans.entry("c".into(), None).push("all from c");
//!
//!            [b, d)  reach [c, ∞), lower [b, d)     stab("b"): the path goes to [b, d), then towards [c, ∞), which starts
//!           /      \                                           after b. To its left: [a, c) and [b, d), both end after b
//!      [a, c)      [c, ∞)                            stab("c"): the path goes through [b, d) to [c, ∞). Both are hits; the
//!                                                              reach of the left subtree of [b, d) is c: not entered
//! ```
//!
//! # Invariants (`Intervals::check`, in the tests)
//!
//! - Each node of the vector is in the tree exactly once, and ranges ascend strictly from left to right.
//! - The heights of a node's two subtrees differ by at most one, so the height of the tree is below 1.45 log2(n + 2), or 46 for 2^32 nodes.
//!   The height also bounds the depth of all recursion.
//! - `reach` refers to the range that ends last among the non-empty ranges of a subtree, or to no range if all are empty. `lower` is
//!   defined likewise, but covers only the node and its left subtree.
//!
//! # Caveats
//!
//! - A range that ends at or before its start is empty: it can be inserted, looked up and removed like any other range, but it contains no
//!   key. `reach` ignores empty ranges, so that even thousands of them, wherever they start, do not slow a search down.
//! - The bounds of a new range are copied into one allocation. A search spends most of its time on cache misses, so the two bounds should
//!   be adjacent in memory. Also, a `Bytes` that is a slice of a large message would keep the whole message in memory.
//! - Values move within the vector when ranges are added or removed, so their addresses are valid only while the map is borrowed.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};

/// Means "no node" in a node's links. The map thus holds at most `u32::MAX` ranges, for which the nodes alone would take some 400 GB.
/// Callers enforce their own limits far below that number.
const NIL: u32 = u32::MAX;

/// Capacity that an almost empty vector may keep. A larger vector shrinks when three quarters of it are unused.
const SPARE_NODES: usize = 64;

/// The two sides of a node; the other side is `1 - side`.
const LEFT: usize = 0;
const RIGHT: usize = 1;

/// A map from ranges of byte strings to `T` that finds all ranges containing a key.
#[derive(Debug)]
pub(crate) struct Intervals<T> {
    nodes: Vec<IntervalNode<T>>,
    root: u32,
}

/// The last range that an interrupted search has visited.
#[derive(Debug)]
pub(crate) struct Position {
    start: Bytes,
    end: Option<Bytes>,
}

/// The outcome of a search: `Break` if the visitor has interrupted it.
type Search = ControlFlow<Position>;

#[derive(Debug)]
struct IntervalNode<T> {
    start: Bytes,
    end: Option<Bytes>,
    value: T,
    child: [u32; 2],
    /// The node in this subtree whose range ends last, among the non-empty ranges.
    reach: u32,
    /// Like `reach`, but considers only this node and its left subtree.
    lower: u32,
    /// The number of nodes on the longest path to a leaf, including this node.
    height: u8,
}

impl<T> IntervalNode<T> {
    fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }

    fn order(&self, start: &[u8], end: Option<&Bytes>) -> Ordering {
        self.start.as_ref().cmp(start).then_with(|| order_ends(self.end.as_ref(), end))
    }
}

/// Compares two range ends. An unbounded end (`None`) sorts last.
fn order_ends(a: Option<&Bytes>, b: Option<&Bytes>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (a, b) => a.is_none().cmp(&b.is_none()),
    }
}

/// Copies both bounds into one allocation.
fn copy_bounds(start: &[u8], end: Option<&[u8]>) -> (Bytes, Option<Bytes>) {
    let mut both = BytesMut::with_capacity(start.len() + end.map_or(0, <[u8]>::len));
    both.extend_from_slice(start);
    both.extend_from_slice(end.unwrap_or_default());
    let mut first = both.freeze();
    let second = first.split_off(start.len());
    (first, end.map(|_| second))
}

/// The side of a node on which to continue a search. `order` compares the node's range with the sought range.
fn side(order: Ordering) -> usize {
    if order == Ordering::Greater { LEFT } else { RIGHT }
}

impl<T> Default for Intervals<T> {
    fn default() -> Self {
        Intervals::new()
    }
}

impl<T> Intervals<T> {
    /// An empty map. Allocates nothing.
    pub fn new() -> Self {
        Intervals { nodes: Vec::new(), root: NIL }
    }

    /// The value of the range `[start, end)`; inserts the default value if the range is new. O(log n).
    pub fn entry(&mut self, start: Bytes, end: Option<Bytes>) -> &mut T
    where
        T: Default,
    {
        let at = match self.find(&start, end.as_ref()) {
            Some(at) => at,
            None => {
                let new = u32::try_from(self.nodes.len()).unwrap_or(NIL);
                assert!(new != NIL, "{} ranges exceed the 32-bit node index", self.nodes.len());
                let (start, end) = copy_bounds(&start, end.as_deref());
                self.nodes.push(IntervalNode { start, end, value: T::default(), child: [NIL; 2], reach: NIL, lower: NIL, height: 0 });
                self.root = self.link(self.root, new);
                new
            }
        };
        &mut self.node_mut(at).value
    }

    /// The value of exactly this range, if it exists. O(log n).
    pub fn get_mut(&mut self, start: &Bytes, end: Option<&Bytes>) -> Option<&mut T> {
        let at = self.find(start, end)?;
        Some(&mut self.node_mut(at).value)
    }

    /// Removes exactly this range and returns its value, if it exists. O(log n).
    pub fn remove(&mut self, start: &Bytes, end: Option<&Bytes>) -> Option<T> {
        let removed = self.find(start, end)?;
        self.root = self.unlink(self.root, removed);
        // `swap_remove` moves the last node into the gap, so update the references to that node first. The cast is safe: the vector
        // contains at least the removed node, and `entry` ensures that all indexes fit in 32 bits.
        self.rename(self.nodes.len() as u32 - 1, removed);
        let value = self.nodes.swap_remove(removed as usize).value;
        let len = self.nodes.len();
        let capacity = self.nodes.capacity();
        if capacity > SPARE_NODES && len < capacity / 4 {
            // Leave the vector half full, so that the cost of reallocating is amortized over O(n) changes.
            self.nodes.shrink_to((2 * len).max(SPARE_NODES));
        }
        Some(value)
    }

    /// The number of ranges.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Calls `visit` with the start and the value of each range that contains `key`, in the order of (start, end).
    /// O(log n), plus at most O(log n) per hit; see the module docs.
    pub fn stab<'a>(&'a self, key: &[u8], visit: &mut dyn FnMut(&'a Bytes, &'a T)) {
        let _ = self.visit_hits(key, None, &mut |node| {
            visit(&node.start, &node.value);
            ControlFlow::Continue(())
        });
    }

    /// As [`stab`](Self::stab), for the ranges that follow `after`, and only while `visit` returns true. If `visit` returns false, this
    /// returns the position to pass as `after` to a later call; the map may change in between. Returns `None` once all hits are visited.
    pub fn stab_while<'a>(&'a self, key: &[u8], after: Option<&Position>, mut visit: impl FnMut(&'a T) -> bool) -> Option<Position> {
        let stopped = self.visit_hits(key, after, &mut |node| match visit(&node.value) {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(Position { start: node.start.clone(), end: node.end.clone() }),
        });
        stopped.break_value()
    }

    /// Descends along the key's path. Each node on it that starts at or before the key is searched together with its left subtree.
    fn visit_hits<'a>(&'a self, key: &[u8], after: Option<&Position>, visit: &mut impl FnMut(&'a IntervalNode<T>) -> Search) -> Search {
        let mut at = self.root;
        while at != NIL {
            let node = self.node(at);
            if node.start.as_ref() > key {
                at = node.child[LEFT];
                continue;
            }
            self.visit_lower(node, key, after, visit)?;
            at = node.child[RIGHT];
        }
        ControlFlow::Continue(())
    }

    /// Visits the hits in a node and its left subtree, all of which start at or before the key.
    fn visit_lower<'a>(
        &'a self,
        node: &'a IntervalNode<T>,
        key: &[u8],
        after: Option<&Position>,
        visit: &mut impl FnMut(&'a IntervalNode<T>) -> Search,
    ) -> Search {
        // If the node sorts at or before `after`, so does its whole left subtree, and an earlier call has visited their hits.
        let is_visited = after.is_some_and(|after| node.order(&after.start, after.end.as_ref()).is_le());
        if is_visited || !self.ends_after(node.lower, key) {
            return ControlFlow::Continue(());
        }

        // Visit the left subtree in order: follow its right edge, and visit each node on that edge together with its own left subtree. Stop
        // once no remaining range ends after the key.
        let mut at = node.child[LEFT];
        while at != NIL && self.ends_after(self.node(at).reach, key) {
            let below = self.node(at);
            self.visit_lower(below, key, after, visit)?;
            at = below.child[RIGHT];
        }
        if node.ends_after(key) { visit(node) } else { ControlFlow::Continue(()) }
    }

    /// Whether the range of a node ends after the key; false if `at` is `NIL`.
    fn ends_after(&self, at: u32, key: &[u8]) -> bool {
        at != NIL && self.node(at).ends_after(key)
    }

    fn node(&self, at: u32) -> &IntervalNode<T> {
        &self.nodes[at as usize]
    }

    fn node_mut(&mut self, at: u32) -> &mut IntervalNode<T> {
        &mut self.nodes[at as usize]
    }

    fn height(&self, at: u32) -> u8 {
        if at == NIL { 0 } else { self.node(at).height }
    }

    fn find(&self, start: &[u8], end: Option<&Bytes>) -> Option<u32> {
        let mut at = self.root;
        while at != NIL {
            let node = self.node(at);
            match node.order(start, end) {
                Ordering::Equal => return Some(at),
                order => at = node.child[side(order)],
            }
        }
        None
    }

    /// Compares the range of node `at` with that of node `other`.
    fn order(&self, at: u32, other: u32) -> Ordering {
        let other = self.node(other);
        self.node(at).order(&other.start, other.end.as_ref())
    }

    /// Inserts node `new`, whose range is not yet in the tree, into the subtree of `at`. Returns the new root of the subtree.
    fn link(&mut self, at: u32, new: u32) -> u32 {
        if at == NIL {
            // For a leaf, `balance` only computes the height, `lower` and `reach`.
            return self.balance(new);
        }
        let side = side(self.order(at, new));
        self.node_mut(at).child[side] = self.link(self.node(at).child[side], new);
        self.balance(at)
    }

    /// Removes node `removed` from the subtree of `at`, which contains it. Returns the new root of the subtree.
    fn unlink(&mut self, at: u32, removed: u32) -> u32 {
        let child = self.node(at).child;
        if at != removed {
            let side = side(self.order(at, removed));
            self.node_mut(at).child[side] = self.unlink(child[side], removed);
            return self.balance(at);
        }
        match child {
            [only, NIL] | [NIL, only] => only,
            [left, right] => {
                let (next, rest) = self.unlink_first(right);
                self.node_mut(next).child = [left, rest];
                self.balance(next)
            }
        }
    }

    /// Removes the leftmost node from the subtree of `at`. Returns that node, and the new root of the subtree.
    fn unlink_first(&mut self, at: u32) -> (u32, u32) {
        let [left, right] = self.node(at).child;
        if left == NIL {
            return (at, right);
        }
        let (first, rest) = self.unlink_first(left);
        self.node_mut(at).child[LEFT] = rest;
        (first, self.balance(at))
    }

    /// Replaces all references to node `from` by `to`. Only the node itself and its ancestors can refer to it.
    fn rename(&mut self, from: u32, to: u32) {
        if from == to {
            return;
        }
        let mut at = self.root;
        if at == from {
            self.root = to;
        }

        loop {
            let side = side(self.order(at, from));
            let node = self.node_mut(at);
            for link in [&mut node.reach, &mut node.lower] {
                if *link == from {
                    *link = to;
                }
            }
            if at == from {
                return;
            }
            at = node.child[side];
            if at == from {
                node.child[side] = to;
            }
        }
    }

    /// Restores the invariants of a node, provided that the invariants of its subtrees hold and their heights differ by at most two.
    /// Returns the new root of the subtree.
    fn balance(&mut self, at: u32) -> u32 {
        let child = self.node(at).child;
        let heights = child.map(|child| self.height(child));
        if heights[LEFT].abs_diff(heights[RIGHT]) <= 1 {
            self.refresh(at);
            return at;
        }
        let high = if heights[LEFT] > heights[RIGHT] { LEFT } else { RIGHT };
        let below = self.node(child[high]).child;
        // If the inner grandchild is the higher one, a single rotation would only move the imbalance to the other side.
        if self.height(below[high]) < self.height(below[1 - high]) {
            self.node_mut(at).child[high] = self.raise(child[high], 1 - high);
        }
        self.raise(at, high)
    }

    /// Rotates the child on `side` of a node into the node's place, with the node as its child. Returns the new root of the subtree.
    fn raise(&mut self, at: u32, side: usize) -> u32 {
        let up = self.node(at).child[side];
        self.node_mut(at).child[side] = self.node(up).child[1 - side];
        self.node_mut(up).child[1 - side] = at;
        self.refresh(at);
        self.refresh(up);
        up
    }

    /// Computes a node's height, `lower` and `reach` from its children, whose fields must already be correct.
    fn refresh(&mut self, at: u32) {
        let node = self.node(at);
        let [left, right] = node.child;
        let own = if node.is_empty() { NIL } else { at };
        let lower = self.last_to_end(own, self.reach(left));
        let reach = self.last_to_end(lower, self.reach(right));
        let height = 1 + self.height(left).max(self.height(right));
        let node = self.node_mut(at);
        node.lower = lower;
        node.reach = reach;
        node.height = height;
    }

    fn reach(&self, at: u32) -> u32 {
        if at == NIL { NIL } else { self.node(at).reach }
    }

    /// The node whose range ends later; either may be `NIL`. On a tie, returns `a`, which callers choose to be the node's own range or one
    /// from its left subtree.
    fn last_to_end(&self, a: u32, b: u32) -> u32 {
        if b == NIL || (a != NIL && self.order_ends(a, b).is_ge()) { a } else { b }
    }

    fn order_ends(&self, a: u32, b: u32) -> Ordering {
        order_ends(self.node(a).end.as_ref(), self.node(b).end.as_ref())
    }
}

#[cfg(test)]
mod tests;
