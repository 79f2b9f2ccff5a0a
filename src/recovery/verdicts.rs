//! One server's verdicts on the clusters that it has met. When servers of two clusters *meet*, they exchange *profiles*, which describe
//! their clusters and logs. This module applies the [rule](super::rule) to the other server's profile, and keeps the result. It does no
//! I/O; the [arbiter](super::arbiter) supplies the log, and stores the verdicts in a file.
//!
//! A *rival* is a cluster from which this cluster has diverged. The rival's flag `stops_writes` says that this cluster takes no writes
//! because of it. A rival is *settled* once the divergence is over.
//!
//! For example, cluster A ran on the servers a, b and c. An operator has recovered cluster B from c, which makes B the *successor* of A.
//! The servers a and b have writes that B lacks, and whose loss no operator has accepted.
//! 1. Server a returns, and meets c. Each stores the other's cluster as a rival. Cluster A stops its writes; B goes on, because A has no
//!    quorum.
//! 2. Server b returns, and [adopts](Verdicts::adopt) a's verdict. A majority of A now runs, but A had stopped its writes before that, so B
//!    still goes on.
//! 3. An operator keeps B. That decision is in B's log, so c [drops](Verdicts::drop_settled) its rival. At the next meeting a and b join B.
//!
//! # Invariants
//! - A rival is dropped only by an operator's decision in the server's own [timeline](crate::raft::timeline), or once a new member has
//!   joined from the address of each of the rival's servers. A rival is never dropped just because it is unreachable.
//! - The unreadable part of a log counts as having writes.

use std::collections::BTreeMap;

use super::lifecycle::Fate;
use super::rule::{self, Loss, Meeting, Verdict};
use crate::proto::Divergence;
use crate::proto::recovery::confirmation::Cause;
use crate::proto::recovery::{LogEnd, LogSummary, Rival, ServerProfile, VerdictFile};
use crate::runtime::environment;

#[cfg(test)]
mod tests;

/// Maximum stored rivals. If the list is full, a new rival replaces the last entry, and inherits that entry's `stops_writes` if set.
const RIVALS_MAX: usize = 16;

#[derive(Clone, Debug, Default)]
pub(super) struct Verdicts {
    /// The part that is stored on disk, including the rivals.
    pub file: VerdictFile,
    /// The summary of the log alone, without the facts that `log_summary` adds. `None` until the log has been read, or if that has failed.
    pub log: Option<LogSummary>,
    /// Whether the log is damaged or missing, and so may have entries beyond the readable ones.
    pub is_cut_short: bool,
    /// The last log index when the server first started in this process. A write beyond this index counts as *recent*.
    pub index_at_start: Option<u64>,
    /// Whether the server is running or about to start.
    pub is_running: bool,
    /// Whether a majority of the voters is running.
    pub has_majority: bool,
    /// The voters known to be running, including this server. The others are tracked only while there is no leader, because a leader
    /// already proves a majority.
    pub running_voters: Vec<u64>,
    /// For an embedded node: the ids of the clusters that this cluster replaces, from the node's own record of its cluster. Earlier
    /// releases stored these ids only in that record, so they correct the [forks](crate::raft::timeline::forks) in the log summary.
    /// Unrelated to [`adopt`](Self::adopt).
    pub adopted: Option<Vec<u64>>,
}

impl Verdicts {
    /// The summary of the log, with the facts that are not in the log.
    pub fn log_summary(&self) -> Option<LogSummary> {
        let mut log_summary = self.log.clone()?;
        if let Some(adopted) = &self.adopted {
            log_summary.apply_adopted(adopted);
        }

        let is_recent = |write: LogEnd| self.index_at_start.is_some_and(|start| write.index > start);
        log_summary.has_recent_write = self.file.has_recent_write || log_summary.last_write.is_some_and(is_recent);

        // Suppose that this cluster stopped its writes for a successor while it had no majority (`had_majority` is false). It has taken no
        // write since. So it reports no majority, even once its servers have all returned, and the successor need not stop too.
        let has_stopped_without_majority =
            !self.file.had_majority && self.file.rivals.iter().any(|it| it.stops_writes && it.succeeds(&log_summary));
        log_summary.has_majority = self.has_majority && !has_stopped_without_majority;

        // The unreadable part of the log may hold committed writes. Pretend that there is a write at the highest possible index, which no
        // other server's log can have. The rule then never concludes that this log can be given up without a loss.
        if self.is_cut_short {
            let end = LogEnd { index: u64::MAX, ..log_summary.end.unwrap_or_default() };
            log_summary.last_write = Some(end);
            log_summary.committed = end.index;
            log_summary.end.get_or_insert(end);
        }
        Some(log_summary)
    }

