//! Executes membership changes on a server. They come from the program that embeds the node (its *host*), from other nodes, and from
//! operators. To *ban* a node is to refuse its id and its certificate from then on. Most refusals are `Ineligible` errors, with a reason
//! code and a text.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::{MembershipChange, credentials, promote};
use crate::embed::bootstrap::client::{REQUEST_TIMEOUT, host_port};
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo, NodeResponse, NodeStanding};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::refusal::{
    AMBIGUOUS, NO_CLUSTER, NOT_A_CLIENT, NOT_A_NODE, NOT_ELIGIBLE, OTHER_CLUSTER, SAME_NODE, UNREACHABLE,
};
use crate::embed::cluster::roster::Contact;
use crate::embed::config::address;
use crate::embed::exchange;
use crate::embed::probe::nodes::PeerAnswer;
use crate::error::{ApplyError, Error, Result};
use crate::member::MemberInfo;
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::etcdserverpb::Member;
use crate::proto::peer::{AddServers, NewServer};
use crate::runtime::tasks::join_few;
use crate::server::Server;

/// How long a removal may take to be applied on this server, and how often that is checked.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const APPLY_POLL: Duration = Duration::from_millis(20);

/// How long a new change waits for an earlier promotion whose node is down or unfit. After that the earlier promotion is cancelled as
/// stalled.
const STALL_TIME: Duration = Duration::from_secs(5);

/// Executes changes until the future is dropped. `port` is the default port for addresses.
pub(in crate::embed) async fn serve(server: &Server, node: &NodeContext, port: u16) {
    let mut requests = node.admin.open();
    while let Some((change, answer)) = requests.recv().await {
        // The sender may have given up waiting for the outcome.
        let _ = answer.send(carry_out(server, node, port, &change).await);
    }
    // No more changes can arrive. Wait until the future is dropped.
    std::future::pending().await
}

async fn carry_out(server: &Server, node: &NodeContext, port: u16, change: &MembershipChange) -> Result<()> {
    if server.member().leadership.is_learner() {
        return Err(ineligible(reason::NOT_READY, "this server does not vote yet"));
    }

    tracing::info!(?change, "changing the servers");
    let done = match change {
        MembershipChange::Grow { nodes } => {
            let even_alive = false;
            promote_nodes(server, node, port, nodes, Vec::new(), even_alive).await
        }
        MembershipChange::Replace { server: replaced, by, even_alive } => {
            let replaced = find(server, node, port, replaced)?;
            promote_nodes(server, node, port, std::slice::from_ref(by), vec![replaced], *even_alive).await
        }
        MembershipChange::Remove { server: removed } => remove(server, node, port, removed).await,
    };

    match &done {
        Ok(()) => tracing::info!(?change, "the membership change is in the log"),
        Err(err) => tracing::warn!(?change, error = %err, "the membership change was refused, or its outcome is unknown"),
    }
    done
}

/// The member with this name, address, member id or node id.
fn find(server: &Server, node: &NodeContext, port: u16, name: &str) -> Result<u64> {
    let members = server.client().last_members();
    let address = address(name, port).unwrap_or_default();
    let nodes = node.member_nodes();
    let is_meant = |member: &&Member| {
        // `is_node` matches a node id, or a host name. If a cluster's first servers share a host name, each member is named `<host
        // name>-<first 8 characters of its node id>`, so add that suffix to `name` before comparing.
        let is_node = |node: &NodeId| node.to_string() == name || member.name == format!("{name}-{:.8}", node.to_string());
        let is_at_address = member.peer_urls.iter().any(|url| host_port(url) == address);
        member.name == name || format!("{:x}", member.id) == name || is_at_address || nodes.get(&member.id).is_some_and(is_node)
    };

    let found: Vec<u64> = members.iter().filter(is_meant).map(|member| member.id).collect();
    match found[..] {
        [one] => Ok(one),
        [] => {
            // A member that has not started yet has no name.
            let name_of = |member: &Member| if member.name.is_empty() { member.peer_urls.join(" ") } else { member.name.clone() };
            let all: Vec<String> = members.iter().map(|member| format!("{} ({:x})", name_of(member), member.id)).collect();
            Err(ineligible(reason::NOT_A_SERVER, format!("{name:?} is not a server; the servers are {}", all.join(", "))))
        }
        _ => Err(ineligible(AMBIGUOUS, format!("{} servers have the name {name:?}; use the address, or the id", found.len()))),
    }
}

