//! Handles the messages of other clusters' nodes.
//!
//! A restored cluster may replace earlier clusters. It is then their *successor*, and together they are a *family*. The
//! [rule](crate::recovery::rule) decides between two clusters that are of one family, or [list each other](are_listed_together). It
//! compares summaries of their logs, and yields a verdict. A server's *arbiter* applies the rule, and stores the verdicts. The verdict
//! `Apart` means that neither cluster affects the other, and `Join` that this node gives up its cluster for the other.
//!
//! A cluster that has started empty may have been created by mistake. So it becomes read-only if it meets an older cluster with the same
//! `JOIN` list, even though the verdict is `Apart`. If the older cluster has a quorum, writes stay blocked until an operator resumes them.
//! Without a quorum, the older cluster only has a *claim*, which blocks writes until its servers and clients fall silent.
//!
//! A *report* is a node's description of itself. A `member` id of 0 in it means that the sender is a client.

use futures_util::future::join_all;
use tokio::time::Instant;

use super::copies::identify;
use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::record::unite;
use crate::proto::node::Report;
use crate::proto::recovery::{LogSummary, ServerProfile};
use crate::recovery::rule::{self, Meeting, Verdict};

/// Applies the [rule](crate::recovery::rule) to another cluster, whose id is `cluster`. One of its nodes has sent `report`, and the profile
/// `theirs`, which has the summary of its log. If this node is to join that cluster, records a departure, which ends the node's role.
pub(super) async fn apply_rule(node: &NodeContext, ours: &ClusterView, cluster: u128, theirs: &ServerProfile, report: &Report) -> Verdict {
    // A client only relays its server's log summary, which may be outdated. So a client's message counts only if its cluster is a successor
    // of this node's cluster.
    let own = node.profile();
    let is_successor = theirs.log_summary.iter().flat_map(LogSummary::family).any(|id| id == own.cluster_id);
    if report.member == 0 && !is_successor {
        return Verdict::Apart;
    }

    if is_foreign_self_restore(node, theirs, report).await {
        return Verdict::Apart;
    }

    // A server's arbiter decides. A client has no arbiter, and applies the rule as a server without data would.
    let (verdict, leaves) = match node.recovery.arbiter() {
        Some(arbiter) => {
            let verdict = arbiter.meet(theirs, are_listed_together(&node.report(), report)).await;
            // `Abandon` means that this restored cluster must never serve, because the other cluster still runs. Like `Join`, it makes the
            // server leave. `must_leave` rules out a server that has already abandoned a manual restore: it may be a spare machine for
            // trial restores, and must not join the running cluster.
            (verdict, matches!(verdict, Verdict::Join(_) | Verdict::Abandon) && arbiter.must_leave())
        }
        None => {
            let without_data = LogSummary { cluster_id: own.cluster_id, ..LogSummary::default() };
            let verdict = verdict_of(Some(&without_data), theirs);
            (verdict, matches!(verdict, Verdict::Join(_)) && !has_staying_server(node, ours, theirs).await)
        }
    };
    if leaves {
        node.depart(Departure::Superseded(cluster));
    }
    verdict
}

/// Whether one of two clusters only looks like the other's successor, because it has restored itself from a copy of the other's backups,
/// as a staging cluster does. That holds if they do not list each other, and the original's backup store has no backup of the restored one.
pub(super) async fn is_foreign_self_restore(node: &NodeContext, theirs: &ServerProfile, report: &Report) -> bool {
    !are_listed_together(&node.report(), report) && node.recovery.rebuilder.sources.is_foreign_self_restore(&node.profile(), theirs).await
}

/// Whether two nodes count as listing each other, in which case the rule applies even if their clusters are not of one family. They do if
/// they have the same JOIN list, and the younger cluster was restored. A younger cluster that has started empty becomes read-only instead;
/// see [`meet_foreign`].
fn are_listed_together(own: &Report, theirs: &Report) -> bool {
    let younger = own.origin.iter().chain(&theirs.origin).max_by_key(|origin| (origin.created_ms, origin.is_restored));
    own.join_digest == theirs.join_digest && younger.is_some_and(|origin| origin.is_restored)
}

