//! The HTTP client for object stores: HTTP/1.1 over TLS, with one connection per request.
//!
//! The `object_store` crate builds, signs and retries requests, and accepts any HTTP client. Its default client needs either a second
//! cryptography library, aws-lc, or a process-wide rustls provider, which a library must not install in its host. The client in this module
//! uses hyper and rustls with *ring*, and trusts the system CAs or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`. It uses the same verifier
//! as quorate's members, which accepts a trusted self-signed certificate even if it is marked as a CA. Backup parts are large, so a new
//! connection per request is cheap, and it avoids stale connections.
//!
//! # Invariants
//! - The `timeout` option limits the time without progress: in sending the request, in waiting for the response headers, and between two
//!   chunks of the response. The connection is closed when the response is dropped.
//! - All requests share one DNS cache. Each client has a [pacer] that adapts to the store's rate limit.
//! - Plain HTTP is rejected unless the options allow it.
//!
//! # Caveats
//! - HTTP/2 and unverified certificates are not supported: options that request them are rejected. Redirects are not followed.

mod pacer;
mod proxy;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderValue, Uri, uri};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::{ClientConfigKey, ClientOptions};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use crate::config::parse_duration;
use crate::net::resolver::Resolver;
use pacer::Pacer;
use proxy::Proxies;

/// A request's body is passed to the connection in chunks of this size, each of which counts as progress.
const CHUNK_BYTES: usize = 64 << 10;

/// Once bytes are in the socket's buffers, their progress cannot be observed. So the timeout is extended by the time that the buffers may
/// take to drain. They are assumed to hold all bytes written so far, up to [`BUFFERED_BYTES_MAX`], and to drain at
/// [`DRAIN_BYTES_PER_SECOND`].
const BUFFERED_BYTES_MAX: u64 = 4 << 20;
const DRAIN_BYTES_PER_SECOND: u64 = 32 << 10;

/// The TLS configuration with the root certificates, which are loaded on the first `https` request. A failure to load them is not cached,
/// because the process may just have been out of descriptors.
type Roots = Arc<OnceLock<Arc<ClientConfig>>>;

/// The addresses of a store change often, and backups may be hours apart. So addresses older than this are looked up again before they are
/// used.
const ADDRESS_AGE_MAX: Duration = Duration::from_secs(30);

/// Creates HTTP clients. Clones share the root certificates and the resolver.
#[derive(Clone, Debug)]
pub(super) struct StoreConnector {
    roots: Roots,
    resolver: Resolver,
}

impl Default for StoreConnector {
    fn default() -> Self {
        StoreConnector { roots: Roots::default(), resolver: Resolver::new(ADDRESS_AGE_MAX, |lookup| drop(tokio::spawn(lookup))) }
    }
}

impl HttpConnector for StoreConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let invalid = |why: String| object_store::Error::Generic { store: "HTTP", source: why.into() };
        let option = |key: ClientConfigKey| options.get_config_value(&key);
        let is_set = |key| option(key).is_some_and(|text| is_true(&text));
        let unsupported = [
            (option(ClientConfigKey::ProxyCaCertificate).is_some(), "a proxy's CA has to be among the system's CAs"),
            (
                is_set(ClientConfigKey::AllowInvalidCertificates),
                "certificates are always verified, and SSL_CERT_FILE may name a self-signed one",
            ),
            (is_set(ClientConfigKey::NoSystemCertificates), "only the system's CAs are supported"),
            (is_set(ClientConfigKey::Http2Only), "HTTP/2 is not supported"),
        ];
        if let Some((_, why)) = unsupported.into_iter().find(|(is_set, _)| *is_set) {
            return Err(invalid(format!("{why}; unset that option")));
        }
        let duration = |key: ClientConfigKey, name: &str, default: Duration| match option(key) {
            None => Ok(default),
            // object_store accepts spaces: "1m 30s".
            Some(text) => {
                parse_duration(&text.replace(' ', "")).map_err(|expected| invalid(format!("the option {name} is {text:?}; {expected}")))
            }
        };
        Ok(HttpClient::new(StoreTransport {
            roots: self.roots.clone(),
            resolver: self.resolver.clone(),
            pacer: Pacer::default(),
            proxies: Proxies::new(option(ClientConfigKey::ProxyUrl), option(ClientConfigKey::ProxyExcludes)).map_err(invalid)?,
            allow_http: is_set(ClientConfigKey::AllowHttp),
            connect_timeout: duration(ClientConfigKey::ConnectTimeout, "connect_timeout", Duration::from_secs(5))?,
            response_timeout: duration(ClientConfigKey::Timeout, "timeout", Duration::from_secs(30))?,
        }))
    }
}

