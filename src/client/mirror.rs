//! Mirrors: local copies of key prefixes, which stay readable while the store is unreachable.
//!
//! ```text
//! store ── a listing, then one watch per prefix ──> follower ──> Replica ──> get, list, read; a proxy's reads and watches
//!                                                                   └──> saver ──> a file, loaded at the next start
//! ```
//!
//! *The store* is the cluster whose keys are mirrored, and the *follower* is the task that updates the mirror. Reads go to the mirror's
//! *source*, which is normally a *copy*: a `Replica` of the keys in memory. While the client uses a member in this process, reads go to
//! that member's own `Store` instead. When that member stops, its keys are copied, and reads switch to the copy: this is the [handover].
//!
//! The mirror is *confirmed* as of some time once it is known to contain every write that was acknowledged before that time. Its *public*
//! revision is the newest one that a proxy may [show to any caller](access), even one that has not logged in.
//!
//! # Invariants
//! - Every read returns the store's content at the revision that it reports. There is [one exception](idle): behind etcd's proxy, a read
//!   may miss a key that existed only briefly.
//! - The revision decreases only if the store's own revision has decreased, that is, after a restore from a backup. The copy on disk lags
//!   behind the mirror, so after a crash the next process may start at an earlier revision.
//! - Without a complete copy, reads fail.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::backend::ClientBackend;
use super::events::decode;
use super::local::LocalBackend;
use super::namespace::Namespace;
use super::requests::copied;
use super::runtime::Task;
use super::{Client, prefix_end};
use crate::error::{ApplyError, Error, ErrorKind, Outage, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::runtime::environment;
use crate::runtime::relay::Relay;
use crate::state::mvcc::range::{self, RangeScan};
use crate::state::mvcc::replica::Replica;
use crate::state::mvcc::{Pin, Store};
use crate::util::backoff::Backoff;
use crate::util::sync::{lock, read};
use crate::util::unix_time;

mod access;
mod file;
mod follower;
mod handover;
mod idle;
mod saver;
mod updates;
mod watcher;

use access::PublicAccess;
pub(crate) use saver::MirrorSaver;

/// The delays between progress requests while waiting for a revision. The requests are repeated because a server may drop one.
const PROGRESS_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(500));

/// A mirror that has not been confirmed for this long is reported as stale. The time is long enough for its watches to move to another
/// member.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// A local copy of the keys with some prefixes, kept up to date in the background. Created by [`Client::mirror`], or by a node with
/// `KV_MIRROR`. Clones share the copy, which is updated until the last clone is dropped.
///
/// Reads are synchronous, and need no server. Each read sees one revision of the store, and a later read never sees an earlier revision,
/// unless the store was restored from a backup.
#[derive(Clone)]
pub struct Mirror {
    shared: Arc<Shared>,
    pub(super) namespace: Option<Namespace>,
    follower: Arc<Mutex<Option<Task>>>,
}

/// The result of a read of a [`Mirror`], with its age.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MirrorRead<T> {
    /// The result.
    pub value: T,
    /// The revision of the store that was read.
    pub revision: i64,
    /// The read includes every write that was acknowledged before this time. While there is a quorum, the time advances every five seconds.
    /// `None` on a server that has not reached a quorum since it started.
    pub confirmed: Option<SystemTime>,
}

/// A view of a [`Mirror`] at one revision, for several consistent reads. See [`Mirror::read`].
pub struct MirrorView<'a> {
    pub(super) mirror: &'a Mirror,
    pin: Pin,
}

struct Shared {
    /// A plain client: it adds no namespace, and has no gate that would fail its calls at once while the store is unavailable.
    client: Client,
    /// The prefixes, sorted and including the namespace. No prefix starts with another one.
    prefixes: Vec<Bytes>,
    bytes_max: usize,
    created: Instant,
    source: RwLock<MirrorSource>,
    /// Counts the open [`MirrorView`]s: [`Mirror::read`] holds a clone of the `Arc` while its view is open. A member that stops
    /// [waits](handover) for them.
    views: Mutex<Arc<()>>,
    /// The highest revision that was read from a member. The next source has to reach this revision before reads switch to it. It is kept
    /// here because the member's store may be gone by then.
    member_revision: AtomicI64,
    /// How many times the keys were listed.
    fetches: AtomicU64,
    /// The time of the last confirmation, in microseconds since the Unix epoch; 0 if there was none.
    confirmed: AtomicU64,
    /// Signals a change of the source, its revision, the confirmation, or `error`.
    updated: watch::Sender<()>,
    /// The revision of the last change to the keys, sent once the change is readable.
    changes: watch::Sender<i64>,
    /// A copy of `changes` for the host program. If the host subscribed to `changes` itself, it could block the follower by keeping the
    /// channel's value borrowed.
    host_changes: Relay<i64>,
    /// Asks the follower to request progress notifications.
    refresh: Notify,
    /// The reason that the mirror is not being updated.
    error: Mutex<Option<Error>>,
    /// Whether the public revision needs access checks: a proxy serves the mirror, and the store may have users.
    checks_access: bool,
    /// Asks the follower for an [access] check, on behalf of a call that waits for its result.
    check_requested: Notify,
}

