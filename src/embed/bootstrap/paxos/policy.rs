//! Restrictions on a node's part in a bootstrap, and the choice of the founders (the cluster's first servers).
//!
//! An *entry* is an address in the JOIN list, and `at` is the index of an entry. `PaxosNode::clusters` holds the existing clusters that
//! this node has heard of, and `PaxosNode::own` is the entry that points to this node, once the node has found it.
//!
//! To a proposer, a node that may not take part looks like a node whose messages are lost. So no restriction affects safety.

use std::collections::BTreeMap;

use super::open_list::reindex;
use super::{Ballot, Decision, NodeId, NodeInfo, PaxosNode};
use crate::embed::placement::Placement;

/// The proposals that a node may make and support, given the backups that the nodes see.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Mandate {
    /// No backup restricts the bootstrap.
    #[default]
    Any,
    /// No proposal. The node waits: for the backup store, or until it has prepared the data of the cluster that it is to restore.
    None,
    /// Only the proposals of the given node, the *builder*: another node, which restores the cluster.
    Support(NodeId),
    /// Only this node's own proposal of the cluster that it has restored from a backup.
    Propose(Decision),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct BootstrapPolicy {
    pub mandate: Mandate,
    /// The tick before which the node only listens for an existing cluster.
    listens_until: u64,
    /// Whether the node may only join a cluster, and never bootstrap one.
    is_forbidden: bool,
    /// The only cluster that the node may join.
    only: Option<u128>,
    /// The entries whose nodes belong to a read-only cluster, each with that cluster's id. Such a cluster has stopped taking writes because
    /// it has discovered an older cluster.
    read_only: BTreeMap<usize, u128>,
    /// The placement (zone, eligibility and priority) of the node at each entry of the list.
    placements: BTreeMap<usize, Placement>,
}

impl BootstrapPolicy {
    /// Follows a change of the list. `moved` gives the new index of an entry for its old index, or `None` if the entry is gone.
    pub fn reindex(&mut self, moved: &impl Fn(usize) -> Option<usize>) {
        reindex(&mut self.read_only, moved);
        reindex(&mut self.placements, moved);
    }
}

impl PaxosNode {
    /// Keeps the node from proposing, promising and accepting for a number of ticks, so that an existing cluster has time to announce
    /// itself.
    pub fn listen_for(&mut self, ticks: u64) {
        self.policy.listens_until = self.now.saturating_add(ticks);
    }

    /// Forbids bootstrapping, so that the node can only join a cluster. If `only` is set, the node may join only that cluster.
    pub fn forbid_bootstrap(&mut self, only: Option<u128>) {
        self.policy.is_forbidden = true;
        self.policy.only = only;
    }

    pub(crate) fn is_forbidden(&self) -> bool {
        self.policy.is_forbidden
    }

    pub(crate) fn is_listening(&self) -> bool {
        self.now < self.policy.listens_until
    }

    /// Whether this node may take part in a bootstrap now. The [`Mandate`] may still restrict it.
    pub(super) fn may_bootstrap(&self) -> bool {
        self.clusters.is_empty() && !self.is_forbidden() && !self.is_listening() && self.read_only_cluster().is_none()
    }

    /// Whether this node is allowed to bootstrap, and knows of no cluster to join. Unlike `may_bootstrap`, this also holds while the node
    /// is still listening, or waits because a cluster is read-only.
    pub(crate) fn expects_bootstrap(&self) -> bool {
        self.clusters.is_empty() && !self.is_forbidden()
    }

    /// Whether this node can propose a cluster with itself as the only server. It must have found its own entry, be eligible, and not be
    /// barred from proposing because two entries point to it (`is_twice`).
    pub(crate) fn may_be_sole_founder(&self) -> bool {
        self.own.is_some_and(|own| self.is_eligible(own)) && !self.is_twice()
    }

    /// Sets the mandate. If the mandate has changed, a proposal in flight is abandoned.
    pub(crate) fn set_mandate(&mut self, mandate: Mandate) {
        if self.policy.mandate != mandate {
            self.policy.mandate = mandate;
            self.proposal = None;
        }
    }

    pub(super) fn may_propose(&self) -> bool {
        self.may_bootstrap() && matches!(self.policy.mandate, Mandate::Any | Mandate::Propose(_))
    }

    /// Whether this node may promise and accept in a ballot. Refusing only to accept would not be enough: with the promises, a proposer
    /// that ignores the backups could reach phase 2 and accept its own empty cluster, which every later proposer would have to adopt.
    pub(super) fn may_support(&self, ballot: Ballot) -> bool {
        self.may_bootstrap()
            && match &self.policy.mandate {
                Mandate::Any => true,
                Mandate::Support(builder) => ballot.by == *builder,
                // A node may be listed at several of its addresses, and so receive its own requests.
                Mandate::Propose(_) => ballot.by == self.me.node,
                Mandate::None => false,
            }
    }

    /// Whether this node may join `cluster`. It may not if it is restricted to another cluster, or knows that `cluster` is read-only.
    pub(super) fn may_join(&self, cluster: u128) -> bool {
        self.policy.only.is_none_or(|only| only == cluster) && !self.policy.read_only.values().any(|other| *other == cluster)
    }

