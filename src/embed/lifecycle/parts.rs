//! The parts of a node in one role: its directory, the bootstrap driver, the peer port, and a server.
//!
//! For each role, the lifecycle creates a new `NodeParts`, and calls its methods in this order:
//! 1. `open` locks the directory, and starts the driver, which searches for the cluster.
//! 2. `open_port` opens the peer port, and `join` waits until the node belongs to a cluster.
//! 3. `start_server` starts the server, if the role has one. `start_backups` and `run_tasks` follow.
//! 4. `close` closes the parts when the role ends.
//!
//! The comments below use these terms:
//! - *Record*: the cluster facts that a node stores outside the Raft log, such as the CA.
//! - *Arbiter*: decides what a server does on meeting another cluster.
//! - *Departure*: ends the node's role. A task sets one when the node cannot keep that role.
//! - *Founder*: one of the servers that the cluster was bootstrapped with. A client that becomes a server later is *promoted*.
//!
//! # Invariants
//! - The parts are closed in order: first the backups and the server, then the port, then the driver. The directory is unlocked last. The
//!   backups close concurrently with the server, or after it if they have to ship its last writes.
//! - The peer port is never shared. While the node runs no server, a listener on the port serves only other nodes' messages. That listener
//!   is closed before a server opens the port.

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;

use super::advertise;
use super::outputs::Outputs;
use super::shutdown::{DRAIN, ShutdownLimit, stop_server};
#[cfg(feature = "simulation")]
use super::simulated;
use crate::api::peer::bootstrap_router;
use crate::api::{App, CallerKind, Limits, Listener, ServeOptions, Serving};
use crate::backup::{NodeSite, RunsSchedule};
use crate::config::{Config, ETCD_VERSION};
use crate::embed::backups::{self, NodeBackups};
use crate::embed::bootstrap::driver::{BootstrapProgress, Driver, TICK};
use crate::embed::bootstrap::node_dir::{DirOptions, NodeDir};
use crate::embed::bootstrap::paxos::{ClusterView, JoinList, NodeInfo, NodeState, PaxosNode, Role};
use crate::embed::bootstrap::record_file;
use crate::embed::bootstrap::saver::{Saver, SaverThread};
use crate::embed::bootstrap::wire::from_id;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::member::{how_to_join, member_id, other_voters, raft_cluster_id, server_config};
use crate::embed::cluster::record::{CREATED_BEFORE_RECORDS, RecordStore};
use crate::embed::cluster::recovery::RecoveryState;
use crate::embed::config::EmbedConfig;
use crate::embed::exchange;
use crate::embed::health::Report;
use crate::embed::membership;
use crate::embed::peer_port;
use crate::embed::probe::nodes::NodeProber;
use crate::embed::reconcile::{ReplacementStatus, ServerCluster};
use crate::embed::recovery::rebuild;
use crate::embed::security::{KeyUse, Security, check_transport, ignore_stale_tls_mode};
use crate::error::{Error, Result};
use crate::net::tls::{self, Acceptor};
use crate::proto::node::Origin as ClusterOrigin;
use crate::recovery::covered::HeldServer;
use crate::runtime::environment;
use crate::server::{NodeHooks, Origin, Server};
use crate::storage::files::{free_bytes, when_unlocked_unless};
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::unix_ms;

/// How often a starting node checks whether it has its certificate.
const CERTIFICATE_POLL: Duration = Duration::from_millis(20);

/// How often a node checks that its directory is still at its path.
const DIRECTORY_POLL: Duration = Duration::from_millis(500);

/// A client's disk counts as full with less free space than this, which even an empty server needs for its reserves.
const FREE_BYTES_MIN: u64 = 32 << 20;

/// The placeholder member id of a server whose data is gone. No real member has this id.
const UNKNOWN_MEMBER: u64 = u64::MAX;

