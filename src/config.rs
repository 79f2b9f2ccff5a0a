//! The configuration of a server, as one typed [`Config`].
//!
//! The fields are named after etcd's flags and have its defaults unless noted, so etcd's documentation applies. The names are in snake
//! case, with a unit suffix where the type does not imply one. Every error of [`Config::validate`] names the setting, its value, and what
//! is valid.
//!
//! ```
//! use quorate::Config;
//!
//! let mut config = Config::default(); // a single member, as `etcd` without flags
//! config.name = "node-1".into();
//! config.listen_client_urls = vec!["http://127.0.0.1:0".parse()?]; // port 0: chosen by the system
//! config.listen_peer_urls.clear(); // a member without peers needs no peer socket
//! config.validate()?;
//!
//! config.heartbeat_interval_ms = 500;
//! let error = config.validate().unwrap_err().to_string();
//! assert!(error.contains("election-timeout is 1000 ms"), "{error}");
//! # Ok::<(), quorate::Error>(())
//! ```
//!
//! # Invariants
//! - A validated `Config` needs no further checks: no zero value can cause a division by zero or a stall, and every `https` URL has a
//!   certificate.
//! - Empty settings are derived on use, not stored. The data directory is derived from the name, and the advertised URLs from the bound
//!   addresses. So changing a name or port requires no other change, and port 0 works.
//!
//! # Caveats
//! - The lists of listen URLs may be empty: an embedded server then opens no socket at all.
//! - Host names are not resolved here. Listen URLs need an IP address or `localhost`, as in etcd.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::error::Result;
use crate::proto::Divergence;

mod access;
mod address;
pub(crate) mod backup;
mod budget;
pub(crate) mod credentials;
mod discovery;
mod duration;
pub(crate) mod paths;
pub(crate) mod proxy;
mod standalone;
mod store_cache;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod tokens;
mod url;
mod validate;
pub(crate) mod value;
mod warnings;

pub(crate) use self::access::BCRYPT_COSTS;
pub(crate) use self::address::{INTERNET, source_ip};
pub use self::url::{Scheme, Url};
pub(crate) use self::url::{parse_endpoint, parse_endpoints, parse_url, without_user};
pub use crate::runtime::threads::ThreadHook;
pub(crate) use backup::{BUMP_REVISION, BackupConfig, BackupLocation, InspectOptions, RestoreOptions, redacted_location};
#[cfg(test)]
pub(crate) use budget::MEMORY_LIMIT_MIN;
pub(crate) use budget::{Budget, CONNECTIONS_MAX};
pub use discovery::Discovery;
pub(crate) use duration::parse_duration;
pub(crate) use proxy::ProxyConfig;
pub(crate) use standalone::{Password, StandaloneOptions};
pub(crate) use store_cache::StoreCache;
pub(crate) use tls::TlsFiles;
#[cfg(feature = "cli")]
pub(crate) use tls::VALIDITY_YEARS_MAX;
pub use tls::{CIPHER_SUITES, TlsVersion, TransportSecurity};
#[cfg(all(test, feature = "tls"))]
pub(crate) use tokens::SIGN_METHODS;
pub(crate) use tokens::{JwtOptions, TokenSetting};

/// The release of etcd that this crate is compatible with.
pub const ETCD_VERSION: &str = "3.7.4";

/// The etcd storage version that Status and snapshots report.
pub(crate) const STORAGE_VERSION: &str = "3.7.0";

/// The label of the metric `etcd_cluster_version`, which has no patch number.
pub(crate) const MINOR_VERSION: &str = "3.7";

/// The space quota if `quota_backend_bytes` is 0: 2 GiB.
pub(crate) const DEFAULT_QUOTA_BYTES: u64 = 2 * 1024 * 1024 * 1024;

/// The default limit of a [mirror](crate::client::Mirror), in bytes: 1 GiB.
pub(crate) const MIRROR_BYTES_MAX: usize = 1 << 30;

