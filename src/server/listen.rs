//! A member's client and peer listeners, and the services behind them.
//!
//! At the start, the member binds all sockets, serves its peers, [checks its data](OpenMember::check_data) against theirs, and then
//! serves clients and monitoring. At shutdown, it drains the clients before the peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::bind::bind_all;
use super::gauges::{gauges, write_gauges};
use super::status::MemberStatus;
use super::{DRAIN, NodeHooks, OpenMember, Origin, StandaloneHooks, concurrency};
use crate::api::http::{Access, Checks, Http, StatusPage, Versions, Viewers};
use crate::api::maintenance::SNAPSHOTS_MAX;
use crate::api::services::router;
use crate::api::{self, Api, App, CallerKind, ConnectionThreads, Limits, Listener, ServeOptions, Serving};
use crate::client::QueueCalls;
use crate::config::{Config, ETCD_VERSION, STORAGE_VERSION, Url};
use crate::error::{Error, Result};
use crate::member::Member;
use crate::net::peer::may_be_dialed;
use crate::runtime::tasks::join_few;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::LocalHealth;

/// The open listeners of a member.
pub(super) struct Listeners {
    pub api: Api,
    /// The Lock and Campaign calls in flight.
    pub queue_calls: QueueCalls,
    pub status: Arc<MemberStatus>,
    pub client_addrs: Vec<SocketAddr>,
    pub peer_addrs: Vec<SocketAddr>,
    /// All listeners except those for peers.
    serving: Vec<Serving>,
    serving_peers: Vec<Serving>,
    #[cfg(feature = "testing")]
    client_port: Option<Arc<super::ClientPort>>,
    metrics: Arc<Metrics>,
    /// Keep this until the member is closed, because dropping it stops the threads and waits for their pending reads.
    pub threads: Arc<ConnectionThreads>,
}

impl Listeners {
    /// Closes the listeners. Each connection is closed when its calls are done, or after `limit`. Returns whether any connection was cut
    /// off.
    ///
    /// Client connections are drained first, because their pending requests still need the peer connections.
    pub async fn drain(self, limit: Duration) -> bool {
        let deadline = Instant::now() + limit;
        #[cfg(feature = "testing")]
        if let Some(port) = &self.client_port {
            port.close().await;
        }
        let mut cut = join_few(self.serving.iter().map(|serving| serving.stop(limit))).await;
        // In the remaining time, drain the peer listeners and the peer streams at once.
        let peers = join_few(self.serving_peers.iter().map(|serving| serving.stop(deadline.saturating_duration_since(Instant::now()))));
        let (streams, peers) = tokio::join!(timeout_at(deadline, self.api.member.transport().drain()), peers);
        cut.extend(peers.into_iter().chain([streams.is_err()]));

        // Remove the source of the gauges. It holds the `Member`, which would otherwise live for as long as a host keeps the metrics.
        self.metrics.set_source(None);
        cut.contains(&true)
    }
}

/// The bound sockets of a member, each list in the order of its URLs.
struct Sockets {
    clients: Vec<Listener>,
    peers: Vec<Listener>,
    client_http: Vec<Listener>,
    monitoring: Vec<Listener>,
}

/// The limits of each kind of port. They are separate, so that peers and health checks get through however busy the clients are.
struct PortLimits {
    client: Arc<Limits>,
    /// For the callers at a node's peer port that have no certificate from the cluster's own CA.
    uncertified: Arc<Limits>,
    peer: Arc<Limits>,
    monitoring: Arc<Limits>,
}

/// The services of the ports that are not for peers.
struct ClientApps {
    queue_calls: QueueCalls,
    client: App,
    client_http: App,
    monitoring: App,
}

