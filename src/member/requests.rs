//! Client request handlers: validate a request, propose a command or read the store, and build the response.
//!
//! ```text
//! put    checked, quota  ->  one command in an entry of the log  ->  the applier's reply, with this member's header
//! range  read index, if linearizable  ->  read at a pinned revision  ->  large results are read in chunks on the blocking pool
//! txn    handled like a range if it is read-only, otherwise like a put
//! ```
//!
//! The entry points for lease grants and revocations, alarms, hashes, backups and watch streams are here too.
//!
//! # The memory of a read
//! Memory is charged to the `Account` of the client's connection. A large read asks for it through a [`Ticket`], which tracks the memory
//! granted to that read. `cover` asks for memory that the read needs. If that is denied, the ticket is *short*: the read drops all that it
//! holds, waits, and starts over. `cover_spare` asks for memory that only makes the read faster, and a denial just selects the slower way.
//! Calls from the host program have no account, and no limit.
//!
//! # Terms
//! - A *pin* keeps a compaction from removing the revision that a read uses.
//! - A *hit* is a key that a Range has found. Its value is held in memory, or reread when the response is encoded.
//! - A *long read* is a closure that `long_reads` calls on the blocking pool, once for each step. An `Allowance` limits a step's work: once
//!   it is used up, the closure returns an error, and is called again. The closure therefore keeps its captured values until it succeeds,
//!   and only then moves them out, with `mem::take`.
//! - A *turn* is one of a few permits that all long reads share. Each step but the first waits for one.
//!
//! # Invariants
//! - A request that is rejected here has changed nothing. State-dependent checks run in the applier, identically on every member.
//! - Only short reads and checks run on the calling thread, which may be Raft's. Longer ones run on the blocking pool.
//! - Local settings are resolved into a command before it is proposed, never during apply.
//! - Every wait of a request is bounded by its deadline, except that a physical compaction waits until the compaction has finished.
//!   A read waits for memory as long as its caller does.

use std::sync::{Arc, RwLockReadGuard};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use super::Member;
use super::maintenance::{put_cost, txn_cost};
use super::proposer::{Pending, response_bytes};
use crate::budget::memory::{Account, Charge, SMALL_BYTES, Ticket};
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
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
use crate::state::mvcc::range::{self, HOLD_BYTES, Hit, RangeResult, RangeScan};
use crate::state::mvcc::read_txn::{self, Evaluated, Started};
use crate::state::mvcc::response_size::FEW_PAIRS;
use crate::state::mvcc::watch::Session;
use crate::state::mvcc::{Pin, txn};
use crate::util::sync::{lock, read};

/// The bytes of a Range response that are encoded at a time: normally, and while memory is scarce. A chunk may exceed that size by its last
/// key-value pair.
const CHUNK_BYTES: usize = 1 << 20;
const SCARCE_CHUNK_BYTES: usize = 64 << 10;

/// A scan with a limit of one pair may use this much memory without waiting. Locks find their predecessor in the queue with such a scan,
/// and the memory is freed at once.
const QUEUE_SCAN_BYTES: usize = 1 << 20;

/// The result of a Range. `pin` pins its revision, and is `None` if nothing remains to be fetched.
pub(crate) struct RangeAnswer {
    pub result: RangeResult,
    pub pin: Option<Pin>,
    pub keys_only: bool,
    pub header: ResponseHeader,
    /// The memory that is charged for a large result, and for the chunk that is being read. It is released when the answer is dropped.
    pub charge: Option<Charge>,
    pub chunk_bytes: usize,
}

impl RangeAnswer {
    pub fn new(result: RangeResult, pin: Option<Pin>, keys_only: bool, header: ResponseHeader) -> RangeAnswer {
        RangeAnswer { result, pin, keys_only, header, charge: None, chunk_bytes: CHUNK_BYTES }
    }

    pub fn pair_bytes(&self) -> usize {
        self.result.hits.iter().map(|hit| hit.len).sum()
    }

    /// The memory for the list of hits, the values that are already read, and the largest chunk that may be encoded.
    fn memory_bytes(&self) -> usize {
        let hits = &self.result.hits;
        let held: usize = hits.iter().filter(|hit| hit.kv.is_some()).map(|hit| hit.len).sum();
        let chunk = self.chunk_bytes + hits.iter().map(|hit| hit.len).max().unwrap_or(0);
        size_of_val::<[Hit]>(hits) + held + chunk.min(self.pair_bytes())
    }

