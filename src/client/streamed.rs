//! Turns a type with a cancel-safe `async fn next` into a `Stream`, and adds a pause after each error.
//!
//! Such a type implements `ItemSource`. `Streamed` wraps the source, and offers both `next` and `poll_next`. A public type such as
//! `Watcher` holds a `Streamed`, and gets its `Stream` implementation from the macro `impl_stream!`.

use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use super::in_flight::{ErrorPause, InFlight};
use super::runtime::Timers;
use crate::error::{Error, Result};

pub(super) trait ItemSource: Send + 'static {
    type Item: 'static;

    /// The next item, or `None` at the end. Must be cancel-safe, and keep its progress when it is cancelled.
    fn next_item(&mut self) -> impl Future<Output = Result<Option<Self::Item>>> + Send;
}

/// A source that pauses after each error.
struct Paced<S> {
    source: S,
    pause: ErrorPause,
    /// The timers that measure the pause.
    timers: Timers,
}

impl<S: ItemSource> Paced<S> {
    async fn next(&mut self) -> Result<Option<S::Item>> {
        // Yield to other tasks now and then, because a source that is always ready would otherwise starve them.
        tokio::task::coop::consume_budget().await;
        self.pause.wait(&self.timers).await;
        self.source.next_item().await.inspect_err(|_| self.pause.record_error())
    }
}

/// Adapts a source to `Stream`, by keeping its pending call between polls.
pub(super) struct Streamed<S: ItemSource> {
    paced: Arc<tokio::sync::Mutex<Paced<S>>>,
    pending: InFlight<Result<Option<S::Item>>>,
    /// Set while `poll_next` has a call pending.
    waker: Option<Waker>,
    /// Set once `poll_next` has yielded `Stopped`. The stream then ends, because the source would return that error forever.
    has_stopped: bool,
}

impl<S: ItemSource> Streamed<S> {
    pub fn new(timers: Timers, source: S) -> Self {
        let paced = Arc::new(tokio::sync::Mutex::new(Paced { source, pause: ErrorPause::default(), timers }));
        Streamed { paced, pending: InFlight::default(), waker: None, has_stopped: false }
    }

    pub fn source(&mut self) -> &mut S {
        &mut self.exclusive().source
    }

    /// The next item. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<S::Item>> {
        self.exclusive().next().await
    }

    /// Borrows the source directly. A call that `poll_next` has left pending shares the source, so that call is cancelled first, and the
    /// task that polled it is woken.
    fn exclusive(&mut self) -> &mut Paced<S> {
        if let Some(waker) = self.waker.take() {
            self.pending = InFlight::default();
            waker.wake();
        }
        let Some(paced) = Arc::get_mut(&mut self.paced) else { unreachable!("only a pending call shares the source") };
        paced.get_mut()
    }

    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<S::Item>>> {
        if self.has_stopped {
            return Poll::Ready(None);
        }

        self.waker = Some(cx.waker().clone());
        let item = ready!(self.pending.poll(cx, || {
            let paced = self.paced.clone();
            Box::pin(async move { paced.lock().await.next().await })
        }));

        self.waker = None;
        self.has_stopped = matches!(item, Err(Error::Stopped));
        Poll::Ready(item.transpose())
    }
}

/// Implements `Stream` and `Debug` for a struct whose only field is a [`Streamed`].
macro_rules! impl_stream {
    ($type:ident => $item:ty) => {
        impl futures_util::Stream for $type {
            type Item = $crate::error::Result<$item>;

            fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> std::task::Poll<Option<Self::Item>> {
                self.get_mut().0.poll_next(cx)
            }
        }

        impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($type)).finish_non_exhaustive()
            }
        }
    };
}
pub(super) use impl_stream;
