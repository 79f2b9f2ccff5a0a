//! A model checker that explores every interleaving of a bootstrap, within fixed bounds.
//!
//! A sent message stays in transit forever and may be delivered at any time, in any order, any number of times, or never, which covers
//! loss, repetition, delay and reordering. A node may crash (it continues with the state that it had saved) and one disk may be wiped (the
//! node continues as a new node at the same address). Attempts, crashes and wipes are bounded; everything else is tried in every order,
//! breadth first, so that an error is found by a shortest path. After each step at most one cluster may have been decided.
//!
//! A crash between saving state and sending the subsequent messages is modelled as a step whose messages are not delivered, followed by a
//! crash.
//!
//! In every state the model also tries to promote each node, which must not create a cluster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use quorate::internals::paxos::{
    ClusterView, Decision, Effect, JoinList, NodeId, NodeInfo, NodeRequest, NodeResponse, NodeState, PaxosNode, PromotionGrant, Unbound,
    quorum,
};

/// The bounds of a case.
#[derive(Clone, Debug)]
struct Bounds {
    listed: usize,
    servers: usize,
    quorum: usize,
    /// The number of attempts that each node may start, by node index. Nodes without an entry start none.
    attempts: &'static [u8],
    crashes: u8,
    wipes: u8,
    /// Whether nodes learn the decision from each other. Without gossip the case is smaller, and every node may propose.
    gossip: bool,
}

#[derive(Hash)]
enum Message {
    Ask { from: usize, to: usize, ask: NodeRequest },
    Answer { from: usize, to: usize, answer: NodeResponse },
}

/// A value shared by all worlds that have it, with its digest, which is computed once.
#[derive(Clone)]
struct Shared<T>(Rc<T>, u128);

impl<T> Shared<T> {
    fn new(value: T, digest: impl FnOnce(&T) -> u128) -> Shared<T> {
        let digest = digest(&value);
        Shared(Rc::new(value), digest)
    }
}

#[derive(Clone)]
struct World {
    nodes: Vec<Shared<PaxosNode>>,
    saved: Vec<Shared<NodeState>>,
    /// The messages sent so far, by digest.
    sent: BTreeMap<u128, Rc<Message>>,
    attempts: Vec<u8>,
    crashes: u8,
    wipes: u8,
    decided: BTreeSet<u128>,
    trace: Option<Rc<Step>>,
}

#[derive(Clone)]
enum Action {
    Attempt(usize),
    /// The node joins the cluster that it has heard of.
    Settle(usize),
    Deliver(Rc<Message>),
    Crash(usize),
    Wipe(usize),
}

struct Step {
    action: Action,
    before: Option<Rc<Step>>,
}

pub fn digest(value: &impl Hash) -> u128 {
    let half = |salt: u8| {
        let mut hasher = DefaultHasher::new();
        salt.hash(&mut hasher);
        value.hash(&mut hasher);
        hasher.finish()
    };
    u128::from(half(1)) << 64 | u128::from(half(2))
}

fn node_digest(node: &PaxosNode) -> u128 {
    digest(&node.essence())
}

impl World {
    fn new(bounds: &Bounds) -> World {
        let disk = |_| Shared::new(new_disk(), digest);
        let node = |at| Shared::new(new_node(bounds, at, NodeId(at as u128 + 1), new_disk()), node_digest);
        World {
            nodes: (0..bounds.listed).map(node).collect(),
            saved: (0..bounds.listed).map(disk).collect(),
            sent: BTreeMap::new(),
            attempts: bounds.attempts.to_vec(),
            crashes: bounds.crashes,
            wipes: bounds.wipes,
            decided: BTreeSet::new(),
            trace: None,
        }
    }

    /// A digest of everything that affects a world's future.
    fn essence(&self) -> u128 {
        let nodes: Vec<u128> = self.nodes.iter().map(|node| node.1).collect();
        let saved: Vec<u128> = self.saved.iter().map(|state| state.1).collect();
        let sent: Vec<u128> = self.sent.keys().copied().collect();
        digest(&(nodes, saved, sent, &self.attempts, self.crashes, self.wipes, &self.decided))
    }

    fn then(&self, action: Action) -> World {
        let mut next = self.clone();
        next.trace = Some(Rc::new(Step { action, before: self.trace.clone() }));
        next
    }

