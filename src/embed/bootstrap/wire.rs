//! The requests and responses of nodes as protobuf messages, and their authentication.
//!
//! Each message travels in an envelope. If there is a shared token, the envelope is [sealed](super::token). A node with a token accepts
//! only messages sealed with that token, and a node without a token ignores the seal. Either way, a response must repeat the nonce of its
//! request.
//!
//! Every request except `Hello` and `Present` carries its recipient's id. A wiped node has a new id, so a recorded request cannot be
//! replayed against it. A request that must not take effect twice carries a single-use value: a change of the membership (`Order`) has a
//! ticket from the server's last response to `Present`, and a promotion (`Promote`) has an index of the Raft log.
//!
//! Each message also carries an [`Extension`], with data that is not part of Paxos, such as the sender's public key and its *report* about
//! itself.
//!
//! The protobuf types have their own names: `Question` is a request, `Reply` a response, `Candidate` a [`NodeInfo`], and `Known` a
//! [`ClusterView`]. The empty `Hello` also serves as the body of responses without fields. The functions `x_to` convert to protobuf, and
//! `x_from` convert back, with `None` for an invalid value.

use bytes::Bytes;
use prost::Message;
use tonic::Status;

use super::paxos::{
    Ballot, ClusterView, Decision, JOIN_MAX, MembershipChange, NodeId, NodeInfo, NodeRequest, NodeResponse, NodeStanding, PromotionGrant,
    Refusal,
};
use super::token::{Kind, Token};
use crate::proto::bootstrap as proto;
use crate::proto::bootstrap::order::Order as ProtoChange;
use crate::proto::bootstrap::question::Question as ProtoRequest;
use crate::proto::bootstrap::reply::Reply as ProtoResponse;
use crate::proto::node::Extension;

/// Version of the messages.
const VERSION: u32 = 1;

/// Maximum servers in a message. A cluster has up to five servers, and a few more during a membership change. A message that exceeds the
/// limit is rejected.
pub(crate) const SERVERS_MAX: usize = 32;

/// Maximum bytes in a URL, or in the name of a server in the membership. A message with a longer string is refused.
const TEXT_MAX: usize = 1024;

/// Maximum bytes in the name that a node gives itself. A longer name is refused, in the configuration and in a message.
const NAME_MAX: usize = 200;

/// Maximum bytes in a node's report, which the receiver keeps. A message with a larger report is refused.
const REPORT_BYTES_MAX: usize = 4096;

/// Whether a node may have this name. The *founders*, a cluster's first servers, are passed to the server as `name=url,name=url`, whose
/// parts are trimmed. If parsing that string altered a name, no founder could start its server.
pub(crate) fn is_name(name: &str) -> bool {
    let fits = |c: char| !c.is_control() && c != ',' && c != '=';
    (1..=NAME_MAX).contains(&name.len()) && name.trim() == name && name.chars().all(fits)
}

fn check_version(envelope: &proto::Envelope) -> Result<(), Status> {
    if envelope.version > VERSION {
        return Err(Status::failed_precondition(format!("messages of version {} are newer than this node's, {VERSION}", envelope.version)));
    }
    Ok(())
}

fn malformed() -> Status {
    Status::invalid_argument("a field of the message is missing, or has a wrong value")
}

fn extension_from(bytes: Bytes) -> Result<Extension, Status> {
    // Decode from a slice, which copies the data, so that a stored report does not keep the whole message in memory.
    let extension = Extension::decode(&bytes[..]).map_err(|err| Status::invalid_argument(err.to_string()))?;
    if extension.report.as_ref().is_some_and(|report| report.encoded_len() > REPORT_BYTES_MAX) { Err(malformed()) } else { Ok(extension) }
}

