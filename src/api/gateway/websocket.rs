//! The gateway over WebSocket, for web pages and for programs that send further requests while reading a response stream.
//!
//! ```text
//! GET /v3/watch, Upgrade: websocket   -> 101
//! {"create_request":{"key":"Zm9v"}}   ->    each message is one JSON value of the request body
//!                                     <- {"result":{"header":{..},"created":true}}     each line of the response body is one message
//! ```
//!
//! The upgrade request is a GET, but the gateway handles the call as a POST, as etcd does. The token is passed as `Authorization` or,
//! because a web page cannot set headers here, as the subprotocol `Bearer, TOKEN` or a cookie named `token`.
//!
//! # Invariants
//! - The *session*, which is the future that serves an upgraded connection, runs in that connection's task. It stops when the connection
//!   closes, the call finishes, or the client closes the WebSocket.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::SplitSink;
use futures_util::{SinkExt, StreamExt, stream};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response};
use http_body_util::{BodyExt, StreamBody};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::super::grpc::STREAM_STALL;
use super::super::limits::ConnectionUsage;
use super::{Chunk, Framing, Gateway, PIECE, ResponseBody};
use crate::api::upgrade::{Session, switching_to};
use crate::telemetry::metrics::CloseReason;
use crate::util::silence::unless_silent;

/// Maximum size of a client message. It is small because a message is buffered before it can be counted against the memory limits. Larger
/// requests must use plain HTTP.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Size of the read buffer, which even an idle session holds.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// How long a client that has closed the WebSocket may take to accept the reply.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const BEARER: &str = "Bearer";

/// The `Sec-WebSocket-Key` of an upgrade request; `None` for any other request. tungstenite's own check refuses requests that etcd
/// accepts: repeated headers, and HTTP/1.0, which nginx sends by default.
fn key(headers: &HeaderMap) -> Option<&HeaderValue> {
    let has = |name: HeaderName, wanted: &str| {
        let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        values.flat_map(|value| value.split(',')).any(|value| value.trim().eq_ignore_ascii_case(wanted))
    };
    let asks = has(CONNECTION, "upgrade") && has(UPGRADE, "websocket") && has(SEC_WEBSOCKET_VERSION, "13");
    if asks { headers.get(SEC_WEBSOCKET_KEY) } else { None }
}

/// The client's token, from the first of these that has one: the cookie, the subprotocol, the `Authorization` header.
fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let cookies = text(COOKIE).into_iter().flat_map(|cookies| cookies.split(';'));
    let in_cookie = cookies.filter_map(|cookie| cookie.trim().strip_prefix("token=")).next();
    let in_protocol = || Some(text(SEC_WEBSOCKET_PROTOCOL)?.strip_prefix(BEARER)?.trim_start().strip_prefix(',')?.trim());
    match in_cookie.or_else(in_protocol) {
        Some(token) => HeaderValue::try_from(format!("{BEARER} {token}")).ok(),
        None => headers.get(AUTHORIZATION).cloned(),
    }
}

/// Handles a WebSocket upgrade request; returns `None` for any other request. The [`Session`] is in the response's extensions.
pub(in crate::api) fn upgrade<B>(
    gateway: &Arc<Gateway>,
    path: &str,
    request: &mut Request<B>,
    usage: &Arc<ConnectionUsage>,
) -> Option<Response<ResponseBody>> {
    if request.method() != Method::GET {
        return None;
    }
    let key = key(request.headers())?;

    let mut response = switching_to("websocket");
    let headers = response.headers_mut();
    headers.insert(SEC_WEBSOCKET_ACCEPT, HeaderValue::try_from(derive_accept_key(key.as_bytes())).ok()?);
    // A browser expects the server to select one of the offered subprotocols. Select `Bearer`, without the token.
    if request.headers().get(SEC_WEBSOCKET_PROTOCOL).is_some_and(|protocol| protocol.as_bytes().starts_with(BEARER.as_bytes())) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }

    // Prepare the POST request that the gateway will answer. The client's messages become its body.
    let mut call = Request::builder().method(Method::POST).uri(request.uri().clone()).extension(Framing::WebSocket);
    if let (Some(headers), Some(token)) = (call.headers_mut(), authorization(request.headers())) {
        headers.insert(AUTHORIZATION, token);
    }
    let gateway = gateway.clone();
    let path = path.to_owned();
    let usage = usage.clone();
    let upgraded = hyper::upgrade::on(request);
    let session: BoxFuture<'static, ()> = Box::pin(async move {
        let Ok(upgraded) = upgraded.await else { return };
        let config = WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES);
        let config = config.max_message_size(Some(MESSAGE_BYTES_MAX)).max_frame_size(Some(MESSAGE_BYTES_MAX));
        let socket = WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
        run(&gateway, &path, call, &usage, socket).await;
    });
    response.extensions_mut().insert(Session::new(session));
    Some(response)
}