/// Removes a server or a client permanently, or cancels a promotion.
async fn remove(server: &Server, node: &NodeContext, port: u16, name: &str) -> Result<()> {
    let ban = async |removed: NodeId| credentials::ban(node, &[removed]).await;
    // If no server has the name, it may be a client's, or the id of *credentials*, a certificate that the cluster has issued to an operator
    // or an etcd client. In both cases a ban is enough.
    let id = match find(server, node, port, name) {
        Err(Error::Ineligible { reason, what }) if reason == reason::NOT_A_SERVER => {
            let what = format!("{what}; and no client has that name, see `quorate node list`");
            return ban(find_other(node, port, name)?.ok_or(Error::Ineligible { reason, what })?).await;
        }
        found => found?,
    };

    let members = server.member().membership.members().1;
    if id == server.member_id() && members.iter().any(|(other, listed)| *other != id && listed.votes) {
        // If this server removed itself, it would stop before it could ban its node. So refuse, if another voter can take the request.
        return Err(ineligible(reason::NOT_READY, "a server cannot remove itself; send the request to another server"));
    }

    // `removed` is the node to ban afterwards. The removal of a learner only cancels its promotion, and leaves its node in the cluster.
    let votes = members.get(&id).is_some_and(|listed| listed.votes);
    let removed = if votes { node.member_nodes().get(&id).copied() } else { None };
    let was_alive = id == server.member_id() || server.member().transport().get(id).is_some_and(|link| link.is_connected());
    match remove_member(server, id).await {
        Err(Error::Apply(ApplyError::UnhealthyCluster | ApplyError::NotEnoughStarted)) => {
            return Err(ineligible(reason::QUORUM_AT_RISK, format!("without {name} too few live servers are left")));
        }
        // The member has just been removed by a drain or a replacement, and this server had not applied that yet. The node is still banned
        // below.
        Err(Error::Apply(ApplyError::MemberNotFound)) if removed.is_some() => {}
        Err(Error::Apply(ApplyError::MemberNotFound)) => {
            return Err(ineligible(reason::NOT_A_SERVER, format!("{name:?} is no longer a server")));
        }
        other => other?,
    }

    // Removing a voter may lower the number of servers that the cluster aims for, so that no replacement is promoted; `after_removal`
    // decides that. `as_of` is the log index of the membership that `remaining` describes.
    let (as_of, remaining) = server.member().membership.members();
    let voters = remaining.values().filter(|listed| listed.votes).count();
    if votes {
        node.merge_server_target(node.server_setting.after_removal(was_alive, voters, as_of)).await;
    }
    if voters == 2 {
        tracing::warn!("two servers are left, and neither may fail: promote another node");
    }

    match removed {
        Some(removed) => ban(removed).await,
        None => Ok(()),
    }
}

/// Removes a member, and waits until this server has applied that. The removal of the leader often succeeds without a response. So an
/// unknown outcome counts as success once the member is gone, and the caller can go on to ban the node.
async fn remove_member(server: &Server, id: u64) -> Result<()> {
    let membership = &server.member().membership;
    let outcome = membership.remove(id).await;
    if outcome.as_ref().is_err_and(|err| !err.is_outcome_unknown()) {
        return outcome;
    }

    let applied = async {
        while membership.members().1.contains_key(&id) {
            sleep(APPLY_POLL).await;
        }
    };
    // Succeed if the member disappears in time. Otherwise return the original `outcome`, whether successful or unknown.
    timeout(APPLY_TIMEOUT, applied).await.or(outcome)
}

