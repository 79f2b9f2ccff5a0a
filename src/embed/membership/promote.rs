//! Informs client nodes of their promotion to servers.
//!
//! A promotion begins in the Raft log, which a client does not follow. So a server sends the node a `Promote` request with the id of its
//! new member. The node stores that id, and runs the member once it starts as a server.

use crate::embed::bootstrap::paxos::{NodeRequest, NodeResponse, PromotionGrant};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::member::promoted_node;
use crate::member::MemberInfo;
use crate::runtime::tasks::join_few;
use crate::server::Server;

/// Tells the nodes of the selected members that they were promoted. Skips a member that has published itself, which shows that it has
/// already run. Returns the members whose node has stored its promotion.
pub(in crate::embed) async fn inform(server: &Server, node: &NodeContext, is_selected: impl Fn(u64) -> bool) -> Vec<u64> {
    let (since, members) = server.member().membership.members();
    let mut informed = Vec::new();
    let Some(known) = node.known() else { return informed };

    let waits = |(id, listed): &(&u64, &MemberInfo)| listed.is_being_promoted() && !listed.published && is_selected(**id);
    let requests = members.iter().filter(waits).filter_map(|(&id, listed)| {
        let promoted = promoted_node(listed)?;
        // The node may have moved since its promotion.
        let url = node.roster.get(promoted).map(|contact| contact.who.peer_url).or_else(|| listed.member.peer_urls.first().cloned())?;
        let grant = PromotionGrant { member: id, cluster: server.cluster_id(), since };
        let request = NodeRequest::Promote { known: known.clone(), grant };
        Some(async move { (id, node.client(url).request(Some(promoted), &request).await.map(|reply| reply.response)) })
    });

    for (id, response) in join_few(requests.collect::<Vec<_>>()).await {
        let member = format_args!("{id:x}");
        match response {
            Ok(NodeResponse::Promoted { .. }) => {
                tracing::info!(%member, "a node was promoted, and has to be restarted unless it is supervised");
                informed.push(id);
            }
            Ok(response) => tracing::warn!(%member, ?response, "a node refused its promotion"),
            Err(status) => tracing::debug!(%member, error = status.message(), "failed to inform a node of its promotion"),
        }
    }
    informed
}
