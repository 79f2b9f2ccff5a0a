//! `quorate embed`: a standalone, supervised node of the embedded mode.
//!
//! The node is configured by environment variables (see [`quorate::embed::config`]; logging is configured by `LOG_LEVEL`, `LOG_FORMAT` and
//! `KV_LOG_FILTER`). It logs its role and the availability of the store.
//!
//! The process exits on a signal, or when the node [stops on its own](Node::stopped). The exit codes are the same as the server's.

use std::convert::Infallible;
use std::future::Future;

use quorate::Error;
use quorate::cli::{LogConfig, LogFormat, LogLevel};
use quorate::embed::{EmbedConfig, Node};

use super::systemd;

/// The output of `quorate embed --help`.
pub const HELP: &str = "Usage:\n\n  quorate embed\n    Run a node of the embedded mode. It is configured by environment variables.\n\n\
  JOIN             the nodes that may bootstrap the cluster: host[:port],... The same on all nodes.\n\
  ADVERTISE_IP     the IP address or DNS name of this node. Default: the local address of the route to the other nodes.\n\
  KV_LISTEN_IP     the address to listen on. Default: ADVERTISE_IP, or 0.0.0.0 if that is a name\n\
  HOSTNAME         the name of this node. Default: the machine's name\n\
  KV_SERVERS       how many servers: 1, 3, 5 or auto. Default: auto, three if JOIN has three entries or more\n\
  KV_ZONE          this node's failure domain. Servers are spread over zones. Default: none\n\
  KV_ELIGIBLE      false: this node does not become a server. Default: true\n\
  KV_LEADER_PRIORITY   the fit server with the highest priority leads; 0 only if no other can. Default: 1\n\
  KV_BOOTSTRAP     false: only join an existing cluster. Default: true\n\
  KV_BOOTSTRAP_DELAY   how long an empty node listens for an existing cluster before it bootstraps one. Default: 4s\n\
  KV_CLIENT_PORT   Default: 5706\n\
  KV_PEER_PORT     Default: 5707\n\
  KV_DATA_DIR      Default: /var/lib/quorate\n\
  KV_WAL_DIR       A directory on another disk for a server's log. Default: in KV_DATA_DIR\n\
  KV_TOKEN, KV_TOKEN_FILE   a secret that all nodes share, or its file. With 24 bytes or more it gives the nodes TLS\n\
  KV_PREVIOUS_TOKEN, KV_PREVIOUS_TOKEN_FILE   the token that other nodes still have during a rotation\n\
  KV_TLS_MODE      TLS from the token. auto: beyond loopback; required: always; prepare: first step from plain text. Default: auto\n\
  KV_CERT_LIFETIME the lifetime of the certificates that this node issues. Default: 168h\n\
  KV_TLS_CA, KV_TLS_CERT, KV_TLS_KEY   PEM files: the trusted CA, this node's certificate, its key. Read again when they change\n\
  KV_PEER_TLS_CA, KV_PEER_TLS_CERT, KV_PEER_TLS_KEY   separate PEM files for the peer port. Default: the files of the client port\n\
  KV_PLAINTEXT     true: allow traffic in plain text. Required without certificates and token, except on loopback\n\
  KV_START_TIMEOUT how long one attempt to start a server may wait for the others. Failed attempts are retried. Default: 1m\n\
  KV_MIRROR        prefixes to keep readable on this node, or all. Also serves the etcd API at 127.0.0.1:KV_CLIENT_PORT. Default: none\n\
  KV_MIRROR_MAX_BYTES   the limit of that copy. Default: 1073741824\n\
  KV_QUOTA_BYTES   bytes of live data until writes are refused. Default: 2147483648\n\
  KV_THREADS       threads that serve clients, at most 256. Default: 1\n\
  KV_HEALTH_PORT   serves /status, /health, /livez, /readyz, /metrics and /v1/health. Default: none\n\
  KV_BACKUP_STORE  a directory for backups, which the nodes may share, or a URL such as s3://bucket/prefix. Default: none\n\
  KV_BACKUP_SCHEDULE   when the leader makes backups: cron, in UTC, such as 0 */12 * * *\n\
  KV_BACKUP_KEEP, KV_BACKUP_JITTER   the number of backups to keep (0 keeps all), and the maximum random delay. Default: 5, 5s\n\
  KV_PROMOTE_TIMEOUT   how long a node that was promoted to server may make no progress before it is a client again. Default: 5m\n\
  KV_REPLACE_AFTER how long a server may be silent before a client replaces it: seconds, or a time such as 3m. Default: never\n\
  KV_BACKEND       embedded, or etcd with KV_ADDR=host[:port],... Default: embedded\n\
  TLS_ETCD_CA, TLS_ETCD_CLIENT_CERT, TLS_ETCD_CLIENT_KEY   PEM files for an etcd at https:// URLs\n\
  ETCD_USERNAME, ETCD_PASSWORD   credentials for an external etcd\n\
  ETCD_NAMESPACE   a prefix for every key. Default: none\n\
  KV_CONFIG_FILE   a YAML file with the same settings, such as join: and kv-data-dir:\n\
  LOG_LEVEL        debug, info, warn or error. Default: info\n\
  LOG_FORMAT       json or console. Default: json\n\
  KV_LOG_FILTER, LOG_FILTER  instead of LOG_LEVEL: levels by module, such as info,quorate::embed=debug\n";

