//! Configures and starts a cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use super::Cluster;
use crate::dns::{self, NameServer};
use crate::host::Host;
use crate::volume::Volume;
use crate::{Client, Member, Network, Syncs, Version, network, ports};

/// The client address of an isolated member, within its own namespace.
const ISOLATED_CLIENT_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 2379);

/// Options of a [`Cluster`]. The default is three members on loopback with default flags.
pub struct Builder {
    binary: PathBuf,
    parent_dir: PathBuf,
    size: usize,
    flags: Vec<String>,
    isolated: bool,
    peer_names: bool,
    volumes: bool,
    sync_faults: bool,
}

impl Cluster {
    pub fn builder(binary: impl Into<PathBuf>) -> Builder {
        Builder {
            binary: binary.into(),
            parent_dir: std::env::temp_dir(),
            size: 3,
            flags: Vec::new(),
            isolated: false,
            peer_names: false,
            volumes: false,
            sync_faults: false,
        }
    }
}

impl Builder {
    /// Creates the cluster's temporary directory in `parent_dir`.
    pub fn parent_dir(self, parent_dir: impl Into<PathBuf>) -> Builder {
        Builder { parent_dir: parent_dir.into(), ..self }
    }

    pub fn size(self, size: usize) -> Builder {
        Builder { size, ..self }
    }

    /// Adds a flag, as `--name=value`, to all members.
    pub fn flag(mut self, flag: impl Into<String>) -> Builder {
        self.flags.push(flag.into());
        self
    }

    /// Adds a flag unless the binary is etcd.
    pub fn quorate_flag(self, flag: impl Into<String>) -> Builder {
        if Version::of(&self.binary).is_quorate { self.flag(flag) } else { self }
    }

    /// Gives each member its own namespaces, and enables [`Cluster::network`]. Needs root.
    pub fn isolated(self) -> Builder {
        Builder { isolated: true, ..self }
    }

    /// Uses host names in peer URLs, and enables [`Cluster::set_dns`]. Implies `isolated`.
    pub fn peer_names(self) -> Builder {
        Builder { peer_names: true, ..self.isolated() }
    }

    /// Gives each member its own file system in memory, and enables [`Member::fill_disk`]. Implies `isolated`.
    pub fn volumes(self) -> Builder {
        Builder { volumes: true, ..self.isolated() }
    }

    /// Enables [`Member::syncs`].
    pub fn sync_faults(self) -> Builder {
        Builder { sync_faults: true, ..self }
    }

    /// Starts the members, and waits until each has acknowledged a write.
    pub async fn start(self) -> Cluster {
        // Fails early and clearly if the binary cannot run.
        Version::of(&self.binary);
        let dir = std::fs::create_dir_all(&self.parent_dir).and_then(|()| tempfile::tempdir_in(&self.parent_dir));
        let dir = dir.unwrap_or_else(|error| panic!("failed to create a directory in {}: {error}", self.parent_dir.display()));
        let hosts: Vec<_> = (0..self.size).map(|_| if self.isolated { Host::isolated() } else { Host::shared() }).collect();
        let network = self.isolated.then(|| Network::connect(&hosts));
        let name_server = self.peer_names.then(|| NameServer::start(&hosts, dir.path()));

        let addresses = self.addresses();
        let members = hosts.into_iter().enumerate().map(|(index, host)| self.start_member(index, host, dir.path(), &addresses));
        let cluster = Cluster { members: members.collect(), network, name_server, dir };
        cluster.wait_until_ready().await;
        cluster
    }

    fn addresses(&self) -> Vec<Addresses> {
        if !self.isolated {
            let free = ports::free_addresses(2 * self.size);
            return free
                .chunks(2)
                .map(|pair| Addresses { client: pair[0], peer: pair[1], peer_url: format!("http://{}", pair[1]) })
                .collect();
        }
        let of_member = |index| {
            let peer = network::peer_address(index);
            let name = if self.peer_names { dns::peer_name(index) } else { peer.ip().to_string() };
            Addresses { client: ISOLATED_CLIENT_ADDRESS.into(), peer, peer_url: format!("http://{name}:{}", peer.port()) }
        };
        (0..self.size).map(of_member).collect()
    }

    fn start_member(&self, index: usize, host: Host, cluster_dir: &Path, addresses: &[Addresses]) -> Member {
        let home = cluster_dir.join(format!("m{index}"));
        std::fs::create_dir(&home).expect("the cluster's directory is writable");
        let data_dir = home.join("data");
        let Addresses { client, peer, peer_url } = &addresses[index];
        let peers: Vec<_> = addresses.iter().enumerate().map(|(index, other)| format!("m{index}={}", other.peer_url)).collect();
        let mut args = vec![
            format!("--name=m{index}"),
            format!("--data-dir={}", data_dir.display()),
            format!("--listen-client-urls=http://{client}"),
            format!("--advertise-client-urls=http://{client}"),
            format!("--listen-peer-urls=http://{peer}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster={}", peers.join(",")),
        ];
        args.extend(self.flags.iter().cloned());
        let mut member = Member {
            process: None,
            binary: self.binary.clone(),
            args,
            data_dir,
            log: home.with_extension("log"),
            client: Client::new(host.clone(), *client),
            volume: self.volumes.then(|| Volume::mount(&host, &home)),
            syncs: self.sync_faults.then(|| Syncs::install(&host)),
            host,
        };
        member.start();
        member
    }
}

struct Addresses {
    client: SocketAddr,
    peer: SocketAddr,
    /// The advertised form of `peer`.
    peer_url: String,
}
