//! Serves two kinds of streams. [`serve_responses`] answers one request with a stream of responses, as for a snapshot. [`serve_requests`]
//! answers each request of a stream with one response, as for lease renewals.
//!
//! Both use h2 directly: a client may renew a thousand leases per second on one stream, and a framework's overhead per message would cost
//! more than the renewal itself. In this example, `DATA` is an HTTP/2 frame, and each `[..]` is a gRPC message with its five-byte prefix:
//!
//! ```text
//! DATA [prefix id=7][prefix id=9]  -> handler(7) -> DATA [prefix 7, ttl]
//!                                     handler(9) -> DATA [prefix 9, ttl]
//! END_STREAM                       -> grpc-status: 0
//! ```
//!
//! # Invariants
//! - The next response is produced, or the next request handled, only after the previous response has been handed to h2. If a client stops
//!   reading responses, the server therefore stops reading its requests.
//! - A request that has arrived only in part is charged to the memory limits, and must be complete within a timeout.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, Either};
use futures_util::stream::BoxStream;
use h2::SendStream;
use tonic::Status;

use super::CallFuture;
use super::call::{Failure, RequestHandler, ServerCall, by, finish, send_unless_stalled, unless_reset, wait_for_room};
use super::format::{PREFIX, frame, head, undecodable};
use super::stats::CallStats;
use crate::api::intercept::RequestTap;
use crate::api::limits::{ConnectionUsage, Payload};
use crate::api::request_keys::RequestKeys;
use crate::error::Error;
use crate::proto::diagnostics::Load;
use crate::proto::etcdserverpb::LeaseKeepAliveResponse;
use crate::telemetry::metrics::InFlight;

/// The responses of a server stream. Each is produced once the previous one has been handed to h2.
pub(crate) type Responses<M> = BoxStream<'static, Result<M, Error>>;

/// Serves one request with a stream of responses, until the last one is sent. If `end` resolves first, its error fails the call. `stall` is
/// set for a *finite read*: a stream that keeps a revision from being compacted until it has sent all its responses. Such a stream is reset
/// if its client reads nothing for `stall`.
pub(super) fn serve_responses<Resp: prost::Message + 'static>(
    mut call: ServerCall,
    in_flight: InFlight,
    stats: Arc<CallStats>,
    stall: Option<Duration>,
    mut end: BoxFuture<'static, Error>,
    handler: Arc<RequestHandler<Responses<Resp>>>,
) -> CallFuture {
    Box::pin(async move {
        let outcome = call.handle(&in_flight, &handler).await;
        // The load statistics (`quorate top`) report each response under the key that the request names. A stream may stay open for days,
        // so keep only that key, and free the request.
        let received = call.message.len();
        let key = RequestKeys::decode(in_flight.method(), std::mem::take(&mut call.message)).key.to_vec();
        stats.sample(&call, &in_flight, &key, || Load::of_request(received, 0, in_flight.elapsed()));

        let mut responses = match outcome {
            Ok(responses) => responses,
            Err(Failure::Status(status)) => return call.fail(&status, &in_flight),
            Err(Failure::Reset) => return,
        };

        let Ok(mut send) = call.respond.send_response(head(), false) else { return };
        let usage = &call.open.usage;
        let sent = async {
            loop {
                // Produce a response only if the connection has room for it, that is, if the memory limits allow another unread message.
                let next = match stall {
                    // A finite read holds up compaction, so its wait for room has a timeout. One check before each response is enough.
                    Some(stall) => {
                        wait_for_room(&mut send, Payload::Message, stall, usage).await?;
                        Either::Left(responses.next())
                    }
                    // Any other stream may idle for long before its next response, so `with_room` checks for room at each poll.
                    None => Either::Right(usage.with_room(responses.next())),
                };
                let next = unless_ended(unless_reset(pin!(next), |cx| send.poll_reset(cx)), &mut end).await?;
                let Some(response) = next.transpose()? else { return Ok(()) };
                stats.sample(&call, &in_flight, &key, || Load { sent_bytes: response.encoded_len() as u64, ..Load::default() });
                send_message(&mut send, response, stall, usage, &in_flight).await?;
            }
        };
        let sent = by(call.deadline, sent).await;
        finish(&mut send, sent, &in_flight);
    })
}

