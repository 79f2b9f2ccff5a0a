//! Plain HTTP: `/health`, `/livez`, `/readyz`, `/version`, `/metrics`, `/debug/vars`, the [status page](status), and on a client
//! port the [gateway](super::gateway). [`Http::serve`] receives every request that is not gRPC. It also checks the request's host and
//! origin, and on the peer port upgrades connections to streams between members.
//!
//! Bodies, status codes and headers match etcd's byte for byte, since load balancers and kubelets compare them; responses recorded from a
//! real etcd are in `tests/compat/http.txt`. Except for the gateway, responses depend only on the path, the query and the member's state
//! ([`Checks`]), and request bodies are ignored.
//!
//! ```text
//! GET /readyz?verbose&exclude=non_learner      200  [+]data_corruption ok
//!                                                   [+]serializable_read ok
//!                                                   [+]linearizable_read ok
//!                                                   ok
//! GET /health        under a NOSPACE alarm     503  {"health":"false","reason":"ALARM NOSPACE"}
//! ```
//!
//! # Differences from etcd
//! - etcd prints checks in random order; quorate uses a fixed order.
//! - `/health` also fails on a member whose disk is full or has stalled, or that has lost entries.
//! - A member also answers before it serves clients, while it waits for its cluster or waits to convert etcd's data directory. The response
//!   gives the reason.
//! - `/readyz?redundant` also checks that a cluster of embedded nodes has all its servers.
//! - Web pages are [refused](access) unless `cors` lists their origin, and only they get CORS headers.
//! - `/version` has one more field, `quorate`.
//! - This module's paths also work over HTTP/2 without TLS.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, ALLOW, HeaderName};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use tokio::sync::Semaphore;

use super::body::{JSON, RequestBody, ResponseBody, respond};
use super::gateway::{self, Gateway};
use super::limits::ConnectionUsage;
use super::upgrade;
use crate::error::Error;
use crate::net::peer::Transport;
use crate::proto::Divergence;
use crate::proto::etcdserverpb::AlarmType;
use crate::proto::stream::Problem;
use crate::runtime::tasks::yield_to_io;
use crate::telemetry::metrics::{Metrics, TEXT_TYPE};
use crate::telemetry::status::{self as model, LocalHealth, Obstacle, alarm_name};
use crate::util::sync::lock;

mod access;
mod status;

pub(crate) use access::Access;
use access::{Arrival, Refusal};
pub(crate) use status::{StatusPage, Viewers};

/// Maximum scrapes of `/metrics` that may start sending their page in one turn of the runtime. Further scrapes wait until the runtime has
/// polled its sockets and other tasks.
const SCRAPES_PER_TURN: usize = 8;

const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const NOSNIFF: (HeaderName, HeaderValue) = (HeaderName::from_static("x-content-type-options"), HeaderValue::from_static("nosniff"));

/// The headers and methods that web pages from an allowed origin may use.
const CORS: [(HeaderName, HeaderValue); 2] = [
    (HeaderName::from_static("access-control-allow-headers"), HeaderValue::from_static("accept, content-type, authorization")),
    (HeaderName::from_static("access-control-allow-methods"), HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE")),
];

/// The member state that the endpoints report.
pub(crate) trait Checks: Send + Sync + 'static {
    /// The member's current view of its own health, which the endpoints render.
    fn local_health(&self) -> LocalHealth;

    /// Whether the member is still starting, and does not serve clients yet.
    fn is_starting(&self) -> bool {
        false
    }

    /// Whether a client's certificate identifies its user, by the common name.
    fn knows_users_by_certificate(&self) -> bool {
        false
    }

    /// Whether the cluster has all its servers. The error says why not.
    fn redundancy(&self) -> Result<(), String> {
        Err("only the health port of an embedded node has this check".into())
    }

    /// Performs a serializable or linearizable read of one key. A linearizable read may take as long as any other request.
    fn read(&self, serializable: bool) -> BoxFuture<'_, Result<(), Error>>;
}

/// The versions in `/version`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Versions {
    /// The release of etcd that quorate is compatible with.
    pub server: &'static str,
    /// The etcd versions that are reported for the cluster and for the storage.
    pub cluster: &'static str,
    pub storage: &'static str,
}

