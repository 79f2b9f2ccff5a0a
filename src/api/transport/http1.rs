//! Serves one HTTP/1 connection with hyper. If a request upgrades the connection to a WebSocket or a peer stream, the same task goes on to
//! run the *session*, the future that serves the new protocol.
//!
//! Much of this file deals with the ways in which a connection can end.
//!
//! A client may close its sending side after a request, as netcat does. Such a half-close cannot be told from a disconnect by reading, so
//! the end of the input does not drop the request. Only a call that could wait for ever is cancelled, through [`EndOfInput`]. hyper does
//! not read while it answers, so the connection's task watches for the end of the input itself.
//!
//! Only a write can tell a half-closed connection from a disconnect, because a closed socket answers it with a reset. So while a
//! half-closed client waits for its response, the server *probes* it with interim responses (`100 Continue`), which HTTP/1.1 clients skip.
//! If a probe fails, the client has gone, and its request is dropped.
//!
//! A request may be answered before its body has arrived, for example with an error. The connection then ends, but the server gives the
//! client [a moment](super::socket::CLOSE_TIMEOUT) to close it first. Otherwise the rest of the body would reset the connection, and the
//! client could lose the response.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use http::{Request, Version};
use http_body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::super::body::{EndOfInput, ResponseBody};
use super::super::grpc::STREAM_STALL;
use super::super::limits::{ConnectionUsage, Payload};
use super::super::upgrade::Session;
use super::App;
use super::socket::ConnectionIo;
use crate::telemetry::metrics::CloseReason;
use crate::util::sync::lock;

/// Timeout for a request head and for an idle connection, as in etcd.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum header count and head size of a request: enough for a long token. Beyond them, the response is 431 and the connection is closed.
const HEADERS_MAX: usize = 64;
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The number of checks into which [`STREAM_STALL`] is divided. Counting checks instead of elapsed time means that a long pause of this
/// process counts as only one check, and is not blamed on the client.
const STALL_CHECKS: u32 = 6;

/// The interim response that probes a client after the end of its input, and the delay before each of the first two probes. Each later
/// delay is twice the previous one.
const PROBE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
const PROBE_DELAY: Duration = Duration::from_millis(500);

/// The state that the requests share with their connection's task.
#[derive(Default)]
struct Shared {
    /// The session that takes over the connection after an upgrade.
    session: OnceLock<Session>,
    /// Whether the latest response [pins the history](ResponseBody::is_pinned), that is, holds up compaction until it is sent.
    is_pinned: AtomicBool,
    end_of_input: EndOfInput,
    /// Whether a client that understands interim responses is waiting for the head of a response.
    may_probe: AtomicBool,
    /// Whether the latest request has a body.
    has_body: AtomicBool,
}

