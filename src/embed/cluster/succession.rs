//! Keeps a node from reporting that it is ready during a *succession*: the node has started on the machine of a dead server, and is due to
//! be promoted in that server's place.
//!
//! The node can use the store at once, as a client. But a rolling restart takes readiness as its signal to stop the next server, and
//! stopping that server before this node votes would end the quorum. So the node is not ready until it votes, or until the succession has
//! failed.

use std::time::Duration;

use tokio::time::Instant;

use super::context::NodeContext;
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{NodeInfo, Role};
use crate::embed::config::EmbedConfig;

/// A pending replacement of a server by this node. This value is kept while the node changes from client to server.
#[derive(Clone)]
pub(in crate::embed) struct Succession {
    predecessor: NodeInfo,
    began: Instant,
    /// The succession has failed if this node's member does not run this long after `began`.
    timeout: Duration,
}

impl Succession {
    /// The succession that is due for a node that was started by `Node::supervise`, and has just joined its cluster. `None` in these cases:
    /// - The node may not become a server.
    /// - It is already a server, and its promotion is complete.
    /// - No server is its predecessor. A predecessor has the node's id, or its name and address. If `replace_after` is set, the name alone
    ///   suffices, provided that only one server has that name.
    pub fn due(node: &NodeContext, config: &EmbedConfig) -> Option<Succession> {
        let is_full_server = node.role() == Role::Server && node.driver.promotion.is_none();
        if !config.eligible || is_full_server {
            return None;
        }

        let me = node.me();
        let servers = node.known()?.servers;
        let namesakes = servers.iter().filter(|server| server.name == me.name).count();
        servers.into_iter().find_map(|server| {
            let has_name = server.name == me.name;
            // `delay` is how long the leader waits before it replaces the server. A node with the server's id, or with its name and
            // address, is promoted at once.
            let delay = if server.node == me.node || (has_name && host_port(&server.peer_url) == host_port(&me.peer_url)) {
                Duration::ZERO
            } else if has_name && namesakes == 1 {
                // A recreated pod keeps its name, but not its address. Its former server is replaced like any dead server.
                config.replace_after?
            } else {
                return None;
            };
            Some(Succession { predecessor: server, began: Instant::now(), timeout: delay.saturating_add(config.promote_timeout) })
        })
    }

    /// Whether the succession has neither succeeded nor failed. `node` is `None` while the node changes its role.
    pub fn is_pending(&self, node: Option<&NodeContext>) -> bool {
        let is_in_time = self.began.elapsed() < self.timeout;
        let Some(node) = node else { return is_in_time };

        // Once the member runs, the timeout no longer applies. Wait until it votes, has the data, and its predecessor is gone.
        if let Some(member) = node.member() {
            // A member publishes itself once it has caught up.
            let members = member.membership.members().1;
            let Some(own) = members.get(&node.server.id()) else { return true };
            return !own.votes || !own.published || own.member.replaces.iter().any(|replaced| members.contains_key(replaced));
        }

        // No member runs yet. Keep waiting until the timeout if this node has been promoted, or may still be promoted because its
        // predecessor is a listed server that is down.
        let predecessor = self.predecessor.node;
        let is_listed = node.known().is_none_or(|known| known.servers.iter().any(|server| server.node == predecessor));
        let is_alive = node.roster.get(predecessor).is_some_and(|contact| contact.is_recent());
        is_in_time && (node.driver.promotion.is_some() || (is_listed && !is_alive))
    }
}
