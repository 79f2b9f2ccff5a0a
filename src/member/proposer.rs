//! Routes the commands of this member's clients into the log, whichever member leads.
//!
//! The leader puts the commands into its own [`ProposalQueue`]; a sole voter queues them synchronously, before the returned future is
//! polled. A follower batches them while earlier batches are in flight, and forwards each batch as one message. The leader queues forwarded
//! commands with its own, and responds once it has applied them.
//!
//! ```text
//! put, put, txn at b:   b --Propose [put, put, txn]--> a (leads): log, quorum, apply   --index 17, outcomes-->  b applies 17, responds
//! ```
//!
//! # Invariants
//! - A command is resent only if it was certainly not proposed. Otherwise the client gets a timeout: the command may have been executed,
//!   and this member never causes it to be executed twice.
//! - An unresponsive leader does not delay the commands that arrive after a new leader was elected.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use super::batcher::{Batcher, ReplySender, answer_all};
use super::context::{LEADER_BACKOFF, MemberContext};
use super::leader_client::{LeaderClient, Sent, refusal};
use super::proposal_queue::{COMMANDS, ProposalQueue, command_queue, has_many_ops};
use super::request_size::request_bytes;
use crate::error::{ApplyError, Error, Result};
use crate::net::peer::{MESSAGE_BYTES_MAX, Request as _};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::internal::command::{Op, Users};
use crate::proto::internal::{AuthChange, Command};
use crate::proto::peer::{Nothing, ProposeRequest, ProposeResponse, Proposed};
use crate::raft::apply::FROM_ETCD;
use crate::raft::{Outcome, Reply, log_id};
use crate::runtime::environment;
use crate::state::auth::Caller;
use crate::state::mvcc::response_size::{delete_pairs, txn_pairs};
use crate::state::mvcc::txn;

/// Maximum estimated bytes of responses to one message. A command whose response may be larger is sent alone.
const RESPONSE_BYTES: usize = MESSAGE_BYTES_MAX / 2;

/// A command that has passed its checks, and whose outcome is not known yet.
pub(super) enum Pending<'a> {
    /// The command is queued, and its outcome is awaited until the deadline.
    Queued(oneshot::Receiver<Outcome>, Instant),
    /// The command has further steps: it must wait for room in the queue, or be routed to the leader because there are other voters. Boxed
    /// to keep the future of a sole voter small.
    Slow(BoxFuture<'a, Result<Reply>>),
}

impl Command {
    /// The command for an operation that has no caller.
    pub(super) fn of(op: Op) -> Command {
        Command { op: Some(op), ..Command::default() }
    }

    pub(super) fn of_caller(caller: Caller, op: Op) -> Command {
        // An anonymous caller is encoded as `None`.
        Command { caller: (caller != Caller::default()).then_some(caller), ..Command::of(op) }
    }
}

/// Proposes commands locally, or forwards them to the leader.
pub(crate) struct Proposer {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    queue: Arc<ProposalQueue>,
    /// Commands to forward when another member is the leader.
    forwarded: Batcher<Command, Reply>,
}

impl Proposer {
    pub(super) fn new(ctx: Arc<MemberContext>, leader: Arc<LeaderClient>, queue: Arc<ProposalQueue>) -> Arc<Proposer> {
        Arc::new(Proposer { forwarded: command_queue(&ctx), ctx, leader, queue })
    }

