//! Unary calls: one request and one response, with minimal overhead for small calls.
//!
//! A response is either held in one buffer or [`Streamed`], that is, produced chunk by chunk as the peer reads it.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use h2::{Reason, SendStream};
use tonic::Status;

use super::super::limits::{ConnectionUsage, Payload};
use super::CallFuture;
use super::call::{Failure, RequestHandler, STREAM_STALL, ServerCall, finish, send_all, send_unless_stalled, unless_reset, wait_for_room};
use super::format::{PREFIX, frame, head, prefix};
use super::stats::{CallStats, ResponseStats};
use crate::budget::memory::Buffer;
use crate::runtime::environment;
use crate::telemetry::metrics::InFlight;

/// Responses up to this size are encoded without waiting for memory, and are handed to h2 at once if the peer's window allows. Larger ones
/// are sent in chunks as the peer reads. A request above this size counts as large too.
const DIRECT_MAX: usize = 64 << 10;

/// Responses up to this size are encoded on the connection's thread, which takes a few milliseconds.
const ENCODE_INLINE_MAX: usize = 2 << 20;

/// A response that is too large to hold in memory, and is produced as the peer reads it.
pub(crate) struct Streamed {
    /// The length of the encoded message, known before its first byte is produced.
    pub len: usize,
    /// See [`ResponseStats::count`].
    pub count: i64,
    /// The message in chunks of any size, `len` bytes in total. Each is produced once the previous one has been sent. An error fails the
    /// call with that status, and the client discards the partial message.
    pub chunks: BoxStream<'static, Result<Bytes, Status>>,
}

/// A response in its encoded form.
pub(crate) enum Encoded {
    /// The message with its prefix.
    Whole(Bytes),
    Streamed(Streamed),
}

/// The return type of a unary handler: a message or a [`MaybeStreamed`].
pub(crate) trait IntoEncoded: Send + 'static {
    fn into_encoded(self: Box<Self>) -> Result<Encoded, Status>;

    /// Bytes of memory that the response holds once encoded.
    fn held_len(&self) -> usize;

    /// The figures for the slow request log and for `quorate top`.
    fn stats(&self) -> ResponseStats;
}

impl<M: prost::Message + 'static> IntoEncoded for M {
    fn into_encoded(self: Box<Self>) -> Result<Encoded, Status> {
        frame(&*self).map(Encoded::Whole)
    }

    fn held_len(&self) -> usize {
        self.encoded_len()
    }

    fn stats(&self) -> ResponseStats {
        ResponseStats::new(self, self.encoded_len())
    }
}

/// A response that is either held in memory or, if too large, streamed.
pub(crate) enum MaybeStreamed<M> {
    Message(M),
    Streamed(Streamed),
}

impl<M: prost::Message + 'static> IntoEncoded for MaybeStreamed<M> {
    fn into_encoded(self: Box<Self>) -> Result<Encoded, Status> {
        match *self {
            MaybeStreamed::Message(message) => frame(&message).map(Encoded::Whole),
            MaybeStreamed::Streamed(streamed) => Ok(Encoded::Streamed(streamed)),
        }
    }

    fn held_len(&self) -> usize {
        match self {
            MaybeStreamed::Message(message) => message.held_len(),
            // The chunks of a streamed response are counted as they are produced.
            MaybeStreamed::Streamed(_) => 0,
        }
    }

    fn stats(&self) -> ResponseStats {
        match self {
            MaybeStreamed::Message(message) => message.stats(),
            MaybeStreamed::Streamed(streamed) => ResponseStats { size: streamed.len, count: streamed.count, deleted_keys: 0 },
        }
    }
}

pub(super) type UnaryHandler = RequestHandler<Box<dyn IntoEncoded>>;

pub(super) fn box_response<Resp: IntoEncoded, E: Into<Failure>>(outcome: Result<Resp, E>) -> Result<Box<dyn IntoEncoded>, Failure> {
    Ok(Box::new(outcome.map_err(Into::into)?))
}

/// Serves a unary call.
pub(super) fn serve(mut call: ServerCall, in_flight: InFlight, stats: Arc<CallStats>, handler: Arc<UnaryHandler>) -> CallFuture {
    // Keep this future small, because the allocator's fast bins serve only sizes up to 1 kB. So box the rare paths separately, and do not
    // move the captured arguments into local variables: the future would then need room for both copies.
    Box::pin(async move {
        let outcome = call.handle(&in_flight, &handler).await;
        // Report the call if it was slow, or if `quorate top` is taking a sample.
        if stats.wants(&in_flight) {
            stats.report_unary(&call, &in_flight, outcome.as_ref().map(|response| response.stats()));
        }
        // The largest response to encode on this thread. The limit is lower after a large request, which may be a Txn of many operations.
        // The response to such a Txn is slow to encode even if it is not very large.
        let inline_max = if call.message.len() > DIRECT_MAX { DIRECT_MAX } else { ENCODE_INLINE_MAX };
        // Free the request and release its memory charges now, because the client may be slow to read the response.
        call.message = Bytes::new();
        call.open.charges.clear();

        let len = outcome.as_ref().map_or(0, |response| response.held_len());
        let encoded = match outcome {
            Ok(response) if len > DIRECT_MAX => Box::pin(encode_large(&mut call, response, len, inline_max)).await,
            outcome => outcome.and_then(|response| Ok(response.into_encoded()?)),
        };

        match encoded {
            Ok(encoded) => {
                if let Some(rest) = respond(call, encoded, in_flight) {
                    rest.await;
                }
            }
            Err(Failure::Status(status)) => call.fail(&status, &in_flight),
            // The stream was reset, so nothing can be sent. Dropping `in_flight` unfinished counts the call as canceled.
            Err(Failure::Reset) => {}
        }
    })
}

