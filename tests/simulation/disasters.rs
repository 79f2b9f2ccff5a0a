//! Disasters and their recoveries, for embedded nodes and for members with `initial-cluster-state=auto`.
//!
//! Most clusters have continuous backups and restore themselves. A run has one or two rounds:
//!
//! 1. A disaster strikes, and an [`operator`] acts while further [`faults`] follow.
//! 2. The faults end. The machines and disks that still exist return in any order, so all sides meet.
//! 3. Machines restart, as they routinely do.
//! 4. The operator follows the printed remedies until the cluster serves. If that took a command, machines restart once more.
//!
//! About half of the seeds begin with a [`Scene`] instead, which has [`bystanders`] or [`old_disks`].
//!
//! Clients write at every server, and the [`invariants`] compare the outcome with the [`ledger`] of their writes. Each write that a server
//! refuses is checked at once, as one of the [`stops`]. The clients also read and renew, and get [`answers`].
//!
//! `cargo sim node_disaster_seeds` and `cargo sim auto_disaster_seeds` run it, with the variables in `main.rs`.
//!
//! # Not simulated
//! Clones of disks, other tokens, an unrelated deployment with the same store, damaged or encrypted backups, object stores, and a separate
//! directory for the log. A restore takes no time and cannot be interrupted, except while it waits for the store.

mod answers;
mod bystanders;
mod commands;
mod faults;
mod invariants;
mod ledger;
mod old_disks;
mod operator;
mod site;
mod stops;
mod stores;

use std::rc::Rc;
use std::time::Duration;

use quorate::internals::sim::Fault;
use tokio::task::LocalSet;
use tokio::time::sleep;

use self::site::{Backups, Mode, Needs, Site};
use crate::scenario::Report;
use crate::{Suite, check_seeds, simulate};

const REQUIRED_EVENTS: &[&str] = &[
    "LostQuorum",
    "TotalLoss",
    "Partition",
    "Rehearsal",
    "Rollback",
    "Copy",
    "CopyAtRetiredAddress",
    "Stranger",
    "LoneOldServer",
    "RepeatedRollback",
    "Revert",
    "UnattendedLoss",
    "bystanders that served",
    "late mounts",
    "empty stores",
    "store faults",
    "reads of a stopped side",
    "recoveries",
    "manual restores",
    "successors that served",
    "saved revisions restored",
];

pub const NODES: Suite = Suite {
    test: "node_disaster_seeds",
    run: |seed, fault, record_events| run(Mode::Nodes, seed, fault, record_events),
    failed_before: &[
        (670_208, "old servers that started together elected a leader before they heard of a rollback on a client"),
        (9_100_315, "nodes with only scheduled backups overlooked a successor in a store that was slow at their start"),
        (9_200_044, "a recovery did not find the other side, whose only server was not in JOIN"),
        (9_200_119, "returning nodes did not report the backups of a cluster that had started empty in their place"),
        (12_000_086, "an old server counted a delayed message of the recovered machine's former member, and claimed a majority"),
    ],
    required_events: REQUIRED_EVENTS,
    built_in_bugs: &[],
};

pub const AUTO: Suite = Suite {
    test: "auto_disaster_seeds",
    run: |seed, fault, record_events| run(Mode::Auto, seed, fault, record_events),
    failed_before: &[
        (381_180, "members with only scheduled backups did not report the earlier backups in a store that was mounted late"),
        (6_000_107, "a self-restore took the backups of a copy on a machine that a shrink had retired"),
        (7_000_069, "a cluster that was kept reported its own writes as set aside"),
        (8_100_118, "a leader waited for a hung store before it stopped"),
        (14_000_041, "a recovered cluster's first member had not stored its second voter, and took itself for a majority"),
    ],
    ..NODES
};

/// Sides that have been running and connected for this long have met. A restored server may first watch the store for 9 s, and listen
/// for 3 s.
const MEETING_TIME: Duration = Duration::from_secs(15);

/// A scripted first round. In most, a healthy cluster is not alone, and must not stop.
#[derive(Clone, Copy, Debug)]
enum Scene {
    /// A backup is tried on a spare machine.
    Copy,
    /// A backup is tried at an address that the cluster still lists.
    CopyAtRetiredAddress,
    /// A backup is tried on a spare machine, but with `--rejoin`. This is one of the disasters too.
    Rehearsal,
    /// An unrelated cluster gets the address of a lost machine.
    Stranger,
    /// One server of the old cluster boots after a recovery.
    LoneOldServer,
    /// One machine boots with its disk from an earlier trial. Nodes have the state `older-cluster` for that, so it is for `auto` members.
    TrialDisk,
    /// One server is down during two rollbacks.
    RepeatedRollback,
    /// All machines are reverted to their snapshots.
    Revert,
    /// All disks are lost, and the machines start again without self-restore, before an operator acts.
    UnattendedLoss,
}

impl Scene {
    /// Any 15 consecutive seeds have all scenes. The choice draws no random number, so it does not change the other seeds' runs.
    fn of(seed: u64, mode: Mode) -> Option<Scene> {
        match seed % 15 {
            0 => Some(Scene::Copy),
            2 => Some(Scene::CopyAtRetiredAddress),
            3 => Some(Scene::Stranger),
            5 => Some(Scene::LoneOldServer),
            6 => Some(if mode == Mode::Auto { Scene::TrialDisk } else { Scene::Rehearsal }),
            8 => Some(Scene::RepeatedRollback),
            9 => Some(Scene::Revert),
            12 => Some(Scene::UnattendedLoss),
            _ => None,
        }
    }

