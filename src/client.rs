//! The client: the same typed calls for a member in this process and for a remote cluster.
//!
//! | client | created by | its calls |
//! |---|---|---|
//! | in process | [`Server::client`](crate::Server::client) | are function calls: no socket, no encoding, and they work on any executor |
//! | remote | [`Client::remote`] | go to the members of a quorate or etcd cluster over gRPC, with failover; with TLS for `https` endpoints, and authentication if the cluster has users |
//!
//! Requests and responses are etcd's messages; [`Client::key`] and [`Client::prefix`] have shorthands for the common ones. Errors have
//! the same [kinds](crate::ErrorKind) everywhere. A client is cheap to clone. An in-process client may outlive its server; its calls then
//! fail with [`Error::Stopped`](crate::Error::Stopped). Neither the client nor its watchers, mirrors and backups keep the member's files
//! or caches alive.
//!
//! # Cancellation
//! A future or stream that is dropped, or kept without being polled, delays no other call. The exceptions are by design: a wait for a lock
//! or an election keeps its place in the queue, and a [`Backup`] holds back compaction. The `next` method of every stream is cancel-safe
//! and keeps its progress. After `next` has returned an error, calling it again starts with a short pause. So `next` can be a branch of
//! `select!` in a loop.
//!
//! # Example
//! [`Client`] lists its methods by subject, and the [guide](crate::guide#use-the-client) has a program for each common task.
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

use bytes::Bytes;

use crate::api::{Api, Credentials};
use crate::error::Result;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::util::backoff::Backoff;

// rustdoc lists the methods of `Client` in the order of these modules. The blank lines keep rustfmt from sorting across the groups.
mod connect;
mod keys;
mod kv;
mod list;
mod mirror;
#[cfg(feature = "serde")]
mod records;
mod swap;
mod transaction;

mod lease;
mod session;
mod tenure;

mod election;
mod maintenance;

mod admin;
mod backend;
mod backup;
mod changes;
mod epoch;
mod events;
mod forward;
mod gate;
mod in_flight;
mod in_process;
mod kept;
mod key_locks;
mod local;
mod lock;
mod namespace;
mod queue;
mod remote;
mod requests;
mod resume;
mod runtime;
mod streamed;
mod watch;

use backend::{ClientBackend, Target};
use in_process::{Identity, RemoteCaller};
use local::LocalBackend;
use namespace::Namespace;

pub use crate::config::tls::TlsFiles;
pub(crate) use backend::router::Router;
pub use backup::Backup;
pub use changes::{Change, Changes};
pub use election::{Election, Leadership, Observer};
pub(crate) use epoch::Epochs;
pub use events::{EventKind, WatchEvent, WatchMessage};
pub(crate) use gate::Gate;
pub use keys::{Key, Prefix};
pub use lease::LeaseTime;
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

/// The delays between attempts to reach the store. They are used with jitter, so that clients do not all retry at once.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// A client of the key-value store, either in process or remote. The [module docs](self) explain errors and cancellation.
///
/// | subject | start with |
/// |---|---|
/// | [Connections](#connections) | [`remote`](Self::remote); [`namespaced`](Self::namespaced) confines a client to a prefix |
/// | [Keys and prefixes](#keys-and-prefixes) | [`key`](Self::key) and [`prefix`](Self::prefix), for most reads and writes |
/// | [etcd's requests](#etcds-requests) | [`range`](Self::range), [`txn`](Self::txn) and [`watch`](Self::watch), with all options |
/// | [Lists](#lists) | [`pages`](Self::pages) reads many keys at one revision; [`list_then_watch_with`](Self::list_then_watch_with) follows them |
/// | [Mirrors](#mirrors) | [`mirror`](Self::mirror): a local copy, for synchronous reads that need no server |
/// | [Typed records](#typed-records) | `records`, with the feature `serde` |
/// | [Conditional writes](#conditional-writes) | [`create_with`](Self::create_with), [`compare_and_swap_with`](Self::compare_and_swap_with) |
/// | [Transactions](#transactions) | [`transact`](Self::transact) retries on conflict, and commits exactly once |
/// | [Leases](#leases) | [`lease_grant`](Self::lease_grant) |
/// | [Sessions](#sessions) | [`session`](Self::session): a renewed lease, with [locks](Session::lock) and [elections](Session::election) |
/// | [Registrations and candidacies](#registrations-and-candidacies) | [`register`](Self::register), [`candidacy`](Self::candidacy) |
/// | [Election results](#election-results) | [`leader_of`](Self::leader_of), [`observe`](Self::observe) |
/// | [Status and maintenance](#status-and-maintenance) | [`member_status`](Self::member_status), [`alarm_list`](Self::alarm_list) |
/// | [Membership](#membership) | [`member_add`](Self::member_add), [`move_leader`](Self::move_leader) |
/// | [Users and roles](#users-and-roles) | [`user_add`](Self::user_add), [`role_add`](Self::role_add) |
/// | [Backups](#backups) | [`backup_to`](Self::backup_to) |
#[derive(Clone)]
pub struct Client {
    backend: ClientBackend,
    /// The key prefix to which the client is [confined](Self::namespaced), if any.
    namespace: Option<Namespace>,
    /// Set for the client of an embedded node; see [`gated`](Self::gated).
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
    match prefix.iter().rposition(|byte| *byte < u8::MAX) {
        Some(last) => [&prefix[..last], &[prefix[last] + 1]].concat().into(),
        None => Bytes::from_static(&[0]),
    }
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
    [key, b"\0"].concat().into()
}

/// The `key` and `range_end` of a request for all keys with this prefix.
fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    (first_key(&prefix), prefix_end(&prefix))
}

impl Client {
    fn of(backend: ClientBackend) -> Self {
        Client { backend, namespace: None, gate: None }
    }

    /// The client of the *host*, the program that runs a member. It does not keep the member alive: its calls fail with `Stopped` once
    /// `anchor` is dropped.
    pub(crate) fn of_host(anchor: &Anchor) -> Self {
        Client::of(ClientBackend::InProcess(anchor.backend()))
    }

    /// An in-process client that acts for a remote caller, with the permissions that the member grants to the caller's credentials. It
    /// keeps the member alive.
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

    /// Connects to one member and logs in, for probing it. The returned client does not retry.
    ///
    /// # Errors
    /// `Unavailable` if the member cannot be reached; the cluster's error if it rejects the user; `Unimplemented` for an in-process client.
    pub(crate) async fn pinned(&self, destination: Destination) -> Result<Client> {
        Ok(Client::of(ClientBackend::Remote(self.remote_backend()?.pinned(destination).await?)))
    }

    /// Whether a remote call can be sent without connecting or logging in first. False for an in-process client.
    pub(crate) fn is_ready(&self) -> bool {
        self.remote_backend().is_ok_and(|remote| remote.is_ready())
    }

    /// Makes a remote client check its login token before the next call. Use this after a call has had no response: an etcd that was
    /// restored from a backup lets calls hang if their token was issued before the restore.
    pub(crate) fn doubt_token(&self) {
        if let Ok(remote) = self.remote_backend() {
            remote.doubt_token();
        }
    }

    /// Returns this client with a gate, through which a node rejects writes and linearizable reads at once while the store cannot serve
    /// them. Lease renewals and revocations bypass the gate.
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
}
