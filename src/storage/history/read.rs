//! The read path: single records, scans, and a [`Reader`] for many records that are likely to be neighbours.
//!
//! The places and states of a record:
//!
//! - The in-memory *tail* holds new records.
//! - *Blocks* on the backend hold older records. The *block map* indexes blocks by their first revision, called `first` below, and caches
//!   them.
//! - A *large* record does not fit in a block, and is stored in separate *chunks* of about 16 KiB.
//! - A record is *dead* once a compaction has removed it. That mark, too, is first kept in the tail, and later in the block map.
//! - The in-memory *unsynced batches* hold each new block until it is synced. A block enters the map before it reaches the backend.
//!
//! A reader checks the tail first, then the block map, and only then the backend and the unsynced batches. Blocks that are likely to be
//! needed next are prefetched as a *run* of consecutive blocks.
//!
//! Between two of these lookups a block may be repacked or a record marked dead. Each block has a unique id, so a reader can detect that
//! the block was replaced, and then retries the lookup.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::block::{self, Block, BlockEntry, LargeRecord, StoredRecord};
use super::map::{BlockMeta, BlockSlot};
use super::{History, next_revision};
use crate::error::{Error, Result};
use crate::storage::keys::Key;
use crate::storage::{Record, Revision};
use crate::util::sync::{lock, read, write};

/// Maximum number of blocks to read ahead in a sequential read, so that at most half a megabyte is read needlessly. The first read-ahead
/// run is one block long, and each further run is twice as long as the previous run.
const RUN_BLOCKS: usize = 32;

/// Blocks to read on a cache miss while the cache is not full.
const NEAR_BLOCKS: usize = 8;

/// Records that a scan copies out of the tail under one lock. A longer scan takes the lock again.
const SCAN_TAIL_RECORDS: usize = 64;

/// After this many unlisted records in a row, [`History::scan_listed`] stops scanning, and seeks to the next listed record.
const LISTED_GAP_RECORDS: usize = 8;

impl History {
    /// The record of a revision, or `None` if there is no such record. A dead record may or may not be found.
    ///
    /// # Errors
    /// [`Corrupt`](crate::Error::Corrupt) when the stored data is damaged; errors of the backend.
    pub fn get(&self, rev: Revision) -> Result<Option<Record>> {
        self.get_with(rev, true)
    }

    /// Like [`get`](Self::get), but caches a large record only if `cache` is set. Scans pass false, because they read each record once.
    pub(crate) fn get_with(&self, rev: Revision, cache: bool) -> Result<Option<Record>> {
        if let Some(record) = self.in_tail(rev) {
            return Ok(Some(record));
        }
        loop {
            // `cached` is `None` if the block is not in the cache. Otherwise it holds the result of the lookup in that block.
            let lookup = |(first, slot): (Revision, &BlockSlot)| (first, slot.meta, slot.block().map(|block| live(block, &slot.meta, rev)));
            let Some((first, meta, cached)) = read(&self.map).find(rev).map(lookup) else { return Ok(None) };
            let found = match cached {
                Some(found) => found,
                None => match self.fetch_with_next(first, &meta)? {
                    Some(block) => live(&block, &meta, rev),
                    // The block was replaced meanwhile, so the record is now in another block.
                    None => continue,
                },
            };
            match found {
                None => return Ok(None),
                Some((_, StoredRecord::Whole(record))) => return Ok(Some(record)),
                Some((index, StoredRecord::Large { tombstone, large })) => {
                    if let Some(bytes) = lock(&self.large).get(rev) {
                        return Ok(Some(Record { bytes, tombstone }));
                    }
                    // `None` means that the record has died or moved meanwhile, so the loop looks it up again.
                    if let Some(bytes) = self.fetch_large(rev, large, BlockPosition { first, id: meta.id, index })? {
                        if cache {
                            lock(&self.large).insert(rev, bytes.clone());
                        }
                        return Ok(Some(Record { bytes, tombstone }));
                    }
                }
            }
        }
    }

