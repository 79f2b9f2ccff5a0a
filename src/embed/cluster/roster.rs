//! The nodes of the cluster that this node has heard from, with their last *reports*: their descriptions of themselves.
//!
//! Every node polls every server, so a server's roster has all running nodes within a poll interval. The roster is not persisted. A node
//! keeps the nodes of diverged clusters in a separate `Roster`.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::embed::bootstrap::paxos::{NodeId, NodeInfo};
use crate::embed::cluster::pace::Slowdown;
use crate::proto::node::Report;
use crate::util::sync::lock;

/// Maximum nodes remembered. When full, the client that has been silent for the longest is forgotten. A server is forgotten only if there
/// is no client.
const NODES_MAX: usize = 4096;

/// A node counts as up for this long after its last message: more than two of its poll intervals. The time is stretched for a client that
/// polls less often.
const RECENT: Duration = Duration::from_secs(25);

/// A client that has been silent for this long is no longer listed. It can still be removed by its name.
const DEPARTED: Duration = Duration::from_secs(24 * 3600);

/// The last message of a node. `report.member` is the member id of a server, and 0 for a client.
#[derive(Clone, Debug)]
pub(in crate::embed) struct Contact {
    pub who: NodeInfo,
    pub report: Report,
    pub last: Instant,
    /// The time since which the node has been up continuously.
    pub since: Instant,
    /// A lower bound on how far the node's clock was ahead of this node's when it last responded.
    pub clock_offset_ms: i64,
}

impl Contact {
    pub fn is_recent(&self) -> bool {
        self.is_recent_at(Instant::now())
    }

    pub fn has_departed(&self) -> bool {
        self.last.elapsed() >= DEPARTED
    }

    fn is_recent_at(&self, now: Instant) -> bool {
        // A client of a large cluster polls less often, and reports by how much.
        now - self.last < Slowdown { steps: self.report.slowdown_steps }.stretch(RECENT)
    }
}

#[derive(Default)]
pub(in crate::embed) struct Roster(Mutex<BTreeMap<NodeId, Contact>>);

impl Roster {
    /// Records a message from a node.
    pub fn note(&self, who: NodeInfo, report: Report) {
        let mut nodes = lock(&self.0);
        let now = Instant::now();
        let before = nodes.get(&who.node).filter(|before| before.is_recent());
        let since = before.map_or(now, |before| before.since);
        let clock_offset_ms = before.map_or(0, |before| before.clock_offset_ms);

        if !nodes.contains_key(&who.node) {
            // A client with the same name and address is the same machine before its disk was wiped, so forget it.
            nodes.retain(|_, other| (&other.who.name, &other.who.peer_url) != (&who.name, &who.peer_url) || other.report.member != 0);
            if nodes.len() >= NODES_MAX
                && let Some((&oldest, _)) = nodes.iter().min_by_key(|(_, contact)| (contact.report.member != 0, contact.last))
            {
                nodes.remove(&oldest);
            }
        }

        nodes.insert(who.node, Contact { who, report, last: now, since, clock_offset_ms });
    }

    pub fn set_clock_offset(&self, node: NodeId, offset_ms: i64) {
        lock(&self.0).entry(node).and_modify(|contact| contact.clock_offset_ms = offset_ms);
    }

    /// The number of nodes that are up.
    pub fn count_recent(&self) -> usize {
        let nodes = lock(&self.0);
        let now = Instant::now();
        nodes.values().filter(|contact| contact.is_recent_at(now)).count()
    }

    pub fn get(&self, node: NodeId) -> Option<Contact> {
        lock(&self.0).get(&node).cloned()
    }

    /// The servers that are up, ordered by id.
    pub fn recent_servers(&self) -> Vec<Contact> {
        self.select(|contact| contact.report.member != 0 && contact.is_recent())
    }

    /// The nodes that satisfy a condition, ordered by id.
    pub fn select(&self, condition: impl Fn(&Contact) -> bool) -> Vec<Contact> {
        lock(&self.0).values().filter(|contact| condition(contact)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embed::bootstrap::paxos::node_info;

    #[tokio::test(start_paused = true)]
    async fn longest_silent_node_is_forgotten() {
        let roster = Roster::default();
        for node in (1..=NODES_MAX as u128).chain([1, 5000]) {
            tokio::time::advance(Duration::from_millis(1)).await;
            roster.note(node_info(node), Report::default());
        }
        assert_eq!([1, 2, 3, 5000].map(|node| roster.get(NodeId(node)).is_some()), [true, false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn departed_clients_hide_neither_a_full_disk_nor_a_server() {
        let roster = Roster::default();
        roster.note(node_info(9000), Report { member: 1, ..Report::default() });
        tokio::time::advance(RECENT).await;
        (1..=NODES_MAX as u128).for_each(|node| roster.note(node_info(node), Report::default()));

        for (pause, known) in [(RECENT, NODES_MAX - 1), (DEPARTED, 1)] {
            tokio::time::advance(pause).await;
            roster.note(node_info(5000), Report { is_disk_full: true, ..Report::default() });
            let clients = crate::embed::cluster::warnings::summarize(roster.select(|contact| contact.report.member == 0));
            assert_eq!((clients.known, clients.answering), (known, 1));
            assert!(clients.troubled[0].is_disk_full);
        }
        assert!(roster.get(NodeId(9000)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn uptime_restarts_after_a_gap_and_wiped_client_is_listed_once() {
        let roster = Roster::default();
        for (pause, uptime) in [(Duration::ZERO, Duration::ZERO), (RECENT / 2, RECENT / 2), (RECENT, Duration::ZERO)] {
            tokio::time::advance(pause).await;
            roster.note(node_info(1), Report::default());
            assert_eq!(roster.get(NodeId(1)).unwrap().since.elapsed(), uptime);
        }
        roster.note(NodeInfo { node: NodeId(2), ..node_info(1) }, Report::default());
        assert_eq!(roster.select(|_| true).iter().map(|contact| contact.who.node).collect::<Vec<_>>(), [NodeId(2)]);
    }
}
