//! A connection's socket. [`SocketStream`] is the accepted socket, which can be moved to another thread. [`ConnectionIo`] wraps it: it
//! detects the protocol, filters the input, and batches writes.
//!
//! HTTP/2 input passes through three stages before h2 reads it. The *authority filter* replaces `:authority` values that h2 would reject.
//! The *meter* estimates the memory of request headers. During a graceful shutdown (a *drain*), the *drain filter* hides frames that would
//! make h2 close the connection early.
//!
//! h2 writes each sizeable frame separately. [`WriteBuffer`] collects these writes, and sends them in one system call once the connection's
//! task can make no more progress ([`WriteBuffer::poll_flush`]):
//!
//! ```text
//! h2: HEADERS | DATA 300 B | HEADERS | HEADERS | DATA 300 B | HEADERS | flush
//!        +--------+------------+---------+----------+------------+---> gathered ---> one write, at the end of the poll
//! ```
//!
//! # Invariants
//! - Bytes are sent in the order in which they were written, and none stay buffered when the connection's task sleeps, unless the socket is
//!   full. In that case [`ConnectionUsage::is_blocked`] says so, and the task is woken when the socket is writable.
//! - At most [`GATHER_MAX`] bytes are buffered: beyond it, a write goes to the socket or waits for it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp, unix};
use tokio::time::{Sleep, sleep};

use super::super::limits::ConnectionUsage;
use super::authority::AuthorityFilter;
use super::headers::HeaderMeter;
use crate::budget::memory::Charge;
use crate::net::http2::PREFACE;
use crate::net::tls::{self, ServerStream};
use crate::telemetry::metrics::CloseReason;
use crate::util::sync::lock;

/// Maximum bytes that are gathered for one write at the end of a poll of the connection's task. Further bytes cause an earlier write, or
/// wait in h2.
///
/// A connection whose socket is full keeps its buffer, whose allocation may be twice this size. So the limit is lower if memory is scarce:
/// at most a quarter of a stream's flow control window, which shrinks with the memory pool.
const GATHER_MAX: usize = 64 << 10;

/// Maximum buffer capacity that is retained after a flush. It is also at most a 64th of a stream's flow control window.
const GATHER_KEPT: usize = 8 << 10;

/// How long a connection that has ended waits for the peer to close it, if the peer may still be sending. Bytes that reach a closed socket
/// reset the connection, and the peer may then lose responses that it has not read yet.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum bytes that are read ahead to see whether the peer has closed its side.
const LOOKAHEAD_BYTES: usize = 64;

/// A connected socket.
pub(super) enum SocketStream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(ServerStream),
    /// One end of a pipe within the process.
    Pipe(DuplexStream),
}

/// A socket on its way to another thread. It is not registered with any event loop.
pub(super) enum DetachedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl SocketStream {
    /// Waits until a newly accepted socket has received bytes, or has failed.
    pub async fn readable(&self) {
        // An error surfaces in the next read.
        let _ = match self {
            // Peek, because `readable` may report a new socket as readable although it is empty.
            SocketStream::Tcp(stream) => stream.peek(&mut [0]).await.map(drop),
            SocketStream::Unix(stream) => stream.readable().await,
            SocketStream::Tls(_) | SocketStream::Pipe(_) => Ok(()),
        };
    }

