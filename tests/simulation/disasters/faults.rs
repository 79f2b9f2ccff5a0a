//! The disasters, and the random steps that follow one: the operator's commands, returns, restarts, and faults of the backup store.

use std::rc::Rc;

use quorate::internals::sim::StoreFault;
use tokio::task::{JoinHandle, spawn_local};

use super::commands::Intent;
use super::operator;
use super::site::{CORE, Mode, Site};

/// The number of remedies that may be needed after a disaster with further faults.
const COMMANDS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Disaster {
    /// All machines but one are down, or start without their disks.
    LostQuorum,
    /// All machines start without their disks.
    TotalLoss,
    /// One machine is cut off, and perhaps one side from the store too.
    Partition,
    /// The restore after a total loss is tried on a spare machine.
    Rehearsal,
    Rollback,
    /// The disks of most or all machines are lost for good, and nothing else happens.
    PlainLoss,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Recover,
    Wait,
    Return,
    /// All other machines return, while the operator's is running or down.
    ReturnOfOthers,
    Crash,
    PowerCut,
    StoreTrouble,
}

/// Injects a disaster and its aftermath. Returns the number of remedies that may be needed afterwards.
pub async fn strike(site: &Rc<Site>) -> usize {
    use Disaster::*;
    let mut disasters = vec![LostQuorum, LostQuorum, LostQuorum, TotalLoss, TotalLoss, TotalLoss, Partition, Partition];
    if site.backup.is_some() {
        disasters.extend([Rehearsal, Rollback]);
    }
    if site.ledger.borrow().births.len() == 1 {
        disasters.push(PlainLoss);
    }
    let disaster = site.pick(&disasters);

    // The store will lack this write, and a follower may too.
    let hosts = site.shuffled_hosts();
    site.write(hosts[1]).await;
    site.count(&format!("{disaster:?}"));
    site.end_meeting();
    site.is_idle.set(site.one_in(4));

    match disaster {
        LostQuorum => lose_quorum(site, &hosts),
        TotalLoss => lose_all(site, &hosts).await,
        Partition => partition(site, &hosts),
        Rehearsal => {
            rehearse(site).await;
            return 0;
        }
        Rollback => {
            // Old servers that start together with the restored one may serve for a moment, and then report their writes.
            operator::roll_back(site).await;
            return 1;
        }
        PlainLoss => return lose_for_good(site, &hosts),
    }
    aftermath(site, hosts[0], if matches!(disaster, TotalLoss) { Step::Wait } else { Step::Recover }).await;
    COMMANDS_MAX
}

fn lose_quorum(site: &Site, hosts: &[usize]) {
    let loses_disks = site.one_in(2);
    for &host in &hosts[1..] {
        site.stop(host);
        if loses_disks && !site.one_in(3) {
            // Without backups, a client that survives alone would have nothing to recover.
            site.take_disk(host, site.one_in(2) || !site.cluster.is_running(hosts[0]));
            site.start(host);
        }
    }
}

async fn lose_all(site: &Site, hosts: &[usize]) {
    let all_return = site.one_in(2);
    for &host in hosts {
        site.take_disk(host, all_return || (host < CORE && site.one_in(2)));
    }

    if site.backup.is_some() && site.one_in(8) {
        site.unmount_store();
    } else if site.backup.is_some() && !site.restores_itself && !site.one_in(3) {
        operator::restore_latest(site, 0).await;
    }
    hosts.iter().for_each(|host| site.start(*host));
    site.pause(0..15_000).await;
}

/// Returns the number of commands that a real loss may take: none if it is total, and otherwise one.
fn lose_for_good(site: &Site, hosts: &[usize]) -> usize {
    let is_total = site.restores_itself && site.one_in(2);
    let survivor = hosts.iter().find(|host| !is_total && site.cluster.accepts_clients(**host));
    for host in hosts.iter().filter(|host| Some(*host) != survivor) {
        site.take_disk(*host, false);
    }
    usize::from(!is_total)
}

fn partition(site: &Site, hosts: &[usize]) {
    site.cut_off(hosts[0]);
    if site.one_in(3) {
        let fault = site.pick(&[StoreFault::Hung, StoreFault::Failing]);
        site.pick(&[&hosts[..1], &hosts[1..]]).iter().for_each(|host| site.set_store_fault(*host, fault));
    }
}