/// Whether `object_store` reads the text as `true`.
pub(super) fn is_true(text: &str) -> bool {
    ["1", "true", "on", "yes", "y"].contains(&&*text.to_ascii_lowercase())
}

#[derive(Debug)]
struct StoreTransport {
    roots: Roots,
    resolver: Resolver,
    pacer: Pacer,
    proxies: Proxies,
    allow_http: bool,
    /// Timeout for the DNS lookup and, separately, for establishing the connection, including the TLS handshake.
    connect_timeout: Duration,
    /// The longest time without progress: in sending the request, before the response headers, and before each chunk of the response.
    response_timeout: Duration,
}

fn error(kind: HttpErrorKind, why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> HttpError {
    HttpError::new_boxed(kind, why.into())
}

fn timed_out(what: &str, limit: Duration) -> HttpError {
    error(HttpErrorKind::Timeout, format!("{what} within {limit:?}"))
}

/// Converts a hyper error. The kind decides about retries: `object_store` retries an idempotent request after `Interrupted`, and no request
/// after `Decode`.
fn hyper_error(err: hyper::Error) -> HttpError {
    let kind = if err.is_parse() || err.is_user() { HttpErrorKind::Decode } else { HttpErrorKind::Interrupted };
    // hyper's own message is uninformative without the underlying cause.
    let cause = std::error::Error::source(&err).map_or(String::new(), |cause| format!(": {cause}"));
    error(kind, format!("{err}{cause}"))
}

#[async_trait]
impl HttpService for StoreTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.pacer.send(|| self.attempt(request.clone())).await
    }
}

impl StoreTransport {
    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut parts, body) = request.into_parts();
        let to = parts.uri.clone();
        let (Some(scheme), Some(authority)) = (to.scheme(), to.authority()) else {
            return Err(error(HttpErrorKind::Unknown, "the URL has no host"));
        };
        let is_tls = *scheme == uri::Scheme::HTTPS;
        if !is_tls && !self.allow_http {
            return Err(error(HttpErrorKind::Unknown, "the endpoint is http://, which needs the option allow_http"));
        }
        let proxy = self.proxies.find(&to).map_err(|why| error(HttpErrorKind::Unknown, why))?;
        match &proxy {
            // A proxy forwards a plain request by its absolute URL, so the URL stays, and the proxy's credentials are added.
            Some(proxy) if !is_tls => parts.headers.extend(proxy.basic_auth().map(|auth| (PROXY_AUTHORIZATION, auth.clone()))),
            // Any other request reaches the store itself, directly or through the proxy's tunnel, and names only the path.
            _ => parts.uri = to.path_and_query().map_or_else(Uri::default, |path| path.clone().into()),
        }
        let host = authority.port().map_or_else(|| authority.host().to_owned(), |port| format!("{}:{port}", authority.host()));
        if !parts.headers.contains_key(HOST) {
            parts.headers.insert(HOST, HeaderValue::from_str(&host).map_err(|err| error(HttpErrorKind::Unknown, err))?);
        }

        // With a proxy, only the proxy's name is resolved here.
        self.look_up(host_of(proxy.as_ref().map_or(&to, Intercept::uri))).await?;
        let connected = tokio::time::timeout(self.connect_timeout, self.connect(&to, is_tls, proxy)).await;
        let (mut sender, connection) = connected.map_err(|_| timed_out("no connection", self.connect_timeout))??;
        let limit = self.response_timeout;
        let (head, body) = send(&mut sender, http::Request::from_parts(parts, body), limit).await?.into_parts();
        let body = ResponseBody { body, _connection: connection, limit, deadline: Box::pin(tokio::time::sleep(limit)) };
        Ok(HttpResponse::from_parts(head, HttpResponseBody::new(body)))
    }

    /// Waits until the resolver has the addresses of a host, so that a failure of DNS is reported as such.
    async fn look_up(&self, host: &str) -> Result<(), HttpError> {
        if host.parse::<IpAddr>().is_ok() {
            return Ok(());
        }
        match tokio::time::timeout(self.connect_timeout, self.resolver.resolve(host)).await {
            Ok(found) => found.map(drop).map_err(|err| error(HttpErrorKind::Connect, format!("DNS {err}"))),
            Err(_) => Err(error(HttpErrorKind::Connect, format!("DNS has not resolved {host} within {:?}", self.connect_timeout))),
        }
    }

    async fn connect(&self, to: &Uri, is_tls: bool, proxy: Option<Intercept>) -> Result<HttpConnection, HttpError> {
        let failed = |err: std::io::Error| error(HttpErrorKind::Connect, err);
        let stream = proxy::connect(to, proxy.as_ref(), self.resolver.clone()).await.map_err(|why| error(HttpErrorKind::Connect, why))?;
        stream.set_nodelay(true).map_err(failed)?;
        if !is_tls {
            return start_http(stream).await;
        }
        // Use the cached TLS configuration, or load it. Only a successful load is cached.
        let loaded = self.roots.get().cloned().map_or_else(roots, Ok).map_err(|why| error(HttpErrorKind::Unknown, why))?;
        let config = self.roots.get_or_init(|| loaded).clone();
        let name = ServerName::try_from(host_of(to).to_owned()).map_err(|err| error(HttpErrorKind::Unknown, err))?;
        start_http(TlsConnector::from(config).connect(name, stream).await.map_err(failed)?).await
    }
}

