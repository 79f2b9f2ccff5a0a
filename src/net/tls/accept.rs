//! The server side of TLS: handshakes with a timeout and a concurrency limit.
//!
//! ```text
//! connection -> handshake begins -> the CA and the names of its certificate -> its address -> ServerStream
//!                 |  HANDSHAKE_TIMEOUT, HANDSHAKES_MAX
//!                 '-> refused: closed, and logged with etcd's message, at most once a second
//! ```

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;

use super::admitted::{Admitted, RevokedFlag};
use super::certificate;
use super::files::Watched;
use super::peer_address::PeerAddresses;
use super::settings::{ServerSide, Settings};
use super::verify::ClientVerifier;
use super::workers::Workers;
use super::{ClientCertificate, NodeIdentity, NodeTls, reason};
use crate::error::Result;
use crate::net::dns::Resolver;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// How long a handshake may take, checks included. Beyond it the connection is closed.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum concurrent handshakes per plane. Beyond it, the oldest handshake is aborted. A handshake normally takes milliseconds, so old
/// handshakes belong to peers that do not intend to finish. A peer that starts many handshakes without finishing them therefore cannot lock
/// other peers out.
const HANDSHAKES_MAX: usize = 512;

/// How often the files are checked for changes that end open connections.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The error when a client disconnects during the handshake, as port scanners and load balancers do. Logged only at debug level.
const CLIENT_CLOSED: &str = "EOF";

/// Performs the TLS handshakes for one plane's listeners. Clones share all state.
#[derive(Clone)]
pub(crate) struct Acceptor(Arc<AcceptorState>);

struct AcceptorState {
    plane: &'static str,
    config: Arc<Watched<ServerSide>>,
    workers: Workers,
    admitted: Arc<Admitted<VerifiedChain>>,
    handshakes: Mutex<Handshakes>,
    /// Set if a client's certificate has to be issued for the address that it connects from.
    addresses: Option<PeerAddresses>,
    /// Set if the cluster has its own CA.
    node: Option<NodeTls>,
    refused: LogLimiter,
}

/// The certificates that a client has presented, and their last verification.
struct VerifiedChain {
    certificates: Vec<CertificateDer<'static>>,
    presented_at: UnixTime,
    verifier: Arc<ClientVerifier>,
}

impl VerifiedChain {
    /// As in etcd, a connection outlives the expiry of its certificate. A renewed CA, however, may not have been valid at the handshake.
    fn is_accepted_by(&mut self, verifier: &Arc<ClientVerifier>) -> bool {
        let is_unchanged = Arc::ptr_eq(&std::mem::replace(&mut self.verifier, verifier.clone()), verifier);
        let Some((leaf, intermediates)) = self.certificates.split_first() else { return false };
        is_unchanged || [self.presented_at, UnixTime::now()].iter().any(|at| verifier.verify_client_cert(leaf, intermediates, *at).is_ok())
    }
}

/// The handshakes in progress, oldest first.
#[derive(Default)]
struct Handshakes {
    next: u64,
    in_progress: BTreeMap<u64, oneshot::Sender<()>>,
}

/// A guard that keeps a handshake registered until the guard is dropped.
struct Handshake<'a> {
    all: &'a Mutex<Handshakes>,
    id: u64,
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        lock(self.all).in_progress.remove(&self.id);
    }
}

/// Registers a new handshake. The receiver resolves if the handshake is aborted to make room for a newer handshake.
fn begin(all: &Mutex<Handshakes>) -> (Handshake<'_>, oneshot::Receiver<()>) {
    let (keep, aborted) = oneshot::channel();
    let mut now = lock(all);
    let id = now.next;
    now.next += 1;
    now.in_progress.insert(id, keep);
    if now.in_progress.len() > HANDSHAKES_MAX {
        now.in_progress.pop_first();
    }
    (Handshake { all, id }, aborted)
}

impl Acceptor {
    pub(super) fn open(plane: &'static str, settings: Settings, check_address: bool) -> Result<Acceptor> {
        let config = Watched::open(settings.server_files(), move || settings.server())?;
        Ok(Acceptor::new(plane, config, check_address, None))
    }

    pub(super) fn of_node(plane: &'static str, config: ServerConfig, node: NodeTls) -> Acceptor {
        Acceptor::new(plane, Watched::fixed(ServerSide { config: Arc::new(config), verifier: None }), false, Some(node))
    }

