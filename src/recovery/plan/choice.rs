//! Works out the consequences of keeping one *side*, which is one version of the data. They are:
//! - the action to take;
//! - the forks that record the decision;
//! - the timelines that must have stopped writing to the backup store.
//!
//! Terms:
//! - The *survey* asks the nodes or members for their state and their data. A *participant* is one that has answered.
//! - A *candidate* is one set of data that the survey has found, such as a server's or a backup.
//! - A candidate *covers* another if it may replace the other without an operator's choice.
//! - A side's *head* is the candidate with all the side's writes.
//!
//! A [*fork*](crate::raft::timeline::forks) is a timeline's record of an earlier timeline that it continues or replaces. The fork is a
//! *claim* if the later timeline takes the place of the earlier one. A cluster's *family* is the cluster and those that it claims.
//!
//! The kept side gets a fork from every other timeline that the survey has found or heard of. When a server on one of those timelines
//! returns, the fork makes it join the kept side. The fork's consent says which writes such a server may lose by joining.
//!
//! | the other timeline | consent |
//! |---|---|
//! | the operator has chosen against it | all its writes |
//! | the kept side covers it, or only clients are left of it | none: a server that returns with further writes keeps them |
//! | it is known only from another timeline's claim | the claim's consent, [as far as it still holds](Fork::inherited) |

use super::{Action, Candidate, Choice, Participant, Side};
use crate::proto::internal::Fork;
use crate::proto::internal::fork::Consent;
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{LogEnd, LogSummary, Resolution, Watermark};
use crate::raft::timeline::forks;
use crate::recovery::rule::{self, Loss};

/// In a fork, this timeline id stands for all timelines of the cluster.
const ANY_TIMELINE: u64 = 0;

/// The answers of a survey, with the candidates and the sides that they show.
pub(super) struct Survey<'a> {
    pub participants: &'a [Participant],
    pub candidates: &'a [Candidate],
    pub sides: &'a [Side],
}

