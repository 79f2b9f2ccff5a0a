//! Listeners and connections: who may connect, how much of the server they may take, and when they are cut off.
//!
//! One port speaks HTTP/2 (gRPC, by prior knowledge) and HTTP/1.1; health, metrics and the JSON gateway are there in both. The first bytes
//! of a connection tell which. [`http2`] drives HTTP/2 on the `h2` crate itself: one task owns a connection and everything that goes on in
//! it. Tasks may be spread over several [threads](threads).
//!
//! ```text
//!             accept           sniff         HTTP/2: accept streams -> calls -> flush    (one task)
//! listener  --------->  task  ------->  {
//!             limit            deadline      HTTP/1: hyper -> http.rs                    (one task)
//! ```
//!
//! At an `https` URL a connection begins with a handshake, and what is sniffed and spoken comes out of TLS; see [`tls`](crate::tls). Where an
//! `http` URL has the same address, its first byte tells. The gateway calls this server over connections in memory ([`serve_pipe`]), which
//! count as any other.
//!
//! # Invariants
//! - *Owned*: every task belongs to a [`Serving`]. [`Serving::stop`] returns when all have ended; dropping it ends them.
//! - *Bounded*: connections, streams, bytes of incomplete requests and bytes of unread responses have a named limit each. A peer that
//!   reaches one has to wait or is refused, or its connection is cut; others do not notice.
//! - *Live*: a peer that reads nothing is cut off after [`WRITE_STALL`] (the whole connection) or
//!   [`STREAM_STALL`](super::grpc::STREAM_STALL) (a response that it opens no window for); one that says nothing at first, after
//!   [`PREFACE_TIMEOUT`]; one that does not answer a ping, after the ping's timeout.
//!
//! # What a peer can make the server hold
//! For each connection: [`CONNECTION_WINDOW`](http2) of data that is not read yet, [`PARTIAL_BYTES_MAX`](super::limits) of incomplete
//! requests, [`HELD_BYTES_MAX`](super::limits) of responses (and the one that went beyond), 64 KiB that are about to be sent, one frame,
//! [`HEADER_BYTES_MAX`](super::limits) of large headers, and h2's record of each open stream with its small ones
//! ([`STREAMS_MAX`](http2) of them). A WebSocket of the [gateway](super::gateway) adds
//! one message and the buffer it is read into.
//!
//! All connections that share one [`Limits`] together: [`SERVER_PARTIAL_BYTES_MAX`](super::limits) of incomplete requests,
//! [`SERVER_HELD_BYTES_MAX`](super::limits) of responses (and one for each connection that has no other),
//! [`SERVER_HEADER_BYTES_MAX`](super::limits) of large headers (and [`HEADER_BYTES_FREE`](super::limits) for each connection),
//! [`SERVER_STREAMS_MAX`](super::limits) streams. A server has two: one for clients, one for peers and `listen-metrics-urls`.
//!
//! A response counts from when it is encoded until the peer has opened its window for all of it. Whether there is room is checked twice:
//! before a request is handled, and, if its result took time, before a large response is encoded. A connection that has to wait has a
//! response under way itself; when that is sent, or given up, the connection proceeds. No connection waits for another one's peer.
//!
//! # Caveats
//! - What a handler has found and not encoded yet is not counted: a request that waits for the log or for a thread brings its pairs
//!   along when it is done, as slices of what the store holds or has read. The node bounds those of long reads.
//! - Responses of up to 64 KiB for which the window is open are h2's at once and not counted; [`WRITE_STALL`] ends peers that do not read
//!   them.
//! - A stream that a client opens and then leaves idle stays: an idle Watch is nothing unusual. Dead peers are found by pings, and where
//!   HTTP/1 has none, by those of TCP.
//! - A handler's panic ends the connection it came over, and nothing else.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::Request;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustix::net::sockopt;
use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::grpc::Router;
use super::http::Http;
use super::http::upgrade::Session;
use super::limits::{ConnectionUsage, Limits, WRITE_STALL};
use crate::error::{Error, Result};
use crate::tls::Acceptor;

#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod headers;
mod http2;
mod socket;
#[cfg(test)]
mod tests;
mod threads;

use socket::{ConnectionIo, SocketStream};
pub(crate) use threads::ConnectionThreads;

/// How long a new connection may take to say which protocol it speaks.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of a connection that begins with a TLS handshake, which is that of no request.
const TLS_HANDSHAKE: u8 = 22;

