//! What the parts of a node share: which member this is, its log and state, who leads, whether it runs, and its background tasks.
//!
//! ```text
//! ctx.spawn(task)                    ends when the member stops
//! ctx.within(limit, reply).await?    the reply; or `Timeout`, or `Stopped`
//! ```
//!
//! # Invariants
//! - Tasks and timers belong to the server's own runtimes: a caller may be on any executor, or on none.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::leadership::LeaderTracker;
use super::users::UserOptions;
use crate::config::AutoCompaction;
use crate::environment;
use crate::error::{ApplyError, Error, Result};
use crate::metrics::Counters;
use crate::mvcc::Store;
use crate::raft::Raft;
use crate::raft::machine::StateMachine;
use crate::raft::network::Network;
use crate::storage::dir::Identity;
use crate::storage::history::HistoryOptions;
use crate::storage::wal::Wal;

/// How long a request waits before it tries the leader again: at first, and at most.
pub(super) const LEADER_RETRY: Duration = Duration::from_millis(10);
const LEADER_RETRY_MAX: Duration = Duration::from_millis(160);

/// How long a request may wait beside two election timeouts, as in etcd.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Log left in the current segment below which nothing is appended while the disk is full: room for Raft's own entries.
const LOG_RESERVE_BYTES: u64 = 256 << 10;

/// The part of the configuration that concerns the node.
#[derive(Clone, Debug)]
pub(crate) struct NodeOptions {
    /// Bytes in use beyond which puts are refused; none is no quota.
    pub quota_bytes: Option<u64>,
    pub max_request_bytes: usize,
    pub max_txn_ops: usize,
    pub heartbeat: Duration,
    pub election_timeout: Duration,
    /// Whether a member collects pre-votes before it stands for election.
    pub pre_vote: bool,
    /// The term and index that the log has to reach before this member votes; see [`lost_entries`](super::lost_entries).
    pub lost_entries: Option<(u64, u64)>,
    pub auto_compaction: Option<AutoCompaction>,
    /// Log entries that are kept, at most, below the durable state, for members that lag.
    pub catchup_entries: u64,
    /// How the history is opened when a snapshot replaces the state.
    pub history: HistoryOptions,
    /// Where snapshots are stored while they are received.
    pub member_dir: PathBuf,
    /// Peer URLs of the other members in the configuration that this member started with.
    pub initial_peers: Vec<String>,
    /// Refuse membership changes that might cost the quorum.
    pub strict_reconfig: bool,
    /// Learners that the cluster may have.
    pub max_learners: usize,
    /// How often the leader compares the members' states, and the hashes that their compactions have found; zero: never.
    pub corrupt_check_time: Duration,
    pub compact_hash_check_time: Duration,
    pub users: UserOptions,
}

/// Whether the member can do its work.
#[derive(Clone, Debug)]
pub(crate) enum Health {
    Running,
    /// It was stopped.
    Stopped,
    /// It has stopped by itself because it could not keep its promises.
    Failed(Error),
}

impl Health {
    /// Changes from `Running` to another state; the first change stands.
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

    /// The member takes no further requests, and reports why.
    pub fn fail(health: &watch::Sender<Health>, err: Error) {
        Health::end(health, Health::Failed(err));
    }
}

