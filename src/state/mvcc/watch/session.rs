//! A [`Session`]: the watches of one client stream, polled by the task that sends to the client. That task, or whatever else polls the
//! session, is its *owner*.
//!
//! A *synced* watch gets its events from the session's queue, into which the [`WatchHub`] publishes each commit. A watch that is *behind*
//! reads them from the history instead, in bounded [catch-up steps](super::catch_up). One step serves many watches, and the session has at
//! most one step in flight. Within a step, the watches with the same range and options form a *group*, and share their events. A [`Batch`]
//! holds the matching events of one revision. See the [watch](super) module docs for an overview.
//!
//! A step reserves memory through a [`Ticket`] as it reads. If the ticket is denied memory, the session waits for its *admission*, and
//! repeats the step. The result stays [charged](Charge) until its events are sent.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::task::AtomicWaker;
use prost::Message;

use super::answer::WatchAnswer;
use super::catch_up::{BehindWatches, CatchUpResult, CatchUpStep, GroupHistory, PendingResult, PendingStep};
use super::events::Batch;
use super::hub::WatchHub;
use super::lookup::Credit;
use super::queue::EventQueue;
use super::{EventFilter, NO_WATCH, TOO_MANY_WATCHES, WATCHES_MAX, sampling};
use crate::budget::memory::{Account, Charge, Queued, SMALL_BYTES, Ticket};
use crate::error::{ApplyError, Error, Result};
use crate::proto::diagnostics::Load;
use crate::proto::etcdserverpb::WatchCreateRequest;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::runtime::environment;
use crate::state::mvcc::allowance::Allowance;
use crate::state::mvcc::{INLINE_OPS, KeyRange, STEP_KEYS, Store};
use crate::telemetry::sampler::{ClientId, Sampler};
use crate::util::sync::lock;

/// Maximum number of batch references that one catch-up step adds to the responses of all watches together. Beyond this limit, watches wait
/// for the next step.
const DELIVERED_MAX: usize = if cfg!(test) { 3 } else { 256 << 10 };

/// A catch-up step spends time on each of its watches. To amortize that, a step may read more if it serves more watches: it gets the basic
/// limits on records and bytes once for every `STEP_WATCHES` watches, rounded up.
const STEP_WATCHES: usize = 512;

struct OpenWatch {
    /// Distinguishes this watch from an earlier watch with the same id.
    serial: u64,
    range: KeyRange,
    filters: EventFilter,
    prev_kv: bool,
    fragment: bool,
    progress_notify: bool,
    /// The start revision of the request; 0 means now. No progress is reported before this revision.
    start: i64,
    /// Whether the watch has received events since the last round of progress responses.
    busy: bool,
    /// Whether the watch was canceled because its next revision was compacted. As in etcd, the id stays in use until the client also
    /// cancels the watch.
    compacted: bool,
    /// The memory reserved until the watch is dropped: one charge for the watch itself, and one for its keys.
    _charge: Option<[Charge; 2]>,
}

