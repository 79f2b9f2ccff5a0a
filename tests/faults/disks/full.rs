//! Deleting and compacting brings puts back, however the disks were filled.

use std::time::Duration;

use bytes::Bytes;
use harness::pb::request_op::Request;
use harness::pb::{LeaseRevokeRequest, PutRequest, RequestOp};
use harness::{Cluster, Member, TIMEOUT, binary, build, disk, eventually, until, until_logged};
use rand::prelude::*;
use rand::rngs::StdRng;
use tonic::Status;

use super::{Volume, assert_recovers, metric, rebuilds, seeds, separate_log, start, start_on};

/// A transaction that puts `count` keys.
#[derive(Clone, Copy)]
struct Batch {
    count: usize,
    key_bytes: usize,
    value_bytes: usize,
    lease: i64,
}

/// Keys whose tombstones are as large as their records.
const LONG_KEYS: Batch = Batch { count: 100, key_bytes: 4000, value_bytes: 0, lease: 0 };
const LARGE_VALUE: Batch = Batch { count: 1, key_bytes: 10, value_bytes: 500_000, lease: 0 };

impl Batch {
    async fn write(self, member: &Member, prefix: &str) -> Result<(), Status> {
        let value = Bytes::from(vec![1; self.value_bytes]);
        let put = |number| {
            let key = format!("{prefix}/{number}/{}", "k".repeat(self.key_bytes)).into();
            RequestOp {
                request: Some(Request::RequestPut(PutRequest { key, value: value.clone(), lease: self.lease, ..Default::default() })),
            }
        };
        member.clients().await.kv.txn(build::txn((0..self.count).map(put))).await.map(drop)
    }
}

/// Writes batches with their prefixes until every member has refused several in a row for lack of space.
async fn fill(cluster: &Cluster, mut next: impl FnMut() -> (Batch, String)) {
    let mut at = 0;
    let mut refusals = 0;
    until("all members refuse puts", async || {
        loop {
            let (batch, prefix) = next();
            let Err(status) = batch.write(&cluster[at % cluster.len()], &prefix).await else {
                refusals = 0;
                continue;
            };
            at += 1;
            refusals += usize::from(status.message().contains("database space exceeded"));
            // Purging the log may still make room.
            tokio::time::sleep(Duration::from_millis(100)).await;
            return refusals >= 12;
        }
    })
    .await;
}

/// Repeats a request at the leader until it succeeds, or fails with `done` because an earlier attempt has had its effect.
async fn at_leader<T>(cluster: &Cluster, done: Option<&str>, request: impl AsyncFn(&Member) -> Result<T, Status>) {
    eventually("a request that frees space", TIMEOUT, async || match request(&cluster[cluster.roles().await.0]).await {
        Err(status) if done.is_none_or(|done| !status.message().contains(done)) => Err(status),
        _ => Ok(()),
    })
    .await;
}

async fn delete_data(cluster: &Cluster) {
    at_leader(cluster, None, async |leader| leader.clients().await.kv.delete_range(build::delete("data/", "data0")).await).await;
}

async fn compact(cluster: &Cluster) {
    at_leader(cluster, Some("has been compacted"), async |leader| {
        let header = leader.clients().await.kv.range(build::range("any", "")).await?.into_inner().header;
        leader.client().compact(header.unwrap().revision).await
    })
    .await;
}

