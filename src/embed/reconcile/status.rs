//! Tracks the automatic replacement of dead servers by promoted client nodes, for the health report and the metrics.

use std::sync::Mutex;
use std::time::Duration;

use super::state::ObservedServer;
use crate::embed::bootstrap::paxos::NodeId;
use crate::telemetry::metrics::node::ReplacementFigures;
use crate::util::sync::lock;

/// Counts the replacements that this node has begun as leader. The counts survive a change of the node's role.
#[derive(Debug, Default)]
pub(in crate::embed) struct ReplacementStatus {
    /// The setting `KV_REPLACE_AFTER`, if it is set.
    after: Option<Duration>,
    counts: Mutex<Counts>,
}

#[derive(Clone, Debug, Default)]
struct Counts {
    begun: u64,
    failed: u64,
    /// A server that is due for replacement but that no client can replace, and the reasons why the clients were refused.
    wanted: Option<(String, Vec<String>)>,
    /// The client that this node has last promoted, or may have promoted, and its member id once the membership shows it.
    last: Option<(NodeId, Option<u64>)>,
}

impl ReplacementStatus {
    pub fn new(after: Option<Duration>) -> ReplacementStatus {
        ReplacementStatus { after, counts: Mutex::default() }
    }

    /// The figures for the health report; null without `KV_REPLACE_AFTER`. See [`Node::health_json`](crate::embed::Node::health_json).
    pub fn to_json(&self) -> serde_json::Value {
        let Some(after) = self.after else { return serde_json::Value::Null };
        let Counts { begun, failed, wanted, .. } = lock(&self.counts).clone();
        let wanted = wanted.map(|(server, refused)| serde_json::json!({ "server": server, "refused": refused }));
        serde_json::json!({ "afterSeconds": after.as_secs_f64(), "begun": begun, "failed": failed, "wanted": wanted })
    }

    /// Records an attempt to promote `client` in place of a server. The attempt's outcome may be unknown, so it counts as begun only once
    /// the membership shows the new member.
    pub(super) fn attempted(&self, client: NodeId) {
        lock(&self.counts).last = Some((client, None));
    }

    /// Stores `wanted`, and looks up the progress of the last promotion in `servers`, the current membership. Returns the figures; `None`
    /// without `KV_REPLACE_AFTER`.
    pub(super) fn update(&self, servers: &[ObservedServer], wanted: Option<(String, Vec<String>)>) -> Option<ReplacementFigures> {
        let mut counts = lock(&self.counts);
        if counts.wanted.is_none()
            && let Some((server, refused)) = &wanted
        {
            tracing::warn!(server, ?refused, "a server is due for replacement, and no client can replace it");
        }
        counts.wanted = wanted;

        if let Some((client, member)) = counts.last {
            // Find the client's member: by its id if that is known, and otherwise by its node. A node that takes the place of its own
            // former member has two members. Pick the new one, which is not established: it does not vote yet, or still lacks the data.
            let own = servers.iter().filter(|server| server.node == Some(client) && member.is_none_or(|member| member == server.member));
            let found = own.min_by_key(|server| server.is_established());
            match (member, found) {
                // The membership does not show the promotion yet.
                (None, None) => {}
                // The member was seen, and has disappeared before it was established.
                (Some(_), None) => {
                    tracing::warn!(
                        "failed to replace a dead server: the promoted client has not started, has not caught up, or was removed"
                    );
                    counts.failed += 1;
                    counts.last = None;
                }
                // Count the promotion when it is first seen, and follow it until the member votes and has the data.
                (_, Some(server)) => {
                    counts.begun += u64::from(member.is_none());
                    counts.last = (!server.is_established()).then_some((client, Some(server.member)));
                }
            }
        }

        self.after.map(|_| ReplacementFigures { begun: counts.begun, failed: counts.failed, is_wanting: counts.wanted.is_some() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::Stage;
    use super::super::tests::server;
    use super::*;

    #[test]
    fn replacement_counts_once_the_membership_shows_it() {
        use Stage::{Promoted, Voter};
        let status = ReplacementStatus::new(Some(Duration::from_secs(180)));
        let counts = |stage: Option<Stage>| {
            let servers: Vec<_> = stage.map(|stage| ObservedServer { stage, ..server(4) }).into_iter().collect();
            status.update(&servers, None).map(|figures| (figures.begun, figures.failed)).unwrap()
        };
        assert_eq!(counts(Some(Promoted)), (0, 0), "an operator's promotion does not count");
        status.attempted(NodeId(4));
        assert_eq!([Some(Promoted), Some(Promoted), None, None].map(counts), [(1, 0), (1, 0), (1, 1), (1, 1)]);
        status.attempted(NodeId(4));
        assert_eq!([Some(Promoted), Some(Voter), None].map(counts), [(2, 1); 3]);
        // The outcome was unknown, and the membership shows the client only when it already votes.
        status.attempted(NodeId(4));
        assert_eq!([None, Some(Voter), None].map(counts), [(2, 1), (3, 1), (3, 1)]);
    }

    #[test]
    fn health_shows_the_server_to_be_replaced() {
        assert!(ReplacementStatus::default().to_json().is_null());
        let status = ReplacementStatus::new(Some(Duration::from_secs(180)));
        status.update(&[], Some(("n3 (abc)".into(), vec!["Unreachable".into()])));
        let wanted = serde_json::json!({ "server": "n3 (abc)", "refused": ["Unreachable"] });
        assert_eq!(status.to_json(), serde_json::json!({ "afterSeconds": 180.0, "begun": 0, "failed": 0, "wanted": wanted }));
    }
}
