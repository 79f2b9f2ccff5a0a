//! The server: a complete member, from its data directory to its listeners, running on its own threads.
//!
//! [`Server::start`] builds the layers bottom-up and returns when the member can serve; [`Server::shutdown`] stops them top-down. The
//! server owns all its resources: its threads carry its name, its metrics have their own registry, and the host provides only the
//! configuration. A process can run any number of servers.
//!
//! # Threads
//! | thread | does |
//! |---|---|
//! | `quorate-<name>` | a current-thread runtime: connections, Raft, apply, timers |
//! | `quorate-<number>-<name>` | more connections, if [`Config::threads`] is more than one |
//! | `quorate-log` and a helper | make the Raft log durable |
//! | `quorate-store-<name>` | writes the state to disk, compacts, defragments |
//! | `quorate-flush` | flushes the state's database; one more during a rewrite, and while a snapshot is installed |
//! | `quorate-read-<name>` | long reads, backups and logins; up to [`BLOCKING_THREADS`] plus [password threads](password::threads) |
//!
//! # Order
//! - Start:
//!   1. [Convert](from_etcd) an etcd directory.
//!   2. Open and lock the directory, and check that it is not [another member's](misplaced).
//!   3. Open the log and the state. A damaged state is fetched from another member: see [`damaged_state`].
//!   4. Start Raft and the peer listeners.
//!   5. Listen for an [older cluster](crate::member::older_cluster), and check that the state matches that of the other members.
//!   6. Start the client listeners.
//! - Stop:
//!   1. Hand over leadership.
//!   2. Close client connections and peer streams.
//!   3. Stop background tasks and Raft.
//!   4. Close the state and the log, and release the lock.
//!
//! Acknowledged writes are on disk at every point of both sequences.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

#[cfg(feature = "simulation")]
use crate::api::Api;
use crate::api::intercept::TestHooks;
use crate::api::peer::{BootstrapHandler, StandaloneHandler};
use crate::client::{Anchor, Client};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::member::{Health, Member};
use crate::net::tls::Tls;
use crate::runtime::threads;
use crate::state::auth::password;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::status::{Check, NotesSource, Readiness, StatusSource};
use crate::util::sync::lock;

use damaged_state::Cancellation;

pub(crate) use bootstrap::{IdScheme, Promotion, bootstrap_identity, initial_members, is_initial_cluster_running};
pub(crate) use discovery::discover;
#[cfg(feature = "simulation")]
pub(crate) use member::MemberParts;
#[cfg(feature = "testing")]
pub(crate) use member::client_port::ClientPort;
#[cfg(feature = "testing")]
pub(crate) use member::memory::{MemoryData, MemoryMember};
pub(crate) use member::{OpenMember, Origin, is_blank};
pub(crate) use state::load_state_machine;
#[cfg(feature = "simulation")]
pub(crate) use state::{OpenError, check_log_matches};
pub(crate) use waiting::{Reason, Waiting};

mod bind;
mod bootstrap;
#[cfg(test)]
mod budget_tests;
pub(crate) mod concurrency;
mod damaged_state;
mod discovery;
mod election;
mod force_new_cluster;
mod from_etcd;
mod gauges;
mod leader_log;
mod listen;
mod lock;
mod member;
mod misplaced;
pub(crate) mod nearby;
#[cfg(feature = "dns")]
mod srv;
mod state;
mod status;
mod waiting;

pub(crate) use bind::bind_all;
#[cfg(feature = "dns")]
pub(crate) use srv::service_urls;

/// The number of threads for long reads and backup steps. They are kept once started. Further work is queued; no job waits for a client.
/// Password hashing gets additional threads, because it would otherwise occupy all of these threads while clients log in.
const BLOCKING_THREADS: usize = 4;

/// How often a started member polls for a leader, to announce that it is ready.
const LEADER_POLL: Duration = Duration::from_millis(20);

/// How long a server that stops waits for continuous backups to ship its last writes.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);

/// How long connections may take to finish their calls when the server stops; then they are closed.
pub(crate) const DRAIN: Duration = Duration::from_secs(2);