/// Puts a request into an envelope. `to` is the recipient, if the request is for a specific node.
pub(crate) fn request(token: &Token, to: Option<NodeId>, request: &NodeRequest, extension: &Extension) -> proto::Envelope {
    let request = match request {
        NodeRequest::Hello => ProtoRequest::Hello(proto::Hello {}),
        NodeRequest::Prepare { list, ballot } => ProtoRequest::Prepare(proto::Prepare { list: id(*list), ballot: Some(ballot_to(ballot)) }),
        NodeRequest::Accept { list, ballot, decision } => {
            ProtoRequest::Accept(proto::Accept { list: id(*list), proposal: Some(proposal_to(ballot, decision)) })
        }
        NodeRequest::Decided { decision } => ProtoRequest::Decided(decision_to(decision)),
        NodeRequest::Present { from } => ProtoRequest::Present(proto::Present {
            from: from.as_ref().map(|(_, who)| node_to(who)),
            cluster: from.as_ref().map_or_else(Bytes::new, |(cluster, _)| id(*cluster)),
        }),
        NodeRequest::Promote { known, grant: PromotionGrant { member, cluster, since } } => {
            ProtoRequest::Promote(proto::Promote { member: *member, cluster: *cluster, since: *since, known: Some(known_to(known)) })
        }
        NodeRequest::Order { ticket, order } => ProtoRequest::Order(proto::Order { ticket: id(*ticket), order: Some(change_to(order)) }),
    };

    let body = proto::Question { question: Some(request), extension: extension.encode_to_vec().into() }.encode_to_vec().into();
    let nonce = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
    let to = to.map_or_else(Bytes::new, |to| id(to.0));
    let mut envelope = proto::Envelope { version: VERSION, to, body, nonce, seal: Bytes::new() };
    envelope.seal = token.seal(Kind::Request, &envelope);
    envelope
}

/// Opens the envelope of a request, as node `own`.
///
/// # Errors
/// The seal is missing or wrong, the request is for another node, or it cannot be read.
pub(crate) fn open_request(token: &Token, own: NodeId, envelope: &proto::Envelope) -> Result<(NodeRequest, Extension), Status> {
    check_version(envelope)?;
    token.verify(Kind::Request, envelope)?;

    let proto::Question { question: request, extension } =
        proto::Question::decode(envelope.body.clone()).map_err(|err| Status::invalid_argument(err.to_string()))?;
    let is_for_all = matches!(request, Some(ProtoRequest::Hello(_) | ProtoRequest::Present(_)));
    if !is_for_all && from_id(&envelope.to) != Some(own.0) {
        return Err(Status::failed_precondition(format!("this is node {own}, and the message is for another node")));
    }

    let read = || {
        Some(match request? {
            ProtoRequest::Hello(_) => NodeRequest::Hello,
            ProtoRequest::Prepare(prepare) => NodeRequest::Prepare { list: from_id(&prepare.list)?, ballot: ballot_from(prepare.ballot?)? },
            ProtoRequest::Accept(accept) => {
                let (ballot, decision) = proposal_from(accept.proposal?)?;
                NodeRequest::Accept { list: from_id(&accept.list)?, ballot, decision }
            }
            ProtoRequest::Decided(decision) => NodeRequest::Decided { decision: decision_from(decision)? },
            ProtoRequest::Present(proto::Present { from: None, .. }) => NodeRequest::Present { from: None },
            ProtoRequest::Present(proto::Present { from: Some(who), cluster }) => {
                NodeRequest::Present { from: Some((from_id(&cluster)?, founder_from(who)?)) }
            }
            ProtoRequest::Promote(proto::Promote { member, cluster, since, known }) => {
                NodeRequest::Promote { known: known_from(known?)?, grant: PromotionGrant { member, cluster, since } }
            }
            ProtoRequest::Order(order) => NodeRequest::Order { ticket: from_id(&order.ticket)?, order: change_from(order.order?)? },
        })
    };
    Ok((read().ok_or_else(malformed)?, extension_from(extension)?))
}

