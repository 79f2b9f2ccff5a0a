//! Tests with a full disk or an exhausted quota. Requests that need space fail with etcd's error, and all others work; when there is space
//! again the member recovers without help.

use std::time::{Duration, Instant};

use harness::disk::{fill, small_disk};
use harness::{Home, Kind, Member, log_tail, until_within};

use crate::crash::ledger::Mirror;
use crate::crash::load::{Entry, LedgerLoad, Outcome, Round, Shape};
use crate::crash::model::Op;
use crate::crash::random;
use crate::crash::trial::Trial;
use crate::crash::wire::Client;

/// Room for two segments of the log, a small state, and not much more.
const DISK_BYTES: u64 = 160 << 20;

/// A quota that the load exhausts quickly.
const QUOTA: &str = "--quota-backend-bytes=16777216";

/// Timeout for a member to notice that space has run out or is available again, and for any progress of the load.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The number of refused requests to wait for, which shows that the member keeps running.
const REFUSALS: u64 = 40;

/// The number of Puts to wait for once there is space again.
const PUTS: u64 = 50;

/// The number of acknowledged requests to wait for on a full disk, so that some of them free space.
const ACKNOWLEDGED: u64 = 50;

const HEAVY: Shape = Shape { writers: 4, heavy: true, compact: false, defragment: false };
const LIGHT: Shape = Shape { writers: 4, heavy: false, compact: true, defragment: false };

