//! Bootstrap with real processes: five of them in five network namespaces start in random order, and are disconnected and killed while they
//! bootstrap their cluster. In every case the result is one cluster, with three of the five as its servers.
//!
//! The test needs root and `ip`, so it is ignored by default.
//!
//! ```text
//! BOOTSTRAP_ROUNDS=50 cargo test --test embed namespaces:: -- --include-ignored --nocapture
//! BOOTSTRAP_ROUND=17 cargo test --test embed namespaces:: -- --include-ignored --nocapture      # replays one round
//! ```

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use harness::{Fleet, TIMEOUT, setting};
use rand::prelude::*;

const NODES: usize = 5;

/// The role and the cluster in a node's stored state.
fn bound(fleet: &Fleet, node: usize) -> Option<(String, String)> {
    let text = std::fs::read_to_string(fleet.dir(node).join("kv-state.json")).ok()?;
    let state: serde_json::Value = serde_json::from_str(&text).ok()?;
    let bound = state["state"].get("bound")?;
    Some((bound["role"].as_str()?.to_owned(), bound["cluster"].as_str()?.to_owned()))
}

fn round(number: u64) -> String {
    let mut rng = SmallRng::seed_from_u64(number);
    let mut fleet = Fleet::new(harness::binary(), std::env::temp_dir(), NODES, NODES);
    fleet.set_all("KV_TOKEN", "secret");
    fleet.set_all("KV_PLAINTEXT", "true");
    let mut stopped = fleet.all();
    stopped.shuffle(&mut rng);
    let mut disconnected = BTreeSet::new();
    let (mut cuts, mut kills) = (0, 0);
    // The faults last about as long as a bootstrap.
    for step in 0..rng.random_range(8..24) {
        fleet.start(stopped.pop_if(|_| rng.random()).as_slice());
        let node = rng.random_range(0..NODES);
        match rng.random_range(0..6) {
            0 | 1 => cuts += u32::from(disconnected.insert(node)),
            2 => drop(disconnected.remove(&node)),
            3 if step > 2 && !stopped.contains(&node) => {
                kills += 1;
                fleet.kill(&[node]);
                stopped.insert(0, node);
            }
            _ => {}
        }
        for other in 0..NODES {
            let is_cut = disconnected.contains(&node) || disconnected.contains(&other);
            [(node, other), (other, node)].into_iter().for_each(|(from, to)| fleet.network().change(from, to, |link| link.cut = is_cut));
        }
        std::thread::sleep(Duration::from_millis(rng.random_range(0..400)));
    }
    fleet.heal();
    fleet.start(&stopped);
    let began = Instant::now();
    loop {
        let bound: Vec<_> = (0..NODES).filter_map(|node| bound(&fleet, node)).collect();
        let clusters: BTreeSet<_> = bound.iter().map(|(_, cluster)| cluster).collect();
        assert!(clusters.len() <= 1, "round {number}: two clusters, {clusters:?}");
        if bound.len() == NODES && (0..NODES).all(|node| fleet.log(node).contains("read-write")) {
            assert_eq!(bound.iter().filter(|(role, _)| role == "server").count(), 3, "round {number}: {bound:?}");
            return format!(
                "round {number}: {cuts} cuts and {kills} kills; all could write {:.1?} after the faults ended",
                began.elapsed()
            );
        }
        assert!(began.elapsed() < TIMEOUT, "round {number}: timed out waiting for all nodes: {bound:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
#[ignore = "needs root for network namespaces"]
fn five_processes_bootstrap_one_cluster() {
    let rounds = setting("BOOTSTRAP_ROUND").map_or(0..setting("BOOTSTRAP_ROUNDS").unwrap_or(2), |one| one..one + 1);
    rounds.for_each(|number| println!("{}", round(number)));
}
