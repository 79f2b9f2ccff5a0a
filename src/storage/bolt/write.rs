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
//! - Memory holds at most one leaf, and one branch for each level above it.
//! - Every branch has at least two children.
//! - Pages are written in ascending order and never revisited, so the output can be sent while it is produced.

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

/// The number of meta pages at the start of the file. They differ only in their page and transaction ids.
const META_PAGES: u64 = 2;

/// The number of pages reserved for the root at the end of the file. All bucket names must fit in it.
const ROOT_PAGES: u64 = 1;

/// The root page id of an inline bucket, whose only leaf follows the bucket's header. Only empty buckets are written inline.
const INLINE_ROOT: u64 = 0;

/// The flags of a leaf element that holds an ordinary value, as opposed to a bucket.
const NO_FLAGS: u64 = 0;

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
    /// The number of pages in the finished file.
    total_pages: u64,
    /// The id of the next page to write.
    next_page: u64,
    /// Output that the caller has not taken yet.
    out: BytesMut,
    /// The open leaf of the current bucket.
    leaf: Node,
    /// The open branch of each level of the bucket, lowest first.
    branches: Vec<Node>,
    /// The root page of each finished bucket; [`INLINE_ROOT`] for an empty bucket.
    buckets: BTreeMap<&'static str, u64>,
}

/// A page that is not written yet.
#[derive(Default)]
struct Node {
    elements: Vec<Element>,
    /// Keys and values, concatenated.
    content: Vec<u8>,
}

/// An entry of a [`Node`]. Its key and value are stored in the node's `content`.
struct Element {
    key_len: usize,
    value_len: usize,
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
    fn max_pages(&self) -> u64 {
        let content_bytes = self.bytes + ELEMENT_BYTES as u64 * self.entries;
        let leaves = content_bytes / LEAF_BYTES as u64 + 1;

        // Each leaf is padded to whole pages, which adds at most one page per leaf after the first.
        let unpadded_pages = (content_bytes + leaves * HEADER_BYTES as u64).div_ceil(PAGE_BYTES as u64);
        let leaf_pages = unpadded_pages + leaves - 1;
        leaf_pages + self.max_branch_pages(leaves)
    }

    /// The maximum number of pages for all levels of branches above `leaves` leaves.
    fn max_branch_pages(&self, leaves: u64) -> u64 {
        let page_bytes = PAGE_BYTES as u64;
        let header_bytes = HEADER_BYTES as u64;
        let child_bytes = ELEMENT_BYTES as u64 + self.longest_key as u64;

        // Subtract one child, because `add_child` moves the last child of a full branch to the next branch.
        let children_per_branch = ((page_bytes - header_bytes) / child_bytes).saturating_sub(1).max(CHILDREN_MIN as u64);
        // With very long keys, a branch spans several pages.
        let pages_per_branch = (header_bytes + (children_per_branch + 1) * child_bytes).div_ceil(page_bytes);

        let mut pages = 0;
        let mut nodes_in_level = leaves;
        while nodes_in_level > 1 {
            nodes_in_level = nodes_in_level.div_ceil(children_per_branch);
            pages += nodes_in_level * pages_per_branch;
        }
        pages
    }
}

impl Node {
    fn push(&mut self, key: &[u8], value: &[u8], tag: u64) {
        self.elements.push(Element { key_len: key.len(), value_len: value.len(), tag });
        self.content.extend_from_slice(key);
        self.content.extend_from_slice(value);
    }

    /// The size of the node in the file, without padding.
    fn encoded_len(&self) -> usize {
        HEADER_BYTES + ELEMENT_BYTES * self.elements.len() + self.content.len()
    }

    fn first_key(&self) -> Vec<u8> {
        self.elements.first().map(|first| self.content[..first.key_len].to_vec()).unwrap_or_default()
    }

