//! Calls that are addressed by method path and carry encoded messages. A proxy forwards calls this way. The client's own unary calls,
//! except ranges, are made this way too, so that tonic's client and the retries are compiled once for all methods.
//!
//! The client's typed calls for members, users and roles are here too, because they only encode a request and decode its response.

use std::sync::Mutex;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::connections::MemberConnection;
use super::{AuthChannel, RemoteBackend};
use crate::api::methods::{self, Method};
use crate::error::Result;
use crate::proto::RawMessage;
use crate::proto::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleListRequest, AuthRoleListResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserListRequest, AuthUserListResponse, LeaseGrantResponse, MemberAddRequest,
    MemberAddResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest,
    MemberUpdateResponse, MoveLeaderRequest,
};
use crate::proto::internal::auth_change::Change;
use crate::util::sync::lock;

/// Decodes a response, and stores the result in a variable of the caller of `exchange`.
type Decode<'a> = dyn Fn(Bytes) -> Result<(), prost::DecodeError> + Sync + 'a;

async fn ready(connection: MemberConnection) -> Result<Grpc<AuthChannel>, Status> {
    let mut grpc = Grpc::new(connection.channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|err| Status::from_error(err.into()))?;
    Ok(grpc)
}

/// Yields the responses, and then an error if the stream ends without a status, as when a proxy cuts it off. Before 0.14.6, tonic takes
/// such an end for a success.
pub(super) fn until_trailers<T>(responses: Streaming<T>) -> impl Stream<Item = Result<T, Status>> {
    stream::try_unfold(responses, |mut responses| async move {
        if let Some(message) = responses.message().await? {
            return Ok(Some((message, responses)));
        }
        // The messages have ended. gRPC sends the status in the trailers: with trailers the stream ends normally, without them it fails.
        responses.trailers().await?.map(|_| None).ok_or_else(|| Status::unavailable("the stream ended without a status"))
    })
}

impl RemoteBackend {
    pub async fn unary(&self, method: Method, request: RawMessage) -> Result<RawMessage> {
        let response: RawMessage = self.request_encoded(method, request).await?;
        // Remember the TTL of a new lease. When a proxy forwards a renewal, it waits a limited time for the current member before it tries
        // all members, and a short TTL shortens that wait.
        if method.path == methods::LEASE_GRANT.path
            && let Ok(lease) = LeaseGrantResponse::decode(response.0.clone())
        {
            self.shared.forwarded_timeouts.note_ttl(lease.id, lease.ttl);
        }
        Ok(response)
    }

    /// Like [`unary`](Self::unary), with decoded messages.
    pub(super) async fn request<R: Message + Default>(&self, method: Method, request: impl Message) -> Result<R> {
        let encoded = RawMessage::of(&request);
        // Free the decoded request, so that only one form of it is in memory during the call.
        drop(request);
        self.request_encoded(method, encoded).await
    }

    async fn request_encoded<R: Message + Default>(&self, method: Method, request: RawMessage) -> Result<R> {
        // The callback has to be `Fn + Sync`, so it stores the response through a mutex.
        let response = Mutex::new(R::default());
        self.exchange(method, request, &|bytes| R::decode(bytes).map(|decoded| *lock(&response) = decoded)).await?;
        Ok(std::mem::take(&mut *lock(&response)))
    }

