//! A cluster's controls as JSON over HTTP, for tests in other languages. `docs/test-server.md` has the reference.
//!
//! The API has no authentication, so it listens on a separate loopback port and rejects requests from web pages. It recognizes those by the
//! `Origin` header, which a browser sends with every POST. It also rejects a `Host` other than `127.0.0.1` or `localhost`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::header::{ALLOW, CONTENT_TYPE, HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Map, Value, json};
use tokio::net::{TcpListener, TcpStream};

use super::{Checkpoint, Fault, TestCluster};
use crate::config::Url;
use crate::error::{ApplyError, Error, Result};
use crate::runtime::executor::Executor;
use crate::util::sync::lock;

const BODY_BYTES_MAX: usize = 1 << 20;

/// Maximum number of named checkpoints; once it is reached, new names are rejected.
const CHECKPOINTS_MAX: usize = 1000;

/// Maximum number of open connections; further connections wait to be accepted. Idle connections are closed after hyper's timeout of 30 s.
const CONNECTIONS_MAX: usize = 256;

/// The pause after a failed `accept`, such as when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// Timeout errors that etcd can return but quorate never does.
const OTHER_TIMEOUTS: [&str; 2] = [
    "etcdserver: request timed out, possibly due to connection lost",
    "etcdserver: request timed out, waiting for the applied index took too long",
];

/// The control API of a [`TestCluster`].
#[derive(Debug)]
pub struct ControlApi<'a> {
    cluster: &'a TestCluster,
    listener: TcpListener,
    url: Url,
    checkpoints: Mutex<BTreeMap<String, Arc<Checkpoint>>>,
    executor: Executor,
}

impl<'a> ControlApi<'a> {
    /// Listens on a free loopback port.
    ///
    /// # Errors
    /// `Io`.
    pub async fn bind(cluster: &'a TestCluster) -> Result<ControlApi<'a>> {
        let failed = |err| Error::io("listen on", "127.0.0.1", err);
        let executor = Executor::current()?;
        let listener = executor.run(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).await.map_err(failed)?;
        let url = Url::http("127.0.0.1", listener.local_addr().map_err(failed)?.port());
        Ok(ControlApi { cluster, listener, url, checkpoints: Mutex::default(), executor })
    }

    /// The base URL of the API.
    pub fn url(&self) -> &Url {
        &self.url
    }

    /// Serves requests until the future is dropped.
    pub async fn serve(&self) -> Infallible {
        self.executor.run(self.accept()).await
    }

    async fn accept(&self) -> Infallible {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => connections.push(self.serve_connection(stream)),
                    Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
                },
                Some(()) = connections.next() => {}
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream) {
        let _ = stream.set_nodelay(true);
        let service = hyper::service::service_fn(|request| async {
            let (status, body) = match self.answer(request).await {
                Ok(body) => (StatusCode::OK, body),
                Err((status, text)) => (status, json!({"error": text})),
            };
            let mut response = Response::new(Full::new(Bytes::from(format!("{body}\n"))));
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
            Ok::<_, Infallible>(response)
        });

        let mut builder = hyper::server::conn::http1::Builder::new();
        // With `half_close`, a control finishes even if its client disconnects.
        let _ = builder.half_close(true).timer(TokioTimer::new()).serve_connection(TokioIo::new(stream), service).await;
    }

