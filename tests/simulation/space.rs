//! The bound on disk space: under steady overwrites and compactions, no member uses more of its disk than `docs/limits.md` asks for, and no
//! put is refused for lack of space, whatever happens to one follower. Sizes are scaled down like the log's segments.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::time::Duration;

use quorate::Config;
use quorate::internals::sim::{Cluster, DiskFault, End, Fault, NetworkConditions};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

const SCALE: u64 = 512;
const QUOTA_BYTES: u64 = (128 << 20) / SCALE;
const DISK_BYTES: u64 = 5 * QUOTA_BYTES + 1_000_000_000 / SCALE;

/// The load writes about three times the size of the disk.
const LOAD: Duration = Duration::from_secs(40);
const PUT_INTERVAL: Duration = Duration::from_millis(8);
const VALUE_BYTES_MAX: usize = 4000;
const KEYS: u32 = 20;
const COMPACTION_INTERVAL: Duration = Duration::from_millis(200);

/// The number of kinds of faults, one of which is chosen by the seed.
const FAULTS: u64 = 7;

/// Runs a seed, and returns the violations.
fn run(seed: u64, bug: Option<Fault>) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    quorate::internals::sim::run(seed, bug, dir.path(), |cluster| async move {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut config = Config::default().without_listeners();
        config.quota_backend_bytes = QUOTA_BYTES as i64;
        cluster.add_founders(3, &config);
        (0..3).for_each(|member| cluster.start(member));
        sleep(Duration::from_secs(5)).await;
        let leader = cluster.leader().expect("a leader");
        let follower = (leader + 1) % 3;
        let revision = Arc::new(AtomicI64::new(0));
        let writer = tokio::spawn(overwrite(cluster.clone(), leader, revision.clone(), StdRng::from_rng(&mut rng)));
        let compactor = tokio::spawn(compact(cluster.clone(), leader, revision));
        let adversary = tokio::spawn(disturb(cluster.clone(), follower, seed % FAULTS, rng));
        let mut violations = Vec::new();
        while !writer.is_finished() && violations.is_empty() {
            sleep(Duration::from_millis(100)).await;
            let used = (0..3).filter_map(|member| Some((member, cluster.disk_bytes(member)?)));
            let over = used.filter(|(_, bytes)| *bytes > DISK_BYTES);
            violations.extend(over.map(|(member, bytes)| format!("space: member {member} uses {bytes} bytes at {:?}", cluster.now())));
        }
        violations.extend(writer.await.unwrap());
        compactor.abort();
        adversary.abort();
        crate::scenario::heal(&cluster);
        let catch_up = async {
            while !matches!(cluster.at(follower, |client| async move { client.key("0").get().await }).await, Some(Ok(_))) {
                sleep(PUT_INTERVAL).await
            }
        };
        if timeout(Duration::from_secs(60), catch_up).await.is_err() {
            violations.push(format!("member {follower} does not catch up"));
        }
        violations.extend(cluster.failures());
        violations
    })
}

/// Overwrites a few keys, and returns the first error.
async fn overwrite(cluster: Arc<Cluster>, member: usize, revision: Arc<AtomicI64>, mut rng: StdRng) -> Option<String> {
    let end = cluster.now() + LOAD;
    let mut ticks = tokio::time::interval(PUT_INTERVAL);
    while cluster.now() < end {
        ticks.tick().await;
        let key = rng.random_range(0..KEYS).to_string();
        let value = vec![b'v'; rng.random_range(0..VALUE_BYTES_MAX)];
        match cluster.at(member, |client| async move { client.key(key).put(value).await }).await? {
            Ok(put) => revision.store(put.header.map_or(0, |header| header.revision), SeqCst),
            Err(err) => return Some(format!("a put has failed at {:?}: {err}", cluster.now())),
        }
    }
    None
}

async fn compact(cluster: Arc<Cluster>, member: usize, revision: Arc<AtomicI64>) {
    loop {
        sleep(COMPACTION_INTERVAL).await;
        let revision = revision.load(SeqCst);
        cluster.at(member, move |client| async move { client.compact(revision).await }).await;
    }
}

async fn disturb(cluster: Arc<Cluster>, member: usize, kind: u64, mut rng: StdRng) {
    sleep(Duration::from_millis(rng.random_range(0..5000))).await;
    match kind {
        0 => {
            let slow = NetworkConditions { bytes_per_ms: rng.random_range(20..80), ..NetworkConditions::default() };
            (0..3).for_each(|other| cluster.net().set_link(member, other, slow.clone()));
        }
        1 => cluster.end(member, End::Killed),
        2 => cluster.pause(member),
        3 => cluster.set_disk_fault(member, DiskFault::Slow(rng.random_range(200..2000))),
        4 => cluster.set_disk_fault(member, DiskFault::Full),
        5 => cluster.set_disk_fault(member, DiskFault::LogStalled),
        _ => loop {
            cluster.end(member, End::PowerLoss);
            sleep(Duration::from_millis(rng.random_range(0..4000))).await;
            cluster.start(member);
            sleep(Duration::from_millis(rng.random_range(0..4000))).await;
        },
    }
}

#[test]
fn disk_space_is_bounded() {
    let from = harness::setting("QUORATE_SIM_FROM").unwrap_or(0);
    for seed in from..from + 2 * FAULTS {
        assert_eq!(run(seed, None), [""; 0], "seed {seed}");
    }
}

/// Seed 0 has a follower behind a slow link.
#[test]
fn bound_is_exceeded_with_built_in_bugs() {
    for bug in [Fault::WasteIsKept, Fault::UnboundedLog] {
        let violations = run(0, Some(bug));
        assert!(violations.iter().any(|violation| violation.starts_with("space: ")), "{bug:?}: {violations:?}");
    }
}
