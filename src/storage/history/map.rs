//! The index of all blocks, and the cache of blocks. A block holds consecutive records of the history. A record is *dead* once a compaction
//! has removed it, but stays in its block until the block is rewritten.
//!
//! One ordered map serves both purposes: a lookup finds the block's slot, which holds the block itself if it is cached. So a reader needs
//! `History`'s lock on the map only once, and briefly. Eviction uses the second-chance algorithm. Cached blocks queue in a ring, and
//! eviction looks at the block at the front. If that block has been used since its last turn at the front, it moves to the back. Otherwise
//! it is evicted. Recording a use costs one relaxed store and does not reorder the ring.
//!
//! The cache grows on demand. Only a block that a reader had to fetch can raise its `limit`; blocks that are written, or loaded at startup,
//! evict others instead. Data that is never read is thus left to the kernel's page cache.
//!
//! # Invariants
//! - Blocks do not overlap: every record of a block lies below the next block's first revision.
//! - `cached_bytes` is the total size of the cached blocks. It exceeds `limit` only if a single block is cached.
//! - `limit` never shrinks, and is at most `capacity`.
//! - Each cached block is in the ring once. The ring may also hold stale entries of removed blocks; these are skipped, and dropped once
//!   they clearly outnumber the cached blocks.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;
use std::sync::atomic::{AtomicBool, Ordering};

use super::block::{BLOCK_RECORDS, Block, BlockItem, DeadBits, ITEMS_BYTES};
use super::{RECORD_OVERHEAD, next_revision};
use crate::storage::Revision;

/// The memory overhead of a cached block: two allocations and its slots in the map and the ring.
const CACHED_OVERHEAD: usize = 128;

/// The description of a block, always in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct BlockMeta {
    /// An id that is unique within the process. It distinguishes a block from earlier blocks that started at the same revision.
    pub id: u64,
    /// Size of the live records, plus [`RECORD_OVERHEAD`] per record. Unlike `live_cost` below, this includes data outside the block: the
    /// *chunks* into which a record is split if it is too large for a block.
    pub live_bytes: u64,
    /// A set bit for each dead record.
    pub dead: DeadBits,
    /// The block's checksum.
    pub crc: u32,
    /// Bytes of the block that its live records use.
    pub live_cost: u32,
    /// Bytes of the block that all its records use.
    pub cost: u32,
    /// The number of records, live or dead.
    pub records: u8,
}

impl BlockMeta {
    /// Describes a block of these items, none of them dead. An *item* is a record in the form in which a block stores it.
    pub fn new(id: u64, crc: u32, items: &[BlockItem]) -> BlockMeta {
        let cost = items.iter().map(|item| item.cost() as u32).sum();
        let live_bytes = items.iter().map(|item| item.length() + RECORD_OVERHEAD).sum();
        BlockMeta { id, live_bytes, dead: 0, crc, live_cost: cost, cost, records: items.len() as u8 }
    }

    /// Whether the record at an index is dead.
    pub fn is_dead(&self, index: usize) -> bool {
        self.dead & (1 << index) != 0
    }

    /// Marks a record dead; returns false if it was already dead.
    pub fn mark_dead(&mut self, index: usize, item: &BlockItem) -> bool {
        if self.is_dead(index) {
            return false;
        }
        self.dead |= 1 << index;
        self.live_cost -= item.cost() as u32;
        self.live_bytes -= item.length() + RECORD_OVERHEAD;
        true
    }

    /// The number of live records.
    pub fn live(&self) -> usize {
        usize::from(self.records) - self.dead.count_ones() as usize
    }

    /// Whether less than half of the block is live, so that it should be rewritten.
    pub fn is_sparse(&self) -> bool {
        self.live_cost * 2 < self.cost
    }

