//! The steps of a crash test: load, restart, and comparison with the ledger.

use std::path::Path;
use std::time::{Duration, Instant};

use harness::{Home, Kind, Member, TIMEOUT, eventually};
use rand::prelude::*;
use rand::rngs::StdRng;

use crate::crash::ledger::{Ledger, Mirror};
use crate::crash::load::{LedgerLoad, Round, Shape};

/// The largest number of requests in a round. More requests would not add coverage.
const MAX_REQUESTS: u64 = 800;

/// After this time a round makes do with fewer requests, so that large values on a slow disk do not prolong the test.
const ROUND_BUDGET: Duration = Duration::from_secs(10);

/// The member under test, and the data that it must have.
pub struct Trial<'a> {
    pub member: Member,
    pub ledger: Ledger,
    rng: &'a mut StdRng,
}

impl<'a> Trial<'a> {
    /// Starts a new member with its data in `data`.
    pub async fn start(home: &Home, data: &Path, flags: &[&str], rng: &'a mut StdRng) -> Trial<'a> {
        let mut member = Member::in_dir(&Kind::subject(), home.path(), data, flags);
        member.launch().await;
        Trial { member, ledger: Ledger::new(), rng }
    }

    pub async fn load(&mut self, shape: Shape) -> LedgerLoad {
        LedgerLoad::start(&self.member, &self.ledger, shape, self.rng).await
    }

    /// Load parameters that vary between rounds.
    pub fn random_shape(&mut self) -> Shape {
        Shape {
            writers: *[1, 3, 8].choose(self.rng).expect("not empty"),
            heavy: self.rng.random_ratio(1, 6),
            compact: self.rng.random_ratio(2, 3),
            defragment: self.rng.random_ratio(1, 3),
        }
    }

    /// Starts a load, and waits until a random number of requests is acknowledged: at least one, however slow the member is. Some rounds
    /// last several seconds, so that the member's periodic work runs too.
    ///
    /// # Panics
    /// If the member acknowledges no request, because a crash could then lose nothing.
    pub async fn load_for_a_while(&mut self, shape: Shape) -> LedgerLoad {
        let load = self.load(shape).await;
        eventually("the member acknowledges a request", TIMEOUT, async || {
            if load.acknowledged() > 0 {
                Ok(())
            } else {
                Err(format!("{} refused for space; failed: {:?}", load.no_space(), load.unknown()))
            }
        })
        .await;

        let begun = Instant::now();
        if self.rng.random_ratio(1, 10) {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(5_000..7_000))).await;
        }
        let wanted = self.rng.random_range(0..MAX_REQUESTS);
        while load.acknowledged() < wanted && begun.elapsed() < ROUND_BUDGET {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..20))).await;
        load
    }

    /// Kills the member, which must not have panicked.
    pub fn kill(&mut self) {
        assert!(!self.member.has_panicked(), "the member panicked");
        self.member.kill();
    }

    /// Restarts the member after a crash, sometimes after killing it once more during its start, and settles the round.
    pub async fn recover(&mut self, round: Round) {
        if self.rng.random_ratio(1, 3) {
            self.member.spawn();
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..150))).await;
            self.member.kill();
        }
        self.ledger.note_start(self.member.launch().await);
        self.settle(round).await;
    }

    /// Compares the member with the ledger, and adds the round's data to the ledger.
    pub async fn settle(&mut self, round: Round) {
        self.ledger.settle(&self.member, round, self.rng).await;
    }

    /// Compares the member with the reference etcd, if there is one.
    pub async fn compare(&mut self, mirror: &mut Option<Mirror>) {
        if let Some(mirror) = mirror {
            mirror.compare(&mut self.ledger, &self.member).await;
        }
    }
}