    /// The server's description of itself, except for `name` and `has_quorum`, which the arbiter fills in.
    pub fn profile(&self) -> ServerProfile {
        ServerProfile {
            cluster_id: self.file.cluster_id,
            log_summary: self.log_summary(),
            rivals: self.file.rivals.clone(),
            abandoned: self.file.abandoned.clone(),
            member_id: self.file.member_id,
            is_running: self.is_running,
            voters: self.file.voters.clone(),
            running_voters: self.running_voters.clone(),
            ..ServerProfile::default()
        }
    }

    /// Applies the rule to a server of another cluster, and stores that cluster as a rival if the two have diverged. `meeting` has the
    /// circumstances, such as whether the other cluster runs. If either log summary is missing, the verdict is `Apart`: no consequence, for
    /// now.
    pub fn judge(&mut self, other: &ServerProfile, meeting: Meeting) -> Verdict {
        let (Some(own), Some(theirs)) = (self.log_summary(), &other.log_summary) else { return Verdict::Apart };
        let verdict = rule::meet(&own, theirs, meeting);
        if let Verdict::Diverged { stops_writes } = verdict {
            let servers = self.servers_of(other, theirs.has_majority);
            self.add_rival(&Rival { name: other.name.clone(), log_summary: other.log_summary.clone(), stops_writes, servers }, &own);
        }
        verdict
    }

    /// Maps each address at which the rival may have a server to the id of this cluster's current voter there, or to 0 if there is none. A
    /// different id later shows that a new member has joined from that address. `rival` is the profile of the server that was met, and
    /// `has_majority` says whether a majority of the rival's voters runs.
    fn servers_of(&self, rival: &ServerProfile, has_majority: bool) -> BTreeMap<String, u64> {
        // Without a list of its own cluster's voters, this server could not tell a new member from an old one.
        if self.file.voters.is_empty() {
            return BTreeMap::new();
        }

        let own_voter = |url: &String| self.file.voters.get(url).copied().unwrap_or(0);
        // An address that only the rival lists may have a server of the rival. If both clusters list an address, only one of them can have
        // a server there, and it is presumed to be this cluster. There are two exceptions: the rival's server was just met at that address;
        // or a majority of the rival runs, and so may be at any address but this server's own.
        let may_be_at = |(url, id): &(&String, &u64)| {
            **id == rival.member_id || own_voter(url) == 0 || (has_majority && own_voter(url) != self.file.member_id)
        };
        rival.voters.iter().filter(may_be_at).map(|(url, _)| (url.clone(), own_voter(url))).collect()
    }

    /// Records a rival if the backup store shows a successor that has writes. `ends` has a summary of the end of each timeline in the
    /// store.
    pub fn judge_store(&mut self, ends: &[LogSummary]) {
        if let Some(own) = self.log_summary()
            && let Some(successor) = rule::successor_in_store(&own, ends)
            && self.file.rivals.iter().all(|rival| rival.cluster_id() != successor.cluster_id || !rival.stops_writes)
        {
            environment::count("finds its successor in the store");
            let rival =
                Rival { name: "the backup store".into(), log_summary: Some(successor.clone()), stops_writes: true, ..Rival::default() };
            // This cluster has not met the successor's servers, so do not record a majority, which would make the successor stop too.
            self.add_rival(&rival, &LogSummary { has_majority: false, ..own });
        }
    }

    /// Copies the rivals of another server of this cluster, so that the whole cluster stops together.
    pub fn adopt(&mut self, peer: &ServerProfile) {
        let own = self.log_summary().unwrap_or_default();
        // A peer that has just started has not read its log yet, and sends no summary. Assume that it had no majority when it met the
        // rival; its next profile corrects that.
        let witness = peer.log_summary.clone().unwrap_or_else(|| LogSummary { has_majority: false, ..own.clone() });
        for rival in &peer.rivals {
            // Skip settled rivals: the peer may not have applied the entry that settles them yet.
            if !rival.is_settled(&own, &self.file.voters) {
                self.add_rival(rival, &witness);
            }
        }
    }