/// A running member. Dropping it stops it without waiting; [`shutdown`](Self::shutdown) waits.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// let dir = tempfile::tempdir()?;
/// let mut config = quorate::Config::default();
/// config.data_dir = Some(dir.path().into());
/// config.listen_client_urls.clear(); // in this process only: no socket at all
/// config.listen_peer_urls.clear();
/// let server = quorate::Server::start(config).await?;
/// server.client().key("greeting").put("hello").await?;
/// server.shutdown().await?;
/// # Ok(())
/// # })
/// # }
/// ```
#[must_use = "dropping a server stops it"]
pub struct Server {
    running: Arc<Running>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// Receives the result of the shutdown from the server's thread.
    done: Mutex<Option<oneshot::Receiver<Shutdown>>>,
}

/// State shared between the host's threads and the server's.
struct Running {
    member: Arc<Member>,
    /// Keeps the member reachable for in-process clients.
    anchor: Anchor,
    status: Arc<dyn StatusSource>,
    client_addrs: Vec<SocketAddr>,
    peer_addrs: Vec<SocketAddr>,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
    /// The deadline after which shutdown stops waiting.
    deadline: Mutex<Option<Instant>>,
}

/// The hooks that an embedded node adds to its server.
pub(crate) struct NodeHooks {
    /// Serves other nodes' messages on the peer port.
    pub handler: BootstrapHandler,
    /// Replaces the certificate files, if the cluster has its own CA. `http` listeners then accept TLS too.
    pub tls: Option<Tls>,
    /// Supplies the node's part of the status page.
    pub notes: NotesSource,
    pub interceptor: Option<Arc<dyn TestHooks>>,
    /// Aborts a transfer of the state from another member during startup. A node needs this second token, because its `cancel` token in
    /// [`Server::start_with`] only ends the waits for other members.
    pub abort: CancellationToken,
}

/// The hooks that the binary adds to a standalone member's server.
pub(crate) struct StandaloneHooks {
    /// Serves members that look for their cluster, on the peer port.
    pub handler: StandaloneHandler,
    /// A reason to serve no client yet. It applies until the owner clears it in the member's [controls](Member::controls).
    pub startup_delay: Option<&'static str>,
    /// The listeners that answer probes and peers until the member's data is open, which can take long.
    pub waiting: Option<Waiting>,
}

/// The hooks of a server's owner. At most one is set; a server from [`Server::start`] has neither.
struct Hooks {
    node: Option<NodeHooks>,
    standalone: Option<StandaloneHooks>,
}

/// A member that has started, and a guard that stops it when dropped. `launch` disarms the guard on receipt, so the guard stops the member
/// only if the future of `launch` has been dropped.
type Started = (Arc<Running>, DropGuard);