#[derive(Clone)]
enum MirrorSource {
    Loading,
    Copy(Arc<LocalCopy>),
    Member(LocalBackend),
    TooLarge,
}

/// The condition under which reads switch to another source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    /// Only if the new source has reached the revision of the current one.
    IfCaughtUp,
    /// Even if the mirror's revision falls, as after a restore.
    Forced,
}

/// The errors of the follower that end a wait for the mirror.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FailOn {
    AnyError,
    PermanentError,
}

/// A replica, and the signals for its watches.
struct LocalCopy {
    replica: Replica,
    access: PublicAccess,
    /// Cancelled when the replica stops receiving changes.
    retired: CancellationToken,
    /// Cancelled before `retired` if the replica's history is no longer the store's, as after a restore.
    invalidated: CancellationToken,
}

impl LocalCopy {
    /// `public` is the revision up to which any caller may read the copy.
    fn new(replica: Replica, public: i64) -> Arc<LocalCopy> {
        let access = PublicAccess::new(replica.store().revision(), public);
        Arc::new(LocalCopy { replica, access, retired: CancellationToken::new(), invalidated: CancellationToken::new() })
    }
}

/// # Mirrors
impl Client {
    /// Copies the keys with a prefix into memory, and keeps them up to date. An empty prefix means all keys. The limit is 1 GiB. The client
    /// of a member in this process reads that member's store instead of a copy.
    ///
    /// The new mirror is [confirmed](MirrorRead::confirmed), unless it reads a member that has no quorum.
    ///
    /// # Errors
    /// As [`Prefix::list`](super::Prefix::list); `MirrorTooLarge`.
    pub async fn mirror(&self, prefix: impl AsRef<[u8]>) -> Result<Mirror> {
        self.mirror_with([prefix], crate::config::MIRROR_BYTES_MAX).await
    }

    /// As [`mirror`](Self::mirror), for several prefixes at one revision, and with a limit in bytes. Each entry counts as the size of its
    /// value, twice the size of its key, and 160 bytes, all plus an eighth. Loading takes at most twice the limit plus 32 MB of memory.
    ///
    /// # Errors
    /// As [`mirror`](Self::mirror); `Config` without a prefix.
    pub async fn mirror_with(&self, prefixes: impl IntoIterator<Item = impl AsRef<[u8]>>, bytes_max: usize) -> Result<Mirror> {
        let checks_access = false;
        let mirror = Mirror::new(self, prefixes.into_iter().map(copied).collect(), bytes_max, checks_access)?;
        self.linearizable(async {
            mirror.start();
            // Wait until the mirror is readable, and its first confirmation has succeeded or failed. A failed confirmation is acceptable,
            // because a member without a quorum is readable but cannot be confirmed. So an error fails this wait only while the mirror is
            // unreadable.
            let has_tried = || mirror.shared.confirmed().is_some() || mirror.shared.error().is_some();
            mirror.until(|| mirror.revision().is_ok() && has_tried(), FailOn::AnyError).await
        })
        .await?;
        Ok(mirror)
    }
}

