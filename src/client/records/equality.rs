//! Decides whether an update leaves a record equal, for a type that need not implement `PartialEq`.
//!
//! Equal values can have different encodings, because hash maps and hash sets are written in an arbitrary order. serde does not tell them
//! from ordered maps and lists, so this module experiments: it decodes the value and encodes it again, several times. If such a round trip
//! changes the order of an object or an array, the type does not keep that order, and the comparison ignores it. Any other order counts.
//!
//! # Invariants
//! - In any doubt the values count as different. That costs a needless write, whereas the opposite mistake would lose an update.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The number of round trips in each successive attempt to see an order change. Many may be needed, because a hash map of two entries keeps
/// its order in half of them.
const ROUND_TRIPS: [usize; 3] = [2, 8, 32];

/// Maximum nesting, as in serde_json. Deeper values are equal only if their bytes are.
const DEPTH_MAX: usize = 128;

/// Whether two encodings of a `T` stand for equal values.
pub(super) fn is_equal<T: Serialize + DeserializeOwned>(old: &[u8], new: &[u8]) -> bool {
    if old == new {
        return true;
    }
    // A different order cannot change the length.
    if old.len() != new.len() {
        return false;
    }
    let (Some(old_tree), Some(new_tree)) = (Tree::parse(old), Tree::parse(new)) else { return false };
    let content = new_tree.sorted();
    if old_tree.sorted() != content {
        return false;
    }

    // Only some order differs. Find out whether the type keeps it. The values are equal as soon as the round trips of one attempt have
    // changed every order in which the values differ. A round trip that fails, or changes the content, is no evidence and is left out.
    let round_trip = || serde_json::from_slice::<T>(new).and_then(|value| serde_json::to_vec(&value)).ok();
    ROUND_TRIPS.into_iter().any(|count| {
        let encodings: Vec<_> = (0..count).filter_map(|_| round_trip()).collect();
        let copies: Vec<_> = encodings.iter().filter_map(|encoded| Tree::parse(encoded)).filter(|copy| copy.sorted() == content).collect();
        let allows_sets = true;
        is_equivalent(&old_tree, &new_tree, &copies.iter().collect::<Vec<_>>(), allows_sets)
    })
}

/// The nesting of a JSON text. Unlike serde_json's `Value`, it keeps the order of members and the digits of numbers.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Tree<'a> {
    /// The member's name, if the parent is an object, followed by a scalar or an opening bracket: `"a":1`, `"a":[`, `1` or `{`.
    head: &'a [u8],
    children: Vec<Tree<'a>>,
}

impl<'a> Tree<'a> {
    /// Splits an object or an array that serde_json has written. Returns `None` for a scalar, which has no order, and beyond [`DEPTH_MAX`].
    fn parse(json: &'a [u8]) -> Option<Tree<'a>> {
        // `open` is the stack of unclosed objects and arrays, above a placeholder that receives the outermost one as its child. `start` is
        // the offset at which the current head begins.
        let mut open = vec![Tree::default()];
        let mut start = 0;
        let mut is_in_string = false;
        let mut bytes = json.iter().enumerate();

        while let Some((at, byte)) = bytes.next() {
            match byte {
                b'\\' => _ = bytes.next(),
                b'"' => is_in_string = !is_in_string,
                _ if is_in_string => {}
                b'[' | b'{' if open.len() > DEPTH_MAX => return None,
                b'[' | b'{' => {
                    open.push(Tree { head: &json[start..=at], children: Vec::new() });
                    start = at + 1;
                }
                b',' | b']' | b'}' => {
                    // A scalar ends here, unless this byte directly follows a bracket.
                    if start < at {
                        open.last_mut()?.children.push(Tree { head: &json[start..at], children: Vec::new() });
                    }
                    if *byte != b',' {
                        let closed = open.pop()?;
                        open.last_mut()?.children.push(closed);
                    }
                    start = at + 1;
                }
                _ => {}
            }
        }
        open.pop()?.children.pop()
    }

    /// The content without any order: a copy that is sorted at every level.
    fn sorted(&self) -> Tree<'a> {
        let mut children: Vec<_> = self.children.iter().map(Tree::sorted).collect();
        children.sort();
        Tree { head: self.head, children }
    }