impl Survey<'_> {
    pub fn choose(&self, side: &Side) -> Choice {
        let resolution = Resolution { forks: self.forks(side), watermarks: self.watermarks() };
        Choice { side: side.clone(), action: self.action(&side.head), resolution }
    }

    fn action(&self, kept: &Candidate) -> Action {
        let claims = |id: u64| kept.log_summary.family().any(|claimed| claimed == id);
        // Whether the other clusters would join without a new decision, because the kept side already claims them all.
        let all_join = self.sides.len() == 1 && self.other_clusters(kept).all(claims);

        // If the store has backups of both the kept cluster and another, `restore --latest` cannot choose between them. The kept cluster
        // must then commit a decision, even if it already serves.
        let backups = || self.candidates.iter().filter(|it| it.source.kind() == Kind::Backup);
        let is_own = |backup: &Candidate| backup.log_summary.cluster_id == kept.log_summary.cluster_id;
        let is_store_ambiguous = backups().any(is_own) && !backups().all(is_own);

        // `has_quorum` means that `kept` is the most up-to-date server of a cluster with a quorum. `is_serving` adds that this cluster has
        // not diverged from another. With `Action::None`, nothing needs doing. `Keep` commits the decision in that cluster, and `Rebuild`
        // builds a new cluster from `kept`.
        match kept.has_quorum {
            true if kept.is_serving && all_join && !is_store_ambiguous => Action::None,
            true => Action::Keep,
            false => Action::Rebuild,
        }
    }

    /// The cluster ids of the participants, except that of `kept`. A participant without a cluster reports id 0, and is skipped.
    fn other_clusters(&self, kept: &Candidate) -> impl Iterator<Item = u64> {
        let kept_id = kept.log_summary.cluster_id;
        self.participants.iter().map(|it| it.cluster_id).filter(move |id| *id != 0 && *id != kept_id)
    }

    fn forks(&self, side: &Side) -> Vec<Fork> {
        let kept = &side.head;
        let mut decided: Vec<Fork> = self.candidates.iter().map(|other| fork_from(other, kept, self.is_given_up(other, side))).collect();

        // A cluster of which only clients are left has no candidate, but has to join too. Its timeline is unknown.
        for id in self.other_clusters(kept) {
            self.add_claim(&mut decided, &Fork::replacing(id, ANY_TIMELINE, Consent::None), kept);
        }
        // The clusters that any candidate has claimed before have to join as well.
        for claim in self.known_forks().filter(|fork| fork.is_claim()) {
            self.add_claim(&mut decided, claim, kept);
        }

        // A cluster with a quorum is kept in place, and needs no fork from its own timeline. A rebuilt cluster does need that fork, because
        // it begins a new timeline.
        if kept.has_quorum {
            decided.retain(|fork| !kept.log_summary.is_on(fork.cluster_id, fork.timeline));
        }

        // Number this decision above all earlier ones. If two clusters claim each other, the higher number wins.
        let decision = self.known_forks().map(|fork| fork.decision).max().unwrap_or(0).saturating_add(1);
        forks::merged(&[&decided]).into_iter().map(|fork| Fork { decision, ..fork }).collect()
    }

    fn known_forks(&self) -> impl Iterator<Item = &Fork> {
        self.candidates.iter().flat_map(|it| &it.log_summary.forks)
    }

    /// Whether the operator, by keeping `side`, consents to losing all writes of `other` that `side` lacks.
    fn is_given_up(&self, other: &Candidate, side: &Side) -> bool {
        let kept = &side.head;
        // Mark the kept data itself as given up if that is needed to end a warning. Data with `is_reported` was set aside by a server that
        // joined a successor, and the cluster warns that the data's last writes are lost. Only a fork with `Consent::All` ends that
        // warning, even after a rebuild from this very data. The consent loses nothing here, because the rebuilt cluster has those writes.
        if kept.source.is_reported && other.log_summary == kept.log_summary {
            return true;
        }

        // With several sides, the operator has chosen against the heads of the other sides, and against all else that `kept` does not
        // cover. The heads need their own test, because data with `is_reported` can head a side even though `kept` covers it.
        let heads_other_side = self.sides.iter().any(|it| it.name != side.name && it.head.log_summary == other.log_summary);
        self.sides.len() > 1 && (heads_other_side || !kept.covers(other))
    }

    /// Makes sure that the kept side claims the timeline that `claim` names, by adding a fork to `decided` if one is needed. Forks match by
    /// cluster and timeline; a claim on [`ANY_TIMELINE`] matches any fork from its cluster.
    fn add_claim(&self, decided: &mut Vec<Fork>, claim: &Fork, kept: &Candidate) {
        let Fork { cluster_id, timeline, revision, .. } = *claim;
        let is_in =
            |forks: &[Fork]| forks.iter().any(|it| it.cluster_id == cluster_id && (timeline == ANY_TIMELINE || it.timeline == timeline));
        if is_in(decided) {
            return;
        }

        // The claim is new to the kept side. `inherited` keeps the claim's consent to lose all writes. It drops consent to lose only a
        // suffix of the log, because the kept side may lack more than that suffix.
        if !is_in(&kept.log_summary.forks) {
            decided.push(Fork { surveyed_revision: revision, ..claim.inherited() });
        } else if self.participants.iter().any(|it| it.cluster_id == cluster_id) {
            // The kept side already has such a fork, which is enough unless a node of that cluster is still there. Then repeat the fork, so
            // that it gets this decision's number. `Consent::None` adds no consent, and removes none either: when the new forks are merged
            // with the kept side's, the stronger consent wins.
            decided.push(Fork { surveyed_revision: revision, ..Fork::replacing(cluster_id, timeline, Consent::None) });
        }
    }

    /// The watermarks of the timelines that must have stopped writing to the backup store. A cluster whose majority answers is known to
    /// run, and is left out.
    fn watermarks(&self) -> Vec<Watermark> {
        let is_known_to_run = |id: u64| self.participants.iter().any(|it| it.is_in_majority && it.cluster_id == id);
        self.candidates.iter().filter_map(|it| it.source.watermark).filter(|watermark| !is_known_to_run(watermark.cluster_id)).collect()
    }
}

/// Records that `kept` takes the place of `other`.
fn fork_from(other: &Candidate, kept: &Candidate, is_given_up: bool) -> Fork {
    let LogSummary { cluster_id, timeline, end, revision, .. } = other.log_summary;
    // If `kept` has all writes of `other`, the fork is at the end of `other`, so that only a later write counts as missing. Otherwise the
    // fork is at entry 0, so that all writes of `other` count as missing.
    let is_redundant = rule::loss(&kept.log_summary, &other.log_summary) == Loss::None;
    let LogEnd { term, index } = if is_redundant { end.unwrap_or_default() } else { LogEnd::default() };
    let consent = if is_given_up { Consent::All } else { Consent::None };
    // The decision overrides the other timeline's backups up to `surveyed_revision`. A stopped server may report revision 0, but even an
    // empty store is at revision 1.
    Fork { term, index, surveyed_revision: revision.max(1), ..Fork::replacing(cluster_id, timeline, consent) }
}