    /// Stores a rival, or merges it into the entry for the same cluster. `witness` is the log summary of this cluster's server that met the
    /// rival.
    fn add_rival(&mut self, rival: &Rival, witness: &LogSummary) {
        let last_write = |rival: &Rival| rival.log_summary.as_ref().and_then(|log_summary| log_summary.last_write).map(LogEnd::rank);
        // Store whether this cluster was taking writes, and had a majority, at the meeting. Otherwise a restart could change the verdict.
        self.file.has_recent_write |= witness.has_recent_write;
        self.file.had_majority |= rival.stops_writes && witness.has_majority;

        // Find the entry to update: that of the same cluster, or the last one if the list is full. Otherwise append the rival.
        let rivals = &mut self.file.rivals;
        let known = rivals.iter().position(|known| known.cluster_id() == rival.cluster_id());
        let Some(at) = known.or((rivals.len() >= RIVALS_MAX).then_some(RIVALS_MAX - 1)) else {
            environment::count(if rival.stops_writes { "diverged, and stops its writes" } else { "diverged, and goes on" });
            tracing::error!(
                other = %format_args!("{:x}", rival.cluster_id()), at = rival.name, stops_writes = rival.stops_writes,
                "this cluster has diverged from another: all data stays in place, and `quorate status` names the remedy"
            );
            return rivals.push(rival.clone());
        };

        let earlier = rivals[at].clone();
        if rival.stops_writes && !earlier.stops_writes {
            tracing::error!(
                other = %format_args!("{:x}", rival.cluster_id()), at = rival.name,
                "this cluster now stops its writes for the one from which it has diverged; `quorate status` names the remedy"
            );
        }
        // Take the new description if it is of another cluster (the list is full), or has a later write. Once set, `stops_writes` stays
        // set. For an address that both descriptions have in `servers`, the earlier id is kept.
        if known.is_none() || last_write(rival) > last_write(&earlier) {
            rivals[at] = rival.clone();
        }
        rivals[at].stops_writes = earlier.stops_writes || rival.stops_writes;
        rivals[at].servers = rival.servers.clone().into_iter().chain(earlier.servers).collect();
    }

    /// Drops the verdicts that the log has made obsolete.
    pub fn drop_settled(&mut self) {
        let Some(own) = self.log_summary() else { return };
        let VerdictFile { rivals, voters, .. } = &mut self.file;
        rivals.retain(|rival| !rival.is_settled(&own, voters));
        // `add_rival` stored these two facts for the verdicts on the rivals, so they end with the last rival. But a server that has left
        // for a successor (`has_yielded`) keeps them with its old data.
        if rivals.is_empty() && !self.file.has_yielded {
            self.file.has_recent_write = false;
            self.file.had_majority = false;
        }

        // `confirmation` holds the conditions for a restored cluster's first start, and `abandoned` the reason why that cluster must not
        // start. Both are obsolete once the cluster has served, that is, has had a leader. Even the data of an abandoned cluster may show
        // that, because releases up to 0.1.4 ignored this file.
        if self.log.as_ref().is_some_and(LogSummary::has_served) {
            self.file.confirmation = None;
            self.file.abandoned.clear();
        }
    }

    /// For a server that an operator has restored over its old directory (a *rollback*): returns the evidence if the old cluster
    /// [still serves](rule::is_premature_rollback).
    ///
    /// If this server is the restored cluster's sole voter, that cluster is abandoned, because it would otherwise take the old cluster's
    /// place when the old cluster next restarts. With several voters nothing is abandoned, because the old cluster's other servers may be
    /// about to be restored too.
    pub fn check_rollback(&mut self, others: &[ServerProfile], is_sole_voter: bool) -> Option<String> {
        let own = self.log_summary().filter(|_| self.is_manual_restore())?;
        let ServerProfile { cluster_id, name, .. } = others.iter().find(|other| rule::is_premature_rollback(&own, other))?;
        let evidence = format!("cluster {cluster_id:x} still serves at {name}");
        if is_sole_voter {
            self.abandon(&evidence);
        }
        Some(evidence)
    }

    fn is_manual_restore(&self) -> bool {
        self.file.confirmation.as_ref().is_some_and(|confirmation| confirmation.cause() == Cause::ManualRestore)
    }

    /// Records that this server's restored cluster must never serve, because the cluster that it was to replace still runs.
    pub fn abandon(&mut self, evidence: &str) {
        if self.file.abandoned.is_empty() {
            environment::count("abandoned");
            self.file.abandoned = format!("the restored cluster is abandoned, because {evidence}");
            tracing::error!("{}", self.file.abandoned);
        }
    }

    /// Whether the stopped server stays in its cluster, is replaced, or is abandoned.
    ///
    /// A meeting may have told the server to *leave*: to join a successor, or to abandon its restored cluster. Once the server has stopped,
    /// the arbiter applies the rule again, to the final log. `has_left` says that the verdict to leave still stood then. If that verdict
    /// was to join, `file.has_yielded` is set too.
    pub fn fate(&self, has_left: bool) -> Fate {
        match self.file.abandoned.clone() {
            _ if has_left && self.file.has_yielded => Fate::Replaced,
            reason if !reason.is_empty() => Fate::Abandoned { reason, is_manual: self.stays_abandoned(), has_met_predecessor: has_left },
            _ => Fate::Stays,
        }
    }

