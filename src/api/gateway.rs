//! The JSON gateway: etcd's API over HTTP and JSON, for clients without gRPC.
//!
//! ```text
//! $ curl -d '{"key":"Zm9v","value":"YmFy"}' http://127.0.0.1:2379/v3/kv/put
//! {"header":{"cluster_id":"14841639068965178418","member_id":"10276657743932975437","revision":"2","raft_term":"2"}}
//! ```
//!
//! Each request becomes a gRPC call to this same server ([`call`]), so a method's behaviour, authorization and metrics are defined in one
//! place. This module only translates between JSON and protobuf; to *print* a response is to convert it to JSON.
//!
//! ```text
//! POST /v3/kv/put  ->  routes: the method  ->  values: the body's JSON  ->  PutRequest  ->  call
//!                                             {"header":{..}}           <-  PutResponse <-
//! ```
//!
//! | | |
//! |---|---|
//! | errors | `{"code":3,"message":"etcdserver: key is not provided"}`, with the HTTP status that corresponds to the code |
//! | response streams | one `{"result":..}` per line and HTTP chunk, and a final `{"error":..}` if the stream fails |
//! | request streams | consecutive JSON values. An invalid value closes the request stream, but not the response stream |
//! | headers | [`metadata`] |
//! | WebSocket | [`websocket`] |
//!
//! Responses match etcd 3.7 byte for byte, except that there is never a space after a comma (some etcd builds print one).
//!
//! # Invariants
//! - A request value is limited to the base64 size of the largest message, and counts against the memory limits while it is received
//!   ([`requests`]).
//! - Messages above [`CONVERT_INLINE_MAX`] are converted one at a time on a blocking thread, so they do not delay other work. Such a
//!   response is not printed until the connection has room for it.
//! - A call is cancelled when its client disconnects. Over HTTP/1, however, the end of the input may also mean that the client has only
//!   closed its sending side. So the end of the input cancels only [open-ended](Route::is_open_ended) calls, such as a watch or a lock.
//!   Other calls are still answered, unless the transport finds that the client has gone.
//!
//! # Caveats
//! - A *large* response, one of more than [`PIECE_BYTES`], is [printed](printer) as it arrives. If the call fails midway, the JSON is
//!   truncated and followed by the error.
//! - Over HTTP/1.1, each message of a stream is normally sent as one chunk. A chunk begins with its length, so the message's JSON is first
//!   [collected](Framing) in memory. Streams that send the same JSON [share](pieces) one copy.
//! - A gateway call costs more than a gRPC call, because its messages are converted and pass through a second connection.
//! - The error message for a value of the wrong type differs from etcd's.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream;
use h2::SendStream;
use http::header::{CONTENT_TYPE, LOCATION, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::body::{Chunk, EndOfInput, JSON, PIECE, RequestBody, ResponseBody, respond};
use super::grpc::{MESSAGE_OVERHEAD, PREFIX, send_all};
use super::limits::{ConnectionUsage, Payload};
use super::{PipeServer, status};
use crate::budget::memory::{Charge, Queued, guarded};
use crate::error::Result;

mod call;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod metadata;
mod pieces;
mod printer;
mod requests;
mod routes;
#[cfg(test)]
mod tests;
mod values;
mod websocket;

use call::{Call, Reply};
use pieces::UnsentPieces;
use printer::{PIECE_BYTES, Printer};
use requests::Requests;
use routes::Route;
pub(super) use websocket::upgrade;

/// Allowance for JSON overhead other than base64: field names, numbers and whitespace.
const JSON_OVERHEAD: usize = 64 << 10;

/// Messages up to this size are converted inline. Larger ones could delay other connections and Raft, so they go to a blocking thread.
const CONVERT_INLINE_MAX: usize = 64 << 10;

/// Approximate JSON bytes per byte of a message, due to base64, field names and decimal numbers.
const JSON_EXPANSION: usize = 2;

/// The only metadata that a response carries.
const METADATA: (HeaderName, HeaderValue) =
    (HeaderName::from_static("grpc-metadata-content-type"), HeaderValue::from_static("application/grpc"));

/// A message up to this size may always be joined in memory, to be sent as one chunk or WebSocket message.
const JOINED_BYTES_MAX: usize = 16 << 20;

/// How a large message is sent. A message is *large* if it exceeds [`PIECE_BYTES`], and is then printed in *pieces* of that size. A
/// response body is sent in *parts*: chunks of HTTP/1.1, or messages of a WebSocket. The framing maps the pieces to parts.
///
/// The WebSocket code selects its framing by adding this value to the request's extensions.
#[derive(Clone, Copy)]
enum Framing {
    /// Each piece is a part, and is sent as soon as it is printed.
    Pieces,
    /// The pieces are joined into one part. They are sent as `Pieces` instead if two conditions both hold: the message exceeds
    /// [`JOINED_BYTES_MAX`], and its JSON might take more than half of the memory pool for clients.
    Chunks,
    /// The pieces are joined into one part. A message beyond [`JOINED_BYTES_MAX`] is rejected.
    WebSocket,
}

/// Serves the paths under `/v3/`.
pub(crate) struct Gateway {
    routes: &'static BTreeMap<&'static str, Route>,
    server: PipeServer,
    /// Maximum size of a request value, in bytes.
    limit: usize,
    /// Limits concurrent conversions on blocking threads.
    permits: Arc<Semaphore>,
    unsent: UnsentPieces,
}

impl Gateway {
    /// # Errors
    /// If a method descriptor cannot be loaded.
    pub fn new(server: PipeServer, max_request_bytes: usize) -> Result<Self> {
        // Base64 turns three bytes into four.
        let limit = (max_request_bytes + MESSAGE_OVERHEAD) / 3 * 4 + JSON_OVERHEAD;
        Ok(Gateway { routes: routes::routes()?, server, limit, permits: Arc::new(Semaphore::new(1)), unsent: UnsentPieces::default() })
    }

    /// Returns the canonical form of a gateway path, or `None` for any other path. etcd 3.3's `/v3beta/` prefix is also accepted.
    pub(super) fn path(path: &str) -> Option<Cow<'_, str>> {
        match path.strip_prefix("/v3beta/") {
            Some(rest) => Some(format!("/v3/{rest}").into()),
            None => (path == "/v3" || path.starts_with("/v3/")).then_some(path.into()),
        }
    }

    /// Handles a request for a path returned by [`path`](Self::path).
    pub(super) async fn answer(&self, path: &str, request: Request<RequestBody>, usage: &Arc<ConnectionUsage>) -> Response<ResponseBody> {
        if let Some(clean) = clean(path) {
            return moved(&clean);
        }
        let Some(route) = self.routes.get(path) else { return failed(&Status::not_found("Not Found")) };
        if request.method() != Method::POST {
            return failed(&Status::unimplemented("Method Not Allowed"));
        }

        // Only HTTP/1 requests have an `EndOfInput`, which fires when the client disconnects or closes its sending side. That cancels an
        // open-ended call, both before and during its response.
        let Some(EndOfInput(end)) = request.extensions().get::<EndOfInput>().filter(|_| route.is_open_ended()).cloned() else {
            return self.respond(route, request, usage).await;
        };
        match end.run_until_cancelled(self.respond(route, request, usage)).await {
            Some(response) => response.map(|body| match body {
                ResponseBody::Stream { parts, is_pinned } => {
                    ResponseBody::Stream { parts: parts.take_until(end.cancelled_owned()).boxed(), is_pinned }
                }
                whole => whole,
            }),
            None => failed(&Status::cancelled("context canceled")),
        }
    }

    async fn respond(&self, route: &Route, request: Request<RequestBody>, usage: &Arc<ConnectionUsage>) -> Response<ResponseBody> {
        let framing = match request.extensions().get() {
            Some(framing) => *framing,
            // Each part becomes one chunk, and clients such as etcd3gw take each chunk of a stream for one message.
            None if route.returns_stream() && request.version() == Version::HTTP_11 => Framing::Chunks,
            None => Framing::Pieces,
        };
        let call = match self.call(route, request, usage).await {
            Ok(call) => call,
            Err(status) => return failed(&status),
        };

        let printing = Printing {
            call,
            route: route.clone(),
            usage: usage.clone(),
            permits: self.permits.clone(),
            unsent: self.unsent.clone(),
            framing,
            large: None,
        };
        if route.returns_stream() { printing.stream().await } else { printing.message().await.unwrap_or_else(|status| failed(&status)) }
    }

    async fn call(&self, route: &Route, request: Request<RequestBody>, usage: &Arc<ConnectionUsage>) -> Result<Call, Status> {
        let (head, body) = request.into_parts();
        let mut metadata = metadata::metadata(&head.headers)?;
        // The call reaches the server over an in-process pipe, without the client's certificate. If that certificate is read-only, say so
        // in a header.
        if usage.certificate().is_some_and(|certificate| certificate.is_read_only()) {
            metadata.insert(super::methods::READ_ONLY_CALLER, http::HeaderValue::from_static("true"));
        }

        let mut requests = Requests::new(body, self.limit, usage);
        let path = route.grpc_path();
        if route.takes_stream() {
            // The closure below sends the requests: `send` is the request stream of the gRPC call, and `pipe` has the counters of its
            // in-process connection.
            let route = route.clone();
            let permits = self.permits.clone();
            return Call::start(&self.server, usage, &path, metadata, |send, pipe| forward(permits, route, requests, pipe, send)).await;
        }

        // As in etcd, an empty body is an empty message, and any data after the first value is ignored.
        let may_idle = false;
        let json = requests.next(may_idle).await?.unwrap_or_else(|| Bytes::from_static(b"{}"));
        // Discard the rest only for HTTP/1, which `EndOfInput` identifies, because it cannot reuse a connection with an unread body. The
        // body of a WebSocket, in contrast, lasts until the socket closes.
        if head.extensions.get::<EndOfInput>().is_some() {
            requests.discard_rest().await;
        }

        let message = encode(&self.permits, route, json).await?;
        let send = |mut send: SendStream<Bytes>, _| async move {
            // A send error surfaces in the response.
            let _ = send.send_data(message, true);
        };
        Call::start(&self.server, usage, &path, metadata, send).await
    }
}

