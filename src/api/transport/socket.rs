//! A connection's socket, with writes that are gathered.
//!
//! h2 writes each frame of some size by itself. [`WriteBuffer`] gathers what it writes, so that it leaves in one system call when the
//! connection's task has done all it can ([`WriteBuffer::poll_flush`]):
//!
//! ```text
//! h2: HEADERS | DATA 300 B | HEADERS | HEADERS | DATA 300 B | HEADERS | flush
//!        +--------+------------+---------+----------+------------+---> gathered ---> one write, at the end of the poll
//! ```
//!
//! # Invariants
//! - Bytes leave in the order in which they were written, and none stays behind when the connection's task goes to sleep, unless the
//!   socket is full. Then [`ConnectionUsage::blocked_since`] says since when, and the task is woken when the socket is writable.
//! - No more than [`GATHER_MAX`] is gathered: beyond it a write goes to the socket, or waits for it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp, unix};

use super::super::limits::{ConnectionUsage, HeaderBytes};
use super::headers::HeaderMeter;
use crate::lock::lock;
use crate::tls::{self, ServerStream};

/// Bytes that are gathered until the end of their connection's turn, to leave in one write. Beyond it they leave earlier, or wait in h2.
/// The allocation may be twice that.
const GATHER_MAX: usize = 64 << 10;

/// What is kept allocated for them between two turns.
const GATHER_KEPT: usize = 8 << 10;

/// A connected socket.
pub(super) enum SocketStream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(ServerStream),
    /// One end of a pipe within the process.
    #[cfg_attr(not(feature = "gateway"), allow(dead_code, reason = "for the gateway"))]
    Pipe(DuplexStream),
}

/// A socket that belongs to no thread's event loop.
pub(super) enum DetachedSocket {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl SocketStream {
    /// Takes a socket that was just accepted away from the event loop of this thread.
    pub fn detach(self) -> io::Result<DetachedSocket> {
        match self {
            SocketStream::Tcp(stream) => stream.into_std().map(DetachedSocket::Tcp),
            SocketStream::Unix(stream) => stream.into_std().map(DetachedSocket::Unix),
            SocketStream::Tls(_) | SocketStream::Pipe(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }
}

impl DetachedSocket {
    /// Adds it to the event loop of the runtime that is entered.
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
    /// TLS has one state for both directions. Only the connection's task uses them, in turn.
    Tls(Arc<Mutex<ServerStream>>),
    Pipe(tokio::io::ReadHalf<DuplexStream>),
}

enum WriteHalf {
    Tcp(tcp::OwnedWriteHalf),
    Unix(unix::OwnedWriteHalf),
    Tls(Arc<Mutex<ServerStream>>),
    Pipe(tokio::io::WriteHalf<DuplexStream>),
}

/// What has been written to a connection and has not left yet.
pub(super) struct WriteBuffer {
    half: WriteHalf,
    gathered: Vec<u8>,
    /// How many of these have left.
    sent: usize,
    usage: Arc<ConnectionUsage>,
}

impl WriteBuffer {
    /// Sends what was gathered. Ready when all of it has left.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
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
            ready!(sent)?;
        }
        while let Some(left) = self.gathered.get(self.sent..).filter(|left| !left.is_empty()) {
            // `try_write` first: `poll_write` may also be pending because the task has used up its budget, and that does not count as
            // blocked.
            let write = match &mut self.half {
                WriteHalf::Tcp(half) => half.try_write(left),
                WriteHalf::Unix(half) => half.try_write(left),
                // Nothing is left.
                WriteHalf::Tls(_) => Ok(0),
                WriteHalf::Pipe(_) => Err(io::ErrorKind::WouldBlock.into()),
            };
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
        self.gathered.shrink_to(GATHER_KEPT);
        self.sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Takes some of what is written, at least a byte; if there is no room, what was gathered has to leave first.
    fn poll_gather(&mut self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        if self.gathered.len() >= GATHER_MAX {
            ready!(self.poll_flush(cx))?;
        }
        let before = self.gathered.len();
        for buf in bufs {
            let len = buf.len().min(GATHER_MAX - self.gathered.len());
            self.gathered.extend_from_slice(&buf[..len]);
        }
        Poll::Ready(Ok(self.gathered.len() - before))
    }
}

/// Sends what is left of these bytes, and the records that TLS makes of them.
fn poll_send(tls: &mut ServerStream, cx: &mut Context<'_>, bytes: &[u8], sent: &mut usize) -> Poll<io::Result<()>> {
    while let Some(left) = bytes.get(*sent..).filter(|left| !left.is_empty()) {
        match ready!(Pin::new(&mut *tls).poll_write(cx, left))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            len => *sent += len,
        }
    }
    Pin::new(tls).poll_flush(cx)
}

/// What reads along with h2.
pub(super) type SharedMeter = Arc<Mutex<HeaderMeter>>;

/// A connection's bytes: first those that were read to detect its protocol, then the socket's.
pub(super) struct ConnectionIo {
    sniffed: Bytes,
    half: ReadHalf,
    out: Arc<Mutex<WriteBuffer>>,
    /// Whether the connection's task flushes, and not h2.
    is_gathering: bool,
    meter: Option<SharedMeter>,
}

/// The first bytes of every HTTP/2 connection.
pub(in crate::api) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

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
        let out = Arc::new(Mutex::new(WriteBuffer { half: out, gathered: Vec::new(), sent: 0, usage }));
        ConnectionIo { sniffed: Bytes::new(), half, out, is_gathering: false, meter: None }
    }

