//! Operation of embedded nodes: backups and restores, health, and shutdown.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use harness::nodes::{configs, configs_with, get, put, start_writable, stop_all, until_access, until_writable};
use harness::ports::{free_port, url};
use harness::{TIMEOUT, build, http1, nodes, until};
use quorate::backup::BUMP_REVISION;
use quorate::backup::BackupConfig;
use quorate::backup::RestoreOptions;
use quorate::embed::{Access, EmbedConfig, Node, Role, Servers};
use quorate::proto::etcdserverpb::RangeRequest;
use quorate::{Error, ErrorKind};

use crate::common::node_command;

/// Starts a node, which must succeed.
async fn start(config: &EmbedConfig) -> Node {
    nodes::start(config).await.unwrap()
}

/// Three servers and a client share a backup directory; all data is lost; one node is restored, and the others join it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn cluster_is_restored_from_backup() {
    let dir = tempfile::tempdir().unwrap();
    let mut backup = BackupConfig::new(dir.path().join("backups"));
    backup.schedule = Some("* * * * * *".into());
    (backup.jitter, backup.keep) = (Duration::ZERO, 3);
    let configs = configs_with(dir.path(), 4, |config| (config.servers, config.backup) = (Servers::Three, Some(backup.clone())));
    let nodes = start_writable(&configs).await;
    let client = nodes.iter().find(|node| node.role() == Role::Client).unwrap();
    put(client.client(), "volumes/a", "3 replicas").await;

    // The leader creates the backups, all nodes see them, and old ones are deleted.
    until("scheduled backups", async || client.backups().await.is_ok_and(|status| status.backups.len() >= 2)).await;
    let made = |node: &Node| harness::metric(&node.metrics().text(), "quorate_backups_made_total");
    assert_eq!(made(client), 0);
    until("the backups are counted", async || nodes.iter().map(made).sum::<u64>() >= 2).await;
    // An on-demand backup works on any node and contains the existing data. The file is copied at once, because scheduled backups soon
    // replace it.
    let kept = dir.path().join("kept.backup");
    let mut newest = None;
    until("a client takes a backup", async || {
        newest = client.back_up().await.ok();
        newest.as_ref().is_some_and(|newest| std::fs::copy(&newest.path, &kept).is_ok())
    })
    .await;
    let newest = newest.unwrap();
    assert!(newest.revision >= 2);
    for node in &nodes {
        until("the health report shows the backup", async || {
            node.backups().await.is_ok() && node.health_json()["backups"]["newestAt"].is_u64()
        })
        .await;
        assert!(node.metrics().text().contains("quorate_backup_newest_age_seconds"));
    }
    put(client.client(), "volumes/b", "written later").await;
    let before = nodes[0].cluster_id().unwrap();
    let servers: Vec<usize> = (0..4).filter(|at| nodes[*at].role() == Role::Server).collect();

    // A restore refuses the directory of a running node.
    let config = &configs[servers[0]];
    let running = quorate::embed::restore(&kept, config, &RestoreOptions::new(""));
    assert!(matches!(running, Err(Error::Locked { .. })), "{running:?}");
    stop_all(nodes).await;

    // Restore with the binary, using that node's variables.
    let output = node_command(config).args(["restore", kept.to_str().unwrap(), "--node"]).stdin(Stdio::null()).output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    let why = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{stdout}{why}");
    let lines = ["with one server", "the previous data is kept in", "warning: writes of cluster"];
    assert!(lines.iter().all(|line| stdout.contains(line)), "{stdout}");

    // The restored node serves the restored data, as a new cluster.
    let restored = start(config).await;
    until_access(&restored, Access::ReadWrite).await;
    let after = restored.cluster_id().unwrap();
    assert!(restored.role() == Role::Server && after != before && stdout.contains(&after), "{stdout}");
    assert_eq!(get(restored.client(), "volumes/a").await.as_deref(), Some("3 replicas"));
    assert_eq!(get(restored.client(), "volumes/b").await, None);
    assert!(restored.local().unwrap().revision() >= BUMP_REVISION as i64 + newest.revision);

    // A node that remembers the old cluster does not join the new cluster, whatever its role was, and cannot write to either cluster.
    let old: Vec<usize> = (0..4).filter(|at| *at != servers[0]).collect();
    for at in &old {
        let node = start(&configs[*at]).await;
        assert_eq!(node.cluster_id().as_deref(), Some(before.as_str()));
        // Writes fail from the start, and fail fast once the node has found the new cluster.
        let early = node.client().key("volumes/c").put("of the old one").await;
        assert!(early.is_err(), "{early:?}");
        until_access(&node, Access::ReadOnly).await;
        let refused = node.client().key("volumes/c").put("of the old one").await;
        let refused = refused.unwrap_err();
        // A server that has stopped for the divergence says so itself.
        let is_diverged = refused.kind() == ErrorKind::FailedPrecondition && refused.to_string().contains("has diverged");
        assert!(is_diverged || refused.kind() == ErrorKind::Unavailable, "{refused:?}");
        node.shutdown().await.unwrap();
        std::fs::remove_dir_all(&configs[*at].data_dir).unwrap();
    }
    assert_eq!(get(restored.client(), "volumes/c").await, None);
    // Once their data is removed, the old nodes join the new cluster.
    for at in &old {
        let node = start(&configs[*at]).await;
        assert_eq!((node.role(), node.cluster_id().as_deref()), (Role::Client, Some(after.as_str())));
        until_access(&node, Access::ReadWrite).await;
        assert_eq!(get(node.client(), "volumes/a").await.as_deref(), Some("3 replicas"));
        put(node.client(), &format!("nodes/{at}"), "back").await;
        node.shutdown().await.unwrap();
    }
    // The restored node keeps its role after a restart.
    restored.shutdown().await.unwrap();
    let again = start(config).await;
    assert_eq!((again.role(), again.cluster_id().as_deref()), (Role::Server, Some(after.as_str())));
    again.shutdown().await.unwrap();
}

