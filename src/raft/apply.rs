//! Applies committed log entries, which updates the state and produces responses and watch events.
//!
//! A single task applies entries and their commands in order. All changes of an entry are stored with its log id in one atomic batch, so a
//! restart never finds an entry half applied or applies it twice. Key requests go through [`txn`]; revoking a lease deletes its keys
//! directly with the store's [`Writer`], in one revision. [Long entries](long_entries) run on another thread.
//!
//! ```text
//! entry 17: put a=1 lease=5 | lease_revoke 5 | put b=2 lease=5
//!           revision 2        revision 3        lease not found: no revision
//!           watchers: put a   watchers: delete a
//! commit  : records 2 and 3, lease 5 gone, applied = 17
//! ```
//!
//! A command's `id` is usually 0. The values [`BY_QUOTA`], [`TTL_IS_FINAL`] and [`FROM_ETCD`] are markers. Any other id means that the
//! proposing member has [claimed](crate::state::mvcc::claims) the response: that member builds the response itself when it applies the
//! command, so the other members can skip building it if it is large.
//!
//! # Invariants
//! - A command's outcome depends only on the state and the command. An [`ApplyError`] is an outcome. Any other error, such as an unreadable
//!   record, is a fault: the member replaces its state or stops, because it would otherwise diverge. The one exception to determinism is a
//!   lease grant in an old log: see [`TTL_IS_FINAL`]. A large response exists only at the member that has claimed it.
//! - The store calls neither the watchers nor the lessor, which tracks the leases and their keys. Both are updated here, after the store
//!   has finished a command's write and before the response.
//! - The lessor's lock may be taken while the store's writer is held, but never the other way round.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use prost::Message;

use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionResponse, LeaseCheckpoint, LeaseGrantResponse, LeaseRevokeResponse, ResponseHeader,
};
use crate::proto::internal::auth_change::Change;
use crate::proto::internal::{self, command};
use crate::proto::peer::Nothing;
use crate::state::auth::Caller;
use crate::state::auth::store::has_no_password;
use crate::state::auth::tokens::TokenHash;
use crate::state::lease::Lease;
use crate::state::mvcc::txn::{self, Tally};
use crate::state::mvcc::{INLINE_OPS, STEP_KEYS, Store, Writer};
use crate::util::sync::{lock, read, write};

use super::StoredChange;
use super::machine::snapshots::SnapshotStart;
use super::machine::{META_MEMBERSHIP, META_VERSION, Position, PreparedState, StateMachine, lease_name};
use super::{
    DONE, LogId, Membership, Outcome, Proposal, RaftEntry, Reply, SnapshotMeta, StoredMembership, TypeConfig, log_id_to_proto,
    stored_membership_to_proto, to_io,
};

mod long_entries;

use long_entries::Pause;

/// The command id that marks an alarm as raised by the space quota rather than by a client.
pub(crate) const BY_QUOTA: u64 = 1;

/// The command id of a lease grant whose proposer has already raised the TTL to the minimum TTL. The grants in logs of 0.1.0 and
/// 0.1.1 lack this id. Each member raises their TTL to its own minimum during apply, so that those logs replay unchanged.
pub(crate) const TTL_IS_FINAL: u64 = 2;

/// The command id of a Txn or DeleteRange that is replayed from etcd's log during a migration. Such a command must not be rejected for
/// exceeding one of quorate's limits, because another etcd member may already have applied it to its database.
pub(crate) const FROM_ETCD: u64 = 3;

/// Maximum total bytes of key-value pairs in the responses to one entry. Beyond it, further reading commands fail with `too many requests`
/// and have no effect, so their clients may retry. The last accepted command may overshoot this limit by up to the limit for a single
/// response.
const ENTRY_RESPONSE_BYTES_MAX: usize = 128 << 20;

/// If another member has claimed a response, this member builds it only if its key-value pairs take at most this many bytes.
const UNCLAIMED_BYTES_MAX: usize = 1 << 20;

/// Maximum total cost of evaluating one entry's Txns, enforced like [`ENTRY_RESPONSE_BYTES_MAX`]; see `Tally::work`.
const ENTRY_WORK_MAX: u64 = 16 << 20;

impl StateMachine {
    /// Applies an entry. Returns the outcomes of its commands if `wants_outcomes` is set.
    pub(crate) fn apply_entry(&self, entry: &RaftEntry, wants_outcomes: bool) -> Result<Vec<Outcome>> {
        self.apply_until(entry, wants_outcomes, None)
    }

