//! The snapshot format: one framed, checksummed stream for Raft snapshots and for backups.
//!
//! This is a pure codec. The [`Encoder`] takes items one by one and returns the stream in chunks of at most [`CHUNK`] bytes, regardless of
//! frame boundaries; the [`Decoder`] reads any `std::io::Read` and returns the items. Both use bounded memory, because they hold only one
//! frame and one item of at most [`ITEM_MAX`]. The same items always give the same bytes.
//!
//! An item is either a *meta*, which is a small named value such as a lease, or a *record*, which is one write of a key in the history. A
//! record is identified by its *main* revision, and by its *sub* revision, which numbers the writes within a main revision.
//!
//! # Layout
//!
//! All numbers are little-endian.
//!
//! ```text
//! stream   bytes  field
//!              8  magic: 89 'Q' 'S' 'N' 'A' 'P' 0d 0a
//!              …  frame 0: the header
//!              …  frames of items: all metas by ascending key, then all records by ascending revision
//!              …  the end frame
//!              …  the padding frame, which ends at a multiple of 512 bytes
//!             32  sha256 of everything before it; then nothing more
//!
//! frame    offset  bytes  field
//!               0      4  length of the payload, u32
//!               4      1  kind: 1 header, 2 items, 3 end, 4 padding
//!               5      8  sequence number, u64: 0, 1, 2, … without gaps
//!              13      4  crc32c of bytes 0 to 12 and the payload
//!              17      …  payload
//!
//! header   offset  bytes  field
//!               0      4  format, u32: 1
//!               4      8  cluster id, u64
//!              12      8  member id, u64: the member that created the snapshot
//!              20      8  revision, i64: the main revision of the store
//!              28      8  compact revision, i64
//!              36     24  applied log position: term u64, node u64, index u64
//!              60      8  created at, u64: seconds since 1970
//!              68      1  length of the version, at most 64
//!              69      …  version of quorate that created the snapshot, UTF-8
//!
//! items    one or more metas or records of at most 64 KiB in total, or a single larger item
//!   meta        1  tag: 1
//!               4  length of the key, u32
//!               4  length of the value, u32
//!               …  key, value
//!   record      1  tag: 2 live, 3 tombstone
//!               8  main revision, i64: from 1 to the revision in the header
//!               4  sub revision, u32
//!               4  length of the bytes, u32
//!               …  bytes
//!
//! end      offset  bytes  field
//!               0      8  number of metas, u64
//!               8      8  number of records, u64
//!              16      8  bytes of all keys, values and records, u64
//!
//! padding  0 to 511 zero bytes
//! ```
//!
//! The total size is thus a multiple of 512 plus 32 bytes, with a sha256 at the end, as `etcdctl snapshot save` requires. The magic is
//! modelled on that of PNG: its first byte is not a text character, and a transfer in text mode alters its last two bytes.
//!
//! # Transfers
//!
//! A snapshot that goes from one member to another is stored only until it is installed, and the transfer adds checksums of its own to
//! those of the frames. The sender may therefore skip the sha256, which would be half of the work. Such a stream has the format number
//! `0x8000_0001`, and ends in 32 zeros. Only [`Decoder::for_transfer`] accepts such a stream, and a member sends it only if the receiver
//! has asked for it.
//!
//! # Example
//!
//! ```text
//! let items = [Item::Record { main: 2, sub: 0, tombstone: false, bytes: kv }].map(Ok);
//! let written = snapshot::write(&header, items, &mut file, &path)?;
//! assert_eq!(snapshot::verify(&path)?, written);
//! let mut decoder = Decoder::new(File::open(&path)?, &path)?;
//! while let Some(item) = decoder.next_item()? { /* into a store that is not in use yet */ }
//! ```
//!
//! # Invariants
//!
//! - [`Decoder::next_item`] returns `None` only if every frame's checksum, the sequence, the order of the items, the counts, the padding
//!   and the sha256 are valid and no data follows. A truncated stream is an error.
//! - Encoder and decoder check the order of items with the same code, so the decoder accepts every sequence of items that the encoder
//!   accepts.
//! - For any input, the decoder neither panics nor allocates more than about twice the number of bytes that it has read from the current
//!   frame.
//!
//! # Caveats
//!
//! - Items are returned before the end of the stream has been verified. A restore must either write them to a store that is used only after
//!   `None` is returned, or run [`verify`] first.
//! - Checksums detect damage, not forgery.
//! - A record is a slice of its frame, and keeps the whole frame in memory.
//! - The total size is not known until the end.

