//! Nodes of the embedded mode as `quorate embed` processes, each on an isolated host.
//!
//! A node is defined by its directory and its environment variables. An address belongs to a host, so moving a node to another host changes
//! its address. An extra host belongs to the operator, and is never cut off.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use quorate::embed::config::{CLIENT_PORT, PEER_PORT};
use serde_json::Value;
use tempfile::TempDir;

use crate::client::http_get;
use crate::dns::{NameServer, POOL};
use crate::host::Host;
use crate::network::{self, member_ip};
use crate::{Client, Network, Process, eventually, http1};

const HEALTH_PORT: u16 = 5708;
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

type Variables = BTreeMap<String, String>;

struct Node {
    process: Option<Process>,
    binary: PathBuf,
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
    network: Network,
    name_server: Option<NameServer>,
    dir: TempDir,
}

impl Fleet {
    /// Prepares `count` nodes, with the addresses of the first `listed` in `JOIN`. No node is started.
    pub fn new(binary: impl Into<PathBuf>, parent_dir: impl AsRef<Path>, count: usize, listed: usize) -> Fleet {
        let binary = binary.into();
        let hosts: Vec<Host> = (0..=count).map(|_| Host::isolated()).collect();
        let nodes = (0..count).map(|host| Node { process: None, binary: binary.clone(), host, variables: Variables::new() }).collect();
        let dir = tempfile::Builder::new().prefix("fleet-").tempdir_in(parent_dir).expect("the parent directory is writable");
        let addresses = (0..=count).map(member_ip).collect();
        let network = Network::connect(&hosts);
        let mut fleet = Fleet { nodes, binary, variables: Variables::new(), hosts, addresses, network, name_server: None, dir };
        fleet.set_all("JOIN", &(0..listed).map(|host| member_ip(host).to_string()).collect::<Vec<_>>().join(","));
        fleet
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

    /// Makes `JOIN` one DNS name, and the current addresses of these nodes its records. The records change at once.
    pub fn publish(&mut self, nodes: &[usize]) {
        self.set_all("JOIN", POOL);
        let records = nodes.iter().map(|node| self.address(*node)).collect();
        self.name_server.get_or_insert_with(|| NameServer::start(&self.hosts, self.dir.path())).set_pool(records);
    }

    /// Gives each of these stopped nodes the address of the next one, and the last node the address of the first.
    pub fn rotate_addresses(&mut self, nodes: &[usize]) {
        assert!(nodes.iter().all(|node| self.nodes[*node].process.is_none()), "a running node cannot move");
        let hosts: Vec<usize> = nodes.iter().map(|node| self.nodes[*node].host).collect();
        nodes.iter().zip(hosts.iter().cycle().skip(1)).for_each(|(node, host)| self.nodes[*node].host = *host);
    }

    // ---- Processes and files

    /// Starts the nodes, and does not wait until they serve.
    pub fn start(&mut self, nodes: &[usize]) {
        for &at in nodes {
            let (node, log) = (&self.nodes[at], self.log_path(at));
            assert!(node.process.is_none(), "n{at} is already running");
            let own = [
                ("HOSTNAME", format!("n{at}")),
                ("KV_DATA_DIR", self.dir(at).display().to_string()),
                ("KV_HEALTH_PORT", HEALTH_PORT.to_string()),
            ];
            let variables = own
                .iter()
                .map(|(name, value)| (*name, value))
                .chain(self.variables.iter().chain(&node.variables).map(|(name, value)| (&**name, value)));
            let args: Vec<String> = variables
                .map(|(name, value)| format!("{name}={value}"))
                .chain([node.binary.display().to_string(), "embed".into()])
                .collect();
            let process = self.hosts[node.host].run(move || Process::spawn(Path::new("env"), &args, &log));
            self.nodes[at].process = Some(process);
        }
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
        let dir = self.dir(node);
        let copy = || self.hosts[0].exec("cp", [Path::new("-aT"), Path::new("--sparse=always"), &dir, image.0.path()]);
        match &mut self.nodes[node].process {
            Some(process) => process.while_paused(copy),
            None => copy(),
        }
        image
    }

    /// Kills a node, and replaces its directory.
    pub fn install(&mut self, node: usize, image: &Image) {
        self.kill(&[node]);
        let dir = self.dir(node);
        self.hosts[0].exec("rm", [Path::new("-rf"), &dir]);
        self.hosts[0].exec("cp", [Path::new("-aT"), Path::new("--sparse=always"), image.0.path(), &dir]);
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

    // ---- The network

    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.addresses[self.nodes[node].host]
    }

    /// Changes the address of a node's host, while the node may be running.
    pub fn renumber(&mut self, node: usize) {
        let host = self.nodes[node].host;
        self.addresses[host] = network::renumber(&self.hosts[host], self.addresses[host]);
    }

    /// Drops all packets between the two groups.
    pub fn cut(&self, some: &[usize], others: &[usize]) {
        for (a, b) in some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b))) {
            self.network.cut(self.nodes[a].host, self.nodes[b].host);
        }
    }

    /// Drops all packets from this node to other nodes' peer ports, and from other nodes to this node's peer port. Client ports still work.
    pub fn cut_peer_traffic(&self, node: usize) {
        for (a, b) in (0..self.nodes.len()).flat_map(|other| [(self.nodes[node].host, other), (other, self.nodes[node].host)]) {
            self.network.change(a, b, |link| link.blocked_port = Some(PEER_PORT));
        }
    }

    pub fn heal(&self) {
        self.network.heal();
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
        let output = self.hosts[host].run(move || command.output()).expect("the binary can be run");
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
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
