//! Ordinary habits of a host: it keeps handles and guards, changes its directory, loops without yielding, and calls from a plain thread.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, poll};
use harness::{eventually, in_process, nodes, until};
use quorate::backup::{BackupConfig, Backups};
use quorate::embed::admin::Admin;
use quorate::embed::{Access, Backend, EmbedConfig, Node, Role};
use quorate::proto::etcdserverpb::WatchCreateRequest;
use quorate::proxy::{GrpcProxy, ProxyConfig};
use quorate::testing::{TestCluster, TestServer};
use quorate::{Client, Error, ErrorKind, Server};

use crate::library::block_on;
use crate::parking::SCENARIOS;
use crate::{TIMEOUT, put, remote, single_member_config, start_member, url, within};

/// The files below a directory that this process has open.
fn open_files(dir: &Path) -> Vec<PathBuf> {
    let dir = dir.canonicalize().unwrap();
    let files = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    files.filter(|file| file.starts_with(&dir)).collect()
}

/// Keeps a handle of each kind, with the streams waiting for their next items, while `shutdown` stops the member in `dir`.
async fn keep_handles_through(client: Client, dir: &Path, shutdown: impl Future<Output = quorate::Result<()>>) {
    let revision = put(&client, "a", "1").await;
    let mut watcher = client.key("a").watch().unwrap();
    assert!(poll!(StreamExt::next(&mut watcher)).is_pending());
    let mirror = client.mirror("a").await.unwrap();
    let mut changes = mirror.watch("a");
    changes.next().await.unwrap();
    assert!(poll!(StreamExt::next(&mut changes)).is_pending());
    let mut updates = client.prefix("a").list_then_watch();
    updates.next().await.unwrap();
    assert!(poll!(StreamExt::next(&mut updates)).is_pending());
    let mut backup = client.backup().await.unwrap();
    backup.next().await.unwrap();
    let session = client.session(600).await.unwrap();
    assert_ne!(open_files(dir), [] as [PathBuf; 0]);

    shutdown.await.unwrap();
    assert_eq!(open_files(dir), [] as [PathBuf; 0]);

    assert!(matches!(within(watcher.next()).await, Err(Error::Stopped)));
    assert!(matches!(within(changes.next()).await, Err(Error::Stopped)));
    assert!(matches!(within(backup.next()).await, Err(Error::Stopped)));
    assert!(matches!(mirror.get("a"), Err(Error::Stopped)));
    within(session.lost()).await;
    assert_eq!(client.revision(), revision);
    assert_eq!(client.last_members().len(), 1);

    let refused = client.key("a").put("2").await.unwrap_err();
    assert!(matches!(refused, Error::Stopped), "{refused}");
    assert_eq!(refused.kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn kept_handles_keep_no_file_of_a_server() {
    let (dir, server) = start_member(single_member_config).await;
    let _metrics = server.metrics().clone();
    keep_handles_through(server.client(), dir.path(), server.shutdown()).await;
}

#[tokio::test]
async fn kept_handles_keep_no_file_of_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::supervise(nodes::configs(dir.path(), 1).remove(0).with_mirror(["a"])).await.unwrap();
    nodes::until_writable([&node]).await;
    let _others = (node.metrics(), node.channel(), node.mirror().cloned(), node.availability());
    keep_handles_through(node.client().clone(), dir.path(), node.shutdown()).await;
}

#[tokio::test]
async fn kept_guards_do_not_block_a_node() {
    let server = TestServer::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr(server.endpoints().to_vec()).with_data_dir(dir.path());
    let node = Node::supervise(config).await.unwrap();
    let mut observer = node.availability();
    let mut availability = node.availability();
    let kept = within(availability.wait_for(|now| now.access == Access::ReadWrite)).await.unwrap();

    let mirror = node.client().mirror("a").await.unwrap();
    let changes = mirror.changes();
    let _kept_revision = changes.borrow();
    for value in ["1", "2"] {
        within(mirror.wait_for(within(put(node.client(), "a", value)).await)).await.unwrap();
    }

    within(observer.wait_for(|now| now.access == Access::ReadWrite)).await.unwrap();
    drop(server);
    within(observer.wait_for(|now| now.access != Access::ReadWrite)).await.unwrap();
    assert_ne!(node.health_json()["access"], "read-write");
    within(node.ping()).await;
    within(node.shutdown()).await.unwrap();
    assert_eq!(kept.access, Access::ReadWrite);
}

#[tokio::test]
#[ignore = "slow"]
async fn relative_paths_outlast_a_change_of_directory() {
    harness::in_own_process(change_directory_and_roles()).await;
}

async fn change_directory_and_roles() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    std::env::set_current_dir(&dir).unwrap();

    let server =
        Server::start(single_member_config("member".as_ref()).with_listen_client_urls(["unix://socket".parse::<quorate::Url>().unwrap()]));
    let server = server.await.unwrap();
    let backups = Backups::start(&server, BackupConfig::new("member-backups")).unwrap();
    let configs = nodes::configs_with("nodes".as_ref(), 3, |config| {
        config.join.truncate(1);
        config.wal_dir = Some("logs".into());
        config.backup = Some(BackupConfig::new("node-backups"));
    });
    let mut running = Vec::new();
    for config in &configs {
        running.push(Node::supervise(config.clone()).await.unwrap());
    }
    nodes::until_writable(&running).await;

    std::env::set_current_dir(&elsewhere).unwrap();
    let clients = [1, 2].map(|at| format!("127.0.0.1:{}", configs[at].peer_port));
    eventually("the clients are promoted", TIMEOUT, async || running[0].grow(&[&clients[0], &clients[1]]).await).await;
    until("all nodes are servers", async || running.iter().all(|node| node.role() == Role::Server)).await;
    eventually("a promoted node makes a backup", TIMEOUT, async || running[1].back_up().await).await;
    backups.back_up().await.unwrap();

    backups.shutdown().await;
    server.shutdown().await.unwrap();
    nodes::stop_all(running).await;
    assert_eq!(std::fs::read_dir(&elsewhere).unwrap().count(), 0);
    assert!(!dir.path().join("socket").exists());
}

