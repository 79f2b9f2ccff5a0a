//! Nodes whose directories are late, lost or old.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use harness::nodes::{get, put, stop_all};
use harness::{eventually, until};
use quorate::embed::{Node, Role};
use quorate::internals::storage::wal;

use crate::supervised::loopback::{TIMEOUT, address, configs, supervise, until_servers};

/// Points a symbolic link at a directory in one step, which has the effect of a mount.
pub fn mount(disk: &Path, at: &Path) {
    fs::create_dir_all(disk).unwrap();
    let link = at.with_extension("link");
    std::os::unix::fs::symlink(disk, &link).unwrap();
    fs::rename(link, at).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_follows_its_disk_and_bootstraps_nothing_without_it() {
    let (site, mut configs) = configs(1, 1).await;
    let disk = site.path().join("disk");
    let path = configs[0].data_dir.clone();
    mount(&disk, &path);
    let node = supervise(&configs).await.remove(0);
    put(node.client(), "key", "value").await;

    mount(&site.path().join("empty"), &path);
    until("the node waits", async || node.health_json()["bootstrap"].to_string().contains("may not bootstrap")).await;
    mount(&disk, &path);
    assert_eq!(get(node.client(), "key").await.as_deref(), Some("value"));
    node.shutdown().await.unwrap();

    mount(&site.path().join("mount point"), &path);
    configs[0].bootstrap_delay = TIMEOUT;
    let mount_late = async {
        until("a node is created in the mount point", async || path.join("kv-state.json").exists()).await;
        mount(&disk, &path);
    };
    let (nodes, ()) = tokio::join!(supervise(&configs), mount_late);
    assert_eq!(get(nodes[0].client(), "key").await.as_deref(), Some("value"));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_server_does_not_start_without_its_data() {
    let (_site, configs) = configs(1, 1).await;
    let nodes = supervise(&configs).await;
    put(nodes[0].client(), "key", "value").await;
    stop_all(nodes).await;

    fs::remove_dir_all(configs[0].data_dir.join("server")).unwrap();
    let refusal = Node::supervise(configs[0].clone()).await.unwrap_err().to_string();
    assert!(refusal.contains("its data is gone"), "{refusal}");
}

/// The first server is rolled back while the others are down, so it cannot know. A client then tells it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn outdated_server_stops_at_once_and_keeps_its_data_until_there_is_a_quorum() {
    let (site, configs) = configs(4, 1).await;
    let image = site.path().join("image");
    stop_all(supervise(&configs).await).await;
    assert!(Command::new("cp").arg("-a").args([&configs[0].data_dir, &image]).status().unwrap().success());

    let nodes = supervise(&configs).await;
    eventually("the cluster grows", TIMEOUT, async || nodes[0].grow(&[&address(&configs[1]), &address(&configs[2])]).await).await;
    until("all know the servers", async || nodes.iter().all(|node| node.endpoints().borrow().len() == 3)).await;
    put(nodes[3].client(), "key", "grown").await;
    stop_all(nodes).await;

    fs::remove_dir_all(&configs[0].data_dir).unwrap();
    fs::rename(image, &configs[0].data_dir).unwrap();
    let first = supervise(&configs[..1]).await.remove(0);
    let client = supervise(&configs[3..]).await;
    let is_stopped = |node: &Node| node.health_json()["warnings"].to_string().contains("may have been rolled back");
    until("the outdated server stops", async || is_stopped(&first)).await;
    stop_all(client).await;
    first.shutdown().await.unwrap();

    let mut nodes = supervise(&configs[..1]).await;
    assert!(is_stopped(&nodes[0]));
    assert_eq!(nodes[0].role(), Role::Server);

    nodes.extend(supervise(&configs[1..3]).await);
    until("n0 is a server again", async || nodes[0].health_json()["route"] == "local").await;
    until_servers(&configs[0], &["n0", "n1", "n2"]).await;
    assert_eq!(get(nodes[0].client(), "key").await.as_deref(), Some("grown"));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn state_is_fetched_although_that_outlasts_the_start_timeout() {
    let (_site, mut configs) = configs(3, 3).await;
    configs.iter_mut().for_each(|config| config.server.snapshot_catchup_entries = 5);
    let mut nodes = supervise(&configs).await;

    // Once a part of the log is purged, only a peer can supply the state.
    let member = configs[2].data_dir.join("server/member");
    until("the log is purged", async || {
        put(nodes[0].client(), "key", "value").await;
        wal::dump(member.join("wal")).is_ok_and(|(log, _)| log.state.purged.is_some())
    })
    .await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    fs::remove_dir_all(member.join("state")).unwrap();

    configs[2].start_timeout = Duration::from_millis(1);
    nodes.extend(supervise(&configs[2..]).await);
    until("the server runs", async || nodes[2].health_json()["route"] == "local").await;
    assert_eq!(get(nodes[2].client(), "key").await.as_deref(), Some("value"));
    stop_all(nodes).await;
}
