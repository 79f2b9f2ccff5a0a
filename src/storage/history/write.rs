//! The history's write path: moves the newest changes from memory, where they form the *tail*, into blocks of records on the backend.
//!
//! A *commit* marks the end of an applied log entry, and carries that entry's id, `applied`. The tail groups whole entries into *change
//! sets*. [`History::write_out`] turns the committed change sets into atomic batches, each in three steps:
//!
//! 1. *Draft.* A [`BatchDraft`] collects the changes, block by block. Building a draft changes no other state, so an error (such as an
//!    unreadable block) has no effect.
//! 2. *Publish.* [`History::publish`] builds the batch, and makes it visible to readers in memory. For that it updates the *map*, the
//!    in-memory index that holds a *description* ([`BlockMeta`]) of each block by its first revision. The differences between the old and
//!    new descriptions yield the batch's puts and deletes, and the new totals.
//! 3. *Apply.* The batch goes to the backend. It also stays in memory until it is synced, and is reapplied if the backend loses it.
//!
//! A record is *dead* once a compaction has removed it. A block is *sparse* if less than half of it is live, and *small* if its live
//! records take less than half of a block's capacity. [`History::collect`] rewrites sparse blocks, in the same three steps. The *cost* of
//! records is the number of bytes that they use in a block.
//!
//! Besides blocks, a batch stores:
//! - A bitmap for each block with dead records.
//! - *Chunks*, the pieces of a record that is too large for a block.
//! - `metas`, small named values such as leases. They are unrelated to `BlockMeta`.
//! - The *manifest*: the batch's sequence number, the totals, and a digest of all stored values. The draft updates the digest for chunks,
//!   and `publish` updates it for blocks, bitmaps and metas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::block::{
    BLOCK_RECORDS, Block, BlockItem, ITEMS_BYTES, Manifest, Totals, add_checksum, dead_digest, digest_of, encode_dead, pack, record_crc,
};
use super::map::BlockMeta;
use super::read::ReadAhead;
use super::tail::{ChangeSet, TailItem};
use super::{History, LogBarrier, PendingBatch, RECORD_OVERHEAD, WriterState, next_revision};
use crate::error::Result;
use crate::runtime::throttle::yield_if_throttled;
use crate::storage::keys::Key;
use crate::storage::{Revision, WriteBatch};
use crate::util::sync::{lock, read, write};

/// Maximum number of blocks that are marked or removed per acquisition of the map's lock, which blocks readers.
const PUBLISH_BLOCKS: usize = 256;

/// The change that a batch makes to a block.
enum BlockChange {
    /// The block is deleted, because all its records are dead.
    Removed,
    /// The block's live records move to new blocks.
    Replaced,
    /// Some of the block's records were marked dead.
    Marked(BlockMeta),
    /// The block is new, and goes to the cache if `cache` is set.
    New { meta: BlockMeta, block: Block, cache: bool },
}

/// The changes of a batch that is being built.
#[derive(Default)]
struct BatchDraft {
    blocks: BTreeMap<Revision, BlockChange>,
    /// Puts and deletes of chunks.
    batch: WriteBatch,
    metas: BTreeMap<Vec<u8>, Option<Bytes>>,
    totals: Totals,
    next_id: u64,
    /// The number and size of the dead records that are not yet subtracted from the history's *live counters*, `live_records` and
    /// `live_bytes`.
    dead_records: u64,
    dead_bytes: u64,
    /// Reads ahead in the old blocks, because a compaction changes long runs of neighbouring ones.
    ahead: ReadAhead,
}

impl BatchDraft {
    fn new(writer: &WriterState) -> BatchDraft {
        BatchDraft { totals: writer.totals, next_id: writer.next_id, ..BatchDraft::default() }
    }

    /// Packs items, in ascending order, into new blocks. With `cache`, the blocks are cached when they are published.
    fn add_blocks(&mut self, mut items: &[BlockItem], cache: bool) {
        for count in pack(items, BLOCK_RECORDS) {
            let (now, rest) = items.split_at(count);
            items = rest;
            let (block, crc) = Block::build(now);
            self.add_block(block, crc, now, cache);
        }
    }

