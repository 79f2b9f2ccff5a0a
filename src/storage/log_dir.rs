//! Manages the directory of a member's Raft log: locates and locks it, records and verifies its owner, and removes a log or sets it aside.
//!
//! A log outside the data directory can become separated from its state: a flag changes, a disk is not mounted, or only the data directory
//! is wiped. The data directory and the log directory therefore refer to each other. The log's *owner* is a member id with an
//! *incarnation*, the random number that tells a data directory from an earlier one with the same id:
//!
//! ```text
//! <data-dir>/member/wal-dir    /fast/wal                             where the log was at the last start
//! /fast/wal/owner              8e9e05c52164694d 6a1f00c2d3b4e597     the member's id and its incarnation
//! /fast/wal/not-for-etcd.wal                                         keeps etcd from starting in this directory
//! ```
//!
//! # Invariants
//! - If a member's log was outside its data directory and is missing, the member refuses to start, rather than begin an empty log. No
//!   member replays another member's log. The errors explain which files to move.
//! - Directories written by the first release have neither `wal-dir` nor `owner`; for a log outside the default directory, both files are
//!   created at the next start.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::files::{
    DirLock, if_existing, list_with_prefix, lock_dir_itself, move_into, read_existing, resolved, scrub_whole, sync_dir, write_whole,
};
use super::wal::{GUARD_NAME, OWNER_NAME, is_segment_name};
use crate::error::{Error, Missing, Result};
use crate::util::shortage::if_usable;

/// The default log directory, and the file that points to a different log directory. Both are in the `member` directory.
const INSIDE: &str = "wal";
const POINTER: &str = "wal-dir";

/// A member's id and its incarnation.
pub(crate) type LogOwner = (u64, u64);

/// The log directory that a `member` directory used at its last start.
///
/// # Errors
/// `Io`.
pub(crate) fn last_used(member: &Path) -> Result<PathBuf> {
    Ok(pointer(member)?.unwrap_or_else(|| member.join(INSIDE)))
}

/// The directory of the log: `configured`, or else the default one in the directory `member`. `owner` is `None` for a new member.
///
/// # Errors
/// `Config` if the member's log is elsewhere, or the directory holds another member's log; `DataMissing` if the log is gone; `Io`.
pub(super) fn resolve(member: &Path, configured: Option<&Path>, owner: Option<LogOwner>) -> Result<PathBuf> {
    let inside = member.join(INSIDE);
    let wal = configured.unwrap_or(&inside);
    let pointer = pointer(member)?;
    // Look for this member's log in the other places where it may be: the default directory, and the last one used. If it is found,
    // `elsewhere` holds that place, and the advice on how to start with it.
    let mut elsewhere = None;
    for other in [Some(&inside), pointer.as_ref()].into_iter().flatten() {
        if !is_same(wal, other) && has_log(other)? && check_owner(other, owner).is_ok() {
            elsewhere = Some((other.display(), if *other == inside { "start it without --wal-dir" } else { "use the previous --wal-dir" }));
        }
    }

    let shown = wal.display();
    // Decide by three facts: whether `wal` has a log, whether this member's log is elsewhere, and whether the last start used a log outside
    // the default directory. The first two arms can succeed; the others describe an error.
    let what = match (has_log(wal)?, elsewhere, &pointer) {
        (false, None, None) => return Ok(wal.to_owned()),
        (true, None, _) => return check_owner(wal, owner).map(|()| wal.to_owned()),
        (true, Some((at, advice)), _) => {
            check_owner(wal, owner)?;
            format!("this member has a log in {at}, and there is another in {shown}: rename the directory of the outdated one, or {advice}")
        }
        (false, Some((at, advice)), _) => format!(
            "this member's log is in {at}, not in {shown}: move it (mkdir -p '{shown}' && mv -n '{at}'/* '{shown}' && sync), or {advice}"
        ),
        (false, None, Some(last)) => {
            let what = format!(
                "there is no log in {shown}; at its last start this member had it in {}: mount that disk, or set --wal-dir to where the \
                 log is now. If it is lost, `quorate inspect` shows what remains",
                last.display()
            );
            return Err(Error::DataMissing { missing: Missing::Log, what });
        }
    };
    Err(Error::Config(what))
}

/// Locks the log directory, unless it lies within the `member` directory or contains it; returns `None` in those cases. The data
/// directory's lock is not enough, because a copy of the data directory refers to the same log.
///
/// # Errors
/// `Locked`, `Io`.
pub(crate) fn lock(member: &Path, wal: &Path) -> Result<Option<DirLock>> {
    let member = resolved(member);
    let wal = resolved(wal);
    let is_separate = !wal.starts_with(&member) && !member.starts_with(&wal);
    is_separate.then(|| lock_dir_itself(&wal)).transpose()
}

/// Checks that the log in a directory is not marked as belonging to another member. A log without an `owner` file passes. The argument
/// `owner` is `None` for a new member, which may not use any existing log, so the check then always fails.
///
/// # Errors
/// `Config`, `Io`.
pub(crate) fn check_owner(wal: &Path, owner: Option<LogOwner>) -> Result<()> {
    let found = read(&wal.join(OWNER_NAME))?;
    let shown = wal.display();
    let what = match (owner, found) {
        (None, _) => {
            format!("{shown} has a log already, which a new or restored member cannot use: move that log away, or set another --wal-dir")
        }
        (Some(owner), Some(found)) if found != encode(owner) => format!(
            "the log in {shown} is not this member's: its file `{OWNER_NAME}` has the id and incarnation {:.40}, the data directory {}; \
             give each member a --wal-dir of its own. After a restore, move the former log away, and restore again with --wal-dir",
            String::from_utf8_lossy(&found).trim(),
            String::from_utf8_lossy(&encode(owner)).trim()
        ),
        _ => return Ok(()),
    };
    Err(Error::Config(what))
}

