//! A running member finds damage, tells of it, and repairs it from its peers. It never serves a wrong value.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use harness::pb::request_op::Request;
use harness::pb::{MoveLeaderRequest, PutRequest, RequestOp, TxnRequest};
use harness::watch::Watch;
use harness::{Cluster, Member, TIMEOUT, binary, build, eventually, until, until_logged};
use rand::prelude::*;
use rand::rngs::StdRng;
use tonic::Code;

use super::{assert_recovers, files, flip, metric, places, rebuilds, seeds, separate_log, start, start_on, until_health_is};

const KEYS: usize = 24;
const SCRUB: &str = "--scrub-interval=1s";

/// The smallest block size of the file systems.
const BLOCK: usize = 1024;

/// A key whose value is too large for the block cache, and late enough in a backup that its stream has begun.
const LARGE: usize = 20;

fn key(number: usize) -> String {
    format!("key{number}")
}

fn mark(number: usize) -> String {
    format!("value of key {number}.")
}

/// Even keys have values that are stored in chunks, and odd ones have values that are stored in blocks.
fn value(number: usize) -> Bytes {
    let mut value = mark(number).into_bytes();
    value.resize([40_000, 2000][number % 2], number as u8);
    value.into()
}

/// Writes the keys, and waits until they are in all members' value files.
async fn populate(cluster: &Cluster) {
    // Later writes repack the last block, which would leave a damaged copy unused. So further values fill a whole block after the keys'.
    for number in (0..=KEYS).chain((KEYS + 1..).step_by(2).take(20)) {
        eventually("a put", TIMEOUT, async || cluster[0].client().put(&key(number), value(number)).await).await;
    }
    for member in cluster.iter() {
        member.until_serving().await;
        // This returns once the state is synced.
        member.clients().await.maintenance.defragment(harness::pb::DefragmentRequest {}).await.unwrap();
    }
}

fn flip_value(member: &Member, number: usize) {
    places(member, "/values-", &mark(number)).iter().for_each(|(path, at)| flip(path, *at));
}

/// Flips a bit of a value in the disk's `image`, below the file system. The page cache keeps the intact page.
fn rot_value(member: &Member, image: &Path, number: usize) {
    for (path, at) in places(member, "/values-", &mark(number)) {
        let file = fs::read(path).unwrap();
        let wanted = file.chunks(BLOCK).nth(at / BLOCK).unwrap();

        let mut disk = BufReader::with_capacity(1 << 20, File::open(image).unwrap());
        let mut block = [0; BLOCK];
        let matches = std::iter::from_fn(|| disk.read_exact(&mut block).ok().map(|()| block == wanted));
        let copies: Vec<usize> = matches.enumerate().filter(|(_, is_copy)| *is_copy).map(|(index, _)| index).collect();
        assert!(!copies.is_empty(), "the value is not on the disk");
        copies.into_iter().for_each(|index| flip(image, index * BLOCK + at % BLOCK));
    }
}

fn evict_values(member: &Member) {
    for path in files(member, "/values-") {
        harness::run(Command::new("dd").arg(format!("if={}", path.display())).args(["iflag=nocache", "count=0"]));
    }
}

async fn assert_values(member: &Member) {
    for number in 0..KEYS {
        let found = eventually("a read", TIMEOUT, async || member.client().get(&key(number)).await).await;
        assert!(found == Some(value(number)), "key {number} has a wrong value");
    }
}

async fn until_rebuilt(member: &Member) {
    until("the state is replaced", async || rebuilds(member) > 0).await;
}

/// Waits for a complete scrub that has begun after this call.
async fn until_scrubbed(member: &Member) {
    let completed = || metric(member, "quorate_scrub_completed_timestamp_seconds");
    for _ in 0..2 {
        let before = completed();
        until("a complete scrub", async || completed() > before).await;
    }
}

/// Stops the member, and verifies its files.
async fn assert_intact(member: &mut Member) {
    assert!(member.stop().await.success());
    let inspection = Command::new(binary()).arg("inspect").arg(member.data_dir()).output().unwrap();
    assert!(inspection.status.success(), "{inspection:?}");
}