/// How long an HTTP/1 request's head may take, and how long such a connection may idle: as in etcd.
const HTTP1_HEAD_TIMEOUT: Duration = Duration::from_secs(300);

/// Headers of an HTTP/1 request, and the bytes of its head: room for a long token. Beyond: 431, and the connection is closed.
const HTTP1_HEADERS_MAX: usize = 64;
const HTTP1_HEAD_MAX: usize = 64 << 10;

/// How long a connection may idle before the system asks whether its peer is still there, how often it asks, and how many questions may
/// remain without an answer.
const TCP_PROBE_AFTER: Duration = Duration::from_secs(60);
const TCP_PROBE_INTERVAL: Duration = Duration::from_secs(20);
const TCP_PROBES: u32 = 3;

/// Connections that the system accepts before the server does. Beyond it their clients try again.
const BACKLOG: u32 = 1024;

/// How long to wait after `accept` has failed, at first and at most; it doubles from one failure to the next.
const ACCEPT_PAUSE: Duration = Duration::from_millis(5);
const ACCEPT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// What a listener serves. Both: the client port. HTTP alone: a metrics port.
#[derive(Clone, Default)]
pub(crate) struct App {
    pub grpc: Option<Arc<Router>>,
    pub http: Option<Arc<Http>>,
}

/// A listening socket.
pub(crate) enum Listener {
    Tcp(TcpListener, Security),
    /// The path is removed when the listener is dropped.
    Unix(UnixListener, Security, SocketPath),
}

/// Whether a listener's connections begin with a handshake.
#[derive(Clone)]
pub(crate) enum Security {
    Plain,
    Tls(Acceptor),
    /// The client chooses: an `http` and an `https` URL have the same address.
    Either(Acceptor),
}

impl Security {
    /// Who does the handshake, if there is one.
    #[cfg_attr(not(feature = "tls"), allow(unreachable_code, unused_variables, reason = "there is no acceptor then"))]
    async fn acceptor(self, stream: &SocketStream) -> io::Result<Option<Acceptor>> {
        match (self, stream) {
            (Security::Tls(tls), _) => Ok(Some(tls)),
            (Security::Either(tls), SocketStream::Tcp(stream)) => {
                let mut first = [0];
                tokio::time::timeout(PREFACE_TIMEOUT, stream.peek(&mut first)).await??;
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
        // It may have been removed already.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Listener {
    /// Listens on an address; port 0 lets the system choose one. If `shared`, other processes may listen there, too. Call it on the runtime that
    /// will serve.
    ///
    /// # Errors
    /// `Io`, naming the address.
    pub async fn tcp(addr: SocketAddr, shared: bool) -> Result<Self> {
        let bind = || {
            let socket = if addr.is_ipv6() { TcpSocket::new_v6() } else { TcpSocket::new_v4() }?;
            socket.set_reuseaddr(true)?;
            socket.set_reuseport(shared)?;
            socket.bind(addr)?;
            socket.listen(BACKLOG)
        };
        let listener = bind().map_err(|err: io::Error| Error::io("listening on", addr.to_string(), err))?;
        Ok(Listener::Tcp(listener, Security::Plain))
    }

    /// The same, with TLS.
    pub fn with_tls(self, tls: Acceptor) -> Self {
        match self {
            Listener::Tcp(listener, _) => Listener::Tcp(listener, Security::Tls(tls)),
            Listener::Unix(listener, _, path) => Listener::Unix(listener, Security::Tls(tls), path),
        }
    }

    /// Serves connections with TLS and without from now on. Returns a second listener that does the same at the same address.
    ///
    /// # Errors
    /// `Io`, naming the address.
    #[cfg_attr(not(feature = "tls"), allow(unreachable_code, unused_variables, reason = "there is no acceptor then"))]
    pub fn with_either(&mut self, tls: &Acceptor) -> Result<Self> {
        let Listener::Tcp(listener, security) = self else {
            return Err(Error::Config("a Unix socket can be listened on once".into()));
        };
        let copy = || TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into());
        let name = || listener.local_addr().map_or_else(|_| "a socket".into(), |addr| addr.to_string());
        let second = copy().map_err(|err| Error::io("listening again on", name(), err))?;
        *security = Security::Either(tls.clone());
        Ok(Listener::Tcp(second, security.clone()))
    }

    /// Listens on a Unix socket. Replaces a socket that a stopped server has left behind, but not one that is in use, nor another kind of
    /// file.
    ///
    /// # Errors
    /// `Io`, naming the path.
    pub async fn unix(path: &Path) -> Result<Self> {
        use std::os::unix::fs::FileTypeExt;
        let fault = |err| Error::io("listening on", path, err);
        if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
            match UnixStream::connect(path).await {
                Err(err) if err.kind() == io::ErrorKind::ConnectionRefused => std::fs::remove_file(path).map_err(fault)?,
                _ => return Err(fault(io::ErrorKind::AddrInUse.into())),
            }
        }
        let listener = UnixListener::bind(path).map_err(fault)?;
        Ok(Listener::Unix(listener, Security::Plain, SocketPath(path.to_owned())))
    }

    /// The address it listens on, unless it is a Unix socket.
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

    async fn accept(&self) -> io::Result<SocketStream> {
        match self {
            Listener::Tcp(listener, _) => {
                let (stream, _) = listener.accept().await?;
                // Responses are written whole; to wait for more to send would only delay them.
                let _ = stream.set_nodelay(true);
                // Without it, an idle connection whose peer is gone would remain for ever.
                let _ = probe(&stream);
                Ok(SocketStream::Tcp(stream))
            }
            Listener::Unix(listener, ..) => listener.accept().await.map(|(stream, _)| SocketStream::Unix(stream)),
        }
    }
}

fn probe(stream: &TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, TCP_PROBE_AFTER)?;
    sockopt::set_tcp_keepintvl(stream, TCP_PROBE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, TCP_PROBES)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// A listener at work, and the connections it has accepted.
pub(crate) struct Serving {
    tasks: TaskTracker,
    stop: CancellationToken,
    cut: CancellationToken,
}

impl Serving {
    /// Starts to accept, on the runtime it is called on, and serves there.
    pub fn start(listener: Listener, limits: Arc<Limits>, app: App) -> Self {
        Self::start_on(Arc::default(), listener, limits, app)
    }

