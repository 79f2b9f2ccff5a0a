//! Runs long reads on the blocking pool, in steps of a few milliseconds each.
//!
//! An [`Allowance`] meters the work of a step: when it is used up, the read returns an error, and is called again to continue.
//!
//! A read's first step starts at once, so a get from the disk or a page of a list does not wait for long lists. Each further step waits in
//! line for one of a few permits, called *turns*. Work that cannot be resumed runs as one longer step, in a turn: a sort, a read-only Txn,
//! and the encoding of previous values for a watch.
//!
//! For example, five long lists (a to e) and one page (p) arrive together, and there are three turns:
//!
//! ```text
//! first steps      further steps, three at a time
//! a b c d e p      a b c | d e a | b c d | ...
//! ```
//!
//! If a client gives up, its read stops within the current step, or at the beginning of the next.
//!
//! # Invariants
//! - There are fewer turns than threads in the pool. Other users of the pool, such as snapshots and lagging watches, therefore wait only
//!   for first steps.
//! - A turn is held only while a step runs, even if the read's caller is not polled.

use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinError;

use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::runtime::tasks::TaskHandle;
use crate::state::mvcc::allowance::Allowance;

/// The number of steps that may run at the same time, not counting first steps. When all turns are taken, steps wait in the order of their
/// arrival.
const TURNS: usize = 3;

/// A read, which is called once for each step.
type Read<T> = Box<dyn FnMut(&Allowance) -> Result<T> + Send>;

#[derive(Clone)]
pub(crate) struct LongReads {
    runtime: Handle,
    turns: Arc<Semaphore>,
}

struct CancelOnDrop(Allowance);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl LongReads {
    pub fn new(runtime: Handle) -> LongReads {
        LongReads { runtime, turns: Arc::new(Semaphore::new(TURNS)) }
    }

    /// Calls `read` once for each step, until it succeeds or fails with an error other than a used-up allowance. Dropping the future
    /// cancels the read.
    pub fn run<T: Send + 'static>(&self, read: impl FnMut(&Allowance) -> Result<T> + Send + 'static) -> BoxFuture<'static, Result<T>> {
        Box::pin(self.clone().run_steps(Box::new(read)))
    }

    async fn run_steps<T: Send + 'static>(self, read: Read<T>) -> Result<T> {
        let allowance = Allowance::first_step();
        let _cancel = CancelOnDrop(allowance.clone());
        let mut read = match self.step(read, allowance.clone(), None).await? {
            ControlFlow::Break(done) => return Ok(done),
            ControlFlow::Continue(read) => read,
        };

        // Run the remaining steps in a spawned task. If they ran in this future and its caller stopped polling it, the future could be
        // granted a turn and never release it.
        let runtime = self.runtime.clone();
        let remaining_steps = async move {
            loop {
                let turn = self.turns.clone().acquire_owned().await.map_err(|_| Error::Stopped)?;
                allowance.begin_turn();
                read = match self.step(read, allowance.clone(), Some(turn)).await? {
                    ControlFlow::Break(done) => return Ok(done),
                    ControlFlow::Continue(read) => read,
                };
            }
        };
        TaskHandle::of_future(remaining_steps, |steps| runtime.spawn(environment::owned(steps))).await.map_err(ended_early)?
    }

    /// Runs one step on the blocking pool. Returns the result of the read, or the read itself if it needs another step.
    async fn step<T: Send + 'static>(
        &self,
        mut read: Read<T>,
        allowance: Allowance,
        turn: Option<OwnedSemaphorePermit>,
    ) -> Result<ControlFlow<T, Read<T>>> {
        let work = move || {
            let _turn = turn;
            // `charge(0)` only checks whether the read was cancelled while this step was queued.
            match allowance.charge(0).and_then(|()| read(&allowance)) {
                Err(_) if allowance.needs_turn() => Ok(ControlFlow::Continue(read)),
                outcome => outcome.map(ControlFlow::Break),
            }
        };
        environment::spawn_blocking(&self.runtime, work).await.map_err(ended_early)?
    }
}

fn ended_early(err: JoinError) -> Error {
    if err.is_cancelled() { Error::Stopped } else { Error::Failed(format!("a long read ended early: {err}")) }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;

    use harness::until;

    use super::*;

    /// Starts a read that never ends by itself, and counts its work.
    fn endless(reads: &LongReads, work: &Arc<AtomicUsize>, is_indivisible: bool) -> tokio::task::JoinHandle<Result<()>> {
        let work = work.clone();
        tokio::spawn(reads.run(move |allowance| {
            if is_indivisible {
                allowance.lift_in_turn();
            }
            loop {
                work.fetch_add(1, SeqCst);
                std::thread::yield_now();
                allowance.charge(1)?;
            }
        }))
    }

    async fn abandon(callers: Vec<tokio::task::JoinHandle<Result<()>>>, work: &Arc<AtomicUsize>) {
        let count = callers.len();
        for caller in callers {
            caller.abort();
            assert!(caller.await.unwrap_err().is_cancelled());
        }
        let before = work.load(SeqCst);
        until("the reads are dropped", async || Arc::strong_count(work) == 1).await;
        assert!(work.load(SeqCst) <= before + count);
    }

    #[tokio::test]
    async fn read_of_many_steps_ends_beside_endless_ones() {
        let reads = LongReads::new(Handle::current());
        let work = Arc::default();
        let callers = (0..4 * TURNS).map(|_| endless(&reads, &work, false)).collect();

        let mut steps = 0;
        let counted = reads.run(move |allowance| {
            steps += 1;
            allowance.charge(if steps < 10 { usize::MAX } else { 0 }).map(|()| steps)
        });
        assert_eq!(counted.await.unwrap(), 10);
        abandon(callers, &work).await;
    }

    #[tokio::test]
    async fn short_read_needs_no_turn_and_abandoned_reads_stop() {
        let reads = LongReads::new(Handle::current());
        let work = Arc::default();
        let callers = (0..4 * TURNS).map(|_| endless(&reads, &work, true)).collect();
        until("all turns are taken", async || reads.turns.available_permits() == 0).await;

        reads.run(|allowance| allowance.charge(1)).await.unwrap();
        abandon(callers, &work).await;
    }

    #[tokio::test]
    async fn error_of_a_read_ends_it() {
        let outcome: Result<()> = LongReads::new(Handle::current()).run(|_| Err(Error::Timeout)).await;
        assert!(matches!(outcome, Err(Error::Timeout)));
    }

    #[tokio::test]
    async fn panic_of_a_read_is_its_error_and_frees_its_turn() {
        let reads = LongReads::new(Handle::current());
        let outcome: Result<()> = reads
            .run(|allowance| {
                allowance.require_turn()?;
                panic!("a fault in a read")
            })
            .await;
        assert!(matches!(outcome, Err(Error::Failed(_))), "{outcome:?}");
        assert_eq!(reads.turns.available_permits(), TURNS);
    }
}
