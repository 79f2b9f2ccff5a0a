//! The machines of a run, their DNS records, a writer, and the checks of the invariants.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate::embed::{EmbedConfig, Role, Servers};
use quorate::internals::sim::{Cluster, End, Image, POOL};
use rand::prelude::*;
use rand::rngs::StdRng;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const REPLACE_AFTER: Duration = Duration::from_secs(10);
const ZONES: [&str; 3] = ["a", "b", "c"];

/// How long the nodes may take to recover from a fault.
pub const RECOVERY_TIMEOUT: Duration = Duration::from_secs(200);

/// How long writes may pause after the loss of a node: a few elections.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long writes may pause under the liveness invariant.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(60);

const WRITE_INTERVAL: Duration = Duration::from_millis(250);
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(50);

/// The upper bound on the delay with which a host sees a change of the records.
const DNS_DELAY_MAX_MS: u64 = 6000;

/// Starts with the name of the invariant.
pub type Violation = String;

pub struct Machine {
    pub name: String,
    pub zone: &'static str,
    pub host: usize,
    /// Earlier contents of its disks.
    pub images: Vec<Image>,
    /// The DNS name that it advertises, if any.
    pub address: Option<String>,
    /// The host on which it was created.
    serial: usize,
    /// The phase in its last image.
    phase: Option<Phase>,
}

/// The facts whose changes are the most interesting moments for a rollback.
#[derive(PartialEq)]
struct Phase {
    node: u128,
    cluster: Option<u128>,
    role: Role,
    voters: Option<(Vec<BTreeSet<u64>>, bool)>,
}

fn address_of(serial: usize) -> String {
    format!("n{serial}.test")
}

/// For each host, the time during which it has a record.
type Records = BTreeMap<usize, Range<Duration>>;

struct Write {
    key: String,
    sent: Duration,
    revision: i64,
}

pub struct Fleet {
    pub cluster: Arc<Cluster>,
    pub rng: StdRng,
    pub machines: Vec<Machine>,
    /// A server of an abandoned cluster, which is switched off.
    pub leftover: Option<Machine>,
    pub config: EmbedConfig,
    pub has_zones: bool,
    has_names: bool,
    /// The serial number of the machine on which each node first ran.
    origins: BTreeMap<u128, usize>,
    records: Rc<RefCell<Records>>,
    acknowledged: Rc<RefCell<Vec<Write>>>,
    cluster_ids: RefCell<BTreeSet<u128>>,
    counts: BTreeMap<String, u64>,
}

impl Fleet {
    pub fn new(cluster: Arc<Cluster>, seed: u64) -> Fleet {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut config = EmbedConfig::default().with_join([POOL]);
        config.servers =
            *[Servers::One, Servers::One, Servers::Three, Servers::Three, Servers::Three, Servers::Five].choose(&mut rng).unwrap();
        // Some fleets keep the default. That choice draws no random number, so it does not change the other seeds' runs.
        config.replace_after = if rng.random_ratio(3, 4) { Some(REPLACE_AFTER) } else { (seed % 2 == 1).then_some(Duration::MAX) };
        config.promote_timeout = 3 * REPLACE_AFTER;
        config.server.snapshot_catchup_entries = *[20, 5000].choose(&mut rng).unwrap();
        let records = Rc::default();
        let acknowledged = Rc::default();
        spawn_local(serve_records(cluster.clone(), Rc::clone(&records), StdRng::from_rng(&mut rng)));
        spawn_local(write(cluster.clone(), Rc::clone(&acknowledged), StdRng::from_rng(&mut rng)));
        Fleet {
            has_zones: rng.random_ratio(1, 3),
            has_names: rng.random_ratio(1, 3),
            origins: BTreeMap::new(),
            leftover: None,
            cluster,
            rng,
            machines: Vec::new(),
            config,
            records,
            acknowledged,
            cluster_ids: RefCell::default(),
            counts: BTreeMap::new(),
        }
    }

    pub fn count(&mut self, event: &str) {
        self.cluster.note(&format!("== {event}"));
        *self.counts.entry(event.into()).or_default() += 1;
    }

