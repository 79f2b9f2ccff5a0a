//! Elections: decides when this member stands as a candidate, and which candidates it votes for.
//!
//! A voter stands after one to 1.25 election timeouts without a leader, or immediately if the transport reports the leader as lost. It
//! first collects pre-votes, which change no state, so a member that wrongly believes the leader is gone does not disturb the cluster.
//! openraft then runs the election.
//!
//! ```text
//! leader silent or lost -> pre-votes of a quorum -> openraft: new term, votes -> leader
//! ```
//!
//! - A member refuses its vote while it has a live leader, unless that leader is transferring its leadership.
//! - If two members collect pre-votes at once, only the member with the longer log (or, on a tie, the lower id) proceeds, so votes are
//!   rarely split.
//! - An election takes two syncs in a row, so all timeouts grow with the [disk latency](Fitness::election_timeout). Replies that arrive
//!   late are still counted.
//! - An unfit member lets the other members stand first. It still stands eventually, because it may be the only member that can win.
//! - A member at first refuses a candidate that it cannot call. It grants the vote eventually, for the same reason.
//!
//! # Invariants
//! - Timers affect only how soon a leader is elected, not correctness. Reads are confirmed by a quorum, and a new leader extends all leases
//!   by an election timeout, which covers the renewals that the old leader may still accept.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::context::MemberContext;
use super::fitness::{Fitness, IDLE_POLLS};
use super::leadership::is_quorum;
use crate::error::{Error, Result};
use crate::proto::peer::{VoteRequest, VoteResponse};
use crate::proto::stream::Problem;
use crate::raft::network::MemberClient;
use crate::raft::{LogId, Vote, log_id, log_id_from_proto, log_id_to_proto, vote_from_proto, vote_to_proto};
use crate::util::backoff::Backoff;
use crate::util::environment;
use crate::util::sync::lock;

/// The initial delay before asking again for a pre-vote that was refused. The delay doubles, up to a quarter of an election timeout.
const PRE_VOTE_RETRY: Duration = Duration::from_millis(5);

/// How much longer an unfit member waits than a fit member before it stands for election, in election timeouts.
const UNFIT_TIMEOUTS: u32 = 2;

/// The time without a leader after which a member votes for a candidate that it cannot call, in election timeouts. It allows for a failed
/// election among the other members, and a second one.
const UNREACHABLE_TIMEOUTS: u32 = 6;

/// Runs this member's candidacy and responds to vote requests.
pub(crate) struct Election {
    ctx: Arc<MemberContext>,
    fitness: Arc<Fitness>,
    state: Mutex<State>,
    /// Whether the wait after startup is skipped.
    is_hurried: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// When this member last cast a vote (for any candidate, including itself) or stopped leading.
    voted: Option<Instant>,
    /// After granting a pre-vote, this member does not stand until this time, so that the candidate can go first.
    yields_until: Option<Instant>,
    is_pre_voting: bool,
}

/// A random duration below `most`.
fn jitter(most: Duration) -> Duration {
    most.mul_f64((environment::random() % 1024) as f64 / 1024.0)
}

impl Election {
    pub(super) fn new(ctx: Arc<MemberContext>, fitness: Arc<Fitness>) -> Arc<Election> {
        Arc::new(Election { ctx, fitness, state: Mutex::default(), is_hurried: watch::Sender::new(false) })
    }

    /// Stands for election immediately, unless this member has heard from a leader or has voted since it started.
    #[cfg(feature = "testing")]
    pub fn hurry(&self) {
        self.is_hurried.send_replace(true);
    }

    // ---- As a candidate

    /// Stands for election whenever an election is due.
    pub(super) async fn run(self: Arc<Self>) {
        let (timeout, started) = (self.ctx.options.election_timeout, Instant::now());
        let (mut roles, mut links) = (self.ctx.leadership.roles(), self.ctx.network.transport.changes());
        let (mut spread, mut is_hurried) = (jitter(timeout / 4), self.is_hurried.subscribe());
        // In a new single-member cluster, openraft has already started the first election.
        let has_begun = self
            .ctx
            .raft
            .with_raft_state(|state| state.membership_state.effective().voter_ids().count() == 1 && !state.server_state.is_follower());
        if has_begun.await.unwrap_or(false) {
            lock(&self.state).voted = Some(started);
        }
        loop {
            if roles.borrow_and_update().leads() {
                let _ = roles.wait_for(|role| !role.leads()).await;
                lock(&self.state).voted = Some(Instant::now());
                continue;
            }
            let due = self.due(started, spread);
            if due.is_some_and(|due| due <= Instant::now()) {
                if let Err(err) = self.stand(|| self.due(started, spread).is_some_and(|due| due <= Instant::now())).await {
                    // Raft has stopped; `Member` reports the cause.
                    return tracing::debug!(error = %err, "failed to stand for election");
                }
                spread = jitter(timeout / 4);
                continue;
            }
            // Recheck periodically, because the wait may shorten when this member's condition improves, and a learner may be promoted.
            // As long as heartbeats arrive, the tick fires before the due time, and shares its wake-up with the fitness monitor.
            tokio::select! {
                biased;
                _ = roles.changed() => {}
                _ = links.changed() => {}
                _ = is_hurried.changed() => {}
                () = self.ctx.next_tick(timeout / IDLE_POLLS) => {}
                () = sleep_until(due.unwrap_or(started)), if due.is_some() => {}
            }
        }
    }

