//! Decides when a command has stalled. Only a new low of the remaining work is progress, so a cluster that goes back and forth cannot keep
//! a command running.

use std::time::Duration;

use tokio::time::Instant;

/// How long a command waits without progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct StallTimer {
    least_remaining: usize,
    progress_at: Instant,
}

impl StallTimer {
    pub fn start() -> StallTimer {
        StallTimer { least_remaining: usize::MAX, progress_at: Instant::now() }
    }

    /// Records the number of steps that remain.
    pub fn record(&mut self, remaining: usize) {
        if remaining < self.least_remaining {
            *self = StallTimer { least_remaining: remaining, progress_at: Instant::now() };
        }
    }

    pub fn is_stalled(&self) -> bool {
        self.progress_at.elapsed() >= STALL_TIMEOUT
    }
}
