//! Listeners and connections: admission, resource limits and timeouts.
//!
//! One port serves both HTTP/2 (gRPC, with prior knowledge) and HTTP/1.1; health, metrics and the JSON gateway are available over both. The
//! protocol is detected from a connection's first bytes. [`http2`] drives HTTP/2 directly on the `h2` crate: one task owns a connection and
//! all its calls. Tasks may be spread over several [threads](threads).
//!
//! ```text
//!             accept           sniff         HTTP/2: accept streams -> calls -> flush    (one task)
//! listener  --------->  task  ------->  {
//!             limit            deadline      HTTP/1: http1 -> hyper -> http.rs           (one task)
//! ```
//!
//! On an `https` URL, a connection starts with a TLS handshake, and the protocol is detected from the decrypted stream; see
//! [`tls`](crate::net::tls). If an `http` URL shares the address, TLS is detected from the first byte. The gateway calls this server over
//! in-memory connections ([`pipe_server`]), which count against the memory pool, but not against `max-connections`.
//!
//! A client port that has reached its connection limit still answers health checks. It accepts a few extra *probe* connections, each for
//! one HTTP/1 request, which must not be a gateway call.
//!
//! # Invariants
//! - *Owned*: every task belongs to a [`Serving`]. [`Serving::stop`] returns once all have exited; dropping it aborts them.
//! - *Bounded*: connections, streams, bytes of incomplete requests and bytes of unread responses each have a named limit. A peer that
//!   reaches a limit has to wait, is refused or is disconnected; other peers are unaffected.
//! - *Patient*: a peer may read slowly or pause. Its connection is then closed only during a [shortage of memory](super::limits::unread),
//!   or if the peer stays silent after a [ping](keepalive). The exception is a read that holds up compaction, such as a snapshot: that read
//!   is abandoned if its client reads nothing for [`STREAM_STALL`](super::grpc::STREAM_STALL).
//! - *Accountable*: whenever a limit closes a connection, that is counted and logged with its [`CloseReason`].
//!
//! # Memory bounds
//! Each connection may hold:
//! - its [window](windows) of unread data;
//! - [`SMALL_FRAMES_BYTES_MAX`](http2) for its frames;
//! - [`HELD_BYTES_MAX`](super::limits) of responses, plus the response that exceeded that limit;
//! - 64 KiB of buffered writes, and one frame;
//! - [`HEADER_BYTES_MAX`](crate::budget::memory) of large headers;
//! - h2's state and small headers for each open stream, for up to [`STREAMS_MAX`](http2) streams;
//! - h2's state for up to as many streams again that were reset in the last few seconds;
//! - one message and a read buffer, if it is a WebSocket of the [gateway](super::gateway).
//!
//! All connections that share one [`Limits`] draw on one [pool](crate::budget::memory) for connections, streams, headers, requests and
//! responses. Beyond the pool, each connection may hold one more response and one message.
//!
//! The limit on responses is checked twice: before a request is handled and, if the handler had to wait, before a large response is
//! encoded. Streams check it before each message. [`unread`](super::limits::unread) has the details.
//!
//! # Caveats
//! - The response to a write is counted only once the write is applied. Reads, and writes with a large result,
//!   [wait](crate::budget::memory) for their memory beforehand.
//! - A response of a few KiB is counted only if the socket is already full. So each stream may hold one such response uncounted.
//! - Idle streams stay open, because an idle Watch is normal. Dead peers are detected by pings, or by TCP keepalive on HTTP/1.
//! - A panic in a handler closes only the connection that the request came from.

use std::borrow::Cow;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::PipeServer;
use super::grpc::Router;
use super::http::{Checks, Http};
use super::limits::{ConnectionUsage, Limits};
use crate::error::{Error, Result};
use crate::net::tls::Acceptor;
use crate::system;
use crate::telemetry::metrics::CloseReason;
use crate::telemetry::sampler::ClientAddress;
use crate::util::backoff::Backoff;
use crate::util::listening::Listening;
use crate::util::silence::unless_silent;
use crate::util::sync::lock;