    /// Records whether the cluster at an entry is read-only because it has discovered an older cluster. If so, this node waits for the
    /// older cluster.
    pub(crate) fn set_read_only(&mut self, at: usize, cluster: u128, is_read_only: bool) {
        self.policy.read_only.remove(&at);
        if is_read_only {
            self.policy.read_only.insert(at, cluster);
            self.clusters.forget(cluster);
        }
    }

    pub(crate) fn read_only_cluster(&self) -> Option<u128> {
        self.policy.read_only.values().next().copied()
    }

    /// Records the placement that the node at an entry has reported.
    pub(crate) fn set_placement(&mut self, at: usize, placement: Placement) {
        self.policy.placements.insert(at, placement);
    }

    /// Whether the node at an entry may become a server. True if the node has reported no placement.
    pub(crate) fn is_eligible(&self, at: usize) -> bool {
        self.policy.placements.get(&at).is_none_or(|placement| placement.is_eligible)
    }

    /// Picks the founders from the nodes at these entries, spread over zones. Earlier candidates win ties. `None` if too few are eligible.
    pub(super) fn pick_founders(&self, mut candidates: Vec<(usize, &NodeInfo)>) -> Option<Vec<NodeInfo>> {
        let placement = |at: usize| self.policy.placements.get(&at).cloned().unwrap_or_default();
        candidates.retain(|(at, _)| self.is_eligible(*at));

        let mut founders = Vec::new();
        let mut placements = Vec::new();
        while founders.len() < self.servers() {
            // The lowest rank goes to the node whose zone has the fewest founders so far, and then to the highest priority.
            let (at, who) = *candidates.iter().min_by_key(|(at, _)| placement(*at).rank(&placements))?;
            // Drop the chosen node under all its entries, and any other node with its address: the two cannot both be servers.
            candidates.retain(|(_, other)| other.peer_url != who.peer_url && other.node != who.node);
            founders.push(who.clone());
            placements.push(placement(at));
        }

        founders.sort();
        Some(founders)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{ClusterView, Effect, JoinList, NodeRequest, NodeResponse, NodeState, Unbound, node_info};
    use super::*;

    #[test]
    fn announced_older_cluster_is_preferred_to_a_read_only_one() {
        let view =
            |cluster| ClusterView { decision: Decision { cluster, founders: vec![node_info(1)] }, servers: vec![node_info(1)], as_of: 0 };
        let joined = |is_read_only| {
            let list = JoinList::new(vec!["a:1".into(), "b:1".into()], 1);
            let mut paxos = PaxosNode::new(node_info(0), list, NodeState::Unbound(Unbound::default()));
            paxos.announced(view(7));
            paxos.set_read_only(1, 8, is_read_only);
            paxos.handle_response(1, NodeResponse::Bound { who: NodeId(1), known: view(8) });
            paxos.join_only_cluster();
            paxos.bound().map(|(_, known)| known.decision.cluster)
        };
        assert_eq!((joined(false), joined(true)), (Some(8), Some(7)));
    }

    #[test]
    fn only_the_builder_gets_a_promise() {
        let list = JoinList::new(vec!["a:1".into(), "b:1".into(), "c:1".into()], 3);
        let promises = |mandate: Mandate| {
            let mut paxos = PaxosNode::new(node_info(0), list.clone(), NodeState::Unbound(Unbound::default()));
            paxos.set_mandate(mandate);
            [1, 2].map(|by| {
                let effects = paxos.handle_request(&NodeRequest::Prepare { list: list.id, ballot: Ballot { round: 1, by: NodeId(by) } });
                matches!(effects.last(), Some(Effect::Answer(NodeResponse::Promise { .. })))
            })
        };
        assert_eq!(promises(Mandate::Any), [true, true]);
        assert_eq!(promises(Mandate::Support(NodeId(2))), [false, true]);
        assert_eq!(promises(Mandate::None), [false, false]);
    }

    #[test]
    fn founders_are_eligible_and_spread_over_zones() {
        let nodes: Vec<NodeInfo> = (0..6).map(node_info).collect();
        let founders = |zones: &str| {
            let list = JoinList::new(nodes.iter().map(|node| node.peer_url.clone()).collect(), 3);
            let mut paxos = PaxosNode::new(node_info(0), list, NodeState::Unbound(Unbound::default()));
            for (at, zone) in zones.chars().enumerate() {
                paxos.set_placement(at, Placement { zone: zone.into(), is_eligible: zone != '-', ..Placement::default() });
            }
            let founders = paxos.pick_founders(nodes.iter().enumerate().collect())?;
            Some(founders.iter().map(|founder| founder.node.0).collect::<Vec<_>>())
        };
        assert_eq!(founders(""), Some(vec![0, 1, 2]));
        assert_eq!(founders("aabbcc"), Some(vec![0, 2, 4]));
        assert_eq!(founders("-aaaab"), Some(vec![1, 2, 5]));
        assert_eq!(founders("--a-b-"), None);
    }
}