    fn add_block(&mut self, block: Block, crc: u32, items: &[BlockItem], cache: bool) {
        let meta = BlockMeta::new(self.next_id, crc, items);
        self.next_id += 1;
        self.blocks.insert(block.entry(0).rev, BlockChange::New { meta, block, cache });
        yield_if_throttled();
    }
}

impl History {
    /// Writes everything committed so far, and the dead-record marks made between log entries, in one atomic batch, or in several if one
    /// batch would be too large. Returns whether there was anything to write. Call this every few MiB, or each second.
    ///
    /// # Errors
    /// Errors of the backend. Nothing is lost: the next call of this method, of [`sync`](Self::sync) or of [`collect`](Self::collect) first
    /// applies the failed batch again. `Corrupt` when the backend has lost a synced batch.
    pub fn write_out(&self) -> Result<bool> {
        self.write_all(&mut lock(&self.writer))
    }

    /// Writes everything committed so far and blocks until it is durable. Returns the `applied` of the newest durable commit, or `None` if
    /// nothing was ever committed.
    ///
    /// # Errors
    /// As [`write_out`](Self::write_out).
    pub fn sync(&self) -> Result<Option<Bytes>> {
        let mut writer = lock(&self.writer);
        self.write_all(&mut writer)?;
        self.sync_backend(&writer)?;
        Ok(writer.applied.clone())
    }

    /// Rewrites blocks that are less than half live, together with their small neighbours. Reads about `max_bytes` of blocks, and at least
    /// one block. Returns whether there is more to do. The call is cheap when there is nothing to do.
    ///
    /// # Errors
    /// As [`write_out`](Self::write_out).
    pub fn collect(&self, max_bytes: usize) -> Result<bool> {
        let mut writer = lock(&self.writer);
        if writer.sparse.is_empty() {
            return Ok(false);
        }
        self.apply_missing(&writer)?;
        self.sync_if_needed(&writer)?;
        let mut draft = BatchDraft::new(&writer);
        let mut bytes_left = max_bytes;
        for first in &writer.sparse {
            if draft.blocks.contains_key(first) {
                continue;
            }
            let Some(run) = self.neighbours_of(&draft, *first, bytes_left) else { break };
            bytes_left = bytes_left.saturating_sub(run.iter().map(|(_, meta)| meta.cost as usize).sum());
            self.repack(&mut draft, &run, Vec::new())?;
        }
        // This batch applies no log entry, so its manifest repeats the previous `applied`.
        let applied = writer.applied.clone().unwrap_or_default();
        let pending = self.publish(&mut writer, draft, applied);
        yield_if_throttled();
        self.apply(&pending)?;
        Ok(!writer.sparse.is_empty())
    }

    /// Writes the change sets that are committed by now, in as many batches as needed. Returns whether there were any.
    fn write_all(&self, writer: &mut WriterState) -> Result<bool> {
        self.apply_missing(writer)?;
        // Sealing closes the committed change sets, so that later changes go to a new one. Only sealed sets are written.
        let mut sets_left = lock(&self.tail).seal();
        let written = sets_left > 0;
        // The state on disk must not get ahead of the Raft log, so wait until the log has these entries.
        if written && let Some(LogBarrier(wait)) = &self.log_barrier {
            wait()?;
        }

        while sets_left > 0 {
            self.sync_if_needed(writer)?;
            let sets = lock(&self.tail).first_sealed(sets_left, self.limits.batch_bytes);
            sets_left -= sets.len();
            // A batch with nothing but dead records does not advance the applied state.
            let applied = sets.iter().rev().find_map(|set| set.applied.clone()).or_else(|| writer.applied.clone());
            let Some(applied) = applied else {
                // Nothing was ever committed, so nothing is stored that could be dead. Discard the sets, outside the tail's lock.
                let done = lock(&self.tail).remove_sealed(sets.len());
                drop(done);
                continue;
            };

            // Publish before the records leave the tail, so that readers find them at all times.
            let draft = self.draft_changes(writer, &sets)?;
            let pending = self.publish(writer, draft, applied);
            let done = lock(&self.tail).remove_sealed(sets.len());
            // All records below the highest revision of these sets have now left the tail, so readers need not look for them there.
            if let Some(last) = done.last() {
                self.left_tail.store(last.last.main, Ordering::Release);
            }
            drop(done);

            self.apply(&pending)?;
            sets.into_iter().for_each(|set| {
                // Dropping the last reference frees thousands of records. Drop them one by one, so that throttling can pause in between.
                let records = Arc::into_inner(set).map_or(Vec::new(), |set| set.records);
                records.into_iter().for_each(|record| {
                    drop(record);
                    yield_if_throttled();
                });
            });
        }
        Ok(written)
    }