type Socket = WebSocketStream<TokioIo<hyper::upgrade::Upgraded>>;

/// Feeds the client's messages to the gateway as the body of `call`, and sends each line of the response back as a message.
async fn run(gateway: &Gateway, path: &str, call: http::request::Builder, usage: &Arc<ConnectionUsage>, socket: Socket) {
    let (mut sink, mut messages) = socket.split();
    // The capacity is 1, so the next message is read only after the call has consumed the previous message.
    let (requests, values) = mpsc::channel::<Bytes>(1);

    let read = async {
        while let Some(Ok(message)) = messages.next().await {
            let value = match message {
                Message::Text(text) => Bytes::from(text),
                Message::Binary(bytes) => bytes,
                Message::Close(_) => break,
                _ => continue,
            };
            // A call that accepts no more requests may still respond. Keep reading, to detect a disconnect.
            let _ = requests.send(value).await;
        }
    };

    let answer = async {
        let values = stream::unfold(values, |mut values| async move { Some((values.recv().await?, values)) });
        // The newline terminates values that are not self-delimiting, such as numbers.
        let frames =
            values.flat_map(|value| stream::iter([value, Bytes::from_static(b"\n")])).map(|bytes| Ok(http_body::Frame::data(bytes)));
        let Ok(call) = call.body(StreamBody::new(frames).boxed_unsync()) else { return };
        let sent = match gateway.answer(path, call, usage).await.into_body() {
            // `_held` counts the body against the memory limits until it is sent.
            ResponseBody::Whole { bytes, held: _held } => send_line(&mut sink, bytes.into(), false, usage).await,
            ResponseBody::Stream { parts: mut lines, is_pinned } => loop {
                let Some(line) = lines.next().await else { break Ok(()) };
                if let Err(err) = send_line(&mut sink, line, is_pinned, usage).await {
                    break Err(err);
                }
            },
        };
        if sent.is_ok() {
            let _ = sink.close().await;
        }
    };

    tokio::select! {
        () = read => {}
        () = answer => return,
    }
    // Send the reply to the client's close frame, without which a browser reports an error. tungstenite does not flush its last frame.
    let Ok(mut socket) = sink.reunite(messages) else { return };
    let reply = async {
        let _ = SinkExt::flush(&mut socket).await;
        AsyncWriteExt::flush(socket.get_mut()).await
    };
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, reply).await;
}

/// Sends a line as one message, in small frames so that little is buffered. `is_pinned` marks the response to a read that holds up
/// compaction until it is sent. For such a response, the connection is closed if a frame cannot be sent within `STREAM_STALL`.
async fn send_line(sink: &mut SplitSink<Socket, Message>, mut line: Chunk, is_pinned: bool, usage: &ConnectionUsage) -> Result<(), Error> {
    let mut kind = Data::Text;
    loop {
        let mut payload = line.copy_to_bytes(line.remaining().min(PIECE));
        let is_last = !line.has_remaining();
        if is_last {
            // Drop the line's final newline.
            payload.truncate(payload.trim_ascii_end().len());
        }

        let sending = sink.send(Message::Frame(Frame::message(payload, OpCode::Data(kind), is_last)));
        let sent = if is_pinned { unless_silent(STREAM_STALL, sending).await } else { Some(sending.await) };
        let Some(sent) = sent else {
            usage.close(CloseReason::StalledRead);
            return Err(Error::ConnectionClosed);
        };
        sent?;

        if is_last {
            return Ok(());
        }
        kind = Data::Continue;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(HeaderName, &'static str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect()
    }

    #[test]
    fn upgrade_requires_all_headers() {
        let mut asked = headers(&[
            (CONNECTION, "keep-alive, Upgrade"),
            (UPGRADE, "WebSocket"),
            (SEC_WEBSOCKET_VERSION, "13"),
            (SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ=="),
        ]);
        assert!(key(&asked).is_some());
        asked.remove(UPGRADE);
        assert!(key(&asked).is_none());
    }

    #[test]
    fn token_is_read_from_header_subprotocol_or_cookie() {
        let of = |pairs: &[(HeaderName, &'static str)]| authorization(&headers(pairs));
        let token = Some(HeaderValue::from_static("Bearer a.7"));
        assert_eq!(of(&[(AUTHORIZATION, "a.7")]), Some(HeaderValue::from_static("a.7")));
        assert_eq!(of(&[(SEC_WEBSOCKET_PROTOCOL, "Bearer, a.7")]), token);
        assert_eq!(of(&[(SEC_WEBSOCKET_PROTOCOL, "Bearer,a.7"), (AUTHORIZATION, "b")]), token);
        assert_eq!(of(&[(COOKIE, "x=y; token=a.7"), (SEC_WEBSOCKET_PROTOCOL, "Bearer, b")]), token);
        assert_eq!(of(&[(SEC_WEBSOCKET_PROTOCOL, "json")]), None);
    }
}