pub(super) struct NodeParts {
    pub node: Arc<NodeContext>,
    pub server: Option<Server>,
    held: Option<HeldServer>,
    /// The peer port, while no server has it.
    bootstrap_port: Option<Serving>,
    acceptor: Option<Acceptor>,
    backups: Option<Arc<NodeBackups>>,
    /// Whether the directory was last used by a release that predates cluster records.
    lacks_record: bool,
    /// Whether the node belongs to a cluster.
    has_joined: bool,
    saver: SaverThread,
    pub dir: Arc<NodeDir>,
}

impl NodeParts {
    /// Reads the state on disk, and starts searching for the other nodes. `late` is cancelled when the start times out or the node stops;
    /// that ends the waits for the directory's lock and for DNS. `is_drained` is set on a node that must not be a server.
    pub async fn open(
        config: &mut EmbedConfig,
        security: &mut Security,
        is_supervised: bool,
        is_drained: Arc<AtomicBool>,
        late: &CancellationToken,
    ) -> Result<NodeParts> {
        let options = DirOptions { with_key: config.uses_own_ca(), wal_dir: config.wal_dir.clone() };
        let given_up = || late.is_cancelled();
        when_unlocked_unless(given_up, || backups::restore::finish_interrupted(&config.data_dir)).await?;
        let (dir, state) = when_unlocked_unless(given_up, || NodeDir::open(&config.data_dir, &options)).await?;
        check_transport(config, &state, dir.has_key())?;
        ignore_stale_tls_mode(config, security, state.known());

        advertise::detect(config, &state, dir.node(), late).await?;
        advertise::check_local(config)?;
        // `security` may be from an earlier role. Set up its key again only if the node's id or the requirement of TLS has changed.
        if config.uses_own_ca() && security.own_key != Some(KeyUse { node: dir.node(), requires_tls: config.is_tls() }) {
            security.use_own_ca(config, dir.node(), dir.key()?)?;
        }
        if !config.token.is_set() && !config.is_tls() && !config.is_on_loopback() {
            tracing::warn!("neither KV_TLS_CA nor KV_TOKEN is set: the messages of bootstrap are not authenticated");
        }

        let list = JoinList::new(config.join.clone(), config.founders());
        warn_of_changed_list(&state, &list);
        let file = record_file::read(dir.path())?;
        // `state.known()` is the node's cluster, if it has one. A node with a cluster lacks the record's file either because an earlier
        // release without records last ran here, or because the file was lost. Those releases did not derive node ids from keys, so a
        // derived id means a lost file.
        let lacks_record = file.is_none() && state.known().is_some() && !tls::is_derived(dir.node().0);
        let has_joined = state.known().is_some();
        // A promoted client becomes a server at this start.
        let is_server = matches!(state, NodeState::Bound { role: Role::Server, .. } | NodeState::Promoted { .. });
        let cluster_id = state.known().and_then(|known| raft_cluster_id(&known.decision));
        // The *verdicts* are the arbiter's stored decisions. A server that restarts needs its arbiter before `join`. A node that has no
        // cluster yet opens the arbiter in `join`, if it becomes a server.
        let verdicts = cluster_id.filter(|_| is_server).map(|id| RecoveryState::read_verdicts(config, id)).transpose()?;
        let file = file.unwrap_or_default();

        let peer_url = config.peer_url()?.to_string();
        let client_url = config.client_url()?.to_string();
        let mut paxos = PaxosNode::new(NodeInfo { node: dir.node(), name: config.hostname.clone(), peer_url, client_url }, list, state);
        // For `delay` the node only listens, so that an existing cluster can announce itself. An unsupervised start fails after its
        // timeout, so half of that time is kept for the bootstrap itself.
        let delay = if is_supervised { config.bootstrap_delay } else { config.bootstrap_delay.min(config.start_timeout / 2) };
        paxos.listen_for(delay.div_duration_f64(TICK).ceil() as u64);
        // In two cases the node must not bootstrap, and waits for an existing cluster:
        // - `KV_BOOTSTRAP=false`, unless `KV_RESTORE=auto` is set. An automatic restore needs the bootstrap to agree on the restored
        //   cluster, so `self_restore` takes over the job of refusing an empty one.
        // - Its directory has belonged to a cluster before. If that cluster has a known *successor*, the node joins no other.
        if !(config.bootstrap || config.auto_restore) || file.has_joined {
            paxos.forbid_bootstrap(from_id(&file.successor));
        }

        let dir = Arc::new(dir);
        let (saver, thread) = Saver::start(dir.clone())?;
        let has_store = config.backup.is_some();
        let driver = Driver::start(paxos, &config.join, config.has_auto_servers(), has_store, saver.clone(), &security.dialer);
        let record = RecordStore::new(file, saver);
        let node = Arc::new(NodeContext::new(config, is_supervised, is_drained, driver, security.dialer.clone(), record));
        if let Some(verdicts) = verdicts {
            node.recovery.open_arbiter(verdicts);
        }
        node.apply_record();
        // Look for writes that exist only in the data of this node's former servers. Do so before the ports open, so that the node's
        // reports name those writes from the start.
        node.recovery.rebuilder.sources.open().await;
        node.recovery.covered.find(dir.path(), config.wal_dir.as_deref());

        #[cfg(feature = "simulation")]
        simulated::attach(Some(&node));
        let acceptor = security.acceptor.clone();
        Ok(NodeParts {
            node,
            server: None,
            held: None,
            bootstrap_port: None,
            acceptor,
            backups: None,
            lacks_record,
            has_joined,
            saver: thread,
            dir,
        })
    }

