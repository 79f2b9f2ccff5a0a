//! Joining: how an *unbound* node (one without a cluster) chooses among existing clusters.
//!
//! An *entry* is an address in the JOIN list, and a *listed* node is the node at an entry. The unbound node learns of a cluster in two
//! ways: a listed node responds with its cluster, or any node *announces* its cluster by polling the unbound node. The example shows the
//! responses of the listed nodes a, b and c, with cluster ids in hexadecimal. Its second and third lines are alternatives:
//!
//! ```text
//! a: "I belong to 7f.."                             recorded, but not joined yet: the others get JOIN_TICKS to respond
//! b: "I belong to 7f..", c is silent                joined, as soon as all have responded or that time has passed
//! b: "I belong to 30.."                             two clusters: neither is joined, even after a restart, until an operator intervenes
//! ```
//!
//! # Invariants
//! - Joining takes precedence over bootstrapping: a node that knows of a cluster does not propose, promise or accept. To proposers this is
//!   indistinguishable from lost messages, so it does not affect safety.
//! - The node never chooses between two clusters, even if one of them stops responding, because the choice would be arbitrary. Only the
//!   last response of each entry counts. So the conflict ends when the conflicting node is wiped, joins the other cluster, or is removed
//!   from JOIN.
//! - A conflict between clusters is persisted, so that the next start does not choose arbitrarily either. A single discovered cluster is
//!   not persisted, because it will either respond again or cannot be joined anyway.
//! - After a restore, the clients of the lost cluster still announce it. So the node joins an announced cluster only if no listed node
//!   belongs to a cluster.
//! - A cluster is ignored if the node's [policy](super::policy) excludes it: the node awaits one particular cluster, or the cluster has
//!   reported that it is read-only because it has met an older one.
//! - A node that has accepted a decision as a Paxos acceptor, and then learns of the cluster of that decision, joins it immediately.

use std::collections::BTreeMap;

use super::open_list::reindex;
use super::{ClusterView, Effect, FRESH_TICKS, NodeState, PaxosNode};

/// Ticks that the other entries get to answer after one entry has reported a cluster. This is longer than the timeout of a request over an
/// open connection. This node stops waiting for entries that it cannot connect to in that time.
pub const JOIN_TICKS: u64 = 2 * FRESH_TICKS;

/// Maximum announced clusters that are remembered. Further clusters are ignored, because two are enough to keep the node from joining.
const ANNOUNCED_MAX: usize = 4;

/// The clusters that nodes at the entries of the list belong to, and the clusters that have announced themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct KnownClusters {
    /// The cluster, and that cluster's servers, with which each entry last responded. Here and below, an entry is identified by its index
    /// in the list.
    by_entry: BTreeMap<usize, ClusterView>,
    /// The conflicting clusters that were stored before this start, keyed by entry. An entry is removed once it answers again.
    stored: BTreeMap<usize, u128>,
    /// The newest view of each announced cluster, by cluster id.
    announced: BTreeMap<u128, ClusterView>,
    /// The tick at which the wait for the other entries began: the first report of a cluster by a listed node or, until then, the first
    /// announcement.
    since: u64,
    /// The tick at which each entry last responded.
    answered: BTreeMap<usize, u64>,
}

impl KnownClusters {
    pub fn is_empty(&self) -> bool {
        self.by_entry.is_empty() && self.stored.is_empty() && self.announced.is_empty()
    }

