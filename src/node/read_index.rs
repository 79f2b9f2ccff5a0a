//! Linearizable reads: how far this member must have applied the log to return all that was acknowledged before a read.
//!
//! ```text
//! get at b:   b --ReadIndex--> a: confirms with a quorum that it leads     --index 17-->     b waits until it has applied 17, reads its own
//! ```
//!
//! A sole voter reads at once: a write is acknowledged only after it was applied there.
//!
//! # Invariants
//! - One confirmation serves all reads that wait when it begins, and none that come later.

use std::sync::Arc;
use std::time::Duration;

use openraft::LinearizerOption;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout_at};

use super::batcher::{BatchLimits, Batcher, answer_all};
use super::context::{LEADER_RETRY, MemberContext};
use super::leader_client::LeaderClient;
use crate::environment;
use crate::error::{Error, Result};
use crate::proto::peer::{ReadIndexRequest, ReadIndexResponse};

/// All reads that wait share a confirmation. There are as many as requests, which connections bound.
const LIMITS: BatchLimits = BatchLimits { queue_len: usize::MAX, queue_bytes: 0, batch_len: usize::MAX, batch_size: 0, in_flight: 1 };

/// Has openraft confirm its leadership by a new round of heartbeats, without trusting a lease.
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

    /// Returns when everything that was acknowledged before the call can be read here.
    ///
    /// # Errors
    /// `NotSupportedForLearner`, for a learner serves no such reads.
    pub async fn barrier(&self) -> Result<()> {
        if !self.ctx.leadership.is_sole_voter() {
            self.ctx.leadership.check_voter()?;
        }
        self.member_barrier().await
    }

    /// As [`barrier`](Self::barrier), also at a learner.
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

    /// Confirms reads, all that wait in one round.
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

    /// Returns the index up to which a read that has begun before must see the log. None when no leader confirms it now.
    async fn confirm(&self) -> Option<u64> {
        if self.ctx.leadership.is_leader() {
            return self.confirm_as_leader().await;
        }
        let limit = 2 * self.ctx.options.election_timeout;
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

    /// Answers another member.
    pub async fn serve(&self, _: ReadIndexRequest) -> Result<ReadIndexResponse> {
        let index = if self.ctx.leadership.is_leader() { self.confirm_as_leader().await } else { None };
        Ok(ReadIndexResponse { index: index.unwrap_or(0), not_leader: index.is_none() })
    }
}
