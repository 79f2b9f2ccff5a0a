//! Tests the test server, both as a library and as a process with its control API. `tests/test-packages/run` covers the packages for other
//! languages.

mod library;
mod process;

/// Timeout for waits. Only a failing test reaches it.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(90);
