//! Reports the load of watches to `quorate top`, which measures the load over a period of time, called a
//! [sample](crate::telemetry::sampler).
//!
//! Three kinds of load are reported as they happen: creating a watch, sending events, and reading the history. The open watches are counted
//! at the end of a sample. Events are attributed to the first key of their watch's range.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use super::events::{BATCH_OVERHEAD, Batch};
use super::hub::WatchHub;
use super::queue::EventQueue;
use crate::proto::diagnostics::Load;
use crate::state::mvcc::STEP_KEYS;
use crate::telemetry::sampler::{LoadTables, Sampler};
use crate::util::sync::lock;

const METHOD: &str = "Watch";

/// Adds a load of the queue's client to the running samples, if there are any.
pub(super) fn record(sampler: Option<&Sampler>, queue: &EventQueue, key: &[u8], load: impl FnOnce() -> Load) {
    if let Some(sampler) = sampler.filter(|sampler| sampler.is_on()) {
        let client = lock(&queue.state).client.clone();
        sampler.record(&client, METHOD, key, &load());
    }
}

/// The current time, if a sample is running.
pub(super) fn start_timer(sampler: Option<&Sampler>) -> Option<Instant> {
    sampler.is_some_and(Sampler::is_on).then(Instant::now)
}

/// The load of sending events. It includes their previous pairs only if those have already been read.
pub(super) fn load_of(batches: &[Arc<Batch>], prev_kv: bool) -> Load {
    let mut load = Load::default();
    for batch in batches {
        load.events += (batch.events.len() + batch.omitted) as u64;
        load.sent_bytes += batch.prepared_bytes().filter(|_| prev_kv).unwrap_or(batch.cost - BATCH_OVERHEAD) as u64;
    }
    load
}

impl WatchHub {
    /// Adds every open watch to the tables. This takes long with many watches, but holds no lock for long.
    pub fn count_watches(&self, tables: &mut LoadTables) {
        let queues: Vec<_> = lock(&self.registry).sessions.values().cloned().collect();
        for queue in queues {
            let client = lock(&queue.state).client.clone();
            let mut from = Bound::Unbounded;
            loop {
                let state = lock(&queue.state);
                let watches = state.watches.range((from, Bound::Unbounded)).take(STEP_KEYS);
                let step: Vec<_> = watches.map(|(id, watch)| (*id, watch.key.clone())).collect();
                drop(state);

                let Some((last, _)) = step.last() else { break };
                from = Bound::Excluded(*last);
                for (_, key) in step {
                    tables.record(&client, METHOD, &key, &Load { watches: 1, ..Load::default() });
                }
            }
        }
    }
}
