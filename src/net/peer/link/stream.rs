//! One long-lived stream between two members: calls in both directions, pings, and shutdown. Each stream serves one *lane* of their link:
//! control, log or bulk.
//!
//! A [`Stream`] is the handle through which calls are made; [`run`] is the task that reads, serves and writes.
//!
//! # Liveness
//! The control lane pings at every interval. The other lanes do so only while they serve a call or receive a *large* frame, one that takes
//! more than one read to arrive. When idle they ping less often, but still often enough to keep a firewall from dropping the connection. A
//! side that receives nothing for several ping intervals closes the stream. Silence is measured in timer ticks rather than elapsed time, so
//! a process that was paused does not conclude that its peers were silent.
//!
//! A firewall may block the streams that one side dialed, but pass the streams that the other side dialed. A silent stream is therefore
//! replaced sooner if a stream dialed in the opposite direction is working.
//!
//! # Graceful close
//! Each side sends a goodbye, after which it makes no new calls and refuses incoming calls. The stream closes once both goodbyes have been
//! sent and every call has been answered.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Link;
use crate::net::peer::frame::{self, Decoder, Header, kind};
use crate::net::peer::handshake::Opened;
use crate::net::peer::round_trips::RoundTrips;
use crate::net::peer::{CallError, MESSAGE_BYTES_MAX, Method, stopping};
use crate::proto::stream::{Failure, Hello, Lane, Ping};
use crate::util::sync::lock;

/// Ping intervals of silence after which the control lane is closed. The link's other lanes are then replaced if they too are quiet; see
/// [`QUIET_INTERVALS`].
const SILENCE_INTERVALS: u32 = 4;

/// Ping intervals of silence after which a log lane is closed. The limit is higher because this lane carries much more
/// data, and so loses more packets.
const LOG_SILENCE_INTERVALS: u32 = 8;

/// Ping intervals of silence after which a bulk lane is closed. Closing the lane leaves the outcome of forwarded writes unknown, so the
/// limit is as long as a client's request timeout.
const BULK_SILENCE_INTERVALS: u32 = 14;

/// Ping intervals between the pings of an idle log or bulk lane.
const IDLE_PING_INTERVALS: u32 = 4;

/// Ping intervals without a received byte after which a stream counts as quiet. A quiet stream is not closed yet, but may be replaced if
/// there are other signs of a failure. A working stream that pings at every interval never reaches this limit.
const QUIET_INTERVALS: u32 = 2;

/// The number of ping round trips that are remembered.
const ROUND_TRIP_SAMPLES: usize = 4;

/// The ping intervals for which a stream stays open after its caller has begun to need a pass.
const PASS_GRACE_INTERVALS: u32 = 2;

/// Maximum calls that one stream serves concurrently. Further calls are refused.
const SERVED_MAX: usize = 4096;

/// Maximum bytes queued for the socket. Beyond it, calls fail instead of being queued.
const OUTPUT_BYTES_MAX: usize = 4 * MESSAGE_BYTES_MAX;

/// An output buffer that has grown beyond this size is freed after [`SMALL_WRITES_MAX`] smaller writes in a row, pings included. Freeing it
/// at once would make each batch of large entries grow a new one, and touch fresh pages.
const KEPT_BUFFER_BYTES: usize = 256 << 10;
const SMALL_WRITES_MAX: usize = 16;

type Reply = Result<Bytes, CallError>;

pub(crate) struct Stream {
    /// The peer's message from the handshake, which names the lane.
    pub(super) hello: Hello,
    /// Whether this member dialed the stream.
    pub(super) is_outbound: bool,
    state: Mutex<State>,
    closed: CancellationToken,
}

