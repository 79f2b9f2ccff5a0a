//! The listeners of a member that cannot start yet: it waits for its cluster, or to convert etcd's data directory.
//!
//! | port | serves |
//! |---|---|
//! | peer | the gRPC service that is passed to `serve_peers`, so that the other members can see that this one is up |
//! | metrics, client HTTP | health checks, metrics and the status page, with the reason for waiting |
//! | client | the same, over HTTP/1 only: a gRPC client must not take this member for a usable endpoint |

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;

use super::DRAIN;
use super::bind::bind_all;
use crate::api::http::{Access, Checks, Http, StatusPage, Versions, Viewers};
use crate::api::{App, CallerKind, Limits, Listener, Router, ServeOptions, Serving};
use crate::config::{Budget, Config, ETCD_VERSION, MINOR_VERSION, STORAGE_VERSION};
use crate::error::{Error, Result};
use crate::net::tls::Tls;
use crate::runtime::environment;
use crate::runtime::tasks::join_few;
use crate::telemetry::metrics::{ClosedConnections, Gauges, Metrics, WriteGauges};
use crate::telemetry::status::{LocalHealth, NodeNotes, Status, StatusSource};
use crate::util::sync::lock;

/// Maximum size of a request to a waiting member.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// Why a member does not serve yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reason {
    /// The label for the metric that tracks a conversion from etcd; `None` if the wait is not part of a conversion.
    pub label: Option<&'static str>,
    pub text: String,
}

/// The temporary listeners. [Stop](Self::stop) them before the member binds the same ports.
pub(crate) struct Waiting {
    reason: Arc<Mutex<Reason>>,
    serving: Vec<Serving>,
    budget: Budget,
    closed: Arc<ClosedConnections>,
}

impl Waiting {
    /// Opens all ports except the [peer port](Self::serve_peers). `notes` are further details for the status page, which uses them to
    /// choose its advice to the operator.
    ///
    /// # Errors
    /// `Io` if a port cannot be opened.
    pub async fn start(config: &Config, tls: &Tls, member_id: u64, reason: Reason, notes: NodeNotes) -> Result<Waiting> {
        let reason = Arc::new(Mutex::new(reason));
        let metrics = Metrics::new(ETCD_VERSION, MINOR_VERSION);
        let gauges = Gauges { member_id, quota_bytes: config.quota().unwrap_or(u64::MAX), ..Gauges::default() };
        metrics.set_source(Some(Arc::new(move || gauges.clone())));
        let current = reason.clone();
        metrics.set_write_source(Arc::new(move || WriteGauges { conversion: lock(&current).label, ..WriteGauges::default() }));

        let status = Arc::new(WaitingStatus { name: config.name.clone(), reason: reason.clone(), notes, since: environment::now() });
        let http = |access: Access| {
            let versions = Versions { server: ETCD_VERSION, cluster: STORAGE_VERSION, storage: STORAGE_VERSION };
            // The shared `reason` answers the health checks; see `impl Checks` below.
            Http::new(reason.clone(), metrics.clone(), versions)
                .with_access(access)
                .with_status(StatusPage::new(status.clone(), Viewers::Anyone))
        };
        let app = |http: Http| App { http: Some(Arc::new(http)), ..App::default() };

        let mut waiting =
            Waiting { reason: reason.clone(), serving: Vec::new(), budget: config.budget(), closed: metrics.closed_connections() };
        for (urls, kind, app, setting) in [
            (
                &config.listen_client_urls,
                CallerKind::Client,
                // The gate closes HTTP/2 connections at once while `is_starting` holds, which here is always, so that gRPC clients try
                // other endpoints.
                App { gate: Some(reason.clone()), ..app(http(Access::of_client_port(config))) },
                "listen-client-urls",
            ),
            (&config.listen_client_http_urls, CallerKind::Client, app(http(Access::of_client_port(config))), "listen-client-http-urls"),
            (&config.listen_metrics_urls, CallerKind::Monitoring, app(http(Access::of_other_port(config))), "listen-metrics-urls"),
        ] {
            waiting.serve(
                bind_all(urls, &tls.client, config.socket_reuse_port, false).await.map_err(|err| err.of_setting(setting))?,
                kind,
                &app,
            );
        }
        Ok(waiting)
    }

    /// Opens the peer port with the caller's service, so that the other members can see that this member is up.
    ///
    /// # Errors
    /// `Io` if a port cannot be opened.
    pub async fn serve_peers(&mut self, config: &Config, tls: &Tls, add_service: impl FnOnce(Router) -> Router) -> Result<()> {
        // `Duration::MAX` turns the log of slow requests off.
        let router = add_service(Router::new(REQUEST_BYTES_MAX, Duration::MAX, Metrics::new(ETCD_VERSION, "")));
        let app = App { grpc: Some(Arc::new(router)), ..App::default() };
        let bound = bind_all(&config.listen_peer_urls, &tls.peer, config.socket_reuse_port, false).await;
        self.serve(bound.map_err(|err| err.of_setting("listen-peer-urls"))?, CallerKind::Peer, &app);
        Ok(())
    }

    fn serve(&mut self, listeners: Vec<Listener>, kind: CallerKind, app: &App) {
        let options = ServeOptions { max_concurrent_streams: u32::MAX, keepalive: None };
        let limits = Limits::of_port(kind, &self.budget, options, self.closed.clone());
        self.serving.extend(listeners.into_iter().map(|listener| Serving::start(listener, limits.clone(), app.clone())));
    }

    /// Replaces the reason for waiting, and returns whether it differs from the previous one.
    pub fn set_reason(&self, reason: &Reason) -> bool {
        std::mem::replace(&mut *lock(&self.reason), reason.clone()) != *reason
    }

    pub async fn stop(self) {
        join_few(self.serving.iter().map(|serving| serving.stop(DRAIN))).await;
    }
}

/// The source of the status page. The page needs no login: a waiting member has no users, and shows only the reason that `/readyz` gives
/// too.
struct WaitingStatus {
    name: String,
    reason: Arc<Mutex<Reason>>,
    notes: NodeNotes,
    since: SystemTime,
}

impl StatusSource for WaitingStatus {
    fn status(&self) -> BoxFuture<'_, Status> {
        let text = lock(&self.reason).text.clone();
        Box::pin(std::future::ready(Status::of_waiting_member(self.name.clone(), text, self.notes.clone(), self.since)))
    }
}

/// The health checks of a waiting member. A linearizable read fails. A serializable read succeeds, so that liveness probes pass: a restart
/// would not end the wait, and would repeat a conversion or a restore.
impl Checks for Mutex<Reason> {
    fn local_health(&self) -> LocalHealth {
        LocalHealth { startup_delay: Some(lock(self).text.clone()), ..LocalHealth::default() }
    }

    fn is_starting(&self) -> bool {
        true
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(if serializable { Ok(()) } else { Err(Error::Stopped) }))
    }
}
