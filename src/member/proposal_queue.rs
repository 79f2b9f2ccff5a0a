//! The leader's proposal queue: batches commands into log entries, and returns each command's outcome to its caller.
//!
//! While the disk syncs one entry, the commands for the next accumulate, so a thousand clients cost only a few syncs. A command takes these
//! steps:
//!
//! 1. It waits until the queue has room, and neither the state nor the log has too many unwritten bytes.
//! 2. It is queued, unless the log's disk has no room for it.
//! 3. Its batch is [throttled](super::write_pacer) to the rate at which the state can be written to disk.
//! 4. If disks are full by then, a command that needs space may still be refused. The rest of the batch is proposed as one entry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::batcher::{BatchLimits, Batcher, answer_all};
use super::context::{BACKLOG_POLL_INTERVAL, MemberContext};
use super::fitness::{Fitness, needs_space};
use super::leadership::can_lead;
use super::write_pacer::WritePacer;
use crate::error::{ApplyError, Error, Result};
use crate::proto::internal::Command;
use crate::proto::internal::command::Op;
use crate::raft::{Callback, Outcome, Proposal, Reply, TypeConfig};
use crate::state::mvcc::txn;
use crate::storage::wal::Room;

/// Limits for commands waiting to be proposed or forwarded; a batch is one log entry or one message. Two batches are in flight: with more,
/// each batch would be smaller, and with one, the disk would be idle during apply. `command_queue` sets `queue_bytes`.
pub(super) const COMMANDS: BatchLimits =
    BatchLimits { queue_len: 20_000, queue_bytes: 0, batch_len: 1024, batch_size: 2 << 20, in_flight: 2 };

/// Returns an empty queue of commands. The member's memory budget limits its size in bytes.
pub(super) fn command_queue<R>(ctx: &MemberContext) -> Batcher<Command, R> {
    Batcher::new(BatchLimits { queue_bytes: ctx.options.budget.proposal_bytes, ..COMMANDS })
}

/// Whether these commands have so many Txn operations that cloning or encoding them on this thread would delay Raft.
pub(super) fn has_many_ops(commands: &[Command]) -> bool {
    txn::has_many_ops(commands.iter().filter_map(|command| if let Some(Op::Txn(request)) = &command.op { Some(request) } else { None }))
}

pub(super) struct ProposalQueue {
    ctx: Arc<MemberContext>,
    fitness: Arc<Fitness>,
    pacer: WritePacer,
    commands: Batcher<Command, Outcome>,
    is_handover_expected: AtomicBool,
}

impl ProposalQueue {
    pub fn new(ctx: Arc<MemberContext>, fitness: Arc<Fitness>, pacer: WritePacer) -> Arc<ProposalQueue> {
        Arc::new(ProposalQueue { commands: command_queue(&ctx), ctx, fitness, pacer, is_handover_expected: AtomicBool::new(false) })
    }

    /// The number of commands waiting to be proposed.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Sets whether this leader expects to hand over its leadership because its state disk has stalled. Meanwhile it buffers twice as many
    /// unwritten changes, as a follower does, so that writes continue until the handover.
    pub fn set_handover_expected(&self, is_expected: bool) {
        self.is_handover_expected.store(is_expected, Ordering::Relaxed);
    }

    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// `NotLeader` if nothing was appended, because this member is not the leader or is transferring leadership. Otherwise as `enqueue` and
    /// `outcome`.
    pub async fn propose(&self, command: Command, deadline: Instant) -> Result<Reply> {
        let wait = self.enqueue(command, deadline).await.map_err(|err| self.name_shortage(err))?;
        self.outcome(wait, deadline).await
    }

    /// Replaces `TooManyRequests` with the real cause, if writes are held up by a shortage of file descriptors or threads.
    fn name_shortage(&self, err: Error) -> Error {
        match (err, self.ctx.shortage()) {
            (Error::Apply(ApplyError::TooManyRequests), Some(shortage)) if shortage.blocks_writes => {
                Error::Refused { code: tonic::Code::ResourceExhausted as i32, message: shortage.cause }
            }
            (err, _) => err,
        }
    }