    /// Builds the draft of a batch from the given change sets.
    fn draft_changes(&self, writer: &WriterState, sets: &[Arc<ChangeSet>]) -> Result<BatchDraft> {
        let mut draft = BatchDraft::new(writer);
        // Maps each newly dead revision to whether the live counters already exclude it, which they do if its record died while in the
        // tail. If the record is in these change sets too, the loop below drops both the mark and the record. The marks that remain are for
        // records in stored blocks.
        let mut dead: BTreeMap<Revision, bool> = BTreeMap::new();
        for set in sets {
            dead.extend(set.dead.iter().map(|dead| (dead.rev, dead.was_in_tail)));
        }

        // The tail packs the tombstones of a large delete into blocks. A packed block without dead records goes into the draft unchanged.
        // `items` collects all other records since the last packed block. `leading` gets the records before the first packed block. They
        // are kept apart because only they are adjacent to the last blocks of the map, and may be merged with those blocks.
        let mut leading = None;
        let mut items = Vec::new();
        for tail_item in sets.iter().flat_map(|set| &set.records) {
            if let TailItem::Packed(block, crc) = tail_item
                && dead.range(tail_item.revision(0)..=tail_item.last()).next().is_none()
            {
                let before = std::mem::take(&mut items);
                match leading {
                    None => leading = Some(before),
                    Some(_) => draft.add_blocks(&before, true),
                }
                draft.add_block(block.clone(), *crc, &Vec::from_iter((0..block.count()).map(|index| block.item(index))), true);
                continue;
            }

            for (rev, record) in tail_item.records().filter(|(rev, _)| dead.remove(rev).is_none()) {
                let (item, chunks) = BlockItem::new(rev, &record);
                draft.totals.chunks += chunks.len() as u64;
                draft.totals.digest = draft.totals.digest.wrapping_add(item.large.map_or(0, |large| large.digest));
                draft.batch.puts.extend(chunks);
                items.push(item);
                yield_if_throttled();
            }
        }
        // Without a packed block, all records are leading ones. They are added last, once the marks have changed the existing blocks.
        let leading = leading.unwrap_or_else(|| std::mem::take(&mut items));
        draft.add_blocks(&items, true);

        self.mark_dead_in_blocks(&mut draft, &dead)?;
        self.add_records(&mut draft, leading)?;
        for set in sets {
            draft.metas.extend(set.metas.iter().map(|(key, value)| (key.clone(), value.clone())));
        }
        Ok(draft)
    }

    /// Marks records dead in their blocks. Removes blocks that have no live records left, and the chunks of dead large records. `dead` maps
    /// each revision to whether it was already subtracted from the live counters.
    fn mark_dead_in_blocks(&self, draft: &mut BatchDraft, dead: &BTreeMap<Revision, bool>) -> Result<()> {
        // The block that is being marked, with its updated description. The revisions ascend, so each block is read only once.
        let mut open: Option<(Revision, BlockMeta, Block)> = None;
        for (rev, subtracted) in dead {
            let Some((first, meta)) = read(&self.map).find(*rev).map(|(first, slot)| (first, slot.meta)) else { continue };
            if open.as_ref().is_none_or(|(open, ..)| *open != first) {
                Self::close(draft, open.take());
                open = Some((first, meta, self.read(&mut draft.ahead, first, &meta)?));
                yield_if_throttled();
            }
            let Some((_, meta, block)) = &mut open else { continue };
            let Some(index) = block.find(*rev) else { continue };
            let item = block.item(index);
            if !meta.mark_dead(index, &item) {
                continue;
            }
            if !subtracted {
                draft.dead_records += 1;
                draft.dead_bytes += item.length() + RECORD_OVERHEAD;
            }
            if let Some(large) = item.large {
                draft.totals.chunks -= u64::from(large.chunks());
                draft.totals.digest = draft.totals.digest.wrapping_sub(large.digest);
                draft.batch.deletes.extend((0..large.chunks()).map(|number| Key::Chunk(*rev, number).encode()));
            }
        }
        Self::close(draft, open);
        Ok(())
    }

