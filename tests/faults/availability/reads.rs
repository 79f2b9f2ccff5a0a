//! Linearizable reads, which the leader confirms with as few members as a quorum needs.

use crate::availability::common::builder;

/// Enough consecutive requests for the leader to settle on its fastest follower.
const STEADY_REQUESTS: usize = 100;

#[tokio::test]
#[ignore = "slow"]
async fn follower_reads_each_write_of_the_other_members() {
    let cluster = builder().start().await;
    let (leader, followers) = cluster.roles().await;
    for number in 0..STEADY_REQUESTS {
        let value = number.to_string();
        cluster[[leader, followers[0]][number % 2]].client().put("key", value.clone()).await.unwrap();
        assert_eq!(cluster[followers[1]].client().get("key").await.unwrap().unwrap(), value);
    }
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn no_read_at_the_leader_fails_when_either_follower_falls_silent() {
    let cluster = builder().isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    cluster[leader].client().put("key", "value").await.unwrap();
    let read_steadily = async || {
        for _ in 0..STEADY_REQUESTS {
            assert_eq!(cluster[leader].client().get("key").await.unwrap().unwrap(), "value");
        }
    };
    for silent in followers {
        read_steadily().await;
        cluster.all_except(silent).into_iter().for_each(|other| cluster.network().cut(silent, other));
        read_steadily().await;
        cluster.network().heal();
        cluster.wait_until_ready().await;
    }
}

#[tokio::test]
#[ignore = "needs root for network namespaces"]
async fn leader_and_one_follower_of_five_serve_no_reads() {
    let cluster = builder().size(5).isolated().start().await;
    let (leader, followers) = cluster.roles().await;
    let (follower, majority) = (followers[0], &followers[1..]);
    for &other in majority {
        cluster.network().cut(leader, other);
        cluster.network().cut(follower, other);
    }
    let reads = tokio::join!(cluster[leader].client().get("key"), cluster[follower].client().get("key"));
    assert!(reads.0.is_err() && reads.1.is_err(), "{reads:?}");
}
