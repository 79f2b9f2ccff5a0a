//! Executes these commands of operators: status, list, drain, credentials, CA rotation, resume, and the steps of a recovery. Direct changes
//! of the servers are a `MembershipChange` instead.
//!
//! To *drain* a node is to move its vote to a client, and to keep it from being promoted again. The *record* holds the facts about the
//! cluster that each node stores outside the Raft log, such as the CA.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::record_change::change_record;
use super::{MembershipChange, credentials, execute_or_forward};
use crate::embed::availability::Access;
use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, Refusal, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::certificates;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::record::{ACTIVATION_DELAY, unite};
use crate::embed::cluster::refusal::{NO_CLIENT, NO_CLUSTER, NOT_A_CLIENT, NOT_ELIGIBLE, OTHER_CLUSTER, UNREACHABLE, no_own_ca, refusal};
use crate::embed::cluster::roster::Contact;
use crate::embed::placement::Placement;
use crate::embed::recovery::{rebuild, survey};
use crate::error::{Error, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::net::tls::NodeIdentity;
use crate::proto::bootstrap::OrderFailure;
use crate::proto::node::command::Kind;
use crate::proto::node::{Command, ListedNode, Outcome, Record, Report};

/// The number of clients that a drain tries before it fails.
const DRAIN_ATTEMPTS: usize = 4;

/// Executes a command. `identity` is the sender's TLS identity, if it has one.
pub(in crate::embed) async fn execute(node: &NodeContext, command: &Command, identity: Option<&NodeIdentity>) -> Outcome {
    let outcome = async {
        let kind = command.kind.as_ref().ok_or_else(|| ineligible(reason::NOT_READY, "this node's release does not know the command"))?;
        let works_on_client =
            matches!(kind, Kind::Drain(_) | Kind::Status(_) | Kind::Survey(_) | Kind::Promise(_) | Kind::Recover(_) | Kind::Invite(_));
        if !works_on_client && node.member().is_none() {
            return Err(ineligible(reason::NOT_READY, "this node runs no server"));
        }

        // A ticket is a single-use value that the sender has fetched from this node, so a command that redeems one cannot be replayed.
        // Reads need no ticket. Neither do certificates for the key of the sender's own connection, because a replay of those is harmless.
        let reads = matches!(kind, Kind::Status(_) | Kind::Survey(_) | Kind::List(_) | Kind::ListCredentials(_));
        if !reads && !matches!(kind, Kind::Credentials(_) | Kind::ReaderCertificate(_)) {
            node.admin.redeem(wire::from_id(&command.ticket).unwrap_or_default())?;
        }

        match kind {
            Kind::Status(_) => return status(node).await,
            Kind::Survey(request) => return Ok(Outcome { survey: Some(survey::answer(node, request).await), ..Outcome::default() }),
            Kind::List(_) => return Ok(Outcome { nodes: list(node), ..Outcome::default() }),
            Kind::ListCredentials(_) => return Ok(credentials::list(node)),
            Kind::Credentials(_) => return credentials::issue_to_sender(node, identity).await,
            Kind::ReaderCertificate(_) => return credentials::issue_to_reader(node, identity),
            Kind::Issue(request) => return credentials::issue(node, request).await,
            Kind::Revoke(revocation) => return credentials::revoke(node, revocation).await,
            Kind::Drain(_) => drain(node).await?,
            // `Promise`, `Recover`, `Invite` and `Keep`, like `Survey` above, belong to a recovery.
            Kind::Promise(chosen) => node.recovery.promise(NodeId(wire::from_id(chosen).unwrap_or_default()))?,
            Kind::Recover(order) => rebuild::accept(node, order)?,
            Kind::Invite(invitation) => rebuild::invite(node, invitation.urls.clone()).await,
            Kind::Keep(resolution) => node.recovery.arbiter().ok_or(Error::Stopped)?.keep(resolution.forks.clone()).await?,
            Kind::RotateCa(_) => rotate_ca(node).await?,
            Kind::Resume(_) => resume(node).await?,
        }
        Ok(Outcome::default())
    };

    outcome.await.unwrap_or_else(|err| {
        let Refusal { reason, what } = refusal(err);
        Outcome { failure: Some(OrderFailure { reason, what }), ..Outcome::default() }
    })
}

async fn status(node: &NodeContext) -> Result<Outcome> {
    let source = node.status.get().and_then(Weak::upgrade).ok_or_else(|| ineligible(reason::NOT_READY, "this node is starting"))?;
    Ok(Outcome { status_json: source.status().await.to_json().to_string(), ..Outcome::default() })
}

/// All members, and all other nodes that this server has heard of in the last day.
fn list(node: &NodeContext) -> Vec<ListedNode> {
    let Some(member) = node.member() else { return Vec::new() };
    let Some(known) = node.known() else { return Vec::new() };

    let now = Instant::now();
    // A `Contact` is the roster's entry for another node: who it is, its last report, and when it was heard. Make one for this node.
    let own = Contact { who: node.me().clone(), report: node.report(), last: now, since: now, clock_offset_ms: 0 };
    let listed = |contact: Contact| ListedNode {
        who: Some(wire::node_to(&contact.who)),
        last_contact_ms_ago: Some(contact.last.elapsed().as_millis() as u64),
        report: Some(contact.report),
        ..ListedNode::default()
    };

    let mut nodes = Vec::new();
    let ids = node.member_nodes();
    for (id, info) in member.membership.members().1 {
        // A member that was added by hand has no node, so its member id stands in for the node id.
        let node_id = ids.get(&id).copied().unwrap_or(NodeId(id.into()));
        let contact = if node_id == own.who.node { Some(own.clone()) } else { node.roster.get(node_id) };
        // A report names the member that its node runs. Ignore the report of a voter's node if it names another member, or none: the node
        // has started from an older copy of its disk, and does not run this voter. A mismatch means nothing for a learner, whose node may
        // still be a client.
        let contact = contact.filter(|contact| contact.report.member == id || !info.votes);

        // The entry for a member without a usable contact.
        let silent = || {
            let url = info.member.peer_urls.first().cloned().unwrap_or_default();
            let unknown = NodeInfo { node: node_id, name: info.member.name.clone(), peer_url: url.clone(), client_url: url };
            let who = known.servers.iter().find(|server| server.node == node_id).unwrap_or(&unknown);
            let report = node.reachability.old_release(&who.peer_url).map(|version| Report { version, ..Report::default() });
            ListedNode { who: Some(wire::node_to(who)), report, ..ListedNode::default() }
        };
        let is_leader = member.leadership.has_leader() && member.leadership.leader() == id;
        nodes.push(ListedNode { member: id, is_member: true, votes: info.votes, is_leader, ..contact.map_or_else(silent, listed) });
    }

    // A node has *departed* if it was not heard from for a day.
    nodes.extend(node.non_members().into_iter().filter(|client| !client.has_departed()).map(listed));
    nodes
}

/// Makes this node ineligible for promotion. If it is a server, promotes the best client in its place, unless the cluster has enough other
/// servers.
///
/// # Errors
/// The errors of any membership change. On error the node's previous eligibility is restored.
pub(in crate::embed) async fn drain(node: &NodeContext) -> Result<()> {
    let was_drained = node.is_drained.swap(true, Ordering::Relaxed);
    // If an earlier drain has already promoted a replacement, that member lists this server in `replaces`. The leader then completes that
    // change, and no second one is needed.
    let members = node.member().map(|member| member.membership.members().1).unwrap_or_default();
    let is_in_progress = was_drained && members.values().any(|listed| listed.member.replaces.contains(&node.server.id()));

    let handed_over = if node.role() == Role::Server && !is_in_progress { hand_over_vote(node).await } else { Ok(()) };
    handed_over.inspect_err(|_| node.is_drained.store(was_drained, Ordering::Relaxed))
}

/// Whether this server can leave without a replacement. No change may be in progress, and enough other voters must be up: the desired
/// number, and at least three.
fn is_surplus(node: &NodeContext) -> bool {
    let Some(member) = node.member() else { return false };
    let Some(desired) = node.server.desired_servers() else { return false };

    let own = node.server.id();
    let members = member.membership.members().1;
    let is_up = |id: u64| member.transport().get(id).is_some_and(|link| link.is_connected());
    let others = members.iter().filter(|(id, listed)| **id != own && listed.votes && is_up(**id)).count();
    // A change is in progress while a promoted node does not vote yet, or a member that it replaces has not been removed.
    let is_changing =
        members.values().any(|listed| listed.is_being_promoted() || listed.member.replaces.iter().any(|id| members.contains_key(id)));
    others >= desired.max(3) && !is_changing
}

async fn hand_over_vote(node: &NodeContext) -> Result<()> {
    // A surplus server needs no request: the leader sees that it is drained, and removes it. The leader removes one server at a time, so
    // concurrent drains cannot leave too few.
    if is_surplus(node) {
        return Ok(());
    }

    // The other servers that are up. A client is ranked as an addition to them.
    let staying = node.roster.recent_servers();
    let staying: Vec<Placement> = staying.iter().map(|server| Placement::from(&server.report)).collect();
    let mut clients = node.clients();
    clients.retain(|client| Placement::from(&client.report).is_eligible);
    if clients.is_empty() && node.availability.get().is_none_or(|current| current.borrow().access == Access::Starting) {
        return Err(ineligible(reason::NOT_READY, "this server is starting, and knows no eligible client yet; try again"));
    }

    // Prefer clients that accept automatic promotion, and then those with the lowest `rank`: the fewest servers in their zone, then the
    // highest priority. Among equals, prefer the most recently heard, because in a large cluster a dead client still counts as up for
    // minutes. The second sort is stable, so the first one breaks its ties.
    clients.sort_by_key(|client| std::cmp::Reverse(client.last));
    clients.sort_by_key(|client| (!client.report.accepts_promotion, Placement::from(&client.report).rank(&staying)));

    let mut failure = ineligible(NO_CLIENT, "no eligible client is up to take this server's place");
    for client in clients.iter().take(DRAIN_ATTEMPTS) {
        let server = format!("{:x}", node.server.id());
        let by = host_port(&client.who.peer_url).to_owned();
        match execute_or_forward(node, MembershipChange::Replace { server, by, even_alive: true }).await {
            // These refusals concern only this client, so try the next.
            Err(Error::Ineligible { reason, what })
                if [UNREACHABLE, NO_CLUSTER, OTHER_CLUSTER, NOT_ELIGIBLE, NOT_A_CLIENT].contains(&&*reason) =>
            {
                failure = Error::Ineligible { reason, what };
            }
            outcome => return outcome,
        }
    }
    Err(failure)
}

/// Re-enables writes, which a cluster refuses once it finds an older cluster with the same `JOIN`. To do so, it marks all known older
/// clusters as *dismissed* in the record. The shared record lists the older clusters that have a quorum. Those without a quorum, the
/// *claimants*, are listed only in this node's own record file.
pub(in crate::embed) async fn resume(node: &NodeContext) -> Result<()> {
    let claimants = node.record.claimants();
    let dismiss = |record: &mut Record| {
        record.dismiss_older_clusters();
        unite(&mut record.dismissed_clusters, &claimants);
    };
    change_record(node, dismiss).await
}

async fn rotate_ca(node: &NodeContext) -> Result<()> {
    // Check for a quorum first: a partitioned server must not hand out a CA that the other servers never learn of.
    let barrier = node.member().ok_or(Error::Stopped)?.reads.barrier().await;
    barrier.map_err(|err| ineligible(reason::NOT_READY, format!("this server reaches no quorum: {err}")))?;

    // The node trusts one CA normally, and two during a rotation. `certificates` is set only if the cluster has its own CA.
    match node.trust().authorities.len() {
        1 if node.certificates.is_some() => certificates::add_authority(&node.record, ACTIVATION_DELAY).await?,
        2.. => return Err(ineligible(reason::BUSY, "the previous rotation of the CA is not complete; try again in a minute")),
        _ => return Err(no_own_ca()),
    }
    // The record has the new CA already. The empty change only waits until a majority of the servers has stored the record.
    change_record(node, |_| {}).await
}
