//! The prober's connection to one server's client port. It uses TLS and logs in whenever the node's own client does.
//!
//! Connecting and logging in run in the background, because on a busy machine they take longer than the probe timeout:
//!
//! ```text
//! closed ── a probe ──> opening ── connected, and logged in ──> open ── the token is refused ──> opening, over the same channel
//!    ^                     |  '─── the login is refused ──> refused, for LOGIN_PAUSE             |
//!    '─────────────────────'──────────────────────────────── the connection is broken ───────────'
//! ```
//!
//! # Invariants
//! - A cancelled probe leaves the connection unchanged; a connection attempt continues until the connection is dropped.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, ready};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use crate::client::{AuthChannel, AuthConnector, ConnectionFault, TokenVersion};
use crate::config::Url;
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::cluster_client::ClusterClient;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, Member, MemberListRequest, RangeRequest, StatusRequest, StatusResponse,
};
use crate::util::sync::lock;

/// Timeout for connecting and logging in. After that the next probe starts a new attempt.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before retrying a refused login. It is long because checking a password costs etcd about 100 ms.
const LOGIN_PAUSE: Duration = Duration::from_secs(5);

/// How long a server took to answer a linearizable read, and its alarms if they were asked for.
pub(super) type ReadAnswer = (Duration, Option<Vec<AlarmMember>>);

/// Why a server did not answer.
#[derive(Clone, Debug)]
pub(super) enum ProbeFailure {
    /// The next probe may succeed.
    Transient(String),
    /// Also transient: the token has expired, and a new login is in flight.
    Token(String),
    /// The user is refused, until an operator intervenes.
    Refused(String),
}

impl ProbeFailure {
    pub fn why(self) -> String {
        match self {
            ProbeFailure::Transient(why) | ProbeFailure::Token(why) | ProbeFailure::Refused(why) => why,
        }
    }
}

/// The probe's read, the same as in etcd's own health check. The key need not exist.
pub(super) fn read_request(serializable: bool) -> RangeRequest {
    RangeRequest { key: Bytes::from_static(b"health"), limit: 1, serializable, ..RangeRequest::default() }
}

/// An authenticated channel, or the reason that it could not be opened.
type OpenedChannel = Result<(AuthChannel, TokenVersion), ProbeFailure>;

