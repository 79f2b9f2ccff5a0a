//! The compacted revisions that a hash includes, collected from the index.
//!
//! Of the records at or below the last compaction, a hash of the history includes at most one for each key: the *kept* record. To ask the
//! index whether a record is kept, the hash would need the record's key, which costs a disk read for a large record. Instead, one walk over
//! the index lists the kept revision of each key, and the hash looks each record's revision up in that list.
//!
//! The list has a maximum size, so it covers only a range of revisions: its *window*.
//!
//! # Invariants
//! - A complete list has every kept revision of its window. If there are too many, the window shrinks, and the hash collects another list
//!   when it reaches the end of the window.
//! - Writes during the walk do not matter, because their revisions lie after the window.

use std::ops::Range;

use crate::runtime::throttle::sort_yielding;
use crate::state::mvcc::index::KeyIndex;
use crate::state::mvcc::tree::Bound;
use crate::state::mvcc::{STEP_KEYS, Store};
use crate::storage::Revision;

/// The maximum number of revisions in a list (16 MiB). A list that would grow larger leaves its later half to the next list.
const KEPT_MAX: usize = if cfg!(any(test, fuzzing)) { 8 } else { 1 << 20 };

/// The kept revisions within a window of the history.
#[derive(Debug)]
pub(super) struct KeptRevisions {
    window: Range<Revision>,
    /// Ascending, once the list is complete.
    revisions: Vec<Revision>,
    /// The key at which the walk continues; `None` once the list is complete.
    cursor: Option<Vec<u8>>,
}

impl KeptRevisions {
    pub fn new(window: Range<Revision>) -> KeptRevisions {
        let cursor = (!window.is_empty()).then(Vec::new);
        KeptRevisions { window, revisions: Vec::new(), cursor }
    }

    pub fn is_complete(&self) -> bool {
        self.cursor.is_none()
    }

    /// Whether the revision lies in the window.
    pub fn covers(&self, revision: Revision) -> bool {
        self.window.contains(&revision)
    }

    /// Whether a revision in the window is kept. The list must be complete.
    pub fn contains(&self, revision: Revision) -> bool {
        self.revisions.binary_search(&revision).is_ok()
    }

    /// Visits the next [`STEP_KEYS`] keys, and adds their kept revisions that lie in the window. `kept` returns a key's kept revision, if
    /// it has one. Returns the number of keys visited.
    pub fn collect_step(&mut self, store: &Store, kept: impl Fn(&KeyIndex) -> Option<Revision>) -> usize {
        let Some(from) = self.cursor.take() else { return 0 };
        // If this step could overfill the list, keep only the earlier half, and end the window there.
        if self.revisions.len() + STEP_KEYS > KEPT_MAX {
            let (_, middle, _) = self.revisions.select_nth_unstable(KEPT_MAX / 2);
            self.window.end = *middle;
            self.revisions.truncate(KEPT_MAX / 2);
        }

        let mut visited = 0;
        {
            let state = store.state();
            let mut entries = state.index.range(&from, Bound::Unbounded);
            for (_, entry) in entries.by_ref().take(STEP_KEYS) {
                visited += 1;
                self.revisions.extend(kept(entry).filter(|revision| self.window.contains(revision)));
            }
            self.cursor = entries.next().map(|(key, _)| key.to_vec());
        }

        if self.is_complete() {
            sort_yielding(&mut self.revisions, Revision::cmp);
        }
        visited
    }
}