    /// Sets a departure once the directory's path leads to a different directory, and monitors the free disk space until then. The future
    /// keeps the directory locked.
    pub fn watch_directory(&self, config: &EmbedConfig) -> impl Future<Output = Infallible> + use<> {
        let dir = self.dir.clone();
        let node = self.node.clone();
        let disks: Vec<_> = config.wal_dir.iter().chain([&config.data_dir]).cloned().collect();
        async move {
            while !dir.locked.is_displaced() {
                // A server watches its own disks, and a simulation must not depend on the real ones.
                let is_full = node.role() == Role::Client
                    && !environment::is_simulated()
                    && disks.iter().any(|disk| free_bytes(disk) < FREE_BYTES_MIN);
                node.is_disk_full.store(is_full, Ordering::Relaxed);
                // The clients of a large cluster poll less often.
                tokio::time::sleep(node.slowdown().stretch(DIRECTORY_POLL)).await;
            }
            node.depart(Departure::Displaced);
            pending().await
        }
    }

    /// Returns whether the directory's path now leads to a different directory. If the directory of a node that has joined a cluster is no
    /// longer at its path, also forbids a bootstrap and a restore in `config`.
    pub fn leave_if_displaced(&self, config: &mut EmbedConfig) -> bool {
        // `check_in_place` fails if the path leads to a different directory or to nothing; `is_displaced` covers only the first case. If
        // the disk was unmounted, the next start finds an empty or missing directory. It must not bootstrap a new cluster from there.
        if self.has_joined && self.dir.locked.check_in_place().is_err() {
            config.bootstrap = false;
            config.auto_restore = false;
        }
        if !self.dir.locked.is_displaced() {
            return false;
        }
        tracing::warn!(
            path = %self.dir.path().display(),
            "the data directory was mounted, unmounted or replaced while in use: the node starts over with the directory that is there now"
        );
        true
    }

