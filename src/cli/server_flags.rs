//! The flags of a server, and the parsers of their values. The tables of flags drive `--help` and the parsing of the command line, the
//! environment variables and the configuration file.
//!
//! An etcd flag that quorate does not support is treated in one of three ways:
//! - It is [rejected](FlagEffect::Unsupported) if ignoring it would weaken security, lose data or build a different cluster than requested.
//! - It is [ignored](FlagEffect::Ignored), with a warning, if the operator loses an etcd feature.
//! - It is silently [accepted](FlagEffect::Accepted) if nothing is lost. Such a flag tunes a part of etcd that quorate does not have, or
//!   requests behaviour that is always on.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::feature_gates;
use super::flag::FlagEffect::{self, Accepted, Ignored, Unsupported};
use super::flag::ValueKind::{self, Amount, Any, Bool, Duration as Time, List, Number, Size, Text};
use super::flag::{Flag, Parsed, accepted, boolean, int, list, one_of, path, set, size, sorted, text, uint, undescribed, urls};
use super::log_config::{LogFormat, LogLevel, LogOutput, ROTATION_JSON};
use super::settings::ServerSettings;
use crate::config::{
    AutoCompactionMode, ClusterState, Password, TlsVersion, Url, WATCH_PROGRESS_INTERVAL_MIN, parse_duration, parse_endpoints,
};

// The reasons that `UNUSED_FLAGS` gives for not using a flag.
const DISCOVERY: &str = "v2 discovery is not supported; use discovery-endpoints or discovery-srv, or name the members in initial-cluster";
const V2: &str = "etcd's v2 API is not supported; use v3";
const BACKEND: &str = "the storage engine has no such setting";
const ALWAYS: &str = "this is always enabled";
const TUNES_UNSUPPORTED: &str = "it only tunes an unsupported feature";
const OBSOLETE: &str = "etcd ignores it, too";

/// A flag that is an instruction rather than a setting.
const fn command(name: &'static str, kind: ValueKind, help: &'static str) -> Flag<ServerSettings> {
    Flag { name, kind, default: "", help, group: "General", effect: FlagEffect::Command }
}

const MEMBER: &str = "Member";
const CLUSTER: &str = "Clustering";
const SECURITY: &str = "Security";
const AUTH: &str = "Auth";
const BACKUPS: &str = "Backups (not etcd flags)";
const COMPACTION: &str = "Auto compaction";
const MONITORING: &str = "Monitoring";
const LOGGING: &str = "Logging";
const TRACING: &str = "Distributed tracing";
const UNSAFE: &str = "Unsafe";

/// `None` stands for `auto`, which the binary resolves before it starts the server.
const CLUSTER_STATES: &[(&str, Option<ClusterState>)] =
    &[("new", Some(ClusterState::New)), ("existing", Some(ClusterState::Existing)), ("auto", None)];
/// Whether a member may restore its cluster from the backup store by itself.
const RESTORE_MODES: &[(&str, bool)] = &[("never", false), ("auto", true)];
pub(super) const MIN_VERSIONS: &[(&str, TlsVersion)] =
    &[("", TlsVersion::V1_2), ("TLS1.2", TlsVersion::V1_2), ("TLS1.3", TlsVersion::V1_3)];
pub(super) const MAX_VERSIONS: &[(&str, Option<TlsVersion>)] =
    &[("", None), ("TLS1.2", Some(TlsVersion::V1_2)), ("TLS1.3", Some(TlsVersion::V1_3))];
const COMPACTION_MODES: &[(&str, AutoCompactionMode)] =
    &[("", AutoCompactionMode::Periodic), ("periodic", AutoCompactionMode::Periodic), ("revision", AutoCompactionMode::Revision)];
const LOG_FORMATS: &[(&str, LogFormat)] = &[("", LogFormat::Json), ("json", LogFormat::Json), ("console", LogFormat::Console)];
/// etcd's `dpanic`, `panic` and `fatal` map to `error`, so that the reason for an exit is always logged.
#[rustfmt::skip]
const LOG_LEVELS: &[(&str, LogLevel)] = &[
    ("", LogLevel::Info), ("debug", LogLevel::Debug), ("info", LogLevel::Info), ("warn", LogLevel::Warn), ("warning", LogLevel::Warn), ("error", LogLevel::Error),
    ("dpanic", LogLevel::Error), ("panic", LogLevel::Error), ("fatal", LogLevel::Error),
];

