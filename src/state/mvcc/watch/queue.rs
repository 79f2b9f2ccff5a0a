//! The [`EventQueue`] between the hub, which publishes commits, and one session, which serves the watches of a client stream. The hub
//! pushes events, and the session pops them. The queue holds one [`WatchQueue`] per watch of the session. A [`Batch`] is a watch's events
//! of one revision.
//!
//! If the queue has no room for a watch's events, the watch falls *behind*: its queued events are dropped, and it gets no further ones. The
//! session reads them from the history instead, until the watch has caught up and is *synced* again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;

use super::WatchLimits;
use super::events::Batch;
use crate::telemetry::sampler::ClientId;
use crate::util::sync::lock;

/// The events queued for one session. The hub pushes, the session pops.
pub(super) struct EventQueue {
    pub session: u64,
    pub limits: WatchLimits,
    pub state: Mutex<SessionQueueState>,
    pub waker: AtomicWaker,
}

#[derive(Default)]
pub(super) struct SessionQueueState {
    pub watches: BTreeMap<i64, WatchQueue>,
    pub ready: ReadyWatches,
    /// Whether the last published revision is a large commit whose events may not all be queued yet. While this is set, the session does
    /// not report progress up to that revision.
    pub awaits_commit: bool,
    /// Watches that are behind, each with the revision that it reads next from the history.
    pub behind: BTreeMap<i64, i64>,
    pub queued: QueuedSize,
    /// The session's client, for `quorate top`.
    pub client: ClientId,
}

/// The watches that have queued events, in FIFO order. Each watch has a *ticket*, its number in that order, which allows removing the watch
/// without a scan. This matters because all watches of a stalled stream may be removed at once, under the hub's lock.
#[derive(Default)]
pub(super) struct ReadyWatches {
    by_ticket: BTreeMap<u64, i64>,
    last_ticket: u64,
}

impl ReadyWatches {
    pub fn is_empty(&self) -> bool {
        self.by_ticket.is_empty()
    }

    /// Appends a watch. Returns its ticket.
    fn push(&mut self, id: i64) -> u64 {
        self.last_ticket += 1;
        self.by_ticket.insert(self.last_ticket, id);
        self.last_ticket
    }
}

/// The total size of the queued events.
#[derive(Default)]
pub(super) struct QueuedSize {
    pub bytes: usize,
    pub events: usize,
}

impl QueuedSize {
    /// Subtracts batches that leave the queue.
    pub fn take(&mut self, batches: &[Arc<Batch>]) {
        self.bytes -= batches.iter().map(|batch| batch.cost).sum::<usize>();
        self.events -= batches.iter().map(|batch| batch.events.len()).sum::<usize>();
    }
}

impl SessionQueueState {
    /// Adds a watch in the behind state, with `start` as its next revision.
    pub fn add(&mut self, id: i64, key: Bytes, start: i64) {
        self.watches.insert(id, WatchQueue { key, next: start, ..WatchQueue::default() });
        self.behind.insert(id, start);
    }

    /// At most `count` watches that are behind, each with its next revision. If more are behind, the result begins at the id `first` and
    /// wraps around, so that the caller can serve them in rotation.
    pub fn behind_from(&self, first: i64, count: usize) -> Vec<(i64, i64)> {
        let first = if self.behind.len() > count { first } else { i64::MIN };
        self.behind.range(first..).chain(self.behind.range(..first)).take(count).map(|(id, next)| (*id, *next)).collect()
    }

    /// Removes a watch, with its queued events.
    pub fn remove(&mut self, id: i64) {
        self.behind.remove(&id);
        if let Some(watch) = self.watches.remove(&id) {
            self.queued.take(&watch.waiting);
            self.ready.by_ticket.remove(&watch.ticket);
        }
    }