/// See the module's head.
pub(super) struct MemberContext {
    pub identity: Identity,
    pub options: NodeOptions,
    pub machine: Arc<StateMachine>,
    pub raft: Raft,
    pub wal: Arc<Wal>,
    pub network: Network,
    pub leadership: Arc<LeaderTracker>,
    pub runtime: Handle,
    pub health: watch::Sender<Health>,
    /// Has changed once the member has stopped or failed. To ask it takes no lock, which all threads that read would share.
    ended: watch::Receiver<Health>,
    /// Whether this member's state is known to be wrong: it serves no client.
    pub quarantined: AtomicBool,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl MemberContext {
    /// Call it on the server's runtime.
    pub fn new(
        network: Network,
        options: NodeOptions,
        machine: Arc<StateMachine>,
        raft: Raft,
        wal: Arc<Wal>,
        health: watch::Sender<Health>,
    ) -> Arc<MemberContext> {
        let identity = network.transport.identity().clone();
        let leadership = LeaderTracker::new(identity.member_id, options.election_timeout, raft.clone(), machine.clone(), network.clone());
        let (runtime, quarantined) = (Handle::current(), AtomicBool::new(false));
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        let mut ended = health.subscribe();
        if !matches!(*ended.borrow(), Health::Running) {
            ended.mark_changed();
        }
        Arc::new(MemberContext {
            identity,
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
            tasks,
            stop,
        })
    }

    /// The id of this member.
    pub fn id(&self) -> u64 {
        self.identity.member_id
    }

    /// The store as it is now. A snapshot may replace it: take it once for several reads that belong together.
    pub fn store(&self) -> Arc<Store> {
        self.machine.store()
    }

    pub fn counters(&self) -> &Counters {
        &self.machine.counters
    }

    // ---- Background tasks

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        // The stop comes first: a task that was polled once more would find its requests refused, and log each of them as a failure.
        let task = async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = task => {}
            }
        };
        self.tasks.spawn_on(environment::owned(task), &self.runtime);
    }

    /// Ends the background tasks and Raft, and refuses further requests.
    pub async fn stop(&self) {
        Health::end(&self.health, Health::Stopped);
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.network.transport.stop().await;
        if let Err(err) = self.raft.shutdown().await {
            tracing::error!(error = %err, "stopping Raft");
        }
    }

    /// The member stops by itself.
    pub fn fail(&self, err: Error) {
        Health::fail(&self.health, err);
    }

    /// Runs long work on the threads kept for it. It must not wait for a client, which would keep others from these threads.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let done = environment::spawn_blocking(&self.runtime, work).await;
        done.map_err(|err| if err.is_cancelled() { Error::Stopped } else { Error::Failed(format!("a blocking task ended early: {err}")) })
    }

    // ---- Checks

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

    /// Refuses reads from a wrong state.
    pub fn check_not_quarantined(&self) -> Result<()> {
        if self.is_quarantined() { Err(ApplyError::Corrupt.into()) } else { Ok(()) }
    }

    /// Refuses writes while it is unknown which members' state is right, or this member's is known to be wrong.
    pub fn check_not_corrupt(&self) -> Result<()> {
        self.check_not_quarantined()?;
        if self.machine.is_all_corrupt() { Err(ApplyError::Corrupt.into()) } else { Ok(()) }
    }

    /// Whether the log takes so many bytes, also on a full disk: an append that finds no room would stop the member.
    pub fn has_log_room(&self, bytes: usize) -> bool {
        !self.wal.space_low() || self.wal.room_bytes() >= LOG_RESERVE_BYTES + 2 * bytes as u64
    }

    // ---- Time

    pub fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT + 2 * self.options.election_timeout
    }

    /// When a request that arrives now has to be answered.
    pub fn deadline(&self) -> Instant {
        Instant::now() + self.request_timeout()
    }

    /// Waits for a future while the limit allows and the member runs.
    ///
    /// After the member's stop no timer is made any more, for the runtime may be gone by then.
    ///
    /// # Errors
    /// `Timeout` and `Stopped`.
    pub async fn within<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Result<T> {
        let timer = || {
            // Threads that serve connections have timers of their own, and need not share one lock for them.
            let _entered = environment::connection_runtime().is_none().then(|| self.runtime.enter());
            tokio::time::sleep(limit)
        };
        // In a box: futures that hold it stay small enough for the allocator's quick lists, and a future that is moved takes its room twice.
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

    /// Sleeps, while the member runs.
    pub async fn pause(&self, pause: Duration) -> Result<()> {
        match self.within(pause, std::future::pending()).await {
            Err(Error::Timeout) => Ok(()),
            stopped => stopped,
        }
    }

    /// Sleeps until the next multiple of `period` since the start, so that periodic tasks wake the thread together and not one after the other.
    pub async fn next_tick(&self, period: Duration) {
        let now = Instant::now();
        tokio::time::sleep_until(now + until_multiple(now - self.network.transport.epoch(), period)).await;
    }

    /// Waits before the leader is tried again: `pause`, and longer each time, but not after the leader has changed. During an election all requests
    /// wait here; without growing pauses they would slow down the members that elect.
    pub async fn backoff(&self, pause: &mut Duration) -> Result<()> {
        let waited = self.within(*pause, self.leadership.changed()).await;
        *pause = LEADER_RETRY_MAX.min(2 * *pause);
        if let Err(Error::Stopped) = waited { Err(Error::Stopped) } else { Ok(()) }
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

/// The time from `elapsed` to the next greater multiple of `period`.
fn until_multiple(elapsed: Duration, period: Duration) -> Duration {
    let past = elapsed.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    period.saturating_sub(Duration::from_nanos(u64::try_from(past).unwrap_or(u64::MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_of_different_periods_fall_together() {
        let next =
            |elapsed, period| elapsed + until_multiple(Duration::from_millis(elapsed), Duration::from_millis(period)).as_millis() as u64;
        assert_eq!([next(901, 100), next(630, 500), next(0, 1000)], [1000; 3]);
        // Not the tick that has just come, nor those that were missed.
        assert_eq!([next(1000, 100), next(1750, 100)], [1100, 1800]);
    }
}
