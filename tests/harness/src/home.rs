//! The directory of a test's members.

use std::path::Path;

use tempfile::TempDir;

/// The free space in `/dev/shm` from which it is used.
const MEMORY_BYTES_MIN: u64 = 8 << 30;

/// A temporary directory, which is kept when the test fails and `QUORATE_CRASH_KEEP` is set.
pub struct Home(TempDir);

impl Home {
    pub fn new(name: &str) -> Home {
        Home::below(&std::env::temp_dir(), name)
    }

    /// A directory in memory, if there is enough of it.
    pub fn in_memory(name: &str) -> Home {
        let has_memory = rustix::fs::statvfs("/dev/shm").is_ok_and(|stat| stat.f_bavail * stat.f_frsize >= MEMORY_BYTES_MIN);
        if has_memory { Home::below(Path::new("/dev/shm"), name) } else { Home::new(name) }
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
