//! Disks from a cluster's past that boot again: one alone, which must not stop the others, or all together.
//!
//! A scene with one old disk returns the number of remedies that may be needed afterwards, as a [disaster](super::faults::strike) does.

use std::collections::BTreeSet;

use quorate::backup::{self, Listing};
use quorate::internals::sim::StoreFault;
use tokio::time::sleep;

use super::commands::{self, Intent, Problem};
use super::ledger::{ClusterId, Rollback};
use super::site::{CORE, Mode, Site};
use super::stops::CONTACT_TIME;
use super::{MEETING_TIME, faults, invariants, operator};

/// Recovers from a server that lags, and then boots one that has the writes whose loss the operator has accepted.
pub async fn lone_old_server(site: &Site) -> Result<usize, String> {
    let [survivor, lone, ..] = site.shuffled_servers()[..] else { return Err("a way out: the cluster has only one server".into()) };
    let others = Vec::from_iter(site.hosts().filter(|host| *host != survivor));

    // Neither the survivor nor the store gets the last writes. Most often they are of a later term, as after an upgrade.
    site.stop(survivor);
    others.iter().for_each(|host| site.set_store_fault(*host, StoreFault::Failing));
    if !site.one_in(4) {
        others.iter().for_each(|host| site.stop(*host));
        others.iter().for_each(|host| site.start(*host));
    }
    site.until("the remaining servers take a write", async || site.write(lone).await).await?;

    site.stop(lone);
    others.iter().filter(|host| **host != lone).for_each(|host| site.take_disk(*host, false));
    site.heal_store();
    site.start(survivor);
    operator::recover_survivor(site, survivor).await?;
    site.write_anywhere().await?;

    if site.one_in(2) {
        others.iter().filter(|host| **host != lone).for_each(|host| site.start(*host));
    }
    boot_alone(site, lone).await;
    Ok(1)
}

/// Runs an old server for a while, and perhaps switches it off again.
async fn boot_alone(site: &Site, host: usize) {
    site.pause(0..4000).await;
    site.note(&format!("the old server on host {host} boots"));
    site.start(host);
    site.pause(2000..6000).await;
    if site.one_in(2) {
        site.stop(host);
    }
}

/// Rebuilds the cluster from scratch, and later boots one machine with its former disk, most often together with all others.
pub async fn trial_disk(site: &Site) -> Result<usize, String> {
    let stale = site.shuffled_hosts()[0];
    site.hosts().for_each(|host| site.take_disk(host, host == stale));
    site.ledger.borrow_mut().give_up_all_but(&BTreeSet::new());
    site.hosts().for_each(|host| site.start(host));
    for host in site.hosts() {
        site.until("each new member takes a write", async || site.write(host).await).await?;
    }
    sleep(CONTACT_TIME).await;

    let hosts = if site.one_in(4) { vec![stale] } else { site.shuffled_hosts() };
    let gap = site.pick(&[0..100, 0..3000]);
    hosts.iter().for_each(|host| site.stop(*host));
    for host in hosts {
        site.pause(gap.clone()).await;
        site.bring_back(host);
    }
    Ok(1)
}

/// Rolls back twice, the second time further, and perhaps on another machine. One server of the original cluster is down throughout.
pub async fn repeated_rollback(site: &Site) -> Result<usize, String> {
    let (original, early) = site.write_and_save().await?;
    if !site.one_in(3) {
        faults::restart(site, &site.shuffled_hosts()).await;
    }
    let (_, late) = site.write_and_save().await?;

    let absent = site.shuffled_servers()[0];
    site.until("a server takes a write", async || site.write(absent).await).await?;
    site.stop(absent);

    let intent = if site.mode == Mode::Auto && site.one_in(2) { Intent::OwnList } else { Intent::Rejoin };
    let first = roll_back(site, absent, intent, &[original], late).await?;
    roll_back(site, absent, intent, &[original, first], early).await?;

    boot_alone(site, absent).await;
    Ok(0)
}