    fn needs(self, mode: Mode) -> Needs {
        let backups = match self {
            Scene::Stranger | Scene::LoneOldServer => Backups::Optional,
            Scene::Copy | Scene::CopyAtRetiredAddress | Scene::Rehearsal | Scene::UnattendedLoss => Backups::Required,
            Scene::RepeatedRollback | Scene::Revert => Backups::Continuous,
            Scene::TrialDisk => Backups::Absent,
        };
        let can_shrink = mode == Mode::Auto && matches!(self, Scene::CopyAtRetiredAddress);
        Needs { backups, can_shrink, lacks_self_restore: matches!(self, Scene::UnattendedLoss) }
    }

    async fn play(self, site: &Rc<Site>) -> Result<(), String> {
        site.pause(1000..3000).await;
        site.count(&format!("{self:?}"));
        match self {
            Scene::Copy => bystanders::copy_on_spare(site).await?,
            Scene::CopyAtRetiredAddress => bystanders::copy_at_retired_address(site).await?,
            Scene::Rehearsal => {
                faults::rehearse(site).await;
                conclude(site, 0).await;
            }
            Scene::Stranger => return bystanders::stranger(site).await,
            Scene::Revert => return old_disks::revert(site).await,
            Scene::UnattendedLoss => {
                site.write_and_save().await?;
                site.hosts().for_each(|host| site.take_disk(host, false));
                conclude(site, 1).await;
            }
            Scene::LoneOldServer => conclude(site, old_disks::lone_old_server(site).await?).await,
            Scene::TrialDisk => conclude(site, old_disks::trial_disk(site).await?).await,
            Scene::RepeatedRollback => conclude(site, old_disks::repeated_rollback(site).await?).await,
        }

        // A copy, running or in the backup store, must not hinder a recovery either.
        let is_complete = site.hosts().len() == site.size.get();
        if matches!(self, Scene::Copy | Scene::CopyAtRetiredAddress) && is_complete && site.one_in(2) && site.is_sound() {
            site.count("disasters beside a copy");
            round(site).await;
        }
        Ok(())
    }
}

fn run(mode: Mode, seed: u64, fault: Option<Fault>, record_events: bool) -> Report {
    simulate(seed, fault, async |cluster| {
        if record_events {
            cluster.record_events();
        }
        let scene = Scene::of(seed, mode);
        let site = Site::new(cluster.clone(), mode, seed, scene.map(|scene| scene.needs(mode)).unwrap_or_default());
        LocalSet::new().run_until(play(&site, scene)).await;

        report(&site)
    })
}

fn report(site: &Site) -> Report {
    let cluster = &site.cluster;
    let mut counts = site.counts.take();
    counts.extend(quorate::internals::sim::counts().into_iter().map(|(event, times)| (format!("in the product: {event}"), times)));
    counts.insert("acknowledged writes".into(), site.ledger.borrow().writes.len() as u64);
    counts.insert("successors that served".into(), site.ledger.borrow().first_writes_of_successors().len() as u64);
    counts.insert("simulated seconds".into(), cluster.now().as_secs());

    // Reverted machines have forgotten their votes, and use their terms again.
    let is_repeated_term = |failure: &str| site.ledger.borrow().reverted.is_some() && failure.contains("has two leaders");
    let failures = cluster.failures().into_iter().filter(|failure| site.host_to_restart(failure).is_none() && !is_repeated_term(failure));
    let violations = site.violations.take().into_iter().chain(failures).collect();
    Report { violations, trace: cluster.trace(), lines: cluster.lines(), counts }
}

async fn play(site: &Rc<Site>, scene: Option<Scene>) {
    site.open();
    site.check(invariants::a_way_out(site, 0).await);

    if let Some(scene) = scene {
        site.check(scene.play(site).await);
    } else {
        for _ in 0..site.pick(&[1, 1, 2]) {
            if site.is_sound() {
                site.pause(1000..3000).await;
                round(site).await;
            }
        }
    }
    site.check(invariants::saved_means_restorable(site, true));
}

async fn round(site: &Rc<Site>) {
    site.check(invariants::saved_means_restorable(site, false));
    site.stops.borrow_mut().begin_round();
    conclude(site, faults::strike(site).await).await;
}

/// Ends the faults of a round, and checks its outcome.
async fn conclude(site: &Site, commands_max: usize) {
    faults::end(site).await;

    settle(site, commands_max).await;
    // A remedy has ended the meeting. Its outcome has to survive restarts too.
    if !site.have_sides_met() && site.is_sound() {
        settle(site, 0).await;
    }
}

/// Lets the sides meet, restarts machines, follows the remedies, and checks the outcome.
async fn settle(site: &Site, commands_max: usize) {
    sleep(MEETING_TIME).await;
    site.begin_meeting();
    site.pause(1500..3000).await;
    faults::restart_routinely(site).await;

    let outcome = invariants::a_way_out(site, commands_max).await;
    if let Ok(outcome) = &outcome {
        site.check(invariants::no_bystander_data(outcome));
        site.check(invariants::no_unasked_rollback(site, outcome));
        site.check(invariants::no_silent_loss(site, outcome));
        site.ledger.borrow_mut().give_up_among_first(outcome.acknowledged, &outcome.keys);
    }
    site.check(outcome);
    site.check(invariants::no_flip(site));
    site.check(answers::one_side_answers(site));
    site.check(answers::no_repeated_revision(site));
}

#[test]
fn node_disaster_seeds_violate_no_invariant() {
    check_seeds(&NODES);
}

#[test]
fn auto_disaster_seeds_violate_no_invariant() {
    check_seeds(&AUTO);
}
