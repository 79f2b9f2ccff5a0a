//! Client request handlers: validate a request, propose a command or read the store, and build the response.
//!
//! ```text
//! put    checked, quota  ->  one command in an entry of the log  ->  the applier's reply, with this member's header
//! range  read index, if linearizable  ->  read at a pinned revision  ->  large results are read in chunks on the blocking pool
//! txn    handled like a range if it is read-only, otherwise like a put
//! ```
//!
//! # Invariants
//! - A request that is rejected here has changed nothing. State-dependent checks run in the applier, identically on every member.
//! - Reads and checks that exceed the inline limits of a Range run on the blocking pool, because the calling thread may be Raft's.
//! - Local settings are resolved into a command before it is proposed, never during apply.
//! - Every wait of a request is bounded by its deadline, except that a physical compaction waits until the compaction has finished.

use std::sync::{Arc, RwLockReadGuard};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::OwnedSemaphorePermit;

use super::Member;
use super::maintenance::{put_cost, txn_cost};
use super::proposer::{Pending, costlier_branch};
use crate::error::{ApplyError, Error, Result};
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
use crate::raft::machine::snapshots::SnapshotStart;
use crate::state::auth::Caller;
use crate::state::auth::store::AuthStore;
use crate::state::mvcc::allowance::Allowance;
use crate::state::mvcc::budget::ANSWER_BYTES_MAX;
use crate::state::mvcc::hash::KvHash;
use crate::state::mvcc::range::{self, HOLD_BYTES, RangeResult, RangeScan};
use crate::state::mvcc::read_txn::{self, Evaluated, Started};
use crate::state::mvcc::watch::Session;
use crate::state::mvcc::{Pin, txn};
use crate::util::environment;
use crate::util::sync::{lock, read};

/// A few long reads may each buffer [`HOLD_BYTES`] until their clients consume them. Further reads buffer this much, and read the rest a
/// second time.
const HOLD_BYTES_MIN: usize = 64 << 10;

/// The result of a Range. `pin` pins its revision, and is `None` if nothing remains to be fetched.
pub(crate) struct RangeAnswer {
    pub result: RangeResult,
    pub pin: Option<Pin>,
    pub keys_only: bool,
    pub header: ResponseHeader,
    /// One of the budget's permits for long reads, if the result may use a large buffer.
    pub held: Option<OwnedSemaphorePermit>,
}

/// Extracts the response of the given kind from a reply, and sets this member's header.
macro_rules! response {
    ($member:expr, $kind:ident, $reply:expr) => {{
        // A reply of another kind is a bug, but is reported as an error rather than a panic.
        let Reply::$kind(mut response) = $reply else { return Err(Error::Failed("the reply does not match the command's type".into())) };
        response.header = Some($member.header(response.header.map_or(0, |header| header.revision)));
        Ok(response)
    }};
}

