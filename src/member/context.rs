//! State shared by a member's components: identity, log, state machine, leadership, health and background tasks. The context also has the
//! checks of whether the member may serve a request, and the helpers with which requests wait.
//!
//! ```text
//! ctx.spawn(task)                    cancelled when the member stops; stops the member if it panics
//! ctx.within(limit, reply).await?    the reply; or `Timeout`, or `Stopped`
//! ```
//!
//! # Invariants
//! - Tasks and timers belong to the server's own runtimes: a caller may be on any executor, or on none.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admission::Admission;
use super::leadership::LeaderTracker;
use super::node_controls::NodeControls;
use crate::config::{AutoCompaction, Budget};
use crate::error::{ApplyError, Error, Outage, Result};
use crate::net::peer::PeerKey;
use crate::proto::Divergence;
use crate::raft::machine::StateMachine;
use crate::raft::network::Network;
use crate::raft::voters::is_only_voter;
use crate::raft::{LogId, Raft, Vote, log};
use crate::runtime::environment;
use crate::state::auth::TokenProvider;
use crate::state::mvcc::Store;
use crate::storage::dir::Identity;
use crate::storage::files::HeldDir;
use crate::storage::history::HistoryOptions;
use crate::storage::wal::Wal;
use crate::telemetry::metrics::Counters;
use crate::telemetry::status::Shortage;
use crate::util::backoff::Backoff;
use crate::util::member_ids::member_label;
use crate::util::sync::lock;
use crate::util::timetable::until_multiple;

/// The delay before a request retries the leader.
pub(super) const LEADER_RETRY: Duration = Duration::from_millis(10);

/// The delays of a request that keeps retrying the leader; see [`MemberContext::back_off`].
pub(super) const LEADER_BACKOFF: Backoff = Backoff::new(LEADER_RETRY, Duration::from_millis(160));

/// The request timeout is this plus two election timeouts, as in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a request polls while storage is backlogged.
pub(super) const BACKLOG_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// `commit_and_apply` passes a commit index to Raft only if it is fewer than this many entries past the end of the local log. A member that
/// lags further gains nothing from it, and if its disk has stalled, Raft would pile up a response to each such call.
const REPORTED_AHEAD_MAX: u64 = 256;

/// Whether a member of an older cluster suspends this one, or has done so and fallen silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    Suspended,
    Seen,
}

/// The part of the configuration that concerns users.
#[derive(Clone, Debug)]
pub(crate) struct UserOptions {
    pub tokens: Arc<TokenProvider>,
    pub bcrypt_cost: u32,
    /// Whether a client without a token is identified by the common name in its certificate.
    pub by_certificate: bool,
}

/// The configuration settings that a member's components use.
#[derive(Clone, Debug)]
pub(crate) struct MemberOptions {
    /// The initial value of [`NodeControls::divergence`]: set if this cluster is known to have diverged from a rival cluster.
    pub divergence: Option<Divergence>,
    /// The key that is derived from the root password in the settings.
    pub password_key: Option<PeerKey>,
    pub budget: Budget,
    /// Puts are rejected when more bytes than this are in use. `None` disables the quota.
    pub quota_bytes: Option<u64>,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    pub heartbeat: Duration,
    pub election_timeout: Duration,
    /// Whether a member collects pre-votes before it stands for election.
    pub pre_vote: bool,
    /// The term and index that the log has to reach before this member stands for election; see [`lost_entries`](super::lost_entries).
    pub lost_entries: Option<(u64, u64)>,
    /// The trace that an [older cluster](super::older_cluster) has left in the directory.
    pub older_cluster: Option<Mark>,
    /// The id of a cluster that 0.1.0 has bootstrapped with this member's flags.
    pub sha256_cluster_id: Option<u64>,
    /// Whether the cluster's first election waits for all initial members.
    pub awaits_all_members: bool,
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether the leader compacts the history when the quota or the memory is getting full.
    pub compacts_for_space: bool,
    /// Maximum number of log entries that are kept for lagging members, although the state on disk already includes them.
    pub catchup_entries: u64,
    /// Options for opening the history when a snapshot replaces the state.
    pub history: HistoryOptions,
    /// The directory in which incoming snapshots are stored. `None` for an in-memory member.
    pub member_dir: Option<PathBuf>,
    /// Peer URLs of the other members in the configuration that this member started with.
    pub initial_peers: Vec<String>,
    /// Whether to reject membership changes that might cause the cluster to lose its quorum.
    pub strict_reconfig: bool,
    /// Maximum number of learners in the cluster.
    pub max_learners: usize,
    /// How often the leader compares the members' states and their compaction hashes, respectively. Zero disables the check.
    pub corrupt_check_time: Duration,
    pub compact_hash_check_time: Duration,
    /// How often all stored data is verified. Zero disables that.
    pub scrub_interval: Duration,
    pub users: UserOptions,
}

