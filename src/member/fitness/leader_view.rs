//! Builds the [`LeaderView`]: the facts from which a leader decides whether another member should lead. They come from Raft's metrics and
//! from the followers' reports.
//!
//! A leader *fails to serve* a member if that member's requests fail, or if the leader's entries do not reach that member.
//!
//! Each member sends a *report* (the type `Condition`) in its pings. Besides the member's own problems, it has these fields:
//! - `reaches`: the healthy voters that the member can reach.
//! - `failing_leader`: the current leader, if it is failing to serve the member; otherwise 0.
//! - `failed_leaders`: other members that recently failed to serve this member while they led.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;

use super::super::leadership::matched;
use super::{Disks, Fitness, Follower, LeaderView, POLLS};
use crate::proto::stream::Problem;
use crate::raft::voters::is_quorum;
use crate::raft::{StoredMembership, TypeConfig};
use crate::util::sync::lock;

/// The maximum number of entries by which a voter may lag and still take over leadership. The limit keeps a transfer short: the cluster
/// accepts no writes until the new leader has caught up.
const LAG_MAX: u64 = 1000;

/// The state of a leader's quorum.
struct Quorums {
    /// Whether a quorum has responded recently.
    has_quorum: bool,
    /// Whether a quorum has responded recently and also accepts entries.
    can_commit: bool,
}

impl Fitness {
    /// Returns this leader's view of the cluster. `tenure` is how long this member has been the leader.
    pub(in crate::member) fn leader_view(&self, tenure: Duration) -> LeaderView {
        let own = self.condition();
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let id = self.ctx.id();
        let membership = now.membership_config.membership();
        let Quorums { has_quorum, can_commit } = self.quorums(&now, tenure);
        let Disks { log, state, .. } = *lock(&self.disks);

        // The followers that could take over: the other voters that are ready, and whose state is not known to be corrupt.
        let followers = membership.voter_ids().filter(|voter| *voter != id && self.is_ready(&now, *voter)).map(|voter| {
            let condition = self.reported(voter).unwrap_or_default();
            Follower { id: voter, matched: self.known_log(&now, voter), condition }
        });
        let followers = followers.filter(|follower| !self.ctx.machine.is_corrupt(follower.id)).collect();

        let is_listed = |membership: &StoredMembership| membership.membership().get_node(&id).is_some();
        let reports = || membership.voter_ids().filter(|voter| *voter != id).filter_map(|voter| Some((voter, self.reported(voter)?)));
        // Pairs of a voter and a leader that has recently failed to serve it.
        let failures = reports()
            .chain([(id, own.clone())])
            .flat_map(|(voter, report)| report.failed_leaders.into_iter().map(move |failed| (voter, failed)));

        // A leader that lags because of one expensive entry need not hand over, since every member has to apply that entry. An entry counts
        // as expensive only if the time to apply it is in this range. A quicker entry causes no lag, and a slower one suggests that this
        // member's disk hangs.
        let long_entry_durations = self.ctx.options.election_timeout..2 * self.ctx.request_timeout();
        LeaderView {
            // Whether some other voter reaches a quorum that does not include this leader.
            has_other_quorum: reports().any(|(_, report)| {
                is_quorum(&report.reaches.into_iter().filter(|voter| *voter != id).collect(), membership.get_joint_config())
            }),
            unserved: reports().filter(|(_, report)| report.failing_leader == id).map(|(voter, _)| voter).collect(),
            failures: failures.collect(),
            id,
            // The removal is committed once neither the newest nor the committed membership lists this leader.
            is_removed: !is_listed(&now.membership_config) && !is_listed(&now.committed_membership_config),
            has_quorum,
            can_commit,
            log_wait: log.current(),
            state_wait: state.current(),
            has_long_entry: lock(&self.ctx.machine.long_entry_times).is_busy(self.ctx.machine.now(), long_entry_durations),
            condition: own,
            followers,
            voter_sets: membership.get_joint_config().clone(),
        }
    }

    fn quorums(&self, now: &RaftMetrics<TypeConfig>, tenure: Duration) -> Quorums {
        let membership = now.membership_config.membership();
        // `ago` is the time since a voter's last response, and zero for this leader. It is `None` for a voter that has not responded in
        // this term, which counts as silent since this member became the leader.
        let in_contact = |voter: &u64| self.ctx.leadership.contact(now, *voter).ago.unwrap_or(tenure) < self.election_timeout_of(*voter);
        let in_contact: BTreeSet<u64> = membership.voter_ids().filter(in_contact).collect();
        let is_quorum_of =
            |keep: &dyn Fn(&u64) -> bool| is_quorum(&in_contact.iter().copied().filter(keep).collect(), membership.get_joint_config());
        // A follower that responds still takes no entries if its disk is full, or if it has acknowledged none for too long. This leader's
        // own full disk is judged separately, as a problem in its `condition`.
        let is_full = |voter: &u64| *voter != self.ctx.id() && self.problem_of(*voter) == Some(Problem::DiskFull);
        let takes_entries = |voter: &u64| !is_full(voter) && !self.has_stopped_replicating(*voter);
        Quorums { has_quorum: is_quorum_of(&|_| true), can_commit: is_quorum_of(&takes_entries) }
    }

    /// Whether a follower was heard from recently, and lacks at most [`LAG_MAX`] entries. `now` is the current state of Raft's metrics.
    pub(in crate::member) fn is_ready(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> bool {
        self.ctx.leadership.contact(now, id).recent && self.known_log(now, id) + LAG_MAX >= now.last_log_index.unwrap_or(0)
    }

    /// The index up to which a follower is known to have this leader's log: the index that it has acknowledged (`matched`), or the commit
    /// index that it reports, whichever is higher. The commit index counts because every leader's log has all committed entries. It matters
    /// if this leader's appends never arrive, so that the follower has acknowledged nothing.
    fn known_log(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> u64 {
        matched(now, id).max(self.reported(id).map_or(0, |condition| condition.committed))
    }

    /// Whether a follower would lead as well as this leader does.
    pub fn is_equally_fit(&self, id: u64) -> bool {
        // The tenure affects only `has_quorum` and `can_commit`, which are not used here.
        let LeaderView { condition: own, followers, .. } = self.leader_view(Duration::ZERO);
        // The follower's log disk must be at least as fast as this leader's. A delay within one poll of the fitness monitor is too short to
        // compare, and always passes.
        let delay_max_ms = own.log_delay_ms.max((self.ctx.options.election_timeout / POLLS).as_millis() as u64);
        followers.iter().any(|Follower { id: other, condition, .. }| {
            let reaches_all = own.reaches.iter().all(|voter| condition.reaches.contains(voter));
            *other == id && condition.problem() == Problem::None && reaches_all && condition.log_delay_ms <= delay_max_ms
        })
    }
}
