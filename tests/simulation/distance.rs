//! Requests and snapshots at a distant follower. Time is simulated, so the machine's speed does not matter.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::Config;
use quorate::internals::sim::{Cluster, End, NetworkConditions};
use tokio::time::{sleep, timeout};

const ROUND_TRIP: Duration = Duration::from_millis(300);

/// The number of requests that start at even intervals within one round trip.
const REQUESTS: u32 = 6;

/// Starts three members, and returns a follower.
async fn start_follower(cluster: &Arc<Cluster>) -> usize {
    let delay_ms = ROUND_TRIP.as_millis() as u64 / 2;
    cluster.net().set(NetworkConditions { delay_ms: (delay_ms, delay_ms), ..NetworkConditions::default() });
    let mut config = Config::default().without_listeners();
    // A leader renews leases only while its last confirmation is younger than half of this.
    config.election_timeout_ms = 3000;
    config.snapshot_catchup_entries = 0;
    cluster.add_founders(3, &config);
    (0..3).for_each(|member| cluster.start(member));
    // Long enough for an election, and for the members to measure their round trips.
    sleep(Duration::from_secs(30)).await;
    (cluster.leader().expect("a leader") + 1) % 3
}

#[test]
fn overlapping_renewals_take_one_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    quorate::internals::sim::run(1, None, dir.path(), |cluster| async move {
        let follower = start_follower(&cluster).await;
        let id = cluster.at(follower, |client| async move { client.lease_grant(0, 60).await }).await.unwrap().unwrap().id;
        let renew = async |position: u32| {
            sleep(ROUND_TRIP * position / REQUESTS).await;
            timeout(ROUND_TRIP * 5 / 4, cluster.at(follower, move |client| async move { client.lease_keep_alive(id).await })).await
        };
        for (position, outcome) in join_all((0..REQUESTS).map(renew)).await.into_iter().enumerate() {
            assert!(matches!(outcome, Ok(Some(Ok(60)))), "renewal {position}: {outcome:?}");
        }
    });
}

#[test]
fn snapshot_takes_fewer_round_trips_than_it_has_chunks() {
    const CHUNKS: u32 = 80;
    let dir = tempfile::tempdir().unwrap();
    quorate::internals::sim::run(1, None, dir.path(), |cluster| async move {
        let follower = start_follower(&cluster).await;
        let leader = cluster.leader().unwrap();
        cluster.end(follower, End::Killed);
        for key in 0..CHUNKS {
            cluster
                .at(leader, move |client| async move { client.key(key.to_string()).put(vec![0; 512 << 10]).await })
                .await
                .unwrap()
                .unwrap();
        }
        // The log is purged meanwhile.
        sleep(Duration::from_secs(30)).await;
        cluster.start(follower);
        let began = cluster.now();
        while !matches!(cluster.at(follower, |client| async move { client.key("0").get().await }).await, Some(Ok(_))) {
            sleep(ROUND_TRIP / 10).await;
        }
        assert!(cluster.net().calls().into_iter().any(|(method, calls)| method == "PutSnapshot" && calls >= u64::from(CHUNKS)));
        assert!(cluster.now() - began < ROUND_TRIP * CHUNKS / 3, "{:?}", cluster.now() - began);
    });
}