use bytes::{Buf, BufMut, Bytes};

use crate::error::Error;
pub use crate::storage::wal::LogId as LogPosition;
use crate::util::checksum::{crc32c, crc32c_append};

mod decode;
mod encode;
#[cfg(test)]
mod tests;

pub use decode::{Decoder, verify};
pub use encode::Encoder;
#[cfg(any(test, fuzzing))]
pub use encode::write;

/// The size in bytes of a chunk from [`Encoder::next_chunk`]. Only the last chunk may be smaller.
pub const CHUNK: usize = 64 << 10;

/// The maximum size in bytes of a meta (key and value) or a record. The encoder refuses larger items.
pub const ITEM_MAX: usize = 32 << 20;

// Any value that a request may store must fit in an item, together with its revisions and lease, because a single larger record would break
// all snapshots and backups.
const _: () = assert!(crate::config::REQUEST_BYTES_MAX + 1024 <= ITEM_MAX);

/// Items share a frame as long as its payload stays within this many bytes. A larger item gets a frame of its own.
const FRAME_MAX: usize = 64 << 10;

/// The error text for a file that does not start with `MAGIC`.
pub(crate) const NOT_A_SNAPSHOT: &str = "the file is not a snapshot";

const MAGIC: [u8; 8] = *b"\x89QSNAP\r\n";
const FORMAT: u32 = 1;
const FORMAT_WITHOUT_SHA: u32 = 0x8000_0001;
const BLOCK: u64 = 512;
const FRAME_HEAD: usize = 17;
const META_HEAD: usize = 9;
const RECORD_HEAD: usize = 17;
const HEADER_FIXED: usize = 69;
const VERSION_MAX: usize = 64;
const END_LEN: usize = 24;
const SHA_LEN: usize = 32;

mod kind {
    pub const HEADER: u8 = 1;
    pub const ITEMS: u8 = 2;
    pub const END: u8 = 3;
    pub const PADDING: u8 = 4;
}

mod tag {
    pub const META: u8 = 1;
    pub const RECORD: u8 = 2;
    pub const TOMBSTONE: u8 = 3;
}

/// The last 32 bytes of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trailer {
    Sha256,
    /// Zeros in place of the sha256, for a transfer between members, whose chunks have checksums.
    Zeros,
}

/// The header at the start of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub cluster_id: u64,
    /// The member that created the snapshot.
    pub member_id: u64,
    /// The revision of the store at the time of the snapshot; not negative.
    pub revision: i64,
    /// The revision of the last compaction; at most `revision`.
    pub compact_revision: i64,
    /// The last applied log entry; all zero if no entry has been applied.
    pub applied: LogPosition,
    /// Seconds since the Unix epoch, by the clock of the member that created the snapshot.
    pub created_unix_s: u64,
    /// The version of this crate that created the snapshot, at most 64 bytes.
    pub version: String,
}

/// An item of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// A small named value: a lease, an alarm, the membership. All metas come before all records, by ascending key.
    Meta { key: Bytes, value: Bytes },
    /// One record of the revision history. Records are in ascending order of (main, sub).
    Record { main: i64, sub: u32, tombstone: bool, bytes: Bytes },
}

impl Item {
    /// The size of the item's key and value, or of its record.
    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Item::Meta { key, value } => key.len() + value.len(),
            Item::Record { bytes, .. } => bytes.len(),
        }
    }
}

/// The properties of a complete snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Summary {
    pub header: Header,
    pub metas: u64,
    pub records: u64,
    /// Bytes of all keys, values and records.
    pub content_bytes: u64,
    /// Bytes of the whole stream.
    pub size: u64,
    /// The last 32 bytes of the stream: the hash of all preceding bytes, or zeros in a transfer that skips the hash.
    pub sha256: [u8; 32],
}

/// Checks the order of the items and counts them. The encoder and the decoder both use it.
#[derive(Debug, Default)]
struct ItemChecker {
    revision: i64,
    last_meta: Option<Bytes>,
    last_record: Option<(i64, u32)>,
    metas: u64,
    records: u64,
    content_bytes: u64,
}

