//! The machines, their clusters and the backup store, and everything that they do without an operator.
//!
//! Raft is reduced to its guarantees: a cluster has one log, of which each server holds a prefix. Whenever a majority of the voters runs
//! and is connected, it has a leader, and its servers hold the whole log.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;

use prost::Message;

use super::Machines;
use crate::proto::internal::Fork;
use crate::proto::internal::fork::Consent;
use crate::proto::recovery::{LogEnd, LogSummary, ServerProfile, VerdictFile};
use crate::recovery::confirm::Activity;
use crate::recovery::lifecycle::{self, Check, Facts, Peers, Step, Subject};
use crate::recovery::rule::{self, Loss, Meeting, Verdict};
use crate::recovery::verdicts::Verdicts;

pub const MACHINES: usize = 4;

/// The machine that the others list, and that never joins them by itself.
pub const SPARE: usize = 3;

/// The polls count as endless after this many rounds.
const ROUNDS_MAX: usize = 20;

/// A set of writes, or of cluster ids, with a bit for each.
pub type Set = u32;

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Backups {
    None,
    Scheduled,
    /// A cluster that serves has a heartbeat in the store.
    Continuous,
}

/// A fault in the facts that the product is given, to show that the checks notice its effect.
#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Bug {
    CopiesClaim,
    LoneServerCountsAsQuorum,
    RecentWritesCountAsTail,
    VerdictsAreNotStored,
}

#[derive(Clone, Copy, Debug)]
pub enum Order {
    Ascending,
    Descending,
}

/// A message that is cheap to clone, and can be hashed.
#[derive(Clone, Default)]
pub struct Shared<T>(pub Rc<T>);

impl<T: Message> Hash for Shared<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.encode_to_vec().hash(state);
    }
}

#[derive(Clone, Hash)]
pub struct Entry {
    pub term: u64,
    pub write: Set,
    /// The forks of the timeline from this entry on.
    pub forks: Rc<[Fork]>,
}

#[derive(Clone, Default, Hash)]
pub struct Cluster {
    pub log: Vec<Entry>,
    /// The writes of the state that it was restored from.
    pub inherited: Set,
    /// The id of the voter on each machine, or 0.
    pub voters: [u64; MACHINES],
    pub has_leader: bool,
    /// The number of its entries in the backup store.
    pub saved: usize,
    /// The ends in the backup store that its restore has replaced.
    pub replaces: Vec<(u64, usize)>,
    pub truth: Truth,
}

/// The facts about a cluster that only the checks use.
#[derive(Clone, Default, Hash)]
pub struct Truth {
    /// It has a list of its own, and claims nothing.
    pub is_bystander: bool,
    /// The clusters whose place it was meant to take, and those among them that an operator has chosen against.
    pub claims: Set,
    pub rejects: Set,
    /// It has met another quorum, or a successor with writes; or it has started empty.
    pub may_stop: bool,
}

#[derive(Clone, Copy, Hash, PartialEq)]
pub enum Phase {
    /// It is down, or may not start.
    Stopped,
    Starting,
    /// It has started with a log of this length.
    Running(usize),
}

#[derive(Clone, Hash)]
pub struct Server {
    pub cluster: u64,
    pub member: u64,
    /// The length of its log.
    pub len: usize,
    pub phase: Phase,
    pub file: Shared<VerdictFile>,
}

#[derive(Clone, Default, Hash)]
pub struct Disk {
    pub server: Option<Server>,
    pub aside: Vec<Server>,
}

#[derive(Clone, Default, Hash)]
pub struct Machine {
    pub is_up: bool,
    pub disk: Disk,
    /// A disk that was lost, and may return.
    pub missing: Option<Disk>,
}

#[derive(Clone, Hash)]
pub struct World {
    pub backups: Backups,
    pub bug: Option<Bug>,
    /// A cluster's id is its position plus one.
    pub clusters: Vec<Cluster>,
    pub machines: [Machine; MACHINES],
    /// The machine that reaches only the backup store.
    pub cut_off: Option<usize>,
    pub writes: u32,
    /// The writes whose loss an operator has accepted.
    pub accepted: Set,
    violation: Option<String>,
}

impl Cluster {
    pub fn writes(&self, len: usize) -> Set {
        self.log[..len].iter().fold(self.inherited, |writes, entry| writes | entry.write)
    }
}

fn machines_in(set: Machines) -> impl Iterator<Item = usize> + Clone {
    (0..MACHINES).filter(move |at| set & (1 << at) != 0)
}

