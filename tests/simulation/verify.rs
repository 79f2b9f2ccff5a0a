//! The conditions that must hold at the end of a run.
//!
//! | guarantee | check |
//! |---|---|
//! | liveness | `liveness.rs`: a healthy majority serves while the faults of the other members last |
//! | health, shedding | `outsiders.rs`: a faulty member serves or fails its health check, and renews no lease while it withholds events |
//! | progress | each member accepts a write within [`RECOVERY`] after all faults are healed; a removed member has stopped |
//! | linearizable, nothing lost, invented or duplicated | `harness::checkers::{log, kv}`, against the log that the witnesses received |
//! | watches | `harness::checkers::watch`: each witness received every matching event once, in order, although it switched members |
//! | equal state at equal revision | HashKV of each member, and there is no alarm |
//! | leases never early | no lease expires, and its key is not deleted, before the TTL has passed since the newest acknowledged renewal was sent |
//! | leases not late | in a calm network, no lease expires later than TTL plus election timeout after its last renewal, or after the last fault; all keys of leases are deleted within TTL plus election timeout after the cluster accepts writes again and renewals have ended |
//! | one leader per term | observed in the network, from the senders of entries and heartbeats |

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use harness::checkers::history::{Op, Request};
use harness::checkers::log::{Hash, Log, check_hashes};
use harness::checkers::watch::{self, Told, next_revision};
use harness::checkers::{kv, log};
use quorate::proto::etcdserverpb::RangeRequest;

use crate::load::{FULL_WITNESSES, LEASED, Record, WITNESSES, early, lock, scope};
use crate::{faults, scenario};

/// Time after the end of the faults until each member accepts writes again: two elections, a snapshot, and a request timeout.
const RECOVERY: Duration = Duration::from_secs(40);

/// Time limit of a healthy member's response.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for all leases to expire: the longest TTL, an election timeout, and two seconds for messages in transit.
const LEASES_GONE: Duration = Duration::from_secs(5 + LATE.as_secs());

/// How late a lease may expire: an election timeout, and two seconds for messages in transit.
const LATE: Duration = Duration::from_secs(1 + 2);

/// Time limit for a new leader, once the faults have ended.
const NEW_LEADER: Duration = Duration::from_secs(4);

