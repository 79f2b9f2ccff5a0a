//! Decides whether a leader should keep leading. This module performs no I/O and reads no clock.
//!
//! Each member reports its *condition*: its most serious problem, and the fit voters that it reaches, including itself. A member
//! without a problem is *fit*. A leader *serves* a voter that it reaches, unless that voter reports that its requests fail or that entries
//! do not arrive.
//!
//! [`LeaderView::verdict`] checks these reasons to stop leading, in order: the leader was removed, has no quorum, cannot commit, is unfit,
//! or serves fewer voters than a follower would.
//!
//! A leader hands over only to a follower (the *transferee*) that is fit and reaches a quorum of fit voters. Leadership therefore does not
//! flap when all members are equally slow or full. The exception is a leader that must not lead at all, such as a corrupt or stopping one:
//! it hands over to any follower that *may lead*, which is any that is not corrupt, stopping or rebuilding, and has lost no entries.
//!
//! If requests fail for no known cause, the leader hands over to see whether that helps. Such attempts [repeat](super::outcome) ever more
//! rarely.
//!
//! A leader steps down without a transferee only if it was removed, has no quorum, or cannot commit while others form a quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use super::super::leadership::can_lead;
use crate::proto::stream::{Condition, Problem};
use crate::raft::voters::is_quorum;
use crate::runtime::environment::{self, Fault};

/// The factor by which the leader's disk delay must exceed a follower's to justify a handover. The margin is needed because the follower's
/// report is older and less precise.
const SLOWER_BY: u32 = 4;

/// A voter that was heard from recently and has most of the log.
#[derive(Clone, Debug)]
pub(in crate::member) struct Follower {
    pub id: u64,
    /// The index up to which the follower is known to have the leader's log.
    pub matched: u64,
    pub condition: Condition,
}

/// The facts from which a leader decides whether to keep leading.
#[derive(Clone, Debug)]
pub(in crate::member) struct LeaderView {
    pub id: u64,
    /// Whether the leader's removal from the cluster is committed.
    pub is_removed: bool,
    /// Whether a quorum has responded to the leader recently (CheckQuorum).
    pub has_quorum: bool,
    /// Whether a quorum also accepts the leader's entries.
    pub can_commit: bool,
    /// Whether some voter reaches a quorum without the leader, even if that voter is not ready to lead.
    pub has_other_quorum: bool,
    /// How long the leader has been waiting for its log disk and its state disk, respectively.
    pub log_wait: Duration,
    pub state_wait: Duration,
    /// Whether the leader is busy with an entry that takes long to apply. A handover would not help, because the followers apply it too.
    pub has_long_entry: bool,
    pub condition: Condition,
    pub followers: Vec<Follower>,
    /// The other voters that this leader currently fails to serve.
    pub unserved: BTreeSet<u64>,
    /// Pairs `(voter, leader)`, where `leader` has recently failed to serve `voter`. It may be the present leader or a former one.
    pub failures: BTreeSet<(u64, u64)>,
    /// The voters: one set, or two while the membership is joint.
    pub voter_sets: Vec<BTreeSet<u64>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::member) enum Reason {
    Removed,
    NoQuorum,
    /// A quorum answers heartbeats but accepts no entries, as when large packets are dropped.
    NoCommit,
    Unfit(Problem),
    /// The requests of some voter fail at the leader, but are not known to fail at the transferee.
    Unserved,
    /// Some voter is cut off from the leader, but not from the transferee.
    FewerReached,
}

impl Reason {
    pub fn description(self) -> &'static str {
        match self {
            Reason::Removed => "it was removed from the cluster",
            Reason::NoQuorum => "it has no contact with a quorum",
            Reason::NoCommit => "its entries reach no quorum",
            Reason::Unfit(problem) => problem.description(),
            Reason::Unserved => "it fails to serve the requests of its followers",
            Reason::FewerReached => "another member reaches more voters",
        }
    }
}