/// The watches of one client stream. Dropping it cancels them.
pub(crate) struct Session {
    hub: Arc<WatchHub>,
    store: Arc<Store>,
    /// The hub's count of store replacements (`WatchHub::stores`) when `store` was fetched. A snapshot replaces the store.
    stores: u64,
    queue: Arc<EventQueue>,
    watchers: BTreeMap<i64, OpenWatch>,
    /// The start revisions and ids of the watches that were created for a future revision.
    future_starts: BTreeSet<(i64, i64)>,
    next_id: i64,
    /// Watches created so far.
    created: u64,
    /// Runs catch-up steps on another thread. If `None`, they run in `poll_next`.
    executor: Option<StepExecutor>,
    /// The step in flight on another thread. Its watches stay behind until the result arrives.
    step: Option<PendingResult>,
    /// Shared with each step. Dropping the session cancels it, which ends the step in flight.
    allowance: Allowance,
    /// The watches of the last step, cached because the next step usually has the same watches.
    watches_behind: Option<Arc<BehindWatches>>,
    /// The number of revisions that the last step read; `None` if the step reached the newest revision.
    last_step_revisions: Option<i64>,
    /// Set if the last step read up to the newest revision, but its watches did not all become synced, usually because another commit
    /// arrived meanwhile. It is the revision that the step reached.
    missed_sync_at: Option<i64>,
    /// If more watches are behind than fit into one step, they are served in rotation. This is the id at which the next step begins.
    first_in_step: i64,
    /// Whether the last step's watches keep their turn in the rotation for one more step, as another chance to become synced.
    is_turn_extended: bool,
    /// The work that the next step may spend on finding its records through the index of keys, instead of scanning the history.
    credit: Credit,
    /// The events of the last step, and their number. Freeing many events is slow, so they are left for the next step to free on its
    /// thread.
    delivered_events: Vec<GroupHistory<Arc<Batch>>>,
    delivered_count: usize,
    /// Responses that are sent before all queued events: creations, cancellations, and events that have left the queue.
    answers: VecDeque<WatchAnswer>,
    /// The store's revision at the time of a pending progress request. The response is sent once all events up to that revision have been
    /// sent.
    progress: Option<i64>,
    /// The id at which an unfinished round of [periodic progress responses](Self::notify_progress) continues.
    next_to_notify: Option<i64>,
    /// Whether this poll catches up before it takes queued events. It flips with each poll.
    prefers_catch_up: bool,
    /// The connection's memory account; see [`counted`](Self::counted).
    account: Option<Account>,
    /// Whether the owner copies the published events; see [`copying`](Self::copying).
    copies_events: bool,
    /// Set once there was no memory for a new watch. The next poll fails the stream with this error.
    refusal: Option<Error>,
    /// The wait for the memory of the next step, or of a step that is repeated. The lock only keeps the session `Sync`.
    admission: Option<Mutex<BoxFuture<'static, Result<Ticket>>>>,
    /// The memory of the last step's result; 0 if that step reached the newest revision.
    step_bytes: usize,
    /// The memory charge for the events of the last step, or for the owner's last [copy](Self::copying). It is held until they are sent.
    step_charge: Option<Charge>,
    sampler: Option<Arc<Sampler>>,
    /// When the last catch-up step and the last long encoding began, if a sample was running then.
    step_began: Option<Instant>,
    encoding_began: Option<Instant>,
    /// Encodes *long* batches, whose previous key-value pairs are slow to read, on another thread. If `None`, the caller of
    /// [`WatchAnswer::bodies`] does that work.
    encoder: Option<LongEncoder>,
    /// The encoding that the first of the `answers` waits for. The lock only keeps the session `Sync`.
    encoding: Option<Mutex<BoxFuture<'static, Result<()>>>>,
    /// Runs the tasks that free many events, and that remove many watches once the session is dropped. If `None`, the caller does that.
    closer: Option<Spawner>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.allowance.cancel();
        if let Some(began) = self.step_began.take() {
            let first_behind = lock(&self.queue.state).behind.keys().next().copied();
            self.sample_time(first_behind.unwrap_or(NO_WATCH), began, 0);
        }
        self.answers.clear();
        self.free_delivered();

        // Leave the hub: here if there are few watches, and otherwise in a task that yields between steps.
        let Some(spawn) = self.closer.as_ref().filter(|_| self.watchers.len() > STEP_KEYS) else {
            for (id, watcher) in &self.watchers {
                self.hub.remove(&watcher.range, watcher.filters, &self.queue, *id);
            }
            lock(&self.hub.registry).sessions.remove(&self.queue.session);
            return;
        };
        spawn(Box::pin(close_in_steps(self.hub.clone(), self.queue.clone(), std::mem::take(&mut self.watchers))));
    }
}

async fn close_in_steps(hub: Arc<WatchHub>, queue: Arc<EventQueue>, watchers: BTreeMap<i64, OpenWatch>) {
    for (number, (id, watcher)) in (1_usize..).zip(watchers) {
        hub.remove(&watcher.range, watcher.filters, &queue, id);
        lock(&queue.state).remove(id);
        if number.is_multiple_of(STEP_KEYS) {
            tokio::task::yield_now().await;
        }
    }
    lock(&hub.registry).sessions.remove(&queue.session);
}

/// Runs a task in the background.
pub(crate) type Spawner = Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

/// Runs a step on a thread that may block.
pub(crate) type StepExecutor = Arc<dyn Fn(PendingStep) + Send + Sync>;

/// [Prepares](Batch::prepare) a batch on a thread that may block.
pub(crate) type LongEncoder = Box<dyn Fn(Arc<Batch>, Arc<Store>) -> BoxFuture<'static, Result<()>> + Send + Sync>;

impl Session {
    pub fn new(hub: Arc<WatchHub>, store: Arc<Store>) -> Self {
        let queue = {
            let mut registry = lock(&hub.registry);
            registry.next_session += 1;
            let session = registry.next_session;
            let queue = Arc::new(EventQueue { session, limits: hub.limits, state: Mutex::default(), waker: AtomicWaker::new() });
            registry.sessions.insert(session, queue.clone());
            queue
        };
        // The hub may have switched to another store since the caller read `store`.
        let (stores, newer) = hub.store();
        Session {
            hub,
            store: newer.unwrap_or(store),
            stores,
            queue,
            watchers: BTreeMap::new(),
            future_starts: BTreeSet::new(),
            next_id: 0,
            created: 0,
            executor: None,
            step: None,
            allowance: Allowance::until_canceled(),
            watches_behind: None,
            last_step_revisions: None,
            missed_sync_at: None,
            first_in_step: i64::MIN,
            is_turn_extended: false,
            credit: Credit::default(),
            delivered_events: Vec::new(),
            delivered_count: 0,
            answers: VecDeque::new(),
            progress: None,
            next_to_notify: None,
            prefers_catch_up: false,
            sampler: None,
            step_began: None,
            encoding_began: None,
            encoder: None,
            encoding: None,
            closer: None,
            account: None,
            copies_events: false,
            refusal: None,
            admission: None,
            step_bytes: 0,
            step_charge: None,
        }
    }

