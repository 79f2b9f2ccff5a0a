//! The requests and responses between nodes. [`wire`](super::super::wire) encodes them.
//!
//! `Hello`, `Prepare`, `Accept` and `Decided` bootstrap a cluster: the nodes agree by Paxos on a *decision*, which names the cluster and
//! its first servers. The other requests are for an existing cluster. In all messages, `who` is the responding node, and `known` is the
//! sender's view of its cluster.

use super::{Ballot, ClusterView, Decision, MembershipChange, NodeId, NodeInfo, NodeStanding, PromotionGrant, Refusal};

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeRequest {
    /// Asks for the node's state.
    Hello,
    /// Paxos, phase 1. `list` is the id of the proposer's JOIN list; a node with a different list takes no part.
    Prepare { list: u128, ballot: Ballot },
    /// Paxos, phase 2.
    Accept { list: u128, ballot: Ballot, decision: Decision },
    /// Announces a decision.
    Decided { decision: Decision },
    /// Requests the node's identity and its view of its cluster. A sender that wants to be discovered sets `from` to the id of its cluster,
    /// and its own identity and address.
    Present { from: Option<(u128, NodeInfo)> },
    /// Promotes the receiver: it becomes a server at its next start. Sent by servers.
    Promote { known: ClusterView, grant: PromotionGrant },
    /// Asks a server to change the membership; the server responds when the change is done. The `ticket` is a single-use value from the
    /// server's last [`NodeResponse::Present`], which keeps the request from being replayed.
    Order { ticket: u128, order: MembershipChange },
}

/// The response to a [`NodeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NodeResponse {
    /// The node belongs to no cluster. Sent in response to `Hello`, and to decline any other request. `list` is the id of the node's JOIN
    /// list, `listed` the number of its entries, and `servers` the number of servers that the cluster is to have.
    Unbound { who: NodeInfo, list: u128, listed: usize, servers: usize },
    /// Response to `Prepare`: the node will take part in no lower ballot. `accepted` is the proposal that it last accepted.
    Promise { who: NodeInfo, ballot: Ballot, accepted: Option<(Ballot, Decision)> },
    /// Response to `Accept`.
    Accepted { who: NodeId, ballot: Ballot },
    /// Rejects the `Prepare` or `Accept` of `ballot`, because the node has promised to take part in no ballot below `promised`.
    Refused { who: NodeId, ballot: Ballot, promised: Ballot },
    /// The node belongs to a cluster. Sent in response to any request to bootstrap another cluster, and to refuse a `Promote`.
    Bound { who: NodeId, known: ClusterView },
    /// An operator has removed the node. Sent in response to every request.
    Removed { who: NodeId },
    /// Response to `Present`, from a node that belongs to a cluster. The ticket is valid for the next `Order`.
    Present { who: NodeInfo, standing: NodeStanding, known: ClusterView, ticket: u128 },
    /// Response to `Promote`: the promotion is on disk.
    Promoted { who: NodeId },
    /// Response to `Order`.
    Ordered { who: NodeId, outcome: Result<(), Refusal> },
}

impl NodeResponse {
    /// The node that answers.
    pub fn who(&self) -> NodeId {
        match self {
            NodeResponse::Unbound { who, .. } | NodeResponse::Promise { who, .. } | NodeResponse::Present { who, .. } => who.node,
            NodeResponse::Accepted { who, .. }
            | NodeResponse::Refused { who, .. }
            | NodeResponse::Bound { who, .. }
            | NodeResponse::Removed { who }
            | NodeResponse::Promoted { who }
            | NodeResponse::Ordered { who, .. } => *who,
        }
    }
}
