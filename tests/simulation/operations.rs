//! An operator's actions that are still taking effect when the lasting faults of the liveness phase strike.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate::Config;
use quorate::internals::sim::{Cluster, End, NetworkConditions};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::faults::{self, PACKET_BYTES};
use crate::load::{Record, lock};
use crate::requests::{LARGE_BYTES, Requests};

/// The timeout of each step. An operator who runs into it gives up.
const STEP_LIMIT: Duration = Duration::from_secs(10);

/// Long enough for the latest message of a rough network to arrive.
const SETTLE: Duration = Duration::from_millis(4500);

/// Long enough for a slow disk to sync, and for the leader to learn of that.
const SYNC: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calms the network. Returns the leader and its followers, if all listed members are voters that serve.
async fn settle(record: &Record) -> Option<(usize, Vec<usize>)> {
    let cluster = &record.cluster;
    cluster.net().set(NetworkConditions::default());
    record.resting(sleep(SETTLE)).await;
    let leader = cluster.leader()?;
    let listed = faults::members(record, leader).await;
    let ids: BTreeSet<u64> = listed.iter().filter_map(|(_, slot, _)| cluster.id(*slot)).collect();
    for (_, slot, _) in &listed {
        timeout(STEP_LIMIT, Requests::new(record, *slot, STEP_LIMIT).put(0)).await.ok()?;
    }
    let is_settled = cluster.leader() == Some(leader) && ids.len() == listed.len() && cluster.voter_sets(leader) == Some((vec![ids], true));
    is_settled.then(|| (leader, listed.into_iter().map(|(_, slot, _)| slot).filter(|slot| *slot != leader).collect()))
}

/// Brings the cluster to an odd size with a new member, which takes the place of a dead one if necessary. Returns the listed voters as soon
/// as the new member runs, before it has caught up.
pub async fn replace_member(record: &Record, config: &Config, rng: &mut StdRng) -> Option<BTreeSet<u64>> {
    let cluster = &record.cluster;
    let (leader, mut members) = settle(record).await?;
    members.shuffle(rng);
    if members.len() % 2 == 0 {
        let dead = members.pop()?;
        let id = cluster.id(dead)?;
        cluster.end(dead, End::PowerLoss);
        timeout(STEP_LIMIT, cluster.member_remove(leader, id)).await.ok()??.ok()?;
        lock(&record.removed).insert((dead, id));
    }
    members.push(leader);
    let new = cluster.slot_count();
    timeout(STEP_LIMIT, cluster.member_add(leader, new, false)).await.ok()??.ok()?;
    cluster.add_joiner(&members, config);
    cluster.start(new);
    timeout(STEP_LIMIT, until(|| cluster.voter_sets(new).is_some())).await.ok()?;
    record.count("replacements before lasting faults", 1);
    members.into_iter().chain([new]).map(|member| cluster.id(member)).collect()
}

/// Rolls back the directories of some followers, one after the other, and keeps them from catching up. Returns the leader, which may be the
/// only member that still has all entries.
///
/// Only the leader can reveal such a loss, so no other fault is injected until it has.
pub async fn roll_back_followers(record: &Record, rng: &mut StdRng) -> Option<usize> {
    let cluster = &record.cluster;
    let (leader, mut followers) = settle(record).await?;
    if !faults::has_streams(cluster) {
        return None;
    }

    followers.shuffle(rng);
    followers.truncate(rng.random_range(1..=4));
    let images: Vec<_> = followers.iter().map(|follower| cluster.image(*follower)).collect();
    for follower in &followers {
        timeout(STEP_LIMIT, Requests::new(record, *follower, STEP_LIMIT).put(LARGE_BYTES)).await.ok()?;
    }
    // The leader must have received the acknowledgements.
    sleep(SYNC).await;
    for (&follower, image) in followers.iter().zip(&images) {
        if cluster.leader() != Some(leader) {
            break;
        }
        cluster.net().set_link(leader, follower, NetworkConditions { packet_bytes_max: PACKET_BYTES, ..NetworkConditions::default() });
        cluster.end(follower, End::Killed);
        cluster.install(follower, image);
        cluster.start(follower);
        if timeout(STEP_LIMIT, until_loss_is_noticed(cluster, follower)).await.is_err() {
            record.blame(format!("member {follower} did not notice that it was rolled back"));
        }
        record.count("rollbacks before lasting faults", 1);
    }
    // The leader must have synced the entries that its followers have lost.
    sleep(SYNC).await;
    Some(leader)
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn until_loss_is_noticed(cluster: &Arc<Cluster>, member: usize) {
    while !matches!(timeout(POLL_INTERVAL, cluster.health(member)).await, Ok(Some(Err(reason))) if reason.contains("lost_entries")) {
        sleep(POLL_INTERVAL).await;
    }
}
