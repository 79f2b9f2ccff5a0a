//! Reads a bbolt file: finds buckets and iterates over their keys in order.
//!
//! Each bucket is a B+ tree of branch and leaf pages, and the file's root bucket maps bucket names to their root pages. A node that is
//! larger than a page continues in the *overflow pages* that follow it. The byte layout is in `storage/bolt.rs`.
//!
//! # Invariants
//! - For any input, reading terminates, does not panic, and holds at most one leaf and the branches above it in memory. Errors name the
//!   page.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::{BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, META_BYTES, VERSION, checksum};
use crate::error::{Error, Result};

/// The range of valid page sizes.
const PAGE_BYTES: std::ops::RangeInclusive<u32> = 1 << 10..=1 << 16;

/// The maximum tree depth; four levels already hold a billion keys.
const DEPTH_MAX: usize = 16;

/// The maximum size of a leaf with its overflow pages. bbolt keeps up to four entries together regardless of their size, and the largest
/// [request](crate::config::REQUEST_BYTES_MAX) is 31 MiB.
pub(super) const LEAF_BYTES_MAX: u64 = 256 << 20;

/// The maximum size of a branch; a cursor holds one branch per level. bbolt's longest key is 32 KiB.
pub(super) const BRANCH_BYTES_MAX: u64 = 1 << 20;

/// A bbolt file that is open for reading.
pub(crate) struct BoltFile {
    file: File,
    path: PathBuf,
    page_bytes: u64,
    /// The number of pages in use.
    pages: u64,
    /// The id of the root bucket's page.
    root: u64,
}

/// A page with its overflow pages, or the *inline* page of a small bucket, which is embedded in the bucket's entry in its parent.
#[derive(Clone)]
struct Node {
    /// The page id, for errors.
    id: u64,
    bytes: Bytes,
    is_leaf: bool,
    elements: usize,
}

/// One element of a leaf page: a key with its value, or the name and header of a nested bucket.
struct LeafElement {
    is_bucket: bool,
    key: Bytes,
    value: Bytes,
}

/// Iterates over the keys of a bucket in order.
pub(crate) struct Cursor {
    file: Arc<BoltFile>,
    /// The path from the root, with the index of each node's next element.
    nodes: Vec<(Node, usize)>,
    /// The number of pages that may still be read. A valid tree references each page only once, so only a damaged tree, such as one with a
    /// cycle, reaches this limit.
    pages_left: u64,
}

/// Whether a file starts with bbolt's magic number, in either byte order.
pub(crate) fn is_bolt(path: &Path) -> bool {
    // Opening and closing a named pipe would end its writer.
    path.is_file() && File::open(path).is_ok_and(|file| [Some(MAGIC), Some(MAGIC.swap_bytes())].contains(&magic(&file)))
}

fn magic(file: &File) -> Option<u32> {
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, HEADER_BYTES as u64).ok().map(|()| u32::from_le_bytes(magic))
}

/// Returns the page size, root page, page count and transaction id of a meta page, or `None` if the page is invalid.
fn meta(page: &[u8]) -> Option<(u32, u64, u64, u64)> {
    // The fields are followed by their checksum, of 8 bytes.
    let mut fields = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES + 8)?;
    let sum = checksum(fields.get(..META_BYTES)?);
    let magic = fields.get_u32_le();
    let version = fields.get_u32_le();
    let page_bytes = fields.get_u32_le();
    let _flags = fields.get_u32_le();
    let root = fields.get_u64_le();
    let _sequence = fields.get_u64_le();
    let _freelist = fields.get_u64_le();
    let pages = fields.get_u64_le();
    let transaction = fields.get_u64_le();
    let is_valid = magic == MAGIC && version == VERSION && PAGE_BYTES.contains(&page_bytes) && fields.get_u64_le() == sum;
    is_valid.then_some((page_bytes, root, pages, transaction))
}