    /// Marks a watch as behind and drops its queued events. The watch resumes at its first queued event, or at `revision` if its queue is
    /// empty.
    pub fn mark_behind(&mut self, id: i64, revision: i64) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        let from = watch.waiting.first().map_or(revision, |first| first.revision);
        self.queued.take(&std::mem::take(&mut watch.waiting));
        self.ready.by_ticket.remove(&watch.ticket);
        self.behind.insert(id, from);
    }

    /// Marks a watch as behind at `revision`, although that revision's events have already been popped. The watch reads them again from the
    /// history.
    pub fn rewind(&mut self, id: i64, revision: i64) {
        self.mark_behind(id, revision);
        self.behind.entry(id).and_modify(|next| *next = revision.min(*next));
    }

    /// Marks the watches that have queued events as behind, and drops those events.
    pub fn drop_queued(&mut self) {
        while let Some((_, id)) = self.ready.by_ticket.pop_first() {
            if let Some(first) = self.watches.get(&id).and_then(|watch| watch.waiting.first()) {
                self.mark_behind(id, first.revision);
            }
        }
    }

    /// Marks all watches as behind. Each watch resumes at the first revision that it has not received: that of its first queued event, or
    /// else the one after `published`, the hub's last published revision. A watch that is already behind keeps its position.
    pub fn mark_all_behind(&mut self, published: i64) {
        self.ready.by_ticket.clear();
        self.queued = QueuedSize::default();
        for (&id, watch) in &mut self.watches {
            let waiting = std::mem::take(&mut watch.waiting);
            let from = waiting.first().map_or(published + 1, |first| first.revision);
            // `watch.next` may be above `from` if the watch starts at a future revision, or has just been synced.
            self.behind.entry(id).or_insert(from.max(watch.next));
        }
    }
}

/// The events queued for one watch of the session.
#[derive(Default)]
pub(super) struct WatchQueue {
    /// The first watched key, for `quorate top`.
    pub key: Bytes,
    /// Events below this revision are not queued. It is the start revision, or the watch's next revision when it last became synced. Unlike
    /// the revision in `behind`, it does not advance as events are delivered.
    pub next: i64,
    pub waiting: Vec<Arc<Batch>>,
    /// The watch's last ticket in [`ReadyWatches`], or 0. Tickets are never reused.
    ticket: u64,
}

impl EventQueue {
    /// Queues events for a watch or, if they do not fit, marks the watch as behind. Does nothing if the watch is behind already, or does
    /// not want their revision. Returns the session's waker if the session has to be woken, which the caller does after releasing all
    /// locks.
    #[must_use]
    pub fn push(&self, id: i64, batch: &Arc<Batch>) -> Option<Waker> {
        let mut state = lock(&self.state);
        let state = &mut *state;
        let watch = state.watches.get_mut(&id)?;
        if batch.revision < watch.next || state.behind.contains_key(&id) {
            return None;
        }
        if state.queued.bytes + batch.cost > self.limits.queue_bytes {
            state.mark_behind(id, batch.revision);
        } else {
            if watch.waiting.is_empty() {
                watch.ticket = state.ready.push(id);
            }
            watch.waiting.push(batch.clone());
            state.queued.bytes += batch.cost;
            state.queued.events += batch.events.len();
        }
        self.waker.take()
    }

    /// Marks a watch as behind. Does nothing if the watch is behind already, or does not want `revision`. Returns the session's waker, as
    /// [`push`](Self::push) does.
    #[must_use]
    pub fn mark_behind(&self, id: i64, revision: i64) -> Option<Waker> {
        let mut state = lock(&self.state);
        if state.watches.get(&id).is_none_or(|watch| revision < watch.next) || state.behind.contains_key(&id) {
            return None;
        }
        state.mark_behind(id, revision);
        self.waker.take()
    }

    /// Takes the next watch with queued events, and its batches for one response: up to `response_revisions` of them, ending with the one
    /// that reaches `response_bytes`. The size of a batch is its `cost`, which does not include the previous values (`prev_kv`) that the
    /// response may add.
    pub fn pop(&self) -> Option<(i64, Vec<Arc<Batch>>)> {
        let mut state = lock(&self.state);
        let state = &mut *state;
        while let Some((_, id)) = state.ready.by_ticket.pop_first() {
            let Some(watch) = state.watches.get_mut(&id) else { continue };
            // The limit is checked before each batch, so the first one is taken however large it is.
            let mut bytes = 0;
            let fits = watch.waiting.iter().take(self.limits.response_revisions).take_while(|batch| {
                let before = bytes;
                bytes += batch.cost;
                before < self.limits.response_bytes
            });
            let fits = fits.count();

            let rest = watch.waiting.split_off(fits);
            let batches = std::mem::replace(&mut watch.waiting, rest);
            state.queued.take(&batches);
            if !watch.waiting.is_empty() {
                // The watch goes to the back of the line, so that a busy one cannot starve the others.
                watch.ticket = state.ready.push(id);
            }
            if !batches.is_empty() {
                return Some((id, batches));
            }
        }
        None
    }
}
