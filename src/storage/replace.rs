//! Replaces the member in a data directory with a restored, converted or exported one, and keeps the previous member. A *member* here is
//! the directory `member` with its files. These paths are used in turn:
//!
//! ```text
//! <data-dir>/restoring/member/              identity, log and state: written and synced
//! <data-dir>/changing-20261123T050000Z/     the same directory, renamed for the exchange
//! <data-dir>/member/                        the new member, after an atomic exchange with the previous member
//! <data-dir>/old-20261123T050000Z/          the final name of changing-..., which now holds the previous member
//! ```
//!
//! If `member` cannot be renamed, because it is a mount point, a link or part of an image layer, its [contents] are exchanged instead. For
//! a mount point or a link, `restoring`, `changing-...` and `old-...` are created inside it, so that the data stays on its disk.
//!
//! On a file system without an atomic exchange, `member` is replaced by several renames, or [steps]. An embedded node's directory is always
//! replaced that way, because it consists of several [`Parts`].
//!
//! # Invariants
//! - The previous member is untouched until the new member is complete and synced. It is then moved aside, and never removed. On file
//!   systems with an atomic exchange (ext4, XFS, Btrfs, tmpfs), a complete member exists at all times. On other file systems, a crash may
//!   leave no `member` directory, and the data directory is then [refused](check_not_interrupted).
//! - A directory that is in use by a server or another restore is rejected, and nothing in it is removed.
//! - `old-...` holds the previous member. `changing-...` is left by a crash during the exchange, and holds either the previous or the new
//!   member. `changing-...` is never removed automatically.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use rustix::io::Errno;

use super::dir::DataDir;
use super::{files, log_dir};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::system;

mod contents;
mod steps;

pub(crate) use steps::Parts;

pub(crate) const MEMBER: &str = "member";

/// The subdirectory for a member while it is being written.
pub(crate) const RESTORING: &str = "restoring";

/// The prefixes of the directory that is being exchanged, and of its final name.
const CHANGING: &str = "changing-";
pub(crate) const OLD: &str = "old-";

/// A recovery builds its new member in the subdirectory `RECOVERING`. If the recovery then finds no sign that the lost cluster still runs,
/// it renames that directory to `RECOVERED`. From then on, every start resumes the installation of that member. A crash can leave the
/// installation half done, because the state and a log in a separate `--wal-dir` cannot be replaced in one atomic step.
pub(crate) const RECOVERING: &str = "recovering";
pub(crate) const RECOVERED: &str = "recovered";

/// Whether a subdirectory of a data directory is one that a replacement or a recovery creates.
pub(crate) fn is_work_dir(dir: &Path) -> bool {
    dir.file_name()
        .and_then(|name| name.to_str())
        .is_some_and(|name| [RESTORING, CHANGING, OLD, RECOVERING, RECOVERED].iter().any(|start| name.starts_with(start)))
}

/// Calls `write` to fill an empty directory durably, then installs that directory as the member of `data_dir`. Returns the result of
/// `write`, and the previous member's new location if there was a previous member.
///
/// # Errors
/// The directory is unchanged after `Config` (`wal_dir` cannot be used), `Locked`, `Io`, or an error from `write`. `Failed` means that the
/// exchange was interrupted, or may not survive a power failure; the message gives the location of the previous member.
pub(crate) fn replace_member<T>(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    write: impl FnOnce(&mut DataDir) -> Result<T>,
) -> Result<(T, Option<PathBuf>)> {
    finish_interrupted(data_dir)?;
    let member = data_dir.join(MEMBER);
    // A link or a mount point cannot be renamed, so the new member is written inside it.
    let is_fixed = member.exists() && (member.is_symlink() || files::is_mount_point(&member));
    let working = if is_fixed { &member } else { data_dir }.join(RESTORING);
    let wal_dir = separate_log(data_dir, wal_dir)?;
    let created: Vec<&Path> = wal_dir.into_iter().chain([data_dir]).flat_map(files::missing_dirs).collect();

    // Only one restore at a time may create and remove files here.
    let _restore_lock = files::lock_dir_itself(data_dir)?;
    let _previous_lock = if member.exists() { Some(files::lock_dir(&member)?) } else { None };
    if working.exists() {
        // An earlier restore was interrupted and left this directory behind.
        let _leftover_lock = files::lock_dir(&working.join(MEMBER))?;
        files::remove_tree(&working)?;
    }

    let replaced = DataDir::open(&working, wal_dir).and_then(|mut dir| {
        // After a failure, the new log must be removed. A log at the default location goes away with `working`, so only a separate
        // `wal_dir` needs this call. Do not use `dir.wal()` here: an export may make it a link to the previous member's log.
        let remove_log = || drop(wal_dir.map(log_dir::remove_log));
        let written = write(&mut dir).inspect_err(|_| remove_log())?;
        let aside = swap_in(data_dir, &working).inspect_err(|err| {
            // After `Failed`, the restored member may already be in place.
            if !matches!(err, Error::Failed(_)) {
                remove_log();
            }
        })?;
        Ok((written, aside))
    });
    replaced.inspect_err(|_| {
        // If the removal fails, the next restore removes the directory.
        let _ = fs::remove_dir_all(&working);
        // Remove new directories too: they may belong to root, and the next restore gives its files the same owner.
        files::remove_empty_dirs(&created);
    })
}

