//! gRPC over HTTP/2. etcd's methods are served directly, without a framework, which is faster and lets the server account for each call's
//! memory.
//!
//! A [`Router`] maps each method's path to a handler: an async function from a message to a message or a stream of messages. Unknown
//! methods and malformed requests are rejected with the error messages of Go's gRPC library, which etcd's clients expect.
//!
//! ```text
//! HEADERS :path=/etcdserverpb.KV/Put          -> Router: the method, its counters
//! DATA    00 00000014 0a 05 68 65 6c 6c 6f ..  -> one message; key and value are slices of the frame
//!                                                handler(state, headers, PutRequest) -> PutResponse
//! HEADERS content-type: application/grpc
//! DATA    00 0000001c ..                       <- one buffer of exactly the right size
//! HEADERS grpc-status: 0                       <- an error sends only this frame ("Trailers-Only"), with grpc-message
//! ```
//!
//! An *interceptor* may delay or refuse a call: it refuses the writes of a read-only caller, or injects a test server's faults. Apart from
//! that, each call takes these steps, beginning in [`Router::call`]:
//!
//! 1. The router checks the headers, and runs its *guard*: a function that either rejects the call or identifies the caller.
//! 2. The router looks up the method, and passes the call to the submodule for that kind of method: `unary`, `stream` or `duplex`.
//! 3. That submodule receives the messages, runs the handler, and sends the responses and the final status.
//!
//! # Invariants
//! - No more than the router's size limit is buffered for a message. Its memory is [counted](super::limits) until the call is answered.
//! - A call's handler is dropped when the client resets the stream, the connection closes or the deadline (`grpc-timeout`) passes. Handlers
//!   must therefore be cancel safe.
//! - Requests with [many fields](super::fields) are decoded on a blocking thread, one request at a time. A large response is also encoded
//!   on a blocking thread.
//! - The metrics record every started call as handled exactly once. A dropped call is recorded as `Canceled`.
//!
//! # Caveats
//! - Requests may be compressed with gzip. Responses are never compressed, because the thread that serves clients also runs Raft.
//! - If a unary request has more than one message, the extra messages are ignored, as in Go.
//! - Decoding stops at 100 levels of nesting; a Txn nested that deeply fails with `too many operations`.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use tokio::time::Instant;
use tonic::Status;
use tracing::Instrument;

use super::intercept::Interceptor;
use super::limits::{ConnectionUsage, OpenStream};
use super::methods::{OnlyReads, READ_ONLY_CALLER};
use crate::budget::memory::Account;
use crate::error::Error;
use crate::net::tls::ClientCertificate;
use crate::state::auth::Caller;
use crate::telemetry::metrics::{MethodKind, Metrics};
use crate::telemetry::sampler::{ClientAddress, ClientId, Sampler};
use crate::telemetry::spans;

mod call;
mod duplex;
mod format;
mod request_body;
mod stats;
mod stream;
#[cfg(test)]
mod tests;
mod unary;

pub(crate) use call::STREAM_STALL;
#[cfg(feature = "gateway")]
pub(super) use call::send_all;
pub(super) use call::{Failure, send_unless_stalled};
use call::{ServerCall, deadline_exceeded};
pub(super) use duplex::begin_message;
pub(crate) use duplex::{OpenedStream, Replies, Requests};
pub(crate) use format::PREFIX;
#[cfg(feature = "gateway")]
pub(crate) use format::frame;
pub(super) use format::undecodable;
use format::{is_grpc, refuse, timeout};
use request_body::RequestBody;
use stats::CallStats;
pub(crate) use stream::Responses;
use unary::{IntoEncoded, UnaryHandler};
pub(super) use unary::{MaybeStreamed, Streamed};

/// Bytes by which a message may exceed the largest request, to allow for its envelope, as in etcd.
pub(crate) const MESSAGE_OVERHEAD: usize = 512 << 10;

/// One request, from its headers to the last byte of its response.
pub(super) type CallFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A call that has already completed.
pub(super) fn done() -> CallFuture {
    Box::pin(std::future::ready(()))
}