impl Mirror {
    /// Creates an empty mirror, which is not updated until it is [started](Self::start). Set `checks_access` if a proxy serves the mirror
    /// and the store may have users.
    pub(crate) fn new(client: &Client, prefixes: Vec<Bytes>, bytes_max: usize, checks_access: bool) -> Result<Mirror> {
        let namespace = client.namespace.clone();
        let mut prefixes: Vec<Bytes> =
            prefixes.into_iter().map(|prefix| namespace.as_ref().map_or(prefix.clone(), |namespace| namespace.prefixed(&prefix))).collect();

        // After sorting, a prefix precedes all longer ones that it covers.
        prefixes.sort();
        prefixes.dedup_by(|prefix, earlier| prefix.starts_with(earlier));
        if prefixes.is_empty() {
            return Err(Error::Config("a mirror needs a prefix; an empty prefix means all keys".into()));
        }

        let changes = watch::Sender::default();
        let shared = Shared {
            client: Client::of(client.backend.clone()),
            prefixes,
            bytes_max,
            created: Instant::now(),
            source: RwLock::new(MirrorSource::Loading),
            views: Mutex::default(),
            member_revision: AtomicI64::new(0),
            fetches: AtomicU64::new(0),
            confirmed: AtomicU64::new(0),
            updated: watch::Sender::default(),
            host_changes: Relay::new(changes.subscribe(), client.backend.runtime()),
            changes,
            refresh: Notify::new(),
            error: Mutex::default(),
            checks_access,
            check_requested: Notify::new(),
        };
        Ok(Mirror { shared: Arc::new(shared), namespace, follower: Arc::default() })
    }

    pub(crate) fn start(&self) {
        // Install an in-process member right away, so that the first read succeeds immediately.
        if let Some(member) = self.shared.own_member() {
            self.shared.install(MirrorSource::Member(member), Switch::IfCaughtUp);
        }
        lock(&self.follower).get_or_insert_with(|| self.shared.client.backend.spawn(follower::run(self.shared.clone())));
    }

    /// Gives a mirror that reads a member its first confirmation. `began` is the start of a linearizable read that this member has served.
    pub(crate) fn confirm_member(&self, began: SystemTime) {
        if self.shared.confirmed().is_none() && matches!(*read(&self.shared.source), MirrorSource::Member(_)) {
            self.shared.confirm(began);
        }
    }

    /// Reads a key.
    ///
    /// # Errors
    /// `NotMirrored` for a key outside the prefixes; `Unavailable` until the keys were fetched for the first time; `MirrorTooLarge`. A
    /// mirror that reads a member's store can also fail like a serializable read on that member.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<MirrorRead<Option<KeyValue>>> {
        let key = key.as_ref();
        let confirmed = self.shared.confirmed();

        // Try the fast path first: a hash table of the copy's newest pairs. It has only some of them, so after a miss the key is read from
        // the copy's store.
        if let MirrorSource::Copy(copy) = &*read(&self.shared.source)
            && let Some((kv, revision)) = copy.replica.get_quickly(self.prefixed(key).as_deref().unwrap_or(key))
        {
            return Ok(MirrorRead { value: Some(self.strip(kv)), revision, confirmed });
        }

