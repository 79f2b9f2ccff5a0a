//! Incremental removal of a *generation*, the directory of one sled database, that is no longer used.
//!
//! Deleting a large file at once delays every sync of the Raft log. On a file system that is mounted with `discard`, the deletion keeps the
//! disk busy, for a measured 9 ms per 16 MiB. Other file systems block on their journal. sled's file `db` is therefore truncated in steps
//! before the directory is removed.
//!
//! ```text
//! db: 400 MB --shrink--> 399.5 MB --shrink--> ... --remove--> no directory
//! ```
//!
//! Removing a directory needs a file descriptor, and renaming it does not. When descriptors are short, the directory is therefore moved to
//! `trash`, which the next call of `Backend::reclaim` empties. Whatever is left after any other failure, or after a crash, is removed when
//! the store is next opened.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::Result;
use crate::storage::files::{free_bytes, remove_tree};

/// The step size and the pause after each step when space must be reclaimed quickly. A gigabyte takes 0.2 s plus the disk's time.
const QUICK_BYTES: u64 = 16 * 1024 * 1024;
const QUICK_PAUSE: Duration = Duration::from_millis(3);

/// With less free space than this, the disk counts as nearly full. The threshold leaves room for two segments of the Raft log, plus the
/// space that is reserved for a batch.
const FREE_BYTES_LOW: u64 = 256 * 1024 * 1024;

const TRASH: &str = "trash";

/// The directory of a closed generation.
pub(super) struct Retired {
    path: PathBuf,
}

impl Retired {
    pub(super) fn new(path: PathBuf) -> Retired {
        Retired { path }
    }

    /// The remaining size of the `db` file, in bytes.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.path.join("db").metadata().map_or(0, |meta| meta.len())
    }

    /// Whether the disk is so full that writes may soon need this space.
    pub(super) fn is_needed(&self) -> bool {
        free_bytes(&self.path) < FREE_BYTES_LOW
    }

    /// Truncates `db` by `bytes`. Returns false, and frees nothing, if at most `bytes` are left or the truncation fails;
    /// [`remove`](Self::remove) handles the rest.
    pub(super) fn shrink(&self, bytes: u64) -> bool {
        let len = self.disk_bytes().saturating_sub(bytes);
        len > 0 && File::options().write(true).open(self.path.join("db")).and_then(|file| file.set_len(len)).is_ok()
    }

    /// Truncates the rest of `db` in quick steps, sleeping between them, and then removes the directory. A failure is only logged.
    pub(super) fn remove(self) {
        while self.shrink(QUICK_BYTES) {
            std::thread::sleep(QUICK_PAUSE);
        }
        if let Err(error) = remove_or_defer(&self.path) {
            tracing::warn!(%error, "failed to remove an old generation of the state; the next start will retry");
        }
    }
}

/// Removes a directory of the state, or moves it to the trash if there is no descriptor for that.
pub(super) fn remove_or_defer(path: &Path) -> Result<()> {
    remove_tree(path).or_else(|error| {
        let Some(name) = path.file_name().filter(|_| error.is_shortage()) else { return Err(error) };
        let trash = path.with_file_name(TRASH);
        // Ignore the error: `trash` may exist already, and if it is really missing, the rename fails.
        let _ = std::fs::create_dir(&trash);
        std::fs::rename(path, trash.join(name)).map_err(|_| error)
    })
}

/// Removes the trash of a state's directory, if there is any. A failure leaves it for the next call.
pub(super) fn empty_trash(dir: &Path) {
    let _ = remove_tree(&dir.join(TRASH));
}

#[cfg(test)]
mod tests {
    use harness::{in_own_process, without_descriptors};

    use super::*;

    #[tokio::test]
    async fn generation_is_removed_at_once_or_through_the_trash() {
        in_own_process(async {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("gen-0000001");
            let retired = || {
                std::fs::create_dir(&path).unwrap();
                File::create(path.join("db")).unwrap().set_len(2 * QUICK_BYTES).unwrap();
                Retired::new(path.clone())
            };
            let entries = || std::fs::read_dir(dir.path()).unwrap().count();
            retired().remove();
            assert_eq!(entries(), 0);

            let deferred = retired();
            without_descriptors(|| deferred.remove());
            assert!(dir.path().join(TRASH).join("gen-0000001/db").exists());
            empty_trash(dir.path());
            assert_eq!(entries(), 0);
        })
        .await;
    }
}
