//! gRPC channels to members, made the same way for every purpose: TCP, TLS if the URL is `https`, HTTP/2 with coalesced writes.
//!
//! ```text
//! http://   TCP ──────────────────> HTTP/2 preface ──> the server's first byte ──> a channel
//! https://  TCP ──> TLS handshake ─┘                  └─> none, or not HTTP/2 ──> an error that says why
//! ```
//!
//! An open port says little. A server that expects TLS ends a plain-text connection silently or with an alert, and one that rejects the
//! client's certificate says so only after the client has finished its handshake. [`ChannelConnector::connect`] therefore waits for the
//! server's first byte: whatever is wrong is known before a request is sent, so it is certain that no request was carried out.
//!
//! Callers add what they need on top: the client a login and a cluster id, members their ids and a [`peer`] channel that reconnects.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio_util::either::Either;
use tonic::codegen::Service;
use tonic::transport::{Channel, Endpoint};

use crate::config::Url;
use crate::tls::Connector;

use coalesce::CoalescedWrites;
pub(crate) use greeting::ByteStream;
use greeting::{Greeting, GreetingCheck};

mod coalesce;
mod greeting;
pub(crate) mod peer;
pub(crate) mod transport;

/// How many bytes of one response, or one watch, a server may send before the caller reads them, so that a large response does not wait for a
/// round trip every 64 KiB. Beyond it the server waits; each stream that is not read holds at most this much memory.
const STREAM_WINDOW: u32 = 1 << 20;

/// The same for all streams of a connection together: a thousand times as much, so that a watcher that is not read does not slow down the
/// others. Beyond a thousand such watchers all would wait. hyper's adaptive windows do not help, because they make both of one size.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// Makes channels with the same settings to any number of members. Clones share the certificates.
///
/// ```ignore
/// let connector = ChannelConnector { tls, local_address: None, tcp_timeout, connect_timeout, keep_alive: None, ca_setting: "peer-trusted-ca-file", tls_hint: "..." };
/// let channel = connector.connect(&url).await?;
/// MaintenanceClient::new(channel).status(StatusRequest {}).await?;
/// ```
#[derive(Clone)]
pub(crate) struct ChannelConnector {
    /// For `https` URLs.
    pub tls: Option<Connector>,
    /// The address to connect from; the system chooses one if there is none.
    pub local_address: Option<IpAddr>,
    /// Limit for TCP alone, which shows whether anything listens there.
    pub tcp_timeout: Duration,
    /// Limit for all of it. On a busy machine a TLS handshake takes much longer than TCP.
    pub connect_timeout: Duration,
    /// After how long a silence, while a call waits, the server is pinged, and how long its answer may take.
    pub keep_alive: Option<(Duration, Duration)>,
    /// The name of the setting that has the CA, for the error when it is missing.
    pub ca_setting: &'static str,
    /// What to do when the server expects TLS and the URL is `http`; it follows on "the server expects TLS: ".
    pub tls_hint: &'static str,
}

/// How long a TCP connection to a peer port may take.
const PEER_TCP_TIMEOUT: Duration = Duration::from_secs(1);

impl ChannelConnector {
    /// A connector for the peer ports of members, from an address if one is given. `tls` is for `https` URLs.
    pub fn for_peers(tls: Option<Connector>, local_address: Option<IpAddr>) -> ChannelConnector {
        ChannelConnector {
            tls,
            local_address,
            tcp_timeout: PEER_TCP_TIMEOUT,
            connect_timeout: peer::SILENCE,
            keep_alive: None,
            ca_setting: "peer-trusted-ca-file",
            tls_hint: "its URL has to be https://",
        }
    }

    /// Checks whether a member with this URL could be connected to.
    ///
    /// # Errors
    /// What is missing for it.
    pub fn check(&self, url: &Url) -> Result<(), String> {
        if url.is_tls() && self.tls.is_none() {
            return Err(format!("it needs TLS, and there is no CA to verify its certificate with: set {}", self.ca_setting));
        }
        Ok(())
    }

