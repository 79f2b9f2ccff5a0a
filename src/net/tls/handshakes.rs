//! The limits on the handshakes of one acceptor.
//!
//! A handshake alternates between waiting for its client and waiting for the acceptor's [threads](super::workers). Only the wait for the
//! client counts towards its timeout, so many clients that reconnect at once are served in order, however long that takes. The server's
//! *first answer* needs a costly signature, so a handshake waits for a *turn* before the threads compute that answer. The diagram shows
//! which phases count.
//!
//! ```text
//! the client's hello -> a turn -> first answer -> the client's certificate -> its verification
//!      counted              not counted                  counted                not counted
//! ```

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use crate::telemetry::metrics::CloseReason;
use crate::util::stopwatch::{LAP_MAX, Stopwatch};

/// How long a handshake may wait for its client in total. Beyond it the connection is closed.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The port is *crowded* while the handshakes that wait for their clients outnumber either [`WAITING_MAX`] or the port's [`FreePlaces`].
/// The timeout is then [`CROWDED_TIMEOUT`]. Clients that never finish thus give up their connections sooner, so that they do not lock
/// others out.
pub(super) const WAITING_MAX: usize = 512;
const CROWDED_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum handshakes whose first answer is queued for the threads. Further ones wait for a turn. The threads thus finish handshakes while
/// they begin others, instead of answering the whole crowd before they finish the first.
const TURNS_MAX: usize = 32;

/// Returns the number of further connections that the port would admit.
pub(crate) type FreePlaces<'a> = &'a (dyn Fn() -> usize + Sync);

pub(super) struct Handshakes {
    /// The number of handshakes that are waiting for their clients.
    waiting: AtomicUsize,
    turns: Semaphore,
}

impl Default for Handshakes {
    fn default() -> Self {
        Handshakes { waiting: AtomicUsize::new(0), turns: Semaphore::new(TURNS_MAX) }
    }
}

impl Handshakes {
    /// Waits for a turn to queue a handshake's first answer; see [`TURNS_MAX`]. The turn lasts until the result is dropped. The result is
    /// always `Some`, because the semaphore is never closed.
    pub async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.turns.acquire().await.ok()
    }

    /// Awaits an event that depends on the client, and adds the time to the handshake's total in `waited`.
    ///
    /// # Errors
    /// The reason to close the connection, if the total is too long.
    pub async fn wait_for_client<F: Future>(
        &self,
        waited: &mut Duration,
        free: FreePlaces<'_>,
        event: F,
    ) -> Result<F::Output, CloseReason> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        let mut event = pin!(event);
        // Wait in short laps. Each counts for at most `LAP_MAX`, so that a pause of this process is not blamed on the client.
        let mut stopwatch = Stopwatch::started_at(Instant::now());
        while *waited < HANDSHAKE_TIMEOUT {
            let outcome = timeout(LAP_MAX, event.as_mut()).await;
            *waited += stopwatch.lap(Instant::now());

            if let Ok(output) = outcome {
                return Ok(output);
            }
            if *waited >= CROWDED_TIMEOUT && self.waiting.load(Ordering::Relaxed) > WAITING_MAX.min(free()) {
                return Err(CloseReason::TooManyHandshakes);
            }
        }
        Err(CloseReason::HandshakeTimeout)
    }
}

/// A guard that decrements `Handshakes::waiting` when it is dropped.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{advance, sleep};

    use super::*;

    /// The outcomes of `count` handshakes whose clients answer after `delay`.
    async fn crowd(count: usize, delay: Duration) -> Vec<Result<(), CloseReason>> {
        let handshakes = &Handshakes::default();
        let handshake = |_| async move {
            let mut waited = Duration::ZERO;
            handshakes.wait_for_client(&mut waited, &|| usize::MAX, sleep(delay)).await
        };
        join_all((0..count).map(handshake)).await
    }

    #[tokio::test(start_paused = true)]
    async fn excess_of_stalled_handshakes_is_closed_early() {
        let outcomes = crowd(WAITING_MAX + 100, 2 * CROWDED_TIMEOUT).await;
        assert_eq!(outcomes.iter().filter(|outcome| **outcome == Err(CloseReason::TooManyHandshakes)).count(), 100);
        assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), WAITING_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn crowd_of_distant_clients_is_not_closed() {
        assert!(crowd(4 * WAITING_MAX, CROWDED_TIMEOUT / 2).await.iter().all(Result::is_ok));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_handshakes_give_up_a_small_port() {
        const PLACES: usize = 100;
        let handshakes = &Handshakes::default();
        let free = &|| PLACES - handshakes.waiting.load(Ordering::Relaxed);
        for (delay, closed) in [(2 * CROWDED_TIMEOUT, PLACES / 2), (CROWDED_TIMEOUT / 2, 0)] {
            let handshake = |_| async move {
                let mut waited = Duration::ZERO;
                handshakes.wait_for_client(&mut waited, free, sleep(delay)).await
            };
            let outcomes = join_all((0..PLACES).map(handshake)).await;
            assert_eq!(outcomes.iter().filter(|outcome| outcome.is_err()).count(), closed);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn trickling_client_times_out() {
        let handshakes = Handshakes::default();
        let began = Instant::now();
        let mut waited = Duration::ZERO;
        while handshakes.wait_for_client(&mut waited, &|| usize::MAX, sleep(LAP_MAX / 2)).await.is_ok() {}
        assert_eq!(began.elapsed(), HANDSHAKE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn own_pause_does_not_count_against_a_handshake() {
        let answer_after_pause = async {
            advance(6 * HANDSHAKE_TIMEOUT).await;
            sleep(Duration::from_millis(10)).await;
        };
        let mut waited = Duration::ZERO;
        assert_eq!(Handshakes::default().wait_for_client(&mut waited, &|| usize::MAX, answer_after_pause).await, Ok(()));
    }
}
