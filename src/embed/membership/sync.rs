//! Keeps a server node and the Raft membership in step: the node learns who the servers are (its *view*, which the bootstrap's driver
//! stores), and the membership learns the node's address.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::embed::bootstrap::driver::Driver;
use crate::embed::bootstrap::paxos::{ClusterView, NodeId, NodeInfo};
use crate::embed::cluster::member::{founder_id, nodes_of, other_voters};
use crate::error::Error;
use crate::member::MemberInfo;
use crate::proto::etcdserverpb::Member;
use crate::server::Server;

/// How often the membership is checked for changes.
const INTERVAL: Duration = Duration::from_secs(1);

/// Synchronizes until the server's data turns out to be outdated, and returns that error. The data is outdated if it makes this server the
/// only voter, although the view shows that there were other servers at a later log index.
pub(in crate::embed) async fn run(server: &Server, driver: &Driver) -> Error {
    let client = server.client();
    let own_url = &driver.me.peer_url;
    let mut ticks = tokio::time::interval(INTERVAL);
    // Whether this server votes. Only a promoted node starts without a vote. The loop tells the driver when that node becomes a voter.
    let mut votes = driver.promotion.is_none();
    let mut progress = driver.progress();
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            Ok(()) = progress.changed() => {}
        }
        let Some(known) = driver.known() else { continue };
        if let Err(err) = server.member().membership.check_current(other_voters(&known, driver.me.node)) {
            return err;
        }

        // Read the applied index first, so that the membership is at least as new as `applied`. `members` is the membership in the form of
        // etcd's API. `listed` is the internal form, which also has the node ids of promoted members.
        let applied = server.applied();
        let members = client.last_members();
        let listed = server.member().membership.members().1;
        if !votes && listed.get(&server.member_id()).is_some_and(|own| own.votes) {
            votes = true;
            driver.votes().await;
            tracing::info!("this node votes now: its promotion to server is complete");
        }

        // Update the view, `known`, if the voters differ from it. Wait until this server has applied the view's log index, `as_of`, because
        // until then its membership may be the older of the two.
        let servers = voting_servers(&known, &members, &listed);
        if !servers.is_empty() && applied >= known.as_of && addresses(&servers) != addresses(&known.servers) {
            // The driver accepts only a view with a higher index.
            let as_of = applied.max(known.as_of.saturating_add(1));
            driver.learn(ClusterView { decision: known.decision.clone(), servers, as_of }).await;
        }

        // If the membership has an old address for this server, update it. A learner waits until it votes.
        let moved =
            members.iter().find(|member| member.id == server.member_id() && !member.is_learner && !member.peer_urls.contains(own_url));
        if let Some(member) = moved
            && server.member().leadership.has_leader()
        {
            let before = &member.peer_urls;
            match server.member().membership.update(member.id, std::slice::from_ref(own_url)).await {
                Ok(()) => tracing::info!(?before, now = %own_url, "this server has moved, and updated its address in the membership"),
                Err(err) => {
                    tracing::warn!(error = %err, ?before, now = %own_url, "this server has moved, but failed to update the membership")
                }
            }
        }
    }
}

/// The nodes of the voters, sorted. If a member has not published its client URL, the URL is taken from the view `known`: from its servers,
/// or else from its *founders*, the cluster's first servers. A member without a client URL or a peer URL is left out.
fn voting_servers(known: &ClusterView, members: &[Member], listed: &BTreeMap<u64, MemberInfo>) -> Vec<NodeInfo> {
    let nodes = nodes_of(&known.decision, listed);
    let founder = |id: u64| known.decision.founders.iter().find(|founder| founder_id(&known.decision, founder) == Some(id));
    // A member that was added manually has no node id, so its member id is used instead.
    let node = |id: u64| nodes.get(&id).copied().unwrap_or(NodeId(id.into()));
    let before = |id: u64| known.servers.iter().find(|server| server.node == node(id)).or_else(|| founder(id));

    let servers = members.iter().filter(|member| !member.is_learner).filter_map(|member| {
        Some(NodeInfo {
            node: node(member.id),
            name: member.name.clone(),
            peer_url: member.peer_urls.first()?.clone(),
            client_url: member.client_urls.first().or_else(|| before(member.id).map(|before| &before.client_url))?.clone(),
        })
    });
    let mut servers: Vec<NodeInfo> = servers.collect();
    servers.sort();
    servers
}

/// The ids and URLs of the servers. A change of their names alone does not make a new view.
fn addresses(servers: &[NodeInfo]) -> Vec<(NodeId, &str, &str)> {
    servers.iter().map(|server| (server.node, server.peer_url.as_str(), server.client_url.as_str())).collect()
}