/// The flags that `--help` describes, in the order shown there. A `set!` row has the group, the name, the type, the default, the help text,
/// and finally `field = parser`.
#[rustfmt::skip]
pub(super) static FLAGS: &[Flag<ServerSettings>] = &[
    command("config-file", Text,
        "Path of a YAML or JSON configuration file. If set, all other flags and ETCD_ variables are ignored, except the root password."),
    command("version", Bool, "Print the versions and exit."),

    set!(MEMBER, "name", Text, "default", "Human-readable name of this member.", config.name = text),
    set!(MEMBER, "data-dir", Text, "", "Path of the data directory. Empty: <name>.etcd.", config.data_dir = path),
    set!(MEMBER, "wal-dir", Text, "", "Path of a separate directory for the write-ahead log. Empty: inside the data directory.", config.wal_dir = path),
    set!(MEMBER, "listen-client-urls", List, "http://localhost:2379", "Comma-separated URLs to listen on for client traffic: gRPC, and HTTP unless listen-client-http-urls is set.", config.listen_client_urls = urls_or("http://localhost:2379")),
    set!(MEMBER, "listen-peer-urls", List, "http://localhost:2380", "Comma-separated URLs to listen on for peer traffic.", config.listen_peer_urls = urls_or("http://localhost:2380")),
    set!(MEMBER, "listen-client-http-urls", List, "", "Comma-separated URLs to listen on for clients' HTTP traffic only; listen-client-urls then serve gRPC only.", config.listen_client_http_urls = urls),
    set!(MEMBER, "heartbeat-interval", Number, "100", "Time between heartbeats of the leader, in milliseconds.", config.heartbeat_interval_ms = uint),
    set!(MEMBER, "election-timeout", Number, "1000", "Time without a heartbeat after which a follower starts an election, in milliseconds. At least 5 heartbeat intervals.", config.election_timeout_ms = uint),
    accepted(MEMBER, "snapshot-count", Number, "10000", "No effect: the log is truncated as soon as the state is stored."),
    set!(MEMBER, "snapshot-catchup-entries", Number, "5000", "Log entries to retain for slow followers. A follower that lags further behind receives a snapshot.", config.snapshot_catchup_entries = uint),
    set!(MEMBER, "quota-backend-bytes", Size, "0", "Maximum size of the stored data in bytes; beyond it writes fail and the NOSPACE alarm is raised. 0: 2 GiB. Negative: no quota.", config.quota_backend_bytes = size),
    set!(MEMBER, "max-txn-ops", Number, "128", "Maximum number of operations in a transaction.", config.max_txn_ops = uint),
    set!(MEMBER, "max-request-bytes", Size, "1572864", "Maximum size of a client request in bytes; never more than 32505856.", config.max_request_bytes = size),
    set!(MEMBER, "max-concurrent-streams", Number, "4294967295", "Maximum number of concurrent gRPC streams of a client connection; never more than 16384.", config.max_concurrent_streams = or_default(u32::MAX)),
    accepted(MEMBER, "grpc-keepalive-min-time", Time, "5s", "No effect: clients are not disconnected for frequent pings."),
    set!(MEMBER, "grpc-keepalive-interval", Time, "2h", "Time after which an idle client connection is pinged. 0: never.", config.grpc_keepalive_interval = parse_duration),
    set!(MEMBER, "grpc-keepalive-timeout", Time, "20s", "Time to wait for a ping response before the connection is closed. 0: no limit.", config.grpc_keepalive_timeout = parse_duration),
    set!(MEMBER, "socket-reuse-port", Bool, "false", "Let other processes listen on the same ports (SO_REUSEPORT).", config.socket_reuse_port = boolean),
    set!(MEMBER, "enable-grpc-gateway", Bool, "true", "Serve the JSON gateway, /v3/..., on the client URLs.", config.enable_grpc_gateway = boolean),
    Flag { name: "feature-gates", kind: List, default: "", help: "Comma-separated feature gates of etcd, as Gate=true. InitialCorruptCheck and CompactHashCheck are on by default.", group: MEMBER, effect: FlagEffect::Set(feature_gates::set) },
    set!(MEMBER, "threads", Number, "0", "Number of threads that serve clients, at most 256. 0: the number of CPUs that the cgroup and CPU set allow, minus one. Not an etcd flag.", config.threads = uint),
    set!(MEMBER, "value-cache-bytes", Size, "0", "Maximum size of the in-memory cache of stored values, in bytes. 0: half of the quota, at most a quarter of the memory that the machine and cgroup allow. Not an etcd flag.", config.value_cache_bytes = size_unless_zero),
    set!(MEMBER, "memory-limit", Size, "0", "Memory budget that sets the sizes of caches and buffers, such as 512Mi or 1.5G; at least 128Mi. A container needs 1.25 times as much. 0: each buffer has a fixed limit. Not an etcd flag.", config.memory_limit = size_unless_zero),
    set!(MEMBER, "memory-ceiling", Size, "0", "Memory at which the process would be killed. The NOSPACE alarm is raised before keys, revisions and leases fill it. Needs memory-limit. 0: the limit of the cgroup. Not an etcd flag.", config.memory_ceiling = size_unless_zero),
    set!(MEMBER, "max-connections", Number, "0", "Maximum number of connections on all ports together; at least 64. 0: derived from the limit of open files, at most 60000. Not an etcd flag.", config.max_connections = unless_zero),

    set!(CLUSTER, "advertise-client-urls", List, "", "Comma-separated client URLs of this member to advertise. Empty: the listen-client-urls.", config.advertise_client_urls = urls),
    set!(CLUSTER, "initial-advertise-peer-urls", List, "", "Comma-separated peer URLs of this member to advertise to the cluster. Empty: those in initial-cluster, or else the listen-peer-urls.", config.initial_advertise_peer_urls = urls),
    set!(CLUSTER, "initial-cluster", Text, "", "Members to bootstrap the cluster with, as name=url,name=url. Empty: only this member.", config.initial_cluster = text),
    Flag { name: "initial-cluster-state", kind: Text, default: "", help: "For a member without data: 'new' to bootstrap a cluster once a majority is up, 'existing' to join one that has added it, or 'auto' to join the members in initial-cluster without `etcdctl member add`, and to bootstrap only if none of them has data. Unset: like 'new', but all members must be up.", group: CLUSTER, effect: FlagEffect::Set(set_cluster_state) },
    set!(CLUSTER, "discovery-srv", Text, "", "Domain whose DNS SRV records list the members to bootstrap with: _etcd-server-ssl._tcp and _etcd-server._tcp.", config.discovery.srv = text),
    set!(CLUSTER, "discovery-srv-name", Text, "", "Suffix of those service names, as in _etcd-server-<name>._tcp.", config.discovery.srv_name = text),
    set!(CLUSTER, "discovery-token", Text, "", "Token by which the members of a new cluster find each other at discovery-endpoints.", config.discovery.token = text),
    set!(CLUSTER, "discovery-endpoints", List, "", "Comma-separated client URLs of the discovery cluster, which holds the new cluster's size in the key /_etcd/registry/<token>/_config/size.", config.discovery.endpoints = endpoints),
    set!(CLUSTER, "discovery-dial-timeout", Time, "2s", "Timeout for connecting to the discovery endpoints.", config.discovery.dial_timeout = parse_duration),
    set!(CLUSTER, "discovery-request-timeout", Time, "5s", "Timeout for a request to the discovery endpoints.", config.discovery.request_timeout = parse_duration),
    set!(CLUSTER, "discovery-cacert", Text, "", "Path of the CA certificates to verify the discovery endpoints with.", config.discovery.tls.ca = path),
    set!(CLUSTER, "discovery-cert", Text, "", "Path of the client certificate for the discovery endpoints.", config.discovery.tls.cert = path),
    set!(CLUSTER, "discovery-key", Text, "", "Path of the private key of discovery-cert.", config.discovery.tls.key = path),
    set!(CLUSTER, "discovery-insecure-skip-tls-verify", Bool, "false", "Do not verify the certificates of the discovery endpoints; for tests only.", config.discovery.insecure_skip_tls_verify = boolean),
    set!(CLUSTER, "discovery-user", Text, "", "User for the discovery endpoints: name, or name:password.", config.discovery.user = text),
    set!(CLUSTER, "discovery-password", Text, "", "Password of discovery-user.", config.discovery.password = text),
    set!(CLUSTER, "initial-cluster-token", Text, "etcd-cluster", "Token of the cluster during bootstrap. It gives clusters with the same members different IDs.", config.initial_cluster_token = text),
    set!(CLUSTER, "strict-reconfig-check", Bool, "true", "Reject membership changes that could lose the quorum.", config.strict_reconfig_check = boolean),
    set!(CLUSTER, "pre-vote", Bool, "true", "Run a pre-vote round before an election, so that a member that rejoins does not disrupt the leader.", config.pre_vote = boolean),
    set!(CLUSTER, "max-learners", Number, "1", "Maximum number of learners in the cluster.", config.max_learners = uint),

    set!(SECURITY, "cert-file", Text, "", "Path of the client server's TLS certificate, in PEM.", config.client_transport_security.cert_file = path),
    set!(SECURITY, "key-file", Text, "", "Path of the client server's TLS private key, in PEM.", config.client_transport_security.key_file = path),
    set!(SECURITY, "trusted-ca-file", Text, "", "Path of the CA certificates to verify clients with, in PEM. If set, clients need a certificate.", config.client_transport_security.trusted_ca_file = path),
    set!(SECURITY, "client-cert-auth", Bool, "false", "Require client certificates, from trusted-ca-file or else from the system's CAs, and log clients in by them.", config.client_transport_security.client_cert_auth = boolean),
    set!(SECURITY, "client-cert-file", Text, "", "No effect: the JSON gateway calls the member without a connection.", config.client_transport_security.client_cert_file = path),
    set!(SECURITY, "client-key-file", Text, "", "No effect, like client-cert-file. Set both or neither.", config.client_transport_security.client_key_file = path),
    set!(SECURITY, "client-crl-file", Text, "", "Path of certificate revocation lists, in PEM or DER. Clients with a certificate on them are rejected.", config.client_transport_security.crl_file = path),
    set!(SECURITY, "auto-tls", Bool, "false", "Generate the client server's certificate if cert-file is not set. Clients cannot verify it without a copy.", config.client_transport_security.auto_tls = boolean),
    set!(SECURITY, "client-cert-allowed-hostname", List, "", "Comma-separated host names, one of which a client certificate must be valid for. Empty: any.", config.client_transport_security.allowed_hostname = list),
    set!(SECURITY, "client-cert-allowed-cn", List, "", "Comma-separated common names, one of which a client certificate must have. Empty: any. Not an etcd flag.", config.client_transport_security.allowed_cn = list),
    set!(SECURITY, "peer-cert-file", Text, "", "Path of the peer server's TLS certificate, in PEM.", config.peer_transport_security.cert_file = path),
    set!(SECURITY, "peer-key-file", Text, "", "Path of the peer server's TLS private key, in PEM.", config.peer_transport_security.key_file = path),
    set!(SECURITY, "peer-client-cert-file", Text, "", "Path of the certificate for connections to other peers, in PEM. Empty: peer-cert-file.", config.peer_transport_security.client_cert_file = path),
    set!(SECURITY, "peer-client-key-file", Text, "", "Path of the private key for connections to other peers, in PEM. Empty: peer-key-file.", config.peer_transport_security.client_key_file = path),
    set!(SECURITY, "peer-trusted-ca-file", Text, "", "Path of the CA certificates to verify peers with, in PEM. If set, peers need a certificate. Empty: the system's CAs.", config.peer_transport_security.trusted_ca_file = path),
    set!(SECURITY, "peer-client-cert-auth", Bool, "false", "Require certificates of peers that connect. peer-trusted-ca-file implies it.", config.peer_transport_security.client_cert_auth = boolean),
    set!(SECURITY, "peer-crl-file", Text, "", "Path of certificate revocation lists, in PEM or DER. Peers with a certificate on them are rejected.", config.peer_transport_security.crl_file = path),
    set!(SECURITY, "peer-auto-tls", Bool, "false", "Generate the peer server's certificate if peer-cert-file is not set. Members then accept any certificate.", config.peer_transport_security.auto_tls = boolean),
    set!(SECURITY, "self-signed-cert-validity", Number, "1", "Validity of the generated certificates, in years.", config.self_signed_cert_validity = uint),
    set!(SECURITY, "peer-cert-allowed-cn", List, "", "Comma-separated common names, one of which a peer certificate must have. Empty: any.", config.peer_transport_security.allowed_cn = list),
    set!(SECURITY, "peer-cert-allowed-hostname", List, "", "Comma-separated host names, one of which a peer certificate must be valid for. Empty: any.", config.peer_transport_security.allowed_hostname = list),
    set!(SECURITY, "peer-skip-client-san-verification", Bool, "false", "Do not check that a peer's certificate is valid for the address it connects from.", config.peer_transport_security.skip_client_san_verification = boolean),
    set!(SECURITY, "tls-min-version", Text, "TLS1.2", "Minimum TLS version: TLS1.2 or TLS1.3.", config.tls_min_version = one_of(MIN_VERSIONS)),
    set!(SECURITY, "tls-max-version", Text, "", "Maximum TLS version: TLS1.2 or TLS1.3. Empty: the newest supported.", config.tls_max_version = one_of(MAX_VERSIONS)),
    set!(SECURITY, "cipher-suites", List, "", "Comma-separated TLS 1.2 cipher suites to allow. Empty: all supported.", config.cipher_suites = list),
    set!(SECURITY, "cors", List, "", "Comma-separated origins whose web pages may send requests, such as https://example.org. Empty: none. *: all.", config.cors = list),
    set!(SECURITY, "host-whitelist", List, "*", "Comma-separated host names by which HTTP clients may address the server without TLS. * or empty: all.", config.host_whitelist = or_all),

    set!(AUTH, "auth-token", Text, "simple", "Type of authentication token: 'simple', or 'jwt' with options, as in jwt,pub-key=app.pub,priv-key=app.key,sign-method=RS256,ttl=10m.", config.auth_token = text),
    set!(AUTH, "auth-token-ttl", Number, "300", "Time for which a simple token is valid after its last use, in seconds.", config.auth_token_ttl = seconds_or(300)),
    set!(AUTH, "bcrypt-cost", Number, "10", "Cost of hashing a password with bcrypt, from 4 to 31. Each increment doubles the time.", config.bcrypt_cost = uint),
    set!(AUTH, "root-password", Text, "", "Password of the user root, with which the member enables authentication. Only as a variable or in the configuration file, because every account can read flags. Not an etcd flag.", standalone.root_password = password),
    set!(AUTH, "root-password-file", Text, "", "Path of a file with root's password; it takes precedence over root-password. Not an etcd flag.", standalone.root_password_file = path),
    set!(AUTH, "root-password-reset", Bool, "false", "Replace root's lost password at this start with root-password or root-password-file. Needs a quorum. Not an etcd flag.", standalone.resets_root_password = boolean),

    set!(BACKUPS, "backup-store", Text, "", "Directory or object store URL for backups, shared by all members. The leader writes to it.", standalone.backup.dir = location),
    set!(BACKUPS, "backup-schedule", Text, "", "When to make backups: a cron expression in UTC, or @every 12h.", standalone.backup.schedule = optional_text),
    set!(BACKUPS, "backup-keep", Number, "5", "Keep the newest N backups; 0 keeps all.", standalone.backup.keep = uint),
    set!(BACKUPS, "backup-continuous", Time, "", "Interval at which the committed log is shipped to backup-store. 0: never. Default: 5s, unless backup-schedule is set.", standalone.backup.continuous = interval),
    set!(BACKUPS, "backup-key-file", Text, "", "Path of a file from `quorate backup key`. Backups are encrypted with its first key.", standalone.backup.key_file = path),
    set!(BACKUPS, "restore", Text, "never", "'auto' to restore the latest state in backup-store when all disks are lost, instead of waiting. Needs initial-cluster-state=auto.", standalone.restores = one_of(RESTORE_MODES)),

    set!(COMPACTION, "auto-compaction-mode", Text, "periodic", "Unit of auto-compaction-retention: 'periodic' for time, 'revision' for a number of revisions.", config.auto_compaction_mode = one_of(COMPACTION_MODES)),
    set!(COMPACTION, "auto-compaction-retention", Amount, "0", "History to retain: a duration such as 5m, a number of hours, or (mode 'revision') a number of revisions. 0: auto compaction is off.", config.auto_compaction_retention = text),
    accepted(COMPACTION, "compaction-batch-limit", Number, "1000", "No effect: compaction always runs in short steps."),
    accepted(COMPACTION, "compaction-sleep-interval", Time, "10ms", "No effect: compaction throttles itself."),

    set!(MONITORING, "listen-metrics-urls", List, "", "Comma-separated additional URLs to serve /metrics and /health on.", config.listen_metrics_urls = urls),
    set!(MONITORING, "watch-progress-notify-interval", Time, "10m", "Time between progress notifications of an idle watch that requested them. At least 100ms.", config.watch_progress_notify_interval = progress_interval),
    set!(MONITORING, "experimental-initial-corrupt-check", Bool, "true", "Compare this member's data with that of its peers before serving; a member that differs from the majority does not start. etcd's default is false.", config.initial_corrupt_check = boolean),
    set!(MONITORING, "corrupt-check-time", Time, "0s", "Time between corruption checks, in which the leader compares all members' whole history. 0: never.", config.corrupt_check_time = parse_duration),
    set!(MONITORING, "experimental-compact-hash-check-enabled", Bool, "true", "Let the leader compare the hashes that the members compute at compactions. etcd's default is false.", config.compact_hash_check = boolean),
    set!(MONITORING, "compact-hash-check-time", Time, "1m", "Time between comparisons of the compaction hashes.", config.compact_hash_check_time = parse_duration),
    set!(MONITORING, "scrub-interval", Time, "24h", "Time between checks of all stored data for damage. 0s: never. Not an etcd flag.", config.scrub_interval = parse_duration),
    set!(MONITORING, "warning-apply-duration", Time, "100ms", "Log a warning if an entry takes longer than this to apply.", config.warning_apply_duration = parse_duration),
    set!(MONITORING, "warning-unary-request-duration", Time, "300ms", "Log a warning if a unary request takes longer than this.", config.warning_unary_request_duration = time_or_default(300)),

    Flag { name: "logger", kind: Text, default: "zap", help: "Format of the log lines. Only 'zap', etcd's, is supported.", group: LOGGING, effect: FlagEffect::Set(|_, v| one_of(&[("zap", ())])(v)) },
    set!(LOGGING, "log-level", Text, "info", "Minimum level to log: debug, info, warn, error, panic or fatal.", log.level = log_level),
    set!(LOGGING, "log-format", Text, "json", "Encoding of the log lines: json or console.", log.format = one_of(LOG_FORMATS)),
    set!(LOGGING, "log-outputs", List, "default", "Comma-separated outputs: 'stderr' (the same as 'default'), 'stdout', or paths of files to append to.", log.outputs = outputs),
    set!(LOGGING, "enable-log-rotation", Bool, "false", "Rotate the log file when it is full. Needs a single file in log-outputs.", log.rotation.is_enabled = boolean),
    Flag { name: "log-rotation-config-json", kind: Text, default: ROTATION_JSON, help: "Log rotation settings. maxsize: file size in MiB (0: 100). maxage: days to keep old files (0: no limit). maxbackups: number of old files to keep (0: all).", group: LOGGING, effect: FlagEffect::Set(|settings, value| text(value).map(|json| settings.rotation_json = json)) },

    set!(TRACING, "enable-distributed-tracing", Bool, "false", "Send the spans of requests to an OpenTelemetry collector. Needs a build with the cargo feature 'opentelemetry'.", log.tracing.is_enabled = boolean),
    set!(TRACING, "distributed-tracing-address", Text, "localhost:4317", "Host and port of the collector: OTLP over gRPC, without TLS.", log.tracing.address = text),
    set!(TRACING, "distributed-tracing-service-name", Text, "etcd", "Service name in the spans. Use the same on all members.", log.tracing.service_name = text),
    set!(TRACING, "distributed-tracing-instance-id", Text, "", "Instance ID in the spans. Use a different one on each member.", log.tracing.instance_id = text),
    set!(TRACING, "distributed-tracing-sampling-rate", Number, "0", "Number of requests to sample per million. A request with a trace context follows its caller's sampling decision.", log.tracing.sampling_rate = int),

    set!(UNSAFE, "force-new-cluster", Bool, "false", "Start a new one-member cluster from this member's data, after a majority of members is permanently lost.", config.force_new_cluster = boolean),
    set!(UNSAFE, "unsafe-no-fsync", Bool, "false", "Disable fsync. A crash of the machine then loses acknowledged writes; for tests only.", config.unsafe_no_fsync = boolean),
];

