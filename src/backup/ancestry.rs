//! A backup's place among the [timelines](crate::raft::timeline), and the relations between two backups. This module does no I/O.
//!
//! A *point* is one state of a timeline: a revision and a log index. The `order` of points compares the revision, then the index, and then,
//! between backups of the same state, the time. A *rollback* is an operator's restore over a cluster's data directory, which gives up all
//! later writes of that cluster.
//!
//! A timeline has a [fork](crate::raft::timeline::forks) for each timeline that it continues or replaces. The fork says whether the later
//! cluster *claims* the earlier one, that is, declares itself its replacement. A mere copy claims nothing. A cluster and the clusters that
//! it claims are its *family*.
//!
//! # Invariants
//! - Removing a backup needs proof that it is an [ancestor](Lineage::descends_from) of a newer one. Choosing a backup to restore destroys
//!   nothing, so the weaker relation [`supersedes`](Lineage::supersedes) is enough for that.
//! - A backup never supersedes a different state just because it was made later. Timestamps only act as a veto where the evidence is weak:
//!   a rollback, or a matching cluster id alone, does not let a backup supersede one that was made after it.

use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, TimelinePoint};
use crate::raft::timeline::forks::{self, ForkKind};

/// A backup's place among the timelines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lineage {
    pub point: TimelinePoint,
    /// For each earlier timeline, the last point that the backup's timeline contains or replaces.
    pub predecessors: Vec<TimelinePoint>,
    pub forks: Vec<Fork>,
    /// The incarnations of the members: random numbers, one for each data directory. They identify a cluster in backups without a timeline
    /// id. A sole member records none.
    pub incarnations: Vec<u64>,
    /// The peer URLs of the cluster's voters, and those in the member list with which it was restored; empty if they are unknown.
    pub peer_urls: Vec<String>,
    /// The peer URLs of voters that have left the cluster.
    pub former_urls: Vec<String>,
}

impl Lineage {
    /// Whether `earlier` is provably an earlier or equal state of this backup's timeline. `is_cluster_unique` says that the cluster's id
    /// was drawn at random.
    pub fn descends_from(&self, earlier: &Lineage, is_cluster_unique: bool) -> bool {
        let is_same_timeline = match earlier.point.timeline {
            // `earlier` has no timeline id, so other evidence must show that it stems from the same bootstrap.
            0 => is_cluster_unique || self.shares_member(earlier),
            id => id == self.point.timeline,
        };
        // `order` compares the revision first, so by itself it would accept a point with a lower revision but a higher index.
        let is_earlier = earlier.point.order() <= self.point.order() && earlier.point.index <= self.point.index;
        earlier.point.cluster_id == self.point.cluster_id && is_same_timeline && is_earlier
    }

    /// Whether this backup replaces `earlier`: either it contains all writes of `earlier`, or an operator has chosen to restore another
    /// state.
    pub fn supersedes(&self, earlier: &Lineage) -> bool {
        let own = &self.point;
        let other = &earlier.point;

        // Timeline 0 means that a backup has no timeline id. The cluster id proves nothing then, because members that lose their disks and
        // start empty get the same id again. So compare the members' incarnations or, if those are missing, the times.
        if own.cluster_id == other.cluster_id && (own.timeline == 0 || other.timeline == 0) {
            if !self.incarnations.is_empty() && !earlier.incarnations.is_empty() {
                return self.shares_member(earlier) && other.order() <= own.order();
            }
            if own.timeline == 0 {
                // If `other` has a lower revision but was made later, the cluster has probably started again from empty. So `other` must be
                // earlier both by `order` and by time.
                return other.order() <= own.order() && other.created_ms <= own.created_ms;
            }
            // Only `earlier` lacks a timeline id. The general rule below decides.
        }
        // Three cases: `other` is at or before this backup's point or one of its predecessors, on the same timeline (`reaches`); a recovery
        // has rejected `other`; or a rollback has given it up.
        self.points().any(|point| point.reaches(other)) || is_decided_over(&self.forks, other) || self.rolls_back(earlier)
    }

    /// Whether this backup's cluster was created by a rollback of the cluster of `other`, and that rollback still stands.
    ///
    /// The rollback may have restored a file without reading the store, so this backup's predecessors need not include `other`. Instead the
    /// two must share a timeline; a matching cluster id is not enough, because an empty start with the same flags gets the same id. The
    /// result is false if `other` is newer than this backup, or claims this backup's cluster: the operator may have discarded the rollback.
    fn rolls_back(&self, other: &Lineage) -> bool {
        let is_given_up = self.forks.iter().any(|fork| fork.cluster_id == other.point.cluster_id && fork.kind() == ForkKind::Rollback);
        let has_gone_on = other.point.created_ms > self.point.created_ms || other.family().any(|id| id == self.point.cluster_id);
        is_given_up && self.shares_past(other) && !has_gone_on
    }

    /// Whether the lineages show that both backups descend from the same bootstrap.
    pub fn is_related(&self, other: &Lineage) -> bool {
        self.shares_past(other) || self.supersedes(other) || other.supersedes(self)
    }

    /// Whether both backups have a timeline in common, as their own or as a predecessor. Timelines without an id do not count.
    fn shares_past(&self, other: &Lineage) -> bool {
        self.points().any(|point| point.timeline != 0 && other.points().any(|theirs| theirs.key() == point.key()))
    }

    /// The ids of this backup's cluster and of the clusters that it claims.
    pub fn family(&self) -> impl Iterator<Item = u64> {
        forks::family(self.point.cluster_id, &self.forks)
    }

    /// Whether one of the two clusters claims the other, or both claim a third.
    pub fn is_of_family(&self, other: &Lineage) -> bool {
        forks::are_related(self.family(), other.family())
    }

    /// Whether this backup's cluster was restored from the family of `original`, without a claim to replace that family.
    pub fn is_copy_of(&self, original: &Lineage) -> bool {
        // `is_ancestor` means that this backup's timeline began with the state of the fork's cluster.
        let is_copied = |fork: &Fork| fork.is_ancestor && !fork.is_claim() && original.family().any(|id| id == fork.cluster_id);
        self.forks.iter().any(is_copied) && !self.is_of_family(original)
    }

    /// Whether the cluster is known to have had a server at one of these peer URLs.
    pub fn has_run_at(&self, peer_urls: &[String]) -> bool {
        self.peer_urls.iter().chain(&self.former_urls).any(|url| peer_urls.contains(url))
    }

    fn points(&self) -> impl Iterator<Item = &TimelinePoint> {
        std::iter::once(&self.point).chain(&self.predecessors)
    }

    fn shares_member(&self, other: &Lineage) -> bool {
        self.incarnations.iter().any(|incarnation| other.incarnations.contains(incarnation))
    }
}

/// Whether a recovery has chosen the timeline with these `forks` over the point `other`.
///
/// The rejected cluster may keep writing to the store until it learns of the decision. The decision covers those later points only if the
/// operator has agreed to lose all writes of that cluster. Otherwise it covers the points up to `surveyed_revision`, the last revision that
/// the recovery saw. `decision` is 0 in a fork that no recovery has made.
pub(super) fn is_decided_over(forks: &[Fork], other: &TimelinePoint) -> bool {
    forks.iter().any(|fork| {
        // A point without a timeline id (0) matches any fork from its cluster.
        let is_same_timeline = fork.cluster_id == other.cluster_id && [0, fork.timeline].contains(&other.timeline);
        is_same_timeline && fork.decision > 0 && (fork.consent() == Consent::All || other.revision <= fork.surveyed_revision)
    })
}
