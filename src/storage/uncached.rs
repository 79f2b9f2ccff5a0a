//! Reads files from the disk itself, because the page cache may hold an intact copy of data that has rotted.
//!
//! Reads use direct I/O, which also avoids pushing clients' data out of the cache. If the file system has no direct I/O, the range is
//! evicted from the cache, and then read normally.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use rustix::io::Errno;

use super::damage::{damaged, retry_read};
use crate::error::{Error, Result};
use crate::system;

/// The alignment of offsets, lengths and memory for direct I/O.
const BLOCK: usize = 4096;

/// Reads `len` bytes at `offset`, or fewer at the end of the file.
///
/// # Errors
/// `Corrupt` if the file is missing or unreadable; `Io`.
pub(super) fn read(path: &Path, offset: u64, len: usize) -> Result<Bytes> {
    retry_read(|| {
        let read = read_blocks(path, offset, len, true).or_else(|err| match Errno::from_io_error(&err) {
            Some(Errno::INVAL | Errno::OPNOTSUPP) => read_blocks(path, offset, len, false),
            _ => Err(err),
        });
        read.map_err(|err| match err.kind() {
            io::ErrorKind::NotFound => damaged(path, "the file is missing"),
            _ => Error::io("read", path, err),
        })
    })
}

/// Reads a whole file.
///
/// # Errors
/// As [`read`].
pub(super) fn read_all(path: &Path) -> Result<Bytes> {
    read(path, 0, path.metadata().map_or(BLOCK, |meta| meta.len() as usize))
}

fn read_blocks(path: &Path, offset: u64, len: usize, is_direct: bool) -> io::Result<Bytes> {
    // Widen the range to whole blocks: `padded` bytes from `start`. The first `skipped` of them precede `offset`, and are cut off again.
    let skipped = (offset % BLOCK as u64) as usize;
    let start = offset - skipped as u64;
    let padded = (skipped + len).next_multiple_of(BLOCK);

    let file = if is_direct { system::open_for_direct_reads(path) } else { File::open(path) }?;
    if !is_direct {
        system::evict(&file, start, padded as u64);
    }

    // Direct I/O needs aligned memory: allocate a spare block, and start at the first aligned address in the buffer.
    let mut buffer = vec![0; padded + BLOCK];
    let aligned = buffer.as_ptr().addr().wrapping_neg() % BLOCK;
    let mut filled = 0;
    // A direct read ends within a block only at the end of the file, and cannot continue from there.
    while filled < padded && !(is_direct && filled % BLOCK > 0) {
        match file.read_at(&mut buffer[aligned + filled..aligned + padded], start + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(err) if err.kind() == io::ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(Bytes::from(buffer).slice(aligned + skipped.min(filled)..aligned + filled.min(skipped + len)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_can_be_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let content: Vec<u8> = (0..10_000).map(|at| (at % 251) as u8).collect();
        std::fs::write(&file, &content).unwrap();
        for (offset, len) in [(0, 1), (4095, 2), (4096, 4096), (9000, 5000), (10_001, 1), (20_000, 1)] {
            let expected = &content[offset.min(10_000)..(offset + len).min(10_000)];
            assert_eq!(read(file.path(), offset as u64, len).unwrap(), expected);
            assert_eq!(read_blocks(file.path(), offset as u64, len, false).unwrap(), expected);
        }
    }

    #[test]
    fn missing_file_is_damage_but_another_failure_is_not() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(read_all(&dir.path().join("missing")), Err(Error::Corrupt { .. })));
        assert!(matches!(read(dir.path(), 0, 1), Err(Error::Io { .. })));
    }
}
