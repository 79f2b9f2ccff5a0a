//! A gRPC call to this same server, over a dedicated connection.
//!
//! The connection is an in-memory pipe. One end is served like any client connection, so the same limits, metrics and authentication apply;
//! the other end is an HTTP/2 client:
//!
//! ```text
//! Call -- h2 client ==== pipe ==== PipeServer -- Router -- handler
//!   \_________________________________/
//!     the driver: runs only while the caller waits for a response
//! ```
//!
//! Each call has its own pipe, so there is no shared connection to manage: calls cannot block each other, nothing reconnects, and dropping
//! a [`Call`] releases all its resources. The cost is one in-memory handshake per call.
//!
//! # Invariants
//! - No task is spawned. A caller that does not poll for the next response applies backpressure to the handler, like a client that does not
//!   read.
//! - A response is read in pieces of at most [`PIECE_BYTES`], which count against the memory limits until they are serialized.

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{self, join3};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Request, Uri};
use tonic::{Code, Status};

use super::super::PipeServer;
use super::super::grpc::PREFIX;
use super::super::limits::ConnectionUsage;
use super::printer::PIECE_BYTES;
use crate::budget::memory::{Charge, Queued};

/// Bytes in flight in each direction of a pipe.
const PIPE_BYTES: usize = 64 << 10;

/// Flow control window: the bytes that the server may send ahead of the reader.
const WINDOW: u32 = 256 << 10;

/// Drives both ends of a pipe and sends the request. It never completes: a closed connection surfaces in the response.
type Driver = Pin<Box<dyn Future<Output = Infallible> + Send>>;

/// A call in flight.
pub(super) struct Call {
    driver: Driver,
    state: State,
    usage: Arc<ConnectionUsage>,
}

enum State {
    Head(ResponseFuture),
    Body(Replies),
    Done,
}

/// The messages of a response.
struct Replies {
    body: RecvStream,
    /// The part of a message received so far, and its memory accounting.
    buf: BytesMut,
    partial: Charge,
}

/// A response message. It counts against the memory limits until it is dropped, because it may have to wait to be serialized.
pub(super) struct Reply {
    pub message: Bytes,
    _counted: Charge,
}

