//! The configuration of a node: one typed [`EmbedConfig`], from the environment, a file or a program.
//!
//! # Invariants
//! - Every error names the setting, its value, and the valid values. The value of a secret never appears in errors or in `Debug` output.
//! - A validated configuration has a `JOIN` list of distinct `host:port`. Either its entries and this node's address are all on loopback,
//!   or none of them is.
//! - A node with a known address has certificates, a token or `KV_PLAINTEXT`, or is on loopback; `security.rs` has the rules for
//!   certificates. If the address is detected at startup, this check runs then.
//! - Nothing here uses the network: the node resolves the names in `JOIN` once it runs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "cli")]
mod command;
mod host;
mod protections;
mod settings;
#[cfg(test)]
mod tests;
pub(super) mod tls;
mod unknown;

pub(super) use self::host::address;
use self::host::{host_and_port, is_loopback};
use super::bootstrap::client::{host_port, node_url};
use super::bootstrap::paxos::JOIN_MAX;
use super::bootstrap::token::Token;
use super::bootstrap::wire::is_name;
use crate::client::{Secret, TlsFiles};
use crate::config::{AutoCompactionMode, BackupConfig, BackupLocation, Config, Url, paths, redacted_location, source_ip, without_user};
use crate::embed::placement::DEFAULT_PRIORITY;
use crate::error::{Error, Result};

/// The default client port of a node's server.
pub const CLIENT_PORT: u16 = 5706;
/// The default peer port.
pub const PEER_PORT: u16 = 5707;

/// How many revisions of history a node's server keeps by default: enough for a watch to resume on another server.
const REVISIONS_KEPT: &str = "1000";

/// The default of [`EmbedConfig::promote_timeout`].
pub(super) const PROMOTE_TIMEOUT: Duration = Duration::from_secs(300);

/// The shortest [`EmbedConfig::replace_after`] that a file or the environment may set. A server and its machine must have time to restart.
const REPLACE_AFTER_MIN: Duration = Duration::from_secs(30);

/// The default [`EmbedConfig::replace_after`] of a supervised node, and the value that stands for never.
const REPLACE_AFTER: Duration = Duration::from_secs(180);
const NEVER: Duration = Duration::MAX;

/// The default of [`EmbedConfig::bootstrap_delay`]: enough for a server to notice a dead connection, and to poll the new node.
const BOOTSTRAP_DELAY: Duration = Duration::from_secs(4);

/// The default of [`EmbedConfig::cert_lifetime`].
const CERT_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Maximum bytes in the name of a zone.
const ZONE_BYTES_MAX: usize = 200;

/// Where the data is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// In the nodes themselves.
    #[default]
    Embedded,
    /// In an external etcd.
    Etcd,
}

/// How many servers a cluster has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Servers {
    /// Three if the JOIN list names three machines or more, otherwise one.
    #[default]
    Auto,
    /// One.
    One,
    /// Three.
    Three,
    /// Five.
    Five,
}

/// Whether nodes without certificate files get certificates from the cluster's own CA. This requires a [token](EmbedConfig::token).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMode {
    /// Like `Required` if there is a token, unless plain text is allowed, or the cluster already runs on loopback without TLS.
    #[default]
    Auto,
    /// The node gets a certificate and accepts TLS, but still accepts and uses plain text. Every node of a running cluster passes through
    /// this mode on the way to TLS.
    Prepare,
    /// The node uses and accepts only TLS.
    Required,
}

