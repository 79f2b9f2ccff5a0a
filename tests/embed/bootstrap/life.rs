//! Checks every interleaving over a cluster's lifetime: bootstrap, growth, replacement, removal, restarts, and disk wipes of listed nodes.
//!
//! `model.rs` covers the loss and reordering of bootstrap messages. Here a request and its response are one step, which keeps the state
//! space small enough to include the later events. The Raft membership is one list of servers, and the nodes learn of it from each other's
//! announcements.
//!
//! The only timing assumption is that a listed node keeps listening until it has received the announcement of any cluster that can reach
//! it. After each step, at most one cluster may have servers. Clients of a cluster that has lost all its servers cannot write, and do not
//! count.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use quorate::internals::paxos::{
    ClusterView, Effect, JoinList, NodeId, NodeInfo, NodeRequest, NodeResponse, NodeState, PaxosNode, PromotionGrant, Role, Unbound,
};

use crate::bootstrap::model::digest;

/// The bounds of a case, and the mechanisms in effect.
#[derive(Clone, Copy, Debug)]
struct Case {
    listed: usize,
    unlisted: usize,
    servers: usize,
    budget: Budget,
    /// Whether an empty node listens before it takes part in a bootstrap.
    listens: bool,
    /// Whether the cluster's announcements arrive.
    is_reachable: bool,
    /// Whether a wiped node has `KV_BOOTSTRAP=false`.
    forbids_bootstrap: bool,
}

/// How many more events of each kind may happen.
#[derive(Clone, Copy, Debug, Hash)]
struct Budget {
    attempts: u8,
    changes: u8,
    wipes: u8,
    restarts: u8,
}

#[derive(Clone)]
struct Node {
    paxos: PaxosNode,
    /// The request that the node is sending to the listed nodes, besides `Hello`.
    request: Option<NodeRequest>,
    is_listening: bool,
    has_heard_cluster: bool,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Attempt(usize),
    StopListening(usize),
    Join(usize),
    Ask { from: usize, to: usize, is_hello: bool },
    Announce { from: usize, to: usize },
    Grow(usize),
    Replace { server: usize, by: usize },
    Remove(usize),
    Restart(usize),
    Wipe(usize),
}

#[derive(Clone)]
struct World {
    nodes: Vec<Rc<Node>>,
    budget: Budget,
    /// The Raft membership of the first cluster.
    membership: Option<ClusterView>,
    path: Vec<Event>,
}

impl Node {
    fn start(case: &Case, at: usize, id: NodeId, state: NodeState) -> Node {
        let me = NodeInfo { node: id, name: String::new(), peer_url: at.to_string(), client_url: String::new() };
        let list = JoinList::new((0..case.listed).map(|at| at.to_string()).collect(), case.servers);
        let is_listening = case.listens && at < case.listed && matches!(state, NodeState::Unbound(_));
        let mut paxos = PaxosNode::new(me.clone(), list, state);
        if at < case.listed {
            paxos.handle_response(at, NodeResponse::Unbound { who: me, list: 0, listed: case.listed, servers: case.servers });
        }
        paxos.listen_for(is_listening.into());
        if case.forbids_bootstrap && id.0 > WIPED {
            paxos.forbid_bootstrap(None);
        }
        Node { paxos, request: None, is_listening, has_heard_cluster: false }
    }

    fn cluster(&self) -> Option<&ClusterView> {
        self.paxos.bound().map(|(_, known)| known)
    }

    fn role(&self) -> Option<Role> {
        self.paxos.bound().map(|(role, _)| role)
    }
}

/// The amount by which a wipe raises a node's id.
const WIPED: u128 = 100;

fn empty() -> NodeState {
    NodeState::Unbound(Unbound::default())
}

impl World {
    fn essence(&self) -> u128 {
        let nodes = self.nodes.iter().map(|node| digest(&(node.paxos.essence(), &node.request, node.is_listening, node.has_heard_cluster)));
        digest(&(nodes.collect::<Vec<_>>(), self.budget, &self.membership))
    }

    /// The clusters that have servers.
    fn clusters(&self) -> BTreeSet<u128> {
        let servers = self.nodes.iter().filter(|node| node.role() == Some(Role::Server));
        servers.filter_map(|node| Some(node.cluster()?.decision.cluster)).collect()
    }

