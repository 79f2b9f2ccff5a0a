//! Keeps sled's memory use small.
//!
//! sled splits its page cache into 256 shards, and a shard evicts nothing until it has seen 64 accesses, so large pages pile up. The
//! [`CacheTrimmer`] supplies those accesses by reading the tiny pages of a tree of its own. That forces evictions, or *trims* the cache.
//! Similarly, [`free_replaced_pages`] forces sled's garbage collector to run.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ::sled::{IVec, Tree};

use crate::util::checksum::crc32c;

/// The *window*: the bytes of pages that may be read or written (*touched*) before every cache shard has been trimmed once. It bounds
/// memory use. The calls that touch pages also do the trimming, which costs about 30 us per 55 KB.
const CACHE_WINDOW_BYTES: u64 = 16 * 1024 * 1024;

/// The number of keys in the tree of tiny pages. sled splits a page in half when it reaches 17 keys, so every eighth key is on a new page,
/// and the tree has about 300 pages. sled numbers pages in creation order, and 256 consecutive pages cover every cache shard.
const KEYS: usize = 2400;

/// The trimmer reads every `STRIDE`th key of its tree, `TOUCHES` times each. A cache shard evicts pages after 64 accesses, and `TOUCHES` is
/// one more than that.
const STRIDE: usize = 8;
const TOUCHES: usize = 65;

/// The number of recently touched keys to remember. With more keys in use, trimming runs more often than necessary.
const RECENT_KEYS: usize = 1024;

/// [`free_replaced_pages`] runs sled's collector `ROUNDS_MIN` times, plus once per `ROUND_BYTES` of the batch. That is enough even for the
/// smallest entries.
const ROUND_BYTES: usize = 1024;
const ROUNDS_MIN: usize = 16;

/// Frees the pages that a batch of `bytes` has replaced.
///
/// sled copies a page for each key that it changes, and leaves the old copy to an epoch-based collector. The collector frees a few hundred
/// copies for every 128 calls to sled. A whole batch is one call, so the copies would pile up, and stay while the member is idle.
pub(super) fn free_replaced_pages(bytes: usize) {
    for _ in 0..ROUNDS_MIN + bytes / ROUND_BYTES {
        ::sled::crossbeam_pin().flush();
    }
}

/// Makes sled evict pages at the rate at which pages are touched.
///
/// Each time a fixed fraction of the window has been touched, the trimmer reads the next page of its tree often enough to make that page's
/// shard evict. After a whole window, every shard has been trimmed. A shard always keeps one page, which is then a tiny page instead of a
/// large one.
pub(super) struct CacheTrimmer {
    tree: Tree,
    /// Estimated bytes of pages touched so far.
    touched: AtomicU64,
    /// The trimmer's own key to read next.
    next: AtomicUsize,
    /// Hashes of the keys touched in this window, indexed by their low bits. Reading such a key again touches no new page. A key whose hash
    /// was displaced by another key is counted twice, which costs time but no memory.
    recent: Vec<AtomicU64>,
}

impl CacheTrimmer {
    pub(super) fn new(tree: Tree) -> CacheTrimmer {
        let recent = (0..RECENT_KEYS).map(|_| AtomicU64::new(0)).collect();
        CacheTrimmer { tree, touched: AtomicU64::new(0), next: AtomicUsize::new(0), recent }
    }

    fn key(n: usize) -> [u8; 4] {
        (n as u32).to_be_bytes()
    }

    /// Fills the tree, in a database that is otherwise empty, so that the tree's pages get consecutive numbers.
    pub(super) fn fill(&self) -> ::sled::Result<()> {
        (0..KEYS).try_for_each(|n| self.tree.insert(Self::key(n), IVec::default()).map(drop))
    }

    /// Records that `bytes` were touched starting at `key`, and does any trimming that is due. A key counts only once per window, because
    /// its pages are then cached already. Writes pass an empty key, which always counts. Calls from several threads share the work.
    pub(super) fn touched(&self, key: &[u8], bytes: u64) -> ::sled::Result<()> {
        // A window takes one step for each tiny page, so a step is due after every `SHARE` bytes.
        const STEPS: usize = KEYS / STRIDE;
        const SHARE: u64 = CACHE_WINDOW_BYTES / STEPS as u64;

        // Skip a key that was already touched in this window. Its slot then holds the same `mark`: the key's hash, and the window's number.
        // That number is increased by one, so that no mark equals an empty slot.
        let window = self.touched.load(Ordering::Relaxed) / CACHE_WINDOW_BYTES;
        let hash = crc32c(key);
        let mark = u64::from(hash) << 32 | (window + 1) & u64::from(u32::MAX);
        if let Some(slot) = self.recent.get(hash as usize % RECENT_KEYS)
            && !key.is_empty()
            && slot.swap(mark, Ordering::Relaxed) == mark
        {
            return Ok(());
        }

        let before = self.touched.fetch_add(bytes, Ordering::Relaxed);
        let due = (before + bytes) / SHARE - before / SHARE;
        (0..due.min(STEPS as u64)).try_for_each(|_| {
            let key = Self::key(self.next.fetch_add(STRIDE, Ordering::Relaxed) % KEYS);
            (0..TOUCHES).try_for_each(|_| self.tree.get(key).map(drop))
        })
    }
}
