//! Writes a bbolt file sequentially, from keys that arrive in order.
//!
//! bbolt itself seeks back to the meta pages to record the root. This writer instead fixes the page count in advance from an upper bound,
//! and puts the root on the last page:
//!
//! ```text
//! page 0, 1     metas: 42 pages, the root is on page 41
//!      2        the only leaf of "auth"
//!      3 to 37  the leaves of "key", and each branch after its children
//!      38 to 40 free
//!      41       the root: the name of each bucket, and its root page
//! ```
//!
//! ```text
//! let mut writer = BoltWriter::new([BucketSize { entries: 1, bytes: 9, longest_key: 4 }]);
//! writer.put(b"name", b"value");
//! writer.finish_bucket("key");
//! while !writer.finish_step(1 << 20)? { send(writer.take(1 << 20)) }
//! while writer.written() > 0 { send(writer.take(1 << 20)) }
//! ```
//!
//! # Invariants
//! - At most one leaf and one branch per level are held in memory.
//! - Every branch has at least two children.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use super::{BRANCH, BUCKET, BUCKET_BYTES, ELEMENT_BYTES, HEADER_BYTES, LEAF, MAGIC, META, META_BYTES, VERSION, checksum};
use crate::error::{Error, Result};

pub(super) const PAGE_BYTES: usize = 4096;

/// A leaf is written once it reaches this size. Leaves are padded to whole pages, so smaller leaves would waste more space.
pub(super) const LEAF_BYTES: usize = 64 << 10;

/// The minimum number of children of a branch. bbolt panics when it rebalances a page that is its parent's only child.
const CHILDREN_MIN: usize = 2;

/// Marks a file without a freelist. etcd finds the free pages by scanning the file, as it does at every start.
const NO_FREELIST: u64 = u64::MAX;

/// An upper bound on the content of a bucket.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BucketSize {
    pub entries: u64,
    /// Total size of all keys and values.
    pub bytes: u64,
    pub longest_key: usize,
}

/// A streaming writer of a bbolt file.
pub(crate) struct BoltWriter {
    pages: u64,
    /// The id of the next page to write.
    next: u64,
    out: BytesMut,
    leaf: Node,
    /// The open branch of each level of the bucket, lowest first.
    branches: Vec<Node>,
    /// The root page of each finished bucket; 0 for an empty bucket.
    buckets: BTreeMap<&'static str, u64>,
}

/// A page that is not written yet.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// Keys and values, concatenated.
    content: Vec<u8>,
}

struct Element {
    key: usize,
    value: usize,
    /// For a branch element, the child's page id. For a leaf element, the flags.
    tag: u64,
}

impl BucketSize {
    /// The size of a bucket with these entries.
    pub fn of<'a>(entries: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> BucketSize {
        entries.into_iter().fold(BucketSize::default(), |size, (key, value)| BucketSize {
            entries: size.entries + 1,
            bytes: size.bytes + (key.len() + value.len()) as u64,
            longest_key: size.longest_key.max(key.len()),
        })
    }

    /// The maximum number of pages that the bucket needs.
    fn pages(&self) -> u64 {
        let page = PAGE_BYTES as u64;
        let head = HEADER_BYTES as u64;
        let element = ELEMENT_BYTES as u64;
        let content = self.bytes + element * self.entries;
        let leaves = content / LEAF_BYTES as u64 + 1;
        let mut pages = (content + leaves * head).div_ceil(page) + leaves - 1;
        let child = element + self.longest_key as u64;
        // A full branch passes its last child on to the next branch. With very long keys, a branch needs overflow pages.
        let per_branch = ((page - head) / child).saturating_sub(1).max(CHILDREN_MIN as u64);
        let branch_pages = (head + (per_branch + 1) * child).div_ceil(page);
        let mut level = leaves;
        while level > 1 {
            level = level.div_ceil(per_branch);
            pages += level * branch_pages;
        }
        pages
    }
}

impl Node {
    fn push(&mut self, key: &[u8], value: &[u8], tag: u64) {
        self.elements.push(Element { key: key.len(), value: value.len(), tag });
        self.content.extend_from_slice(key);
        self.content.extend_from_slice(value);
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + ELEMENT_BYTES * self.elements.len() + self.content.len()
    }

    fn first_key(&self) -> Vec<u8> {
        self.elements.first().map(|first| self.content[..first.key].to_vec()).unwrap_or_default()
    }

    /// Moves the last element into a node of its own.
    fn split_off_last(&mut self) -> Node {
        let Some(last) = self.elements.pop() else { return Node::default() };
        let content = self.content.split_off(self.content.len() - last.key - last.value);
        Node { elements: vec![last], content }
    }
}

impl BoltWriter {
    /// Starts a file that is large enough for buckets of the given sizes.
    pub fn new(buckets: impl IntoIterator<Item = BucketSize>) -> BoltWriter {
        let pages = 2 + buckets.into_iter().map(|bucket| bucket.pages()).sum::<u64>() + 1;
        let mut out = BytesMut::new();
        for transaction in 0..2 {
            let mut meta = Vec::with_capacity(META_BYTES + 8);
            meta.put_u32_le(MAGIC);
            meta.put_u32_le(VERSION);
            meta.put_u32_le(PAGE_BYTES as u32);
            meta.put_u32_le(0);
            meta.put_u64_le(pages - 1);
            meta.put_u64_le(0);
            meta.put_u64_le(NO_FREELIST);
            meta.put_u64_le(pages);
            meta.put_u64_le(transaction);
            meta.put_u64_le(checksum(&meta));
            put_header(&mut out, transaction, META, 0, 1);
            out.put_slice(&meta);
            out.put_bytes(0, PAGE_BYTES - HEADER_BYTES - meta.len());
        }
        BoltWriter { pages, next: 2, out, leaf: Node::default(), branches: Vec::new(), buckets: BTreeMap::new() }
    }

