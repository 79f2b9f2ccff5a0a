//! The cache of the *heads* of backups: the cluster and [timeline](crate::raft::timeline) that each backup records at its beginning. A
//! listing needs the head of every backup, and an old store has thousands.
//!
//! # Invariants
//! - Listed backups are immutable, so an intact head is read only once, unless it is evicted. Each listing retries the heads that were
//!   unreadable or incomplete.
//! - The clients of a bucket share one cache. Each new client evicts the head of each timeline's newest backup.
//! - The cache holds only the backups of the last listing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use super::format::Head;
use super::parallel::read_all;
use super::store::BackupInfo;
use crate::error::Result;
use crate::util::sync::lock;

/// The heads by the names and sizes of their backups.
#[derive(Default)]
pub(super) struct Heads(Mutex<BTreeMap<(String, u64), Head>>);

impl Heads {
    /// Sorts the backups, oldest first, and adds their heads. Calls `read_head` for each backup whose head is not cached, on up to
    /// `threads` threads. `read_head` returns `None` for an unreadable backup, which then stays in the list without a head.
    ///
    /// # Errors
    /// The first error of `read_head`. The heads that were read until then stay cached.
    pub fn complete(
        &self,
        mut backups: Vec<BackupInfo>,
        threads: usize,
        read_head: impl Fn(&BackupInfo) -> Result<Option<Head>> + Sync,
    ) -> Result<Vec<BackupInfo>> {
        backups.sort_by_key(|backup| (backup.created, backup.revision));

        // Forget the backups that are no longer listed. Each remaining entry is then a hit, so no more threads than `misses` are needed.
        let key = |backup: &BackupInfo| (backup.name.clone(), backup.bytes);
        let listed: BTreeSet<_> = backups.iter().map(key).collect();
        lock(&self.0).retain(|known, _| listed.contains(known));
        let misses = backups.len().saturating_sub(lock(&self.0).len());

        read_all(&backups, threads.min(misses), |backup| {
            if let Some(head) = lock(&self.0).get(&key(backup)) {
                return Ok(backup.clone().with_head(head.clone()));
            }

            let Some(head) = read_head(backup)? else { return Ok(backup.clone()) };
            // A head without its lineage is incomplete: the backup is damaged right after its header. Such a head is not cached.
            if head.lineage.is_some() {
                lock(&self.0).insert(key(backup), head.clone());
            }
            Ok(backup.clone().with_head(head))
        })
    }

    /// Evicts the head of each timeline's newest backup. A restore would begin with that backup, so the next listing has to check that it
    /// is still readable.
    #[cfg(feature = "object-store")]
    pub fn evict_newest(&self) {
        let mut heads = lock(&self.0);
        // The names begin with the time, so the heads are sorted oldest first. Collecting them by timeline keeps the last name of each.
        let by_timeline = heads.iter().filter_map(|(name, head)| Some((head.lineage.as_ref()?.point.key(), name.clone())));
        for name in by_timeline.collect::<BTreeMap<_, _>>().into_values() {
            heads.remove(&name);
        }
    }
}
