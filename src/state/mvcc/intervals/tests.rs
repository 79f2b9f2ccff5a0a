use super::*;
use proptest::prelude::*;

/// Test-only methods that inspect the whole map.
impl<T> Intervals<T> {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The start, end and value of every range, ordered by (start, end).
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, Option<&Bytes>, &T)> {
        let mut above = Vec::new();
        let mut at = self.root;
        std::iter::from_fn(move || {
            while at != NIL {
                above.push(at);
                at = self.node(at).child[LEFT];
            }
            let node = self.node(above.pop()?);
            at = node.child[RIGHT];
            Some((&node.start, node.end.as_ref(), &node.value))
        })
    }

    /// Checks the invariants in the module docs. O(n log n).
    ///
    /// # Errors
    /// The first violated invariant, with the indexes of the nodes.
    pub fn check(&self) -> Result<(), String> {
        let mut seen = vec![false; self.nodes.len()];
        self.check_below(self.root, &mut seen)?;
        if let Some(lost) = seen.iter().position(|seen| !seen) {
            return Err(format!("node {lost} of {} is not in the tree", seen.len()));
        }
        let mut before: Option<(&Bytes, Option<&Bytes>)> = None;
        for (start, end, _) in self.iter() {
            if let Some((s, e)) = before
                && s.cmp(start).then_with(|| order_ends(e, end)).is_ge()
            {
                return Err(format!("[{s:?}, {e:?}) is out of order before [{start:?}, {end:?})"));
            }
            before = Some((start, end));
        }
        Ok(())
    }

    /// Checks the leaves first, so that the check of a parent can rely on the fields of its children.
    fn check_below(&self, at: u32, seen: &mut [bool]) -> Result<(), String> {
        if at == NIL {
            return Ok(());
        }
        match seen.get_mut(at as usize) {
            Some(seen) if !*seen => *seen = true,
            Some(_) => return Err(format!("node {at} is in the tree twice")),
            None => return Err(format!("node {at} of {} does not exist", self.nodes.len())),
        }
        let node = self.node(at);
        for child in node.child {
            self.check_below(child, seen)?;
        }
        let heights = node.child.map(|child| self.height(child));
        if heights[LEFT].abs_diff(heights[RIGHT]) > 1 || node.height != 1 + heights[LEFT].max(heights[RIGHT]) {
            return Err(format!("node {at} has height {} above {} and {}", node.height, heights[LEFT], heights[RIGHT]));
        }
        let [left, right] = node.child.map(|child| self.reach(child));
        let own = if node.is_empty() { NIL } else { at };
        for (name, found, candidates) in [("lower", node.lower, [own, left, NIL]), ("reach", node.reach, [own, left, right])] {
            // On a tie any candidate is correct. The stored node must still be one of the candidates, or it might be outside the subtree.
            let best = candidates.into_iter().fold(NIL, |best, next| self.last_to_end(best, next));
            if !candidates.contains(&found) || self.last_to_end(found, best) != found {
                return Err(format!("node {at} has {found} for its {name} instead of {best}"));
            }
        }
        Ok(())
    }
}

/// The reference implementation: a list.
#[derive(Default)]
struct Plain(Vec<(Bytes, Option<Bytes>, u64)>);

impl Plain {
    fn place(&self, start: &Bytes, end: Option<&Bytes>) -> Option<usize> {
        self.0.iter().position(|(s, e, _)| s == start && e.as_ref() == end)
    }

    fn entry(&mut self, start: Bytes, end: Option<Bytes>) -> &mut u64 {
        let at = self.place(&start, end.as_ref()).unwrap_or_else(|| {
            self.0.push((start, end, 0));
            self.0.len() - 1
        });
        &mut self.0[at].2
    }

    /// Returns the ranges sorted by start and then by end, with unbounded ends last.
    fn sorted(&self) -> Vec<(Bytes, Option<Bytes>, u64)> {
        let mut all = self.0.clone();
        all.sort_by_key(|(start, end, _)| (start.clone(), end.is_none(), end.clone()));
        all
    }

    fn stab(&self, key: &[u8]) -> Vec<(Bytes, u64)> {
        let contains = |start: &Bytes, end: &Option<Bytes>| start.as_ref() <= key && end.as_ref().is_none_or(|end| key < end.as_ref());
        self.sorted().into_iter().filter(|(start, end, _)| contains(start, end)).map(|(start, _, value)| (start, value)).collect()
    }
}

