//! A proxy's Watch service. Each watch on a stream has its own [`Watcher`], which watches either the mirror or the store.
//!
//! # Invariants
//! - Create requests are answered in order, because clients rely on the order to match responses to requests. No further request is
//!   therefore read while a create request waits for the store.
//! - A progress response for the stream is sent after all events up to its revision, and before any later event. Clients resume from that
//!   revision.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{FutureExt, Stream, StreamExt};
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use super::Proxy;
use crate::api::{Credentials, status};
use crate::client::{Client, EventKind, WatchEvent, WatchMessage, Watcher};
use crate::error::{ApplyError, Error, Result};
use crate::mvcc::watch::{LIMITS, NO_WATCH};
use crate::proto::EncodedKv;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::watch_server::Watch;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::proto::mvccpb::Event;
use crate::proto::mvccpb::event::EventType;

/// Maximum watches per stream. Each forwarded watch opens its own stream to the store, and a quorate member allows 16,384 streams per
/// connection.
const WATCHES_MAX: usize = 10_000;

/// How long a create request may wait for the store. On timeout the stream is closed, and the caller opens a new stream.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a stream that requires a leader checks whether the store is unreachable, and how often local watches report their progress.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct WatchService(pub Arc<Proxy>);

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let client = self.0.client_for(&request.extensions().get::<Credentials>().cloned().unwrap_or_default());
        let requires_leader = request.metadata().get("hasleader").is_some_and(|value| value == "true");
        let stream = WatchStream {
            proxy: self.0.clone(),
            client,
            requires_leader,
            requests: Some(request.into_inner()),
            creation: None,
            watches: SelectAll::new(),
            states: BTreeMap::new(),
            next_id: 0,
            responses: VecDeque::new(),
            delivered: 0,
            progress_at: tokio::time::Instant::now() + PROGRESS_INTERVAL,
        };
        Ok(Response::new(stream::try_unfold(stream, |mut stream| async { stream.next().await.map(|next| Some((next, stream))) }).boxed()))
    }
}

/// A stream of one watch's messages, each tagged with the watch id. The stream ends once `watcher` is `None`.
struct OpenWatch {
    id: i64,
    watcher: Option<Watcher>,
}

impl Stream for OpenWatch {
    type Item = (i64, Result<WatchMessage>);

    fn poll_next(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(watcher) = &mut self.watcher else { return Poll::Ready(None) };
        Poll::Ready(ready!(watcher.poll_next_unpin(cx)).map(|message| (self.id, message)))
    }
}

struct WatchState {
    request: WatchCreateRequest,
    is_local: bool,
    /// All events up to this revision were sent.
    position: i64,
    /// Whether this watch has yet to report its progress before the stream's progress request can be answered.
    owes_progress: bool,
}

/// The result of creating a watch: the watcher, the revision for the response, and whether the watch is local.
type Created = Result<(Watcher, i64, bool)>;

struct WatchStream {
    proxy: Arc<Proxy>,
    client: Client,
    requires_leader: bool,
    /// `None` once the caller has closed its side.
    requests: Option<Streaming<WatchRequest>>,
    creation: Option<BoxFuture<'static, (WatchCreateRequest, Created)>>,
    watches: SelectAll<OpenWatch>,
    states: BTreeMap<i64, WatchState>,
    next_id: i64,
    /// Responses waiting to be sent. They all result from a single client request or watcher message.
    responses: VecDeque<WatchResponse>,
    /// The highest revision of any event that was sent.
    delivered: i64,
    progress_at: tokio::time::Instant,
}

