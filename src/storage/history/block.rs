//! The encoding of the history's stored values: blocks, chunks, bitmaps of dead records, meta values and the manifest. In this module a
//! *value* and its *key* are those of the backend.
//!
//! - A *record* is one version of a user's key, or a *tombstone*, which marks that key's deletion. Its revision, the pair `main` and `sub`,
//!   identifies it.
//! - A *block* holds consecutive records. A record too large for a block is split into *chunks*.
//! - A *dead* record was removed by a compaction, and is marked in its block's bitmap.
//! - *Meta values* are small named values, such as leases.
//! - The *manifest* holds counts and a digest of all other values.
//!
//! # The checksum
//! Every value ends in four bytes: the CRC-32C of *its own key* and of all bytes before the checksum. This detects both a changed byte and
//! an intact value that is stored under the wrong key. Each value adds a 64-bit hash of its key and checksum ([`digest_of`]) to the digest
//! of all values; this wrapping sum shows whether a value is missing, unexpected or stale.
//!
//! # A block
//! All numbers are big-endian.
//! ```text
//! format u8 = 1 | 0 u8 | count u16
//! count x { main i64 | sub u32 | flags (2 bits) and end (30 bits) u32 | crc u32 }      20 bytes each, revisions ascending
//! the records' bytes, one after the other
//! checksum u32
//! ```
//! The 20-byte entries form the block's *table*. `end` is the offset at which the record's bytes end, counted from the start of the first
//! record's bytes. A record's bytes start at the previous record's `end`. Of the two flags, bit 31 is set for a tombstone, and bit 30 if
//! the stored bytes are a [`LargeRecord`] reference instead of the record. `crc` covers the revision, the tombstone flag and the record's
//! own bytes (for a large record, the bytes of all its chunks), and stays with the record when it moves to another block.
//!
//! A block's key is the tag `01` and the revision of its first record. For example, a record with the bytes `ab` at revision 2 and a
//! tombstone with the byte `c` at revision 3, both with sub revision 0, are stored under the key `01 0000000000000002 00000000` as
//! ```text
//! 01 00 0002
//! 0000000000000002 00000000 00000002 crc
//! 0000000000000003 00000000 80000003 crc
//! 6162 63
//! checksum
//! ```
//!
//! # Caveats
//! - A record is a slice of its block, and keeps the whole block (16 KiB) in memory while it is in use.
//! - The checksum is verified when a block comes from the backend, not at each access to a cached block.

use bytes::{Bytes, BytesMut};

use crate::storage::keys::Key;
use crate::storage::{Record, Revision, VALUE_BYTES_MAX};
use crate::util::checksum::{crc32c, crc32c_append, crc32c_combine};

/// Maximum number of records per block, except for the tombstones of a large delete. With 16, 32 and 64 records of 300 bytes, a `write_out`
/// to sled took 1.7, 1.4 and 1.2 us per record, and a random `get` from 300 MB with a 64 MB cache took 70, 105 and 150 us.
pub(super) const BLOCK_RECORDS: usize = 32;

/// Maximum size of a stored block. A record that does not fit in a block is stored in chunks.
pub(super) const BLOCK_BYTES: usize = VALUE_BYTES_MAX;

/// Maximum number of records per block that a reader accepts: the width of [`DeadBits`]. Only the tombstones of a large delete are written
/// in blocks of more than [`BLOCK_RECORDS`].
pub(super) const BLOCK_RECORDS_READ: usize = DeadBits::BITS as usize;

/// One bit per record of a block, starting at the lowest bit: set when the record is dead.
pub(super) type DeadBits = u64;

const _: () = assert!(BLOCK_RECORDS <= BLOCK_RECORDS_READ);

/// The format version of all values in this module. A reader refuses a newer version.
const FORMAT: u8 = 1;
/// Bytes of a block before its table: the format, a zero and the count.
const HEAD: usize = 4;
/// Bytes that a record takes in a block's table.
pub(super) const ENTRY: usize = 20;
pub(super) const CHECKSUM_BYTES: usize = 4;
/// Bytes of a block excluding its items. An *item* is one record's entry in the table together with its stored bytes.
const FRAME: usize = HEAD + CHECKSUM_BYTES;

/// Bytes that the items of a block may use together.
pub(super) const ITEMS_BYTES: usize = BLOCK_BYTES - FRAME;