    /// Adds the change of a block to the draft, once all its marks are made.
    fn close(draft: &mut BatchDraft, open: Option<(Revision, BlockMeta, Block)>) {
        if let Some((first, meta, _)) = open {
            draft.blocks.insert(first, if meta.live() == 0 { BlockChange::Removed } else { BlockChange::Marked(meta) });
        }
    }

    /// Packs new records into blocks. The last blocks of the map, as many as fit into one block, are repacked with the new records if
    /// together they fill a block, unless that would only copy a single block.
    fn add_records(&self, draft: &mut BatchDraft, items: Vec<BlockItem>) -> Result<()> {
        let Some(next) = items.first() else { return Ok(()) };
        // Whether `records` records, which take `cost` bytes, fit into one block without reaching its record limit.
        let fits = |records: usize, cost: usize| records < BLOCK_RECORDS && cost <= ITEMS_BYTES;

        // Collect the longest run of blocks at the end of the map whose live records fit into one block.
        let mut run = Vec::new();
        let mut records = 0;
        let mut cost = 0;
        for (first, slot) in read(&self.map).range(..).rev() {
            let meta = match draft.blocks.get(&first) {
                Some(BlockChange::Removed) => continue,
                Some(BlockChange::Marked(meta)) => *meta,
                _ => slot.meta,
            };
            if !fits(records + meta.live(), cost + meta.live_cost as usize) {
                break;
            }
            records += meta.live();
            cost += meta.live_cost as usize;
            run.push((first, meta));
        }
        run.reverse();

        let fills_block = !fits(records + items.len(), cost + items.iter().map(BlockItem::cost).sum::<usize>());
        // Repacking a single block that cannot even take the next record would only copy it.
        let is_worthwhile = run.len() > 1 || cost + next.cost() <= ITEMS_BYTES;
        if fills_block && is_worthwhile {
            return self.repack(draft, &run, items);
        }
        draft.add_blocks(&items, true);
        Ok(())
    }

    /// Packs the live records of neighbouring blocks, followed by the `new` records, into new blocks.
    fn repack(&self, draft: &mut BatchDraft, run: &[(Revision, BlockMeta)], new: Vec<BlockItem>) -> Result<()> {
        // Cache the new blocks if they hold new records, or if any of the old blocks was cached.
        let mut cache = !new.is_empty();
        let mut items = Vec::new();
        for (first, meta) in run {
            cache |= read(&self.map).get(*first).is_some_and(|slot| slot.block().is_some());
            let block = self.read(&mut draft.ahead, *first, meta)?;
            items.extend((0..block.count()).filter(|index| !meta.is_dead(*index)).map(|index| block.item(index)));
            draft.blocks.insert(*first, BlockChange::Replaced);
            yield_if_throttled();
        }
        // Records keep their own checksums. Verify them here, so that data corrupted in memory is not written back.
        for item in items.iter().filter(|item| item.large.is_none()) {
            if record_crc(item.rev, item.tombstone, &item.stored) != item.crc {
                return Err(self.damaged(format!("the checksum of record {:?} is wrong", item.rev)));
            }
        }
        items.extend(new);
        draft.add_blocks(&items, cache);
        Ok(())
    }

