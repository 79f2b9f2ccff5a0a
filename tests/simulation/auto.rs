//! Members with `initial-cluster-state=auto` and no operator. Their processes are killed, their links are cut, and their disks are lost or
//! mounted late. Many faults strike just after a member has bootstrapped or joined.
//!
//! A run has several rounds of faults, the first during the bootstrap. After each, all members are started and all links are healed.
//!
//! | invariant | |
//! |---|---|
//! | one cluster | another cluster acknowledges a write only if no disk that had served was left, and the former one never does again |
//! | history | every member has every write that its cluster acknowledged, and no directory that has served becomes empty by itself |
//! | member ids | a member of a healthy cluster that keeps its disk keeps its id |
//! | liveness | all members vote and serve, unless a cluster with data has lost a majority of its disks |
//!
//! `cargo sim auto_seeds` runs it, with the variables in `main.rs`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate::internals::sim::{Cluster, End, Fault, Image, NetworkConditions};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use crate::scenario::Report;
use crate::{Suite, check_built_in_bugs, check_seeds, simulate};

const BUILT_IN_BUGS: [(Fault, &str); 2] = [(Fault::SilentMembersIgnored, "one cluster: "), (Fault::StrandedMembersStay, "liveness: ")];

const REQUIRED_EVENTS: &[&str] =
    &["lost disks", "late disks", "partitions", "replacements", "fresh starts", "lost quorums", "new clusters"];

pub const AUTO: Suite =
    Suite { test: "auto_seeds", run, failed_before: &[], required_events: REQUIRED_EVENTS, built_in_bugs: &BUILT_IN_BUGS };

const TICK: Duration = Duration::from_millis(50);
const WRITE_INTERVAL: Duration = Duration::from_millis(700);

/// The time within which a cluster must heal, and for which one without a quorum is observed.
const HEAL_TIMEOUT: Duration = Duration::from_secs(90);
const LOST_QUORUM_WAIT: Duration = Duration::from_secs(10);

/// Enough time for members that are cut off to form a cluster, if the rules allowed that.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(12);

/// The writes that clients have seen succeed.
#[derive(Default)]
struct Ledger {
    /// The ids of the clusters that have served, in order.
    clusters: Vec<u64>,
    /// The members of the last cluster that have acknowledged a write, and the keys.
    members: BTreeSet<u64>,
    keys: Vec<String>,
    /// Whether the disks of all those members have been missing at once since the last write.
    is_lost: bool,
    violations: Vec<String>,
}

impl Ledger {
    fn record(&mut self, (cluster, member): (u64, u64), key: String) {
        if self.clusters.last() != Some(&cluster) {
            if self.clusters.contains(&cluster) || !(self.clusters.is_empty() || self.is_lost) {
                self.violations.push(format!("one cluster: {cluster:x} serves after {:x?}", self.clusters));
            }
            self.clusters.push(cluster);
            self.members.clear();
            self.keys.clear();
        }
        self.members.insert(member);
        self.keys.push(key);
        self.is_lost = false;
    }
}

async fn write(cluster: Arc<Cluster>, host: usize, ledger: Rc<RefCell<Ledger>>) {
    for count in 0.. {
        sleep(WRITE_INTERVAL).await;
        let Some(ids) = cluster.stored_ids(host) else { continue };
        if !cluster.accepts_clients(host) {
            continue;
        }

        let key = format!("{host}/{count}");
        let written = key.clone();
        if let Ok(Some(Ok(_))) = timeout(WRITE_INTERVAL, cluster.at(host, async move |client| client.key(written).put("").await)).await {
            ledger.borrow_mut().record(ids, key);
        }
    }
}

struct Run {
    cluster: Arc<Cluster>,
    rng: StdRng,
    hosts: Vec<usize>,
    /// The member id in each host's directory, as last seen.
    ids: Vec<Option<u64>>,
    /// A disk that is not mounted, and its host. If a majority returned to a new cluster, nothing could keep them from serving.
    late_disk: Option<(usize, Image)>,
    ledger: Rc<RefCell<Ledger>>,
    counts: BTreeMap<String, u64>,
}

