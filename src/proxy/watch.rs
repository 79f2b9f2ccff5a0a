//! A proxy's Watch service. Each watch on a stream has its own [`Watcher`], which watches either the *store*, the cluster behind the proxy,
//! or the *mirror*, the proxy's own copy of some prefixes. A watch that starts at the mirror is called *local*.
//!
//! One loop serves each stream. It reads the caller's requests, creates and cancels the watchers, and turns their messages into responses.
//!
//! # Invariants
//! - Create requests are forwarded concurrently, but answered in order, because clients rely on the order to match responses to requests.
//!   Any other request waits until all earlier create requests are answered.
//! - A [progress] response for the stream is sent after all events up to its revision, and before any later event.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, AbortHandle, BoxStream, FuturesOrdered, SelectAll};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::Proxy;
use crate::api::watch::{REPORT_REWINDS, requires_leader};
use crate::api::{OpenedStream, Requests, status};
use crate::budget::memory::{Account, Charge};
use crate::client::{Client, WatchMessage, Watcher};
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::state::mvcc::watch::{LIMITS, NO_WATCH, TOO_MANY_WATCHES};
use crate::util::silence::unless_silent;
use crate::util::sync::lock;

mod events;
mod progress;
#[cfg(test)]
mod tests;

use progress::{Answer, StreamProgress};

/// Maximum watches per stream, as many as a member allows. Further ones are refused.
const WATCHES_MAX: usize = 1_000_000;

/// Maximum create requests of a stream that wait for the store. Beyond it, no request is read.
const CREATIONS_MAX: usize = 1024;

/// How long a create request may wait for the store. On timeout the stream is closed, and the caller opens a new stream.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a stream that requires a leader checks whether the store is unreachable.
pub(super) const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often local watches with `progress_notify` report their progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the responses of a new stream.
pub(super) fn open(proxy: &Arc<Proxy>, opened: OpenedStream<WatchRequest>) -> BoxStream<'static, Result<WatchResponse, Status>> {
    let stream = WatchStream {
        proxy: proxy.clone(),
        client: proxy.client_for(&opened.credentials),
        account: opened.account,
        requires_leader: requires_leader(&opened.headers),
        requests: Some(opened.requests),
        creations: FuturesOrdered::new(),
        held: None,
        messages: SelectAll::new(),
        states: BTreeMap::new(),
        compacted: BTreeMap::new(),
        next_id: 0,
        responses: VecDeque::new(),
        // The header `REPORT_REWINDS` identifies this crate's client, which accepts a separate progress response for each watch.
        progress: StreamProgress::new(opened.headers.contains_key(REPORT_REWINDS)),
        retry_at: None,
        notify_at: Instant::now() + PROGRESS_INTERVAL,
    };
    stream::try_unfold(stream, |mut stream| async { stream.next().await.map(|next| Some((next, stream))) }).boxed()
}

struct WatchState {
    request: WatchCreateRequest,
    /// Shared with the watch's stream in [`WatchStream::messages`].
    watcher: Arc<Mutex<Watcher>>,
    /// Ends that stream.
    abort: AbortHandle,
    is_local: bool,
    /// The memory of the watch itself, and that of its keys.
    charge: [Charge; 2],
}

/// The result of creating a watch: the watcher, the revision for the response, and whether the watch is local.
type Created = Result<(Watcher, i64, bool)>;

struct WatchStream {
    proxy: Arc<Proxy>,
    client: Client,
    account: Account,
    requires_leader: bool,
    /// `None` once the caller has closed its side.
    requests: Option<Requests<WatchRequest>>,
    /// The creations in flight, in request order. A creation fails as a whole if there is no memory for the watch. That ends the stream, so
    /// that the caller creates its watches again. All other errors are inside `Created`.
    creations: FuturesOrdered<BoxFuture<'static, Result<(WatchCreateRequest, [Charge; 2], Created)>>>,
    /// The request that was read last, until it is handled. Unless it is a create request, it waits for all creations in flight.
    held: Option<RequestUnion>,
    /// The messages of all watches, each with its watch's id.
    messages: SelectAll<BoxStream<'static, (i64, Result<WatchMessage>)>>,
    states: BTreeMap<i64, WatchState>,
    /// The ids and charges of the watches that a compaction has ended. As at a member, they keep their ids until the caller cancels them.
    compacted: BTreeMap<i64, [Charge; 2]>,
    /// Where the search for an unused watch id begins.
    next_id: i64,
    /// Responses waiting to be sent. They all result from a single client request or watcher message.
    responses: VecDeque<WatchResponse>,
    progress: StreamProgress,
    /// When to ask again those watches that have not yet answered the caller's progress request.
    retry_at: Option<Instant>,
    /// When the local watches send their next periodic notification.
    notify_at: Instant,
}

