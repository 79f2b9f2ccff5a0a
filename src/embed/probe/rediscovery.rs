//! How servers find each other again after they have moved while there was no leader, for example because all of them moved at once.
//!
//! A server that moves alone changes its address in the membership ([`sync`](crate::embed::membership::sync)), which takes a quorum.
//! Without a leader that is impossible. Then each server announces its new address to every node that it finds, and learns the addresses of
//! the others:
//!
//! ```text
//! a, b, c are restarted at a', b', c', with JOIN a' b' c'
//! a' asks b'   "I am a, at a'"  ->  "I am b, at b'"       each tries the other there
//! one is elected; each changes its address in the membership, and the hints are dropped
//! ```
//!
//! # Invariants
//! - A reported address is only a hint, and is not stored: it is tried in addition to the address in the membership, until the membership's
//!   address changes.
//! - Hints are accepted only from nodes of the same cluster, in messages that are sealed with the shared token if there is one; and a node
//!   found at an address has to be the expected member, as on every connection between members.
//! - Servers announce themselves only while they know no leader. But all servers listen, so that a leader can hear from a partitioned
//!   server.
//!
//! # Caveat
//! Two servers that have swapped their addresses cannot change the membership, because each finds its own address taken.

use crate::embed::bootstrap::client::is_tls;
use crate::embed::bootstrap::driver::Driver;
use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo};
use crate::embed::member::nodes_of;
use crate::server::Server;

/// Passes the addresses at which nodes were found to the server, for those nodes that are members.
pub(super) fn hint(server: &Server, driver: &Driver, known: &ClusterView, mut found: Vec<NodeInfo>) {
    // Either all nodes of a cluster use TLS or none does.
    found.retain(|who| is_tls(&who.peer_url) == driver.is_tls() && who.node != driver.me.node);
    if found.is_empty() {
        return;
    }
    for (id, node) in nodes_of(&known.decision, &server.member().membership.members().1) {
        for who in found.iter().filter(|who| who.node == node) {
            if server.member().hint(id, &who.peer_url) {
                tracing::info!(member = %format_args!("{id:x}"), name = %who.name, url = %who.peer_url, "a server was found at another address");
            }
        }
    }
}
