//! The tasks and timers of a client. A client's calls may be polled on any executor, and may outlive its tokio runtime.
//!
//! So a call uses a `Task` to run work on the client's runtime, and `Timers` to sleep or to time out. `RuntimeShutdown` tells the timers
//! that the runtime is about to end. Sleeps and timeouts then fail with `Stopped` instead of panicking.
//!
//! # Invariants
//! - A caller may stop polling a future at any point, for any time. A stalled future must not hold anything shared, such as a lock, a
//!   pinned revision or a connection's flow-control window. So work that needs a shared resource runs in a [`Task`], and the caller's
//!   future only waits for the result.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, RwLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::Instrument;

use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::runtime::tasks::TaskHandle;
use crate::util::sync::{read, write};

/// A task that is aborted when this handle is dropped. The field is `None` only after [`detach`](Self::detach).
pub(super) struct Task<T = ()>(Option<TaskHandle<T>>);

impl Task {
    pub fn spawn(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task(Some(TaskHandle::of_future(task, |task| runtime.spawn(task))))
    }

    /// Lets the task run to completion.
    pub fn detach(mut self) {
        self.0 = None;
    }
}

impl<T: Send + 'static> Task<Result<T>> {
    /// Runs a call within the current span, whether or not the handle is polled. The handle is a future of the call's result, or of
    /// `Stopped` if the runtime shuts down first.
    pub fn call(runtime: &Handle, call: BoxFuture<'static, Result<T>>) -> Self {
        // `owned` matters only in a simulation, where it assigns the task to the calling process.
        Task(Some(TaskHandle::of_future(call, |call| runtime.spawn(environment::owned(call.in_current_span())))))
    }
}

impl<T: 'static> Future for Task<Result<T>> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        let Some(task) = &mut self.0 else { return Poll::Ready(Err(Error::Stopped)) };
        task.poll_unpin(cx).map(|joined| match joined {
            Ok(outcome) => outcome,
            Err(err) if err.is_cancelled() => Err(Error::Stopped),
            Err(err) => Err(Error::failed(err)),
        })
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

/// Announces a runtime's shutdown to clients that outlive it. tokio's timers panic if they are polled after their runtime has shut down.
#[derive(Clone, Default)]
pub(crate) struct RuntimeShutdown {
    announced: CancellationToken,
    /// Locked for reading while a timer is polled.
    polling: Arc<RwLock<()>>,
    /// Ends the [sentinel](Self::with_sentinel), if there is one, when the last clone is dropped.
    _in_use: Option<Arc<DropGuard>>,
}

impl RuntimeShutdown {
    /// For a runtime whose owner does not call [`announce`](Self::announce). The returned future, the *sentinel*, must run on that runtime,
    /// and makes the announcement when it is dropped. That is early enough, because a runtime drops its tasks before it stops its timers.
    /// The sentinel completes when no client is left.
    pub fn with_sentinel() -> (RuntimeShutdown, impl Future<Output = ()> + Send) {
        struct AnnounceOnDrop(RuntimeShutdown);

        impl Drop for AnnounceOnDrop {
            fn drop(&mut self) {
                self.0.announce();
            }
        }

        // The clones of `shutdown` share a guard that cancels `unused` when the last of them is dropped. The sentinel waits for `unused`.
        // The sentinel's own clone, in `announcer`, has no guard, or the wait would never end.
        let unused = CancellationToken::new();
        let announcer = AnnounceOnDrop(RuntimeShutdown::default());
        let shutdown = RuntimeShutdown { _in_use: Some(Arc::new(unused.clone().drop_guard())), ..announcer.0.clone() };
        (shutdown, unused.cancelled_owned().map(move |()| drop(announcer)))
    }

    /// For a member's runtime: cancelling `token` is the announcement. The runtime shuts down only later, once the member's files are
    /// closed.
    pub fn announced_by(token: CancellationToken) -> RuntimeShutdown {
        RuntimeShutdown { announced: token, polling: Arc::default(), _in_use: None }
    }

