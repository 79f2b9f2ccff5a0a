use super::keys::Parts;
use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

#[derive(Clone, Debug, PartialEq)]
struct Value {
    number: u32,
    live: bool,
}

impl Weighted for Value {
    fn live(&self) -> bool {
        self.live
    }
}

/// The tree and a reference implementation, changed together and compared.
#[derive(Default)]
struct Both {
    tree: Tree<Value>,
    model: BTreeMap<Vec<u8>, Value>,
    number: u32,
}

impl Both {
    fn value(&mut self, live: bool) -> Value {
        self.number += 1;
        Value { number: self.number, live }
    }

    fn insert(&mut self, key: &[u8], live: bool) {
        let value = self.value(live);
        assert_eq!(self.tree.insert(key, value.clone()), self.model.insert(key.to_vec(), value));
    }

    fn remove(&mut self, key: &[u8]) {
        assert_eq!(self.tree.remove(key), self.model.remove(key));
    }

    /// Toggles whether an entry is live.
    fn flip(&mut self, key: &[u8]) {
        let seen = self.tree.update(key, |found| {
            let seen = found.as_deref().cloned();
            if let Some(value) = found {
                value.live = !value.live;
            }
            (Edit::Keep, seen)
        });
        assert_eq!(seen.as_ref(), self.model.get(key));
        self.model.entry(key.to_vec()).and_modify(|value| value.live = !value.live);
        if seen.is_none() {
            self.model.remove(key);
        }
    }

    /// Sets or removes an entry through `update`, as a write or a compaction does.
    fn set_or_take(&mut self, key: &[u8], set: bool) {
        let value = self.value(true);
        let edit = if set { Edit::Set(value.clone()) } else { Edit::Remove };
        let was = self.tree.update(key, |found| (edit, found.is_some()));
        let expected = if set { self.model.insert(key.to_vec(), value) } else { self.model.remove(key) };
        assert_eq!(was, expected.is_some());
    }

    fn compare(&self) {
        self.tree.check_invariants();
        assert_eq!(self.tree.len(), self.model.len());
        assert_eq!(self.tree.is_empty(), self.model.is_empty());
        assert_eq!(self.tree.live(), self.model.values().filter(|value| value.live).count());
        let ours = self.tree.range(b"", Bound::Unbounded);
        assert!(ours.map(|(key, value)| (key.to_vec(), value)).eq(self.model.iter().map(|(key, value)| (key.clone(), value))));
    }

    /// Compares all results for a range.
    fn compare_range(&self, start: &[u8], end: Option<&[u8]>) {
        let bound = end.map_or(Bound::Unbounded, Bound::Before);
        let from_start = self.model.range::<[u8], _>((Included(start), Unbounded)).map(|(key, value)| (key.clone(), value));
        let theirs: Vec<_> = from_start.filter(|(key, _)| end.is_none_or(|end| key.as_slice() < end)).collect();
        let ours: Vec<_> = self.tree.range(start, bound).map(|(key, value)| (key.to_vec(), value)).collect();
        assert_eq!(ours, theirs);
        assert_eq!(self.tree.count_live(start, bound), theirs.iter().filter(|(_, value)| value.live).count());
        assert_eq!(self.tree.get(start), self.model.get(start));
    }
}

/// Heap memory of the nodes' own allocations, in bytes, without the memory that the values own.
fn node_bytes<V: Weighted>(tree: &Tree<V>) -> usize {
    let leaves = tree.leaves.nodes().map(|leaf| leaf.keys.heap_bytes() + leaf.values.capacity() * size_of::<V>());
    leaves.chain(tree.inners.nodes().map(Inner::heap_bytes)).sum()
}

/// Heap memory of the whole tree.
fn heap_bytes<V: Weighted>(tree: &Tree<V>) -> usize {
    tree.leaves.heap_bytes() + tree.inners.heap_bytes() + node_bytes(tree)
}

/// xorshift64*: a cheap generator with a fixed sequence for the long tests.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) as usize % bound
    }
}