/// The configuration of a node. It is read from [variables](#names), or a program sets the fields directly.
///
/// ```
/// use quorate::embed::{Backend, EmbedConfig};
///
/// let vars = [("JOIN", "10.0.0.1,10.0.0.2,10.0.0.3"), ("ADVERTISE_IP", "10.0.0.2"), ("HOSTNAME", "node-2"), ("KV_PLAINTEXT", "true")];
/// let config = EmbedConfig::from_vars(vars.map(|(name, value)| (name.into(), value.into())))?;
/// assert_eq!((config.backend, config.founders()), (Backend::Embedded, 3));
/// assert_eq!(config.join, ["10.0.0.1:5707", "10.0.0.2:5707", "10.0.0.3:5707"]);
///
/// let error = EmbedConfig::from_vars([("KV_BACKEND".into(), "zookeeper".into())]).unwrap_err().to_string();
/// assert!(error.contains("KV_BACKEND is \"zookeeper\""), "{error}");
/// # Ok::<(), quorate::Error>(())
/// ```
///
/// # Names
/// A variable and a key of the file have the same name: `KV_DATA_DIR` is `kv-data-dir` in the file. `KV_CONFIG_FILE` names the file. A
/// variable overrides the file; an empty variable counts as unset. An unknown key of the file is an error. An unknown `KV_*` variable is
/// ignored, with a warning in the log.
/// Whitespace, a byte order mark and quotes around a value are ignored, except in `ETCD_USERNAME`, `ETCD_PASSWORD` and `ETCD_NAMESPACE`.
/// They also stay in `KV_DATA_DIR`, `KV_WAL_DIR` and `KV_BACKUP_STORE` if a path of that name exists.
///
/// "Embedded nodes" in `docs/configuration.md` lists the variables and their defaults.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct EmbedConfig {
    /// Where the data is stored.
    pub backend: Backend,
    /// The endpoints of the external etcd, one URL for each member.
    pub addr: Vec<Url>,
    /// The nodes that may bootstrap the cluster, `host[:port]`.
    pub join: Vec<String>,
    /// How many servers the cluster should have.
    pub servers: Servers,
    /// Whether the node may take part in bootstrapping an empty cluster. Otherwise it waits for an existing one, or
    /// [restores](Self::auto_restore) one.
    pub bootstrap: bool,
    /// How long a node with an empty directory listens for an existing cluster before it bootstraps one.
    /// [`Node::start`](super::Node::start) listens for at most half of `start_timeout`. Zero is only for tests.
    pub bootstrap_delay: Duration,
    /// This node's failure domain; empty if it has none.
    pub zone: String,
    /// Whether this node may become a server.
    pub eligible: bool,
    /// Among the servers that are fit to lead, the server with the highest priority leads. A server with priority 0 leads only while no
    /// other server can.
    pub leader_priority: u32,
    /// The DNS name at which other nodes reach this one. If set, it is advertised instead of `advertise_ip`.
    pub advertise_name: Option<String>,
    /// The address to listen on. If `None`, it is the advertised address, or `0.0.0.0` for an advertised name.
    pub listen_ip: Option<IpAddr>,
    /// The address of this node. If `None`, the node detects at startup the source address from which it reaches the other nodes.
    /// If the node has a stable DNS name, set [`advertise_name`](Self::advertise_name) instead.
    pub advertise_ip: Option<IpAddr>,
    /// The port for clients of this node's server.
    pub client_port: u16,
    /// The port for other nodes.
    pub peer_port: u16,
    /// This node's name.
    pub hostname: String,
    /// The directory for the node's state, and a server's data. A missing directory is created with mode 0700.
    pub data_dir: PathBuf,
    /// A directory for a server's log, preferably on a disk of its own. The log is in a subdirectory named by the node's id, so that a
    /// wiped node never reuses its old log. If `None`, the log is stored in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The secret that all nodes share.
    pub token: Token,
    /// The secret that other nodes may still have while the token is rotated. It is accepted, and tried if `token` is refused.
    pub previous_token: Token,
    /// Whether the nodes get certificates from the cluster's own CA.
    pub tls_mode: TlsMode,
    /// The lifetime of the certificates that this node issues as a server. Nodes renew their certificates halfway through this lifetime.
    pub cert_lifetime: Duration,
    /// How long [`Node::start`](super::Node::start) may wait for other nodes.
    pub start_timeout: Duration,
    /// How long a promoted node may take to start as a server, or may make no progress, before it reverts to a client; see
    /// [changing the servers](super#changing-the-servers). The leader's value applies.
    pub promote_timeout: Duration,
    /// How long a server may be silent before a client replaces it automatically; see [changing the servers](super#changing-the-servers).
    /// With `Duration::MAX`, only operators replace servers. `None` means three minutes on a [supervised](super::Node::supervise) node, and
    /// otherwise never. Less than 30 s is only for tests, because a server that restarts would be replaced.
    ///
    /// Set it on all nodes. On a server it sets the delay while that server leads. On a client it gives consent to an automatic promotion:
    /// without it, the client is promoted only if it is supervised, or listed in `JOIN` while the leader has this setting.
    pub replace_after: Option<Duration>,
    /// The certificates of the nodes and their clients. If no files are set, `tls_mode` applies.
    pub tls: TlsFiles,
    /// The certificates for the peer port, if they differ from `tls`.
    pub peer_tls: TlsFiles,
    /// Allows traffic in plain text. Required if there are neither certificates nor a token, except on loopback.
    pub plaintext: bool,
    /// The certificates for an external etcd at `https` URLs.
    pub etcd_tls: TlsFiles,
    /// The user at an external etcd. If empty, the node does not log in.
    pub username: String,
    /// The password of that user.
    pub password: Secret,
    /// A prefix for every key of [`Node::client`](super::Node::client), its channel and its mirror, with either backend. Callers of the
    /// servers' client ports and of the *local endpoint*, at which a node serves its mirror to etcd clients on loopback, see the full keys.
    pub namespace: String,
    /// The prefixes of the node's [mirror](super::Node::mirror), within the namespace. An empty prefix means all keys. Without prefixes the
    /// node has no mirror, and no local etcd endpoint.
    pub mirror: Vec<String>,
    /// The size limit of the mirror, in bytes.
    pub mirror_max_bytes: usize,
    /// The port for health and metrics. `None` disables the port.
    pub health_port: Option<u16>,
    /// Where backups are stored, and when the leader makes them. A store alone means continuous backups. Should be
    /// the same on all nodes. `None` disables backups.
    pub backup: Option<BackupConfig>,
    /// Whether empty nodes restore the latest state in the store of `backup`, instead of waiting for an operator (`KV_RESTORE=auto`).
    /// They wait if they cannot tell that a restore is safe. This setting has no effect on a node that has or finds a cluster.
    /// [`Node::start`](super::Node::start) refuses a configuration that enables it; use [`Node::supervise`](super::Node::supervise).
    pub auto_restore: bool,
    /// Limits and timeouts of this node's server, if it runs one. The node itself sets names, addresses, directories (including `wal_dir`),
    /// members and certificate files. So these fields have no effect here: `name`, `data_dir`, `wal_dir`, `listen_client_urls`,
    /// `listen_peer_urls`, `advertise_client_urls`, and those that begin with `initial_cluster` or `initial_advertise`.
    ///
    /// The default differs from [`Config::default`] in that history is compacted: a thousand revisions are kept, or fewer if they
    /// would fill the quota. Any other retention is applied exactly, even if it fills the quota. Defragmentation needs no schedule: the
    /// server reclaims space automatically.
    pub server: Config,
    /// A function that runs at the start of each thread of the node and of its server. If [`server`](Self::server) has a hook too, that
    /// hook takes precedence for the server's threads. If this field is `None`, the hook in `server` applies to all threads.
    pub thread_hook: Option<crate::config::ThreadHook>,
    /// The name of each setting that keeps the whitespace or quotes around its value, because data depends on them, with the warning to
    /// log.
    pub(crate) misread: Vec<(&'static str, String)>,
    /// A warning for each unknown `KV_*` variable, and for each variable that only a standalone member reads.
    pub(crate) unknown: Vec<String>,
    pub(crate) mentions: Vec<protections::Mention>,
    /// Whether the data directory belongs to a cluster on loopback that was bootstrapped in plain text, which a token does not change.
    pub(crate) has_plain_cluster: bool,
    /// Whether `replace_after` was set, and so counts as consent for the clients in `JOIN`. A default does not.
    pub(crate) promotes_listed: bool,
    /// Set only in tests.
    pub(crate) interceptor: Option<std::sync::Arc<dyn crate::api::intercept::TestHooks>>,
}

