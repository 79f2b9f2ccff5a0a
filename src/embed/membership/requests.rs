//! Executes membership changes on a server, for its own host and for other nodes.

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::{
    AMBIGUOUS, FAILED, HostRequest, MembershipChange, NO_CLUSTER, NOT_A_CLIENT, OTHER_CLUSTER, SAME_NODE, UNREACHABLE, forward, promote,
};
use crate::embed::bootstrap::client::{is_tls, node_url};
use crate::embed::bootstrap::driver::Driver;
use crate::embed::bootstrap::paxos::{NodeInfo, NodeRequest, NodeResponse, NodeStanding, Refusal};
use crate::embed::config::address;
use crate::embed::probe::nodes::PeerAnswer;
use crate::error::{ApplyError, Error, ErrorKind, Result};
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::etcdserverpb::Member;
use crate::proto::peer::{Enlist, Enlisted};
use crate::server::Server;

/// Executes changes until the future is dropped. `port` is the default port for addresses.
pub(in crate::embed) async fn serve(server: &Server, driver: &Driver, port: u16, host: &mut mpsc::Receiver<HostRequest>) {
    let mut others = driver.admin.open();
    // Either sender may have given up waiting for the outcome.
    loop {
        tokio::select! {
            Some((change, answer)) = host.recv() => {
                let is_learner = server.member().leadership.is_learner();
                let done = if is_learner { forward(driver, change).await } else { carry_out(server, driver, port, &change).await };
                let _ = answer.send(done);
            }
            Some((change, answer)) = others.recv() => {
                let _ = answer.send(carry_out(server, driver, port, &change).await.map_err(refusal));
            }
            else => std::future::pending().await,
        }
    }
}

/// Converts an error into the form that is sent to another node.
fn refusal(err: Error) -> Refusal {
    match err {
        Error::Ineligible { reason, what } => Refusal { reason, what },
        err if err.kind() == ErrorKind::OutcomeUnknown => Refusal { reason: String::new(), what: err.to_string() },
        err => Refusal { reason: FAILED.into(), what: err.to_string() },
    }
}

async fn carry_out(server: &Server, driver: &Driver, port: u16, change: &MembershipChange) -> Result<()> {
    if server.member().leadership.is_learner() {
        return Err(ineligible(reason::NOT_READY, "this server does not vote yet"));
    }
    tracing::info!(?change, "changing the servers");
    let done = match change {
        MembershipChange::Grow { nodes } => promote_nodes(server, driver, port, nodes, Vec::new(), false).await,
        MembershipChange::Replace { server: replaced, by, even_alive } => {
            let replaced = find(server, port, replaced)?;
            promote_nodes(server, driver, port, std::slice::from_ref(by), vec![replaced], *even_alive).await
        }
        MembershipChange::Remove { server: removed } => remove(server, port, removed).await,
    };
    match &done {
        Ok(()) => tracing::info!(?change, "the membership change is in the log"),
        Err(err) => tracing::warn!(?change, error = %err, "the membership change was refused, or its outcome is unknown"),
    }
    done
}