    /// Returns a sparse block together with the sparse and small blocks around it, up to about `max_bytes` in total. Returns `None` if that
    /// block alone exceeds `max_bytes`, unless the draft is still empty: each call of `collect` must make progress.
    fn neighbours_of(&self, draft: &BatchDraft, first: Revision, max_bytes: usize) -> Option<Vec<(Revision, BlockMeta)>> {
        let map = read(&self.map);
        let meta = map.get(first)?.meta;
        let mut bytes = meta.cost as usize;
        if bytes > max_bytes && !draft.blocks.is_empty() {
            return None;
        }
        let mut take = |first: Revision, meta: BlockMeta| {
            bytes += meta.cost as usize;
            let wanted = meta.is_sparse() || meta.is_small();
            (wanted && bytes <= max_bytes && !draft.blocks.contains_key(&first)).then_some((first, meta))
        };
        let mut run: Vec<_> = map.range(..first).rev().map_while(|(first, slot)| take(first, slot.meta)).collect();
        run.reverse();
        run.push((first, meta));
        run.extend(map.range(next_revision(first)..).map_while(|(first, slot)| take(first, slot.meta)));
        Some(run)
    }

    /// Builds the batch of a draft and publishes it in memory: first in the unsynced batches, then in the map. It cannot fail.
    fn publish(&self, writer: &mut WriterState, draft: BatchDraft, applied: Bytes) -> Arc<PendingBatch> {
        let BatchDraft { blocks, mut batch, metas, mut totals, next_id, dead_records, dead_bytes, .. } = draft;
        let old: Vec<Option<BlockMeta>> = {
            let map = read(&self.map);
            blocks.keys().map(|first| map.get(*first).map(|slot| slot.meta)).collect()
        };

        // For each block, subtract its old description from the totals and add the new one. Then write the block, and the bitmap of its
        // dead records (`meta.dead`), which is stored under a key of its own.
        for ((first, change), old) in blocks.iter().zip(old) {
            let new = match change {
                BlockChange::Removed | BlockChange::Replaced => None,
                BlockChange::Marked(meta) | BlockChange::New { meta, .. } => Some(*meta),
            };
            let key = Key::Block(*first).encode();
            for (meta, sign) in [(old, -1), (new, 1)] {
                let Some(meta) = meta else { continue };
                totals.blocks = totals.blocks.wrapping_add_signed(sign);
                totals.records = totals.records.wrapping_add_signed(sign * meta.live() as i64);
                totals.dead = totals.dead.wrapping_add_signed(sign * i64::from(meta.dead.count_ones()));
                totals.live_bytes = totals.live_bytes.wrapping_add_signed(sign * meta.live_bytes as i64);
                let digest = digest_of(&key, meta.crc).wrapping_add(dead_digest(*first, meta.dead));
                totals.digest = if sign > 0 { totals.digest.wrapping_add(digest) } else { totals.digest.wrapping_sub(digest) };
            }
            match change {
                BlockChange::New { block, .. } => batch.put(key, block.bytes().clone()),
                BlockChange::Removed | BlockChange::Replaced if old.is_some() => batch.delete(key),
                BlockChange::Removed | BlockChange::Replaced | BlockChange::Marked(_) => {}
            }
            let old_dead = old.map_or(0, |meta| meta.dead);
            let new_dead = new.map_or(0, |meta| meta.dead);
            if new_dead != 0 {
                let (key, value, _) = encode_dead(*first, new_dead);
                batch.put(key, value);
            } else if old_dead != 0 {
                batch.delete(Key::DeadRecords(*first).encode());
            }
            writer.sparse.remove(first);
            if new.is_some_and(|meta| meta.is_sparse()) {
                writer.sparse.insert(*first);
            }
        }

        // Update the totals for the metas, and write them. `writer.metas` has the checksum of each stored meta, from which its share of the
        // digest follows.
        for (name, value) in metas {
            let key = Key::Meta(&name).encode();
            if let Some(crc) = writer.metas.remove(name.as_slice()) {
                totals.metas -= 1;
                totals.digest = totals.digest.wrapping_sub(digest_of(&key, crc));
                if value.is_none() {
                    batch.delete(key.clone());
                }
            }
            if let Some(value) = value {
                let (value, crc) = add_checksum(&key, value.to_vec());
                totals.metas += 1;
                totals.digest = totals.digest.wrapping_add(digest_of(&key, crc));
                batch.put(key, value);
                writer.metas.insert(name.into(), crc);
            }
        }

        writer.sequence += 1;
        writer.next_id = next_id;
        writer.totals = totals;
        writer.applied = Some(applied.clone());
        batch.put(Key::Manifest.encode(), Manifest { sequence: writer.sequence, totals, applied }.encode());
        // Readers find a key in an unsynced batch by binary search.
        batch.puts.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));

        let pending = Arc::new(PendingBatch { sequence: writer.sequence, bytes: batch.bytes(), batch });
        lock(&self.unsynced).push(pending.clone());

        // A reader checks only the nearest block below a revision, so new blocks and the blocks that they replace (`moving`) must change
        // under one lock. The other changes are independent of each other, and are made a few at a time to let readers in.
        let (moving, staying): (Vec<_>, Vec<_>) =
            blocks.into_iter().partition(|(_, change)| matches!(change, BlockChange::New { .. } | BlockChange::Replaced));
        for changes in staying.chunks(PUBLISH_BLOCKS) {
            let mut map = write(&self.map);
            for (first, change) in changes {
                if let BlockChange::Marked(meta) = change { map.set(*first, *meta, None) } else { map.remove(*first) }
            }
            drop(map);
            yield_if_throttled();
        }
        let mut map = write(&self.map);
        for (first, change) in moving {
            match change {
                BlockChange::New { meta, block, cache } => map.set(first, meta, cache.then_some(block)),
                _ => map.remove(first),
            }
        }
        drop(map);
        self.subtract_live(dead_records, dead_bytes);
        pending
    }

    fn apply(&self, pending: &PendingBatch) -> Result<()> {
        self.backend.apply(&pending.batch)?;
        self.written_bytes.fetch_add(pending.bytes as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Applies the batches that the backend does not have, because their `apply` failed or a `reopen` has lost them.
    fn apply_missing(&self, writer: &WriterState) -> Result<()> {
        let stored = match self.backend.get(&Key::Manifest.encode())? {
            Some(value) => Manifest::decode(&value).ok_or_else(|| self.damaged("the manifest is damaged".into()))?.sequence,
            None => 0,
        };
        if stored == writer.sequence {
            return Ok(());
        }
        let (synced, missing): (u64, Vec<Arc<PendingBatch>>) = {
            let unsynced = lock(&self.unsynced);
            (unsynced.synced, unsynced.batches.iter().filter(|pending| pending.sequence > stored).cloned().collect())
        };
        if stored > writer.sequence || stored < synced {
            let what = format!("the last stored batch is {stored}, but {synced} was synced and {} was written", writer.sequence);
            return Err(self.damaged(what));
        }
        tracing::warn!(stored, newest = writer.sequence, "the state database has lost its last batches, reapplying them");
        missing.iter().try_for_each(|pending| self.apply(pending))
    }

    /// Syncs the backend if the unsynced batches exceed their size limit.
    fn sync_if_needed(&self, writer: &WriterState) -> Result<()> {
        if lock(&self.unsynced).bytes > self.limits.unsynced_bytes { self.sync_backend(writer) } else { Ok(()) }
    }

    fn sync_backend(&self, writer: &WriterState) -> Result<()> {
        self.backend.sync()?;
        // The synced batches are returned, so that they are freed outside the lock.
        let done = lock(&self.unsynced).set_synced(writer.sequence);
        drop(done);
        Ok(())
    }

    /// Reads a block for the writer, from the cache or else from the backend. The backend read yields `None` if the block was replaced
    /// meanwhile. That is an error here, because only the writer replaces blocks.
    fn read(&self, ahead: &mut ReadAhead, first: Revision, meta: &BlockMeta) -> Result<Block> {
        let cached = read(&self.map).get(first).and_then(|slot| slot.block().cloned());
        let block = cached.map_or_else(|| self.next_of_run(ahead, first, meta), |block| Ok(Some(block)))?;
        block.ok_or_else(|| self.damaged(format!("block {first:?} was moved by another writer")))
    }
}
