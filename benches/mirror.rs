//! The mirror's speed, and the load of many idle client nodes on three servers.
//!
//! ```text
//! cargo bench --bench mirror -- speed           reads, the delay from a commit, and a start without servers
//! cargo bench --bench mirror -- nodes 500       connections and CPU time, and a killed leader; add `tls` for the cluster's own CA
//! ```
//!
//! The servers are `quorate embed` processes on loopback, and the client nodes run in this process. `QUORATE_BIN` names another binary.
#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use harness::bench::{self, percentile};
use harness::{Fleet, Usage, eventually};
use quorate::embed::{Access, EmbedConfig, Node};
use quorate::proto::etcdserverpb::{PutRequest, TxnRequest};
use rand::RngExt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::time::sleep;

const KEYS: usize = 100_000;
const VALUE: [u8; 100] = [b'v'; 100];
const HISTORY: usize = 1000;
const ROUNDS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(300);

/// Long enough for every node to learn the cluster's size, and for each kind of periodic poll to be measured at least once.
const SETTLE: Duration = Duration::from_secs(30);
const MEASURED: Duration = Duration::from_secs(160);

/// Three servers. Every node has a loopback address of its own.
struct Servers {
    fleet: Fleet,
    network: u8,
    is_tls: bool,
}

impl Servers {
    fn start(is_tls: bool) -> Servers {
        let fleet = Fleet::on_loopback(harness::binary(), env!("CARGO_TARGET_TMPDIR"), 3, 3);
        let mut servers = Servers { fleet, network: rand::random_range(1..255), is_tls };
        (0..3).for_each(|node| servers.variables(node).iter().for_each(|(name, value)| servers.fleet.set(node, name, value)));
        servers.fleet.start(&[0, 1, 2]);
        servers
    }

    fn variables(&self, node: usize) -> Vec<(String, String)> {
        let mut variables = bench::node_variables(self.network, node, &self.fleet.dir(0), self.is_tls);
        variables.push(("KV_MIRROR".into(), "volumes/".into()));
        variables
    }

    async fn start_client(&self, number: usize) -> Node {
        let config = EmbedConfig::from_vars(self.variables(3 + number)).expect("the variables are valid");
        Node::supervise(config).await.expect("the node starts")
    }

    /// The seconds of CPU time that each running server has used.
    fn cpu_seconds(&self) -> Vec<f64> {
        (0..3).filter_map(|node| self.fleet.process(node)).map(|process| Usage::thread_cpu_s(&[process.id()]).values().sum()).collect()
    }
}

async fn until_writable(node: &Node) {
    tokio::time::timeout(TIMEOUT, node.availability().wait_for(|now| now.access == Access::ReadWrite)).await.unwrap().unwrap();
}

