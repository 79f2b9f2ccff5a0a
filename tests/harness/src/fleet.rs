//! Nodes of the embedded mode as `quorate embed` processes, each on an isolated host or on a loopback address of its own.
//!
//! A node is defined by its directory and its environment variables. An address belongs to a host, so moving a node to another host changes
//! its address. An extra host belongs to the operator, and is never cut off.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use quorate::embed::{CLIENT_PORT, PEER_PORT};
use serde_json::Value;
use tempfile::TempDir;

use crate::client::http_get;
use crate::dns::{Dns, NameServer, POOL, peer_name};
use crate::host::Host;
use crate::network::{self, member_ip};
use crate::{Client, Network, Process, eventually, http1};

pub const HEALTH_PORT: u16 = 5708;
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

type Variables = BTreeMap<String, String>;

struct Node {
    process: Option<Process>,
    binary: PathBuf,
    /// The program and the arguments that run instead of `quorate embed`.
    program: Option<(PathBuf, Vec<String>)>,
    host: usize,
    /// Overrides the fleet's variables.
    variables: Variables,
}

/// A copy of a node's directory.
pub struct Image(TempDir);

/// Nodes `n0`, `n1` and so on, identified by their index. After a panic their directories and logs are kept.
pub struct Fleet {
    /// Declared first, so that the processes are killed before their environment is dropped.
    nodes: Vec<Node>,
    binary: PathBuf,
    variables: Variables,
    hosts: Vec<Host>,
    /// The address of each host.
    addresses: Vec<Ipv4Addr>,
    network: Option<Network>,
    name_server: Option<NameServer>,
    dir: TempDir,
}

impl Fleet {
    /// Prepares `count` nodes, with the addresses of the first `listed` in `JOIN`. No node is started.
    pub fn new(binary: impl Into<PathBuf>, parent_dir: impl AsRef<Path>, count: usize, listed: usize) -> Fleet {
        let hosts = (0..=count).map(|host| (Host::isolated(), member_ip(host)));
        let mut fleet = Fleet::on_hosts(binary.into(), parent_dir.as_ref(), hosts, listed);
        fleet.network = Some(Network::connect(&fleet.hosts));
        fleet
    }

    /// Like [`Fleet::new`], without root and without network faults.
    pub fn on_loopback(binary: impl Into<PathBuf>, parent_dir: impl AsRef<Path>, count: usize, listed: usize) -> Fleet {
        let [a, b] = [rand::random_range(1..255), rand::random()];
        let hosts = (0..=count).map(|host| (Host::shared(), Ipv4Addr::new(127, a, b, host as u8 + 1)));
        let mut fleet = Fleet::on_hosts(binary.into(), parent_dir.as_ref(), hosts, listed);
        (0..count).for_each(|node| fleet.set(node, "ADVERTISE_IP", &fleet.address(node).to_string()));
        fleet
    }

    fn on_hosts(binary: PathBuf, parent_dir: &Path, hosts: impl Iterator<Item = (Host, Ipv4Addr)>, listed: usize) -> Fleet {
        let (hosts, addresses): (Vec<_>, Vec<_>) = hosts.unzip();
        let nodes = (0..hosts.len() - 1).map(|host| Node {
            process: None,
            binary: binary.clone(),
            program: None,
            host,
            variables: Variables::new(),
        });
        let dir = TempDir::with_prefix_in("fleet-", parent_dir).expect("the parent directory is writable");
        let join = addresses[..listed].iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(",");
        let variables = [("JOIN".into(), join)].into();
        Fleet { nodes: nodes.collect(), binary, variables, hosts, addresses, network: None, name_server: None, dir }
    }

    pub fn all(&self) -> Vec<usize> {
        (0..self.nodes.len()).collect()
    }

    // ---- Settings, which apply from a node's next start on

    /// Sets a variable for all nodes and for the operator. An empty value counts as unset.
    pub fn set_all(&mut self, name: &str, value: &str) {
        self.variables.insert(name.into(), value.into());
    }

    pub fn set(&mut self, node: usize, name: &str, value: &str) {
        self.nodes[node].variables.insert(name.into(), value.into());
    }

    pub fn set_binary(&mut self, node: usize, binary: impl Into<PathBuf>) {
        self.nodes[node].binary = binary.into();
    }

