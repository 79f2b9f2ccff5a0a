//! Starts the library's threads and runtimes.
//!
//! A thread passes the host's [`ThreadHook`] on to the threads that it starts, so only the first thread of a server or a node is given one.
//!
//! # Invariants
//! - Every thread that starts here runs the hook before its own work.
//! - If the OS refuses to start a thread, that is an error, never a panic. tokio panics if it cannot add a thread to an empty blocking
//!   pool, but queues the work if the pool has a thread. So each of our runtimes starts a blocking thread when it is built, and keeps its
//!   blocking threads until it shuts down.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, RefUnwindSafe, UnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{Builder, JoinHandle, Scope, ScopedJoinHandle};
use std::time::Duration;

use futures_util::FutureExt;
use rustix::io::Errno;
use tokio::io::AsyncWriteExt;
use tokio::runtime::{Handle, Runtime};

use super::tasks::{BoxedOutput, BoxedWork};
use crate::util::shortage::RETRY_INTERVAL;
use crate::util::sync::lock;

/// Distinguishes our runtimes from the host's.
const RUNTIME_NAME: &str = "quorate";

/// An idle time that no blocking thread reaches.
const KEEP_FOREVER: Duration = Duration::from_secs(u32::MAX as u64);

/// The number of attempts to start the first thread of a new runtime's blocking pool. Together they take three seconds.
const POOL_ATTEMPTS: u32 = 16;

/// A function that runs at the start of each thread of a server or a node, on that thread. A host can use it to set the thread's CPU
/// affinity or priority. `std::thread::current().name()` tells the threads apart.
///
/// The hook must return quickly. If it panics, the thread logs that and runs anyway.
///
/// sled has one pool of threads for the whole process, `sled-io-N`, which does not run the hook. The pool's threads are started by threads
/// that have run the hook, so on Linux they inherit the affinity and the priority. These settings come from the first server in the
/// process, unless the host has used sled before.
///
/// ```
/// use quorate::config::ThreadHook;
///
/// let hook = ThreadHook::new(|| println!("started {:?}", std::thread::current().name()));
/// let config = quorate::Config::default().with_thread_hook(hook);
/// ```
#[derive(Clone)]
pub struct ThreadHook(Arc<dyn Fn() + Send + Sync>);

impl ThreadHook {
    /// Wraps a function.
    pub fn new(hook: impl Fn() + Send + Sync + 'static) -> ThreadHook {
        ThreadHook(Arc::new(hook))
    }
}

impl fmt::Debug for ThreadHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ThreadHook").finish_non_exhaustive()
    }
}

/// A hook equals only its clones.
impl PartialEq for ThreadHook {
    fn eq(&self, other: &ThreadHook) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

// With these two impls, a configuration stays unwind safe although it holds a hook. The hook's own state is the host's concern.
impl UnwindSafe for ThreadHook {}
impl RefUnwindSafe for ThreadHook {}

thread_local! {
    static HOOK: RefCell<Option<ThreadHook>> = const { RefCell::new(None) };
}

/// This thread's hook. Safe to call from a host's thread-local destructor.
fn current_hook() -> Option<ThreadHook> {
    HOOK.try_with(|hook| hook.borrow().clone()).ok().flatten()
}

/// Runs a hook on a new thread, and keeps it for the threads that this one starts.
fn run_hook(hook: Option<ThreadHook>) {
    if hook.as_ref().is_some_and(|hook| catch_unwind(AssertUnwindSafe(|| hook.0())).is_err()) {
        tracing::error!("the thread hook has panicked");
    }
    HOOK.set(hook);
}

/// Starts a thread with the calling thread's hook.
pub(crate) fn spawn<T: Send + 'static>(name: &str, run: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
    spawn_with_hook(name, None, run)
}

/// Starts a thread with `hook`, or else with the calling thread's.
pub(crate) fn spawn_with_hook<T: Send + 'static>(
    name: &str,
    hook: Option<ThreadHook>,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let hook = hook.or_else(current_hook);
    Builder::new().name(name.to_owned()).spawn(move || {
        run_hook(hook);
        run()
    })
}

