//! The liveness phase: a healthy majority must serve while the faults of all other members last.
//!
//! Faults are injected anywhere. Then a majority is picked, and only the faults among its members are healed. The majority is left with
//! conditions that the default settings tolerate, such as long round trips and slow syncs. Writes, reads, watches, renewals and locks must
//! then succeed at each of its members within [`RECOVERY`], and keep succeeding. Finally `outsiders.rs` checks the other members.
//!
//! In some runs the faults strike in the middle of an operator's action; see `operations.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate::Config;
use quorate::internals::sim::{Cluster, DiskFault, End, Fault, HostNetwork, NetworkConditions};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::faults::{self, cut_both_ways};
use crate::load::{self, Record};
use crate::requests::Requests;
use crate::{operations, outsiders};

/// The time limit for each round of requests. It allows for two elections with slow syncs over long round trips, and a request that times
/// out.
const RECOVERY: Duration = Duration::from_secs(30);

/// The number of rounds of requests. The later rounds show that the majority keeps serving.
const ROUNDS: usize = 3;

/// Timeout of one request, after which the client retries.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// The number of large puts in each round while a disk is full. All rounds together use up the space that the member's log has
/// preallocated.
const FILLERS: usize = 4;
const FILLER_BYTES: usize = 48 << 10;

/// Runs the liveness phase. The seed picks the faults outside the majority and the conditions within it; with an `aim`, they are chosen to
/// reveal that bug.
pub async fn check(record: &Arc<Record>, config: &Config, rng: &mut StdRng, aim: Option<Fault>) {
    let began = record.cluster.now();
    let operation = match rng.random_range(0..10).max(if aim.is_some() { 3 } else { 0 }) {
        0 | 1 => operations::replace_member(record, config, rng).await.map(Operation::Replacement),
        2 => operations::roll_back_followers(record, rng).await.map(Operation::Rollback),
        _ => None,
    };
    let operation = operation.unwrap_or(Operation::None);
    if let Some(majority) = pick_majority(&record.cluster, &operation, rng, aim) {
        check_majority(record, &majority, &operation, rng, aim).await;
    }
    record.record_fault(began);
}

/// The action during which the faults strike.
enum Operation {
    None,
    /// With the voters that the member list shows. Any majority of them must serve.
    Replacement(BTreeSet<u64>),
    /// With the leader, which is restarted, and has to be part of the majority.
    Rollback(usize),
}

async fn check_majority(record: &Arc<Record>, majority: &BTreeSet<usize>, operation: &Operation, rng: &mut StdRng, aim: Option<Fault>) {
    let cluster = &record.cluster;
    if let Operation::Rollback(leader) = operation {
        cluster.end(*leader, End::Killed);
    }
    let fills = match aim {
        Some(aim) => inject_aimed(cluster, majority, aim),
        None => inject_random(cluster, majority, rng),
    };
    // For `LateRepliesDropped`, skip the pause: the election must run under the slow conditions that `heal_majority` sets.
    if aim != Some(Fault::LateRepliesDropped) {
        sleep(Duration::from_millis(rng.random_range(0..3000))).await;
    }
    heal_majority(cluster, majority, operation, rng, aim);
    cluster.note(&format!("the faults among {majority:?} are healed; all others last"));
    let mut is_serving = false;
    for round in 0..ROUNDS {
        let started = cluster.now();
        let served = serving_members(record, majority, fills, round).await;
        is_serving = majority.is_subset(&served);
        if !is_serving && !is_excused(record, majority, operation, &served) {
            record.blame(format!(
                "liveness: of the healthy majority {majority:?}, only {served:?} served within {RECOVERY:?} in round {round}"
            ));
            break;
        }
        record.count("liveness rounds", 1);
        record.count("liveness rounds of more than 10 s", usize::from(cluster.now() - started > Duration::from_secs(10)));
    }
    if is_serving {
        // One missed event must be enough for these checks.
        record.resting(outsiders::check(record, majority)).await;
    }
}

impl Operation {
    /// The sets of voters of which a majority must be healthy.
    fn voter_sets(&self, cluster: &Cluster, members: impl IntoIterator<Item = usize>) -> BTreeSet<BTreeSet<u64>> {
        if let Operation::Replacement(listed) = self { [listed.clone()].into() } else { voter_sets(cluster, members) }
    }
}

/// Every voter set in the logs of these members.
fn voter_sets(cluster: &Cluster, members: impl IntoIterator<Item = usize>) -> BTreeSet<BTreeSet<u64>> {
    members.into_iter().filter_map(|member| cluster.voter_sets(member)).flat_map(|(sets, _)| sets).collect()
}