/// Restores a successor on the spare machine, while the cluster runs.
pub async fn rehearse(site: &Site) {
    site.dismiss_bystander();

    // The spare machine reaches the cluster from its start.
    site.begin_meeting();
    site.write(0).await;
    let restored = operator::restore(site, site.spare, &site.cluster.store_dir(), None, Intent::Rejoin).await;
    // The spare machine continues its own earlier copy, if that is the store's latest state. That is no successor of the cluster.
    if restored.is_some_and(|restored| !site.ledger.borrow().bystanders.contains(&restored.from_cluster_id)) {
        site.pause(0..4000).await;
        site.start(site.spare);
        site.pause(4000..12_000).await;
    }
    site.take_disk(site.spare, false);
}

/// Takes a few steps, most often beginning with `usual`. The operator works on the host `console`.
async fn aftermath(site: &Rc<Site>, console: usize, usual: Step) {
    use Step::*;
    let steps = [Recover, Wait, Return, ReturnOfOthers, ReturnOfOthers, ReturnOfOthers, Crash, PowerCut, StoreTrouble];
    if site.one_in(5) {
        disturb_store(site);
    }
    site.pause(1000..8000).await;

    let mut command: Option<JoinHandle<bool>> = None;
    for number in 0..site.pick(&[1, 2, 2, 3, 4]) {
        let step = if number == 0 && !site.one_in(6) { usual } else { site.pick(&steps) };
        let host = site.shuffled_hosts()[0];
        site.note(&format!("{step:?}"));
        match step {
            Recover => {
                command.take().inspect(JoinHandle::abort);
                let own = site.clone();
                let running = spawn_local(async move { operator::recover(&own, console, false).await });
                if site.one_in(3) {
                    command = Some(running);
                } else {
                    running.await.unwrap();
                }
            }
            Wait => site.pause(5000..12_000).await,
            Return => site.bring_back(host),
            ReturnOfOthers => {
                if !site.one_in(3) {
                    site.stop(console);
                }
                site.hosts().filter(|host| *host != console).for_each(|host| site.bring_back(host));
                site.pause(0..6000).await;
            }
            Crash => site.stop(host),
            PowerCut => site.hosts().for_each(|host| site.stop(host)),
            StoreTrouble => disturb_store(site),
        }
        site.pause(site.pick(&[0..300, 0..6000, 3000..6000])).await;
    }

    if site.mode == Mode::Auto && site.size.get() > CORE && site.one_in(2) {
        operator::shrink(site, site.shuffled_hosts()[0]).await;
    }

    // The machines return during a command that still runs, unless the operator interrupts it.
    if let Some(command) = command {
        if site.one_in(3) {
            command.abort();
        }
        end(site).await;
        let _ = command.await;
    }
}

fn disturb_store(site: &Site) {
    site.count("store faults");
    let fault = site.pick(&[StoreFault::Slow(50), StoreFault::Slow(400), StoreFault::Hung, StoreFault::Failing]);
    site.hosts().for_each(|host| site.set_store_fault(host, fault));
}

/// Ends all faults, in any order.
pub async fn end(site: &Site) {
    let hosts = site.shuffled_hosts();
    let links_before = site.pick(&hosts);
    let store_before = site.pick(&hosts);
    let gap = site.pick(&[0..100, 0..2000, 0..8000]);
    for host in hosts {
        site.pause(gap.clone()).await;
        if host == links_before {
            site.heal_links();
        }
        if host == store_before {
            site.heal_store();
        }
        site.bring_back(host);
    }
    site.is_idle.set(false);
}

/// Restarts one machine, or all of them in any order.
pub async fn restart_routinely(site: &Site) {
    let mut hosts = site.shuffled_hosts();
    hosts.truncate(site.pick(&[1, 1, usize::MAX]));
    restart(site, &hosts).await;
}

/// Stops these machines, and starts them in this order.
pub async fn restart(site: &Site, hosts: &[usize]) {
    site.note(&format!("routine restart of {hosts:?}"));

    hosts.iter().for_each(|host| site.stop(*host));
    for &host in hosts {
        site.pause(0..6000).await;
        site.start(host);
    }
}
