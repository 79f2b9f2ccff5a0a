//! The watches of one client, multiplexed on one stream of a remote member.
//!
//! The [driver](crate::client::remote::watch) sends the engine's requests, runs its history checks, and passes on the responses. When the
//! stream breaks, the driver [starts another](Engine::restart), and all watches continue there.
//!
//! Each watch has a *cursor* (its position and the history that it has seen) and an *inbox* of messages that its caller has not read.
//!
//! Two steps detect a store that was restored while a watch was disconnected:
//! 1. A *history check* reads the last writes that the watch has seen.
//! 2. The watch asks the server to *replay* some revisions before the watch's position. A replayed event that the watch has not seen ends
//!    the watch.
//!
//! The states of a watch:
//!
//! ```text
//! add, restart ──> Waiting ── history check ──> Creating ──> Open ── an error, or Compacted ──> Ended
//!                     └────── inbox read ────── Paused <── inbox full
//! ```
//!
//! Besides the progress that callers ask for, the driver requests a *refresh* every few seconds. A refresh is a progress response that
//! advances all watches, so that idle ones do not fall behind compaction.
//!
//! # Invariants
//! - Each event is delivered once, and none is skipped. Fragments are joined first, so a failure between two of them loses nothing.
//! - A watch that has seen some history is created on a new stream only after the store has passed its [check](super::history).
//! - The stream is always read. A watch whose caller does not read is cancelled at the server, and later created again at its position, so
//!   it delays no other watch. A proxy's watch is paused in the same way when there is no [memory] for its events.
//! - No watch prevents progress responses for long. Servers send none while a watch of the stream starts in the future, or has been
//!   compacted and not cancelled. So the engine replaces a future watch by a watch of current changes, and cancels a compacted one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::cursor::Cursor;
use super::history::{HistoryCheck, Origin};
use crate::budget::memory::ClientMemory;
use crate::client::epoch::{Baseline, Epoch};
use crate::client::events::WatchMessage;
use crate::client::first_key;
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCancelRequest, WatchCreateRequest, WatchProgressRequest};

mod inbox;
mod memory;
mod progress;
mod responses;
#[cfg(test)]
mod tests;

pub(in crate::client) use inbox::Inbox;
use inbox::{Fragments, Unread};
use memory::EventMemory;
use progress::ProgressRequests;

/// Maximum create requests in flight. Further watches wait. The limit is high, because watches that arrive together share the server's
/// scan of the history.
const CREATIONS_MAX: usize = 65_536;

/// The first watch ID that is requested. It is so high that a server which ignores requested IDs never picks it by chance.
const FIRST_STREAM_ID: i64 = 1 << 40;

pub(in crate::client) type WatchId = u64;

/// The driver's next step after a response.
#[derive(Debug)]
pub(in crate::client) enum Reaction {
    Continue,
    /// A watch has ended, because the store's history differs from the one that it has seen. The store has this revision.
    Diverged(i64),
    /// The server has failed to create a watch because of a transient error. The driver restarts.
    Retry(Error),
    /// The server has rejected the stream's user for one watch. The driver [ends](Engine::end) the watch, or restarts with a new token.
    Unauthorized {
        watch: WatchId,
        error: Error,
        /// How often in a row the server has rejected this watch.
        rejections: u32,
    },
}

#[derive(Default)]
pub(in crate::client) struct Engine {
    watches: BTreeMap<WatchId, Watch>,
    last_id: WatchId,
    /// The number of watches that have not ended.
    active: usize,
    /// The size of the unread events of all watches.
    unread: Unread,
    stream: StreamState,
    is_stopped: bool,
}

struct Watch {
    cursor: Cursor,
    state: State,
    inbox: Inbox,
    memory: EventMemory,
    waker: Option<Waker>,
    /// Whether the caller gets a progress notification at each refresh.
    is_notified: bool,
    /// Set while the caller waits for progress: the serial number of the first progress request that is sent after the caller's own
    /// request. The answer to an earlier one may be too old.
    wants_progress: Option<u64>,
    /// How often in a row the server has refused this watch because of the user or the token.
    rejections: u32,
}