    pub fn into_counts(mut self) -> BTreeMap<String, u64> {
        self.counts.insert("acknowledged writes".into(), self.acknowledged.borrow().len() as u64);
        self.counts.insert("simulated seconds".into(), self.cluster.now().as_secs());
        self.counts
    }

    pub fn replaces_servers(&self) -> bool {
        self.config.replace_after == Some(REPLACE_AFTER)
    }

    pub fn server_count(&self) -> usize {
        self.config.founders().max(3)
    }

    pub fn begins_with_one_server(&self) -> bool {
        self.config.founders() == 1
    }

    pub async fn pause(&mut self, milliseconds: Range<u64>) {
        let end = self.cluster.now() + Duration::from_millis(self.rng.random_range(milliseconds));
        while self.cluster.now() < end {
            sleep(POLL.min(end - self.cluster.now())).await;
            self.take_images();
        }
    }

    // ---- Machines

    /// Creates a host with a record.
    pub fn add_host(&self, image: &Image) -> usize {
        let host = self.cluster.add_host();
        self.cluster.install(host, image);
        self.records.borrow_mut().insert(host, self.cluster.now()..Duration::MAX);
        host
    }

    pub fn remove_record(&self, host: usize) {
        self.records.borrow_mut().entry(host).and_modify(|lifetime| lifetime.end = self.cluster.now());
    }

    /// Adds a machine, without starting it. Returns its index.
    pub fn add(&mut self, image: &Image) -> usize {
        let host = self.add_host(image);
        let zone = if self.has_zones { ZONES.choose(&mut self.rng).unwrap() } else { "" };
        let address = self.has_names.then(|| address_of(host));
        self.machines.push(Machine { name: format!("n{host}"), zone, host, images: Vec::new(), address, serial: host, phase: None });
        self.publish_address(self.machines.len() - 1);
        self.machines.len() - 1
    }

    /// Points a machine's own DNS name at its host.
    pub fn publish_address(&self, machine: usize) {
        let Machine { serial, host, .. } = self.machines[machine];
        self.cluster.net().set_name(&address_of(serial), host);
    }

    /// Corrects the settings of a copy that advertises the DNS name of its original.
    pub fn give_own_address(&mut self, machine: usize) {
        let own = self.has_names.then(|| address_of(self.machines[machine].serial));
        if self.machines[machine].address != own {
            self.stop(machine);
            self.machines[machine].address = own;
            self.start(machine);
        }
    }

    pub fn start(&self, machine: usize) {
        self.boot(&self.machines[machine]);
    }

    pub fn boot(&self, machine: &Machine) {
        let mut config = self.config.clone().with_hostname(&machine.name).with_zone(machine.zone);
        config.advertise_name.clone_from(&machine.address);
        self.cluster.start_node(machine.host, config);
    }

    pub fn stop(&mut self, machine: usize) {
        self.cluster.end_node(self.machines[machine].host, *[End::Killed, End::PowerLoss].choose(&mut self.rng).unwrap());
    }

    /// Stops a machine for good, which changes the indexes of the others.
    pub fn destroy(&mut self, machine: usize) -> Machine {
        self.stop(machine);
        self.remove_record(self.machines[machine].host);
        self.machines.remove(machine)
    }

    /// Destroys all machines except one server, which becomes the leftover, and forgets their writes.
    pub async fn abandon_cluster(&mut self) {
        self.leftover = Some(self.destroy(self.servers()[0]));
        while !self.machines.is_empty() {
            self.destroy(0);
        }
        sleep(Duration::from_millis(DNS_DELAY_MAX_MS)).await;
        self.acknowledged.borrow_mut().clear();
        self.cluster_ids.borrow_mut().clear();
    }

    /// Takes an image of each machine that has entered another phase, and now and then of the others.
    fn take_images(&mut self) {
        for machine in &mut self.machines {
            let Some(node) = self.cluster.node(machine.host) else { continue };
            // A rollback to another machine's node would be a further clone, whose original may be gone.
            if *self.origins.entry(node.id()).or_insert(machine.serial) != machine.serial {
                continue;
            }
            let voters = self.cluster.voter_sets(machine.host);
            let phase = Some(Phase { node: node.id(), cluster: node.cluster(), role: node.role(), voters });
            if machine.phase != phase || self.rng.random_ratio(1, 300) {
                machine.phase = phase;
                machine.images.push(self.cluster.image(machine.host));
            }
        }
    }

