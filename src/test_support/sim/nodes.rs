//! Embedded nodes on the slots of a simulated cluster. A slot is a host with a fixed address. To move or copy a machine, take an [`Image`]
//! of its disks, and install that on another host.
//!
//! A node's own files are real, whereas its member's log and state are on the slot's simulated disks. [`member_files`] converts these disks
//! to real files and back.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::{Cluster, End, PEER_PORT, ReadyMember, open, run_in};
use crate::config::{ClusterState, Config};
use crate::embed::EmbedConfig;
use crate::embed::simulated::{self, Machine, SimulatedNode};
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::runtime::environment::{self, Process};
use crate::server::{OpenMember, Origin, Server};
use crate::storage::dir::{DataDir, Identity};
use crate::storage::mem::{Content, Mem};
use crate::storage::wal::sim::SimDisk;
use crate::telemetry::status::{NotesSource, StatusSource};

mod member_files;
mod operator;
mod standalone;

pub use operator::Position;

/// The content of a machine's disks at one moment. The default is an empty machine.
#[derive(Clone, Default)]
pub struct Image {
    files: BTreeMap<PathBuf, Vec<u8>>,
    log: Option<Arc<SimDisk>>,
    state: Content,
    owner: Option<u64>,
}

/// Disks that a [mount](Cluster::mount) has hidden. A member that has them open still writes to them.
pub struct Volume {
    files: BTreeMap<PathBuf, Vec<u8>>,
    log: Arc<SimDisk>,
    state: Mem,
    owner: Option<u64>,
}

impl Volume {
    /// The current content of the disks.
    pub fn image(&self) -> Image {
        Image { files: self.files.clone(), log: Some(self.log.copy()), state: self.state.reopened().dump(), owner: self.owner }
    }
}

#[derive(Default)]
pub(super) struct NodeSlot {
    /// Counts the slot's directories. A killed process keeps its locks, so each start needs a new directory.
    directories: u64,
    /// The member whose log and state the slot's disks hold, identified by its *incarnation*: the random id of its data directory.
    owner: Option<u64>,
    running: Option<RunningNode>,
}

struct RunningNode {
    process: Arc<Process>,
    terminated: CancellationToken,
    /// `None` while the node changes between the roles of client and server.
    node: Option<SimulatedNode>,
    is_listening: bool,
    /// For a standalone member: the status of its server, or the reason that it has none.
    status: Option<Arc<dyn StatusSource>>,
    waiting_reason: Option<String>,
}

impl Cluster {
    /// Creates a slot without a node. Returns its index.
    pub fn add_host(&self) -> usize {
        let host = self.slot_count();
        self.add_slot(host, &[host], ClusterState::New, &Config::default());
        host
    }

    fn node_dir(&self, host: usize) -> PathBuf {
        self.dir.join(format!("h{host}-{}", self.state().slots.get(host).map_or(0, |slot| slot.node.directories)))
    }

    /// Adds a host's address and directory to the settings of a node. The directory changes when the node ends. After
    /// [`write_member_files`](Self::write_member_files), this also writes the files of the host's stopped member.
    pub fn node_config(&self, host: usize, config: EmbedConfig) -> EmbedConfig {
        self.export_member(host);
        EmbedConfig {
            advertise_ip: config.advertise_name.is_none().then(|| Self::ip(host)),
            listen_ip: Some(Ipv4Addr::LOCALHOST.into()),
            peer_port: PEER_PORT,
            data_dir: self.node_dir(host),
            plaintext: true,
            ..config
        }
    }

    /// Starts a supervised node on a host, with that host's address and disks. Must be called within a [`LocalSet`](tokio::task::LocalSet).
    pub fn start_node(self: &Arc<Self>, host: usize, config: EmbedConfig) {
        let Some(process) = self.launch_node(host) else { return };
        let config = self.node_config(host, config);
        self.note(&format!("node {host} starts as {}", config.hostname));

        let cluster = self.clone();
        tokio::task::spawn_local(process.enter(async move {
            let outcome = simulated::run(config, Arc::new(SimulatedMachine { cluster: cluster.clone(), host })).await;
            cluster.record_failure(format!("node {host} has given up: {outcome:?}"));
        }));
    }

