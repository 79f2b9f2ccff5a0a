//! An operator who confirms every plan, and does as the status says. The ledger records the losses to which each action agrees.
//!
//! | action | agrees to the loss of |
//! |---|---|
//! | `recover`, `restore --latest` | the earlier writes that neither a reachable machine nor a working store has |
//! | `recover --keep`, the restore of one of several timelines | the writes of the other sides |
//! | a rollback | its cluster's writes after the revision |

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use quorate::backup::{self, BackupInfo, Restored};
use tokio::time::timeout;

use super::commands::{self, Intent, Plan, Problem};
use super::invariants;
use super::ledger::{Holdings, Rollback, Write};
use super::site::{CORE, Site};

/// A recovery must end within this time, whatever the faults. It exceeds the sum of the command's own timeouts.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// Counts a command, and adds its refusal to the trace.
fn report<T>(site: &Site, event: &str, outcome: Result<T, String>) -> Option<T> {
    match &outcome {
        Ok(_) => site.count(event),
        Err(refusal) => {
            site.count(&format!("{event} refused or failed"));
            site.note(refusal);
        }
    }
    outcome.ok()
}

/// The keys that a command on a host can find.
fn keys_within_reach(site: &Site, host: usize) -> BTreeSet<String> {
    let ledger = site.ledger.borrow();
    let disks = site.disks_seen_from(host);
    let stored = if site.does_store_work() { site.stored() } else { Holdings::default() };
    let is_found = |write: &&Write| ledger.is_on(&disks, write) || stored.has(write.cluster, write.revision);
    ledger.writes.iter().filter(is_found).map(|write| write.key.clone()).collect()
}

/// Runs `recover` on a host. If it shows several sides, picks any, provided that the operator `may_choose`. Returns whether it succeeded.
pub async fn recover(site: &Site, host: usize, may_choose: bool) -> bool {
    site.note(&format!("the operator runs `recover` on host {host}"));
    let _running = site.recovery.clone();
    let Ok(outcome) = timeout(RECOVERY_TIMEOUT, try_recover(site, host, may_choose)).await else {
        site.check::<()>(Err(format!("a way out: `recover` on host {host} has not ended after {RECOVERY_TIMEOUT:?}")));
        return false;
    };
    report(site, "recoveries", outcome).is_some()
}

/// Runs `recover` on the only survivor of a real loss. The command may refuse as long as that still knows a leader.
pub async fn recover_survivor(site: &Site, host: usize) -> Result<(), String> {
    for _ in 0..3 {
        site.pause(3000..5000).await;
        if recover(site, host, false).await {
            return Ok(());
        }
    }
    Err(format!("a way out: `recover` keeps failing on host {host}, the only survivor"))
}

async fn carry_out(site: &Site, host: usize, plan: &Plan) -> Result<(), String> {
    site.ledger.borrow_mut().claims.extend(plan.kept_in_place().map(|cluster| (cluster, site.cluster.now())));
    plan.carry_out(site, host).await
}

async fn try_recover(site: &Site, host: usize, may_choose: bool) -> Result<(), String> {
    let reachable = keys_within_reach(site, host);
    let plan = Plan::make(site, host, None).await?;
    site.check(invariants::no_bystander_side(site, &plan.clusters()));
    let sides = plan.sides();
    if sides.is_empty() {
        let kept = &reachable & &keys_within_reach(site, host);
        site.ledger.borrow_mut().give_up_all_but(&kept);
        return carry_out(site, host, &plan).await;
    }
    if !may_choose {
        // This is `--yes` alone, which agrees to no loss here.
        return carry_out(site, host, &plan).await;
    }

    let (name, cluster) = site.pick(&sides);
    site.count("choices of a side");
    site.note(&format!("the operator keeps {name} of {sides:x?}"));
    site.ledger.borrow_mut().rejected.extend(sides.iter().map(|(_, id)| *id).filter(|id| *id != cluster));
    let mut kept = &reachable & &site.ledger.borrow().keys_of(cluster);
    for server in site.hosts().filter(|host| site.cluster.position(*host).is_some_and(|server| server.cluster == cluster)) {
        kept.extend(site.keys(server).await.unwrap_or_default());
    }

    // The other side may take writes until the command has ended.
    let outcome = carry_out(site, host, &Plan::make(site, host, Some(&name)).await?).await;
    site.ledger.borrow_mut().give_up_all_but(&kept);
    outcome
}

/// Stops a host, and restores into its directory.
pub async fn restore(site: &Site, host: usize, source: &Path, to_revision: Option<i64>, intent: Intent) -> Option<Restored> {
    site.stop(host);
    site.note(&format!("the operator restores {} on host {host}, to revision {to_revision:?}: {intent:?}", source.display()));
    let restored = report(site, "manual restores", commands::restore(site, host, source, to_revision, intent).await)?;
    site.stops.borrow_mut().vacate(site.disk(host));
    Some(restored)
}