fn all(spans: &Intervals<u64>) -> Vec<(Bytes, Option<Bytes>, u64)> {
    spans.iter().map(|(start, end, value)| (start.clone(), end.cloned(), *value)).collect()
}

fn hits(spans: &Intervals<u64>, key: &[u8]) -> Vec<(Bytes, u64)> {
    let mut hits = Vec::new();
    spans.stab(key, &mut |start, value| hits.push((start.clone(), *value)));
    hits
}

/// The values of the hits, from searches that are interrupted after each hit.
fn hits_one_by_one(spans: &Intervals<u64>, key: &[u8]) -> Vec<u64> {
    let mut values = Vec::new();
    let mut position = None;
    loop {
        position = spans.stab_while(key, position.as_ref(), |value| {
            values.push(*value);
            false
        });
        if position.is_none() {
            return values;
        }
    }
}

fn number(n: u32) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

/// The numbers below `count` in a fixed shuffled order. `count` must be a power of two.
fn shuffled(count: u32) -> impl Iterator<Item = u32> {
    (0..count).scan(1, move |at, _| {
        *at = (*at * 5 + 12345) % count;
        Some(*at)
    })
}

#[derive(Debug, Clone)]
enum Op {
    Entry(Bytes, Option<Bytes>, u64),
    Get(Bytes, Option<Bytes>),
    Remove(Bytes, Option<Bytes>),
    /// Removes the n-th range, modulo the number of ranges.
    RemoveNth(usize),
    Stab(Bytes),
}

/// Short keys over a small alphabet, so that many bounds are related: equal, prefixes of each other, empty, extreme.
fn key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(prop::sample::select(vec![0u8, b'a', b'b', 255]), 0..4).prop_map(Bytes::from)
}

fn op() -> impl Strategy<Value = Op> {
    let end = || prop::option::weighted(0.85, key());
    prop_oneof![
        6 => (key(), end(), any::<u64>()).prop_map(|(start, end, value)| Op::Entry(start, end, value)),
        1 => (key(), end()).prop_map(|(start, end)| Op::Get(start, end)),
        1 => (key(), end()).prop_map(|(start, end)| Op::Remove(start, end)),
        3 => any::<usize>().prop_map(Op::RemoveNth),
        4 => key().prop_map(Op::Stab),
    ]
}

proptest! {
    #[test]
    fn map_matches_list(ops in prop::collection::vec(op(), 0..150)) {
        let mut spans = Intervals::new();
        let mut plain = Plain::default();
        for op in ops {
            match op {
                Op::Entry(start, end, value) => {
                    let ours = spans.entry(start.clone(), end.clone());
                    let theirs = plain.entry(start, end);
                    prop_assert_eq!(*ours, *theirs);
                    (*ours, *theirs) = (value, value);
                }
                Op::Get(start, end) => {
                    let theirs = plain.place(&start, end.as_ref()).map(|at| plain.0[at].2);
                    prop_assert_eq!(spans.get_mut(&start, end.as_ref()).map(|value| *value), theirs);
                }
                Op::Remove(start, end) => {
                    let theirs = plain.place(&start, end.as_ref()).map(|at| plain.0.swap_remove(at).2);
                    prop_assert_eq!(spans.remove(&start, end.as_ref()), theirs);
                }
                Op::RemoveNth(nth) => {
                    if !plain.0.is_empty() {
                        let (start, end, value) = plain.0.swap_remove(nth % plain.0.len());
                        prop_assert_eq!(spans.remove(&start, end.as_ref()), Some(value));
                    }
                }
                Op::Stab(key) => {
                    prop_assert_eq!(hits(&spans, &key), plain.stab(&key));
                    prop_assert_eq!(hits_one_by_one(&spans, &key), Vec::from_iter(plain.stab(&key).into_iter().map(|(_, value)| value)));
                    continue;
                }
            }
            prop_assert_eq!(spans.check(), Ok(()));
            prop_assert_eq!((spans.len(), spans.is_empty()), (plain.0.len(), plain.0.is_empty()));
        }
        prop_assert_eq!(all(&spans), plain.sorted());
    }
}

#[test]
fn module_example() {
    let mut spans: Intervals<Vec<&str>> = Intervals::new();
    spans.entry("a".into(), Some("c".into())).push("first");
    spans.entry("a".into(), Some("c".into())).push("again");
    spans.entry("b".into(), Some("d".into())).push("overlaps");
    spans.entry("c".into(), None).push("all from c");
    assert_eq!(spans.node(spans.root).start, "b");
    for (key, expected) in [
        ("", vec![]),
        ("a", vec!["first", "again"]),
        ("b", vec!["first", "again", "overlaps"]),
        ("c", vec!["overlaps", "all from c"]),
        ("z", vec!["all from c"]),
    ] {
        let mut found: Vec<&str> = Vec::new();
        spans.stab(key.as_bytes(), &mut |_, values| found.extend(values));
        assert_eq!(found, expected, "stab({key:?})");
    }
}

