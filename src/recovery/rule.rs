//! The rule that decides what happens when servers of two clusters meet. It is a pure function of their *log summaries*, each of which
//! describes the writes in one server's log, and it asks three questions.
//!
//! 1. **Do both belong to one deployment?** They do if they are of one [family](crate::raft::timeline::forks) (one is meant to replace the
//!    other, or both to replace a third), or if they *list* each other: each has the other's address in `JOIN`, `initial-cluster` or its
//!    membership. Any other cluster is a stranger, and has no effect. A cluster whose servers have
//!    [restored it without an operator](rests_on_self_restore) is a stranger too, unless the two list each other, or its backups are in the
//!    other cluster's backup store.
//! 2. **Does one claim the other's place?** It does if it was restored or recovered to replace the other, and is then its *successor*. A
//!    *fork*, its record of the earlier cluster, holds the claim. Only on a claim does a server ever join another cluster by itself.
//! 3. **What would be lost, and who has a quorum?** A cluster has a quorum if a majority of its voters runs, with or without a leader.
//!
//! The table of outcomes is in `docs/recovery.md`, under "When old servers return". In short, the claimed side joins its successor unless
//! that would lose writes without an operator's consent. Otherwise the clusters have *diverged*: both keep their data, and at most one
//! takes writes.
//!
//! Without a claim, neither side joins the other. If only one side has a quorum, the other side stops its writes, unless the side
//! with the quorum is empty (see the invariants). If both have a quorum, both stop, with one exception: a side keeps serving if the other
//! has never taken a write, and has inherited none that the first lacks.
//!
//! For example, cluster A runs on a, b and c. An operator believes that a and b are lost, and recovers cluster B from c. If a returns with
//! a write that had not reached c, it joins B and reports that write. If a and b were only cut off and have gone on writing, A and B both
//! stop until the operator keeps one. If B is instead a copy of A's backup with its own list, the two clusters ignore each other.
//!
//! # The facts in a log summary
//! | fact | meaning |
//! |---|---|
//! | `end` is `None` | the log has no entry, because the server has only just joined |
//! | `has_served()` | the cluster has had a leader since its bootstrap or restore. It need not have taken a write |
//! | [`is_empty`] | the cluster was bootstrapped, not restored, and this log has no write |
//! | `has_majority` | the cluster has a quorum. A quorum that returns after the cluster has stopped for its successor does not count |
//! | `has_recent_write` | the server has received a write since its process started, so its cluster has kept serving |
//!
//! In the functions below, the *keeper* is the side whose data would take the place of the other's. A *rollback* is an operator's restore
//! over a data directory of the earlier cluster. A *timeline* is a cluster's unbroken sequence of revisions. A fork names an earlier
//! timeline, and the entry up to which the later timeline has all its writes. The fork's `consent` says which writes after that entry an
//! operator has agreed to lose: none, the last ones before a disaster (`LostSuffix`), or `All`.
//!
//! # Invariants
//! - Terms and indexes are compared only within one timeline.
//! - The two sides' verdicts fit together: at most one joins the other, and at most one keeps taking writes.
//! - A cluster with a quorum stops only for another quorum, or for a successor that has writes. There is one exception: the cluster was
//!   bootstrapped empty, and a majority of its servers has no write. Such a cluster must not serve an empty store in place of the real
//!   data.

use crate::proto::internal::Fork;
use crate::proto::internal::fork::Consent;
use crate::proto::recovery::{LogEnd, LogSummary, ServerProfile};
use crate::raft::timeline::forks::{ForkKind, are_related, stated_family};

#[cfg(test)]
mod tests;

/// The writes that are lost if one side takes the place of another, from the least serious loss to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    None,
    /// An operator has chosen the other side, and so has given up these writes.
    Chosen,
    /// The lost suffix: the last writes before a disaster, whose loss an operator has accepted without seeing them.
    Suffix,
    /// No operator has accepted the loss.
    Unaccepted,
}

/// The outcome of a meeting, for one of the two servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The other cluster has no bearing on this one, at least not yet.
    Apart,
    /// This cluster goes on, and has all of the other cluster's writes, except those whose loss was accepted.
    Prevail,
    /// This server moves its data to a subdirectory, and joins the other cluster.
    Join(Loss),
    /// This server's restored cluster must never serve, because a cluster that was presumed lost still runs.
    Abandon,
    /// All data stays in place, until an operator has chosen.
    Diverged { stops_writes: bool },
}

/// The circumstances of a meeting.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Meeting {
    /// The other cluster has a leader or a majority at this moment, even if it has stopped its writes. [`meet`] returns
    /// [`Verdict::Abandon`] only if this is set.
    pub other_is_running: bool,
    /// Each of the two servers lists the other.
    pub are_listed_together: bool,
    /// Another server of this cluster has a write that this server's log may still lack, or has not read its own log yet.
    pub peer_may_have_writes: bool,
}

