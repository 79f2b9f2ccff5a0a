//! The calls of etcd's Lease service.

use bytes::Bytes;

use super::Client;
use crate::error::{ApplyError, Result};
use crate::proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse};

/// A lease with its remaining time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseTime {
    /// The TTL that was granted, in seconds.
    pub granted: i64,
    /// Seconds until the lease expires.
    pub remaining: i64,
    /// The keys attached to the lease, in order.
    pub keys: Vec<Bytes>,
}

/// # Leases
impl Client {
    /// Grants a lease of `ttl` seconds. If `id` is 0, the server chooses the ID.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn lease_grant(&self, id: i64, ttl: i64) -> Result<LeaseGrantResponse> {
        self.check_writable().await?;
        self.backend.lease_grant(LeaseGrantRequest { id, ttl }).await
    }

    /// Revokes a lease, which deletes its keys.
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put).
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse> {
        self.backend.lease_revoke(LeaseRevokeRequest { id }).await
    }

    /// Renews a lease, and returns its TTL in seconds. A [`Session`](super::Session) does this automatically.
    ///
    /// # Errors
    /// [`ApplyError::LeaseNotFound`] if the lease does not exist.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<i64> {
        match self.backend.lease_renew(id).await?.ttl {
            ..=0 => Err(ApplyError::LeaseNotFound.into()),
            ttl => Ok(ttl),
        }
    }

    /// Returns the granted and the remaining TTL of a lease in seconds, and its keys; `None` if the lease does not exist.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn lease_time_to_live(&self, id: i64) -> Result<Option<LeaseTime>> {
        let found = self.linearizable(self.backend.lease_time_to_live(id)).await?;
        Ok(match &self.namespace {
            Some(namespace) => found.map(|lease| namespace.strip_lease(lease)),
            None => found,
        })
    }

    /// The IDs of all leases, sorted by expiry.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn leases(&self) -> Result<Vec<i64>> {
        self.linearizable(self.backend.leases()).await
    }
}