    /// The fields that can affect which cluster is joined. The exhaustive model check compares them to recognize equivalent states.
    pub fn essence(&self) -> impl std::hash::Hash + '_ {
        (&self.by_entry, &self.stored, &self.announced)
    }

    /// The cluster that the node at an entry belongs to.
    pub fn at(&self, entry: usize) -> Option<u128> {
        self.by_entry.get(&entry).map(|known| known.decision.cluster).or_else(|| self.stored.get(&entry).copied())
    }

    /// Follows a change of the list. `moved` gives the new index of an entry, or `None` if the entry is gone.
    pub fn reindex(&mut self, moved: &impl Fn(usize) -> Option<usize>) {
        reindex(&mut self.by_entry, moved);
        reindex(&mut self.stored, moved);
        reindex(&mut self.answered, moved);
    }

    /// Drops the responses and announcements that name this cluster. A stored conflict remains.
    pub fn forget(&mut self, cluster: u128) {
        self.by_entry.retain(|_, known| known.decision.cluster != cluster);
        self.announced.remove(&cluster);
    }

    /// Records that an entry has responded, and whether its node belongs to a cluster. [`PaxosNode::discovered_cluster`] records which
    /// cluster that is.
    pub fn answered(&mut self, entry: usize, now: u64, belongs: bool) {
        self.answered.insert(entry, now);
        self.stored.remove(&entry);
        if !belongs {
            self.by_entry.remove(&entry);
        }
    }
}

impl PaxosNode {
    /// The known clusters, each with the entries of the list whose nodes belong to it. Empty once this node is bound.
    pub fn clusters(&self) -> BTreeMap<u128, Vec<usize>> {
        let mut clusters: BTreeMap<u128, Vec<usize>> = BTreeMap::new();
        let by_entry = self.clusters.by_entry.iter().map(|(entry, known)| (*entry, known.decision.cluster));
        for (entry, cluster) in by_entry.chain(self.clusters.stored.iter().map(|(entry, cluster)| (*entry, *cluster))) {
            clusters.entry(cluster).or_default().push(entry);
        }
        // Announced clusters count only if no listed node belongs to a cluster; see the module's invariants.
        if clusters.is_empty() {
            clusters.extend(self.clusters.announced.keys().map(|cluster| (*cluster, Vec::new())));
        }
        clusters
    }

    /// Loads conflicting clusters from the disk when the node starts. Removing an entry from JOIN resolves its conflict.
    pub(super) fn restore_clusters(&mut self, join: &[String]) {
        let NodeState::Unbound(unbound) = &mut self.state else { return };
        // `met` is the stored conflict: the cluster that each entry has reported.
        unbound.met.retain(|entry, _| join.contains(entry));
        let entries = self.list.entries.iter().enumerate();
        self.clusters.stored = entries.filter_map(|(at, entry)| Some((at, *unbound.met.get(entry)?))).collect();
        if self.clusters().len() < 2 {
            self.clusters.stored.clear();
        }
    }

    /// Saves the conflicting clusters, or the resolution of the conflict, unless the disk is already up to date.
    pub(super) fn save_clusters(&mut self) -> Option<Effect> {
        // With fewer than two clusters there is no conflict, and nothing is kept on disk.
        if self.clusters().len() < 2 {
            self.clusters.stored.clear();
        }

        let mut met = BTreeMap::new();
        if self.clusters().len() > 1 {
            met.extend(self.list.entries.iter().enumerate().filter_map(|(at, entry)| Some((entry.clone(), self.clusters.at(at)?))));
        }

        let unbound = self.unbound()?;
        if unbound.met == met {
            return None;
        }
        unbound.met = met;
        Some(Effect::Save(self.state.clone()))
    }

    /// Whether an entry of the list points to this node. The node finds that entry, `own`, by receiving its own response from there.
    /// Without such a response, the result is `None` (not known yet) for the first [`FRESH_TICKS`] ticks, and `Some(false)` afterwards.
    pub fn is_listed(&self) -> Option<bool> {
        if self.own.is_some() { Some(true) } else { (self.now > FRESH_TICKS).then_some(false) }
    }

    /// Handles a response saying that the node at an entry belongs to a cluster.
    pub(super) fn discovered_cluster(&mut self, entry: usize, known: ClusterView) -> Vec<Effect> {
        // A node that already has a cluster only updates its view, or reports that the response names another cluster.
        let NodeState::Unbound(unbound) = &self.state else { return self.learn(known) };
        if !self.may_join(known.decision.cluster) {
            return Vec::new();
        }
        if unbound.has_accepted(&known.decision) {
            return self.bind(known);
        }

        // The first report by a listed node starts the wait for the other entries, even if an announcement has started it before.
        if self.clusters.by_entry.is_empty() {
            self.clusters.since = self.now;
        }
        self.clusters.by_entry.insert(entry, known);
        // Joining takes precedence, so give up any proposal in flight.
        self.proposal = None;
        Vec::new()
    }