impl WatchStream {
    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if self.requires_leader && self.client.is_store_lost() {
                return Err(status(ApplyError::NoLeader.into()));
            }
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            let is_creating = self.creation.is_some();
            let request = poll_fn(|cx| self.requests.as_mut().map_or(Poll::Pending, |requests| requests.poll_next_unpin(cx)));
            let created = poll_fn(|cx| self.creation.as_mut().map_or(Poll::Pending, |creation| creation.poll_unpin(cx)));
            tokio::select! {
                () = self.proxy.stop.cancelled() => return Err(status(Error::Stopped)),
                request = request, if !is_creating => match request.transpose()? {
                    Some(request) => self.take_request(request),
                    None => self.requests = None,
                },
                (request, created) = created => self.finish_creation(request, created)?,
                Some((id, message)) = self.watches.next() => self.take_message(id, message)?,
                () = tokio::time::sleep_until(self.progress_at) => {
                    self.progress_at = tokio::time::Instant::now() + PROGRESS_INTERVAL;
                    self.request_progress(|state| state.is_local && state.request.progress_notify);
                }
                () = tokio::time::sleep(LEADER_CHECK_INTERVAL), if self.requires_leader => {}
            }
        }
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: self.client.header(revision), watch_id, ..WatchResponse::default() }
    }

    /// The header revision for responses that are not tied to a specific revision.
    fn revision(&self) -> i64 {
        self.delivered.max(self.client.revision())
    }

    fn take_request(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) if request.watch_id != 0 && self.states.contains_key(&request.watch_id) => {
                self.refuse("mvcc: duplicate watch ID provided on the WatchStream".into());
            }
            Some(RequestUnion::CreateRequest(_)) if self.states.len() >= WATCHES_MAX => self.refuse("etcdserver: too many watches".into()),
            Some(RequestUnion::CreateRequest(request)) => {
                let proxy = self.proxy.clone();
                let client = self.client.clone();
                self.creation = Some(Box::pin(async move { (request.clone(), create(&proxy, &client, request).await) }));
            }
            Some(RequestUnion::CancelRequest(cancel)) if self.states.contains_key(&cancel.watch_id) => {
                self.end(WatchResponse { canceled: true, ..self.response(cancel.watch_id, self.revision()) });
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.states.values_mut().for_each(|state| state.owes_progress = true);
                self.request_progress(|_| true);
            }
            Some(RequestUnion::CancelRequest(_)) | None => {}
        }
    }

    fn request_progress(&mut self, is_wanted: impl Fn(&WatchState) -> bool) {
        let wanted = self.watches.iter_mut().filter(|watch| self.states.get(&watch.id).is_some_and(&is_wanted));
        wanted.filter_map(|watch| watch.watcher.as_mut()).for_each(Watcher::request_progress);
    }

    fn refuse(&mut self, cancel_reason: String) {
        self.responses.push_back(WatchResponse {
            created: true,
            canceled: true,
            cancel_reason,
            ..self.response(NO_WATCH, self.revision())
        });
    }

    fn finish_creation(&mut self, request: WatchCreateRequest, created: Created) -> Result<(), Status> {
        self.creation = None;
        let (watcher, revision, is_local) = match created {
            Ok(created) => created,
            Err(err) => return cancel_reason(err).map(|reason| self.refuse(reason)),
        };
        let mut id = request.watch_id;
        if id == 0 {
            id = (self.next_id..).find(|id| !self.states.contains_key(id)).unwrap_or_default();
            self.next_id = id + 1;
        }
        let position = if request.start_revision == 0 { revision } else { request.start_revision - 1 };
        self.states.insert(id, WatchState { request, is_local, position, owes_progress: false });
        self.watches.push(OpenWatch { id, watcher: Some(watcher) });
        self.responses.push_back(WatchResponse { created: true, ..self.response(id, revision) });
        Ok(())
    }

    /// Removes a watch, and sends its last response. A pending progress request no longer waits for this watch.
    fn end(&mut self, last: WatchResponse) {
        let owed_progress = self.states.remove(&last.watch_id).is_some_and(|state| state.owes_progress);
        for watch in self.watches.iter_mut().filter(|watch| watch.id == last.watch_id) {
            // The progress request wakes the `OpenWatch` stream, which then ends because its watcher is gone.
            watch.watcher.take().iter_mut().for_each(Watcher::request_progress);
        }
        self.responses.push_back(last);
        if owed_progress {
            self.finish_progress();
        }
    }

    fn take_message(&mut self, id: i64, message: Result<WatchMessage>) -> Result<(), Status> {
        let canceled = WatchResponse { canceled: true, ..self.response(id, self.revision()) };
        let Some(state) = self.states.get_mut(&id) else { return Ok(()) };
        state.position = state.position.max(message.as_ref().map_or(0, WatchMessage::revision));
        let position = state.position;
        let is_fragmented = state.request.fragment;
        match message {
            Ok(WatchMessage::Events(events)) => {
                self.delivered = self.delivered.max(position);
                self.send_events(self.response(id, position), events, is_fragmented);
            }
            Ok(WatchMessage::Progress { .. }) if std::mem::take(&mut state.owes_progress) => self.finish_progress(),
            Ok(WatchMessage::Progress { revision }) if state.request.progress_notify && revision == position => {
                self.responses.push_back(self.response(id, position));
            }
            Ok(WatchMessage::Progress { .. }) => {}
            Ok(WatchMessage::Compacted { revision }) => self.end(WatchResponse { compact_revision: revision, ..canceled }),
            // The token was rejected when the watch was recreated after a failover. Close the stream, so that the caller opens a new stream
            // with a new token.
            Err(err @ Error::Apply(ApplyError::InvalidAuthToken | ApplyError::AuthOldRevision | ApplyError::UserEmpty)) => {
                return Err(Status::unavailable(format!("the watch needs a new login: {err}")));
            }
            Err(err) => self.end(WatchResponse { cancel_reason: cancel_reason(err)?, ..canceled }),
        }
        Ok(())
    }

    /// Answers a progress request once all watches have reported their progress.
    fn finish_progress(&mut self) {
        if self.states.values().any(|state| state.owes_progress) {
            return;
        }
        match self.states.values().map(|state| state.position).min() {
            Some(revision) if revision >= self.delivered => self.responses.push_back(self.response(NO_WATCH, revision)),
            // As in etcd, the request goes unanswered if the stream's watches are not in sync.
            _ => {}
        }
    }

    fn send_events(&mut self, head: WatchResponse, events: Vec<WatchEvent>, is_fragmented: bool) {
        let mut response = head.clone();
        let mut bytes = 0;
        for WatchEvent { kind, kv, prev_kv } in events {
            let kind = if kind == EventKind::Delete { EventType::Delete } else { EventType::Put };
            let event = Event { r#type: kind as i32, kv: Some(EncodedKv::encode(&kv)), prev_kv: prev_kv.as_ref().map(EncodedKv::encode) };
            if is_fragmented && bytes > 0 && bytes + event.encoded_len() > LIMITS.fragment_bytes {
                self.responses.push_back(WatchResponse { fragment: true, ..std::mem::replace(&mut response, head.clone()) });
                bytes = 0;
            }
            bytes += event.encoded_len();
            response.events.push(event);
        }
        self.responses.push_back(response);
    }
}

