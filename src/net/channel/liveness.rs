//! Detects that a channel's server has died, and fails the connection.
//!
//! hyper sends a keepalive ping after the ping *interval*, and expects the pong within the ping *timeout*. It would fail the connection
//! whenever a pong is late, but on a slow link the pong waits behind a large response, or the ping behind a large request.
//! [`LivenessCheck`] therefore enforces the timeout in hyper's place, and takes any progress as a sign of life:
//!
//! | state | the connection fails after |
//! |---|---|
//! | a ping was sent, and nothing has moved since | the ping timeout |
//! | bytes have moved, but the pong is still missing; or the socket is too full for a ping | the interval plus the timeout, without progress |

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::net::http2::{ACK, FramePart, FrameScanner, PING};
use crate::util::silence::silence;

/// hyper's own ping timeout cannot be turned off, so it is set to a year.
pub(super) const HYPER_PING_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// A stream wrapper that fails when the server shows no sign of life although it *owes* one: a ping is unanswered, or the socket is full.
pub(super) struct LivenessCheck<S> {
    inner: S,
    /// The ping interval and timeout. Without them, nothing is checked.
    keep_alive: Option<(Duration, Duration)>,
    /// Track the frames in each direction, to spot hyper's pings and the server's pongs.
    sent: FrameScanner,
    received: FrameScanner,
    awaits_pong: bool,
    /// Whether the last write, and the last flush, had to wait. Both are needed, because TLS accepts writes for a while after the socket
    /// has filled.
    is_write_blocked: bool,
    is_flush_blocked: bool,
    /// The time that the server has left to show a sign of life. Each sign of life clears it.
    timer: Option<BoxFuture<'static, ()>>,
}

impl<S> LivenessCheck<S> {
    pub fn new(inner: S, keep_alive: Option<(Duration, Duration)>) -> LivenessCheck<S> {
        LivenessCheck {
            inner,
            keep_alive,
            sent: FrameScanner::of_client(),
            received: FrameScanner::default(),
            awaits_pong: false,
            is_write_blocked: false,
            is_flush_blocked: false,
            timer: None,
        }
    }

