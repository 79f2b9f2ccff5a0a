//! Crash tests: the real binary runs under load while external faults are injected. All acknowledged data must exist afterwards, and the
//! member must never serve wrong data.
//!
//! | file | fault | count (default, CI) | override |
//! |---|---|---|---|
//! | `kill.rs` | kill -9 at random under load, also during the start | 5, 20 rounds | `QUORATE_KILL_ROUNDS` |
//! | `kill.rs` | SIGTERM under load; two servers on one directory | 2, 5 rounds | `QUORATE_STOP_ROUNDS` |
//! | `power.rs` | the disk loses power | 3, 8 rounds | `QUORATE_POWER_ROUNDS` |
//! | `flip.rs` | a byte is flipped in a file of a stopped member | 3, 12 for each kind of file | `QUORATE_FLIPS` |
//! | `sync.rs` | fsync, fdatasync or a write fails with EIO | 1, 2 rounds of each | `QUORATE_SYNC_ROUNDS` |
//! | `full.rs` | the disk, or the space quota, is full | once | |
//!
//! The harness's `Member` runs a process, `wire.rs` is its client, `load.rs` generates the load and records every response,
//! `model.rs` knows the expected effect of each request, and `ledger.rs` compares the stored data with the record. `trial.rs` has
//! the steps that the tests share. Where a reference etcd is available (`QUORATE_REFERENCE_DIR`) it gets the same requests in the same
//! order, and HashKV must be equal.
//!
//! `power.rs` and `full.rs` mount file systems, which needs root, and `sync.rs` needs strace. Those tests, and the test that only compares
//! with etcd, run only with `-- --include-ignored`. The others are slow, and need `cargo full`. `QUORATE_CRASH_SEED` repeats a run's random
//! choices (not its timing), `QUORATE_CRASH_KEEP=1` keeps the directories of a failed test, `QUORATE_SUBJECT=etcd` checks the tests
//! themselves on etcd.
//!
//! ```text
//! cargo full --test faults crash::                 # a minute or two
//! QUORATE_KILL_ROUNDS=200 cargo full --test faults crash::kill::killed -- --nocapture
//! CI=true QUORATE_REFERENCE_DIR=/opt/etcd cargo test --test faults crash:: -- --include-ignored --nocapture
//! ```

mod flip;
mod full;
mod kill;
mod ledger;
mod load;
mod model;
mod power;
mod sync;
mod trial;
mod wire;

use std::sync::OnceLock;

use rand::prelude::*;
use rand::rngs::StdRng;

/// Whether the tests run their full number of rounds.
fn on_ci() -> bool {
    std::env::var("CI").is_ok_and(|ci| ci == "true")
}

/// A number from an environment variable, or its default, which is higher on CI.
fn setting(name: &str, default: u64, on_ci_default: u64) -> u64 {
    harness::setting(name).unwrap_or(if on_ci() { on_ci_default } else { default })
}

/// Returns the random number generator for one test. All tests of a process have the same seed, which is printed when a test fails.
fn random() -> StdRng {
    static SEED: OnceLock<u64> = OnceLock::new();
    let seed =
        *SEED.get_or_init(|| setting("QUORATE_CRASH_SEED", rand::rng().random_range(0..1_000_000), rand::rng().random_range(0..1_000_000)));
    println!("QUORATE_CRASH_SEED={seed}");
    StdRng::seed_from_u64(seed)
}
