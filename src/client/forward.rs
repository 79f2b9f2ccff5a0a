//! The client of a [proxy](crate::proxy). It makes calls on behalf of the proxy's callers, and serves them from a mirror where allowed.
//!
//! A client's backend is `InProcess` (a member in this process), `Remote`, or `Routed`. A routed client belongs to an embedded node, and
//! its current *route* leads to the node's own member or to remote servers. A route *is embedded* unless the store is an external etcd. A
//! node's client also has a *gate*, which refuses writes and linearizable reads while the node's probes show that they would fail.
//!
//! The last two methods are for mirrors: they say whether a mirror can read the member in this process instead of keeping its own copy of
//! the keys.
//!
//! # Invariants
//! - A call [on behalf of](Client::on_behalf_of) a caller carries only that caller's token. Neither the proxy's own login nor the name in
//!   its certificate applies. There are two exceptions: an in-process client, and a client of an embedded cluster; see that method.

use futures_util::stream::BoxStream;
use http::HeaderValue;
use tonic::metadata::MetadataMap;

use super::backend::ClientBackend;
use super::local::LocalBackend;
use super::remote::RemoteBackend;
use super::resume::{Cursor, SeenHistory};
use super::{Client, Gate, Mirror, Watcher};
use crate::api::methods::Method;
use crate::budget::memory::Account;
use crate::error::{ApplyError, Result};
use crate::proto::RawMessage;
use crate::proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest,
};

impl Client {
    /// Returns a client that shares this one's connections, and acts for the caller with this token. The result depends on the backend:
    /// - Remote, or routed to an external etcd: the calls carry `token`.
    /// - Routed to an embedded cluster: `token` is ignored, because that store has no users. The calls still go to the node's own member or
    ///   to the other servers, but through the `forwarding` router, which leaves out the node's own credentials.
    /// - In-process: the client is unchanged.
    pub(crate) fn on_behalf_of(&self, token: Option<HeaderValue>) -> Client {
        let backend = match &self.backend {
            ClientBackend::Routed(router) if router.route().is_embedded() => ClientBackend::Routed(router.forwarding()),
            other => self.remote_backend().map_or_else(|_| other.clone(), |remote| ClientBackend::Remote(remote.on_behalf_of(token))),
        };
        Client { backend, namespace: self.namespace.clone(), gate: self.gate.clone() }
    }

    /// The backend for calls that are forwarded still encoded. An in-process call needs a decoded request. So this fails for an in-process
    /// client, and a routed client reaches even its node's own server over a socket.
    pub(super) fn remote_backend(&self) -> Result<RemoteBackend> {
        match &self.backend {
            ClientBackend::Remote(remote) => Ok(remote.clone()),
            ClientBackend::Routed(router) => Ok(router.route().encoded().clone()),
            ClientBackend::InProcess(_) => Err(ApplyError::Unimplemented.into()),
        }
    }

    /// Forwards a unary call. At a node, a call that needs a leader must first pass the node's `gate`, like a write.
    pub(crate) async fn forward(&self, method: Method, request: RawMessage) -> Result<RawMessage> {
        if method.kind.needs_leader {
            self.check_writable().await?;
        }
        // `relaying` passes the server's errors on unchanged, even those that this crate does not know.
        self.remote_backend()?.relaying().unary(method, request).await
    }

