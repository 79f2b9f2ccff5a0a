//! Raft RPCs: converts between openraft's types and the messages exchanged with a [member](MemberClient).
//!
//! Every failure is reported to openraft as "unreachable", so that openraft backs off and retries, whatever the cause.

use std::future::Future;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use openraft::error::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
};
use openraft::{AnyError, OptionalSend};
use tokio::time::Instant;
use tonic::Status;

use crate::net::peer::{Method, Route};
use crate::proto::internal;
use crate::proto::peer::append_response::Outcome;
use crate::proto::peer::{self, AppendRequest, AppendResponse, LogEntry};
use crate::runtime::environment::{self, Fault};

use super::apply::SnapshotHandle;
use super::commit_notice::coalesce;
use super::network::{Acknowledged, MemberClient, Network};
use super::{
    LogId, RaftEntry, TypeConfig, Vote, decode_payload, encode_payload, log_id_from_proto, log_id_to_proto, vote_from_proto, vote_to_proto,
};

mod replication;
mod vote;

use replication::pipeline;

/// The number of election timeouts that a member may take to respond after receiving a message, for example when its disk is slow. A late
/// reply still counts; a member that is gone is detected much sooner, because its streams fall silent.
const REPLY_TIMEOUTS: u32 = 10;

type AppendReply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, id: u64, member: &internal::Member) -> MemberClient {
        self.client(id, member)
    }

    async fn new_heartbeat_client(&mut self, id: u64, member: &internal::Member) -> MemberClient {
        MemberClient { sends_heartbeats: true, ..self.client(id, member) }
    }
}

impl NetBackoff<TypeConfig> for MemberClient {
    // `None` makes openraft use the backoff in its configuration.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

impl NetStreamAppend<TypeConfig> for MemberClient {
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let method = if self.sends_heartbeats { Method::Heartbeat } else { Method::Append };
            if !self.sends_heartbeats {
                // Wait for a connection, so that replication resumes as soon as the member is back. The wait is limited: openraft purges no
                // entries while it is replicating them, so the attempt must fail from time to time.
                self.link.wait_until_connected(method.lane()).await;
            }
            let route = self.link.connect(method.lane()).await.map_err(|status| unreachable(self.id(), &status))?;
            // `coalesce` delays the empty appends that merely announce a commit. That is harmless over a peer stream, because the follower
            // also learns of commits from the replies to its forwarded requests. Unary calls are not pipelined, so theirs are not
            // delayed. `keeps_order` holds only for a peer stream.
            let requests = if route.keeps_order() { coalesce(requests).left_stream() } else { requests.right_stream() };
            Ok(pipeline(requests, route.keeps_order(), move |request| self.append(&route, method, request)).boxed())
        })
    }
}

impl NetTransferLeader<TypeConfig> for MemberClient {
    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let request = peer::TransferLeaderRequest {
            vote: Some(vote_to_proto(rpc.from_leader())),
            to: *rpc.to_node_id(),
            last: rpc.last_log_id().copied().map(log_id_to_proto),
        };
        let response = self.call(request, self.reply_limit()).await.map_err(|status| unreachable(self.id(), &status))?;
        if response.refused.is_empty() {
            return Ok(Ok(()));
        }
        tracing::warn!(peer = %format_args!("{:x}", self.id()), error = response.refused, "a member refused the leadership transfer");
        // The refusal is only a text, so report it as `LogNotFlushed`. Any of openraft's errors would do, because openraft merely logs the
        // error.
        Ok(Err(TransferLeaderError::LogNotFlushed { expected: rpc.last_log_id().copied(), actual: None }))
    }
}

impl NetSnapshot<TypeConfig> for MemberClient {
    type SnapshotData = SnapshotHandle;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let failed = |what: String| StreamingError::Unreachable(Unreachable::new(&AnyError::error(what)));
        let SnapshotHandle::Outgoing(start) = snapshot.snapshot else {
            return Err(failed(format!("the snapshot for member {:x} has no content", self.id())));
        };
        let own = self.network.transport.identity().member_id;
        if self.network.machine.as_ref().is_some_and(|machine| machine.is_corrupt(own)) {
            // A corrupt member remains the leader until it is replaced, and must not spread its state meanwhile.
            return Err(failed("this member's state is corrupt, so it sends no snapshots".into()));
        }
        let sent = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(&vote, *start) => sent,
        };
        sent.map(|vote| SnapshotResponse { vote }).map_err(|status| {
            tracing::warn!(peer = %format_args!("{:x}", self.id()), error = status.message(), "a snapshot could not be sent");
            failed(format!("member {:x}: {}", self.id(), status.message()))
        })
    }
}

impl MemberClient {
    fn reply_limit(&self) -> Duration {
        REPLY_TIMEOUTS * self.network.election_timeout
    }

    /// Asks the member whether it still accepts this leader's vote. `None` if the call fails. Unlike the reply to a regular heartbeat, this
    /// reply is not recorded as contact with the member: the member answers this check even while its Raft task is blocked.
    pub async fn accepts(&self, vote: Vote) -> Option<bool> {
        let request = AppendRequest { vote: Some(vote_to_proto(&vote)), ..AppendRequest::default() };
        let response = self.link.call(Method::Heartbeat, request, self.reply_limit()).await.ok()?;
        Some(matches!(response.outcome?, Outcome::Success(_)))
    }