/// Maximum election timeout in milliseconds. [`Config::validate`] rejects a longer timeout, because it could leave a cluster without a
/// leader for a minute.
pub(crate) const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;

/// Maximum of `max_request_bytes`. [`Config::validate`] rejects a larger value, because a request is one log entry, which is limited to 32
/// MiB including its framing.
pub(crate) const REQUEST_BYTES_MAX: usize = 31 << 20;

/// Minimum interval between progress notifications of an idle watch. [`Config::validate`] rejects a shorter interval.
pub(crate) const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Minimum interval between keepalive pings to a client; a shorter interval is raised to this value.
pub(crate) const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum of `threads`. [`Config::validate`] rejects a larger value.
pub(crate) const THREADS_MAX: usize = 256;

/// Minimum size of the value cache: 1 MiB, enough for a few blocks. [`Config::validate`] rejects a smaller size.
pub(crate) const VALUE_CACHE_BYTES_MIN: usize = 1024 * 1024;

/// The configuration of a server. See the [module docs](self) for how its fields are named and validated.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Config {
    /// The human-readable name of this member, also used in `initial_cluster`. Default: `default`.
    pub name: String,
    /// The data directory. `None`: `<name>.etcd` in the working directory.
    pub data_dir: Option<PathBuf>,
    /// A separate directory for the write-ahead log. Placing the log on a second disk makes writes faster. `None`: inside the data
    /// directory.
    pub wal_dir: Option<PathBuf>,

    /// The URLs to listen on for clients' gRPC and HTTP requests. If empty, no such listener is opened. Default: `http://localhost:2379`.
    pub listen_client_urls: Vec<Url>,
    /// The URLs to listen on for peers. If empty, no peer listener is opened. Default: `http://localhost:2380`.
    pub listen_peer_urls: Vec<Url>,
    /// The URLs to listen on for clients' HTTP requests only. If any are set, `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// Additional URLs that serve `/metrics` and `/health`.
    pub listen_metrics_urls: Vec<Url>,
    /// The client URLs to advertise. If empty, the bound URLs are advertised; see [`Config::advertised_client_urls`].
    pub advertise_client_urls: Vec<Url>,
    /// The peer URLs to advertise. If empty, they are derived from other settings; see [`Config::advertised_peer_urls`].
    pub initial_advertise_peer_urls: Vec<Url>,

    /// The TLS settings of the client listeners.
    pub client_transport_security: TransportSecurity,
    /// The TLS settings of the peer listeners, and of connections to other members.
    pub peer_transport_security: TransportSecurity,
    /// The minimum TLS version. Default: 1.2.
    pub tls_min_version: TlsVersion,
    /// The maximum TLS version. `None`: the newest supported.
    pub tls_max_version: Option<TlsVersion>,
    /// The allowed TLS 1.2 cipher suites. All names that etcd accepts are valid; suites that are not in [`CIPHER_SUITES`] are never used.
    /// If empty, all supported suites are allowed.
    pub cipher_suites: Vec<String>,
    /// Validity of generated certificates, in years; see [`TransportSecurity::auto_tls`]. Default: 1.
    pub self_signed_cert_validity: u32,

    /// The members to bootstrap the cluster with, as `name=url,name=url`. Empty: only this member.
    pub initial_cluster: String,
    /// The discovery service for a new cluster's members, as an alternative to `initial_cluster`.
    pub discovery: Discovery,
    /// Whether to bootstrap a cluster or to join one. Ignored once the member has data. Default: [`ClusterState::Unstated`].
    pub initial_cluster_state: ClusterState,
    /// A token that gives clusters with the same members different IDs. Default: `etcd-cluster`.
    pub initial_cluster_token: String,
    /// The ids of the initial members by name, if this member bootstraps the cluster for all of them. If empty, the ids are derived.
    pub(crate) member_ids: BTreeMap<String, u64>,
    /// Set if this member's cluster has diverged from another, so that each has writes that the other lacks. It is part of the
    /// configuration so that it takes effect before the first request.
    pub(crate) divergence: Option<Divergence>,
    /// Whether the member starts even if its peers belong to another cluster. [Recovery](crate::recovery) then decides between the two
    /// clusters. If this is false, such peers may make the start fail.
    pub(crate) has_arbiter: bool,
    /// Whether `initial-cluster-state` is `auto`, so that the member joins again by itself once it has no usable data.
    pub(crate) is_auto: bool,
    /// The highest revision in the backup store, for `force_new_cluster`; 0 if unknown.
    pub(crate) stored_revision: i64,
    /// The key that is derived from the root password in the settings.
    pub(crate) password_key: Option<Password>,
    /// Reject membership changes that could lose the quorum. Default: true.
    pub strict_reconfig_check: bool,
    /// Maximum number of learners in the cluster. Default: 1.
    pub max_learners: usize,
    /// Run a pre-vote round before an election, so that a member that rejoins does not disrupt the leader. Default: true.
    pub pre_vote: bool,

    /// Milliseconds between heartbeats of the leader. Default: 100.
    pub heartbeat_interval_ms: u64,
    /// Milliseconds without a heartbeat after which a follower starts an election. Default: 1000.
    pub election_timeout_ms: u64,
    /// Log entries retained for slow followers; a follower that lags further receives a snapshot. No effect in a single-member cluster.
    /// Default: 5,000.
    pub snapshot_catchup_entries: u64,

    /// Maximum size of the stored data in bytes; writes beyond this size are rejected. 0 selects 2 GiB, and a negative
    /// value disables the quota. See [`Config::quota`].
    pub quota_backend_bytes: i64,
    /// Maximum number of compares, or of operations, in a transaction. Default: 128.
    pub max_txn_ops: usize,
    /// Maximum size of a request in bytes. Default: 1.5 MiB.
    pub max_request_bytes: usize,
    /// Maximum number of concurrent streams of a client connection. A value above 16,384, such as the default, counts as 16,384.
    pub max_concurrent_streams: u32,

    /// The type of authentication token: `simple`, or `jwt` with options, as in `jwt,pub-key=app.rsa.pub,sign-method=RS256`. If empty, no
    /// tokens are issued and users authenticate by certificate only.
    pub auth_token: String,
    /// How long a simple token is valid after its last use. Default: 5 min.
    pub auth_token_ttl: Duration,
    /// The bcrypt cost for password hashes, from 4 to 31; each increment doubles the time. Default: 10.
    pub bcrypt_cost: u32,

    /// Serve the JSON gateway, `/v3/…`, on the client URLs. Default: true.
    pub enable_grpc_gateway: bool,
    /// The origins whose web pages may send requests, such as `https://example.org`. `*` allows all origins, except at a proxy or a
    /// node with a mirror. Default: none.
    pub cors: Vec<String>,
    /// The host names by which HTTP clients may address this server without TLS. `*` or an empty list allows all names, which is the
    /// default. On loopback, browsers may use only addresses, `localhost`, the names listed here, and those in the client URLs.
    pub host_whitelist: Vec<String>,
    /// Let other processes of this user listen on the same ports (`SO_REUSEPORT`).
    pub socket_reuse_port: bool,

    /// How often an idle connection is pinged; zero disables pings. See [`Config::grpc_keepalive`]. Default: 2 h.
    pub grpc_keepalive_interval: Duration,
    /// How long to wait for a ping response before closing the connection; zero means no limit. Default: 20 s.
    pub grpc_keepalive_timeout: Duration,

    /// The unit of `auto_compaction_retention`.
    pub auto_compaction_mode: AutoCompactionMode,
    /// How much history to retain: `5m`, `5` for five hours, or a number of revisions; `0` retains everything. See
    /// [`Config::auto_compaction`].
    pub auto_compaction_retention: String,
    /// Whether to retain less history than `auto_compaction_retention` says when the quota or the memory is nearly used up. This is set for
    /// an embedded node that uses the default retention.
    pub(crate) compacts_for_space: bool,

    /// Compare this member's data with its peers' data before serving, and refuse to start if it differs from the majority. The check
    /// hashes the whole history on every member, for at most five seconds. Default: true (false in etcd).
    pub initial_corrupt_check: bool,
    /// Connect to peers from the first advertised peer address that is neither loopback nor unspecified. Peers may need this to verify this
    /// member's certificate. Default: the system chooses the address.
    pub set_member_local_addr: bool,
    /// How often the leader compares the whole history of all members; zero disables the check. Default: zero, because the check reads all
    /// data.
    pub corrupt_check_time: Duration,
    /// Whether the leader compares the hashes that members compute during compaction. Default: true (false in etcd).
    pub compact_hash_check: bool,
    /// The interval between the comparisons that `compact_hash_check` enables. Default: 1 min.
    pub compact_hash_check_time: Duration,
    /// How often the member reads all of its stored data from the disk to find damage; zero disables that. Default: 24 h.
    pub scrub_interval: Duration,

    /// How often an idle watch receives a progress notification, if it requested them. Default: 10 min.
    pub watch_progress_notify_interval: Duration,
    /// Log a warning, at most one a second, if an entry takes longer than this to apply. Default: 100 ms.
    pub warning_apply_duration: Duration,
    /// Log a warning, at most one a second, if a unary request takes longer than this. Default: 300 ms.
    pub warning_unary_request_duration: Duration,

    /// A function that runs at the start of each of the member's threads. Only a program can set it. Default: none.
    pub thread_hook: Option<ThreadHook>,
    /// The number of threads that serve clients. With 1, the member's own thread, which runs Raft, also serves the clients. A larger value
    /// starts that many threads in addition to the member's own. With 0, the number is [based on the CPU count](Config::threads()). Not an
    /// etcd setting. Default: 1 in this struct, and 0 for the command line.
    pub threads: usize,
    /// Maximum size of the in-memory cache of stored values, in bytes. Not an etcd setting. Default: see [`Config::value_cache`].
    pub value_cache_bytes: Option<usize>,
    /// The memory budget in bytes, at least 128 MiB. The sizes of all caches, queues and buffers are derived from it. The
    /// member may take a quarter more, so **its container needs 1.25 times this limit**. Large requests wait until the budget has room for
    /// them. Not an etcd setting. Default: none, and each buffer has a fixed limit.
    pub memory_limit: Option<usize>,
    /// The memory at which the process would be killed, in bytes. The member raises the NOSPACE alarm before keys, revisions and leases
    /// fill that memory. This setting requires [`memory_limit`](Self::memory_limit). Not an etcd setting. Default: the cgroup's limit; if
    /// the cgroup has none, the member only warns.
    pub memory_ceiling: Option<usize>,
    /// Maximum number of connections on all ports together; must be at least 64. Peers and health checks keep a share that clients cannot
    /// take. Not an etcd setting. Default: see [`Config::max_connections()`].
    pub max_connections: Option<usize>,
    /// The limits and counters for memory and connections, if they are shared, as they are by all ports of an embedded node.
    pub(crate) shared_budget: Option<Budget>,
    /// Disable fsync. A crash of the machine then loses acknowledged writes, or all data; a crash of the process alone loses nothing. For
    /// tests only; a warning is logged at the start.
    pub unsafe_no_fsync: bool,
    /// Start a new one-member cluster from all of this member's data. Use it after a majority of members is permanently lost; startup fails
    /// while a majority still responds.
    pub force_new_cluster: bool,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            name: "default".into(),
            data_dir: None,
            wal_dir: None,
            listen_client_urls: vec![Url::http("localhost", 2379)],
            listen_peer_urls: vec![Url::http("localhost", 2380)],
            listen_client_http_urls: Vec::new(),
            listen_metrics_urls: Vec::new(),
            advertise_client_urls: Vec::new(),
            initial_advertise_peer_urls: Vec::new(),
            client_transport_security: TransportSecurity::default(),
            peer_transport_security: TransportSecurity::default(),
            tls_min_version: TlsVersion::V1_2,
            tls_max_version: None,
            cipher_suites: Vec::new(),
            self_signed_cert_validity: 1,
            initial_cluster: String::new(),
            discovery: Discovery::default(),
            initial_cluster_state: ClusterState::Unstated,
            initial_cluster_token: "etcd-cluster".into(),
            member_ids: BTreeMap::new(),
            divergence: None,
            has_arbiter: false,
            compacts_for_space: false,
            is_auto: false,
            stored_revision: 0,
            password_key: None,
            strict_reconfig_check: true,
            max_learners: 1,
            pre_vote: true,
            heartbeat_interval_ms: 100,
            election_timeout_ms: 1000,
            snapshot_catchup_entries: 5_000,
            quota_backend_bytes: 0,
            max_txn_ops: 128,
            max_request_bytes: 1_572_864,
            max_concurrent_streams: u32::MAX,
            auth_token: "simple".into(),
            auth_token_ttl: Duration::from_secs(300),
            bcrypt_cost: 10,
            enable_grpc_gateway: true,
            cors: Vec::new(),
            host_whitelist: vec!["*".into()],
            socket_reuse_port: false,
            grpc_keepalive_interval: Duration::from_secs(2 * 60 * 60),
            grpc_keepalive_timeout: Duration::from_secs(20),
            auto_compaction_mode: AutoCompactionMode::Periodic,
            auto_compaction_retention: "0".into(),
            initial_corrupt_check: true,
            set_member_local_addr: false,
            corrupt_check_time: Duration::ZERO,
            compact_hash_check: true,
            compact_hash_check_time: Duration::from_secs(60),
            scrub_interval: Duration::from_secs(24 * 3600),
            watch_progress_notify_interval: Duration::from_secs(10 * 60),
            warning_apply_duration: Duration::from_millis(100),
            warning_unary_request_duration: Duration::from_millis(300),
            thread_hook: None,
            threads: 1,
            value_cache_bytes: None,
            memory_limit: None,
            memory_ceiling: None,
            max_connections: None,
            shared_budget: None,
            unsafe_no_fsync: false,
            force_new_cluster: false,
        }
    }
}

