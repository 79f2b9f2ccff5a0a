//! Groups all surveyed data into sides, and decides what a recovery does. All of it is pure.
//!
//! In a *survey*, the operator's command asks each node or member for its *sources*, the copies of data from which it could rebuild a
//! cluster. A source is its server, a backup, or data that was *set aside*: the files that a former server left behind when it joined
//! another cluster. Here a *copy* is always such a copy of data, held in a [`Candidate`]. A cluster *serves* if it has a quorum and has not
//! diverged from another.
//!
//! A *side* is a source that has writes which the others lack, called its *head*, together with the copies that the head *covers*, or makes
//! redundant. If there is only one side, the plan chooses it. Otherwise the operator must name a side. [`choice`] then works out the action
//! and the [forks](crate::raft::timeline::forks) for that side, which record the [timelines](crate::raft::timeline) that it replaces.
//!
//! For example, cluster A ran on a, b and c, and only c answers. Its log ends at entry 90, and the backup store has A's log up to entry
//! 100. The backup has all of c's writes, so there is one side. That side has no quorum, so cluster B is [rebuilt](Action::Rebuild) from
//! the backup.
//!
//! Later it turns out that a and b were only cut off, and that A and B have both taken writes. Neither has all writes of the other, so
//! there are two sides. The operator names c, which now runs B. B has a quorum, so it is [kept](Action::Keep): it commits a fork from A
//! with the consent to lose all of A's later writes. By the [rule], a and b then join B.
//!
//! # Invariants
//! - Unless the operator names a side, the chosen source has every write of every other source, except those whose loss an operator has
//!   accepted before.
//! - Unless the operator names a side, a cluster that serves is never replaced by a backup, or by data that was set aside.
//! - The choice depends only on the answers, not on their order, so operators who reach the same nodes get the same plan. No clock is
//!   involved.

use std::cmp::Reverse;

use self::choice::Survey;
use super::rule::{self, Loss};
use crate::proto::recovery::source::Kind;
use crate::proto::recovery::{LogEnd, LogSummary, Resolution, Rival, Source};

mod choice;
#[cfg(test)]
mod tests;

/// A node or a member that has answered a survey.
#[derive(Clone, Debug, Default)]
pub(crate) struct Participant {
    /// Unique among the participants.
    pub id: u128,
    pub name: String,
    /// The id of its cluster, or 0 if it has none.
    pub cluster_id: u64,
    /// The clusters that its cluster claims to replace.
    pub former_clusters: Vec<u64>,
    /// Whether its cluster is known to have had no write.
    pub has_never_served: bool,
    /// Whether its server and a majority of its cluster are both up.
    pub is_in_majority: bool,
    /// Breaks ties between equal sources: the participant with the highest value wins.
    pub suitability: u8,
    pub sources: Vec<Source>,
    /// The clusters from which its cluster has diverged, according to its stored [verdicts](crate::recovery::rule).
    pub rivals: Vec<Rival>,
}

/// One copy of a cluster's data.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    /// The id of the participant that has this copy. `None` if the data is unreachable: the copy then stands for a rival that is known only
    /// from a participant's stored verdict.
    pub holder: Option<u128>,
    pub holder_name: String,
    pub source: Source,
    pub log_summary: LogSummary,
    suitability: u8,
    /// Whether this copy represents a cluster with a quorum. Set only for the most up-to-date server of such a cluster.
    has_quorum: bool,
    /// Whether `has_quorum` is set and the cluster has not diverged from another.
    is_serving: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Side {
    /// The name by which the operator chooses this side.
    pub name: String,
    /// The copy that has all writes of the side. If the side has a quorum, this is its most up-to-date server.
    pub head: Candidate,
    /// The names of the participants whose servers are on its timeline.
    pub servers: Vec<String>,
}

/// The work for the chosen side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// The side serves, and all other clusters join it by themselves.
    None,
    /// The side has a quorum, and commits the operator's choice to its log.
    Keep,
    /// A new cluster is built from the side's head.
    Rebuild,
}

