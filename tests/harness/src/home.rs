//! The directory of a test's members.

use std::path::Path;

use tempfile::TempDir;

/// A temporary directory, which is kept when the test fails and `QUORATE_CRASH_KEEP` is set.
pub struct Home(TempDir);

impl Home {
    pub fn new(name: &str) -> Home {
        Home::below(&std::env::temp_dir(), name)
    }

    pub(crate) fn below(parent: &Path, name: &str) -> Home {
        let dir = std::fs::create_dir_all(parent).and_then(|()| TempDir::with_prefix_in(format!("quorate-{name}-"), parent));
        Home(dir.unwrap_or_else(|error| panic!("failed to create a directory in {}: {error}", parent.display())))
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
