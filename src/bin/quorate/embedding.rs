//! `quorate embed`: a standalone embedded-mode node, for trying it out from a shell; and `quorate node`, which changes which nodes are
//! servers.
//!
//! The node is configured by variables (see [`quorate::embed::config`]; logging is configured by `LOG_LEVEL`, `LOG_FORMAT` and
//! `KV_LOG_FILTER`), and does what a host program does: it starts the node, retries for as long as there is no cluster, and logs its role
//! and the availability of the store. When the node is promoted it is restarted in the same process, as a server. If it was removed in the
//! meantime, it is restarted once more, as a client.
//!
//! The process exits on a signal, or when its server stops on its own. Exit codes are those of the server.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use quorate::Error;
use quorate::cli::{LogConfig, LogFormat, LogLevel};
use quorate::embed::membership::MembershipChange;
use quorate::embed::{EmbedConfig, Node};

use super::systemd;

/// How long to wait between two attempts to start.
const RETRY: Duration = Duration::from_secs(1);

/// The output of `quorate embed --help`.
pub const HELP: &str = "Usage:\n\n  quorate embed\n    Run a node of the embedded mode. It is configured by environment variables.\n\n\
  JOIN             the nodes that may bootstrap the cluster: host[:port],... The same on all nodes.\n\
  ADVERTISE_IP     the address of this node. Default: the local address of the route to the other nodes.\n\
  HOSTNAME         the name of this node. Default: node\n\
  KV_SERVERS       how many servers: 1, 3 or auto. Default: auto, three if JOIN has three entries or more\n\
  KV_CLIENT_PORT   Default: 5706\n\
  KV_PEER_PORT     Default: 5707\n\
  KV_DATA_DIR      Default: /var/lib/quorate\n\
  KV_WAL_DIR       A directory on another disk for a server's log. Default: in KV_DATA_DIR\n\
  KV_TOKEN, KV_TOKEN_FILE   a secret that all nodes share, or its file\n\
  KV_TLS_CA, KV_TLS_CERT, KV_TLS_KEY   PEM files: the trusted CA, this node's certificate, its key. Read again when they change\n\
  KV_PEER_TLS_CA, KV_PEER_TLS_CERT, KV_PEER_TLS_KEY   separate PEM files for the peer port. Default: the files of the client port\n\
  KV_PLAINTEXT     true: allow traffic in plain text. Required without certificates, except on loopback\n\
  KV_START_TIMEOUT how long one attempt to start may take. Failed attempts are retried. Default: 1m\n\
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

/// The output of `quorate node --help`.
pub const NODE_HELP: &str = "Usage:\n\n  quorate node grow NODE...\n    Promote clients to servers, so that there are three.\n\
  \n  quorate node replace SERVER NODE [--even-alive]\n    Promote a client in the place of a dead server, or of any server with --even-alive.\n\
  \n  quorate node remove SERVER\n    Remove a server. Two servers tolerate no failure, so prefer `replace`.\n\n\
  NODE is a node's peer address, host[:port]. SERVER is a server's peer address, name or id.\n\
  A promoted node becomes a server when it restarts; `quorate embed` restarts automatically.\n\
  The command reaches the cluster through JOIN, with the KV_TOKEN* and KV_TLS_* variables of `quorate embed`.\n";

/// Parses the arguments of `quorate node`.
///
/// # Errors
/// [`Error::Config`] for invalid arguments.
pub fn parse_change(args: &[String]) -> Result<MembershipChange, Error> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    if let Some(flag) = args.iter().find(|arg| arg.starts_with('-') && **arg != "--even-alive") {
        return Err(Error::Config(format!("`quorate node` has no flag {flag}")));
    }
    match args[..] {
        ["grow", ref nodes @ ..] if !nodes.is_empty() && !nodes.contains(&"--even-alive") => {
            Ok(MembershipChange::Grow { nodes: nodes.iter().map(|node| (*node).to_owned()).collect() })
        }
        ["replace", server, by] | ["replace", server, by, "--even-alive"] | ["replace", "--even-alive", server, by]
            if server != "--even-alive" && by != "--even-alive" =>
        {
            Ok(MembershipChange::Replace { server: server.to_owned(), by: by.to_owned(), even_alive: args.len() > 3 })
        }
        ["remove", server] if server != "--even-alive" => Ok(MembershipChange::Remove { server: server.to_owned() }),
        ["grow"] => Err(Error::Config("`quorate node grow` needs the nodes to promote: their addresses, host[:port]".into())),
        _ => Err(Error::Config("`quorate node` takes `grow NODE...`, `replace SERVER NODE` or `remove SERVER`".into())),
    }
}

