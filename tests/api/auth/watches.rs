//! An authenticated Watch stream whose responses are collected by a task. `harness::watch` has the unauthenticated version.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, Instant};

use harness::pb::watch_request::RequestUnion;
use harness::pb::*;
use harness::render;
use harness::users::User;
use harness::watch::is_progress;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Timeout for an expected response. Only a broken server reaches it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between progress requests. They are repeated because etcd drops them while a watch of the stream is catching up.
const PROGRESS_RETRY: Duration = Duration::from_millis(20);

pub struct UserStream {
    requests: mpsc::Sender<WatchRequest>,
    answers: mpsc::UnboundedReceiver<Result<WatchResponse, Status>>,
    /// Responses received but not yet returned.
    seen: Vec<WatchResponse>,
    /// The IDs of the active watches.
    open: BTreeSet<i64>,
    pub ended: Option<Option<Status>>,
}

impl UserStream {
    /// Opens the stream lazily, with its first request, because etcd sends nothing before that request, not even headers, and the client
    /// would time out waiting for them.
    pub fn open(user: &User) -> UserStream {
        let mut client = user.watch();
        let (requests, mut to_send) = mpsc::channel(256);
        let (deliver, answers) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let Some(first) = to_send.recv().await else { return };
            let to_send = tokio_stream::once(first).chain(ReceiverStream::new(to_send));
            let mut stream = match client.watch(to_send).await {
                Ok(answer) => answer.into_inner(),
                Err(status) => return drop(deliver.send(Err(status))),
            };
            while let Some(answer) = stream.message().await.transpose() {
                let is_over = answer.is_err();
                if deliver.send(answer).is_err() || is_over {
                    return;
                }
            }
        });
        UserStream { requests, answers, seen: Vec::new(), open: BTreeSet::new(), ended: None }
    }

    async fn send(&self, request: RequestUnion) {
        // If the server has closed the stream, the receiving side reports it.
        let _ = self.requests.send(WatchRequest { request_union: Some(request) }).await;
    }

    /// Returns the first matching response, or `None` on timeout or if the stream closes. Other responses stay queued.
    async fn next(&mut self, limit: Duration, matches: impl Fn(&WatchResponse) -> bool) -> Option<WatchResponse> {
        let deadline = Instant::now() + limit;
        let mut from = 0;
        loop {
            if let Some(at) = self.seen[from..].iter().position(&matches) {
                return Some(self.seen.remove(from + at));
            }
            from = self.seen.len();
            if self.ended.is_some() {
                return None;
            }
            match tokio::time::timeout(deadline.saturating_duration_since(Instant::now()), self.answers.recv()).await {
                Ok(Some(Ok(answer))) => self.seen.push(answer),
                Ok(Some(Err(status))) => self.ended = Some(Some(status)),
                Ok(None) => self.ended = Some(None),
                Err(_) => return None,
            }
        }
    }

    /// Creates a watch. Returns `None` if the stream closes without a response.
    pub async fn create(&mut self, request: WatchCreateRequest) -> Option<WatchResponse> {
        self.send(RequestUnion::CreateRequest(request.clone())).await;
        let created = self.next(RESPONSE_TIMEOUT, |answer| answer.created).await;
        assert!(created.is_some() || self.ended.is_some(), "no response to {request:?}");
        if let Some(created) = created.as_ref().filter(|created| !created.canceled) {
            self.open.insert(created.watch_id);
        }
        created
    }

    pub async fn cancel(&mut self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })).await;
        let canceled = self.next(RESPONSE_TIMEOUT, |answer| answer.canceled && answer.watch_id == watch_id).await;
        assert!(canceled.is_some(), "no confirmation that watch {watch_id} is canceled: {:?}", self.ended);
        self.open.remove(&watch_id);
    }

    /// Waits for all events up to `revision`, which must be newer than every watch, and prints them by watch.
    pub async fn events(&mut self, revision: i64) -> String {
        let reached = |answer: &WatchResponse| is_progress(answer) && answer.header.as_ref().is_some_and(|h| h.revision >= revision);
        let began = Instant::now();
        // A stream without a watch has no events, and is sent no progress notification.
        while !self.open.is_empty() && self.ended.is_none() {
            self.send(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
            if self.next(PROGRESS_RETRY, reached).await.is_some() {
                break;
            }
            assert!(began.elapsed() < RESPONSE_TIMEOUT, "no progress notification for revision {revision}; open: {:?}", self.open);
        }
        let mut by_watch: BTreeMap<i64, String> = BTreeMap::new();
        for answer in self.seen.drain(..).filter(|answer| !is_progress(answer)) {
            let lines = by_watch.entry(answer.watch_id).or_default();
            if answer.canceled {
                self.open.remove(&answer.watch_id);
                let _ = writeln!(lines, "    {}", render::watch_control(&answer));
            }
            for event in &answer.events {
                let _ = writeln!(lines, "    {}", render::event(event));
            }
        }
        let mut out: String = by_watch.into_iter().map(|(id, lines)| format!("  watch {id}\n{lines}")).collect();
        if let Some(end) = &self.ended {
            let _ = writeln!(out, "  ended: {}", end.as_ref().map_or("cleanly".into(), render::error));
        }
        out
    }
}
