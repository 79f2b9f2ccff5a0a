//! Proves that a store can be restored, by restoring it into a temporary directory.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use super::heartbeat::latest_credible;
use super::lineage::readable;
use super::offline::scratch_dir;
use super::replay::RestorePlan;
use super::restore::{Destination, restore_planned};
use super::store::{BackupInfo, is_trusted};
use super::{Owner, Takeover};
use crate::config::{BackupConfig, RestoreOptions};
use crate::error::Result;

/// The result of [`rehearse`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rehearsal {
    /// The revision of the restored state.
    pub revision: i64,
    /// When that state was saved, by the clock of the member that saved it.
    pub saved: SystemTime,
    /// The last time at which the store is known to have had all writes. The heartbeat of an idle cluster keeps it recent.
    pub current_at: SystemTime,
    /// The number of keys.
    pub keys: u64,
    /// The earliest backup that could be restored instead. Only its beginning has been read.
    pub oldest: BackupInfo,
    /// How long the restore took.
    pub duration: Duration,
}

/// Restores the latest state of a store into a temporary directory below `scratch`, and removes it again. Writes nothing to the store, and
/// blocks on disk and network I/O.
///
/// # Errors
/// Those of a [`restore`](super::restore()) with [`RestoreOptions::latest`], which include an empty store.
pub fn rehearse(config: &BackupConfig, scratch: impl AsRef<Path>) -> Result<Rehearsal> {
    let began = Instant::now();
    let dir = scratch_dir(scratch.as_ref())?;
    let mut options = RestoreOptions { latest: true, progress: config.progress.clone(), ..RestoreOptions::new(dir.path()) };
    options.set_credentials(config);

    RestorePlan::run(&config.dir, &options, |plan| {
        let usable = readable(&plan.catalog.backups).map(|(backup, _)| backup).find(|backup| is_trusted(backup, config.key_file.is_some()));
        let oldest = usable.unwrap_or(&plan.chain.base).clone();
        let heartbeat = plan.catalog.heartbeat_time(&plan.chain);
        let base_at = plan.chain.base.created;

        let destination = Destination { data_dir: dir.path(), is_embedded: false };
        // Restore as a copy of the backup's cluster, which does not claim to replace any cluster.
        let takeover = Takeover::copy();
        let restored = restore_planned(&config.dir, Some(plan), &options, destination, &takeover, &Owner::of(dir.path()))?;
        Ok(Rehearsal {
            revision: restored.backup_revision,
            saved: restored.created,
            current_at: latest_credible(heartbeat, [base_at, restored.created], SystemTime::now()),
            keys: restored.keys,
            oldest,
            duration: began.elapsed(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_heartbeat_overrides_a_future_time() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let latest = |heartbeat: Option<u64>, saved: [u64; 2]| latest_credible(heartbeat.map(at), saved.map(at), at(100));
        assert_eq!(latest(Some(90), [10, 95]), at(95));
        assert_eq!(latest(Some(90), [500, 20]), at(90));
        assert_eq!(latest(Some(110), [10, 120]), at(120));
        assert_eq!(latest(None, [500, 20]), at(500));
    }
}
