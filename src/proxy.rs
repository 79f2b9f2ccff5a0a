//! Serves the etcd API in front of a cluster: as the local endpoint of a node, and as `quorate grpc-proxy start`.
//!
//! A proxy may have a *mirror*: a local copy of some key prefixes, which stays readable while the store is unreachable.
//!
//! ```text
//! caller ── serializable read or watch within the mirror ──> the mirror, if every caller may read those keys
//!        ── any other call ────────────────────────────────> the store, with the caller's token, and with failover
//! ```
//!
//! | module | job |
//! |---|---|
//! | `services` | the list of methods, and how each is forwarded |
//! | `renewals` | lease renewals, which are pipelined |
//! | `watch` | watch streams, whose watches are served from the mirror or forwarded |
//! | `standalone` | [`GrpcProxy`]: endpoints, listeners, registration |
//! | `in_process` | a channel without a socket, for the host of a node |
//!
//! # Invariants
//! - The proxy never uses its own credentials on behalf of a caller in another process.
//! - Requests from web pages are refused unless the configuration allows their origin. The store may admit the proxy by its certificate or
//!   its address, and a page must not gain that access.
//! - No write is executed twice: if the outcome of a write is unknown, the call fails, as it would on a member.
//! - A read sees every change that the proxy has acknowledged, whichever call made it, unless the store has become unreachable since.
//! - The revision of serializable reads within the mirror does not fall when they move between the mirror and a server. There are two
//!   exceptions: the store was restored, or it has become unreachable while the mirror was behind.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use futures_util::future::BoxFuture;
use http::HeaderValue;
use tokio_util::sync::CancellationToken;

use crate::api::http::{Access, Checks, ExtraPaths, Http, StatusPage, Versions, Viewers};
use crate::api::services::add_reflection;
use crate::api::{App, CallerKind, Credentials, Limits, Listener, ServeOptions, Serving};
use crate::client::{Client, Mirror, QueueCalls};
use crate::config::{Config, ETCD_VERSION, STORAGE_VERSION};
use crate::error::{ErrorKind, Result};
use crate::proto::etcdserverpb::RangeRequest;
use crate::runtime::tasks::join_few;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::{LocalHealth, StatusSource};

pub(crate) mod in_process;
mod renewals;
mod services;
mod standalone;
#[cfg(test)]
mod tests;
mod watch;

pub use crate::config::proxy::ProxyConfig;
pub use standalone::GrpcProxy;
use standalone::Proxies;

/// The state that a proxy's services share.
pub(crate) struct Proxy {
    client: Client,
    mirror: Option<Mirror>,
    member_list: MemberList,
    metrics: Arc<Metrics>,
    /// Whether the proxy serves only the host program, in this process. Calls without a token then use the credentials of `client`.
    is_for_host: bool,
    /// Whether forwarded serializable reads are made linearizable, so that they never go back in time.
    orders_reads: bool,
    /// The revision of the last change through this proxy. A mirror or a server that is behind this revision does not answer reads. It is 0
    /// before the first change, and is reset to 0 when a read falls back to the mirror because the store does not answer.
    written: AtomicI64,
    /// The highest revision that a serializable read of mirrored keys has returned. Later such reads must not return a lower one.
    shown: AtomicI64,
    /// The HTTP paths and the status page of the node, if this proxy is a node's local endpoint.
    node_pages: Option<(ExtraPaths, Arc<dyn StatusSource>)>,
    /// The state of the Lock and Campaign calls that wait in this proxy.
    queue_calls: QueueCalls,
    stop: CancellationToken,
}

/// The answer to MemberList. Clients may replace their endpoints by the client URLs in it.
enum MemberList {
    /// The store's answer, unchanged.
    Members,
    /// The store's answer, changed to include this URL of the proxy. Tools such as etcdctl get the URL in addition to the members' own. A
    /// long-running program with etcd's Go client gets it in place of the voters' URLs: it could otherwise fetch its next list directly
    /// from a member, and forget the proxy.
    MembersWith(String),
    /// The registered proxies, in place of the members.
    Proxies(Box<Proxies>),
}

impl Proxy {
    /// Creates a proxy that forwards through `client`.
    pub fn new(client: Client, mirror: Option<Mirror>) -> Proxy {
        Proxy {
            client,
            mirror,
            member_list: MemberList::Members,
            metrics: Metrics::of_client(),
            is_for_host: false,
            orders_reads: false,
            written: AtomicI64::new(0),
            shown: AtomicI64::new(0),
            node_pages: None,
            queue_calls: QueueCalls::default(),
            stop: CancellationToken::new(),
        }
    }