/// One of the named checks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// Only on request, with `?redundant`.
    Redundant,
}

const LIVEZ: [Check; 1] = [Check::SerializableRead];
const READYZ: [Check; 4] = [Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
            Check::Redundant => "redundant",
        }
    }

    async fn run(self, member: &dyn Checks, health: &LocalHealth) -> Result<(), String> {
        let read = match self {
            Check::DataCorruption if health.has_alarm(AlarmType::Corrupt) => return Err("alarm activated: CORRUPT".into()),
            // etcd's wording.
            Check::NonLearner if health.is_learner => return Err("not supported for learner".into()),
            Check::DataCorruption | Check::NonLearner => return Ok(()),
            Check::Redundant => return member.redundancy(),
            Check::SerializableRead => member.read(true).await,
            // A member that is still waiting to start reports what it waits for, instead of trying the read.
            Check::LinearizableRead if let Some(why) = &health.startup_delay => return Err(why.clone()),
            // The cluster has diverged from another cluster that may have newer data. The check fails if writes are refused for that
            // reason.
            Check::LinearizableRead if let Some(why) = health.divergence.as_ref().and_then(Divergence::refusal) => return Err(why.into()),
            Check::LinearizableRead => member.read(false).await,
        };
        read.map_err(|err| err.to_string())
    }
}

/// Returns the subset of Go's `/debug/vars` that is known and safe to publish. The command line is omitted because it may belong to a host
/// application.
fn variables() -> Response<Bytes> {
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    respond(StatusCode::OK, JSON, serde_json::json!({ "file_descriptor_limit": files }).to_string())
}

fn refuse(refusal: Refusal<'_>) -> Response<Bytes> {
    match refusal {
        Refusal::Page => plain_text(StatusCode::FORBIDDEN, "web pages of this origin are not allowed: see --cors\n"),
        Refusal::Host(host) => {
            let text = format!("host {host:?} is not allowed: use TLS, or a name listed in --host-whitelist\n");
            plain_text(StatusCode::MISDIRECTED_REQUEST, text)
        }
    }
}

/// A handler that adds paths or overrides built-in ones. Given a path, it returns the content type and the body, or `None` to leave the
/// path to the built-in handlers.
pub(crate) type ExtraPaths = Arc<dyn Fn(&str) -> Option<(HeaderValue, String)> + Send + Sync>;

/// Serves the plain HTTP paths.
pub(crate) struct Http {
    checks: Arc<dyn Checks>,
    metrics: Arc<Metrics>,
    /// The metrics page that the waiting scrapes will share. It is cleared when its rendering begins, so later scrapes get a new page.
    next_page: Mutex<Weak<OnceLock<Bytes>>>,
    /// Has [`SCRAPES_PER_TURN`] permits.
    scrape_turns: Semaphore,
    versions: Versions,
    extra: Option<ExtraPaths>,
    access: Access,
    gateway: Option<Arc<Gateway>>,
    status: Option<StatusPage>,
    transport: Option<Arc<Transport>>,
}

impl Http {
    pub fn new(checks: Arc<dyn Checks>, metrics: Arc<Metrics>, versions: Versions) -> Self {
        Http {
            checks,
            metrics,
            next_page: Mutex::default(),
            scrape_turns: Semaphore::new(SCRAPES_PER_TURN),
            versions,
            extra: None,
            access: Access::default(),
            gateway: None,
            status: None,
            transport: None,
        }
    }

    /// Restricts the allowed origins and host names.
    pub fn with_access(self, access: Access) -> Self {
        Http { access, ..self }
    }

    /// Adds the gateway, if there is one.
    pub fn with_gateway(self, gateway: Option<Gateway>) -> Self {
        Http { gateway: gateway.map(Arc::new), ..self }
    }

    /// Adds a status page.
    pub fn with_status(self, status: StatusPage) -> Self {
        Http { status: Some(status), ..self }
    }

    /// Accepts streams from other members. Used on the peer port.
    pub fn with_streams(self, transport: Arc<Transport>) -> Self {
        Http { transport: Some(transport), ..self }
    }

    /// Adds extra paths.
    pub fn with_paths(self, extra: ExtraPaths) -> Self {
        Http { extra: Some(extra), ..self }
    }

