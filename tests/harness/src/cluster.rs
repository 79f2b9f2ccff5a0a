//! A cluster of member processes.

mod builder;

use std::ops::{Index, IndexMut};
use std::time::Duration;

use futures_util::future::join_all;
use tempfile::TempDir;

use crate::dns::NameServer;
use crate::{Client, Dns, Member, Network, eventually, log_tail};
pub use builder::Builder;

/// Timeout for a cluster without faults to elect a leader or to serve.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Members, by index. Dropping the cluster kills them and deletes their files; during a panic it first prints the end of their logs.
pub struct Cluster {
    members: Vec<Member>,
    network: Option<Network>,
    name_server: Option<NameServer>,
    /// Declared last, so that it is deleted after the members have exited.
    _dir: TempDir,
}

impl Cluster {
    /// The indexes of all members.
    pub fn all(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    pub fn all_except(&self, member: usize) -> Vec<usize> {
        (0..self.members.len()).filter(|&other| other != member).collect()
    }

    pub fn clients(&self, members: &[usize]) -> Vec<Client> {
        members.iter().map(|&member| self[member].client().clone()).collect()
    }

    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the cluster was built with `isolated`")
    }

    pub fn set_dns(&self, behaviour: Dns) {
        self.name_server.as_ref().expect("the cluster was built with `peer_names`").set(behaviour);
    }

    /// The member that reports itself as leader, unless another member reports a later term.
    pub async fn current_leader(&self) -> Option<usize> {
        let statuses = join_all(self.members.iter().map(|member| member.client().status())).await;
        let term = statuses.iter().flatten().map(|status| status.raft_term).max()?;
        statuses.iter().position(|status| {
            let Ok(status) = status else { return false };
            status.raft_term == term && status.header.as_ref().is_some_and(|header| header.member_id == status.leader)
        })
    }

    /// Waits for a leader, and returns it and its followers.
    pub async fn roles(&self) -> (usize, Vec<usize>) {
        let leader = eventually("a leader", READY_TIMEOUT, async || self.current_leader().await.ok_or("no member claims to lead")).await;
        (leader, self.all_except(leader))
    }

    /// Waits until every member has acknowledged a write.
    pub async fn wait_until_ready(&self) {
        for (index, member) in self.members.iter().enumerate() {
            eventually(&format!("m{index} is ready"), READY_TIMEOUT, async || {
                // Check for a leader first, because a put without a leader may hang for seconds.
                if member.client().status().await?.leader == 0 {
                    return Err(tonic::Status::unavailable("no leader"));
                }
                member.client().put("ready", "").await
            })
            .await;
        }
    }
}

impl Index<usize> for Cluster {
    type Output = Member;

    fn index(&self, member: usize) -> &Member {
        &self.members[member]
    }
}

impl IndexMut<usize> for Cluster {
    fn index_mut(&mut self, member: usize) -> &mut Member {
        &mut self.members[member]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for (index, member) in self.members.iter().enumerate() {
            eprintln!("--- end of the log of m{index}\n{}", log_tail(&member.log()));
        }
    }
}
