//! The file `CURRENT`, which names the current generation, and the generations' directories.

use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::storage::files::{list_with_prefix, read_existing, write_whole};

pub(super) const CURRENT: &str = "CURRENT";

/// The name of a generation's directory.
pub(super) fn generation_name(number: u64) -> String {
    format!("gen-{number:07}")
}

/// Every generation's directory, by number. Anything else in the directory is left alone.
pub(super) fn generations(dir: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let found = list_with_prefix(dir, "gen-")?.into_iter();
    let mut found: Vec<(u64, PathBuf)> = found.filter_map(|(number, path)| Some((number.parse().ok()?, path))).collect();
    found.retain(|(number, path)| path.ends_with(generation_name(*number)));
    found.sort();
    Ok(found)
}

fn encode(number: u64) -> String {
    let head = format!("quorate-state v1 {}", generation_name(number));
    format!("{head} crc32c={:08x}\n", crc32c::crc32c(head.as_bytes()))
}

/// The number of the current generation, or `None` if there is no `CURRENT`.
pub(super) fn read_current(dir: &Path) -> Result<Option<u64>> {
    let path = dir.join(CURRENT);
    let Some(bytes) = read_existing(&path).map_err(|err| Error::io("read", &path, err))? else { return Ok(None) };
    let corrupt = |what: &str| Error::Corrupt { path: path.clone(), offset: None, what: what.to_owned() };
    let text = std::str::from_utf8(&bytes).map_err(|_| corrupt("invalid UTF-8"))?;
    let (head, crc) = text.trim_end().rsplit_once(" crc32c=").ok_or_else(|| corrupt("the checksum is missing"))?;
    if crc != format!("{:08x}", crc32c::crc32c(head.as_bytes())) {
        return Err(corrupt("the checksum does not match"));
    }
    let number = head.strip_prefix("quorate-state v1 gen-").and_then(|number| number.parse().ok());
    match number {
        Some(number) if encode(number) == text => Ok(Some(number)),
        _ => Err(Error::Format { path, what: format!("{head:?} was not written by this release") }),
    }
}

/// Replaces `CURRENT` atomically: after a power cut the file has either its old or its new content.
pub(super) fn write_current(dir: &Path, number: u64) -> Result<()> {
    write_whole(dir, CURRENT, encode(number).as_bytes())
}