/// If only the server's data is restored, and not the node's own state, the node refuses to serve it under the old cluster ID.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_restore_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = configs(dir.path(), 1).remove(0);
    config.backup = Some(BackupConfig::new(dir.path().join("backups")));
    let node = start(&config).await;
    until_access(&node, Access::ReadWrite).await;
    let made = node.back_up().await.unwrap();
    node.shutdown().await.unwrap();
    quorate::backup::restore(&made.path, &quorate::backup::RestoreOptions::new(config.data_dir.join("server"))).unwrap();
    let refused = Node::start(config).await;
    assert!(matches!(&refused, Err(Error::Format { what, .. }) if what.contains("restore")), "{refused:?}");
}

/// An unreachable backup store affects only backups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_backup_store_affects_only_backups() {
    let dir = tempfile::tempdir().unwrap();
    let away = dir.path().join("away");
    std::fs::write(&away, "").unwrap();
    let mut config = configs(dir.path(), 1).remove(0);
    assert!(start(&config).await.backups().await.is_err_and(|err| err.to_string().contains("KV_BACKUP_STORE")));
    let mut backup = BackupConfig::new(away.join("backups"));
    (backup.schedule, backup.jitter) = (Some("* * * * * *".into()), Duration::ZERO);
    config.backup = Some(backup);
    let node = start(&config).await;
    until_access(&node, Access::ReadWrite).await;
    node.back_up().await.unwrap_err();
    until("scheduled backups fail", async || node.health_json()["backups"]["failed"].as_u64() >= Some(2)).await;
    node.client().key("volumes/a").put("3 replicas").await.unwrap();
    assert_eq!(node.availability().borrow().access, Access::ReadWrite);
    std::fs::remove_file(&away).unwrap();
    until("a backup succeeds once the store is back", async || node.health_json()["backups"]["made"].as_u64() >= Some(1)).await;
    node.shutdown().await.unwrap();
}

/// The leader's id and the term, as a server sees them.
fn leader(node: &Node) -> (u64, u64) {
    let status = node.local().unwrap().last_status();
    (status.leader, status.raft_term)
}

fn member(node: &Node) -> u64 {
    node.local().unwrap().last_status().header.unwrap().member_id
}

/// Waits until all servers agree on the leader. Returns its index, and the term.
async fn known_leader(nodes: &[Node]) -> (usize, u64) {
    let mut known = None;
    until("all know the leader", async || {
        let seen: Vec<_> = nodes.iter().map(leader).collect();
        let (led, term) = seen[0];
        known = nodes.iter().position(|node| member(node) == led).map(|at| (at, term));
        known.is_some() && seen.iter().all(|one| *one == seen[0])
    })
    .await;
    known.unwrap()
}