    /// Moves the last element into a node of its own.
    fn split_off_last(&mut self) -> Node {
        let Some(last) = self.elements.pop() else { return Node::default() };
        let content = self.content.split_off(self.content.len() - last.key_len - last.value_len);
        Node { elements: vec![last], content }
    }
}

impl BoltWriter {
    /// Starts a file that is large enough for buckets of the given sizes.
    pub fn new(buckets: impl IntoIterator<Item = BucketSize>) -> BoltWriter {
        let bucket_pages: u64 = buckets.into_iter().map(|bucket| bucket.max_pages()).sum();
        let total_pages = META_PAGES + bucket_pages + ROOT_PAGES;

        let mut out = BytesMut::new();
        for page in 0..META_PAGES {
            put_meta_page(&mut out, page, total_pages);
        }
        BoltWriter { total_pages, next_page: META_PAGES, out, leaf: Node::default(), branches: Vec::new(), buckets: BTreeMap::new() }
    }

    /// The size of the whole file.
    pub fn size(&self) -> u64 {
        self.total_pages * PAGE_BYTES as u64
    }

    /// Adds an entry to the current bucket. Keys must be in ascending order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.leaf.push(key, value, NO_FLAGS);
        if self.leaf.encoded_len() >= LEAF_BYTES {
            self.finish_leaf();
        }
    }

    /// Finishes the current bucket, and names it. The next `put` begins another bucket. Buckets may come in any order.
    pub fn finish_bucket(&mut self, name: &'static str) {
        if !self.leaf.elements.is_empty() {
            self.finish_leaf();
        }

        // Finish the open branches from the bottom up. Each adds a child to the level above, which may create that level.
        let mut level = 0;
        let root = loop {
            match self.branches.get(level).map(|branch| &branch.elements[..]) {
                // No leaf was written: the bucket is empty.
                None => break INLINE_ROOT,
                // A single page needs no branch above it.
                Some([only]) if level + 1 == self.branches.len() => break only.tag,
                Some(_) => self.finish_branch(level),
            }
            level += 1;
        };

        self.branches.clear();
        self.buckets.insert(name, root);
    }

    /// Writes about `bytes` of the free pages that pad the file, and after the last of them the root. Call it after all buckets are
    /// finished, until it returns true, which means that the file is complete. `bytes` must be at least one page.
    ///
    /// # Errors
    /// `Failed` if a bucket was larger than its bound, which is a bug in the caller.
    pub fn finish_step(&mut self, bytes: usize) -> Result<bool> {
        let too_large = || Error::Failed("failed to create a snapshot: the data is larger than computed in advance".into());
        let root_page = self.total_pages - ROOT_PAGES;
        let free_pages = root_page.checked_sub(self.next_page).ok_or_else(too_large)?;

        // The meta pages already point to the root, so fill the gap before it with free pages.
        let step_pages = free_pages.min((bytes / PAGE_BYTES) as u64);
        self.out.put_bytes(0, step_pages as usize * PAGE_BYTES);
        self.next_page += step_pages;
        if step_pages < free_pages {
            return Ok(false);
        }

        self.write_root();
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

    /// Writes the leaf that maps each bucket's name to its root page.
    fn write_root(&mut self) {
        let mut root = Node::default();
        for (name, page) in std::mem::take(&mut self.buckets) {
            let mut bucket = Vec::with_capacity(BUCKET_BYTES + HEADER_BYTES);
            bucket.put_u64_le(page);
            bucket.put_u64_le(0); // the bucket's sequence counter
            if page == INLINE_ROOT {
                // An inline bucket's leaf follows here. It is empty, so it is only a header, with no elements.
                put_header(&mut bucket, INLINE_ROOT, LEAF, 0, 1);
            }
            root.push(name.as_bytes(), &bucket, BUCKET.into());
        }
        self.write_node(LEAF, &root);
    }

    fn finish_leaf(&mut self) {
        let leaf = std::mem::take(&mut self.leaf);
        let page = self.write_node(LEAF, &leaf);
        self.add_child(0, &leaf.first_key(), page);
    }

    fn finish_branch(&mut self, level: usize) {
        let branch = std::mem::take(&mut self.branches[level]);
        let page = self.write_node(BRANCH, &branch);
        self.add_child(level + 1, &branch.first_key(), page);
    }

    /// Adds a child page to the open branch of a level.
    fn add_child(&mut self, level: usize, first_key: &[u8], page: u64) {
        if self.branches.len() == level {
            self.branches.push(Node::default());
        }

        let branch = &mut self.branches[level];
        let is_full = branch.encoded_len() + ELEMENT_BYTES + first_key.len() > PAGE_BYTES;
        // A full branch is finished only if it can give up a child and still keep `CHILDREN_MIN`. Otherwise it grows beyond one page.
        if is_full && branch.elements.len() > CHILDREN_MIN {
            // The new page may be the last of its level. Move a sibling into the next branch, so that the page is not an only child.
            let next = branch.split_off_last();
            self.finish_branch(level);
            self.branches[level] = next;
        }
        self.branches[level].push(first_key, &[], page);
    }

    /// Writes a node, and returns the id of its first page.
    fn write_node(&mut self, kind: u16, node: &Node) -> u64 {
        let page = self.next_page;
        let pages = node.encoded_len().div_ceil(PAGE_BYTES);

        put_header(&mut self.out, page, kind, node.elements.len(), pages);
        put_elements(&mut self.out, kind, &node.elements);
        self.out.put_slice(&node.content);
        self.out.put_bytes(0, pages * PAGE_BYTES - node.encoded_len());

        self.next_page += pages as u64;
        page
    }
}