impl OpenMember {
    /// Opens the listeners and begins to serve. Peers are served first, and clients only after the checks, which `cancel` ends.
    ///
    /// `node` is set for the server of an embedded node, and `standalone` for a standalone member of the binary. At most one is set.
    /// `origin` says where the member's identity comes from; here it only identifies a member of the test server.
    pub(super) async fn listen(
        &self,
        config: &Config,
        node: Option<&NodeHooks>,
        standalone: Option<&StandaloneHooks>,
        origin: &Origin,
        cancel: &CancellationToken,
        stop: &CancellationToken,
    ) -> Result<Listeners> {
        let threads = Arc::new(ConnectionThreads::start(&config.name, config.threads())?);
        if node.is_some() {
            self.member.controls().set_embedded();
        }
        // A *startup delay* is not a duration, but a reason to turn clients away for now. It applies until the server's owner clears it.
        self.member.controls().set_startup_delay(standalone.and_then(|hooks| hooks.startup_delay));

        // A configured port may be 0, so the addresses and the advertised URLs take their ports from the listeners.
        let Sockets { clients, peers, client_http, monitoring } = self.bind(config, node, origin).await?;
        let peer_addrs = addrs_of(&config.listen_peer_urls, &peers);
        let client_addrs = addrs_of(&config.listen_client_urls, &clients);
        let api = self.api(config, node, origin, &clients, stop);

        let limits = self.port_limits(config, origin);
        let metrics = self.metrics.clone();
        let measured = [&limits.client, &limits.peer, &limits.monitoring].map(Arc::clone);
        metrics.set_source(Some(gauges(self.member.clone(), measured, self.compacted_at.clone())));
        metrics.set_write_source(write_gauges(&self.member));

        let status = MemberStatus::new(api.clone(), metrics.clone(), node.map(|node| node.notes.clone()));
        let apps = self.client_apps(config, &api, &status)?;
        let peer = self.peer_app(config, node, standalone, &limits);
        let serving_peers: Vec<_> = peers.into_iter().map(|listener| Serving::start(listener, limits.peer.clone(), peer.clone())).collect();

        if let Err(err) = self.check_data(config, cancel).await {
            self.member.transport().stop().await;
            join_few(serving_peers.iter().map(|serving| serving.stop(DRAIN))).await;
            metrics.set_source(None);
            return Err(err);
        }

        #[cfg(feature = "testing")]
        let client_port = match origin {
            Origin::Memory(super::MemoryMember { client_port, .. }) => {
                client_port.serve(apps.client.clone(), self.tls.client.clone(), limits.client.clone())?;
                Some(client_port.clone())
            }
            _ => None,
        };
        let mut serving = Vec::new();
        for (url, listener) in config.listen_client_urls.iter().zip(clients) {
            let how = if url.is_tls() { "securely" } else { "without TLS" };
            tracing::info!(%url, "serving client traffic {how}");
            serving.push(Serving::start_on(threads.clone(), listener, limits.client.clone(), apps.client.clone()));
        }
        for listener in client_http {
            serving.push(Serving::start_on(threads.clone(), listener, limits.client.clone(), apps.client_http.clone()));
        }
        // Do not serve the monitoring port on `threads`. That pool gives only one connection to the member's own thread, where calls are
        // fastest because they need no other thread. A scraper's permanent connection could take that place away from the clients.
        for listener in monitoring {
            serving.push(Serving::start(listener, limits.monitoring.clone(), apps.monitoring.clone()));
        }

        // Announce this member's name and client URLs to the cluster.
        self.member.publish(api.info.client_urls.clone());
        Ok(Listeners {
            api,
            queue_calls: apps.queue_calls,
            status,
            client_addrs,
            peer_addrs,
            serving,
            serving_peers,
            metrics,
            threads,
            #[cfg(feature = "testing")]
            client_port,
        })
    }

