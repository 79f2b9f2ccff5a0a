//! The client: the same typed calls for a member in this process and for a remote cluster.
//!
//! | client | created by | its calls |
//! |---|---|---|
//! | in process | [`Server::client`](crate::Server::client) | are function calls: no socket, no encoding, and they work on any executor |
//! | remote | [`Client::remote`] | go to the members of a quorate or etcd cluster over gRPC, with failover; with TLS for `https` endpoints, and authentication if the cluster has users |
//!
//! Requests and responses are etcd's messages; [`Client::key`] and [`Client::prefix`] have shorthands for the common ones. Errors have
//! the same [kinds](crate::ErrorKind) everywhere. A client is cheap to clone. An in-process client may outlive its server; its calls then
//! fail with [`Error::Stopped`], and neither it nor its watchers, mirrors and backups keep any of the member's files or caches.
//!
//! # Cancellation
//! A future or stream that is dropped, or kept without being polled, delays no other call. The exceptions are by design: a wait for a lock
//! or an election keeps its place in the queue, and a [`Backup`] holds back compaction. Every `next` is cancel-safe, keeps its progress,
//! and pauses after an error, so it can be a branch of `select!` in a loop.
//!
//! # Higher-level calls
//! `docs/client.md` has a recipe for each.
//! - [`Client::key`] and [`Client::prefix`]: the common calls, for borrowed keys. The request messages have builders.
//! - [`Client::list`] and [`Client::pages`]: many keys, all at the same revision.
//! - [`Client::list_then_watch`]: all keys with a prefix, and then all changes. The keys are listed again if history was compacted.
//! - [`Client::mirror`]: a local copy of a prefix, for synchronous reads that need no server, and a stream of its [`Changes`].
//! - [`Client::create`], [`Client::compare_and_swap`], [`Client::compare_and_delete`].
//! - [`Client::update`] and [`Client::transact`]: changes that are retried on conflict, and applied exactly once.
//! - `Client::records`, with the feature `serde`: typed values.
//! - [`Client::session`]: a lease that is renewed, and a notification before it can expire. Sessions provide [locks](Session::lock) and
//!   [elections](Session::election) that are compatible with those of etcdctl.
//! - [`Client::register`] and [`Client::candidacy`]: a key or a candidate that is recreated after its session is lost.
//! - [`Client::namespaced`]: the keys with a prefix as if they were the whole key space.
//! - [`Client::member_add`], [`Client::move_leader`], [`Client::user_add`], [`Client::role_add`] and others: administration.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! # let mut config = quorate::Config::default();
//! # config.data_dir = Some(dir.path().into());
//! # config.listen_client_urls = vec!["http://127.0.0.1:0".parse()?];
//! # config.listen_peer_urls.clear();
//! # let server = quorate::Server::start(config).await?;
//! # let endpoints = server.client_addrs()[0].to_string();
//! use quorate::Client;
//! let here = server.client();
//! let there = Client::remote(endpoints, Default::default())?; // such as "10.0.0.1:2379,10.0.0.2:2379"
//! here.key("volumes/a").put("3 replicas").await?;
//! assert_eq!(there.key("volumes/a").get().await?, here.key("volumes/a").get().await?);
//!
//! let session = there.session(10).await?;
//! let lock = session.lock("maintenance").await?;
//! assert!(lock.revision() > 2); // a fencing token: every later holder has a higher revision
//! lock.unlock().await?;
//! session.close().await?;
//! # server.shutdown().await?;
//! # Ok(())
//! # })
//! # }
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::api::{Api, Credentials};
use crate::config::Url;
use crate::error::{ApplyError, Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    HashKvRequest, HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, Member, PutRequest,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, StatusResponse, TxnRequest, TxnResponse, WatchCreateRequest,
    alarm_request::AlarmAction,
};
use crate::runtime::executor::Executor;
use crate::util::backoff::Backoff;

