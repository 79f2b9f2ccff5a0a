//! The state of a node as one report: for the health page of the host (the program that embeds the node), and for the node's dedicated
//! health port, `KV_HEALTH_PORT`.
//!
//! | path | |
//! |---|---|
//! | `/livez` | whether the node answers; on a server, whether it can read its own data. It does not depend on a quorum |
//! | `/readyz` | whether the store can be used from here. A server checks as etcd does; a client, or a server that routes its requests to the other servers, reports whether a write would have succeeded at the last probe. A node that is about to replace the dead server on its machine is not ready until it votes, or until the replacement has failed |
//! | `/readyz?redundant` | also whether the cluster has all its servers, and no change is due |
//! | `/health` | the same check as `/readyz`, in the format of etcd's older check. It also fails while the node has to use its own server although that server is *unfit* (has a problem such as a full or stalled disk) |
//! | `/v1/health` | everything, as JSON: [`Node::health_json`](super::Node::health_json). Always 200 |
//! | `/status`, `/status.json` | the [status page](crate::telemetry::status) |
//! | `/metrics`, `/version` | the server's metrics, or those of a client |
//!
//! On a server, the health port is served by the same code as the client port. The port opens as soon as the node has its directory and
//! knows its own address, even while the node is still waiting for other nodes. During that wait the node is alive but not ready, and
//! `/readyz` and `bootstrap` in `/v1/health` say which nodes are missing and why. The port is closed while the node stops, and between a
//! failed [`Node::start`](super::Node::start) and the next attempt.
//!
//! # Caveats
//! - The port serves plain HTTP without authentication, even if everything else uses TLS. It exposes addresses, but no keys. It is disabled
//!   by default.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};

use futures_util::future::BoxFuture;
use http::HeaderValue;
use serde_json::json;
use tokio::sync::watch;

use super::availability::{Access, Availability};
use super::backups::NodeBackups;
use super::bootstrap::driver::{BootstrapProgress, WaitCause};
use super::bootstrap::paxos::Role;
use super::config::EmbedConfig;
use super::probe::Peer;
use super::probe::foreign::ForeignCluster;
use super::probe::status::ClientStatus;
use super::reconcile::ReplacementStatus;
use crate::api::http::{self as api_http, Checks, ExtraPaths, Http, StatusPage, Versions, Viewers};
use crate::api::{App, CallerKind, Limits, Listener, ServeOptions, Serving};
use crate::budget::memory::ClientMemory;
use crate::client::{Mirror, Router};
use crate::config::{Config, ETCD_VERSION, STORAGE_VERSION};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::cluster::succession::Succession;
use crate::embed::cluster::warnings::{self, UNASSESSED};
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::Member;
use crate::runtime::environment;
use crate::telemetry::expiry::Expiry;
use crate::telemetry::metrics::node::WriteAccess;
use crate::telemetry::metrics::{Metrics, TEXT_TYPE};
use crate::telemetry::status::{
    LocalHealth, NodeNotes, NodeRole, NodeWarning, Readiness, ServerStatus, Shortage, Status, StatusSource, unix_ms,
};
use crate::util::shortage::RecentShortage;
use crate::util::sync::lock;

/// The state of a node.
pub(super) struct Report {
    name: String,
    zone: String,
    /// A warning for each setting that keeps the whitespace or quotes around its value.
    misread_settings: Vec<String>,
    has_backup_store: bool,
    pub availability: watch::Receiver<Availability>,
    peers: watch::Receiver<Vec<Peer>>,
    /// The nodes of other clusters that the probes have found.
    foreign_clusters: watch::Receiver<Vec<ForeignCluster>>,
    pub replacement: ReplacementStatus,
    pub client_status: ClientStatus,
    /// The memory budget for requests, which the server shares with the local endpoint (the node's etcd port on loopback).
    memory: Arc<ClientMemory>,
    /// The last time that the local endpoint or the health port ran short of descriptors, threads or connections.
    own_ports: Arc<RecentShortage>,
    facts: Mutex<NodeFacts>,
}

