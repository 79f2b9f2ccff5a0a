//! A model for tests: generates all small trees of timelines, and tracks which writes each copy really has.

use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, TimelinePoint};
use crate::proto::recovery::{LogEnd, LogSummary};
use crate::raft::timeline::forks;

/// One timeline up to some entry.
#[derive(Clone, Debug)]
pub(super) struct Replica {
    pub log_summary: LogSummary,
    /// One bit for each write, including the writes inherited from ancestors.
    pub writes: u32,
}

/// The replicas of each timeline, from the shortest to the longest. A timeline comes after its parent.
pub(super) type Tree = Vec<Vec<Replica>>;

impl Replica {
    /// A new cluster after its first election.
    pub fn bootstrap(cluster_id: u64) -> Replica {
        let end = Some(LogEnd { term: 1, index: 1 });
        Replica { log_summary: LogSummary { cluster_id, timeline: cluster_id, end, ..LogSummary::default() }, writes: 0 }.append(2, false)
    }

    pub fn append(&self, term: u64, is_write: bool) -> Replica {
        let mut next = self.clone();
        let index = self.log_summary.end.unwrap().index + 1;
        next.log_summary.end = Some(LogEnd { term, index });
        next.log_summary.committed = index;
        if is_write {
            next.log_summary.last_write = next.log_summary.end;
            next.writes |= 1 << (self.log_summary.cluster_id * 6 + index);
        }
        next
    }

    /// A cluster that was restored from this replica, after its first election.
    pub fn restore(&self, cluster_id: u64, consent: Consent, decided: &[Fork]) -> Replica {
        let LogSummary { cluster_id: parent, timeline, end, .. } = self.log_summary;
        let LogEnd { term, index } = end.unwrap();
        let fork = Fork::at(TimelinePoint::at_entry(parent, timeline, 0, index), term, consent);
        let forks = forks::merged(&[&[fork], decided, &self.log_summary.forks]);
        Replica { log_summary: LogSummary { forks, ..Replica::bootstrap(cluster_id).log_summary }, writes: self.writes }
    }

    pub fn has_all_of(&self, other: &Replica) -> bool {
        other.writes & !self.writes == 0
    }

    /// The broadest consent in this replica's forks from the cluster of `other`.
    pub fn consent_about(&self, other: &Replica) -> Option<Consent> {
        self.log_summary.forks.iter().filter(|fork| fork.cluster_id == other.log_summary.cluster_id).map(Fork::consent).max()
    }
}

/// All trees with this many timelines. The root has two entries after its election, and the others one. Each entry may be a write, the
/// root's last entry may be of a later term, and a timeline may fork from any entry with any consent.
pub(super) fn trees(timelines: u64) -> Vec<Tree> {
    let mut all = Vec::new();
    if timelines == 1 {
        for variant in 0..8 {
            let first = Replica::bootstrap(1);
            let second = first.append(2, variant & 1 != 0);
            let third = second.append(2 + variant / 4, variant & 2 != 0);
            all.push(vec![vec![first, second, third]]);
        }
        return all;
    }

    for tree in trees(timelines - 1) {
        for parent in tree.iter().flatten() {
            for consent in [Consent::None, Consent::LostSuffix, Consent::All] {
                let restored = parent.restore(timelines, consent, &[]);
                let with_child = |is_write| [&tree[..], &[vec![restored.clone(), restored.append(2, is_write)]]].concat();
                all.extend([false, true].map(with_child));
            }
        }
    }
    all
}
