//! A channel to the peer port of another member or node. It connects on first use, and reconnects after a failure.
//!
//! It carries the messages with which nodes bootstrap a cluster, and the calls between two members that cannot open a peer stream.
//!
//! ```ignore
//! let mut peer = PeerChannel::new(connector);
//! peer.connect(|| Ok(url.clone())).await?; // nothing was sent if this fails
//! let request = MembersRequest { newest: true, ..MembersRequest::default() };
//! let members = peer.call(limit, |transport| async move { PeerClient::new(transport).members(request).await }).await?;
//! ```
//!
//! ```text
//! closed ── connect ──> connecting ── the server's first byte ──> open
//!    ^                      │                                       │
//!    └──────────────────────┴─ it failed             a call failed ─┘
//! ```
//!
//! # Invariants
//! - A connection attempt outlives the call that started it, because connecting may take longer than a heartbeat's timeout. The next call
//!   resumes the attempt.
//! - A timed-out call closes the channel only after [`SILENCE`] without any response, because one slow call does not imply a broken
//!   connection.

use std::future::Future;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::client::Grpc;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use super::ChannelConnector;
use super::transport::{self, PeerTransport};

/// How long a peer may leave calls unanswered before its connection is replaced. After a network failure, a new connection works at once,
/// whereas the old one recovers only when TCP retransmits.
pub(crate) const SILENCE: Duration = Duration::from_secs(2);

/// A reconnecting channel to one peer. Clones share the current connection or attempt, but reconnect independently.
#[derive(Clone)]
pub(crate) struct PeerChannel {
    connector: ChannelConnector,
    state: ConnectionState,
    /// When the peer last responded, or the connection was established.
    heard: Instant,
}

#[derive(Clone)]
enum ConnectionState {
    Closed,
    Connecting(Shared<BoxFuture<'static, Result<PeerTransport, Status>>>),
    Open(PeerTransport),
}

impl PeerChannel {
    pub fn new(connector: ChannelConnector) -> PeerChannel {
        PeerChannel { connector, state: ConnectionState::Closed, heard: Instant::now() }
    }

    pub fn is_open(&self) -> bool {
        matches!(self.state, ConnectionState::Open(_))
    }

    /// Waits until the channel is open, for at most the connector's timeout. Resumes a pending attempt, if there is one; `url` is called
    /// only to begin a new attempt.
    ///
    /// # Errors
    /// `Unavailable`, with the URL and the reason; or the error of `url`. No request has been sent.
    pub async fn connect(&mut self, url: impl FnOnce() -> Result<String, Status>) -> Result<(), Status> {
        let connecting = match &self.state {
            ConnectionState::Open(_) => return Ok(()),
            ConnectionState::Connecting(connecting) => connecting.clone(),
            ConnectionState::Closed => {
                let connecting = transport::connect(&self.connector, url()?).shared();
                self.state = ConnectionState::Connecting(connecting.clone());
                connecting
            }
        };
        let connected = connecting.await;
        self.heard = Instant::now();
        self.state = connected.as_ref().map_or(ConnectionState::Closed, |transport| ConnectionState::Open(transport.clone()));
        connected.map(drop)
    }

    /// Makes a call over the connection. `method` receives the transport, from which it can build a gRPC client for any service.
    ///
    /// # Errors
    /// The peer's error; `DeadlineExceeded` after `limit`; `Unavailable` if not connected.
    pub async fn call<T, F>(&mut self, limit: Duration, method: impl FnOnce(PeerTransport) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let ConnectionState::Open(transport) = &self.state else { return Err(Status::unavailable("not connected")) };
        let timed_out = |_| Err(Status::deadline_exceeded(format!("no response within {limit:?}")));
        let response = timeout(limit, method(transport.clone())).await.unwrap_or_else(timed_out);
        match &response {
            Ok(_) => self.heard = Instant::now(),
            Err(status) if status.code() == Code::DeadlineExceeded && self.heard.elapsed() < SILENCE => {}
            // Close after any other error, even one that the peer has sent, because another member may have taken over the address.
            Err(_) => self.state = ConnectionState::Closed,
        }
        response.map(Response::into_inner)
    }

