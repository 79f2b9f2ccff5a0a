//! Opening a stream: an HTTP/1.1 upgrade on the peer port, over TLS if the URL is `https`, and then a *hello* in each direction. The hello
//! has the ids of both members, and names the stream's *lane*: control, log or bulk.
//!
//! ```text
//! GET /quorate/stream, Upgrade: quorate-stream/1  ->  101 Switching Protocols, unless a proxy refuses the upgrade
//! hello {cluster, from, to, lane}                 ->  hello, or a goodbye with the reason for a refusal
//! ```

use std::io;
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use http::StatusCode;
use http::header::{CONNECTION, HOST, UPGRADE};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tonic::Status;

use super::Local;
use super::frame::{self, Decoder, Header, kind};
use crate::config::Url;
use crate::net::channel::{ByteStream, error_chain};
use crate::net::resolver::Resolver;
use crate::proto::stream::{Hello, Lane};
use crate::util::silence::unless_silent;

pub(crate) const UPGRADE_PATH: &str = "/quorate/stream";
pub(crate) const UPGRADE_PROTOCOL: &str = "quorate-stream/1";

/// Size limit of the first frame. It is small because the sender has not been admitted yet. A larger frame closes the connection.
const HELLO_BYTES_MAX: usize = 16 << 10;

/// A connection after the handshake.
pub(super) struct Opened {
    pub socket: Box<dyn ByteStream>,
    /// Holds any bytes that were read past the hello.
    pub decoder: Decoder,
    /// The peer's hello.
    pub hello: Hello,
}

pub(super) enum DialError {
    /// The connection failed, or the member refused the stream.
    Failed(Status),
    /// The connection succeeded but the upgrade failed, as it does if the server does not support the stream protocol.
    NoUpgrade,
}

/// Opens a stream to a member.
pub(super) async fn dial(local: &Local, resolver: &Resolver, url: &str, own: Hello) -> Result<Opened, DialError> {
    let to = own.to;
    let failed = |reason: &dyn std::fmt::Display| DialError::Failed(Status::unavailable(format!("{url}: {reason}")));
    let dialing = async {
        let parsed: Url = url.parse().map_err(|err| failed(&err))?;
        let socket = connect(local, resolver, &parsed, to).await.map_err(|err| failed(&err))?;
        let mut socket = socket.ok_or(DialError::NoUpgrade)?;
        let mut decoder = Decoder::default();
        send(&mut socket, kind::HELLO, &own).await.map_err(|err| failed(&err))?;
        let hello = receive_hello(&mut socket, &mut decoder).await.map_err(|err| failed(&err))?.map_err(DialError::Failed)?;
        if (hello.from, hello.lane) != (to, own.lane) {
            return Err(failed(&format_args!("expected member {to:x}, but member {:x} responded", hello.from)));
        }
        Ok(Opened { socket, decoder, hello })
    };
    // `connect_timeout` is meant for TCP and TLS, which take a round trip each. The upgrade and the hello take two more, so double it.
    let limit = 2 * local.connector.connect_timeout;
    timeout(limit, dialing).await.unwrap_or_else(|_| Err(failed(&format_args!("no connection within {limit:?}"))))
}

/// Connects and upgrades. Returns `None` if the connection succeeds but the upgrade fails, so that the caller can try unary calls instead.
async fn connect(local: &Local, resolver: &Resolver, url: &Url, to: u64) -> io::Result<Option<Box<dyn ByteStream>>> {
    #[cfg(feature = "simulation")]
    if crate::runtime::environment::is_simulated() {
        // The simulated network provides the stream directly, without TLS or an upgrade.
        let addresses = resolver.resolve(url.server_name()).await?;
        return timeout(local.connector.tcp_timeout, crate::net::channel::transport::simulated_stream(addresses)).await?;
    }
    let socket = local.connector.to_member(to).connect_http1(url, resolver.clone()).await?;
    let upgraded = upgrade(socket, url).await;
    Ok(upgraded.inspect_err(|err| tracing::debug!(%url, error = error_chain(&**err), "failed to upgrade a peer connection")).ok())
}

async fn upgrade(socket: Box<dyn ByteStream>, url: &Url) -> Result<Box<dyn ByteStream>, Box<dyn std::error::Error + Send + Sync>> {
    // A URL without a port is that of a Unix socket, which has no host name.
    let host = url.port().map_or_else(|| "localhost".to_owned(), |port| format!("{}:{port}", url.host()));
    let request = http::Request::get(UPGRADE_PATH).header(HOST, host).header(CONNECTION, "upgrade").header(UPGRADE, UPGRADE_PROTOCOL);
    let request = request.body(Empty::<Bytes>::new())?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
    let mut upgrading = pin!(async move {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(format!("unexpected HTTP status {}", response.status()).into());
        }
        Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)) as Box<dyn ByteStream>)
    });
    tokio::select! {
        biased;
        upgraded = &mut upgrading => upgraded,
        // The connection future completes when it has handed over the socket or has failed the request.
        _ = connection.with_upgrades() => upgrading.await,
    }
}

/// Responds to the hello of a member that dialed this member. `admit` decides whether the stream is accepted, and its result is returned
/// with the connection.
pub(super) async fn accept<T, F: Future<Output = Result<T, Status>>>(
    mut socket: Box<dyn ByteStream>,
    local: &Local,
    admit: impl FnOnce(Hello) -> F,
) -> Result<(T, Opened), Status> {
    let accepting = async {
        let mut decoder = Decoder::default();
        let hello = receive_hello(&mut socket, &mut decoder).await??;
        let admitted = match Lane::try_from(hello.lane) {
            Ok(_) => admit(hello).await,
            Err(_) => Err(Status::unimplemented(format!("unknown lane {}", hello.lane))),
        };
        match admitted {
            Ok(admitted) => {
                send(&mut socket, kind::HELLO, &local.hello(hello.from, hello.lane())).await?;
                Ok((admitted, Opened { socket, decoder, hello }))
            }
            Err(refusal) => {
                // `true` marks the refusal as `unserved`: it tells the dialer that nothing was executed.
                send(&mut socket, kind::GOODBYE, &frame::failure(&refusal, true)).await?;
                socket.shutdown().await?;
                Err(refusal)
            }
        }
    };
    let limit = local.connector.connect_timeout;
    // `unless_silent` is a timeout that does not blame the peer for a pause of this process.
    unless_silent(limit, accepting).await.unwrap_or_else(|| Err(Status::deadline_exceeded(format!("no hello within {limit:?}"))))
}

async fn send(socket: &mut Box<dyn ByteStream>, kind: u8, message: &impl Message) -> io::Result<()> {
    let mut bytes = BytesMut::new();
    Header::of(kind).put(message, &mut bytes);
    socket.write_all(&bytes).await?;
    socket.flush().await
}

/// Reads the first frame. The inner `Err` is the peer's refusal; the outer one is a failure to read or decode the frame.
async fn receive_hello(socket: &mut Box<dyn ByteStream>, decoder: &mut Decoder) -> io::Result<Result<Hello, Status>> {
    loop {
        match decoder.next(HELLO_BYTES_MAX)? {
            Some((header, message)) if header.kind == kind::HELLO => return frame::decode(message).map(Ok),
            Some((header, message)) if header.kind == kind::GOODBYE => return Ok(Err(frame::status(frame::decode(message)?))),
            Some(_) => return Err(io::Error::new(io::ErrorKind::InvalidData, "the stream does not begin with a hello")),
            None if socket.read_buf(decoder.buffer()).await? == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            None => {}
        }
    }
}