    /// The size of the whole file.
    pub fn size(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Adds an entry to the current bucket. Keys must be in ascending order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.leaf.push(key, value, 0);
        if self.leaf.bytes() >= LEAF_BYTES {
            self.finish_leaf();
        }
    }

    /// Finishes the current bucket, and names it.
    pub fn finish_bucket(&mut self, name: &'static str) {
        if !self.leaf.elements.is_empty() {
            self.finish_leaf();
        }
        let mut level = 0;
        let root = loop {
            match self.branches.get(level).map(|branch| &branch.elements[..]) {
                None => break 0,
                // A single page needs no branch above it.
                Some([only]) if level + 1 == self.branches.len() => break only.tag,
                Some(_) => self.finish_branch(level),
            }
            level += 1;
        };
        self.branches.clear();
        self.buckets.insert(name, root);
    }

    /// Writes about `bytes` of the remaining pages, after all buckets are finished. Returns whether the file is complete.
    ///
    /// # Errors
    /// `Failed` if a bucket was larger than its bound, which is a bug in the caller.
    pub fn finish_step(&mut self, bytes: usize) -> Result<bool> {
        let too_large = || Error::Failed("failed to create a snapshot: the data is larger than computed in advance".into());
        let free = (self.pages - 1).checked_sub(self.next).ok_or_else(too_large)?;
        let now = free.min((bytes / PAGE_BYTES) as u64);
        self.out.put_bytes(0, now as usize * PAGE_BYTES);
        self.next += now;
        if now < free {
            return Ok(false);
        }
        let mut root = Node::default();
        for (name, page) in std::mem::take(&mut self.buckets) {
            let mut bucket = Vec::with_capacity(BUCKET_BYTES + HEADER_BYTES);
            bucket.put_u64_le(page);
            bucket.put_u64_le(0);
            if page == 0 {
                put_header(&mut bucket, 0, LEAF, 0, 1);
            }
            root.push(name.as_bytes(), &bucket, BUCKET.into());
        }
        self.write(LEAF, &root);
        Ok(true)
    }

    /// The number of bytes that were written but not yet returned by [`take`](Self::take).
    pub fn written(&self) -> usize {
        self.out.len()
    }

    /// Takes up to `max_bytes` of the written bytes.
    pub fn take(&mut self, max_bytes: usize) -> Bytes {
        self.out.split_to(max_bytes.min(self.out.len())).freeze()
    }

    fn finish_leaf(&mut self) {
        let leaf = std::mem::take(&mut self.leaf);
        let page = self.write(LEAF, &leaf);
        self.add_page(0, &leaf.first_key(), page);
    }

    fn finish_branch(&mut self, level: usize) {
        let branch = std::mem::take(&mut self.branches[level]);
        let page = self.write(BRANCH, &branch);
        self.add_page(level + 1, &branch.first_key(), page);
    }

    /// Adds a child page to the open branch of a level.
    fn add_page(&mut self, level: usize, first_key: &[u8], page: u64) {
        if self.branches.len() == level {
            self.branches.push(Node::default());
        }
        let branch = &mut self.branches[level];
        if branch.elements.len() > CHILDREN_MIN && branch.bytes() + ELEMENT_BYTES + first_key.len() > PAGE_BYTES {
            // The new page may be the last of its level. Move a sibling into the next branch, so that the page is not an only child.
            let next = branch.split_off_last();
            self.finish_branch(level);
            self.branches[level] = next;
        }
        self.branches[level].push(first_key, &[], page);
    }

    /// Writes a node, and returns its page.
    fn write(&mut self, kind: u16, node: &Node) -> u64 {
        let page = self.next;
        let pages = node.bytes().div_ceil(PAGE_BYTES);
        put_header(&mut self.out, page, kind, node.elements.len(), pages);
        // The distance from the current element to its key.
        let mut offset = ELEMENT_BYTES * node.elements.len();
        for Element { key, value, tag } in &node.elements {
            if kind == LEAF {
                self.out.put_u32_le(*tag as u32);
            }
            self.out.put_u32_le(offset as u32);
            self.out.put_u32_le(*key as u32);
            if kind == LEAF {
                self.out.put_u32_le(*value as u32);
            } else {
                self.out.put_u64_le(*tag);
            }
            offset = offset + key + value - ELEMENT_BYTES;
        }
        self.out.put_slice(&node.content);
        self.out.put_bytes(0, pages * PAGE_BYTES - node.bytes());
        self.next += pages as u64;
        page
    }
}

fn put_header(out: &mut impl BufMut, page: u64, kind: u16, elements: usize, pages: usize) {
    out.put_u64_le(page);
    out.put_u16_le(kind);
    out.put_u16_le(elements as u16); // fewer than LEAF_BYTES / ELEMENT_BYTES
    out.put_u32_le(pages as u32 - 1);
}