    /// Creates the process of a host on which nothing is running.
    fn launch_node(&self, host: usize) -> Option<Arc<Process>> {
        let mut state = self.state();
        let slot = state.slots.get_mut(host).filter(|slot| slot.node.running.is_none())?;
        let process = slot.new_process(host);
        let terminated = CancellationToken::new();
        slot.node.running =
            Some(RunningNode { process: process.clone(), terminated, node: None, is_listening: false, status: None, waiting_reason: None });
        Some(process)
    }

    fn with_running<T>(&self, host: usize, access: impl FnOnce(&mut RunningNode) -> T) -> Option<T> {
        self.state().slots.get_mut(host)?.node.running.as_mut().map(access)
    }

    /// Whether a node or a standalone member runs on a host, with or without a server.
    pub fn is_up(&self, host: usize) -> bool {
        self.with_running(host, |_| ()).is_some()
    }

    /// Stops the server of a process that keeps running.
    fn stop_server(&self, host: usize) {
        self.end(host, End::Killed);
        self.export_member(host);
    }

    /// Terminates a node and its member immediately.
    pub fn end_node(&self, host: usize, how: End) {
        self.end(host, how);
        let mut state = self.state();
        let Some(slot) = state.slots.get_mut(host) else { return };
        let Some(running) = slot.node.running.take() else { return };
        slot.is_powered_off = how == End::PowerLoss;
        running.process.kill();
        running.terminated.cancel();
        drop(state);
        self.note(&format!("node {host} ends: {how:?}"));
        // Copy the files to a new directory, because the killed process keeps its locks on the old one.
        self.install(host, &self.image(host));
        // The killed process may keep the lock of the backup store too.
        let _ = std::fs::remove_file(self.store_dir().join("LOCK"));
    }

    /// Takes an image of a host, whose node or member may be running.
    pub fn image(&self, host: usize) -> Image {
        let dir = self.node_dir(host);
        let mut files = BTreeMap::new();
        if dir.exists() {
            read_files(&dir, Path::new(""), &mut files)
                .unwrap_or_else(|err| self.record_failure(format!("failed to take an image: {err}")));
        }
        let disks = self.state().slots.get(host).map(|slot| (Some(slot.disk.copy()), slot.mem.reopened().dump(), slot.node.owner));
        let (log, state, owner) = disks.unwrap_or_default();
        Image { files, log, state, owner }
    }

    /// Overwrites the disks of a host on which nothing is running.
    pub fn install(&self, host: usize, image: &Image) {
        if let Some(slot) = self.state().slots.get_mut(host) {
            slot.node.directories += 1;
        }
        self.write_image(host, image);
    }

    /// Puts other disks at the path of a running node's directory. Returns the disks that were there.
    pub fn mount(&self, host: usize, image: &Image) -> Option<Volume> {
        // Kill a member that is still starting. A real member would notice the change through its lock, but a simulated one holds none.
        if self.ready_member(host).is_none() {
            self.end(host, End::Killed);
        }
        let files = self.image(host).files;
        let hidden = self.state().slots.get(host).map(|slot| Volume {
            files,
            log: slot.disk.clone(),
            state: slot.mem.reopened(),
            owner: slot.node.owner,
        });

        self.note(&format!("node {host} gets other disks"));
        let dir = self.node_dir(host);
        let swapped = std::fs::rename(&dir, self.dir.join(format!("hidden-{}", self.trace().1))).and_then(|()| std::fs::create_dir(&dir));
        swapped.unwrap_or_else(|err| self.record_failure(format!("failed to mount an image: {err}")));
        self.write_image(host, image);
        self.export_member(host);
        hidden
    }