/// The decision to stop leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::member) struct StepDown {
    pub reason: Reason,
    pub transferee: Option<u64>,
}

/// Whether the follower's disk is more than [`SLOWER_BY`] times as fast as the leader's.
fn is_faster(follower_delay_ms: u64, leader_wait: Duration) -> bool {
    Duration::from_millis(follower_delay_ms).saturating_mul(SLOWER_BY) < leader_wait
}

impl LeaderView {
    /// Decides whether to stop leading. Returns `None` if the leader should continue.
    pub fn verdict(&self) -> Option<StepDown> {
        if self.is_removed {
            return Some(StepDown { reason: Reason::Removed, transferee: None });
        }
        if !self.has_quorum {
            if environment::has_planted_bug(Fault::NoCheckQuorum) {
                return None;
            }
            return Some(StepDown { reason: Reason::NoQuorum, transferee: self.best(|follower| self.can_replace(follower)) });
        }
        // If no other member could commit either, stepping down would not help, so go on to the remaining reasons.
        if !self.can_commit {
            let transferee = self.best(|follower| self.can_replace(follower));
            if transferee.is_some() || self.has_other_quorum {
                return Some(StepDown { reason: Reason::NoCommit, transferee });
            }
        }

        // An unfit leader hands over only to a follower that does not share its problem.
        let problem = self.condition.problem();
        let transferee = self.best(|follower| match problem {
            // The leader is fit (`None`), or the cause may lie with another member (the other three).
            Problem::None | Problem::NotReplicating | Problem::Behind | Problem::RequestsFailing => false,
            Problem::LogStalled => is_faster(follower.condition.log_delay_ms, self.log_wait) && self.can_replace(follower),
            Problem::StateStalled => self.has_faster_state_disk(follower),
            Problem::DiskFull => self.can_replace(follower) && !environment::has_planted_bug(Fault::NoHandoverOnFullDisk),
            Problem::ApplyBacklog => !self.has_long_entry && self.can_replace(follower),
            // As `can_replace`, except that this member counts towards the transferee's quorum, because it still stores entries.
            Problem::Damaged => can_lead(&follower.condition, None, &self.voter_sets),
            // This member must not lead, so any follower that may lead is an improvement. `best` considers only such followers.
            Problem::Corrupt | Problem::Stopping | Problem::LostEntries | Problem::Rebuilding => true,
        });
        if transferee.is_some() {
            return Some(StepDown { reason: Reason::Unfit(problem), transferee });
        }

        // The leader is fit, or no follower would solve its problem. It still hands over to a follower that would serve more voters than it
        // does. Both counts leave out this leader. The follower's count includes the follower itself, and `served` includes the follower
        // only if this leader serves it.
        let served = self.condition.reaches.iter().filter(|id| **id != self.id && !self.unserved.contains(id)).count();
        let transferee = self.best(|follower| {
            let voters = self.served_by(follower);
            voters.iter().filter(|id| **id != self.id).count() > served
                && is_quorum(&voters, &self.voter_sets)
                && self.can_replace(follower)
        });
        let reason = if self.unserved.is_empty() { Reason::FewerReached } else { Reason::Unserved };
        transferee.map(|_| StepDown { reason, transferee })
    }

    /// The voters that a follower can be expected to serve. A failure between two members is assumed to recur whichever of them leads.
    fn served_by(&self, follower: &Follower) -> BTreeSet<u64> {
        let has_failed = |voter: u64| self.failures.contains(&(voter, follower.id)) || self.failures.contains(&(follower.id, voter));
        follower
            .condition
            .reaches
            .iter()
            .copied()
            .filter(|id| self.voter_sets.iter().any(|set| set.contains(id)) && !has_failed(*id))
            .collect()
    }

    /// Whether a follower would take over if the stall of this leader's state disk continued.
    pub fn has_transferee_for_state_stall(&self) -> bool {
        self.followers.iter().any(|follower| self.has_faster_state_disk(follower))
    }

