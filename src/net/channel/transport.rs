//! The transport for calls to a peer port. It is normally a gRPC channel. With the feature `simulation`, it can be a simulated connection,
//! which is handed the path, headers and encoded message of each call. The hooks for simulated name lookups and peer streams are here too.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tonic::Status;

use super::ChannelConnector;
use crate::config::Url;

#[cfg(not(feature = "simulation"))]
pub(crate) use tonic::transport::Channel as PeerTransport;

#[cfg(feature = "simulation")]
pub(crate) use simulated::*;

/// Connects to the peer port at a URL, and waits for the peer's first byte.
///
/// # Errors
/// `Unavailable`, with the URL and the reason.
pub(super) fn connect(connector: &ChannelConnector, url: String) -> BoxFuture<'static, Result<PeerTransport, Status>> {
    #[cfg(feature = "simulation")]
    if crate::runtime::environment::is_simulated() {
        let limit = connector.tcp_timeout;
        let timed_out = |_| Err(Status::unavailable("no connection"));
        return async move { tokio::time::timeout(limit, simulated_connection(&url)).await.unwrap_or_else(timed_out) }.boxed();
    }
    let connecting = url.parse::<Url>().map(|url| connector.connect(&url));
    async move {
        let connected = match connecting {
            Ok(connecting) => connecting.await,
            Err(err) => Err(err.to_string()),
        };
        #[cfg(feature = "simulation")]
        let connected = connected.map(PeerTransport::from);
        connected.map_err(|err| Status::unavailable(format!("{url}: {err}")))
    }
    .boxed()
}

#[cfg(feature = "simulation")]
mod simulated {
    use std::cell::RefCell;
    use std::future::ready;
    use std::io;
    use std::net::IpAddr;
    use std::sync::Arc;
    use std::task::{Context, Poll};

    use bytes::{BufMut, Bytes, BytesMut};
    use futures_util::future::BoxFuture;
    use http::{HeaderMap, HeaderValue, Request, Response};
    use http_body_util::{BodyExt, Full};
    use tonic::Status;
    use tonic::body::Body;
    use tonic::codegen::{Service, StdError};
    use tonic::transport::Channel;

    use crate::net::channel::ByteStream;
    use crate::runtime::environment::process;

    /// The length of a gRPC message's prefix: one byte of flags, four of length.
    const PREFIX: usize = 5;

    pub(crate) struct SimulatedCall {
        pub path: String,
        pub headers: HeaderMap,
        /// The message, encoded.
        pub message: Bytes,
    }

    pub(crate) trait SimulatedConnection: Send + Sync {
        /// Delivers a call to the other end, and returns its response.
        fn deliver(&self, call: SimulatedCall) -> BoxFuture<'static, Result<Bytes, Status>>;
    }

    /// The network of a simulation. In each method, `process` is the number of the simulated process that calls it.
    pub(crate) trait SimulatedNetwork {
        /// Connects to the peer port at a URL, for gRPC calls.
        fn channel(&self, process: u64, url: &str) -> BoxFuture<'static, Result<PeerTransport, Status>>;
        fn lookup(&self, process: u64, name: &str) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>;
        /// Opens a connection to a peer, and upgrades it to a peer stream; `None` if the upgrade fails.
        fn stream(&self, process: u64, addresses: &[IpAddr]) -> BoxFuture<'static, io::Result<Option<Box<dyn ByteStream>>>>;
    }

    thread_local! {
        static NETWORK: RefCell<Option<Box<dyn SimulatedNetwork>>> = const { RefCell::new(None) };
    }

    /// Sets the network of this thread's simulation; `None` clears it when the simulation finishes.
    pub(crate) fn set_simulated_network(network: Option<Box<dyn SimulatedNetwork>>) {
        NETWORK.set(network);
    }

    pub(super) async fn simulated_connection(url: &str) -> Result<PeerTransport, Status> {
        let connecting = NETWORK.with_borrow(|network| Some(network.as_ref()?.channel(process(), url)));
        connecting.ok_or_else(|| Status::unavailable("the simulation has ended"))?.await
    }

    /// Resolves a name on the simulated network; `None` outside of a simulation.
    pub(crate) fn simulated_lookup(name: &str) -> Option<BoxFuture<'static, io::Result<Vec<IpAddr>>>> {
        NETWORK.with_borrow(|network| Some(network.as_ref()?.lookup(process(), name)))
    }

    pub(crate) async fn simulated_stream(addresses: Vec<IpAddr>) -> io::Result<Option<Box<dyn ByteStream>>> {
        let connecting = NETWORK.with_borrow(|network| Some(network.as_ref()?.stream(process(), &addresses)));
        connecting.ok_or_else(|| io::Error::other("the simulation has ended"))?.await
    }

    #[derive(Clone)]
    pub(crate) enum PeerTransport {
        Channel(Channel),
        Simulated(Arc<dyn SimulatedConnection>),
    }

    impl From<Channel> for PeerTransport {
        fn from(channel: Channel) -> Self {
            PeerTransport::Channel(channel)
        }
    }

    impl Service<Request<Body>> for PeerTransport {
        type Response = Response<Body>;
        type Error = StdError;
        type Future = BoxFuture<'static, Result<Response<Body>, StdError>>;

        fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
            match self {
                PeerTransport::Channel(channel) => channel.poll_ready(cx).map_err(StdError::from),
                PeerTransport::Simulated(_) => Poll::Ready(Ok(())),
            }
        }

        fn call(&mut self, request: Request<Body>) -> Self::Future {
            match self {
                PeerTransport::Channel(channel) => {
                    let answer = channel.call(request);
                    Box::pin(async move { answer.await.map_err(StdError::from) })
                }
                PeerTransport::Simulated(connection) => {
                    let connection = connection.clone();
                    Box::pin(async move {
                        let (head, body) = request.into_parts();
                        let body = body.collect().await?.to_bytes();
                        let message = body.slice(PREFIX.min(body.len())..);
                        let call = SimulatedCall { path: head.uri.path().to_owned(), headers: head.headers, message };
                        Ok(to_response(connection.deliver(call).await))
                    })
                }
            }
        }
    }

    /// Wraps a simulated answer in the HTTP response that a gRPC server would send.
    fn to_response(answer: Result<Bytes, Status>) -> Response<Body> {
        let message = match answer {
            Ok(message) => message,
            Err(status) => return status.into_http(),
        };
        let mut framed = BytesMut::with_capacity(PREFIX + message.len());
        framed.put_u8(0);
        framed.put_u32(message.len() as u32);
        framed.put(message);
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let body = Full::new(framed.freeze()).with_trailers(ready(Some(Ok(trailers))));
        let mut response = Response::new(Body::new(body));
        response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
        response
    }
}
