//! Requests of clients, one function for each: what is checked before a command is proposed or the store is read, and what is returned.
//!
//! ```text
//! put    checked, quota  ->  one command in an entry of the log  ->  the applier's reply, with this member's header
//! range  read index, if linearizable  ->  read at a pinned revision  ->  large results are read elsewhere, part by part
//! txn    if it only reads, as a range; otherwise as a put
//! ```
//!
//! # Invariants
//! - A request that is refused here has changed nothing. What depends on the state is decided by the applier, the same at every member.
//! - Reads and checks that exceed the inline limits of a Range run on the threads for long reads: the calling thread may be Raft's.
//! - Local settings enter a command before it is proposed, never in apply.
//! - A request waits no longer than its limit, whatever it waits for.

use std::sync::{Arc, RwLockReadGuard};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;

use super::Node;
use super::maintenance::{put_cost, txn_cost};
use super::proposer::{Pending, costlier_branch};
use crate::auth::Caller;
use crate::auth::store::AuthStore;
use crate::environment;
use crate::error::{ApplyError, Error, Result};
use crate::lock::{lock, read};
use crate::mvcc::hash::KvHash;
use crate::mvcc::range::{self, HOLD_BYTES, RangeResult, RangeScan};
use crate::mvcc::read_txn::{self, Evaluated, Started};
use crate::mvcc::watch::Session;
use crate::mvcc::{Pin, txn};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, PutRequest, PutResponse, RangeRequest, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest,
};
use crate::proto::internal::command::Op;
use crate::proto::internal::{ClusterVersion, Command};
use crate::raft::Reply;
use crate::raft::apply::TTL_IS_FINAL;
use crate::raft::transfer::write::SnapshotStart;

/// Long reads that may hold [`HOLD_BYTES`] each until their clients have taken them. Further ones hold [`HOLD_BYTES_MIN`], and read what is more a
/// second time.
pub(super) const HELD_ANSWERS_MAX: usize = 32;
const HOLD_BYTES_MIN: usize = 64 << 10;

/// The result of a Range, and the pin of its revision; none when nothing has to be fetched any more.
pub(crate) struct RangeAnswer {
    pub result: RangeResult,
    pub pin: Option<Pin>,
    pub keys_only: bool,
    pub header: ResponseHeader,
    /// One of [`HELD_ANSWERS_MAX`], if it may hold much.
    pub held: Option<OwnedSemaphorePermit>,
}

/// The response in the reply to a request of the same kind, with this member's header.
macro_rules! response {
    ($node:expr, $kind:ident, $reply:expr) => {{
        // A reply of another kind would be a bug: it is reported rather than panicked over.
        let Reply::$kind(mut response) = $reply else { return Err(Error::Failed("a command has the reply to another one".into())) };
        response.header = Some($node.header(response.header.map_or(0, |header| header.revision)));
        Ok(response)
    }};
}