enum State {
    /// The watch is being checked, or is due to be created.
    Waiting,
    Creating,
    Open(Box<OpenWatch>),
    Paused,
    Ended,
}

/// A watch that the server has confirmed. [`responses`] has an example of its revisions.
struct OpenWatch {
    stream_id: i64,
    /// The server's revision at the creation.
    created_at: i64,
    /// The first revision that the server sends.
    first_sent: i64,
    /// The watch's position at the creation. Earlier events are only replayed for the detection of a restore, and are not delivered.
    first_delivered: i64,
    /// The number of progress responses on this stream, counted from its start, that may answer requests from before the watch's creation.
    /// Those responses may not cover the watch; all later ones do.
    progress_horizon: u64,
    /// The events of a revision that continues in the next response.
    fragments: Fragments,
}

/// Identifies one creation of a watch at a server. The value changes whenever the watch is resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) struct Opening {
    stream: u64,
    id: i64,
}

/// The start revision of a watch's next create request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartAt {
    /// The watch's position, or earlier for a replay.
    Cursor,
    /// The server's current revision, because the watch's position is in the future.
    Now,
}

/// A progress notification for one watch.
struct Progress {
    revision: i64,
    /// Whether the server has also sent all replayed events.
    is_synced: bool,
    /// Whether the caller gets the notification. Otherwise it only moves the cursor.
    is_delivered: bool,
}

/// A create request in flight.
struct Creation {
    watch: WatchId,
    requested_id: i64,
    /// The first revision that the watch needs, including its replay; 0 for a new watch of current changes.
    start: i64,
    /// Whether the request asks for current changes instead, because `start` was in the future.
    is_from_now: bool,
    progress_horizon: u64,
}

/// The state that is lost with a stream. Its queues hold at most one entry per watch.
#[derive(Default)]
struct StreamState {
    /// Incremented for each new stream.
    number: u64,
    /// The client's epoch, cluster ID and highest revision from before the stream was opened. They tell which epoch a response belongs to.
    /// An *epoch* ends when the client notices that the store was restored or replaced.
    baseline: Baseline,
    /// The watches that wait for a history check, grouped by the history that they have seen: the stream or local store that they last
    /// followed (`Origin`), their epoch and their cluster ID. Each group shares one check. The last part of the key is 0, or the ID of a
    /// watch that needs a check of its own.
    unchecked: BTreeMap<(Origin, Option<Epoch>, u64, WatchId), Vec<WatchId>>,
    /// The watches whose create requests are yet to be sent.
    unsent: VecDeque<(WatchId, StartAt)>,
    /// The create requests in flight, oldest first.
    creations: VecDeque<Creation>,
    /// The number of watch IDs that were requested.
    requested_ids: i64,
    /// Whether several creations may be in flight. Set once the server has used a requested ID, because only such servers are known to
    /// confirm creations in order; etcd's proxy does neither.
    is_pipelined: bool,
    /// The open watches, by their ID on this stream.
    open: BTreeMap<i64, WatchId>,
    /// The IDs on this stream of the watches whose cancel requests are yet to be sent.
    cancellations: VecDeque<i64>,
    /// The open watches whose start revision was in the future when they were created.
    future: BTreeSet<WatchId>,
    /// The open watches whose callers wait for progress.
    wanting: BTreeSet<WatchId>,
    progress: ProgressRequests,
    /// The store's revision at the last [refresh](Engine::refresh).
    refreshed_at: i64,
    /// Whether a refresh still needs its progress request.
    is_refresh_unsent: bool,
    /// Whether the next progress response advances all watches, and not only those that have asked for it.
    is_refreshing: bool,
    /// The highest revision in a response.
    revision: i64,
    /// The last compaction that a response has reported.
    compacted: i64,
}

