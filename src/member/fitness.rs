//! Tracks fitness to lead and to serve: this member's own [`Condition`], and the leader's assessment of the cluster. A member is *unfit*
//! while it has a `Problem`, such as a full or stalled disk.
//!
//! Each member polls its disks, its links to the other members, and whether its clients' requests succeed. The result is its *condition*,
//! which it sends in its pings. The leader compares its own condition with the conditions of its followers, and [hands over or steps
//! down](super::transfer) when another member would serve better. A member's [own problem](Fitness::problem) also delays its
//! [candidacy](super::election). All findings appear in the log, the metrics, `/health` and the status page.
//!
//! | module | job |
//! |---|---|
//! | [`monitor`] | the polling loop, which collects the problems of all members |
//! | [`stall`], [`lag`], [`outcome`], [`service`] | detect stalled work, late commits and unanswered requests |
//! | [`own_problem`] | whether this member should lead, and whether it can serve |
//! | [`leader_view`], [`verdict`] | whether another member would lead better |
//! | [`room`] | whether puts may enter a log while disks are full |

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::context::MemberContext;
use super::leader_client::LeaderClient;
use super::lost_entries::LostEntries;
use crate::member::background::BackgroundWriter;
use crate::proto::stream::{Condition, Problem};
use crate::util::sync::lock;

pub(super) use room::needs_space;
use service::Service;
use stall::StallDetector;
pub(super) use verdict::{Follower, LeaderView, Reason, StepDown};

mod lag;
mod leader_view;
mod monitor;
mod outcome;
mod own_problem;
mod room;
mod service;
mod stall;
mod verdict;

/// The number of polls per election timeout. `POLLS` applies on a leader or while a disk is busy; `IDLE_POLLS` applies on an idle follower.
pub(super) const POLLS: u32 = 10;
pub(super) const IDLE_POLLS: u32 = 2;

/// The maximum time by which a slow disk may extend election waits, in election timeouts.
const EXTENSION_TIMEOUTS_MAX: u32 = 10;

/// A follower that responds but acknowledges no entry for this many election timeouts counts as not replicating.
const REPLICATION_TIMEOUTS: u32 = 5;

/// The estimated disk space of a lease. It is added to the state's size, because the history's byte count does not include leases.
const LEASE_BYTES: u64 = 256;

/// Tracks this member's fitness to lead, and the known problems of all members.
pub(crate) struct Fitness {
    ctx: Arc<MemberContext>,
    background: Arc<BackgroundWriter>,
    /// Tracks whether this member's log lacks entries that it has acknowledged.
    pub(super) lost_entries: LostEntries,
    /// Detects late commits and failing requests, the problems that this member's clients see.
    service: Service,
    is_stopping: AtomicBool,
    disks: Mutex<Disks>,
    /// The members with a problem, as of the last poll.
    problems: Mutex<BTreeMap<u64, Problem>>,
    /// As the leader, how long each follower has failed to acknowledge a further entry.
    replication: Mutex<BTreeMap<u64, StallDetector>>,
}

#[derive(Clone, Copy, Default)]
struct Disks {
    /// Times the writes of the Raft log.
    log: StallDetector,
    /// Times the background writer's whole turns (iterations of its loop), so that members can compare their speed.
    state: StallDetector,
    /// Times the steps within a turn. This tells a stalled disk from a turn that is long but makes progress, as after a large delete.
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

    /// Like [`is_disk_full`](Self::is_disk_full), but only by a measurement of the free space, not by an estimate from recent writes.
    pub(super) fn is_disk_measured_full(&self) -> bool {
        self.background.is_measured_full() || self.ctx.wal.space_low()
    }

    /// Whether any stored data is known to be damaged.
    pub fn is_damaged(&self) -> bool {
        self.ctx.store().history().damage().first().is_some() || self.ctx.wal.is_damaged()
    }

    /// Records a commit that another member has announced, whether or not this member has the entry.
    pub(super) fn record_commit(&self, index: u64) {
        self.service.record_commit(index);
    }

    /// The configured election timeout, plus the time for two syncs of this member's log at its present speed.
    pub(super) fn election_timeout(&self) -> Duration {
        self.extend_timeout(lock(&self.disks).log.latency())
    }

    /// The configured election timeout, plus the time for two slow syncs. Unlike [`election_timeout`](Self::election_timeout), it also
    /// counts recent stalls that have ended, and takes the slower of two logs: member `id`'s and this member's.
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

    /// The report that this member sends to the others.
    fn condition(&self) -> Condition {
        let problem = self.problem();
        let Disks { log, state, .. } = *lock(&self.disks);
        // Whether voter `id` would count towards a quorum if this member were the leader. The `None` arm covers this member itself, which
        // has no link, and counts only if it has no problem.
        let is_reached = |id: &u64| match self.ctx.network.transport.get(*id) {
            // A slow link counts against this member's fitness to lead. An interrupted link fails in at least one direction, so the voter
            // might be unable to forward its clients' requests.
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

    /// The last condition that another member has sent.
    fn reported(&self, id: u64) -> Option<Condition> {
        self.ctx.network.transport.get(id)?.condition()
    }

    /// The problem of any member, as of the last poll.
    pub fn problem_of(&self, id: u64) -> Option<Problem> {
        lock(&self.problems).get(&id).copied()
    }

    /// Whether a follower responds to this leader but acknowledges no entries, whatever problem it reports.
    fn has_stopped_replicating(&self, id: u64) -> bool {
        lock(&self.replication).get(&id).is_some_and(|stall| stall.current() >= REPLICATION_TIMEOUTS * self.ctx.options.election_timeout)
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

/// Whether a leader can count on a follower with this problem to store entries. Two problems are harmless here: a follower that has lost
/// entries only needs them sent again, and a follower with damaged data still appends to its log.
fn completes_quorum(problem: Problem) -> bool {
    matches!(problem, Problem::None | Problem::LostEntries | Problem::Damaged)
}

/// The problem that a member's clients see, whichever member causes it. `Behind`, for committed entries that wait too long to be applied,
/// takes precedence over `RequestsFailing`. `failing_leader` is the id of the member's leader while requests fail, and otherwise 0.
fn outcome_problem(condition: &Condition) -> Option<Problem> {
    condition.is_lagging.then_some(Problem::Behind).or((condition.failing_leader != 0).then_some(Problem::RequestsFailing))
}