// ---- Views

impl World {
    pub fn fingerprint(&self, extra: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self, extra).hash(&mut hasher);
        hasher.finish()
    }

    pub fn violate(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }

    pub fn violation(&self) -> Result<(), String> {
        self.violation.clone().map_or(Ok(()), Err)
    }

    pub fn cluster(&self, id: u64) -> &Cluster {
        &self.clusters[id as usize - 1]
    }

    pub fn cluster_mut(&mut self, id: u64) -> &mut Cluster {
        &mut self.clusters[id as usize - 1]
    }

    /// The server of a machine that is up.
    pub fn server(&self, at: usize) -> Option<&Server> {
        self.machines[at].disk.server.as_ref().filter(|_| self.machines[at].is_up)
    }

    fn server_mut(&mut self, at: usize) -> &mut Server {
        self.machines[at].disk.server.as_mut().unwrap()
    }

    pub fn is_bystander(&self, at: usize) -> bool {
        self.server(at).is_some_and(|server| self.cluster(server.cluster).truth.is_bystander)
    }

    /// The machines that are up and connected to this one, which is among them.
    pub fn reached_from(&self, at: usize) -> impl Iterator<Item = usize> {
        (0..MACHINES).filter(move |&other| self.machines[other].is_up && (other == at || ![Some(at), Some(other)].contains(&self.cut_off)))
    }

    /// The servers of the cluster on this machine that it reaches, and that run or are about to.
    fn peers(&self, at: usize) -> impl Iterator<Item = (usize, &Server)> {
        let cluster = self.server(at).map(|server| server.cluster);
        let reached = self.reached_from(at).filter_map(|other| Some((other, self.server(other)?)));
        reached.filter(move |(_, peer)| Some(peer.cluster) == cluster && peer.phase != Phase::Stopped)
    }

    /// Whether a majority of the voters runs, with the server on this machine among them.
    pub fn has_quorum(&self, at: usize, counts: fn(Phase) -> bool) -> bool {
        let Some(server) = self.server(at) else { return false };
        let voters = &self.cluster(server.cluster).voters;
        let running = self.peers(at).filter(|(other, peer)| counts(peer.phase) && voters[*other] == peer.member).count();
        counts(server.phase) && voters[at] == server.member && 2 * running > voters.iter().filter(|id| **id != 0).count()
    }

    pub fn has_leader(&self, at: usize) -> bool {
        self.has_quorum(at, |phase| matches!(phase, Phase::Running(_)))
    }

    pub fn is_stopped(&self, at: usize) -> bool {
        self.server(at).is_some_and(|server| server.file.0.rivals.iter().any(|rival| rival.stops_writes))
    }

    pub fn takes_writes(&self, at: usize) -> bool {
        self.has_leader(at) && !self.is_stopped(at)
    }

    /// Whether the store shows that this cluster runs.
    pub fn has_heartbeat(&self, id: u64) -> bool {
        let serves = |at| self.takes_writes(at) && self.server(at).unwrap().cluster == id;
        self.backups == Backups::Continuous && self.cluster(id).saved > 0 && (0..MACHINES).any(serves)
    }

    pub fn log_summary(&self, id: u64, len: usize) -> LogSummary {
        let log = &self.cluster(id).log[..len];
        let end_at = |at: usize| LogEnd { term: log[at].term, index: at as u64 + 1 };
        LogSummary {
            cluster_id: id,
            timeline: id,
            end: Some(end_at(len - 1)),
            last_write: log.iter().rposition(|entry| entry.write != 0).map(end_at),
            committed: len as u64,
            revision: len as i64,
            forks: log[len - 1].forks.to_vec(),
            ..LogSummary::default()
        }
    }

    pub fn verdicts(&self, at: usize) -> Verdicts {
        let server = self.server(at).unwrap();
        let file = VerdictFile::clone(&server.file.0);
        let is_running = server.phase != Phase::Stopped;
        let heard = self.peers(at).filter(|(_, peer)| file.voters.values().any(|id| *id == peer.member)).count();
        let is_majority = 2 * heard > file.voters.len() && !file.voters.is_empty();
        let index_at_start = match server.phase {
            Phase::Running(len) if self.bug != Some(Bug::RecentWritesCountAsTail) => Some(len as u64),
            _ => None,
        };

        let has_majority = self.has_leader(at) || (is_running && (is_majority || self.bug == Some(Bug::LoneServerCountsAsQuorum)));
        Verdicts {
            file,
            log: Some(self.log_summary(server.cluster, server.len)),
            index_at_start,
            is_running,
            has_majority,
            ..Verdicts::default()
        }
    }

    /// Changes the verdicts of a server, and stores them.
    fn update<T>(&mut self, at: usize, change: impl FnOnce(&mut Verdicts) -> T) -> T {
        let mut verdicts = self.verdicts(at);
        verdicts.drop_settled();
        let result = change(&mut verdicts);
        self.server_mut(at).file = Shared(verdicts.file.into());
        result
    }

    pub fn profile(&self, at: usize) -> ServerProfile {
        ServerProfile { name: format!("m{at}"), has_quorum: self.has_leader(at), ..self.verdicts(at).profile() }
    }

    pub fn saved_clusters(&self) -> Vec<u64> {
        (1..=self.clusters.len() as u64).filter(|id| self.cluster(*id).saved > 0).collect()
    }

    /// Whether the cluster `later`, as of `len` entries, supersedes the end of `earlier` in the backup store.
    pub fn supersedes(&self, later: u64, len: usize, earlier: u64) -> bool {
        let saved = self.cluster(earlier).saved;
        let is_decided = |fork: &Fork| fork.decision > 0 && (fork.consent() == Consent::All || saved as i64 <= fork.surveyed_revision);
        let later = self.cluster(later);
        later.replaces.contains(&(earlier, saved))
            || later.log[len - 1].forks.iter().any(|fork| fork.cluster_id == earlier && is_decided(fork))
    }

    /// The ends in the backup store that no cluster of their family supersedes.
    pub fn open_ends(&self) -> Vec<LogSummary> {
        let ends: Vec<LogSummary> = self.saved_clusters().into_iter().map(|id| self.log_summary(id, self.cluster(id).saved)).collect();
        let replaces = |later: &LogSummary, end: &LogSummary| {
            let is_of_family = later.family().any(|id| end.family().any(|other| other == id));
            later != end && is_of_family && self.supersedes(later.cluster_id, later.committed as usize, end.cluster_id)
        };
        ends.iter().filter(|end| !ends.iter().any(|later| replaces(later, end))).cloned().collect()
    }
}

