//! The ways in which a fleet gets its cluster.

use quorate::internals::sim::Image;
use rand::prelude::*;

use super::faults::{cut, roll_back};
use super::fleet::{Fleet, Violation};

pub async fn begin(fleet: &mut Fleet) -> Result<(), Violation> {
    if fleet.begins_with_one_server() {
        return grow_from_one_server(fleet).await;
    }
    if fleet.rng.random_ratio(1, 8) {
        bootstrap(fleet).await;
        fleet.until_redundant().await?;
        fleet.abandon_cluster().await;
    }
    bootstrap(fleet).await;
    Ok(())
}

/// Starts the first machines. In some runs they are enough for two clusters, and start on two sides of a partition.
async fn bootstrap(fleet: &mut Fleet) {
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

async fn grow_from_one_server(fleet: &mut Fleet) -> Result<(), Violation> {
    fleet.count("growths from one server");
    for _ in 0..fleet.rng.random_range(3..=5) {
        let machine = fleet.add(&Image::default());
        fleet.start(machine);
        fleet.until_redundant().await?;
    }
    if fleet.rng.random() {
        fleet.stop(0);
        fleet.start(0);
        fleet.until_redundant().await?;
    }

    let nodes: Vec<_> = fleet.machines.iter().filter_map(|machine| fleet.cluster.node(machine.host)).collect();
    nodes[0].grow(&nodes[1..3]).await.map_err(|err| format!("convergence: failed to grow: {err}"))?;
    drop(nodes);
    fleet.until_desired().await?;

    // Later on, few of this machine's images are from its time as the only server.
    if fleet.rng.random() {
        roll_back(fleet, 0).await;
    }
    Ok(())
}
