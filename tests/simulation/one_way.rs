//! Leaders that call all their followers, but that some followers cannot call. This takes a firewall and a member without streams.

use std::sync::Arc;
use std::time::Duration;

use quorate::Config;
use quorate::internals::sim::{Cluster, DiskFault, End, HostNetwork, NetworkConditions};
use tokio::time::sleep;

/// The member without streams.
const UNARY: usize = 2;

/// Long enough for an election or a handover, and for every member to ping its peers.
const SETTLE: Duration = Duration::from_secs(20);

async fn start(cluster: &Arc<Cluster>, members: usize, leader: usize, config: Config) {
    cluster.add_founders(members, &config.without_listeners());
    cluster.net().set_host(UNARY, HostNetwork { is_unary_only: true, ..HostNetwork::default() });
    (0..members).for_each(|member| cluster.start(member));
    sleep(SETTLE).await;
    cluster.move_leader(cluster.leader().expect("a leader"), cluster.id(leader).unwrap()).await.unwrap().unwrap();

    // The handover returns before every member has the new leader's first entry, and a member without it cannot be elected.
    for member in 0..members {
        assert!(put(cluster, member).await, "member {member}");
    }
    sleep(Duration::from_secs(1)).await;
}

fn block_inbound(cluster: &Cluster, member: usize) {
    cluster.net().set_host(member, HostNetwork { is_inbound_blocked: true, ..cluster.net().host(member) });
}

async fn put(cluster: &Cluster, member: usize) -> bool {
    matches!(cluster.at(member, |client| async move { client.key("key").put("value").await }).await, Some(Ok(_)))
}

async fn assert_keeps_leading(cluster: &Cluster, member: usize) {
    for second in 0..60 {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(cluster.leader(), Some(member), "after {second} s");
    }
}

#[test]
fn leader_hands_over_to_a_member_that_all_can_call() {
    let dir = tempfile::tempdir().unwrap();
    quorate::internals::sim::run(1, None, dir.path(), |cluster| async move {
        start(&cluster, 3, 0, Config::default()).await;
        // An idle member without streams is no reason to hand over.
        assert_keeps_leading(&cluster, 0).await;
        block_inbound(&cluster, 0);
        sleep(SETTLE).await;
        for member in 0..3 {
            assert!(put(&cluster, member).await, "member {member}");
        }
        assert_keeps_leading(&cluster, 1).await;
    });
}

#[test]
fn member_that_none_can_call_is_not_elected_again() {
    for seed in 1..=4 {
        let dir = tempfile::tempdir().unwrap();
        quorate::internals::sim::run(seed, None, dir.path(), |cluster| async move {
            start(&cluster, 5, UNARY, Config::default()).await;
            // The leader has every advantage in an election: the fastest disk, the fastest links and the longest log.
            cluster.end(1, End::Killed);
            let (others, distant) = ([0, 3, 4], NetworkConditions { delay_ms: (150, 150), ..NetworkConditions::default() });
            for member in others {
                cluster.set_disk_fault(member, DiskFault::Slow(400));
                others.into_iter().for_each(|other| cluster.net().set_link(member, other, distant.clone()));
            }
            let writer = cluster.clone();
            let writing = tokio::spawn(async move {
                loop {
                    put(&writer, UNARY).await;
                    sleep(Duration::from_millis(10)).await;
                }
            });
            sleep(SETTLE).await;
            block_inbound(&cluster, UNARY);
            sleep(SETTLE).await;
            for member in others {
                assert!(put(&cluster, member).await, "seed {seed}, member {member}");
            }
            assert_keeps_leading(&cluster, cluster.leader().expect("a leader")).await;
            writing.abort();
        });
    }
}

#[test]
fn member_that_none_can_call_leads_if_no_other_can() {
    for pre_vote in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        quorate::internals::sim::run(1, None, dir.path(), |cluster| async move {
            let mut config = Config::default();
            config.pre_vote = pre_vote;
            start(&cluster, 3, 0, config).await;
            block_inbound(&cluster, UNARY);
            sleep(SETTLE).await;
            cluster.end(0, End::Killed);
            sleep(SETTLE).await;
            assert!(put(&cluster, UNARY).await, "pre-vote: {pre_vote}");
            assert_keeps_leading(&cluster, UNARY).await;
        });
    }
}
