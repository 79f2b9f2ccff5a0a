//! kill -9 at random times, and SIGTERM: the process exits, but the operating system keeps running.

use harness::{Home, Kind, Member, Reference};

use crate::crash::ledger::Mirror;
use crate::crash::load::Shape;
use crate::crash::trial::Trial;
use crate::crash::{random, setting};

async fn killed_under_load(name: &str, rounds: u64, reference: Option<Reference>, one_writer: bool) {
    let (mut rng, home) = (random(), Home::new(name));
    let mut mirror = Mirror::start(reference, home.path()).await;
    let mut trial = Trial::start(&home, &home.path().join("data"), &[], &mut rng).await;
    for _ in 0..rounds {
        let shape = trial.random_shape();
        let load = trial.load_for_a_while(if one_writer { Shape { writers: 1, ..shape } } else { shape }).await;
        trial.kill();
        trial.recover(load.finish().await).await;
        trial.compare(&mut mirror).await;
        assert!(!trial.member.has_panicked(), "the member panicked");
    }
    println!("{}", trial.ledger.summary(name));
}

/// Runs many writers. If a reference etcd is available, it gets the same requests in the same order, and HashKV is compared after each
/// round.
#[tokio::test]
#[ignore = "slow"]
async fn killed_member_loses_nothing() {
    let rounds = setting("QUORATE_KILL_ROUNDS", 5, 20);
    killed_under_load("kill", rounds, harness::optional_reference(), false).await;
}

/// Runs a single writer, whose requests are also sent to the reference etcd one at a time.
#[tokio::test]
#[ignore = "needs etcd: set QUORATE_REFERENCE_DIR"]
async fn killed_member_hash_matches_reference() {
    let rounds = setting("QUORATE_KILL_ROUNDS", 5, 20).div_ceil(5);
    killed_under_load("kill-one-writer", rounds, Some(harness::reference()), true).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn sigterm_exits_cleanly_and_loses_nothing() {
    let (mut rng, home) = (random(), Home::new("stop"));
    let mut trial = Trial::start(&home, &home.path().join("data"), &[], &mut rng).await;
    for _ in 0..setting("QUORATE_STOP_ROUNDS", 2, 5) {
        let shape = trial.random_shape();
        let load = trial.load_for_a_while(shape).await;
        let status = trial.member.stop().await;
        // etcd re-raises the signal instead of exiting with code 0.
        assert!(trial.member.kind.is_etcd() || status.code() == Some(0), "{status}: {}", trial.member.log());
        assert!(!trial.member.has_panicked(), "the member panicked");
        let round = load.finish().await;
        trial.ledger.note_start(trial.member.launch().await);
        trial.settle(round).await;
    }
    println!("{}", trial.ledger.summary("stop"));
}

#[tokio::test]
async fn second_server_on_same_directory_is_refused() {
    let (home, program) = (Home::new("two"), Kind::subject());
    if program.is_etcd() {
        return; // etcd waits for the lock instead.
    }
    let data = home.path().join("data");
    let mut first = Member::in_dir(&program, home.path(), &data, &[]);
    let mut second = Member::in_dir(&program, home.path(), &data, &[]);
    first.launch().await;
    let refusal = second.try_launch().await.expect_err("the directory is in use");
    assert_eq!(refusal.status.code(), Some(1), "{refusal:?}");
    assert!(refusal.log.contains(&*data.to_string_lossy()) && refusal.log.contains("in use"), "{refusal:?}");
    assert!(first.serves().await);
    first.kill();
    second.launch().await;
}