// ---- Events

impl World {
    /// A cluster with one saved write; and the same with a later write that only the last two machines have, after an election or not.
    pub fn beginnings(backups: Backups, bug: Option<Bug>) -> impl Iterator<Item = (World, &'static str)> {
        let machines = Default::default();
        let mut world = World { backups, bug, clusters: Vec::new(), machines, cut_off: None, writes: 0, accepted: 0, violation: None };
        world.run_only(0b111);
        world.settle(Order::Ascending);
        world.cluster_mut(1).truth.may_stop = false;
        assert!(world.write(0));
        world.save(0);

        let with_suffix = |has_election: bool| {
            let mut world = world.clone();
            world.run_only(0b110);
            world.cluster_mut(1).has_leader = !has_election;
            world.settle(Order::Ascending);
            assert!(world.write(1));
            world
        };
        [(with_suffix(false), "m0 is down and lacks a write"), (with_suffix(true), "the same after an election"), (world, "all run")]
            .into_iter()
    }

    fn stop(&mut self, at: usize) {
        let forgets = self.bug == Some(Bug::VerdictsAreNotStored);
        self.machines[at].is_up = false;
        if let Some(server) = &mut self.machines[at].disk.server {
            server.phase = Phase::Stopped;
            if forgets {
                Rc::make_mut(&mut server.file.0).rivals.clear();
            }
        }
    }

    pub fn boot(&mut self, at: usize) {
        if !std::mem::replace(&mut self.machines[at].is_up, true)
            && let Some(server) = &mut self.machines[at].disk.server
        {
            server.phase = Phase::Starting;
        }
    }

    pub fn run_only(&mut self, machines: Machines) -> bool {
        let is_change = (0..SPARE).any(|at| self.machines[at].is_up != (machines & (1 << at) != 0));
        machines_in(!machines & 0b111).for_each(|at| self.stop(at));
        self.replicate();
        machines_in(machines).for_each(|at| self.boot(at));
        is_change
    }

    pub fn restart(&mut self, machines: Machines) -> bool {
        self.exchange(machines, |_| {})
    }

    pub fn lose_disks(&mut self, machines: Machines) -> bool {
        let has_data = |at: usize| self.machines[at].disk.server.is_some() && self.machines[at].missing.is_none();
        machines_in(machines).all(has_data) && self.exchange(machines, |machine| machine.missing = Some(std::mem::take(&mut machine.disk)))
    }