    pub fn servers(&self) -> Vec<usize> {
        let is_server = |machine: &usize| self.cluster.node(self.machines[*machine].host).is_some_and(|node| node.role() == Role::Server);
        (0..self.machines.len()).filter(is_server).collect()
    }

    /// A random machine, usually a server.
    pub fn pick(&mut self) -> usize {
        let server = self.servers().choose(&mut self.rng).copied().filter(|_| self.rng.random_ratio(3, 4));
        server.unwrap_or_else(|| self.rng.random_range(0..self.machines.len()))
    }

    // ---- Invariants

    pub async fn until(&mut self, limit: Duration, check: impl Fn(&Fleet) -> Result<(), String>) -> Result<(), String> {
        let deadline = self.cluster.now() + limit;
        loop {
            let nodes = self.machines.iter().filter_map(|machine| self.cluster.node(machine.host));
            self.cluster_ids.borrow_mut().extend(nodes.filter_map(|node| node.cluster()));
            self.take_images();
            match check(self) {
                Err(_) if self.cluster.now() < deadline => sleep(POLL).await,
                checked => return checked,
            }
        }
    }

    fn check_reports(&self) -> Result<(), String> {
        self.machines.iter().try_for_each(|Machine { host, .. }| {
            let node = self.cluster.node(*host).ok_or_else(|| format!("node {host} is down"))?;
            node.check_redundancy().map_err(|reason| format!("node {host}: {reason}"))
        })
    }

    /// Waits until all nodes report redundancy.
    pub async fn until_redundant(&mut self) -> Result<(), Violation> {
        self.until(RECOVERY_TIMEOUT, Fleet::check_reports).await.map_err(|reason| format!("convergence: {reason}"))
    }

    /// Waits for the desired state, as seen from outside the nodes.
    pub async fn until_desired(&mut self) -> Result<(), Violation> {
        self.until(RECOVERY_TIMEOUT, Fleet::check_desired).await.map_err(|reason| format!("convergence: {reason}"))
    }

    fn check_desired(&self) -> Result<(), String> {
        self.check_reports()?;
        let nodes: Vec<_> = self.machines.iter().filter_map(|machine| self.cluster.node(machine.host)).collect();
        nodes.iter().flat_map(|node| node.warnings()).next().map_or(Ok(()), Err)?;
        if nodes.iter().map(|node| node.id()).collect::<BTreeSet<_>>().len() < nodes.len() {
            return Err("two nodes have one id".into());
        }
        let servers: Vec<&Machine> = self.servers().into_iter().map(|machine| &self.machines[machine]).collect();
        let members: BTreeSet<u64> = servers.iter().filter_map(|server| self.cluster.id(server.host)).collect();
        let voters: Vec<_> = servers.iter().map(|server| self.cluster.voter_sets(server.host)).collect();
        if servers.len() != self.server_count() || voters.iter().any(|voters| *voters != Some((vec![members.clone()], true))) {
            return Err(format!("the servers are {members:x?}, and their voters are {voters:x?}"));
        }
        let used: BTreeSet<&str> = servers.iter().map(|server| server.zone).collect();
        let available: BTreeSet<&str> = self.machines.iter().map(|machine| machine.zone).collect();
        if used == available { Ok(()) } else { Err(format!("the servers are in the zones {used:?} of {available:?}")) }
    }

    /// Whether a write that was sent after this time has been acknowledged.
    pub fn has_written_since(&self, time: Duration) -> bool {
        self.acknowledged.borrow().last().is_some_and(|write| write.sent > time)
    }

    async fn until_written(&mut self, limit: Duration, violation: Violation) -> Result<(), Violation> {
        let began = self.cluster.now();
        self.until(limit, |fleet| if fleet.has_written_since(began) { Ok(()) } else { Err(violation.clone()) }).await
    }