fn run(seed: u64, fault: Option<Fault>, record_events: bool) -> Report {
    simulate(seed, fault, async |cluster| {
        if record_events {
            cluster.record_events();
        }
        let mut rng = StdRng::seed_from_u64(seed);
        let size = if rng.random_ratio(1, 4) { 5 } else { 3 };
        let hosts = (0..size).map(|_| cluster.add_host()).collect();
        let mut run = Run { cluster, rng, hosts, ids: vec![None; size], late_disk: None, ledger: Rc::default(), counts: BTreeMap::new() };
        let outcome = LocalSet::new().run_until(run.play()).await;

        let Run { cluster, ledger, mut counts, .. } = run;
        let Ledger { clusters, violations, .. } = ledger.take();
        counts.insert("new clusters".into(), clusters.len().saturating_sub(1) as u64);
        let violations = violations.into_iter().chain(outcome.err()).chain(cluster.failures()).collect();
        Report { violations, trace: cluster.trace(), lines: cluster.lines(), counts }
    })
}

impl Run {
    async fn play(&mut self) -> Result<(), String> {
        let all = self.hosts.clone();
        for &host in &all {
            self.cluster.start_auto(host);
            spawn_local(write(self.cluster.clone(), host, self.ledger.clone()));
        }

        let loses_disks = self.rng.random_ratio(2, 3);
        self.disturb(if loses_disks { &all } else { &[] }).await;
        self.heal(loses_disks).await?;

        // First a minority loses its disks, and then a majority.
        for count in [all.len() / 2, self.rng.random_range(all.len() / 2 + 1..=all.len())] {
            let mut order = all.clone();
            order.shuffle(&mut self.rng);
            let (victims, spared) = order.split_at(count);
            let is_majority = victims.len() > spared.len();

            let before = self.ids.clone();
            match self.rng.random_range(0..3) {
                0 => self.partition(victims),
                1 => spared.iter().for_each(|host| self.end(*host)),
                _ => {}
            }
            victims.iter().for_each(|host| self.lose_disk(*host));
            if self.rng.random_ratio(1, 2) {
                sleep(BOOTSTRAP_WAIT).await;
            }
            self.disturb(victims).await;
            self.heal(is_majority).await?;

            if let Some(host) = spared.iter().find(|host| !is_majority && self.ids[**host] != before[**host]) {
                return Err(format!("member ids: member {host} has kept its disk, but was replaced"));
            }
            if !is_majority && self.ids != before {
                self.count("replacements");
            }
        }
        Ok(())
    }

    fn count(&mut self, event: &str) {
        self.cluster.note(event);
        *self.counts.entry(event.into()).or_default() += 1;
    }

    /// Injects faults. Only `victims` lose their disks.
    async fn disturb(&mut self, victims: &[usize]) {
        if self.rng.random_ratio(1, 2) {
            // Late answers are outdated answers.
            self.cluster.net().set(NetworkConditions { delay_ms: (0, 40), late: 50, late_ms: 2500, broken: 20, ..Default::default() });
        }

        for _ in 0..self.rng.random_range(2..9) {
            let until = Instant::now() + Duration::from_millis(self.rng.random_range(0..4000));
            let mut changed = None;
            while changed.is_none() && Instant::now() < until {
                changed = self.tick().await.filter(|_| self.rng.random_ratio(2, 3));
            }
            let host = changed.filter(|_| self.rng.random_ratio(1, 2)).unwrap_or_else(|| self.rng.random_range(0..self.hosts.len()));

            match self.rng.random_range(0..10) {
                0..3 if victims.contains(&host) => self.lose_disk(host),
                3 | 4 if self.late_disk.is_some() => self.return_disk(),
                5 => self.partition(&[host]),
                6 => self.cluster.net().heal(),
                7 => self.hosts.clone().into_iter().filter(|other| *other != host).for_each(|other| self.end(other)),
                _ => self.end(host),
            }
            self.hosts.iter().filter(|_| self.rng.random_ratio(3, 4)).for_each(|host| self.cluster.start_auto(*host));
        }
        self.return_disk();
    }

    fn end(&mut self, host: usize) {
        self.cluster.end_node(host, if self.rng.random_ratio(1, 2) { End::Killed } else { End::PowerLoss });
    }

    fn partition(&mut self, side: &[usize]) {
        self.count("partitions");
        let is_one_way = self.rng.random_ratio(1, 4);
        for &outside in self.hosts.iter().filter(|host| !side.contains(host)) {
            for &inside in side {
                self.cluster.net().cut(outside, inside);
                if !is_one_way {
                    self.cluster.net().cut(inside, outside);
                }
            }
        }
    }

    fn lose_disk(&mut self, host: usize) {
        self.count("lost disks");
        self.end(host);
        if self.late_disk.is_none() && self.rng.random_ratio(1, 2) {
            self.late_disk = Some((host, self.cluster.image(host)));
        }
        self.restart_on(host, &Image::default());
    }