#[derive(Clone, Debug)]
enum Op {
    Insert(Vec<u8>, bool),
    /// Inserts a run of keys of the form `prefix` + number, with the numbers `step` apart.
    InsertRun(Vec<u8>, u16, u8),
    Remove(Vec<u8>),
    /// Removes all entries from the first key up to the second key.
    RemoveRange(Vec<u8>, Vec<u8>),
    Flip(Vec<u8>),
    FlipRange(Vec<u8>, Vec<u8>),
    SetOrTake(Vec<u8>, bool),
    Query(Vec<u8>, Option<Vec<u8>>),
}

/// Difficult keys: empty, runs of 0 and 0xff, equal heads, long shared prefixes, rests too long for one leaf.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let letters = || prop::sample::select(vec![0u8, 1, b'a', b'b', 0xff]);
    let name = |directory: &'static str| (0u32..400).prop_map(move |n| format!("{directory}{n}").into_bytes());
    prop_oneof![
        4 => prop::collection::vec(letters(), 0..5),
        2 => prop::collection::vec(letters(), 5..30),
        2 => (prop::sample::select(vec![0u8, 0xff]), 0usize..40).prop_map(|(byte, n)| vec![byte; n]),
        4 => name("/registry/pods/default/name-"),
        2 => name("/registry/pods/kube-system/name-"),
        2 => name("/registry/services/endpoints/default/a-service-with-a-long-name-"),
        2 => (letters(), 1usize..20_000, letters()).prop_map(|(a, n, b)| [vec![a], vec![b'x'; n], vec![b]].concat()),
        2 => (letters(), letters(), 5_000usize..9_000).prop_map(|(a, b, n)| [vec![a, b], vec![b'y'; n]].concat()),
        1 => (0u8..6, letters()).prop_map(|(n, a)| [vec![b'z'; 50_000 + usize::from(n)], vec![a]].concat()),
    ]
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        10 => (key(), any::<bool>()).prop_map(|(key, live)| Op::Insert(key, live)),
        1 => (key(), 1u16..600, 1u8..20).prop_map(|(key, n, step)| Op::InsertRun(key, n, step)),
        5 => key().prop_map(Op::Remove),
        1 => (key(), key()).prop_map(|(a, b)| Op::RemoveRange(a, b)),
        3 => key().prop_map(Op::Flip),
        1 => (key(), key()).prop_map(|(a, b)| Op::FlipRange(a, b)),
        3 => (key(), any::<bool>()).prop_map(|(key, set)| Op::SetOrTake(key, set)),
        3 => (key(), prop::option::of(key())).prop_map(|(a, b)| Op::Query(a, b)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn tree_matches_btreemap(ops in prop::collection::vec(op(), 1..100)) {
        let mut both = Both::default();
        for op in ops {
            match op {
                Op::Insert(key, live) => both.insert(&key, live),
                Op::InsertRun(prefix, n, step) => {
                    for i in 0..n {
                        // Shorten the prefix, because runs of long keys would only slow the test down.
                        let prefix = &prefix[..prefix.len().min(300)];
                        let number = usize::from(i) * usize::from(step) % usize::from(n);
                        both.insert(&[prefix, format!("{number:04}").as_bytes()].concat(), i % 3 > 0);
                    }
                }
                Op::Remove(key) => both.remove(&key),
                Op::RemoveRange(a, b) | Op::FlipRange(a, b) if a > b => {
                    let keys: Vec<_> = both.model.range(b..a).map(|(key, _)| key.clone()).collect();
                    keys.iter().for_each(|key| both.flip(key));
                }
                Op::RemoveRange(a, b) => {
                    let keys: Vec<_> = both.model.range(a..b).map(|(key, _)| key.clone()).collect();
                    keys.iter().for_each(|key| both.remove(key));
                }
                Op::Flip(key) => both.flip(&key),
                Op::FlipRange(a, b) => {
                    let keys: Vec<_> = both.model.range(a..b).map(|(key, _)| key.clone()).collect();
                    keys.iter().for_each(|key| both.flip(key));
                }
                Op::SetOrTake(key, set) => both.set_or_take(&key, set),
                Op::Query(start, end) => both.compare_range(&start, end.as_deref()),
            }
            both.tree.check_invariants();
        }
        both.compare();
        let keys: Vec<_> = both.model.keys().cloned().collect();
        for key in keys.iter().step_by(2).chain(keys.iter().skip(1).step_by(2)) {
            both.remove(key);
        }
        both.compare();
        prop_assert_eq!(node_bytes(&both.tree), 0);
    }

    #[test]
    fn split_key_compares_like_its_bytes(
        (a, cut_a) in (prop::collection::vec(0u8..2, 0..9), 0usize..9), (b, cut_b) in (prop::collection::vec(0u8..2, 0..9), 0usize..9)
    ) {
        let a = &a[..];
        let b = &b[..];
        let in_parts = |(prefix, rest)| Parts { prefix, rest };
        let key_a = in_parts(a.split_at(cut_a.min(a.len())));
        let key_b = in_parts(b.split_at(cut_b.min(b.len())));
        prop_assert_eq!(key_a.to_vec(), a);
        prop_assert_eq!(key_a.cmp_bytes(b), a.cmp(b));
        prop_assert_eq!(key_a.common(key_b), keys::common(a, b));
        if a < b {
            let between = separator(key_a, key_b);
            prop_assert!(*a < *between && *between <= *b);
            prop_assert!(between.len() <= 1 + keys::common(a, b));
        }
    }
}

