//! The state machine: a member's applied state and its position in the log.
//!
//! [`StateMachine`] combines the [store](Store), the [leases](Lessor), the users, the alarms and the membership. It is modified by
//! [`apply`](super::apply). An entry that visits many keys or reaches many watches is *long*, and is applied on another thread. Some
//! functions must be called *between two entries*, that is, while no entry is being applied.
//!
//! # Replacing the state
//! A member that lags too far is sent a snapshot. It is [built into a new state](super::transfer::build) next to the current one, and
//! [replaces](StateMachine::replace) it between two entries: store, leases, alarms, membership and position change together. A multi-step
//! reader keeps the old store and its files alive until it is done.
//!
//! A member may also fetch a peer's state by itself, to repair its own. It first closes the [`gate`], which pauses the applying of entries.
//! A state that is unusable until it has been replaced is *halted*.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use tokio::sync::Notify;

use crate::error::{ApplyError, Error, Outage, Result};
use crate::proto::etcdserverpb::{AlarmMember, AlarmType};
use crate::proto::internal;
use crate::runtime::threads::JobThread;
use crate::state::auth::store::AuthStore;
use crate::state::auth::tokens::SimpleTokens;
use crate::state::lease::{Lease, Lessor, STEP_LEASES};
use crate::state::mvcc::claims::Claims;
use crate::state::mvcc::watch::WatchHub;
use crate::state::mvcc::{Current, PinnedHistory, Saved, Store};
use crate::telemetry::metrics::Counters;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::{lock, read, write};

use super::alarms::Alarms;
use super::long_entry_times::LongEntryTimes;
use super::members::Members;
use super::{LogId, SnapshotMeta, StoredMembership, log_id_from_proto, stored_membership_from_proto, stored_membership_to_proto};

mod gate;
mod reload;
pub(crate) mod snapshots;

use gate::Gate;
pub(super) use gate::on_blocking_thread;
use snapshots::{SnapshotStart, SnapshotTransfers};

/// Metadata keys. They are stored on disk and must not change.
pub(super) const META_LEASE: &[u8] = b"lease/";
pub(super) const META_MEMBERSHIP: &[u8] = b"raft/membership";
pub(super) const META_VERSION: &[u8] = b"cluster/version";
/// The last entry of the installed snapshot. Local to this member, and never part of a snapshot.
pub(super) const META_INSTALLED: &[u8] = b"raft/installed";

/// Monotonic time since the server started. Injected, so that the state machine itself reads no clock.
pub(crate) type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// A member's applied state: store, leases, users, alarms and membership.
pub(crate) struct StateMachine {
    /// The store that is in use. Installing a snapshot swaps it.
    pub current: Arc<Current>,
    /// Delivers events to the watches.
    pub hub: Arc<WatchHub>,
    pub lessor: Mutex<Lessor>,
    /// Set while a long write updates the lessor's lists of keys in steps, so that they are incomplete. Read it with the lessor locked.
    pub are_keys_moving: AtomicBool,
    /// The time spent on applying long entries.
    pub long_entry_times: Mutex<LongEntryTimes>,
    /// Notified whenever a lease is granted, because the new lease may expire before all other leases.
    pub leases_changed: Notify,
    pub counters: Arc<Counters>,
    pub(super) alarms: Mutex<Alarms>,
    /// Notified when the alarms change.
    pub alarms_changed: Notify,
    /// Users and roles. They are updated before `applied` advances.
    pub auth: RwLock<AuthStore>,
    /// A copy of the enabled flag, so that requests can skip the lock while authentication is disabled.
    is_auth_enabled: AtomicBool,
    /// Notified when the users or the peer key change.
    pub users_changed: Notify,
    /// See [`auth_changes`](Self::auth_changes).
    auth_changes: AtomicU64,
    /// The logins applied since startup.
    pub tokens: SimpleTokens,
    /// The members' published attributes, and the removed ids. They are updated before `applied` advances.
    pub members: Mutex<Members>,
    /// The version that all members support, once they have agreed on one.
    pub(super) cluster_version: Mutex<Option<Bytes>>,
    clock: Clock,
    /// The time by which a test has [advanced the clock](StateMachine::skipped) of leases and tokens, in nanoseconds.
    skipped: AtomicU64,
    /// The part of `skipped` that dates from before this member started.
    skipped_before: AtomicU64,
    /// An entry that takes longer than this to apply is logged.
    pub(super) slow: Duration,
    pub(super) slow_log: LogLimiter,
    /// See [`StateMachine::applied`] and [`StateMachine::durable`].
    pub(super) applied: Mutex<Position>,
    durable: Mutex<Position>,
    /// See [`StateMachine::exposed`].
    exposed: Mutex<Option<LogId>>,
    /// See [`StateMachine::installed`].
    installed: Option<LogId>,
    /// Stores that were replaced. Each is kept until its last reader is done.
    retired: Mutex<Vec<RetiredStore>>,
    /// Holds large responses to this member's own proposals. The member builds them while it applies the commands, so that the leader need
    /// not send them. The claims outlive a replacement of the store.
    pub claims: Claims,
    /// The thread that applies long entries. It starts with the first one.
    pub(super) long_entry_thread: Mutex<Option<Arc<JobThread>>>,
    gate: Gate,
    pub transfers: Arc<SnapshotTransfers>,
}