    /// A channel that connects with its first call.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn lazy(&self, url: &Url) -> Result<Channel, String> {
        Ok(self.endpoint(url)?.connect_with_connector_lazy(self.stream_connector(url, watch::channel(None).0)))
    }

    /// A channel to a server that has sent its first byte. Await it on the runtime that is to run the connection.
    ///
    /// # Errors
    /// Why there is none. No request was sent then.
    pub fn connect(&self, url: &Url) -> BoxFuture<'static, Result<Channel, String>> {
        let (greeted, mut greeting) = watch::channel(None);
        let (endpoint, connector, limit) = (self.endpoint(url), self.stream_connector(url, greeted), self.connect_timeout);
        // On top is a "transport error", which says nothing.
        let explain = |err: tonic::transport::Error| error_chain(err.source().unwrap_or(&err));
        let connecting = async move {
            let channel = endpoint?.connect_with_connector(connector).await.map_err(explain)?;
            let greeting = greeting.wait_for(Option::is_some).await.ok().and_then(|greeting| greeting.clone());
            greeting.unwrap_or_else(|| Err("the connection was closed".into())).map(|()| channel)
        };
        let late = move |_| Err(format!("no connection within {limit:?}"));
        async move { tokio::time::timeout(limit, connecting).await.unwrap_or_else(late) }.boxed()
    }

    fn endpoint(&self, url: &Url) -> Result<Endpoint, String> {
        self.check(url)?;
        // The path of a socket is no authority.
        let origin = if url.socket_path().is_some() { "http://localhost".to_owned() } else { url.to_string() };
        let endpoint = Endpoint::from_shared(origin).map_err(|err| err.to_string())?;
        let endpoint = endpoint
            .connect_timeout(self.connect_timeout)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(match self.keep_alive {
            // etcd closes connections that ping while no call is under way.
            Some((interval, timeout)) => {
                endpoint.http2_keep_alive_interval(interval).keep_alive_timeout(timeout).keep_alive_while_idle(false)
            }
            None => endpoint,
        })
    }

    /// A connection for HTTP/1.1, with the addresses that `resolver` finds.
    ///
    /// # Errors
    /// As [`check`](Self::check); those of the lookup, of TCP and of TLS.
    pub async fn connect_http1(&self, url: &Url, resolver: impl Resolve) -> io::Result<Box<dyn ByteStream>> {
        self.check(url).map_err(io::Error::other)?;
        let socket = connect_socket(self.tcp_connector(resolver), url).await?;
        Ok(match self.tls.as_ref().filter(|_| url.is_tls()) {
            Some(tls) => Box::new(tls.shake_http1(url.server_name(), socket).await?),
            None => Box::new(socket),
        })
    }

    fn tcp_connector<R>(&self, resolver: R) -> HttpConnector<R> {
        let mut tcp = HttpConnector::new_with_resolver(resolver);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_local_address(self.local_address);
        tcp.set_connect_timeout(Some(self.tcp_timeout));
        tcp
    }

    fn stream_connector(&self, url: &Url, greeted: watch::Sender<Greeting>) -> StreamConnector {
        let (tcp, tls) = (self.tcp_connector(GaiResolver::new()), self.tls.clone().filter(|_| url.is_tls()));
        StreamConnector { tcp, tls, url: url.clone(), tls_hint: self.tls_hint, greeted: Arc::new(greeted) }
    }
}

/// A name lookup, as hyper's connector takes it.
pub(crate) trait Resolve:
    Service<Name, Response: Iterator<Item = SocketAddr>, Error = io::Error, Future: Send> + Clone + Send + Sync + 'static
{
}

impl<R> Resolve for R where
    R: Service<Name, Response: Iterator<Item = SocketAddr>, Error = io::Error, Future: Send> + Clone + Send + Sync + 'static
{
}

async fn connect_socket(mut tcp: HttpConnector<impl Resolve>, url: &Url) -> io::Result<Either<TcpStream, UnixStream>> {
    if let Some(path) = url.socket_path() {
        return Ok(Either::Right(UnixStream::connect(path).await?));
    }
    let uri: Uri = url.to_string().parse().map_err(io::Error::other)?;
    Ok(Either::Left(tcp.call(uri).await.map_err(|err| io::Error::other(error_chain(&err)))?.into_inner()))
}

/// Makes the connections of one channel, one after the other.
struct StreamConnector {
    tcp: HttpConnector,
    tls: Option<Connector>,
    url: Url,
    tls_hint: &'static str,
    greeted: Arc<watch::Sender<Greeting>>,
}

impl Service<Uri> for StreamConnector {
    type Response = TokioIo<CoalescedWrites<GreetingCheck>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp.poll_ready(cx).map_err(io::Error::other)
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (tls, url, greeted) = (self.tls.clone(), self.url.clone(), self.greeted.clone());
        let hint = if tls.is_some() { None } else { Some(self.tls_hint) };
        let tcp = self.tcp.clone();
        async move {
            let stream = connect_socket(tcp, &url).await?;
            let stream: Box<dyn ByteStream> = match tls {
                Some(tls) => Box::new(tls.shake(url.server_name(), stream).await?),
                None => Box::new(stream),
            };
            Ok(TokioIo::new(CoalescedWrites::new(GreetingCheck::new(stream, hint, greeted))))
        }
        .boxed()
    }
}

/// An error's text with those of its causes: tonic's and hyper's own say little more than "transport error".
pub(crate) fn error_chain(err: &dyn Error) -> String {
    let mut text = err.to_string();
    let mut source = err.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
