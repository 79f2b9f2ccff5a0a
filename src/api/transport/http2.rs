//! One HTTP/2 connection, with everything that goes on in it, as one task.
//!
//! Each request is a [`CallFuture`] that lives in the connection's task. Many calls that become ready together thus leave in one write, and
//! to drop the task is to drop all calls. A request whose response is at hand (a read, a refusal) is answered in the very poll that took it
//! from the socket. The others wait side by side in the connection's [`FuturesUnordered`].

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, FuturesUnordered};
use h2::server::SendResponse;
use h2::{Ping, PingPong, Reason, RecvStream};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::super::grpc::{CallFuture, STREAM_STALL, done, send_all};
use super::super::http::Http;
use super::super::limits::{ConnectionUsage, OpenStream, WRITE_STALL};
use super::socket::{ConnectionIo, SharedMeter, WriteBuffer};
use super::{App, PREFACE_TIMEOUT};
use crate::lock::lock;

/// Streams that one connection may have open, if the configuration asks for no fewer. The peer is told, and its further
/// requests wait in its own library. A stream beyond it is refused (RST_STREAM, REFUSED_STREAM).
const STREAMS_MAX: u32 = 16_384;

/// Bytes of one request's headers, decoded, as in Go: room for any token. Beyond it the request is answered 431, and a block that goes on
/// for many times that (HEADERS with CONTINUATION without end) ends the connection. What all requests together may take is limited, too:
/// see [`headers`](super::headers).
pub(super) const HEADER_LIST_MAX: u32 = 16 << 20;

/// Headers of a request that are not counted: so many bytes, with [`FIELD_BYTES`] for each field.
const HEADERS_FREE: usize = 32 << 10;
const FIELD_BYTES: usize = 72;

/// Streams that a peer opens and resets before the server has seen them. One more ends the connection with ENHANCE_YOUR_CALM: so a
/// "rapid reset" flood ends at once, while a client whose deadlines pass all at the same moment survives.
const PENDING_RESETS_MAX: usize = 256;

/// Streams that the server had to reset because of the peer's errors, over the connection's life; one more ends the connection, as above.
const ERROR_RESETS_MAX: usize = 1024;

/// Streams that the server resets, remembered for [`RESET_MEMORY`] so that frames still under way to them are no error. Beyond it the
/// oldest is forgotten.
const RESETS_REMEMBERED: usize = 128;
const RESET_MEMORY: Duration = Duration::from_secs(1);

/// What a peer may send on one stream before it is read. A larger request is read as it comes.
const STREAM_WINDOW: u32 = 512 << 10;

/// What a peer may send on a connection before it is read: a few large requests at the same time at full speed.
const CONNECTION_WINDOW: u32 = 2 << 20;

/// The largest frame that is accepted: the smallest limit that the protocol allows, and what Go's gRPC sends at most. A frame is
/// processed when it is complete, so this is also what a peer can make the server hold of an incomplete one.
const FRAME_MAX: u32 = 16 << 10;

/// Bytes of one stream's response that h2 keeps ready for the socket. A longer response waits and comes piece by piece.
const SEND_BUFFER: usize = 256 << 10;

/// Requests taken from a connection before they are handled. More wait for the next turn.
const ACCEPT_BATCH: usize = 256;

/// Turns that a connection takes before it lets the other tasks of its thread run.
const TURNS_MAX: usize = 8;

/// How long a connection is polled again and again before its thread sleeps, if each request follows the last response within this time.
/// To put a thread to sleep and wake it takes 50 us and more on a virtual machine, in latency and in CPU: one client's
/// gets were found to be 1.7 times as many, at the same CPU for each. Beyond it, or for a client that thinks longer, it sleeps at once.
/// Connections of one thread take turns: however many linger, it is that one thread that stays awake.
const LINGER: Duration = Duration::from_micros(200);

/// How long a peer that speaks HTTP/2 may take to answer its first ping, if keepalive is off. It is sent at once, and distinguishes a
/// client from something that has only sent the preface.
const FIRST_PONG_TIMEOUT: Duration = Duration::from_secs(20);

/// How a connection ended: well, or why not.
type Ended = Result<(), &'static str>;

struct Http2Connection {
    conn: h2::server::Connection<ConnectionIo, Bytes>,
    /// What h2 has written and was not sent yet.
    out: Arc<Mutex<WriteBuffer>>,
    calls: FuturesUnordered<CallFuture>,
    /// Requests that are not handled yet; empty between two polls, unless the peer has to read responses first.
    incoming: VecDeque<(Request<RecvStream>, SendResponse<Bytes>)>,
    app: App,
    usage: Arc<ConnectionUsage>,
    meter: SharedMeter,
    /// Whether this client has sent large headers, and whether h2 has handed out all that has come.
    has_large_headers: bool,
    has_accepted_all: bool,
    is_tls: bool,
    /// Whether the peer is in this process: it cannot vanish, and its own peer has deadlines.
    is_pipe: bool,
    pings: Option<PingPong>,
    /// When the answer to the ping under way is due.
    pong_due: Option<Instant>,
    /// When to ping next.
    ping_due: Option<Instant>,
    /// Rings at the first of all that is due, or earlier.
    alarm: Pin<Box<Sleep>>,
    stop: Pin<Box<WaitForCancellationFutureOwned>>,
    stopping: bool,
    /// Since when there has been nothing to do, and whether the last request came within [`LINGER`] of that.
    idle_since: Instant,
    is_eager: bool,
}

