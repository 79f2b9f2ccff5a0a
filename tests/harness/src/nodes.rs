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

use crate::TIMEOUT;
use crate::ports::free_port;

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
    config.start_timeout = TIMEOUT;
    config.bootstrap_delay = Duration::ZERO;
    config
}

/// Starts a node. Retries while an earlier instance, stopped or cancelled during its start, is still releasing its resources.
pub async fn start(config: &EmbedConfig) -> Result<Node, Error> {
    let began = Instant::now();
    loop {
        match Node::start(config.clone()).await {
            Err(Error::Locked { .. } | Error::Io { .. }) if began.elapsed() < TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(50)).await
            }
            started => return started,
        }
    }
}

/// Starts a server that was replaced while it was down, and returns it as a client. If it learns of its replacement only after the start,
/// it stops and is started again.
pub async fn start_replaced(config: &EmbedConfig) -> Node {
    let mut node = start(config).await.unwrap();
    if node.role() == Role::Server {
        let why = tokio::time::timeout(TIMEOUT, node.stopped()).await.unwrap();
        assert!(matches!(why, Err(Error::Removed)), "{why:?}");
        let _ = node.shutdown().await;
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

/// Writes a key, and retries until that succeeds.
pub async fn put(client: &Client, key: &str, value: &str) {
    let began = Instant::now();
    while let Err(err) = client.put(key.to_owned(), value.to_owned()).await {
        assert!(began.elapsed() < TIMEOUT, "failed to put {key}: {err}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Reads a key, and retries until that succeeds.
pub async fn get(client: &Client, key: &str) -> Option<String> {
    let began = Instant::now();
    loop {
        match client.get(key.to_owned()).await {
            Ok(kv) => return kv.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap()),
            Err(err) => assert!(began.elapsed() < TIMEOUT, "failed to get {key}: {err}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
