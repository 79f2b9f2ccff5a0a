//! Model checking of shared data structures with [shuttle]: the production code, run under thousands of schedules.
//!
//! Shuttle runs its threads one at a time, and may switch whenever a thread is about to take a [lock](super). A failed check prints the
//! schedule that reproduces it.
//!
//! ```text
//! explore(|| { let writer = shuttle::thread::spawn(..); read and check; writer.join() })
//! ```
//!
//! # Caveats
//! - Threads switch only before taking a lock, at a [`switch`], and when they wait. All threads see the same memory, so atomic orderings
//!   are not checked.
//! - A thread spins while it waits for a lock, so a deadlock is reported as exceeding the step limit.

use std::cell::RefCell;
use std::sync::{TryLockError, TryLockResult};
use std::time::Duration;

use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, MaxSteps, Runner};

/// Schedules per scheduler, unless overridden by `QUORATE_SCHEDULES`.
const SCHEDULES: usize = 500;

/// Shuttle's PCT (probabilistic concurrency testing) scheduler targets bugs that need up to this many well-timed switches.
const BUG_DEPTH: usize = 4;

/// The maximum number of switches in one schedule. A longer schedule counts as a deadlock.
const STEPS_MAX: usize = 100_000;

const STACK_BYTES: usize = 1 << 20;

thread_local! {
    /// During an exploration, the addresses of the locks that have a waiting writer.
    static WANTED: RefCell<Option<Vec<usize>>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Shared,
    Exclusive,
}

/// Runs a test under many schedules. The seeds are fixed, so runs are reproducible.
pub(crate) fn explore(test: impl Fn() + Copy + Send + Sync + 'static) {
    let schedules = std::env::var("QUORATE_SCHEDULES").map_or(SCHEDULES, |number| number.parse().unwrap());
    run(RandomScheduler::new_from_seed(1, schedules), test);
    run(PctScheduler::new_from_seed(1, BUG_DEPTH, schedules), test);
}

fn run(scheduler: impl Scheduler + 'static, test: impl Fn() + Send + Sync + 'static) {
    let mut config = Config::new();
    (config.stack_size, config.max_steps) = (STACK_BYTES, MaxSteps::FailAfter(STEPS_MAX));
    WANTED.set(Some(Vec::new()));
    Runner::new(scheduler, config).run(test);
    WANTED.set(None);
}

fn is_exploring() -> bool {
    WANTED.try_with(|wanted| wanted.borrow().is_some()).unwrap_or(false) && !std::thread::panicking()
}

/// Lets other threads run at this point, if an exploration is in progress.
pub(crate) fn switch() {
    if is_exploring() {
        // Unlike a yield, a sleep does not lower the thread's priority.
        shuttle::thread::sleep(Duration::ZERO);
    }
}

/// During an exploration, yields to other threads until the lock is free. As with the system's locks, a waiting writer blocks new readers.
pub(super) fn wait_for<L: ?Sized, Guard>(lock: &L, access: Access, try_lock: impl Fn() -> TryLockResult<Guard>) {
    if !is_exploring() {
        return;
    }
    switch();
    let address = std::ptr::from_ref(lock).addr();
    let is_wanted = || WANTED.with_borrow(|wanted| wanted.iter().flatten().any(|other| *other == address));
    while matches!(try_lock(), Err(TryLockError::WouldBlock)) || (access == Access::Shared && is_wanted()) {
        // A writer lists the lock as wanted while it yields, which holds back new readers.
        let is_exclusive = access == Access::Exclusive;
        WANTED.with_borrow_mut(|wanted| wanted.get_or_insert_default().extend(is_exclusive.then_some(address)));
        shuttle::thread::yield_now();
        WANTED.with_borrow_mut(|wanted| {
            let wanted = wanted.get_or_insert_default();
            if let Some(at) = wanted.iter().position(|other| is_exclusive && *other == address) {
                wanted.swap_remove(at);
            }
        });
    }
}

mod tests {
    use std::sync::{Arc, Mutex, RwLock};

    use super::explore;
    use crate::util::sync::{lock, read, write};

    #[test]
    #[should_panic(expected = "an update was lost")]
    fn finds_race_between_two_locked_steps() {
        explore(|| {
            let count = Arc::new(Mutex::new(0));
            let threads = [count.clone(), count.clone()].map(|count| {
                shuttle::thread::spawn(move || {
                    let before = *lock(&count);
                    *lock(&count) = before + 1;
                })
            });
            threads.into_iter().for_each(|thread| thread.join().unwrap());
            assert!(*lock(&count) == 2, "an update was lost");
        });
    }

    #[test]
    #[should_panic(expected = "max_steps")]
    fn finds_recursive_read_deadlock() {
        explore(|| {
            let shared = Arc::new(RwLock::new(0));
            let other = shared.clone();
            let writer = shuttle::thread::spawn(move || *write(&other) += 1);
            drop((read(&shared), read(&shared)));
            writer.join().unwrap();
        });
    }
}