        self.stamped(|store| {
            loop {
                let revision = store.revision();
                match self.get_at(store, key, revision) {
                    // The revision was compacted in the meantime; retry.
                    Err(Error::Apply(ApplyError::Compacted)) => {}
                    found => return Ok((found?, revision)),
                }
            }
        })
    }

    /// The keys with a prefix, sorted.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> Result<MirrorRead<Vec<KeyValue>>> {
        self.read(|view| view.list(prefix))
    }

    /// Performs several reads at one revision. Updates continue meanwhile, but old history is not freed until `reads` returns.
    ///
    /// # Errors
    /// As [`get`](Self::get); the error of `reads`.
    pub fn read<T>(&self, reads: impl FnOnce(&MirrorView<'_>) -> Result<T>) -> Result<MirrorRead<T>> {
        // Count as an open view, so that a member which stops meanwhile keeps its files open for these reads.
        let _view = lock(&self.shared.views).clone();
        self.pin(0)?.try_map(|pin| reads(&MirrorView { mirror: self, pin }))
    }

    /// The revision that a read would see now.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn revision(&self) -> Result<i64> {
        Ok(self.stamped(|store| Ok(((), store.revision())))?.revision)
    }

    /// Waits until reads see at least this revision, for example the revision of the caller's own write. If `revision` is 0, waits until
    /// reads succeed. There is no timeout.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// `MirrorTooLarge`; `PermissionDenied` if a missing permission prevents updates; `Stopped` if the client has stopped.
    pub async fn wait_for(&self, revision: i64) -> Result<()> {
        tokio::task::coop::consume_budget().await;
        self.until(|| self.revision().is_ok_and(|current| current >= revision), FailOn::PermanentError).await
    }

    /// Subscribes to the revision of the last change to the mirrored keys. The receiver is notified once a change is readable; changes in
    /// quick succession may be coalesced. [`watch`](Self::watch) reports the changes themselves.
    pub fn changes(&self) -> watch::Receiver<i64> {
        self.shared.host_changes.subscribe()
    }

    /// Waits for a condition, which is checked after each update of the mirror. Until it holds, the errors in `fail_on` end the wait.
    async fn until(&self, is_done: impl Fn() -> bool, fail_on: FailOn) -> Result<()> {
        if is_done() {
            return Ok(());
        }

        let shared = &self.shared;
        let mut updated = self.shared.updated.subscribe();
        let done = async {
            while !is_done() {
                // A listing that failed because of a compaction is retried.
                let error = shared.error().filter(|err| err.kind() != ErrorKind::Compacted);
                if let Some(err) = error.filter(|err| fail_on == FailOn::AnyError || !err.is_transient()) {
                    return Err(err);
                }
                let _ = updated.changed().await;
            }
            Ok(())
        };

        // Request progress notifications, because a revision that changed only other keys produces no event.
        let refresh = async {
            let mut backoff = PROGRESS_BACKOFF;
            loop {
                shared.refresh.notify_one();
                shared.client.sleep(backoff.next_delay()).await?;
            }
        };

        tokio::select! {
            biased;
            done = done => done,
            stopped = refresh => stopped,
        }
    }

    /// Runs a short read on the current source, and adds the confirmation time to its result. `read_store` returns the value and the
    /// revision that it was read at.
    fn stamped<T>(&self, read_store: impl FnOnce(&Arc<Store>) -> Result<(T, i64)>) -> Result<MirrorRead<T>> {
        let shared = &*self.shared;
        // Load this before reading, because a later confirmation may refer to a later revision than the one that is read.
        let confirmed = shared.confirmed();
        let (value, revision) = match &*read(&shared.source) {
            MirrorSource::Copy(copy) => read_store(copy.replica.store())?,
            MirrorSource::Member(local) => {
                let (value, revision) = shared
                    .readable_store(local)
                    .and_then(|store| read_store(&store))
                    .map_err(|err| shared.client.backend.member_error(err))?;
                shared.member_revision.fetch_max(revision, Ordering::Relaxed);
                (value, revision)
            }
            MirrorSource::TooLarge => return Err(Error::MirrorTooLarge { limit: shared.bytes_max }),
            MirrorSource::Loading => {
                let cause = shared.error().map_or_else(String::new, |err| format!(": {err}"));
                return Err(Error::Unavailable(format!("the mirror has not fetched its keys yet{cause}").into()));
            }
        };
        Ok(MirrorRead { value, revision, confirmed })
    }

    /// Pins a revision, which keeps its history readable; 0 means the newest. The read's `revision` is always the newest one, as in the
    /// header of a response.
    fn pin(&self, revision: i64) -> Result<MirrorRead<Pin>> {
        self.stamped(|store| {
            let pin = store.pin(revision)?;
            let newest = if revision > 0 { store.revision() } else { pin.at() };
            Ok((pin, newest))
        })
    }

    fn get_at(&self, store: &Store, key: &[u8], revision: i64) -> Result<Option<KeyValue>> {
        let prefixed = self.prefixed(key);
        let whole = prefixed.as_deref().unwrap_or(key);
        if !self.shared.covers(whole, &[]) {
            return Err(not_mirrored(key));
        }
        store.get(whole, revision)?.map(|kv| Ok(self.strip(decode(&kv)?))).transpose()
    }

    /// Returns the key prefixed with the namespace, or `None` if there is no namespace.
    fn prefixed(&self, key: &[u8]) -> Option<Bytes> {
        self.namespace.as_ref().map(|namespace| namespace.prefixed(key))
    }

    fn strip(&self, kv: KeyValue) -> KeyValue {
        let Some(namespace) = &self.namespace else { return kv };
        KeyValue { key: namespace.strip(&kv.key), ..kv }
    }

    /// Whether the mirror has all keys of a range. The bounds must include the namespace.
    pub(super) fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.shared.covers(key, range_end)
    }

    /// Serves a serializable Range, whose keys must already be prefixed with the namespace. Returns `None` if the request has to go to the
    /// store. That includes every error, because the store may still be able to serve the request.
    pub(super) async fn answer(&self, request: &RangeRequest) -> Option<RangeResponse> {
        if !self.can_answer(request) {
            return None;
        }
        let MirrorRead { value: pin, revision, .. } = self.pin(request.revision).ok()?;
        self.answer_at(pin, revision, request).await
    }

    fn can_answer(&self, request: &RangeRequest) -> bool {
        self.covers(&request.key, &request.range_end) && range::check(request).is_ok()
    }

    /// `revision` is the revision for the response header.
    async fn answer_at(&self, pin: Pin, revision: i64, request: &RangeRequest) -> Option<RangeResponse> {
        // One key is quick to read, but a range may take long enough to stall the runtime.
        let response = if request.range_end.is_empty() {
            scan(&pin, request).ok()?
        } else {
            let request = request.clone();
            environment::spawn_blocking(self.shared.client.backend.runtime(), move || scan(&pin, &request)).await.ok()?.ok()?
        };
        Some(RangeResponse { header: self.shared.client.header(revision), ..response })
    }

    /// The error that prevents updates of the mirror, if it requires operator action. `Compacted` does not, because the follower lists the
    /// keys again.
    pub(crate) fn failure(&self) -> Option<Error> {
        self.shared.error().filter(|err| is_lasting(err) && err.kind() != ErrorKind::Compacted)
    }

    /// The time since the last confirmation or, without one, since the mirror was created.
    pub(crate) fn age(&self) -> Duration {
        self.shared.confirmed().map_or_else(|| self.shared.created.elapsed(), age_of)
    }

    /// A warning if the mirror has not been confirmed for `STALE_AFTER`. A new mirror first gets that much time to load.
    pub(crate) fn staleness(&self) -> Option<String> {
        let age = self.age();
        let cause = self.shared.error().map_or_else(String::new, |err| format!(": {err}"));
        // A confirmation that was loaded from disk may be older than the mirror itself.
        let is_stale = age.min(self.shared.created.elapsed()) > STALE_AFTER;
        is_stale.then(|| format!("the mirror has not been confirmed to be current for {}s{cause}", age.as_secs()))
    }

    /// The state of the mirror, for the health page.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        let source = read(&self.shared.source).clone();
        let (kind, bytes) = match &source {
            MirrorSource::Copy(copy) => ("copy", copy.replica.bytes()),
            MirrorSource::Member(_) => ("server", 0),
            MirrorSource::Loading | MirrorSource::TooLarge => ("none", 0),
        };
        serde_json::json!({
            "source": kind,
            "revision": self.revision().ok(),
            "servedRevision": self.shared.copy().map(|copy| copy.public_revision(&self.shared)).filter(|public| *public > 0),
            "confirmedAt": self.shared.confirmed().map(crate::telemetry::status::unix_ms),
            "fetches": self.shared.fetches.load(Ordering::Relaxed),
            "bytes": bytes,
            "maxBytes": self.shared.bytes_max,
            "error": self.shared.error().map(|err| err.to_string()),
        })
    }
}