/// Facts about a node, filled in as it starts.
#[derive(Clone)]
pub(super) struct NodeFacts {
    /// `None` until the node's first start is complete.
    pub role: Option<Role>,
    /// `None` until the node has joined a cluster, and always with an external etcd.
    pub cluster: Option<u128>,
    /// Whether this client was promoted to a server; `None` until it has a cluster.
    pub promoted: Option<watch::Receiver<bool>>,
    /// A server's own health.
    pub checks: Option<Arc<dyn Checks>>,
    /// A server's own status page.
    pub status: Option<Arc<dyn StatusSource>>,
    pub metrics: Arc<Metrics>,
    pub backups: Option<Arc<NodeBackups>>,
    /// The progress of the bootstrap, once it has begun.
    pub progress: Option<watch::Receiver<BootstrapProgress>>,
    pub node: Weak<NodeContext>,
    /// Sends the calls of the node's client either to its own server or to the other servers.
    pub router: Option<Arc<Router>>,
    pub mirror: Option<Mirror>,
    /// The warning that `KV_BACKEND` has changed since the last start.
    pub backend_switch: Option<String>,
    /// The last error of a supervised node's server. Cleared when the server runs again.
    pub server_failure: Option<String>,
    /// Set while this node is due to replace the dead server on its machine.
    pub succession: Option<Succession>,
    /// The validity periods of the certificate files.
    pub expiries: Vec<Expiry>,
}

impl Default for NodeFacts {
    fn default() -> Self {
        let metrics = Metrics::of_client();
        metrics.counters.node.set_bootstrapping(true);

        NodeFacts {
            role: None,
            cluster: None,
            promoted: None,
            checks: None,
            status: None,
            metrics,
            backups: None,
            progress: None,
            node: Weak::new(),
            router: None,
            mirror: None,
            backend_switch: None,
            server_failure: None,
            succession: None,
            expiries: Vec::new(),
        }
    }
}

impl Report {
    pub fn new(
        availability: watch::Receiver<Availability>,
        peers: watch::Receiver<Vec<Peer>>,
        foreign_clusters: watch::Receiver<Vec<ForeignCluster>>,
        config: &EmbedConfig,
    ) -> Arc<Report> {
        let facts = NodeFacts::default();
        let report = Arc::new(Report {
            name: config.hostname.clone(),
            zone: config.zone.clone(),
            misread_settings: config.misread.iter().map(|(_, warning)| warning.clone()).collect(),
            has_backup_store: config.backup.is_some(),
            availability,
            peers,
            foreign_clusters,
            replacement: ReplacementStatus::new(config.replace_after),
            client_status: ClientStatus::default(),
            memory: config.server.budget().memory,
            own_ports: facts.metrics.counters.shortage().clone(),
            facts: Mutex::new(facts),
        });
        report.facts().metrics.set_memory(&report.memory);
        report.export_warnings(&report.facts().metrics);
        report
    }

    /// Adds this node's warnings, the age of its mirror and the expiry of its certificates to a set of metrics.
    pub fn export_warnings(self: &Arc<Self>, metrics: &Metrics) {
        let report = Arc::downgrade(self);
        // `parts` returns a warning's stable id and its text.
        let ids = move || report.upgrade().iter().flat_map(|report| report.notes().warnings).map(|warning| warning.parts().0).collect();
        metrics.counters.node.set_warnings(ids);

        let report = Arc::downgrade(self);
        metrics.counters.node.set_mirror_age(move || Some(report.upgrade()?.facts().mirror?.age()));

        let report = Arc::downgrade(self);
        metrics.counters.node.set_expiries(move || report.upgrade().map(|report| report.facts().expiries).unwrap_or_default());
    }

