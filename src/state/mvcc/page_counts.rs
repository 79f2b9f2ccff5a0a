//! A cache of key counts, so that a client that lists a range page by page has its keys counted once instead of once for each page.
//!
//! Each response reports the number of keys up to the end of its range. The index knows that number only for the newest revision, but a
//! client reads all pages at the revision of the first. So each page records the key at which the next page begins, and the number of keys
//! from there on. A later page stops counting when it reaches a recorded key.
//!
//! ```text
//! range a..z limit=2 at 7      a b | c d e f g      visits all; remembers that c..z has 5 keys at 7
//! range b\0..z limit=2 at 7    c d | e              visits three, and knows the count: 5; remembers that e..z has 3
//! ```
//!
//! # Invariants
//! - Only counts at revisions before the newest are remembered, and those never change. The counts therefore affect the cost of a Range,
//!   but never its result, so apply may use them.

use std::collections::VecDeque;
use std::sync::Mutex;

use super::KeyRange;
use super::tree::TreeKey;
use crate::util::sync::lock;

/// The maximum number of remembered counts. Beyond it the oldest is dropped, and the next page of its list counts all keys again.
const COUNTS_MAX: usize = 256;

/// The remembered counts of a store, oldest first.
#[derive(Default)]
pub(super) struct PageCounts(Mutex<VecDeque<Counted>>);

/// The number of keys in a range at a revision.
#[derive(Debug, PartialEq)]
struct Counted {
    at: i64,
    range: KeyRange,
    count: i64,
}

/// The state of one page's count.
#[derive(Debug, Default)]
pub(super) struct PageCount {
    /// A count from an earlier page: a key, and the number of keys from there to the end of the range. When the walk over the index reaches
    /// that key, this number is added to the keys counted so far.
    rest: Option<(Vec<u8>, i64)>,
    /// The resulting sum: the number of keys in the whole range.
    total: Option<i64>,
    /// The first key of the next page, and the number of keys before it.
    next_page: Option<(Vec<u8>, i64)>,
}

impl PageCount {
    /// The number of keys in the whole range, if it is known by now. The walk calls this at each key, with the count of those before it.
    pub fn total(&mut self, key: TreeKey<'_>, counted: i64) -> Option<i64> {
        if let Some((_, rest)) = self.rest.take_if(|(from, _)| !key.is_before(from)) {
            self.total = Some(counted + rest);
        }
        self.total
    }

    pub fn set_next_page(&mut self, key: TreeKey<'_>, keys_before: i64) {
        self.next_page = Some((key.to_vec(), keys_before));
    }
}

impl PageCounts {
    /// Begins the count of a range, using the longest suffix of the range that an earlier page has counted.
    pub fn find(&self, at: i64, range: &KeyRange) -> PageCount {
        let counts = lock(&self.0);
        let suffixes =
            counts.iter().filter(|known| known.at == at && known.range.end() == range.end() && known.range.start() >= range.start());
        let longest = suffixes.min_by_key(|known| known.range.start());
        PageCount { rest: longest.map(|known| (known.range.start().to_vec(), known.count)), ..PageCount::default() }
    }

    /// Remembers the number of keys after a page, given the `total` of its range.
    pub fn remember(&self, at: i64, range: &KeyRange, page: &PageCount, total: i64) {
        let Some((first, keys_before)) = &page.next_page else { return };
        let Some(range) = KeyRange::copied(first, range.end()) else { return };
        let counted = Counted { at, range, count: total - keys_before };

        let mut counts = lock(&self.0);
        if !counts.contains(&counted) {
            if counts.len() == COUNTS_MAX {
                counts.pop_front();
            }
            counts.push_back(counted);
        }
    }
}