    /// Proposes a command of the member itself, and waits until it is applied here. This is not an `async fn`: the command is queued or
    /// boxed before the first poll, so that no enclosing future holds a copy of it.
    ///
    /// # Errors
    /// The command's own error. After `Timeout`, `TimeoutLeaderFail` and `Stopped`, the command may or may not be applied.
    pub(super) fn propose_own(&self, command: Command) -> impl Future<Output = Result<Reply>> + Send + '_ {
        self.finish(self.enqueue(command))
    }

    /// Like [`propose_own`](Self::propose_own), for a client's command. It is refused if this member is a learner, is leaving, or has
    /// fallen behind and is sending its clients to other members.
    pub(super) fn propose(&self, command: Command) -> impl Future<Output = Result<Reply>> + Send + '_ {
        self.finish(self.begin(command))
    }

    /// Like [`propose`](Self::propose), for a Txn or a DeleteRange whose response may be large. This member
    /// [claims](crate::state::mvcc::claims) the response: when applying the command, it keeps the response that it has computed itself. If
    /// another member leads, that leader discards a large response when it applies the command, and reports the outcome as unknown.
    pub(super) async fn propose_claimed(&self, command: Command) -> Result<Reply> {
        // A random id links the command to its claim. The ids up to `FROM_ETCD` are reserved as markers; see `raft::apply`.
        let id = environment::random().max(FROM_ETCD + 1);
        let claim = self.ctx.machine.claims.claim(id);
        let pending = self.begin(Command { id, ..command })?;

        let outcome = async move {
            match self.outcome(pending).await {
                // The leader has not reported the outcome, either because the response is large or because the call has failed. If this
                // member has applied the command, the claim holds the response.
                Err(unknown @ (Error::Timeout | Error::Apply(ApplyError::TimeoutLeaderFail))) => match claim.take() {
                    Some(Response::ResponseTxn(response)) => Ok(Reply::Txn(response)),
                    Some(Response::ResponseDeleteRange(response)) => Ok(Reply::DeleteRange(response)),
                    _ => Err(unknown),
                },
                outcome => outcome,
            }
        };
        self.finish(Ok(Pending::Slow(Box::pin(outcome)))).await
    }

    /// The first half of [`propose`](Self::propose): checks the command and, on a sole voter whose queue has room, queues it. Pass the
    /// result to [`finish`](Self::finish).
    pub(super) fn begin(&self, command: Command) -> Result<Pending<'_>> {
        self.ctx.admission.check()?;
        self.ctx.leadership.check_voter()?;
        self.ctx.check_not_shedding()?;
        // Reject a caller whose token is invalid before its command reaches the log. A command without an `op` (a login, or a change to
        // users) is not checked here.
        if let (Some(caller), Some(_)) = (&command.caller, &command.op) {
            caller.check_token()?;
        }
        self.enqueue(command)
    }

    fn enqueue(&self, command: Command) -> Result<Pending<'_>> {
        self.ctx.check_running()?;
        self.check_size(&command)?;

        let deadline = self.ctx.deadline();
        if !self.ctx.leadership.is_sole_voter() {
            return Ok(Pending::Slow(Box::pin(self.propose_to_leader(command, deadline))));
        }

        let bytes = command.encoded_len();
        match self.queue.try_reserve(bytes) {
            Some(reserved) => Ok(Pending::Queued(self.queue.push(command, bytes, reserved)?, deadline)),
            None => Ok(Pending::Slow(Box::pin(self.queue.propose(command, deadline)))),
        }
    }

    fn check_size(&self, command: &Command) -> Result<(), ApplyError> {
        let bytes = command.op.as_ref().map_or_else(|| command.encoded_len(), request_bytes);
        if bytes > self.ctx.options.max_request_bytes { Err(ApplyError::RequestTooLarge) } else { Ok(()) }
    }

    async fn outcome(&self, pending: Pending<'_>) -> Result<Reply> {
        match pending {
            Pending::Queued(wait, deadline) => self.queue.outcome(wait, deadline).await,
            Pending::Slow(rest) => rest.await,
        }
    }

    /// Waits for the outcome of a command. Counts an unknown outcome as a failed proposal, and reports `NotLeader` as `LeaderChanged`.
    pub(super) async fn finish(&self, pending: Result<Pending<'_>>) -> Result<Reply> {
        let outcome = self.outcome(pending?).await;
        if matches!(outcome, Err(Error::Timeout | Error::Apply(ApplyError::TimeoutLeaderFail))) {
            self.ctx.counters().proposals_failed.inc();
        }
        outcome.map_err(|err| match err {
            Error::Apply(ApplyError::NotLeader) => ApplyError::LeaderChanged.into(),
            err => err,
        })
    }

    /// Submits a command to the leader, and waits until this member has applied it too.
    async fn propose_to_leader(&self, mut command: Command, deadline: Instant) -> Result<Reply> {
        // Count the call as in flight until this function returns, so that a member that is leaving waits for it.
        let _call = self.ctx.admission.admit()?;
        let mut backoff = LEADER_BACKOFF;
        while Instant::now() < deadline {
            // Submit a clone, and keep the command for a retry. A command with many operations is cloned on the blocking pool.
            let is_long = has_many_ops(std::slice::from_ref(&command));
            let clone = move || (command.clone(), command);
            let copy;
            (copy, command) = if is_long { Box::pin(self.ctx.blocking(clone)).await? } else { clone() };

            if self.ctx.leadership.is_leader() {
                match self.queue.propose(copy, deadline).await {
                    // This member is transferring leadership or has lost its quorum: nothing was appended.
                    Err(Error::Apply(ApplyError::NotLeader)) => {}
                    outcome => return outcome,
                }
            } else {
                match self.forward(copy, deadline).await? {
                    Reply::NotLeader(_) => {}
                    Reply::Unknown(_) => return Err(ApplyError::TimeoutLeaderFail.into()),
                    Reply::Refused(text) => return Err(refusal(&text).into()),
                    reply => return Ok(reply),
                }
            }
            self.ctx.back_off(&mut backoff).await?;
        }
        Err(Error::Timeout)
    }

    // ---- Forwarding to the leader

    /// Sends a command to the leader with the next message.
    async fn forward(&self, command: Command, deadline: Instant) -> Result<Reply> {
        let bytes = command.encoded_len();
        let reserved = match self.forwarded.try_reserve(bytes) {
            Some(reserved) => reserved,
            None => match self.ctx.by(deadline, self.forwarded.reserve(bytes)).await {
                // The queue had no room in time. Nothing was sent, so report a refusal instead of an unknown outcome.
                Err(Error::Timeout) => return Err(ApplyError::TooManyRequests.into()),
                reserved => reserved?.map_err(|_| Error::Stopped)?,
            },
        };

        // A batch has two limits: `COMMANDS.batch_size` for its commands, and `RESPONSE_BYTES` for their responses. The batcher checks only
        // the first. So scale the response such that `RESPONSE_BYTES` counts as a full batch, and charge the larger of the two sizes.
        let answer_bytes = response_bytes(&command, self.ctx.options.max_request_bytes).min(RESPONSE_BYTES);
        let size = bytes.max(answer_bytes / (RESPONSE_BYTES / COMMANDS.batch_size));
        let wait = self.forwarded.push(command, size, Some(reserved))?;
        self.ctx.by(deadline, wait).await?.map_err(|_| Error::Stopped)
    }

    /// Forwards the queued commands, one message per batch.
    pub(super) async fn run(self: Arc<Self>) {
        while let Some((batch, in_flight)) = self.forwarded.next(|| self.ctx.leadership.round_trip()).await {
            let proposer = self.clone();
            self.ctx.spawn(async move { proposer.forward_batch(batch, in_flight).await });
        }
    }

    /// Sends a batch to the leader, and answers the callers once this member has applied it, too.
    async fn forward_batch(&self, batch: Vec<(Command, ReplySender<Reply>)>, in_flight: OwnedSemaphorePermit) {
        let (commands, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let leader = self.ctx.leadership.leader();
        let request = ProposeRequest { commands };
        let limit = self.ctx.request_timeout();

        let mut sending = std::pin::pin!(self.leader.send(request, limit));
        let sent = tokio::select! {
            biased;
            sent = &mut sending => sent,
            () = self.leader.until_rerouted(leader, ProposeRequest::METHOD.lane()) => {
                // The leader, or the stream to it, has changed. Free this batch's slot among those in flight, so that later batches, which
                // take the new route, need not wait for this response.
                drop(in_flight);
                sending.await
            }
        };

        // `otherwise` answers each caller that gets no outcome from `replies`.
        let (replies, otherwise) = match sent {
            // Report the outcomes only once this member has applied the batch, so that a client can read its own write here.
            Sent::Done(answer)
                if answer.outcomes.len() == callers.len()
                    && self.ctx.commit_and_apply(log_id(answer.term, answer.index), self.ctx.deadline()).await.is_ok() =>
            {
                (answer.outcomes, Reply::Unknown(Nothing {}))
            }
            Sent::NotExecuted => (Vec::new(), Reply::NotLeader(Nothing {})),
            Sent::Done(_) | Sent::Unknown => (Vec::new(), Reply::Unknown(Nothing {})),
        };

        let mut replies = replies.into_iter();
        let mut next = || replies.next().and_then(|proposed| proposed.outcome).unwrap_or_else(|| otherwise.clone());
        answer_all(callers.into_iter().map(|caller| (caller, next())));
    }

    // ---- Serving forwarded commands

    /// Executes commands forwarded by another member. All are queued before the first outcome is awaited.
    pub async fn serve(&self, request: ProposeRequest) -> Result<ProposeResponse> {
        // The state is *unreliable* if it is corrupt, or if committed entries are not being applied. The outcomes could then be wrong or
        // unknown. Such a leader is about to be replaced, so it answers like a follower, and the sender retries.
        if !self.ctx.leadership.is_leader() || self.ctx.is_state_unreliable() {
            let outcomes = request.commands.iter().map(|_| Proposed { outcome: Some(Reply::NotLeader(Nothing {})) }).collect();
            return Ok(ProposeResponse { index: 0, term: 0, outcomes });
        }
        self.ctx.check_running()?;
        let deadline = self.ctx.deadline();

        let mut queued = Vec::with_capacity(request.commands.len());
        let mut may_wait = true;
        for command in request.commands {
            let enqueued = match self.checked_forwarded(command).await {
                Err(refused) => Err(refused),
                Ok(command) if may_wait => self.queue.enqueue(command, deadline).await,
                // An earlier command has found no room, and may have waited until the deadline. Wait no more, so that the other outcomes
                // are reported in time.
                Ok(command) => self.queue.try_enqueue(command),
            };
            if matches!(enqueued, Err(Error::Apply(ApplyError::TooManyRequests))) {
                may_wait = false;
            }
            queued.push(enqueued);
        }

        let mut outcomes = Vec::with_capacity(queued.len());
        let mut bytes = 0;
        for queued in queued {
            let outcome = match queued {
                Ok(wait) => self.queue.outcome(wait, deadline).await,
                Err(err) => Err(err),
            };
            let reply = match outcome {
                Ok(reply) => reply,
                Err(Error::Apply(ApplyError::NotLeader)) => Reply::NotLeader(Nothing {}),
                Err(Error::Apply(ApplyError::TimeoutLeaderFail) | Error::Timeout | Error::Stopped) => Reply::Unknown(Nothing {}),
                Err(Error::Apply(refused)) => Reply::Refused(refused.to_string()),
                Err(err) => return Err(err),
            };

            let mut outcome = Proposed { outcome: Some(reply) };
            // The response must fit into one message, with an eighth to spare, so report an outcome that does not fit as unknown. The
            // sender sizes its batches by their responses, and claims large ones, so this happens only if a stored value exceeds the
            // request size limit.
            if bytes + outcome.encoded_len() > MESSAGE_BYTES_MAX - MESSAGE_BYTES_MAX / 8 {
                outcome.outcome = Some(Reply::Unknown(Nothing {}));
            }
            bytes += outcome.encoded_len();
            outcomes.push(outcome);
        }

        // The sender applies the log up to this entry before it answers its clients.
        let (term, index) = self.ctx.machine.applied_log_id().map_or((0, 0), |id| (*id.leader_id, id.index));
        Ok(ProposeResponse { index, term, outcomes })
    }

    /// Validates a command again, although the sender should already have done so. A command cannot be rejected once it is in the log, and
    /// a command unknown to the leader would stop all members.
    async fn checked_forwarded(&self, mut command: Command) -> Result<Command> {
        self.check_size(&command)?;
        match &mut command.op {
            Some(Op::Put(put)) => txn::check_put(put)?,
            Some(Op::DeleteRange(delete)) => txn::check_delete(delete)?,
            Some(Op::Txn(txn)) => *txn = self.checked_txn(std::mem::take(txn)).await?,
            Some(_) => {}
            // A login or a change to users has no `op`.
            None if matches!(
                command.users,
                Some(Users::Login(_) | Users::PeerKey(_) | Users::AuthChange(AuthChange { change: Some(_) }))
            ) => {}
            // This command is from a later release. It may be used only once all members run that release.
            None => return Err(ApplyError::NotCapable.into()),
        }
        Ok(command)
    }

    /// Checks a Txn as far as possible without the state. A Txn of many operations is checked, and freed if it is refused, on the blocking
    /// pool.
    pub(super) async fn checked_txn(&self, request: TxnRequest) -> Result<TxnRequest> {
        let max_ops = self.ctx.options.max_txn_ops;
        let is_long = txn::has_many_ops([&request]);
        let check = move || txn::check_txn(&request, max_ops).map(|()| request);
        Ok(if is_long { Box::pin(self.ctx.blocking(check)).await?? } else { check()? })
    }
}

