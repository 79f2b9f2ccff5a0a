//! How servers find each other again after they have moved, even if all have moved at once or have exchanged their addresses.
//!
//! A server that moves changes its address in the membership ([`sync`](crate::embed::membership::sync)), which requires a quorum. Until
//! then the servers learn each other's addresses from their polls of the entries of `JOIN`, and from the clients at those entries. In the
//! example, a' is the new address of the server a:
//!
//! ```text
//! a, b, c are restarted at a', b', c'; JOIN has d, a client
//! a' asks d   "I am a, at a'"  ->  "I have heard from b at b'"
//! a' asks b'  "I am a, at a'"  ->  "I am b, at b'"       each dials the other's new address
//! a leader is elected; each server changes its address in the membership, and the hints are dropped
//! ```
//!
//! # Invariants
//! - A reported address is only a hint, and is not stored: it is tried in addition to the address in the membership, until the membership's
//!   address changes.
//! - Hints are accepted only from nodes of the same cluster, in messages that are authenticated by the shared token, if there is one. The
//!   process at a hinted address still has to be the expected member, as on every connection between members.

use crate::embed::bootstrap::paxos::NodeInfo;
use crate::embed::cluster::context::NodeContext;
use crate::member::Member;

/// Passes the address of a node to this node's member, if that node is a member too.
pub(in crate::embed) fn hint(member: &Member, node: &NodeContext, who: &NodeInfo) {
    for (id, _) in node.member_nodes().into_iter().filter(|(_, other)| *other == who.node) {
        if node.dialer.can_dial(&who.peer_url) && member.hint(id, &who.peer_url) {
            tracing::info!(member = %format_args!("{id:x}"), name = %who.name, url = %who.peer_url, "a server was found at another address");
        }
    }
}
