//! The rewrite: reclaims *waste*, the space that deleted values still take in sled and in the value files.
//!
//! 1. The value files that hold too much waste are emptied.
//! 2. sled's entries are copied to a new database, the *copy*. Large values that sled still holds move to the value files instead.
//! 3. The copy replaces the live database, as its next *generation*.
//!
//! The entries are copied in key order and in bounded steps. A batch that is applied during the rewrite is also applied to the copy, but
//! only for keys below the *cursor*, the next key to copy. The remaining keys are copied later, with whatever values they have by then. So
//! at any time the copy holds exactly the live keys below the cursor:
//!
//! ```text
//! live a=1 b=1 c=1 d=1   copied: a b | cursor: c      batch: put a=2, delete b, put c=2, delete d
//! live a=2 c=2           copy a=2                      then c is copied as 2; d no longer exists
//! ```
//!
//! At the end the copy is synced, the file `CURRENT` is atomically changed to name it, readers switch to the copy, and the old directory is
//! [removed](super::retired), also in steps. An error in the copy aborts the rewrite and removes the copy; copying never changes the live
//! generation, even if it fails. A damaged page also aborts the rewrite.
//!
//! A rewrite runs when sled's files have grown to twice their size after the last rewrite plus 64 MiB, and on `etcdctl defrag`.

use std::sync::atomic::Ordering;

use super::current::write_current;
use super::generation::{Generation, sled_batch};
use super::values::{LARGE_VALUE_BYTES, Pointer};
use super::{CHUNK_BYTES, Sled, SledState, current_generation, freed_bytes};
use crate::error::{Error, Result};
use crate::storage::WriteBatch;
use crate::util::sync::lock;

/// The maximum number of entries in a chunk of the copy.
const CHUNK_ENTRIES: usize = 1024;

/// A rewrite in progress: `to` holds every live key below `cursor` and no other key.
pub(super) struct Rewrite {
    to: Generation,
    cursor: Vec<u8>,
    /// The values that were moved out of sled. Only the copy points to them, so they are waste if the rewrite is aborted.
    moved: Vec<(Box<[u8]>, Pointer)>,
}

impl Rewrite {
    pub(super) fn disk_bytes(&self) -> u64 {
        self.to.disk_bytes()
    }

    /// Applies the part of a batch whose keys were copied already. `bytes` is the size of the whole batch.
    fn apply(&self, batch: &WriteBatch, bytes: usize) -> Result<()> {
        let passed = |key: &[u8]| key < self.cursor.as_slice();
        let mut puts = batch.puts.iter().filter(|(key, _)| passed(key)).peekable();
        let mut deletes = batch.deletes.iter().filter(|key| passed(key)).peekable();
        if puts.peek().is_none() && deletes.peek().is_none() {
            return Ok(());
        }
        self.to.allocate(bytes)?;
        self.to.change(sled_batch(puts, deletes), bytes)
    }
}

impl Sled {
    pub(super) fn begin_rewrite(&self) -> Result<()> {
        let _changing = lock(&self.changing);
        // The new generation reuses the live one's thread for flushes.
        let thread = {
            let state = self.read();
            if state.rewrite.is_some() {
                return Ok(());
            }
            state.live()?.thread.clone()
        };
        self.remove_retired();
        let to = Generation::create(&self.dir, self.shared.new_generation(), self.fsync, Some(thread))?;
        // Choose (*condemn*) the value files to empty. The ledger tracks which bytes of each file are still live.
        self.values.ledger().condemn_wasteful_files();
        let mut state = self.write();
        state.aborted = None;
        state.rewrite = Some(Rewrite { to, cursor: Vec::new(), moved: Vec::new() });
        Ok(())
    }