/// Restores the store's latest state on a host, or its last backup if it has no such state, and starts the host.
pub async fn restore_latest(site: &Site, host: usize) -> bool {
    let store = site.cluster.store_dir();
    let mut kept = keys_within_reach(site, host);
    let mut restored = restore(site, host, &store, None, Intent::Rejoin).await;
    let is_own = |backup: &BackupInfo| backup.cluster_id.is_none_or(|cluster| !site.ledger.borrow().bystanders.contains(&cluster));
    if restored.is_none()
        && let Some(last) = backup::Listing::read(&backup::BackupConfig::new(&store)).unwrap().backups.into_iter().rfind(is_own)
    {
        restored = restore(site, host, &last.path, None, Intent::Rejoin).await;
        kept = &kept & &site.ledger.borrow().keys_of(last.cluster_id.unwrap_or(0));
    }

    if restored.is_some() {
        site.ledger.borrow_mut().give_up_all_but(&kept);
    }
    site.start(host);
    restored.is_some()
}

/// Undoes the last writes, by a restore over the directory of one of the servers. The others may keep running.
pub async fn roll_back(site: &Site) {
    let server = site.shuffled_hosts().into_iter().find_map(|host| Some((host, site.cluster.position(host)?)));
    let Some((host, server)) = server else { return };
    let saved = site.ledger.borrow().saved.get(&server.cluster).map(|saved| Vec::from_iter(saved.keys().copied()));
    let Some(saved) = saved else { return };

    // A careless operator leaves the cluster running, or starts all machines together. If the restore is then abandoned, the remedy is to
    // stop all, and to restore again.
    let revision = site.pick(&saved);
    for is_careless in [true, false] {
        if !is_careless || site.one_in(2) {
            site.hosts().for_each(|host| site.stop(host));
        }
        let Some(restored) = restore(site, host, &site.cluster.store_dir(), Some(revision), Intent::Rejoin).await else { return };
        let rollback = Rollback { from: server.cluster, to: restored.cluster_id, at: site.cluster.now(), revision };
        site.ledger.borrow_mut().rollbacks.push(rollback);

        site.hosts().filter(|other| is_careless || *other == host).for_each(|host| site.start(host));
        let runs = async || site.cluster.position(host).is_some_and(|server| server.cluster == restored.cluster_id);
        if site.until("the restored server runs", runs).await.is_ok() {
            return;
        }
        if !is_careless {
            // The server may still watch the backup store, which takes longer than one wait.
            let _ = site.until("the restored server runs", runs).await;
            return;
        }
        site.count("abandoned rollbacks");
        site.ledger.borrow_mut().rollbacks.pop();
    }
}

/// Shrinks the deployment, and gives up the other machines. The remaining ones list them until their next start. Returns whether that
/// succeeded.
pub async fn retire(site: &Site, host: usize) -> bool {
    if report(site, "shrinks", commands::shrink(site, host).await).is_none() {
        return false;
    }
    for removed in CORE..site.size.replace(CORE) {
        site.take_disk(removed, false);
    }
    true
}

/// As [`retire`], and restarts the remaining machines with the new list.
pub async fn shrink(site: &Site, host: usize) {
    if !retire(site, host).await {
        return;
    }
    for host in site.hosts().filter(|host| site.cluster.is_up(*host)) {
        site.stop(host);
        site.start(host);
        site.pause(0..2000).await;
    }
}

/// Tries the remedies that the problems name, the mildest first, until one succeeds. Returns whether one did.
pub async fn follow_remedies(site: &Site, problems: &[Problem]) -> bool {
    let naming = |words: &[&str]| problems.iter().find(|problem| words.iter().any(|words| problem.text.contains(words)));
    if let Some(problem) = naming(&["quorate node recover", "quorate cluster recover"])
        && recover(site, problem.host, true).await
    {
        return true;
    }

    // Another remedy would hide that `recover --keep` does not work.
    if problems.iter().any(Problem::is_divergence) {
        return false;
    }
    if problems.iter().any(|problem| problem.id == "foreign-cluster") && keep_one_cluster(site).await {
        return true;
    }
    match naming(&["quorate restore"]) {
        Some(problem) => restore_latest(site, problem.host).await,
        None => false,
    }
}

/// Keeps the cluster of one server, and moves the directories of the other clusters' nodes away.
async fn keep_one_cluster(site: &Site) -> bool {
    let Some(server) = site.shuffled_hosts().into_iter().find(|host| site.cluster.accepts_clients(*host)) else { return false };
    let Some(kept) = site.keys(server).await else { return false };
    site.count("clusters moved away");
    site.ledger.borrow_mut().give_up_all_but(&kept);

    let cluster_of = |host| site.cluster.node(host)?.cluster();
    for host in site.hosts().filter(|host| cluster_of(*host) != cluster_of(server)) {
        site.take_disk(host, false);
        site.start(host);
    }
    true
}
