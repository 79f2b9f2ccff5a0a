//! The invariants of recovery, except for those about [stops](super::stops) and [answers](super::answers). Each error begins with the
//! name of its invariant.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::backup::{self, RestoreOptions};
use tokio::time::sleep;

use super::commands::{self, Problem};
use super::ledger::{ClusterId, Ledger, Write};
use super::operator;
use super::site::{BYSTANDER_KEYS, Site};

/// How long the operator waits for the cluster to serve by itself, before each remedy.
const SERVING_TIMEOUT: Duration = Duration::from_secs(20);

/// How often the operator waits before the cluster counts as stuck.
const ATTEMPTS_MAX: usize = 5;

/// How often the operator waits after a remedy, at least. A restored cluster first watches the backup store for 45 s.
const ATTEMPTS_AFTER_REMEDY: usize = 3;

/// The time that the nodes get to tell each other of their problems.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// A log that has grown in each of three such periods in a row was visibly moving. It is the period of the heartbeat.
const SIGN_OF_LIFE: Duration = Duration::from_secs(4);

/// The cluster that serves at the end of a round.
pub struct Outcome {
    cluster: ClusterId,
    pub keys: BTreeSet<String>,
    /// The number of writes that were acknowledged before the keys were read.
    pub acknowledged: usize,
    problems: Vec<Problem>,
}

impl Outcome {
    /// The writes that the cluster lacks without the operator's consent.
    fn missing<'a>(&self, ledger: &'a Ledger) -> impl Iterator<Item = &'a Write> {
        let due = ledger.writes[..self.acknowledged].iter().filter(|write| !write.is_given_up && !ledger.is_rolled_back(write));
        due.filter(|write| !self.keys.contains(&write.key))
    }
}

/// If an acknowledged write is missing from the serving cluster, and a running node or the backup store has it, then an operator has
/// accepted that loss, or health reports it.
pub fn no_silent_loss(site: &Site, outcome: &Outcome) -> Result<(), String> {
    let ledger = site.ledger.borrow();
    let disks = site.disks_seen_from(0);
    let stored = site.stored();
    for write in outcome.missing(&ledger) {
        let holder = if ledger.is_on(&disks, write) && !outcome.problems.iter().any(Problem::is_divergence) {
            "a running machine"
        } else if stored.has(write.cluster, write.revision) && !outcome.problems.iter().any(Problem::reports_writes_in_store) {
            "the backup store"
        } else {
            continue;
        };
        let ids: BTreeSet<_> = outcome.problems.iter().map(|problem| &problem.id).collect();
        return Err(format!("no silent loss: cluster {:x} lacks {write}, which {holder} has; health shows {ids:?}", outcome.cluster));
    }
    Ok(())
}

/// A cluster that has kept serving gives up a write only by an operator's choice of the other side.
///
/// It has kept serving if it acknowledged the write while the side that has won already existed. After a restart, a predecessor's writes
/// may look like the lost suffix from before the disaster, so a report of them is enough.
pub fn no_unasked_rollback(site: &Site, outcome: &Outcome) -> Result<(), String> {
    let ledger = site.ledger.borrow();
    let disks = site.disks_seen_from(0);
    let is_reported = outcome.problems.iter().any(Problem::is_divergence);
    for write in outcome.missing(&ledger).filter(|write| ledger.is_on(&disks, write)) {
        let mut kept = ledger.writes.iter().filter(|later| later.sent > write.sent && outcome.keys.contains(&later.key));
        let Some(winner) = kept.find(|later| ledger.births[&later.cluster] <= write.sent).map(|later| later.cluster) else { continue };

        let is_predecessor = ledger.births[&write.cluster] < ledger.births[&winner];
        let has_restarted = ledger.killed_at.get(&write.cluster).is_some_and(|killed_at| *killed_at > write.sent);
        if !(is_predecessor && has_restarted && is_reported) {
            return Err(format!("no unasked rollback: {write} was given up for cluster {winner:x}, which no operator has chosen"));
        }
    }
    Ok(())
}