    /// When this returns, no timer of the clients is being polled, and none will be: the runtime may shut down.
    pub fn announce(&self) {
        self.announced.cancel();
        // Waits for polls that have not seen the announcement.
        drop(write(&self.polling));
    }
}

/// A runtime's timers, usable from any executor. Once shutdown is announced, all waits fail with `Stopped`.
#[derive(Clone)]
pub(super) struct Timers {
    runtime: Handle,
    shutdown: RuntimeShutdown,
}

impl Timers {
    pub fn new(runtime: Handle, shutdown: RuntimeShutdown) -> Self {
        Timers { runtime, shutdown }
    }

    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// # Errors
    /// `Stopped` if shutdown has been announced.
    pub fn check(&self) -> Result<()> {
        if self.shutdown.announced.is_cancelled() { Err(Error::Stopped) } else { Ok(()) }
    }

    /// # Errors
    /// `Stopped` if shutdown is announced before the duration has elapsed.
    pub async fn sleep(&self, duration: Duration) -> Result<()> {
        let timer = {
            let _entered = self.runtime.enter();
            tokio::time::sleep(duration)
        };
        let mut timer = pin!(timer);
        let over = poll_fn(|cx| {
            let _polling = read(&self.shutdown.polling);
            // After the announcement, the timer must not be polled. `Pending` needs no waker here: the `select!` below also waits for the
            // announcement, and is woken by it.
            if self.shutdown.announced.is_cancelled() { Poll::Pending } else { timer.as_mut().poll(cx) }
        });
        tokio::select! {
            biased;
            () = self.shutdown.announced.cancelled() => Err(Error::Stopped),
            () = over => Ok(()),
        }
    }

    /// Awaits a future for at most `limit`, or indefinitely if `limit` is `None`.
    ///
    /// # Errors
    /// `Timeout` if the limit elapses; `Stopped` as for [`sleep`](Self::sleep).
    pub async fn timeout<T>(&self, limit: Option<Duration>, future: impl Future<Output = T>) -> Result<T> {
        let timeout = async {
            match limit {
                Some(limit) => self.sleep(limit).await.err().unwrap_or(Error::Timeout),
                None => {
                    self.shutdown.announced.cancelled().await;
                    Error::Stopped
                }
            }
        };
        tokio::select! {
            biased;
            output = future => Ok(output),
            err = timeout => Err(err),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_are_not_polled_after_shutdown() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let shutdown = RuntimeShutdown::default();
        let timers = Timers::new(runtime.handle().clone(), shutdown.clone());
        let long = Duration::from_secs(3600);
        let host = tokio::runtime::Builder::new_current_thread().build().unwrap();
        host.block_on(async {
            let mut waiting = Box::pin(timers.timeout(Some(long), std::future::pending::<()>()));
            let mut unlimited = Box::pin(timers.timeout(None, std::future::pending::<()>()));
            let mut sleeping = Box::pin(timers.sleep(long));
            assert!(futures_util::poll!(waiting.as_mut()).is_pending());
            assert!(futures_util::poll!(unlimited.as_mut()).is_pending());
            assert!(futures_util::poll!(sleeping.as_mut()).is_pending());
            timers.check().unwrap();
            shutdown.announce();
            runtime.shutdown_background();
            assert!(matches!(waiting.await, Err(Error::Stopped)));
            assert!(matches!(unlimited.await, Err(Error::Stopped)));
            assert!(matches!(sleeping.await, Err(Error::Stopped)));
            assert!(matches!(timers.sleep(Duration::ZERO).await, Err(Error::Stopped)));
            assert!(matches!(timers.check(), Err(Error::Stopped)));
            // A ready future needs no timer.
            assert!(matches!(timers.timeout(Some(long), std::future::ready(7)).await, Ok(7)));
        });
    }
}