impl Member {
    /// Puts a key. The put starts immediately rather than on the first poll, so that the future need not hold the request.
    pub fn put(&self, caller: Caller, request: PutRequest) -> impl Future<Output = Result<PutResponse>> + Send + '_ {
        let pending = self.begin_put(caller, request);
        async move { response!(self, Put, self.proposer.finish(pending).await?) }
    }

    fn begin_put(&self, caller: Caller, request: PutRequest) -> Result<Pending<'_>> {
        txn::check_put(&request)?;
        match self.maintenance.check_space(put_cost(&request))? {
            Some(confirmation) => Ok(Pending::Slow(Box::pin(async move {
                confirmation.await?;
                self.proposer.propose_as(caller, Op::Put(request)).await
            }))),
            None => self.proposer.begin_as(caller, Op::Put(request)),
        }
    }

    pub async fn delete_range(&self, caller: Caller, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        txn::check_delete(&request)?;
        self.ctx.check_writable()?;
        response!(self, DeleteRange, self.propose_reading(caller, Op::DeleteRange(request)).await?)
    }

    pub async fn txn(&self, caller: Caller, mut request: TxnRequest) -> Result<TxnResponse> {
        if txn::is_read_only(&request) {
            return self.read_only_txn(&caller, &request).await;
        }
        request = self.proposer.checked_txn(request).await?;
        self.ctx.check_writable()?;

        if txn::has_walks(&request) {
            // Counting keys is expensive, so check permissions first.
            self.users.check(|auth| auth.check_txn(&caller, &request, &lock(&self.machine.lessor))).await?;
            let store = self.store();
            if !txn::has_short_walks(&request, &store) {
                let check = move |allowance: &Allowance| {
                    allowance.require_turn()?;
                    txn::check_walks(&request, &store)?;
                    Ok(std::mem::take(&mut request))
                };
                request = self.long_reads.run(check).await?;
            }
        }

        let cost = txn_cost(&request);
        if cost > 0
            && let Some(confirmation) = self.maintenance.check_space(cost)?
        {
            confirmation.await?;
        }

        response!(self, Txn, self.propose_reading(caller, Op::Txn(request)).await?)
    }

    /// Proposes a Txn or a DeleteRange. If the response may be too large for the leader to send back, this member
    /// [claims](crate::state::mvcc::claims) the response that it computes when it applies the command itself.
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

        // The id 0 means that no response is claimed.
        let id = environment::random().max(1);
        let claim = self.store().claims.claim(id);
        let caller = (caller != Caller::default()).then_some(caller);

        match self.proposer.propose_command(Command { id, caller, op: Some(op), ..Command::default() }).await {
            // The leader has not reported the outcome, but this member may have applied the command.
            Err(unknown @ (Error::Timeout | Error::Apply(ApplyError::TimeoutLeaderFail))) => match claim.take() {
                Some(Response::ResponseTxn(response)) => Ok(Reply::Txn(response)),
                Some(Response::ResponseDeleteRange(response)) => Ok(Reply::DeleteRange(response)),
                _ => Err(unknown),
            },
            outcome => outcome,
        }
    }

    /// Like [`txn`](Self::txn), for a [read-only](txn::is_read_only) transaction.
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
        let evaluated = self.long_reads.run(move |allowance| long.run(allowance)).await?;
        self.finish_read_only_txn(caller, request, evaluated)
    }

    fn finish_read_only_txn(&self, caller: &Caller, request: &TxnRequest, (response, tally): Evaluated) -> Result<TxnResponse> {
        tally.count(self.counters());
        // Check again: authentication may have been enabled meanwhile, and an anonymous caller has no auth revision that would go stale.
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
        if let Some(confirmation) = self.maintenance.check_space(0)? {
            confirmation.await?;
        }
        self.leases.check_room()?;

        if request.id == 0 {
            request.id = self.leases.unused_id();
        }

        self.ctx.leadership.check_voter()?;
        // The minimum TTL is a local setting, so it is resolved here and not during apply.
        request.ttl = lock(&self.machine.lessor).raised_ttl(request.ttl);
        let command = Command { id: TTL_IS_FINAL, op: Some(Op::LeaseGrant(request)), ..Command::default() };
        response!(self, LeaseGrant, self.proposer.propose_command(command).await?)
    }

    pub async fn lease_revoke(&self, caller: Caller, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        self.ctx.check_writable()?;
        response!(self, LeaseRevoke, self.proposer.propose_as(caller, Op::LeaseRevoke(request)).await?)
    }

    /// Lists, raises or disarms alarms.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        let action = AlarmAction::try_from(request.action).map_err(|_| ApplyError::InvalidAlarm)?;
        let alarm = AlarmType::try_from(request.alarm);
        if action == AlarmAction::Get || (action == AlarmAction::Deactivate && alarm.is_err()) {
            self.reads.barrier().await?;
            // An unknown alarm type yields an empty list.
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

        // Checked again after the read, because permissions may have changed meanwhile.
        let check = || self.machine.check_access(|auth| auth.check_range(caller, &request.key, &request.range_end));
        check()?;

        // The slow read is not awaited inside the match, or the future would also need space for a `RangeAnswer`.
        let slow_read = match self.read_range(request)? {
            Ok(answer) => {
                check()?;
                return Ok(answer);
            }
            Err(slow_read) => slow_read,
        };
        let answer = slow_read.await?;
        check()?;
        Ok(answer)
    }

    /// Reads a key for health checks. Also succeeds on a learner and on a quarantined member, which is alive and would not be helped by a
    /// restart.
    pub async fn check_readable(&self, serializable: bool) -> Result<()> {
        if serializable {
            self.ctx.check_running()?;
        } else {
            self.reads.member_barrier().await?;
        }

        let request = RangeRequest { key: Bytes::from_static(b"health"), limit: 1, ..RangeRequest::default() };
        match self.read_range(&request)? {
            Ok(_) => Ok(()),
            Err(slow_read) => slow_read.await.map(drop),
        }
    }

    /// Reads a validated Range: immediately if it is short, otherwise on the blocking pool through the returned future.
    fn read_range(&self, request: &RangeRequest) -> Result<Result<RangeAnswer, BoxFuture<'_, Result<RangeAnswer>>>> {
        self.counters().ranges.inc();
        let store = self.store();
        if let Some((result, revision)) = RangeResult::of_one(&store, request) {
            return Ok(Ok(RangeAnswer { result, pin: None, keys_only: false, header: self.header(revision), held: None }));
        }

        let pin = store.pin(request.revision)?;
        let keys_only = request.keys_only;
        // For a read of the latest state, the header has the revision that was read, so a watch from the next revision misses nothing.
        let newest = (request.revision > 0).then(|| store.revision());
        let answer = move |result: RangeResult, pin: Pin, held: Option<OwnedSemaphorePermit>| {
            let header = self.header(newest.unwrap_or(result.at));
            RangeAnswer { result, pin: Some(pin.revocable()), keys_only, header, held }
        };

        let scan = match RangeScan::new(request, pin.at(), HOLD_BYTES).start(&store) {
            Ok(result) => return Ok(Ok(answer(result?, pin, None))),
            Err(scan) => scan,
        };

        Ok(Err(Box::pin(async move {
            let held = self.held_answers.clone().try_acquire_owned().ok();
            let mut scan = if held.is_some() { scan } else { scan.holding(HOLD_BYTES_MIN) };
            let pin = Arc::new(pin);
            let read_pin = pin.clone();
            let result = self.long_reads.run(move |allowance| scan.resume(&read_pin, allowance)).await?;
            // The read has dropped its reference by now.
            Ok(answer(result, Arc::into_inner(pin).ok_or(Error::Stopped)?, held))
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

    /// Starts a backup. By default it uses this member's local state, as in etcd, because the quorum may be lost and this state may be all
    /// that is left to restore. With `newest` the backup includes every acknowledged write, except on a learner, which cannot confirm that.
    pub async fn start_backup(&self, newest: bool) -> Result<SnapshotStart> {
        self.ctx.check_not_quarantined()?;
        self.ctx.check_running()?;

        // If the state is damaged, send the client to another member. If there is none, try anyway: the cache may hold an intact copy.
        if let Some(damage) = self.store().history().damage().first()
            && self.repair.has_source()
        {
            return Err(damage);
        }

        if newest && !self.ctx.leadership.is_learner() {
            self.reads.barrier().await?;
        }
        self.snapshot_server.begin().await
    }

    /// The users and roles as this member knows them.
    pub fn auth(&self) -> RwLockReadGuard<'_, AuthStore> {
        read(&self.machine.auth)
    }

    /// Creates a watch on a stream, or rejects it if the caller may not read the keys.
    pub fn create_watch(&self, session: &mut Session, caller: Result<Caller, ApplyError>, request: &WatchCreateRequest) {
        // An empty key means the smallest possible key.
        let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
        match caller.and_then(|caller| self.auth().check_range(&caller, key, &request.range_end)) {
            // As in etcd, a negative start revision is rejected before permissions are checked.
            _ if request.start_revision < 0 => session.create(request),
            Ok(()) => session.create(request),
            Err(refused) => session.refuse(refused.as_status_text()),
        }
    }

    /// Opens a watch stream.
    pub fn watch(&self) -> Session {
        let queue = self.catch_ups.clone();
        Session::new(self.machine.hub.clone(), self.store()).reading_elsewhere(Arc::new(move |step| queue.push(step)))
    }

    /// Opens a watch stream for a connection, whose thread may be Raft's.
    pub fn network_watch(&self) -> Session {
        let reads = self.long_reads.clone();
        let ctx = self.ctx.clone();
        self.watch()
            .counted()
            .encoding_elsewhere(Box::new(move |batch, store| reads.run(move |allowance| batch.prepare(&store, allowance))))
            .closing_elsewhere(Box::new(move |task| ctx.spawn(task)))
    }
}

/// Whether the response to a command may exceed [`ANSWER_BYTES_MAX`], assuming that no key-value pair is larger than `pair_bytes`.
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
    bytes_max > ANSWER_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of a call's future.
    fn size<'a, T, F>(_: impl FnOnce(&'a Member, T) -> F) -> usize {
        size_of::<F>()
    }

    /// These futures are embedded in each request's future, which must fit the allocator's fast bins (1 kB).
    #[test]
    fn futures_of_frequent_requests_are_small() {
        let put = size::<PutRequest, _>(|member, request| member.put(Caller::default(), request));
        let range = size::<(&Caller, &RangeRequest), _>(|member, (caller, request)| member.range(caller, request));
        assert!(put <= 800 && range <= 800, "put {put}, range {range}");
    }
}
