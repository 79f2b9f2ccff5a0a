//! Reads the provably intact records and meta values of a damaged history, and determines which revisions are lost.
//!
//! A *value* is anything that sled stores under a key, such as a block of records or a named meta value. Each value has a checksum. Each
//! record also has a checksum of its own, which covers its revision, so the intact records of a damaged block are found too. A lost record
//! lies between its intact neighbours. The *manifest* stores the expected counts and a digest of all values, so it shows how many records
//! are lost, and whether a loss has gone unnoticed. *Dead* records, which a compaction has removed, do not count as lost.
//!
//! A revision consists of `main`, which numbers the transaction, and `sub`, which numbers the write within it. Records are read in order. A
//! lost record opens a range of lost main revisions, starting at the last revision that is known for certain. The next such revision closes
//! the range. In this example, the record at 9 is the first write of its transaction:
//!
//! ```text
//! revision   5 intact   (unreadable)   9 intact        lost: 5..=8, because the unreadable record may be a later write of revision 5
//! ```

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::block::{self, BLOCK_RECORDS_READ, Block, BlockItem, Manifest, Totals};
use super::next_revision;
use crate::error::Result;
use crate::storage::keys::{self, Key, tag};
use crate::storage::sled::DamagedStore;
use crate::storage::{Record, Revision};

/// The losses of a history.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// The number of lost records.
    pub records: u64,
    /// The main revisions in which records may be lost, in ascending order.
    pub revisions: Vec<RangeInclusive<i64>>,
    /// Whether the stored values differ from the manifest in a way that cannot be located, so that `records` is only an estimate.
    pub is_unlocated: bool,
    /// The number of lost meta values.
    pub metas: u64,
}

/// A record of a damaged history.
pub(crate) enum Salvaged {
    Intact(Revision, Record),
    /// The unverified beginning of a lost record, which may still reveal its key.
    Remains(Bytes),
}

/// A damaged history whose manifest is intact.
pub(crate) struct DamagedHistory {
    store: DamagedStore,
    manifest: Manifest,
    /// The totals of the values read so far, to be compared with the manifest at the end.
    found: Totals,
    /// Whether a value has failed its checksum. Its share of the digest is then unknown, so that the digest cannot be compared.
    has_damaged_value: bool,
    /// The closed ranges of lost revisions, ascending.
    revisions: Vec<RangeInclusive<i64>>,
    /// The last revision that is known to have been stored.
    last: Revision,
    /// The first main revision of the open range of losses; `None` if no range is open.
    lost_from: Option<i64>,
}

impl DamagedHistory {
    /// Returns `None` without an intact manifest, because nothing is known about the losses then.
    pub fn open(store: DamagedStore) -> Option<DamagedHistory> {
        let manifest = Manifest::decode(&store.get(&Key::Manifest.encode())?)?;
        Some(DamagedHistory {
            store,
            manifest,
            found: Totals::default(),
            has_damaged_value: false,
            revisions: Vec::new(),
            last: Revision::default(),
            lost_from: None,
        })
    }

    /// The encoded position of the last log entry that was applied to this history.
    pub fn applied(&self) -> Bytes {
        self.manifest.applied.clone()
    }

    /// Visits the live records up to the `newest` revision in ascending order. Returns the intact meta values, and the losses.
    ///
    /// # Errors
    /// Those of `visit`.
    pub fn read(mut self, newest: i64, visit: &mut dyn FnMut(Salvaged) -> Result<()>) -> Result<(BTreeMap<Vec<u8>, Bytes>, Losses)> {
        let mut from = Revision::default();
        let mut skip = 1;
        while from.main <= newest {
            // Find the next block. A block's key is the revision of its first record.
            match self.store.first(&Key::Block(from).encode(), &keys::range(tag::BLOCK).1) {
                Ok(Some((key, value))) if let Some(Key::Block(first)) = Key::decode(&key) => {
                    self.read_block(first, &value, newest, visit)?;
                    from = next_revision(first.max(from));
                    skip = 1;
                }
                Ok(None) => break,
                // A page of sled is damaged, and its extent is unknown. Skip ahead in growing steps until a lookup succeeds again.
                _ => {
                    from = Revision { main: from.main.saturating_add(skip), sub: 0 };
                    skip += 1 + skip / 16;
                }
            }
        }
        self.advance_to(Revision { main: newest.saturating_add(1), sub: 0 });
        let metas = self.read_metas();

        let DamagedHistory { found, manifest: Manifest { totals, .. }, .. } = self;
        // If the counts or the digest differ, a whole value is missing or stale, so the lost records could be anywhere.
        let is_unlocated = (found.blocks, found.dead, found.metas) != (totals.blocks, totals.dead, totals.metas)
            || (!self.has_damaged_value && found.digest != totals.digest);
        let records = totals.records.saturating_sub(found.records);
        // The collected ranges say only where records may be lost. They are void if every record that the manifest counts was found.
        let revisions = match records {
            _ if is_unlocated => vec![1..=newest],
            0 => Vec::new(),
            _ => self.revisions,
        };
        let losses = Losses { records, revisions, is_unlocated, metas: totals.metas.saturating_sub(metas.len() as u64) };
        Ok((metas, losses))
    }

    fn read_metas(&mut self) -> BTreeMap<Vec<u8>, Bytes> {
        let mut metas = BTreeMap::new();
        let (start, end) = keys::range(tag::META);
        let mut from = start.to_vec();
        while let Ok(Some((key, value))) = self.store.first(&from, &end) {
            self.found.metas += 1;
            if let (Some(Key::Meta(name)), Some(body)) = (Key::decode(&key), self.verified(&key, &value)) {
                metas.insert(name.to_vec(), body);
            }
            from = [&key[..], &[0]].concat();
        }
        metas
    }

