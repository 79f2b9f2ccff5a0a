//! How a node starts, changes its role, and stops.
//!
//! ```text
//!   ┌──────────────── promoted, replaced, moved, or starting over as a new node ──────────────┐
//!   v                                                                                         │
//! open the directory ──> join or bootstrap ──> start the server, if the role is server ──> serve ──> close
//! ```
//!
//! The *host* is the program that embeds the node. The [`parts`] of a role (directory, peer port and server) are opened anew for each role.
//! The [`outputs`] (the host's client and channels) and the local [`endpoint`] outlive them, so the host keeps one client.
//!
//! A *supervised* node, from `Node::supervise`, changes its role and retries failures by itself. An unsupervised node loops back to the
//! first step only during startup; after that it reports a failure instead.
//!
//! A task that finds that the node cannot keep its role records a [`Departure`]. The *supervisor* (the loop above, on either kind of node)
//! then ends the role, and stores the departure, which takes effect when the directory is opened again. A node is:
//! - *replaced* if its member was removed from the Raft membership;
//! - *evicted* if an operator has removed the node itself;
//! - *superseded* if another cluster has taken the place of its own;
//! - *outdated* if its server's data was rolled back or lost;
//! - *copied* if its directory is a copy of another running node's;
//! - *displaced* if the path of its directory now leads elsewhere.
//!
//! # Invariants
//! - Everything that was opened is closed, even if startup fails halfway.
//! - Once it has started, a supervised node gives up only if it was evicted, its configuration or state file is unusable, or it is the only
//!   server and has failed.

use std::convert::Infallible;
use std::future::pending;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::backups::restore;
use super::bootstrap::node_dir::NodeDir;
use super::bootstrap::paxos::Role;
use super::bootstrap::{state_file, wire};
use super::config::{Backend, EmbedConfig};
use super::exchange::{old_nodes, start_check};
use super::probe::nodes::NodeProber;
use super::recovery::rebuild;
use super::recovery::self_restore::SelfRestore;
use super::security::{KeyUse, Security, ignore_stale_tls_mode};
use super::{health, membership};
use crate::api::Serving;
use crate::backup::OwnerKeeper;
use crate::config::StoreCache;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::local_server::Failure;
use crate::embed::cluster::succession::Succession;
use crate::error::{Error, Missing, Result};
use crate::net::tls::Tls;
use crate::proxy::ProxyPorts;
use crate::storage::files::vanished;
use crate::storage::mounts::{self, DiskWait};
use crate::util::backoff::Backoff;
use crate::util::sync::lock;

#[cfg(feature = "cli")]
pub(crate) use self::advertise::health_url;
use self::outputs::Outputs;
pub(super) use self::outputs::RunningNode;
use self::parts::NodeParts;
use self::shutdown::{DRAIN, ShutdownLimit};

mod advertise;
mod backend_switch;
mod endpoint;
mod first_authority;
mod outputs;
mod parts;
mod shutdown;
#[cfg(feature = "simulation")]
pub(crate) mod simulated;

/// The pause before a supervised node retries after a failure. It doubles up to the maximum, and is reset once the node has run for longer
/// than the maximum. It does not grow during a shortage of descriptors or threads, which may end at any moment.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// After its member was removed or found outdated, a node waits this long for another server to say whether it has to depart, and why.
const DEPARTURE_WAIT: Duration = Duration::from_millis(2500);

/// How long a client's start waits for its certificate, without which the servers refuse its first calls.
const CERTIFICATE_WAIT: Duration = Duration::from_millis(1500);

/// The controls with which the host stops a node.
#[derive(Default)]
pub(super) struct Control {
    pub is_supervised: bool,
    pub stop: CancellationToken,
    /// The deadline after which shutdown stops waiting for other nodes, open connections and backups.
    pub deadline: Mutex<Option<Instant>>,
}

/// The channel on which the host waits for the start; `None` once the start is complete.
pub(super) type Started = Option<oneshot::Sender<Result<RunningNode>>>;

