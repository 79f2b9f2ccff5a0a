//! Linearizable reads: finds the log index that this member must apply to see every write acknowledged before a read.
//!
//! ```text
//! get at b:   b --ReadIndex--> a: confirms its leadership   --index 17-->   b applies 17, then reads locally
//! ```
//!
//! See [`leader_check`](super::leader_check) for the confirmation. A sole voter reads immediately, because a write is acknowledged
//! only after it was applied there.
//!
//! # Invariants
//! - A confirmation serves all reads that are waiting when it starts, but no read that arrives later.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::batcher::{BatchLimits, Batcher, ReplySender, answer_all};
use super::context::{LEADER_RETRY, MemberContext};
use super::leader_check::{LeaderCheck, Witness};
use super::leader_client::LeaderClient;
use crate::error::{Error, Result};
use crate::proto::peer::{ReadIndexRequest, ReadIndexResponse};
use crate::raft::{LogId, log_id};
use crate::runtime::environment;

/// All waiting reads share one confirmation. Their number is bounded by the connections' request limits. A read is queued with size 0 and
/// reserves no bytes, so the two limits of 0 never apply.
const LIMITS: BatchLimits = BatchLimits { queue_len: usize::MAX, queue_bytes: 0, batch_len: usize::MAX, batch_size: 0, in_flight: 1 };

/// Confirms linearizable reads in batches.
pub(crate) struct ReadIndex {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    check: LeaderCheck,
    reads: Batcher<(), ()>,
}

impl ReadIndex {
    pub(super) fn new(ctx: Arc<MemberContext>, leader: Arc<LeaderClient>) -> Arc<ReadIndex> {
        Arc::new(ReadIndex { check: LeaderCheck::new(ctx.clone()), ctx, leader, reads: Batcher::new(LIMITS) })
    }

    /// Waits until every write acknowledged before this call is readable here.
    ///
    /// # Errors
    /// `NotSupportedForLearner`: learners do not serve linearizable reads.
    pub async fn barrier(&self) -> Result<()> {
        if !self.ctx.leadership.is_sole_voter() {
            // A member that is about to be removed makes the client try another member. `member_barrier` checks this too, but here that
            // error has to take precedence over the one for a learner.
            self.ctx.admission.check()?;
            self.ctx.leadership.check_voter()?;
        }
        self.member_barrier().await
    }

    /// The [`barrier`](Self::barrier) for a client's read of keys or leases.
    ///
    /// # Errors
    /// Also `Unavailable` while the cluster is [suspended](super::node_controls).
    pub async fn data_barrier(&self) -> Result<()> {
        self.ctx.controls.check_current()?;
        self.barrier().await?;
        self.ctx.controls.check_current()
    }

    /// Like [`barrier`](Self::barrier), but also allowed on a learner.
    pub async fn member_barrier(&self) -> Result<()> {
        self.ctx.check_running()?;
        if self.ctx.leadership.is_sole_voter() {
            self.ctx.note_has_data();
            return Ok(());
        }

        // A member sends its clients to other members if it has fallen behind (it is *shedding*), or is about to be removed (`admit`
        // fails). The removal waits until `_call` is dropped.
        self.ctx.check_not_shedding()?;
        let _call = self.ctx.admission.admit()?;
        if environment::has_planted_bug(environment::Fault::UnconfirmedReads) && self.ctx.leadership.is_leader() {
            return Ok(());
        }
        Box::pin(self.wait_for_confirmation(self.ctx.deadline())).await
    }

    async fn wait_for_confirmation(&self, deadline: Instant) -> Result<()> {
        let wait = self.reads.push((), 0, None)?;
        let confirmed = self.ctx.by(deadline, wait).await;
        if matches!(confirmed, Err(Error::Timeout)) {
            self.ctx.counters().slow_read_indexes.inc();
        }
        // The outer error is that of the wait. The inner one means that `confirm_batch` has dropped the read without an answer.
        confirmed?.map_err(|_| self.ctx.check_running().err().unwrap_or(Error::Timeout))?;
        self.ctx.note_has_data();
        Ok(())
    }

    /// Confirms all waiting reads, one round per batch. Normally one round runs at a time (`LIMITS.in_flight`). On a slow link the batcher
    /// starts extra rounds meanwhile, at intervals that it derives from the round trip.
    pub(super) async fn run(self: Arc<Self>) {
        let mut rounds = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = rounds.next() => {}
                Some((reads, in_flight)) = self.reads.next(|| self.ctx.leadership.round_trip()) => {
                    rounds.push(self.confirm_batch(reads, in_flight));
                }
            }
        }
    }

    /// Confirms a batch of reads, and answers them once this member has applied the log up to their read index. If the member stops, or
    /// does not apply the log in time, the reads are dropped, which fails them. `in_flight` is the batch's permit from the batcher.
    async fn confirm_batch(&self, mut reads: Vec<((), ReplySender<()>)>, in_flight: OwnedSemaphorePermit) {
        let entry = loop {
            if let Some(entry) = self.confirm().await {
                break entry;
            }
            self.ctx.counters().read_indexes_failed.inc();
            if self.ctx.pause(LEADER_RETRY).await.is_err() {
                return;
            }

            // Add the reads that were queued meanwhile. They have arrived before the next attempt starts, so it can confirm them too.
            reads.append(&mut self.reads.take());
            reads.retain(|(_, caller)| !caller.is_gone());
            if reads.is_empty() {
                return;
            }
        };

        // The next batch can be confirmed while this one waits for the apply.
        drop(in_flight);

        // Stop waiting for the apply once all callers have given up.
        let all_gone = async {
            for (_, caller) in &mut reads {
                caller.until_gone().await;
            }
        };
        let is_applied = tokio::select! {
            biased;
            applied = self.ctx.commit_and_apply(entry, self.ctx.deadline()) => applied.is_ok(),
            () = all_gone => false,
        };
        if is_applied {
            answer_all(reads.into_iter().map(|((), caller)| (caller, ())));
        }
    }

    /// Returns the entry that this member must apply before it serves reads that started before this call; `None` if no leader confirms its
    /// leadership.
    async fn confirm(&self) -> Option<LogId> {
        if self.ctx.leadership.is_leader() {
            return self.check.read_entry(None).await;
        }

        // The leader may take two election timeouts to confirm. Allow extra time for its response to cross a slow link.
        let limit = 4 * self.ctx.options.election_timeout;
        // The request names this member's term, so that the leader can count this member towards the quorum that confirms its leadership.
        let request = ReadIndexRequest { member: self.ctx.id(), term: self.ctx.vote().map_or(0, |vote| vote.leader_id.term) };
        let response = self.leader.response(request, limit).await?;
        (!response.not_leader).then(|| log_id(response.term, response.index))
    }

    /// Serves another member's read index request.
    pub async fn serve(&self, ReadIndexRequest { member, term }: ReadIndexRequest) -> Result<ReadIndexResponse> {
        Ok(match self.check.read_entry(Some(Witness { member, term })).await {
            Some(entry) => ReadIndexResponse { index: entry.index, term: *entry.leader_id, not_leader: false },
            None => ReadIndexResponse { not_leader: true, ..ReadIndexResponse::default() },
        })
    }
}
