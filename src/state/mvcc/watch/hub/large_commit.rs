//! Publishes a commit with many events, or for many watches, in steps, so that watches can be created and canceled meanwhile.
//!
//! First the events are collected for each *group*, which is the watches with the same range and filters. Then they are added, for each
//! watch, to the queue of its stream. If a group's events exceed a limit, its watches fall *behind*, and read the revision from the history
//! instead.
//!
//! The revision counts as published from the first step on. A watch that is created or catches up afterwards therefore either starts after
//! that revision, or reads it from the history. In both cases its queue ignores the events that are collected here for that watch.

use std::sync::Arc;
use std::task::Waker;

use prost::Message;

use super::{Batch, COMMIT_QUEUES, EventQueue, FanOut, GroupsByFilter, WatchHub, charge_queued};
use crate::budget::memory::Buffer;
use crate::state::mvcc::watch::events::{BATCH_OVERHEAD, EVENT_BYTES};
use crate::state::mvcc::{Committed, Event, STEP_KEYS, Store};
use crate::util::sync::lock;

/// Work is measured in *visits*. Adding one event to the groups of one watched key or range costs one visit. Looking up an event's key
/// costs `VISITS_PER_KEY` visits. The first match of a group costs the same, plus one visit for each of the group's watches. A step ends
/// after `STEP_VISITS`.
const VISITS_PER_KEY: usize = 32;
const STEP_VISITS: usize = STEP_KEYS * VISITS_PER_KEY;

/// The maximum number of events in a queued batch, because the sending thread has to encode and free it. With more events the watches fall
/// behind, and a catch-up step does that work on another thread.
const BATCH_EVENTS_MAX: usize = 64 * STEP_KEYS;

/// The events of all steps so far that match a group.
struct Collected {
    /// The id and the queue of each watch that the group had at its first match.
    watches: Vec<(i64, Arc<EventQueue>)>,
    /// `None` once the events exceed a limit, so that the watches have to read them from the history.
    events: Option<Vec<Event>>,
    /// The encoded size of the events plus the overhead of a batch, in bytes. It is compared with `Collector::group_bytes`.
    cost: usize,
}

/// Collects the events of a commit by the groups that they match. The bytes are limited for each group and in total, as in
/// `WatchHub::publish`.
struct Collector {
    revision: i64,
    groups: Vec<Collected>,
    /// The maximum encoded size of one group's events, and the memory that is left for all groups together. In memory, each event takes
    /// `EVENT_BYTES` more than its encoded size.
    group_bytes: usize,
    bytes_left: usize,
    /// The work of the current step; see [`STEP_VISITS`].
    work: usize,
}

impl Collector {
    /// Adds an event to those groups of a range whose filters it passes. Returns whether the step has room for more.
    fn add(&mut self, event: &Event, groups: &GroupsByFilter) -> bool {
        let cost = event.kv.encoded_len();
        for (_, group) in groups.iter().filter(|(filters, _)| filters.passes(event.delete)) {
            // `large_share` remembers the group's index in `self.groups`, with the revision for which that index is valid. Without a valid
            // index, this is the group's first match in this commit.
            let known = group.large_share.get().filter(|(revision, _)| *revision == self.revision);
            let place = known.map_or(self.groups.len(), |(_, place)| place);
            if known.is_none() {
                group.large_share.set(Some((self.revision, place)));
                let watches = group.members.iter().map(|(&(_, id), queue)| (id, queue.clone())).collect();
                self.groups.push(Collected { watches, events: Some(Vec::new()), cost: BATCH_OVERHEAD });
                self.work += VISITS_PER_KEY + group.members.len();
            }

            let collected = &mut self.groups[place];
            let Some(events) = &mut collected.events else { continue };
            collected.cost += cost;
            if collected.cost > self.group_bytes || cost + EVENT_BYTES > self.bytes_left || events.len() == BATCH_EVENTS_MAX {
                collected.events = None;
            } else {
                self.bytes_left -= cost + EVENT_BYTES;
                events.push(event.clone());
            }
        }
        self.work += 1;
        self.work < STEP_VISITS
    }
}

