//! The leader is killed between the two entries of a membership change, in which a joint configuration replaces one set of voters by
//! another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select_all;
use quorate::Config;
use quorate::internals::sim::{Cluster, End, NetworkConditions};

/// Timeout of every wait, in simulated time. Promotions get a longer timeout.
const TIMEOUT: Duration = Duration::from_secs(120);
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(3600);

/// The delay of a message. It is longer than the work that the sender does immediately after sending.
const DELAY_MS: (u64, u64) = (20, 40);

const SEEDS: std::ops::RangeInclusive<u64> = 1..=4;

/// The membership changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    /// One server becomes three. The killed member is the only voter, so nothing can continue before it is back.
    Grow,
    /// One of three servers, which is alive, is replaced. The remaining members complete the change without the killed leader.
    Replace,
    /// One of three servers is dead, so the change needs all other members.
    ReplaceDead,
}

/// The moment at which the leader is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    /// Only the leader's log has the first entry.
    Appended,
    /// Another member's log has the first entry, but the leader does not know that yet.
    Sent,
    /// The first entry is committed, and the leader knows that.
    Committed,
}

async fn until(cluster: &Cluster, description: &str, condition: impl AsyncFn() -> bool) {
    let began = cluster.now();
    while !condition().await {
        assert!(cluster.now() - began < TIMEOUT, "timed out: {description}; {:?}", cluster.lines());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Writes at one member, and retries until that is acknowledged.
async fn put(cluster: &Cluster, member: usize, key: &'static str) {
    until(cluster, key, async || {
        matches!(cluster.at(member, move |client| async move { client.key(key).put("x").await }).await, Some(Ok(_)))
    })
    .await;
}

async fn has(cluster: &Cluster, member: usize, key: &'static str) -> bool {
    matches!(cluster.at(member, move |client| async move { client.key(key).get().await }).await, Some(Ok(Some(_))))
}

/// Waits until each of these members reports exactly these members as voters, in a configuration that is not joint.
async fn until_voting(cluster: &Cluster, members: &[usize]) {
    let wanted = || members.iter().map(|member| cluster.id(*member)).collect::<Option<BTreeSet<u64>>>();
    for &member in members {
        let settled =
            || cluster.voter_sets(member).is_some_and(|(sets, is_committed)| is_committed && Some(sets) == wanted().map(|ids| vec![ids]));
        until(cluster, &format!("member {member} reports {members:?} as voters"), async || settled()).await;
    }
}

async fn play(cluster: Arc<Cluster>, change: Change, when: When) {
    cluster.record_events();
    cluster.supervise_promotions(PROMOTION_TIMEOUT);
    cluster.net().set(NetworkConditions { delay_ms: DELAY_MS, ..NetworkConditions::default() });
    let config = Config::default().without_listeners();
    let founders = if change == Change::Grow { 1 } else { 3 };
    cluster.add_founders(founders, &config);
    (0..founders).for_each(|member| cluster.start(member));
    until(&cluster, "there is a leader", async || cluster.leader().is_some()).await;
    put(&cluster, 0, "before").await;
    until_voting(&cluster, &(0..founders).collect::<Vec<_>>()).await;

    let mut leader = cluster.leader().unwrap();
    let gone = (change != Change::Grow).then(|| (leader + 1) % founders);
    if let (Change::ReplaceDead, Some(gone)) = (change, gone) {
        cluster.end(gone, End::Killed);
    }
    let new: Vec<usize> = if change == Change::Grow { vec![1, 2] } else { vec![3] };
    let replaces = gone.and_then(|gone| cluster.id(gone));
    until(&cluster, "the members are promoted", async || {
        // The change may be refused temporarily, because a dead server must be detected first.
        let Some(leader) = cluster.leader() else { return false };
        let done = cluster.add_servers(leader, &new, replaces, change == Change::Replace).await;
        cluster.note(&format!("{new:?} are added: {done:?}"));
        matches!(done, Some(Ok(())))
    })
    .await;
    for &member in &new {
        let others: Vec<usize> = (0..founders).chain(new.iter().copied()).filter(|other| *other != member).collect();
        assert_eq!(cluster.add_joiner(&others, &config), member);
    }
    new.iter().for_each(|member| cluster.start(*member));

    // Wait until all members are up. The leader may change in the meantime.
    let all: BTreeSet<usize> =
        (0..founders).chain(new.iter().copied()).filter(|member| change != Change::ReplaceDead || Some(*member) != gone).collect();
    until(&cluster, "all are up", async || all.iter().all(|member| cluster.id(*member).is_some() && cluster.voter_sets(*member).is_some()))
        .await;
    let joint = |member: usize| cluster.voter_sets(member).is_some_and(|(sets, _)| sets.len() == 2);
    let seen = async |is_committed: bool, at: &BTreeSet<usize>| {
        let seen = at.iter().map(|member| cluster.until_joint(*member, is_committed).boxed_local());
        let waited = tokio::time::timeout(TIMEOUT, select_all(seen)).await;
        assert!(waited.is_ok(), "{:?}", cluster.lines());
    };
    match when {
        When::Appended => seen(false, &all).await,
        When::Sent => {
            seen(false, &all).await;
            leader = cluster.leader().unwrap();
            seen(false, &all.iter().copied().filter(|member| *member != leader).collect()).await;
        }
        When::Committed => seen(true, &all).await,
    }
    leader = cluster.leader().unwrap();
    let others = || all.iter().filter(|member| **member != leader);
    let logs: Vec<bool> = others().map(|member| joint(*member)).collect();
    let of_leader = cluster.voter_sets(leader).unwrap();
    match when {
        When::Appended => assert!(of_leader.0.len() == 2 && !of_leader.1 && !logs.contains(&true), "{of_leader:?} {logs:?}"),
        When::Sent => assert!(of_leader.0.len() == 2 && !of_leader.1 && logs.contains(&true), "{of_leader:?} {logs:?}"),
        // The leader's own log may have the last entry by then, but no other member's log has it.
        When::Committed => {
            let (sets, is_committed) = &of_leader;
            assert!((sets.len() == 2) == *is_committed && logs.contains(&true), "{of_leader:?} {logs:?}");
        }
    }
    cluster.end(leader, End::Killed);

    let last: Vec<usize> = (0..founders).chain(new.iter().copied()).filter(|member| Some(*member) != gone).collect();
    if change == Change::Replace {
        let left: Vec<usize> = last.iter().copied().filter(|member| *member != leader).collect();
        let settled = |member: usize| cluster.voter_sets(member).is_some_and(|(sets, is_committed)| is_committed && sets.len() == 1);
        let votes = |member: usize| {
            cluster
                .voter_sets(member)
                .is_some_and(|(sets, _)| sets.iter().all(|set| cluster.id(new[0]).is_some_and(|id| set.contains(&id))))
        };
        for member in left {
            until(&cluster, "the remaining members complete the change", async || settled(member) && votes(member)).await;
        }
        put(&cluster, new[0], "meanwhile").await;
    }
    cluster.start(leader);
    if change == Change::ReplaceDead {
        // The removed member restarts, and learns that it was removed.
        cluster.start(gone.unwrap());
    }
    until_voting(&cluster, &last).await;
    if let Some(gone) = gone {
        until(&cluster, "the replaced member knows of its removal", async || cluster.is_removed(gone)).await;
    }
    for &member in &last {
        put(&cluster, member, "after").await;
        assert!(has(&cluster, member, "before").await && (change != Change::Replace || has(&cluster, member, "meanwhile").await));
    }
    assert!(cluster.failures().is_empty(), "{:?}", cluster.failures());
}

/// The next leader completes the change, however far the first entry had been replicated; no member stays in a joint configuration.
#[test]
fn membership_change_survives_the_leaders_death() {
    for change in [Change::Grow, Change::Replace, Change::ReplaceDead] {
        for when in [When::Appended, When::Sent, When::Committed] {
            for seed in SEEDS {
                let dir = tempfile::tempdir().unwrap();
                println!("{change:?}, {when:?}, seed {seed}");
                quorate::internals::sim::run(seed, None, dir.path(), |cluster| play(cluster, change, when));
            }
        }
    }
}

/// The rolled-back member elects itself in the term in which it has grown the cluster, and its new entries get the ids of the lost ones.
#[test]
fn sole_voter_that_was_rolled_back_does_not_follow_its_grown_cluster() {
    let dir = tempfile::tempdir().unwrap();
    quorate::internals::sim::run(1, None, dir.path(), |cluster| async move {
        cluster.supervise_promotions(PROMOTION_TIMEOUT);
        let config = Config::default().without_listeners();
        cluster.add_founders(1, &config);
        cluster.start(0);
        put(&cluster, 0, "before").await;
        cluster.end(0, End::Killed);
        let image = cluster.image(0);
        cluster.start(0);

        until(&cluster, "the members are added", async || matches!(cluster.add_servers(0, &[1, 2], None, false).await, Some(Ok(())))).await;
        for others in [[0, 2], [0, 1]] {
            cluster.start(cluster.add_joiner(&others, &config));
        }
        until_voting(&cluster, &[0, 1, 2]).await;
        cluster.end(0, End::Killed);
        put(&cluster, 1, "grown").await;

        [1, 2].into_iter().for_each(|member| cluster.pause(member));
        cluster.install(0, &image);
        cluster.start(0);
        put(&cluster, 0, "forked").await;
        [1, 2].into_iter().for_each(|member| cluster.resume(member));

        until(&cluster, "the member stops", async || !cluster.is_running(0)).await;
        let [failure] = &cluster.failures()[..] else { panic!("{:?}", cluster.failures()) };
        assert!(failure.contains("may have been rolled back"), "{failure}");
        put(&cluster, 1, "after").await;
        assert!(has(&cluster, 1, "grown").await);
    });
}