/// The result of a shutdown, and the steps that it cut short to meet its deadline.
type Shutdown = (Result<()>, Vec<&'static str>);

impl Server {
    /// Starts a member and returns when it accepts clients. A member with peers does not wait for a leader, because they may start later:
    /// see [`readiness`](Self::readiness).
    ///
    /// The configuration is [validated](Config::validate) first. A new data directory bootstraps a cluster, by default of one member, once
    /// any disk that `/etc/fstab` lists for it is mounted. A data directory of etcd is converted, as soon as a majority of its cluster runs
    /// quorate. Relative paths are resolved now, so the host may change its working directory later.
    ///
    /// # Errors
    /// `Config`, also if the data directory is empty while a member's data is evidently nearby, as in a subdirectory; `Locked`, `Format`,
    /// `Corrupt` or `DataMissing` for the data directory; `Io` for the disk and the listeners. After an error nothing is left running or open.
    pub async fn start(mut config: Config) -> Result<Server> {
        // `launch` validates too. Doing it before the paths are resolved lets an error quote them as they were given.
        config.validate()?;
        nearby::check(&config, &[])?;
        config.resolve_paths();
        Server::start_with(config, None, CancellationToken::new(), Origin::Configured).await
    }

    /// Like [`start`](Self::start), with the hooks of an embedded node. `origin` determines the member's identity if its directory is
    /// empty. Once `cancel` is cancelled, startup stops waiting for other members and fails with `Stopped` or `Unavailable`; local work is
    /// still completed.
    pub(crate) async fn start_with(config: Config, node: Option<NodeHooks>, cancel: CancellationToken, origin: Origin) -> Result<Server> {
        Server::launch(config, Hooks { node, standalone: None }, cancel, origin).await
    }

    /// Like [`start_with`](Self::start_with), for a standalone member.
    pub(crate) async fn start_standalone(config: Config, hooks: StandaloneHooks, cancel: CancellationToken) -> Result<Server> {
        Server::launch(config, Hooks { node: None, standalone: Some(hooks) }, cancel, Origin::Configured).await
    }

    async fn launch(config: Config, hooks: Hooks, cancel: CancellationToken, origin: Origin) -> Result<Server> {
        config.validate()?;
        let (started, wait) = oneshot::channel();
        let (finished, done) = oneshot::channel();
        let thread = spawn(config, hooks, cancel, origin, started, finished);
        let thread = thread.map_err(|err| Error::io("start the thread of", "the server", err))?;
        let (running, guard) = match wait.await {
            Ok(Ok(started)) => started,
            Ok(Err(err)) => {
                join(thread);
                return Err(err);
            }
            Err(_) => {
                join(thread);
                return Err(Error::Failed("the server's thread exited during startup".into()));
            }
        };
        let _ = guard.disarm();
        Ok(Server { running, thread: Mutex::new(Some(thread)), done: Mutex::new(Some(done)) })
    }

    /// Wraps a simulated member, which has neither threads nor listeners. The simulation stops it.
    #[cfg(feature = "simulation")]
    pub(crate) fn simulated(api: Api, metrics: Arc<Metrics>, notes: Option<NotesSource>) -> Server {
        let running = Running {
            member: api.member.clone(),
            status: status::MemberStatus::new(api.clone(), metrics.clone(), notes),
            anchor: Anchor::new(api),
            client_addrs: Vec::new(),
            peer_addrs: Vec::new(),
            metrics,
            stop: CancellationToken::new(),
            deadline: Mutex::default(),
        };
        Server { running: Arc::new(running), thread: Mutex::default(), done: Mutex::default() }
    }

    /// An in-process client that calls this member directly, without a socket or encoding.
    pub fn client(&self) -> Client {
        Client::of_host(&self.running.anchor)
    }

    /// The bound client addresses. Where port 0 was configured, this has the port that the system chose.
    pub fn client_addrs(&self) -> &[SocketAddr] {
        &self.running.client_addrs
    }

    /// The bound peer addresses; see [`client_addrs`](Self::client_addrs).
    pub fn peer_addrs(&self) -> &[SocketAddr] {
        &self.running.peer_addrs
    }

    /// This member's metrics, which the host can read or add to its own registry. They outlive the server. Once it has stopped, the gauges
    /// that describe it have the values of a member that has just started.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.running.metrics
    }

    /// This member's id.
    pub fn member_id(&self) -> u64 {
        self.running.member.identity.member_id
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> u64 {
        self.running.member.identity.cluster_id
    }

    pub(crate) fn member(&self) -> &Arc<Member> {
        &self.running.member
    }

    pub(crate) fn status(&self) -> Arc<dyn StatusSource> {
        self.running.status.clone()
    }

    /// The index of the last applied log entry.
    pub(crate) fn applied(&self) -> u64 {
        self.running.member.machine.applied_log_id().map_or(0, |id| id.index)
    }

    /// Whether the member is ready to serve, and why not. It calls no other member, and is cheap enough to poll.
    pub fn readiness(&self) -> Readiness {
        self.running.member.local_health().readiness()
    }

    /// Returns once the member's thread has responded or exited. It needs no quorum, so a host's watchdog can use it to detect a hang.
    pub async fn ping(&self) {
        // An error means that the thread has exited, which `stopped` reports.
        let _ = self.running.member.runtime().spawn(async {}).await;
    }

    /// Returns when the member has stopped, by itself or through [`shutdown`](Self::shutdown).
    ///
    /// # Errors
    /// The failure that stopped the member. Call [`shutdown`](Self::shutdown) even then, to release the remaining resources.
    pub async fn stopped(&self) -> Result<()> {
        let mut health = self.running.member.health();
        let stopped = health.wait_for(|health| !matches!(health, Health::Running)).await.map(|health| health.clone());
        match stopped {
            Ok(Health::Failed(err)) => Err(err),
            _ => Ok(()),
        }
    }

    /// Stops the member: closes the connections, writes everything to disk, and releases ports, files, locks and threads.
    ///
    /// # Errors
    /// A failure during shutdown, or the failure that had already stopped the member. All resources are released regardless.
    pub async fn shutdown(self) -> Result<()> {
        self.shutdown_by(None).await.0
    }

    /// Like `shutdown`, with a deadline after which connections are closed and the final write of the state is skipped, since the log has
    /// the data. Disk operations in flight are awaited, so no thread is left behind. Also returns the steps that were cut short.
    pub(crate) async fn shutdown_by(self, deadline: Option<Instant>) -> Shutdown {
        *lock(&self.running.deadline) = deadline;
        self.running.stop.cancel();
        let done = lock(&self.done).take();
        let early = |_| (Err(Error::Failed("the server's thread exited unexpectedly".into())), Vec::new());
        let shutdown = match done {
            Some(done) => done.await.unwrap_or_else(early),
            None => (Ok(()), Vec::new()),
        };
        let thread = lock(&self.thread).take();
        if let Some(thread) = thread {
            join(thread);
        }
        shutdown
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.running.stop.cancel();
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server")
            .field("identity", &self.running.member.identity)
            .field("client_addrs", &self.running.client_addrs)
            .finish_non_exhaustive()
    }
}

/// Starts a member's thread. Kept out of the `async fn`, whose body and callees are compiled again in each crate that awaits it.
#[inline(never)]
fn spawn(
    config: Config,
    hooks: Hooks,
    cancel: CancellationToken,
    origin: Origin,
    started: oneshot::Sender<Result<Started>>,
    finished: oneshot::Sender<Shutdown>,
) -> std::io::Result<JoinHandle<()>> {
    let name = config.name.clone();
    threads::spawn_with_hook(&format!("quorate-{name}"), config.thread_hook.clone(), move || {
        let runtime = threads::runtime(&format!("quorate-read-{name}"), BLOCKING_THREADS + password::threads());
        let mut started = Some(started);
        // The runtime is dropped before the result is sent, so that the receiver only has to wait for the thread to exit.
        let ended = match runtime {
            Ok(runtime) => runtime.block_on(run(config, hooks, &cancel, &origin, &mut started)),
            Err(err) => Err(Error::io("create the runtime of", &name, err)),
        };
        // `run` takes `started` once the member serves. If `started` is still `Some`, an error is a failure to start, and goes to `launch`.
        // Any other outcome is the result of the shutdown. Either receiver may be gone.
        match (started, ended) {
            (Some(started), Err(err)) => drop(started.send(Err(err))),
            (_, ended) => drop(finished.send(ended.unwrap_or_else(|err| (Err(err), Vec::new())))),
        }
    })
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a thread of the server has panicked");
    }
}

