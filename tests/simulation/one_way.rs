//! A follower without streams receives the leader's calls, but cannot call the leader.

use std::sync::Arc;
use std::time::Duration;

use quorate::Config;
use quorate::sim::{Cluster, HostNetwork};
use tokio::time::sleep;

/// The member without streams.
const UNARY: usize = 2;

/// Long enough for an election or a handover, and for every member to ping its peers.
const SETTLE: Duration = Duration::from_secs(15);

/// Starts three members, of which member 0 leads.
async fn start(cluster: &Arc<Cluster>) {
    cluster.add_founders(3, &Config::default().without_listeners());
    cluster.net().set_host(UNARY, HostNetwork { is_unary_only: true, ..HostNetwork::default() });
    (0..3).for_each(|member| cluster.start(member));
    sleep(SETTLE).await;
    cluster.move_leader(cluster.leader().expect("a leader"), cluster.id(0).unwrap()).await.unwrap().unwrap();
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
    quorate::sim::run(1, None, dir.path(), |cluster| async move {
        start(&cluster).await;
        // An idle member without streams is no reason to hand over.
        assert_keeps_leading(&cluster, 0).await;
        cluster.net().set_host(0, HostNetwork { is_inbound_blocked: true, ..HostNetwork::default() });
        sleep(SETTLE).await;
        for member in 0..3 {
            let outcome = cluster.at(member, |client| async move { client.put("key", "value").await }).await;
            assert!(matches!(outcome, Some(Ok(_))), "member {member}: {outcome:?}");
        }
        assert_keeps_leading(&cluster, 1).await;
    });
}