/// Puts the response to a request into an envelope.
pub(crate) fn response(token: &Token, request: &proto::Envelope, response: &NodeResponse, extension: &Extension) -> proto::Envelope {
    let message = match response {
        NodeResponse::Unbound { who, list, listed, servers } => {
            let listed = u32::try_from(*listed).unwrap_or(u32::MAX);
            let servers = u32::try_from(*servers).unwrap_or(u32::MAX);
            ProtoResponse::Unbound(proto::Unbound { who: Some(node_to(who)), list: id(*list), listed, servers })
        }
        NodeResponse::Promise { who, ballot, accepted } => ProtoResponse::Promise(proto::Promise {
            who: Some(node_to(who)),
            ballot: Some(ballot_to(ballot)),
            accepted: accepted.as_ref().map(|(ballot, decision)| proposal_to(ballot, decision)),
        }),
        NodeResponse::Accepted { ballot, .. } => ProtoResponse::Accepted(ballot_to(ballot)),
        NodeResponse::Refused { ballot, promised, .. } => {
            ProtoResponse::Refused(proto::Refused { ballot: Some(ballot_to(ballot)), promised: Some(ballot_to(promised)) })
        }
        NodeResponse::Bound { known, .. } => ProtoResponse::Bound(known_to(known)),
        NodeResponse::Removed { .. } => ProtoResponse::Removed(proto::Hello {}),
        NodeResponse::Present { who, standing, known, ticket } => ProtoResponse::Presented(proto::Presented {
            who: Some(node_to(who)),
            standing: match standing {
                NodeStanding::Client => 1,
                NodeStanding::Promoted => 2,
                NodeStanding::Server => 3,
            },
            known: Some(known_to(known)),
            ticket: id(*ticket),
        }),
        NodeResponse::Promoted { .. } => ProtoResponse::Promoted(proto::Hello {}),
        NodeResponse::Ordered { outcome, .. } => {
            let failure = outcome.as_ref().err().cloned().map(|Refusal { reason, what }| proto::OrderFailure { reason, what });
            ProtoResponse::Ordered(proto::Ordered { failure })
        }
    };

    let reply = proto::Reply { who: id(response.who().0), reply: Some(message), extension: extension.encode_to_vec().into() };
    let body = reply.encode_to_vec().into();
    let mut envelope = proto::Envelope { version: VERSION, to: Bytes::new(), body, nonce: request.nonce.clone(), seal: Bytes::new() };
    envelope.seal = token.seal(Kind::Response, &envelope);
    envelope
}

/// Opens the envelope of the response to this request.
///
/// # Errors
/// The seal is missing or wrong, the response belongs to another request, or it cannot be read.
pub(crate) fn open_response(
    token: &Token,
    request: &proto::Envelope,
    envelope: &proto::Envelope,
) -> Result<(NodeResponse, Extension), Status> {
    check_version(envelope)?;
    token.verify(Kind::Response, envelope)?;
    if envelope.nonce != request.nonce {
        return Err(Status::unauthenticated("the response belongs to another request"));
    }

    let response = proto::Reply::decode(envelope.body.clone()).map_err(|err| Status::invalid_argument(err.to_string()))?;
    let extension = response.extension;
    let read = || {
        let who = NodeId(from_id(&response.who)?);
        let message = match response.reply? {
            ProtoResponse::Unbound(unbound) => NodeResponse::Unbound {
                who: founder_from(unbound.who?)?,
                list: from_id(&unbound.list)?,
                listed: unbound.listed as usize,
                servers: unbound.servers as usize,
            },
            ProtoResponse::Promise(promise) => NodeResponse::Promise {
                who: founder_from(promise.who?)?,
                ballot: ballot_from(promise.ballot?)?,
                accepted: match promise.accepted {
                    Some(accepted) => Some(proposal_from(accepted)?),
                    None => None,
                },
            },
            ProtoResponse::Accepted(ballot) => NodeResponse::Accepted { who, ballot: ballot_from(ballot)? },
            ProtoResponse::Refused(refused) => {
                NodeResponse::Refused { who, ballot: ballot_from(refused.ballot?)?, promised: ballot_from(refused.promised?)? }
            }
            ProtoResponse::Bound(known) => NodeResponse::Bound { who, known: known_from(known)? },
            ProtoResponse::Removed(_) => NodeResponse::Removed { who },
            ProtoResponse::Presented(proto::Presented { who, standing, known, ticket }) => NodeResponse::Present {
                who: founder_from(who?)?,
                standing: match standing {
                    1 => NodeStanding::Client,
                    2 => NodeStanding::Promoted,
                    3 => NodeStanding::Server,
                    _ => return None,
                },
                known: known_from(known?)?,
                ticket: from_id(&ticket)?,
            },
            ProtoResponse::Promoted(_) => NodeResponse::Promoted { who },
            ProtoResponse::Ordered(proto::Ordered { failure }) => NodeResponse::Ordered {
                who,
                outcome: match failure {
                    None => Ok(()),
                    Some(proto::OrderFailure { reason, what }) => Err(Refusal { reason, what }),
                },
            },
        };
        // Some responses name their sender a second time, and both names must agree.
        (message.who() == who).then_some(message)
    };
    Ok((read().ok_or_else(malformed)?, extension_from(extension)?))
}

