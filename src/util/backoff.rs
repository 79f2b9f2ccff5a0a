//! Exponential backoff: the delays between the attempts of an operation that keeps failing.
//!
//! ```text
//! Backoff::new(50 ms, 1 s)    50, 100, 200, 400, 800, 1000, 1000, ... ms
//! ```
//!
//! # Caveats
//! - Jitter comes from the system's generator, not from a simulation's seed. Code that must be reproducible uses [`Backoff::next_delay`].

use std::time::Duration;

use tokio::time::Instant;

/// A sequence of delays that double up to a maximum. The caller does the sleeping.
#[derive(Debug)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
    /// The time after which [`next_delay_at`](Self::next_delay_at) starts the sequence again.
    reset_after: Option<Instant>,
}

impl Backoff {
    /// The first delay is `first`, even if that exceeds `max`.
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max, next: first, reset_after: None }
    }

    /// Starts the sequence again, as after a success.
    pub fn reset(&mut self) {
        *self = Backoff::new(self.first, self.max);
    }

    /// Returns the next delay, and doubles the one after it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }

    /// The next delay plus a random part of up to half of it, so that clients do not all retry at once.
    pub fn next_jittered(&mut self) -> Duration {
        let delay = self.next_delay();
        delay + rand::random_range(Duration::ZERO..=delay / 2)
    }

    /// The delay after a failure at `now`, for an operation that runs until it fails. If the last attempt ran for longer than the maximum
    /// delay, it counts as a success, and the sequence starts again.
    pub fn next_delay_at(&mut self, now: Instant) -> Duration {
        if self.reset_after.is_some_and(|after| now > after) {
            self.reset();
        }
        let delay = self.next_delay();
        self.reset_after = Some(now + delay + self.max);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn millis<const N: usize>(backoff: &mut Backoff) -> [u128; N] {
        std::array::from_fn(|_| backoff.next_delay().as_millis())
    }

    #[test]
    fn delays_double_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::new(50 * MS, 1000 * MS);
        assert_eq!(millis(&mut backoff), [50, 100, 200, 400, 800, 1000, 1000]);
        backoff.reset();
        assert_eq!(millis(&mut backoff), [50, 100]);
    }

    #[test]
    fn first_delay_is_not_capped() {
        assert_eq!(millis(&mut Backoff::new(50 * MS, 20 * MS)), [50, 20, 20]);
    }

    #[test]
    fn jitter_adds_up_to_half_and_does_not_accumulate() {
        let mut backoff = Backoff::new(100 * MS, 400 * MS);
        let jittered: Vec<Duration> = (0..100).map(|_| backoff.next_jittered()).collect();
        for (delay, base) in jittered.iter().zip([100, 200].into_iter().chain(std::iter::repeat(400))) {
            assert!((base * MS..=base * MS * 3 / 2).contains(delay), "{delay:?} for {base} ms");
        }
        assert!(jittered[2..].iter().any(|delay| *delay != jittered[2]));
    }

    #[test]
    fn sequence_restarts_after_a_run_longer_than_the_maximum() {
        let mut backoff = Backoff::new(10 * MS, 300 * MS);
        let mut now = Instant::now();
        let delays = [0, 0, 300, 301, 0].map(|run_ms: u32| {
            now += run_ms * MS;
            let delay = backoff.next_delay_at(now);
            now += delay;
            delay.as_millis()
        });
        assert_eq!(delays, [10, 20, 40, 10, 20]);
    }
}