/// Whether the member is running.
#[derive(Clone, Debug)]
pub(crate) enum Health {
    Running,
    /// The member was shut down.
    Stopped,
    /// The member stopped itself because it could no longer uphold its guarantees.
    Failed(Error),
}

impl Health {
    /// Leaves the `Running` state. Only the first transition takes effect.
    fn end(health: &watch::Sender<Health>, end: Health) {
        health.send_if_modified(|health| {
            let running = matches!(health, Health::Running);
            if running {
                match &end {
                    Health::Failed(Error::Removed) => tracing::info!("this member was removed from the cluster, and stops"),
                    Health::Failed(err) => tracing::error!(error = %err, "the member has failed and stops"),
                    Health::Running | Health::Stopped => {}
                }
                *health = end;
            }
            running
        });
    }

    /// Marks the member as failed, so that it rejects further requests, and logs the cause.
    pub fn fail(health: &watch::Sender<Health>, err: Error) {
        Health::end(health, Health::Failed(err));
    }

    /// Runs a task that the member cannot do without, and marks the member as failed if it panics.
    pub async fn fail_on_panic(health: watch::Sender<Health>, task: impl Future<Output = ()>) {
        if AssertUnwindSafe(task).catch_unwind().await.is_err() {
            Health::fail(&health, Error::Failed("a task of the member has panicked".into()));
        }
    }
}

/// The state and helpers shared by a member's components.
pub(super) struct MemberContext {
    pub identity: Identity,
    pub options: MemberOptions,
    pub machine: Arc<StateMachine>,
    pub raft: Raft,
    pub wal: Arc<Wal>,
    /// The `member` directory; `None` for an in-memory member.
    pub dir: Option<Arc<HeldDir>>,
    pub network: Network,
    pub leadership: Arc<LeaderTracker>,
    pub runtime: Handle,
    pub health: watch::Sender<Health>,
    /// A receiver of `health` whose `has_changed` is true once the member has stopped or failed. Unlike reading `health`, that check takes
    /// no lock, so reader threads do not contend.
    ended: watch::Receiver<Health>,
    /// Whether this member's state is known to be corrupt, in which case it serves no clients.
    pub quarantined: AtomicBool,
    /// See [`set_shedding`](Self::set_shedding). `is_shedding` mirrors this channel, so that requests can check it without a lock.
    pub shedding: watch::Sender<bool>,
    is_shedding: AtomicBool,
    /// See [`check_has_data`](Self::check_has_data).
    has_data: AtomicBool,
    /// Counts the calls in flight, and refuses new ones while this member is about to be removed.
    pub(super) admission: Admission,
    pub controls: NodeControls,
    /// The highest index that [`commit_and_apply`](Self::commit_and_apply) has passed to Raft.
    reported_commit: AtomicU64,
    tasks: TaskTracker,
    pub stop: CancellationToken,
}

impl MemberContext {
    /// Must be called on the server's runtime.
    pub fn new(
        network: Network,
        options: MemberOptions,
        machine: Arc<StateMachine>,
        raft: Raft,
        wal: Arc<Wal>,
        health: watch::Sender<Health>,
    ) -> Arc<MemberContext> {
        let identity = network.transport.identity().clone();
        let leadership = LeaderTracker::new(identity.member_id, options.election_timeout, raft.clone(), machine.clone(), network.clone());
        let runtime = Handle::current();
        let quarantined = AtomicBool::new(false);
        let controls = NodeControls::default();
        controls.set_divergence(options.divergence.clone());
        if let Some(key) = options.password_key.clone() {
            controls.set_password_key(key, None);
        }
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();

        // A new receiver counts the current value as seen, but the storage may have failed already.
        let mut ended = health.subscribe();
        if !matches!(*ended.borrow(), Health::Running) {
            ended.mark_changed();
        }

        Arc::new(MemberContext {
            has_data: AtomicBool::new(!identity.joined && !options.awaits_all_members),
            identity,
            dir: options.member_dir.clone().map(HeldDir::open).map(Arc::new),
            options,
            machine,
            raft,
            wal,
            network,
            leadership,
            runtime,
            health,
            ended,
            quarantined,
            shedding: watch::Sender::new(false),
            is_shedding: AtomicBool::new(false),
            admission: Admission::default(),
            controls,
            reported_commit: AtomicU64::new(0),
            tasks,
            stop,
        })
    }

