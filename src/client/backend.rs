//! The backends of a client, and the dispatch of each call to them.
//!
//! A call goes to the member in this process (`InProcess`), or over gRPC to a cluster (`Remote`). The client of an embedded node (`Routed`)
//! has both: its current *route* says whether a call tries the node's own member first, before the other servers. The macro `calls!`
//! generates this dispatch for each call.
//!
//! `ClientBackend` is an enum rather than a trait object, so that an in-process read costs little more than a function call.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use tokio::task::coop::consume_budget;
use tracing::Instrument;

use super::epoch::Epochs;
use super::local::LocalBackend;
use super::remote::{RemoteBackend, with_callers_memory};
use super::runtime::{Task, Timers};
use super::{LeaseTime, Result};
use crate::api::methods::{self, CallKind};
use crate::error::{ApplyError, Error};
use crate::proto::etcdserverpb::{
    self, AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest,
    HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, Member, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusResponse, TxnRequest, TxnResponse,
};
use crate::proto::internal::auth_change::Change;

pub(super) mod router;

use router::Router;

#[derive(Clone)]
pub(super) enum ClientBackend {
    InProcess(LocalBackend),
    Remote(RemoteBackend),
    /// The client of an embedded node. The node replaces the route when its member's health or its own role changes.
    Routed(Arc<Router>),
}