/// Largest record that is stored in a block itself.
pub(super) const INLINE_BYTES_MAX: usize = ITEMS_BYTES - ENTRY;

/// The payload size of each chunk of a large record. The last chunk may be smaller.
pub(super) const CHUNK_BYTES: usize = VALUE_BYTES_MAX - CHECKSUM_BYTES;

// The masks of the `flags and end` word of an entry.
const TOMBSTONE: u32 = 1 << 31;
const LARGE: u32 = 1 << 30;
const END: u32 = LARGE - 1;

fn checksum(key: &[u8], body: &[u8]) -> u32 {
    crc32c_append(crc32c(key), body)
}

/// Appends the checksum to a value. Returns the extended value and the checksum.
pub(super) fn add_checksum(key: &[u8], mut body: Vec<u8>) -> (Bytes, u32) {
    let crc = checksum(key, &body);
    body.extend_from_slice(&crc.to_be_bytes());
    (Bytes::from(body), crc)
}

/// Splits a value into its body and its checksum. Returns `None` if the checksum does not match the key and the body.
pub(super) fn verify_checksum<'a>(key: &[u8], value: &'a [u8]) -> Option<(&'a [u8], u32)> {
    let (body, crc) = value.split_last_chunk::<CHECKSUM_BYTES>()?;
    let crc = u32::from_be_bytes(*crc);
    (checksum(key, body) == crc).then_some((body, crc))
}

/// The contribution of one stored value to the digest of all values. This function must never change, because every start recomputes the
/// digest and compares it with the stored digest.
///
/// The digest is a sum of hashes, so that it can be updated incrementally, in any order.
pub(super) fn digest_of(key: &[u8], crc: u32) -> u64 {
    let mut hash = mix(0x7175_6f72_6174_6531 ^ key.len() as u64);
    for part in key.chunks(8) {
        let mut word = [0; 8];
        word.iter_mut().zip(part).for_each(|(to, from)| *to = *from);
        hash = mix(hash ^ u64::from_be_bytes(word));
    }
    mix(hash ^ u64::from(crc))
}

/// A bijection of 64 bits in which each bit of the input flips about half the bits of the output (splitmix64's finalizer).
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// The checksum of a record, which stays with it when it moves to another block.
pub(super) fn record_crc(rev: Revision, tombstone: bool, bytes: &[u8]) -> u32 {
    let mut head = [0; 13];
    head[..8].copy_from_slice(&rev.main.to_be_bytes());
    head[8..12].copy_from_slice(&rev.sub.to_be_bytes());
    head[12] = u8::from(tombstone);
    crc32c_append(crc32c(&head), bytes)
}

/// Extends a CRC-32C by the `len` bytes of a record without reading them, given the record's [own checksum](record_crc).
pub(super) fn append_record(crc: u32, entry: &BlockEntry, len: usize) -> u32 {
    // `entry.crc` is the CRC of a prefix (the revision and the tombstone flag) followed by the record's bytes. `crc32c_combine(a, b, len)`
    // advances `a` over `len` bytes and XORs the result with `b`, and `entry.crc` already contains the prefix's CRC, advanced in the same
    // way. XORing the prefix's CRC into `a` therefore cancels the prefix, and leaves `crc` followed by the record's bytes.
    crc32c_combine(crc ^ record_crc(entry.rev, entry.tombstone, &[]), entry.crc, len)
}

/// Stored in a block in place of a record that is too large for it: `length u32 | digest u64`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LargeRecord {
    /// Bytes of the record.
    pub length: u32,
    /// The contribution of the record's chunks to the digest of all values.
    pub digest: u64,
}

impl LargeRecord {
    /// The number of chunks that hold the record.
    pub fn chunks(&self) -> u32 {
        self.length.div_ceil(CHUNK_BYTES as u32)
    }

    fn encode(self) -> Bytes {
        let mut bytes = Vec::with_capacity(12);
        bytes.extend_from_slice(&self.length.to_be_bytes());
        bytes.extend_from_slice(&self.digest.to_be_bytes());
        Bytes::from(bytes)
    }

    fn decode(bytes: &[u8]) -> Option<LargeRecord> {
        let (length, rest) = bytes.split_first_chunk()?;
        let digest = u64::from_be_bytes(rest.try_into().ok()?);
        Some(LargeRecord { length: u32::from_be_bytes(*length), digest })
    }
}

