//! Rate-limited log lines, for warnings that every request may trigger.
//!
//! When a disk stalls, all requests become slow at once, and a log line for each request would only add to the load.
//!
//! ```text
//! 10.0 s  a slow request    logged with unreported=0
//! 10.1 s  another one       only counted
//! 11.2 s  another one       logged with unreported=1
//! ```

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::util::sync::lock;

/// The minimum time between two lines.
const INTERVAL: Duration = Duration::from_secs(1);

/// Admits one line per [`INTERVAL`], and counts the rest. Each kind of warning has its own limiter.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter(Mutex<Admitted>);

#[derive(Debug, Default)]
struct Admitted {
    last: Option<Instant>,
    unreported: u64,
}

impl LogLimiter {
    /// Returns `Some` if a line may be logged now, with the number of lines suppressed since the last one.
    pub fn admit(&self) -> Option<u64> {
        let now = Instant::now();
        let mut admitted = lock(&self.0);
        if admitted.last.is_some_and(|last| now.duration_since(last) < INTERVAL) {
            admitted.unreported += 1;
            return None;
        }
        admitted.last = Some(now);
        Some(std::mem::take(&mut admitted.unreported))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn admits_one_line_a_second() {
        let limiter = LogLimiter::default();
        let began = Instant::now();
        let mut admitted = Vec::new();
        for ms in [0, 1, 999, 1000, 1500, 5000, 6000] {
            tokio::time::sleep_until(began + Duration::from_millis(ms)).await;
            admitted.push(limiter.admit());
        }
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1), Some(0)]);
    }
}
