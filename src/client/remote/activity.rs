//! Timeouts by progress: a response that is still arriving is not cut off.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use crate::client::runtime::Timers;
use crate::error::{Error, Result};
use crate::util::sync::lock;

/// The time at which something last happened, such as the arrival of a response's bytes. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Activity(Arc<Mutex<Option<Instant>>>);

impl Activity {
    pub fn record(&self) {
        *lock(&self.0) = Some(Instant::now());
    }

    pub fn last(&self) -> Option<Instant> {
        *lock(&self.0)
    }

    pub fn is_within(&self, age: Duration) -> bool {
        self.last().is_some_and(|last| last.elapsed() < age)
    }

    /// Awaits a future for `limit`, and beyond that until there has been no activity for `silence`.
    ///
    /// # Errors
    /// As [`Timers::timeout`].
    pub async fn timeout<T>(
        &self,
        timers: &Timers,
        limit: Option<Duration>,
        silence: Duration,
        future: impl Future<Output = T>,
    ) -> Result<T> {
        let mut future = pin!(future);
        let mut limit = limit;
        loop {
            match timers.timeout(limit, &mut future).await {
                Err(Error::Timeout) if self.is_within(silence) => limit = self.last().map(|last| silence.saturating_sub(last.elapsed())),
                outcome => return outcome,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Handle;

    use super::*;
    use crate::client::runtime::RuntimeShutdown;

    #[tokio::test(start_paused = true)]
    async fn timeout_counts_from_the_last_activity() {
        let timers = Timers::new(Handle::current(), RuntimeShutdown::default());
        let limit = Duration::from_secs(5);
        for (chunks, expected_secs) in [(0, 5), (1, 9), (10, 45)] {
            let activity = Activity::default();
            let began = Instant::now();
            let stalling = async {
                for _ in 0..chunks {
                    tokio::time::sleep(Duration::from_secs(4)).await;
                    activity.record();
                }
                std::future::pending::<()>().await;
            };
            assert!(matches!(activity.timeout(&timers, Some(limit), limit, stalling).await, Err(Error::Timeout)));
            assert_eq!(began.elapsed().as_secs(), expected_secs);
        }
    }
}