impl WatchStream {
    /// Handles requests and the watchers' messages until there is a response to send.
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if self.requires_leader && self.client.are_watches_cut_off() {
                return Err(status(ApplyError::NoLeader.into()));
            }
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }

            // A cancellation or a progress request may refer to a watch that is still being created.
            let must_wait = !matches!(self.held, Some(RequestUnion::CreateRequest(_))) && !self.creations.is_empty();
            if !must_wait && let Some(request) = self.held.take() {
                self.take_request(request);
                continue;
            }

            let may_read = self.held.is_none() && self.creations.len() < CREATIONS_MAX;
            let request = poll_fn(|cx| self.requests.as_mut().map_or(Poll::Pending, |requests| requests.poll_next_unpin(cx)));
            tokio::select! {
                () = self.proxy.stop.cancelled() => return Err(status(Error::Stopped)),
                request = request, if may_read => match request.transpose()? {
                    Some(request) => self.held = request.request_union,
                    None => self.requests = None,
                },
                Some(creation) = self.creations.next() => {
                    let (request, charge, created) = creation.map_err(status)?;
                    self.finish_creation(request, charge, created)?;
                }
                Some((id, message)) = self.messages.next() => self.take_message(id, message)?,
                // The branch is disabled without `retry_at`, so `notify_at` is only a placeholder here.
                () = sleep_until(self.retry_at.unwrap_or(self.notify_at)), if self.retry_at.is_some() => self.request_owed_progress(),
                () = sleep_until(self.notify_at) => {
                    self.notify_at = Instant::now() + PROGRESS_INTERVAL;
                    self.request_progress(|_, state| state.is_local && state.request.progress_notify);
                }
                // Wakes the loop for the check at its top.
                () = tokio::time::sleep(LEADER_CHECK_INTERVAL), if self.requires_leader => {}
            }
        }
    }

    fn has_watch(&self, id: i64) -> bool {
        self.states.contains_key(&id) || self.compacted.contains_key(&id)
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: self.client.header(revision), watch_id, ..WatchResponse::default() }
    }

    /// The header revision for responses that are not tied to a specific revision.
    fn revision(&self) -> i64 {
        self.progress.sent().max(self.client.revision())
    }

    fn take_request(&mut self, request: RequestUnion) {
        match request {
            RequestUnion::CreateRequest(request) => {
                // The fields are copied, because a slice would keep the whole message in memory.
                let key_bytes = request.key.len() + request.range_end.len() + size_of_val(&request.filters[..]);
                let charged = self.account.memory.try_charge_watch(key_bytes).map(|charge| {
                    let key = Bytes::copy_from_slice(&request.key);
                    let range_end = Bytes::copy_from_slice(&request.range_end);
                    (WatchCreateRequest { key, range_end, ..request }, charge)
                });

                let proxy = self.proxy.clone();
                let client = self.client.clone();
                let account = self.account.clone();
                self.creations.push_back(Box::pin(async move {
                    let (request, charge) = charged?;
                    Ok((request.clone(), charge, create(&proxy, &client, request, account).await))
                }));
            }
            RequestUnion::CancelRequest(cancel) if self.has_watch(cancel.watch_id) => {
                self.end(WatchResponse { canceled: true, ..self.response(cancel.watch_id, self.revision()) });
            }
            RequestUnion::CancelRequest(_) => {}
            RequestUnion::ProgressRequest(_) => {
                self.progress.request();
                self.request_owed_progress();
            }
        }
    }

    /// Asks the watches that have not yet reported their progress for the caller's request, and schedules the next retry.
    fn request_owed_progress(&mut self) {
        self.request_progress(|id, _| self.progress.is_owed(id));
        self.retry_at = self.progress.next_retry().map(|delay| Instant::now() + delay);
    }

    fn request_progress(&self, is_wanted: impl Fn(i64, &WatchState) -> bool) {
        for (_, state) in self.states.iter().filter(|(id, state)| is_wanted(**id, state)) {
            lock(&state.watcher).request_progress();
        }
    }

    fn refuse(&mut self, cancel_reason: String) {
        self.responses.push_back(WatchResponse {
            created: true,
            canceled: true,
            cancel_reason,
            ..self.response(NO_WATCH, self.revision())
        });
    }

    fn finish_creation(&mut self, request: WatchCreateRequest, charge: [Charge; 2], created: Created) -> Result<(), Status> {
        let created = match created {
            Ok(_) if request.watch_id != 0 && self.has_watch(request.watch_id) => {
                Err(Error::Config("mvcc: duplicate watch ID provided on the WatchStream".into()))
            }
            Ok(_) if self.states.len() + self.compacted.len() >= WATCHES_MAX => Err(Error::Config(TOO_MANY_WATCHES.into())),
            created => created,
        };
        let (watcher, revision, is_local) = match created {
            Ok(created) => created,
            Err(err) => return cancel_reason(err).map(|reason| self.refuse(reason)),
        };

        // The ID 0 leaves the choice to the proxy.
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.has_watch(*id)).unwrap_or_default();
            self.next_id = id + 1;
        }

        // Register the watch with its first revision. A `start_revision` of 0 means the one after `revision`.
        self.progress.add(id, if request.start_revision == 0 { revision + 1 } else { request.start_revision.max(1) });
        let watcher = Arc::new(Mutex::new(watcher));
        let polled = watcher.clone();
        let (messages, abort) = stream::abortable(stream::poll_fn(move |cx| lock(&polled).poll_next_unpin(cx)));
        self.messages.push(messages.map(move |message| (id, message)).boxed());
        self.states.insert(id, WatchState { request, watcher, abort, is_local, charge });
        self.responses.push_back(WatchResponse { created: true, ..self.response(id, revision) });
        Ok(())
    }

    /// Removes a watch, and sends its last response. A pending progress request no longer waits for this watch.
    fn end(&mut self, last: WatchResponse) {
        self.compacted.remove(&last.watch_id);
        if let Some(state) = self.states.remove(&last.watch_id) {
            state.abort.abort();
            if last.compact_revision != 0 {
                self.compacted.insert(last.watch_id, state.charge);
            }
        }

        let answer = self.progress.remove(last.watch_id);
        self.responses.push_back(last);
        self.send_progress(answer);
    }

    fn take_message(&mut self, id: i64, message: Result<WatchMessage>) -> Result<(), Status> {
        let canceled = WatchResponse { canceled: true, ..self.response(id, self.revision()) };
        let Some(state) = self.states.get(&id) else { return Ok(()) };
        let WatchCreateRequest { fragment, progress_notify, .. } = state.request;
        let revision = message.as_ref().map_or(0, WatchMessage::revision);

        match message {
            Ok(WatchMessage::Events(events)) => {
                self.progress.record_events(id, revision);
                let head = self.response(id, revision);
                self.responses.extend(events::responses(&head, &events, fragment, &LIMITS));
            }
            Ok(WatchMessage::Progress { .. }) => {
                let answer = self.progress.record_progress(id, revision, progress_notify);
                self.send_progress(answer);
            }
            Ok(WatchMessage::Compacted { .. }) => {
                self.progress.record_compaction(id, revision);
                // As in etcd, the header of this response has the revision 0.
                self.end(WatchResponse { compact_revision: revision, header: self.client.header(0), ..canceled });
            }
            // The token was rejected when the watch was recreated after a failover. Close the stream, so that the caller opens a new stream
            // with a new token.
            Err(err @ Error::Apply(ApplyError::InvalidAuthToken | ApplyError::AuthOldRevision | ApplyError::UserEmpty)) => {
                return Err(Status::unavailable(format!("the watch needs a new login: {err}")));
            }
            Err(err) => self.end(WatchResponse { cancel_reason: cancel_reason(err)?, ..canceled }),
        }
        Ok(())
    }

    fn send_progress(&mut self, answer: Option<Answer>) {
        match answer {
            Some(Answer::Stream(revision)) => self.responses.push_back(self.response(NO_WATCH, revision)),
            Some(Answer::Separate(positions)) => {
                for (id, revision) in positions {
                    self.responses.push_back(self.response(id, revision));
                }
            }
            None => {}
        }
    }
}

