//! The [`WatchHub`] knows which ranges are watched, and delivers each commit to the watches that it matches.
//!
//! Each client stream has a *session* with one [`EventQueue`]. A watch is *synced* while it receives its events through that queue. If the
//! queue has no room, the watch falls *behind*: its queued events are dropped, and the session reads them from the history instead. A
//! [`Batch`] holds the matching events of one revision.
//!
//! ```text
//! WatchHub::publish(commit) -> each WatchGroup (one range, the same filters) -> EventQueue::push, for each of its watches
//! ```

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Waker;

use bytes::Bytes;
use prost::Message;

use super::events::{BATCH_OVERHEAD, Batch};
use super::queue::EventQueue;
use super::{EventFilter, LIMITS, WATCHES_MAX, WatchLimits};
use crate::budget::memory::{Buffer, ClientMemory};
use crate::error::{Error, Result};
use crate::state::mvcc::intervals::Intervals;
use crate::state::mvcc::{Committed, Event, KeyRange, Store};
use crate::telemetry::metrics::Counters;
use crate::util::sync::lock;

mod fan_out;
mod large_commit;

pub(crate) use fan_out::FanOut;

/// Limit on the total size of the events that one commit collects for all matching groups, as a multiple of the *queue size*,
/// `WatchLimits::queue_bytes`. Beyond this limit, groups that match further events fall behind.
pub(super) const COMMIT_QUEUES: usize = 8;

/// The memory of each queue's reference to a batch.
const QUEUED_REFERENCE_BYTES: usize = 16;

/// The watches that have the same range and filters.
#[derive(Default)]
struct WatchGroup {
    /// The queue of each watch, by session id and watch id.
    members: BTreeMap<(u64, i64), Arc<EventQueue>>,
    /// A group's *share* of a commit is its [`MatchedEvents`]. While [`Registry::match_events`] builds the list of shares, this is the
    /// group's index in that list.
    share: Cell<Option<usize>>,
    /// Like `share`, for a commit that is [published in steps](large_commit): the revision of the last such commit that has matched the
    /// group, and the group's index in that commit's list.
    large_share: Cell<Option<(i64, usize)>>,
}

/// The events of a commit that match a group.
pub(super) struct MatchedEvents<'a> {
    group: &'a WatchGroup,
    /// Indexes into the commit's events, which are cheap to collect even if the group later overflows.
    pub(super) events: Vec<u32>,
    /// The size of these events as one batch, in bytes.
    cost: usize,
    /// Whether the events were dropped, because they exceed the queue size, or the events of all groups exceed [`COMMIT_QUEUES`] times that
    /// size. The watchers then read them from the history.
    pub(super) overflows: bool,
}

type GroupsByFilter = BTreeMap<EventFilter, WatchGroup>;

/// Tracks all watches of a server, and delivers each commit to the matching watches.
pub(crate) struct WatchHub {
    pub(super) registry: Mutex<Registry>,
    /// The number of store replacements. Incremented under the lock of `registry`; a session that sees a new value fetches the new store.
    pub(super) stores: AtomicU64,
    /// Whether the registry has an error. Sessions check this at each poll, without the lock.
    has_error: AtomicBool,
    pub(super) limits: WatchLimits,
    pub(super) counters: Arc<Counters>,
    /// The memory pool that watches and queued events are charged to. Only a member's hub has one.
    pub(super) memory: OnceLock<Arc<ClientMemory>>,
}

/// Watch statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchFigures {
    pub streams: usize,
    pub watches: usize,
    /// Watches that are behind.
    pub slow: usize,
    /// Queued events.
    pub pending: usize,
}

#[derive(Default)]
pub(super) struct Registry {
    /// The watches of a single key, by that key.
    keys: BTreeMap<Bytes, GroupsByFilter>,
    /// The watches of a range of keys, by that range.
    spans: Intervals<GroupsByFilter>,
    /// The last published revision.
    published: i64,
    watches: usize,
    pub(super) sessions: BTreeMap<u64, Arc<EventQueue>>,
    pub(super) next_session: u64,
    /// The newest store, once the original store has been replaced.
    store: Option<Arc<Store>>,
    error: Option<Error>,
    /// The bytes of events that were still in memory after the last [`WatchHub::drop_queues`]. Those events had already left their queues,
    /// so dropping queues cannot free them.
    undroppable_bytes: usize,
}

