//! Slow, stalled and full disks.

use std::time::Duration;

use harness::pb::WatchCreateRequest;
use harness::pb::watch_client::WatchClient;
use harness::watch::WatchStream;
use harness::{Cluster, Disk, Probe, eventually, load};
use quorate::proto::v3lockpb::LockRequest;
use quorate::proto::v3lockpb::lock_client::LockClient;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::availability::common::{TIMEOUT, assert_leader_among, assert_serving, builder, write_and_read};

const MB: u64 = 1_000_000;

#[tokio::test]
#[ignore = "slow"]
async fn election_succeeds_with_syncs_of_400_ms() {
    let mut cluster = builder().sync_faults().start().await;
    delay_all_syncs(&cluster, Duration::from_millis(400));
    let (leader, followers) = cluster.roles().await;
    cluster[leader].kill();
    assert_serving(&cluster, &followers).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn leadership_does_not_flap_when_all_disks_are_slow() {
    let cluster = builder().sync_faults().start().await;
    let mut leaders = vec![cluster.roles().await.0];
    delay_all_syncs(&cluster, Duration::from_millis(1200));
    let load = Probe::start(cluster.clients(&cluster.all()), Duration::from_millis(200));
    let end = Instant::now() + Duration::from_secs(25);
    while Instant::now() < end {
        leaders.extend(cluster.current_leader(&cluster.all()).await);
        sleep(Duration::from_millis(200)).await;
    }
    leaders.dedup();
    // The leader may transfer leadership once, before it learns that the other members' disks are just as slow.
    assert!(leaders.len() <= 2, "leadership flaps: {leaders:?}");
    drop(load);
    eventually("all members serve", TIMEOUT, async || write_and_read(&cluster, &cluster.all()).await).await;
}

#[tokio::test]
#[ignore = "needs root for mount namespaces"]
async fn leader_with_a_full_disk_hands_over_and_is_unhealthy() {
    let cluster = builder().volumes().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster[leader].fill_disk();
    // Uses up the space that the leader has preallocated. The majority has room, so no put may be refused for lack of it.
    let put = async || {
        let outcome = cluster[followers[0]].client().put("large", load::megabyte()).await;
        outcome.inspect_err(|status| assert!(!status.message().contains("space exceeded"), "{status}"))
    };
    for _ in 0..100 {
        eventually("a large put", TIMEOUT, &put).await;
    }
    assert_serving(&cluster, &followers).await;
    assert_leader_among(&cluster, &followers).await;
    eventually("/health of the full member is 503", TIMEOUT, async || match cluster[leader].client().health().await {
        Ok(503) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root for mount namespaces"]
async fn follower_with_a_full_disk_ends_its_watches_locks_and_renewals() {
    let cluster = builder().volumes().start().await;
    let (leader, followers) = cluster.roles().await;
    let full = cluster[followers[0]].client();
    let lock = async |member: usize| {
        let lease = cluster[member].client().grant_lease(10 * TIMEOUT).await.unwrap();
        let mut client = LockClient::new(cluster[member].client().channel());
        (lease, tokio::spawn(async move { client.lock(LockRequest { name: "lock".into(), lease }).await }))
    };
    lock(leader).await.1.await.unwrap().unwrap();
    let (lease, waiting) = lock(followers[0]).await;
    let place = format!("lock/{lease:x}");
    eventually("the waiter is queued", TIMEOUT, async || full.get(&place).await?.ok_or(Status::not_found("no key"))).await;
    let mut watch = WatchStream::open(&WatchClient::new(full.channel())).await;
    watch.create(WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() }).await;

    cluster[followers[0]].fill_disk();
    // Uses up the space that the follower has preallocated.
    load::write_megabytes(cluster[leader].client(), 100, TIMEOUT).await;
    watch.until(TIMEOUT, |_| false).await;
    let errors = [
        watch.ended.flatten().expect("the watch ends with an error"),
        timeout(TIMEOUT, waiting).await.expect("the lock call ends").unwrap().unwrap_err(),
        full.renew_lease(lease, TIMEOUT).await.unwrap_err(),
        full.get("watched").await.unwrap_err(),
    ];
    for error in errors {
        // etcd's Go client resumes a watch at another member on this code, unless the text is `etcdserver: no leader`.
        assert_eq!((error.code(), error.message()), (Code::Unavailable, "this member has fallen behind the cluster; use another member"));
    }
    full.get_serializable("watched").await.unwrap();
    assert!(cluster[leader].client().get(&place).await.unwrap().is_some(), "the waiter cannot resume at another member");
}

#[tokio::test]
#[ignore = "slow"]
async fn followers_serve_while_the_leaders_log_disk_stalls() {
    let cluster = builder().sync_faults().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster[leader].syncs().stall(Disk::Log);
    assert_serving(&cluster, &followers).await;
    assert!(cluster[leader].syncs().is_blocked(), "the stall had no effect");
}

#[tokio::test]
#[ignore = "slow"]
async fn followers_serve_while_the_leaders_state_disk_stalls() {
    let cluster = builder().sync_faults().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster[leader].syncs().stall(Disk::State);
    // Fills the leader's write buffers, so that applying entries has to wait for the disk.
    load::write_megabytes(cluster[followers[0]].client(), 60, TIMEOUT).await;
    assert_serving(&cluster, &followers).await;
    assert!(cluster[leader].syncs().is_blocked(), "the stall had no effect");
}

#[tokio::test]
#[ignore = "slow"]
async fn follower_with_a_stalled_state_disk_has_bounded_memory() {
    const WRITTEN_MB: u64 = 400;
    const GROWTH_MAX_MB: u64 = 300;
    let mut cluster = builder().sync_faults().quorate_flag("--value-cache-bytes=16000000").start().await;
    let (leader, followers) = cluster.roles().await;
    let (client, stalled) = (cluster[leader].client().clone(), &mut cluster[followers[0]]);
    let initial = stalled.process().memory().expect("the follower is running");
    stalled.syncs().stall(Disk::State);
    let value = load::megabyte();
    for written in 1..=WRITTEN_MB {
        // Overwrites and compactions keep the live data small.
        let key = format!("large/{}", written % 10);
        let revision = eventually("a put succeeds", TIMEOUT, async || client.put(&key, value.clone()).await).await;
        if written % 25 == 0 {
            let _ = client.compact(revision).await;
        }
        let growth = stalled.process().memory().expect("the follower is running").saturating_sub(initial) / MB;
        assert!(growth < GROWTH_MAX_MB, "the follower's memory grew by {growth} MB after {written} MB of writes");
    }
    assert!(stalled.syncs().is_blocked(), "the stall had no effect");
}

fn delay_all_syncs(cluster: &Cluster, delay: Duration) {
    for member in cluster.all() {
        cluster[member].syncs().delay(delay);
    }
}
