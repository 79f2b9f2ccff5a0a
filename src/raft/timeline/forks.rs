//! The model of ancestry. A *timeline* is a cluster's unbroken sequence of revisions, and its *forks* record the timelines that it
//! continues or replaces, one fork for each.
//!
//! A fork says how much of an earlier timeline the later one contains, and whether the later one claims it.
//! - A timeline *claims* another if it is meant to replace it and take over its servers. The fork's *consent* says which further writes
//!   of the claimed timeline an operator has agreed to lose: none, its last writes before a disaster (`LostSuffix`), or all.
//! - An *ancestor* is a timeline whose state the later one began with. The *parent* is the most recent ancestor.
//! - A *successor* claims its parent and inherits the parent's claims; a *copy* claims nothing.
//! - A *family* is a cluster and those that it claims. A server never joins a cluster of another family by itself.
//!
//! # Example
//! Cluster A is lost, and an operator restores its backup as B on the same machines, with `--rejoin`. Later B's disks are lost, and its
//! servers restore themselves as C. An operator then tries a backup of C on a spare machine, without `--rejoin`, which creates D. Each
//! restore adds a fork from its parent in front of the parent's own forks.
//!
//! The table gives each fork's position and `ForkKind`: `Restore` for an operator's claim, `Automatic` for a claim without an operator, and
//! `Copy` for no claim. The *stated family* is the part of the family that an operator has vouched for: it excludes the claims that an
//! automatic restore has made or inherited.
//!
//! ```text
//! cluster   forks, newest first                                      family    stated family
//! A         none                                                     A         A
//! B         A at entry 300, Restore                                  A B       A B
//! C         B at entry 50, Automatic; A at entry 300, Restore        A B C     C
//! D         C at entry 20, Copy; B at 50, Copy; A at 300, Copy       D         D
//! ```
//!
//! - If a server of A restarts from its old disk with writes up to entry 305, it joins C, and reports the writes after entry 300. C has
//!   inherited B's claim on A, with the operator's consent to lose them.
//! - If a server of B restarts from its old disk with writes up to entry 55, it keeps its data, and does not join C. No operator has agreed
//!   to lose them.
//! - D contains the data of A, B and C, but claims none of them. Their servers ignore D.
//! - A staging cluster that restored itself from a copy of B's backup store would have the same forks as C. So the clusters that C claims
//!   are not in C's [stated family](stated_family). Before a returning server accepts C's claim, the [recovery rule](crate::recovery::rule)
//!   asks for more evidence. Either the two clusters list each other's servers, or the returning server's own backup store shows C.
//!
//! # Invariants
//! - The fork from an ancestor never moves. It marks the ancestor's last entry that the timeline is known to contain.
//! - The parent is the first ancestor in the list. The other forks are only roughly ordered by age, because a restore moves the forks from
//!   all timelines that it finds in the backup store to the front, behind the parent.
//!
//! # Caveats
//! - A stored timeline may have no forks. They are then derived from its `predecessors`, an older record of the same ancestry that has no
//!   Raft terms.
//! - Data of releases up to 0.1.5 does not record whether a restore was meant as a copy, so such a restore counts as a claim, unless a
//!   node's own files say otherwise.

use super::PREDECESSORS_MAX;
use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, Timeline, TimelinePoint};

/// The intent behind a fork. It is not stored, but derived from two fields of the fork:
/// - `consent` says which later writes of the earlier timeline an operator has agreed to lose.
/// - `decision` is nonzero if a recovery has made the fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForkKind {
    /// The later timeline claims nothing.
    Copy,
    /// No operator has agreed to lose a write, as when servers restore a backup by themselves.
    Automatic,
    /// An operator has restored a backup or forced a new cluster, and accepts the loss of the last writes.
    Restore,
    /// An operator has restored over a directory of the earlier cluster, and gives up all its later writes without reviewing them.
    Rollback,
    /// A recovery has compared the two timelines.
    Decision,
}

impl Fork {
    pub(crate) fn kind(&self) -> ForkKind {
        // The order matters: a fork without a claim is a `Copy` even if a recovery has made it. Any other fork of a recovery is a
        // `Decision`, whatever its consent.
        match self.consent() {
            Consent::Unclaimed => ForkKind::Copy,
            _ if self.decision > 0 => ForkKind::Decision,
            Consent::None => ForkKind::Automatic,
            Consent::LostSuffix => ForkKind::Restore,
            Consent::All => ForkKind::Rollback,
        }
    }