    /// As [`apply_entry`](Self::apply_entry), but drops the commands after the one that writes `last_revision`. Only a restore may do that.
    pub(crate) fn apply_until(&self, entry: &RaftEntry, wants_outcomes: bool, last_revision: Option<i64>) -> Result<Vec<Outcome>> {
        // A reader may see the entry's effects before the entry counts as applied. `expose` makes the read index of linearizable reads
        // cover the entry from now on.
        self.expose(entry.log_id);
        let began = self.now();

        let mut outcomes = Vec::new();
        let mut commands = 0;
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => {
                commands = proposal.commands().len();
                let apply = |command: &internal::Command, tally: &mut Tally| self.apply(command, *entry.log_id.leader_id, tally, None);
                outcomes = self.apply_commands(proposal.commands(), wants_outcomes, last_revision, apply)?;
            }
            EntryPayload::Membership(membership) => self.apply_membership(entry.log_id, membership),
        }

        self.commit(entry.log_id, commands, began);
        Ok(outcomes)
    }

    /// Passes each command of an entry to `apply`. A [`Tally`] sums up the entry's work and the size of its responses. Once either exceeds
    /// its limit, the remaining commands that read data are refused.
    fn apply_commands(
        &self,
        commands: &[internal::Command],
        wants_outcomes: bool,
        last_revision: Option<i64>,
        mut apply: impl FnMut(&internal::Command, &mut Tally) -> Result<Outcome>,
    ) -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::with_capacity(if wants_outcomes { commands.len() } else { 0 });
        let mut tally = Tally::default();
        for command in commands {
            if last_revision.is_some_and(|last| self.store().revision() >= last) {
                break;
            }

            // The tally also counts the pairs that this member leaves out of a response claimed elsewhere, so that every member and every
            // replay refuses the same commands.
            let is_full = tally.pair_bytes > ENTRY_RESPONSE_BYTES_MAX || tally.work > ENTRY_WORK_MAX;
            let outcome = if is_full && reads(command) { Err(ApplyError::TooManyRequests) } else { apply(command, &mut tally)? };

            // Store the response if this member has claimed it under the command's id. Otherwise `offer` does nothing.
            if command.id != 0
                && let Ok(reply) = &outcome
            {
                self.claims.offer(command.id, || claimable(reply));
            }
            if wants_outcomes {
                outcomes.push(outcome);
            }
        }
        tally.count(&self.counters);
        Ok(outcomes)
    }

    /// Records the entry as applied. The number of its `commands` and the time at which it `began` serve only to report a slow entry.
    fn commit(&self, log_id: LogId, commands: usize, began: Duration) {
        // The position is committed together with the entry's changes, so that a restart resumes at the next entry.
        let applied = internal::Applied { log_id: Some(log_id_to_proto(log_id)), revision: self.store().revision() };
        self.store().history().commit(applied.encode_to_vec().into());
        lock(&self.applied).log_id = Some(log_id);

        let took = self.now().saturating_sub(began);
        if took > self.slow {
            self.counters.slow_apply.inc();
            if let Some(unreported) = self.slow_log.admit() {
                tracing::warn!(index = log_id.index, commands, ?took, unreported, "an entry was slow to apply");
            }
        }
    }

    /// Applies a command that is not in this cluster's log, such as one from etcd's log, during an offline restore. All such commands share
    /// `log_id`.
    ///
    /// # Errors
    /// Fails only on a fault, such as an unreadable record. The state is unusable afterwards.
    pub(crate) fn replay(&self, command: internal::Command, log_id: LogId) -> Result<()> {
        let payload = EntryPayload::Normal(Proposal::new(vec![command]));
        self.apply_entry(&RaftEntry { log_id, payload }, false).map(drop)
    }

    fn apply_membership(&self, log_id: LogId, membership: &Membership) {
        let stored = StoredMembership::new(Some(log_id), membership.clone());
        let bytes = stored_membership_to_proto(&stored).encode_to_vec();
        self.store().history().put_meta(META_MEMBERSHIP, Some(bytes.into()));
        let before = lock(&self.applied).membership.clone();
        // Record the members that this change removes, and the new voters' URLs in the timeline.
        let changes = lock(&self.members).follow(before.membership(), membership);
        self.save(changes);
        lock(&self.applied).membership = stored;
    }

    /// Applies one command from an entry of `term`, and adds its work to the tally. For `pause`, see [`write`](Self::write).
    fn apply(&self, command: &internal::Command, term: u64, tally: &mut Tally, pause: Pause<'_>) -> Result<Outcome> {
        if let Err(refused) = self.check_permission(command) {
            return Ok(Err(refused));
        }

        let applied = match &command.op {
            Some(command::Op::Put(request)) => self.write(tally, pause, |writer, leases| txn::put(writer, request, leases)).map(Reply::Put),
            Some(command::Op::DeleteRange(request)) if command.id == FROM_ETCD => {
                self.write(tally, pause, |writer, _| txn::unanswered_delete(writer, request)).map(|()| DONE)
            }
            Some(command::Op::Txn(request)) if command.id == FROM_ETCD => {
                self.write(tally, pause, |writer, leases| txn::unanswered_txn(writer, request, leases)).map(|()| DONE)
            }
            Some(command::Op::DeleteRange(request)) => {
                self.write_claimable(command.id, tally, pause, |writer, _| txn::delete_range(writer, request)).map(Reply::DeleteRange)
            }
            Some(command::Op::Txn(request)) => {
                self.write_claimable(command.id, tally, pause, |writer, leases| txn::txn(writer, request, leases)).map(Reply::Txn)
            }
            Some(command::Op::Compaction(request)) => self
                .store()
                .compact(request.revision)
                .map(|()| Reply::Compaction(CompactionResponse { header: self.header() }))
                .map_err(Error::from),
            Some(command::Op::LeaseGrant(request)) if command.id == TTL_IS_FINAL => self.grant(request.id, request.ttl),
            Some(command::Op::LeaseGrant(request)) => {
                let ttl = lock(&self.lessor).raised_ttl(request.ttl);
                self.grant(request.id, ttl)
            }
            Some(command::Op::LeaseRevoke(request)) => self.revoke(request.id, tally, pause),
            // A leader's expiries and checkpoints apply only in the term in which it decided on them, because another leader may have
            // renewed the leases since.
            Some(command::Op::LeaseExpiry(expiry)) if expiry.term == term => self.revoke(expiry.id, tally, pause),
            Some(command::Op::LeaseExpiry(_)) => Err(ApplyError::NotLeader.into()),
            Some(command::Op::LeaseCheckpoint(checkpoint)) => self.checkpoint(&[*checkpoint]),
            Some(command::Op::LeaseCheckpoints(seen)) if seen.term == term => self.checkpoint(&seen.checkpoints),
            Some(command::Op::LeaseCheckpoints(_)) => Err(ApplyError::NotLeader.into()),
            Some(command::Op::Alarm(request)) => self.alarm(request, command.id == BY_QUOTA, command.in_use),
            Some(command::Op::ClusterVersion(version)) => {
                let version = Bytes::copy_from_slice(version.version.as_bytes());
                self.store().history().put_meta(META_VERSION, Some(version.clone()));
                *lock(&self.cluster_version) = Some(version);
                Ok(Reply::ClusterVersion(Nothing {}))
            }
            Some(command::Op::RevisionBump(by)) => self.bump_revision(*by),
            // A change of the timeline is stored in the form of member attributes.
            Some(command::Op::MemberAttributes(_)) if let Some(timeline) = &command.timeline => Ok(self.change_timeline(timeline, term)),
            Some(command::Op::MemberAttributes(attributes)) => {
                let membership = lock(&self.applied).membership.clone();
                let change = lock(&self.members).publish(attributes, membership.membership());
                self.save(change);
                Ok(Reply::MemberAttributes(Nothing {}))
            }
            // Commands about users are in a field of their own, and have no `op`.
            None => match &command.users {
                Some(command::Users::AuthChange(internal::AuthChange { change: Some(change) })) => self.change_users(change),
                Some(command::Users::Login(login)) => self.log_in(login),
                Some(command::Users::PeerKey(key)) => Ok(self.set_peer_key(key)),
                _ => return Err(Error::Failed("the log holds a command that this release does not know".into())),
            },
        };

        // An `ApplyError` is the command's outcome on every member. Any other error is a fault of this member.
        match applied {
            Ok(reply) => Ok(Ok(reply)),
            Err(Error::Apply(refused)) => Ok(Err(refused)),
            Err(fault) => Err(fault),
        }
    }

    /// Checks the caller's permissions against the users and roles at this point of the log.
    fn check_permission(&self, command: &internal::Command) -> Result<(), ApplyError> {
        if !self.is_auth_enabled() {
            return Ok(());
        }
        let auth = read(&self.auth);
        let anonymous = Caller::default();
        let caller = command.caller.as_ref().unwrap_or(&anonymous);
        match &command.op {
            Some(command::Op::Put(request)) => auth.check_put(caller, request, &lock(&self.lessor)),
            Some(command::Op::DeleteRange(request)) => auth.check_delete(caller, request),
            Some(command::Op::Txn(request)) => auth.check_txn(caller, request, &lock(&self.lessor)),
            Some(command::Op::LeaseRevoke(request)) => auth.check_lease_write(caller, request.id, &lock(&self.lessor)),
            None if matches!(command.users, Some(command::Users::AuthChange(_))) => auth.check_admin(caller),
            // Other commands are checked when a member receives them from a client, or come only from members.
            _ => Ok(()),
        }
    }

    fn change_users(&self, change: &Change) -> Result<Reply> {
        let mut auth = write(&self.auth);
        let stored = auth.change(change)?;
        self.announce_users(&auth);
        // Revoke under the lock, so that no thread sees the changed users and still accepts a revoked token. `None` revokes all tokens.
        match change {
            Change::Disable(_) => self.tokens.revoke(None),
            Change::UserDelete(request) => self.tokens.revoke(Some(&request.name)),
            Change::UserChangePassword(request) => self.tokens.revoke(Some(&request.name)),
            _ => {}
        }
        drop(auth);
        self.hub.wake_all();
        self.save(stored);
        Ok(DONE)
    }

    fn set_peer_key(&self, key: &[u8]) -> Reply {
        let stored = write(&self.auth).offer_peer_key(key);
        self.users_changed.notify_one();
        self.save(stored);
        DONE
    }

    fn log_in(&self, login: &internal::Login) -> Result<Reply> {
        let auth = read(&self.auth);
        if !auth.is_enabled() {
            return Err(ApplyError::AuthNotEnabled.into());
        }
        if auth.user(&login.user).is_none_or(has_no_password) {
            return Err(ApplyError::AuthFailed.into());
        }
        // The users or roles have changed since the proposing member checked the login.
        if auth.revision() != login.revision {
            return Err(ApplyError::AuthOldRevision.into());
        }
        let hash = TokenHash::try_from(login.token_hash.as_ref()).map_err(|_| ApplyError::InvalidAuthToken)?;
        self.tokens.insert(hash, login.user.clone(), self.current_index(), self.expiry_time());
        Ok(DONE)
    }

    fn change_timeline(&self, change: &internal::TimelineChange, term: u64) -> Reply {
        let revision = self.store().revision();
        let index = self.current_index();
        let stored = lock(&self.members).timeline.apply(change, revision, term, index);
        self.save(stored);
        DONE
    }

    /// Lets the timeline that has just begun start far above the revisions of its parent.
    fn bump_revision(&self, by: u64) -> Result<Reply> {
        let store = self.store();
        let revision = store.bump(by)?;
        self.hub.replace(&store);
        let stored = lock(&self.members).timeline.begin_at(revision);
        self.save([stored]);
        Ok(DONE)
    }

    /// The index of the entry that is being applied, which follows the last fully applied one.
    fn current_index(&self) -> u64 {
        lock(&self.applied).log_id.map_or(0, |applied| applied.index) + 1
    }

    /// Records the remaining TTLs of leases, skipping those that no longer exist.
    fn checkpoint(&self, checkpoints: &[LeaseCheckpoint]) -> Result<Reply> {
        for checkpoint in checkpoints {
            let noted = lock(&self.lessor).set_checkpoint(checkpoint.id, checkpoint.remaining_ttl);
            if let Some(lease) = noted {
                self.save_lease(&lease);
            }
        }
        Ok(Reply::LeaseCheckpoint(Nothing {}))
    }

    /// Runs a write request, and passes its changes to the lessor and the watchers. `request` gets the store's writer, and a test for
    /// whether a lease exists. `pause` is set for a long write, which calls it between its steps to let Raft's thread run.
    fn write<T>(
        &self,
        tally: &mut Tally,
        pause: Pause<'_>,
        request: impl FnOnce(&mut Writer<'_>, &dyn Fn(i64) -> bool) -> Result<T>,
    ) -> Result<T> {
        let store = self.store();
        // A `sparing` writer does not keep its watch events if there are many, to save memory. They are then read back from the store, and
        // published in steps.
        let mut writer = pause.map_or_else(|| store.begin(), |pause| store.begin_in_steps(pause)).sparing();
        let response = request(&mut writer, &|id| lock(&self.lessor).contains(id));
        // For the metrics, every request counts as one transaction of the storage layer, as in etcd.
        writer.tally.end_txn();
        tally.add(&writer.tally);
        // On an error, the writer is dropped before it has written anything.
        let response = response?;

        if let Some(pause) = pause {
            self.finish_in_steps(writer, &store, pause);
        } else if let Some(committed) = writer.finish() {
            self.move_keys(&committed.leases);
            if committed.has_dropped_events { self.hub.publish_in_steps(&committed, &store, &|| {}) } else { self.hub.publish(&committed) }
        }
        Ok(response)
    }

    /// As [`write`](Self::write), for the command with this id. If another member has [claimed](crate::state::mvcc::claims) a large
    /// response, this member executes the write but builds no response. It returns `TimeoutLeaderFail` instead, which means that the
    /// outcome is unknown. When the claiming member receives that error from the leader, it uses the response that it has built itself.
    fn write_claimable<T>(
        &self,
        id: u64,
        tally: &mut Tally,
        pause: Pause<'_>,
        request: impl FnOnce(&mut Writer<'_>, &dyn Fn(i64) -> bool) -> Result<T>,
    ) -> Result<T> {
        // `FROM_ETCD`, the only marker that a Txn or DeleteRange can have, does not get here. So any id other than 0 is some member's
        // claim.
        let is_claimed_elsewhere = id != 0 && !self.claims.contains(id);
        let bytes_max = if is_claimed_elsewhere { UNCLAIMED_BYTES_MAX } else { usize::MAX };
        let before = tally.pair_bytes;
        let response = self.write(tally, pause, |writer, leases| {
            writer.limit_pairs(bytes_max);
            request(writer, leases)
        })?;
        if tally.pair_bytes - before > bytes_max { Err(ApplyError::TimeoutLeaderFail.into()) } else { Ok(response) }
    }

    /// Finishes a long write, and calls `pause` between the steps of updating the lessor and the watchers.
    fn finish_in_steps(&self, writer: Writer<'_>, store: &Store, pause: &dyn Fn()) {
        // Tell the lessor's readers that its lists of keys reflect only a part of this write until the flag is cleared.
        self.are_keys_moving.store(true, Ordering::SeqCst);
        let committed = writer.finish();
        for step in committed.iter().flat_map(|committed| committed.leases.chunks(STEP_KEYS)) {
            self.move_keys(step);
            pause();
        }
        self.are_keys_moving.store(false, Ordering::SeqCst);

        if let Some(committed) = committed {
            self.hub.publish_in_steps(&committed, store, pause);
        }
    }

    /// Moves keys between leases. Each move is a key, its old lease and its new lease, where 0 stands for no lease; see
    /// [`Committed::leases`](crate::state::mvcc::Committed::leases).
    fn move_keys(&self, moves: &[(Bytes, i64, i64)]) {
        if moves.is_empty() {
            return;
        }
        let mut lessor = lock(&self.lessor);
        for (key, old_lease, new_lease) in moves {
            if *old_lease != 0 {
                lessor.detach(*old_lease, key);
            }
            // Copy the key, because it is a slice of the request or of the whole entry, and would keep that buffer alive while attached.
            if *new_lease != 0 && lessor.attach(*new_lease, Bytes::copy_from_slice(key)).is_err() {
                tracing::error!(lease = *new_lease, "a key was attached to a lease that does not exist");
            }
        }
    }

    fn grant(&self, id: i64, ttl: i64) -> Result<Reply> {
        let (ttl, lease) = {
            let mut lessor = lock(&self.lessor);
            let ttl = lessor.grant(id, ttl, self.expiry_time())?;
            (ttl, lessor.lease(id))
        };
        if let Some(lease) = lease {
            self.save_lease(&lease);
        }
        self.counters.leases_granted.inc();
        self.leases_changed.notify_one();
        Ok(Reply::LeaseGrant(LeaseGrantResponse { header: self.header(), id, ttl, error: String::new() }))
    }

    /// Deletes the keys of a lease in one revision, and then the lease. The keys are fetched from the lessor in steps of `STEP_KEYS`.
    fn revoke(&self, id: i64, tally: &mut Tally, pause: Pause<'_>) -> Result<Reply> {
        let keys = self.write(tally, pause, |writer, _| {
            let mut last = None;
            loop {
                let mut step = lock(&self.lessor).keys_after(id, last.as_ref(), STEP_KEYS);
                step.iter().for_each(|key| writer.delete(key));
                writer.tally.deletes += step.len() as u64;
                if step.len() < STEP_KEYS {
                    break;
                }
                last = step.pop();
            }

            // Revoke under the store's exclusive lock, so that no reader finds the keys still present and their lease gone.
            writer.exclude_readers();
            Ok(lock(&self.lessor).revoke(id)?)
        })?;
        // Freeing many keys takes long, so it happens without any lock.
        drop(keys);

        self.counters.leases_revoked.inc();
        self.store().history().put_meta(&lease_name(id), None);
        Ok(Reply::LeaseRevoke(LeaseRevokeResponse { header: self.header() }))
    }

    /// Stores metadata changes.
    fn save(&self, changes: impl IntoIterator<Item = StoredChange>) {
        for (name, value) in changes {
            self.store().history().put_meta(&name, value);
        }
    }

    fn save_lease(&self, lease: &Lease) {
        self.save([(lease_name(lease.id), Some(Bytes::copy_from_slice(&lease.encode())))]);
    }

    fn alarm(&self, request: &AlarmRequest, by_quota: bool, in_use: Option<u64>) -> Result<Reply> {
        let (alarms, changes) = lock(&self.alarms).apply(request, by_quota, in_use)?;
        self.save(changes);
        self.alarms_changed.notify_one();
        Ok(Reply::Alarm(AlarmResponse { header: self.header(), alarms }))
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision: self.store().revision(), ..ResponseHeader::default() })
    }
}

