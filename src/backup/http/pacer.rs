//! Slows the requests to a store that answers `429 Too Many Requests` or `503 Slow Down`.
//!
//! Requests are sent in order, an interval apart. A 429 or 503 is a *refusal*, and lengthens the interval. Any other response counts as a
//! *success*, and shortens the interval until it is zero again. `object_store` gives up on a request after ten retries, and with a hundred
//! concurrent requests, some request would soon reach that limit. So a refused request is repeated here, unseen by `object_store`, for as
//! long as other requests succeed.

use std::sync::Mutex;
use std::time::Duration;

use http::{Response, StatusCode};
use tokio::time::{Instant, sleep_until};

use crate::util::sync::lock;

const INTERVAL_MIN: Duration = Duration::from_millis(4);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Refusals are returned to `object_store` if no request has succeeded for this long, or none has succeeded yet.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The factors by which a refusal and a success change the interval.
const SLOWDOWN: f64 = 1.25;
const SPEEDUP: f64 = 0.95;

#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The queue of first attempts. Retries bypass it; otherwise an unlucky request would wait behind all others again and again.
    entrance: tokio::sync::Mutex<()>,
    /// When the last request was sent. This lock and `entrance` are fair, which keeps the requests in order.
    last_sent: tokio::sync::Mutex<Option<Instant>>,
    pace: Mutex<Pace>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    interval: Duration,
    /// How often the interval has been lengthened. A refused request compares it with the count from when it was sent.
    slowdowns: u64,
    last_success: Option<Instant>,
}

impl Pacer {
    /// Repeats `attempt` while the store refuses it, subject to [`PROGRESS_TIMEOUT`]. An `Err` from `attempt` is returned at once.
    pub async fn send<B, E, F: Future<Output = Result<Response<B>, E>>>(&self, attempt: impl Fn() -> F) -> Result<Response<B>, E> {
        let mut entered = Some(self.entrance.lock().await);
        loop {
            let slowdowns = self.wait_for_turn().await;
            drop(entered.take());
            let response = attempt().await?;

            let mut pace = lock(&self.pace);
            if ![StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&response.status()) {
                pace.last_success = Some(Instant::now());
                pace.interval = if pace.interval < INTERVAL_MIN { Duration::ZERO } else { pace.interval.mul_f64(SPEEDUP) };
                return Ok(response);
            }

            // Without a recent success, assume that the store is down rather than busy. Stop pacing and return the refusal, so that
            // `object_store` soon gives up.
            if pace.last_success.is_none_or(|at| at.elapsed() > PROGRESS_TIMEOUT) {
                pace.interval = Duration::ZERO;
                return Ok(response);
            }
            // Slow down only once for all requests that were in flight together.
            if pace.slowdowns == slowdowns {
                pace.slowdowns += 1;
                pace.interval = pace.interval.mul_f64(SLOWDOWN).clamp(INTERVAL_MIN, INTERVAL_MAX);
            }
        }
    }

    /// Waits until the next request may be sent. Returns the number of slowdowns so far.
    async fn wait_for_turn(&self) -> u64 {
        let mut last_sent = self.last_sent.lock().await;
        let interval = lock(&self.pace).interval;
        if let Some(last_sent) = last_sent.filter(|_| !interval.is_zero()) {
            sleep_until(last_sent + interval).await;
        }
        *last_sent = Some(Instant::now());
        lock(&self.pace).slowdowns
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::{StreamExt, stream};
    use tokio::time::sleep;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(50);

    /// Makes 1000 requests, 128 at a time, to a store whose `accepts` gets the time. Returns their duration, and the most retries that any
    /// has left to `object_store`.
    async fn read_many(accepts: impl Fn(Duration) -> bool) -> (Duration, usize) {
        let pacer = Pacer::default();
        pacer.send(async || Response::builder().body(())).await.unwrap();
        let began = Instant::now();
        let attempt = async || {
            let status = if accepts(began.elapsed()) { StatusCode::OK } else { StatusCode::TOO_MANY_REQUESTS };
            sleep(ROUND_TRIP).await;
            Response::builder().status(status).body(())
        };
        let read = async |_| {
            let mut retries = 0;
            while pacer.send(&attempt).await.unwrap().status() != StatusCode::OK {
                retries += 1;
            }
            retries
        };

        let retries: Vec<usize> = stream::iter(0..1000).map(read).buffer_unordered(128).collect().await;
        (began.elapsed(), retries.into_iter().max().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn requests_follow_the_limit_of_a_store() {
        for limit in [2, 25, 200] {
            let window = Cell::new((0, 0));
            let accepts = |now: Duration| {
                let count = if window.get().0 == now.as_secs() { window.get().1 + 1 } else { 1 };
                window.set((now.as_secs(), count));
                count <= limit
            };
            let (duration, retries) = read_many(accepts).await;
            assert!(retries == 0 && duration.as_secs() <= 3 * 1000 / limit, "{limit}: {retries} retries, {duration:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn passing_refusals_slow_only_a_few_requests() {
        let (duration, _) = read_many(|now| !(ROUND_TRIP..2 * ROUND_TRIP).contains(&now)).await;
        assert!(duration < Duration::from_secs(1), "{duration:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_without_progress_is_passed_on() {
        let refuse = async || Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(());
        let pacer = Pacer::default();
        let began = Instant::now();
        assert_eq!(pacer.send(refuse).await.unwrap().status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(began.elapsed(), Duration::ZERO);

        pacer.send(async || Response::builder().body(())).await.unwrap();
        futures_util::future::try_join_all((0..128).map(|_| pacer.send(refuse))).await.unwrap();
        assert!((PROGRESS_TIMEOUT..2 * PROGRESS_TIMEOUT).contains(&began.elapsed()), "{:?}", began.elapsed());
    }
}