    /// Deregisters a newly accepted socket from this thread's event loop.
    pub fn detach(self) -> io::Result<DetachedSocket> {
        match self {
            SocketStream::Tcp(stream) => stream.into_std().map(DetachedSocket::Tcp),
            SocketStream::Unix(stream) => stream.into_std().map(DetachedSocket::Unix),
            SocketStream::Tls(_) | SocketStream::Pipe(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl DetachedSocket {
    /// Registers the socket with the event loop of the current runtime.
    pub fn attach(self) -> io::Result<SocketStream> {
        match self {
            DetachedSocket::Tcp(stream) => TcpStream::from_std(stream).map(SocketStream::Tcp),
            DetachedSocket::Unix(stream) => UnixStream::from_std(stream).map(SocketStream::Unix),
        }
    }
}

enum ReadHalf {
    Tcp(tcp::OwnedReadHalf),
    Unix(unix::OwnedReadHalf),
    /// TLS shares one state between both directions. Only the connection's task uses it, so the lock is uncontended.
    Tls(Arc<Mutex<ServerStream>>),
    Pipe(tokio::io::ReadHalf<DuplexStream>),
}

enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    Tls(Arc<Mutex<ServerStream>>),
    Pipe(tokio::io::WriteHalf<DuplexStream>),
}

/// Bytes written to a connection but not yet sent.
pub(super) struct WriteBuffer {
    half: WriteHalf,
    gathered: Vec<u8>,
    /// Bytes of `gathered` already sent.
    sent: usize,
    usage: Arc<ConnectionUsage>,
}

impl WriteBuffer {
    /// Sends the buffered bytes. Ready once all have been sent.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS has buffers of its own, so a write that it accepts says nothing about the peer. Only bytes that have reached the socket count
        // as progress.
        if let WriteHalf::Tls(stream) = &self.half {
            let mut stream = lock(stream);
            let before = tls::written(&stream);
            let sent = poll_send(&mut stream, cx, &self.gathered, &mut self.sent);
            if tls::written(&stream) != before {
                self.usage.note_written();
            }
            if sent.is_pending() {
                self.usage.note_blocked();
            }
            ready!(sent).inspect_err(|err| close_if_revoked(&self.usage, err))?;
        }

        while let Some(left) = self.gathered.get(self.sent..).filter(|left| !left.is_empty()) {
            // Call `try_write` first, to learn whether the socket is full. `poll_write` cannot tell: it is also pending when the task has
            // used up tokio's cooperative budget.
            let write = match &mut self.half {
                WriteHalf::Tcp(half) => half.try_write(left),
                WriteHalf::Unix(half) => half.try_write(left),
                // Unreachable: the TLS branch above has sent everything.
                WriteHalf::Tls(_) => Ok(0),
                // A pipe has no `try_write`, so the next `match` always polls it.
                WriteHalf::Pipe(_) => Err(io::ErrorKind::WouldBlock.into()),
            };
            // If the socket is full, `poll_write` registers the task to be woken once it is writable.
            let written = match (write, &mut self.half) {
                (Err(err), WriteHalf::Tcp(half)) if err.kind() == io::ErrorKind::WouldBlock => Pin::new(half).poll_write(cx, left),
                (Err(err), WriteHalf::Unix(half)) if err.kind() == io::ErrorKind::WouldBlock => Pin::new(half).poll_write(cx, left),
                (_, WriteHalf::Pipe(half)) => Pin::new(half).poll_write(cx, left),
                (written, _) => Poll::Ready(written),
            };
            match written {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(len)) => self.sent += len,
                Poll::Ready(Err(err)) => return Poll::Ready(Err(err)),
                Poll::Pending => {
                    self.usage.note_blocked();
                    return Poll::Pending;
                }
            }
            self.usage.note_written();
        }

        self.gathered.clear();
        self.gathered.shrink_to(GATHER_KEPT.min(self.usage.limits.stream_window() / 64));
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Buffers at least one byte of `bufs`, flushing first if the buffer is full.
    fn poll_gather(&mut self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let gather_max = GATHER_MAX.min(self.usage.limits.stream_window() / 4);
        if self.gathered.len() >= gather_max {
            ready!(self.poll_flush(cx))?;
        }
        let before = self.gathered.len();
        for buf in bufs {
            let len = buf.len().min(gather_max - self.gathered.len());
            self.gathered.extend_from_slice(&buf[..len]);
        }
        Poll::Ready(Ok(self.gathered.len() - before))
    }

    fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        match &mut self.half {
            WriteHalf::Tcp(half) => Pin::new(half).poll_shutdown(cx),
            WriteHalf::Unix(half) => Pin::new(half).poll_shutdown(cx),
            WriteHalf::Tls(both) => Pin::new(&mut *lock(both)).poll_shutdown(cx),
            WriteHalf::Pipe(half) => Pin::new(half).poll_shutdown(cx),
        }
    }
}

/// Writes the unsent part of `bytes`, and flushes the resulting TLS records.
fn poll_send(tls: &mut ServerStream, cx: &mut Context<'_>, bytes: &[u8], sent: &mut usize) -> Poll<io::Result<()>> {
    while let Some(left) = bytes.get(*sent..).filter(|left| !left.is_empty()) {
        match ready!(Pin::new(&mut *tls).poll_write(cx, left))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            len => *sent += len,
        }
    }
    Pin::new(tls).poll_flush(cx)
}

/// Closes the connection with the reason `Revoked`, if `err` says that the client's certificate is no longer accepted. The TLS stream
/// reports that as `PermissionDenied`.
fn close_if_revoked(usage: &ConnectionUsage, err: &io::Error) {
    if err.kind() == io::ErrorKind::PermissionDenied {
        usage.close(CloseReason::Revoked);
    }
}

