//! The parts of a node in one role: its directory, the bootstrap driver, the peer port, and a server.
//!
//! # Invariants
//! - The parts are closed in order: first the backups and the server, concurrently so that neither delays the other; then the port; then
//!   the driver. The directory is unlocked last.
//! - The peer port is never shared. While the node runs no server, the port serves only other nodes' messages, and that listener is closed
//!   before the server opens the port.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;

use super::outputs::Outputs;
use super::shutdown::{DRAIN, ShutdownLimit, stop_server};
use crate::api::peer::bootstrap_router;
use crate::api::{App, Limits, Listener, ServeOptions, Serving};
use crate::backup::RunsSchedule;
use crate::config::{Config, ETCD_VERSION};
use crate::embed::backups::{self, NodeBackups};
use crate::embed::bootstrap::driver::{BootstrapProgress, Driver, TICK};
use crate::embed::bootstrap::node_dir::{DirOptions, NodeDir};
use crate::embed::bootstrap::paxos::{ClusterView, JoinList, NodeInfo, NodeState, PaxosNode, Role};
use crate::embed::bootstrap::record_file;
use crate::embed::bootstrap::saver::{Saver, SaverThread};
use crate::embed::bootstrap::wire::from_id;
use crate::embed::config::EmbedConfig;
use crate::embed::context::NodeContext;
use crate::embed::health::Report;
use crate::embed::member::{member_id, promotion, raft_cluster_id, server_config};
use crate::embed::probe::nodes::NodeProber;
use crate::embed::record::{CREATED_BEFORE_RECORDS, RecordStore};
use crate::embed::replacement::{self, ReplacementStatus};
use crate::embed::security::{Security, check_transport};
use crate::embed::steering;
use crate::embed::{advertise, exchange, membership};
use crate::error::{Error, Result};
use crate::metrics::Metrics;
use crate::proto::node::Origin as ClusterOrigin;
use crate::proxy::ProxyPorts;
use crate::server::{NodeHooks, Origin, Server};
use crate::status::unix_ms;
use crate::tls::{self, Acceptor};

/// How often a starting node checks whether it has its certificate.
const CERTIFICATE_POLL: Duration = Duration::from_millis(20);

/// The placeholder member id of a server whose data is gone. No real member has this id.
const UNKNOWN_MEMBER: u64 = u64::MAX;

pub(super) struct NodeParts {
    pub node: Arc<NodeContext>,
    pub server: Option<Server>,
    bootstrap_port: Option<Serving>,
    /// The local etcd endpoint, while no server has the client port.
    endpoint: Option<ProxyPorts>,
    acceptor: Option<Acceptor>,
    backups: Option<Arc<NodeBackups>>,
    /// Whether the directory was last used by a release that predates cluster records.
    lacks_record: bool,
    saver: SaverThread,
    dir: Arc<NodeDir>,
}

impl NodeParts {
    /// Reads the state on disk, and starts searching for the other nodes.
    pub async fn open(
        config: &mut EmbedConfig,
        security: &mut Security,
        is_supervised: bool,
        is_drained: Arc<AtomicBool>,
        late: &CancellationToken,
    ) -> Result<NodeParts> {
        let (dir, state) =
            NodeDir::open(&config.data_dir, &DirOptions { with_key: config.uses_own_ca(), wal_dir: config.wal_dir.clone() })?;
        check_transport(config, &state, dir.has_key())?;
        advertise::detect(config, &state, dir.node(), late).await?;
        advertise::check_local(config)?;
        if config.uses_own_ca() && security.node != Some(dir.node()) {
            security.use_own_ca(config, dir.node(), dir.key()?)?;
        }
        if !config.token.is_set() && !config.is_tls() && !config.is_on_loopback() {
            tracing::warn!("neither KV_TLS_CA nor KV_TOKEN is set: the messages of bootstrap are not authenticated");
        }
        let list = JoinList::new(config.join.clone(), config.founders());
        warn_of_changes(&state, &list);
        let file = record_file::read(dir.path())?;
        let lacks_record = file.is_none() && state.known().is_some() && !tls::is_derived(dir.node().0);
        let file = file.unwrap_or_default();
        let (peer_url, client_url) = (config.peer_url()?.to_string(), config.client_url()?.to_string());
        let mut paxos = PaxosNode::new(NodeInfo { node: dir.node(), name: config.hostname.clone(), peer_url, client_url }, list, state);
        let delay = if is_supervised { config.bootstrap_delay } else { config.bootstrap_delay.min(config.start_timeout / 2) };
        paxos.listen_for(delay.div_duration_f64(TICK).ceil() as u64);
        if !config.bootstrap || file.has_joined {
            paxos.forbid_bootstrap(from_id(&file.successor));
        }
        let dir = Arc::new(dir);
        let (saver, thread) = Saver::start(dir.clone())?;
        let (driver, record) = (Driver::start(paxos, saver.clone(), &security.dialer), RecordStore::new(file, saver));
        let node = Arc::new(NodeContext::new(config, is_supervised, is_drained, driver, security.dialer.clone(), record));
        node.apply_record();
        let acceptor = security.acceptor.clone();
        Ok(NodeParts {
            node,
            server: None,
            bootstrap_port: None,
            endpoint: None,
            acceptor,
            backups: None,
            lacks_record,
            saver: thread,
            dir,
        })
    }

