//! Serves the requests at a node's peer port: [exchanges](super::exchange), the bootstrap, and operators' commands.
//!
//! `serve` first authenticates the sender. It then handles the parts of the request, such as a poll or an operator's command, and responds
//! with their results and this node's own state. The terms are:
//!
//! - *Poll*: a `Present` request whose `from` names the sender and its cluster. It begins an exchange. Without `from`, a `Present` request
//!   is anonymous.
//! - *Seal*: an HMAC that proves knowledge of the token. If the nodes share a token, every message has a seal.
//! - *Record*: the CAs, removed nodes and other cluster facts that each node stores outside the Raft log.
//! - *Extension*: a message's optional fields, including the sender's *report* on its own state.
//! - *Ticket*: a single-use value that an operator fetches, and sends back with an order or a command, to prevent replays.
//!
//! # Invariants
//! - Nothing is acted on before the seal is verified. With the cluster's own CA, the sealed message must also carry the key and the id that
//!   the TLS handshake has proved. A message therefore cannot be relayed or sent in another node's name.
//! - The CA's key is sent only to a server, over TLS.
//! - A removed node is told of its removal. Beyond that, it learns only what an anonymous request would reveal.

use std::sync::Arc;
use std::time::SystemTime;

use futures_util::FutureExt;
use tonic::Status;

use crate::api::peer::BootstrapHandler;
use crate::embed::bootstrap::client::check_release;
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, NodeRequest, NodeResponse, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::certificates;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::refusal::refusal;
use crate::embed::exchange::copies::{identify, meet_twin};
use crate::embed::exchange::{Sender, observe};
use crate::embed::membership::commands;
use crate::net::tls::{self, NodeIdentity, Subject};
use crate::proto::bootstrap::Envelope;
use crate::proto::node::{Extension, Report};
use crate::telemetry::status::unix_ms;
use crate::util::sync::lock;

/// The handler for the requests at a node's peer port.
pub(in crate::embed) fn handler(node: &Arc<NodeContext>) -> BootstrapHandler {
    let node = node.clone();
    Arc::new(move |envelope, identity| {
        let node = node.clone();
        async move { serve(&node, &envelope, identity).await }.boxed()
    })
}

/// Checks that a request was created by the node that authenticated the connection, and that it does not claim another node's id.
/// `extension.key` is the key of the node that created the request.
fn check_sender(identity: &NodeIdentity, request: &NodeRequest, extension: &Extension) -> Result<(), Status> {
    let claimed = match request {
        NodeRequest::Present { from: Some((_, who)) } => Some(who.node),
        NodeRequest::Prepare { ballot, .. } | NodeRequest::Accept { ballot, .. } => Some(ballot.by),
        _ => None,
    };
    let sender = NodeId(identity.node);
    match claimed {
        _ if extension.key != identity.key => Err(Status::permission_denied(format!("node {sender} has relayed another node's message"))),
        Some(claimed) if claimed != sender => Err(Status::permission_denied(format!("node {sender} presents the id of node {claimed}"))),
        _ => Ok(()),
    }
}

/// Refuses the requests of a removed node, except for polls that carry no command. Their responses tell it of its removal.
fn check_not_removed(node: &NodeContext, sender: NodeId, request: &NodeRequest, extension: &Extension) -> Result<(), Status> {
    let is_poll = matches!(request, NodeRequest::Present { from: Some(_) }) && extension.command.is_none();
    if !is_poll && node.is_removed(sender) {
        return Err(Status::permission_denied(format!("node {sender} was removed from the cluster")));
    }
    Ok(())
}

/// Handles one request. `identity` is the sender's id and key from the TLS handshake; `None` unless the connection uses TLS with the
/// cluster's own CA.
async fn serve(node: &NodeContext, envelope: &Envelope, identity: Option<NodeIdentity>) -> Result<Envelope, Status> {
    // During a rotation this node accepts several tokens. The response is sealed with the same token as the request.
    let token = node.dialer.token_of(envelope);
    let admitted = wire::open_request(token, node.me().node, envelope).and_then(|(request, extension)| {
        if let Some(identity) = &identity {
            check_sender(identity, &request, &extension)?;
            check_not_removed(node, NodeId(identity.node), &request, &extension)?;
        }
        Ok((request, extension))
    });
    let (request, theirs) = admitted.inspect_err(|status| {
        // `FailedPrecondition` means that the request is for another node. That is routine after a change of addresses.
        if status.code() != tonic::Code::FailedPrecondition {
            log_refusal(node, identity.as_ref().map(|identity| NodeId(identity.node)), status.message());
        }
    })?;

    // `theirs` came with the request, and `extension` goes out with the response.
    let mut extension = Extension { key: node.dialer.key(), ..Extension::default() };
    if let NodeRequest::Present { from: Some((cluster, who)) } = &request {
        let report = check_release(who, theirs.report.as_ref()).inspect_err(|old| log_refusal(node, Some(who.node), &old.to_string()))?;
        serve_poll(node, who, *cluster, report, &theirs, identity.as_ref(), &mut extension).await;
    }
    if let Some(command) = &theirs.command {
        extension.outcome = Some(commands::execute(node, command, identity.as_ref()).await);
    }

    // An `Order` is an operator's change of the membership. All other requests go to the *driver*, the task that runs the bootstrap's
    // Paxos, even after the bootstrap.
    let mut response = match request {
        NodeRequest::Order { ticket, order } => {
            let outcome = async {
                node.admin.redeem(ticket)?;
                node.admin.submit(order).await
            };
            NodeResponse::Ordered { who: node.me().node, outcome: outcome.await.map_err(refusal) }
        }
        request => node.driver.request(request).await?,
    };

    // The driver does not know the current ticket, so it is filled in here.
    if let NodeResponse::Present { ticket, .. } = &mut response {
        *ticket = node.admin.ticket();
    }
    extension.report = Some(node.report());
    // These `records` are the DNS records of this node's `JOIN`, and are unrelated to the cluster record. They tell a bootstrap which nodes
    // its quorum must include, so a node that already has a cluster (`known`) sends none.
    extension.records = node.known().is_none().then(|| node.driver.seen.borrow().clone());
    Ok(wire::response(token, envelope, &response, &extension))
}

