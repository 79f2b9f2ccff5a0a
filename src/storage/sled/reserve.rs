//! The file `reserve`: allocated space that is given back when the disk is full, so that space can still be freed.
//!
//! Freeing needs space first. A compaction's deletions can only be stored after all earlier changes, and live values must be moved out of a
//! file before it shrinks. A member refuses puts while its reserve is incomplete, so the reserve is spent on those two.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::storage::files::free_bytes;
use crate::util::sync::lock;

/// The reserve is a quarter of the size of the value files, in units of `UNIT_BYTES`, up to `RESERVE_BYTES_MAX`. The maximum covers all
/// changes that a member holds in memory.
const UNIT_BYTES: u64 = 4 << 20;
const RESERVE_BYTES_MAX: u64 = 64 << 20;

/// The last part of the reserve, which only batches that free space may use.
const FREEING_BYTES: u64 = 2 << 20;

/// The reserve grows only if this much space remains free, so that the next batch does not need it back at once.
const MARGIN_BYTES: u64 = 8 << 20;

pub(super) struct Reserve {
    dir: PathBuf,
    state: Mutex<ReserveState>,
}

struct ReserveState {
    len: u64,
    is_incomplete: bool,
}

impl Reserve {
    pub fn open(dir: &Path) -> Reserve {
        let len = fs::metadata(dir.join("reserve")).map_or(0, |meta| meta.len());
        Reserve { dir: dir.to_owned(), state: Mutex::new(ReserveState { len, is_incomplete: false }) }
    }

    /// Whether the reserve is smaller than it should be, for lack of space.
    pub fn is_incomplete(&self) -> bool {
        lock(&self.state).is_incomplete
    }

    /// Sizes the reserve for value files of `file_bytes`. If the file system cannot allocate space in advance, there is no reserve.
    pub fn adjust(&self, file_bytes: u64) {
        let wanted = (file_bytes / 4 / UNIT_BYTES * UNIT_BYTES).min(RESERVE_BYTES_MAX);
        let len = lock(&self.state).len;
        let free = free_bytes(&self.dir);
        // Tolerate an excess while there is room, because the size of the files swings with every compaction.
        let is_excessive = len > wanted && (len > 2 * wanted + UNIT_BYTES || free < RESERVE_BYTES_MAX);
        let resized = if len < wanted && free < wanted - len + MARGIN_BYTES {
            Err(Errno::NOSPC)
        } else if len < wanted || is_excessive {
            self.resize(len, wanted)
        } else {
            Ok(())
        };
        lock(&self.state).is_incomplete = len < wanted && matches!(resized, Err(Errno::NOSPC | Errno::DQUOT));
    }

    /// Gives back about `bytes`. Returns false if there is nothing left to give.
    pub fn release(&self, bytes: usize, frees_space: bool) -> bool {
        let len = lock(&self.state).len;
        let rest = len.saturating_sub((bytes as u64).next_multiple_of(1 << 20)).max(if frees_space { 0 } else { FREEING_BYTES });
        let is_released = rest < len && self.resize(len, rest).is_ok();
        lock(&self.state).is_incomplete |= is_released;
        is_released
    }

    fn resize(&self, from: u64, to: u64) -> Result<(), Errno> {
        let errno = |err: std::io::Error| Errno::from_io_error(&err).unwrap_or(Errno::IO);
        let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(self.dir.join("reserve")).map_err(errno)?;
        if to < from {
            file.set_len(to).map_err(errno)?;
        } else if let Err(errno) = fallocate(&file, FallocateFlags::empty(), from, to - from) {
            // A part of the range may have been allocated.
            let _ = file.set_len(from);
            return Err(errno);
        }
        lock(&self.state).len = to;
        Ok(())
    }
}