impl Node {
    /// Puts a key. It is begun now, and not when the future is first polled, which then need not hold the request.
    pub fn put(&self, caller: Caller, request: PutRequest) -> impl Future<Output = Result<PutResponse>> + Send + '_ {
        let pending = self.begin_put(caller, request);
        async move { response!(self, Put, self.proposer.finish(pending).await?) }
    }

    fn begin_put(&self, caller: Caller, request: PutRequest) -> Result<Pending<'_>> {
        txn::check_put(&request)?;
        match self.maintenance.check_space(put_cost(&request))? {
            Some(exceeded) => Ok(Pending::Slow(exceeded)),
            None => self.proposer.begin_as(caller, Op::Put(request)),
        }
    }

    pub async fn delete_range(&self, caller: Caller, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        txn::check_delete(&request)?;
        self.ctx.check_not_corrupt()?;
        response!(self, DeleteRange, self.propose_reading(caller, Op::DeleteRange(request)).await?)
    }

    pub async fn txn(&self, caller: Caller, mut request: TxnRequest) -> Result<TxnResponse> {
        if txn::is_read_only(&request) {
            return self.read_only_txn(&caller, &request).await;
        }
        txn::check_txn(&request, self.options.max_txn_ops)?;
        self.ctx.check_not_corrupt()?;
        if txn::has_walks(&request) {
            // To count the keys takes time, which is not for those who may not read them.
            self.users.check(|auth| auth.check_txn(&caller, &request, &lock(&self.machine.lessor))).await?;
            let store = self.store();
            if !txn::has_short_walks(&request, &store) {
                request = self.blocking(move || txn::check_walks(&request, &store).map(|()| request)).await??;
            }
        }
        let cost = txn_cost(&request);
        if cost > 0
            && let Some(exceeded) = self.maintenance.check_space(cost)?
        {
            exceeded.await?;
        }
        response!(self, Txn, self.propose_reading(caller, Op::Txn(request)).await?)
    }

    /// Proposes a Txn or a DeleteRange. If the leader may be unable to send the response, this member [claims](crate::mvcc::claims) its own.
    async fn propose_reading(&self, caller: Caller, op: Op) -> Result<Reply> {
        if self.ctx.leadership.is_sole_voter() || !may_have_large_response(&op, self.options.max_request_bytes) {
            return self.proposer.propose_as(caller, op).await;
        }
        // Boxed, to keep the future of the common case small.
        Box::pin(self.propose_claimed(caller, op)).await
    }

    async fn propose_claimed(&self, caller: Caller, op: Op) -> Result<Reply> {
        self.ctx.leadership.check_voter()?;
        caller.check_token()?;
        let id = environment::random().max(1);
        let claim = self.store().claims.claim(id);
        let caller = (caller != Caller::default()).then_some(caller);
        match self.proposer.propose_command(Command { id, caller, op: Some(op), ..Command::default() }).await {
            Err(unknown @ (Error::Timeout | Error::Apply(ApplyError::TimeoutLeaderFail))) => match claim.take() {
                Some(Response::ResponseTxn(response)) => Ok(Reply::Txn(response)),
                Some(Response::ResponseDeleteRange(response)) => Ok(Reply::DeleteRange(response)),
                _ => Err(unknown),
            },
            outcome => outcome,
        }
    }

    /// As [`txn`](Self::txn), of one that [only reads](txn::is_read_only).
    pub async fn read_only_txn(&self, caller: &Caller, request: &TxnRequest) -> Result<TxnResponse> {
        txn::check_txn(request, self.options.max_txn_ops)?;
        self.ctx.check_not_quarantined()?;
        if !txn::is_serializable(request) {
            self.reads.barrier().await?;
        }
        self.ctx.check_running()?;
        self.machine.check_access(|auth| auth.check_txn(caller, request, &lock(&self.machine.lessor)))?;
        let long = match read_txn::start(&self.store(), request) {
            Started::Done(evaluated) => return self.finish_read_only_txn(caller, request, evaluated),
            Started::Long(long) => long,
        };
        let evaluated = Box::pin(self.blocking(move || long.run())).await?;
        self.finish_read_only_txn(caller, request, evaluated)
    }

    fn finish_read_only_txn(&self, caller: &Caller, request: &TxnRequest, (response, tally): Evaluated) -> Result<TxnResponse> {
        tally.count(self.counters());
        // Again: it may have been enabled since, for which somebody without credentials has no older revision.
        self.machine.check_access(|auth| {
            auth.check_txn(caller, request, &lock(&self.machine.lessor))?;
            auth.check_current(caller)
        })?;
        response!(self, Txn, Reply::Txn(response?))
    }

    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        response!(self, Compaction, self.maintenance.compact(request).await?)
    }

    pub async fn lease_grant(&self, mut request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        if let Some(exceeded) = self.maintenance.check_space(0)? {
            exceeded.await?;
        }
        self.leases.check_room()?;
        if request.id == 0 {
            request.id = self.leases.unused_id();
        }
        self.ctx.leadership.check_voter()?;
        request.ttl = lock(&self.machine.lessor).raised_ttl(request.ttl);
        let command = Command { id: TTL_IS_FINAL, op: Some(Op::LeaseGrant(request)), ..Command::default() };
        response!(self, LeaseGrant, self.proposer.propose_command(command).await?)
    }

    pub async fn lease_revoke(&self, caller: Caller, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        self.ctx.check_not_corrupt()?;
        response!(self, LeaseRevoke, self.proposer.propose_as(caller, Op::LeaseRevoke(request)).await?)
    }

    /// Lists, raises or disarms alarms.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        let action = AlarmAction::try_from(request.action).map_err(|_| ApplyError::InvalidAlarm)?;
        let alarm = AlarmType::try_from(request.alarm);
        if action == AlarmAction::Get || (action == AlarmAction::Deactivate && alarm.is_err()) {
            self.reads.barrier().await?;
            // There are none of an unknown type.
            let alarms = alarm.map(|alarm| self.machine.list_alarms(alarm)).unwrap_or_default();
            return Ok(AlarmResponse { header: Some(self.header_now()), alarms });
        }
        alarm.map_err(|_| ApplyError::InvalidAlarm)?;
        response!(self, Alarm, self.proposer.propose(Op::Alarm(request)).await?)
    }

    /// Sets the version that the members have agreed on.
    pub async fn set_cluster_version(&self, version: String) -> Result<()> {
        self.proposer.propose(Op::ClusterVersion(ClusterVersion { version })).await.map(drop)
    }

    // ---- Reads

    pub async fn range(&self, caller: &Caller, request: &RangeRequest) -> Result<RangeAnswer> {
        range::check(request)?;
        self.ctx.check_not_quarantined()?;
        if request.serializable {
            self.ctx.check_running()?;
        } else {
            self.reads.barrier().await?;
        }
        // Again after the read, for the users may have changed meanwhile.
        let check = || self.machine.check_access(|auth| auth.check_range(caller, &request.key, &request.range_end));
        check()?;
        // Not awaited in the match: the future would have to hold an answer, too.
        let elsewhere = match self.read_range(request)? {
            Ok(answer) => {
                check()?;
                return Ok(answer);
            }
            Err(elsewhere) => elsewhere,
        };
        let answer = elsewhere.await?;
        check()?;
        Ok(answer)
    }

    /// Reads a key as health checks do: also at a learner, and at a member whose state is known to be wrong. It lives, and a restart would not help.
    pub async fn check_readable(&self, serializable: bool) -> Result<()> {
        if serializable {
            self.ctx.check_running()?;
        } else {
            self.reads.member_barrier().await?;
        }
        let request = RangeRequest { key: Bytes::from_static(b"health"), limit: 1, ..RangeRequest::default() };
        match self.read_range(&request)? {
            Ok(_) => Ok(()),
            Err(elsewhere) => elsewhere.await.map(drop),
        }
    }

    /// Reads a Range that was checked: now if it is short, otherwise in the returned future, on a thread for long reads.
    fn read_range(&self, request: &RangeRequest) -> Result<Result<RangeAnswer, BoxFuture<'_, Result<RangeAnswer>>>> {
        self.counters().ranges.inc();
        let store = self.store();
        if let Some((result, revision)) = RangeResult::of_one(&store, request) {
            return Ok(Ok(RangeAnswer { result, pin: None, keys_only: false, header: self.header(revision), held: None }));
        }
        let pin = store.pin(request.revision)?;
        let keys_only = request.keys_only;
        // Of a read of the newest state, the revision that was read: a watch from the next one on misses nothing that is applied in between.
        let newest = (request.revision > 0).then(|| store.revision());
        let answer = move |result: RangeResult, pin: Pin, held: Option<OwnedSemaphorePermit>| {
            let header = self.header(newest.unwrap_or(result.at));
            RangeAnswer { result, pin: Some(pin), keys_only, header, held }
        };
        let scan = match RangeScan::new(request, pin.at(), HOLD_BYTES).start(&store) {
            Ok(result) => return Ok(Ok(answer(result?, pin, None))),
            Err(scan) => scan,
        };
        Ok(Err(Box::pin(async move {
            let held = self.held_answers.clone().try_acquire_owned().ok();
            let scan = if held.is_some() { scan } else { scan.holding(HOLD_BYTES_MIN) };
            let (result, pin) = self.blocking(move || (scan.run(&pin), pin)).await?;
            Ok(answer(result?, pin, held))
        })))
    }

    pub async fn hash_kv(&self, revision: i64) -> Result<KvHash> {
        if let Some(known) = self.store().known_hash(revision) {
            return Ok(known);
        }
        let began = self.machine.now();
        let hash = self.corruption.hash(revision).await;
        self.counters().hash_rev.observe(self.machine.now().saturating_sub(began));
        hash
    }

    /// Begins a backup: of the state that this member has, as in etcd, for there may be no quorum any more, and nothing else to restore; or, if
    /// `newest`, of one with all that was acknowledged before, which a learner cannot tell.
    pub async fn start_backup(&self, newest: bool) -> Result<SnapshotStart> {
        self.ctx.check_not_quarantined()?;
        self.ctx.check_running()?;
        if newest && !self.ctx.leadership.is_learner() {
            self.reads.barrier().await?;
        }
        self.snapshot_server.begin().await
    }

    /// The users and roles as this member knows them.
    pub fn auth(&self) -> RwLockReadGuard<'_, AuthStore> {
        read(&self.machine.auth)
    }

    /// Creates a watch of a stream, or refuses it to who may not read the keys.
    pub fn create_watch(&self, session: &mut Session, caller: Result<Caller, ApplyError>, request: &WatchCreateRequest) {
        // No key means the first there can be.
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        match caller.and_then(|caller| self.auth().check_range(&caller, key, &request.range_end)) {
            // A negative start is refused before it matters who asks, as in etcd.
            _ if request.start_revision < 0 => session.create(request),
            Ok(()) => session.create(request),
            Err(refused) => session.refuse(refused.as_status_text()),
        }
    }

    /// A new stream of watches.
    pub fn watch(&self) -> Session {
        let queue = self.catch_ups.clone();
        Session::new(self.machine.hub.clone(), self.store()).reading_elsewhere(Arc::new(move |step| queue.push(step)))
    }
}

