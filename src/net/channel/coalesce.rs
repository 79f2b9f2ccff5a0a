//! Write coalescing: small writes to a connection are buffered for one turn of its task, so that related frames are sent in one write.
//!
//! A call's headers and its message are two frames. The HTTP/2 client writes them in two turns of its task, because the headers are sent
//! before the message gets its share of the window. Each write costs a system call, a packet and a wake-up of the receiver, which can do
//! nothing until the second frame arrives. [`CoalescedWrites`] therefore holds small writes in a buffer. The first flush of these *held*
//! bytes only wakes the task and returns `Pending`. By the next poll, all other ready tasks have run, and their frames join the same write,
//! including those of other calls on the connection.
//!
//! ```text
//! write HEADERS, flush (pending) ... write DATA, flush  ->  one write of both
//! ```
//!
//! # Invariants
//! - Bytes are sent in the order in which they were written. No byte is held past the second flush, and the first flush schedules the
//!   second immediately.
//! - Shutdown sends all held bytes. If the connection is dropped without a shutdown they are lost, as bytes in a socket buffer may be.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum bytes held. A write that does not fit goes to the connection without a copy, after the held bytes.
const HELD_BYTES: usize = 32 << 10;

/// A stream wrapper that delays each flush by one poll, to batch small writes.
pub(super) struct CoalescedWrites<S> {
    inner: S,
    held: Vec<u8>,
    /// The length of the prefix of `held` that `inner` has already accepted.
    written: usize,
    /// Whether a flush has already returned `Pending` once for the held bytes, so that the next one writes them.
    flushing: bool,
}

impl<S: AsyncWrite + Unpin> CoalescedWrites<S> {
    pub fn new(inner: S) -> CoalescedWrites<S> {
        CoalescedWrites { inner, held: Vec::new(), written: 0, flushing: false }
    }

    /// Passes all held bytes to `inner`, without flushing it.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest @ [_, ..]) = self.held.get(self.written..) {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, rest))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += written;
        }
        self.held.clear();
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescedWrites<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedWrites<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let len = bufs.iter().map(|buf| buf.len()).sum::<usize>();
        if self.held.len() + len <= HELD_BYTES {
            bufs.iter().for_each(|buf| self.held.extend_from_slice(buf));
            return Poll::Ready(Ok(len));
        }
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.held.is_empty() && !self.flushing {
            self.flushing = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_drain(cx))?;
        self.flushing = false;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::util::sync::lock;

    /// Records each write, optionally accepting only part of it.
    #[derive(Clone, Default)]
    struct RecordingStream {
        writes: Arc<Mutex<Vec<Vec<u8>>>>,
        /// Maximum bytes accepted per write; 0 means unlimited.
        chunk_max: usize,
        is_shut: Arc<Mutex<bool>>,
    }

    impl AsyncWrite for RecordingStream {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
            let len = if self.chunk_max == 0 { buf.len() } else { buf.len().min(self.chunk_max) };
            lock(&self.writes).push(buf[..len].to_vec());
            Poll::Ready(Ok(len))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            *lock(&self.is_shut) = true;
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn consecutive_writes_are_coalesced() {
        let recorded = RecordingStream::default();
        let mut stream = CoalescedWrites::new(recorded.clone());
        let mut turns = 0;
        std::future::poll_fn(|cx| {
            turns += 1;
            let written = Pin::new(&mut stream).poll_write(cx, format!("part {turns};").as_bytes());
            assert!(matches!(written, Poll::Ready(Ok(7))));
            Pin::new(&mut stream).poll_flush(cx)
        })
        .await
        .unwrap();
        assert_eq!(*lock(&recorded.writes), [b"part 1;part 2;".to_vec()]);
        // A second round of writes is coalesced too.
        stream.write_all(b"more").await.unwrap();
        stream.flush().await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(lock(&recorded.writes).len(), 2);
    }

    #[tokio::test]
    async fn writes_of_any_size_arrive_in_order() {
        for chunk_max in [0, 1000] {
            let recorded = RecordingStream { chunk_max, ..RecordingStream::default() };
            let mut stream = CoalescedWrites::new(recorded.clone());
            let mut all = Vec::new();
            for (turn, size) in [10, HELD_BYTES, 1, HELD_BYTES - 1, 2, 3 * HELD_BYTES, 7].into_iter().enumerate() {
                let bytes = vec![turn as u8; size];
                stream.write_all(&bytes).await.unwrap();
                assert!(stream.held.len() <= HELD_BYTES);
                all.extend_from_slice(&bytes);
                if turn % 3 == 2 {
                    stream.flush().await.unwrap();
                    assert_eq!(lock(&recorded.writes).concat(), all);
                }
            }
            stream.shutdown().await.unwrap();
            assert_eq!(lock(&recorded.writes).concat(), all);
            assert!(*lock(&recorded.is_shut));
        }
    }

    #[tokio::test]
    async fn reading_is_not_delayed() {
        let (ours, mut theirs) = tokio::io::duplex(64);
        let mut stream = CoalescedWrites::new(ours);
        theirs.write_all(b"hello").await.unwrap();
        let mut read = [0; 5];
        stream.read_exact(&mut read).await.unwrap();
        assert_eq!(&read, b"hello");
    }
}
