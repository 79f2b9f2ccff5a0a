//! Fills the gaps in the *reports* of earlier releases. A report is a node's description of itself. Releases 0.1.0 and 0.1.1 send none, and
//! the reports of some later releases lack fields.

use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo};
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::placement::DEFAULT_PRIORITY;
use crate::proto::node::Report;
use crate::proto::recovery::{LogSummary, ServerProfile};

/// The assessment of a server of release 0.1.3 that has no quorum.
const RELEASED_NO_QUORUM: &str = "this server reaches no quorum";

/// The report to record for a node of 0.1.0 or 0.1.1. Its `version` is empty.
///
/// A node of those releases announces itself only if it accepts a promotion or is a server. A response, for which `view` is set, does not
/// say whether it accepts a promotion, so the report from its last announcement is kept.
pub(super) fn assumed_report(node: &NodeContext, who: &NodeInfo, view: Option<&ClusterView>) -> Report {
    match node.roster.get(who.node) {
        Some(before) if before.report.version.is_empty() && view.is_some() => before.report,
        _ => Report { leader_priority: DEFAULT_PRIORITY, accepts_promotion: view.is_none(), ..Report::default() },
    }
}

/// Whether a server whose report lacks `has_quorum` has a quorum. 0.1.3 tells by its assessment; 0.1.2 sends none, and counts as having no
/// quorum.
pub(super) fn has_quorum(server: &Report) -> bool {
    server.assessment.as_ref().is_some_and(|assessment| assessment.pending != RELEASED_NO_QUORUM)
}

/// The profile in a report: the facts about the sender's cluster that the recovery rule compares. Releases up to 0.1.4 send no profile,
/// only the ids of the clusters that their cluster replaces, so a stand-in is built from those ids.
pub(super) fn profile(who: &NodeInfo, view: Option<&ClusterView>, report: &Report) -> ServerProfile {
    // For release 0.1.5, a sender also lists in `separate` the earlier clusters that its own cluster does not replace. Move that
    // information into the forks, which describe the cluster's ancestry.
    let received = |profile: ServerProfile| ServerProfile { log_summary: profile.log_summary.map(LogSummary::without_separate), ..profile };
    report.profile.clone().map(received).unwrap_or_else(|| {
        let cluster_id = view.and_then(|view| raft_cluster_id(&view.decision)).unwrap_or(0);
        let former = report.origin.as_ref().map_or(&[][..], |origin| &origin.adopts);
        ServerProfile::assumed(cluster_id, &who.name, former, report.member != 0 && report.has_quorum.unwrap_or_else(|| has_quorum(report)))
    })
}
