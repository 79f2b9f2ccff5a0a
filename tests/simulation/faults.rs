//! The faults of a simulated cluster. Three random fault sources run concurrently, and the seed also decides which sources are active.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use quorate::internals::sim::{Cluster, End, Fault, HostConditions, NetworkConditions};
use quorate::{ApplyError, Config, Error};
use rand::prelude::*;
use rand::rngs::StdRng;

use crate::load::{Record, lock};

/// The largest relative difference between the rates of two members' clocks.
pub const CLOCK_DRIFT: f64 = 0.02;

/// Time limit for a membership change.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The largest number of members.
const MEMBERS_MAX: usize = 5;

/// The largest packet that passes a link with a wrong MTU.
pub const PACKET_BYTES: usize = 1400;

pub fn cut_both_ways(cluster: &Cluster, a: usize, b: usize) {
    cluster.net().cut(a, b);
    cluster.net().cut(b, a);
}

/// Makes the links between a member and others lose large packets, in both directions.
pub fn drop_large_packets(cluster: &Cluster, member: usize, others: impl IntoIterator<Item = usize>) {
    let conditions = NetworkConditions { packet_bytes_max: PACKET_BYTES, ..NetworkConditions::default() };
    for other in others {
        cluster.net().set_link(member, other, conditions.clone());
        cluster.net().set_link(other, member, conditions.clone());
    }
}

/// Whether all members have streams, and so can tell each other about their condition.
pub fn has_streams(cluster: &Cluster) -> bool {
    (0..cluster.slot_count()).all(|member| !cluster.net().host(member).is_unary_only)
}

/// Random conditions for a member's host.
pub fn host_conditions(rng: &mut StdRng) -> HostConditions {
    let sync_ms = *[(0, 2), (0, 10), (1, 30), (5, 120)].choose_weighted(rng, |(_, most)| 1.0 / *most as f64).expect("not empty");
    HostConditions { rate: 1.0 + rng.random_range(-CLOCK_DRIFT / 2.0..CLOCK_DRIFT / 2.0), sync_ms }
}

/// Random conditions for the network.
pub fn network_conditions(rng: &mut StdRng) -> NetworkConditions {
    match rng.random_range(0..4) {
        0 => NetworkConditions::default(),
        // A connection so slow that entries take longer than the interval between heartbeats.
        1 => NetworkConditions { delay_ms: (1, 20), late: 20, late_ms: 200, broken: 2, bytes_per_ms: 100, ..NetworkConditions::default() },
        2 => NetworkConditions { delay_ms: (0, 60), late: 50, late_ms: 1500, broken: 20, ..NetworkConditions::default() },
        _ => NetworkConditions { delay_ms: (0, 5), late: 10, late_ms: 4000, broken: 60, ..NetworkConditions::default() },
    }
}

/// Picks the leader more often than not, and otherwise a random member.
fn victim(cluster: &Cluster, rng: &mut StdRng) -> usize {
    let leader = cluster.leader().filter(|_| rng.random_ratio(1, 2));
    leader.unwrap_or_else(|| rng.random_range(0..cluster.slot_count()))
}

async fn rest(rng: &mut StdRng, from: u64, to: u64) {
    tokio::time::sleep(Duration::from_millis(rng.random_range(from..to))).await;
}

/// Crashes members, one or all, and pauses them.
pub async fn crashes(record: Arc<Record>, mut rng: StdRng, until: Duration) {
    let cluster = &record.cluster;
    while cluster.now() < until {
        rest(&mut rng, 100, 3000).await;
        let began = cluster.now();
        let member = victim(cluster, &mut rng);
        match rng.random_range(0..100) {
            0..45 => {
                cluster.end(member, if rng.random_ratio(2, 3) { End::PowerLoss } else { End::Killed });
                rest(&mut rng, 1, 3000).await;
                cluster.set_host_conditions(member, host_conditions(&mut rng));
                cluster.start(member);
            }
            45..60 => {
                // Crash all members at the same time, or almost.
                for member in 0..cluster.slot_count() {
                    cluster.end(member, End::PowerLoss);
                    if rng.random_ratio(1, 3) {
                        rest(&mut rng, 1, 30).await;
                    }
                }
                for member in 0..cluster.slot_count() {
                    rest(&mut rng, 1, 1000).await;
                    cluster.start(member);
                }
            }
            _ => {
                cluster.pause(member);
                rest(&mut rng, 50, 4000).await;
                cluster.resume(member);
            }
        }
        record.record_fault(began);
    }
}

