//! Copies and strangers beside a healthy cluster. Each is a cluster of one that lists only itself, and has the deployment's token.

use super::commands::Intent;
use super::ledger::ClusterId;
use super::site::{Bystander, CORE, Mode, Site};
use super::{faults, invariants, operator};

/// Tries a backup on the spare machine, most often with the backup settings left as they were.
pub async fn copy_on_spare(site: &Site) -> Result<(), String> {
    try_backup(site, Bystander { host: site.spare, shares_store: !site.one_in(4) }).await
}

/// Tries a backup at an address that has left the deployment: by a shrink of `auto` members, or by the loss of a node in `JOIN`.
pub async fn copy_at_retired_address(site: &Site) -> Result<(), String> {
    let host = match site.mode {
        Mode::Auto => {
            site.until("a healthy cluster shrinks", async || operator::retire(site, 0).await).await?;
            CORE
        }
        Mode::Nodes => {
            let host = site.pick(&Vec::from_iter(0..CORE));
            site.take_disk(host, false);
            host
        }
    };
    try_backup(site, Bystander { host, shares_store: site.one_in(3) }).await
}

async fn try_backup(site: &Site, copy: Bystander) -> Result<(), String> {
    // The copy has all writes of an idle cluster, and so looks most like its successor.
    site.is_idle.set(!site.one_in(3));
    let (cluster, _) = site.write_and_save().await?;

    // With nightly backups, the copy's are the last ones in the store.
    if copy.shares_store && !site.one_in(3) {
        site.count("nightly backups");
        site.is_nightly.set(true);
        site.hosts().for_each(|host| site.stop(host));
        site.hosts().filter(|host| *host != copy.host).for_each(|host| site.start(host));
        site.write_anywhere().await?;
    }

    site.count(if copy.shares_store { "copies with the backup settings" } else { "copies without the backup settings" });
    site.bystander.set(Some(copy));
    let restored = operator::restore(site, copy.host, &site.cluster.store_dir(), None, Intent::Copy).await;
    site.ledger.borrow_mut().bystanders.insert(restored.ok_or("saved means restorable: no copy can be restored")?.cluster_id);

    // The invariants protect the deployment, and not the copy.
    site.start(copy.host);
    if site.until("the copy takes a write", async || site.write(copy.host).await).await.is_ok() {
        site.count("bystanders that served");
    }
    live_beside(site, cluster).await
}

/// Gives the address of a lost machine to an unrelated cluster. If the quorum is lost too, the recovery comes before or after that.
pub async fn stranger(site: &Site) -> Result<(), String> {
    let survivor = site.shuffled_servers()[0];
    let host = site.pick(&Vec::from_iter((0..CORE).filter(|host| *host != survivor)));
    let loses_quorum = !site.one_in(3);
    let lost = Vec::from_iter(site.hosts().filter(|other| *other == host || (loses_quorum && *other != survivor)));
    lost.iter().for_each(|host| site.take_disk(*host, false));

    let recovers_first = loses_quorum && site.one_in(2);
    if recovers_first {
        operator::recover_survivor(site, survivor).await?;
    }
    start_stranger(site, host).await?;
    if loses_quorum && !recovers_first {
        operator::recover_survivor(site, survivor).await?;
    }
    let (cluster, _) = site.write_anywhere().await?;

    // An empty node trusts any cluster in its JOIN that has its token. An empty member can compare the lists.
    if site.mode == Mode::Auto && site.one_in(2) {
        lost.iter().for_each(|host| site.start(*host));
    }
    live_beside(site, cluster).await
}

async fn start_stranger(site: &Site, host: usize) -> Result<(), String> {
    // It has its data before it moves to this address.
    site.bystander.set(Some(Bystander { host, shares_store: false }));
    site.cut_off(host);
    site.start(host);
    site.until("the stranger takes a write", async || site.write(host).await).await?;

    site.count("bystanders that served");
    site.ledger.borrow_mut().bystanders.extend(site.cluster.position(host).map(|server| server.cluster));
    site.heal_links();
    Ok(())
}

/// Lets the bystander run for a while, perhaps deletes it, restarts machines, and checks that the cluster is unaffected.
async fn live_beside(site: &Site, cluster: ClusterId) -> Result<(), String> {
    site.pause(6000..12_000).await;
    if site.one_in(2) {
        // The address of a lost machine stays out of the deployment.
        match site.bystander.get() {
            Some(Bystander { host, .. }) if host < site.size.get() => site.stop(host),
            _ => site.dismiss_bystander(),
        }
    }

    let mut hosts = site.shuffled_hosts();
    hosts.retain(|host| site.cluster.is_up(*host));
    hosts.truncate(site.pick(&[0, 1, usize::MAX, usize::MAX]));
    faults::restart(site, &hosts).await;

    site.is_idle.set(false);
    invariants::no_bystander_effect(site, cluster).await
}
