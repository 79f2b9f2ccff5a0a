//! Ends this member's leadership: transfers it on request or before shutdown, and hands it over when the leader is [unfit](super::fitness).
//!
//! The leader polls whether it should keep leading. Here a *verdict* is a poll's conclusion that it should not, for example because its
//! disk is full. The verdict gives the reason, and names the *transferee*, the member that should take over, if there is one.
//!
//! ```text
//! verdict holds for some polls -> transfer to b -> b leads
//!                              -> no transferee, or b is not elected in time -> step down -> ordinary election
//! ```
//!
//! # Invariants
//! - During a transfer the leader sends no heartbeats and accepts no writes, so every transfer must end. If it times out, the leader steps
//!   down.
//! - Leadership is not transferred to a member that was not heard from recently, or that lacks much of the log.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::context::{LEADER_RETRY, MemberContext};
use super::election::Election;
use super::fitness::{Fitness, POLLS, Reason, StepDown};
use super::proposal_queue::ProposalQueue;
use crate::error::{ApplyError, Error, Result};
use crate::proto::stream::Problem;
use crate::raft::voters::is_voter;

/// The number of consecutive polls with a verdict that are needed before the leader acts. [`Confirmation::poll`] has the exceptions.
const CONFIRMING_POLLS: u32 = 3;

/// For this many polls after a *pause* of this process, a time in which it did not run, the followers' silence proves nothing: they were
/// sent no heartbeat to answer, and may have been paused too. [`POLLS`] polls take one election timeout.
const RESUMING_POLLS: u32 = POLLS;

/// The number of consecutive polls for a [`Reason::FewerReached`] verdict: another member reaches more voters than this leader. The number
/// is higher because members notice a failed link at different times.
const FEWER_REACHED_POLLS: u32 = 2 * POLLS;

/// Counts the consecutive polls with a verdict, so that the leader does not act on a transient problem. The polls need not have the same
/// reason; the latest reason decides how many are needed.
#[derive(Default)]
struct Confirmation {
    polls: u32,
    /// How many of the [`RESUMING_POLLS`] are left.
    resuming: u32,
}

impl Confirmation {
    /// Records a pause of this process. `polls` is not reset, so that a leader without a quorum steps down even if it is paused repeatedly.
    fn record_pause(&mut self) {
        self.resuming = RESUMING_POLLS;
    }

    /// Records a poll with the `reason` of its verdict, if it has one. Returns whether the leader should act.
    fn poll(&mut self, reason: Option<Reason>, is_disk_measured_full: bool) -> bool {
        let required = match reason {
            // Act at once: a measured full disk is never a false alarm, and no put succeeds until the handover.
            Some(Reason::Unfit(Problem::DiskFull)) if is_disk_measured_full => 1,
            Some(Reason::FewerReached) => FEWER_REACHED_POLLS,
            // The pause itself may have caused these two verdicts: no contact with a quorum, or no entries accepted by one.
            Some(Reason::NoQuorum | Reason::NoCommit) if self.resuming > 0 => RESUMING_POLLS,
            _ => CONFIRMING_POLLS,
        };

        self.resuming = self.resuming.saturating_sub(1);
        self.polls = if reason.is_some() { self.polls + 1 } else { 0 };
        self.polls >= required
    }
}

/// Transfers leadership on request, and makes an unfit leader hand over or step down.
pub(crate) struct LeadershipTransfer {
    pub(super) ctx: Arc<MemberContext>,
    pub(super) fitness: Arc<Fitness>,
    pub(super) election: Arc<Election>,
    pub(super) queue: Arc<ProposalQueue>,
}