/// A write that reads the value of [`LARGE`]. If that fails, its first put has been applied already.
fn write_that_reads() -> TxnRequest {
    let puts = [build::put("first", "1"), PutRequest { ignore_value: true, ..build::put(&key(LARGE), "") }];
    build::txn(puts.map(|put| RequestOp { request: Some(Request::RequestPut(put)) }))
}

/// Damages a value, sends a write that needs it, and waits for the repair.
async fn fail_to_apply(member: &Member) {
    flip_value(member, LARGE);
    until("the state is replaced", async || {
        let _ = member.clients().await.kv.txn(write_that_reads()).await;
        rebuilds(member) > 0
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root to mount a tmpfs"]
async fn member_that_cannot_apply_an_entry_makes_room_for_its_repair() {
    let (volumes, cluster) = start_on(Cluster::builder(binary()), "tmpfs", &[200]).await;
    for number in 0..20 {
        eventually("a put", TIMEOUT, async || cluster[0].client().put(&format!("filler{number}"), Bytes::from(vec![1; 1 << 20])).await)
            .await;
    }
    populate(&cluster).await;
    // Fetching a state of 20 MiB takes more than 50.
    let disk = &volumes[0].mount.path;
    let space = rustix::fs::statvfs(disk).unwrap();
    fs::write(disk.join("ballast"), vec![1; (space.f_bavail * space.f_frsize) as usize - (42 << 20)]).unwrap();

    fail_to_apply(&cluster[0]).await;
    until_logged("removing the state", || cluster[0].log()).await;
    assert_recovers(&cluster).await;
    assert_values(&cluster[0]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn leader_that_cannot_apply_an_entry_hands_over_and_is_repaired() {
    let mut cluster = Cluster::builder(binary()).start().await;
    populate(&cluster).await;
    let (leader, _) = cluster.roles().await;
    fail_to_apply(&cluster[leader]).await;

    assert_recovers(&cluster).await;
    assert_values(&cluster[leader]).await;
    assert_intact(&mut cluster[leader]).await;
    cluster[leader].launch().await;
    assert_recovers(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn backup_turns_to_the_next_endpoint_and_the_member_is_repaired() {
    let cluster = Cluster::builder(binary()).start().await;
    populate(&cluster).await;
    flip_value(&cluster[0], LARGE);

    let endpoints = cluster.iter().map(Member::url).collect::<Vec<_>>().join(",");
    harness::run(Command::new(binary()).args(["backup", "save", "--endpoints", &endpoints]).arg(cluster.path("backups")));
    until_rebuilt(&cluster[0]).await;
    assert_values(&cluster[0]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn damage_on_all_members_costs_only_the_damaged_value() {
    let cluster = Cluster::builder(binary()).flag(SCRUB).start().await;
    populate(&cluster).await;
    let all: Vec<_> = cluster.iter().flat_map(|member| places(member, "/values-", &mark(LARGE))).collect();
    all.iter().for_each(|(path, at)| flip(path, *at));

    for member in cluster.iter() {
        until("the damage is found", async || metric(member, "quorate_disk_damaged") == 1).await;
    }
    for member in cluster.iter() {
        until_health_is(member, 503).await;
        until("the read fails", async || member.client().get(&key(LARGE)).await.unwrap_err().code() == Code::DataLoss).await;
        eventually("a put", TIMEOUT, async || member.client().put("other", "").await).await;
        assert_eq!(eventually("a read", TIMEOUT, async || member.client().get(&key(0)).await).await, Some(value(0)));
        assert_eq!(rebuilds(member), 0);
    }

    // One disk recovers, and the other members repair themselves from it.
    all.iter().filter(|(path, _)| path.starts_with(cluster[0].data_dir())).for_each(|(path, at)| flip(path, *at));
    assert_recovers(&cluster).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn members_that_all_halt_recover_once_one_disk_does() {
    let mut cluster = Cluster::builder(binary()).start().await;
    populate(&cluster).await;
    let (leader, _) = cluster.roles().await;
    let of_leader = places(&cluster[leader], "/values-", &mark(LARGE));
    cluster.iter().for_each(|member| flip_value(member, LARGE));

    until("the leader halts", async || {
        let _ = cluster[leader].clients().await.kv.txn(write_that_reads()).await;
        metric(&cluster[leader], "quorate_disk_damaged") == 1
    })
    .await;
    for member in cluster.iter() {
        until_logged("failed to reload", || member.log()).await;
        until_health_is(member, 503).await;
    }

    of_leader.iter().for_each(|(path, at)| flip(path, *at));
    assert_recovers(&cluster).await;
    until_logged("was reloaded", || cluster[leader].log()).await;
    for member in cluster.iter() {
        assert_values(member).await;
        assert_eq!(member.client().get("first").await.unwrap(), Some("1".into()));
    }
    assert_intact(&mut cluster[leader]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn failed_repair_keeps_the_watches() {
    let cluster = Cluster::builder(binary()).start().await;
    populate(&cluster).await;
    let member = &cluster[cluster.roles().await.1[0]];
    let mut watch = Watch::confirmed(member.client().channel(), build::watch("watched", "", 0), false).await;

    // The peers find their damage only when they are asked for their states.
    cluster.iter().for_each(|member| flip_value(member, LARGE));
    assert_eq!(member.client().get_serializable(&key(LARGE)).await.unwrap_err().code(), Code::DataLoss);
    for member in cluster.iter() {
        until("the damage is found", async || metric(member, "quorate_disk_damaged") == 1).await;
    }
    until_logged("failed to replace the state", || member.log()).await;

    eventually("a put", TIMEOUT, async || member.client().put("watched", "").await).await;
    let response = watch.answers.message().await.unwrap().unwrap();
    assert!(!response.events.is_empty(), "{response:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn follower_gets_a_snapshot_in_place_of_a_damaged_entry() {
    let mut cluster = Cluster::builder(binary()).flag("--scrub-interval=0s").start().await;
    cluster[2].stop().await;
    let put =
        async |key: &str, value: Bytes| eventually("a put", TIMEOUT, async || cluster[0].client().put(key, value.clone()).await).await;
    put(&key(0), value(0)).await;
    // These evict the first entry from the log's cache.
    for _ in 0..17 {
        put("filler", vec![1; 1 << 20].into()).await;
    }
    for member in cluster.iter().take(2) {
        places(member, "01.log", &mark(0)).iter().for_each(|(path, at)| flip(path, *at));
    }

    cluster[2].launch().await;
    assert_recovers(&cluster).await;
    assert_eq!(cluster[2].client().get(&key(0)).await.unwrap(), Some(value(0)));
    let finder = (0..2).find(|at| cluster[*at].log().contains("the log is damaged")).expect("the leader reads the entry");
    assert_intact(&mut cluster[finder]).await;
}

#[tokio::test]
async fn small_files_are_written_again() {
    let mut cluster = Cluster::builder(binary()).size(2).flag(SCRUB).build();
    let wal = separate_log(&mut cluster);
    start(&mut cluster).await;
    let member = &cluster[0];
    until_scrubbed(member).await;
    assert!(!member.log().contains("damaged"), "a false alarm");

    let dir = member.data_dir().join("member");
    let files = [dir.join("identity"), dir.join("peers"), dir.join("wal-dir"), wal.join("owner")];
    let contents = || files.iter().map(|path| fs::read(path).unwrap()).collect::<Vec<_>>();
    let intact = contents();
    files.iter().for_each(|path| flip(path, 3));
    until("the files are intact", async || contents() == intact).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn sole_member_repairs_the_files_that_only_a_start_reads() {
    let mut cluster = Cluster::builder(binary()).size(1).flag(SCRUB).start().await;
    populate(&cluster).await;
    let member = &mut cluster[0];
    until_scrubbed(member).await;
    assert!(!member.log().contains("damaged"), "a false alarm");

    for parts in [&["/CURRENT", "/identity"][..], &["/conf"], &["/db", ".log"]] {
        parts.iter().flat_map(|part| files(member, part)).for_each(|path| flip(&path, 10));
        until_scrubbed(member).await;
    }
    assert_eq!(member.log().matches("rewriting it").count(), 3);
    assert_intact(member).await;
    member.launch().await;
    assert_values(member).await;
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    RottenValue,
    MissingFile,
    TruncatedFile,
    FlippedDatabase,
    FlippedLog,
}

#[tokio::test]
#[ignore = "needs root and mkfs.ext4"]
async fn seeds_are_repaired_on_ext4() {
    for seed in seeds(1) {
        run("ext4", seed).await;
    }
}

/// Btrfs has checksums of its own, and reports rot as an I/O error.
#[tokio::test]
#[ignore = "needs root and mkfs.btrfs"]
async fn seeds_are_repaired_on_btrfs() {
    for seed in seeds(1) {
        run("btrfs", seed).await;
    }
}

async fn run(kind: &str, seed: u64) {
    use Fault::*;
    let mut rng = StdRng::seed_from_u64(seed);
    let fault = [RottenValue, MissingFile, RottenValue, TruncatedFile, RottenValue, FlippedDatabase, FlippedLog][seed as usize % 7];
    let is_read = seed % 2 == 1;
    let leader = rng.random_range(0..2);
    let number = rng.random_range(0..KEYS);
    println!("seed {seed} on {kind}: {fault:?} at m0, key {number}, read by clients: {is_read}, leader: m{leader}");

    let (volumes, mut cluster) = start_on(Cluster::builder(binary()).flag(SCRUB), kind, &[256]).await;
    populate(&cluster).await;
    let target_id = cluster[leader].ids().await.0;
    let transfer = async || cluster[cluster.roles().await.0].clients().await.maintenance.move_leader(MoveLeaderRequest { target_id }).await;
    eventually("the transfer", TIMEOUT, transfer).await;

    let victim = &cluster[0];
    let is_damaged = Cell::new(false);
    let repair = async {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..1000))).await;
        let (path, at) = places(victim, "/values-", &mark(number)).remove(0);
        match fault {
            RottenValue => rot_value(victim, &volumes[0].home.path().join("image"), number),
            MissingFile => fs::remove_file(path).unwrap(),
            TruncatedFile => File::options().write(true).open(path).unwrap().set_len(at as u64).unwrap(),
            FlippedDatabase => files(victim, "/db").iter().for_each(|db| flip(db, rng.random_range(0..10_000))),
            FlippedLog => places(victim, "01.log", &mark(number)).iter().for_each(|(path, at)| flip(path, *at)),
        }
        if is_read && matches!(fault, RottenValue) {
            evict_values(victim);
        }
        is_damaged.set(true);

        if !matches!(fault, FlippedDatabase | FlippedLog) {
            until_rebuilt(victim).await;
        }
        until_scrubbed(victim).await;
    };
    tokio::select! {
        () = repair => {}
        () = load(&cluster, || is_read && is_damaged.get()) => {}
    }

    until_logged("damaged", || victim.log()).await;
    assert_recovers(&cluster).await;
    assert_values(victim).await;
    assert_eq!(rebuilds(&cluster[1]) + rebuilds(&cluster[2]), 0);
    assert_intact(&mut cluster[0]).await;
}

/// Writes and compacts for ever, and checks each read that the first member answers.
async fn load(cluster: &Cluster, reads_all_keys: impl Fn() -> bool) {
    let victim = cluster[0].client();
    for round in 0.. {
        // A put whose outcome is unknown may take effect later, so each key is written once.
        let written = format!("load{round}");
        if let Ok(revision) = cluster[1].client().put(&written, value(2 * round + 101)).await {
            if let Ok(found) = victim.get(&written).await {
                assert!(found == Some(value(2 * round + 101)), "{written} is stale or wrong");
            }
            if round % 20 == 0 {
                let _ = cluster[1].client().compact(revision).await;
            }
        }

        if reads_all_keys()
            && let Ok((found, _)) = victim.get_serializable(&key(round % KEYS)).await
        {
            assert!(found == Some(value(round % KEYS)), "key {} has a wrong value", round % KEYS);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