/// Returns the separate log directory for a member that is to replace the one in `data_dir`, or `None` if the log goes to the default
/// location. A `wal_dir` that names the default location counts as unset, because the previous member's log occupies that location until
/// the exchange.
///
/// # Errors
/// `Config` if `wal_dir` is inside `member` or `restoring`, so that it would be replaced too.
pub(crate) fn separate_log<'a>(data_dir: &Path, wal_dir: Option<&'a Path>) -> Result<Option<&'a Path>> {
    let member = data_dir.join(MEMBER);
    let wal_dir = wal_dir.filter(|wal| files::resolved(wal) != files::resolved(&member).join("wal"));
    let replaced = [&member, &data_dir.join(RESTORING)].map(|own| files::resolved(own));
    if wal_dir.is_some_and(|wal| replaced.iter().any(|own| files::resolved(wal).starts_with(own))) {
        return Err(Error::Config(format!("wal-dir is within {}, which is to be replaced: choose another directory", member.display())));
    }
    Ok(wal_dir)
}

/// Completes an interrupted exchange of [contents], if there is one.
///
/// # Errors
/// `Locked` if the exchange is still running; `Io`.
pub(crate) fn finish_interrupted(data_dir: &Path) -> Result<()> {
    let member = data_dir.join(MEMBER);
    let found = [data_dir, &member].map(|parent| files::list_with_prefix(parent, CHANGING).unwrap_or_default());
    for (time, changing) in found.into_iter().flatten().filter(|(_, changing)| contents::is_unfinished(changing)) {
        let _lock = files::lock_dir(&member)?;
        contents::finish(&changing, &member)?;
        name_previous(changing.clone(), changing.with_file_name(format!("{OLD}{time}")))?;
    }
    Ok(())
}

/// Fails if an interrupted restore or exchange has left the data directory without a member. A new, empty member must not start in such a
/// directory.
///
/// # Errors
/// `Format`; the message names the directory that was left behind, `changing-...` or `restoring`.
pub(crate) fn check_not_interrupted(data_dir: &Path) -> Result<()> {
    if data_dir.join(MEMBER).exists() {
        return Ok(());
    }

    let working = data_dir.join(RESTORING);
    let what = match files::list_with_prefix(data_dir, CHANGING).unwrap_or_default().pop() {
        Some((_, changing)) => format!(
            "a restore or a conversion was interrupted, and the member is in {0}: move {0}/{MEMBER} back, or remove {0} to start without data",
            changing.display()
        ),
        None if working.exists() => {
            format!(
                "a restore is running or was interrupted: let it finish, run it again, or move {} away to start without data",
                working.display()
            )
        }
        None => return Ok(()),
    };
    Err(Error::Format { path: data_dir.to_owned(), what })
}

