//! sled's summaries of its pages (`snap.POSITION`), which it writes when it opens a database, and reads at the next open.
//!
//! A summary only saves time: the log alone holds the same information. So one that cannot be used is removed, and the history's checksums
//! decide whether the state is intact.

use std::fs;
use std::path::{Path, PathBuf};

use super::log_check::LogFindings;
use crate::error::{Error, Result};
use crate::storage::damage::damaged;
use crate::storage::files::list_with_prefix;
use crate::storage::uncached;

const PREFIX: &str = "snap.";
const UNFINISHED: &str = ".generating";

/// The files of a generation that sled reads only when it is opened: its settings, and the summaries.
pub(super) fn small_files(path: &Path) -> impl Iterator<Item = PathBuf> {
    let files = list_with_prefix(path, "").unwrap_or_default().into_iter();
    files.filter(|(name, _)| name == "conf" || (name.starts_with(PREFIX) && !name.ends_with(UNFINISHED))).map(|(_, file)| file)
}

/// Verifies one of the [`small_files`]. Each ends in a CRC-32, before which a summary has a length that the checksum does not cover.
pub(super) fn verify_small_file(path: &Path) -> Result<()> {
    let bytes = uncached::read_all(path)?;
    let uncovered = if path.ends_with("conf") { 0 } else { 8 };
    match bytes.split_last_chunk() {
        Some((body, crc)) if crc32fast::hash(&body[..body.len().saturating_sub(uncovered)]) == u32::from_le_bytes(*crc) => Ok(()),
        _ => Err(damaged(path, "the checksum does not match")),
    }
}

/// The summaries that are damaged, or that end beyond the log. A copy of the directory that was copied back over it leaves such a summary.
///
/// # Errors
/// `Io`.
pub(super) fn unusable(path: &Path, log: &LogFindings) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for (position, file) in list_with_prefix(path, PREFIX)? {
        let Ok(position) = u64::from_str_radix(&position, 16) else { continue };
        // A damaged log may seem to end early, and its summary then lets sled skip the damage.
        let is_ahead = log.suspect.is_none() && position > log.end;
        match verify_small_file(&file) {
            Ok(()) if !is_ahead => {}
            Ok(()) | Err(Error::Corrupt { .. }) => found.push(file),
            Err(err) => return Err(err),
        }
    }
    Ok(found)
}

/// Removes the summary that sled leaves half written if it is killed, or runs out of space, while it opens a database.
pub(super) fn remove_unfinished(path: &Path) -> Result<()> {
    for (_, file) in list_with_prefix(path, "")?.iter().filter(|(name, _)| name.ends_with(UNFINISHED)) {
        // If the file cannot be removed, the error that sled returns on opening names the file.
        let _ = fs::remove_file(file);
    }
    Ok(())
}