/// The header meter, shared between the socket and the connection's task.
pub(super) type SharedMeter = Arc<Mutex<HeaderMeter>>;

/// A connection's byte stream. Replays the bytes that were read ahead, such as those that showed the protocol, then reads from the socket.
pub(super) struct ConnectionIo {
    usage: Arc<ConnectionUsage>,
    /// The bytes that were read ahead.
    sniffed: Bytes,
    half: ReadHalf,
    out: Arc<Mutex<WriteBuffer>>,
    /// Whether writes are flushed by the connection's task rather than by h2.
    is_gathering: bool,
    meter: Option<SharedMeter>,
    /// The authority filter (`None` once it is no longer needed), and its unread output.
    filter: Option<AuthorityFilter>,
    filtered: BytesMut,
    /// Limits the wait for the peer to close. `poll_peer_closed` sets it when that wait begins, after the last write.
    close_timer: Option<Pin<Box<Sleep>>>,
}

impl ConnectionIo {
    pub fn new(stream: SocketStream, usage: Arc<ConnectionUsage>) -> Self {
        let (half, out) = match stream {
            SocketStream::Tcp(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Tcp(read), WriteHalf::Tcp(write))
            }
            SocketStream::Unix(stream) => {
                let (read, write) = stream.into_split();
                (ReadHalf::Unix(read), WriteHalf::Unix(write))
            }
            SocketStream::Tls(stream) => {
                let both = Arc::new(Mutex::new(stream));
                (ReadHalf::Tls(both.clone()), WriteHalf::Tls(both))
            }
            SocketStream::Pipe(pipe) => {
                let (read, write) = tokio::io::split(pipe);
                (ReadHalf::Pipe(read), WriteHalf::Pipe(write))
            }
        };
        let out = Arc::new(Mutex::new(WriteBuffer { half: out, gathered: Vec::new(), sent: 0, usage: usage.clone() }));
        ConnectionIo {
            usage,
            sniffed: Bytes::new(),
            half,
            out,
            is_gathering: false,
            meter: None,
            filter: None,
            filtered: BytesMut::new(),
            close_timer: None,
        }
    }

    pub fn is_tls(&self) -> bool {
        matches!(self.half, ReadHalf::Tls(_))
    }

    /// Whether the peer is in this process.
    pub fn is_pipe(&self) -> bool {
        matches!(self.half, ReadHalf::Pipe(_))
    }

    /// Starts filtering and measuring the HTTP/2 frames in all subsequent reads. The meter charges the headers' memory to `held`.
    pub fn meter(&mut self, held: Charge) -> SharedMeter {
        // The client on an in-process pipe is this crate's own, and always sends a valid authority.
        self.filter = (!self.is_pipe()).then(AuthorityFilter::new);
        self.meter.insert(Arc::new(Mutex::new(HeaderMeter::new(held)))).clone()
    }

    /// Makes h2's flushes do nothing, so that its writes collect in the returned buffer. The caller must flush the buffer whenever the
    /// connection's task has nothing more to do.
    pub fn gather(&mut self) -> Arc<Mutex<WriteBuffer>> {
        self.is_gathering = true;
        self.out.clone()
    }

    /// Reads enough bytes to detect whether the peer speaks HTTP/2. They are replayed to later reads.
    ///
    /// # Errors
    /// If the connection closes or fails first.
    pub async fn is_http2(&mut self) -> io::Result<bool> {
        let mut seen = [0; PREFACE.len()];
        let mut len = 0;
        while len < PREFACE.len() && PREFACE.starts_with(&seen[..len]) {
            let read = self.read(&mut seen[len..]).await?;
            if read == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            len += read;
        }
        self.sniffed = Bytes::copy_from_slice(&seen[..len]);
        Ok(seen[..len] == PREFACE[..])
    }

    /// Ready when the peer has closed its sending side, and all its bytes have been read. Call this in the task that reads the input,
    /// because it registers no waker while bytes that were read ahead remain.
    pub fn poll_end_of_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.sniffed.has_remaining() {
            return Poll::Pending;
        }
        let mut bytes = [0; LOOKAHEAD_BYTES];
        let mut buf = ReadBuf::new(&mut bytes);
        ready!(self.poll_fill(cx, &mut buf))?;
        if buf.filled().is_empty() {
            return Poll::Ready(Ok(()));
        }

        // The input has not ended. Keep the bytes for the next read, and wake the task, because the reader may be waiting for them.
        self.sniffed = Bytes::copy_from_slice(buf.filled());
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl AsyncRead for ConnectionIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let Some(meter) = this.meter.clone() else { return this.poll_fill(cx, buf) };
        let mut meter = lock(&meter);
        // The meter is full once it has seen a batch of frames. Pause reading, and have the task polled again: the task accepts the
        // requests in those frames, and then resumes the meter.
        if meter.is_full() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        // Bytes pass through the authority filter, then the meter, and on a draining connection through the drain filter.
        let before = buf.filled().len();
        loop {
            // `drain.pop` appends the drain filter's pending output to `buf`.
            if let Some(drain) = &mut meter.drain {
                drain.pop(buf);
                if buf.filled().len() > before {
                    return Poll::Ready(Ok(()));
                }
            }
            ready!(this.poll_filtered(cx, buf))?;
            let read = buf.filled().get(before..).unwrap_or_default();
            meter.read(read).inspect_err(|_| this.usage.close(CloseReason::LargeHeaders))?;

            // Without a drain filter, or at the end of the input, the read is complete. Otherwise take the bytes back out of `buf`, and let
            // the next iteration return them filtered.
            let (Some(drain), [_, ..]) = (&mut meter.drain, read) else { return Poll::Ready(Ok(())) };
            drain.push(read);
            buf.set_filled(before);
        }
    }
}

