//! Tests of server placement: zones, eligibility, the number of servers, and leader priority.

use std::time::Duration;

use harness::nodes::{get, put, stop_all};
use harness::{eventually, until};
use quorate::Error;
use quorate::embed::admin::Admin;
use quorate::embed::{Node, Role};

use crate::supervised::loopback::{TIMEOUT, address, configs, restart, supervise, until_listed, until_servers};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn servers_spread_over_zones() {
    let (_dir, mut configs) = configs(6, 4).await;
    for (config, zone) in configs.iter_mut().zip(["a", "a", "d", "b", "c", "c"]) {
        // This also shortens the time before a server is moved.
        (config.zone, config.replace_after) = (zone.into(), Some(Duration::from_secs(5)));
    }
    (configs[2].eligible, configs[4].eligible) = (false, false);
    let mut nodes = supervise(&configs[..5]).await;
    until_servers(&configs[0], &["n0", "n1", "n3"]).await;
    put(nodes[4].client(), "key", "value").await;
    nodes.extend(supervise(&configs[5..]).await);
    let listed = until_listed(&configs[0], "one server in each zone", |nodes| {
        let mut zones: Vec<&str> = nodes.iter().filter(|node| node.role == Role::Server).map(|node| &*node.zone).collect();
        zones.sort_unstable();
        zones == ["a", "b", "c"] && nodes.len() == 6 && nodes.iter().all(|node| node.votes || node.role == Role::Client)
    })
    .await;
    assert!(listed.iter().all(|node| node.version == env!("CARGO_PKG_VERSION") && node.last_contact.is_some()), "{listed:?}");
    assert_eq!([2, 4, 5].map(|at| nodes[at].role()), [Role::Client, Role::Client, Role::Server]);
    assert_eq!(get(nodes[5].client(), "key").await.as_deref(), Some("value"));
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn five_servers_replace_two_dead_ones() {
    let (_dir, mut configs) = configs(7, 5).await;
    for config in &mut configs {
        (config.servers, config.replace_after) = (quorate::embed::Servers::Five, Some(Duration::from_secs(5)));
    }
    let mut nodes = supervise(&configs[..5]).await;
    until_servers(&configs[0], &["n0", "n1", "n2", "n3", "n4"]).await;
    stop_all(nodes.split_off(3)).await;
    put(nodes[0].client(), "key", "with three of five").await;
    nodes.extend(supervise(&configs[5..]).await);
    until_servers(&configs[0], &["n0", "n1", "n2", "n5", "n6"]).await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn three_servers_grow_to_five() {
    let (_dir, configs) = configs(5, 3).await;
    let nodes = supervise(&configs).await;
    let clients = [address(&configs[3]), address(&configs[4])];
    eventually("the clients are promoted", TIMEOUT, async || nodes[3].grow(&[&clients[0], &clients[1]]).await).await;
    until_servers(&configs[0], &["n0", "n1", "n2", "n3", "n4"]).await;
    stop_all(nodes).await;
}

/// Models two storage nodes, and a small machine that serves only as a tiebreaker.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn leadership_follows_priorities() {
    let (_dir, mut configs) = configs(3, 3).await;
    (configs[0].leader_priority, configs[2].leader_priority) = (0, 5);
    let until_leads = async |configs: &[_], name: &str| {
        until_listed(&configs[0], &format!("{name} leads"), |nodes| nodes.iter().any(|node| node.is_leader && node.name == name)).await
    };
    let mut nodes = supervise(&configs).await;
    until_leads(&configs, "n2").await;
    nodes.pop().unwrap().shutdown().await.unwrap();
    until_leads(&configs, "n1").await;
    put(nodes[0].client(), "key", "value").await;
    configs[0].leader_priority = 2;
    restart(&mut nodes, 0, &configs[0]).await;
    until_leads(&configs, "n0").await;
    stop_all(nodes).await;
}

/// A dead server that is removed leaves a gap, whereas the removal of two live servers is a shrink.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn missing_server_is_reported_and_promoted_unless_the_cluster_was_shrunk() {
    let (_dir, mut configs) = configs(6, 3).await;
    let replace_after = Duration::from_secs(5);
    configs.iter_mut().for_each(|config| config.replace_after = Some(replace_after));
    let admin = Admin::new(&configs[0]).unwrap();
    let mut nodes = supervise(&configs[..3]).await;
    admin.wait_until_redundant(TIMEOUT).await.unwrap();
    nodes.pop().unwrap().shutdown().await.unwrap();
    let refusal = admin.wait_until_redundant(Duration::from_secs(4)).await.unwrap_err().to_string();
    assert!(refusal.contains("server n2"), "{refusal}");
    eventually("n2 is removed", TIMEOUT, async || nodes[0].remove("n2").await).await;
    let is_reported = |node: &Node| node.health_json()["warnings"].to_string().contains("the cluster has 2 of 3 servers");
    until("both servers report the gap", async || nodes.iter().all(is_reported)).await;

    nodes.extend(supervise(&configs[3..4]).await);
    until_servers(&configs[0], &["n0", "n1", "n3"]).await;
    admin.wait_until_redundant(TIMEOUT).await.unwrap();
    for name in ["n3", "n1"] {
        eventually("a live server is removed", TIMEOUT, async || nodes[0].remove(name).await).await;
    }
    nodes.extend(supervise(&configs[4..]).await);
    tokio::time::sleep(replace_after + Duration::from_secs(2)).await;
    admin.wait_until_redundant(TIMEOUT).await.unwrap();
    assert_eq!([0, 3, 4].map(|at| nodes[at].role()), [Role::Server, Role::Client, Role::Client]);
    for node in nodes {
        assert!(matches!(node.shutdown().await, Ok(()) | Err(Error::Removed)));
    }
}