async fn crash(member: &mut Member) {
    member.kill();
    member.spawn();
    eventually("the member starts", TIMEOUT, async || member.client().status().await).await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn delete_of_every_key_fits_on_a_disk_without_free_space() {
    let (volumes, mut cluster) = start_on(Cluster::builder(binary()).size(1), "tmpfs", &[240]).await;
    // The tombstones take 24 MB, more than any reserve that is sized by the data alone.
    for number in 0..60 {
        let batch = Batch { value_bytes: 2000, ..LONG_KEYS };
        eventually("a put", TIMEOUT, async || batch.write(&cluster[0], &format!("data/{number}")).await).await;
    }
    until("the state is written", async || metric(&cluster[0], "quorate_tail_bytes") == 0).await;
    disk::fill(&volumes[0].mount.path.join("ballast"));
    fill(&cluster, || (LARGE_VALUE, "data/large".into())).await;
    disk::fill(&volumes[0].mount.path.join("more ballast"));

    delete_data(&cluster).await;
    crash(&mut cluster[0]).await;
    compact(&cluster).await;
    assert_recovers(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn deletes_may_outgrow_the_log_of_a_full_disk() {
    let (volumes, cluster) = start_on(Cluster::builder(binary()).size(1), "tmpfs", &[96]).await;
    fill(&cluster, || (LARGE_VALUE, "data/large".into())).await;
    disk::fill(&volumes[0].mount.path.join("ballast"));

    // Together they are larger than the two segments that the log has.
    let key = "k".repeat(500_000);
    for _ in 0..40 {
        at_leader(&cluster, None, async |leader| leader.clients().await.kv.delete_range(build::delete(&key, "")).await).await;
    }
    compact(&cluster).await;
    assert_recovers(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn puts_stop_with_the_second_full_disk_and_the_first_fetches_a_new_state() {
    let (_volumes, cluster) = start_on(Cluster::builder(binary()), "tmpfs", &[80, 120, 400]).await;
    fill(&cluster, || (LARGE_VALUE, "data/large".into())).await;
    assert_eq!(metric(&cluster[2], "quorate_disk_full"), 0);
    assert_eq!(rebuilds(&cluster[0]), 0, "the others have freed nothing yet");

    compact(&cluster).await;
    assert_recovers(&cluster).await;
    // It removes its state first, unless purging its log has made room for a snapshot from the leader.
    until_logged("the state was replaced", || cluster[0].log()).await;
    assert!(!cluster[1].log().contains("removing the state"));
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn full_follower_removes_its_state_once_the_others_have_compacted() {
    // The log has another disk, so that purging it makes no room for a second state.
    let mut cluster = Cluster::builder(binary()).build();
    let volume = Volume::mount(&cluster[0], "tmpfs", 100);
    separate_log(&mut cluster);
    start(&mut cluster).await;

    let put = async || eventually("a put", TIMEOUT, async || cluster[1].client().put("key", Bytes::from(vec![1; 1 << 20])).await).await;
    for _ in 0..20 {
        put().await;
    }
    cluster[0].until_serving().await;
    until("the state is written", async || metric(&cluster[0], "quorate_tail_bytes") == 0).await;

    disk::fill(&volume.mount.path.join("ballast"));
    put().await;
    until("the disk is full", async || metric(&cluster[0], "quorate_disk_full") == 1).await;
    until("another member leads", async || cluster.roles().await.0 != 0).await;
    // The follower refuses this entry, and so cannot reach the compaction.
    put().await;
    assert_eq!(rebuilds(&cluster[0]), 0, "the others have freed nothing yet");

    compact(&cluster).await;
    assert_recovers(&cluster).await;
    until_logged("removing the state", || cluster[0].log()).await;
    assert_eq!(rebuilds(&cluster[0]), 1);
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn seeds_recover_by_deleting_and_compacting() {
    for seed in seeds(2) {
        run(seed).await;
    }
}

async fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let sizes: Vec<u64> = (0..[1, 3][seed as usize % 2]).map(|_| rng.random_range(96..136)).collect();
    let has_ballast = rng.random_bool(0.3);
    let crashes_before = rng.random_range(0..5);
    let crashed = rng.random_range(0..sizes.len());
    println!("seed {seed}: disks of {sizes:?} MiB, ballast: {has_ballast}, m{crashed} crashes before step {crashes_before}");

    let (volumes, mut cluster) = start_on(Cluster::builder(binary()).size(sizes.len()), "tmpfs", &sizes).await;
    let lease = eventually("a lease", TIMEOUT, async || cluster[0].client().grant_lease(100 * TIMEOUT).await).await;
    let kinds = [
        LONG_KEYS,
        LARGE_VALUE,
        Batch { count: 128, key_bytes: 60, value_bytes: 250, lease: 0 },
        Batch { count: 50, value_bytes: 9000, ..LARGE_VALUE },
    ];
    let weights = kinds.map(|batch| (batch, rng.random_range(1..5)));
    let mut number = 0;
    fill(&cluster, || {
        number += 1;
        let (batch, _) = *weights.choose_weighted(&mut rng, |(_, weight)| *weight).unwrap();
        match rng.random_range(0..8) {
            // These survive, and keep the value files from dying as a whole.
            0 => (Batch { value_bytes: 3000, ..LARGE_VALUE }, format!("kept/{number}")),
            1 => (batch, "data/overwritten".into()),
            2..5 => (Batch { lease, ..batch }, format!("leased/{number}")),
            _ => (batch, format!("data/{number}")),
        }
    })
    .await;
    if has_ballast {
        volumes.iter().for_each(|volume| disk::fill(&volume.mount.path.join("ballast")));
    }

    let revoke = async |leader: &Member| leader.clients().await.lease.lease_revoke(LeaseRevokeRequest { id: lease }).await;
    for step in 0..4 {
        if step == crashes_before {
            crash(&mut cluster[crashed]).await;
        }
        match step {
            0 => delete_data(&cluster).await,
            1 => at_leader(&cluster, Some("lease not found"), &revoke).await,
            2 => compact(&cluster).await,
            _ => assert_recovers(&cluster).await,
        }
    }
}