/// etcd's remaining flags. Each row has an effect, a type and a default, followed by the names of the flags that share them.
#[rustfmt::skip]
pub(super) static UNUSED_FLAGS: &[Flag<ServerSettings>] = undescribed! {
    Accepted(BACKEND), Number, "5": "max-snapshots" "max-wals";
    Accepted(BACKEND), Number, "0": "backend-batch-limit" "bootstrap-defrag-threshold-megabytes";
    Accepted(BACKEND), Time, "0s": "backend-batch-interval";
    Accepted(BACKEND), Text, "map": "backend-bbolt-freelist-type";
    Accepted(BACKEND), Bool, "true": "experimental-txn-mode-write-with-shared-buffer";
    Accepted("the first election already starts as early as possible"), Bool, "true": "initial-election-tick-advance";
    Accepted("peer connections have their own timeouts"), Time, "5s": "raft-read-timeout" "raft-write-timeout";
    Accepted("there are no downgrades to check for"), Time, "5s": "downgrade-check-time";
    Accepted(ALWAYS), Bool, "false": "socket-reuse-address" "experimental-enable-lease-checkpoint" "experimental-enable-lease-checkpoint-persist"
        "disable-log-sampling";
    Accepted("all metrics are always exported"), Text, "basic": "metrics";
    Accepted("defragmentation never stops the service"), Bool, "false": "experimental-stop-grpc-service-on-defrag";
    Accepted(TUNES_UNSUPPORTED), Text, "": "discovery-proxy" "v2-deprecation";
    Accepted(TUNES_UNSUPPORTED), Text, "exit": "discovery-fallback";
    Accepted("the discovery connection is short-lived"), Time, "2s": "discovery-keepalive-time";
    Accepted("the discovery connection is short-lived"), Time, "6s": "discovery-keepalive-timeout";
    Accepted("the endpoint's URL scheme selects TLS"), Bool, "true": "discovery-insecure-transport";
    Accepted(TUNES_UNSUPPORTED), Number, "0": "proxy-read-timeout";
    Accepted(TUNES_UNSUPPORTED), Number, "1000": "proxy-dial-timeout";
    Accepted(TUNES_UNSUPPORTED), Number, "5000": "proxy-failure-wait" "proxy-write-timeout";
    Accepted(TUNES_UNSUPPORTED), Number, "30000": "proxy-refresh-interval";
    Accepted(OBSOLETE), Any, "": "cluster-active-size" "cluster-remove-delay" "cluster-sync-interval" "config" "force" "max-result-buffer"
        "max-retry-attempts" "peer-heartbeat-interval" "peer-election-timeout" "retry-interval" "snapshot" "v" "vv";

    Ignored("memory is not locked; turn swap off, or limit it for the service"), Bool, "false": "memory-mlock";
    Ignored("there is no Go runtime to profile; use perf"), Bool, "false": "enable-pprof";
    Ignored(V2), Bool, "false": "enable-v2";
    Ignored(V2), Text, "": "experimental-enable-v2v3";

    Unsupported(DISCOVERY), Text, "": "discovery";
    Unsupported("etcd's v2 proxy is not supported; use v3"), Text, "off": "proxy";
};