    /// Handles the announcement of a cluster by one of its nodes.
    pub fn announced(&mut self, known: ClusterView) -> Vec<Effect> {
        let cluster = known.decision.cluster;
        let NodeState::Unbound(unbound) = &self.state else { return Vec::new() };
        if !self.may_join(cluster) {
            return Vec::new();
        }
        if unbound.has_accepted(&known.decision) {
            return self.bind(known);
        }

        // An announcement starts the wait only if no cluster is known yet.
        if self.clusters.is_empty() {
            self.clusters.since = self.now;
        }
        let announced = &mut self.clusters.announced;
        let should_store = match announced.get(&cluster) {
            Some(before) => before.as_of < known.as_of,
            None => announced.len() < ANNOUNCED_MAX,
        };
        if should_store {
            announced.insert(cluster, known);
        }
        self.proposal = None;
        Vec::new()
    }

    /// Whether all other entries have answered since the first cluster was discovered, or have timed out. An *optional* entry need not
    /// answer: it is a further address of a machine that answers at another entry.
    pub(super) fn have_all_answered(&self) -> bool {
        let since = self.clusters.since;
        let has_answered = |entry: usize| self.clusters.answered.get(&entry).is_some_and(|at| *at >= since);
        self.now.saturating_sub(since) > JOIN_TICKS || self.others().all(|entry| has_answered(entry) || self.is_optional(entry))
    }

    /// Joins the discovered cluster, if there is only one. [`tick`](Self::tick) calls this when the other entries have answered, or have
    /// timed out.
    pub fn join_only_cluster(&mut self) -> Vec<Effect> {
        let clusters = self.clusters();
        if clusters.len() > 1 {
            return Vec::new();
        }

        let views = self.clusters.by_entry.values().chain(self.clusters.announced.values());
        let newest = views.filter(|known| clusters.contains_key(&known.decision.cluster)).max_by_key(|known| known.as_of).cloned();
        newest.map_or_else(Vec::new, |newest| self.bind(newest))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Ballot, Decision, EntryStatus, JoinList, NodeId, NodeRequest, NodeResponse, Role, Unbound, node_info};
    use super::*;

    fn list() -> JoinList {
        JoinList::new((0..4).map(|at| format!("n{at}:5707")).collect(), 1)
    }

    /// Node 3, the last of four entries.
    fn wiped() -> PaxosNode {
        begun(NodeState::Unbound(Unbound::default()), list())
    }

    /// The same node, with the given state on disk.
    fn begun(state: NodeState, list: JoinList) -> PaxosNode {
        let own = list.entries.iter().position(|entry| entry == "n3:5707");
        let mut node = PaxosNode::new(node_info(3), list, state);
        if let Some(own) = own {
            node.handle_response(own, unbound(3));
        }
        node
    }

    fn saved(effects: &[Effect]) -> Option<&NodeState> {
        effects.iter().rev().find_map(|effect| if let Effect::Save(state) = effect { Some(state) } else { None })
    }

    fn unbound(node: u128) -> NodeResponse {
        NodeResponse::Unbound { who: node_info(node), list: list().id, listed: 4, servers: 1 }
    }

    fn of(node: u128, cluster: u128, as_of: u64) -> NodeResponse {
        let decision = Decision { cluster, founders: vec![node_info(9)] };
        NodeResponse::Bound { who: NodeId(node), known: ClusterView { decision, servers: vec![node_info(9)], as_of } }
    }

    fn cluster(node: &PaxosNode) -> Option<(Role, u128, u64)> {
        node.bound().map(|(role, known)| (role, known.decision.cluster, known.as_of))
    }

