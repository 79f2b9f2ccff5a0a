//! The Lease service. Every call first runs `check_known`: if authentication is enabled, the caller must be authenticated, as any user.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::budget::memory::Account;
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::state::auth::Caller;
use crate::state::lease::{STEP_LEASES, TimeToLive};
use crate::util::sync::lock;

use super::Api;

/// How often a request for a lease's keys checks whether a *long write* has finished. A long write changes very many keys, so it takes
/// several steps to attach them to their leases, or to detach them.
const MOVING_KEYS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The estimated memory of one item in a list of leases or of keys, not counting the key's own bytes.
const LISTED_BYTES: usize = 48;

impl Api {
    /// Grants a lease. Any authenticated user may do so.
    pub async fn lease_grant(&self, caller: &Caller, request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        self.check_known(caller)?;
        self.member.lease_grant(request).await
    }

    pub async fn lease_revoke(&self, caller: Caller, request: LeaseRevokeRequest) -> Result<LeaseRevokeResponse> {
        self.check_known(&caller)?;
        self.member.lease_revoke(caller, request).await
    }

    /// Renews a lease. Handles one message of a LeaseKeepAlive stream.
    pub async fn keep_alive(&self, caller: &Caller, request: LeaseKeepAliveRequest) -> Result<LeaseKeepAliveResponse> {
        let id = request.id;
        if self.member.machine.is_auth_enabled() {
            self.check_known(caller)?;
            self.member.auth().check_lease_write(caller, id, &lock(&self.member.machine.lessor))?;
        }
        // Take the header's revision before the renewal. A lease that the renewal finds alive was then also alive at that revision, so the
        // client can rely on the lease from that revision on.
        let header = Some(self.member.header_now());
        let ttl = self.member.leases.renew(id).await?;
        Ok(LeaseKeepAliveResponse { header, id, ttl })
    }

    /// Returns a lease's remaining time and, on request, its keys. `account` is the memory account of the caller's connection. If there is
    /// one, the call waits until that account can be charged for a long list of keys.
    pub async fn time_to_live(
        &self,
        caller: &Caller,
        request: LeaseTimeToLiveRequest,
        account: Option<&Account>,
    ) -> Result<LeaseTimeToLiveResponse> {
        self.check_known(caller)?;
        if request.keys {
            self.member.auth().check_lease_read(caller, request.id, &lock(&self.member.machine.lessor))?;
        }
        // Catch up with the leader, so that the local state has every lease that was granted before this call.
        self.member.reads.data_barrier().await?;

        let _admitted = match account.filter(|_| request.keys) {
            Some(account) => {
                let listed = |key: &Bytes| key.len() + LISTED_BYTES;
                let bytes = lock(&self.member.machine.lessor).keys(request.id).into_iter().flatten().map(listed).sum();
                account.admit_read(bytes).await?
            }
            None => None,
        };

        // There are two lookups. `remaining` comes from the leader, which alone knows the remaining time; it is -1 for an unknown lease.
        // `found` has the other fields, from the local state.
        let remaining = self.member.leases.remaining(request.id).await?;
        let found = loop {
            if let Some(found) = self.try_time_to_live(caller, &request) {
                break found?;
            }
            self.member.pause(MOVING_KEYS_POLL_INTERVAL).await?;
        };
        let header = Some(self.member.header_now());
        // Report the lease as unknown (TTL -1) unless both lookups found it. If only one did, it was granted or revoked between them.
        Ok(match found {
            Some(found) if remaining >= 0 => {
                LeaseTimeToLiveResponse { header, id: request.id, ttl: remaining, granted_ttl: found.granted, keys: found.keys }
            }
            _ => LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, granted_ttl: 0, keys: Vec::new() },
        })
    }

    /// Looks up a lease in the local state; the inner `None` means that there is no such lease. The outer `None` means "try again": the
    /// lease's keys are wanted, but a long write is midway through updating which keys belong to which lease.
    fn try_time_to_live(&self, caller: &Caller, request: &LeaseTimeToLiveRequest) -> Option<Result<Option<TimeToLive>, ApplyError>> {
        let machine = &self.member.machine;
        let auth = self.member.auth();
        let lessor = lock(&machine.lessor);
        if request.keys && machine.are_keys_moving.load(Ordering::SeqCst) {
            return None;
        }
        // Check the permission for the keys again: this member may have been lagging, or keys may have been attached to the lease in the
        // meantime.
        let checked = if request.keys { auth.check_lease_read(caller, request.id, &lessor) } else { Ok(()) };
        Some(checked.map(|()| lessor.time_to_live(request.id, machine.expiry_time(), request.keys)))
    }

    /// Lists the leases that this member knows. As in etcd, no other member is consulted, so it works without a quorum but may miss the
    /// newest leases. The caller needs the permission to read the keys of every lease. `account` is as in `time_to_live`.
    pub async fn leases(&self, caller: &Caller, account: Option<&Account>) -> Result<LeaseLeasesResponse> {
        self.check_known(caller)?;
        self.member.check_has_data()?;
        let count = lock(&self.member.machine.lessor).len();
        let _admitted = match account {
            Some(account) => account.admit_read(count * LISTED_BYTES).await?,
            None => None,
        };

        let header = Some(self.member.header_now());
        let is_admin = self.check_admin(caller).is_ok();

        // Collect the leases in steps, and release the lock between them; `next` is the id at which the next step begins. Iterate in the
        // order of ids rather than of expiry times, because a renewal between two steps would change an expiry time.
        let mut expiries = Vec::new();
        let mut next = Some(i64::MIN);
        while let Some(first) = next {
            if !expiries.is_empty() {
                tokio::task::yield_now().await;
            }
            let auth = self.member.auth();
            let lessor = lock(&self.member.machine.lessor);
            let mut rest = lessor.expiries_from(first);
            for (expiry, id) in rest.by_ref().take(STEP_LEASES) {
                if !is_admin {
                    auth.check_lease_read(caller, id, &lessor)?;
                }
                expiries.push((expiry, id));
            }
            next = rest.next().map(|(_, id)| id);
        }

        // Sort by expiry time, as etcd's leader does. A follower knows no expiry times, so its list stays ordered by id. A long list is
        // sorted on a blocking thread.
        let is_long = expiries.len() > STEP_LEASES;
        let sort = move || {
            expiries.sort_unstable();
            expiries.into_iter().map(|(_, id)| LeaseStatus { id }).collect()
        };
        let leases = if is_long { self.member.blocking(sort).await? } else { sort() };
        Ok(LeaseLeasesResponse { header, leases })
    }

    /// For requests that only the leader serves: maps a timeout to `NoLeader` if there is no leader, as in etcd.
    pub(super) fn leaderless(&self, err: Error) -> Error {
        match err {
            Error::Timeout if !self.member.leadership.has_leader() => ApplyError::NoLeader.into(),
            err => err,
        }
    }
}
