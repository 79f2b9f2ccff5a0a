//! A safety copy of a *generation* (the directory of one sled database), retained until the generation is known to be intact.
//!
//! sled keeps its data in a log, the file `db`. It modifies the files that it opens, and overwrites whatever follows the point that it
//! considers the end of that log; see [`log_check`](super::log_check). A directory whose log may be damaged is therefore copied before it
//! is opened. The copy is removed once the state is verified. If the state is rejected, the copy replaces the directory, so a failed start
//! leaves the files unchanged for a retry, another release, or a manual repair.
//!
//! ```text
//! gen-0000002.keep.tmp/   a copy that is being created or removed: ignored
//! gen-0000002.keep/       a complete and synced copy: while it exists, it takes precedence over gen-0000002/
//! gen-0000002.undone/     the files that a failed start modified: about to be removed
//! ```

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use super::log_check::LogFindings;
use super::retired::remove_or_defer;
use crate::error::{Error, Result};
use crate::storage::files::{copy_dir, remove_tree, sync_dir};

/// The largest log that is copied merely because it has an *ambiguous end*: its last bytes may be either harmless old content or a damaged
/// message. Most starts find such an end. A copy takes time and space, so a larger log is copied only if it lacks its
/// [summary](super::summary), or is *suspect*: it has definitely changed since sled wrote it.
const COPY_BYTES: u64 = 64 * 1024 * 1024;

/// A copy of the directory `path`, stored next to it.
#[derive(Debug)]
pub(super) struct RetainedCopy {
    path: PathBuf,
}

impl RetainedCopy {
    /// Copies a generation if its log may be damaged, or if it may be opened without the [summary](super::summary) of its pages, in which
    /// case sled might erase the log. Returns `None` if no copy is needed, or if the disk has no room for a merely precautionary one.
    ///
    /// # Errors
    /// `Io`.
    pub fn make_if_suspect(path: &Path, log: &LogFindings, lacks_summary: bool) -> Result<Option<RetainedCopy>> {
        let db = path.join("db");
        // A missing file is reported later, when the database is opened.
        let Ok(meta) = fs::metadata(&db) else { return Ok(None) };
        let LogFindings { suspect, ambiguous_end, .. } = *log;
        // A copy is made in three cases: the log is suspect, it lacks its summary, or it is small and has an ambiguous end.
        if let Some((offset, what)) = suspect {
            // Only warn: a power cut in the middle of a write also leaves a suspect log, but is not corruption.
            tracing::warn!(path = %db.display(), offset, what, "the state's log may be damaged; keeping a copy until it is verified");
        } else if !lacks_summary && (!ambiguous_end || meta.len() > COPY_BYTES) {
            return Ok(None);
        }
        match RetainedCopy::make(path) {
            // If the log only has an ambiguous end, the copy is a precaution, and a full disk must not prevent the start.
            Err(error) if error.is_disk_full() && suspect.is_none() && !lacks_summary => {
                tracing::warn!(path = %db.display(), "no space for a copy of the state's log, opening the state without a copy");
                Ok(None)
            }
            made => made.map(Some),
        }
    }

    /// Copies the directory with its content, and syncs the copy.
    ///
    /// # Errors
    /// `Io`; the partial copy is then removed.
    pub fn make(path: &Path) -> Result<RetainedCopy> {
        let unfinished = beside(path, ".keep.tmp");
        let made = copy_dir(path, &unfinished).and_then(|()| {
            rename(&unfinished, &beside(path, ".keep"))?;
            sync_beside(path)
        });
        if let Err(err) = made {
            // The next start tries again.
            let _ = remove_tree(&unfinished);
            return Err(err);
        }
        Ok(RetainedCopy { path: path.to_owned() })
    }

    /// Cleans up after an interrupted start: if a retained copy exists, it replaces the generation's directory.
    ///
    /// # Errors
    /// `Io`.
    pub fn recover(path: &Path) -> Result<()> {
        remove_tree(&beside(path, ".keep.tmp"))?;
        if beside(path, ".keep").exists() {
            tracing::warn!(path = %path.display(), "the last start did not finish: restoring the state from its retained copy");
            RetainedCopy { path: path.to_owned() }.restore()?;
        }
        remove_tree(&beside(path, ".undone"))
    }