impl BoltFile {
    /// # Errors
    /// `Io`; `Format` if the file is big-endian; `Corrupt` if neither meta page is valid, or the file is truncated.
    pub fn open(path: &Path) -> Result<Arc<BoltFile>> {
        let file = File::open(path).map_err(|err| Error::io("open", path, err))?;
        let len = file.metadata().map_err(|err| Error::io("read", path, err))?.len();
        if magic(&file) == Some(MAGIC.swap_bytes()) {
            let what =
                "the file was written on a big-endian machine, such as s390x, and cannot be read; copy the keys with `etcdctl make-mirror`";
            return Err(Error::Format { path: path.to_owned(), what: what.into() });
        }

        // Use the valid meta page with the higher transaction id.
        let read = |at: u64| {
            let mut page = [0; HEADER_BYTES + META_BYTES + 8];
            file.read_exact_at(&mut page, at).ok().and_then(|()| meta(&page))
        };
        let first = read(0);
        // The offset of the second meta page depends on the page size. The first meta page records that size but may be damaged, so try
        // every valid size.
        let sizes = std::iter::successors(Some(*PAGE_BYTES.start()), |size| Some(size * 2)).take_while(|size| PAGE_BYTES.contains(size));
        let second = sizes.filter_map(|size| read(size.into()).filter(|(page_bytes, ..)| *page_bytes == size)).next();
        let newest = first.into_iter().chain(second).max_by_key(|(.., transaction)| *transaction);

        let damaged = |what: &str| Error::Corrupt { path: path.to_owned(), offset: Some(0), what: what.to_owned() };
        let (page_bytes, root, pages, _) = newest.ok_or_else(|| damaged("both meta pages are invalid"))?;
        let page_bytes = u64::from(page_bytes);
        if pages > len / page_bytes {
            return Err(damaged(&format!("the file is truncated: expected {pages} pages, found {}", len / page_bytes)));
        }
        Ok(Arc::new(BoltFile { file, path: path.to_owned(), page_bytes, pages, root }))
    }

    /// Returns a cursor positioned before the first key of a bucket, or `None` if there is no such bucket.
    ///
    /// # Errors
    /// `Corrupt` and `Io`.
    pub fn bucket(self: &Arc<Self>, name: &[u8]) -> Result<Option<Cursor>> {
        let mut left = self.pages;
        let mut buckets = self.cursor(self.node(self.root, &mut left)?);
        while let Some(leaf) = buckets.next_leaf()? {
            if leaf.is_bucket && leaf.key == name {
                // A bucket's value begins with the id of its root page.
                let mut root = leaf.value.get(..8).ok_or_else(|| self.damaged(self.root, "a bucket has no root"))?;
                let node = match root.get_u64_le() {
                    // An inline bucket: its page follows the bucket's header in the value. That page has no id, so errors name the file's
                    // root page.
                    0 => self.parse(self.root, leaf.value.slice(BUCKET_BYTES.min(leaf.value.len())..))?,
                    id => self.node(id, &mut left)?,
                };
                return Ok(Some(self.cursor(node)));
            }
        }
        Ok(None)
    }

    fn cursor(self: &Arc<Self>, root: Node) -> Cursor {
        Cursor { file: self.clone(), nodes: vec![(root, 0)], pages_left: self.pages }
    }

    pub fn damaged(&self, page: u64, what: &str) -> Error {
        Error::Corrupt { path: self.path.clone(), offset: page.checked_mul(self.page_bytes), what: format!("page {page}: {what}") }
    }

    /// Reads a page with its overflow pages, and deducts them from the budget `left`.
    fn node(&self, id: u64, left: &mut u64) -> Result<Node> {
        let read = |pages: u64| {
            let is_inside = id.checked_add(pages).is_some_and(|end| end <= self.pages);
            let bytes = if is_inside { pages.checked_mul(self.page_bytes) } else { None };
            let mut page = vec![0; bytes.ok_or_else(|| self.damaged(id, "beyond the end of the file"))? as usize];
            self.file.read_exact_at(&mut page, id * self.page_bytes).map_err(|err| Error::io("read", &self.path, err))?;
            Ok::<_, Error>(Bytes::from(page))
        };

        // The header: the page's id (bytes 0 to 7), its kind (8, 9), its number of elements (10, 11) and of overflow pages (12 to 15).
        let page = read(1)?;
        let mut own_id = page.slice(..8);
        let mut kind = page.slice(8..10);
        let mut overflow = page.slice(12..HEADER_BYTES);
        if own_id.get_u64_le() != id {
            return Err(self.damaged(id, "page id mismatch"));
        }

        let pages = 1 + u64::from(overflow.get_u32_le());
        let bytes = pages * self.page_bytes;
        let most = if kind.get_u16_le() == LEAF { LEAF_BYTES_MAX } else { BRANCH_BYTES_MAX };
        if bytes > most {
            return Err(self.damaged(id, &format!("the page has {bytes} bytes; at most {most} are allowed")));
        }
        *left = left.checked_sub(pages).ok_or_else(|| self.damaged(id, "the tree has more pages than the file"))?;
        self.parse(id, if pages == 1 { page } else { read(pages)? })
    }