/// Sends a request, and waits for the response headers. Fails after `timeout` without progress.
async fn send(
    sender: &mut SendRequest<RequestBody>,
    request: HttpRequest,
    timeout: Duration,
) -> Result<http::Response<Incoming>, HttpError> {
    let (sent, mut progress) = watch::channel(0);
    let mut response = std::pin::pin!(sender.send_request(request.map(|body| RequestBody { body, unsent: Bytes::new(), sent })));
    loop {
        let buffered = BUFFERED_BYTES_MAX.min(*progress.borrow_and_update());
        let limit = timeout.saturating_add(Duration::from_secs(buffered / DRAIN_BYTES_PER_SECOND));
        tokio::select! {
            response = &mut response => return response.map_err(hyper_error),
            Ok(()) = progress.changed() => {}
            () = tokio::time::sleep(limit) => return Err(timed_out("no response", limit)),
        }
    }
}

/// The host of a URL, without the brackets of an IPv6 address.
fn host_of(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// A connection for one request, and the task that drives it.
type HttpConnection = (SendRequest<RequestBody>, AbortOnDropHandle<()>);

async fn start_http(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<HttpConnection, HttpError> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(hyper_error)?;
    // Connection errors also surface on the request.
    let task = tokio::spawn(async move { drop(connection.await) });
    Ok((sender, AbortOnDropHandle::new(task)))
}

/// The TLS configuration with the system's CAs.
fn roots() -> Result<Arc<ClientConfig>, String> {
    let verifier = crate::net::tls::system_verifier().map_err(|err| err.to_string())?;
    let verifier = verifier.ok_or("the system has no CA certificates; set SSL_CERT_FILE to a CA bundle")?;
    #[allow(deprecated, reason = "newer versions of rustls prefer a provider with post-quantum algorithms")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(|err| err.to_string())?;
    Ok(Arc::new(config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()))
}

/// A request body that reports how many of its bytes the connection has taken.
struct RequestBody {
    body: HttpRequestBody,
    /// The rest of the body's current frame.
    unsent: Bytes,
    sent: watch::Sender<u64>,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => self.unsent = frame.into_data().unwrap_or_default(),
                other => return Poll::Ready(other),
            }
        }
        let bytes = self.unsent.len().min(CHUNK_BYTES);
        self.sent.send_modify(|sent| *sent += bytes as u64);
        Poll::Ready(Some(Ok(Frame::data(self.unsent.split_to(bytes)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // The hint of the inner body is exact.
        SizeHint::with_exact(self.body.size_hint().lower() + self.unsent.len() as u64)
    }
}

/// A response body with a per-chunk timeout. It keeps the connection open.
struct ResponseBody {
    body: Incoming,
    _connection: AbortOnDropHandle<()>,
    limit: Duration,
    deadline: Pin<Box<Sleep>>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) {
            let next = Instant::now() + self.limit;
            self.deadline.as_mut().reset(next);
            return Poll::Ready(frame.map(|frame| frame.map_err(hyper_error)));
        }
        let limit = self.limit;
        self.deadline.as_mut().poll(cx).map(|()| Some(Err(timed_out("no response data", limit))))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