    /// Reserves capacity for a command without waiting. `None` if the queue is full or the disk is backlogged.
    pub fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if self.is_disk_backlogged(bytes, self.commands.bytes()) { None } else { self.commands.try_reserve(bytes) }
    }

    /// Queues a command for which capacity has been reserved.
    pub fn push(&self, command: Command, bytes: usize, reserved: OwnedSemaphorePermit) -> Result<oneshot::Receiver<Outcome>> {
        // Check that the log's disk has room for all queued commands. `commands.bytes()` already includes this one, so no further bytes are
        // asked for.
        if self.ctx.wal.room_for(0, self.commands.bytes()) == Room::Exhausted {
            // A leader with a full disk is about to hand over, if another voter can lead. `NotLeader` makes the caller retry there.
            return Err(if self.has_transferee() { ApplyError::NotLeader } else { ApplyError::NoSpace }.into());
        }
        Ok(self.commands.push(command, bytes, Some(reserved))?)
    }

    /// The error for commands that need space, such as puts, while full disks prevent them; `None` if they may be proposed. A full disk's
    /// remaining space is reserved for the commands that free space.
    fn space_refusal(&self) -> Option<ApplyError> {
        // The quorum is full if it cannot be formed without a voter whose disk is full.
        let is_quorum_full = self.fitness.is_quorum_full();
        // If another voter could lead without this member, expect a handover. `NotLeader` makes the caller retry at the next leader.
        if (is_quorum_full || self.fitness.is_disk_full()) && self.has_transferee() {
            return Some(ApplyError::NotLeader);
        }
        // Puts are accepted while only a minority has full disks, because the other voters can still commit them.
        is_quorum_full.then_some(ApplyError::NoSpace)
    }

    /// Whether another voter reports that it could lead a quorum without this member.
    fn has_transferee(&self) -> bool {
        let stored = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        let mut reports = stored.voter_ids().filter_map(|id| self.ctx.network.transport.get(id)?.condition());
        reports.any(|report| can_lead(&report, Some(self.ctx.id()), stored.membership().get_joint_config()))
    }

    /// Queues a command, waiting for capacity.
    ///
    /// # Errors
    /// `TooManyRequests`, also at the deadline; `NoSpace`, `NotLeader` and `Stopped`. In all cases nothing was proposed.
    pub async fn enqueue(&self, command: Command, deadline: Instant) -> Result<oneshot::Receiver<Outcome>> {
        let bytes = command.encoded_len();
        let reserved = match self.try_reserve(bytes) {
            Some(reserved) => reserved,
            None => self.reserve(bytes, deadline).await?,
        };
        self.push(command, bytes, reserved)
    }

    /// Like [`enqueue`](Self::enqueue), but fails instead of waiting.
    pub fn try_enqueue(&self, command: Command) -> Result<oneshot::Receiver<Outcome>> {
        let bytes = command.encoded_len();
        let reserved = self.try_reserve(bytes).ok_or(ApplyError::TooManyRequests)?;
        self.push(command, bytes, reserved)
    }

    /// Whether a command of `bytes` has to wait for a disk, given the `pending` bytes of the commands before it. The log's disk is checked
    /// too: other voters can commit without this member, so nothing else would keep its queue of log writes from overflowing.
    fn is_disk_backlogged(&self, bytes: usize, pending: usize) -> bool {
        let store = self.ctx.store();
        let history = store.history();
        // `is_behind` means that the state has too many unwritten changes, and `is_far_behind` that it has twice that limit.
        // `Room::Pending` means that the log cannot tell yet whether its disk has room.
        let is_state_behind = if self.is_handover_expected.load(Ordering::Relaxed) { history.is_far_behind() } else { history.is_behind() };
        is_state_behind || self.is_log_backlogged() || self.ctx.wal.room_for(bytes, pending) == Room::Pending
    }

    /// Whether too many bytes are queued for the log's disk, as when only the leader's disk stalls. The member stops if the log's queue
    /// reaches the log's own limit; the limit here is at most half of that.
    fn is_log_backlogged(&self) -> bool {
        self.ctx.wal.queued_bytes() > self.ctx.options.budget.proposal_bytes as u64
    }

    /// Waits until the storage has caught up and the queue has room.
    async fn reserve(&self, bytes: usize, deadline: Instant) -> Result<OwnedSemaphorePermit> {
        let reserved = self.ctx.by(deadline, async {
            loop {
                while self.is_disk_backlogged(bytes, self.commands.bytes()) {
                    if !self.ctx.leadership.is_leader() {
                        return Err(ApplyError::NotLeader.into());
                    }
                    // The background writer otherwise polls only occasionally.
                    self.pacer.background.wake();
                    self.ctx.pause(BACKLOG_POLL_INTERVAL).await?;
                }

                let reserved = self.commands.reserve(bytes).await.map_err(|_| Error::Stopped)?;
                // A backlog may have built up while waiting for capacity. `commands.bytes()` now includes this command, so subtract it.
                if !self.is_disk_backlogged(bytes, self.commands.bytes().saturating_sub(bytes)) {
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
    /// The command's own error. After `Timeout` and `Stopped`, the command may or may not be applied.
    pub async fn outcome(&self, wait: oneshot::Receiver<Outcome>, deadline: Instant) -> Result<Reply> {
        // The channel is closed if the member stopped before it knew the outcome.
        let outcome = self.ctx.by(deadline, wait).await?.map_err(|_| Error::Stopped)?;
        Ok(outcome?)
    }

    /// Proposes each batch of commands as one log entry.
    pub async fn run(self: Arc<Self>) {
        // `in_flight` is the batch's permit, which the callback below releases. On a slow network, the batcher uses the round trip to space
        // out additional batches.
        while let Some((mut batch, in_flight)) = self.commands.next(|| self.ctx.leadership.round_trip()).await {
            let bytes = batch.iter().map(|(_, caller)| caller.size()).sum();
            // While a handover is expected, this leader is throttled like a follower; see `set_handover_expected`.
            if self.pacer.pace(bytes, self.is_handover_expected.load(Ordering::Relaxed), None).await.is_err() {
                return;
            }

            // Check for space as late as possible, because the queue can hold more bytes than a nearly full disk has left.
            if let Some(refusal) = self.space_refusal() {
                let refused = batch.extract_if(.., |(command, _)| needs_space(command));
                answer_all(refused.map(|(_, caller)| (caller, Err(refusal))));
                if batch.is_empty() {
                    continue;
                }
            }

            let (commands, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
            let proposal = Proposal::new(commands);
            if has_many_ops(proposal.commands()) {
                let shared = proposal.clone();
                // Encode a long proposal off Raft's thread; the proposal caches the result. If this fails, the log encodes it instead.
                let _ = self.ctx.blocking(move || shared.encoded()).await;
            }

            let answer = Callback(Box::new(move |result: ClientWriteResult<TypeConfig>| {
                drop(in_flight);
                let failed = match result {
                    Ok(response) => return answer_all(callers.into_iter().zip(response.data)),
                    Err(ClientWriteError::ForwardToLeader(_)) => ApplyError::NotLeader,
                    Err(_) => {
                        // Leadership was lost. The batch may have been appended, and may be committed by the next leader.
                        ApplyError::TimeoutLeaderFail
                    }
                };
                answer_all(callers.into_iter().map(|caller| (caller, Err(failed))));
            }));

            if let Err(err) = self.ctx.raft.client_write_ff(proposal, Some(answer)).await {
                self.ctx.fail(Error::of_raft(err));
                return;
            }

            // Commits need not wait for this member's disk, so its log queue could overflow, which would stop the member.
            while self.ctx.leadership.is_leader() && self.is_log_backlogged() {
                if self.ctx.pause(BACKLOG_POLL_INTERVAL).await.is_err() {
                    return;
                }
            }
        }
    }
}
