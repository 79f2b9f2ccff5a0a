//! Tracks fitness to lead and to serve: this member's own [`Condition`], and the leader's assessment of the cluster.
//!
//! Each member polls its disks, its links and the outcomes for its clients ([`service`]), and sends the result in its pings. The leader
//! compares its own condition with the conditions of its followers ([`verdict`]), and [hands over or steps down](super::transfer) when
//! another member would serve better. The same findings delay an unfit member's [candidacy](super::election), and appear in the log, the
//! metrics, `/health` and the status page.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};

use super::context::MemberContext;
use super::leader_client::LeaderClient;
use super::leadership::{is_quorum, matched};
use super::lost_entries::LostEntries;
use super::peer_monitor::ping_gap_max;
use crate::background::BackgroundWriter;
use crate::proto::stream::{Condition, Problem};
use crate::raft::{Membership, TypeConfig};
use crate::util::sync::lock;

use service::{Findings, Service};
use stall::StallDetector;
pub(super) use verdict::{Follower, LeaderView, Reason, Verdict};

mod lag;
mod outcome;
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

/// The maximum number of entries by which a voter may lag and still take over leadership. Nothing is proposed until it has caught up.
const LAG_MAX: u64 = 1000;

/// A follower that responds but acknowledges no entry for this many election timeouts counts as not replicating.
const REPLICATION_TIMEOUTS: u32 = 5;

/// The number of election timeouts for which a member must have led before it may [guess](Fitness::assumed_condition) that a follower would
/// be a better leader. If all guesses are wrong, leadership moves once per such period.
const GUESS_TIMEOUTS: u32 = 5;

/// The maximum number of times that the `GUESS_TIMEOUTS` period is doubled. A leader that can commit, but only over poor links, doubles the
/// period after each term in which it has guessed, because the other members' links may be just as poor.
const GUESS_DOUBLINGS_MAX: u32 = 12;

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
    /// The last term in which this member guessed because of poor links, and the number of such terms since its links were last good.
    link_guesses: Mutex<(u64, u32)>,
}

#[derive(Clone, Copy, Default)]
struct Disks {
    log: StallDetector,
    state: StallDetector,
}

/// The state of a leader's quorum.
struct Quorums {
    /// Whether a quorum has responded recently.
    has_quorum: bool,
    /// Whether a quorum has responded recently and also accepts entries.
    can_commit: bool,
    /// Whether a quorum has responded recently over links that are not [poor](Fitness::has_poor_link).
    has_good_links: bool,
    /// Whether the voters that have responded recently are a quorum without this leader.
    is_dispensable: bool,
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
            link_guesses: Mutex::default(),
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

    /// The most serious reason why this member should not lead. A stall is remembered for a while after it has ended.
    pub fn problem(&self) -> Problem {
        let (Disks { log, state }, timeout) = (*lock(&self.disks), self.ctx.options.election_timeout);
        let has_entry = |index: u64| self.ctx.raft.metrics().borrow_watched().local_committed.is_some_and(|id| id.index >= index);
        // Tolerate a longer stall without a backlog, because clients wait for the state disk only once many writes have accumulated.
        let state_limit = if self.ctx.store().history().is_behind() { timeout } else { STALL_TIMEOUTS * timeout };
        let problems = [
            (self.is_stopping.load(Ordering::Relaxed), Problem::Stopping),
            (self.ctx.is_quarantined(), Problem::Corrupt),
            (self.lost_entries.is_catching_up(), Problem::LostEntries),
            (self.is_disk_full(), Problem::DiskFull),
            (log.recent() >= timeout, Problem::LogStalled),
            (state.recent() >= state_limit, Problem::StateStalled),
            (self.service.overdue_entry().is_some_and(has_entry), Problem::ApplyBacklog),
        ];
        problems.into_iter().find_map(|(holds, problem)| holds.then_some(problem)).unwrap_or(Problem::None)
    }

    /// Returns this member's problem if it prevents serving right now. A disk that is slow but makes progress does not count.
    pub fn serious_problem(&self) -> Option<Problem> {
        let (Disks { log, state }, limit) = (*lock(&self.disks), STALL_TIMEOUTS * self.ctx.options.election_timeout);
        match self.problem() {
            problem @ (Problem::DiskFull | Problem::LostEntries) => Some(problem),
            _ if log.current() >= limit => Some(Problem::LogStalled),
            _ if state.current() >= limit => Some(Problem::StateStalled),
            Problem::ApplyBacklog => Some(Problem::ApplyBacklog),
            _ => self
                .problem_of(self.ctx.id())
                .filter(|problem| *problem == Problem::NotReplicating)
                .or(outcome_problem(&self.service.condition())),
        }
    }

