//! Reads a copy of a damaged store. Values are returned as they are found, so the caller must verify them.

use std::path::Path;

use bytes::Bytes;

use super::Sled;
use super::current::{Current, GENERATION, VALUES, directories, read_current, write_current};
use super::values::Pointer;
use crate::error::{Error, Result};
use crate::storage::damage::copy_readable;
use crate::storage::files::copy_dir_with;

pub(crate) struct DamagedStore(Sled);

impl DamagedStore {
    /// Copies the readable part of the store in `dir` to `copy`, and opens it there. The original is not opened, because sled modifies the
    /// files that it opens.
    ///
    /// # Errors
    /// `Corrupt` if sled cannot open its database; `Io`.
    pub fn open_copy(dir: &Path, copy: &Path) -> Result<DamagedStore> {
        copy_dir_with(dir, copy, copy_readable)?;
        Self::open(copy)
    }

    /// As [`open_copy`](Self::open_copy), but much cheaper: the value files and `reserve`, a file of preallocated space, are copied as
    /// empty files. Large values therefore read as empty.
    pub fn open_copy_of_small_values(dir: &Path, copy: &Path) -> Result<DamagedStore> {
        copy_dir_with(dir, copy, |from, to| {
            let parent = from.parent().and_then(Path::file_name).unwrap_or_default();
            let is_large = parent.to_string_lossy().starts_with(VALUES) || from.ends_with("reserve");
            if is_large { std::fs::write(to, []) } else { copy_readable(from, to) }
        })?;
        Self::open(copy)
    }

    fn open(copy: &Path) -> Result<DamagedStore> {
        // The file `CURRENT` names the directories of the database (`gen-...`) and of the value files. If it is missing or damaged, but
        // there is only one candidate for each, write it again.
        let generations = directories(copy, GENERATION)?;
        let values = directories(copy, VALUES)?;
        if let ([(generation, _)], [] | [_]) = (&generations[..], &values[..])
            && matches!(read_current(copy), Ok(None) | Err(Error::Corrupt { .. }))
        {
            write_current(copy, Current { generation: *generation, values: values.first().map(|(number, _)| *number) })?;
        }

        // The copy is temporary, so open it without fsync.
        Sled::open_files(copy, false).map(DamagedStore)
    }

    /// The first entry in `[start, end)`.
    ///
    /// # Errors
    /// `Corrupt` if sled's page is damaged.
    pub fn first(&self, start: &[u8], end: &[u8]) -> Result<Option<(Vec<u8>, Bytes)>> {
        let mut start = Some(start.to_vec());
        while let Some(from) = start {
            let chunk = self.0.read().live()?.chunk(&from, end, 1, usize::MAX)?;
            if let Some((key, entry)) = chunk.entries.first() {
                return Ok(Some((key.to_vec(), self.value(key, entry))));
            }
            // The chunk held only an empty placeholder value, which older releases wrote. Continue after it.
            start = chunk.next;
        }
        Ok(None)
    }

    /// The value of a key; `None` if it is missing, or sled's page is damaged.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        let entry = self.0.read().live().ok()?.get(key).ok()??;
        Some(self.value(key, &entry))
    }

    /// The value of a sled entry. If the entry points into a value file, this is the readable part of that value, which may be empty.
    fn value(&self, key: &[u8], entry: &[u8]) -> Bytes {
        Pointer::decode(key, entry).map_or_else(|| Bytes::copy_from_slice(entry), |pointer| self.0.values.read_unverified(pointer))
    }
}
