//! The write path of the on-disk backend. Large values are stored in append-only *value files*, and sled holds a pointer to each.
//!
//! [`Sled::commit`] writes a batch in these steps:
//! 1. It allocates sled's disk space, and appends the large values to the value files. If the disk is full, it retries while releasing
//!    the *reserve*, a file of preallocated space.
//! 2. It passes the batch, with pointers in place of the large values, to the live *generation*: the sled database in use. `live()` returns
//!    that generation, or an error if it has failed or is being reopened.
//! 3. It updates the *ledger*, which tracks each value file's live values.
//! 4. If a *rewrite* is copying the live generation into a new one, it passes the batch to the new generation too.
//!
//! Deleted values leave *waste* in a value file. [`Sled::reclaim_step`] frees the waste by moving that file's live values to the newest
//! file.
//!
//! The caller of a function that changes the store must hold the lock `Sled::changing`.

use super::current::write_current;
use super::generation::{SMALL_BATCH_BYTES, sled_batch};
use super::reserve::MARGIN_BYTES;
use super::values::{POINTER_BYTES, Pointer, Step, StepLimits, belongs_in_file};
use super::{Sled, freed_bytes};
use crate::error::{Error, Result};
use crate::runtime::throttle::yield_if_throttled;
use crate::storage::WriteBatch;
use crate::storage::files::free_bytes;
use crate::storage::space::{WASTE_BYTES_MIN, waste_max};
use crate::util::sync::lock;

/// With less free space than this, a step of [`Sled::reclaim_step`] has no limit on the garbage that it frees. It moves only a few live
/// values, so that its batch stays below `SMALL_BATCH_BYTES`: such a batch may use all of the reserved disk space.
const FREE_BYTES_LOW: u64 = 64 << 20;

/// Where a batch's large values are stored.
#[derive(Clone, Copy)]
enum LargeValues {
    InFiles,
    /// The fallback when the value files cannot be written.
    InSled,
}

impl Sled {
    /// Applies a batch, drawing on the reserve if the disk is full.
    pub(super) fn commit(&self, batch: &WriteBatch) -> Result<()> {
        let bytes = batch.bytes();
        // Assume that a batch that puts few bytes frees space, as deletes do. So it may use even the last part of the reserve.
        let frees_space = batch.puts.iter().map(|(_, value)| value.len()).sum::<usize>() <= SMALL_BATCH_BYTES;

        // On a full disk, release the reserve step by step until the batch fits. There is no reserve without fsync, and a retry is useless
        // if the generation itself has failed.
        let mut entries = self.prepare(batch, LargeValues::InFiles);
        while entries.as_ref().is_err_and(Error::is_disk_full)
            && self.fsync
            && self.read().live().is_ok()
            && self.shared.reserve.release(bytes, frees_space)
        {
            entries = self.prepare(batch, LargeValues::InFiles);
        }
        // As a last resort, store the large values in sled, which needs no new file. That also works for a small batch on a full disk,
        // because we keep some space preallocated for sled's file. The next rewrite moves these values to the value files.
        if entries.as_ref().is_err_and(|err| err.is_out_of_descriptors() || (err.is_disk_full() && bytes <= SMALL_BATCH_BYTES)) {
            entries = self.prepare(batch, LargeValues::InSled);
        }

        let entries = entries?;
        // From here on, `bytes` is the size of the batch that sled gets, with pointers in place of large values.
        let bytes = entries.bytes();
        let changes = sled_batch(&entries.puts, &entries.deletes);
        self.write().live()?.change(changes, bytes)?;
        // Sync the batch at once. sled writes pages even during reads, and may put them into the space that this batch has freed. A power
        // cut could otherwise lose both the batch and the data that it has replaced.
        self.read().live()?.recycling_barrier()?;
        {
            let mut ledger = self.values.ledger();
            // A key whose new entry is not a pointer, or that is deleted, no longer has a live value in a value file.
            entries.puts.iter().for_each(|(key, entry)| ledger.set(key, Pointer::decode(key, entry)));
            entries.deletes.iter().for_each(|key| ledger.set(key, None));
        }
        yield_if_throttled();
        // If a rewrite is running, the new generation needs this batch too.
        self.apply_to_copy(&entries, bytes);
        Ok(())
    }

