//! A single gRPC call: receives its request and sends its responses under flow control.
//!
//! For a call with one request, [`ServerCall::handle`] receives the message, lets an interceptor delay or refuse the call, and then runs
//! the handler. A stream of requests is read with [`ServerCall::next_message`] instead. The functions at the end of the file send the
//! responses and the final status.
//!
//! A request is *charged* to the memory pool that all clients share: a `Charge` counts its bytes until it is dropped. A large request,
//! called an *upload*, waits for its memory before the rest of it is read. During a shortage, connections that hold memory without making
//! progress are *evicted*, that is, closed.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::{HeaderMap, HeaderValue, StatusCode};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::super::fields;
use super::super::intercept::{Interceptor, Interference};
use super::super::limits::{ArrivalTimeout, ConnectionUsage, OpenStream, Payload, Upload};
use super::super::status;
use super::format::{PREFIX, add_status, gunzip_large, gunzip_small, refuse, trailers_ok};
use super::request_body::RequestBody;
use super::{Admitted, CallInfo};
use crate::budget::memory::Charge;
use crate::budget::pressure::Refusal;
use crate::error::{ApplyError, Error};
use crate::runtime::environment;
use crate::telemetry::metrics::{CloseReason, InFlight};
use crate::util::silence::unless_silent;

/// A response that *pins the history*, such as a snapshot or a large range, keeps a revision from being compacted until the response is
/// sent. Such a response is abandoned if the peer reads none of it for this long. It would otherwise delay compactions for ever, and use up
/// capacity for snapshots and long reads. All other responses wait indefinitely.
pub(crate) const STREAM_STALL: Duration = Duration::from_secs(60);

/// The requests of these services are charged at twice their size. Decoding copies their strings, while keys and values remain slices of
/// the message.
const SERVICES_WITH_STRINGS: [&str; 2] = ["etcdserverpb.Auth", "etcdserverpb.Cluster"];

/// The methods with a single request that may idle for days. `Watch` is the health service's method, not etcd's Watch.
const IDLE_METHODS: [&str; 4] = ["Lock", "Campaign", "Observe", "Watch"];

/// The memory charged for a call to one of those methods. It was measured for a waiting lock, with its watches.
const IDLE_CALL_BYTES: usize = 24 << 10;

/// The first byte of a message's prefix: how the message is encoded.
const PLAIN: u8 = 0;
const COMPRESSED: u8 = 1;

/// The reason why a call has no response.
pub(crate) enum Failure {
    Status(Status),
    /// The stream was reset, by the client or by the server.
    Reset,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Failure::Status(status)
    }
}

impl From<Error> for Failure {
    fn from(err: Error) -> Self {
        Failure::Status(status(err))
    }
}

/// Decodes a request, and returns the future of its response. A trait object, so that the code around it is compiled once for all methods.
pub(super) type RequestHandler<T> = dyn Fn(CallInfo, Bytes) -> Result<BoxFuture<'static, Result<T, Failure>>, Status> + Send + Sync;

/// The server's side of one call.
pub(super) struct ServerCall {
    pub respond: SendResponse<Bytes>,
    pub body: RequestBody,
    pub headers: HeaderMap,
    /// The caller and its credentials; `None` for an anonymous caller. Boxed to keep each call's future small.
    pub admitted: Option<Box<Admitted>>,
    /// The caller's user name and the encoded request, kept for the [statistics](super::stats). `user` is empty for an anonymous caller,
    /// and `message` until [`handle`](Self::handle) has received it.
    pub user: Box<str>,
    pub message: Bytes,
    /// The interceptor that may delay or refuse this call, and the method's path. Set on a test server, and for a read-only caller.
    pub intercepted: Option<Box<(Arc<dyn Interceptor>, String)>>,
    /// Whether the message missed the fast path of `receive`, so that the call may have waited for it. The users may have changed during
    /// that wait, so the caller is identified again.
    pub is_late: bool,
    pub deadline: Option<Instant>,
    /// The largest message that is accepted, in bytes.
    pub limit: usize,
    /// Counts this call against its connection's limits, and holds the request's charges.
    pub open: OpenStream,
}