    pub fn return_disks(&mut self, machines: Machines) -> bool {
        let is_missing = |at: usize| self.machines[at].missing.is_some();
        machines_in(machines).all(is_missing) && self.exchange(machines, |machine| machine.disk = machine.missing.take().unwrap())
    }

    /// Stops some machines, changes them, and starts them together.
    pub fn exchange(&mut self, machines: Machines, mut change: impl FnMut(&mut Machine)) -> bool {
        machines_in(machines).for_each(|at| self.stop(at));
        self.replicate();
        for at in machines_in(machines) {
            change(&mut self.machines[at]);
            self.boot(at);
        }
        true
    }

    pub fn write(&mut self, at: usize) -> bool {
        // All servers of a quorum are alike, so the first stands for them.
        if !self.takes_writes(at) || self.peers(at).any(|(other, _)| other < at && self.takes_writes(other)) {
            return false;
        }
        let write = 1 << self.writes;
        self.writes += 1;
        self.append(at, |entry| entry.write = write);
        true
    }

    /// Commits an entry through a server that has a leader.
    pub fn append(&mut self, at: usize, change: impl FnOnce(&mut Entry)) {
        let log = &mut self.cluster_mut(self.server(at).unwrap().cluster).log;
        let mut entry = Entry { write: 0, ..log[log.len() - 1].clone() };
        change(&mut entry);
        log.push(entry);
        self.replicate();
    }

    /// Lets a leader save its log, as the shipper does: only after it has looked for a successor.
    pub fn save(&mut self, at: usize) -> bool {
        if self.backups == Backups::None || !self.takes_writes(at) {
            return false;
        }
        self.read_store(at);
        if !self.is_stopped(at) {
            if self.peers(at).any(|(peer, _)| self.is_stopped(peer)) {
                self.violate(format!("a stopped side is silent: m{at} writes to the backup store"));
            }
            let Server { cluster, len, .. } = *self.server(at).unwrap();
            self.cluster_mut(cluster).saved = len;
        }
        true
    }
}

// ---- Polls

impl World {
    /// Lets the machines act until nothing changes.
    pub fn settle(&mut self, order: Order) {
        let mut before = self.fingerprint(());
        for _ in 0..ROUNDS_MAX {
            self.replicate();
            for turn in 0..MACHINES {
                let at = if matches!(order, Order::Ascending) { turn } else { MACHINES - 1 - turn };
                match self.server(at).map(|server| server.phase) {
                    Some(Phase::Running(_)) => self.poll_while_running(at),
                    Some(_) => self.decide(at, Facts::new(Subject::Member), None),
                    None if self.machines[at].is_up && at != SPARE => self.find_cluster(at),
                    None => {}
                }
                self.replicate();
            }

            let after = self.fingerprint(());
            if std::mem::replace(&mut before, after) == after {
                return;
            }
        }
        self.violate("a way out: the machines never come to rest".into());
    }

    /// Elects leaders, and brings their followers up to date.
    fn replicate(&mut self) {
        let led: Vec<(usize, u64)> =
            (0..MACHINES).filter(|at| self.has_leader(*at)).map(|at| (at, self.server(at).unwrap().cluster)).collect();
        for (cluster, id) in self.clusters.iter_mut().zip(1..) {
            let has_leader = led.iter().any(|(_, other)| *other == id);
            if has_leader && !cluster.has_leader {
                let last = cluster.log[cluster.log.len() - 1].clone();
                cluster.log.push(Entry { term: last.term + 1, write: 0, ..last });
            }
            cluster.has_leader = has_leader;
        }

        for (at, id) in led {
            let Cluster { log, voters, .. } = self.cluster(id);
            let len = log.len();
            if self.server(at).unwrap().len < len {
                let voters: BTreeMap<_, _> = (0..MACHINES).filter(|at| voters[*at] != 0).map(|at| (format!("m{at}"), voters[at])).collect();
                let server = self.server_mut(at);
                server.len = len;
                let file = Rc::make_mut(&mut server.file.0);
                file.voters = voters;
                file.member_id = server.member;
                self.update(at, |_| {});
            }
        }
    }

    fn poll_while_running(&mut self, at: usize) {
        let (peers, leaving) = self.poll(at);
        if peers.is_removed || leaving.is_some() {
            self.decide(at, Facts { peers: Some(peers), ..Facts::after_meeting(Subject::Member) }, leaving);
        }
    }