/// Whether to bootstrap a cluster or to join one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// The members of `initial_cluster` bootstrap a new cluster once all of them are up, because any one might have its data.
    Unstated,
    /// The members of `initial_cluster` bootstrap a new cluster once a majority is up, as in etcd.
    New,
    /// The cluster already exists; join it.
    Existing,
}

/// The unit of `auto_compaction_retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompactionMode {
    /// Time; a number without a unit means hours.
    Periodic,
    /// Revisions.
    Revision,
}

/// How much history automatic compaction retains; see [`Config::auto_compaction`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Every revision that was current within this period.
    Periodic(Duration),
    /// This many revisions.
    Revision(i64),
}

impl Config {
    // Each line defines a builder method for one field. The keyword before the type is a conversion: `into` accepts anything that converts
    // to the type, `some` also wraps it in `Some`, `given` only wraps it, and `each` converts the items of an iterator.
    crate::util::setters::setters! {
        with_name(name: into String);
        with_data_dir(data_dir: some PathBuf);
        with_wal_dir(wal_dir: some PathBuf);
        with_thread_hook(thread_hook: some ThreadHook);
        with_listen_client_urls(listen_client_urls: each Url);
        with_listen_peer_urls(listen_peer_urls: each Url);
        with_advertise_client_urls(advertise_client_urls: each Url);
        with_initial_advertise_peer_urls(initial_advertise_peer_urls: each Url);
        with_initial_cluster(initial_cluster: into String);
        with_initial_cluster_state(initial_cluster_state: ClusterState);
        with_initial_cluster_token(initial_cluster_token: into String);
        with_client_transport_security(client_transport_security: TransportSecurity);
        with_peer_transport_security(peer_transport_security: TransportSecurity);
        with_quota_backend_bytes(quota_backend_bytes: i64);
        with_memory_limit(memory_limit: given usize);
        with_memory_ceiling(memory_ceiling: given usize);
        with_max_connections(max_connections: given usize);
        with_auto_compaction_mode(auto_compaction_mode: AutoCompactionMode);
        with_auto_compaction_retention(auto_compaction_retention: into String);
    }

