//! Runs one HTTP/2 connection and all its calls in a single task.
//!
//! Each request is a [`CallFuture`] that lives in the connection's task. Responses that become ready together are therefore sent in one
//! write, and dropping the task drops all calls. A request that can complete immediately (a read, a refusal) is answered in the same poll
//! that read it from the socket. Other requests wait concurrently in the connection's [`FuturesUnordered`].
//!
//! Each poll of the task takes several *turns*. A turn accepts the requests that have arrived, starts their calls, and polls the calls in
//! flight.
//!
//! To *accept* a request is to take it out of h2, and to *start* it is to create its call. Neither happens while the socket is full, or
//! while the connection's memory for responses is used up (see `may_accept`). h2 goes on reading meanwhile, and buffers the requests. A
//! *shortage* is the case in which the memory pool of all clients is the limit, rather than this connection's own share.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::super::body::ResponseBody;
use super::super::grpc::{CallFuture, STREAM_STALL, done, send_unless_stalled};
use super::super::http::Http;
use super::super::limits::unread::SHORTAGE_RECHECK;
use super::super::limits::{ConnectionUsage, OpenStream, Payload};
use super::keepalive::Keepalive;
use super::socket::{ConnectionIo, SharedMeter, WriteBuffer};
use super::windows::{STREAMS_PER_WINDOW, WIDE_CONNECTION_WINDOW, Windows};
use super::{App, PREFACE_TIMEOUT};
use crate::budget::memory::{Charge, Part, Standing};
use crate::budget::pressure::Refusal;
use crate::net::http2::{FRAME_MAX, HEADER_LIST_MAX};
use crate::runtime::environment::is_simulated;
use crate::telemetry::metrics::CloseReason;
use crate::util::silence::{silence, unless_silent};
use crate::util::sync::lock;

/// Maximum open streams per connection, unless configured lower. The limit is advertised, so the peer's library queues further requests. A
/// stream beyond it is refused (RST_STREAM, REFUSED_STREAM).
const STREAMS_MAX: u32 = 16_384;

/// Headers up to this size, including [`FIELD_BYTES`] of overhead per field, are charged to the memory for requests, like a message. Larger
/// headers are charged to the separate limit for headers. No headers are charged until [`Http2Connection::has_large_headers`] is set.
const SMALL_HEADERS_MAX: usize = 32 << 10;
const FIELD_BYTES: usize = 72;

/// Maximum streams that a peer may reset before the server has accepted them. The limit is high enough for all calls of a client to time
/// out at once. It is exceeded only if the peer stops reading responses; the connection is then closed with ENHANCE_YOUR_CALM.
pub(super) const PENDING_RESETS_MAX: usize = STREAMS_MAX as usize;

/// Maximum streams that the server resets because of peer errors, over the connection's lifetime. Exceeding the limit closes the connection
/// with ENHANCE_YOUR_CALM.
const ERROR_RESETS_MAX: usize = STREAMS_MAX as usize;

/// Maximum locally reset streams to remember for [`RESET_MEMORY`], so that frames still in flight for them are not an error. The server
/// resets a stream when it refuses a call whose request is still being sent, and it may refuse all calls of a client at once.
const RESETS_REMEMBERED: usize = STREAMS_MAX as usize;
const RESET_MEMORY: Duration = Duration::from_secs(5);

/// Maximum memory for small DATA frames buffered in h2, at about 256 bytes each. Reading pauses after each [batch](super::headers) of
/// frames so that the calls can consume them, and the limit is enough for several batches. Exceeding the limit closes the connection with
/// ENHANCE_YOUR_CALM.
const SMALL_FRAMES_BYTES_MAX: usize = 4 << 20;

/// The bytes of requests that may always wait in h2 while a connection accepts none. Beyond this, they are refused if memory is short.
const WAITING_BYTES_FREE: usize = 16 << 10;

