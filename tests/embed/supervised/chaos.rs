//! Nine nodes in three zones, with one DNS name as `JOIN`, TLS from a token and no operator, under a seeded series of faults.
//!
//! `QUORATE_CHAOS_MINUTES` sets the duration, and makes the run replace every machine; by default each kind of fault happens once.
//! `QUORATE_CHAOS_SEED` repeats a series. The seed fixes the faults and their targets' positions; which nodes are servers at that moment
//! depends on timing.
//!
//! Throughout, every node must report the first cluster's id, and no local endpoint may lose a key. After each fault all nodes must be
//! writable and without warnings, with one voter in each zone, and no acknowledged write may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use harness::nodes::put;
use harness::{Fleet, Image, eventually};
use quorate::Client;
use quorate::config::Url;
use quorate::embed::CLIENT_PORT;
use quorate::proto::etcdserverpb::RangeRequest;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::supervised::fleet::{Observer, command, fleet, healths, list, summary, until_health, until_writable, wait_until_redundant};
use crate::supervised::tls::credentials;

/// A key that all nodes mirror.
const MIRRORED: &str = "mirrored/key";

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
    Reinstall,
    PermuteAddresses,
    Renumber,
    Partition,
    LoseZone,
    Clone,
    RollBack,
    Replace,
}

const FAULTS: [Fault; 9] = [
    Fault::Kill,
    Fault::Reinstall,
    Fault::PermuteAddresses,
    Fault::Renumber,
    Fault::Partition,
    Fault::LoseZone,
    Fault::Clone,
    Fault::RollBack,
    Fault::Replace,
];

struct Run {
    fleet: Fleet,
    /// The running nodes, the oldest machine first.
    nodes: Vec<usize>,
    /// The node that is not running, and has no directory.
    spare: usize,
    replaced: usize,
    /// The first state of each machine.
    images: BTreeMap<usize, Image>,
    rng: StdRng,
    cluster: String,
    client: Client,
    acknowledged: Arc<Mutex<Vec<u64>>>,
    reads: Arc<Mutex<EndpointReads>>,
}

/// The answers of the local endpoints.
#[derive(Default)]
struct EndpointReads {
    with_key: u64,
    /// The revisions of the answers without the key.
    without_key: Vec<i64>,
}

