//! Spreads logins out while other clients write.
//!
//! A password that was verified lately costs nothing to verify again, so clients that log in before each request can fill the log with
//! thousands of logins a second, and every write waits behind them.
//!
//! ```text
//! the revision has changed since the last login     wait for PAUSE, one login after the other
//! it has not                                        go on at once
//! ```

use std::time::Duration;

use tokio::sync::Mutex;

/// Between two logins while the store is written.
const PAUSE: Duration = Duration::from_millis(2);

/// No login waits longer, however many are before it. Clients give up after two seconds.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// See the module's head.
#[derive(Default)]
pub(super) struct LoginPacer {
    /// The revision at the last login's turn.
    last: Mutex<i64>,
}

impl LoginPacer {
    pub async fn turn(&self, revision: impl Fn() -> i64) {
        let turn = async {
            let mut last = self.last.lock().await;
            if std::mem::replace(&mut *last, revision()) != *last {
                tokio::time::sleep(PAUSE).await;
            }
        };
        // Too late is a turn, too.
        let _ = tokio::time::timeout(WAIT_MAX, turn).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn logins_wait_only_beside_writes_and_not_for_long() {
        for (logins, writes_per_ms, took) in [(100, 0, PAUSE), (100, 1, 100 * PAUSE), (5000, 1, WAIT_MAX)] {
            let (pacer, began) = (LoginPacer::default(), Instant::now());
            let revision = || 1 + writes_per_ms * began.elapsed().as_millis() as i64;
            futures_util::future::join_all((0..logins).map(|_| pacer.turn(revision))).await;
            assert_eq!(began.elapsed(), took);
        }
    }
}