mod authority;
mod drain;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod headers;
mod http1;
mod http2;
mod keepalive;
mod socket;
#[cfg(test)]
mod tests;
mod threads;
mod windows;

use socket::{ConnectionIo, SocketStream};
#[cfg(feature = "testing")]
pub(crate) use threads::ConnectionThread;
pub(crate) use threads::ConnectionThreads;

/// How long a new connection may take to send the bytes that identify its protocol.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a probe connection may take to send its first byte, and then to finish its health check. A slower one is closed.
const PROBE_PREFACE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of a TLS handshake. No HTTP request starts with this byte.
const TLS_HANDSHAKE: u8 = 22;

/// Maximum unsent bytes in a socket's kernel buffer. Beyond it, the socket counts as full. By default the kernel accepts megabytes. It
/// would hold that much for each paused client, a ping would wait behind that data, and a slow client would seem to make no progress for
/// minutes.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// TCP keepalive: the idle time before the first keepalive packet, the interval between packets, and the number that may go unanswered.
const TCP_PROBE_AFTER: Duration = Duration::from_secs(60);
const TCP_PROBE_INTERVAL: Duration = Duration::from_secs(20);
const TCP_PROBES: u32 = 3;

/// Connections that the kernel queues until the server accepts them. Beyond it, clients retry.
const BACKLOG: u32 = 1024;

/// The delays after consecutive failures of `accept`.
const ACCEPT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));

/// The services of a listener: gRPC and plain HTTP on a client port, only plain HTTP on a metrics port.
#[derive(Clone, Default)]
pub(crate) struct App {
    pub grpc: Option<Arc<Router>>,
    pub http: Option<Arc<Http>>,
    /// Separate limits and a restricted router for the clients of a node's peer port that have no certificate from the cluster's own CA.
    /// Anyone can connect as such a client, so they must not use up the limits of the members.
    pub uncertified: Option<(Arc<Limits>, Arc<Router>)>,
    /// If set, the `grpc` and `http` of this other `App` handle the requests instead. The delegate can be replaced while connections are
    /// open, so that a restarted server can take over the port with its connections.
    pub delegate: Option<Arc<Mutex<App>>>,
    /// While this member [is starting](Checks::is_starting), HTTP/2 connections are closed at once, so that gRPC clients use other endpoints.
    pub gate: Option<Arc<dyn Checks>>,
}

impl App {
    /// The `App` that handles requests now: the delegate if there is one, or else this one.
    fn current(&self) -> Cow<'_, App> {
        self.delegate.as_ref().map_or(Cow::Borrowed(self), |delegate| Cow::Owned(lock(delegate).clone()))
    }
}

/// A listening socket.
pub(crate) enum Listener {
    Tcp(Arc<Listening<TcpListener>>, Security),
    /// The path is removed when the listener is dropped.
    Unix(UnixListener, Security, SocketPath),
}

/// Whether a listener's connections start with a TLS handshake.
#[derive(Clone)]
pub(crate) enum Security {
    Plain,
    Tls(Acceptor),
    /// The client chooses whether to use TLS. Used when an `http` and an `https` URL have the same address.
    Either(Acceptor),
}

impl Security {
    /// The TLS acceptor for a connection; `None` if it is plaintext.
    #[cfg_attr(not(feature = "tls"), allow(unreachable_code, unused_variables, reason = "Acceptor is uninhabited without TLS"))]
    async fn acceptor(self, stream: &SocketStream) -> io::Result<Option<Acceptor>> {
        match (self, stream) {
            (Security::Tls(tls), _) => Ok(Some(tls)),
            (Security::Either(tls), SocketStream::Tcp(stream)) => {
                let mut first = [0];
                unless_silent(PREFACE_TIMEOUT, stream.peek(&mut first)).await.ok_or(io::ErrorKind::TimedOut)??;
                Ok((first == [TLS_HANDSHAKE]).then_some(tls))
            }
            _ => Ok(None),
        }
    }
}

/// The file of a listening Unix socket, removed on drop.
pub(crate) struct SocketPath(PathBuf);