pub(crate) fn id(id: u128) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

pub(crate) fn from_id(bytes: &[u8]) -> Option<u128> {
    bytes.try_into().ok().map(u128::from_be_bytes)
}

fn ballot_to(ballot: &Ballot) -> proto::Ballot {
    proto::Ballot { round: ballot.round, by: id(ballot.by.0) }
}

/// Rejects rounds in the upper half of the `u64` range. No node counts that high, and accepting such a round could leave no room for higher
/// ballots.
fn ballot_from(ballot: proto::Ballot) -> Option<Ballot> {
    (ballot.round < u64::MAX / 2).then_some(Ballot { round: ballot.round, by: NodeId(from_id(&ballot.by)?) })
}

pub(crate) fn node_to(candidate: &NodeInfo) -> proto::Candidate {
    let NodeInfo { node, name, peer_url, client_url } = candidate.clone();
    proto::Candidate { node: id(node.0), name, peer_url, client_url }
}

/// Decodes a founder, or a node that may become a founder.
pub(crate) fn founder_from(candidate: proto::Candidate) -> Option<NodeInfo> {
    server_from(candidate).filter(|candidate| is_name(&candidate.name))
}

/// Decodes a server from the membership. Its name need not pass [`is_name`], because the server may have been added by other means than
/// bootstrap.
fn server_from(candidate: proto::Candidate) -> Option<NodeInfo> {
    let proto::Candidate { node, name, peer_url, client_url } = candidate;
    let fits = [&name, &peer_url, &client_url].iter().all(|text| text.len() <= TEXT_MAX);
    let are_urls = [&peer_url, &client_url].iter().all(|url| url.parse::<crate::config::Url>().is_ok());
    (fits && are_urls).then_some(NodeInfo { node: NodeId(from_id(&node)?), name, peer_url, client_url })
}

/// Decodes a list of nodes, each with `one_from`. The list must be neither empty nor too long.
fn all_from(candidates: Vec<proto::Candidate>, one_from: fn(proto::Candidate) -> Option<NodeInfo>) -> Option<Vec<NodeInfo>> {
    if !(1..=SERVERS_MAX.min(JOIN_MAX)).contains(&candidates.len()) {
        return None;
    }
    candidates.into_iter().map(one_from).collect()
}

fn decision_to(decision: &Decision) -> proto::Decision {
    proto::Decision { cluster: id(decision.cluster), founders: decision.founders.iter().map(node_to).collect() }
}

fn decision_from(decision: proto::Decision) -> Option<Decision> {
    Some(Decision { cluster: from_id(&decision.cluster)?, founders: all_from(decision.founders, founder_from)? })
}

fn proposal_to(ballot: &Ballot, decision: &Decision) -> proto::Proposal {
    proto::Proposal { ballot: Some(ballot_to(ballot)), decision: Some(decision_to(decision)) }
}

fn proposal_from(proposal: proto::Proposal) -> Option<(Ballot, Decision)> {
    Some((ballot_from(proposal.ballot?)?, decision_from(proposal.decision?)?))
}

