//! Machines that are reinstalled, rolled back, renumbered, upgraded, found through DNS, or have a wrong clock.

use std::process::Command;
use std::time::Duration;

use harness::eventually;
use harness::nodes::{get, put};

use crate::supervised::fleet::{
    Observer, command, fleet, has_warning, list, until_health, until_settled, until_writable, wait_until_redundant,
};
use crate::supervised::loopback::TIMEOUT;

/// The nodes start one by one, as their records appear. Later only the youngest machine has a record.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn one_name_is_enough_for_a_fleet() {
    let mut fleet = fleet(6, 0);
    fleet.set_all("KV_SERVERS", "3");
    fleet.set_all("KV_BOOTSTRAP_DELAY", "1s");
    let first = [0, 1, 2, 3, 4];
    for node in first {
        fleet.publish(&first[..=node]);
        fleet.start(&[node]);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let cluster = until_writable(&fleet, &first).await;
    fleet.publish(&[4]);
    fleet.start(&[5]);
    until_settled(&fleet, &fleet.all()).await;
    assert_eq!(until_writable(&fleet, &fleet.all()).await, cluster);
}

/// That takes much less time than `KV_REPLACE_AFTER`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn reinstalled_and_rolled_back_servers_take_their_place_again() {
    let mut fleet = fleet(4, 3);
    let all = fleet.all();
    fleet.start(&all);
    until_settled(&fleet, &all).await;
    let observer = Observer::join(&fleet);
    put(observer.node.client(), "key", "value").await;
    for server in [0, 1, 2] {
        fleet.wipe(&[server]);
        until_health(&fleet, &[3], "not redundant", |all| has_warning(&all[0], "not-redundant")).await;
        assert_eq!(fleet.get(3, "/readyz?redundant").await.unwrap().status, 503);
        assert!(fleet.get(3, "/metrics").await.unwrap().body.contains("quorate_node_warning{id=\"not-redundant\"} 1"));
        fleet.start(&[server]);
        wait_until_redundant(&fleet);
    }
    let as_client = fleet.take_image(3);
    command(&fleet, &["drain", "n0"]).await;
    wait_until_redundant(&fleet);
    fleet.install(3, &as_client);
    fleet.start(&[3]);
    wait_until_redundant(&fleet);
    assert_eq!(until_settled(&fleet, &all).await[3]["role"], "server");
    assert_eq!(fleet.get(0, "/readyz?redundant").await.unwrap().status, 200);
    fleet.kill(&[1]);
    put(observer.node.client(), "other", "without n1").await;
    assert_eq!(get(observer.node.client(), "key").await.as_deref(), Some("value"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn rolling_reinstallation_can_follow_readiness() {
    let mut fleet = fleet(3, 3);
    let all = fleet.all();
    fleet.start(&all);
    let before = until_settled(&fleet, &all).await;

    for server in [0, 1] {
        fleet.wipe(&[server]);
        fleet.start(&[server]);
        let is_ready = async || fleet.get(server, "/readyz").await.filter(|response| response.status == 200).ok_or("it is not");
        eventually("the successor is ready", TIMEOUT, is_ready).await;
    }
    assert_eq!(until_writable(&fleet, &all).await, before[0]["cluster"]);
    let mut successions = 0;
    for node in all {
        let metrics = fleet.get(node, "/metrics").await.unwrap().body;
        let count = metrics.lines().find_map(|line| line.strip_prefix("quorate_node_successions_total ")).unwrap();
        successions += count.parse::<u64>().unwrap();
    }
    assert_ne!(successions, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn surplus_servers_leave_when_drained_or_dead() {
    let mut fleet = fleet(5, 5);
    let all = fleet.all();
    fleet.set_all("KV_SERVERS", "5");
    fleet.set_all("KV_REPLACE_AFTER", "30s");
    fleet.start(&all);
    wait_until_redundant(&fleet);
    fleet.kill(&all);
    fleet.set_all("KV_SERVERS", "3");
    fleet.start(&all);
    wait_until_redundant(&fleet);

    let leader = list(&fleet).iter().position(|node| node["role"] == "leader").unwrap();
    fleet.command(&["drain", &format!("n{leader}")]).unwrap();
    wait_until_redundant(&fleet);
    fleet.kill(&[(leader + 1) % all.len()]);
    let servers = || list(&fleet).iter().filter(|node| node["role"] != "client").count();
    eventually("three servers remain", TIMEOUT, async || (servers() == 3).then_some(()).ok_or("they do not")).await;
    wait_until_redundant(&fleet);
}

/// In the end no address of `JOIN` exists any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn running_nodes_follow_their_addresses_and_report_an_obsolete_join() {
    let mut fleet = fleet(3, 3);
    let all = fleet.all();
    fleet.start(&all);
    let cluster = until_writable(&fleet, &all).await;
    for node in [0, 1, 2] {
        fleet.renumber(node);
        let is_listed = || fleet.command_beside(node, &["list"]).map(|list| list.contains(&fleet.address(node).to_string()));
        eventually("the new address is listed", TIMEOUT, async || is_listed()?.then_some(()).ok_or(String::new())).await;
        until_health(&fleet, &[node], "a working server", |all| all[0]["route"] == "local" && all[0]["access"] == "read-write").await;
    }
    until_health(&fleet, &all, "JOIN is reported", |all| all.iter().all(|health| has_warning(health, "join-unreachable"))).await;
    assert_eq!(until_writable(&fleet, &all).await, cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn local_endpoint_serves_during_a_promotion_and_a_partition() {
    let mut fleet = fleet(4, 3);
    fleet.set_all("KV_PLAINTEXT", "true");
    fleet.set_all("KV_MIRROR", "volumes/");
    fleet.start(&fleet.all());
    until_writable(&fleet, &fleet.all()).await;
    let endpoint = fleet.local_endpoint(3);
    // Enough data that the new server is empty for a while.
    for number in 0..20 {
        eventually("a put", TIMEOUT, async || endpoint.put(&format!("other/{number}"), vec![0; 500_000]).await).await;
    }
    let mut revision = eventually("a put", TIMEOUT, async || endpoint.put("volumes/a", "value").await).await;
    let is_mirrored = async || endpoint.get_serializable("volumes/a").await.ok().and_then(|(value, _)| value).ok_or("it is not");
    eventually("the key is mirrored", TIMEOUT, is_mirrored).await;
    let reader = endpoint.clone();
    let reads = tokio::spawn(async move {
        loop {
            let (value, shown) = reader.get_serializable("volumes/a").await.unwrap();
            assert_eq!(value.as_deref(), Some(&b"value"[..]));
            assert!(shown >= revision, "the revision has fallen from {revision} to {shown}");
            revision = shown;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    command(&fleet, &["drain", "n0"]).await;
    until_health(&fleet, &[3], "a server", |all| all[0]["route"] == "local").await;
    fleet.cut_peer_traffic(3);
    until_health(&fleet, &[3], "writable through the others", |all| all[0]["route"] == "remote" && all[0]["access"] == "read-write").await;
    eventually("a put", TIMEOUT, async || endpoint.put("volumes/b", "cut off").await).await;
    assert!(!reads.is_finished(), "{:?}", reads.await);
    reads.abort();
}

/// A library that adds `CLOCK_OFFSET` seconds to the wall clock.
const SHIFTED_CLOCK: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && clock == CLOCK_REALTIME) now->tv_sec += atol(getenv("CLOCK_OFFSET"));
    return result;
}
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn wrong_clock_is_reported_until_it_is_set() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("clock.c"), SHIFTED_CLOCK).unwrap();
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o", "clock.so", "clock.c"]).current_dir(&dir).status().unwrap().success());
    let mut fleet = fleet(3, 3);
    fleet.start(&fleet.all());
    until_settled(&fleet, &fleet.all()).await;
    fleet.set(2, "LD_PRELOAD", dir.path().join("clock.so").to_str().unwrap());
    let since_1970 = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    for (offset, text) in [(7200, "behind this node's"), (60 - since_1970, "clock is not set")] {
        fleet.set(2, "CLOCK_OFFSET", &offset.to_string());
        fleet.restart(2).await;
        until_health(&fleet, &[2], text, |all| has_warning(&all[0], "clock-offset") && all[0]["warnings"].to_string().contains(text)).await;
    }
    fleet.set(2, "CLOCK_OFFSET", "0");
    fleet.restart(2).await;
    until_settled(&fleet, &fleet.all()).await;
}
