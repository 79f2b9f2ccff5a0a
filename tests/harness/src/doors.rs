//! The ways in which a caller reaches a store. Each is offered as a gRPC channel, so that one test can go through all of them.
//!
//! ```text
//! for door in Door::ALL {
//!     let store = Store::start(Kind::subject(), door).await;
//!     store.clients().await.kv.put(build::put("a", "1")).await.unwrap();
//! }
//! ```
//!
//! Proxies and nodes run in the test's process, and mirror all keys.

use std::net::{Ipv4Addr, SocketAddr};

use quorate::client::{Secret, TlsFiles};
use quorate::embed::{Backend, EmbedConfig, Node};
use quorate::proxy::{GrpcProxy, ProxyConfig};
use tonic::transport::Channel;

use crate::ports::free_port;
use crate::secure::Pki;
use crate::{CALL_LIMIT, Clients, Home, Kind, Member, TIMEOUT, TlsClient, build, eventually, nodes};

mod json;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    /// The gRPC port of a standalone member.
    Port,
    Json,
    Proxy,
    /// The local endpoint and the channel of a node that uses a standalone member as its etcd.
    EtcdEndpoint,
    EtcdChannel,
    /// The gRPC port and the channel of an embedded server.
    ServerPort,
    ServerChannel,
    /// The local endpoint and the channel of an embedded client.
    ClientEndpoint,
    ClientChannel,
}

use Door::*;

impl Door {
    /// The doors of each kind of store. The member's own port comes first.
    pub const STANDALONE: [Door; 5] = [Port, Json, Proxy, EtcdEndpoint, EtcdChannel];
    pub const EMBEDDED: [Door; 4] = [ServerPort, ServerChannel, ClientEndpoint, ClientChannel];

    /// One door for each path that a call can take through the code.
    pub const ALL: [Door; 5] = [Port, Json, Proxy, ServerChannel, ClientEndpoint];

    /// The RPCs that may answer differently here than at a member's port, according to the manual's table.
    pub fn differences(self) -> Vec<&'static str> {
        let name = match self {
            Port | ServerPort => return Vec::new(),
            Json => "JSON",
            Proxy => "`grpc-proxy`",
            EtcdEndpoint | ClientEndpoint => "endpoint",
            EtcdChannel | ServerChannel | ClientChannel => "channel",
        };

        let manual = include_str!("../../../docs/compatibility.md").lines();
        let table = manual.skip_while(|line| !line.starts_with("| RPC | door |")).take_while(|line| line.starts_with('|'));
        let rows = table.map(|row| row.split('|').collect::<Vec<_>>()).filter(|cells| cells[2].contains(name));
        rows.flat_map(|cells| cells[1].split('`').skip(1).step_by(2)).collect()
    }

    /// Whether the door has an RPC of etcd's own services.
    pub fn offers(self, method: &str) -> bool {
        (self, method) != (Json, "RangeStream")
    }

    /// Opens one of the [`STANDALONE`](Self::STANDALONE) doors to the member at an address. With `pki`, all connections use mutual TLS.
    /// A node logs in as `root`, with that password.
    pub async fn open(self, member: SocketAddr, pki: Option<&Pki>) -> OpenDoor {
        let mut open = OpenDoor::new(self, if matches!(self, Port | Json) { member.port() } else { free_port() });
        let url = |address| format!("{}://{address}", if pki.is_some() { "https" } else { "http" }).parse().unwrap();
        let client_files = pki.map(Pki::client_files).unwrap_or_default();
        open.tls = pki.map(|pki| {
            let [cert, key] = [&pki.client.0, &pki.client.1].map(|path| std::fs::read_to_string(path).unwrap());
            TlsClient::from_pem(open.address, &pki.ca.pem, Some((&cert, &key)))
        });

        match self {
            Port | Json => {}
            Proxy => {
                let mut config = ProxyConfig::default();
                config.endpoints = vec![url(member)];
                config.tls = client_files;
                config.mirror = vec![String::new()];
                config.advertise_client_url.clear();
                config.server.data_dir = Some(open.home.path().into());
                config.server.listen_client_urls = vec![url(open.address)];
                if let Some(pki) = pki {
                    pki.fill(&mut config.server.client_transport_security);
                }
                open._proxy = Some(GrpcProxy::start(config).await.unwrap());
            }
            EtcdEndpoint | EtcdChannel => {
                let mut config = EmbedConfig::default().with_backend(Backend::Etcd).with_addr(vec![url(member)]);
                config.etcd_tls = client_files;
                config.username = "root".into();
                config.password = Secret::new("root");
                if let Some([cert, key, ca]) = pki.map(Pki::server_files) {
                    config.tls = TlsFiles::default().with_cert(cert).with_key(key).with_ca(ca);
                }
                open.start_node(config).await;
            }
            embedded => panic!("{embedded:?} leads to no standalone member"),
        }
        open
    }
}

