//! The peer port: the methods that members call on each other, on [streams](crate::net::peer) or as unary calls. See
//! `proto/quorate/peer.proto`.
//!
//! The port also serves the calls with which embedded nodes and standalone members find their cluster. This module only routes those calls,
//! to a [`BootstrapHandler`] or a [`StandaloneHandler`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use prost::Message;
use tonic::Status;

use super::grpc::{Admission, CallInfo, Router, undecodable};
use crate::error::Error;
use crate::member::{Member, REMOVED};
use crate::net::peer::{Handler, MESSAGE_BYTES_MAX, Method, PeerKeys, unary};
use crate::net::tls::{ClientCertificate, NodeIdentity};
use crate::proto::bootstrap::Envelope;
use crate::proto::peer::{MembersRequest, MembersResponse};
use crate::proto::standalone;
use crate::proto::stream::Hello;
use crate::state::auth::Caller;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::metrics::peers::PeerMetrics;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

mod admission;

/// Handles the messages that nodes exchange to bootstrap or discover a cluster; see `proto/quorate/bootstrap.proto`. The second argument is
/// the node that the caller's TLS certificate identifies, if any.
pub(crate) type BootstrapHandler =
    Arc<dyn Fn(Envelope, Option<NodeIdentity>) -> BoxFuture<'static, Result<Envelope, Status>> + Send + Sync>;

/// Handles the calls with which standalone members find their cluster, and those of `quorate cluster`; see
/// `proto/quorate/standalone.proto`.
pub(crate) type StandaloneHandler =
    Arc<dyn Fn(standalone::Request) -> BoxFuture<'static, Result<standalone::Response, Status>> + Send + Sync>;

/// The path of the calls that a [`BootstrapHandler`] handles. Nodes of 0.1.8 call it by this name.
pub(crate) const BOOTSTRAP_CALL: &str = "/quorate.founding.Founding/Say";

/// The path of the calls that a [`StandaloneHandler`] handles.
pub(crate) const STANDALONE_CALL: &str = "/quorate.standalone.Standalone/Call";

/// Maximum size of a bootstrap message. Larger ones are refused.
const BOOTSTRAP_BYTES_MAX: usize = 256 << 10;

const PEER: &str = "quorate.peer.Peer";

/// Invokes the macro `$then!` with the list of the gRPC service's methods. In `Name => part.method`, `part` is the field of `Member` whose
/// `method` handles the call. `Members` is not in the list, because its unary form is open to all.
macro_rules! peer_methods {
    ($then:ident) => {
        $then! {
            Append => raft_service.append,
            Vote => election.serve,
            Propose => proposer.serve,
            ReadIndex => reads.serve,
            Renew => leases.serve_renewals,
            TimeToLive => leases.serve_time_to_live,
            PutSnapshot => snapshot_receiver.put,
            InstallSnapshot => snapshot_receiver.install,
            TransferLeader => raft_service.transfer_leader,
            Change => membership.serve_change,
            Hash => corruption.serve,
            GetSnapshot => snapshot_server.get,
        }
    };
}

/// The peer port's router for a node that is not a member, or has not become a member yet.
pub(crate) fn bootstrap_router(handler: &BootstrapHandler, slow: Duration, metrics: &Arc<Metrics>) -> Router {
    add_bootstrap(Router::new(BOOTSTRAP_BYTES_MAX, slow, metrics.clone()), handler)
}

fn add_bootstrap(router: Router, handler: &BootstrapHandler) -> Router {
    let (service, method) = BOOTSTRAP_CALL[1..].split_once('/').expect("a path names a service and a method");
    router.unary(service, method, handler, |handler: BootstrapHandler, call: CallInfo, envelope| {
        handler(envelope, call.certificate.and_then(|certificate| certificate.node.clone()))
    })
}

/// Adds the service of a standalone member to a peer port's router.
pub(crate) fn standalone_router(router: Router, handler: &StandaloneHandler) -> Router {
    router.unary("quorate.standalone.Standalone", "Call", handler, |handler: StandaloneHandler, _, request| handler(request))
}

