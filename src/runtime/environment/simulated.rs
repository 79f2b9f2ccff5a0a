//! The [environment](super) in builds with the feature `simulation`: randomness, a wall clock and tasks that a seed determines.
//!
//! A simulation calls [`enter`] on its thread, which stores a seeded generator and the start time in thread-locals. It then runs each
//! member in a [`Process`]. Each task of the member is wrapped in an [`Owned`], which polls the task only while its process is neither
//! paused nor killed. [`Runtime`] makes openraft use the same generator and the same wrapper.
//!
//! On a thread that runs no simulation, the functions use the system's randomness, clock and threads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use self::backup_store::StoreFault;
pub(crate) use self::backup_store::reach_store;
use crate::runtime::tasks::{BoxedOutput, BoxedWork};
use crate::util::sync::lock;

mod backup_store;

/// The wall clock at the start of a simulation: the beginning of 2026.
const START_TIME: Duration = Duration::from_secs(1_767_225_600);

thread_local! {
    /// The instant at which the simulation began.
    static STARTED: Cell<Option<Instant>> = const { Cell::new(None) };
    static COUNTS: RefCell<Arc<Mutex<BTreeMap<&'static str, u64>>>> = RefCell::default();
    static RNG: RefCell<Option<StdRng>> = const { RefCell::new(None) };
    /// The bug that the simulation injects, if any.
    static FAULT: Cell<Option<super::Fault>> = const { Cell::new(None) };
    /// The process whose task or blocking work is running on this thread.
    static PROCESS: RefCell<Option<Arc<Process>>> = const { RefCell::new(None) };
}

/// Simulates the environment on this thread, from a seed, until the guard is dropped. `fault` is a bug to inject; see [`has_planted_bug`].
/// Call this on the simulation's runtime.
pub(crate) fn enter(seed: u64, fault: Option<super::Fault>) -> Entered {
    RNG.set(Some(StdRng::seed_from_u64(seed)));
    FAULT.set(fault);
    STARTED.set(Some(Instant::now()));
    COUNTS.take();
    Entered
}

/// The guard returned by [`enter`].
pub(crate) struct Entered;

impl Drop for Entered {
    fn drop(&mut self) {
        RNG.set(None);
        FAULT.set(None);
        STARTED.set(None);
    }
}

/// Wraps work so that another thread runs it as part of this simulation and of the current simulated [`Process`].
fn for_other_thread<T>(work: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
    let runtime = Handle::current();
    let seed = random();
    let fault = FAULT.get();
    let started = STARTED.get();
    let counts = COUNTS.with_borrow(Clone::clone);
    let process = PROCESS.with_borrow(Clone::clone);
    move || {
        let _runtime = runtime.enter();
        let _entered = enter(seed, fault);
        STARTED.set(started);
        COUNTS.set(counts);
        PROCESS.set(process);
        work()
    }
}

/// The wall clock; in a simulation, one that follows the simulated time.
pub(crate) fn now() -> SystemTime {
    STARTED.get().map_or_else(SystemTime::now, |started| SystemTime::UNIX_EPOCH + START_TIME + started.elapsed())
}

/// Counts an event for the report of a simulation.
pub(crate) fn count(event: &'static str) {
    if is_simulated() {
        COUNTS.with_borrow(|counts| *lock(counts).entry(event).or_default() += 1);
    }
}

/// How often each event was [counted](count) in this simulation.
pub(crate) fn counts() -> BTreeMap<&'static str, u64> {
    COUNTS.with_borrow(|counts| lock(counts).clone())
}

/// Subscribes to the faults of the backup store that affect the current simulated [`Process`]; `None` outside such a process.
fn store_faults() -> Option<watch::Receiver<StoreFault>> {
    PROCESS.with_borrow(|process| Some(process.as_ref()?.store_faults.clone()))
}

/// Whether this thread runs a simulation.
pub(crate) fn is_simulated() -> bool {
    RNG.with_borrow(Option::is_some)
}

/// Whether the simulation injects this bug.
pub(crate) fn has_planted_bug(fault: super::Fault) -> bool {
    FAULT.get() == Some(fault)
}

/// Seconds since the Unix epoch, for deriving member ids. In a simulation it is a seeded random value, unrelated to [`now`].
pub(crate) fn unix_seconds() -> u64 {
    if is_simulated() {
        return random() >> 32;
    }
    SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_secs()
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
pub(super) fn spawn_work(runtime: &Handle, work: BoxedWork) -> JoinHandle<BoxedOutput> {
    if !is_simulated() {
        return crate::runtime::threads::spawn_blocking(runtime, work);
    }

    let work_ms = PROCESS.with_borrow(|process| process.as_ref().map_or(0, |process| process.work_ms.load(Ordering::Relaxed)));
    runtime.spawn(owned(async move {
        if work_ms > 0 {
            tokio::time::sleep(Duration::from_millis(random() % (work_ms + 1))).await;
        }
        // Runs the work, and makes it wait in simulated time while the backup store is slow or hangs.
        backup_store::run(work).await
    }))
}

/// Delays each of this process's calls of `spawn_work` by a random time of up to `work_ms` milliseconds. The default is no delay.
pub(crate) fn delay_work(work_ms: u64) {
    if let Some(process) = PROCESS.with_borrow(Clone::clone) {
        process.work_ms.store(work_ms, Ordering::Relaxed);
    }
}

/// The number of the process that this task belongs to, or 0 outside a process.
pub(crate) fn process() -> u64 {
    PROCESS.with_borrow(|process| process.as_ref().map_or(0, |process| process.number))
}

/// Waits while the simulation stalls the disk that holds this process's applied state.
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
    store_faults: watch::Receiver<StoreFault>,
    /// See [`delay_work`].
    work_ms: AtomicU64,
}

enum Scheduling {
    Running,
    /// Holds the wakers of tasks woken during the pause, at most one per task.
    Paused(Vec<Waker>),
    Killed,
}

impl Process {
    pub fn new(number: u64, store_faults: watch::Receiver<StoreFault>) -> Arc<Process> {
        Arc::new(Process {
            number,
            scheduling: Mutex::new(Scheduling::Running),
            is_state_disk_stalled: watch::Sender::new(false),
            store_faults,
            work_ms: AtomicU64::new(0),
        })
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