pub(crate) fn known_to(known: &ClusterView) -> proto::Known {
    proto::Known { decision: Some(decision_to(&known.decision)), servers: known.servers.iter().map(node_to).collect(), as_of: known.as_of }
}

fn change_to(change: &MembershipChange) -> ProtoChange {
    match change.clone() {
        MembershipChange::Grow { nodes } => ProtoChange::Grow(proto::Grow { nodes }),
        MembershipChange::Replace { server, by, even_alive } => ProtoChange::Replace(proto::Replace { server, by, even_alive }),
        MembershipChange::Remove { server } => ProtoChange::Remove(server),
    }
}

fn change_from(change: ProtoChange) -> Option<MembershipChange> {
    let fits = |text: &String| !text.is_empty() && text.len() <= TEXT_MAX;
    match change {
        ProtoChange::Grow(proto::Grow { nodes }) => {
            let is_valid = (1..=SERVERS_MAX).contains(&nodes.len()) && nodes.iter().all(fits);
            is_valid.then_some(MembershipChange::Grow { nodes })
        }
        ProtoChange::Replace(proto::Replace { server, by, even_alive }) => {
            (fits(&server) && fits(&by)).then_some(MembershipChange::Replace { server, by, even_alive })
        }
        ProtoChange::Remove(server) => fits(&server).then_some(MembershipChange::Remove { server }),
    }
}

pub(crate) fn known_from(known: proto::Known) -> Option<ClusterView> {
    Some(ClusterView { decision: decision_from(known.decision?)?, servers: all_from(known.servers, server_from)?, as_of: known.as_of })
}

#[cfg(test)]
mod tests {
    use super::super::paxos::node_info;
    use super::*;

    fn extension() -> Extension {
        Extension { wants_certificate: true, ..Extension::default() }
    }

    fn request(token: &Token, to: Option<NodeId>, request: &NodeRequest) -> proto::Envelope {
        super::request(token, to, request, &extension())
    }

    fn response(token: &Token, request: &proto::Envelope, response: &NodeResponse) -> proto::Envelope {
        super::response(token, request, response, &extension())
    }

    fn decision() -> Decision {
        Decision { cluster: 77, founders: vec![node_info(1), node_info(2), node_info(3)] }
    }

    fn requests() -> Vec<NodeRequest> {
        let ballot = Ballot { round: 3, by: NodeId(1) };
        vec![
            NodeRequest::Hello,
            NodeRequest::Prepare { list: 5, ballot },
            NodeRequest::Accept { list: 5, ballot, decision: decision() },
            NodeRequest::Decided { decision: decision() },
            NodeRequest::Present { from: None },
            NodeRequest::Present { from: Some((77, node_info(3))) },
            NodeRequest::Promote { known: known(), grant: PromotionGrant { member: u64::MAX, cluster: 1, since: 2 } },
            NodeRequest::Order { ticket: 4, order: MembershipChange::Grow { nodes: vec!["a:1".into(), "b:2".into()] } },
            NodeRequest::Order { ticket: 4, order: MembershipChange::Replace { server: "n1".into(), by: "b:2".into(), even_alive: true } },
            NodeRequest::Order { ticket: 4, order: MembershipChange::Remove { server: "n1".into() } },
        ]
    }

    fn known() -> ClusterView {
        ClusterView { decision: decision(), servers: vec![node_info(4)], as_of: 12 }
    }

    fn responses() -> Vec<NodeResponse> {
        let who = NodeId(2);
        let ballot = Ballot { round: 3, by: NodeId(1) };
        let known = known();
        vec![
            NodeResponse::Unbound { who: node_info(2), list: 5, listed: 3, servers: 1 },
            NodeResponse::Promise { who: node_info(2), ballot, accepted: None },
            NodeResponse::Promise { who: node_info(2), ballot, accepted: Some((ballot, decision())) },
            NodeResponse::Accepted { who, ballot },
            NodeResponse::Refused { who, ballot, promised: Ballot { round: 4, by: NodeId(9) } },
            NodeResponse::Present { who: node_info(2), standing: NodeStanding::Promoted, known: known.clone(), ticket: 5 },
            NodeResponse::Bound { who, known },
            NodeResponse::Removed { who },
            NodeResponse::Promoted { who },
            NodeResponse::Ordered { who, outcome: Ok(()) },
            NodeResponse::Ordered { who, outcome: Err(Refusal { reason: "Busy".into(), what: "n1".into() }) },
        ]
    }

