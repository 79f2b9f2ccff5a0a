//! Partial and total partitions.

use std::time::Duration;

use harness::RenewedLease;
use tokio::time::sleep;

use crate::availability::common::{LEASE_TTL, assert_leader_among, assert_lease_alive, assert_serving, builder};

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn leader_that_reaches_one_of_four_followers_is_replaced() {
    let mut cluster = builder().size(5).isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    // The only majority left includes the follower that can still reach the leader.
    let (majority, dead) = (&followers[..3], followers[3]);
    cluster[dead].kill();
    cluster.network().cut(leader, majority[1]);
    cluster.network().cut(leader, majority[2]);
    assert_serving(&cluster, majority).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn leadership_moves_to_the_member_that_reaches_both_others() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster.network().cut(leader, followers[0]);
    assert_leader_among(&cluster, &[followers[1]]).await;
    assert_serving(&cluster, &cluster.all()).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn followers_serve_while_the_leaders_peer_port_is_blocked() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster.network().block_peer_port(leader);
    assert_serving(&cluster, &followers).await;
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn renewed_lease_survives_a_longer_loss_of_quorum() {
    let cluster = builder().isolated().start().await;
    let lease = RenewedLease::grant(cluster.clients(&cluster.all()), LEASE_TTL).await.unwrap();
    let (leader, followers) = cluster.roles().await;
    cluster.network().change_all(|link| link.cut = true);
    sleep(Duration::from_secs(8)).await;
    // A new leader would restart all TTLs anyway. At first only the old leader can open connections, so that it is likely to remain the
    // leader.
    cluster.network().block_peer_port(leader);
    for &follower in &followers {
        cluster.network().change(leader, follower, |link| link.cut = false);
        cluster.network().change(follower, leader, |link| link.cut = false);
    }
    sleep(Duration::from_secs(3)).await;
    cluster.network().heal();
    assert_serving(&cluster, &cluster.all()).await;
    assert_lease_alive(&cluster, &lease).await;
}
