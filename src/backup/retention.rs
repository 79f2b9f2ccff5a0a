//! The retention policy: which backups to remove.

use std::time::{Duration, SystemTime};

use super::store::BackupInfo;

/// Filters backups by cluster. A backup with an unreadable header belongs to no cluster, and so is never removed.
pub(super) fn of_cluster(mut backups: Vec<BackupInfo>, cluster_id: u64) -> Vec<BackupInfo> {
    backups.retain(|backup| {
        if backup.cluster_id.is_none() {
            tracing::warn!(name = %backup.name, "a backup is retained because its cluster is unknown");
        }
        backup.cluster_id == Some(cluster_id)
    });
    backups
}

/// Selects the backups to remove from one cluster's `backups`, which must be sorted oldest first. `newest` was just verified and is always
/// retained. Backups dated in the future, by a clock that ran ahead, count as the oldest, because otherwise they would stay forever and
/// displace valid backups.
///
/// ```text
/// keep 2, for at most a week   9 days, 3 days, 2 days, new  ->  9 days, 3 days
/// no limit by number           9 days, 8 days (the newest)  ->  9 days
/// ```
pub(super) fn expired<'a>(
    backups: &'a [BackupInfo],
    newest: &str,
    keep: usize,
    keep_for: Option<Duration>,
    now: SystemTime,
) -> Vec<&'a BackupInfo> {
    let (past, future) = backups.split_at(backups.partition_point(|backup| backup.created <= now));
    let surplus = if keep == 0 { 0 } else { backups.len().saturating_sub(keep) };
    let is_old = |backup: &BackupInfo| {
        let age = now.duration_since(backup.created).unwrap_or_default();
        keep_for.is_some_and(|max| age > max)
    };
    let expired = future.iter().chain(past).enumerate().filter(|(index, backup)| *index < surplus || is_old(backup));
    expired.map(|(_, backup)| backup).filter(|backup| backup.name != newest).collect()
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::super::store::Soundness;
    use super::*;

    fn backup(name: &str, created: SystemTime) -> BackupInfo {
        let path = PathBuf::new();
        let soundness = Soundness::WhenWritten;
        BackupInfo { name: name.to_owned(), path, cluster_id: None, created, revision: 1, bytes: 1, soundness }
    }

    #[test]
    fn backups_from_the_future_are_removed_first() {
        let now = SystemTime::now();
        let hour = Duration::from_secs(60 * 60);
        let backups = [backup("old", now - hour), backup("new", now), backup("ahead", now + hour)];
        for (keep, removed) in [(3, &[][..]), (2, &["ahead"]), (1, &["ahead", "old"])] {
            let found = expired(&backups, "new", keep, None, now);
            assert_eq!(found.iter().map(|backup| backup.name.as_str()).collect::<Vec<_>>(), removed);
        }
    }

    #[test]
    fn newest_backup_is_never_removed() {
        let now = SystemTime::now();
        let day = Duration::from_secs(24 * 60 * 60);
        let aged = |ages: &[u32]| -> Vec<BackupInfo> { ages.iter().map(|age| backup(&age.to_string(), now - day * *age)).collect() };
        for (ages, newest, keep, days, removed) in [
            (&[9, 3, 2, 0][..], "0", 2, Some(7), &["9", "3"][..]),
            (&[9, 3, 2, 0], "0", 0, Some(7), &["9"]),
            (&[9, 3, 2, 0], "0", 0, None, &[]),
            (&[9, 3, 2, 0], "0", 1, None, &["9", "3", "2"]),
            (&[9, 8], "8", 0, Some(7), &["9"]),
            (&[8], "8", 1, Some(7), &[]),
            // The clock was set back, so the newest backup is not the last by name.
            (&[3, 2, 1], "3", 1, None, &["2"]),
            (&[], "0", 1, Some(1), &[]),
        ] {
            let backups = aged(ages);
            let found = expired(&backups, newest, keep, days.map(|days| day * days), now);
            assert_eq!(found.iter().map(|backup| backup.name.as_str()).collect::<Vec<_>>(), removed, "{ages:?}");
        }
    }
}
