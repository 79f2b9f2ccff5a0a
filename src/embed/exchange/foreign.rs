//! Handles the messages of other clusters' nodes.

use tokio::time::Instant;

use super::compat;
use crate::embed::bootstrap::paxos::{ClusterView, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::cluster::record::unite;
use crate::proto::node::Report;

/// Whether the sender of a report belongs to a cluster that was restored or recovered to replace ours.
pub(super) fn is_successor(ours: &ClusterView, theirs: &Report) -> bool {
    let Some(origin) = &theirs.origin else { return false };
    raft_cluster_id(&ours.decision).is_some_and(|id| origin.adopts.contains(&id))
}

/// Handles a node of another cluster. If that cluster was restored to replace this node's cluster, this node joins it. If it is an
/// older cluster with the same JOIN list, this node's cluster becomes read-only: for good only if the older one has a quorum.
pub(super) async fn meet_foreign(node: &NodeContext, ours: &ClusterView, cluster: u128, theirs: &Report) {
    if is_successor(ours, theirs) {
        return node.depart(Departure::Superseded(cluster));
    }

    let own = node.report();
    let Some(origin) = &theirs.origin else { return };
    let is_older = own.origin.is_some_and(|own| !own.is_restored && origin.created_ms < own.created_ms);
    // Only a server proves that the older cluster still has its data.
    if !is_older || theirs.member == 0 || theirs.join_digest != own.join_digest {
        return;
    }

    let has_quorum = theirs.has_quorum.unwrap_or_else(|| compat::has_quorum(theirs));
    if !has_quorum {
        node.claims.renew(Instant::now(), cluster);
        apply_claims(node).await;
    } else if !node.record.get(|own| own.older_clusters.contains(&wire::id(cluster))) {
        tracing::error!(older = %format_args!("{cluster:032x}"), "an older cluster has the same JOIN list: this cluster is read-only now");
        node.log_failure("store the cluster record", node.record.update(|own| own.add_older_clusters(&[wire::id(cluster)])).await);
        node.apply_record();
    }
}

/// Adopts the older clusters that another node of this cluster has reported.
pub(super) async fn merge_older_clusters(node: &NodeContext, report: &Report) {
    if !report.claims.is_empty() {
        node.claims.merge(Instant::now(), &report.claims);
        apply_claims(node).await;
    }

    let has_news = || node.record.get(|own| report.older_clusters.iter().any(|older| !own.older_clusters.contains(older)));
    if node.role() == Role::Server && has_news() {
        node.log_failure("store the cluster record", node.record.update(|own| own.add_older_clusters(&report.older_clusters)).await);
        node.apply_record();
    }
}

/// Stops the writes, and stores the claimants, so that a warning outlasts their claims.
async fn apply_claims(node: &NodeContext) {
    node.apply_record();

    let before = node.record.claimants();
    let claimants: Vec<_> = node.claims.current(Instant::now()).into_iter().map(|claim| claim.cluster).collect();
    node.log_failure("store the cluster record", node.record.update_file(|file| unite(&mut file.claimants, &claimants)).await);
    if node.record.claimants() != before {
        tracing::error!(reason = node.read_only_reason(), "this cluster is read-only now");
    }
}