    fn new(plane: &'static str, config: Arc<Watched<ServerSide>>, check_address: bool, node: Option<NodeTls>) -> Acceptor {
        Acceptor(Arc::new(AcceptorState {
            plane,
            config,
            workers: Workers::default(),
            admitted: Arc::default(),
            handshakes: Mutex::default(),
            addresses: check_address.then(PeerAddresses::default),
            node,
            refused: LogLimiter::default(),
        }))
    }

    /// Ends the connections whose certificates are refused after a change of the files. Runs until the future is dropped.
    pub async fn enforce_changes(&self) -> Infallible {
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

    /// Performs the handshake. On failure, logs the error and returns `None`.
    pub async fn accept(&self, stream: Either<TcpStream, UnixStream>) -> Option<ServerStream> {
        let remote = if let Either::Left(tcp) = &stream {
            tcp.peer_addr().ok().map(|at| SocketAddr::new(at.ip().to_canonical(), at.port()))
        } else {
            None
        };
        let (_handshake, aborted) = begin(&self.0.handshakes);
        let done = tokio::select! {
            biased;
            done = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, remote)) => done,
            _ = aborted => Ok(Err("too many concurrent handshakes; aborted the oldest".into())),
        };
        match done {
            Ok(Ok(stream)) => Some(stream),
            Ok(Err(why)) => self.refuse(remote, &why),
            Err(_) => self.refuse(remote, "the handshake timed out"),
        }
    }

    fn refuse(&self, remote: Option<SocketAddr>, error: &str) -> Option<ServerStream> {
        let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
        if error == CLIENT_CLOSED {
            tracing::debug!("remote-addr" = remote, error, "rejected connection on {} endpoint", self.0.plane);
        } else if let Some(unreported) = self.0.refused.admit() {
            tracing::warn!("remote-addr" = remote, error, unreported, "rejected connection on {} endpoint", self.0.plane);
        }
        None
    }

    async fn handshake(
        &self,
        stream: Either<TcpStream, UnixStream>,
        remote: Option<SocketAddr>,
    ) -> std::result::Result<ServerStream, String> {
        let side = self.0.config.current().await;
        let socket = CountingSocket { stream, written: 0, certificate: None, is_revoked: None };
        let accepted = self.0.workers.drive(Box::pin(TlsAcceptor::from(side.config.clone()).accept(socket))).await;
        let mut stream = accepted.and_then(|accepted| accepted).map_err(|err| describe(&err))?;

        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let presented = certificates.first();
        if let (Some(addresses), Some(presented), Some(remote)) = (&self.0.addresses, presented, remote) {
            let hosts = certificate::hosts(presented).ok_or("failed to parse the client's certificate")?;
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

    /// Registers a client whose handshake has succeeded.
    async fn admit(
        &self,
        mut certificates: Vec<CertificateDer<'static>>,
        side: &ServerSide,
    ) -> std::result::Result<(Option<NodeIdentity>, Option<RevokedFlag>), String> {
        let Some(node) = self.0.node.clone() else {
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

/// Why a handshake failed.
fn describe(err: &io::Error) -> String {
    let cause = err.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match cause {
        None if err.kind() == io::ErrorKind::UnexpectedEof => CLIENT_CLOSED.into(),
        Some(cause) => reason::of_client(cause).unwrap_or_else(|| err.to_string()),
        None => err.to_string(),
    }
}

/// A socket that counts the bytes written to it, to detect a peer that does not read.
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
        // Call `try_write` first, because `poll_write` may also be pending when the task has used up its budget, which does not mean that
        // the socket is full.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oldest_handshake_is_aborted() {
        let all = Mutex::default();
        let mut begun: Vec<_> = (0..HANDSHAKES_MAX).map(|_| begin(&all)).collect();
        assert!(begun.iter_mut().all(|(_, aborted)| aborted.try_recv() == Err(oneshot::error::TryRecvError::Empty)));
        let _one_more = begin(&all);
        assert_eq!(begun[0].1.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(begun[1].1.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        // Finished handshakes free their slots.
        begun.truncate(10);
        assert_eq!(lock(&all).in_progress.len(), 10);
        let _another = begin(&all);
        assert_eq!(begun[1].1.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }
}
