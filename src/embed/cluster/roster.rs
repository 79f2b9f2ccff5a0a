//! The nodes of the cluster that this node has heard from, with their last *reports*: their descriptions of themselves.
//!
//! Every node polls every server, so a server's roster has all running nodes within a poll interval. The roster is not persisted: a
//! starting server copies the clients from the other servers. A node keeps the nodes of diverged clusters in a separate `Roster`.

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
pub(in crate::embed) const RECENT: Duration = Duration::from_secs(25);

/// A client that has been silent for this long is no longer listed. It can still be removed by its name.
const DEPARTED: Duration = Duration::from_secs(24 * 3600);

/// The last message of a node. `report.member` is the member id of a server, and 0 for a client.
#[derive(Clone, Debug)]
pub(in crate::embed) struct Contact {
    pub who: NodeInfo,
    pub report: Report,
    pub last: Instant,
    /// The time since which this node has known it to be up continuously.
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

    fn is_on_machine_of(&self, who: &NodeInfo) -> bool {
        self.who.peer_url == who.peer_url && self.who.name == who.name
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
        insert(&mut nodes, Contact { who, report, last: now, since, clock_offset_ms });
    }

    /// Records a message that another server had from a client at the time `last`, unless this node has better information.
    pub fn note_relayed(&self, who: NodeInfo, report: Report, last: Instant) {
        let mut nodes = lock(&self.0);
        let before = nodes.get(&who.node).filter(|before| before.is_recent());
        let since = before.map_or_else(Instant::now, |before| before.since);

        // The other server may have heard from a copy of the node, which runs elsewhere.
        let is_elsewhere = before.is_some_and(|before| !before.is_on_machine_of(&who));
        let is_outdated = nodes.values().any(|other| other.last >= last && (other.who.node == who.node || other.is_on_machine_of(&who)));
        if !is_elsewhere && !is_outdated {
            insert(&mut nodes, Contact { who, report, last, since, clock_offset_ms: 0 });
        }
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

fn insert(nodes: &mut BTreeMap<NodeId, Contact>, contact: Contact) {
    if !nodes.contains_key(&contact.who.node) {
        // A client with the same name and address is the same machine before its disk was wiped, so forget it.
        nodes.retain(|_, other| !other.is_on_machine_of(&contact.who) || other.report.member != 0);
        if nodes.len() >= NODES_MAX
            && let Some((&oldest, _)) = nodes.iter().min_by_key(|(_, other)| (other.report.member != 0, other.last))
        {
            nodes.remove(&oldest);
        }
    }
    nodes.insert(contact.who.node, contact);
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

    #[tokio::test(start_paused = true)]
    async fn relayed_contact_keeps_its_age_and_yields_to_better_ones() {
        let roster = Roster::default();
        let relay = |who, last| roster.note_relayed(who, Report::default(), last);
        let contacts = || roster.select(|_| true).iter().map(|contact| (contact.who.node.0, contact.last)).collect::<Vec<_>>();
        let start = Instant::now();
        tokio::time::advance(2 * RECENT).await;
        let now = Instant::now();

        relay(node_info(1), start + RECENT);
        relay(node_info(1), start);
        assert_eq!((contacts(), roster.count_recent()), (vec![(1, start + RECENT)], 0));
        relay(node_info(1), now - RECENT * 3 / 4);
        relay(node_info(1), now - RECENT / 2);
        relay(NodeInfo { node: NodeId(1), ..node_info(2) }, now);
        assert_eq!((contacts(), roster.count_recent()), (vec![(1, now - RECENT / 2)], 1));

        // Of two nodes on one machine, the one that was heard last remains.
        relay(NodeInfo { node: NodeId(2), ..node_info(1) }, start);
        assert_eq!(contacts(), [(1, now - RECENT / 2)]);
        relay(NodeInfo { node: NodeId(3), ..node_info(1) }, now);
        assert_eq!(contacts(), [(3, now)]);
    }
}