/// Records that an existing log is this member's. Only a log outside the default directory needs the files `owner` and `wal-dir` for that,
/// but every log gets the guard file, `not-for-etcd.wal`. Only missing or outdated files are written. A log in the default directory has
/// its stale `wal-dir` removed.
///
/// # Errors
/// `Io`.
pub(super) fn claim(member: &Path, wal: &Path, owner: LogOwner) -> Result<()> {
    if !wal.join(GUARD_NAME).exists() {
        write_whole(wal, GUARD_NAME, b"")?;
    }
    let last = pointer(member)?;
    if is_same(wal, &member.join(INSIDE)) {
        if last.is_some() {
            let path = member.join(POINTER);
            if_existing(fs::remove_file(&path)).map_err(|err| Error::io("remove", &path, err))?;
            sync_dir(member)?;
        }
        return Ok(());
    }
    if read(&wal.join(OWNER_NAME))? != Some(encode(owner)) {
        write_whole(wal, OWNER_NAME, &encode(owner))?;
    }
    let wal = std::path::absolute(wal).map_err(|err| Error::io("resolve", wal, err))?;
    if last.as_ref() != Some(&wal) {
        write_whole(member, POINTER, wal.as_os_str().as_bytes())?;
    }
    Ok(())
}

/// Verifies the files that [`claim`] has written, and writes damaged ones again.
///
/// # Errors
/// `Io`.
pub(crate) fn scrub(member: &Path, wal: &Path, owner: LogOwner) -> Result<()> {
    // A log in the default directory has neither `owner` nor `wal-dir`. A directory without a log is the mount point of an unmounted disk,
    // so write nothing there.
    if is_same(wal, &member.join(INSIDE)) || !has_log(wal)? {
        return Ok(());
    }

    let owner = encode(owner);
    scrub_whole(wal, OWNER_NAME, &owner, |found| found == owner)?;
    scrub_whole(member, POINTER, wal.as_os_str().as_bytes(), |found| Path::new(OsStr::from_bytes(found)) == wal)
}

/// Removes a log that was never used. The directory, which may be a mount point, and any other files in it are kept.
///
/// # Errors
/// `Io`.
pub(crate) fn remove_log(wal: &Path) -> Result<()> {
    log_files(wal)?.try_for_each(|path| if_existing(fs::remove_file(&path)).map_err(|err| Error::io("remove", &path, err)))
}

/// Moves a log, if there is one, into the directory `aside`. Other files stay.
///
/// # Errors
/// `Io`.
pub(crate) fn set_log_aside(wal: &Path, aside: &Path) -> Result<()> {
    move_into(log_files(wal)?.filter(|path| path.exists()), aside)
}

/// Finds the log of a former member by its `owner` file. The log may be in `wal` itself, or in a subdirectory to which [`set_log_aside`]
/// has moved it.
///
/// # Errors
/// `Io` if the process is short of descriptors. Any other unreadable directory is skipped.
pub(crate) fn find(wal: &Path, owner: LogOwner) -> Result<Option<PathBuf>> {
    // `if_usable` turns every error into `None`, except a shortage of descriptors.
    let inside = if_usable(list_with_prefix(wal, ""))?.unwrap_or_default();
    for dir in inside.into_iter().map(|(_, path)| path).chain([wal.to_owned()]) {
        if if_usable(read(&dir.join(OWNER_NAME)))?.flatten() == Some(encode(owner)) {
            return Ok(Some(dir));
        }
    }
    Ok(None)
}

/// Whether there are segments in a directory.
///
/// # Errors
/// `Io`.
pub(crate) fn has_log(dir: &Path) -> Result<bool> {
    Ok(!segments(dir)?.is_empty())
}

/// The files that belong to a log, whether or not they all exist.
fn log_files(wal: &Path) -> Result<impl Iterator<Item = PathBuf>> {
    Ok(segments(wal)?.into_iter().chain([wal.join(OWNER_NAME), wal.join(GUARD_NAME)]))
}

fn segments(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = match super::files::read_dir(dir).and_then(Iterator::collect::<std::io::Result<Vec<_>>>) {
        Err(err) if err.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(|err| Error::io("list", dir, err))?,
    };
    Ok(entries.iter().filter(|entry| entry.file_name().to_str().is_some_and(is_segment_name)).map(fs::DirEntry::path).collect())
}

fn pointer(member: &Path) -> Result<Option<PathBuf>> {
    Ok(read(&member.join(POINTER))?.map(|bytes| OsString::from_vec(bytes).into()))
}

fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    read_existing(path).map_err(|err| Error::io("read", path, err))
}

fn encode((member_id, incarnation): LogOwner) -> Vec<u8> {
    format!("{member_id:016x} {incarnation:016x}\n").into_bytes()
}

fn is_same(a: &Path, b: &Path) -> bool {
    a == b || matches!((a.metadata(), b.metadata()), (Ok(a), Ok(b)) if (a.dev(), a.ino()) == (b.dev(), b.ino()))
}
