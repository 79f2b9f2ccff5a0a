//! Reads the body of a gRPC request: directly if it is a single message, and through a buffer if it is a stream of messages.
//!
//! Flow control counts bytes, but h2 also limits the number of small frames that it buffers, and closes the connection beyond that limit. A
//! client may send thousands of tiny messages, such as lease renewals, while the handler is busy. The frames of a request stream are
//! therefore moved to a buffer as they arrive, and the window is opened only as the handler reads them.
//!
//! # Invariants
//! - The buffer holds at most the stream's window, so a client that sends faster than its handler reads has to wait.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;

use super::CallFuture;
use crate::util::sync::lock;

/// Maximum bytes that the handler takes from the buffer at once.
const CHUNK_BYTES: usize = 16 << 10;

pub(super) enum RequestBody {
    /// The body of a request with a single message, read directly from h2 as it arrives.
    Direct(RecvStream),
    /// The body of a request stream. See [`buffered`](Self::buffered).
    Buffered(Arc<Mutex<Buffered>>),
}

pub(super) struct Buffered {
    body: RecvStream,
    bytes: BytesMut,
    has_ended: bool,
    /// The error that terminated the stream. Cleared once it has been returned to the handler.
    error: Option<h2::Error>,
}

impl RequestBody {
    /// Starts a call with a buffered body. The returned future keeps filling the buffer even while the call is waiting for something else.
    pub fn buffered(body: RecvStream, start: impl FnOnce(RequestBody) -> CallFuture) -> CallFuture {
        let buffered = Arc::new(Mutex::new(Buffered { body, bytes: BytesMut::new(), has_ended: false, error: None }));
        let mut call = start(RequestBody::Buffered(buffered.clone()));
        Box::pin(poll_fn(move |cx| {
            lock(&buffered).fill(cx);
            call.as_mut().poll(cx)
        }))
    }

    /// Polls for the next bytes of the request, and releases that much flow control capacity.
    pub fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        match self {
            RequestBody::Direct(body) => {
                let data = ready!(body.poll_data(cx));
                Poll::Ready(data.map(|data| data.map(|data| released(body, data))))
            }
            RequestBody::Buffered(buffered) => lock(buffered).take(),
        }
    }
}

impl Buffered {
    fn fill(&mut self, cx: &mut Context<'_>) {
        while !self.has_ended
            && let Poll::Ready(data) = self.body.poll_data(cx)
        {
            match data {
                Some(Ok(data)) => self.bytes.extend_from_slice(&data),
                end => (self.has_ended, self.error) = (true, end.and_then(Result::err)),
            }
        }
    }

    /// Takes the next chunk from the buffer. No waker is registered here, because [`fill`](Self::fill) runs in the same future and has
    /// already registered its waker.
    fn take(&mut self) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if self.bytes.is_empty() {
            return if self.has_ended { Poll::Ready(self.error.take().map(Err)) } else { Poll::Pending };
        }
        // Take the whole buffer along with the last chunk, so that an idle stream holds no allocation.
        let chunk = if self.bytes.len() > CHUNK_BYTES { self.bytes.split_to(CHUNK_BYTES) } else { std::mem::take(&mut self.bytes) };
        Poll::Ready(Some(Ok(released(&mut self.body, chunk.freeze()))))
    }
}

/// Returns `data`, after opening the stream's window by its length.
fn released(body: &mut RecvStream, data: Bytes) -> Bytes {
    // An error means that the stream was reset.
    let _ = body.flow_control().release_capacity(data.len());
    data
}