/// Reads the mirrored key at this host's local endpoint, until `reads` is dropped.
fn read_local_endpoint(certificates: PathBuf, reads: Weak<Mutex<EndpointReads>>) {
    let read = async move {
        let url: Url = format!("https://127.0.0.1:{CLIENT_PORT}").parse().unwrap();
        let client = Client::remote(url, credentials(&certificates).with_request_timeout(Duration::from_secs(2))).unwrap();
        while let Some(reads) = reads.upgrade() {
            match client.range(RangeRequest { key: MIRRORED.into(), serializable: true, ..RangeRequest::default() }).await {
                Ok(found) if found.kvs.is_empty() => reads.lock().unwrap().without_key.push(found.header.unwrap_or_default().revision),
                Ok(_) => reads.lock().unwrap().with_key += 1,
                Err(_) => {}
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    std::thread::spawn(|| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(read));
}

async fn write(client: Client, acknowledged: Arc<Mutex<Vec<u64>>>) {
    for number in 0.. {
        if client.key(format!("chaos/{number}")).put(number.to_string()).await.is_ok() {
            acknowledged.lock().unwrap().push(number);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

impl Run {
    /// Returns the health of all nodes, and asserts that none belongs to another cluster or has lost the mirrored key.
    async fn observe(&self) -> Vec<Value> {
        let all = healths(&self.fleet, &self.nodes).await;
        assert_eq!(self.reads.lock().unwrap().without_key, [0; 0], "a local endpoint has lost the key");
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
        let mut nodes = self.nodes.clone();
        nodes.shuffle(&mut self.rng);
        nodes.truncate(self.rng.random_range(counts));
        nodes
    }

    /// Starts the spare node in the zone of another node, and gives it a record.
    async fn start_spare_like(&mut self, other: usize) {
        let health = self.fleet.health(other).await;
        self.fleet.set(self.spare, "KV_ZONE", health["zone"].as_str().unwrap());
        self.nodes.push(self.spare);
        self.fleet.publish(&self.nodes);
        self.fleet.start(&[self.spare]);
    }

    /// Destroys a node's machine. The node becomes the spare.
    fn destroy(&mut self, node: usize) {
        self.fleet.wipe(&[node]);
        self.nodes.retain(|other| *other != node);
        self.images.remove(&node);
        self.fleet.publish(&self.nodes);
        self.spare = node;
    }

    async fn separate(&mut self, some: &[usize], duration: Duration) {
        let others: Vec<usize> = self.nodes.iter().copied().filter(|node| !some.contains(node)).collect();
        self.fleet.cut(some, &others);
        self.hold(duration).await;
        self.assert_writes().await;
        self.fleet.heal();
    }

    async fn inject(&mut self, fault: Fault) {
        let healths: BTreeMap<usize, Value> = self.nodes.iter().copied().zip(self.observe().await).collect();
        let (servers, clients): (Vec<usize>, Vec<usize>) = self.nodes.iter().partition(|node| healths[node]["role"] == "server");
        let server = *servers.choose(&mut self.rng).unwrap();
        let outage = Duration::from_secs(self.rng.random_range(1..15));
        match fault {
            Fault::Kill => {
                let nodes = self.some_nodes(1..=NODES);
                println!("  killing {nodes:?} for {outage:?}; the servers are {servers:?}");
                self.fleet.kill(&nodes);
                self.hold(outage).await;
                self.fleet.start(&nodes);
            }
            Fault::Reinstall => {
                let nodes: Vec<usize> = clients.iter().copied().filter(|_| self.rng.random()).chain([server]).collect();
                println!("  wiping {nodes:?}; the servers are {servers:?}");
                self.fleet.wipe(&nodes);
                self.fleet.start(&nodes);
            }
            Fault::Renumber => {
                let nodes = [server, *clients.choose(&mut self.rng).unwrap()];
                println!("  changing the addresses of {nodes:?} while they run; the servers are {servers:?}");
                nodes.into_iter().for_each(|node| self.fleet.renumber(node));
                self.fleet.publish(&self.nodes);
            }
            Fault::Clone => {
                let copy = self.spare;
                println!("  cloning {server} as {copy}, and separating the two; the servers are {servers:?}");
                let image = self.fleet.take_image(server);
                self.fleet.install(copy, &image);
                self.start_spare_like(server).await;
                let is_new = |all: &[Value]| all[0]["access"] == "read-write" && all[0]["node"] != healths[&server]["node"];
                until_health(&self.fleet, &[copy], "the copy is a new node", is_new).await;
                self.separate(&[copy, *servers.iter().find(|other| **other != server).unwrap()], outage).await;
                self.destroy(copy);
            }
            Fault::RollBack => {
                let nodes = [server, *clients.choose(&mut self.rng).unwrap()];
                println!("  rolling {nodes:?} back to their first state; the servers are {servers:?}");
                nodes.iter().for_each(|node| self.fleet.install(*node, &self.images[node]));
                self.hold(Duration::from_secs(5)).await;
                self.fleet.start(&nodes);
            }
            Fault::Replace => {
                for _ in 0..2 {
                    let oldest = self.nodes[0];
                    println!("  replacing {oldest} by {}; the servers were {servers:?}", self.spare);
                    self.start_spare_like(oldest).await;
                    until_writable(&self.fleet, &[self.spare]).await;
                    self.destroy(oldest);
                    wait_until_redundant(&self.fleet);
                    self.replaced += 1;
                }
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
                println!("  cutting {some:?} off for {:?}; the servers are {servers:?}", 3 * outage);
                self.separate(&some, 3 * outage).await;
            }
            Fault::LoseZone => {
                let nodes: Vec<usize> =
                    self.nodes.iter().copied().filter(|node| healths[node]["zone"] == healths[&server]["zone"]).collect();
                println!("  losing {nodes:?} for {LONG_OUTAGE:?}; the servers are {servers:?}");
                self.fleet.kill(&nodes);
                self.hold(LONG_OUTAGE).await;
                self.assert_writes().await;
                self.fleet.start(&nodes);
            }
        }
    }

    /// Checks that all nodes are writable and without warnings, that each zone has one voting server that routes its requests locally, and
    /// that there are no other members.
    async fn check_redundancy(&self) -> Result<(), String> {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (all, listed) = (self.observe().await, list(&self.fleet));
        let servers: Vec<&Value> = all.iter().filter(|health| health["role"] == "server").collect();
        let zones: BTreeSet<_> = servers.iter().map(|health| health["zone"].as_str()).collect();
        let members: Vec<&Value> = listed.iter().filter(|node| node["role"] != "client").collect();
        let votes = |health: &&Value| members.iter().any(|member| member["id"] == health["node"] && member["role"] != "learner");
        let is_writable = all.iter().all(|health| health["access"] == "read-write" && health["certificateExpiresAt"].is_u64());
        let are_well = servers.iter().all(|health| health["route"] == "local" && votes(health));
        let is_quiet = all.iter().all(|health| health["warnings"] == serde_json::json!([]));
        let is_whole = is_writable && is_quiet && are_well && [servers.len(), zones.len(), members.len()] == [ZONES.len(); 3];
        if is_whole { Ok(()) } else { Err(format!("{}\nmembers: {members:?}", summary(&all))) }
    }

    async fn assert_recovered(&mut self) {
        eventually("full redundancy", RECOVERY_TIMEOUT, async || self.check_redundancy().await).await;
        self.assert_writes().await;
        let acknowledged = self.acknowledged.lock().unwrap().clone();
        let stored = eventually("the keys are listed", RECOVERY_TIMEOUT, async || self.client.prefix("chaos/").list().await).await;
        let stored: BTreeSet<u64> = stored.kvs.iter().map(|kv| std::str::from_utf8(&kv.value).unwrap().parse().unwrap()).collect();
        let lost: Vec<&u64> = acknowledged.iter().filter(|number| !stored.contains(number)).collect();
        assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
        for &node in &self.nodes {
            self.images.entry(node).or_insert_with(|| self.fleet.take_image(node));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn nine_nodes_recover_from_every_fault_without_an_operator() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (seed, duration) =
        (number("QUORATE_CHAOS_SEED").unwrap_or(1), Duration::from_secs(60 * number("QUORATE_CHAOS_MINUTES").unwrap_or(0)));
    println!("seed {seed}");
    let mut fleet = fleet(NODES + 1, 0);
    let nodes: Vec<usize> = (0..NODES).collect();
    fleet.publish(&nodes);
    fleet.set_all("KV_MIRROR", MIRRORED);
    fleet.set_all("KV_REPLACE_AFTER", REPLACE_AFTER);
    fleet.set_all("KV_CERT_LIFETIME", "2m");
    (0..NODES).for_each(|node| fleet.set(node, "KV_ZONE", ZONES[node % ZONES.len()]));
    fleet.start(&nodes);
    let cluster = until_writable(&fleet, &nodes).await;
    let observer = Observer::join(&fleet);
    let (client, acknowledged) = (observer.node.client().clone(), Arc::default());
    let _writer = AbortOnDropHandle::new(tokio::spawn(write(client.clone(), Arc::clone(&acknowledged))));
    put(&client, MIRRORED, "value").await;
    // A server keeps no second copy.
    let is_saved = |node: &usize| {
        let keys = std::fs::read(fleet.dir(*node).join("mirror/keys")).unwrap_or_default();
        fleet.dir(*node).join("server").exists() || keys.windows(5).any(|part| part == b"value")
    };
    eventually("all mirrors have saved the key", RECOVERY_TIMEOUT, async || nodes.iter().all(is_saved).then_some(()).ok_or("one has not"))
        .await;
    let certificates = tempfile::tempdir().unwrap();
    command(&fleet, &["credentials", certificates.path().to_str().unwrap()]).await;
    let reads = Arc::default();
    for node in fleet.all() {
        let dir = certificates.path().to_owned();
        let reads = Arc::downgrade(&reads);
        fleet.beside(node, || read_local_endpoint(dir, reads));
    }
    let rng = StdRng::seed_from_u64(seed);
    let mut run = Run { fleet, nodes, spare: NODES, replaced: 0, images: BTreeMap::new(), rng, cluster, client, acknowledged, reads };
    run.assert_recovered().await;
    let (began, mut faults, mut count) = (Instant::now(), Vec::new(), 0);
    while count < FAULTS.len() || began.elapsed() < duration || !duration.is_zero() && run.replaced < NODES {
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
    let reads = run.reads.lock().unwrap().with_key;
    println!("{} machines replaced, the oldest first; {reads} reads at local endpoints, all with the key", run.replaced);
    assert!(reads > 0);
}