/// Checks that another task of this thread runs while `call` is repeated.
async fn assert_yields(name: &str, mut call: impl AsyncFnMut()) {
    let other = tokio::spawn(async {});
    for _ in 0..1000 {
        call().await;
    }
    assert!(other.is_finished(), "a loop of {name} never yields");
}

#[tokio::test]
async fn calls_that_complete_at_once_still_yield() {
    let (_dir, server) = start_member(single_member_config).await;
    let client = server.client();
    let mirror = client.mirror("").await.unwrap();
    let mut ended = client.watch(WatchCreateRequest::range("b", "a")).unwrap();
    ended.next().await.unwrap_err();
    assert_eq!(ended.next().await.unwrap(), None);

    assert_yields("get", async || assert_eq!(client.key("a").get().await.unwrap(), None)).await;
    assert_yields("leases", async || assert!(client.leases().await.unwrap().is_empty())).await;
    assert_yields("wait_for", async || mirror.wait_for(0).await.unwrap()).await;
    assert_yields("next", async || assert_eq!(ended.next().await.unwrap(), None)).await;
    server.shutdown().await.unwrap();
    assert_yields("refused puts", async || assert!(client.key("a").put("").await.is_err())).await;
}

/// Makes every kind of call.
async fn use_client(client: &Client, name: &str) {
    // This scenario is left out, because it gives a member an address at which its peers cannot reach it.
    for (title, scenario) in SCENARIOS.iter().filter(|(title, _)| *title != "membership") {
        scenario(client, &format!("{name}/{title}")).await.unwrap_or_else(|err| panic!("{title} at {name}: {err}"));
    }

    let lease = client.lease_grant(0, 600).await.unwrap().id;
    assert_eq!(client.lease_time_to_live(lease).await.unwrap().unwrap().granted, 600);
    assert!(client.leases().await.unwrap().contains(&lease));
    assert_eq!(client.member_list().await.unwrap().len(), 3);
    assert_eq!(client.alarm_list().await.unwrap(), []);
    client.compact(client.revision()).await.unwrap();
}

