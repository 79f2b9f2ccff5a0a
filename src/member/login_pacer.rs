//! Rate-limits logins while other clients write.
//!
//! Each login is a command in the Raft log. A recently verified password is cached, and costs nothing to verify again. So clients that log
//! in before each request could fill the log with thousands of logins per second, which would delay every write.
//!
//! ```text
//! the revision has changed since the last login     wait for PAUSE, one login at a time
//! the revision is unchanged                         proceed immediately
//! ```

use std::time::Duration;

use tokio::sync::Mutex;

/// The delay between two logins while the store is being written.
const PAUSE: Duration = Duration::from_millis(2);

/// The maximum delay of a login, however long the queue. Clients time out after two seconds.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Spaces out logins while the store is being written.
#[derive(Default)]
pub(super) struct LoginPacer {
    /// The store revision that the previous login saw.
    last: Mutex<i64>,
}

impl LoginPacer {
    pub async fn turn(&self, revision: impl Fn() -> i64) {
        let turn = async {
            let mut last = self.last.lock().await;
            let previous = std::mem::replace(&mut *last, revision());
            if previous != *last {
                tokio::time::sleep(PAUSE).await;
            }
        };
        // On timeout, the login proceeds anyway.
        let _ = tokio::time::timeout(WAIT_MAX, turn).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn logins_are_delayed_only_during_writes_and_up_to_limit() {
        for (logins, writes_per_ms, took) in [(100, 0, PAUSE), (100, 1, 100 * PAUSE), (5000, 1, WAIT_MAX)] {
            let pacer = LoginPacer::default();
            let began = Instant::now();
            let revision = || 1 + writes_per_ms * began.elapsed().as_millis() as i64;
            futures_util::future::join_all((0..logins).map(|_| pacer.turn(revision))).await;
            assert_eq!(began.elapsed(), took);
        }
    }
}