    /// Handles a request received over a plaintext or TLS connection.
    pub(super) async fn serve(
        &self,
        mut request: Request<RequestBody>,
        is_tls: bool,
        usage: &Arc<ConnectionUsage>,
    ) -> Response<ResponseBody> {
        // The peer port also admits nodes that have no certificate from the cluster's own CA yet. They may only make the gRPC calls with
        // which nodes find and join a cluster.
        let certificate = usage.certificate();
        if certificate.is_some_and(|certificate| !certificate.is_certified()) {
            return plain_text(StatusCode::FORBIDDEN, "a certificate from the cluster's CA is required\n").map(ResponseBody::whole);
        }

        let arrival = match (is_tls, usage.is_on_loopback.load(Ordering::Relaxed)) {
            (true, _) => Arrival::Tls,
            (false, true) => Arrival::Loopback,
            (false, false) => Arrival::Plain,
        };
        let origin = match self.access.check(&request, arrival) {
            Ok(origin) => origin,
            Err(refusal) => return refuse(refusal).map(ResponseBody::whole),
        };

        // On the peer port, another member may ask to upgrade this connection to a peer stream.
        if let Some(response) = self.transport.as_ref().and_then(|transport| upgrade::to_peer_stream(transport, &mut request, usage)) {
            return response;
        }

        // A path under `/v3/` goes to the gateway, except for a CORS preflight. The status page or this module answers all others.
        let gateway = if request.method() == Method::OPTIONS { None } else { self.gateway.as_ref() };
        let mut response = match gateway.and_then(|gateway| Some((gateway, Gateway::path(request.uri().path())?.into_owned()))) {
            Some(_) if self.checks.is_starting() => {
                plain_text(StatusCode::SERVICE_UNAVAILABLE, "the member is starting: see /readyz\n").map(ResponseBody::whole)
            }
            // The gateway does not pass the client's certificate on to its calls. So if the certificate's common name would identify a
            // user, the client gets an error, rather than being treated as anonymous.
            Some(_)
                if usage.certificate().is_some_and(|certificate| !certificate.name.is_empty())
                    && self.checks.knows_users_by_certificate() =>
            {
                let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
                plain_text(StatusCode::BAD_REQUEST, text).map(ResponseBody::whole)
            }
            // `upgrade` returns `None` unless the request opens a WebSocket.
            Some((gateway, path)) => match gateway::upgrade(gateway, &path, &mut request, usage) {
                Some(response) => response,
                None => {
                    let is_head = request.method() == Method::HEAD;
                    let response = gateway.answer(&path, request, usage).await;
                    if is_head { response.map(|_| ResponseBody::whole(Bytes::new())) } else { response }
                }
            },
            None => {
                let (head, _) = request.into_parts();
                match &self.status {
                    Some(page) if StatusPage::takes(&head) => Box::pin(page.answer(&head, usage)).await.map(ResponseBody::whole),
                    _ => self.answer(&head.method, &head.uri).await.map(ResponseBody::whole),
                }
            }
        };

        // As in etcd, a WebSocket upgrade gets no CORS headers, because CORS does not apply to WebSockets.
        if response.status() != StatusCode::SWITCHING_PROTOCOLS
            && let Some(origin) = origin
        {
            response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            response.headers_mut().extend(CORS);
        }
        response
    }

    /// Handles one of this module's paths. It never fails, and waits only if a check performs a read, or briefly for other scrapes.
    pub async fn answer(&self, method: &Method, uri: &Uri) -> Response<Bytes> {
        let mut response = self.route(method, uri).await;
        if method == Method::HEAD {
            *response.body_mut() = Bytes::new();
        }
        response
    }