    fn write_image(&self, host: usize, image: &Image) {
        if let Some(slot) = self.state().slots.get_mut(host) {
            slot.disk = image.log.as_ref().map_or_else(|| SimDisk::new(environment::random()), |log| log.copy());
            slot.mem = Mem::with(image.state.clone());
            slot.node.owner = image.owner;
        }
        let dir = self.node_dir(host);
        let written = image.files.iter().try_for_each(|(path, content)| {
            let path = dir.join(path);
            path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(path, content))
        });
        written.unwrap_or_else(|err| self.record_failure(format!("failed to install an image: {err}")));
    }

    /// The node on a host, unless it is down or between two roles.
    pub fn node(&self, host: usize) -> Option<SimulatedNode> {
        self.open_node(host).map(|(node, ..)| node)
    }

    pub(super) fn open_node(&self, host: usize) -> Option<(SimulatedNode, Arc<Process>, CancellationToken)> {
        let state = self.state();
        let running = state.slots.get(host)?.node.running.as_ref().filter(|running| running.is_listening)?;
        Some((running.node.clone()?, running.process.clone(), running.terminated.clone()))
    }

    /// Whether a host's peer port is open. A node closes it while its member starts.
    pub(super) fn is_listening(&self, host: usize) -> bool {
        if self.is_running(host) { self.ready_member(host).is_some() } else { self.open_node(host).is_some() || self.runs_auto(host) }
    }
}

/// Reads the files below `root/dir`, keyed by their path below `root`.
fn read_files(root: &Path, dir: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) -> io::Result<()> {
    for entry in std::fs::read_dir(root.join(dir))? {
        let entry = entry?;
        let path = dir.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            read_files(root, &path, files)?;
        } else {
            files.insert(path, std::fs::read(entry.path())?);
        }
    }
    Ok(())
}

struct SimulatedMachine {
    cluster: Arc<Cluster>,
    host: usize,
}

impl Machine for SimulatedMachine {
    fn attach(&self, node: Option<SimulatedNode>) {
        self.cluster.with_running(self.host, |running| {
            running.node = node;
            running.is_listening = false;
        });
    }

    fn listen(&self) {
        self.cluster.with_running(self.host, |running| running.is_listening = true);
    }

    fn start_server(&self, config: Config, origin: Origin, notes: NotesSource) -> BoxFuture<'_, Result<Server>> {
        Box::pin(async move {
            let (process, terminated) = self.cluster.launch(self.host).ok_or(Error::Stopped)?;
            let opening = open_member(self.cluster.clone(), self.host, config, origin);
            let ready = run_in(&process, &terminated, opening).await.ok_or(Error::Stopped)??;
            ready.member.controls().set_embedded();
            Ok(Server::simulated(ready.api, ready.opened.metrics.clone(), Some(notes)))
        })
    }

    fn stop_server(&self) {
        self.cluster.stop_server(self.host);
    }
}

/// Starts a node's member, within its process.
async fn open_member(cluster: Arc<Cluster>, host: usize, config: Config, origin: Origin) -> Result<ReadyMember> {
    // The directory is not kept open, because a killed process would keep it locked.
    let open_dir = || DataDir::open(&config.effective_data_dir(), None);
    let stored = open_dir()?.identity().cloned();
    let identity = match stored {
        Some(identity) => identity,
        None => {
            let identity = OpenMember::identify_node(&config, &origin, &ChannelConnector::for_peers(None, None), &|| false).await?;
            let identity = Identity { incarnation: environment::random().max(1), ..identity };
            open_dir()?.set_identity(identity.clone())?;
            identity
        }
    };
    let member_dir = open_dir()?.member().to_owned();
    cluster.import_member(host, &member_dir, &identity)?;
    open(cluster, host, config, origin, identity, member_dir).await
}
