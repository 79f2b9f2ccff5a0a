//! `memory-ceiling`: the size at which the process would be killed. Unlike `memory-limit`, the ceiling can stop the writes, and can refuse
//! a single large result.
//!
//! The state (keys and leases) needs a *reserve* besides its own memory: enough to delete all keys at once, or to hold a second state while
//! a snapshot is installed. The *bound* is the most that the state and its reserve may take. At the bound, the store must not grow.
//!
//! ```text
//! ceiling 320 MiB    caches and queues 92 | clients, at least 20 | the state and its reserve, up to the bound of 208
//! ```

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::{ClientMemory, Part};
use crate::error::{Error, Result};

/// Clients keep `1 / CLIENT_SHARE` of the ceiling, however large the state and its reserve are.
const CLIENT_SHARE: usize = 16;

#[derive(Debug)]
pub(crate) struct Ceiling {
    bytes: usize,
    /// The fixed memory outside the clients' memory pool, in a process that runs no member.
    base_bytes: usize,
    /// The same in a process that runs a member, with its caches and queues.
    member_bytes: usize,
    /// The memory of the state, plus the reserve for deleting or replacing it.
    needed_bytes: AtomicUsize,
    /// The part of `needed_bytes` that the member can free by compacting.
    reclaimable_bytes: AtomicUsize,
}

impl Ceiling {
    pub fn new(bytes: usize, base_bytes: usize, member_bytes: usize) -> Ceiling {
        // Both fixed sizes are derived from `memory-limit`. If that limit is far above the ceiling, the caches may never fill, so cap each
        // size at half of the ceiling.
        let [base_bytes, member_bytes] = [base_bytes, member_bytes].map(|fixed| fixed.min(bytes / 2));
        Ceiling { bytes, base_bytes, member_bytes, needed_bytes: 0.into(), reclaimable_bytes: 0.into() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records the memory that the state needs, with its reserve, and the reclaimable part of it.
    pub fn set_needed(&self, bytes: usize, reclaimable_bytes: usize) {
        self.needed_bytes.store(bytes, Relaxed);
        self.reclaimable_bytes.store(reclaimable_bytes, Relaxed);
    }

    /// The most that the state and its reserve may take.
    fn bound(&self) -> usize {
        self.bytes - self.member_bytes - self.bytes / CLIENT_SHARE
    }

    /// Whether the needed memory has reached its bound, so that the store must not grow.
    pub fn is_full(&self) -> bool {
        self.needed_bytes.load(Relaxed) >= self.bound()
    }

    /// The needed memory, less its reclaimable part, as a fraction of the bound. It can thus be below 1 while `is_full` holds.
    pub fn fill(&self) -> f64 {
        self.needed_bytes.load(Relaxed).saturating_sub(self.reclaimable_bytes.load(Relaxed)) as f64 / self.bound() as f64
    }
}

impl ClientMemory {
    /// Whether one piece of work of this size would take the process beyond its ceiling, even if it ran alone.
    pub fn exceeds_ceiling(&self, bytes: usize) -> bool {
        let Some(ceiling) = &self.ceiling else { return false };
        let state = self.used(Part::State);
        // `state` is 0 only in a process that runs no member.
        let taken = if state == 0 { ceiling.base_bytes } else { ceiling.member_bytes + state };
        // Always allow a quarter of the clients' pool, `self.bytes` (or of the ceiling, if smaller), so that a store beyond its bound still
        // serves ordinary reads and deletes.
        bytes > ceiling.bytes.saturating_sub(taken).max(self.bytes.min(ceiling.bytes) / 4)
    }

    /// # Errors
    /// `ResourceExhausted` with the `remedy`, if the work [exceeds the ceiling](Self::exceeds_ceiling).
    pub fn check_ceiling(&self, bytes: usize, remedy: &str) -> Result<()> {
        if !self.exceeds_ceiling(bytes) {
            return Ok(());
        }
        let message = format!("this request needs {} MiB of memory, which is more than memory-ceiling leaves: {remedy}", bytes >> 20);
        Err(Error::Refused { code: tonic::Code::ResourceExhausted as i32, message })
    }
}