    /// As [`start`](Self::start), and serves on these threads, too. They have to last until it has [stopped](Self::stop).
    pub fn start_on(threads: Arc<ConnectionThreads>, listener: Listener, limits: Arc<Limits>, app: App) -> Self {
        let serving = Serving { tasks: TaskTracker::new(), stop: CancellationToken::new(), cut: CancellationToken::new() };
        let connections = Connections { threads, tasks: serving.tasks.clone(), cut: serving.cut.clone() };
        serving.tasks.spawn(accept(listener, limits, app, connections, serving.stop.clone()));
        serving
    }

    /// Stops: accepts no more, tells peers to go away, lets requests end for as long as `drain`, then cuts off what is left.
    ///
    /// A service has to end its streams itself; those that go on are cut off in the end. Returns whether any was.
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
    /// Serves a connection on the next thread, until it ends or is cut off.
    ///
    /// # Errors
    /// The socket could not be moved to the other thread.
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        stream: SocketStream,
        serve: impl FnOnce(SocketStream) -> F + Send + 'static,
    ) -> io::Result<()> {
        let (runtime, counted) = self.threads.next();
        // Of its own, whose lock no other thread takes with each poll.
        let cut = self.cut.child_token();
        let served = |connection: F| async move {
            tokio::select! {
                biased;
                () = cut.cancelled() => {}
                () = connection => {}
            }
            drop(counted);
        };
        let Some(runtime) = runtime else {
            self.tasks.spawn(served(serve(stream)));
            return Ok(());
        };
        // It is registered with the event loop of the thread that polls it.
        let socket = stream.detach()?;
        let _entered = runtime.enter();
        self.tasks.spawn_on(served(serve(socket.attach()?)), runtime);
        Ok(())
    }
}

async fn accept(listener: Listener, limits: Arc<Limits>, app: App, connections: Connections, stop: CancellationToken) {
    let mut pause = ACCEPT_PAUSE;
    let mut refused = 0u64;
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let stream = match accepted {
            Ok(stream) => stream,
            // The peer was gone before its connection was accepted.
            Err(err) if matches!(err.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted) => continue,
            Err(err) => {
                // No files or no memory: both may be there again in a while, and until then the call fails at once each time.
                tracing::warn!(error = %err, "accepting a connection failed");
                stop.run_until_cancelled(tokio::time::sleep(pause)).await;
                pause = (pause * 2).min(ACCEPT_PAUSE_MAX);
                continue;
            }
        };
        pause = ACCEPT_PAUSE;
        if limits.connections() >= limits.connections_max {
            refused += 1;
            if refused.is_power_of_two() {
                tracing::warn!(limit = limits.connections_max, refused, "too many connections");
            }
            continue;
        }
        let (security, usage, app, stop) = (listener.security(), ConnectionUsage::new(limits.clone()), app.clone(), stop.child_token());
        if let Err(err) = connections.spawn(stream, |stream| connection(stream, security, usage, app, stop)) {
            tracing::warn!(error = %err, "a connection was closed: it cannot be served");
        }
    }
}

