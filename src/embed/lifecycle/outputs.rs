//! The state that a node shares with its host (the program that embeds it): one client, the mirror, and the watch channels. This state
//! outlives every change of role. This file also runs the probes that keep the published availability current.
//!
//! The client's *router* sends each call to this node's server or to the other servers. The client's *gate* fails calls at once while the
//! probes show that they cannot succeed. A *supervised* node changes between client and server by itself; any other node changes its role
//! only when its host restarts it. A node with a mirror serves etcd's API to its own machine, at the *local endpoint*.
//!
//! For each role, the lifecycle calls `connect` once the node has a cluster, then `open_mirror`, and then `publish` to announce the role
//! and its server. The first `publish` completes the host's start. `withdraw_server` takes a server out of use before it is closed, and
//! `close` ends the outputs when the node stops.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::Started;
use crate::client::{Client, Epochs, Mirror, MirrorSaver, QueueCalls, RemoteOptions, Router, RuntimeShutdown};
use crate::config::Url;
use crate::embed::availability::{Access, Availability};
use crate::embed::bootstrap::driver::{BootstrapProgress, WaitCause};
use crate::embed::bootstrap::node_dir::MIRROR;
use crate::embed::bootstrap::paxos::{NodeInfo, Role};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::config::{Backend, EmbedConfig};
use crate::embed::health::Report;
use crate::embed::lifecycle::endpoint;
use crate::embed::membership::{HostRequest, REQUESTS_MAX};
use crate::embed::probe::Peer;
use crate::embed::probe::foreign::ForeignCluster;
use crate::embed::probe::store::{AvailabilityPublisher, ProbeState, ProbeTargets, StoreProber};
use crate::embed::security::{KeyUse, Security};
use crate::error::{Error, Result};
use crate::net::tls::NodeTls;
use crate::proxy::{Proxy, ProxyPorts};
use crate::runtime::environment;
use crate::server::Server;
use crate::telemetry::metrics::Metrics;
use crate::util::sync::lock;

/// The host's end of the [`Outputs`].
pub(in crate::embed) struct RunningNode {
    pub role: watch::Receiver<Role>,
    pub client: Client,
    /// The client of the server in this process; `None` on a client node, and on a supervised node.
    pub local: Option<Client>,
    pub mirror: Option<Mirror>,
    pub availability: watch::Receiver<Availability>,
    pub endpoints: watch::Receiver<Vec<String>>,
    pub report: Arc<Report>,
    /// The error that made the node give up.
    pub failed: watch::Receiver<Option<Error>>,
    /// Whether the node was promoted, and waits for its host to restart it as a server.
    pub promoted: watch::Receiver<bool>,
    pub requests: mpsc::Sender<HostRequest>,
    pub queue_calls: QueueCalls,
    pub runtime: Handle,
}

pub(super) struct Outputs {
    pub report: Arc<Report>,
    pub foreign_clusters: watch::Sender<Vec<ForeignCluster>>,
    /// The Lock and Campaign calls at the local endpoint, and at the gRPC channels from `Node::channel`.
    pub queue_calls: QueueCalls,
    is_supervised: bool,
    namespace: String,
    publisher: AvailabilityPublisher,
    peers: watch::Sender<Vec<Peer>>,
    role: watch::Sender<Role>,
    promoted: watch::Sender<bool>,
    failed: watch::Sender<Option<Error>>,
    requests: mpsc::Sender<HostRequest>,
    /// The client URLs of all servers.
    endpoints: watch::Sender<Vec<String>>,
    /// `endpoints` without this node's own server, in the order in which the client tries them.
    others: watch::Sender<Vec<String>>,
    /// `others`, parsed.
    other_urls: watch::Sender<Vec<Url>>,
    /// This node's own client URL, followed by `other_urls`. This list is for the calls that the local endpoint forwards without decoding
    /// them, which need a socket even to reach this node's server.
    own_first_urls: watch::Sender<Vec<Url>>,
    router: OnceLock<Arc<Router>>,
    /// An *epoch* ends when a client notices that the store was restored or replaced. All remote clients share the epochs, so that a
    /// restore noticed by one client ends the sessions and etcd watches of all.
    epochs: Epochs,
    /// The settings with which the router's remote clients were created: the node's key, if the cluster has its own CA, and the cluster id,
    /// if known. `None` before the first [`connect`](Self::connect).
    connected_as: Mutex<Option<(Option<KeyUse>, Option<u64>)>>,
    /// The servers to probe; `None` before the client is connected, and after the node has stopped.
    targets: watch::Sender<Option<ProbeTargets>>,
    /// The metrics while no server runs.
    client_metrics: Arc<Metrics>,
    mirror_saver: Mutex<Option<MirrorSaver>>,
    /// Tells the clients that the node's runtime is about to shut down.
    runtime_end: RuntimeShutdown,
}

