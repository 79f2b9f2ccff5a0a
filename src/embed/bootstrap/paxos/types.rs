//! The types of the Paxos that bootstraps a cluster: the values that nodes agree on, and the state that each node stores.
//!
//! The *JOIN list*, or just *the list*, holds the addresses of the nodes that take part. Each address is an *entry*.
//!
//! The types that derive `Serialize` are the format of [`kv-state.json`](super::super::state_file), so their fields keep their names.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

mod stored;

use sha2::{Digest, Sha256};

/// Maximum entries in a JOIN list. Longer lists are rejected, because every entry is polled continuously.
pub const JOIN_MAX: usize = 64;

/// The id of a node's data directory, chosen when the directory is created: a node whose disk was wiped is a new node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(#[serde(with = "stored::hex")] pub u128);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A proposal number. It is unique, because node ids differ and each node only ever increases its own round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    pub by: NodeId,
}

/// A node's identity and addresses, which other nodes need if it becomes a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeInfo {
    pub node: NodeId,
    /// The node's `HOSTNAME`, for display.
    pub name: String,
    pub peer_url: String,
    pub client_url: String,
}

/// The value that Paxos decides, once for a JOIN list: a cluster, and its initial servers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Decision {
    #[serde(with = "stored::hex")]
    pub cluster: u128,
    /// The initial servers: one, three or five, depending on `KV_SERVERS` and the length of the list.
    pub founders: Vec<NodeInfo>,
}

impl Decision {
    /// The cluster as it is right after the decision.
    pub(super) fn initial_view(&self) -> ClusterView {
        ClusterView { decision: self.clone(), servers: self.founders.clone(), as_of: 0 }
    }
}

/// A cluster as its nodes know it: the decision that bootstrapped it, and its servers now.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterView {
    #[serde(flatten)]
    pub decision: Decision,
    /// The servers, with their addresses. At first these are the founders.
    pub servers: Vec<NodeInfo>,
    /// The index of a Raft log entry at which these were the servers, or 0 for the founders. The view with the higher index is newer.
    pub as_of: u64,
}

impl ClusterView {
    /// Whether the cluster has no server other than this node.
    pub(crate) fn has_only_server(&self, node: NodeId) -> bool {
        self.servers.iter().all(|server| server.node == node)
    }
}

/// The role of a node in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The node holds the data and votes.
    Server,
    /// The node sends its requests to the servers.
    Client,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Server => "server",
            Role::Client => "client",
        })
    }
}

/// The Raft membership granted to a promoted node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PromotionGrant {
    /// The node's member id.
    #[serde(with = "stored::hex")]
    pub member: u64,
    /// The cluster's id in Raft, which is not [`Decision::cluster`].
    #[serde(rename = "of", with = "stored::hex")]
    pub cluster: u64,
    /// The index of a Raft log entry at which the node is a member. Of two grants, the one with the higher index is newer.
    pub since: u64,
}

/// The standing of a node within its cluster. Unlike [`Role`], it tells a promoted client from an ordinary one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeStanding {
    /// A client.
    Client,
    /// A client that was promoted, and becomes a server at its next start.
    Promoted,
    /// A server.
    Server,
}

/// A change of the servers: see [`membership`](crate::embed::membership). Nodes are identified by address, and servers by name, address or
/// id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MembershipChange {
    /// Promotes these nodes, all in one change.
    Grow {
        /// The `host:port` of each node.
        nodes: Vec<String>,
    },
    /// Promotes a node, and removes a server.
    Replace {
        /// The server to remove.
        server: String,
        /// The node to promote.
        by: String,
        /// Replace the server even if it is alive.
        even_alive: bool,
    },
    /// Removes a server or a client.
    Remove {
        /// The node to remove.
        server: String,
    },
}

/// Why a [`MembershipChange`] was not made, or why its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Refusal {
    /// A stable, machine-readable reason. If empty, it is not known whether the change was made.
    pub reason: String,
    /// A description of the problem, with the node or server concerned and what to do.
    pub what: String,
}

/// A node's persistent state. See [`Effect::Save`](super::Effect::Save).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The node belongs to no cluster yet.
    Unbound(Unbound),
    /// The node belongs to the cluster `known`.
    Bound {
        role: Role,
        #[serde(flatten)]
        known: ClusterView,
    },
    /// A client that was promoted. It becomes a server at its next start, and does not vote until it has the data.
    #[serde(rename = "enlisted")]
    Promoted {
        #[serde(flatten)]
        known: ClusterView,
        #[serde(flatten)]
        grant: PromotionGrant,
    },
    /// A node that an operator has removed. It no longer participates.
    Removed {
        #[serde(with = "stored::hex")]
        cluster: u128,
    },
}

