//! Promotion: how a client node becomes a server. The client stores the promotion that a server of its cluster sends. From its next start
//! it runs as a server, at first without a vote. Once it is a voter, it stores its new role.
//!
//! ```text
//! client --Promote{member 7}--> on disk: promoted as 7 --next start--> a server without a vote --it votes--> on disk: a server
//!                                                     `-- member 7 was removed meanwhile --> a client again
//! ```
//!
//! # Invariants
//! - Promotion neither bootstraps nor joins a cluster. A node refuses promotion if it has no cluster or belongs to a different cluster.
//! - A promoted client remains a client until its next start. A node that runs under `Node::supervise` restarts by itself.
//! - A promotion is replaced only by a promotion with a higher Raft log index. A client without a promotion accepts even a replayed old
//!   one. It then considers itself promoted until its next start, when it discovers that the member was removed.

use super::{ClusterView, Effect, NodeResponse, NodeStanding, NodeState, PaxosNode, PromotionGrant, Role};

impl PaxosNode {
    /// The membership granted to this node, if it was promoted.
    pub fn promotion(&self) -> Option<&PromotionGrant> {
        match &self.state {
            NodeState::Promoted { grant, .. } => Some(grant),
            _ => None,
        }
    }

    /// Whether the node was promoted before this start, and so runs as a server.
    pub fn serves(&self) -> bool {
        self.serves
    }

    /// Answers `Present`, the request for this node's identity and its view of its cluster. Does nothing if the node has no cluster.
    pub(super) fn present_member(&self) -> Vec<Effect> {
        let Some((role, known)) = self.bound() else { return Vec::new() };
        let standing = match role {
            Role::Server => NodeStanding::Server,
            Role::Client if self.promotion().is_some() => NodeStanding::Promoted,
            Role::Client => NodeStanding::Client,
        };
        // The ticket is a random value that keeps a membership change (`Order`) from being replayed. This logic must be deterministic, so
        // it leaves the ticket at 0 for the peer port to fill in.
        let response = NodeResponse::Present { who: self.me.clone(), standing, known: known.clone(), ticket: 0 };
        vec![Effect::Answer(response)]
    }

    /// Handles a promotion request from a server whose view of the cluster is `theirs`. Does nothing if this node has no cluster.
    pub(super) fn promote(&mut self, theirs: &ClusterView, promotion: &PromotionGrant) -> Vec<Effect> {
        let who = self.me.node;
        let Some((role, ours)) = self.bound() else { return Vec::new() };
        let before = self.promotion();
        let is_same_cluster = theirs.decision.cluster == ours.decision.cluster;

        // A repeated request: the promotion is already on disk.
        if is_same_cluster && before.is_some_and(|before| before.member == promotion.member) {
            return vec![Effect::Answer(NodeResponse::Promoted { who })];
        }

        // `since` is the Raft log index of a promotion.
        let is_outdated = before.is_some_and(|before| before.since >= promotion.since);
        if !is_same_cluster || role == Role::Server || is_outdated {
            // Refuse by answering `Bound`, with this node's own view.
            return vec![Effect::Answer(NodeResponse::Bound { who, known: ours.clone() })];
        }

        // Store the newer of the two views, but do not adopt a view without servers.
        let newer = if ours.as_of < theirs.as_of && !theirs.servers.is_empty() { theirs } else { ours };
        self.state = NodeState::Promoted { known: newer.clone(), grant: promotion.clone() };
        vec![Effect::Save(self.state.clone()), Effect::Answer(NodeResponse::Promoted { who })]
    }

    /// Records that this promoted node has become a voter, and so an ordinary server. Does nothing unless the node has restarted since its
    /// promotion.
    pub fn votes(&mut self) -> Vec<Effect> {
        let NodeState::Promoted { known, .. } = &self.state else { return Vec::new() };
        if !self.serves {
            return Vec::new();
        }
        self.state = NodeState::Bound { role: Role::Server, known: known.clone() };
        vec![Effect::Save(self.state.clone())]
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Decision, JoinList, NodeId, NodeRequest, Unbound, node_info};
    use super::*;

    fn known(cluster: u128, as_of: u64) -> ClusterView {
        ClusterView { decision: Decision { cluster, founders: vec![node_info(1)] }, servers: vec![node_info(1)], as_of }
    }

    fn begin(state: NodeState) -> PaxosNode {
        PaxosNode::new(node_info(4), JoinList::new(vec!["10.0.0.1:5707".into()], 1), state)
    }