/// Awaits `future`, unless `end` resolves first.
async fn unless_ended<T>(future: impl Future<Output = Result<T, Failure>>, end: &mut BoxFuture<'static, Error>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        output = future => output,
        err = end => Err(err.into()),
    }
}

/// Serves a stream of requests with one response each, in order, until the client ends the stream. If `handler` fails or `end` resolves,
/// its error fails the call.
pub(super) fn serve_requests<Req, Resp, Fut, E>(
    mut call: ServerCall,
    in_flight: InFlight,
    stats: Arc<CallStats>,
    mut end: BoxFuture<'static, Error>,
    handler: impl Fn(Req) -> Fut + Send + Sync + 'static,
) -> CallFuture
where
    Req: prost::Message + Default + 'static,
    Resp: prost::Message + 'static,
    Fut: Future<Output = Result<Resp, E>> + Send + 'static,
    E: Into<Failure> + Send,
{
    Box::pin(async move {
        if let Err(status) = call.check_encoding() {
            return call.fail(&status, &in_flight);
        }

        let Ok(mut send) = call.respond.send_response(head(), false) else { return };
        let deadline = call.deadline;
        let usage = call.open.usage.clone();
        // Only a test server has a tap, which observes the requests and injects responses. `intercepted` is the interceptor and the
        // method's path.
        let tap = call.intercepted.take().and_then(|intercepted| intercepted.0.tap(&intercepted.1));
        let served = async {
            let mut buf = BytesMut::new();
            loop {
                let next = call.next_message(&mut buf, &in_flight);
                let message = match &tap {
                    Some(tap) => match unless_ended(Box::pin(tapped(next, &**tap)), &mut end).await? {
                        Either::Left(message) => message,
                        Either::Right(injected) => {
                            Box::pin(send_message(&mut send, injected, None, &usage, &in_flight)).await?;
                            continue;
                        }
                    },
                    None => unless_ended(next, &mut end).await?,
                };

                let Some(message) = message else { break };
                let received = message.len();
                let began = stats.is_sampling().then(|| in_flight.elapsed());
                let request = Req::decode(message).map_err(undecodable)?;
                let response = unless_ended(unless_reset(pin!(handler(request)), |cx| send.poll_reset(cx)), &mut end).await?;
                if let Some(began) = began {
                    let sent = response.as_ref().map_or(0, Resp::encoded_len);
                    stats.sample(&call, &in_flight, &[], || Load::of_request(received, sent, in_flight.elapsed().saturating_sub(began)));
                }

                let response = response.map_err(Into::into)?;
                send_message(&mut send, response, None, &usage, &in_flight).await?;
                // Yield now and then, because Raft shares this thread. While requests are buffered, none of the awaits above may ever
                // return `Pending`.
                tokio::task::coop::consume_budget().await;
            }
            // The client has ended its stream. Any bytes left in `buf` are a truncated message.
            if buf.is_empty() { Ok(()) } else { Err(Status::unknown("unexpected EOF").into()) }
        };

        let served = by(deadline, served).await;
        finish(&mut send, served, &in_flight);
    })
}

/// The next request from the client, or the next response from the tap.
async fn tapped(
    next: impl Future<Output = Result<Option<Bytes>, Failure>>,
    tap: &dyn RequestTap,
) -> Result<Either<Option<Bytes>, LeaseKeepAliveResponse>, Failure> {
    tokio::select! {
        received = next => received.inspect(|message| message.iter().for_each(|message| tap.observe(message))).map(Either::Left),
        injected = tap.inject() => Ok(Either::Right(injected)),
    }
}