/// A record that is about to be written to a block, either new or moved from another block.
#[derive(Clone, Debug)]
pub(super) struct BlockItem {
    pub rev: Revision,
    pub tombstone: bool,
    /// The bytes in the block: either the record's own bytes or the encoded [`LargeRecord`].
    pub stored: Bytes,
    pub large: Option<LargeRecord>,
    pub crc: u32,
}

impl BlockItem {
    /// Creates an item for a new record. If the record is too large for a block, also returns the keys and values of its chunks.
    pub fn new(rev: Revision, record: &Record) -> (BlockItem, Vec<(Vec<u8>, Bytes)>) {
        let crc = record_crc(rev, record.tombstone, &record.bytes);
        let tombstone = record.tombstone;
        if record.bytes.len() <= INLINE_BYTES_MAX {
            return (BlockItem { rev, tombstone, stored: record.bytes.clone(), large: None, crc }, Vec::new());
        }
        let length = u32::try_from(record.bytes.len()).expect("append() rejects records larger than RECORD_BYTES_MAX");
        let mut large = LargeRecord { length, digest: 0 };
        let mut buffer = BytesMut::with_capacity(record.bytes.len() + large.chunks() as usize * CHECKSUM_BYTES);
        let chunks = (0u32..).zip(record.bytes.chunks(CHUNK_BYTES)).map(|(number, part)| {
            let key = Key::Chunk(rev, number).encode();
            let crc = checksum(&key, part);
            buffer.extend_from_slice(part);
            buffer.extend_from_slice(&crc.to_be_bytes());
            large.digest = large.digest.wrapping_add(digest_of(&key, crc));
            (key, buffer.split().freeze())
        });
        let chunks = chunks.collect();
        (BlockItem { rev, tombstone, stored: large.encode(), large: Some(large), crc }, chunks)
    }

    /// Bytes of the record itself, in the block or in chunks.
    pub fn length(&self) -> u64 {
        self.large.map_or(self.stored.len() as u64, |large| u64::from(large.length))
    }

    /// Bytes that the item uses in a block.
    pub fn cost(&self) -> usize {
        ENTRY + self.stored.len()
    }
}

/// Divides items into blocks of at most `records_max`, each as full as possible. Returns the number of items of each block.
pub(super) fn pack(items: &[BlockItem], records_max: usize) -> Vec<usize> {
    let mut counts = Vec::new();
    let mut count = 0;
    let mut cost = 0;
    for item in items {
        if count == records_max || (count > 0 && cost + item.cost() > ITEMS_BYTES) {
            counts.push(count);
            (count, cost) = (0, 0);
        }
        count += 1;
        cost += item.cost();
    }
    if count > 0 {
        counts.push(count);
    }
    counts
}

/// A block whose checksum and structure were verified; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Block {
    bytes: Bytes,
}

/// One entry of a block's table.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockEntry {
    pub rev: Revision,
    pub tombstone: bool,
    is_large: bool,
    end: usize,
    pub crc: u32,
}

/// A record as a block stores it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum StoredRecord {
    /// The record's bytes are in the block.
    Whole(Record),
    /// The record's bytes are in separate chunks.
    Large { tombstone: bool, large: LargeRecord },
}

impl StoredRecord {
    /// The size of the record in bytes, wherever they are.
    pub fn size(&self) -> usize {
        match self {
            StoredRecord::Whole(record) => record.bytes.len(),
            StoredRecord::Large { large, .. } => large.length as usize,
        }
    }
}

impl Block {
    /// Builds a block of 1 to [`BLOCK_RECORDS_READ`] items, keyed by the first item's revision. Returns the block and its checksum.
    pub fn build(items: &[BlockItem]) -> (Block, u32) {
        let first = items.first().map(|item| item.rev).unwrap_or_default();
        assert!(!items.is_empty() && items.len() <= BLOCK_RECORDS_READ, "a block of {} records", items.len());
        let mut body = Vec::with_capacity(FRAME + items.iter().map(BlockItem::cost).sum::<usize>());
        body.extend_from_slice(&[FORMAT, 0]);
        body.extend_from_slice(&(items.len() as u16).to_be_bytes());
        let mut end = 0;
        for item in items {
            end += item.stored.len() as u32;
            let flags = if item.tombstone { TOMBSTONE } else { 0 } | if item.large.is_some() { LARGE } else { 0 };
            body.extend_from_slice(&item.rev.main.to_be_bytes());
            body.extend_from_slice(&item.rev.sub.to_be_bytes());
            body.extend_from_slice(&(end | flags).to_be_bytes());
            body.extend_from_slice(&item.crc.to_be_bytes());
        }
        items.iter().for_each(|item| body.extend_from_slice(&item.stored));
        let (bytes, crc) = add_checksum(&Key::Block(first).encode(), body);
        (Block { bytes }, crc)
    }