fn is_quorum(cluster: &Cluster, members: &BTreeSet<usize>, sets: &BTreeSet<BTreeSet<u64>>) -> bool {
    let ids: BTreeSet<u64> = members.iter().filter_map(|member| cluster.id(*member)).collect();
    !sets.is_empty() && sets.iter().all(|voters| 2 * voters.intersection(&ids).count() > voters.len())
}

/// Picks a minimal quorum of voters. The leader is left out more often than not, unless the `aim` needs the leader. Returns `None` if
/// the running members that vote in every known voter set do not form a quorum.
fn pick_majority(cluster: &Cluster, operation: &Operation, rng: &mut StdRng, aim: Option<Fault>) -> Option<BTreeSet<usize>> {
    let sets = operation.voter_sets(cluster, 0..cluster.slot_count());
    let votes =
        |member: &usize| cluster.is_running(*member) && sets.iter().all(|set| cluster.id(*member).is_some_and(|id| set.contains(&id)));
    let mut voters: Vec<usize> = (0..cluster.slot_count()).filter(votes).collect();
    voters.shuffle(rng);
    if let Operation::Rollback(leader) = operation {
        voters.sort_by_key(|member| member != leader);
    } else if aim.is_some() || rng.random_ratio(2, 3) {
        voters.sort_by_key(|member| Some(*member) == cluster.leader());
    }
    (1..=voters.len()).map(|len| voters[..len].iter().copied().collect()).find(|members| is_quorum(cluster, members, &sets))
}

/// Injects some faults, most of them outside the majority. Returns whether a disk is full.
fn inject_random(cluster: &Cluster, majority: &BTreeSet<usize>, rng: &mut StdRng) -> bool {
    let (net, all, mut fills) = (cluster.net(), cluster.slot_count(), false);
    for member in 0..all {
        let faults = if majority.contains(&member) { usize::from(rng.random_ratio(1, 4)) } else { rng.random_range(1..3) };
        for _ in 0..faults {
            let (kind, some): (u32, Vec<usize>) =
                (rng.random_range(0..18), (0..all).filter(|other| *other != member && rng.random()).collect());
            cluster.note(&format!("lasting fault {kind} at member {member}, with {some:?}"));
            match kind {
                0 => cluster.end(member, End::Killed),
                1 => cluster.end(member, End::PowerLoss),
                2 => cluster.pause(member),
                3 => (0..all).for_each(|other| cut_both_ways(cluster, member, other)),
                4 | 5 => some.into_iter().for_each(|other| cut_both_ways(cluster, member, other)),
                6 => some.into_iter().for_each(|other| net.cut(member, other)),
                7 => some.into_iter().for_each(|other| net.cut(other, member)),
                8 => {
                    let delay_ms = rng.random_range(100..2000);
                    let slow = NetworkConditions { delay_ms: (delay_ms, delay_ms), bytes_per_ms: 500, ..NetworkConditions::default() };
                    (0..all).for_each(|other| net.set_link(member, other, slow.clone()));
                }
                9 => net.set_host(member, HostNetwork { is_inbound_blocked: true, ..net.host(member) }),
                10 => cluster.set_disk_fault(member, DiskFault::Slow(rng.random_range(200..5000))),
                11 => cluster.set_disk_fault(member, DiskFault::LogStalled),
                12 => cluster.set_disk_fault(member, DiskFault::StateStalled),
                13 => net.drop_connections(member),
                // A member without streams cannot tell the leader that its requests fail.
                14 | 15 if !faults::has_streams(cluster) => {}
                14 => faults::drop_large_packets(cluster, member, 0..all),
                15 => faults::drop_large_packets(cluster, member, some),
                // A member does not start on a full disk.
                _ if cluster.voter_sets(member).is_none() => {}
                _ => {
                    cluster.set_disk_fault(member, DiskFault::Full);
                    fills = true;
                }
            }
        }
    }
    fills
}

/// Injects the fault that a built-in bug cannot cope with. Returns whether a disk is full.
fn inject_aimed(cluster: &Cluster, majority: &BTreeSet<usize>, aim: Fault) -> bool {
    let Some(leader) = cluster.leader() else { return false };
    match aim {
        // The leader reaches one follower, which the majority needs because the fifth member is down.
        Fault::NoCheckQuorum => {
            (0..cluster.slot_count())
                .filter(|other| Some(other) != majority.first())
                .for_each(|other| cut_both_ways(cluster, leader, other));
            let outsiders = (0..cluster.slot_count()).filter(|other| *other != leader && !majority.contains(other));
            outsiders.for_each(|other| cluster.end(other, End::Killed));
        }
        Fault::NoHandoverOnFullDisk => cluster.set_disk_fault(leader, DiskFault::Full),
        _ => cluster.end(leader, End::Killed),
    }
    aim == Fault::NoHandoverOnFullDisk
}