/// Serves one connection, from its first byte.
async fn connection(stream: SocketStream, security: Security, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    let Some(Ok(tls)) = stop.run_until_cancelled(security.acceptor(&stream)).await else { return };
    let stream = match tls {
        Some(tls) => {
            let socket = match stream {
                SocketStream::Tcp(tcp) => Either::Left(tcp),
                SocketStream::Unix(unix) => Either::Right(unix),
                SocketStream::Tls(_) | SocketStream::Pipe(_) => return,
            };
            // The handshake's future is boxed, so that connections without TLS need no room for it.
            let Some(stream) = stop.run_until_cancelled(Box::pin(tls.accept(socket))).await.flatten() else { return };
            if let Some(name) = Acceptor::common_name(&stream) {
                usage.set_certificate(name);
            }
            SocketStream::Tls(stream)
        }
        None => stream,
    };
    let mut io = ConnectionIo::new(stream, usage.clone());
    match stop.run_until_cancelled(tokio::time::timeout(PREFACE_TIMEOUT, io.is_http2())).await {
        None => {}
        Some(Ok(Ok(true))) => http2::serve(io, usage, app, stop).await,
        Some(Ok(Ok(false))) => http1(io, usage, app, stop).await,
        Some(Ok(Err(err))) => tracing::debug!(error = %err, "a connection ended before its first request"),
        Some(Err(_)) => tracing::debug!("a connection was idle from the start"),
    }
}

/// Serves gRPC over a pipe within the process, until the other end is dropped. To drop the future is to end the connection.
#[cfg_attr(not(feature = "gateway"), expect(dead_code, reason = "for the gateway"))]
pub(super) async fn serve_pipe(pipe: DuplexStream, limits: Arc<Limits>, router: Arc<Router>) {
    let usage = ConnectionUsage::new(limits);
    let io = ConnectionIo::new(SocketStream::Pipe(pipe), usage.clone());
    // Its calls end with those that they are made for, so it needs no signal of its own to stop.
    http2::serve(io, usage, App { grpc: Some(router), http: None }, CancellationToken::new()).await;
}

async fn http1(io: ConnectionIo, usage: Arc<ConnectionUsage>, app: App, stop: CancellationToken) {
    let Some(http) = app.http else { return };
    let (is_tls, used) = (io.is_tls(), usage.clone());
    // What goes on over the connection after its last response.
    let upgraded: Arc<OnceLock<Session>> = Arc::default();
    let session = upgraded.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let (http, used, session) = (http.clone(), used.clone(), session.clone());
        // Where a path takes no body, hyper skips it, or closes the connection.
        let request = request.map(|body| body.map_err(Into::into).boxed_unsync());
        async move {
            let mut response = http.serve(request, is_tls, &used).await;
            if let Some(upgraded) = response.extensions_mut().remove::<Session>() {
                let _ = session.set(upgraded);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let mut connection = pin!(
        hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HTTP1_HEAD_TIMEOUT)
            .max_headers(HTTP1_HEADERS_MAX)
            .max_buf_size(HTTP1_HEAD_MAX)
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades()
    );
    let mut stopping = false;
    loop {
        tokio::select! {
            ended = connection.as_mut() => {
                if let Err(err) = ended {
                    tracing::debug!(error = %err, "an HTTP/1 connection failed");
                    return;
                }
                break;
            }
            () = stop.cancelled(), if !stopping => {
                stopping = true;
                connection.as_mut().graceful_shutdown();
            }
            () = tokio::time::sleep(WRITE_STALL / 4) => {
                if usage.is_stalled() {
                    return;
                }
            }
        }
    }
    let Some(session) = upgraded.get().and_then(Session::take) else { return };
    let stalled = async {
        while !usage.is_stalled() {
            tokio::time::sleep(WRITE_STALL / 4).await;
        }
    };
    tokio::select! {
        () = session => {}
        () = stalled => {}
    }
}
