//! Tracks whether this member can serve its clients, by two outcomes: whether it applies the cluster's commits, and whether its requests to
//! the leader are answered. A commit *waits* from the time that this member learns of it until the member has applied it.
//!
//! ```text
//! commits wait for half a request timeout    lagging: the health check fails
//! commits wait for a request timeout         the member sheds its clients (sends them away), if another voter is up to date
//! requests to the leader get no answer       the health check fails, and the leader hands over if another member would serve more voters
//! ```
//!
//! # Invariants
//! - A member that has applied all commits keeps its clients, unless it is replacing its state.
//! - While this member does not hear the leader, unanswered requests do not count against that leader, because elections handle that case.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use super::super::context::MemberContext;
use super::super::leader_client::{CALL_KINDS, CallActivity, LeaderClient};
use super::lag::LagDetector;
use super::outcome::{FailureDetector, Suspects, WaitLimits};
use crate::proto::stream::Condition;
use crate::runtime::environment::{Fault, has_planted_bug};
use crate::util::sync::lock;

/// Requests count as failing after a stall of this many election timeouts, and of at least [`STALL_MIN`]. A stall is a time with neither an
/// answer nor progress on a large transfer.
const STALL_TIMEOUTS: u32 = 2;
const STALL_MIN: Duration = Duration::from_secs(2);

pub(super) struct Service {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    /// The index of the newest commit that another member has announced since the term last changed.
    announced_commit: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    term: u64,
    lag: LagDetector,
    /// On a follower, one detector for each kind of call to the leader: the first for writes, the second for read confirmations and lease
    /// renewals. A leader uses only the first, for its own uncommitted entries.
    requests: [FailureDetector; CALL_KINDS],
    /// The index that this member had committed at the last poll.
    committed: u64,
    /// The current leader, while it fails to serve this member.
    failing_leader: Option<u64>,
    /// The members that have recently failed to serve this member while they led. `condition` reports them to the peers.
    suspects: Suspects,
}

/// The inputs of a poll that come from the other checks of [`Fitness`](super::Fitness).
pub(super) struct Findings {
    /// The election timeout, extended for the slowest voter's disk.
    pub election_timeout: Duration,
    /// Whether the leader's entries do not arrive, although this member has no problem of its own.
    pub is_starved: bool,
}

impl Service {
    pub fn new(ctx: Arc<MemberContext>, leader: Arc<LeaderClient>) -> Service {
        Service { ctx, leader, announced_commit: AtomicU64::new(0), state: Mutex::default() }
    }

    pub fn record_commit(&self, index: u64) {
        self.announced_commit.fetch_max(index, Ordering::Relaxed);
    }

    /// The committed index that this member has failed to apply for half a request timeout, if any.
    pub fn overdue_entry(&self) -> Option<u64> {
        let lag = lock(&self.state).lag;
        (lag.lag() >= self.ctx.request_timeout() / 2).then_some(lag.target())
    }

    /// This member's `Condition` (its report to its peers), with only the fields that concern its clients. A `failing_leader` of 0 means
    /// none.
    pub fn condition(&self) -> Condition {
        let is_lagging = self.overdue_entry().is_some();
        let state = lock(&self.state);
        Condition {
            committed: state.committed,
            is_lagging,
            failing_leader: state.failing_leader.unwrap_or(0),
            failed_leaders: state.suspects.ids(self.ctx.options.election_timeout),
            ..Condition::default()
        }
    }

    /// Forgets everything, because this member has no peers any more.
    pub fn reset(&self) {
        *lock(&self.state) = State::default();
        self.ctx.set_shedding(false);
    }