fn verdict_of(own: Option<&LogSummary>, theirs: &ServerProfile) -> Verdict {
    own.zip(theirs.log_summary.as_ref()).map_or(Verdict::Apart, |(own, other)| rule::meet(own, other, Meeting::default()))
}

/// Whether one of this client's servers answers, and would not join the successor. The client then stays too, because the successor may
/// lack writes, and the embedding program must not see older data before an operator has chosen the successor.
async fn has_staying_server(node: &NodeContext, ours: &ClusterView, successor: &ServerProfile) -> bool {
    let asked: Vec<_> = ours.servers.iter().map(|server| identify(node, &server.peer_url)).collect();
    let mut found = join_all(asked).await.into_iter().flatten();
    found.any(|server| {
        let is_ours = server.is_of(ours) && server.report.member != 0;
        is_ours
            && !matches!(verdict_of(server.report.profile.and_then(|profile| profile.log_summary).as_ref(), successor), Verdict::Join(_))
    })
}

/// Adopts the verdicts that another server of this cluster has reported.
pub(super) async fn adopt_verdicts(node: &NodeContext, report: &Report) {
    let is_from_server = report.member != 0;
    if is_from_server
        && let Some(arbiter) = node.recovery.arbiter()
        && let Some(profile) = &report.profile
    {
        // The flag is irrelevant here, because both servers belong to one cluster.
        let are_listed_together = false;
        arbiter.meet(profile, are_listed_together).await;
    }
}

/// Handles a node of another cluster. Applies the rule first. If the verdict is `Apart`, this node's cluster may still become read-only, as
/// the module docs describe.
pub(super) async fn meet_foreign(node: &NodeContext, ours: &ClusterView, who: &NodeInfo, cluster: u128, theirs: &Report) {
    let Some(profile) = &theirs.profile else { return };
    let verdict = apply_rule(node, ours, cluster, profile, theirs).await;
    // A *rival* is a cluster from which this one has diverged. Remember its nodes: a recovery must find them, and `JOIN` may lack them.
    if node.profile().rivals.iter().any(|rival| rival.cluster_id() == profile.cluster_id) {
        node.rivals.note(who.clone(), theirs.clone());
    }
    if verdict != Verdict::Apart {
        return;
    }

    // The rule leaves the clusters apart. But if this cluster started empty, and the other is older, this cluster may have been created by
    // mistake. An `origin` says when a cluster was created, and whether by a restore.
    let own = node.report();
    let Some(origin) = &theirs.origin else { return };
    let is_older = own.origin.is_some_and(|own| !own.is_restored && origin.created_ms < own.created_ms);
    if !is_older || theirs.join_digest != own.join_digest {
        return;
    }

    // A client shows that there was a cluster, but not that it still runs.
    if theirs.member == 0 || !theirs.has_quorum() {
        // The older cluster gets a claim, which expires unless further messages renew it.
        node.claims.renew(Instant::now(), cluster);
        apply_claims(node).await;
    } else if !node.record.get(|own| own.older_clusters.contains(&wire::id(cluster))) {
        // An entry in the record's `older_clusters` does not expire. `apply_record` stops the writes.
        tracing::error!(older = %format_args!("{cluster:032x}"), "an older cluster has the same JOIN list: this cluster is read-only now");
        node.log_failure("store the cluster record", node.record.update(|own| own.add_older_clusters(&[wire::id(cluster)])).await);
        node.apply_record();
    }
}

/// Adopts the older clusters that another node of this cluster has reported: those without a quorum as claims, and, on a server, those with
/// a quorum as entries of the cluster record.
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

/// Stops the writes. Also stores the ids of the claiming clusters, so that a warning remains after their claims have expired.
async fn apply_claims(node: &NodeContext) {
    node.apply_record();

    let before = node.record.claimants();
    let claimants: Vec<_> = node.claims.current(Instant::now()).into_iter().map(|claim| claim.cluster).collect();
    node.log_failure("store the cluster record", node.record.update_file(|file| unite(&mut file.claimants, &claimants)).await);
    if node.record.claimants() != before {
        tracing::error!(reason = node.read_only_reason(), "this cluster is read-only now");
    }
}