    /// Returns a handle that the host can register once, although the node's metrics are replaced whenever its role changes. A scrape shows
    /// the metrics of the current role, or `metrics` once the node is gone. Updates through the handle always go to `metrics`.
    pub fn with_current_metrics(self: &Arc<Self>, metrics: &Metrics) -> Arc<Metrics> {
        // The host's registry may outlive the node, and must not keep its server open.
        let report = Arc::downgrade(self);
        metrics.following(move || Some(report.upgrade()?.facts().metrics))
    }

    /// The paths that a node adds to those of etcd.
    pub fn paths(self: &Arc<Self>) -> ExtraPaths {
        let report = self.clone();
        Arc::new(move |path| match path {
            "/v1/health" => Some((HeaderValue::from_static("application/json"), report.to_json().to_string())),
            "/metrics" => Some((HeaderValue::from_static(TEXT_TYPE), report.facts().metrics.text())),
            _ => None,
        })
    }

    pub fn set(&self, change: impl FnOnce(&mut NodeFacts)) {
        change(&mut lock(&self.facts));
    }

    pub fn facts(&self) -> NodeFacts {
        lock(&self.facts).clone()
    }

    /// The result of the last probe of each server.
    pub fn servers(&self) -> Vec<Peer> {
        self.peers.borrow().clone()
    }

    pub fn to_json(&self) -> serde_json::Value {
        let mut health = self.availability.borrow().to_json();
        let NodeFacts { role, cluster, promoted, backups, node, router, mirror, .. } = self.facts();
        let node = node.upgrade();
        let etcd_cluster = node.as_ref().and_then(|node| raft_cluster_id(&node.known()?.decision));
        let expiry = node.as_ref().and_then(|node| node.certificates.as_ref()?.expiry(&node.record));
        let warnings = self.notes().warnings;

        if let Some(health) = health.as_object_mut() {
            let mut insert = |key: &str, value: serde_json::Value| health.insert(key.into(), value);
            insert("role", role.map(|role| role.to_string()).into());
            insert("cluster", cluster.map(|cluster| format!("{cluster:032x}")).into());
            insert("etcdClusterId", etcd_cluster.map(|cluster| format!("{cluster:x}")).into());
            insert("node", node.map(|node| node.me().node.to_string()).into());
            insert("zone", Some(self.zone.as_str()).filter(|zone| !zone.is_empty()).into());
            insert("route", router.map(|router| if router.uses_member() { "local" } else { "remote" }).into());
            insert("mirror", mirror.map(|mirror| mirror.to_json()).into());
            insert("certificateExpiresAt", expiry.map(unix_ms).into());
            insert("warnings", warnings.iter().map(NodeWarning::parts).map(|(id, text)| json!({ "id": id, "message": text })).collect());
            insert("servers", self.peers.borrow().iter().map(Peer::to_json).collect());
            insert("backups", backups.map(|backups| backups.to_json()).into());
            insert("replacement", self.replacement.to_json());
            insert("promoted", promoted.as_ref().is_some_and(|promoted| *promoted.borrow()).into());
            insert("bootstrap", self.waiting_for().into());
            insert("foreign_clusters", self.foreign_clusters.borrow().iter().map(ForeignCluster::to_json).collect());
        }
        health
    }