impl ServerCall {
    /// Receives the single message of a request and runs the handler on it. `in_flight` names the method, and records the call's metrics.
    pub async fn handle<T: 'static>(&mut self, in_flight: &InFlight, handler: &Arc<RequestHandler<T>>) -> Result<T, Failure> {
        let message = self.receive(in_flight).await?;
        if IDLE_METHODS.contains(&in_flight.method()) {
            self.open.count_idle(IDLE_CALL_BYTES, Refusal::Locks)?;
        }
        let fault_after_handler = if self.intercepted.is_some() { self.intercept(&message).await? } else { None };
        self.message = message.clone();

        // Move the caller and the headers out of the call, into the handler's `CallInfo`.
        let mut admitted = self.admitted.take();
        let caller = admitted.as_mut().map(|admitted| std::mem::take(&mut admitted.caller)).unwrap_or_default();
        let headers = std::mem::take(&mut self.headers);
        let certificate = self.open.usage.certificate().cloned();
        let mut info = CallInfo { headers, caller, certificate, connection: self.open.usage.clone(), admitted };
        if self.is_late && info.admitted.is_some() {
            Box::pin(info.identify_again()).await?;
        }

        // The handler decodes the request before it returns its future, so call it on a blocking thread if decoding may take long.
        let handling = if fields::is_long(in_flight.method(), &message) {
            let handler = handler.clone();
            self.decode_elsewhere(message, move |message| handler(info, message)).await??
        } else {
            handler(info, message)?
        };
        let handling = pin!(handling);
        match fault_after_handler {
            None => self.until_reset(handling).await?,
            Some(after) => {
                // An interceptor of the test server has asked for a fault after the handler. Let the handler take effect, and discard its
                // response. The injected fault then always fails the call.
                drop(self.until_reset(handling).await?);
                Err(self.interfere(*after).await.err().unwrap_or(Failure::Reset))
            }
        }
    }

    /// Decodes a long request by running `decode` on a blocking thread, one such job at a time.
    fn decode_elsewhere<T: Send + 'static>(
        &mut self,
        message: Bytes,
        decode: impl FnOnce(Bytes) -> T + Send + 'static,
    ) -> BoxFuture<'_, Result<T, Failure>> {
        let usage = self.open.usage.clone();
        let decoding = async move {
            // Decoding shares its single permit with decompression.
            let permit = usage.limits.decompression.clone().acquire_owned().await;
            // The thread keeps the permit, even if the call is canceled.
            let decoded = environment::blocking(move || (decode(message), permit)).await;
            decoded.map(|(decoded, _)| decoded).map_err(|err| Status::internal(format!("grpc: failed to decode the message: {err}")))
        };
        Box::pin(async move { Ok(self.until_reset(pin!(decoding)).await??) })
    }

    /// Asks the interceptor for a fault (a delay or an error) for this request. A fault that is due before the handler is carried out here.
    /// A fault that is due after the handler is returned to the caller.
    fn intercept(&mut self, message: &Bytes) -> BoxFuture<'_, Result<Option<Box<Interference>>, Failure>> {
        let intercepted = self.intercepted.take();
        let method = intercepted.as_ref().and_then(|intercepted| intercepted.1.rsplit('/').next());
        // The interceptor may decode the request, so a long one goes to a blocking thread here too.
        let is_long = method.is_some_and(|method| fields::is_long(method, message));
        let message = message.clone();
        let find = move |message: Bytes| intercepted.and_then(|intercepted| intercepted.0.intercept(&intercepted.1, Some(&message[..])));
        Box::pin(async move {
            let found = if is_long { self.decode_elsewhere(message, find).await? } else { find(message) };
            match found {
                Some(before) if !before.is_after => self.interfere(before).await.map(|()| None),
                after => Ok(after.map(Box::new)),
            }
        })
    }

    fn interfere(&mut self, interference: Interference) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { Ok(self.until_reset(pin!(interference.run())).await??) })
    }

    /// Receives the single message of a request, without its prefix, and charges its memory to `self.open`.
    async fn receive(&mut self, in_flight: &InFlight) -> Result<Bytes, Failure> {
        self.check_encoding()?;
        let copies = if SERVICES_WITH_STRINGS.contains(&in_flight.service()) { 2 } else { 1 };
        // Fast path: the message has almost always arrived by now, uncompressed and in one frame.
        let first = poll_fn(|cx| Poll::Ready(self.body.poll_data(cx))).await;
        let message = match first {
            Poll::Ready(Some(Ok(mut frame))) => match self.message_len(&frame)? {
                Some(len) if frame.len() >= PREFIX + len && frame.first() == Some(&PLAIN) => {
                    self.open.count_request(copies * len)?;
                    frame.truncate(PREFIX + len);
                    frame.advance(PREFIX);
                    frame
                }
                _ => Box::pin(self.gather(frame, copies)).await?,
            },
            Poll::Ready(Some(Err(_))) => return Err(Failure::Reset),
            Poll::Ready(None) => return Err(Status::unknown("EOF").into()),
            Poll::Pending => Box::pin(self.gather(Bytes::new(), copies)).await?,
        };
        accept(message, in_flight)
    }

    /// Receives a message that is compressed or spans several frames. `first` is the data received so far. The message is charged at
    /// `copies` times its size.
    async fn gather(&mut self, first: Bytes, copies: usize) -> Result<Bytes, Failure> {
        self.is_late = true;
        let mut buf = BytesMut::from(first);
        let is_stream = false;
        match by(self.deadline, self.next_charged(&mut buf, is_stream, copies)).await? {
            Some((message, charge)) => {
                // Keep the charge, but no longer attribute it to the connection. From here on the server's own work holds this memory, so
                // the connection must not be evicted because of it.
                self.open.charges.extend(charge.map(Charge::unattributed));
                Ok(message)
            }
            None if buf.len() < PREFIX => Err(Status::unknown("EOF").into()),
            None => Err(Status::unknown("unexpected EOF").into()),
        }
    }

    /// The next message of a request stream, decompressed and without its prefix; `None` at its end. `buf` holds data that has been
    /// received but not yet returned. The returned message is no longer charged.
    pub async fn next_message(&mut self, buf: &mut BytesMut, in_flight: &InFlight) -> Result<Option<Bytes>, Failure> {
        let is_stream = true;
        self.next_charged(buf, is_stream, 1).await?.map(|(message, _)| accept(message, in_flight)).transpose()
    }

    /// The next message, with a memory charge of `copies` times its size; `None` at the end of the body. `is_stream` says whether the call
    /// has a stream of requests, rather than a single one.
    ///
    /// An uncompressed message that is already complete in `buf` is returned without a charge. If it is a single request, it is charged to
    /// `self.open` instead; in a stream it is not charged at all. A stream may idle between messages, so its timeout starts only at a
    /// message's first byte.
    async fn next_charged(
        &mut self,
        buf: &mut BytesMut,
        is_stream: bool,
        copies: usize,
    ) -> Result<Option<(Bytes, Option<Charge>)>, Failure> {
        let mut charge = None;
        // A connection may receive only a few uploads at once. This holds the permit for one, until its message has arrived.
        let mut arriving = None;
        let mut timeout = ArrivalTimeout::default();
        loop {
            match self.message_len(buf)? {
                Some(len) if buf.len() >= PREFIX + len => {
                    let mut message = buf.split_to(PREFIX + len).freeze();
                    let is_compressed = message.first() == Some(&COMPRESSED);
                    message.advance(PREFIX);
                    if is_compressed {
                        // Release the charge and the upload permit first. Decompression waits for memory of its own, and calls that hold
                        // memory while they wait for more could deadlock.
                        drop((charge, arriving));
                        return Box::pin(self.decompress(message, is_stream, copies)).await.map(Some);
                    }
                    if charge.is_none() && !is_stream {
                        self.open.count_request(copies * len)?;
                    }
                    return Ok(Some((message, charge)));
                }
                // The length is known, but the message is incomplete: wait for its memory before reading the rest.
                Some(len) if charge.is_none() => {
                    let missing = PREFIX + len - buf.len();
                    let upload = Box::pin(self.admit(copies * len, buf.len(), missing, is_stream)).await?;
                    charge = Some(upload.charge);
                    arriving = upload.arriving;
                    // The time in the queue is not the client's fault.
                    timeout = ArrivalTimeout::default();
                    buf.reserve(missing);
                }
                Some(_) => {}
                // The prefix is incomplete. Move to a new buffer before waiting, or a stream would keep the allocation of its largest
                // request.
                None => *buf = BytesMut::from(&buf[..]),
            }

            // Once the message holds memory, record the wait and its progress, so that a stalled client can be evicted.
            let awaited = charge.is_some().then(|| self.open.usage.await_client());
            let data = poll_fn(|cx| self.body.poll_data(cx));
            let frame =
                if is_stream && buf.is_empty() { data.await } else { timeout.next(buf.len(), data).await.ok_or_else(deadline_exceeded)? };
            let Some(frame) = frame.transpose().map_err(|_| Failure::Reset)? else { return Ok(None) };
            if awaited.is_some() {
                self.open.usage.note_moved(frame.len());
            }
            buf.extend_from_slice(&frame);
        }
    }

    /// Waits for `bytes` of [memory for a request](ConnectionUsage::admit_request), of which `received` bytes have arrived and `missing`
    /// bytes have not. For a single request, a reset by the client ends the wait. For a stream of requests it does not: the response has
    /// already begun, so h2 reports the reset only to the code that sends the responses.
    async fn admit(&mut self, bytes: usize, received: usize, missing: usize, is_stream: bool) -> Result<Upload, Failure> {
        let admission = pin!(self.open.usage.admit_request(bytes, received, missing));
        Ok(unless_reset(admission, |cx| if is_stream { Poll::Pending } else { self.respond.poll_reset(cx) }).await??)
    }

    /// Decompresses a message. `gunzip_small` returns `None` if the message is large. Its size is then known only after decompression, so
    /// this first waits for enough memory for a message of `self.limit` bytes.
    async fn decompress(&mut self, compressed: Bytes, is_stream: bool, copies: usize) -> Result<(Bytes, Option<Charge>), Failure> {
        if let Some(message) = gunzip_small(compressed.clone(), self.limit)? {
            let charge = self.open.usage.charge_request(copies * message.len())?;
            return Ok((message, Some(charge)));
        }

        let mut charge = self.admit(compressed.len() + copies * self.limit, compressed.len(), 0, is_stream).await?.charge;
        let message = gunzip_large(compressed, self.limit, &self.open.usage).await?;
        charge.resize(copies * message.len());
        Ok((message, Some(charge)))
    }

    /// The message length from the prefix; `None` while the prefix is incomplete.
    fn message_len(&self, bytes: &[u8]) -> Result<Option<usize>, Status> {
        let [flags, a, b, c, d, ..] = *bytes else { return Ok(None) };
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if len > self.limit {
            return Err(Status::resource_exhausted(format!("grpc: received message larger than max ({len} vs. {})", self.limit)));
        }
        match flags {
            PLAIN => Ok(Some(len)),
            COMPRESSED => match self.encoding() {
                b"gzip" => Ok(Some(len)),
                b"identity" | b"" => Err(Status::internal("grpc: compressed flag set with identity or empty encoding")),
                other => Err(unknown_encoding(other)),
            },
            other => Err(Status::internal(format!("grpc: received unexpected payload format {other}"))),
        }
    }

    fn encoding(&self) -> &[u8] {
        self.headers.get("grpc-encoding").map_or(b"", HeaderValue::as_bytes)
    }

    /// # Errors
    /// Unimplemented, if the request's encoding is not supported.
    pub fn check_encoding(&self) -> Result<(), Status> {
        match self.encoding() {
            b"" | b"identity" | b"gzip" => Ok(()),
            other => Err(unknown_encoding(other)),
        }
    }

    /// Runs a future, and returns its output, which may itself be a `Result`. Fails if the client resets the stream or the deadline passes
    /// first.
    pub async fn until_reset<T>(&mut self, future: Pin<&mut impl Future<Output = T>>) -> Result<T, Failure> {
        let respond = &mut self.respond;
        let guarded = unless_reset(future, |cx| respond.poll_reset(cx));
        match self.deadline {
            None => guarded.await,
            Some(deadline) => Box::pin(by(Some(deadline), guarded)).await,
        }
    }

    /// Responds with a status only.
    pub fn fail(self, status: &Status, in_flight: &InFlight) {
        // If the call was refused for overload, record which kind of work was refused. etcd's protocol identifies this error only by its
        // text.
        if status.code() == Code::Unknown && status.message() == ApplyError::TooManyRequests.to_string() {
            self.open.usage.limits.memory.pressure.count(match in_flight.method() {
                "Authenticate" | "UserAdd" | "UserChangePassword" => Refusal::Logins,
                "Snapshot" => Refusal::Maintenance,
                "Range" | "RangeStream" => Refusal::Reads,
                _ => Refusal::Writes,
            });
        }
        refuse(self.respond, StatusCode::OK, status);
        in_flight.finish(status.code());
    }
}

