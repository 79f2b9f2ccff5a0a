//! A watch that survives the failure of connections and members.
//!
//! Each watch has a task that reads its stream and tracks the next revision to deliver. If the stream breaks, the task recreates the watch
//! on the next member, starting at that revision. Fragments are joined before they are delivered, so a failure between two fragments
//! neither loses nor repeats events.
//!
//! # Invariants
//! - No event with a revision below `next` is delivered, and no event at or above `next` is skipped.
//! - `next` advances with the last delivered event or progress notification. It does not follow the header of a message with events,
//!   because that header carries the current revision even if the member is still catching up.
//! - Nothing from a stream is delivered before the store has passed the checks of the [`SeenHistory`].

use std::time::Duration;

use futures_util::stream;
use tokio::sync::{mpsc, watch};
use tonic::{Status, Streaming};

use super::auth::{TOKEN_RETRIES_MAX, TokenVersion};
use super::connections::MemberConnection;
use super::failure::{CallFailure, classify};
use super::seen_history::SeenHistory;
use super::{RemoteBackend, with_leader};
use crate::client::events::{EventKind, WatchEvent, WatchMessage, cancelled, decode};
use crate::client::runtime::Task;
use crate::client::{RETRY_BACKOFF, revision_of};
use crate::error::{ApplyError, Error, ErrorKind, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::watch_client::WatchClient;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use crate::proto::mvccpb::Event;
use crate::proto::mvccpb::event::EventType;
use crate::util::sync::lock;

/// Maximum messages buffered for the caller. When full, the stream is not read, and the member buffers events as for any slow client.
const MESSAGES_MAX: usize = 16;

/// Maximum size of the events of one revision, with the previous values. They are delivered in one message, so all of them are in memory.
/// The limit is large enough for a request that deletes every key. If the limit is exceeded, the watch fails with `ResponseTooLarge`.
const REVISION_BYTES_MAX: usize = 1 << 30;

/// Timeout for a member to create a watch. After that the next member is tried.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::client) struct RemoteWatch {
    messages: mpsc::Receiver<Result<WatchMessage>>,
    /// Whether the final message has been received.
    has_ended: bool,
    /// Requests for progress notifications. A single queued request stands for any number of requests.
    progress_requests: mpsc::Sender<()>,
    started: watch::Receiver<Option<i64>>,
    #[allow(dead_code, reason = "the task is aborted when this is dropped")]
    task: Option<Task>,
}

impl RemoteWatch {
    pub fn start(remote: RemoteBackend, request: WatchCreateRequest, seen: SeenHistory) -> Self {
        let runtime = remote.timers.runtime().clone();
        let (task, mut watch) = WatchTask::new(remote, request, seen);
        watch.task = Some(Task::spawn(&runtime, task.run()));
        watch
    }

    /// The first revision, if the watch has been created.
    pub fn start_revision(&self) -> Option<i64> {
        *self.started.borrow()
    }

    pub async fn started(&mut self) -> Result<i64> {
        if let Ok(start) = self.started.wait_for(Option::is_some).await {
            return start.ok_or(Error::Stopped);
        }
        // The task exited before the watch was created; its last message has the reason.
        match self.next().await? {
            Some(message) => Err(Error::Failed(format!("received {message:?} before the watch was created"))),
            None => Err(Error::Stopped),
        }
    }

    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        if self.has_ended {
            return Ok(None);
        }
        match self.messages.recv().await {
            Some(message) => {
                self.has_ended = matches!(message, Err(_) | Ok(WatchMessage::Compacted { .. }));
                message.map(Some)
            }
            // The task was cancelled with its runtime.
            None => Err(Error::Stopped),
        }
    }

    pub fn request_progress(&mut self) {
        // If the channel is full, a request is pending already.
        let _ = self.progress_requests.try_send(());
    }
}