impl MirrorView<'_> {
    /// As [`Mirror::get`].
    ///
    /// # Errors
    /// `NotMirrored`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let key = key.as_ref();
        match self.mirror.get_at(self.pin.store(), key, self.pin.at()) {
            // The store was compacted past the pinned revision. The pin keeps that history, but only a scan through the pin can read it.
            Err(err) if err.kind() == ErrorKind::Compacted => Ok(self.range(RangeRequest::key(key))?.pop()),
            found => found,
        }
    }

    /// As [`Mirror::list`].
    ///
    /// # Errors
    /// `NotMirrored`.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>> {
        self.range(RangeRequest::prefix(prefix))
    }

    /// Reads a range with its limit, order and filters. The request's revision is ignored.
    ///
    /// # Errors
    /// `NotMirrored` unless the range lies within one prefix; etcd's errors for an invalid request.
    pub fn range(&self, request: RangeRequest) -> Result<Vec<KeyValue>> {
        range::check(&request)?;
        let key = request.key.clone();
        let request = match &self.mirror.namespace {
            Some(namespace) => namespace.range(request)?,
            None => request,
        };
        if !self.mirror.covers(&request.key, &request.range_end) {
            // The request for the empty prefix starts at the key `\0`. Leave that byte out of the message.
            return Err(not_mirrored(key.strip_suffix(&[0]).unwrap_or(&key)));
        }
        scan(&self.pin, &request)?.kvs.iter().map(|kv| Ok(self.mirror.strip(decode(kv)?))).collect()
    }
}