/// Serves an HTTP/2 connection to its end.
pub(super) async fn serve(mut io: ConnectionIo, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    let options = &usage.limits.options;
    let mut builder = h2::server::Builder::new();
    builder
        .max_concurrent_streams(options.max_concurrent_streams.clamp(1, STREAMS_MAX))
        .max_header_list_size(HEADER_LIST_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .max_concurrent_reset_streams(RESETS_REMEMBERED)
        .reset_stream_duration(RESET_MEMORY)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_MAX)
        .max_send_buffer_size(SEND_BUFFER);
    let (is_tls, is_pipe, meter) = (io.is_tls(), io.is_pipe(), io.meter(usage.headers()));
    let out = io.gather();
    let mut handshake = pin!(builder.handshake(io));
    let handshake = poll_fn(|cx| {
        let done = handshake.as_mut().poll(cx);
        // An error shows when h2 reads.
        let _ = lock(&out).poll_flush(cx);
        done
    });
    let mut conn = match tokio::time::timeout(PREFACE_TIMEOUT, handshake).await {
        Ok(Ok(conn)) => conn,
        Ok(Err(err)) => return tracing::debug!(error = %err, "an HTTP/2 connection failed before its first request"),
        Err(_) => return tracing::debug!("an HTTP/2 connection was idle from the start"),
    };
    let now = Instant::now();
    let mut pings = conn.ping_pong().filter(|_| !is_pipe);
    let first = pings.as_mut().and_then(|pings| pings.send_ping(Ping::opaque()).ok());
    let timeout = options.keepalive.and_then(|(_, timeout)| timeout).unwrap_or(FIRST_PONG_TIMEOUT);
    let mut connection = Http2Connection {
        conn,
        out,
        calls: FuturesUnordered::new(),
        incoming: VecDeque::new(),
        app,
        pings,
        pong_due: first.map(|()| now + timeout),
        ping_due: None,
        alarm: Box::pin(tokio::time::sleep_until(now + timeout)),
        stop: Box::pin(stop.cancelled_owned()),
        stopping: false,
        idle_since: now,
        is_eager: false,
        is_tls,
        is_pipe,
        meter,
        has_large_headers: false,
        has_accepted_all: false,
        usage,
    };
    loop {
        let step = poll_fn(|cx| match connection.poll(cx) {
            Poll::Ready(ended) => Poll::Ready(Some(ended)),
            Poll::Pending if connection.lingers() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        });
        match step.await {
            Some(Ok(())) => return,
            Some(Err(why)) => return tracing::debug!(why, "an HTTP/2 connection was cut off"),
            // Back after all other tasks have had their turn, and the sockets have been polled.
            None => tokio::task::yield_now().await,
        }
    }
}

/// What a request's headers take, if that is much.
fn large_headers(headers: &HeaderMap) -> usize {
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + FIELD_BYTES).sum();
    if bytes > HEADERS_FREE { bytes } else { 0 }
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
    let (head, mut body) = response.into_parts();
    let Ok(mut send) = respond.send_response(Response::from_parts(head, ()), false) else { return };
    loop {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            _ = poll_fn(|cx| send.poll_reset(cx)) => return,
        };
        let Some(Ok(frame)) = frame else { break };
        if let Ok(data) = frame.into_data() {
            let _held = open.usage.hold(data.len());
            if send_all(&mut send, data, Some(STREAM_STALL)).await.is_err() {
                return;
            }
        }
    }
    // An error means that the client has gone.
    let _ = send.send_data(Bytes::new(), true);
}

