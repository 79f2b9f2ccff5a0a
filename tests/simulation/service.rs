//! Members that are of no use to their clients, and past faults that must not slow a failover. Time is simulated, so the limits are exact.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use quorate::client::WatchMessage;
use quorate::internals::sim::{Cluster, DiskFault, End, NetworkConditions};
use quorate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use quorate::{ApplyError, Config, Error, ErrorKind};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::faults::{self, PACKET_BYTES};
use crate::requests::LARGE_BYTES;

const SECOND: Duration = Duration::from_secs(1);

/// Runs a scenario on three members with a few seeds. It gets the leader and the followers.
fn with_three<F: Future<Output = ()>>(scenario: impl Fn(Arc<Cluster>, usize, [usize; 2]) -> F) {
    for seed in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        quorate::internals::sim::run(seed, None, dir.path(), async |cluster: Arc<Cluster>| {
            cluster.add_founders(3, &Config::default().without_listeners());
            (0..3).for_each(|member| cluster.start(member));
            sleep(10 * SECOND).await;
            let leader = cluster.leader().expect("a leader");
            scenario(cluster, leader, [(leader + 1) % 3, (leader + 2) % 3]).await;
        });
    }
}

async fn put(cluster: &Cluster, member: usize, key: &'static str, bytes: usize) -> bool {
    matches!(cluster.at(member, move |client| async move { client.key(key).put(vec![0; bytes]).await }).await, Some(Ok(_)))
}

/// Starts a put every 50 ms, and returns the time until one succeeds.
async fn time_to_put(cluster: &Arc<Cluster>, member: usize, bytes: usize) -> Duration {
    let began = cluster.now();
    let mut puts = tokio::task::JoinSet::new();
    while cluster.now() - began < 30 * SECOND {
        let writer = cluster.clone();
        puts.spawn(async move { put(&writer, member, "key", bytes).await });
        sleep(SECOND / 20).await;
        if std::iter::from_fn(|| puts.try_join_next()).any(|put| put.unwrap()) {
            break;
        }
    }
    cluster.now() - began
}

/// The first message of a watch on the key "watched".
fn first_event(cluster: &Arc<Cluster>, member: usize) -> JoinHandle<quorate::Result<Option<WatchMessage>>> {
    let cluster = cluster.clone();
    let request = WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() };
    tokio::spawn(
        async move { cluster.at(member, |client| async move { client.watch(request)?.next().await }).await.expect("the member runs") },
    )
}

/// Uses up the space that the logs on full disks have preallocated.
async fn fill(cluster: &Cluster, member: usize) {
    for _ in 0..20 {
        put(cluster, member, "filler", 48 << 10).await;
    }
}

