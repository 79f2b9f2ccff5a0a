//! A seeded simulation of the bootstrap: random start orders, partitions, lost, delayed and duplicated messages, crashes between any two
//! effects, and one wiped disk.
//!
//! A run has two phases. In the first, network and nodes suffer faults for up to a few hundred ticks. Then the faults end, but only for a
//! minimal sufficient set of nodes: the others stay down. Within the time limit all nodes of that set must belong to one cluster, and in no
//! phase may any node belong to a different cluster. A run is deterministic: the same seed gives the same trace, byte for byte.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use harness::setting;
use quorate::internals::paxos::{
    Effect, JoinList, NodeId, NodeInfo, NodeRequest, NodeResponse, NodeState, PaxosNode, Role, Unbound, quorum,
};
use rand::prelude::*;

/// The number of ticks after the end of the faults within which all running nodes must have a cluster.
const TIMEOUT_TICKS: u64 = 2_000;

enum Message {
    Ask {
        from: usize,
        ask: NodeRequest,
    },
    /// A response from an address of the list.
    Answer {
        at: usize,
        answer: NodeResponse,
    },
}

/// A machine with its disk. The first machines are the listed nodes, in list order; the remaining machines know the list but are not in it.
struct Machine {
    id: NodeId,
    disk: Option<NodeState>,
    running: Option<PaxosNode>,
    /// The tick of the next start.
    starts: u64,
    role: Option<Role>,
}

struct Sim {
    random: SmallRng,
    list: JoinList,
    listed: usize,
    machines: Vec<Machine>,
    /// Messages in flight, keyed by delivery tick and sequence number.
    wire: BTreeMap<(u64, u64), (usize, Message)>,
    sent: u64,
    now: u64,
    /// The network partition of each machine; messages between different partitions are lost.
    side: Vec<u8>,
    loss: u32,
    crash: u32,
    delay: u64,
    wipes: u64,
    clusters: BTreeSet<u128>,
    founders: BTreeMap<u128, Vec<NodeInfo>>,
    trace: String,
    saves: u64,
    crashes: u64,
}

/// The result of a seed.
pub struct Outcome {
    pub trace: String,
    pub listed: usize,
    pub saves: u64,
    pub crashes: u64,
    pub wiped: bool,
    /// Ticks from the end of the faults until the last node has a cluster.
    pub took: u64,
    pub violation: Option<String>,
}

impl Sim {
    fn new(seed: u64) -> Sim {
        let mut random = SmallRng::seed_from_u64(seed);
        let listed = 1 + random.random_range(0..5);
        let unlisted = random.random_range(0..3);
        let servers = if listed >= 3 && random.random_ratio(80, 100) { 3 } else { 1 };
        let entries = (0..listed).map(|at| format!("node-{at}:5707")).collect();
        let list = JoinList::new(entries, servers);
        let mut machines = Vec::new();
        for _ in 0..listed + unlisted {
            let id = NodeId(u128::from(random.random::<u64>()));
            let starts = if random.random_ratio(50, 100) { random.random_range(0..10) } else { random.random_range(0..300) };
            machines.push(Machine { id, disk: None, running: None, starts, role: None });
        }
        let mut sim = Sim {
            loss: [0, 5, 20, 50][random.random_range(0..4)],
            crash: [0, 1, 5, 20][random.random_range(0..4)],
            delay: [1, 3, 30][random.random_range(0..3)],
            // No disk is wiped if only one node is listed, because no other node would remember the decision.
            wipes: u64::from(listed > 1 && random.random_ratio(60, 100)),
            side: vec![0; machines.len()],
            random,
            list,
            listed,
            machines,
            wire: BTreeMap::new(),
            sent: 0,
            now: 0,
            clusters: BTreeSet::new(),
            founders: BTreeMap::new(),
            trace: String::new(),
            saves: 0,
            crashes: 0,
        };
        let (loss, crash, delay) = (sim.loss, sim.crash, sim.delay);
        sim.say(format_args!("{listed} listed, {unlisted} not, {servers} servers, loss {loss} %, crashes {crash} %, delay to {delay}"));
        sim
    }

    fn say(&mut self, message: std::fmt::Arguments<'_>) {
        writeln!(self.trace, "{:>5} {message}", self.now).unwrap();
    }

    fn candidate(&self, at: usize) -> NodeInfo {
        let name = format!("node-{at}");
        NodeInfo { node: self.machines[at].id, peer_url: format!("http://{name}:5707"), client_url: format!("http://{name}:5706"), name }
    }

    fn start(&mut self, at: usize) {
        let empty = || NodeState::Unbound(Unbound::default());
        let state = self.machines[at].disk.clone().unwrap_or_else(empty);
        self.say(format_args!("{at} starts"));
        self.machines[at].running = Some(PaxosNode::new(self.candidate(at), self.list.clone(), state));
    }