    /// Removes the copy, once the generation is known to be intact.
    ///
    /// # Errors
    /// `Io`; the next start may then still restore the copy.
    pub fn release(self) -> Result<()> {
        let kept = beside(&self.path, ".keep");
        let unfinished = beside(&self.path, ".keep.tmp");
        // Rename the copy first, because a partly removed copy must not be restored.
        rename(&kept, &unfinished)?;
        sync_beside(&self.path)?;
        if let Err(error) = remove_or_defer(&unfinished) {
            tracing::warn!(%error, "failed to remove an obsolete copy of the state; the next start will retry");
        }
        Ok(())
    }

    /// Replaces the generation's directory with the copy.
    ///
    /// # Errors
    /// `Io`; the next start tries again.
    pub fn restore(self) -> Result<()> {
        let undone = beside(&self.path, ".undone");
        if self.path.exists() {
            remove_tree(&undone)?;
            rename(&self.path, &undone)?;
        }
        rename(&beside(&self.path, ".keep"), &self.path)?;
        sync_beside(&self.path)?;
        remove_tree(&undone)
    }
}

fn beside(path: &Path, ending: &str) -> PathBuf {
    let mut name = path.file_name().map_or_else(OsString::new, OsString::from);
    name.push(ending);
    path.with_file_name(name)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|err| Error::io("rename", from, err))
}

/// Makes renames in the parent directory durable.
fn sync_beside(path: &Path) -> Result<()> {
    sync_dir(path.parent().unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn generation(dir: &Path) -> PathBuf {
        let path = dir.join("gen-0000001");
        fs::create_dir_all(path.join("blobs")).unwrap();
        fs::write(path.join("db"), "as it was").unwrap();
        path
    }

    #[test]
    fn copy_is_released_or_restored() {
        let dir = tempfile::tempdir().unwrap();
        let path = generation(dir.path());
        let kept = RetainedCopy::make(&path).unwrap();
        fs::write(path.join("db"), "changed").unwrap();
        kept.release().unwrap();
        assert_eq!((fs::read_to_string(path.join("db")).unwrap().as_str(), names(dir.path())), ("changed", vec!["gen-0000001".into()]));
        let kept = RetainedCopy::make(&path).unwrap();
        fs::write(path.join("db"), "changed again").unwrap();
        fs::write(path.join("snap.1"), "new").unwrap();
        kept.restore().unwrap();
        assert_eq!((fs::read_to_string(path.join("db")).unwrap().as_str(), names(dir.path())), ("changed", vec!["gen-0000001".into()]));
        assert_eq!(names(&path), ["blobs", "db"]);
    }

    #[test]
    fn every_interrupted_step_is_recovered() {
        // The directories that a killed process leaves, and the content that the generation has after recovery.
        let whole: &[(&[&str], &str)] = &[
            (&["gen-0000001.keep.tmp"], "as it was"),
            (&["gen-0000001.keep"], "kept"),
            (&["gen-0000001.keep", "gen-0000001.undone"], "kept"),
            (&["gen-0000001.undone"], "as it was"),
            (&[], "as it was"),
        ];
        for (others, expected) in whole {
            for gone in [false, true] {
                let dir = tempfile::tempdir().unwrap();
                let path = generation(dir.path());
                for other in *others {
                    fs::create_dir(dir.path().join(other)).unwrap();
                    fs::write(dir.path().join(other).join("db"), "kept").unwrap();
                }
                // The directory itself is missing only between the two renames of a restore.
                if gone {
                    if *expected != "kept" {
                        continue;
                    }
                    fs::remove_dir_all(&path).unwrap();
                }
                RetainedCopy::recover(&path).unwrap();
                assert_eq!((&*fs::read_to_string(path.join("db")).unwrap(), names(dir.path())), (*expected, vec!["gen-0000001".into()]));
            }
        }
    }
}