/// Records a received message in the metrics, and checks that it is safe to decode.
fn accept(message: Bytes, in_flight: &InFlight) -> Result<Bytes, Failure> {
    in_flight.received(message.len());
    fields::check_depth(in_flight.method(), &message)?;
    Ok(message)
}

fn unknown_encoding(encoding: &[u8]) -> Status {
    let encoding = String::from_utf8_lossy(encoding);
    Status::unimplemented(format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}"))
}

pub(super) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Runs a future until a deadline, if there is one.
pub(super) async fn by<T>(deadline: Option<Instant>, future: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    match deadline {
        None => future.await,
        Some(deadline) => tokio::time::timeout_at(deadline, future).await.unwrap_or_else(|_| Err(deadline_exceeded().into())),
    }
}

/// Runs a future until the client resets the stream.
pub(super) fn unless_reset<T>(
    mut future: Pin<&mut impl Future<Output = T>>,
    mut poll_reset: impl FnMut(&mut Context<'_>) -> Poll<Result<Reason, h2::Error>>,
) -> impl Future<Output = Result<T, Failure>> {
    poll_fn(move |cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Ok(output)),
        Poll::Pending => poll_reset(cx).map(|_| Err(Failure::Reset)),
    })
}

/// Bytes of the connection's window that one stream claims at a time. A larger claim would starve other streams until the claimed bytes
/// were sent, because h2 grants each claim in full, in arrival order.
const CLAIM_BYTES: usize = 64 << 10;

