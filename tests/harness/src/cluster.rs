//! A cluster of member processes.

mod builder;

use std::ops::{Index, IndexMut};
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use tempfile::TempDir;
use tonic::Status;

use crate::dns::NameServer;
use crate::etcd_tools::restore_with;
use crate::{Client, Dns, Member, Network, eventually, log_tail, moving};
pub use builder::Builder;

/// Timeout for a cluster without faults to elect a leader or to serve.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Members, by index. Dropping the cluster kills them and deletes their files; during a panic it first prints the end of their logs.
pub struct Cluster {
    members: Vec<Member>,
    network: Option<Network>,
    name_server: Option<NameServer>,
    /// Declared last, so that it is deleted after the members have exited.
    dir: TempDir,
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

    /// Kills a member, removes it, and starts a new member with its name and addresses. Does not wait until that one has caught up.
    pub async fn replace(&mut self, member: usize) {
        let status = eventually("a status", READY_TIMEOUT, async || self[member].client().status().await).await;
        let id = status.header.expect("a status has a header").member_id;
        self[member].kill();
        let client = self[self.all_except(member)[0]].client().clone();
        // An attempt that timed out may have succeeded.
        let or_done = |result: Result<(), Status>, done: &str| {
            result.or_else(|status| if status.message().contains(done) { Ok(()) } else { Err(status) })
        };
        eventually("the removal succeeds", READY_TIMEOUT, async || or_done(client.remove_member(id).await, "member not found")).await;
        let url = self[member].peer_url();
        eventually("the addition succeeds", READY_TIMEOUT, async || or_done(client.add_member(url).await, "already exists")).await;
        std::fs::remove_dir_all(self[member].data_dir()).expect("the member has a data directory");
        self[member].add_flag("--initial-cluster-state=existing");
        self[member].start();
    }

    /// Stops the cluster, and starts `restored` from a snapshot. The others stay down, and keep their directories, which have later writes.
    /// `tools` is the directory of etcdctl and etcdutl.
    pub async fn restore(&mut self, restored: &[usize], tools: &Path) {
        let snapshot = self.dir.path().join("snapshot.db").display().to_string();
        moving::run(&tools.join("etcdctl"), &[&format!("--endpoints={}", self[0].client().address()), "snapshot", "save", &snapshot]);
        self.wait_until_ready().await;
        self.members.iter_mut().for_each(Member::kill);
        for &member in restored {
            restore_with(&tools.join("etcdutl"), &self[member], &snapshot, &[]);
        }
        restored.iter().for_each(|member| self[*member].start());
    }

    /// Waits until every member has acknowledged a write.
    pub async fn wait_until_ready(&self) {
        for (index, member) in self.members.iter().enumerate() {
            eventually(&format!("m{index} is ready"), READY_TIMEOUT, async || {
                // Check for a leader first, because a put without a leader may hang for seconds.
                if member.client().status().await?.leader == 0 {
                    return Err(Status::unavailable("no leader"));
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