    #[test]
    fn messages_round_trip() {
        for token in [Token::default(), Token::new("secret")] {
            for asked in requests() {
                let envelope = request(&token, Some(NodeId(2)), &asked);
                assert_eq!(open_request(&token, NodeId(2), &envelope).unwrap(), (asked, extension()));
                for answer in responses() {
                    let sealed = response(&token, &envelope, &answer);
                    assert_eq!(open_response(&token, &envelope, &sealed).unwrap(), (answer, extension()));
                }
            }
        }
    }

    /// A single node with an invalid name would keep all founders from starting their servers.
    #[test]
    fn invalid_server_names_are_rejected() {
        let token = Token::default();
        let envelope = request(&token, None, &NodeRequest::Hello);
        for (name, good) in [("a b", true), ("", false), (" a", false), ("a\t", false), ("a,b", false), ("a=b", false), ("a\u{a0}", false)]
        {
            let who = NodeInfo { name: name.into(), ..node_info(2) };
            let sealed = response(&token, &envelope, &NodeResponse::Unbound { who, list: 5, listed: 3, servers: 1 });
            assert_eq!(open_response(&token, &envelope, &sealed).is_ok(), good, "{name:?}");
        }
        // A server may have any name: it may have been added by hand, or have part of its id appended to a long name.
        for (name, good) in [("a,b", true), (&*"n".repeat(NAME_MAX + 9), true), (&*"n".repeat(TEXT_MAX + 1), false)] {
            let servers = vec![NodeInfo { name: name.into(), ..node_info(4) }];
            let known = ClusterView { decision: decision(), servers, as_of: 12 };
            let sealed = response(&token, &envelope, &NodeResponse::Bound { who: NodeId(2), known });
            assert_eq!(open_response(&token, &envelope, &sealed).is_ok(), good);
        }
        let long = "n".repeat(NAME_MAX);
        assert!(is_name(&long) && !is_name(&format!("{long}n")));
    }

    #[test]
    fn unauthenticated_messages_are_refused() {
        let token = Token::new("secret");
        let none = Token::default();
        let asked = NodeRequest::Decided { decision: decision() };
        let refused = |envelope: &proto::Envelope| open_request(&token, NodeId(2), envelope).unwrap_err().message().to_owned();
        assert!(refused(&request(&none, Some(NodeId(2)), &asked)).contains("and the other has none"));
        assert!(refused(&request(&Token::new("other"), Some(NodeId(2)), &asked)).contains("another shared token"));
        // A message for the node that was here before its disk was wiped.
        assert!(refused(&request(&token, Some(NodeId(1)), &asked)).contains("for another"));
        assert!(refused(&request(&token, None, &asked)).contains("for another"));
        let good = request(&token, Some(NodeId(2)), &asked);
        for change in 0..3 {
            let mut bad = good.clone();
            let part = [&mut bad.to, &mut bad.body, &mut bad.nonce].into_iter().nth(change).unwrap();
            let mut bytes = part.to_vec();
            bytes[0] ^= 1;
            *part = bytes.into();
            assert!(refused(&bad).contains("seal"), "part {change}");
        }
        // Both a response to another request and a request that is sent back as a response are rejected.
        let answer = &responses()[3];
        let other = response(&token, &request(&token, None, &NodeRequest::Hello), answer);
        assert!(open_response(&token, &good, &other).is_err() && open_response(&token, &good, &good).is_err());
        let newer = proto::Envelope { version: VERSION + 1, ..good };
        assert!(refused(&newer).contains("newer"));
    }
}