    async fn route(&self, method: &Method, uri: &Uri) -> Response<Bytes> {
        if method == Method::OPTIONS {
            return Response::new(Bytes::new());
        }
        let path = uri.path();
        if path == "/metrics" {
            return respond(StatusCode::OK, HeaderValue::from_static(TEXT_TYPE), self.scrape().await);
        }
        if let Some((kind, text)) = self.extra.as_ref().and_then(|extra| extra(path)) {
            return respond(StatusCode::OK, kind, text);
        }

        // Find the checks that the path selects: the whole list for `/livez` or `/readyz`, one check for `/livez/NAME` and `/readyz/NAME`,
        // and none for any other path.
        let second_slash = path.match_indices('/').nth(1).map_or(path.len(), |(at, _)| at);
        let checks: &[Check] = match path.split_at(second_slash) {
            ("/livez", "") => &LIVEZ,
            ("/readyz", "") => &READYZ,
            ("/livez", name) => named(&LIVEZ, name),
            ("/readyz", name) => named(&READYZ, name),
            _ => &[],
        };
        let known = matches!(path, "/health" | "/version" | "/debug/vars") || !checks.is_empty();
        if !known {
            return plain_text(StatusCode::NOT_FOUND, "404 page not found\n");
        }
        if method != Method::GET {
            return only_get();
        }

        let query = uri.query().unwrap_or_default();
        match path {
            "/version" => self.version(),
            "/debug/vars" => variables(),
            "/health" => self.health(query).await,
            _ => self.check(path, checks, query).await,
        }
    }

    /// Renders the metrics once for all scrapes that arrive together. A rendering takes milliseconds, often on Raft's thread, so rendering
    /// separately for many scrapes could delay heartbeats until the leader is deposed. No scrape gets values that were read before it
    /// arrived.
    async fn scrape(&self) -> Bytes {
        // Join the next page, and yield so that the other scrapes that have arrived can join it too. The first to resume renders it.
        let page = {
            let mut next = lock(&self.next_page);
            let page = next.upgrade().unwrap_or_default();
            *next = Arc::downgrade(&page);
            page
        };
        yield_to_io().await;

        let render = || {
            *lock(&self.next_page) = Weak::new();
            // The extra paths may supply the whole page.
            let supplied = self.extra.as_ref().and_then(|extra| extra("/metrics"));
            Bytes::from(supplied.map_or_else(|| self.metrics.text(), |(_, text)| text))
        };
        let text = page.get_or_init(render).clone();

        // Sending a page takes time too, so let only a few scrapes continue between two yields.
        let _turn = self.scrape_turns.acquire().await;
        yield_to_io().await;
        text
    }

    fn version(&self) -> Response<Bytes> {
        let Versions { server, cluster, storage } = self.versions;
        let own = env!("CARGO_PKG_VERSION");
        let body = format!(r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}","quorate":"{own}"}}"#);
        respond(StatusCode::OK, JSON, body)
    }