fn key(number: usize) -> String {
    format!("volumes/{:016x}", (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

async fn speed() {
    let mut servers = Servers::start(false);
    let node = servers.start_client(0).await;
    until_writable(&node).await;
    let (client, mirror) = (node.client().clone(), node.mirror().unwrap().clone());
    let (keys, mut revision): (Vec<String>, _) = ((0..KEYS).map(key).collect(), 0);
    for batch in keys.chunks(100) {
        let txn = batch.iter().fold(TxnRequest::new(), |txn, key| txn.then(PutRequest::new(key, VALUE)));
        revision = client.txn(txn).await.unwrap().header.unwrap().revision;
    }
    mirror.wait_for(revision).await.unwrap();
    sleep(Duration::from_secs(3)).await;

    let mut rng = rand::rng();
    let random: Vec<String> = (0..1_000_000).map(|_| keys[rng.random_range(0..KEYS)].clone()).collect();
    let round = |_| {
        let began = Instant::now();
        random.iter().for_each(|key| assert!(black_box(mirror.get(key)).unwrap().value.is_some()));
        began.elapsed().as_secs_f64() * 1e6 / random.len() as f64
    };
    println!("a read of a random key among {KEYS}: {:.2} us", percentile(&(0..ROUNDS).map(round).collect::<Vec<_>>(), 50));

    // A commit cannot be timed from outside. It lies between the request and the response, so both are reported.
    let mut changes = mirror.changes();
    let observer = tokio::spawn(async move {
        let mut seen = BTreeMap::new();
        while let Ok(Ok(())) = tokio::time::timeout(Duration::from_secs(2), changes.changed()).await {
            seen.insert(*changes.borrow_and_update(), Instant::now());
        }
        seen
    });
    let (mut ticks, mut writes) = (tokio::time::interval(Duration::from_millis(1)), Vec::new());
    for key in keys.into_iter().take(10_000) {
        ticks.tick().await;
        let client = client.clone();
        writes.push(tokio::spawn(async move {
            let sent = Instant::now();
            (sent, client.put(key, VALUE.to_vec()).await.unwrap().header.unwrap().revision, Instant::now())
        }));
    }
    let (writes, seen): (Vec<_>, _) = (join_all(writes).await.into_iter().flatten().collect(), observer.await.unwrap());
    let delays = |start: fn(&(Instant, i64, Instant)) -> Instant| {
        writes.iter().map(|write| (*seen.range(write.1..).next().unwrap().1 - start(write)).as_secs_f64() * 1e3).collect::<Vec<_>>()
    };
    for (name, delays) in [("request", delays(|write| write.0)), ("response", delays(|write| write.2))] {
        let (p50, p99) = (percentile(&delays, 50), percentile(&delays, 99));
        println!("from the {name} to the mirror, 1000 writes a second: p50 {p50:.2} ms, p99 {p99:.2} ms");
    }

    servers.fleet.kill(&[0, 1, 2]);
    node.shutdown().await.unwrap();
    let mut starts = Vec::new();
    for _ in 0..ROUNDS {
        let began = Instant::now();
        let node = servers.start_client(0).await;
        assert!(node.mirror().unwrap().get(key(KEYS - 1)).unwrap().value.is_some());
        starts.push(began.elapsed().as_secs_f64());
        node.shutdown().await.unwrap();
    }
    println!("start to first read, {KEYS} keys, no server: {:.3} s", percentile(&starts, 50));
}

/// The established TCP connections of this process.
fn connections() -> usize {
    let link = |entry: std::fs::DirEntry| Some(std::fs::read_link(entry.path()).ok()?.to_str()?.to_owned());
    let own: BTreeSet<String> = std::fs::read_dir("/proc/self/fd").unwrap().flatten().filter_map(link).collect();
    let is_own = |fields: &Vec<&str>| fields[3] == "01" && own.contains(&format!("socket:[{}]", fields[9]));
    std::fs::read_to_string("/proc/net/tcp").unwrap().lines().skip(1).map(|line| line.split_whitespace().collect()).filter(is_own).count()
}

async fn nodes(count: usize, is_tls: bool) {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let (mut servers, mut nodes) = (Servers::start(is_tls), Vec::new());
    for number in 0..count {
        nodes.push(servers.start_client(number).await);
    }
    let all_see = async |value: &'static str| {
        let write = async || nodes[0].client().put("volumes/a", value).await;
        let revision = eventually("a write", TIMEOUT, write).await.header.unwrap().revision;
        let sees = async |node: &Node| tokio::join!(until_writable(node), node.mirror().unwrap().wait_for(revision)).1.unwrap();
        join_all(nodes.iter().map(&sees)).await;
    };
    all_see("before").await;
    sleep(SETTLE).await;
    let (before, began, mut counts) = (servers.cpu_seconds(), Instant::now(), Vec::new());
    while began.elapsed() < MEASURED {
        counts.push(connections() as f64 / count as f64);
        sleep(Duration::from_secs(2)).await;
    }
    let share = |(now, before): (f64, f64)| format!("{:.1} %", 100.0 * (now - before) / began.elapsed().as_secs_f64());
    let shares: Vec<String> = servers.cpu_seconds().into_iter().zip(before).map(share).collect();
    let (median, most) = (percentile(&counts, 50), percentile(&counts, 100));
    println!("{count} idle client nodes: {median:.2} connections each (at most {most:.2}); CPU of the servers: {}", shares.join(", "));

    let client = nodes[0].client();
    // Build up some history, because a watch that resumes must scan all revisions since its last event.
    for _ in 0..HISTORY {
        client.put("other", VALUE.to_vec()).await.unwrap();
    }
    sleep(SETTLE).await;
    let fetches = || nodes.iter().map(|node| node.health_json()["mirror"]["fetches"].as_u64().unwrap()).sum::<u64>();
    let (fetched, term, leader) = (fetches(), client.member_status().await.unwrap().raft_term, client.leader().await.unwrap().unwrap());
    servers.fleet.kill(&[leader.name.parse().unwrap()]);
    let killed = Instant::now();
    all_see("after").await;
    let took = killed.elapsed().as_secs_f64();
    sleep(SETTLE).await;
    let elections = client.member_status().await.unwrap().raft_term - term;
    println!("leader killed: all mirrors have the next write after {took:.1} s; {} listings, {elections} election(s)", fetches() - fetched);
    join_all(nodes.into_iter().map(Node::shutdown)).await;
}

/// Measures the mirror of the embedded mode.
#[derive(clap::Parser)]
enum Args {
    /// Reads, the delay from a commit, and a start without servers
    Speed,
    /// Connections and CPU time with COUNT idle client nodes, and a killed leader
    Nodes {
        #[arg(value_parser = bench::positive::<usize>())]
        count: usize,
        /// Use TLS, with the cluster's own CA
        #[arg(value_parser = ["tls"])]
        tls: Option<String>,
    },
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    match bench::args("mirror") {
        Args::Speed => speed().await,
        Args::Nodes { count, tls } => nodes(count, tls.is_some()).await,
    }
}