    /// Checks a node's kind and sizes. `bytes` begins with the page header.
    fn parse(&self, id: u64, bytes: Bytes) -> Result<Node> {
        let mut head = bytes.get(8..12).ok_or_else(|| self.damaged(id, "truncated header"))?;
        let kind = head.get_u16_le();
        let elements = usize::from(head.get_u16_le());
        if kind != BRANCH && kind != LEAF {
            return Err(self.damaged(id, "neither a branch nor a leaf"));
        }
        if HEADER_BYTES + elements * ELEMENT_BYTES > bytes.len() {
            return Err(self.damaged(id, "the elements exceed the page size"));
        }
        let node = Node { id, bytes, is_leaf: kind == LEAF, elements };
        // In a valid leaf, keys and values never overlap, so their lengths must add up to no more than the page holds.
        let entry_bytes = |index: usize| node.element(index).map_or(0, |([_, _, key, value], _)| key as usize + value as usize);
        let content: usize = if node.is_leaf { (0..elements).map(entry_bytes).sum() } else { 0 };
        if HEADER_BYTES + elements * ELEMENT_BYTES + content > node.bytes.len() {
            return Err(self.damaged(id, "the keys and values exceed the page size"));
        }
        Ok(node)
    }
}

impl Node {
    /// An element as four 32-bit words, and its offset in the page. For a leaf, the words are the flags, the key's offset, the key's length
    /// and the value's length. For a branch, the last two are the halves of the child's page id.
    fn element(&self, index: usize) -> Option<([u32; 4], usize)> {
        let at = HEADER_BYTES + index * ELEMENT_BYTES;
        let mut fields = self.bytes.get(at..at + ELEMENT_BYTES)?;
        Some(([fields.get_u32_le(), fields.get_u32_le(), fields.get_u32_le(), fields.get_u32_le()], at))
    }

    /// The child page of a branch element.
    fn child(&self, index: usize) -> Option<u64> {
        let ([_, _, low, high], _) = self.element(index)?;
        Some(u64::from(high) << 32 | u64::from(low))
    }

    fn leaf(&self, index: usize) -> Option<LeafElement> {
        // `offset` counts from the element itself. `key` and `value` are lengths, and the value follows the key.
        let ([flags, offset, key, value], at) = self.element(index)?;
        let key_at = at.checked_add(offset as usize)?;
        let value_at = key_at.checked_add(key as usize)?;
        let end = value_at.checked_add(value as usize).filter(|end| *end <= self.bytes.len())?;
        Some(LeafElement {
            is_bucket: flags & BUCKET != 0,
            key: self.bytes.slice(key_at..value_at),
            value: self.bytes.slice(value_at..end),
        })
    }
}

impl Cursor {
    /// Returns the next key with its value, or `None` after the last key. Skips nested buckets.
    ///
    /// # Errors
    /// `Corrupt` and `Io`.
    pub fn next(&mut self) -> Result<Option<(Bytes, Bytes)>> {
        while let Some(leaf) = self.next_leaf()? {
            if !leaf.is_bucket {
                return Ok(Some((leaf.key, leaf.value)));
            }
        }
        Ok(None)
    }

    /// The last key in the bucket, even if it names a nested bucket; `None` if the bucket is empty. Call it on a new cursor: it descends
    /// from the root, through the last element of each node.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub fn last(mut self) -> Result<Option<Bytes>> {
        while let Some((node, _)) = self.nodes.pop() {
            let Some(last) = node.elements.checked_sub(1) else { break };
            if node.is_leaf {
                return self.at(&node, last).map(|leaf| Some(leaf.key));
            }
            self.enter(&node, last)?;
        }
        Ok(None)
    }

    /// A corruption error that names the page of the entry last returned by [`next`](Self::next).
    pub fn damaged(&self, what: &str) -> Error {
        self.file.damaged(self.nodes.last().map_or(self.file.root, |(leaf, _)| leaf.id), what)
    }

    /// The next element of a leaf page, in key order. Unlike [`next`](Self::next), this includes nested buckets.
    fn next_leaf(&mut self) -> Result<Option<LeafElement>> {
        while let Some((node, next)) = self.nodes.last_mut() {
            let index = *next;
            *next += 1;
            let node = node.clone();
            if index >= node.elements {
                self.nodes.pop();
            } else if node.is_leaf {
                return self.at(&node, index).map(Some);
            } else {
                self.enter(&node, index)?;
            }
        }
        Ok(None)
    }

    fn at(&self, node: &Node, index: usize) -> Result<LeafElement> {
        node.leaf(index).ok_or_else(|| self.file.damaged(node.id, &format!("element {index} is out of bounds")))
    }

    /// Descends from a branch to its child at `index`.
    fn enter(&mut self, node: &Node, index: usize) -> Result<()> {
        let child = node.child(index).ok_or_else(|| self.file.damaged(node.id, "a branch element has no child page"))?;
        if self.nodes.len() >= DEPTH_MAX {
            return Err(self.file.damaged(node.id, "the tree is too deep"));
        }
        self.nodes.push((self.file.node(child, &mut self.pages_left)?, 0));
        Ok(())
    }
}