/// Cuts the network, and changes its conditions.
pub async fn cuts(record: Arc<Record>, mut rng: StdRng, until: Duration) {
    let cluster = &record.cluster;
    while cluster.now() < until {
        rest(&mut rng, 100, 3000).await;
        let began = cluster.now();
        let (member, all) = (victim(cluster, &mut rng), cluster.slot_count());
        let other = (member + rng.random_range(1..all.max(2))) % all;
        let net = cluster.net();
        let kind = rng.random_range(0..8);
        cluster.note(&format!("the network is cut: {kind}, at {member} and {other}"));
        match kind {
            0 => (0..all).filter(|one| *one != member).for_each(|one| cut_both_ways(cluster, member, one)),
            1 => (0..all).for_each(|one| net.cut(one, member)),
            2 => (0..all).for_each(|one| net.cut(member, one)),
            3 => cut_both_ways(cluster, member, other),
            4 => net.cut(member, other),
            5 => {
                let side: BTreeSet<usize> = (0..all).filter(|_| rng.random_ratio(1, 2)).collect();
                for (a, b) in (0..all).flat_map(|a| (0..all).map(move |b| (a, b))) {
                    if side.contains(&a) != side.contains(&b) {
                        net.cut(a, b);
                    }
                }
            }
            6 => {
                net.drop_connections(member);
                // The members notice it only after some seconds.
                record.is_rough.store(true, SeqCst);
            }
            _ => {
                net.set(network_conditions(&mut rng));
                record.is_rough.store(true, SeqCst);
            }
        }
        rest(&mut rng, 50, 4000).await;
        net.heal();
        cluster.note("the network is whole");
        record.record_fault(began);
    }
}

/// Whether a built-in bug stops a healthy majority, without causing incorrect responses.
pub fn concerns_liveness(fault: Fault) -> bool {
    matches!(fault, Fault::NoCheckQuorum | Fault::NoHandoverOnFullDisk | Fault::LateRepliesDropped)
}

/// Whether the random faults reveal a built-in bug often enough, so that none need be aimed at it.
pub fn needs_no_aim(fault: Fault) -> bool {
    matches!(fault, Fault::HiddenVoters | Fault::NoShedding | Fault::OutcomesIgnored)
}

/// Repeats the faults that reveal a built-in bug, so that a few seeds are enough.
pub async fn aimed(cluster: Arc<Cluster>, fault: Fault, mut rng: StdRng, until: Duration) {
    while cluster.now() < until {
        rest(&mut rng, 300, 1500).await;
        let Some(leader) = cluster.leader() else { continue };
        match fault {
            // Every member forgets its latest commit index, and entries that were synced on at most one disk are lost.
            Fault::EarlyReads | Fault::EarlyAcknowledgement => {
                (0..cluster.slot_count()).for_each(|member| cluster.end(member, End::PowerLoss));
                (0..cluster.slot_count()).for_each(|member| cluster.start(member));
                rest(&mut rng, 2000, 3000).await;
            }
            // The leader is paused during an election, and has requests to answer when it resumes.
            Fault::UnconfirmedReads | Fault::UnsureRenewals => {
                cluster.pause(leader);
                rest(&mut rng, 2000, 4000).await;
                cluster.resume(leader);
            }
            // The liveness phase or another scenario injects the faults for the other bugs.
            _ => {}
        }
    }
}

