//! Swaps in a restored member and keeps the previous member. See [`restore`](mod@super::restore) for the steps and invariants.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::error::{Error, Result};
use crate::storage::files;

pub(super) const MEMBER: &str = "member";

/// Replaces the previous member with the restored one. Returns the previous member's new location.
pub(super) fn replace_member(data_dir: &Path, working: &Path) -> Result<Option<PathBuf>> {
    let (restored, member) = (working.join(MEMBER), data_dir.join(MEMBER));
    if !member.exists() {
        fs::rename(&restored, &member).map_err(|err| Error::io("rename", &restored, err))?;
        files::sync_dir(data_dir)
            .map_err(|err| Error::Failed(format!("the backup is restored, but this may not survive a power cut: {err}")))?;
        // The directory is now empty. If removing it fails, the next restore removes it.
        let _ = fs::remove_dir_all(working);
        return Ok(None);
    }
    // After the exchange, `working` will hold the previous member. Rename it first, so that a later restore does not remove it. It gets the
    // name `old-...` only after the exchange, because until then it holds the restored member.
    let (changing, old) = free_names(data_dir);
    fs::rename(working, &changing).map_err(|err| Error::io("rename", working, err))?;
    match exchange(&changing.join(MEMBER), &member) {
        Ok(()) => {}
        Err(ExchangeError::Unchanged(err)) => {
            // Rename the directory back, because the caller removes it under its original name.
            let _ = fs::rename(&changing, working);
            return Err(Error::io("exchange the restored member with", &member, err));
        }
        Err(ExchangeError::Halfway { old, new, error }) => {
            let (old, new, member) = (old.display(), new.display(), member.display());
            let what = format!(
                "renaming failed halfway: {error}. The previous member is in {old}, the restored one in {new}; rename one to {member}"
            );
            return Err(Error::Failed(what));
        }
    }
    let aside = match fs::rename(&changing, &old) {
        Ok(()) => old,
        Err(error) => {
            tracing::warn!(%error, path = %changing.display(), "cannot rename the directory of the previous member");
            changing
        }
    };
    files::sync_dir(&aside).and_then(|()| files::sync_dir(data_dir)).map_err(|err| {
        let aside = aside.display();
        Error::Failed(format!("the backup is restored, and the previous member is in {aside}, but this may not survive a power cut: {err}"))
    })?;
    Ok(Some(aside))
}

/// Why two directories were not exchanged.
#[derive(Debug)]
enum ExchangeError {
    /// The previous member is still in place.
    Unchanged(io::Error),
    /// The exchange stopped halfway, so the `member` directory is missing.
    Halfway { old: PathBuf, new: PathBuf, error: io::Error },
}

/// Exchanges the names of two directories.
fn exchange(restored: &Path, member: &Path) -> std::result::Result<(), ExchangeError> {
    match renameat_with(CWD, restored, CWD, member, RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => exchange_in_steps(restored, member, |from, to| fs::rename(from, to)),
        other => other.map_err(|err| ExchangeError::Unchanged(err.into())),
    }
}

/// Like [`exchange`], for file systems without an atomic exchange. A crash between steps leaves `member` missing: the operator must then
/// rename one of the two directories, or restore again. A failed step is rolled back.
fn exchange_in_steps(
    restored: &Path,
    member: &Path,
    rename: impl Fn(&Path, &Path) -> io::Result<()>,
) -> std::result::Result<(), ExchangeError> {
    let temporary = restored.with_file_name("restored");
    rename(restored, &temporary).map_err(ExchangeError::Unchanged)?;
    let moved = rename(member, restored);
    let Err(error) = moved.and_then(|()| {
        let placed = rename(&temporary, member);
        placed.inspect_err(|_| drop(rename(restored, member)))
    }) else {
        return Ok(());
    };
    if !member.exists() {
        return Err(ExchangeError::Halfway { old: restored.to_owned(), new: temporary, error });
    }
    // The caller removes the restored member either way.
    let _ = rename(&temporary, restored);
    Err(ExchangeError::Unchanged(error))
}

/// Returns two unused, timestamped names for a member that is moved aside: one for use during the exchange, and one as the final name.
pub(crate) fn free_names(data_dir: &Path) -> (PathBuf, PathBuf) {
    let now = DateTime::<Utc>::from(SystemTime::now()).format("%Y%m%dT%H%M%SZ").to_string();
    let names = |end: &str| (data_dir.join(format!("changing-{now}{end}")), data_dir.join(format!("old-{now}{end}")));
    let mut free = names("");
    let mut count = 1;
    while free.0.exists() || free.1.exists() {
        count += 1;
        free = names(&format!("-{count}"));
    }
    free
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Exchanges two directories of one file each. `failing` lists the renames that fail, counted from 1.
    fn in_steps(failing: &[usize]) -> (tempfile::TempDir, std::result::Result<(), ExchangeError>) {
        let dir = tempfile::tempdir().unwrap();
        let (made, member) = (dir.path().join("changing/member"), dir.path().join("member"));
        for (path, text) in [(&made, "new"), (&member, "old")] {
            fs::create_dir_all(path).unwrap();
            fs::write(path.join("text"), text).unwrap();
        }
        let count = Cell::new(0);
        let done = exchange_in_steps(&made, &member, |from, to| {
            count.set(count.get() + 1);
            if failing.contains(&count.get()) { Err(io::Error::other("it fails")) } else { fs::rename(from, to) }
        });
        (dir, done)
    }

    fn text(dir: &Path) -> Option<String> {
        fs::read_to_string(dir.join("text")).ok()
    }

    #[test]
    fn failed_exchange_keeps_previous_member() {
        let (dir, done) = in_steps(&[]);
        done.unwrap();
        assert_eq!(text(&dir.path().join("member")).as_deref(), Some("new"));
        assert_eq!(text(&dir.path().join("changing/member")).as_deref(), Some("old"));
        for failing in [&[1][..], &[2], &[3], &[2, 3], &[3, 5]] {
            let (dir, done) = in_steps(failing);
            assert!(matches!(done, Err(ExchangeError::Unchanged(_))), "{failing:?}: {done:?}");
            assert_eq!(text(&dir.path().join("member")).as_deref(), Some("old"), "{failing:?}");
        }
        let (dir, done) = in_steps(&[3, 4]);
        let Err(ExchangeError::Halfway { old, new, .. }) = done else { panic!("{done:?}") };
        assert_eq!((text(&old).as_deref(), text(&new).as_deref()), (Some("old"), Some("new")));
        assert!(!dir.path().join("member").exists());
    }
}
