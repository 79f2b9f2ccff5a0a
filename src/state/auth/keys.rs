//! [`KeySet`]: the keys that a role may read or write, which is the union of its grants. A user's keys are the [`Union`] of the sets of the
//! user's roles. The union is evaluated for each check and never stored, so a change of a role costs the same however many users have it.
//!
//! A set merges its grants into disjoint ranges. Here `{f}` is a single key, and `end` means no upper bound:
//!
//! ```text
//! [a, c)  [b, d)  {f}  [x, end)   ->   [a, d)  [f, f\0)  [x, end)
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::ops::Bound;

use bytes::Bytes;

/// A set of keys, as ranges that neither overlap nor touch, in ascending order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KeySet {
    ranges: Vec<KeySpan>,
}

/// The half-open key range `[start, end)`; unbounded if `end` is `None`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeySpan {
    start: Bytes,
    end: Option<Bytes>,
}

impl KeySpan {
    /// Interprets etcd's two fields: an empty `range_end` selects only the key, and a `range_end` of one zero byte means no upper bound.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match range_end.as_ref() {
            [] => Some([key.as_ref(), &[0]].concat().into()),
            [0] => None,
            _ => Some(range_end.clone()),
        };
        KeySpan { start: key.clone(), end }
    }

    /// Whether the span cannot be granted: it contains no keys, or it starts at the empty key.
    pub fn is_empty(&self) -> bool {
        self.start.is_empty() || self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether the span ends after `key`.
    fn reaches(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }
}

impl FromIterator<KeySpan> for KeySet {
    fn from_iter<I: IntoIterator<Item = KeySpan>>(spans: I) -> Self {
        let mut spans: Vec<KeySpan> = spans.into_iter().collect();
        spans.sort_by(|a, b| a.start.cmp(&b.start));
        let mut ranges: Vec<KeySpan> = Vec::new();
        for span in spans {
            match ranges.last_mut() {
                // The span overlaps or touches the last range, so merge the two.
                Some(last) if last.end.as_ref().is_none_or(|end| span.start <= *end) => {
                    // An unbounded end (`None`) is greater than any other, although `Option` orders it first.
                    let is_longer = last.end.is_some() && (span.end.is_none() || span.end > last.end);
                    if is_longer {
                        last.end = span.end;
                    }
                }
                _ => ranges.push(span),
            }
        }
        KeySet { ranges }
    }
}

impl KeySet {
    /// The range that contains `key`.
    fn containing(&self, key: &[u8]) -> Option<&KeySpan> {
        let after = self.ranges.partition_point(|range| range.start.as_ref() <= key);
        self.ranges.get(after.checked_sub(1)?).filter(|range| range.reaches(key))
    }

    /// The start of the first range that begins after `key`.
    fn start_after(&self, key: &[u8]) -> Option<&[u8]> {
        let after = self.ranges.partition_point(|range| range.start.as_ref() <= key);
        self.ranges.get(after).map(|range| &range.start[..])
    }
}

/// Looks up ascending keys in several sets. A set that lacks a key is not searched again until the keys reach that set's next range.
struct AscendingLookup<'a, I> {
    /// The sets that have not been searched yet. Most checks end at the first set that contains their key.
    unseen: I,
    /// The sets that have been taken from `unseen`.
    sets: Vec<&'a KeySet>,
    /// A min-heap of positions in `sets`, each with the lowest key that the set may still contain. A set is due for another search once the
    /// lookups reach that key.
    due: BinaryHeap<Reverse<(&'a [u8], usize)>>,
}

impl<'a, I: Iterator<Item = &'a KeySet>> AscendingLookup<'a, I> {
    fn new(unseen: I) -> Self {
        AscendingLookup { unseen, sets: Vec::new(), due: BinaryHeap::new() }
    }

    /// A range that contains `key`, which must not be lower than the key of the previous call.
    fn containing(&mut self, key: &[u8]) -> Option<&'a KeySpan> {
        loop {
            // Search a set that is due, or else a new one. If there is neither, no set contains the key.
            let position = match self.due.peek().copied() {
                Some(Reverse((lowest, position))) if lowest <= key => {
                    self.due.pop();
                    position
                }
                _ => {
                    self.sets.push(self.unseen.next()?);
                    self.sets.len() - 1
                }
            };
            let set: &'a KeySet = self.sets[position];
            if let Some(range) = set.containing(key) {
                // This range's start is not above any later key, so the set is due again at the next call.
                self.due.push(Reverse((&range.start[..], position)));
                return Some(range);
            }
            // A set without a further range leaves the heap for good.
            self.due.extend(set.start_after(key).map(|start| Reverse((start, position))));
        }
    }
}

/// The keys that are in any of several sets.
pub(super) struct Union<I>(pub I);

impl<'a, I: Iterator<Item = &'a KeySet> + Clone> Union<I> {
    /// Whether the sets contain every key that a request's `key` and `range_end` select.
    pub fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        if range_end.is_empty() {
            return self.0.clone().any(|set| set.containing(key).is_some());
        }