    /// Waits until the node belongs to a cluster, updates its record, and checks with the other nodes that it may start. Fails with
    /// `NoCluster` if `late` is cancelled during the wait. A departure ends the wait with `Ok`, so the caller must check for one.
    pub async fn join(&mut self, config: &EmbedConfig, late: &CancellationToken) -> Result<()> {
        let node = &self.node;
        let mut departure = node.departure.subscribe();
        let bound = tokio::select! {
            biased;
            bound = bound(&node.driver, late) => bound?,
            _ = departure.wait_for(Option::is_some) => return Ok(()),
            // The node waits for a successor that does not answer, and another cluster answers at `JOIN` instead.
            other = exchange::start_check::other_successor(node) => {
                node.depart(Departure::Superseded(other));
                return Ok(());
            }
        };
        let Some((role, known)) = bound else {
            node.depart(Departure::Copied);
            return Ok(());
        };
        // This is a restart if the directory already had a cluster when it was opened.
        let is_restart = std::mem::replace(&mut self.has_joined, true);

        let promotion = node.driver.promotion.as_ref();
        if role == Role::Server {
            node.server.set_id(member_id(&self.dir, promotion, &known.decision)?.unwrap_or(UNKNOWN_MEMBER));
            if node.recovery.arbiter().is_none() {
                node.recovery.open_arbiter(RecoveryState::read_verdicts(config, raft_cluster_id(&known.decision).unwrap_or(0))?);
            }
        }

        // The time of a founder's first start counts as the creation time of the cluster. If this node cannot know that time, it uses a
        // placeholder, which a real time replaces when the records are merged.
        let is_founder = known.decision.founders.iter().any(|founder| founder.node == node.me().node);
        let created_ms = if is_founder && !self.lacks_record { unix_ms(environment::now()) } else { CREATED_BEFORE_RECORDS };

        let updated = node.record.update(|record| match role {
            // A client must not keep the CA's private keys, which it has if it was a server before.
            Role::Client => *record = record.public(),
            Role::Server => {
                // Drop the keyless CAs that this node knew as a client, so that its next poll fetches them with their keys.
                record.merge_authorities(&[]);
                // `origin` holds the creation time. A server that was promoted later does not supply one.
                if promotion.is_none() {
                    record.origin.get_or_insert(ClusterOrigin { created_ms, ..ClusterOrigin::default() });
                }
                // If the node's id is not derived from its key, the record has to tie the two together.
                if let Some(tls) = &node.dialer.tls
                    && !tls::is_derived(node.me().node.0)
                {
                    record.pin(node.me().node, tls.key().public(), SystemTime::now());
                }
            }
        });
        node.log_failure("store the cluster record", updated.await);
        node.apply_record();

        // Ask the other nodes whether this directory is outdated or a copy of another node's, or whether its cluster was replaced.
        exchange::start_check::run(node, config, is_restart).await;
        Ok(())
    }

