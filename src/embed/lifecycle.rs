//! How a node starts, what it does in the background while it runs, and how it stops.
//!
//! ```text
//! open ── the state on disk ──> join ── bootstrapped, joined or promoted ──> background tasks ── stopped, or its server has failed ──> close
//! ```
//!
//! # Invariants
//! - Everything that was opened is closed, even if startup fails halfway: first the backups and the server, concurrently so that neither
//!   delays the other; then the ports; then the bootstrap driver. The directory is unlocked last.
//! - The peer port is never shared. While the node runs no server, the port serves only bootstrap, and that listener is closed before the
//!   server opens the port.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::advertise;
use super::availability::{Access, Availability};
use super::backups::{self, NodeBackups};
use super::bootstrap::client::is_tls;
use super::bootstrap::driver::{BootstrapProgress, Driver};
use super::bootstrap::node_dir::NodeDir;
use super::bootstrap::paxos::{ClusterView, JoinList, NodeInfo, NodeState, PaxosNode, Role};
use super::config::{Backend, EmbedConfig};
use super::health::{self, Report};
use super::member::{promotion, raft_cluster_id, server_config};
use super::membership::{self, HostRequest, REQUESTS_MAX};
use super::probe::foreign::ForeignCluster;
use super::probe::nodes::NodeProber;
use super::probe::store::{AvailabilityPublisher, StoreProber};
use super::replacement::{self, ReplacementStatus};
use super::security::Security;
use crate::api::peer::bootstrap_router;
use crate::api::{App, Limits, Listener, ServeOptions, Serving};
use crate::backup;
use crate::client::{Client, RemoteOptions, RuntimeShutdown, WriteGate};
use crate::config::{Config, ETCD_VERSION, Url};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::server::{Origin, Server};
use crate::util::sync::lock;

/// How long connections to the bootstrap port may take to finish when the server takes the port over.
const DRAIN: Duration = Duration::from_millis(200);

/// Timeout for the leadership transfer at shutdown. After that the other servers hold an election, which takes a little longer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that the node's thread shares with its host.
pub(super) struct RunningNode {
    pub role: Role,
    pub client: Client,
    pub local: Option<Client>,
    pub cluster: Option<u128>,
    pub availability: watch::Receiver<Availability>,
    pub endpoints: watch::Receiver<Vec<String>>,
    pub report: Arc<Report>,
    pub backups: Option<Arc<NodeBackups>>,
    /// The error with which the server stopped on its own.
    pub failed: watch::Receiver<Option<Error>>,
    pub promoted: watch::Receiver<bool>,
    pub requests: mpsc::Sender<HostRequest>,
    /// The runtimes of the node and of its server.
    pub runtimes: Vec<Handle>,
}