/// A store that was replaced, with its leases if they were replaced too. Dropping either may be slow.
pub(crate) struct RetiredStore {
    store: Arc<Store>,
    _leases: Option<Lessor>,
}

/// A complete state on disk, built from a snapshot and not yet in use.
pub(crate) struct PreparedState {
    store: Arc<Store>,
    loaded: LoadedState,
}

impl PreparedState {
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The snapshot metadata for openraft.
    pub fn meta(&self) -> SnapshotMeta {
        let Position { log_id, membership } = self.loaded.position.clone();
        SnapshotMeta { last_log_id: log_id, last_membership: membership }
    }
}

/// The in-memory state that is loaded from metadata.
struct LoadedState {
    lessor: Lessor,
    alarms: Alarms,
    auth: AuthStore,
    members: Members,
    cluster_version: Option<Bytes>,
    position: Position,
    installed: Option<LogId>,
}

/// A state's position in the log.
#[derive(Clone, Default, Debug)]
pub(crate) struct Position {
    pub log_id: Option<LogId>,
    pub membership: StoredMembership,
}

impl StateMachine {
    /// Loads the state from storage.
    ///
    /// `saved` holds the stored metadata and position, and `attached` the keys with leases, both as [`Store::open`] reported them. An entry
    /// that takes longer than `slow` to apply is logged.
    ///
    /// # Errors
    /// `Corrupt` if stored data cannot be read, or the history does not match the recorded position.
    pub fn new(
        store: Arc<Store>,
        saved: Saved,
        attached: Vec<(i64, Bytes)>,
        lessor: Lessor,
        clock: Clock,
        slow: Duration,
        counters: Arc<Counters>,
    ) -> Result<StateMachine> {
        let LoadedState { lessor, alarms, auth, members, cluster_version, position, installed } =
            LoadedState::load(&store, saved, attached, lessor)?;
        let hub = Arc::new(WatchHub::new(store.revision(), counters.clone()));
        let transfers = Arc::new(SnapshotTransfers::new(clock.clone()));
        Ok(StateMachine {
            current: Arc::new(Current::new(store)),
            hub,
            lessor: Mutex::new(lessor),
            are_keys_moving: AtomicBool::new(false),
            long_entry_times: Mutex::default(),
            leases_changed: Notify::new(),
            counters,
            alarms: Mutex::new(alarms),
            alarms_changed: Notify::new(),
            is_auth_enabled: AtomicBool::new(auth.is_enabled()),
            users_changed: Notify::new(),
            auth_changes: AtomicU64::new(0),
            auth: RwLock::new(auth),
            tokens: SimpleTokens::default(),
            members: Mutex::new(members),
            cluster_version: Mutex::new(cluster_version),
            clock,
            skipped: AtomicU64::new(0),
            skipped_before: AtomicU64::new(0),
            slow,
            slow_log: LogLimiter::default(),
            applied: Mutex::new(position.clone()),
            durable: Mutex::new(position),
            exposed: Mutex::default(),
            installed,
            retired: Mutex::default(),
            claims: Claims::default(),
            long_entry_thread: Mutex::default(),
            gate: Gate::default(),
            transfers,
        })
    }