    /// The node's additions to the status page.
    pub fn notes(&self) -> NodeNotes {
        let NodeFacts { cluster, node, backend_switch, server_failure, mirror, router, .. } = self.facts();
        let node = node.upgrade();

        let older = node.as_ref().and_then(|node| node.older_cluster_reason());
        let warnings = [
            older.map(NodeWarning::OlderCluster),
            backend_switch.map(NodeWarning::BackendSwitched),
            server_failure.map(NodeWarning::ServerFailed),
            self.memory.pressure.is_recent().then(|| NodeWarning::MemoryPressure("calls wait for memory, or are refused".into())),
            mirror.and_then(|mirror| match mirror.failure() {
                Some(err) => Some(NodeWarning::MirrorFailed(err.to_string())),
                None => mirror.staleness().map(NodeWarning::MirrorStale),
            }),
        ];
        let of_backups = self.facts().backups.into_iter().flat_map(|backups| backups.warnings());
        let misread = self.misread_settings.iter().cloned().map(NodeWarning::SettingMisread);
        let of_cluster = node.iter().flat_map(|node| warnings::all(node));

        let reports = node.iter().flat_map(|node| node.server_reports());
        let assessment = node.as_ref().and_then(|node| warnings::assessment(node)).unwrap_or_default();
        // The access is `Starting` until the first probe of the servers has finished.
        let is_unprobed = self.availability.borrow().access == Access::Starting;
        NodeNotes {
            surplus_member: assessment.surplus_member,
            stalled_member: assessment.stalled_member,
            cluster,
            foreign_nodes: self.foreign_clusters.borrow().iter().map(|foreign| foreign.address.clone()).collect(),
            zones: reports.map(|(member, report)| (member, report.zone)).filter(|(_, zone)| !zone.is_empty()).collect(),
            warnings: warnings
                .into_iter()
                .flatten()
                .chain(self.certificate_warnings())
                .chain(misread)
                .chain(of_cluster)
                .chain(of_backups)
                .collect(),
            uses_other_servers: router.is_some_and(|router| !router.uses_member()),
            is_starting: is_unprobed && self.waiting_for().is_none(),
            awaits_restore: self.awaits_restore(),
            // Only a standalone member can have `initial-cluster-state=auto`.
            is_auto: false,
            has_backup_store: self.has_backup_store,
            clients: None,
        }
    }

    fn certificate_warnings(&self) -> impl Iterator<Item = NodeWarning> {
        self.facts().expiries.into_iter().filter_map(|expiry| expiry.warning(environment::now()))
    }

    /// As [`notes`](Self::notes), plus the client nodes that this server has heard of. They take longer to collect.
    pub fn server_notes(&self) -> NodeNotes {
        NodeNotes { clients: self.facts().node.upgrade().map(|node| warnings::clients(&node)), ..self.notes() }
    }

    /// The readiness to report to a service manager, which is more lenient than `/readyz`. Here a client is always ready. A node that is a
    /// server is ready if its server is ready, if the node has a mirror, or if the node can write through other servers.
    pub fn readiness(&self) -> Readiness {
        let NodeFacts { checks, mirror, server_failure, .. } = self.facts();
        let server = match checks {
            Some(server) => server.local_health(),
            // No server runs. The default health is ready, unless a server has failed: `startup_delay` then gives the failure as the
            // reason.
            None => LocalHealth { startup_delay: server_failure, ..LocalHealth::default() },
        };
        let server = server.readiness();
        Readiness { is_ready: server.is_ready || mirror.is_some() || self.availability.borrow().kv_write, ..server }
    }

    /// Describes which nodes are missing, and why, while this node belongs to no cluster.
    fn waiting_for(&self) -> Option<String> {
        let progress = lock(&self.facts).progress.clone()?;
        match &*progress.borrow() {
            BootstrapProgress::Waiting(_, why) => Some(why.clone()),
            _ => None,
        }
    }

    fn awaits_restore(&self) -> bool {
        let progress = lock(&self.facts).progress.clone();
        progress.is_some_and(|progress| matches!(*progress.borrow(), BootstrapProgress::Waiting(WaitCause::Restore, _)))
    }

    /// Whether this node is due to take the place of the dead server on its machine, and does not vote yet. Clears `succession` once that
    /// replacement is over.
    fn is_replacing_server(&self) -> bool {
        let NodeFacts { succession: Some(succession), node, .. } = self.facts() else { return false };
        let is_pending = succession.is_pending(node.upgrade().as_deref());
        if !is_pending {
            self.set(|facts| facts.succession = None);
        }
        is_pending
    }