async fn create(proxy: &Proxy, client: &Client, request: WatchCreateRequest) -> Created {
    if let Some(mirror) = &proxy.mirror {
        proxy.await_own_writes().await;
        if let Some((watcher, revision)) = client.watch_from(mirror, &request).await {
            return Ok((watcher, revision, true));
        }
    }
    let is_from_now = request.start_revision == 0;
    let mut watcher = client.watch(request)?;
    let start = tokio::time::timeout(CREATE_TIMEOUT, watcher.started()).await.map_err(|_| Error::Timeout)??;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::RemoteOptions;
    use crate::config::Url;

    #[tokio::test]
    async fn progress_is_answered_when_last_owing_watch_ends() {
        // The client only supplies response headers, so the store never has to respond.
        let store = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url: Url = format!("http://{}", store.local_addr().unwrap()).parse().unwrap();
        let client = Client::remote(vec![url], RemoteOptions::default()).unwrap();
        let state = |owes_progress| WatchState { request: WatchCreateRequest::default(), is_local: false, position: 7, owes_progress };
        let mut stream = WatchStream {
            proxy: Arc::new(Proxy::new(client.clone(), None)),
            client,
            requires_leader: false,
            requests: None,
            creation: None,
            watches: SelectAll::new(),
            states: BTreeMap::from([(1, state(true)), (2, state(true)), (3, state(false)), (4, state(false))]),
            next_id: 5,
            responses: VecDeque::new(),
            delivered: 7,
            progress_at: tokio::time::Instant::now(),
        };
        for watch_id in 1..=3 {
            stream.end(WatchResponse { watch_id, canceled: true, ..WatchResponse::default() });
        }
        let ids: Vec<i64> = stream.responses.iter().map(|response| response.watch_id).collect();
        assert_eq!(ids, [1, 2, NO_WATCH, 3]);
    }
}