impl Default for EmbedConfig {
    fn default() -> Self {
        EmbedConfig {
            backend: Backend::Embedded,
            addr: Vec::new(),
            join: Vec::new(),
            servers: Servers::Auto,
            bootstrap: true,
            bootstrap_delay: BOOTSTRAP_DELAY,
            zone: String::new(),
            eligible: true,
            leader_priority: DEFAULT_PRIORITY,
            advertise_name: None,
            listen_ip: None,
            advertise_ip: None,
            client_port: CLIENT_PORT,
            peer_port: PEER_PORT,
            hostname: "node".into(),
            data_dir: "/var/lib/quorate".into(),
            wal_dir: None,
            token: Token::default(),
            previous_token: Token::default(),
            tls_mode: TlsMode::Auto,
            cert_lifetime: CERT_LIFETIME,
            start_timeout: Duration::from_secs(60),
            promote_timeout: PROMOTE_TIMEOUT,
            replace_after: None,
            tls: TlsFiles::default(),
            peer_tls: TlsFiles::default(),
            plaintext: false,
            etcd_tls: TlsFiles::default(),
            username: String::new(),
            password: Secret::default(),
            namespace: String::new(),
            mirror: Vec::new(),
            mirror_max_bytes: crate::config::MIRROR_BYTES_MAX,
            health_port: None,
            backup: None,
            auto_restore: false,
            thread_hook: None,
            misread: Vec::new(),
            unknown: Vec::new(),
            mentions: Vec::new(),
            has_plain_cluster: false,
            promotes_listed: false,
            interceptor: None,
            server: Config {
                auto_compaction_mode: AutoCompactionMode::Revision,
                auto_compaction_retention: REVISIONS_KEPT.into(),
                compacts_for_space: true,
                ..Config::default()
            },
        }
    }
}

