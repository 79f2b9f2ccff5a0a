//! The disk's own rate of durable appends. No store can acknowledge the puts of a single client faster.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::OFlags;
use tempfile::NamedTempFile;

use crate::wire::Result;

const LENGTH: Duration = Duration::from_millis(500);

/// A put of 256 bytes with its metadata in a log.
const APPEND_BYTES: usize = 320;
const BLOCK: usize = 4096;

/// At the end of the file, appending starts over.
const FILE_BYTES: usize = 8 << 20;

/// Appends to a file below `dir` as quorate's log does: each append is a direct, synchronous write of a block that is already allocated.
pub fn appends_per_second(dir: &Path) -> Result<f64> {
    let zeroed = NamedTempFile::new_in(dir)?;
    zeroed.as_file().write_all_at(&vec![0; FILE_BYTES], 0)?;
    zeroed.as_file().sync_all()?;
    let open = |flags: OFlags| File::options().write(true).custom_flags(flags.bits().cast_signed()).open(zeroed.path());
    let file = open(OFlags::DSYNC | OFlags::DIRECT).or_else(|_| open(OFlags::DSYNC))?;

    // Direct I/O needs aligned memory.
    let buffer = vec![1; 2 * BLOCK];
    let block = &buffer[buffer.as_ptr().align_offset(BLOCK)..][..BLOCK];

    let began = Instant::now();
    let mut appends = 0;
    while began.elapsed() < LENGTH {
        let offset = appends * APPEND_BYTES % FILE_BYTES;
        file.write_all_at(block, (offset - offset % BLOCK) as u64)?;
        appends += 1;
    }
    Ok(appends as f64 / began.elapsed().as_secs_f64())
}
