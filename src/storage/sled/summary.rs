//! Checks sled's *summaries* of its pages (`snap.POSITION`). sled writes one when it opens a database, and reads it at the next open. The
//! *log* here is sled's own, in the file `db`.
//!
//! sled trusts a summary blindly. If an operator copies an older backup over the directory, a newer summary stays behind and describes
//! another log. sled then fails, or overwrites intact pages. Such a summary is removed before opening, and the history's checksums then
//! decide whether the state is intact.
//!
//! # Invariants
//! - An intact summary is removed only if the log contradicts it. The log alone may not suffice: sled clears unused segments once it has
//!   written a summary. Without that summary, sled may start at a cleared segment, take the whole log for empty, and erase it.

use std::fs;
use std::path::{Path, PathBuf};

use super::log_check::{LogFindings, cannot_have_ended_at};
use crate::error::{Error, Result};
use crate::storage::damage::{damaged, retry_read};
use crate::storage::files::list_with_prefix;
use crate::storage::uncached;

const PREFIX: &str = "snap.";
const UNFINISHED: &str = ".generating";

/// The files in a database's directory that sled reads only when it is opened: its settings, and the summaries.
pub(super) fn small_files(path: &Path) -> impl Iterator<Item = PathBuf> {
    let files = list_with_prefix(path, "").unwrap_or_default().into_iter();
    files.filter(|(name, _)| name == "conf" || (name.starts_with(PREFIX) && !name.ends_with(UNFINISHED))).map(|(_, file)| file)
}

/// Verifies one of the [`small_files`]. Each ends in a CRC-32. In a summary, an 8-byte length precedes that checksum, and is not covered by
/// it.
pub(super) fn verify_small_file(path: &Path) -> Result<()> {
    let bytes = uncached::read_all(path)?;
    let uncovered = if path.ends_with("conf") { 0 } else { 8 };
    match bytes.split_last_chunk() {
        Some((body, crc)) if crc32fast::hash(&body[..body.len().saturating_sub(uncovered)]) == u32::from_le_bytes(*crc) => Ok(()),
        _ => Err(damaged(path, "the checksum does not match")),
    }
}

/// The summaries that are damaged or describe another log. Summaries are compared with the log only if the log is intact. If the log may be
/// damaged, an intact summary even helps: it lets sled skip the older part of the log, where the damage may be.
///
/// # Errors
/// `Io`.
pub(super) fn unusable(path: &Path, log: &LogFindings, segment_bytes: usize) -> Result<Vec<PathBuf>> {
    let db = path.join("db");
    let is_log_intact = log.suspect.is_none() && db.exists();
    let mut unusable = Vec::new();
    for file in small_files(path) {
        let Some(position) = position_of(&file) else { continue };
        let is_foreign = is_log_intact && retry_read(|| cannot_have_ended_at(&db, segment_bytes, position))?;
        if is_foreign || matches!(verify_small_file(&file), Err(Error::Corrupt { .. })) {
            unusable.push(file);
        }
    }
    Ok(unusable)
}

/// Whether the log needs a summary, because a cleared segment precedes a used one, and has none.
pub(super) fn is_missing(path: &Path, log: &LogFindings) -> bool {
    log.has_gap && small_files(path).all(|file| position_of(&file).is_none())
}

/// The end of the log at the time of a summary. `None` if the file is not a summary.
fn position_of(file: &Path) -> Option<i64> {
    i64::from_str_radix(file.file_name()?.to_str()?.strip_prefix(PREFIX)?, 16).ok()
}

/// Removes the summary that sled leaves half written if it is killed, or runs out of space, while it opens a database.
pub(super) fn remove_unfinished(path: &Path) -> Result<()> {
    for (_, file) in list_with_prefix(path, "")?.iter().filter(|(name, _)| name.ends_with(UNFINISHED)) {
        // If the file cannot be removed, the error that sled returns on opening names the file.
        let _ = fs::remove_file(file);
    }
    Ok(())
}
