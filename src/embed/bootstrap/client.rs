//! Requests to another node's peer port.

use std::time::Duration;

use tonic::Status;

use super::paxos::{NodeId, NodeRequest, NodeResponse};
use super::token::Token;
use super::wire;
use crate::channel::ChannelConnector;
use crate::channel::peer::PeerChannel;
use crate::proto::founding::founding_client::FoundingClient;

/// Timeout for connecting, including TLS and the peer's first byte. After that the attempt is abandoned and retried.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a request over an open connection. After that the request counts as lost and is resent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum message size. Larger messages are rejected; a decision takes only a few hundred bytes.
const MESSAGE_BYTES_MAX: usize = 256 << 10;

/// The URL of a node's port, `host:port`.
pub(crate) fn node_url(address: &str, is_tls: bool) -> String {
    let scheme = if is_tls { "https" } else { "http" };
    format!("{scheme}://{address}")
}

/// Whether a URL uses TLS. Either all nodes of a cluster use TLS or none of them does.
pub(crate) fn is_tls(url: &str) -> bool {
    url.starts_with("https://")
}

/// A client of one node. Clones share the connection, if there is one.
#[derive(Clone)]
pub(crate) struct NodeClient {
    url: String,
    token: Token,
    /// Whether this node uses TLS with all other nodes.
    is_tls: bool,
    channel: PeerChannel,
}

impl NodeClient {
    pub fn new(url: String, token: Token, connector: &ChannelConnector) -> NodeClient {
        NodeClient { url, token, is_tls: connector.tls.is_some(), channel: PeerChannel::new(connector.clone()) }
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Sends a request, addressed to a specific node if `to` is set, and waits for the response.
    ///
    /// # Errors
    /// Fails if the node does not respond, or if its response cannot be trusted.
    pub async fn request(&mut self, to: Option<NodeId>, request: &NodeRequest) -> Result<NodeResponse, Status> {
        self.request_within(REQUEST_TIMEOUT, to, request).await
    }

    /// As [`request`](Self::request), with a custom timeout. Connecting has a separate timeout.
    ///
    /// # Errors
    /// As [`request`](Self::request).
    pub async fn request_within(&mut self, limit: Duration, to: Option<NodeId>, request: &NodeRequest) -> Result<NodeResponse, Status> {
        if is_tls(&self.url) != self.is_tls {
            let ours = if self.is_tls { "TLS" } else { "plain text" };
            return Err(Status::unavailable(format!("the peer's URL is {}, but this node uses {ours} with all peers", self.url)));
        }
        self.channel.connect(|| Ok(self.url.clone())).await?;
        let envelope = wire::request(&self.token, to, request);
        let sent = envelope.clone();
        let response = self.channel.call(limit, |transport| async move {
            FoundingClient::new(transport).max_decoding_message_size(MESSAGE_BYTES_MAX).say(sent).await
        });
        wire::open_response(&self.token, &envelope, &response.await?)
    }
}
