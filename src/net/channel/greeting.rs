//! Checks the *greeting*, the first byte that a client receives from a server, to explain why the server does not respond in HTTP/2.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// The first byte of a TLS alert, and of an HTTP/1 response. As the first byte of an HTTP/2 frame, either would imply an implausible
/// length.
const TLS_ALERT: u8 = 21;
const HTTP_1: u8 = b'H';

/// The result of checking the server's first byte; `None` until it arrives.
pub(super) type Greeting = Option<Result<(), String>>;

pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

/// A stream wrapper that checks the first byte read, and reports the result.
pub(super) struct GreetingCheck {
    stream: Box<dyn ByteStream>,
    /// Advice for when the server expects TLS; `None` if the connection already uses TLS.
    tls_hint: Option<&'static str>,
    /// The channel for the result. `Some` only until the first read completes.
    greeted: Option<Arc<watch::Sender<Greeting>>>,
}

impl GreetingCheck {
    pub fn new(stream: Box<dyn ByteStream>, tls_hint: Option<&'static str>, greeted: Arc<watch::Sender<Greeting>>) -> GreetingCheck {
        GreetingCheck { stream, tls_hint, greeted: Some(greeted) }
    }

    /// Describes the problem that the first read reveals; `None` if there is no problem.
    fn problem(&self, read: &io::Result<()>, first: Option<u8>) -> Option<String> {
        let hint = match self.tls_hint {
            None => "it may require a client certificate, or may have rejected the one presented".to_owned(),
            Some(hint) => format!("if it expects TLS: {hint}"),
        };
        match (read, first) {
            (Ok(()), Some(TLS_ALERT)) => Some(format!("the server expects TLS: {}", self.tls_hint.unwrap_or_default())),
            (Ok(()), Some(HTTP_1)) => Some("the server responded in HTTP/1 instead of gRPC".into()),
            (Ok(()), Some(_)) => None,
            (Ok(()), None) => Some(format!("the server closed the connection without responding; {hint}")),
            (Err(err), _) => Some(format!("the server closed the connection without responding ({err}); {hint}")),
        }
    }

    /// Until the first read completes, replaces a write error with `all`, the result of a complete write. A server that rejects the
    /// connection sends the reason and stops reading. A write error would hide that reason, whereas the first read fails with the reason or
    /// with EOF.
    fn ignore_before_greeting<T>(&self, written: io::Result<T>, all: T) -> io::Result<T> {
        if self.greeted.is_some() { Ok(written.unwrap_or(all)) } else { written }
    }
}

impl AsyncRead for GreetingCheck {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        let Some(greeted) = self.greeted.take() else { return Poll::Ready(read) };
        let problem = self.problem(&read, buf.filled().get(before).copied());
        greeted.send_replace(Some(problem.clone().map_or(Ok(()), Err)));
        Poll::Ready(match problem {
            None => read,
            Some(problem) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, problem)),
        })
    }
}

impl AsyncWrite for GreetingCheck {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        Poll::Ready(self.ignore_before_greeting(written, buf.len()))
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        Poll::Ready(self.ignore_before_greeting(written, bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(self.ignore_before_greeting(flushed, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Drop for GreetingCheck {
    fn drop(&mut self) {
        if let Some(greeted) = self.greeted.take() {
            greeted.send_replace(Some(Err("the connection was closed before the server answered".into())));
        }
    }
}
