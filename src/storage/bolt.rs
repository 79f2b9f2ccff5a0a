//! Reader and writer for bbolt files, the format of etcd's state and snapshots. A file holds named *buckets*, each of which is a B+ tree of
//! keys and values. A node of the tree that is larger than a page continues in the *overflow pages* that follow it.
//!
//! ```text
//! page     id u64 | kind u16 | elements u16 | overflow pages u32 | elements, then their keys and values
//! meta     magic u32 | version u32 | page size u32 | flags u32 | root bucket | freelist u64 | pages u64 | transaction u64 | checksum u64
//! bucket   root page u64 (0: the page follows, inline) | sequence u64
//! branch   offset u32 | key length u32 | page u64                     offsets count from the element itself
//! leaf     flags u32 (1: a bucket) | offset u32 | key length u32 | value length u32
//! ```
//!
//! All numbers are little-endian, as on every processor that etcd supports except s390x. The first two pages are meta pages, and the newer
//! of the valid meta pages is used.
//!
//! The crate `bbolt-rs` (1.3.10) is not used, because it refuses to open a file without a freelist, and etcd on Linux writes none. That
//! crate also maps the file into memory, panics on a page of an unknown kind, and cannot write a file as a stream.

mod read;
#[cfg(test)]
mod tests;
mod write;

pub(crate) use read::{BoltFile, Cursor, is_bolt};
pub(crate) use write::{BoltWriter, BucketSize};

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// Size of a meta page's fields before the checksum, in bytes.
const META_BYTES: usize = 56;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const BUCKET: u32 = 1;

/// The checksum of a meta page (FNV-1a).
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