impl Http2Connection {
    /// Does what can be done, and sends what came of it. Ready when the connection is over.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        // First what a full socket has left behind: until then no request is accepted.
        self.flush(cx)?;
        let ended = self.take_turns(cx);
        self.flush(cx)?;
        if ended.is_ready() { ended } else { self.poll_time(cx) }
    }

    /// Whether to look for the next request instead of going to sleep.
    fn lingers(&mut self) -> bool {
        self.is_eager &= self.calls.is_empty() && self.idle_since.elapsed() < LINGER;
        self.is_eager
    }

    fn flush(&mut self, cx: &mut Context<'_>) -> Ended {
        match lock(&self.out).poll_flush(cx) {
            Poll::Ready(Err(err)) => {
                tracing::debug!(error = %err, "writing to a connection failed");
                Err("error")
            }
            Poll::Ready(Ok(())) | Poll::Pending => Ok(()),
        }
    }

    /// Accepts requests and answers them, in turn.
    fn take_turns(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        if !self.stopping && self.stop.as_mut().poll(cx).is_ready() {
            self.stopping = true;
            self.conn.graceful_shutdown();
        }
        // First of all, for h2 may fill the socket again at once, and no request is accepted while it is full: small ones would wait until the last large
        // response is sent. One each time, so that a peer that reads slowly cannot make the server hold more and more.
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
            // All that has come is accepted before any of it is answered, since h2 writes each time it is asked for more.
            let may_accept = self.usage.may_accept();
            let ended = self.accept(cx);
            self.has_large_headers |= lock(&self.meter).is_counting();
            if !self.incoming.is_empty() {
                self.is_eager = self.idle_since.elapsed() < LINGER;
            }
            let mut progress = false;
            // Checked for each of them: one response may be all that there is room for.
            while self.usage.may_accept()
                && let Some(request) = self.incoming.pop_front()
            {
                progress = true;
                self.begin(request, cx);
            }
            // From here on their calls count them.
            if self.has_large_headers && self.has_accepted_all && self.incoming.is_empty() {
                lock(&self.meter).accepted();
            }
            while let Poll::Ready(Some(())) = self.calls.poll_next_unpin(cx) {
                progress = true;
            }
            // What waited for room has it now, and nothing else might wake the task for it.
            progress |= (!may_accept || !self.incoming.is_empty()) && self.usage.may_accept();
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

    fn begin(&mut self, (request, respond): (Request<RecvStream>, SendResponse<Bytes>), cx: &mut Context<'_>) {
        let mut call = self.call(request, respond);
        if call.as_mut().poll(cx).is_pending() {
            self.calls.push(call);
        }
    }

    /// Accepts the requests that have come, and has h2 read and write. Some when the connection is over.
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
                    Poll::Ready(ended) => ended.map_or(Ok(()), |accepted| accepted.map(drop)),
                    Poll::Pending => {
                        self.has_accepted_all = true;
                        return None;
                    }
                }
            } else {
                match self.conn.poll_closed(cx) {
                    Poll::Ready(ended) => ended,
                    Poll::Pending => return None,
                }
            };
            return Some(ended.map_err(|err| {
                tracing::debug!(error = %err, "an HTTP/2 connection failed");
                "error"
            }));
        }
    }

    /// Begins to serve a request: gRPC by the router, anything else as plain HTTP.
    fn call(&self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>) -> CallFuture {
        let Some(open) = self.usage.open_stream() else {
            respond.send_reset(Reason::REFUSED_STREAM);
            return done();
        };
        if !self.has_large_headers {
            return self.serve(request, respond, open);
        }
        let mut held = self.usage.headers();
        if !held.set(large_headers(request.headers())) {
            let mut response = Response::new(());
            *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            // An error means that the client has gone.
            let _ = respond.send_response(response, true);
            return done();
        }
        let call = self.serve(request, respond, open);
        if held.bytes() == 0 {
            return call;
        }
        Box::pin(async move {
            call.await;
            drop(held);
        })
    }

    fn serve(&self, request: Request<RecvStream>, mut respond: SendResponse<Bytes>, open: OpenStream) -> CallFuture {
        match (&self.app.grpc, &self.app.http) {
            (Some(router), http) if http.is_none() || router.takes(&request) => router.call(request, respond, open),
            (_, Some(http)) => Box::pin(plain(http.clone(), request, respond, open, self.is_tls)),
            (_, None) => {
                respond.send_reset(Reason::REFUSED_STREAM);
                done()
            }
        }
    }

    /// Pings, pongs and stalls.
    fn poll_time(&mut self, cx: &mut Context<'_>) -> Poll<Ended> {
        if self.is_pipe {
            return Poll::Pending;
        }
        if self.pong_due.is_some()
            && let Some(pings) = &mut self.pings
            && pings.poll_pong(cx).is_ready()
        {
            self.pong_due = None;
            self.ping_due = self.usage.limits.options.keepalive.map(|(interval, _)| Instant::now() + interval);
        }
        loop {
            let stall_due = self.usage.blocked_since().map(|since| since + WRITE_STALL);
            let due = [self.pong_due, self.ping_due, stall_due].into_iter().flatten().min();
            match due {
                // A deadline that has moved away is found when the alarm rings for the old one.
                Some(due) if due < self.alarm.deadline() || self.alarm.is_elapsed() => self.alarm.as_mut().reset(due),
                Some(_) => {}
                None if self.alarm.is_elapsed() => return Poll::Pending,
                None => {}
            }
            ready!(self.alarm.as_mut().poll(cx));
            let now = Instant::now();
            if self.pong_due.is_some_and(|due| due <= now) {
                return Poll::Ready(Err("the peer has not answered a ping"));
            }
            if stall_due.is_some_and(|due| due <= now) {
                return Poll::Ready(Err("the peer does not read"));
            }
            if self.ping_due.is_some_and(|due| due <= now) {
                self.ping_due = None;
                let sent = self.pings.as_mut().is_some_and(|pings| pings.send_ping(Ping::opaque()).is_ok());
                let timeout = self.usage.limits.options.keepalive.and_then(|(_, timeout)| timeout);
                self.pong_due = timeout.filter(|_| sent).map(|timeout| now + timeout);
                // So that h2 writes it.
                cx.waker().wake_by_ref();
            }
        }
    }
}