fn all() -> impl Iterator<Item = &'static Flag<ServerSettings>> {
    FLAGS.iter().chain(UNUSED_FLAGS)
}

/// Looks up a flag by name. Also returns whether the name is the deprecated form with the prefix `experimental-`.
pub(super) fn find(name: &str) -> Option<(&'static Flag<ServerSettings>, bool)> {
    let exact = |name: &str| all().find(|flag| flag.name == name);
    exact(name).map(|flag| (flag, false)).or_else(|| exact(name.strip_prefix("experimental-")?).map(|flag| (flag, true)))
}

/// The flag whose name is most similar to a misspelt name, if any is similar enough.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    crate::util::spelling::nearest(name, all().map(|flag| flag.name), |name| name)
}

fn set_cluster_state(settings: &mut ServerSettings, value: &str) -> Parsed {
    let state = if value.is_empty() { Some(ClusterState::Unstated) } else { one_of(CLUSTER_STATES)(value)? };
    settings.standalone.is_auto = state.is_none();
    settings.config.initial_cluster_state = state.unwrap_or(ClusterState::New);
    Ok(())
}

fn optional_text(value: &str) -> Parsed<Option<String>> {
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

fn password(value: &str) -> Parsed<Option<Password>> {
    Ok(optional_text(value)?.map(Password))
}

fn location(value: &str) -> Parsed<PathBuf> {
    Ok(value.trim().into())
}

/// Parses a duration that may be left empty.
fn interval(value: &str) -> Parsed<Option<Duration>> {
    (!value.is_empty()).then(|| parse_duration(value)).transpose()
}

/// Parses a number; zero selects the default, as in etcd.
fn or_default<T: TryFrom<i128> + Default + PartialEq + Copy>(default: T) -> impl Fn(&str) -> Parsed<T> {
    move |value| uint(value).map(|number| if number == T::default() { default } else { number })
}

/// Parses a duration; zero selects the default, as in etcd.
fn time_or_default(default_ms: u64) -> impl Fn(&str) -> Parsed<Duration> {
    move |value| parse_duration(value).map(|time| if time.is_zero() { Duration::from_millis(default_ms) } else { time })
}

/// Parses seconds; zero selects the default.
fn seconds_or(default: u32) -> impl Fn(&str) -> Parsed<Duration> {
    move |value| or_default(default)(value).map(|seconds| Duration::from_secs(seconds.into()))
}

/// Parses URLs; an empty value selects the default, as in etcd, so an unset variable in a script does not leave a member without a port.
fn urls_or(default: &'static str) -> impl Fn(&str) -> Parsed<Vec<Url>> {
    move |value| urls(if value.trim().is_empty() { default } else { value })
}

/// Parses URLs, or addresses without a scheme, as etcd clients do.
fn endpoints(value: &str) -> Parsed<Vec<Url>> {
    if value.trim().is_empty() {
        return Ok(Vec::new());
    }
    sorted(parse_endpoints(value)?.into_iter().map(Ok))
}

/// Parses a log level. The name is case-insensitive, as in etcd.
fn log_level(value: &str) -> Parsed<LogLevel> {
    one_of(LOG_LEVELS)(&value.to_ascii_lowercase())
}

/// Parses an allowlist; an empty list allows everything.
fn or_all(value: &str) -> Parsed<Vec<String>> {
    list(value).map(|items| if items.is_empty() { vec!["*".into()] } else { items })
}

/// Parses a duration; zero selects the default of ten minutes, and a value below the minimum is raised to it.
fn progress_interval(value: &str) -> Parsed<Duration> {
    Ok(time_or_default(600_000)(value)?.max(WATCH_PROGRESS_INTERVAL_MIN))
}

pub(super) fn size_unless_zero(value: &str) -> Parsed<Option<usize>> {
    Ok(Some(size(value)?).filter(|bytes| *bytes > 0))
}

fn unless_zero(value: &str) -> Parsed<Option<usize>> {
    Ok(Some(uint(value)?).filter(|number| *number > 0))
}

fn outputs(value: &str) -> Parsed<Vec<LogOutput>> {
    let outputs = sorted(value.split(',').filter(|output| !output.is_empty()).map(LogOutput::from_str))?;
    Ok(if outputs.is_empty() { vec![LogOutput::Stderr] } else { outputs })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Each flag name occurs once, and each flag's default matches the default in [`Config`](crate::Config).
    #[test]
    fn flag_table_is_consistent() {
        let mut names = BTreeSet::new();
        for flag in all() {
            assert!(names.insert(flag.name), "{} occurs twice", flag.name);
            assert!(flag.name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'), "{}", flag.name);
            match flag.effect {
                FlagEffect::Set(apply) => {
                    let mut settings = ServerSettings::default();
                    apply(&mut settings, flag.default).unwrap_or_else(|why| panic!("{}: {why}", flag.name));
                    assert_eq!(settings, ServerSettings::default(), "{}: the default in the table is not Config's", flag.name);
                    assert_eq!(flag.help.is_empty(), flag.group.is_empty(), "{}", flag.name);
                }
                FlagEffect::Accepted(why) | FlagEffect::Ignored(why) | FlagEffect::Unsupported(why) => {
                    assert!(!why.is_empty(), "{}", flag.name);
                    assert!(flag.default.is_empty() || flag.kind.check(flag.default).is_ok(), "{}", flag.name);
                }
                FlagEffect::Command => {}
            }
        }
    }

    #[test]
    fn suggests_nearest_flag() {
        assert_eq!(nearest("listen-client-url"), Some("listen-client-urls"));
        assert_eq!(nearest("heartbeet-interval"), Some("heartbeat-interval"));
        assert_eq!(nearest("nmae"), Some("name"));
        assert_eq!(nearest("foo"), None);
        assert_eq!(nearest("nam"), Some("name"));
        assert_eq!(nearest("something-else-entirely"), None);
    }

    #[test]
    fn experimental_names_still_work() {
        assert!(matches!(find("experimental-compaction-batch-limit"), Some((flag, true)) if flag.name == "compaction-batch-limit"));
        assert!(matches!(find("experimental-enable-v2v3"), Some((_, false))));
        assert!(find("experimental-nope").is_none());
    }
}