    /// A fork from a timeline of which nothing is kept. A `timeline` of 0 stands for all timelines of the cluster.
    pub(crate) fn replacing(cluster_id: u64, timeline: u64, consent: Consent) -> Fork {
        Fork { cluster_id, timeline, consent: consent.into(), ..Fork::default() }
    }

    /// A fork from an *ancestor*, a timeline whose state the later one began with. `term` is the term of the entry at `point`, or 0 if
    /// unknown.
    pub(crate) fn at(point: TimelinePoint, term: u64, consent: Consent) -> Fork {
        let TimelinePoint { cluster_id, timeline, revision, index, .. } = point;
        Fork { term, index, revision, is_ancestor: true, ..Fork::replacing(cluster_id, timeline, consent) }
    }

    /// Passes this claim on to a cluster that replaces the claim's holder without continuing it, as in a second rollback. Suppose that B
    /// claims A with this fork, and C replaces B but has none of B's writes. Then C claims A too, with the returned fork.
    ///
    /// Consent to lose all of A's writes carries over. Consent to lose only A's *suffix*, the writes that B lacked, does not, because C may
    /// lack more than that suffix.
    pub(crate) fn inherited(&self) -> Fork {
        let consent = if self.consent() == Consent::LostSuffix { Consent::None } else { self.consent() };
        Fork::replacing(self.cluster_id, self.timeline, consent)
    }

    /// Whether the later timeline takes the place of the earlier one.
    pub(crate) fn is_claim(&self) -> bool {
        self.consent() != Consent::Unclaimed
    }

    /// Combines two forks from the same timeline. Keeps the stronger consent. If only one is an ancestor's fork, its position is kept;
    /// otherwise the later position is.
    fn merged(self, other: Fork) -> Fork {
        let further = std::cmp::max_by_key(other, self, |fork| (fork.is_ancestor, fork.term, fork.index));
        // `consent` is compared as a number, in the rising order `Unclaimed`, `None`, `LostSuffix`, `All`. `surveyed_revision` is the last
        // revision that a recovery has seen. `covers_later_terms` extends `LostSuffix` to the writes of later Raft terms.
        Fork {
            consent: self.consent.max(other.consent),
            decision: self.decision.max(other.decision),
            surveyed_revision: self.surveyed_revision.max(other.surveyed_revision),
            covers_later_terms: self.covers_later_terms || other.covers_later_terms,
            ..further
        }
    }
}

/// Merges lists of forks into one fork from each timeline, in the order in which the timelines first appear. Timelines beyond the first
/// [`PREDECESSORS_MAX`] are dropped.
pub(crate) fn merged(forks: &[&[Fork]]) -> Vec<Fork> {
    let mut merged: Vec<Fork> = Vec::new();
    for fork in forks.iter().copied().flatten() {
        match merged.iter().position(|known| (known.cluster_id, known.timeline) == (fork.cluster_id, fork.timeline)) {
            Some(at) => merged[at] = merged[at].merged(*fork),
            None if merged.len() < PREDECESSORS_MAX => merged.push(*fork),
            None => {}
        }
    }
    merged
}

/// The ids of a cluster with these forks, and of the clusters that it claims.
pub(crate) fn family(cluster_id: u64, forks: &[Fork]) -> impl Iterator<Item = u64> {
    forks.iter().filter(|fork| fork.is_claim()).map(|fork| fork.cluster_id).chain([cluster_id])
}