    /// Reads the history on threads that may block, instead of in [`poll_next`](Self::poll_next).
    pub fn reading_elsewhere(mut self, executor: StepExecutor) -> Self {
        self.executor = Some(executor);
        self
    }

    /// Whether the session holds memory for reading the history, or is about to get some. Only polling it frees that memory.
    pub fn holds_read_memory(&self) -> bool {
        self.step_charge.is_some() || self.admission.is_some() || self.step.is_some()
    }

    /// Leaves slow encodings to `encoder`. Use this for a session whose responses are sent as bytes. Each response is then either cheap to
    /// encode, or a [large revision](WatchAnswer::large_revision), whose events the owner reads from the history while it sends them.
    pub fn encoding_elsewhere(mut self, encoder: LongEncoder) -> Self {
        self.encoder = Some(encoder);
        self
    }

    /// Moves two slow jobs to background tasks: freeing many events, and removing many watches when the session is dropped.
    pub fn closing_elsewhere(mut self, closer: Spawner) -> Self {
        self.closer = Some(closer);
        self
    }

    /// Charges the session's watches and steps to a connection's memory account. A session without an account, such as one of the program
    /// that embeds the server, never waits for memory and is never refused.
    pub fn counted(mut self, account: Account) -> Self {
        self.account = Some(account);
        self
    }

    /// Like [`counted`](Self::counted), for an owner that copies the published events, instead of sending their shared encoding.
    pub fn copying(mut self, account: Account) -> Self {
        self.copies_events = true;
        self.counted(account)
    }

    /// Attributes the session's watches and events to `client` in the load samples of `quorate top`.
    pub fn attribute_to(&mut self, client: ClientId, sampler: &Arc<Sampler>) {
        lock(&self.queue.state).client = client;
        self.sampler = Some(sampler.clone());
    }

    /// The revision that a watch reads next, if it is behind.
    pub fn next_revision(&self, id: i64) -> Option<i64> {
        lock(&self.queue.state).behind.get(&id).copied()
    }

    /// The `key` and `range_end` of each watch that may still get events.
    pub fn ranges(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.watchers.values().filter(|watch| !watch.compacted).map(|watch| watch.range.fields())
    }

    /// The number of responses waiting to be polled. The caller stops reading requests while this number is high.
    pub fn backlog(&self) -> usize {
        self.answers.len()
    }