    fn stop(&mut self, at: usize, pause: u64) {
        self.crashes += 1;
        self.machines[at].running = None;
        self.machines[at].starts = self.now + 1 + self.random.random_range(0..pause);
        self.say(format_args!("{at} crashes"));
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let copies = if self.random.random_ratio(self.loss, 100) { 0 } else { 1 + u64::from(self.random.random_ratio(self.loss / 4, 100)) };
        for _ in 0..copies {
            let due = self.now + self.random.random_range(0..self.delay);
            self.sent += 1;
            // A message to another partition is lost when it is sent; the random delay covers partitions that start later.
            if self.side[from] == self.side[to] {
                let message = match &message {
                    Message::Ask { from, ask } => Message::Ask { from: *from, ask: ask.clone() },
                    Message::Answer { at, answer } => Message::Answer { at: *at, answer: answer.clone() },
                };
                self.wire.insert((due, self.sent), (to, message));
            }
        }
    }

    /// Applies a machine's effects, and may crash it before, during or after each of them.
    fn apply_effects(&mut self, at: usize, requester: Option<usize>, effects: Vec<Effect>) {
        for effect in effects {
            if matches!(effect, Effect::Save(_)) && self.random.random_ratio(self.crash, 100) {
                if self.random.random_ratio(50, 100) {
                    self.save(at, effect);
                }
                self.stop(at, 50);
                return;
            }
            match effect {
                Effect::Save(_) => self.save(at, effect),
                Effect::Ask { at: to, ask } => self.send(at, to, Message::Ask { from: at, ask }),
                Effect::Answer(answer) => {
                    if let Some(requester) = requester {
                        self.send(at, requester, Message::Answer { at, answer });
                    }
                }
                Effect::Bound => {}
                Effect::Conflict { ours, theirs } => self.clusters.extend([ours, theirs]),
            }
        }
    }

    fn save(&mut self, at: usize, effect: Effect) {
        let Effect::Save(state) = effect else { return };
        self.saves += 1;
        match &state {
            NodeState::Unbound(unbound) => {
                let (promised, accepted) = (unbound.promised.map(|ballot| ballot.round), unbound.accepted.is_some());
                self.say(format_args!("{at} saves a promise of {promised:?}, accepted: {accepted}"));
            }
            NodeState::Bound { role, known } => {
                self.say(format_args!("{at} is a {role} of {:032x}", known.decision.cluster));
                self.clusters.insert(known.decision.cluster);
                self.founders.insert(known.decision.cluster, known.decision.founders.clone());
                self.machines[at].role.get_or_insert(*role);
            }
            // This simulation promotes and removes no nodes.
            NodeState::Promoted { .. } | NodeState::Removed { .. } => {}
        }
        self.machines[at].disk = Some(state);
    }

    fn tick(&mut self) {
        self.now += 1;
        let mut order: Vec<usize> = (0..self.machines.len()).collect();
        order.shuffle(&mut self.random);
        for at in order {
            if self.machines[at].running.is_none() && self.machines[at].starts <= self.now {
                self.start(at);
            }
            if let Some(running) = &mut self.machines[at].running {
                let effects = running.tick();
                self.apply_effects(at, None, effects);
            }
        }
        while let Some(entry) = self.wire.first_entry()
            && entry.key().0 <= self.now
        {
            let (to, message) = entry.remove();
            let Some(running) = &mut self.machines[to].running else { continue };
            match message {
                Message::Ask { from, ask } => {
                    let effects = running.handle_request(&ask);
                    self.apply_effects(to, Some(from), effects);
                }
                Message::Answer { at, answer } => {
                    let effects = running.handle_response(at, answer);
                    self.apply_effects(to, None, effects);
                }
            }
        }
    }

    fn inject_faults(&mut self) {
        if self.random.random_ratio(5, 100) {
            for at in 0..self.machines.len() {
                self.side[at] = self.random.random_range(0..2);
            }
            self.say(format_args!("cut: {:?}", self.side.clone()));
        } else if self.random.random_ratio(5, 100) {
            self.side.fill(0);
        }
        if self.random.random_ratio(self.crash, 100) {
            let at = self.random.random_range(0..self.machines.len());
            if self.machines[at].running.is_some() {
                self.stop(at, 100);
            }
        }
        if self.wipes > 0 && self.random.random_ratio(2, 100) {
            self.wipes -= 1;
            self.wipe();
        }
    }

    fn wipe(&mut self) {
        let at = self.random.random_range(0..self.listed);
        let id = NodeId(u128::from(self.random.random::<u64>()));
        let starts = self.now + self.random.random_range(0..50);
        self.machines[at] = Machine { id, disk: None, running: None, starts, role: None };
        self.say(format_args!("the disk of {at} is wiped"));
    }