fn invalid<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::Config(text.into()))
}

impl EmbedConfig {
    crate::util::setters::setters! {
        with_backend(backend: Backend);
        with_addr(addr: each Url);
        with_join(join: each String);
        with_servers(servers: Servers);
        with_hostname(hostname: into String);
        with_zone(zone: into String);
        with_eligible(eligible: bool);
        with_advertise_ip(advertise_ip: some IpAddr);
        with_listen_ip(listen_ip: some IpAddr);
        with_client_port(client_port: u16);
        with_peer_port(peer_port: u16);
        with_health_port(health_port: some u16);
        with_data_dir(data_dir: into PathBuf);
        with_thread_hook(thread_hook: some crate::config::ThreadHook);
        with_token(token: Token);
        with_tls(tls: TlsFiles);
        with_plaintext(plaintext: bool);
        with_namespace(namespace: into String);
        with_mirror(mirror: each String);
        with_mirror_max_bytes(mirror_max_bytes: usize);
        with_replace_after(replace_after: some Duration);
        with_backup(backup: some BackupConfig);
        with_auto_restore(auto_restore: bool);
    }

    /// Sets [`memory_limit`](Config::memory_limit) of [`server`](Self::server), in bytes. It also covers the node's own ports, but not its
    /// mirror. A container needs 1.25 times this limit, plus the memory of the mirror and of the host.
    #[must_use]
    pub fn with_memory_limit(mut self, bytes: usize) -> Self {
        self.server.memory_limit = Some(bytes);
        self
    }

    /// Sets [`max_connections`](Config::max_connections) of [`server`](Self::server). It covers all ports of the node, in any role.
    #[must_use]
    pub fn with_max_connections(mut self, connections: usize) -> Self {
        self.server.max_connections = Some(connections);
        self
    }

    /// Checks every setting by itself and against the others, and normalizes the JOIN list.
    ///
    /// # Errors
    /// [`Error::Config`] for the first invalid setting.
    pub fn validate(&mut self) -> Result<()> {
        if self.promote_timeout.is_zero() {
            return invalid("KV_PROMOTE_TIMEOUT is 0s; a node needs some time to restart and to fetch the data, such as 5m");
        }
        if self.replace_after.is_some_and(|after| after.is_zero()) {
            return invalid("KV_REPLACE_AFTER is 0s; a server needs some time to restart, such as 3m; `never` disables replacement");
        }
        if self.start_timeout.is_zero() {
            return invalid("KV_START_TIMEOUT is 0s; a start needs some time, such as 1m");
        }

        self.server.validate_budget()?;
        self.validate_backup()?;
        if !self.mirror.is_empty() && self.mirror_max_bytes == 0 {
            return invalid("KV_MIRROR_MAX_BYTES is 0; it must be a positive number of bytes");
        }

        match self.backend {
            Backend::Etcd => self.validate_etcd()?,
            Backend::Embedded => self.validate_embedded()?,
        }
        protections::check(self)
    }