impl Meeting {
    pub fn with(other: &ServerProfile, are_listed_together: bool) -> Meeting {
        // `other.has_quorum` means that the server has a leader.
        let has_majority = other.log_summary.as_ref().is_some_and(|log_summary| log_summary.has_majority);
        Meeting { other_is_running: other.has_quorum || has_majority, are_listed_together, ..Meeting::default() }
    }
}

/// The verdict for the server with the log summary `own`, which meets a server of another cluster.
pub(crate) fn meet(own: &LogSummary, other: &LogSummary, meeting: Meeting) -> Verdict {
    // A cluster that has not served yet has no effect, and neither has a stranger.
    if !other.has_served() || !(meeting.are_listed_together || are_related(own.family(), other.family())) {
        return Verdict::Apart;
    }

    if succeeds(other, own) {
        return meet_successor(own, other);
    }
    // This cluster has forks, so it was restored, but it has not served yet. It is abandoned if a cluster that was presumed lost still has
    // a quorum.
    if !own.has_served() && !own.forks.is_empty() {
        return if meeting.other_is_running && must_have_stopped(own, other) { Verdict::Abandon } else { Verdict::Apart };
    }
    if succeeds(own, other) {
        // This cluster is the successor. If the old cluster has writes whose loss nobody has accepted, the two have diverged. Even then
        // this cluster stops only if the old one has a quorum, and so may have kept serving.
        return match loss(own, other) {
            Loss::Unaccepted => Verdict::Diverged { stops_writes: other.has_majority },
            _ => Verdict::Prevail,
        };
    }
    meet_without_claim(own, other, meeting)
}

fn meet_successor(own: &LogSummary, successor: &LogSummary) -> Verdict {
    // A successor without a quorum and without writes may be the remains of a failed recovery. Until an operator chooses such a successor,
    // no cluster stops for it, and no cluster with a quorum joins it.
    let is_established = successor.has_majority || successor.last_write.is_some() || is_chosen_over(successor, own);
    match loss(successor, own) {
        Loss::Unaccepted if is_established => Verdict::Diverged { stops_writes: true },
        Loss::Unaccepted => Verdict::Apart,
        _ if own.has_majority && !is_established => Verdict::Apart,
        loss => Verdict::Join(loss),
    }
}

/// The verdict when two clusters belong to one deployment but neither claims the other, for example after two independent recoveries.
fn meet_without_claim(own: &LogSummary, other: &LogSummary, meeting: Meeting) -> Verdict {
    // Whether the other cluster has writes that this cluster lacks.
    let lacks_writes = loss(own, other) == Loss::Unaccepted;
    // Give no verdict yet in two cases:
    // - This server has no entries, so it does not know its cluster's writes yet.
    // - This cluster has never had a leader, so it may still dissolve by itself. It does get a verdict if it lacks writes of the other
    //   cluster.
    if own.end.is_none() || (!lacks_writes && !own.has_served()) {
        return Verdict::Apart;
    }
    let go_on = if lacks_writes { Verdict::Diverged { stops_writes: false } } else { Verdict::Prevail };
    let stop = Verdict::Diverged { stops_writes: true };

    // An empty cluster gives way to one with data. This server's log may lag, so its cluster counts as empty only if a majority runs, and
    // none of those peers may have a write.
    if is_empty(other) && !is_empty(own) {
        return go_on;
    }
    if is_empty(own) && !is_empty(other) && own.has_majority && !meeting.peer_may_have_writes {
        return stop;
    }

    // Otherwise the quorums decide.
    let is_only_writer = own.last_write.is_some() && other.last_write.is_none();
    match (own.has_majority, other.has_majority) {
        // Neither cluster can write. The rule is applied again once either has a quorum.
        (false, false) => Verdict::Apart,
        (true, false) => go_on,
        (false, true) => stop,
        // The other cluster has never taken a write, so it stops and this cluster goes on.
        (true, true) if is_only_writer && !lacks_writes => go_on,
        (true, true) => stop,
    }
}

/// Whether a cluster has started empty, and this log has no write.
pub(super) fn is_empty(log_summary: &LogSummary) -> bool {
    log_summary.last_write.is_none() && log_summary.forks.is_empty()
}

