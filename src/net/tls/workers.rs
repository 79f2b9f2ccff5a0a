//! The threads on which an acceptor runs handshakes.
//!
//! Anyone can make a listener sign and verify, so that work must not share a thread with Raft or with open connections. Nor does that work
//! use the runtime's blocking pool, where a peer's handshake would wait behind long reads.
//!
//! # Invariants
//! - Jobs start in order, and a job whose caller has given up is skipped. The queue is therefore bounded by the handshakes in progress.
//! - The threads start with the first job. Dropping [`Workers`] joins them, so a job must not own the `Workers`: its thread would join
//!   itself.

use std::io;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::JoinHandle;

use tokio::sync::{Notify, oneshot};

use crate::util::sync::lock;

/// Maximum threads of one acceptor. Within this limit, an acceptor gets one thread for every two processors, and at least one.
pub(super) const THREADS_MAX: usize = 4;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Workers(Mutex<Option<Started>>);

struct Started {
    jobs: mpsc::Sender<Job>,
    threads: Vec<JoinHandle<()>>,
}

impl Started {
    fn new() -> io::Result<Started> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let queue = Arc::new(Mutex::new(queue));
        let count = std::thread::available_parallelism().map_or(1, |processors| (processors.get() / 2).clamp(1, THREADS_MAX));
        let threads = (0..count).map(|_| {
            let queue = queue.clone();
            let jobs = std::iter::from_fn(move || lock(&queue).recv().ok());
            // A panic in a parser fails only its own handshake.
            let work = move || jobs.for_each(|job| drop(std::panic::catch_unwind(std::panic::AssertUnwindSafe(job))));
            crate::runtime::threads::spawn("quorate-tls", work)
        });
        Ok(Started { jobs, threads: threads.collect::<io::Result<_>>()? })
    }
}

/// The waker of a future that is [polled on the workers](Workers::poll).
#[derive(Default)]
pub(super) struct Wakeup(pub Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

impl Workers {
    /// Runs a job on the workers, and returns its output.
    ///
    /// # Errors
    /// If no thread can be started, or if the job panics.
    pub async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let (sender, outcome) = oneshot::channel();
        self.submit(Box::new(move || {
            if !sender.is_closed() {
                let _ = sender.send(job());
            }
        }))?;
        outcome.await.map_err(|_| io::Error::other("the handshake panicked"))
    }

    fn submit(&self, job: Job) -> io::Result<()> {
        let mut slot = lock(&self.0);
        let started = slot.take().map_or_else(Started::new, Ok)?;
        slot.insert(started).jobs.send(job).map_err(|_| io::Error::other("the threads for handshakes have ended"))
    }

    /// Polls a future once on the workers. Returns `Break` with its output, or `Continue` with the pending future, which the caller polls
    /// again once `wakeup` is notified.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn poll<F>(&self, mut future: F, wakeup: &Arc<Wakeup>) -> io::Result<ControlFlow<F::Output, F>>
    where
        F: Future<Output: Send> + Unpin + Send + 'static,
    {
        let waker = Waker::from(wakeup.clone());
        let poll = move || match Pin::new(&mut future).poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => ControlFlow::Break(output),
            Poll::Pending => ControlFlow::Continue(future),
        };
        self.run(poll).await
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        let Some(Started { jobs, threads }) = lock(&self.0).take() else { return };
        drop(jobs);
        threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn blocked_future_does_not_block_its_runtime() {
        let workers = Workers::default();
        let (unblock, blocked) = mpsc::channel();
        let (wake, woken) = oneshot::channel();
        let future = async move { blocked.recv().unwrap() + woken.await.unwrap() };
        let other_task = async {
            unblock.send(1).unwrap();
            workers.run(|| ()).await.unwrap();
            wake.send(2).unwrap();
        };
        let drive = async {
            let wakeup = Arc::new(Wakeup::default());
            let mut future = future.boxed();
            loop {
                match workers.poll(future, &wakeup).await.unwrap() {
                    ControlFlow::Break(sum) => break sum,
                    ControlFlow::Continue(unfinished) => future = unfinished,
                }
                wakeup.0.notified().await;
            }
        };
        assert_eq!(tokio::join!(drive, other_task).0, 3);
    }

    #[tokio::test]
    async fn panic_fails_only_its_own_job() {
        let workers = Workers::default();
        for _ in 0..=THREADS_MAX {
            workers.run(|| -> u8 { panic!("a malformed certificate") }).await.unwrap_err();
        }
        assert_eq!(workers.run(|| 7).await.unwrap(), 7);
    }
}
