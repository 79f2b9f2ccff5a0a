//! The events in the life of a fleet's machines.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate::internals::sim::{End, HostNetwork, Image, NetworkConditions};
use rand::prelude::*;

use super::fleet::{Fleet, RECOVERY_TIMEOUT, Violation};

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
    /// A machine can call the others, but cannot be called.
    OneWay,
    /// One machine, or all, start before their disks are mounted.
    LateDisks,
    /// A running machine loses its disks for a while.
    Unmount,
    /// A server is reinstalled, and the leader is lost while the successor catches up.
    Succession,
    /// A server is reinstalled, and its successor answers, but receives no large message.
    StalledSuccessor,
    /// A server of an abandoned cluster runs for a while.
    Leftover,
    /// A machine is destroyed, and an empty one appears elsewhere.
    Replace,
    /// As `Replace`, and an operator removes the dead member.
    Remove,
}

const EVENTS: [Event; 13] = [
    Event::Clone,
    Event::Clone,
    Event::CloneServers,
    Event::RollBack,
    Event::RollBack,
    Event::Reinstall,
    Event::Move,
    Event::Restart,
    Event::Partition,
    Event::OneWay,
    Event::LateDisks,
    Event::Unmount,
    Event::Succession,
];

/// These need `KV_REPLACE_AFTER`.
const LOSSES: [Event; 4] = [Event::Replace, Event::Remove, Event::Remove, Event::StalledSuccessor];

/// Larger fleets are not cloned as a whole, to keep runs short.
const MACHINES_MAX: usize = 7;