/// A leader that stops transfers its leadership first. An election would take far longer than the stop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shutdown_transfers_leadership() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs_with(dir.path(), 3, |config| config.server.election_timeout_ms = 10_000);
    let mut nodes: Vec<Node> = start_writable(&configs).await;
    // On a very busy machine a transfer may fail once.
    for round in 0.. {
        assert!(round < 5, "no leadership was transferred");
        let (at, term) = known_leader(&nodes).await;
        let stopped = nodes.remove(at);
        let config = configs.iter().find(|config| is_config_of(config, &stopped)).unwrap();
        stopped.shutdown().await.unwrap();
        // Check without waiting that another server is already the leader, in the next term.
        let leads = |node: &&Node| leader(node).0 == member(node) && leader(node).1 > term;
        if nodes.iter().filter(leads).count() == 1 {
            break;
        }
        nodes.push(start(config).await);
    }
    for node in &nodes {
        put(node.client(), "volumes/a", "goes on").await;
    }
    stop_all(nodes).await;
}

/// Whether `config` belongs to `node`, judging by the node's member name.
fn is_config_of(config: &EmbedConfig, node: &Node) -> bool {
    let own = member(node);
    node.local().unwrap().last_members().iter().any(|member| member.id == own && member.name == config.hostname)
}

/// A shutdown finishes within its deadline, reports what it interrupted, and releases all resources.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn shutdown_respects_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let config = configs(dir.path(), 1).remove(0);
    for round in 0..3 {
        let node = start(&config).await;
        until_access(&node, Access::ReadWrite).await;
        assert_eq!(get(node.client(), "volumes/a").await.is_some(), round > 0);
        put(node.client(), "volumes/a", &round.to_string()).await;
        let limit = if round < 2 { Duration::ZERO } else { TIMEOUT };
        match node.shutdown_within(limit).await {
            Err(Error::CutOff(what)) if round < 2 => assert!(what.contains("state"), "{what}"),
            Ok(()) if round == 2 => {}
            other => panic!("{other:?}"),
        }
    }
    // Despite the interrupted shutdowns no acknowledged data is lost, and nothing holds the directory or the ports.
    let node = start(&config).await;
    until_access(&node, Access::ReadWrite).await;
    assert_eq!(get(node.client(), "volumes/a").await.as_deref(), Some("2"));
    node.shutdown().await.unwrap();

    // A leader that has no time to transfer its leadership reports that, and the other servers elect a new leader. The long election
    // timeout ensures that the node is still the leader at shutdown.
    let dir = tempfile::tempdir().unwrap();
    let configs = configs_with(dir.path(), 3, |config| config.server.election_timeout_ms = 10_000);
    let mut nodes = start_writable(&configs).await;
    let (at, _) = known_leader(&nodes).await;
    let why = nodes.remove(at).shutdown_within(Duration::ZERO).await;
    assert!(matches!(&why, Err(Error::CutOff(what)) if what.contains("the transfer of leadership")), "{why:?}");
    put(nodes[0].client(), "volumes/a", "goes on").await;
    stop_all(nodes).await;
}

/// Without a quorum a write fails within the request timeout, and immediately while the node is read-only; reads continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_fail_fast_without_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs_with(dir.path(), 4, |config| config.servers = Servers::Three);
    let mut nodes = start_writable(&configs).await;
    put(nodes[0].client(), "volumes/a", "3 replicas").await;
    nodes.sort_by_key(|node| node.role() == Role::Client);
    let client = nodes.pop().unwrap();
    let config = configs.iter().find(|config| is_config_of(config, &nodes[2])).unwrap();
    stop_all(nodes.split_off(1)).await;
    let survivor = nodes.pop().unwrap();

    // The request timeout is seven seconds at a server, and ten at a remote client; the limit here is far higher.
    let began = Instant::now();
    for node in [&survivor, &client] {
        let why = node.client().key("volumes/a").put("lost").await.unwrap_err();
        assert!(matches!(why.kind(), ErrorKind::OutcomeUnknown | ErrorKind::NoLeader | ErrorKind::Unavailable), "{why}");
    }
    assert!(began.elapsed() < TIMEOUT, "{:?}", began.elapsed());

    for node in [&survivor, &client] {
        until_access(node, Access::ReadOnly).await;
        // The requests must fail immediately: if each waited for its timeout, the hundred requests would far exceed `TIMEOUT`.
        let began = Instant::now();
        let here = node.client();
        for _ in 0..50 {
            let put = here.key("volumes/a").put("lost").await.map(drop);
            let deleted = here.delete_with(build::delete("volumes/a", "")).await.map(drop);
            for outcome in [put, deleted] {
                let why = outcome.unwrap_err();
                assert!(why.kind() == ErrorKind::Unavailable && why.to_string().contains("read-only"), "{why}");
            }
        }
        assert!(began.elapsed() < TIMEOUT, "{:?}", began.elapsed());
        let read = RangeRequest { key: "volumes/a".into(), serializable: true, ..RangeRequest::default() };
        until("a read", async || here.range(read.clone()).await.is_ok_and(|answer| answer.count == 1)).await;
        let reads = build::txn([read.into()]);
        until("a read-only Txn", async || here.txn(reads.clone()).await.is_ok_and(|answer| answer.responses.len() == 1)).await;
    }

    let back = start(config).await;
    for node in [&survivor, &client, &back] {
        put(node.client(), "volumes/a", "2 replicas").await;
        until_access(node, Access::ReadWrite).await;
    }
    stop_all(vec![survivor, client, back]).await;
}

