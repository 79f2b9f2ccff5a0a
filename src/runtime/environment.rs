//! The runtime environment: randomness, the wall clock, tasks, and threads for blocking work, provided by the system or by a simulation.
//!
//! By default these functions forward to `rand` and tokio, and the hooks for simulations do nothing. With the feature `simulation`, a
//! thread can call [`enter`](simulated::enter). On that thread, a seed then determines everything:
//! - Random numbers come from a generator with that seed.
//! - Blocking work runs as an ordinary task.
//! - Every task belongs to the simulated [`Process`](simulated::Process) of the member that spawned it.
//!
//! A process can be paused or killed between any two steps of its tasks, as by SIGSTOP or a power cut.
//!
//! ```text
//! process.enter(start a member) -> its tasks, their tasks, ...     process.pause(): none of them is polled, but time advances
//! ```
//!
//! A simulation can also inject a bug ([`Fault`]), count events for its report, and [scale limits down](scaled).
//!
//! With or without a simulation, a member may have *connection threads*, which serve connections in addition to the member's own thread. On
//! such a thread, [`connection_runtime`] returns the thread's runtime, which requests use for their timers and replies.
//!
//! # Caveats
//! - A simulated task only stops at an `await`. A real thread can stop anywhere, but here nothing else runs between two awaits.

use std::cell::RefCell;

use tokio::runtime::Handle;

use super::tasks::TaskHandle;
use crate::error::{Error, Result};

#[cfg(feature = "simulation")]
pub use simulated::StoreFault;
#[cfg(feature = "simulation")]
pub(crate) use simulated::*;
#[cfg(not(feature = "simulation"))]
pub(crate) use system::*;

#[cfg(feature = "simulation")]
mod simulated;

/// A bug that a simulation can inject, to prove that its checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(dead_code, reason = "some are used by simulations only")]
pub enum Fault {
    /// A new leader confirms reads before it knows the commit index.
    EarlyReads,
    /// The log reports entries as durable before they are on disk.
    EarlyAcknowledgement,
    /// Linearizable reads skip the read index.
    UnconfirmedReads,
    /// A leader renews leases without confirming its leadership.
    UnsureRenewals,
    /// A leader that has lost contact with a quorum does not step down.
    NoCheckQuorum,
    /// A leader whose disk is full does not step down.
    NoHandoverOnFullDisk,
    /// Replies to heartbeats are dropped after a heartbeat interval, and replies to votes after a fraction of an election timeout.
    LateRepliesDropped,
    /// A new voter is never added before it has caught up, even where that would be safe.
    HiddenVoters,
    /// A member that has fallen behind keeps its clients.
    NoShedding,
    /// Members do not report that their requests fail.
    OutcomesIgnored,
    /// The space of deleted values is never reclaimed.
    WasteIsKept,
    /// The log is kept for a lagging follower, however large it grows.
    UnboundedLog,
    /// Nodes and members accept a second process with the id of a running one.
    CopiesAccepted,
    /// A bootstrap ignores the nodes that do not answer, instead of waiting for the node behind each DNS record of a name.
    SilentRecordsIgnored,
    /// No client node is promoted when the cluster has too few servers.
    NoRefill,
    /// A node reports redundancy, whatever the state of the servers.
    BlindHealth,
    /// A server whose disk is an old image, from when it was the only server, serves although its cluster has grown since.
    OutdatedDataServed,
    /// With `initial-cluster-state=auto`, a member that does not answer counts as empty.
    SilentMembersIgnored,
    /// With `initial-cluster-state=auto`, a member whose bootstrap was interrupted does not start over.
    StrandedMembersStay,
    /// A compaction removes records that a running hash has yet to read, and one comparison is enough to accuse a member.
    UnpinnedHashes,
}

/// Returns a limit in bytes unchanged, except in a simulation. There the limit is scaled down, like the size of the Raft log's segments, so
/// that small loads reach it.
pub(crate) fn scaled(bytes: u64) -> u64 {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return bytes / 512;
    }
    bytes
}

/// Runs work that may block its thread.
pub(crate) fn spawn_blocking<T: Send + 'static>(runtime: &Handle, work: impl FnOnce() -> T + Send + 'static) -> TaskHandle<T> {
    TaskHandle::of_work(work, |work| spawn_work(runtime, work))
}

/// As [`spawn_blocking`], on the current runtime.
pub(crate) fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> TaskHandle<T> {
    spawn_blocking(&Handle::current(), work)
}

/// As [`blocking`], for work that can fail.
pub(crate) async fn try_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    blocking(work).await.map_err(Error::of_task)?
}

/// Two [`random`] numbers as one.
pub(crate) fn random_u128() -> u128 {
    u128::from(random()) << 64 | u128::from(random())
}

thread_local! {
    static CONNECTION_RUNTIME: RefCell<Option<Handle>> = const { RefCell::new(None) };
}

/// Marks this thread as an additional connection thread with the given runtime, which must outlive every request on the thread. `None`
/// removes the mark.
pub(crate) fn set_connection_runtime(runtime: Option<Handle>) {
    CONNECTION_RUNTIME.set(runtime);
}

/// The runtime set by [`set_connection_runtime`] on this thread. Returns `None` instead of panicking if this module's thread-local is
/// already destroyed, as it may be in a host's thread-local destructor.
pub(crate) fn connection_runtime() -> Option<Handle> {
    CONNECTION_RUNTIME.try_with(|runtime| runtime.borrow().clone()).ok().flatten()
}

#[cfg(not(feature = "simulation"))]
mod system {
    use std::future::Future;

    use tokio::runtime::Handle;
    use tokio::task::JoinHandle;

    use crate::runtime::tasks::{BoxedOutput, BoxedWork};

    /// openraft's async runtime.
    pub(crate) type Runtime = openraft_rt_tokio::TokioRuntime;

    /// An unpredictable random number.
    pub(crate) fn random() -> u64 {
        rand::random()
    }

    /// Seconds since the Unix epoch.
    pub(crate) fn unix_seconds() -> u64 {
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_secs()
    }

    /// The wall clock.
    pub(crate) fn now() -> std::time::SystemTime {
        std::time::SystemTime::now()
    }

    /// Whether this thread runs a simulation.
    pub(crate) const fn is_simulated() -> bool {
        false
    }

    /// Counts an event for the report of a simulation.
    pub(crate) fn count(_event: &'static str) {}

    /// Lets a simulation delay or fail a request to the backup store.
    #[allow(clippy::unnecessary_wraps, reason = "it fails in a simulation")]
    pub(crate) fn reach_store() -> std::io::Result<()> {
        Ok(())
    }

    /// Whether the simulation injects this bug.
    pub(crate) const fn has_planted_bug(_: super::Fault) -> bool {
        false
    }

    /// Assigns a task to the simulated process that spawns it.
    pub(crate) fn owned<F: Future>(task: F) -> F {
        task
    }

    /// Runs blocking work on tokio's blocking pool.
    pub(super) fn spawn_work(runtime: &Handle, work: BoxedWork) -> JoinHandle<BoxedOutput> {
        crate::runtime::threads::spawn_blocking(runtime, work)
    }
}