/// Converts the responses of a call to consecutive parts of an HTTP body.
struct Printing {
    call: Call,
    route: Route,
    usage: Arc<ConnectionUsage>,
    permits: Arc<Semaphore>,
    unsent: UnsentPieces,
    framing: Framing,
    /// Set while a large message is being printed: its printer, the number of bytes left to read, and the memory accounting for the
    /// printer's buffer.
    large: Option<(Printer, usize, Charge)>,
}

impl Printing {
    /// Responds with the call's single message.
    async fn message(mut self) -> Result<Response<ResponseBody>, Status> {
        // A large message is printed in pieces, by the code that also prints streams.
        if self.call.peek_large().await?.is_some() {
            return self.respond().await;
        }

        let Printing { mut call, route, usage, permits, .. } = self;
        let reply = call.next().await?.ok_or_else(|| Status::internal("the call has no response"))?;
        // Read on to the call's status, which follows the message and may still be an error.
        while call.next().await?.is_some() {}
        drop(call);

        // Unless the response is printed inline, first wait until the connection has room for it, and count its JSON until that is sent.
        let mut held = None;
        if reply.message.len() > CONVERT_INLINE_MAX {
            usage.room(Payload::Response).await;
            held = Some(usage.hold(Payload::Response, reply.message.len() * JSON_EXPANSION));
        }
        let json = print(&permits, &route, reply).await?;
        let mut response = Response::new(ResponseBody::Whole { bytes: json.into(), held });
        response.headers_mut().extend([(CONTENT_TYPE, JSON), METADATA]);
        Ok(response)
    }