    /// Serves other nodes' messages at the peer port, until the server takes it over.
    pub async fn open_port(&mut self, config: &EmbedConfig) -> Result<()> {
        #[cfg(feature = "simulation")]
        if let Some(machine) = simulated::machine() {
            machine.listen();
            return Ok(());
        }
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
        let router = bootstrap_router(&peer_port::handler(&self.node), defaults.warning_unary_request_duration, &metrics);
        let limits = Limits::of_port(CallerKind::Peer, &config.server.budget(), options, metrics.closed_connections());
        self.bootstrap_port = Some(Serving::start(listener, limits, App { grpc: Some(Arc::new(router)), http: None, ..App::default() }));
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

    /// The configuration of the node's server, and the source of its identity.
    ///
    /// # Errors
    /// `Removed` if the node is no longer a member; `Format` if the server's data does not fit the node.
    fn server_settings(&self, config: &EmbedConfig) -> Result<(Config, Origin)> {
        self.dir.locked.check_in_place()?;
        let node = &self.node;
        let known = node.known().ok_or(Error::Stopped)?;
        let promotion = node.driver.promotion.as_ref();

        // A restored cluster is *abandoned* if the cluster that it was to replace still ran. Its servers must never start.
        if let Some(reason) = node.recovery.abandoned() {
            return Err(Error::Failed(reason));
        }

        // The node is not a member if its promotion is for another cluster, or if its server was replaced: the server's data is gone, and
        // the node is no longer listed as a server.
        let is_foreign = promotion.is_some_and(|promotion| raft_cluster_id(&known.decision) != Some(promotion.cluster));
        if is_foreign || (node.server.id() == UNKNOWN_MEMBER && !node.is_server(node.me().node)) {
            return Err(Error::Removed);
        }

        // `started` is the id of the member that last ran in this directory, or 0. A new promotion has a new member id, so an earlier
        // member's run does not count.
        let started = node.record.started_member();
        let has_run = started != 0 && promotion.is_none_or(|promotion| promotion.member == started);
        let member =
            Config { divergence: node.profile().divergence(), ..server_config(config, &self.dir, node.me(), promotion, &known, has_run)? };

        // `others` is a log index at which the cluster had other voters, or 0. It lets the server detect that its data was rolled back to a
        // time when it was the only voter.
        let others = other_voters(&known, node.me().node);
        let own = config.peer_url()?;
        let origin = match promotion {
            Some(promotion) => Origin::Promoted(how_to_join(config, promotion, &known, &own), others),
            None => Origin::Founder(others),
        };
        Ok((member, origin))
    }

    /// Starts the node's server. Stops waiting for other nodes when `cancel` is cancelled.
    ///
    /// A state transfer that is making progress is interrupted only when `abort` is cancelled.
    ///
    /// # Errors
    /// `Removed` if the node is no longer a member; `Unavailable` after the cancellation; any error of a server's start.
    pub async fn start_server(
        &mut self,
        config: &EmbedConfig,
        report: &Arc<Report>,
        cancel: &CancellationToken,
        abort: CancellationToken,
    ) -> Result<()> {
        let (member, origin) = self.server_settings(config)?;
        let timed_out =
            |missing: &str| Error::Unavailable(format!("no other server has sent {missing} within {:?}", config.start_timeout).into());
        if !self.wait_for_certificate(config, cancel).await {
            return Err(timed_out("the cluster's CA"));
        }

        let report = Arc::downgrade(report);
        let tls = self.node.dialer.tls.as_ref().map(|tls| tls.for_server()).transpose()?;
        let notes = Arc::new(move || report.upgrade().map(|report| report.server_notes()).unwrap_or_default());
        let hooks = NodeHooks { handler: peer_port::handler(&self.node), tls, notes, interceptor: config.interceptor.clone(), abort };

        // The server opens the peer port itself.
        if let Some(port) = self.bootstrap_port.take() {
            port.stop(DRAIN).await;
        }
        // Check again, because the directory may have been displaced during the waits above.
        self.dir.locked.check_in_place()?;
        match launch(member, hooks, cancel, origin).await {
            Err(Error::Stopped) if cancel.is_cancelled() => Err(timed_out("its state")),
            Err(Error::Config(what)) => Err(Error::Config(what.replace("--wal-dir", "KV_WAL_DIR"))),
            Err(Error::DataMissing { missing, what }) => Err(Error::DataMissing { missing, what: what.replace("--wal-dir", "KV_WAL_DIR") }),
            started => started.map(|server| self.set_server(config, server)),
        }
    }

    /// Takes over a server that has just started.
    fn set_server(&mut self, config: &EmbedConfig, server: Server) {
        server.member().membership.set_promotion_timeout(config.promote_timeout);
        if config.leader_priority == 0 {
            server.member().controls().avoid_leading();
        }
        // The *claimants* are older clusters with the same `JOIN` list that have blocked this cluster's writes before. They may still run,
        // so block the writes again until they have had time to poll this node.
        self.node.claims.presume(tokio::time::Instant::now(), &self.node.record.claimants());
        self.node.server.set_member(server.member());
        if let Some(arbiter) = self.node.recovery.arbiter() {
            arbiter.attach(server.member());
        }
        self.node.apply_record();
        self.held = server.member().dir().and_then(HeldServer::open);
        self.server = Some(server);
    }

    /// Closes a failed server, and reopens the peer port so that the node keeps responding to other nodes.
    pub async fn close_server(&mut self, config: &EmbedConfig) -> Result<()> {
        if let Some(server) = self.server.take() {
            self.node.server.clear_member();
            // The failure is already logged.
            let _ = server.shutdown().await;
            #[cfg(feature = "simulation")]
            simulated::stop_server();
        }
        if let Some(held) = self.held.take() {
            held.save_if_covered(self.dir.path(), config.wal_dir.as_deref()).await;
            self.node.recovery.covered.find(self.dir.path(), config.wal_dir.as_deref());
        }
        if let Some(arbiter) = self.node.recovery.arbiter() {
            arbiter.detach();
        }
        self.open_port(config).await
    }

    /// Starts the backups, if they are configured, after closing any that were started earlier.
    pub async fn start_backups(&mut self, config: &EmbedConfig, outputs: &Outputs) -> Result<()> {
        let counters = outputs.metrics_of(self.server.as_ref()).counters.clone();
        let Some(wanted) = &config.backup else {
            counters.backups.set_disabled();
            return Ok(());
        };
        close_backups(self.backups.take(), backups::CANCEL_TIMEOUT).await;

        let server = self.server.as_ref();
        // Only the leader makes scheduled backups, and not while it is fenced: its cluster has diverged, and has stopped its writes. On a
        // client node `leads` is `None`, which turns the schedule off.
        let leads = server.map(|server| {
            let member = server.member().clone();
            Arc::new(move || member.leadership.is_leader() && !member.controls().is_fenced()) as RunsSchedule
        });
        let client = server.map_or_else(|| outputs.store(), |server| Ok(server.client()))?;
        let cluster = self.node.known().and_then(|known| raft_cluster_id(&known.decision));

        let node = Arc::downgrade(&self.node);
        let origin = Box::new(move || node.upgrade()?.record.get(|record| record.origin.clone()));
        let facts = NodeSite { cluster, leads, member: server.map(|server| server.member().clone()), origin };

        let backups = Arc::new(NodeBackups::start(client, wanted, counters, facts)?);
        outputs.report.set(|facts| facts.backups = Some(backups.clone()));
        self.backups = Some(backups);
        Ok(())
    }

    /// Runs the tasks of the server. If the server stops by itself, or has to stop, returns the reason.
    ///
    /// `is_used` says whether the node's own requests go to this server, which they do once it has caught up.
    pub async fn run_tasks(
        &self,
        config: &EmbedConfig,
        prober: &NodeProber,
        status: &ReplacementStatus,
        is_used: impl Fn() -> bool + Sync,
    ) -> Error {
        let Some(server) = &self.server else { return pending().await };

        let node = &*self.node;
        let cluster = ServerCluster { server, node, config, prober, status, is_used: &is_used };
        // Remember that this member has run here, so that it never starts without its data again.
        let record_start = async {
            node.log_failure("store the cluster record", node.record.update_file(|file| file.started_member = server.member_id()).await);
        };
        let first_backup = async {
            if let Some(backups) = &self.backups {
                rebuild::make_first_backup(node, backups).await;
            }
        };
        let run_arbiter = async {
            if let Some(arbiter) = node.recovery.arbiter() {
                arbiter.run().await;
            }
        };
        let tasks = async {
            tokio::join!(
                record_start,
                first_backup,
                run_arbiter,
                membership::requests::serve(server, node, config.peer_port),
                cluster.reconcile()
            );
            pending().await
        };
        tokio::select! {
            never = tasks => never,
            outdated = membership::sync::run(server, &node.driver) => outdated,
            stopped = server.stopped() => stopped.err().unwrap_or(Error::Stopped),
        }
    }

    /// Closes everything in order, even if a step fails. The driver stops before the saver, through which it writes.
    pub async fn close(mut self, limit: &mut ShutdownLimit) -> Result<()> {
        // `ships_last` is set if continuous backups will upload the server's last writes: the node has no departure, its member ships the
        // log, and the upload was prepared within half of the remaining time. The backups then close after the server, and otherwise
        // concurrently with it. Either way, only one of the two calls of `close_backups` gets the backups.
        let has_departed = self.node.departure.borrow().is_some();
        let ships_last = match self.backups.as_ref().filter(|_| !has_departed) {
            Some(backups) => tokio::time::timeout(limit.remaining(Duration::MAX) / 2, backups.prepare_stop()).await == Ok(true),
            None => false,
        };
        let backups = close_backups(self.backups.take_if(|_| !ships_last), limit.remaining(backups::CANCEL_TIMEOUT));
        let server = async {
            let Some(server) = self.server else { return Ok(()) };
            stop_server(server, limit).await
        };
        let (in_time, result) = tokio::join!(backups, server);
        // If either call times out, `cut` records that a backup was cut off.
        if !(in_time && close_backups(self.backups, limit.remaining(backups::CANCEL_TIMEOUT)).await) {
            limit.cut("a backup");
        }

        self.node.server.clear_member();
        #[cfg(feature = "simulation")]
        simulated::attach(None);
        if let Some(port) = self.bootstrap_port {
            port.stop(limit.remaining(DRAIN)).await;
        }
        self.node.driver.stop().await;
        self.saver.stop().await;
        if let Some(held) = self.held {
            held.save_if_covered(self.dir.path(), self.node.recovery.config.wal_dir.as_deref()).await;
        }
        result
    }
}

async fn launch(config: Config, hooks: NodeHooks, cancel: &CancellationToken, origin: Origin) -> Result<Server> {
    #[cfg(feature = "simulation")]
    if let Some(machine) = simulated::machine() {
        let started = cancel.run_until_cancelled(machine.start_server(config, origin, hooks.notes)).await;
        return started.unwrap_or(Err(Error::Stopped)).inspect_err(|_| machine.stop_server());
    }
    Server::start_with(config, Some(hooks), cancel.clone(), origin).await
}

/// Returns false if a running backup was not closed within the limit.
async fn close_backups(backups: Option<Arc<NodeBackups>>, limit: Duration) -> bool {
    let Some(backups) = backups else { return true };
    let was_running = backups.is_running();
    tokio::time::timeout(limit, backups.close()).await.is_ok() || !was_running
}

/// Waits until the node belongs to a cluster, and returns its role and that cluster. Fails with `NoCluster` if `late` is cancelled first.
/// Returns `None` if the node's directory is a copy of another node's.
async fn bound(driver: &Driver, late: &CancellationToken) -> Result<Option<(Role, ClusterView)>> {
    let mut progress = driver.progress();
    let is_over = |progress: &BootstrapProgress| !matches!(progress, BootstrapProgress::Waiting(..));
    let over = tokio::select! {
        biased;
        over = progress.wait_for(is_over) => over.map(|progress| progress.clone()),
        () = late.cancelled() => Ok(driver.progress().borrow().clone()),
    };

    match over {
        Ok(BootstrapProgress::Bound(role, known)) => Ok(Some((role, known))),
        Ok(BootstrapProgress::Copied) => Ok(None),
        Ok(BootstrapProgress::Removed) => Err(Error::Removed),
        Ok(BootstrapProgress::Failed(err)) => Err(err),
        Ok(BootstrapProgress::Waiting(_, why)) => Err(Error::NoCluster(why)),
        Err(_) => Err(Error::Stopped),
    }
}

/// Warns if the node has accepted a cluster with a `JOIN` list other than the configured one.
fn warn_of_changed_list(state: &NodeState, list: &JoinList) {
    if let NodeState::Unbound(unbound) = state
        && unbound.accepted.is_some()
        && unbound.list != list.id
    {
        tracing::warn!(
            accepted = ?unbound.entries, configured = ?list.entries,
            "this node has accepted a cluster with a different JOIN list, and keeps that list until it belongs to a cluster"
        );
    }
}