impl Drop for SocketPath {
    fn drop(&mut self) {
        // The file may have been removed already.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Listener {
    /// Listens on an address; port 0 lets the system choose. With `shared`, other processes may listen on it too. Call this on the runtime
    /// that will serve the listener.
    ///
    /// # Errors
    /// `Io`, naming the address.
    pub async fn tcp(addr: SocketAddr, shared: bool) -> Result<Self> {
        let listener = bind(addr, shared, false).map_err(|err| Error::io("listen on", addr.to_string(), err))?;
        Ok(Listener::Tcp(listener, Security::Plain))
    }

    /// Like [`tcp`](Self::tcp), for `0.0.0.0` or `[::]`. As in Go, both mean all addresses of both families, if the system has IPv6.
    ///
    /// # Errors
    /// `Io`, naming the address.
    pub async fn on_all_addresses(addr: SocketAddr, shared: bool) -> Result<Self> {
        match bind((Ipv6Addr::UNSPECIFIED, addr.port()).into(), shared, true) {
            Ok(listener) => Ok(Listener::Tcp(listener, Security::Plain)),
            // The port may be in use only in the other family, so try the address as it was given.
            Err(err) if err.kind() == io::ErrorKind::AddrInUse => Listener::tcp(addr, shared).await,
            // Assume that the system has no IPv6.
            Err(_) => Listener::tcp((Ipv4Addr::UNSPECIFIED, addr.port()).into(), shared).await,
        }
    }

    /// Listens on a duplicate of an existing socket, which the caller keeps open.
    ///
    /// # Errors
    /// `Io`.
    #[cfg(feature = "testing")]
    pub fn shared(listener: &std::net::TcpListener, tls: Option<Acceptor>) -> Result<Self> {
        let copy = listener.try_clone().and_then(TcpListener::from_std).map_err(|err| Error::io("duplicate", "a listener", err))?;
        Ok(Listener::Tcp(Arc::new(Listening::duplicate(copy)), tls.map_or(Security::Plain, Security::Tls)))
    }

    /// Enables TLS on this listener.
    pub fn with_tls(self, tls: Acceptor) -> Self {
        match self {
            Listener::Tcp(listener, _) => Listener::Tcp(listener, Security::Tls(tls)),
            Listener::Unix(listener, _, path) => Listener::Unix(listener, Security::Tls(tls), path),
        }
    }

    /// Lets the clients of a TCP listener choose between TLS and plain text. A Unix socket gets TLS only.
    pub fn with_optional_tls(self, tls: Acceptor) -> Self {
        match self {
            Listener::Tcp(listener, _) => Listener::Tcp(listener, Security::Either(tls)),
            unix => unix.with_tls(tls),
        }
    }

    /// Like [`with_optional_tls`](Self::with_optional_tls), for an `http` and an `https` URL with the same address. Changes this listener
    /// in place, and returns another for the second URL. Both share one socket.
    ///
    /// # Errors
    /// `Config` for a Unix socket.
    #[cfg_attr(not(feature = "tls"), allow(unreachable_code, unused_variables, reason = "Acceptor is uninhabited without TLS"))]
    pub fn with_either(&mut self, tls: &Acceptor) -> Result<Self> {
        let Listener::Tcp(listener, security) = self else {
            return Err(Error::Config("a Unix socket cannot be shared by two listeners".into()));
        };
        *security = Security::Either(tls.clone());
        Ok(Listener::Tcp(listener.clone(), security.clone()))
    }

    /// Listens on a Unix socket. Replaces a stale socket left by a stopped server, but not a socket in use or another kind of file.
    ///
    /// # Errors
    /// `Io`, naming the path.
    pub async fn unix(path: &Path) -> Result<Self> {
        use std::os::unix::fs::FileTypeExt;
        let fault = |err| Error::io("listen on", path, err);
        if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
            match UnixStream::connect(path).await {
                Err(err) if err.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path).map_err(fault)?,
                _ => return Err(fault(io::ErrorKind::AddrInUse.into())),
            }
        }
        let listener = UnixListener::bind(path).map_err(fault)?;
        Ok(Listener::Unix(listener, Security::Plain, SocketPath(crate::config::paths::absolute(path))))
    }

    /// The address that the listener is bound to; `None` for a Unix socket.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        match self {
            Listener::Tcp(listener, _) => listener.local_addr().ok(),
            Listener::Unix(..) => None,
        }
    }

    fn security(&self) -> Security {
        let (Listener::Tcp(_, security) | Listener::Unix(_, security, _)) = self;
        security.clone()
    }

    async fn accept(&self) -> io::Result<(SocketStream, ClientAddress)> {
        match self {
            Listener::Tcp(listener, _) => {
                let (stream, address) = listener.accept().await?;
                // Responses are written whole, so Nagle's algorithm would only delay them.
                let _ = stream.set_nodelay(true);
                // Without TCP keepalive, an idle connection to a dead peer would stay open forever.
                let _ = enable_tcp_keepalive(&stream);
                // Like the two options above, this is best effort: the connection works without it.
                let _ = system::limit_unsent_bytes(&stream, UNSENT_BYTES_MAX);
                Ok((SocketStream::Tcp(stream), ClientAddress::Tcp(address)))
            }
            Listener::Unix(listener, ..) => listener.accept().await.map(|(stream, _)| (SocketStream::Unix(stream), ClientAddress::Unix)),
        }
    }
}

