//! The timeout of a request message that is still arriving.
//!
//! A slow upload must not fail, but its bytes take memory that all clients share. If any byte counted as progress, a client could keep
//! megabytes for ever with one byte a minute. So the larger a message already is, the more must arrive within each timeout: a message that
//! has reached 1.5 MiB needs about 400 bytes a second.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::util::silence::silence;

/// A request fails if the server waits this long for its message, or the rest of it, without progress.
pub(in crate::api) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A message has made progress once it has grown by more than its size divided by this.
const GROWTH_DIVISOR: usize = 64;

/// The timeout of one message.
#[derive(Default)]
pub(in crate::api) struct ArrivalTimeout {
    /// The size of the message at its last progress.
    bytes: usize,
    /// Started at the first wait since the last progress. A message that has already arrived needs no wait, and so no timer.
    timer: Option<BoxFuture<'static, ()>>,
}

impl ArrivalTimeout {
    /// Awaits the next frame of a message that has `bytes` so far. Returns `None` on timeout.
    pub async fn next<F: Future>(&mut self, bytes: usize, frame: F) -> Option<F::Output> {
        if bytes > self.bytes + self.bytes / GROWTH_DIVISOR {
            *self = ArrivalTimeout { bytes, timer: None };
        }

        let mut frame = pin!(frame);
        poll_fn(|cx| match frame.as_mut().poll(cx) {
            Poll::Ready(frame) => Poll::Ready(Some(frame)),
            Poll::Pending => self.timer.get_or_insert_with(|| silence(REQUEST_TIMEOUT).boxed()).poll_unpin(cx).map(|()| None),
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Whether the second half of a message of 2 MiB arrives in time, at `bytes_per_second`.
    async fn arrives(bytes_per_second: usize) -> bool {
        let mut timeout = ArrivalTimeout::default();
        for bytes in (1 << 20..2 << 20).step_by(bytes_per_second) {
            if timeout.next(bytes, sleep(Duration::from_secs(1))).await.is_none() {
                return false;
            }
        }
        true
    }

    #[tokio::test(start_paused = true)]
    async fn trickle_does_not_keep_a_large_message() {
        assert!(!arrives(10).await);
    }

    #[tokio::test(start_paused = true)]
    async fn large_message_arrives_over_a_slow_link() {
        assert!(arrives(1000).await);
    }
}
