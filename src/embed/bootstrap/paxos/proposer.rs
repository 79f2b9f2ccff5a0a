//! The proposer: proposes a cluster once enough listed nodes are ready, and drives the proposal to its decision.
//!
//! *The list* is the JOIN list, and an *entry* is one of its addresses, identified by its index `at`. A node is *ready* if it has answered
//! that it has no cluster, and has the same list as this node. It is *eligible* if it may become a server. A *decision* is the value that
//! Paxos agrees on: the id of a new cluster, and its first servers. The list is either *fixed*, or *open*: made of DNS records, which
//! change over time.
//!
//! 1. `tick_proposer` waits until enough nodes are ready, and until it is this node's turn.
//! 2. `propose` saves a new ballot, and sends `Prepare`.
//! 3. Once a quorum has promised, `check_promises` picks the decision, and sends `Accept`.
//! 4. Once a quorum has accepted, `check_accepted` joins the new cluster, and announces it with `Decided`.
//!
//! After a refusal or a timeout, the node pauses, and starts again at step 1.

use std::collections::BTreeMap;

use super::types::cluster_of;
use super::{Ballot, Decision, Effect, EntryStatus, Mandate, NodeId, NodeInfo, NodeRequest, PaxosNode};

/// Timeout for a proposal, in ticks. It doubles with each of the first four failures, because disks and networks may be slow. Like
/// [`RANK_TICKS`], it is multiplied by `stretch`, a factor that grows with the length of the list.
pub const ATTEMPT_TICKS: u64 = 20;

/// Ticks by which each node delays its proposal relative to the node listed before it, so that usually only one proposes.
pub const RANK_TICKS: u64 = 3;

/// The ballot and decision that an acceptor last accepted.
type Accepted = Option<(Ballot, Decision)>;

/// A proposal in flight.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClusterProposal {
    ballot: Ballot,
    began: u64,
    phase: Phase,
}

/// The responses so far, by entry of the list.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Prepare(BTreeMap<usize, (NodeInfo, Accepted)>),
    Accept(Decision, BTreeMap<usize, NodeId>),
}

impl PaxosNode {
    /// Proposes when it is this node's turn, and abandons a proposal that has timed out.
    pub(super) fn tick_proposer(&mut self) -> Vec<Effect> {
        let limit = (ATTEMPT_TICKS * self.stretch()) << self.failed_proposals.min(4);
        if self.proposal.as_ref().is_some_and(|proposal| self.now.saturating_sub(proposal.began) > limit) {
            self.give_up();
        }
        if self.proposal.is_some() {
            return Vec::new();
        }

        let Some(rank) = self.rank() else {
            self.ready_since = None;
            return Vec::new();
        };
        let since = *self.ready_since.get_or_insert(self.now);
        let turn = since + rank * RANK_TICKS * self.stretch();
        // `quiet_until` is the end of the pause after a failed proposal, or after a request from another proposer.
        if self.now >= turn && self.now >= self.quiet_until { self.propose() } else { Vec::new() }
    }

    /// Whether enough nodes are ready for a proposal by this node.
    pub(crate) fn has_enough_nodes(&self) -> bool {
        self.may_bootstrap() && self.rank().is_some()
    }

    /// Returns how many ready nodes are listed before this node, or `None` if this node may not propose yet.
    fn rank(&self) -> Option<u64> {
        // A node must not propose if two entries of a fixed list point to it.
        if self.is_twice() {
            return None;
        }
        // `own` is this node's entry. It is unknown until the node has received its own response from there.
        let own = self.own?;

        // An entry has a status only if its last answer is recent.
        let status = |at: &usize| self.entries.get(at).filter(|entry| self.is_fresh(entry)).map(|entry| &entry.status);
        let ready: Vec<usize> = self.others().filter(|at| matches!(status(at), Some(EntryStatus::Ready(_)))).collect();
        let eligible = ready.iter().chain([&own]).filter(|at| self.is_eligible(**at)).count();
        // A fixed list needs a quorum, which includes this node. An open list needs a ready node at every entry, except at *optional* ones:
        // further addresses of a machine that answers at another entry. `Twice` means that the entry's node is ready, but is already
        // counted at another entry.
        let is_complete = match self.open {
            None => ready.len() + 1 >= self.list.quorum,
            Some(_) => {
                self.others().all(|at| self.is_optional(at) || matches!(status(&at), Some(EntryStatus::Ready(_) | EntryStatus::Twice)))
            }
        };
        // `servers()` is the number of servers that the new cluster would have.
        if !is_complete || eligible < self.servers() {
            return None;
        }

        Some(ready.iter().filter(|at| **at < own).count() as u64)
    }

