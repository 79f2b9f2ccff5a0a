//! Tests of role changes, as seen by the host program.

use std::time::Instant;

use harness::nodes::{get, put, stop_all, until_access, until_refused};
use harness::ports::free_port;
use harness::{eventually, until};
use quorate::Error;
use quorate::backup::BackupConfig;
use quorate::backup::RestoreOptions;
use quorate::client::WatchMessage;
use quorate::embed::MembershipChange;
use quorate::embed::admin::{Admin, NodeSummary};
use quorate::embed::{Access, Backend, EmbedConfig, Node, Role, restore};
use quorate::proto::etcdserverpb::WatchCreateRequest;

use crate::supervised::loopback::{TIMEOUT, address, configs, restart, supervise, until_listed, until_role, until_servers};

fn copies_aside(config: &EmbedConfig) -> usize {
    let entries = std::fs::read_dir(&config.data_dir).unwrap().map(Result::unwrap);
    entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("removed-") && entry.path().join("server").exists()).count()
}

/// n0 is drained, and n3 takes its place. Then n3 is drained, and n0 is a server again under its old name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watches_and_sessions_survive_changes_of_role() {
    let (_dir, configs) = configs(4, 3).await;
    let mut nodes = supervise(&configs).await;
    until_servers(&configs[0], &["n0", "n1", "n2"]).await;
    let mut held = Vec::new();
    for at in [0, 3] {
        until_access(&nodes[at], Access::ReadWrite).await;
        let client = nodes[at].client();
        let mut watcher = client.watch(WatchCreateRequest { key: "counter".into(), ..WatchCreateRequest::default() }).unwrap();
        watcher.started().await.unwrap();
        held.push((watcher, eventually("a session", TIMEOUT, async || client.session(20).await).await));
    }
    let count = async {
        for count in 0.. {
            put(nodes[1].client(), "counter", &count.to_string()).await;
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    let change = async {
        eventually("n0 is drained", TIMEOUT, async || nodes[0].drain().await).await;
        assert_eq!(nodes[0].role(), Role::Client);
        until("n3 uses its own server", async || nodes[3].health_json()["route"] == "local").await;
    };
    tokio::select! {
        () = count => {}
        () = change => {}
    }
    put(nodes[0].client(), "counter", "last").await;
    let last = nodes[0].client().key("counter").get().await.unwrap().unwrap();
    for (mut watcher, session) in held {
        let mut versions = Vec::new();
        while versions.last() != Some(&last.version) {
            match tokio::time::timeout(TIMEOUT, watcher.next()).await.unwrap() {
                Ok(Some(WatchMessage::Events(events))) => versions.extend(events.iter().map(|event| event.kv.version)),
                other => panic!("{other:?}"),
            }
        }
        assert!(versions.into_iter().eq(1..=last.version), "an event was lost or repeated");
        assert!(!session.is_lost() && session.client().lease_keep_alive(session.lease()).await.unwrap() > 0);
    }
    assert_eq!((nodes[3].role(), copies_aside(&configs[0])), (Role::Server, 1));

    until_refused("NoClient", async || nodes[3].drain().await).await;
    until_refused("NotEligible", async || nodes[1].replace_alive("n3", &address(&configs[0])).await).await;
    restart(&mut nodes, 0, &configs[0]).await;
    eventually("n3 is drained", TIMEOUT, async || nodes[3].drain().await).await;
    until_servers(&configs[0], &["n0", "n1", "n2"]).await;
    restart(&mut nodes, 0, &configs[0]).await;
    assert_eq!((nodes[0].role(), get(nodes[0].client(), "counter").await.as_deref()), (Role::Server, Some("last")));
    restart(&mut nodes, 3, &configs[3]).await;
    until_refused("StillAlive", async || nodes[1].replace("n0", &address(&configs[3])).await).await;
    stop_all(nodes).await;
}

/// The node serves its host through the other servers, until the cluster replaces its server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_with_a_broken_server_keeps_serving() {
    let (_dir, configs) = configs(4, 3).await;
    let mut nodes = supervise(&configs).await;
    put(nodes[0].client(), "key", "before").await;
    until_servers(&configs[0], &["n0", "n1", "n2"]).await;
    nodes.remove(0).shutdown().await.unwrap();
    let data = configs[0].data_dir.join("server/member");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::write(&data, "not a directory").unwrap();
    let broken = supervise(&configs[..1]).await.remove(0);
    until_access(&broken, Access::ReadWrite).await;
    put(broken.client(), "key", "meanwhile").await;
    let health = broken.health_json();
    assert!(health["role"] == "server" && health["route"] == "remote" && health["warnings"][0]["id"] == "server-failed", "{health}");
    eventually("n0 is replaced", TIMEOUT, async || broken.replace("n0", &address(&configs[3])).await).await;
    until_role(&broken, Role::Client).await;
    until("the warnings are gone", async || broken.health_json()["warnings"] == serde_json::json!([])).await;
    assert_eq!(get(broken.client(), "key").await.as_deref(), Some("meanwhile"));
    nodes.push(broken);
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn replaced_server_with_an_unwritable_state_file_follows_the_cluster() {
    let (_dir, configs) = configs(5, 3).await;
    let nodes = supervise(&configs).await;
    until_servers(&configs[0], &["n0", "n1", "n2"]).await;
    std::fs::create_dir(configs[0].data_dir.join("kv-state.json.new")).unwrap();
    for at in [0, 1] {
        eventually("the server is drained", TIMEOUT, async || nodes[at].drain().await).await;
    }
    let endpoints = nodes[0].endpoints();
    let knows = |at: usize| endpoints.borrow().contains(&configs[at].client_url().unwrap().to_string());
    until("n0 knows the new servers", async || (2..5).all(knows)).await;
    put(nodes[0].client(), "key", "value").await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nodes_rejoin_a_restored_cluster_if_allowed() {
    let (dir, mut configs) = configs(4, 3).await;
    configs[0].backup.insert(BackupConfig::new(dir.path().join("backups"))).continuous = Some(std::time::Duration::ZERO);
    let mut nodes = supervise(&configs).await;
    put(nodes[0].client(), "key", "in the backup").await;
    let (backup, lost) = (nodes[0].back_up().await.unwrap(), nodes[0].cluster_id());
    put(nodes[0].client(), "key", "lost").await;
    let client = nodes.pop().unwrap();
    stop_all(nodes).await;
    let restore = |rejoin| {
        let mut options = RestoreOptions::new("");
        options.rejoin = rejoin;
        restore(&backup.path, &configs[0], &options).unwrap().cluster
    };

    restore(false);
    let restored = supervise(&configs[..1]).await;
    until("the client sees the other cluster", async || client.health_json()["foreign_clusters"][0].is_object()).await;
    assert_eq!(client.cluster_id(), lost);
    stop_all(restored).await;

    let cluster = Some(restore(true));
    let mut nodes = supervise(&configs[..3]).await;
    nodes.push(client);
    for node in &nodes[1..] {
        until("the node joins the restored cluster", async || node.cluster_id() == cluster).await;
        assert_eq!(get(node.client(), "key").await.as_deref(), Some("in the backup"));
    }
    assert_eq!(copies_aside(&configs[1]), 1);

    // That takes much less time than `KV_REPLACE_AFTER`.
    until("the cluster has three servers again", async || nodes.iter().filter(|node| node.role() == Role::Server).count() == 3).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn switched_backend_is_reported() {
    let (_dir, configs) = configs(1, 1).await;
    let mut external = EmbedConfig::default();
    external.data_dir.clone_from(&configs[0].data_dir);
    (external.backend, external.addr) = (Backend::Etcd, vec![format!("http://127.0.0.1:{}", free_port()).parse().unwrap()]);
    for (config, remedy) in [(&configs[0], None), (&external, Some("etcdctl snapshot save")), (&configs[0], Some("quorate restore"))] {
        let node = Node::supervise(config.clone()).await.unwrap();
        let warning = node.health_json()["warnings"][0].clone();
        assert_eq!(warning["id"].as_str(), remedy.map(|_| "backend-switched"));
        assert!(remedy.is_none_or(|remedy| warning["message"].as_str().unwrap().contains(remedy)), "{warning}");
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_advertises_a_name_and_listens_elsewhere() {
    let (_dir, mut configs) = configs(2, 1).await;
    (configs[0].advertise_name, configs[0].listen_ip) = (Some("LocalHost".into()), Some([127, 0, 0, 1].into()));
    configs[0].advertise_ip = Some([127, 0, 0, 9].into());
    let nodes = supervise(&configs).await;
    assert_eq!(*nodes[1].endpoints().borrow(), [format!("https://localhost:{}", configs[0].client_port)]);
    put(nodes[1].client(), "key", "value").await;
    stop_all(nodes).await;

    // This address is reserved for documentation, so no machine has it. The start fails before anything is sent.
    (configs[1].advertise_ip, configs[1].join) = (Some([198, 51, 100, 7].into()), vec!["198.51.100.7".into()]);
    let refused = Node::supervise(configs[1].clone()).await.unwrap_err();
    assert!(
        matches!(refused, Error::Io { .. }) && refused.to_string().contains("ADVERTISE_IP must be an address of this machine"),
        "{refused}"
    );
}

/// A client polls most servers only every ten seconds, and one that is down never does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restarted_server_knows_the_clients_at_once() {
    let (_site, configs) = configs(5, 3).await;
    let mut nodes = supervise(&configs).await;
    let only = |at: usize| {
        let mut config = configs[at].clone();
        config.join = vec![address(&config)];
        config
    };
    let find = |listed: &[NodeSummary], name: &str| listed.iter().find(|node| node.name == name).cloned();
    until_listed(&only(1), "the second server knows the clients", |listed| listed.len() == 5).await;

    nodes.remove(4).shutdown().await.unwrap();
    let stopped = Instant::now();
    restart(&mut nodes, 0, &configs[0]).await;
    let admin = Admin::new(&only(0)).unwrap();
    until_listed(&only(0), "the first server lists the stopped client", |listed| find(listed, "n4").is_some()).await;

    // A poll that was in flight at the shutdown may have been handled a little later.
    let silence = stopped.elapsed();
    let listed = admin.nodes().await.unwrap();
    assert!(find(&listed, "n4").unwrap().last_contact.unwrap() > silence / 2, "{listed:?}");

    admin.wait_until_redundant(TIMEOUT).await.unwrap();
    let replace = MembershipChange::Replace { server: "n2".into(), by: "n4".into(), even_alive: true };
    let refusal = admin.change(&replace).await.unwrap_err().to_string();
    assert!(refusal.contains(&format!("at {}", address(&configs[4]))), "{refusal}");
    nodes[0].remove("n4").await.unwrap();
    admin.drain("n0").await.unwrap();
    until_servers(&configs[1], &["n1", "n2", "n3"]).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_server_does_not_claim_that_no_client_is_up() {
    let (_site, configs) = configs(1, 1).await;
    stop_all(supervise(&configs).await).await;

    let node = Node::supervise(configs[0].clone()).await.unwrap();
    let refusal = node.drain().await.unwrap_err().to_string();
    assert!(refusal.contains("NotReady") || node.availability().borrow().access != Access::Starting, "{refusal}");
    until_refused("NoClient", async || node.drain().await).await;
    node.shutdown().await.unwrap();
}