fn bind(addr: SocketAddr, shared: bool, is_dual_stack: bool) -> io::Result<Arc<Listening<TcpListener>>> {
    let socket = if addr.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
    if is_dual_stack {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(shared)?;
    socket.bind(addr)?;
    Ok(Arc::new(Listening::new(socket.listen(BACKLOG)?)))
}

fn enable_tcp_keepalive(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, TCP_PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, TCP_PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, TCP_PROBES)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// A running listener, and the connections it has accepted.
pub(crate) struct Serving {
    tasks: TaskTracker,
    /// Cancelling `stop` begins a graceful shutdown. Cancelling `cut` drops all connections at once.
    stop: CancellationToken,
    cut: CancellationToken,
}

impl Serving {
    /// Starts accepting and serving connections on the current runtime.
    pub fn start(listener: Listener, limits: Arc<Limits>, app: App) -> Self {
        Self::start_on(Arc::default(), listener, limits, app)
    }

    /// Like [`start`](Self::start), but also serves on `threads`, which must keep running until [`stop`](Self::stop) has returned.
    pub fn start_on(threads: Arc<ConnectionThreads>, listener: Listener, limits: Arc<Limits>, app: App) -> Self {
        let serving = Serving { tasks: TaskTracker::new(), stop: CancellationToken::new(), cut: CancellationToken::new() };
        let connections = Connections { threads, tasks: serving.tasks.clone(), cut: serving.cut.clone() };
        // Two kinds of background tasks close connections. `enforce_changes` closes those whose certificate is no longer accepted.
        // `end_shortages`, which runs once for each `Limits`, closes those of stalled clients that cause a shortage of memory.
        if let Security::Tls(tls) | Security::Either(tls) = listener.security() {
            serving.tasks.spawn(serving.stop.clone().run_until_cancelled_owned(async move { tls.enforce_changes().await }));
        }
        for limits in [Some(limits.clone()), app.uncertified.clone().map(|(limits, _)| limits)].into_iter().flatten() {
            serving.tasks.spawn(serving.stop.clone().run_until_cancelled_owned(async move { limits.end_shortages().await }));
        }
        serving.tasks.spawn(accept(listener, limits, app, connections, serving.stop.clone()));
        serving
    }

    /// Shuts down gracefully: stops accepting, asks peers to disconnect, waits up to `drain` for requests to finish, then aborts the rest.
    ///
    /// Services must close their own streams; any still open after `drain` are aborted. Returns whether anything was aborted.
    pub async fn stop(&self, drain: Duration) -> bool {
        self.stop.cancel();
        self.tasks.close();
        let is_late = tokio::time::timeout(drain, self.tasks.wait()).await.is_err();
        if is_late {
            self.cut.cancel();
            self.tasks.wait().await;
        }
        is_late
    }

    /// Closes the listener and all connections without notifying the peers, as a crash would.
    #[cfg(feature = "testing")]
    pub async fn abort(&self) {
        self.cut.cancel();
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.stop.cancel();
        self.cut.cancel();
        self.tasks.close();
    }
}

/// The tasks of accepted connections.
struct Connections {
    threads: Arc<ConnectionThreads>,
    tasks: TaskTracker,
    cut: CancellationToken,
}

impl Connections {
    /// Serves a connection on the thread that `threads` picks, until it ends or `closing` is cancelled.
    ///
    /// # Errors
    /// If the socket cannot be moved to the other thread.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        stream: SocketStream,
        closing: CancellationToken,
        serve: impl FnOnce(SocketStream) -> F + Send + 'static,
    ) -> io::Result<()> {
        // `runtime` is `None` if the connection stays on this thread. The connection counts towards its thread's load until `counted` is
        // dropped.
        let (runtime, counted) = self.threads.next();
        // Boxed, or the task would hold the connection's future twice.
        let served = |connection: Pin<Box<F>>| async move {
            tokio::select! {
                biased;
                () = closing.cancelled() => {}
                () = connection => {}
            }
            drop(counted);
        };

        let Some(runtime) = runtime else {
            self.tasks.spawn(served(Box::pin(serve(stream))));
            return Ok(());
        };
        // The socket must be registered with the event loop of the thread that polls it.
        let socket = stream.detach()?;
        let _entered = runtime.enter();
        self.tasks.spawn_on(served(Box::pin(serve(socket.attach()?))), runtime);
        Ok(())
    }
}

