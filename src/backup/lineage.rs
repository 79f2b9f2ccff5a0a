//! Uses the [ancestry](super::ancestry) of backups to find the latest backup of a store, the backups that a restore replaces or ignores,
//! and the backups of other clusters that rival a running one. This module does no I/O.
//!
//! - A backup *supersedes* another if it contains all the other's writes, or an operator has chosen it instead.
//! - The *end* of a [timeline](crate::raft::timeline) is its last backup. An end is *open* if no other end supersedes it.
//! - A backup's *lineage* records the timelines that it descends from or replaces, and its *point*: its position in its own timeline. A
//!   point *reaches* itself and that timeline's earlier points.
//! - A restored cluster either *claims* the earlier cluster (declares itself its replacement), or is a mere *copy*.
//! - A *family* is a cluster together with the clusters that it claims.
//! - Two backups are *related* if they descend from the same bootstrap.
//! - A *deployment* is the set of machines that run a cluster, identified by their peer URLs.
//!
//! Below, A, B and C are clusters, and `r10` is a backup at revision 10. The first two lines show a store. Each further line is a separate
//! case, which adds one backup to that store:
//!
//! ```text
//! A   r10 ── r20 ── r30          A's r20 was restored as B, while the store had r30
//!             └ B   r1020        the latest is B's r1020
//! A   … ── r40                   A went on after B began, as after a rehearsal: there is no latest
//! C   r1                         the disks were lost, and the cluster started empty: there is no latest
//! ```

use std::collections::BTreeMap;

use super::ancestry::{Lineage, is_decided_over};
use super::store::BackupInfo;
use crate::proto::internal::TimelinePoint;

#[cfg(test)]
mod tests;

/// The backups whose lineage could be read, each paired with its lineage.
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

/// The ids of the *bystanders* of the deployment with these peer URLs: copies of its cluster that have run only on other machines. The
/// deployment ignores their backups. Any other copy counts like an ordinary timeline, because it may be a real restore.
pub(super) fn bystanders(backups: &[BackupInfo], own_urls: &[String]) -> Vec<u64> {
    let ends = ends(readable(backups));
    // Try each pair of ends as a copy and its original. The copy must have run neither at `own_urls`, nor on the original's machines, where
    // most real restores are made.
    let is_bystander =
        |copy: &Lineage| ends.iter().any(|(_, end)| is_foreign_copy(copy, end, own_urls) && !copy.has_run_at(&end.peer_urls));
    ends.iter().filter(|(_, end)| is_bystander(end)).map(|(_, end)| end.point.cluster_id).collect()
}

/// If `latest` belongs to a copy that has run at none of `own_urls`, returns the last backup of its original, which has run there.
pub(super) fn own_original<'a>(latest: &BackupInfo, backups: &'a [BackupInfo], own_urls: &[String]) -> Option<&'a BackupInfo> {
    let copy = latest.lineage.as_ref()?;
    ends(readable(backups)).into_iter().find(|(_, end)| is_foreign_copy(copy, end, own_urls)).map(|(backup, _)| backup)
}

/// Whether `copy` is a copy of `original`, and only the original has run at `own_urls`. A copy whose URLs are unknown does not count.
fn is_foreign_copy(copy: &Lineage, original: &Lineage, own_urls: &[String]) -> bool {
    copy.is_copy_of(original) && original.has_run_at(own_urls) && !copy.peer_urls.is_empty() && !copy.has_run_at(own_urls)
}

/// Whether any backup belongs to another cluster that claims to replace `cluster_id`.
pub(super) fn is_claimed(cluster_id: u64, backups: &[BackupInfo]) -> bool {
    readable(backups).any(|(_, lineage)| lineage.point.cluster_id != cluster_id && lineage.family().any(|id| id == cluster_id))
}