impl ConnectionIo {
    /// Reads through the authority filter, if there is one. `buf` also serves as scratch space for the filter's input.
    fn poll_filtered(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        while self.filtered.is_empty() {
            ready!(self.poll_fill(cx, buf))?;
            // Without a filter, or at the end of the input, `buf` is already the result. Otherwise move the new bytes into the filter.
            let (Some(filter), Some(read @ [_, ..])) = (&mut self.filter, buf.filled().get(before..)) else { return Poll::Ready(Ok(())) };
            filter.push(read, &mut self.filtered);
            buf.set_filled(before);
            self.filter.take_if(|filter| filter.is_done());
        }
        let len = self.filtered.len().min(buf.remaining());
        buf.put_slice(&self.filtered.split_to(len));
        if self.filtered.is_empty() {
            self.filtered = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Discards input until the peer closes the connection, for at most [`CLOSE_TIMEOUT`].
    pub fn poll_peer_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut discarded = [0; 1024];
        while self.close_timer.get_or_insert_with(|| Box::pin(sleep(CLOSE_TIMEOUT))).as_mut().poll(cx).is_pending() {
            let mut buf = ReadBuf::new(&mut discarded);
            if ready!(self.poll_fill(cx, &mut buf)).is_err() || buf.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(())
    }

    /// Reads unfiltered bytes: first those that were read ahead, then from the socket.
    fn poll_fill(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.sniffed.has_remaining() {
            let len = self.sniffed.len().min(buf.remaining());
            buf.put_slice(&self.sniffed.split_to(len));
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        let read = match &mut self.half {
            ReadHalf::Tcp(half) => ready!(Pin::new(half).poll_read(cx, buf)),
            ReadHalf::Unix(half) => ready!(Pin::new(half).poll_read(cx, buf)),
            ReadHalf::Tls(both) => {
                ready!(Pin::new(&mut *lock(both)).poll_read(cx, buf)).inspect_err(|err| close_if_revoked(&self.usage, err))
            }
            ReadHalf::Pipe(half) => ready!(Pin::new(half).poll_read(cx, buf)),
        };
        self.usage.note_read(buf.filled().len() - before);
        Poll::Ready(read)
    }
}

impl AsyncWrite for ConnectionIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        lock(&self.out).poll_gather(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // While gathering, ignore h2's flushes: the connection's task flushes once it has nothing more to do.
        if self.is_gathering { Poll::Ready(Ok(())) } else { lock(&self.out).poll_flush(cx) }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // If `close_timer` is set, an earlier poll has already shut down the writing side.
        if self.close_timer.is_none() {
            ready!(lock(&self.out).poll_shutdown(cx))?;
        }
        // After a drain, let the peer close first; see `CLOSE_TIMEOUT`.
        if !self.is_pipe() && self.meter.as_ref().is_some_and(|meter| lock(meter).drain.is_some()) {
            ready!(self.poll_peer_closed(cx));
        }
        Poll::Ready(Ok(()))
    }
}
