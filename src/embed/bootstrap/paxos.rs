//! The bootstrap consensus: single-decree Paxos among the nodes at the *entries* (addresses) of the JOIN list. Pure logic, without a clock,
//! a socket or a disk.
//!
//! [`PaxosNode`] is one node's part in the consensus: proposer, acceptor and learner in one. Its driver passes it events
//! ([`handle_request`], [`handle_response`], [`tick`]), and it returns [`Effect`]s, which the driver carries out in order. The contract:
//!
//! - Each effect starts only after the previous effect is complete. [`Effect::Save`] is complete when the state is on disk; later effects
//!   rely on this.
//! - A driver that cannot carry out a `Save` drops the effects after it, and discards this `PaxosNode`, whose state is ahead of the disk.
//! - Any other effect may fail. Messages may be lost, duplicated, delayed and reordered.
//!
//! A crash therefore amounts to truncating the list of effects at any point, and restarting from the last saved state. Production, the
//! exhaustive model and the simulation (`tests/embed/bootstrap.rs`) run this same code.
//!
//! # One decision
//! The value decided is a [`Decision`]: a cluster id, and the *founders*, which are the cluster's first servers. The acceptors are the
//! nodes that answer at the addresses of the JOIN list; any of them may propose. A node is *unbound* until it belongs to a cluster, and
//! *bound* from then on. A bound node answers every bootstrap request with its cluster, and takes no part in bootstrapping another cluster,
//! because joining takes precedence. An unbound node is *ready* if it has recently answered with the same JOIN list and number of servers.
//!
//! ```text
//! a: Prepare(ballot)          ->  b, c: Promise, with what each has accepted before
//! a: Accept(ballot, decision) ->  b, c: Accepted                  (decision: the one accepted under the highest ballot, or a's own)
//! a has a quorum: decided     ->  a is bound and notifies b and c, which become bound too; all now answer with the cluster
//! ```
//!
//! | file | |
//! |---|---|
//! | `types` | ballots, decisions, and the persistent state |
//! | `message` | requests and responses |
//! | `acceptor`, `proposer` | the two roles of Paxos |
//! | `join` | joining a cluster that exists |
//! | `open_list` | quorums when the entries are DNS records |
//! | `policy` | when a node may take part in a bootstrap, and which nodes it prefers as servers |
//! | `promotion` | promoting a client of the cluster to a server |
//!
//! [`handle_request`]: PaxosNode::handle_request
//! [`handle_response`]: PaxosNode::handle_response
//! [`tick`]: PaxosNode::tick

use std::collections::{BTreeMap, BTreeSet};

mod acceptor;
mod join;
mod message;
mod open_list;
mod policy;
mod promotion;
mod proposer;
mod types;

use self::join::KnownClusters;
pub use self::message::{NodeRequest, NodeResponse};
pub(crate) use self::open_list::OpenList;
use self::policy::BootstrapPolicy;
pub(crate) use self::policy::Mandate;
use self::proposer::ClusterProposal;
#[cfg(test)]
pub(crate) use self::types::node_info;
pub use self::types::{
    Ballot, ClusterView, Decision, EntryStatus, JOIN_MAX, JoinList, MembershipChange, NodeId, NodeInfo, NodeStanding, NodeState,
    PromotionGrant, Refusal, Role, Unbound, quorum,
};

/// Ticks (of about 100 ms) between `Hello` messages to every listed node. The unanswered messages of a proposal are resent at the same
/// interval.
pub const HELLO_TICKS: u64 = 2;

/// Ticks after which a node that does not answer no longer counts as ready.
pub const FRESH_TICKS: u64 = 15;

/// The [stretch](PaxosNode::stretch), by which timeouts are multiplied, is the list's length divided by this number, rounded up.
const ENTRIES_PER_STEP: usize = 8;

/// An action for the driver to execute. See the [module docs](self) for the contract.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Persist this state, replacing the previous one.
    Save(NodeState),
    /// Answer the request that is being handled.
    Answer(NodeResponse),
    /// Send a request to the entry of the list with this index.
    Ask { at: usize, ask: NodeRequest },
    /// The node belongs to a cluster from now on.
    Bound,
    /// A node of another cluster was found. Nothing is changed: an operator must investigate.
    Conflict { ours: u128, theirs: u128 },
}

