//! Administration: members, leadership, users and roles.
//!
//! Once authentication is enabled, most of these calls need the role `root`. Any user may call `leader` and `is_auth_enabled`, and read its
//! own roles and their permissions.
//!
//! Besides etcd's errors for each call, a change can fail like [`Key::put`](super::Key::put), and a query like
//! [`Key::get`](super::Key::get). For example, an embedded node's client fails at once while the store cannot serve the call. To change the
//! set of servers in the [embedded mode](crate::embed), use a [`Node`](crate::embed::Node) instead of the membership calls.

use super::{Client, Secret};
use crate::config::Url;
use crate::error::{Error, Result};
use crate::proto::authpb::{Permission, UserAddOptions};
use crate::proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, Member,
    MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
};
use crate::proto::internal::auth_change::Change;

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// # Membership
impl Client {
    /// Adds a voting member, which then has to be started. In a quorate cluster, the member raises the quorum only once it runs. In an etcd
    /// cluster it may raise the quorum at once, so prefer [`member_add_learner`](Self::member_add_learner) there.
    pub async fn member_add(&self, peer_urls: &[Url]) -> Result<Member> {
        self.add_member(peer_urls, false).await
    }

    /// Adds a member that does not vote until it is [promoted](Self::member_promote).
    pub async fn member_add_learner(&self, peer_urls: &[Url]) -> Result<Member> {
        self.add_member(peer_urls, true).await
    }

    async fn add_member(&self, peer_urls: &[Url], is_learner: bool) -> Result<Member> {
        self.check_writable().await?;
        let response = self.backend.member_add(MemberAddRequest { peer_urls: texts(peer_urls), is_learner }).await?;
        response.member.ok_or_else(|| Error::OutcomeUnknown("the response does not name the new member".into()))
    }

    /// Makes a learner a voter. Fails with `LearnerNotReady` until it has caught up.
    pub async fn member_promote(&self, id: u64) -> Result<()> {
        self.check_writable().await?;
        self.backend.member_promote(MemberPromoteRequest { id }).await.map(drop)
    }

    /// Replaces a member's peer URLs.
    pub async fn member_update(&self, id: u64, peer_urls: &[Url]) -> Result<()> {
        self.check_writable().await?;
        self.backend.member_update(MemberUpdateRequest { id, peer_urls: texts(peer_urls) }).await.map(drop)
    }

    /// Removes a member permanently.
    pub async fn member_remove(&self, id: u64) -> Result<()> {
        self.check_writable().await?;
        self.backend.member_remove(MemberRemoveRequest { id }).await.map(drop)
    }

    /// Returns the leader, or `None` if the queried member knows of no leader.
    pub async fn leader(&self) -> Result<Option<Member>> {
        let leader = self.member_status().await?.leader;
        Ok(if leader == 0 { None } else { self.member_list().await?.into_iter().find(|member| member.id == leader) })
    }

    /// Transfers leadership to a voter. Only the leader accepts this request. A remote client finds the leader among its endpoints; the
    /// in-process client of any other member fails with `NotLeader`. The leader waits up to an election timeout for the voter to be in
    /// contact and up to date.
    pub async fn move_leader(&self, id: u64) -> Result<()> {
        self.check_writable().await?;
        self.backend.move_leader(MoveLeaderRequest { target_id: id }).await
    }
}

/// # Users and roles
impl Client {
    /// Enables authentication. The user `root` must exist, and have the role `root`.
    pub async fn auth_enable(&self) -> Result<()> {
        self.change_auth(Change::Enable(AuthEnableRequest {})).await
    }

    /// Disables authentication.
    pub async fn auth_disable(&self) -> Result<()> {
        self.change_auth(Change::Disable(AuthDisableRequest {})).await
    }

    /// Whether authentication is enabled.
    pub async fn is_auth_enabled(&self) -> Result<bool> {
        Ok(self.linearizable(self.backend.auth_status(AuthStatusRequest {})).await?.enabled)
    }

    /// Adds a user. A user without a password can log in only with a certificate.
    pub async fn user_add(&self, name: &str, password: Option<&Secret>) -> Result<()> {
        let options = Some(UserAddOptions { no_password: password.is_none() });
        let password = password.map_or("", Secret::reveal).into();
        self.change_auth(Change::UserAdd(AuthUserAddRequest { name: name.into(), password, options, ..Default::default() })).await
    }

    /// Deletes a user.
    pub async fn user_delete(&self, name: &str) -> Result<()> {
        self.change_auth(Change::UserDelete(AuthUserDeleteRequest { name: name.into() })).await
    }

    /// Replaces a user's password.
    pub async fn user_change_password(&self, name: &str, password: &Secret) -> Result<()> {
        let request = AuthUserChangePasswordRequest { name: name.into(), password: password.reveal().into(), ..Default::default() };
        self.change_auth(Change::UserChangePassword(request)).await
    }

    /// Grants a role to a user.
    pub async fn user_grant_role(&self, name: &str, role: &str) -> Result<()> {
        self.change_auth(Change::UserGrantRole(AuthUserGrantRoleRequest { user: name.into(), role: role.into() })).await
    }

    /// Revokes a role from a user.
    pub async fn user_revoke_role(&self, name: &str, role: &str) -> Result<()> {
        self.change_auth(Change::UserRevokeRole(AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })).await
    }

    /// The roles of a user.
    pub async fn user_roles(&self, name: &str) -> Result<Vec<String>> {
        Ok(self.linearizable(self.backend.user_get(AuthUserGetRequest { name: name.into() })).await?.roles)
    }

    /// The names of all users.
    pub async fn user_list(&self) -> Result<Vec<String>> {
        Ok(self.linearizable(self.backend.user_list(AuthUserListRequest {})).await?.users)
    }

    /// Adds a role without permissions.
    pub async fn role_add(&self, name: &str) -> Result<()> {
        self.change_auth(Change::RoleAdd(AuthRoleAddRequest { name: name.into() })).await
    }

    /// Deletes a role, and revokes it from all users.
    pub async fn role_delete(&self, name: &str) -> Result<()> {
        self.change_auth(Change::RoleDelete(AuthRoleDeleteRequest { role: name.into() })).await
    }

    /// Grants a role access to keys. Permissions use full keys: the client's namespace does not apply.
    pub async fn role_grant_permission(&self, name: &str, permission: Permission) -> Result<()> {
        self.change_auth(Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: name.into(), perm: Some(permission) })).await
    }

    /// Revokes a role's permission for exactly the key range of `permission`. The type of access in `permission` is ignored.
    pub async fn role_revoke_permission(&self, name: &str, permission: Permission) -> Result<()> {
        let request = AuthRoleRevokePermissionRequest { role: name.into(), key: permission.key, range_end: permission.range_end };
        self.change_auth(Change::RoleRevokePermission(request)).await
    }

    /// The permissions of a role.
    pub async fn role_permissions(&self, name: &str) -> Result<Vec<Permission>> {
        Ok(self.linearizable(self.backend.role_get(AuthRoleGetRequest { role: name.into() })).await?.perm)
    }

    /// The names of all roles.
    pub async fn role_list(&self) -> Result<Vec<String>> {
        Ok(self.linearizable(self.backend.role_list(AuthRoleListRequest {})).await?.roles)
    }

    async fn change_auth(&self, change: Change) -> Result<()> {
        self.check_writable().await?;
        self.backend.change_auth(change).await
    }
}