    /// Runs another program on the node's host, with the node's variables: one that embeds a node, or an etcd member.
    pub fn set_program(&mut self, node: usize, program: impl Into<PathBuf>, args: &[impl ToString]) {
        self.nodes[node].program = Some((program.into(), args.iter().map(ToString::to_string).collect()));
    }

    /// Makes `JOIN` one DNS name, and the current addresses of these nodes its records. The records change at once.
    pub fn publish(&mut self, nodes: &[usize]) {
        self.set_all("JOIN", POOL);
        self.shared_name(nodes);
    }

    /// One DNS name for the current addresses of these nodes.
    pub fn shared_name(&mut self, nodes: &[usize]) -> &'static str {
        let records = nodes.iter().map(|node| self.address(*node)).collect();
        self.name_server.get_or_insert_with(|| NameServer::start(&self.hosts, self.dir.path())).set_pool(records);
        POOL
    }

    /// A DNS name for the first address of a node's host.
    pub fn name(&mut self, node: usize) -> String {
        self.name_server.get_or_insert_with(|| NameServer::start(&self.hosts, self.dir.path()));
        peer_name(self.nodes[node].host)
    }

    pub fn set_dns(&self, behaviour: Dns) {
        self.name_server.as_ref().expect("a name is in use").set(behaviour);
    }

    /// Gives each of these stopped nodes the address of the next one, and the last node the address of the first.
    pub fn rotate_addresses(&mut self, nodes: &[usize]) {
        assert!(nodes.iter().all(|node| self.nodes[*node].process.is_none()), "a running node cannot move");
        let hosts: Vec<usize> = nodes.iter().map(|node| self.nodes[*node].host).collect();
        nodes.iter().zip(hosts.iter().cycle().skip(1)).for_each(|(node, host)| self.nodes[*node].host = *host);
    }

    // ---- Processes and files

    /// The node's binary, with the node's variables.
    pub fn node_command(&self, node: usize) -> Command {
        self.command_of(node, &self.nodes[node].binary)
    }

    fn command_of(&self, node: usize, program: &Path) -> Command {
        let mut command = Process::command(program);
        command.env("HOSTNAME", format!("n{node}")).env("KV_DATA_DIR", self.dir(node)).env("KV_HEALTH_PORT", HEALTH_PORT.to_string());
        for (name, value) in self.variables.iter().chain(&self.nodes[node].variables) {
            if value.is_empty() {
                command.env_remove(name)
            } else {
                command.env(name, value)
            };
        }
        command
    }

    /// Starts the nodes, and does not wait until they serve.
    pub fn start(&mut self, nodes: &[usize]) {
        for &at in nodes {
            assert!(self.process(at).is_none(), "n{at} is already running");
            let node = &self.nodes[at];
            let (program, args) = node.program.clone().unwrap_or_else(|| (node.binary.clone(), vec!["embed".into()]));
            let mut command = self.command_of(at, &program);
            let log = self.log_path(at);
            self.nodes[at].process = Some(self.beside(at, move || Process::logged(command.args(args), &log)));
        }
    }

    /// The node's process, unless it was stopped.
    pub fn process(&self, node: usize) -> Option<&Process> {
        self.nodes[node].process.as_ref()
    }

    /// Sends SIGKILL, and waits for the exits.
    pub fn kill(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|node| self.nodes[*node].process = None);
    }

    /// Stops a node with SIGTERM, and starts it again.
    pub async fn restart(&mut self, node: usize) {
        self.nodes[node].process.as_mut().expect("the node was started").terminate();
        let status = self.wait_for_exit(node).await;
        assert!(status.success(), "n{node} exited with {status}");
        self.start(&[node]);
    }

    pub async fn wait_for_exit(&mut self, node: usize) -> ExitStatus {
        let mut process = self.nodes[node].process.take().expect("the node was started");
        eventually(&format!("n{node} exits"), EXIT_TIMEOUT, async || process.exit_status().ok_or("it is running")).await
    }

    /// Kills the nodes, and removes their directories.
    pub fn wipe(&mut self, nodes: &[usize]) {
        self.kill(nodes);
        nodes.iter().for_each(|node| std::fs::remove_dir_all(self.dir(*node)).expect("the node has a directory"));
    }

    /// Copies a node's directory, like a snapshot of its disk. The node may be running.
    pub fn take_image(&mut self, node: usize) -> Image {
        let image = Image(tempfile::tempdir_in(self.dir.path()).expect("the fleet's directory is writable"));
        let copy = || self.hosts[0].copy_dir(&self.dir(node), image.0.path());
        self.process(node).map_or_else(copy, |process| process.while_paused(copy));
        image
    }

    /// Kills a node, and replaces its directory.
    pub fn install(&mut self, node: usize, image: &Image) {
        self.kill(&[node]);
        self.hosts[0].copy_dir(image.0.path(), &self.dir(node));
    }

    pub fn dir(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("n{node}"))
    }

    fn log_path(&self, node: usize) -> PathBuf {
        self.dir(node).with_extension("log")
    }

    /// The output of all runs of a node.
    pub fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.log_path(node)).unwrap_or_default()
    }

    /// The [logs](Fleet::log) of several nodes, concatenated.
    pub fn logs(&self, nodes: &[usize]) -> String {
        nodes.iter().map(|node| self.log(*node)).collect()
    }

    // ---- The network

    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the fleet is not on loopback")
    }

    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.addresses[self.nodes[node].host]
    }

    /// The URL of a server's client port, without TLS.
    pub fn client_url(&self, node: usize) -> String {
        format!("http://{}:{CLIENT_PORT}", self.address(node))
    }

    /// Changes the address of a node's host, while the node may be running.
    pub fn renumber(&mut self, node: usize) {
        let host = self.nodes[node].host;
        self.addresses[host] = network::renumber(&self.hosts[host], self.addresses[host]);
    }

    /// Drops all packets between the two groups.
    pub fn cut(&self, some: &[usize], others: &[usize]) {
        for (a, b) in some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b))) {
            self.network().cut(self.nodes[a].host, self.nodes[b].host);
        }
    }

    /// Drops all packets from this node to other nodes' peer ports, and from other nodes to this node's peer port. Client ports still work.
    pub fn cut_peer_traffic(&self, node: usize) {
        for (a, b) in (0..self.nodes.len()).flat_map(|other| [(self.nodes[node].host, other), (other, self.nodes[node].host)]) {
            self.network().change(a, b, |link| link.blocked_port = Some(PEER_PORT));
        }
    }

    pub fn heal(&self) {
        self.network().heal();
    }

    // ---- The operator

    /// The response at a path of the node's health port, if the node answers.
    pub async fn get(&self, node: usize, path: &str) -> Option<http1::Response> {
        http_get(&self.hosts[self.nodes[node].host], (self.address(node), HEALTH_PORT).into(), path).await.ok()
    }

    /// As [`get`](Self::get), as JSON; null if the node does not answer.
    pub async fn get_json(&self, node: usize, path: &str) -> Value {
        self.get(node, path).await.and_then(|response| serde_json::from_str(&response.body).ok()).unwrap_or_default()
    }

    /// A plain-text client of the local endpoint on the node's host.
    pub fn local_endpoint(&self, node: usize) -> Client {
        Client::new(self.hosts[self.nodes[node].host].clone(), (Ipv4Addr::LOCALHOST, CLIENT_PORT).into())
    }

    pub async fn health(&self, node: usize) -> Value {
        self.get_json(node, "/v1/health").await
    }

    /// The variables that all nodes have.
    pub fn variables(&self) -> Vec<(String, String)> {
        self.variables.clone().into_iter().collect()
    }

    /// Runs a job on the operator's host. Threads and sockets that it creates stay in that host's network.
    pub fn as_operator<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> T {
        self.hosts[self.nodes.len()].run(job)
    }

    /// As [`as_operator`](Self::as_operator), on a node's current host.
    pub fn beside<T: Send + 'static>(&self, node: usize, job: impl FnOnce() -> T + Send + 'static) -> T {
        self.hosts[self.nodes[node].host].run(job)
    }

    /// Runs `quorate node`, and returns its output.
    ///
    /// # Errors
    /// Returns the command's error output if it fails.
    pub fn command(&self, args: &[&str]) -> Result<String, String> {
        self.command_on(self.nodes.len(), args)
    }

    /// As [`command`](Self::command), on a node's host.
    ///
    /// # Errors
    /// Returns the command's error output if it fails.
    pub fn command_beside(&self, node: usize, args: &[&str]) -> Result<String, String> {
        self.command_on(self.nodes[node].host, args)
    }

    fn command_on(&self, host: usize, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new(&self.binary);
        command.arg("node").args(args).env_clear().envs(&self.variables);
        self.hosts[host].run(move || crate::try_run(&mut command))
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the nodes' directories and logs are in {}", self.dir.path().display());
        }
    }
}