/// Bytes of one stream's response that h2 buffers for the socket. A longer response is handed over in chunks.
const SEND_BUFFER: usize = 256 << 10;

/// Maximum requests accepted from a connection before they are handled. The rest wait for the next turn.
const ACCEPT_BATCH: usize = 256;

/// Turns that a connection takes before it yields to the other tasks of its thread.
const TURNS_MAX: usize = 8;

/// How long an idle connection is busy-polled before its thread sleeps. This applies only while each of the client's requests follows the
/// previous response within this time. Parking and waking a thread costs 50 us or more of latency and CPU on a virtual machine;
/// busy-polling was measured to give a single client 1.7 times as many gets, at the same CPU per get. For a slower client, the thread
/// sleeps at once. The connections of a thread take turns, so any number of busy-polled connections keeps only that one thread awake.
const LINGER: Duration = Duration::from_micros(200);

/// The outcome of a connection: `Ok` for a clean close. The error is `Some` reason if the server closes the connection, and `None` if the
/// socket or the peer has failed. `flush` and `count_waiting_requests` use only the error: their `Ok` means that the connection goes on.
type Ended = Result<(), Option<CloseReason>>;

struct Http2Connection {
    conn: h2::server::Connection<ConnectionIo, Bytes>,
    /// Bytes that h2 has written but that have not been sent yet.
    out: Arc<Mutex<WriteBuffer>>,
    calls: FuturesUnordered<CallFuture>,
    /// Requests that are accepted but not started yet; empty between polls, unless the peer has to read responses first.
    incoming: VecDeque<(Request<RecvStream>, SendResponse<Bytes>)>,
    /// Counts the bytes that have arrived since the connection stopped accepting requests.
    waiting: Option<Charge>,
    /// Adapts the flow control windows to the client's large requests.
    windows: Windows,
    app: App,
    usage: Arc<ConnectionUsage>,
    /// Estimates the memory of the headers that h2 has buffered, and pauses reading after each batch of frames until it is resumed. It
    /// also tells how far h2 has read, for the preface and for a GOAWAY.
    meter: SharedMeter,
    /// Whether this client has ever sent headers of more than 1 KiB on the wire, the size from which the meter counts them. Until then,
    /// calls are not charged for their headers. From then on, [`SMALL_HEADERS_MAX`] decides which limit they are charged to.
    has_large_headers: bool,
    /// Whether h2 has yielded all received requests.
    has_accepted_all: bool,
    is_tls: bool,
    keepalive: Option<Keepalive>,
    /// Runs until the first frame, which is the second part of a client's preface.
    preface_timer: Option<BoxFuture<'static, ()>>,
    /// Runs while a shortage of memory keeps requests from being accepted.
    shortage_timer: Option<BoxFuture<'static, ()>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Whether a graceful shutdown has begun, with a GOAWAY.
    is_draining: bool,
    /// When the connection last made progress.
    idle_since: Instant,
    /// Whether the last request arrived within [`LINGER`] of the connection's previous progress. Only such a connection is busy-polled.
    is_eager: bool,
}

