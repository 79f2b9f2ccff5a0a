//! Cluster membership and its changes: members in one process, over loopback, with gRPC requests.
//!
//! Errors must match etcd's exactly: the `etcd` module lists the responses of etcd 3.7 to the same requests.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use harness::etcd_tools::etcdctl;
use harness::in_process::{member_config, put};
use harness::nodes::get;
use harness::ports::{free_port, url};
use harness::{TIMEOUT, http1, until};
use quorate::config::ClusterState;
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::proto::etcdserverpb::kv_client::KvClient;
use quorate::proto::etcdserverpb::lease_client::LeaseClient;
use quorate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate::proto::etcdserverpb::watch_client::WatchClient;
use quorate::proto::etcdserverpb::*;
use quorate::proto::health::HealthCheckRequest;
use quorate::proto::health::health_check_response::ServingStatus;
use quorate::proto::health::health_client::HealthClient;
use quorate::{Client, Config, Error, Server};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::common::channel;

/// The errors of etcd 3.7. etcd 3.5 differs: it returns `Unavailable` to a learner's clients.
mod etcd {
    use tonic::Code;
    pub const NOT_FOUND: (Code, &str) = (Code::NotFound, "etcdserver: member not found");
    pub const URL_EXISTS: (Code, &str) = (Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
    pub const NOT_LEARNER: (Code, &str) = (Code::FailedPrecondition, "etcdserver: can only promote a learner member");
    pub const NOT_READY: (Code, &str) =
        (Code::FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader");
    pub const TOO_MANY_LEARNERS: (Code, &str) = (Code::FailedPrecondition, "etcdserver: too many learner members in cluster");
    pub const UNHEALTHY: (Code, &str) = (Code::Unavailable, "etcdserver: unhealthy cluster");
    pub const NOT_STARTED: (Code, &str) = (Code::Unknown, "etcdserver: re-configuration failed due to not enough started members");
    pub const LEARNER: (Code, &str) = (Code::FailedPrecondition, "etcdserver: rpc not supported for learner");
    pub const NOT_LEADER: (Code, &str) = (Code::FailedPrecondition, "etcdserver: not leader");
    pub const BAD_TRANSFEREE: (Code, &str) = (Code::FailedPrecondition, "etcdserver: bad leader transferee");
    pub const BAD_URLS: (Code, &str) = (Code::InvalidArgument, "etcdserver: given member URLs are invalid");
    pub const REMOVED: &str = "the member has been permanently removed from the cluster";
}

fn joining_config(dir: &Path, name: &str, port: u16, cluster: &[(&str, u16)]) -> Config {
    let mut config = member_config(dir, name, port, cluster);
    config.initial_cluster_state = ClusterState::Existing;
    config
}

struct TestMember {
    server: Server,
    name: String,
    port: u16,
    dir: PathBuf,
    channel: Channel,
}

impl TestMember {
    async fn start(config: Config) -> Result<TestMember, Error> {
        let (name, dir) = (config.name.clone(), config.data_dir.clone().unwrap());
        let port = config.listen_peer_urls[0].to_string().rsplit(':').next().unwrap().parse().unwrap();
        let server = Server::start(config).await?;
        Ok(TestMember { channel: channel(&server), server, name, port, dir })
    }

    fn id(&self) -> u64 {
        self.server.member_id()
    }

    fn client(&self) -> Client {
        self.server.client()
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    /// The status code of the response to a GET request.
    fn get(&self, path: &str) -> u16 {
        http1::request(self.server.client_addrs()[0], &format!("GET {path} HTTP/1.0\r\nHost: localhost"), "").unwrap().status
    }

    async fn add(&self, port: u16, is_learner: bool) -> Result<u64, Status> {
        let added = self.cluster().member_add(MemberAddRequest { peer_urls: vec![url(port)], is_learner }).await?.into_inner();
        let member = added.member.unwrap();
        assert!(added.members.contains(&member) && member.is_learner == is_learner && member.peer_urls == [url(port)], "{member:?}");
        Ok(member.id)
    }

    async fn remove(&self, id: u64) -> Result<Vec<Member>, Status> {
        Ok(self.cluster().member_remove(MemberRemoveRequest { id }).await?.into_inner().members)
    }

    async fn update(&self, id: u64, port: u16) -> Result<Vec<Member>, Status> {
        Ok(self.cluster().member_update(MemberUpdateRequest { id, peer_urls: vec![url(port)] }).await?.into_inner().members)
    }

    async fn promote(&self, id: u64) -> Result<Vec<Member>, Status> {
        Ok(self.cluster().member_promote(MemberPromoteRequest { id }).await?.into_inner().members)
    }

    async fn list(&self) -> Vec<Member> {
        let listed = settled("a list", async || self.cluster().member_list(MemberListRequest { linearizable: true }).await).await;
        listed.into_inner().members
    }

    async fn move_leader(&self, target_id: u64) -> Result<(), Status> {
        MaintenanceClient::new(self.channel.clone()).move_leader(MoveLeaderRequest { target_id }).await.map(drop)
    }
}

/// Starts three members, and waits until they have published their names and client URLs.
async fn three(dir: &Path) -> Vec<TestMember> {
    let cluster = [("a", free_port()), ("b", free_port()), ("c", free_port())];
    let mut members = Vec::new();
    for (name, port) in cluster {
        members.push(TestMember::start(member_config(&dir.join(name), name, port, &cluster)).await.unwrap());
    }
    published(&members).await;
    members
}

/// Waits until all of `members` know each other's client URLs.
async fn published(members: &[TestMember]) {
    for member in members {
        let all = || async {
            member.client().last_members().iter().filter(|other| !other.client_urls.is_empty() && !other.name.is_empty()).count()
        };
        until("the members are published", async || all().await >= members.len()).await;
    }
}

/// Retries a change while the cluster is unsettled: the leader has not heard from all members recently, or there is no leader.
async fn settled<T>(operation: &str, change: impl AsyncFn() -> Result<T, Status>) -> T {
    let began = Instant::now();
    loop {
        match change().await {
            Ok(done) => return done,
            Err(err) => {
                let answer = (err.code(), err.message());
                let is_transient = err.code() == Code::Unavailable || answer == etcd::NOT_READY || answer == etcd::NOT_LEADER;
                assert!(is_transient && began.elapsed() < TIMEOUT, "{operation}: {err}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Like `settled`, for a membership change. An attempt without a response may have been applied. In that case a later attempt fails with
/// one of the `repeated` errors, and the result is `None`.
async fn settled_change<T>(operation: &str, repeated: &[(Code, &str)], change: impl AsyncFn() -> Result<T, Status>) -> Option<T> {
    let is_uncertain = Cell::new(false);
    settled(operation, async || match change().await {
        Err(err) if is_uncertain.get() && repeated.contains(&(err.code(), err.message())) => Ok(None),
        outcome => {
            is_uncertain.set(is_uncertain.get() || outcome.as_ref().is_err_and(|err| err.code() == Code::Unavailable));
            outcome.map(Some)
        }
    })
    .await
}

/// Adds a member, and returns its id.
async fn settled_add(by: &TestMember, port: u16, is_learner: bool) -> u64 {
    // A voter that was added and has not started may keep the cluster from adding another member.
    let repeated = [etcd::URL_EXISTS, etcd::NOT_STARTED];
    match settled_change("adding", &repeated, async || by.add(port, is_learner).await).await {
        Some(id) => id,
        None => by.list().await.iter().find(|listed| listed.peer_urls == [url(port)]).unwrap().id,
    }
}

/// Removes a member, and returns the remaining members.
async fn settled_remove(by: &TestMember, id: u64) -> Vec<Member> {
    match settled_change("removing", &[etcd::NOT_FOUND], async || by.remove(id).await).await {
        Some(members) => members,
        None => by.list().await,
    }
}

/// Removes the member with this peer port, if there is one.
async fn remove_if_listed(by: &TestMember, port: u16) {
    if let Some(listed) = by.list().await.iter().find(|listed| listed.peer_urls == [url(port)]) {
        settled_remove(by, listed.id).await;
    }
}

/// Makes a learner a voter, and returns all members.
async fn settled_promote(by: &TestMember, id: u64) -> Vec<Member> {
    match settled_change("promoting", &[etcd::NOT_LEARNER], async || by.promote(id).await).await {
        Some(members) => members,
        None => by.list().await,
    }
}

fn refused<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

/// Asserts that a request fails with the expected error. Retries on `Unavailable`, because a busy machine may cause an election.
macro_rules! assert_refused {
    ($result:expr, $expected:expr) => {{
        let (began, expected) = (Instant::now(), ($expected.0, $expected.1.to_owned()));
        loop {
            let refusal = refused($result);
            if refusal == expected {
                break;
            }
            assert!(refusal.0 == Code::Unavailable && began.elapsed() < TIMEOUT, "{refusal:?}, not {expected:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }};
}

/// The leader's index, once all members agree on it.
async fn leader(members: &[TestMember]) -> usize {
    let agreed = Cell::new(None);
    until("all agree on a leader", async || {
        let id = members[0].client().last_status().leader;
        if members.iter().all(|member| member.client().last_status().leader == id) {
            agreed.set(members.iter().position(|member| member.id() == id));
        }
        agreed.get().is_some()
    })
    .await;
    agreed.get().unwrap()
}

async fn stop(members: Vec<TestMember>) {
    for member in members {
        member.server.shutdown().await.unwrap();
    }
}

/// Waits until the member stops because it was removed, and releases its resources.
async fn until_removed(server: Server) {
    let stopped = tokio::time::timeout(TIMEOUT, server.stopped()).await.unwrap();
    assert_eq!(stopped.unwrap_err().to_string(), etcd::REMOVED);
    let _ = server.shutdown().await;
}

/// Starts a joining member, with the member list of the existing members.
async fn join(dir: &Path, name: &str, port: u16, members: &[TestMember]) -> Result<TestMember, Error> {
    let mut cluster: Vec<(&str, u16)> = members.iter().map(|member| (member.name.as_str(), member.port)).collect();
    cluster.push((name, port));
    TestMember::start(joining_config(dir, name, port, &cluster)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_lists_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let members = three(dir.path()).await;
    let first = members[0].list().await;
    assert_eq!(first.len(), 3);
    for member in &members {
        assert_eq!(member.list().await, first);
        let listed = first.iter().find(|listed| listed.id == member.id()).unwrap();
        assert_eq!(listed.name, member.name);
        assert_eq!(listed.peer_urls, [url(member.port)]);
        assert_eq!(listed.client_urls, [format!("http://{}", member.server.client_addrs()[0])]);
        assert!(!listed.is_learner);
        assert!(!member.client().last_status().is_learner);
    }
    stop(members).await;
}

/// A wiped member must not start, because it might vote twice in a term, and it lacks entries that it has acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn wiped_member_does_not_bootstrap_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    let cluster: Vec<(String, u16)> = members.iter().map(|member| (member.name.clone(), member.port)).collect();
    let cluster: Vec<(&str, u16)> = cluster.iter().map(|(name, port)| (name.as_str(), *port)).collect();
    let gone = members.pop().unwrap();
    let (id, port, path) = (gone.id(), gone.port, gone.dir.clone());
    gone.server.shutdown().await.unwrap();
    std::fs::remove_dir_all(&path).unwrap();
    let again = || member_config(&path, "c", port, &cluster);
    let refusal = Server::start(again()).await.unwrap_err().to_string();
    assert!(refusal.contains(&format!("member {id:x} has already been bootstrapped")), "{refusal}");
    // The wiped member is also refused after it was removed from the cluster.
    settled_remove(&members[0], id).await;
    until("both members have applied the removal", async || members.iter().all(|member| member.client().last_members().len() == 2)).await;
    let refusal = Server::start(again()).await.unwrap_err().to_string();
    assert!(refusal.contains("has already been bootstrapped"), "{refusal}");
    assert!(refusal.contains("--initial-cluster-state=existing"), "{refusal}");
    stop(members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_leader_transfers_leadership() {
    let dir = tempfile::tempdir().unwrap();
    let members = three(dir.path()).await;
    for to in [0, 1, 2, 0] {
        // Send the request to the current leader, which responds once it has seen the new leader.
        settled("moving the leader", async || members[leader(&members).await].move_leader(members[to].id()).await).await;
        settled("moving the leadership to the current leader", async || {
            members[leader(&members).await].move_leader(members[to].id()).await
        })
        .await;
        let wrong = async || members[leader(&members).await].move_leader(0xdead).await;
        until("a bad transferee", async || refused(wrong().await) == (etcd::BAD_TRANSFEREE.0, etcd::BAD_TRANSFEREE.1.to_owned())).await;
        let elsewhere = async || members[(leader(&members).await + 1) % 3].move_leader(members[to].id()).await;
        until("not the leader", async || elsewhere().await.is_err_and(|err| (err.code(), err.message()) == etcd::NOT_LEADER)).await;
        for member in &members {
            put(&member.client(), "key", &member.name).await;
        }
    }
    stop(members).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn invalid_changes_fail_as_in_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    let ids: Vec<u64> = members.iter().map(TestMember::id).collect();
    let taken = members[1].port;
    for member in &members {
        // A new leader must hear from all members before it accepts an addition: until then the cluster counts as unhealthy.
        settled("healthy", async || match member.add(taken, false).await {
            Err(err) if (err.code(), err.message()) == etcd::URL_EXISTS => Ok(()),
            other => other.map(drop),
        })
        .await;
        assert_refused!(member.remove(0xdead).await, etcd::NOT_FOUND);
        assert_refused!(member.update(0xdead, free_port()).await, etcd::NOT_FOUND);
        assert_refused!(member.promote(0xdead).await, etcd::NOT_FOUND);
        assert_refused!(member.promote(ids[1]).await, etcd::NOT_LEARNER);
        assert_refused!(member.update(ids[0], taken).await, etcd::URL_EXISTS);
        let malformed = MemberAddRequest { peer_urls: vec!["nowhere".into()], is_learner: false };
        assert_refused!(member.cluster().member_add(malformed.clone()).await, etcd::BAD_URLS);
    }
    let learner = settled_add(&members[0], free_port(), true).await;
    for member in &members {
        assert_refused!(member.add(free_port(), true).await, etcd::TOO_MANY_LEARNERS);
        assert_refused!(member.promote(learner).await, etcd::NOT_READY);
        let listed = member.list().await;
        let entry = listed.iter().find(|entry| entry.id == learner).unwrap();
        assert!(entry.is_learner);
        assert!(entry.name.is_empty());
        assert!(entry.client_urls.is_empty());
    }
    until("a bad transferee", async || {
        let moved = members[leader(&members).await].move_leader(learner).await;
        moved.is_err_and(|err| (err.code(), err.message()) == etcd::BAD_TRANSFEREE)
    })
    .await;
    assert_eq!(settled_remove(&members[2], learner).await.len(), 3);
    // One member is down. That member may be removed, but no other member may.
    let down = members.swap_remove((leader(&members).await + 1) % 3);
    let id = down.id();
    down.server.shutdown().await.unwrap();
    let (leads, port) = (leader(&members).await, free_port());
    until("the leader considers the member dead", async || {
        let added = members[leads].add(port, false).await;
        // An attempt without a response may have added the member, too.
        remove_if_listed(&members[leads], port).await;
        added.is_err_and(|err| (err.code(), err.message()) == etcd::UNHEALTHY)
    })
    .await;
    for member in &members {
        assert_refused!(member.remove(members[leads].id()).await, etcd::UNHEALTHY);
        assert_refused!(member.remove(members[1 - leads].id()).await, etcd::UNHEALTHY);
    }
    assert_eq!(settled_remove(&members[0], id).await.len(), 2);
    // Add a voter that never starts. No other member may be added until it has started, and the two existing members continue without it.
    let unstarted = settled_add(&members[0], free_port(), false).await;
    assert_refused!(members[1].add(free_port(), false).await, etcd::NOT_STARTED);
    assert_refused!(members[1].remove(members[0].id()).await, etcd::NOT_STARTED);
    put(&members[0].client(), "goes", "on").await;
    settled_remove(&members[0], unstarted).await;
    stop(members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_joins_and_is_promoted() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    put(&members[0].client(), "before", "0").await;
    let port = free_port();
    // The join fails because the member has not been added to the cluster yet.
    let err = join(&dir.path().join("d"), "d", port, &members).await.err().unwrap();
    assert!(err.to_string().contains("member count is unequal"), "{err}");
    assert!(err.to_string().contains("etcdctl member add"), "{err}");
    let id = settled_add(&members[1], port, true).await;
    let mut wrong: Vec<(&str, u16)> = members.iter().map(|member| (member.name.as_str(), member.port)).collect();
    wrong[2].1 = free_port();
    wrong.push(("d", port));
    let err = TestMember::start(joining_config(&dir.path().join("d"), "d", port, &wrong)).await.err().unwrap();
    assert!(err.to_string().contains("no match found for existing member"), "{err}");

    let learner = join(&dir.path().join("d"), "d", port, &members).await.unwrap();
    assert_eq!((learner.id(), learner.server.cluster_id()), (id, members[0].server.cluster_id()));
    until("the member knows that it is a learner", async || learner.client().last_status().is_learner).await;
    // Check which requests a learner serves, and which it refuses.
    let own = || RangeRequest { key: "before".into(), serializable: true, ..Default::default() };
    until("the member has the log", async || learner.client().range(own()).await.is_ok_and(|found| found.count == 1)).await;
    let mut kv = KvClient::new(learner.channel.clone());
    assert_eq!(kv.range(own()).await.unwrap().into_inner().kvs.len(), 1);
    assert_refused!(kv.range(RangeRequest { serializable: false, ..own() }).await, etcd::LEARNER);
    assert_refused!(kv.put(PutRequest::default()).await, etcd::LEARNER);
    assert_refused!(kv.txn(TxnRequest::default()).await, etcd::LEARNER);
    assert_refused!(learner.add(free_port(), false).await, etcd::LEARNER);
    assert_refused!(learner.cluster().member_list(MemberListRequest::default()).await, etcd::LEARNER);
    let mut maintenance = MaintenanceClient::new(learner.channel.clone());
    assert!(maintenance.status(StatusRequest {}).await.unwrap().into_inner().is_learner);
    assert_refused!(maintenance.hash_kv(HashKvRequest::default()).await, etcd::LEARNER);
    assert_refused!(maintenance.move_leader(MoveLeaderRequest { target_id: id }).await, etcd::LEARNER);
    let mut backup = maintenance.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    assert!(backup.message().await.unwrap().is_some());
    assert_refused!(WatchClient::new(learner.channel.clone()).watch(tokio_stream::empty()).await, etcd::LEARNER);
    assert_refused!(LeaseClient::new(learner.channel.clone()).lease_keep_alive(tokio_stream::empty()).await, etcd::LEARNER);
    // The learner reports `NotServing` until it is promoted.
    let mut health = HealthClient::new(learner.channel.clone());
    let checked = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(checked.status(), ServingStatus::NotServing);
    let mut states = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(states.message().await.unwrap(), Some(checked));
    let paths = ["/health", "/livez", "/readyz/linearizable_read", "/readyz"];
    assert_eq!(paths.map(|path| learner.get(path)), [200, 200, 200, 503]);

    let listed = settled_promote(&members[2], id).await;
    assert!(listed.iter().any(|entry| entry.id == id && !entry.is_learner));
    members.push(learner);
    until("the member knows that it is a voter", async || !members[3].client().last_status().is_learner).await;
    assert_eq!(states.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    assert_eq!(health.check(HealthCheckRequest::default()).await.unwrap().into_inner().status(), ServingStatus::Serving);
    published(&members).await;
    put(&members[3].client(), "from", "d").await;
    assert_eq!(get(&members[0].client(), "from").await.as_deref(), Some("d"));
    for member in &members {
        assert_refused!(member.promote(id).await, etcd::NOT_LEARNER);
    }
    stop(members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_becomes_three() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, c) = (free_port(), free_port(), free_port());
    let mut members = vec![TestMember::start(member_config(&dir.path().join("a"), "a", a, &[("a", a)])).await.unwrap()];
    put(&members[0].client(), "alone", "1").await;
    for (name, port) in [("b", b), ("c", c)] {
        let id = settled_add(&members[0], port, false).await;
        // A new voter does not raise the quorum before it has started.
        put(&members[0].client(), "meanwhile", name).await;
        let joined = join(&dir.path().join(name), name, port, &members).await.unwrap();
        assert_eq!(joined.id(), id);
        members.push(joined);
        published(&members).await;
        assert_eq!(get(&members.last().unwrap().client(), "meanwhile").await.as_deref(), Some(name));
    }
    // All three members have published their URLs, so all three vote and any one of them may stop.
    let first = members.remove(0);
    first.server.shutdown().await.unwrap();
    put(&members[0].client(), "without", "a").await;
    assert_eq!(get(&members[1].client(), "alone").await.as_deref(), Some("1"));
    // Joined members restart from their own data.
    let dirs: Vec<_> = members.iter().map(|member| (member.name.clone(), member.port, member.dir.clone())).collect();
    stop(members).await;
    let mut members = Vec::new();
    for (name, port, dir) in &dirs {
        members.push(TestMember::start(member_config(dir, name, *port, &[])).await.unwrap());
    }
    assert_eq!(get(&members[0].client(), "without").await.as_deref(), Some("a"));
    stop(members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_stops_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    // Remove first a follower, then the leader, each by a request to the member that is being removed.
    for leads in [false, true] {
        let at = leader(&members).await;
        let at = if leads { at } else { (at + 1) % members.len() };
        let id = members[at].id();
        tokio::select! {
            biased;
            // If the request was retried because there was no leader, the member may stop before it responds.
            _ = members[at].server.stopped() => {}
            _ = settled_change("removing", &[etcd::NOT_FOUND], async || members[at].remove(id).await) => {}
        }
        let gone = members.swap_remove(at);
        until_removed(gone.server).await;
        let again = TestMember::start(member_config(&gone.dir, &gone.name, gone.port, &[])).await;
        assert_eq!(again.err().unwrap().to_string(), etcd::REMOVED);
        put(&members[0].client(), "still", "there").await;
        assert_eq!(members[0].list().await.len(), members.len());
        assert_refused!(members[0].remove(id).await, etcd::NOT_FOUND);
    }
    let last = members.pop().unwrap();
    assert_refused!(last.remove(last.id()).await, etcd::NOT_STARTED);
    stop(vec![last]).await;
}

/// A member that was down while it was removed learns of its removal when it restarts.
#[tokio::test(flavor = "multi_thread")]
async fn member_removed_while_down_stops_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    let away = members.swap_remove((leader(&members).await + 1) % 3);
    let (id, again) = (away.id(), member_config(&away.dir, &away.name, away.port, &[]));
    away.server.shutdown().await.unwrap();
    settled_remove(&members[0], id).await;
    let back = TestMember::start(again.clone()).await.unwrap();
    until_removed(back.server).await;
    assert!(matches!(TestMember::start(again).await, Err(Error::Removed)));
    stop(members).await;
}

/// A member moves: its peer URL is changed, then it is started at the new address.
#[tokio::test(flavor = "multi_thread")]
async fn member_moves_to_a_new_peer_url() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    let at = (leader(&members).await + 1) % 3;
    let (id, to) = (members[at].id(), free_port());
    let listed = settled("updating", async || members[(at + 1) % 3].update(id, to).await).await;
    assert!(listed.iter().any(|entry| entry.id == id && entry.peer_urls == [url(to)]));
    let moved = members.remove(at);
    let (name, dir) = (moved.name.clone(), moved.dir.clone());
    moved.server.shutdown().await.unwrap();
    put(&members[0].client(), "moved", &name).await;
    let moved = TestMember::start(member_config(&dir, &name, to, &[])).await.unwrap();
    assert_eq!(get(&moved.client(), "moved").await.as_deref(), Some(name.as_str()));
    members.push(moved);
    stop(members).await;
}

/// Each member in turn is removed, wiped, added as a new learner and promoted, while clients write: no acknowledged write is lost.
#[tokio::test(flavor = "multi_thread")]
async fn all_members_are_replaced_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = three(dir.path()).await;
    let done = Arc::new(AtomicBool::new(false));
    let mut acknowledged: Vec<String> = Vec::new();
    for round in 0..3 {
        let gone = members.remove(0);
        // Two writers, one at each member that is not being replaced.
        let writers = members.iter().enumerate().map(|(at, member)| {
            let (client, done) = (member.client(), done.clone());
            tokio::spawn(async move {
                let mut written = Vec::new();
                for number in 0.. {
                    if done.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("{round}/{at}/{number}");
                    if client.key(&key).put("x").await.is_ok() {
                        written.push(key);
                    }
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                written
            })
        });
        let writers: Vec<_> = writers.collect();
        settled_remove(&members[1], gone.id()).await;
        until_removed(gone.server).await;
        std::fs::remove_dir_all(&gone.dir).unwrap();
        let id = settled_add(&members[0], gone.port, true).await;
        let joined = join(&gone.dir, &gone.name, gone.port, &members).await.unwrap();
        settled_promote(&members[0], id).await;
        members.push(joined);
        published(&members).await;
        until("the member is a voter", async || !members[2].client().last_status().is_learner).await;
        put(&members[2].client(), "round", &round.to_string()).await;
        done.store(true, Ordering::Relaxed);
        for writer in writers {
            acknowledged.extend(writer.await.unwrap());
        }
        done.store(false, Ordering::Relaxed);
    }
    assert!(acknowledged.len() > 30, "{}", acknowledged.len());
    for member in &members {
        let client = member.client();
        for key in &acknowledged {
            assert_eq!(get(&client, key).await.as_deref(), Some("x"), "{key} at {}", member.name);
        }
    }
    let mut hashes = Vec::new();
    let revision = members[0].client().revision();
    for member in &members {
        get(&member.client(), "round").await;
        hashes.push(member.client().hash_kv(revision).await.unwrap().hash);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    stop(members).await;
}

/// Runs etcdctl's membership commands as an operator would.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn etcdctl_sees_and_changes_the_whole_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let members = three(dir.path()).await;
    let at = |member: &TestMember| format!("http://{}", member.server.client_addrs()[0]);
    // Returns whether the command succeeded, its stdout and its stderr.
    let run = |member: &TestMember, words: &str| {
        let (code, stdout, stderr) = harness::outcome(etcdctl(at(member)).args(words.split(' ')));
        (code == 0, stdout, stderr)
    };
    let works = |member: &TestMember, words: &str| harness::run(etcdctl(at(member)).args(words.split(' ')));
    put(&members[0].client(), "key", "value").await;

    let listed = works(&members[(leader(&members).await + 1) % 3], "member list");
    assert_eq!(listed.lines().count(), 3, "{listed}");
    for member in &members {
        let line = format!("{:x}, started, {}, {}, {}, false", member.id(), member.name, url(member.port), at(member));
        assert!(listed.lines().any(|printed| printed == line), "{line}: {listed}");
    }
    // The leader may change at any moment.
    until("the status shows the leader", async || {
        let leads = leader(&members).await;
        let printed = works(&members[(leads + 1) % 3], "endpoint status --cluster");
        assert_eq!(printed.lines().count(), 3, "{printed}");
        members.iter().enumerate().all(|(number, member)| {
            let line = printed.lines().find(|line| line.starts_with(&format!("{}, {:x}, ", at(member), member.id()))).unwrap();
            // The columns "is leader" and "is learner".
            let flags: Vec<&str> = line.split(", ").skip(4).take(2).collect();
            flags == [if number == leads { "true" } else { "false" }, "false"]
        })
    })
    .await;
    assert_eq!(works(&members[0], "member list -w table").lines().count(), 7);
    assert_eq!(works(&members[0], "member list -w json").matches("\"clientURLs\"").count(), 3);
    assert_eq!(works(&members[0], "endpoint health --cluster").matches("is healthy").count(), 3);
    let hashes = works(&members[0], "endpoint hashkv --cluster");
    let hashes: Vec<_> = hashes.lines().map(|line| line.split(", ").nth(1)).collect();
    assert!(hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");

    until("a leadership transfer", async || {
        let leads = leader(&members).await;
        let (from, to) = (members[leads].id(), members[(leads + 1) % 3].id());
        let (_, moved, _) = run(&members[leads], &format!("move-leader {to:x}"));
        moved.trim() == format!("Leadership transferred from {from:x} to {to:x}")
    })
    .await;

    let port = free_port();
    settled("healthy", async || match members[0].add(members[1].port, true).await {
        Err(err) if (err.code(), err.message()) == etcd::URL_EXISTS => Ok(()),
        other => other.map(drop),
    })
    .await;
    let add = format!("member add d --learner --peer-urls={}", url(port));
    let began = Instant::now();
    let added = loop {
        let (success, stdout, stderr) = run(&members[0], &add);
        if success {
            break stdout;
        }
        assert!(began.elapsed() < TIMEOUT, "{add}: {stderr}");
        // An attempt without a response may have added the member. Remove it, so that the next attempt prints the full output.
        remove_if_listed(&members[0], port).await;
    };
    assert!(added.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""), "{added}");
    let learner = join(&dir.path().join("d"), "d", port, &members).await.unwrap();
    // Whether a command fails with exactly this error; other errors may start with the same text.
    let refused = |member: &TestMember, words: &str, error: &str| run(member, words).2.trim_end().ends_with(&format!("Error: {error}"));
    let promote = format!("member promote {:x}", learner.id());
    until("promoted", async || run(&members[1], &promote).0 || refused(&members[1], &promote, etcd::NOT_LEARNER.1)).await;
    until("no learner any more", async || refused(&members[1], &promote, etcd::NOT_LEARNER.1)).await;
    let update = format!("member update {:x} --peer-urls={},http://127.0.0.1:{}", learner.id(), url(port), free_port());
    until("updated", async || run(&members[2], &update).0).await;
    let remove = format!("member remove {:x}", learner.id());
    until("removed", async || run(&members[0], &remove).0 || refused(&members[0], &remove, etcd::NOT_FOUND.1)).await;
    assert_eq!(works(&members[1], "member list").lines().count(), 3);
    until_removed(learner.server).await;
    stop(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_answers_no_read_before_it_has_the_data() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = [("a", free_port()), ("b", free_port())];
    let first = TestMember::start(member_config(&dir.path().join("a"), "a", cluster[0].1, &cluster[..1])).await.unwrap();
    put(&first.server.client(), "key", "old").await;
    first.add(cluster[1].1, true).await.unwrap();

    // The new member knows no peer yet, so it receives nothing while it listens on another port than the one that was added.
    let config = joining_config(&dir.path().join("b"), "b", cluster[1].1, &cluster);
    let mut unreachable = config.clone();
    unreachable.listen_peer_urls = vec![url(free_port()).parse().unwrap()];
    let new = TestMember::start(unreachable).await.unwrap();
    let read = RangeRequest { serializable: true, ..RangeRequest::key("key") };
    assert_eq!(KvClient::new(new.channel.clone()).range(read.clone()).await.unwrap_err().code(), Code::Unavailable);
    new.server.shutdown().await.unwrap();

    let new = TestMember::start(config).await.unwrap();
    let found = harness::eventually("a read", TIMEOUT, async || KvClient::new(new.channel.clone()).range(read.clone()).await).await;
    assert_eq!(found.into_inner().count, 1);
}