    /// Does about `max_bytes` of the rewrite's work. Returns whether there is more to do.
    pub(super) fn step_rewrite(&self, max_bytes: usize) -> Result<bool> {
        let _changing = lock(&self.changing);
        {
            let mut state = self.write();
            // A batch has aborted the rewrite since the last step.
            if let Some(error) = state.aborted.take() {
                return Err(error);
            }
            // The copy is finished, or there is no rewrite. At most the removal of the old generation remains.
            if state.rewrite.is_none() {
                drop(state);
                return Ok(self.shrink_retired(max_bytes));
            }
        }

        // First empty the value files that `begin_rewrite` has condemned. `reclaim_step` returns whether it found any work. If it did, this
        // step is over; otherwise the step copies sled's entries.
        let empties_files = self.values.ledger().has_condemned_files();
        let reclaimed = if empties_files { self.reclaim_step(max_bytes) } else { Ok(false) };
        let result = reclaimed.and_then(|is_reclaimed| Ok(is_reclaimed || self.copy_chunks(max_bytes)?));
        if result.is_err() {
            // This step returns the error itself, so none is kept for the next step.
            self.abort_rewrite(None);
        }
        result
    }

    /// Frees a part of the replaced generation, if there is one. Returns whether any of that generation is left.
    fn shrink_retired(&self, max_bytes: usize) -> bool {
        let bytes = freed_bytes(max_bytes);
        // If the disk is so full that the generation's space `is_needed`, skip the gradual shrinking, and remove everything at once.
        let Some(more) = self.read().retired.as_ref().map(|retired| !retired.is_needed() && retired.shrink(bytes)) else { return false };
        if !more {
            self.remove_retired();
        }
        more
    }

    /// Removes the rest of the replaced generation.
    fn remove_retired(&self) {
        let retired = self.write().retired.take();
        if let Some(retired) = retired {
            retired.remove();
        }
    }

    /// Copies about `max_bytes`. With the last chunk the copy becomes the live generation. Returns whether there is more to do.
    fn copy_chunks(&self, max_bytes: usize) -> Result<bool> {
        let mut copied = 0;
        loop {
            match self.copy_chunk(max_bytes - copied)? {
                None => return self.switch().map(|()| self.shrink_retired(max_bytes)),
                Some(bytes) => copied += bytes,
            }
            // Sync after each chunk, so that unsynced data cannot pile up. sled holds such data in memory, and the Raft log's next sync
            // must wait for all earlier writes to the device.
            if let Some(rewrite) = &self.read().rewrite {
                rewrite.to.sync()?;
            }
            if copied >= max_bytes {
                return Ok(true);
            }
        }
    }

    /// Copies one chunk. Returns its bytes, or `None` when there was nothing left to copy.
    fn copy_chunk(&self, max_bytes: usize) -> Result<Option<usize>> {
        let chunk = {
            let state = self.read();
            let Some(rewrite) = &state.rewrite else { return Ok(None) };
            // Read from the cursor on; `&[]` means no upper bound. `live()` fails after a failed change, which may have left half a batch
            // in the live generation.
            state.live()?.chunk(&rewrite.cursor, &[], CHUNK_ENTRIES, max_bytes.min(CHUNK_BYTES))?
        };
        // The cursor advances even if the chunk has no entries. That happens if its range holds only *placeholders*: empty values that
        // earlier releases wrote, which count as absent.
        let Some(cursor) = chunk.end() else { return Ok(None) };

        // Large values that sled still holds move to the value files, and the copy gets pointers to them.
        let (large, small): (Vec<_>, Vec<_>) = chunk.entries.iter().partition(|(_, entry)| entry.len() >= LARGE_VALUE_BYTES);
        let pointers = self.append_values(&large.iter().map(|(_, value)| value.as_ref()).collect::<Vec<_>>())?;
        let moved: Vec<(Box<[u8]>, Pointer)> = large.iter().map(|(key, _)| key.as_ref().into()).zip(pointers).collect();
        if !chunk.entries.is_empty()
            && let Some(rewrite) = self.read().rewrite.as_ref()
        {
            let mut batch = ::sled::Batch::default();
            small.into_iter().for_each(|(key, entry)| batch.insert(key, entry));
            moved.iter().for_each(|(key, pointer)| batch.insert(key.as_ref(), pointer.encode(key).as_ref()));
            rewrite.to.allocate(chunk.bytes)?;
            rewrite.to.change(batch, chunk.bytes)?;
        }

        moved.iter().for_each(|(key, pointer)| self.values.ledger().set(key, Some(*pointer)));
        if let Some(rewrite) = &mut self.write().rewrite {
            rewrite.cursor = cursor;
            rewrite.moved.extend(moved);
        }
        Ok(Some(chunk.bytes))
    }