/// Reads the configuration of the log from the variables; `check_filter` validates a filter.
///
/// # Errors
/// [`Error::Config`], which names the variable.
pub fn log_config(check_filter: impl Fn(&str) -> Result<(), String>) -> Result<LogConfig, Error> {
    let mut log = LogConfig::default();
    let var = |name| std::env::var(name).unwrap_or_default();
    let invalid = |name, value: &str, expected| Err(Error::Config(format!("{name} is {value:?}; it must be {expected}")));
    log.level = match var("LOG_LEVEL").as_str() {
        "debug" => LogLevel::Debug,
        "" | "info" => LogLevel::Info,
        "warn" => LogLevel::Warn,
        "error" => LogLevel::Error,
        other => return invalid("LOG_LEVEL", other, "debug, info, warn or error"),
    };
    log.format = match var("LOG_FORMAT").as_str() {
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

/// Returns when the node was promoted, and has to be restarted.
async fn promoted(node: &Node) {
    if node.promoted().wait_for(|promoted| *promoted).await.is_err() {
        // The node has stopped; `run` handles that.
        std::future::pending().await
    }
}

/// Starts the node, with as many attempts as necessary. Returns `None` if a signal arrives first.
async fn start(config: &EmbedConfig, mut shutdown_signal: Pin<&mut impl Future<Output = &'static str>>) -> Result<Option<Node>, Error> {
    loop {
        let tried = async {
            let started = Node::start(config.clone()).await;
            match &started {
                Err(Error::Founding(why)) => tracing::warn!(why, "the node belongs to no cluster yet; retrying"),
                Err(err @ Error::Unavailable(_)) => tracing::warn!(error = %err, "the other servers are unavailable; retrying"),
                _ => return Some(started),
            }
            tokio::time::sleep(RETRY).await;
            None
        };
        tokio::select! {
            biased;
            signal = &mut shutdown_signal => {
                tracing::info!(signal, "received signal during startup");
                return Ok(None);
            }
            // After a promotion the watchdog is already running, so keep feeding it. That is safe because each attempt has its own time
            // limit.
            never = systemd::feed_watchdog(async || {}) => match never {},
            started = tried => match started {
                Some(started) => return started.map(Some),
                None => continue,
            },
        }
    }
}

/// Runs until a signal arrives.
///
/// # Errors
/// Fails if the node cannot start, its server stops on its own, or shutdown fails. A start that fails because other nodes are missing is
/// retried.
pub async fn run(config: EmbedConfig, shutdown_signal: impl Future<Output = &'static str>) -> Result<(), Error> {
    let mut shutdown_signal = std::pin::pin!(shutdown_signal);
    // Whether the node was restarted because of its promotion.
    let mut was_promoted = false;
    loop {
        let Some(node) = start(&config, shutdown_signal.as_mut()).await? else { return Ok(()) };
        tracing::info!(
            role = %node.role(),
            cluster = node.cluster_id().unwrap_or_default(),
            servers = ?*node.endpoints().borrow(),
            "the node is running"
        );
        systemd::notify("READY=1");
        let is_promoted = tokio::select! {
            biased;
            stopped = node.stopped() => {
                let closed = node.shutdown().await;
                // A node that was removed before it became a voter restarts as a client. For any other removed node, the next start returns
                // the error.
                if was_promoted && matches!(stopped, Err(Error::Removed)) {
                    was_promoted = false;
                    tracing::warn!("the server was removed: restarting the node in its current role");
                    continue;
                }
                return stopped.and(closed);
            }
            signal = shutdown_signal.as_mut() => {
                tracing::info!(signal, "received signal, shutting down");
                systemd::notify("STOPPING=1");
                false
            }
            () = promoted(&node) => true,
            never = systemd::feed_watchdog(async || node.ping().await) => match never {},
            never = log_health(&node) => match never {},
        };
        let closed = node.shutdown().await;
        if !is_promoted {
            closed?;
            tracing::info!("node stopped");
            return Ok(());
        }
        if let Err(error) = closed {
            tracing::warn!(%error, "failed to stop the client cleanly");
        }
        tracing::info!("the node was promoted: restarting it as a server");
        was_promoted = true;
    }
}
