//! The server side of TLS: handshakes, and the connections that they admit.
//!
//! ```text
//! connection -> handshake -> check the certificate's CA and names -> check the client's address -> ServerStream
//!                 |  `handshakes.rs` limits how many handshakes run, and for how long
//!                 '-> refused at any step: closed, counted, and logged with etcd's message, at most once a second
//! ```

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::admitted::{Admitted, RevokedFlag};
use super::certificate;
use super::files::Watched;
use super::handshakes::{FreePlaces, Handshakes};
use super::peer_address::PeerAddresses;
use super::settings::{ServerSide, Settings};
use super::verify::ClientVerifier;
use super::workers::{Wakeup, Workers};
use super::{ClientCertificate, NodeIdentity, NodeTls, reason};
use crate::error::Result;
use crate::net::dns::Resolver;
use crate::telemetry::expiry::Expiry;
use crate::telemetry::metrics::{CloseReason, ClosedConnections};
use crate::util::log_limiter::LogLimiter;

/// How often the TLS files are checked for a change, after which the certificates of open connections are verified again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The error when a client closes its connection cleanly during the handshake, as port scanners and load balancers do. Logged only at debug
/// level.
const CLIENT_CLOSED: &str = "EOF";

/// Performs the TLS handshakes for the listeners of one *plane*: the client ports, or the peer ports. Clones share all state.
#[derive(Clone)]
pub(crate) struct Acceptor(Arc<AcceptorState>);

struct AcceptorState {
    /// "client" or "peer".
    plane: &'static str,
    config: Arc<Watched<ServerSide>>,
    workers: Workers,
    /// The open connections whose certificates were verified against a CA file. They are verified again when the files change.
    admitted: Arc<Admitted<VerifiedChain>>,
    handshakes: Handshakes,
    /// Set if a client's certificate has to be issued for the address that it connects from.
    addresses: Option<PeerAddresses>,
    /// Set if the cluster has its own CA.
    node: Option<NodeTls>,
    /// Limits how often a refused connection is logged.
    refused: LogLimiter,
}

/// The certificates that a client has presented, and the verifier that checked them last. A change of the files creates a new verifier.
struct VerifiedChain {
    certificates: Vec<CertificateDer<'static>>,
    presented_at: UnixTime,
    verifier: Arc<ClientVerifier>,
}

impl VerifiedChain {
    /// Verifies the chain again if `verifier` is new, and remembers that verifier. The chain is accepted if it was valid at the handshake,
    /// because a connection outlives the expiry of its certificate, as in etcd. It is also accepted if it is valid now, because a renewed
    /// CA may not have been valid yet at the handshake.
    fn is_accepted_by(&mut self, verifier: &Arc<ClientVerifier>) -> bool {
        let is_unchanged = Arc::ptr_eq(&std::mem::replace(&mut self.verifier, verifier.clone()), verifier);
        let Some((leaf, intermediates)) = self.certificates.split_first() else { return false };
        is_unchanged || [self.presented_at, UnixTime::now()].iter().any(|at| verifier.verify_client_cert(leaf, intermediates, *at).is_ok())
    }
}

/// The failure of a handshake.
struct Failure {
    /// The reason under which the failure is counted. `None` if the client has disconnected, which is not counted.
    reason: Option<CloseReason>,
    error: String,
}

impl From<String> for Failure {
    fn from(error: String) -> Failure {
        Failure { reason: Some(CloseReason::HandshakeFailed), error }
    }
}

impl From<CloseReason> for Failure {
    fn from(reason: CloseReason) -> Failure {
        Failure { reason: Some(reason), error: reason.text().to_owned() }
    }
}

impl From<io::Error> for Failure {
    fn from(err: io::Error) -> Failure {
        match (err.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()), err.kind()) {
            (Some(cause), _) => reason::of_client(cause).unwrap_or_else(|| err.to_string()).into(),
            (None, io::ErrorKind::UnexpectedEof) => Failure { reason: None, error: CLIENT_CLOSED.into() },
            (None, io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe) => Failure { reason: None, error: err.to_string() },
            (None, _) => err.to_string().into(),
        }
    }
}

impl Acceptor {
    pub(super) fn open(plane: &'static str, settings: Settings, check_address: bool) -> Result<Acceptor> {
        let config = Watched::open(settings.server_files(), move || settings.server())?;
        Ok(Acceptor::new(plane, config, check_address, None))
    }

    pub(super) fn of_node(plane: &'static str, config: ServerConfig, node: NodeTls) -> Acceptor {
        Acceptor::new(
            plane,
            Watched::fixed(ServerSide { config: Arc::new(config), verifier: None, expiries: Vec::new() }),
            false,
            Some(node),
        )
    }