    /// Makes a unary call, with the retries of `RemoteBackend::call`. This function is not generic, so it returns the response through
    /// `decode`.
    ///
    /// `decode` is part of each attempt, so that a member with an undecodable response counts as failed, and the outcome as unknown.
    #[inline(never)]
    fn exchange<'a>(&'a self, method: Method, request: RawMessage, decode: &'a Decode<'a>) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.call(method.kind, request, move |to, request| async move {
            let codec = ProstCodec::<RawMessage, RawMessage>::default();
            let response = ready(to).await?.unary(request, PathAndQuery::from_static(method.path), codec).await?;
            decode(response.into_inner().0).map(Response::new).map_err(|err| Status::internal(err.to_string()))
        }))
    }

    /// Sends one request, and returns the stream of responses. Opening it has the retries of `call`, but an open stream does not fail over.
    pub async fn stream(
        &self,
        method: Method,
        request: RawMessage,
        metadata: &MetadataMap,
    ) -> Result<BoxStream<'static, Result<RawMessage>>> {
        let path = &PathAndQuery::from_static(method.path);
        let responses = self.call(method.kind, request, |to, mut request: Request<RawMessage>| async move {
            request.metadata_mut().as_mut().extend(metadata.clone().into_headers());
            let request = request.map(|message| stream::iter([message]));
            ready(to).await?.streaming(request, path.clone(), ProstCodec::<RawMessage, RawMessage>::default()).await
        });
        // `classify` converts the status with which the stream fails. The rules differ for a proxy's backend, which forwards calls.
        let classify = self.classifier();
        Ok(until_trailers(responses.await?).map_err(move |status| classify(&status).into_error()).boxed())
    }

    pub async fn move_leader(&self, request: MoveLeaderRequest) -> Result<()> {
        self.unary(methods::MOVE_LEADER, RawMessage::of(&request)).await.map(drop)
    }

    pub async fn change_auth(&self, change: Change) -> Result<()> {
        let request = match &change {
            Change::Enable(request) => RawMessage::of(request),
            Change::Disable(request) => RawMessage::of(request),
            Change::UserAdd(request) => RawMessage::of(request),
            Change::UserDelete(request) => RawMessage::of(request),
            Change::UserChangePassword(request) => RawMessage::of(request),
            Change::UserGrantRole(request) => RawMessage::of(request),
            Change::UserRevokeRole(request) => RawMessage::of(request),
            Change::RoleAdd(request) => RawMessage::of(request),
            Change::RoleDelete(request) => RawMessage::of(request),
            Change::RoleGrantPermission(request) => RawMessage::of(request),
            Change::RoleRevokePermission(request) => RawMessage::of(request),
        };
        self.unary(methods::of_auth_change(&change), request).await.map(drop)
    }
}

macro_rules! calls {
    ($($call:ident($request:ty) -> $response:ident: $method:ident;)*) => {
        impl RemoteBackend {
            $(pub async fn $call(&self, request: $request) -> Result<$response> {
                self.request(methods::$method, request).await
            })*
        }
    };
}

calls! {
    member_add(MemberAddRequest) -> MemberAddResponse: MEMBER_ADD;
    member_promote(MemberPromoteRequest) -> MemberPromoteResponse: MEMBER_PROMOTE;
    member_update(MemberUpdateRequest) -> MemberUpdateResponse: MEMBER_UPDATE;
    member_remove(MemberRemoveRequest) -> MemberRemoveResponse: MEMBER_REMOVE;
    auth_status(AuthStatusRequest) -> AuthStatusResponse: AUTH_STATUS;
    user_get(AuthUserGetRequest) -> AuthUserGetResponse: USER_GET;
    user_list(AuthUserListRequest) -> AuthUserListResponse: USER_LIST;
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse: ROLE_GET;
    role_list(AuthRoleListRequest) -> AuthRoleListResponse: ROLE_LIST;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http_body::Frame;
    use http_body_util::StreamBody;
    use tonic::codec::Codec;

    use super::*;

    #[tokio::test]
    async fn stream_without_trailers_fails_after_its_messages() {
        for (has_trailers, expected) in [(true, vec![Ok(())]), (false, vec![Ok(()), Err(tonic::Code::Unavailable)])] {
            let empty_message = Frame::data(Bytes::from_static(&[0; 5]));
            let frames = std::iter::once(empty_message).chain(has_trailers.then(|| Frame::trailers(http::HeaderMap::new())));
            let body = StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>)));

            // No version of tonic asks for the status of a request stream.
            let responses = Streaming::new_request(ProstCodec::<(), ()>::default().decoder(), body, None, None);
            let outcomes: Vec<_> = until_trailers(responses).map_err(|status| status.code()).collect().await;
            assert_eq!(outcomes, expected);
        }
    }
}