#[derive(Default)]
struct State {
    output: BytesMut,
    /// Wakes the writer, if it is waiting for output.
    writer: Option<Waker>,
    next_id: u32,
    /// This member's calls in flight.
    pending: BTreeMap<u32, oneshot::Sender<Reply>>,
    /// The number of the other member's calls in flight.
    served: usize,
    /// The reason given in this side's goodbye; `None` until the goodbye is sent.
    goodbye: Option<Status>,
    has_peer_goodbye: bool,
    lacks_pass_since: Option<Instant>,
    is_closed: bool,
    /// Ping intervals since the last received byte.
    quiet: u32,
    /// Like `quiet`, but also reset in each interval in which this side expects no data. The control lane always expects data; the others
    /// do only while one of this member's calls is pending or the stream is closing.
    waited: u32,
    /// Ping intervals since the stream was opened.
    age: u32,
    /// Whether a large incoming frame has made progress in the current ping interval.
    is_receiving: bool,
    /// When a large frame last made progress, in either direction.
    transferred: Option<Instant>,
    /// The clock value in the peer's last ping, and the time at which that ping arrived.
    last_ping: Option<(u64, Instant)>,
    round_trips: RoundTrips<ROUND_TRIP_SAMPLES>,
}

impl State {
    /// The buffer for frames to be sent.
    fn output(&mut self) -> &mut BytesMut {
        self.wake_writer();
        &mut self.output
    }

    fn wake_writer(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }

    /// Whether the graceful close is complete. Checking for the peer's goodbye is enough, because this side answers it at once with its
    /// own.
    fn is_drained(&self) -> bool {
        self.has_peer_goodbye && self.pending.is_empty() && self.served == 0
    }

    fn finish_call(&mut self, id: u32) -> Option<oneshot::Sender<Reply>> {
        // This may be the last call of a closing stream. Wake the writer, which checks whether the stream is drained.
        if self.has_peer_goodbye {
            self.wake_writer();
        }
        self.pending.remove(&id)
    }
}

/// A call in flight. Dropping it discards the reply.
pub(super) struct PendingCall {
    stream: Arc<Stream>,
    id: u32,
    reply: oneshot::Receiver<Reply>,
    limit: Duration,
    sent: Instant,
}

impl PendingCall {
    /// Waits for the reply. The timeout restarts whenever a large frame makes progress, because that frame may belong to this call or be
    /// queued ahead of it.
    pub async fn reply(mut self) -> Reply {
        let mut since = self.sent;
        loop {
            if let Ok(reply) = timeout_at(since + self.limit, &mut self.reply).await {
                return reply.unwrap_or_else(|_| Err(CallError::Failed(Status::unavailable("the stream was closed"))));
            }
            match self.stream.transferred() {
                Some(transferred) if transferred > since => since = transferred,
                _ => return Err(CallError::Failed(late(self.limit))),
            }
        }
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        lock(&self.stream.state).finish_call(self.id);
    }
}

fn late(limit: Duration) -> Status {
    Status::deadline_exceeded(format!("no response within {limit:?}"))
}

impl Stream {
    pub(super) fn new(hello: Hello, is_outbound: bool) -> Arc<Stream> {
        Arc::new(Stream { hello, is_outbound, state: Mutex::default(), closed: CancellationToken::new() })
    }

    pub(super) fn lane(&self) -> Lane {
        self.hello.lane()
    }

    /// Queues a call with the timeout `limit`. Calls are sent in the order in which they are queued.
    pub(super) fn call(self: &Arc<Self>, method: Method, request: &impl Message, limit: Duration) -> Result<PendingCall, CallError> {
        let mut state = lock(&self.state);
        if state.is_closed || state.goodbye.is_some() {
            // `Unserved` tells the caller that the call had no effect, unlike `Failed`.
            return Err(CallError::Unserved(Status::unavailable("the stream was closed")));
        }
        if state.output.len() > OUTPUT_BYTES_MAX || request.encoded_len() > MESSAGE_BYTES_MAX {
            return Err(CallError::Unserved(Status::resource_exhausted("the request does not fit into the stream's buffer")));
        }
        let id = state.next_id;
        let (sender, reply) = oneshot::channel();
        state.next_id = id.wrapping_add(1);
        state.pending.insert(id, sender);
        let timeout_ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX);
        Header { kind: kind::CALL, method: method as u8, id, timeout_ms }.put(request, state.output());
        Ok(PendingCall { stream: self.clone(), id, reply, limit, sent: Instant::now() })
    }

    /// When a large frame last made progress, in either direction.
    pub(super) fn transferred(&self) -> Option<Instant> {
        lock(&self.state).transferred
    }

    pub(super) fn record_transfer(&self) {
        lock(&self.state).transferred = Some(Instant::now());
    }

    /// The shortest recent round trip of pings; zero while the stream is new.
    pub(super) fn round_trip(&self) -> Duration {
        lock(&self.state).round_trips.shortest()
    }

    /// Whether nothing has been received for at least [`QUIET_INTERVALS`] ping intervals.
    pub(super) fn is_quiet(&self) -> bool {
        lock(&self.state).quiet >= QUIET_INTERVALS
    }

    /// Whether the stream has only just opened. Such a stream is kept even if the peer reports that it has no stream for this lane, because
    /// the report may be older than the stream.
    pub(super) fn is_new(&self) -> bool {
        lock(&self.state).age < SILENCE_INTERVALS
    }

    /// Begins to close the stream gracefully.
    pub(super) fn say_goodbye(&self, reason: Status) {
        let mut state = lock(&self.state);
        if state.goodbye.is_none() {
            Header::of(kind::GOODBYE).put(&frame::failure(&reason, true), state.output());
            state.goodbye = Some(reason);
        }
    }

    /// Closes the stream at once, and fails its calls.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.pending.clear();
        self.closed.cancel();
    }
}

