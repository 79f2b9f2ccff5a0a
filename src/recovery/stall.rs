//! Decides when a command has stalled. Only a new minimum of the remaining work counts as progress, so an oscillating cluster cannot keep a
//! command running.

use std::time::Duration;

use tokio::time::Instant;

pub(crate) struct StallTimer {
    timeout: Duration,
    least_remaining: usize,
    progress_at: Instant,
}

impl StallTimer {
    pub fn start(timeout: Duration) -> StallTimer {
        StallTimer { timeout, least_remaining: usize::MAX, progress_at: Instant::now() }
    }

    /// Records the number of steps that remain.
    pub fn record(&mut self, remaining: usize) {
        if remaining < self.least_remaining {
            *self = StallTimer { least_remaining: remaining, ..StallTimer::start(self.timeout) };
        }
    }

    pub fn is_stalled(&self) -> bool {
        self.progress_at.elapsed() >= self.timeout
    }
}
