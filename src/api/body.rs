//! The bodies of plain HTTP requests and responses.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::IoSlice;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use tokio_util::sync::CancellationToken;

use super::limits::HeldBytes;

/// The size of the pieces in which a large response body is sent. The body counts against the memory limits until the last piece is sent.
pub(super) const PIECE: usize = 64 << 10;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A response with a whole body of the content type `kind`.
pub(super) fn respond(code: StatusCode, kind: HeaderValue, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

/// The body of a request, from either version of HTTP.
pub(super) type RequestBody = UnsyncBoxBody<Bytes, Box<dyn std::error::Error + Send + Sync>>;

/// A token in the `extensions` of an HTTP/1 request. It is cancelled when the client has disconnected, or has closed its sending side.
#[derive(Clone, Default)]
pub(super) struct EndOfInput(pub CancellationToken);

/// A part of a response body, which HTTP/1.1 sends as one chunk. Each of its pieces is freed as soon as that piece is sent.
#[derive(Default)]
pub(super) struct Chunk(VecDeque<Bytes>);

impl Chunk {
    pub fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.0.push_back(piece);
        }
    }

    pub fn pop(&mut self) -> Option<Bytes> {
        self.0.pop_front()
    }
}

impl From<Bytes> for Chunk {
    fn from(bytes: Bytes) -> Self {
        let mut chunk = Chunk::default();
        chunk.push(bytes);
        chunk
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.0.iter().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        self.0.front().map_or(&[], |piece| piece)
    }

    /// Lists as many pieces as fit. hyper fills the unused slices from its next buffer, so listing only the first piece would send the
    /// bytes out of order.
    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        for (slice, piece) in slices.iter_mut().zip(&self.0) {
            *slice = IoSlice::new(piece);
        }
        slices.len().min(self.0.len())
    }

    fn advance(&mut self, mut len: usize) {
        while let Some(sent) = self.0.pop_front_if(|piece| piece.len() <= len) {
            len -= sent.len();
        }
        if let Some(piece) = self.0.front_mut() {
            piece.advance(len);
        }
    }
}

/// The body of a response.
pub(super) enum ResponseBody {
    /// A complete body. If `held` is set, that guard accounts for the body's memory, and the body is yielded `PIECE` bytes at a time.
    /// Otherwise the code that sends the body does the accounting.
    Whole { bytes: Bytes, held: Option<HeldBytes> },
    /// A body whose parts account for their own memory.
    #[cfg_attr(not(feature = "gateway"), expect(dead_code, reason = "for the gateway"))]
    Stream { parts: BoxStream<'static, Chunk>, is_pinned: bool },
}

impl ResponseBody {
    pub fn whole(bytes: impl Into<Bytes>) -> Self {
        ResponseBody::Whole { bytes: bytes.into(), held: None }
    }

    /// Whether the body streams a read that *pins* the history: the revision of the read is not compacted until the body is sent. The
    /// client [must keep reading](super::grpc::STREAM_STALL).
    pub fn is_pinned(&self) -> bool {
        matches!(self, ResponseBody::Stream { is_pinned: true, .. })
    }
}

impl http_body::Body for ResponseBody {
    type Data = Chunk;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Chunk>, Infallible>>> {
        match &mut *self {
            ResponseBody::Whole { bytes, .. } if bytes.is_empty() => Poll::Ready(None),
            ResponseBody::Whole { bytes, held } => {
                let chunk = bytes.split_to(if held.is_some() { bytes.len().min(PIECE) } else { bytes.len() });
                Poll::Ready(Some(Ok(Frame::data(chunk.into()))))
            }
            ResponseBody::Stream { parts, .. } => parts.poll_next_unpin(cx).map(|next| next.map(|chunk| Ok(Frame::data(chunk)))),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, ResponseBody::Whole { bytes, .. } if bytes.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Whole { bytes, .. } => SizeHint::with_exact(bytes.len() as u64),
            ResponseBody::Stream { .. } => SizeHint::default(),
        }
    }
}