/// Runs a node on its own runtime until it stops. Once the node is running, takes `started` and signals it. An error before that point is
/// returned, and `started` is left in place.
pub(super) async fn run(mut config: EmbedConfig, control: &Control, started: &mut Started) -> Result<()> {
    if config.auto_restore && !control.is_supervised {
        return Err(Error::Config(
            "KV_RESTORE is auto, which needs nodes that change their roles by themselves; use Node::supervise".into(),
        ));
    }

    config.resolve_replacement(control.is_supervised);
    // All clones of the configuration share one cache of the backup store.
    if let Some(backup) = &mut config.backup {
        backup.cache = StoreCache::shared();
    }

    let security = Security::open(&config)?;
    // `tls` serves only to report when the certificate files expire.
    let tls = Tls { client: None, peer: security.acceptor.clone(), connector: security.options.connector.clone() };
    // If root runs the node in a service's directories, `keeper` hands new files to the owners of those directories.
    let mut keeper = OwnerKeeper::default();
    keeper.add(&config.data_dir.join(state_file::FILE), &config.data_dir);
    if let Some(logs) = &config.wal_dir {
        keeper.add(logs, logs);
    }

    let (outputs, requests) = Outputs::new(&config, control.is_supervised);
    let start_timeout = config.start_timeout;
    let late = control.stop.child_token();

    let mut supervisor = Supervisor {
        detects_address: config.advertise_ip.is_none() && config.advertise_name.is_none(),
        config,
        control,
        outputs: &outputs,
        started,
        late: late.clone(),
        security,
        has_moved: false,
        needs_succession_check: true,
        health_port: None,
        endpoint: None,
        last_dir: None,
        is_drained: Arc::default(),
        limit: ShutdownLimit::default(),
    };

    // An unsupervised start times out by cancelling `late`. The supervisor's future is not dropped, because its resources must be closed in
    // order.
    let timer = async {
        if !control.is_supervised {
            sleep(start_timeout).await;
            late.cancel();
        }
        pending::<Infallible>().await
    };
    let result = tokio::select! {
        biased;
        result = supervisor.run() => result,
        never = outputs.probe_store() => match never {},
        never = membership::serve_host(|| outputs.report.facts().node.upgrade(), requests) => match never {},
        never = tls.follow_expiry(|| true, |expiries| outputs.report.set(|facts| facts.expiries = expiries)) => match never {},
        never = keeper.run() => match never {},
        never = timer => match never {},
    };

    // The keeper is dropped after the last write, so that it hands over all files. The directory is unlocked last; see `last_dir`.
    outputs.close();
    supervisor.close_endpoint().await;
    if let Some(port) = supervisor.health_port {
        port.stop(supervisor.limit.remaining(DRAIN)).await;
    }
    outputs.close_mirror().await;
    drop(keeper);
    drop(supervisor.last_dir);
    result.and(supervisor.limit.result())
}

/// How a role ended. `Failed` is final, whereas a supervised node may retry an error that is returned as `Err`.
enum RoleEnd {
    Stopped,
    Changed,
    /// A recovery has staged a new cluster in a subdirectory. It takes the place of the old one once the parts are closed.
    Recovered,
    Failed(Error),
}

struct Supervisor<'a> {
    config: EmbedConfig,
    control: &'a Control,
    outputs: &'a Outputs,
    started: &'a mut Started,
    /// Cancelled when the start has to stop waiting for other nodes: the host stops the node, or an unsupervised node reaches its start
    /// timeout.
    late: CancellationToken,
    security: Security,
    /// Whether the node's address is detected instead of configured.
    detects_address: bool,
    /// Whether the node has followed a change of its address.
    has_moved: bool,
    /// Whether to check for a [`Succession`] after the next join. One is due if this node has started on the machine of a server, and is to
    /// vote in its place. The flag is set during the first start, and when the node has lost its directory or its server's data.
    needs_succession_check: bool,
    health_port: Option<Serving>,
    /// The local endpoint, and the value of `security.own_key` when it was opened.
    endpoint: Option<(ProxyPorts, Option<KeyUse>)>,
    /// Keeps the directory of a stopping node locked until its ports are closed too, because the next start waits only for the lock.
    last_dir: Option<Arc<NodeDir>>,
    /// Whether the node was drained, and so must not be a server. Kept here because it outlives a change of role.
    is_drained: Arc<AtomicBool>,
    /// The deadline of the shutdown, and the operations that were cut off to meet it.
    limit: ShutdownLimit,
}

