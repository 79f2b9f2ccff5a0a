//! A tokio runtime for public calls that need sockets, timers or tasks, and that belong to no member or node.
//!
//! On tokio this is the caller's runtime. Any other caller gets a runtime on a new thread, which ends when it is no longer used.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use tokio::runtime::{Handle, Runtime};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{Error, Result};

/// Maximum blocking threads of a runtime that has its own thread, for backups and name lookups. Further work waits.
const BLOCKING_THREADS: usize = 16;

/// A runtime with timers and sockets. If it has its own thread, that runs until the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct Executor {
    pub handle: Handle,
    _thread: Option<Arc<DropGuard>>,
}

impl Executor {
    /// The caller's runtime, or a [new one](Self::start) outside tokio.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn current() -> Result<Executor> {
        Handle::try_current().map_or_else(|_| Executor::start(), |handle| Ok(Executor { handle, _thread: None }))
    }

    /// Starts a runtime on a thread of its own.
    ///
    /// # Errors
    /// `Io` if threads or file descriptors have run out.
    pub fn start() -> Result<Executor> {
        let unused = CancellationToken::new();
        let thread = Some(Arc::new(unused.clone().drop_guard()));
        let run = move |runtime: Runtime| {
            runtime.block_on(unused.cancelled());
            runtime.shutdown_background();
        };
        let started = super::threads::spawn_runtime("quorate-runtime", BLOCKING_THREADS, run);
        let (handle, _) = started.map_err(|err| Error::io("start", "a runtime", err))?;
        Ok(Executor { handle, _thread: thread })
    }

    /// Awaits a future whose sockets, timers and tasks belong to this runtime, whichever executor polls it.
    pub async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let _entered = self.handle.enter();
            future.as_mut().poll(cx)
        })
        .await
    }
}

/// Awaits a call that needs tokio, on any executor.
///
/// # Errors
/// The call's error; as [`Executor::start`].
pub(crate) fn with_runtime<T>(call: impl Future<Output = Result<T>>) -> impl Future<Output = Result<T>> {
    // Boxed at once, because each `async fn` on the way would hold another copy of the call.
    let call = Box::pin(call);
    async move { Executor::current()?.run(call).await }
}
