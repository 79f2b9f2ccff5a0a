//! The backends of a client. This is an enum rather than a trait object, so that an in-process read costs little more than a function call.

use std::sync::Arc;
use std::time::Duration;

use tracing::Instrument;

use super::in_process::InProcess;
use super::remote::RemoteBackend;
use super::runtime::Task;
use super::{LeaseTime, Result};
use crate::error::Error;
use crate::mvcc::txn::is_read_only;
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
    InProcess(InProcess),
    Remote(RemoteBackend),
    Routed(Arc<Router>),
}

/// Defines the calls that all backends support. Remote futures are many times larger, so they are boxed. The expression after a signature
/// says whether a call in flight is repeated when a [`Router`] changes its route.
macro_rules! calls {
    ($($(#[$doc:meta])* $call:ident($($arg:ident: $type:ty),*) -> $output:ty, $is_repeatable:expr;)*) => {
        impl ClientBackend {
            $($(#[$doc])*
            pub async fn $call(&self, $($arg: $type),*) -> Result<$output> {
                let span = crate::spans::of_client_call(concat!("quorate.", stringify!($call)));
                match self {
                    ClientBackend::InProcess(member) => member.$call($($arg),*).instrument(span).await,
                    ClientBackend::Remote(remote) => Box::pin(remote.$call($($arg),*)).instrument(span).await,
                    ClientBackend::Routed(router) => loop {
                        let route = router.route();
                        let call = async {
                            if let Some(member) = route.local() {
                                match member.$call($($arg.clone()),*).await {
                                    Err(Error::Stopped) if router.can_fall_back(&route) => {}
                                    outcome => return outcome,
                                }
                            }
                            Box::pin(route.remote.$call($($arg.clone()),*)).await
                        };
                        tokio::select! {
                            biased;
                            outcome = call.instrument(span.clone()) => break outcome,
                            () = route.replaced.cancelled(), if $is_repeatable => {}
                        }
                    },
                }
            })*
        }
    };
}

calls! {
    range(request: RangeRequest) -> RangeResponse, true;
    put(request: PutRequest) -> PutResponse, false;
    delete_range(request: DeleteRangeRequest) -> DeleteRangeResponse, false;
    txn(request: TxnRequest) -> TxnResponse, is_read_only(&request);
    compact(request: CompactionRequest) -> CompactionResponse, false;
    lease_grant(request: LeaseGrantRequest) -> LeaseGrantResponse, false;
    lease_revoke(request: LeaseRevokeRequest) -> LeaseRevokeResponse, false;
    /// Renews a lease, and returns its TTL, or 0 if the lease does not exist.
    lease_renew(id: i64) -> i64, true;
    /// As `lease_renew`, for a lease that is about to expire: if the current member does not respond within `timeout`, all members are
    /// tried. On a retry, all members are tried immediately.
    lease_renew_urgently(id: i64, timeout: Duration, is_retry: bool) -> i64, true;
    lease_time_to_live(id: i64) -> Option<LeaseTime>, true;
    leases() -> Vec<i64>, true;
    alarm(request: AlarmRequest) -> AlarmResponse, false;
    member_list() -> Vec<Member>, true;
    member_status() -> StatusResponse, true;
    hash_kv(request: HashKvRequest) -> HashKvResponse, false;
    defragment() -> (), false;
    member_add(request: etcdserverpb::MemberAddRequest) -> etcdserverpb::MemberAddResponse, false;
    member_promote(request: etcdserverpb::MemberPromoteRequest) -> etcdserverpb::MemberPromoteResponse, false;
    member_update(request: etcdserverpb::MemberUpdateRequest) -> etcdserverpb::MemberUpdateResponse, false;
    member_remove(request: etcdserverpb::MemberRemoveRequest) -> etcdserverpb::MemberRemoveResponse, false;
    move_leader(request: etcdserverpb::MoveLeaderRequest) -> (), false;
    change_auth(change: Change) -> (), false;
    auth_status(request: etcdserverpb::AuthStatusRequest) -> etcdserverpb::AuthStatusResponse, true;
    user_get(request: etcdserverpb::AuthUserGetRequest) -> etcdserverpb::AuthUserGetResponse, true;
    user_list(request: etcdserverpb::AuthUserListRequest) -> etcdserverpb::AuthUserListResponse, true;
    role_get(request: etcdserverpb::AuthRoleGetRequest) -> etcdserverpb::AuthRoleGetResponse, true;
    role_list(request: etcdserverpb::AuthRoleListRequest) -> etcdserverpb::AuthRoleListResponse, true;
}

/// A backend that a call can go to directly.
pub(super) enum Target {
    InProcess(InProcess),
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

    /// Returns the member in this process, even if calls currently bypass it, or else the remote backend.
    pub fn nearest(&self) -> Target {
        let ClientBackend::Routed(router) = self else { return self.target() };
        router.route().member.clone().map_or_else(|| self.target(), Target::InProcess)
    }

    /// # Errors
    /// `Stopped` if the in-process member, or the node that owns the client, stops.
    pub async fn sleep(&self, duration: Duration) -> Result<()> {
        match self {
            ClientBackend::InProcess(local) => local.member.pause(duration).await,
            ClientBackend::Remote(remote) => remote.timers.sleep(duration).await,
            ClientBackend::Routed(router) => router.timers.sleep(duration).await,
        }
    }

    /// A runtime with timers: the server's, or the one that the client was created on.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        match self {
            ClientBackend::InProcess(local) => local.member.runtime(),
            ClientBackend::Remote(remote) => remote.timers.runtime(),
            ClientBackend::Routed(router) => router.timers.runtime(),
        }
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Task {
        Task::spawn(self.runtime(), task)
    }
}