/// Sends bytes as the peer opens its window, however long that takes.
pub(in crate::api) async fn send_all(send: &mut SendStream<Bytes>, mut bytes: Bytes, usage: &ConnectionUsage) -> Result<(), Failure> {
    while !bytes.is_empty() {
        send_chunk(send, &mut bytes, usage).await?;
    }
    Ok(())
}

/// Like [`send_all`], but resets the stream if its window stays closed for `stall`. `None` sets no limit.
pub(in crate::api) async fn send_unless_stalled(
    send: &mut SendStream<Bytes>,
    mut bytes: Bytes,
    stall: Option<Duration>,
    usage: &ConnectionUsage,
) -> Result<(), Failure> {
    // Exempt the calls of the JSON gateway. The gateway reads a response in bursts, so only the connection to its own client shows whether
    // that client has stalled.
    let Some(stall) = stall.filter(|_| !usage.is_gateway_call()) else { return send_all(send, bytes, usage).await };
    while !bytes.is_empty() {
        let sent = unless_silent(stall, send_chunk(send, &mut bytes, usage)).await;
        sent.ok_or_else(|| abandon(send, usage))??;
    }
    Ok(())
}

/// Waits until the peer has read enough that the connection may hold more data of the kind `payload`. This is used for responses that pin
/// the history, so it resets the stream if the peer shows no progress for `stall`.
pub(super) async fn wait_for_room(
    send: &mut SendStream<Bytes>,
    payload: Payload,
    stall: Duration,
    usage: &ConnectionUsage,
) -> Result<(), Failure> {
    let mut room = pin!(usage.room(payload));
    loop {
        // `releases` counts the connection's payloads of this kind that were sent or dropped. If the count has grown when the timeout
        // expires, the peer is still reading, so wait again.
        let released = usage.releases(payload);
        match unless_silent(stall, unless_reset(room.as_mut(), |cx| send.poll_reset(cx))).await {
            Some(outcome) => return outcome,
            None if usage.releases(payload) == released => return Err(abandon(send, usage)),
            None => {}
        }
    }
}