    #[test]
    fn joins_single_cluster_once_all_respond() {
        let mut node = wiped();
        assert!(node.handle_response(0, of(0, 7, 4)).is_empty() && node.standings()[0] == EntryStatus::Member { cluster: 7 });
        node.handle_response(1, of(1, 7, 5));
        node.tick();
        assert_eq!(cluster(&node), None, "one entry has not responded");
        node.handle_response(2, unbound(2));
        let effects = node.tick();
        assert!(matches!(effects[..], [.., Effect::Save(_), Effect::Bound]), "{effects:?}");
        assert_eq!(cluster(&node), Some((Role::Client, 7, 5)), "the newest view wins");
        // The wait for a silent node times out.
        let mut node = wiped();
        node.handle_response(0, of(0, 7, 4));
        for _ in 0..=JOIN_TICKS {
            assert_eq!(cluster(&node), None);
            node.tick();
        }
        assert_eq!(cluster(&node), Some((Role::Client, 7, 4)));
    }

    #[test]
    fn joins_neither_of_two_clusters() {
        let mut node = wiped();
        node.handle_response(0, of(0, 7, 4));
        node.handle_response(1, of(1, 8, 9));
        node.handle_response(2, of(2, 7, 4));
        // One of the clusters falls silent.
        for _ in 0..JOIN_TICKS * 10 {
            node.handle_response(0, of(0, 7, 4));
            let asks_hello_alone = |effect: &Effect| matches!(effect, Effect::Ask { ask: NodeRequest::Hello, .. });
            assert!(node.tick().iter().all(asks_hello_alone));
        }
        assert_eq!((cluster(&node), node.clusters()), (None, BTreeMap::from([(7, vec![0, 2]), (8, vec![1])])));
        // The node does not help to bootstrap a third cluster either.
        let ballot = Ballot { round: 9, by: NodeId(1) };
        let decision = Decision { cluster: 9, founders: vec![node_info(1)] };
        let before = node.clone();
        for ask in [
            NodeRequest::Prepare { list: list().id, ballot },
            NodeRequest::Accept { list: list().id, ballot, decision: decision.clone() },
            NodeRequest::Decided { decision },
        ] {
            assert!(matches!(node.handle_request(&ask)[..], [Effect::Answer(NodeResponse::Unbound { .. })]), "{ask:?}");
            assert!(node == before);
        }
        // The disk of the second cluster's node is wiped, which resolves the conflict.
        node.handle_response(1, unbound(11));
        node.tick();
        assert_eq!(cluster(&node), Some((Role::Client, 7, 4)));
    }

    /// A restarted node does not choose a cluster either, even while the other cluster is silent.
    #[test]
    fn conflicting_clusters_are_remembered() {
        let mut node = wiped();
        assert!(node.handle_response(0, of(0, 7, 4)).is_empty(), "a single cluster is not saved");
        let met = node.handle_response(1, of(1, 8, 9));
        let met = saved(&met).unwrap().clone();
        assert!(
            node.handle_response(2, of(2, 7, 4)).len() == 1 && node.handle_response(1, of(1, 8, 10)).is_empty(),
            "only changes are saved"
        );

        let mut node = begun(met.clone(), list());
        assert_eq!(node.clusters(), BTreeMap::from([(7, vec![0]), (8, vec![1])]));
        let ballot = Ballot { round: 9, by: NodeId(1) };
        assert!(matches!(
            node.handle_request(&NodeRequest::Prepare { list: list().id, ballot })[..],
            [Effect::Answer(NodeResponse::Unbound { .. })]
        ));
        for _ in 0..JOIN_TICKS * 10 {
            node.handle_response(0, of(0, 7, 4));
            node.handle_response(2, unbound(2));
            node.tick();
        }
        assert_eq!((cluster(&node), node.standings()[1].clone()), (None, EntryStatus::Member { cluster: 8 }));
        // The silent node is back without its data.
        let effects = node.handle_response(1, unbound(11));
        assert!(matches!(saved(&effects), Some(NodeState::Unbound(Unbound { met, .. })) if met.is_empty()));
        node.tick();
        assert_eq!(cluster(&node), Some((Role::Client, 7, 4)));

        // Alternatively, the silent node's entry is removed from JOIN, which also reorders the other entries.
        let shorter = JoinList::new(["n3", "n2", "n0"].map(|name| format!("{name}:5707")).to_vec(), 1);
        let mut node = begun(met.clone(), shorter.clone());
        assert!(node.clusters().is_empty());
        node.handle_response(1, unbound(2));
        node.handle_response(2, of(0, 7, 4));
        node.tick();
        assert_eq!(cluster(&node), Some((Role::Client, 7, 4)));

        // An acceptor keeps its list, but JOIN still resolves the conflict.
        let NodeState::Unbound(mut accepted) = met else { panic!("it belongs to no cluster") };
        accepted.accepted = Some((ballot, Decision { cluster: 9, founders: vec![node_info(1)] }));
        let node = begun(NodeState::Unbound(accepted.clone()), list());
        assert_eq!(node.clusters().len(), 2);
        let node = begun(NodeState::Unbound(accepted), shorter);
        assert!(node.clusters().is_empty() && node.list().entries.len() == 4);
    }

