//! Calls that are addressed by method path and carry encoded messages. Used for administration, and for the calls that a proxy forwards.

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::connections::MemberConnection;
use super::failure::classify;
use super::{AuthChannel, CallKind, RemoteBackend};
use crate::error::{Error, Result};
use crate::proto::RawMessage;
use crate::proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleListRequest, AuthRoleListResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserListRequest, AuthUserListResponse, MemberAddRequest, MemberAddResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
    MoveLeaderRequest,
};
use crate::proto::internal::auth_change::Change;

async fn ready(connection: MemberConnection) -> Result<Grpc<AuthChannel>, Status> {
    let mut grpc = Grpc::new(connection.channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|err| Status::from_error(err.into()))?;
    Ok(grpc)
}

fn parse(path: &str) -> Result<PathAndQuery> {
    path.parse().map_err(|err| Error::Failed(format!("{path:?} is not the path of a method: {err}")))
}

impl RemoteBackend {
    pub async fn unary(&self, kind: CallKind, path: &str, request: RawMessage) -> Result<RawMessage> {
        let path = &parse(path)?;
        self.call(kind, request, |to, request| async move { ready(to).await?.unary(request, path.clone(), ProstCodec::default()).await })
            .await
    }

    /// Sends one request, and returns the stream of responses. The stream does not fail over.
    pub async fn stream(
        &self,
        kind: CallKind,
        path: &str,
        request: RawMessage,
        metadata: &MetadataMap,
    ) -> Result<BoxStream<'static, Result<RawMessage>>> {
        let path = &parse(path)?;
        let responses = self.call(kind, request, |to, mut request: Request<RawMessage>| async move {
            request.metadata_mut().as_mut().extend(metadata.clone().into_headers());
            let request = request.map(|message| stream::iter([message]));
            ready(to).await?.streaming(request, path.clone(), ProstCodec::<RawMessage, RawMessage>::default()).await
        });
        Ok(responses.await?.map_err(|status| classify(&status).into_error()).boxed())
    }

    pub async fn move_leader(&self, request: MoveLeaderRequest) -> Result<()> {
        self.unary(CallKind::FOR_LEADER, "/etcdserverpb.Maintenance/MoveLeader", RawMessage::of(&request)).await.map(drop)
    }

    pub async fn change_auth(&self, change: Change) -> Result<()> {
        let (method, request) = match &change {
            Change::Enable(request) => ("AuthEnable", RawMessage::of(request)),
            Change::Disable(request) => ("AuthDisable", RawMessage::of(request)),
            Change::UserAdd(request) => ("UserAdd", RawMessage::of(request)),
            Change::UserDelete(request) => ("UserDelete", RawMessage::of(request)),
            Change::UserChangePassword(request) => ("UserChangePassword", RawMessage::of(request)),
            Change::UserGrantRole(request) => ("UserGrantRole", RawMessage::of(request)),
            Change::UserRevokeRole(request) => ("UserRevokeRole", RawMessage::of(request)),
            Change::RoleAdd(request) => ("RoleAdd", RawMessage::of(request)),
            Change::RoleDelete(request) => ("RoleDelete", RawMessage::of(request)),
            Change::RoleGrantPermission(request) => ("RoleGrantPermission", RawMessage::of(request)),
            Change::RoleRevokePermission(request) => ("RoleRevokePermission", RawMessage::of(request)),
        };
        self.unary(CallKind::WRITE, &format!("/etcdserverpb.Auth/{method}"), request).await.map(drop)
    }
}

macro_rules! calls {
    ($($call:ident($request:ty) -> $response:ident: $kind:ident $path:literal;)*) => {
        impl RemoteBackend {
            $(pub async fn $call(&self, request: $request) -> Result<$response> {
                let response = self.unary(CallKind::$kind, concat!("/etcdserverpb.", $path), RawMessage::of(&request)).await?;
                $response::decode(response.0).map_err(|err| Error::Failed(format!("failed to decode the response to {}: {err}", $path)))
            })*
        }
    };
}

calls! {
    member_add(MemberAddRequest) -> MemberAddResponse: WRITE "Cluster/MemberAdd";
    member_promote(MemberPromoteRequest) -> MemberPromoteResponse: WRITE "Cluster/MemberPromote";
    member_update(MemberUpdateRequest) -> MemberUpdateResponse: WRITE "Cluster/MemberUpdate";
    member_remove(MemberRemoveRequest) -> MemberRemoveResponse: WRITE "Cluster/MemberRemove";
    auth_status(AuthStatusRequest) -> AuthStatusResponse: READ "Auth/AuthStatus";
    user_get(AuthUserGetRequest) -> AuthUserGetResponse: READ "Auth/UserGet";
    user_list(AuthUserListRequest) -> AuthUserListResponse: READ "Auth/UserList";
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse: READ "Auth/RoleGet";
    role_list(AuthRoleListRequest) -> AuthRoleListResponse: READ "Auth/RoleList";
}