/// Encodes a meta page for a file of `total_pages` pages.
fn put_meta_page(out: &mut BytesMut, page: u64, total_pages: u64) {
    let mut meta = Vec::with_capacity(META_BYTES + size_of::<u64>());
    meta.put_u32_le(MAGIC);
    meta.put_u32_le(VERSION);
    meta.put_u32_le(PAGE_BYTES as u32);
    meta.put_u32_le(0); // flags
    meta.put_u64_le(total_pages - ROOT_PAGES); // the root bucket's page
    meta.put_u64_le(0); // the root bucket's sequence counter
    meta.put_u64_le(NO_FREELIST);
    meta.put_u64_le(total_pages);
    meta.put_u64_le(page); // the transaction id
    meta.put_u64_le(checksum(&meta));

    put_header(out, page, META, 0, 1);
    out.put_slice(&meta);
    out.put_bytes(0, PAGE_BYTES - HEADER_BYTES - meta.len());
}

/// Encodes the table of elements that precedes a node's keys and values.
fn put_elements(out: &mut BytesMut, kind: u16, elements: &[Element]) {
    // A key's offset is relative to its own element, not to the start of the page.
    let mut key_offset = ELEMENT_BYTES * elements.len();
    for &Element { key_len, value_len, tag } in elements {
        if kind == LEAF {
            out.put_u32_le(tag as u32);
            out.put_u32_le(key_offset as u32);
            out.put_u32_le(key_len as u32);
            out.put_u32_le(value_len as u32);
        } else {
            out.put_u32_le(key_offset as u32);
            out.put_u32_le(key_len as u32);
            out.put_u64_le(tag);
        }
        // The next key starts after this key and value, and the next element is `ELEMENT_BYTES` closer to it.
        key_offset = key_offset + key_len + value_len - ELEMENT_BYTES;
    }
}

/// Encodes the header of a node that starts at `page` and spans `pages` pages.
fn put_header(out: &mut impl BufMut, page: u64, kind: u16, elements: usize, pages: usize) {
    out.put_u64_le(page);
    out.put_u16_le(kind);
    out.put_u16_le(elements as u16); // fewer than LEAF_BYTES / ELEMENT_BYTES
    out.put_u32_le(pages as u32 - 1); // overflow pages
}
