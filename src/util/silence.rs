//! Timeouts on a peer that do not blame it for a pause of this process.
//!
//! When a process resumes after a pause, its timers expire before it has looked at its sockets. An ordinary timeout then fires although the
//! peer's answer has been waiting all along. Here, the last part of a timeout starts only once the process runs again:
//!
//! ```text
//! limit 10 s     0 s  the wait begins
//!                1 s  the process is paused; the answer arrives
//!               60 s  the process resumes; the first 9 s have expired
//!               61 s  the timeout would fire, but the answer has been read
//! ```

use std::time::Duration;

use tokio::time::sleep;

/// The length of a timeout's last part. A short timeout uses half of its length instead.
const LAST_PART: Duration = Duration::from_secs(1);

/// Sleeps for `limit`. If the process is paused meanwhile, the sleep may end later, so that its last part runs after the pause.
pub(crate) async fn silence(limit: Duration) {
    let last_part = LAST_PART.min(limit / 2);
    // The second sleep starts only when the process runs, which gives it time to read its sockets after a pause.
    sleep(limit - last_part).await;
    sleep(last_part).await;
}

/// Awaits `future`, which waits for a peer. Returns `None` after a [`silence`] of `limit`.
pub(crate) async fn unless_silent<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = silence(limit) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::{Instant, advance};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn silence_lasts_as_long_as_its_limit() {
        let began = Instant::now();
        assert_eq!(unless_silent(LIMIT, pending::<()>()).await, None);
        assert_eq!(began.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn own_pause_is_not_silence() {
        let answer_after_pause = async {
            sleep(Duration::from_secs(1)).await;
            advance(6 * LIMIT).await;
            sleep(Duration::from_millis(10)).await;
        };
        assert_eq!(unless_silent(LIMIT, answer_after_pause).await, Some(()));
    }
}