#[test]
fn follower_that_is_behind_sheds_its_clients_until_it_has_caught_up() {
    with_three(async |cluster, leader, [full, _]| {
        let lease = cluster.at(full, |client| async move { client.lease_grant(0, 600).await }).await.unwrap().unwrap().id;
        let renew = async || cluster.at(full, move |client| async move { client.lease_keep_alive(lease).await }).await.unwrap();
        let read = async |serializable| {
            let request = RangeRequest { key: "key".into(), serializable, ..RangeRequest::default() };
            cluster.at(full, |client| async move { client.range(request).await }).await.unwrap()
        };
        let watch = first_event(&cluster, full);
        cluster.set_disk_fault(full, DiskFault::Full);
        fill(&cluster, leader).await;
        let ended = timeout(9 * SECOND, watch).await.expect("the watch ends").unwrap();
        assert_eq!(ended.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(first_event(&cluster, full).await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(renew().await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(read(false).await.unwrap_err().kind(), ErrorKind::Unavailable);
        read(true).await.unwrap();

        cluster.set_disk_fault(full, DiskFault::None);
        sleep(10 * SECOND).await;
        assert_eq!(cluster.health(full).await, Some(Ok(())));
        renew().await.unwrap();
        let watch = first_event(&cluster, full);
        sleep(SECOND).await;
        assert!(put(&cluster, leader, "watched", 1).await);
        assert!(matches!(watch.await.unwrap(), Ok(Some(WatchMessage::Events(_)))));
    });
}

#[test]
fn streams_stay_when_all_disks_are_full() {
    with_three(async |cluster, leader, _| {
        let watches = [0, 1, 2].map(|member| first_event(&cluster, member));
        (0..3).for_each(|member| cluster.set_disk_fault(member, DiskFault::Full));
        fill(&cluster, leader).await;
        sleep(60 * SECOND).await;
        for (member, watch) in watches.iter().enumerate() {
            assert_eq!(cluster.health(member).await, Some(Err("UNFIT disk_full".into())));
            assert!(!watch.is_finished(), "member {member}");
        }
    });
}

#[test]
fn leader_that_large_requests_do_not_reach_hands_over() {
    with_three(async |cluster, leader, [follower, _]| {
        faults::drop_large_packets(&cluster, leader, 0..3);
        let outage = time_to_put(&cluster, follower, LARGE_BYTES).await;
        assert!(outage < 4 * SECOND, "{outage:?}");
        assert_ne!(cluster.leader(), Some(leader));
    });
}

/// Another leader does not help if the fault lies with the follower, or with all links.
#[test]
fn useless_handovers_become_rare_and_health_names_the_cause() {
    for is_everywhere in [false, true] {
        let (checks, failed_checks) = (Cell::new(0), Cell::new(0));
        with_three(async |cluster, _, [follower, _]| {
            if is_everywhere {
                cluster.net().set(NetworkConditions { packet_bytes_max: PACKET_BYTES, ..NetworkConditions::default() });
            } else {
                faults::drop_large_packets(&cluster, follower, 0..3);
            }
            let writer = cluster.clone();
            tokio::spawn(async move {
                loop {
                    put(&writer, follower, "key", LARGE_BYTES).await;
                    sleep(SECOND / 10).await;
                }
            });
            let mut leaders = Vec::new();
            let mut handed_over = 0;
            for second in 0..300 {
                sleep(SECOND).await;
                if let Some(leader) = cluster.leader().filter(|leader| leaders.last() != Some(leader)) {
                    leaders.push(leader);
                    handed_over = second;
                }
                let health = cluster.health(follower).await;
                // Under each new leader, a large request has to go unanswered again first.
                let is_on_trial = second < handed_over + 10 && health == Some(Ok(()));
                let names_the_cause = health == Some(Err("UNFIT requests_failing".into()));
                assert!(
                    is_on_trial || names_the_cause,
                    "everywhere: {is_everywhere}, at {second} s, led since {handed_over} s: {health:?}"
                );
                checks.set(checks.get() + 1);
                failed_checks.set(failed_checks.get() + usize::from(names_the_cause));
            }
            assert!(leaders.len() <= 12, "everywhere: {is_everywhere}, {leaders:?}");
        });
        assert!(6 * failed_checks.get() >= 5 * checks.get(), "everywhere: {is_everywhere}, {failed_checks:?} of {checks:?}");
    }
}

#[test]
fn short_partition_of_a_busy_follower_causes_no_handover() {
    with_three(async |cluster, leader, [follower, other]| {
        let writer = cluster.clone();
        tokio::spawn(async move {
            loop {
                time_to_put(&writer, follower, 1).await;
            }
        });
        for millis in [500, 1500, 3000, 6000] {
            for peer in [leader, other] {
                faults::cut_both_ways(&cluster, follower, peer);
            }
            sleep(Duration::from_millis(millis)).await;
            cluster.net().heal();
            sleep(10 * SECOND).await;
            assert_eq!(cluster.leader(), Some(leader), "after {millis} ms");
        }
    });
}

#[test]
fn new_leader_transfers_to_a_member_that_has_not_answered_yet() {
    with_three(async |cluster, leader, [near, far]| {
        cluster.net().set_link(far, near, NetworkConditions { delay_ms: (200, 200), ..NetworkConditions::default() });
        let target = cluster.id(far).unwrap();
        cluster.move_leader(leader, cluster.id(near).unwrap()).await.unwrap().unwrap();
        // The new leader counts as one once the old one's first reply has arrived.
        sleep(Duration::from_millis(20)).await;
        // Unlike a client's request, the member's own transfer does not wait for its target.
        let refused = cluster.move_leader(near, target).await.unwrap();
        assert!(matches!(refused, Err(Error::Apply(ApplyError::TimeoutLeaderTransfer))), "{refused:?}");
        cluster.at(near, move |client| async move { client.move_leader(target).await }).await.unwrap().unwrap();
        sleep(SECOND).await;
        assert_eq!(cluster.leader(), Some(far));
    });
}

#[test]
fn idle_connections_that_were_dropped_do_not_delay_a_failover() {
    with_three(async |cluster, leader, [follower, _]| {
        for _ in 0..3 {
            cluster.net().drop_connections(follower);
            sleep(10 * SECOND).await;
        }
        let leader = cluster.leader().unwrap_or(leader);
        cluster.end(leader, End::Killed);
        let outage = time_to_put(&cluster, (leader + 1) % 3, 1).await;
        assert!(outage < SECOND / 2, "{outage:?}");
    });
}

#[test]
fn past_disk_stall_does_not_delay_a_failover() {
    for (end, limit) in [(End::Killed, SECOND), (End::PowerLoss, 2 * SECOND)] {
        with_three(async |cluster, leader, _| {
            (0..3).for_each(|member| cluster.set_disk_fault(member, DiskFault::LogStalled));
            let _ = timeout(6 * SECOND, put(&cluster, leader, "key", 1)).await;
            (0..3).for_each(|member| cluster.set_disk_fault(member, DiskFault::None));
            sleep(3 * SECOND).await;
            let leader = cluster.leader().expect("a leader");
            cluster.end(leader, end);
            let outage = time_to_put(&cluster, (leader + 1) % 3, 1).await;
            assert!(outage < limit, "{end:?}: {outage:?}");
        });
    }
}
