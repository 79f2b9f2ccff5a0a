//! Detects outdated data of a sole voter: the cluster has since gained other voters, but the machine was rolled back.
//!
//! Any other voter with old data needs a peer to be elected, and catches up from it. A sole voter would elect itself, and start a second
//! history. So it must be stopped before Raft runs, on evidence from outside its log.

use openraft::async_runtime::watch::WatchReceiver;

use super::ClusterMembership;
use crate::error::{Error, Result};
use crate::raft::Membership;
use crate::util::environment::{Fault, has_fault};

/// Part of the message with which such a member is stopped.
pub(crate) const OUTDATED: &str = "its data is older than the cluster's membership";

/// The highest log index at which the cluster is known to have had a voter other than this member; 0 if none is known.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OtherVotersAt(pub u64);

impl OtherVotersAt {
    /// Checks the latest membership in the log of member `id`, which is at `index`.
    ///
    /// # Errors
    /// `Failed` if the log is outdated.
    pub fn check(self, id: u64, index: u64, membership: &Membership) -> Result<()> {
        if self.0 <= index || !membership.voter_ids().eq([id]) || has_fault(Fault::OutdatedDataServed) {
            return Ok(());
        }

        Err(Error::Failed(format!(
            "member {id:x} was the only server, but {OUTDATED}, which has other servers: the machine may have been rolled back. Start the \
             other servers; if they are lost, restore a backup, or the output of `quorate inspect --save`"
        )))
    }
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
}
