//! The requests and responses between nodes. [`wire`](super::super::wire) encodes them.

use super::{Ballot, ClusterView, Decision, MembershipChange, NodeId, NodeInfo, NodeStanding, PromotionGrant, Refusal};

/// A request to another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeRequest {
    /// Asks for the node's state.
    Hello,
    /// Paxos, phase 1. `list` is the proposer's; a node with another list takes no part.
    Prepare { list: u128, ballot: Ballot },
    /// Paxos, phase 2.
    Accept { list: u128, ballot: Ballot, decision: Decision },
    /// Announces a decision.
    Decided { decision: Decision },
    /// Requests the node's identity and its view of its cluster. A sender that wants to be discovered includes its own cluster and address.
    Present { from: Option<(u128, NodeInfo)> },
    /// Promotes the receiver: it is a server from its next start on. Sent by servers.
    Enlist { known: ClusterView, grant: PromotionGrant },
    /// Asks a server to change the membership; it answers when that is done. The ticket is from its last [`NodeResponse::Present`].
    Order { ticket: u128, order: MembershipChange },
}

/// The response to a [`NodeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum NodeResponse {
    /// The node belongs to no cluster; to `Hello`, and to a proposer with another list.
    Unbound { who: NodeInfo, list: u128, listed: usize, servers: usize },
    /// To `Prepare`: it takes part in no lower ballot, and has accepted this before.
    Promise { who: NodeInfo, ballot: Ballot, accepted: Option<(Ballot, Decision)> },
    /// To `Accept`.
    Accepted { who: NodeId, ballot: Ballot },
    /// It has promised to take part in no ballot below `promised`.
    Refused { who: NodeId, ballot: Ballot, promised: Ballot },
    /// It belongs to a cluster. The response to any request to bootstrap another.
    Bound { who: NodeId, known: ClusterView },
    /// It was a server, and was removed. The response to every request.
    Removed { who: NodeId },
    /// To `Present`, from a node that belongs to a cluster. The ticket is valid for the next `Order`.
    Present { who: NodeInfo, standing: NodeStanding, known: ClusterView, ticket: u128 },
    /// To `Enlist`: the promotion is on disk.
    Enlisted { who: NodeId },
    /// To `Order`.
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
            | NodeResponse::Enlisted { who }
            | NodeResponse::Ordered { who, .. } => *who,
        }
    }
}
