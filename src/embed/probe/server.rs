//! [`ServerProbe`]: the connection through which a node checks one server's availability, latency and status.
//!
//! It uses a copy of the node's client that is *pinned*: the copy talks only to that server. The first probe connects and logs in, and
//! later probes share that connection. If the connection is lost, the next probe opens a new one.
//!
//! # Invariants
//! - Connecting and logging in continue when a probe gives up, because on a busy machine they take longer than the probe timeout.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Client, Destination};
use crate::error::{ApplyError, Error, ErrorKind, Outage};
use crate::proto::etcdserverpb::{AlarmMember, Member, RangeRequest, StatusResponse};
use crate::util::sync::lock;

/// The delay before retrying a refused login. It is long because checking a password costs etcd about 100 ms.
const LOGIN_PAUSE: Duration = Duration::from_secs(5);

/// How long a server took to answer a linearizable read, and its alarms if they were asked for and could be read.
pub(super) type ReadAnswer = (Duration, Option<Vec<AlarmMember>>);

/// Why a server did not answer.
#[derive(Clone, Debug)]
pub(super) enum ProbeFailure {
    /// The next probe may succeed.
    Transient(String),
    /// The login was refused, and will be until an operator intervenes.
    Refused(String),
}

impl ProbeFailure {
    pub fn why(self) -> String {
        match self {
            ProbeFailure::Transient(why) | ProbeFailure::Refused(why) => why,
        }
    }
}

/// The probe's read, the same as in etcd's own health check. The key need not exist.
pub(super) fn read_request(serializable: bool) -> RangeRequest {
    RangeRequest { key: Bytes::from_static(b"health"), limit: 1, serializable, ..RangeRequest::default() }
}