    /// The current store. Call this once for a group of related reads.
    pub fn store(&self) -> Arc<Store> {
        self.current.get()
    }

    /// Whether authentication is enabled.
    pub fn is_auth_enabled(&self) -> bool {
        self.is_auth_enabled.load(Ordering::Acquire)
    }

    /// A number that rises with each change of the users, before any later write is applied. The change also wakes every watch stream.
    pub fn auth_changes(&self) -> u64 {
        self.auth_changes.load(Ordering::Acquire)
    }

    /// Call this with the lock of the users, after they have changed.
    pub(super) fn announce_users(&self, auth: &AuthStore) {
        self.is_auth_enabled.store(auth.is_enabled(), Ordering::Release);
        self.auth_changes.fetch_add(1, Ordering::AcqRel);
        self.users_changed.notify_one();
    }

    /// Runs a permission check, if authentication is enabled.
    ///
    /// # Errors
    /// Returns the error of `check`.
    pub fn check_access(&self, check: impl FnOnce(&AuthStore) -> Result<(), ApplyError>) -> Result<(), ApplyError> {
        if self.is_auth_enabled() { check(&read(&self.auth)) } else { Ok(()) }
    }

    /// The last entry of the most recently installed snapshot, as read at startup. If the log has not been purged up to that entry, startup
    /// must purge it.
    pub fn installed(&self) -> Option<LogId> {
        self.installed
    }

    /// Loads a store's state, to [replace](Self::replace) the current one later. May be slow.
    ///
    /// # Errors
    /// As [`StateMachine::new`].
    pub fn prepare(&self, store: Arc<Store>, saved: Saved, attached: Vec<(i64, Bytes)>) -> Result<PreparedState> {
        let lessor = lock(&self.lessor).fresh();
        let loaded = LoadedState::load(&store, saved, attached, lessor)?;
        Ok(PreparedState { store, loaded })
    }

    /// Replaces the state with another state of the same log, which the caller has found recent enough. Must be called between two entries.
    pub(super) fn replace(&self, prepared: PreparedState) {
        let PreparedState { store, loaded } = prepared;
        let LoadedState { lessor, alarms, auth, members, cluster_version, position, .. } = loaded;

        // This lock is held until the store is replaced, so that the new permissions never apply to the old keys.
        let mut users = write(&self.auth);
        let leases = std::mem::replace(&mut *lock(&self.lessor), lessor);
        *lock(&self.alarms) = alarms;
        self.alarms_changed.notify_one();
        *users = auth;
        self.announce_users(&users);
        // Revoke all tokens, because passwords may have changed in the entries that the snapshot skips.
        self.tokens.revoke(None);
        *lock(&self.members) = members;
        *lock(&self.cluster_version) = cluster_version;
        let old = self.current.replace(store.clone());
        drop(users);

        self.hub.replace(&store);
        *lock(&self.durable) = position.clone();
        // Set the position last, because a reader waiting for this position proceeds as soon as it is set.
        *lock(&self.applied) = position;
        lock(&self.retired).push(RetiredStore { store: old, _leases: Some(leases) });
    }

    /// Keeps an unused store until it can be dropped on a thread that may block.
    pub fn retire(&self, store: Arc<Store>) {
        lock(&self.retired).push(RetiredStore { store, _leases: None });
    }

    /// Whether there are replaced stores.
    pub fn has_retired(&self) -> bool {
        !lock(&self.retired).is_empty()
    }

