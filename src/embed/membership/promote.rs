//! Informs nodes of their promotion, until each node has saved its promotion.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use crate::embed::bootstrap::paxos::{NodeRequest, NodeResponse, PromotionGrant};
use crate::embed::context::NodeContext;
use crate::embed::member::promoted_node;
use crate::member::MemberInfo;
use crate::server::Server;

/// How often the leader retries nodes that have not responded.
const INTERVAL: Duration = Duration::from_secs(1);

/// Informs promoted nodes while this server leads, until the future is dropped.
pub(in crate::embed) async fn run(server: &Server, node: &NodeContext) {
    let mut informed = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if server.member().leadership.is_leader() {
            inform(server, node, &mut informed).await;
        } else {
            informed.clear();
        }
    }
}

/// Informs each promoted node that has not run as a member yet, and is not in `informed`.
pub(super) async fn inform(server: &Server, node: &NodeContext, informed: &mut BTreeSet<u64>) {
    let (since, members) = server.member().membership.members();
    let Some(known) = node.known() else { return };
    informed.retain(|id| members.contains_key(id));
    let waits = |(id, listed): &(&u64, &MemberInfo)| listed.is_being_promoted() && !listed.published && !informed.contains(id);
    let requests = members.iter().filter(waits).filter_map(|(&id, listed)| {
        let promoted = promoted_node(listed)?;
        // The node may have moved since its promotion.
        let url = node.roster.get(promoted).map(|contact| contact.who.peer_url).or_else(|| listed.member.peer_urls.first().cloned())?;
        let grant = PromotionGrant { member: id, cluster: server.cluster_id(), since };
        let request = NodeRequest::Enlist { known: known.clone(), grant };
        Some(async move { (id, node.client(url).request(Some(promoted), &request).await.map(|reply| reply.response)) })
    });
    for (id, response) in join_all(requests.collect::<Vec<_>>()).await {
        let member = format_args!("{id:x}");
        match response {
            Ok(NodeResponse::Enlisted { .. }) => {
                tracing::info!(%member, "a node was promoted, and has to be restarted unless it is supervised");
                informed.insert(id);
            }
            Ok(response) => tracing::warn!(%member, ?response, "a node refused its promotion"),
            Err(status) => tracing::debug!(%member, error = status.message(), "failed to inform a node of its promotion"),
        }
    }
}