/// Exchanges the previous member with the one in `working`. Returns the previous member's new location; `None` if there was no member.
fn swap_in(data_dir: &Path, working: &Path) -> Result<Option<PathBuf>> {
    let restored = working.join(MEMBER);
    let member = data_dir.join(MEMBER);
    if !member.exists() {
        fs::rename(&restored, &member).map_err(|err| Error::io("rename", &restored, err))?;
        files::sync_dir(data_dir)
            .map_err(|err| Error::Failed(format!("the backup is restored, but this may not survive a power cut: {err}")))?;
        // The directory is now empty. If removing it fails, the next restore removes it.
        let _ = fs::remove_dir_all(working);
        return Ok(None);
    }

    // After the exchange, `working` will hold the previous member. Rename `working` first, so that a later restore does not remove it. The
    // directory gets the name `old-...` only after the exchange, because until then it holds the restored member.
    let parent = working.parent().unwrap_or(data_dir);
    let (changing, old) = free_names(parent);
    fs::rename(working, &changing).map_err(|err| Error::io("rename", working, err))?;

    // Exchange the contents instead of the directories if the new member is inside `member`, or if overlayfs refuses the rename
    // (`CrossesDevices`). `contents::begin` only marks that exchange as begun; `contents::finish`, below, moves the files.
    let attempt = if parent == member { contents::begin(&changing) } else { exchange(&changing.join(MEMBER), &member) };
    let exchanged = match attempt {
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::CrossesDevices => contents::begin(&changing),
        exchanged => exchanged,
    };
    match exchanged {
        Ok(()) if contents::is_unfinished(&changing) => contents::finish(&changing, &member)
            .map_err(|err| Error::Failed(format!("moving the new member into place failed, and the next start continues it: {err}")))?,
        Ok(()) => {}
        // The exchange has stopped halfway. Keep `changing`, because it holds the previous member.
        Err(halfway @ Error::Failed(_)) => return Err(halfway),
        Err(err) => {
            // Rename the directory back, because the caller removes it under its original name.
            let _ = fs::rename(&changing, working);
            return Err(err);
        }
    }
    name_previous(changing, old).map(Some)
}

/// Gives the directory of the previous member its final name, and makes the exchange durable. Returns the directory's path.
fn name_previous(changing: PathBuf, old: PathBuf) -> Result<PathBuf> {
    let aside = match fs::rename(&changing, &old) {
        Ok(()) => old,
        Err(error) => {
            tracing::warn!(%error, path = %changing.display(), "cannot rename the directory of the previous member");
            changing
        }
    };
    // Sync the directory itself and its parent.
    aside.ancestors().take(2).try_for_each(files::sync_dir).map_err(|err| {
        let aside = aside.display();
        Error::Failed(format!(
            "the new member is in place, and the previous one is in {aside}, but this may not survive a power cut: {err}"
        ))
    })?;
    Ok(aside)
}

/// Exchanges the names of two directories.
///
/// # Errors
/// `Io` if the previous member is still in place; `Failed` if the exchange has stopped halfway, so that `member` is missing.
fn exchange(restored: &Path, member: &Path) -> Result<()> {
    match system::exchange(restored, member) {
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => exchange_in_steps(restored, member, steps::RENAME),
        other => other.map_err(|err| Error::io("exchange the restored member with", member, err.into())),
    }
}

/// Like [`exchange`], for file systems without an atomic exchange. A crash between steps leaves `member` missing: the operator must then
/// rename one of the two directories, or restore again.
fn exchange_in_steps(restored: &Path, member: &Path, rename: steps::Rename<'_>) -> Result<()> {
    let temporary = restored.with_file_name("restored");
    rename(restored, &temporary).map_err(|err| Error::io("rename", restored, err))?;

    // The previous member moves to the name that the first rename has freed, and the new member then takes its place. On failure,
    // `rename_all` tries to roll back these two moves.
    let moves = [(member.to_owned(), restored.to_owned()), (temporary.clone(), member.to_owned())];
    steps::rename_all(&moves, rename).inspect_err(|_| {
        // If `restored` is free, the previous member is in its original place, so undo the first rename too. A failure is harmless, because
        // the caller removes the new member under either name.
        if !restored.exists() {
            let _ = rename(&temporary, restored);
        }
    })
}