/// Creates a watch at the mirror if possible, and otherwise at the store.
async fn create(proxy: &Proxy, client: &Client, request: WatchCreateRequest, account: Account) -> Created {
    if let Some(mirror) = &proxy.mirror {
        // Give the mirror a moment to catch up with the last write through this proxy.
        proxy.await_own_writes(client).await;
        if let Some((watcher, revision)) = client.watch_from(mirror, &request, account.clone()).await {
            return Ok((watcher, revision, true));
        }
    }

    let is_from_now = request.start_revision == 0;
    let mut watcher = client.forward_watch(request, account);
    // `is_for_host` means that the callers are in this process. Their watches have no timeout: such a caller has no other endpoint to try,
    // and its client library may not reopen the stream.
    let limit = if proxy.is_for_host { Duration::MAX } else { CREATE_TIMEOUT };
    let start = unless_silent(limit, watcher.started()).await.ok_or(Error::Timeout)??;
    // `start` is the watch's first revision. For a watch that starts now, the response has the revision just before it.
    Ok((watcher, if is_from_now { start - 1 } else { client.revision() }, false))
}

/// Converts an error to the cancel reason that the store would send. A transient error is returned as `Err` instead, which closes the
/// stream, because a new stream may succeed.
fn cancel_reason(err: Error) -> Result<String, Status> {
    match err {
        err if err.is_transient() => Err(status(err)),
        Error::Config(reason) | Error::Refused { message: reason, .. } => Ok(reason),
        Error::Apply(ApplyError::Compacted) => Ok(ApplyError::Compacted.to_string()),
        Error::Apply(err) => Ok(err.as_status_text()),
        err => Ok(err.to_string()),
    }
}