/// Finds a successor from which `own` has diverged. `ends` has the log summary of each current timeline in the backup store.
pub(crate) fn successor_in_store<'a>(own: &LogSummary, ends: &'a [LogSummary]) -> Option<&'a LogSummary> {
    // `ends` omits the timelines that a successor has replaced. If this cluster is still listed, it has saved writes after its successor
    // was made. Then the successor was a trial restore, or both clusters are running and a warning reports that. Neither case stops this
    // cluster.
    if ends.iter().any(|end| end.cluster_id == own.cluster_id) {
        return None;
    }

    // A successor counts only if it has a write that this cluster lacks. To find out, ask what would be lost if this cluster took the
    // successor's place. In that comparison, treat this server's log as endless: a server that lags will get the rest of its own timeline
    // from its peers.
    let whole = LogSummary { end: Some(LogEnd { term: u64::MAX, index: u64::MAX }), ..own.clone() };
    let is_successor = |end: &&LogSummary| succeeds(end, own) && forks_from(end, own).any(Fork::is_claim);
    ends.iter().filter(is_successor).find(|end| loss(&whole, end) != Loss::None)
}

/// Describes a cluster that has a quorum, although `staged`, the new cluster of a recovery, presumes it lost. The old cluster may have
/// returned during the recovery, or may be unreachable only for the operator.
pub(crate) fn running_predecessor(staged: &LogSummary, others: &[ServerProfile]) -> Option<String> {
    let abandons = |other: &&ServerProfile| {
        other.log_summary.as_ref().is_some_and(|it| meet(staged, it, Meeting::with(other, false)) == Verdict::Abandon)
    };
    let ServerProfile { cluster_id, name, .. } = others.iter().find(abandons)?;
    Some(format!("cluster {cluster_id:x} has a quorum at {name}"))
}

/// Whether `other` is related to the family `own` only by the claim of a self-restore. No operator has stated that claim, and a staging
/// cluster makes it too, from a copy of the backup store. So the claim counts only if the two clusters list each other, or if this server's
/// backup store has backups of `other`.
pub(crate) fn rests_on_self_restore(own: &[u64], other: &LogSummary) -> bool {
    let own = || own.iter().copied();
    are_related(own(), other.family()) && !are_related(own(), stated_family(other.cluster_id, &other.forks))
}

/// Whether `keeper` was restored over a directory of `other`, and no recovery has compared the two since.
pub(crate) fn is_rollback_of(keeper: &LogSummary, other: &LogSummary) -> bool {
    let has = |kind| forks_from(keeper, other).any(|fork| fork.kind() == kind);
    succeeds(keeper, other) && has(ForkKind::Rollback) && !has(ForkKind::Decision)
}

/// Whether `own` is a rollback that has never served, while the cluster of `other` is still serving. The operator has then not stopped the
/// old cluster, and may have meant to repair only one server. An old majority with neither a leader nor a recent write does not count as
/// serving: it may have just been started together with the rollback.
pub(crate) fn is_premature_rollback(own: &LogSummary, other: &ServerProfile) -> bool {
    other.log_summary.as_ref().is_some_and(|theirs| {
        let serves = other.has_quorum || (theirs.has_majority && theirs.has_recent_write);
        serves && !own.has_served() && is_rollback_of(own, theirs)
    })
}

/// Whether `later` takes the place of `earlier`. If each has a fork from the other, the operator's last decision counts.
pub(crate) fn succeeds(later: &LogSummary, earlier: &LogSummary) -> bool {
    let decision = |of: &LogSummary, about: &LogSummary| {
        // A claim on another cluster covers all its timelines. Two timelines can also share a cluster id; then the fork must name the
        // other's timeline exactly, or a cluster with a fork from its own past would claim every timeline with its id.
        let applies =
            |fork: &&Fork| fork.cluster_id == about.cluster_id && (of.cluster_id != about.cluster_id || fork.timeline == about.timeline);
        of.forks.iter().filter(|fork| fork.is_claim()).filter(applies).map(|fork| fork.decision).max()
    };
    // Each recovery gives its forks a `decision` number above all that it has seen. Any other claim has the number 0. `None` stands for no
    // claim, and is less than any number.
    decision(later, earlier) > decision(earlier, later)
}

/// Whether an operator has chosen `keeper`, and has given up all writes of `other` that `keeper` lacks.
pub(crate) fn is_chosen_over(keeper: &LogSummary, other: &LogSummary) -> bool {
    succeeds(keeper, other) && forks_from(keeper, other).any(|fork| fork.consent() == Consent::All)
}

/// Whether an operator has yet to acknowledge the loss of the writes in `suffix`. `suffix` is the data that a server left behind when it
/// joined a successor. Returns `false` if `keeper` does not replace the cluster of `suffix`, for example because the old cluster was kept
/// after all.
pub(crate) fn is_suffix_unacknowledged(keeper: &LogSummary, suffix: &LogSummary) -> bool {
    // Check the fork's consent too, because `loss` sees only the readable part of a damaged suffix, which may show no loss.
    let is_left_behind = forks_from(keeper, suffix).any(|fork| fork.consent() == Consent::LostSuffix) || loss(keeper, suffix) != Loss::None;
    // An operator who chooses `keeper` has seen the loss. A rollback beside a cluster that was still serving does not count as such a
    // choice, because the operator cannot have known of the later writes.
    let is_acknowledged = is_chosen_over(keeper, suffix) && !(suffix.has_recent_write && is_rollback_of(keeper, suffix));
    succeeds(keeper, suffix) && !is_acknowledged && is_left_behind
}

