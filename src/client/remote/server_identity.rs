//! Remembers two facts about the server of a channel:
//! - It is a member of the client's cluster, rather than a [stranger](super::strangers).
//! - It has answered a call with the client's [login token](super::auth). This matters because a restored etcd lets calls with an older
//!   token hang.
//!
//! A channel reconnects by itself, perhaps to another server. So its sockets are numbered, and each fact holds for only one socket.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio_util::io::InspectReader;

use crate::net::channel::{ChannelConnector, SocketFilter};

#[derive(Default)]
pub(super) struct ServerIdentity {
    closed_sockets: AtomicU64,
    /// The number of the last socket on which a member has answered; 0 for none.
    member_socket: AtomicU64,
    /// The number of the last socket on which the token was issued or checked; 0 for none.
    token_socket: AtomicU64,
    /// Held while the server's cluster is checked, so that concurrent calls share one check.
    pub checking: tokio::sync::Mutex<()>,
}

/// Counts its socket as closed when it is dropped.
struct OpenSocket(Arc<ServerIdentity>);

impl Drop for OpenSocket {
    fn drop(&mut self) {
        self.0.closed_sockets.fetch_add(1, Ordering::Relaxed);
    }
}

impl ServerIdentity {
    /// A connector whose sockets report their end to this identity.
    pub fn follow(self: &Arc<Self>, connector: &ChannelConnector) -> ChannelConnector {
        let identity = self.clone();
        let filter: SocketFilter = Arc::new(move |_, socket| {
            // The reader only serves to own the guard.
            let guard = OpenSocket(identity.clone());
            Box::new(InspectReader::new(socket, move |_: &[u8]| {
                let _owned = &guard;
            }))
        });
        ChannelConnector { filter: Some(filter), ..connector.clone() }
    }

    /// The number of the socket that a call would take now, from 1.
    pub fn socket(&self) -> u64 {
        self.closed_sockets.load(Ordering::Relaxed) + 1
    }

    /// Notes that the server on this socket has answered a call, and so counts as a member.
    pub fn note_member(&self, socket: u64) {
        self.member_socket.fetch_max(socket, Ordering::Relaxed);
    }

    pub fn note_token(&self, socket: u64) {
        self.token_socket.fetch_max(socket, Ordering::Relaxed);
    }

    /// Makes the next call check the token again. Behind a proxy, the server may have been replaced while the socket stayed open.
    pub fn doubt_token(&self) {
        self.token_socket.store(0, Ordering::Relaxed);
    }

    pub fn has_checked_token(&self) -> bool {
        self.token_socket.load(Ordering::Relaxed) == self.socket()
    }

    pub fn is_member(&self) -> bool {
        self.member_socket.load(Ordering::Relaxed) == self.socket()
    }
}