async fn accept(listener: Listener, limits: Arc<Limits>, app: App, connections: Connections, stop: CancellationToken) {
    let is_on_loopback = listener.local_addr().is_some_and(|address| address.ip().is_loopback());
    let mut backoff = ACCEPT_BACKOFF;
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            // The peer disconnected before its connection was accepted.
            Err(err) if matches!(err.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted) => continue,
            Err(err) => {
                // The process is out of file descriptors or memory. Every `accept` fails immediately until that changes, so back off.
                limits.closed.record_failed_accept(err);
                stop.run_until_cancelled(tokio::time::sleep(backoff.next_delay())).await;
                continue;
            }
        };
        backoff.reset();

        // A `place` is the connection's slot and memory. If the port is full, a client port that also serves HTTP (not only gRPC) may still
        // admit the connection as a probe.
        let Some(place) = limits.admit().or_else(|| app.current().http.as_ref().and_then(|_| limits.admit_probe())) else {
            limits.closed.record(CloseReason::TooManyConnections, address);
            continue;
        };

        let security = listener.security();
        let closing = connections.cut.child_token();
        let usage = ConnectionUsage::of_client(limits.clone(), place, address, closing.clone());
        usage.is_on_loopback.store(is_on_loopback, Ordering::Relaxed);
        let app = app.clone();
        let stop = stop.child_token();
        // A test server's interceptor wraps the connection, so that a test can cut it.
        let interceptor = app.current().grpc.as_ref().and_then(|router| router.interceptor.clone());
        let closed = limits.closed.clone();
        let serve = move |stream| {
            let served = AssertUnwindSafe(connection(stream, security, usage, app, stop)).catch_unwind();
            served.map(move |served| served.unwrap_or_else(|_| closed.record(CloseReason::Panic, address)))
        };
        let spawned = match interceptor {
            Some(interceptor) => connections.spawn(stream, closing, move |stream| interceptor.track(Box::pin(serve(stream)))),
            None => connections.spawn(stream, closing, serve),
        };
        if let Err(err) = spawned {
            tracing::warn!(error = %err, "failed to move a connection to its thread; closed it");
        }
    }
}

/// Serves one connection, from its first byte.
async fn connection(stream: SocketStream, security: Security, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    if usage.is_health_only() {
        // Boxed, so that the probe's future does not enlarge the future of every connection.
        return Box::pin(probe_connection(stream, security, usage, app, stop)).await;
    }
    admitted_connection(stream, security, usage, app, stop).await;
}