    /// Frees the events of the last step. Many events are freed on another thread, and only once no queued response refers to them: until
    /// then the call does nothing, and a later call frees them.
    fn free_delivered(&mut self) {
        match self.closer.as_ref().filter(|_| self.delivered_count > INLINE_OPS && !self.delivered_events.is_empty()) {
            None => self.delivered_events.clear(),
            Some(_) if !self.answers.is_empty() => {}
            Some(spawn) => {
                let events = std::mem::take(&mut self.delivered_events);
                // Keep the memory charged until the events are freed, because this task may queue behind the steps of many other streams.
                let charge = self.step_charge.take();
                spawn(Box::pin(async { drop(environment::blocking(move || drop((events, charge))).await) }));
            }
        }
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Switches to the newest store if the hub has replaced it.
    fn refresh(&mut self) {
        if self.stores != self.hub.stores.load(Ordering::Acquire) {
            let (stores, store) = self.hub.store();
            self.stores = stores;
            self.store = store.unwrap_or_else(|| self.store.clone());
        }
    }

    /// Creates a watch. The response with the watch's id is sent before any of its events.
    pub fn create(&mut self, request: &WatchCreateRequest) {
        self.refresh();
        let load = || Load { requests: 1, received_bytes: request.encoded_len() as u64, ..Load::default() };
        sampling::record(self.sampler.as_deref(), &self.queue, &request.key, load);

        // If there is no memory for the watch, fail the whole stream at the next poll. Clients take a canceled watch as final, but create
        // all their watches again if the stream fails.
        let key_bytes = request.key.len() + request.range_end.len();
        let charge = match self.account.as_ref().map(|account| account.memory.try_charge_watch(key_bytes)).transpose() {
            Ok(charge) => charge,
            Err(refusal) => {
                self.refusal = Some(refusal);
                return self.queue.waker.wake();
            }
        };

        match self.add(request, charge) {
            Ok((watch_id, revision)) => {
                // A pending progress response is sent after this confirmation, and then also applies to the new watch. A client resumes a
                // watch after the progress revision, so that revision must not be before the watch's start. Raise a pending response to the
                // current revision, or drop it if the watch starts later than the next revision.
                self.progress = if request.start_revision > revision + 1 { None } else { self.progress.and(Some(revision)) };
                self.answers.push_back(WatchAnswer { revision, watch_id, created: true, ..WatchAnswer::default() });
                self.queue.waker.wake();
            }
            Err(reason) => self.refuse(reason),
        }
    }

    /// Adds a watch. Returns its id and the newest revision, or the reason for refusing it.
    fn add(&mut self, request: &WatchCreateRequest, charge: Option<[Charge; 2]>) -> std::result::Result<(i64, i64), String> {
        if request.start_revision < 0 {
            return Err(ApplyError::Compacted.to_string());
        }

        // An empty key means the smallest possible key. The keys are copied, because a slice would keep the whole request in memory.
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { Bytes::copy_from_slice(&request.key) };
        let range = KeyRange::new(&key, &Bytes::copy_from_slice(&request.range_end));
        if matches!(&range, KeyRange::Span(start, end) if start >= end) {
            return Err("mvcc: watcher range is empty".into());
        }

        let id = if request.watch_id == 0 {
            while self.watchers.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            self.next_id
        } else {
            request.watch_id
        };
        if self.watchers.contains_key(&id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }

        let mut filters = EventFilter::default();
        for filter in &request.filters {
            match FilterType::try_from(*filter) {
                Ok(FilterType::Noput) => filters.no_put = true,
                Ok(FilterType::Nodelete) => filters.no_delete = true,
                Err(_) => {}
            }
        }

        let mut revision = self.store.revision();
        let start = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        // Every watch starts as behind. Whether it is synced is decided below, under the hub's lock.
        lock(&self.queue.state).add(id, key, start);
        // Also check the session's own count: watches canceled by a compaction are no longer in the hub, but still use memory here.
        if self.watchers.len() >= WATCHES_MAX || !self.hub.add(&range, filters, &self.queue, id) {
            self.forget(id);
            return Err(TOO_MANY_WATCHES.into());
        }
        if request.watch_id == 0 {
            self.next_id += 1;
        }

        // Mark the watch as synced now, not on the first poll. A compaction cancels watches that are behind, so before that poll it could
        // cancel a watch that has missed nothing. `mark_synced` returns false, and the watch stays behind, if `start` has already been
        // published.
        if !self.hub.mark_synced(&self.queue, [(id, start)]) && request.start_revision == 0 {
            // The watch is to start now, but another thread has published revision `start` in the meantime. Start after the newest commit
            // instead, and retry until no further commit intervenes.
            loop {
                self.refresh();
                revision = self.store.revision();
                if self.hub.mark_synced(&self.queue, [(id, revision + 1)]) {
                    break;
                }
            }
        }

        if request.start_revision > revision {
            self.future_starts.insert((request.start_revision, id));
        }
        self.created += 1;
        let watcher = OpenWatch {
            serial: self.created,
            range,
            filters,
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            start: request.start_revision,
            busy: false,
            compacted: false,
            _charge: charge,
        };
        self.watchers.insert(id, watcher);
        Ok((id, revision))
    }

    /// Queues a response that refuses a watch creation request.
    pub fn refuse(&mut self, cancel_reason: String) {
        let answer = WatchAnswer { revision: self.store.revision(), created: true, canceled: true, ..WatchAnswer::default() };
        self.answers.push_back(WatchAnswer { watch_id: NO_WATCH, cancel_reason, ..answer });
        self.queue.waker.wake();
    }

    /// Cancels a watch and queues the confirmation; an unknown id is ignored.
    pub fn cancel(&mut self, id: i64) {
        if self.end(id) {
            self.answers.push_back(WatchAnswer { revision: self.store.revision(), watch_id: id, canceled: true, ..WatchAnswer::default() });
            self.queue.waker.wake();
        }
    }

    /// Removes a watch from the session and the hub, with its queued events. Returns whether it existed.
    fn end(&mut self, id: i64) -> bool {
        let Some(watcher) = self.watchers.remove(&id) else { return false };
        self.future_starts.remove(&(watcher.start, id));
        self.hub.remove(&watcher.range, watcher.filters, &self.queue, id);
        self.forget(id);
        true
    }

    /// Cancels a watch whose next revision was compacted. The response has a `cancel_reason` only if `next` is 0, which means that the test
    /// server has forced the cancellation (`WatchHub::rewind_all`).
    fn end_compacted(&mut self, id: i64, next: i64, compacted: i64) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        watcher.compacted = true;
        self.hub.remove(&watcher.range, watcher.filters, &self.queue, id);
        self.forget(id);
        let cancel_reason = if next == 0 { crate::error::ApplyError::Compacted.to_string() } else { String::new() };
        self.answers.push_back(WatchAnswer {
            watch_id: id,
            canceled: true,
            compact_revision: compacted,
            cancel_reason,
            ..WatchAnswer::default()
        });
    }