impl Registry {
    /// Collects the events of a commit by the groups that they match.
    ///
    /// Ranges may overlap, so an event can be collected many times. A group's events are dropped as soon as they exceed the queue size. The
    /// total for all groups is limited too, to [`COMMIT_QUEUES`] times the queue size. Beyond that total, any group that matches another
    /// event loses its events.
    pub(super) fn match_events(&self, events: &[Event], limits: WatchLimits) -> Vec<MatchedEvents<'_>> {
        let mut shares: Vec<MatchedEvents<'_>> = Vec::new();
        let mut total = 0usize;
        let mut matching: Vec<&GroupsByFilter> = Vec::new();

        for (number, event) in (0u32..).zip(events) {
            let cost = event.kv.encoded_len();
            matching.clear();
            matching.extend(self.keys.get(&event.key));
            // `stab` visits each range that contains the key.
            self.spans.stab(&event.key, &mut |_, groups| matching.push(groups));
            let groups = matching.iter().copied().flatten().filter(|(filters, _)| filters.passes(event.delete));
            for (_, group) in groups {
                let place = group.share.get().unwrap_or(shares.len());
                if place == shares.len() {
                    group.share.set(Some(place));
                    shares.push(MatchedEvents { group, events: Vec::new(), cost: BATCH_OVERHEAD, overflows: false });
                }
                let Some(share) = shares.get_mut(place) else { continue };
                if share.overflows {
                    continue;
                }

                share.cost += cost;
                total += cost;
                if share.cost > limits.queue_bytes || total > limits.queue_bytes.saturating_mul(COMMIT_QUEUES) {
                    share.overflows = true;
                    share.events = Vec::new();
                } else {
                    share.events.push(number);
                }
            }
        }

        for share in &shares {
            share.group.share.set(None);
        }
        shares
    }
}

impl WatchHub {
    /// A hub for a store whose newest revision is `revision`. `counters` counts the events sent.
    pub fn new(revision: i64, counters: Arc<Counters>) -> Self {
        WatchHub {
            registry: Mutex::new(Registry { published: revision, ..Registry::default() }),
            stores: AtomicU64::new(0),
            has_error: AtomicBool::new(false),
            limits: LIMITS,
            counters,
            memory: OnceLock::new(),
        }
    }

    /// From now on, charges new watches and queued events to `memory`.
    pub fn count_in(&self, memory: Arc<ClientMemory>) {
        self.memory.get_or_init(|| memory);
    }

    /// A hub with bounds that a test can reach.
    #[cfg(any(test, fuzzing))]
    pub fn with_limits(revision: i64, limits: WatchLimits) -> Self {
        WatchHub { limits, ..WatchHub::new(revision, Arc::default()) }
    }

    /// Collects the watch statistics. This visits every stream, so do not call it on a hot path.
    pub fn figures(&self) -> WatchFigures {
        let (watches, queues) = {
            let registry = lock(&self.registry);
            (registry.watches, registry.sessions.values().cloned().collect::<Vec<_>>())
        };
        let mut figures = WatchFigures { streams: queues.len(), watches, ..WatchFigures::default() };
        for queue in queues {
            let state = lock(&queue.state);
            figures.slow += state.behind.len();
            figures.pending += state.queued.events;
        }
        figures
    }

    /// Delivers a commit to its watchers. Every commit is published, in the order of revisions.
    pub fn publish(&self, committed: &Committed) {
        // Wake the sessions only after releasing the locks, because sessions on other threads start running at once.
        self.queue(committed).into_iter().for_each(Waker::wake);
        self.enforce_memory_limit();
    }

    fn enforce_memory_limit(&self) {
        if let Some(memory) = self.memory.get().filter(|memory| memory.is_full(Buffer::Events)) {
            self.drop_queues(memory).into_iter().for_each(Waker::wake);
            // Wake the task that closes stalled connections in a shortage.
            memory.shortage.notify_waiters();
        }
    }