/// The call metadata that a handler receives with its message.
pub(crate) struct CallInfo {
    pub headers: HeaderMap,
    /// The caller, as identified by the [guard](Router::guard).
    pub caller: Caller,
    pub certificate: Option<Arc<ClientCertificate>>,
    connection: Arc<ConnectionUsage>,
    /// The state needed to identify the caller again; `None` for an anonymous caller.
    admitted: Option<Box<Admitted>>,
}

impl CallInfo {
    /// The credentials that the client presented.
    pub fn credentials(&self) -> Credentials {
        Credentials { address: self.connection.address, ..Credentials::new(&self.headers, self.certificate.as_ref()) }
    }

    /// The memory of the call's connection.
    pub fn account(&self) -> &Account {
        &self.connection.account
    }

    /// Whether the caller is etcd's Go client in a long-running program, rather than in an etcdctl command about members. A proxy uses this
    /// to decide which URLs to put in a member list. Both callers send the same version header. But such a command calls right after it has
    /// connected, and never uses the KV, Watch or Lease service. So a connection belongs to a program if it is older than `startup`, or has
    /// used one of these services (`has_used_keys`).
    pub fn is_from_go_program(&self) -> bool {
        let ConnectionUsage { opened, has_used_keys, .. } = &*self.connection;
        let startup = if self.credentials().token.is_some() { ETCDCTL_STARTUP_WITH_LOGIN } else { ETCDCTL_STARTUP };
        self.headers.contains_key(CLIENT_VERSION) && (has_used_keys.load(Ordering::Relaxed) || opened.elapsed() > startup)
    }

    /// Identifies the caller again, because the users may have changed while the message was being received. Does nothing for an anonymous
    /// caller.
    ///
    /// # Errors
    /// Any error that the guard returns.
    async fn identify_again(&mut self) -> Result<(), Error> {
        let Some(admitted) = &self.admitted else { return Ok(()) };
        let admission = (admitted.guard)(method(admitted.path.as_ref()), &self.headers, self.certificate.as_ref());
        let caller = match admission {
            Ok(Admission::Admitted(caller)) => Ok(caller),
            Ok(Admission::Pending(caller)) => caller.await,
            Err(refused) => Err(refused),
        };
        self.caller = caller.map_err(|refused| Error::Refused { code: refused.code() as i32, message: refused.message().to_owned() })?;
        Ok(())
    }
}

/// A caller with credentials, and the state needed to recheck them. Every request with credentials allocates this struct, so keep it small.
struct Admitted {
    caller: Caller,
    guard: Guard,
    path: Option<PathAndQuery>,
}

/// A client's credentials: a token, and its connection's certificate. A stream keeps its credentials, because the access they
/// grant may change while the stream is open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub token: Option<HeaderValue>,
    pub certificate: Option<Arc<ClientCertificate>>,
    /// Whether the credentials were invalid when the stream opened. If so, they need not be rechecked for each message.
    pub is_refused: bool,
    /// The client's address, under which `quorate top` reports its watches. It grants no access.
    pub address: ClientAddress,
}

impl Credentials {
    pub fn new(headers: &HeaderMap, certificate: Option<&Arc<ClientCertificate>>) -> Self {
        let token = headers.get("token").or_else(|| headers.get("authorization")).cloned();
        // This header marks a call from a gRPC gateway in front of the server. The certificate is then the gateway's own, and must not
        // authenticate the gateway's clients.
        let certificate = match certificate {
            Some(certificate) if !headers.contains_key("grpcgateway-accept") => Some(certificate.clone()),
            _ => None,
        };
        Credentials { token, certificate, ..Credentials::default() }
    }

    /// The id under which `quorate top` reports this client. `caller` is the result of identifying these credentials.
    pub fn client(&self, caller: &Caller) -> ClientId {
        ClientId::new(self.address, &caller.user, self.common_name())
    }

    pub fn common_name(&self) -> Option<&str> {
        self.certificate.as_ref().map(|certificate| certificate.name.as_str())
    }
}