    fn in_tail(&self, rev: Revision) -> Option<Record> {
        // Records whose main revision is below `left_tail` have left the tail, so skip the tail's lock for them.
        if rev.main < self.left_tail.load(Ordering::Acquire) { None } else { lock(&self.tail).get(rev) }
    }

    /// Up to `max` live records of `[from, to)` that are not in a block yet, ascending. This finds all records of the log entry that is
    /// being applied, because they stay in the tail at least until that entry is fully applied.
    pub(crate) fn unwritten(&self, from: Revision, to: Revision, max: usize) -> Vec<(Revision, Record)> {
        lock(&self.tail).range(from, to, max)
    }

    /// Visits the live records of `[from, to)` in ascending order until `visit` returns false or an error. Such an error is returned to the
    /// caller. No lock is held during a visit. A record that is appended or marked dead during the scan may or may not be visited.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn scan(&self, from: Revision, to: Revision, visit: &mut dyn FnMut(Revision, &Record) -> Result<bool>) -> Result<()> {
        self.scan_lazy(from, to, &mut |rev, record| match record.read()? {
            Some(record) => visit(rev, &record),
            None => Ok(true),
        })
    }

    /// As [`scan`](Self::scan), but the chunks of a large record are read only if the visitor requests them. Each 16 KiB costs a read, and
    /// the beginning of a record may be enough to decide to skip it.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub fn scan_lazy(&self, from: Revision, to: Revision, visit: &mut dyn FnMut(Revision, &LazyRecord<'_>) -> Result<bool>) -> Result<()> {
        let mut cursor = from;
        // The first revision and the id of the block that was visited last. The map's lookup by `cursor` skips that block, but not a block
        // that has replaced it.
        let mut visited = None;
        let mut ahead = ReadAhead::default();
        while cursor < to {
            let next = |(first, slot): (Revision, &BlockSlot)| (first, slot.meta, slot.block().cloned());
            let block = read(&self.map).next(cursor, to, visited).map(next);
            if let Some((first, meta, cached)) = block {
                // A scan does not fill the cache, because it reads each block only once and would evict frequently read blocks.
                let block = match cached {
                    Some(block) => block,
                    None => match self.next_of_run(&mut ahead, first, &meta)? {
                        Some(block) => block,
                        // The block was replaced meanwhile, so look up `cursor` again.
                        None => continue,
                    },
                };
                let last = block.entry(block.count() - 1).rev;
                // Recently compacted records are marked dead only in the tail, and not yet in `meta`.
                let newly_dead = lock(&self.tail).dead(first, last);
                for (index, entry) in block.entries().enumerate() {
                    if entry.rev < cursor || meta.is_dead(index) || newly_dead.binary_search(&entry.rev).is_ok() {
                        continue;
                    }
                    if entry.rev >= to {
                        return Ok(());
                    }
                    let lazy = LazyRecord {
                        history: self,
                        rev: entry.rev,
                        tombstone: entry.tombstone,
                        stored: block.record(index),
                        entry: Some(entry),
                    };
                    if !visit(entry.rev, &lazy)? {
                        return Ok(());
                    }
                }
                cursor = cursor.max(next_revision(last));
                visited = Some((first, meta.id));
                continue;
            }

            // No block is left in the range, so continue in the tail.
            let records = lock(&self.tail).range(cursor, to, SCAN_TAIL_RECORDS);
            // Between the lookups in the map and in the tail, records may have moved from the tail to the map.
            if read(&self.map).next(cursor, to, visited).is_some() {
                continue;
            }
            let Some((last, _)) = records.last() else { return Ok(()) };
            cursor = next_revision(*last);
            for (rev, record) in records {
                let lazy = LazyRecord { history: self, rev, tombstone: record.tombstone, stored: StoredRecord::Whole(record), entry: None };
                if !visit(rev, &lazy)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// As [`scan_lazy`](Self::scan_lazy), but visits only the `listed` records, which must ascend. Missing and dead ones are skipped.
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub(crate) fn scan_listed(
        &self,
        mut listed: &[Revision],
        visit: &mut dyn FnMut(Revision, &LazyRecord<'_>) -> Result<bool>,
    ) -> Result<()> {
        while let (Some(&first), Some(&last)) = (listed.first(), listed.last()) {
            let mut gap = 0;
            let mut should_seek = false;
            self.scan_lazy(first, next_revision(last), &mut |rev, record| {
                // Drop the listed revisions that the scan has passed, so that a new scan starts at the next one.
                listed = &listed[listed.partition_point(|listed| *listed < rev)..];
                if listed.first() == Some(&rev) {
                    gap = 0;
                    return visit(rev, record);
                }
                gap += 1;
                should_seek = gap == LISTED_GAP_RECORDS;
                Ok(!should_seek)
            })?;
            if !should_seek {
                break;
            }
        }
        Ok(())
    }

    /// As [`Reader::get_cached`], for a single record.
    pub fn get_cached(&self, rev: Revision) -> Option<Record> {
        if let Some(record) = self.in_tail(rev) {
            return Some(record);
        }
        let stored = {
            let map = read(&self.map);
            let block = map.find(rev)?.1.block()?;
            block.record(block.find(rev)?)
        };
        self.in_memory(rev, stored)
    }

    /// Resolves a record of a cached block without I/O. Returns `None` for a large record that is not in the cache of large records.
    fn in_memory(&self, rev: Revision, stored: StoredRecord) -> Option<Record> {
        match stored {
            StoredRecord::Whole(record) => Some(record),
            StoredRecord::Large { tombstone, .. } => lock(&self.large).get(rev).map(|bytes| Record { bytes, tombstone }),
        }
    }

    /// The capacity of the cache of large records, in bytes.
    pub(crate) fn large_cache_bytes(&self) -> usize {
        lock(&self.large).capacity()
    }

    /// Returns a reader for looking up several records.
    pub fn reader(&self) -> Reader<'_> {
        Reader { history: self, block: None, next: None }
    }

    /// Reads a block that is not cached, and caches it if `cache` is set. Returns `None` if the block was replaced meanwhile.
    pub(super) fn fetch(&self, first: Revision, meta: &BlockMeta, cache: bool) -> Result<Option<Block>> {
        loop {
            // The sequence number of the newest synced batch. If it changes, a sync has raced with the lookup.
            let synced = lock(&self.unsynced).synced;
            let mut problem = "missing";
            let found = self.stored(&Key::Block(first).encode(), |value| match Block::read(first, value) {
                Ok((block, crc)) if crc == meta.crc => Some(block),
                Ok(_) => {
                    problem = "the stored block is an older version";
                    None
                }
                Err(what) => {
                    problem = what;
                    None
                }
            })?;
            if let Some(block) = found {
                if cache {
                    write(&self.map).cache(first, meta.id, block.clone());
                }
                return Ok(Some(block));
            }

            if read(&self.map).get(first).is_none_or(|slot| slot.meta.id != meta.id) {
                return Ok(None);
            }
            // `stored` looks on the backend, and then in the unsynced batches. It misses the block if its batch is applied and synced
            // between those two lookups. So retry if there was a sync meanwhile. Otherwise the block is damaged.
            if lock(&self.unsynced).synced == synced {
                return Err(self.damaged(format!("block {first:?}: {problem}")));
            }
        }
    }

    /// Reads a block into the cache. If the cache has room, also reads the following blocks, which warms the cache several times faster
    /// after a restart. Returns `None` if the block was replaced meanwhile.
    fn fetch_with_next(&self, first: Revision, meta: &BlockMeta) -> Result<Option<Block>> {
        if read(&self.map).has_room(NEAR_BLOCKS * block::BLOCK_BYTES) {
            let near = self.fetch_run(first, NEAR_BLOCKS)?;
            let block = near.first().filter(|ahead| ahead.first == first && ahead.id == meta.id).map(|ahead| ahead.block.clone());
            self.cache_run(near);
            if block.is_some() {
                return Ok(block);
            }
        }
        self.fetch(first, meta, true)
    }

    /// Returns the block that begins at `first`, for an ascending read that bypasses the cache; `None` if it was replaced meanwhile. Takes
    /// it from the current run if possible. Otherwise starts a new run. The new run is twice as long as the last one if all of that run's
    /// blocks were used, and one block long if not.
    pub(super) fn next_of_run(&self, ahead: &mut ReadAhead, first: Revision, meta: &BlockMeta) -> Result<Option<Block>> {
        let was_used_up = ahead.blocks.is_empty();
        while let Some(next) = ahead.blocks.pop_front() {
            if next.first == first && next.id == meta.id {
                return Ok(Some(next.block));
            }
        }
        ahead.run = if was_used_up { (ahead.run * 2).clamp(1, RUN_BLOCKS) } else { 1 };
        if ahead.run > 1 {
            ahead.blocks.extend(self.fetch_run(first, ahead.run)?);
        }
        match ahead.blocks.pop_front() {
            Some(next) if next.first == first && next.id == meta.id => Ok(Some(next.block)),
            // Either the run is one block long, and nothing was read above, or `fetch_run` has left the block out. Such a block is either
            // not on the backend yet or damaged, and `fetch` distinguishes the two cases.
            _ => self.fetch(first, meta, false),
        }
    }

    /// Puts a run of blocks into the cache.
    fn cache_run(&self, run: Vec<ReadAheadBlock>) {
        let mut map = write(&self.map);
        run.into_iter().for_each(|ahead| map.cache(ahead.first, ahead.id, ahead.block));
    }

    /// Reads up to `blocks` consecutive uncached blocks, starting at `first`. Uses a single scan, because the backend reads several blocks
    /// at once anyway. Missing and damaged blocks are left out.
    fn fetch_run(&self, first: Revision, blocks: usize) -> Result<Vec<ReadAheadBlock>> {
        let wanted: Vec<(Revision, BlockMeta)> = {
            let map = read(&self.map);
            let slots = map.range(first..).take_while(|(_, slot)| !slot.is_cached());
            slots.take(blocks).map(|(first, slot)| (first, slot.meta)).collect()
        };
        let Some((last, _)) = wanted.last() else { return Ok(Vec::new()) };
        let from = Key::Block(first).encode();
        let to = Key::Block(next_revision(*last)).encode();
        let mut found = Vec::with_capacity(wanted.len());
        let mut wanted = wanted.into_iter().map(|(first, meta)| (Key::Block(first).encode(), first, meta)).peekable();
        let scanned = self.backend.scan(&from, &to, &mut |key, value| {
            // Skip the wanted blocks that the backend lacks. A block with another checksum is a different version, and is left out too.
            while wanted.next_if(|(wanted, ..)| wanted[..] < *key).is_some() {}
            if let Some((_, first, meta)) = wanted.next_if(|(wanted, ..)| wanted[..] == *key)
                && let Ok((block, crc)) = Block::read(first, Bytes::copy_from_slice(value))
                && crc == meta.crc
            {
                found.push(ReadAheadBlock { first, id: meta.id, block });
            }
            Ok(true)
        });
        match scanned {
            // Record the damage, but do not fail: the damaged block may be one that was only read ahead.
            Err(error @ Error::Corrupt { .. }) => self.damage.report(&error),
            scanned => scanned?,
        }
        Ok(found)
    }

    /// Reads a large record from its chunks. Returns `None` if the record has meanwhile been marked dead or moved to another block.
    fn fetch_large(&self, rev: Revision, large: LargeRecord, position: BlockPosition) -> Result<Option<Bytes>> {
        'again: loop {
            let synced = lock(&self.unsynced).synced;
            let mut bytes = Vec::with_capacity(large.length as usize);
            for number in 0..large.chunks() {
                if let Some(chunk) = self.fetch_chunk(rev, number)? {
                    bytes.extend_from_slice(&chunk);
                    continue;
                }

                // As in `fetch`: a missing chunk is damage only if the record is still in place, and no sync has raced with the lookups.
                if read(&self.map).get(position.first).is_none_or(|slot| slot.meta.id != position.id || slot.meta.is_dead(position.index)) {
                    return Ok(None);
                }
                if lock(&self.unsynced).synced == synced {
                    return Err(self.damaged(format!("chunk {number} of large record {rev:?} is missing or damaged")));
                }
                continue 'again;
            }
            return Ok(Some(Bytes::from(bytes)));
        }
    }

    /// Reads one chunk of a large record. Returns `None` if the chunk is missing or damaged.
    fn fetch_chunk(&self, rev: Revision, number: u32) -> Result<Option<Bytes>> {
        let key = Key::Chunk(rev, number).encode();
        self.stored(&key, |value| {
            let length = block::verify_checksum(&key, &value)?.0.len();
            Some(value.slice(..length))
        })
    }

    /// Looks up a key on the backend and then in the unsynced batches, and returns the first value that passes `check`.
    fn stored<T>(&self, key: &[u8], mut check: impl FnMut(Bytes) -> Option<T>) -> Result<Option<T>> {
        let on_backend = self.backend.get(key).inspect_err(|error| self.damage.report(error));
        if let Ok(Some(value)) = &on_backend
            && let Some(found) = check(value.clone())
        {
            return Ok(Some(found));
        }
        let unsynced = lock(&self.unsynced).find(key);
        if let Some(found) = unsynced.and_then(check) {
            return Ok(Some(found));
        }
        // The backend's error matters only now that the unsynced batches lack the value too.
        on_backend.map(|_| None)
    }
}

