//! Handles the messages of other clusters' nodes.

use crate::embed::bootstrap::paxos::ClusterView;
use crate::embed::bootstrap::wire;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::member::raft_cluster_id;
use crate::proto::node::Report;

/// Handles a node of another cluster. If that cluster was restored to replace this node's cluster, this node joins it. If it is an
/// older cluster with the same JOIN list, this node's cluster becomes read-only.
pub(super) async fn meet_foreign(node: &NodeContext, ours: &ClusterView, cluster: u128, theirs: &Report) {
    let (own, Some(origin)) = (node.report(), &theirs.origin) else { return };
    if raft_cluster_id(&ours.decision).is_some_and(|id| origin.adopts.contains(&id)) {
        return node.depart(Departure::Superseded(cluster));
    }
    let is_older = own.origin.is_some_and(|own| !own.is_restored && origin.created_ms < own.created_ms);
    // Only a server proves that the older cluster still has its data.
    if is_older
        && theirs.member != 0
        && theirs.join_digest == own.join_digest
        && !node.record.get(|own| own.older_clusters.contains(&wire::id(cluster)))
    {
        tracing::error!(older = %format_args!("{cluster:032x}"), "an older cluster has the same JOIN list: this cluster is read-only now");
        node.log_failure("store the cluster record", node.record.update(|own| own.add_older_clusters(&[wire::id(cluster)])).await);
        node.apply_record();
    }
}
