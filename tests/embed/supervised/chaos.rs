//! Nine nodes in three zones, with TLS from a token and no operator, under a seeded series of faults.
//!
//! `QUORATE_CHAOS_MINUTES` sets the duration; by default each kind of fault happens once. `QUORATE_CHAOS_SEED` repeats a series. The seed
//! fixes the faults and their targets' positions; which nodes are servers at that moment depends on timing.
//!
//! Throughout, every node must report the first cluster's id. After each fault all nodes must be writable, with one voter in each zone,
//! and no acknowledged write may be lost.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use harness::{Fleet, eventually};
use quorate::Client;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::supervised::fleet::{Observer, fleet, healths, list, summary, until_writable};

const ZONES: [&str; 3] = ["a", "b", "c"];
const NODES: usize = 9;

/// The minimum value of `KV_REPLACE_AFTER`. `LONG_OUTAGE` exceeds it.
const REPLACE_AFTER: &str = "30s";
const LONG_OUTAGE: Duration = Duration::from_secs(45);

/// Long enough for a slow machine to replace a server and then spread the servers over the zones again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Wipe,
    PermuteAddresses,
    Partition,
    LoseZone,
}

const FAULTS: [Fault; 5] = [Fault::Kill, Fault::Wipe, Fault::PermuteAddresses, Fault::Partition, Fault::LoseZone];

struct Run {
    fleet: Fleet,
    rng: StdRng,
    cluster: String,
    client: Client,
    acknowledged: Arc<Mutex<Vec<u64>>>,
}

