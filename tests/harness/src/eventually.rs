//! Waiting for a condition.

use std::fmt::Display;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
