//! The Cluster service: lists and changes the members. Any voter accepts changes; see [`membership`](crate::member::membership).
//!
//! This module also decides which methods of the client port a learner serves.

use tonic::Status;

use crate::error::{ApplyError, Result};
use crate::member::membership::checked_urls;
use crate::proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use crate::raft::voters::is_learner;
use crate::state::auth::Caller;
use crate::util::sync::lock;

use super::{Api, status};

impl Api {
    /// All members, sorted by id.
    pub fn members(&self) -> Vec<Member> {
        let applied = self.member.machine.applied().membership;
        let membership = applied.membership();
        let known = lock(&self.member.machine.members);
        let members = membership.nodes().map(|(&id, member)| {
            // A member publishes its name and client URLs through the log. Until it has done so, use those in Raft's membership.
            let (name, client_urls) = match known.attributes(id) {
                // Prefer this member's current settings, because they may change across restarts.
                _ if id == self.member.identity.member_id => (&self.member.identity.name, &self.info.client_urls),
                Some(published) => (&published.name, &published.client_urls),
                None => (&member.name, &member.client_urls),
            };
            Member {
                id,
                name: name.clone(),
                peer_urls: member.peer_urls.clone(),
                client_urls: client_urls.clone(),
                is_learner: is_learner(membership, id),
            }
        });
        members.collect()
    }
}

// The response headers of this service carry no revision.
impl Api {
    pub async fn member_add(&self, caller: &Caller, request: MemberAddRequest) -> Result<MemberAddResponse> {
        // Only validates the URLs, so that a malformed one is reported before a missing permission.
        checked_urls(&request.peer_urls)?;
        self.confirm_admin(caller).await?;
        let id = self.member.membership.add(&request.peer_urls, request.is_learner).await?;
        let members = self.members();
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(MemberAddResponse { header: Some(self.member.header(0)), member, members })
    }

    pub async fn member_remove(&self, caller: &Caller, request: MemberRemoveRequest) -> Result<MemberRemoveResponse> {
        self.confirm_admin(caller).await?;
        self.member.membership.remove(request.id).await?;
        let mut members = self.members();
        // If this member was itself removed, it may not have applied the change yet.
        members.retain(|member| member.id != request.id);
        Ok(MemberRemoveResponse { header: Some(self.member.header(0)), members })
    }

    pub async fn member_update(&self, caller: &Caller, request: MemberUpdateRequest) -> Result<MemberUpdateResponse> {
        self.confirm_admin(caller).await?;
        self.member.membership.update(request.id, &request.peer_urls).await?;
        Ok(MemberUpdateResponse { header: Some(self.member.header(0)), members: self.members() })
    }

    pub async fn member_list(&self, caller: &Caller, request: MemberListRequest) -> Result<MemberListResponse> {
        self.check_known(caller)?;
        if request.linearizable {
            self.member.reads.barrier().await?;
        }
        Ok(MemberListResponse { header: Some(self.member.header(0)), members: self.members() })
    }

    pub async fn member_promote(&self, caller: &Caller, request: MemberPromoteRequest) -> Result<MemberPromoteResponse> {
        self.confirm_admin(caller).await?;
        self.member.membership.promote(request.id).await?;
        Ok(MemberPromoteResponse { header: Some(self.member.header(0)), members: self.members() })
    }
}

/// Services that a learner rejects, except for the methods in [`FOR_LEARNERS`].
const FOR_VOTERS: [&str; 3] = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."];

/// Methods that a learner serves, as in etcd. A Range must also be serializable, which is checked once the request is decoded.
const FOR_LEARNERS: [&str; 3] = ["/etcdserverpb.KV/Range", "/etcdserverpb.Maintenance/Status", "/etcdserverpb.Maintenance/Snapshot"];

/// # Errors
/// `NotSupportedForLearner`, if this member is a learner and does not serve this method.
pub(super) fn check_learner(learner: bool, path: &str) -> Result<(), Status> {
    if learner && FOR_VOTERS.iter().any(|service| path.starts_with(service)) && !FOR_LEARNERS.contains(&path) {
        return Err(status(ApplyError::NotSupportedForLearner.into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learners_serve_only_allowed_methods() {
        for (path, served) in [
            ("/etcdserverpb.KV/Range", true),
            ("/etcdserverpb.KV/Put", false),
            ("/etcdserverpb.KV/RangeStream", false),
            ("/etcdserverpb.Watch/Watch", false),
            ("/v3lockpb.Lock/Unlock", false),
            ("/v3electionpb.Election/Leader", false),
            ("/etcdserverpb.Cluster/MemberList", false),
            ("/etcdserverpb.Maintenance/HashKV", false),
            ("/etcdserverpb.Maintenance/Snapshot", true),
            ("/grpc.health.v1.Health/Check", true),
        ] {
            assert_eq!(check_learner(true, path).is_ok(), served, "{path}");
            assert!(check_learner(false, path).is_ok());
        }
    }
}
