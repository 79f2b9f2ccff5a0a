//! The *scrub*: verifies the files of a store that is in use, in small steps, and bypassing the page cache. It reads sled's own files
//! first, and then every live value in the value files.
//!
//! A step blocks no writer, so a concurrent change can look like damage. A step that fails is therefore repeated while writers are
//! excluded, and only that outcome counts.

use super::current::{CURRENT, decode_current};
use super::generation::{Chunk, SEGMENT_BYTES};
use super::log_check::check_live_segment;
use super::summary::{small_files, verify_small_file};
use super::values::Pointer;
use super::{CHUNK_BYTES, CHUNK_ENTRIES, Sled};
use crate::error::{Error, Result};
use crate::storage::{Backend, ScrubCursor, uncached};
use crate::util::sync::lock;

impl Sled {
    /// Takes one step of [`Backend::scrub`]. Returns whether more remains.
    pub(super) fn scrub_step(&self, cursor: &mut ScrubCursor) -> Result<bool> {
        // The second phase: the values. The first phase, below, sets the offset to `u64::MAX` when it ends.
        if cursor.database_offset == u64::MAX {
            let (bytes, next) = self.confirmed(|| self.verify_values(&cursor.key, cursor.reads_cache))?;
            cursor.bytes += bytes;
            let Some(next) = next else {
                // All values are intact. But reading them by path misses two faults: an open file that was replaced, and a removed file
                // that had no live values. So check the files too.
                return self.confirmed(|| self.check_files()).map(|()| false);
            };
            cursor.key = next;
            return Ok(true);
        }

        // The first phase: sled's own files. Damage here may lie in unused space and be harmless, so it is not an error. It ends the phase,
        // and is noted in `cursor.suspect`. The caller can then rewrite the database, which fails if live data is affected.
        let bytes = match self.confirmed(|| self.verify_database(cursor.database_offset)) {
            Err(error @ Error::Corrupt { .. }) => {
                cursor.suspect = Some(error);
                0
            }
            verified => verified?,
        };
        cursor.bytes += bytes as u64;
        cursor.database_offset = if bytes < SEGMENT_BYTES { u64::MAX } else { cursor.database_offset + bytes as u64 };
        Ok(true)
    }

    /// Runs `verify`. If it fails, runs it again while writers are excluded, and returns that outcome.
    fn confirmed<T>(&self, verify: impl Fn() -> Result<T>) -> Result<T> {
        verify().or_else(|_| {
            let _changing = lock(&self.changing);
            self.read().live()?.flush()?;
            verify()
        })
    }

    /// Verifies the segment of sled's log at `offset`. At offset 0, also verifies `CURRENT`, and sled's settings and page summaries.
    /// Returns the segment's length, which is short at the end of the log.
    fn verify_database(&self, offset: u64) -> Result<usize> {
        let generation = self.read().live()?.path.clone();
        if offset == 0 {
            let current = self.dir.join(CURRENT);
            decode_current(&current, &uncached::read_all(&current)?)?;
            // Add `conf` explicitly, because the listing would silently omit it if it were missing.
            small_files(&generation).chain([generation.join("conf")]).try_for_each(|file| verify_small_file(&file).map(drop))?;
        }

        let path = generation.join("db");
        let bytes = uncached::read(&path, offset, SEGMENT_BYTES)?;
        check_live_segment(&path, offset, &bytes, SEGMENT_BYTES)?;
        Ok(bytes.len())
    }

    /// Verifies the values of some keys from `start` on. Returns their size, and the key to continue from, or `None` after the last key.
    fn verify_values(&self, start: &[u8], reads_cache: bool) -> Result<(u64, Option<Vec<u8>>)> {
        let Chunk { entries, bytes, next } = self.read().live()?.chunk(start, &[], CHUNK_ENTRIES, CHUNK_BYTES)?;
        let pointers: Vec<Pointer> = entries.iter().filter_map(|(key, entry)| Pointer::decode(key, entry)).collect();
        // `reads_cache` asks for an additional read through the page cache, which may hold a damaged copy of an intact value.
        if reads_cache {
            pointers.iter().try_for_each(|pointer| self.values.read(*pointer).map(drop))?;
        }
        Ok((bytes as u64 + self.values.verify_uncached(&pointers)?, next))
    }
}
