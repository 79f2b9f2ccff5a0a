//! The Watch service: one bidirectional stream that carries any number of watches.
//!
//! The stream is a state machine without a task of its own. It is polled when the connection can accept a message: it handles the client's
//! requests, then returns the next response of its [`Session`]. The stream of a client that does not read is not polled, and only its own
//! session falls behind.
//!
//! Responses are encoded by hand: a per-watch head, followed by the encoded events, which all watchers share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture as SendFuture, Fuse};
use futures_util::{FutureExt, Stream, StreamExt};
use http::HeaderMap;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::codec::{Codec, CompressionEncoding, EncodeBuf, Encoder};
use tonic::codegen::{Body, BoxFuture, StdError};
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::{ProstCodec, ProstDecoder};

use crate::error::{ApplyError, Error};
use crate::member::Member;
use crate::net::tls::ClientCertificate;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchRequest, WatchResponse};
use crate::state::mvcc::watch::{Session, WatchAnswer, encode_answer};

use super::grpc::{Admission, Credentials};
use super::{Api, permissions, status};

/// Maximum responses queued in a session before the client's next request is read. Beyond it, the client has to read responses first: its
/// requests wait in the connection, and eventually in the client.
const BACKLOG_MAX: usize = 128;

/// Maximum request size on a stream that may be compressed. tonic decompresses on the connection's thread, which also runs Raft, and keeps
/// the buffer for the life of the stream.
const COMPRESSED_REQUEST_MAX: usize = 64 << 10;

/// Maximum jitter added to the progress interval, in percent, so that many streams do not all send their progress responses at once.
const PROGRESS_JITTER_PERCENT: u32 = 10;

/// A client that requires a leader gets an error after this many consecutive checks find no leader, as in etcd. The checks are an election
/// timeout apart.
const LEADERLESS_CHECKS: u32 = 3;

/// Whether the client wants an error when this member knows no leader.
pub(super) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// How often a waiting call polls for a leader while a newly started member does not know one yet.
const LEADER_POLL: Duration = Duration::from_millis(10);

/// Handles a call that requires a leader while there is none. The call is refused at once, unless the member started less than
/// [`LEADERLESS_CHECKS`] election timeouts ago. In that case it waits for a leader, because etcd does not accept connections until it has
/// found its leader.
pub(super) fn admit_with_first_leader(
    member: &Arc<Member>,
    path: &str,
    headers: &HeaderMap,
    certificate: Option<&Arc<ClientCertificate>>,
) -> Result<Admission, Status> {
    let deadline = member.transport().epoch() + LEADERLESS_CHECKS * member.options.election_timeout;
    let check_deadline = move || if Instant::now() < deadline { Ok(()) } else { Err(status(ApplyError::NoLeader.into())) };
    check_deadline()?;
    let member = member.clone();
    let path = path.to_owned();
    let headers = headers.clone();
    let certificate = certificate.cloned();
    Ok(Admission::Pending(Box::pin(async move {
        while !member.leadership.has_leader() {
            check_deadline()?;
            member.pause(LEADER_POLL).await.map_err(|_| status(ApplyError::NoLeader.into()))?;
        }
        match permissions::admit(&member, &path, &headers, certificate.as_ref())? {
            Admission::Admitted(caller) => Ok(caller),
            Admission::Pending(caller) => caller.await,
        }
    })))
}

impl Api {
    /// Resolves to an error when a long-lived stream must be closed: the server is stopping, the client requires a leader and there has
    /// been none for [`LEADERLESS_CHECKS`] election timeouts, or the stream renews leases and the member sheds its clients.
    pub(super) fn stream_end(&self, path: &str, headers: &HeaderMap) -> SendFuture<'static, Error> {
        let member = self.member.clone();
        let stop = self.stop.clone();
        let requires_leader = requires_leader(headers);
        let injected = self.interceptor.as_ref().map_or_else(|| std::future::pending().boxed(), |it| it.stream_end(path));
        // Watches, and the calls that wait on them, get the same error from their session.
        let mut shedding = (path == super::methods::LEASE_KEEP_ALIVE.path).then(|| member.shedding());
        let shed = async move { shedding.as_mut()?.wait_for(|is_shedding| *is_shedding).await.ok().map(drop) };
        let leaderless = async move {
            if !requires_leader {
                return std::future::pending().await;
            }
            until_leaderless(member.options.election_timeout, || member.leadership.has_leader()).await;
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => Error::Stopped,
                () = leaderless => ApplyError::NoLeader.into(),
                Some(()) = shed => Error::behind(),
                error = injected => error,
            }
        })
    }
}

