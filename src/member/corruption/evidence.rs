//! Decides which members the comparisons of hashes prove to be wrong. This module has no I/O.
//!
//! One comparison only makes a member a suspect, because the fault may lie in the hash rather than in the state. A second comparison, of
//! hashes that were computed separately, confirms the suspicion or clears it. For example, with members a, b and c, and four comparisons in
//! a row:
//!
//! ```text
//! compaction at 900    a: 5d1b    b: 5d1b    c: 77ac       c is a suspect
//! compaction at 900    a: 5d1b    b: 5d1b    c: 77ac       the same hashes prove nothing new
//! recomputed           a: 0e12    b: 0e12    c: no hash    c is still a suspect
//! recomputed           a: 0e12    b: 0e12    c: 3f0a       c is wrong
//! ```

use std::collections::{BTreeMap, BTreeSet};

use crate::runtime::environment::{Fault, has_planted_bug};

/// The result of comparing hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HashOutcome {
    /// All hashes are the same, or there are fewer than two.
    Equal,
    /// A majority of the voters agrees on a hash, and these members have a different hash.
    Wrong(Vec<u64>),
    /// The hashes differ, and the missing voters could decide which is correct.
    Undecided,
    /// The hashes differ, and no hash can reach a majority of the voters.
    NoMajority,
}

/// The origin of the compared hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HashSource {
    /// Each member has read its history for this comparison.
    Recomputed,
    /// Each member has cached its hash during the compaction at this revision.
    Compaction(i64),
}

/// The members' hashes of one state.
pub(super) struct Comparison {
    pub source: HashSource,
    pub voters: BTreeSet<u64>,
    /// The hashes by member id, including this member's own hash.
    pub hashes: BTreeMap<u64, u32>,
    /// The members that were asked, and gave no comparable hash.
    pub skipped: BTreeSet<u64>,
}

impl Comparison {
    /// Determines which members' hashes differ from that of a majority of the voters.
    pub fn verdict(&self) -> HashOutcome {
        let Comparison { voters, hashes, .. } = self;
        let mut voters_by_hash: BTreeMap<u32, usize> = BTreeMap::new();
        for (id, hash) in hashes {
            *voters_by_hash.entry(*hash).or_default() += usize::from(voters.contains(id));
        }
        if voters_by_hash.len() <= 1 {
            return HashOutcome::Equal;
        }

        let missing = voters.iter().filter(|id| !hashes.contains_key(id)).count();
        match voters_by_hash.into_iter().max_by_key(|(_, count)| *count) {
            Some((right, count)) if count * 2 > voters.len() => {
                HashOutcome::Wrong(hashes.iter().filter(|(_, hash)| **hash != right).map(|(id, _)| *id).collect())
            }
            Some((_, count)) if (count + missing) * 2 > voters.len() => HashOutcome::Undecided,
            _ => HashOutcome::NoMajority,
        }
    }

    /// Whether this comparison says nothing about a member: it gave no hash, or there was no other hash to compare it with.
    fn leaves_open(&self, member: u64) -> bool {
        self.skipped.contains(&member) || (self.hashes.len() == 1 && self.hashes.contains_key(&member))
    }
}

/// The members that failed their last comparison, each with the source of that comparison.
#[derive(Default)]
pub(super) struct Suspects(BTreeMap<u64, HashSource>);