/// Whether a command returns data that it has read, or may read a lot to compute its response.
fn reads(command: &internal::Command) -> bool {
    match &command.op {
        Some(command::Op::Txn(_)) => true,
        Some(command::Op::DeleteRange(request)) => request.prev_kv,
        Some(command::Op::Put(request)) => request.prev_kv,
        _ => false,
    }
}

/// Returns a copy of the reply if it is of a kind that a request may [claim](crate::state::mvcc::claims).
fn claimable(reply: &Reply) -> Option<Response> {
    match reply {
        Reply::Txn(response) => Some(Response::ResponseTxn(response.clone())),
        Reply::DeleteRange(response) => Some(Response::ResponseDeleteRange(response.clone())),
        _ => None,
    }
}

/// Adapts the state machine to openraft.
#[derive(Clone)]
pub(crate) struct Applier {
    pub machine: Arc<StateMachine>,
}

/// A snapshot, as openraft passes it around.
pub(crate) enum SnapshotHandle {
    /// The state on disk. This variant has no content, and costs nothing to create. It shows openraft how much of the log is no longer
    /// needed, and stands in for the snapshot of an unusable state.
    Durable,
    /// The start of a snapshot to be sent.
    Outgoing(Box<SnapshotStart>),
    /// A received snapshot that will replace the state.
    Incoming(Box<PreparedState>),
}

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