    /// Streams the call's messages as they arrive. The response head waits for the first message, because an early error sets the HTTP
    /// status.
    async fn stream(self) -> Response<ResponseBody> {
        let refuse = |status: Status| respond(http_status(status.code()), JSON, error_line(&status)).map(ResponseBody::whole);
        self.respond().await.unwrap_or_else(refuse)
    }

    /// # Errors
    /// The call's status, if it fails before the first part of the body is ready.
    async fn respond(mut self) -> Result<Response<ResponseBody>, Status> {
        let Some(first) = self.next().await? else { return Ok(Response::new(ResponseBody::whole(Bytes::new()))) };
        // A response that ends by itself, such as a range or a snapshot, may keep a revision from being compacted while it is sent.
        // `is_pinned` makes the transport give up on a client that stops reading it.
        let is_pinned = !self.route.takes_stream() && !self.route.is_open_ended();
        let rest = stream::unfold(Some(self), |printing| async move {
            let mut printing = printing?;
            match printing.next().await.transpose()? {
                Ok(part) => Some((part, Some(printing))),
                Err(status) => Some((Bytes::from(error_line(&status)).into(), None)),
            }
        });
        let mut response = Response::new(ResponseBody::Stream { parts: stream::iter([first]).chain(rest).boxed(), is_pinned });
        response.headers_mut().extend([(CONTENT_TYPE, JSON), METADATA]);
        Ok(response)
    }

