//! The Auth service: queries and changes users and roles. See [`auth`](crate::state::auth) for how they are enforced.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::proto::etcdserverpb::{
    AuthDisableResponse, AuthEnableResponse, AuthRoleAddResponse, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddResponse, AuthUserChangePasswordResponse, AuthUserDeleteResponse, AuthUserGetRequest,
    AuthUserGetResponse, AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleResponse,
    AuthenticateRequest, AuthenticateResponse,
};
use crate::proto::internal::auth_change::Change;
use crate::state::auth::Caller;

use super::Api;
use super::grpc::Router;

const AUTH: &str = "etcdserverpb.Auth";

/// Adds the service's methods to the router of a client port.
pub(super) fn add_methods(router: Router, api: &Arc<Api>) -> Router {
    macro_rules! add_changes {
        ($($name:literal: $change:ident -> $response:ident;)*) => {
            router$(.unary(AUTH, $name, api, |api, call, request| async move {
                api.member.users.change(call.caller, Change::$change(request)).await?;
                Ok::<_, Error>($response { header: Some(api.member.header_now()) })
            }))*
        };
    }
    let router = add_changes! {
        "AuthEnable": Enable -> AuthEnableResponse;
        "AuthDisable": Disable -> AuthDisableResponse;
        "UserAdd": UserAdd -> AuthUserAddResponse;
        "UserDelete": UserDelete -> AuthUserDeleteResponse;
        "UserChangePassword": UserChangePassword -> AuthUserChangePasswordResponse;
        "UserGrantRole": UserGrantRole -> AuthUserGrantRoleResponse;
        "UserRevokeRole": UserRevokeRole -> AuthUserRevokeRoleResponse;
        "RoleAdd": RoleAdd -> AuthRoleAddResponse;
        "RoleDelete": RoleDelete -> AuthRoleDeleteResponse;
        "RoleGrantPermission": RoleGrantPermission -> AuthRoleGrantPermissionResponse;
        "RoleRevokePermission": RoleRevokePermission -> AuthRoleRevokePermissionResponse;
    };
    router
        .unary(AUTH, "AuthStatus", api, |api, call, _: AuthStatusRequest| async move { api.auth_status(call.caller).await })
        .unary(AUTH, "Authenticate", api, |api, _, request| async move { api.authenticate(request).await })
        .unary(AUTH, "UserGet", api, |api, call, request| async move { api.user_get(call.caller, request).await })
        .unary(AUTH, "UserList", api, |api, call, _: AuthUserListRequest| async move { api.user_list(call.caller).await })
        .unary(AUTH, "RoleGet", api, |api, call, request| async move { api.role_get(call.caller, request).await })
        .unary(AUTH, "RoleList", api, |api, call, _: AuthRoleListRequest| async move { api.role_list(call.caller).await })
}

impl Api {
    /// AuthStatus requires no permission, but as in etcd an invalid token is rejected.
    pub async fn auth_status(&self, caller: Caller) -> Result<AuthStatusResponse> {
        caller.check_token()?;
        let (enabled, auth_revision) = self.member.users.get(|auth| Ok((auth.is_enabled(), auth.revision()))).await?;
        Ok(AuthStatusResponse { header: Some(self.member.header_now()), enabled, auth_revision })
    }

    async fn authenticate(&self, request: AuthenticateRequest) -> Result<AuthenticateResponse> {
        let token = self.member.users.log_in(request).await?;
        Ok(AuthenticateResponse { header: Some(self.member.header_now()), token })
    }

    pub async fn user_get(&self, caller: Caller, request: AuthUserGetRequest) -> Result<AuthUserGetResponse> {
        let roles = self.member.users.get(|auth| {
            auth.check_user_get(&caller, &request.name)?;
            auth.roles_of(&request.name)
        });
        let roles = roles.await?;
        Ok(AuthUserGetResponse { header: Some(self.member.header_now()), roles })
    }

    pub async fn user_list(&self, caller: Caller) -> Result<AuthUserListResponse> {
        let users = self.member.users.get(|auth| auth.check_admin(&caller).map(|()| auth.user_names())).await?;
        Ok(AuthUserListResponse { header: Some(self.member.header_now()), users })
    }

    pub async fn role_get(&self, caller: Caller, request: AuthRoleGetRequest) -> Result<AuthRoleGetResponse> {
        let perm = self.member.users.get(|auth| {
            auth.check_role_get(&caller, &request.role)?;
            auth.role_permissions(&request.role)
        });
        let perm = perm.await?;
        Ok(AuthRoleGetResponse { header: Some(self.member.header_now()), perm })
    }

    pub async fn role_list(&self, caller: Caller) -> Result<AuthRoleListResponse> {
        let roles = self.member.users.get(|auth| auth.check_admin(&caller).map(|()| auth.role_names())).await?;
        Ok(AuthRoleListResponse { header: Some(self.member.header_now()), roles })
    }
}