/// Changes the membership, transfers the leadership, compacts.
pub async fn changes(record: Arc<Record>, config: Config, mut rng: StdRng, until: Duration, members: bool) {
    let cluster = record.cluster.clone();
    while cluster.now() < until {
        rest(&mut rng, 100, 3000).await;
        match rng.random_range(0..100) {
            0..40 => {
                // Compact only revisions that every witness has received.
                let revision = record.first_undelivered() - 1 - rng.random_range(0..20);
                if revision > 1 {
                    let at = rng.random_range(0..cluster.slot_count());
                    let done = record.ask(at, TIMEOUT, move |client| async move { client.compact(revision).await }).await;
                    cluster.note(&format!("compacted to {revision}: {}", matches!(done, Some(Ok(_)))));
                    record.count("compactions", usize::from(matches!(done, Some(Ok(_)))));
                }
            }
            40..60 => {
                let Some(leader) = cluster.leader() else { continue };
                let Some(to) = cluster.id(rng.random_range(0..cluster.slot_count())) else { continue };
                let began = cluster.now();
                let moved = tokio::time::timeout(TIMEOUT, cluster.move_leader(leader, to)).await;
                record.record_fault(began);
                let has_moved = matches!(moved, Ok(Some(Ok(()))));
                cluster.note(&format!("the lead moves from {leader} to {to:x}: {has_moved}"));
                record.count("moves of the lead", usize::from(has_moved && cluster.id(leader) != Some(to)));
            }
            60..100 if members => {
                let began = cluster.now();
                if rng.random() {
                    add(&record, &config, &mut rng).await;
                } else {
                    remove(&record, &mut rng).await;
                }
                record.record_fault(began);
            }
            _ => {}
        }
    }
}

/// The member list according to member `at`: each member's id, its index, and whether it is a learner.
pub async fn members(record: &Record, at: usize) -> Vec<(u64, usize, bool)> {
    let listed = record.ask(at, TIMEOUT, |client| async move { client.last_members() }).await.unwrap_or_default();
    let slot = |urls: &[String]| (0..=record.cluster.slot_count()).find(|slot| urls.contains(&Cluster::peer_url(*slot)));
    listed.iter().filter_map(|member| Some((member.id, slot(&member.peer_urls)?, member.is_learner))).collect()
}

async fn add(record: &Arc<Record>, config: &Config, rng: &mut StdRng) {
    let cluster = &record.cluster;
    let (at, member, learner) = (rng.random_range(0..cluster.slot_count()), cluster.slot_count(), rng.random_ratio(1, 2));
    if members(record, at).await.len() >= MEMBERS_MAX {
        return;
    }
    let added = tokio::time::timeout(TIMEOUT, cluster.member_add(at, member, learner)).await;
    cluster.note(&format!("member {member} is added at {at}, learner {learner}: {added:?}"));
    let Ok(Some(Ok(id))) = added else { return };
    let others: Vec<usize> = members(record, at).await.into_iter().map(|(_, slot, _)| slot).filter(|slot| *slot != member).collect();
    if others.is_empty() {
        return;
    }
    cluster.add_joiner(&others, config);
    cluster.set_host_conditions(member, host_conditions(rng));
    cluster.start(member);
    if !learner {
        return;
    }
    for _ in 0..20 {
        rest(rng, 100, 1000).await;
        let at = rng.random_range(0..cluster.slot_count());
        let promoted = tokio::time::timeout(TIMEOUT, cluster.member_promote(at, id)).await;
        cluster.note(&format!("member {member} is promoted at {at}: {promoted:?}"));
        record.count("promotions", usize::from(matches!(promoted, Ok(Some(Ok(()))))));
        if matches!(promoted, Ok(Some(Ok(()) | Err(Error::Apply(ApplyError::MemberNotLearner | ApplyError::MemberNotFound))))) {
            return;
        }
    }
}

async fn remove(record: &Arc<Record>, rng: &mut StdRng) {
    let cluster = &record.cluster;
    let at = rng.random_range(0..cluster.slot_count());
    let listed = members(record, at).await;
    let Some(&(id, slot, _)) = listed.choose(rng) else { return };
    if listed.len() <= 2 {
        return;
    }

    let removed = tokio::time::timeout(TIMEOUT, cluster.member_remove(at, id)).await;
    cluster.note(&format!("member {slot} is removed at {at}: {removed:?}"));
    if matches!(removed, Ok(Some(Ok(())))) {
        lock(&record.removed).insert((slot, id));
    }
}