    /// The health checks of this node's server; `None` if the node has no server, or does not use it.
    fn checks(&self) -> Option<Arc<dyn Checks>> {
        // While the node's client is routed to the other servers, the node's health is checked like that of a client.
        let facts = lock(&self.facts);
        let uses_member = facts.router.as_ref().is_none_or(|router| router.uses_member());
        if uses_member { facts.checks.clone() } else { None }
    }
}

impl Checks for Report {
    fn local_health(&self) -> LocalHealth {
        // A client has no local problems to report. Its health is the outcome of its last probe, which `read` returns.
        self.checks().map(|server| server.local_health()).unwrap_or_default()
    }

    fn redundancy(&self) -> Result<(), String> {
        let NodeFacts { role, cluster, node, .. } = self.facts();
        // A node that has started without a cluster uses an external etcd, whose redundancy does not depend on the nodes.
        if role.is_some() && cluster.is_none() {
            return Ok(());
        }
        if let Some(expired) = self.certificate_warnings().find(|warning| matches!(warning, NodeWarning::CertificateExpired(_))) {
            return Err(expired.parts().1.into());
        }
        warnings::check_redundancy(&*node.upgrade().ok_or(UNASSESSED)?)
    }

    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            // A serializable read checks only that the node is alive. A linearizable read checks that it is ready.
            if !serializable && self.is_replacing_server() {
                return Err(Error::Unavailable("this node takes the place of its machine's server, and does not vote yet".into()));
            }
            if let Some(server) = self.checks() {
                return server.read(serializable).await;
            }
            // The node still waits for other nodes, and belongs to no cluster.
            if !serializable && let Some(why) = self.waiting_for() {
                return Err(Error::NoCluster(why));
            }

            let now = self.availability.borrow();
            // A client has no data of its own: it is alive if it answers. It is ready if a write would have succeeded at the last probe.
            if serializable || now.kv_write { Ok(()) } else { Err(Error::Unavailable(now.reason.clone().into())) }
        })
    }
}

impl StatusSource for Report {
    fn status(&self) -> BoxFuture<'_, Status> {
        Box::pin(async {
            let NodeFacts { role, cluster, status, metrics, node, .. } = self.facts();
            let shortage = self.own_ports.current().map(|cause| Shortage { cause: cause.to_string(), blocks_writes: false });
            if let Some(server) = status {
                let mut status = server.status().await;
                status.health.shortage = status.health.shortage.or(shortage);
                return status;
            }

            // No server runs here, so the status is assembled from the answers of the other servers.
            let role = match (role, cluster) {
                (None, _) => NodeRole::Starting,
                (_, None) => NodeRole::EtcdClient,
                (Some(Role::Server), _) => NodeRole::Server,
                _ => NodeRole::Client,
            };
            let (mut servers, store) = self.client_status.ask().await;
            // The node does not probe its own address, but a lost server there counts towards a missing quorum.
            if !servers.is_empty() && store.as_ref().is_none_or(|store| store.leader == 0) {
                servers.extend(node.upgrade().and_then(|node| server_at_own_address(&node)));
            }
            // The write access is unknown until the first probe. Until then, report writes as refused, with the reason for the node's wait.
            let access = metrics.counters.node.write_access().unwrap_or_else(|| {
                let Availability { reason, since, .. } = self.availability.borrow().clone();
                WriteAccess { refusal: Some(self.waiting_for().unwrap_or(reason)), since }
            });

            let at = environment::now();
            let samples = self.client_status.samples.list();
            let backups = metrics.counters.backups.state(at);
            // `store` is the status response of the most up-to-date server.
            let mut health = store.as_ref().map(LocalHealth::from_status).unwrap_or_default();
            // Whether puts are refused because too many servers' disks are full.
            health.is_quorum_full = node.upgrade().is_some_and(|node| node.is_quorum_full());
            health.shortage = shortage;
            Status { at, name: self.name.clone(), role, health, access, servers, store, backups, samples, notes: self.notes() }
        })
    }
}