    /// Verifies a value and adds it to the digest. Returns the value without its checksum, or `None` if it is damaged.
    fn verified(&mut self, key: &[u8], value: &Bytes) -> Option<Bytes> {
        let verified = block::verify_checksum(key, value);
        self.has_damaged_value |= verified.is_none();
        let (body, crc) = verified?;
        self.found.digest = self.found.digest.wrapping_add(block::digest_of(key, crc));
        Some(value.slice_ref(body))
    }

    fn read_block(&mut self, first: Revision, value: &Bytes, newest: i64, visit: &mut dyn FnMut(Salvaged) -> Result<()>) -> Result<()> {
        // Bit `i` of `dead` is set if the block's record `i` is dead. If the bitmap is missing or damaged, all records count as live.
        // If some of them were in fact dead, the number of dead records found is lower than the manifest's, so `read` reports the losses as
        // unlocated.
        let dead_key = Key::DeadRecords(first).encode();
        let dead = self.store.get(&dead_key).and_then(|bits| block::decode_dead(&self.verified(&dead_key, &bits)?)).unwrap_or(0);
        self.found.blocks += 1;
        self.found.dead += u64::from(dead.count_ones());
        // A damaged database may hold an outdated block as well as the block that replaced it. Skip a block that overlaps the records read
        // so far.
        if first <= self.last {
            return Ok(());
        }
        self.advance_to(first);

        // `block` is `None` if the block is damaged. An item is a record's entry in the block, or `None` if that entry is unreadable.
        let block = self.verified(&Key::Block(first).encode(), value).and_then(|_| Block::read(first, value.clone()).ok());
        let items = match &block {
            Some((block, _)) => (0..block.count()).map(|index| Some(block.item(index))).collect(),
            None => self.guess_items(value),
        };
        for (index, item) in items.into_iter().enumerate() {
            let is_live = dead >> index & 1 == 0;
            // An item is lost unless its revision is plausible: at most `newest`, and above the previous one. The first item is exempt from
            // the second test, because `last` was already advanced to the block's first revision.
            let Some(item) = item.filter(|item| item.rev.main <= newest && (index == 0 || item.rev > self.last)) else {
                self.lose_if(is_live);
                continue;
            };
            // A large record is stored outside its block, in chunks, which count in the manifest's digest while the record is live. The
            // block stores their share of the digest as `large.digest`.
            if is_live && let Some(large) = item.large {
                self.found.digest = self.found.digest.wrapping_add(large.digest);
            }

            let record = self.record(&item);
            // The revision is certain if the record is intact, or if the block is: the block's checksum covers the revisions of all its
            // records.
            if record.is_ok() || block.is_some() {
                self.advance_to(item.rev);
            }
            self.lose_if(is_live && record.is_err());
            if block.is_some() {
                // In an intact block, a lost record's revision is known exactly. So a range that this record has opened ends with it.
                self.end_losses(item.rev.main);
            }
            if is_live {
                self.found.records += u64::from(record.is_ok());
                visit(record.map_or_else(Salvaged::Remains, |record| Salvaged::Intact(item.rev, record)))?;
            }
        }
        Ok(())
    }

    /// The items of a damaged block. The block's count of records may be damaged too, so every possible count is tried. The count
    /// determines where the records' bytes begin, so a record matches its checksum only under the right count. If no count fits, the result
    /// is the largest possible number of items, all unreadable.
    fn guess_items(&self, value: &Bytes) -> Vec<Option<BlockItem>> {
        let mut guesses = (1..=BLOCK_RECORDS_READ).map(|count| Block::unverified_items(value, count));
        let is_right = |items: &Vec<Option<BlockItem>>| items.iter().flatten().any(|item| self.record(item).is_ok());
        guesses.find(is_right).unwrap_or_else(|| vec![None; BLOCK_RECORDS_READ])
    }

    /// The record of an item if it matches its checksum, and otherwise its remains.
    fn record(&self, item: &BlockItem) -> Result<Record, Bytes> {
        let mut bytes = item.stored.clone();
        if let Some(large) = item.large {
            // A damaged revision may be negative, which a key cannot encode.
            let rev = Revision { main: item.rev.main.max(0), ..item.rev };
            let chunks = (0..large.chunks()).map_while(|number| self.store.get(&Key::Chunk(rev, number).encode()));
            let bodies: Vec<Bytes> = chunks.map(|chunk| chunk.slice(..chunk.len().saturating_sub(block::CHECKSUM_BYTES))).collect();
            bytes = bodies.concat().into();
            if bytes.len() != large.length as usize {
                return Err(bytes);
            }
        }
        if block::record_crc(item.rev, item.tombstone, &bytes) == item.crc {
            Ok(Record { bytes, tombstone: item.tombstone })
        } else {
            Err(bytes)
        }
    }

    /// If `is_lost`, opens a range of losses at the last known revision, unless one is open.
    fn lose_if(&mut self, is_lost: bool) {
        if is_lost {
            self.lost_from.get_or_insert(self.last.main);
        }
    }

    /// Advances to a revision that is known to have been stored. This closes the open range of losses, which must lie before `rev`.
    fn advance_to(&mut self, rev: Revision) {
        // If `rev` is the first write of its transaction, the lost records belong to earlier transactions.
        self.end_losses(if rev.sub == 0 { rev.main - 1 } else { rev.main });
        self.last = rev;
    }

    /// Ends the open range of losses, if any, at a main revision.
    fn end_losses(&mut self, main: i64) {
        let Some(from) = self.lost_from.take() else { return };
        // Merge with the previous range if they touch.
        let from = self.revisions.pop_if(|before| *before.end() + 1 >= from).map_or(from, |before| *before.start());
        self.revisions.push(from..=main.max(from));
    }
}
