//! Embedded nodes on the slots of a simulated cluster. A slot is a host with a fixed address; a machine moves by its [`Image`].
//!
//! A node's own files are real, and its member's log and state are the slot's disks. Those disks count as empty whenever the node's
//! directory has no member identity, so data that the node sets aside is gone from them too.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::{Cluster, End, PEER_PORT, ReadyMember, no_such_member, open, run_in};
use crate::config::{ClusterState, Config};
use crate::embed::EmbedConfig;
use crate::embed::simulated::{self, Machine, SimulatedNode};
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::server::{OpenMember, Origin, Server};
use crate::storage::dir::{DataDir, Identity};
use crate::storage::mem::{Content, Mem};
use crate::storage::wal::sim::SimDisk;
use crate::util::environment::{self, Process};

mod standalone;

/// The content of a machine's disks at one moment. The default is an empty machine.
#[derive(Clone, Default)]
pub struct Image {
    files: BTreeMap<PathBuf, Vec<u8>>,
    log: Option<Arc<SimDisk>>,
    state: Content,
}

/// Disks that a [mount](Cluster::mount) has hidden. A member that has them open still writes to them.
pub struct Volume {
    files: BTreeMap<PathBuf, Vec<u8>>,
    log: Arc<SimDisk>,
    state: Mem,
}

impl Volume {
    /// The current content of the disks.
    pub fn image(&self) -> Image {
        Image { files: self.files.clone(), log: Some(self.log.copy()), state: self.state.reopened().dump() }
    }
}

#[derive(Default)]
pub(super) struct NodeSlot {
    /// Counts the slot's directories. A killed process keeps its locks, so each start needs a new directory.
    directories: u64,
    running: Option<RunningNode>,
}

struct RunningNode {
    process: Arc<Process>,
    terminated: CancellationToken,
    /// `None` between two roles.
    node: Option<SimulatedNode>,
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

    /// Starts a supervised node on a host, with that host's address and disks. Must be called within a [`LocalSet`](tokio::task::LocalSet).
    pub fn start_node(self: &Arc<Self>, host: usize, config: EmbedConfig) {
        let config = EmbedConfig {
            advertise_ip: config.advertise_name.is_none().then(|| Self::ip(host)),
            listen_ip: Some(Ipv4Addr::LOCALHOST.into()),
            peer_port: PEER_PORT,
            data_dir: self.node_dir(host),
            plaintext: true,
            ..config
        };
        let mut state = self.state();
        let Some(slot) = state.slots.get_mut(host).filter(|slot| slot.node.running.is_none()) else { return };
        let process = slot.new_process(host);
        slot.node.running = Some(RunningNode { process: process.clone(), terminated: CancellationToken::new(), node: None });
        drop(state);
        let machine = SimulatedMachine { cluster: self.clone(), host };
        machine.note(&format!("starts as {}", config.hostname));
        tokio::task::spawn_local(process.enter(async move {
            let Err(err) = simulated::run(config, &machine).await;
            machine.cluster.record_failure(format!("node {host} has given up: {err}"));
        }));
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
        self.install(host, &self.image(host));
    }

    /// Takes an image of a host, whose node or member may be running.
    pub fn image(&self, host: usize) -> Image {
        let dir = self.node_dir(host);
        let mut files = BTreeMap::new();
        if dir.exists() {
            read_files(&dir, Path::new(""), &mut files)
                .unwrap_or_else(|err| self.record_failure(format!("failed to take an image: {err}")));
        }
        let disks = self.state().slots.get(host).map(|slot| (Some(slot.disk.copy()), slot.mem.reopened().dump()));
        let (log, state) = disks.unwrap_or_default();
        Image { files, log, state }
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
        // Unlike a real one, a simulated member holds no lock by which it could notice the change during its start.
        if self.ready_member(host).is_none() {
            self.end(host, End::Killed);
        }
        let files = self.image(host).files;
        let hidden = self.state().slots.get(host).map(|slot| Volume { files, log: slot.disk.clone(), state: slot.mem.reopened() });

        self.note(&format!("node {host} gets other disks"));
        let dir = self.node_dir(host);
        let swapped = std::fs::rename(&dir, self.dir.join(format!("hidden-{}", self.trace().1))).and_then(|()| std::fs::create_dir(&dir));
        swapped.unwrap_or_else(|err| self.record_failure(format!("failed to mount an image: {err}")));
        self.write_image(host, image);
        hidden
    }

    fn write_image(&self, host: usize, image: &Image) {
        if let Some(slot) = self.state().slots.get_mut(host) {
            slot.disk = image.log.as_ref().map_or_else(|| SimDisk::new(environment::random()), |log| log.copy());
            slot.mem = Mem::with(image.state.clone());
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
        let running = state.slots.get(host)?.node.running.as_ref()?;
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
    fn listen(&self, node: Option<SimulatedNode>) {
        if let Some(running) = self.cluster.state().slots.get_mut(self.host).and_then(|slot| slot.node.running.as_mut()) {
            running.node = node;
        }
    }

    async fn start_server(&self, config: Config, origin: Origin) -> Result<Server> {
        let (process, terminated) = self.cluster.launch(self.host).ok_or(Error::Stopped)?;
        let opening = open_member(self.cluster.clone(), self.host, config, origin);
        let ready = run_in(&process, &terminated, opening).await.ok_or(Error::Stopped)??;
        ready.member.controls().set_embedded();
        Ok(Server::simulated(ready.api, ready.opened.metrics.clone()))
    }

    fn stop_server(&self) {
        self.cluster.end(self.host, End::Killed);
    }

    fn clock_ms(&self) -> i64 {
        self.cluster.now().as_millis() as i64
    }

    fn note(&self, event: &str) {
        // An error may name a file, and the run's directory differs each time.
        let event = event.replace(&*self.cluster.dir.to_string_lossy(), "");
        self.cluster.note(&format!("node {}: {event}", self.host));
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
            let mut state = cluster.state();
            let slot = state.slots.get_mut(host).ok_or_else(no_such_member)?;
            slot.disk = SimDisk::new(environment::random());
            slot.mem = Mem::new();
            open_dir()?.set_identity(identity.clone())?;
            identity
        }
    };
    let member_dir = open_dir()?.member().to_owned();
    open(cluster, host, config, origin, identity, member_dir).await
}