/// Finds the client with this name, address or id, or the credentials with this id.
fn find_other(node: &NodeContext, port: u16, name: &str) -> Result<Option<NodeId>> {
    if let Some(id) = credentials::parse_id(name) {
        // The id must be known: the roster has the nodes that this server has heard of, and the cluster's record has the banned ids and the
        // ledger of issued credentials.
        if node.roster.get(id).is_some() || node.record.get(|record| record.is_removed(id) || record.ledger_entry(id).is_some()) {
            return Ok(Some(id));
        }
        let hint =
            "for a client that has been down since the servers started, or credentials from 0.1.2, use `quorate node revoke --force`";
        return Err(ineligible(NOT_A_NODE, format!("no node and no credentials have the id {id}; {hint}")));
    }

    let address = address(name, port).unwrap_or_default();
    let mut clients = node.non_members();
    clients.retain(|Contact { who, .. }| who.name == name || host_port(&who.peer_url) == address);
    // Clients that have *departed*, that is, have been silent for a day, count only if no other client matches.
    if !clients.iter().all(Contact::has_departed) {
        clients.retain(|client| !client.has_departed());
    }
    match &clients[..] {
        [] | [_] => Ok(clients.first().map(|client| client.who.node)),
        [first, ..] => {
            let remedy = format!("use an id, such as {}, or one from `quorate node list`", first.who.node);
            Err(ineligible(AMBIGUOUS, format!("{} nodes have the name {name:?}; {remedy}", clients.len())))
        }
    }
}

/// Promotes the clients at the addresses `nodes`, in the place of the members in `replaces`. `even_alive` allows replacing a live member.
async fn promote_nodes(
    server: &Server,
    node: &NodeContext,
    port: u16,
    nodes: &[String],
    mut replaces: Vec<u64>,
    mut even_alive: bool,
) -> Result<()> {
    let asked = join_few(nodes.iter().map(|address| find_client(node, port, address))).await;
    let mut new: Vec<NodeInfo> = Vec::new();
    for (address, who) in nodes.iter().zip(asked) {
        let who = who?;
        if let Some(twice) = new.iter().find(|other| other.node == who.node) {
            return Err(ineligible(SAME_NODE, format!("{address} is the same node as the one at {}", twice.peer_url)));
        }
        new.push(who);
    }

    for (id, stalled) in stalled_promotions(server, node).await {
        tracing::warn!(member = %format_args!("{id:x}"), "cancelling a stalled promotion, because an operator has ordered another");
        match remove_member(server, id).await {
            // Nodes that were promoted together are removed together, so the leader may have removed this member already.
            Ok(()) | Err(Error::Apply(ApplyError::MemberNotFound)) => {}
            Err(err) => return Err(err),
        }
        // This change may have been meant to replace the stalled member, which is gone now. The new node then replaces the server that the
        // stalled member should have replaced, even if that server is alive.
        if replaces == [id] {
            replaces = stalled.member.replaces;
            even_alive = true;
        }
    }

    server.member().membership.add_servers(promotion(new, replaces, even_alive)).await?;
    // Tell all promoted nodes of their promotion. The leader will later inform any node that does not answer now.
    promote::inform(server, node, |_| true).await;
    Ok(())
}

/// All members that are being promoted, if any of them stays down or unfit for [`STALL_TIME`]; otherwise none. Waits for up to that long to
/// find out. A node that waits for its host to restart it does not count as down.
async fn stalled_promotions(server: &Server, node: &NodeContext) -> BTreeMap<u64, MemberInfo> {
    let member = server.member();
    let is_stalled = |id: &u64| {
        // A supervised node becomes a server by itself; any other must be restarted by its host. A node of which this server has no report
        // is assumed to need that restart.
        let waits_for_host =
            node.member_nodes().get(id).and_then(|who| node.roster.get(*who)).is_none_or(|contact| !contact.report.is_supervised);
        let is_down = !member.transport().get(*id).is_some_and(|link| link.is_connected());
        (is_down && !waits_for_host) || member.fitness.problem_of(*id).is_some()
    };

    let deadline = Instant::now() + STALL_TIME;
    loop {
        let (_, mut promoted) = member.membership.members();
        promoted.retain(|_, listed| listed.is_being_promoted());
        if !promoted.keys().any(is_stalled) {
            return BTreeMap::new();
        }
        if Instant::now() >= deadline {
            return promoted;
        }
        sleep(APPLY_POLL).await;
    }
}