    /// Returns the effects that resend the proposal's current request to the nodes that have not answered it.
    pub(super) fn unanswered(&self) -> Vec<Effect> {
        let Some(proposal) = &self.proposal else { return Vec::new() };
        let list = self.list.id;
        let ballot = proposal.ballot;
        let (answered, ask): (Vec<usize>, NodeRequest) = match &proposal.phase {
            Phase::Prepare(promises) => (promises.keys().copied().collect(), NodeRequest::Prepare { list, ballot }),
            Phase::Accept(decision, accepted) => {
                (accepted.keys().copied().collect(), NodeRequest::Accept { list, ballot, decision: decision.clone() })
            }
        };
        self.others().filter(|at| !answered.contains(at)).map(|at| Effect::Ask { at, ask: ask.clone() }).collect()
    }

    fn give_up(&mut self) {
        self.proposal = None;
        self.failed_proposals = self.failed_proposals.saturating_add(1);
        self.quiet_until = self.now + 1 + self.jitter(ATTEMPT_TICKS);
    }

    /// A number below `limit` that differs between nodes and ticks, and is the same in each run of a simulation.
    pub(super) fn jitter(&self, limit: u64) -> u64 {
        let mut mixed = (self.me.node.0 as u64) ^ self.now.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % limit.max(1)
    }

    /// Starts a proposal. [`tick`](Self::tick) calls this when enough nodes are ready; calling it at any other time is harmless.
    pub fn propose(&mut self) -> Vec<Effect> {
        let me = self.me.clone();
        let round = self.round;
        let began = self.now;
        if self.is_twice() || !self.may_propose() {
            return Vec::new();
        }
        let Some(own) = self.own else { return Vec::new() };

        // `unbound` is this node's persistent state as an acceptor. A node that belongs to a cluster has none.
        let Some(unbound) = self.unbound() else { return Vec::new() };
        let round = unbound.promised.map_or(0, |promised| promised.round).max(round).saturating_add(1);
        let ballot = Ballot { round, by: me.node };
        // The ballot is saved before any other node sees it, so that the ballot is never used again.
        unbound.promised = Some(ballot);

        let promises = BTreeMap::from([(own, (me, unbound.accepted.clone()))]);
        self.round = round;
        self.proposal = Some(ClusterProposal { ballot, began, phase: Phase::Prepare(promises) });

        let mut effects = vec![Effect::Save(self.state.clone())];
        effects.extend(self.unanswered());
        // This node's own promise may already be a quorum.
        effects.extend(self.check_promises());
        effects
    }

    /// Handles an acceptor's refusal of `ballot`, because it has promised the ballot `promised`.
    pub(super) fn refused(&mut self, ballot: Ballot, promised: Ballot) {
        self.round = self.round.max(promised.round);
        if self.proposal.as_ref().is_some_and(|proposal| proposal.ballot == ballot) {
            self.give_up();
        }
    }

    /// Handles the promise of the node `who` at the entry `at`.
    pub(super) fn promised(&mut self, at: usize, who: NodeInfo, ballot: Ballot, accepted: Accepted) -> Vec<Effect> {
        match &mut self.proposal {
            Some(ClusterProposal { ballot: ours, phase: Phase::Prepare(promises), .. }) if *ours == ballot => {
                // Keep an entry's first promise. If the node's disk has been wiped since, only the first promise reports what the node had
                // accepted.
                promises.entry(at).or_insert((who, accepted));
                self.check_promises()
            }
            _ => Vec::new(),
        }
    }