#[test]
fn members_and_clients_need_no_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let ports = in_process::ports();
    block_on(async {
        let servers = in_process::start_all(|at| {
            let mut config = in_process::config(dir.path(), &ports, at);
            config.unsafe_no_fsync = true;
            config.bcrypt_cost = 4;
            config
        })
        .await;
        for server in &servers {
            let deadline = Instant::now() + TIMEOUT;
            while !server.readiness().is_ready {
                assert!(Instant::now() < deadline, "a member is not ready: {:?}", server.readiness());
                std::thread::sleep(Duration::from_millis(20));
            }
        }

        // One member leads, and the others forward.
        for (server, name) in servers.iter().zip(in_process::NAMES) {
            use_client(&server.client(), name).await;
        }
        use_client(&remote(&[url(servers[0].client_addrs()[0])]), "remote").await;

        let mut config = BackupConfig::new(dir.path().join("backups"));
        config.continuous = Some(Duration::from_secs(1));
        let backups = Backups::start(&servers[0], config).unwrap();
        let made = backups.back_up().await.unwrap();
        assert!(backups.status().await.unwrap().backups.iter().any(|stored| stored.name == made.name));
        backups.shutdown().await;
        in_process::stop_all(servers).await;
    });
}

#[test]
fn nodes_and_their_admin_need_no_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let config = nodes::configs(dir.path(), 1).remove(0);
    block_on(async {
        let node = Node::supervise(config.clone()).await.unwrap();
        node.availability().wait_for(|now| now.access == Access::ReadWrite).await.unwrap();
        put(node.client(), "a", "1").await;

        let admin = Admin::new(&config).unwrap();
        assert_eq!(admin.nodes().await.unwrap().len(), 1);
        assert!(matches!(admin.drain(&config.hostname).await, Err(Error::Ineligible { .. })));
        assert!(matches!(admin.wait_until_redundant(Duration::ZERO).await, Ok(()) | Err(Error::Unavailable(_))));
        node.shutdown().await.unwrap();
    });
}

#[test]
fn test_cluster_and_proxy_need_no_runtime() {
    block_on(async {
        let cluster = TestCluster::start(3).await.unwrap();
        assert_eq!(cluster.move_leader(Some(1)).await.unwrap(), 1);

        let mut config = ProxyConfig::default();
        config.endpoints = cluster.endpoints().to_vec();
        config.server.listen_client_urls = vec![url(([127, 0, 0, 1], 0).into())];
        let proxy = GrpcProxy::start(config).await.unwrap();
        put(&remote(&[url(proxy.client_addrs()[0])]), "a", "1").await;
        proxy.shutdown().await;
        assert_eq!(cluster.client().key("a").get().await.unwrap().unwrap().value, "1");
    });
}

#[tokio::test]
async fn start_that_is_dropped_unread_stops_its_member() {
    let dir = tempfile::tempdir().unwrap();
    let config = single_member_config(dir.path());

    // The start is polled once. It wakes this task when the member has been sent, and is then dropped.
    let mut start = Box::pin(Server::start(config.clone()));
    let mut is_woken = false;
    let woken = std::future::poll_fn(|cx| {
        if std::mem::replace(&mut is_woken, true) { std::task::Poll::Ready(()) } else { start.as_mut().poll(cx).map(drop) }
    });
    woken.await;
    drop(start);

    until("the member has closed its files", async || open_files(dir.path()).is_empty()).await;
    Server::start(config).await.unwrap().shutdown().await.unwrap();
}

#[tokio::test]
async fn stopped_node_is_not_ready() {
    let dir = tempfile::tempdir().unwrap();
    // A mirror makes a running node ready, whatever the state of its server.
    let config = nodes::configs(dir.path(), 1).remove(0).with_mirror(["a"]);
    let node = Node::supervise(config.clone()).await.unwrap();
    nodes::until_writable([&node]).await;
    assert!(node.readiness().is_ready);

    std::fs::rename(config.data_dir.join("server"), dir.path().join("gone")).unwrap();
    std::fs::remove_dir_all(dir.path().join("gone")).unwrap();
    let _ = node.client().key("a").put("1").await;
    let failure = within(node.stopped()).await.unwrap_err();

    let readiness = node.readiness();
    assert!(!readiness.is_ready);
    assert!(readiness.reason.unwrap().contains(&failure.to_string()));
    node.shutdown().await.unwrap_err();
}