#[derive(Clone, Debug)]
pub(crate) struct Choice {
    pub side: Side,
    pub action: Action,
    /// The record of the choice: a fork from each timeline that the side replaces, and the *watermarks* (last signs of life in the backup
    /// store) of the timelines that are presumed to have stopped.
    pub resolution: Resolution,
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub sides: Vec<Side>,
    /// `None` if the operator has to name a side.
    pub choice: Option<Choice>,
    /// Descriptions of writes that may be missing from every side.
    pub gaps: Vec<String>,
}

/// Why there is no plan.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    NoSource,
    /// The operator's name does not lead to one usable side, for this reason.
    Name(String),
}

impl Candidate {
    pub fn has_quorum(&self) -> bool {
        self.has_quorum
    }

    fn is_server(&self) -> bool {
        self.holder.is_some() && self.source.kind() == Kind::Server
    }

    /// Whether this copy may take the place of `other` without an operator's choice, so that `other` does not form a side of its own.
    ///
    /// In general it may if it has all writes of `other`, or if an operator has accepted the loss of the rest. Each `return false` is a
    /// case in which that is not enough.
    fn covers(&self, other: &Candidate) -> bool {
        let own = &self.log_summary;
        let theirs = &other.log_summary;
        // The loss if this copy replaces `other`. Two kinds have an operator's consent: `Chosen`, the writes of a side that the operator
        // has decided against, and `Suffix`, the last writes before a disaster, which the operator has given up without seeing them.
        let loss = rule::loss(own, theirs);

        // A rival whose data is unreachable cannot stand in for data that a participant has.
        if self.holder.is_none() && other.holder.is_some() {
            return false;
        }
        if own.shares_timeline(theirs) {
            return loss == Loss::None;
        }

        // `other` may have replaced this copy, as when an operator restores an older backup on purpose. This copy then has more writes, but
        // the operator has accepted their loss, so they must not make it win again.
        if matches!(rule::loss(theirs, own), Loss::Chosen | Loss::Suffix) {
            return false;
        }

        // A *successor* is a cluster that claims the place of another, its predecessor. One that exists only in the backup store may come
        // from a trial restore. It does not replace a predecessor that still has a quorum, or that is itself offered as a backup: the store
        // offers only timelines that are still open.
        let is_successor = rule::succeeds(own, theirs);
        let is_successor_in_store = is_successor && self.source.kind() == Kind::Backup;
        let other_has_gone_on = other.has_quorum || other.source.kind() == Kind::Backup;
        if is_successor_in_store && other_has_gone_on {
            return false;
        }

        // A restored cluster that has no quorum and has never had a leader (`has_served`) does not replace a cluster with a quorum: the
        // operator may have restored a single server by mistake.
        if other.has_quorum && !self.has_quorum && !own.has_served() {
            return false;
        }

        // Only a running successor replaces a cluster that serves.
        let is_running_successor = is_successor && self.is_server();
        if other.is_serving && !is_running_successor {
            return false;
        }

        match loss {
            Loss::None => true,
            // An operator has accepted this loss. That counts only if a server holds the successor's data, or if `other`, which has the
            // lost writes, is already set aside.
            Loss::Chosen | Loss::Suffix => is_running_successor || other.source.kind() == Kind::SetAside,
            Loss::Unaccepted => false,
        }
    }
}

/// Plans a recovery. `keep` is the operator's choice of a side.
pub(crate) fn plan(participants: &[Participant], keep: Option<&str>) -> Result<Plan, Refusal> {
    let candidates = candidates(participants);
    let sides = sides(&candidates);
    if sides.iter().all(|side| side.head.holder.is_none()) {
        return Err(Refusal::NoSource);
    }

    let chosen = match (keep, &sides[..]) {
        (Some(name), _) => Some(find_side(&sides, name)?),
        (None, [only]) => Some(only),
        (None, _) => None,
    };
    let choice = chosen.map(|side| Survey { participants, candidates: &candidates, sides: &sides }.choose(side));
    Ok(Plan { gaps: gaps(&candidates, participants), sides, choice })
}