    /// Does all the work that can fail while sled is still unchanged. Returns the batch for sled, with a pointer in place of each value
    /// that was appended to a value file.
    fn prepare(&self, batch: &WriteBatch, large_values: LargeValues) -> Result<WriteBatch> {
        let goes_to_file = |key: &[u8], value: &[u8]| match large_values {
            LargeValues::InFiles => belongs_in_file(key, value),
            // A value that looks like a pointer must never be stored in sled, where it would be read as one.
            LargeValues::InSled => Pointer::decode(key, value).is_some(),
        };
        let mut entries = batch.clone();
        let (large, small): (Vec<_>, Vec<_>) = entries.puts.iter_mut().partition(|(key, value)| goes_to_file(key, value));
        let entry_bytes = large.iter().map(|(key, _)| key.len() + POINTER_BYTES).sum::<usize>()
            + small.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>()
            + batch.deletes.iter().map(Vec::len).sum::<usize>();

        // Allocate sled's disk space first, so that a batch that is refused for lack of it has appended no values.
        self.read().live()?.allocate(entry_bytes)?;
        let pointers = self.append_values(&large.iter().map(|(_, value)| value.as_ref()).collect::<Vec<_>>())?;
        for ((key, value), pointer) in large.into_iter().zip(pointers) {
            *value = pointer.encode(key);
        }
        // Sync sled, because earlier writes must be on disk before sled recycles the space that they replaced.
        self.read().live()?.recycling_barrier()?;
        Ok(entries)
    }

    /// Appends values to the value files, and returns their pointers.
    pub(super) fn append_values(&self, values: &[&[u8]]) -> Result<Vec<Pointer>> {
        if values.is_empty() {
            return Ok(Vec::new());
        }
        // The file `CURRENT` names the directories of the store in use, whose id is in `shared.current`. Before the first value file is
        // created, upgrade `CURRENT` to the version that also names the value files. Skip that if this store is not in use yet: a
        // replacement that is being built from a snapshot writes that version when it is activated.
        if self.values.is_empty() {
            let current = self.current(self.read().live()?.number);
            let owner = lock(&self.shared.current);
            if *owner == Some(self.id) {
                write_current(&self.dir, current)?;
            }
        }
        self.values.append(values)
    }

    /// The waste that the value files may keep. On a full disk that is next to none: the usual allowance grows with the store, and could
    /// take up the space that is needed to refill the reserve.
    pub(super) fn waste_max(&self, free_bytes: u64) -> u64 {
        if free_bytes < 2 * MARGIN_BYTES || self.shared.reserve.is_incomplete() {
            return WASTE_BYTES_MIN;
        }
        waste_max(self.values.ledger().live_bytes(), free_bytes)
    }

    /// Takes one step of freeing value files. Returns whether there was anything to do.
    pub(super) fn reclaim_step(&self, max_bytes: usize) -> Result<bool> {
        // `self.retained_copy` holds sled's files as they were before opening. Until the state is verified, the store may fall back to
        // these files, so the values that they point to must stay in place.
        if lock(&self.retained_copy).is_some() {
            return Ok(false);
        }
        self.read().live()?;
        let free = free_bytes(&self.dir);
        let waste = self.waste_max(free);
        let limits = if free < FREE_BYTES_LOW {
            StepLimits { waste, moved: max_bytes.min(SMALL_BATCH_BYTES / 2), freed: u64::MAX }
        } else {
            StepLimits { waste, moved: max_bytes, freed: freed_bytes(max_bytes) }
        };
        // The step moves the live values `moves` out of `file`, and then truncates that file to `len`.
        let Some(Step { file, moves, len }) = self.values.ledger().plan(limits) else { return Ok(false) };

        // Move the live values by storing them again, which appends them to the newest file.
        let mut batch = WriteBatch::default();
        for (key, pointer) in moves {
            batch.put(key.into(), self.values.read(pointer)?);
            yield_if_throttled();
        }
        if !batch.is_empty() {
            self.commit(&batch)?;
        }

        // The old pointers must be durably gone before their space is freed.
        self.read().live()?.sync()?;
        self.values.truncate(file, len)?;
        Ok(true)
    }
}
