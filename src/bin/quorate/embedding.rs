//! `quorate embed`: runs a node of the embedded mode in a process of its own, under [`Node::supervise`].
//!
//! The node is configured by environment variables (see [`EmbedConfig`]; logging is configured by `LOG_LEVEL`, `LOG_FORMAT`, and
//! `KV_LOG_FILTER` or else `LOG_FILTER`). It logs its role and the availability of the store.
//!
//! The process exits on a signal, or when the node [stops on its own](Node::stopped). The exit codes are the same as the server's.

use std::convert::Infallible;
use std::future::Future;

use quorate::Error;
use quorate::embed::{EmbedConfig, Node};
use quorate::internals::cli::{LogConfig, LogFormat, LogLevel};

use super::systemd;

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

/// Logs the node's health, now and whenever the availability of the store changes.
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

/// Starts the node, runs it until a signal arrives or it stops on its own, and shuts it down.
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
    let stopped = tokio::select! {
        biased;
        never = log_role(&node) => match never {},
        stopped = node.stopped() => stopped,
        signal = shutdown_signal => {
            tracing::info!(signal, "received signal, shutting down");
            systemd::notify("STOPPING=1");
            Ok(())
        }
        never = systemd::report(|| node.readiness()) => match never {},
        never = systemd::feed_watchdog(async || node.ping().await) => match never {},
        never = log_health(&node) => match never {},
    };
    stopped.and(node.shutdown().await)?;
    tracing::info!("node stopped");
    Ok(())
}