/// The start time of a connection attempt, and its outcome, which all probes share.
type Opening = (Instant, Shared<BoxFuture<'static, OpenedChannel>>);

/// A probe connection to one server, opened and authenticated on demand.
pub(super) struct StoreConnection {
    pub endpoint: String,
    connector: AuthConnector,
    /// `None` while the connection is closed.
    opening: Mutex<Option<Opening>>,
    revision: AtomicU64,
}

impl StoreConnection {
    pub fn new(endpoint: String, connector: AuthConnector) -> StoreConnection {
        StoreConnection { endpoint, connector, opening: Mutex::default(), revision: AtomicU64::new(0) }
    }

    /// Closes the connection once the probes in flight have finished. The next probe opens it again.
    pub fn close(&self) {
        *lock(&self.opening) = None;
    }

    /// The revision in the server's last answer to a read; 0 before the first.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// Returns the server's latency, its status, and its member list, which a learner does not report.
    ///
    /// # Errors
    /// A description of the failure.
    pub async fn status(&self, until: Instant) -> Result<(Duration, StatusResponse, Option<Vec<Member>>), String> {
        let (channel, _) = self.channel(until).await.map_err(ProbeFailure::why)?;
        let began = Instant::now();
        let status = timeout_at(until, MaintenanceClient::new(channel.clone()).status(StatusRequest {})).await;
        let took = began.elapsed();
        let status = match status.map_err(|_| "request timed out")? {
            Ok(status) => status.into_inner(),
            // Some etcd releases restrict the status to root. The server is still up.
            Err(refusal) if refusal.code() == Code::PermissionDenied => StatusResponse::default(),
            Err(failure) => return Err(failure.message().to_owned()),
        };
        let members = timeout_at(until, ClusterClient::new(channel).member_list(MemberListRequest { linearizable: false })).await;
        Ok((took, status, members.ok().and_then(Result::ok).map(|list| list.into_inner().members)))
    }

    /// How long the server takes to answer a serializable read, for which it needs no other server.
    ///
    /// # Errors
    /// A description of the failure.
    pub async fn latency(&self, until: Instant) -> Result<Duration, String> {
        self.read(true, until).await.map(|(took, _)| took).map_err(ProbeFailure::why)
    }

    /// Tries a linearizable read, and a serializable one concurrently. Returns the outcome of the linearizable read, and whether the
    /// serializable read succeeded.
    pub async fn probe(&self, with_alarms: bool, until: Instant) -> (Result<ReadAnswer, ProbeFailure>, bool) {
        let linearizable = async {
            let (took, channel) = self.read(false, until).await?;
            let Some(channel) = channel.filter(|_| with_alarms) else { return Ok((took, None)) };
            let alarms = timeout_at(until, alarms(channel)).await;
            Ok((took, alarms.ok().and_then(Result::ok)))
        };
        match self.channel(until).await {
            Ok((channel, _)) => tokio::join!(linearizable, async {
                matches!(timeout_at(until, KvClient::new(channel).range(read_request(true))).await, Ok(Ok(_)))
            }),
            Err(failure) => (Err(failure), false),
        }
    }

    /// Reads, and retries after a login if the token has expired. Returns how long that took, and the channel unless the server denied
    /// permission.
    async fn read(&self, serializable: bool, until: Instant) -> Result<(Duration, Option<AuthChannel>), ProbeFailure> {
        match self.read_once(serializable, until).await {
            Err(ProbeFailure::Token(_)) => self.read_once(serializable, until).await,
            outcome => outcome,
        }
    }

    async fn read_once(&self, serializable: bool, until: Instant) -> Result<(Duration, Option<AuthChannel>), ProbeFailure> {
        let (channel, ticket) = self.channel(until).await?;
        let began = Instant::now();
        let late = |_| Err(Status::deadline_exceeded("request timed out"));
        let response = timeout_at(until, KvClient::new(channel.clone()).range(read_request(serializable))).await.unwrap_or_else(late);
        let took = began.elapsed();
        if let Some(header) = response.as_ref().ok().and_then(|response| response.get_ref().header.as_ref()) {
            self.revision.store(header.revision.unsigned_abs(), Ordering::Relaxed);
        }
        let Err(status) = response else { return Ok((took, Some(channel))) };
        match channel.classify(ticket, &status) {
            ConnectionFault::Token => {
                *lock(&self.opening) = Some(self.open(Some(channel)));
                Err(ProbeFailure::Token(format!("the server rejected the token: {}", status.message())))
            }
            ConnectionFault::Broken(why) => {
                *lock(&self.opening) = None;
                Err(ProbeFailure::Transient(why))
            }
            // The server is up and enforcing its permissions. That counts as healthy, as in etcd's own health check.
            ConnectionFault::None if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) => Ok((took, None)),
            ConnectionFault::None => Err(ProbeFailure::Transient(status.message().to_owned())),
        }
    }

    /// The channel, once it is open.
    async fn channel(&self, until: Instant) -> OpenedChannel {
        let (began, opened) = lock(&self.opening).get_or_insert_with(|| self.open(None)).clone();
        let Ok(opened) = timeout_at(until, opened).await else { return Err(ProbeFailure::Transient("connection timed out".into())) };
        let is_paused = matches!(opened, Err(ProbeFailure::Refused(_))) && began.elapsed() < LOGIN_PAUSE;
        if opened.is_err() && !is_paused {
            *lock(&self.opening) = None;
        }
        opened
    }

    /// Connects, unless there is a channel already, and logs in.
    fn open(&self, channel: Option<AuthChannel>) -> Opening {
        let connecting = match (channel, self.endpoint.parse::<Url>()) {
            (Some(channel), _) => ready(Ok(channel)).boxed(),
            (None, Ok(url)) => self.connector.connect(&url),
            (None, Err(err)) => ready(Err(err.to_string())).boxed(),
        };
        let opening = async move {
            let channel = connecting.await.map_err(ProbeFailure::Transient)?;
            let ticket = channel.authenticate().await.map_err(|status| login_failure(&status))?;
            Ok((channel, ticket))
        };
        let late = |_| Err(ProbeFailure::Transient(format!("failed to connect and log in within {OPEN_TIMEOUT:?}")));
        let task = AbortOnDropHandle::new(tokio::spawn(timeout(OPEN_TIMEOUT, opening)));
        let outcome = task.map(move |done| {
            done.map_or_else(|_| Err(ProbeFailure::Transient("connecting was cancelled".into())), |done| done.unwrap_or_else(late))
        });
        (Instant::now(), outcome.boxed().shared())
    }
}

fn login_failure(status: &Status) -> ProbeFailure {
    let why = format!("failed to log in: {}", status.message());
    let is_from_server = std::error::Error::source(status).is_none();
    let is_final = matches!(status.code(), Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented);
    if is_from_server && is_final { ProbeFailure::Refused(why) } else { ProbeFailure::Transient(why) }
}

async fn alarms(channel: AuthChannel) -> Result<Vec<AlarmMember>, Status> {
    let all = AlarmRequest { action: AlarmAction::Get as i32, member_id: 0, alarm: AlarmType::None as i32 };
    MaintenanceClient::new(channel).alarm(all).await.map(|alarms| alarms.into_inner().alarms)
}
