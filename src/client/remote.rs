//! The remote backend: calls over gRPC, with failover to the next member.
//!
//! ```text
//! call ── the current connection, or a new one to the next endpoint that accepts it
//!      ── attempt ── answered                                     -> done
//!                 ── certainly not executed                       -> try the next member
//!                 ── no answer, so the outcome is unknown         -> a read, or another idempotent call: try the next member
//!                                                                 -> a write: return the error
//! ```
//!
//! # Rules
//! - A write is retried only if the first attempt certainly was not executed, so the client never executes a write twice. That is certain
//!   if the attempt was never sent, or if a learner or a member without a leader rejected it up front (see `failure.rs`).
//! - Another cluster or another service may have taken over the address of a lost member. The client treats such a *stranger* as a member
//!   that is down (`strangers.rs`).
//! - A read is retried until it gets the cluster's answer, which may be an error, or times out. A single member gets at most half of the
//!   request timeout.
//! - A response that is still arriving does not time out, however large it is (`activity.rs`).
//! - Calls that need a leader carry `hasleader: true`: a member without a leader rejects them at once, and the next one is tried.
//! - The URL of an endpoint determines whether TLS is used (`src/net/channel.rs`). If a user is configured, calls carry a token
//!   (`auth.rs`).
//! - All calls of a client share one connection. If the connection fails, all calls move to the next endpoint. Only the renewal of a lease
//!   that is about to expire uses several connections at the same time (`renew.rs`).
//! - A member is *silent* if it has not answered a health probe or a lease renewal that another member has answered. Reads, renewals and
//!   watches then leave it at once. A write that is in flight cannot move, so it is given the keepalive timeout to finish.
//! - All watches of a client share one stream (`watch.rs`).
//! - A *forwarded* call is one that a proxy makes for its caller. It fails as soon as no endpoint accepts a connection, because that caller
//!   has retries of its own.
//! - A *pinned* client talks to a single member, in order to probe it. It neither fails over nor retries after a pause (`pinned.rs`).
//!
//! # Caveats
//! - Host names are resolved by the system, within the connect timeout. Each address of a name counts as a member, and is called a
//!   *destination* (`addresses.rs`).
//! - Keepalive pings respect the limits of etcd servers: they are sent only while a call is in progress, and by default no more often than
//!   every five seconds.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use http::HeaderValue;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

use super::epoch::{Baseline, Epochs};
use super::runtime::{RuntimeShutdown, Task, Timers};
use super::{LeaseTime, RETRY_BACKOFF, key_after};
use crate::api;
use crate::api::maintenance::BACKUP;
use crate::api::methods::{self, CallKind};
use crate::config::Url;
use crate::error::{ApplyError, Error, Outage, Result};
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::etcdserverpb::response_op::Response as OpResponse;
use crate::proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DefragmentRequest, DefragmentResponse,
    DeleteRangeRequest, DeleteRangeResponse, HashKvRequest, HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, Member,
    MemberListRequest, MemberListResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader, ResponseOp,
    SnapshotRequest, StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use crate::util::sync::lock;
use activity::Activity;
use auth::channel::{AuthChannel, Forwarded};
use auth::{TOKEN_RETRIES_MAX, TokenVersion};
use connections::{Connections, MemberConnection, NO_ENDPOINTS, SILENT};
use failure::{CallFailure, classify, classify_forwarded, is_beyond_limit};
use single_flight::SingleFlight;
use watch::WatchStreams;

mod activity;
mod addresses;
mod auth;
mod by_path;
mod connections;
mod failure;
mod options;
mod pinned;
pub(super) mod renew;
mod response_memory;
mod server_identity;
mod single_flight;
mod strangers;
pub(super) mod watch;

pub(crate) use addresses::Destination;
pub use options::{Endpoints, RemoteOptions, Secret};
pub(super) use response_memory::with_callers_memory;
pub(crate) use response_memory::{read_within, write_within};