/// Heals the majority's members and the links between them, and gives them adverse conditions that the defaults must tolerate.
fn heal_majority(cluster: &Arc<Cluster>, majority: &BTreeSet<usize>, operation: &Operation, rng: &mut StdRng, aim: Option<Fault>) {
    let net = cluster.net();
    let (delay_ms, sync_ms) = match aim {
        Some(Fault::LateRepliesDropped) => (150, 400),
        Some(_) => (0, 0),
        None => (*[0, 0, 10, 50, 150].choose(rng).expect("not empty"), *[0, 0, 0, 100, 400].choose(rng).expect("not empty")),
    };
    let bytes_per_ms = *[500, 100_000].choose(rng).expect("not empty");
    // A name that was never resolved cannot be dialed. That applies to the name of a member that has joined, and to any name at a member
    // that starts now.
    // A new member knows no address before it has the log.
    let knows_peers = !matches!(operation, Operation::Replacement(_));
    let has_resolved = knows_peers
        && voter_sets(cluster, 0..cluster.slot_count()).iter().all(|set| set.len() == cluster.slot_count())
        && majority.iter().all(|member| cluster.voter_sets(*member).is_some());
    let (lookups_fail, lookup_ms) = (has_resolved && rng.random_ratio(1, 4), *[0, 0, 500].choose(rng).expect("not empty"));
    let has_streams = majority.iter().all(|member| !net.host(*member).is_unary_only);
    let behind_firewall = majority.first().filter(|_| has_streams && knows_peers && rng.random_ratio(1, 6));
    for &member in majority {
        for &other in majority {
            net.set_link(
                member,
                other,
                NetworkConditions { delay_ms: (delay_ms, delay_ms + 2), bytes_per_ms, ..NetworkConditions::default() },
            );
        }
        let is_inbound_blocked = behind_firewall == Some(&member);
        net.set_host(member, HostNetwork { lookup_ms, lookups_fail, is_inbound_blocked, ..net.host(member) });
        cluster.set_disk_fault(member, DiskFault::Slow(sync_ms));
        cluster.resume(member);
        cluster.start(member);
    }
}

/// Returns the members at which a round of requests succeeds in time. Waits only for the members of the majority.
async fn serving_members(record: &Record, majority: &BTreeSet<usize>, fills: bool, round: usize) -> BTreeSet<usize> {
    let served = std::sync::Mutex::new(BTreeSet::new());
    let serve = async |member: usize| {
        let requests = Requests::new(record, member, REQUEST_LIMIT);
        for _ in 0..if fills && majority.first() == Some(&member) { FILLERS } else { 0 } {
            requests.put(FILLER_BYTES).await;
        }
        requests.one_of_each().await;
        // In the last round only, because a client that is cut off while it holds the lock would block the later ones.
        if round + 1 == ROUNDS && majority.contains(&member) {
            requests.take_turn().await;
        }
        load::lock(&served).insert(member);
    };
    let until = record.cluster.now() + RECOVERY;
    let _ = timeout(RECOVERY, join_all(majority.iter().map(|member| serve(*member)))).await;
    if record.cluster.now() >= until {
        let others = (0..record.cluster.slot_count()).filter(|member| !majority.contains(member));
        let _ = timeout(RECOVERY / 2, join_all(others.map(serve))).await;
    }
    load::lock(&served).clone()
}

/// Whether members of the majority may fail to serve.
fn is_excused(record: &Record, majority: &BTreeSet<usize>, operation: &Operation, served: &BTreeSet<usize>) -> bool {
    let cluster = &record.cluster;
    let sets = operation.voter_sets(cluster, majority.iter().copied());
    // A membership change whose outcome was unknown has taken effect.
    let is_voter = |member: &usize| cluster.id(*member).is_some_and(|id| sets.iter().all(|set| set.contains(&id)));
    if !is_quorum(cluster, majority, &sets) || !majority.iter().all(|member| is_voter(member) && !cluster.is_removed(*member)) {
        record.count("liveness rounds excused by a membership change", 1);
        return true;
    }
    // With four or more members, two majorities may be healthy while no member reaches both. Without streams, members do not know each
    // other's connectivity.
    let may_differ = sets.iter().any(|set| set.len() > 3) || !faults::has_streams(cluster);
    let has_other_served = may_differ && is_quorum(cluster, served, &sets);
    record.count("liveness rounds served by another majority", usize::from(has_other_served));
    has_other_served
}