    /// Serves `/health`, which in etcd predates `/livez` and `/readyz`.
    async fn health(&self, query: &str) -> Response<Bytes> {
        let excluded: BTreeSet<String> = values(query, "exclude").collect();
        let serializable = values(query, "serializable").next().is_some_and(|value| value == "true");
        match health_failure(&*self.checks, serializable, &excluded).await {
            None => {
                self.metrics.counters.health_success.inc();
                respond(StatusCode::OK, TEXT, r#"{"health":"true","reason":""}"#)
            }
            Some(reason) => {
                self.metrics.counters.health_failures.inc();
                let reason = serde_json::Value::from(reason);
                plain_text(StatusCode::SERVICE_UNAVAILABLE, format!("{{\"health\":\"false\",\"reason\":{reason}}}\n"))
            }
        }
    }

    /// Serves `/livez`, `/readyz` and the paths below them, by running the `checks` that the path has selected. The parameter `exclude` is
    /// ignored on the path of a single check.
    async fn check(&self, path: &str, checks: &[Check], query: &str) -> Response<Bytes> {
        let list = if path.starts_with("/livez") { "livez" } else { "readyz" };
        let selects_all = path.strip_prefix('/') == Some(list);
        let excluded: BTreeSet<String> = if selects_all { values(query, "exclude").collect() } else { BTreeSet::new() };
        let verbose = values(query, "verbose").next().is_some();

        let mut lines = String::new();
        let mut failed = false;
        let requested = if path == "/readyz" && values(query, "redundant").next().is_some() { Some(&Check::Redundant) } else { None };
        let health = self.checks.local_health();
        for check in checks.iter().chain(requested).filter(|check| !excluded.contains(check.name())) {
            let outcome = check.run(&*self.checks, &health).await;
            self.metrics.health_checks().record(list, check.name(), outcome.is_ok());
            // Writing to a String does not fail.
            let _ = match outcome {
                Ok(()) => writeln!(lines, "[+]{} ok", check.name()),
                Err(why) => {
                    failed = true;
                    writeln!(lines, "[-]{} failed: {why}", check.name())
                }
            };
        }

        if failed {
            tracing::warn!(checks = lines.trim_end(), "a health check failed");
            return plain_text(StatusCode::SERVICE_UNAVAILABLE, lines + "\n");
        }
        let lines = if verbose { lines } else { String::new() };
        plain_text(StatusCode::OK, lines + "ok\n")
    }
}

/// The reason why `/health` fails, if it does. An *obstacle* is a known problem of the member, such as an alarm or a missing leader. The
/// reason is the first obstacle that concerns `/health`, and that the query does not exclude. Without such an obstacle, a test read
/// decides.
pub(crate) async fn health_failure(checks: &dyn Checks, serializable: bool, excluded: &BTreeSet<String>) -> Option<String> {
    let reason = |obstacle: Obstacle<'_>| match obstacle {
        Obstacle::Alarm(alarm) if excluded.contains(&alarm_name(alarm)) => None,
        Obstacle::Alarm(alarm) => Some(format!("ALARM {}", alarm_name(alarm))),
        // Liveness probes set `serializable`, and a member that fails such a probe is restarted. So ignore all obstacles except alarms,
        // because a restart would not remove them.
        _ if serializable => None,
        // An unfit member has a problem, such as a full or stalled disk, that keeps it from leading.
        Obstacle::Unfit(Problem::DiskFull) if excluded.contains("NOSPACE") => None,
        Obstacle::Unfit(cause) => Some(format!("UNFIT {}", cause.label())),
        Obstacle::NoLeader(_) => Some("RAFT NO LEADER".into()),
        obstacle => Some(format!("WAITING: {obstacle}")),
    };
    let health = checks.local_health();
    let failure = health.obstacles().filter(|obstacle| obstacle.fails(model::Check::Health)).find_map(reason);
    if failure.is_some() {
        return failure;
    }

    checks.read(serializable).await.err().map(|err| format!("RANGE ERROR:{err}"))
}

/// Finds a check in the list by name. `name` includes the leading slash.
fn named<'a>(list: &'a [Check], name: &str) -> &'a [Check] {
    let at = list.iter().position(|check| name.strip_prefix('/') == Some(check.name()));
    at.and_then(|at| list.get(at..=at)).unwrap_or_default()
}

/// All values of a parameter in the query.
fn values<'a>(query: &'a str, name: &'a str) -> impl Iterator<Item = String> + 'a {
    // As in Go, a pair with a semicolon or an invalid escape is ignored.
    let pairs = query.split('&').filter(|pair| !pair.contains(';')).filter_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        Some((unescape(key)?, unescape(value)?))
    });
    pairs.filter(move |(key, _)| key == name).map(|(_, value)| value)
}

fn unescape(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'+' => b' ',
            b'%' => {
                let digit = |byte: u8| char::from(byte).to_digit(16);
                u8::try_from(digit(rest.next()?)? * 16 + digit(rest.next()?)?).ok()?
            }
            byte => byte,
        });
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn only_get() -> Response<Bytes> {
    let mut response = plain_text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
    response
}