impl Call {
    /// Calls a method. `usage` has the resource counters of the HTTP client's connection. `send` gets the request stream and the pipe's own
    /// counters, and returns a future that sends the request. That future runs concurrently with the call.
    ///
    /// # Errors
    /// Unavailable, if the server has too many gateway calls.
    pub async fn start<F>(
        server: &PipeServer,
        usage: &Arc<ConnectionUsage>,
        path: &str,
        headers: HeaderMap,
        send: impl FnOnce(SendStream<Bytes>, Arc<ConnectionUsage>) -> F,
    ) -> Result<Call, Status>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let broken = |err: &dyn std::fmt::Display| Status::internal(format!("failed to call {path}: {err}"));
        let (near, far) = tokio::io::duplex(PIPE_BYTES);
        let pipe = usage.for_call()?;
        let served = server.serve(far, pipe.clone());
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW).enable_push(false);
        // Lift h2's protection against floods of small DATA frames. The peer is this server, which may fill the whole window with tiny
        // messages.
        builder.data_frame_budget(usize::MAX);
        // The handshake only writes, and fits in the pipe's buffer.
        let (mut client, connection) = builder.handshake(near).await.map_err(|err| broken(&err))?;

        let mut request = Request::new(());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = Uri::builder().scheme("http").authority("gateway").path_and_query(path).build().map_err(|err| broken(&err))?;
        *request.headers_mut() = headers;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        let (response, stream) = client.send_request(request, false).map_err(|err| broken(&err))?;
        let send = send(stream, pipe);

        // The driver runs both ends of the pipe. It never finishes: the response shows how the call has ended.
        let driver: Driver = Box::pin(async move {
            let _ = join3(served, connection, send).await;
            future::pending().await
        });
        Ok(Call { driver, state: State::Head(response), usage: usage.clone() })
    }

    /// The next message of the response; `None` when the call has succeeded. The message is buffered whole, so first check with
    /// [`peek_large`](Self::peek_large) that it is not large.
    ///
    /// # Errors
    /// The status of a call that has failed.
    pub async fn next(&mut self) -> Result<Option<Reply>, Status> {
        let Some(len) = self.next_len().await? else { return Ok(None) };
        let mut reply = self.read(PREFIX + len).await?;
        reply.message.advance(PREFIX);
        Ok(Some(reply))
    }

    /// Waits for the next message, and returns its size if it is *large*: above [`PIECE_BYTES`]. Serializing a message takes several times
    /// its size, so the caller must [`read`](Self::read) a large one in pieces, beginning with its gRPC [`PREFIX`]. Returns `None` for a
    /// smaller message, and when the call has succeeded.
    ///
    /// # Errors
    /// The status of a call that has failed.
    pub async fn peek_large(&mut self) -> Result<Option<usize>, Status> {
        Ok(self.next_len().await?.filter(|len| *len > PIECE_BYTES))
    }

    /// The next `len` bytes of the response.
    ///
    /// # Errors
    /// The status of a call that has failed; Unavailable if the response ends before `len` bytes were received.
    pub async fn read(&mut self, len: usize) -> Result<Reply, Status> {
        let usage = self.usage.clone();
        let replies = self.fill(len).await?.ok_or_else(|| interrupted("the response is incomplete"))?;
        let message = replies.buf.split_to(len).freeze();
        let counted = usage.account.charge(Queued::Reads, len);
        replies.partial.resize(replies.buf.len());
        Ok(Reply { message, _counted: counted })
    }

    /// Frees the buffer's spare capacity after a large message, because the client may pause for long before it reads the next message.
    pub fn shrink_buffer(&mut self) {
        if let State::Body(replies) = &mut self.state {
            replies.buf = BytesMut::from(&replies.buf[..]);
        }
    }

    /// The length of the next message, from its prefix: one byte of flags, then four of length. The prefix stays in the buffer. `None` once
    /// the call has succeeded.
    async fn next_len(&mut self) -> Result<Option<usize>, Status> {
        Ok(self.fill(PREFIX).await?.map(|replies| (&replies.buf[1..]).get_u32() as usize))
    }

    /// Waits until `len` bytes are buffered. Returns `None` if the call completes successfully first.
    async fn fill(&mut self, len: usize) -> Result<Option<&mut Replies>, Status> {
        let filled = drive(&mut self.driver, self.state.fill(len, &self.usage)).await;
        if !matches!(filled, Ok(true)) {
            self.state = State::Done;
        }
        filled.map(|_| if let State::Body(replies) = &mut self.state { Some(replies) } else { None })
    }
}

impl State {
    /// Receives data until `len` bytes are buffered. Returns `false` if the call completes successfully first.
    async fn fill(&mut self, len: usize, usage: &Arc<ConnectionUsage>) -> Result<bool, Status> {
        if let State::Head(response) = self {
            let (head, body) = response.await.map_err(interrupted)?.into_parts();
            // An error that precedes all messages is sent in the headers.
            if let Some(status) = Status::from_header_map(&head.headers) {
                return finished(status);
            }
            *self = State::Body(Replies { body, buf: BytesMut::new(), partial: usage.account.charge(Queued::Reads, 0) });
        }
        let State::Body(Replies { body, buf, partial }) = self else { return Ok(false) };
        while buf.len() < len {
            let Some(data) = body.data().await else {
                let status = body.trailers().await.map_err(interrupted)?.and_then(|trailers| Status::from_header_map(&trailers));
                return finished(status.unwrap_or_else(|| interrupted("the response has no status")));
            };
            let data = data.map_err(interrupted)?;
            let _ = body.flow_control().release_capacity(data.len());
            partial.grow(data.len());
            buf.extend_from_slice(&data);
        }
        Ok(true)
    }
}

/// The result of [`State::fill`] for a call that has ended with this status.
fn finished(status: Status) -> Result<bool, Status> {
    if status.code() == Code::Ok { Ok(false) } else { Err(status) }
}

fn interrupted(err: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the call was interrupted: {err}"))
}

/// Polls a future together with the driver.
async fn drive<T>(driver: &mut Driver, future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    poll_fn(|cx| {
        if let Poll::Ready(done) = future.as_mut().poll(cx) {
            return Poll::Ready(done);
        }
        let _ = driver.as_mut().poll(cx);
        // The driver's progress may have unblocked the future.
        future.as_mut().poll(cx)
    })
    .await
}