/// Injects a random event, and returns once the nodes have had time to notice it.
pub async fn inject(fleet: &mut Fleet) -> Result<(), Violation> {
    let losses = if fleet.replaces_servers() { &LOSSES[..] } else { &[] };
    let event = match *EVENTS.iter().chain(losses).choose(&mut fleet.rng).unwrap() {
        _ if fleet.leftover.is_some() && fleet.rng.random() => Event::Leftover,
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
            for copy in &copies {
                fleet.start(*copy);
                fleet.pause(0..500).await;
            }
            fleet.pause(8000..10_000).await;
            copies.into_iter().for_each(|copy| fleet.give_own_address(copy));
        }
        Event::RollBack => roll_back(fleet, machine).await,
        Event::Reinstall => overwrite(fleet, machine, &Image::default()).await,
        Event::Move => {
            fleet.stop(machine);
            fleet.remove_record(host);
            fleet.pause(0..8000).await;
            fleet.machines[machine].host = fleet.add_host(&fleet.cluster.image(host));
            fleet.publish_address(machine);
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
        Event::OneWay => block_inbound(fleet, machine).await?,
        Event::LateDisks => mount_late(fleet, machine).await,
        Event::Unmount => {
            let volume = fleet.cluster.mount(host, &Image::default()).unwrap();
            fleet.pause(4000..20_000).await;
            fleet.cluster.mount(host, &volume.image());
            fleet.pause(4000..5000).await;
        }
        Event::Succession => lose_leader_during_succession(fleet).await?,
        Event::StalledSuccessor => stall_successor(fleet).await?,
        Event::Leftover => boot_leftover(fleet).await?,
        Event::Replace | Event::Remove => {
            let is_removed = matches!(event, Event::Remove) && fleet.servers().contains(&machine);
            let member = if is_removed { fleet.cluster.id(host) } else { None };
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
    Ok(())
}

pub async fn roll_back(fleet: &mut Fleet, machine: usize) {
    let image = fleet.machines[machine].images.choose(&mut fleet.rng).cloned().unwrap_or_default();
    overwrite(fleet, machine, &image).await;
}

async fn block_inbound(fleet: &mut Fleet, machine: usize) -> Result<(), Violation> {
    let host = fleet.machines[machine].host;
    fleet.cluster.net().set_host(host, HostNetwork { is_inbound_blocked: true, ..HostNetwork::default() });
    if fleet.rng.random() {
        fleet.stop(machine);
        fleet.start(machine);
    }
    fleet.pause(3000..20_000).await;
    fleet.until_live("while one node cannot be called").await?;
    fleet.cluster.net().set_host(host, HostNetwork::default());
    Ok(())
}

async fn mount_late(fleet: &mut Fleet, machine: usize) {
    // If all disks were later than `KV_BOOTSTRAP_DELAY`, that would look like a first start.
    let (machines, delay_ms) = if fleet.rng.random() { (0..fleet.machines.len(), 100..2500) } else { (machine..machine + 1, 100..15_000) };
    let mut disks = Vec::new();
    for machine in machines {
        let host = fleet.machines[machine].host;
        fleet.stop(machine);
        disks.push((host, fleet.cluster.image(host)));
        fleet.cluster.install(host, &Image::default());
        fleet.start(machine);
    }
    fleet.pause(delay_ms).await;
    for (host, image) in disks {
        fleet.cluster.mount(host, &image);
    }
    fleet.pause(4000..5000).await;
}

async fn lose_leader_during_succession(fleet: &mut Fleet) -> Result<(), Violation> {
    let machine = *fleet.servers().choose(&mut fleet.rng).unwrap();
    let host = fleet.machines[machine].host;

    // The successor needs about ten seconds for the ballast.
    put_ballast(fleet, host).await;
    for other in 0..fleet.cluster.slot_count() {
        fleet.cluster.net().set_link(other, host, NetworkConditions { bytes_per_ms: 20, ..NetworkConditions::default() });
    }
    overwrite(fleet, machine, &Image::default()).await;

    // After `KV_REPLACE_AFTER`, another client may have taken the place.
    let is_running = |fleet: &Fleet| {
        let members = fleet.machines.iter().filter_map(|machine| fleet.cluster.voter_sets(machine.host));
        if members.count() >= fleet.server_count() { Ok(()) } else { Err(format!("convergence: node {host} has no successor")) }
    };
    fleet.until(RECOVERY_TIMEOUT, is_running).await?;
    fleet.pause(4000..6000).await;

    fleet.cluster.net().set(NetworkConditions::default());
    if let Some(leader) = fleet.machines.iter().position(|machine| Some(machine.host) == fleet.cluster.leader()) {
        fleet.count("leaders lost during a succession");
        fleet.stop(leader);
        fleet.until_live("after the leader was lost during a succession").await?;
        fleet.start(leader);
    }
    Ok(())
}

async fn put_ballast(fleet: &Fleet, host: usize) {
    for number in 0..20 {
        fleet.cluster.at(host, |client| async move { client.key(format!("ballast/{number}")).put(vec![0; 10_000]).await }).await;
    }
}

/// While the fault lasts, another client has to become a server.
async fn stall_successor(fleet: &mut Fleet) -> Result<(), Violation> {
    if fleet.machines.len() == fleet.server_count() {
        let spare = fleet.add(&Image::default());
        fleet.start(spare);
        fleet.until_redundant().await?;
    }

    let machine = *fleet.servers().choose(&mut fleet.rng).unwrap();
    let host = fleet.machines[machine].host;
    put_ballast(fleet, host).await;
    for other in 0..fleet.cluster.slot_count() {
        fleet.cluster.net().set_link(other, host, NetworkConditions { packet_bytes_max: 3000, ..NetworkConditions::default() });
    }
    overwrite(fleet, machine, &Image::default()).await;

    let former = fleet.cluster.id(host);
    let has_voted = Cell::new(false);
    let has_other_servers = |fleet: &Fleet| {
        let voters = fleet.cluster.leader().and_then(|leader| fleet.cluster.voter_sets(leader));
        if let (Some((sets, _)), Some(member)) = (&voters, fleet.cluster.id(host))
            && Some(member) != former
            && sets[0].contains(&member)
        {
            has_voted.set(true);
        }

        let others: Vec<usize> = fleet.machines.iter().map(|machine| machine.host).filter(|other| *other != host).collect();
        let members: BTreeSet<u64> = others.iter().filter_map(|other| fleet.cluster.id(*other)).collect();
        let is_settled = |(sets, is_committed): (Vec<BTreeSet<u64>>, bool)| is_committed && sets.iter().all(|set| set.is_subset(&members));
        match voters.map(is_settled) {
            Some(true) => Ok(()),
            _ => Err(format!("convergence: node {host} cannot catch up, and is not replaced")),
        }
    };
    fleet.until(RECOVERY_TIMEOUT, has_other_servers).await?;
    if has_voted.get() {
        fleet.count("stalled voters replaced");
    }
    fleet.cluster.net().set(NetworkConditions::default());
    Ok(())
}

async fn boot_leftover(fleet: &mut Fleet) -> Result<(), Violation> {
    let leftover = fleet.leftover.take().unwrap();
    fleet.boot(&leftover);
    fleet.pause(8000..40_000).await;
    if fleet.has_written_since(fleet.cluster.now() - Duration::from_secs(2)) {
        return Err("history: writes go on beside a server of an older cluster".into());
    }
    fleet.cluster.end_node(leftover.host, End::PowerLoss);
    fleet.until_live("after a server of an abandoned cluster is gone").await?;

    // The claim expires on each server a moment apart.
    fleet.pause(5000..6000).await;
    let server = fleet.cluster.node(fleet.machines[fleet.servers()[0]].host).unwrap();
    if !server.warnings().iter().any(|warning| warning.contains("older cluster")) {
        return Err("convergence: no warning of the older cluster remains".into());
    }
    server.resume().await.map_err(|err| format!("convergence: failed to resume: {err}"))
}

/// Adds a copy of a running machine, without starting it. Half of all copies keep the settings: the name, and an advertised name.
fn clone(fleet: &mut Fleet, original: usize) -> usize {
    let image = fleet.cluster.image(fleet.machines[original].host);
    let copy = fleet.add(&image);
    if fleet.rng.random() {
        fleet.machines[copy].name = fleet.machines[original].name.clone();
        if let Some(address) = fleet.machines[original].address.clone() {
            fleet.count("copies with the same address");
            fleet.machines[copy].address = Some(address);
        }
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
    fleet.give_own_address(copy);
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
pub fn cut(fleet: &Fleet, side: &[usize]) {
    let hosts: Vec<usize> = side.iter().map(|machine| fleet.machines[*machine].host).collect();
    fleet.cluster.note(&format!("== nodes {hosts:?} are cut off"));
    for other in (0..fleet.cluster.slot_count()).filter(|other| !hosts.contains(other)) {
        for host in &hosts {
            fleet.cluster.net().cut(*host, other);
            fleet.cluster.net().cut(other, *host);
        }
    }
}