mod admin;
mod backend;
mod backup;
mod changes;
mod compat;
mod election;
mod epoch;
mod events;
mod forward;
mod gate;
mod in_flight;
mod in_process;
mod kept;
mod key_locks;
mod keys;
mod list;
mod local;
mod lock;
mod mirror;
mod namespace;
mod queue;
#[cfg(feature = "serde")]
mod records;
mod remote;
mod requests;
mod resume;
mod runtime;
mod session;
mod streamed;
mod swap;
mod tenure;
mod transaction;
mod watch;

use backend::{ClientBackend, Target};
use events::decode;
use in_process::{Identity, RemoteCaller};
use local::LocalBackend;
use namespace::Namespace;
use resume::{Cursor, SeenHistory};

pub use crate::config::TlsFiles;
pub(crate) use backend::router::Router;
pub use backup::Backup;
pub use changes::{Change, Changes};
pub use election::{Election, Leadership, Observer};
pub(crate) use epoch::Epochs;
pub use events::{EventKind, WatchEvent, WatchMessage};
pub(crate) use gate::Gate;
pub use keys::{Key, Prefix};
pub use list::{ListUpdate, ListWatch, Listing, Pages};
pub(crate) use local::Anchor;
pub use lock::Lock;
pub(crate) use mirror::MirrorSaver;
pub use mirror::{Mirror, MirrorRead, MirrorView};
pub(crate) use queue::QueueCalls;
#[cfg(feature = "serde")]
pub use records::{Record, Records};
pub(crate) use remote::{Destination, read_within, write_within};
pub use remote::{Endpoints, RemoteOptions, Secret};
pub(crate) use runtime::RuntimeShutdown;
pub use session::Session;
pub use swap::Swap;
pub use tenure::{Candidacy, Registration, Tenure};
pub use transaction::{Committed, Transaction};
pub use watch::Watcher;

/// The prefix of every error message from a [`Gate`]. A remote client recognizes it in the errors of a proxy.
pub(crate) const READ_ONLY: &str = "the store is read-only";

/// The delays between attempts to reach the store. They are used with jitter, so that clients do not all retry at once.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// A client of the key-value store, either in process or remote. See the [module docs](self).
#[derive(Clone)]
pub struct Client {
    backend: ClientBackend,
    namespace: Option<Namespace>,
    gate: Option<Arc<Gate>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut f = f.debug_struct("Client");
        match self.backend.target() {
            Target::InProcess(local) => f.field("member", &local.upgrade().ok().map(|local| local.member().identity.clone())),
            Target::Remote(remote) => f.field("endpoint", &remote.endpoint()),
        };
        f.finish_non_exhaustive()
    }
}

/// Returns the `range_end` of a request for all keys with this prefix. If the prefix is empty or consists only of 0xff bytes, the result is
/// `"\0"`, which means the end of the key space.
///
/// ```
/// use quorate::client::prefix_end;
/// assert_eq!(prefix_end(b"volumes/"), "volumes0");
/// assert_eq!(prefix_end(b"\xff\xff"), "\0");
/// ```
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = BytesMut::from(prefix);
    while let Some(last) = end.last_mut() {
        if *last < u8::MAX {
            *last += 1;
            return end.freeze();
        }
        end.truncate(end.len() - 1);
    }
    Bytes::from_static(&[0])
}

/// The revision in the header of a response.
fn revision_of(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// The start key of a watch or a prefix. An empty key becomes the smallest possible key.
fn first_key(key: &Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(&[0]) } else { key.clone() }
}

/// Returns the smallest key that sorts after `key`.
fn key_after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// The `key` and `range_end` of a request for all keys with this prefix.
fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    (first_key(&prefix), prefix_end(&prefix))
}

impl Client {
    fn of(backend: ClientBackend) -> Self {
        Client { backend, namespace: None, gate: None }
    }

    /// The client of the program that runs a member.
    pub(crate) fn of_host(anchor: &Anchor) -> Self {
        Client::of(ClientBackend::InProcess(anchor.backend()))
    }