    /// Whether this member is unfit only because a stall is still remembered.
    pub(super) fn is_recovering(&self) -> bool {
        let Disks { log, state } = *lock(&self.disks);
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
        let (problem, Disks { log, state }) = (self.problem(), *lock(&self.disks));
        let stored = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        let ping_gap = ping_gap_max(stored.membership(), self.ctx.id());
        let is_reached = |id: &u64| match self.ctx.network.transport.get(*id) {
            Some(_) if self.has_poor_link(*id, ping_gap) => false,
            Some(link) => link.is_connected() && link.condition().is_none_or(|condition| completes_quorum(condition.problem())),
            None => *id == self.ctx.id() && problem == Problem::None,
        };
        let is_not_replicating = |(id, problem): (&u64, &Problem)| (*problem == Problem::NotReplicating).then_some(*id);
        let not_replicating =
            lock(&self.problems).iter().filter_map(is_not_replicating).filter(|_| self.ctx.leadership.is_leader()).collect();
        // A member that is joining may vote before it knows the voters.
        let voters: Vec<u64> = if self.ctx.leadership.is_member() {
            stored.voter_ids().collect()
        } else {
            self.ctx.network.transport.linked_ids().into_iter().chain([self.ctx.id()]).collect()
        };
        Condition {
            not_replicating,
            problem: problem.into(),
            log_delay_ms: log.recent().as_millis() as u64,
            state_delay_ms: state.recent().as_millis() as u64,
            reaches: voters.into_iter().filter(is_reached).collect(),
            ..self.service.condition()
        }
    }

    fn announce(&self) {
        self.ctx.network.transport.announce(self.condition());
    }

    // ---- The other members

    fn reported(&self, id: u64) -> Option<Condition> {
        self.ctx.network.transport.get(id)?.condition()
    }

    /// Whether the link to a member is unsuitable for leading: it is too slow, or the member cannot forward its clients' requests over it.
    fn has_poor_link(&self, id: u64, ping_gap: Duration) -> bool {
        let timeout = self.ctx.options.election_timeout;
        self.ctx.network.transport.get(id).is_some_and(|link| link.is_slower_than(timeout / 2) || link.is_one_way(ping_gap))
    }

    /// The problem of any member, as of the last poll.
    pub fn problem_of(&self, id: u64) -> Option<Problem> {
        lock(&self.problems).get(&id).copied()
    }

    /// Returns this leader's view of the cluster. `tenure` is how long this member has been the leader.
    pub(super) fn leader_view(&self, tenure: Duration) -> LeaderView {
        let own = self.condition();
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let id = self.ctx.id();
        let membership = now.membership_config.membership();
        let Quorums { has_quorum, can_commit, has_good_links, is_dispensable } = self.quorums(&now, tenure);
        let (Disks { log, state }, timeout) = (*lock(&self.disks), self.ctx.options.election_timeout);
        let has_stalled = log.current().max(state.current()) >= STALL_TIMEOUTS * timeout;
        let is_blocked = !can_commit || has_stalled || own.problem() == Problem::DiskFull;
        let may_guess = has_quorum
            && tenure >= GUESS_TIMEOUTS * timeout
            && (is_blocked || (is_dispensable && self.may_guess_for_links(now.current_term, tenure, has_good_links)));
        let followers = membership.voter_ids().filter(|voter| *voter != id && self.is_ready(&now, *voter)).map(|voter| {
            let condition = self.reported(voter).unwrap_or_else(|| self.assumed_condition(membership, may_guess));
            Follower { id: voter, matched: self.known_log(&now, voter), condition }
        });
        let followers = followers.filter(|follower| !self.ctx.machine.is_corrupt(follower.id)).collect();
        let is_listed = |membership: &crate::raft::StoredMembership| membership.membership().get_node(&id).is_some();
        let reports = || membership.voter_ids().filter(|voter| *voter != id).filter_map(|voter| Some((voter, self.reported(voter)?)));
        let failures = reports()
            .chain([(id, own.clone())])
            .flat_map(|(voter, report)| report.failed_leaders.into_iter().map(move |failed| (voter, failed)));
        LeaderView {
            has_other_quorum: reports().any(|(_, report)| {
                is_quorum(&report.reaches.into_iter().filter(|voter| *voter != id).collect(), membership.get_joint_config())
            }),
            unserved: reports().filter(|(_, report)| report.failing_leader == id).map(|(voter, _)| voter).collect(),
            failures: failures.collect(),
            id,
            is_removed: !is_listed(&now.membership_config) && !is_listed(&now.committed_membership_config),
            has_quorum,
            can_commit,
            log_wait: log.current(),
            state_wait: state.current(),
            condition: own,
            followers,
            voter_sets: membership.get_joint_config().clone(),
        }
    }