/// The router of a member's peer port. Requests that take longer than `slow` are logged.
pub(crate) fn router(member: &Arc<Member>, bootstrap: Option<&BootstrapHandler>, slow: Duration, metrics: &Arc<Metrics>) -> Router {
    let called = member.clone();
    let log = LogLimiter::default();
    let router = Router::new(MESSAGE_BYTES_MAX, slow, metrics.clone()).guard(move |path, headers, certificate| {
        let checked = admission::check_certificate(path, headers, certificate.map(AsRef::as_ref))
            .and_then(|()| check_headers(&called, path, headers))
            .and_then(|is_member| check_release(&called, headers).map(|()| is_member));
        // `log.admit` returns `None` to suppress the log line, and otherwise the number of lines suppressed since the last one.
        if let Err(status) = &checked
            && let Some(unreported) = log.admit()
        {
            // The caller keeps retrying, and its log may go unread, so log the cause on this side too.
            tracing::warn!(path, error = status.message(), unreported, "refused a call on the peer port");
        }
        checked.map(|is_member| Admission::Admitted(if is_member { Caller::host() } else { Caller::default() }))
    });
    macro_rules! add_methods {
        ($($name:ident => $part:ident.$method:ident,)*) => {
            router$(.unary(PEER, stringify!($name), member, |member: Arc<Member>, call, request| async move {
                let peer = received(&member, &call.headers, &request);
                Ok::<_, Error>(sent(peer, member.$part.$method(request).await?))
            }))*
        };
    }
    let router = peer_methods!(add_methods).unary(PEER, "Members", member, serve_members);
    match bootstrap {
        Some(handler) => add_bootstrap(router, handler),
        None => router,
    }
}

/// Serves `Members`, which takes callers without ids too. They get only the list, and cannot announce a removal.
async fn serve_members(member: Arc<Member>, call: CallInfo, request: MembersRequest) -> Result<MembersResponse, Error> {
    if call.caller.is_host {
        let peer = received(&member, &call.headers, &request);
        return Ok(sent(peer, member.membership.serve_members(request).await?));
    }
    let response = member.membership.serve_members(MembersRequest { newest: request.newest, ..MembersRequest::default() }).await?;
    Ok(MembersResponse { condition: None, ..response })
}

/// Checks the ids and the passes of a unary call. Returns whether the caller is a member.
fn check_headers(member: &Member, path: &str, headers: &HeaderMap) -> Result<bool, Status> {
    let checked = admission::check_headers(&member.identity, path, headers, &lock(&member.machine.members));
    let Some(hello) = unary::from_headers(headers).ok().flatten() else { return checked.map(|()| false) };
    member.transport().note_grant(&hello);
    if checked.is_err() {
        member.older_cluster.note_refused(&hello);
    }
    checked.and_then(|()| check_passes(member, &hello)).map(|()| true)
}

fn check_passes(member: &Member, hello: &Hello) -> Result<(), Status> {
    if !member.machine.is_auth_enabled() || member.accepted_keys().admit(hello) {
        return Ok(());
    }
    Err(Status::unauthenticated(
        "users are on, and the caller does not know the cluster's peer key; a member gets it once the others can dial its peer URL, or \
         with root's password in ETCD_ROOT_PASSWORD",
    ))
}

/// Refuses a unary call from a member whose link has found its release too old.
fn check_release(member: &Member, headers: &HeaderMap) -> Result<(), Status> {
    let link = unary::from_headers(headers)?.and_then(|hello| member.transport().get(hello.from));
    link.map_or(Ok(()), |link| Ok(link.checked_release()?))
}

/// Counts a request from another member. Returns that member's metrics; `None` if the caller sent no ids, or is not a known member.
fn received(member: &Member, headers: &HeaderMap, request: &impl Message) -> Option<Arc<PeerMetrics>> {
    let peer = member.counters().peers.get(record_call(member, headers)?)?;
    peer.received_bytes.add(request.encoded_len() as u64);
    Some(peer)
}

/// Counts the response to a request that [`received`] has counted.
fn sent<T: Message>(peer: Option<Arc<PeerMetrics>>, response: T) -> T {
    peer.inspect(|peer| peer.sent_bytes.add(response.encoded_len() as u64));
    response
}

/// Records the arrival of a unary call on this member's link to the sender. The link uses the time of the last call to detect that the
/// sender can no longer reach this member. Returns the sender's id, or `None` if the headers have none or are malformed.
fn record_call(member: &Member, headers: &HeaderMap) -> Option<u64> {
    let from = unary::from_headers(headers).ok()??.from;
    member.transport().get(from).inspect(|link| link.record_call());
    Some(from)
}