/// The pause after a failed request for the member list.
const MEMBER_LIST_RETRY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct RemoteBackend {
    shared: Arc<SharedRemote>,
    pub timers: Timers,
    /// Set if the calls are made for a proxy's caller.
    forwarded: Option<Forwarded>,
    /// Whether the server's errors are passed on to another etcd client. It is true whenever `forwarded` is set, and also for the calls
    /// that a proxy makes with the host's own login.
    is_relaying: bool,
}

struct SharedRemote {
    options: RemoteOptions,
    connections: Arc<Connections>,
    /// Detects that the store was restored or replaced. An *epoch* is the time between two such events.
    epochs: Epochs,
    /// The connection attempt in flight, which concurrent calls share.
    connecting: SingleFlight<MemberConnection, Error>,
    /// The header of the last response, except that its revision is the highest seen in any response.
    header: Mutex<ResponseHeader>,
    last_known: Mutex<LastKnown>,
    /// For each short lease, how long a forwarded renewal waits for the current member before it tries all.
    forwarded_timeouts: renew::ForwardedTimeouts,
    watch_streams: WatchStreams,
    /// Updates the endpoints from the member list, if that is enabled.
    endpoint_updater: Mutex<Option<Task>>,
    /// Whether the backend is [pinned] to one member.
    is_pinned: bool,
}

impl SharedRemote {
    fn new(connections: Connections, options: RemoteOptions, epochs: Epochs, is_pinned: bool) -> Arc<SharedRemote> {
        Arc::new(SharedRemote {
            connections: Arc::new(connections),
            epochs,
            connecting: SingleFlight::default(),
            options,
            header: Mutex::default(),
            last_known: Mutex::default(),
            forwarded_timeouts: renew::ForwardedTimeouts::default(),
            watch_streams: WatchStreams::default(),
            endpoint_updater: Mutex::default(),
            is_pinned,
        })
    }
}

/// The last responses to requests about the cluster.
#[derive(Clone, Default)]
pub(super) struct LastKnown {
    pub members: Vec<Member>,
    pub alarms: Vec<AlarmMember>,
    pub status: StatusResponse,
}

/// Builds a request that a member will reject if it has no leader.
fn with_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    request
}

impl RemoteBackend {
    pub fn new(endpoints: Endpoints, mut options: RemoteOptions, shutdown: RuntimeShutdown) -> Result<Self> {
        let runtime =
            Handle::try_current().map_err(|err| Error::Config(format!("a remote client has to be created on a tokio runtime: {err}")))?;
        let epochs = options.epochs.get_or_insert_default().clone();
        let shared = SharedRemote::new(Connections::new(endpoints.0?, &options)?, options, epochs, false);
        let remote = RemoteBackend { shared, timers: Timers::new(runtime, shutdown), forwarded: None, is_relaying: false };
        if remote.shared.options.follow_members {
            let update = update_endpoints(Arc::downgrade(&remote.shared), remote.timers.clone());
            *lock(&remote.shared.endpoint_updater) = Some(Task::spawn(remote.timers.runtime(), update));
        }
        Ok(remote)
    }

    pub fn endpoint(&self) -> Option<Url> {
        self.shared.connections.current().map(|connection| connection.destination.url)
    }

    /// As [`Connections::in_use`].
    pub fn destination(&self) -> Option<Destination> {
        self.shared.connections.in_use()
    }

    /// As [`Connections::destinations_of`].
    pub fn destinations_of(&self, url: &Url) -> Vec<Destination> {
        self.shared.connections.destinations_of(url)
    }

    pub fn epochs(&self) -> &Epochs {
        &self.shared.epochs
    }

    /// As [`Connections::move_to`].
    pub fn move_to(&self, answering: &Destination, silent: &[Destination]) {
        self.shared.connections.move_to(answering, silent);
    }

    pub fn move_to_first(&self) {
        if let Some(first) = self.shared.connections.destinations().first() {
            self.move_to(first, &[]);
        }
    }

    pub fn has_endpoints(&self) -> bool {
        !self.shared.connections.endpoints().is_empty()
    }