struct WatchTask {
    remote: RemoteBackend,
    request: WatchCreateRequest,
    /// The first revision that has not been delivered. 0 means the first revision after the watch is created.
    next: i64,
    seen: SeenHistory,
    messages: mpsc::Sender<Result<WatchMessage>>,
    progress_requests: mpsc::Receiver<()>,
    started: watch::Sender<Option<i64>>,
    /// Whether a progress notification was requested and has not arrived.
    wants_progress: bool,
    /// The events of the last revision of an incomplete message, held back because more events of that revision may follow. Limited to
    /// [`REVISION_BYTES_MAX`].
    pending: Vec<WatchEvent>,
    pending_bytes: usize,
    /// The token that the watch was created with.
    token_version: Option<TokenVersion>,
    /// Consecutive rejections of the token.
    token_retries: u32,
}

/// The memory that an event uses.
fn size_of_event(event: &WatchEvent) -> usize {
    let size_of_kv = |kv: &KeyValue| kv.key.len() + kv.value.len();
    size_of::<WatchEvent>() + size_of_kv(&event.kv) + event.prev_kv.as_ref().map_or(0, size_of_kv)
}

/// Why a stream ended.
enum StreamEnd {
    /// The watch has ended, or was dropped.
    Finished,
    /// The watch has to be recreated on the next member.
    Broken(Error),
    /// The watch has to be created again, because history that it has already delivered was compacted.
    ReplayCompacted,
    /// The token or the user was rejected.
    Unauthorized(Error),
}

impl WatchTask {
    /// Returns the task, which the caller must spawn, and the watch that it feeds.
    fn new(remote: RemoteBackend, request: WatchCreateRequest, seen: SeenHistory) -> (WatchTask, RemoteWatch) {
        let (messages, message_receiver) = mpsc::channel(MESSAGES_MAX);
        let (progress_sender, progress_requests) = mpsc::channel(1);
        let (started, started_receiver) = watch::channel(None);
        let task = WatchTask {
            remote,
            next: request.start_revision,
            request,
            seen,
            messages,
            progress_requests,
            started,
            wants_progress: false,
            pending: Vec::new(),
            pending_bytes: 0,
            token_version: None,
            token_retries: 0,
        };
        let watch = RemoteWatch {
            messages: message_receiver,
            has_ended: false,
            progress_requests: progress_sender,
            started: started_receiver,
            task: None,
        };
        (task, watch)
    }