    /// An in-process client with the permissions that the member grants to these credentials. It keeps the member alive.
    pub(crate) fn local_for(credentials: Credentials, api: Api) -> Self {
        let identity = Identity::Client(Arc::new(RemoteCaller::new(credentials, &api.member)));
        Client::of(ClientBackend::InProcess(LocalBackend::owning(api, identity)))
    }

    /// An in-process client with the host's permissions. It keeps the member alive.
    #[cfg(feature = "simulation")]
    pub(crate) fn local(api: Api) -> Self {
        Client::of(ClientBackend::InProcess(LocalBackend::owning(api, Identity::Host)))
    }

    /// Returns a copy of an in-process client with the host's permissions; a remote client is returned unchanged. Used to clean up after a
    /// caller whose credentials have since expired.
    fn as_host(&self) -> Client {
        let ClientBackend::InProcess(member) = &self.backend else { return self.clone() };
        Client { backend: ClientBackend::InProcess(member.acting_as(Identity::Host)), ..self.clone() }
    }

    /// Returns an in-process client that acts as the given user. Once authentication is enabled, each call is checked against that user's
    /// permissions; the host's own client is unrestricted. The user need not exist yet, and no password is required.
    ///
    /// # Errors
    /// `Config` for a remote client, which logs in with [`RemoteOptions`], and for an empty name.
    pub fn as_user(&self, name: &str) -> Result<Client> {
        match self.backend.nearest() {
            Target::InProcess(member) if !name.is_empty() => {
                let member = member.acting_as(Identity::User(name.into()));
                Ok(Client { backend: ClientBackend::InProcess(member), ..self.clone() })
            }
            Target::InProcess(_) => Err(Error::Config("the user name is empty".into())),
            Target::Remote(_) => Err(Error::Config(format!("a remote client cannot switch to user {name:?}; use RemoteOptions"))),
        }
    }

    /// Creates a client of a remote quorate or etcd cluster. The first call connects to the first endpoint that accepts a connection, which
    /// is then used until it fails.
    ///
    /// The current tokio runtime runs the client's connections and timers. The client's calls work on any executor while that runtime is
    /// running, and fail with [`Error::Stopped`] once it has shut down.
    ///
    /// Outside tokio the client starts a thread, which ends with its last clone.
    ///
    /// # Errors
    /// `Config` for an invalid endpoint, option or TLS file, and for an `https` endpoint without TLS files; `Io` if the thread cannot be
    /// started. Unreachable endpoints are reported only by later calls.
    pub fn remote(endpoints: impl Into<Endpoints>, options: RemoteOptions) -> Result<Client> {
        Self::remote_on(Executor::current()?, endpoints.into(), options)
    }

    /// As [`remote`](Self::remote), on the given runtime.
    pub(crate) fn remote_on(executor: Executor, endpoints: Endpoints, mut options: RemoteOptions) -> Result<Client> {
        options.tls.resolve_paths();
        let (shutdown, sentinel) = RuntimeShutdown::with_sentinel();
        let client = {
            let _entered = executor.handle.enter();
            Self::remote_with_shutdown(endpoints, options, shutdown)?
        };

        let keep_runtime = async move {
            sentinel.await;
            drop(executor);
        };
        client.backend.spawn(keep_runtime).detach();
        Ok(client)
    }

    /// As [`remote`](Self::remote), for a runtime that announces its shutdown. After the announcement, calls fail with [`Error::Stopped`],
    /// as in-process calls do.
    pub(crate) fn remote_with_shutdown(
        endpoints: impl Into<Endpoints>,
        options: RemoteOptions,
        shutdown: RuntimeShutdown,
    ) -> Result<Client> {
        let remote = remote::RemoteBackend::new(endpoints.into(), options, shutdown)?;
        Ok(Client::of(ClientBackend::Remote(remote)))
    }

