//! The state that makes a stream's `next` cancel-safe: its call in flight, and its pause after an error.
//!
//! Both belong to the stream, not to the future of `next`. A loop that cancels `next` on every tick of a fast timer therefore still
//! completes slow reads, and still reaches the end of a pause.

use std::future::poll_fn;
use std::sync::{Mutex, mpsc};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::RETRY_BACKOFF;
use super::runtime::Timers;
use crate::util::backoff::Backoff;
use crate::util::sync::lock;

/// A future that is kept until it completes. The mutex exists only to make it `Sync`.
pub(super) struct InFlight<T>(Mutex<Option<BoxFuture<'static, T>>>);

impl<T> InFlight<T> {
    /// Polls the future in flight, after calling `start` if there is none.
    pub fn poll(&mut self, cx: &mut Context<'_>, start: impl FnOnce() -> BoxFuture<'static, T>) -> Poll<T> {
        let mut future = lock(&self.0);
        let output = ready!(future.get_or_insert_with(start).as_mut().poll(cx));
        *future = None;
        Poll::Ready(output)
    }

    /// Awaits the future in flight, after calling `start` if there is none. Cancel-safe.
    pub async fn finish<F: Future<Output = T> + Send + 'static>(&mut self, start: impl Fn() -> F) -> T {
        poll_fn(move |cx| self.poll(cx, || Box::pin(start()))).await
    }
}

impl<T> Default for InFlight<T> {
    fn default() -> Self {
        InFlight(Mutex::default())
    }
}

/// After a call has failed, delays the next one. A caller's loop that only logs errors would otherwise spin.
pub(super) struct ErrorPause {
    backoff: Backoff,
    /// The length of the pause that precedes the next call; `None` if no pause is due.
    due: Option<Duration>,
    sleep: InFlight<()>,
}

impl Default for ErrorPause {
    fn default() -> Self {
        ErrorPause { backoff: RETRY_BACKOFF, due: None, sleep: InFlight::default() }
    }
}

impl ErrorPause {
    /// Schedules a pause before the next call. The pauses grow until errors stop for a while. A single success does not reset them, because
    /// a listing that succeeds may alternate with a watch that fails.
    pub fn record_error(&mut self) {
        self.due = Some(self.backoff.next_delay_at(Instant::now()));
    }

    /// Waits if the last call has failed. Cancel-safe.
    pub async fn wait(&mut self, timers: &Timers) {
        if let Some(pause) = self.due {
            self.sleep.finish(|| sleep(timers.clone(), pause)).await;
            self.due = None;
        }
    }
}

async fn sleep(timers: Timers, pause: Duration) {
    if timers.sleep(pause).await.is_ok() {
        return;
    }

    // A client that has stopped has no timers, and the caller's executor may have none either. So a thread measures the pause. Dropping
    // this future drops `_cancel`, which ends the thread early. If no thread can be started, the pause is only a yield.
    let (_cancel, cancelled) = mpsc::channel::<()>();
    let (wake, woken) = oneshot::channel();
    let timer = std::thread::Builder::new().name("quorate-pause".into()).spawn(move || wake.send(cancelled.recv_timeout(pause)));
    match timer {
        Ok(_) => drop(woken.await),
        Err(_) => tokio::task::yield_now().await,
    }
}