/// Reads records that the caller knows to be live, and reads ahead when they are neighbours. The reader holds one block.
pub struct Reader<'a> {
    history: &'a History,
    /// The most recently read block, with its first and last revision. The block may have been replaced since, but its records never
    /// change.
    block: Option<(Revision, Revision, Block)>,
    /// The first revision of the block that follows the last read-ahead run, and the number of blocks in that run.
    next: Option<(Revision, usize)>,
}

impl Reader<'_> {
    /// The record of a revision, if it is in memory: never does I/O. `None` does not mean that the record does not exist, and a dead record
    /// may still be returned.
    pub fn get_cached(&mut self, rev: Revision) -> Option<Record> {
        let stored = self.find_cached(rev)?;
        self.history.in_memory(rev, stored)
    }

    /// The size of a record, if it is known without I/O. The size of a large record is in its block.
    pub(crate) fn cached_size(&mut self, rev: Revision) -> Option<usize> {
        self.find_cached(rev).map(|stored| stored.size())
    }

    fn find_cached(&mut self, rev: Revision) -> Option<StoredRecord> {
        if let Some((first, last, block)) = &self.block
            && *first <= rev
            && rev <= *last
            && let Some(index) = block.find(rev)
        {
            return Some(block.record(index));
        }
        if let Some(record) = lock(&self.history.tail).get(rev) {
            return Some(StoredRecord::Whole(record));
        }
        let block = read(&self.history.map).find(rev)?.1.block()?.clone();
        let stored = block.record(block.find(rev)?);
        self.block = Some((block.entry(0).rev, block.entry(block.count() - 1).rev, block));
        Some(stored)
    }

    /// Whether the record is known to be large. Checks only cached blocks, so it does no I/O.
    pub fn is_large(&self, rev: Revision) -> bool {
        let map = read(&self.history.map);
        let stored = map.find(rev).and_then(|(_, slot)| {
            let block = slot.block()?;
            Some(block.record(block.find(rev)?))
        });
        matches!(stored, Some(StoredRecord::Large { .. }))
    }

    /// The record of a revision, as [`History::get`].
    ///
    /// # Errors
    /// As [`History::get`].
    pub fn get(&mut self, rev: Revision) -> Result<Option<Record>> {
        if let Some(record) = self.get_cached(rev) {
            return Ok(Some(record));
        }
        self.read_ahead(rev)?;
        self.history.get(rev)
    }

    /// In a sequential read, caches the block of a revision and some of the following blocks.
    fn read_ahead(&mut self, rev: Revision) -> Result<()> {
        let Some(first) = read(&self.history.map).find(rev).map(|(first, _)| first) else { return Ok(()) };
        // The read is sequential if it needs the block that follows the last run. Otherwise the run is one block, and is left to
        // `History::get`.
        let run = match self.next {
            Some((next, run)) if next == first => (2 * run).min(RUN_BLOCKS),
            _ => 1,
        };
        let mut last = first;
        if run > 1 {
            let blocks = self.history.fetch_run(first, run)?;
            last = blocks.last().map_or(first, |block| block.first);
            self.history.cache_run(blocks);
        }
        self.next = read(&self.history.map).range(next_revision(last)..).next().map(|(next, _)| (next, run));
        Ok(())
    }
}