/// Defines the calls that all backends support. The expression after a signature is the call's `CallKind`, which says whether it is a read
/// and whether it is idempotent. An idempotent call in flight is repeated when a [`Router`] changes its route.
///
/// A remote call runs in a task. Otherwise a caller that stops polling would leave its response unread, and a server delays all calls of a
/// connection that has many unread bytes.
///
/// `Error::Stopped` promises that a write was not executed. So if the client stops while a remote write is in flight, `Error::in_flight`
/// turns that error into `OutcomeUnknown`.
///
/// Each call uses some of the caller's cooperative tokio budget, because a loop of in-process calls that complete at once would otherwise
/// never yield.
macro_rules! calls {
    ($($(#[$doc:meta])* $call:ident($($arg:ident: $type:ty),*) -> $output:ty, $kind:expr;)*) => {
        impl ClientBackend {
            $($(#[$doc])*
            pub async fn $call(&self, $($arg: $type),*) -> Result<$output> {
                // A function, so that the remote call is compiled here, and not in each crate that awaits this one.
                #[inline(never)]
                fn call_remote(remote: &RemoteBackend, $($arg: $type),*) -> impl Future<Output = Result<$output>> + Send + use<> {
                    // A client that has already stopped sends nothing, so its `Stopped` must not become `OutcomeUnknown`.
                    let may_write = !$kind.is_read && remote.timers.check().is_ok();
                    let owned = remote.clone();
                    // A proxy limits the memory of responses through a task-local value; `with_callers_memory` passes it to the new task.
                    let call = Box::pin(with_callers_memory(async move { owned.$call($($arg),*).await }));
                    let call = Task::call(remote.timers.runtime(), call);
                    call.map_err(move |err| if may_write { err.in_flight() } else { err })
                }

                consume_budget().await;
                // Limits the total time that a routed call waits for a server to become known, across all routes.
                let mut wait_deadline = None;
                let span = crate::telemetry::spans::of_client_call(concat!("quorate.", stringify!($call)));
                match self {
                    ClientBackend::InProcess(local) => local.upgrade()?.$call($($arg),*).instrument(span).await,
                    ClientBackend::Remote(remote) => span.in_scope(|| call_remote(remote, $($arg),*)).await,
                    ClientBackend::Routed(router) => loop {
                        let route = router.route();
                        // Try the member in this process, unless the route bypasses it, and then the other servers. The block yields the
                        // call's outcome, or `None` if the route was replaced before the call was sent. The loop then starts over.
                        let call = async {
                            if let Some(local) = route.local() {
                                let outcome = match local.upgrade() {
                                    Ok(member) => member.$call($($arg.clone()),*).await,
                                    Err(stopped) => Err(stopped),
                                };
                                match outcome {
                                    // The member has not executed the call, because it had stopped, lags, or is a learner. Go on to the
                                    // other servers.
                                    Err(err) if router.can_fall_back(&route, &err) => {}
                                    // Unlike `Error::Stopped`, this error means that the member stopped during the call, and may have
                                    // executed it. Only an idempotent call may be sent again.
                                    Err(Error::Apply(ApplyError::Stopped))
                                        if $kind.is_idempotent && router.can_fall_back(&route, &Error::Stopped) => {}
                                    outcome => return Some(outcome),
                                }
                            }
                            // Wait until a server is known. The wait yields `None` if the route is replaced first, and `?` passes that on.
                            // It yields an error if it times out or the client stops.
                            if !route.remote.has_endpoints() && let Err(err) = route.wait_for_endpoints(&mut wait_deadline).await? {
                                return Some(Err(err));
                            }
                            Some(call_remote(&route.remote, $($arg.clone()),*).await)
                        };
                        tokio::select! {
                            biased;
                            outcome = call.instrument(span.clone()) => if let Some(outcome) = outcome {
                                break outcome;
                            },
                            // The route was replaced: drop an idempotent call, and repeat it on the new route.
                            () = route.replaced.cancelled(), if $kind.is_idempotent => {}
                        }
                    },
                }
            })*
        }
    };
}

calls! {
    range(request: RangeRequest, bytes_max: usize) -> RangeResponse, methods::RANGE.kind;
    put(request: PutRequest) -> PutResponse, methods::PUT.kind;
    delete_range(request: DeleteRangeRequest) -> DeleteRangeResponse, methods::DELETE_RANGE.kind;
    txn(request: TxnRequest) -> TxnResponse, CallKind::of_txn(&request);
    compact(request: CompactionRequest) -> CompactionResponse, methods::COMPACT.kind;
    lease_grant(request: LeaseGrantRequest) -> LeaseGrantResponse, methods::LEASE_GRANT.kind;
    lease_revoke(request: LeaseRevokeRequest) -> LeaseRevokeResponse, methods::LEASE_REVOKE.kind;
    /// Renews a lease. The TTL is 0 if the lease does not exist.
    lease_renew(id: i64) -> etcdserverpb::LeaseKeepAliveResponse, methods::LEASE_KEEP_ALIVE.kind;
    /// As `lease_renew`, for a lease that is about to expire, and returns only the TTL. If the current member does not respond within
    /// `timeout`, all members are tried. On a retry, all members are tried immediately.
    lease_renew_urgently(id: i64, timeout: Duration, is_retry: bool) -> i64, methods::LEASE_KEEP_ALIVE.kind;
    lease_time_to_live(id: i64) -> Option<LeaseTime>, methods::LEASE_TIME_TO_LIVE.kind;
    leases() -> Vec<i64>, methods::LEASE_LEASES.kind;
    alarm(request: AlarmRequest) -> AlarmResponse, CallKind::of_alarm(&request);
    member_list() -> Vec<Member>, methods::MEMBER_LIST.kind;
    member_status() -> StatusResponse, methods::STATUS.kind;
    hash_kv(request: HashKvRequest) -> HashKvResponse, methods::HASH_KV.kind;
    defragment() -> (), methods::DEFRAGMENT.kind;
    member_add(request: etcdserverpb::MemberAddRequest) -> etcdserverpb::MemberAddResponse, methods::MEMBER_ADD.kind;
    member_promote(request: etcdserverpb::MemberPromoteRequest) -> etcdserverpb::MemberPromoteResponse, methods::MEMBER_PROMOTE.kind;
    member_update(request: etcdserverpb::MemberUpdateRequest) -> etcdserverpb::MemberUpdateResponse, methods::MEMBER_UPDATE.kind;
    member_remove(request: etcdserverpb::MemberRemoveRequest) -> etcdserverpb::MemberRemoveResponse, methods::MEMBER_REMOVE.kind;
    move_leader(request: etcdserverpb::MoveLeaderRequest) -> (), methods::MOVE_LEADER.kind;
    change_auth(change: Change) -> (), methods::of_auth_change(&change).kind;
    auth_status(request: etcdserverpb::AuthStatusRequest) -> etcdserverpb::AuthStatusResponse, methods::AUTH_STATUS.kind;
    user_get(request: etcdserverpb::AuthUserGetRequest) -> etcdserverpb::AuthUserGetResponse, methods::USER_GET.kind;
    user_list(request: etcdserverpb::AuthUserListRequest) -> etcdserverpb::AuthUserListResponse, methods::USER_LIST.kind;
    role_get(request: etcdserverpb::AuthRoleGetRequest) -> etcdserverpb::AuthRoleGetResponse, methods::ROLE_GET.kind;
    role_list(request: etcdserverpb::AuthRoleListRequest) -> etcdserverpb::AuthRoleListResponse, methods::ROLE_LIST.kind;
}

/// A backend that a call can go to directly.
pub(super) enum Target {
    InProcess(LocalBackend),
    Remote(RemoteBackend),
}

impl ClientBackend {
    /// The backend that currently receives calls.
    pub fn target(&self) -> Target {
        match self {
            ClientBackend::InProcess(member) => Target::InProcess(member.clone()),
            ClientBackend::Remote(remote) => Target::Remote(remote.clone()),
            ClientBackend::Routed(router) => {
                let route = router.route();
                route.local().cloned().map_or_else(|| Target::Remote(route.remote.clone()), Target::InProcess)
            }
        }
    }

    /// As [`target`](Self::target), but returns the member in this process even while calls bypass it because it is unhealthy or leaving.
    pub fn nearest(&self) -> Target {
        let ClientBackend::Routed(router) = self else { return self.target() };
        router.route().member.clone().map_or_else(|| self.target(), Target::InProcess)
    }

    /// # Errors
    /// `Stopped` if the in-process member, or the node that owns the client, stops.
    pub async fn sleep(&self, duration: Duration) -> Result<()> {
        self.timers().sleep(duration).await
    }

    /// A runtime with timers: the server's, or the one that the client was created on.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        self.timers().runtime()
    }

    pub fn timers(&self) -> &Timers {
        match self {
            ClientBackend::InProcess(local) => local.timers(),
            ClientBackend::Remote(remote) => &remote.timers,
            ClientBackend::Routed(router) => &router.timers,
        }
    }

    /// Tracks the replacements of the store, as by a restore, that this client has noticed.
    pub fn epochs(&self) -> &Epochs {
        match self {
            ClientBackend::InProcess(local) => local.epochs(),
            ClientBackend::Remote(remote) => remote.epochs(),
            ClientBackend::Routed(router) => &router.epochs,
        }
    }

    /// Converts an error of the member in this process. The host program takes `Stopped` as final. So if only the member has stopped, while
    /// its node keeps running, the error becomes `Unavailable`.
    pub fn member_error(&self, err: Error) -> Error {
        match (self, err) {
            (ClientBackend::Routed(router), Error::Stopped) if router.timers.check().is_ok() => {
                Error::Unavailable("this node's server has stopped".into())
            }
            (_, err) => err,
        }
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task::spawn(self.runtime(), task)
    }
}
