//! Calls as unary gRPC requests, as in `proto/quorate/peer.proto`.
//!
//! They reach members of releases without streams, and members behind a proxy that passes only gRPC. A process that is not a running
//! member yet uses them too. The ids of a [`Hello`] go in headers.

use std::time::Duration;

use http::HeaderMap;
use http::uri::PathAndQuery;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use super::{CallError, MESSAGE_BYTES_MAX, Method, Request};
use crate::channel::ChannelConnector;
use crate::channel::peer::PeerChannel;
use crate::proto::peer::{MembersRequest, MembersResponse};
use crate::proto::stream::Hello;

/// The headers of every call: the cluster, the caller and the called member, each as 16 hexadecimal digits.
pub(crate) const CLUSTER: &str = "quorate-cluster";
pub(crate) const FROM: &str = "quorate-from";
pub(crate) const TO: &str = "quorate-to";

/// The incarnations, where they are known.
pub(crate) const FROM_INCARNATION: &str = "quorate-from-incarnation";
pub(crate) const TO_INCARNATION: &str = "quorate-to-incarnation";

/// A unary call shows no progress, so its limit grows by the time that its request takes on a link this slow.
const SLOW_BYTES_PER_SECOND: f64 = (64 << 10) as f64;

/// How long a process that is not a member yet waits for a member to list the others.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

fn to_headers(hello: &Hello) -> HeaderMap {
    let incarnations = [(FROM_INCARNATION, hello.from_incarnation), (TO_INCARNATION, hello.to_incarnation)];
    let ids = [(CLUSTER, hello.cluster), (FROM, hello.from), (TO, hello.to)].into_iter();
    let ids = ids.chain(incarnations.into_iter().filter(|(_, incarnation)| *incarnation != 0));
    ids.filter_map(|(name, id)| Some((http::HeaderName::from_static(name), format!("{id:016x}").parse().ok()?))).collect()
}

/// The ids in the headers of a call; `None` if it has none, as a call of a process that is about to join.
///
/// # Errors
/// `FailedPrecondition`, with the name of a header that is missing or malformed.
pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Hello>, Status> {
    if ![CLUSTER, FROM, TO].iter().any(|name| headers.contains_key(*name)) {
        return Ok(None);
    }
    let required = |name| {
        let id = headers.get(name).and_then(|value| u64::from_str_radix(value.to_str().ok()?, 16).ok());
        id.ok_or_else(|| missing_header(name))
    };
    let optional = |name| if headers.contains_key(name) { required(name) } else { Ok(0) };
    Ok(Some(Hello {
        cluster: required(CLUSTER)?,
        from: required(FROM)?,
        to: required(TO)?,
        from_incarnation: optional(FROM_INCARNATION)?,
        to_incarnation: optional(TO_INCARNATION)?,
        ..Hello::default()
    }))
}

pub(crate) fn missing_header(name: &str) -> Status {
    Status::failed_precondition(format!("this is a peer port, which needs an id in the header {name}"))
}

/// Makes a call over a channel that is connected.
pub(super) async fn call<R: Request>(
    channel: &mut PeerChannel,
    hello: Option<&Hello>,
    method: Method,
    message: R,
    limit: Duration,
) -> Result<R::Response, CallError> {
    let limit = limit + Duration::from_secs_f64(message.encoded_len() as f64 / SLOW_BYTES_PER_SECOND);
    let mut request = tonic::Request::new(message);
    *request.metadata_mut() = MetadataMap::from_headers(hello.map(to_headers).unwrap_or_default());
    request.set_timeout(limit);
    let response = channel.call(limit, |transport| async move {
        let client = tonic::client::Grpc::new(transport);
        let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX);
        client.ready().await.map_err(|err| Status::unavailable(err.to_string()))?;
        client.unary(request, PathAndQuery::from_static(method.path()), ProstCodec::default()).await
    });
    response.await.map_err(|status| match status.code() {
        Code::FailedPrecondition => CallError::Unserved(status),
        _ => CallError::Failed(status),
    })
}

/// Asks the member at a peer URL for its cluster and the members, as a process that does not belong to it yet.
///
/// # Errors
/// There is no member, or it does not answer. The text names the URL.
pub(crate) async fn members_at(url: &str, connector: &ChannelConnector) -> Result<MembersResponse, Status> {
    ask_for_members(url, connector, true).await
}

/// As [`members_at`], as far as that member knows without its leader.
pub(crate) async fn known_members_at(url: &str, connector: &ChannelConnector) -> Result<MembersResponse, Status> {
    ask_for_members(url, connector, false).await
}

async fn ask_for_members(url: &str, connector: &ChannelConnector, newest: bool) -> Result<MembersResponse, Status> {
    let mut channel = PeerChannel::new(connector.clone());
    let members = async {
        channel.connect(|| Ok(url.to_owned())).await?;
        let request = MembersRequest { newest, ..MembersRequest::default() };
        Ok(call(&mut channel, None, Method::Members, request, MEMBERS_TIMEOUT).await?)
    };
    timeout(MEMBERS_TIMEOUT, members).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("{url}: no response"))))
}