impl WatchHub {
    /// As [`publish`](Self::publish), on a thread that may block. Calls `pause` between its steps, without holding a lock. If the commit's
    /// events were dropped to save memory, they are read back from the tail of the history. So call this before `History::commit`, after
    /// which the records may leave the tail.
    pub fn publish_in_steps(&self, committed: &Committed, store: &Store, pause: &dyn Fn()) {
        let events = &committed.events;
        // Publish in one step if there is no watch (`fan_out` is `None`), or if the commit is small: it has few events, and they reach few
        // watches. `add_key` returns false once the deliveries exceed a limit.
        let is_small = |mut fan_out: FanOut<'_>| events.len() <= STEP_KEYS && events.iter().all(|event| fan_out.add_key(&event.key));
        if !committed.has_dropped_events && self.fan_out().is_none_or(is_small) {
            return self.publish(committed);
        }

        // A session is one watch stream, with one queue for all its watches. `awaits_commit` keeps it from reporting progress up to this
        // revision before the events are queued.
        let mut registry = lock(&self.registry);
        registry.published = committed.revision;
        let queues: Vec<_> = registry.sessions.values().cloned().collect();
        queues.iter().for_each(|queue| lock(&queue.state).awaits_commit = true);
        drop(registry);

        self.deliver_in_steps(committed, self.collect(committed, store, pause), pause);

        for step in queues.chunks(STEP_KEYS) {
            for queue in step {
                lock(&queue.state).awaits_commit = false;
                // A stream without any of these events may be waiting to report its progress.
                queue.waker.wake();
            }
            pause();
        }
        self.enforce_memory_limit();
    }

    /// Collects the commit's events for each group that they match. The registry is unlocked during each pause.
    fn collect(&self, committed: &Committed, store: &Store, pause: &dyn Fn()) -> Vec<Collected> {
        let group_bytes = self.limits.queue_bytes;
        // The total is limited to `COMMIT_QUEUES` full queues, and to half of the memory pool for events; the other half is left for their
        // encoding. A commit with a single event needs no total limit, because all groups share that event.
        let of_pool = self.memory.get().map_or(usize::MAX, |memory| memory.limit(Buffer::Events) / 2);
        let bytes_left = if committed.events.len() == 1 { usize::MAX } else { group_bytes.saturating_mul(COMMIT_QUEUES).min(of_pool) };
        let mut collector = Collector { revision: committed.revision, groups: Vec::new(), group_bytes, bytes_left, work: 0 };

        let mut registry = lock(&self.registry);
        let is_reread = committed.has_dropped_events && registry.watches > 0;
        let reread = is_reread.then(|| store.uncommitted_events(committed.revision)).into_iter().flatten();
        for event in committed.events.iter().cloned().chain(reread) {
            let event = &event;
            collector.work += VISITS_PER_KEY;
            if let Some(groups) = registry.keys.get(&event.key) {
                // The loop below checks whether this has filled the step.
                collector.add(event, groups);
            }

            // Visit the watched ranges that contain the key. Even one event may match too many ranges for a step, so the search stops when
            // the step is full, and resumes at `position`. `position` is `None` once the search is complete.
            let mut position = None;
            loop {
                position = registry.spans.stab_while(&event.key, position.as_ref(), |groups| collector.add(event, groups));
                if collector.work >= STEP_VISITS {
                    collector.work = 0;
                    drop(registry);
                    pause();
                    registry = lock(&self.registry);
                }
                if position.is_none() {
                    break;
                }
            }
        }
        collector.groups
    }

    /// Queues each group's events for its watches, or marks the watches as behind if the events have exceeded a limit.
    fn deliver_in_steps(&self, committed: &Committed, groups: Vec<Collected>, pause: &dyn Fn()) {
        let revision = committed.revision;
        // If the commit has a single event, all groups share one batch.
        let shared = (committed.events.len() == 1).then(|| Batch::new(revision, committed.events.clone()));
        let mut delivered = 0;

        for Collected { watches, events, .. } in groups {
            let batch = events.map(|events| shared.clone().unwrap_or_else(|| Batch::new(revision, events)));
            if let (Some(memory), Some(batch)) = (self.memory.get(), &batch) {
                charge_queued(memory, batch, watches.len());
            }

            for (id, queue) in watches {
                let waker = batch.as_ref().map_or_else(|| queue.mark_behind(id, revision), |batch| queue.push(id, batch));
                waker.into_iter().for_each(Waker::wake);
                delivered += 1;
                if delivered % STEP_KEYS == 0 {
                    pause();
                }
            }
        }
    }
}