#[test]
fn empty_ranges_are_kept_and_contain_nothing() {
    let mut spans = Intervals::new();
    for (n, (start, end)) in [("b", "b"), ("c", "a"), ("", ""), ("a", "")].into_iter().enumerate() {
        *spans.entry(start.into(), Some(end.into())) = n as u64;
    }
    assert_eq!(spans.node(spans.root).reach, NIL);
    for key in ["", "a", "b", "c", "d"] {
        assert_eq!(hits(&spans, key.as_bytes()), []);
    }
    *spans.entry("a".into(), Some("c".into())) = 9;
    assert_eq!(hits(&spans, b"b"), [("a".into(), 9)]);
    assert_eq!(spans.remove(&"c".into(), Some(&"a".into())), Some(1));
    assert_eq!(spans.remove(&"c".into(), Some(&"a".into())), None);
    assert_eq!((spans.len(), spans.check()), (4, Ok(())));
}

#[test]
fn many_ranges_are_added_and_removed() {
    // Ascending insertions are the worst case for a tree that does not balance.
    for (count, ascending) in [(1 << 12, true), (1 << 17, false)] {
        let mut spans = Intervals::new();
        let order: Vec<u32> = if ascending { (0..count).collect() } else { shuffled(count).collect() };
        for &n in &order {
            *spans.entry(number(n), Some(number(n + 2))) = u64::from(n);
        }
        assert_eq!((spans.len(), spans.check()), (count as usize, Ok(())));
        assert!(spans.height(spans.root) <= 25, "height {}", spans.height(spans.root));
        assert_eq!(hits(&spans, &number(500)), [(number(499), 499), (number(500), 500)]);

        // Removing all but every 64th range also releases the memory.
        for &n in order.iter().filter(|&n| n % 64 != 0) {
            assert_eq!(spans.remove(&number(n), Some(&number(n + 2))), Some(u64::from(n)));
        }
        assert_eq!((spans.len(), spans.check()), (count as usize / 64, Ok(())));
        assert!(spans.nodes.capacity() <= 4 * spans.len(), "capacity for {}", spans.nodes.capacity());
        assert_eq!(hits(&spans, &number(641)), [(number(640), 640)]);
        assert_eq!(hits(&spans, &number(642)), []);
        for n in (0..count).step_by(64) {
            spans.remove(&number(n), Some(&number(n + 2)));
        }
        assert_eq!((spans.len(), spans.root, spans.check()), (0, NIL, Ok(())));
    }
}

#[test]
fn check_detects_each_violation() {
    let broken = |corrupt: fn(&mut Intervals<u64>)| {
        let mut spans = Intervals::new();
        for n in 0..7 {
            *spans.entry(number(n), Some(number(n + 1))) = 0;
        }
        assert_eq!(spans.check(), Ok(()));
        corrupt(&mut spans);
        spans.check().expect_err("the tree is damaged")
    };
    // Node 3 is the root, 1 and 5 are below it.
    assert_eq!(broken(|spans| spans.node_mut(3).child[LEFT] = 0), "node 1 of 7 is not in the tree");
    assert_eq!(broken(|spans| spans.node_mut(5).child[LEFT] = 2), "node 2 is in the tree twice");
    assert_eq!(broken(|spans| spans.node_mut(1).child[LEFT] = 7), "node 7 of 7 does not exist");
    assert_eq!(broken(|spans| spans.node_mut(5).height = 3), "node 5 has height 3 above 1 and 1");
    assert_eq!(broken(|spans| spans.node_mut(5).reach = 5), "node 5 has 5 for its reach instead of 6");
    assert_eq!(broken(|spans| spans.node_mut(1).lower = 0), "node 1 has 0 for its lower instead of 1");
    assert_eq!(broken(|spans| spans.node_mut(3).reach = NIL), format!("node 3 has {NIL} for its reach instead of 6"));
    let misplaced = broken(|spans| (spans.node_mut(0).start, spans.node_mut(0).end) = (number(1), Some(number(2))));
    assert!(misplaced.contains("out of order"), "{misplaced}");
}