    /// Runs a step of one node, and returns its response, if any.
    fn step(&mut self, at: usize, step: impl FnOnce(&mut PaxosNode) -> Vec<Effect>) -> Option<NodeResponse> {
        let (node, mut answer) = (Rc::make_mut(&mut self.nodes[at]), None);
        for effect in step(&mut node.paxos) {
            match effect {
                Effect::Ask { ask, .. } if ask != NodeRequest::Hello => node.request = Some(ask),
                Effect::Answer(response) => answer = Some(response),
                _ => {}
            }
        }
        if let Some(known) = node.cluster().cloned() {
            (node.request, node.is_listening, node.has_heard_cluster) = (None, false, false);
            self.membership.get_or_insert(known);
        }
        answer
    }

    fn events(&self, case: &Case) -> Vec<Event> {
        let (Budget { attempts, changes, wipes, restarts }, mut events) = (self.budget, Vec::new());
        let is_member =
            |at: usize| self.membership.iter().flat_map(|view| &view.servers).any(|who| who.node == self.nodes[at].paxos.me().node);
        let servers: Vec<usize> =
            (0..self.nodes.len()).filter(|at| is_member(*at) && self.nodes[*at].role() == Some(Role::Server)).collect();
        let may_change = changes > 0 && self.membership.as_ref().is_some_and(|view| 2 * servers.len() > view.servers.len());
        for (at, node) in self.nodes.iter().enumerate() {
            let mut add = |is_possible: bool, event| events.extend(is_possible.then_some(event));
            let is_unbound = matches!(node.paxos.state(), NodeState::Unbound(_));
            let is_awaited = case.is_reachable && self.nodes.iter().any(|node| node.cluster().is_some()) && !node.has_heard_cluster;
            add(node.is_listening && !is_awaited, Event::StopListening(at));
            add(is_unbound && attempts > 0 && at == 0, Event::Attempt(at));
            add(is_unbound, Event::Join(at));
            for to in (0..case.listed).filter(|to| *to != at) {
                add(is_unbound && self.nodes[to].cluster().is_some(), Event::Ask { from: at, to, is_hello: true });
                add(node.request.is_some(), Event::Ask { from: at, to, is_hello: false });
                add(case.is_reachable && node.cluster().is_some(), Event::Announce { from: at, to });
            }
            let is_client = node.role() == Some(Role::Client) && !is_member(at);
            add(may_change && is_client, Event::Grow(at));
            servers.iter().for_each(|&server| add(may_change && is_client, Event::Replace { server, by: at }));
            add(may_change && servers.len() > 1 && servers.contains(&at), Event::Remove(at));
            add(restarts > 0 && is_unbound, Event::Restart(at));
            add(wipes > 0 && self.membership.is_some() && at < case.listed, Event::Wipe(at));
        }
        events
    }

    fn after(&self, case: &Case, event: Event) -> World {
        let mut next = self.clone();
        next.path.push(event);
        match event {
            Event::Attempt(at) => {
                next.budget.attempts -= 1;
                next.step(at, PaxosNode::propose);
            }
            Event::StopListening(at) => {
                Rc::make_mut(&mut next.nodes[at]).is_listening = false;
                next.step(at, PaxosNode::tick);
            }
            Event::Join(at) => drop(next.step(at, PaxosNode::join_only_cluster)),
            Event::Ask { from, to, is_hello } => {
                let request = if is_hello { NodeRequest::Hello } else { self.nodes[from].request.clone().unwrap_or(NodeRequest::Hello) };
                let response = next.step(to, |node| node.handle_request(&request)).unwrap();
                next.step(from, |node| node.handle_response(to, response));
            }
            Event::Announce { from, to } => {
                let known = self.nodes[from].cluster().unwrap().clone();
                Rc::make_mut(&mut next.nodes[to]).has_heard_cluster = true;
                next.step(to, |node| if node.bound().is_some() { node.learn(known) } else { node.announced(known) });
            }
            Event::Grow(at) => next.change_servers(case, Some(at), None),
            Event::Replace { server, by } => {
                next.change_servers(case, Some(by), Some(server));
                next.step(server, PaxosNode::demote);
            }
            Event::Remove(at) => {
                next.change_servers(case, None, Some(at));
                next.step(at, PaxosNode::removed);
            }
            Event::Restart(at) => {
                next.budget.restarts -= 1;
                next.restart(case, at);
            }
            Event::Wipe(at) => {
                next.budget.wipes -= 1;
                next.nodes[at] = Rc::new(Node::start(case, at, NodeId(self.nodes[at].paxos.me().node.0 + WIPED), empty()));
            }
        }
        next
    }