async fn write(client: Client, acknowledged: Arc<Mutex<Vec<u64>>>) {
    for number in 0.. {
        if client.put(format!("chaos/{number}"), number.to_string()).await.is_ok() {
            acknowledged.lock().unwrap().push(number);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

impl Run {
    /// Returns the health of all nodes, and asserts that none belongs to another cluster.
    async fn observe(&self) -> Vec<Value> {
        let all = healths(&self.fleet, &self.fleet.all()).await;
        assert!(
            all.iter().all(|health| health["cluster"].is_null() || health["cluster"] == self.cluster),
            "a second cluster:{}",
            summary(&all)
        );
        all
    }

    async fn hold(&self, duration: Duration) {
        let began = Instant::now();
        while began.elapsed() < duration {
            self.observe().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    /// Waits for another acknowledged write.
    async fn assert_writes(&self) {
        let count = || self.acknowledged.lock().unwrap().len();
        let before = count();
        eventually("a write is acknowledged", RECOVERY_TIMEOUT, async || (count() > before).then_some(()).ok_or("none was")).await;
    }

    fn some_nodes(&mut self, counts: std::ops::RangeInclusive<usize>) -> Vec<usize> {
        let mut nodes = self.fleet.all();
        nodes.shuffle(&mut self.rng);
        nodes.truncate(self.rng.random_range(counts));
        nodes
    }

    async fn inject(&mut self, fault: Fault) {
        let healths = self.observe().await;
        let (servers, clients): (Vec<usize>, Vec<usize>) = (0..NODES).partition(|node| healths[*node]["role"] == "server");
        let outage = Duration::from_secs(self.rng.random_range(1..15));
        match fault {
            Fault::Kill => {
                let nodes = self.some_nodes(1..=NODES);
                println!("  killing {nodes:?} for {outage:?}; the servers are {servers:?}");
                self.fleet.kill(&nodes);
                self.hold(outage).await;
                self.fleet.start(&nodes);
            }
            Fault::Wipe => {
                // Wipe one server and all clients in `JOIN`. If that server is in `JOIN` too, the wiped nodes could bootstrap a second
                // cluster.
                let server = *servers.choose(&mut self.rng).unwrap();
                let is_listed = |node: &usize| self.fleet.address(*node).octets()[3] <= 3;
                let nodes: Vec<usize> = clients.iter().copied().filter(is_listed).chain([server]).collect();
                println!("  wiping {nodes:?}; the servers are {servers:?}");
                self.fleet.wipe(&nodes);
                self.fleet.start(&nodes);
            }
            Fault::PermuteAddresses => {
                let nodes = self.some_nodes(2..=NODES);
                println!("  rotating the addresses of {nodes:?}; the servers are {servers:?}");
                self.fleet.kill(&nodes);
                self.fleet.rotate_addresses(&nodes);
                self.fleet.start(&nodes);
            }
            Fault::Partition => {
                let some = self.some_nodes(1..=NODES / 2);
                let others: Vec<usize> = (0..NODES).filter(|node| !some.contains(node)).collect();
                println!("  cutting {some:?} off for {:?}; the servers are {servers:?}", 3 * outage);
                self.fleet.cut(&some, &others);
                self.hold(3 * outage).await;
                self.assert_writes().await;
                self.fleet.heal();
            }
            Fault::LoseZone => {
                let nodes: Vec<usize> = (self.rng.random_range(0..ZONES.len())..NODES).step_by(ZONES.len()).collect();
                println!("  losing {nodes:?} for {LONG_OUTAGE:?}; the servers are {servers:?}");
                self.fleet.kill(&nodes);
                self.hold(LONG_OUTAGE).await;
                self.assert_writes().await;
                self.fleet.start(&nodes);
            }
        }
    }

    /// Checks that all nodes are writable, that each zone has one voting server that routes its requests locally, and that there are no
    /// other members.
    async fn check_redundancy(&self) -> Result<(), String> {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (all, listed) = (self.observe().await, list(&self.fleet));
        let servers: Vec<&Value> = all.iter().filter(|health| health["role"] == "server").collect();
        let zones: BTreeSet<_> = servers.iter().map(|health| health["zone"].as_str()).collect();
        let members: Vec<&Value> = listed.iter().filter(|node| node["role"] != "client").collect();
        let votes = |health: &&Value| members.iter().any(|member| member["id"] == health["node"] && member["role"] != "learner");
        let is_writable = all.iter().all(|health| health["access"] == "read-write" && health["certificateExpiresAt"].is_u64());
        let are_well = servers.iter().all(|health| health["route"] == "local" && votes(health));
        let is_whole = is_writable && are_well && [servers.len(), zones.len(), members.len()] == [ZONES.len(); 3];
        if is_whole { Ok(()) } else { Err(format!("{}\nmembers: {members:?}", summary(&all))) }
    }

    async fn assert_recovered(&self) {
        eventually("full redundancy", RECOVERY_TIMEOUT, async || self.check_redundancy().await).await;
        self.assert_writes().await;
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        let stored = eventually("the keys are listed", RECOVERY_TIMEOUT, async || self.client.list("chaos/").await).await;
        let stored: BTreeSet<u64> = stored.kvs.iter().map(|kv| std::str::from_utf8(&kv.value).unwrap().parse().unwrap()).collect();
        let lost: Vec<&u64> = acknowledged.iter().filter(|number| !stored.contains(number)).collect();
        assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn nine_nodes_recover_from_every_fault_without_an_operator() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (seed, duration) =
        (number("QUORATE_CHAOS_SEED").unwrap_or(1), Duration::from_secs(60 * number("QUORATE_CHAOS_MINUTES").unwrap_or(0)));
    println!("seed {seed}");
    let mut fleet = fleet(NODES, 3);
    fleet.set_all("KV_REPLACE_AFTER", REPLACE_AFTER);
    fleet.set_all("KV_CERT_LIFETIME", "2m");
    (0..NODES).for_each(|node| fleet.set(node, "KV_ZONE", ZONES[node % ZONES.len()]));
    fleet.start(&fleet.all());
    let cluster = until_writable(&fleet, &fleet.all()).await;
    let observer = Observer::join(&fleet);
    let (client, acknowledged) = (observer.node.client().clone(), Arc::default());
    let _writer = AbortOnDropHandle::new(tokio::spawn(write(client.clone(), Arc::clone(&acknowledged))));
    let mut run = Run { fleet, rng: StdRng::seed_from_u64(seed), cluster, client, acknowledged };
    run.assert_recovered().await;
    let (began, mut faults, mut count) = (Instant::now(), Vec::new(), 0);
    while count < FAULTS.len() || began.elapsed() < duration {
        if faults.is_empty() {
            faults = FAULTS.to_vec();
            faults.shuffle(&mut run.rng);
        }
        let fault = faults.pop().unwrap();
        println!("{:>5} s: {fault:?}", began.elapsed().as_secs());
        run.inject(fault).await;
        let ended = Instant::now();
        run.assert_recovered().await;
        println!("  full redundancy after {:.1} s", ended.elapsed().as_secs_f64());
        count += 1;
    }
    let writes = run.acknowledged.lock().unwrap().len();
    println!(
        "{count} faults in {} s, cluster {} throughout, {writes} acknowledged writes, none lost",
        began.elapsed().as_secs(),
        run.cluster
    );
}