/// All copies that are related to the participants' clusters, the best first.
fn candidates(participants: &[Participant]) -> Vec<Candidate> {
    let mut all = Vec::new();
    for participant in participants {
        let Participant { id, cluster_id, former_clusters, suitability, .. } = participant;
        let candidate = |holder, name: &str, source, log_summary| Candidate {
            holder,
            holder_name: name.into(),
            source,
            log_summary,
            suitability: *suitability,
            has_quorum: false,
            is_serving: false,
        };
        for source in &participant.sources {
            // A standalone member without `auto` sends no log summary. Assume then that its last entry is a write, and that its cluster has
            // none of the writes of its former clusters.
            let log_summary = source.log_summary.clone().unwrap_or_else(|| LogSummary::assumed(*cluster_id, source.end, former_clusters));
            let has_quorum = participant.is_in_majority && source.kind() == Kind::Server;
            all.push(Candidate { has_quorum, ..candidate(Some(*id), &participant.name, source.clone(), log_summary) });
        }
        // Add the rivals, so that a diverged cluster forms a side even if none of its servers has answered.
        all.extend(
            participant.rivals.iter().filter_map(|rival| Some(candidate(None, &rival.name, Source::default(), rival.log_summary.clone()?))),
        );
    }
    retain_related(&mut all, participants);

    // Sort the newest log first, and among equal logs prefer the more suitable participant, and then a server. The holder and the name only
    // make the order independent of the order of the answers.
    all.sort_by_cached_key(|copy| {
        Reverse((copy.log_summary.end.map(LogEnd::rank), copy.suitability, copy.is_server(), copy.holder, copy.source.name.clone()))
    });

    // Drop duplicates, because every node of a large cluster may offer the same backup. Servers are always kept, so that each side can list
    // its servers.
    let mut distinct: Vec<Candidate> = Vec::new();
    for mut candidate in all {
        let cluster_id = candidate.log_summary.cluster_id;
        // Only the first server of a cluster, which has the newest log, represents its quorum.
        candidate.has_quorum &= !distinct.iter().any(|known| known.has_quorum && known.log_summary.cluster_id == cluster_id);
        candidate.is_serving = candidate.has_quorum
            && participants.iter().all(|participant| participant.cluster_id != cluster_id || participant.rivals.is_empty());
        if candidate.is_server()
            || !distinct.iter().any(|known| known.source == candidate.source && known.log_summary == candidate.log_summary)
        {
            distinct.push(candidate);
        }
    }

    // `sides` picks its heads in this order, so the copies that cover the most others come first. Among those, prefer a quorum, then
    // reachable data, and then the copy that succeeds the most others. The sort is stable, so the order above breaks remaining ties.
    let all = distinct.clone();
    distinct.sort_by_cached_key(|copy| {
        let covered = all.iter().filter(|other| copy.covers(other)).count();
        let succeeded = all.iter().filter(|other| rule::succeeds(&copy.log_summary, &other.log_summary)).count();
        Reverse((covered, copy.has_quorum, copy.holder.is_some(), succeeded))
    });
    distinct
}