    fn restart(&mut self, case: &Case, at: usize) {
        let before = &self.nodes[at].paxos;
        self.nodes[at] = Rc::new(Node::start(case, at, before.me().node, before.state().clone()));
    }

    fn change_servers(&mut self, case: &Case, added: Option<usize>, removed: Option<usize>) {
        self.budget.changes -= 1;
        let view = self.membership.as_mut().unwrap();
        view.servers.retain(|who| removed.is_none_or(|removed| who.node != self.nodes[removed].paxos.me().node));
        view.servers.extend(added.map(|added| self.nodes[added].paxos.me().clone()));
        view.as_of += 1;
        let (Some(added), known) = (added, view.clone()) else { return };
        let grant = PromotionGrant { member: known.as_of, cluster: 1, since: known.as_of };
        let response = self.step(added, |node| node.handle_request(&NodeRequest::Promote { known, grant }));
        assert!(matches!(response, Some(NodeResponse::Promoted { .. })), "{response:?} after {:?}", self.path);
        self.restart(case, added);
        self.step(added, PaxosNode::votes);
    }
}

/// Explores all worlds. Returns the number of worlds and how many of them used up all changes and wipes, or a shortest path to a second
/// cluster.
fn explore(case: &Case) -> Result<(usize, usize), Vec<Event>> {
    let nodes = (0..case.listed + case.unlisted).map(|at| Rc::new(Node::start(case, at, NodeId(at as u128 + 1), empty()))).collect();
    let first = World { nodes, budget: case.budget, membership: None, path: Vec::new() };
    let (mut visited, mut frontier, mut late) = (BTreeSet::from([first.essence()]), VecDeque::from([first]), 0);
    while let Some(world) = frontier.pop_front() {
        late += usize::from(world.budget.changes == 0 && world.budget.wipes == 0);
        for next in world.events(case).into_iter().map(|event| world.after(case, event)) {
            if next.clusters().len() > 1 {
                return Err(next.path);
            }
            if visited.insert(next.essence()) {
                frontier.push_back(next);
            }
        }
    }
    Ok((visited.len(), late))
}

fn case(listed: usize, unlisted: usize, servers: usize, [attempts, changes, wipes, restarts]: [u8; 4]) -> Case {
    let budget = Budget { attempts, changes, wipes, restarts };
    Case { listed, unlisted, servers, budget, listens: true, is_reachable: true, forbids_bootstrap: false }
}

fn cases() -> Vec<Case> {
    let mut cases = vec![case(1, 2, 1, [2, 3, 2, 1]), case(2, 1, 1, [2, 1, 2, 0])];
    if std::env::var_os("BOOTSTRAP_DEEP").is_some() {
        cases.extend([case(2, 2, 1, [2, 2, 2, 1]), case(3, 1, 3, [2, 1, 3, 0])]);
    }
    cases
}

fn assert_one_cluster(case: &Case) {
    let (worlds, late) = explore(case).unwrap_or_else(|path| panic!("two clusters with {case:?}:\n{path:?}"));
    println!("{worlds:>9} worlds, {late:>9} of them after all changes and wipes, none with two clusters: {case:?}");
    assert!(late > 0, "{case:?}: the changes and wipes never all happened, so the case proves nothing");
}

#[test]
#[ignore = "slow"]
fn model_keeps_one_cluster_for_life() {
    cases().iter().for_each(assert_one_cluster);
}

#[test]
fn model_finds_a_second_cluster_if_empty_nodes_do_not_listen() {
    for case in cases() {
        let path = explore(&Case { listens: false, ..case }).expect_err("wiped nodes should bootstrap again");
        println!("the shortest path to two clusters with {} listed: {path:?}", case.listed);
        assert!(path.iter().any(|event| matches!(event, Event::Wipe(_))));
    }
}

/// If the cluster cannot reach the wiped nodes, their start looks like a first start. Only `KV_BOOTSTRAP=false` then prevents a second
/// cluster.
#[test]
#[ignore = "slow"]
fn model_needs_the_setting_if_the_cluster_is_unreachable() {
    for case in cases().into_iter().map(|case| Case { is_reachable: false, ..case }) {
        explore(&case).expect_err("unreachable nodes should bootstrap again");
        assert_one_cluster(&Case { forbids_bootstrap: true, ..case });
    }
}
