//! The retention policy: which backups to remove. It is pure, and tested together with [`lineage`](super::lineage).

use std::time::{Duration, SystemTime};

use super::lineage::readable;
use super::store::{BackupInfo, BackupKind};

/// The limits on the backups of one [timeline](crate::raft::timeline).
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    /// The maximum number; 0 for no limit.
    pub keep: usize,
    pub keep_for: Option<Duration>,
    /// Whether the cluster's id was drawn at random, and so identifies the cluster even in backups without a timeline id.
    pub is_cluster_unique: bool,
}

impl Retention {
    pub fn has_limit(&self) -> bool {
        self.keep > 0 || self.keep_for.is_some()
    }

    /// Selects the backups to remove, now that `new` is verified. Only the ancestors of `new` that have the same kind are candidates,
    /// lowest revision first. Backups of other timelines, unreadable backups, and backups that are ahead of `new` are kept.
    ///
    /// ```text
    /// policy                       ages of the stored backups      removed
    /// keep 2, for at most a week   9 days, 3 days, 2 days, new     9 days, 3 days
    /// for at most a week           9 days, 8 days (the new one)    9 days
    /// ```
    pub fn expired<'a>(&self, backups: &'a [BackupInfo], new: &BackupInfo, now: SystemTime) -> Vec<&'a BackupInfo> {
        let Some(own) = &new.lineage else { return Vec::new() };
        let others = readable(backups).filter(|(backup, _)| backup.name != new.name && backup.kind() == new.kind());
        let mut ancestors: Vec<_> = others.filter(|(_, other)| own.descends_from(other, self.is_cluster_unique)).collect();
        ancestors.sort_by_key(|(_, lineage)| lineage.point.order());

        let surplus = if self.keep == 0 { 0 } else { ancestors.len().saturating_sub(self.keep - 1) };
        if new.kind() == BackupKind::Base {
            // A base is a backup from which the shipped log is replayed. Always keep the previous one: without it, a mistake made just
            // before the new base could not be undone.
            ancestors.pop();
        }

        let is_old = |backup: &BackupInfo| {
            let age = now.duration_since(backup.created).unwrap_or_default();
            self.keep_for.is_some_and(|max| age > max)
        };
        let ancestors = ancestors.into_iter().map(|(backup, _)| backup).enumerate();
        ancestors.filter(|(index, backup)| *index < surplus || is_old(backup)).map(|(_, backup)| backup).collect()
    }
}