    /// Adds a node's own paths and its status page, and makes the proxy record its metrics in the node's `metrics`.
    pub fn with_node_pages(self, paths: ExtraPaths, status: Arc<dyn StatusSource>, metrics: Arc<Metrics>) -> Proxy {
        Proxy { node_pages: Some((paths, status)), metrics, ..self }
    }

    /// Shares `queue_calls` with the node, so that the node can end the Lock and Campaign calls that wait in this proxy.
    pub fn with_queue_calls(self, queue_calls: QueueCalls) -> Proxy {
        Proxy { queue_calls, ..self }
    }

    /// Adds the proxy's URL to the member list, so that clients which follow that list keep using the proxy.
    pub fn advertising(self, url: String) -> Proxy {
        Proxy { member_list: MemberList::MembersWith(url), ..self }
    }

    fn client_for(&self, credentials: &Credentials) -> Client {
        if self.is_for_host && credentials.token.is_none() {
            return self.client.clone();
        }
        self.client.on_behalf_of(credentials.token.clone())
    }

    /// Serves clients on `listeners`, and only health and metrics on `monitoring`. `config` supplies the limits.
    ///
    /// # Errors
    /// `Failed` if a service cannot be built.
    pub fn serve(self, config: &Config, listeners: Vec<Listener>, monitoring: Vec<Listener>) -> Result<ProxyPorts> {
        let proxy = Arc::new(self);
        let metrics = &proxy.metrics;

        let grpc = Arc::new(add_reflection(services::router(&proxy, config))?);
        // Builds the HTTP handler that both kinds of port have. Only the client port adds the JSON gateway to it.
        let http = || {
            let versions = Versions { server: ETCD_VERSION, cluster: STORAGE_VERSION, storage: STORAGE_VERSION };
            let own_metrics = metrics.clone();
            let (node_paths, status) = proxy.node_pages.clone().unzip();
            let http = Http::new(proxy.clone(), metrics.clone(), versions).with_paths(Arc::new(move |path| match path {
                "/proxy/health" => Some((HeaderValue::from_static("application/json"), r#"{"health":"true","reason":""}"#.into())),
                "/proxy/metrics" => Some((HeaderValue::from_static(crate::telemetry::metrics::TEXT_TYPE), own_metrics.text())),
                _ => node_paths.as_ref()?(path),
            }));
            match status {
                Some(status) => http.with_status(StatusPage::new(status, Viewers::Anyone)),
                None => http,
            }
        };

        #[cfg(feature = "gateway")]
        let gateway = config
            .enable_grpc_gateway
            .then(|| crate::api::gateway::Gateway::new(crate::api::transport::pipe_server(grpc.clone()), config.max_request_bytes));
        #[cfg(not(feature = "gateway"))]
        let gateway: Option<Result<_>> = None;
        let http_of_clients = Arc::new(http().with_access(Access::of_client_port(config)).with_gateway(gateway.transpose()?));

        let options = ServeOptions { max_concurrent_streams: config.max_concurrent_streams, keepalive: config.grpc_keepalive() };
        let closed = metrics.closed_connections();
        let budget = config.budget();
        metrics.set_memory(&budget.memory);
        let for_clients = App { grpc: Some(grpc), http: Some(http_of_clients), ..App::default() };
        let for_monitoring = App { grpc: None, http: Some(Arc::new(http().with_access(Access::of_other_port(config)))), ..App::default() };
        let mut serving = Vec::new();
        for (kind, listeners, app) in [(CallerKind::Client, listeners, for_clients), (CallerKind::Monitoring, monitoring, for_monitoring)] {
            let limits = Limits::of_port(kind, &budget, options.clone(), closed.clone());
            serving.extend(listeners.into_iter().map(|listener| Serving::start(listener, limits.clone(), app.clone())));
        }
        Ok(ProxyPorts { serving, stop: proxy.stop.clone() })
    }
}

/// A proxy's open ports. Dropping it closes them.
pub(crate) struct ProxyPorts {
    serving: Vec<Serving>,
    stop: CancellationToken,
}

impl ProxyPorts {
    /// Closes all streams, and waits up to `drain` for other calls to finish.
    pub async fn stop(self, drain: std::time::Duration) {
        self.stop.cancel();
        join_few(self.serving.iter().map(|serving| serving.stop(drain))).await;
    }
}

/// The proxy is live as long as it responds, and healthy as long as the store responds.
impl Checks for Proxy {
    fn local_health(&self) -> LocalHealth {
        LocalHealth::default()
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // The serializable check is the one for liveness, which must not depend on the store.
            if serializable {
                return Ok(());
            }
            // The read is anonymous, so a store with users denies it. That still shows that the store responds.
            match self.client.on_behalf_of(None).range(RangeRequest::key("health").with_count_only(true)).await {
                Err(err) if err.kind() != ErrorKind::PermissionDenied => Err(err),
                _ => Ok(()),
            }
        })
    }
}
