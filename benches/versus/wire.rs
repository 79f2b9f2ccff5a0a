//! gRPC on a bare HTTP/2 connection, to have as little overhead as possible between the load and the socket.
//!
//! A [`Channel`] is one connection, cheap to clone, with any number of concurrent calls. Each request is sent at once: one frame,
//! consisting of a five-byte prefix and a message, built by [`frame`]. A response is returned as the message's bytes, and [`fields`] reads
//! them without decoding the message, which is cheap enough to check every response of a load.
//!
//! ```text
//! let mut channel = Channel::connect("http://127.0.0.1:2379").await?;
//! let answer: PutResponse = channel.call("/etcdserverpb.KV/Put", &PutRequest { .. }).await?;
//! ```
//!
//! Caveats: no TLS, no compression, no deadlines; callers need their own timeouts.

pub use harness::lock;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
pub use harness::bench::Result;
use http::header::HeaderName;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use tokio::net::TcpStream;

/// Time limit of a [`call`], for example a compaction of half of all keys.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Flow-control window of one stream. The server waits when the window is full, so the window must be larger than the largest response.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of the whole connection. The server waits when the window is full.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Size of the prefix of every message: one flag byte and a four-byte length.
const FRAME_HEAD_BYTES: usize = 5;
/// The longest valid message. A longer message counts as invalid data.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The header in which etcd's clients send the token. HTTP/2 sends this header in full only once per connection, whereas `authorization` is
/// sent in full with each request.
const TOKEN: HeaderName = HeaderName::from_static("token");

/// One HTTP/2 connection.
#[derive(Clone)]
pub struct Channel {
    send: SendRequest<Bytes>,
    authority: Arc<str>,
    /// The token of a user.
    token: Option<HeaderValue>,
}

impl Channel {
    /// Connects to `http://host:port`, or `http://TOKEN@host:port` as the token's user. Must be called within a runtime, which then also
    /// drives the connection.
    pub async fn connect(endpoint: &str) -> Result<Self> {
        let authority = endpoint.strip_prefix("http://").ok_or_else(|| format!("{endpoint}: only http:// endpoints are supported"))?;
        let (token, authority) = match authority.trim_end_matches('/').split_once('@') {
            Some((token, authority)) => (Some(HeaderValue::from_str(token)?), authority),
            None => (None, authority.trim_end_matches('/')),
        };
        let tcp = TcpStream::connect(authority).await?;
        tcp.set_nodelay(true)?;
        let (send, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(tcp)
            .await?;
        tokio::spawn(async move {
            // A connection error can be ignored here, because it also fails the connection's streams, which report it.
            let _ = connection.await;
        });
        Ok(Self { send, authority: authority.into(), token })
    }

    /// Opens `count` connections, to the endpoints in turn.
    pub async fn connect_all(endpoints: &[String], count: usize) -> Result<Vec<Self>> {
        let mut channels = Vec::new();
        for endpoint in endpoints.iter().cycle().take(count) {
            channels.push(Self::connect(endpoint).await?);
        }
        if channels.is_empty() { Err("no endpoints".into()) } else { Ok(channels) }
    }

    /// The headers of every request to one method, such as `/etcdserverpb.KV/Put`.
    pub fn method(&self, path: &str) -> Request<()> {
        let uri = format!("http://{}{path}", self.authority);
        let request = Request::builder().method(Method::POST).uri(uri).header("content-type", "application/grpc");
        let mut request = request.header("te", "trailers").body(()).expect("an authority that connected and a path of ours make a URI");
        request.headers_mut().extend(self.token.iter().map(|token| (TOKEN, token.clone())));
        request
    }

    /// Sends one frame, waits for the response's single message and for status OK.
    pub async fn unary(&mut self, method: &Request<()>, frame: Bytes) -> Result<Bytes> {
        let (response, mut request) = self.start(method).await?;
        request.send_data(frame, true)?;
        let mut body = checked(response.await?)?.into_body();
        // Nearly always the whole response is in one chunk, which is then returned without copying.
        let mut first = Bytes::new();
        let mut whole = BytesMut::new();
        while let Some(chunk) = next_chunk(&mut body).await? {
            if first.is_empty() {
                first = chunk;
                continue;
            }
            if whole.is_empty() {
                whole.reserve(FRAME_HEAD_BYTES + message_length(&first)?.unwrap_or_default());
                whole.put_slice(&first);
            }
            whole.put_slice(&chunk);
        }
        check_status(body.trailers().await?.as_ref())?;
        let mut answer = if whole.is_empty() { first } else { whole.freeze() };
        match message_length(&answer)? {
            Some(length) if answer.len() == FRAME_HEAD_BYTES + length => Ok(answer.split_off(FRAME_HEAD_BYTES)),
            _ => Err(format!("an answer of {} bytes is not one message", answer.len()).into()),
        }
    }

    /// The same as [`unary`](Self::unary), for messages of any kind, outside measurements.
    pub async fn call<A: Message + Default>(&mut self, method: &str, request: &impl Message) -> Result<A> {
        let method = self.method(method);
        Ok(A::decode(self.unary(&method, frame(request)).await?)?)
    }

    /// Opens a bidirectional stream.
    pub async fn open(&mut self, method: &str) -> Result<(SendStream<Bytes>, Incoming)> {
        let (response, request) = self.start(&self.method(method)).await?;
        Ok((request, Incoming { response: Some(response), body: None, rest: Bytes::new() }))
    }

    async fn start(&mut self, method: &Request<()>) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        poll_fn(|context| self.send.poll_ready(context)).await?;
        Ok(self.send.send_request(method.clone(), false)?)
    }
}