/// The calls of a watch's owner.
impl Engine {
    /// Charges the unread events to a memory pool, which also determines their limit.
    pub fn count_in(&mut self, memory: &Arc<ClientMemory>) {
        self.unread = Unread::in_pool(memory);
    }

    /// Adds a watch that starts or continues at the cursor. If `is_notified` is set, it gets the progress of each [refresh](Self::refresh).
    pub fn add(&mut self, cursor: Cursor, is_notified: bool) -> WatchId {
        self.last_id += 1;
        let watch = Watch {
            memory: EventMemory::new(cursor.account.clone()),
            cursor,
            state: State::Waiting,
            inbox: Inbox::default(),
            waker: None,
            is_notified,
            wants_progress: None,
            rejections: 0,
        };
        self.stream.admit(self.last_id, &watch.cursor);
        self.watches.insert(self.last_id, watch);
        self.active += 1;
        self.last_id
    }

    /// Removes a watch. Returns its unread messages, and the cursor after them unless the watch has ended.
    pub fn remove(&mut self, id: WatchId) -> (Inbox, Option<Cursor>) {
        let is_active = self.close(id, State::Ended);
        let Some(watch) = self.watches.remove(&id) else { return Default::default() };
        self.unread.remove(watch.inbox.bytes());
        (watch.inbox, is_active.then_some(watch.cursor))
    }

    /// The first revision, once the watch is created; `None` if the watch has ended before that, or the engine has stopped.
    pub fn poll_start(&mut self, id: WatchId, waker: &Waker) -> Poll<Option<i64>> {
        let Some(watch) = self.watches.get_mut(&id) else { return Poll::Ready(None) };
        if watch.cursor.start.is_some() || matches!(watch.state, State::Ended) || self.is_stopped {
            return Poll::Ready(watch.cursor.start);
        }
        watch.waker = Some(waker.clone());
        Poll::Pending
    }

    /// The next message of a watch. It must not be called after the watch has returned its last message.
    pub fn poll_next(&mut self, id: WatchId, waker: &Waker) -> Poll<Result<WatchMessage>> {
        let Some(watch) = self.watches.get_mut(&id) else { return Poll::Ready(Err(Error::Stopped)) };

        let before = watch.inbox.bytes();
        let message = watch.inbox.pop();
        self.unread.remove(before - watch.inbox.bytes());

        if watch.inbox.bytes() == 0 {
            watch.memory.release();
        }
        // A proxy's watch that was denied memory has to queue for its *turn*, a reservation of that memory. It queues only when its caller
        // has run out of messages. Otherwise memory would be reserved for a stalled caller, which never uses it.
        if message.is_none()
            && let Err(err) = watch.memory.poll_turn(waker)
        {
            self.close(id, State::Ended);
            return Poll::Ready(Err(err));
        }

        // A paused watch resumes once its caller has read all events, and it no longer waits for a turn. Its history needs another check,
        // unless the watch has last followed the current stream (`origin`).
        if matches!(watch.state, State::Paused) && watch.inbox.bytes() == 0 && !watch.memory.is_short() {
            watch.state = State::Waiting;
            if watch.cursor.seen.origin == Origin::Stream(self.stream.number) {
                self.stream.unsent.push_back((id, StartAt::Cursor));
            } else {
                self.stream.admit(id, &watch.cursor);
            }
        }

        match message {
            Some(message) => Poll::Ready(message),
            None if self.is_stopped => Poll::Ready(Err(Error::Stopped)),
            None => {
                watch.waker = Some(waker.clone());
                Poll::Pending
            }
        }
    }

    /// Asks for a progress notification. For a watch that is not open, the request is sent when the watch opens.
    pub fn request_progress(&mut self, id: WatchId) {
        let Some(watch) = self.watches.get_mut(&id) else { return };
        watch.wants_progress.get_or_insert(self.stream.progress.sent + 1);
        if matches!(watch.state, State::Open(_)) {
            self.stream.wanting.insert(id);
        }
    }
}