impl RaftSnapshotBuilder<TypeConfig> for Applier {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> std::io::Result<Snapshot> {
        let Position { log_id, membership } = self.machine.purgeable();
        let log_id = log_id.ok_or_else(|| std::io::Error::other("nothing has been applied and synced yet"))?;
        let meta = SnapshotMeta { last_log_id: Some(log_id), last_membership: membership };
        Ok(Snapshot { meta, snapshot: SnapshotHandle::Durable })
    }
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = Applier;

    async fn applied_state(&mut self) -> std::io::Result<(Option<LogId>, StoredMembership)> {
        let Position { log_id, membership } = self.machine.applied();
        Ok((log_id, membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> std::io::Result<()>
    where
        S: Stream<Item = std::io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        // The operations that were applied on this thread since it last yielded.
        let mut inline_ops = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let entry = super::log::load(entry).map_err(to_io)?;

            // `receive` applies the entry, unless a repair has paused applying. Turn a panic into an error: openraft notices an error at
            // once, but a panic only when it next sends a command to the state machine.
            let received = AssertUnwindSafe(self.machine.receive(&entry, responder.is_some(), &mut inline_ops)).catch_unwind().await;
            let outcomes = received.unwrap_or_else(|_| Err(Error::Failed("applying an entry has panicked".into()))).map_err(to_io)?;
            if let Some(responder) = responder {
                responder.send(outcomes);
            }

            // Yield from time to time, because a member that catches up may have any number of short entries at hand.
            if inline_ops >= INLINE_OPS {
                inline_ops = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, handle: SnapshotHandle) -> std::io::Result<()> {
        let SnapshotHandle::Incoming(prepared) = handle else {
            return Err(std::io::Error::other(format!("a snapshot up to {:?} has no content", meta.last_log_id)));
        };
        let revision = prepared.store().revision();
        let index = meta.last_log_id.map_or(0, |id| id.index);

        // The snapshot is not installed if the member has meanwhile fetched a newer state from a peer, to repair its own. The position that
        // openraft regards as applied advances either way.
        let is_from_raft = true;
        let is_installed = self.machine.install(*prepared, is_from_raft).await.map_err(to_io)?;
        self.machine.set_raft_position(Position { log_id: meta.last_log_id, membership: meta.last_membership.clone() });
        if is_installed {
            // If applying was paused for a repair, the new state ends that pause.
            self.machine.resume();
            self.machine.counters.snapshots_received.inc();
            tracing::info!(revision, index, "the state was replaced with a snapshot from the leader");
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> std::io::Result<Option<Snapshot>> {
        if self.machine.applied_log_id().is_none() {
            return Ok(None);
        }
        // A *halted* state is unusable until a repair replaces it, and has no snapshot. Check for that only after the call: the call may
        // wait for a running repair, which can halt the state in the meantime.
        let (position, snapshot) = match self.machine.begin_live_snapshot().await {
            Ok(start) => (start.position.clone(), SnapshotHandle::Outgoing(Box::new(start))),
            // An error would stop Raft. A snapshot without content only fails the transfer.
            Err(_) if self.machine.is_halted() => (self.machine.applied(), SnapshotHandle::Durable),
            Err(error) => return Err(to_io(error)),
        };
        let meta = SnapshotMeta { last_log_id: position.log_id, last_membership: position.membership };
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
    use crate::raft::log_id;
    use crate::state::lease::{Lessor, LessorOptions};
    use crate::storage::history::HistoryOptions;
    use crate::storage::mem::Mem;

    #[tokio::test]
    async fn panic_in_apply_is_an_error() {
        let (store, saved) = Store::open(Arc::new(Mem::new()), HistoryOptions::default(), &mut |_, _| {}).unwrap();
        let lessor = Lessor::new(LessorOptions::default());
        let is_broken = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let panics = is_broken.clone();
        let clock = Arc::new(move || {
            assert!(!panics.load(Ordering::Relaxed), "a fault in apply");
            Duration::ZERO
        });
        let machine = StateMachine::new(Arc::new(store), saved, Vec::new(), lessor, clock, Duration::MAX, Arc::default()).unwrap();

        is_broken.store(true, Ordering::Relaxed);
        let entry = RaftEntry { log_id: log_id(1, 0), payload: EntryPayload::Blank };
        let mut applier = Applier { machine: Arc::new(machine) };
        applier.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap_err();
    }

    fn empty_state(min_ttl: i64) -> StateMachine {
        let (store, saved) = Store::open(Arc::new(Mem::new()), HistoryOptions::default(), &mut |_, _| {}).unwrap();
        let lessor = Lessor::new(LessorOptions { min_ttl, ..LessorOptions::default() });
        let clock = Arc::new(|| Duration::ZERO);
        StateMachine::new(Arc::new(store), saved, Vec::new(), lessor, clock, Duration::MAX, Arc::default()).unwrap()
    }

    /// Applies one command at a new member with this minimum TTL.
    fn apply(min_ttl: i64, id: u64, op: command::Op) -> Outcome {
        apply_at(&empty_state(min_ttl), id, op)
    }

    fn apply_at(machine: &StateMachine, id: u64, op: command::Op) -> Outcome {
        let commands = vec![internal::Command { id, op: Some(op), ..Default::default() }];
        let entry = RaftEntry { log_id: log_id(1, machine.current_index()), payload: EntryPayload::Normal(Proposal::new(commands)) };
        machine.apply_entry(&entry, true).unwrap().remove(0)
    }

    #[test]
    fn only_grants_of_released_versions_use_the_local_minimum_ttl() {
        let granted = |min_ttl, id, ttl| match apply(min_ttl, id, command::Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl })) {
            Ok(Reply::LeaseGrant(response)) => response.ttl,
            other => panic!("{other:?}"),
        };
        assert_eq!([2, 8].map(|min_ttl| granted(min_ttl, TTL_IS_FINAL, 3)), [3, 3]);
        assert_eq!([2, 8].map(|min_ttl| granted(min_ttl, TTL_IS_FINAL, -1)), [1, 1]);
        assert_eq!([2, 8].map(|min_ttl| granted(min_ttl, 0, 3)), [3, 8]);
    }

    /// Earlier releases accepted Txns like this one, so existing logs may contain them.
    #[test]
    fn logged_txn_may_exceed_limit_by_reading_its_own_put() {
        let op = |request| RequestOp { request: Some(request) };
        let mut success = vec![op(Request::RequestRange(RangeRequest { key: "k".into(), ..Default::default() })); 71];
        success[0] = op(Request::RequestPut(PutRequest { key: "k".into(), value: vec![0; 1 << 20].into(), ..Default::default() }));
        let request = TxnRequest { success, ..Default::default() };
        assert_eq!(txn::check_txn(&request, 128), Err(ApplyError::ResponseTooLarge));
        let reply = apply(2, 0, command::Op::Txn(request)).unwrap();
        assert!(matches!(reply, Reply::Txn(response) if response.encoded_len() > 70 << 20));
    }

    #[test]
    fn large_response_that_another_member_has_claimed_is_not_built() {
        let outcome = |value_bytes| {
            let put = Request::RequestPut(PutRequest { key: "k".into(), value: vec![0; value_bytes].into(), ..Default::default() });
            let get = Request::RequestRange(RangeRequest { key: "k".into(), ..Default::default() });
            let success = [put, get].map(|request| RequestOp { request: Some(request) }).into();
            apply(2, 77, command::Op::Txn(TxnRequest { success, ..Default::default() }))
        };
        assert!(matches!(outcome(UNCLAIMED_BYTES_MAX / 2), Ok(Reply::Txn(_))));
        assert!(matches!(outcome(UNCLAIMED_BYTES_MAX), Err(ApplyError::TimeoutLeaderFail)));
    }

    #[test]
    fn full_entry_refuses_only_the_commands_that_read() {
        let ops = [
            command::Op::Put(PutRequest::new("first", "")),
            command::Op::Txn(TxnRequest::new().then(PutRequest::new("refused", ""))),
            command::Op::Put(PutRequest { prev_kv: true, ..PutRequest::new("refused", "") }),
            command::Op::DeleteRange(DeleteRangeRequest { prev_kv: true, ..DeleteRangeRequest::key("first") }),
            command::Op::Put(PutRequest::new("second", "")),
            command::Op::DeleteRange(DeleteRangeRequest::key("missing")),
            command::Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 }),
        ];
        let commands = ops.map(|op| internal::Command { op: Some(op), ..Default::default() });
        for (pair_bytes, work) in [(ENTRY_RESPONSE_BYTES_MAX + 1, 0), (0, ENTRY_WORK_MAX + 1)] {
            let machine = empty_state(2);
            // The first command uses up the entry's allowance.
            let outcomes = machine.apply_commands(&commands, true, None, |command, tally| {
                tally.pair_bytes += pair_bytes;
                tally.work += work;
                machine.apply(command, 1, tally, None)
            });
            let errors: Vec<_> = outcomes.unwrap().into_iter().map(|outcome| outcome.err()).collect();
            let refused = Some(ApplyError::TooManyRequests);
            assert_eq!(errors, [None, refused, refused, refused, None, None, None]);
            assert_eq!(machine.store().keys(), 2);
        }
    }

    #[test]
    fn delete_returns_its_pairs_to_a_claim_but_not_to_a_migration() {
        let machine = empty_state(2);
        let put_and_delete = |id| {
            apply_at(&machine, 0, command::Op::Put(PutRequest::new("k", "v"))).unwrap();
            let reply =
                apply_at(&machine, id, command::Op::DeleteRange(DeleteRangeRequest { prev_kv: true, ..DeleteRangeRequest::key("k") }));
            assert_eq!(machine.store().keys(), 0);
            reply.unwrap()
        };
        assert_eq!(put_and_delete(FROM_ETCD), DONE);

        let claim = machine.claims.claim(77);
        put_and_delete(77);
        assert!(matches!(claim.take(), Some(Response::ResponseDeleteRange(response)) if response.prev_kvs.len() == 1));
    }

    /// The users can change between a member's check of the password and the login's place in the log.
    #[test]
    fn login_is_checked_again_when_it_is_applied() {
        use crate::proto::etcdserverpb::{AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};

        let machine = empty_state(2);
        let log_in = |user: &str| machine.log_in(&internal::Login { user: user.into(), ..Default::default() });
        assert!(matches!(log_in("root"), Err(Error::Apply(ApplyError::AuthNotEnabled))));

        let options = Some(crate::proto::authpb::UserAddOptions { no_password: true });
        for change in [
            Change::UserAdd(AuthUserAddRequest { name: "root".into(), options, ..Default::default() }),
            Change::RoleAdd(AuthRoleAddRequest { name: "root".into() }),
            Change::UserGrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }),
            Change::Enable(AuthEnableRequest {}),
        ] {
            machine.change_users(&change).unwrap();
        }
        for user in ["root", "deleted"] {
            assert!(matches!(log_in(user), Err(Error::Apply(ApplyError::AuthFailed))), "{user}");
        }
    }
}