    /// Settles [`replace_after`](Self::replace_after) at the start of a node. From then on, `None` means never.
    pub(super) fn resolve_replacement(&mut self, is_supervised: bool) {
        let default = (is_supervised && self.backend == Backend::Embedded).then_some(REPLACE_AFTER);
        self.promotes_listed = self.replace_after.is_some_and(|after| after != NEVER);
        self.replace_after = self.replace_after.or(default).filter(|after| *after != NEVER);
    }

    /// Makes all paths absolute, because files are opened again later, when the working directory may have changed; see [`paths`].
    pub(super) fn resolve_paths(&mut self) {
        paths::resolve(self.wal_dir.iter_mut().chain([&mut self.data_dir]));
        for files in [&mut self.tls, &mut self.peer_tls, &mut self.etcd_tls] {
            files.resolve_paths();
        }
        if let Some(backup) = &mut self.backup {
            backup.resolve_paths();
        }
        self.server.resolve_paths();
    }

    fn validate_etcd(&self) -> Result<()> {
        if self.addr.is_empty() {
            return invalid("KV_ADDR is not set; with KV_BACKEND=etcd it must name the endpoints of etcd");
        }
        if self.replace_after.is_some_and(|after| after != NEVER) {
            return invalid("KV_REPLACE_AFTER is set, but KV_BACKEND is etcd, which manages its own members; unset it");
        }

        // Only a node with a mirror listens at the local endpoint.
        let endpoint = self.endpoint_address();
        let is_own = |url: &&Url| url.listen_ip() == Some(endpoint.ip()) && url.port() == Some(endpoint.port());
        if !self.mirror.is_empty()
            && let Some(url) = self.addr.iter().find(is_own)
        {
            return invalid(format!("KV_ADDR has {url}, where this node serves its mirror; change KV_CLIENT_PORT"));
        }

        tls::validate(self)
    }

    fn validate_embedded(&mut self) -> Result<()> {
        if !self.addr.is_empty() {
            return invalid("KV_ADDR is set, but KV_BACKEND is embedded; unset it, or set KV_BACKEND=etcd");
        }
        if self.data_dir.as_os_str().is_empty() {
            return invalid("KV_DATA_DIR is empty; name a directory");
        }
        if self.wal_dir.as_ref().is_some_and(|dir| dir.as_os_str().is_empty()) {
            return invalid("KV_WAL_DIR is empty; name a directory, or leave it out");
        }

        self.has_plain_cluster = tls::has_plain_cluster(self);
        tls::validate(self)?;
        self.member().validate()?;

        if !is_name(&self.hostname) {
            let hint = "it must be a name without commas, equals signs and surrounding whitespace";
            return invalid(format!("HOSTNAME is {:?}; {hint}", self.hostname));
        }
        if self.zone.len() > ZONE_BYTES_MAX || self.zone.chars().any(char::is_control) {
            return invalid(format!("KV_ZONE is {:?}; it must have at most {ZONE_BYTES_MAX} bytes, and no control characters", self.zone));
        }
        if let Some(name) = &self.advertise_name {
            let checked = host::name(name).map_err(|why| Error::Config(format!("ADVERTISE_IP is {name:?}; {why}")))?;
            self.advertise_name = Some(checked);
        }

        if self.client_port == self.peer_port {
            return invalid(format!("KV_CLIENT_PORT and KV_PEER_PORT are both {}; change one of them", self.peer_port));
        }
        if let Some(port) = self.health_port.filter(|port| [self.client_port, self.peer_port].contains(port)) {
            return invalid(format!("KV_HEALTH_PORT is {port}, the same as KV_CLIENT_PORT or KV_PEER_PORT; change one of them"));
        }

        self.validate_join()
    }