/// Whether the response to a command may exceed [`txn::ANSWER_BYTES_MAX`], if no pair has more than `pair_bytes`.
fn may_have_large_response(op: &Op, pair_bytes: usize) -> bool {
    let bytes = |range_end: &[u8]| if range_end.is_empty() { pair_bytes } else { usize::MAX };
    let bytes_max = match op {
        Op::DeleteRange(delete) if delete.prev_kv => bytes(&delete.range_end),
        Op::Txn(txn) => costlier_branch(txn, &|op| match op {
            Request::RequestRange(range) if !range.count_only => {
                let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
                bytes(&range.range_end).min(limit.saturating_mul(pair_bytes))
            }
            Request::RequestPut(put) if put.prev_kv => pair_bytes,
            Request::RequestDeleteRange(delete) if delete.prev_kv => bytes(&delete.range_end),
            _ => 0,
        }),
        _ => 0,
    };
    bytes_max > txn::ANSWER_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of a call's future.
    fn size<'a, T, F>(_: impl FnOnce(&'a Node, T) -> F) -> usize {
        size_of::<F>()
    }

    /// They are part of each request's future, which has to fit the allocator's quick lists (1 kB).
    #[test]
    fn futures_of_frequent_requests_are_small() {
        let put = size::<PutRequest, _>(|node, request| node.put(Caller::default(), request));
        let range = size::<(&Caller, &RangeRequest), _>(|node, (caller, request)| node.range(caller, request));
        assert!(put <= 800 && range <= 800, "put {put}, range {range}");
    }
}
