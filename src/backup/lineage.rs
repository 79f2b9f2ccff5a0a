//! Finds the latest backup of a store, and those that a restore replaces, by their [ancestry](super::ancestry). All of it is pure.
//!
//! ```text
//! A   r10 ── r20 ── r30          A's r20 was restored as B, while the store had r30
//!             └ B   r1020        the latest is B's r1020
//! A   … ── r40                   A went on after B began, as after a rehearsal: there is no latest
//! C   r1                         the disks were lost, and the cluster started empty: there is no latest
//! ```

use std::collections::BTreeMap;
use std::time::SystemTime;

use super::ancestry::{Lineage, is_decided_over};
use super::store::BackupInfo;
use crate::proto::internal::{Fork, TimelinePoint};

#[cfg(test)]
mod tests;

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

/// The points that a restore of `source` replaces: the ends of the related timelines in the store, and of the clusters that the operator
/// has `given_up`.
pub(super) fn replaced_by(source: &Lineage, stored: &[BackupInfo], given_up: &[u64]) -> Vec<TimelinePoint> {
    let replaced = readable(stored).filter(|(_, lineage)| source.is_related(lineage) || given_up.contains(&lineage.point.cluster_id));
    ends(replaced).into_iter().map(|(_, end)| end.point).collect()
}

/// A running cluster, as one of its servers knows it.
pub(super) struct LiveCluster<'a> {
    pub id: u64,
    /// The forks of its timeline. They show an operator's choice of a side before any backup does.
    pub forks: &'a [Fork],
    /// The time of its bootstrap or restore, if that is recorded.
    pub created: Option<SystemTime>,
    pub server_started: SystemTime,
}

/// The last backup of another cluster, which may have writes that the live one lacks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RivalBackup<'a> {
    /// Of a successor, or of a predecessor that went on.
    Related(&'a BackupInfo),
    /// Of an unrelated cluster that may have [stood in](has_stood_in) for the live one.
    Interim(&'a BackupInfo),
}

/// Finds the rival of a cluster among the backups. A related one comes first, because it is certain.
pub(super) fn rival_of<'a>(live: &LiveCluster<'_>, backups: &'a [BackupInfo]) -> Option<RivalBackup<'a>> {
    let (own, mut others): (Vec<_>, Vec<_>) = ends(readable(backups)).into_iter().partition(|(_, end)| end.point.cluster_id == live.id);
    others.retain(|(_, other)| !is_decided_over(live.forks, &other.point) && !own.iter().any(|(_, end)| end.supersedes(other)));
    let last_of = |is_meant: &dyn Fn(&Lineage) -> bool| {
        others.iter().filter(|(_, other)| is_meant(other)).map(|(backup, _)| *backup).max_by_key(|backup| backup.revision)
    };

    // A successor may have pruned all backups of this cluster.
    let is_successor = |other: &Lineage| other.forks.iter().any(|fork| fork.cluster_id == live.id);
    let related = last_of(&|other| is_successor(other) || own.iter().any(|(_, end)| end.is_related(other)));
    related
        .map(RivalBackup::Related)
        .or_else(|| last_of(&|other| has_stood_in(other.point.cluster_id, live, backups)).map(RivalBackup::Interim))
}

/// Whether the `other` cluster seems to have run only during an outage of the live one, as after an empty start below late disks. It has
/// no common ancestor, so only the times tell it from a neighbour. That is good enough for a warning.
fn has_stood_in(other: u64, live: &LiveCluster<'_>, backups: &[BackupInfo]) -> bool {
    let times = |cluster_id: u64| backups.iter().filter(move |backup| backup.cluster_id == Some(cluster_id)).map(|backup| backup.created);
    let (Some(first), Some(last)) = (times(other).min(), times(other).max()) else { return false };

    // The backups from before the outage may have been pruned since, or there may have been none.
    let seen_before = times(live.id).filter(|created| *created <= last).max().or(live.created);
    last < live.server_started && seen_before.is_some_and(|seen| seen < first)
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

/// The latest readable backup, or else those between which an operator has to choose.
pub(super) fn open_ends(backups: &[BackupInfo]) -> Vec<&BackupInfo> {
    superseding(backups).map_or_else(|candidates| candidates, Vec::from_iter)
}

/// The backup that supersedes all readable ones, unless there are none. The error has the candidates.
fn superseding(backups: &[BackupInfo]) -> Result<Option<&BackupInfo>, Vec<&BackupInfo>> {
    let ends = ends(readable(backups));
    match ends.iter().find(|(_, end)| readable(backups).all(|(_, other)| end.supersedes(other))) {
        None if !ends.is_empty() => Err(candidates(backups, &ends)),
        found => Ok(found.map(|(backup, _)| *backup)),
    }
}

/// The backup that supersedes all others.
pub(super) fn latest(backups: &[BackupInfo]) -> Result<&BackupInfo, Doubt<'_>> {
    let found = superseding(backups).map_err(Doubt::Diverged)?;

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
