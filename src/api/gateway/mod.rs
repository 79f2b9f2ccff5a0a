//! The JSON gateway: etcd's API for those who have no gRPC, only HTTP and JSON.
//!
//! ```text
//! $ curl -d '{"key":"Zm9v","value":"YmFy"}' http://127.0.0.1:2379/v3/kv/put
//! {"header":{"cluster_id":"14841639068965178418","member_id":"10276657743932975437","revision":"2","raft_term":"2"}}
//! ```
//!
//! Each request becomes a gRPC call to this server itself ([`call`]), so that what a method does, who may call it and how it is counted is
//! decided in one place. Here is only what surrounds that:
//!
//! ```text
//! POST /v3/kv/put  ->  routes: the method  ->  values: the body's JSON  ->  PutRequest  ->  call
//!                                             {"header":{..}}           <-  PutResponse <-
//! ```
//!
//! | | |
//! |---|---|
//! | errors | `{"code":3,"message":"etcdserver: key is not provided"}`, with the HTTP status that belongs to the code |
//! | streams of responses | `{"result":..}`, one a line, and `{"error":..}` at the end of one that fails |
//! | streams of requests | JSON values, one after the other. An invalid one ends the requests, not the responses |
//! | headers | [`metadata`] |
//! | WebSocket | [`websocket`] |
//!
//! Answers are those of etcd 3.7 to the byte. Only the space behind commas, which etcd prints in some builds and not in others, is never
//! there.
//!
//! # Invariants
//! - A request's value has no more bytes than the largest message has in base64, and is counted while it comes ([`requests`]).
//! - A response of some size waits for its turn: as long as the connection has no room for it, it is not printed. Large messages, of requests
//!   too, are converted one at a time, on a thread where they hold up nobody.
//! - When a client goes away, its call ends.
//!
//! # Caveats
//! - A response of more than [`RESPONSE_MAX`](call::RESPONSE_MAX) bytes is refused: ask for less with `limit`, or by gRPC.
//! - A call costs more than by gRPC: its messages are converted, and pass a second connection.
//! - The text of an error about a value of the wrong type is another one than etcd's.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream;
use h2::SendStream;
use http::header::{CONTENT_TYPE, LOCATION, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use super::grpc::{MESSAGE_OVERHEAD, Router, send_all};
use super::http::body::{PIECE, RequestBody, ResponseBody};
use super::limits::ConnectionUsage;
use crate::error::Result;

mod call;
#[cfg(fuzzing)]
pub(crate) mod fuzz;
mod metadata;
mod requests;
mod routes;
#[cfg(test)]
mod tests;
mod values;
mod websocket;

use call::{Call, Reply};
use requests::Requests;
use routes::Route;
pub(super) use websocket::upgrade;

/// What JSON may add to a message besides base64: names, numbers, space.
const JSON_OVERHEAD: usize = 64 << 10;

/// Messages up to this size are converted at once. Larger ones could delay other connections, and Raft, and go to another thread.
const CONVERT_AT_ONCE_MAX: usize = 64 << 10;

/// Printed bytes for each byte of a message, roughly: base64, names, numbers in decimal.
const PRINTED: usize = 2;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The metadata of a response, of which there is no more than that.
const METADATA: (HeaderName, HeaderValue) =
    (HeaderName::from_static("grpc-metadata-content-type"), HeaderValue::from_static("application/grpc"));

/// Answers the paths below `/v3/`.
pub(crate) struct Gateway {
    routes: &'static BTreeMap<&'static str, Route>,
    router: Arc<Router>,
    /// Bytes of a request's value.
    limit: usize,
    /// For converting large messages.
    turns: Arc<Semaphore>,
}

impl Gateway {
    /// # Errors
    /// When the methods cannot be described.
    pub fn new(router: Arc<Router>, max_request_bytes: usize) -> Result<Self> {
        let limit = (max_request_bytes + MESSAGE_OVERHEAD) / 3 * 4 + JSON_OVERHEAD;
        Ok(Gateway { routes: routes::routes()?, router, limit, turns: Arc::new(Semaphore::new(1)) })
    }

    /// The gateway's form of a path, if it is one of its paths. That of etcd 3.3, which began with `/v3beta/`, is one.
    pub(super) fn path(path: &str) -> Option<Cow<'_, str>> {
        match path.strip_prefix("/v3beta/") {
            Some(rest) => Some(format!("/v3/{rest}").into()),
            None => (path == "/v3" || path.starts_with("/v3/")).then_some(path.into()),
        }
    }

    /// Answers a request for a path that [`path`](Self::path) has returned.
    pub(super) async fn answer(&self, path: &str, request: Request<RequestBody>, usage: &Arc<ConnectionUsage>) -> Response<ResponseBody> {
        if let Some(clean) = clean(path) {
            return moved(&clean);
        }
        let Some(route) = self.routes.get(path) else { return failed(&Status::not_found("Not Found")) };
        if request.method() != Method::POST {
            return failed(&Status::unimplemented("Method Not Allowed"));
        }
        match self.call(route, request, usage).await {
            Ok(call) if route.returns_stream() => self.stream(route, call).await,
            Ok(call) => self.message(route, call, usage).await.unwrap_or_else(|status| failed(&status)),
            Err(status) => failed(&status),
        }
    }

    async fn call(&self, route: &Route, request: Request<RequestBody>, usage: &Arc<ConnectionUsage>) -> Result<Call, Status> {
        let (head, body) = request.into_parts();
        let metadata = metadata::metadata(&head.headers)?;
        let mut requests = Requests::new(body, self.limit, usage);
        let path = route.grpc_path();
        if route.takes_stream() {
            let (route, turns, used) = (route.clone(), self.turns.clone(), usage.clone());
            return Call::start(self.router.clone(), usage, &path, metadata, |send| forward(turns, route, requests, used, send)).await;
        }
        // As in etcd, an empty body is an empty message, and what follows the first value is ignored.
        let json = requests.next(false).await?.unwrap_or_else(|| Bytes::from_static(b"{}"));
        let message = encode(&self.turns, route, json, usage).await?;
        let send = |mut send: SendStream<Bytes>| async move {
            // An error shows in the response.
            let _ = send.send_data(message, true);
        };
        Call::start(self.router.clone(), usage, &path, metadata, send).await
    }

    /// Answers with the call's only message.
    async fn message(&self, route: &Route, mut call: Call, usage: &Arc<ConnectionUsage>) -> Result<Response<ResponseBody>, Status> {
        let reply = call.next().await?.ok_or_else(|| Status::internal("the call has no response"))?;
        // The status comes last.
        while call.next().await?.is_some() {}
        drop(call);
        let mut held = None;
        if reply.message.len() > CONVERT_AT_ONCE_MAX {
            usage.room().await;
            held = Some(usage.hold(reply.message.len() * PRINTED));
        }
        let json = print(&self.turns, route, reply).await?;
        let mut response = Response::new(ResponseBody::Whole { bytes: json.into(), held });
        response.headers_mut().insert(CONTENT_TYPE, JSON);
        response.headers_mut().extend([METADATA]);
        Ok(response)
    }

    /// Answers with the call's messages as they come. The head waits for the first, since its status may be an error.
    async fn stream(&self, route: &Route, mut call: Call) -> Response<ResponseBody> {
        let turns = self.turns.clone();
        let first = match next_line(&turns, route, &mut call).await {
            Some(Ok(line)) => line,
            Some(Err(status)) => {
                let mut response = Response::new(ResponseBody::whole(error_line(&status)));
                *response.status_mut() = http_status(status.code());
                response.headers_mut().insert(CONTENT_TYPE, JSON);
                return response;
            }
            None => return Response::new(ResponseBody::whole(Bytes::new())),
        };
        let rest = stream::unfold(Some((call, route.clone(), turns)), |state| async move {
            let (mut call, route, turns) = state?;
            match next_line(&turns, &route, &mut call).await? {
                Ok(line) => Some((line, Some((call, route, turns)))),
                Err(status) => Some((error_line(&status).into(), None)),
            }
        });
        let mut response = Response::new(ResponseBody::Stream(stream::iter([first]).chain(rest).boxed()));
        response.headers_mut().insert(CONTENT_TYPE, JSON);
        response.headers_mut().extend([METADATA]);
        response
    }
}