    fn validate_backup(&self) -> Result<()> {
        if self.auto_restore && self.backup.is_none() {
            return invalid("KV_RESTORE is auto, but KV_BACKUP_STORE is not set; name the store to restore from");
        }
        let Some(backup) = &self.backup else { return Ok(()) };
        if backup.dir.as_os_str().is_empty() {
            let hint = "the other settings of backups need it: a directory, or a URL such as s3://bucket/prefix";
            return invalid(format!("KV_BACKUP_STORE is not set; {hint}"));
        }
        if let Err(hint) = BackupLocation::parse_text(&backup.dir) {
            return invalid(format!("KV_BACKUP_STORE is {:?}; {hint}", redacted_location(&backup.dir)));
        }
        if self.backend == Backend::Etcd {
            return invalid("KV_BACKUP_STORE is set, but KV_BACKEND is etcd; unset it, and back etcd up with its own tools");
        }
        backup.validate()
    }

    fn validate_join(&mut self) -> Result<()> {
        if self.join.iter().all(|entry| entry.trim().is_empty()) {
            let hint = "it must name the nodes that may bootstrap the cluster, even if this is the only node: JOIN=$ADVERTISE_IP";
            return invalid(format!("JOIN is blank; {hint}"));
        }
        if self.join.len() > JOIN_MAX {
            return invalid(format!("JOIN has {} entries; it may have {JOIN_MAX}, and three or five are enough", self.join.len()));
        }

        let mut join: Vec<String> = Vec::new();
        for entry in &self.join {
            let one = address(entry, self.peer_port).map_err(|why| Error::Config(format!("JOIN has {:?}; {why}", without_user(entry))))?;
            if join.contains(&one) {
                return invalid(format!("JOIN has {one} twice; remove one"));
            }
            join.push(one);
        }
        self.join = join;

        match self.founders() {
            // A DNS name may stand for several machines, so a list with a name may have fewer entries than servers.
            servers if servers > self.join.len() && !self.join.iter().any(|entry| host::may_name_several(entry)) => {
                let hint = format!("name {servers} or more, or a DNS name with a record for each node");
                return invalid(format!("KV_SERVERS is {servers}, but JOIN has {} entries; {hint}", self.join.len()));
            }
            _ => {}
        }

        match (&self.advertise_name, self.known_ip()) {
            (Some(name), _) => self.check_host(name),
            (None, Some(own)) => self.check_ip(own),
            // The address is checked later, when the node has detected it.
            (None, None) => Ok(()),
        }
    }

    /// Checks this node's address against the JOIN list and the certificates.
    pub(super) fn check_ip(&self, own: IpAddr) -> Result<()> {
        if own.is_unspecified() {
            let hint = "it must be the one address at which others reach this node; KV_LISTEN_IP sets the address to listen on";
            return invalid(format!("ADVERTISE_IP is {own}; {hint}"));
        }
        self.check_host(&own.to_string())
    }

    /// As [`check_ip`](Self::check_ip), for a DNS name or an IP address in text form.
    fn check_host(&self, own: &str) -> Result<()> {
        for entry in &self.join {
            if is_loopback(entry) != is_loopback(own) {
                let (named, why) = if is_loopback(entry) {
                    (entry.as_str(), "every node would reach itself there, and bootstrap a cluster of its own")
                } else {
                    ("ADVERTISE_IP", "no other node can reach it")
                };
                let hint = "use addresses at which the nodes reach each other, or only loopback addresses for nodes on one machine";
                return invalid(format!("JOIN has {entry} and ADVERTISE_IP is {own}: {named} is a loopback address, and {why}; {hint}"));
            }
        }

        if !self.is_on_loopback() && !self.is_tls() && !self.uses_own_ca() && !self.plaintext {
            // If the advertised address is on loopback, it is KV_LISTEN_IP that exposes the node.
            let own = match self.listen_ip {
                Some(ip) if is_loopback(own) => ip.to_string(),
                _ => own.to_owned(),
            };
            let hint =
                "set KV_TOKEN to a long secret, or KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, or KV_PLAINTEXT=true if the network is trusted";
            return invalid(format!("the nodes would use plain text: KV_TLS_CA is not set, and this node's address is {own}; {hint}"));
        }
        Ok(())
    }