/// Serves an HTTP/2 connection until it closes.
pub(super) async fn serve(mut io: ConnectionIo, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    let options = &usage.limits.options;
    let stream_window = usage.limits.stream_window();
    let mut builder = h2::server::Builder::new();
    builder
        .max_concurrent_streams(options.max_concurrent_streams.clamp(1, STREAMS_MAX))
        .max_header_list_size(HEADER_LIST_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .max_concurrent_reset_streams(RESETS_REMEMBERED)
        .reset_stream_duration(RESET_MEMORY)
        .data_frame_budget(SMALL_FRAMES_BYTES_MAX)
        .initial_window_size(stream_window as u32)
        .initial_connection_window_size((STREAMS_PER_WINDOW * stream_window) as u32)
        .max_frame_size(FRAME_MAX)
        .max_send_buffer_size(SEND_BUFFER);

    let is_tls = io.is_tls();
    // Only a remote peer needs pings and a preface timeout. A peer on an in-process pipe, such as the JSON gateway, cannot vanish silently,
    // and the gateway's own client connection has its own timeouts. In a simulation, however, pipes stand for sockets.
    let is_remote = !io.is_pipe() || is_simulated();
    // From here on, incoming headers are measured, and h2's writes are buffered until this task flushes `out`.
    let meter = io.meter(usage.limits.memory.charge(Part::Headers, 0));
    let out = io.gather();
    let mut handshake = pin!(builder.handshake(io));
    let handshake = poll_fn(|cx| {
        let done = handshake.as_mut().poll(cx);
        // A write error surfaces when h2 reads.
        let _ = lock(&out).poll_flush(cx);
        done
    });
    let mut conn = match unless_silent(PREFACE_TIMEOUT, handshake).await {
        Some(Ok(conn)) => conn,
        Some(Err(err)) => return tracing::debug!(error = %err, "an HTTP/2 connection failed before its first request"),
        None => return usage.close(CloseReason::NoRequest),
    };

    let keepalive = options.keepalive.filter(|_| is_remote).and_then(|times| Some(Keepalive::new(conn.ping_pong()?, times)));
    let mut connection = Http2Connection {
        conn,
        out,
        calls: FuturesUnordered::new(),
        incoming: VecDeque::new(),
        waiting: None,
        windows: Windows::default(),
        app,
        keepalive,
        preface_timer: is_remote.then(|| silence(PREFACE_TIMEOUT).boxed()),
        shortage_timer: None,
        stop: Box::pin(stop.cancelled_owned()),
        is_draining: false,
        idle_since: Instant::now(),
        is_eager: false,
        is_tls,
        meter,
        has_large_headers: false,
        has_accepted_all: false,
        usage,
    };

    loop {
        // `None` means that the connection is idle, but is to be busy-polled.
        let step = poll_fn(|cx| match connection.poll(cx) {
            Poll::Ready(ended) => Poll::Ready(Some(ended)),
            Poll::Pending if connection.lingers() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        });
        match step.await {
            Some(Ok(()) | Err(None)) => return,
            Some(Err(Some(reason))) => return connection.usage.close(reason),
            // Resumes after all other tasks have run and the sockets have been polled.
            None => tokio::task::yield_now().await,
        }
    }
}

/// The reason to record if h2 itself has closed the connection; `None` if the error came from the peer or the socket.
fn close_reason(err: &h2::Error) -> Option<CloseReason> {
    tracing::debug!(error = %err, "an HTTP/2 connection failed");
    let code = err.reason().filter(|_| err.is_library())?;
    Some(if code == Reason::ENHANCE_YOUR_CALM { CloseReason::Flood } else { CloseReason::ProtocolError })
}

/// The memory of a request's headers.
fn header_bytes(headers: &HeaderMap) -> usize {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_BYTES).sum()
}

/// Serves a request that is not gRPC.
async fn plain(http: Arc<Http>, request: Request<RecvStream>, mut respond: SendResponse<Bytes>, open: OpenStream, is_tls: bool) {
    let request = request.map(|mut body| {
        let frames = stream::poll_fn(move |cx| {
            body.poll_data(cx).map(|data| {
                let data = data?;
                let _ = body.flow_control().release_capacity(data.as_ref().map_or(0, Bytes::len));
                Some(data.map(Frame::data).map_err(Into::into))
            })
        });
        StreamBody::new(frames).boxed_unsync()
    });
    let response = tokio::select! {
        biased;
        response = http.serve(request, is_tls, &open.usage) => response,
        // The client has reset the stream.
        _ = poll_fn(|cx| respond.poll_reset(cx)) => return,
    };

    // A *pinned* body keeps a revision from being compacted until it is sent, so it is abandoned if the peer stops reading.
    let (head, mut body) = response.into_parts();
    let stall = body.is_pinned().then_some(STREAM_STALL);
    // The parts of a streamed body are already counted against the memory limits.
    let is_counted = matches!(body, ResponseBody::Stream { .. });
    let Ok(mut send) = respond.send_response(Response::from_parts(head, ()), false) else { return };
    loop {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            _ = poll_fn(|cx| send.poll_reset(cx)) => return,
        };
        let Some(Ok(frame)) = frame else { break };
        let mut chunk = frame.into_data().unwrap_or_default();
        while let Some(data) = chunk.pop() {
            let data = if is_counted { data } else { open.usage.counted(Payload::Response, data) };
            if send_unless_stalled(&mut send, data, stall, &open.usage).await.is_err() {
                return;
            }
        }
    }

    // An error means that the client has disconnected.
    let _ = send.send_data(Bytes::new(), true);
}

