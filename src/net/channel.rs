//! gRPC channels to members. All are built the same way: TCP or a Unix socket, TLS if the URL is `https`, and HTTP/2 with coalesced writes.
//!
//! ```text
//! http://   TCP ──────────────────> HTTP/2 preface ──> the server's first byte ──> a channel
//! https://  TCP ──> TLS handshake ─┘                  └─> no byte, or not HTTP/2 ──> an error with the cause
//! ```
//!
//! A successful TCP connection does not prove that the server is usable. A server that expects TLS closes a plaintext connection, silently
//! or with an alert. A server that rejects the client's certificate says so only after the client has finished its handshake.
//! [`ChannelConnector::connect`] therefore waits for the server's first byte. Such failures then surface before a request is sent, so the
//! caller knows that no request was executed.
//!
//! Callers build on these channels. The client adds a login and a cluster id to its calls. Members add their ids, and wrap the channel in a
//! [`peer`] channel that reconnects.
//!
//! [`ChannelConnector::connect_http1`] opens a bare connection with the same TCP and TLS settings, for callers that speak HTTP/1.1.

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
use crate::net::tls::Connector;
use crate::runtime::environment;

use coalesce::CoalescedWrites;
pub(crate) use greeting::ByteStream;
use greeting::{Greeting, GreetingCheck};
use liveness::{HYPER_PING_TIMEOUT, LivenessCheck};

mod coalesce;
mod greeting;
mod liveness;
pub(crate) mod peer;
pub(crate) mod transport;

/// Flow control window for one response or watch, sized so that a large response does not wait for a round trip every 64 KiB. The server
/// waits once the window is full, so each unread stream holds at most this much memory.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;

/// Flow control window for a whole connection. It equals a thousand stream windows, so that an unread watcher does not slow down other
/// streams. With more than a thousand unread watchers, all streams would wait. hyper's adaptive windows do not help, because they give the
/// stream and connection windows the same size.
pub(crate) const CONNECTION_WINDOW: u32 = 1 << 30;

/// Creates channels to any number of members, all with the same settings. Clones share the certificates.
///
/// ```ignore
/// let connector = ChannelConnector::for_peers(tls, None);
/// let channel = connector.connect(&url).await?;
/// MaintenanceClient::new(channel).status(StatusRequest {}).await?;
/// ```
#[derive(Clone)]
pub(crate) struct ChannelConnector {
    /// The TLS connector for `https` URLs.
    pub tls: Option<Connector>,
    /// The local address to connect from. If `None`, the system chooses the address.
    pub local_address: Option<IpAddr>,
    /// Timeout for the TCP connection alone, which shows whether anything is listening.
    pub tcp_timeout: Duration,
    /// Timeout for the whole connection setup. On a busy machine, a TLS handshake takes much longer than TCP.
    pub connect_timeout: Duration,
    /// The silence after which the server is pinged while a call is in flight, and the ping timeout: see [`liveness`]. `None` sends no
    /// pings.
    pub keep_alive: Option<(Duration, Duration)>,
    /// The name of the CA setting, for the error when it is missing.
    pub ca_setting: &'static str,
    /// Advice for when the server expects TLS but the URL is `http`; appended to "the server expects TLS: ".
    pub tls_hint: &'static str,
    pub filter: Option<SocketFilter>,
    pub address_order: Option<AddressOrder>,
}

/// Takes the addresses that a lookup has found, and returns those that a channel tries, in order.
pub(crate) type AddressOrder = Arc<dyn Fn(Vec<IpAddr>) -> Vec<IpAddr> + Send + Sync>;

/// Wraps each new connection to a URL. The test server uses it to cut the connections between members.
pub(crate) type SocketFilter = Arc<dyn Fn(&Url, Box<dyn ByteStream>) -> Box<dyn ByteStream> + Send + Sync>;

/// Timeout for a TCP connection to a peer port.
const PEER_TCP_TIMEOUT: Duration = Duration::from_secs(1);