    /// Waits until a new write has been acknowledged.
    pub async fn until_live(&mut self, situation: &str) -> Result<(), Violation> {
        self.until_written(LIVENESS_TIMEOUT, format!("liveness: no write succeeds {situation}")).await
    }

    /// Stops a node, and starts it again once a later write has been acknowledged.
    pub async fn check_loss_of_a_node(&mut self) -> Result<(), Violation> {
        let machine = self.pick();
        self.count(if self.servers().contains(&machine) { "losses of a server" } else { "losses of a client" });
        self.stop(machine);
        let violation = format!("redundancy: no write succeeds without node {}", self.machines[machine].host);
        self.until_written(FAILOVER_TIMEOUT, violation).await?;
        self.start(machine);
        self.until_redundant().await
    }

    /// The evidence of more than one history.
    pub fn forks(&self) -> Vec<Violation> {
        let mut keys = BTreeMap::new();
        let acknowledged = self.acknowledged.borrow();
        let twice = acknowledged.iter().find_map(|write| Some((keys.insert(write.revision, &write.key)?, write)));
        let twice = twice.map(|(first, write)| format!("history: {first} and {} both have revision {}", write.key, write.revision));
        let clusters = self.cluster_ids.borrow().len();
        (clusters > 1).then(|| format!("history: there are {clusters} clusters")).into_iter().chain(twice).collect()
    }

    /// Checks that every server has every acknowledged write.
    pub async fn check_history(&self) -> Result<(), Violation> {
        for host in self.servers().into_iter().map(|machine| self.machines[machine].host) {
            let count = self.acknowledged.borrow().len();
            let listed = self.cluster.at(host, |client| async move { client.prefix("key/").list().await }).await;
            let Some(Ok(listed)) = listed else { return Err(format!("convergence: node {host} serves no reads")) };
            let stored: BTreeMap<&[u8], i64> = listed.kvs.iter().map(|kv| (&kv.key[..], kv.mod_revision)).collect();
            let acknowledged = self.acknowledged.borrow();
            if let Some(lost) = acknowledged[..count].iter().find(|write| stored.get(write.key.as_bytes()) != Some(&write.revision)) {
                return Err(format!("history: node {host} lacks {} at revision {}", lost.key, lost.revision));
            }
        }
        Ok(())
    }
}

/// Updates each host's view of the records. Some name servers leave out a record in each answer.
async fn serve_records(cluster: Arc<Cluster>, records: Rc<RefCell<Records>>, mut rng: StdRng) {
    let is_partial = rng.random_ratio(1, 3);
    let mut delays = BTreeMap::new();
    loop {
        for host in 0..cluster.slot_count() {
            let delay = *delays.entry(host).or_insert_with(|| Duration::from_millis(rng.random_range(0..DNS_DELAY_MAX_MS)));
            let time = cluster.now().checked_sub(delay);
            let is_visible = |lifetime: &Range<Duration>| time.is_some_and(|time| lifetime.contains(&time));
            let mut view: Vec<usize> =
                records.borrow().iter().filter(|(_, lifetime)| is_visible(lifetime)).map(|(host, _)| *host).collect();
            view.shuffle(&mut rng);
            view.truncate(view.len() - usize::from(is_partial && view.len() > 2));
            cluster.net().set_records(host, view);
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Writes new keys at random members, copies included.
async fn write(cluster: Arc<Cluster>, acknowledged: Rc<RefCell<Vec<Write>>>, mut rng: StdRng) {
    for number in 0_u64.. {
        sleep(WRITE_INTERVAL).await;
        let Some(host) = (0..cluster.slot_count()).filter(|host| cluster.is_running(*host)).choose(&mut rng) else { continue };
        let cluster = cluster.clone();
        let acknowledged = acknowledged.clone();
        spawn_local(async move {
            let key = format!("key/{number}");
            let sent = cluster.now();
            let request = key.clone();
            let put = cluster.at(host, |client| async move { client.key(request).put("value").await });
            if let Ok(Some(Ok(response))) = timeout(WRITE_TIMEOUT, put).await {
                let revision = response.header.map_or(0, |header| header.revision);
                acknowledged.borrow_mut().push(Write { key, sent, revision });
            }
        });
    }
}