    /// Drops queued events, aiming to bring their memory down to half of its limit. Their watches fall behind. Returns the wakers of the
    /// affected sessions.
    fn drop_queues(&self, memory: &ClientMemory) -> Vec<Waker> {
        let mut woken = Vec::new();
        let mut registry = lock(&self.registry);
        let half = memory.limit(Buffer::Events) / 2;
        // Return early if dropping could free less than half of the limit. Without this check, each commit would visit all sessions, and
        // free next to nothing.
        if memory.used(Buffer::Events) < registry.undroppable_bytes + half {
            return woken;
        }

        // The first pass drops only the long queues, of more than a 16th of the limit. If that frees too little, the second drops all.
        for least_bytes in [half / 8, 0] {
            for queue in registry.sessions.values() {
                let mut state = lock(&queue.state);
                if state.queued.bytes > least_bytes {
                    state.drop_queued();
                    woken.extend(queue.waker.take());
                }
            }
            if memory.used(Buffer::Events) <= half {
                break;
            }
        }
        registry.undroppable_bytes = memory.used(Buffer::Events);
        woken
    }

    /// Queues a commit for its watchers. Returns their wakers.
    fn queue(&self, committed: &Committed) -> Vec<Waker> {
        let mut woken = Vec::new();
        let mut registry = lock(&self.registry);
        debug_assert!(registry.published < committed.revision, "published {} after {}", committed.revision, registry.published);
        registry.published = committed.revision;
        if registry.watches == 0 {
            return woken;
        }
        // Lower `undroppable_bytes` as the events that it counts are sent and freed.
        if let Some(memory) = self.memory.get() {
            registry.undroppable_bytes = registry.undroppable_bytes.min(memory.used(Buffer::Events));
        }

        if let [event] = committed.events.as_slice() {
            // This is by far the most frequent case. The commit has one event, so all groups share one batch.
            let batch = Batch::new(committed.revision, vec![event.clone()]);
            let mut deliver = |groups: &GroupsByFilter| {
                for (filters, group) in groups {
                    if filters.passes(event.delete) {
                        group.deliver(&batch, self.memory.get(), &mut woken);
                    }
                }
            };
            if let Some(groups) = registry.keys.get(&event.key) {
                deliver(groups);
            }
            registry.spans.stab(&event.key, &mut |_, groups| deliver(groups));
            return woken;
        }

        // The commit has several events. Collect each group's events first, so that each watch gets them in one batch.
        for share in registry.match_events(&committed.events, self.limits) {
            if share.overflows {
                share.group.mark_behind(committed.revision, &mut woken);
            } else {
                let events = share.events.iter().map(|&number| committed.events[number as usize].clone()).collect();
                share.group.deliver(&Batch::new(committed.revision, events), self.memory.get(), &mut woken);
            }
        }
        woken
    }

    /// Switches to another store, whose history continues the history of the current store. All watches fall behind, and so read the
    /// revisions in between from the new store's history. The caller must not publish during this call.
    pub fn replace(&self, store: &Arc<Store>) {
        let mut registry = lock(&self.registry);
        let published = std::mem::replace(&mut registry.published, store.revision());
        registry.store = Some(store.clone());
        self.stores.fetch_add(1, Ordering::Release);
        for queue in registry.sessions.values() {
            lock(&queue.state).mark_all_behind(published);
            queue.waker.wake();
        }
    }

    /// Makes all watches fall behind, back to revision 0. The caller has compacted the history, so they are canceled.
    #[cfg(feature = "testing")]
    pub fn rewind_all(&self) {
        let registry = lock(&self.registry);
        for queue in registry.sessions.values() {
            let mut state = lock(&queue.state);
            state.mark_all_behind(registry.published);
            state.behind.values_mut().for_each(|next| *next = 0);
            drop(state);
            queue.waker.wake();
        }
    }

    /// Wakes all sessions, including those with nothing queued.
    pub fn wake_all(&self) {
        lock(&self.registry).sessions.values().for_each(|queue| queue.waker.wake());
    }

    /// Makes all sessions, including new ones, fail with an error, until this is called with `None`.
    pub fn set_error(&self, error: Option<Error>) {
        let has_error = error.is_some();
        lock(&self.registry).error = error;
        self.has_error.store(has_error, Ordering::Release);
        self.wake_all();
    }

    pub(super) fn check_error(&self) -> Result<()> {
        if self.has_error.load(Ordering::Acquire) { lock(&self.registry).error.clone().map_or(Ok(()), Err) } else { Ok(()) }
    }