    /// Forwards a call with one request and a stream of responses.
    pub(crate) async fn forward_stream(
        &self,
        method: Method,
        request: RawMessage,
        metadata: &MetadataMap,
    ) -> Result<BoxStream<'static, Result<RawMessage>>> {
        self.remote_backend()?.relaying().stream(method, request, metadata).await
    }

    /// Forwards one message of a LeaseKeepAlive stream.
    pub(crate) async fn forward_renewal(&self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse> {
        self.backend.lease_renew(request.id).await
    }

    pub(crate) fn is_of_embedded_node(&self) -> bool {
        matches!(&self.backend, ClientBackend::Routed(router) if router.route().is_embedded())
    }

    pub(crate) fn has_namespace(&self) -> bool {
        self.namespace.is_some()
    }

    /// Whether the node's probes have found the store unreachable, so that the node's `gate` refuses linearizable reads. Always false for a
    /// client that does not belong to a node, because it has no gate.
    pub(crate) fn is_store_lost(&self) -> bool {
        self.gate.as_deref().is_some_and(Gate::refuses_reads)
    }

    /// Whether the watches are cut off from the store: no member that has a leader serves them. A node learns that by probing the servers,
    /// and any other client from the failures of its watch streams.
    pub(crate) fn are_watches_cut_off(&self) -> bool {
        match (&self.gate, &self.backend) {
            (None, ClientBackend::Remote(remote)) => remote.are_watches_cut_off(),
            _ => self.is_store_lost(),
        }
    }

    /// Whether a mirror has all keys of a request.
    pub(crate) fn is_mirrored(&self, mirror: &Mirror, request: &RangeRequest) -> bool {
        match &self.namespace {
            Some(namespace) => namespace.range(request.clone()).is_ok_and(|request| mirror.covers(&request.key, &request.range_end)),
            None => mirror.covers(&request.key, &request.range_end),
        }
    }

    /// Serves a serializable Range from a mirror, if the mirror has the keys and all callers may see them.
    pub(crate) async fn range_from(&self, mirror: &Mirror, request: &RangeRequest) -> Option<RangeResponse> {
        // An error becomes `None` too. The proxy then forwards the request, which reports the error.
        let prefixed = self.namespace.as_ref().map(|namespace| namespace.range(request.clone())).transpose().ok()?;
        let response = mirror.answer_publicly(prefixed.as_ref().unwrap_or(request), self.is_store_lost()).await?;
        match &self.namespace {
            Some(namespace) => namespace.strip_range(response).ok(),
            None => Some(response),
        }
    }

    /// Forwards a watch. Its events are charged to `account`, so a large event may have to wait until memory is available.
    pub(crate) fn forward_watch(&self, request: WatchCreateRequest, account: Account) -> Watcher {
        let cursor = Cursor { account: Some(account), ..Cursor::new(self.namespaced_watch(request), SeenHistory::default()) };
        Watcher::new(self.backend.clone(), self.namespace.clone(), cursor)
    }

    /// Creates a watch on a mirror, if the mirror has the keys and all callers may see them. Otherwise the result is `None`, and the watch
    /// has to be forwarded. Also returns the mirror's revision.
    pub(crate) async fn watch_from(&self, mirror: &Mirror, request: &WatchCreateRequest, account: Account) -> Option<(Watcher, i64)> {
        mirror.watch_publicly(self, self.namespaced_watch(request.clone()), account).await
    }

    /// Builds a response header with the given revision. The IDs are those of the in-process member, or of the member that responded last.
    pub(crate) fn header(&self, revision: i64) -> Option<ResponseHeader> {
        match self.backend.target() {
            super::Target::InProcess(local) => Some(ResponseHeader { revision, ..local.header() }),
            super::Target::Remote(remote) => Some(ResponseHeader { revision, ..remote.last_header() }),
        }
    }

    /// The member in this process, if calls go to it with the identity of the host program, which has unlimited permissions.
    pub(super) fn own_member(&self) -> Option<LocalBackend> {
        match self.backend.target() {
            super::Target::InProcess(local) if matches!(local.identity, super::Identity::Host) => Some(local),
            _ => None,
        }
    }

    /// Waits until [`own_member`](Self::own_member) differs from `member`. That can happen only to a routed client.
    pub(super) async fn own_member_changed(&self, member: Option<&LocalBackend>) {
        let ClientBackend::Routed(router) = &self.backend else { return std::future::pending().await };
        loop {
            // This token is cancelled when the route changes. Take it before the comparison, so that no change is missed.
            let replaced = router.route().replaced.clone();
            match (self.own_member(), member) {
                (None, None) => {}
                (Some(current), Some(member)) if current.is_same_member(member) => {}
                _ => return,
            }
            replaced.cancelled().await;
        }
    }
}
