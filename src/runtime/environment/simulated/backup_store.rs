//! Faults of the backup store in a simulation, where blocking work has to wait in simulated time.
//!
//! While a process's store is slow or hangs, its blocking work runs on a *worker*, a thread that takes turns with the simulation. The
//! worker stops before each [request](reach_store), and a task lets it continue when the store would answer.
//!
//! # Invariants
//! - The worker and the simulation never run at the same time, so a seed still determines the run.
//!
//! # Caveats
//! - Only work from [`spawn_blocking`](super::super::spawn_blocking) can wait. Any other request in the simulation is not delayed by a slow
//!   store, and fails if the store hangs.
//! - A thread that the work starts itself is outside the simulation, so its requests always succeed.

use std::cell::RefCell;
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::watch;

use super::{for_other_thread, store_faults};

/// A fault of the backup store, as one host sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreFault {
    /// The store works.
    #[default]
    None,
    /// Each request takes this many milliseconds.
    Slow(u64),
    /// Requests wait until the fault ends.
    Hung,
    /// Requests fail.
    Failing,
}

thread_local! {
    /// On a worker's thread: the channels that announce a request, and that let it proceed.
    static TURNS: RefCell<Option<(Sender<()>, Receiver<()>)>> = const { RefCell::new(None) };
}

/// Applies this process's fault to a request to the backup store.
pub(crate) fn reach_store() -> io::Result<()> {
    let Some(faults) = store_faults() else { return Ok(()) };
    // On a worker's thread, announce the request, and block until `run` lets it proceed. That fails if `run` was dropped. On any other
    // thread, proceed at once.
    let may_proceed =
        TURNS.with_borrow(|turns| turns.as_ref().is_none_or(|(request, answer)| request.send(()).is_ok() && answer.recv().is_ok()));
    let is_up = matches!(*faults.borrow(), StoreFault::None | StoreFault::Slow(_));
    if may_proceed && is_up { Ok(()) } else { Err(io::ErrorKind::HostUnreachable.into()) }
}

/// Runs blocking work, and delays its requests to the store.
pub(super) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let delays = |faults: &watch::Receiver<StoreFault>| matches!(*faults.borrow(), StoreFault::Slow(_) | StoreFault::Hung);
    let Some(mut faults) = store_faults().filter(delays) else { return work() };

    // `worker` is declared before the channels, so it is dropped after them. If this future is dropped, the thread's requests then fail,
    // and joining it cannot hang.
    let mut worker = Worker(None);
    let (request, requests) = channel();
    let (answers, answer) = channel();
    let thread = std::thread::spawn(for_other_thread(move || {
        TURNS.set(Some((request, answer)));
        work()
    }));
    worker.0.replace(thread);

    // `recv` blocks the simulation while the thread runs: until its next request, or until it exits.
    while requests.recv().is_ok() {
        let fault = *faults.borrow();
        if let StoreFault::Slow(delay_ms) = fault {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
        let _ = faults.wait_for(|fault| *fault != StoreFault::Hung).await;
        let _ = answers.send(());
    }

    #[allow(clippy::expect_used, reason = "passes a panic of the work on to the simulation")]
    worker.join().expect("blocking work has panicked")
}

/// A thread that is joined when dropped.
struct Worker<T>(Option<JoinHandle<T>>);

impl<T> Worker<T> {
    fn join(&mut self) -> Option<T> {
        self.0.take()?.join().ok()
    }
}

impl<T> Drop for Worker<T> {
    fn drop(&mut self) {
        self.join();
    }
}
