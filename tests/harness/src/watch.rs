//! Watch streams: one that the test reads itself, and one whose responses are collected while the test keeps writing.

use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::pb::watch_client::WatchClient;
use crate::pb::watch_request::RequestUnion;
use crate::pb::{self, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::users::User;

/// Timeout for an expected response. Only a broken server reaches it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Interval between progress requests. They are repeated because etcd drops them while a watch of the stream is catching up.
pub const PROGRESS_RETRY: Duration = Duration::from_millis(20);

/// A stream with one watch.
pub struct Watch {
    pub answers: tonic::Streaming<WatchResponse>,
    /// Dropping this would close the watch.
    pub requests: mpsc::Sender<WatchRequest>,
}

impl Watch {
    pub async fn open(channel: Channel, request: WatchCreateRequest, wants_leader: bool) -> Result<Watch, tonic::Status> {
        let (requests, receiver) = mpsc::channel(1);
        requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }).await.expect("the channel has capacity");
        let stream = ReceiverStream::new(receiver);
        let stream = if wants_leader { crate::build::with_leader(stream) } else { tonic::Request::new(stream) };
        Ok(Watch { answers: WatchClient::new(channel).max_decoding_message_size(usize::MAX).watch(stream).await?.into_inner(), requests })
    }

    /// Like [`Watch::open`], and waits for the confirmation.
    pub async fn confirmed(channel: Channel, request: WatchCreateRequest, wants_leader: bool) -> Watch {
        let mut watch = Watch::open(channel, request, wants_leader).await.unwrap();
        assert!(watch.answers.message().await.unwrap().unwrap().created);
        watch
    }
}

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
        WatchStream::spawn(|requests| async move { client.watch(requests).await })
    }

    /// A user's stream. It opens with its first request, because etcd sends nothing before that, not even headers, and the client would
    /// time out waiting for them.
    pub fn of(user: &User) -> WatchStream {
        let mut client = user.watch();
        WatchStream::spawn(|mut requests| async move { client.watch(tokio_stream::iter(requests.next().await).chain(requests)).await })
    }

    fn spawn<F>(call: impl FnOnce(ReceiverStream<WatchRequest>) -> F) -> WatchStream
    where
        F: Future<Output = Result<tonic::Response<tonic::Streaming<WatchResponse>>, tonic::Status>> + Send + 'static,
    {
        let (requests, to_send) = mpsc::channel(256);
        let (deliver, answers) = mpsc::unbounded_channel();
        let opening = call(ReceiverStream::new(to_send));
        tokio::spawn(async move {
            let mut stream = opening.await.map_err(|status| deliver.send(Err(status))).ok()?.into_inner();
            while deliver.send(stream.next().await?).is_ok() {}
            Some(())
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

    /// Removes and returns the first matching response; `None` if there is none within `limit`, or the stream has ended.
    pub async fn remove(&mut self, limit: Duration, matches: impl Fn(&WatchResponse) -> bool) -> Option<WatchResponse> {
        self.until(limit, |seen| seen.iter().any(&matches)).await;
        Some(self.seen.remove(self.seen.iter().position(matches)?))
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