/// Runs a node on its own runtime until it stops. Takes and signals `started` once the node is running; an earlier error is returned
/// instead.
pub(super) async fn run(
    mut config: EmbedConfig,
    stop: CancellationToken,
    deadline: &Mutex<Option<Instant>>,
    started: &mut Option<oneshot::Sender<Result<RunningNode>>>,
) -> Result<()> {
    let (availability_sender, availability) = watch::channel(Availability::default());
    let (peers_sender, peers) = watch::channel(Vec::new());
    let (foreign_sender, foreign_clusters) = watch::channel(Vec::new());
    let report = Report::new(availability.clone(), peers, foreign_clusters, &config);
    // Cancelling this stops startup from waiting for other nodes. The future is not simply dropped, because its resources must be closed in
    // order.
    let late = stop.child_token();
    let start_timeout = config.start_timeout;
    let timer = async {
        tokio::time::sleep(start_timeout).await;
        late.cancel();
        std::future::pending().await
    };
    let parts = tokio::select! {
        biased;
        parts = NodeParts::start(&mut config, &late, &report) => parts,
        never = timer => never,
    };
    let mut parts = parts?;
    let (endpoints_sender, endpoints) = watch::channel(parts.endpoints(&config));
    let runtime_end = RuntimeShutdown::default();
    let gate = Arc::new(WriteGate::default());
    let cluster = parts.known.as_ref().and_then(|known| raft_cluster_id(&known.decision));
    let options = RemoteOptions { cluster, ..parts.security.options.clone() };
    let store = parts.local().map_or_else(|| remote_client(endpoints.clone(), options, runtime_end.clone()), Ok);
    let store = match store.and_then(|store| parts.start_backups(&config, store.clone(), &report).map(|()| store)) {
        Ok(store) => store,
        Err(err) => {
            let _ = parts.close(&mut ShutdownLimit::default()).await;
            return Err(err);
        }
    };
    let mut client = store.gated(gate.clone());
    if !config.namespace.is_empty() {
        client = client.namespaced(config.namespace.clone());
    }
    let counters = report.facts().metrics.counters.clone();
    let publisher = AvailabilityPublisher { availability: availability_sender, gate, counters };
    let (failed_sender, failed) = watch::channel(None);
    let (requests, mut host_requests) = mpsc::channel(REQUESTS_MAX);
    let running = RunningNode {
        role: parts.role(),
        client,
        local: parts.local(),
        cluster: parts.known.as_ref().map(|known| known.decision.cluster),
        availability,
        endpoints: endpoints.clone(),
        report: report.clone(),
        backups: parts.backups.clone(),
        failed,
        promoted: parts.driver.as_ref().map_or_else(|| watch::channel(false).1, Driver::promoted),
        requests,
        runtimes: parts.server.iter().map(|server| server.member().runtime().clone()).chain([Handle::current()]).collect(),
    };
    if started.take().is_none_or(|started| started.send(Ok(running)).is_err()) {
        stop.cancel();
    }
    let result = {
        let local = parts.local().map(|client| (client, config.client_url().map_or_else(|_| String::new(), |url| url.to_string())));
        let connector = parts.security.store.clone().of_cluster(cluster);
        let prober = StoreProber::new(local, endpoints, connector, config.backend == Backend::Etcd);
        let backups = parts.backups.clone();
        let watch_backups = async {
            match &backups {
                Some(backups) => backups.watch().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => Ok(()),
            () = prober.run(&publisher, &peers_sender, &report.client_status) => Ok(()),
            () = watch_backups => Ok(()),
            failed = parts.run_background_tasks(&config, &report.replacement, &foreign_sender, endpoints_sender, &mut host_requests) => failed,
        }
    };
    if let Err(err) = &result {
        // The host keeps running and decides what to do; this node no longer has a server.
        tracing::error!(error = %err, "this node's server has stopped");
        publisher.set(Access::ReadOnly, &err.to_string(), false, false, true);
        peers_sender.send_replace(Vec::new());
        failed_sender.send_replace(Some(err.clone()));
        drop(host_requests);
        stop.cancelled().await;
    }
    // From here on the client itself reports that the node has stopped.
    publisher.gate.set(None);
    runtime_end.announce();
    let mut limit = ShutdownLimit { deadline: *lock(deadline), cut: Vec::new() };
    let closed = parts.close(&mut limit).await;
    let in_time = if limit.cut.is_empty() { Ok(()) } else { Err(Error::CutOff(limit.cut.join(", "))) };
    result.and(closed).and(in_time)
}

/// The deadline of a shutdown, and the operations that were cut off to meet it.
#[derive(Default)]
struct ShutdownLimit {
    deadline: Option<Instant>,
    cut: Vec<&'static str>,
}

impl ShutdownLimit {
    /// The remaining time, capped at `most`.
    fn left(&self, most: Duration) -> Duration {
        self.deadline.map_or(most, |deadline| deadline.saturating_duration_since(Instant::now()).min(most))
    }

    /// Records an operation that was cut off. Without a deadline it is only logged.
    fn cut(&mut self, what: &'static str) {
        if self.deadline.is_some() {
            self.cut.push(what);
        } else {
            tracing::warn!(what, "a shutdown step timed out and was cut off");
        }
    }
}

/// A client of the other servers that follows their endpoints. The client runs on the node's runtime, and stops when the runtime does.
fn remote_client(mut endpoints: watch::Receiver<Vec<String>>, options: RemoteOptions, end: RuntimeShutdown) -> Result<Client> {
    let urls_of = |urls: &[String]| urls.iter().filter_map(|url| url.parse().ok()).collect::<Vec<Url>>();
    let (sender, urls) = watch::channel(urls_of(&endpoints.borrow_and_update()));
    tokio::spawn(async move {
        while endpoints.changed().await.is_ok() {
            let next = urls_of(&endpoints.borrow_and_update());
            sender.send_replace(next);
        }
    });
    Client::remote_with_shutdown(urls, options, end)
}

/// The parts of a node.
struct NodeParts {
    /// The cluster as it was when the node started, or `None` with an external etcd.
    known: Option<ClusterView>,
    driver: Option<Driver>,
    server: Option<Server>,
    bootstrap_port: Option<Serving>,
    health_port: Option<Serving>,
    backups: Option<Arc<NodeBackups>>,
    security: Security,
    // Locked until everything else is closed.
    dir: Option<Arc<NodeDir>>,
}

impl NodeParts {
    async fn start(config: &mut EmbedConfig, late: &CancellationToken, report: &Arc<Report>) -> Result<NodeParts> {
        let security = Security::open(config)?;
        let mut parts = match config.backend {
            Backend::Etcd => {
                let ip = config.advertise_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
                NodeParts::new(security, health::open(ip, config.health_port, report).await?)
            }
            Backend::Embedded => NodeParts::open(config, security, late, report).await?,
        };
        match parts.join(config, late).await {
            Ok(()) => {
                parts.publish(report);
                Ok(parts)
            }
            Err(err) => {
                // The first error takes precedence.
                let _ = parts.close(&mut ShutdownLimit::default()).await;
                Err(err)
            }
        }
    }

    /// The parts that every node has.
    fn new(security: Security, health_port: Option<Serving>) -> NodeParts {
        let (known, driver, server, bootstrap_port, backups, dir) = Default::default();
        NodeParts { known, driver, server, bootstrap_port, health_port, backups, security, dir }
    }

    fn role(&self) -> Role {
        if self.server.is_some() { Role::Server } else { Role::Client }
    }

    /// The client URLs of the servers.
    fn endpoints(&self, config: &EmbedConfig) -> Vec<String> {
        self.known.as_ref().map_or_else(|| config.addr.iter().map(Url::to_string).collect(), |known| client_urls(known, &self.security))
    }

    /// Reads the state on disk, and starts searching for the other nodes.
    async fn open(config: &mut EmbedConfig, security: Security, late: &CancellationToken, report: &Arc<Report>) -> Result<NodeParts> {
        let (dir, state) = NodeDir::open(&config.data_dir)?;
        if let NodeState::Removed { cluster } = &state {
            let cluster = format_args!("{cluster:032x}");
            tracing::warn!(%cluster, "this node was a server of the cluster, and was removed from it; it can join again once its data directory is removed");
            return Err(Error::Removed);
        }
        security.check(&state)?;
        if matches!(state, NodeState::Bound { role: Role::Client, .. }) {
            // The node may have been promoted, and removed before it voted.
            dir.remove_server_data(config.log_dir(dir.node()).as_deref())?;
        }
        advertise::detect(config, &state, dir.node(), late).await?;
        let (peer_url, client_url) = (config.peer_url()?, config.client_url()?);
        let list = JoinList::new(config.join.clone(), config.founders());
        warn_of_changes(&state, &list);
        if !config.token.is_set() && !security.is_tls() && !peer_url.listen_ip().is_some_and(|ip| ip.is_loopback()) {
            tracing::warn!("neither KV_TLS_CA nor KV_TOKEN is set: the messages of bootstrap are not authenticated");
        }
        let (peer_url, client_url) = (peer_url.to_string(), client_url.to_string());
        let me = NodeInfo { node: dir.node(), name: config.hostname.clone(), peer_url, client_url };
        let health = health::open(config.advertised_ip()?, config.health_port, report).await?;
        let dir = Arc::new(dir);
        let driver = Driver::start(dir.clone(), PaxosNode::new(me, list, state), config.token.clone(), security.peers.clone())?;
        report.set(|facts| facts.progress = Some(driver.progress()));
        Ok(NodeParts { driver: Some(driver), dir: Some(dir), ..NodeParts::new(security, health) })
    }

    /// Waits until the node belongs to a cluster, and starts its server if its role is server.
    async fn join(&mut self, config: &EmbedConfig, late: &CancellationToken) -> Result<()> {
        let (Some(driver), Some(dir)) = (&self.driver, &self.dir) else { return Ok(()) };
        let peer_url = config.peer_url()?;
        // Until its server starts, the node answers other nodes itself.
        if !matches!(*driver.progress().borrow(), BootstrapProgress::Bound(Role::Server, _)) {
            self.bootstrap_port = Some(serve_bootstrap(&peer_url, driver, &self.security).await?);
        }
        let (role, known) = bound(driver, late).await?;
        if role == Role::Server {
            if let Some(port) = self.bootstrap_port.take() {
                port.stop(DRAIN).await;
            }
            let member = server_config(config, dir, &driver.me, driver.promotion.as_ref(), &known)?;
            let started = match driver.promotion.as_ref() {
                // A grant with another cluster's ID did not come from a server of this cluster.
                Some(grant) if raft_cluster_id(&known.decision) != Some(grant.cluster) => Err(Error::Removed),
                grant => {
                    let promoted = |grant| Origin::Promoted(promotion(config, grant, &known, &peer_url));
                    Server::start_with(member, Some(driver.handler()), late.clone(), grant.map_or(Origin::Founder, promoted)).await
                }
            };
            match started {
                Ok(server) => {
                    server.member().membership.set_promotion_timeout(config.promotion_limit());
                    self.server = Some(server);
                }
                Err(Error::Removed) if driver.promotion.is_some() => {
                    tracing::warn!("this node was promoted, and removed again before it voted: it is a client");
                    driver.removed().await;
                    dir.remove_server_data(config.log_dir(dir.node()).as_deref())?;
                    self.bootstrap_port = Some(serve_bootstrap(&peer_url, driver, &self.security).await?);
                }
                Err(Error::Stopped) if late.is_cancelled() => {
                    return Err(Error::Unavailable(format!("no other server has sent its state within {:?}", config.start_timeout)));
                }
                Err(err) => {
                    if matches!(err, Error::Removed) {
                        driver.removed().await;
                    }
                    return Err(err);
                }
            }
        }
        self.known = Some(known);
        Ok(())
    }

    /// Shows the parts on the health page.
    fn publish(&self, report: &Report) {
        report.set(|facts| {
            facts.role = Some(self.role());
            facts.cluster = self.known.as_ref().map(|known| known.decision.cluster);
            facts.promoted = self.driver.as_ref().map(Driver::promoted);
            if let Some(server) = &self.server {
                facts.checks = Some(server.member().clone());
                facts.metrics = server.metrics().clone();
                facts.status = Some(server.status());
            }
            facts.metrics.counters.node.set_bootstrapping(false);
        });
    }

    /// Starts to make backups, if they are configured.
    fn start_backups(&mut self, config: &EmbedConfig, client: Client, report: &Report) -> Result<()> {
        let Some(wanted) = &config.backup else { return Ok(()) };
        let is_leader = self.server.as_ref().map(|server| {
            let member = server.member().clone();
            Arc::new(move || member.leadership.is_leader()) as backup::RunsSchedule
        });
        let cluster = self.known.as_ref().and_then(|known| raft_cluster_id(&known.decision));
        let backups = Arc::new(NodeBackups::start(client, wanted, report.facts().metrics.counters.clone(), cluster, is_leader)?);
        report.set(|facts| facts.backups = Some(backups.clone()));
        self.backups = Some(backups);
        Ok(())
    }

    fn local(&self) -> Option<Client> {
        self.server.as_ref().map(Server::client)
    }

    /// Runs the node's background tasks until the future is dropped.
    ///
    /// # Errors
    /// The error with which the server stopped on its own.
    async fn run_background_tasks(
        &self,
        config: &EmbedConfig,
        replacement: &ReplacementStatus,
        foreign_clusters: &watch::Sender<Vec<ForeignCluster>>,
        endpoints: watch::Sender<Vec<String>>,
        requests: &mut mpsc::Receiver<HostRequest>,
    ) -> Result<()> {
        let (Some(driver), Some(known)) = (&self.driver, &self.known) else { return std::future::pending().await };
        let prober = NodeProber::default();
        let of_all = async {
            tokio::join!(self.publish_endpoints(driver, endpoints), prober.run(driver, self.server.as_ref(), config, foreign_clusters));
        };
        let Some(server) = &self.server else {
            tokio::join!(of_all, membership::forward_requests(driver, requests));
            return Ok(());
        };
        tokio::select! {
            () = of_all => Ok(()),
            () = membership::sync::run(server, driver, known.clone()) => Ok(()),
            () = membership::requests::serve(server, driver, config.peer_port, requests) => Ok(()),
            () = membership::promote::run(server, driver) => Ok(()),
            () = replacement::run(server, driver, config, &prober, replacement) => Ok(()),
            stopped = server.stopped() => {
                if matches!(stopped, Err(Error::Removed)) {
                    driver.removed().await;
                }
                stopped.and(Err(Error::Stopped))
            }
        }
    }

    /// Publishes the servers' client URLs as they change.
    async fn publish_endpoints(&self, driver: &Driver, endpoints: watch::Sender<Vec<String>>) {
        let mut progress = driver.progress();
        while progress.changed().await.is_ok() {
            if let BootstrapProgress::Bound(_, known) = &*progress.borrow_and_update() {
                let urls = client_urls(known, &self.security);
                endpoints.send_if_modified(|now| {
                    let differs = *now != urls;
                    if differs {
                        tracing::info!(servers = ?urls, "the servers have changed");
                        *now = urls;
                    }
                    differs
                });
            }
        }
        std::future::pending().await
    }

    /// Closes everything in order, even if a step fails.
    async fn close(self, limit: &mut ShutdownLimit) -> Result<()> {
        // Runs concurrently with the server's shutdown, so that an unresponsive backup store does not delay the server.
        let (left, backups) = (limit.left(backups::CANCEL_TIMEOUT), self.backups);
        let close_backups = async move {
            let Some(backups) = backups else { return true };
            let was_running = backups.is_running();
            tokio::time::timeout(left, backups.close()).await.is_ok() || !was_running
        };
        let server = self.server;
        let close_server = async {
            let Some(server) = server else { return Ok(()) };
            transfer_leadership(&server, limit).await;
            let (closed, cut) = server.shutdown_by(limit.deadline).await;
            limit.cut.extend(cut);
            match closed {
                // The removal caused the shutdown, and is already on disk.
                Err(Error::Removed) => Ok(()),
                other => other,
            }
        };
        let (in_time, result) = tokio::join!(close_backups, close_server);
        if !in_time {
            limit.cut("a backup");
        }
        for port in [self.bootstrap_port, self.health_port].into_iter().flatten() {
            port.stop(limit.left(DRAIN)).await;
        }
        if let Some(driver) = self.driver {
            driver.stop().await;
        }
        result
    }
}

/// Transfers the leadership to another voter, if this server is the leader, so that no election is needed.
async fn transfer_leadership(server: &Server, limit: &mut ShutdownLimit) {
    let local = server.member();
    if !local.leadership.is_leader() {
        return;
    }
    let others = server.client().last_members().into_iter().filter(|member| !member.is_learner && member.id != server.member_id());
    for member in others {
        if limit.left(TRANSFER_TIMEOUT).is_zero() {
            return limit.cut("the transfer of leadership");
        }
        match tokio::time::timeout(limit.left(TRANSFER_TIMEOUT), local.transfer.move_leader(member.id)).await {
            Ok(Ok(())) => return,
            Ok(Err(err)) => tracing::debug!(to = %member.name, error = %err, "failed to transfer leadership"),
            Err(_) if limit.left(TRANSFER_TIMEOUT).is_zero() => return limit.cut("the transfer of leadership"),
            Err(_) => tracing::debug!(to = %member.name, "leadership transfer timed out"),
        }
    }
}

/// Waits until the node belongs to a cluster, or `late` is cancelled.
async fn bound(driver: &Driver, late: &CancellationToken) -> Result<(Role, ClusterView)> {
    let mut progress = driver.progress();
    let is_over = |progress: &BootstrapProgress| !matches!(progress, BootstrapProgress::Waiting(_));
    let over = tokio::select! {
        biased;
        over = progress.wait_for(is_over) => over.map(|progress| progress.clone()),
        () = late.cancelled() => Ok(driver.progress().borrow().clone()),
    };
    match over {
        Ok(BootstrapProgress::Bound(role, known)) => Ok((role, known)),
        Ok(BootstrapProgress::Removed) => Err(Error::Removed),
        Ok(BootstrapProgress::Failed(err)) => Err(err),
        Ok(BootstrapProgress::Waiting(why)) => Err(Error::Founding(why)),
        Err(_) => Err(Error::Stopped),
    }
}

/// Opens the peer port of a node that runs no server, or not yet.
async fn serve_bootstrap(url: &Url, driver: &Driver, security: &Security) -> Result<Serving> {
    let (Some(ip), Some(port)) = (url.listen_ip(), url.port()) else {
        return Err(Error::Config(format!("{url} is not a valid listen address")));
    };
    #[cfg_attr(not(feature = "tls"), expect(unused_mut, reason = "there is no acceptor to add"))]
    let mut listener = Listener::tcp(SocketAddr::new(ip, port), false).await.map_err(|error| error.of_setting("KV_PEER_PORT"))?;
    if let Some(acceptor) = &security.acceptor {
        listener = listener.with_tls(acceptor.clone());
    }
    let defaults = Config::default();
    let options = ServeOptions { max_concurrent_streams: defaults.max_concurrent_streams, keepalive: defaults.grpc_keepalive() };
    let metrics = Metrics::new(ETCD_VERSION, "3.7");
    let router = bootstrap_router(&driver.handler(), defaults.warning_unary_request_duration, &metrics);
    Ok(Serving::start(listener, Limits::new(options), App { grpc: Some(Arc::new(router)), http: None }))
}

/// Returns the client URLs of the servers. Either all nodes of a cluster use TLS or none does, so a URL with the other scheme is left out.
fn client_urls(known: &ClusterView, security: &Security) -> Vec<String> {
    let urls = known.servers.iter().map(|server| server.client_url.clone());
    urls.filter(|url| is_tls(url) == security.is_tls()).collect()
}

/// Warns when the configuration differs from what the node has agreed to before.
fn warn_of_changes(state: &NodeState, list: &JoinList) {
    match state {
        NodeState::Unbound(unbound) if unbound.accepted.is_some() && unbound.list != list.id => tracing::warn!(
            accepted = ?unbound.entries, configured = ?list.entries,
            "this node has accepted a cluster with another JOIN list, and keeps that list until it belongs to a cluster"
        ),
        NodeState::Bound { role: Role::Server, known } if known.servers.len() != list.servers => tracing::warn!(
            servers = known.servers.len(),
            configured = list.servers,
            "KV_SERVERS or JOIN implies a different number of servers than the cluster has; use `quorate node` to change it"
        ),
        _ => {}
    }
}
