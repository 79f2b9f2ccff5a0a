//! How backups relate to each other through their [timelines](crate::raft::timeline), and which of them is the latest. All of it is pure.
//!
//! ```text
//! A   r10 ── r20 ── r30          A's r20 was restored as B, while the store had r30
//!             └ B   r1020        the latest is B's r1020
//! A   … ── r40                   A went on after B began, as after a rehearsal: there is no latest
//! C   r1                         the disks were lost, and the cluster started empty: there is no latest
//! ```
//!
//! # Invariants
//! - Removing a backup needs proof that it is an [ancestor](Lineage::descends_from) of a newer one. Choosing one to restore destroys
//!   nothing, and needs only the absence of [doubt](Lineage::supersedes).
//! - A clock never chooses between different states. It can only raise doubt about backups without a timeline id.

use std::collections::BTreeMap;

use super::store::BackupInfo;
use crate::proto::internal::TimelinePoint;

#[cfg(test)]
mod tests;

/// A backup's place among the timelines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lineage {
    pub point: TimelinePoint,
    /// For each earlier timeline, the last point that the backup's timeline contains or replaces.
    pub predecessors: Vec<TimelinePoint>,
    /// The incarnations of the members. They identify a cluster in backups without a timeline id; a sole member records none.
    pub incarnations: Vec<u64>,
}

impl Lineage {
    /// Whether `earlier` is provably an earlier or equal state of this backup's timeline. `is_cluster_unique` says that the cluster's id
    /// was drawn at random.
    pub fn descends_from(&self, earlier: &Lineage, is_cluster_unique: bool) -> bool {
        let is_same_timeline = match earlier.point.timeline {
            0 => is_cluster_unique || self.shares_member(earlier),
            id => id == self.point.timeline,
        };
        let is_earlier = earlier.point.order() <= self.point.order() && earlier.point.index <= self.point.index;
        earlier.point.cluster_id == self.point.cluster_id && is_same_timeline && is_earlier
    }

    /// Whether this backup takes the place of `earlier`: it has all of its writes, or an operator has restored another state instead.
    pub fn supersedes(&self, earlier: &Lineage) -> bool {
        let own = &self.point;
        let other = &earlier.point;
        if own.cluster_id == other.cluster_id && (own.timeline == 0 || other.timeline == 0) {
            if !self.incarnations.is_empty() && !earlier.incarnations.is_empty() {
                return self.shares_member(earlier) && other.order() <= own.order();
            }
            if own.timeline == 0 {
                // A later backup with a lower revision suggests that the cluster started again.
                return other.order() <= own.order() && other.created_ms <= own.created_ms;
            }
        }
        self.points().any(|point| point.reaches(other))
    }

    /// Whether both backups stem from one bootstrap, as far as they show.
    fn is_related(&self, other: &Lineage) -> bool {
        let is_shared = |point: &TimelinePoint| point.timeline != 0 && other.points().any(|theirs| theirs.key() == point.key());
        self.points().any(is_shared) || self.supersedes(other) || other.supersedes(self)
    }

    fn points(&self) -> impl Iterator<Item = &TimelinePoint> {
        std::iter::once(&self.point).chain(&self.predecessors)
    }

    fn shares_member(&self, other: &Lineage) -> bool {
        self.incarnations.iter().any(|incarnation| other.incarnations.contains(incarnation))
    }
}

/// The backups whose lineage could be read, each with it.
pub(super) fn readable(backups: &[BackupInfo]) -> impl Iterator<Item = (&BackupInfo, &Lineage)> {
    backups.iter().filter_map(|backup| Some((backup, backup.lineage.as_ref()?)))
}

/// The last backup of each timeline.
fn ends<'a>(backups: impl Iterator<Item = (&'a BackupInfo, &'a Lineage)>) -> Vec<(&'a BackupInfo, &'a Lineage)> {
    let mut ends = BTreeMap::new();
    for (backup, lineage) in backups {
        let end = ends.entry(lineage.point.key()).or_insert((backup, lineage));
        if lineage.point.reaches(&end.1.point) {
            *end = (backup, lineage);
        }
    }
    ends.into_values().collect()
}

/// The points that a restore of `source` replaces: the ends of the related timelines in the store.
pub(super) fn replaced_by(source: &Lineage, stored: &[BackupInfo]) -> Vec<TimelinePoint> {
    let related = readable(stored).filter(|(_, lineage)| source.is_related(lineage));
    ends(related).into_iter().map(|(_, end)| end.point).collect()
}

/// Why a store has no latest backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Doubt<'a> {
    Empty,
    /// This backup may be the latest, but its beginning cannot be read.
    Unreadable(&'a BackupInfo),
    /// None of these backups supersedes all the others.
    Diverged(Vec<&'a BackupInfo>),
}

/// The backup that supersedes all others.
pub(super) fn latest(backups: &[BackupInfo]) -> Result<&BackupInfo, Doubt<'_>> {
    let ends = ends(readable(backups));
    let found = ends.iter().find(|(_, end)| readable(backups).all(|(_, other)| end.supersedes(other)));
    let found = found.map(|(backup, _)| *backup);
    if found.is_none() && !ends.is_empty() {
        return Err(Doubt::Diverged(candidates(backups, &ends)));
    }

    // The name of an unreadable backup still tells its revision.
    let unreadable = backups.iter().filter(|backup| backup.lineage.is_none()).max_by_key(|backup| backup.revision);
    match unreadable {
        Some(unreadable) if found.is_none_or(|found| found.revision < unreadable.revision) => Err(Doubt::Unreadable(unreadable)),
        _ => found.ok_or(Doubt::Empty),
    }
}

/// The backups between which an operator has to choose.
fn candidates<'a>(backups: &'a [BackupInfo], all_ends: &[(&'a BackupInfo, &'a Lineage)]) -> Vec<&'a BackupInfo> {
    let is_open = |lineage: &Lineage| !all_ends.iter().any(|(_, end)| *end != lineage && end.supersedes(lineage));
    // Backups without an id may stem from several bootstraps, so their timeline has a second open end.
    let is_end = |lineage: &Lineage| all_ends.iter().any(|(_, end)| *end == lineage);
    let open = readable(backups).filter(|(_, lineage)| is_open(lineage));
    let (first, second): (Vec<_>, Vec<_>) = open.partition(|(_, lineage)| is_end(lineage));
    first.into_iter().chain(ends(second.into_iter())).map(|(backup, _)| backup).collect()
}
