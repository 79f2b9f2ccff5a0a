//! Replaces the content of a directory by several renames, where one atomic exchange is not possible.
//!
//! The content consists of several [`Parts`], each a file or a subdirectory. One part is the *marker*, a file that shows that the others
//! are complete. The caller first *stages* the new parts: it writes them to the subdirectory `restoring`. The *installation* then moves the
//! old parts to the subdirectory `old-<time>`, and the staged parts into their place. After a crash, [`Parts::finish_interrupted`]
//! completes the installation.
//!
//! # Invariants
//! - Each rename is on disk before the next, so a power cut leaves the state after a complete step.
//! - If a step fails, the earlier ones are undone.
//! - The old marker is moved out first, and the new marker is moved in last. So a directory with a marker never has a mix of old and new
//!   parts.
//! - The marker is also staged last. So if the staging directory has a marker, all new parts were written, and each is either still staged
//!   or already in place.
//!
//! # Caveats
//! - After a crash, old parts can be mistaken for new ones that have already arrived. `finish_interrupted` takes the parts in the directory
//!   for old only if one of them has the name of a staged part. So if the old content had only optional parts, none of which the new
//!   content has, a crash before the first rename leaves them in place.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{RESTORING, free_names};
use crate::error::{Error, Result};
use crate::storage::files::{self, parent_of};

/// Renames a file or a directory. Tests supply one that fails.
pub(super) type Rename<'a> = &'a dyn Fn(&Path, &Path) -> io::Result<()>;

pub(super) const RENAME: Rename<'static> = &|from, to| fs::rename(from, to);

/// Renames the first path of each pair to the second, in order.
///
/// # Errors
/// `Io` if nothing has changed. `Failed`, with the location of the files, if a step could not be undone.
pub(super) fn rename_all(moves: &[(PathBuf, PathBuf)], rename: Rename<'_>) -> Result<()> {
    let sync = |from: &Path, to: &Path| files::sync_dir(parent_of(to)).and_then(|()| files::sync_dir(parent_of(from)));
    let mut done = 0;
    let outcome = moves.iter().try_for_each(|(from, to)| {
        rename(from, to).map_err(|err| Error::io("rename", from, err))?;
        done += 1;
        sync(from, to)
    });
    let Err(why) = outcome else { return Ok(()) };

    for (from, to) in moves[..done].iter().rev() {
        rename(to, from).map_err(|err| {
            let (from, to) = (from.display(), to.display());
            Error::Failed(format!("the restore has failed: {why}; and it could not be undone: {err}. Rename {to} back to {from}"))
        })?;
        // The failure of a sync may be the reason for the rollback, and must not end it.
        let _ = sync(from, to);
    }
    Err(why)
}

/// The entries of a directory that are replaced together. The caller holds the directory's lock, writes the new entries to the subdirectory
/// [`RESTORING`], and must write the marker last.
pub(crate) struct Parts {
    /// The file whose presence shows that the other parts are complete.
    pub marker: &'static str,
    /// The other required part.
    pub data: &'static str,
    /// The parts that may be missing.
    pub optional: &'static [&'static str],
}

impl Parts {
    /// Creates the empty staging directory, and returns it.
    pub fn begin(&self, dir: &Path) -> Result<PathBuf> {
        self.discard(dir)?;
        let staging = dir.join(RESTORING);
        files::make_dir(&staging).map(|()| staging)
    }

    /// Removes the staging directory. The marker goes first, so that a partly removed directory is not mistaken for a complete one.
    pub fn discard(&self, dir: &Path) -> Result<()> {
        let marker = dir.join(RESTORING).join(self.marker);
        files::if_existing(fs::remove_file(&marker)).map_err(|err| Error::io("remove", &marker, err))?;
        files::remove_tree(&dir.join(RESTORING))
    }

    /// Replaces all parts with the staged ones. Returns the directory that now holds the old parts, if there were any.
    ///
    /// # Errors
    /// As [`rename_all`].
    pub fn install(&self, dir: &Path) -> Result<Option<PathBuf>> {
        self.install_with(dir, RENAME)
    }

    fn install_with(&self, dir: &Path, rename: Rename<'_>) -> Result<Option<PathBuf>> {
        // The required parts are listed even if they are missing, so that their rename fails and the installation is rolled back.
        let new = [vec![self.marker, self.data], present(self.optional, &dir.join(RESTORING))].concat();
        self.swap(dir, present(&self.all(), dir), &new, rename)
    }

    /// Completes an installation that was interrupted between its first and its last rename. Returns whether there was one.
    ///
    /// # Errors
    /// As [`rename_all`].
    pub fn finish_interrupted(&self, dir: &Path) -> Result<bool> {
        // Only the parts that are still staged have to be moved. The other new parts are in place already.
        let new = present(&self.all(), &dir.join(RESTORING));
        // An installation was interrupted only if the old marker is gone, and the new one is still staged.
        if dir.join(self.marker).exists() || !new.contains(&self.marker) {
            return Ok(false);
        }
        // All old parts leave before any new part arrives. So if the name of a staged part is still taken, every part in `dir` is old.
        let old = if present(&new, dir).is_empty() { Vec::new() } else { present(&self.all(), dir) };
        self.swap(dir, old, &new, RENAME).map(|_| true)
    }