    /// The number of times that the store was [replaced](Self::replace), and the newest store unless that number is 0.
    pub(super) fn store(&self) -> (u64, Option<Arc<Store>>) {
        let registry = lock(&self.registry);
        (self.stores.load(Ordering::Acquire), registry.store.clone())
    }

    /// Registers a watch. Returns false if the server already has [`WATCHES_MAX`].
    pub(super) fn add(&self, range: &KeyRange, filters: EventFilter, queue: &Arc<EventQueue>, id: i64) -> bool {
        let mut registry = lock(&self.registry);
        if registry.watches >= WATCHES_MAX {
            return false;
        }
        registry.watches += 1;
        let groups = match range {
            KeyRange::Key(key) => registry.keys.entry(key.clone()).or_default(),
            KeyRange::Span(start, end) => registry.spans.entry(start.clone(), Some(end.clone())),
            KeyRange::From(start) => registry.spans.entry(start.clone(), None),
        };
        groups.entry(filters).or_default().members.insert((queue.session, id), queue.clone());
        true
    }

    pub(super) fn remove(&self, range: &KeyRange, filters: EventFilter, queue: &EventQueue, id: i64) {
        let mut registry = lock(&self.registry);
        let leave = |groups: &mut GroupsByFilter| {
            let was_removed = groups.get_mut(&filters).and_then(|group| group.members.remove(&(queue.session, id))).is_some();
            groups.retain(|_, group| !group.members.is_empty());
            (was_removed, groups.is_empty())
        };

        let was_removed = match range {
            KeyRange::Key(key) => {
                let (was_removed, empty) = registry.keys.get_mut(key).map_or((false, false), leave);
                if empty {
                    registry.keys.remove(key);
                }
                was_removed
            }
            KeyRange::Span(..) | KeyRange::From(_) => {
                let end = if let KeyRange::Span(_, end) = range { Some(end) } else { None };
                let (was_removed, empty) = registry.spans.get_mut(range.start(), end).map_or((false, false), leave);
                if empty {
                    registry.spans.remove(range.start(), end);
                }
                was_removed
            }
        };
        registry.watches -= usize::from(was_removed);
    }

    /// Marks the `watches` that have caught up as synced, and returns whether all have. Each item is a watch id and the revision that the
    /// watch reads next. The watch has caught up if that revision has not been published yet.
    pub(super) fn mark_synced(&self, queue: &EventQueue, watches: impl IntoIterator<Item = (i64, i64)>) -> bool {
        let registry = lock(&self.registry);
        let mut state = lock(&queue.state);
        let mut all = true;
        for (id, next) in watches {
            if registry.published >= next {
                all = false;
                continue;
            }
            state.behind.remove(&id);
            if let Some(watch) = state.watches.get_mut(&id) {
                watch.next = next;
            }
        }
        all
    }

    /// The revision up to which a session has received everything; `None` while events are queued, a watch is behind, or a commit is being
    /// published in steps.
    pub(super) fn synced_revision(&self, queue: &EventQueue) -> Option<i64> {
        let registry = lock(&self.registry);
        let state = lock(&queue.state);
        (state.ready.is_empty() && state.behind.is_empty() && !state.awaits_commit).then_some(registry.published)
    }
}

/// Charges a batch that is about to be queued for this many further watches.
fn charge_queued(memory: &Arc<ClientMemory>, batch: &Batch, watches: usize) {
    let charge = batch.charge.get_or_init(|| memory.charge(Buffer::Events, batch.memory_bytes()));
    charge.grow(watches * QUEUED_REFERENCE_BYTES);
}

impl WatchGroup {
    fn deliver(&self, batch: &Arc<Batch>, memory: Option<&Arc<ClientMemory>>, woken: &mut Vec<Waker>) {
        if let Some(memory) = memory {
            charge_queued(memory, batch, self.members.len());
        }
        woken.extend(self.members.iter().filter_map(|(&(_, id), queue)| queue.push(id, batch)));
    }

    /// Marks the watches of the group as behind, so that they read this revision from the history.
    fn mark_behind(&self, revision: i64, woken: &mut Vec<Waker>) {
        woken.extend(self.members.iter().filter_map(|(&(_, id), queue)| queue.mark_behind(id, revision)));
    }
}