    /// Whether the live records are below half of both limits of a block, the number of records and the bytes. Such a block can be merged
    /// into a neighbour that is rewritten.
    pub fn is_small(&self) -> bool {
        self.live() * 2 < BLOCK_RECORDS && (self.live_cost as usize) * 2 < ITEMS_BYTES
    }
}

/// A block in the map.
#[derive(Debug)]
pub(super) struct BlockSlot {
    pub meta: BlockMeta,
    cached: Option<Box<Block>>,
    /// Whether the cached block was read since it last joined the back of the ring.
    used: AtomicBool,
}

impl BlockSlot {
    /// Whether the block is in memory. This does not count as a use.
    pub fn is_cached(&self) -> bool {
        self.cached.is_some()
    }

    /// The block, if it is in memory. This counts as a use for the eviction.
    pub fn block(&self) -> Option<&Block> {
        let block = self.cached.as_deref()?;
        if !self.used.load(Ordering::Relaxed) {
            self.used.store(true, Ordering::Relaxed);
        }
        Some(block)
    }
}

/// An ordered index of all blocks, with a size-bounded block cache.
#[derive(Debug)]
pub(super) struct BlockMap {
    /// All blocks, by the revision of their first record.
    blocks: BTreeMap<Revision, BlockSlot>,
    /// The first revision and the id of each cached block, in eviction order.
    ring: VecDeque<(Revision, u64)>,
    /// The number of cached blocks.
    cached: usize,
    cached_bytes: usize,
    /// The current size limit of the cache, in bytes. It grows up to `capacity`.
    limit: usize,
    capacity: usize,
}

impl BlockMap {
    /// An empty map whose cache has a limit of `initial` bytes, and may grow to `capacity`.
    pub fn new(initial: usize, capacity: usize) -> BlockMap {
        BlockMap { blocks: BTreeMap::new(), ring: VecDeque::new(), cached: 0, cached_bytes: 0, limit: initial.min(capacity), capacity }
    }

    pub fn len(&self) -> usize {
        self.blocks.len()
    }

    pub fn cached_bytes(&self) -> usize {
        self.cached_bytes
    }