impl LeadershipTransfer {
    /// Supervises each term in which this member is the leader and has peers.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.ctx.leadership.until_leading_peers().await;
            self.supervise(self.ctx.leadership.term()).await;
            self.queue.set_handover_expected(false);
        }
    }

    async fn supervise(&self, term: u64) {
        let leadership = &self.ctx.leadership;
        let began = Instant::now();
        let timeout = self.ctx.options.election_timeout;
        let mut confirmation = Confirmation::default();
        let mut transfer_began = None;
        loop {
            let slept = Instant::now();
            self.ctx.next_tick(timeout / POLLS).await;
            // If the sleep has taken several times its period, this process was paused.
            if slept.elapsed() >= timeout / 2 {
                confirmation.record_pause();
            }
            if !leadership.is_leading_peers() || leadership.term() != term {
                return;
            }

            // Nothing is proposed during a transfer, so step down if the transferee has not taken over within its election timeout.
            if let Some(to) = leadership.transferring_to() {
                if transfer_began.get_or_insert_with(Instant::now).elapsed() >= self.fitness.election_timeout_of(to) {
                    tracing::warn!(to = %self.ctx.label(to), "the leadership transfer timed out; stepping down");
                    self.election.step_down(term).await;
                }
                continue;
            }

            let view = self.fitness.leader_view(began.elapsed());
            // `state_wait` is how long the leader has been waiting for the disk that holds its state. If that disk has begun to stall and a
            // handover will follow, let the proposal queue buffer more unwritten changes, so that writes continue until the handover.
            let is_stalling = view.state_wait >= timeout / 2;
            self.queue.set_handover_expected(is_stalling && view.has_transferee_for_state_stall());

            let verdict = view.verdict();
            let is_confirmed = confirmation.poll(verdict.map(|verdict| verdict.reason), self.fitness.is_disk_measured_full());
            let Some(StepDown { reason, transferee }) = verdict.filter(|_| is_confirmed) else { continue };

            // If this leader's entries reach no quorum, or its followers' requests fail, it still looks healthy to itself, and would win
            // the next election. So delay its next candidacy.
            if matches!(reason, Reason::NoCommit | Reason::Unserved) {
                self.election.stand_last();
            }
            let why = reason.description();
            leadership.record_departure(why);
            let Some(to) = transferee else {
                if reason == Reason::Removed {
                    tracing::info!(reason = why, "this leader steps down");
                    // openraft lets a removed leader step down when it refreshes its state. This fails only if Raft has stopped, which
                    // `Member` reports.
                    let _ = self.ctx.raft.trigger().refresh_server_state(None, None).await;
                } else {
                    tracing::warn!(reason = why, "this leader steps down");
                    self.election.step_down(term).await;
                }
                continue;
            };
            tracing::warn!(to = %self.ctx.label(to), reason = why, "this leader transfers its leadership");
            if let Err(err) = self.transfer(to).await {
                tracing::debug!(error = %err, "failed to transfer the leadership");
            }
        }
    }

    /// Asks a voter to lead in this member's place.
    async fn transfer(&self, to: u64) -> Result<()> {
        self.ctx.leadership.begin_transfer(to);
        Box::pin(self.ctx.raft.trigger().transfer_leader(to)).await.map_err(Error::of_raft)
    }

    /// Prepares for shutdown. This member will not lead again, and hands over to another voter if one is ready, so that the cluster need
    /// not hold an election. Takes at most `limit`.
    pub async fn leave(&self, limit: Duration) {
        self.fitness.set_stopping();
        // A transfer in progress continues by itself, and its initiator (such as the embedded mode) has already waited for it.
        if limit.is_zero() || !self.ctx.leadership.is_leader() || self.ctx.leadership.transferring_to().is_some() {
            return;
        }
        // After `set_stopping` this member counts as unfit, so the verdict names the best transferee, if any voter is ready.
        let Some(to) = self.fitness.leader_view(Duration::ZERO).verdict().and_then(|verdict| verdict.transferee) else { return };
        self.ctx.leadership.record_departure(Problem::Stopping.description());
        if let Err(err) = self.ctx.within(limit, self.move_leader(to)).await.flatten() {
            tracing::info!(error = %err, "failed to hand over leadership before shutdown");
        }
    }

    /// As [`move_leader`](Self::move_leader), but first waits briefly for the target to be ready, and to respond once more. A leader that
    /// was just elected may not have heard from the target yet, and a transfer to a member that has just died would stop all writes.
    pub async fn move_leader_when_ready(&self, to: u64) -> Result<()> {
        let began = Instant::now();
        // Whether the target's last response arrived after this call began.
        let has_responded = || {
            let waited = began.elapsed();
            self.ctx.leadership.contact(&self.ctx.raft.metrics().borrow_watched(), to).ago.is_some_and(|ago| ago <= waited)
        };
        loop {
            match self.check_transferee(to) {
                Ok(()) if has_responded() => break,
                // The target has not responded yet, or is not ready, so keep waiting. Despite its name, the error means "not ready".
                Ok(()) | Err(Error::Apply(ApplyError::TimeoutLeaderTransfer)) => {}
                Err(err) => return Err(err),
            }
            if began.elapsed() >= self.ctx.settling_timeout() + self.ctx.options.heartbeat {
                return Err(ApplyError::TimeoutLeaderTransfer.into());
            }
            self.ctx.pause(LEADER_RETRY).await?;
        }
        self.move_leader(to).await
    }

    /// Transfers leadership to a member, and waits until it leads.
    ///
    /// # Errors
    /// `NotLeader`; `BadLeaderTransferee` for a member that is not a voter; `TimeoutLeaderTransfer`.
    pub async fn move_leader(&self, to: u64) -> Result<()> {
        self.check_transferee(to)?;
        if to == self.ctx.id() {
            return Ok(());
        }
        tracing::info!(to = %self.ctx.label(to), "transferring leadership");
        self.transfer(to).await?;
        let taken = async {
            while self.ctx.leadership.leader() != to {
                self.ctx.pause(LEADER_RETRY).await?;
            }
            Ok(())
        };
        match self.ctx.within(self.ctx.request_timeout(), taken).await {
            Err(Error::Timeout) => Err(ApplyError::TimeoutLeaderTransfer.into()),
            taken => taken?,
        }
    }

    /// Checks that this member leads, and that `to` is this member or can take over now. For a voter that cannot, the error is
    /// `TimeoutLeaderTransfer`, without any wait.
    pub(super) fn check_transferee(&self, to: u64) -> Result<()> {
        self.ctx.check_running()?;
        // A leader that has lost its quorum does not count as the leader.
        if !self.ctx.leadership.is_leader() || !self.ctx.leadership.has_leader() {
            return Err(ApplyError::NotLeader.into());
        }
        let (can_vote, is_ready) = {
            let metrics = self.ctx.raft.metrics();
            let now = metrics.borrow_watched();
            (is_voter(now.membership_config.membership(), to), self.fitness.is_ready(&now, to))
        };
        if !can_vote {
            return Err(ApplyError::BadLeaderTransferee.into());
        }
        if to == self.ctx.id() {
            return Ok(());
        }
        let machine = &self.ctx.machine;
        if !is_ready || (machine.is_corrupt(to) && !machine.is_all_corrupt()) {
            // Refuse a transferee that is silent or lags far: nothing is proposed during a transfer, so the transfer must be short. Also
            // refuse a corrupt one, unless the alarms leave it unknown which state is correct (`is_all_corrupt`).
            return Err(ApplyError::TimeoutLeaderTransfer.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls with a lasting verdict, and returns the number of the poll at which the leader acts.
    fn acts_at(confirmation: &mut Confirmation, reason: Reason) -> Option<u32> {
        (1..100).find(|_| confirmation.poll(Some(reason), false))
    }

    #[test]
    fn lasting_verdict_is_confirmed() {
        assert_eq!(acts_at(&mut Confirmation::default(), Reason::NoQuorum), Some(CONFIRMING_POLLS));
        assert_eq!(acts_at(&mut Confirmation::default(), Reason::FewerReached), Some(FEWER_REACHED_POLLS));
        assert!(Confirmation::default().poll(Some(Reason::Unfit(Problem::DiskFull)), true));
    }

    /// A member that restarts is reached by one peer before the other.
    #[test]
    fn passing_difference_in_reach_is_not_confirmed() {
        let mut confirmation = Confirmation::default();
        for _ in 0..3 {
            assert!((1..FEWER_REACHED_POLLS).all(|_| !confirmation.poll(Some(Reason::FewerReached), false)));
            assert!(!confirmation.poll(None, false));
        }
    }

    #[test]
    fn pause_extends_only_the_next_wait_for_a_quorum() {
        let mut confirmation = Confirmation::default();
        confirmation.record_pause();
        assert_eq!(acts_at(&mut confirmation, Reason::NoQuorum), Some(RESUMING_POLLS));

        confirmation.poll(None, false);
        assert_eq!(acts_at(&mut confirmation, Reason::NoQuorum), Some(CONFIRMING_POLLS));
    }

    #[test]
    fn starved_leader_without_a_quorum_steps_down() {
        let mut confirmation = Confirmation::default();
        let acts = |_: &u32| {
            confirmation.record_pause();
            confirmation.poll(Some(Reason::NoQuorum), false)
        };
        assert_eq!((1..100).find(acts), Some(RESUMING_POLLS));
    }
}