    /// Checks that this member has neither started empty beside its cluster, nor has a corrupt state.
    async fn check_data(&self, config: &Config, cancel: &CancellationToken) -> Result<()> {
        let older = &self.member.older_cluster;
        if older.may_have_lost_its_cluster() && config.listen_peer_urls.iter().any(may_be_dialed) {
            tracing::info!("listening for members that know this one with earlier data");
            cancel.run_until_cancelled(older.listen()).await.unwrap_or(Err(Error::Stopped))?;
        }
        if config.initial_corrupt_check { self.member.corruption.check_initially().await } else { Ok(()) }
    }

    /// Binds all configured URLs. An error names the setting of its URL.
    async fn bind(&self, config: &Config, node: Option<&NodeHooks>, origin: &Origin) -> Result<Sockets> {
        let shared = config.socket_reuse_port;
        // If a node's cluster has its own CA, the `http` listeners accept TLS too.
        let offers_tls = node.is_some_and(|node| node.tls.is_some());
        let bind = async |urls, tls, setting| bind_all(urls, tls, shared, offers_tls).await.map_err(|error| error.of_setting(setting));
        let for_clients = if node.is_some() { "KV_CLIENT_PORT" } else { "listen-client-urls" };
        let for_peers = if node.is_some() { "KV_PEER_PORT" } else { "listen-peer-urls" };

        let (clients, peers) = match origin {
            // The test server keeps its ports open while a member restarts.
            #[cfg(feature = "testing")]
            Origin::Memory(memory) => (Vec::new(), vec![Listener::shared(&memory.peer_listener, None)?]),
            _ => (
                bind(&config.listen_client_urls, &self.tls.client, for_clients).await?,
                bind(&config.listen_peer_urls, &self.tls.peer, for_peers).await?,
            ),
        };
        let client_http = bind(&config.listen_client_http_urls, &self.tls.client, "listen-client-http-urls").await?;
        let monitoring = bind(&config.listen_metrics_urls, &self.tls.client, "listen-metrics-urls").await?;
        Ok(Sockets { clients, peers, client_http, monitoring })
    }

    /// The state that etcd's services share. Attaches the hooks of a test to the member.
    fn api(&self, config: &Config, node: Option<&NodeHooks>, origin: &Origin, clients: &[Listener], stop: &CancellationToken) -> Api {
        let hooks = match origin {
            #[cfg(feature = "testing")]
            Origin::Memory(memory) => Some(memory.hooks.clone()),
            _ => node.and_then(|node| node.interceptor.clone()),
        };
        let interceptor = hooks.map(|hooks| hooks.attach(&self.member));

        let bound = config.listen_client_urls.iter().zip(clients);
        let bound: Vec<Url> =
            bound.map(|(url, at)| at.local_addr().map_or_else(|| url.clone(), |addr| url.with_port(addr.port()))).collect();
        let info = api::Info {
            client_urls: config.advertised_client_urls(&bound).iter().map(Url::to_string).collect(),
            watch_progress_interval: config.watch_progress_notify_interval,
        };

        let snapshots = Arc::new(Semaphore::new(SNAPSHOTS_MAX));
        Api { member: self.member.clone(), info: Arc::new(info), stop: stop.child_token(), snapshots, interceptor }
    }

    fn port_limits(&self, config: &Config, origin: &Origin) -> PortLimits {
        let options = ServeOptions { max_concurrent_streams: config.max_concurrent_streams, keepalive: config.grpc_keepalive() };
        let closed = self.metrics.closed_connections();
        let budget = &self.member.options.budget;
        self.metrics.set_memory(&budget.memory);
        let limits_of = |kind, options: &ServeOptions| Limits::of_port(kind, budget, options.clone(), closed.clone());

        let client = match origin {
            #[cfg(feature = "testing")]
            Origin::Memory(memory) => memory.client_port.limits(|| limits_of(CallerKind::Client, &options)),
            _ => limits_of(CallerKind::Client, &options),
        };
        let uncertified = limits_of(CallerKind::Uncertified, &options);
        // The setting `max-concurrent-streams` applies only to clients and uncertified callers, not to peers or monitoring.
        let options = ServeOptions { max_concurrent_streams: u32::MAX, ..options };
        PortLimits {
            client,
            uncertified,
            peer: limits_of(CallerKind::Peer, &options),
            monitoring: limits_of(CallerKind::Monitoring, &options),
        }
    }