        // Follow the granted ranges from `key` until one reaches `range_end`. An empty request range (`range_end <= key`) therefore passes
        // if `key` is granted; etcd mostly does the same. A `range_end` of `[0]` means no upper bound, which only an unbounded range
        // reaches.
        let reaches_end = |end: &[u8]| range_end != [0] && range_end <= end;
        let mut lookup = AscendingLookup::new(self.0.clone());
        let mut from = key;
        loop {
            match lookup.containing(from) {
                None => return false,
                Some(KeySpan { end: Some(end), .. }) if !reaches_end(end) => from = end,
                Some(_) => return true,
            }
        }
    }

    /// Whether the sets contain all of `keys`. The cost depends on the number of ranges, not the number of keys.
    pub fn covers_all(&self, keys: &BTreeSet<Bytes>) -> bool {
        let mut lookup = AscendingLookup::new(self.0.clone());
        let mut next = keys.first();
        while let Some(key) = next {
            match lookup.containing(key) {
                None => return false,
                Some(KeySpan { end: None, .. }) => return true,
                // The range covers all keys below its end, so skip them.
                Some(KeySpan { end: Some(end), .. }) => next = keys.range((Bound::Included(end.clone()), Bound::Unbounded)).next(),
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set(spans: &[(&'static str, &'static str)]) -> KeySet {
        spans.iter().map(|(key, end)| KeySpan::new(&Bytes::from_static(key.as_bytes()), &Bytes::from_static(end.as_bytes()))).collect()
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let keys = set(&[("b", "d"), ("a", "c"), ("f", ""), ("d", "e"), ("x", "\0"), ("y", "z")]);
        assert_eq!(keys, set(&[("a", "e"), ("f", ""), ("x", "\0")]));
        let keys = Union(std::iter::once(&keys));
        assert!(keys.covers(b"a", b"e") && !keys.covers(b"a", b"f") && keys.covers(b"f", b"") && !keys.covers(b"f\0", b""));
        assert!(keys.covers(b"x", b"\0") && !keys.covers(b"f", b"\0") && keys.covers(b"z", b"zz") && !keys.covers(b"", b"b"));
        // These ranges select no keys.
        assert!(keys.covers(b"y", b"b") && keys.covers(b"a", b"a") && !keys.covers(b"m", b"b"));
        assert!(KeySpan::new(&Bytes::new(), &Bytes::from_static(b"a")).is_empty());
        assert!(KeySpan::new(&Bytes::from_static(b"b"), &Bytes::from_static(b"a")).is_empty());
        assert!(!KeySpan::new(&Bytes::from_static(b"b"), &Bytes::from_static(b"\0")).is_empty());
    }

    #[test]
    fn check_of_many_ranges_takes_each_set_once() {
        let key = |number: usize| Bytes::from(format!("{number:04}"));
        let sets: Vec<KeySet> = (0..1000).map(|number| [KeySpan::new(&key(number), &key(number + 1))].into_iter().collect()).collect();
        let taken = std::cell::Cell::new(0);
        let union = Union(sets.iter().inspect(|_| taken.set(taken.get() + 1)));

        assert!(union.covers_all(&(0..1000).map(key).collect()));
        assert_eq!(taken.take(), sets.len());
        assert!(union.covers(&key(0), &key(1000)));
        assert_eq!(taken.take(), sets.len());
        assert!(union.covers(&key(0), &key(1)));
        assert_eq!(taken.take(), 1);
    }

    proptest! {
        #[test]
        fn covers_exactly_the_keys_in_its_ranges(spans in prop::collection::vec((1u8..20, 0u8..20), 0..6), keys in prop::collection::btree_set(1u8..20, 0..8)) {
            let spans: Vec<(u8, u8)> = spans.into_iter().filter(|(start, end)| *end == 0 || start < end).collect();
            let byte = |byte: u8| Bytes::copy_from_slice(&[byte]);
            // An end of 0 selects only the key.
            let span = |&(start, end): &(u8, u8)| KeySpan::new(&byte(start), &if end == 0 { Bytes::new() } else { byte(end) });
            let sets: Vec<KeySet> = spans.chunks(2).map(|spans| spans.iter().map(span).collect()).collect();
            let set = Union(sets.iter());
            let has = |key: u8| spans.iter().any(|&(start, end)| if end == 0 { key == start } else { start <= key && key < end });
            for key in 1..20 {
                prop_assert_eq!(set.covers(&[key], &[]), has(key));
                // A range also has the longer keys that begin with each of its bytes, and a single key does not.
                let has_longer = |key: u8| spans.iter().any(|&(start, end)| start <= key && key < end);
                for end in key + 1..20 {
                    prop_assert_eq!(set.covers(&[key], &[end]), (key..end).all(has_longer));
                }
            }
            let keys_of = |keys: &BTreeSet<u8>| keys.iter().map(|key| byte(*key)).collect();
            prop_assert_eq!(set.covers_all(&keys_of(&keys)), keys.iter().all(|key| has(*key)));
        }
    }
}