/// Runs a load until the counter reaches its target, and then compares all data with the ledger.
///
/// # Panics
/// When the member exits, or the counter does not start to grow, or stops growing.
async fn load_until(trial: &mut Trial<'_>, shape: Shape, what: &str, count: impl Fn(&LedgerLoad) -> bool) {
    let load = trial.load(shape).await;
    let member = &mut trial.member;
    let mut progress = (Instant::now(), 0);
    let begun = Instant::now();
    while !count(&load) {
        let responses = load.acknowledged() + load.no_space();
        if responses > progress.1 {
            progress = (Instant::now(), responses);
        }
        assert!(
            progress.0.elapsed() < TIMEOUT,
            "{what}: no response after {responses} others, {:#?}:\n{}",
            load.unknown(),
            log_tail(&member.log())
        );
        assert!(
            begun.elapsed() < 4 * TIMEOUT,
            "{what}: timed out after {:?} and {responses} responses:\n{}",
            4 * TIMEOUT,
            log_tail(&member.log())
        );
        assert!(member.exited().is_none(), "{what}: the member has exited:\n{}", log_tail(&member.log()));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    println!("{what}: after {} ms; {} acknowledged, {} without space", begun.elapsed().as_millis(), load.acknowledged(), load.no_space());
    trial.settle(load.finish().await).await;
}

/// Kills the member, restarts it, and compares all data again.
async fn restart(trial: &mut Trial<'_>) {
    trial.kill();
    trial.member.launch().await;
    trial.settle(Round::default()).await;
}

/// Checks that requests that free space are served on a full disk. Repeats the load until one round has no unanswered requests and there
/// has been a compaction.
async fn free_space(trial: &mut Trial<'_>) {
    let frees = |entry: &&Entry| matches!(entry.op, Op::Delete { .. } | Op::Compact { .. } | Op::Revoke { .. });
    let (begun, compacted) = (Instant::now(), trial.ledger.compacted);
    loop {
        let load = trial.load(LIGHT).await;
        let started = Instant::now();
        // A writer stops at its first unanswered request.
        while started.elapsed() < Duration::from_secs(2) || (load.acknowledged() < ACKNOWLEDGED && load.unknown().is_empty()) {
            assert!(
                started.elapsed() < 4 * TIMEOUT,
                "only {} requests are acknowledged:\n{}",
                load.acknowledged(),
                log_tail(&trial.member.log())
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let round = load.finish().await;
        assert!(trial.member.exited().is_none(), "the member has exited:\n{}", log_tail(&trial.member.log()));
        let refused = round.entries().filter(frees).find(|entry| matches!(entry.outcome, Outcome::Refused));
        assert!(refused.is_none(), "a request that frees space was refused: {refused:?}");
        let was_tried = round.writers.iter().flatten().any(|entry| frees(&entry));
        let unanswered = round.entries().find(|entry| matches!(entry.outcome, Outcome::Unknown(_))).cloned();
        if unanswered.is_some() {
            // On a busy machine a request may time out and take effect later. Kill the member, because the request cannot take effect after
            // a crash.
            trial.kill();
            trial.member.launch().await;
        }
        trial.settle(round).await;
        if was_tried && unanswered.is_none() && trial.ledger.compacted > compacted {
            return;
        }
        assert!(begun.elapsed() < 4 * TIMEOUT, "too few requests are answered, or there is no compaction: {unanswered:?}");
    }
}

async fn full_disk(restarted: bool) {
    let (mut rng, home) = (random(), Home::new("full"));
    if Kind::subject().is_etcd() {
        return; // etcd exits when the disk is full.
    }
    let disk = small_disk(&home.path().join("disk"), DISK_BYTES).expect("mounting a tmpfs needs root");
    let mut trial = Trial::start(&home, &disk.path.join("data"), &[], &mut rng).await;
    // Puts are refused as soon as the disk is full, so the keys to delete must exist before.
    load_until(&mut trial, Shape { compact: false, ..LIGHT }, "before", |load| load.puts() >= 4 * PUTS).await;
    let ballast = disk.path.join("ballast");
    fill(&ballast);
    // The comparison after the load also reads all existing data.
    load_until(&mut trial, HEAVY, "full disk", |load| load.no_space() >= REFUSALS).await;
    if restarted {
        restart(&mut trial).await;
    }

    free_space(&mut trial).await;
    std::fs::remove_file(&ballast).expect("the ballast can be removed");
    load_until(&mut trial, LIGHT, "space freed", |load| load.puts() >= PUTS).await;
    restart(&mut trial).await;
    trial.compare(&mut Mirror::start(harness::optional_reference(), home.path()).await).await;
    trial.member.kill();
    println!("{}", trial.ledger.summary("full disk"));
}

#[tokio::test]
#[ignore = "needs root for mounting a tmpfs"]
async fn survives_full_disk() {
    full_disk(false).await;
}

#[tokio::test]
#[ignore = "needs root for mounting a tmpfs"]
async fn survives_crash_on_full_disk() {
    full_disk(true).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn recovers_from_exceeded_quota() {
    let (mut rng, home) = (random(), Home::new("quota"));
    if Kind::subject().is_etcd() {
        return; // etcd's alarm must be disarmed manually.
    }
    let mut trial = Trial::start(&home, &home.path().join("data"), &[QUOTA], &mut rng).await;
    load_until(&mut trial, HEAVY, "quota exceeded", |load| load.no_space() >= REFUSALS).await;
    assert!(has_alarm(&trial.member).await, "no alarm");
    restart(&mut trial).await;
    assert!(has_alarm(&trial.member).await, "no alarm after a restart");

    // Deletes and compactions free space; then Puts succeed until the quota is exhausted again.
    let again = Shape { compact: true, ..HEAVY };
    load_until(&mut trial, again, "room within the quota", |load| load.puts() >= PUTS).await;
    load_until(&mut trial, LIGHT, "low usage", |load| load.puts() >= 4 * PUTS).await;
    until_within("the alarm is cleared", TIMEOUT, async || !has_alarm(&trial.member).await).await;
    restart(&mut trial).await;
    trial.compare(&mut Mirror::start(harness::optional_reference(), home.path()).await).await;
    println!("{}", trial.ledger.summary("quota"));
}

/// After a kill the alarm is not in the stored state yet, but replayed from the log.
#[tokio::test]
#[ignore = "slow"]
async fn larger_quota_clears_the_alarm_after_a_kill() {
    if Kind::subject().is_etcd() {
        return; // etcd's alarm must be disarmed manually.
    }
    let mut member = Member::start(Kind::subject(), &["--quota-backend-bytes=2000000"]).await;
    let refusal = loop {
        if let Err(status) = member.client().put("key", vec![0; 100_000]).await {
            break status;
        }
    };
    assert!(refusal.message().contains("database space exceeded"), "{refusal}");
    until_within("the alarm is raised", TIMEOUT, async || has_alarm(&member).await).await;

    member.kill();
    member.add_flag("--quota-backend-bytes=8000000");
    member.launch().await;
    until_within("the alarm is cleared", TIMEOUT, async || !has_alarm(&member).await).await;
    member.client().put("key", "accepted").await.unwrap();
}

async fn has_alarm(member: &Member) -> bool {
    Client::new(member).has_alarm().await.expect("Alarm succeeds")
}
