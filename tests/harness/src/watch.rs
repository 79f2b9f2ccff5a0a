//! A Watch stream whose responses are collected by a separate task, so that a test can keep writing meanwhile.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tonic::transport::Channel;

use crate::pb::watch_client::WatchClient;
use crate::pb::watch_request::RequestUnion;
use crate::pb::{self, WatchCreateRequest, WatchRequest, WatchResponse};

/// Timeout for an expected response. Only a broken server reaches it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between progress requests. They are repeated because etcd drops them while a watch of the stream is catching up.
const PROGRESS_RETRY: Duration = Duration::from_millis(20);

/// One stream. [`WatchStream::seen`] has the responses in the order of their arrival.
pub struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    answers: mpsc::UnboundedReceiver<Result<WatchResponse, tonic::Status>>,
    pub seen: Vec<WatchResponse>,
    /// How the stream ended, if it has ended: the error, or `None` for a clean end.
    pub ended: Option<Option<tonic::Status>>,
}

impl WatchStream {
    pub async fn open(client: &WatchClient<Channel>) -> WatchStream {
        let mut client = client.clone();
        let (requests, to_send) = mpsc::channel(256);
        let (deliver, answers) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut stream = match client.watch(tokio_stream::wrappers::ReceiverStream::new(to_send)).await {
                Ok(answer) => answer.into_inner(),
                Err(status) => return drop(deliver.send(Err(status))),
            };
            loop {
                match stream.message().await {
                    Ok(Some(answer)) => drop(deliver.send(Ok(answer))),
                    Ok(None) => return,
                    Err(status) => return drop(deliver.send(Err(status))),
                }
            }
        });
        WatchStream { requests, answers, seen: Vec::new(), ended: None }
    }

    pub async fn send(&mut self, request: RequestUnion) {
        // If the server has closed the stream, the receiving side reports it.
        let _ = self.requests.send(WatchRequest { request_union: Some(request) }).await;
    }

    /// Sends a request with an empty union.
    pub async fn send_empty(&mut self) {
        let _ = self.requests.send(WatchRequest { request_union: None }).await;
    }

    /// Collects the responses that have arrived, without waiting.
    pub fn drain(&mut self) {
        while self.ended.is_none() {
            match self.answers.try_recv() {
                Ok(answer) => self.take(Some(answer)),
                Err(mpsc::error::TryRecvError::Empty) => return,
                Err(mpsc::error::TryRecvError::Disconnected) => self.take(None),
            }
        }
    }

    fn take(&mut self, answer: Option<Result<WatchResponse, tonic::Status>>) {
        match answer {
            Some(Ok(answer)) => self.seen.push(answer),
            Some(Err(status)) => self.ended = Some(Some(status)),
            None => self.ended = Some(None),
        }
    }

    /// Waits until `found` holds for the list of responses; false if it did not within `limit` or the stream ended.
    pub async fn until(&mut self, limit: Duration, mut found: impl FnMut(&[WatchResponse]) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            self.drain();
            if found(&self.seen) {
                return true;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || self.ended.is_some() {
                return false;
            }
            if let Ok(answer) = tokio::time::timeout(left, self.answers.recv()).await {
                self.take(answer);
            }
        }
    }

    /// Creates a watch and returns the response to it, which may be a refusal.
    ///
    /// # Panics
    /// When there is no such response.
    pub async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.drain();
        let from = self.seen.len();
        self.send(RequestUnion::CreateRequest(request.clone())).await;
        let created = |seen: &[WatchResponse]| seen[from..].iter().position(|r| r.created);
        assert!(self.until(RESPONSE_TIMEOUT, |seen| created(seen).is_some()).await, "no response to {request:?}: {:?}", self.ended);
        self.seen[from + created(&self.seen).unwrap_or_default()].clone()
    }

    /// Cancels an existing watch, and waits for the confirmation.
    ///
    /// # Panics
    /// When there is no confirmation.
    pub async fn cancel(&mut self, watch_id: i64) {
        self.drain();
        let from = self.seen.len();
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })).await;
        let done = |seen: &[WatchResponse]| seen[from..].iter().any(|r| r.canceled && r.watch_id == watch_id);
        assert!(self.until(RESPONSE_TIMEOUT, done).await, "no confirmation that watch {watch_id} is canceled: {:?}", self.ended);
    }

    /// Waits until the server has sent every watch of the stream all events up to `revision`, which a progress notification for the whole
    /// stream confirms. The stream must have at least one watch; etcd never sends that notification on a stream without watches.
    ///
    /// # Panics
    /// When there is no such notification.
    pub async fn barrier(&mut self, revision: i64) {
        self.drain();
        let from = self.seen.len();
        let reached = |r: &WatchResponse| is_progress(r) && r.watch_id == -1 && r.header.as_ref().is_some_and(|h| h.revision >= revision);
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
            if self.until(PROGRESS_RETRY, |seen| seen[from..].iter().any(reached)).await {
                return;
            }
            assert!(self.ended.is_none(), "the stream ended: {:?}", self.ended);
            assert!(Instant::now() < deadline, "no progress notification for revision {revision}");
        }
    }
}

/// Whether a response is only a progress notification.
pub fn is_progress(r: &WatchResponse) -> bool {
    r.events.is_empty() && !r.created && !r.canceled
}
