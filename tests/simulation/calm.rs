//! Heavy ordinary life without any fault, during which no guard may fire.
//!
//! Clients write, compact every second or so, compare hashes, download backups, and [watch slowly](watchers). The members run all their
//! hash checks and continuous backups, and are restarted cleanly, one at a time. A seed fails on:
//!
//! - an alarm, a hash mismatch, or a member that stops or refuses to start;
//! - an election, unless the leader is being stopped;
//! - a critical status at a member that has completed its start;
//! - a connection that a running member closes;
//! - a backup store that does not restore the last write.
//!
//! `cargo sim calm_seeds` runs it, with the variables in `main.rs`.

mod clients;
mod watchers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate::Config;
use quorate::backup::{self, BackupConfig};
use quorate::internals::sim::{Cluster, Fault, HostConditions, ServerSettings};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use crate::scenario::Report;
use crate::{Suite, check_built_in_bugs, check_seeds, simulate};

pub const CALM: Suite = Suite {
    test: "calm_seeds",
    run,
    failed_before: &[],
    required_events: &[
        "backups downloaded",
        "compactions",
        "hashes compared by a client",
        "in the product: hashes compared",
        "pauses of a watcher",
        "restarts of a follower",
        "restarts of the leader",
        "watches resumed after a compaction",
    ],
    built_in_bugs: &[(Fault::UnpinnedHashes, "")],
};

/// Events that the members count, and that a calm run must not have.
const FORBIDDEN_EVENTS: [&str; 2] = ["hash mismatches", "connections closed"];

const DURATION: Duration = Duration::from_secs(35);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a member may take to become healthy after its start, and the backups to save a write.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of a run, which all its tasks share.
struct Run {
    cluster: Arc<Cluster>,
    rng: RefCell<StdRng>,
    /// The member that is being restarted, until it is healthy again.
    restarting: Cell<Option<usize>>,
    /// The highest term that the planned changes of the leader explain.
    planned_term: Cell<u64>,
    /// The revision of the newest acknowledged write.
    revision: Cell<i64>,
    counts: RefCell<BTreeMap<String, u64>>,
    violations: RefCell<Vec<String>>,
}

fn run(seed: u64, fault: Option<Fault>, record_events: bool) -> Report {
    simulate(seed, fault, async |cluster| {
        if record_events {
            cluster.record_events();
        }
        let run = Rc::new(Run {
            cluster: cluster.clone(),
            rng: StdRng::seed_from_u64(seed).into(),
            restarting: Cell::default(),
            planned_term: Cell::default(),
            revision: Cell::default(),
            counts: RefCell::default(),
            violations: RefCell::default(),
        });
        if let Err(violation) = LocalSet::new().run_until(run.clone().play()).await {
            run.blame(violation);
        }

        let in_product = quorate::internals::sim::counts();
        let fired = FORBIDDEN_EVENTS.iter().filter_map(|event| Some(format!("{event}: {}", in_product.get(event)?)));
        let violations = cluster.failures().into_iter().chain(run.violations.take()).chain(fired).collect();
        let mut counts = run.counts.take();
        counts.extend(in_product.into_iter().map(|(event, times)| (format!("in the product: {event}"), times)));
        Report { violations, trace: cluster.trace(), lines: cluster.lines(), counts }
    })
}

impl Run {
    async fn play(self: Rc<Self>) -> Result<(), String> {
        let backup = self.start_members();
        for member in self.members() {
            self.until_healthy(member).await?;
        }
        self.planned_term.set(self.term().await);

        let mut tasks = clients::start(&self);
        tasks.extend([spawn_local(watchers::slow(self.clone())), spawn_local(watchers::pausing(self.clone()))]);
        let observer = spawn_local(self.clone().observe());

        // One member keeps running in half of the runs, so that connections live for long.
        let spared = self.one_in(2).then_some(watchers::FAVOURITE);
        while self.cluster.now() < DURATION && self.violations.borrow().is_empty() {
            self.pause(0..6000).await;
            let member = if self.one_in(3) { self.cluster.leader().ok_or("there is no leader")? } else { self.any_member() };
            if Some(member) != spared {
                self.restart(member).await?;
            }
        }

        tasks.iter().for_each(tokio::task::JoinHandle::abort);
        self.check_backups(&backup).await?;
        observer.abort();
        Ok(())
    }