    /// Connects to one member and logs in, for probing it. The returned client does not retry.
    ///
    /// # Errors
    /// `Unavailable` if the member cannot be reached; the cluster's error if it rejects the user.
    pub(crate) async fn pinned(&self, destination: Destination) -> Result<Client> {
        Ok(Client::of(ClientBackend::Remote(self.remote_backend()?.pinned(destination).await?)))
    }

    /// Whether a remote call can be sent without connecting or logging in first.
    pub(crate) fn is_ready(&self) -> bool {
        self.remote_backend().is_ok_and(|remote| remote.is_ready())
    }

    /// Makes a remote client check its token before the next call, because a call has had no response.
    pub(crate) fn doubt_token(&self) {
        if let Ok(remote) = self.remote_backend() {
            remote.doubt_token();
        }
    }

    /// Returns this client with a gate that can reject its writes and linearizable reads. Lease renewals and revocations bypass the gate.
    pub(crate) fn gated(self, gate: Arc<Gate>) -> Client {
        Client { gate: Some(gate), ..self }
    }

    /// Sleeps on the timers of the client's runtime, whichever executor polls the future.
    pub(crate) async fn sleep(&self, duration: Duration) -> Result<()> {
        self.backend.sleep(duration).await
    }

    async fn check_writable(&self) -> Result<()> {
        match &self.gate {
            Some(gate) => gate.check_write().await,
            None => Ok(()),
        }
    }