    /// Charges the answer's memory to the ticket. Returns `None` if the ticket is denied that memory.
    fn charged_to(mut self, ticket: &mut Ticket) -> Option<RangeAnswer> {
        self.result.hits.shrink_to_fit();
        if self.pair_bytes() <= SMALL_BYTES {
            return Some(self);
        }

        if !ticket.cover_spare(self.memory_bytes()) {
            // Memory is scarce, so use small chunks, and drop the values. They are read again when their chunk is encoded.
            self.chunk_bytes = SCARCE_CHUNK_BYTES;
            if self.result.hits.len() > 1 && self.pair_bytes() > SCARCE_CHUNK_BYTES {
                self.result.hits.iter_mut().for_each(|hit| hit.kv = None);
                self.result.held = false;
            }
        }
        let bytes = self.memory_bytes();
        // `settle` consumes the ticket, and returns a charge that the answer keeps for as long as it lives.
        ticket.cover(bytes).then(|| RangeAnswer { charge: std::mem::take(ticket).settle(bytes), ..self })
    }
}

/// The outcome of a Range's first step, which runs on the calling thread.
enum StartedRange {
    Done(RangeAnswer),
    /// The unfinished scan, and its pin.
    Long(Box<(RangeScan, Pin)>),
}

/// The outcome of [`Member::read_range`].
enum RangeRead<'a> {
    /// The answer was read on the calling thread, and is too small to need a memory charge.
    Ready(RangeAnswer),
    /// A future that completes any other read.
    Pending(BoxFuture<'a, Result<RangeAnswer>>),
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
        // `check_space` returns a confirmation if the put seems to exceed the quota or the bound on memory. That future catches up with the
        // leader and checks again. The put is proposed only if the second check passes.
        match self.maintenance.check_space(put_cost(&request))? {
            Some(confirmation) => Ok(Pending::Slow(Box::pin(async move {
                confirmation.await?;
                self.proposer.propose(Command::of_caller(caller, Op::Put(request))).await
            }))),
            None => self.proposer.begin(Command::of_caller(caller, Op::Put(request))),
        }
    }

    pub async fn delete_range(&self, caller: Caller, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        txn::check_delete(&request)?;
        self.ctx.check_writable()?;
        self.check_delete_memory(&request)?;
        response!(self, DeleteRange, self.propose_reading(Command::of_caller(caller, Op::DeleteRange(request))).await?)
    }

    pub async fn txn(&self, caller: Caller, mut request: TxnRequest) -> Result<TxnResponse> {
        if txn::is_read_only(&request) {
            return self.read_only_txn(&caller, &request, None).await;
        }
        request = self.proposer.checked_txn(request).await?;
        self.ctx.check_writable()?;
        self.check_txn_memory(&request)?;

        // A range at an old revision has to visit (walk) its keys during apply, on every member. Refuse a Txn that would visit too many.
        if txn::has_walks(&request) {
            // Counting those keys is expensive, so check permissions first.
            self.users.check(|auth| auth.check_txn(&caller, &request, &lock(&self.machine.lessor))).await?;
            let store = self.store();
            // A bounded count on this thread settles most cases. Only a larger Txn needs the full count, on the blocking pool.
            if !txn::has_short_walks(&request, &store) {
                let check = move |allowance: &Allowance| {
                    // The check cannot be interrupted, so it needs a turn. The first call fails here, and is repeated in a turn.
                    allowance.require_turn()?;
                    txn::check_walks(&request, &store)?;
                    Ok(std::mem::take(&mut request))
                };
                request = self.long_reads.run(check).await?;
            }
        }

        // Only a Txn with puts has a cost. Its space is checked as in `begin_put`.
        let cost = txn_cost(&request);
        if cost > 0
            && let Some(confirmation) = self.maintenance.check_space(cost)?
        {
            confirmation.await?;
        }

        response!(self, Txn, self.propose_reading(Command::of_caller(caller, Op::Txn(request))).await?)
    }

    /// Proposes a Txn or a DeleteRange. If the response may be large, this member [claims](crate::state::mvcc::claims) the response. The
    /// member then builds the response itself when it applies the command, so the leader need not send it.
    async fn propose_reading(&self, command: Command) -> Result<Reply> {
        let bytes = response_bytes(&command, self.options.max_request_bytes);
        // No claim is needed on a sole voter, which is the leader itself, or for a small response: one that has at most `FEW_PAIRS` pairs,
        // and cannot exceed `ANSWER_BYTES_MAX`.
        if self.ctx.leadership.is_sole_voter() || bytes <= ANSWER_BYTES_MAX.min(FEW_PAIRS * self.options.max_request_bytes) {
            return self.proposer.propose(command).await;
        }
        // Boxed, to keep the future of the common case small.
        Box::pin(self.proposer.propose_claimed(command)).await
    }

    /// Like [`txn`](Self::txn), for a [read-only](txn::is_read_only) transaction. With an `account`, a large one waits for its memory.
    pub async fn read_only_txn(&self, caller: &Caller, request: &TxnRequest, account: Option<&Account>) -> Result<TxnResponse> {
        txn::check_txn(request, self.options.max_txn_ops)?;
        self.ctx.check_not_quarantined()?;
        if txn::is_serializable(request) {
            self.ctx.check_has_data()?;
        } else {
            self.reads.data_barrier().await?;
        }
        self.ctx.check_running()?;

        self.machine.check_access(|auth| auth.check_txn(caller, request, &lock(&self.machine.lessor)))?;

        let mut ticket = Ticket::new(account);
        loop {
            let evaluated;
            (evaluated, ticket) = match read_txn::start(&self.store(), request) {
                Started::Done(evaluated) => (evaluated, ticket),
                Started::Long(long) => {
                    self.long_reads.run(move |allowance| Ok((long.run(allowance, &mut ticket)?, std::mem::take(&mut ticket)))).await?
                }
            };
            // Respond if the ticket has covered the memory of both the evaluation and the response. Otherwise wait, and evaluate again.
            if !ticket.is_short() && ticket.cover(evaluated.0.as_ref().map_or(0, Message::encoded_len)) {
                return self.finish_read_only_txn(caller, request, evaluated);
            }
            drop(evaluated);
            ticket = Box::pin(self.wait_to_read(ticket)).await?;
        }
    }

    /// Waits for the memory that a read was short of. The caller then reads a newer state. That needs no second read index, because a newer
    /// state is still linearizable.
    async fn wait_to_read(&self, ticket: Ticket) -> Result<Ticket> {
        let ticket = ticket.wait_as_call().await?;
        self.ctx.check_not_quarantined()?;
        self.ctx.check_running()?;
        Ok(ticket)
    }

    fn finish_read_only_txn(&self, caller: &Caller, request: &TxnRequest, (response, tally): Evaluated) -> Result<TxnResponse> {
        tally.count(self.counters());
        // Check the permissions again, because they may have changed during the read. `check_current` alone, which compares the caller's
        // auth revision, is not enough: authentication may have been enabled meanwhile, and an anonymous caller has no such revision.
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

        // The minimum TTL is a local setting, so it is resolved here. The special command id `TTL_IS_FINAL` tells the applier not to raise
        // the TTL again.
        request.ttl = lock(&self.machine.lessor).raised_ttl(request.ttl);
        let command = Command { id: TTL_IS_FINAL, op: Some(Op::LeaseGrant(request)), ..Command::default() };
        response!(self, LeaseGrant, self.proposer.propose(command).await?)
    }

    pub async fn lease_revoke(&self, caller: Caller, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        self.ctx.check_writable()?;
        response!(self, LeaseRevoke, self.proposer.propose(Command::of_caller(caller, Op::LeaseRevoke(request))).await?)
    }

    /// Lists, raises or disarms alarms.
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        let action = AlarmAction::try_from(request.action).map_err(|_| ApplyError::InvalidAlarm)?;
        let alarm = AlarmType::try_from(request.alarm);
        // Disarming an alarm of an unknown type changes nothing, so it is answered like a listing, without a proposal.
        if action == AlarmAction::Get || (action == AlarmAction::Deactivate && alarm.is_err()) {
            self.reads.barrier().await?;
            // An unknown alarm type yields an empty list.
            let alarms = alarm.map(|alarm| self.machine.list_alarms(alarm)).unwrap_or_default();
            return Ok(AlarmResponse { header: Some(self.header_now()), alarms });
        }

        alarm.map_err(|_| ApplyError::InvalidAlarm)?;
        response!(self, Alarm, self.proposer.propose(Command::of(Op::Alarm(request))).await?)
    }

    /// Sets the version that the members have agreed on.
    pub async fn set_cluster_version(&self, version: String) -> Result<()> {
        self.proposer.propose(Command::of(Op::ClusterVersion(ClusterVersion { version }))).await.map(drop)
    }

    // ---- Reads

    /// A Range for the host program, whose reads never wait for memory.
    pub fn range(&self, caller: &Caller, request: &RangeRequest) -> impl Future<Output = Result<RangeAnswer>> {
        self.range_for(caller, request, None)
    }

    /// A Range. With an `account`, a large one waits for its memory.
    pub async fn range_for(&self, caller: &Caller, request: &RangeRequest, account: Option<&Account>) -> Result<RangeAnswer> {
        range::check(request)?;
        self.ctx.check_not_quarantined()?;
        if request.serializable {
            self.ctx.check_running()?;
            self.ctx.check_has_data()?;
        } else {
            self.reads.data_barrier().await?;
        }

        // Checked again after the read, because permissions may have changed meanwhile.
        let check = || self.machine.check_access(|auth| auth.check_range(caller, &request.key, &request.range_end));
        check()?;

        // The slow read is not awaited inside the match, or the future would also need space for a `RangeAnswer`.
        let slow_read = match self.read_range(request, account)? {
            RangeRead::Ready(answer) => {
                check()?;
                return Ok(answer);
            }
            RangeRead::Pending(slow_read) => slow_read,
        };
        let answer = slow_read.await?;
        check()?;
        Ok(answer)
    }

    /// Reads a key for health checks. Also succeeds on a learner, and on a member that is *quarantined* because its state is corrupt: that
    /// member is alive, and would not be helped by a restart.
    pub async fn check_readable(&self, serializable: bool) -> Result<()> {
        if serializable {
            self.ctx.check_running()?;
        } else {
            self.ctx.controls.check_current()?;
            self.reads.member_barrier().await?;
        }

        let request = RangeRequest { key: Bytes::from_static(b"health"), limit: 1, ..RangeRequest::default() };
        match self.read_range(&request, None)? {
            RangeRead::Ready(_) => Ok(()),
            RangeRead::Pending(slow_read) => slow_read.await.map(drop),
        }
    }

    /// Starts to read a validated Range.
    fn read_range<'a>(&'a self, request: &'a RangeRequest, account: Option<&Account>) -> Result<RangeRead<'a>> {
        self.counters().ranges.inc();
        let mut started = match self.start_range(request)? {
            StartedRange::Done(answer) if answer.pair_bytes() <= SMALL_BYTES => return Ok(RangeRead::Ready(answer)),
            started => started,
        };

        let mut ticket = Ticket::new(account);
        Ok(RangeRead::Pending(Box::pin(async move {
            loop {
                let answer = match started {
                    StartedRange::Done(answer) => Some(answer),
                    StartedRange::Long(long) => {
                        let (scan, pin) = *long;
                        self.resume_range(request, scan, pin, &mut ticket).await?
                    }
                };
                if let Some(answer) = answer.and_then(|answer| answer.charged_to(&mut ticket)) {
                    return Ok(answer);
                }
                // A waiting read holds neither memory nor a pin.
                ticket = self.wait_to_read(ticket).await?;
                started = self.start_range(request)?;
            }
        })))
    }

    fn start_range(&self, request: &RangeRequest) -> Result<StartedRange> {
        let store = self.store();
        // The fast path: one key at the newest revision, with its value in memory.
        if let Some((result, revision)) = RangeResult::of_one(&store, request) {
            return Ok(StartedRange::Done(RangeAnswer::new(result, None, false, self.header(revision))));
        }

        let pin = store.pin(request.revision)?;
        // The `Err` of `start` is not a failure: it hands back a scan that needs more steps.
        Ok(match RangeScan::new(request, pin.at(), HOLD_BYTES).start(&store) {
            Ok(result) => StartedRange::Done(self.range_answer(request, result?, pin)),
            Err(scan) => StartedRange::Long(Box::new((scan, pin))),
        })
    }

    /// Finishes a scan on the blocking pool; `None` if the ticket is short.
    async fn resume_range(
        &self,
        request: &RangeRequest,
        mut scan: RangeScan,
        pin: Pin,
        ticket: &mut Ticket,
    ) -> Result<Option<RangeAnswer>> {
        let bytes = scan.working_bytes(pin.store());
        if !ticket.cover_spare(bytes + HOLD_BYTES) {
            // Memory is scarce, so the scan keeps few values in memory instead of `HOLD_BYTES`. It has to wait only if its own working
            // memory (`bytes`) is large.
            let exempt_bytes = if request.limit == 1 { QUEUE_SCAN_BYTES } else { SMALL_BYTES };
            if bytes > exempt_bytes && !ticket.cover(bytes + 2 * SCARCE_CHUNK_BYTES) {
                return Ok(None);
            }
            scan = scan.holding(SMALL_BYTES);
        }

        let pin = Arc::new(pin);
        let read_pin = pin.clone();
        let result = self.long_reads.run(move |allowance| scan.resume(&read_pin, allowance)).await?;
        // The read has dropped its reference by now.
        Ok(Some(self.range_answer(request, result, Arc::into_inner(pin).ok_or(Error::Stopped)?)))
    }

    fn range_answer(&self, request: &RangeRequest, result: RangeResult, pin: Pin) -> RangeAnswer {
        // For a read of the latest state, the header has the revision that was read, so a watch from the next revision misses nothing.
        let header = self.header(if request.revision > 0 { pin.store().revision() } else { result.at });
        // The answer keeps the pin until it is sent. The pin becomes revocable, so that a slow client cannot block a compaction for ever.
        RangeAnswer::new(result, Some(pin.revocable()), request.keys_only, header)
    }

    pub async fn hash_kv(&self, revision: i64) -> Result<KvHash> {
        // A compaction at this revision may have cached the hash.
        if let Some(known) = self.store().known_hash(revision) {
            return Ok(known);
        }

        let began = self.machine.now();
        let hash = self.corruption.hash(revision).await;
        self.counters().hash_rev.observe(self.machine.now().saturating_sub(began));
        hash
    }

    /// Starts a backup that includes every acknowledged write. A member without a leader uses its local state instead, as in etcd, because
    /// that may be all that is left to restore. With `newest` it fails instead, except on a learner.
    pub async fn start_backup(&self, newest: bool) -> Result<SnapshotStart> {
        self.ctx.check_not_quarantined()?;
        self.ctx.check_running()?;

        // If the state is damaged and another member should have an intact one (`has_source`), fail, so that the client turns to that
        // member. Otherwise try anyway: the cache may still hold the damaged records intact.
        if let Some(damage) = self.store().history().damage().first()
            && self.repair.has_source()
        {
            return Err(damage);
        }

        if newest && !self.ctx.leadership.is_learner() {
            self.reads.barrier().await?;
        } else {
            self.catch_up_while_led().await?;
            if !self.ctx.leadership.has_leader() {
                self.ctx.check_has_data()?;
            }
        }
        self.snapshot_server.begin().await
    }

    /// Waits until this member has every acknowledged write, or no leader.
    async fn catch_up_while_led(&self) -> Result<()> {
        let deadline = self.ctx.deadline();
        while self.ctx.leadership.has_leader() {
            // A lost quorum takes a moment to show.
            match self.ctx.within(self.options.election_timeout, self.reads.member_barrier()).await.flatten() {
                Err(error) if error.is_transient() && Instant::now() < deadline => self.ctx.pause(self.options.heartbeat).await?,
                outcome => return outcome,
            }
        }
        Ok(())
    }

    /// Fails on a new member that has yet to receive its cluster's data.
    pub fn check_has_data(&self) -> Result<()> {
        self.ctx.check_has_data()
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
            // As in etcd, a negative start revision takes precedence over a missing permission. `create` rejects such a request.
            _ if request.start_revision < 0 => session.create(request),
            Ok(()) => session.create(request),
            Err(refused) => session.refuse(refused.as_status_text()),
        }
    }

    /// Opens a watch stream. A watch that has to catch up reads the history through the `catch_ups` queue, on threads that may block.
    pub fn watch(&self) -> Session {
        let queue = self.catch_ups.clone();
        Session::new(self.machine.hub.clone(), self.store()).reading_elsewhere(Arc::new(move |step| queue.push(step)))
    }

    /// Opens a watch stream for a connection. That connection's thread may be Raft's, so large responses are encoded on the blocking pool,
    /// and the slow parts of closing the stream run in a task.
    pub fn network_watch(&self, account: Account) -> Session {
        let reads = self.long_reads.clone();
        let ctx = self.ctx.clone();
        self.watch()
            .counted(account)
            .encoding_elsewhere(Box::new(move |batch, store| reads.run(move |allowance| batch.prepare(&store, allowance))))
            .closing_elsewhere(Box::new(move |task| ctx.spawn(task)))
    }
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
