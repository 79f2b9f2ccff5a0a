//! Lets a member that is up leave the cluster without failing a call.
//!
//! A removed member gets no further entries, so the calls that it has accepted would end with an unknown outcome. Removing the leader would
//! also force an election. So one of two steps precedes the entry that removes a member. A *notice* is the leader's request that announces
//! the removal.
//!
//! ```text
//! the leader leaves    it hands over to a voter that stays, and the new leader makes the change
//! a follower leaves    the leader gives it notice. The follower refuses new calls, finishes those in flight, and then responds
//! ```
//!
//! # Invariants
//! - Neither step is needed for safety. Each takes at most an election timeout, after which the change goes ahead.
//! - A notice expires, so a member whose removal has failed serves again.

use super::ClusterMembership;
use crate::error::Result;
use crate::member::context::LEADER_RETRY;
use crate::proto::peer::MembersRequest;
use crate::raft::Membership;
use crate::runtime::tasks::join_few;

/// How long a notice holds, in election timeouts. A removed member has stopped by then.
const NOTICE_TIMEOUTS: u32 = 4;

impl ClusterMembership {
    /// Whether this member is about to be removed, or just was.
    pub fn is_leaving(&self) -> bool {
        self.ctx.admission.is_leaving()
    }

    /// As the leader, prepares the removal of the voters that are not in `next`. Returns whether this member is to go on with the change:
    /// false only if it is leaving itself and no longer leads. After a failed handover it still leads, and so removes itself.
    pub(super) async fn prepare_departures(&self, next: &Membership) -> bool {
        let limit = self.ctx.options.election_timeout;
        let current = self.latest();
        let leaving: Vec<u64> = current.voter_ids().filter(|id| next.get_node(id).is_none()).collect();

        if leaving.contains(&self.ctx.id()) {
            // Prefer an old voter to one that this same change has just promoted. The first set of a joint configuration has the old
            // voters.
            let is_new = |id: &u64| current.get_joint_config().first().is_some_and(|voters| !voters.contains(id));
            let is_able = |id: &u64| self.fitness.problem_of(*id).is_none() && self.transfer.check_transferee(*id).is_ok();
            let hand_over = async {
                loop {
                    match next.voter_ids().filter(is_able).min_by_key(is_new) {
                        Some(to) => return self.transfer.move_leader(to).await,
                        // No voter is ready yet, for example because this leader is new and has not heard from them.
                        None => self.ctx.pause(LEADER_RETRY).await?,
                    }
                }
            };
            if let Err(error) = self.ctx.within(limit, hand_over).await.flatten() {
                tracing::info!(%error, "failed to hand over the leadership before this member's removal");
            }
            return self.ctx.leadership.is_leader();
        }

        // Give notice to each leaving follower, and wait for its response. Failures are ignored, because the removal is safe without it.
        let is_connected = |id: &u64| self.ctx.network.transport.get(*id).is_some_and(|link| link.is_connected());
        let clients = leaving.into_iter().filter(is_connected).filter_map(|id| Some(self.ctx.network.client(id, current.get_node(&id)?)));
        let request = MembersRequest { removal_follows: true, ..MembersRequest::default() };
        let notices: Vec<_> = clients.map(|client| async move { drop(client.call(request, limit).await) }).collect();
        if !notices.is_empty() {
            let _ = self.ctx.within(limit, join_few(notices)).await;
        }
        true
    }

    /// Handles the leader's notice. Returns once no call is in flight, or the notice has expired.
    pub(super) async fn finish_calls(&self) -> Result<()> {
        tracing::info!("this member is about to be removed: finishing its calls");
        let ctx = self.ctx.clone();
        ctx.admission.begin_notice();
        self.ctx.spawn(async move {
            if ctx.pause(NOTICE_TIMEOUTS * ctx.options.election_timeout).await.is_ok() {
                ctx.admission.end_notice();
            }
        });

        while self.is_leaving() && self.ctx.admission.has_calls() {
            self.ctx.pause(LEADER_RETRY).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use harness::until;

    use crate::error::ErrorKind;
    use crate::member::tests::{LONG_TIMEOUT_MS, put, start_cluster};

    #[tokio::test]
    async fn notice_of_removal_refuses_new_writes() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        members[1].membership.finish_calls().await.unwrap();
        assert_eq!(put(&members[1]).await.unwrap_err().kind(), ErrorKind::Unavailable);
    }

    #[tokio::test]
    async fn member_serves_again_if_no_removal_follows() {
        let (_cluster, members) = start_cluster(500).await;
        members[1].membership.finish_calls().await.unwrap();
        until("a put succeeds", async || put(&members[1]).await.is_ok()).await;
    }
}