/// Reads the logging configuration from the environment variables; `check_filter` validates a filter.
///
/// # Errors
/// [`Error::Config`], which names the variable.
pub fn log_config(check_filter: impl Fn(&str) -> Result<(), String>) -> Result<LogConfig, Error> {
    let mut log = LogConfig::default();
    let var = |name| std::env::var(name).unwrap_or_default();
    let invalid = |name, value: &str, expected| Err(Error::Config(format!("{name} is {value:?}; it must be {expected}")));
    log.level = match var("LOG_LEVEL").trim().to_ascii_lowercase().as_str() {
        "debug" => LogLevel::Debug,
        "" | "info" => LogLevel::Info,
        "warn" | "warning" => LogLevel::Warn,
        "error" => LogLevel::Error,
        other => return invalid("LOG_LEVEL", other, "debug, info, warn or error"),
    };
    log.format = match var("LOG_FORMAT").trim().to_ascii_lowercase().as_str() {
        "" | "json" => LogFormat::Json,
        "console" => LogFormat::Console,
        other => return invalid("LOG_FORMAT", other, "json or console"),
    };
    for name in ["KV_LOG_FILTER", "LOG_FILTER"] {
        let filter = var(name);
        if !filter.is_empty() {
            check_filter(&filter).map_err(|why| Error::Config(format!("{name}: {why}")))?;
            log.filter = Some(filter);
            break;
        }
    }
    Ok(log)
}

/// Logs the node's health, now and whenever it changes.
async fn log_health(node: &Node) -> Infallible {
    let mut availability = node.availability();
    let mut logged = None;
    loop {
        let now = {
            let now = availability.borrow_and_update();
            (now.access, now.kv, now.kv_write)
        };
        if logged != Some(now) {
            tracing::info!(health = %node.health_json(), "health");
            logged = Some(now);
        }
        if availability.changed().await.is_err() {
            // The node has stopped; `run` handles that.
            std::future::pending::<()>().await;
        }
    }
}

/// Logs the node's role, now and whenever it changes.
async fn log_role(node: &Node) -> Infallible {
    let mut roles = node.roles();
    loop {
        let role = *roles.borrow_and_update();
        tracing::info!(%role, cluster = node.cluster_id().unwrap_or_default(), servers = ?*node.endpoints().borrow(), "the node is running");
        if roles.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Runs until a signal arrives.
///
/// # Errors
/// Fails if the node cannot start, stops on its own, or cannot shut down cleanly.
pub async fn run(config: EmbedConfig, shutdown_signal: impl Future<Output = &'static str>) -> Result<(), Error> {
    let mut shutdown_signal = std::pin::pin!(shutdown_signal);
    let node = tokio::select! {
        biased;
        signal = &mut shutdown_signal => {
            tracing::info!(signal, "received signal during startup");
            return Ok(());
        }
        // Keep feeding the watchdog during startup, because waiting for other nodes is not a hang.
        never = systemd::feed_watchdog(async || {}) => match never {},
        started = Node::supervise(config) => started?,
    };
    systemd::notify("READY=1");
    let stopped = tokio::select! {
        biased;
        never = log_role(&node) => match never {},
        stopped = node.stopped() => stopped,
        signal = shutdown_signal => {
            tracing::info!(signal, "received signal, shutting down");
            systemd::notify("STOPPING=1");
            Ok(())
        }
        never = systemd::feed_watchdog(async || node.ping().await) => match never {},
        never = log_health(&node) => match never {},
    };
    stopped.and(node.shutdown().await)?;
    tracing::info!("node stopped");
    Ok(())
}
