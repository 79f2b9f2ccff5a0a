//! TLS between the nodes, and to an external etcd. Beyond loopback, both sides need certificates, unless plain text is allowed explicitly.
//! This module sets up a node's connections accordingly, and checks that its settings fit the transport that its cluster already uses.
//!
//! ```text
//! KV_TLS_CA, KV_TLS_CERT, KV_TLS_KEY     every port of the node is https; clients must present a certificate, and so must the node itself
//! KV_PEER_TLS_CA, ..._CERT, ..._KEY      separate files for the peer port (bootstrap and replication); default: the files above
//! KV_TOKEN, without these files          the cluster has its own CA; see `cluster::certificates`
//! KV_PLAINTEXT=true                      no certificates, on a trusted network
//! none of them                           loopback only
//!
//! TLS_ETCD_CA, ETCD_USERNAME, ...        for an external etcd, and only for that
//! ```
//!
//! A certificate from a file must list each address of its node as a subject alternative name: `ADVERTISE_IP`, by which the nodes know each
//! other, and the node's names and addresses in `JOIN`. On the peer port a client's certificate has to match the address that the client
//! connects from, unless the certificate lists no name or address. A node acts as TLS server and client, so its certificate must allow both
//! usages.
//!
//! # Invariants
//! - A node with certificates never talks to another node in plain text, except with `KV_TLS_MODE=prepare`. That mode moves a running
//!   cluster from plain text to TLS, which is the only possible change of transport. It has no effect once the move is finished.
//! - The files are read when the node starts, before anything else, and again when they change. Errors name the variable.

use std::path::PathBuf;
use std::time::Duration;

use super::bootstrap::client::{CONNECT_TIMEOUT, Dialer, is_tls};
use super::bootstrap::paxos::{ClusterView, NodeId, NodeState, Role};
use super::config::tls::{ETCD, NODES, PEERS, previous_token};
use super::config::{Backend, EmbedConfig, TlsMode};
use crate::client::RemoteOptions;
use crate::config::Url;
use crate::config::tls::FileNames;
use crate::error::{Error, Result};
use crate::net::channel::ChannelConnector;
use crate::net::tls::{self, Acceptor, NodeKey, NodeTls};

/// The advice given when the other nodes use TLS and this one does not.
const HINT: &str = "this node needs KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, too, or the cluster's KV_TOKEN without KV_PLAINTEXT";

/// Timeout for the TCP handshake with another node's peer port. The rest of [`CONNECT_TIMEOUT`] is for TLS on a busy machine.
const TCP_TIMEOUT: Duration = Duration::from_secs(1);

/// How a node connects and accepts connections, with its certificates.
pub(super) struct Security {
    /// Connects to the peer ports of other nodes.
    pub dialer: Dialer,
    /// Accepts TLS connections on the node's own peer port, while it runs no server. `None` if the node has no certificates.
    pub acceptor: Option<Acceptor>,
    /// The options for clients of the store.
    pub options: RemoteOptions,
    /// Set if the cluster has its own CA.
    pub own_key: Option<KeyUse>,
}

/// How a node uses its private key, for which the cluster's own CA issues certificates. When this changes, the clients and ports that were
/// created before must be replaced.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct KeyUse {
    pub node: NodeId,
    pub requires_tls: bool,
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
                options.username = config.username.clone();
                options.password = config.password.clone();
                let is_exposed = |url: &&Url| !url.is_tls() && !url.listen_ip().is_some_and(|ip| ip.is_loopback());
                if !config.username.is_empty()
                    && let Some(url) = config.addr.iter().find(is_exposed)
                {
                    tracing::warn!(%url, "ETCD_PASSWORD is sent in plain text: use https:// in KV_ADDR, and set TLS_ETCD_CA");
                }
                ETCD
            }
        };
        // `options.tls` has only the paths. Open the files here, so that errors name the variables.
        options.connector = if options.tls.is_empty() { None } else { Some(tls::connector(names, &options.tls)?) };

        // The rest is for the peer port. With the cluster's own CA, `use_own_ca` fills in its TLS later, once the node has read its key.
        let (acceptor, connector) = match config.backend {
            Backend::Embedded if !config.tls.is_empty() => {
                // An error names the variable that the file came from: KV_PEER_TLS_* if that is set, otherwise KV_TLS_*.
                let name = |own: &Option<PathBuf>, peer, node| if own.is_some() { peer } else { node };
                let own = &config.peer_tls;
                let ca = name(&own.ca, PEERS.ca, NODES.ca);
                let names = FileNames { ca, cert: name(&own.cert, PEERS.cert, NODES.cert), key: name(&own.key, PEERS.key, NODES.key) };
                let (acceptor, connector) = tls::peers(names, &config.member())?;
                (Some(acceptor), Some(connector))
            }
            _ => (None, None),
        };
        let connector = ChannelConnector {
            local_address: None,
            tls: connector,
            tcp_timeout: TCP_TIMEOUT,
            connect_timeout: CONNECT_TIMEOUT,
            keep_alive: Some((options.keep_alive_interval, options.keep_alive_timeout)),
            ca_setting: NODES.ca,
            tls_hint: HINT,
            filter: None,
            address_order: None,
        };

        if config.backend == Backend::Embedded && config.token.is_weak() {
            tracing::warn!("KV_TOKEN is easy to guess; `quorate node token` prints a strong one");
        }
        let dialer = Dialer { token: config.token.clone(), previous_token: previous_token(config), connector, tls: None };
        Ok(Security { dialer, acceptor, options, own_key: None })
    }

    /// Switches outgoing and incoming connections to this node's key, and to certificates from the cluster's own CA.
    ///
    /// # Errors
    /// `Failed` if the key cannot be used.
    #[cfg_attr(not(feature = "tls"), allow(unreachable_code, reason = "without TLS there is no key"))]
    pub fn use_own_ca(&mut self, config: &EmbedConfig, node: NodeId, key: NodeKey) -> Result<()> {
        let tls = NodeTls::new(node.0, key, config.is_tls())?;
        let connector = tls.server_connector()?;
        self.options.connector = Some(connector.clone());
        self.dialer.connector.tls = Some(connector);
        self.acceptor = Some(tls.peer_acceptor()?);
        self.dialer.tls = Some(tls);
        self.own_key = Some(KeyUse { node, requires_tls: config.is_tls() });
        Ok(())
    }
}

