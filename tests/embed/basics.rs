//! The complete embedded mode: nodes in one process, over loopback, used as a host program uses them.

use std::path::Path;
use std::time::{Duration, Instant};

use harness::nodes::{
    config, configs, configs_with, put, start_all, start_writable, stop_all, until_access, until_available, until_removed, until_writable,
};
use harness::ports::{free_port, url};
use harness::{TIMEOUT, until};
use quorate::Error;
use quorate::embed::{Access, Node, Role, Token};
use quorate::proto::etcdserverpb::cluster_client::ClusterClient;
use quorate::proto::etcdserverpb::{MemberRemoveRequest, RangeRequest};
use tonic::transport::Channel;

use crate::common::{refused_until, start_process};

/// The scenario of the README: three of five nodes are servers. One server stops, then a second server stops, then one of them returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn five_nodes_form_one_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 5);
    let mut nodes: Vec<Option<Node>> = start_all(&configs).await.into_iter().map(Some).collect();
    let of = |nodes: &[Option<Node>], role| -> Vec<usize> {
        (0..5).filter(|at| nodes[*at].as_ref().is_some_and(|node| node.role() == role)).collect()
    };
    let (servers, clients) = (of(&nodes, Role::Server), of(&nodes, Role::Client));
    assert_eq!((servers.len(), clients.len()), (3, 2));
    let cluster = nodes[0].as_ref().unwrap().cluster_id();
    for node in nodes.iter().flatten() {
        assert_eq!(node.cluster_id(), cluster);
        assert_eq!(node.endpoints().borrow().len(), 3);
        until_access(node, Access::ReadWrite).await;
    }
    let local = |nodes: &[Option<Node>], at: usize| nodes[at].as_ref().unwrap().local().unwrap().clone();
    assert!(nodes[clients[0]].as_ref().unwrap().local().is_none());
    // The client code is the same on every node, server or not.
    for (at, node) in nodes.iter().enumerate() {
        let client = node.as_ref().unwrap().client();
        put(client, &format!("nodes/{at}"), "here").await;
        assert_eq!(client.key(format!("nodes/{at}")).get().await.unwrap().unwrap().value, "here");
    }
    local(&nodes, servers[0]).key("volumes/a").put("3 replicas").await.unwrap();

    // With one server stopped everything still works.
    nodes[servers[2]].take().unwrap().shutdown().await.unwrap();
    for at in [servers[0], clients[0]] {
        until_access(nodes[at].as_ref().unwrap(), Access::ReadWrite).await;
    }
    put(&local(&nodes, servers[0]), "volumes/b", "2 replicas").await;

    // With two servers stopped every node reports the loss of the quorum, and can still read.
    nodes[servers[1]].take().unwrap().shutdown().await.unwrap();
    for node in nodes.iter().flatten() {
        until_access(node, Access::ReadOnly).await;
        until_available(node, |now| now.kv && !now.kv_write && !now.reason.is_empty()).await;
    }
    let health = nodes[clients[0]].as_ref().unwrap().health_json();
    let status = |part: &str| health["submodules"][part]["status"].as_str().unwrap().to_owned();
    assert_eq!((status("kv"), status("kv_write")), ("alive".into(), "unavailable".into()), "{health}");
    assert_eq!((health["role"].as_str(), health["cluster"].as_str()), (Some("client"), cluster.as_deref()), "{health}");
    let read = RangeRequest { key: "volumes/b".into(), serializable: true, ..RangeRequest::default() };
    assert_eq!(local(&nodes, servers[0]).range(read).await.unwrap().count, 1);

    // A server that restarts with a different JOIN list and a different number of servers keeps its role.
    let mut other = configs[servers[1]].clone();
    other.join = vec![configs[0].join[servers[1]].clone()];
    let back = Node::start(other).await.unwrap();
    assert_eq!((back.role(), back.cluster_id()), (Role::Server, cluster.clone()));
    nodes[servers[1]] = Some(back);
    until_writable(nodes.iter().flatten()).await;

    // A node that is not in any JOIN list can join if it knows one address. A client node that restarts knows its role without contacting
    // any other node.
    let late = config(dir.path(), 9, (free_port(), free_port()), vec![configs[0].join[servers[0]].clone()]);
    let late = Node::start(late).await.unwrap();
    assert_eq!((late.role(), late.cluster_id()), (Role::Client, cluster.clone()));
    assert_eq!(late.endpoints().borrow().len(), 3);
    until_access(&late, Access::ReadWrite).await;
    late.shutdown().await.unwrap();
    stop_all(nodes.into_iter().flatten().collect()).await;
    let mut alone = configs[clients[0]].clone();
    alone.start_timeout = Duration::from_secs(1);
    let alone = Node::start(alone).await.unwrap();
    assert_eq!((alone.role(), alone.cluster_id()), (Role::Client, cluster));
    until_access(&alone, Access::ReadOnly).await;
    alone.shutdown().await.unwrap();
}

/// A failed start names the missing nodes, leaves nothing behind, and can be repeated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn failed_start_can_be_retried() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3);
    let mut first = configs[0].clone();
    first.start_timeout = Duration::from_secs(2);
    let missing: Vec<String> = first.join[1..].iter().map(|entry| format!("{entry} is missing")).collect();
    let mut wanted: Vec<&str> = missing.iter().map(String::as_str).collect();
    wanted.push("1 of 3");
    // Start twice, to check that a failed start frees the directory and the ports.
    for _ in 0..2 {
        refused_until(&first, &wanted).await;
    }
    // A node with a different token is not recognised, and a node with a different JOIN list does not take part in the bootstrap.
    let mut others = configs[1..].to_vec();
    others[0].token = Token::new("another");
    others[1].join.push("127.0.0.1:1".into());
    let try_others = futures_util::future::join_all(others.into_iter().map(Node::start));
    tokio::select! {
        started = try_others => panic!("{started:?}"),
        () = refused_until(&first, &["another shared token", "JoinSetMismatch"]) => {}
    }
    // With the right token and list the bootstrap succeeds.
    let nodes = start_all(&configs).await;
    for node in &nodes {
        assert_eq!(node.role(), Role::Server);
        until_access(node, Access::ReadWrite).await;
    }
    stop_all(nodes).await;
}