/// The change of the Raft membership that promotes these nodes.
pub(in crate::embed) fn promotion(new: Vec<NodeInfo>, replaces: Vec<u64>, even_alive: bool) -> AddServers {
    let member = |who: NodeInfo| NewServer { peer_urls: vec![who.peer_url], node: Bytes::copy_from_slice(&who.node.0.to_be_bytes()) };
    AddServers { members: new.into_iter().map(member).collect(), replaces, even_alive }
}

/// The client at an address, if it can be promoted.
pub(in crate::embed) async fn find_client(node: &NodeContext, port: u16, text: &str) -> Result<NodeInfo> {
    let address = address(text, port).map_err(|why| ineligible(UNREACHABLE, format!("{text:?} is not a node address: {why}")))?;
    let (request, extension) = exchange::announcement(node, &node.known().ok_or(Error::Stopped)?);
    let reply = node.client(node.dialer.url(&address)).exchange(REQUEST_TIMEOUT, None, &request, extension).await;
    if let Ok(reply) = &reply {
        // Store the node's report, from which `eligible` reads whether it may be a server.
        exchange::absorb(node, reply).await;
    }
    eligible(node, &address, reply.map(|reply| reply.response).map_err(|status| status.message().to_owned()))
}

/// Returns the node that sent `answer`, if the node can be promoted. `answer` is the node's response when it was asked for its identity and
/// cluster. Only a node that belongs to a cluster responds with `Present`.
pub(in crate::embed) fn eligible(node: &NodeContext, address: &str, answer: PeerAnswer) -> Result<NodeInfo> {
    let ours = node.known().ok_or(Error::Stopped)?.decision.cluster;
    let refuse = |reason, what: std::fmt::Arguments<'_>| Err(ineligible(reason, format!("the node at {address} {what}")));
    match answer {
        Err(why) => Err(ineligible(UNREACHABLE, format!("no node answers at {address}: {why}"))),
        Ok(NodeResponse::Present { known, .. }) if known.decision.cluster != ours => {
            let theirs = known.decision.cluster;
            refuse(OTHER_CLUSTER, format_args!("belongs to the cluster {theirs:032x}, not to this one, {ours:032x}"))
        }
        Ok(NodeResponse::Present { standing: NodeStanding::Server, .. }) => refuse(NOT_A_CLIENT, format_args!("is a server already")),
        Ok(NodeResponse::Present { who, .. }) if !node.dialer.can_dial(&who.peer_url) => {
            refuse(UNREACHABLE, format_args!("says that its address is {}: either all nodes use TLS, or none", who.peer_url))
        }
        Ok(NodeResponse::Present { who, .. }) if node.is_removed(who.node) => {
            refuse(NOT_A_CLIENT, format_args!("was removed; move its data directory away, and start it again first"))
        }
        Ok(NodeResponse::Present { who, .. }) if node.roster.get(who.node).is_some_and(|contact| contact.report.is_ineligible) => {
            refuse(NOT_ELIGIBLE, format_args!("may not become a server: it has KV_ELIGIBLE=false, or was drained and not restarted since"))
        }
        Ok(NodeResponse::Present { who, .. }) if node.roster.get(who.node).is_some_and(|contact| contact.report.is_disk_full) => {
            refuse(NOT_ELIGIBLE, format_args!("may not become a server: its disk is full"))
        }
        Ok(NodeResponse::Present { who, .. }) => Ok(who),
        Ok(NodeResponse::Removed { .. }) => refuse(
            NOT_A_CLIENT,
            format_args!(
                "was a server, and was removed; move its data directory away, and start it as a client first, with other servers in JOIN"
            ),
        ),
        Ok(NodeResponse::Unbound { .. }) => {
            refuse(NO_CLUSTER, format_args!("belongs to no cluster yet; wait until it is a client of this one"))
        }
        Ok(_) => refuse(UNREACHABLE, format_args!("did not identify itself")),
    }
}