/// As [`spawn`], within a scope.
pub(crate) fn spawn_scoped<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    run: impl FnOnce() -> T + Send + 'scope,
) -> io::Result<ScopedJoinHandle<'scope, T>> {
    let hook = current_hook();
    Builder::new().name(name.to_owned()).spawn_scoped(scope, move || {
        run_hook(hook);
        run()
    })
}

/// Runs one-off work that needs much memory on a short-lived thread, or on this thread if none can be started. glibc reserves freed memory
/// for the thread that used it, so a long-lived thread would keep that memory. Once a thread has exited, glibc hands its memory to the next
/// new thread.
pub(crate) fn run_apart<T: Send>(name: &str, work: impl Fn() -> T + Sync) -> T {
    let dispatcher = tracing::dispatcher::get_default(Clone::clone);
    let span = tracing::Span::current();
    let traced = || tracing::dispatcher::with_default(&dispatcher, || span.in_scope(&work));
    std::thread::scope(|scope| match spawn_scoped(scope, name, traced) {
        Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
        Err(_) => work(),
    })
}

type Job = Box<dyn FnOnce() + Send>;

/// A thread that runs jobs in turn. The jobs reuse each other's memory, whereas each thread of a pool would keep the memory of its largest
/// job. Dropping a `JobThread` joins the thread.
pub(crate) struct JobThread {
    /// Holds at most one job for each waiting caller. `None` only during the drop.
    jobs: Option<mpsc::Sender<Job>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl JobThread {
    pub fn start(name: &str) -> io::Result<JobThread> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread = spawn(name, move || queue.into_iter().for_each(|job| job()))?;
        Ok(JobThread { jobs: Some(jobs), thread: Mutex::new(Some(thread)) })
    }

    /// Queues a job. After a panic of any job, the receiver reports that it is disconnected.
    pub fn submit<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> mpsc::Receiver<T> {
        let (sender, outcome) = mpsc::sync_channel(1);
        if let Some(jobs) = &self.jobs {
            let _ = jobs.send(Box::new(move || drop(sender.send(job()))));
        }
        outcome
    }

    /// Keeps the drop from waiting for a job that may never end.
    pub fn detach(&self) {
        lock(&self.thread).take();
    }
}

impl Drop for JobThread {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = lock(&self.thread).take() {
            let name = thread.thread().name().map(str::to_owned);
            if thread.join().is_err() {
                tracing::error!(name, "a thread has panicked");
            }
        }
    }
}

