//! Helpers for tasks and futures that keep the build small.
//!
//! tokio's task machinery is compiled again for each type of future and of output, and so is the queue behind `futures_util`'s `join_all`.
//! This crate has hundreds of such types. So tasks are boxed where they are spawned, and their output is boxed too.
//!
//! Similarly, each crate that awaits an `async fn` compiles the function's body again, with everything that the body awaits. Large
//! functions off the request path therefore return a `BoxFuture`, and are `#[inline(never)]`.

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::task::{JoinError, JoinHandle};

pub(crate) type BoxedOutput = Box<dyn Any + Send>;
pub(crate) type BoxedWork = Box<dyn FnOnce() -> BoxedOutput + Send>;

/// Yields until the runtime has polled its sockets and timers. A plain `yield_now` returns sooner if anything else wakes the task, even the
/// task itself, and a busy runtime polls its sockets and timers only after about sixty task polls.
pub(crate) async fn yield_to_io() {
    // `FuturesUnordered` gives `yield_now` a waker of its own, and so does not poll it when something else wakes the task.
    FuturesUnordered::from_iter([tokio::task::yield_now()]).next().await;
}

/// Like a `JoinHandle<T>`, for a task whose output is boxed.
pub(crate) struct TaskHandle<T> {
    task: JoinHandle<BoxedOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: Send + 'static> TaskHandle<T> {
    /// Boxes a future, and passes it to `spawn`.
    pub fn of_future(
        future: impl Future<Output = T> + Send + 'static,
        spawn: impl FnOnce(BoxFuture<'static, BoxedOutput>) -> JoinHandle<BoxedOutput>,
    ) -> Self {
        let task = spawn(Box::pin(future.map(|output| Box::new(output) as BoxedOutput)));
        TaskHandle { task, output: PhantomData }
    }

    /// Boxes blocking work, and passes it to `spawn`.
    pub fn of_work(work: impl FnOnce() -> T + Send + 'static, spawn: impl FnOnce(BoxedWork) -> JoinHandle<BoxedOutput>) -> Self {
        TaskHandle { task: spawn(Box::new(|| Box::new(work()))), output: PhantomData }
    }
}

impl<T> TaskHandle<T> {
    pub fn abort(&self) {
        self.task.abort();
    }

    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }
}

impl<T: 'static> Future for TaskHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.task.poll_unpin(cx).map_ok(|output| *output.downcast().expect("both constructors box a `T`"))
    }
}

/// Awaits a few futures at once, such as one for each member, and returns their outputs in order. Each wake-up polls all unfinished ones:
/// for many futures, use `futures_util`'s `join_all`.
pub(crate) fn join_few<F: Future>(futures: impl IntoIterator<Item = F>) -> JoinFew<F> {
    JoinFew(futures.into_iter().map(|future| Box::pin(maybe_done(future))).collect())
}

/// The future of [`join_few`].
#[must_use]
pub(crate) struct JoinFew<F: Future>(Vec<Pin<Box<MaybeDone<F>>>>);

impl<F: Future> Future for JoinFew<F> {
    type Output = Vec<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut are_done = true;
        for future in &mut self.0 {
            are_done &= future.poll_unpin(cx).is_ready();
        }
        if !are_done {
            return Poll::Pending;
        }
        Poll::Ready(self.0.iter_mut().filter_map(|future| future.as_mut().take_output()).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::time::Duration;

    use tokio::io::AsyncWriteExt;
    use tokio::net::UnixStream;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn futures_run_concurrently_and_outputs_keep_their_order() {
        let started = Instant::now();
        let waits = [3, 1, 2].map(|seconds| sleep(Duration::from_secs(seconds)).map(move |()| seconds));
        assert_eq!(join_few(waits).await, [3, 1, 2]);
        assert_eq!(started.elapsed().as_secs(), 3);
    }

    #[tokio::test]
    async fn handle_returns_the_output_or_the_cancellation() {
        assert_eq!(TaskHandle::of_work(|| "done", tokio::task::spawn_blocking).await.unwrap(), "done");

        let endless = TaskHandle::of_future(std::future::pending::<()>(), tokio::spawn);
        endless.abort();
        assert!(endless.await.unwrap_err().is_cancelled());
    }

    #[tokio::test]
    async fn task_that_wakes_itself_still_lets_the_runtime_poll_its_sockets() {
        let (mut sender, receiver) = UnixStream::pair().unwrap();
        sender.writable().await.unwrap();
        sender.write_all(b"ready").await.unwrap();
        assert!(receiver.try_read(&mut [0; 8]).is_err());

        // The runtime polls its sockets between any two polls of the test's own future, so this needs a task.
        let task = tokio::spawn(async move {
            let mut yielding = pin!(yield_to_io());
            let waking = poll_fn(|cx| {
                cx.waker().wake_by_ref();
                yielding.as_mut().poll(cx)
            });
            waking.await;
            receiver.try_read(&mut [0; 8])
        });
        assert_eq!(task.await.unwrap().unwrap(), 5);
    }
}