    /// The id of this member.
    pub fn id(&self) -> u64 {
        self.identity.member_id
    }

    /// Whether this member is the only voter of the latest membership in its log.
    pub fn votes_alone(&self) -> bool {
        is_only_voter(self.raft.metrics().borrow_watched().membership_config.membership(), self.id())
    }

    /// The other voters to which this member has no connection.
    pub fn unconnected_voters(&self) -> Vec<u64> {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let is_connected = |id: u64| id == self.id() || self.network.transport.get(id).is_some_and(|link| link.is_connected());
        stored.voter_ids().filter(|id| !is_connected(*id)).collect()
    }

    /// Names any member for an operator, as `name (id)`. For another member, the name that it has published takes precedence over its name
    /// in the membership.
    pub fn label(&self, id: u64) -> String {
        let stored = self.raft.metrics().borrow_watched().membership_config.clone();
        let listed = stored.membership().get_node(&id);
        let url = listed.and_then(|member| member.peer_urls.first()).map_or("", String::as_str);
        if id == self.id() {
            return member_label(id, &self.identity.name, url);
        }

        let members = lock(&self.machine.members);
        let name = members.attributes(id).map(|published| &published.name).or(listed.map(|member| &member.name));
        member_label(id, name.map_or("", String::as_str), url)
    }

    /// The current store. A snapshot may replace it, so call this once for a group of related reads.
    pub fn store(&self) -> Arc<Store> {
        self.machine.store()
    }

    pub fn counters(&self) -> &Counters {
        &self.machine.counters
    }

    /// This member's vote. Unlike Raft's metrics, it never lags behind the messages that this member has sent. `None` if it has not voted,
    /// or the stored vote cannot be decoded.
    pub fn vote(&self) -> Option<Vote> {
        log::vote(&self.wal).ok().flatten()
    }