/// Status and body of a response; status 0 if the port is closed.
async fn http_get(port: u16, path: &'static str) -> (u16, String) {
    let request = move || http1::request(url(port), &format!("GET {path} HTTP/1.1\r\nHost: node"), "").unwrap_or_default();
    let response = tokio::task::spawn_blocking(request).await.unwrap();
    (response.status, response.body)
}

/// Every node has a health port, if configured, and stays live with or without a quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_serves_health_endpoints() {
    let dir = tempfile::tempdir().unwrap();
    let configs = configs_with(dir.path(), 2, |config| config.health_port = Some(free_port()));
    let ports = [0, 1].map(|at| configs[at].health_port.unwrap());
    // While a node waits for another node, it is live but not ready.
    let early = tokio::spawn(Node::start(configs[0].clone()));
    until("the node is live", async || http_get(ports[0], "/livez").await == (200, "ok\n".into())).await;
    assert_eq!(http_get(ports[0], "/readyz").await.0, 503);
    let (code, health) = http_get(ports[0], "/v1/health").await;
    assert!(code == 200 && health.contains("\"starting\""), "{health}");
    let late = start(&configs[1]).await;
    let early = early.await.unwrap().unwrap();

    until_writable([&early, &late]).await;
    let mut nodes = [(early, ports[0]), (late, ports[1])];
    nodes.sort_by_key(|(node, _)| node.role() == Role::Client);
    let [(server, server_port), (client, client_port)] = nodes;
    for (port, node) in [(server_port, &server), (client_port, &client)] {
        for path in ["/livez", "/readyz", "/health", "/version"] {
            until(path, async || http_get(port, path).await.0 == 200).await;
        }
        assert_eq!(http_get(port, "/nothing").await.0, 404);
        let health: serde_json::Value = serde_json::from_str(&http_get(port, "/v1/health").await.1).unwrap();
        assert_eq!((health["role"].as_str(), health["cluster"].as_str()), (Some(&*node.role().to_string()), node.cluster_id().as_deref()));
        let metrics = http_get(port, "/metrics").await.1;
        assert!(metrics.contains("quorate_node_can_write 1") && metrics.contains("process_open_fds"), "{metrics}");
        assert_eq!(metrics.contains("etcd_server_has_leader 1"), node.role() == Role::Server);
    }
    // The client has measured the latency of its server; the server has no peers.
    until("the server is measured", async || client.peers().iter().any(|peer| peer.is_alive && peer.latency.is_some())).await;
    assert_eq!((client.peers().len(), server.peers().len()), (1, 0));
    assert_eq!(Some(&client.peers()[0].endpoint), client.endpoints().borrow().first());
    let metrics = http_get(client_port, "/metrics").await.1;
    assert!(metrics.contains("quorate_endpoint_up{endpoint=") && metrics.contains("quorate_endpoint_latency_seconds{"), "{metrics}");

    // The only server has stopped, and its port is closed. The client is still live.
    server.shutdown().await.unwrap();
    assert_eq!(http_get(server_port, "/livez").await.0, 0);
    until("the client is not ready", async || http_get(client_port, "/readyz").await.0 == 503).await;
    assert_eq!(http_get(client_port, "/livez").await, (200, "ok\n".into()));
    until("the server is reported unavailable", async || client.health_json()["servers"][0]["status"] == "unavailable").await;
    until("the metrics show that the node cannot write", async || {
        http_get(client_port, "/metrics").await.1.contains("quorate_node_can_write 0")
    })
    .await;
    client.shutdown().await.unwrap();
    assert_eq!(http_get(client_port, "/livez").await.0, 0);
}

/// The log filter is validated before anything is changed.
#[test]
fn invalid_log_filter_is_named_in_error() {
    for name in ["KV_LOG_FILTER", "LOG_FILTER"] {
        let mut binary = Command::new(harness::binary());
        binary.arg("embed").env_clear().env("JOIN", "127.0.0.1").env(name, "quorate=loud").stdin(Stdio::null());
        let output = binary.output().unwrap();
        let why = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && why.contains(name) && why.contains("quorate=loud"), "{why}");
    }
}