    /// Whether the cache can take another `bytes` of fetched blocks without an eviction. The bound is `capacity`, because fetched blocks
    /// raise `limit`.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.cached_bytes + bytes <= self.capacity
    }

    /// The only block that may hold the revision.
    pub fn find(&self, rev: Revision) -> Option<(Revision, &BlockSlot)> {
        self.range(..=rev).next_back()
    }

    /// The block that starts at revision `first`.
    pub fn get(&self, first: Revision) -> Option<&BlockSlot> {
        self.blocks.get(&first)
    }

    /// The next block for a scan of `[from, to)`: the block that may hold `from`, or else the first later one that begins below `to`.
    /// `visited` is the first revision and the id of the block that the scan has just finished, which is skipped unless it has been
    /// replaced.
    pub fn next(&self, from: Revision, to: Revision, visited: Option<(Revision, u64)>) -> Option<(Revision, &BlockSlot)> {
        let around = self.find(from).filter(|(first, slot)| visited != Some((*first, slot.meta.id)));
        around.or_else(|| {
            let following = self.range(next_revision(from)..).next();
            following.filter(|(first, _)| *first < to)
        })
    }

    /// The blocks whose first revisions are in a range, ascending.
    pub fn range(&self, range: impl RangeBounds<Revision>) -> impl DoubleEndedIterator<Item = (Revision, &BlockSlot)> {
        self.blocks.range(range).map(|(first, slot)| (*first, slot))
    }

    /// Adds or replaces the block that starts at revision `first`, and caches it if `block` is given. Unlike `cache`, this does not raise
    /// the cache's limit.
    pub fn set(&mut self, first: Revision, meta: BlockMeta, block: Option<Block>) {
        match self.blocks.get_mut(&first) {
            // The same block with more dead records, so its cached bytes stay valid.
            Some(slot) if slot.meta.id == meta.id => slot.meta = meta,
            _ => {
                self.remove(first);
                self.blocks.insert(first, BlockSlot { meta, cached: None, used: AtomicBool::new(false) });
            }
        }
        if let Some(block) = block {
            self.insert(first, meta.id, block);
            self.evict();
        }
    }

    /// Removes a block.
    pub fn remove(&mut self, first: Revision) {
        if let Some(block) = self.blocks.remove(&first).and_then(|slot| slot.cached) {
            self.cached_bytes -= weight(&block);
            self.cached -= 1;
        }
    }

    /// Caches a block that a reader had to fetch, and grows the cache for it.
    pub fn cache(&mut self, first: Revision, id: u64, block: Block) {
        self.insert(first, id, block);
        self.limit = self.limit.max(self.cached_bytes).min(self.capacity);
        self.evict();
    }

    /// Puts a block into the cache. Does nothing if the block is already cached, or if it has been removed or replaced since the caller
    /// read it.
    fn insert(&mut self, first: Revision, id: u64, block: Block) {
        let Some(slot) = self.blocks.get_mut(&first).filter(|slot| slot.meta.id == id && slot.cached.is_none()) else { return };
        self.cached_bytes += weight(&block);
        self.cached += 1;
        slot.cached = Some(Box::new(block));
        slot.used = AtomicBool::new(false);
        self.ring.push_back((first, id));
    }

    fn evict(&mut self) {
        while self.cached_bytes > self.limit && self.cached > 1 {
            let Some((first, id)) = self.ring.pop_front() else { return };
            let Some(slot) = self.blocks.get_mut(&first).filter(|slot| slot.meta.id == id) else { continue };
            if std::mem::take(slot.used.get_mut()) {
                self.ring.push_back((first, id));
            } else if let Some(block) = slot.cached.take() {
                self.cached_bytes -= weight(&block);
                self.cached -= 1;
            }
        }

        // Drop the stale entries of removed blocks once they outnumber the others by more than 64.
        if self.ring.len() > 2 * self.cached + 64 {
            let blocks = &self.blocks;
            self.ring.retain(|(first, id)| blocks.get(first).is_some_and(|slot| slot.meta.id == *id && slot.cached.is_some()));
        }
    }

    /// Checks the invariants in the module docs, except the first, which would require reading the blocks.
    #[cfg(any(test, fuzzing))]
    pub fn check(&self) {
        let cached: Vec<_> = self.range(..).filter_map(|(first, slot)| slot.cached.as_ref().map(|block| (first, slot, block))).collect();
        assert_eq!(cached.len(), self.cached, "count of cached blocks");
        assert_eq!(cached.iter().map(|(.., block)| weight(block)).sum::<usize>(), self.cached_bytes, "bytes of cached blocks");
        assert!(self.cached_bytes <= self.limit || self.cached == 1, "{} bytes cached, {} allowed", self.cached_bytes, self.limit);
        assert!(self.limit <= self.capacity, "a limit of {} bytes, {} allowed", self.limit, self.capacity);
        for (first, slot, _) in cached {
            let occurrences = self.ring.iter().filter(|entry| **entry == (first, slot.meta.id)).count();
            assert_eq!(occurrences, 1, "occurrences of block {first:?} in the ring");
        }
        for (first, slot) in self.range(..) {
            let meta = slot.meta;
            assert!(
                usize::from(meta.records) <= DeadBits::BITS as usize && meta.records > 0,
                "block {first:?} has {} records",
                meta.records
            );
            assert_eq!(
                meta.dead.checked_shr(u32::from(meta.records)).unwrap_or(0),
                0,
                "block {first:?} marks records dead that do not exist"
            );
            assert!(
                meta.live_cost as usize >= meta.live() * super::block::ENTRY && meta.live_cost <= meta.cost,
                "block {first:?}: {meta:?}"
            );
        }
    }
}

fn weight(block: &Block) -> usize {
    block.len() + CACHED_OVERHEAD
}