/// Resets the stream of a stalled read.
fn abandon(send: &mut SendStream<Bytes>, usage: &ConnectionUsage) -> Failure {
    usage.limits.closed.record(CloseReason::StalledRead, usage.address);
    send.send_reset(Reason::CANCEL);
    Failure::Reset
}

/// Waits for the peer's window, and sends as many of the bytes as fit.
async fn send_chunk(send: &mut SendStream<Bytes>, bytes: &mut Bytes, usage: &ConnectionUsage) -> Result<(), Failure> {
    send.reserve_capacity(bytes.len().min(CLAIM_BYTES));
    if send.capacity() == 0 {
        // Record the wait and its progress, so that a client that has stopped reading can be evicted.
        let _awaited = usage.await_client();
        if !matches!(poll_fn(|cx| send.poll_capacity(cx)).await, Some(Ok(_))) {
            send.send_reset(Reason::CANCEL);
            return Err(Failure::Reset);
        }
        usage.note_moved(send.capacity());
    }
    let chunk = bytes.split_to(send.capacity().min(bytes.len()));
    if chunk.is_empty() { Ok(()) } else { send.send_data(chunk, false).map_err(|_| Failure::Reset) }
}

/// Finishes a response with its status.
pub(super) fn finish(send: &mut SendStream<Bytes>, outcome: Result<(), Failure>, in_flight: &InFlight) {
    let (code, trailers) = match outcome {
        Ok(()) => (Code::Ok, trailers_ok()),
        Err(Failure::Status(status)) => {
            let mut trailers = HeaderMap::with_capacity(2);
            add_status(&status, &mut trailers);
            (status.code(), trailers)
        }
        // The call counts as canceled.
        Err(Failure::Reset) => return,
    };
    if send.send_trailers(trailers).is_ok() {
        in_flight.finish(code);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use prost::Message;

    use super::super::super::testing::*;
    use super::*;
    use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse, PutRequest, PutResponse};

    fn compressed(message: &impl Message) -> Bytes {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&message.encode_to_vec()).unwrap();
        let bytes = encoder.finish().unwrap();
        [&[COMPRESSED][..], &(bytes.len() as u32).to_be_bytes(), &bytes].concat().into()
    }

    /// The size limit also applies after decompression. Small and large messages take different decompression paths.
    #[tokio::test]
    async fn compressed_requests_are_accepted() {
        let server = TestServer::start().await;
        let client = server.connect().await;
        let put = |len: usize| PutRequest { key: "k".into(), value: vec![b'x'; len].into(), ..Default::default() };
        let overhead = put(LIMIT / 2).encoded_len() - LIMIT / 2;
        for len in [0, 10, 1 << 20, LIMIT - overhead] {
            let body = compressed(&put(len));
            for chunks in [vec![body.clone()], body.chunks(body.len() / 3 + 1).map(Bytes::copy_from_slice).collect()] {
                let answer = post(&client, request("/etcdserverpb.KV/Put").header("grpc-encoding", "gzip"), chunks).await.unwrap();
                assert_eq!(answer.status(), (0, ""), "{len}");
                let response = PutResponse::decode(answer.body.slice(PREFIX..)).unwrap();
                assert!(response.prev_kv.unwrap().decode().unwrap().value == put(len).value, "{len}");
            }
        }
        let refused = |body: Bytes| post(&client, request("/etcdserverpb.KV/Put").header("grpc-encoding", "gzip"), vec![body]);
        let text = format!("grpc: received message after decompression larger than max {LIMIT}");
        assert_eq!(refused(compressed(&put(LIMIT))).await.unwrap().status(), (8, &*text));
        assert_eq!(refused(compressed(&put(10 * LIMIT))).await.unwrap().status(), (8, &*text));
        let empty = Bytes::from_static(b"\x01\0\0\0\0");
        assert_eq!(refused(empty).await.unwrap().status(), (13, "grpc: failed to decompress the message: EOF"));
    }

    /// The compression flag is per message.
    #[tokio::test]
    async fn streams_may_be_compressed() {
        let server = TestServer::start().await;
        let client = server.connect().await;
        let beat = |id| LeaseKeepAliveRequest { id };
        let body = [compressed(&beat(5)), message(&beat(6)), compressed(&beat(7))].concat().into();
        let request = request("/etcdserverpb.Lease/LeaseKeepAlive").header("grpc-encoding", "gzip");
        let mut answer = post(&client, request, vec![body]).await.unwrap();
        assert_eq!(answer.status(), (0, ""));
        let mut renewed = Vec::new();
        while answer.body.has_remaining() {
            let len = u32::from_be_bytes(answer.body[1..PREFIX].try_into().unwrap()) as usize;
            renewed.push(LeaseKeepAliveResponse::decode(answer.body.split_to(PREFIX + len).slice(PREFIX..)).unwrap().id);
        }
        assert_eq!(renewed, [5, 6, 7]);
    }
}