    /// Whether the node's server listens on all addresses, and so has to share its port with the local endpoint, which serves the mirror on
    /// loopback. Loopback connections then reach the endpoint, because the operating system prefers the more specific address.
    pub(super) fn shares_client_port(&self) -> bool {
        self.backend == Backend::Embedded && !self.mirror.is_empty() && self.listening_ip().is_ok_and(|ip| ip.is_unspecified())
    }

    /// Whether only this machine can reach the nodes.
    pub(super) fn is_on_loopback(&self) -> bool {
        self.join.iter().all(|entry| is_loopback(entry)) && self.listen_ip.is_none_or(|ip| ip.is_loopback())
    }

    /// The settings of this node's server, with neutral values for the names and addresses that the node fills in later.
    pub(super) fn member(&self) -> Config {
        let neutral = Config::default();
        // The TLS settings of the client port and of the peer port.
        let (client_transport_security, peer_transport_security) = tls::planes(self);
        // `compacts_for_space` lets the server keep less history than the retention says, when the quota or the memory is nearly used up.
        // Allow that only for the default retention.
        let has_default_retention =
            self.server.auto_compaction_mode == AutoCompactionMode::Revision && self.server.auto_compaction_retention == REVISIONS_KEPT;
        let mut config = Config {
            compacts_for_space: self.server.compacts_for_space && has_default_retention,
            client_transport_security,
            peer_transport_security,
            name: neutral.name,
            // Any directory will do; if unset, it would be derived from the name.
            data_dir: Some(self.data_dir.clone()),
            wal_dir: None,
            listen_client_urls: Vec::new(),
            advertise_client_urls: Vec::new(),
            listen_peer_urls: Vec::new(),
            initial_advertise_peer_urls: Vec::new(),
            initial_cluster: String::new(),
            initial_cluster_token: neutral.initial_cluster_token,
            initial_cluster_state: neutral.initial_cluster_state,
            ..self.server.clone()
        };
        if !self.mirror.is_empty() {
            config.forbid_unnamed_origins();
        }
        config
    }

    /// Returns the log directory of the node with this id, if the log is stored outside the data directory.
    pub(super) fn log_dir(&self, node: impl std::fmt::Display) -> Option<PathBuf> {
        self.wal_dir.as_ref().map(|dir| dir.join(node.to_string()))
    }

    /// Whether TLS is used between this node and other nodes, and between its server and clients.
    pub fn is_tls(&self) -> bool {
        !self.tls.is_empty() || (self.uses_own_ca() && self.tls_mode != TlsMode::Prepare)
    }

    /// Whether this node gets its certificate from the cluster's own CA.
    pub(super) fn uses_own_ca(&self) -> bool {
        let is_wanted = self.tls_mode != TlsMode::Auto || (!self.plaintext && !self.has_plain_cluster);
        self.backend == Backend::Embedded && self.tls.is_empty() && self.token.is_set() && is_wanted
    }

    /// How many servers the cluster should have, if each entry of `JOIN` is one machine.
    pub fn founders(&self) -> usize {
        self.servers_for(self.join.len())
    }

    /// Whether the number of servers follows from the number of machines in `JOIN`.
    pub(super) fn has_auto_servers(&self) -> bool {
        self.servers == Servers::Auto
    }

    /// How many servers the cluster should have, if `JOIN` names this many machines.
    pub(super) fn servers_for(&self, machines: usize) -> usize {
        match self.servers {
            Servers::One => 1,
            Servers::Auto if machines < 3 => 1,
            Servers::Three | Servers::Auto => 3,
            Servers::Five => 5,
        }
    }

    /// Returns this node's configured address, or else the source address from which the node would send to the first IP address in the
    /// JOIN list to which it has a route. Nothing is sent, and no name is resolved; a node whose JOIN list has only names detects its
    /// address when it starts.
    ///
    /// # Errors
    /// [`Error::Config`] when the address is not known.
    pub fn advertised_ip(&self) -> Result<IpAddr> {
        let unknown = || Error::Config("ADVERTISE_IP is not set, and cannot be derived from JOIN; set it to this node's address".into());
        self.known_ip().ok_or_else(unknown)
    }