    /// Proceeds to the second phase once a quorum has promised.
    fn check_promises(&mut self) -> Vec<Effect> {
        let Some(ClusterProposal { ballot, phase: Phase::Prepare(promises), .. }) = &self.proposal else { return Vec::new() };
        let ballot = *ballot;
        let me = self.me.node;
        let promisers: BTreeMap<usize, NodeId> = promises.iter().map(|(at, (who, _))| (*at, who.node)).collect();
        if !self.is_quorum(&promisers) {
            return Vec::new();
        }

        // The decision that was accepted under the highest ballot may already have been chosen, so it must be proposed again.
        let before = promises.values().filter_map(|(_, accepted)| accepted.as_ref()).max_by_key(|(ballot, _)| *ballot);
        let decision = before.map(|(_, decision)| decision.clone()).or_else(|| self.choose(ballot, promises));
        // There is no decision if too few of the nodes are eligible as servers.
        let (Some(decision), Some(own)) = (decision, self.own) else {
            self.give_up();
            return Vec::new();
        };

        // This node is the first to accept its proposal.
        let Some(unbound) = self.unbound() else { return Vec::new() };
        if unbound.promised != Some(ballot) {
            // This node, in its role as acceptor, has since promised a higher ballot.
            self.give_up();
            return Vec::new();
        }
        unbound.accepted = Some((ballot, decision.clone()));
        if let Some(proposal) = &mut self.proposal {
            proposal.phase = Phase::Accept(decision, BTreeMap::from([(own, me)]));
        }

        let mut effects = vec![Effect::Save(self.state.clone())];
        effects.extend(self.unanswered());
        effects.extend(self.check_accepted());
        effects
    }

    /// Chooses the founders (the first servers) if no acceptor has accepted a decision yet. Among nodes that rank equally by zone and
    /// priority, it prefers those that have promised, then those that were seen first, then the order of the list.
    fn choose(&self, ballot: Ballot, promises: &BTreeMap<usize, (NodeInfo, Accepted)>) -> Option<Decision> {
        // A node that has restored a cluster from a backup proposes that cluster instead.
        if let Mandate::Propose(restored) = &self.policy.mandate {
            return Some(restored.clone());
        }

        // The tick at which an entry's node was first seen. This node counts as seen before all others.
        let first = |at: &usize| if self.own == Some(*at) { 0 } else { self.entries.get(at).map_or(u64::MAX, |entry| entry.first) };
        let ready = self.entries.iter().filter_map(|(at, entry)| match &entry.status {
            EntryStatus::Ready(who) if self.is_fresh(entry) && !promises.contains_key(at) => Some((*at, who)),
            _ => None,
        });

        let mut candidates: Vec<(usize, &NodeInfo)> = promises.iter().map(|(at, (who, _))| (*at, who)).chain(ready).collect();
        candidates.sort_by_key(|(at, _)| (!promises.contains_key(at), first(at), *at));
        Some(Decision { cluster: cluster_of(ballot), founders: self.pick_founders(candidates)? })
    }

    /// Handles the acceptance of `ballot` by the node `who` at the entry `at`.
    pub(super) fn accepted(&mut self, at: usize, who: NodeId, ballot: Ballot) -> Vec<Effect> {
        match &mut self.proposal {
            Some(ClusterProposal { ballot: ours, phase: Phase::Accept(_, accepted), .. }) if *ours == ballot => {
                accepted.insert(at, who);
                self.check_accepted()
            }
            _ => Vec::new(),
        }
    }

    /// Decides once a quorum has accepted.
    fn check_accepted(&mut self) -> Vec<Effect> {
        let Some(ClusterProposal { phase: Phase::Accept(decision, accepted), .. }) = &self.proposal else { return Vec::new() };
        if !self.is_quorum(accepted) {
            return Vec::new();
        }

        let decision = decision.clone();
        // This node joins the decided cluster, and then tells the others.
        let mut effects = self.bind(decision.initial_view());
        effects.extend(self.others().map(|at| Effect::Ask { at, ask: NodeRequest::Decided { decision: decision.clone() } }));
        effects
    }
}