    /// A node joins at once when the decision that it accepted is chosen, even if it knows of other clusters.
    #[test]
    fn acceptor_joins_its_decision_immediately() {
        let mut node = wiped();
        let ballot = Ballot { round: 9, by: NodeId(1) };
        let decision = Decision { cluster: 7, founders: vec![node_info(3)] };
        node.handle_request(&NodeRequest::Accept { list: list().id, ballot, decision: decision.clone() });
        node.handle_response(0, of(0, 8, 1));
        let known = ClusterView { servers: decision.founders.clone(), decision, as_of: 0 };
        let effects = node.handle_response(1, NodeResponse::Bound { who: NodeId(1), known });
        assert!(matches!(effects[..], [Effect::Save(_), Effect::Bound]), "{effects:?}");
        assert_eq!(cluster(&node), Some((Role::Server, 7, 0)));
        // The node also joins when the proposer announces the decision. A different decision is ignored.
        let mut node = wiped();
        let decision = Decision { cluster: 7, founders: vec![node_info(3)] };
        node.handle_request(&NodeRequest::Accept { list: list().id, ballot, decision: decision.clone() });
        node.handle_response(0, of(0, 8, 1));
        let other = Decision { cluster: 6, ..decision.clone() };
        assert!(matches!(
            node.handle_request(&NodeRequest::Decided { decision: other })[..],
            [Effect::Answer(NodeResponse::Unbound { .. })]
        ));
        let effects = node.handle_request(&NodeRequest::Decided { decision });
        assert!(matches!(effects[..], [Effect::Save(_), Effect::Bound, Effect::Answer(NodeResponse::Bound { .. })]), "{effects:?}");
        assert_eq!(cluster(&node), Some((Role::Server, 7, 0)));
    }

    #[test]
    fn reports_how_lists_differ() {
        let mut node = wiped();
        let elsewhere =
            |list: JoinList| NodeResponse::Unbound { who: node_info(1), list: list.id, listed: list.entries.len(), servers: list.servers };
        node.handle_response(0, elsewhere(JoinList::new(list().entries, 3)));
        node.handle_response(1, elsewhere(JoinList::new((0..4).map(|at| format!("m{at}:5707")).collect(), 1)));
        let name = "n1".to_owned();
        assert_eq!(node.standings()[0], EntryStatus::OtherServers { name: name.clone(), servers: 3 });
        assert_eq!(node.standings()[1], EntryStatus::OtherList { name, listed: 4, servers: 1 });
        assert_eq!(node.is_listed(), Some(true));
        let mut node = PaxosNode::new(node_info(5), list(), NodeState::Unbound(Unbound::default()));
        assert_eq!(node.is_listed(), None);
        for _ in 0..=FRESH_TICKS {
            node.tick();
        }
        assert_eq!(node.is_listed(), Some(false));
    }
}
