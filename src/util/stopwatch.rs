//! Measures the time between the polls of a loop, and leaves out most of any time during which this process was paused.
//!
//! Some loops add up how long a peer has been failing. If this process is paused, that time says nothing about the peer, and must not count
//! against it. Such a loop therefore polls at least once per [`LAP_MAX`], and the time between two polls (a *lap*) never counts for more
//! than that. For a single timeout, see [`silence`](super::silence).

use std::ops::Sub;
use std::time::Duration;

use tokio::time::Instant;

/// The most that one lap counts for.
pub(crate) const LAP_MAX: Duration = Duration::from_secs(1);

/// Measures laps. `T` is a time: an instant, or the duration since any fixed start.
#[derive(Clone, Debug)]
pub(crate) struct Stopwatch<T = Instant> {
    lap_began: Option<T>,
}

impl<T> Default for Stopwatch<T> {
    /// A stopwatch that starts at its first call, which returns zero.
    fn default() -> Self {
        Stopwatch { lap_began: None }
    }
}

impl<T: Copy + Ord + Sub<Output = Duration>> Stopwatch<T> {
    pub fn started_at(now: T) -> Self {
        Stopwatch { lap_began: Some(now) }
    }

    /// Ends a lap, and returns its length, up to [`LAP_MAX`].
    pub fn lap(&mut self, now: T) -> Duration {
        self.lap_began.replace(now).map_or(Duration::ZERO, |began| (now.max(began) - began).min(LAP_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_counts_as_one_lap() {
        let mut stopwatch = Stopwatch::default();
        let laps = [500, 700, 60_000, 60_100, 60_000].map(|now| stopwatch.lap(Duration::from_millis(now)).as_millis());
        assert_eq!(laps, [0, 200, LAP_MAX.as_millis(), 100, 0]);
    }
}
