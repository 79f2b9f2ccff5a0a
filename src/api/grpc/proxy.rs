//! Calls that tonic services handle: server reflection, and a proxy's LeaseKeepAlive.
//!
//! A service pulls request frames on demand, so h2's flow control slows a client that sends faster than the service reads. Responses are
//! sent one frame at a time, as the peer opens its window.
//!
//! ```text
//! RequestBody -> incoming -> tonic service -> send_body -> SendStream
//!                (counts messages)            (counts messages, finds the status)
//! ```
//!
//! # Caveats
//! - There is no stall timeout, because a stream may idle for days. A slow peer holds one frame here, which is counted, plus
//!   whatever the service buffers.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::future::Either;
use futures_util::stream;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body::{Body as _, Frame};
use http_body_util::StreamBody;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::service::Routes;
use tonic::{Code, Status};

use super::super::limits::{ConnectionUsage, OpenStream, Payload};
use super::super::methods::LEASE_KEEP_ALIVE;
use super::CallFuture;
use super::call::{Failure, by, finish, send_all, unless_reset};
use super::format::{PREFIX, refuse, status_code};
use super::request_body::RequestBody;
use crate::telemetry::metrics::InFlight;
use crate::util::memory::Charge;

/// Serves a call with one of the tonic services.
pub(super) fn serve(
    mut services: Routes,
    request: Request<RequestBody>,
    mut respond: SendResponse<Bytes>,
    deadline: Option<Instant>,
    in_flight: InFlight,
    open: OpenStream,
) -> CallFuture {
    let in_flight = Arc::new(in_flight);
    // Renewals do not wait in a shortage of memory: their responses are tiny, and their leases would expire.
    let may_wait = request.uri().path() != LEASE_KEEP_ALIVE.path;
    let request = request.map(|body| incoming(body, in_flight.clone(), &open.usage));
    let usage = open.usage.clone();
    Box::pin(async move {
        let _open = open;
        let response = {
            let response = pin!(services.call(request));
            by(deadline, unless_reset(response, |cx| respond.poll_reset(cx))).await
        };
        let response = match response {
            Ok(Ok(response)) => response,
            Err(Failure::Status(status)) => {
                refuse(respond, StatusCode::OK, &status);
                return in_flight.finish(status.code());
            }
            Err(Failure::Reset) => return,
        };

        let (head, body) = response.into_parts();
        let code = status_code(&head.headers);
        let end = body.is_end_stream();
        let Ok(mut send) = respond.send_response(Response::from_parts(head, ()), end) else { return };
        if end {
            return in_flight.finish(code.unwrap_or(Code::Unknown));
        }

        match by(deadline, send_body(&mut send, body, may_wait, &usage, &in_flight)).await {
            Ok(trailers) => {
                let code = status_code(&trailers);
                if send.send_trailers(trailers).is_ok() {
                    in_flight.finish(code.unwrap_or(Code::Unknown));
                }
            }
            Err(failure) => finish(&mut send, Err(failure), &in_flight),
        }
    })
}

/// Sends a service's responses under flow control, and returns its trailers.
async fn send_body(
    send: &mut SendStream<Bytes>,
    body: Body,
    may_wait: bool,
    usage: &Arc<ConnectionUsage>,
    in_flight: &InFlight,
) -> Result<HeaderMap, Failure> {
    let mut body = pin!(body);
    let mut counter = MessageCounter::default();
    loop {
        let next = poll_fn(|cx| body.as_mut().poll_frame(cx));
        let next = pin!(if may_wait { Either::Left(usage.with_room(next)) } else { Either::Right(next) });
        let Some(frame) = unless_reset(next, |cx| send.poll_reset(cx)).await?.transpose()? else {
            // The body ended without trailers, which means that the service aborted.
            send.send_reset(Reason::INTERNAL_ERROR);
            return Err(Failure::Reset);
        };
        match frame.into_data() {
            Ok(data) => {
                counter.count(&data, |len| in_flight.sent(len));
                send_all(send, usage.counted_unless_small(Payload::Message, data), usage).await?;
            }
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    return Ok(trailers);
                }
            }
        }
    }
}

/// Adapts a streaming request body for tonic. The service buffers incomplete messages, so they are counted here.
fn incoming(mut body: RequestBody, in_flight: Arc<InFlight>, usage: &Arc<ConnectionUsage>) -> Body {
    let mut counter = MessageCounter::default();
    let usage = usage.clone();
    let mut partial: Option<Charge> = None;
    Body::new(StreamBody::new(stream::poll_fn(move |cx| {
        body.poll_data(cx).map(|data| {
            let data = data?.map_err(|err| Status::cancelled(err.to_string())).and_then(|data| {
                let mut has_begun = false;
                counter.count(&data, |len| {
                    has_begun = true;
                    in_flight.received(len);
                });
                // The count starts again with each message, and ends with it.
                if has_begun || counter.left == 0 {
                    partial = None;
                }
                if counter.left > 0 {
                    let before = partial.take().map_or(0, |charge| charge.bytes());
                    partial = Some(usage.charge_request(before + data.len())?);
                }
                Ok(data)
            });
            Some(data.map(Frame::data))
        })
    })))
}

/// Finds the messages in a stream of bytes by their prefixes.
#[derive(Default)]
struct MessageCounter {
    /// Bytes of the current message not yet received.
    left: usize,
    prefix: [u8; PREFIX],
    /// Bytes of the prefix received so far.
    seen: usize,
}

impl MessageCounter {
    /// Calls `message` with the length of each message that begins in `bytes`.
    fn count(&mut self, mut bytes: &[u8], mut message: impl FnMut(usize)) {
        while !bytes.is_empty() {
            let body = self.left.min(bytes.len());
            bytes.advance(body);
            self.left -= body;
            while self.left == 0
                && let Some(byte) = bytes.first()
            {
                self.prefix[self.seen] = *byte;
                self.seen += 1;
                bytes.advance(1);
                if self.seen == PREFIX {
                    let [_, a, b, c, d] = self.prefix;
                    self.left = u32::from_be_bytes([a, b, c, d]) as usize;
                    self.seen = 0;
                    message(self.left);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_at_any_chunk_size() {
        let lengths = [0usize, 1, 5, 300];
        let bytes: Vec<u8> = lengths.iter().flat_map(|len| [&[0][..], &(*len as u32).to_be_bytes(), &vec![9; *len]].concat()).collect();
        for size in 1..=bytes.len() {
            let mut counter = MessageCounter::default();
            let mut seen = Vec::new();
            for chunk in bytes.chunks(size) {
                counter.count(chunk, |len| seen.push(len));
            }
            assert_eq!(seen, lengths);
        }
    }
}
