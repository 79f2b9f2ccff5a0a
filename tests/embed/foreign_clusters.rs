//! Tests of nodes that find a foreign cluster at the addresses in JOIN. A node that already has a cluster reports the foreign cluster. A
//! node that has no cluster yet and finds two clusters joins neither.

use std::path::Path;
use std::time::Duration;

use harness::nodes::{Place, join, places, stop_all};
use harness::{TIMEOUT, eventually};
use quorate::Error;
use quorate::embed::{EmbedConfig, Node, Role};
use serde_json::{Value, json};

use crate::common::{named_config, refused_until};

fn config(dir: &Path, name: &str, place: Place, listed: &[Place]) -> EmbedConfig {
    named_config(dir, name, place, join(listed))
}

/// Waits until the node's health lists exactly these foreign clusters.
async fn until_reported(node: &Node, wanted: Value) {
    eventually(&format!("the foreign clusters are {wanted}"), TIMEOUT, async || match node.health_json() {
        health if health["foreign_clusters"] == wanted => Ok(()),
        health => Err(health),
    })
    .await;
}

/// The JOIN list covers two clusters. A new node names both clusters in its error and joins neither. The nodes of each cluster report the
/// other cluster in their health. Once an operator has removed one cluster, the new node joins the remaining cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_joins_neither_of_two_clusters() {
    let dir = tempfile::tempdir().unwrap();
    let places = places(3);
    let (a, b) = (places[0].0, places[1].0);
    // Bootstrap the two clusters separately, then list both on each node. The lists differ: with equal lists the younger cluster would
    // become read-only, and a new node would join the older one.
    let mut clusters = Vec::new();
    for (name, place) in [("a", places[0]), ("b", places[1])] {
        let node = Node::start(config(dir.path(), name, place, &[place])).await.unwrap();
        clusters.push(node.cluster_id().unwrap());
        node.shutdown().await.unwrap();
    }
    assert_ne!(clusters[0], clusters[1]);
    let first = Node::start(config(dir.path(), "a", places[0], &places)).await.unwrap();
    let second = Node::start(config(dir.path(), "b", places[1], &places[..2])).await.unwrap();
    assert_eq!((first.role(), second.role()), (Role::Server, Role::Server));
    for (node, cluster, port) in [(&first, &clusters[1], b), (&second, &clusters[0], a)] {
        until_reported(node, json!([{ "address": format!("http://127.0.0.1:{port}"), "cluster": cluster }])).await;
    }

    let mut third = config(dir.path(), "c", places[2], &places);
    // The start timeout is shorter than the wait for missing nodes, so that a slow response cannot leave the node with only one of the
    // clusters.
    third.start_timeout = Duration::from_secs(2);
    let at = |cluster: &str, port: u16| format!("{cluster} at 127.0.0.1:{port}");
    let words = [&*at(&clusters[0], a), &at(&clusters[1], b), "joins none of them"];
    refused_until(&third, &words).await;

    // One cluster stops. That does not resolve the conflict, however long the next attempt takes.
    second.shutdown().await.unwrap();
    third.start_timeout = Duration::from_secs(6);
    match Node::start(third.clone()).await {
        Err(Error::NoCluster(why)) => assert!(words.iter().all(|word| why.contains(word)), "{why}"),
        other => panic!("{other:?}"),
    }
    // The stopped cluster's node is wiped, and returns as a node of the other cluster.
    std::fs::remove_dir_all(dir.path().join("b")).unwrap();
    third.start_timeout = TIMEOUT;
    let second = Node::start(config(dir.path(), "b", places[1], &places)).await.unwrap();
    let third = Node::start(third).await.unwrap();
    for node in [&second, &third] {
        assert_eq!((node.role(), node.cluster_id().as_ref()), (Role::Client, Some(&clusters[0])));
    }
    until_reported(&first, json!([])).await;
    stop_all(vec![third, second, first]).await;
}

/// A waiting node reports why it waits. It distinguishes a different server count from different JOIN entries, and reports when its own
/// address is not in the list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn waiting_node_reports_config_mismatch() {
    let dir = tempfile::tempdir().unwrap();
    let places = places(3);
    let mut other = config(dir.path(), "b", places[1], &places);
    other.servers = quorate::embed::Servers::One;
    let mut first = config(dir.path(), "a", places[0], &places);
    first.start_timeout = Duration::from_secs(4);
    tokio::select! {
        started = Node::start(other) => panic!("{started:?}"),
        () = refused_until(&first, &["another KV_SERVERS", "1 servers there, 3 here"]) => {}
    }
    let mut unlisted = config(dir.path(), "c", places[2], &places[..2]);
    unlisted.start_timeout = Duration::from_secs(4);
    refused_until(&unlisted, &[&format!("http://127.0.0.1:{}, was not reached at any entry of JOIN", places[2].0), "is missing"]).await;
}