    /// Whether this server was restored by hand, and the restore was abandoned. Such a server does not join the running cluster, because it
    /// may be a spare machine for trial restores. If it became a member, the next restore in its directory would roll the running cluster
    /// back.
    pub fn stays_abandoned(&self) -> bool {
        self.is_manual_restore() && !self.file.abandoned.is_empty()
    }
}

impl Rival {
    pub(crate) fn cluster_id(&self) -> u64 {
        self.log_summary.as_ref().map_or(0, |log_summary| log_summary.cluster_id)
    }

    fn succeeds(&self, own: &LogSummary) -> bool {
        self.log_summary.as_ref().is_some_and(|theirs| rule::succeeds(theirs, own))
    }

    /// Whether the divergence is over: either the rival's servers would now join this cluster, or a new member has joined from each of
    /// their addresses. `own` and `voters` describe this cluster.
    fn is_settled(&self, own: &LogSummary, voters: &BTreeMap<String, u64>) -> bool {
        // The rival's servers join if this cluster is their successor, and they lose no write without an operator's consent. A rival
        // without a log summary counts as joining.
        let would_join = self.log_summary.as_ref().is_none_or(|it| rule::succeeds(own, it) && rule::loss(own, it) != Loss::Unaccepted);
        let has_new_member = |(url, earlier): (&String, &u64)| voters.get(url).is_some_and(|current| current != earlier);
        would_join || (!self.servers.is_empty() && self.servers.iter().all(has_new_member))
    }
}

impl ServerProfile {
    /// The id of this cluster's voter at the address where `other`, a server of another cluster, now runs; `None` if that voter is this
    /// server. The replaced voter no longer runs, although a delayed message from it may just have arrived.
    pub(crate) fn voter_replaced_by(&self, other: &ServerProfile) -> Option<u64> {
        let (url, _) = other.voters.iter().find(|(_, id)| **id == other.member_id)?;
        self.voters.get(url).copied().filter(|id| *id != self.member_id)
    }

    /// This profile as `other`, a server of another cluster, should see it: `has_majority` is cleared if the majority depends on a voter
    /// whose address now belongs to `other`. A machine that has moved from one cluster to the other must not count towards the majority of
    /// both.
    pub(super) fn seen_by(&self, other: &ServerProfile) -> ServerProfile {
        let mut profile = self.clone();
        // `has_quorum` means that the server has a leader. Only a server without a leader derives its majority from `running_voters`.
        if !self.has_quorum
            && self.voter_replaced_by(other).is_some_and(|id| self.running_voters.contains(&id))
            && let Some(log_summary) = &mut profile.log_summary
        {
            log_summary.has_majority &= 2 * (self.running_voters.len() - 1) > self.voters.len();
        }
        profile
    }

    /// The effect of the rivals on this cluster; `None` if there are no rivals.
    pub(crate) fn divergence(&self) -> Option<Divergence> {
        // Prefer a rival that stops this cluster's writes.
        let rival = self.rivals.iter().max_by_key(|rival| rival.stops_writes)?;
        let side = match self.log_summary.as_ref().zip(rival.log_summary.as_ref()) {
            Some((own, theirs)) if rule::succeeds(theirs, own) => {
                "That cluster was restored or recovered to replace this one, the old side"
            }
            Some((own, theirs)) if rule::succeeds(own, theirs) => {
                "This cluster, the new side, was restored or recovered to replace that one"
            }
            Some((own, theirs)) if rival.stops_writes && rule::is_empty(own) && !rule::is_empty(theirs) => {
                "This cluster started empty, and a recovery replaces it with that one's data. To keep it instead, stop that cluster's \
                 servers, move their data directories away, and start them again"
            }
            _ => "Both clusters belong to this deployment, and neither was meant to replace the other",
        };
        let effect = if rival.stops_writes {
            "This side keeps its data, and answers only serializable reads until an operator has chosen a side"
        } else {
            "This side goes on. The other side has writes that it lacks, but no quorum, and keeps its data"
        };

        let reason =
            format!("cluster {:x} has diverged from cluster {:x} at {}. {side}. {effect}", self.cluster_id, rival.cluster_id(), rival.name);
        Some(Divergence { reason, stops_writes: rival.stops_writes })
    }
}