    /// Waits until an endpoint is known. A forwarded call does not wait, because its caller has retries of its own. If `deadline` is
    /// `None`, it is set from the request timeout, so that later waits for the same call share it.
    ///
    /// # Errors
    /// `Unavailable` at the `deadline`; `Stopped`.
    pub async fn wait_for_endpoints(&self, deadline: &mut Option<Instant>) -> Result<()> {
        if self.forwarded.is_some() {
            return Ok(());
        }
        let SharedRemote { options, connections, .. } = &*self.shared;
        let now = Instant::now();
        let left = deadline.get_or_insert(now + options.request_timeout).saturating_duration_since(now);
        let waited = self.timers.timeout(Some(left), connections.wait_for_configured()).await;
        waited.map_err(|err| if matches!(err, Error::Timeout) { Error::Unavailable(NO_ENDPOINTS.into()) } else { err })
    }

    pub fn revision(&self) -> i64 {
        self.last_header().revision
    }

    pub fn last_header(&self) -> ResponseHeader {
        *lock(&self.shared.header)
    }

    /// The ID of the expected cluster, if one is set. Any other cluster rejects this client's calls.
    pub fn expected_cluster(&self) -> Option<u64> {
        self.shared.options.cluster
    }

    /// A backend for forwarded calls. It shares the connections, but its calls carry the token of the proxy's caller, not the client's own.
    pub fn on_behalf_of(&self, token: Option<HeaderValue>) -> RemoteBackend {
        let forwarded = Forwarded { token, hides_certificate: self.shared.options.may_have_named_certificate() };
        RemoteBackend { forwarded: Some(forwarded), ..self.clone().relaying() }
    }

    /// This backend, for calls whose errors go to another etcd client: see [`classify_forwarded`].
    pub fn relaying(self) -> RemoteBackend {
        RemoteBackend { is_relaying: true, ..self }
    }

    /// The current connection, or a new one.
    async fn connection(&self) -> Result<MemberConnection> {
        let connect = || {
            let connections = self.shared.connections.clone();
            let timers = self.timers.clone();
            async move { connections.get(&timers).await }
        };
        let mut connection = match self.shared.connections.current() {
            Some(connection) => connection,
            // `run` yields `None` if the runtime has shut down, and otherwise the result of the shared attempt.
            None => self.shared.connecting.run(self.timers.runtime(), connect).await.ok_or(Error::Stopped)??,
        };

        if let Some(forwarded) = &self.forwarded {
            connection.channel.forward(forwarded.clone());
        }
        Ok(connection)
    }

    pub fn last_known(&self) -> LastKnown {
        lock(&self.shared.last_known).clone()
    }

    /// Records the header of a response, but keeps the highest revision seen so far.
    fn note_revision(&self, header: &Option<ResponseHeader>) {
        // etcd's proxy makes up headers without a cluster, whose revision may lie in the future.
        if let Some(header) = header.as_ref().filter(|header| header.cluster_id != 0) {
            let mut last = lock(&self.shared.header);
            *last = ResponseHeader { revision: last.revision.max(header.revision), ..*header };
        }
    }

    /// Records the header of a response, and checks it for a restore of the store.
    ///
    /// `before` is the [`Baseline`]: the cluster ID and the highest revision that were known before the request. Pass `None` unless a
    /// quorum has confirmed the response, because only then does another ID or a lower revision prove a restore. `Epochs::confirm` returns
    /// true if it finds a restore. The header then replaces the last one, even though its revision may be lower.
    fn note_response(&self, before: Option<Baseline>, header: &Option<ResponseHeader>) {
        match (before, header) {
            (Some(before), Some(header)) if self.epochs().confirm(before, header) => *lock(&self.shared.header) = *header,
            _ => self.note_revision(header),
        }
    }

    fn classifier(&self) -> fn(&Status) -> CallFailure {
        if self.is_relaying { classify_forwarded } else { classify }
    }

    /// Makes a call, and retries it according to the rules in the module docs.
    async fn call<Q, T, F>(&self, kind: CallKind, message: Q, send: impl Fn(MemberConnection, Request<Q>) -> F) -> Result<T>
    where
        Q: Clone,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let SharedRemote { options, connections, .. } = &*self.shared;
        self.timers.check()?;

