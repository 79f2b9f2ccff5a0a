//! The events in the life of a fleet's machines.

use quorate::sim::Image;
use rand::prelude::*;

use super::fleet::Fleet;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A running machine is cloned, and later a partition may separate the two.
    Clone,
    /// All servers are cloned at once.
    CloneServers,
    RollBack,
    Reinstall,
    /// A machine gets another address.
    Move,
    Restart,
    Partition,
    /// A machine is destroyed, and an empty one appears elsewhere.
    Replace,
    /// As `Replace`, and an operator removes the dead member.
    Remove,
}

const EVENTS: [Event; 8] =
    [Event::Clone, Event::Clone, Event::CloneServers, Event::RollBack, Event::Reinstall, Event::Move, Event::Restart, Event::Partition];

/// These need `KV_REPLACE_AFTER`.
const LOSSES: [Event; 3] = [Event::Replace, Event::Remove, Event::Remove];

/// Larger fleets are not cloned as a whole, to keep runs short.
const MACHINES_MAX: usize = 7;

/// Starts the first machines. In some runs they are enough for two clusters, and start on two sides of a partition.
pub async fn bootstrap(fleet: &mut Fleet) {
    let servers = fleet.server_count();
    if servers == 3 && fleet.rng.random_ratio(1, 6) {
        fleet.count("partitioned bootstraps");
        let machines: Vec<usize> = (0..2 * servers).map(|_| fleet.add(&Image::default())).collect();
        cut(fleet, &machines[..servers]);
        machines.into_iter().for_each(|machine| fleet.start(machine));
        fleet.pause(10_000..20_000).await;
        return fleet.cluster.net().heal();
    }
    for _ in 0..servers + fleet.rng.random_range(0..=2) {
        let machine = fleet.add(&Image::default());
        fleet.start(machine);
        fleet.pause(0..3000).await;
    }
}

/// Injects a random event, and returns once the nodes have had time to notice it.
pub async fn inject(fleet: &mut Fleet) {
    let losses = if fleet.replaces_servers() { &LOSSES[..] } else { &[] };
    let event = match *EVENTS.iter().chain(losses).choose(&mut fleet.rng).unwrap() {
        Event::CloneServers if fleet.machines.len() > MACHINES_MAX => Event::RollBack,
        event => event,
    };
    let machine = fleet.pick();
    let host = fleet.machines[machine].host;
    fleet.cluster.note(&format!("== the next event is for node {host}"));
    fleet.count(&format!("{event:?}"));
    match event {
        Event::Clone => clone_and_separate(fleet, machine).await,
        Event::CloneServers => {
            let copies: Vec<usize> = fleet.servers().into_iter().map(|server| clone(fleet, server)).collect();
            for copy in copies {
                fleet.start(copy);
                fleet.pause(0..500).await;
            }
        }
        Event::RollBack => {
            let image = fleet.machines[machine].images.choose(&mut fleet.rng).cloned().unwrap_or_default();
            overwrite(fleet, machine, &image).await;
        }
        Event::Reinstall => overwrite(fleet, machine, &Image::default()).await,
        Event::Move => {
            fleet.stop(machine);
            fleet.remove_record(host);
            fleet.pause(0..8000).await;
            fleet.machines[machine].host = fleet.add_host(&fleet.cluster.image(host));
            fleet.start(machine);
        }
        Event::Restart => {
            let machines: Vec<usize> = (0..fleet.machines.len()).filter(|other| *other == machine || fleet.rng.random()).collect();
            machines.iter().for_each(|machine| fleet.stop(*machine));
            for machine in machines {
                fleet.pause(0..5000).await;
                fleet.start(machine);
            }
        }
        Event::Partition => split(fleet, machine, None).await,
        Event::Replace | Event::Remove => {
            let member = fleet.cluster.id(host).filter(|_| matches!(event, Event::Remove) && fleet.servers().contains(&machine));
            fleet.destroy(machine);
            fleet.pause(3000..6000).await;
            let server = fleet.servers().first().and_then(|server| fleet.cluster.node(fleet.machines[*server].host));
            if let Some((member, server)) = member.zip(server) {
                let outcome = server.remove(member).await;
                fleet.cluster.note(&format!("== the removal: {outcome:?}"));
                fleet.pause(1000..3000).await;
            }
            let successor = fleet.add(&Image::default());
            fleet.start(successor);
        }
    }
}

/// Adds a copy of a running machine, without starting it. Half of all copies keep the name.
fn clone(fleet: &mut Fleet, original: usize) -> usize {
    let image = fleet.cluster.image(fleet.machines[original].host);
    let copy = fleet.add(&image);
    if fleet.rng.random() {
        fleet.machines[copy].name = fleet.machines[original].name.clone();
    }
    copy
}

async fn clone_and_separate(fleet: &mut Fleet, original: usize) {
    let copy = clone(fleet, original);
    let is_isolated = fleet.rng.random_ratio(1, 4);
    if is_isolated {
        cut(fleet, &[copy]);
    }
    fleet.start(copy);
    if is_isolated {
        fleet.pause(1000..12_000).await;
        fleet.cluster.net().heal();
    }
    // A copy that meets the cluster only while its original is unreachable looks like a move, so it gets time to meet both.
    fleet.pause(8000..10_000).await;
    if fleet.rng.random() {
        split(fleet, original, Some(copy)).await;
    }
}

/// Replaces the content of a machine's disks, which takes longer than an election.
async fn overwrite(fleet: &mut Fleet, machine: usize, image: &Image) {
    fleet.stop(machine);
    fleet.pause(4000..12_000).await;
    fleet.cluster.install(fleet.machines[machine].host, image);
    fleet.start(machine);
}

/// Splits the fleet for a while, with `machine` on one side and `opposite` on the other.
async fn split(fleet: &mut Fleet, machine: usize, opposite: Option<usize>) {
    let is_beside = |other: &usize| *other == machine || Some(*other) != opposite && fleet.rng.random();
    let side: Vec<usize> = (0..fleet.machines.len()).filter(is_beside).collect();
    cut(fleet, &side);
    fleet.pause(3000..20_000).await;
    fleet.cluster.net().heal();
}

/// Cuts these machines off from all others.
fn cut(fleet: &Fleet, side: &[usize]) {
    let hosts: Vec<usize> = side.iter().map(|machine| fleet.machines[*machine].host).collect();
    fleet.cluster.note(&format!("== nodes {hosts:?} are cut off"));
    for other in (0..fleet.cluster.slot_count()).filter(|other| !hosts.contains(other)) {
        for host in &hosts {
            fleet.cluster.net().cut(*host, other);
            fleet.cluster.net().cut(other, *host);
        }
    }
}
