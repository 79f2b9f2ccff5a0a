//! Replaces a member whose `member` directory cannot be renamed: a mount point, the target of a link, or a directory in an image layer. The
//! directory stays, and its contents are exchanged.
//!
//! At the start, the new member is complete in `member/` inside the working directory `changing-<time>/`. In the steps below, names that
//! end in a slash are inside that working directory, and the *real* `member` directory is the one that stays:
//!
//! ```text
//! begin    1. member/ is renamed to incoming/
//! finish   2. the previous contents move out of the real `member` directory, into a new member/
//!          3. incoming/ is renamed to installing/, which records that step 2 is complete
//!          4. the contents of installing/ move into the real `member` directory, and installing/ is removed
//! ```
//!
//! # Invariants
//! - Once `incoming` exists, the exchange only goes forward: [`finish`] continues it from any point.
//! - Files are only renamed, and none is overwritten. If the target name is taken, for example by an etcd that was started meanwhile, the
//!   file in the way gets the suffix `.displaced`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::{CHANGING, MEMBER, OLD, RESTORING};
use crate::error::{Error, Result};
use crate::storage::files;

const INCOMING: &str = "incoming";
const INSTALLING: &str = "installing";

/// Commits to exchanging the member in `changing`, which must be complete and synced.
pub(super) fn begin(changing: &Path) -> Result<()> {
    fs::rename(changing.join(MEMBER), changing.join(INCOMING)).map_err(|err| Error::io("rename", changing.join(MEMBER), err))
}

pub(super) fn is_unfinished(changing: &Path) -> bool {
    [INCOMING, INSTALLING].iter().any(|name| changing.join(name).exists())
}

/// Completes an exchange that has begun. `changing` then holds the previous member.
///
/// # Errors
/// `Io`. The call can be repeated.
pub(super) fn finish(changing: &Path, member: &Path) -> Result<()> {
    let incoming = changing.join(INCOMING);
    let installing = changing.join(INSTALLING);
    // Make `changing` and the rename in `begin` durable before anything moves, so that a restart finds the unfinished exchange.
    changing.ancestors().take(2).try_for_each(files::sync_dir)?;
    if incoming.exists() {
        move_entries(member, &changing.join(MEMBER))?;
        files::rename_within(&incoming, &installing)?;
    }
    move_entries(&installing, member)?;
    files::remove_tree(&installing)
}

/// Moves the files of a member. Leaves the lock file, which is held, as well as `lost+found`, `restoring` (where a new member is written),
/// and the directories of this and of earlier exchanges.
fn move_entries(from: &Path, to: &Path) -> Result<()> {
    let stays = |name: &str| ["LOCK", "lost+found", RESTORING].contains(&name) || name.starts_with(CHANGING) || name.starts_with(OLD);
    let entries: Vec<PathBuf> = files::list_with_prefix(from, "")?.into_iter().filter(|(name, _)| !stays(name)).map(|it| it.1).collect();
    move_all(&entries, to)?;
    files::sync_dir(from)
}

fn move_all(entries: &[PathBuf], to: &Path) -> Result<()> {
    files::make_dir(to)?;
    entries.iter().try_for_each(|entry| move_tree(entry, &to.join(entry.file_name().unwrap_or_default())))?;
    files::sync_dir(to)
}

/// Renames a file or a directory. A directory is moved file by file if `to` exists, or if it is in a lower layer of overlayfs, which cannot
/// rename it.
fn move_tree(from: &Path, to: &Path) -> Result<()> {
    let failed = |err| Error::io("move", from, err);
    let is_directory = from.is_dir() && !from.is_symlink();
    // If the target name is free, try a plain rename. If the name is taken and `from` is a file, first move the obstacle aside.
    if to.symlink_metadata().is_err() {
        match fs::rename(from, to) {
            Err(err) if is_directory && err.kind() == io::ErrorKind::CrossesDevices => {}
            renamed => return renamed.map_err(failed),
        }
    } else if !is_directory {
        let mut displaced = to.as_os_str().to_owned();
        displaced.push(".displaced");
        move_tree(to, displaced.as_ref())?;
        return fs::rename(from, to).map_err(failed);
    }

    // `from` is a directory that cannot be renamed as a whole.
    let entries: Vec<PathBuf> = files::list_with_prefix(from, "")?.into_iter().map(|(_, path)| path).collect();
    move_all(&entries, to)?;
    fs::remove_dir(from).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files below a directory, with their contents.
    fn tree(dir: &Path) -> Vec<String> {
        let mut found = Vec::new();
        for (name, path) in files::list_with_prefix(dir, "").unwrap() {
            match fs::read_to_string(&path) {
                Ok(text) => found.push(format!("{name}={text}")),
                Err(_) => found.extend(tree(&path).iter().map(|file| format!("{name}/{file}"))),
            }
        }
        found.sort();
        found
    }

    #[test]
    fn file_in_the_way_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in [("from/snap/db", "new"), ("to/snap/db", "stray"), ("to/snap/db.displaced", "earlier")] {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), text).unwrap();
        }
        move_entries(&dir.path().join("from"), &dir.path().join("to")).unwrap();
        assert_eq!(tree(dir.path()), ["to/snap/db.displaced.displaced=earlier", "to/snap/db.displaced=stray", "to/snap/db=new"]);
    }

    #[test]
    fn exchange_continues_from_every_step() {
        // Each state is the previous one after one more rename.
        for state in [
            ["wal/1=old", "wal/2=old", "changing-1/incoming/identity=new", "changing-1/incoming/wal/1=new"],
            ["changing-1/member/wal/1=old", "wal/2=old", "changing-1/incoming/identity=new", "changing-1/incoming/wal/1=new"],
            [
                "changing-1/member/wal/1=old",
                "changing-1/member/wal/2=old",
                "changing-1/incoming/identity=new",
                "changing-1/incoming/wal/1=new",
            ],
            [
                "changing-1/member/wal/1=old",
                "changing-1/member/wal/2=old",
                "changing-1/installing/identity=new",
                "changing-1/installing/wal/1=new",
            ],
            ["changing-1/member/wal/1=old", "changing-1/member/wal/2=old", "changing-1/installing/identity=new", "wal/1=new"],
        ] {
            let dir = tempfile::tempdir().unwrap();
            let member = dir.path().join(MEMBER);
            for (name, text) in state.iter().chain(&["old-0/kept=older"]).filter_map(|file| file.split_once('=')) {
                fs::create_dir_all(member.join(name).parent().unwrap()).unwrap();
                fs::write(member.join(name), text).unwrap();
            }
            super::super::finish_interrupted(dir.path()).unwrap();
            let expected = ["LOCK=", "identity=new", "old-0/kept=older", "old-1/member/wal/1=old", "old-1/member/wal/2=old", "wal/1=new"];
            assert_eq!(tree(&member), expected, "{state:?}");
        }
    }
}
