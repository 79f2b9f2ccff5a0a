//! The Lease methods that build their own response. The other methods go directly to the member.

use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::{
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::util::sync::lock;

use super::Api;

impl Api {
    /// Renews a lease. Handles one message of a LeaseKeepAlive stream.
    pub async fn keep_alive(&self, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse> {
        let id = request.id;
        // Take the revision before the renewal, so that a client that sees the lease alive in the response can rely on the lease from that
        // revision on.
        let header = Some(self.member.header_now());
        let ttl = self.member.leases.renew(id).await.map_err(|err| self.leaderless(err))?;
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }

    pub async fn time_to_live(&self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse> {
        let remaining = async {
            self.member.reads.barrier().await?;
            self.member.leases.remaining(request.id).await
        };
        let remaining = remaining.await.map_err(|err| self.leaderless(err))?;
        let found = lock(&self.member.machine.lessor).time_to_live(request.id, self.member.machine.expiry_time(), request.keys);
        let header = Some(self.member.header_now());
        // If only one of the two lookups above found the lease, it was granted or revoked between them.
        Ok(match found.filter(|_| remaining >= 0) {
            Some(found) => LeaseTimeToLiveResponse { header, id: request.id, ttl: remaining, granted_ttl: found.granted, keys: found.keys },
            None => LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, granted_ttl: 0, keys: Vec::new() },
        })
    }

    /// Lists the leases that this member knows. As in etcd, no other member is consulted, so it works without a quorum but may miss the
    /// newest leases.
    pub async fn leases(&self) -> Result<LeaseLeasesResponse> {
        let leases = lock(&self.member.machine.lessor).leases().into_iter().map(|id| LeaseStatus { id }).collect();
        Ok(LeaseLeasesResponse { header: Some(self.member.header_now()), leases })
    }

    /// For requests that only the leader serves: maps a timeout to `NoLeader` if there is no leader, as in etcd.
    fn leaderless(&self, err: Error) -> Error {
        match err {
            Error::Timeout if !self.member.leadership.has_leader() => ApplyError::NoLeader.into(),
            err => err,
        }
    }
}
