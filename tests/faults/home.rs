//! The directory of a test's members.

use std::path::Path;

use tempfile::TempDir;

/// A temporary directory, which is kept when the test fails and `QUORATE_CRASH_KEEP` is set.
pub struct Home(TempDir);

impl Home {
    pub fn new(name: &str) -> Home {
        let dir = tempfile::Builder::new().prefix(&format!("quorate-crash-{name}-")).tempdir();
        Home(dir.expect("a temporary directory"))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        if std::thread::panicking() && std::env::var_os("QUORATE_CRASH_KEEP").is_some() {
            self.0.disable_cleanup(true);
            eprintln!("kept: {}", self.path().display());
        }
    }
}
