//! The backends of a client. An enum and not a trait object, so that a read from the member in this process remains little more than a function
//! call.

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

/// Defines calls that both backends have. The future of a remote one is many times as large, so it is boxed.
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
    /// Renews a lease, and returns its TTL; 0 if it does not exist.
    lease_renew(id: i64) -> i64;
    /// As `lease_renew`, for a lease that expires soon: the current member has `patience` to answer before all others are asked, too. If an
    /// earlier attempt failed, all are asked at once.
    lease_renew_urgently(id: i64, patience: Duration, is_retry: bool) -> i64;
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
    /// `Stopped` if the member in this process stops, or the node that the client belongs to.
    pub async fn sleep(&self, duration: Duration) -> Result<()> {
        match self {
            ClientBackend::InProcess(member) => member.node.pause(duration).await,
            ClientBackend::Remote(remote) => remote.timers.sleep(duration).await,
        }
    }

    /// Spawns a task on a runtime with timers: the server's, or the one that the client was created on.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Task {
        let runtime = match self {
            ClientBackend::InProcess(member) => member.node.runtime(),
            ClientBackend::Remote(remote) => remote.timers.runtime(),
        };
        Task::spawn(runtime, task)
    }
}