/// Ignores `KV_TLS_MODE=prepare` once all servers of the node's cluster require TLS, so that a stale setting cannot reopen plain text.
/// Returns whether that has changed the configuration.
pub(super) fn ignore_stale_tls_mode(config: &mut EmbedConfig, security: &mut Security, known: Option<&ClusterView>) -> bool {
    let all_require_tls = known.is_some_and(|known| known.servers.iter().all(|server| is_tls(&server.peer_url)));
    let is_stale = config.tls_mode == TlsMode::Prepare && all_require_tls;
    if is_stale {
        tracing::warn!("ignored KV_TLS_MODE=prepare, because the cluster has finished its move to TLS; unset it, and KV_PLAINTEXT");
        config.tls_mode = TlsMode::Required;
        config.plaintext = false;
        // Once TLS is required, a short previous token no longer counts.
        security.dialer.previous_token = previous_token(config);
    }
    is_stale
}

/// Checks that the configuration fits the transport of the node's cluster. `has_key` means that the node has used the cluster's own CA.
///
/// # Errors
/// `Config` if, with this configuration, the node could reach none of the servers that it knows.
pub(super) fn check_transport(config: &EmbedConfig, state: &NodeState, has_key: bool) -> Result<()> {
    // The servers that the node knows: those of its cluster or, during the bootstrap, the founders in the proposal that it has accepted.
    let servers = match state {
        NodeState::Bound { known, .. } | NodeState::Promoted { known, .. } => &known.servers,
        NodeState::Unbound(unbound) => match &unbound.accepted {
            Some((_, decision)) => &decision.founders,
            None => return Ok(()),
        },
        NodeState::Removed { .. } => return Ok(()),
    };
    let Some(url) = servers.first().map(|server| &server.peer_url) else { return Ok(()) };

    // The servers' transports differ while the cluster moves to TLS, and a node then reaches some of them either way.
    if servers.iter().any(|server| is_tls(&server.peer_url) != is_tls(url)) {
        return Ok(());
    }

    let is_client = matches!(state, NodeState::Bound { role: Role::Client, .. });
    let has_files = !config.tls.is_empty();
    // `is_tls(url)` is the transport of the cluster. A cluster with TLS has its own CA if this node has a key, and otherwise uses
    // certificate files. `config.is_tls()` means that this node requires TLS, by either means.
    Err(Error::Config(match (is_tls(url), has_key) {
        (false, _) if has_files => format!(
            "KV_TLS_CA is set, but this node's cluster was bootstrapped in plain text ({url}), and cannot switch to certificate files; unset \
             KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, or bootstrap another cluster in empty directories"
        ),
        // A server that requires TLS cannot fall back to plain text to reach the other servers, so it must first run with
        // `KV_TLS_MODE=prepare`. That run creates the node's key, so a server without a key has skipped it. Client nodes are exempt.
        (false, false) if config.is_tls() && !is_client => format!(
            "this node's cluster uses plain text ({url}), and KV_TOKEN without KV_PLAINTEXT asks for TLS; restart every node with \
             KV_TLS_MODE=prepare first, or set KV_PLAINTEXT=true"
        ),
        (true, false) if !has_files => format!(
            "KV_TLS_CA is not set, but this node's cluster was bootstrapped in TLS ({url}), and cannot switch; set KV_TLS_CA, \
             KV_TLS_CERT and KV_TLS_KEY"
        ),
        (true, true) if !config.uses_own_ca() => {
            format!("this node's cluster uses TLS with its own CA ({url}); set KV_TOKEN, and unset KV_PLAINTEXT and KV_TLS_CA")
        }
        _ => return Ok(()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::paxos::{Ballot, Decision, NodeInfo, Unbound, node_info};

    #[test]
    fn accepted_proposal_fixes_the_transport() {
        let check = |schemes: [&str; 2]| {
            let founder = |(id, scheme)| NodeInfo { peer_url: format!("{scheme}://n{id}:1"), ..node_info(id) };
            let decision = Decision { cluster: 1, founders: (1_u128..).zip(schemes).map(founder).collect() };
            let unbound = Unbound { accepted: Some((Ballot { round: 1, by: NodeId(1) }, decision)), ..Unbound::default() };
            check_transport(&EmbedConfig::default(), &NodeState::Unbound(unbound), false)
        };

        let error = check(["https", "https"]).unwrap_err().to_string();
        assert!(error.contains("was bootstrapped in TLS (https://n1:1)"), "{error}");
        check(["http", "http"]).unwrap();
        // During a move to TLS, the node reaches some of the servers.
        check(["https", "http"]).unwrap();
    }
}