/// The calls of the driver.
impl Engine {
    /// Sets the stream's `baseline`. It holds for the whole stream, because the driver ends the stream if the store is replaced.
    pub fn set_baseline(&mut self, baseline: Baseline) {
        self.stream.baseline = baseline;
    }

    /// Whether any watch needs a stream.
    pub fn is_active(&self) -> bool {
        self.active > 0
    }

    /// Whether the driver has something to do that does not depend on time or on a response. That includes giving up the stream when no
    /// watch needs it.
    pub fn has_work(&self) -> bool {
        let stream = &self.stream;
        // While `retry_at` is set, the next progress request has to wait for that time or for a response.
        let is_progress_due = stream.needs_progress() && stream.progress.retry_at.is_none();
        !self.is_active()
            || is_progress_due
            || !stream.unchecked.is_empty()
            || !stream.unsent.is_empty()
            || !stream.cancellations.is_empty()
    }

    /// Whether the server owes the confirmation of a watch.
    pub fn is_creating(&self) -> bool {
        !self.stream.creations.is_empty()
    }

    /// The time at which [`next_request`](Self::next_request) repeats a progress request.
    pub fn deadline(&self) -> Option<Instant> {
        if self.stream.needs_progress() { self.stream.progress.retry_at } else { None }
    }

    /// The first key of an open watch, and so a key that the stream's user may read. `None` if no watch is open.
    pub fn watched_key(&self) -> Option<Bytes> {
        let id = self.stream.open.values().next()?;
        Some(first_key(&self.watches.get(id)?.cursor.request.key))
    }

    /// Forgets the stream. All watches continue on the next one.
    pub fn restart(&mut self) {
        self.stream = StreamState { number: self.stream.number + 1, ..StreamState::default() };

        // A paused watch joins the new stream later, when its caller has read its events.
        for (id, watch) in self.watches.iter_mut().filter(|(_, watch)| !matches!(watch.state, State::Paused | State::Ended)) {
            watch.state = State::Waiting;
            watch.memory.give_up_turn();
            self.stream.admit(*id, &watch.cursor);
        }
    }

    /// Makes every watch fail with `Stopped` once its messages are read.
    pub fn stop(&mut self) {
        self.is_stopped = true;
        self.watches.values_mut().for_each(Watch::wake);
    }

    /// Advances all watches with the next progress response, so that a watch of keys that rarely change does not fall behind compaction.
    /// `revision` is the newest one that the client knows of.
    pub fn refresh(&mut self, revision: i64) {
        // An idle store needs no refresh, unless the last one is still unanswered.
        if revision != self.stream.refreshed_at || self.stream.is_refreshing {
            self.stream.refreshed_at = revision;
            self.stream.is_refresh_unsent = true;
            self.stream.is_refreshing = true;
        }
    }

    /// The next check, with the watches that wait for its [result](Self::finish_check).
    pub fn next_check(&mut self) -> Option<(Vec<WatchId>, HistoryCheck)> {
        // The loop skips the groups whose watches have all been removed.
        loop {
            let (_, ids) = self.stream.unchecked.pop_first()?;
            let cursors = ids.iter().filter_map(|id| self.watches.get(id)).map(|watch| &watch.cursor);
            if let Some(check) = cursors.map(|cursor| cursor.seen.check(&cursor.request)).reduce(HistoryCheck::merge) {
                return Some((ids, check));
            }
        }
    }

    /// Takes the result of [`HistoryCheck::find_divergence`] for the watches `ids`. `Some` has the revision of a store whose history
    /// differs; the watches then end with `Compacted`. An error must be a definitive one: the driver handles the transient ones.
    pub fn finish_check(&mut self, ids: Vec<WatchId>, divergence: Result<Option<i64>>) {
        let is_shared = ids.len() > 1;
        for id in ids {
            match &divergence {
                Ok(None) => self.stream.unsent.push_back((id, StartAt::Cursor)),
                Ok(Some(revision)) => self.end(id, Ok(WatchMessage::Compacted { revision: *revision })),
                // The user may have lost the permission for only some of the watches, so check each one on its own. The watch's ID in the
                // key makes a group of one; the rest of the key is a placeholder.
                Err(Error::Apply(ApplyError::PermissionDenied)) if is_shared => {
                    self.stream.unchecked.insert((Origin::Unknown, None, 0, id), vec![id]);
                }
                Err(err) => self.end(id, Err(err.clone())),
            }
        }
    }