/// Time limit for the witnesses to receive the last events.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until each member makes progress. Returns the members of the cluster, voters first.
pub async fn progress(record: &Record, violations: &mut Vec<String>) -> Vec<usize> {
    let cluster = &record.cluster;
    let until = cluster.now() + RECOVERY;
    let mut members = Vec::new();
    // A member that serves a linearizable read has the current member list.
    while members.is_empty() && cluster.now() < until {
        for slot in 0..cluster.slot_count() {
            let limit = Duration::from_secs(3);
            let read = record.ask(slot, limit, |client| async move { client.key("a").get().await }).await;
            if matches!(read, Some(Ok(_))) {
                members = faults::members(record, slot).await;
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if members.is_empty() {
        violations.push(format!("no member has answered a read within {RECOVERY:?} after all faults were healed"));
        return Vec::new();
    }
    let mut expected = Vec::new();
    // Learners serve no linearizable reads.
    members.sort_by_key(|(.., learner)| *learner);
    for (id, slot, learner) in members {
        // No member runs in this slot if the addition had an unknown outcome, or if the added member could not be started.
        if cluster.id(slot) != Some(id) {
            continue;
        }
        let is_member = if learner { Some(true) } else { accepts_writes(record, slot, id, until).await };
        match is_member {
            Some(true) => expected.push(slot),
            Some(false) => {
                expected.push(slot);
                violations.push(format!("member {slot} accepts no write within {RECOVERY:?} after all faults were healed"));
            }
            // The member's removal had an unknown outcome, but did succeed.
            None => {}
        }
    }
    let removed: Vec<(usize, u64)> = lock(&record.removed).iter().copied().collect();
    for (slot, id) in removed {
        // The outcome of the member's addition was unknown, so the member was never started, and another member may run in its slot now.
        if cluster.id(slot) != Some(id) {
            continue;
        }
        while cluster.is_running(slot) && cluster.now() < until {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        if cluster.is_running(slot) {
            violations.push(format!("member {slot} was removed, but is still running"));
        }
    }
    expected
}

/// Whether a member accepts a write before `until`; None if it has stopped, and the others confirm its removal.
async fn accepts_writes(record: &Record, slot: usize, id: u64, until: Duration) -> Option<bool> {
    let cluster = &record.cluster;
    while cluster.now() < until {
        if scenario::write_at(record, slot, until.min(cluster.now() + TIMEOUT)).await {
            return Some(true);
        }
        if is_removed(record, slot, id).await {
            return None;
        }
    }
    Some(false)
}

/// Whether a member has stopped, and another member confirms its removal.
async fn is_removed(record: &Record, slot: usize, id: u64) -> bool {
    if record.cluster.is_running(slot) {
        return false;
    }
    for other in (0..record.cluster.slot_count()).filter(|other| *other != slot) {
        let members = faults::members(record, other).await;
        if !members.is_empty() && members.iter().all(|(member, ..)| *member != id) {
            return true;
        }
    }
    false
}

/// Reads the final data, and checks everything. A removal with an unknown outcome may take effect even now: then the check is repeated with
/// the remaining members.
pub async fn gather(record: &Record, expected: &[usize], violations: &mut Vec<String>) {
    let ids: Vec<_> = expected.iter().map(|&slot| (slot, record.cluster.id(slot))).collect();
    let mut found = Vec::new();
    gather_from(record, expected, &mut found).await;
    if !found.is_empty() {
        let mut left = Vec::new();
        for (slot, id) in ids {
            match id {
                Some(id) if is_removed(record, slot, id).await => {}
                _ => left.push(slot),
            }
        }
        if left != expected {
            // Only missing responses are excused and requested again. Incorrect responses count as errors, including responses of the
            // removed member.
            found.retain(|finding| !finding.starts_with("no "));
            gather_from(record, &left, &mut found).await;
        }
    }
    violations.extend(found);
}

async fn gather_from(record: &Record, expected: &[usize], violations: &mut Vec<String>) {
    let cluster = &record.cluster;
    let Some(&first) = expected.first() else {
        violations.push("no member is left to check".into());
        return;
    };
    let began = cluster.now();
    // Wait until the keys of leases that are no longer renewed have been deleted.
    loop {
        let range = RangeRequest { key: LEASED.into(), range_end: "leased.".into(), ..RangeRequest::default() };
        let left = record.ask(first, TIMEOUT, move |client| async move { client.range(range).await }).await;
        match left {
            Some(Ok(left)) if left.kvs.is_empty() => break,
            Some(Ok(left)) if cluster.now() > began + LEASES_GONE => {
                violations.push(format!("{} keys of leases are left {LEASES_GONE:?} after the last renewal", left.kvs.len()));
                break;
            }
            other if cluster.now() > began + RECOVERY => {
                violations.push(format!("no read of the leases' keys: {:?}", other.map(|other| other.map(|_| ()))));
                break;
            }
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
    let number = record.client();
    let read = record.send(number, first, Request::get("a"), TIMEOUT).await;
    let Some(end) = read.answer().map(|(_, answer)| answer.revision) else {
        violations.push(format!("no read at the end: {read:?}"));
        return;
    };
    let began = cluster.now();
    for witness in 0..WITNESSES {
        while next_revision(&record.told(witness), 2) <= end {
            if cluster.now() > began + DELIVERY_TIMEOUT {
                let next = next_revision(&record.told(witness), 2);
                violations.push(format!("witness {witness} did not receive revision {next}; the store is at {end}"));
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    let began = cluster.now();
    loop {
        // Read the clock once, so that the last round reports every member that has not responded.
        let is_last = cluster.now() > began + DELIVERY_TIMEOUT;
        let mut hashes = Vec::new();
        for &member in expected {
            let hash = record.ask(member, TIMEOUT, move |client| async move { client.hash_kv(end).await }).await;
            match hash {
                Some(Ok(hash)) => {
                    hashes.push((member, Hash { revision: hash.hash_revision, compacted: hash.compact_revision, hash: hash.hash }))
                }
                // The member has not reached this revision yet.
                _ if !is_last => {}
                other => violations.push(format!("no hash from member {member}: {:?}", other.map(|other| other.map(|_| ())))),
            }
        }
        let equal = hashes.windows(2).all(|pair| pair[0].1.compacted == pair[1].1.compacted);
        if (equal && hashes.len() == expected.len()) || is_last {
            if !equal {
                violations.push(format!("members have different compaction revisions: {hashes:?}"));
            }
            violations.extend(check_hashes(&hashes));
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for &member in expected {
        match record.ask(member, TIMEOUT, |client| async move { client.last_alarms() }).await {
            None => violations.push(format!("no list of alarms from member {member}")),
            Some(alarms) if !alarms.is_empty() => violations.push(format!("the alarms of member {member} are {alarms:?}")),
            Some(_) => {}
        }
    }
    let mut log = Log { base: 1, start: BTreeMap::new(), revisions: BTreeMap::new(), end };
    let told: Vec<Vec<Told>> = (0..WITNESSES).map(|witness| upto(record.told(witness), end)).collect();
    for one in told.iter().take(FULL_WITNESSES).flatten() {
        let Told::Events(_, events) = one else { continue };
        for group in events.chunk_by(|a, b| a.revision == b.revision) {
            log.revisions.entry(group[0].revision).or_insert_with(|| group.iter().map(|event| event.change.clone()).collect());
        }
    }
    let ops = record.ops();
    let verdict = log::judge(&log, &ops);
    let late =
        ops.iter().zip(&verdict.effects).filter(|(op, effect)| op.answer().is_none() && !op.request.writes.is_empty() && effect.is_some());
    record.count("writes without an answer that took effect", late.count());
    let held = |op: &&Op| op.request.guard.is_some() && op.answer().is_some_and(|(_, answer)| answer.applied);
    record.count("guards that held", ops.iter().filter(held).count());
    let reads = |wanted: fn(&Request) -> bool| ops.iter().filter(|op| op.answer().is_some() && wanted(&op.request)).count();
    record.count("spans read", reads(|request| request.span.is_some()));
    record.count("earlier revisions read", reads(|request| request.at > 0));
    record.count("bookmarks", told.iter().flatten().filter(|one| matches!(one, Told::Progress(_))).count());
    violations.extend(kv::check(&ops, log.base, &log.start, Some(&verdict.effects)));
    violations.extend(verdict.violations);
    for (witness, told) in told.iter().enumerate() {
        let found = watch::check(told, &log, log.base + 1, scope(witness));
        violations.extend(found.into_iter().map(|found| format!("witness {witness}: {found}")));
    }
    check_leases(record, violations);
}

/// The part of a witness's history up to revision `end`.
fn upto(told: Vec<Told>, end: i64) -> Vec<Told> {
    let within = told.into_iter().filter_map(|one| match one {
        Told::Progress(revision) => Some(Told::Progress(revision.min(end))),
        Told::Compacted(_) => Some(one),
        Told::Opened(next) => Some(Told::Opened(next.min(end + 1))),
        Told::Events(header, mut events) => {
            events.retain(|event| event.revision <= end);
            (!events.is_empty()).then_some(Told::Events(header, events))
        }
    });
    within.collect()
}

/// Checks that no key of a lease was deleted before the lease expired, nor, in the absence of faults, long after it expired.
fn check_leases(record: &Record, violations: &mut Vec<String>) {
    let deleted = record.deleted();
    let fault_intervals = record.fault_intervals();
    let mut ended = 0;
    for lease in lock(&record.leases).values() {
        let Some(at) = deleted.get(&lease.key) else { continue };
        if *at < early(lease) {
            violations.push(format!("a witness received the deletion of a lease's key too early, at {at:?}: {lease:?}"));
        }
        if lease.revoked || record.is_rough.load(SeqCst) {
            continue;
        }
        // A new leader may restart the TTL.
        let most = Duration::from_secs(lease.ttl as u64) + LATE;
        let mut from = lease.touched;
        for (began, ended) in &fault_intervals {
            if *began <= from + most {
                from = from.max(*ended + NEW_LEADER);
            }
        }
        ended += 1;
        if *at > from + most {
            violations.push(format!("the key of a lease was deleted at {at:?}, but was due by {:?}: {lease:?}", from + most));
        }
    }
    record.count("leases whose end was timed", ended);
}
