//! Tests with a full disk or an exhausted quota. Requests that need space fail with etcd's error, and all others work; when there is space
//! again the member recovers without help.

use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use harness::disk::small_disk;
use harness::{Kind, log_tail};
use rand::rngs::StdRng;

use crate::crash::ledger::{Ledger, Mirror};
use crate::crash::load::{Entry, Load, Outcome, Round, Shape};
use crate::crash::model::Op;
use crate::crash::{random, run};
use crate::member::{Home, Member};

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

/// Fills the disk with one file.
fn fill(path: &Path) {
    let mut file = std::fs::File::create(path).expect("an empty file needs no space");
    let chunk = [1; 4096];
    while file.write_all(&chunk).is_ok() {}
}

/// Runs a load until the counter reaches its target.
///
/// # Panics
/// When the member exits, or the counter does not start to grow, or stops growing.
async fn load_until(
    member: &mut Member,
    ledger: &Ledger,
    shape: Shape,
    rng: &mut StdRng,
    what: &str,
    count: impl Fn(&Load) -> bool,
) -> Round {
    let load = Load::start(member, ledger, shape, rng).await;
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
    load.finish().await
}

/// Kills the member, restarts it, and compares all data again.
async fn restart(member: &mut Member, ledger: &mut Ledger, rng: &mut StdRng) {
    member.assert_calm();
    member.kill();
    member.start().await;
    ledger.settle(member, Round::default(), rng).await;
}

async fn compare(member: &Member, ledger: &mut Ledger, home: &Home) {
    if let Some(reference) = harness::optional_reference().map(|reference| Kind::Etcd(reference.etcd)) {
        Mirror::start(&reference, home.path()).await.compare(ledger, member).await;
    }
}

/// Checks that requests that free space are served on a full disk. Repeats the load until one round has no unanswered requests and there
/// has been a compaction.
async fn free_space(member: &mut Member, ledger: &mut Ledger, rng: &mut StdRng) {
    let frees = |entry: &&Entry| matches!(entry.op, Op::Delete { .. } | Op::Compact { .. } | Op::Revoke { .. });
    let (begun, compacted) = (Instant::now(), ledger.compacted);
    loop {
        let load = Load::start(member, ledger, LIGHT, rng).await;
        let started = Instant::now();
        // A writer stops at its first unanswered request.
        while started.elapsed() < Duration::from_secs(2) || (load.acknowledged() < ACKNOWLEDGED && load.unknown().is_empty()) {
            assert!(
                started.elapsed() < 4 * TIMEOUT,
                "only {} requests are acknowledged:\n{}",
                load.acknowledged(),
                log_tail(&member.log())
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let round = load.finish().await;
        assert!(member.exited().is_none(), "the member has exited:\n{}", log_tail(&member.log()));
        let refused = round.entries().filter(frees).find(|entry| matches!(entry.outcome, Outcome::Refused));
        assert!(refused.is_none(), "a request that frees space was refused: {refused:?}");
        let was_tried = round.writers.iter().flatten().any(|entry| frees(&entry));
        let unanswered = round.entries().find(|entry| matches!(entry.outcome, Outcome::Unknown(_))).cloned();
        if unanswered.is_some() {
            // On a busy machine a request may time out and take effect later. Kill the member, because the request cannot take effect after
            // a crash.
            member.assert_calm();
            member.kill();
            member.start().await;
        }
        ledger.settle(member, round, rng).await;
        if was_tried && unanswered.is_none() && ledger.compacted > compacted {
            return;
        }
        assert!(begun.elapsed() < 4 * TIMEOUT, "too few requests are answered, or there is no compaction: {unanswered:?}");
    }
}

async fn full_disk(restarted: bool) {
    let mut rng = random();
    let (home, program) = (Home::new("full"), Kind::subject());
    if program.is_etcd() {
        return; // etcd exits when the disk is full.
    }
    let disk = small_disk(&home.path().join("disk"), DISK_BYTES).expect("mounting a tmpfs needs root");
    let mut member = Member::new(&program, home.path(), &disk.path.join("data"), &[]);
    let mut ledger = Ledger::new();
    member.start().await;
    let ballast = disk.path.join("ballast");
    fill(&ballast);
    let round = load_until(&mut member, &ledger, HEAVY, &mut rng, "full disk", |load| load.no_space() >= REFUSALS).await;
    // This also reads all existing data.
    ledger.settle(&member, round, &mut rng).await;
    if restarted {
        restart(&mut member, &mut ledger, &mut rng).await;
    }

    free_space(&mut member, &mut ledger, &mut rng).await;
    std::fs::remove_file(&ballast).expect("the ballast can be removed");
    let round = load_until(&mut member, &ledger, LIGHT, &mut rng, "space freed", |load| load.puts() >= PUTS).await;
    ledger.settle(&member, round, &mut rng).await;
    restart(&mut member, &mut ledger, &mut rng).await;
    compare(&member, &mut ledger, &home).await;
    member.kill();
    println!("{}", ledger.summary("full disk"));
}

#[test]
#[ignore = "needs root for mounting a tmpfs"]
fn survives_full_disk() {
    run(full_disk(false));
}

#[test]
#[ignore = "needs root for mounting a tmpfs"]
fn survives_crash_on_full_disk() {
    run(full_disk(true));
}

#[test]
fn recovers_from_exceeded_quota() {
    run(async {
        let mut rng = random();
        let (home, program) = (Home::new("quota"), Kind::subject());
        if program.is_etcd() {
            return; // etcd's alarm must be disarmed manually.
        }
        let mut member = Member::new(&program, home.path(), &home.path().join("data"), &[QUOTA]);
        let mut ledger = Ledger::new();
        member.start().await;
        let round = load_until(&mut member, &ledger, HEAVY, &mut rng, "quota exceeded", |load| load.no_space() >= REFUSALS).await;
        ledger.settle(&member, round, &mut rng).await;
        assert!(has_alarm(&member).await, "no alarm");
        restart(&mut member, &mut ledger, &mut rng).await;
        assert!(has_alarm(&member).await, "no alarm after a restart");

        // Deletes and compactions free space; then Puts succeed until the quota is exhausted again.
        let again = Shape { compact: true, ..HEAVY };
        let round = load_until(&mut member, &ledger, again, &mut rng, "room within the quota", |load| load.puts() >= PUTS).await;
        ledger.settle(&member, round, &mut rng).await;
        let round = load_until(&mut member, &ledger, LIGHT, &mut rng, "low usage", |load| load.puts() >= 4 * PUTS).await;
        ledger.settle(&member, round, &mut rng).await;
        let begun = Instant::now();
        while has_alarm(&member).await {
            assert!(begun.elapsed() < TIMEOUT, "the alarm was not cleared");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        restart(&mut member, &mut ledger, &mut rng).await;
        compare(&member, &mut ledger, &home).await;
        println!("{}", ledger.summary("quota"));
    });
}

async fn has_alarm(member: &Member) -> bool {
    member.client().has_alarm().await.expect("Alarm succeeds")
}
