//! Detects a member that wrongly believes that it is the only voter. A member believes so if the cluster grows from one voter to several,
//! and the first member's machine is then rolled back to a time before the growth.
//!
//! If a rolled-back member's log lists other voters, the member cannot be elected without them, and catches up from them. A sole voter
//! would elect itself, and start a second history. So it must be stopped before Raft runs, on evidence from outside its log: see
//! [`OtherVotersAt`].
//!
//! If no such evidence arrives in time, the member must at least never follow the real cluster's leader: see [`check_leader`]. By electing
//! itself, it may have reused a term of the history that it has lost, so that different entries in the two logs have the same term and
//! index. Raft would take the logs for equal, and the states would differ for good.

use openraft::async_runtime::watch::WatchReceiver;

use super::ClusterMembership;
use crate::error::{Error, Missing, Result};
use crate::member::context::MemberContext;
use crate::raft::voters::is_only_voter;
use crate::raft::{Membership, Vote};
use crate::runtime::environment::{Fault, has_planted_bug};

/// The highest log index at which the cluster is known to have had a voter other than this member; 0 if none is known.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OtherVotersAt(pub u64);

impl OtherVotersAt {
    /// Checks the latest membership in the log of member `id`, which is at `index`. The log is outdated if that membership makes the member
    /// the only voter, although the cluster had other voters at a later index.
    ///
    /// # Errors
    /// `DataMissing` if the log is outdated.
    pub fn check(self, id: u64, index: u64, membership: &Membership) -> Result<()> {
        if self.0 <= index || !is_only_voter(membership, id) || has_planted_bug(Fault::OutdatedDataServed) {
            return Ok(());
        }

        Err(outdated(id))
    }
}

fn outdated(id: u64) -> Error {
    let what = format!(
        "member {id:x} was the only server, but its data is older than the cluster's membership, which has other servers: the machine may \
         have been rolled back. Start the other servers, and replace this one; if they are lost, restore a backup, or the output of \
         `quorate inspect --save`"
    );
    Error::DataMissing { missing: Missing::LaterMembership, what }
}

/// Checks the sender of an append, given its vote, and stops this member if that proves its data outdated.
///
/// # Errors
/// `DataMissing` if this member was stopped.
pub(in crate::member) fn check_leader(ctx: &MemberContext, leader: &Vote) -> Result<()> {
    if !ctx.votes_alone() || has_planted_bug(Fault::OutdatedDataServed) {
        return Ok(());
    }

    // `votes_alone` refers to the latest membership in the log, which may not be committed yet.
    let is_sole_voter_committed = is_only_voter(ctx.raft.metrics().borrow_watched().committed_membership_config.membership(), ctx.id());
    let last_term = ctx.wal.log_state().last.map_or(0, |last| last.term);
    if ctx.vote().is_some_and(|own| is_of_lost_history(leader, &own, last_term, is_sole_voter_committed)) {
        ctx.fail(outdated(ctx.id()));
        return Err(outdated(ctx.id()));
    }
    Ok(())
}

/// Whether `leader` must come from a history that this member, a sole voter, has lost. `own` is this member's vote, and `last_term` is the
/// term of its last log entry. `is_sole_voter_committed` says whether the membership that makes it the sole voter is committed.
///
/// A sole voter can have another leader in only one case: the cluster had two voters, and the other one is removing itself. That member
/// may lead until its removal is committed. Either of these signs rules that case out:
///
/// - The leader was elected without this member's vote, which it would have needed. A leader of an earlier term than `own` is exempt: its
///   message may just be late, and Raft rejects it anyway.
/// - The removal is committed, and this member's log ends before the leader's term. A leader commits only by replicating an entry of its
///   own term, so an earlier leader has committed the removal, and this one was elected afterwards.
fn is_of_lost_history(leader: &Vote, own: &Vote, last_term: u64, is_sole_voter_committed: bool) -> bool {
    let term = leader.leader_id.term;
    let has_voted_for_leader = (term, leader.leader_id.voted_for) == (own.leader_id.term, own.leader_id.voted_for);
    let was_elected_without_own_vote = term >= own.leader_id.term && !has_voted_for_leader;

    // `has_voted_for_leader` can be true by accident: this member may have adopted the leader's vote from a learner's response, without
    // ever granting it. Hence the second sign.
    let was_elected_after_removal = is_sole_voter_committed && term > last_term;
    was_elected_without_own_vote || was_elected_after_removal
}

impl ClusterMembership {
    /// Checks the log of this running member against evidence of other voters.
    ///
    /// # Errors
    /// As [`OtherVotersAt::check`].
    pub fn check_current(&self, others: OtherVotersAt) -> Result<()> {
        let latest = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        others.check(self.ctx.id(), latest.log_id().map_or(0, |id| id.index), latest.membership())
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::view;
    use super::*;

    #[test]
    fn only_a_sole_voter_behind_the_cluster_is_outdated() {
        let is_outdated = |voters, others_at| OtherVotersAt(others_at).check(1, 10, &view(voters, &[]).membership).is_err();
        assert!(is_outdated(1, 11));
        assert!(!is_outdated(1, 10), "the cluster has shrunk since");
        assert!(!is_outdated(3, 11), "the member only lags");
    }

    #[test]
    fn sole_voter_accepts_only_the_leader_that_removes_itself() {
        let vote = Vote::new_committed;
        assert!(!is_of_lost_history(&vote(3, 2), &vote(3, 2), 3, true));
        assert!(!is_of_lost_history(&vote(3, 2), &vote(3, 2), 2, false), "it was elected again before the commit");
        assert!(!is_of_lost_history(&vote(3, 2), &vote(4, 1), 4, true), "its message is late");

        assert!(is_of_lost_history(&vote(3, 2), &vote(2, 1), 2, false));
        assert!(is_of_lost_history(&vote(3, 2), &vote(3, 1), 3, true));
        assert!(is_of_lost_history(&vote(3, 2), &vote(3, 2), 2, true));
    }
}