impl Outputs {
    /// Creates the outputs, and the receiver for the host's requests.
    pub fn new(config: &EmbedConfig, is_supervised: bool) -> (Outputs, mpsc::Receiver<HostRequest>) {
        let availability = watch::Sender::<Availability>::default();
        let peers = watch::Sender::<Vec<Peer>>::default();
        let foreign_clusters = watch::Sender::<Vec<ForeignCluster>>::default();
        let report = Report::new(availability.subscribe(), peers.subscribe(), foreign_clusters.subscribe(), config);
        let client_metrics = report.facts().metrics;
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);

        let outputs = Outputs {
            report,
            foreign_clusters,
            queue_calls: QueueCalls::default(),
            is_supervised,
            namespace: config.namespace.clone(),
            publisher: AvailabilityPublisher { availability, gate: Arc::default(), counters: Mutex::new(client_metrics.counters.clone()) },
            peers,
            role: watch::Sender::new(Role::Client),
            promoted: watch::Sender::default(),
            failed: watch::Sender::default(),
            requests,
            endpoints: watch::Sender::default(),
            others: watch::Sender::default(),
            other_urls: watch::Sender::default(),
            own_first_urls: watch::Sender::default(),
            router: OnceLock::new(),
            epochs: Epochs::default(),
            connected_as: Mutex::default(),
            targets: watch::Sender::default(),
            client_metrics,
            mirror_saver: Mutex::default(),
            runtime_end: RuntimeShutdown::default(),
        };
        (outputs, queue)
    }

    /// Points the client at the servers of a node's cluster, or at the external etcd if there is no `node`.
    ///
    /// # Errors
    /// `Config` for options that the client refuses.
    pub fn connect(&self, config: &EmbedConfig, security: &Security, node: Option<&Arc<NodeContext>>) -> Result<()> {
        let known = node.and_then(|node| node.known());
        match node {
            Some(node) => self.update_endpoints(node),
            None => self.set_endpoints(config.addr.iter().map(Url::to_string).collect(), None),
        }

        // The router is created once, because the host keeps its client. Its remote clients are replaced when the key or the cluster
        // changes.
        let cluster = known.as_ref().and_then(|known| raft_cluster_id(&known.decision));
        let memory = Some(config.server.budget().memory);
        let options = RemoteOptions { cluster, epochs: Some(self.epochs.clone()), memory, ..security.options.clone() };
        let identity = Some((security.own_key, options.cluster));
        if *lock(&self.connected_as) != identity {
            let client =
                |urls: &watch::Sender<_>| Client::remote_with_shutdown(urls.subscribe(), options.clone(), self.runtime_end.clone());
            let remote = client(&self.other_urls)?;
            let own_first = node.map(|_| client(&self.own_first_urls)).transpose()?;
            // `Router::new` returns `None` only for a client that is not remote.
            if self.router.get().is_none()
                && let Some(router) = Router::new(&remote, self.is_supervised)
            {
                self.router.get_or_init(|| router);
            }
            if let Some(router) = self.router.get() {
                router.set_remote(&remote, own_first.as_ref());
            }
            *lock(&self.connected_as) = identity;
        }

        let router = self.router.get().cloned().ok_or(Error::Stopped)?;
        self.report.set(|facts| {
            facts.cluster = known.map(|known| known.decision.cluster);
            facts.router = Some(router.clone());
        });

        let endpoints = self.others.subscribe();
        // During the first start, pause the probes until `set_server` is called. On a later `connect` they keep running, because the host
        // depends on them. The `role` channel tells the two cases apart: it has receivers only once the host has got its `RunningNode`.
        let is_paused = self.role.receiver_count() == 0;
        self.targets.send_replace(Some(ProbeTargets { local: None, node: node.cloned(), endpoints, router, is_paused }));
        Ok(())
    }

    /// Loads the mirror of the store that the client is [connected](Self::connect) to, if the node has one. Updates start with the first
    /// [`publish`](Self::publish), once it is known whether the mirror can read the node's own server instead of keeping a copy.
    ///
    /// # Errors
    /// `Io` or `Locked` for the mirror's directory.
    pub async fn open_mirror(&self, config: &EmbedConfig) -> Result<()> {
        // Identifies the store that the saved keys belong to: by its cluster id, or for an external etcd by its endpoints and user.
        let store = match self.report.facts().cluster {
            Some(cluster) => format!("{cluster:032x}"),
            None => format!("{:?} {}", config.addr.iter().map(Url::to_string).collect::<BTreeSet<_>>(), config.username),
        };
        // If the mirror is already open, the node has connected again, perhaps to another store.
        if let Some(saver) = &*lock(&self.mirror_saver) {
            saver.set_store(store);
            return Ok(());
        }
        if config.mirror.is_empty() {
            return Ok(());
        }

        let prefixes = config.mirror.iter().cloned().map(Into::into).collect();
        let client = self.store()?.namespaced(self.namespace.clone());
        // The last argument turns on access checks. Only an external etcd needs them, because an embedded cluster has no users.
        let mirror = Mirror::new(&client, prefixes, config.mirror_max_bytes, config.backend == Backend::Etcd)?;

        let saver = MirrorSaver::open(&mirror, config.data_dir.join(MIRROR), store).await.map_err(|err| err.of_setting("KV_DATA_DIR"))?;
        *lock(&self.mirror_saver) = Some(saver);
        self.publisher.gate.set_mirror(Some(mirror.clone()));
        self.report.set(|facts| facts.mirror = Some(mirror));
        Ok(())
    }

    /// Opens the local etcd endpoint, if the node has a mirror.
    ///
    /// # Errors
    /// As [`endpoint::open`].
    pub async fn open_endpoint(&self, config: &EmbedConfig, own_ca: Option<&NodeTls>) -> Result<Option<ProxyPorts>> {
        let Some(mirror) = self.publisher.gate.mirror() else { return Ok(None) };
        let proxy = Proxy::new(self.store()?.gated(self.publisher.gate.clone()), Some(mirror)).with_queue_calls(self.queue_calls.clone());
        let metrics = self.report.with_current_metrics(&self.client_metrics);
        endpoint::open(config, own_ca, proxy.with_node_pages(self.report.paths(), self.report.clone(), metrics)).await.map(Some)
    }

    /// Whether the node's client uses the server in this process.
    pub fn uses_own_server(&self) -> bool {
        self.router.get().is_some_and(|router| router.uses_member())
    }

    /// Saves the mirror for the last time.
    pub async fn close_mirror(&self) {
        let saver = lock(&self.mirror_saver).take();
        if let Some(saver) = saver {
            saver.close().await;
        }
    }

    /// The client, without the host's namespace and gate.
    pub fn store(&self) -> Result<Client> {
        self.router.get().map(Router::client).ok_or(Error::Stopped)
    }

    /// The server's metrics, or the client metrics if there is no server.
    pub fn metrics_of(&self, server: Option<&Server>) -> Arc<Metrics> {
        server.map_or(&self.client_metrics, Server::metrics).clone()
    }

    /// Publishes the role and the server. The first call also completes the host's start, and leaves `started` as `None`. It cancels `stop`
    /// if the host has given up waiting.
    pub fn publish(&self, role: Role, server: Option<&Server>, started: &mut Started, stop: &CancellationToken) {
        self.set_server(server, started.is_some());
        self.report.set(|facts| {
            facts.role = Some(role);
            facts.promoted = Some(self.promoted.subscribe());
            // An earlier failure of the server no longer matters once a server runs, or the node needs none.
            if server.is_some() || role == Role::Client {
                facts.server_failure = None;
            }
        });
        self.role.send_if_modified(|current| std::mem::replace(current, role) != role);

        // The rest happens only once, when the first start completes.
        let Some(started) = started.take() else { return };
        let mirror = self.publisher.gate.mirror();
        if let Some(mirror) = &mirror {
            mirror.start();
        }

        let running = self.store().map(|store| {
            let client = store.gated(self.publisher.gate.clone());
            RunningNode {
                role: self.role.subscribe(),
                client: if self.namespace.is_empty() { client } else { client.namespaced(self.namespace.clone()) },
                local: if self.is_supervised { None } else { server.map(Server::client) },
                mirror,
                availability: self.publisher.availability.subscribe(),
                endpoints: self.endpoints.subscribe(),
                report: self.report.clone(),
                failed: self.failed.subscribe(),
                promoted: self.promoted.subscribe(),
                requests: self.requests.clone(),
                queue_calls: self.queue_calls.clone(),
                runtime: Handle::current(),
            }
        });
        if started.send(running).is_err() {
            stop.cancel();
        }
    }

    /// Shows on the health page why the node does not look for its cluster yet.
    pub fn show_wait(&self, why: String) {
        self.report.set(|facts| facts.progress = Some(watch::channel(BootstrapProgress::Waiting(WaitCause::Other, why)).1));
    }

    /// Stops using the server, which is about to be closed. Does nothing on an unsupervised node, which keeps reporting that server's
    /// state.
    pub fn withdraw_server(&self) {
        // `status` is set only while a server is published.
        if self.is_supervised && self.report.facts().status.is_some() {
            let is_first_start = false;
            self.set_server(None, is_first_start);
        }
    }

    /// Sets or clears the local server. On the first start the client uses the server at once, unless the node was just promoted. In all
    /// other cases the prober decides when the client switches to it.
    fn set_server(&self, server: Option<&Server>, is_first_start: bool) {
        let local = server.map(Server::client);
        let metrics = self.metrics_of(server);
        // Whether the client uses the server at once. `driver.promotion` is the promotion that was on disk when the node started, if any.
        let is_used = is_first_start && self.report.facts().node.upgrade().is_some_and(|node| node.driver.promotion.is_none());
        if let Some(router) = self.router.get() {
            // A simulation has no prober that could switch to the server later, so it uses the server at once.
            router.set_member(local.as_ref(), is_used || environment::is_simulated());
        }

        // Each server has metrics of its own, so the node's figures are carried over to `metrics`, which are published from now on.
        metrics.counters.node.set_bootstrapping(false);
        self.report.export_warnings(&metrics);
        if server.is_some() {
            metrics.closed_connections().include(self.client_metrics.closed_connections());
        }
        {
            let mut published = lock(&self.publisher.counters);
            metrics.counters.node.inherit_write_access(&published.node);
            *published = metrics.counters.clone();
        }
        self.report.set(|facts| {
            facts.checks = server.map(|server| server.member().clone() as _);
            facts.status = server.map(Server::status);
            facts.metrics = metrics;
        });

        self.targets.send_modify(|targets| {
            if let Some(targets) = targets {
                targets.local = local;
                targets.is_paused = false;
            }
        });
    }

    /// Publishes the node's servers and its promotion as they change, until the future is dropped.
    pub async fn follow(&self, node: &NodeContext) {
        let mut progress = node.driver.progress();
        let mut promoted = node.driver.promoted();
        loop {
            self.update_endpoints(node);
            // A supervised node restarts as a server by itself, so its host is not told.
            let is_promoted = *promoted.borrow_and_update() && !self.is_supervised;
            let has_changed = self.promoted.send_if_modified(|current| std::mem::replace(current, is_promoted) != is_promoted);
            if has_changed && is_promoted {
                tracing::warn!("this node was promoted: it remains a client until it is restarted as a server");
            }

            let changed = tokio::select! {
                changed = progress.changed() => changed,
                changed = promoted.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    fn update_endpoints(&self, node: &NodeContext) {
        let Some(known) = node.known() else { return };
        let urls = known.servers.into_iter().map(|server| server.client_url).filter(|url| node.dialer.can_dial(url));
        self.set_endpoints(urls.collect(), Some(node.me()));
    }

    fn set_endpoints(&self, urls: Vec<String>, own: Option<&NodeInfo>) {
        if !self.endpoints.borrow().is_empty() && *self.endpoints.borrow() != urls {
            tracing::info!(servers = ?urls, "the servers have changed");
        }

        let mut others: Vec<String> = urls.iter().filter(|url| own.is_none_or(|own| own.client_url != **url)).cloned().collect();
        // The client tries the URLs in order, so rotate them by node id to spread the nodes over the servers.
        let first = own.map_or(0, |own| own.node.0 as usize) % others.len().max(1);
        others.rotate_left(first);

        let own_first = own.map(|own| &own.client_url).into_iter().chain(&others);
        self.own_first_urls.send_replace(own_first.filter_map(|url| url.parse().ok()).collect());
        self.other_urls.send_replace(others.iter().filter_map(|url| url.parse().ok()).collect());
        self.others.send_replace(others);
        self.endpoints.send_if_modified(|current| std::mem::replace(current, urls) != *current);
    }

    /// Probes the current targets, and publishes the availability.
    pub async fn probe_store(&self) -> Infallible {
        // The probes need client ports, which are not simulated.
        if environment::is_simulated() {
            return pending().await;
        }

        let mut targets = self.targets.subscribe();
        // The probes' state survives a change of the targets, which only replaces the prober.
        let mut probe_state = None;
        loop {
            let prober = targets.borrow_and_update().clone().filter(|targets| !targets.is_paused).map(StoreProber::new);
            let probing = async {
                let Some(prober) = prober else { return pending().await };
                prober
                    .run(probe_state.get_or_insert_with(ProbeState::default), &self.publisher, &self.peers, &self.report.client_status)
                    .await;
            };
            tokio::select! {
                biased;
                _ = targets.changed() => {}
                () = probing => {}
            }
        }
    }

    /// Tells the host that the node has given up.
    pub fn fail(&self, err: &Error) {
        tracing::error!(error = %err, "this node has stopped");
        self.targets.send_replace(None);
        self.runtime_end.announce();

        let can_read = false;
        let can_write = false;
        // The gate stays open, so that the client's calls fail with `Stopped`, which ends the host's retries.
        let blocks_writes = false;
        let blocks_reads = false;
        self.publisher.set(Access::ReadOnly, &err.to_string(), can_read, can_write, blocks_writes, blocks_reads);

        self.peers.send_replace(Vec::new());
        self.report.set(|facts| facts.node = Weak::new());
        self.failed.send_replace(Some(err.clone()));
    }

    /// Stops the probes and lets all calls through the gate, so that from now on the client itself reports that the node has stopped.
    pub fn close(&self) {
        self.targets.send_replace(None);
        self.publisher.gate.set(None, None);
        // A client that the host keeps must not keep the mirror's keys in memory.
        self.publisher.gate.set_mirror(None);
        self.runtime_end.announce();
    }
}
