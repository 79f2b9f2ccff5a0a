//! The runtime environment: randomness, tasks, and threads for blocking work, provided either by the system or by a simulation.
//!
//! By default these functions forward to `rand` and tokio at no cost. With the feature `simulation`, on a thread that has called
//! [`enter`](simulated::enter), a seed determines everything: random numbers come from a generator with that seed, blocking work runs as an
//! ordinary task, and every task belongs to the simulated [`Process`](simulated::Process) of the member that spawned it. A process can be
//! paused or killed between any two steps of its tasks, as by SIGSTOP or a power cut.
//!
//! ```text
//! process.enter(start a member) -> its tasks, their tasks, ...     process.pause(): none of them is polled, but time advances
//! ```
//!
//! In both modes, [`connection_runtime`] returns the runtime of the connection thread that a request runs on, if any.
//!
//! # Caveats
//! - A simulated task only stops at an `await`. A real thread can stop anywhere, but here nothing else runs between two awaits.

use std::cell::RefCell;

use tokio::runtime::Handle;

#[cfg(feature = "simulation")]
pub(crate) use simulated::*;
#[cfg(not(feature = "simulation"))]
pub(crate) use system::*;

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
    /// An added voter never counts towards the quorum before it has caught up.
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
    /// A bootstrap does not wait for the nodes at all records of a name.
    SilentRecordsIgnored,
    /// Missing servers are not promoted.
    NoRefill,
    /// A node reports redundancy, whatever the state of the servers.
    BlindHealth,
    /// A sole server that was rolled back serves, although its cluster has grown.
    OutdatedDataServed,
    /// With `initial-cluster-state=auto`, a member that does not answer counts as empty.
    SilentMembersIgnored,
    /// With `initial-cluster-state=auto`, a member whose bootstrap was interrupted does not start over.
    StrandedMembersStay,
}

/// A limit in bytes. A simulation divides it by the same factor as the log's segments, so that its small loads reach the limit.
pub(crate) fn scaled(bytes: u64) -> u64 {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return bytes / 512;
    }
    bytes
}

thread_local! {
    static CONNECTION_RUNTIME: RefCell<Option<Handle>> = const { RefCell::new(None) };
}

/// Marks this thread as an additional connection thread with the given runtime, which outlives every request on the thread.
pub(crate) fn set_connection_runtime(runtime: Option<Handle>) {
    CONNECTION_RUNTIME.set(runtime);
}

/// The runtime set by [`set_connection_runtime`] on this thread. Safe to call from a host's thread-local destructor, after this module's
/// thread-local is destroyed.
pub(crate) fn connection_runtime() -> Option<Handle> {
    CONNECTION_RUNTIME.try_with(|runtime| runtime.borrow().clone()).ok().flatten()
}

#[cfg(not(feature = "simulation"))]
mod system {
    use std::future::Future;

    use tokio::runtime::Handle;
    use tokio::task::JoinHandle;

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

    /// Whether the simulation injects this bug.
    pub(crate) const fn has_fault(_: super::Fault) -> bool {
        false
    }

    /// Assigns a task to the simulated process that spawns it.
    pub(crate) fn owned<F: Future>(task: F) -> F {
        task
    }

    /// Runs blocking work on tokio's blocking pool.
    pub(crate) fn spawn_blocking<T: Send + 'static>(runtime: &Handle, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        runtime.spawn_blocking(work)
    }
}

#[cfg(feature = "simulation")]
mod simulated {
    use std::cell::{Cell, RefCell};
    use std::convert::Infallible;
    use std::future::Future;
    use std::pin::Pin;
    use std::sync::{Arc, Mutex};
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use openraft::{AsyncRuntime, OptionalSend};
    use openraft_rt_tokio::TokioRuntime;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use tokio::runtime::Handle;
    use tokio::sync::watch;
    use tokio::task::JoinHandle;

    use crate::util::sync::lock;

    thread_local! {
        static RNG: RefCell<Option<StdRng>> = const { RefCell::new(None) };
        static FAULT: Cell<Option<super::Fault>> = const { Cell::new(None) };
        static PROCESS: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
    }

    /// Simulates the environment on this thread, from a seed, until the guard is dropped.
    pub(crate) fn enter(seed: u64, fault: Option<super::Fault>) -> Entered {
        RNG.set(Some(StdRng::seed_from_u64(seed)));
        FAULT.set(fault);
        Entered
    }

    /// The guard returned by [`enter`].
    pub(crate) struct Entered;

    impl Drop for Entered {
        fn drop(&mut self) {
            RNG.set(None);
            FAULT.set(None);
        }
    }

    /// Whether this thread runs a simulation.
    pub(crate) fn is_simulated() -> bool {
        RNG.with_borrow(Option::is_some)
    }

    /// Whether the simulation injects this bug.
    pub(crate) fn has_fault(fault: super::Fault) -> bool {
        FAULT.get() == Some(fault)
    }

    /// Seconds since the Unix epoch; in a simulation, an arbitrary value determined by the seed.
    pub(crate) fn unix_seconds() -> u64 {
        if is_simulated() {
            return random() >> 32;
        }
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_secs()
    }

    /// An unpredictable random number; in a simulation, the seeded generator's next value.
    pub(crate) fn random() -> u64 {
        RNG.with_borrow_mut(|rng| rng.as_mut().map(Rng::next_u64)).unwrap_or_else(rand::random)
    }

    /// Assigns a task to the simulated process that spawns it.
    pub(crate) fn owned<F: Future>(task: F) -> Owned<F> {
        Owned { process: PROCESS.with_borrow(Clone::clone), task: Box::pin(task) }
    }