    /// Removes a watch from the session's queue.
    fn forget(&self, id: i64) {
        lock(&self.queue.state).remove(id);
    }

    /// Requests one progress response for the whole stream. The request is ignored if there is no watch or, as in etcd, if a watch is
    /// behind or starts at a future revision. Otherwise the response follows the events up to the current revision.
    pub fn progress(&mut self) {
        self.refresh();
        // A watch that is marked as behind may have nothing left to read.
        self.sync_caught_up(STEP_WATCHES);
        let newest = self.store.revision();
        let synced = lock(&self.queue.state).behind.is_empty();
        let started = self.future_starts.last().is_none_or(|(start, _)| *start <= newest);
        if synced && started && !self.watchers.is_empty() {
            self.progress = Some(newest);
            self.queue.waker.wake();
        }
    }

    /// Starts or continues a *round* of periodic progress responses. It queues one for each watch that requested progress notifications and
    /// has had no events since the last round. Does nothing while any watch is behind or has events pending.
    pub fn notify_progress(&mut self) {
        let Some(revision) = self.hub.synced_revision(&self.queue) else { return };
        // A round of many watches continues in later polls, each time with the revision of that moment.
        let mut watchers = self.watchers.range_mut(self.next_to_notify.unwrap_or(i64::MIN)..);
        for (id, watcher) in watchers.by_ref().take(self.hub.limits.step_watches) {
            if watcher.progress_notify && !watcher.compacted && !watcher.busy && watcher.start <= revision {
                self.answers.push_back(WatchAnswer { revision, watch_id: *id, ..WatchAnswer::default() });
            }
            watcher.busy = false;
        }
        self.next_to_notify = watchers.next().map(|(id, _)| *id);
        self.queue.waker.wake();
    }

    /// The next response. Responses in `answers` come first. Then the events of synced watches take turns with catch-up steps. Progress
    /// responses come last.
    ///
    /// # Errors
    /// Fails if the history cannot be read, or if there was no memory for a new watch. Either closes the stream.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchAnswer>> {
        self.queue.waker.register(cx.waker());
        self.hub.check_error()?;
        self.refusal.clone().map_or(Ok(()), Err)?;
        self.refresh();
        if let Some(answer) = ready!(self.poll_answer(cx))? {
            return Poll::Ready(Ok(answer));
        }

        // All earlier responses have been sent.
        if self.step_charge.is_some() {
            self.free_delivered();
            self.step_charge = None;
        }

        // Start the step that was waiting for memory, once that is granted.
        if let Some(Poll::Ready(ticket)) = self.admission.as_ref().map(|admission| lock(admission).as_mut().poll(cx)) {
            self.admission = None;
            self.start_step(ticket?)?;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        // There is catch-up work if the step in flight has a result, or if a new step can start.
        let can_catch_up = match &self.step {
            Some(step) => lock(step).is_some(),
            None => self.admission.is_none() && !lock(&self.queue.state).behind.is_empty(),
        };
        if !can_catch_up {
            // No further step will free these events.
            self.free_delivered();
        }

        // Watches that are behind take turns with synced watches, so that neither kind starves the other.
        self.prefers_catch_up = !self.prefers_catch_up;
        let queued = if can_catch_up && self.prefers_catch_up { None } else { self.queue.pop() };
        if let Some((id, batches)) = queued {
            if !self.copies_events || self.reserve_copy(id, &batches)? {
                self.answer(id, batches, 0);
            } else if let Some(first) = batches.first() {
                // There is no memory for the owner's copy of the events. The watch falls behind, and reads these events in a step, which
                // can wait for memory.
                lock(&self.queue.state).rewind(id, first.revision);
                cx.waker().wake_by_ref();
            }
        } else if can_catch_up {
            self.catch_up()?;
            // There may be more to read; yield to other tasks first.
            cx.waker().wake_by_ref();
        } else if self.next_to_notify.is_some() {
            self.notify_progress();
        }

        // Answer a pending progress request once everything else has been sent.
        if self.answers.is_empty()
            && let Some(newest) = self.progress
            && let Some(revision) = self.hub.synced_revision(&self.queue)
        {
            if revision >= newest {
                self.progress = None;
                return Poll::Ready(Ok(WatchAnswer { revision, watch_id: NO_WATCH, ..WatchAnswer::default() }));
            }
            // Another thread has applied that revision, and is about to publish it.
            cx.waker().wake_by_ref();
        }
        ready!(self.poll_answer(cx)).transpose().map_or(Poll::Pending, Poll::Ready)
    }

