//! The client side of TLS. The server's certificate must be issued by a trusted CA, for the requested host.
//!
//! Common errors are reported in the wording of Go's TLS library, as in etcd. The function `reason` supplies that wording.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::files::Watched;
use super::node::Expected;
use super::reason::reason;
use super::settings::{ClientSide, Settings};
use super::{NodeIdentity, NodeTls};
use crate::error::Result;
use crate::telemetry::expiry::Expiry;

/// Opens TLS connections. Clones share the certificates.
#[derive(Clone)]
pub(crate) struct Connector {
    /// Rebuilt when the certificate files change. `current()` checks the files if that is due, and `last()` does not.
    config: Arc<Watched<ClientSide>>,
    /// Set if the cluster has its own CA, whose certificates identify nodes and members.
    node: Option<NodeTls>,
}

impl Connector {
    pub(super) fn open(settings: Settings) -> Result<Connector> {
        Watched::open(settings.client_files(), move || settings.client()).map(|config| Connector { config, node: None })
    }

    pub(super) fn of_node(config: ClientConfig, node: NodeTls) -> Connector {
        Connector { config: Watched::fixed(ClientSide { config: Arc::new(config), expiries: Vec::new() }), node: Some(node) }
    }

    pub(super) async fn expiries(&self) -> Vec<Expiry> {
        self.config.current().await.expiries.clone()
    }

    /// Whether TLS is required for all connections, so that even `http` URLs are dialed with it.
    pub fn is_required(&self) -> bool {
        self.node.as_ref().is_some_and(NodeTls::is_required)
    }

    /// Returns a connector that accepts only the member `id`. Has no effect unless the cluster has its own CA.
    pub fn to_member(&self, id: u64) -> Connector {
        self.expecting(Expected::Member(id))
    }

    /// Returns a connector that accepts any node and stores the node's identity in `seen`. Has no effect unless the cluster has its own CA.
    pub fn to_any_node(&self, seen: Arc<Mutex<Option<NodeIdentity>>>) -> Connector {
        self.expecting(Expected::AnyNode(Some(seen)))
    }

    fn expecting(&self, expected: Expected) -> Connector {
        let Some(node) = &self.node else { return self.clone() };
        let mut config = ClientConfig::clone(&self.config.last().config);
        config.dangerous().set_certificate_verifier(node.verifier(expected));
        Connector::of_node(config, node.clone())
    }

    /// Performs the handshake with `host` over `stream`. The caller is responsible for a timeout.
    ///
    /// # Errors
    /// I/O errors, an invalid server certificate, or the server's rejection of the client certificate.
    pub async fn shake<S: AsyncRead + AsyncWrite + Unpin>(&self, host: &str, stream: S) -> io::Result<ClientStream<S>> {
        handshake(self.config.current().await.config.clone(), host, stream).await
    }

    /// As [`shake`](Self::shake), for a connection that speaks HTTP/1.1 instead of HTTP/2.
    pub async fn shake_http1<S: AsyncRead + AsyncWrite + Unpin>(&self, host: &str, stream: S) -> io::Result<ClientStream<S>> {
        let mut config = ClientConfig::clone(&self.config.current().await.config);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        handshake(Arc::new(config), host, stream).await
    }
}

async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(config: Arc<ClientConfig>, host: &str, stream: S) -> io::Result<ClientStream<S>> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await;
    stream.map(|stream| ClientStream(Box::new(stream))).map_err(describe)
}

/// A connection after its handshake. With TLS 1.3, a rejected client certificate is reported only on the first read.
pub(crate) struct ClientStream<S>(Box<TlsStream<S>>);

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(&mut self.0).poll_read(cx, buf));
        Poll::Ready(read.map_err(|err| {
            // If the cause is a TLS error for which `reason` has Go's wording, such as a rejected certificate, report that text instead.
            let cause = err.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
            cause.and_then(reason).map_or(err, |text| io::Error::new(io::ErrorKind::ConnectionAborted, text))
        }))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Rewords a handshake error: uses Go's wording if `reason` has one, and otherwise points out if the server may not speak TLS at all.
fn describe(err: io::Error) -> io::Error {
    let cause = err.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    if let Some(text) = cause.and_then(reason) {
        return io::Error::new(err.kind(), text);
    }
    match cause {
        Some(rustls::Error::InvalidMessage(_)) => {
            let hint = "if it uses plain text, name an http URL or, for embedded nodes, set KV_PLAINTEXT=true";
            io::Error::new(err.kind(), format!("the server does not answer in TLS ({err}); {hint}"))
        }
        None if is_closed(err.kind()) => io::Error::new(err.kind(), format!("the server may not speak TLS: {err}")),
        _ => err,
    }
}

/// Whether the server closed the connection, as it may if it does not recognize a TLS handshake.
fn is_closed(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a TLS connector")
    }
}