    /// Takes the replaced stores that have no readers left. Drop them on a thread that may block: that removes their files.
    pub fn take_unused(&self) -> Vec<RetiredStore> {
        lock(&self.retired).extract_if(.., |retired| Arc::strong_count(&retired.store) == 1).collect()
    }

    /// Removes the files of the replaced stores, so that their remaining readers fail. Blocks on the disk.
    pub fn close_retired(&self) {
        let retired = std::mem::take(&mut *lock(&self.retired));
        let current = self.store();
        for backend in retired.iter().map(|retired| retired.store.history().backend()) {
            // A state that was reloaded from its own files shares them with the retired store, so those must stay.
            if !Arc::ptr_eq(backend, current.history().backend()) {
                backend.close();
            }
        }
    }

    /// Closes the files of all stores, including those that still have readers.
    pub fn close(&self) {
        lock(&self.long_entry_thread).take();
        self.close_retired();
        self.store().history().backend().close();
    }

    /// Begins a snapshot of the present state, with all of the history since the last compaction. Must be called between two entries.
    ///
    /// # Errors
    /// `Unavailable` if the state is halted.
    pub fn begin_snapshot(&self) -> Result<SnapshotStart> {
        if self.is_halted() {
            return Err(Error::Unavailable(Outage::Behind));
        }
        let store = self.store();
        // Two pins keep compactions from removing the snapshot's data: `floor` at the oldest revision, and `pin` at the newest (`0`).
        let PinnedHistory { pin: floor, compacted, .. } = store.pin_history();
        let position = self.applied();
        let metas = self.metas();
        let transfers = self.transfers.clone();
        Ok(SnapshotStart { pin: store.pin(0)?.revocable(), floor, compacted, position, metas, transfers })
    }

    /// As [`begin_snapshot`](Self::begin_snapshot), in a running member. Must be called in the task that applies Raft's entries.
    pub async fn begin_live_snapshot(self: &Arc<Self>) -> Result<SnapshotStart> {
        // `hold` takes the lock that keeps the state from being replaced. Check first, because the repair of a halted state may keep that
        // lock for minutes.
        if self.is_halted() {
            return Err(Error::Unavailable(Outage::Behind));
        }
        let _held = self.hold().await;
        // A snapshot copies all leases, which takes too long for this thread if there are many.
        if lock(&self.lessor).len() <= STEP_LEASES {
            return self.begin_snapshot();
        }
        let machine = self.clone();
        on_blocking_thread(move || machine.begin_snapshot()).await
    }

    /// The applied position.
    pub fn applied(&self) -> Position {
        lock(&self.applied).clone()
    }

    /// The last entry that has been applied.
    pub fn applied_log_id(&self) -> Option<LogId> {
        lock(&self.applied).log_id
    }

    /// The newest committed entry that this member has begun to apply, or has announced to another member. A leader uses it as the read
    /// index, once it has applied an entry of its own term. That is safe because no reader on any member can have seen a later entry: the
    /// leader's own entry comes after all commits of earlier terms, and the others learn of later commits only from this leader.
    pub fn exposed(&self) -> Option<LogId> {
        self.applied_log_id().max(*lock(&self.exposed))
    }

    /// Records a committed entry, before any reader can see its effects.
    pub(super) fn expose(&self, committed: LogId) {
        let mut exposed = lock(&self.exposed);
        *exposed = exposed.max(Some(committed));
    }

    /// The position that would survive a power failure without the log.
    pub fn durable(&self) -> Position {
        lock(&self.durable).clone()
    }

    /// Records that the storage has been synced. `applied` is the encoded position of the last entry that the sync covers. Returns that
    /// entry's index; `None` if `applied` names no entry, or if the durable position is already past it.
    pub fn set_durable(&self, applied: Bytes) -> Option<u64> {
        let applied = internal::Applied::decode(applied).ok()?;
        let log_id = applied.log_id.map(log_id_from_proto)?;
        let membership = {
            let now = lock(&self.applied);
            // The applied membership may be newer than the sync. It is stored together with the entry that set it, so it is durable only if
            // that entry is at or before `log_id`. A membership without an entry (`None`) passes this test.
            if *now.membership.log_id() <= Some(log_id) { Some(now.membership.clone()) } else { None }
        };
        let mut durable = lock(&self.durable);
        if durable.log_id > Some(log_id) {
            // The sync belongs to the store that a snapshot has just replaced.
            return None;
        }
        durable.log_id = Some(log_id);
        if let Some(membership) = membership {
            durable.membership = membership;
        }
        Some(log_id.index)
    }

