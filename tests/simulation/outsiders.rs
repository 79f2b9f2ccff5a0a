//! Checks the clients of the faulty members, while the healthy majority serves.
//!
//! - **Health tells the truth.** A member that keeps reporting health serves its client's requests and events.
//! - **A member that misses events lets its clients go.** A client that waits for a lock there gets its event, or loses its lease.
//!   Otherwise it would block all clients behind it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::load::Record;
use crate::requests::Requests;

/// The timeout of one request. It exceeds a member's own.
const REQUEST_LIMIT: Duration = Duration::from_secs(9);

/// The time in which a healthy member must serve one request of each kind. It allows each of them a whole timeout.
const SERVICE_BOUND: Duration = Duration::from_secs(45);

/// The interval and the timeout of health checks.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
const HEALTH_LIMIT: Duration = Duration::from_secs(5);

/// The time in which a waiting client must get its event or lose its lease. A lag is noticed within two request timeouts.
const SHEDDING_BOUND: Duration = Duration::from_secs(30);

/// The waiting client counts as having lost its lease when no renewal has succeeded for this long.
const TTL: Duration = Duration::from_secs(3);

pub async fn check(record: &Record, majority: &BTreeSet<usize>) {
    let cluster = &record.cluster;
    let Some(&healthy) = majority.first() else { return };
    let voters: BTreeSet<u64> = cluster.voter_sets(healthy).into_iter().flat_map(|(sets, _)| sets).flatten().collect();
    let is_voter = |member: &usize| cluster.id(*member).is_some_and(|id| voters.contains(&id));
    let outsiders = (0..cluster.slot_count()).filter(|member| !majority.contains(member) && cluster.is_running(*member)).filter(is_voter);
    let outsiders: Vec<usize> = outsiders.collect();
    if outsiders.is_empty() {
        return;
    }
    let holder = Requests::new(record, healthy, REQUEST_LIMIT);
    let release = async {
        let lease = holder.grant().await;
        holder.put(0).await;
        (lease, holder.read().await)
    };
    let Ok((lease, revision)) = timeout(SERVICE_BOUND, release).await else {
        return record.blame(format!("liveness: member {healthy} of the healthy majority has stopped serving"));
    };
    let key = holder.key();
    let check = async |member| tokio::join!(check_health(record, member), check_waiter(record, member, lease, key, revision));
    join_all(outsiders.into_iter().map(check)).await;
}

async fn check_health(record: &Record, member: usize) {
    let unhealthy = async {
        while matches!(timeout(HEALTH_LIMIT, record.cluster.health(member)).await, Ok(Some(Ok(())))) {
            sleep(HEALTH_INTERVAL).await;
        }
    };
    let requests = Requests::new(record, member, REQUEST_LIMIT);
    tokio::select! {
        biased;
        () = requests.one_of_each() => record.count("faulty members that served", 1),
        () = unhealthy => record.count("faulty members that failed their health check", 1),
        () = sleep(SERVICE_BOUND) => record.blame(format!("health: member {member} was healthy for {SERVICE_BOUND:?}, and did not serve")),
    }
}

async fn check_waiter(record: &Record, member: usize, lease: i64, key: &str, revision: i64) {
    let requests = Requests::new(record, member, REQUEST_LIMIT);
    let lease_lost = async {
        while timeout(TTL, requests.renew(lease)).await.is_ok() {
            sleep(TTL / 3).await;
        }
    };
    tokio::select! {
        biased;
        () = requests.watch(key, revision) => {}
        () = lease_lost => record.count("waiters that lost their lease", 1),
        () = sleep(SHEDDING_BOUND) => {
            record.blame(format!("shedding: member {member} renewed a lease for {SHEDDING_BOUND:?}, and withheld revision {revision}"));
        }
    }
}