    /// Ends the faults for a sufficient set: a quorum of the listed nodes, or, if there is a cluster, one of its nodes.
    fn heal(&mut self) -> Vec<usize> {
        let mut listed: Vec<usize> = (0..self.listed).collect();
        listed.shuffle(&mut self.random);
        listed.truncate(quorum(self.listed).max(self.list.servers));
        let mut up = listed;
        up.extend(self.listed..self.machines.len());
        up.sort_unstable();
        self.say(format_args!("healed for {up:?}"));
        self.side.fill(0);
        (self.loss, self.crash, self.delay) = (0, 0, 2);
        for at in 0..self.machines.len() {
            if up.contains(&at) {
                self.machines[at].starts = self.machines[at].starts.min(self.now + 20);
            } else {
                self.machines[at].running = None;
                self.machines[at].starts = u64::MAX;
            }
        }
        up
    }

    /// The invariants, checked after each step.
    fn check(&self) -> Option<String> {
        if self.clusters.len() > 1 {
            return Some(format!("{} clusters from one list", self.clusters.len()));
        }
        for (cluster, founders) in &self.founders {
            if founders.len() != self.list.servers {
                return Some(format!("{cluster:032x} has {} founders", founders.len()));
            }
        }
        for (at, machine) in self.machines.iter().enumerate() {
            if let (Some(NodeState::Bound { role, known }), Some(first)) = (&machine.disk, machine.role) {
                if *role != first {
                    return Some(format!("{at} was a {first} and is a {role}"));
                }
                if (*role == Role::Server) != known.decision.founders.iter().any(|founder| founder.node == machine.id) {
                    return Some(format!("{at} is a {role}, against the decision"));
                }
            }
        }
        None
    }
}

pub fn run(seed: u64) -> Outcome {
    let mut sim = Sim::new(seed);
    let fault_ticks = 50 + sim.random.random_range(0..400);
    let mut violation = None;
    for _ in 0..fault_ticks {
        sim.inject_faults();
        sim.tick();
        violation = violation.or_else(|| sim.check());
    }
    let wiped = sim.listed > 1 && sim.trace.contains("wiped");
    let up = sim.heal();
    let healed = sim.now;
    let is_bound = |sim: &Sim, at: usize| matches!(sim.machines[at].disk, Some(NodeState::Bound { .. }));
    while violation.is_none() && !up.iter().all(|at| is_bound(&sim, *at)) {
        sim.tick();
        violation = sim.check();
        if violation.is_none() && sim.now - healed > TIMEOUT_TICKS {
            let missing: Vec<_> = up.iter().filter(|at| !is_bound(&sim, **at)).collect();
            violation = Some(format!("{missing:?} of {up:?} are not bound {TIMEOUT_TICKS} ticks after the faults ended"));
        }
    }
    let Sim { trace, listed, saves, crashes, .. } = sim;
    Outcome { took: sim.now - healed, trace, listed, saves, crashes, wiped, violation }
}

#[test]
#[ignore = "slow"]
fn seeds_bootstrap_one_cluster() {
    let seeds = setting("BOOTSTRAP_SEEDS").unwrap_or(2_000);
    let began = std::time::Instant::now();
    let (mut wiped, mut saves, mut crashes, mut took, mut failed) = (0, 0, 0, Vec::new(), 0);
    let mut by_size = [0; 6];
    for seed in 0..seeds {
        let outcome = run(seed);
        if let Some(violation) = &outcome.violation {
            failed += 1;
            println!("seed {seed}: {violation}\n  BOOTSTRAP_SEED={seed} cargo test --test embed bootstrap::sim::one_seed -- --nocapture");
        }
        wiped += u64::from(outcome.wiped);
        saves += outcome.saves;
        crashes += outcome.crashes;
        took.push(outcome.took);
        by_size[outcome.listed] += 1;
    }
    took.sort_unstable();
    let per_seed = began.elapsed() / seeds.max(1) as u32;
    println!(
        "{seeds} seeds ({per_seed:?} each; of 1 to 5 listed nodes: {:?}), {wiped} with a wiped disk, {crashes} crashes, {saves} saves: {failed} failed",
        &by_size[1..]
    );
    println!("ticks from the end of the faults until all are bound: median {}, max {}", took[took.len() / 2], took[took.len() - 1]);
    assert_eq!(failed, 0);
}

/// Replays one seed and prints its trace.
#[test]
fn one_seed() {
    let seed = setting("BOOTSTRAP_SEED").unwrap_or(7);
    let outcome = run(seed);
    println!("{}", outcome.trace);
    assert_eq!(outcome.violation, None, "seed {seed}");
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in [1, 2, 3, 77, 1234] {
        assert_eq!(run(seed).trace, run(seed).trace, "seed {seed}");
    }
}