    /// Opens the peer port, and waits until the node belongs to a cluster or `late` is cancelled.
    pub async fn join(&mut self, config: &EmbedConfig, late: &CancellationToken) -> Result<()> {
        self.open_port(config).await?;
        let node = &self.node;
        let (role, known) = bound(&node.driver, late).await?;
        let promotion = node.driver.promotion.as_ref();
        if role == Role::Server {
            node.set_member_id(member_id(&self.dir, promotion, &known.decision).unwrap_or(UNKNOWN_MEMBER));
        }
        let is_founder = known.decision.founders.iter().any(|founder| founder.node == node.me().node);
        let created_ms = if is_founder && !self.lacks_record { unix_ms(SystemTime::now()) } else { CREATED_BEFORE_RECORDS };
        let updated = node.record.update(|record| match role {
            Role::Client => *record = record.public(),
            Role::Server => {
                // Drop the keyless CAs that this node knew as a client, so that its next poll fetches them with their keys.
                record.merge_authorities(&[]);
                if promotion.is_none() {
                    record.origin.get_or_insert(ClusterOrigin { created_ms, ..ClusterOrigin::default() });
                }
                if let Some(tls) = node.dialer.tls.as_ref().filter(|_| !tls::is_derived(node.me().node.0)) {
                    record.pin(node.me().node, tls.key().public(), SystemTime::now());
                }
            }
        });
        node.log_failure("store the cluster record", updated.await);
        node.apply_record();
        Ok(())
    }

    /// Serves other nodes' messages at the peer port, until the server takes it over.
    async fn open_port(&mut self, config: &EmbedConfig) -> Result<()> {
        if self.bootstrap_port.is_some() {
            return Ok(());
        }
        let address = SocketAddr::new(config.listening_ip()?, config.peer_port);
        let listener = Listener::tcp(address, false).await.map_err(|error| error.of_setting("KV_PEER_PORT"))?;
        let listener = match self.acceptor.clone() {
            Some(acceptor) if config.is_tls() => listener.with_tls(acceptor),
            Some(acceptor) => listener.with_optional_tls(acceptor),
            None => listener,
        };
        let defaults = Config::default();
        let options = ServeOptions { max_concurrent_streams: defaults.max_concurrent_streams, keepalive: defaults.grpc_keepalive() };
        let metrics = Metrics::new(ETCD_VERSION, "3.7");
        let router = bootstrap_router(&exchange::handler(&self.node), defaults.warning_unary_request_duration, &metrics);
        self.bootstrap_port =
            Some(Serving::start(listener, Limits::new(options), App { grpc: Some(Arc::new(router)), http: None, uncertified: None }));
        Ok(())
    }

    /// Opens the local etcd endpoint, unless a server runs or the node has no mirror.
    pub async fn open_endpoint(&mut self, config: &EmbedConfig, outputs: &Outputs) -> Result<()> {
        if self.server.is_none() && self.endpoint.is_none() {
            self.endpoint = outputs.open_endpoint(config, self.node.dialer.tls.as_ref()).await?;
        }
        Ok(())
    }

