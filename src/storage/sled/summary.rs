//! Checks sled's *summaries* of its pages (`snap.POSITION`). sled writes one when it opens a database, and reads it at the next open. The
//! *log* here is sled's own, in the file `db`.
//!
//! sled trusts a summary blindly. If an operator copies an older backup over the directory, a newer summary stays behind and describes
//! another log. sled then fails, or overwrites intact pages. Such a summary is removed before opening, and the history's checksums then
//! decide whether the state is intact.
//!
//! ```text
//! summary   end of the log, active segment (varint), the pages in the order of their numbers, 8-byte length, crc32
//! page      1-byte count, and that many times: message, size (varint). A free page has the count 0, and one message without a size
//! message   log position, 1 byte that is 1 for a blob, file offset (varint), and for a blob another log position
//! ```
//!
//! Log positions, including the end, are little-endian i64s.
//!
//! # Invariants
//! - An intact summary is removed only if the log contradicts it. The log alone may not suffice: sled clears unused segments once it has
//!   written a summary. Without that summary, sled may start at a cleared segment, take the whole log for empty, and erase it.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::log_check::{LogFindings, contradicts, decode_varint};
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
/// it. Returns the covered bytes.
pub(super) fn verify_small_file(path: &Path) -> Result<Bytes> {
    let mut bytes = uncached::read_all(path)?;
    let crc = bytes.last_chunk().copied().map(u32::from_le_bytes);
    bytes.truncate(bytes.len().saturating_sub(if path.ends_with("conf") { 4 } else { 12 }));
    match crc {
        Some(crc) if !bytes.is_empty() && crc == crc32fast::hash(&bytes) => Ok(bytes),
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
        let content = verify_small_file(&file);
        let is_damaged = matches!(content, Err(Error::Corrupt { .. }));
        // A failed read proves nothing, so the summary is then judged by its position alone.
        let messages = content.ok().and_then(|content| listed_messages(&content)).unwrap_or_default();
        if is_damaged || (is_log_intact && retry_read(|| contradicts(&db, segment_bytes, position, &messages))?) {
            unusable.push(file);
        }
    }
    Ok(unusable)
}

/// The log position and page of each message that a summary lists. `None` if the summary is malformed.
fn listed_messages(summary: &[u8]) -> Option<Vec<(i64, u64)>> {
    let (_active_segment, mut rest) = decode_varint(summary.get(8..)?)?;
    let mut messages = Vec::new();
    let mut page = 0;
    while let Some(&count) = rest.split_off_first() {
        for _ in 0..count.max(1) {
            let (position, pointer) = rest.split_first_chunk()?;
            messages.push((i64::from_le_bytes(*position), page));

            let (&is_blob, offset) = pointer.split_first()?;
            rest = decode_varint(offset)?.1.get(8 * usize::from(is_blob)..)?;
            if count > 0 {
                rest = decode_varint(rest)?.1;
            }
        }
        page += 1;
    }
    Some(messages)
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