    /// The next request for the stream: cancellations first, then creations, and then a progress request if one is due.
    pub fn next_request(&mut self, now: Instant) -> Option<RequestUnion> {
        let is_progress_due = self.stream.needs_progress() && self.stream.progress.may_send(now);
        if is_progress_due {
            self.recreate_future_watches();
        }

        if let Some(watch_id) = self.stream.cancellations.pop_front() {
            return Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        }
        if let Some(request) = self.next_creation() {
            return Some(RequestUnion::CreateRequest(request));
        }
        if !is_progress_due {
            return None;
        }

        self.stream.is_refresh_unsent = false;
        self.stream.progress.record_request(now);
        Some(RequestUnion::ProgressRequest(WatchProgressRequest {}))
    }

    /// Ends the watch that has caused an error of the whole stream, and returns whether there is one. The remaining watches need a
    /// [`restart`](Self::restart).
    pub fn end_culprit(&mut self, error: &Error) -> bool {
        let is_too_large = match error {
            Error::Refused { code, .. } => *code == tonic::Code::OutOfRange as i32,
            other => matches!(other, Error::Apply(ApplyError::RequestTooLarge)),
        };

        // One oversized create request fails the whole stream. The error does not name it, but the largest one must be too large.
        let size = |id: &WatchId| self.watches.get(id).map(|watch| watch.cursor.request.encoded_len());
        if is_too_large && let Some(largest) = self.stream.creations.iter().map(|creation| creation.watch).max_by_key(size) {
            self.end(largest, Err(error.clone()));
            return true;
        }
        false
    }

    /// Ends all watches with a definitive error.
    pub fn fail(&mut self, error: &Error) {
        let ids: Vec<WatchId> = self.watches.keys().copied().collect();
        for id in ids {
            self.end(id, Err(error.clone()));
        }
    }

    /// Delivers the last message of a watch.
    pub fn end(&mut self, id: WatchId, last: Result<WatchMessage>) {
        if self.close(id, State::Ended)
            && let Some(watch) = self.watches.get_mut(&id)
        {
            // A watch that ends with `Compacted`, the only `Ok` here, gets a start revision even if it was never created. `poll_start` then
            // returns `Some`, so that the caller goes on to read that message.
            if last.is_ok() {
                watch.cursor.start.get_or_insert(watch.cursor.request.start_revision);
            }
            watch.push(last);
        }
    }
}

impl Engine {
    /// Moves a watch to the state `next`, and queues its cancellation at the server if it was open. Returns false, and does nothing, if the
    /// watch has ended or was removed.
    fn close(&mut self, id: WatchId, next: State) -> bool {
        let Some(watch) = self.watches.get_mut(&id).filter(|watch| !matches!(watch.state, State::Ended)) else { return false };
        self.active -= usize::from(matches!(next, State::Ended));

        if let State::Open(open) = std::mem::replace(&mut watch.state, next) {
            self.stream.open.remove(&open.stream_id);
            self.stream.cancellations.push_back(open.stream_id);
            self.stream.future.remove(&id);
            self.stream.wanting.remove(&id);
        }
        true
    }

    /// Replaces each watch that still starts in the future, and so blocks progress responses, by a watch of current changes. Its events
    /// before the start are then dropped like replayed ones.
    fn recreate_future_watches(&mut self) {
        for id in std::mem::take(&mut self.stream.future) {
            if matches!(self.watches.get(&id), Some(Watch { state: State::Open(open), .. }) if open.first_sent > self.stream.revision) {
                self.close(id, State::Waiting);
                self.stream.unsent.push_back((id, StartAt::Now));
            }
        }
    }