/// A door with the proxy or the node that provides it.
pub struct OpenDoor {
    door: Door,
    address: SocketAddr,
    tls: Option<TlsClient>,
    node: Option<Node>,
    _proxy: Option<GrpcProxy>,
    home: Home,
}

impl OpenDoor {
    fn new(door: Door, port: u16) -> OpenDoor {
        OpenDoor { door, address: (Ipv4Addr::LOCALHOST, port).into(), tls: None, node: None, _proxy: None, home: Home::new("door") }
    }

    async fn start_node(&mut self, config: EmbedConfig) {
        let config = config.with_data_dir(self.home.path().join("node")).with_client_port(self.address.port()).with_mirror([""]);
        self.node = nodes::start_writable(&[config]).await.pop();
    }

    pub fn url(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.address)
    }

    /// A new connection.
    pub fn channel(&self) -> Channel {
        match (self.door, &self.tls) {
            (Json, tls) => json::channel(self.address, tls.clone()),
            (EtcdChannel | ClientChannel, _) => self.node.as_ref().expect("the door has a node").channel(),
            (_, Some(tls)) => tls.channel(),
            (_, None) => Channel::from_shared(self.url()).unwrap().timeout(CALL_LIMIT).connect_lazy(),
        }
    }
}

/// A new store of one member, behind a door.
pub struct Store {
    pub door: Door,
    /// The member's name.
    pub name: String,
    server: Server,
    open: OpenDoor,
}

enum Server {
    Standalone(Box<Member>),
    Embedded { node: Option<Box<Node>>, config: Box<EmbedConfig> },
}

impl Store {
    /// `kind` is the program of a standalone member.
    pub async fn start(kind: Kind, door: Door) -> Store {
        if Door::STANDALONE.contains(&door) {
            return Store::of_member(Member::start(kind, &["--bcrypt-cost=4"]).await, door, None).await;
        }

        let places = nodes::places(2);
        let has_client = matches!(door, ClientEndpoint | ClientChannel);
        let mut open = OpenDoor::new(door, places[usize::from(has_client)].1);
        let [mut config, client] = [0, 1].map(|at| nodes::config(open.home.path(), at, places[at], nodes::join(&places[..1])));
        config.server.bcrypt_cost = 4;
        let node = nodes::start_writable(std::slice::from_ref(&config)).await.pop().map(Box::new);
        if has_client {
            open.start_node(client).await;
        }
        Store { door, name: config.hostname.clone(), server: Server::Embedded { node, config: Box::new(config) }, open }
    }

    /// Puts a running member behind a door, as [`Door::open`] does.
    pub async fn of_member(member: Member, door: Door, pki: Option<&Pki>) -> Store {
        let port = if pki.is_some() { member.tls_port } else { member.client_port };
        let open = door.open((Ipv4Addr::LOCALHOST, port).into(), pki).await;
        Store { door, name: member.name.clone(), server: Server::Standalone(Box::new(member)), open }
    }

    /// Clients over a new connection, once the store answers there.
    pub async fn clients(&self) -> Clients {
        let channel = match &self.server {
            Server::Embedded { node: Some(node), .. } if self.door == ServerChannel => node.channel(),
            _ => self.open.channel(),
        };
        let mut clients = Clients::over(channel, &self.open.url());
        eventually("the store answers", TIMEOUT, async || clients.kv.range(build::range("none", "")).await).await;
        clients
    }

    /// Restarts the member. A standalone one is killed.
    pub async fn restart(&mut self) {
        match &mut self.server {
            Server::Standalone(member) => {
                member.kill();
                member.launch().await;
            }
            Server::Embedded { node, config } => {
                node.take().expect("the server runs").shutdown().await.unwrap();
                *node = Some(Box::new(nodes::start(config).await.unwrap()));
            }
        }
    }
}
