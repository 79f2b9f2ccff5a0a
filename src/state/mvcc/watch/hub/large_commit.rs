//! Publishes a commit with many events in steps, so that watches can be created and canceled meanwhile.
//!
//! The revision counts as published from the first step on. A watch that is created or catches up afterwards therefore either starts after
//! that revision, or reads it from the history. In both cases its queue ignores the events that are collected here.

use std::sync::Arc;
use std::task::Waker;

use super::{Batch, COMMIT_QUEUES, EventQueue, WatchHub, charge_queued};
use crate::state::mvcc::watch::events::BATCH_OVERHEAD;
use crate::state::mvcc::{Committed, Event, STEP_KEYS};
use crate::util::sync::lock;

/// The events of all steps so far that match a group.
struct Collected<'a> {
    watches: Vec<(i64, Arc<EventQueue>)>,
    /// `None` once they exceed a limit, so that the watches have to read them from the history.
    events: Option<Vec<&'a Event>>,
    cost: usize,
}

impl WatchHub {
    /// As [`publish`](Self::publish), on a thread that may block. Calls `pause` between its steps, without holding a lock.
    pub fn publish_in_steps(&self, committed: &Committed, pause: &dyn Fn()) {
        let mut registry = lock(&self.registry);
        if committed.events.len() <= STEP_KEYS || registry.watches == 0 {
            drop(registry);
            return self.publish(committed);
        }
        registry.published = committed.revision;
        let queues: Vec<_> = registry.sessions.values().cloned().collect();
        queues.iter().for_each(|queue| lock(&queue.state).awaits_commit = true);
        drop(registry);

        for Collected { watches, events, cost } in self.collect(committed, pause) {
            let batch = events.map(|events| Batch::new(committed.revision, events.into_iter().cloned().collect()));
            if let (Some(memory), Some(batch)) = (self.memory.get(), &batch) {
                charge_queued(memory, batch, cost, watches.len());
            }
            let woken = watches.iter().filter_map(|(id, queue)| match &batch {
                Some(batch) => queue.push(*id, batch, cost),
                None => queue.mark_behind(*id, committed.revision),
            });
            woken.for_each(Waker::wake);
        }

        for queue in queues {
            lock(&queue.state).awaits_commit = false;
            // A stream without any of these events may be waiting to report its progress.
            queue.waker.wake();
        }
        self.enforce_memory_limit();
    }

    /// Collects the events of a commit by the groups that they match, within the limits for any other commit.
    fn collect<'a>(&self, committed: &'a Committed, pause: &dyn Fn()) -> Vec<Collected<'a>> {
        let limits = self.limits;
        let mut groups: Vec<Collected<'a>> = Vec::new();
        let mut total = 0;
        for step in committed.events.chunks(STEP_KEYS) {
            let registry = lock(&self.registry);
            for share in registry.match_events(step, limits) {
                let known = share.group.large_share.get().filter(|(revision, _)| *revision == committed.revision);
                let place = known.map_or(groups.len(), |(_, place)| place);
                if known.is_none() {
                    share.group.large_share.set(Some((committed.revision, place)));
                    let watches = share.group.members.iter().map(|(&(_, id), queue)| (id, queue.clone())).collect();
                    groups.push(Collected { watches, events: Some(Vec::new()), cost: BATCH_OVERHEAD });
                }

                let group = &mut groups[place];
                let Some(events) = &mut group.events else { continue };
                group.cost += share.cost - BATCH_OVERHEAD;
                total += share.cost - BATCH_OVERHEAD;
                if share.overflows || group.cost > limits.queue_bytes || total > limits.queue_bytes.saturating_mul(COMMIT_QUEUES) {
                    group.events = None;
                } else {
                    events.extend(share.events.iter().map(|&number| &step[number as usize]));
                }
            }
            drop(registry);
            pause();
        }
        groups
    }
}
