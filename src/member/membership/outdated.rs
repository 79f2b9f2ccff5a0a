//! Detects outdated data of a sole voter: the cluster has since gained other voters, but the machine was rolled back.
//!
//! Any other voter with old data needs a peer to be elected, and catches up from it. A sole voter would elect itself, and start a second
//! history. So it must be stopped before Raft runs, on evidence from outside its log.
//!
//! If no such evidence arrives in time, it must at least never follow the cluster's leader. It may have reused a term of the history that
//! it has lost, so that its entries have the ids of other entries. Raft would take the two logs for equal, and the states would differ for
//! good.

use openraft::async_runtime::watch::WatchReceiver;

use super::ClusterMembership;
use crate::error::{Error, Result, StartFailure};
use crate::member::context::MemberContext;
use crate::raft::voters::is_only_voter;
use crate::raft::{Membership, Vote};
use crate::runtime::environment::{Fault, has_fault};

/// The highest log index at which the cluster is known to have had a voter other than this member; 0 if none is known.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OtherVotersAt(pub u64);

impl OtherVotersAt {
    /// Checks the latest membership in the log of member `id`, which is at `index`.
    ///
    /// # Errors
    /// `Failed` if the log is outdated.
    pub fn check(self, id: u64, index: u64, membership: &Membership) -> Result<()> {
        if self.0 <= index || !is_only_voter(membership, id) || has_fault(Fault::OutdatedDataServed) {
            return Ok(());
        }

        Err(outdated(id))
    }
}

fn outdated(id: u64) -> Error {
    Error::Failed(format!(
        "member {id:x} was the only server, but {}, which has other servers: the machine may have been rolled back. Start the \
         other servers, and replace this one; if they are lost, restore a backup, or the output of `quorate inspect --save`",
        StartFailure::OutdatedMembership
    ))
}

/// Checks the sender of an append, given its vote, and stops this member if that proves its data outdated.
///
/// # Errors
/// `Failed` if this member was stopped.
pub(in crate::member) fn check_leader(ctx: &MemberContext, leader: &Vote) -> Result<()> {
    if !ctx.votes_alone() || has_fault(Fault::OutdatedDataServed) {
        return Ok(());
    }

    let is_committed = is_only_voter(ctx.raft.metrics().borrow_watched().committed_membership_config.membership(), ctx.id());
    let last_term = ctx.wal.log_state().last.map_or(0, |last| last.term);
    if ctx.vote().is_some_and(|own| is_of_lost_history(leader, &own, last_term, is_committed)) {
        ctx.fail(outdated(ctx.id()));
        return Err(outdated(ctx.id()));
    }
    Ok(())
}

/// Whether a leader cannot exist in the history of a sole voter, which has cast `own` vote, and whose log ends in `last_term`.
///
/// One other leader is possible: the member that is removing itself, until that is committed. It needs this member's vote for each term,
/// and has appended an entry of that term by the time of the commit.
fn is_of_lost_history(leader: &Vote, own: &Vote, last_term: u64, is_committed: bool) -> bool {
    let term = leader.leader_id.term;
    let lacks_own_vote = term >= own.leader_id.term && (term, leader.leader_id.voted_for) != (own.leader_id.term, own.leader_id.voted_for);
    // A response of a learner may have made this member adopt the leader's vote without granting it.
    lacks_own_vote || (is_committed && term > last_term)
}

impl ClusterMembership {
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