    /// Runs blocking work: as a task in a simulation, otherwise on tokio's blocking pool.
    pub(crate) fn spawn_blocking<T: Send + 'static>(runtime: &Handle, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        if is_simulated() { runtime.spawn(owned(async move { work() })) } else { runtime.spawn_blocking(work) }
    }

    /// The number of the process that this task belongs to, or 0 outside a process.
    pub(crate) fn process() -> u64 {
        PROCESS.with_borrow(|process| process.as_ref().map_or(0, |process| process.number))
    }

    /// Waits while this process's state disk is stalled.
    pub(crate) async fn state_disk() {
        if let Some(process) = PROCESS.with_borrow(Clone::clone) {
            let _ = process.is_state_disk_stalled.subscribe().wait_for(|is_stalled| !is_stalled).await;
        }
    }

    /// A simulated process: one run of a member, with all its tasks.
    pub(crate) struct Process {
        number: u64,
        scheduling: Mutex<Scheduling>,
        is_state_disk_stalled: watch::Sender<bool>,
    }

    enum Scheduling {
        Running,
        /// Holds the wakers of tasks woken during the pause, at most one per task.
        Paused(Vec<Waker>),
        Killed,
    }

    impl Process {
        pub fn new(number: u64) -> Arc<Process> {
            Arc::new(Process { number, scheduling: Mutex::new(Scheduling::Running), is_state_disk_stalled: watch::Sender::new(false) })
        }

        /// Blocks or unblocks [`state_disk`].
        pub fn stall_state_disk(&self, is_stalled: bool) {
            self.is_state_disk_stalled.send_replace(is_stalled);
        }

        /// Makes a task, and every task that it spawns, part of this process.
        pub fn enter<F: Future>(self: &Arc<Self>, task: F) -> Owned<F> {
            Owned { process: Some(self.clone()), task: Box::pin(task) }
        }

        /// Stops polling the process's tasks until [`resume`](Self::resume).
        pub fn pause(&self) {
            let mut scheduling = lock(&self.scheduling);
            if let Scheduling::Running = *scheduling {
                *scheduling = Scheduling::Paused(Vec::new());
            }
        }

        pub fn resume(&self) {
            let mut scheduling = lock(&self.scheduling);
            if let Scheduling::Paused(woken) = &mut *scheduling {
                std::mem::take(woken).into_iter().for_each(Waker::wake);
                *scheduling = Scheduling::Running;
            }
        }

        /// Stops polling the process's tasks permanently.
        pub fn kill(&self) {
            *lock(&self.scheduling) = Scheduling::Killed;
        }

        fn may_run(&self, waker: &Waker) -> bool {
            match &mut *lock(&self.scheduling) {
                Scheduling::Running => true,
                Scheduling::Paused(woken) => {
                    if !woken.iter().any(|other| other.will_wake(waker)) {
                        woken.push(waker.clone());
                    }
                    false
                }
                Scheduling::Killed => false,
            }
        }
    }

    /// A task of a simulated process.
    pub(crate) struct Owned<F> {
        process: Option<Arc<Process>>,
        task: Pin<Box<F>>,
    }

    impl<F: Future> Future for Owned<F> {
        type Output = F::Output;

        fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
            let Some(process) = self.process.clone() else { return self.task.as_mut().poll(cx) };
            if !process.may_run(cx.waker()) {
                return Poll::Pending;
            }
            let before = PROCESS.replace(Some(process));
            let polled = self.task.as_mut().poll(cx);
            PROCESS.set(before);
            polled
        }
    }

    /// openraft's async runtime: tokio, with this module's random numbers and tasks.
    #[derive(Debug)]
    pub(crate) struct Runtime(TokioRuntime);

    /// openraft's source of random numbers.
    pub(crate) struct Random;

    impl rand::TryRng for Random {
        type Error = Infallible;

        fn try_next_u32(&mut self) -> Result<u32, Infallible> {
            Ok(random() as u32)
        }

        fn try_next_u64(&mut self) -> Result<u64, Infallible> {
            Ok(random())
        }

        fn try_fill_bytes(&mut self, to: &mut [u8]) -> Result<(), Infallible> {
            for part in to.chunks_mut(8) {
                part.copy_from_slice(&random().to_le_bytes()[..part.len()]);
            }
            Ok(())
        }
    }

    impl AsyncRuntime for Runtime {
        type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
        type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
        type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
        type Instant = <TokioRuntime as AsyncRuntime>::Instant;
        type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
        type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
        type ThreadLocalRng = Random;
        type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
        type Watch = <TokioRuntime as AsyncRuntime>::Watch;
        type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
        type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

        fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
        where
            T: Future + OptionalSend + 'static,
            T::Output: OptionalSend + 'static,
        {
            TokioRuntime::spawn(owned(future))
        }

        fn sleep(duration: Duration) -> Self::Sleep {
            TokioRuntime::sleep(duration)
        }

        fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
            TokioRuntime::sleep_until(deadline)
        }

        fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
            TokioRuntime::timeout(duration, future)
        }

        fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
            TokioRuntime::timeout_at(deadline, future)
        }

        fn is_panic(join_error: &Self::JoinError) -> bool {
            TokioRuntime::is_panic(join_error)
        }

        fn thread_rng() -> Random {
            Random
        }

        fn new(threads: usize) -> Self {
            Runtime(TokioRuntime::new(threads))
        }

        fn block_on<F, T>(&mut self, future: F) -> T
        where
            F: Future<Output = T>,
        {
            self.0.block_on(future)
        }
    }
}