    /// Reserves memory for the owner's [copy](Self::copying) of these published events. Returns whether there is enough.
    fn reserve_copy(&mut self, id: i64, batches: &[Arc<Batch>]) -> Result<bool> {
        let Some(account) = &self.account else { return Ok(true) };
        let wants_pairs = self.watchers.get(&id).is_some_and(|watcher| watcher.prev_kv);
        let mut bytes = 0;
        for batch in batches {
            // `measure` returns the batch's encoded size with previous pairs. It may read the disk if a pair's size is not cached, except
            // in a client's mirror, which is all in memory.
            bytes += batch.memory_bytes() + if wants_pairs { batch.measure(&self.store, &Allowance::default())? } else { 0 };
        }
        if bytes <= SMALL_BYTES {
            return Ok(true);
        }

        self.step_charge = account.try_admit(Queued::of_read(bytes), bytes);
        Ok(self.step_charge.is_some())
    }

    /// Takes the first queued response. If it is too large, its remainder stays first in the queue.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<WatchAnswer>>> {
        if let Some(encoding) = &self.encoding {
            let encoded = ready!(lock(encoding).as_mut().poll(cx));
            self.encoding = None;
            encoded?;
            self.sample_encoding();
        }

        let Some(mut answer) = self.answers.pop_front() else { return Poll::Ready(Ok(None)) };
        if let Some(excess) = answer.split_off_excess(&self.hub.limits, &self.store)? {
            self.answers.push_front(excess);
        }

        // The owner reads a large revision while sending it, so it is neither encoded nor split into fragments here.
        if answer.large_revision(&self.store).is_some() {
            return Poll::Ready(Ok(Some(answer)));
        }
        if let Some(encoder) = &self.encoder
            && let Some(batch) = answer.long_batch(&self.store)
        {
            self.encoding = Some(Mutex::new(encoder(batch.clone(), self.store.clone())));
            self.encoding_began = sampling::start_timer(self.sampler.as_deref());
            self.answers.push_front(answer);
            return self.poll_answer(cx);
        }

