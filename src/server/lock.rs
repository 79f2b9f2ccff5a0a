//! The Lock service: exposes the client library's locks to clients that have no such library.
//!
//! ```text
//! Lock {name "l", lease 7}     puts l/7 with that lease, waits until no older key is under l/    ->  key "l/7"
//! Unlock {key "l/7"}           deletes it
//! ```
//!
//! The keys and semantics are those of [`Session::lock`](crate::client::Session::lock) and `etcdctl lock`. But here the caller renews the
//! lease, and a lease that already holds the lock acquires it again, as in etcd.
//!
//! # Invariants
//! - Cancelling a waiting call removes its key from the queue. A deletion that fails for lack of a leader is retried. A granted lock is
//!   held until it is unlocked or its lease expires.
//! - A waiting call fails as soon as its lease expires. It survives the expiry of its authentication token, but not a change of its user's
//!   password, or the loss of the user's permissions.
//!
//! # Caveats
//! - A waiter's key is left behind if its member crashes or stops without a quorum, or if the write that creates it has an unknown outcome.
//!   The key keeps its place in the queue, and eventually holds the lock, until its lease expires or a new call with that lease takes it
//!   over. No member can safely delete it, because the caller may have retried at another member, and acquired the lock with that key.

use tonic::Code;

use crate::api::status;
use crate::client::{Client, QueueCalls};
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::DeleteRangeRequest;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

/// The TTL, in seconds, of the lease granted to a request that names no lease, as in etcd.
const LEASE_TTL: i64 = 60;

/// etcd's error text for a lease that expired while its owner waited for a lock.
const SESSION_EXPIRED: &str = "mutex: session is expired";

pub(super) async fn lock(client: Client, calls: QueueCalls, request: LockRequest) -> Result<LockResponse> {
    let locked = client.while_serving(async {
        let lease = lease_or_new(&client, request.lease).await?;
        client.lead_queue(&calls, &request.name, lease, None).await
    });
    let locked = locked.await.map_err(|err| without_code(err, SESSION_EXPIRED))?;
    Ok(LockResponse { header: client.header(locked.first_at), key: locked.own.key })
}

/// Deletes the given key, even if it is not a lock key. As in etcd, it is not an error if the key is already gone.
pub(super) async fn unlock(client: Client, request: UnlockRequest) -> Result<UnlockResponse> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let deleted = client.delete_with(delete).await.map_err(|err| without_code(err, SESSION_EXPIRED))?;
    Ok(UnlockResponse { header: deleted.header })
}

/// Returns the request's lease, or grants a new lease if the request names none. The new lease is never renewed, so it expires.
pub(super) async fn lease_or_new(client: &Client, lease: i64) -> Result<i64> {
    if lease == 0 { Ok(client.lease_grant(0, LEASE_TTL).await?.id) } else { Ok(lease) }
}

/// Converts an error to the form that etcd's Lock and Election services return: the usual text with code `Unknown`, because they pass on
/// the error of an internal client. `lost` is the text for a key that is gone.
pub(super) fn without_code(err: Error, lost: &str) -> Error {
    let message = match err {
        // Keep these errors unchanged, so that the client tries another member. etcd closes the connection in such cases.
        Error::Stopped | Error::Unavailable(_) => return err,
        Error::SessionLost => lost.to_owned(),
        err => status(err).message().to_owned(),
    };
    Error::Refused { code: Code::Unknown as i32, message }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{ApplyError, BEHIND, Outage};

    #[test]
    fn errors_keep_text_but_lose_code() {
        let converted = |err: Error| {
            let status = status(without_code(err, SESSION_EXPIRED));
            (status.code(), status.message().to_owned())
        };
        assert_eq!(converted(ApplyError::LeaseNotFound.into()), (Code::Unknown, "etcdserver: requested lease not found".into()));
        assert_eq!(converted(Error::Timeout), (Code::Unknown, "etcdserver: request timed out".into()));
        assert_eq!(converted(Error::SessionLost), (Code::Unknown, SESSION_EXPIRED.into()));
        assert_eq!(converted(Error::Stopped), (Code::Unavailable, "etcdserver: server stopped".into()));
        assert_eq!(converted(Error::Unavailable(Outage::Behind)), (Code::Unavailable, BEHIND.into()));
    }
}