/// The state of an ascending read that bypasses the cache.
#[derive(Default)]
pub(super) struct ReadAhead {
    /// The unused blocks of the current run.
    blocks: VecDeque<ReadAheadBlock>,
    /// The length of that run, in blocks.
    run: usize,
}

/// A block that was read ahead.
struct ReadAheadBlock {
    first: Revision,
    /// The id from the block's [`BlockMeta`]. If the map now has a different id, the block was replaced.
    id: u64,
    block: Block,
}

/// A record visited by [`History::scan_lazy`], perhaps not read yet.
pub struct LazyRecord<'a> {
    history: &'a History,
    rev: Revision,
    pub tombstone: bool,
    stored: StoredRecord,
    /// The record's entry in its block, unless it is in the tail.
    entry: Option<BlockEntry>,
}

impl LazyRecord<'_> {
    /// The size of the record in bytes, without reading it.
    pub(crate) fn size(&self) -> u64 {
        self.stored.size() as u64
    }

    /// Returns the beginning of the record: a small record in full, or the first chunk (one read) of a large record, or all of it if that
    /// read races with a sync. Returns `None` if the record has meanwhile been marked dead.
    ///
    /// # Errors
    /// As [`History::get`].
    pub fn head(&self) -> Result<Option<Bytes>> {
        if let StoredRecord::Whole(record) = &self.stored {
            return Ok(Some(record.bytes.clone()));
        }
        match self.history.fetch_chunk(self.rev, 0)? {
            Some(head) => Ok(Some(head)),
            // Either the record is dead, or the lookup has raced with a sync. Reading the whole record distinguishes the two cases.
            None => Ok(self.read()?.map(|record| record.bytes)),
        }
    }

    /// Returns `crc` extended by the bytes of a large record. The result is derived from the record's stored checksum, so no chunk is read.
    /// Returns `None` for any other record, whose bytes are in memory anyway.
    pub(crate) fn append_to_crc(&self, crc: u32) -> Option<u32> {
        let StoredRecord::Large { large, .. } = &self.stored else { return None };
        Some(block::append_record(crc, self.entry.as_ref()?, large.length as usize))
    }

    /// The whole record; `None` if it is dead by now.
    ///
    /// # Errors
    /// As [`History::get`].
    pub fn read(&self) -> Result<Option<Record>> {
        match &self.stored {
            StoredRecord::Whole(record) => Ok(Some(record.clone())),
            StoredRecord::Large { .. } => self.history.get_with(self.rev, false),
        }
    }
}

/// The position at which a reader found a record, kept to check later whether the record is still there.
struct BlockPosition {
    first: Revision,
    id: u64,
    index: usize,
}

/// Looks up `rev` in a block. Returns the record's index and the record, unless the record is missing or dead.
fn live(block: &Block, meta: &BlockMeta, rev: Revision) -> Option<(usize, StoredRecord)> {
    let index = block.find(rev).filter(|index| !meta.is_dead(*index))?;
    Some((index, block.record(index)))
}
