//! TLS between the nodes, and towards an external etcd. Either both sides have certificates, or plain text must be allowed explicitly.
//!
//! ```text
//! KV_TLS_CA, KV_TLS_CERT, KV_TLS_KEY     every port of the node is https; clients must present a certificate, and so must the node itself
//! KV_PEER_TLS_CA, ..._CERT, ..._KEY      separate files for the peer port (bootstrap and replication); default: the files above
//! KV_PLAINTEXT=true                      no certificates, on a trusted network
//! none of them                           loopback only
//!
//! TLS_ETCD_CA, ETCD_USERNAME, ...        for an external etcd, and only for that
//! ```
//!
//! A certificate names the addresses at which its node is called: `ADVERTISE_IP`, by which the nodes know each other, and the names and
//! addresses of the node in `JOIN`, each as a subject alternative name. On the peer port a client's certificate has to match its address,
//! too, unless it is for a wildcard name or has no name. A node acts as TLS server and client, so its certificate must allow both usages.
//!
//! # Invariants
//! - A node with certificates never talks to another node in plain text, and a node without certificates never uses TLS. A cluster cannot
//!   switch between TLS and plain text after bootstrap.
//! - The files are read when the node starts, before anything else, and again when they change. Errors name the variable.

use std::path::PathBuf;
use std::time::Duration;

use super::bootstrap::client::{CONNECT_TIMEOUT, is_tls};
use super::bootstrap::paxos::NodeState;
use super::config::tls::{ETCD, NODES, PEERS};
use super::config::{Backend, EmbedConfig};
use crate::channel::ChannelConnector;
use crate::client::{AuthConnector, RemoteOptions};
use crate::config::Url;
use crate::config::tls::FileNames;
use crate::error::{Error, Result};
use crate::tls::{self, Acceptor};

/// The advice given when the other nodes use TLS and this one does not.
const HINT: &str = "this node needs KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, too";

/// Timeout for the TCP handshake with another node's peer port. The rest of [`CONNECT_TIMEOUT`] is for TLS on a busy machine.
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

/// How a node connects and accepts connections, with its certificates.
pub(super) struct Security {
    /// Connects to the peer ports of other nodes.
    pub peers: ChannelConnector,
    /// Accepts connections on the node's own peer port, while it runs no server.
    pub acceptor: Option<Acceptor>,
    /// The options for clients of the store, and the connector for connections to individual servers.
    pub options: RemoteOptions,
    pub store: AuthConnector,
}

impl Security {
    /// Reads the certificate files.
    ///
    /// # Errors
    /// `Config`, naming the variable, for a file that is missing, unreadable or invalid.
    pub fn open(config: &EmbedConfig) -> Result<Security> {
        let mut options = RemoteOptions::default();
        let names = match config.backend {
            Backend::Embedded => {
                options.tls = config.tls.clone();
                NODES
            }
            Backend::Etcd => {
                options.tls = config.etcd_tls.clone();
                (options.username, options.password) = (config.username.clone(), config.password.clone());
                let is_open = |url: &&Url| !url.is_tls() && !url.listen_ip().is_some_and(|ip| ip.is_loopback());
                if let Some(url) = config.addr.iter().find(is_open).filter(|_| !config.username.is_empty()) {
                    tracing::warn!(%url, "ETCD_PASSWORD is sent in plain text: use https:// in KV_ADDR, and set TLS_ETCD_CA");
                }
                ETCD
            }
        };
        // The client opens the files again later. Opening them here produces errors that name the variables.
        let connector = if options.tls.is_empty() { None } else { Some(tls::connector(names, &options.tls)?) };
        let store = AuthConnector::with(connector, &options);
        let (acceptor, connector) = match config.backend {
            Backend::Embedded if config.is_tls() => {
                let name = |own: &Option<PathBuf>, peer, node| if own.is_some() { peer } else { node };
                let own = &config.peer_tls;
                let ca = name(&own.ca, PEERS.ca, NODES.ca);
                let names = FileNames { ca, cert: name(&own.cert, PEERS.cert, NODES.cert), key: name(&own.key, PEERS.key, NODES.key) };
                let (acceptor, connector) = tls::peers(names, &config.member())?;
                (Some(acceptor), Some(connector))
            }
            _ => (None, None),
        };
        let peers = ChannelConnector {
            local_address: None,
            tls: connector,
            tcp_timeout: TCP_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            keep_alive: Some((options.keep_alive_interval, options.keep_alive_timeout)),
            ca_setting: NODES.ca,
            tls_hint: HINT,
        };
        Ok(Security { peers, acceptor, options, store })
    }

    /// Whether the nodes use TLS with each other.
    pub fn is_tls(&self) -> bool {
        self.acceptor.is_some()
    }

    /// Checks that the node's cluster was bootstrapped with TLS if this node uses it, and without if it does not.
    ///
    /// # Errors
    /// `Config` if none of the servers that the node knows has a URL with the matching scheme.
    pub fn check(&self, state: &NodeState) -> Result<()> {
        let servers = match state {
            NodeState::Bound { known, .. } | NodeState::Enlisted { known, .. } => &known.servers,
            NodeState::Unbound(unbound) => match &unbound.accepted {
                Some((_, decision)) => &decision.founders,
                None => return Ok(()),
            },
            NodeState::Removed { .. } => return Ok(()),
        };
        let differs = servers.iter().all(|server| is_tls(&server.peer_url) != self.is_tls());
        let Some(url) = servers.first().map(|server| &server.peer_url).filter(|_| differs) else { return Ok(()) };
        Err(Error::Config(if self.is_tls() {
            format!(
                "KV_TLS_CA is set, but this node's cluster was bootstrapped in plain text ({url}), and cannot switch; unset \
                 KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, or bootstrap another cluster in empty directories"
            )
        } else {
            format!(
                "KV_TLS_CA is not set, but this node's cluster was bootstrapped in TLS ({url}), and cannot switch; set KV_TLS_CA, \
                 KV_TLS_CERT and KV_TLS_KEY"
            )
        }))
    }
}
