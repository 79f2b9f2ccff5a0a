//! Streams whose requests and responses are independent of each other, as those of Watch are.
//!
//! The handler gets the requests as a stream, and returns its [`Replies`]. These are polled only while the connection has *room*, that is,
//! while the memory limits allow it another message that the client has not read yet. A client that does not read therefore gets no further
//! responses. Only streams of lease renewals are polled regardless of room.
//!
//! # Invariants
//! - An idle stream holds no buffer. Each batch of responses is encoded into a new buffer, which is freed once the client has read it.
//! - There is no stall timeout, because a watch may idle for days.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::Either;
use futures_util::stream::{self, BoxStream};
use h2::SendStream;
use http::HeaderMap;
use tonic::Status;

use super::call::{Failure, ServerCall, by, finish, send_all, unless_reset};
use super::format::{PREFIX, head, prefix, undecodable};
use super::{CallFuture, Credentials};
use crate::api::limits::{ConnectionUsage, Payload};
use crate::api::methods::LEASE_KEEP_ALIVE;
use crate::budget::memory::Account;
use crate::budget::pressure::Refusal;
use crate::runtime::tasks::yield_to_io;
use crate::state::auth::Caller;
use crate::telemetry::metrics::InFlight;

/// Responses that are ready together are sent together, up to about this size.
const BATCH_BYTES: usize = 32 << 10;

/// The measured memory that an idle stream takes in addition to that of an ordinary call.
const IDLE_STREAM_BYTES: usize = 4 << 10;

/// The requests of a stream. They end when the client has closed its side.
pub(crate) type Requests<M> = BoxStream<'static, Result<M, Status>>;

/// A stream that a client has opened.
pub(crate) struct OpenedStream<M> {
    pub headers: HeaderMap,
    pub credentials: Credentials,
    pub account: Account,
    pub requests: Requests<M>,
}

/// The responses of a stream.
pub(crate) trait Replies: Send + 'static {
    /// Appends the next response to `out`, beginning with [`begin_message`].
    ///
    /// If the response is too large to copy, appends only its beginning, and returns the rest as *shared parts*: buffers that other streams
    /// may be sending too. The implementation must keep these buffers counted against the memory limits until it is polled again. Later
    /// polls may return further parts of the same response, and then append nothing.
    ///
    /// The status that ends the stream is returned as an error, even if it is OK.
    fn poll_encode(&mut self, cx: &mut Context<'_>, out: &mut BytesMut) -> Poll<Result<Vec<Bytes>, Status>>;
}

impl<M: prost::Message + 'static> Replies for BoxStream<'static, Result<M, Status>> {
    fn poll_encode(&mut self, cx: &mut Context<'_>, out: &mut BytesMut) -> Poll<Result<Vec<Bytes>, Status>> {
        let message = ready!(self.poll_next_unpin(cx)).ok_or_else(|| Status::ok(""))??;
        let len = message.encoded_len();
        begin_message(len, len, out)?;
        message.encode_raw(out);
        Poll::Ready(Ok(Vec::new()))
    }
}

/// Appends the prefix of a message of `len` bytes, and reserves space for its first `appended` bytes.
///
/// # Errors
/// If the message exceeds gRPC's maximum size.
pub(in crate::api) fn begin_message(len: usize, appended: usize, out: &mut BytesMut) -> Result<(), Status> {
    let prefix = prefix(len)?;
    out.reserve(PREFIX + appended);
    out.put_slice(&prefix);
    Ok(())
}

/// Serves a stream until its replies return the final status, its deadline passes, or the client resets it.
pub(super) fn serve<M: prost::Message + Default + 'static, R: Replies>(
    mut call: ServerCall,
    in_flight: InFlight,
    open: impl FnOnce(OpenedStream<M>) -> R,
) -> CallFuture {
    // Charge the stream's idle memory. If too little is left, the stream is refused, and counts as a refused watch.
    let counted = if is_renewal(&in_flight) { Ok(()) } else { call.open.count_idle(IDLE_STREAM_BYTES, Refusal::Watches) };
    if let Err(status) = call.check_encoding().and(counted) {
        call.fail(&status, &in_flight);
        return super::done();
    }
    let Ok(mut send) = call.respond.send_response(head(), false) else { return super::done() };

    let usage = call.open.usage.clone();
    let deadline = call.deadline;
    // A call with an invalid token was admitted as `Caller::invalid()`. `is_refused` makes the handler reject the stream's requests.
    let is_refused = call.admitted.as_ref().is_some_and(|admitted| admitted.caller == Caller::invalid());
    let credentials = Credentials { is_refused, address: usage.address, ..Credentials::new(&call.headers, usage.certificate()) };
    let headers = call.headers.clone();
    let in_flight = Arc::new(in_flight);

    // The request stream reads from the call, and may be dropped once the client has closed its side. The returned future holds the call
    // too, so that it stays counted against the limits until the end.
    let call = Arc::new(tokio::sync::Mutex::new(call));
    let requests = requests(call.clone(), in_flight.clone());
    let mut replies = open(OpenedStream { headers, credentials, account: usage.account.clone(), requests });
    Box::pin(async move {
        let _call = call;
        let sent = by(deadline, send_replies(&mut send, &mut replies, &usage, &in_flight)).await;
        finish(&mut send, sent, &in_flight);
    })
}