    /// Returns the next part of the body. Returns `None` once the call has succeeded.
    async fn next(&mut self) -> Result<Option<Chunk>, Status> {
        if self.large.is_none()
            && let Some(len) = self.call.peek_large().await?
        {
            match self.framing {
                Framing::WebSocket if len > JOINED_BYTES_MAX => {
                    return Err(Status::resource_exhausted(format!(
                        "grpc: received message larger than max ({len} vs. {JOINED_BYTES_MAX})"
                    )));
                }
                // The message exceeds `JOINED_BYTES_MAX`, and its JSON might take more than half of the memory pool. So do not collect it,
                // but send it piece by piece, below.
                Framing::Chunks if len > JOINED_BYTES_MAX.max(self.usage.account.memory.bytes() / 2 / JSON_EXPANSION) => {}
                Framing::Chunks | Framing::WebSocket => return self.join_pieces(len).await.map(Some),
                Framing::Pieces => {}
            }
        }
        // Send a small message, or the next piece of a large one, as a part of its own. It counts against the connection's memory until it
        // is sent, unless it is small and the socket is writable.
        Ok(self.next_piece().await?.map(|piece| self.usage.counted_unless_small(Payload::Message, piece.into()).into()))
    }

    /// Prints a large message of `len` bytes as one part. Its pieces count against the memory limits until they are sent, so slow readers
    /// cannot pile up such parts.
    async fn join_pieces(&mut self, len: usize) -> Result<Chunk, Status> {
        // Reserve memory for all of the JSON; each printed piece then takes over its share of the reservation. The call is not polled
        // during this wait, so no more of the message is buffered.
        let mut unprinted = self.usage.account.admit(Queued::Conversions, len * JSON_EXPANSION).await.map_err(status)?;
        let mut chunk = Chunk::default();
        while let Some(json) = self.next_piece().await? {
            let piece = self.unsent.share(json, &self.usage.account);
            unprinted.resize(unprinted.bytes().saturating_sub(piece.len()));
            chunk.push(piece);
            // `large` is cleared after the message's last piece.
            if self.large.is_none() {
                break;
            }
        }

        self.call.shrink_buffer();
        Ok(chunk)
    }

    /// Prints a small message, or the next piece of a large one. Returns `None` once the call has succeeded.
    async fn next_piece(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let is_beginning = self.large.is_none();
        if is_beginning && let Some(len) = self.call.peek_large().await? {
            // Skip gRPC's length prefix.
            self.call.read(PREFIX).await?;
            // The charge for the printer's buffer starts at 0, and is resized after each piece.
            self.large = Some((Printer::new(self.route.output(), len), len, self.usage.account.charge(Queued::Reads, 0)));
        }
        let json = match self.large.take() {
            Some((mut printer, left, mut counted)) => {
                let chunk = self.call.read(left.min(PIECE_BYTES)).await?;
                let left = left - chunk.message.len();
                // `PIECE_BYTES` exceeds the inline limit, so even a short last piece is printed on a blocking thread.
                let (json, printer) = convert(&self.permits, PIECE_BYTES, move || (printer.print(&chunk.message), printer)).await?;
                counted.resize(printer.buffered());
                self.large = (left > 0).then_some((printer, left, counted));
                json?
            }
            None => match self.call.next().await? {
                Some(reply) => print(&self.permits, &self.route, reply).await?,
                None => return Ok(None),
            },
        };

        if !self.route.returns_stream() {
            return Ok(Some(json));
        }
        // Each message of a stream is wrapped in `{"result":..}`. Its first piece opens the wrapper, and its last piece closes it.
        let before: &[u8] = if is_beginning { b"{\"result\":" } else { b"" };
        let after: &[u8] = if self.large.is_none() { b"}\n" } else { b"" };
        Ok(Some([before, &escape_html(json), after].concat()))
    }
}