        let deadline = Instant::now() + options.request_timeout;
        let mut backoff = RETRY_BACKOFF;
        let mut failures = 0;
        // The destinations that have refused the call as another service would: they lack the method, or want other credentials.
        let mut refusing = Vec::new();
        // The error that led to the last pause. If the call times out after that pause, this error is more informative than the timeout.
        let mut last_error = None;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            // Connect, and make one attempt. A response or a final error returns from this function. An error that calls for a pause before
            // the next attempt becomes `err`. The outer result in the patterns is that of the timeout, and the inner one that of
            // connecting.
            let err = match self.timers.timeout(Some(left), self.connection()).await {
                Ok(Ok(connection)) => match self.attempt(kind, &connection, &message, deadline, &send).await? {
                    Ok(response) => return Ok(response),
                    Err(err) => {
                        // If all destinations refuse the call in that way, they are not strangers: the cluster itself refuses it.
                        if strangers::is_foreign_refusal(&err) && !refusing.contains(&connection.destination) {
                            refusing.push(connection.destination.clone());
                            if connections.destinations().iter().all(|destination| refusing.contains(destination)) {
                                return Err(err);
                            }
                        }

                        // Try each endpoint once before the first pause.
                        failures += 1;
                        if failures < connections.destinations().len() && Instant::now() < deadline {
                            continue;
                        }
                        match err {
                            // The endpoint is a node that knows the store to be read-only or unreachable. It has already waited for the
                            // store, so do not retry.
                            err @ Error::Unavailable(Outage::ReadOnly(_)) => return Err(err),
                            // The attempt timed out: prefer the error from before the last pause.
                            Error::Timeout if kind.is_idempotent => last_error.take().unwrap_or(Error::Timeout),
                            err => err,
                        }
                    }
                },
                // No endpoint accepts a connection, so retry after a pause. A forwarded call fails in the last arm instead, because the
                // proxy's caller has retries of its own.
                Ok(Err(err @ Error::Unavailable(_))) if self.forwarded.is_none() => err,
                Err(Error::Timeout) => last_error.take().unwrap_or_else(|| connections.timeout_error()),
                Ok(Err(err)) | Err(err) => return Err(err),
            };