    /// Meets the servers that a machine lists and reaches. Returns their answers, and the profile of one that tells it to leave.
    fn poll(&mut self, at: usize) -> (Peers, Option<ServerProfile>) {
        let mut peers = Peers::default();
        let mut leaving = None;
        if self.is_bystander(at) {
            return (peers, leaving);
        }

        let Server { cluster, member, .. } = *self.server(at).unwrap();
        let mut others: Vec<usize> = self.reached_from(at).filter(|other| *other != at && self.server(*other).is_some()).collect();
        others.sort_by_key(|other| self.server(*other).unwrap().cluster != cluster);
        for other in others {
            if self.server(other).unwrap().cluster == cluster {
                peers.has_leader |= self.has_leader(other);
                peers.is_removed |= self.has_leader(other) && self.cluster(cluster).voters[at] != member;
                self.adopt(other, at);
                self.adopt(at, other);
                continue;
            }

            // The receiver judges first. It acts on a verdict to leave at its own next poll.
            if !self.is_bystander(other) {
                self.judge(other, at);
            }
            if matches!(self.judge(at, other), Verdict::Join(_) | Verdict::Abandon) {
                leaving = Some(self.profile(other));
            }
        }
        (peers, leaving)
    }

    fn adopt(&mut self, at: usize, peer: usize) {
        if !self.server(peer).unwrap().file.0.rivals.is_empty() {
            let profile = self.profile(peer);
            self.update(at, |verdicts| verdicts.adopt(&profile));
        }
    }

    fn judge(&mut self, at: usize, other: usize) -> Verdict {
        let [own, theirs] = [at, other].map(|at| self.server(at).unwrap().cluster);
        let is_quorum = !self.is_bystander(other) && self.has_quorum(other, |phase| phase != Phase::Stopped);
        self.note_cause(own, theirs, is_quorum);

        let profile = self.profile(other);
        let meeting = Meeting::with(&profile, !self.is_bystander(other));
        let verdict = self.update(at, |verdicts| verdicts.judge(&profile, meeting));
        if self.is_bystander(other) && verdict != Verdict::Apart {
            self.violate(format!("no bystander effect: m{at} has reached the verdict {verdict:?} about one"));
        }
        verdict
    }

    /// Records whether a cluster has met one that justifies a stop.
    fn note_cause(&mut self, own: u64, met: u64, is_quorum: bool) {
        let Truth { claims, rejects, .. } = self.cluster(met).truth;
        let has_new_writes =
            self.cluster(met).writes(self.cluster(met).log.len()) & !self.cluster(own).writes(self.cluster(own).log.len()) != 0;
        let is_successor = claims & (1 << own) != 0 && (has_new_writes || rejects & (1 << own) != 0);
        self.cluster_mut(own).truth.may_stop |= is_quorum || is_successor;
    }

    fn read_store(&mut self, at: usize) {
        let own = self.server(at).unwrap().cluster;
        let ends = self.open_ends();
        ends.iter().for_each(|end| self.note_cause(own, end.cluster_id, false));
        self.update(at, |verdicts| verdicts.judge_store(&ends));
    }

    /// Carries out the steps of the lifecycle for a server that is not running, or is about to stop.
    fn decide(&mut self, at: usize, mut facts: Facts, mut leaving: Option<ServerProfile>) {
        loop {
            match lifecycle::next_step(&facts) {
                Step::Check(Check::Predecessor) => facts.predecessor = Some(self.check_predecessor(at)),
                Step::Check(Check::Peers) => {
                    let (peers, told) = self.poll(at);
                    // Every restore by hand makes a sole voter here.
                    if self.server(at).unwrap().file.0.confirmation.is_some() {
                        let others = self.reached_from(at).filter(|other| *other != at && self.server(*other).is_some());
                        let profiles: Vec<_> = others.map(|other| self.profile(other)).collect();
                        self.update(at, |verdicts| verdicts.check_rollback(&profiles, true));
                    }
                    facts.peers = Some(peers);
                    leaving = told;
                }
                Step::Check(Check::Log) => {
                    let has_left = leaving.take().is_some_and(|other| self.leave(at, &other));
                    facts.fate = Some(self.verdicts(at).fate(has_left));
                }
                Step::Check(Check::Store) => {
                    self.read_store(at);
                    facts.has_read_store = true;
                }
                Step::Start => {
                    let server = self.server_mut(at);
                    if !matches!(server.phase, Phase::Running(_)) {
                        server.phase = Phase::Running(server.len);
                    }
                    return;
                }
                Step::SetAside(_) => return self.machines[at].disk.set_aside(),
                Step::Wait(..) | Step::Fail(_) | Step::Install => return self.server_mut(at).phase = Phase::Stopped,
            }
        }
    }

