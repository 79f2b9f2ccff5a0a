//! The test server: as a library, and as a process with its control API. `tests/test-packages/run` covers the packages for other languages.

mod library;
mod process;

/// Ends a wait that would never succeed.
const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(90);