            let pause = backoff.next_jittered();
            if self.shared.is_pinned || Instant::now() + pause >= deadline {
                return Err(err);
            }
            last_error = Some(err);
            self.timers.sleep(pause).await?;
        }
    }

    /// Sends a request to one member, and resends it with a new token if the token is rejected. An outer error is final. If the inner
    /// result is an error, the caller may try the next member.
    async fn attempt<Q, T, F>(
        &self,
        kind: CallKind,
        connection: &MemberConnection,
        message: &Q,
        deadline: Instant,
        send: impl Fn(MemberConnection, Request<Q>) -> F,
    ) -> Result<Result<T>>
    where
        Q: Clone,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut token_retries = 0;
        // The loop repeats only for a new token. It ends with the error, and a flag that says whether another member may be tried.
        let (err, may_retry) = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let token_version = match self.authenticate(connection, left).await? {
                Ok(version) => version,
                Err(err) => break (err, true),
            };

            // An idempotent call may be repeated, so it leaves half of the request timeout for another member.
            let limit = match kind {
                CallKind { is_unlimited: true, .. } => None,
                CallKind { is_idempotent: true, .. } => Some((self.shared.options.request_timeout / 2).min(left)),
                _ => Some(left),
            };
            let request = if kind.needs_leader { with_leader(message.clone()) } else { Request::new(message.clone()) };
            let activity = Activity::default();
            let socket = connection.channel.server.socket();
            let response = send(connection.clone().observed(&activity), request);

            let outcome = tokio::select! {
                biased;
                // After `limit`, a response that is still arriving is awaited until it pauses for half of the request timeout.
                outcome = activity.timeout(&self.timers, limit, self.shared.options.request_timeout / 2, response) => outcome,
                // A call without a timeout is never abandoned: a defragmentation, for example, makes its own member silent.
                err = self.until_abandoned(kind, connection, &activity), if !kind.is_unlimited => Err(err),
            };
            match outcome {
                Ok(Ok(response)) => {
                    // The answer shows that the server on this socket is not a stranger.
                    connection.channel.server.note_member(socket);
                    return Ok(Ok(response.into_inner()));
                }
                Ok(Err(status)) => match self.classifier()(&status) {
                    // `invalidate_token` marks the token as rejected, and says whether a new token may help.
                    CallFailure::Unauthorized(err)
                        if token_retries < TOKEN_RETRIES_MAX && connection.channel.invalidate_token(token_version, &err) =>
                    {
                        token_retries += 1;
                    }
                    // Two kinds of `Final` error are not the cluster's answer, so another member is tried: a follower has refused a call
                    // that only the leader accepts, or the refusal may come from a stranger.
                    CallFailure::Final(err @ Error::Apply(ApplyError::NotLeader)) if kind.is_for_leader => break (err, true),
                    CallFailure::Final(err) if self.may_be_stranger(connection, &err) => break (err, true),
                    CallFailure::Final(err) | CallFailure::Unauthorized(err) => return Err(err),
                    CallFailure::NotExecuted(err) => break (err, true),
                    CallFailure::Unknown(err) => break (err, kind.is_idempotent),
                },
                Err(Error::Timeout) => break (Error::Timeout, kind.is_idempotent),
                Err(err) => return Err(err),
            }
        };

        tracing::debug!(endpoint = %connection.destination, error = %err, may_retry, "call failed");
        // Discarding the connection moves the client to the next member. A pinned client has no other member, so it keeps a connection
        // that may still work.
        let keeps_connection =
            self.shared.is_pinned && matches!(err, Error::Apply(_) | Error::Timeout | Error::Unavailable(Outage::ReadOnly(_)));
        if !keeps_connection {
            self.shared.connections.discard(connection);
        }
        if may_retry { Ok(Err(err)) } else { Err(err) }
    }

    /// Returns once the member has been found silent and the call should give up: at once if the call is idempotent, and otherwise after
    /// the keepalive timeout. A response that is still arriving extends the wait.
    async fn until_abandoned(&self, kind: CallKind, connection: &MemberConnection, activity: &Activity) -> Error {
        connection.silent.cancelled().await;
        let silence = self.shared.options.keep_alive_timeout;
        let limit = if kind.is_idempotent { Duration::ZERO } else { silence };
        // The future never completes, so this only waits for the timeout.
        let Err(err) = Box::pin(activity.timeout(&self.timers, Some(limit), silence, std::future::pending::<Infallible>())).await;
        err
    }

    /// Ensures that the connection leads to the expected cluster, and has a token if it needs one. If the inner result is an error, the
    /// caller may try the next member, because the call was not sent.
    ///
    /// # Errors
    /// The cluster's error if it rejects the user, or `Stopped`.
    async fn authenticate(&self, connection: &MemberConnection, left: Duration) -> Result<Result<TokenVersion>> {
        tokio::select! {
            biased;
            () = connection.silent.cancelled() => Ok(Err(Error::Unavailable(format!("{}: {SILENT}", connection.destination).into()))),
            outcome = self.identify_and_log_in(connection, left) => outcome,
        }
    }

    async fn identify_and_log_in(&self, connection: &MemberConnection, left: Duration) -> Result<Result<TokenVersion>> {
        if let Err(err) = self.identify(connection, left).await? {
            return Ok(Err(err));
        }

        match self.timers.timeout(Some(left), connection.channel.authenticate(self.timers.runtime())).await {
            Ok(Ok(version)) => Ok(Ok(version)),
            Ok(Err(status)) => match classify(&status) {
                // A stranger's refusal says nothing about the cluster, so another member may be tried. Any other rejection is final.
                CallFailure::Final(err) if self.may_be_stranger(connection, &err) => Ok(Err(err)),
                CallFailure::Final(err) | CallFailure::Unauthorized(err) => Err(err),
                CallFailure::NotExecuted(err) | CallFailure::Unknown(err) if err.kind().nothing_was_done() => Ok(Err(err)),
                // The outcome of the authentication is unknown, but the call itself was certainly not sent.
                failure => Ok(Err(Error::Unavailable(format!("failed to authenticate: {}", failure.into_error()).into()))),
            },
            Err(Error::Timeout) => Ok(Err(Error::Unavailable(format!("{}: authentication timed out", connection.destination).into()))),
            Err(err) => Err(err),
        }
    }

    /// # Errors
    /// `ResponseTooLarge` if the response exceeds `bytes_max`.
    pub async fn range(&self, request: RangeRequest, bytes_max: usize) -> Result<RangeResponse> {
        let kind = CallKind::of_range(&request);
        // For a range, `kind.needs_leader` means that the read is linearizable.
        let send = |to: MemberConnection, request| async move {
            let confirmed = to.confirmed.clone();
            let response = kv(to).max_decoding_message_size(bytes_max).range(request).await;
            // The member has served a linearizable read, so it is up to date. Record that, so that the watch stream on this connection need
            // not check the member itself.
            if kind.needs_leader && response.is_ok() {
                confirmed.record();
            }
            response.map_err(
                |status| if is_beyond_limit(&status, bytes_max) { api::status(ApplyError::ResponseTooLarge.into()) } else { status },
            )
        };
        // Only a linearizable read of the present is proof of the store's revision.
        let before = (kind.needs_leader && request.revision <= 0).then(|| self.epochs().baseline());
        // Unlike the baseline in `before`, this includes the revisions of responses that no quorum has confirmed.
        let highest = self.revision();
        let mut response = self.call(kind, request.clone(), send).await?;

        // If the read of a single key reports a lower revision than `highest` or the baseline, check it before taking it for a restore:
        // etcd's leasing proxy may have answered from its cache. That proxy never caches a read with a `range_end`, so repeat the read as a
        // range that holds only this key.
        let header = response.header.unwrap_or_default();
        if request.range_end.is_empty() && before.is_some_and(|before| header.revision < highest || before.is_ahead_of(&header)) {
            response = self.call(kind, RangeRequest { range_end: key_after(&request.key), ..request }, send).await?;
        }
        self.note_response(before, &response.header);
        Ok(response)
    }

    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse> {
        let before = self.epochs().baseline();
        let response: TxnResponse = self.request(methods::TXN.with_kind(CallKind::of_txn(&request)), request).await?;

        // Only a write proves the store's revision. etcd may answer any other Txn from one member's state, and its proxy from a cache.
        let is_write = |op: &ResponseOp| matches!(op.response, Some(OpResponse::ResponsePut(_) | OpResponse::ResponseDeleteRange(_)));
        self.note_response(response.responses.iter().any(is_write).then_some(before), &response.header);
        Ok(response)
    }

    pub async fn lease_grant(&self, request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        let before = self.epochs().baseline();
        let response: LeaseGrantResponse = self.request(methods::LEASE_GRANT, request).await?;
        self.note_response(Some(before), &response.header);
        // etcd's response has a field for an error, but no code. 2 is gRPC's `Unknown`.
        if response.error.is_empty() { Ok(response) } else { Err(Error::Refused { code: 2, message: response.error }) }
    }

    pub async fn lease_time_to_live(&self, id: i64) -> Result<Option<LeaseTime>> {
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let lease: LeaseTimeToLiveResponse = self.request(methods::LEASE_TIME_TO_LIVE, request).await?;
        let mut keys = lease.keys;
        keys.sort_unstable();
        // A TTL of -1 means that the lease does not exist.
        Ok((lease.ttl >= 0).then_some(LeaseTime { granted: lease.granted_ttl, remaining: lease.ttl, keys }))
    }

    pub async fn leases(&self) -> Result<Vec<i64>> {
        let request = LeaseLeasesRequest {};
        let kind = methods::LEASE_LEASES.kind.linearizable(true);
        let response: LeaseLeasesResponse = self.request(methods::LEASE_LEASES.with_kind(kind), request).await?;
        Ok(response.leases.into_iter().map(|lease| lease.id).collect())
    }

    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse> {
        let kind = CallKind::of_alarm(&request);
        let response: AlarmResponse = self.request(methods::ALARM.with_kind(kind), request).await?;
        if kind.is_read {
            lock(&self.shared.last_known).alarms.clone_from(&response.alarms);
        }
        Ok(response)
    }

    pub async fn member_list(&self) -> Result<Vec<Member>> {
        // A pinned client probes one member. It wants that member's own view, which needs no quorum.
        let request = MemberListRequest { linearizable: !self.shared.is_pinned };
        let kind = methods::MEMBER_LIST.kind.linearizable(request.linearizable);
        let response: MemberListResponse = self.request(methods::MEMBER_LIST.with_kind(kind), request).await?;
        let mut members = response.members;
        members.sort_unstable_by_key(|member| member.id);
        lock(&self.shared.last_known).members.clone_from(&members);
        Ok(members)
    }

    pub async fn member_status(&self) -> Result<StatusResponse> {
        let status: StatusResponse = self.request(methods::STATUS, StatusRequest {}).await?;
        self.note_revision(&status.header);
        lock(&self.shared.last_known).status.clone_from(&status);
        Ok(status)
    }

    pub async fn defragment(&self) -> Result<()> {
        self.request(methods::DEFRAGMENT, DefragmentRequest {}).await.map(|_: DefragmentResponse| ())
    }

    pub async fn backup(&self) -> Result<BoxStream<'static, Result<Bytes>>> {
        let backup = self.call(methods::SNAPSHOT.kind, SnapshotRequest {}, |to, mut request: Request<_>| async move {
            // Ask for quorate's own format. etcd ignores the header, and sends its snapshot.
            request.metadata_mut().insert(BACKUP, AsciiMetadataValue::from_static("true"));
            maintenance(to).snapshot(request).await
        });
        let interrupted = |status: Status| Error::Unavailable(format!("the backup was interrupted: {}", status.message()).into());
        Ok(by_path::until_trailers(backup.await?).map_ok(|chunk| chunk.blob).map_err(interrupted).fuse().boxed())
    }
}