impl NodeState {
    /// The cluster that the node belongs to.
    pub fn known(&self) -> Option<&ClusterView> {
        match self {
            NodeState::Bound { known, .. } | NodeState::Promoted { known, .. } => Some(known),
            _ => None,
        }
    }

    /// Looks up this node, whose id is `node`, among the known servers and founders; `None` if it is neither.
    pub(crate) fn own(&self, node: NodeId) -> Option<&NodeInfo> {
        let known = self.known()?;
        known.servers.iter().chain(&known.decision.founders).find(|server| server.node == node)
    }
}

/// An acceptor's persistent state; empty for a new node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "stored::Unbound", into = "stored::Unbound")]
pub struct Unbound {
    /// The [id](JoinList::id) and the addresses of the JOIN list under which `accepted` was accepted.
    pub list: u128,
    pub entries: Vec<String>,
    /// The highest ballot promised: the node takes part in no lower ballot.
    pub promised: Option<Ballot>,
    pub accepted: Option<(Ballot, Decision)>,
    /// A conflict between clusters: the cluster that each entry has reported. Empty unless the listed nodes belong to several clusters, in
    /// which case this node joins none of them.
    pub met: BTreeMap<String, u128>,
}

impl Unbound {
    /// Whether the last value that this acceptor has accepted is `decision`. The cluster id identifies a decision.
    pub fn has_accepted(&self, decision: &Decision) -> bool {
        self.accepted.as_ref().is_some_and(|(_, accepted)| accepted.cluster == decision.cluster)
    }
}

/// The parts of a JOIN list that Paxos needs; connecting to the addresses is left to the caller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JoinList {
    /// A hash of the sorted addresses and of `servers`, so it is equal for nodes with the same configuration.
    pub id: u128,
    pub entries: Vec<String>,
    /// The number of servers that the cluster is to have.
    pub servers: usize,
    /// The number of listed nodes that must agree on a decision.
    pub quorum: usize,
}

impl JoinList {
    /// A list of normalized addresses. [`Effect::Ask`](super::Effect::Ask) names an entry by its index.
    pub fn new(entries: Vec<String>, servers: usize) -> JoinList {
        let mut sorted: Vec<&String> = entries.iter().collect();
        sorted.sort();
        let mut hash = Sha256::new();
        hash.update((servers as u64).to_be_bytes());
        for entry in sorted {
            hash.update((entry.len() as u64).to_be_bytes());
            hash.update(entry);
        }
        let quorum = quorum(entries.len());
        JoinList { id: first_u128(&hash.finalize()), entries, servers, quorum }
    }
}

/// Returns how many of the listed nodes must agree on a decision. Any two quorums share at least two nodes, so that one shared node still
/// remembers the decision if another has lost its disk. With three or fewer listed nodes, the quorum is all of them.
pub fn quorum(listed: usize) -> usize {
    listed.min((listed + 2).div_ceil(2))
}

/// The status of an entry of the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EntryStatus {
    /// The node has not responded recently.
    Silent,
    /// The node is ready to bootstrap.
    Ready(NodeInfo),
    /// The entry points to this node itself.
    Own,
    /// The node belongs to a cluster.
    Member { cluster: u128 },
    /// The node has a different list, with `listed` entries for `servers` servers.
    OtherList { name: String, listed: usize, servers: usize },
    /// The node has the same entries, but a different number of servers.
    OtherServers { name: String, servers: usize },
    /// The node was removed from a cluster, and does not count.
    Removed,
    /// The entry points to the same node as another entry.
    Twice,
}

/// The id of the cluster that a proposal would bootstrap. The id is unique because the ballot is unique.
pub(super) fn cluster_of(ballot: Ballot) -> u128 {
    let mut hash = Sha256::new();
    hash.update(b"quorate cluster");
    hash.update(ballot.round.to_be_bytes());
    hash.update(ballot.by.0.to_be_bytes());
    first_u128(&hash.finalize())
}

fn first_u128(digest: &[u8]) -> u128 {
    digest.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte))
}

/// Returns a node for tests. Each id gets its own address.
#[cfg(test)]
pub(crate) fn node_info(node: u128) -> NodeInfo {
    let url = |port| format!("http://10.0.0.{node}:{port}");
    NodeInfo { node: NodeId(node), name: format!("n{node}"), peer_url: url(5707), client_url: url(5706) }
}