async fn remove(cluster: &mut ClusterClient<Channel>, id: u64) {
    // While there is no leader the request may be refused, or its outcome may be unknown.
    let is_gone = |status: tonic::Status| if status.code() == tonic::Code::NotFound { Ok(()) } else { Err(status) };
    harness::eventually("the removal", TIMEOUT, async || {
        cluster.member_remove(MemberRemoveRequest { id }).await.map(drop).or_else(is_gone)
    })
    .await;
}

/// A server that has lost its state waits for a snapshot from the other servers, but no longer than the start timeout; then it releases all
/// its resources.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn start_times_out_waiting_for_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs_with(dir.path(), 3, |config| config.server.snapshot_catchup_entries = 5);
    let state = dir.path().join("node-0/server/member/state");
    let mut alone = configs[0].clone();
    alone.start_timeout = Duration::from_secs(2);
    let began = Instant::now();
    loop {
        let nodes = start_writable(&configs).await;
        for key in 0..100 {
            put(nodes[0].client(), &format!("key {key}"), &"v".repeat(300)).await;
            // The pauses add up to more than the interval between state syncs, because the log is purged only after a sync.
            tokio::time::sleep(Duration::from_millis(70)).await;
        }
        stop_all(nodes).await;
        std::fs::remove_dir_all(&state).unwrap();
        match Node::start(alone.clone()).await {
            Err(Error::Unavailable(_)) => break,
            // The log was not purged yet, so the log alone is enough to rebuild the state.
            Ok(node) => node.shutdown().await.unwrap(),
            Err(err) => panic!("{err}"),
        }
        assert!(began.elapsed() < TIMEOUT, "the log was never purged");
    }
    // The next attempts start immediately, because nothing holds the directory or the ports.
    for _ in 0..2 {
        let why = Node::start(alone.clone()).await;
        assert!(matches!(why, Err(Error::Unavailable(_))), "{why:?}");
    }
    let nodes = start_writable(&configs).await;
    stop_all(nodes).await;
}

/// A server whose member is removed reports that, keeps its host running, and becomes a client at its next start. A node that an operator
/// removes never bootstraps or joins a cluster again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_node_leaves_tombstone() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs(dir.path(), 3);
    let mut nodes = start_writable(&configs).await;
    let members = nodes[0].local().unwrap().last_members();
    let gone = members.iter().find(|member| member.name == "node-2").unwrap();
    let mut cluster = ClusterClient::new(Channel::from_shared(url(configs[0].client_port)).unwrap().connect().await.unwrap());
    remove(&mut cluster, gone.id).await;
    let removed = nodes.pop().unwrap();
    until_available(&removed, |now| now.access == Access::ReadOnly && now.reason.contains("removed")).await;
    until_removed(removed).await;
    let client = Node::start(configs[2].clone()).await.unwrap();
    assert_eq!(client.role(), Role::Client);
    let id = client.health_json()["node"].as_str().unwrap().to_owned();
    until("the client is removed", async || nodes[0].remove(&id).await.is_ok()).await;
    until_removed(client).await;
    let again = Node::start(configs[2].clone()).await;
    assert!(matches!(again, Err(Error::Removed)), "{again:?}");
    // A removed node in its own process logs the reason and exits with code 1.
    nodes.pop().unwrap().shutdown().await.unwrap();
    let mut child = start_process(&configs[1]);
    until_access(&nodes[0], Access::ReadWrite).await;
    let is_gone =
        |removed| matches!(removed, Ok(()) | Err(Error::Ineligible { .. })) && nodes[0].local().unwrap().last_members().len() == 1;
    until("the server is removed", async || is_gone(nodes[0].remove("node-1").await)).await;
    assert_eq!(child.exit_within(TIMEOUT).await.expect("the process exits").code(), Some(1));
    // The remaining nodes know that there is one server now.
    for node in &nodes {
        let mut endpoints = node.endpoints();
        tokio::time::timeout(TIMEOUT, endpoints.wait_for(|now| now.len() == 1)).await.unwrap().unwrap();
    }
    stop_all(nodes).await;
}

/// Every test that `REQUIREMENTS.md` names must exist.
#[test]
fn requirements_name_existing_tests() {
    fn sources(dir: &Path, text: &mut String) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                sources(&path, text);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                *text += &std::fs::read_to_string(path).unwrap();
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut code = String::new();
    for dir in ["src", "tests"] {
        sources(&root.join(dir), &mut code);
    }
    let table = std::fs::read_to_string(root.join("tests/embed/REQUIREMENTS.md")).unwrap();
    let shown = table.lines().filter(|line| line.starts_with("| ")).filter_map(|line| line.rsplit('|').nth(1));
    let is_name = |text: &&str| text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    let named: Vec<&str> = shown.flat_map(|cell| cell.split('`').skip(1).step_by(2)).filter(is_name).collect();
    assert!(named.len() > 40, "{named:?}");
    let missing: Vec<_> = named.iter().filter(|name| !code.contains(&format!("fn {name}("))).collect();
    assert!(missing.is_empty(), "no such tests: {missing:?}");
}