impl ChannelConnector {
    /// A connector for peer ports. It binds to `local_address` if given, and uses `tls` for `https` URLs.
    pub fn for_peers(tls: Option<Connector>, local_address: Option<IpAddr>) -> ChannelConnector {
        ChannelConnector {
            tls,
            local_address,
            tcp_timeout: PEER_TCP_TIMEOUT,
            connect_timeout: peer::SILENCE,
            keep_alive: None,
            ca_setting: "peer-trusted-ca-file",
            tls_hint: "its URL must start with https://",
            filter: None,
            address_order: None,
        }
    }

    /// Returns a connector that accepts only the member `id`. Has no effect unless the cluster has its own CA, whose certificates contain
    /// member ids.
    pub fn to_member(&self, id: u64) -> ChannelConnector {
        ChannelConnector { tls: self.tls.as_ref().map(|tls| tls.to_member(id)), ..self.clone() }
    }

    /// The TLS connector for a URL; `None` for plain text.
    fn tls_for(&self, url: &Url) -> Option<&Connector> {
        // A node may require TLS even for `http` URLs.
        self.tls.as_ref().filter(|tls| url.is_tls() || tls.is_required())
    }

    /// Checks that this connector has the settings needed to connect to `url`.
    ///
    /// # Errors
    /// A description of the missing setting.
    pub fn check(&self, url: &Url) -> Result<(), String> {
        if url.is_tls() && self.tls.is_none() {
            return Err(format!("it needs TLS, but no CA is configured to verify the server's certificate: set {}", self.ca_setting));
        }
        Ok(())
    }

    /// A channel that connects on its first call.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn lazy(&self, url: &Url) -> Result<Channel, String> {
        // Nothing waits for the server's first byte here, so the report about that byte gets no receiver.
        Ok(self.endpoint(url)?.connect_with_connector_lazy(self.stream_connector(url, watch::channel(None).0)))
    }

    /// Connects, and waits for the server's first byte. Await it on the runtime that will run the connection.
    ///
    /// # Errors
    /// The reason why the connection failed. No request has been sent.
    pub fn connect(&self, url: &Url) -> BoxFuture<'static, Result<Channel, String>> {
        // The connection reports through `greeted` whether the server's first byte, its *greeting*, looks like HTTP/2.
        let (greeted, mut greeting) = watch::channel(None);
        let endpoint = self.endpoint(url);
        let connector = self.stream_connector(url, greeted);
        let limit = self.connect_timeout;
        // Skip the outermost error, an uninformative "transport error".
        let explain = |err: tonic::transport::Error| error_chain(err.source().unwrap_or(&err));
        let connecting = async move {
            let channel = endpoint?.connect_with_connector(connector).await.map_err(explain)?;
            let greeting = greeting.wait_for(Option::is_some).await.ok().and_then(|greeting| greeting.clone());
            greeting.unwrap_or_else(|| Err("the connection was closed".into())).map(|()| channel)
        };
        let timed_out = move |_| Err(format!("no connection within {limit:?}"));
        async move { tokio::time::timeout(limit, connecting).await.unwrap_or_else(timed_out) }.boxed()
    }

    fn endpoint(&self, url: &Url) -> Result<Endpoint, String> {
        self.check(url)?;
        // A socket path is not a valid authority.
        let origin = if url.socket_path().is_some() { "http://localhost".to_owned() } else { url.to_string() };
        // Give tonic an `http` URL, because `StreamConnector` does the TLS. If the host program enables tonic's own TLS feature, tonic
        // would refuse an `https` endpoint that lacks tonic's TLS settings.
        let endpoint = Endpoint::from_shared(origin.replacen("https://", "http://", 1)).map_err(|err| err.to_string())?;
        let endpoint = endpoint
            .origin(origin.parse::<Uri>().map_err(|err| err.to_string())?)
            .connect_timeout(self.connect_timeout)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(match self.keep_alive {
            // hyper only sends the pings. `LivenessCheck` enforces the configured timeout, so hyper's own is set too long to expire. An
            // idle connection sends no pings, because etcd closes connections that ping while no call is in flight.
            Some((interval, _)) => {
                endpoint.http2_keep_alive_interval(interval).keep_alive_timeout(HYPER_PING_TIMEOUT).keep_alive_while_idle(false)
            }
            None => endpoint,
        })
    }

    /// Opens a connection for HTTP/1.1, resolving the host with `resolver`.
    ///
    /// # Errors
    /// As [`check`](Self::check), plus DNS, TCP and TLS errors.
    pub async fn connect_http1(&self, url: &Url, resolver: impl Resolve) -> io::Result<Box<dyn ByteStream>> {
        self.check(url).map_err(io::Error::other)?;
        let socket = connect_socket(self.tcp_connector(resolver), url, self.filter.as_ref()).await?;
        Ok(match self.tls_for(url) {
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
        let tcp = self.tcp_connector(SystemResolver(self.address_order.clone()));
        let tls = self.tls_for(url).cloned();
        StreamConnector {
            tcp,
            tls,
            url: url.clone(),
            tls_hint: self.tls_hint,
            filter: self.filter.clone(),
            keep_alive: self.keep_alive,
            greeted: Arc::new(greeted),
        }
    }
}

/// A DNS resolver, as hyper's connector requires it.
pub(crate) trait Resolve:
    Service<Name, Response: Iterator<Item = SocketAddr>, Error = io::Error, Future: Send> + Clone + Send + Sync + 'static
{
}

impl<R> Resolve for R where
    R: Service<Name, Response: Iterator<Item = SocketAddr>, Error = io::Error, Future: Send> + Clone + Send + Sync + 'static
{
}

/// The system's resolver, with an optional function that filters and orders its results.
#[derive(Clone)]
pub(crate) struct SystemResolver(pub Option<AddressOrder>);

impl Service<Name> for SystemResolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let order = self.0.clone();
        Box::pin(async move {
            let mut found: Vec<SocketAddr> = GaiResolver::new().call(name).await?.collect();
            if let Some(order) = order {
                let ordered = order(found.iter().map(SocketAddr::ip).collect());
                found.retain(|address| ordered.contains(&address.ip()));
                found.sort_by_key(|address| ordered.iter().position(|ip| *ip == address.ip()));
            }
            Ok(found.into_iter())
        })
    }
}

