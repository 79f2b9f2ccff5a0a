//! Embedded nodes without an operator, whose machines are cloned, rolled back, reinstalled, moved and replaced. `JOIN` is one DNS name,
//! and each machine sees changes of its records with a delay of its own. Some clusters begin with one server, some follow an abandoned
//! cluster, and in some the nodes advertise names.
//!
//! Like a rolling operation, a run waits until all nodes report redundancy before it injects the next fault. It checks four invariants:
//!
//! | invariant | |
//! |---|---|
//! | history | there is one cluster, and it has every acknowledged write, at the revision that was acknowledged |
//! | convergence | after each fault the desired servers vote, spread over the zones, and no node has a warning |
//! | redundancy | at the first moment that all nodes report redundancy, the loss of any node stops no write |
//! | liveness | writes resume while a majority of the servers' machines runs, and after a server of an abandoned cluster is gone |
//!
//! `cargo sim node_seeds` runs it, with the variables in `main.rs`.

mod beginnings;
mod faults;
mod fleet;

use std::sync::Arc;

use quorate::internals::sim::{Cluster, Fault, Image};
use rand::seq::SliceRandom;
use tokio::task::LocalSet;

use self::fleet::{Fleet, Violation};
use crate::scenario::Report;
use crate::{Suite, check_built_in_bugs, check_seeds, simulate};

/// Seeds that have found a bug, each with a short description. They run every time.
const FAILED_BEFORE: &[(u64, &str)] = &[(20_048, "a moved server counted as redundant before the membership had its address")];

/// The guards that can be switched off, each with the invariant that must then fail.
const BUILT_IN_BUGS: [(Fault, &str); 6] = [
    (Fault::CopiesAccepted, "history: "),
    (Fault::SilentRecordsIgnored, "history: "),
    (Fault::NoRefill, "convergence: "),
    (Fault::BlindHealth, "redundancy: "),
    (Fault::OutdatedDataServed, "history: "),
    (Fault::HiddenVoters, "liveness: "),
];

const REQUIRED_EVENTS: &[&str] = &[
    "partitioned bootstraps",
    "Clone",
    "CloneServers",
    "RollBack",
    "Reinstall",
    "Move",
    "Replace",
    "Remove",
    "Restart",
    "Partition",
    "OneWay",
    "LateDisks",
    "Unmount",
    "Leftover",
    "StalledSuccessor",
    "growths from one server",
    "copies with the same address",
    "leaders lost during a succession",
    "losses of a server",
    "stalled voters replaced",
];

pub const NODES: Suite =
    Suite { test: "node_seeds", run, failed_before: FAILED_BEFORE, required_events: REQUIRED_EVENTS, built_in_bugs: &BUILT_IN_BUGS };

const FAULTS_PER_RUN: usize = 4;

fn run(seed: u64, fault: Option<Fault>, record_events: bool) -> Report {
    simulate(seed, fault, async |cluster| LocalSet::new().run_until(play(cluster, seed, record_events)).await)
}

async fn play(cluster: Arc<Cluster>, seed: u64, record_events: bool) -> Report {
    if record_events {
        cluster.record_events();
    }
    let mut fleet = Fleet::new(cluster.clone(), seed);
    let outcome = survive(&mut fleet).await;
    report(fleet, outcome)
}

fn report(fleet: Fleet, outcome: Result<(), Violation>) -> Report {
    let cluster = fleet.cluster.clone();
    let violations = fleet.forks().into_iter().chain(outcome.err()).chain(cluster.failures()).collect();
    Report { violations, trace: cluster.trace(), lines: cluster.lines(), counts: fleet.into_counts() }
}

async fn survive(fleet: &mut Fleet) -> Result<(), Violation> {
    beginnings::begin(fleet).await?;
    fleet.until_redundant().await?;
    for _ in 0..FAULTS_PER_RUN {
        faults::inject(fleet).await?;
        fleet.until_redundant().await?;
        fleet.check_loss_of_a_node().await?;
    }
    fleet.until_desired().await?;
    fleet.check_history().await
}

#[test]
fn node_seeds_violate_no_invariant() {
    check_seeds(&NODES);
}

#[test]
fn invariants_find_built_in_bugs() {
    check_built_in_bugs(&NODES);
}

/// The nodes of a large pool wait for the last one, which has a random place among the records.
#[test]
fn cost_of_a_bootstrap_is_linear_in_the_fleet() {
    let events = |machines: usize, seed: u64| {
        let bootstrap = async |cluster: Arc<Cluster>| {
            let mut fleet = Fleet::new(cluster.clone(), seed);
            fleet.config.servers = quorate::embed::Servers::Three;
            let mut order: Vec<usize> = (0..machines).map(|_| fleet.add(&Image::default())).collect();
            order.shuffle(&mut fleet.rng);
            order[1..].iter().for_each(|machine| fleet.start(*machine));
            fleet.pause(20_000..20_001).await;
            let trace = cluster.trace();

            fleet.start(order[0]);
            let outcome = fleet.until_redundant().await;
            Report { trace, ..report(fleet, outcome) }
        };
        let report = simulate(seed, None, async |cluster| LocalSet::new().run_until(bootstrap(cluster)).await);
        assert_eq!(report.violations, Vec::<String>::new(), "{machines} machines, seed {seed}");
        report.trace.1
    };
    for seed in 1..=3 {
        // A bootstrap would not wait for a node beyond the 64 records that are used.
        let [small, large] = [20, 60].map(|machines| events(machines, seed));
        assert!(large < 4 * small, "seed {seed}: {small} events with 20 machines, and {large} with 60");
    }
}

/// The reboot outlasts the default of `KV_REPLACE_AFTER`. The server stays one only if no client can take its place.
#[test]
fn reboot_of_four_minutes_costs_no_write_and_no_redundancy() {
    let reboot = async |fleet: &mut Fleet, machines: usize| {
        fleet.config.servers = quorate::embed::Servers::Three;
        fleet.config.replace_after = None;
        fleet.has_zones = false;
        let all: Vec<usize> = (0..machines).map(|_| fleet.add(&Image::default())).collect();
        all.iter().for_each(|machine| fleet.start(*machine));
        fleet.until_desired().await?;

        let server = fleet.servers()[0];
        fleet.stop(server);
        for _ in 0..8 {
            fleet.pause(30_000..30_001).await;
            fleet.until_live("during the reboot").await?;
        }
        fleet.start(server);
        fleet.until_desired().await?;
        assert_eq!(fleet.servers().contains(&server), machines == 3, "{machines} machines");
        fleet.check_history().await
    };
    for (seed, machines) in [(1, 3), (2, 4)] {
        let play = async |cluster: Arc<Cluster>| {
            let mut fleet = Fleet::new(cluster, seed);
            let outcome = reboot(&mut fleet, machines).await;
            report(fleet, outcome)
        };
        let report = simulate(seed, None, async |cluster| LocalSet::new().run_until(play(cluster)).await);
        assert_eq!(report.violations, Vec::<String>::new(), "{machines} machines");
    }
}
