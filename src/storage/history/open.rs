//! Loads a stored history at startup: verifies every value, and checks that no value is missing.
//!
//! - *Blocks* store records. A record too large for a block is stored in separate *chunks*.
//! - *Dead* records, which a compaction has removed, are marked in their block's bitmap.
//! - *Meta values* are named values beside the records, such as leases.
//! - The *manifest* holds the expected counts, and a digest of all stored values except itself. Loading recomputes both, and compares them
//!   at the end.
//!
//! Values are streamed. Only a description of each block (`BlockMeta`), the meta values and the blocks that fit in the cache stay in
//! memory. The dead-record bitmaps are kept only until the blocks have been read. The load order is: manifest, bitmaps, meta values, then
//! blocks together with the chunks of their large records, since both are sorted by revision.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::block::{self, Block, DeadBits, LargeRecord, Manifest, Totals};
use super::map::{BlockMap, BlockMeta};
use super::read_ahead::scan_ahead;
use super::{HistoryLimits, RECORD_OVERHEAD, Saved, WriterState, next_revision};
use crate::error::{Error, Result};
use crate::storage::keys::{self, Key, tag};
use crate::storage::{Backend, Record, Revision};

/// The result of [`load`].
pub(super) struct LoadedHistory {
    pub map: BlockMap,
    pub writer: WriterState,
    pub saved: Saved,
    /// The highest stored revision, dead or live.
    pub last: Revision,
}

/// Meta values by name.
type Values = BTreeMap<Vec<u8>, Bytes>;
/// The checksums of the meta values, by name.
type Checksums = BTreeMap<Box<[u8]>, u32>;

type RecordVisitor<'a> = &'a mut dyn FnMut(Revision, &Record) -> Result<()>;

/// Reads and checks everything. See [`History::open`](super::History::open).
pub(super) fn load(
    backend: &Arc<dyn Backend>,
    cache_bytes: usize,
    limits: &HistoryLimits,
    visit: RecordVisitor<'_>,
) -> Result<LoadedHistory> {
    let mut loader = Loader {
        backend: &**backend,
        map: BlockMap::new(limits.initial_cache_bytes, cache_bytes),
        found: Totals::default(),
        chunk_from: keys::range(tag::CHUNK).0.to_vec(),
        last: None,
        next_id: 0,
    };

    let manifest = loader.manifest()?;
    let mut dead = loader.dead_bitmaps()?;
    let (meta, meta_checksums) = loader.meta_values()?;
    // A second thread for reading is worthwhile only for a large history.
    let reads_ahead = manifest.as_ref().is_some_and(|manifest| manifest.totals.blocks >= limits.read_ahead_blocks);
    loader.blocks(&mut dead, reads_ahead, visit)?;

    // Each block has consumed its chunks and its bitmap, so any that remain belong to a missing block.
    loader.no_chunks_below(None)?;
    if let Some((first, _)) = dead.first_key_value() {
        return Err(loader.corrupt(format!("found a bitmap of dead records for the missing block {first:?}")));
    }

    let Loader { map, found, last, next_id, .. } = loader;
    let (sequence, totals, applied) = match manifest {
        Some(manifest) => (manifest.sequence, manifest.totals, Some(manifest.applied)),
        None => (0, Totals::default(), None),
    };
    if let Some(difference) = Totals::difference(&found, &totals) {
        // The sequence numbers of manifests start at 1, so 0 means that there is none.
        let what = if sequence == 0 { format!("the manifest is missing: {difference}") } else { difference };
        return Err(corrupt(&**backend, what));
    }

    // The blocks that are less than half live, which the background writer will repack.
    let sparse = map.range(..).filter(|(_, slot)| slot.meta.is_sparse()).map(|(first, _)| first).collect();
    let writer = WriterState { sequence, totals, applied: applied.clone(), metas: meta_checksums, sparse, next_id };
    Ok(LoadedHistory { map, writer, saved: Saved { applied, meta }, last: last.unwrap_or_default() })
}

/// The error for a damaged history.
pub(super) fn corrupt(backend: &dyn Backend, what: String) -> Error {
    Error::Corrupt { path: backend.path(), offset: None, what }
}