    /// Makes the finished copy the live generation.
    fn switch(&self) -> Result<()> {
        // Point `CURRENT` at the copy. `in_doubt` is the error of that write, if the write failed but may have taken effect.
        let in_doubt = {
            let state = self.read();
            let SledState { live: Ok(live), rewrite: Some(rewrite), .. } = &*state else { return Ok(()) };
            live.check()?;
            rewrite.to.sync()?;
            let mut current = lock(&self.shared.current);
            // `current` is the id of the `Sled` instance that owns `CURRENT`; no other may write the file. It is another id if a snapshot
            // has replaced this instance, and `None` if the file's content is in doubt.
            if *current != Some(self.id) {
                return Err(Error::Stopped);
            }
            let written = write_current(&self.dir, self.current(rewrite.to.number));
            // After a failed write, `CURRENT` is known to be unchanged if the process was out of file descriptors, or if the file still
            // names the live generation.
            let is_unchanged =
                |error: &Error| error.is_out_of_descriptors() || current_generation(&self.dir).is_ok_and(|now| now == live.number);
            if written.as_ref().is_err_and(is_unchanged) {
                return written;
            }
            // After any other error, `CURRENT` may name either generation, and later batches could go to the wrong one. So refuse further
            // writes, and keep both generations.
            let in_doubt = written.map_err(|error| live.fail(error)).err();
            if in_doubt.is_some() {
                *current = None;
            }
            in_doubt
        };

        let mut state = self.write();
        let Some(rewrite) = state.rewrite.take() else { return Ok(()) };
        if let Some(error) = in_doubt {
            // The copy is closed outside of the lock.
            drop(state);
            return Err(error);
        }
        self.rewritten_bytes.store(rewrite.to.disk_bytes(), Ordering::Relaxed);
        let old = std::mem::replace(&mut state.live, Ok(rewrite.to));
        drop(state);
        let retired = old.ok().map(Generation::retire);
        self.write().retired = retired;
        Ok(())
    }

    /// Applies a batch to the copy if a rewrite is in progress. Aborts the rewrite if applying fails.
    pub(super) fn apply_to_copy(&self, batch: &WriteBatch, bytes: usize) {
        let failed = self.read().rewrite.as_ref().and_then(|rewrite| rewrite.apply(batch, bytes).err());
        if failed.is_some() {
            self.abort_rewrite(failed);
        }
    }

    /// Removes the incomplete copy, or the rest of the replaced generation. The live generation is not affected. If a rewrite was in
    /// progress, its next step fails with `cause`, if one is given.
    pub(super) fn abort_rewrite(&self, cause: Option<Error>) {
        let mut state = self.write();
        let rewrite = state.rewrite.take();
        if rewrite.is_some() {
            state.aborted = cause;
        }
        drop(state);
        if let Some(rewrite) = rewrite {
            let mut ledger = self.values.ledger();
            ledger.clear_condemned_files();
            // The moved values become waste, unless a later batch has already replaced their pointers.
            for (key, pointer) in rewrite.moved {
                if ledger.pointer(&key) == Some(pointer) {
                    ledger.set(&key, None);
                }
            }
            drop(ledger);
            rewrite.to.retire().remove();
        }
        self.remove_retired();
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::storage::Backend;

    #[test]
    fn failed_write_to_the_copy_aborts_only_the_rewrite() {
        let dir = tempfile::tempdir().unwrap();
        let backend = Sled::open(dir.path()).unwrap();
        let batch =
            |byte: u8| WriteBatch { puts: (0..100).map(|key| (vec![key], Bytes::from(vec![byte; 100]))).collect(), deletes: Vec::new() };
        backend.apply(&batch(1)).unwrap();
        backend.start_rewrite().unwrap();
        assert!(backend.rewrite_step(1000).unwrap());

        let _ = backend.read().rewrite.as_ref().unwrap().to.fail(Error::Failed("injected".into()));
        backend.apply(&batch(2)).unwrap();
        assert!(!dir.path().join("gen-0000002").exists());
        assert!(matches!(backend.rewrite_step(1000), Err(Error::Failed(what)) if what == "injected"));
        assert!(!backend.rewrite_step(1000).unwrap());
        assert_eq!(backend.get(&[0]).unwrap(), Some(Bytes::from(vec![2; 100])));
    }
}