/// Rolls all machines but one back, as the manual describes. Returns the new cluster once they are in it.
async fn roll_back(site: &Site, absent: usize, intent: Intent, replaced: &[ClusterId], revision: i64) -> Result<ClusterId, String> {
    let mut hosts = site.shuffled_hosts();
    hosts.retain(|host| *host != absent);
    // A rollback is refused on a client outside `JOIN`.
    if site.mode == Mode::Nodes && hosts[0] >= CORE && !site.cluster.accepts_clients(hosts[0]) {
        hosts.swap(0, 1);
    }
    hosts.iter().for_each(|host| site.stop(*host));

    let restored_hosts = if matches!(intent, Intent::OwnList) { &hosts[..] } else { &hosts[..1] };
    let mut to = 0;
    for &host in restored_hosts {
        let restored = operator::restore(site, host, &site.cluster.store_dir(), Some(revision), intent).await;
        to = restored.ok_or_else(|| format!("saved means restorable: the rollback to revision {revision} has failed"))?.cluster_id;
    }
    let at = site.cluster.now();
    site.ledger.borrow_mut().rollbacks.extend(replaced.iter().map(|&from| Rollback { from, to, at, revision }));

    restored_hosts.iter().for_each(|host| site.start(*host));
    site.until("the restored cluster takes a write", async || site.write(hosts[0]).await).await?;
    hosts.iter().for_each(|host| site.start(*host));
    let have_joined = async || hosts.iter().all(|host| site.cluster_of(*host) == site.cluster_of(hosts[0]));
    site.until("the other machines join the restored cluster", have_joined).await?;
    site.write_anywhere().await?;
    Ok(to)
}

/// Reverts all machines to snapshots, so that only the backup store has their later writes.
///
/// The cluster then uses its revisions again, which the ledger cannot tell apart. So this scene checks its outcome itself, and ends the
/// run.
pub async fn revert(site: &Site) -> Result<(), String> {
    let written_since = |first: usize| BTreeSet::from_iter(site.ledger.borrow().writes[first..].iter().map(|write| write.key.clone()));
    let writes = || site.ledger.borrow().writes.len();

    site.hosts().for_each(|host| site.stop(host));
    let snapshots = Vec::from_iter(site.hosts().map(|host| (host, site.cluster.image(host))));
    site.hosts().for_each(|host| site.start(host));

    // The new writes soon overtake a few lost ones.
    let before = writes();
    site.is_idle.set(true);
    for _ in 0..site.pick(&[0, 0, 3, 30]) {
        site.write_anywhere().await?;
    }
    let (cluster, _) = site.write_and_save().await?;
    let lost = written_since(before);

    site.note("all machines are reverted");
    site.ledger.borrow_mut().reverted = Some(cluster);
    for (host, snapshot) in &snapshots {
        site.take_disk(*host, false);
        site.cluster.install(*host, snapshot);
    }
    let reverted_at = writes();
    site.is_idle.set(false);
    site.hosts().for_each(|host| site.start(host));
    site.write_anywhere().await?;

    sleep(MEETING_TIME).await;
    let problems = commands::status(site).await;
    if !problems.iter().any(Problem::reports_writes_in_store) {
        return Err(format!("no silent loss: the reverted cluster lacks {lost:?}, which the backup store has; health shows {problems:?}"));
    }

    let taken = written_since(reverted_at);
    if !operator::follow_remedies(site, &problems).await {
        return Err(format!("a way out: no remedy of the reverted cluster works: {problems:?}"));
    }
    let outcome = invariants::a_way_out(site, 0).await?;
    if !lost.is_subset(&outcome.keys) && !taken.is_subset(&outcome.keys) {
        return Err(format!("no silent loss: the remedy has kept neither {lost:?} nor {taken:?}"));
    }

    let (_, revision) = site.write_anywhere().await?;
    let store = site.backup.as_ref().expect("backup settings");
    let is_saved = async || Listing::read(store).unwrap().restorable.is_ok_and(|latest| latest >= revision);
    site.until("the backup store's latest state has a new write", is_saved).await?;
    match backup::rehearse(store, site.cluster.dir()) {
        Ok(restored) if restored.revision >= revision => Ok(()),
        result => Err(format!("saved means restorable: revision {revision} was saved after the remedy, but the result is {result:?}")),
    }
}