    /// Called when a read, write or flush has to wait. Returns `Pending`, or an error once the server has owed a sign of life for too long.
    fn poll_dead<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        let is_owed = self.awaits_pong || self.is_write_blocked || self.is_flush_blocked;
        let Some((interval, timeout)) = self.keep_alive.filter(|_| is_owed) else { return Poll::Pending };
        // If nothing has moved since a ping, `note_sent` has already set the timer to the ping timeout. Otherwise allow the interval plus
        // the timeout.
        ready!(self.timer.get_or_insert_with(|| silence(interval.saturating_add(timeout)).boxed()).poll_unpin(cx));
        self.timer = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "keep-alive timed out")))
    }

    /// Scans the bytes that were just written, and sets the timer if they contain a ping.
    fn note_sent(&mut self, cx: &mut Context<'_>, bytes: &[u8]) {
        let Some((_, timeout)) = self.keep_alive else { return };
        // A PING frame without the ACK flag is a ping; one with the flag is a pong.
        if has_ping(&mut self.sent, bytes, 0) {
            self.awaits_pong = true;
            self.timer = Some(silence(timeout).boxed());
            // The timer starts when it is first polled, which a pending read does. Wake the task, so that it reads.
            cx.waker().wake_by_ref();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LivenessCheck<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let Poll::Ready(read) = Pin::new(&mut self.inner).poll_read(cx, buf) else { return self.poll_dead(cx) };
        // Any received bytes are a sign of life, even if they are not the pong.
        self.timer = None;
        if self.keep_alive.is_some() && has_ping(&mut self.received, &buf.filled()[before..], ACK) {
            self.awaits_pong = false;
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LivenessCheck<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, polled.is_pending());
        let Poll::Ready(written) = polled? else { return self.poll_dead(cx) };
        // A write proves nothing unless the socket was full before, because the kernel accepts it for a dead server too.
        if was_blocked {
            self.timer = None;
        }

        let mut left = written;
        for buf in bufs {
            let len = left.min(buf.len());
            self.note_sent(cx, &buf[..len]);
            left -= len;
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_flush(cx);
        let was_blocked = std::mem::replace(&mut self.is_flush_blocked, polled.is_pending());
        if polled.is_pending() {
            return self.poll_dead(cx);
        }
        if was_blocked {
            self.timer = None;
        }
        polled
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Feeds `bytes` to the scanner. Returns whether they complete the header of a ping (if `ack` is 0) or of a pong (if `ack` is `ACK`).
fn has_ping(frames: &mut FrameScanner, mut bytes: &[u8], ack: u8) -> bool {
    let mut is_found = false;
    while let Some(part) = frames.next_part(&mut bytes) {
        // A frame's header begins with three bytes of length, the type and the flags.
        is_found |= matches!(part, FramePart::Head([_, _, _, PING, flags, ..]) if flags & ACK == ack);
    }
    is_found
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::{Arc, Mutex};

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::task::JoinHandle;
    use tokio::time::{Instant, sleep};
    use tonic::codegen::Service;

    use super::super::{ByteStream, ChannelConnector, SocketFilter};
    use super::*;
    use crate::net::http2::{FRAME_HEAD, PREFACE};

    const INTERVAL: Duration = Duration::from_secs(6);
    const TIMEOUT: Duration = Duration::from_secs(3);
    const SETTINGS: u8 = 4;

    /// A frame type that a client skips.
    const UNKNOWN: u8 = 0xff;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 0], payload].concat()
    }

    /// Starts a call that the server never answers, and pauses the clock. Returns the call, and the server's end of its connection.
    async fn start_call() -> (JoinHandle<()>, DuplexStream) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let (near, mut server) = duplex(1 << 16);
        let near = Mutex::new(Some(near));
        let filter: SocketFilter = Arc::new(move |_, _| Box::new(near.lock().unwrap().take().unwrap()) as Box<dyn ByteStream>);
        let connector = ChannelConnector {
            keep_alive: Some((INTERVAL, TIMEOUT)),
            filter: Some(filter),
            tcp_timeout: 10 * INTERVAL,
            connect_timeout: 10 * INTERVAL,
            ..ChannelConnector::for_peers(None, None)
        };
        server.write_all(&frame(SETTINGS, 0, &[])).await.unwrap();
        let mut channel = connector.connect(&url).await.unwrap();
        server.read_exact(&mut [0; PREFACE.len()]).await.unwrap();

        tokio::time::pause();
        let call = tokio::spawn(async move {
            poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            channel.call(http::Request::post("/a/b").body(tonic::body::Body::empty()).unwrap()).await.unwrap_err();
        });
        (call, server)
    }

    /// Reads up to the next ping, and returns its pong.
    async fn next_pong(server: &mut DuplexStream) -> Vec<u8> {
        loop {
            let mut header = [0; FRAME_HEAD];
            server.read_exact(&mut header).await.unwrap();
            let mut payload = vec![0; u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize];
            server.read_exact(&mut payload).await.unwrap();
            if header[3] == PING {
                return frame(PING, ACK, &payload);
            }
        }
    }

    #[tokio::test]
    async fn silent_server_fails_the_call_after_the_ping_timeout() {
        let (call, mut server) = start_call().await;
        next_pong(&mut server).await;
        let pinged = Instant::now();
        call.await.unwrap();
        assert_eq!(pinged.elapsed().as_secs(), TIMEOUT.as_secs());
    }

    #[tokio::test]
    async fn pong_may_wait_behind_a_slow_transfer() {
        let (call, mut server) = start_call().await;
        for is_answered in [true, false] {
            let pong = next_pong(&mut server).await;
            for byte in frame(UNKNOWN, 0, &[0; 60]) {
                sleep(Duration::from_secs(1)).await;
                server.write_u8(byte).await.unwrap();
            }
            assert!(!call.is_finished());
            if is_answered {
                server.write_all(&pong).await.unwrap();
            }
        }

        // The server dies in the middle of the second transfer.
        let died = Instant::now();
        call.await.unwrap();
        assert_eq!(died.elapsed().as_secs(), (INTERVAL + TIMEOUT).as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn full_socket_fails_only_without_progress() {
        let (near, mut server) = duplex(10);
        let mut client = LivenessCheck::new(near, Some((INTERVAL, TIMEOUT)));
        let read_slowly = async {
            for _ in 0..10 {
                sleep(INTERVAL).await;
                server.read_exact(&mut [0; 10]).await.unwrap();
            }
        };
        let began = Instant::now();
        let (written, ()) = tokio::join!(client.write_all(&[0; 1000]), read_slowly);
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(began.elapsed(), 11 * INTERVAL + TIMEOUT);
    }
}