/// Serves a member's streams. The member owns the transport, which in turn owns this handler, so the reference to the member is weak.
pub(crate) struct StreamHandler {
    member: Weak<Member>,
    /// Limits the log lines about calls that this member refuses. A refusal recurs on every connection attempt.
    refusing: LogLimiter,
    /// Limits the log lines about this member's own calls that peers refuse.
    refused: LogLimiter,
}

impl StreamHandler {
    pub fn new(member: &Arc<Member>) -> StreamHandler {
        StreamHandler { member: Arc::downgrade(member), refusing: LogLimiter::default(), refused: LogLimiter::default() }
    }

    fn member(&self) -> Result<Arc<Member>, Status> {
        self.member.upgrade().ok_or_else(|| super::status(Error::Stopped))
    }
}

impl Handler for StreamHandler {
    fn admit(&self, hello: &Hello) -> Result<(), Status> {
        let member = self.member()?;
        let checked = admission::check(&member.identity, hello, &lock(&member.machine.members));
        if checked.is_err() {
            member.older_cluster.note_refused(hello);
        }
        if let Err(status) = &checked
            && let Some(unreported) = self.refusing.admit()
        {
            let peer = format_args!("{:x}", hello.from);
            match status.message() {
                REMOVED => tracing::info!(%peer, unreported, "closed the streams of a removed member"),
                error => tracing::warn!(%peer, error, unreported, "refused a call on the peer port"),
            }
        }
        checked
    }

    fn check_passes(&self, hello: &Hello) -> Result<(), Status> {
        check_passes(&*self.member()?, hello)
    }

    fn keys(&self) -> PeerKeys {
        self.member.upgrade().map(|member| member.own_keys()).unwrap_or_default()
    }

    fn check_certificate(&self, hello: &Hello, certificate: &ClientCertificate) -> Result<(), Status> {
        certificate.check_member(hello.from).map_err(|error| {
            self.refusing.admit().inspect(|unreported| tracing::warn!(error, unreported, "refused a call on the peer port"));
            Status::permission_denied(error)
        })
    }

    fn complete(&self, hello: &mut Hello) {
        let Some(member) = self.member.upgrade() else { return };
        hello.has_leader = member.leadership.has_leader();
        let members = lock(&member.machine.members);
        hello.to_incarnation = members.incarnation(hello.to).unwrap_or(0);
        hello.first_cluster = members.timeline().first_cluster(hello.cluster).unwrap_or(0);
    }

    fn serve(&self, method: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, Status>> {
        match self.member() {
            Ok(member) => dispatch(member, method, request),
            Err(status) => Box::pin(async { Err(status) }),
        }
    }

    fn refused(&self, by: u64, reason: &str) {
        let Some(member) = self.member.upgrade() else { return };
        // The refusal may tell this member to stop, for example because it was removed from its cluster.
        let stops = member.handle_refusal(by, reason);
        // A member that stops because it was removed needs no warning about the refusal.
        if !(stops && reason == REMOVED)
            && let Some(unreported) = self.refused.admit()
        {
            tracing::warn!(peer = %format_args!("{by:x}"), error = reason, unreported, "a peer refused a call from this member");
        }
    }
}

fn dispatch(member: Arc<Member>, method: Method, request: Bytes) -> BoxFuture<'static, Result<Bytes, Status>> {
    macro_rules! call {
        ($part:ident.$method:ident) => {
            Box::pin(async move {
                let request = Message::decode(request).map_err(undecodable)?;
                Ok(member.$part.$method(request).await.map_err(super::status)?.encode_to_vec().into())
            })
        };
    }
    // `Heartbeat` is not in `peer_methods!`, because it exists only on streams. As a unary call it is an `Append`.
    macro_rules! by_method {
        ($($name:ident => $part:ident.$method:ident,)*) => {
            match method {
                $(Method::$name => call!($part.$method),)*
                Method::Members => call!(membership.serve_members),
                Method::Heartbeat => call!(raft_service.heartbeat),
            }
        };
    }
    peer_methods!(by_method)
}

/// Handles a unary call as the router would. Used by the simulation, which transports the bytes itself.
#[cfg(feature = "simulation")]
pub(crate) async fn serve(member: &Arc<Member>, call: crate::net::channel::transport::SimulatedCall) -> Result<Bytes, Status> {
    let crate::net::channel::transport::SimulatedCall { path, headers, message } = call;
    check_headers(member, &path, &headers)?;
    record_call(member, &headers);
    dispatch(member.clone(), Method::from_path(&path).ok_or_else(|| Status::unimplemented(path))?, message).await
}