/// The guard's result for a call that it does not reject.
pub(crate) enum Admission {
    Admitted(Caller),
    /// The caller is identified asynchronously.
    Pending(BoxFuture<'static, Result<Caller, Status>>),
}

/// The prefix of the paths of etcd's own methods, and the header in which its clients send their version.
const CLIENT_PACKAGE: &str = "/etcdserverpb.";
const CLIENT_VERSION: http::HeaderName = http::HeaderName::from_static("client-api-version");

/// How soon after connecting etcdctl makes its call, without and with a login.
const ETCDCTL_STARTUP: Duration = Duration::from_millis(750);
const ETCDCTL_STARTUP_WITH_LOGIN: Duration = Duration::from_secs(5);

/// Maps the path of each method to its handler.
pub(crate) struct Router {
    methods: BTreeMap<String, Handler>,
    guard: Option<Guard>,
    pub(super) interceptor: Option<Arc<dyn Interceptor>>,
    stream_end: StreamEnd,
    limit: usize,
    metrics: Arc<Metrics>,
    stats: Arc<CallStats>,
}

/// Checks a call's path, headers and client certificate before its method is served.
type Guard = Arc<dyn Fn(&str, &HeaderMap, Option<&Arc<ClientCertificate>>) -> Result<Admission, Status> + Send + Sync>;

/// Given a call's path and headers, returns a future that resolves to an error when the stream must be closed.
type StreamEnd = Arc<dyn Fn(&str, &HeaderMap) -> BoxFuture<'static, Error> + Send + Sync>;

struct Handler {
    kind: MethodKind,
    serve: Box<dyn Fn(ServerCall) -> CallFuture + Send + Sync>,
}

impl Router {
    /// A router without methods. `limit` is the largest message accepted, in bytes: `max_request_bytes` plus [`MESSAGE_OVERHEAD`]. Unary
    /// requests that take longer than `slow` are logged.
    pub fn new(limit: usize, slow: Duration, metrics: Arc<Metrics>) -> Self {
        let stats = CallStats::new(slow, Arc::default());
        let stream_end: StreamEnd = Arc::new(|_: &str, _: &HeaderMap| -> BoxFuture<'static, Error> { Box::pin(std::future::pending()) });
        Router { methods: BTreeMap::new(), guard: None, interceptor: None, stream_end, limit, metrics, stats }
    }

    /// Adds a unary method.
    ///
    /// `state` is cloned for each call. The handler is dropped at any `await` if the client cancels the call or disconnects.
    ///
    /// ```text
    /// let router = Router::new(limit, slow, metrics)
    ///     .unary("etcdserverpb.KV", "Put", &api, |api, call, request: PutRequest| async move { api.put(call.caller, request).await });
    /// ```
    pub fn unary<S, F, Req, Fut, Resp, E>(self, service: &'static str, method: &'static str, state: &S, handler: F) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(S, CallInfo, Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, E>> + Send + 'static,
        Req: prost::Message + Default + 'static,
        Resp: IntoEncoded,
        E: Into<Failure> + Send + 'static,
    {
        self.unary_decoded_by(service, method, state, |message| Req::decode(message).map_err(undecodable), handler)
    }

    /// As [`unary`](Self::unary), with a function that decodes the request or refuses it.
    pub fn unary_decoded_by<S, F, Req, Fut, Resp, E>(
        self,
        service: &'static str,
        method: &'static str,
        state: &S,
        decode: impl Fn(Bytes) -> Result<Req, Status> + Send + Sync + 'static,
        handler: F,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(S, CallInfo, Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, E>> + Send + 'static,
        Req: 'static,
        Resp: IntoEncoded,
        E: Into<Failure> + Send + 'static,
    {
        let state = state.clone();
        let handler: Arc<UnaryHandler> = Arc::new(move |info, message| {
            let response = handler(state.clone(), info, decode(message)?);
            Ok(Box::pin(response.map(unary::box_response)))
        });
        self.add_unary(service, method, handler)
    }

    fn add_unary(self, service: &'static str, method: &'static str, handler: Arc<UnaryHandler>) -> Self {
        let metrics = self.metrics.method(service, method, MethodKind::Unary);
        let stats = self.stats.clone();
        self.add(service, method, MethodKind::Unary, move |call| unary::serve(call, metrics.start(), stats.clone(), handler.clone()))
    }

    /// Adds a server-streaming method. The stream is reset if its client reads nothing for the time `stall`. Set `stall` for finite
    /// streams, such as a snapshot, because they keep a revision from being compacted until they end. Pass `None` for long-lived streams,
    /// which may idle for days at little cost.
    pub fn server_stream<S, F, Req, Fut, Resp, E>(
        self,
        service: &'static str,
        method: &'static str,
        stall: Option<Duration>,
        state: &S,
        handler: F,
    ) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(S, CallInfo, Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Responses<Resp>, E>> + Send + 'static,
        Req: prost::Message + Default + 'static,
        Resp: prost::Message + 'static,
        E: Into<Failure> + Send + 'static,
    {
        let metrics = self.metrics.method(service, method, MethodKind::ServerStream);
        let state = state.clone();
        let stream_end = self.stream_end.clone();
        let path = format!("/{service}/{method}");
        let stats = self.stats.clone();
        let handler: Arc<call::RequestHandler<_>> = Arc::new(move |info, message| {
            Ok(Box::pin(handler(state.clone(), info, Req::decode(message).map_err(undecodable)?).err_into()))
        });
        self.add(service, method, MethodKind::ServerStream, move |call| {
            // Only long-lived streams, which have no stall timeout, are closed by `stream_end`.
            let end: BoxFuture<'static, Error> =
                if stall.is_none() { stream_end(&path, &call.headers) } else { Box::pin(std::future::pending()) };
            stream::serve_responses(call, metrics.start(), stats.clone(), stall, end, handler.clone())
        })
    }

    /// Adds a method that responds once to each message of a stream, in order. The handler receives the credentials with each message and
    /// checks them each time.
    pub fn bidi_stream<S, F, Req, Fut, Resp, E>(self, service: &'static str, method: &'static str, state: &S, handler: F) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(S, Arc<Credentials>, Req) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, E>> + Send + 'static,
        Req: prost::Message + Default + 'static,
        Resp: prost::Message + 'static,
        E: Into<Failure> + Send + 'static,
    {
        let metrics = self.metrics.method(service, method, MethodKind::BidiStream);
        let state = state.clone();
        let stream_end = self.stream_end.clone();
        let path = format!("/{service}/{method}");
        let stats = self.stats.clone();
        self.add(service, method, MethodKind::BidiStream, move |call| {
            let state = state.clone();
            let handler = handler.clone();
            // The guard admits a call with an invalid token as `Caller::invalid()`, and leaves the rejection to the handler.
            let is_refused = call.admitted.as_ref().is_some_and(|admitted| admitted.caller == Caller::invalid());
            let credentials = Credentials { is_refused, ..Credentials::new(&call.headers, call.open.usage.certificate()) };
            let credentials = Arc::new(credentials);
            let end = stream_end(&path, &call.headers);
            stream::serve_requests(call, metrics.start(), stats.clone(), end, move |request| {
                handler(state.clone(), credentials.clone(), request)
            })
        })
    }

    /// Adds a bidirectional streaming method whose responses do not follow its requests one by one.
    pub fn duplex<S, F, Req, R>(self, service: &'static str, method: &'static str, state: &S, open: F) -> Self
    where
        S: Clone + Send + Sync + 'static,
        F: Fn(&S, OpenedStream<Req>) -> R + Send + Sync + 'static,
        Req: prost::Message + Default + 'static,
        R: Replies,
    {
        let metrics = self.metrics.method(service, method, MethodKind::BidiStream);
        let state = state.clone();
        self.add(service, method, MethodKind::BidiStream, move |call| duplex::serve(call, metrics.start(), |opened| open(&state, opened)))
    }

    /// Sets the guard, which runs on every gRPC call before the handler, and either rejects the call or identifies the caller.
    pub fn guard(
        self,
        guard: impl Fn(&str, &HeaderMap, Option<&Arc<ClientCertificate>>) -> Result<Admission, Status> + Send + Sync + 'static,
    ) -> Self {
        Router { guard: Some(Arc::new(guard)), ..self }
    }

    pub fn interceptor(self, interceptor: Option<Arc<dyn Interceptor>>) -> Self {
        Router { interceptor, ..self }
    }

    /// Sets the condition that closes long-lived streams: those of `bidi_stream` methods, and of `server_stream` methods without a `stall`.
    /// Applies to methods added after this call.
    pub fn stream_end(self, end: impl Fn(&str, &HeaderMap) -> BoxFuture<'static, Error> + Send + Sync + 'static) -> Self {
        Router { stream_end: Arc::new(end), ..self }
    }

    /// Sets the sampler, which counts calls for `quorate top`. Applies to methods added after this call.
    pub fn sampler(self, sampler: Arc<Sampler>) -> Self {
        Router { stats: CallStats::new(self.stats.slow, sampler), ..self }
    }

    fn add(
        mut self,
        service: &str,
        method: &str,
        kind: MethodKind,
        serve: impl Fn(ServerCall) -> CallFuture + Send + Sync + 'static,
    ) -> Self {
        self.methods.insert(format!("/{service}/{method}"), Handler { kind, serve: Box::new(serve) });
        self
    }

    pub fn has_method(&self, path: &str) -> bool {
        self.methods.contains_key(path)
    }

    /// Whether a request is for this router, on a port that also serves plain HTTP.
    pub(super) fn takes<T>(&self, request: &Request<T>) -> bool {
        is_grpc(request.headers()) || self.has_method(request.uri().path())
    }

    /// Starts serving a request. The returned future completes when the call has ended. `open` counts the call against the limits of its
    /// connection, and `open.usage` has that connection's counters and client certificate.
    pub(super) fn call(self: &Arc<Self>, request: Request<RecvStream>, respond: SendResponse<Bytes>, open: OpenStream) -> CallFuture {
        let (head, body) = request.into_parts();

        // A stream of requests (a `bidi_stream` or `duplex` method) gets a buffered body, which takes the frames from h2 as they arrive.
        // Otherwise they would pile up while the handler is busy, and h2 closes a connection that has too many unread frames.
        //
        // The interceptor sees such a stream here, as the stream opens, and may return an `interference` that delays or refuses it. Any
        // other call is intercepted later, once its message has arrived.
        if matches!(self.methods.get(head.uri.path()), Some(Handler { kind: MethodKind::BidiStream, .. })) {
            if let Some(interference) =
                self.interceptor_of(&head, &open).and_then(|interceptor| interceptor.intercept(head.uri.path(), None))
            {
                let router = self.clone();
                return RequestBody::buffered(body, |body| {
                    Box::pin(async move {
                        match interference.run().await {
                            Ok(()) => router.admit(head, body, respond, open).await,
                            Err(status) => refuse(respond, StatusCode::OK, &status),
                        }
                    })
                });
            }
            return RequestBody::buffered(body, |body| self.admit(head, body, respond, open));
        }
        self.admit(head, RequestBody::Direct(body), respond, open)
    }

    /// The interceptor that applies to a call. A caller with read-only credentials gets `OnlyReads`, which refuses writes. The gateway
    /// marks the calls that it makes for such a client with the header `READ_ONLY_CALLER`. Other callers get the router's interceptor,
    /// which only a test server sets, to inject faults.
    fn interceptor_of(&self, head: &Parts, open: &OpenStream) -> Option<Arc<dyn Interceptor>> {
        let is_read_only = open.usage.certificate().is_some_and(|cert| cert.is_read_only()) || head.headers.contains_key(READ_ONLY_CALLER);
        if is_read_only { Some(Arc::new(OnlyReads)) } else { self.interceptor.clone() }
    }

    /// Checks a call, waits until its caller is identified, and then serves it.
    fn admit(self: &Arc<Self>, head: Parts, body: RequestBody, respond: SendResponse<Bytes>, open: OpenStream) -> CallFuture {
        let (timeout, admission) = match self.check(&head, &open) {
            Ok(checked) => checked,
            Err((code, status)) => {
                refuse(respond, code, &status);
                return done();
            }
        };

        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        match admission {
            Admission::Admitted(caller) => self.serve(caller, head, body, respond, deadline, open),
            Admission::Pending(admission) => {
                let router = self.clone();
                Box::pin(async move {
                    match admission.await {
                        // The deadline has already passed, so the handler must not run and propose a write.
                        Ok(_) if deadline.is_some_and(|deadline| deadline <= Instant::now()) => {
                            refuse(respond, StatusCode::OK, &deadline_exceeded())
                        }
                        Ok(caller) => router.serve(caller, head, body, respond, deadline, open).await,
                        Err(status) => refuse(respond, StatusCode::OK, &status),
                    }
                })
            }
        }
    }

    /// Records an admitted call in the metrics, and passes it to its method's handler. Refuses a call of an unknown method.
    fn serve(
        &self,
        caller: Caller,
        head: Parts,
        body: RequestBody,
        respond: SendResponse<Bytes>,
        deadline: Option<Instant>,
        open: OpenStream,
    ) -> CallFuture {
        let handler = self.methods.get(method(head.uri.path_and_query()));
        let span = if handler.is_some() && spans::are_enabled() { spans::of_grpc_call(head.uri.path(), &head.headers) } else { None };
        if let Some(handler) = handler
            && let Some(name) = head.uri.path().strip_prefix(CLIENT_PACKAGE)
        {
            // `CallInfo::is_from_go_program` reads this flag.
            if ["KV/", "Watch/", "Lease/"].iter().any(|service| name.starts_with(service)) {
                open.usage.has_used_keys.store(true, Ordering::Relaxed);
            }
            let version = head.headers.get(CLIENT_VERSION).map(|version| version.as_bytes());
            self.metrics.count_client_request(version, !matches!(handler.kind, MethodKind::Unary));
        }

        let call = match handler {
            Some(Handler { serve, .. }) => {
                let intercepted = self.interceptor_of(&head, &open).map(|interceptor| Box::new((interceptor, head.uri.path().to_owned())));
                let user = caller.user.as_str().into();
                // Keep the guard, to identify the caller again once the message has arrived. The default caller is anonymous, and has no
                // credentials to recheck.
                let guard = if caller == Caller::default() { None } else { self.guard.clone() };
                let admitted = guard.map(|guard| Box::new(Admitted { caller, guard, path: head.uri.into_parts().path_and_query }));
                serve(ServerCall {
                    respond,
                    body,
                    headers: head.headers,
                    admitted,
                    user,
                    message: Bytes::new(),
                    intercepted,
                    is_late: false,
                    deadline,
                    limit: self.limit,
                    open,
                })
            }
            None => {
                refuse(respond, StatusCode::OK, &self.unknown(method(head.uri.path_and_query())));
                done()
            }
        };

        match span {
            Some(span) => Box::pin(call.instrument(span)),
            None => call,
        }
    }

    /// Runs the checks common to all calls. Returns the client's timeout and the guard's result, or else the HTTP and gRPC statuses to
    /// refuse the call with.
    fn check(&self, head: &Parts, open: &OpenStream) -> Result<(Option<Duration>, Admission), (StatusCode, Status)> {
        if !is_grpc(&head.headers) {
            let found = head.headers.get(CONTENT_TYPE).map(|value| String::from_utf8_lossy(value.as_bytes())).unwrap_or_default();
            let text = format!("invalid gRPC request content-type {found:?}");
            return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, Status::invalid_argument(text)));
        }
        if head.method != Method::POST {
            let text = format!("Received a HEADERS frame with :method {:?} which should be POST", head.method.as_str());
            return Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(text)));
        }
        let admission = match &self.guard {
            Some(guard) => guard(method(head.uri.path_and_query()), &head.headers, open.usage.certificate())
                .map_err(|status| (StatusCode::OK, status))?,
            None => Admission::Admitted(Caller::default()),
        };
        let timeout = timeout(&head.headers).map_err(|text| (StatusCode::BAD_REQUEST, Status::internal(text)))?;
        Ok((timeout, admission))
    }

    /// The status for a path, normally `/service/method`, that has no handler. It says whether the service or only the method is unknown.
    fn unknown(&self, path: &str) -> Status {
        Status::unimplemented(match path.strip_prefix('/').and_then(|path| path.rsplit_once('/')) {
            None => format!("malformed method name: {path:?}"),
            Some((service, method))
                if self.methods.keys().any(|known| known.rsplit_once('/').is_some_and(|(known, _)| known[1..] == *service)) =>
            {
                format!("unknown method {method} for service {service}")
            }
            Some((service, _)) => format!("unknown service {service}"),
        })
    }
}

/// The method name of a call. As in Go, a query string is part of the name, and so matches no method.
fn method(path: Option<&PathAndQuery>) -> &str {
    path.map_or("", PathAndQuery::as_str)
}