/// Completes when [`LEADERLESS_CHECKS`] consecutive checks have found no leader.
async fn until_leaderless(election_timeout: Duration, has_leader: impl Fn() -> bool) {
    let mut checks = ticks(election_timeout);
    let mut without = 0;
    while without < LEADERLESS_CHECKS {
        checks.tick().await;
        without = if has_leader() { 0 } else { without + 1 };
    }
}

/// The header with which this crate's clients ask for a `cancel_reason` when a test server's compaction ends a watch. Otherwise they would
/// notice that they have missed nothing, and resume.
pub(crate) const REPORT_REWINDS: &str = "quorate-rewinds";

/// A response that is ready to be written.
pub(crate) struct Frame {
    head: WatchResponse,
    bodies: Vec<Bytes>,
}

/// Encodes frames, decodes requests.
#[derive(Clone, Copy, Debug, Default)]
struct WatchCodec;

impl Codec for WatchCodec {
    type Encode = Frame;
    type Decode = WatchRequest;
    type Encoder = WatchEncoder;
    type Decoder = ProstDecoder<WatchRequest>;

    fn encoder(&mut self) -> WatchEncoder {
        WatchEncoder
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<WatchResponse, WatchRequest>::default().decoder()
    }
}

struct WatchEncoder;

impl Encoder for WatchEncoder {
    type Item = Frame;
    type Error = Status;

    fn encode(&mut self, frame: Frame, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.reserve(frame.bodies.iter().map(Bytes::len).sum::<usize>() + 128);
        encode_answer(&frame.head, &frame.bodies, out).map_err(status)
    }
}

/// The tonic service.
#[derive(Clone)]
pub(crate) struct WatchService {
    pub api: Arc<Api>,
    /// Maximum size of a request, in bytes.
    pub max_request_bytes: usize,
}

impl NamedService for WatchService {
    const NAME: &'static str = "etcdserverpb.Watch";
}

impl<B> tonic::codegen::Service<http::Request<B>> for WatchService
where
    B: Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = http::Response<tonic::body::Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let api = self.api.clone();
        let is_compressed = request.headers().get("grpc-encoding").is_some_and(|encoding| encoding == "gzip");
        let limit = if is_compressed { self.max_request_bytes.min(COMPRESSED_REQUEST_MAX) } else { self.max_request_bytes };
        Box::pin(async move {
            if request.uri().path() != "/etcdserverpb.Watch/Watch" {
                return Ok(Status::unimplemented("unknown method for service etcdserverpb.Watch").into_http());
            }
            let grpc = Grpc::new(WatchCodec).apply_max_message_size_config(Some(limit), None);
            let mut grpc = grpc.accept_compressed(CompressionEncoding::Gzip);
            Ok(grpc.streaming(Open(api), request).await)
        })
    }
}

struct Open(Arc<Api>);

impl StreamingService<WatchRequest> for Open {
    type Response = Frame;
    type ResponseStream = WatchStream;
    type Future = std::future::Ready<Result<Response<WatchStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<WatchRequest>>) -> Self::Future {
        let api = &self.0;
        let credentials = request.extensions().get::<Credentials>().cloned().unwrap_or_default();
        let stream = WatchStream {
            end: api.stream_end(super::methods::WATCH.path, request.metadata().as_ref()).fuse(),
            reports_rewinds: request.metadata().contains_key(REPORT_REWINDS),
            session: api.member.watch(),
            member: api.member.clone(),
            credentials,
            requests: Some(request.into_inner()),
            every: api.info.watch_progress_interval,
            progress: None,
            encoding: None,
        };
        std::future::ready(Ok(Response::new(stream)))
    }
}