    /// Verifies a block that was stored under the revision `first`. Returns it with its checksum, or a description of the damage.
    pub fn read(first: Revision, bytes: Bytes) -> Result<(Block, u32), &'static str> {
        let (body, crc) = verify_checksum(&Key::Block(first).encode(), &bytes).ok_or("its checksum is wrong")?;
        let (&[format, _, high, low], rest) = body.split_first_chunk::<HEAD>().ok_or("it is too short")?;
        if format != FORMAT {
            return Err("its format is unknown");
        }
        let count = usize::from(u16::from_be_bytes([high, low]));
        if count == 0 || count > BLOCK_RECORDS_READ || rest.len() < count * ENTRY {
            return Err("its record count is invalid");
        }
        let payload = rest.len() - count * ENTRY;
        let block = Block { bytes };
        // The revision of the previous entry, and the offset at which its bytes end.
        let mut before = None;
        let mut start = 0;
        for entry in block.entries() {
            // The first entry must have the revision in the key, and each further entry a higher revision than the one before it.
            if before.map_or(entry.rev != first, |before| before >= entry.rev) || entry.rev.main < 0 {
                return Err("its revisions do not ascend from the revision in its key");
            }
            if entry.end < start || entry.end > payload {
                return Err("its table of lengths is malformed");
            }
            if entry.is_large && block.bytes.get(block.at(start)..block.at(entry.end)).and_then(LargeRecord::decode).is_none() {
                return Err("its reference to a large record is malformed");
            }
            (before, start) = (Some(entry.rev), entry.end);
        }
        if start != payload {
            return Err("its table of lengths does not match its size");
        }
        Ok((block, crc))
    }

    /// Reads the items of a damaged block as if it had `count` records. An item is `None` if its entry in the table is unusable. The caller
    /// must verify the other items against their own checksums.
    pub fn unverified_items(bytes: &Bytes, count: usize) -> Vec<Option<BlockItem>> {
        let table_end = HEAD + count * ENTRY;
        if bytes.len() < table_end {
            return vec![None; count];
        }

        let block = Block { bytes: bytes.clone() };
        let item = |index: usize| {
            let entry = block.entry(index);
            let start = index.checked_sub(1).map_or(0, |before| block.entry(before).end);
            let stored = bytes.slice_ref(bytes.get(table_end + start..table_end + entry.end)?);
            let large = if entry.is_large { Some(LargeRecord::decode(&stored)?) } else { None };
            Some(BlockItem { rev: entry.rev, tombstone: entry.tombstone, stored, large, crc: entry.crc })
        };
        (0..count).map(item).collect()
    }

    /// The number of records, dead ones included.
    pub fn count(&self) -> usize {
        usize::from(u16::from_be_bytes(self.array(2)))
    }

    /// The stored size of the block, in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// The block as it is stored.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The entries of the block's table, in order.
    pub fn entries(&self) -> impl Iterator<Item = BlockEntry> + '_ {
        (0..self.count()).map(|index| self.entry(index))
    }

    /// The index of a revision in the table.
    pub fn find(&self, rev: Revision) -> Option<usize> {
        let mut low = 0;
        let mut high = self.count();
        // Usually each revision has one record and no record was removed. The index can then be computed, and one comparison is enough.
        let guess = usize::try_from(rev.main.saturating_sub(self.rev(0).main)).unwrap_or(high);
        if guess < high && self.rev(guess) == rev {
            return Some(guess);
        }
        while low < high {
            let middle = low.midpoint(high);
            match self.rev(middle).cmp(&rev) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Some(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// The entry at an index below [`count`](Self::count).
    pub fn entry(&self, index: usize) -> BlockEntry {
        let at = HEAD + index * ENTRY;
        let word = u32::from_be_bytes(self.array(at + 12));
        BlockEntry {
            rev: self.rev(index),
            tombstone: word & TOMBSTONE != 0,
            is_large: word & LARGE != 0,
            end: (word & END) as usize,
            crc: u32::from_be_bytes(self.array(at + 16)),
        }
    }

    /// The record at an index below [`count`](Self::count), sharing the block's memory.
    pub fn record(&self, index: usize) -> StoredRecord {
        let entry = self.entry(index);
        let bytes = self.stored(index, &entry);
        match self.large(&entry, &bytes) {
            None => StoredRecord::Whole(Record { bytes, tombstone: entry.tombstone }),
            Some(large) => StoredRecord::Large { tombstone: entry.tombstone, large },
        }
    }

    /// The record at an index below [`count`](Self::count), to be written into another block.
    pub fn item(&self, index: usize) -> BlockItem {
        let entry = self.entry(index);
        let stored = self.stored(index, &entry);
        BlockItem { rev: entry.rev, tombstone: entry.tombstone, large: self.large(&entry, &stored), stored, crc: entry.crc }
    }

    fn stored(&self, index: usize, entry: &BlockEntry) -> Bytes {
        let start = if index == 0 { 0 } else { self.entry(index - 1).end };
        self.bytes.slice(self.at(start)..self.at(entry.end))
    }

    fn large(&self, entry: &BlockEntry, stored: &[u8]) -> Option<LargeRecord> {
        entry.is_large.then(|| LargeRecord::decode(stored).expect("Block::read decoded every reference"))
    }

    fn rev(&self, index: usize) -> Revision {
        let at = HEAD + index * ENTRY;
        Revision { main: i64::from_be_bytes(self.array(at)), sub: u32::from_be_bytes(self.array(at + 8)) }
    }

    /// Converts an offset within the records' bytes to an offset within the block.
    fn at(&self, position: usize) -> usize {
        HEAD + self.count() * ENTRY + position
    }

    fn array<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.bytes.get(at..).and_then(|rest| rest.first_chunk()).expect("Block::read checked that the table is complete")
    }
}

/// The key and value of the bitmap of a block's dead records: `format u8 | bits u64`. Returns the value's checksum too.
pub(super) fn encode_dead(first: Revision, dead: DeadBits) -> (Vec<u8>, Bytes, u32) {
    let key = Key::DeadRecords(first).encode();
    let mut body = Vec::with_capacity(9 + CHECKSUM_BYTES);
    body.push(FORMAT);
    body.extend_from_slice(&dead.to_be_bytes());
    let (value, crc) = add_checksum(&key, body);
    (key, value, crc)
}

/// The contribution of a block's dead-record bitmap to the digest: 0 if no record is dead, because no bitmap is stored then.
pub(super) fn dead_digest(first: Revision, dead: DeadBits) -> u64 {
    if dead == 0 {
        return 0;
    }
    let (key, _, crc) = encode_dead(first, dead);
    digest_of(&key, crc)
}

/// Decodes a bitmap of dead records from a value whose checksum was already stripped.
pub(super) fn decode_dead(body: &[u8]) -> Option<DeadBits> {
    let (&format, bits) = body.split_first()?;
    (format == FORMAT).then_some(DeadBits::from_be_bytes(bits.try_into().ok()?))
}

/// Counts and digest of all stored values, as recorded in the manifest and as counted at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Totals {
    pub blocks: u64,
    /// Live records in the blocks.
    pub records: u64,
    /// Dead records in the blocks.
    pub dead: u64,
    pub chunks: u64,
    pub metas: u64,
    /// See [`HistoryStats::live_bytes`](super::HistoryStats::live_bytes).
    pub live_bytes: u64,
    /// The wrapping sum of [`digest_of`] over every value but the manifest itself.
    pub digest: u64,
}