impl Supervisor<'_> {
    /// Whether the node's first start is still in progress, so that an error goes to the host's pending call.
    fn is_host_waiting(&self) -> bool {
        self.started.is_some()
    }

    async fn run(&mut self) -> Result<()> {
        self.config.log_warnings();
        let warning = backend_switch::check(&self.config);
        self.outputs.report.set(|facts| facts.backend_switch = warning);
        if self.config.backend == Backend::Etcd {
            return self.run_with_etcd().await;
        }

        self.await_disks().await?;

        let mut backoff = RETRY_BACKOFF;
        let failure = loop {
            match self.run_role().await {
                Ok(RoleEnd::Changed | RoleEnd::Recovered) if !self.control.stop.is_cancelled() => {}
                Ok(RoleEnd::Changed | RoleEnd::Recovered | RoleEnd::Stopped) => return Ok(()),
                // These are final, even for a supervised node.
                Ok(RoleEnd::Failed(err))
                | Err(err @ (Error::Removed | Error::Config(_) | Error::Format { .. } | Error::Corrupt { .. }))
                | Err(err @ Error::DataMissing { missing: Missing::Everything | Missing::Log, .. }) => break err,
                // Only a supervised node retries, and only once its start is complete. Until then the error is returned to the waiting
                // host.
                Err(err) if self.is_host_waiting() || !self.control.is_supervised => break err,
                Err(_) if self.control.stop.is_cancelled() => return Ok(()),
                Err(err) => {
                    if err.is_shortage() {
                        backoff.reset();
                    }
                    let pause = backoff.next_delay_at(Instant::now());
                    tracing::error!(error = %err, ?pause, "the node has failed; restarting it");
                    if self.control.stop.run_until_cancelled(sleep(pause)).await.is_none() {
                        return Ok(());
                    }
                }
            }
        };

        if !self.is_host_waiting() && !self.control.stop.is_cancelled() {
            // The host keeps running, and decides what to do.
            self.outputs.fail(&failure);
            self.close_endpoint().await;
            self.control.stop.cancelled().await;
        }
        Err(failure)
    }

    /// Waits for a disk that may have the node's data. Only the first role needs this: a node whose disk goes away bootstraps no cluster.
    async fn await_disks(&mut self) -> Result<()> {
        let mut disks = DiskWait::new(&self.config.data_dir, self.config.wal_dir.as_deref());
        if disks.reason().is_none() {
            return Ok(());
        }

        let mounted = async {
            while let Some(reason) = disks.reason() {
                self.outputs.show_wait(reason.clone());
                self.late.run_until_cancelled(sleep(mounts::POLL_INTERVAL)).await.ok_or(Error::NoCluster(reason))?;
            }
            Ok::<_, Error>(())
        };
        let report = async {
            let ip = advertise::listening_ip_without_data(&self.config).await?;
            self.health_port = health::open(ip, &self.config, &self.outputs.report).await?;
            pending().await
        };
        tokio::select! {
            biased;
            result = mounted => result?,
            result = report => return result,
        }

        // The data may lead to another address, so the port is opened again.
        if let Some(port) = self.health_port.take() {
            port.stop(Duration::ZERO).await;
        }
        Ok(())
    }

    /// Runs the node as a client of an external etcd, until the host stops it.
    async fn run_with_etcd(&mut self) -> Result<()> {
        self.outputs.connect(&self.config, &self.security, None)?;
        // A start that is cancelled must not go on waiting for the mirror's lock.
        let Some(opened) = self.control.stop.run_until_cancelled(self.outputs.open_mirror(&self.config)).await else { return Ok(()) };
        opened?;
        if self.config.health_port.is_some() {
            let ip = advertise::listening_ip_with_etcd(&self.config).await;
            self.health_port = health::open(ip, &self.config, &self.outputs.report).await?;
        }
        self.open_endpoint().await?;
        self.outputs.publish(Role::Client, None, self.started, &self.control.stop);

        self.control.stop.cancelled().await;
        self.limit.deadline = *lock(&self.control.deadline);
        Ok(())
    }

    /// Opens the local endpoint, unless it is open already or the node has no mirror. An open endpoint is replaced if `own_key` has changed
    /// since it was opened. In a cluster with its own CA, that happens when the node starts over with a new id and key, or when the
    /// requirement of TLS changes. Without such a CA, `own_key` is always `None`.
    async fn open_endpoint(&mut self) -> Result<()> {
        if self.endpoint.as_ref().is_none_or(|(_, key)| *key != self.security.own_key) {
            self.close_endpoint().await;
            let ports = self.outputs.open_endpoint(&self.config, self.security.dialer.tls.as_ref()).await?;
            self.endpoint = ports.map(|ports| (ports, self.security.own_key));
        }
        Ok(())
    }

    async fn close_endpoint(&mut self) {
        if let Some((ports, _)) = self.endpoint.take() {
            ports.stop(self.limit.remaining(DRAIN)).await;
        }
    }

    /// The node's detected address, or `None` if its address is configured.
    fn detected_address(&self) -> Option<IpAddr> {
        if self.detects_address { self.config.advertise_ip } else { None }
    }

    /// Ends the role, so that the node starts again at its new address. An unsupervised node that has completed its start fails instead.
    async fn move_to(&mut self, ip: IpAddr) -> RoleEnd {
        if !self.control.is_supervised && !self.is_host_waiting() {
            return RoleEnd::Failed(Error::Failed(format!("the address of this machine has changed to {ip}: start the node again")));
        }

        tracing::warn!(before = ?self.config.advertise_ip, now = %ip, "the address of this machine has changed: restarting the node");
        self.config.advertise_ip = Some(ip);
        self.has_moved = true;
        if let Some(port) = self.health_port.take() {
            port.stop(Duration::ZERO).await;
        }
        RoleEnd::Changed
    }

    /// Opens the parts, runs the node in the role stored in its directory, and closes the parts.
    async fn run_role(&mut self) -> Result<RoleEnd> {
        let is_supervised = self.control.is_supervised;
        let mut parts = NodeParts::open(&mut self.config, &mut self.security, is_supervised, self.is_drained.clone(), &self.late).await?;
        let watch_directory = parts.watch_directory(&self.config);
        let mut end = tokio::select! {
            biased;
            end = self.join_and_serve(&mut parts) => end,
            never = watch_directory => match never {},
        };
        self.needs_succession_check |= self.is_host_waiting() || *parts.node.departure.borrow() == Some(Departure::Outdated);

        // If the path leads to another directory now, discard `end`: it concerns the old directory, and does not apply to the new one.
        if !self.control.stop.is_cancelled() && parts.leave_if_displaced(&mut self.config) {
            self.needs_succession_check = true;
            let can_start_over = is_supervised || self.is_host_waiting();
            end = Ok(if can_start_over { RoleEnd::Changed } else { RoleEnd::Failed(vanished(&self.config.data_dir)) });
        }

        if self.control.stop.is_cancelled() {
            self.limit.deadline = *lock(&self.control.deadline);
            // End the waiting Lock and Campaign calls before the client is closed, because they need the client to delete their keys. They
            // get at most half of the time that is left for the shutdown.
            self.outputs.queue_calls.stop(crate::server::DRAIN.min(self.limit.remaining(Duration::MAX) / 2)).await;
            self.outputs.close();
            self.last_dir = Some(parts.dir.clone());
        } else {
            self.outputs.withdraw_server();
        }

        let dir = parts.dir.clone();
        let closed = parts.close(&mut self.limit).await;
        if matches!(end, Ok(RoleEnd::Recovered)) {
            dir.locked.check_in_place()?;
            let aside = restore::install_staged(dir.path())?;
            tracing::warn!(former_data = ?aside, "this node has recovered the cluster: restarting it as the first server of a new one");
        }

        // A failure to close is the result only if the node is stopping and has no other error.
        match (end, closed) {
            (Ok(RoleEnd::Stopped), Err(err)) => Ok(RoleEnd::Failed(err)),
            (Ok(end), Err(err)) => {
                tracing::warn!(error = %err, "failed to close the node's server cleanly");
                Ok(end)
            }
            (end, _) => end,
        }
    }

    async fn join_and_serve(&mut self, parts: &mut NodeParts) -> Result<RoleEnd> {
        let outputs = self.outputs;
        let node = parts.node.clone();
        let config = self.config.clone();
        outputs.report.set(|facts| {
            facts.progress = Some(node.driver.progress());
            facts.node = Arc::downgrade(&node);
        });
        let report = Arc::downgrade(&outputs.report);
        node.status.get_or_init(|| report);
        node.availability.get_or_init(|| outputs.report.availability.clone());

        // The ports open before the join: the health port reports on the wait, and the bootstrap needs the peer port.
        if self.health_port.is_none() {
            self.health_port = health::open(config.listening_ip()?, &config, &outputs.report).await?;
        }

        // A restored cluster may have to wait until its predecessor has stopped, and an outdated server until an old node is upgraded.
        let show = |why: String| outputs.show_wait(why);
        let waits = async {
            old_nodes::await_upgrade(&node, &self.late, show).await?;
            start_check::confirm_successor(&node, &self.late, show).await
        };
        tokio::select! {
            biased;
            waited = waits => waited?,
            () = self.control.stop.cancelled() => return Err(Error::Stopped),
        }
        outputs.report.set(|facts| facts.progress = Some(node.driver.progress()));
        // During that wait the node may have met a cluster that supersedes its own. `confirm_superseded` checks that against the whole log
        // of this node's server, and withdraws the departure if the log does not confirm it.
        let is_superseded = node.is_superseded() && node.confirm_superseded().await;
        if is_superseded || *node.departure.borrow() == Some(Departure::Displaced) {
            return self.depart(&node).await;
        }
        parts.open_port(&config).await?;

        if let Some(end) = self.join(parts, &config).await? {
            return Ok(end);
        }
        // A new node learns only now whether its cluster requires TLS. If that changes its TLS mode, the parts must be opened again.
        if ignore_stale_tls_mode(&mut self.config, &mut self.security, node.known().as_ref()) {
            return Ok(RoleEnd::Changed);
        }

        if self.control.is_supervised && std::mem::take(&mut self.needs_succession_check) {
            let succession = Succession::due(&node, &config);
            outputs.report.set(|facts| facts.succession = succession);
        }
        outputs.connect(&config, &self.security, Some(&node))?;
        outputs.open_mirror(&config).await?;

        let prober = NodeProber::default();
        // These tasks already run while the server starts, because the server may need the CA from another server.
        let background = async {
            tokio::join!(prober.run(&node, &config, &outputs.foreign_clusters), outputs.follow(&node), first_authority::create(&node));
            pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            end = self.serve(parts, &node, &prober) => end,
            never = background => match never {},
        }
    }

    /// Waits until the node belongs to a cluster, which it may have to restore first. Returns the end of the role, if that comes earlier.
    async fn join(&mut self, parts: &mut NodeParts, config: &EmbedConfig) -> Result<Option<RoleEnd>> {
        let node = parts.node.clone();
        let mut self_restore = SelfRestore::new(&node, config, parts.dir.clone());
        // With `KV_RESTORE=auto`, `self_restore` stages a cluster from the backup store when the bootstrap asks for that, and keeps
        // running. It returns `Ok` only if the store changes afterwards, which makes the staged cluster outdated.
        let mut has_store_changed = false;
        let mut moved = None;
        tokio::select! {
            biased;
            joined = parts.join(config, &self.late) => joined?,
            ip = advertise::until_changed(self.detected_address(), self.has_moved, &node) => moved = Some(ip),
            ended = self_restore.run(), if node.known().is_none() => has_store_changed = ended.map(|()| true)?,
        }

        // A restore keeps the directory locked, so it has to end before the next role begins.
        let is_staged = tokio::select! {
            biased;
            is_staged = self_restore.finish() => is_staged?,
            () = self.control.stop.cancelled() => return Err(Error::Stopped),
        };
        if let Some(ip) = moved {
            return Ok(Some(self.move_to(ip).await));
        }
        // If the server's log does not confirm that the node is superseded, the departure is withdrawn. It may already have cut the join
        // short, so open the parts again.
        if node.is_superseded() && !node.confirm_superseded().await {
            return Ok(Some(RoleEnd::Changed));
        }
        if matches!(*node.departure.borrow(), Some(Departure::Copied | Departure::Displaced | Departure::Superseded(_))) {
            return self.depart(&node).await.map(Some);
        }
        // Opening the directory again installs or discards a staged cluster.
        Ok((is_staged || has_store_changed).then_some(RoleEnd::Changed))
    }

    /// Serves until the node's role ends. If the server fails in the meantime, a supervised node restarts it.
    async fn serve(&mut self, parts: &mut NodeParts, node: &Arc<NodeContext>, prober: &NodeProber) -> Result<RoleEnd> {
        let control = self.control;
        let outputs = self.outputs;
        let mut backoff = RETRY_BACKOFF;
        let mut failure = self.start_server(parts).await.err();
        loop {
            if failure.as_ref().is_some_and(Error::is_shortage) {
                backoff.reset();
            }
            if let Some(end) = self.handle_failure(parts, node, failure.take()).await? {
                return Ok(end);
            }

            parts.start_backups(&self.config, outputs).await?;
            // A server that listens on loopback has the endpoint's address, and serves in its place while it runs.
            if parts.server.is_none() || !endpoint::is_taken_by_server(&self.config) {
                match self.open_endpoint().await {
                    // The error is fatal during the first start, unless the node is a server whose member is down. Otherwise it is only
                    // logged.
                    Err(err) if self.is_host_waiting() && (node.role() == Role::Client || parts.server.is_some()) => return Err(err),
                    opened => node.log_failure("open the local etcd endpoint", opened),
                }
            }
            outputs.publish(node.role(), parts.server.as_ref(), self.started, &control.stop);

            let is_server_down = node.role() == Role::Server && parts.server.is_none();
            let mut departure = node.departure.subscribe();
            let mut promoted = node.driver.promoted();
            let pause = if is_server_down { backoff.next_delay_at(Instant::now()) } else { Duration::ZERO };

            // A new address and an operator's order to recover are handled after the `select!`, whose futures borrow `self` and `parts`.
            let mut moved = None;
            let mut ordered = None;
            failure = tokio::select! {
                biased;
                () = control.stop.cancelled() => return Ok(RoleEnd::Stopped),
                // `handle_failure` acts on the departure at the top of the loop.
                _ = departure.wait_for(Option::is_some) => continue,
                Ok(_) = promoted.wait_for(|promoted| *promoted), if control.is_supervised => {
                    tracing::info!("the node was promoted: restarting it as a server");
                    return Ok(RoleEnd::Changed);
                }
                err = node.driver.failed(), if control.is_supervised => return Err(err),
                order = node.recovery.rebuilder.next_order() => {
                    ordered = Some(order);
                    None
                }
                err = parts.run_tasks(&self.config, prober, &outputs.report.replacement, || outputs.uses_own_server()) => Some(err),
                ip = advertise::until_changed(self.detected_address(), self.has_moved, node) => {
                    moved = Some(ip);
                    None
                }
                () = sleep(pause), if is_server_down => None,
            };

            if let Some(ip) = moved {
                return Ok(self.move_to(ip).await);
            }
            if let Some(order) = ordered {
                // The peer port stays open, so that other operators see the recovery instead of a missing node.
                outputs.withdraw_server();
                parts.close_server(&self.config).await?;
                match control.stop.run_until_cancelled(rebuild::stage(node, &self.config, parts.dir.clone(), order)).await {
                    Some(true) => return Ok(RoleEnd::Recovered),
                    // Staging has failed, so the old server is started again below.
                    Some(false) => {}
                    None => return Ok(RoleEnd::Stopped),
                }
            }
            if failure.is_none() {
                // The pause after a failure has ended, or a recovery has failed.
                failure = self.start_server(parts).await.err();
            }
        }
    }

    /// Acts on a recorded departure, and on the server's failure if there is one. Returns `None` if the node stays in its role, possibly
    /// with its server closed.
    async fn handle_failure(&self, parts: &mut NodeParts, node: &NodeContext, failure: Option<Error>) -> Result<Option<RoleEnd>> {
        let control = self.control;
        let outputs = self.outputs;
        // The server's data was rolled back or lost, so starting the server again cannot help.
        if failure.as_ref().is_some_and(is_outdated) {
            outputs.withdraw_server();
            parts.close_server(&self.config).await?;
            self.wait_for_departure(node).await;
        }

        // Only a server has an *arbiter*, which compares its cluster with others. Here the arbiter has decided that another cluster
        // supersedes this one. The server may have accepted writes since, so close it, and check the decision against its final log.
        if node.is_superseded() && node.recovery.arbiter().is_some() {
            outputs.withdraw_server();
            parts.close_server(&self.config).await?;
            if !node.confirm_superseded().await {
                return Ok(None);
            }
        }

        let must_depart = matches!(failure, Some(Error::Removed)) || node.departure.borrow().is_some();
        if must_depart {
            return match self.depart(node).await {
                // The new role could not be saved. Continue as a client, because reopening the directory would fail too, and the node would
                // lose track of its cluster.
                Err(err) if control.is_supervised && *node.departure.borrow() == Some(Departure::Replaced) => {
                    tracing::error!(error = %err, "failed to store the node's new role: it is a client, and not eligible, until it restarts");
                    outputs.withdraw_server();
                    node.become_drained_client();
                    parts.close_server(&self.config).await?;
                    Ok(None)
                }
                end => end.map(Some),
            };
        }

        let Some(err) = failure else { return Ok(None) };
        if control.stop.is_cancelled() && !self.is_host_waiting() {
            return Ok(Some(RoleEnd::Stopped));
        }
        if !self.can_do_without_server(node, &err) {
            return Ok(Some(RoleEnd::Failed(err)));
        }

        outputs.withdraw_server();
        // A restored cluster is *abandoned* if its predecessor turns out to be still running, and must then never serve. That was logged
        // once, and makes every start of its server fail.
        if node.recovery.abandoned().is_none() {
            tracing::error!(error = %err, "this node's server has failed: the node uses the other servers, and retries");
        }
        outputs.report.set(|facts| facts.server_failure = Some(err.to_string()));
        node.server.set_failure(if is_outdated(&err) { Failure::Outdated } else { Failure::Other });
        parts.close_server(&self.config).await?;
        Ok(None)
    }

    /// Waits to hear whether the cluster has a quorum without this node's outdated server. If so, the task that polls the other nodes
    /// records a departure.
    ///
    /// Only an answer during this wait counts, because an operator may put the right data back afterwards. So `set_outdated` allows that
    /// task to record `Departure::Outdated` only until the wait ends. On an unsupervised node, the task is never allowed to.
    async fn wait_for_departure(&self, node: &NodeContext) {
        let mut departure = node.departure.subscribe();
        node.server.set_outdated(self.control.is_supervised);
        self.control.stop.run_until_cancelled(timeout(DEPARTURE_WAIT, departure.wait_for(Option::is_some))).await;
        node.server.set_outdated(false);

        let is_replaced = *departure.borrow() == Some(Departure::Replaced);
        // The data is outdated even if the member was removed too. `Outdated` overrides `Replaced`, and keeps the data from ever being
        // deleted.
        if is_replaced {
            node.depart(Departure::Outdated);
        }
    }

    /// Starts the server, if the node's role is server. Stops waiting for other nodes after the start timeout, or when a departure is
    /// recorded. The timeout aborts a state transfer only during the first start, while the host is waiting.
    async fn start_server(&mut self, parts: &mut NodeParts) -> Result<()> {
        if parts.node.role() == Role::Client {
            // A client only needs a certificate. Use the stored one, or else wait briefly. If none arrives, start anyway: the polls keep
            // asking.
            let is_restored = parts.node.certificates.as_ref().is_some_and(|certificates| certificates.restore(&parts.node.record));
            if !is_restored {
                let _ = timeout(CERTIFICATE_WAIT, parts.wait_for_certificate(&self.config, &self.late)).await;
            }
            return Ok(());
        }

        if endpoint::is_taken_by_server(&self.config) {
            self.close_endpoint().await;
        }

        // The start is interrupted in two stages. `cancel` ends the wait for other nodes. `abort` also ends a state transfer that is making
        // progress.
        let abort = self.late.child_token();
        let cancel = abort.child_token();
        let is_host_waiting = self.is_host_waiting();
        let mut departure = parts.node.departure.subscribe();
        let timer = async {
            let _ = timeout(self.config.start_timeout, departure.wait_for(Option::is_some)).await;
            cancel.cancel();

            // Unless the host is waiting, the timeout does not abort a transfer. A transfer starts over with each attempt, so a state that
            // takes longer than the timeout would never arrive.
            if !is_host_waiting {
                let _ = departure.wait_for(Option::is_some).await;
            }
            abort.cancel();
            pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            started = parts.start_server(&self.config, &self.outputs.report, &cancel, abort.clone()) => started,
            never = timer => match never {},
        }
    }

    /// Whether the node keeps running after its server has failed. An error that suggests a misconfiguration is fatal during the first
    /// start.
    fn can_do_without_server(&self, node: &NodeContext, err: &Error) -> bool {
        let is_mistake = match err {
            Error::Io { source, .. } => {
                matches!(source.kind(), ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable | ErrorKind::PermissionDenied)
            }
            err => matches!(err, Error::Config(_) | Error::Locked { .. }),
        };
        let has_others = node.known().is_some_and(|known| known.servers.iter().any(|server| server.node != node.me().node));
        // The node of an abandoned cluster keeps running, to say why it does not serve, and to take part in a recovery.
        let is_abandoned = node.recovery.abandoned().is_some();
        // A shortage of resources is temporary, so it is fatal only during the first start.
        let is_temporary = err.is_shortage() && !self.is_host_waiting();

        let is_fatal_mistake = is_mistake && self.is_host_waiting();
        self.control.is_supervised && (has_others || is_abandoned || is_temporary) && !is_fatal_mistake
    }

    /// Stores the departure, and returns how the role ends. If no departure is recorded, the node's member was removed, so it departs as
    /// `Replaced`.
    async fn depart(&self, node: &NodeContext) -> Result<RoleEnd> {
        // An unsupervised node can change its role only during its first start. After that it fails instead.
        let changes_role = self.control.is_supervised || self.is_host_waiting();
        // This has no effect if another departure is recorded.
        node.depart(Departure::Replaced);
        let mut departure = node.departure.subscribe();

        // The node is about to fail. So far the departure may be only `Replaced`: give the servers time to say that the node itself was
        // removed too (`Evicted`), which has to be stored.
        if !changes_role {
            let is_final = departure.wait_for(|departure| departure.is_some_and(|departure| departure != Departure::Replaced));
            self.control.stop.run_until_cancelled(timeout(DEPARTURE_WAIT, is_final)).await;
        }

        let departure = departure.borrow().unwrap_or(Departure::Replaced);
        store_departure(node, departure).await?;
        Ok(if changes_role && departure != Departure::Evicted { RoleEnd::Changed } else { RoleEnd::Failed(Error::Removed) })
    }
}