/// Whether this is a stream of lease renewals, which only a proxy serves as a duplex stream. A shortage of memory neither refuses renewals
/// nor holds them back: their responses are tiny, and their leases would expire.
fn is_renewal(in_flight: &InFlight) -> bool {
    in_flight.method() == LEASE_KEEP_ALIVE.name
}

fn requests<M: prost::Message + Default + 'static>(call: Arc<tokio::sync::Mutex<ServerCall>>, in_flight: Arc<InFlight>) -> Requests<M> {
    let requests = stream::try_unfold((call, in_flight, BytesMut::new()), |(call, in_flight, mut buf)| async move {
        // The lock is never contended. Keep tokio's task budget from making it yield, which would split the responses into small batches.
        let message = tokio::task::coop::unconstrained(call.lock()).await.next_message(&mut buf, &in_flight).await;
        match message {
            Ok(Some(message)) => Ok(Some((M::decode(message).map_err(undecodable)?, (call, in_flight, buf)))),
            Ok(None) if buf.is_empty() => Ok(None),
            Ok(None) => Err(Status::unknown("unexpected EOF")),
            Err(Failure::Status(status)) => Err(status),
            // The sending side notices the reset too, and ends the call.
            Err(Failure::Reset) => Ok(None),
        }
    });
    requests.boxed()
}

/// Sends the responses batch by batch, until the stream ends with a status or a reset.
async fn send_replies(
    send: &mut SendStream<Bytes>,
    replies: &mut dyn Replies,
    usage: &Arc<ConnectionUsage>,
    in_flight: &InFlight,
) -> Result<(), Failure> {
    loop {
        // `bytes` has the responses that were copied. `outcome` has the shared parts that follow them, or the final status.
        let (bytes, outcome) = {
            let batch = poll_fn(|cx| poll_batch(replies, cx, in_flight));
            let batch = pin!(if is_renewal(in_flight) { Either::Left(batch) } else { Either::Right(usage.with_room(batch)) });
            unless_reset(batch, |cx| send.poll_reset(cx)).await?
        };
        let shared_bytes: usize = outcome.iter().flatten().map(Bytes::len).sum();
        // The shared parts are not charged to this connection, so record that it keeps them in memory. It can then be closed if it stalls
        // during a shortage.
        let _shared = (shared_bytes > 0).then(|| usage.send_shared());
        let is_full = bytes.len() + shared_bytes >= BATCH_BYTES;

        // `counted_unless_small` charges the buffer to the connection until the client has read it.
        send_all(send, usage.counted_unless_small(Payload::Message, bytes.freeze()), usage).await?;
        // If `outcome` is the final status, the stream ends here, after the responses that preceded it.
        let mut rest = outcome?.into_iter();
        while let Some(part) = next_part(&mut rest, usage) {
            send_all(send, part, usage).await?;
        }

        // Yield after a full batch, so that Raft, which shares this thread, gets to run. A client can send tens of thousands of requests in
        // one flow control window, and this loop could otherwise answer them all without a pause.
        if is_full {
            yield_to_io().await;
        }
    }
}

/// The next of a response's shared parts. Consecutive small parts are copied into one buffer of at most [`BATCH_BYTES`], because each would
/// take a frame of its own.
fn next_part(parts: &mut std::vec::IntoIter<Bytes>, usage: &Arc<ConnectionUsage>) -> Option<Bytes> {
    let mut bytes = 0;
    let fits = |part: &&Bytes| {
        bytes += part.len();
        bytes <= BATCH_BYTES
    };
    let count = parts.as_slice().iter().take_while(fits).count();
    if count < 2 {
        return parts.next();
    }

    let joined = parts.as_slice()[..count].concat();
    // Skip the parts that were joined. Their copy is not shared, so it is charged to the connection.
    parts.nth(count - 1);
    Some(usage.counted(Payload::Message, joined.into()))
}

/// Encodes the responses that are ready into one buffer. Returns that buffer, and either the shared parts of its last response, if any, or
/// the status that ends the stream.
fn poll_batch(replies: &mut dyn Replies, cx: &mut Context<'_>, in_flight: &InFlight) -> Poll<(BytesMut, Result<Vec<Bytes>, Status>)> {
    let mut out = BytesMut::new();
    while out.len() < BATCH_BYTES {
        let before = out.len();
        match replies.poll_encode(cx, &mut out) {
            Poll::Ready(Ok(rest)) => {
                // Count the response by the length in its prefix, which follows one byte of flags. A further part of an earlier response
                // appends no prefix.
                if let Some(mut len) = out.get(before + 1..before + PREFIX) {
                    in_flight.sent(len.get_u32() as usize);
                }
                if !rest.is_empty() {
                    return Poll::Ready((out, Ok(rest)));
                }
            }
            Poll::Ready(Err(status)) => {
                out.truncate(before);
                return Poll::Ready((out, Err(status)));
            }
            Poll::Pending if out.is_empty() => return Poll::Pending,
            Poll::Pending => break,
        }
    }
    Poll::Ready((out, Ok(Vec::new())))
}