    fn apply_effects(&mut self, bounds: &Bounds, at: usize, requester: Option<usize>, effects: Vec<Effect>) {
        for effect in effects {
            let message = match effect {
                Effect::Save(state) => {
                    if let NodeState::Bound { known, .. } = &state {
                        self.decided.insert(known.decision.cluster);
                    }
                    self.saved[at] = Shared::new(state, digest);
                    continue;
                }
                Effect::Ask { ask: NodeRequest::Decided { .. }, .. } if !bounds.gossip => continue,
                Effect::Ask { at: to, ask } => Message::Ask { from: at, to, ask },
                Effect::Answer(answer) => match requester {
                    Some(to) if bounds.gossip || !matches!(answer, NodeResponse::Bound { .. }) => Message::Answer { from: at, to, answer },
                    _ => continue,
                },
                Effect::Bound => continue,
                Effect::Conflict { ours, theirs } => {
                    self.decided.extend([ours, theirs]);
                    continue;
                }
            };
            self.sent.entry(digest(&message)).or_insert_with(|| Rc::new(message));
        }
    }

    fn steps(&self, bounds: &Bounds, mut each: impl FnMut(World)) {
        for (at, left) in self.attempts.iter().enumerate() {
            if *left > 0 && matches!(self.nodes[at].0.state(), NodeState::Unbound(_)) {
                let mut next = self.then(Action::Attempt(at));
                next.attempts[at] -= 1;
                let mut node = (*self.nodes[at].0).clone();
                let effects = node.propose();
                next.nodes[at] = Shared::new(node, node_digest);
                next.apply_effects(bounds, at, None, effects);
                each(next);
            }
        }
        for at in 0..self.nodes.len() {
            let mut node = (*self.nodes[at].0).clone();
            let effects = node.join_only_cluster();
            if !effects.is_empty() {
                let mut next = self.then(Action::Settle(at));
                next.nodes[at] = Shared::new(node, node_digest);
                next.apply_effects(bounds, at, None, effects);
                each(next);
            }
        }
        for message in self.sent.values() {
            let (to, requester) = match &**message {
                Message::Ask { from, to, .. } => (*to, Some(*from)),
                Message::Answer { to, .. } => (*to, None),
            };
            let mut node = (*self.nodes[to].0).clone();
            let effects = match &**message {
                Message::Ask { ask, .. } => node.handle_request(ask),
                Message::Answer { from, answer, .. } => node.handle_response(*from, answer.clone()),
            };
            let node = Shared::new(node, node_digest);
            if effects.is_empty() && node.1 == self.nodes[to].1 {
                continue;
            }
            let mut next = self.then(Action::Deliver(message.clone()));
            next.nodes[to] = node;
            next.apply_effects(bounds, to, requester, effects);
            each(next);
        }
        for at in 0..self.nodes.len() {
            let id = self.nodes[at].0.me().node;
            if self.crashes > 0 {
                let mut next = self.then(Action::Crash(at));
                next.crashes -= 1;
                next.nodes[at] = Shared::new(new_node(bounds, at, id, (*self.saved[at].0).clone()), node_digest);
                each(next);
            }
            if self.wipes > 0 {
                let mut next = self.then(Action::Wipe(at));
                next.wipes -= 1;
                next.nodes[at] = Shared::new(new_node(bounds, at, NodeId(id.0 + 100), new_disk()), node_digest);
                next.saved[at] = Shared::new(new_disk(), digest);
                each(next);
            }
        }
    }
}

/// A node without a cluster cannot be promoted, and a node with a cluster keeps that cluster.
fn check_promotion(node: &PaxosNode) {
    const FOREIGN: u128 = 1 << 100;
    let cluster = node.bound().map(|(_, known)| known.decision.cluster);
    for theirs in cluster.into_iter().chain([FOREIGN]) {
        let who = NodeInfo { node: NodeId(FOREIGN), name: String::new(), peer_url: String::new(), client_url: String::new() };
        let decision = Decision { cluster: theirs, founders: vec![who.clone()] };
        let known = ClusterView { decision, servers: vec![who], as_of: u64::MAX };
        let (mut asked, ask) =
            (node.clone(), NodeRequest::Promote { known, grant: PromotionGrant { member: 1, cluster: 1, since: u64::MAX } });
        let effects = asked.handle_request(&ask);
        if Some(theirs) != cluster {
            assert!(matches!(effects[..], [Effect::Answer(_)]) && asked.state() == node.state(), "{node:?} does {effects:?}");
        }
        assert_eq!(asked.bound().map(|(_, known)| known.decision.cluster), cluster);
        assert_eq!(asked.bound().map(|(role, _)| role), node.bound().map(|(role, _)| role), "a role changed without a restart");
    }
}

fn show(action: &Action) -> String {
    match action {
        Action::Attempt(at) => format!("{at} begins an attempt"),
        Action::Settle(at) => format!("{at} joins the cluster that it has heard of"),
        Action::Crash(at) => format!("{at} crashes and starts again"),
        Action::Wipe(at) => format!("the disk of {at} is wiped"),
        Action::Deliver(message) => match &**message {
            Message::Ask { from, to, ask } => format!("{from} asks {to}: {ask:?}"),
            Message::Answer { from, to, answer } => format!("{from} answers {to}: {answer:?}"),
        },
    }
}

