//! *Full servers*: members that also have the initial corruption check, backups, the status, client connections, and a clean stop.
//!
//! Their blocking work takes simulated time, so that long reads overlap with compactions and restarts. Simulations that inject faults use
//! plain members instead, which are faster.

use std::sync::{Arc, Mutex};

use serde_json::Value;
use tokio::io::DuplexStream;
use tokio::time::timeout;

use super::{Cluster, End, ReadyMember, run_in};
use crate::api::services::router;
use crate::api::transport::pipe_server;
use crate::api::{Limits, PipeServer, ServeOptions};
use crate::backup::{BackupConfig, Backups};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::server::{DRAIN, Server};
use crate::util::sync::lock;

/// The bytes that a connection buffers in each direction, as the kernel does for a socket.
const SOCKET_BYTES: usize = 64 << 10;

/// The settings of full servers, in addition to their `Config`.
#[derive(Clone)]
pub struct ServerSettings {
    /// The backup settings of all members.
    pub backup: BackupConfig,
    /// The longest duration of a step of blocking work, in milliseconds.
    pub work_ms: u64,
}

/// The parts that a full server adds to its member.
pub(super) struct FullServer {
    server: Server,
    backups: Mutex<Option<Backups>>,
    serve: PipeServer,
    limits: Arc<Limits>,
}

impl Cluster {
    /// Runs each member as a full server from its next [start](Self::start) on.
    pub fn run_full_servers(&self, settings: ServerSettings) {
        self.state().server_settings = Some(settings);
    }

    /// Completes the start of a member that has opened its peer port, if full servers are wanted. Runs in the member's process.
    pub(super) async fn start_server(&self, member: usize, ready: &ReadyMember, config: &Config) -> Result<()> {
        let Some(settings) = self.state().server_settings.clone() else { return Ok(()) };
        environment::delay_work(settings.work_ms);
        ready.member.corruption.check_initially().await?;

        let metrics = &ready.opened.metrics;
        let server = Server::simulated(ready.api.clone(), metrics.clone(), None);
        let backups = Mutex::new(Some(Backups::start_shared(&server, settings.backup)?));
        let serve = pipe_server(Arc::new(router(&ready.api, config.warning_unary_request_duration, metrics)?));
        let options = ServeOptions { max_concurrent_streams: config.max_concurrent_streams, keepalive: config.grpc_keepalive() };
        let limits = Limits::new(options, metrics.closed_connections());

        let mut state = self.state();
        let running = state.slots.get_mut(member).and_then(|slot| slot.running.as_mut()).ok_or(Error::Stopped)?;
        running.server = Some(Arc::new(FullServer { server, backups, serve, limits }));
        Ok(())
    }

    fn full_server(&self, member: usize) -> Option<Arc<FullServer>> {
        self.state().slots.get(member)?.running.as_ref()?.server.clone()
    }

    /// The `/status.json` of a full server; `None` unless it has completed its start.
    pub async fn server_status(&self, member: usize) -> Option<Value> {
        let source = self.full_server(member)?.server.status();
        self.call_at(member, |_| async move { source.status().await.to_json() }).await
    }

    /// Opens an HTTP/2 connection to the client port of a full server; `None` unless it has completed its start.
    pub fn connect(&self, member: usize) -> Option<DuplexStream> {
        let full = self.full_server(member)?;
        let (_, process, terminated) = self.ready_member(member)?;
        let (near, far) = tokio::io::duplex(SOCKET_BYTES);
        let connection = full.serve.serve_host(far, full.limits.clone());
        tokio::spawn(terminated.run_until_cancelled_owned(process.enter(connection)));
        Some(near)
    }

    /// Stops a full server as SIGTERM does: it ends its backups, hands over its leadership, and drains its streams.
    pub async fn stop(&self, member: usize) {
        let (Some(full), Some((ready, process, terminated))) = (self.full_server(member), self.ready_member(member)) else { return };
        self.note(&format!("member {member} stops"));

        let backups = lock(&full.backups).take();
        let shutdown = async move {
            if let Some(backups) = backups {
                backups.shutdown().await;
            }
            ready.member.transfer.leave(ready.member.options.election_timeout / 2).await;
            ready.api.stop.cancel();
            let _ = timeout(DRAIN, ready.member.transport().drain()).await;
        };
        run_in(&process, &terminated, shutdown).await;
        self.end(member, End::Killed);
    }
}
