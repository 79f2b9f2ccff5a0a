//! Supervised nodes in this process.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use harness::{eventually, nodes};
use quorate::embed::admin::{Admin, NodeSummary};
use quorate::embed::{EmbedConfig, Node, Role, Token};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Timeout for every wait. Even a slow machine needs only a fraction of it.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub const TOKEN: &str = "a token that is long enough for TLS";

/// Limits how many clusters run at once. On an overloaded machine, unoptimised nodes may never become writable.
static CLUSTERS: Semaphore = Semaphore::const_new(2);

/// A cluster's directory, and its permit from `CLUSTERS`.
pub struct Site {
    dir: TempDir,
    _turn: SemaphorePermit<'static>,
}

impl Site {
    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Configures `count` nodes with TLS from a token, of which the first `listed` are in `JOIN`.
pub async fn configs(count: usize, listed: usize) -> (Site, Vec<EmbedConfig>) {
    let turn = CLUSTERS.acquire().await.unwrap();
    let (dir, places) = (tempfile::tempdir().unwrap(), nodes::places(count));
    let config = |at: usize| {
        let mut config = nodes::config(dir.path(), at, places[at], nodes::join(&places[..listed]));
        (config.hostname, config.token, config.plaintext) = (format!("n{at}"), Token::new(TOKEN), false);
        config
    };
    let configs = (0..count).map(config).collect();
    (Site { dir, _turn: turn }, configs)
}

pub fn address(config: &EmbedConfig) -> String {
    format!("127.0.0.1:{}", config.peer_port)
}

pub async fn supervise(configs: &[EmbedConfig]) -> Vec<Node> {
    let started = tokio::time::timeout(TIMEOUT, join_all(configs.iter().cloned().map(Node::supervise))).await;
    started.expect("the nodes find their cluster").into_iter().map(Result::unwrap).collect()
}

pub async fn restart(nodes: &mut Vec<Node>, at: usize, config: &EmbedConfig) {
    nodes.remove(at).shutdown().await.unwrap();
    nodes.insert(at, supervise(std::slice::from_ref(config)).await.remove(0));
}

pub async fn until_role(node: &Node, role: Role) {
    let changed = tokio::time::timeout(TIMEOUT, node.roles().wait_for(|now| *now == role)).await.map(|changed| changed.is_ok());
    assert_eq!(changed, Ok(true), "expected a {role}: {}", node.health_json());
}

/// Waits until the list of nodes satisfies a condition, and returns the list.
pub async fn until_listed(config: &EmbedConfig, expectation: &str, condition: impl Fn(&[NodeSummary]) -> bool) -> Vec<NodeSummary> {
    let admin = Admin::new(config).unwrap();
    eventually(expectation, TIMEOUT, async || match admin.nodes().await {
        Ok(nodes) if condition(&nodes) => Ok(nodes),
        other => Err(format!("{other:?}")),
    })
    .await
}

/// Waits until exactly these nodes are servers, and all of them vote.
pub async fn until_servers(config: &EmbedConfig, names: &[&str]) {
    until_listed(config, &format!("{names:?} are the servers"), |nodes| {
        let servers = || nodes.iter().filter(|node| node.role == Role::Server);
        servers().all(|server| server.votes) && servers().map(|server| &server.name).eq(names)
    })
    .await;
}