/// Serves a probe connection on a full port. Probe slots are scarce, so the timeouts are short.
async fn probe_connection(stream: SocketStream, security: Security, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    let served = async {
        unless_silent(PROBE_PREFACE_TIMEOUT, stream.readable()).await?;
        unless_silent(PROBE_TIMEOUT, admitted_connection(stream, security, usage.clone(), app, stop)).await
    };
    if served.await.is_none() {
        usage.close(CloseReason::TooManyConnections);
    }
}

/// Performs the TLS handshake, if there is one, detects the HTTP version, and serves the connection.
async fn admitted_connection(
    stream: SocketStream,
    security: Security,
    mut usage: Arc<ConnectionUsage>,
    mut app: App,
    stop: CancellationToken,
) {
    let tls = match stop.run_until_cancelled(security.acceptor(&stream)).await {
        Some(Ok(tls)) => tls,
        Some(Err(err)) if err.kind() == io::ErrorKind::TimedOut => return usage.close(CloseReason::NoRequest),
        _ => return,
    };
    let stream = match tls {
        Some(tls) => {
            let socket = match stream {
                SocketStream::Tcp(tcp) => Either::Left(tcp),
                SocketStream::Unix(unix) => Either::Right(unix),
                // Unreachable: a listener yields only TCP and Unix sockets.
                SocketStream::Tls(_) | SocketStream::Pipe(_) => return,
            };
            // The handshake's timeout is shorter when the port has few `free_places` for further connections. Its future is boxed, so that
            // it does not enlarge the future of connections without TLS.
            let limits = usage.limits.clone();
            let free_places = || limits.free_places();
            let accepted = stop.run_until_cancelled(Box::pin(tls.accept(socket, &limits.closed, &free_places))).await;
            let Some(stream) = accepted.flatten() else { return };
            if let Some(certificate) = Acceptor::client_certificate(&stream) {
                // A caller whose certificate the cluster has not issued gets separate limits, and a router of its own.
                if let Some((limits, router)) = app.uncertified.take()
                    && !certificate.is_certified()
                {
                    let Some(place) = limits.admit() else { return usage.close(CloseReason::TooManyConnections) };
                    usage = ConnectionUsage::of_client(limits, place, usage.address, usage.closing.clone());
                    app.grpc = Some(router);
                }
                usage.set_certificate(certificate);
            }
            SocketStream::Tls(stream)
        }
        None => stream,
    };

    let mut io = ConnectionIo::new(stream, usage.clone());
    // Return if the server stops first. Otherwise `is_http2` is `None` on timeout, and an error if the connection has closed.
    let Some(is_http2) = stop.run_until_cancelled(unless_silent(PREFACE_TIMEOUT, io.is_http2())).await else { return };
    match is_http2 {
        // A probe may use only HTTP/1.
        Some(Ok(true)) if usage.is_health_only() => usage.close(CloseReason::TooManyConnections),
        Some(Ok(true)) if app.gate.as_ref().is_some_and(|member| member.is_starting()) => usage.close(CloseReason::Starting),
        Some(Ok(true)) => http2::serve(io, usage, app, stop).await,
        Some(Ok(false)) => Box::pin(http1::serve(io, usage, app, stop)).await,
        Some(Err(err)) => tracing::debug!(error = %err, "a connection closed before its first request"),
        None => usage.close(CloseReason::NoRequest),
    }
}

/// Returns a server for gRPC over in-process pipes.
pub(crate) fn pipe_server(router: Arc<Router>) -> PipeServer {
    PipeServer(Box::new(move |pipe, usage| {
        let app = App { grpc: Some(router.clone()), ..App::default() };
        let io = ConnectionIo::new(SocketStream::Pipe(pipe), usage.clone());
        // The connection needs no stop signal, because its calls finish with the requests that made them.
        Box::pin(http2::serve(io, usage, app, CancellationToken::new()))
    }))
}