fn log_refusal(node: &NodeContext, sender: Option<NodeId>, error: &str) {
    if let Some(unreported) = node.refusals.admit() {
        tracing::warn!(node = sender.map(|sender| sender.to_string()), error, unreported, "refused a node");
    }
}

/// Handles a poll from the node `who`, which belongs to `cluster`, and fills in the `response`.
async fn serve_poll(
    node: &NodeContext,
    who: &NodeInfo,
    cluster: u128,
    report: &Report,
    theirs: &Extension,
    identity: Option<&NodeIdentity>,
    response: &mut Extension,
) {
    if node.is_removed(who.node) {
        response.is_node_removed = true;
        return log_refusal(node, Some(who.node), &format!("node {} ({}) was removed from the cluster", who.node, who.name));
    }

    // The *view* is the sender's knowledge of its cluster, such as the list of servers.
    let view = theirs.view.clone().and_then(wire::known_from).filter(|view| view.decision.cluster == cluster);
    // A twin is another process with this node's id: one of the two runs on a copy of the other's directory. The session, which is random
    // for each start, tells a twin from this node's own poll.
    let is_twin = who.node == node.me().node && report.session != node.driver.session;
    // A server that starts at a new address, or finds a twin at its own URL, may itself be the copy. Until it has ruled that out, it
    // reports `is_checking`, and `meet_twin` may make it give up its id. The twin's request may be old, so call the twin first: only a
    // response proves that it is running now.
    if is_twin
        && node.report().is_checking
        && let Some(twin) = identify(node, &who.peer_url).await.filter(|twin| twin.who.node == who.node)
    {
        meet_twin(node, &twin.who, &twin.report);
    }

    // Classify the sender and, if it is a peer, store its view and its report.
    let sender = observe(node, who, cluster, view.as_ref(), report).await;
    response.has_leader = node.server.has_leader();
    match sender {
        Sender::Peer => {}
        // The sender is a copy of another node. Tell it the URL of the `holder`, the process that keeps their common id.
        Sender::Duplicate(holder) => return response.holder = holder,
        // The sender is not another node of this cluster: it is foreign or this node's own twin, or this node has no cluster yet.
        Sender::Other => return,
    }

    let servers = node.roster.recent_servers();
    response.servers = servers.iter().take(wire::SERVERS_MAX).map(|server| wire::node_to(&server.who)).collect();

    // Only a server speaks for the cluster.
    if node.role() != Role::Server {
        return;
    }
    response.nodes = node.roster.count_recent() as u32;
    response.authority_time_ms = unix_ms(node.record.authority_time());
    // `report.member` is the sender's member id; 0 if the sender is a client.
    response.is_member_removed = node.member().is_some_and(|member| lock(&member.machine.members).is_removed(report.member));

    // The rest may hand out private keys or a certificate. So from here on, `identity` is set only if its key is entitled to its node id.
    let identity = match identity {
        Some(identity) if owns_id(node, identity).await => Some(identity),
        Some(_) => return log_refusal(node, Some(who.node), "another key is pinned to the node's id, or no more keys can be pinned"),
        None => None,
    };

    // Send the record if the digest in the sender's report shows that its record differs. Only a current server that TLS has identified
    // gets the CA's private keys.
    if !node.record.digest().is_reported(report) {
        let gets_keys = identity.is_some() && report.member != 0 && !response.is_member_removed && node.is_server(who.node);
        response.record = Some(node.record.get(|record| if gets_keys { record.clone() } else { record.public() }));
    }

    if theirs.wants_certificate
        && let (Some(identity), Some(certificates)) = (identity, &node.certificates)
    {
        let subject = Subject { node: identity.node, key: identity.key.clone(), server: None, is_read_only: false };
        // Issuing fails if this server has just started and lacks the CA's key. The node then asks again in its next poll.
        response.certificate = certificates::issue(&node.record, &subject, certificates.lifetime).unwrap_or_default().into();
    }
}

/// Whether the key in `identity` is entitled to the node id in it. An id that is derived from the key needs no further proof. A node that
/// was created without TLS has a random id instead. The first key that such a node presents in a sealed message is *pinned*: the record
/// stores it as the only key for that id.
async fn owns_id(node: &NodeContext, identity: &NodeIdentity) -> bool {
    let is_pinned = || node.record.get(|record| record.is_pinned(NodeId(identity.node), &identity.key));
    if tls::is_derived(identity.node) || is_pinned() {
        return true;
    }

    let pinned = node.record.update(|record| record.pin(NodeId(identity.node), &identity.key, SystemTime::now())).await;
    node.log_failure("store the cluster record", pinned);
    node.apply_record();
    is_pinned()
}