    fn new(plane: &'static str, config: Arc<Watched<ServerSide>>, check_address: bool, node: Option<NodeTls>) -> Acceptor {
        Acceptor(Arc::new(AcceptorState {
            plane,
            config,
            workers: Workers::default(),
            admitted: Arc::default(),
            handshakes: Handshakes::default(),
            addresses: check_address.then(PeerAddresses::default),
            node,
            refused: LogLimiter::default(),
        }))
    }

    pub(super) async fn expiries(&self) -> Vec<Expiry> {
        self.0.config.current().await.expiries.clone()
    }

    /// Ends the connections whose certificates are refused after a change of the files. Runs until the future is dropped.
    pub async fn enforce_changes(&self) -> Infallible {
        // Without a verifier, no client certificate depends on the files, so there is nothing to enforce.
        while self.0.config.last().verifier.is_some() {
            tokio::time::sleep(RECHECK_INTERVAL).await;
            let Some(verifier) = self.0.config.current().await.verifier.clone() else { continue };
            if self.0.admitted.any(|chain| !Arc::ptr_eq(&chain.verifier, &verifier)) {
                let admitted = self.0.admitted.clone();
                let revoked = self.0.workers.run(move || admitted.revoke_unless(|chain| chain.is_accepted_by(&verifier))).await;
                if let Ok(connections @ 1..) = revoked {
                    tracing::warn!(
                        connections,
                        "closed connections on {} endpoint, whose certificates are no longer accepted",
                        self.0.plane
                    );
                }
            }
        }
        std::future::pending().await
    }

    /// The certificate that the client has presented, if any.
    pub fn client_certificate(stream: &ServerStream) -> Option<Arc<ClientCertificate>> {
        stream.get_ref().0.certificate.clone()
    }

    #[cfg(test)]
    pub(super) fn workers(&self) -> &Workers {
        &self.0.workers
    }

    /// Performs the handshake. On failure, logs the error, counts it in `closed` unless the client has disconnected, and returns `None`.
    /// `free` returns how many more connections the port would admit; the timeout is shorter when the port is nearly full.
    pub async fn accept(
        &self,
        stream: Either<TcpStream, UnixStream>,
        closed: &ClosedConnections,
        free: FreePlaces<'_>,
    ) -> Option<ServerStream> {
        let remote = if let Either::Left(tcp) = &stream {
            tcp.peer_addr().ok().map(|at| SocketAddr::new(at.ip().to_canonical(), at.port()))
        } else {
            None
        };
        let Failure { reason, error } = match self.handshake(stream, remote, free).await {
            Ok(stream) => return Some(stream),
            Err(failure) => failure,
        };

        if let Some(reason) = reason {
            closed.count(reason);
        }
        let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
        if error == CLIENT_CLOSED {
            tracing::debug!("remote-addr" = remote, error, "rejected connection on {} endpoint", self.0.plane);
        } else if let Some(unreported) = self.0.refused.admit() {
            tracing::warn!("remote-addr" = remote, error, unreported, "rejected connection on {} endpoint", self.0.plane);
        }
        None
    }

    /// Exchanges the messages of the handshake. Returns the stream, and the settings that have verified it.
    async fn negotiate(
        &self,
        stream: Either<TcpStream, UnixStream>,
        free: FreePlaces<'_>,
    ) -> Result<(TlsStream<CountingSocket>, Arc<ServerSide>), Failure> {
        let handshakes = &self.0.handshakes;
        // `waited` sums the time spent waiting for the client, and only that time counts towards the handshake's timeout.
        let mut waited = Duration::ZERO;
        handshakes.wait_for_client(&mut waited, free, readable(&stream)).await??;

        // The server's first answer needs a signature, which is costly, so handshakes wait in line for a *turn* to compute it. Skip a
        // client that has given up meanwhile, or a long queue would never get shorter.
        let mut turn = handshakes.turn().await;
        if readable(&stream).await?.is_read_closed() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }

        let side = self.0.config.current().await;
        let socket = CountingSocket { stream, written: 0, certificate: None, is_revoked: None };
        let mut accepting = Box::pin(TlsAcceptor::from(side.config.clone()).accept(socket));