    async fn run(mut self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let err = match self.remote.connection().await {
                Err(err) => err,
                Ok(connection) => {
                    let before = self.next;
                    match self.follow(&connection).await {
                        StreamEnd::Finished => return,
                        StreamEnd::ReplayCompacted => continue,
                        StreamEnd::Unauthorized(err) => {
                            self.token_retries += 1;
                            let version = self.token_version.filter(|_| self.token_retries <= TOKEN_RETRIES_MAX);
                            if !version.is_some_and(|version| connection.channel.invalidate_token(version, &err)) {
                                self.finish(Err(err)).await;
                                return;
                            }
                            err
                        }
                        StreamEnd::Broken(err) => {
                            self.remote.shared.connections.discard(&connection);
                            if self.next > before {
                                backoff.reset();
                            }
                            err
                        }
                    }
                }
            };
            tracing::debug!(error = %err, next = self.next, "recreating a watch");
            let pause = self.remote.timers.sleep(backoff.next_jittered());
            tokio::select! {
                paused = pause => if paused.is_err() { return },
                () = self.messages.closed() => return,
            }
        }
    }

    /// Creates the watch on a member, and delivers its messages.
    async fn follow(&mut self, connection: &MemberConnection) -> StreamEnd {
        self.pending.clear();
        self.pending_bytes = 0;
        let (requests, receiver) = mpsc::channel(2);
        let timers = self.remote.timers.clone();
        let created = timers.timeout(Some(CREATE_TIMEOUT), self.create(connection, &requests, receiver)).await;
        let mut responses = match created {
            Ok(Ok(responses)) => responses,
            Ok(Err(status)) => return self.stream_error(&status).await,
            Err(Error::Timeout) => return StreamEnd::Broken(Error::Timeout),
            // The runtime is shutting down. Without a final message the caller gets `Stopped`.
            Err(_) => return StreamEnd::Finished,
        };
        loop {
            tokio::select! {
                biased;
                () = self.messages.closed() => return StreamEnd::Finished,
                Some(()) = self.progress_requests.recv() => {
                    self.wants_progress = true;
                    request_progress(&requests);
                }
                response = responses.message() => match response {
                    Ok(Some(response)) => if let Some(end) = self.handle(response, &requests).await {
                        return end;
                    },
                    Ok(None) => return StreamEnd::Broken(Error::Unavailable("the watch stream was closed".into())),
                    Err(status) => return self.stream_error(&status).await,
                }
            }
        }
    }

    async fn create(
        &mut self,
        connection: &MemberConnection,
        requests: &mpsc::Sender<WatchRequest>,
        receiver: mpsc::Receiver<WatchRequest>,
    ) -> Result<Streaming<WatchResponse>, Status> {
        self.token_version = Some(connection.channel.authenticate().await?);
        let start_revision = self.seen.replay_from(self.next);
        let create = WatchCreateRequest { start_revision, watch_id: 0, fragment: true, ..self.request.clone() };
        // The channel is new, so there is space.
        let _ = requests.try_send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        let requests = stream::unfold(receiver, |mut requests| async move { requests.recv().await.map(|request| (request, requests)) });
        let mut client = WatchClient::new(connection.channel.clone()).max_decoding_message_size(usize::MAX);
        let mut request = with_leader(requests);
        request.metadata_mut().insert(crate::api::watch::REPORT_REWINDS, tonic::metadata::AsciiMetadataValue::from_static("true"));
        Ok(client.watch(request).await?.into_inner())
    }

    /// Ends the watch if the error is definitive; otherwise reports why the stream must be recreated.
    async fn stream_error(&self, status: &Status) -> StreamEnd {
        match classify(status) {
            CallFailure::Final(err) => self.finish(Err(err)).await,
            CallFailure::Unauthorized(err) => StreamEnd::Unauthorized(err),
            CallFailure::NotExecuted(err) | CallFailure::Unknown(err) => StreamEnd::Broken(err),
        }
    }

    /// Delivers the last message.
    async fn finish(&self, last: Result<WatchMessage>) -> StreamEnd {
        let _ = self.messages.send(last).await;
        StreamEnd::Finished
    }

    async fn handle(&mut self, response: WatchResponse, requests: &mpsc::Sender<WatchRequest>) -> Option<StreamEnd> {
        let revision = revision_of(&response.header);
        if response.canceled {
            // A cancellation with a reason comes from a test server, and does not mean that the replayed history was compacted.
            let is_replayed = (self.seen.replay_from(self.next) + 1..=self.next).contains(&response.compact_revision);
            return Some(if is_replayed && response.cancel_reason.is_empty() {
                self.seen.quiet_after = response.compact_revision - 1;
                StreamEnd::ReplayCompacted
            } else if response.compact_revision > 0 {
                self.finish(Ok(WatchMessage::Compacted { revision: response.compact_revision })).await
            } else {
                match cancelled(response.created, response.cancel_reason) {
                    err if err.kind() == ErrorKind::PermissionDenied => StreamEnd::Unauthorized(err),
                    err => self.finish(Err(err)).await,
                }
            });
        }
        if response.created {
            self.remote.note_revision(&response.header);
            self.token_retries = 0;
            if self.next == 0 {
                self.next = revision + 1;
            }
            let divergence = self.seen.find_divergence(&self.remote, &self.request).await;
            let next = self.next;
            self.started.send_if_modified(|started| started.is_none() && started.replace(next).is_none());
            match divergence {
                Ok(None) => self.seen.record_start(next, revision),
                Ok(Some(revision)) => return Some(self.finish_restored(revision).await),
                Err(err) if err.kind() == ErrorKind::PermissionDenied => return Some(StreamEnd::Unauthorized(err)),
                Err(err) if err.is_transient() || err.kind() == ErrorKind::FutureRevision => return Some(StreamEnd::Broken(err)),
                Err(err) => return Some(self.finish(Err(err)).await),
            }
            self.seen.cluster = response.header.map_or(0, |header| header.cluster_id);
            if self.wants_progress {
                request_progress(requests);
            }
            return None;
        }
        if response.events.is_empty() && self.pending.is_empty() && !response.fragment {
            self.next = self.next.max(revision + 1);
            self.wants_progress = false;
            return self.deliver(WatchMessage::Progress { revision }).await;
        }
        let events = match response.events.iter().map(decode_event).collect::<Result<Vec<_>>>() {
            Ok(events) => events,
            Err(err) => return Some(self.finish(Err(err)).await),
        };
        if !self.check_replayed(&events) {
            return Some(self.finish_restored(revision).await);
        }
        match self.complete_revisions(events, response.fragment) {
            Ok(events) if events.is_empty() => None,
            Ok(events) => self.deliver(WatchMessage::Events(events)).await,
            Err(err) => Some(self.finish(Err(err)).await),
        }
    }

    /// Ends the watch because the store was restored from a backup. `revision` is the store's current revision.
    async fn finish_restored(&self, revision: i64) -> StreamEnd {
        tracing::warn!(seen = self.seen.revision, revision, "a watch has ended because the store was restored from a backup");
        lock(&self.remote.shared.header).revision = revision;
        self.finish(Ok(WatchMessage::Compacted { revision })).await
    }

    /// Returns whether the events below `next` agree with the history that the watch has seen.
    fn check_replayed(&mut self, events: &[WatchEvent]) -> bool {
        let replayed = &events[..events.partition_point(|event| event.kv.mod_revision < self.next)];
        let is_known = replayed.last().is_none_or(|last| last.kv.mod_revision <= self.seen.quiet_after.max(self.seen.listed));
        self.seen.record_events(replayed);
        is_known
    }

    /// Buffers the events that were not delivered yet, and returns the events of all complete revisions. If the message continues in
    /// another fragment, its last revision may be incomplete.
    fn complete_revisions(&mut self, events: Vec<WatchEvent>, is_continued: bool) -> Result<Vec<WatchEvent>> {
        for event in events.into_iter().filter(|event| event.kv.mod_revision >= self.next) {
            self.pending_bytes += size_of_event(&event);
            self.pending.push(event);
        }
        let complete = match self.pending.last().map(|last| last.kv.mod_revision) {
            // The events are sorted by revision.
            Some(last) if is_continued => self.pending.partition_point(|event| event.kv.mod_revision < last),
            _ => self.pending.len(),
        };
        let rest = self.pending.split_off(complete);
        let events = std::mem::replace(&mut self.pending, rest);
        self.pending_bytes = self.pending_bytes.saturating_sub(events.iter().map(size_of_event).sum());
        if self.pending_bytes > REVISION_BYTES_MAX {
            return Err(ApplyError::ResponseTooLarge.into());
        }
        if let Some(last) = events.last() {
            self.next = last.kv.mod_revision + 1;
        }
        Ok(events)
    }

    async fn deliver(&mut self, message: WatchMessage) -> Option<StreamEnd> {
        self.seen.record(&message);
        if message.revision() >= self.seen.listed {
            // The events before the listing have all been replayed.
            self.seen.listed = 0;
        }
        self.messages.send(Ok(message)).await.err().map(|_| StreamEnd::Finished)
    }
}

