//! Builds the [`LeaderView`] from Raft's metrics and the followers' reports.
//!
//! A follower without streams reports only a full disk. A leader that is blocked, or has poor links, guesses that any other such follower
//! is better off.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;

use super::super::leadership::{is_quorum, matched};
use super::super::peer_monitor::ping_gap_max;
use super::{Disks, Fitness, Follower, LeaderView, POLLS, STALL_TIMEOUTS};
use crate::proto::stream::{Condition, Problem};
use crate::raft::{Membership, StoredMembership, TypeConfig};
use crate::util::sync::lock;

/// The maximum number of entries by which a voter may lag and still take over leadership. Nothing is proposed until it has caught up.
const LAG_MAX: u64 = 1000;

/// The number of election timeouts for which a member must have led before it may [guess](Fitness::assumed_condition) that a follower would
/// be a better leader. If all guesses are wrong, leadership moves once per such period.
const GUESS_TIMEOUTS: u32 = 5;

/// The maximum number of times that the `GUESS_TIMEOUTS` period is doubled. A leader that can commit, but only over poor links, doubles the
/// period after each term in which it has guessed, because the other members' links may be just as poor.
const GUESS_DOUBLINGS_MAX: u32 = 12;

/// The state of a leader's quorum.
struct Quorums {
    /// Whether a quorum has responded recently.
    has_quorum: bool,
    /// Whether a quorum has responded recently and also accepts entries.
    can_commit: bool,
    /// Whether a quorum has responded recently over links that are not [poor](Fitness::has_poor_link).
    has_good_links: bool,
    /// Whether the voters that have responded recently are a quorum without this leader.
    is_dispensable: bool,
}

impl Fitness {
    /// Returns this leader's view of the cluster. `tenure` is how long this member has been the leader.
    pub(in crate::member) fn leader_view(&self, tenure: Duration) -> LeaderView {
        let own = self.condition();
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let id = self.ctx.id();
        let membership = now.membership_config.membership();
        let Quorums { has_quorum, can_commit, has_good_links, is_dispensable } = self.quorums(&now, tenure);
        let Disks { log, state } = *lock(&self.disks);
        let timeout = self.ctx.options.election_timeout;
        let has_stalled = log.current().max(state.current()) >= STALL_TIMEOUTS * timeout;
        let is_blocked = !can_commit || has_stalled || own.problem() == Problem::DiskFull;
        let is_unimpaired = has_good_links && own.problem() != Problem::Damaged;
        let may_guess = has_quorum
            && tenure >= GUESS_TIMEOUTS * timeout
            && (is_blocked || (is_dispensable && self.may_guess_while_serving(now.current_term, tenure, is_unimpaired)));
        let followers = membership.voter_ids().filter(|voter| *voter != id && self.is_ready(&now, *voter)).map(|voter| {
            let condition = self.reported(voter).unwrap_or_else(|| self.assumed_condition(voter, membership, may_guess));
            Follower { id: voter, matched: self.known_log(&now, voter), condition }
        });
        let followers = followers.filter(|follower| !self.ctx.machine.is_corrupt(follower.id)).collect();
        let is_listed = |membership: &StoredMembership| membership.membership().get_node(&id).is_some();
        let reports = || membership.voter_ids().filter(|voter| *voter != id).filter_map(|voter| Some((voter, self.reported(voter)?)));
        let failures = reports()
            .chain([(id, own.clone())])
            .flat_map(|(voter, report)| report.failed_leaders.into_iter().map(move |failed| (voter, failed)));
        LeaderView {
            has_other_quorum: reports().any(|(_, report)| {
                is_quorum(&report.reaches.into_iter().filter(|voter| *voter != id).collect(), membership.get_joint_config())
            }),
            unserved: reports().filter(|(_, report)| report.failing_leader == id).map(|(voter, _)| voter).collect(),
            failures: failures.collect(),
            id,
            is_removed: !is_listed(&now.membership_config) && !is_listed(&now.committed_membership_config),
            has_quorum,
            can_commit,
            log_wait: log.current(),
            state_wait: state.current(),
            condition: own,
            followers,
            voter_sets: membership.get_joint_config().clone(),
        }
    }

