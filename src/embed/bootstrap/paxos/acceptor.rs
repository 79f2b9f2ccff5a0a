//! Answers the requests of other nodes: as a Paxos acceptor while the cluster is being founded, and with this node's cluster afterwards.
//!
//! A node is *unbound* until it belongs to a cluster, and *bound* from then on. The Paxos value, a *decision*, is the id of a new
//! cluster with its founders. `known` is a node's view of its cluster.

use super::proposer::ATTEMPT_TICKS;
use super::{Ballot, Decision, Effect, NodeRequest, NodeResponse, NodeState, PaxosNode};

impl PaxosNode {
    /// Handles a request. One of the effects is the response.
    pub fn handle_request(&mut self, request: &NodeRequest) -> Vec<Effect> {
        let who = self.me.node;
        match &self.state {
            NodeState::Removed { .. } => vec![Effect::Answer(NodeResponse::Removed { who })],
            NodeState::Bound { known, .. } | NodeState::Promoted { known, .. } => match request {
                // `Present` asks for this node's identity, its standing (server, client or promoted), and its view of the cluster.
                NodeRequest::Present { .. } => self.present_member(),
                NodeRequest::Promote { known, grant } => self.promote(known, grant),
                // Any other request is answered with this node's cluster. If the request announces a different cluster, a conflict is
                // reported too.
                _ => {
                    let mut effects = vec![Effect::Answer(NodeResponse::Bound { who, known: known.clone() })];
                    let ours = known.decision.cluster;
                    if let NodeRequest::Decided { decision } = request
                        && decision.cluster != ours
                    {
                        effects.push(Effect::Conflict { ours, theirs: decision.cluster });
                    }
                    effects
                }
            },
            NodeState::Unbound(unbound) => match request {
                // `Hello` and `Present` ask for this node's state. `Promote` and `Order` (a change of the membership) are declined, because
                // they need a node that belongs to a cluster.
                NodeRequest::Hello | NodeRequest::Present { .. } | NodeRequest::Promote { .. } | NodeRequest::Order { .. } => {
                    vec![self.present_unbound()]
                }
                // Decline if the proposer has another JOIN list, or if this node may not support the ballot: for example, it knows of an
                // existing cluster, or waits for another proposer to restore a backup.
                NodeRequest::Prepare { list, ballot } | NodeRequest::Accept { list, ballot, .. }
                    if *list != self.list.id || !self.may_support(*ballot) =>
                {
                    vec![self.present_unbound()]
                }
                NodeRequest::Prepare { ballot, .. } => self.prepare(*ballot),
                NodeRequest::Accept { ballot, decision, .. } => self.accept(*ballot, decision),
                // `Decided` announces a cluster, which this node joins unless this arm or the next declines. `may_join` is false if the
                // node is restricted to another cluster, or if the announced cluster is read-only because it has found an older one.
                NodeRequest::Decided { decision } if !self.may_join(decision.cluster) => vec![self.present_unbound()],
                // A node that has heard of another cluster (in `clusters()`) does not choose between the two, unless it has itself accepted
                // the announced decision.
                NodeRequest::Decided { decision }
                    if !unbound.has_accepted(decision) && self.clusters().keys().any(|heard| *heard != decision.cluster) =>
                {
                    vec![self.present_unbound()]
                }
                NodeRequest::Decided { decision } => {
                    let known = decision.initial_view();
                    let mut effects = self.bind(known.clone());
                    effects.push(Effect::Answer(NodeResponse::Bound { who, known }));
                    effects
                }
            },
        }
    }

    /// The response that says that this node belongs to no cluster. It also declines a request in which the node takes no part.
    fn present_unbound(&self) -> Effect {
        let listed = self.list.entries.len();
        let servers = self.list.servers;
        Effect::Answer(NodeResponse::Unbound { who: self.me.clone(), list: self.list.id, listed, servers })
    }

    /// Phase 1: promises to take part in no lower ballot, or refuses if a higher one was promised.
    fn prepare(&mut self, ballot: Ballot) -> Vec<Effect> {
        let who = self.me.clone();
        self.yield_to(ballot);
        let Some(unbound) = self.unbound() else { return Vec::new() };
        if let Some(promised) = unbound.promised.filter(|promised| *promised > ballot) {
            return vec![Effect::Answer(NodeResponse::Refused { who: who.node, ballot, promised })];
        }

        // The promise is saved before it is sent. A repeated request needs no second write.
        let mut effects = Vec::new();
        let accepted = unbound.accepted.clone();
        if unbound.promised != Some(ballot) {
            unbound.promised = Some(ballot);
            effects.push(Effect::Save(self.state.clone()));
        }
        effects.push(Effect::Answer(NodeResponse::Promise { who, ballot, accepted }));
        effects
    }

    /// Phase 2: accepts a decision, unless a higher ballot was promised.
    fn accept(&mut self, ballot: Ballot, decision: &Decision) -> Vec<Effect> {
        let who = self.me.node;
        self.yield_to(ballot);
        let Some(unbound) = self.unbound() else { return Vec::new() };
        if let Some(promised) = unbound.promised.filter(|promised| *promised > ballot) {
            return vec![Effect::Answer(NodeResponse::Refused { who, ballot, promised })];
        }

        // A ballot has only one decision, so a repeated request needs no second write.
        let mut effects = Vec::new();
        if unbound.accepted.as_ref().is_none_or(|(accepted, _)| *accepted != ballot) {
            unbound.promised = Some(ballot);
            unbound.accepted = Some((ballot, decision.clone()));
            effects.push(Effect::Save(self.state.clone()));
        }
        effects.push(Effect::Answer(NodeResponse::Accepted { who, ballot }));
        effects
    }

    /// Records the ballot's round. If the ballot is another node's, also delays this node's next proposal, so that the other proposal has
    /// time to succeed.
    fn yield_to(&mut self, ballot: Ballot) {
        self.round = self.round.max(ballot.round);
        if ballot.by != self.me.node {
            // Half of a proposal's timeout, plus jitter. `stretch` scales timeouts with the length of the JOIN list.
            let pause = ATTEMPT_TICKS * self.stretch() / 2 + self.jitter(ATTEMPT_TICKS / 2);
            self.quiet_until = self.quiet_until.max(self.now + pause);
        }
    }
}