/// Sends the requests of a body as they come.
async fn forward(turns: Arc<Semaphore>, route: Route, mut requests: Requests, usage: Arc<ConnectionUsage>, mut send: SendStream<Bytes>) {
    while let Ok(Some(json)) = requests.next(true).await {
        let Ok(message) = encode(&turns, &route, json, &usage).await else { break };
        if send_all(&mut send, message, None).await.is_err() {
            return;
        }
    }
    // An error means that the call is over.
    let _ = send.send_data(Bytes::new(), true);
}

/// Converts a message of so many bytes: a small one at once, a large one in its turn on another thread.
async fn convert<T: Send + 'static>(turns: &Arc<Semaphore>, len: usize, work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    if len <= CONVERT_AT_ONCE_MAX {
        return Ok(work());
    }
    let turn = turns.clone().acquire_owned().await;
    // The thread keeps its turn until it ends, even if the client has gone meanwhile.
    let done = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    done.await.map_err(|err| Status::internal(format!("converting a message: {err}")))
}

/// Encodes a request, which is counted until then.
async fn encode(turns: &Arc<Semaphore>, route: &Route, json: Bytes, usage: &Arc<ConnectionUsage>) -> Result<Bytes, Status> {
    let mut waiting = usage.partial();
    waiting.grow(json.len())?;
    let route = route.clone();
    convert(turns, json.len(), move || route.request(&json)).await?.map_err(Status::invalid_argument)
}

async fn print(turns: &Arc<Semaphore>, route: &Route, reply: Reply) -> Result<Vec<u8>, Status> {
    let route = route.clone();
    convert(turns, reply.message.len(), move || route.response(reply.message)).await?
}

/// The next message of a stream; `None` when it has ended well.
async fn next_line(turns: &Arc<Semaphore>, route: &Route, call: &mut Call) -> Option<Result<Bytes, Status>> {
    let reply = match call.next().await.transpose()? {
        Ok(reply) => reply,
        Err(status) => return Some(Err(status)),
    };
    let printed = print(turns, route, reply).await;
    Some(printed.map(|json| [&b"{\"result\":"[..], &escape_html(json), b"}\n"].concat().into()))
}

/// Streams go through Go's `encoding/json`, which keeps texts from being taken for HTML.
fn escape_html(json: Vec<u8>) -> Vec<u8> {
    if !json.iter().any(|byte| matches!(byte, b'<' | b'>' | b'&' | 0xe2)) {
        return json;
    }
    let text = String::from_utf8_lossy(&json);
    let pairs = [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")];
    pairs.into_iter().fold(text.into_owned(), |text, (from, to)| text.replace(from, to)).into_bytes()
}

/// An error as JSON, in the order and without the defaults of `google.rpc.Status`.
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
    let mut response = Response::new(ResponseBody::whole(status_json(status)));
    *response.status_mut() = http_status(status.code());
    response.headers_mut().insert(CONTENT_TYPE, JSON);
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

/// The path that is meant by one with empty segments, with `.` or `..`, or without its slash; `None` for any other.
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