/// Serves an HTTP/1 connection until it closes.
pub(super) async fn serve(io: ConnectionIo, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    // The app can be replaced while the connection is open. If the new app serves no HTTP, requests go to `first`, the handler with which
    // the connection began.
    let Some(first) = app.current().http.clone() else { return };
    let is_tls = io.is_tls();
    let io = SharedIo(Arc::new(Mutex::new(io)));
    let shared = Arc::new(Shared::default());

    let service_usage = usage.clone();
    let service_shared = shared.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let http = app.current().http.clone().unwrap_or_else(|| first.clone());
        let usage = service_usage.clone();
        let shared = service_shared.clone();
        shared.has_body.store(!request.body().is_end_stream(), Ordering::Relaxed);
        // If a handler ignores the body, hyper skips it or closes the connection.
        let mut request = request.map(|body| body.map_err(Into::into).boxed_unsync());
        request.extensions_mut().insert(shared.end_of_input.clone());
        async move {
            shared.may_probe.store(request.version() == Version::HTTP_11, Ordering::Relaxed);
            let mut response = http.serve(request, is_tls, &usage).await;
            shared.may_probe.store(false, Ordering::Relaxed);
            // Count a complete body against the memory limits until it is sent. If `held` is set, the body is already counted.
            if let ResponseBody::Whole { bytes, held: None } = response.body_mut() {
                *bytes = usage.counted_unless_small(Payload::Response, std::mem::take(bytes));
            }
            shared.is_pinned.store(response.body().is_pinned(), Ordering::Relaxed);
            if let Some(session) = response.extensions_mut().remove::<Session>() {
                let _ = shared.session.set(session);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut connection = pin!(
        hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            // This timer runs only between requests, so it does not end a long response such as a watch.
            .header_read_timeout(HEAD_TIMEOUT)
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEAD_BYTES_MAX)
            .half_close(true)
            .keep_alive(!usage.is_health_only())
            .serve_connection(TokioIo::new(io.clone()), service)
            .with_upgrades()
    );

    let mut broken = pin!(until_broken(&io, &shared, &usage));
    let mut stalled = pin!(until_stalled(&usage, &shared.is_pinned));
    let mut stopping = false;
    let ended = loop {
        tokio::select! {
            biased;
            ended = connection.as_mut() => break ended,
            () = stop.cancelled(), if !stopping => {
                stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            err = broken.as_mut() => return tracing::debug!(error = %err, "an HTTP/1 connection failed"),
            () = stalled.as_mut() => return usage.close(CloseReason::StalledRead),
        }
    };

    // hyper is done. After an upgrade, the session takes over. Otherwise find out whether the client may still be sending: it may if its
    // last request had a body, or could not be parsed.
    let may_have_input = match ended {
        Ok(()) => match shared.session.get().and_then(Session::take) {
            Some(session) => return session.await,
            None => shared.has_body.load(Ordering::Relaxed),
        },
        Err(err) if err.is_timeout() => return usage.close(CloseReason::Idle),
        Err(err) if err.is_parse() => {
            usage.record_close(CloseReason::ProtocolError);
            true
        }
        Err(err) => return tracing::debug!(error = %err, "an HTTP/1 connection failed"),
    };

    // Let such a client close the connection first, so that it does not lose the response. A stopping server skips this wait, because an
    // idle client may take long to notice that its connection has ended. The wait is also skipped if a full port has admitted the
    // connection for one health check (`is_health_only`), because the port has few such slots.
    if may_have_input && !usage.is_health_only() {
        tokio::select! {
            biased;
            () = poll_fn(|cx| lock(&io.0).poll_peer_closed(cx)) => {}
            () = stop.cancelled() => {}
        }
    }
}

/// Waits for the end of the client's input, signals it to the requests, and from then on probes the client. Completes when reading fails,
/// or a probe does.
async fn until_broken(io: &SharedIo, shared: &Shared, usage: &ConnectionUsage) -> io::Error {
    match poll_fn(|cx| lock(&io.0).poll_end_of_input(cx)).await {
        // `UnexpectedEof` is an ordinary end of input, because a TLS client may close its side without sending `close_notify`.
        Err(err) if err.kind() != io::ErrorKind::UnexpectedEof => return err,
        _ => shared.end_of_input.0.cancel(),
    }

    let mut waited = Duration::ZERO;
    loop {
        let delay = waited.max(PROBE_DELAY);
        tokio::time::sleep(delay).await;
        waited = waited.saturating_add(delay);
        // A probe must not land inside the previous response, so skip it while the socket is full (`is_blocked`). At any other time, hyper
        // has written all of that response.
        if shared.may_probe.load(Ordering::Relaxed)
            && !usage.is_blocked()
            && let Err(err) = poll_fn(|cx| Poll::Ready(probe(io, cx))).await
        {
            return err;
        }
    }
}

/// Writes an interim response, unless that would have to wait.
fn probe(io: &SharedIo, cx: &mut Context<'_>) -> io::Result<()> {
    let mut io = lock(&io.0);
    match Pin::new(&mut *io).poll_write(cx, PROBE)? {
        // After a partial probe, the real response would be unreadable, so give up on the connection.
        Poll::Ready(written) if written < PROBE.len() => Err(io::ErrorKind::WriteZero.into()),
        _ => match Pin::new(&mut *io).poll_flush(cx) {
            Poll::Ready(flushed) => flushed,
            Poll::Pending => Ok(()),
        },
    }
}

/// Completes when the client has read nothing of a pinned response for [`STREAM_STALL`].
async fn until_stalled(usage: &ConnectionUsage, is_pinned: &AtomicBool) {
    let mut checks = 0;
    while checks < STALL_CHECKS {
        tokio::time::sleep(STREAM_STALL / STALL_CHECKS).await;
        // Stalled: the client has shown no sign of life since the last check, and the socket is full.
        let is_stalled = !usage.take_progress() && usage.is_blocked() && is_pinned.load(Ordering::Relaxed);
        checks = if is_stalled { checks + 1 } else { 0 };
    }
}

/// The socket, shared between hyper and [`until_broken`]. Both run in the connection's task, so the lock is uncontended.
#[derive(Clone)]
struct SharedIo(Arc<Mutex<ConnectionIo>>);

impl AsyncRead for SharedIo {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_read(cx, buf)
    }
}

impl AsyncWrite for SharedIo {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write(cx, buf)
    }

    fn poll_write_vectored(self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *lock(&self.0)).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *lock(&self.0)).poll_shutdown(cx)
    }
}
