//! Copies the clients that another server knows into this server's [roster](crate::embed::cluster::roster).
//!
//! A server that has just started, or was cut off until its contacts expired, would otherwise learn of each client only at that client's
//! next poll, which may be minutes away. Until then it could neither hand over its vote nor resolve a client's name. So it asks each other
//! server for its list of nodes once, when it begins to hear from them.
//!
//! # Invariants
//! - A copied contact keeps the age that the other server reports.
//! - A server that has stayed in touch copies nothing from one that returns, whose clock may have stood still.
//! - The list has its own request, so a large list cannot fail a poll.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::embed::bootstrap::client::{REQUEST_TIMEOUT, Reply};
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, NodeRequest};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::roster::{Contact, RECENT};
use crate::proto::bootstrap::Hello;
use crate::proto::node::command::Kind;
use crate::proto::node::{Command, Extension, ListedNode};

/// The servers whose list has been copied or is in flight, each with its [`Contact::since`] at the time of the request.
#[derive(Default)]
pub(super) struct Asked(BTreeMap<NodeId, Instant>);

impl Asked {
    /// Returns the node that has just answered a poll, if its clients are due to be copied. It then counts as asked. `servers` are the
    /// other servers that are up.
    pub fn take_due(&mut self, servers: &[Contact], responder: NodeId) -> Option<NodeInfo> {
        self.0.retain(|id, since| servers.iter().any(|server| server.who.node == *id && server.since == *since));
        let server = servers.iter().find(|server| server.who.node == responder)?;
        let has_stayed_in_touch = servers.iter().any(|other| other.since + RECENT < server.since);
        (!has_stayed_in_touch && self.0.insert(responder, server.since).is_none()).then(|| server.who.clone())
    }

    /// Makes a server due again at its next poll.
    pub fn retry(&mut self, server: NodeId) {
        self.0.remove(&server);
    }
}

/// Copies the clients of one server. If that server has sent no list, returns its id as the error.
pub(super) async fn copy(node: &NodeContext, server: NodeInfo) -> Result<(), NodeId> {
    let list = Extension { command: Some(Command { kind: Some(Kind::List(Hello {})), ..Command::default() }), ..Extension::default() };
    let sent = Instant::now();
    let reply = node.client(server.peer_url).exchange(REQUEST_TIMEOUT, None, &NodeRequest::Present { from: None }, list).await;
    let outcome = match reply {
        // Another node may have taken the server's address.
        Ok(Reply { response, extension, .. }) if response.who() == server.node => extension.outcome,
        _ => None,
    };
    let outcome = outcome.filter(|outcome| outcome.failure.is_none()).ok_or(server.node)?;

    // Ages count back from the request, so a slow response errs towards older contacts.
    let decode = |listed: ListedNode| {
        let last = sent.checked_sub(Duration::from_millis(listed.last_contact_ms_ago?))?;
        Some((wire::founder_from(listed.who?)?, listed.report?, last))
    };
    for (who, report, last) in outcome.nodes.into_iter().filter(|listed| !listed.is_member).filter_map(decode) {
        // A lagging server may list another server, or this one, as a client.
        if report.member == 0 && who.node != node.me().node {
            node.roster.note_relayed(who, report, last);
        }
        // Each entry scans the roster, and this task also serves the node's requests.
        tokio::task::coop::consume_budget().await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::paxos::node_info;
    use crate::proto::node::Report;

    #[test]
    fn servers_are_asked_once_after_a_gap_in_all_contacts() {
        let start = Instant::now();
        let server = |id, since| Contact { who: node_info(id), report: Report::default(), last: since, since, clock_offset_ms: 0 };
        let mut asked = Asked::default();
        let due = |asked: &mut Asked, servers: &[Contact]| [1, 2, 3].map(|id| asked.take_due(servers, NodeId(id)).is_some());

        let started = [server(1, start), server(2, start + RECENT / 2)];
        assert_eq!(due(&mut asked, &started), [true, true, false]);
        assert_eq!(due(&mut asked, &started), [false; 3]);
        asked.retry(NodeId(2));
        assert_eq!(due(&mut asked, &started), [false, true, false]);

        // First the second server returns from a partition, and then this one.
        assert_eq!(due(&mut asked, &[server(1, start), server(2, start + 3 * RECENT)]), [false; 3]);
        assert_eq!(due(&mut asked, &[server(1, start + 6 * RECENT), server(2, start + 6 * RECENT)]), [true, true, false]);
    }
}