    pub fn is_tls(&self) -> bool {
        matches!(self.half, ReadHalf::Tls(_))
    }

    /// Whether the peer is in this process.
    pub fn is_pipe(&self) -> bool {
        matches!(self.half, ReadHalf::Pipe(_))
    }

    /// Counts the headers of all that is read from here on.
    pub fn meter(&mut self, held: HeaderBytes) -> SharedMeter {
        self.meter.insert(Arc::new(Mutex::new(HeaderMeter::new(held)))).clone()
    }

    /// Gathers writes from here on. The caller has to flush the buffer whenever the connection's task has nothing more to do.
    pub fn gather(&mut self) -> Arc<Mutex<WriteBuffer>> {
        self.is_gathering = true;
        self.out.clone()
    }

    /// Reads until it is known whether the peer speaks HTTP/2. What was read is read again afterwards.
    ///
    /// # Errors
    /// The connection ended, or failed, before that.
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
}

impl AsyncRead for ConnectionIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.poll_fill(cx, buf))?;
        let metered = self.meter.as_ref().map(|meter| lock(meter).read(buf.filled().get(before..).unwrap_or_default()));
        Poll::Ready(metered.unwrap_or(Ok(())))
    }
}

impl ConnectionIo {
    fn poll_fill(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.sniffed.has_remaining() {
            let len = self.sniffed.len().min(buf.remaining());
            buf.put_slice(&self.sniffed.split_to(len));
            return Poll::Ready(Ok(()));
        }
        match &mut self.half {
            ReadHalf::Tcp(half) => Pin::new(half).poll_read(cx, buf),
            ReadHalf::Unix(half) => Pin::new(half).poll_read(cx, buf),
            ReadHalf::Tls(both) => Pin::new(&mut *lock(both)).poll_read(cx, buf),
            ReadHalf::Pipe(half) => Pin::new(half).poll_read(cx, buf),
        }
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
        if self.is_gathering { Poll::Ready(Ok(())) } else { lock(&self.out).poll_flush(cx) }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut out = lock(&self.out);
        ready!(out.poll_flush(cx))?;
        match &mut out.half {
            WriteHalf::Tcp(half) => Pin::new(half).poll_shutdown(cx),
            WriteHalf::Unix(half) => Pin::new(half).poll_shutdown(cx),
            WriteHalf::Tls(both) => Pin::new(&mut *lock(both)).poll_shutdown(cx),
            WriteHalf::Pipe(half) => Pin::new(half).poll_shutdown(cx),
        }
    }
}