impl Totals {
    /// Describes the first difference between the found and the recorded totals.
    pub fn difference(found: &Totals, recorded: &Totals) -> Option<String> {
        let rows = [
            ("blocks", found.blocks, recorded.blocks),
            ("chunks of large records", found.chunks, recorded.chunks),
            ("live records", found.records, recorded.records),
            ("dead records", found.dead, recorded.dead),
            ("meta values", found.metas, recorded.metas),
            ("live bytes", found.live_bytes, recorded.live_bytes),
        ];
        if let Some((name, found, recorded)) = rows.into_iter().find(|(_, found, recorded)| found != recorded) {
            return Some(format!("{found} {name} were found, but {recorded} were written"));
        }
        (found.digest != recorded.digest).then(|| {
            format!(
                "the number of values is right, but some are missing or stale (digest {:016x}, not {:016x})",
                found.digest, recorded.digest
            )
        })
    }
}

/// A summary of all other stored values, written with every batch:
/// `format u8 | sequence u64 | blocks, records, dead, chunks, metas, live bytes, digest u64 | applied, to the end`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Manifest {
    /// Number of the batch: 1, 2, 3, ...
    pub sequence: u64,
    pub totals: Totals,
    /// The argument of the last [`commit`](super::History::commit) in the batch, which identifies the last applied log entry.
    pub applied: Bytes,
}

