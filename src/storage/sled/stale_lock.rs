//! Makes a *generation* (the directory of one sled database) usable again when its file lock has outlived its owner.
//!
//! sled locks its file `db`, and releases the lock only by closing the file. If the host program forks a child without an exec, the child
//! has a copy of the file's descriptor. The child then keeps the lock for as long as it lives. sled does not expose the descriptor, so we
//! cannot unlock the file. The generation is replaced with a copy instead, and the child keeps the old file.
//!
//! # Invariants
//! - An open generation holds a second, shared lock on its directory. That lock is released explicitly, so a child cannot keep it. If
//!   sled's lock is held while the directory's lock is free, sled's lock is therefore stale. Earlier releases do not take the second lock,
//!   but the lock on the data directory already excludes them.

use std::fs::File;
use std::path::Path;
use std::thread;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::retained::RetainedCopy;
use crate::error::Result;
use crate::storage::files::lock_dir_itself;

/// Attempts, 10 ms apart, to lock a database that its previous owner in this process is still closing.
pub(super) const LOCK_TRIES: usize = 300;
pub(super) const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Replaces the closed generation in `path` with a copy, if sled's lock stays held without an owner.
///
/// # Errors
/// `Locked` if the generation is open; `Io`.
pub(super) fn remove(path: &Path) -> Result<()> {
    // If the file cannot be opened, opening the generation will report that.
    let Ok(db) = File::open(path.join("db")) else { return Ok(()) };
    for _ in 0..LOCK_TRIES {
        if flock(&db, FlockOperation::NonBlockingLockShared) != Err(Errno::WOULDBLOCK) {
            let _ = flock(&db, FlockOperation::Unlock);
            return Ok(());
        }
        thread::sleep(LOCK_PAUSE);
    }

    // sled's lock is still held. This fails with `Locked` if its owner is an open generation.
    let _exclusive = lock_dir_itself(path)?;
    tracing::warn!(path = %path.display(), "another process, such as a forked child, has kept the state's lock: copying the database");
    // Restoring a fresh copy replaces every file with a new, unlocked one.
    RetainedCopy::make(path)?.restore()
}