/// The last response from an entry of the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct EntryAnswer {
    status: EntryStatus,
    /// The ticks at which the entry's current node first and last responded. A proposer uses `first` to prefer earlier nodes as founders.
    first: u64,
    last: u64,
}

/// One node's proposer, acceptor and learner in the bootstrap consensus. See the [module docs](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PaxosNode {
    me: NodeInfo,
    list: JoinList,
    state: NodeState,
    /// The entry of the list that points to this node. The node finds it by receiving its own response from there.
    own: Option<usize>,
    /// The further entries from which this node's own response came. Unless the list is open, the node must not propose if there are any.
    own_again: BTreeSet<usize>,
    /// Set if the list is *open*: its entries are DNS records, which change over time. See `open_list`.
    open: Option<OpenList>,
    /// The last response of each entry whose node has no cluster, by the entry's index in the list.
    entries: BTreeMap<usize, EntryAnswer>,
    /// The existing clusters that this node has learned of. While there are any, it takes no part in a bootstrap.
    clusters: KnownClusters,
    policy: BootstrapPolicy,
    proposal: Option<ClusterProposal>,
    failed_proposals: u32,
    /// The highest round seen in any ballot.
    round: u64,
    /// The number of ticks since the start.
    now: u64,
    /// The tick since which enough nodes have been ready to bootstrap.
    ready_since: Option<u64>,
    /// The tick before which this node does not propose.
    quiet_until: u64,
    /// Whether this node was already promoted when it started. A promotion takes effect only at the next start, so a promoted node runs as
    /// a server if this is set, and still as a client otherwise.
    serves: bool,
}

impl PaxosNode {
    /// Creates a node from the state on its disk. A new directory is [`NodeState::Unbound`] with neither promise nor decision.
    ///
    /// `list` is the configured JOIN list. If the node has accepted a decision under an earlier, different list, it keeps the earlier list
    /// until it is bound, because that decision may already have been chosen. [`list`](Self::list) returns the list in effect.
    pub fn new(me: NodeInfo, list: JoinList, state: NodeState) -> PaxosNode {
        let join = list.entries.clone();
        let mut list = list;
        let mut state = state;
        let serves = matches!(state, NodeState::Promoted { .. });

        if let NodeState::Unbound(unbound) = &mut state {
            match &unbound.accepted {
                Some((_, decision)) if unbound.list != list.id => {
                    let entries = unbound.entries.clone();
                    let servers = decision.founders.len();
                    list = JoinList { id: unbound.list, quorum: quorum(entries.len()), entries, servers };
                }
                _ => {
                    unbound.list = list.id;
                    unbound.entries = list.entries.clone();
                }
            }
        }

        let mut node = PaxosNode {
            me,
            list,
            state,
            own: None,
            own_again: BTreeSet::new(),
            open: None,
            entries: BTreeMap::new(),
            clusters: KnownClusters::default(),
            policy: BootstrapPolicy::default(),
            proposal: None,
            failed_proposals: 0,
            round: 0,
            now: 0,
            ready_since: None,
            quiet_until: 0,
            serves,
        };
        // Before this start, the node may have found several clusters. Reload that conflict, but only for the entries of `join`, the
        // configured list.
        node.restore_clusters(&join);
        node
    }

    /// This node.
    pub fn me(&self) -> &NodeInfo {
        &self.me
    }

    /// The list in effect.
    pub fn list(&self) -> &JoinList {
        &self.list
    }

    /// The state as it is on disk once the effects are carried out.
    pub fn state(&self) -> &NodeState {
        &self.state
    }

    /// The role and the cluster, once the node belongs to one.
    pub fn bound(&self) -> Option<(Role, &ClusterView)> {
        match &self.state {
            NodeState::Bound { role, known } => Some((*role, known)),
            NodeState::Promoted { known, .. } => Some((if self.serves { Role::Server } else { Role::Client }, known)),
            _ => None,
        }
    }

    /// The status of each entry of the list.
    pub fn standings(&self) -> Vec<EntryStatus> {
        // The first arm that fits wins: this node, a node that has a cluster, and then a recent answer of a node that has none.
        let status = |at| match (self.entries.get(&at), self.clusters.at(at)) {
            _ if self.own == Some(at) => EntryStatus::Own,
            (_, Some(cluster)) => EntryStatus::Member { cluster },
            (Some(entry), _) if self.is_fresh(entry) => entry.status.clone(),
            _ => EntryStatus::Silent,
        };
        (0..self.list.entries.len()).map(status).collect()
    }