    // ---- Background tasks

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let task = Health::fail_on_panic(self.health.clone(), task);
        // Check for shutdown first. If the task were polled once more, its requests would be rejected and it would log each rejection.
        let task = async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = task => {}
            }
        };
        self.tasks.spawn_on(environment::owned(task), &self.runtime);
    }

    /// Stops the background tasks and Raft, and rejects further requests.
    pub async fn stop(&self) {
        Health::end(&self.health, Health::Stopped);
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.network.transport.stop().await;
        if let Err(err) = Box::pin(self.raft.shutdown()).await {
            tracing::error!(error = %err, "failed to stop Raft");
        }
    }

    /// Stops the member because of a fatal error.
    pub fn fail(&self, err: Error) {
        Health::fail(&self.health, err);
    }

    /// Runs long work on the blocking pool. The work must not wait for a client, which would starve other users of the pool.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        environment::spawn_blocking(&self.runtime, work).await.map_err(Error::of_task)
    }

    /// Reads or writes a file of the `member` directory, on a thread that may block. Returns `None` for an in-memory member.
    ///
    /// # Errors
    /// `Failed` if the directory has been removed or replaced since startup; the errors of `work`.
    pub async fn with_dir<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> Result<T> + Send + 'static) -> Result<Option<T>> {
        let Some(dir) = self.dir.clone() else { return Ok(None) };
        self.blocking(move || work(dir.checked_path()?).map(Some)).await?
    }

    // ---- Checks

    /// Fails with `Error::Stopped` after a shutdown. If the member has failed, the error is `ApplyError::Stopped`, which leaves open
    /// whether a write was executed.
    pub fn check_running(&self) -> Result<()> {
        if matches!(self.ended.has_changed(), Ok(false)) {
            return Ok(());
        }
        match &*self.health.borrow() {
            Health::Running => Ok(()),
            Health::Stopped => Err(Error::Stopped),
            Health::Failed(_) => Err(ApplyError::Stopped.into()),
        }
    }

    pub fn is_quarantined(&self) -> bool {
        self.quarantined.load(Ordering::Relaxed)
    }

    /// The shortage of file descriptors or threads that affects this member now, if any.
    pub fn shortage(&self) -> Option<Shortage> {
        let cause = self.wal.shortage().or_else(|| self.counters().shortage().current())?;
        // The cause may also be a port that has reached its connection limit (`is_shortage` is false), which holds up no write. A real
        // shortage blocks writes if log entries wait for it to end, or if the history's background writer has fallen behind.
        let blocks_writes = cause.is_shortage() && (self.wal.is_starved() || self.store().history().is_behind());
        Some(Shortage { cause: cause.to_string(), blocks_writes })
    }

    /// Whether this member's state is corrupt (*quarantined*), or out of date because committed entries are not being applied (*paused*).
    /// The member must then not answer as the leader.
    pub fn is_state_unreliable(&self) -> bool {
        self.is_quarantined() || self.machine.is_paused()
    }

    /// Rejects reads if this member's state is corrupt, or if it is *halted*: unusable until it is replaced with that of a peer.
    pub fn check_not_quarantined(&self) -> Result<()> {
        if self.machine.is_halted() {
            return Err(Error::Unavailable(Outage::Behind));
        }
        if self.is_quarantined() { Err(ApplyError::Corrupt.into()) } else { Ok(()) }
    }

    /// Starts or stops *shedding*, by which a member that has fallen behind sends its clients to other members. Watches and keep-alive
    /// streams end, and writes, renewals and linearizable reads are rejected. Renewals are rejected for the sake of locks. A waiting client
    /// could otherwise keep its place in a lock's queue, while its lagging watch never tells it that its turn has come.
    pub fn set_shedding(&self, is_shedding: bool) {
        if self.is_shedding.swap(is_shedding, Ordering::Relaxed) == is_shedding {
            return;
        }

        if is_shedding {
            tracing::warn!("this member has fallen behind: it ends its clients' streams, and serves only serializable reads");
        } else {
            tracing::info!("this member serves its clients again");
        }

        // While shedding, the watch hub fails all watch streams, including new ones.
        self.machine.hub.set_error(self.check_not_shedding().err());
        self.shedding.send_replace(is_shedding);
    }

    pub fn check_not_shedding(&self) -> Result<()> {
        if self.is_shedding.load(Ordering::Relaxed) { Err(Error::Unavailable(Outage::Behind)) } else { Ok(()) }
    }

    /// Refuses a read of the local state on a member that has joined its cluster, and has never caught up. Such a member lacks even old
    /// keys. It has them once it has applied the entry in which it publishes itself, or has passed a read barrier. An initial member
    /// that waits for all others may lack the data too, until it has applied an entry of the first leader.
    pub fn check_has_data(&self) -> Result<()> {
        if !self.has_data.load(Ordering::Relaxed) {
            let has_caught_up = match self.identity.joined {
                true => lock(&self.machine.members).attributes(self.id()).is_some(),
                false => self.machine.applied_log_id().is_some_and(|id| id.index > 0),
            };
            if !self.leadership.is_sole_voter() && !has_caught_up {
                return Err(Error::Unavailable(Outage::Behind));
            }
            self.note_has_data();
        }
        Ok(())
    }

    pub fn note_has_data(&self) {
        // Every read gets here, and a store would make the threads contend.
        if !self.has_data.load(Ordering::Relaxed) {
            self.has_data.store(true, Ordering::Relaxed);
        }
    }

    /// Rejects writes if this member's node is read-only or its cluster has diverged (`controls`), if its state is corrupt or halted, or if
    /// CORRUPT alarms leave it unknown which members have the correct state.
    pub fn check_writable(&self) -> Result<()> {
        self.controls.check_writable()?;
        self.check_not_quarantined()?;
        if self.machine.is_all_corrupt() { Err(ApplyError::Corrupt.into()) } else { Ok(()) }
    }

    // ---- Time

    pub fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + 2 * self.options.election_timeout
    }

    /// How long a membership change or a leadership transfer waits for a new leader to hear from the members. The wait is capped, so that a
    /// refusal reaches etcdctl within its timeout of 5 s.
    pub fn settling_timeout(&self) -> Duration {
        self.options.election_timeout.min(REQUEST_TIMEOUT / 2)
    }

    /// The deadline of a request that arrives now.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout()
    }

    /// Waits for a future until `limit` elapses or the member stops.
    ///
    /// Does not poll its timer once the member has stopped, because the runtime may be gone by then.
    ///
    /// # Errors
    /// `Timeout` and `Stopped`.
    pub async fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Result<T> {
        let timer = || {
            // Create the timer on the server's runtime, except on a thread that serves connections. Such a thread has its own runtime,
            // whose timers avoid contention on one lock.
            let _entered = environment::connection_runtime().is_none().then(|| self.runtime.enter());
            tokio::time::sleep(limit)
        };

        // Boxed to keep the enclosing futures small, which makes allocating them faster.
        let given_up = Box::pin(async {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => Error::Stopped,
                () = timer() => Error::Timeout,
            }
        });

        tokio::select! {
            biased;
            value = future => Ok(value),
            err = given_up => Err(err),
        }
    }

    /// As [`within`](Self::within), with a deadline.
    pub async fn by<T>(&self, deadline: Instant, future: impl Future<Output = T>) -> Result<T> {
        self.within(deadline.saturating_duration_since(Instant::now()), future).await
    }

    /// Sleeps for `pause`, or fails if the member stops first.
    pub async fn pause(&self, pause: Duration) -> Result<()> {
        match self.within(pause, std::future::pending()).await {
            Err(Error::Timeout) => Ok(()),
            stopped => stopped,
        }
    }

    /// Sleeps until the next multiple of `period` since startup, so that periodic tasks share one wake-up of the thread.
    pub async fn next_tick(&self, period: Duration) {
        let now = Instant::now();
        tokio::time::sleep_until(now + until_multiple(now - self.network.transport.epoch(), period)).await;
    }

    /// Sleeps for the next delay, or until the leader changes. All requests wait here during an election; without backoff their retries
    /// would slow it down.
    pub async fn back_off(&self, backoff: &mut Backoff) -> Result<()> {
        let waited = self.within(backoff.next_delay(), self.leadership.changed()).await;
        if let Err(Error::Stopped) = waited { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Waits until this member has applied an entry that the leader has reported as committed. The commit is also passed to Raft, because
    /// the leader's regular commit notice may be delayed.
    pub async fn commit_and_apply(&self, committed: LogId, deadline: Instant) -> Result<()> {
        let commit = async {
            // The commit is passed to Raft as an AppendEntries request without entries, as if the leader had sent it. That is safe if the
            // current leader wrote the entry, because Raft commits only as far as the local log is known to match that leader's log. Unlike
            // the argument `committed`, `vote.committed` means that the vote's candidate has been elected.
            let is_from_leader =
                |vote: &Vote| vote.committed && vote.leader_id.term == *committed.leader_id && vote.leader_id.voted_for != self.id();
            // Skip it if the local log is far behind, or if another caller has already passed on this index.
            if let Some(vote) = self.vote()
                && is_from_leader(&vote)
                && committed.index < self.wal.log_state().next() + REPORTED_AHEAD_MAX
                && self.reported_commit.fetch_max(committed.index, Ordering::Relaxed) < committed.index
            {
                let notice = AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: Some(committed) };
                let _ = Box::pin(self.raft.append_entries(notice)).await;
            }

            // Never complete, so that only `applied_upto` ends the `select!` below.
            std::future::pending().await
        };

        tokio::select! {
            biased;
            applied = self.applied_upto(committed.index, deadline) => applied,
            never = commit => never,
        }
    }

    /// Waits until this member has applied the log up to an index.
    pub async fn applied_upto(&self, index: u64, deadline: Instant) -> Result<()> {
        let applied = || self.machine.applied_log_id().is_some_and(|id| id.index >= index);
        if applied() {
            return Ok(());
        }

        let mut metrics = self.raft.metrics();
        let reached = async {
            while !applied() {
                metrics.changed().await.map_err(|_| Error::Stopped)?;
            }
            Ok(())
        };

        self.by(deadline, reached).await?
    }
}
