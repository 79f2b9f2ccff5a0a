//! The keys of the state database: a single enum with a frozen encoding.
//!
//! A key is a tag byte followed by a body. Numbers are big-endian, so byte order matches revision order. **Tags and bodies are stored in
//! existing databases: add new ones, but never change or reuse one.**
//!
//! | tag | key | body |
//! |---|---|---|
//! | 0x01 | [`Key::Block`] | revision main u64, sub u32 (of the block's first record) |
//! | 0x02 | [`Key::DeadRecords`] | the same body as the block's key |
//! | 0x03 | [`Key::Chunk`] | revision main u64, sub u32 (of the record), chunk number u32 |
//! | 0x04 | [`Key::Meta`] | the name, any bytes |
//! | 0x05 | [`Key::Manifest`] | nothing |
//!
//! For example, the block that begins at main revision 2, sub revision 0 has the key `01 0000000000000002 00000000`. The third chunk of the
//! record at main revision 5, sub revision 1 has the key `03 0000000000000005 00000001 00000002`.

use super::Revision;

/// A stored key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Key<'a> {
    /// A block of records, keyed by the revision of its first record. Value: the block.
    Block(Revision),
    /// A block's *dead* records, those that a compaction has removed, keyed like the block. Value: a bitmap. Without such a key, none of
    /// the block's records is dead.
    DeadRecords(Revision),
    /// A chunk of a record that is too large for a block, keyed by the record's revision and the chunk's number, counted from 0.
    Chunk(Revision, u32),
    /// A small named value, such as a lease or the compacted revision.
    Meta(&'a [u8]),
    /// The expected content of the history: counts, and a digest of all other values.
    Manifest,
}

/// First byte of each kind of key. These values must never change.
pub mod tag {
    /// [`Key::Block`](super::Key::Block).
    pub const BLOCK: u8 = 0x01;
    /// [`Key::DeadRecords`](super::Key::DeadRecords).
    pub const DEAD: u8 = 0x02;
    /// [`Key::Chunk`](super::Key::Chunk).
    pub const CHUNK: u8 = 0x03;
    /// [`Key::Meta`](super::Key::Meta).
    pub const META: u8 = 0x04;
    /// [`Key::Manifest`](super::Key::Manifest), the summary of the history.
    pub const SUMMARY: u8 = 0x05;
}

impl<'a> Key<'a> {
    /// Encodes the key.
    pub fn encode(&self) -> Vec<u8> {
        match *self {
            Key::Block(rev) => with_revision(tag::BLOCK, rev, &[]),
            Key::DeadRecords(rev) => with_revision(tag::DEAD, rev, &[]),
            Key::Chunk(rev, number) => with_revision(tag::CHUNK, rev, &number.to_be_bytes()),
            Key::Meta(name) => [&[tag::META], name].concat(),
            Key::Manifest => vec![tag::SUMMARY],
        }
    }

    /// Decodes a key; `None` for an unknown tag, a body of the wrong length, or a negative revision.
    pub fn decode(bytes: &'a [u8]) -> Option<Key<'a>> {
        let (&tag, body) = bytes.split_first()?;
        match tag {
            tag::BLOCK => take_revision(body).filter(|(_, rest)| rest.is_empty()).map(|(rev, _)| Key::Block(rev)),
            tag::DEAD => take_revision(body).filter(|(_, rest)| rest.is_empty()).map(|(rev, _)| Key::DeadRecords(rev)),
            tag::CHUNK => {
                let (rev, rest) = take_revision(body)?;
                Some(Key::Chunk(rev, u32::from_be_bytes(rest.try_into().ok()?)))
            }
            tag::META => Some(Key::Meta(body)),
            tag::SUMMARY if body.is_empty() => Some(Key::Manifest),
            _ => None,
        }
    }
}

/// The range `[start, end)` of all keys of one kind, for use with [`scan`](super::Backend::scan). Example: `range(tag::BLOCK)`.
pub fn range(tag: u8) -> ([u8; 1], [u8; 1]) {
    debug_assert!(tag < u8::MAX, "no tag follows 0xff");
    ([tag], [tag.saturating_add(1)])
}

fn with_revision(tag: u8, rev: Revision, rest: &[u8]) -> Vec<u8> {
    debug_assert!(rev.main >= 0, "revision {} is negative", rev.main);
    [&[tag], &rev.main.to_be_bytes()[..], &rev.sub.to_be_bytes(), rest].concat()
}

fn take_revision(body: &[u8]) -> Option<(Revision, &[u8])> {
    let (main, rest) = body.split_first_chunk::<8>()?;
    let (sub, rest) = rest.split_first_chunk::<4>()?;
    let main = i64::from_be_bytes(*main);
    (main >= 0).then_some((Revision { main, sub: u32::from_be_bytes(*sub) }, rest))
}