    /// Starts a new cluster with random settings. Returns those of its backups.
    fn start_members(&self) -> BackupConfig {
        let mut config = Config::default().without_listeners();
        config.memory_limit = self.pick(&[None, Some(128 << 20)]);
        config.snapshot_catchup_entries = self.pick(&[5, 5000]);
        config.compact_hash_check_time = Duration::from_millis(self.pick(&[300, 2000]));
        config.corrupt_check_time = Duration::from_millis(self.pick(&[500, 3000]));
        self.cluster.add_founders(self.pick(&[3, 3, 3, 3, 3, 5]), &config);

        std::fs::create_dir(self.cluster.store_dir()).unwrap();
        let mut backup = BackupConfig::new(self.cluster.store_dir());
        backup.continuous = Some(Duration::from_millis(self.pick(&[200, 1000])));
        backup.schedule = Some("*/10 * * * * *".into());
        backup.jitter = Duration::ZERO;
        backup.keep = 2;
        self.cluster.run_full_servers(ServerSettings { backup: backup.clone(), work_ms: self.pick(&[5, 20, 50]) });

        for member in self.members() {
            self.cluster.set_host_conditions(member, HostConditions { sync_ms: (0, self.pick(&[2, 10, 30])), ..HostConditions::default() });
            self.cluster.start(member);
        }
        backup
    }

    /// One step of a rolling restart.
    async fn restart(&self, member: usize) -> Result<(), String> {
        let is_leader = self.cluster.leader() == Some(member);
        self.count(if is_leader { "restarts of the leader" } else { "restarts of a follower" });
        self.planned_term.set(self.planned_term.get() + u64::from(is_leader));
        self.restarting.set(Some(member));

        self.cluster.stop(member).await;
        self.pause(self.pick(&[0..200, 0..5000])).await;
        self.cluster.start(member);
        self.until_healthy(member).await?;

        self.restarting.set(None);
        Ok(())
    }

    async fn until_healthy(&self, member: usize) -> Result<(), String> {
        let deadline = self.cluster.now() + SETTLE_TIMEOUT;
        loop {
            let status = self.cluster.server_status(member).await.unwrap_or_default();
            if status["state"] == "healthy" && self.cluster.health(member).await == Some(Ok(())) {
                return Ok(());
            }
            if self.cluster.now() > deadline {
                return Err(format!("member {member} is not healthy {SETTLE_TIMEOUT:?} after its start: {}", status["problems"]));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the members' alarms, terms and statuses.
    async fn observe(self: Rc<Self>) {
        while self.violations.borrow().is_empty() {
            sleep(POLL_INTERVAL).await;
            let term = self.term().await;
            if term > self.planned_term.get() {
                self.blame(format!("an unplanned election has led to term {term}"));
            }

            for member in self.members() {
                let alarms = self.cluster.at(member, async |client| client.last_alarms()).await.unwrap_or_default();
                if !alarms.is_empty() {
                    self.blame(format!("member {member} has alarms: {alarms:?}"));
                }

                // A member that stops or starts cannot serve, and is right to say so.
                let was_restarting = self.restarting.get() == Some(member);
                let status = self.cluster.server_status(member).await.unwrap_or_default();
                if status["state"] == "critical" && !was_restarting && self.restarting.get() != Some(member) {
                    self.blame(format!("the status of member {member} is critical: {}", status["problems"]));
                }
            }
        }
    }

    async fn check_backups(&self, backup: &BackupConfig) -> Result<(), String> {
        let revision = self.revision.get();
        let deadline = self.cluster.now() + SETTLE_TIMEOUT;
        while self.cluster.now() < deadline && !backup::Listing::read(backup).is_ok_and(|it| it.restorable.is_ok_and(|end| end >= revision))
        {
            sleep(POLL_INTERVAL).await;
        }

        let restored = backup::rehearse(backup, self.cluster.dir()).map_err(|error| format!("the backups do not restore: {error}"))?;
        if restored.revision >= revision { Ok(()) } else { Err(format!("the backups end at {}, before {revision}", restored.revision)) }
    }

    /// The highest term of any running member.
    async fn term(&self) -> u64 {
        let mut term = 0;
        for member in self.members() {
            term = term.max(self.cluster.at(member, async |client| client.last_status().raft_term).await.unwrap_or(0));
        }
        term
    }

    // ---- Chance and reports

    fn members(&self) -> Range<usize> {
        0..self.cluster.slot_count()
    }

    fn any_member(&self) -> usize {
        self.rng.borrow_mut().random_range(self.members())
    }

    fn one_in(&self, times: u32) -> bool {
        self.rng.borrow_mut().random_ratio(1, times)
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices.choose(&mut *self.rng.borrow_mut()).expect("a choice").clone()
    }

    fn number(&self, range: Range<u64>) -> u64 {
        self.rng.borrow_mut().random_range(range)
    }

    async fn pause(&self, milliseconds: Range<u64>) {
        sleep(Duration::from_millis(self.number(milliseconds))).await;
    }

    fn count(&self, event: &str) {
        self.cluster.note(&format!("== {event}"));
        *self.counts.borrow_mut().entry(event.into()).or_default() += 1;
    }

    fn blame(&self, violation: String) {
        self.cluster.note_message(&violation);
        self.violations.borrow_mut().push(violation);
    }
}

#[test]
fn calm_seeds_trigger_no_guard() {
    check_seeds(&CALM);
}

#[test]
fn calm_checkers_find_built_in_bugs() {
    check_built_in_bugs(&CALM);
}
