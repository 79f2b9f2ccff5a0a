//! `quorate grpc-proxy start`: runs a proxy until a signal arrives.

use std::time::SystemTime;

use quorate::Error;
use quorate::internals::cli::ProxyCommand;
use quorate::proxy::{GrpcProxy, ProxyConfig};

use super::systemd;

pub fn run(command: ProxyCommand) -> Result<(), Error> {
    let _installed = super::logging::install(&command.log, SystemTime::now)?;
    command.notes.iter().for_each(|note| tracing::warn!("{}", note.text));
    super::new_runtime("the main thread")?.block_on(serve(command.config))
}

async fn serve(config: ProxyConfig) -> Result<(), Error> {
    let signal = super::watch_signals()?;
    let proxy = GrpcProxy::start(config).await?;
    systemd::notify("READY=1");
    tokio::select! {
        signal = signal => tracing::info!(signal = signal.unwrap_or("none"), "received signal, shutting down"),
        never = systemd::feed_watchdog(async || {}) => match never {},
    }
    systemd::notify("STOPPING=1");
    proxy.shutdown().await;
    Ok(())
}