    fn return_disk(&mut self) {
        if let Some((host, image)) = self.late_disk.take() {
            self.count("late disks");
            self.restart_on(host, &image);
        }
    }

    fn restart_on(&mut self, host: usize, image: &Image) {
        self.end(host);
        self.cluster.install(host, image);
        self.ids[host] = None;
        self.observe();
        self.cluster.start_auto(host);
    }

    async fn tick(&mut self) -> Option<usize> {
        sleep(TICK).await;
        self.observe()
    }

    /// Reads the directories. Returns a host whose member has changed.
    fn observe(&mut self) -> Option<usize> {
        let ledger = self.ledger.clone();
        let ledger = &mut *ledger.borrow_mut();
        let mut changed = None;
        for host in 0..self.hosts.len() {
            let id = self.cluster.stored_ids(host).map(|(_, member)| member);
            match (std::mem::replace(&mut self.ids[host], id), id) {
                (Some(before), None) if ledger.members.contains(&before) => {
                    ledger.violations.push(format!("history: member {host} has discarded its data"));
                }
                (Some(_), None) => self.count("fresh starts"),
                (before, _) if before != id => changed = Some(host),
                _ => {}
            }
        }
        ledger.is_lost |= !self.ids.iter().flatten().any(|id| ledger.members.contains(id));
        changed
    }

    /// Ends all faults, and waits for the cluster. If it may have lost its quorum and has, all disks are wiped, so that the run can go on.
    async fn heal(&mut self, mut may_lose_quorum: bool) -> Result<(), String> {
        self.cluster.note("healing");
        self.cluster.net().heal();
        self.cluster.net().set(NetworkConditions::default());
        self.hosts.iter().for_each(|host| self.cluster.start_auto(*host));

        let began = Instant::now();
        while !self.is_healthy().await {
            if began.elapsed() > HEAL_TIMEOUT {
                let voters: Vec<_> = self.hosts.iter().map(|host| self.cluster.voter_sets(*host)).collect();
                return Err(format!("liveness: the members {:x?} have the voters {voters:x?}", self.ids));
            }
            if may_lose_quorum && began.elapsed() > LOST_QUORUM_WAIT && self.hosts.iter().any(|host| self.is_orphan(*host)) {
                self.count("lost quorums");
                self.hosts.clone().into_iter().for_each(|host| self.restart_on(host, &Image::default()));
                may_lose_quorum = false;
            }
            self.tick().await;
        }
        self.check_history().await
    }

    /// Whether a host has data of a cluster of which no majority is left.
    fn is_orphan(&self, host: usize) -> bool {
        let is_left = |voters: &BTreeSet<u64>| self.ids.iter().flatten().filter(|id| voters.contains(id)).count() * 2 > voters.len();
        let cluster_of = |host: usize| self.cluster.stored_ids(host).map(|(cluster, _)| cluster);
        match self.cluster.voter_sets(host) {
            Some((sets, _)) => self.cluster.has_entries(host) && !sets.iter().all(is_left),
            // The member waits: it was removed and finds no cluster, or the others have begun another.
            None => self.ids[host].is_some() && self.cluster.leader().and_then(cluster_of) != cluster_of(host),
        }
    }

    async fn is_healthy(&self) -> bool {
        let ids: BTreeSet<u64> = self.ids.iter().flatten().copied().collect();
        let have_served = ids.len() == self.hosts.len() && ids.is_subset(&self.ledger.borrow().members);
        let expected = Some((vec![ids], true));
        for &host in &self.hosts {
            if !have_served || self.cluster.voter_sets(host) != expected || self.cluster.health(host).await != Some(Ok(())) {
                return false;
            }
        }
        true
    }

    async fn check_history(&self) -> Result<(), String> {
        let keys = self.ledger.borrow().keys.clone();
        for &host in &self.hosts {
            let reads = keys.iter().cloned().map(|key| self.cluster.at(host, async move |client| client.key(key).get().await));
            let found = futures_util::future::join_all(reads).await;
            if let Some((key, read)) = keys.iter().zip(found).find(|(_, read)| !matches!(read, Some(Ok(Some(_))))) {
                return Err(format!("history: member {host} reads {key} as {read:?}"));
            }
        }
        Ok(())
    }
}

#[test]
fn auto_seeds_violate_no_invariant() {
    check_seeds(&AUTO);
}

#[test]
fn invariants_find_built_in_bugs() {
    check_built_in_bugs(&AUTO);
}