/// The forks of `keeper` from the timeline of `other`.
pub(crate) fn forks_from<'a>(keeper: &'a LogSummary, other: &'a LogSummary) -> impl Iterator<Item = &'a Fork> {
    keeper.forks.iter().filter(|fork| other.is_on(fork.cluster_id, fork.timeline))
}

/// The loss if `keeper` takes the place of `other`.
pub(crate) fn loss(keeper: &LogSummary, other: &LogSummary) -> Loss {
    let mut worst = loss_on_timeline(keeper, other);

    // `other` also holds the writes of its ancestors. A keeper that has any entry of `other`'s timeline has those writes too. Any other
    // keeper must be checked against each ancestor, up to the entry at which `other` forked from it. A fork with index 0 means that no
    // entry of that timeline was kept.
    let shares_an_entry = keeper.shares_timeline(other) || forks_from(keeper, other).any(|fork| fork.index > 0);
    if !shares_an_entry {
        for &Fork { cluster_id, timeline, term, index, .. } in other.forks.iter().filter(|fork| fork.is_ancestor) {
            // `part` stands for the ancestor's log up to the fork, as if its last entry were a committed write.
            let part =
                LogSummary { cluster_id, timeline, last_write: Some(LogEnd { term, index }), committed: index, ..LogSummary::default() };
            // Another restored cluster has served these writes, so losing them needs new consent.
            if loss_on_timeline(keeper, &part) != Loss::None {
                worst = Loss::Unaccepted;
            }
        }
    }

    // An operator's choice of `keeper` covers any loss. Consent to lose a suffix counts only if `keeper` is the successor.
    match worst {
        Loss::None => Loss::None,
        _ if is_chosen_over(keeper, other) => Loss::Chosen,
        Loss::Suffix if succeeds(keeper, other) => Loss::Suffix,
        _ => Loss::Unaccepted,
    }
}

/// As [`loss`], but ignores the ancestors of `other`, and an operator's choice of a side.
fn loss_on_timeline(keeper: &LogSummary, other: &LogSummary) -> Loss {
    let Some(write) = other.last_write else { return Loss::None };

    // Whether a log that ends at `end` counts as having `write`. There are two conditions:
    // - The log ends no earlier than `write` by `rank`, which orders by term, then by index.
    // - The log reaches the index of `write`, or only `other.committed` if `write` is uncommitted and so may be lost.
    // Raft alone would need only the first. But servers that restart from older copies of their disks can begin a later term without
    // entries that were committed.
    let includes_write = |end: LogEnd| match end.term {
        // The term is unknown, as in a fork that was derived from a stored timeline.
        0 => write.index <= end.index,
        _ => write.rank() <= end.rank() && write.index.min(other.committed) <= end.index,
    };
    if keeper.shares_timeline(other) {
        return if keeper.end.is_some_and(includes_write) { Loss::None } else { Loss::Unaccepted };
    }

    let at_fork = |fork: &Fork| {
        // `Consent::LostSuffix` covers only the last writes before a disaster, not those of a cluster that went on running. A recent write
        // shows that it went on. So does a write of a later term than the fork's, unless the successor was made from a backup
        // (`covers_later_terms`) and the old cluster has no quorum: the election may then have happened between the backup and the
        // disaster.
        let is_of_later_term = fork.term != 0 && write.term > fork.term;
        let is_beyond_suffix = other.has_recent_write || (is_of_later_term && (other.has_majority || !fork.covers_later_terms));
        if includes_write(LogEnd { term: fork.term, index: fork.index }) {
            Loss::None
        } else if fork.consent() == Consent::LostSuffix && !is_beyond_suffix {
            Loss::Suffix
        } else {
            Loss::Unaccepted
        }
    };
    // The fork with the least loss counts. Without a fork from this timeline, `keeper` has none of its writes.
    forks_from(keeper, other).map(at_fork).min().unwrap_or(Loss::Unaccepted)
}

/// Whether `successor` may serve only if `other` has stopped. False if an operator has chosen `successor` over `other`. Otherwise true if
/// `other` is the parent, from whose data `successor` was made, or if the servers of `other` would not join `successor`.
fn must_have_stopped(successor: &LogSummary, other: &LogSummary) -> bool {
    // Forks are ordered newest first, so the first ancestor is the parent.
    let is_parent = successor.forks.iter().find(|fork| fork.is_ancestor).is_some_and(|parent| parent.cluster_id == other.cluster_id);
    let would_join = succeeds(successor, other) && loss(successor, other) != Loss::Unaccepted;
    !is_chosen_over(successor, other) && (is_parent || !would_join)
}