    fn all(&self) -> Vec<&'static str> {
        [&[self.marker, self.data][..], self.optional].concat()
    }

    /// Moves the `old` parts aside, and the `new` ones into place. Each list begins with the marker, if it contains the marker. The marker
    /// must leave first and arrive last, so `new` is moved in reverse order.
    fn swap(&self, dir: &Path, mut old: Vec<&'static str>, new: &[&'static str], rename: Rename<'_>) -> Result<Option<PathBuf>> {
        // The marker leaves first. The parts that share their name with a new one leave last, because they show `finish_interrupted` that
        // old parts remain.
        old.sort_by_key(|part| (*part != self.marker, new.contains(part)));

        // `aside` is a new subdirectory for the old parts: `old-<time>`, the second of the free names.
        let aside = (!old.is_empty()).then(|| free_names(dir).1);
        if let Some(aside) = &aside {
            fs::create_dir(aside).map_err(|err| Error::io("create directory", aside, err))?;
        }

        let away = aside.iter().flat_map(|aside| old.iter().map(|part| (dir.join(part), aside.join(part))));
        let into = new.iter().rev().map(|part| (dir.join(RESTORING).join(part), dir.join(part)));
        // On failure, remove `aside`. That succeeds only if the rollback has emptied it, so no old part is lost.
        rename_all(&away.chain(into).collect::<Vec<_>>(), rename).inspect_err(|_| drop(aside.as_ref().map(fs::remove_dir)))?;

        // If this fails, the next restore removes the staging directory.
        let _ = self.discard(dir);
        Ok(aside)
    }
}

/// Those of `parts` that exist in `dir`, in the same order.
fn present(parts: &[&'static str], dir: &Path) -> Vec<&'static str> {
    parts.iter().copied().filter(|part| dir.join(part).exists()).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::super::OLD;
    use super::*;

    const PARTS: Parts = Parts { marker: "marker", data: "data", optional: &["extra"] };

    /// Each part leaves, and each arrives.
    const RENAMES: usize = 6;

    /// Installs the parts `new` over a full set of old ones. The renames for which `fails` holds, counted from 0, have no effect.
    fn install(new: &[&str], fails: impl Fn(usize) -> bool) -> (tempfile::TempDir, Result<Option<PathBuf>>) {
        let dir = tempfile::tempdir().unwrap();
        let staging = PARTS.begin(dir.path()).unwrap();
        for part in PARTS.all() {
            fs::write(dir.path().join(part), "old").unwrap();
        }
        for part in new {
            fs::write(staging.join(part), "new").unwrap();
        }

        let count = Cell::new(0);
        let outcome = PARTS.install_with(dir.path(), &|from, to| {
            if fails(count.replace(count.get() + 1)) { Err(io::Error::other("it fails")) } else { fs::rename(from, to) }
        });
        (dir, outcome)
    }

    fn texts(dir: &Path) -> Vec<String> {
        PARTS.all().iter().filter_map(|part| fs::read_to_string(dir.join(part)).ok()).collect()
    }

    fn texts_set_aside(dir: &Path) -> Vec<String> {
        files::list_with_prefix(dir, OLD).unwrap().iter().flat_map(|(_, aside)| texts(aside)).collect()
    }

    #[test]
    fn installation_is_completed_after_a_crash_at_any_rename() {
        for crash in 0..=RENAMES {
            // After a crash, nothing is undone either.
            let (dir, _) = install(&PARTS.all(), |rename| rename >= crash);
            let dir = dir.path();
            assert_eq!(PARTS.finish_interrupted(dir).unwrap(), (1..RENAMES).contains(&crash), "{crash}");

            let (expected, set_aside) = if crash == 0 { ("old", 0) } else { ("new", 3) };
            assert_eq!(texts(dir), [expected; 3], "{crash}");
            assert_eq!(texts_set_aside(dir), vec!["old"; set_aside], "{crash}");
        }
    }

    #[test]
    fn old_part_without_a_new_counterpart_is_set_aside_after_a_crash() {
        for crash in 1..RENAMES {
            let (dir, _) = install(&[PARTS.marker, PARTS.data], |rename| rename >= crash);
            PARTS.finish_interrupted(dir.path()).unwrap();
            assert_eq!(texts(dir.path()), ["new"; 2], "{crash}");
            assert_eq!(texts_set_aside(dir.path()), ["old"; 3], "{crash}");
        }
    }

    #[test]
    fn failure_of_any_rename_is_undone() {
        for failing in 0..RENAMES {
            let (dir, outcome) = install(&PARTS.all(), |rename| rename == failing);
            assert!(matches!(outcome, Err(Error::Io { .. })), "{failing}: {outcome:?}");
            assert_eq!(texts(dir.path()), ["old"; 3], "{failing}");
            assert!(files::list_with_prefix(dir.path(), OLD).unwrap().is_empty(), "{failing}");
        }
    }

    #[test]
    fn content_without_its_marker_is_never_installed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(PARTS.begin(dir.path()).unwrap().join(PARTS.data), "half").unwrap();
        assert!(!PARTS.finish_interrupted(dir.path()).unwrap());
        PARTS.install(dir.path()).unwrap_err();
        assert!(texts(dir.path()).is_empty());
    }
}
