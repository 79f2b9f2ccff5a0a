//! Elections: decides when this member stands as a candidate, and which candidates it votes for.
//!
//! A voter stands after one to 1.25 election timeouts without a leader, or immediately if the transport reports the leader as lost. It
//! first collects pre-votes, which start no new term. A member that wrongly believes the leader is gone therefore does not disturb the
//! cluster. openraft runs both rounds; `raft::config` explains why it does not decide their timing.
//!
//! The transport reports the leader as *lost* if the connection has closed and a new dial has failed, or if this member hears the leader
//! but cannot dial it.
//!
//! ```text
//! leader silent or lost -> openraft: pre-votes of a quorum, new term, votes -> leader
//! ```
//!
//! - A member refuses its vote while it has a live leader, unless that leader is transferring its leadership.
//! - If two members collect pre-votes at once, only the member with the longer log (or, on a tie, the lower id) proceeds, so votes are
//!   rarely split.
//! - An election takes two disk syncs in a row: the candidate stores its vote, and then the voters store theirs. So all timeouts grow with
//!   the [disk latency](Fitness::election_timeout). Replies that arrive late are still counted.
//! - A member whose own process was paused restarts its timer, because the leader may have been paused too, or the leader's messages may be
//!   unread. The timer restarts only once until a leader is heard again, so a member that is short of CPU time still stands.
//! - An *unfit* member (one with a problem such as a full or stalled disk), or a leader that has just failed, lets the other members stand
//!   first. It still stands eventually, because it may be the only member that can win. A member does not wait longer merely because it
//!   lags or its requests fail (the problems `behind`, `requests_failing` and `not_replicating`), because the leader may be at fault.
//! - A member that is the only voter in its own log refuses all candidates, as long as it is able to lead. Its data may be an
//!   [outdated](super::membership::outdated) copy from before the cluster grew. By electing itself it may have reused the real cluster's
//!   terms, so if it followed the real leader, Raft would take different entries for equal.
//! - A member at first refuses a candidate that it cannot call. It grants the vote eventually, in case only that candidate can win.
//! - Unless `initial-cluster-state` is `new`, a member of a new cluster stands only while it is connected to all initial members. One that
//!   is absent may have the cluster's data, and would then refuse the connection.
//!
//! # Invariants
//! - Timers affect only how soon a leader is elected, not correctness. Reads are confirmed by a quorum, and a new leader extends all leases
//!   by an election timeout, which covers the renewals that the old leader may still accept.

use std::cmp::Reverse;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::context::MemberContext;
use super::fitness::{Fitness, IDLE_POLLS};
use crate::error::{Error, Result};
use crate::proto::peer::{VoteRequest, VoteResponse};
use crate::proto::stream::Problem;
use crate::raft::network::PreVotes;
use crate::raft::voters::{is_only_voter, is_quorum, is_voter};
use crate::raft::{LogId, TypeConfig, Vote, log_id, log_id_from_proto, log_id_to_proto, vote_from_proto, vote_to_proto};
use crate::runtime::environment;
use crate::util::sync::lock;

/// An id that no member has.
const NO_MEMBER: u64 = 0;

/// How much longer an unfit member waits than a fit member before it stands for election, in election timeouts.
const UNFIT_TIMEOUTS: u32 = 2;

/// The time that better candidates get to elect one of themselves, in election timeouts. It allows for a failed election, and a second one.
const HEAD_START_TIMEOUTS: u32 = 6;

/// How often a member logs that the first election waits for other members.
const DELAY_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Runs this member's candidacy and responds to vote requests.
pub(crate) struct Election {
    ctx: Arc<MemberContext>,
    fitness: Arc<Fitness>,
    state: Mutex<State>,
    /// Whether the wait after startup is skipped. Only test clusters set this.
    is_hurried: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    /// When this member last cast a vote (for any candidate, including itself) or stopped leading.
    voted: Option<Instant>,
    /// This member does not stand until this time, so that another can go first. It is set when this member gives way to a candidate that
    /// asks for a pre-vote, and when this member has failed as the leader.
    yields_until: Option<Instant>,
    /// When this process resumed from a pause. Only the first pause after a leader's message is recorded.
    resumed: Option<Instant>,
    /// This member's latest round of pre-votes.
    round: Option<Arc<PreVotes>>,
}

