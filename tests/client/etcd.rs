//! Nodes with `KV_BACKEND=etcd`, against a real etcd.

use std::net::SocketAddr;
use std::time::Duration;

use harness::{Cluster, etcd_tools, eventually, free_addresses};
use quorate::ErrorKind;
use quorate::embed::{Access, Backend, EmbedConfig, Node};
use rand::RngExt;

use crate::audit::{Audit, PREFIXES, series};
use crate::{TIMEOUT, login, put, remote, until_mirrored, url, within};

/// Runs etcdctl, and returns its output or its error output.
async fn etcdctl(endpoint: SocketAddr, args: &[&str]) -> Result<String, String> {
    let mut command = etcd_tools::etcdctl(endpoint);
    command.args(args);
    tokio::task::spawn_blocking(move || harness::try_run(&mut command)).await.unwrap()
}

/// A single etcd member.
struct Etcd {
    cluster: Cluster,
    client: SocketAddr,
}

impl Etcd {
    async fn new() -> Etcd {
        let cluster = Cluster::builder(harness::reference().etcd).size(1).flag("--bcrypt-cost=4").start().await;
        Etcd { client: cluster[0].client().address(), cluster }
    }

    /// A path beside the data directory.
    fn path(&self, name: &str) -> String {
        self.cluster[0].data_dir().with_file_name(name).display().to_string()
    }

    async fn start(&mut self) {
        self.cluster[0].spawn();
        eventually("etcd serves", TIMEOUT, async || remote(&[url(self.client)]).key("a").get().await).await;
    }

    async fn restore(&mut self) {
        self.cluster[0].kill();
        etcd_tools::restore(&self.cluster[0], &self.path("snapshot"), &[]);
        self.start().await;
    }

    fn node_config(&self, name: &str) -> (EmbedConfig, SocketAddr) {
        let own = free_addresses(1)[0];
        let config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr([url(self.client)]).with_data_dir(self.path(name));
        (config.with_mirror(PREFIXES).with_listen_ip(own.ip()).with_client_port(own.port()), own)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn mirrors_equal_an_etcd_that_is_compacted_killed_and_restored() {
    let mut etcd = Etcd::new().await;
    let client = remote(&[url(etcd.client)]);
    let mut audit = Audit::start(client.clone());
    let steady = Node::supervise(etcd.node_config("steady").0).await.unwrap();
    let config = etcd.node_config("restarted").0;
    let mut restarted = Node::supervise(config.clone()).await.unwrap();
    [&steady, &restarted].iter().for_each(|node| audit.observe(node.mirror().unwrap()));
    let (rounds, mut rng) = series();
    for round in 0..rounds {
        audit.converge(&[steady.mirror().unwrap(), restarted.mirror().unwrap()]).await;
        if round % 2 == 0 {
            etcd.cluster[0].kill();
            restarted.shutdown().await.unwrap();
            restarted = Node::supervise(config.clone()).await.unwrap();
            assert!(restarted.mirror().unwrap().list(PREFIXES[0]).is_ok());
            audit.observe(restarted.mirror().unwrap());
            etcd.start().await;
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
            let _ = client.compact(audit.record().await).await;
            continue;
        }
        let paused = audit.writing.clone().lock_owned().await;
        let saved = audit.record().await;
        etcdctl(etcd.client, &["snapshot", "save", &etcd.path("snapshot")]).await.unwrap();
        drop(paused);
        tokio::time::sleep(Duration::from_millis(rng.random_range(50..500))).await;
        let _paused = audit.writing.clone().lock_owned().await;
        audit.record().await;
        etcd.restore().await;
        audit.restored(saved);
        // These writes race with the mirrors' reconnects, and may advance the store past its revision before the restore.
        for number in 0..rng.random_range(0..40) {
            let _ = client.key(format!("{}/{}", ["a", "b", "b"][number % 3], number % 8)).put("restored").await;
        }
    }
    audit.converge(&[steady.mirror().unwrap(), restarted.mirror().unwrap()]).await;
    audit.finish().await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn etcdctl_reads_a_restarted_node_without_etcd() {
    let mut etcd = Etcd::new().await;
    let (config, endpoint) = etcd.node_config("node");
    let node = Node::supervise(config.clone()).await.unwrap();
    assert_eq!(etcdctl(endpoint, &["put", "a/1", "one"]).await.unwrap(), "OK\n");
    until_mirrored(node.mirror().unwrap(), "a/", "a/1=one").await;
    crate::endpoint::until_answered_locally(&node).await;
    etcd.cluster[0].kill();
    node.shutdown().await.unwrap();
    let node = Node::supervise(config).await.unwrap();
    assert_eq!(etcdctl(endpoint, &["get", "--consistency=s", "--prefix", "a/"]).await.unwrap(), "a/1\none\n");
    assert!(etcdctl(endpoint, &["put", "a/2", "two"]).await.unwrap_err().contains("no member can be reached"));
    within(node.availability().wait_for(|now| now.access == Access::ReadOnly)).await.unwrap();
    assert!(etcdctl(endpoint, &["get", "a/1"]).await.unwrap_err().contains("read the mirror instead"));
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn users_are_managed_at_etcd() {
    let etcd = Etcd::new().await;
    crate::admin::check_users(&login(url(etcd.client), "root"), &login(url(etcd.client), "alice")).await;
    put(&remote(&[url(etcd.client)]), "a", "anyone may write again").await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn watches_on_one_stream_are_independent_at_etcd() {
    let etcd = Etcd::new().await;
    crate::watches::check_watches_are_independent(&remote(&[url(etcd.client)]), true).await;
}

#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn etcds_refusals_reach_the_callers_of_an_endpoint() {
    let etcd = Etcd::new().await;
    let admin = remote(&[url(etcd.client)]);
    for user in ["root", "alice"] {
        crate::admin::add_user(&admin, user, []).await;
    }
    admin.auth_enable().await.unwrap();
    let (config, endpoint) = etcd.node_config("node");
    let _node = Node::supervise(config).await.unwrap();
    for alice in [etcd.client, endpoint].map(|address| login(url(address), "alice")) {
        assert_eq!(within(alice.defragment()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(within(alice.hash_kv(0)).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert!(within(alice.backup_to(&mut Vec::new())).await.unwrap_err().to_string().contains("permission denied"));
    }
}