/// The member with this name, address or id.
fn find(server: &Server, port: u16, name: &str) -> Result<u64> {
    let members = server.client().last_members();
    let address = address(name, port).unwrap_or_default();
    let is_meant = |member: &&Member| {
        let mut addresses = member.peer_urls.iter().filter_map(|url| url.split_once("://"));
        member.name == name || format!("{:x}", member.id) == name || addresses.any(|(_, other)| other == address)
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

async fn remove(server: &Server, port: u16, name: &str) -> Result<()> {
    let id = find(server, port, name)?;
    server.member().membership.remove(id).await.map_err(|err| match err {
        Error::Apply(ApplyError::UnhealthyCluster | ApplyError::NotEnoughStarted) => {
            ineligible(reason::QUORUM_AT_RISK, format!("without {name} too few live servers are left"))
        }
        Error::Apply(ApplyError::MemberNotFound) => ineligible(reason::NOT_A_SERVER, format!("{name:?} is no longer a server")),
        err => err,
    })?;
    if server.member().membership.members().1.values().filter(|listed| listed.votes).count() == 2 {
        tracing::warn!("two servers are left, and neither may fail: promote another node");
    }
    Ok(())
}

async fn promote_nodes(server: &Server, driver: &Driver, port: u16, nodes: &[String], replaces: Vec<u64>, even_alive: bool) -> Result<()> {
    let asked = join_all(nodes.iter().map(|node| find_client(driver, port, node))).await;
    let mut new: Vec<NodeInfo> = Vec::new();
    for (node, who) in nodes.iter().zip(asked) {
        let who = who?;
        if let Some(twice) = new.iter().find(|other| other.node == who.node) {
            return Err(ineligible(SAME_NODE, format!("{node} is the same node as the one at {}", twice.peer_url)));
        }
        new.push(who);
    }
    server.member().membership.add_servers(promotion(new, replaces, even_alive)).await?;
    // The leader will later inform any node that does not answer now.
    promote::inform(server, driver, &mut Default::default()).await;
    Ok(())
}

/// The change of the Raft membership that promotes these nodes.
pub(in crate::embed) fn promotion(new: Vec<NodeInfo>, replaces: Vec<u64>, even_alive: bool) -> Enlist {
    let member = |who: NodeInfo| Enlisted { peer_urls: vec![who.peer_url], node: Bytes::copy_from_slice(&who.node.0.to_be_bytes()) };
    Enlist { members: new.into_iter().map(member).collect(), replaces, even_alive }
}

/// The client at an address, if it can be promoted.
async fn find_client(driver: &Driver, port: u16, node: &str) -> Result<NodeInfo> {
    let address = address(node, port).map_err(|why| ineligible(UNREACHABLE, format!("{node:?} is not a node address: {why}")))?;
    let answer = driver.client(node_url(&address, driver.is_tls())).request(None, &NodeRequest::Present { from: None }).await;
    eligible(driver, &address, answer.map_err(|status| status.message().to_owned()))
}

/// Returns the node that sent this response to `Present`, if the node can be promoted.
pub(in crate::embed) fn eligible(driver: &Driver, address: &str, answer: PeerAnswer) -> Result<NodeInfo> {
    let ours = driver.known().ok_or(Error::Stopped)?.decision.cluster;
    let refuse = |reason, what: std::fmt::Arguments<'_>| Err(ineligible(reason, format!("the node at {address} {what}")));
    match answer {
        Err(why) => Err(ineligible(UNREACHABLE, format!("no node answers at {address}: {why}"))),
        Ok(NodeResponse::Present { known, .. }) if known.decision.cluster != ours => {
            let theirs = known.decision.cluster;
            refuse(OTHER_CLUSTER, format_args!("belongs to the cluster {theirs:032x}, not to this one, {ours:032x}"))
        }
        Ok(NodeResponse::Present { standing: NodeStanding::Server, .. }) => refuse(NOT_A_CLIENT, format_args!("is a server already")),
        Ok(NodeResponse::Present { who, .. }) if is_tls(&who.peer_url) != driver.is_tls() => {
            refuse(UNREACHABLE, format_args!("says that its address is {}: either all nodes use TLS, or none", who.peer_url))
        }
        Ok(NodeResponse::Present { who, .. }) => Ok(who),
        Ok(NodeResponse::Removed { .. }) => refuse(
            NOT_A_CLIENT,
            format_args!(
                "was a server, and was removed; remove its data directory, and start it as a client first, with other servers in JOIN"
            ),
        ),
        Ok(NodeResponse::Unbound { .. }) => {
            refuse(NO_CLUSTER, format_args!("belongs to no cluster yet; wait until it is a client of this one"))
        }
        Ok(_) => refuse(UNREACHABLE, format_args!("did not identify itself")),
    }
}