fn new_disk() -> NodeState {
    NodeState::Unbound(Unbound::default())
}

fn new_node(bounds: &Bounds, at: usize, id: NodeId, state: NodeState) -> PaxosNode {
    let entries = (0..bounds.listed).map(|at| at.to_string()).collect();
    let list = JoinList { quorum: bounds.quorum, ..JoinList::new(entries, bounds.servers) };
    let candidate = |node: NodeId| NodeInfo { node, name: String::new(), peer_url: node.to_string(), client_url: String::new() };
    let mut agreement = PaxosNode::new(candidate(id), list, state);
    // The node knows its index in the list; in production it learns the index by probing all addresses.
    let (listed, servers) = (bounds.listed, bounds.servers);
    agreement.handle_response(at, NodeResponse::Unbound { who: candidate(id), list: 0, listed, servers });
    agreement
}

/// Explores all worlds. Returns the number of worlds and how many of them have a cluster, or a shortest path to a second cluster.
fn explore(bounds: &Bounds) -> Result<(usize, usize), String> {
    let first = World::new(bounds);
    let mut visited = BTreeSet::from([first.essence()]);
    let mut frontier = VecDeque::from([first]);
    let (mut bootstrapped, mut wrong) = (0, None);
    while let Some(world) = frontier.pop_front() {
        bootstrapped += usize::from(!world.decided.is_empty());
        world.nodes.iter().for_each(|node| check_promotion(&node.0));
        world.steps(bounds, |next| {
            if wrong.is_none() && visited.insert(next.essence()) {
                if next.decided.len() > 1 {
                    wrong = Some(next);
                } else {
                    frontier.push_back(next);
                }
            }
        });
        if let Some(world) = wrong {
            let (mut lines, mut step) = (Vec::new(), world.trace.clone());
            while let Some(at) = step {
                lines.push(show(&at.action));
                step = at.before.clone();
            }
            lines.reverse();
            return Err(lines.join("\n"));
        }
    }
    Ok((visited.len(), bootstrapped))
}

/// No case may yield two clusters. Cases that take minutes run only if `BOOTSTRAP_DEEP` is set.
#[test]
#[ignore = "slow"]
fn model_never_bootstraps_twice() {
    let case = |listed, servers, attempts, crashes, wipes, gossip| Bounds {
        listed,
        servers,
        quorum: quorum(listed),
        attempts,
        crashes,
        wipes,
        gossip,
    };
    let mut cases = vec![case(1, 1, &[3][..], 2, 0, true), case(2, 1, &[1, 1], 0, 1, true), case(3, 3, &[1, 1], 0, 0, false)];
    if std::env::var_os("BOOTSTRAP_DEEP").is_some() {
        cases.extend([
            case(2, 1, &[2, 1], 1, 0, true),
            case(2, 1, &[2, 1], 1, 1, false),
            case(3, 3, &[1, 1], 0, 0, true),
            case(3, 3, &[1, 1], 0, 1, false),
            case(3, 3, &[1, 1], 1, 0, false),
            case(4, 3, &[1, 1], 0, 1, false),
            case(5, 3, &[1, 1], 0, 1, false),
        ]);
    }
    for bounds in cases {
        let (worlds, bootstrapped) = explore(&bounds).unwrap_or_else(|path| panic!("two clusters with {bounds:?}:\n{path}"));
        println!("{worlds:>9} worlds, {bootstrapped:>9} of them with a cluster, none with two: {bounds:?}");
        assert!(bootstrapped > 0, "{bounds:?}: no cluster was ever bootstrapped, so the case proves nothing");
    }
}

/// The quorum size matters, and the model shows it: with a simple majority, one wiped disk is enough for two clusters.
#[test]
#[ignore = "slow"]
fn model_finds_two_clusters_with_a_simple_majority() {
    let bounds = Bounds { listed: 3, servers: 1, quorum: 2, attempts: &[1, 1], crashes: 0, wipes: 1, gossip: false };
    let path = explore(&bounds).expect_err("a majority of three with a wiped disk should allow two clusters");
    println!("the shortest path to two clusters with {bounds:?}:\n{path}");
    // Without the wipe, the protocol is ordinary Paxos and a simple majority is safe.
    let bounds = Bounds { wipes: 0, ..bounds };
    let (worlds, bootstrapped) = explore(&bounds).unwrap();
    println!("{worlds:>9} worlds, {bootstrapped:>9} of them with a cluster, none with two: {bounds:?}");
}
