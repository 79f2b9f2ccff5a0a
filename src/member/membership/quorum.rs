//! Checks whether a quorum of the voters is up, when a membership change finds no leader.
//!
//! A cluster may lack a leader briefly, during an election, or for a long time, because most voters are down. The change should wait only
//! in the first case. etcd distinguishes the two cases by its peer connections, and rejects the change immediately in the second. Here only
//! the leader keeps in contact with all members, so this member queries the other voters:
//!
//! ```text
//! c has no leader:   c --Members--> a: refused connection, b: refused connection     1 of 3 voters is up  ->  "unhealthy cluster"
//!                    c --Members--> a: answers                                       2 of 3 voters are up ->  waits for the next leader
//! ```

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::context::TokioContext;

use super::ClusterMembership;
use crate::error::{ApplyError, Result};
use crate::proto::peer::MembersRequest;
use crate::raft::voters::{is_quorum, is_voter};
use crate::runtime::tasks::join_few;

/// How long a member may take to respond. A member that is down refuses the connection immediately, unless its host is down too.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl ClusterMembership {
    /// # Errors
    /// `UnhealthyCluster` when fewer than a quorum of the voters answer.
    pub(super) async fn check_quorum_is_up(&self) -> Result<()> {
        let own = self.ctx.id();
        let membership = self.ctx.raft.metrics().borrow_watched().membership_config.membership().clone();

        let others = membership.nodes().filter(|(id, _)| **id != own && is_voter(&membership, **id));
        let answers = others.map(|(&id, member)| {
            let client = self.ctx.network.client(id, member);
            let request = MembersRequest { newest: false, ..MembersRequest::default() };
            async move { client.call(request, ANSWER_TIMEOUT).await.is_ok().then_some(id) }
        });
        // Enter the server's runtime, because the calls use timers and the caller may be on another executor.
        let answers = TokioContext::new(join_few(answers), self.ctx.runtime.clone()).await;

        let up: BTreeSet<u64> = answers.into_iter().flatten().chain([own]).collect();
        if is_quorum(&up, membership.get_joint_config()) {
            return Ok(());
        }

        let absent = membership.nodes().filter(|(id, _)| !up.contains(*id) && is_voter(&membership, **id));
        let absent = absent.map(|(id, member)| format!("{id:x} at {}", member.peer_urls.join(","))).collect::<Vec<_>>().join("; ");
        let refusal = ApplyError::UnhealthyCluster;
        // The details go to the log, because etcd's clients match the exact error text.
        tracing::warn!(error = %refusal, absent, "refused a change of the members");
        Err(refusal.into())
    }
}

#[cfg(test)]
mod tests {
    use harness::until;

    use crate::member::tests::start_cluster;

    #[tokio::test]
    async fn quorum_counts_as_up_without_its_leader() {
        let (cluster, members) = start_cluster(500).await;
        cluster.stop_member(0).await.unwrap();
        until("the check passes", async || members[1].membership.check_quorum_is_up().await.is_ok()).await;

        cluster.stop_member(2).await.unwrap();
        assert!(members[1].membership.check_quorum_is_up().await.is_err());
    }
}