    fn check_predecessor(&mut self, at: usize) -> Activity {
        let confirmation = self.server(at).unwrap().file.0.confirmation.clone().unwrap_or_default();
        if !confirmation.watermarks.iter().any(|watermark| self.has_heartbeat(watermark.cluster_id)) {
            return Activity::Stopped;
        }
        self.update(at, |verdicts| verdicts.abandon("its predecessor has a heartbeat"));
        Activity::Running(String::new())
    }

    /// Acts on a verdict to leave, and checks that the server may give up its writes.
    fn leave(&mut self, at: usize, other: &ServerProfile) -> bool {
        let verdict = self.update(at, |verdicts| {
            let verdict = verdicts.judge(other, Meeting::with(other, true));
            match verdict {
                Verdict::Abandon => verdicts.abandon("its predecessor has a quorum"),
                Verdict::Join(loss) => {
                    verdicts.file.has_yielded = true;
                    verdicts.file.lost_writes = if loss == Loss::Suffix { "a lost suffix".into() } else { String::new() };
                }
                _ => {}
            }
            verdict
        });
        let Verdict::Join(loss) = verdict else { return verdict == Verdict::Abandon };

        let Server { cluster, len, phase, .. } = *self.server(at).unwrap();
        let own = self.cluster(cluster);
        let successor = self.cluster(other.cluster_id);
        let unasked = own.writes(len) & !successor.writes(successor.log.len()) & !self.given_up_for(other.cluster_id);
        let is_recent = matches!(phase, Phase::Running(start) if unasked & !own.writes(start) != 0);
        if is_recent || (unasked != 0 && loss != Loss::Suffix) {
            self.violate(format!("no unasked rollback: m{at} gives up the writes {unasked:b} for cluster {}", other.cluster_id));
        }
        true
    }

    /// The writes that an operator has agreed to lose, if this cluster serves.
    pub fn given_up_for(&self, id: u64) -> Set {
        let rejects = self.cluster(id).truth.rejects;
        let rejected = self.clusters.iter().zip(1..).filter(|(_, other)| rejects & (1 << other) != 0);
        rejected.fold(self.accepted, |writes, (cluster, _)| writes | cluster.writes(cluster.log.len()))
    }

    /// Lets an empty machine join the one cluster that runs and has no successor, or create one with the other two.
    fn find_cluster(&mut self, at: usize) {
        let is_running =
            |other: &usize| self.server(*other).is_some_and(|server| server.phase != Phase::Stopped) && !self.is_bystander(*other);
        let running: Vec<(usize, LogSummary)> =
            self.reached_from(at).filter(is_running).map(|at| (at, self.verdicts(at).log.unwrap())).collect();
        let is_replaced = |own: &LogSummary| running.iter().any(|(_, other)| other.has_served() && rule::succeeds(other, own));
        let holders: Vec<&(usize, LogSummary)> = running.iter().filter(|(_, own)| !is_replaced(own)).collect();

        if let Some((leader, own)) = holders.iter().find(|(other, _)| self.has_leader(*other))
            && holders.iter().all(|(_, other)| other.cluster_id == own.cluster_id)
        {
            let cluster = self.cluster_mut(own.cluster_id);
            let member = (MACHINES * cluster.log.len() + at + 1) as u64;
            cluster.voters[at] = member;
            let file = Shared(VerdictFile { cluster_id: own.cluster_id, ..VerdictFile::default() }.into());
            let phase = Phase::Running(cluster.log.len());
            self.machines[at].disk.server = Some(Server { cluster: own.cluster_id, member, len: 1, phase, file });
            self.append(*leader, |_| {});
            return self.adopt(at, *leader);
        }

        let is_empty = |other: usize| self.machines[other].disk.server.is_none() && self.machines[other].disk.aside.is_empty();
        if running.is_empty() && self.reached_from(at).filter(|other| *other != SPARE && is_empty(*other)).count() == SPARE {
            self.bootstrap();
        }
    }
}

impl Disk {
    pub fn set_aside(&mut self) {
        self.aside.extend(self.server.take().map(|server| Server { phase: Phase::Stopped, ..server }));
    }
}
