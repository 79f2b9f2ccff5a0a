//! The server of a node: its configuration and ids, derived from the bootstrap decision.
//!
//! The *decision* is the outcome of the bootstrap: a unique id, and the *founders*, which are the cluster's first servers.
//!
//! The founders' member ids and the cluster id are derived from the peer URLs and the cluster's token (etcd's `initial-cluster-token`, not
//! `KV_TOKEN`), by [`IdScheme::Sha256`]. The token is the decision's id. So the derived ids
//! are unique too, and every founder can compute the ids of all founders.
//!
//! A founder whose disk was wiped cannot regain its member id, even at the same address: it has a new node id, which the decision does not
//! name, so it becomes a client. A server that was promoted later has a random member id, which the membership maps to its node id.

use std::collections::BTreeMap;

use crate::config::{ClusterState, Config, Url};
use crate::embed::bootstrap::node_dir::NodeDir;
use crate::embed::bootstrap::paxos::{ClusterView, Decision, NodeId, NodeInfo, PromotionGrant};
use crate::embed::config::EmbedConfig;
use crate::error::{Error, Missing, Result};
use crate::member::MemberInfo;
use crate::member::membership::outdated::OtherVotersAt;
use crate::server::{IdScheme, Promotion};
use crate::storage::dir::identity_in;
use crate::util::shortage::if_usable;

/// The founders' member names: their host names. If any two are equal, every name gets a part of its node id as a suffix. All founders
/// derive the same names.
fn names(decision: &Decision) -> Vec<(&NodeInfo, String)> {
    let is_unique = |name: &str| decision.founders.iter().filter(|founder| founder.name == name).count() == 1;
    let are_unique = decision.founders.iter().all(|founder| is_unique(&founder.name));
    let name = |founder: &NodeInfo| if are_unique { founder.name.clone() } else { with_id(founder) };
    decision.founders.iter().map(|founder| (founder, name(founder))).collect()
}

fn with_id(node: &NodeInfo) -> String {
    format!("{}-{:.8}", node.name, node.node.to_string())
}

/// The token from which the cluster's ids are derived.
pub(in crate::embed) fn token(decision: &Decision) -> String {
    format!("{:032x}", decision.cluster)
}

/// The cluster id of the servers, which is in the header of every response, or `None` if a founder's URL cannot be parsed.
pub(in crate::embed) fn raft_cluster_id(decision: &Decision) -> Option<u64> {
    let founders = decision.founders.iter().map(|founder| founder_id(decision, founder)).collect::<Option<Vec<u64>>>();
    founders.map(|founders| IdScheme::Sha256.cluster_id(founders))
}

/// The member id of a founder.
pub(in crate::embed) fn founder_id(decision: &Decision, founder: &NodeInfo) -> Option<u64> {
    founder.peer_url.parse().ok().map(|url| IdScheme::Sha256.member_id(&[url], &token(decision)))
}

/// The id of the node that was promoted to this member.
pub(in crate::embed) fn promoted_node(listed: &MemberInfo) -> Option<NodeId> {
    <[u8; 16]>::try_from(&listed.member.node[..]).ok().map(|id| NodeId(u128::from_be_bytes(id)))
}

/// Maps member ids to node ids: founders from the decision, promoted nodes from the membership. A member that was added manually has no
/// node.
pub(in crate::embed) fn nodes_of(decision: &Decision, members: &BTreeMap<u64, MemberInfo>) -> BTreeMap<u64, NodeId> {
    let founders = decision.founders.iter().filter_map(|founder| Some((founder_id(decision, founder)?, founder.node)));
    let promoted = members.iter().filter_map(|(&id, listed)| Some((id, promoted_node(listed)?)));
    founders.chain(promoted).collect()
}

/// How a promoted node joins the servers: it finds them at their last addresses, and at the entries of JOIN.
pub(in crate::embed) fn how_to_join(config: &EmbedConfig, grant: &PromotionGrant, known: &ClusterView, own: &Url) -> Promotion {
    let servers = known.servers.iter().map(|server| server.peer_url.clone());
    let mut peer_urls: Vec<String> = servers.chain(config.join_urls()).filter(|url| *url != own.to_string()).collect();
    peer_urls.sort();
    peer_urls.dedup();
    Promotion { member: grant.member, cluster: grant.cluster, peer_urls }
}

/// The member id of a node whose role is server. It comes from `promotion`, or else from the server's data, or else, for a founder, from
/// the decision. `None` for a promoted node if `promotion` is absent and its data is unreadable.
///
/// # Errors
/// A shortage of file descriptors or threads.
pub(in crate::embed) fn member_id(dir: &NodeDir, promotion: Option<&PromotionGrant>, decision: &Decision) -> Result<Option<u64>> {
    if let Some(grant) = promotion {
        return Ok(Some(grant.member));
    }
    let stored = if_usable(identity_in(&dir.server().join("member")))?.flatten().map(|found| found.member_id);
    Ok(stored.or_else(|| founder_id(decision, decision.founders.iter().find(|founder| founder.node == dir.node())?)))
}

