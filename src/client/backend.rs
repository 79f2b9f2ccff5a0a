//! The backends of a client. This is an enum rather than a trait object, so that an in-process read costs little more than a function call.

use std::time::Duration;

use tracing::Instrument;

use super::in_process::InProcess;
use super::remote::RemoteBackend;
use super::runtime::Task;
use super::{LeaseTime, Result};
use crate::proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, HashKvRequest,
    HashKvResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, Member, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusResponse, TxnRequest, TxnResponse,
};

#[derive(Clone)]
pub(super) enum ClientBackend {
    InProcess(InProcess),
    Remote(RemoteBackend),
}

/// Defines the calls that both backends support. Remote futures are many times larger, so they are boxed.
macro_rules! calls {
    ($($(#[$doc:meta])* $call:ident($($arg:ident: $type:ty),*) -> $output:ty;)*) => {
        impl ClientBackend {
            $($(#[$doc])*
            pub async fn $call(&self, $($arg: $type),*) -> Result<$output> {
                let span = crate::spans::of_client_call(concat!("quorate.", stringify!($call)));
                match self {
                    ClientBackend::InProcess(member) => member.$call($($arg),*).instrument(span).await,
                    ClientBackend::Remote(remote) => Box::pin(remote.$call($($arg),*)).instrument(span).await,
                }
            })*
        }
    };
}

calls! {
    range(request: RangeRequest) -> RangeResponse;
    put(request: PutRequest) -> PutResponse;
    delete_range(request: DeleteRangeRequest) -> DeleteRangeResponse;
    txn(request: TxnRequest) -> TxnResponse;
    compact(request: CompactionRequest) -> CompactionResponse;
    lease_grant(request: LeaseGrantRequest) -> LeaseGrantResponse;
    lease_revoke(request: LeaseRevokeRequest) -> LeaseRevokeResponse;
    /// Renews a lease, and returns its TTL, or 0 if the lease does not exist.
    lease_renew(id: i64) -> i64;
    /// As `lease_renew`, for a lease that is about to expire: if the current member does not respond within `timeout`, all members are
    /// tried. On a retry, all members are tried immediately.
    lease_renew_urgently(id: i64, timeout: Duration, is_retry: bool) -> i64;
    lease_time_to_live(id: i64) -> Option<LeaseTime>;
    leases() -> Vec<i64>;
    alarm(request: AlarmRequest) -> AlarmResponse;
    member_list() -> Vec<Member>;
    member_status() -> StatusResponse;
    hash_kv(request: HashKvRequest) -> HashKvResponse;
    defragment() -> ();
}

impl ClientBackend {
    /// # Errors
    /// `Stopped` if the in-process member, or the node that owns the client, stops.
    pub async fn sleep(&self, duration: Duration) -> Result<()> {
        match self {
            ClientBackend::InProcess(local) => local.member.pause(duration).await,
            ClientBackend::Remote(remote) => remote.timers.sleep(duration).await,
        }
    }

    /// Spawns a task on a runtime with timers: the server's, or the one that the client was created on.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Task {
        let runtime = match self {
            ClientBackend::InProcess(local) => local.member.runtime(),
            ClientBackend::Remote(remote) => remote.timers.runtime(),
        };
        Task::spawn(runtime, task)
    }
}