/// Runs a Range at the pinned revision, with all its values in memory. The response has no header.
fn scan(pin: &Pin, request: &RangeRequest) -> Result<RangeResponse> {
    let result = RangeScan::new(request, pin.at(), usize::MAX).run(pin)?;
    let kvs = result.hits.into_iter().map(|hit| hit.fetch(Some(pin), request.keys_only)).collect::<Result<_>>()?;
    Ok(RangeResponse { header: None, kvs, more: result.more, count: result.count })
}

/// Whether the store would return the error again for the same request. `Stopped` is not transient either, but does not count.
fn is_lasting(err: &Error) -> bool {
    !err.is_transient() && !matches!(err, Error::Stopped)
}

/// The age of a confirmation. If the clock was set back, the confirmation lies in the future, and that distance counts as its age.
fn age_of(confirmed: SystemTime) -> Duration {
    confirmed.elapsed().unwrap_or_else(|ahead| ahead.duration())
}

fn not_mirrored(key: &[u8]) -> Error {
    Error::NotMirrored(String::from_utf8_lossy(key).into_owned())
}

impl Shared {
    /// The member in this process, if the mirror should read it. Also registers the mirror with that member, for the [handover] when the
    /// member stops.
    fn own_member(self: &Arc<Self>) -> Option<LocalBackend> {
        self.client.own_member().inspect(|member| member.add_reader(Arc::<Shared>::downgrade(self)))
    }

    /// The store of a member. Fails if the member is quarantined (its state is known to be corrupt), if it is halted (its state is unusable
    /// until it is replaced), or if the client has stopped.
    fn readable_store(&self, local: &LocalBackend) -> Result<Arc<Store>> {
        let local = local.upgrade()?;
        let member = local.member();
        if member.is_quarantined() {
            return Err(ApplyError::Corrupt.into());
        }
        if member.machine.is_halted() {
            return Err(Error::Unavailable(Outage::Behind));
        }
        match &self.client.backend {
            // The client of an embedded node fails only once the whole node stops. If just its member has stopped, that member stays
            // readable until the handover.
            ClientBackend::Routed(router) => router.timers.check()?,
            _ => local.check_running()?,
        }
        Ok(member.store())
    }

    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        // Whether the range ends within the prefix. As in etcd, an end of `\0` means no end: a prefix without an end covers any range that
        // starts in it, and no other prefix covers a range without an end. An empty `range_end` means a single key.
        let reaches_end = |prefix: &Bytes| match (range_end, &prefix_end(prefix)[..]) {
            (_, [0]) => true,
            ([0], _) => false,
            (end, limit) => end <= limit,
        };
        self.prefixes.iter().any(|prefix| key.starts_with(prefix) && (range_end.is_empty() || reaches_end(prefix)))
    }

    fn confirmed(&self) -> Option<SystemTime> {
        Some(self.confirmed.load(Ordering::Acquire)).filter(|micros| *micros > 0).map(|micros| UNIX_EPOCH + Duration::from_micros(micros))
    }

    fn confirm(&self, at: SystemTime) {
        self.confirmed.store(unix_time::since_epoch(at).as_micros() as u64, Ordering::Release);
        self.updated.send_replace(());
    }

    fn error(&self) -> Option<Error> {
        lock(&self.error).clone()
    }

    fn set_error(&self, error: Option<Error>) {
        let before = std::mem::replace(&mut *lock(&self.error), error.clone());
        // Log a permanent error when it first occurs, and not at every retry.
        if let Some(err) = error
            && !err.is_transient()
            && before.is_none_or(|before| before.kind() != err.kind())
        {
            tracing::warn!(error = %err, "failed to update the mirror");
        }
        self.updated.send_replace(());
    }
}

impl<T> MirrorRead<T> {
    /// Returns the read if it includes every write that was acknowledged more than `max_age` ago. A healthy mirror is up to five seconds
    /// and a round trip old, so choose ten seconds or more.
    ///
    /// # Errors
    /// `MirrorStale`.
    pub fn no_older_than(self, max_age: Duration) -> Result<Self> {
        match self.confirmed.map(age_of) {
            Some(age) if age <= max_age => Ok(self),
            age => Err(Error::MirrorStale { age }),
        }
    }

    pub(super) fn try_map<U>(self, convert: impl FnOnce(T) -> Result<U>) -> Result<MirrorRead<U>> {
        Ok(MirrorRead { value: convert(self.value)?, revision: self.revision, confirmed: self.confirmed })
    }
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mirror").field("prefixes", &self.shared.prefixes).field("revision", &self.revision().ok()).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for MirrorView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MirrorView").field("revision", &self.pin.at()).finish_non_exhaustive()
    }
}