/// Drops the candidates that are unrelated to the participants' clusters: backups of restored clusters that replace no other, backups of
/// other clusters that share the store, and leftovers from a directory's earlier uses.
fn retain_related(candidates: &mut Vec<Candidate>, participants: &[Participant]) {
    // The clusters that the participants name: their own, and those that their own clusters claim.
    let mut named: Vec<u64> =
        participants.iter().flat_map(|participant| participant.former_clusters.iter().copied().chain([participant.cluster_id])).collect();
    named.sort_unstable();
    named.dedup();

    // The *family* of a candidate is its cluster and the clusters that it claims. `claimed` has the families of the named clusters and of
    // the rivals (the candidates without a holder). A candidate stays if its own family overlaps `named` or `claimed`. That keeps both the
    // predecessors and the successors of the participants' clusters.
    let is_named = |copy: &&Candidate| copy.holder.is_none() || named.contains(&copy.log_summary.cluster_id);
    let claimed: Vec<u64> = candidates.iter().filter(is_named).flat_map(|copy| copy.log_summary.family()).collect();
    candidates.retain(|copy| copy.log_summary.family().any(|id| named.contains(&id) || claimed.contains(&id)));
}

/// Groups the candidates, which are sorted best first, into sides. Each candidate that no earlier head covers heads a new side.
fn sides(candidates: &[Candidate]) -> Vec<Side> {
    let mut heads: Vec<&Candidate> = Vec::new();
    for candidate in candidates {
        if !heads.iter().any(|head| head.covers(candidate)) {
            heads.push(candidate);
        }
    }

    // A cluster with a quorum may have taken writes since the survey, so its server replaces every other head on the same timeline.
    for server in candidates.iter().filter(|copy| copy.has_quorum) {
        let is_same = |head: &&Candidate| head.holder.is_some() && head.log_summary.shares_timeline(&server.log_summary);
        if let Some(at) = heads.iter().position(is_same) {
            heads.retain(|head| !is_same(head));
            heads.insert(at, server);
        }
    }

    // A server that has joined a successor may have set aside writes that the successor lacks. If the cluster's health warns of that loss,
    // the source has `is_reported` set. Unless an operator has acknowledged the loss, make such a source a side. The operator can then
    // either accept the loss by keeping the serving side, or choose those writes instead. A further side would make a rebuild wait for the
    // operator, so add it only if there is exactly one side so far, and that side is serving.
    if let [only] = heads[..]
        && only.is_serving
    {
        for suffix in
            candidates.iter().filter(|copy| copy.source.is_reported && rule::is_suffix_unacknowledged(&only.log_summary, &copy.log_summary))
        {
            if !heads[1..].iter().any(|head| head.covers(suffix)) {
                heads.push(suffix);
            }
        }
    }

    let mut sides: Vec<Side> = heads.into_iter().map(|head| side(head, candidates)).collect();
    // Host names need not be unique, so rename ambiguous sides after their cluster and timeline.
    let ambiguous: Vec<bool> = sides.iter().map(|side| sides.iter().filter(|other| other.is_called(&side.name)).count() > 1).collect();
    for (side, _) in sides.iter_mut().zip(ambiguous).filter(|(_, is_ambiguous)| *is_ambiguous) {
        let LogSummary { cluster_id, timeline, end, .. } = side.head.log_summary;
        let reach = if side.head.holder.is_some() { format!("t{}", end.unwrap_or_default().term) } else { "absent".into() };
        side.name = format!("{cluster_id:x}-{timeline:x}-{reach}");
    }
    sides
}

fn side(head: &Candidate, candidates: &[Candidate]) -> Side {
    // A head with a quorum stands for its whole cluster, so it need not cover the other servers on its timeline.
    let is_on_side = |copy: &&Candidate| {
        copy.is_server() && copy.log_summary.shares_timeline(&head.log_summary) && (head.has_quorum || head.covers(copy))
    };
    let mut servers: Vec<String> = candidates.iter().filter(is_on_side).map(|server| server.holder_name.clone()).collect();
    servers.sort();

    let name = servers.first().cloned().unwrap_or_else(|| match head.source.kind() {
        // A server would have been listed in `servers`, so this is a rival, whose default source has this kind.
        Kind::Server => format!("absent-{:x}", head.log_summary.cluster_id),
        Kind::SetAside => format!("{}/{}", head.holder_name, head.source.name),
        Kind::Backup => {
            // Timeline 0 means that the timeline has no id.
            format!("backup-{:x}", if head.log_summary.timeline == 0 { head.log_summary.cluster_id } else { head.log_summary.timeline })
        }
    });
    Side { name, head: head.clone(), servers }
}