/// The last backup of another cluster, which may have writes that the running cluster lacks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RivalBackup<'a> {
    /// The backup belongs to a successor, or to a predecessor that kept running. A recovery can compare the two clusters.
    Claimed(&'a BackupInfo),
    /// The backup belongs to a cluster that was restored as a mere copy, to the original of such a cluster, or to an unrelated cluster on
    /// the same machines. An unrelated cluster can arise when the machines start empty because their disks were mounted late.
    Unclaimed(&'a BackupInfo),
}

/// Finds the rival of the running cluster among the backups. `live` describes that cluster's present timeline. Its
/// [forks](crate::raft::timeline::forks), the records of the timelines that it continues or replaces, may hold an operator's choice that is
/// in none of the cluster's backups yet.
pub(super) fn rival_of<'a>(live: &Lineage, backups: &'a [BackupInfo]) -> Option<RivalBackup<'a>> {
    let id = live.point.cluster_id;
    let (own, mut others): (Vec<_>, Vec<_>) = ends(readable(backups)).into_iter().partition(|(_, end)| end.point.cluster_id == id);
    // Drop the clusters that a recovery has rejected, and those that this cluster's backups supersede.
    others.retain(|(_, other)| !is_decided_over(&live.forks, &other.point) && !own.iter().any(|(_, end)| end.supersedes(other)));
    // A restored cluster may have no backup of its own yet, so also drop the states that its live timeline has replaced.
    others.retain(|(_, other)| !live.predecessors.iter().any(|point| point.reaches(&other.point)));
    let last_of = |is_meant: &dyn Fn(&Lineage) -> bool| {
        others.iter().filter(|(_, other)| is_meant(other)).map(|(backup, _)| *backup).max_by_key(|backup| backup.revision)
    };

    // Of the remaining clusters, a rival either shares history with this one, or has run on its machines. Shared history normally shows in
    // the backups of both. But a descendant may have pruned all backups of this cluster, so its forks are checked too.
    let is_related =
        |other: &Lineage| other.forks.iter().any(|fork| fork.cluster_id == id) || own.iter().any(|(_, end)| end.is_related(other));
    let is_near = |other: &Lineage| is_related(other) || other.has_run_at(&live.peer_urls);
    // The two are of one family if either claims to replace the other, or both claim to replace a third cluster.
    let claimed = last_of(&|other| is_near(other) && live.is_of_family(other)).map(RivalBackup::Claimed);
    claimed.or_else(|| last_of(&is_near).map(RivalBackup::Unclaimed))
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

/// The backups from which a restore may start: the one that supersedes all readable backups or, failing that, the candidates between which
/// an operator has to choose.
///
/// If a cluster is superseded only by copies of itself, such as trial restores, the result also has that cluster's end, because the
/// cluster's own servers have no use for the copies.
pub(super) fn open_ends(backups: &[BackupInfo]) -> Vec<&BackupInfo> {
    // Begin with the latest backup, if any, or else with the candidates.
    let mut open = superseding(backups).map_or_else(|candidates| candidates, Vec::from_iter);
    let ends = ends(readable(backups));
    for (backup, end) in &ends {
        let later: Vec<&Lineage> = ends.iter().map(|(_, other)| *other).filter(|other| other != end && other.supersedes(end)).collect();
        if !later.is_empty() && later.iter().all(|other| other.is_copy_of(end)) && !open.contains(backup) {
            open.push(backup);
        }
    }
    open
}

/// The backup that supersedes all readable ones; `None` if no backup is readable. If no backup supersedes all others, the error lists the
/// candidates.
fn superseding(backups: &[BackupInfo]) -> Result<Option<&BackupInfo>, Vec<&BackupInfo>> {
    let ends = ends(readable(backups));
    let is_latest = |end: &Lineage| {
        // A recovery that rejects a timeline also rejects the states that this timeline had replaced, but `end.forks` names only the
        // timeline. So each backup must be superseded either by `end`, or by a timeline that was rejected in favour of `end`.
        let rejected = ends.iter().map(|(_, other)| *other).filter(|other| is_decided_over(&end.forks, &other.point));
        let covering: Vec<&Lineage> = rejected.chain([end]).collect();
        readable(backups).all(|(_, other)| covering.iter().any(|cover| cover.supersedes(other)))
    };
    match ends.iter().find(|(_, end)| is_latest(end)) {
        None if !ends.is_empty() => Err(candidates(backups, &ends)),
        found => Ok(found.map(|(backup, _)| *backup)),
    }
}

/// The backup that supersedes all others. Unlike [`superseding`], this also fails if the store is empty, or if an unreadable backup may be
/// later.
pub(super) fn latest(backups: &[BackupInfo]) -> Result<&BackupInfo, Doubt<'_>> {
    let found = superseding(backups).map_err(Doubt::Diverged)?;

    // The name of an unreadable backup still tells its revision. Such a backup may be the latest, unless `found` has reached that revision.
    let unreadable = backups.iter().filter(|backup| backup.lineage.is_none()).max_by_key(|backup| backup.revision);
    match unreadable {
        Some(unreadable) if found.is_none_or(|found| found.revision < unreadable.revision) => Err(Doubt::Unreadable(unreadable)),
        _ => found.ok_or(Doubt::Empty),
    }
}

/// The backups between which an operator has to choose.
fn candidates<'a>(backups: &'a [BackupInfo], all_ends: &[(&'a BackupInfo, &'a Lineage)]) -> Vec<&'a BackupInfo> {
    let is_open = |lineage: &Lineage| !all_ends.iter().any(|(_, end)| *end != lineage && end.supersedes(lineage));
    // The open ends are not enough. Backups without a timeline id may come from several bootstraps of one cluster id, and `all_ends` has
    // only one end for them all. So also collect the other backups that no end supersedes, and add the last of each timeline.
    let is_end = |lineage: &Lineage| all_ends.iter().any(|(_, end)| *end == lineage);
    let open = readable(backups).filter(|(_, lineage)| is_open(lineage));
    let (open_ends, others): (Vec<_>, Vec<_>) = open.partition(|(_, lineage)| is_end(lineage));
    open_ends.into_iter().chain(ends(others.into_iter())).map(|(backup, _)| backup).collect()
}