#[test]
fn common_prefix_is_counted_across_blocks() {
    let a = [7u8; 200];
    for n in 0..200 {
        let mut b = a;
        b[n] = 8;
        assert_eq!(keys::common(&a, &b), n);
        assert_eq!(keys::common(&a, &b[..n]), n);
    }
    assert_eq!(keys::common(&a, &a), 200);
}

/// The example in the module docs.
#[test]
fn worked_example() {
    struct Revision {
        number: i64,
        deleted: bool,
    }
    impl Weighted for Revision {
        fn live(&self) -> bool {
            !self.deleted
        }
    }
    let mut index = Tree::new();
    for (number, key) in [(2, "pods/a"), (3, "pods/b"), (4, "services/a")] {
        index.insert(key.as_bytes(), Revision { number, deleted: false });
    }
    let previous = index.update(b"pods/a", |found| match found {
        Some(revision) => (Edit::Keep, Some(std::mem::replace(revision, Revision { number: 5, deleted: true }).number)),
        None => (Edit::Keep, None),
    });
    assert_eq!(previous, Some(2));
    assert_eq!((index.len(), index.live()), (3, 2));
    assert_eq!(index.count_live(b"pods/", Bound::Before(b"pods0")), 1);
    let step = |last: &[u8]| index.range(&[last, b"\0"].concat(), Bound::Unbounded).next().map(|(key, _)| key.to_vec());
    assert_eq!(step(b"pods/a").as_deref(), Some(&b"pods/b"[..]));
}

/// Builds a tree that is large enough for three levels, and fills and empties it in ascending, descending and random order.
#[test]
fn grows_and_shrinks_through_all_levels() {
    let n = 12_000usize;
    let name = |i: usize| format!("/registry/{}/ns-{}/name-{i}", ["pods", "leases", "events"][i % 3], i % 17).into_bytes();
    for (fill, drain) in [("up", "down"), ("down", "up"), ("any", "any"), ("any", "up"), ("up", "any")] {
        let mut rng = XorShift(0xfeed);
        let mut order = |order: &str| {
            let mut keys: Vec<_> = (0..n).map(name).collect();
            match order {
                "up" => keys.sort(),
                "down" => keys.sort_by(|a, b| b.cmp(a)),
                _ => (1..n).for_each(|i| keys.swap(i, rng.below(i + 1))),
            }
            keys
        };
        let fill = order(fill);
        let drain = order(drain);
        let mut both = Both::default();
        for (i, key) in fill.iter().enumerate() {
            both.insert(key, i % 5 > 0);
        }
        both.compare();
        assert!(both.tree.height >= 2, "height {}", both.tree.height);
        for (i, key) in drain.iter().enumerate() {
            match i % 4 {
                0 => both.flip(key),
                1 => both.set_or_take(key, false),
                _ => both.remove(key),
            }
            if i % 3000 == 0 {
                both.compare();
                both.compare_range(key, Some(&drain[n / 2]));
            }
        }
        both.compare();
        let rest: Vec<_> = both.model.keys().cloned().collect();
        rest.iter().for_each(|key| both.remove(key));
        both.compare();
        assert_eq!((both.tree.height, node_bytes(&both.tree)), (0, 0));
    }
}

