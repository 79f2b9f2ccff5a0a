//! Slow links and name lookups.

use std::time::Duration;

use harness::{Dns, RenewedLease, eventually, load, until_logged};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::availability::common::{LEASE_TTL, TIMEOUT, assert_leader_among, assert_lease_alive, assert_serving, builder};

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn round_trip_over_100_ms_allows_puts_reads_and_renewals() {
    let cluster = builder().isolated().start().await;
    let lease = RenewedLease::grant(cluster.clients(&cluster.all()), LEASE_TTL).await.unwrap();
    // The round trip is clearly above the heartbeat interval, because at exactly 100 ms timer rounding decides whether a reply is late.
    cluster.network().set_round_trip(Duration::from_millis(110));
    // During this pause only heartbeats keep the leader in contact with the followers, and only renewals keep the lease from expiring.
    sleep(LEASE_TTL).await;
    assert_serving(&cluster, &cluster.all()).await;
    assert_lease_alive(&cluster, &lease).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn put_of_1_mb_crosses_links_of_4_mbit() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster.network().change_all(|link| link.bits_per_second = Some(4_000_000));
    let value = load::megabyte();
    cluster[leader].client().put("large", value.clone()).await.expect("the large put succeeds");
    assert_serving(&cluster, &cluster.all()).await;
    for client in cluster.clients(&followers) {
        let stored = eventually("a read succeeds", TIMEOUT, async || client.get("large").await).await;
        assert!(stored.as_ref() == Some(&value), "a follower does not have the large value");
    }
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn large_entry_on_a_slow_link_is_no_stalled_replication() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    let slow = followers[0];
    // The entry takes eight seconds, and a follower that acknowledges nothing is reported after five.
    cluster.network().change(leader, slow, |link| link.bits_per_second = Some(1_000_000));
    cluster[leader].client().put("large", load::megabyte()).await.expect("the large put succeeds");

    let read = async || cluster[slow].client().get_serializable("large").await?.0.ok_or(tonic::Status::not_found("no key"));
    eventually("the entry arrives", TIMEOUT, read).await;
    assert!(!cluster[leader].log().contains("not_replicating"), "{}", cluster[leader].log());
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn follower_that_gets_heartbeats_but_no_entries_is_unhealthy() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    let starved = followers[0];
    let await_health = async |expected: u16| {
        eventually(&format!("/health of the follower is {expected}"), TIMEOUT, async || match cluster[starved].client().health().await {
            Ok(status) if status == expected => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await
    };
    // With only one such link, another leader would be the remedy.
    for member in cluster.all_except(starved) {
        cluster.network().change(member, starved, |link| link.packet_bytes_max = Some(600));
    }
    eventually("a put succeeds", TIMEOUT, async || cluster[leader].client().put("large", vec![b'x'; 2000]).await).await;
    for member in [leader, starved] {
        until_logged("not_replicating", || cluster[member].log()).await;
    }
    await_health(503).await;
    assert_serving(&cluster, &cluster.all_except(starved)).await;
    cluster.network().heal();
    await_health(200).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn leader_whose_large_packets_are_dropped_is_replaced() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    for &follower in &followers {
        cluster.network().change(leader, follower, |link| link.packet_bytes_max = Some(600));
    }
    eventually("a put succeeds", TIMEOUT, async || cluster[followers[0]].client().put("large", vec![b'x'; 2000]).await).await;
    assert_serving(&cluster, &followers).await;
    assert_leader_among(&cluster, &followers).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn leader_that_large_forwarded_writes_do_not_reach_is_replaced() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster.network().limit_packets(leader, 1400);
    for client in cluster.clients(&followers) {
        eventually("a put succeeds", TIMEOUT, async || client.put("large", vec![b'x'; 4000]).await).await;
    }
    assert_leader_among(&cluster, &followers).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn peer_behind_a_plain_http_proxy_is_logged_with_its_url() {
    let mut cluster = builder().start().await;
    let url = cluster[2].peer_url().to_owned();
    cluster[2].kill();
    let proxy = TcpListener::bind(url.trim_start_matches("http://")).await.unwrap();
    let refuse = async {
        while let Ok((mut socket, _)) = proxy.accept().await {
            let _ = socket.read(&mut [0; 4096]).await;
            let _ = socket.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await;
        }
    };
    let is_warning = |line: &str| ["\"warn\"", &url, "a proxy between members"].iter().all(|part| line.contains(part));
    let has_warned = async || cluster[0].log().lines().any(is_warning).then_some(()).ok_or("not logged");
    tokio::select! {
        () = refuse => panic!("the listener failed"),
        () = eventually("m0 warns of the proxy", TIMEOUT, has_warned) => {}
    }
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn election_succeeds_while_dns_fails() {
    elect_with(Dns::Failing).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn election_succeeds_while_dns_is_slow() {
    elect_with(Dns::Slow(Duration::from_millis(500))).await;
}

async fn elect_with(dns: Dns) {
    let mut cluster = builder().peer_names().start().await;
    // The followers get time to find each other while DNS works.
    sleep(Duration::from_secs(2)).await;
    cluster.set_dns(dns);
    sleep(Duration::from_secs(3)).await;
    let (leader, followers) = cluster.roles().await;
    cluster[leader].kill();
    assert_serving(&cluster, &followers).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn slow_follower_does_not_keep_the_leader_from_purging_its_log() {
    const MB: u64 = 1_000_000;
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    let slow = followers[0];
    cluster.network().change(leader, slow, |link| link.bits_per_second = Some(4_000_000));
    let log = cluster[leader].data_dir().join("member/wal");
    let mut overwrites = load::Overwrites::new(cluster[leader].client(), 20, 500_000);
    while overwrites.written_bytes() < 700 * MB {
        overwrites.write_and_compact().await;
        let bytes = load::directory_bytes(&log);
        assert!(bytes < 500 * MB, "the log has {bytes} bytes after {} were written", overwrites.written_bytes());
    }
    cluster.network().heal();
    assert_serving(&cluster, &cluster.all()).await;
}
