//! Tracks fitness to lead and to serve: this member's own [`Condition`], and the leader's assessment of the cluster.
//!
//! Each member polls its disks, its links and the outcomes for its clients ([`service`]), and sends the result in its pings. The leader
//! compares its own condition with the conditions of its followers ([`verdict`]), and [hands over or steps down](super::transfer) when
//! another member would serve better. A member's [own problem](Fitness::problem) also delays its [candidacy](super::election). All findings
//! appear in the log, the metrics, `/health` and the status page.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use super::context::MemberContext;
use super::leader_client::LeaderClient;
use super::leadership::matched;
use super::lost_entries::LostEntries;
use crate::member::background::BackgroundWriter;
use crate::proto::stream::{Condition, Problem};
use crate::util::sync::lock;

pub(super) use room::needs_space;
use service::{Findings, Service};
use stall::StallDetector;
pub(super) use verdict::{Follower, LeaderView, Reason, Verdict};

mod lag;
mod leader_view;
mod outcome;
mod room;
mod service;
mod stall;
mod verdict;

/// The number of polls per election timeout. `POLLS` applies on a leader or while a disk is busy; `IDLE_POLLS` applies on an idle follower.
pub(super) const POLLS: u32 = 10;
pub(super) const IDLE_POLLS: u32 = 2;

/// The number of election timeouts without progress after which a disk counts as stalled. A shorter delay may just be a slow sync.
const STALL_TIMEOUTS: u32 = 3;

/// The maximum time by which a slow disk may extend election waits, in election timeouts.
const EXTENSION_TIMEOUTS_MAX: u32 = 10;

/// A follower that responds but acknowledges no entry for this many election timeouts counts as not replicating.
const REPLICATION_TIMEOUTS: u32 = 5;

/// The estimated disk space of a lease, which the bytes in use do not include.
const LEASE_BYTES: u64 = 256;

/// Tracks this member's fitness to lead, and the known problems of all members.
pub(crate) struct Fitness {
    ctx: Arc<MemberContext>,
    background: Arc<BackgroundWriter>,
    pub(super) lost_entries: LostEntries,
    service: Service,
    is_stopping: AtomicBool,
    disks: Mutex<Disks>,
    /// The members with a problem, as of the last poll.
    problems: Mutex<BTreeMap<u64, Problem>>,
    /// As the leader, the wait for each follower to acknowledge an entry.
    replication: Mutex<BTreeMap<u64, StallDetector>>,
}

#[derive(Clone, Copy, Default)]
struct Disks {
    log: StallDetector,
    /// Times the background writer's whole turns, so that members can compare their speed.
    state: StallDetector,
    /// Times the steps within a turn. After a large delete, or on a slow disk, a long turn still makes progress.
    state_steps: StallDetector,
}

impl Fitness {
    pub(super) fn new(ctx: Arc<MemberContext>, background: Arc<BackgroundWriter>, leader: Arc<LeaderClient>) -> Arc<Fitness> {
        let service = Service::new(ctx.clone(), leader);
        let lost_entries = LostEntries::new(ctx.clone());
        let is_stopping = AtomicBool::new(false);
        Arc::new(Fitness {
            ctx,
            background,
            lost_entries,
            service,
            is_stopping,
            disks: Mutex::default(),
            problems: Mutex::default(),
            replication: Mutex::default(),
        })
    }

    // ---- This member