#[test]
fn keys_in_order_fill_their_leaves() {
    let n = 10_000usize;
    for descending in [false, true] {
        let mut tree = Tree::new();
        for i in 0..n {
            let i = if descending { n - i } else { i };
            tree.insert(format!("key-{i:08}").as_bytes(), Value { number: 0, live: true });
        }
        tree.check_invariants();
        let leaves = tree.leaves.used();
        assert!(leaves <= n / KEYS_MAX * 21 / 20, "{leaves} leaves for {n} keys");
    }
}

#[test]
fn entry_overhead_is_at_most_twenty_bytes() {
    struct Wide([u64; 6]);
    impl Weighted for Wide {
        fn live(&self) -> bool {
            self.0[0] > 0
        }
    }
    let n = 60_000usize;
    let mut rng = XorShift(99);
    let mut tree = Tree::new();
    for _ in 0..n {
        let key: Vec<u8> = (0..32).map(|_| rng.below(256) as u8).collect();
        tree.insert(&key, Wide([1; 6]));
    }
    let each = heap_bytes(&tree) / n;
    assert!(each <= 32 + 48 + 20, "{each} bytes per entry");
}

#[test]
fn very_long_keys_work_and_are_stored_once() {
    let long = vec![b'k'; 1_500_000];
    let name = |i: u8| [&long[..], &[i]].concat();
    let mut both = Both::default();
    // Insert more keys than fit in a leaf, differing only in the last byte; then insert keys that would shorten the shared prefix.
    (0..70).for_each(|i| both.insert(&name(i), true));
    both.compare();
    for other in [&b""[..], b"a", b"z", &long[..7], &long, &[&long[..1000], b"z"].concat()] {
        both.insert(other, true);
        both.insert(&[other, &long].concat(), false);
    }
    both.compare();
    // The keys add up to 115 MB; only prefixes, separators and the few keys alone in a leaf are stored whole.
    let megabytes = heap_bytes(&both.tree) / 1_000_000;
    assert!(megabytes < 40, "{megabytes} MB");
    both.compare_range(&name(33), Some(b"z"));
    (0..70).for_each(|i| both.remove(&name(i)));
    both.compare();
}

#[test]
fn iteration_continues_while_the_tree_changes() {
    let mut both = Both::default();
    let name = |i: usize| format!("key-{i:05}").into_bytes();
    (0..5000).for_each(|i| both.insert(&name(i), true));
    let mut last = None::<Vec<u8>>;
    let mut seen = Vec::new();
    let mut next_victim = 1;
    loop {
        let before = seen.len();
        let next = last.as_deref().map_or_else(Vec::new, |last| [last, b"\0"].concat());
        seen.extend(both.tree.range(&next, Bound::Unbounded).take(100).map(|(key, _)| key.to_vec()));
        if seen.len() == before {
            break;
        }
        last = seen.last().cloned();
        // Between the steps, remove entries before, at and after the current position, and add new entries.
        for _ in 0..150 {
            both.remove(&name(next_victim));
            next_victim += 2;
        }
        both.insert(format!("key-{:05}-new", seen.len()).as_bytes(), true);
    }
    assert!(seen.is_sorted_by(|a, b| a < b));
    // The iteration returned every entry that existed throughout.
    assert!((0..5000).step_by(2).all(|i| seen.binary_search(&name(i)).is_ok()));
}

#[test]
fn inverted_ranges_are_empty() {
    let mut both = Both::default();
    (0..300).for_each(|i| both.insert(format!("{i:03}").as_bytes(), true));
    for (start, end) in [("200", "100"), ("200", "200"), ("100", ""), ("", ""), ("4", "3"), ("0640", "064")] {
        both.compare_range(start.as_bytes(), Some(end.as_bytes()));
        assert_eq!(both.tree.count_live(start.as_bytes(), Bound::Before(end.as_bytes())), 0);
    }
}

#[test]
fn tree_can_be_shared_between_threads() {
    fn shared<T: Send + Sync + 'static>(_: &T) {}
    shared(&Tree::<Value>::new());
}