/// Forwards the requests in a body as they arrive.
async fn forward(permits: Arc<Semaphore>, route: Route, mut requests: Requests, pipe: Arc<ConnectionUsage>, mut send: SendStream<Bytes>) {
    // A client may pause between requests for as long as it likes.
    let may_idle = true;
    loop {
        let json = match requests.next(may_idle).await {
            Ok(Some(json)) => json,
            // The request was refused for lack of memory. End the call, or a watch stream would stay open without the requested watch.
            Err(status) if status.code() == Code::Unavailable => return send.send_reset(h2::Reason::CANCEL),
            // The end of the body and an invalid value both close only the request stream.
            Ok(None) | Err(_) => break,
        };
        let Ok(message) = encode(&permits, &route, json).await else { break };
        if send_all(&mut send, message, &pipe).await.is_err() {
            return;
        }
    }
    // An error means that the call has already finished.
    let _ = send.send_data(Bytes::new(), true);
}

/// Converts a message of `len` bytes: inline if it is small, otherwise on a blocking thread once a permit is available.
async fn convert<T: Send + 'static>(permits: &Arc<Semaphore>, len: usize, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    if len <= CONVERT_INLINE_MAX {
        return Ok(work());
    }
    // Wait for the permit in a separate task. This future is not polled while its client does not read, so if it waited itself, it could be
    // granted the permit and never release it.
    let permit = permits.clone().acquire_owned();
    let converting = AbortOnDropHandle::new(tokio::spawn(async move {
        let permit = permit.await;
        // The thread holds the permit until it finishes, even if the client disconnects.
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await
    }));
    converting.await.flatten().map_err(|err| Status::internal(format!("failed to convert a message: {err}")))
}

/// Converts a JSON request to a gRPC message. The request's memory stays counted for as long as `json` lives, so the message holds on to
/// `json` until the server has received it.
async fn encode(permits: &Arc<Semaphore>, route: &Route, json: Bytes) -> Result<Bytes, Status> {
    let route = route.clone();
    let encoded = convert(permits, json.len(), move || route.request(&json).map(|message| guarded(message, json))).await?;
    encoded.map_err(Status::invalid_argument)
}

async fn print(permits: &Arc<Semaphore>, route: &Route, reply: Reply) -> Result<Vec<u8>, Status> {
    let route = route.clone();
    convert(permits, reply.message.len(), move || route.response(reply.message)).await?
}

/// In etcd, streams go through Go's `encoding/json`, which escapes HTML characters.
fn escape_html(json: Vec<u8>) -> Vec<u8> {
    // 0xe2 is the first byte of U+2028 and U+2029 in UTF-8.
    if !json.iter().any(|byte| matches!(byte, b'<' | b'>' | b'&' | 0xe2)) {
        return json;
    }
    let text = String::from_utf8_lossy(&json);
    let pairs = [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")];
    pairs.into_iter().fold(text.into_owned(), |text, (from, to)| text.replace(from, to)).into_bytes()
}

/// Formats an error as JSON, in the field order of `google.rpc.Status` and omitting defaults.
fn status_json(status: &Status) -> String {
    let code = (status.code() != Code::Ok).then(|| format!("\"code\":{}", status.code() as i32));
    let message = (!status.message().is_empty()).then(|| format!("\"message\":{}", serde_json::Value::from(status.message())));
    format!("{{{}}}", code.into_iter().chain(message).collect::<Vec<_>>().join(","))
}

fn error_line(status: &Status) -> String {
    let error = escape_html(status_json(status).into_bytes());
    format!("{{\"error\":{}}}\n", String::from_utf8_lossy(&error))
}

fn failed(status: &Status) -> Response<ResponseBody> {
    let mut response = respond(http_status(status.code()), JSON, status_json(status)).map(ResponseBody::whole);
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::from_str(status.message())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, message);
    }
    response
}

fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Normalizes a path that has empty, `.` or `..` segments, or is `/v3` without the trailing slash. Returns `None` if it is already clean.
fn clean(path: &str) -> Option<String> {
    let mut kept: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = kept.pop(),
            segment => kept.push(segment),
        }
    }
    let is_folder = path.ends_with('/') || kept == ["v3"];
    let clean = format!("/{}{}", kept.join("/"), if is_folder && !kept.is_empty() { "/" } else { "" });
    (clean != path).then_some(clean)
}

fn moved(path: &str) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::whole(Bytes::new()));
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    if let Ok(location) = HeaderValue::from_str(path) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}