    /// Whether a leader that can still serve requests may hand over because its links are poor, guessing that a follower's are better.
    fn may_guess_for_links(&self, term: u64, tenure: Duration, has_good_links: bool) -> bool {
        let mut guesses = lock(&self.link_guesses);
        let (last_term, count) = *guesses;
        if has_good_links {
            *guesses = (0, 0);
        } else if last_term != term && tenure >= (GUESS_TIMEOUTS << count.min(GUESS_DOUBLINGS_MAX)) * self.ctx.options.election_timeout {
            *guesses = (term, count.saturating_add(1));
        }
        !has_good_links && guesses.0 == term
    }

    fn quorums(&self, now: &RaftMetrics<TypeConfig>, tenure: Duration) -> Quorums {
        let membership = now.membership_config.membership();
        let in_contact = |voter: &u64| self.ctx.leadership.contact(now, *voter).ago.unwrap_or(tenure) < self.election_timeout_of(*voter);
        let in_contact: BTreeSet<u64> = membership.voter_ids().filter(in_contact).collect();
        let is_quorum_of =
            |keep: &dyn Fn(&u64) -> bool| is_quorum(&in_contact.iter().copied().filter(keep).collect(), membership.get_joint_config());
        let is_full = |voter: &u64| *voter != self.ctx.id() && self.problem_of(*voter) == Some(Problem::DiskFull);
        let takes_entries = |voter: &u64| !is_full(voter) && !self.has_stopped_replicating(*voter);
        let ping_gap = ping_gap_max(membership, self.ctx.id());
        Quorums {
            has_quorum: is_quorum_of(&|_| true),
            can_commit: is_quorum_of(&takes_entries),
            has_good_links: is_quorum_of(&|voter| !self.has_poor_link(*voter, ping_gap)),
            is_dispensable: is_quorum_of(&|voter| *voter != self.ctx.id()),
        }
    }

    /// Estimates the condition of a follower that has no streams and therefore reports no condition. The follower is normally assumed to be
    /// no better than this leader. If `may_guess` is set, because this leader is blocked or has poor links, the follower is assumed to
    /// reach all voters that are not known to be unfit.
    fn assumed_condition(&self, membership: &Membership, may_guess: bool) -> Condition {
        let may_be_fit = |voter: &u64| self.problem_of(*voter).is_none_or(Problem::may_lie_with_leader);
        Condition { reaches: membership.voter_ids().filter(|voter| may_guess && may_be_fit(voter)).collect(), ..Condition::default() }
    }

    /// Whether a follower was heard from recently, and has most of the log.
    pub(super) fn is_ready(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> bool {
        self.ctx.leadership.contact(now, id).recent && self.known_log(now, id) + LAG_MAX >= now.last_log_index.unwrap_or(0)
    }

    /// The index up to which a follower is known to have this leader's log. A leader whose appends never arrive has only the report.
    fn known_log(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> u64 {
        matched(now, id).max(self.reported(id).map_or(0, |condition| condition.committed))
    }

    /// Whether a follower would lead as well as this leader does.
    pub fn is_equally_fit(&self, id: u64) -> bool {
        let LeaderView { condition: own, followers, .. } = self.leader_view(Duration::ZERO);
        let delay_max_ms = own.log_delay_ms.max((self.ctx.options.election_timeout / POLLS).as_millis() as u64);
        followers.iter().any(|Follower { id: other, condition, .. }| {
            let reaches_all = own.reaches.iter().all(|voter| condition.reaches.contains(voter));
            *other == id && condition.problem() == Problem::None && reaches_all && condition.log_delay_ms <= delay_max_ms
        })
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
            let mut tick = std::pin::pin!(self.ctx.next_tick(period));
            while tokio::select! { biased; () = &mut tick => false, _ = links.changed() => true } {
                self.announce();
            }
            let log_at = self.ctx.wal.waits_at();
            let state_at = self.background.works_at();
            {
                let mut disks = lock(&self.disks);
                disks.log.poll(log_at, period, timeout);
                disks.state.poll(state_at, period, timeout);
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
            return link.condition().is_none() || link.has_transferred_within(timeout);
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
            tracing::warn!(member = %format_args!("{id:x}"), cause = problem.label(), "a member is unfit: {}", problem.description());
        }
        for (id, problem) in known.iter().filter(|(id, _)| !problems.contains_key(id)) {
            tracing::info!(member = %format_args!("{id:x}"), cause = problem.label(), "a member is no longer known to be unfit");
        }
        self.ctx.counters().peers.set_unfit(problems.iter().map(|(id, problem)| (*id, problem.label())).collect());
        *known = problems;
    }
}

/// Whether a leader can count on a follower with this problem. One that has lost entries only needs a leader that can send them.
fn completes_quorum(problem: Problem) -> bool {
    matches!(problem, Problem::None | Problem::LostEntries)
}

/// The problem that a member's clients see, whichever member causes it.
fn outcome_problem(condition: &Condition) -> Option<Problem> {
    condition.is_lagging.then_some(Problem::Behind).or((condition.failing_leader != 0).then_some(Problem::RequestsFailing))
}