    /// The children, sorted by content. Those with the same content keep their order.
    fn children_by_content(&self) -> Vec<&Tree<'a>> {
        let mut children: Vec<_> = self.children.iter().collect();
        children.sort_by_cached_key(|child| child.sorted());
        children
    }

    /// Whether the children have changed places. A change of order within them does not count.
    fn is_reordered(&self, other: &Tree<'a>) -> bool {
        self.children.iter().map(Tree::sorted).ne(other.children.iter().map(Tree::sorted))
    }
}

/// Whether `old` and `new` differ only in orders that the type does not keep. `copies` are the results of decoding and encoding `new`
/// again, and an order is ignored if some copy has changed it too. All these trees must have the same content. With `allows_sets`, an array
/// may turn out to be unordered; without it, only an object may.
fn is_equivalent<'a>(old: &Tree<'a>, new: &Tree<'a>, copies: &[&Tree<'a>], allows_sets: bool) -> bool {
    if old == new {
        return true;
    }
    let may_be_unordered = allows_sets || new.head.ends_with(b"{");
    // A reordering at this level is excused only if this level may be unordered, and a round trip has reordered it too.
    if old.is_reordered(new) && !(may_be_unordered && copies.iter().any(|copy| copy.is_reordered(new))) {
        return false;
    }

    let old = old.children_by_content();
    let new = new.children_by_content();
    let copies: Vec<_> = copies.iter().map(|copy| copy.children_by_content()).collect();
    // Children are paired by content, so two with the same content may be paired wrongly. In the set {[1,2],[2,1]}, one list may be paired
    // with the other, and would seem to have been reordered, as if it were a set. So if any two children have the same content, the order
    // of all arrays below this level counts.
    let is_unambiguous = new.windows(2).all(|pair| pair[0].sorted() != pair[1].sorted());
    (0..new.len()).all(|at| {
        let copies: Vec<_> = copies.iter().map(|copy| copy[at]).collect();
        is_equivalent(old[at], new[at], &copies, allows_sets && is_unambiguous)
    })
}

#[cfg(test)]
#[allow(clippy::disallowed_types, reason = "their arbitrary order is the subject of these tests")]
mod tests {
    use std::collections::{HashMap, HashSet};

    use proptest::collection::{hash_map, hash_set, vec};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn order_matters_only_where_the_type_keeps_it() {
        #[derive(Serialize, serde::Deserialize)]
        struct Ordered {
            a: u8,
            b: u8,
        }
        assert!(!is_equal::<Ordered>(br#"{"b":2,"a":1}"#, br#"{"a":1,"b":2}"#));
        assert!(is_equal::<HashMap<String, u8>>(br#"{"a":1,"b":2}"#, br#"{"b":2,"a":1}"#));
        assert!(!is_equal::<HashMap<String, u8>>(br#"{"a":1,"b":2}"#, br#"{"a":2,"b":1}"#));
        assert!(is_equal::<Vec<HashMap<u8, u8>>>(br#"[{"1":1,"2":2},{"1":1,"2":2}]"#, br#"[{"2":2,"1":1},{"1":1,"2":2}]"#));
        assert!(is_equal::<HashSet<u8>>(b"[1,2,3,4]", b"[4,3,2,1]"));
        assert!(!is_equal::<Vec<u8>>(b"[1,2]", b"[2,1]"));
        assert!(!is_equal::<HashSet<Vec<u8>>>(b"[[1,2,3],[2,1,3]]", b"[[3,2,1],[2,1,3]]"));
        assert!(!is_equal::<Vec<HashSet<u8>>>(b"[[1,2],[2,1],[3]]", b"[[3],[1,2],[2,1]]"));
    }

    #[test]
    fn large_integers_are_not_rounded() {
        assert!(!is_equal::<u128>(b"1000000000000000000000012", b"1000000000000000000000021"));
        assert!(!is_equal::<Vec<u128>>(b"[1000000000000000000000012]", b"[1000000000000000000000021]"));
    }

    proptest! {
        #[test]
        fn agrees_with_partial_eq(old in hash_map(r#"[a,"\\\[}]{0,3}"#, (hash_set(0..9u8, 0..4), vec(any::<bool>(), 1..4)), 0..4), reverses: bool) {
            type Nested = HashMap<String, (HashSet<u8>, Vec<bool>)>;
            let encoded = serde_json::to_vec(&old).unwrap();
            let mut new: Nested = serde_json::from_slice(&encoded).unwrap();
            if reverses {
                new.values_mut().for_each(|(_, list)| list.reverse());
            }
            prop_assert_eq!(is_equal::<Nested>(&encoded, &serde_json::to_vec(&new).unwrap()), old == new);
        }
    }
}
