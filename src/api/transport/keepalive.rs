//! Detects the dead peer of an HTTP/2 connection.
//!
//! A peer that has shown no sign of life for an interval is pinged. Any sign of life then counts as its answer, because the ping may wait
//! behind a large response, and the pong behind a large request.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use crate::util::silence::silence;

pub(super) struct Keepalive {
    pings: PingPong,
    interval: Duration,
    /// How long a ping may stay unanswered; `None` for ever.
    timeout: Option<Duration>,
    /// The time of the last sign of life.
    heard: Instant,
    /// Fires at or before the time of the next ping.
    ping_timer: Pin<Box<Sleep>>,
    /// Runs from a ping to the next sign of life.
    answer_timer: Option<BoxFuture<'static, ()>>,
}

impl Keepalive {
    pub fn new(pings: PingPong, (interval, timeout): (Duration, Option<Duration>)) -> Keepalive {
        Keepalive { pings, interval, timeout, heard: Instant::now(), ping_timer: Box::pin(sleep(interval)), answer_timer: None }
    }

    /// Sends the pings. Ready when the peer is dead. `has_progress` says whether it has shown a sign of life since the last call.
    pub fn poll_dead(&mut self, cx: &mut Context<'_>, has_progress: bool) -> Poll<()> {
        if has_progress {
            self.heard = Instant::now();
            self.answer_timer = None;
        }

        while self.ping_timer.as_mut().poll(cx).is_ready() {
            let mut left = self.interval.saturating_sub(self.heard.elapsed());
            if left.is_zero() {
                self.ping(cx);
                left = self.interval;
            }
            self.ping_timer.set(sleep(left));
        }
        self.answer_timer.as_mut().map_or(Poll::Pending, |timer| timer.poll_unpin(cx))
    }

    fn ping(&mut self, cx: &mut Context<'_>) {
        // h2 allows a new ping only after the previous pong has been taken. If that pong has not arrived, `send_ping` fails, and the
        // outstanding ping serves instead.
        let _ = self.pings.poll_pong(cx);
        let _ = self.pings.send_ping(Ping::opaque());
        if self.answer_timer.is_none() {
            self.answer_timer = self.timeout.map(|timeout| silence(timeout).boxed());
        }
        // Poll the connection again, so that h2 writes the ping.
        cx.waker().wake_by_ref();
    }
}