/// An interval whose first tick is one period from now.
fn ticks(period: Duration) -> Interval {
    let mut ticks = interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// The watches of one stream.
pub(crate) struct WatchStream {
    session: Session,
    member: Arc<Member>,
    /// The client's credentials, which are checked each time a watch is created.
    credentials: Credentials,
    /// The request stream; `None` once the client has closed its side.
    requests: Option<Streaming<WatchRequest>>,
    every: Duration,
    progress: Option<Interval>,
    /// The next response, while another thread encodes it.
    encoding: Option<BoxFuture<Frame, Error>>,
    reports_rewinds: bool,
    /// See [`Api::stream_end`].
    end: Fuse<SendFuture<'static, Error>>,
}

impl WatchStream {
    fn take(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let caller = self.credentials.caller(&self.member);
                if let Ok(caller) = &caller {
                    self.session.attribute_to(self.credentials.client(caller), &self.member.sampler);
                }
                self.member.create_watch(&mut self.session, caller, &create);
                if self.progress.is_none() && create.progress_notify {
                    let jitter = self.every * rand::random_range(0..=PROGRESS_JITTER_PERCENT) / 100;
                    self.progress = Some(ticks(self.every + jitter));
                }
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.session.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.session.progress(),
            // Ignore an empty or unknown request, as etcd does.
            None => {}
        }
    }

    /// Encodes the events of an answer: inline or, if that would be slow, on a blocking thread, which may wait for the disk.
    fn encode(&mut self, mut answer: WatchAnswer) -> Result<Option<Frame>, Status> {
        if answer.compact_revision > 0 && !self.reports_rewinds {
            answer.cancel_reason.clear();
        }
        if !answer.is_long() {
            let bodies = answer.bodies(self.session.store()).map_err(status)?;
            return Ok(Some(Frame::new(&self.member, answer, bodies)));
        }
        let member = self.member.clone();
        let store = self.session.store().clone();
        self.encoding = Some(Box::pin(async move {
            let (bodies, answer) = member.blocking(move || (answer.bodies(&store), answer)).await?;
            Ok(Frame::new(&member, answer, bodies?))
        }));
        Ok(None)
    }
}

impl Frame {
    fn new(member: &Member, answer: WatchAnswer, bodies: Vec<Bytes>) -> Frame {
        let head = WatchResponse {
            header: Some(member.header(answer.revision)),
            watch_id: answer.watch_id,
            created: answer.created,
            canceled: answer.canceled,
            compact_revision: answer.compact_revision,
            cancel_reason: answer.cancel_reason,
            fragment: answer.fragment,
            events: Vec::new(),
        };
        Frame { head, bodies }
    }
}

impl Stream for WatchStream {
    type Item = Result<Frame, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.member.is_quarantined() {
            return Poll::Ready(Some(Err(status(ApplyError::Corrupt.into()))));
        }
        while this.session.backlog() < BACKLOG_MAX {
            let Some(requests) = &mut this.requests else { break };
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(request))) => this.take(request),
                Poll::Ready(Some(Err(err))) => return Poll::Ready(Some(Err(err))),
                // The client has closed its side but may still be reading, so its watches continue, as in etcd.
                Poll::Ready(None) => this.requests = None,
                Poll::Pending => break,
            }
        }
        // Skip the progress tick while responses are pending, or progress notifications would pile up for a slow reader.
        if this.session.backlog() == 0
            && let Some(progress) = &mut this.progress
            && progress.poll_tick(cx).is_ready()
        {
            this.session.notify_progress();
        }
        loop {
            if let Some(encoding) = &mut this.encoding {
                let Poll::Ready(frame) = encoding.as_mut().poll(cx) else { break };
                this.encoding = None;
                return Poll::Ready(Some(frame.map_err(status)));
            }
            let Poll::Ready(answer) = this.session.poll_next(cx) else { break };
            if let Some(frame) = answer.map_err(status).and_then(|answer| this.encode(answer)).transpose() {
                return Poll::Ready(Some(frame));
            }
        }
        // Check again, now that the waker is registered.
        if this.member.is_quarantined() {
            return Poll::Ready(Some(Err(status(ApplyError::Corrupt.into()))));
        }
        this.end.poll_unpin(cx).map(|err| Some(Err(status(err))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn lasting_lack_of_a_leader_ends_a_stream() {
        let began = Instant::now();
        until_leaderless(ELECTION_TIMEOUT, || false).await;
        assert_eq!(began.elapsed(), LEADERLESS_CHECKS * ELECTION_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn elections_end_no_stream() {
        let began = Instant::now();
        let has_leader = || began.elapsed().as_secs() % 5 >= 2;
        assert!(tokio::time::timeout(100 * ELECTION_TIMEOUT, until_leaderless(ELECTION_TIMEOUT, has_leader)).await.is_err());
    }
}