    fn has_faster_state_disk(&self, follower: &Follower) -> bool {
        !self.has_long_entry && is_faster(follower.condition.state_delay_ms, self.state_wait) && self.can_replace(follower)
    }

    /// Whether a follower is fit, keeps up, and reaches a quorum of fit voters. This leader counts towards that quorum only if it is fit
    /// now and can commit, because the follower's report may predate the leader's problem.
    fn can_replace(&self, follower: &Follower) -> bool {
        let is_fit = self.can_commit && self.condition.problem() == Problem::None;
        // The second argument is the voter to leave out of the quorum.
        can_lead(&follower.condition, (!is_fit).then_some(self.id), &self.voter_sets)
    }

    /// Picks the best of the eligible followers that may lead. They are ranked by fitness, by keeping up, by the voters reached, by the
    /// voters served, by log length, and finally by id.
    fn best(&self, is_eligible: impl Fn(&Follower) -> bool) -> Option<u64> {
        let eligible = self.followers.iter().filter(|follower| follower.condition.problem().may_lead() && is_eligible(follower));
        let rank = |follower: &&Follower| {
            let Follower { id, matched, condition } = follower;
            (
                condition.problem() == Problem::None,
                !condition.is_lagging,
                condition.reaches.len(),
                self.served_by(follower).len(),
                *matched,
                *id,
            )
        };
        eligible.max_by_key(rank).map(|follower| follower.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(problem: Problem, reaches: &[u64]) -> Condition {
        Condition { problem: problem.into(), reaches: reaches.to_vec(), ..Condition::default() }
    }

    /// Member 1 leads; followers 2 and 3 are fit, and 3 has more of the log.
    fn view(problem: Problem, reaches: &[u64]) -> LeaderView {
        LeaderView {
            id: 1,
            is_removed: false,
            has_quorum: true,
            can_commit: true,
            has_other_quorum: false,
            log_wait: Duration::ZERO,
            state_wait: Duration::ZERO,
            has_long_entry: false,
            condition: condition(problem, reaches),
            followers: [2, 3].map(|id| Follower { id, matched: id, condition: condition(Problem::None, &[1, 2, 3]) }).into(),
            unserved: BTreeSet::new(),
            failures: BTreeSet::new(),
            voter_sets: vec![[1, 2, 3].into()],
        }
    }

    fn transferee(view: &LeaderView) -> Option<u64> {
        view.verdict()?.transferee
    }

    #[test]
    fn fit_leader_stays_unless_a_follower_reaches_more() {
        assert_eq!(view(Problem::None, &[1, 2, 3]).verdict(), None);
        let mut cut = view(Problem::None, &[1, 2]);
        cut.followers.pop();
        assert_eq!(cut.verdict(), Some(StepDown { reason: Reason::FewerReached, transferee: Some(2) }));
        // A past stall does not cause a handover by itself, and does not mask the lost connectivity.
        cut.condition = condition(Problem::LogStalled, &[2]);
        assert_eq!(transferee(&cut), Some(2));
        // Neither the leader nor the follower reaches the third member.
        cut.followers[0].condition.reaches = vec![1, 2];
        assert_eq!(cut.verdict(), None);
    }

    #[test]
    fn removed_leader_steps_down_without_a_transfer() {
        let removed = LeaderView { is_removed: true, ..view(Problem::None, &[1, 2, 3]) };
        assert_eq!(removed.verdict(), Some(StepDown { reason: Reason::Removed, transferee: None }));
    }

    #[test]
    fn leader_that_lags_because_of_a_long_entry_stays() {
        for problem in [Problem::ApplyBacklog, Problem::StateStalled] {
            let lagging = LeaderView { state_wait: Duration::from_secs(4), ..view(problem, &[1, 2, 3]) };
            assert_eq!(transferee(&lagging), Some(3));
            assert_eq!(LeaderView { has_long_entry: true, ..lagging }.verdict(), None);
        }
    }

    fn failing(unserved: &[u64], failures: &[(u64, u64)]) -> LeaderView {
        let failures = unserved.iter().map(|voter| (*voter, 1)).chain(failures.iter().copied()).collect();
        LeaderView { unserved: unserved.iter().copied().collect(), failures, ..view(Problem::None, &[1, 2, 3]) }
    }

    #[test]
    fn leader_that_fails_followers_hands_over_to_one_that_serves_more() {
        assert_eq!(failing(&[2, 3], &[]).verdict(), Some(StepDown { reason: Reason::Unserved, transferee: Some(3) }));
        // The fault may lie with member 3.
        assert_eq!(transferee(&failing(&[3], &[])), Some(2));
    }

    #[test]
    fn leader_stays_if_the_others_have_failed_too() {
        assert_eq!(failing(&[3], &[(3, 2)]).verdict(), None);
        assert_eq!(failing(&[2, 3], &[(2, 3)]).verdict(), None);
        // The only other member that runs would fail this one in turn.
        let mut pair = failing(&[2], &[]);
        pair.followers.pop();
        pair.followers[0].condition.reaches = vec![1, 2];
        pair.condition.reaches = vec![1, 2];
        assert_eq!(pair.verdict(), None);
    }

    #[test]
    fn leader_without_quorum_steps_down() {
        let isolated = LeaderView { has_quorum: false, followers: Vec::new(), ..view(Problem::None, &[1]) };
        assert_eq!(isolated.verdict(), Some(StepDown { reason: Reason::NoQuorum, transferee: None }));
    }

    #[test]
    fn leader_that_cannot_commit_hands_over_only_to_a_quorum_without_it() {
        let mut stuck = LeaderView { can_commit: false, ..view(Problem::None, &[1, 2, 3]) };
        assert_eq!(stuck.verdict(), Some(StepDown { reason: Reason::NoCommit, transferee: Some(3) }));
        stuck.followers.pop();
        stuck.followers[0].condition.reaches = vec![1, 2];
        assert_eq!(stuck.verdict(), None);
        stuck.has_other_quorum = true;
        assert_eq!(stuck.verdict(), Some(StepDown { reason: Reason::NoCommit, transferee: None }));
    }

    #[test]
    fn full_leader_hands_over_only_to_a_fit_quorum() {
        let mut full = view(Problem::DiskFull, &[2, 3]);
        assert_eq!(full.verdict(), Some(StepDown { reason: Reason::Unfit(Problem::DiskFull), transferee: Some(3) }));
        full.followers[1].condition = condition(Problem::DiskFull, &[1, 2]);
        full.followers[0].condition.reaches = vec![1, 2];
        assert_eq!(full.verdict(), None);
    }

    #[test]
    fn stalled_leader_hands_over_only_to_a_much_faster_disk() {
        let mut stalled = LeaderView { log_wait: Duration::from_millis(1200), ..view(Problem::LogStalled, &[2, 3]) };
        assert_eq!(transferee(&stalled), Some(3));
        stalled.followers[1].condition.log_delay_ms = 600;
        assert_eq!(transferee(&stalled), Some(2));
        stalled.followers[0].condition.log_delay_ms = 600;
        assert_eq!(transferee(&stalled), None);
    }

    #[test]
    fn stopping_leader_takes_any_transferee_that_may_lead() {
        let mut stopping = view(Problem::Stopping, &[]);
        stopping.followers[1].condition = condition(Problem::DiskFull, &[]);
        assert_eq!(transferee(&stopping), Some(2));
        stopping.followers[0].condition = condition(Problem::Stopping, &[]);
        assert_eq!(transferee(&stopping), Some(3));
        stopping.followers[1].condition = condition(Problem::LostEntries, &[]);
        assert_eq!(transferee(&stopping), None);
    }
}
