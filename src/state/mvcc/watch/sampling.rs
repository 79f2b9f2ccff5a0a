//! Reports watches to the [samples](crate::telemetry::sampler) of `quorate top`: creations, events and reads of the history as they
//! happen, and the open watches at the end of a sample. Events count under the first key of their watch.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use prost::Message;

use super::events::Batch;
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

/// The load of sending events. It excludes their previous pairs, which have not been read yet.
pub(super) fn load_of(batches: &[Arc<Batch>]) -> Load {
    let mut load = Load::default();
    for event in batches.iter().flat_map(|batch| &batch.events) {
        load.events += 1;
        load.sent_bytes += event.kv.encoded_len() as u64;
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