    /// Updates the detectors, and starts or stops shedding clients. `period` is the time since the previous poll. Returns whether entries
    /// or requests are waiting, so that the next poll should come soon.
    pub fn poll(&self, findings: Findings, period: Duration) -> bool {
        let ctx = &self.ctx;
        let leadership = &ctx.leadership;
        let (committed, last) = {
            let metrics = ctx.raft.metrics();
            let now = metrics.borrow_watched();
            (now.local_committed.map_or(0, |id| id.index), now.last_log_index.unwrap_or(0))
        };
        // `leader` is 0 if no leader is known.
        let leader = leadership.leader();
        let term = leadership.term();

        // Collect the conditions that the other voters report. A joining member does not know the voters yet, and presumes that all its
        // peers vote. Add the leader explicitly, because this member's membership may be too old to list it. A connected peer that has
        // reported nothing counts as not lagging.
        let links: Vec<_> =
            leadership.presumed_voters().into_iter().chain([leader]).filter_map(|id| ctx.network.transport.get(id)).collect();
        let peers: Vec<Condition> =
            links.iter().filter(|link| link.is_connected()).map(|link| link.condition().unwrap_or_default()).collect();

        let is_leader = leadership.is_leader();
        // `timeout` is the configured election timeout; `findings.election_timeout` is the one that is extended for slow disks.
        let timeout = ctx.options.election_timeout;
        // A large append or a snapshot explains a wait. A leader considers all its links, and a follower only its link to the leader.
        let is_transferring = links.iter().filter(|link| is_leader || link.id() == leader).any(|link| link.has_transferred_within(timeout));
        // `heard()` is the time of the last message from a leader, or of the last progress on a large append.
        let hears_leader =
            leader != 0 && (is_leader || leadership.heard().is_some_and(|heard| heard.elapsed() < findings.election_timeout));
        let applied = ctx.machine.applied_log_id().map_or(0, |id| id.index);

        // Reset the request detectors in a new term, and while no leader is heard: the waits so far are not the current leader's fault.
        let mut state = lock(&self.state);
        let is_new_term = std::mem::replace(&mut state.term, term) != term;
        if is_new_term {
            self.announced_commit.store(0, Ordering::Relaxed);
        }
        if is_new_term || !hears_leader {
            self.leader.forget_calls();
            state.requests = Default::default();
        }

        // Measure the lag behind the newest commit that any member is known to have.
        let announced = self.announced_commit.load(Ordering::Relaxed);
        let cluster_commit = peers.iter().map(|peer| peer.committed).fold(committed.max(announced), u64::max);
        state.lag.poll(applied, cluster_commit, period);

        // Find out, for each detector, whether requests wait and whether any was answered since the last poll. A leader sends no calls to
        // itself, so its uncommitted entries count as waiting requests, and a commit counts as an answer.
        let own_log = CallActivity { is_waiting: last > committed, has_answer: state.committed != committed };
        state.committed = committed;
        let activities = if is_leader { [own_log, CallActivity::default()] } else { self.leader.take_activity() };

        // `stalled` limits a wait without progress, and `total` limits it even during a large transfer. `total` is below the request
        // timeout, so that the failure is detected before the request gives up.
        let limits =
            WaitLimits { stalled: STALL_MIN.max(STALL_TIMEOUTS * findings.election_timeout), total: ctx.request_timeout() - timeout };
        for (detector, activity) in state.requests.iter_mut().zip(activities) {
            detector.poll(activity, is_transferring, period, limits);
        }

        // Report a leader that fails this member, and remember that leader as a suspect unless it is this member itself.
        let fails = hears_leader && (findings.is_starved || state.requests.iter().any(FailureDetector::is_failing));
        state.failing_leader = (fails && !has_planted_bug(Fault::OutcomesIgnored)).then_some(leader);
        let suspect = if is_leader { None } else { state.failing_leader.map(|leader| (leader, term)) };
        state.suspects.poll(suspect, period, timeout);

        // A lagging member sheds its clients only if some peer is up to date, and can serve them. A member that has paused applying
        // entries, to replace its state, always sheds them.
        let is_behind = state.lag.lag() >= ctx.request_timeout();
        drop(state);
        let sheds = is_behind && peers.iter().any(|peer| !peer.is_lagging) && !has_planted_bug(Fault::NoShedding);
        ctx.set_shedding(sheds || ctx.machine.is_paused());
        applied < cluster_commit || activities.iter().any(|activity| activity.is_waiting)
    }
}
