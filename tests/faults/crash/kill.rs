//! kill -9 at random times, and SIGTERM: the process exits, but the operating system keeps running.

use std::time::{Duration, Instant};

use harness::Kind;
use rand::prelude::*;
use rand::rngs::StdRng;

use crate::crash::ledger::{Ledger, Mirror};
use crate::crash::load::{Load, Shape};
use crate::crash::{random, run, setting};
use crate::member::{Home, Member};

/// The largest number of requests in a round. More requests would not add coverage.
const MAX_REQUESTS: u64 = 800;

/// A load whose parameters vary between rounds.
pub fn shape(rng: &mut StdRng) -> Shape {
    Shape {
        writers: *[1, 3, 8].choose(rng).expect("not empty"),
        heavy: rng.random_ratio(1, 6),
        compact: rng.random_ratio(2, 3),
        defragment: rng.random_ratio(1, 3),
    }
}

/// Runs the load until a random number of requests is acknowledged, and sometimes for several seconds, during which the log is purged.
pub async fn run_for_a_while(load: &Load, rng: &mut StdRng) {
    /// Even a slow disk acknowledges requests within this time.
    const TIMEOUT: Duration = Duration::from_secs(10);
    let begun = Instant::now();
    if rng.random_ratio(1, 10) {
        tokio::time::sleep(Duration::from_millis(rng.random_range(5_000..7_000))).await;
    }
    let wanted = rng.random_range(0..MAX_REQUESTS);
    while load.acknowledged() < wanted && begun.elapsed() < TIMEOUT {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..20))).await;
}

/// Restarts a member after a crash, sometimes after killing it once more during its start.
pub async fn start_again(member: &mut Member, ledger: &mut Ledger, rng: &mut StdRng) {
    if rng.random_ratio(1, 3) {
        member.spawn();
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..150))).await;
        member.kill();
    }
    let took = member.start().await;
    ledger.note_start(took);
}

async fn killed_under_load(name: &str, rounds: u64, reference: Option<Kind>, one_writer: bool) {
    let mut rng = random();
    let (home, program) = (Home::new(name), Kind::subject());
    let mut mirror = match reference {
        Some(reference) => Some(Mirror::start(&reference, home.path()).await),
        None => None,
    };
    let mut member = Member::new(&program, home.path(), &home.path().join("data"), &[]);
    let mut ledger = Ledger::new();
    member.start().await;
    for _ in 0..rounds {
        let shape = if one_writer { Shape { writers: 1, ..shape(&mut rng) } } else { shape(&mut rng) };
        let load = Load::start(&member, &ledger, shape, &mut rng).await;
        run_for_a_while(&load, &mut rng).await;
        member.assert_calm();
        member.kill();
        let round = load.finish().await;
        start_again(&mut member, &mut ledger, &mut rng).await;
        ledger.settle(&member, round, &mut rng).await;
        if let Some(mirror) = &mut mirror {
            mirror.compare(&mut ledger, &member).await;
        }
        member.assert_calm();
    }
    println!("{}", ledger.summary(name));
}

/// Runs many writers. If a reference etcd is available, it gets the same requests in the same order, and HashKV is compared after each
/// round.
#[test]
fn killed_member_loses_nothing() {
    let rounds = setting("QUORATE_KILL_ROUNDS", 5, 20);
    run(killed_under_load("kill", rounds, harness::optional_reference().map(|reference| Kind::Etcd(reference.etcd)), false));
}

/// Runs a single writer, whose requests are also sent to the reference etcd one at a time.
#[test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
fn killed_member_hash_matches_reference() {
    run(killed_under_load(
        "kill-one-writer",
        setting("QUORATE_KILL_ROUNDS", 5, 20).div_ceil(5),
        Some(Kind::Etcd(harness::reference().etcd)),
        true,
    ));
}

#[test]
fn sigterm_exits_cleanly_and_loses_nothing() {
    run(async {
        let mut rng = random();
        let (home, program) = (Home::new("stop"), Kind::subject());
        let mut member = Member::new(&program, home.path(), &home.path().join("data"), &[]);
        let mut ledger = Ledger::new();
        member.start().await;
        for _ in 0..setting("QUORATE_STOP_ROUNDS", 2, 5) {
            let load = Load::start(&member, &ledger, shape(&mut rng), &mut rng).await;
            run_for_a_while(&load, &mut rng).await;
            let status = member.stop().await;
            // etcd re-raises the signal instead of exiting with code 0.
            assert!(program.is_etcd() || status.code() == Some(0), "{status}: {}", member.log());
            member.assert_calm();
            let round = load.finish().await;
            let took = member.start().await;
            ledger.note_start(took);
            ledger.settle(&member, round, &mut rng).await;
        }
        println!("{}", ledger.summary("stop"));
    });
}

#[test]
fn second_server_on_same_directory_is_refused() {
    run(async {
        let (home, program) = (Home::new("two"), Kind::subject());
        if program.is_etcd() {
            return; // etcd waits for the lock instead.
        }
        let data = home.path().join("data");
        let mut first = Member::new(&program, home.path(), &data, &[]);
        let mut second = Member::new(&program, home.path(), &data, &[]);
        first.start().await;
        let refusal = second.try_start().await.expect_err("the directory is in use");
        assert_eq!(refusal.status.code(), Some(1), "{refusal:?}");
        assert!(refusal.log.contains(&*data.to_string_lossy()) && refusal.log.contains("in use"), "{refusal:?}");
        assert!(first.answers().await);
        first.kill();
        second.start().await;
    });
}
