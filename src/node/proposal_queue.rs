//! Proposals of this member as the leader: commands become entries of the log, a batch at a time, and each caller gets the outcome of its own.
//!
//! While the disk syncs one entry, the commands for the next gather: a thousand clients cost a few syncs. Proposals wait while the state or the log has
//! too many unwritten bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::batcher::{BatchLimits, Batcher, answer_all};
use super::context::MemberContext;
use crate::background::BackgroundWriter;
use crate::error::{ApplyError, Error, Result};
use crate::proto::internal::Command;
use crate::raft::{Callback, Outcome, Proposal, Reply, TypeConfig};
use crate::storage::wal::MAX_QUEUED_BYTES;

/// Commands that wait to be proposed, or to be sent to the leader; a batch is one entry of the log, or one message. More batches under way would be
/// smaller ones, fewer would let the disk rest while a batch is applied. `queue_bytes` is no less than the largest request.
pub(super) const COMMANDS: BatchLimits =
    BatchLimits { queue_len: 20_000, queue_bytes: 32 << 20, batch_len: 1024, batch_size: 2 << 20, in_flight: 2 };

/// Bytes that wait for the log's disk beyond which this member proposes nothing until some are written: half of what the log bears. It comes to
/// that where the leader's disk stalls and the other members' do not.
const LOG_QUEUED_BYTES: u64 = MAX_QUEUED_BYTES / 2;

/// How long a request waits, while the storage is behind, before it looks again.
const BEHIND_RETRY: Duration = Duration::from_millis(5);

pub(super) struct ProposalQueue {
    ctx: Arc<MemberContext>,
    background: Arc<BackgroundWriter>,
    commands: Batcher<Command, Outcome>,
    is_handover_expected: AtomicBool,
}

impl ProposalQueue {
    pub fn new(ctx: Arc<MemberContext>, background: Arc<BackgroundWriter>) -> Arc<ProposalQueue> {
        Arc::new(ProposalQueue { ctx, background, commands: Batcher::new(COMMANDS), is_handover_expected: AtomicBool::new(false) })
    }

    /// Commands that wait to be proposed.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// While a handover is expected because the state's disk has stalled, this leader buffers as much as a follower, so that writes do not pause.
    pub fn set_handover_expected(&self, is_expected: bool) {
        self.is_handover_expected.store(is_expected, Ordering::Relaxed);
    }

    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// `NotLeader` when nothing was appended, because this member does not lead, or transfers its leadership.
    pub async fn propose(&self, command: Command, deadline: Instant) -> Result<Reply> {
        let wait = self.enqueue(command, deadline).await?;
        self.outcome(wait, deadline).await
    }

    /// Reserves room for a command without waiting. None if the queue is full, or the disk does not keep up.
    pub fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if self.is_disk_backlogged() { None } else { self.commands.try_reserve(bytes) }
    }

    /// Adds a command for which room is reserved to the next entry of the log.
    pub fn push(&self, command: Command, bytes: usize, reserved: OwnedSemaphorePermit) -> Result<oneshot::Receiver<Outcome>> {
        // All that is queued or under way will be written before this command.
        if !self.ctx.has_log_room(self.commands.bytes()) {
            return Err(ApplyError::NoSpace.into());
        }
        Ok(self.commands.push(command, bytes, Some(reserved))?)
    }

    /// Adds a command as soon as there is room for it.
    ///
    /// # Errors
    /// `TooManyRequests` and `NoSpace`; nothing was proposed then.
    pub async fn enqueue(&self, command: Command, deadline: Instant) -> Result<oneshot::Receiver<Outcome>> {
        let bytes = command.encoded_len();
        let reserved = match self.try_reserve(bytes) {
            Some(reserved) => reserved,
            None => self.reserve(bytes, deadline).await?,
        };
        self.push(command, bytes, reserved)
    }

    /// As [`enqueue`](Self::enqueue), if there is room now.
    pub fn try_enqueue(&self, command: Command) -> Result<oneshot::Receiver<Outcome>> {
        let bytes = command.encoded_len();
        let reserved = self.try_reserve(bytes).ok_or(ApplyError::TooManyRequests)?;
        self.push(command, bytes, reserved)
    }

    /// Whether the disk does not keep up: with the state, or with the log, whose queue would be full in the end. Commits do not wait for this
    /// member's log when there are others.
    fn is_disk_backlogged(&self) -> bool {
        let store = self.ctx.store();
        let history = store.history();
        let is_state_full = if self.is_handover_expected.load(Ordering::Relaxed) { history.is_far_behind() } else { history.is_behind() };
        is_state_full || self.ctx.wal.queued_bytes() > LOG_QUEUED_BYTES
    }

    /// Waits until the storage has caught up and the queue has room.
    async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit> {
        let reserved = self.ctx.by(deadline, async {
            loop {
                while self.is_disk_backlogged() {
                    if !self.ctx.leadership.is_leader() {
                        return Err(ApplyError::NotLeader.into());
                    }
                    // It looks only now and then by itself.
                    self.background.wake();
                    self.ctx.pause(BEHIND_RETRY).await?;
                }
                let reserved = self.commands.reserve(bytes).await.map_err(|_| Error::Stopped)?;
                // It may have fallen behind while other commands were waited for.
                if !self.is_disk_backlogged() {
                    return Ok(reserved);
                }
            }
        });
        match reserved.await {
            Err(Error::Timeout) => Err(ApplyError::TooManyRequests.into()),
            reserved => reserved?,
        }
    }

    /// Waits for a queued command's outcome.
    ///
    /// # Errors
    /// It, if it is a refusal; after `Timeout` and `Stopped` it is open whether the command will be applied.
    pub async fn outcome(&self, wait: oneshot::Receiver<Outcome>, deadline: Instant) -> Result<Reply> {
        match self.ctx.by(deadline, wait).await {
            Ok(Ok(outcome)) => Ok(outcome?),
            // The member stopped before it knew the outcome.
            Ok(Err(_)) | Err(Error::Stopped) => Err(Error::Stopped),
            Err(err) => Err(err),
        }
    }

    /// Makes log entries of the commands.
    pub async fn run(self: Arc<Self>) {
        while let Some((batch, in_flight)) = self.commands.next().await {
            let (commands, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let answer = Callback(Box::new(move |result: ClientWriteResult<TypeConfig>| {
                drop(in_flight);
                let failed = match result {
                    Ok(response) => return answer_all(callers.into_iter().zip(response.data)),
                    Err(ClientWriteError::ForwardToLeader(_)) => ApplyError::NotLeader,
                    Err(_) => {
                        // Not the leader any more. Whether the batch was appended, and is committed by the next leader, is not known.
                        ApplyError::TimeoutLeaderFail
                    }
                };
                answer_all(callers.into_iter().map(|caller| (caller, Err(failed))));
            }));
            if let Err(err) = self.ctx.raft.client_write_ff(Proposal { commands: Arc::new(commands) }, Some(answer)).await {
                self.ctx.fail(Error::failed(err));
                return;
            }
            // Commits need not wait for this member's disk, and would fill its log's queue, at which a member stops.
            while self.ctx.leadership.is_leader() && self.ctx.wal.queued_bytes() > LOG_QUEUED_BYTES {
                if self.ctx.pause(BEHIND_RETRY).await.is_err() {
                    return;
                }
            }
        }
    }
}