/// After two sides have met, at most one takes writes, and no restart or election changes which.
///
/// After a deliberate rollback, that is the restored side. Sides also meet in the backup store, if both reach it.
pub fn no_flip(site: &Site) -> Result<(), String> {
    let ledger = site.ledger.borrow();
    for meeting in &ledger.meetings {
        let mut writes = ledger.writes.iter().filter(|write| meeting.contains(&write.sent));
        let Some(first) = writes.next() else { continue };
        if let Some(other) = writes.find(|write| write.cluster != first.cluster) {
            return Err(format!("no flip: the sides met at {:.1?}, and then acknowledged both {first} and {other}", meeting.start));
        }
        if ledger.rollbacks.iter().any(|rollback| rollback.from == first.cluster && rollback.at < meeting.start) {
            return Err(format!("no flip: a cluster that was rolled back has met its successor, and then acknowledged {first}"));
        }
    }

    for first in ledger.first_writes_of_successors() {
        let since = ledger.births[&first.cluster].saturating_sub(2 * SIGN_OF_LIFE);
        let is_chosen = ledger.rollbacks.iter().any(|rollback| rollback.to == first.cluster);
        if is_chosen || ledger.store_faulty_at >= since {
            continue;
        }

        let periods = [0, 1, 2].map(|number| since + number * SIGN_OF_LIFE..since + (number + 1) * SIGN_OF_LIFE);
        for (other, saved) in ledger.saved.iter().filter(|(other, _)| **other != first.cluster && !ledger.rejected.contains(other)) {
            if periods.iter().all(|period| saved.values().any(|at| period.contains(at))) {
                return Err(format!("no flip: a successor acknowledged {first}, while cluster {other:x} visibly shipped its log"));
            }
        }
    }
    Ok(())
}

/// Once the faults end, the cluster serves, or `quorate status` prints a command that makes it serve.
pub async fn a_way_out(site: &Site, commands_max: usize) -> Result<Outcome, String> {
    let mut commands = 0;
    let mut problems = Vec::new();
    let mut attempts = ATTEMPTS_MAX;
    while attempts > 0 {
        attempts -= 1;
        if let Some(outcome) = until_serving(site, |problem| problem.is_divergence() || problem.id == "foreign-cluster").await {
            return Ok(outcome);
        }

        problems = commands::status(site).await;
        if commands < commands_max {
            site.end_meeting();
            if operator::follow_remedies(site, &problems).await {
                commands += 1;
                attempts = attempts.max(ATTEMPTS_AFTER_REMEDY);
            }
        }
    }
    Err(format!("a way out: the cluster does not serve after {commands} of at most {commands_max} remedies: {problems:?}"))
}

/// Waits until a cluster takes writes. Returns `None` if that takes too long, or there is a problem that `needs_operator`.
async fn until_serving(site: &Site, needs_operator: fn(&Problem) -> bool) -> Option<Outcome> {
    let deadline = site.cluster.now() + SERVING_TIMEOUT;
    while site.cluster.now() < deadline {
        sleep(REPORT_TIME).await;
        for host in site.hosts() {
            if !site.write(host).await {
                continue;
            }
            sleep(REPORT_TIME).await;
            let problems = commands::status(site).await;
            if problems.iter().any(needs_operator) {
                return None;
            }

            // A server that acknowledges a write has applied all earlier ones.
            let acknowledged = site.ledger.borrow().writes.len();
            if site.write(host).await
                && let Some(server) = site.cluster.position(host)
                && let Some(keys) = site.keys(host).await
            {
                return Some(Outcome { cluster: server.cluster, keys, acknowledged, problems });
            }
        }
    }
    None
}