    fn client_apps(&self, config: &Config, api: &Api, status: &Arc<MemberStatus>) -> Result<ClientApps> {
        let grpc = router(api, config.warning_unary_request_duration, &self.metrics)?;
        let queue_calls = QueueCalls::default();
        let grpc = Arc::new(concurrency::add_methods(grpc, api, &queue_calls).interceptor(api.interceptor.clone()));
        #[cfg(feature = "gateway")]
        let gateway = config
            .enable_grpc_gateway
            .then(|| api::gateway::Gateway::new(api::transport::pipe_server(grpc.clone()), config.max_request_bytes))
            .transpose()?;
        #[cfg(not(feature = "gateway"))]
        let gateway = None;

        let for_users = StatusPage::new(status.clone(), Viewers::Users(self.member.clone()));
        let http = self.http(Access::of_client_port(config)).with_gateway(gateway).with_status(for_users);
        let client_http = App { http: Some(Arc::new(http)), ..App::default() };

        // With a separate HTTP port, the client port serves only gRPC, as in etcd.
        let shared_http = if config.listen_client_http_urls.is_empty() { client_http.http.clone() } else { None };
        // The `gate` turns gRPC clients away while the member has a startup delay, for example until a new member has caught up.
        let client = App { grpc: Some(grpc), http: shared_http, gate: Some(self.member.clone()), ..App::default() };

        let page = StatusPage::new(status.clone(), Viewers::UsersAndMonitors(self.member.clone()));
        let http = self.http(Access::of_other_port(config)).with_status(page);
        let monitoring = App { http: Some(Arc::new(http)), ..App::default() };
        Ok(ClientApps { queue_calls, client, client_http, monitoring })
    }

    fn peer_app(&self, config: &Config, node: Option<&NodeHooks>, standalone: Option<&StandaloneHooks>, limits: &PortLimits) -> App {
        let slow = config.warning_unary_request_duration;
        let mut router = api::peer::router(&self.member, node.map(|node| &node.handler), slow, &self.metrics);
        if let Some(hooks) = standalone {
            router = api::peer::standalone_router(router, &hooks.handler);
        }

        // At a node, callers without a certificate from the cluster's own CA reach only the node's handler, under separate limits.
        let handler_only = |node: &NodeHooks| Arc::new(api::peer::bootstrap_router(&node.handler, slow, &self.metrics));
        let uncertified = node.map(|node| (limits.uncertified.clone(), handler_only(node)));
        let http = self.http(Access::of_other_port(config)).with_streams(self.member.transport().clone());
        App { grpc: Some(Arc::new(router)), http: Some(Arc::new(http)), uncertified, ..App::default() }
    }

    /// The HTTP paths that all ports have.
    fn http(&self, access: Access) -> Http {
        let versions = Versions { server: ETCD_VERSION, cluster: STORAGE_VERSION, storage: STORAGE_VERSION };
        Http::new(self.member.clone(), self.metrics.clone(), versions).with_access(access)
    }
}

/// The configured addresses of the TCP listeners, with their bound ports.
fn addrs_of(urls: &[Url], listeners: &[Listener]) -> Vec<SocketAddr> {
    urls.iter()
        .zip(listeners)
        .filter_map(|(url, listener)| Some(SocketAddr::new(url.listen_ip()?, listener.local_addr()?.port())))
        .collect()
}

impl Checks for Member {
    fn local_health(&self) -> LocalHealth {
        Member::local_health(self)
    }

    fn is_starting(&self) -> bool {
        self.controls().startup_delay().is_some()
    }

    fn knows_users_by_certificate(&self) -> bool {
        self.options.users.by_certificate && self.machine.is_auth_enabled()
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.check_readable(serializable))
    }
}