struct Loader<'a> {
    backend: &'a dyn Backend,
    map: BlockMap,
    /// The totals of the values read so far, to be compared with the manifest at the end.
    found: Totals,
    /// All chunks below this key have been read.
    chunk_from: Vec<u8>,
    /// The revision of the last record read, dead or live.
    last: Option<Revision>,
    /// The id for the next block's description. Ids exist only in memory.
    next_id: u64,
}

impl Loader<'_> {
    fn corrupt(&self, what: String) -> Error {
        corrupt(self.backend, what)
    }

    fn manifest(&self) -> Result<Option<Manifest>> {
        let Some(value) = self.backend.get(&Key::Manifest.encode())? else { return Ok(None) };
        Manifest::decode(&value).map(Some).ok_or_else(|| self.corrupt("the manifest's checksum or format is wrong".into()))
    }

    /// Verifies a value's checksum and adds it to the digest. Returns the value without its checksum, and the checksum.
    fn take<'v>(&mut self, key: &[u8], value: &'v [u8]) -> Result<(&'v [u8], u32)> {
        let (body, crc) = block::verify_checksum(key, value)
            .ok_or_else(|| self.corrupt(format!("the checksum of the value of {:?} is wrong", Key::decode(key))))?;
        self.found.digest = self.found.digest.wrapping_add(block::digest_of(key, crc));
        Ok((body, crc))
    }

    /// The bitmaps of dead records, by the first revision of their block.
    fn dead_bitmaps(&mut self) -> Result<BTreeMap<Revision, DeadBits>> {
        let backend = self.backend;
        let mut bitmaps = BTreeMap::new();
        let (start, end) = keys::range(tag::DEAD);
        backend.scan(&start, &end, &mut |key, value| {
            let (body, _) = self.take(key, value)?;
            match (Key::decode(key), block::decode_dead(body)) {
                (Some(Key::DeadRecords(first)), Some(bits)) => bitmaps.insert(first, bits),
                (key, _) => return Err(self.corrupt(format!("the bitmap of dead records {key:?} is malformed"))),
            };
            Ok(true)
        })?;
        Ok(bitmaps)
    }

    /// The meta values, set by [`put_meta`](super::History::put_meta), and their checksums.
    fn meta_values(&mut self) -> Result<(Values, Checksums)> {
        let backend = self.backend;
        let mut values = BTreeMap::new();
        let mut crcs = BTreeMap::new();
        let (start, end) = keys::range(tag::META);
        backend.scan(&start, &end, &mut |key, value| {
            let (body, crc) = self.take(key, value)?;
            let Some(Key::Meta(name)) = Key::decode(key) else {
                return Err(self.corrupt(format!("key {key:02x?} is malformed")));
            };
            values.insert(name.to_vec(), Bytes::copy_from_slice(body));
            crcs.insert(name.into(), crc);
            self.found.metas += 1;
            Ok(true)
        })?;
        Ok((values, crcs))
    }

    fn blocks(&mut self, dead: &mut BTreeMap<Revision, DeadBits>, reads_ahead: bool, visit: RecordVisitor<'_>) -> Result<()> {
        let backend = self.backend;
        let (start, end) = keys::range(tag::BLOCK);
        let mut load = |key: &[u8], value: Bytes| {
            let Some(Key::Block(first)) = Key::decode(key) else {
                return Err(self.corrupt(format!("key {key:02x?} is malformed")));
            };
            // The chunks of the block's large records are read from within the scan.
            self.block(first, value, dead.remove(&first).unwrap_or(0), visit)
        };
        if reads_ahead {
            scan_ahead(backend, &start, &end, &mut load)
        } else {
            backend.scan(&start, &end, &mut |key, value| load(key, Bytes::copy_from_slice(value)).map(|()| true))
        }
    }

    /// Verifies the block that starts at the revision `first`, passes its live records to `visit`, and adds it to the map and the totals.
    fn block(&mut self, first: Revision, value: Bytes, dead: DeadBits, visit: RecordVisitor<'_>) -> Result<()> {
        let (block, crc) = Block::read(first, value).map_err(|what| self.corrupt(format!("block {first:?}: {what}")))?;
        if self.last.is_some_and(|last| last >= first) {
            return Err(self.corrupt(format!("block {first:?} overlaps the block before it, which ends at {:?}", self.last)));
        }
        // The bitmap has one bit per record, so no higher bit may be set. The shift overflows only if the block uses every bit.
        if dead.checked_shr(block.count() as u32).unwrap_or(0) != 0 {
            return Err(self.corrupt(format!("block {first:?} has {} records, but its dead bitmap is {dead:#b}", block.count())));
        }

        let key = Key::Block(first).encode();
        self.found.digest = self.found.digest.wrapping_add(block::digest_of(&key, crc));
        // A record's *cost* is the bytes that it uses in the block itself. `live_bytes` also counts the chunks of large records.
        let mut meta = BlockMeta { id: self.next_id, live_bytes: 0, dead, crc, live_cost: 0, cost: 0, records: block.count() as u8 };
        for (index, entry) in block.entries().enumerate() {
            let item = block.item(index);
            meta.cost += item.cost() as u32;
            self.last = Some(entry.rev);
            if meta.is_dead(index) {
                continue;
            }
            meta.live_cost += item.cost() as u32;
            meta.live_bytes += item.length() + RECORD_OVERHEAD;
            let bytes = match item.large {
                None => item.stored,
                Some(large) => self.chunks(entry.rev, large)?,
            };
            let record = Record { bytes, tombstone: entry.tombstone };
            if block::record_crc(entry.rev, record.tombstone, &record.bytes) != entry.crc {
                return Err(self.corrupt(format!("the checksum of record {:?} is wrong", entry.rev)));
            }
            visit(entry.rev, &record)?;
        }

        self.next_id += 1;
        self.found.blocks += 1;
        self.found.records += meta.live() as u64;
        self.found.dead += u64::from(dead.count_ones());
        self.found.live_bytes += meta.live_bytes;
        self.map.set(first, meta, Some(block));
        Ok(())
    }

    /// Reads a large record from its chunks. Fails if an unreferenced chunk precedes them.
    fn chunks(&mut self, rev: Revision, large: LargeRecord) -> Result<Bytes> {
        self.no_chunks_below(Some(rev))?;
        let backend = self.backend;
        let digest_before = self.found.digest;
        let mut bytes = Vec::new();
        let mut number = 0;
        let end = Key::Chunk(next_revision(rev), 0).encode();
        backend.scan(&Key::Chunk(rev, 0).encode(), &end, &mut |key, value| {
            let (body, _) = self.take(key, value)?;
            if Key::decode(key) != Some(Key::Chunk(rev, number)) || bytes.len() + body.len() > large.length as usize {
                return Err(self.corrupt(format!("large record {rev:?} has {:?} where chunk {number} is expected", Key::decode(key))));
            }
            bytes.extend_from_slice(body);
            number += 1;
            Ok(true)
        })?;
        self.found.chunks += u64::from(number);
        self.chunk_from = end;
        // The digest is a sum, so its growth during the scan is the digest of this record's chunks.
        let digest = self.found.digest.wrapping_sub(digest_before);
        if bytes.len() != large.length as usize || digest != large.digest {
            return Err(self.corrupt(format!(
                "large record {rev:?} should have {} chunks and {} bytes, but has {number} chunks and {} bytes",
                large.chunks(),
                large.length,
                bytes.len()
            )));
        }
        Ok(Bytes::from(bytes))
    }

    /// Checks that no chunk lies between the previously read large record and `rev`. If `rev` is `None`, checks that no chunk follows the
    /// previously read large record.
    fn no_chunks_below(&mut self, rev: Option<Revision>) -> Result<()> {
        let start = &self.chunk_from;
        let end = rev.map_or(keys::range(tag::CHUNK).1.to_vec(), |rev| Key::Chunk(rev, 0).encode());
        self.backend.scan(start, &end, &mut |key, _| Err(self.corrupt(format!("{:?} belongs to no record", Key::decode(key)))))
    }
}
