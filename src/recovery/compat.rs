//! Stands in for the log summaries that releases up to 0.1.4 do not send, and for the claims that release 0.1.5 keeps outside its forks.

use crate::proto::internal::Fork;
use crate::proto::internal::fork::Consent;
use crate::proto::recovery::{LogEnd, LogSummary, ServerProfile};
use crate::raft::timeline::forks;

impl LogSummary {
    /// The summary of a log that ends at `end`, in a cluster that has replaced the `former` ones. Its forks are unknown, so all
    /// writes of those clusters count as missing.
    pub(crate) fn assumed(cluster_id: u64, end: Option<LogEnd>, former: &[u64]) -> LogSummary {
        let forks = former.iter().filter(|id| **id != cluster_id).map(|id| Fork::replacing(*id, 0, Consent::LostSuffix)).collect();
        LogSummary { cluster_id, end, last_write: end, forks, ..LogSummary::default() }
    }

    /// Reconciles the forks with the clusters that a node's record `adopts`. Releases up to 0.1.3 have restored without a timeline, and
    /// later ones have recorded a restore without `--rejoin` only there.
    pub(super) fn apply_adopted(&mut self, adopted: &[u64]) {
        for &id in adopted {
            if self.forks.iter().all(|fork| fork.cluster_id != id) {
                self.forks.push(Fork::replacing(id, 0, Consent::LostSuffix));
            }
        }
        let decided: Vec<u64> = self.forks.iter().filter(|fork| fork.decision > 0).map(|fork| fork.cluster_id).collect();
        forks::disclaim(&mut self.forks, |fork| !adopted.contains(&fork.cluster_id) && !decided.contains(&fork.cluster_id));
    }

    /// Repeats the unclaimed clusters in the list that release 0.1.5 reads.
    pub(super) fn with_separate(self) -> LogSummary {
        let separate = self.forks.iter().map(|fork| fork.cluster_id).filter(|id| self.family().all(|claimed| claimed != *id)).collect();
        LogSummary { separate, ..self }
    }

    /// Applies that list to the forks of a log summary that was received.
    pub(crate) fn without_separate(mut self) -> LogSummary {
        let separate = std::mem::take(&mut self.separate);
        forks::disclaim(&mut self.forks, |fork| separate.contains(&fork.cluster_id));
        self
    }
}

impl ServerProfile {
    /// The profile of a server whose cluster has served. It joins a successor whatever its writes, so they count as lying before
    /// any fork.
    pub(crate) fn assumed(cluster_id: u64, name: &str, former: &[u64], has_quorum: bool) -> ServerProfile {
        let end = Some(LogEnd { term: 0, index: u64::MAX });
        let log_summary =
            LogSummary { last_write: Some(LogEnd::default()), has_majority: has_quorum, ..LogSummary::assumed(cluster_id, end, former) };
        ServerProfile { cluster_id, name: name.into(), log_summary: Some(log_summary), has_quorum, ..ServerProfile::default() }
    }
}