    /// Whether a leader that can still serve requests may hand over because of poor links or damage, guessing that a follower has neither.
    fn may_guess_while_serving(&self, term: u64, tenure: Duration, is_unimpaired: bool) -> bool {
        let mut guesses = lock(&self.link_guesses);
        let (last_term, count) = *guesses;
        if is_unimpaired {
            *guesses = (0, 0);
        } else if last_term != term && tenure >= (GUESS_TIMEOUTS << count.min(GUESS_DOUBLINGS_MAX)) * self.ctx.options.election_timeout {
            *guesses = (term, count.saturating_add(1));
        }
        !is_unimpaired && guesses.0 == term
    }

    fn quorums(&self, now: &RaftMetrics<TypeConfig>, tenure: Duration) -> Quorums {
        let membership = now.membership_config.membership();
        let in_contact = |voter: &u64| self.ctx.leadership.contact(now, *voter).ago.unwrap_or(tenure) < self.election_timeout_of(*voter);
        let in_contact: BTreeSet<u64> = membership.voter_ids().filter(in_contact).collect();
        let is_quorum_of =
            |keep: &dyn Fn(&u64) -> bool| is_quorum(&in_contact.iter().copied().filter(keep).collect(), membership.get_joint_config());
        let is_full = |voter: &u64| *voter != self.ctx.id() && self.problem_of(*voter) == Some(Problem::DiskFull);
        let takes_entries = |voter: &u64| !is_full(voter) && !self.has_stopped_replicating(*voter);
        let ping_gap = ping_gap_max(membership, self.ctx.id());
        Quorums {
            has_quorum: is_quorum_of(&|_| true),
            can_commit: is_quorum_of(&takes_entries),
            has_good_links: is_quorum_of(&|voter| !self.has_poor_link(*voter, ping_gap)),
            is_dispensable: is_quorum_of(&|voter| *voter != self.ctx.id()),
        }
    }

    /// Estimates the condition of a follower that has no streams and reports only a full disk. The follower is normally assumed to be
    /// no better than this leader. If `may_guess` is set, because this leader is blocked or has poor links, the follower is assumed to
    /// reach all voters that are not known to be unfit.
    fn assumed_condition(&self, id: u64, membership: &Membership, may_guess: bool) -> Condition {
        let may_be_fit = |voter: &u64| self.problem_of(*voter).is_none_or(Problem::may_lie_with_leader);
        Condition { reaches: membership.voter_ids().filter(|voter| may_guess && may_be_fit(voter)).collect(), ..self.pinged_condition(id) }
    }

    /// Whether a follower was heard from recently, and has most of the log.
    pub(in crate::member) fn is_ready(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> bool {
        self.ctx.leadership.contact(now, id).recent && self.known_log(now, id) + LAG_MAX >= now.last_log_index.unwrap_or(0)
    }

    /// The index up to which a follower is known to have this leader's log. A leader whose appends never arrive has only the report.
    fn known_log(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> u64 {
        matched(now, id).max(self.reported(id).map_or(0, |condition| condition.committed))
    }

    /// Whether a follower would lead as well as this leader does.
    pub fn is_equally_fit(&self, id: u64) -> bool {
        let LeaderView { condition: own, followers, .. } = self.leader_view(Duration::ZERO);
        let delay_max_ms = own.log_delay_ms.max((self.ctx.options.election_timeout / POLLS).as_millis() as u64);
        followers.iter().any(|Follower { id: other, condition, .. }| {
            let reaches_all = own.reaches.iter().all(|voter| condition.reaches.contains(voter));
            *other == id && condition.problem() == Problem::None && reaches_all && condition.log_delay_ms <= delay_max_ms
        })
    }
}
