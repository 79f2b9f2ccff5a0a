//! Requests to another node's peer port.
//!
//! If the nodes share a token, each message is *sealed*: it carries an HMAC under that token. Each message also has an *extension*, the
//! fields that are not a part of the bootstrap, such as the sender's report about itself.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tonic::{Code, Status};

use super::paxos::{NodeId, NodeInfo, NodeRequest, NodeResponse};
use super::token::{Kind, Token};
use super::wire;
use crate::api::peer::BOOTSTRAP_CALL;
use crate::member::{drift_ms, wall_clock_ms};
use crate::net::channel::ChannelConnector;
use crate::net::channel::peer::PeerChannel;
use crate::net::peer::release::{self, TooOld};
use crate::net::tls::{NodeIdentity, NodeTls};
use crate::proto::bootstrap::Envelope;
use crate::proto::node::{Extension, Report};
use crate::util::sync::lock;

/// Timeout for connecting, including TLS and the peer's first byte. After that the attempt is abandoned and retried.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a request over an open connection. After that the request counts as lost and is resent.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of a response. Larger responses are rejected. The largest valid response is the list of all nodes that a server can
/// remember.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// The URL of a node's port, `host:port`.
pub(crate) fn node_url(address: &str, is_tls: bool) -> String {
    let scheme = if is_tls { "https" } else { "http" };
    format!("{scheme}://{address}")
}

/// The `host:port` of a URL.
pub(crate) fn host_port(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

/// Whether a URL uses TLS.
pub(crate) fn is_tls(url: &str) -> bool {
    url.starts_with("https://")
}

/// Returns the report of the node `who`, unless that node's [release] is too old.
pub(crate) fn check_release<'a>(who: &NodeInfo, report: Option<&'a Report>) -> Result<&'a Report, TooOld> {
    let peer = format_args!("node {}", who.name);
    let report = report.ok_or_else(|| TooOld::unnamed(peer))?;
    release::check(peer, &report.version).map(|()| report)
}

/// The credentials that a node uses to connect to other nodes.
#[derive(Clone)]
pub(crate) struct Dialer {
    pub token: Token,
    /// The token that other nodes may still have, during a rotation.
    pub previous_token: Option<Token>,
    /// Opens the connections. `connector.tls` is set for either kind of TLS: with certificate files, or with the cluster's own CA.
    pub connector: ChannelConnector,
    /// This node's key and trust settings. Set only if the cluster has its own CA.
    pub tls: Option<NodeTls>,
}

impl Dialer {
    /// A client of the node at a peer URL.
    pub fn client(&self, url: String) -> NodeClient {
        let seen = Arc::default();
        let channel = self.channel(&seen);
        NodeClient { url, dialer: self.clone(), channel, seen, is_identified: false, uses_previous_token: false, reads_old_nodes: false }
    }

    /// A channel that is not connected yet. With the cluster's own CA, it accepts any node's certificate, and stores that node in `seen`.
    fn channel(&self, seen: &Arc<Mutex<Option<NodeIdentity>>>) -> PeerChannel {
        let tls = self.connector.tls.as_ref().map(|tls| tls.to_any_node(seen.clone()));
        PeerChannel::new(ChannelConnector { tls, ..self.connector.clone() })
    }

    /// The URL of another node's port, `host:port`.
    pub fn url(&self, address: &str) -> String {
        node_url(address, self.connector.tls.is_some())
    }

    /// Whether this node can dial a URL. Only nodes with the cluster's own CA mix TLS and plain text, while the cluster moves to TLS.
    pub fn can_dial(&self, url: &str) -> bool {
        self.tls.is_some() || is_tls(url) == self.connector.tls.is_some()
    }

    /// This node's public key; empty unless the cluster has its own CA.
    pub fn key(&self) -> Bytes {
        self.tls.as_ref().map_or_else(Bytes::new, |tls| Bytes::copy_from_slice(tls.key().public()))
    }

    /// The token for verifying a request and sealing its response: the previous token if that has sealed the request, or else the current
    /// one.
    pub fn token_of(&self, request: &Envelope) -> &Token {
        self.previous_token.as_ref().filter(|previous| previous.verify(Kind::Request, request).is_ok()).unwrap_or(&self.token)
    }
}

/// A response with its extension.
pub(crate) struct Reply {
    pub response: NodeResponse,
    pub extension: Extension,
    /// The smallest offset of the node's clock that explains the response: positive if it is ahead, negative if behind, 0 if unknown.
    pub clock_offset_ms: i64,
}

/// A client of one node. Clones share the connection, if there is one.
#[derive(Clone)]
pub(crate) struct NodeClient {
    url: String,
    dialer: Dialer,
    channel: PeerChannel,
    /// The other node's identity, which each TLS handshake stores here.
    seen: Arc<Mutex<Option<NodeIdentity>>>,
    /// Whether the current connection uses TLS with the cluster's own CA, so that `seen` applies to it.
    is_identified: bool,
    /// Whether the previous token seals the requests, instead of the current one.
    uses_previous_token: bool,
    reads_old_nodes: bool,
}