impl ItemChecker {
    /// Counts an item, or returns why it is invalid at this position.
    fn take(&mut self, item: &Item) -> std::result::Result<(), String> {
        match item {
            Item::Meta { key, .. } => {
                if self.last_record.is_some() {
                    return Err(format!("meta \"{}\" is out of order after the first record", key.escape_ascii()));
                }
                if let Some(last) = self.last_meta.as_ref().filter(|last| *last >= key) {
                    return Err(format!("meta \"{}\" is out of order after \"{}\"", key.escape_ascii(), last.escape_ascii()));
                }
            }
            Item::Record { main, sub, .. } => {
                if *main < 1 || *main > self.revision {
                    return Err(format!("record {main}.{sub} is out of range for a snapshot at revision {}", self.revision));
                }
                if let Some(last) = self.last_record.filter(|last| *last >= (*main, *sub)) {
                    return Err(format!("record {main}.{sub} is out of order after {}.{}", last.0, last.1));
                }
            }
        }
        let bytes = item.content_bytes();
        if bytes > ITEM_MAX {
            return Err(format!("an item of {bytes} bytes exceeds the limit of {ITEM_MAX}"));
        }
        match item {
            Item::Meta { key, .. } => {
                self.last_meta = Some(key.clone());
                self.metas += 1;
            }
            Item::Record { main, sub, .. } => {
                self.last_record = Some((*main, *sub));
                self.records += 1;
            }
        }
        self.content_bytes = self.content_bytes.saturating_add(bytes as u64);
        Ok(())
    }

    fn summary(&self, header: &Header, size: u64, sha256: [u8; SHA_LEN]) -> Summary {
        let ItemChecker { metas, records, content_bytes, .. } = *self;
        Summary { header: header.clone(), metas, records, content_bytes, size, sha256 }
    }
}

impl Header {
    fn check(&self) -> std::result::Result<(), String> {
        if self.revision < 0 || self.compact_revision > self.revision {
            return Err(format!("invalid header: revision {}, compact revision {}", self.revision, self.compact_revision));
        }
        if self.version.len() > VERSION_MAX {
            return Err(format!("a version of {} bytes exceeds the limit of {VERSION_MAX}", self.version.len()));
        }
        Ok(())
    }

    fn encode(&self, format: u32) -> Vec<u8> {
        let mut out = Vec::with_capacity(HEADER_FIXED + self.version.len());
        out.put_u32_le(format);
        out.put_u64_le(self.cluster_id);
        out.put_u64_le(self.member_id);
        out.put_i64_le(self.revision);
        out.put_i64_le(self.compact_revision);
        out.put_u64_le(self.applied.term);
        out.put_u64_le(self.applied.node);
        out.put_u64_le(self.applied.index);
        out.put_u64_le(self.created_unix_s);
        out.put_u8(self.version.len() as u8); // checked to be at most VERSION_MAX
        out.put_slice(self.version.as_bytes());
        out
    }

    /// Decodes the fields after the format number.
    fn decode(mut payload: Bytes) -> std::result::Result<Header, String> {
        let mut fixed = || {
            let header = Header {
                cluster_id: payload.try_get_u64_le()?,
                member_id: payload.try_get_u64_le()?,
                revision: payload.try_get_i64_le()?,
                compact_revision: payload.try_get_i64_le()?,
                applied: LogPosition { term: payload.try_get_u64_le()?, node: payload.try_get_u64_le()?, index: payload.try_get_u64_le()? },
                created_unix_s: payload.try_get_u64_le()?,
                version: String::new(),
            };
            Ok::<_, bytes::TryGetError>((header, payload.try_get_u8()?))
        };
        let (mut header, version_len) = fixed().map_err(|_| "the header is too short".to_string())?;
        if payload.len() != usize::from(version_len) {
            return Err(format!("the version in the header has {} bytes instead of {version_len}", payload.len()));
        }
        header.version = String::from_utf8(payload.into()).map_err(|_| "the version is not UTF-8".to_string())?;
        header.check()?;
        Ok(header)
    }
}

fn frame_head(kind: u8, sequence: u64, payload: &[u8]) -> [u8; FRAME_HEAD] {
    let mut head = [0; FRAME_HEAD];
    let (fields, mut crc) = head.split_at_mut(FRAME_HEAD - 4);
    let mut put = &mut *fields;
    put.put_u32_le(payload.len() as u32); // at most RECORD_HEAD + ITEM_MAX
    put.put_u8(kind);
    put.put_u64_le(sequence);
    crc.put_u32_le(crc32c_append(crc32c(fields), payload));
    head
}

fn refused(reason: String) -> Error {
    Error::Failed(format!("failed to create a snapshot: {reason}"))
}