    /// Sends an append or a heartbeat now, and returns a future for its reply.
    fn append(&self, route: &Route, method: Method, request: AppendRequest) -> BoxFuture<'static, AppendReply> {
        let client = self.clone();
        let vote = request.vote;
        // The follower may show this commit to its readers before this leader applies it. `expose` records the commit, so that the index
        // for which linearizable reads wait covers it from now on.
        if let (Some(machine), Some(committed)) = (&self.network.machine, request.committed) {
            machine.expose(log_id_from_proto(committed));
        }

        let previous = request.previous.map(log_id_from_proto);
        // The entry up to which the member's log matches if the call succeeds.
        let last = request.entries.last().and_then(|entry| entry.id).map(log_id_from_proto).or(previous);
        // A bug that only a simulation plants, to check that the simulation detects it.
        let drops_late = self.sends_heartbeats && environment::has_planted_bug(Fault::LateRepliesDropped);
        let limit = if drops_late { self.network.election_timeout / 10 } else { self.reply_limit() };
        let response = route.call(method, request, limit);

        Box::pin(async move {
            let id = client.id();
            let term = vote.map_or(0, |vote| vote.term);
            // Give up on an append if the member lags so far that this leader wants to purge the entries after `previous`.
            let response = tokio::select! {
                biased;
                response = response => response.map_err(Status::from),
                status = client.network.until_abandoned(previous), if method == Method::Append => Err(status),
            };

            let result = match (response.map_err(|status| unreachable(id, &status))?.outcome, previous) {
                (Some(Outcome::HigherVote(vote)), _) => return Ok(Err(AppendError::HigherVote(vote_from_proto(vote)))),
                (Some(Outcome::Success(_)), _) => Ok(last),
                // The member has stored the entries only up to `upto`. Count no more than was sent.
                (Some(Outcome::Partial(upto)), _) => Ok(upto.id.map(log_id_from_proto).min(last)),
                (Some(Outcome::Conflict(_)), Some(previous)) => Err(AppendError::Conflict { log_id: previous, hint: None }),
                _ => return Err(unreachable(id, &Status::internal("the response has no valid outcome"))),
            };
            // The entry that this reply acknowledges; `None` after a conflict.
            let entry = result.as_ref().ok().copied().flatten();
            client.network.record_reply(id, Acknowledged { term, replied: Instant::now(), entry });

            // A member that has lost entries, for example because its disk was replaced by an older copy, must learn of the loss, or it
            // could vote for a candidate that lacks them. The leader sees the loss as a conflict (an error in `result`): the member lacks
            // `previous`, although it has acknowledged the entries up to `acked`, which is `previous` or a later entry.
            //
            // The member itself records a loss only when a heartbeat conflicts, and only up to that heartbeat's `previous`. So it needs a
            // heartbeat whose `previous` is `acked`, unless this request was one.
            let is_unreported = |acked: &LogId| Some(*acked) > previous || (Some(*acked) == previous && method == Method::Append);
            if result.is_err()
                && let Some(lost) = client.network.acknowledged(id, term).and_then(|known| known.entry).filter(is_unreported)
            {
                // Send that heartbeat now, because openraft's later heartbeats will no longer name the lost entries.
                let heartbeat = AppendRequest { vote, previous: Some(log_id_to_proto(lost)), ..AppendRequest::default() };
                let notify = client.link.call(Method::Heartbeat, heartbeat, client.reply_limit());
                Box::pin(notify).await.map_err(|err| unreachable(id, &err.into()))?;
            }
            Ok(result)
        })
    }
}

fn unreachable(id: u64, status: &Status) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(format!("member {id:x}: {}", status.message()))))
}

pub(super) fn append_to_proto(rpc: &AppendEntriesRequest<TypeConfig>) -> AppendRequest {
    let entries =
        rpc.entries.iter().map(|entry| LogEntry { id: Some(log_id_to_proto(entry.log_id)), payload: encode_payload(&entry.payload) });
    AppendRequest {
        vote: Some(vote_to_proto(&rpc.vote)),
        previous: rpc.prev_log_id.map(log_id_to_proto),
        entries: entries.collect(),
        committed: rpc.leader_commit.map(log_id_to_proto),
    }
}

/// Decodes the output of [`append_to_proto`].
///
/// # Errors
/// Returns a message if the request is malformed.
pub(crate) fn append_from_proto(request: AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, String> {
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        let log_id = log_id_from_proto(entry.id.ok_or("an entry has no log id")?);
        let payload = decode_payload(entry.payload).map_err(|what| format!("failed to decode entry {}: {what}", log_id.index))?;
        entries.push(RaftEntry { log_id, payload });
    }
    Ok(AppendEntriesRequest {
        vote: vote_from_proto(request.vote.ok_or("the append request has no vote")?),
        prev_log_id: request.previous.map(log_id_from_proto),
        entries,
        leader_commit: request.committed.map(log_id_from_proto),
    })
}

pub(crate) fn append_answer(result: AppendResult<TypeConfig>) -> AppendResponse {
    let outcome = match result {
        Ok(_) => Outcome::Success(peer::Nothing {}),
        Err(AppendError::Conflict { .. }) => Outcome::Conflict(peer::Nothing {}),
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(vote_to_proto(&vote)),
    };
    AppendResponse { outcome: Some(outcome) }
}
