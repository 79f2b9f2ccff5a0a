//! Makes calls between members as unary gRPC requests, instead of over peer streams. The methods are those of `proto/quorate/peer.proto`.
//!
//! Unary calls are used for members behind a proxy that passes only gRPC, and by a process that is not a running member yet. A stream
//! would open with a [`Hello`] that has both members' ids; here, each call carries those ids as headers.
//!
//! Unlike a stream, a unary channel carries calls only from the side that dialed it. A member that cannot dial the leader therefore serves
//! no writes or linearizable reads. With the default election timeout, the leader notices that after 4 s, and 2 s later hands over to
//! another member, if there is one that is reachable from more voters.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::{CallError, MESSAGE_BYTES_MAX, Method, Request, decode_response, release};
use crate::net::channel::ChannelConnector;
use crate::net::channel::peer::PeerChannel;
use crate::proto::RawMessage;
use crate::proto::peer::{MembersRequest, MembersResponse};
use crate::proto::stream::Hello;

/// The headers of every call: the cluster, the caller and the called member, each as 16 hexadecimal digits.
pub(crate) const CLUSTER: &str = "quorate-cluster";
pub(crate) const FROM: &str = "quorate-from";
pub(crate) const TO: &str = "quorate-to";

/// The headers with the incarnations of the caller and the called member, which identify their data directories. Each is sent only if it is
/// known.
pub(crate) const FROM_INCARNATION: &str = "quorate-from-incarnation";
pub(crate) const TO_INCARNATION: &str = "quorate-to-incarnation";

/// The headers with the fields `has_leader` and `first_cluster` of a [`Hello`], unless they are 0.
const HAS_LEADER: &str = "quorate-has-leader";
const FIRST_CLUSTER: &str = "quorate-first-cluster";

/// The headers with its passes, unless they are 0.
const KEY_PASS: &str = "quorate-key-pass";
const PASSWORD_PASS: &str = "quorate-password-pass";
const GRANTED_PASS: &str = "quorate-granted-pass";
const RETURN_PASS: &str = "quorate-return-pass";

/// The slowest link speed to allow for. A unary call reports no progress, so its timeout is extended by the time needed to send the request
/// at this speed.
const SLOW_BYTES_PER_SECOND: f64 = (64 << 10) as f64;

/// How long a process that is not a member yet waits for the member list.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

fn to_headers(hello: &Hello) -> HeaderMap {
    let optional = [
        (FROM_INCARNATION, hello.from_incarnation),
        (TO_INCARNATION, hello.to_incarnation),
        (HAS_LEADER, hello.has_leader.into()),
        (FIRST_CLUSTER, hello.first_cluster),
        (KEY_PASS, hello.key_pass),
        (PASSWORD_PASS, hello.password_pass),
        (GRANTED_PASS, hello.granted_pass),
        (RETURN_PASS, hello.return_pass),
    ];
    let ids = [(CLUSTER, hello.cluster), (FROM, hello.from), (TO, hello.to)].into_iter();
    let ids = ids.chain(optional.into_iter().filter(|(_, value)| *value != 0));
    ids.filter_map(|(name, id)| Some((http::HeaderName::from_static(name), format!("{id:016x}").parse().ok()?))).collect()
}

/// Parses the ids in a call's headers. Returns `None` if there are no ids, as in a call from a process that is about to join.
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
        has_leader: optional(HAS_LEADER)? != 0,
        first_cluster: optional(FIRST_CLUSTER)?,
        key_pass: optional(KEY_PASS)?,
        password_pass: optional(PASSWORD_PASS)?,
        granted_pass: optional(GRANTED_PASS)?,
        return_pass: optional(RETURN_PASS)?,
        ..Hello::default()
    }))
}

pub(crate) fn missing_header(name: &str) -> Status {
    Status::failed_precondition(format!("this is a peer port, which needs an id in the header {name}"))
}

/// Makes a call over a connected channel. `hello` is `None` if the caller is not a member yet. The timeout is `limit`, plus the time to
/// send the request over a slow link.
pub(super) async fn call<R: Request>(
    channel: &mut PeerChannel,
    hello: Option<&Hello>,
    method: Method,
    message: R,
    limit: Duration,
) -> Result<R::Response, CallError> {
    decode_response(call_encoded(channel, hello, method, RawMessage::of(&message), limit).await?.0)
}

/// Like [`call`], with encoded messages.
pub(super) async fn call_encoded(
    channel: &mut PeerChannel,
    hello: Option<&Hello>,
    method: Method,
    message: RawMessage,
    limit: Duration,
) -> Result<RawMessage, CallError> {
    let limit = limit + Duration::from_secs_f64(message.0.len() as f64 / SLOW_BYTES_PER_SECOND);
    let mut request = tonic::Request::new(message);
    *request.metadata_mut() = MetadataMap::from_headers(hello.map(to_headers).unwrap_or_default());
    request.set_timeout(limit);
    let response = channel.unary(method.path(), request, MESSAGE_BYTES_MAX, limit);
    // Only the codes with which the peer port refuses a caller prove that the call had no effect.
    response.await.map_err(|status| match status.code() {
        Code::FailedPrecondition | Code::Unauthenticated => CallError::Unserved(status),
        _ => CallError::Failed(status),
    })
}

/// Why a process asks for a member list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// To join the member or to copy its state, which needs a supported [release].
    Cooperation,
    /// To learn whether it is safe to start. A member of any release counts: a guard must not take a running one for down.
    Evidence,
}

/// Fetches the cluster id and the member list from the member at a peer URL. Used by a process that does not belong to the cluster yet.
///
/// # Errors
/// If no member is listening at the URL, or if the member does not respond or does not suit the purpose. The message includes the URL.
pub(crate) async fn members_at(url: &str, connector: &ChannelConnector, purpose: Purpose) -> Result<MembersResponse, Status> {
    ask_for_members(url, connector, true, purpose).await
}

/// Like [`members_at`], but the member responds from its local state, without consulting the leader.
pub(crate) async fn known_members_at(url: &str, connector: &ChannelConnector) -> Result<MembersResponse, Status> {
    ask_for_members(url, connector, false, Purpose::Evidence).await
}

async fn ask_for_members(url: &str, connector: &ChannelConnector, newest: bool, purpose: Purpose) -> Result<MembersResponse, Status> {
    let mut channel = PeerChannel::new(connector.clone());
    let members = async {
        channel.connect(|| Ok(url.to_owned())).await?;
        let request = MembersRequest { newest, ..MembersRequest::default() };
        let response = call(&mut channel, None, Method::Members, request, MEMBERS_TIMEOUT).await?;
        if purpose == Purpose::Cooperation {
            release::check_port(url, response.protocol, &mut channel).await?;
        }
        Ok(response)
    };
    timeout(MEMBERS_TIMEOUT, members).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("{url}: no response"))))
}
