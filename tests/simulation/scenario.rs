//! One run: a cluster is bootstrapped, serves under faults, must serve despite lasting faults, is healed, continues, and is checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use harness::checkers::history::Request;
use quorate::Config;
use quorate::config::ClusterState;
use quorate::internals::sim::{Cluster, DiskFault, Fault, HostConditions, HostNetwork, NetworkConditions};
use rand::prelude::*;
use rand::rngs::StdRng;

use crate::load::{self, Record, WITNESSES};
use crate::{faults, liveness, verify};

/// The range of durations of the phase with load and faults, in milliseconds.
const WORK_MS: std::ops::Range<u64> = 4_000..14_000;

/// The number of clients of each kind with short timeouts, for runs that look for a built-in bug.
const IMPATIENT: usize = 4;

/// The result of a run.
#[derive(Default)]
pub struct Report {
    pub violations: Vec<String>,
    pub trace: (u64, u64),
    pub lines: Vec<String>,
    /// The counted events.
    pub counts: BTreeMap<String, u64>,
}

/// Plays one run. With an `aim`, the faults are chosen to reveal that bug if it is built in.
pub async fn play(cluster: Arc<Cluster>, seed: u64, aim: Option<Fault>, record_events: bool) -> Report {
    if record_events {
        cluster.record_events();
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let rng = &mut rng;
    let mut config = Config::default().without_listeners();
    config.snapshot_catchup_entries = *[0, 5, 50, 5000].choose(rng).expect("not empty");
    config.watch_progress_notify_interval = Duration::from_millis(500);
    let founders = *[1, 2, 3, 3, 3, 3, 3, 3, 5, 5].choose(rng).expect("not empty");
    let founders = aim.map_or(founders, |aim| if aim == Fault::NoCheckQuorum { 5 } else { 3 });
    // This choice draws no random number, so it does not change the other seeds' runs.
    if seed % 2 == 1 || aim.is_some() {
        config.initial_cluster_state = ClusterState::New;
    }
    cluster.add_founders(founders, &config);
    let is_calm = rng.random_ratio(1, 4) || aim.is_some();
    for member in 0..founders {
        let mut conditions = faults::host_conditions(rng);
        if aim == Some(Fault::EarlyAcknowledgement) {
            conditions.sync_ms = (50, 200);
        }
        cluster.set_host_conditions(member, conditions);
    }
    if aim.is_none() && rng.random_ratio(1, 8) {
        cluster.net().set_host(rng.random_range(0..founders), HostNetwork { is_unary_only: true, ..HostNetwork::default() });
    }
    if !is_calm {
        cluster.net().set(faults::network_conditions(rng));
    }
    for member in 0..founders {
        cluster.start(member);
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..300))).await;
    }
    let record = Record::new(cluster.clone());
    // In runs that look for a built-in bug the faults are not recorded.
    record.is_rough.store(!is_calm || aim.is_some(), SeqCst);
    let mut clients = Vec::new();
    for _ in 0..rng.random_range(2..7) {
        clients.push(tokio::spawn(load::work(record.clone(), StdRng::from_rng(rng))));
    }
    if rng.random_ratio(1, 2) {
        let rest_ms = rng.random_range(5..100);
        clients.push(tokio::spawn(load::bulk(record.clone(), StdRng::from_rng(rng), rest_ms)));
    }
    for _ in 0..rng.random_range(0..3) {
        clients.push(tokio::spawn(load::lease(record.clone(), StdRng::from_rng(rng))));
    }
    for witness in 0..WITNESSES {
        tokio::spawn(load::witness(record.clone(), witness, StdRng::from_rng(rng)));
    }
    if aim.is_some_and(|aim| !faults::concerns_liveness(aim)) {
        for _ in 0..IMPATIENT {
            clients.push(tokio::spawn(load::impatient(record.clone(), StdRng::from_rng(rng))));
            clients.push(tokio::spawn(load::renewals(record.clone(), StdRng::from_rng(rng))));
        }
    }
    let until = cluster.now() + Duration::from_millis(rng.random_range(WORK_MS));
    let mut adversaries = Vec::new();
    if let Some(fault) = aim.filter(|aim| !faults::concerns_liveness(*aim)) {
        adversaries.push(tokio::spawn(faults::aimed(cluster.clone(), fault, StdRng::from_rng(rng), until)));
    }
    let any = aim.is_none();
    if any && rng.random_ratio(3, 4) {
        adversaries.push(tokio::spawn(faults::crashes(record.clone(), StdRng::from_rng(rng), until)));
    }
    if any && rng.random_ratio(2, 3) {
        adversaries.push(tokio::spawn(faults::cuts(record.clone(), StdRng::from_rng(rng), until)));
    }
    if any && rng.random_ratio(2, 3) {
        let members = rng.random_ratio(1, 2);
        adversaries.push(tokio::spawn(faults::changes(record.clone(), config.clone(), StdRng::from_rng(rng), until, members)));
    }
    tokio::time::sleep(until.saturating_sub(cluster.now())).await;
    for adversary in adversaries {
        if let Err(err) = adversary.await {
            record.blame(format!("an adversary has ended: {err}"));
        }
    }
    if aim.is_none_or(faults::concerns_liveness) {
        liveness::check(&record, &config, rng, aim).await;
    }
    heal(&cluster);
    let mut violations = Vec::new();
    // Clients continue while the cluster recovers.
    let expected = verify::progress(&record, &mut violations).await;
    record.stop.store(true, SeqCst);
    for client in clients {
        if let Err(err) = client.await {
            record.blame(format!("a client has ended: {err}"));
        }
    }
    verify::gather(&record, &expected, &mut violations).await;
    violations.extend(cluster.failures());
    violations.extend(record.violations());
    let mut counts: BTreeMap<String, u64> =
        cluster.net().calls().into_iter().map(|(method, times)| (format!("calls of {method}"), times)).collect();
    counts.insert("events of the trace".into(), cluster.trace().1);
    counts.insert("operations".into(), record.ops().len() as u64);
    counts.insert("operations answered".into(), record.ops().iter().filter(|op| op.answer().is_some()).count() as u64);
    counts.insert("leases".into(), load::lock(&record.leases).len() as u64);
    counts.insert("starts".into(), (0..cluster.slot_count()).map(|member| cluster.starts(member)).sum());
    counts.insert("seconds of simulated time".into(), cluster.now().as_secs());
    counts.insert("members removed".into(), load::lock(&record.removed).len() as u64);
    counts.insert("members joined".into(), (founders..cluster.slot_count()).filter(|member| cluster.id(*member).is_some()).count() as u64);
    counts.extend(record.counts().into_iter().map(|(event, times)| (event.to_owned(), times)));
    counts.extend(record.errors().into_iter().map(|(text, times)| (format!("times: {text}"), times)));
    Report { violations, trace: cluster.trace(), lines: cluster.lines(), counts }
}

/// Ends all faults.
pub fn heal(cluster: &Arc<Cluster>) {
    cluster.note("everything is made whole");
    cluster.net().heal();
    cluster.net().set(NetworkConditions::default());
    for member in 0..cluster.slot_count() {
        cluster.resume(member);
        cluster.net().set_host(member, HostNetwork::default());
        cluster.set_disk_fault(member, DiskFault::None);
        cluster.set_host_conditions(member, HostConditions { sync_ms: (0, 5), ..HostConditions::default() });
        cluster.start(member);
    }
}

/// Retries a write until it succeeds.
pub async fn write_at(record: &Record, member: usize, until: Duration) -> bool {
    let number = record.client();
    while record.cluster.now() < until {
        let request = Request::put(&format!("progress-{member}"), record.value());
        let op = record.send(number, member, request, until.saturating_sub(record.cluster.now())).await;
        if op.answer().is_some() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    false
}
