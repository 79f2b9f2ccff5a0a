//! The file `reserve`: allocated space that is given back to the file system when the disk is full, so that data can still be deleted.
//!
//! Freeing needs space first. A deletion writes a tombstone. A compaction can be stored only after all earlier changes. A *value file* (a
//! file of large values, outside sled) shrinks only after its live values are copied out. The reserve therefore has two parts:
//!
//! | part | covers |
//! |---|---|
//! | deletion | a tombstone for every key, so that a delete or a lease revocation of any size can be stored |
//! | base | the changes that are in memory when another program fills the disk, moved values, and a segment of the Raft log |
//!
//! A member refuses puts while its reserve is incomplete, and while less than [`MARGIN_BYTES`] are free. Its own puts therefore never use
//! up the reserve.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use rustix::io::Errno;

use super::generation::SMALL_BATCH_BYTES;
use crate::storage::files::{free_bytes, is_sparse};
use crate::system;
use crate::util::sync::lock;

/// The base part is sized in multiples of this; see [`Reserve::adjust`].
const UNIT_BYTES: u64 = 4 << 20;
/// The bounds of the base part. The maximum covers all changes that a member holds in memory.
const BASE_BYTES_MIN: u64 = 16 << 20;
const BASE_BYTES_MAX: u64 = 64 << 20;

/// The last bytes of the reserve, which are given back only for a batch of writes that frees space.
const FREEING_BYTES: u64 = 2 << 20;

/// The free space that is left for writes in flight. Neither the reserve nor new puts may take it.
pub(super) const MARGIN_BYTES: u64 = 8 << 20;

pub(super) struct Reserve {
    dir: PathBuf,
    state: Mutex<ReserveState>,
}

struct ReserveState {
    /// The current size of the file.
    len: u64,
    /// The wanted size of the part for deletion.
    deletion_bytes: u64,
    is_incomplete: bool,
}

impl Reserve {
    pub fn open(dir: &Path) -> Reserve {
        // A sparse copy of the file reserves nothing, whatever its length.
        let len = fs::metadata(dir.join("reserve")).ok().filter(|meta| !is_sparse(meta)).map_or(0, |meta| meta.len());
        Reserve { dir: dir.to_owned(), state: Mutex::new(ReserveState { len, deletion_bytes: 0, is_incomplete: false }) }
    }

    /// Whether the reserve is smaller than it should be, for lack of space.
    pub fn is_incomplete(&self) -> bool {
        lock(&self.state).is_incomplete
    }

    pub fn bytes(&self) -> u64 {
        lock(&self.state).len
    }

    /// Sets the size of the part for deletion. The first `SMALL_BATCH_BYTES` are left out, because the space that is allocated past the end
    /// of sled's own file covers them.
    pub fn set_deletion_bytes(&self, bytes: u64) {
        lock(&self.state).deletion_bytes = bytes.saturating_sub(SMALL_BATCH_BYTES as u64).next_multiple_of(1 << 20);
    }

    /// Sizes the reserve for value files of `file_bytes`. If the file system cannot allocate space in advance, there is no reserve.
    pub fn adjust(&self, file_bytes: u64) {
        let ReserveState { len, deletion_bytes, .. } = *lock(&self.state);
        // The base is a quarter of the size of the value files, within its bounds, but never larger than the files themselves. It is then
        // rounded down to whole units.
        let base = (file_bytes / 4).clamp(BASE_BYTES_MIN, BASE_BYTES_MAX).min(file_bytes);
        let wanted = base / UNIT_BYTES * UNIT_BYTES + deletion_bytes;

        let free = free_bytes(&self.dir);
        // The size of the value files swings with every compaction. So shrink the reserve only if it is more than about twice the wanted
        // size, or if the disk is nearly full.
        let is_excessive = len > wanted && (len > 2 * wanted + UNIT_BYTES || free < BASE_BYTES_MAX);
        // If growing the reserve would leave less than `MARGIN_BYTES` free, fail as if the disk were full.
        let resized = if len < wanted && free < wanted - len + MARGIN_BYTES {
            Err(Errno::NOSPC)
        } else if len < wanted || is_excessive {
            self.resize(len, wanted)
        } else {
            Ok(())
        };
        lock(&self.state).is_incomplete = len < wanted && matches!(resized, Err(Errno::NOSPC | Errno::DQUOT));
    }

    /// Gives about `bytes` back to the file system, which makes the reserve incomplete. The last [`FREEING_BYTES`] are kept, unless the
    /// space is for a batch that `frees_space`. Returns false if nothing was given back.
    pub fn release(&self, bytes: usize, frees_space: bool) -> bool {
        let len = lock(&self.state).len;
        // The file shrinks by `bytes`, rounded up to whole MiB. `rest` is its new size, which is at least `FREEING_BYTES` unless the batch
        // frees space.
        let rest = len.saturating_sub((bytes as u64).next_multiple_of(1 << 20)).max(if frees_space { 0 } else { FREEING_BYTES });
        let is_released = rest < len && self.resize(len, rest).is_ok();
        lock(&self.state).is_incomplete |= is_released;
        is_released
    }

    /// Gives back enough of the base to bring the disk's free space up to `wanted`, so that the Raft log can create a segment. Does nothing
    /// if that would leave less than the part for deletion plus [`UNIT_BYTES`].
    pub fn lend(&self, wanted: u64) {
        let ReserveState { len, deletion_bytes, .. } = *lock(&self.state);
        let missing = wanted.saturating_sub(free_bytes(&self.dir));
        if missing + deletion_bytes + UNIT_BYTES <= len {
            self.release(missing as usize, false);
        }
    }

    fn resize(&self, from: u64, to: u64) -> Result<(), Errno> {
        let errno = |err: std::io::Error| Errno::from_io_error(&err).unwrap_or(Errno::IO);
        // A file that counts as empty may be a sparse copy (see `open`), so truncate it.
        let file =
            File::options().write(true).create(true).truncate(from == 0).mode(0o600).open(self.dir.join("reserve")).map_err(errno)?;
        if to < from {
            file.set_len(to).map_err(errno)?;
        } else if let Err(errno) = system::allocate(&file, from, to - from) {
            // A part of the range may have been allocated.
            let _ = file.set_len(from);
            return Err(errno);
        }
        lock(&self.state).len = to;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_copy_is_no_reserve() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join("reserve")).unwrap().set_len(BASE_BYTES_MIN).unwrap();
        assert_eq!(Reserve::open(dir.path()).bytes(), 0);
    }
}