impl Http2Connection {
    /// Makes as much progress as possible, and flushes the output. Ready when the connection has closed.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        // First flush the bytes that a full socket left buffered, because no request is accepted until they are sent.
        self.flush(cx)?;
        // Check for a shortage before the turns as well as after them; either check starts the shortage timer below. A shortage that holds
        // a request back during the turns may be over by the second check, and without the timer nothing would wake the task for that
        // request.
        let was_waiting = self.usage.waits_for_shortage(Payload::Response);
        let ended = self.take_turns(cx);
        if ended.is_pending() {
            self.count_waiting_requests(cx)?;
            self.windows.adapt(&mut self.conn, &self.usage, cx);
        }
        self.flush(cx)?;

        // A shortage ends when other connections free memory, which does not wake this task. Use a timer to look again.
        if was_waiting || self.usage.waits_for_shortage(Payload::Response) {
            self.shortage_timer.get_or_insert_with(|| tokio::time::sleep(SHORTAGE_RECHECK).boxed());
        }
        if self.shortage_timer.take_if(|timer| timer.poll_unpin(cx).is_ready()).is_some() {
            cx.waker().wake_by_ref();
        }

        if ended.is_ready() { ended } else { self.poll_time(cx) }
    }

    /// Charges the memory pool for the requests that h2 buffers while the peer does not read its responses. Such a peer may keep them there
    /// for ever. They are therefore charged to the part of the pool for long-lived memory, `Standing::Keys`, which also holds the requests
    /// of calls such as watches. When that part is full, the waiting requests are refused, in a way that is safe to retry.
    fn count_waiting_requests(&mut self, cx: &mut Context<'_>) -> Ended {
        let received = self.usage.take_received();
        if self.usage.may_accept() {
            // Release the charge once the requests that have waited are all started.
            self.waiting.take_if(|_| self.incoming.is_empty());
            return Ok(());
        }

        // `received` also includes frames that h2 does not keep. h2 buffers no more data than the window allows, so cap the charge there.
        let memory = &self.usage.limits.memory;
        let waiting = self.waiting.get_or_insert_with(|| memory.charge(Standing::Keys, 0));
        waiting.grow(received.min(WIDE_CONNECTION_WINDOW - waiting.bytes()));
        // The requests may keep waiting while they are few bytes, or the pool has room for them.
        if waiting.bytes() <= WAITING_BYTES_FREE || memory.room(Standing::Keys) > 0 {
            return Ok(());
        }

        // There is no memory to keep the requests: take them all out of h2, and refuse them.
        self.waiting = None;
        loop {
            for (_, mut respond) in self.incoming.drain(..) {
                memory.pressure.refuse(Refusal::Streams);
                respond.send_reset(Reason::REFUSED_STREAM);
            }
            match self.conn.poll_accept(cx) {
                Poll::Ready(Some(Ok(request))) => self.incoming.push_back(request),
                Poll::Ready(Some(Err(err))) => return Err(close_reason(&err)),
                Poll::Ready(None) => return Err(None),
                Poll::Pending => return Ok(()),
            }
        }
    }

    /// Whether to poll for the next request instead of sleeping.
    fn lingers(&mut self) -> bool {
        // Simulated time stands still while any task is busy.
        self.is_eager &= self.calls.is_empty() && self.incoming.is_empty() && self.idle_since.elapsed() < LINGER && !is_simulated();
        self.is_eager
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Ended {
        match lock(&self.out).poll_flush(cx) {
            Poll::Ready(Err(err)) => {
                tracing::debug!(error = %err, "failed to write to a connection");
                Err(None)
            }
            Poll::Ready(Ok(())) | Poll::Pending => Ok(()),
        }
    }

    /// Alternates between accepting requests and responding to them. Each turn takes the received requests from h2, starts them, and polls
    /// the running calls. A request starts only while `may_accept` holds, which depends on memory and on room in the socket, and can change
    /// at each step. The loop ends after a turn in which nothing has happened; h2 or a call then wakes the task.
    fn take_turns(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        let is_told_to_stop = !self.is_draining && self.stop.as_mut().poll(cx).is_ready();
        // Start one waiting request now, while the socket has room. The turns below poll h2, which may refill the socket at once with large
        // responses, and no request starts while it is full. A small request could then wait until the last large response is sent. Start
        // only one per poll, so that a slow reader cannot make the server hold ever more memory.
        if self.usage.may_accept()
            && let Some(request) = self.incoming.pop_front()
        {
            self.begin(request, cx);
        }

        for turn in 0.. {
            if turn == TURNS_MAX {
                cx.waker().wake_by_ref();
                break;
            }
            // Accept all received requests before responding to any, because h2 writes each time it is polled for more.
            let could_accept = self.usage.may_accept();
            let ended = self.accept(cx);
            // If `stop` was cancelled, begin the graceful shutdown. That counts as progress, so that another turn makes h2 send the GOAWAY.
            let has_begun_drain = is_told_to_stop && self.begin_drain();
            self.has_large_headers |= lock(&self.meter).is_counting();
            if !self.incoming.is_empty() {
                self.is_eager = self.idle_since.elapsed() < LINGER;
            }

            let mut progress = has_begun_drain;
            // Recheck for each request, because the memory budget may allow only one more response.
            while self.usage.may_accept()
                && let Some(request) = self.incoming.pop_front()
            {
                progress = true;
                self.begin(request, cx);
            }
            // Every received request is now a call that counts its own headers, so release the meter's estimate.
            if self.has_large_headers && self.has_accepted_all && self.incoming.is_empty() {
                lock(&self.meter).accepted();
            }

            while let Poll::Ready(Some(())) = self.calls.poll_next_unpin(cx) {
                progress = true;
            }
            // Let h2 read the next batch of frames once all requests of this batch are accepted. Reading also continues while requests
            // cannot be accepted, because the peer's window updates must get through.
            if self.has_accepted_all || !self.usage.may_accept() {
                lock(&self.meter).resume();
            }

            // If requests were held back and can be accepted now, take another turn, because there may be no other wake-up for them.
            let may_have_held_back = !could_accept || !self.incoming.is_empty();
            progress |= may_have_held_back && self.usage.may_accept();
            if let Some(ended) = ended {
                return Poll::Ready(ended);
            }
            if !progress {
                break;
            }
            self.idle_since = Instant::now();
        }
        Poll::Pending
    }

    /// Queues the first GOAWAY, and returns whether this call queued it. Does nothing if it is already queued, or while h2 has read only
    /// part of a frame header; a later turn tries again.
    fn begin_drain(&mut self) -> bool {
        let begins = !self.is_draining && lock(&self.meter).begin_drain();
        if begins {
            self.is_draining = true;
            self.conn.graceful_shutdown();
        }
        begins
    }

    /// Starts a request's call, and keeps the call if it does not complete in its first poll.
    fn begin(&mut self, (request, respond): (Request<RecvStream>, SendResponse<Bytes>), cx: &mut Context<'_>) {
        let mut call = self.call(request, respond);
        if call.as_mut().poll(cx).is_pending() {
            self.calls.push(call);
        }
    }

    /// Accepts the received requests, and drives h2's reads and writes. Returns `Some` once the connection has closed.
    fn accept(&mut self, cx: &mut Context<'_>) -> Option<Ended> {
        self.has_accepted_all = false;
        loop {
            let ended = if self.usage.may_accept() {
                if self.incoming.len() >= ACCEPT_BATCH {
                    return None;
                }
                match self.conn.poll_accept(cx) {
                    Poll::Ready(Some(Ok(request))) => {
                        self.incoming.push_back(request);
                        continue;
                    }
                    // The connection has closed: cleanly (`None`), or with an error.
                    Poll::Ready(ended) => ended.map_or(Ok(()), |accepted| accepted.map(drop)),
                    Poll::Pending => {
                        self.has_accepted_all = true;
                        return None;
                    }
                }
            } else {
                // Drive h2's reads and writes without taking requests from it.
                match self.conn.poll_closed(cx) {
                    Poll::Ready(ended) => ended,
                    Poll::Pending => return None,
                }
            };
            return Some(ended.map_err(|err| close_reason(&err)));
        }
    }

    /// Starts serving a request: gRPC through the router, anything else as plain HTTP.
    fn call(&self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> CallFuture {
        // `open_stream` fails if there is no memory for another stream.
        let Some(mut open) = self.usage.open_stream() else {
            respond.send_reset(Reason::REFUSED_STREAM);
            return done();
        };
        // A client is not charged for headers until it has sent some of more than 1 KiB. From then on, all its headers are charged: like a
        // message if they fit in `SMALL_HEADERS_MAX`, and otherwise to the separate limit for headers.
        if !self.has_large_headers {
            return self.serve(request, respond, open);
        }

        let bytes = header_bytes(request.headers());
        if bytes <= SMALL_HEADERS_MAX {
            if open.count_request(bytes).is_ok() {
                return self.serve(request, respond, open);
            }
            respond.send_reset(Reason::REFUSED_STREAM);
            return done();
        }

        let mut held = self.usage.limits.memory.charge(Part::Headers, 0);
        if !held.resize_headers(bytes) {
            let mut response = Response::new(());
            *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            // An error means that the client has disconnected.
            let _ = respond.send_response(response, true);
            return done();
        }
        let call = self.serve(request, respond, open);
        Box::pin(async move {
            call.await;
            drop(held);
        })
    }

    /// Passes a request to the gRPC router if the port serves only gRPC or the router recognizes the request, and otherwise to the HTTP
    /// handler. Refuses the request if neither is available.
    fn serve(&self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>, open: OpenStream) -> CallFuture {
        let app = self.app.current();
        match (&app.grpc, &app.http) {
            (Some(router), http) if http.is_none() || router.takes(&request) => router.call(request, respond, open),
            (_, Some(http)) => Box::pin(plain(http.clone(), request, respond, open, self.is_tls)),
            (_, None) => {
                respond.send_reset(Reason::REFUSED_STREAM);
                done()
            }
        }
    }

    /// Ready with the reason to close the connection, if the peer has not completed its preface in time, or has not answered a ping.
    fn poll_time(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        self.preface_timer.take_if(|_| lock(&self.meter).has_frames);
        if self.preface_timer.as_mut().is_some_and(|timer| timer.poll_unpin(cx).is_ready()) {
            return Poll::Ready(Err(Some(CloseReason::NoRequest)));
        }

        let Some(keepalive) = &mut self.keepalive else { return Poll::Pending };
        keepalive.poll_dead(cx, self.usage.take_progress()).map(|()| Err(Some(CloseReason::PingTimeout)))
    }
}
