//! Implements `Stream` for types whose primary interface is a cancel-safe `async fn next`.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use futures_util::future::BoxFuture;

use crate::error::{Error, Result};
use crate::util::sync::lock;

pub(super) trait Source: Send + 'static {
    type Item: 'static;

    /// Must be cancel-safe.
    fn next_item(&mut self) -> impl Future<Output = Result<Option<Self::Item>>> + Send;
}

/// Adapts a source to `Stream`, by keeping its pending call between polls.
pub(super) struct Streamed<S: Source> {
    source: Arc<tokio::sync::Mutex<S>>,
    /// The mutex exists only to make the future `Sync`.
    pending: Mutex<Option<BoxFuture<'static, Result<Option<S::Item>>>>>,
    waker: Option<Waker>,
    /// Set after `Stopped`, which a source would return forever.
    has_stopped: bool,
}

impl<S: Source> Streamed<S> {
    pub fn new(source: S) -> Self {
        Streamed { source: Arc::new(tokio::sync::Mutex::new(source)), pending: Mutex::new(None), waker: None, has_stopped: false }
    }

    /// Returns the source. Cancels any pending call, and wakes the task that polled it.
    pub fn source(&mut self) -> &mut S {
        if let Some(waker) = self.waker.take() {
            *lock(&self.pending) = None;
            waker.wake();
        }
        let Some(source) = Arc::get_mut(&mut self.source) else { unreachable!("only a pending call shares the source") };
        source.get_mut()
    }

    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<S::Item>>> {
        if self.has_stopped {
            return Poll::Ready(None);
        }
        self.waker = Some(cx.waker().clone());
        let mut pending = lock(&self.pending);
        let call = pending.get_or_insert_with(|| {
            let source = self.source.clone();
            Box::pin(async move { source.lock().await.next_item().await })
        });
        let item = ready!(call.as_mut().poll(cx));
        (*pending, self.waker, self.has_stopped) = (None, None, matches!(item, Err(Error::Stopped)));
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