/// The received messages of a stream.
pub struct Incoming {
    /// Pending until the response headers arrive; servers may send them only with the first message.
    response: Option<ResponseFuture>,
    body: Option<RecvStream>,
    /// Received bytes that were not returned yet.
    rest: Bytes,
}

impl Incoming {
    /// The next message; `None` once the server has ended the stream with status OK.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if let Some(response) = self.response.take() {
            self.body = Some(checked(response.await?)?.into_body());
        }
        let Some(body) = &mut self.body else { return Err("the stream had failed before".into()) };
        loop {
            if let Some(length) = message_length(&self.rest)?
                && self.rest.len() >= FRAME_HEAD_BYTES + length
            {
                self.rest.advance(FRAME_HEAD_BYTES);
                return Ok(Some(self.rest.split_to(length)));
            }
            let Some(chunk) = next_chunk(body).await? else { break };
            if self.rest.is_empty() {
                self.rest = chunk;
            } else {
                let mut joined = BytesMut::with_capacity(self.rest.len() + chunk.len());
                joined.put_slice(&self.rest);
                joined.put_slice(&chunk);
                self.rest = joined.freeze();
            }
        }
        check_status(body.trailers().await?.as_ref())?;
        if self.rest.is_empty() { Ok(None) } else { Err("the stream ended within a message".into()) }
    }
}

/// The next bytes of a response. They are released to the flow control at once, because the harness never limits the server.
async fn next_chunk(body: &mut RecvStream) -> Result<Option<Bytes>> {
    loop {
        let Some(chunk) = body.data().await.transpose()? else { return Ok(None) };
        body.flow_control().release_capacity(chunk.len())?;
        if !chunk.is_empty() {
            return Ok(Some(chunk));
        }
    }
}

fn checked(response: Response<RecvStream>) -> Result<Response<RecvStream>> {
    if response.status() != http::StatusCode::OK {
        return Err(format!("HTTP status {}", response.status()).into());
    }
    // A refused call has its status in the headers, and no body. A successful stream has no status yet.
    if response.headers().contains_key("grpc-status") {
        check_status(Some(response.headers()))?;
    }
    Ok(response)
}

fn check_status(trailers: Option<&HeaderMap>) -> Result<()> {
    let Some(trailers) = trailers else { return Err("an answer without a status".into()) };
    match trailers.get("grpc-status") {
        Some(status) if status == "0" => Ok(()),
        status => {
            let text =
                |value: Option<&http::HeaderValue>| value.map_or(String::new(), |value| String::from_utf8_lossy(value.as_bytes()).into());
            Err(format!("grpc-status {} {}", text(status), text(trailers.get("grpc-message"))).into())
        }
    }
}