    /// Returns when this member should stand for election, or `None` if it must not stand at present.
    fn due(&self, started: Instant, spread: Duration) -> Option<Instant> {
        let (own, timeout) = (self.ctx.id(), self.ctx.options.election_timeout);
        let (is_voter, is_alone) = {
            let metrics = self.ctx.raft.metrics();
            let now = metrics.borrow_watched();
            // A member whose removal is not yet committed may be needed to commit it.
            let is_voter = now.membership_config.voter_ids().chain(now.committed_membership_config.voter_ids()).any(|id| id == own);
            (is_voter, now.membership_config.voter_ids().eq([own]))
        };
        let problem = self.fitness.problem();
        if !is_voter || self.ctx.leadership.is_leader() || !problem.may_lead() {
            return None;
        }
        let (voted, yields_until) = {
            let state = lock(&self.state);
            (state.voted, state.yields_until)
        };
        let (heard, wait) = (self.ctx.leadership.heard(), self.fitness.election_timeout() + spread);
        let due = match self.ctx.leadership.leader_lost().filter(|lost| Some(*lost) >= voted) {
            Some(lost) => lost,
            None if is_alone => voted.map_or(started, |voted| voted + wait),
            None if heard.max(voted).is_none() && *self.is_hurried.borrow() => started,
            // Use a shorter wait after startup, because the cluster may have no leader yet.
            None => heard.max(voted).map_or(started + timeout * 3 / 8 + spread, |last| last + wait),
        };
        let penalty = match problem {
            _ if is_alone => Duration::ZERO,
            Problem::None if self.ctx.controls.avoids_leading() => timeout,
            Problem::None => Duration::ZERO,
            _ => UNFIT_TIMEOUTS * timeout,
        };
        Some(due + penalty).max(yields_until)
    }

    /// Collects pre-votes while `is_due` holds, and starts an election if a quorum grants them.
    async fn stand(&self, is_due: impl Fn() -> bool) -> Result<()> {
        // A lost connection does not prove that the leader is down, so a quorum must agree even if `pre-vote` is disabled.
        if self.ctx.options.pre_vote || self.ctx.leadership.leader_lost().is_some() {
            lock(&self.state).is_pre_voting = true;
            let (vote, last) = self.position().await?;
            let term = self.pre_vote(vote, last, &is_due).await;
            // This call queues behind any pre-vote requests that other members sent meanwhile, because those also wait for Raft.
            let has_voted = self.position().await?.0 != vote;
            lock(&self.state).is_pre_voting = false;
            let Some(term) = term.filter(|_| !has_voted && is_due()) else { return Ok(()) };
            if term > vote.leader_id.term {
                self.abstain(term).await?;
            }
        }
        tracing::info!(term = self.ctx.leadership.term() + 1, "standing for election");
        lock(&self.state).voted = Some(Instant::now());
        self.ctx.raft.trigger().elect(false).await.map_err(Error::failed)?;
        // Wait until this member's own vote is on disk, because the other voters are asked only after that.
        self.position().await?;
        lock(&self.state).voted = Some(Instant::now());
        Ok(())
    }

    /// Requests pre-votes until a quorum grants them. Returns the highest term seen among the voters, or `None` if the attempt is
    /// abandoned.
    async fn pre_vote(&self, vote: Vote, last: Option<LogId>, is_due: impl Fn() -> bool) -> Option<u64> {
        let membership = self.ctx.raft.metrics().borrow_watched().membership_config.membership().clone();
        let (own, term) = (self.ctx.id(), AtomicU64::new(vote.leader_id.term));
        let others = membership.nodes().filter(|(id, _)| **id != own && membership.voter_ids().any(|voter| voter == **id));
        let mut grants: FuturesUnordered<_> =
            others.map(|(&id, member)| self.until_granted(self.ctx.network.client(id, member), last, &term)).collect();
        // Limit the attempt, because pre-votes go stale and the membership may change.
        let expiry = Instant::now() + 2 * self.fitness.election_timeout();
        let mut granted = BTreeSet::from([own]);
        while !is_quorum(&granted, membership.get_joint_config()) {
            tokio::select! {
                biased;
                Some(id) = grants.next() => drop(granted.insert(id)),
                () = self.ctx.next_tick(self.ctx.options.heartbeat) => {}
            }
            if !is_due() || Instant::now() >= expiry {
                return None;
            }
        }
        Some(term.load(Ordering::Relaxed))
    }