    /// Waits until the node has the certificate that it needs for its role, or `cancel` is cancelled. Returns whether the node has the
    /// certificate.
    pub async fn wait_for_certificate(&self, config: &EmbedConfig, cancel: &CancellationToken) -> bool {
        while config.is_tls() && !self.node.has_fresh_certificate() {
            if cancel.run_until_cancelled(tokio::time::sleep(CERTIFICATE_POLL)).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Starts the node's server. Stops waiting for other nodes when `cancel` is cancelled.
    ///
    /// # Errors
    /// `Removed` if the node is no longer a member; `Unavailable` after the cancellation; any error of a server's start.
    pub async fn start_server(&mut self, config: &EmbedConfig, report: &Arc<Report>, cancel: &CancellationToken) -> Result<()> {
        let node = &self.node;
        let (known, grant) = (node.known().ok_or(Error::Stopped)?, node.driver.promotion.as_ref());
        // A grant with another cluster's ID did not come from a server of this cluster.
        let is_foreign = grant.is_some_and(|grant| raft_cluster_id(&known.decision) != Some(grant.cluster));
        if is_foreign || node.member_id() == UNKNOWN_MEMBER && !node.is_server(node.me().node) {
            return Err(Error::Removed);
        }
        let member = server_config(config, &self.dir, node.me(), grant, &known)?;
        let late = |missing: &str| Error::Unavailable(format!("no other server has sent {missing} within {:?}", config.start_timeout));
        if !self.wait_for_certificate(config, cancel).await {
            return Err(late("the cluster's CA"));
        }
        let (report, tls) = (Arc::downgrade(report), node.dialer.tls.as_ref().map(|tls| tls.for_server()).transpose()?);
        let notes = Arc::new(move || report.upgrade().map(|report| report.notes()).unwrap_or_default());
        let hooks = NodeHooks { handler: exchange::handler(node), tls, notes, interceptor: config.interceptor.clone() };
        let own = config.peer_url()?;
        let origin = grant.map_or(Origin::Founder, |grant| Origin::Promoted(promotion(config, grant, &known, &own)));
        if let Some(port) = self.bootstrap_port.take() {
            port.stop(DRAIN).await;
        }
        if let Some(endpoint) = self.endpoint.take() {
            endpoint.stop(DRAIN).await;
        }
        let server = match Server::start_with(member, Some(hooks), cancel.clone(), origin).await {
            Err(Error::Stopped) if cancel.is_cancelled() => return Err(late("its state")),
            started => started?,
        };
        server.member().membership.set_promotion_timeout(config.promotion_limit());
        if config.leader_priority == 0 {
            server.member().controls().avoid_leading();
        }
        node.set_member(server.member());
        self.server = Some(server);
        Ok(())
    }

    /// Closes a failed server, and reopens the peer port so that the node keeps responding to other nodes.
    pub async fn close_server(&mut self, config: &EmbedConfig) -> Result<()> {
        if let Some(server) = self.server.take() {
            self.node.clear_member();
            // The failure is already logged.
            let _ = server.shutdown().await;
        }
        self.open_port(config).await
    }

    /// Starts the backups, if they are configured, after closing any that were started earlier.
    pub async fn start_backups(&mut self, config: &EmbedConfig, outputs: &Outputs) -> Result<()> {
        let Some(wanted) = &config.backup else { return Ok(()) };
        close_backups(self.backups.take(), backups::CANCEL_TIMEOUT).await;
        let server = self.server.as_ref();
        let is_leader = server.map(|server| {
            let member = server.member().clone();
            Arc::new(move || member.leadership.is_leader()) as RunsSchedule
        });
        let client = server.map_or_else(|| outputs.store(), |server| Ok(server.client()))?;
        let cluster = self.node.known().and_then(|known| raft_cluster_id(&known.decision));
        let backups = Arc::new(NodeBackups::start(client, wanted, outputs.metrics_of(server).counters.clone(), cluster, is_leader)?);
        outputs.report.set(|facts| facts.backups = Some(backups.clone()));
        self.backups = Some(backups);
        Ok(())
    }

    /// Runs the tasks of the backups and the server. Returns only if the server stops on its own, with the error that stopped it.
    pub async fn run_tasks(&self, config: &EmbedConfig, prober: &NodeProber, replacement: &ReplacementStatus) -> Error {
        let watch_backups = async {
            if let Some(backups) = &self.backups {
                backups.watch().await;
            }
            pending().await
        };
        let Some(server) = &self.server else { return watch_backups.await };
        let (node, member) = (&*self.node, server.member());
        let tasks = async {
            tokio::join!(
                membership::sync::run(server, &node.driver),
                membership::requests::serve(server, node, config.peer_port),
                membership::promote::run(server, node),
                replacement::run(server, node, config, prober, replacement),
                steering::move_servers(member, node, config.replace_after),
                steering::follow_priorities(member, node, config.leader_priority),
            );
            pending().await
        };
        tokio::select! {
            never = watch_backups => never,
            never = tasks => never,
            stopped = server.stopped() => stopped.err().unwrap_or(Error::Stopped),
        }
    }

    /// Closes everything in order, even if a step fails.
    pub async fn close(self, limit: &mut ShutdownLimit) -> Result<()> {
        let backups = close_backups(self.backups, limit.left(backups::CANCEL_TIMEOUT));
        let server = async {
            let Some(server) = self.server else { return Ok(()) };
            stop_server(server, limit).await
        };
        let (in_time, result) = tokio::join!(backups, server);
        if !in_time {
            limit.cut("a backup");
        }
        self.node.clear_member();
        if let Some(port) = self.bootstrap_port {
            port.stop(limit.left(DRAIN)).await;
        }
        if let Some(endpoint) = self.endpoint {
            endpoint.stop(limit.left(DRAIN)).await;
        }
        self.node.driver.stop().await;
        self.saver.stop().await;
        result
    }
}

/// Returns false if a running backup was not closed within the limit.
async fn close_backups(backups: Option<Arc<NodeBackups>>, limit: Duration) -> bool {
    let Some(backups) = backups else { return true };
    let was_running = backups.is_running();
    tokio::time::timeout(limit, backups.close()).await.is_ok() || !was_running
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

/// Warns when the configuration differs from what the node has agreed to before.
fn warn_of_changes(state: &NodeState, list: &JoinList) {
    match state {
        NodeState::Unbound(unbound) if unbound.accepted.is_some() && unbound.list != list.id => tracing::warn!(
            accepted = ?unbound.entries, configured = ?list.entries,
            "this node has accepted a cluster with a different JOIN list, and keeps that list until it belongs to a cluster"
        ),
        NodeState::Bound { role: Role::Server, known } if known.servers.len() != list.servers => tracing::warn!(
            servers = known.servers.len(),
            configured = list.servers,
            "KV_SERVERS or JOIN implies a different number of servers than the cluster has; use `quorate node` to change it"
        ),
        _ => {}
    }
}