    /// Disables all listeners: for clients, peers, HTTP and metrics. The member then has no peers, and is reachable only through its
    /// in-process client.
    #[must_use]
    pub fn without_listeners(self) -> Self {
        Config {
            listen_client_urls: Vec::new(),
            listen_peer_urls: Vec::new(),
            listen_client_http_urls: Vec::new(),
            listen_metrics_urls: Vec::new(),
            ..self
        }
    }

    /// The members in `initial_cluster`, sorted by name, with their peer URLs.
    ///
    /// # Errors
    /// [`Error::Config`](crate::Error::Config) if the text is not of the form `name=url,name=url`.
    pub fn initial_members(&self) -> Result<Vec<(String, Vec<Url>)>> {
        let mut members: BTreeMap<String, Vec<Url>> = Default::default();
        if self.initial_cluster.trim().is_empty() {
            return Ok(Vec::new());
        }
        // As in etcd, extra commas are ignored.
        for part in self.initial_cluster.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let wrong = |why: &str| validate::invalid("initial-cluster", &self.initial_cluster, format!("write name=url,name=url: {why}"));
            let (name, url) = part.split_once('=').ok_or_else(|| wrong(&format!("{part:?} has no equals sign")))?;
            if name.is_empty() {
                return Err(wrong(&format!("{part:?} has no name")));
            }
            let url = parse_url(url).map_err(|why| wrong(&why))?;
            let urls = members.entry(name.to_owned()).or_default();
            if !urls.contains(&url) {
                urls.push(url);
            }
        }
        Ok(members.into_iter().collect())
    }

    /// The data directory: `data_dir`, or `<name>.etcd`.
    pub fn effective_data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", self.name).into())
    }

    /// The maximum size of the value cache in bytes. [`value_cache_bytes`](Config::value_cache_bytes) sets it. The default is the smallest
    /// of three sizes: half of the quota, a quarter of the memory that the machine and cgroup allow, and a 16th of
    /// [`memory_limit`](Config::memory_limit). The default is never below 1 MiB. Values that are written, or loaded at
    /// startup, take at most 96 MiB of the cache; the cache grows further only for values that are read.
    ///
    /// Reading a value costs about 100 us of CPU time if it is not cached, and 1 us if it is. Even with all values cached, a member uses
    /// less memory than etcd, whose memory use grows with the size of its database file.
    pub fn value_cache(&self) -> usize {
        self.value_cache_bytes.unwrap_or_else(|| {
            let bytes = (self.quota().unwrap_or(u64::MAX) / 2).min(crate::system::available_memory() / 4);
            let share = self.memory_limit.map_or(usize::MAX, |limit| limit / 16);
            usize::try_from(bytes).unwrap_or(usize::MAX).min(share).max(VALUE_CACHE_BYTES_MIN)
        })
    }

    /// The number of threads that serve clients. If the field `threads` is 0, this is the number of CPUs that the cgroup quota and CPU set
    /// allow, minus one CPU for Raft and the disk writers, but at least 1 and at most 256.
    pub fn threads(&self) -> usize {
        let allowed = || std::thread::available_parallelism().map_or(1, usize::from);
        if self.threads == 0 { (allowed() - 1).clamp(1, THREADS_MAX) } else { self.threads }
    }

    /// The quota in bytes; `None` if there is none.
    pub fn quota(&self) -> Option<u64> {
        match self.quota_backend_bytes {
            0 => Some(DEFAULT_QUOTA_BYTES),
            bytes => u64::try_from(bytes).ok(),
        }
    }

    /// The ping interval for idle connections and the response timeout, if any; `None` if pings are disabled.
    pub fn grpc_keepalive(&self) -> Option<(Duration, Option<Duration>)> {
        let non_zero = |duration: Duration| (!duration.is_zero()).then_some(duration);
        non_zero(self.grpc_keepalive_interval).map(|interval| (interval.max(KEEPALIVE_INTERVAL_MIN), non_zero(self.grpc_keepalive_timeout)))
    }

    /// The retention of automatic compaction; `None` if it is off.
    ///
    /// # Errors
    /// [`Error::Config`](crate::Error::Config) if the retention is not valid for `auto_compaction_mode`.
    pub fn auto_compaction(&self) -> Result<Option<AutoCompaction>> {
        // As in etcd, an empty value means 0.
        let text = Some(self.auto_compaction_retention.trim()).filter(|text| !text.is_empty()).unwrap_or("0");
        let wrong = |expected: &str| validate::invalid("auto-compaction-retention", format!("{text:?}"), expected);
        match self.auto_compaction_mode {
            AutoCompactionMode::Revision => match text.parse::<i64>() {
                Ok(0) => Ok(None),
                Ok(revisions @ 1..) => Ok(Some(AutoCompaction::Revision(revisions))),
                _ => Err(wrong("with auto-compaction-mode revision it must be a number of revisions such as 1000, or 0 for off")),
            },
            AutoCompactionMode::Periodic => {
                let hours = || text.parse::<u64>().ok()?.checked_mul(3600).map(Duration::from_secs);
                match hours().or_else(|| parse_duration(text).ok()) {
                    Some(Duration::ZERO) => Ok(None),
                    Some(duration) => Ok(Some(AutoCompaction::Periodic(duration))),
                    None => Err(wrong(
                        "with auto-compaction-mode periodic it must be a duration such as 5m30s, a number of hours, or 0 for off",
                    )),
                }
            }
        }
    }

    /// The client URLs to advertise: the configured URLs, or else `listening`, the bound URLs with their actual ports. A configured URL
    /// with port 0 takes the port of the bound URL at the same position, or else of the first one. For an unspecified address such as
    /// 0.0.0.0, see [`advertised_peer_urls`](Self::advertised_peer_urls).
    pub fn advertised_client_urls(&self, listening: &[Url]) -> Vec<Url> {
        if self.advertise_client_urls.is_empty() {
            return listening.iter().map(Url::reachable).collect();
        }
        let with_port = |(at, url): (usize, &Url)| match (url.port(), listening.get(at).or(listening.first()).and_then(Url::port)) {
            (Some(0), Some(port)) => url.with_port(port),
            _ => url.clone(),
        };
        self.advertise_client_urls.iter().enumerate().map(with_port).collect()
    }

    /// The address from which to connect to other members. `None` unless `set_member_local_addr` is set and an advertised peer URL has a
    /// suitable IP address.
    pub(crate) fn member_address(&self) -> Option<IpAddr> {
        if !self.set_member_local_addr {
            return None;
        }
        let mut addresses = self.initial_advertise_peer_urls.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
        addresses.find(|ip| !ip.is_loopback() && !ip.is_unspecified())
    }

    /// The peer URLs to advertise: the configured URLs, or else this member's URLs in `initial_cluster`, or else the bound URLs.
    ///
    /// As in etcd, an unspecified address such as 0.0.0.0 in a bound URL is replaced with the source address of the default route, or with
    /// `localhost` if there is no default route.
    pub fn advertised_peer_urls(&self, listening: &[Url]) -> Vec<Url> {
        if !self.initial_advertise_peer_urls.is_empty() {
            return self.initial_advertise_peer_urls.clone();
        }
        let members = self.initial_members().unwrap_or_default();
        if let Some((_, urls)) = members.into_iter().find(|(name, _)| *name == self.name) {
            return urls;
        }
        listening.iter().map(Url::reachable).collect()
    }
}