    fn promote(cluster: u128, member: u64, since: u64) -> NodeRequest {
        NodeRequest::Promote { known: known(cluster, since), grant: PromotionGrant { member, cluster: 9, since } }
    }

    fn client() -> NodeState {
        NodeState::Bound { role: Role::Client, known: known(7, 1) }
    }

    fn saved(effects: &[Effect]) -> Option<&NodeState> {
        effects.iter().find_map(|effect| match effect {
            Effect::Save(state) => Some(state),
            _ => None,
        })
    }

    #[test]
    fn promoted_client_is_server_after_restart() {
        let mut node = begin(client());
        let effects = node.handle_request(&promote(7, 70, 5));
        // The promotion is saved before the response is sent.
        assert!(matches!(&effects[..], [Effect::Save(_), Effect::Answer(NodeResponse::Promoted { .. })]), "{effects:?}");
        assert!(node.bound().unwrap().0 == Role::Client && !node.serves() && node.bound().unwrap().1.as_of == 5);
        assert!(saved(&node.handle_request(&promote(7, 70, 6))).is_none());
        let state = node.state().clone();
        let mut node = begin(state.clone());
        assert!(node.bound().unwrap().0 == Role::Server && node.serves());
        assert_eq!(saved(&node.votes()), Some(&NodeState::Bound { role: Role::Server, known: known(7, 5) }));
        assert!(node.votes().is_empty());
        // A promoted node that was removed is a client again, and can be promoted again.
        let mut node = begin(state);
        assert_eq!(saved(&node.removed()), Some(&NodeState::Bound { role: Role::Client, known: known(7, 5) }));
        assert!(saved(&node.handle_request(&promote(7, 71, 8))).is_some());
        // A server that was removed cannot be promoted.
        let mut node = begin(NodeState::Bound { role: Role::Server, known: known(7, 5) });
        assert_eq!(saved(&node.removed()), Some(&NodeState::Removed { cluster: 7 }));
        assert!(saved(&node.handle_request(&promote(7, 72, 9))).is_none());
    }

    #[test]
    fn only_clients_of_the_cluster_are_promoted() {
        let unbound = NodeState::Unbound(Unbound::default());
        let server = NodeState::Bound { role: Role::Server, known: known(7, 1) };
        let promoted = NodeState::Promoted { known: known(7, 6), grant: PromotionGrant { member: 70, cluster: 9, since: 6 } };
        for (state, ask) in [
            (unbound, promote(7, 70, 5)),
            (server, promote(7, 70, 5)),
            (client(), promote(8, 70, 5)),
            // The node runs as another member, which has to be removed first.
            (promoted, promote(7, 71, 9)),
        ] {
            let mut node = begin(state.clone());
            let before = node.state().clone();
            let effects = node.handle_request(&ask);
            assert!(
                matches!(&effects[..], [Effect::Answer(NodeResponse::Bound { .. } | NodeResponse::Unbound { .. })]),
                "{state:?}: {effects:?}"
            );
            assert_eq!(*node.state(), before);
        }
        // Until the node's next start, an older promotion is ignored and a newer promotion takes effect.
        let mut node = begin(client());
        node.handle_request(&promote(7, 70, 5));
        assert!(saved(&node.handle_request(&promote(7, 69, 5))).is_none() && saved(&node.handle_request(&promote(7, 68, 4))).is_none());
        assert!(saved(&node.handle_request(&promote(7, 71, 6))).is_some());
        assert_eq!(node.promotion().unwrap().member, 71);
    }

    #[test]
    fn present_reports_standing() {
        let present = |mut node: PaxosNode| match &node.handle_request(&NodeRequest::Present { from: None })[..] {
            [Effect::Answer(NodeResponse::Present { who, standing, known, .. })] => Some((who.node, *standing, known.decision.cluster)),
            _ => None,
        };
        let promoted = || NodeState::Promoted { known: known(7, 6), grant: PromotionGrant { member: 70, cluster: 9, since: 6 } };
        let mut meanwhile = begin(client());
        meanwhile.handle_request(&promote(7, 70, 5));
        assert_eq!(present(begin(client())), Some((NodeId(4), NodeStanding::Client, 7)));
        assert_eq!(present(meanwhile), Some((NodeId(4), NodeStanding::Promoted, 7)));
        assert_eq!(present(begin(promoted())), Some((NodeId(4), NodeStanding::Server, 7)));
        assert_eq!(present(begin(NodeState::Removed { cluster: 7 })), None);
    }
}