/// The server that the cluster lists at the address of a node that runs none.
fn server_at_own_address(node: &NodeContext) -> Option<ServerStatus> {
    let listed = node.known()?.servers.into_iter().find(|server| server.client_url == node.me().client_url)?;
    let member = Member { name: listed.name, client_urls: vec![listed.client_url], ..Member::default() };
    Some(ServerStatus { member, answer: Err("this node has its address, and runs no server".into()) })
}

/// Opens the health port, if one is configured, on the current runtime.
///
/// # Errors
/// `Io`, naming the address.
pub(super) async fn open(ip: IpAddr, config: &EmbedConfig, report: &Arc<Report>) -> Result<Option<Serving>> {
    let Some(port) = config.health_port else { return Ok(None) };
    let listener = Listener::tcp(SocketAddr::new(ip, port), false).await.map_err(|error| error.of_setting("KV_HEALTH_PORT"))?;

    let versions = Versions { server: ETCD_VERSION, cluster: STORAGE_VERSION, storage: STORAGE_VERSION };
    let http = Http::new(report.clone(), report.facts().metrics, versions)
        .with_paths(report.paths())
        .with_access(api_http::Access::of_other_port(&config.server))
        .with_status(StatusPage::new(report.clone(), Viewers::Anyone));

    let defaults = Config::default();
    let options = ServeOptions { max_concurrent_streams: defaults.max_concurrent_streams, keepalive: defaults.grpc_keepalive() };
    let limits = Limits::of_port(CallerKind::Monitoring, &config.server.budget(), options, report.facts().metrics.closed_connections());
    Ok(Some(Serving::start(listener, limits, App { grpc: None, http: Some(Arc::new(http)), ..App::default() })))
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    /// A client is alive regardless of the servers' state, and ready when it can write.
    #[tokio::test]
    async fn client_is_live_without_servers() {
        let (publish, availability) = watch::channel(Availability::default());
        let report = Report::new(availability, watch::channel(Vec::new()).1, watch::channel(Vec::new()).1, &EmbedConfig::default());
        let versions = Versions { server: ETCD_VERSION, cluster: STORAGE_VERSION, storage: STORAGE_VERSION };
        let http = Http::new(report.clone(), Metrics::of_client(), versions);
        let get = async |path: &str| {
            let answer = http.answer(&Method::GET, &path.parse().unwrap()).await;
            (answer.status().as_u16(), String::from_utf8(answer.body().to_vec()).unwrap())
        };
        for (access, can_write, code) in [(Access::Starting, false, 503), (Access::ReadWrite, true, 200), (Access::ReadOnly, false, 503)] {
            publish.send_modify(|now| {
                now.set(environment::now(), access, if can_write { "" } else { "no server answers" }, true, can_write);
            });
            assert_eq!(get("/livez").await, (200, "ok\n".into()));
            let ready = get("/readyz").await;
            let health = get("/health").await;
            assert_eq!((ready.0, health.0), (code, code), "{access}");
            assert!(can_write || (ready.1.contains("no server answers") && health.1.contains("no server answers")), "{ready:?} {health:?}");
        }
        assert!(report.to_json()["role"].is_null() && report.to_json()["backups"].is_null());
        let (bootstrap, progress) = watch::channel(BootstrapProgress::Waiting(WaitCause::Other, "b:5707 is missing".into()));
        report.set(|facts| facts.progress = Some(progress));
        assert_eq!((report.to_json()["bootstrap"].as_str(), get("/livez").await.0), (Some("b:5707 is missing"), 200));
        let ready = get("/readyz").await;
        assert!(ready.0 == 503 && ready.1.contains("b:5707 is missing"), "{ready:?}");
        bootstrap.send_replace(BootstrapProgress::Removed);
        assert!(report.to_json()["bootstrap"].is_null() && report.to_json()["foreign_clusters"].as_array().is_some_and(Vec::is_empty));
        report.set(|facts| facts.role = Some(Role::Client));
        assert_eq!(report.to_json()["role"], "client");
    }
}