impl Manifest {
    /// The value of [`Key::Manifest`].
    pub fn encode(&self) -> Bytes {
        let t = &self.totals;
        let mut body = Vec::with_capacity(65 + self.applied.len() + CHECKSUM_BYTES);
        body.push(FORMAT);
        for number in [self.sequence, t.blocks, t.records, t.dead, t.chunks, t.metas, t.live_bytes, t.digest] {
            body.extend_from_slice(&number.to_be_bytes());
        }
        body.extend_from_slice(&self.applied);
        add_checksum(&Key::Manifest.encode(), body).0
    }

    /// Decodes the manifest; `None` when it is damaged or of an unknown format.
    pub fn decode(value: &[u8]) -> Option<Manifest> {
        let (body, _) = verify_checksum(&Key::Manifest.encode(), value)?;
        let (&format, mut rest) = body.split_first()?;
        let mut numbers = [0; 8];
        for number in &mut numbers {
            let (head, tail) = rest.split_first_chunk()?;
            (*number, rest) = (u64::from_be_bytes(*head), tail);
        }
        let [sequence, blocks, records, dead, chunks, metas, live_bytes, digest] = numbers;
        let totals = Totals { blocks, records, dead, chunks, metas, live_bytes, digest };
        (format == FORMAT).then(|| Manifest { sequence, totals, applied: Bytes::copy_from_slice(rest) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(main: i64, bytes: &'static [u8], tombstone: bool) -> BlockItem {
        BlockItem::new(Revision { main, sub: 0 }, &Record { bytes: Bytes::from_static(bytes), tombstone }).0
    }

    #[test]
    fn block_layout_matches_module_docs() {
        let (block, _) = Block::build(&[item(2, b"ab", false), item(3, b"c", true)]);
        let hex: String = block.bytes().iter().map(|byte| format!("{byte:02x}")).collect();
        let masked = format!("{}[crc]{}[crc]{}[checksum]", &hex[..40], &hex[48..80], &hex[88..94]);
        assert_eq!(masked, "0100000200000000000000020000000000000002[crc]00000000000000030000000080000003[crc]616263[checksum]");
        assert_eq!(hex.len(), 102);
        let (again, _) = Block::read(Revision { main: 2, sub: 0 }, block.bytes().clone()).unwrap();
        assert_eq!(again.record(1), StoredRecord::Whole(Record { bytes: Bytes::from_static(b"c"), tombstone: true }));
        assert_eq!(again.find(Revision { main: 3, sub: 0 }), Some(1));
        assert_eq!(again.find(Revision { main: 3, sub: 1 }), None);
    }

    /// The digest and the checksums must not change, because they are stored in existing databases.
    #[test]
    fn digest_and_checksum_are_frozen() {
        assert_eq!(record_crc(Revision { main: 7, sub: 1 }, false, b"value"), 0xefd5_c8ee);
        assert_eq!(digest_of(&Key::Block(Revision { main: 7, sub: 1 }).encode(), 0x1234_5678), 0xd41c_59d0_3814_bc0a);
    }

    #[test]
    fn detects_every_bit_flip_and_truncation() {
        let first = Revision { main: 2, sub: 0 };
        let (block, _) = Block::build(&[item(2, b"ab", false), item(3, b"c", true)]);
        for at in 0..block.len() * 8 {
            let mut bytes = block.bytes().to_vec();
            bytes[at / 8] ^= 1 << (at % 8);
            assert!(Block::read(first, Bytes::from(bytes)).is_err(), "bit {at}");
        }
        for length in 0..block.len() {
            assert!(Block::read(first, block.bytes().slice(..length)).is_err(), "cut to {length}");
        }
        assert!(Block::read(Revision { main: 3, sub: 0 }, block.bytes().clone()).is_err(), "under another key");
    }

    /// Malformed content with a valid checksum must not cause a panic.
    #[test]
    fn malformed_content_with_valid_checksum_does_not_panic() {
        let first = Revision { main: 2, sub: 0 };
        let (block, _) = Block::build(&[item(2, b"ab", false), item(3, b"c", true)]);
        let body = &block.bytes()[..block.len() - CHECKSUM_BYTES];
        // The records' bytes and checksums are checked elsewhere; everything before them is structure.
        for at in 0..body.len() - 3 {
            let is_record_crc = at >= HEAD && (at - HEAD) % ENTRY >= 16;
            for with in [0x00, 0x01, 0x40, 0x7f, 0x80, 0xff] {
                let mut body = body.to_vec();
                if body[at] == with || is_record_crc || at == 1 {
                    continue;
                }
                body[at] = with;
                let (bytes, _) = add_checksum(&Key::Block(first).encode(), body);
                if let Ok((block, _)) = Block::read(first, bytes) {
                    (0..block.count()).for_each(|index| drop(block.record(index)));
                }
            }
        }
    }

    #[test]
    fn packing_respects_both_limits() {
        let small: Vec<BlockItem> = (1..).map(|main| item(main, b"x", false)).take(2 * BLOCK_RECORDS + 6).collect();
        assert_eq!(pack(&small, BLOCK_RECORDS), [BLOCK_RECORDS, BLOCK_RECORDS, 6]);
        let record = Record { bytes: Bytes::from(vec![0; INLINE_BYTES_MAX]), tombstone: false };
        let full: Vec<BlockItem> = (1..=3).map(|main| BlockItem::new(Revision { main, sub: 0 }, &record).0).collect();
        assert_eq!(pack(&full, BLOCK_RECORDS), [1, 1, 1]);
        assert_eq!(Block::build(&full[..1]).0.len(), BLOCK_BYTES);
    }

    /// The tombstones of a large delete are stored in such blocks.
    #[test]
    fn block_with_the_most_records_is_read() {
        let tombstones: Vec<BlockItem> = (2..).map(|main| item(main, b"x", true)).take(BLOCK_RECORDS_READ).collect();
        let (built, _) = Block::build(&tombstones);
        let (block, _) = Block::read(Revision { main: 2, sub: 0 }, built.bytes().clone()).unwrap();
        assert_eq!(block.count(), BLOCK_RECORDS_READ);
    }

    #[test]
    fn large_record_is_split_into_chunks() {
        let record = Record { bytes: Bytes::from(vec![7; CHUNK_BYTES * 2 + 1]), tombstone: false };
        let (item, chunks) = BlockItem::new(Revision { main: 5, sub: 1 }, &record);
        assert_eq!(chunks.len(), 3);
        assert_eq!(item.large.unwrap().chunks(), 3);
        assert!(chunks.iter().all(|(_, value)| value.len() <= VALUE_BYTES_MAX));
        assert_eq!(item.length(), record.bytes.len() as u64);
    }

    #[test]
    fn crc_is_extended_by_a_record_without_its_bytes() {
        let (block, _) = Block::build(&[item(2, b"first", false), item(3, b"second", true)]);
        let crc = append_record(append_record(7, &block.entry(0), 5), &block.entry(1), 6);
        assert_eq!(crc, crc32c::crc32c_append(7, b"firstsecond"));
    }

    #[test]
    fn manifest_and_dead_bitmaps_round_trip() {
        let totals = Totals { blocks: 1, records: 2, dead: 3, chunks: 4, metas: 5, live_bytes: 6, digest: u64::MAX };
        let manifest = Manifest { sequence: 9, totals, applied: Bytes::from_static(b"log id") };
        assert_eq!(Manifest::decode(&manifest.encode()), Some(manifest));
        let (key, value, _) = encode_dead(Revision { main: 2, sub: 0 }, 0b101);
        assert_eq!(verify_checksum(&key, &value).and_then(|(body, _)| decode_dead(body)), Some(0b101));
    }
}
