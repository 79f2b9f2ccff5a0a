//! A byte counter through which a long operation reports its progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the bytes that a backup or restore has processed. Clones share the count, so another thread can poll it. Two values are equal if
/// they share their count.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Counts>);

#[derive(Debug, Default)]
struct Counts {
    bytes: AtomicU64,
    responses: AtomicU64,
}

impl Progress {
    /// The number of bytes so far.
    pub fn bytes(&self) -> u64 {
        self.0.bytes.load(Ordering::Relaxed)
    }

    /// The number of signs of life so far. Each response from the backup store counts as one, and so does each compaction step of a
    /// restore. The number shows that a slow operation still advances, even while no bytes are counted.
    pub(crate) fn responses(&self) -> u64 {
        self.0.responses.load(Ordering::Relaxed)
    }

    pub(crate) fn add_response(&self) {
        self.0.responses.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.0.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

impl PartialEq for Progress {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Progress {}