/// Runs a stream until it closes. A `TimedOut` error means that the peer stopped sending.
pub(super) async fn run(link: &Link, stream: &Stream, Opened { socket, decoder, .. }: Opened) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(socket);
    let driver = Driver { link, stream };
    tokio::select! {
        biased;
        ended = driver.read(reader, decoder) => ended,
        ended = driver.write(writer) => ended,
        ended = driver.monitor() => ended,
        () = stream.closed.cancelled() => Ok(()),
    }
}

struct Driver<'a> {
    link: &'a Link,
    stream: &'a Stream,
}

impl Driver<'_> {
    /// Reads frames, and serves the incoming calls.
    async fn read(&self, mut reader: impl AsyncRead + Unpin, mut decoder: Decoder) -> io::Result<()> {
        let mut calls = FuturesUnordered::new();
        loop {
            while let Some((header, message)) = decoder.next(MESSAGE_BYTES_MAX)? {
                if header.kind != kind::CALL {
                    self.receive(header, message)?;
                    continue;
                }
                let mut call = Box::pin(self.serve(header, message));
                // Poll the call now, regardless of tokio's cooperative budget, so that appends reach Raft in the order in which they were
                // sent.
                if tokio::task::unconstrained(&mut call).now_or_never().is_none() {
                    calls.push(call);
                }
            }

            // An incomplete frame counts as a large frame that has made progress.
            if decoder.is_mid_frame() {
                let mut state = lock(&self.stream.state);
                (state.is_receiving, state.transferred) = (true, Some(Instant::now()));
            }

            // Drive the calls that are being served until more bytes arrive.
            let read = loop {
                tokio::select! {
                    biased;
                    Some(()) = calls.next() => {}
                    read = reader.read_buf(decoder.buffer()) => break read?,
                }
            };
            let mut state = lock(&self.stream.state);
            if read == 0 {
                return if state.has_peer_goodbye { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
            }
            (state.quiet, state.waited) = (0, 0);
        }
    }

    /// Handles a frame that is not a call.
    fn receive(&self, header: Header, message: Bytes) -> io::Result<()> {
        let reply = match header.kind {
            kind::REPLY => Ok(message),
            kind::FAILURE => {
                let failure: Failure = frame::decode(message)?;
                Err(if failure.unserved { CallError::Unserved(frame::status(failure)) } else { CallError::Failed(frame::status(failure)) })
            }
            kind::PING => {
                self.receive_ping(frame::decode(message)?);
                return Ok(());
            }
            // If the goodbye's reason is that the peer refuses this member, tell the local member. `retire` then answers with a goodbye,
            // and stops routing calls to this stream.
            kind::GOODBYE => {
                self.link.report_refusal(&frame::status(frame::decode(message)?));
                self.link.retire(self.stream, Status::unavailable("the stream is closing"));
                let mut state = lock(&self.stream.state);
                state.has_peer_goodbye = true;
                state.wake_writer();
                return Ok(());
            }
            _ => return Ok(()),
        };
        if let Some(caller) = lock(&self.stream.state).finish_call(header.id) {
            // The caller may have just been cancelled.
            let _ = caller.send(reply);
        }
        Ok(())
    }

    fn receive_ping(&self, ping: Ping) {
        let mut state = lock(&self.stream.state);
        state.last_ping = Some((ping.clock_us, Instant::now()));
        // `echo_us` is the clock value from a ping of this side, plus the time for which the peer has held that value. It therefore lags
        // this side's clock, the time since `epoch`, by one round trip.
        if let Some(echo_us) = ping.echo_us {
            state.round_trips.record(self.link.local.epoch.elapsed().saturating_sub(Duration::from_micros(echo_us)));
        }
        // The peer reports progress of a large frame that this side is sending.
        if ping.receiving {
            state.transferred = Some(Instant::now());
        }
        drop(state);
        // The peer lists the lanes for which it has no stream. A stream that this side still has for such a lane is probably dead.
        self.link.replace_quiet_streams(ping.missing());
        if let Some(condition) = ping.condition {
            self.link.set_condition(condition.into_received());
        }
    }

    /// Serves one call, and queues its reply.
    async fn serve(&self, Header { method, id, timeout_ms, .. }: Header, request: Bytes) {
        let metrics = self.link.metrics();
        if let Some(metrics) = &metrics {
            metrics.received_bytes.add(request.len() as u64);
        }

        // The boolean argument of `frame::failure` says whether the call had no effect. That is certain only for a refusal, before the
        // handler runs.
        let reply = |kind| Header { id, ..Header::of(kind) };
        let handling = self.admit_call(method).and_then(|method| Ok(self.link.local.handler()?.serve(method, request)));
        let handling = match handling {
            Ok(handling) => handling,
            Err(refusal) => return reply(kind::FAILURE).put(&frame::failure(&refusal, true), lock(&self.stream.state).output()),
        };

        lock(&self.stream.state).served += 1;
        let limit = Duration::from_millis(timeout_ms.into());
        let response = timeout(limit, handling).await.unwrap_or_else(|_| Err(late(limit))).and_then(|response| match response.len() {
            ..=MESSAGE_BYTES_MAX => Ok(response),
            len => Err(Status::resource_exhausted(format!("a response of {len} bytes exceeds the limit of {MESSAGE_BYTES_MAX}"))),
        });

        let mut state = lock(&self.stream.state);
        state.served -= 1;
        match response {
            Ok(response) => {
                if let Some(metrics) = &metrics {
                    metrics.sent_bytes.add(response.len() as u64);
                }
                reply(kind::REPLY).put_encoded(&response, state.output());
            }
            Err(status) => reply(kind::FAILURE).put(&frame::failure(&status, false), state.output()),
        }
    }

    fn admit_call(&self, tag: u8) -> Result<Method, Status> {
        // If the peer is no longer admitted, this sets `goodbye`, whose reason then refuses the call.
        self.check_admission();
        let state = lock(&self.stream.state);
        if let Some(reason) = &state.goodbye {
            return Err(reason.clone());
        }
        if state.served >= SERVED_MAX || state.output.len() > OUTPUT_BYTES_MAX {
            return Err(Status::resource_exhausted("too many calls are in flight on the stream"));
        }
        Method::from_tag(tag).ok_or_else(|| Status::unimplemented(format!("unknown peer method {tag}")))
    }

    /// Closes the stream gracefully if the peer may no longer call this member, for example because it was removed.
    fn check_admission(&self) {
        let Ok(handler) = self.link.local.handler().map_err(|refusal| self.link.retire(self.stream, refusal)) else { return };
        if let Err(refusal) = handler.admit(&self.stream.hello) {
            self.link.retire(self.stream, refusal);
        } else if !self.stream.is_outbound
            && let Err(refusal) = handler.check_passes(&self.stream.hello)
        {
            // The stream is older than the cluster's key. It may be the only way to a member that has yet to learn that key.
            let since = *lock(&self.stream.state).lacks_pass_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= PASS_GRACE_INTERVALS * self.link.local.ping_interval {
                self.link.retire(self.stream, refusal);
            }
        }
    }

    /// Writes queued frames. All frames that have accumulated are sent in one write.
    async fn write(&self, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
        let mut buffer = BytesMut::new();
        let mut small_writes = 0_usize;
        loop {
            poll_fn(|cx| {
                let mut state = lock(&self.stream.state);
                if state.output.is_empty() && !state.is_drained() {
                    state.writer = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                std::mem::swap(&mut state.output, &mut buffer);
                Poll::Ready(())
            })
            .await;

            if buffer.is_empty() {
                // The stream is drained. Only shut down the write side, and let the reader close the stream. Closing a socket with unread
                // bytes would reset the connection, which could discard the last replies.
                writer.shutdown().await?;
                return std::future::pending().await;
            }

            writer.write_all(&buffer).await?;
            writer.flush().await?;
            small_writes = if buffer.len() > KEPT_BUFFER_BYTES { 0 } else { small_writes.saturating_add(1) };
            buffer.clear();
            if small_writes >= SMALL_WRITES_MAX && buffer.capacity() > KEPT_BUFFER_BYTES {
                buffer = BytesMut::new();
            }
        }
    }

    /// Sends pings, and closes the stream when the peer is silent or no longer admitted, or when this member stops.
    async fn monitor(&self) -> io::Result<()> {
        let local = &self.link.local;
        let mut conditions = local.condition.subscribe();
        let mut intervals = tokio::time::interval_at(local.epoch, local.ping_interval);
        intervals.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut routes = self.link.route_changes();
        let mut is_draining = false;
        let is_control = self.stream.lane() == Lane::Control;
        // Each wake-up may send a ping: this member begins to stop, its condition or its routes change, or an interval has passed.
        loop {
            let mut is_idle_ping_due = false;
            tokio::select! {
                biased;
                () = local.draining.cancelled(), if !is_draining => {
                    is_draining = true;
                    self.link.retire(self.stream, stopping());
                }
                _ = conditions.changed() => {}
                // Report missing lanes immediately, because the peer may be the only side that can dial them.
                _ = routes.changed(), if is_control => {}
                _ = intervals.tick() => {
                    self.count_silence()?;
                    is_idle_ping_due = lock(&self.stream.state).age.is_multiple_of(IDLE_PING_INTERVALS);
                }
            }
            self.check_admission();

            // Only the pings of the control lane report this member's fitness to lead (its condition), and the lanes that it lacks.
            let condition = is_control.then(|| conditions.borrow_and_update().clone());
            let missing = if is_control { self.link.missing_lanes().into_iter().map(i32::from).collect() } else { Vec::new() };
            let mut state = lock(&self.stream.state);
            let receiving = std::mem::take(&mut state.is_receiving);
            let should_ping = is_control || is_idle_ping_due || receiving || state.served > 0;
            if should_ping && !state.is_drained() {
                let clock_us = local.epoch.elapsed().as_micros() as u64;
                let echo_us = state.last_ping.map(|(clock_us, arrived)| clock_us.saturating_add(arrived.elapsed().as_micros() as u64));
                Header::of(kind::PING).put(&Ping { condition, receiving, missing, clock_us, echo_us }, state.output());
            }
        }
    }

    /// Counts one ping interval. Fails if the peer has been silent for longer than the lane allows.
    fn count_silence(&self) -> io::Result<()> {
        let lane = self.stream.lane();
        let mut state = lock(&self.stream.state);
        let expects_bytes = lane == Lane::Control || !state.pending.is_empty() || state.goodbye.is_some();
        (state.quiet, state.age) = (state.quiet.saturating_add(1), state.age.saturating_add(1));
        state.waited = if expects_bytes { state.waited + 1 } else { 0 };

        let limit = match lane {
            Lane::Control => SILENCE_INTERVALS,
            Lane::Log => LOG_SILENCE_INTERVALS,
            Lane::Bulk => BULK_SILENCE_INTERVALS,
        };
        if state.quiet > limit {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for data from the member"));
        }

        // Once this side has waited for more than `QUIET_INTERVALS`, which is well before `limit`, check whether a firewall blocks only the
        // streams that were dialed in the same direction as this one.
        let overdue = if state.goodbye.is_none() { state.waited.saturating_sub(QUIET_INTERVALS) } else { 0 };
        drop(state);
        if overdue > 0 {
            self.link.replace_origin_if_blocked(self.stream.is_outbound, overdue * self.link.local.ping_interval);
        }
        Ok(())
    }
}