impl Suspects {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, member: u64) -> bool {
        self.0.contains_key(&member)
    }

    /// Adds a comparison, and updates the suspects. Returns the verdict if it confirms an earlier mismatch. `Wrong` then lists only the
    /// members that have failed twice. A verdict without a majority is confirmed only if all compared members have failed twice.
    pub fn record(&mut self, comparison: &Comparison) -> Option<HashOutcome> {
        let verdict = comparison.verdict();
        // Without a majority it is unknown which hash is correct, so all compared members fail.
        let failed = match &verdict {
            HashOutcome::Equal => Vec::new(),
            HashOutcome::Wrong(wrong) => wrong.clone(),
            HashOutcome::Undecided | HashOutcome::NoMajority => comparison.hashes.keys().copied().collect(),
        };

        // Two comparisons are independent unless both use the cached hashes of the same compaction. The planted bug, which exists only in
        // the simulation, makes a single failure count as confirmed.
        let is_independent = |earlier: &HashSource| *earlier == HashSource::Recomputed || *earlier != comparison.source;
        let has_failed_before = |id: &u64| self.0.get(id).is_some_and(is_independent) || has_planted_bug(Fault::UnpinnedHashes);
        let confirmed: Vec<u64> = failed.iter().copied().filter(has_failed_before).collect();

        // An earlier suspect stays one only if this comparison says nothing about it, or if it has failed again.
        self.0.retain(|id, _| comparison.leaves_open(*id));
        self.0.extend(failed.iter().map(|id| (*id, comparison.source)));

        match verdict {
            _ if confirmed.is_empty() => None,
            HashOutcome::Wrong(_) => Some(HashOutcome::Wrong(confirmed)),
            verdict => (confirmed == failed).then_some(verdict),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison(source: HashSource, voters: u64, hashes: &[(u64, u32)]) -> Comparison {
        let voters: BTreeSet<u64> = (1..=voters).collect();
        let hashes: BTreeMap<u64, u32> = hashes.iter().copied().collect();
        let skipped = voters.iter().copied().filter(|id| !hashes.contains_key(id)).collect();
        Comparison { source, voters, hashes, skipped }
    }

    /// The verdicts that a series of comparisons among three voters confirms.
    fn confirmed(series: &[(HashSource, &[(u64, u32)])]) -> Vec<HashOutcome> {
        let mut suspects = Suspects::default();
        series.iter().filter_map(|(source, hashes)| suspects.record(&comparison(*source, 3, hashes))).collect()
    }

    const ALL_EQUAL: &[(u64, u32)] = &[(1, 7), (2, 7), (3, 7)];
    const SECOND_DIFFERS: &[(u64, u32)] = &[(1, 7), (2, 8), (3, 7)];
    const THIRD_DIFFERS: &[(u64, u32)] = &[(1, 7), (2, 7), (3, 8)];
    const THIRD_IS_SILENT: &[(u64, u32)] = &[(1, 7), (2, 7)];
    const ALL_DIFFER: &[(u64, u32)] = &[(1, 7), (2, 8), (3, 9)];

    #[test]
    fn majority_of_voters_decides() {
        let evaluated = |voters, hashes: &[(u64, u32)]| comparison(HashSource::Recomputed, voters, hashes).verdict();
        assert_eq!(evaluated(3, ALL_EQUAL), HashOutcome::Equal);
        assert_eq!(evaluated(3, &[(1, 7)]), HashOutcome::Equal);
        assert_eq!(evaluated(3, SECOND_DIFFERS), HashOutcome::Wrong(vec![2]));
        // The comparing member may itself be the corrupt one.
        assert_eq!(evaluated(3, &[(1, 7), (2, 8), (3, 8)]), HashOutcome::Wrong(vec![1]));
        assert_eq!(evaluated(3, &[(1, 7), (2, 8)]), HashOutcome::Undecided);
        assert_eq!(evaluated(4, THIRD_DIFFERS), HashOutcome::Undecided);
        assert_eq!(evaluated(4, ALL_DIFFER), HashOutcome::NoMajority);
        assert_eq!(evaluated(3, ALL_DIFFER), HashOutcome::NoMajority);
        assert_eq!(evaluated(2, &[(1, 7), (2, 8)]), HashOutcome::NoMajority);
        assert_eq!(evaluated(5, &[(1, 7), (2, 8), (3, 7), (4, 9), (5, 7)]), HashOutcome::Wrong(vec![2, 4]));
        // Learners do not count towards the majority, but their hashes can still be found wrong.
        assert_eq!(evaluated(3, &[(1, 7), (2, 7), (9, 8)]), HashOutcome::Wrong(vec![9]));
        assert_eq!(evaluated(3, &[(1, 7), (8, 7), (9, 8)]), HashOutcome::Undecided);
    }

    #[test]
    fn second_mismatch_confirms_the_first() {
        use HashSource::*;

        let third = [HashOutcome::Wrong(vec![3])];
        assert_eq!(confirmed(&[(Recomputed, THIRD_DIFFERS), (Recomputed, THIRD_DIFFERS)]), third);
        assert_eq!(confirmed(&[(Compaction(9), THIRD_DIFFERS), (Recomputed, THIRD_DIFFERS)]), third);
        assert_eq!(confirmed(&[(Compaction(9), THIRD_DIFFERS), (Compaction(12), THIRD_DIFFERS)]), third);
        assert_eq!(confirmed(&[(Recomputed, THIRD_DIFFERS), (Recomputed, THIRD_IS_SILENT), (Recomputed, THIRD_DIFFERS)]), third);
        assert_eq!(confirmed(&[(Recomputed, &[(1, 7), (3, 8)]), (Recomputed, &[(1, 7)]), (Recomputed, THIRD_DIFFERS)]), third);
    }

    #[test]
    fn repeated_mismatch_without_a_majority_is_confirmed() {
        assert_eq!(confirmed(&[(HashSource::Recomputed, ALL_DIFFER); 2]), [HashOutcome::NoMajority]);
        assert_eq!(confirmed(&[(HashSource::Recomputed, &[(1, 7), (2, 8)][..]); 2]), [HashOutcome::Undecided]);
    }

    #[test]
    fn single_mismatch_accuses_no_member() {
        use HashSource::*;

        assert_eq!(confirmed(&[(Recomputed, THIRD_DIFFERS), (Recomputed, ALL_EQUAL), (Recomputed, THIRD_DIFFERS)]), []);
        assert_eq!(confirmed(&[(Recomputed, THIRD_DIFFERS), (Recomputed, THIRD_IS_SILENT)]), []);
        assert_eq!(confirmed(&[(Recomputed, THIRD_DIFFERS), (Recomputed, SECOND_DIFFERS)]), []);
        assert_eq!(confirmed(&[(Recomputed, THIRD_DIFFERS), (Recomputed, ALL_DIFFER)]), []);
        assert_eq!(confirmed(&[(Compaction(9), THIRD_DIFFERS); 3]), []);
    }
}