/// The part of the [family](family) that an operator has stated.
///
/// In a *self-restore*, servers restore a backup without an operator. So the claim of the most recent self-restore is excluded, and so are
/// all older claims, which were inherited through it. If an operator restores C of the module's example as E, with `--rejoin`, then E's
/// family is A B C E, and its stated family is C E.
pub(crate) fn stated_family(cluster_id: u64, forks: &[Fork]) -> Vec<u64> {
    // Collect the claims up to the first self-restore.
    let mut stated: Vec<Fork> = Vec::new();
    for fork in forks.iter().filter(|fork| fork.is_claim()) {
        // A self-restore creates a new cluster, so its fork names a cluster that is not in the family so far. An automatic fork can also
        // stay within one cluster: a running cluster begins a new timeline if its backup store contradicts its log.
        let is_from_further_cluster = family(cluster_id, &stated).all(|id| id != fork.cluster_id);
        let is_self_restore = fork.is_ancestor && fork.kind() == ForkKind::Automatic && is_from_further_cluster;

        if is_self_restore {
            // The forks are only roughly ordered, so remove any claims in `stated` that are older than the self-restore.
            stated.retain(|claim| {
                if claim.is_ancestor {
                    // Revisions rise across restores, so an ancestor that is older than the self-restore has a lower revision.
                    claim.revision >= fork.revision
                } else {
                    // The age of this claim is unknown, so it stays only if an operator has made it.
                    claim.kind() != ForkKind::Automatic
                }
            });
            break;
        }
        stated.push(*fork);
    }
    family(cluster_id, &stated).collect()
}

/// Whether two [families](family) overlap: either cluster claims the other, or both claim a third.
pub(crate) fn are_related(first: impl IntoIterator<Item = u64>, second: impl IntoIterator<Item = u64>) -> bool {
    let second = Vec::from_iter(second);
    first.into_iter().any(|id| second.contains(&id))
}

/// Withdraws the claim of each fork that `is_meant` selects, which makes it a `Copy`.
pub(crate) fn disclaim(forks: &mut [Fork], is_meant: impl Fn(&Fork) -> bool) {
    for fork in forks.iter_mut().filter(|fork| is_meant(fork)) {
        fork.set_consent(Consent::Unclaimed);
    }
}

impl Timeline {
    /// The forks of this timeline, which belongs to the cluster `cluster_id`. If it records none, they are derived from its parent and
    /// predecessors.
    pub(crate) fn known_forks(&self, cluster_id: u64) -> Vec<Fork> {
        if !self.forks.is_empty() {
            return self.forks.clone();
        }

        // A point's key is its cluster id and timeline id. A point with this cluster's id and the timeline id 0 is not a fork. It only
        // marks where this cluster's timeline was given its id.
        let is_fork = |point: &&TimelinePoint| point.key() != (cluster_id, 0);
        // A timeline without forks records no consent. A point in another cluster is taken for an operator's restore, and a point in this
        // cluster for an automatic fork.
        let consent = |point: &TimelinePoint| if point.cluster_id == cluster_id { Consent::None } else { Consent::LostSuffix };
        let parent = self.parent.iter().filter(is_fork).map(|point| Fork::at(*point, 0, consent(point)));
        let others =
            self.predecessors.iter().filter(is_fork).map(|point| Fork { is_ancestor: false, ..Fork::at(*point, 0, consent(point)) });
        merged(&[&parent.chain(others).collect::<Vec<_>>()])
    }

    /// The oldest other cluster that this timeline, of the cluster `cluster_id`, descends from.
    pub(crate) fn first_cluster(&self, cluster_id: u64) -> Option<u64> {
        self.known_forks(cluster_id).iter().rfind(|fork| fork.is_ancestor && fork.cluster_id != cluster_id).map(|fork| fork.cluster_id)
    }

    /// Adds `forks` in front of the existing ones, merging those that are from the same timeline.
    pub(crate) fn with_forks(self, forks: &[Fork]) -> Timeline {
        Timeline { forks: merged(&[forks, &self.forks]), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_drops_further_timelines_but_still_updates_known_ones() {
        let forks: Vec<Fork> = (0..=PREDECESSORS_MAX as u64).map(|timeline| Fork::replacing(1, timeline, Consent::None)).collect();
        let merged = merged(&[&forks, &[Fork::replacing(1, 0, Consent::All)]]);
        assert_eq!(merged[0].kind(), ForkKind::Rollback);
        assert_eq!(merged[1..], forks[1..PREDECESSORS_MAX]);
    }

    #[test]
    fn claim_of_unknown_age_is_stated_only_if_an_operator_has_made_it() {
        let self_restore = Fork { is_ancestor: true, ..Fork::replacing(4, 0, Consent::None) };
        let forks = [Fork::replacing(2, 0, Consent::None), Fork::replacing(3, 0, Consent::LostSuffix), self_restore];
        assert_eq!(stated_family(1, &forks), [3, 1]);
    }
}