    /// Runs a read that needs a quorum.
    async fn linearizable<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        // Pin the read first, so that this future stores only one copy of it.
        let read = std::pin::pin!(read);
        match &self.gate {
            Some(gate) => gate.read(read).await,
            None => read.await,
        }
    }

    /// Returns a client that sees only the keys under a prefix, with the prefix removed. This applies to keys, ranges, watches,
    /// transactions, locks and elections, as in etcd's namespace package. Other clients see the full keys.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut config = quorate::Config::default();
    /// # config.data_dir = Some(dir.path().into());
    /// # config.listen_client_urls.clear();
    /// # config.listen_peer_urls.clear();
    /// # let server = quorate::Server::start(config).await?;
    /// # let client = server.client();
    /// let tenant = client.namespaced("tenants/a/");
    /// tenant.key("volume").put("1").await?;
    /// assert_eq!(tenant.prefix("").list().await?.kvs[0].key, "volume");
    /// assert_eq!(client.prefix("").list().await?.kvs[0].key, "tenants/a/volume");
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub fn namespaced(&self, prefix: impl Into<Bytes>) -> Client {
        Client {
            backend: self.backend.clone(),
            namespace: Namespace::within(self.namespace.as_ref(), prefix.into()),
            gate: self.gate.clone(),
        }
    }

    /// Returns the endpoint of the current connection, or `None` if the client is in process or is not connected.
    pub fn endpoint(&self) -> Option<Url> {
        match self.backend.target() {
            Target::InProcess(_) => None,
            Target::Remote(remote) => remote.endpoint(),
        }
    }

    // ---- Keys

    /// Puts a key. For borrowed data, use [`key`](Self::key).
    ///
    /// # Errors
    /// etcd's errors as [`Error::Apply`]. After an error of the kind [`OutcomeUnknown`](crate::ErrorKind::OutcomeUnknown) the key may have
    /// been written, or may be written later. It may also have been written after `NoSpace` from etcd, which applies the write that exceeds
    /// its quota. After any other error the key was not written, and will not be. A remote client retries a write only if it certainly was
    /// not executed.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<PutResponse> {
        self.put_with(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }).await
    }

    /// As [`put`](Self::put), with all options of a request.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn put_with(&self, request: PutRequest) -> Result<PutResponse> {
        self.check_writable().await?;
        let Some(namespace) = &self.namespace else { return self.backend.put(request).await };
        namespace.strip_put(self.backend.put(namespace.put(request)?).await?)
    }

    /// Reads a key; `None` if it does not exist. The read is linearizable: it sees every write that was acknowledged before.
    /// For a borrowed key, use [`key`](Self::key).
    ///
    /// # Errors
    /// etcd's errors as [`Error::Apply`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>> {
        let response = self.range(RangeRequest { key: key.into(), ..RangeRequest::default() }).await?;
        response.kvs.first().map(decode).transpose()
    }

    /// Reads keys. The response contains [`EncodedKv`](crate::proto::EncodedKv)s; `decode` them.
    ///
    /// A `serializable` read returns the data of one member, even without a leader. After a failover, the data may be older than the result
    /// of an earlier read. A node's client serves such a read from the node's mirror if the mirror has the keys, and either there is no
    /// quorum or no server responds within 0.5 s.
    ///
    /// # Errors
    /// etcd's errors as [`Error::Apply`].
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse> {
        self.range_within(request, usize::MAX).await
    }

    /// As [`range`](Self::range). A remote response of more than `bytes_max` is not transferred, and fails with `ResponseTooLarge`.
    async fn range_within(&self, request: RangeRequest, bytes_max: usize) -> Result<RangeResponse> {
        let request = match &self.namespace {
            Some(namespace) => namespace.range(request)?,
            None => request,
        };
        let response = match &self.gate {
            Some(gate) => Box::pin(self.gated_range(gate, request, bytes_max)).await?,
            None => self.backend.range(request, bytes_max).await?,
        };
        let Some(namespace) = &self.namespace else { return Ok(response) };
        namespace.strip_range(response)
    }

    async fn gated_range(&self, gate: &Gate, request: RangeRequest, bytes_max: usize) -> Result<RangeResponse> {
        if !request.serializable {
            return gate.read(self.backend.range(request, bytes_max)).await;
        }
        // Only the node's own client, which is the routed one, may read the mirror. Other callers have their own permissions.
        let (Some(mirror), ClientBackend::Routed(_)) = (gate.mirror(), &self.backend) else {
            return self.backend.range(request, bytes_max).await;
        };

        // The servers get a head start, unless they are known to be unavailable.
        let mirrored = async {
            if !gate.refuses_reads() {
                self.sleep(gate::MIRROR_DELAY).await.ok()?;
            }
            mirror.answer(&request).await
        };
        tokio::select! {
            biased;
            Some(response) = mirrored => Ok(response),
            response = self.backend.range(request.clone(), bytes_max) => response,
        }
    }

    /// Deletes a key, and returns whether it existed. For a borrowed key, use [`key`](Self::key).
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool> {
        let response = self.delete_with(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() }).await?;
        Ok(response.deleted > 0)
    }

    /// Deletes keys.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete_with(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        self.check_writable().await?;
        let Some(namespace) = &self.namespace else { return self.backend.delete_range(request).await };
        namespace.strip_delete(self.backend.delete_range(namespace.delete(request)?).await?)
    }

    /// Executes one of two lists of operations, depending on comparisons, as one atomic transaction.
    ///
    /// # Errors
    /// As [`put`](Self::put): if the outcome is unknown, either all or none of the operations were executed. That includes `NoSpace`
    /// from etcd. After any other error, no operation was executed.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        // A transaction that only reads may succeed on a read-only store.
        let is_read_only = crate::state::mvcc::txn::is_read_only(&request);
        if !is_read_only {
            self.check_writable().await?;
        }

        let request = match &self.namespace {
            Some(namespace) => namespace.txn(request)?,
            None => request,
        };
        let response = match &self.gate {
            Some(gate) if is_read_only && !crate::state::mvcc::txn::is_serializable(&request) => {
                Box::pin(gate.read(self.backend.txn(request))).await?
            }
            _ => self.backend.txn(request).await?,
        };
        let Some(namespace) = &self.namespace else { return Ok(response) };
        namespace.strip_txn(response)
    }

    /// Removes the history before a revision, that is, every version of a key that had been superseded by that revision.
    ///
    /// # Errors
    /// As [`put`](Self::put); `Compacted` for a revision that was compacted before, `FutureRevision` for one that does not exist yet.
    pub async fn compact(&self, revision: i64) -> Result<CompactionResponse> {
        self.compact_with(CompactionRequest { revision, physical: false }).await
    }

    /// As [`compact`](Self::compact), with all options of a request. If `physical` is set, the call returns only when the history is
    /// removed from the storage.
    ///
    /// # Errors
    /// As [`compact`](Self::compact). With `physical`, also `Timeout` if a long read still uses the history; the history is then removed
    /// when that read ends.
    pub async fn compact_with(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        self.check_writable().await?;
        self.backend.compact(request).await
    }

    /// Watches keys starting at `start_revision`. If that is 0, the watch starts now; for a remote client it starts [a little
    /// later](Watcher::started). The request's `watch_id` and `fragment` are ignored.
    ///
    /// # Errors
    /// None at present. [`Watcher::next`] reports an invalid request.
    pub fn watch(&self, request: WatchCreateRequest) -> Result<Watcher> {
        Ok(self.watch_after(request, SeenHistory::default()))
    }

    /// Watches the changes after a read at `revision`, which has found the request's single key, with its value, or none of its keys. A
    /// remote watch detects a restore since that read.
    fn watch_after_read(&self, request: WatchCreateRequest, revision: i64, found: Option<&KeyValue>) -> Watcher {
        let request = self.namespaced_watch(request.with_start_revision(revision + 1));
        let seen = SeenHistory::of_read(&request, revision, found);
        Watcher::new(self.backend.clone(), self.namespace.clone(), Cursor::new(request, seen))
    }

    /// As [`watch`](Self::watch), for a caller that has seen some of the store's history.
    fn watch_after(&self, request: WatchCreateRequest, seen: SeenHistory) -> Watcher {
        Watcher::new(self.backend.clone(), self.namespace.clone(), Cursor::new(self.namespaced_watch(request), seen))
    }

    /// The request with its keys as the store has them.
    fn namespaced_watch(&self, request: WatchCreateRequest) -> WatchCreateRequest {
        match &self.namespace {
            Some(namespace) => namespace.watch(request),
            None => request,
        }
    }

    // ---- Leases

    /// Grants a lease of `ttl` seconds. If `id` is 0, the server chooses the ID.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn lease_grant(&self, id: i64, ttl: i64) -> Result<LeaseGrantResponse> {
        self.check_writable().await?;
        self.backend.lease_grant(LeaseGrantRequest { id, ttl }).await
    }

    /// Revokes a lease, which deletes its keys.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse> {
        self.backend.lease_revoke(LeaseRevokeRequest { id }).await
    }

    /// Renews a lease, and returns its TTL in seconds. A [`Session`] does this automatically.
    ///
    /// # Errors
    /// [`ApplyError::LeaseNotFound`] if the lease does not exist.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<i64> {
        match self.backend.lease_renew(id).await?.ttl {
            ..=0 => Err(ApplyError::LeaseNotFound.into()),
            ttl => Ok(ttl),
        }
    }

    /// Returns the granted and the remaining TTL of a lease in seconds, and its keys; `None` if the lease does not exist.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn lease_time_to_live(&self, id: i64) -> Result<Option<LeaseTime>> {
        let found = self.linearizable(self.backend.lease_time_to_live(id)).await?;
        Ok(match &self.namespace {
            Some(namespace) => found.map(|lease| namespace.strip_lease(lease)),
            None => found,
        })
    }

    /// The IDs of all leases, sorted by expiry.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn leases(&self) -> Result<Vec<i64>> {
        self.linearizable(self.backend.leases()).await
    }

    // ---- Members

    /// Reads, raises or disarms alarms.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        self.backend.alarm(request).await
    }

    /// The raised alarms.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn alarm_list(&self) -> Result<Vec<AlarmMember>> {
        Ok(self.linearizable(self.alarm(AlarmRequest { action: AlarmAction::Get as i32, ..AlarmRequest::default() })).await?.alarms)
    }

    /// Disarms an alarm, and returns the alarms that were disarmed. A default `AlarmMember`, without member and type, stands for all raised
    /// alarms.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn alarm_disarm(&self, alarm: AlarmMember) -> Result<Vec<AlarmMember>> {
        let alarms = if alarm == AlarmMember::default() { self.alarm_list().await? } else { vec![alarm] };
        let mut disarmed = Vec::new();
        for AlarmMember { member_id, alarm } in alarms {
            let request = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
            disarmed.extend(self.alarm(request).await?.alarms);
        }
        Ok(disarmed)
    }

    /// The members of the cluster, sorted by ID.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn member_list(&self) -> Result<Vec<Member>> {
        self.linearizable(self.backend.member_list()).await
    }

    /// The status of the member that this client is connected to: versions, leader, term, log indexes, alarms (`errors`), and sizes in
    /// bytes. It involves no other member, so it works without a leader.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn member_status(&self) -> Result<StatusResponse> {
        self.backend.member_status().await
    }

    // Cached state, available without a request. It is current for an in-process client; a remote client returns the last response.

    /// Returns this member's current alarms without making a request. A remote client returns the last result of
    /// [`alarm_list`](Self::alarm_list), or an empty list before the first such call.
    pub fn last_alarms(&self) -> Vec<AlarmMember> {
        match self.backend.nearest() {
            Target::InProcess(local) => local.inspect(|api| api.member.machine.alarms(), |last| last.alarms.clone()),
            Target::Remote(remote) => remote.last_known().alarms,
        }
    }

    /// Returns the cluster's members as this member currently knows them, without making a request. A remote client returns the last result
    /// of [`member_list`](Self::member_list), or an empty list before the first such call.
    pub fn last_members(&self) -> Vec<Member> {
        match self.backend.nearest() {
            Target::InProcess(local) => local.inspect(Api::members, |last| last.members.clone()),
            Target::Remote(remote) => remote.last_known().members,
        }
    }

    /// Returns this member's status without making a request. A remote client returns the last result of
    /// [`member_status`](Self::member_status), or an empty status before the first such call.
    pub fn last_status(&self) -> StatusResponse {
        match self.backend.nearest() {
            Target::InProcess(local) => local.inspect(Api::status_now, |last| last.status.clone()),
            Target::Remote(remote) => remote.last_known().status,
        }
    }

    /// Returns the newest known revision without making a request. An in-process client returns the revision that its member has applied. A
    /// remote client returns the highest revision seen in a response, or 0 before the first response.
    pub fn revision(&self) -> i64 {
        match self.backend.target() {
            Target::InProcess(local) => local.header().revision,
            Target::Remote(remote) => remote.revision(),
        }
    }

    /// The CRC-32C of the history up to a revision (0: the current one), as in etcd's HashKV. `hash` covers the revisions after
    /// `compact_revision` (-1: from the first on) up to `hash_revision`. Members for which all three fields are equal have the same
    /// history.
    ///
    /// # Errors
    /// `Compacted` and `FutureRevision` as [`Error::Apply`].
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse> {
        self.backend.hash_kv(HashKvRequest { revision }).await
    }

    /// Rewrites the storage into new files while it is in use, and returns when the old ones are removed.
    ///
    /// # Errors
    /// `Io` if there is not enough disk space; the old files remain in use.
    pub async fn defragment(&self) -> Result<()> {
        self.backend.defragment().await
    }
}

/// A lease with its remaining time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseTime {
    /// The TTL that was granted, in seconds.
    pub granted: i64,
    /// Seconds until the lease expires.
    pub remaining: i64,
    /// The keys attached to the lease, in order.
    pub keys: Vec<Bytes>,
}