        let mut fragments = answer.fragments(&self.hub.limits, &self.store)?.into_iter();
        let first = fragments.next().unwrap_or(answer);
        for fragment in fragments.rev() {
            self.answers.push_front(fragment);
        }
        Poll::Ready(Ok(Some(first)))
    }

    /// Reports the time that the first response has taken to encode, and the size of its previous pairs.
    fn sample_encoding(&mut self) {
        let Some((began, answer)) = self.encoding_began.take().zip(self.answers.front()) else { return };
        let bytes = answer.batches.iter().filter_map(|batch| batch.prepared_bytes()).sum::<usize>();
        let prev_bytes = (bytes as u64).saturating_sub(sampling::load_of(&answer.batches, false).sent_bytes);
        self.sample_time(answer.watch_id, began, prev_bytes);
    }

    fn sample_time(&self, id: i64, began: Instant, sent_bytes: u64) {
        let key = self.watchers.get(&id).map_or(&[][..], |watcher| watcher.range.start());
        let load = || Load { time_us: began.elapsed().as_micros() as u64, sent_bytes, ..Load::default() };
        sampling::record(self.sampler.as_deref(), &self.queue, key, load);
    }

    /// Queues a response with these events. `revision` is for the header; 0 means the revision of the last batch.
    fn answer(&mut self, id: i64, batches: Vec<Arc<Batch>>, revision: i64) {
        let Some(watcher) = self.watchers.get_mut(&id) else { return };
        watcher.busy = true;
        self.hub.counters.events.add(batches.iter().map(|batch| (batch.events.len() + batch.omitted) as u64).sum());
        sampling::record(self.sampler.as_deref(), &self.queue, watcher.range.start(), || sampling::load_of(&batches, watcher.prev_kv));

        // A large revision is read again from the history, which needs the watch's range and filters. With `prev_kv`, a batch may turn out
        // to be large only later, when its previous pairs are measured.
        let may_be_large = self.encoder.is_some() && (watcher.prev_kv || batches.iter().any(|batch| batch.is_large(false)));
        self.answers.push_back(WatchAnswer {
            selection: may_be_large.then(|| Arc::new((watcher.range.clone(), watcher.filters))),
            revision: revision.max(batches.last().map_or(0, |batch| batch.revision)),
            watch_id: id,
            batches,
            prev_kv: watcher.prev_kv,
            allows_fragments: watcher.fragment,
            ..WatchAnswer::default()
        });
    }

    /// Checks the next `count` watches that are behind: cancels those whose next revision was compacted, and marks those with nothing left
    /// to read as synced. Returns whether none of them is still behind. Does nothing while a step is in flight, because the step's events
    /// would be delivered twice.
    fn sync_caught_up(&mut self, count: usize) -> bool {
        if self.step.is_some() {
            return false;
        }
        let mut behind = lock(&self.queue.state).behind_from(self.first_in_step, count);
        // The revision of the last compaction.
        let compacted = self.store.revisions().1;
        behind.retain(|&(id, next)| {
            let gone = next < compacted;
            if gone {
                self.end_compacted(id, next, compacted);
            }
            !gone
        });
        self.hub.mark_synced(&self.queue, behind)
    }

    /// The watches that are behind, each with the revision that it reads next.
    #[cfg(test)]
    pub fn behind(&self) -> BTreeMap<i64, i64> {
        lock(&self.queue.state).behind.clone()
    }

    /// Starts a bounded step of reading the history for the watches that are behind, or takes the result of the previous step.
    fn catch_up(&mut self) -> Result<()> {
        if let Some(step) = &self.step {
            let Some((found, ticket)) = lock(step).take() else { return Ok(()) };
            self.step = None;
            return self.finish_step(found, ticket);
        }

        // Normally a step reserves memory only as it reads, so a step that waits for a thread holds none. If the memory for reads is at its
        // limit, first reserve as much as the last step needed, and wait if that is denied.
        let mut ticket = Ticket::for_step(self.account.as_ref());
        let is_scarce = self.account.as_ref().is_some_and(|account| account.memory.is_full(Queued::of_read(self.step_bytes)));
        if is_scarce && !ticket.cover(self.step_bytes) {
            self.admission = Some(Mutex::new(Box::pin(ticket.wait())));
            return Ok(());
        }
        self.start_step(ticket)
    }

    /// Delivers the result of a step. If the step was denied memory, discards the result, and waits for the memory to repeat the step.
    fn finish_step(&mut self, found: Result<CatchUpResult>, ticket: Ticket) -> Result<()> {
        if ticket.is_short() {
            self.admission = Some(Mutex::new(Box::pin(ticket.wait())));
            return Ok(());
        }

        let found = found?;
        self.step_bytes = if found.reached_newest { 0 } else { found.bytes };
        self.step_charge = ticket.settle(found.bytes);
        self.deliver(found);
        Ok(())
    }

    fn start_step(&mut self, mut ticket: Ticket) -> Result<()> {
        let missed_sync_at = self.missed_sync_at.take();
        if self.sync_caught_up(self.hub.limits.step_watches) {
            return Ok(());
        }
        let Some(step) = self.next_step() else { return Ok(()) };

        // A step with many watches takes so long that, under steady writes, a new commit always arrives before its result. The watches
        // would never become synced. So if only the commits that arrived since the last step are left to read, run this *final* step on the
        // polling thread, without the executor. The records of those commits are few and in memory. The exception is a *long write*, a
        // commit that may have changed very many keys: if the step would read one, it still goes to the executor.
        let is_final = step.watches.len() > STEP_WATCHES && missed_sync_at.is_some_and(|revision| step.from > revision);
        let executor = if is_final && self.store.last_long_write() < step.from { None } else { self.executor.as_ref() };
        self.step_began = sampling::start_timer(self.sampler.as_deref());
        let Some(executor) = executor else {
            self.free_delivered();
            let found = step.read(&mut ticket);
            return self.finish_step(found, ticket);
        };

        let result = PendingResult::default();
        self.step = Some(result.clone());
        // The number of revisions that one step can read, judged by the previous step. Without one, assume one record for each revision.
        let revisions = self.last_step_revisions.unwrap_or(self.hub.limits.catch_up_records as i64);
        // A step may have to wait for a thread. Once the store reaches `due_revision`, the step is preferred to others. That happens after
        // half as many commits as the step reads, so the watches catch up faster than they fall behind. A short step is due at once,
        // because its watches are nearly synced, as when a client has just listed the keys.
        let due_revision = if step.upto - step.from < revisions / 4 { step.upto } else { step.upto + revisions / 2 };
        let delivered_events = std::mem::take(&mut self.delivered_events);
        executor(PendingStep { step: Some(step), ticket, result, queue: self.queue.clone(), due_revision, delivered_events });
        Ok(())
    }

    /// The next step for the watches that are behind, if there are any.
    pub(super) fn next_step(&self) -> Option<CatchUpStep> {
        let mut watches = Vec::new();
        let mut nexts = Vec::new();
        for (id, next) in lock(&self.queue.state).behind_from(self.first_in_step, self.hub.limits.step_watches) {
            if let Some(watcher) = self.watchers.get(&id) {
                watches.push((id, watcher.serial));
                nexts.push(next);
            }
        }

        let from = *nexts.iter().min()?;
        // Reuse the last step's groups if the watches are the same. Otherwise the step builds the groups from `ranges`.
        let watches_behind = self.watches_behind.clone().filter(|watches_behind| watches_behind.watches == watches);
        let ranges = match &watches_behind {
            Some(_) => Vec::new(),
            None => {
                let watchers = watches.iter().filter_map(|(id, _)| self.watchers.get(id));
                watchers.map(|watcher| (watcher.range.clone(), watcher.filters, watcher.prev_kv)).collect()
            }
        };

        let scale = watches.len().div_ceil(STEP_WATCHES);
        let mut limits = self.hub.limits;
        limits.catch_up_records = limits.catch_up_records.saturating_mul(scale);
        limits.catch_up_bytes = limits.catch_up_bytes.saturating_mul(scale);
        // Scaling raises this limit to `queue_bytes` at most, and never lowers it.
        limits.response_bytes = limits.response_bytes.saturating_mul(scale).min(limits.queue_bytes.max(limits.response_bytes));
        let upto = self.store.revision();
        Some(CatchUpStep {
            store: self.store.clone(),
            limits,
            watches,
            ranges,
            watches_behind,
            nexts,
            from,
            upto,
            credit: self.credit,
            omits_large_revisions: self.encoder.is_some(),
            allowance: self.allowance.clone(),
        })
    }

    /// Delivers the result of a step.
    fn deliver(&mut self, found: CatchUpResult) {
        let CatchUpResult { watches_behind, nexts, histories, events, position, reached_newest, credit, .. } = found;
        self.credit = credit;

        // A compaction may have run during the step. If it has passed a watch's next revision, the result may lack events for that watch,
        // so the watch is canceled.
        let compacted = self.store.revisions().1;
        let mut done = Vec::new();
        for ((&(id, serial), &next), &group) in watches_behind.watches.iter().zip(&nexts).zip(&watches_behind.groups) {
            // The watch may have been canceled meanwhile, and its id taken by another watch.
            if self.watchers.get(&id).is_none_or(|watcher| watcher.serial != serial || watcher.compacted) {
                continue;
            }
            if next < compacted {
                self.end_compacted(id, next, compacted);
            } else if let Some(history) = histories.get(group) {
                done.push((id, next, history));
            }
        }

        if let Some((began, (id, _))) = self.step_began.take().zip(watches_behind.watches.first()) {
            self.sample_time(*id, began, 0);
        }

        // Queue each watch's events, and note the revision that it reads next.
        let mut positions = Vec::new();
        let mut delivered = 0;
        for (id, next, history) in done {
            // The remaining watches have received nothing, and stay behind for the next step.
            if delivered > DELIVERED_MAX {
                break;
            }
            // The step has read up to `position`, but may have left this group's events from revision `cut` on to the next step. The
            // group's batches may begin before `next`, because another watch of the group may be further behind.
            let upto = history.cut.map_or(position, |cut| cut - 1);
            let unsent: Vec<_> = history.batches.iter().filter(|batch| batch.revision >= next).cloned().collect();
            delivered += unsent.len();
            for batches in unsent.chunks(self.hub.limits.response_revisions) {
                // Only a watch that has reached the newest revision gets `upto` in the header. 0 stands for the last batch's revision.
                self.answer(id, batches.to_vec(), if reached_newest && history.cut.is_none() { upto } else { 0 });
            }
            positions.push((id, next.max(upto + 1)));
        }

        {
            let mut state = lock(&self.queue.state);
            for (id, position) in &positions {
                if let Some(next) = state.behind.get_mut(id) {
                    *next = *position;
                }
            }
        }

        let last_served = positions.last().map(|(id, _)| *id);
        let is_synced = self.hub.mark_synced(&self.queue, positions);
        self.missed_sync_at = (reached_newest && !is_synced).then_some(position);

        // Rotate to the next watches. If the step has reached the newest revision without syncing its watches, give them one more step
        // first, but never twice in a row.
        self.is_turn_extended = self.missed_sync_at.is_some() && !self.is_turn_extended;
        if let Some(last) = last_served.filter(|_| !self.is_turn_extended) {
            self.first_in_step = last.wrapping_add(1);
        }

        self.watches_behind = Some(watches_behind);
        self.last_step_revisions = if reached_newest { None } else { nexts.iter().min().map(|from| position + 1 - from) };
        self.delivered_events = histories;
        self.delivered_count = events;
    }
}