/// A plain text response, with MIME sniffing disabled.
fn plain_text(code: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = respond(code, TEXT, body);
    response.headers_mut().extend([NOSNIFF]);
    response
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::super::testing::{State, VERSIONS};
    use super::*;
    use crate::telemetry::metrics::Gauges;

    /// Replays the responses recorded from a real etcd.
    #[tokio::test]
    async fn responses_match_etcd_recording() {
        let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/compat/http.txt")).unwrap();
        let state = Arc::new(State::default());
        let http = Http::new(state.clone(), Metrics::new("3.7.4", "3.7"), VERSIONS);
        let mut played = 0;
        for case in text.split("\n\n").map(str::trim).filter(|case| !case.starts_with('#')) {
            if let Some(name) = case.strip_prefix("state ") {
                let alarm = |name: &str| AlarmType::from_str_name(name).unwrap() as i32;
                *state.alarms.lock().unwrap() =
                    name.strip_prefix("alarms ").map_or(Vec::new(), |names| names.split(' ').map(alarm).collect());
                state.learner.store(name == "learner", Ordering::Relaxed);
                state.leaderless.store(name == "leaderless", Ordering::Relaxed);
                continue;
            }
            let (request, expected) = case.split_once('\n').unwrap();
            let (method, uri) = request.split_once(' ').unwrap();
            let response = http.answer(&method.parse().unwrap(), &uri.parse().unwrap()).await;
            let mut found = response.status().as_u16().to_string();
            let mut headers: Vec<_> = response.headers().iter().collect();
            headers.sort_by_key(|(name, _)| name.as_str());
            for (name, value) in headers {
                found += &format!("\n{name}: {}", value.to_str().unwrap());
            }
            let body = String::from_utf8(response.body().to_vec()).unwrap();
            let (mut lines, rest): (Vec<_>, Vec<_>) = body.split('\n').partition(|line| line.starts_with('['));
            lines.sort_unstable();
            let body = if uri.starts_with("/metrics") { "...".into() } else { [lines, rest].concat().join("\n") };
            found += &format!("\n{}", serde_json::Value::from(body));
            assert_eq!(found, expected, "{request}");
            played += 1;
        }
        assert!(played > 100);
    }

    #[tokio::test]
    async fn failed_reads_and_odd_requests() {
        let state = Arc::new(State::default());
        let metrics = Metrics::new("3.7.4", "3.7");
        let http = Http::new(state.clone(), metrics.clone(), VERSIONS);
        let get = async |uri: &str| {
            let response = http.answer(&Method::GET, &uri.parse().unwrap()).await;
            (response.status().as_u16(), String::from_utf8(response.body().to_vec()).unwrap())
        };
        let version =
            concat!(r#"{"etcdserver":"3.7.4","etcdcluster":"3.7.0","storage":"3.7.0","quorate":""#, env!("CARGO_PKG_VERSION"), r#""}"#);
        assert_eq!(get("/version").await, (200, version.into()));
        let (code, variables) = get("/debug/vars").await;
        assert!(code == 200 && variables.starts_with(r#"{"file_descriptor_limit":"#), "{variables}");
        assert_eq!(get("*").await.0, 404);
        assert_eq!(get("host:80").await.0, 404);
        state.unreadable.store(true, Ordering::Relaxed);
        let reason = r#"{"health":"false","reason":"RANGE ERROR:etcdserver: request timed out"}"#;
        assert_eq!(get("/health").await, (503, format!("{reason}\n")));
        assert_eq!(get("/livez").await, (503, "[-]serializable_read failed: etcdserver: request timed out\n\n".into()));
        assert_eq!((metrics.counters.health_failures.get(), metrics.counters.health_success.get()), (1, 0));
    }

    #[tokio::test]
    async fn concurrent_scrapes_share_a_rendering_and_later_ones_do_not() {
        let metrics = Metrics::new("3.7.4", "3.7");
        let renderings = Arc::new(AtomicUsize::new(0));
        let counted = renderings.clone();
        metrics.set_source(Some(Arc::new(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            Gauges::default()
        })));
        let http = Http::new(Arc::new(State::default()), metrics, VERSIONS);
        let (method, uri) = (Method::GET, Uri::from_static("/metrics"));

        for round in 1..=2 {
            let pages = futures_util::future::join_all((0..20).map(|_| http.answer(&method, &uri))).await;
            assert!(pages.iter().all(|page| !page.body().is_empty()));
            assert_eq!(renderings.load(Ordering::Relaxed), round);
        }
    }

    #[test]
    fn queries() {
        let of = |query: &str| values(query, "a").collect::<Vec<_>>();
        assert_eq!(of(""), [""; 0]);
        assert_eq!(of("a"), [""]);
        assert_eq!(of("a=1&b=2&a=3&aa=4"), ["1", "3"]);
        assert_eq!(of("%61=x+y%20z"), ["x y z"]);
        assert_eq!(of("a=%zz&a=%&a=%4&a=1;&a=2"), ["2"]);
    }
}