/// Defines the calls that are sent unchanged. Each line has the function's signature, the constant in `methods`, and optionally a function
/// that derives the [`CallKind`] from the request.
macro_rules! calls {
    ($($call:ident($type:ty) -> $response:ty: $method:ident $(, $kind:path)?;)*) => {
        impl RemoteBackend {
            $(pub async fn $call(&self, request: $type) -> Result<$response> {
                let method = methods::$method$(.with_kind($kind(&request)))?;
                let before = method.kind.needs_leader.then(|| self.epochs().baseline());
                let response: $response = self.request(method, request).await?;
                self.note_response(before, &response.header);
                Ok(response)
            })*
        }
    };
}

calls! {
    put(PutRequest) -> PutResponse: PUT;
    delete_range(DeleteRangeRequest) -> DeleteRangeResponse: DELETE_RANGE;
    compact(CompactionRequest) -> CompactionResponse: COMPACT, CallKind::of_compaction;
    lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse: LEASE_REVOKE;
    hash_kv(HashKvRequest) -> HashKvResponse: HASH_KV;
}

// The size of responses is not limited, because it depends on the caller's request.

fn kv(connection: MemberConnection) -> KvClient<AuthChannel> {
    KvClient::new(connection.channel).max_decoding_message_size(usize::MAX)
}

fn maintenance(connection: MemberConnection) -> MaintenanceClient<AuthChannel> {
    MaintenanceClient::new(connection.channel).max_decoding_message_size(usize::MAX)
}

/// Updates the endpoints from the member list, until the last client is dropped.
async fn update_endpoints(shared: Weak<SharedRemote>, timers: Timers) {
    loop {
        let pause = {
            let Some(shared) = shared.upgrade() else { return };
            let remote = RemoteBackend { shared, timers: timers.clone(), forwarded: None, is_relaying: false };
            match remote.member_list().await {
                Ok(members) => {
                    // Learners serve few requests, and a member that was not started yet has no client URLs.
                    let urls = members.iter().filter(|member| !member.is_learner).flat_map(|member| &member.client_urls);
                    remote.shared.connections.set_discovered(urls.filter_map(|url| url.parse().ok()).collect());
                    remote.shared.options.member_list_interval
                }
                Err(err) => {
                    tracing::debug!(error = %err, "failed to update the endpoints from the member list");
                    MEMBER_LIST_RETRY
                }
            }
        };
        if timers.sleep(pause).await.is_err() {
            return;
        }
    }
}