/// Encodes a response of `len` bytes, on a blocking thread if `len` exceeds `inline_max`. Waits first if other responses have used up the
/// memory budget since the request was accepted.
async fn encode_large(call: &mut ServerCall, response: Box<dyn IntoEncoded>, len: usize, inline_max: usize) -> Result<Encoded, Failure> {
    let usage = call.open.usage.clone();
    if !usage.has_room(Payload::Response) {
        // The unencoded response takes memory while it waits, so count it.
        let _waiting = usage.account.charge(Buffer::Unencoded, len);
        call.until_reset(pin!(usage.room(Payload::Response))).await?;
    }
    if len <= inline_max {
        return Ok(response.into_encoded()?);
    }

    // Count the bytes before encoding begins. Otherwise all other waiting responses would pass the check above while this one is encoded.
    let _held = usage.hold(Payload::Response, len);
    let encoded = environment::blocking(move || response.into_encoded()).await;
    Ok(encoded.map_err(|err| Status::internal(format!("grpc: failed to encode the response: {err}")))??)
}

/// Sends the response immediately if it is small and the peer's window allows, which is the common case. Otherwise returns a future that
/// sends it. `None` means that nothing is left to do: the response was sent, or the stream has failed.
fn respond(mut call: ServerCall, encoded: Encoded, in_flight: InFlight) -> Option<CallFuture> {
    let mut send = call.respond.send_response(head(), false).ok()?;
    match encoded {
        Encoded::Whole(bytes) if bytes.len() <= DIRECT_MAX && has_window(&mut send, bytes.len()) => {
            let len = bytes.len() - PREFIX;
            // `counted_unless_small` charges the bytes to the connection's memory budget until h2 has sent and dropped them.
            if send.send_data(call.open.usage.counted_unless_small(Payload::Response, bytes), false).is_ok() {
                in_flight.sent(len);
                finish(&mut send, Ok(()), &in_flight);
            }
            None
        }
        encoded => Some(Box::pin(respond_slowly(call, send, encoded, in_flight))),
    }
}

/// Whether the peer's window has room for `len` bytes.
fn has_window(send: &mut SendStream<Bytes>, len: usize) -> bool {
    send.reserve_capacity(len);
    send.capacity() >= len
}

async fn respond_slowly(call: ServerCall, mut send: SendStream<Bytes>, encoded: Encoded, in_flight: InFlight) {
    let usage = &call.open.usage;
    let (len, sent) = match encoded {
        Encoded::Whole(bytes) => (bytes.len() - PREFIX, send_all(&mut send, usage.counted(Payload::Response, bytes), usage).await),
        Encoded::Streamed(streamed) => (streamed.len, send_streamed(&mut send, streamed, usage).await),
    };
    if sent.is_ok() {
        in_flight.sent(len);
    }
    finish(&mut send, sent, &in_flight);
}

async fn send_streamed(send: &mut SendStream<Bytes>, streamed: Streamed, usage: &Arc<ConnectionUsage>) -> Result<(), Failure> {
    let Streamed { len, mut chunks, .. } = streamed;
    send_unless_stalled(send, Bytes::copy_from_slice(&prefix(len)?), Some(STREAM_STALL), usage).await?;
    // The first chunk waits for memory budget like any response. Each later chunk reuses the budget of the previous chunk.
    if !usage.has_room(Payload::Response) {
        wait_for_room(send, Payload::Response, STREAM_STALL, usage).await?;
    }

    // `None` once the chunks have exceeded the announced length.
    let mut left = Some(len);
    while let Some(chunk) = unless_reset(pin!(chunks.next()), |cx| send.poll_reset(cx)).await?.transpose()? {
        left = left.and_then(|left| left.checked_sub(chunk.len()));
        if left.is_none() {
            break;
        }
        send_unless_stalled(send, usage.counted(Payload::Response, chunk), Some(STREAM_STALL), usage).await?;
    }

    if left != Some(0) {
        tracing::error!(len, ?left, "a streamed response does not have the announced length");
        send.send_reset(Reason::INTERNAL_ERROR);
        return Err(Failure::Reset);
    }
    Ok(())
}