    /// Makes a [call](Self::call) to the gRPC method at `path`. Each of its two messages may have `bytes_max` bytes.
    pub async fn unary<Q, R>(&mut self, path: &'static str, request: Request<Q>, bytes_max: usize, limit: Duration) -> Result<R, Status>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let send = |transport: PeerTransport| async move {
            let mut client = Grpc::new(transport).max_decoding_message_size(bytes_max).max_encoding_message_size(bytes_max);
            client.ready().await.map_err(|err| Status::unavailable(err.to_string()))?;
            client.unary(request, PathAndQuery::from_static(path), ProstCodec::default()).await
        };
        self.call(limit, send).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// An empty SETTINGS frame: the first bytes of an HTTP/2 server.
    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

    async fn listen() -> (TcpListener, String, PeerChannel) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let limit = Duration::from_secs(60);
        let tcp_timeout = limit;
        let connect_timeout = limit;
        let connector = ChannelConnector {
            tls: None,
            local_address: None,
            tcp_timeout,
            connect_timeout,
            keep_alive: None,
            ca_setting: "ca",
            tls_hint: "use TLS",
            filter: None,
            address_order: None,
        };
        (listener, url, PeerChannel::new(connector))
    }

    #[tokio::test]
    async fn connection_attempt_outlives_its_call() {
        let (listener, url, mut peer) = listen().await;
        let connected = timeout(Duration::from_millis(50), peer.connect(|| Ok(url))).await;
        assert!(connected.is_err() && !peer.is_open());
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(SETTINGS).await.unwrap();
        peer.connect(|| panic!("the pending attempt must be reused")).await.unwrap();
        assert!(peer.is_open());
    }

    /// Whether a channel stays open through calls that time out after these delays. `None` stands for a call that is answered.
    async fn stays_open(calls: &[Option<Duration>]) -> bool {
        let (listener, url, mut peer) = listen().await;
        let serving = async {
            let (mut server, _) = listener.accept().await.unwrap();
            server.write_all(SETTINGS).await.unwrap();
            server
        };
        let (connected, _server) = tokio::join!(peer.connect(|| Ok(url)), serving);
        connected.unwrap();

        tokio::time::pause();
        for late in calls {
            let response = |_| async { if late.is_some() { std::future::pending().await } else { Ok(Response::new(())) } };
            assert_eq!(peer.call(late.unwrap_or(SILENCE), response).await.is_err(), late.is_some());
        }
        peer.is_open()
    }

    #[tokio::test]
    async fn channel_without_any_response_is_closed() {
        assert!(!stays_open(&[None, Some(SILENCE * 2 / 3), Some(SILENCE * 2 / 3)]).await);
    }

    #[tokio::test]
    async fn late_calls_among_answered_ones_leave_the_channel_open() {
        assert!(stays_open(&[None, Some(SILENCE * 2 / 3)].repeat(5)).await);
    }

    #[tokio::test]
    async fn connect_error_explains_a_bad_greeting() {
        let cases = [(&b"\x15\x03\x03"[..], "the server expects TLS: use TLS"), (b"HTTP/1.1 400", "in HTTP/1"), (b"", "closed")];
        for (greeting, wanted) in cases {
            let (listener, url, mut peer) = listen().await;
            let serving = async {
                let (mut server, _) = listener.accept().await.unwrap();
                server.write_all(greeting).await.unwrap();
                // Keep the connection open until the client has read the greeting.
                (!greeting.is_empty()).then_some(server)
            };
            let (connected, _server) = tokio::join!(peer.connect(|| Ok(url.clone())), serving);
            let error = connected.unwrap_err().message().to_owned();
            assert!(error.starts_with(&url) && error.contains(wanted) && !peer.is_open(), "{error}");
        }
    }
}