fn decode_event(event: &Event) -> Result<WatchEvent> {
    let kv = decode(event.kv.as_ref().ok_or_else(|| Error::Failed("received an event without a key".into()))?)?;
    let kind = if event.r#type == EventType::Delete as i32 { EventKind::Delete } else { EventKind::Put };
    Ok(WatchEvent { kind, kv, prev_kv: event.prev_kv.as_ref().map(decode).transpose()? })
}

fn request_progress(requests: &mpsc::Sender<WatchRequest>) {
    // If the channel is full, a request is pending already.
    let _ = requests.try_send(WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::remote::RemoteOptions;
    use crate::client::runtime::RuntimeShutdown;
    use crate::config::Url;

    fn event(revision: i64, key: &'static str) -> WatchEvent {
        let kv = KeyValue { key: key.into(), mod_revision: revision, ..KeyValue::default() };
        WatchEvent { kind: EventKind::Put, kv, prev_kv: None }
    }

    /// A task that does not run, and its watch.
    fn task(next: i64) -> (WatchTask, RemoteWatch) {
        let remote = RemoteBackend::new(Vec::<Url>::new().into(), RemoteOptions::default(), RuntimeShutdown::default()).unwrap();
        WatchTask::new(remote, WatchCreateRequest { start_revision: next, ..WatchCreateRequest::default() }, SeenHistory::default())
    }

    #[tokio::test]
    async fn fragments_are_joined_by_revision() {
        let (mut task, _watch) = task(5);
        let revisions = |events: Vec<WatchEvent>| events.iter().map(|event| event.kv.mod_revision).collect::<Vec<_>>();
        // A revision that was delivered before, and the beginning of an incomplete one.
        let events = task.complete_revisions(vec![event(4, "a"), event(5, "a"), event(6, "a"), event(7, "a")], true).unwrap();
        assert_eq!((revisions(events), task.next, task.pending.len()), (vec![5, 6], 7, 1));
        let events = task.complete_revisions(vec![event(7, "b")], true).unwrap();
        assert_eq!((revisions(events), task.next, task.pending.len()), (vec![], 7, 2));
        let events = task.complete_revisions(vec![event(7, "c"), event(8, "a")], true).unwrap();
        assert_eq!((revisions(events), task.next, task.pending.len()), (vec![7, 7, 7], 8, 1));
        let events = task.complete_revisions(vec![event(8, "b")], false).unwrap();
        assert_eq!((revisions(events), task.next, task.pending_bytes), (vec![8, 8], 9, 0));
        // More than the limit for one revision.
        assert!(task.complete_revisions(vec![event(9, "a")], true).unwrap().is_empty());
        task.pending_bytes += REVISION_BYTES_MAX;
        let refused = task.complete_revisions(vec![event(9, "b")], true).unwrap_err();
        assert!(matches!(refused, Error::Apply(ApplyError::ResponseTooLarge)), "{refused}");
    }

    #[tokio::test]
    async fn cancellations_are_classified() {
        let cases = [
            (true, "mvcc: watcher range is empty", "Config"),
            (true, "etcdserver: permission denied", "unauthorized"),
            (true, "rpc error: code = PermissionDenied desc = etcdserver: permission denied", "unauthorized"),
            (true, "etcdserver: mvcc: required revision is a future revision", "Apply"),
            (false, "etcdserver: corrupt cluster", "Apply"),
            (false, "the server has had enough", "Refused"),
            (false, "", "Refused"),
        ];
        for (created, reason, expected) in cases {
            let (mut task, mut watch) = task(1);
            let (requests, _receiver) = mpsc::channel(2);
            let response = WatchResponse { created, canceled: true, cancel_reason: reason.into(), ..WatchResponse::default() };
            let end = task.handle(response, &requests).await;
            if expected == "unauthorized" {
                assert!(matches!(end, Some(StreamEnd::Unauthorized(Error::Apply(ApplyError::PermissionDenied)))), "{reason}");
                continue;
            }
            assert!(matches!(end, Some(StreamEnd::Finished)));
            let error = format!("{:?}", watch.next().await.unwrap_err());
            assert!(error.starts_with(expected), "{reason}: {error}");
        }
    }
}
