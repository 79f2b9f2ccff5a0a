//! Stands in for what a server does not know or send: a standalone member without `auto` sends no log summary, and a stored timeline may
//! lack its forks. A cluster *claims* the earlier clusters that it is meant to replace; see [`forks`].

use crate::proto::internal::Fork;
use crate::proto::internal::fork::Consent;
use crate::proto::recovery::{LogEnd, LogSummary, ServerProfile};
use crate::raft::timeline::forks;

impl LogSummary {
    /// The summary of a log that ends at `end`, in a cluster that has replaced the `former` ones. The real forks are unknown, so all
    /// writes of the former clusters count as missing. In each assumed fork, the timeline id 0 stands for all timelines of a cluster.
    pub(crate) fn assumed(cluster_id: u64, end: Option<LogEnd>, former: &[u64]) -> LogSummary {
        let forks = former.iter().filter(|id| **id != cluster_id).map(|id| Fork::replacing(*id, 0, Consent::LostSuffix)).collect();
        LogSummary { cluster_id, end, last_write: end, forks, ..LogSummary::default() }
    }

    /// Makes the claims agree with `adopted`, the ids of the clusters that this cluster replaces. An embedded node has these ids in the
    /// field `adopts` of its file `cluster-record`.
    ///
    /// Adds a claim for each adopted cluster without a fork, as in data that was restored without a timeline. Withdraws claims on clusters
    /// that are neither adopted nor decided on by a recovery, because in data of 0.1.4 and 0.1.5 all forks look like claims, and only
    /// `adopts` records whether the restore had `--rejoin`.
    pub(super) fn apply_adopted(&mut self, adopted: &[u64]) {
        for &id in adopted {
            if self.forks.iter().all(|fork| fork.cluster_id != id) {
                self.forks.push(Fork::replacing(id, 0, Consent::LostSuffix));
            }
        }
        // Only a recovery sets a fork's `decision` number.
        let decided: Vec<u64> = self.forks.iter().filter(|fork| fork.decision > 0).map(|fork| fork.cluster_id).collect();
        forks::disclaim(&mut self.forks, |fork| !adopted.contains(&fork.cluster_id) && !decided.contains(&fork.cluster_id));
    }
}

impl ServerProfile {
    /// A stand-in profile for a server that sends none, and whose cluster has served. Such a server joins a successor regardless of its own
    /// writes. The profile therefore has its last write at entry 0, which every successor contains. The
    /// [recovery rule](super::rule) then finds no loss.
    pub(crate) fn assumed(cluster_id: u64, name: &str, former: &[u64], has_quorum: bool) -> ServerProfile {
        // The real end is unknown. This placeholder makes `has_served` true.
        let end = Some(LogEnd { term: 0, index: u64::MAX });
        let log_summary =
            LogSummary { last_write: Some(LogEnd::default()), has_majority: has_quorum, ..LogSummary::assumed(cluster_id, end, former) };
        ServerProfile { cluster_id, name: name.into(), log_summary: Some(log_summary), has_quorum, ..ServerProfile::default() }
    }
}