    /// Marks this member as stopping, so that it is not made the leader.
    pub fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.announce();
    }

    /// Whether the state disk or the log disk is too full for puts.
    pub fn is_disk_full(&self) -> bool {
        self.background.is_full() || self.ctx.wal.space_low()
    }

    /// Whether a measurement has confirmed that a disk is [full](Self::is_disk_full).
    pub(super) fn is_disk_measured_full(&self) -> bool {
        self.background.is_measured_full() || self.ctx.wal.space_low()
    }

    /// Whether any stored data is known to be damaged.
    pub fn is_damaged(&self) -> bool {
        self.ctx.store().history().damage().first().is_some() || self.ctx.wal.is_damaged()
    }

    /// The most serious reason why this member should not lead. A stall is remembered for a while after it has ended.
    pub fn problem(&self) -> Problem {
        let Disks { log, state, .. } = *lock(&self.disks);
        let timeout = self.ctx.options.election_timeout;
        let has_entry = |index: u64| self.ctx.raft.metrics().borrow_watched().local_committed.is_some_and(|id| id.index >= index);
        // Tolerate a longer stall without a backlog, because clients wait for the state disk only once many writes have accumulated.
        let state_limit = if self.ctx.store().history().is_behind() { timeout } else { STALL_TIMEOUTS * timeout };
        let problems = [
            (self.is_stopping.load(Ordering::Relaxed), Problem::Stopping),
            (self.ctx.is_quarantined(), Problem::Corrupt),
            (self.ctx.machine.is_paused(), Problem::Rebuilding),
            (self.lost_entries.is_catching_up(), Problem::LostEntries),
            (self.is_disk_full(), Problem::DiskFull),
            (log.recent() >= timeout, Problem::LogStalled),
            (state.recent() >= state_limit, Problem::StateStalled),
            (self.service.overdue_entry().is_some_and(has_entry), Problem::ApplyBacklog),
            (self.is_damaged(), Problem::Damaged),
        ];
        problems.into_iter().find_map(|(holds, problem)| holds.then_some(problem)).unwrap_or(Problem::None)
    }

    /// Returns this member's problem if it prevents serving right now. A disk that is slow but makes progress does not count.
    pub fn serious_problem(&self) -> Option<Problem> {
        let Disks { log, state_steps, .. } = *lock(&self.disks);
        let limit = STALL_TIMEOUTS * self.ctx.options.election_timeout;

        // `problem` also reports stalls that have ended, and they hide the problems after them. Only a stall in progress counts here.
        match self.problem() {
            Problem::Rebuilding => Some(Problem::Rebuilding),
            _ if self.is_damaged() && log.current().max(state_steps.current()) < limit => Some(Problem::Damaged),
            problem @ (Problem::DiskFull | Problem::LostEntries) => Some(problem),
            _ if log.current() >= limit => Some(Problem::LogStalled),
            _ if state_steps.current() >= limit => Some(Problem::StateStalled),
            Problem::ApplyBacklog => Some(Problem::ApplyBacklog),
            _ => self
                .problem_of(self.ctx.id())
                .filter(|problem| *problem == Problem::NotReplicating)
                .or(outcome_problem(&self.service.condition())),
        }
    }

    /// Whether this member is unfit only because a stall is still remembered.
    pub(super) fn is_recovering(&self) -> bool {
        let Disks { log, state, .. } = *lock(&self.disks);
        matches!(self.problem(), Problem::LogStalled | Problem::StateStalled)
            && log.current().max(state.current()) < self.ctx.options.election_timeout
    }

    /// Records a commit that another member has announced, whether or not this member has the entry.
    pub(super) fn record_commit(&self, index: u64) {
        self.service.record_commit(index);
    }

    /// Returns the disk problem, if any, that would cause further entries or a snapshot to accumulate in memory.
    pub(super) fn backlog(&self) -> Option<Problem> {
        if self.ctx.store().history().is_far_behind() {
            return Some(Problem::StateStalled);
        }
        (lock(&self.disks).log.current() >= self.ctx.request_timeout()).then_some(Problem::LogStalled)
    }

    /// The configured election timeout, plus the time for two syncs of this member's log at its present speed.
    pub(super) fn election_timeout(&self) -> Duration {
        self.extend_timeout(lock(&self.disks).log.latency())
    }

    /// The election timeout, plus the time for two of the slowest recent syncs of member `id`'s log or of this member's log.
    pub(super) fn election_timeout_of(&self, id: u64) -> Duration {
        let delay_ms = self.reported(id).map_or(0, |condition| condition.log_delay_ms);
        self.extend_timeout(lock(&self.disks).log.recent().max(Duration::from_millis(delay_ms)))
    }

    /// The longest [`election_timeout_of`](Self::election_timeout_of) any voter.
    pub(super) fn slowest_election_timeout(&self) -> Duration {
        let stored = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        stored.voter_ids().map(|id| self.election_timeout_of(id)).fold(self.election_timeout(), Duration::max)
    }

    fn extend_timeout(&self, log_delay: Duration) -> Duration {
        let timeout = self.ctx.options.election_timeout;
        timeout + log_delay.saturating_mul(2).min(EXTENSION_TIMEOUTS_MAX * timeout)
    }

    fn condition(&self) -> Condition {
        let problem = self.problem();
        let Disks { log, state, .. } = *lock(&self.disks);
        let is_reached = |id: &u64| match self.ctx.network.transport.get(*id) {
            // Such a link is too slow for leading, or the member cannot forward its clients' requests over it.
            Some(link) if link.is_slower_than(self.ctx.options.election_timeout / 2) || link.is_interrupted() => false,
            Some(link) => link.is_connected() && completes_quorum(link.condition().unwrap_or_default().problem()),
            None => *id == self.ctx.id() && problem == Problem::None,
        };

        // Only a leader can tell that a follower takes no entries.
        let is_not_replicating = |(id, problem): (&u64, &Problem)| (*problem == Problem::NotReplicating).then_some(*id);
        let is_leader = self.ctx.leadership.is_leader();
        let not_replicating = if is_leader { lock(&self.problems).iter().filter_map(is_not_replicating).collect() } else { Vec::new() };

        let store = self.ctx.store();
        let history = store.history();
        let lease_bytes = lock(&self.ctx.machine.lessor).len() as u64 * LEASE_BYTES;
        Condition {
            // 0 stands for an unknown size, so an empty state on disk reports 1.
            state_bytes: if history.backend().is_in_memory() { 0 } else { (history.live_bytes() + lease_bytes).max(1) },
            is_disk_full: self.is_disk_full(),
            not_replicating,
            problem: problem.into(),
            log_delay_ms: log.recent().as_millis() as u64,
            state_delay_ms: state.recent().as_millis() as u64,
            reaches: self.ctx.leadership.presumed_voters().into_iter().filter(is_reached).collect(),
            ..self.service.condition()
        }
    }

    /// Sends this member's condition to the others, if it has changed.
    pub(super) fn announce(&self) {
        self.ctx.network.transport.announce(self.condition());
    }

    // ---- The other members

    fn reported(&self, id: u64) -> Option<Condition> {
        self.ctx.network.transport.get(id)?.condition()
    }

    /// The problem of any member, as of the last poll.
    pub fn problem_of(&self, id: u64) -> Option<Problem> {
        lock(&self.problems).get(&id).copied()
    }

    // ---- Polling

    /// Polls this member's disks, links and outcomes for as long as the cluster has other members.
    pub(super) async fn monitor(self: Arc<Self>) {
        let timeout = self.ctx.options.election_timeout;
        let mut links = self.ctx.network.transport.changes();
        let mut period = timeout / POLLS;
        loop {
            self.lost_entries.clear_if_caught_up().await;
            self.announce();
            let is_joining = self.ctx.identity.joined && !self.ctx.leadership.is_member();
            if !self.ctx.leadership.has_peers() && !is_joining {
                *lock(&self.disks) = Disks::default();
                self.service.reset();
                self.publish(BTreeMap::new());
                self.ctx.leadership.peers().await;
            }

            // A link that comes or goes changes the voters that this member reaches, and the others learn that at once.
            let mut tick = std::pin::pin!(self.ctx.next_tick(period));
            while tokio::select! { biased; () = &mut tick => false, _ = links.changed() => true } {
                self.announce();
            }

            let log_at = self.ctx.wal.waits_at();
            let state_at = self.background.works_at();
            let state_progress = self.background.progress();
            {
                let mut disks = lock(&self.disks);
                disks.log.poll(log_at, period, timeout);
                disks.state.poll(state_at, period, timeout);
                disks.state_steps.poll(state_progress, period, timeout);
            }
            let is_waiting = self.service.poll(self.findings(), period);
            self.publish(self.find_problems(period));

            let is_busy = is_waiting || log_at.is_some() || state_at.is_some() || self.lost_entries.is_catching_up();
            period = timeout / if is_busy || self.ctx.leadership.is_leader() { POLLS } else { IDLE_POLLS };
        }
    }

    fn findings(&self) -> Findings {
        let is_named = self.reported(self.ctx.leadership.leader()).is_some_and(|leader| leader.not_replicating.contains(&self.ctx.id()));
        Findings { election_timeout: self.slowest_election_timeout(), is_starved: is_named && self.problem() == Problem::None }
    }

    /// The problems that the members report, and the followers whose replication has stalled.
    fn find_problems(&self, period: Duration) -> BTreeMap<u64, Problem> {
        let own = Condition { problem: self.problem().into(), ..self.service.condition() };
        let timeout = self.ctx.options.election_timeout;
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        lock(&self.replication).retain(|id, _| membership.get_node(id).is_some());

        let named_by_leader = self.reported(self.ctx.leadership.leader()).unwrap_or_default().not_replicating;
        let problems = membership.nodes().map(|(&id, _)| {
            let reported = if id == self.ctx.id() { own.clone() } else { self.reported(id).unwrap_or_default() };

            // A follower's silence is a matter for elections, and a transfer in progress is no stall.
            let lags = now.state == ServerState::Leader && id != self.ctx.id() && matched(&now, id) < now.last_log_index.unwrap_or(0);
            let waits = lags && !self.is_receiving(id) && self.ctx.leadership.contact(&now, id).recent;
            lock(&self.replication).entry(id).or_default().poll(waits.then(|| matched(&now, id)), period, timeout);

            let is_stalled = self.has_stopped_replicating(id) || named_by_leader.contains(&id);
            let problem = match reported.problem() {
                Problem::None if is_stalled => Problem::NotReplicating,
                Problem::None => outcome_problem(&reported).unwrap_or(Problem::None),
                problem => problem,
            };
            (id, problem)
        });

        // A corrupt member is reported by its alarm, and stopping is not a fault.
        problems.filter(|(_, problem)| ![Problem::None, Problem::Stopping, Problem::Corrupt].contains(problem)).collect()
    }

    /// Whether a follower responds to this leader but acknowledges no entries, whatever problem it reports.
    fn has_stopped_replicating(&self, id: u64) -> bool {
        lock(&self.replication).get(&id).is_some_and(|stall| stall.current() >= REPLICATION_TIMEOUTS * self.ctx.options.election_timeout)
    }

    /// Whether a large append or a snapshot to a follower is making progress. Without streams, any snapshot is assumed to.
    fn is_receiving(&self, id: u64) -> bool {
        let Some(link) = self.ctx.network.transport.get(id) else { return false };
        let timeout = self.ctx.options.election_timeout;
        if self.ctx.counters().peers.get(id).is_some_and(|peer| peer.is_sent_snapshot()) {
            return link.round_trip().is_none() || link.has_transferred_within(timeout);
        }
        link.entries_transferred().is_some_and(|at| at.elapsed() < timeout)
    }

    /// Logs the problems that have begun or ended, and updates the metrics.
    fn publish(&self, problems: BTreeMap<u64, Problem>) {
        let mut known = lock(&self.problems);
        if *known == problems {
            return;
        }
        for (id, problem) in problems.iter().filter(|(id, problem)| known.get(id) != Some(problem)) {
            tracing::warn!(member = %self.ctx.label(*id), cause = problem.label(), "a member is unfit: {}", problem.description());
        }
        for (id, problem) in known.iter().filter(|(id, _)| !problems.contains_key(id)) {
            tracing::info!(member = %self.ctx.label(*id), cause = problem.label(), "a member is no longer known to be unfit");
        }
        self.ctx.counters().peers.set_unfit(problems.iter().map(|(id, problem)| (*id, problem.label())).collect());
        *known = problems;
    }
}

/// Whether a leader can count on a follower with this problem. One that has lost entries only needs a leader that can send them.
fn completes_quorum(problem: Problem) -> bool {
    matches!(problem, Problem::None | Problem::LostEntries | Problem::Damaged)
}

/// The problem that a member's clients see, whichever member causes it.
fn outcome_problem(condition: &Condition) -> Option<Problem> {
    condition.is_lagging.then_some(Problem::Behind).or((condition.failing_leader != 0).then_some(Problem::RequestsFailing))
}
