//! Linearizable reads: finds the log index that this member must apply to see every write acknowledged before a read.
//!
//! ```text
//! get at b:   b --ReadIndex--> a: confirms its leadership with a quorum   --index 17-->   b applies 17, then reads locally
//! ```
//!
//! A sole voter reads immediately, because a write is acknowledged only after it was applied there.
//!
//! # Invariants
//! - A confirmation serves all reads that are waiting when it starts, but no read that arrives later.

use std::sync::Arc;
use std::time::Duration;

use openraft::LinearizerOption;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use super::batcher::{BatchLimits, Batcher, answer_all};
use super::context::{LEADER_RETRY, MemberContext};
use super::leader_client::LeaderClient;
use crate::error::{Error, Result};
use crate::proto::peer::{ReadIndexRequest, ReadIndexResponse};
use crate::util::environment;

/// All waiting reads share one confirmation. Their number is bounded by the connections' request limits.
const LIMITS: BatchLimits = BatchLimits { queue_len: usize::MAX, queue_bytes: 0, batch_len: usize::MAX, batch_size: 0, in_flight: 1 };

/// Options that make openraft confirm leadership with a new round of heartbeats, rather than trust a lease.
pub(super) fn quorum_round(timeout: Duration) -> LinearizerOption {
    LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout)
}

/// Confirms linearizable reads in batches.
pub(crate) struct ReadIndex {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    reads: Batcher<(), u64>,
}

impl ReadIndex {
    pub(super) fn new(ctx: Arc<MemberContext>, leader: Arc<LeaderClient>) -> Arc<ReadIndex> {
        Arc::new(ReadIndex { ctx, leader, reads: Batcher::new(LIMITS) })
    }

    /// Waits until every write acknowledged before this call is readable here.
    ///
    /// # Errors
    /// `NotSupportedForLearner`: learners do not serve linearizable reads.
    pub async fn barrier(&self) -> Result<()> {
        if !self.ctx.leadership.is_sole_voter() {
            self.ctx.leadership.check_voter()?;
        }
        self.member_barrier().await
    }

    /// Like [`barrier`](Self::barrier), but also allowed on a learner.
    pub async fn member_barrier(&self) -> Result<()> {
        self.ctx.check_running()?;
        if self.ctx.leadership.is_sole_voter() {
            return Ok(());
        }
        if environment::has_fault(environment::Fault::UnconfirmedReads) && self.ctx.leadership.is_leader() {
            return Ok(());
        }
        Box::pin(self.wait_for_confirmation(self.ctx.deadline())).await
    }

    async fn wait_for_confirmation(&self, deadline: Instant) -> Result<()> {
        let wait = self.reads.push((), 0, None)?;
        let index = match self.ctx.by(deadline, wait).await {
            Ok(index) => index.map_err(|_| Error::Stopped)?,
            Err(err) => {
                if matches!(err, Error::Timeout) {
                    self.ctx.counters().slow_read_indexes.inc();
                }
                return Err(err);
            }
        };
        self.ctx.applied_upto(index, deadline).await
    }

    /// Confirms all waiting reads, one round per batch.
    pub(super) async fn run(self: Arc<Self>) {
        while let Some((mut reads, _in_flight)) = self.reads.next().await {
            while !reads.is_empty() {
                if let Some(index) = self.confirm().await {
                    answer_all(reads.drain(..).map(|((), caller)| (caller, index)));
                    continue;
                }
                self.ctx.counters().read_indexes_failed.inc();
                if self.ctx.pause(LEADER_RETRY).await.is_err() {
                    return;
                }
                reads.append(&mut self.reads.take());
                reads.retain(|(_, caller)| !caller.is_gone());
            }
        }
    }

    /// Returns the read index for reads that started before this call; `None` if no leader confirms it.
    async fn confirm(&self) -> Option<u64> {
        if self.ctx.leadership.is_leader() {
            return self.confirm_as_leader().await;
        }
        // The leader may take two election timeouts, and its response must still count on a slow link.
        let limit = 4 * self.ctx.options.election_timeout;
        let sending = self.leader.send(ReadIndexRequest {}, limit);
        self.leader.response(sending).await.filter(|response| !response.not_leader).map(|response| response.index)
    }

    async fn confirm_as_leader(&self) -> Option<u64> {
        let limit = 2 * self.ctx.options.election_timeout;
        let asked = Instant::now();
        loop {
            let linearizer = timeout_at(asked + limit, self.ctx.raft.get_read_linearizer(quorum_round(limit))).await.ok()?.ok()?;
            let entry = linearizer.read_log_id();
            // openraft may have counted a reply to an earlier message.
            if self.ctx.leadership.confirmed(&self.ctx.raft.metrics().borrow_watched(), *entry.log_id().leader_id) >= Some(asked) {
                return Some(entry.index());
            }
        }
    }

    /// Serves another member's read index request.
    pub async fn serve(&self, _: ReadIndexRequest) -> Result<ReadIndexResponse> {
        let index = if self.ctx.leadership.is_leader() { self.confirm_as_leader().await } else { None };
        Ok(ReadIndexResponse { index: index.unwrap_or(0), not_leader: index.is_none() })
    }
}
