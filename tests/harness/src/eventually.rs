//! Waiting for a condition.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// The default timeout for waits. It is generous enough for a busy machine, so a test that reaches it is stuck.
pub const TIMEOUT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Repeats `attempt` until it succeeds, and returns its value.
///
/// # Panics
///
/// After `timeout`, with `expectation` and the last error. An attempt in flight is cancelled.
pub async fn eventually<T, E: Display>(expectation: &str, timeout: Duration, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let mut last_error = String::from("the first attempt did not finish");
    let attempts = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last_error = error.to_string(),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let result = tokio::time::timeout(timeout, attempts).await;
    result.unwrap_or_else(|_| panic!("expected within {timeout:?}: {expectation}; last error: {last_error}"))
}

/// Polls until `condition` holds. Unlike [`eventually`], it never cancels an attempt.
///
/// # Panics
///
/// After [`TIMEOUT`], with `expectation`.
pub async fn until(expectation: &str, mut condition: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < TIMEOUT, "expected within {TIMEOUT:?}: {expectation}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