    /// If this node's address is not known, derives it from the names in the JOIN list, as the node's start would. Blocks while it resolves
    /// each name once.
    pub(super) fn resolve_advertised_ip(&mut self) -> Result<()> {
        if self.advertise_name.is_some() || self.known_ip().is_some() {
            return Ok(());
        }
        let addresses = self.join.iter().filter_map(|name| std::net::ToSocketAddrs::to_socket_addrs(name).ok()).flatten();
        // Many machines resolve their own name to loopback.
        self.advertise_ip = addresses.filter_map(source_ip).find(|ip| !ip.is_loopback());
        self.advertise_ip.map_or(Ok(()), |ip| self.check_ip(ip))
    }

    /// Whether `JOIN` is known not to lead to this node. A name that does not resolve may lead anywhere. Blocks while it resolves names.
    pub(super) fn is_outside_join(&self) -> bool {
        let resolve = |address: &str| std::net::ToSocketAddrs::to_socket_addrs(address).map(Vec::from_iter).ok();
        let Some(own) = self.peer_url().ok().and_then(|url| resolve(host_port(&url.to_string()))) else { return false };
        self.join.iter().all(|entry| resolve(entry).is_some_and(|addresses| addresses.iter().all(|address| !own.contains(address))))
    }

    /// The configured address, or else the source address of the route to the first reachable IP address in `JOIN`. Names are skipped.
    fn known_ip(&self) -> Option<IpAddr> {
        let address = |entry: &String| {
            let (host, port) = host_and_port(entry, self.peer_port).ok()?;
            let ip = if host == "localhost" { Some(Ipv4Addr::LOCALHOST.into()) } else { host.parse::<IpAddr>().ok() };
            Some(SocketAddr::new(ip?, port))
        };
        self.advertise_ip.or_else(|| self.join.iter().filter_map(address).find_map(source_ip))
    }

    /// The URL at which other nodes reach this one.
    ///
    /// # Errors
    /// As [`advertised_ip`](Self::advertised_ip).
    pub fn peer_url(&self) -> Result<Url> {
        self.url(self.peer_port)
    }

    /// The URL at which clients reach this node's server, if the node is a server.
    ///
    /// # Errors
    /// As [`advertised_ip`](Self::advertised_ip).
    pub fn client_url(&self) -> Result<Url> {
        self.url(self.client_port)
    }

    fn url(&self, port: u16) -> Result<Url> {
        let address = match &self.advertise_name {
            Some(name) => format!("{name}:{port}"),
            None => SocketAddr::new(self.advertised_ip()?, port).to_string(),
        };
        node_url(&address, self.is_tls()).parse()
    }

    /// The address of the local [endpoint](crate::embed::lifecycle::endpoint). A node that listens on a loopback IP uses that IP, so that
    /// nodes on one machine do not collide.
    pub(super) fn endpoint_address(&self) -> SocketAddr {
        let own = self.listen_ip.or_else(|| self.listening_ip().ok()).filter(IpAddr::is_loopback);
        SocketAddr::new(own.unwrap_or(Ipv4Addr::LOCALHOST.into()), self.client_port)
    }

    /// The address on which the node's ports listen.
    pub(super) fn listening_ip(&self) -> Result<IpAddr> {
        match (self.listen_ip, &self.advertise_name) {
            (Some(ip), _) => Ok(ip),
            (None, Some(name)) => Ok(if is_loopback(name) { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED }.into()),
            (None, None) => self.advertised_ip(),
        }
    }

    pub(super) fn listen_url(&self, port: u16) -> Result<Url> {
        node_url(&SocketAddr::new(self.listening_ip()?, port).to_string(), self.is_tls()).parse()
    }

    /// The entries of `KV_ADDR`, as `host:port`.
    pub(super) fn etcd_addresses(&self) -> Vec<String> {
        self.addr.iter().filter(|url| url.port().is_some()).map(|url| host_port(&url.to_string()).to_owned()).collect()
    }

    /// The peer URLs of the JOIN list.
    pub(super) fn join_urls(&self) -> Vec<String> {
        self.join.iter().map(|entry| node_url(entry, self.is_tls())).collect()
    }
}