/// A stranger or a copy, running or in the backup store, causes at most a warning: the `cluster` serves on, with its own data.
///
/// The next three functions check the parts of this invariant that hold during a disaster too.
pub async fn no_bystander_effect(site: &Site, cluster: ClusterId) -> Result<(), String> {
    let Some(outcome) = until_serving(site, Problem::is_divergence).await else {
        let problems = commands::status(site).await;
        return Err(format!("no bystander effect: cluster {cluster:x} does not serve, or needs an operator: {problems:?}"));
    };
    if outcome.cluster != cluster {
        return Err(format!("no bystander effect: cluster {:x} serves in the place of cluster {cluster:x}", outcome.cluster));
    }
    if let Some(write) = outcome.missing(&site.ledger.borrow()).find(|write| write.cluster == cluster) {
        return Err(format!("no bystander effect: {write} is lost"));
    }
    no_bystander_data(&outcome)
}

/// No machine of the deployment is in one cluster with a bystander.
pub fn no_bystander_joined(site: &Site) -> Result<(), String> {
    let Some(bystander) = site.bystander.get().map(|bystander| bystander.host) else { return Ok(()) };
    let Some(cluster) = site.cluster_of(bystander) else { return Ok(()) };
    let Some(host) = site.hosts().find(|host| site.cluster_of(*host) == Some(cluster)) else { return Ok(()) };
    Err(format!("no bystander effect: host {host} is in cluster {cluster:x}, together with the bystander on host {bystander}"))
}

/// The deployment serves no key that was written to a bystander.
pub fn no_bystander_data(outcome: &Outcome) -> Result<(), String> {
    let Some(key) = outcome.keys.iter().find(|key| key.starts_with(BYSTANDER_KEYS)) else { return Ok(()) };
    Err(format!("no bystander effect: cluster {:x} serves {key}", outcome.cluster))
}

/// A recovery neither offers a bystander as a side, nor takes it as its source.
pub fn no_bystander_side(site: &Site, sides: &[ClusterId]) -> Result<(), String> {
    let Some(side) = sides.iter().find(|side| site.ledger.borrow().bystanders.contains(side)) else { return Ok(()) };
    Err(format!("no bystander effect: `recover` has the bystander {side:x} among its sides {sides:x?}"))
}

/// A revision that health reports as saved can be restored from the store.
///
/// The store must list the last such revision of each cluster. If the check `restores`, one of them is really restored, which is slow.
pub fn saved_means_restorable(site: &Site, restores: bool) -> Result<(), String> {
    let ledger = site.ledger.borrow();
    let reports = ledger.saved.iter().filter(|(cluster, _)| !ledger.misled.contains(cluster) && ledger.reverted != Some(**cluster));
    let saved: Vec<(ClusterId, i64)> = reports.filter_map(|(cluster, saved)| Some((*cluster, *saved.last_key_value()?.0))).collect();
    let violation = |(cluster, revision), why: &str| format!("saved means restorable: revision {revision} of cluster {cluster:x}: {why}");

    let stored = site.stored();
    if let Some(missing) = saved.iter().find(|(cluster, revision)| !stored.has(*cluster, *revision)) {
        return Err(violation(*missing, "the store does not list it"));
    }
    if !restores || saved.is_empty() {
        return Ok(());
    }

    let chosen @ (cluster, revision) = site.pick(&saved);
    let backups = backup::Listing::read(&backup::BackupConfig::new(site.cluster.store_dir())).unwrap().backups;
    let base = backups.iter().rfind(|base| base.cluster_id == Some(cluster) && base.revision <= revision);
    let base = base.ok_or_else(|| violation(chosen, "it has no base"))?;
    let mut options = RestoreOptions::new(site.cluster.dir().join("check"));
    options.to_revision = Some(revision);
    let restored = backup::restore(&base.path, &options).map_err(|err| violation(chosen, &err.to_string()))?;

    site.count("saved revisions restored");
    let written = ledger.writes.iter().filter(|write| write.cluster == cluster && write.revision <= revision).count();
    if restored.backup_revision != revision || restored.keys < written as u64 {
        return Err(violation(chosen, &format!("it had {written} keys or more, but the result is {restored:?}")));
    }
    Ok(())
}