/// A log index at which the cluster had a voter other than `own`, according to the view; 0 if the view lists none. The server uses it to
/// detect that its directory was rolled back to a time when it was the only voter.
pub(in crate::embed) fn other_voters(view: &ClusterView, own: NodeId) -> OtherVotersAt {
    OtherVotersAt(if view.servers.iter().any(|server| server.node != own) { view.as_of } else { 0 })
}

/// The configuration of the node's server. `has_run` says whether its member is known to have run in this directory.
///
/// # Errors
/// `Format`, with a remedy, when the server's data does not belong to the node's cluster; `DataMissing` when it is gone; `Config` for an
/// invalid or unknown address.
pub(in crate::embed) fn server_config(
    config: &EmbedConfig,
    dir: &NodeDir,
    me: &NodeInfo,
    promotion: Option<&PromotionGrant>,
    known: &ClusterView,
    has_run: bool,
) -> Result<Config> {
    let names = names(&known.decision);
    let wrong = |what| Err(Error::Format { path: dir.server(), what });
    let gone = |remedy| {
        Err(Error::DataMissing {
            missing: Missing::Everything,
            what: format!("{}: its data is gone, and {remedy}", dir.server().display()),
        })
    };
    let others: Vec<&NodeInfo> = known.servers.iter().filter(|server| server.node != me.node).collect();
    // A sole founder is a quorum by itself, so without data it would bootstrap again. If the cluster has grown since the first bootstrap,
    // that would create a second cluster. The founder must then not start without its data.
    let needs_data = known.decision.founders.len() == 1 && !others.is_empty() && promotion.is_none();

    // `stored` is `Ok(None)` if the server has no data. `joined_as` is the member's name, if the data shows that it joined a running
    // cluster.
    let stored = identity_in(&dir.server().join("member"));
    let joined_as = stored.as_ref().ok().and_then(Option::as_ref).filter(|found| found.joined).map(|found| found.name.clone());
    // Refuse to start with the data of another cluster, or without data that the server must have. For missing data, the remedy depends on
    // whether there are other servers.
    match (stored, raft_cluster_id(&known.decision)) {
        (Ok(Some(found)), Some(cluster)) if found.cluster_id != cluster => {
            return wrong(format!(
                "its data belongs to cluster {:x}, but the node belongs to {cluster:x}: one of them was restored or copied without the \
                 other; restore the node as a whole",
                found.cluster_id
            ));
        }
        (Ok(None), _) if has_run && others.is_empty() => {
            return gone("it is the only server: put the data back, or restore a backup");
        }
        (Ok(None), _) if has_run || needs_data => {
            return gone("the cluster has other servers: put the data back, or start them");
        }
        // A sole founder that must not start empty fails on unreadable data, just as on missing data.
        (Err(err), _) if needs_data => return Err(err),
        // The server itself reports any other unreadable data.
        _ => {}
    }

    let peer_url = config.peer_url()?;
    let mut member = config.member();
    member.data_dir = Some(dir.server());
    member.wal_dir = config.log_dir(me.node);
    member.listen_client_urls = vec![config.listen_url(config.client_port)?];
    member.socket_reuse_port |= config.shares_client_port();
    member.advertise_client_urls = vec![config.client_url()?];
    member.listen_peer_urls = vec![config.listen_url(config.peer_port)?];
    member.initial_cluster_token = token(&known.decision);

    let initial_cluster;
    // A founder that was replaced may have been promoted again since. It then has a new member id, and is configured like any promoted
    // node. So the first branch is only for a founder that is still its original member.
    let is_promoted = promotion.is_some() || joined_as.is_some();
    if let Some((own, name)) = names.iter().find(|(founder, _)| founder.node == me.node && !is_promoted) {
        member.name.clone_from(name);
        // Use the address from the decision. If the node has moved since then, it updates its address in the membership once it is running.
        member.initial_advertise_peer_urls = vec![own.peer_url.parse()?];
        initial_cluster = names.iter().map(|(founder, name)| format!("{name}={}", founder.peer_url)).collect::<Vec<_>>();
        member.initial_cluster_state = ClusterState::New;
    } else {
        // The node was promoted, so it does not bootstrap. It takes its id from the promotion or from its data, and uses the other servers'
        // addresses only if its data is damaged.
        member.name = joined_as.unwrap_or_else(|| me.name.clone());
        let others = others.iter().map(|server| format!("{}={}", server.node, server.peer_url));
        initial_cluster = others.chain([format!("{}={peer_url}", member.name)]).collect();
        member.initial_advertise_peer_urls = vec![peer_url];
        member.initial_cluster_state = ClusterState::Existing;
    }
    member.initial_cluster = initial_cluster.join(",");
    Ok(member)
}
