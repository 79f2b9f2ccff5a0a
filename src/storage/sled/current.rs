//! The file `CURRENT`, which names the directories of the current store: its sled database, called a *generation*, and its value files.
//!
//! ```text
//! quorate-state v2 gen-0000005 values-0000001 crc32c=...
//! quorate-state v1 gen-0000005 crc32c=...
//! ```
//!
//! In version 1, sled holds all values. `CURRENT` is upgraded to version 2 before the first value file is created. A release that does not
//! know value files then refuses the state.

use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::storage::damage::{damaged, retry_read};
use crate::storage::files::{list_with_prefix, read_existing, write_whole};
use crate::util::checksum::crc32c;

pub(super) const CURRENT: &str = "CURRENT";

/// A directory's name is a prefix and a number. These are the prefixes for a generation, and for a directory of value files.
pub(super) const GENERATION: &str = "gen-";
pub(super) const VALUES: &str = "values-";

/// The content of `CURRENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Current {
    pub generation: u64,
    /// The number of the directory of value files, which need not exist; `None` in version 1.
    pub values: Option<u64>,
}

pub(super) fn directory_name(prefix: &str, number: u64) -> String {
    format!("{prefix}{number:07}")
}

/// The directories with this prefix and their numbers, in ascending order. Names that [`directory_name`] would not produce are skipped.
pub(super) fn directories(dir: &Path, prefix: &str) -> Result<Vec<(u64, PathBuf)>> {
    let found = list_with_prefix(dir, prefix)?.into_iter();
    let mut found: Vec<(u64, PathBuf)> = found.filter_map(|(number, path)| Some((number.parse().ok()?, path))).collect();
    found.retain(|(number, path)| path.ends_with(directory_name(prefix, *number)));
    found.sort();
    Ok(found)
}

fn encode(current: Current) -> String {
    let generation = directory_name(GENERATION, current.generation);
    let head = match current.values {
        Some(values) => format!("quorate-state v2 {generation} {}", directory_name(VALUES, values)),
        None => format!("quorate-state v1 {generation}"),
    };
    format!("{head} crc32c={:08x}\n", crc32c(head.as_bytes()))
}

/// Reads `CURRENT`. Returns `None` if there is no such file.
pub(super) fn read_current(dir: &Path) -> Result<Option<Current>> {
    let path = dir.join(CURRENT);
    let Some(bytes) = retry_read(|| read_existing(&path).map_err(|err| Error::io("read", &path, err)))? else { return Ok(None) };
    decode_current(&path, &bytes).map(Some)
}

pub(super) fn decode_current(path: &Path, bytes: &[u8]) -> Result<Current> {
    let corrupt = |what: &str| damaged(path, what);
    let text = std::str::from_utf8(bytes).map_err(|_| corrupt("invalid UTF-8"))?;
    let (head, crc) = text.trim_end().rsplit_once(" crc32c=").ok_or_else(|| corrupt("the checksum is missing"))?;
    if crc != format!("{:08x}", crc32c(head.as_bytes())) {
        return Err(corrupt("the checksum does not match"));
    }
    let number = |prefix: &str| head.split(' ').find_map(|word| word.strip_prefix(prefix)?.parse().ok());
    match number(GENERATION).map(|generation| Current { generation, values: number(VALUES) }) {
        // The checksum is right, so any text that this release would not have written is a newer format, not damage.
        Some(current) if encode(current) == text => Ok(current),
        _ => Err(Error::Format { path: path.to_owned(), what: format!("{head:?} was not written by this release") }),
    }
}

/// Replaces `CURRENT` atomically: after a power cut the file has either its old or its new content.
pub(super) fn write_current(dir: &Path, current: Current) -> Result<()> {
    write_whole(dir, CURRENT, encode(current).as_bytes())
}