    async fn answer(&self, request: Request<Incoming>) -> Result<Value, (StatusCode, String)> {
        let (head, body) = request.into_parts();
        let host = head.headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        if head.headers.contains_key(ORIGIN) || !host.is_some_and(|host| ["127.0.0.1", "localhost"].contains(&host.host())) {
            return Err((StatusCode::FORBIDDEN, "requests from web pages, or for a host other than 127.0.0.1, are refused".into()));
        }
        if head.method != Method::POST {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "the method must be POST".into()));
        }

        let invalid = |why: &dyn std::fmt::Display| (StatusCode::BAD_REQUEST, format!("the body is not a JSON object: {why}"));
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await.map_err(|err| invalid(&err))?.to_bytes();
        let fields = if body.trim_ascii().is_empty() { Map::new() } else { serde_json::from_slice(&body).map_err(|err| invalid(&err))? };

        match self.run(head.uri.path(), Fields(fields)).await {
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err((StatusCode::NOT_FOUND, format!("there is no control {}", head.uri.path()))),
            Err(Error::Config(why)) => Err((StatusCode::BAD_REQUEST, why)),
            Err(err) => Err((StatusCode::SERVICE_UNAVAILABLE, err.to_string())),
        }
    }

    /// Runs the control at `path`. Returns `None` for an unknown path.
    async fn run(&self, path: &str, mut fields: Fields) -> Result<Option<Value>> {
        let cluster = self.cluster;
        let required = |name: &str| Error::Config(format!("{path} needs the field {name:?}"));
        match path {
            "/advance" => match fields.only(|it| Ok((it.seconds("seconds")?, it.flag("renew")?)))? {
                (Some(by), Some(true)) => cluster.advance_renewing(by).await?,
                (Some(by), _) => cluster.advance(by).await?,
                (None, _) => return Err(required("seconds")),
            },
            "/expire" => match fields.only(|it| Ok((it.lease("lease")?, it.text("key")?)))? {
                (Some(lease), None) => cluster.expire(lease).await?,
                (None, Some(key)) => cluster.expire_key(key).await?,
                _ => return Err(Error::Config(r#"/expire needs either the field "lease" or the field "key""#.into())),
            },
            "/partition" => cluster.partition(&fields.only(|it| it.numbers("members"))?.ok_or_else(|| required("members"))?).await?,
            "/heal" => fields.none(cluster.heal()).await??,
            "/checkpoint" => {
                let name = fields.only(|it| it.text("name"))?.unwrap_or_default();
                let is_full = |saved: &BTreeMap<_, _>| saved.len() >= CHECKPOINTS_MAX && !saved.contains_key(&name);
                if is_full(&lock(&self.checkpoints)) {
                    return Err(Error::Config(format!("there are {CHECKPOINTS_MAX} checkpoints already; reuse a name")));
                }
                let checkpoint = Arc::new(cluster.checkpoint().await?);
                lock(&self.checkpoints).insert(name, checkpoint);
            }
            "/restore" => {
                let name = fields.only(|it| it.text("name"))?.unwrap_or_default();
                let checkpoint = lock(&self.checkpoints).get(&name).cloned();
                cluster.restore(&*checkpoint.ok_or_else(|| Error::Config(format!("there is no checkpoint named {name:?}")))?).await?;
            }
            "/faults" => cluster.inject(fields.only(fault)?)?,
            "/stop" => cluster.stop_member(fields.only(|it| it.number("member"))?.ok_or_else(|| required("member"))?).await?,
            "/start" => cluster.start_member(fields.only(|it| it.number("member"))?.ok_or_else(|| required("member"))?).await?,
            "/move-leader" => return Ok(Some(json!({"leader": cluster.move_leader(fields.only(|it| it.number("member"))?).await?}))),
            "/nospace" => cluster.set_no_space(fields.only(|it| it.flag("raised"))?.unwrap_or(true)).await?,
            "/reset" => fields.none(cluster.reset()).await??,
            "/clear-faults" => fields.none(async { cluster.clear_faults() }).await?,
            "/drop-connections" => fields.none(cluster.drop_connections()).await?,
            "/lose-quorum" => fields.none(cluster.lose_quorum()).await??,
            "/restore-quorum" => fields.none(cluster.restore_quorum()).await??,
            "/compact" => return Ok(Some(json!({"revision": fields.none(cluster.compact()).await??}))),
            "/status" => {
                let leader = fields.none(cluster.leader()).await?.ok();
                return Ok(Some(json!({"leader": leader, "pending_faults": cluster.pending_faults()})));
            }
            _ => return Ok(None),
        }
        Ok(Some(json!({})))
    }
}

/// Builds the fault that the fields of a request to `/faults` describe.
fn fault(fields: &mut Fields) -> Result<Fault> {
    let error = fields.text("error")?.map(|text| etcd_error(&text)).transpose()?;
    let delay = fields.seconds("delay_seconds")?;
    let ends_streams = fields.flag("end_streams")? == Some(true);
    // The first of these fields that is set decides the kind of the fault: `end_streams`, `lose_response`, `error`, `delay_seconds`. A
    // delay also combines with each of the other kinds, through `after` below.
    let fault = match (fields.flag("lose_response")?, error, delay) {
        (None | Some(false), Some(error), _) if ends_streams => Fault::end_streams(error),
        _ if ends_streams => return Err(Error::Config(r#""end_streams" needs "error", and excludes "lose_response""#.into())),
        (Some(true), error, _) => error.map_or_else(Fault::lose_response, Fault::lose_response_with),
        (_, Some(error), _) => Fault::fail(error),
        (_, None, Some(delay)) => Fault::delay(delay),
        (_, None, None) => return Err(Error::Config(r#"a fault needs "error", "delay_seconds" or "lose_response""#.into())),
    };

    let count = fields.number("count")?.unwrap_or(1);
    let mut fault = fault.after(delay.unwrap_or_default()).count(count as u64);
    if let Some(method) = fields.text("method")? {
        fault = fault.method(method);
    }
    if let Some(member) = fields.number("member")? {
        fault = fault.member(member);
    }
    if let Some(prefix) = fields.text("prefix")? {
        fault = fault.prefix(prefix);
    }
    Ok(fault)
}

/// Finds an error by its text, with or without etcd's prefixes. The `OTHER_TIMEOUTS` have no `ApplyError`, so they become a `Refused`,
/// which carries any text, with the gRPC code of a timeout.
fn etcd_error(text: &str) -> Result<Error> {
    let find = |message: String| match OTHER_TIMEOUTS.contains(&message.as_str()) {
        true => Some(Error::Refused { code: ApplyError::Timeout.code(), message }),
        false => ApplyError::of_text(&message).map(Error::from),
    };
    let found = ["", "etcdserver: ", "etcdserver: mvcc: "].iter().find_map(|prefix| find(format!("{prefix}{text}")));
    found.ok_or_else(|| {
        Error::Config(format!(r#"error is {text:?}; it must be the text of an error of etcd, such as "etcdserver: no leader""#))
    })
}

/// The fields of a request that have not been read yet.
struct Fields(Map<String, Value>);

impl Fields {
    /// Reads fields with `read`, and fails if any are left over, so that a misspelled field does not go unnoticed.
    fn only<T>(&mut self, read: impl FnOnce(&mut Fields) -> Result<T>) -> Result<T> {
        let value = read(self)?;
        self.0.keys().next().map_or(Ok(value), |name| Err(Error::Config(format!("unknown field {name:?}"))))
    }

    /// Runs a control that has no fields. The outer `Result` is the check for unknown fields, and `T` is the control's own outcome.
    async fn none<T>(&mut self, control: impl Future<Output = T>) -> Result<T> {
        self.only(|_| Ok(()))?;
        Ok(control.await)
    }

    fn take<T>(&mut self, name: &str, expected: &str, convert: impl FnOnce(&Value) -> Option<T>) -> Result<Option<T>> {
        let Some(value) = self.0.remove(name).filter(|value| !value.is_null()) else { return Ok(None) };
        convert(&value).map(Some).ok_or_else(|| Error::Config(format!("{name} is {value}; it must be {expected}")))
    }

    fn text(&mut self, name: &str) -> Result<Option<String>> {
        self.take(name, "a string", |value| value.as_str().map(str::to_owned))
    }

    fn flag(&mut self, name: &str) -> Result<Option<bool>> {
        self.take(name, "true or false", Value::as_bool)
    }

    fn number(&mut self, name: &str) -> Result<Option<usize>> {
        self.take(name, "a whole number, 0 or more", |value| value.as_u64()?.try_into().ok())
    }

    fn numbers(&mut self, name: &str) -> Result<Option<Vec<usize>>> {
        self.take(name, "a list of whole numbers", |value| value.as_array()?.iter().map(|it| it.as_u64()?.try_into().ok()).collect())
    }

    /// Reads a lease id. It may be a string too, which is how the JSON gateway returns ids, because many languages would round a 64-bit
    /// number.
    fn lease(&mut self, name: &str) -> Result<Option<i64>> {
        self.take(name, "a lease's id, as a number or a decimal string", |value| value.as_i64().or_else(|| value.as_str()?.parse().ok()))
    }

    fn seconds(&mut self, name: &str) -> Result<Option<Duration>> {
        self.take(name, "a number of seconds, 0 or more", |value| Duration::try_from_secs_f64(value.as_f64()?).ok())
    }
}