        // Poll the handshake on the worker threads, and wait here for the client in between. The turn covers only the first poll, which
        // computes the signature; `turn.take()` then releases it.
        let wakeup = Arc::new(Wakeup::default());
        loop {
            match self.0.workers.poll(accepting, &wakeup).await? {
                ControlFlow::Break(accepted) => return Ok((accepted?, side)),
                ControlFlow::Continue(unfinished) => accepting = unfinished,
            }
            drop(turn.take());
            handshakes.wait_for_client(&mut waited, free, wakeup.0.notified()).await?;
        }
    }

    /// Negotiates TLS. If the client has presented a certificate, this also checks the client's address (if required), registers the
    /// connection, and attaches the certificate to the socket.
    async fn handshake(
        &self,
        stream: Either<TcpStream, UnixStream>,
        remote: Option<SocketAddr>,
        free: FreePlaces<'_>,
    ) -> Result<ServerStream, Failure> {
        let (mut stream, side) = self.negotiate(stream, free).await?;

        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let presented = certificates.first();
        if let (Some(addresses), Some(presented), Some(remote)) = (&self.0.addresses, presented, remote) {
            let hosts = certificate::hosts(presented).ok_or_else(|| "failed to parse the client's certificate".to_owned())?;
            addresses.check(hosts, remote.ip(), Resolver::system).await?;
        }

        if let Some(presented) = presented {
            let name = certificate::common_name(presented).unwrap_or_default();
            let (node, is_revoked) = self.admit(certificates, &side).await?;
            let socket = stream.get_mut().0;
            socket.certificate = Some(Arc::new(ClientCertificate { name, node }));
            socket.is_revoked = is_revoked;
        }
        Ok(Box::new(stream))
    }

    /// Registers a client whose handshake has succeeded. Returns two things: the client's identity, if the cluster has its own CA; and the
    /// flag that ends the connection once its certificate is no longer accepted.
    async fn admit(
        &self,
        mut certificates: Vec<CertificateDer<'static>>,
        side: &ServerSide,
    ) -> std::result::Result<(Option<NodeIdentity>, Option<RevokedFlag>), String> {
        let Some(node) = self.0.node.clone() else {
            // The certificates come from files. With a CA file, keep the chain, so that `enforce_changes` can verify it again.
            let chain = side.verifier.clone().map(|verifier| VerifiedChain { certificates, presented_at: UnixTime::now(), verifier });
            return Ok((None, chain.map(|chain| self.0.admitted.add(chain))));
        };
        let leaf = certificates.swap_remove(0);
        let admitted = self.0.workers.run(move || node.admit(&leaf)).await.map_err(|err| err.to_string())?;
        let (identity, is_revoked) = admitted.map_err(|err| err.to_string())?;
        if identity.is_read_only && self.0.plane == "peer" {
            return Err("read-only credentials do not open the peer port".into());
        }
        Ok((Some(identity), is_revoked))
    }
}

async fn readable(stream: &Either<TcpStream, UnixStream>) -> io::Result<Ready> {
    match stream {
        Either::Left(tcp) => tcp.ready(Interest::READABLE).await,
        Either::Right(unix) => unix.ready(Interest::READABLE).await,
    }
}

/// A socket that counts the bytes written to it, to detect a peer that does not read. It also carries the client's certificate, and fails
/// all I/O once that is no longer accepted.
pub(crate) struct CountingSocket {
    stream: Either<TcpStream, UnixStream>,
    written: u64,
    certificate: Option<Arc<ClientCertificate>>,
    is_revoked: Option<RevokedFlag>,
}

impl CountingSocket {
    fn check_not_revoked(&self) -> io::Result<()> {
        if self.is_revoked.as_ref().is_some_and(|is_revoked| is_revoked.is_set()) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the client's certificate is no longer accepted"));
        }
        Ok(())
    }
}

impl AsyncRead for CountingSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // Have a revocation wake this task, so that an idle connection ends too.
        self.is_revoked.iter().for_each(|flag| flag.reader.register(cx.waker()));
        self.check_not_revoked()?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for CountingSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.check_not_revoked()?;
        // Call `try_write` first, so that this returns `Pending` only if the socket is full. `poll_write` alone is also pending when the
        // task has used up tokio's cooperative budget.
        let tried = match &self.stream {
            Either::Left(tcp) => tcp.try_write_vectored(bufs),
            Either::Right(unix) => unix.try_write_vectored(bufs),
        };
        let written = match tried {
            Err(err) if err.kind() == io::ErrorKind::WouldBlock => Pin::new(&mut self.stream).poll_write_vectored(cx, bufs),
            written => Poll::Ready(written),
        };
        if let Poll::Ready(Ok(len)) = written {
            self.written += len as u64;
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// A connection after its handshake.
pub(crate) type ServerStream = Box<TlsStream<CountingSocket>>;

/// Bytes written to the connection's socket so far.
pub(crate) fn written(stream: &ServerStream) -> u64 {
    stream.get_ref().0.written
}