async fn connect_socket(
    mut tcp: HttpConnector<impl Resolve>,
    url: &Url,
    filter: Option<&SocketFilter>,
) -> io::Result<Either<TcpStream, Box<dyn ByteStream>>> {
    if environment::is_simulated() {
        return Err(io::Error::other("a simulation has no sockets"));
    }
    if let Some(path) = url.socket_path() {
        return Ok(Either::Right(Box::new(UnixStream::connect(path).await?)));
    }
    let uri: Uri = url.to_string().parse().map_err(io::Error::other)?;
    let socket = tcp.call(uri).await.map_err(|err| io::Error::other(error_chain(&err)))?.into_inner();
    Ok(match filter {
        Some(filter) => Either::Right(filter(url, Box::new(socket))),
        None => Either::Left(socket),
    })
}

/// Opens the successive connections of one channel.
struct StreamConnector {
    tcp: HttpConnector<SystemResolver>,
    tls: Option<Connector>,
    url: Url,
    tls_hint: &'static str,
    filter: Option<SocketFilter>,
    keep_alive: Option<(Duration, Duration)>,
    greeted: Arc<watch::Sender<Greeting>>,
}

impl Service<Uri> for StreamConnector {
    type Response = TokioIo<CoalescedWrites<LivenessCheck<GreetingCheck>>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp.poll_ready(cx).map_err(io::Error::other)
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let tls = self.tls.clone();
        let url = self.url.clone();
        let greeted = self.greeted.clone();
        let hint = if tls.is_some() { None } else { Some(self.tls_hint) };
        let tcp = self.tcp.clone();
        let filter = self.filter.clone();
        let keep_alive = self.keep_alive;
        async move {
            let stream = connect_socket(tcp, &url, filter.as_ref()).await?;
            let stream: Box<dyn ByteStream> = match tls {
                Some(tls) => Box::new(tls.shake(url.server_name(), stream).await?),
                None => Box::new(stream),
            };
            Ok(TokioIo::new(CoalescedWrites::new(LivenessCheck::new(GreetingCheck::new(stream, hint, greeted), keep_alive))))
        }
        .boxed()
    }
}

/// Formats an error with its chain of causes, because tonic's and hyper's own messages say little more than "transport error".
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