/// Stores a departure, so that it takes effect when the directory is opened again.
async fn store_departure(node: &NodeContext, departure: Departure) -> Result<()> {
    match departure {
        Departure::Replaced => {
            tracing::warn!("this node's server is no longer a member of the cluster: the node becomes a client");
            node.driver.demote().await
        }
        Departure::Outdated => {
            tracing::error!("this node's directory is older than its server: it sets its data aside, and becomes a client");
            node.record.update_file(|file| file.outdated_member = node.server.id()).await?;
            node.driver.demote().await
        }
        Departure::Superseded(cluster) => {
            tracing::warn!(cluster = format!("{cluster:032x}"), "another cluster takes the place of this node's: the node joins it");
            node.record.update_file(|file| file.successor = wire::id(cluster)).await
        }
        Departure::Copied => {
            tracing::error!("this node's directory is a copy of another node's: it sets its data aside, and joins as a new node");
            node.record.update_file(|file| file.copy_of = wire::id(node.me().node.0)).await
        }
        // There is nothing to store, because the directory is no longer at its path.
        Departure::Displaced => Ok(()),
        Departure::Evicted => {
            let lifetime = node.certificates.as_ref().map_or(Duration::ZERO, |certificates| certificates.lifetime);
            node.record.update(|record| record.remove_node(node.me().node, std::time::SystemTime::now(), lifetime)).await?;
            node.driver.evict().await
        }
    }
}

/// Whether a server lacks state that it once had, so that starting it again cannot help. A missing log disk may yet be mounted.
fn is_outdated(err: &Error) -> bool {
    matches!(err, Error::DataMissing { missing: Missing::Everything | Missing::LaterMembership, .. })
}