impl Side {
    fn is_called(&self, name: &str) -> bool {
        self.name == name || self.servers.iter().any(|server| server == name)
    }
}

fn find_side<'a>(sides: &'a [Side], name: &str) -> Result<&'a Side, Refusal> {
    let usable: Vec<&str> = sides.iter().filter(|side| side.head.holder.is_some()).map(|side| side.name.as_str()).collect();
    let problem = match sides.iter().filter(|side| side.is_called(name)).collect::<Vec<_>>()[..] {
        [side] if side.head.holder.is_some() => return Ok(side),
        [side] => format!("the side {name:?} has no data that can be reached: start {} with that data", side.head.holder_name),
        [] => format!("there is no side {name:?}"),
        _ => format!("{name:?} is on several sides"),
    };
    Err(Refusal::Name(format!("{problem}; these can be kept: {}", usable.join(", "))))
}

/// Describes the writes that may be missing from every side: the writes after a gap in a backup's log, and the writes of a cluster that has
/// left no data.
fn gaps(candidates: &[Candidate], participants: &[Participant]) -> Vec<String> {
    let mut gaps: Vec<String> = candidates.iter().map(|copy| copy.source.gap.clone()).filter(|gap| !gap.is_empty()).collect();

    // Whether a candidate has data of this cluster, or has a fork from it.
    let is_continued = |id: u64| {
        candidates.iter().any(|copy| copy.log_summary.cluster_id == id || copy.log_summary.forks.iter().any(|fork| fork.cluster_id == id))
    };
    // A participant's cluster is lost if no candidate continues it, unless it is known to have had no write.
    let mut lost: Vec<u64> =
        participants.iter().map(|participant| participant.cluster_id).filter(|id| *id != 0 && !is_continued(*id)).collect();
    lost.dedup();
    lost.retain(|id| !participants.iter().any(|participant| participant.cluster_id == *id && participant.has_never_served));
    gaps.extend(lost.iter().map(|id| format!("no data of cluster {id:x} was found, so any writes that it has taken are missing")));

    gaps.sort();
    gaps.dedup();
    gaps
}

impl Plan {
    /// Whether this plan gives up no more than the `confirmed` plan, which the operator has seen.
    pub fn is_within(&self, confirmed: &Plan) -> bool {
        let (Some(now), Some(before)) = (&self.choice, &confirmed.choice) else { return false };
        let is_known =
            |side: &Side| confirmed.sides.iter().any(|known| known.head.log_summary.cluster_id == side.head.log_summary.cluster_id);
        let has_no_new_side = self.sides.len() <= confirmed.sides.len() && self.sides.iter().all(is_known);

        // A cluster that stays in place only has to be the confirmed one. A rebuild must have been confirmed as a rebuild, from the same
        // participant and timeline, and its source must have all writes of the confirmed source.
        let [now_kept, kept_before] = [now, before].map(|choice| &choice.side.head.log_summary);
        let keeps_as_much = match now.action {
            Action::None | Action::Keep => now_kept.cluster_id == kept_before.cluster_id,
            Action::Rebuild => {
                let is_same_holder = before.action == Action::Rebuild && now.side.head.holder == before.side.head.holder;
                is_same_holder && now_kept.shares_timeline(kept_before) && rule::loss(now_kept, kept_before) == Loss::None
            }
        };

        // Before a rebuild, the command polls the backup store, to make sure that the timelines in `resolution.watermarks` no longer
        // advance. Each of them must still be in the new plan. One that is missing could not be read, which does not show that its cluster
        // has stopped.
        let is_watched = now.action != Action::Rebuild
            || before.resolution.watermarks.iter().all(|watermark| watermark.is_among(&now.resolution.watermarks));
        has_no_new_side && keeps_as_much && is_watched
    }
}