/// The start time of an attempt to connect, and its outcome, which all probes share.
type Opening = (Instant, Shared<BoxFuture<'static, Result<Client, ProbeFailure>>>);

pub(super) struct ServerProbe {
    pub endpoint: String,
    /// The address to probe, if the endpoint is a DNS name with several addresses.
    pub address: Option<IpAddr>,
    /// The node's client.
    store: Client,
    /// `None` while there is no connection.
    opening: Mutex<Option<Opening>>,
    revision: AtomicU64,
}

impl ServerProbe {
    pub fn new(endpoint: String, address: Option<IpAddr>, store: Client) -> ServerProbe {
        ServerProbe { endpoint, address, store, opening: Mutex::default(), revision: AtomicU64::new(0) }
    }

    /// The endpoint as a URL, with the address to probe.
    ///
    /// # Errors
    /// `Config` if the endpoint is not a URL.
    pub fn destination(&self) -> crate::Result<Destination> {
        Ok(Destination { url: self.endpoint.parse()?, address: self.address })
    }

    /// The endpoint, followed by `address` if that is set.
    pub fn name(&self) -> String {
        self.destination().map_or_else(|_| self.endpoint.clone(), |destination| destination.to_string())
    }

    /// Closes the connection once the probes in flight have finished. The next probe opens it again.
    pub fn close(&self) {
        *lock(&self.opening) = None;
    }

    /// The highest revision that the pinned client had seen at the end of the last timed call; 0 before its first response.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// Returns the server's latency, its status, and its member list, which a learner does not report. If permission is denied, the
    /// status is empty, without a header.
    ///
    /// # Errors
    /// A description of the failure.
    pub async fn status(&self, until: Instant) -> Result<(Duration, StatusResponse, Option<Vec<Member>>), String> {
        let client = self.client(until).await.map_err(ProbeFailure::why)?;
        // `status` is `None` if permission is denied, which happens because some etcd releases restrict the status to root.
        let (took, status) = self.measure(&client, until, client.member_status()).await.map_err(ProbeFailure::why)?;
        // The member list is optional, so its failure does not fail the status.
        let members = timeout_at(until, client.member_list()).await;
        Ok((took, status.unwrap_or_default(), members.ok().and_then(Result::ok)))
    }

    /// How long the server takes to answer a serializable read, for which it needs no other server.
    ///
    /// # Errors
    /// A description of the failure.
    pub async fn latency(&self, until: Instant) -> Result<Duration, String> {
        let client = self.client(until).await.map_err(ProbeFailure::why)?;
        self.measure(&client, until, client.range(read_request(true))).await.map(|(took, _)| took).map_err(ProbeFailure::why)
    }

    /// Tries a linearizable read, and a serializable one concurrently. Returns the outcome of the linearizable read, and whether the
    /// serializable read succeeded. If permission is denied or the token is invalid, the server has still answered, so the outcome is `Ok`;
    /// the serializable read then counts as failed.
    pub async fn probe(&self, with_alarms: bool, until: Instant) -> (Result<ReadAnswer, ProbeFailure>, bool) {
        let client = match self.client(until).await {
            Ok(client) => client,
            Err(failure) => return (Err(failure), false),
        };

        let linearizable = async {
            let (took, response) = self.measure(&client, until, client.range(read_request(false))).await?;
            // There is no response if the read was denied. The alarms are optional: without them, the prober keeps the last ones that it
            // saw.
            if response.is_none() || !with_alarms {
                return Ok((took, None));
            }
            Ok((took, timeout_at(until, client.alarm_list()).await.ok().and_then(Result::ok)))
        };
        let serializable = async { matches!(timeout_at(until, client.range(read_request(true))).await, Ok(Ok(_))) };
        tokio::join!(linearizable, serializable)
    }

    /// Times a call. The response is `None` if permission is denied or the token is invalid. Such a denial counts as healthy, as in etcd's
    /// own health check.
    async fn measure<T>(
        &self,
        client: &Client,
        until: Instant,
        call: impl Future<Output = crate::Result<T>>,
    ) -> Result<(Duration, Option<T>), ProbeFailure> {
        let began = Instant::now();
        let outcome = timeout_at(until, call).await;
        // The pinned client tracks the revisions in the headers of its responses.
        self.revision.store(client.revision().unsigned_abs(), Ordering::Relaxed);
        // If the connection is gone or no longer logged in, have the next probe open a new one.
        if !client.is_ready() {
            self.close();
        }

        match outcome {
            Ok(Ok(response)) => Ok((began.elapsed(), Some(response))),
            Ok(Err(Error::Apply(ApplyError::PermissionDenied | ApplyError::InvalidAuthToken))) => Ok((began.elapsed(), None)),
            Ok(Err(err)) => Err(ProbeFailure::Transient(describe(&self.name(), &err))),
            Err(_) => {
                // Behind a proxy, the server may have been replaced while the socket stayed open. Make the next call check its login again.
                client.doubt_token();
                Err(ProbeFailure::Transient("request timed out".into()))
            }
        }
    }

    /// The pinned client, once it is connected.
    async fn client(&self, until: Instant) -> Result<Client, ProbeFailure> {
        let (began, opened) = lock(&self.opening).get_or_insert_with(|| self.open()).clone();
        let Ok(opened) = timeout_at(until, opened).await else { return Err(ProbeFailure::Transient("connection timed out".into())) };

        // After a failure, close, so that the next probe tries again. The exception is a refused login: until `LOGIN_PAUSE` has passed
        // since the attempt began, the probes get the stored refusal.
        let is_paused = matches!(opened, Err(ProbeFailure::Refused(_))) && began.elapsed() < LOGIN_PAUSE;
        if opened.is_err() && !is_paused {
            self.close();
        }
        opened
    }

    fn open(&self) -> Opening {
        let store = self.store.clone();
        let endpoint = self.name();
        let destination = self.destination();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let pinned = async { store.pinned(destination?).await };
            pinned.await.map_err(|err| match err {
                // `Error::Refused` is an error from the server that quorate has no variant for.
                err if err.kind() == ErrorKind::PermissionDenied || matches!(err, Error::Refused { .. }) => {
                    ProbeFailure::Refused(format!("failed to log in: {err}"))
                }
                err => ProbeFailure::Transient(describe(&endpoint, &err)),
            })
        }));

        let outcome = task.map(|done| done.unwrap_or_else(|_| Err(ProbeFailure::Transient("connecting was cancelled".into()))));
        (Instant::now(), outcome.boxed().shared())
    }
}

/// The text of an error, without the endpoint.
fn describe(endpoint: &str, err: &Error) -> String {
    match err {
        Error::Unavailable(Outage::Other(why)) | Error::OutcomeUnknown(why) => why.trim_start_matches(&format!("{endpoint}: ")).to_owned(),
        err => err.to_string(),
    }
}
