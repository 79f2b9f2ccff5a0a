//! A tokio runtime for public calls that need sockets, timers or tasks, and that belong to no member or node.
//!
//! On tokio this is the caller's runtime. Any other caller gets a runtime on a new thread, which ends when it is no longer used.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, mpsc};

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{Error, Result};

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
        let (sender, started) = mpsc::channel();

        // The runtime is built on its thread, because dropping it in the caller's async context would panic.
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = sender.send(Ok(runtime.handle().clone()));
                runtime.block_on(unused.cancelled());
                runtime.shutdown_background();
            }
            Err(err) => drop(sender.send(Err(err))),
        };

        let failed = |err| Error::io("start", "a runtime", err);
        std::thread::Builder::new().name("quorate-runtime".into()).spawn(run).map_err(failed)?;
        let handle = started.recv().map_err(Error::failed)?.map_err(failed)?;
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