    /// Identifies the watch at its server, if it is open at etcd's proxy or at etcd 3.3. These two servers ignore progress requests, and
    /// are recognised because they also ignore requested IDs.
    pub fn opening_without_progress(&self, id: WatchId) -> Option<Opening> {
        let State::Open(open) = &self.watches.get(&id)?.state else { return None };
        (!self.stream.is_pipelined).then_some(Opening { stream: self.stream.number, id: open.stream_id })
    }

    /// Advances a watch as a progress notification would, so that it can resume after a compaction. The caller knows by other means that
    /// the keys are unchanged up to `revision`. Returns false, and does nothing, if the watch has unread events, or has been resumed since
    /// `opening`.
    pub fn assume_progress(&mut self, id: WatchId, opening: Opening, revision: i64) -> bool {
        let is_same = self.opening_without_progress(id) == Some(opening);
        let Some(watch) = self.watches.get_mut(&id).filter(|watch| is_same && watch.inbox.bytes() == 0) else { return false };
        watch.advance(Progress { revision, is_synced: false, is_delivered: false });
        true
    }

    /// The create request of the next waiting watch, if the limit of creations in flight allows one.
    fn next_creation(&mut self) -> Option<WatchCreateRequest> {
        let stream = &mut self.stream;
        let creations_max = if stream.is_pipelined { CREATIONS_MAX } else { 1 };
        while stream.creations.len() < creations_max {
            let (id, start_at) = stream.unsent.pop_front()?;
            let is_from_now = start_at == StartAt::Now;
            let Some(watch) = self.watches.get_mut(&id).filter(|watch| matches!(watch.state, State::Waiting)) else { continue };
            watch.state = State::Creating;

            // Start before `next`, the first undelivered revision, to replay history for the detection of a restore. Skip the history that
            // is known to be compacted, but never start after `next`: if that revision was compacted too, the server has to report it.
            let next = watch.cursor.next();
            let start = watch.cursor.seen.replay_from(next).max(stream.compacted.min(next));

            let requested_id = FIRST_STREAM_ID + stream.requested_ids;
            stream.requested_ids += 1;
            stream.creations.push_back(Creation {
                watch: id,
                requested_id,
                start,
                is_from_now,
                progress_horizon: stream.progress.horizon(),
            });
            let start_revision = if is_from_now { 0 } else { start };
            return Some(WatchCreateRequest { start_revision, watch_id: requested_id, fragment: true, ..watch.cursor.request.clone() });
        }
        None
    }
}

impl StreamState {
    /// Queues a watch for its check or, if it has seen no history, for its creation.
    fn admit(&mut self, id: WatchId, cursor: &Cursor) {
        let seen = &cursor.seen;
        // `revision` is a revision that the watch knows the store to have reached, or 0 if it knows none.
        if seen.revision == 0 {
            return self.unsent.push_back((id, StartAt::Cursor));
        }

        let group = (seen.origin, seen.epoch, seen.cluster, if seen.can_share_check() { 0 } else { id });
        self.unchecked.entry(group).or_default().push(id);
    }

    fn needs_progress(&self) -> bool {
        self.is_refresh_unsent || !self.wanting.is_empty()
    }
}

impl Watch {
    fn push(&mut self, message: Result<WatchMessage>) {
        self.inbox.push(message);
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Takes a progress notification, unless it is behind the watch's position.
    fn advance(&mut self, Progress { revision, is_synced, is_delivered }: Progress) {
        let message = WatchMessage::Progress { revision };
        if !self.cursor.advance(&message) {
            return;
        }

        // A watch that continues from a listing, as in `list_then_watch`, has seen no events up to the listing's revision (`listed`). So
        // its first replay may bring unseen events up to there without being a sign of a restore. That exception ends with the replay.
        if is_synced {
            self.cursor.seen.listed = 0;
        }
        if is_delivered {
            self.push(Ok(message));
        }
    }
}