    /// How many nodes must be ready before any node proposes: a quorum, or for an open list all entries except the *optional* ones, which
    /// are further addresses of a machine that answers at another entry. The result is never less than the number of servers.
    pub fn needed(&self) -> usize {
        let required = || (0..self.list.entries.len()).filter(|at| !self.is_optional(*at)).count();
        self.open.as_ref().map_or(self.list.quorum, |_| required()).max(self.list.servers)
    }

    /// Whether two entries of the list point to this node, which then must not propose. Always false for an open list, which allows that.
    pub fn is_twice(&self) -> bool {
        self.open.is_none() && !self.own_again.is_empty()
    }

    /// The fields that can affect which decision is made, by which the exhaustive model recognizes equivalent states. The omitted fields
    /// affect only when a step is tried, and the exhaustive model tries every step at all times.
    pub fn essence(&self) -> impl std::hash::Hash + '_ {
        (&self.me.node, &self.state, self.own, self.round, &self.proposal, self.serves, self.clusters.essence(), self.may_bootstrap())
    }

    /// The factor by which timeouts grow with the length of the list. At least 1.
    pub(crate) fn stretch(&self) -> u64 {
        self.list.entries.len().div_ceil(ENTRIES_PER_STEP).max(1) as u64
    }

    fn is_fresh(&self, entry: &EntryAnswer) -> bool {
        self.now.saturating_sub(entry.last) <= FRESH_TICKS * self.stretch()
    }

    fn unbound(&mut self) -> Option<&mut Unbound> {
        match &mut self.state {
            NodeState::Unbound(unbound) => Some(unbound),
            _ => None,
        }
    }

    /// The entries of the list except this node's own.
    fn others(&self) -> impl Iterator<Item = usize> + use<> {
        let own = self.own;
        (0..self.list.entries.len()).filter(move |at| Some(*at) != own)
    }

    /// Handles a response from the entry of the list with index `at`.
    pub fn handle_response(&mut self, at: usize, response: NodeResponse) -> Vec<Effect> {
        let mut effects = self.apply_response(at, response);
        // The response may have revealed or resolved a conflict between several clusters, which is kept on disk.
        effects.extend(self.save_clusters());
        effects
    }

    fn apply_response(&mut self, at: usize, response: NodeResponse) -> Vec<Effect> {
        if response.who() == self.me.node {
            // This node has reached itself, so the entry is one of its own addresses.
            // The first such entry becomes `own`.
            if *self.own.get_or_insert(at) != at {
                self.own_again.insert(at);
            }
            self.entries.remove(&at);
            let has_cluster = false;
            self.clusters.answered(at, self.now, has_cluster);
            return Vec::new();
        }

        // Record that the entry has answered. `Unbound` and `Removed` show that its node has no cluster, so forget any cluster that it has
        // reported before. The cluster in a `Bound` response is recorded below.
        let has_no_cluster = matches!(response, NodeResponse::Unbound { .. } | NodeResponse::Removed { .. });
        self.clusters.answered(at, self.now, !has_no_cluster);

        match response {
            NodeResponse::Bound { known, .. } => return self.discovered_cluster(at, known),
            NodeResponse::Unbound { who, list, listed, servers } => {
                let status = if list == self.list.id {
                    EntryStatus::Ready(who)
                } else if JoinList::new(self.list.entries.clone(), servers).id == list {
                    // This node's entries yield the same id with the other node's number of servers, so only that number differs.
                    EntryStatus::OtherServers { name: who.name, servers }
                } else {
                    EntryStatus::OtherList { name: who.name, listed, servers }
                };
                self.note(at, status);
            }
            NodeResponse::Removed { .. } => self.note(at, EntryStatus::Removed),
            NodeResponse::Refused { ballot, promised, .. } => self.refused(ballot, promised),
            NodeResponse::Promise { who, ballot, accepted } => return self.promised(at, who, ballot, accepted),
            NodeResponse::Accepted { who, ballot } => return self.accepted(at, who, ballot),
            // Bootstrap never sends the requests that produce these responses.
            NodeResponse::Present { .. } | NodeResponse::Promoted { .. } | NodeResponse::Ordered { .. } => {}
        }
        Vec::new()
    }

    /// Records the status of an entry. If a ready node is already recorded at another entry, this entry becomes `Twice`, so that the node
    /// counts once.
    fn note(&mut self, at: usize, status: EntryStatus) {
        let node = |status: &EntryStatus| match status {
            EntryStatus::Ready(who) => Some(who.node),
            _ => None,
        };
        let ready = node(&status);
        let is_twice = ready.is_some() && self.entries.iter().any(|(&other, entry)| other != at && node(&entry.status) == ready);
        let status = if is_twice { EntryStatus::Twice } else { status };

        // `first` starts over when the ready node at the entry changes.
        let first = match self.entries.get(&at) {
            Some(entry) if node(&entry.status) == node(&status) => entry.first,
            _ => self.now,
        };
        self.entries.insert(at, EntryAnswer { status, first, last: self.now });
    }

    /// Advances the time by one tick, about 100 ms.
    pub fn tick(&mut self) -> Vec<Effect> {
        self.now += 1;
        if !matches!(self.state, NodeState::Unbound(_)) {
            return Vec::new();
        }

        let mut effects = Vec::new();
        // The remainder is 1 so that the first tick already greets.
        if self.now % HELLO_TICKS == 1 {
            effects.extend(self.others().map(|at| Effect::Ask { at, ask: NodeRequest::Hello }));
            effects.extend(self.unanswered());
        }

        if self.may_bootstrap() {
            effects.extend(self.tick_proposer());
        } else {
            // Usually a cluster is known, and joining takes precedence. Join only once all entries have answered or timed out, because one
            // of them may belong to a second cluster. If instead the policy rules out a bootstrap, `join_only_cluster` finds nothing to
            // join.
            self.ready_since = None;
            if self.have_all_answered() {
                effects.extend(self.join_only_cluster());
            }
        }
        effects
    }

    /// Handles a view of a cluster (its decision and its current servers) from one of its nodes. An unbound node joins that cluster. A
    /// removed node ignores the view. A bound node reports a conflict if the view is of another cluster. It stores a view of its own
    /// cluster if that view lists any servers, and has a higher log index (`as_of`) than the stored one.
    pub fn learn(&mut self, known: ClusterView) -> Vec<Effect> {
        match &mut self.state {
            NodeState::Unbound(_) => self.bind(known),
            NodeState::Removed { .. } => Vec::new(),
            NodeState::Bound { known: ours, .. } | NodeState::Promoted { known: ours, .. } => {
                if ours.decision.cluster != known.decision.cluster {
                    vec![Effect::Conflict { ours: ours.decision.cluster, theirs: known.decision.cluster }]
                } else if ours.as_of < known.as_of && !known.servers.is_empty() {
                    *ours = known;
                    vec![Effect::Save(self.state.clone())]
                } else {
                    Vec::new()
                }
            }
        }
    }

    fn bind(&mut self, known: ClusterView) -> Vec<Effect> {
        let has_me = |nodes: &[NodeInfo]| nodes.iter().any(|one| one.node == self.me.node);
        // A founder that was replaced while it was down does not come back as a server.
        let role = if has_me(&known.decision.founders) && has_me(&known.servers) { Role::Server } else { Role::Client };
        self.state = NodeState::Bound { role, known };
        self.proposal = None;
        self.clusters = KnownClusters::default();
        vec![Effect::Save(self.state.clone()), Effect::Bound]
    }

    /// Makes a server a client of its cluster, after its member was removed.
    pub fn demote(&mut self) -> Vec<Effect> {
        let Some((Role::Server, known)) = self.bound() else { return Vec::new() };
        self.state = NodeState::Bound { role: Role::Client, known: known.clone() };
        self.serves = false;
        vec![Effect::Save(self.state.clone())]
    }

    /// Handles an operator's removal of this node, whether it is a server or a client. A promoted node, which does not vote yet, only
    /// becomes a client again; a second call removes that client.
    pub fn removed(&mut self) -> Vec<Effect> {
        self.serves = false;
        self.state = match &self.state {
            NodeState::Bound { known, .. } => NodeState::Removed { cluster: known.decision.cluster },
            NodeState::Promoted { known, .. } => NodeState::Bound { role: Role::Client, known: known.clone() },
            _ => return Vec::new(),
        };
        vec![Effect::Save(self.state.clone())]
    }
}