async fn send_message(
    send: &mut SendStream<Bytes>,
    message: impl prost::Message,
    stall: Option<Duration>,
    usage: &Arc<ConnectionUsage>,
    in_flight: &InFlight,
) -> Result<(), Failure> {
    let bytes = frame(&message)?;
    // The peer may be slow: keep only the encoded copy while waiting.
    drop(message);
    let len = bytes.len() - PREFIX;
    // Until the bytes are sent, they count as unread towards the connection's limit. A small message is exempt while the socket is
    // writable.
    send_unless_stalled(send, usage.counted_unless_small(Payload::Message, bytes), stall, usage).await?;
    in_flight.sent(len);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use h2::Reason;

    use super::super::super::testing::*;
    use super::*;
    use crate::proto::etcdserverpb::LeaseKeepAliveRequest;

    const PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

    fn renew(id: i64) -> Bytes {
        message(&LeaseKeepAliveRequest { id })
    }

    fn renewed(ids: &[i64]) -> Bytes {
        let answers = ids.iter().map(|&id| message(&LeaseKeepAliveResponse { header: None, id, ttl: id }));
        answers.collect::<Vec<_>>().concat().into()
    }

    #[tokio::test]
    async fn each_message_is_answered_at_any_frame_size() {
        let server = TestServer::start().await;
        let client = server.connect().await;
        let all = [renew(1), renew(300), renew(7)].concat();
        for size in [1, 2, 5, 6, 9, all.len()] {
            let frames = all.chunks(size).map(Bytes::copy_from_slice).collect();
            let answer = post(&client, request(PATH), frames).await.unwrap();
            assert_eq!((answer.status(), answer.trailers_only), ((0, ""), false), "in frames of {size}");
            assert_eq!(answer.body, renewed(&[1, 300, 7]));
        }
        let answer = post(&client, request(PATH), vec![Bytes::new()]).await.unwrap();
        assert_eq!((answer.status(), answer.body.len()), ((0, ""), 0));
    }

    #[tokio::test]
    async fn error_closes_the_stream() {
        let server = TestServer::start().await;
        let client = server.connect().await;
        let cases: &[(&[u8], (i32, &str))] = &[
            (&renew(0), (5, "no lease")),
            (b"\0\0\0\0\x05\x0a", (2, "unexpected EOF")),
            (b"\0\0", (2, "unexpected EOF")),
            (b"\x01\0\0\0\0", (13, "grpc: compressed flag set with identity or empty encoding")),
            (b"\x02\0\0\0\0", (13, "grpc: received unexpected payload format 2")),
            (b"\0\x7f\0\0\0", (8, "grpc: received message larger than max (2130706432 vs. 2097152)")),
        ];
        for (bytes, status) in cases {
            let answer = post(&client, request(PATH), vec![renew(4), Bytes::copy_from_slice(bytes)]).await.unwrap();
            assert_eq!((answer.status(), &answer.body), (*status, &renewed(&[4])), "{bytes:02x?}");
        }
        let answer = post(&client, request(PATH).header("grpc-encoding", "foo"), vec![renew(4)]).await.unwrap();
        assert_eq!(answer.status(), (12, "grpc: Decompressor is not installed for grpc-encoding \"foo\""));
    }

    #[tokio::test]
    async fn closes_on_client_reset_and_server_stop() {
        let server = TestServer::start().await;
        let client = server.connect().await;
        // A running handler, an idle stream, and an incomplete message.
        for begin in [renew(-1), renew(1), renew(1).slice(..3)] {
            let (_response, mut stream) =
                client.clone().ready().await.unwrap().send_request(request(PATH).body(()).unwrap(), false).unwrap();
            stream.send_data(begin, false).unwrap();
            server.until(|server| server.limits.streams() == 1).await;
            stream.send_reset(Reason::CANCEL);
            server.until(|server| server.limits.streams() == 0).await;
        }
        assert!(server.state.dropped.load(Relaxed) <= 1);
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(PATH).body(()).unwrap(), false).unwrap();
        stream.send_data(renew(5), false).unwrap();
        let mut body = response.await.unwrap().into_body();
        assert_eq!(body.data().await.unwrap().unwrap(), renewed(&[5]));
        server.state.stop.cancel();
        assert!(body.data().await.is_none());
        let trailers = body.trailers().await.unwrap().unwrap();
        assert_eq!(trailers.get("grpc-message").unwrap(), "etcdserver: server stopped");
    }

    #[tokio::test]
    async fn an_incomplete_message_times_out() {
        let server = TestServer::start().await;
        let client = server.connect().await;
        let (response, mut stream) = client.clone().ready().await.unwrap().send_request(request(PATH).body(()).unwrap(), false).unwrap();
        stream.send_data(renew(5).slice(..4), false).unwrap();
        let mut body = response.await.unwrap().into_body();
        server.until_later(|server| server.limits.streams() == 0).await;
        assert!(body.data().await.is_none());
        assert_eq!(body.trailers().await.unwrap().unwrap().get("grpc-status").unwrap(), "4");
    }
}