    /// Returns all raised alarms, each with its type and member.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.list_alarms(AlarmType::None)
    }

    /// Returns the raised alarms of a type, or all raised alarms for `AlarmType::None`.
    pub fn list_alarms(&self, alarm: AlarmType) -> Vec<AlarmMember> {
        lock(&self.alarms).list(alarm)
    }

    /// The members whose alarm was raised by the space quota rather than by a client, each with whether space has been freed since.
    pub fn quota_alarms(&self) -> Vec<(u64, bool)> {
        let in_use = self.store().history().live_bytes();
        lock(&self.alarms).raised_by_quota(in_use).collect()
    }

    /// Whether any member has raised an alarm of this type.
    pub fn has_alarm(&self, alarm: AlarmType) -> bool {
        !self.list_alarms(alarm).is_empty()
    }

    /// Whether a member's state is known to differ from the majority's. Such a member serves neither requests nor snapshots.
    pub fn is_corrupt(&self, member: u64) -> bool {
        self.list_alarms(AlarmType::Corrupt).iter().any(|alarm| alarm.member_id == member)
    }

    /// Whether CORRUPT alarms leave the correct state unknown. That is so if an alarm names no specific member, or if the voters without an
    /// alarm are not a majority. All writes are then rejected, as in etcd. Otherwise the intact members keep serving.
    pub fn is_all_corrupt(&self) -> bool {
        let corrupt: Vec<u64> = self.list_alarms(AlarmType::Corrupt).iter().map(|alarm| alarm.member_id).collect();
        if corrupt.is_empty() {
            return false;
        }
        let applied = lock(&self.applied);
        let membership = applied.membership.membership();
        // The voters without an alarm are known to be correct only if they are a majority. An alarm for a removed member does not count
        // against them. The id 0 stands for an unknown member.
        let sound = membership.voter_ids().filter(|id| !corrupt.contains(id)).count();
        corrupt.contains(&0) || sound * 2 <= membership.voter_ids().count()
    }

    /// All metadata entries, by name. Must be called between two entries.
    pub fn metas(&self) -> BTreeMap<Vec<u8>, Bytes> {
        let mut metas = BTreeMap::new();
        let mut next = Some(i64::MIN);
        while let Some(first) = next {
            // Copy the leases in steps, and release the lock in between: there may be millions of them, and renewals need the lock too.
            let step: Vec<Lease> = lock(&self.lessor).stored_from(first).take(STEP_LEASES).collect();
            metas.extend(step.iter().map(|lease| (lease_name(lease.id), Bytes::copy_from_slice(&lease.encode()))));
            next = step.last().and_then(|last| last.id.checked_add(1));
        }

        metas.extend(lock(&self.alarms).metas());
        metas.extend(read(&self.auth).metas());
        let membership = stored_membership_to_proto(&lock(&self.applied).membership);
        metas.insert(META_MEMBERSHIP.to_vec(), membership.encode_to_vec().into());
        metas.extend(lock(&self.members).metas());
        metas.extend(lock(&self.cluster_version).clone().map(|version| (META_VERSION.to_vec(), version)));
        metas.extend(self.store().compaction_mark());
        metas
    }

    /// The version that the members have agreed on; empty or `None` until they have.
    pub fn cluster_version(&self) -> Option<Bytes> {
        lock(&self.cluster_version).clone()
    }

    /// Monotonic time since the server's start.
    pub fn now(&self) -> Duration {
        (self.clock)()
    }

    /// The clock that expires leases and simple tokens: the time since the server started, plus the time that a test has skipped after that
    /// start.
    pub fn expiry_time(&self) -> Duration {
        self.now() + self.skipped().saturating_sub(Duration::from_nanos(self.skipped_before.load(Ordering::Relaxed)))
    }

    /// The time that a test has skipped. It ages leases and tokens, and nothing else.
    pub fn skipped(&self) -> Duration {
        Duration::from_nanos(self.skipped.load(Ordering::Relaxed))
    }

    #[cfg(feature = "testing")]
    pub fn set_skipped_before_start(&self, nanos: u64) {
        self.skipped_before.store(nanos, Ordering::Relaxed);
        self.set_skipped(nanos);
    }

    #[cfg(feature = "testing")]
    pub fn set_skipped(&self, nanos: u64) {
        self.skipped.store(nanos, Ordering::Relaxed);
        self.leases_changed.notify_one();
    }

    /// Checks that leases and keys point at each other.
    #[cfg(test)]
    pub fn check(&self) -> Result<(), String> {
        self.store().check()?;
        let lessor = lock(&self.lessor);
        lessor.each_lease_queued_once()?;
        let attached = self.store().attached();
        lessor.keys_point_back(attached.iter().map(|(key, lease)| (key.as_ref(), *lease)))
    }
}