impl State {
    /// Records that this process has just resumed from a pause, unless a pause is already recorded since `heard`, the time of the last
    /// message from a leader. `None` is less than any time, so no pause is recorded before a leader was heard.
    fn record_pause(&mut self, heard: Option<Instant>) {
        if self.resumed < heard {
            self.resumed = Some(Instant::now());
        }
    }
}

/// A candidate's last log id and member id. Of two simultaneous candidates, the one with the greater rank proceeds.
type Rank = (Option<LogId>, Reverse<u64>);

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
        let timeout = self.ctx.options.election_timeout;
        let started = Instant::now();
        let mut roles = self.ctx.leadership.roles();
        let mut links = self.ctx.network.transport.changes();
        // A random extra wait, drawn anew after each candidacy, so that members rarely stand at the same moment.
        let mut spread = jitter(timeout / 4);
        let mut is_hurried = self.is_hurried.subscribe();
        let mut logged_at = started;

        // In a new single-member cluster, openraft has already started the first election. Count that as this member's vote, so that the
        // loop does not start a second election at once.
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

            if logged_at.elapsed() >= DELAY_LOG_INTERVAL
                && let Some(reason) = self.first_delay()
            {
                tracing::warn!("{reason}");
                logged_at = Instant::now();
            }

            // Wake up at least once per tick (`timeout / IDLE_POLLS`), because the wait may shorten when this member's condition improves,
            // and a learner may be promoted. As long as heartbeats arrive, the tick fires before the due time, and shares its wake-up with
            // the fitness monitor.
            let slept = Instant::now();
            tokio::select! {
                biased;
                _ = roles.changed() => {}
                _ = links.changed() => {}
                _ = is_hurried.changed() => {}
                () = self.ctx.next_tick(timeout / IDLE_POLLS) => {}
                () = sleep_until(due.unwrap_or(started)), if due.is_some() => {}
            }

            // If the wait took much longer than a tick, the process was paused. Shorter pauses are ignored, because they cannot make an
            // election due.
            if slept.elapsed() > timeout / IDLE_POLLS + timeout / 4 {
                let heard = self.ctx.leadership.heard();
                lock(&self.state).record_pause(heard);
            }
        }
    }

    /// Returns the time at which this member should stand for election, or `None` if it must not stand at present. `started` is the time at
    /// which `run` began, and `spread` the random extra wait.
    fn due(&self, started: Instant, spread: Duration) -> Option<Instant> {
        let own = self.ctx.id();
        let timeout = self.ctx.options.election_timeout;
        let (votes, is_alone) = {
            let metrics = self.ctx.raft.metrics();
            let now = metrics.borrow_watched();
            let latest = now.membership_config.membership();
            // A member whose removal is not yet committed may be needed to commit it.
            let votes = is_voter(latest, own) || is_voter(now.committed_membership_config.membership(), own);
            (votes, is_only_voter(latest, own))
        };
        let problem = self.fitness.problem();
        // Some problems, such as a corrupt state, rule out leading altogether. The others only add a penalty below.
        if !votes || self.ctx.leadership.is_leader() || !problem.may_lead() || !self.awaited_members().is_empty() {
            return None;
        }

        let (voted, resumed, yields_until) = {
            let state = lock(&self.state);
            (state.voted, state.resumed, state.yields_until)
        };
        let heard = self.ctx.leadership.heard();
        let wait = self.fitness.election_timeout() + spread;
        // Here and below, `None` is less than any time: `max` picks the latest of the events that have happened.
        let due = match self.ctx.leadership.leader_lost().filter(|lost| Some(*lost) >= voted) {
            // The leader is known to be gone, and this member has not voted since: stand at once.
            Some(lost) => lost,
            // The only voter has no leader to wait for. It only spaces out its own candidacies.
            None if is_alone => voted.map_or(started, |voted| voted + wait),
            // A test cluster skips the wait after startup.
            None if heard.max(voted).is_none() && *self.is_hurried.borrow() => started,
            // Otherwise the wait begins at the latest of three events: a leader's message, this member's vote, or the end of a pause. If
            // there was none since startup, use a shorter wait, because the cluster may have no leader yet.
            None => heard.max(voted).max(resumed).map_or(started + timeout * 3 / 8 + spread, |last| last + wait),
        };

        // Let better candidates go first.
        let penalty = match problem {
            _ if is_alone => Duration::ZERO,
            // An embedded server with the leader priority 0 avoids leading.
            Problem::None if self.ctx.controls.avoids_leading() => timeout,
            Problem::None => Duration::ZERO,
            // This member is unfit only because of a disk stall that has ended. Wait only briefly: if all members share that disk, there is
            // no fit member to wait for.
            _ if self.fitness.is_recovering() => timeout / 4,
            _ => UNFIT_TIMEOUTS * timeout,
        };
        // `yields_until`, if it is set, can only postpone the result.
        Some(due + penalty).max(yields_until)
    }

    /// The initial members that the first election still waits for.
    fn awaited_members(&self) -> Vec<u64> {
        let ctx = &self.ctx;
        // Entry 0 is the initial membership, which each member writes itself.
        if !ctx.options.awaits_all_members || ctx.raft.metrics().borrow_watched().last_log_index != Some(0) {
            return Vec::new();
        }
        ctx.unconnected_voters()
    }

    /// Why the first election is delayed, although a majority is up.
    pub fn first_delay(&self) -> Option<String> {
        let awaited = self.awaited_members();
        let voters = || self.ctx.raft.metrics().borrow_watched().membership_config.voter_ids().count();
        if awaited.is_empty() || 2 * awaited.len() >= voters() {
            return None;
        }
        let labels: Vec<String> = awaited.into_iter().map(|id| self.ctx.label(id)).collect();
        Some(format!(
            "a first start waits for all listed members, because an absent one may have the cluster's data, and there is no connection \
             to {}. If the cluster is certainly new, restart a member with --initial-cluster-state=new",
            labels.join(", ")
        ))
    }

    /// Starts an election, if a quorum grants its pre-votes while `is_due` holds.
    async fn stand(&self, is_due: impl Fn() -> bool) -> Result<()> {
        // `position` queues behind the vote requests of other members. Those may change whether an election is due, so check again.
        let (before, last) = self.position().await?;
        if !is_due() {
            return Ok(());
        }

        // A lost connection does not prove that the leader is down, so a quorum must agree even if `pre-vote` is disabled.
        if self.ctx.options.pre_vote || self.ctx.leadership.leader_lost().is_some() {
            self.pre_vote(before, last, is_due).await?;
        } else {
            // The argument says whether openraft collects pre-votes first.
            self.ctx.raft.trigger().elect(false).await.map_err(Error::of_raft)?;
        }

        // `position` waits until this member's own vote is on disk; the other voters are asked only after that. The vote's `leader_id` is
        // its term and its candidate. If that has changed and names this member, an election has begun.
        let candidate = self.position().await?.0.leader_id;
        if candidate != before.leader_id && candidate.voted_for == self.ctx.id() {
            tracing::info!(term = candidate.term, "standing for election");
            lock(&self.state).voted = Some(Instant::now());
        }
        Ok(())
    }

    /// Runs a round of pre-votes. It ends when the term advances, the round is abandoned or expires, or the election is no longer due. The
    /// term advances when openraft starts the election, or learns of a later term from a voter. `vote` and `last` are this member's vote
    /// and last log id before the round.
    async fn pre_vote(&self, vote: Vote, last: Option<LogId>, is_due: impl Fn() -> bool) -> Result<()> {
        let round = self.ctx.network.begin_pre_vote(last);
        let _round = round.abandon.clone().drop_guard();
        lock(&self.state).round = Some(round.clone());
        self.end_lease(vote).await?;
        self.ctx.raft.trigger().elect(true).await.map_err(Error::of_raft)?;

        // openraft drops the round silently if it accepts an append. The append also renews the vote's timestamp, so a changed timestamp
        // reveals that the round was dropped.
        let vote_time = async || self.ctx.raft.with_raft_state(|state| state.vote_last_modified()).await.map_err(Error::of_raft);
        let first_vote_time = vote_time().await?;
        let began = Instant::now();
        // Limit the round, because pre-votes go stale and the membership may change.
        let expiry = began + 2 * self.fitness.election_timeout();
        let mut metrics = self.ctx.raft.metrics();
        while metrics.borrow_and_update().current_term <= vote.leader_id.term && is_due() && Instant::now() < expiry {
            tokio::select! {
                biased;
                () = round.abandon.cancelled() => break,
                changed = metrics.changed() => changed.map_err(|_| Error::Stopped)?,
                () = self.ctx.next_tick(self.ctx.options.heartbeat) => {
                    let is_dropped = vote_time().await? != first_vote_time;
                    let (current, last) = self.position().await?;
                    if current != vote {
                        break;
                    }

                    // Repeated requests must name the current end of the log.
                    *lock(&round.last) = last;

                    // If the link works in one direction only, this member hears the leader but cannot call it. The leader then counts as
                    // lost, so an election is due, but the leader's appends make openraft drop every round. So count the granted pre-votes
                    // here, and start the real election.
                    let is_one_way = self.ctx.leadership.heard() > Some(began) && is_due();
                    if is_dropped && is_one_way && self.has_quorum(&round) && !round.abandon.is_cancelled() {
                        return self.ctx.raft.trigger().elect(false).await.map_err(Error::of_raft);
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether the pre-votes granted in this round, with this member's own, are a quorum.
    fn has_quorum(&self, round: &PreVotes) -> bool {
        let granted = lock(&round.granted).iter().copied().chain([self.ctx.id()]).collect();
        is_quorum(&granted, self.ctx.raft.metrics().borrow_watched().membership_config.membership().get_joint_config())
    }

    /// Ends openraft's *leader lease*, during which it takes part in no election. The only way to do that is a notice that the leader is
    /// transferring its leadership, here to no member. A `vote` that is not `committed` names no elected leader, so it has no lease.
    async fn end_lease(&self, vote: Vote) -> Result<()> {
        if !vote.committed {
            return Ok(());
        }
        self.ctx.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, NO_MEMBER, None)).await.map(drop).map_err(Error::of_raft)
    }

    /// Delays this member's next candidacy after it has failed as the leader. Its log is the longest, so it would often win again.
    pub(super) fn stand_last(&self) {
        let head_start = HEAD_START_TIMEOUTS * self.ctx.options.election_timeout + self.fitness.slowest_election_timeout();
        lock(&self.state).yields_until = Some(Instant::now() + head_start);
    }

    /// Stops leading in a term, without a transfer: advances to the next term with a vote for no member.
    /// If Raft refuses that vote, this logs an error, and the caller's next poll tries again.
    pub(super) async fn step_down(&self, term: u64) {
        // Feed openraft a vote request that it cannot refuse: it claims the newest possible log, and poses as a transfer from this leader,
        // which overrides the leader lease.
        let request = openraft::raft::VoteRequest {
            vote: Vote::new(term + 1, NO_MEMBER),
            last_log_id: Some(log_id(u64::MAX, 0)),
            leadership_transfer_from: Some(Vote::new_committed(term, self.ctx.id())),
        };
        // The call fails only if Raft has stopped, which `Member` reports.
        let Ok(response) = self.ctx.raft.vote(request).await else { return pending().await };

        // The vote is also refused if a later term has begun meanwhile, which ends the leadership just as well.
        if response.vote.leader_id.term <= term {
            let error = Error::Failed(format!("Raft refused to end term {term}"));
            tracing::error!(%error, "failed to step down as the leader");
        }
    }

    /// Returns this member's vote and last log id. Waits if Raft is writing a vote to disk.
    async fn position(&self) -> Result<(Vote, Option<LogId>)> {
        self.ctx.raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied())).await.map_err(Error::of_raft)
    }

    // ---- As a voter

    /// Answers a request for a vote, or for a pre-vote (`ask_only`).
    pub async fn serve(&self, request: VoteRequest) -> Result<VoteResponse> {
        let mut rpc = openraft::raft::VoteRequest::<TypeConfig>::new(
            vote_from_proto(request.vote.unwrap_or_default()),
            request.last.map(log_id_from_proto),
        );
        let candidate = rpc.vote.leader_id.voted_for;
        let rank = (rpc.last_log_id, Reverse(candidate));
        let prefers_another = || self.supports_leader(candidate) || self.waits_for_reachable(candidate);
        if request.ask_only && !prefers_another() {
            // Give way to a better candidate before the first `await`. That candidate may grant this member's pre-vote right after sending
            // its own request, and both members would then start an election.
            self.abandon_round_below(rank);
        }

        let (own_vote, last) = self.position().await?;

        // The reasons to refuse, in the order of the conditions:
        // - The candidate lacks entries that this member has acknowledged and then lost.
        // - This member is the only voter, and can lead.
        // - This member prefers another leader or candidate, and the request is not part of a leadership transfer.
        // - For a pre-vote: the candidate's log is older than this member's, or this member has just voted in another election. `yield_to`
        //   checks the latter. It comes last because it also delays this member's own candidacy.
        let is_refused = self.fitness.lost_entries.is_missing(rpc.last_log_id)
            || (self.ctx.votes_alone() && self.fitness.problem().may_lead())
            || (!request.transfer && prefers_another())
            || (request.ask_only && (rpc.last_log_id < last || !self.yield_to(rank, own_vote)));
        if is_refused {
            return Ok(VoteResponse { vote: Some(vote_to_proto(&own_vote)), granted: false, last: last.map(log_id_to_proto) });
        }

        // openraft refuses all candidates during its leader lease. A transfer overrides the lease; otherwise end it first.
        if request.transfer {
            rpc.leadership_transfer_from = Some(own_vote);
            self.ctx.leadership.record_handover();
        } else {
            self.end_lease(own_vote).await?;
        }
        let response = if request.ask_only { self.ctx.raft.pre_vote(rpc).await } else { self.ctx.raft.vote(rpc).await };
        let response = response.map_err(Error::of_raft)?;
        if response.vote_granted && !request.ask_only {
            lock(&self.state).voted = Some(Instant::now());
        }
        let last = response.last_log_id.map(log_id_to_proto);
        Ok(VoteResponse { vote: Some(vote_to_proto(&response.vote)), granted: response.vote_granted, last })
    }

    /// How long this member keeps supporting a leader, or a candidate that it voted for, after last hearing from it.
    fn support_period(&self) -> Duration {
        self.fitness.election_timeout() * 3 / 4
    }

    /// Whether this member has a live leader other than the candidate. A leader steps down by itself when it has lost its quorum.
    fn supports_leader(&self, candidate: u64) -> bool {
        let leadership = &self.ctx.leadership;
        let is_live =
            || leadership.leader_lost().is_none() && leadership.heard().is_some_and(|heard| heard.elapsed() < self.support_period());
        leadership.is_leader() || (![NO_MEMBER, candidate].contains(&leadership.leader()) && is_live())
    }

    /// Whether this member cannot call the candidate, and still waits for a candidate that it can call. It waits until it has been without
    /// a leader for [`HEAD_START_TIMEOUTS`]. Under a leader that it cannot call, this member could serve no client. The case arises only
    /// with peers that use unary gRPC calls instead of peer streams, because a stream carries calls in both directions.
    fn waits_for_reachable(&self, candidate: u64) -> bool {
        let transport = &self.ctx.network.transport;
        // `leaderless` is the time since a leader was last heard, or else since the transport was created.
        let leaderless = self.ctx.leadership.heard().unwrap_or_else(|| transport.epoch()).elapsed();
        transport.get(candidate).is_some_and(|link| link.unreachable().is_some())
            && leaderless < HEAD_START_TIMEOUTS * self.fitness.election_timeout()
    }

    /// Abandons this member's round of pre-votes if its own rank is below `rank`, that of another candidate.
    fn abandon_round_below(&self, rank: Rank) {
        if let Some(round) = lock(&self.state).round.as_ref().filter(|round| (*lock(&round.last), Reverse(self.ctx.id())) < rank) {
            round.abandon.cancel();
        }
    }

    /// Returns false, which refuses the pre-vote, if this member has just voted in an undecided election. Otherwise it delays this member's
    /// own candidacy, unless this member is already collecting pre-votes and outranks the candidate.
    fn yield_to(&self, rank: Rank, own_vote: Vote) -> bool {
        self.abandon_round_below(rank);
        let mut state = lock(&self.state);
        // A vote that is not `committed` is for a candidate that is not known to have won. If this member has cast such a vote recently,
        // that election may still succeed, so refuse the pre-vote.
        if !own_vote.committed && state.voted.is_some_and(|voted| voted.elapsed() < self.support_period()) {
            return false;
        }
        // Delay this member's candidacy, unless a round of its own is still running. Such a round outranks the candidate, or it would have
        // been abandoned above.
        if state.round.as_ref().is_none_or(|round| round.abandon.is_cancelled()) {
            let timeout = self.ctx.options.election_timeout;
            state.yields_until = state.yields_until.max(Some(Instant::now() + timeout / 4 + jitter(timeout / 4)));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_first_pause_restarts_a_silence() {
        let mut state = State::default();
        let mut pause = async |heard| {
            tokio::time::sleep(Duration::from_secs(5)).await;
            state.record_pause(heard);
            state.resumed == Some(Instant::now())
        };
        assert!(!pause(None).await);

        let heard = Some(Instant::now());
        assert!(pause(heard).await);
        assert!(!pause(heard).await);
        assert!(pause(Some(Instant::now())).await);
    }
}
