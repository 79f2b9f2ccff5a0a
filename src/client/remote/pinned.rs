//! Clients that are pinned to one member, for probing it.
//!
//! A pinned client has a connection of its own, and shares the certificates and the login of the client that it was made from. It makes one
//! attempt at each call, and keeps its connection unless the connection breaks. Its member list is that member's own view, which needs no
//! quorum.

use std::time::Duration;

use super::{Destination, RemoteBackend, SharedRemote};
use crate::client::Epochs;
use crate::error::Result;

/// Timeout for the TCP handshake, which quickly shows whether a member is up.
const TCP_TIMEOUT: Duration = Duration::from_millis(900);

/// Timeout for the whole setup of a connection. TLS takes long on a busy machine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl RemoteBackend {
    /// Returns a client that is pinned to `destination`, already connected and logged in.
    pub(in crate::client) async fn pinned(&self, destination: Destination) -> Result<RemoteBackend> {
        let SharedRemote { connections, options, .. } = &*self.shared;
        // The pinned client tracks replacements of the store (epochs) on its own. Otherwise a response from another cluster would count as
        // a replacement of the store, and end the sessions of the original client.
        let shared =
            SharedRemote::new(connections.to_one(destination, TCP_TIMEOUT, CONNECT_TIMEOUT), options.clone(), Epochs::default(), true);
        let pinned = RemoteBackend { shared, timers: self.timers.clone(), forwarded: None, is_relaying: false };
        let connection = pinned.connection().await?;
        pinned.authenticate(&connection, options.request_timeout).await??;
        Ok(pinned)
    }

    /// Makes the next call check the login token first, because a restored etcd lets calls with an older token hang.
    pub(in crate::client) fn doubt_token(&self) {
        if let Some(current) = self.shared.connections.current() {
            current.channel.server.doubt_token();
        }
    }

    /// Whether a call can be sent without connecting or logging in first.
    pub(in crate::client) fn is_ready(&self) -> bool {
        self.shared.connections.current().is_some_and(|current| current.channel.is_authenticated())
    }
}
