//! Checks that the nodes stay in their original cluster through replacements, wiped disks, reused addresses and partitions.

use std::time::Duration;

use harness::nodes::{get, put};
use harness::{eventually, until_logged};

use crate::supervised::fleet::{Observer, command, fleet, healths, list, until_health, until_role, until_writable, wait_until_redundant};
use crate::supervised::loopback::TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn wiped_listed_nodes_join_the_cluster_that_replaced_them() {
    let (mut fleet, listed, others) = (fleet(6, 3), [0, 1, 2], [3, 4, 5]);
    fleet.start(&fleet.all());
    let cluster = until_writable(&fleet, &fleet.all()).await;
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "value").await;
    for node in listed {
        command(&fleet, &["drain", &format!("n{node}")]).await;
    }
    until_role(&fleet, &others, "server").await;
    fleet.wipe(&listed);
    fleet.start(&listed);
    assert_eq!(until_writable(&fleet, &fleet.all()).await, cluster);
    assert_eq!(get(observer.node.client(), "key").await.as_deref(), Some("value"));
    assert_eq!(fleet.get_json(3, "/status.json").await["clusterId"], cluster);
    assert_eq!(fleet.get_json(0, "/status.json").await["clusterId"], cluster);
}

/// The only listed node loses its disk three times: while it can reach the cluster, while it is cut off and has `KV_BOOTSTRAP=false`, and
/// while it is cut off and may bootstrap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn younger_cluster_yields_to_the_older() {
    let mut fleet = fleet(3, 1);
    fleet.start(&[0, 1, 2]);
    let older = until_writable(&fleet, &[0, 1, 2]).await;
    command(&fleet, &["grow", &fleet.address(1).to_string(), &fleet.address(2).to_string()]).await;
    until_health(&fleet, &[1, 2], "voters", |all| all.iter().all(|health| health["route"] == "local")).await;
    assert!(!fleet.log(1).contains("until it is restarted"), "a supervised node has asked for a restart");
    wait_until_redundant(&fleet);
    fleet.wipe(&[0]);
    fleet.start(&[0]);
    assert_eq!(until_writable(&fleet, &[0, 1, 2]).await, older);

    fleet.cut(&[0], &[1, 2]);
    fleet.wipe(&[0]);
    fleet.set(0, "KV_BOOTSTRAP", "false");
    fleet.set(0, "KV_BOOTSTRAP_DELAY", "0s");
    fleet.start(&[0]);
    until_logged("this node may not bootstrap one", || fleet.log(0)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(fleet.health(0).await["cluster"].is_null());

    fleet.set(0, "KV_BOOTSTRAP", "true");
    fleet.restart(0).await;
    assert_ne!(until_writable(&fleet, &[0]).await, older);
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "younger").await;
    fleet.heal();
    let is_fenced = |all: &[serde_json::Value]| all[0]["access"] == "read-only" && all[0]["warnings"][0]["id"] == "older-cluster";
    until_health(&fleet, &[0], "read-only", is_fenced).await;
    let refused = observer.node.client().key("key").put("refused").await.unwrap_err().to_string();
    assert!(refused.contains(&older), "{refused}");
    assert_eq!(until_writable(&fleet, &[1, 2]).await, older);

    // The node stays read-only after the older cluster stops, and across a restart, until an operator runs `quorate node resume`.
    fleet.kill(&[1, 2]);
    fleet.restart(0).await;
    until_health(&fleet, &[0], "read-only", is_fenced).await;
    command(&fleet, &["resume"]).await;
    until_writable(&fleet, &[0]).await;
    put(observer.node.client(), "key", "resumed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn permuted_addresses_heal() {
    let mut fleet = fleet(6, 3);
    let all = fleet.all();
    fleet.start(&all);
    let cluster = until_writable(&fleet, &all).await;
    // First two servers swap addresses, then all three rotate theirs, and finally each server swaps addresses with a client.
    for cycles in [&[&[0, 1][..]][..], &[&[0, 1, 2]], &[&[0, 3], &[1, 4], &[2, 5]]] {
        fleet.kill(&all);
        cycles.iter().for_each(|cycle| fleet.rotate_addresses(cycle));
        fleet.start(&all);
        assert_eq!(until_writable(&fleet, &all).await, cluster);
        fleet.restart(2).await;
        until_health(&fleet, &[0, 1, 2], "every server serves", |all| {
            all.iter().all(|health| health["route"] == "local" && health["access"] == "read-write")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn server_that_is_cut_from_the_leader_uses_the_other_server() {
    let mut fleet = fleet(3, 3);
    // This priority keeps n0 the leader, as long as it has a quorum and no server reaches more voters.
    fleet.set(0, "KV_LEADER_PRIORITY", "9");
    fleet.start(&[0, 1, 2]);
    until_writable(&fleet, &[0, 1, 2]).await;
    let leads = || list(&fleet).iter().any(|node| node["name"] == "n0" && node["role"] == "leader");
    eventually("n0 leads", TIMEOUT, async || leads().then_some(()).ok_or("another node leads")).await;
    // Either n1 falls back to n2, or n2 takes over the leadership. Both keep every node writable.
    fleet.cut(&[0], &[1]);
    tokio::time::sleep(Duration::from_secs(8)).await;
    until_writable(&fleet, &[0, 1, 2]).await;
    fleet.heal();

    // With only its peer traffic cut off, n1's server has no quorum under any leader.
    fleet.cut_peer_traffic(1);
    until_health(&fleet, &[1], "writable through the others", |all| all[0]["route"] == "remote" && all[0]["access"] == "read-write").await;
    fleet.heal();
    until_health(&fleet, &[1], "back at its own server", |all| all[0]["route"] == "local" && all[0]["access"] == "read-write").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn replaced_server_returns_as_a_client() {
    let mut fleet = fleet(4, 3);
    fleet.start(&fleet.all());
    let cluster = until_writable(&fleet, &fleet.all()).await;
    fleet.kill(&[0]);
    command(&fleet, &["replace", "n0", &fleet.address(3).to_string()]).await;
    until_health(&fleet, &[3], "a voter", |all| all[0]["route"] == "local").await;
    fleet.start(&[0]);
    until_role(&fleet, &[0], "client").await;
    assert_eq!(healths(&fleet, &[0]).await[0]["cluster"], cluster);
    until_logged("its data was set aside", || fleet.log(0)).await;
    let table = command(&fleet, &["list"]).await;
    assert!(table.starts_with("NAME") && table.lines().any(|line| line.starts_with("n0 ") && line.contains(" client ")), "{table}");

    // A machine is decommissioned by one script.
    command(&fleet, &["drain", "n3"]).await;
    assert_eq!(fleet.command(&["remove", "n3"]).as_deref(), Ok("n3 was removed\n"));
    assert_eq!(fleet.wait_for_exit(3).await.code(), Some(1));
}
