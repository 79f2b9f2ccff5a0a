//! Counts the index of keys and the leases against `memory-limit`. They cannot be refused, so they leave less for the clients instead.

use std::sync::Arc;
use std::time::Duration;

use super::context::MemberContext;
use crate::budget::memory::Part;
use crate::telemetry::status::LowMemory;
use crate::util::sync::lock;

/// How often the state is counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The memory of a lease, including its entry in the cache of the backend.
const LEASE_BYTES: usize = 700;

/// Counts the state until the member stops.
pub(super) async fn count_state(ctx: Arc<MemberContext>) {
    loop {
        let leases = lock(&ctx.machine.lessor).len();
        ctx.options.budget.memory.set_state(ctx.store().index_bytes() + leases * LEASE_BYTES);
        ctx.next_tick(COUNT_INTERVAL).await;
    }
}

/// The sizes to report, if the state leaves the clients no more than their least share.
pub(super) fn low_memory(ctx: &MemberContext) -> Option<LowMemory> {
    let budget = &ctx.options.budget;
    budget.memory.is_low().then(|| LowMemory { state_bytes: budget.memory.used(Part::State) as u64, limit: budget.memory_limit as u64 })
}