impl LoadedState {
    /// Loads the state from the stored metadata.
    fn load(store: &Store, saved: Saved, attached: Vec<(i64, Bytes)>, mut lessor: Lessor) -> Result<LoadedState> {
        let damaged = |what: String| store.history().damaged(what);
        let mut position = Position::default();
        if let Some(bytes) = saved.applied {
            let applied =
                internal::Applied::decode(bytes).map_err(|err| damaged(format!("failed to decode the applied position: {err}")))?;
            if applied.revision != store.revision() {
                let what = format!("the history ends at revision {}, but the applied position says {}", store.revision(), applied.revision);
                return Err(damaged(what));
            }
            position.log_id = applied.log_id.map(log_id_from_proto);
        }

        let mut alarms = Alarms::default();
        let mut auth = AuthStore::default();
        let mut members = Members::default();
        let mut leases = Vec::new();
        let mut cluster_version = None;
        let mut installed = None;
        for (name, value) in saved.meta {
            if let Some(id) = name.strip_prefix(META_LEASE) {
                let lease = Lease::decode(&value).map_err(|what| damaged(format!("lease {id:02x?}: {what}")))?;
                leases.push(lease);
            } else if name == META_MEMBERSHIP {
                let stored =
                    internal::StoredMembership::decode(value).map_err(|err| damaged(format!("failed to decode the membership: {err}")))?;
                position.membership =
                    stored_membership_from_proto(stored).map_err(|what| damaged(format!("invalid membership: {what}")))?;
            } else if name == META_VERSION {
                cluster_version = Some(value);
            } else if name == META_INSTALLED {
                let id =
                    internal::LogId::decode(value).map_err(|err| damaged(format!("failed to decode the installed position: {err}")))?;
                installed = Some(log_id_from_proto(id));
            } else {
                // Each component reports whether the name is its own. A name that none of them knows is ignored.
                let loaded = alarms.load(&name, &value).and_then(|known| Ok(known || auth.load(&name, &value)?));
                let loaded = loaded.and_then(|known| Ok(known || members.load(&name, &value)?));
                loaded.map_err(|what| damaged(format!("{}: {what}", name.escape_ascii())))?;
            }
        }

        auth.loaded();
        lessor.restore(leases);
        for (lease, key) in attached {
            // This is not fatal, because the key's value is intact. The invariant check reports it.
            if lessor.attach(lease, key).is_err() {
                tracing::warn!(lease, "a key is attached to a lease that does not exist");
            }
        }
        Ok(LoadedState { lessor, alarms, auth, members, cluster_version, position, installed })
    }
}

pub(crate) fn lease_name(id: i64) -> Vec<u8> {
    [META_LEASE, &id.to_be_bytes()].concat()
}
