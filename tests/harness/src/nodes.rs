//! Runs several embedded-mode nodes in one process, on loopback: address allocation, and helpers that wait for them.
//!
//! ```text
//! let places = places(3);
//! let nodes = start_all(&[config(dir, 0, places[0], join(&places)), ...]).await;
//! until_access(&nodes[0], Access::ReadWrite).await;
//! ```

use std::path::Path;
use std::time::{Duration, Instant};

use quorate::embed::{Access, Availability, EmbedConfig, Node, Role, Token};
use quorate::{Client, Error};
use tokio::time::sleep;

use crate::in_process::retry_if;
use crate::ports::free_port;
use crate::{TIMEOUT, eventually};

/// A node's address: its peer port and its client port.
pub type Place = (u16, u16);

pub fn places(count: usize) -> Vec<Place> {
    (0..count).map(|_| (free_port(), free_port())).collect()
}

pub fn join(places: &[Place]) -> Vec<String> {
    places.iter().map(|(peer, _)| format!("127.0.0.1:{peer}")).collect()
}

/// The configuration of a node without TLS, with its own directory below `dir` and the shared token.
pub fn config(dir: &Path, at: usize, place: Place, join: Vec<String>) -> EmbedConfig {
    let mut config = EmbedConfig::default();
    config.advertise_ip = Some([127, 0, 0, 1].into());
    (config.peer_port, config.client_port) = place;
    config.join = join;
    config.hostname = format!("node-{at}");
    config.data_dir = dir.join(format!("node-{at}"));
    config.token = Token::new("a secret");
    config.plaintext = true;
    config.start_timeout = TIMEOUT;
    config.bootstrap_delay = Duration::ZERO;
    config
}

/// The configurations of `count` nodes, each with all of them in its JOIN list.
pub fn configs(dir: &Path, count: usize) -> Vec<EmbedConfig> {
    configs_with(dir, count, |_| {})
}

/// Like [`configs`], with `change` applied to each configuration.
pub fn configs_with(dir: &Path, count: usize, change: impl FnMut(&mut EmbedConfig)) -> Vec<EmbedConfig> {
    let places = places(count);
    let mut configs: Vec<_> = (0..count).map(|at| config(dir, at, places[at], join(&places))).collect();
    configs.iter_mut().for_each(change);
    configs
}

/// Starts a node. Retries while an earlier instance, stopped or cancelled during its start, is still releasing its resources.
pub async fn start(config: &EmbedConfig) -> Result<Node, Error> {
    let began = Instant::now();
    loop {
        match Node::start(config.clone()).await {
            Err(Error::Locked { .. } | Error::Io { .. }) if began.elapsed() < TIMEOUT => sleep(Duration::from_millis(50)).await,
            started => return started,
        }
    }
}

/// Starts a server that was replaced while it was down, and returns it as a client. If it learns of its replacement only after the start,
/// it stops and is started again.
pub async fn start_replaced(config: &EmbedConfig) -> Node {
    let mut node = start(config).await.unwrap();
    if node.role() == Role::Server {
        until_removed(node).await;
        node = start(config).await.unwrap();
    }
    assert_eq!(node.role(), Role::Client);
    node
}

/// Starts nodes concurrently. They are then in one cluster, but may not accept writes yet.
pub async fn start_all(configs: &[EmbedConfig]) -> Vec<Node> {
    let started = futures_util::future::join_all(configs.iter().map(start)).await;
    started.into_iter().map(|node| node.unwrap_or_else(|err| panic!("{err}"))).collect()
}

/// Starts nodes concurrently, and waits until all of them accept writes.
pub async fn start_writable(configs: &[EmbedConfig]) -> Vec<Node> {
    let nodes = start_all(configs).await;
    until_writable(&nodes).await;
    nodes
}

pub async fn stop_all(nodes: Vec<Node>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

/// Waits until the node reports an availability that satisfies `condition`.
pub async fn until_available(node: &Node, condition: impl Fn(&Availability) -> bool) {
    let mut availability = node.availability();
    let waited = tokio::time::timeout(TIMEOUT, availability.wait_for(condition)).await;
    let last = node.availability().borrow().clone();
    assert!(matches!(waited, Ok(Ok(_))), "{node:?} is {last:?}");
}

pub async fn until_access(node: &Node, access: Access) {
    until_available(node, |now| now.access == access).await;
}

pub async fn until_writable(nodes: impl IntoIterator<Item = &Node>) {
    for node in nodes {
        until_access(node, Access::ReadWrite).await;
    }
}

/// Waits until the node stops because it was removed, and releases its resources.
pub async fn until_removed(node: Node) {
    let why = tokio::time::timeout(TIMEOUT, node.stopped()).await.unwrap();
    assert!(matches!(why, Err(Error::Removed)), "{why:?}");
    let _ = node.shutdown().await;
}

/// Repeats a request until it is refused for this reason. Other errors are transient: during an election, while a dead server is not
/// detected yet, or while an earlier request whose response was lost is still in progress.
pub async fn until_refused(expected: &str, request: impl AsyncFn() -> Result<(), Error>) {
    eventually(&format!("a refusal for {expected}"), TIMEOUT, async || match request().await {
        Ok(()) => panic!("the request was not refused for {expected}"),
        Err(Error::Ineligible { reason, .. }) if reason == expected => Ok(()),
        Err(err) => Err(err),
    })
    .await;
}

/// Writes a key, and retries until that succeeds.
pub async fn put(client: &Client, key: &str, value: &str) {
    retry_if(&format!("a put of {key}"), |_| true, || client.key(key).put(value.to_owned())).await;
}

/// Reads a key, and retries until that succeeds.
pub async fn get(client: &Client, key: &str) -> Option<String> {
    let found = retry_if(&format!("a get of {key}"), |_| true, || client.key(key).get()).await;
    found.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}