impl NodeClient {
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Makes this client accept responses from a [release] that is too old.
    pub fn reading_old_nodes(self) -> NodeClient {
        NodeClient { reads_old_nodes: true, ..self }
    }

    /// Drops this handle's connection. The next request opens another.
    pub fn disconnect(&mut self) {
        if self.channel.is_open() {
            self.channel = self.dialer.channel(&self.seen);
        }
    }

    /// Sends a request, addressed to a specific node if `to` is set, and waits for the response.
    ///
    /// # Errors
    /// Fails if the node does not respond, if its response cannot be trusted, or if its [release] is too old.
    pub async fn request(&mut self, to: Option<NodeId>, request: &NodeRequest) -> Result<Reply, Status> {
        self.exchange(REQUEST_TIMEOUT, to, request, Extension::default()).await
    }

    /// As [`request`](Self::request), with an extension and a custom timeout. Connecting has a separate timeout.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    #[inline(never)]
    pub fn exchange<'a>(
        &'a mut self,
        limit: Duration,
        to: Option<NodeId>,
        request: &'a NodeRequest,
        extension: Extension,
    ) -> BoxFuture<'a, Result<Reply, Status>> {
        Box::pin(async move {
            let extension = Extension { key: self.dialer.key(), ..extension };

            // Begin with the token that was used last.
            match self.call(limit, to, request, &extension).await {
                Err(status) if status.code() == Code::Unauthenticated && self.dialer.previous_token.is_some() => {
                    self.uses_previous_token = !self.uses_previous_token;
                    self.call(limit, to, request, &extension).await
                }
                reply => reply,
            }
        })
    }

    async fn call(&mut self, limit: Duration, to: Option<NodeId>, request: &NodeRequest, extension: &Extension) -> Result<Reply, Status> {
        self.connect().await?;

        let token = self.dialer.previous_token.as_ref().filter(|_| self.uses_previous_token).unwrap_or(&self.dialer.token);
        let envelope = wire::request(token, to, request, extension);
        let asked = wall_clock_ms();
        let response = self.channel.unary(BOOTSTRAP_CALL, tonic::Request::new(envelope.clone()), MESSAGE_BYTES_MAX, limit);
        let (response, extension) = wire::open_response(token, &envelope, &response.await?)?;

        // All nodes share the token, so the seal does not show which node has responded; only the certificate does. It must match the node
        // id and the public key that the response claims.
        let is_sender = |identity: &NodeIdentity| identity.node == response.who().0 && identity.key == extension.key;
        if self.is_identified && !lock(&self.seen).as_ref().is_some_and(is_sender) {
            return Err(Status::permission_denied(format!("the response of node {} came with another node's certificate", response.who())));
        }
        if self.dialer.tls.is_some() && !self.is_identified && !extension.key.is_empty() {
            // This connection is plain text, but the other node turns out to support TLS. Reconnect, because certificates are issued only
            // over TLS.
            self.channel = self.dialer.channel(&self.seen);
        }

        // The bootstrap still learns of the cluster of an old node, or it might create a second one.
        if let NodeResponse::Present { who, .. } = &response
            && !self.reads_old_nodes
        {
            check_release(who, extension.report.as_ref())?;
        }

        // The other node has read its clock between `asked` and now, which bounds the offset. If any of the three times is unknown, assume
        // an offset of 0.
        let their_clock = extension.report.as_ref().and_then(|report| report.clock_ms);
        let clock_offset_ms = match (asked, their_clock, wall_clock_ms()) {
            (Some(asked), Some(theirs), Some(answered)) => drift_ms(asked, theirs, answered),
            _ => 0,
        };
        Ok(Reply { response, extension, clock_offset_ms })
    }

    async fn connect(&mut self) -> Result<(), Status> {
        if self.channel.is_open() {
            return Ok(());
        }
        if !self.dialer.can_dial(&self.url) {
            let ours = if self.dialer.connector.tls.is_some() { "TLS" } else { "plain text" };
            return Err(Status::unavailable(format!("the peer's URL is {}, but this node uses {ours} with all peers", self.url)));
        }

        // The scheme comes from this node's settings, not from the URL: a node that has TLS always tries it first.
        let address = host_port(&self.url);
        self.is_identified = self.dialer.tls.is_some();
        match self.channel.connect(|| Ok(self.dialer.url(address))).await {
            // While the cluster migrates to TLS, TLS is not required, and the other node may not accept it yet. Fall back to plain text.
            Err(_) if self.dialer.tls.as_ref().is_some_and(|tls| !tls.is_required()) => {
                self.is_identified = false;
                self.channel.connect(|| Ok(node_url(address, false))).await
            }
            connected => connected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::paxos::node_info;
    use super::*;

    #[test]
    fn node_needs_a_report_of_a_supported_release() {
        let is_admitted =
            |version: &str| check_release(&node_info(1), Some(&Report { version: version.into(), ..Report::default() })).is_ok();
        assert_eq!(["0.1.7", "0.1.8", env!("CARGO_PKG_VERSION")].map(is_admitted), [false, true, true]);
        assert!(check_release(&node_info(1), None).is_err());
    }
}