/// The largest possible response to a command, if no key-value pair is larger than `pair_bytes`. Only the pairs are counted.
pub(super) fn response_bytes(command: &Command, pair_bytes: usize) -> usize {
    let pairs = match &command.op {
        Some(Op::Put(put)) => usize::from(put.prev_kv),
        Some(Op::DeleteRange(delete)) => delete_pairs(delete),
        Some(Op::Txn(txn)) => txn_pairs(txn),
        _ => 0,
    };
    pairs.saturating_mul(pair_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::tests::{LONG_TIMEOUT_MS, start_cluster};
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp};

    #[test]
    fn response_size_is_estimated_from_reads() {
        let of = |op| response_bytes(&Command::of(op), 100);
        let put = |prev_kv| PutRequest { prev_kv, ..PutRequest::default() };
        assert_eq!((of(Op::Put(put(false))), of(Op::Put(put(true)))), (0, 100));
        let get = |range_end: &'static str, count_only| {
            let range = RangeRequest { range_end: range_end.into(), count_only, ..RangeRequest::default() };
            RequestOp { request: Some(Request::RequestRange(range)) }
        };
        let txn = |success: Vec<RequestOp>, failure: Vec<RequestOp>| Op::Txn(TxnRequest { compare: vec![], success, failure });
        assert_eq!(of(txn(vec![get("", false)], vec![get("", false), get("", false), get("", true)])), 200);
        assert_eq!(of(txn(vec![get("z", false)], vec![])), usize::MAX);
        let inner = TxnRequest { compare: vec![], success: vec![get("", false)], failure: vec![] };
        assert_eq!(of(txn(vec![RequestOp { request: Some(Request::RequestTxn(inner)) }], vec![])), 100);
    }

    #[tokio::test]
    async fn command_waits_for_room_to_be_forwarded_until_its_deadline() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let proposer = &members[1].proposer;
        let put = || Command::of(Op::Put(PutRequest { key: "key".into(), ..PutRequest::default() }));
        let reserved = proposer.forwarded.reserve(proposer.ctx.options.budget.proposal_bytes).await.unwrap();

        let refused = proposer.forward(put(), Instant::now()).await;
        assert!(matches!(refused, Err(Error::Apply(ApplyError::TooManyRequests))));

        let (reply, ()) = tokio::join!(proposer.forward(put(), proposer.ctx.deadline()), async { drop(reserved) });
        assert!(matches!(reply, Ok(Reply::Put(_))));
        assert_eq!(members[1].store().revision(), 2);
    }
}