/// Runs a member until it stops. Takes and signals `started` once it serves; an earlier error is returned instead.
async fn run(
    config: Config,
    Hooks { node, mut standalone }: Hooks,
    cancel: &CancellationToken,
    origin: &Origin,
    started: &mut Option<oneshot::Sender<Result<Started>>>,
) -> Result<Shutdown> {
    // Two conditions cancel a start: `given_up` ends the waits for other members, and `is_aborted` also interrupts a state transfer. They
    // differ only for a node, which has a separate token for the abort. Both hold if the start is *abandoned*: the caller has dropped its
    // future, and with it the receiver of `started`.
    let is_abandoned = || started.as_ref().is_none_or(oneshot::Sender::is_closed);
    let given_up = || cancel.is_cancelled() || is_abandoned();
    let is_aborted = || node.as_ref().map_or(cancel, |node| &node.abort).is_cancelled() || is_abandoned();

    // The settings most useful for interpreting later log lines, under their flag names.
    tracing::info!(
        "name" = config.name,
        "data-dir" = %config.effective_data_dir().display(),
        "initial-cluster" = config.initial_cluster,
        "heartbeat-interval" = config.heartbeat_interval_ms,
        "election-timeout" = config.election_timeout_ms,
        "snapshot-catchup-entries" = config.snapshot_catchup_entries,
        "threads" = config.threads(),
        "quota-backend-bytes" = config.quota().map_or(config.quota_backend_bytes, |bytes| bytes as i64),
        "memory-limit" = config.memory_limit.unwrap_or(0),
        "memory-ceiling" = config.memory_ceiling().unwrap_or(0),
        "value-cache-bytes" = config.value_cache(),
        "max-request-bytes" = config.max_request_bytes,
        "max-connections" = config.max_connections(),
        "auto-compaction-retention" = config.auto_compaction_retention,
        "starting"
    );
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }

    let opened = OpenMember::open(
        &config,
        node.as_ref().and_then(|node| node.tls.clone()),
        origin,
        Cancellation { given_up: &given_up, is_aborted: &is_aborted },
    )
    .await;
    // Free the ports of the temporary listeners, whether or not the member has opened.
    if let Some(waiting) = standalone.as_mut().and_then(|hooks| hooks.waiting.take()) {
        waiting.stop().await;
    }
    let opened = opened?;

    let stop = CancellationToken::new();
    let listeners = match opened.listen(&config, node.as_ref(), standalone.as_ref(), origin, cancel, &stop).await {
        Ok(listeners) => listeners,
        Err(err) => {
            let _ = opened.close().await;
            return Err(err);
        }
    };

    let running = Arc::new(Running {
        member: opened.member.clone(),
        anchor: Anchor::new(listeners.api.clone()),
        status: listeners.status.clone(),
        client_addrs: listeners.client_addrs.clone(),
        peer_addrs: listeners.peer_addrs.clone(),
        metrics: opened.metrics.clone(),
        stop: stop.clone(),
        deadline: Mutex::default(),
    });
    // If the caller has abandoned the start, the guard is dropped unread, and stops the member.
    if let Some(started) = started.take() {
        drop(started.send(Ok((running.clone(), stop.clone().drop_guard()))));
    }

    // Log "ready to serve" only once there is a leader. Scripts wait for that line, and then write or query the learner status, both of
    // which need a leader. Afterwards keep observing the member's health, which logs each change of leader.
    let is_ready = || listeners.status.observe().obstacle(Check::Ready).is_none();
    let observe_health = async {
        if !is_ready() {
            tracing::info!(clients = ?listeners.client_addrs, peers = ?listeners.peer_addrs, "listening, and waiting for a leader");
        }
        while !is_ready() {
            tokio::time::sleep(LEADER_POLL).await;
        }
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            name = %opened.member.identity.name,
            member = %format_args!("{:x}", opened.member.identity.member_id),
            cluster = %format_args!("{:x}", opened.member.identity.cluster_id),
            data_dir = %config.effective_data_dir().display(),
            clients = ?listeners.client_addrs,
            peers = ?listeners.peer_addrs,
            "ready to serve client requests"
        );
        loop {
            opened.member.next_health_poll().await;
            listeners.status.observe();
        }
    };

    let mut health = opened.member.health();
    tokio::select! {
        () = stop.cancelled() => {}
        // A failed member closes its ports immediately, so that clients fail over to other members.
        _ = health.wait_for(|health| !matches!(health, Health::Running)) => stop.cancel(),
        // The remaining three tasks run for as long as the member does. `fail_on_panic` returns only if its task has panicked.
        () = opened.member.fail_on_panic(observe_health) => stop.cancel(),
        () = opened.member.fail_on_panic(listeners.status.sample()) => stop.cancel(),
        never = listeners.status.follow_expiry(&opened.tls) => match never {},
    }
    let failed = match &*health.borrow() {
        Health::Failed(err) => Err(err.clone()),
        _ => Ok(()),
    };

    // Shut down. `capped` limits a step's timeout to the time until the deadline, if there is one.
    let deadline = *lock(&running.deadline);
    let capped = |limit: Duration| deadline.map_or(limit, |deadline| deadline.saturating_duration_since(Instant::now()).min(limit));
    let time_left = || capped(Duration::MAX);
    if failed.is_ok() {
        // End the waiting Lock and Campaign calls first: each deletes its key, and handing over leadership would interrupt those writes.
        listeners.queue_calls.stop(DRAIN.min(time_left() / 2)).await;
        opened.member.transfer.leave(capped(Duration::from_millis(config.election_timeout_ms / 2))).await;
    }

    // `drain` consumes the listeners, but the connection threads must run until the storage is closed.
    let mut cut_short = Vec::new();
    let threads = listeners.threads.clone();
    // `drain` returns whether a connection was cut off before its calls were done.
    if listeners.drain(capped(DRAIN)).await && deadline.is_some() {
        cut_short.push("connections");
    }

    // The last call has been answered, so let the continuous backup, if any, ship the end of the log. `grant_last_read` returns when the
    // backup has finished with the log.
    let for_upload = LAST_UPLOAD_TIMEOUT.min(time_left() / 2);
    if tokio::time::timeout(for_upload, opened.member.controls().grant_last_read()).await.is_err() {
        tracing::warn!("the backup store has not taken the last writes before the shutdown");
    }

    if time_left().is_zero() {
        opened.skip_final_write();
        cut_short.push("the final write of the state (the log has the data)");
    }
    if matches!(failed, Err(Error::Removed)) {
        opened.record_removal();
    }

    opened.member.stop().await;
    // In-process mirrors read the member's store directly. They must let go of it before its files are closed.
    running.anchor.release_store();
    let closed = opened.close_storage();
    drop(threads);
    Ok((failed.and(closed), cut_short))
}