/// Returns two unused, timestamped names for a member that is moved aside: one for use during the exchange, and one as the final name.
pub(crate) fn free_names(data_dir: &Path) -> (PathBuf, PathBuf) {
    let now = DateTime::<Utc>::from(environment::now()).format("%Y%m%dT%H%M%SZ").to_string();
    let names = |end: &str| (data_dir.join(format!("{CHANGING}{now}{end}")), data_dir.join(format!("{OLD}{now}{end}")));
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
    fn in_steps(failing: &[usize]) -> (tempfile::TempDir, Result<()>) {
        let dir = tempfile::tempdir().unwrap();
        let made = dir.path().join("changing/member");
        let member = dir.path().join("member");
        for (path, text) in [(&made, "new"), (&member, "old")] {
            fs::create_dir_all(path).unwrap();
            fs::write(path.join("text"), text).unwrap();
        }
        let count = Cell::new(0);
        let done = exchange_in_steps(&made, &member, &|from, to| {
            count.set(count.get() + 1);
            if failing.contains(&count.get()) { Err(io::Error::other("it fails")) } else { fs::rename(from, to) }
        });
        (dir, done)
    }

    fn text(dir: &Path) -> Option<String> {
        fs::read_to_string(dir.join("text")).ok()
    }

    #[test]
    fn directory_without_member_is_refused_after_interrupted_exchange() {
        let dir = tempfile::tempdir().unwrap();
        check_not_interrupted(&dir.path().join("missing")).unwrap();
        fs::create_dir(dir.path().join(RESTORING)).unwrap();
        assert!(check_not_interrupted(dir.path()).unwrap_err().to_string().contains("run it again"));
        fs::create_dir_all(dir.path().join("changing-1/member")).unwrap();
        assert!(check_not_interrupted(dir.path()).unwrap_err().to_string().contains("changing-1/member back"));
        fs::rename(dir.path().join("changing-1/member"), dir.path().join(MEMBER)).unwrap();
        check_not_interrupted(dir.path()).unwrap();
    }

    #[test]
    fn failed_exchange_keeps_previous_member() {
        let (dir, done) = in_steps(&[]);
        done.unwrap();
        assert_eq!(text(&dir.path().join("member")).as_deref(), Some("new"));
        assert_eq!(text(&dir.path().join("changing/member")).as_deref(), Some("old"));
        for failing in [&[1][..], &[2], &[3], &[2, 3], &[3, 5]] {
            let (dir, done) = in_steps(failing);
            assert!(matches!(done, Err(Error::Io { .. })), "{failing:?}: {done:?}");
            assert_eq!(text(&dir.path().join("member")).as_deref(), Some("old"), "{failing:?}");
        }
        let (dir, done) = in_steps(&[3, 4]);
        let old = dir.path().join("changing/member");
        assert!(matches!(&done, Err(Error::Failed(what)) if what.contains(&format!("Rename {} back", old.display()))), "{done:?}");
        assert_eq!((text(&old).as_deref(), text(&old.with_file_name("restored")).as_deref()), (Some("old"), Some("new")));
        assert!(!dir.path().join("member").exists());
    }

    #[test]
    fn failed_replacement_removes_only_its_own_files() {
        for fails_in_exchange in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path().join("data");
            let wal = dir.path().join("wal");
            for path in [&data.join(MEMBER), &wal] {
                fs::create_dir_all(path).unwrap();
                fs::write(path.join("text"), "old").unwrap();
            }

            let segment = wal.join("0000000000000001.log");
            let replaced = replace_member(&data, Some(wal.as_path()), |_| {
                fs::write(&segment, "new").unwrap();
                // The exchange fails without the new member's directory.
                fs::remove_dir_all(data.join(RESTORING).join(MEMBER)).unwrap();
                if fails_in_exchange { Ok(()) } else { Err(Error::Stopped) }
            });
            assert_eq!(matches!(replaced.unwrap_err(), Error::Io { .. }), fails_in_exchange);
            assert_eq!(text(&data.join(MEMBER)).as_deref(), Some("old"));
            assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
            assert_eq!(text(&wal).as_deref(), Some("old"));
            assert!(!segment.exists());
        }
    }

    #[test]
    fn location_of_previous_member_is_reported_if_it_cannot_be_renamed_or_synced() {
        let dir = tempfile::tempdir().unwrap();
        let (changing, old) = free_names(dir.path());
        fs::create_dir(&changing).unwrap();
        fs::create_dir_all(old.join(MEMBER)).unwrap();
        assert_eq!(name_previous(changing.clone(), old.clone()).unwrap(), changing);

        fs::remove_dir(&changing).unwrap();
        let location = format!("the previous one is in {}", changing.display());
        assert!(matches!(name_previous(changing, old), Err(Error::Failed(what)) if what.contains(&location)));
    }
}