/// The length of the message that begins here; `None` while its prefix is incomplete.
fn message_length(bytes: &[u8]) -> Result<Option<usize>> {
    let Some((&[flag, a, b, c, d], _)) = bytes.split_first_chunk::<FRAME_HEAD_BYTES>() else { return Ok(None) };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if flag != 0 || length > MESSAGE_BYTES_MAX {
        return Err(format!("a frame of {length} bytes with flag {flag}").into());
    }
    Ok(Some(length))
}

/// A message with its prefix, as it is sent.
pub fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(FRAME_HEAD_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).expect("our own messages are small"));
    message.encode(&mut frame).expect("the buffer grows");
    frame.freeze()
}

/// One field of a message: its number and value.
#[derive(Debug, PartialEq)]
pub enum Field<'a> {
    Number(u32, u64),
    Bytes(u32, &'a [u8]),
}

/// The top-level fields of an encoded message, in order; nested messages are not decoded.
pub fn fields(mut rest: &[u8]) -> impl Iterator<Item = Result<Field<'_>>> {
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let field = next_field(&mut rest);
        if field.is_err() {
            rest = &[];
        }
        Some(field)
    })
}

fn next_field<'a>(rest: &mut &'a [u8]) -> Result<Field<'a>> {
    let (number, kind) = decode_key(rest)?;
    match kind {
        WireType::Varint => Ok(Field::Number(number, decode_varint(rest)?)),
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(rest)?)?;
            let (bytes, after) = rest.split_at_checked(length).ok_or("a field longer than its message")?;
            *rest = after;
            Ok(Field::Bytes(number, bytes))
        }
        other => Err(format!("field {number} has wire type {other:?}").into()),
    }
}

/// Runs one future to completion on its own runtime.
pub fn block_on<T>(future: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

/// Runs `work` for at most `limit`. The error names the `action` that timed out.
pub async fn within<T>(limit: Duration, action: &str, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, work).await.map_err(|_| format!("{action}: timed out after {limit:?}"))?
}

/// Makes one unmeasured call on a new connection. `A` may be `()` if the response is not needed.
pub fn call<A: Message + Default>(endpoint: &str, method: &str, request: &impl Message) -> Result<A> {
    block_on(within(CALL_TIMEOUT, method, async { Channel::connect(endpoint).await?.call(method, request).await }))
}

#[cfg(test)]
#[allow(unused)] // See main.rs.
mod tests {
    use quorate::proto::etcdserverpb::{PutRequest, RangeResponse};

    use super::*;

    #[test]
    fn frames_and_their_fields() {
        let frame = frame(&PutRequest { key: "k".into(), value: "v".into(), lease: 300, ..Default::default() });
        assert_eq!(&frame[..], b"\0\0\0\0\x09\x0a\x01k\x12\x01v\x18\xac\x02");
        assert_eq!(message_length(&frame).unwrap(), Some(9));
        assert_eq!(message_length(&frame[..4]).unwrap(), None);
        let seen: Vec<_> = fields(&frame[5..]).map(|field| field.unwrap()).collect();
        assert_eq!(seen, [Field::Bytes(1, b"k"), Field::Bytes(2, b"v"), Field::Number(3, 300)]);
    }

    #[test]
    fn invalid_data_gives_one_error() {
        for bytes in [&b"\x0a\x05k"[..], b"\x0a", b"\x08\xff", b"\x0d\0\0\0\0", b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff"] {
            let seen: Vec<_> = fields(bytes).collect();
            assert_eq!(seen.len(), 1);
            assert!(seen[0].is_err());
        }
        assert!(message_length(b"\x01\0\0\0\0").is_err());
        assert!(message_length(b"\0\xff\xff\xff\xff").is_err());
        assert_eq!(fields(&RangeResponse::default().encode_to_vec()).count(), 0);
    }
}