/// Builds a current-thread runtime for the calling thread, which must not be within another runtime. Its blocking pool starts with one
/// thread, and grows on demand to at most `pool_threads`.
pub(crate) fn runtime(pool_name: &str, pool_threads: usize) -> io::Result<Runtime> {
    let hook = current_hook();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .name(RUNTIME_NAME)
        .thread_name(pool_name)
        .max_blocking_threads(pool_threads)
        .thread_keep_alive(KEEP_FOREVER)
        .on_thread_start(move || run_hook(hook.clone()))
        .build()?;

    // Start the pool's first thread with a `PoolProbe`, which fails instead of panicking. Retry for a while, because giving up can leak
    // descriptors: a failed attempt leaves a job that no thread has taken, and with tokio's feature `test-util` that job keeps the
    // runtime's descriptors open.
    let mut probe = PoolProbe::new()?;
    for _ in 1..POOL_ATTEMPTS {
        if probe.start_thread(runtime.handle()).is_ok() {
            return Ok(runtime);
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
    probe.start_thread(runtime.handle()).map(|()| runtime)
}

/// Starts a thread that builds a [`runtime`] and passes it to `run`. Returns as soon as the runtime exists. The threads of its blocking
/// pool are named `<name>-long`.
pub(crate) fn spawn_runtime(
    name: &str,
    pool_threads: usize,
    run: impl FnOnce(Runtime) + Send + 'static,
) -> io::Result<(Handle, JoinHandle<()>)> {
    let (sender, built) = mpsc::sync_channel(1);
    let pool_name = format!("{name}-long");
    // The runtime is built on its own thread, because dropping one after a failure would panic in an asynchronous caller.
    let thread = spawn(name, move || match runtime(&pool_name, pool_threads) {
        Ok(runtime) => {
            let _ = sender.send(Ok(runtime.handle().clone()));
            run(runtime);
        }
        Err(err) => drop(sender.send(Err(err))),
    })?;

    match built.recv().unwrap_or_else(|_| Err(io::Error::other("the thread has panicked"))) {
        Ok(handle) => Ok((handle, thread)),
        Err(err) => {
            let _ = thread.join();
            Err(err)
        }
    }
}

/// Runs work on a runtime's blocking pool. If the runtime is the host's, and its pool cannot start a thread, the work waits until it can.
pub(super) fn spawn_blocking(runtime: &Handle, work: BoxedWork) -> tokio::task::JoinHandle<BoxedOutput> {
    // Our own pools always have a thread. The host's pool may have none, so start one first with a `PoolProbe`, which cannot panic. If
    // there is no file descriptor for the probe, spawn the work without it.
    let probe = if runtime.name() == Some(RUNTIME_NAME) { None } else { PoolProbe::new().ok() };
    let Some(mut probe) = probe else { return runtime.spawn_blocking(work) };
    if probe.start_thread(runtime).is_ok() {
        return runtime.spawn_blocking(work);
    }

    runtime.spawn(async move {
        while probe.start_thread(&Handle::current()).is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(output) => output,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down, and cancels this task too.
            Err(Err(_)) => std::future::pending().await,
        }
    })
}

/// Starts the first thread of a blocking pool without risking a panic, by writing to a dummy file. A file write is the only operation on
/// that pool for which tokio returns an error, instead of panicking, if the thread cannot be started.
struct PoolProbe(tokio::fs::File);

impl PoolProbe {
    fn new() -> io::Result<PoolProbe> {
        // The dummy file is the reading end of a pipe, so a write to it has no effect.
        let (reader, _) = io::pipe()?;
        Ok(PoolProbe(std::fs::File::from(OwnedFd::from(reader)).into()))
    }

    /// Succeeds if the pool has a thread afterwards. May be repeated after a failure.
    fn start_thread(&mut self, runtime: &Handle) -> io::Result<()> {
        let _entered = runtime.enter();
        // The first poll only hands the write to the pool. So an error here means that no thread could be started.
        match self.0.write(&[0]).now_or_never() {
            Some(Err(_)) => Err(Errno::AGAIN.into()),
            Some(Ok(_)) | None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Mutex;

    use super::*;
    use crate::util::sync::lock;

    #[test]
    fn hook_is_passed_on_to_every_kind_of_thread() {
        let names = Arc::new(Mutex::new(BTreeSet::new()));
        let seen = names.clone();
        let hook = ThreadHook::new(move || {
            lock(&seen).insert(std::thread::current().name().unwrap().to_owned());
        });

        let start_others = || {
            std::thread::scope(|scope| spawn_scoped(scope, "scoped", || ()).map(drop)).unwrap();
            let run =
                |runtime: Runtime| runtime.block_on(runtime.spawn_blocking(|| spawn("last", || ()).unwrap().join().unwrap())).unwrap();
            spawn_runtime("runtime", 1, run).unwrap().1.join().unwrap();
        };
        spawn_with_hook("first", Some(hook), start_others).unwrap().join().unwrap();
        spawn("unrelated", || ()).unwrap().join().unwrap();
        assert_eq!(Vec::from_iter(lock(&names).clone()), ["first", "last", "runtime", "runtime-long", "scoped"]);
    }

    #[test]
    fn thread_runs_although_its_hook_panics() {
        let hook = ThreadHook::new(|| panic!("a fault of the host"));
        assert_eq!(spawn_with_hook("thread", Some(hook), || 7).unwrap().join().unwrap(), 7);
    }
}
