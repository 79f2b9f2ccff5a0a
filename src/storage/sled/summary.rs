//! sled's summaries of its pages (`snap.POSITION`), which it writes when it opens a database, and reads at the next open.
//!
//! The log alone holds the same information, and sled trusts a summary blindly. If an operator copies an older backup over the directory, a
//! newer summary stays behind and describes another log. sled then fails, or overwrites intact pages. So summaries are removed before
//! opening, unless they are needed to get past damage in the log. Either way, the history's checksums decide whether the state is intact.

use std::fs;
use std::path::{Path, PathBuf};

use super::log_check::LogFindings;
use crate::error::{Error, Result};
use crate::storage::damage::damaged;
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

/// Removes the summaries before a database is opened. If the log may be damaged, intact summaries stay: with a summary, sled skips the
/// older part of the log, where the damage may be.
///
/// # Errors
/// `Io`.
pub(super) fn discard(path: &Path, log: &LogFindings) -> Result<()> {
    for file in small_files(path).filter(|file| !file.ends_with("conf")) {
        if log.suspect.is_none() || matches!(verify_small_file(&file), Err(Error::Corrupt { .. })) {
            fs::remove_file(&file).map_err(|err| Error::io("remove", &file, err))?;
        }
    }
    Ok(())
}

/// Removes the summary that sled leaves half written if it is killed, or runs out of space, while it opens a database.
pub(super) fn remove_unfinished(path: &Path) -> Result<()> {
    for (_, file) in list_with_prefix(path, "")?.iter().filter(|(name, _)| name.ends_with(UNFINISHED)) {
        // If the file cannot be removed, the error that sled returns on opening names the file.
        let _ = fs::remove_file(file);
    }
    Ok(())
}
