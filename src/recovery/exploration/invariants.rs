//! The [invariants](crate::recovery#invariants) that concern a state. The world itself reports those that concern a step: an unasked
//! rollback, a verdict about a bystander, and a stopped side that writes to the backup store.

use std::collections::BTreeSet;

use super::commands::Restore;
use super::world::{MACHINES, Order, SPARE, World};
use crate::recovery::plan::{self, Participant};
use crate::recovery::rule;

/// The number of commands that a way out may take.
const REMEDIES_MAX: usize = 2;

/// Checks a state, and the state that follows if the faults end there. `healed` has the fingerprints of the latter that were checked.
pub fn check(world: &World, healed: &mut BTreeSet<u64>) -> Result<(), String> {
    check_now(world)?;

    for order in [Order::Ascending, Order::Descending] {
        let mut world = world.clone();
        world.cut_off = None;
        world.run_only(0b111);
        world.machines.iter_mut().for_each(|machine| machine.missing = None);
        world.settle(order);

        if healed.insert(world.fingerprint(())) {
            let outcome = check_now(&world).and_then(|()| check_serving(&world)).and_then(|()| no_flip_at_restarts(&world));
            outcome
                .and_then(|()| a_way_out(&world, REMEDIES_MAX))
                .map_err(|it| format!("{it}, once all machines poll in {order:?} order"))?;
        }
    }
    Ok(())
}

fn check_now(world: &World) -> Result<(), String> {
    world.violation()?;
    for at in 0..MACHINES {
        let Some(server) = world.server(at) else { continue };
        if world.has_leader(at) && world.is_stopped(at) && !world.cluster(server.cluster).truth.may_stop {
            return Err(format!("no needless stop: cluster {} has a quorum, and refuses writes on m{at}", server.cluster));
        }
        if server.file.0.rivals.iter().any(|rival| world.cluster(rival.cluster_id()).truth.is_bystander) {
            return Err(format!("no bystander effect: m{at} has diverged from one"));
        }
        if writers(world, at).len() > 1 {
            return Err(format!("no flip: the clusters {:?} have met, and take writes", writers(world, at)));
        }
    }
    Ok(())
}

/// The deployment's clusters that take writes, and that a machine reaches.
fn writers(world: &World, at: usize) -> BTreeSet<u64> {
    let writing = world.reached_from(at).filter(|at| world.takes_writes(*at) && !world.is_bystander(*at));
    writing.map(|at| world.server(at).unwrap().cluster).collect()
}

/// A machine at which the deployment takes writes, and its cluster.
fn serving(world: &World) -> Option<(usize, u64)> {
    let at = (0..MACHINES).find(|at| world.takes_writes(*at) && !world.is_bystander(*at))?;
    Some((at, world.server(at)?.cluster))
}

fn is_diverged(world: &World) -> bool {
    (0..MACHINES).filter_map(|at| world.server(at)).any(|server| !server.file.0.rivals.is_empty() && server.file.0.abandoned.is_empty())
}

/// The clusters whose backups the serving one warns of.
fn rivals_in_store(world: &World, id: u64) -> Vec<u64> {
    let len = world.cluster(id).log.len();
    world.saved_clusters().into_iter().filter(|other| *other != id && !world.supersedes(id, len, *other)).collect()
}

/// *No silent loss* and *saved means restorable*.
fn check_serving(world: &World) -> Result<(), String> {
    let Some((at, id)) = serving(world).filter(|_| !is_diverged(world)) else { return Ok(()) };
    let own = world.verdicts(at).log_summary().unwrap();
    let present = world.cluster(id).writes(own.committed as usize);

    let mut held = 0;
    let mut reported = 0;
    let disks = world.machines.iter().map(|machine| &machine.disk);
    for copy in disks.flat_map(|disk| disk.server.iter().chain(&disk.aside)).filter(|it| !world.cluster(it.cluster).truth.is_bystander) {
        let writes = world.cluster(copy.cluster).writes(copy.len);
        held |= writes;
        if !copy.file.0.lost_writes.is_empty() && rule::is_suffix_unacknowledged(&own, &world.log_summary(copy.cluster, copy.len)) {
            reported |= writes;
        }
    }
    let warned = rivals_in_store(world, id);
    for other in world.saved_clusters().into_iter().filter(|other| !world.cluster(*other).truth.is_bystander) {
        let writes = world.cluster(other).writes(world.cluster(other).saved);
        held |= writes;
        reported |= if warned.contains(&other) { writes } else { 0 };
    }
    let lost = held & !present & !reported & !world.given_up_for(id);
    if lost != 0 {
        return Err(format!("no silent loss: cluster {id} lacks the writes {lost:b}"));
    }

    // If health reports the log as saved, and has no warning, a client that is left alone can recover all of it.
    let mut saved = world.clone();
    if saved.save(at) && saved.takes_writes(at) && warned.iter().all(|other| world.cluster(*other).truth.is_bystander) {
        let client = Participant { cluster_id: id, sources: saved.store_sources(), ..Participant::default() };
        let restored = plan::plan(&[client], None).ok().and_then(|plan| plan.choice).map(|choice| choice.side.head.log_summary);
        if restored.is_none_or(|restored| (restored.cluster_id, restored.end) != (id, own.end)) {
            return Err(format!("saved means restorable: a recovery does not take the saved log of cluster {id}"));
        }
    }
    saved.violation()
}

fn no_flip_at_restarts(world: &World) -> Result<(), String> {
    let before = writers(world, 0);
    for machines in [0b0001, 0b0010, 0b0100, 0b0111] {
        for order in [Order::Ascending, Order::Descending] {
            let mut restarted = world.clone();
            restarted.restart(machines);
            restarted.settle(order);
            check_now(&restarted).map_err(|violation| format!("{violation}, after a restart of {machines:04b}"))?;

            let after = writers(&restarted, 0);
            if !after.is_subset(&before) {
                return Err(format!("no flip: a restart of {machines:04b} changes the writers from {before:?} to {after:?}"));
            }
        }
    }
    Ok(())
}

/// Whichever side the operator keeps, the cluster serves after a few commands, and reports no other side.
fn a_way_out(world: &World, remedies: usize) -> Result<(), String> {
    if serving(world).is_some() && !is_diverged(world) {
        return Ok(());
    }
    if remedies == 0 {
        return Err("a way out: the remedies do not make the cluster serve".into());
    }

    let follow = |mut mended: World, remedy: &str| {
        mended.settle(Order::Ascending);
        let outcome = check_now(&mended).and_then(|()| check_serving(&mended)).and_then(|()| a_way_out(&mended, remedies - 1));
        outcome.map_err(|violation| format!("{violation}, after `{remedy}`"))
    };
    let choices = world.choices(0);
    for keep in &choices {
        let mut mended = world.clone();
        if !mended.recover(0, keep.as_deref()) {
            return Err(format!("a way out: `recover` fails with the choice {keep:?}"));
        }
        follow(mended, &format!("recover, keeping {keep:?}"))?;
    }
    if !choices.is_empty() {
        return Ok(());
    }

    // Without any server's data, the machines ask for a restore.
    let has_server = (0..SPARE).any(|at| world.server(at).is_some_and(|server| server.file.0.abandoned.is_empty()));
    let mut mended = world.clone();
    match world.saved_clusters().into_iter().rfind(|id| !world.cluster(*id).truth.is_bystander) {
        Some(source) if !has_server && mended.restore(0, source, Restore::Rejoin) => follow(mended, "restore"),
        None if !has_server => Ok(()),
        _ => Err("a way out: `recover` finds nothing to do".into()),
    }
}