    /// Asks one voter for its pre-vote until the voter grants it. Returns the voter's id.
    async fn until_granted(&self, client: MemberClient, last: Option<LogId>, term: &AtomicU64) -> u64 {
        let mut backoff = Backoff::new(PRE_VOTE_RETRY, self.ctx.options.election_timeout / 4);
        loop {
            let vote = vote_to_proto(&Vote::new(term.load(Ordering::Relaxed).saturating_add(1), self.ctx.id()));
            let request = VoteRequest { vote: Some(vote), last: last.map(log_id_to_proto), transfer: false, ask_only: true };
            if let Ok(response) = client.call(request, client.vote_limit()).await {
                term.fetch_max(response.vote.map_or(0, |vote| vote.term), Ordering::Relaxed);
                if response.granted {
                    return client.id();
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Stops leading in a term, without a successor.
    pub(super) async fn step_down(&self, term: u64) {
        if self.abstain(term + 1).await.is_err() {
            pending().await
        }
    }

    /// Advances to `term` with a vote for no member, unless this member has already reached that term. openraft has no other way to leave a
    /// term.
    async fn abstain(&self, term: u64) -> Result<()> {
        let mut request = openraft::raft::VoteRequest::new(Vote::new(term, 0), Some(log_id(u64::MAX, 0)));
        request.leadership_transfer = true;
        self.ctx.raft.vote(request).await.map(drop).map_err(Error::failed)
    }

    /// Returns this member's vote and last log id. Waits if Raft is writing a vote to disk.
    async fn position(&self) -> Result<(Vote, Option<LogId>)> {
        self.ctx.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await.map_err(Error::failed)
    }

    // ---- As a voter

    /// Answers a request for a vote, or for a pre-vote (`ask_only`).
    pub async fn serve(&self, request: VoteRequest) -> Result<VoteResponse> {
        let (vote, their_last) = (vote_from_proto(request.vote.unwrap_or_default()), request.last.map(log_id_from_proto));
        let candidate = vote.leader_id.voted_for;
        let (own_vote, last) = self.position().await?;
        let respond = |vote, last: Option<LogId>, granted| {
            Ok(VoteResponse { vote: Some(vote_to_proto(&vote)), granted, last: last.map(log_id_to_proto) })
        };
        let prefers_another = || self.supports_leader(candidate) || self.waits_for_reachable(candidate);
        if self.fitness.lost_entries.is_missing(last) || (!request.transfer && prefers_another()) {
            return respond(own_vote, last, false);
        }
        if request.ask_only {
            let goes_first = (last, Reverse(self.ctx.id())) > (their_last, Reverse(candidate));
            return respond(own_vote, last, their_last >= last && self.grant_pre_vote(own_vote, goes_first));
        }
        // The flag skips openraft's leader lease, which `supports_leader` replaces.
        let mut rpc = openraft::raft::VoteRequest::new(vote, their_last);
        rpc.leadership_transfer = true;
        let response = self.ctx.raft.vote(rpc).await.map_err(Error::failed)?;
        if response.vote_granted {
            lock(&self.state).voted = Some(Instant::now());
        }
        respond(response.vote, response.last_log_id, response.vote_granted)
    }

    /// How long this member keeps supporting a leader, or a candidate that it voted for, after last hearing from it.
    fn support(&self) -> Duration {
        self.fitness.election_timeout() * 3 / 4
    }

    /// Whether this member has a live leader other than the candidate. A leader steps down by itself when it has lost its quorum.
    fn supports_leader(&self, candidate: u64) -> bool {
        let leadership = &self.ctx.leadership;
        let is_live = || leadership.leader_lost().is_none() && leadership.heard().is_some_and(|heard| heard.elapsed() < self.support());
        leadership.is_leader() || (![0, candidate].contains(&leadership.leader()) && is_live())
    }

    /// Whether this member cannot call the candidate, and another candidate may still win. Under a leader that it cannot call, this member
    /// could serve no client. The case arises only without streams.
    fn waits_for_reachable(&self, candidate: u64) -> bool {
        let transport = &self.ctx.network.transport;
        let leaderless = self.ctx.leadership.heard().unwrap_or_else(|| transport.epoch()).elapsed();
        transport.get(candidate).is_some_and(|link| link.unreachable().is_some())
            && leaderless < UNREACHABLE_TIMEOUTS * self.fitness.election_timeout()
    }

    fn grant_pre_vote(&self, own_vote: Vote, goes_first: bool) -> bool {
        let (mut state, timeout) = (lock(&self.state), self.ctx.options.election_timeout);
        // Refuse the pre-vote, because the election in which this member last voted may still succeed.
        if !own_vote.committed && state.voted.is_some_and(|voted| voted.elapsed() < self.support()) {
            return false;
        }
        if !(state.is_pre_voting && goes_first) {
            state.yields_until = Some(Instant::now() + timeout / 4 + jitter(timeout / 4));
        }
        true
    }
}
