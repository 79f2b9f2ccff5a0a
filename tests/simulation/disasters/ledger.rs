//! The record of a run: the acknowledged writes, the disks that have them, and the losses to which the operator has agreed.
//!
//! A cluster id and a revision identify a write, except in a [reverted](Ledger::reverted) cluster. The writes of bystanders are left out.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use quorate::backup::BUMP_REVISION;

/// The Raft id of a cluster.
pub type ClusterId = u64;

/// The serial number of a disk.
pub type DiskId = usize;

/// The last revision of each cluster that a disk or the backup store has.
#[derive(Default)]
pub struct Holdings(BTreeMap<ClusterId, i64>);

impl Holdings {
    pub fn add(&mut self, cluster: ClusterId, revision: i64) {
        let last = self.0.entry(cluster).or_default();
        *last = revision.max(*last);
    }

    pub fn has(&self, cluster: ClusterId, revision: i64) -> bool {
        self.0.get(&cluster).is_some_and(|last| *last >= revision)
    }
}

pub struct Write {
    pub key: String,
    pub host: usize,
    pub cluster: ClusterId,
    pub revision: i64,
    pub sent: Duration,
    /// Whether the operator has agreed to its loss, or an earlier round has accounted for that.
    pub is_given_up: bool,
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (cluster {:x}, revision {}, host {}, at {:.1?})", self.key, self.cluster, self.revision, self.host, self.sent)
    }
}

/// A linearizable read or a renewal that a server has answered.
pub struct Answer {
    pub request: &'static str,
    pub host: usize,
    pub cluster: ClusterId,
    pub sent: Duration,
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (cluster {:x}, host {}, at {:.1?})", self.request, self.cluster, self.host, self.sent)
    }
}

/// A deliberate rollback.
pub struct Rollback {
    pub from: ClusterId,
    pub to: ClusterId,
    pub at: Duration,
    pub revision: i64,
}

#[derive(Default)]
pub struct Ledger {
    pub writes: Vec<Write>,
    pub answers: Vec<Answer>,
    /// The clusters that are known to have started either empty or from a restore.
    pub classified: BTreeSet<ClusterId>,
    /// The clusters that have started empty while a working store had the backups of an earlier one.
    pub beside_backups: BTreeSet<ClusterId>,
    pub disks: BTreeMap<DiskId, Holdings>,
    /// The time at which each cluster's first server has run.
    pub births: BTreeMap<ClusterId, Duration>,
    /// The revisions that each cluster has reported as saved, each with the time of its first report.
    pub saved: BTreeMap<ClusterId, BTreeMap<i64, Duration>>,
    /// The clusters that have run while an empty directory stood in for the store. Their backups vanish with it.
    pub misled: BTreeSet<ClusterId>,
    /// The last time at which a host had no working store.
    pub store_faulty_at: Duration,
    /// The last time at which a server of each cluster was killed before the sides had met.
    pub killed_at: BTreeMap<ClusterId, Duration>,
    /// The periods from a meeting of all sides to the next disaster or remedy.
    pub meetings: Vec<Range<Duration>>,
    pub rollbacks: Vec<Rollback>,
    /// The clusters that the operator has seen as sides, and has chosen against.
    pub rejected: BTreeSet<ClusterId>,
    /// The last time at which each cluster has claimed the place of those before it: as a successor, or as the side that `recover` keeps.
    pub claims: BTreeMap<ClusterId, Duration>,
    /// The clusters to which a write was sent, whatever its outcome.
    pub written: BTreeSet<ClusterId>,
    /// The copies and the strangers.
    pub bystanders: BTreeSet<ClusterId>,
    /// A cluster whose machines were all reverted to snapshots.
    pub reverted: Option<ClusterId>,
}

impl Ledger {
    pub fn is_on(&self, disks: &[DiskId], write: &Write) -> bool {
        disks.iter().filter_map(|disk| self.disks.get(disk)).any(|disk| disk.has(write.cluster, write.revision))
    }

    /// The keys that a cluster has acknowledged itself.
    pub fn keys_of(&self, cluster: ClusterId) -> BTreeSet<String> {
        self.writes.iter().filter(|write| write.cluster == cluster).map(|write| write.key.clone()).collect()
    }

    /// Records the operator's consent to the loss of all writes so far, except for these.
    pub fn give_up_all_but(&mut self, kept: &BTreeSet<String>) {
        self.give_up_among_first(self.writes.len(), kept);
    }

    /// As [`give_up_all_but`](Self::give_up_all_but), for the first `count` writes.
    pub fn give_up_among_first(&mut self, count: usize, kept: &BTreeSet<String>) {
        for write in &mut self.writes[..count] {
            write.is_given_up |= !kept.contains(&write.key);
        }
    }

    pub fn is_rolled_back(&self, write: &Write) -> bool {
        self.rollbacks.iter().any(|rollback| rollback.from == write.cluster && rollback.revision < write.revision)
    }

    /// Whether a cluster was restored or recovered, or may have a write.
    pub fn has_data(&self, cluster: ClusterId) -> bool {
        self.claims.contains_key(&cluster) || self.written.contains(&cluster)
    }

    /// Whether a cluster has started empty, and has acknowledged no write.
    pub fn is_empty(&self, cluster: ClusterId) -> bool {
        !self.claims.contains_key(&cluster) && self.writes.iter().all(|write| write.cluster != cluster)
    }

    /// A cluster that has claimed the place of this one, and has writes. A side that the operator has chosen may have inherited them.
    pub fn successor_with_writes(&self, cluster: ClusterId) -> Option<ClusterId> {
        let born = self.births.get(&cluster)?;
        let mut later = self.claims.iter().filter(|(other, at)| **other != cluster && *at > born).map(|(other, _)| *other);
        later.find(|other| self.written.contains(other) || self.rejected.contains(&cluster))
    }

    /// The first write of each cluster that a restore or a recovery has made.
    pub fn first_writes_of_successors(&self) -> Vec<&Write> {
        let mut seen = BTreeSet::new();
        self.writes.iter().filter(|write| write.revision.unsigned_abs() > BUMP_REVISION && seen.insert(write.cluster)).collect()
    }
}
