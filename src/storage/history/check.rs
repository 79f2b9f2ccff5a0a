//! The invariants of the history, for tests. A *slot* is a block's entry in the in-memory block map. A record is *dead* once a compaction
//! has removed it, and a block is *sparse* if less than half of it is live.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::block::{self, Totals};
use super::map::BlockMeta;
use super::{History, RECORD_OVERHEAD, next_revision};
use crate::storage::Revision;
use crate::storage::keys::Key;
use crate::util::sync::{lock, read};

impl History {
    /// Panics, showing the offending values, if an invariant does not hold. Reads every block. No other
    /// thread may append, mark records dead or commit meanwhile.
    ///
    /// - Revisions ascend within each block, from each block to the next, and from the last block into the tail.
    /// - Each slot of the map matches its block. The counts, live bytes and digest in the manifest are the sums over the slots.
    /// - `live_records` and `live_bytes` are the sums over blocks and tail.
    /// - The blocks that wait for `collect` to free their dead records are exactly the sparse blocks; every block has a live record.
    /// - The unsynced batches have consecutive numbers, from the batch after the last synced batch to the newest batch.
    pub fn check_invariants(&self) {
        let writer = lock(&self.writer);
        let slots: Vec<(Revision, BlockMeta)> = {
            let map = read(&self.map);
            map.check();
            map.range(..).map(|(first, slot)| (first, slot.meta)).collect()
        };
        let mut totals = Totals { metas: writer.metas.len() as u64, ..Totals::default() };
        let mut last: Option<Revision> = None;
        let mut digests: Vec<u64> = writer.metas.iter().map(|(key, crc)| block::digest_of(&Key::Meta(key).encode(), *crc)).collect();

        // `dead` is the tail's list of dead records. `subtracted` holds those that were marked dead while in the tail, and so were
        // subtracted from `live_records` and `live_bytes` at once. Such a record may since have reached a block whose bitmap lacks the
        // mark. It is then live in its block but not in those counters, and the `uncounted_` sums make up the difference.
        let (_, _, dead) = lock(&self.tail).check();
        let subtracted: BTreeSet<Revision> = dead.iter().filter(|dead| dead.was_in_tail).map(|dead| dead.rev).collect();
        let mut uncounted_records = 0;
        let mut uncounted_bytes = 0;

        // Recompute each slot, and the totals, from the blocks themselves. `false` keeps the blocks out of the cache.
        for (first, meta) in &slots {
            let block = self.fetch(*first, meta, false).expect("the block can be read").expect("no other writer moves blocks");
            digests.extend([block::digest_of(&Key::Block(*first).encode(), meta.crc), block::dead_digest(*first, meta.dead)]);
            assert_eq!(block.count(), usize::from(meta.records), "records of block {first:?}");
            assert!(meta.live() > 0, "block {first:?} has no live record");
            let items: Vec<_> = (0..block.count()).map(|index| block.item(index)).collect();
            let mut expected = BlockMeta::new(meta.id, meta.crc, &items);
            for (index, item) in items.iter().enumerate() {
                assert!(last < Some(item.rev), "record {:?} of block {first:?} follows {last:?}", item.rev);
                last = Some(item.rev);
                if meta.is_dead(index) {
                    expected.mark_dead(index, item);
                } else if let Some(large) = item.large {
                    totals.chunks += u64::from(large.chunks());
                    digests.push(large.digest);
                }
                if subtracted.contains(&item.rev) && !meta.is_dead(index) {
                    uncounted_records += 1;
                    uncounted_bytes += item.length() + RECORD_OVERHEAD;
                }
            }
            assert_eq!(*meta, expected, "the slot of block {first:?}");
            totals.blocks += 1;
            totals.records += meta.live() as u64;
            totals.dead += u64::from(meta.dead.count_ones());
            totals.live_bytes += meta.live_bytes;
        }
        totals.digest = digests.into_iter().fold(0, u64::wrapping_add);
        assert_eq!(totals, writer.totals, "stored values, and the totals in the manifest");
        let sparse: BTreeSet<Revision> = slots.iter().filter(|(_, meta)| meta.is_sparse()).map(|(first, _)| *first).collect();
        assert_eq!(sparse, writer.sparse, "blocks that await collection");

        // The tail follows the blocks, and the live counters cover both. `tail.check()` returns the number and bytes of its live records.
        let tail = lock(&self.tail);
        let (live, live_bytes, _) = tail.check();
        let first_of_tail = tail.range(Revision::default(), next_revision(tail.last()), 1).first().map(|(rev, _)| *rev);
        drop(tail);
        assert!(first_of_tail.is_none_or(|first| last < Some(first)), "the tail begins at {first_of_tail:?}, the blocks end at {last:?}");
        assert_eq!(self.live_records.load(Ordering::Relaxed), totals.records + live - uncounted_records, "live records");
        assert_eq!(self.live_bytes.load(Ordering::Relaxed), totals.live_bytes + live_bytes - uncounted_bytes, "live bytes");

        let unsynced = lock(&self.unsynced);
        let sequences: Vec<u64> = unsynced.batches.iter().map(|pending| pending.sequence).collect();
        assert_eq!(sequences, (unsynced.synced + 1..=writer.sequence).collect::<Vec<_>>(), "batches that are not synced");
        assert_eq!(unsynced.bytes, unsynced.batches.iter().map(|pending| pending.bytes).sum::<usize>(), "their bytes");
    }
}
