//! Leases expire on time, and not early, despite overload and leader changes.

use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use harness::build::{put, range};
use harness::pb::*;
use harness::{Cluster, until, until_some};
use rustix::process::Signal;

use crate::field::{quorate, start};

pub const LEASE: i64 = 7;

/// Grants [`LEASE`], with the key `session`.
pub async fn open_session(trio: &Cluster, ttl: i64) {
    let mut clients = trio[0].clients().await;
    until_some("a session", async || {
        // The lease may exist from an earlier attempt.
        let _ = clients.lease.lease_grant(LeaseGrantRequest { id: LEASE, ttl }).await;
        clients.kv.put(PutRequest { lease: LEASE, ..put("session", "") }).await.ok()
    })
    .await;
}

async fn has_session(trio: &Cluster, at: usize) -> bool {
    until_some("a read", async || trio[at].clients().await.kv.range(range("session", "")).await.ok()).await.into_inner().count == 1
}

/// Renews [`LEASE`]. Returns its TTL, which is 0 if it has expired.
async fn renew(trio: &Cluster, at: usize) -> i64 {
    until_some("a renewal", async || trio[at].client().renew_lease(LEASE, harness::CALL_LIMIT).await.ok()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_expires_under_a_flood_of_grants() {
    let (_dir, server, client) = start().await;
    let lease = client.lease_grant(0, 5).await.unwrap().id;
    client.put_with(PutRequest { lease, ..put("session", "") }).await.unwrap();
    // Send ten times as many requests as fit into the two log entries that may be in flight.
    let flooder = client.clone();
    let flood = tokio::spawn(stream::repeat(()).for_each_concurrent(20_480, move |()| {
        let client = flooder.clone();
        async move {
            let _ = client.lease_grant(0, 3600).await;
            tokio::task::yield_now().await;
        }
    }));
    until("the lease's expiry", async || matches!(client.key("session").get().await, Ok(None))).await;
    assert!(!flood.is_finished());
    flood.abort();
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn hundred_thousand_leases_expire_at_once() {
    const LEASES: i64 = 100_000;
    let (_dir, server, client) = start().await;
    let (client, end) = (&client, Instant::now() + Duration::from_secs(25));
    let session = |id| async move {
        // On a machine too slow to meet the common deadline, the last leases expire later.
        client.lease_grant(id, end.saturating_duration_since(Instant::now()).as_secs().max(10) as i64).await.unwrap();
        client.put_with(PutRequest { lease: id, ..put(&format!("s/{id}"), "") }).await.unwrap();
    };
    stream::iter(1..=LEASES).for_each_concurrent(1000, session).await;
    until("the expiry of all leases", async || client.revision() == 1 + 2 * LEASES).await;
    assert_eq!((client.range(range("s/", "s0")).await.unwrap().count, client.leases().await.unwrap().len()), (0, 0));
    server.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn lease_expires_after_three_leader_changes() {
    let mut trio = Cluster::launch(quorate()).await;
    open_session(&trio, 15).await;
    for change in 1..=3 {
        let leader = trio.leader_among(&[0, 1, 2]).await;
        trio[leader].kill();
        let next = trio.leader_among(&[(leader + 1) % 3, (leader + 2) % 3]).await;
        assert!(has_session(&trio, next).await, "the lease expired before leader change {change}");
        trio[leader].spawn();
        until("the member's restart", async || {
            // Keep the lease alive, because a restart may be slow. Stop after the last change, so that the final leader knows the lease
            // only from the log.
            if change < 3 {
                renew(&trio, next).await;
            }
            trio[leader].serves().await
        })
        .await;
    }
    for at in 0..3 {
        until("the lease's expiry", async || !has_session(&trio, at).await).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn paused_and_replaced_leader_revokes_no_lease() {
    const TTL: u64 = 15;
    let trio = Cluster::launch(quorate()).await;
    open_session(&trio, TTL as i64).await;
    let old = trio.leader_among(&[0, 1, 2]).await;
    trio[old].process().signal(Signal::STOP);
    let new = trio.leader_among(&[(old + 1) % 3, (old + 2) % 3]).await;
    let keep_alive_for = async |seconds: u64| {
        for _ in 0..seconds {
            assert_eq!(renew(&trio, new).await, TTL as i64);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    keep_alive_for(TTL + 2).await;
    trio[old].process().signal(Signal::CONT);
    keep_alive_for(3).await;
    assert!(has_session(&trio, old).await);
}
