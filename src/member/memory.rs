//! Counts the memory of the state (the key index and the leases) against `memory-limit`, and bounds it by `memory-ceiling`.
//!
//! The state's memory is subtracted from the pool for clients' connections and requests. If `memory-ceiling` is set, the state also has a
//! *bound*, at which the store counts as full and refuses puts. The bound must cover the state plus a *reserve* for the larger of two jobs
//! that a member cannot refuse:
//!
//! | job | needs |
//! |---|---|
//! | deleting all keys in one revision, as when their lease expires | their tombstones, until they are written |
//! | installing a snapshot, if there are other members | a second state |
//!
//! A compaction does not free the keys that were deleted exactly at its revision. Suppose that a client deletes many keys from a full
//! store, and compacts at that revision. Freeing those keys needs a compaction at a later revision, but a full store accepts no write that
//! would create one. To avoid this deadlock, those keys count as *reclaimable*, and are not held against the first write after the
//! compaction. That write creates a later revision. If the state is then at its bound, the member compacts at that revision, which frees
//! the keys.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::context::MemberContext;
use crate::budget::memory::{Ceiling, Part};
use crate::telemetry::status::LowMemory;
use crate::util::sync::lock;

/// How often the state's memory is measured.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// With a ceiling, writes also trigger a measurement after this many bytes of records, because small keys can add tens of megabytes in one
/// interval.
const RECOUNT_BYTES: u64 = 256 << 10;

/// The memory of a lease, including its entry in the cache of the backend.
const LEASE_BYTES: usize = 700;

/// The overhead of a key in its lease's list of keys. Detaching many keys at once temporarily needs the same amount again.
const ATTACHED_KEY_BYTES: usize = 80;

/// Tells writers whether the state has reached its bound.
#[derive(Default)]
pub(super) struct StateBound {
    /// The value of [`written_bytes`] when a writer last measured the state.
    counted_at: AtomicU64,
}

impl StateBound {
    pub fn is_reached(&self, ctx: &MemberContext) -> bool {
        let Some(ceiling) = &ctx.options.budget.memory.ceiling else { return false };
        let written = written_bytes(ctx);
        // While the store is full, measure at every write, to notice at once when memory has been freed.
        if ceiling.is_full() || self.counted_at.load(Relaxed).abs_diff(written) >= RECOUNT_BYTES {
            self.counted_at.store(written, Relaxed);
            count(ctx);
        }

        // `is_full` and `fill` both compare the state and its reserve with the bound, but `fill` leaves out the reclaimable keys. Freeing
        // those keys needs a revision after the compacted one. Until there is one, use `fill`, so that one write can pass and create it.
        let (newest, compacted) = ctx.store().revisions();
        if newest == compacted { ceiling.fill() >= 1.0 } else { ceiling.is_full() }
    }
}

/// The bytes of all records and leases that were added since the start.
pub(super) fn written_bytes(ctx: &MemberContext) -> u64 {
    ctx.store().history().appended_bytes() + ctx.counters().leases_granted.get() * LEASE_BYTES as u64
}

/// Measures the state's memory now, and publishes the result. Returns the [fraction of the bound](Ceiling::fill) that the state and its
/// reserve take, without the reclaimable part; 0 without a ceiling.
pub(super) fn count(ctx: &MemberContext) -> f64 {
    let (leases, (attached_keys, attached_key_bytes)) = {
        let lessor = lock(&ctx.machine.lessor);
        (lessor.len(), lessor.attached())
    };
    let store = ctx.store();
    let attached_bytes = attached_keys * ATTACHED_KEY_BYTES + attached_key_bytes;
    let index_bytes = store.index_bytes();
    let state_bytes = index_bytes + leases * LEASE_BYTES + attached_bytes;

    let memory = &ctx.options.budget.memory;
    memory.set_state(state_bytes);
    let Some(ceiling) = &memory.ceiling else { return 0.0 };

    // `needed` is the state plus its reserve: the larger of the memory for deleting all keys and, with peers, for a second state.
    let has_peers = ctx.machine.applied().membership.membership().nodes().count() > 1;
    let for_deletion = deletion_bytes(ctx, store.keys()) + attached_bytes;
    let needed = |state_bytes: usize| state_bytes + for_deletion.max(if has_peers { state_bytes } else { 0 });
    // The second argument of `set_needed` is the amount by which the need would fall if the reclaimable keys were dropped.
    let reclaimable = (index_bytes as f64 * store.compacted_deletion_share()) as usize;
    ceiling.set_needed(needed(state_bytes), needed(state_bytes) - needed(state_bytes - reclaimable));
    ceiling.fill()
}

/// The memory for deleting this many keys at once. The budget already has a fixed share of twice `unwritten_bytes` for changes that are not
/// written yet, and the tombstones can use that share. Only the excess is returned.
pub(super) fn deletion_bytes(ctx: &MemberContext, keys: usize) -> usize {
    ctx.store().deletion_memory(keys).saturating_sub(2 * ctx.options.budget.unwritten_bytes)
}

/// Measures the state periodically until the member stops, and logs when memory gets low.
pub(super) async fn count_state(ctx: Arc<MemberContext>) {
    let mut was_low = false;
    loop {
        count(&ctx);
        let low = low_memory(&ctx);
        if !was_low && let Some(LowMemory { state_bytes, limit, .. }) = low {
            tracing::warn!(
                state_bytes,
                limit,
                "keys, revisions and leases leave little memory: compact the history, or raise memory-limit"
            );
        }
        was_low = low.is_some();
        ctx.next_tick(COUNT_INTERVAL).await;
    }
}

/// The sizes to report, if [memory is low](crate::budget::memory::ClientMemory::is_low).
pub(super) fn low_memory(ctx: &MemberContext) -> Option<LowMemory> {
    let budget = &ctx.options.budget;
    let memory = &budget.memory;
    // The ceiling in bytes, and the percentage of its bound that is used.
    let of_ceiling = |ceiling: &Ceiling| (ceiling.bytes() as u64, (ceiling.fill() * 100.0) as u64);
    memory.is_low().then(|| LowMemory {
        state_bytes: memory.used(Part::State) as u64,
        limit: budget.memory_limit as u64,
        ceiling: memory.ceiling.as_ref().map(of_ceiling),
    })
}
