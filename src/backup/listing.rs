//! Lists and verifies the content of a store, for operators and host programs.
//!
//! A *timeline* is one continuous history of a cluster, and its *log* is stored in *segments*. A *chain* is a backup, its `base`, with the
//! segments that continue it without a gap. A backup's `lineage` names its timeline, and is `None` if the backup's beginning is unreadable.

use std::path::PathBuf;

use tokio_util::sync::CancellationToken;

use super::catalog::{Catalog, StoredSegment, folder};
use super::keys::as_damage;
use super::replay::{check_link, link_of, read_ahead};
use super::segment::TimelineKey;
use super::store::{BackupInfo, BackupStore, LastTry, Soundness, is_archived, is_missing};
use super::{choice, format, location};
use crate::config::BackupConfig;
use crate::error::{Error, Result};

/// The backups in a store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// The shipped logs, in the order of their revisions.
    pub logs: Vec<LogInfo>,
    /// The result of the last backup attempt; `None` if there has been no attempt.
    pub last_try: Option<LastTry>,
    /// A lower bound of the revision that a restore of the latest state would reach, or the reason why it would fail. Only a
    /// [verified](Self::verified) listing knows of damage within an object.
    pub restorable: std::result::Result<i64, String>,
}

/// The log that [continuous backups](super#continuous-backups) have shipped for one timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogInfo {
    /// The path or URL of the log's folder.
    pub path: PathBuf,
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// The ID of the timeline.
    pub timeline: u64,
    /// The revision from which every later revision can be restored; `None` if no backup leads to the log's end.
    pub first_revision: Option<i64>,
    /// The last revision that is known to be saved. The log may hold a few more.
    pub last_revision: i64,
    /// The number of objects.
    pub segments: usize,
    /// Their total size in bytes.
    pub bytes: u64,
    /// Whether the log is valid. A gap that keeps every backup from reaching the end of the log counts as damage, and is found without
    /// reading the log.
    pub soundness: Soundness,
}

impl Listing {
    /// Lists the store of a configuration, with its options and its key file. Reads only the beginnings of the backups, and blocks on
    /// disk or network I/O.
    ///
    /// # Errors
    /// `Io`; `Config` for an invalid URL, option or key file.
    pub fn read(config: &BackupConfig) -> Result<Listing> {
        Listing::of_store(&*location::existing_store(config, &CancellationToken::new())?, false)
    }

    /// Like [`read`](Self::read), but reads and verifies each backup and log in full, and reports the result in its
    /// [`soundness`](BackupInfo::soundness).
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn verified(config: &BackupConfig) -> Result<Listing> {
        Listing::of_store(&*location::existing_store(config, &CancellationToken::new())?, true)
    }

    pub(super) fn of_store(store: &dyn BackupStore, verifies: bool) -> Result<Listing> {
        let read = |mut catalog: Catalog| {
            catalog.list_all(store)?;
            let mut listing = Listing::of(&catalog, store);
            if verifies {
                listing.verify(&catalog, store);
            }
            Ok(listing)
        };
        let is_damaged = |log: &LogInfo| matches!(log.soundness, Soundness::Damaged(_));
        // A store that changes during the listing may only seem faulty. So if the listing shows a fault and the backups have changed
        // meanwhile, `conclude` calls `read` again with a fresh catalog.
        Catalog::read_ends(store)?.conclude(store, read, |listing| listing.restorable.is_err() || listing.logs.iter().any(is_damaged))
    }

    /// Reads each backup and log in full. Backups that have been pruned since the listing are left out.
    fn verify(&mut self, catalog: &Catalog, store: &dyn BackupStore) {
        // The chain that a restore of the latest state would read. Only a defect in it makes the store unrestorable.
        let needed = choice::latest(catalog, store.keys().encrypts()).ok();

        self.backups.retain_mut(|backup| {
            let verified = store.open(&backup.name).and_then(|source| format::verify(source, &backup.path));
            let is_pruned = verified.as_ref().is_err_and(is_missing) && matches!(store.exists(&backup.name), Ok(false));
            backup.soundness = match verified {
                Ok((_, content)) if content.header.revision == backup.revision => Soundness::Verified,
                Ok((_, content)) => {
                    Soundness::Damaged(format!("it contains revision {}, which does not match its name", content.header.revision))
                }
                // For an encrypted backup, `Format` is the error if no key fits, which does not indicate damage.
                Err(Error::Format { what, .. }) if backup.is_encrypted() => Soundness::Unreadable(what),
                Err(error) => soundness_after(error),
            };

            if backup.soundness != Soundness::Verified && needed.as_ref().is_some_and(|chain| chain.base.name == backup.name) {
                let cause = if let Soundness::Unreadable(cause) = &backup.soundness { format!(": {cause}") } else { String::new() };
                self.restorable = Err(format!("{} is damaged or unreadable{cause}", backup.path.display()));
            }
            !is_pruned
        });

        // `WhenWritten` is the value that `LogInfo::of` gives a log in which it has found no defect. Only those logs are read.
        for log in self.logs.iter_mut().filter(|log| log.soundness == Soundness::WhenWritten) {
            let timeline = (log.cluster_id, log.timeline);
            log.soundness = match verify_log(store, catalog.segments(timeline)) {
                Ok(()) => Soundness::Verified,
                // No key fits, or this release cannot decode an entry. Neither is a sign of damage.
                Err(error @ Error::Format { .. }) => Soundness::Unreadable(error.to_string()),
                Err(error) => soundness_after(error),
            };

            // The defect may lie in the log before the newest backup, which a restore of the latest state does not read. So verify the
            // segments after that backup separately.
            if log.soundness != Soundness::Verified
                && let Some(chain) = needed.as_ref().filter(|chain| chain.end.key() == timeline)
                && let Err(error) = verify_log(store, &chain.segments)
            {
                self.restorable = Err(error.to_string());
            }
        }
    }

    fn of(catalog: &Catalog, store: &dyn BackupStore) -> Listing {
        // Skip the logs without entries, whose last index (`end().0`) is 0. A cluster that was lost before its first backup leaves such a
        // log, with only its *heartbeat*, the object that shows when the cluster last ran.
        let shipped = catalog.logs.iter().filter(|(_, log)| log.end().0 > 0);
        let mut logs: Vec<LogInfo> = shipped.map(|(timeline, _)| LogInfo::of(catalog, *timeline, store)).collect();
        logs.sort_by_key(|log| log.last_revision);
        let restorable = choice::latest(catalog, store.keys().encrypts())
            .map(|chain| chain.end.revision)
            .map_err(|refusal| refusal.explain_in_one_line(store));
        Listing { restorable, backups: catalog.backups.clone(), logs, last_try: store.read_last_try() }
    }
}

/// The soundness of an object that could not be verified. If the store fails to deliver an existing object, the object counts as
/// unreadable. A missing object counts as damaged.
fn soundness_after(error: Error) -> Soundness {
    match as_damage(error) {
        error if is_archived(&error) => Soundness::Archived,
        error @ Error::Io { .. } if !is_missing(&error) => Soundness::Unreadable(error.to_string()),
        error => Soundness::Damaged(error.to_string()),
    }
}

/// Verifies segments of one timeline, except for those that have expired and are gone.
fn verify_log(store: &dyn BackupStore, segments: &[StoredSegment]) -> Result<()> {
    // The index and the fingerprint of the newest entry that has been read.
    let mut last = None;
    // The log index up to which retention is known to allow the removal of segments.
    let mut last_expired = 0;
    // The closure returns `Ok(true)` to go on to the next segment.
    read_ahead(store, segments, |stored, fetched| {
        if fetched.as_ref().is_err_and(is_missing) {
            // Retention may have removed this segment, because a new backup was made after the listing. List the backups again to find out.
            if stored.span.last > last_expired {
                last_expired = Catalog { backups: store.list()?, ..Catalog::default() }.last_expired(stored.timeline);
            }
            if stored.span.last <= last_expired {
                return Ok(true);
            }
        }

        let segment = fetched?;
        // Check that this segment agrees with the last entry of the segments before it.
        check_link(store, stored, &segment, last)?;
        last = last.max(link_of(&segment));
        Ok(true)
    })
}

impl LogInfo {
    fn of(catalog: &Catalog, timeline: TimelineKey, store: &dyn BackupStore) -> LogInfo {
        let backups = catalog.backups_of(timeline);
        // `continued` succeeds if the backup's chain reaches the end of the timeline. The backups are ordered oldest first.
        let first_revision = backups.iter().find(|base| choice::continued(catalog, base).is_ok()).map(|base| base.revision);
        let is_in_archive = |backup: &BackupInfo| store.open(&backup.name).is_err_and(|error| is_archived(&error));
        // A log is useless, and counts as damaged, unless a backup leads to its end. `None` means that no backup is known to belong to this
        // timeline. One may still exist, because the lineage of an archived or undecryptable backup cannot be read. The first two arms give
        // the log that benefit of the doubt.
        let soundness = match backups.last().map(|newest| choice::continued(catalog, newest)) {
            None if catalog.backups.iter().filter(|backup| backup.lineage.is_none()).any(is_in_archive) => Soundness::Archived,
            None if catalog.backups.iter().any(|backup| backup.is_encrypted() && backup.lineage.is_none()) => {
                Soundness::Unreadable("none of the backups that could be decrypted has its timeline".into())
            }
            None => Soundness::Damaged("its timeline has no readable backup".into()),
            Some(Err(refusal)) if first_revision.is_none() => Soundness::Damaged(refusal.explain(store)),
            Some(_) => Soundness::WhenWritten,
        };

        let segments = catalog.segments(timeline);
        LogInfo {
            path: store.path(&folder(timeline)),
            cluster_id: timeline.0,
            timeline: timeline.1,
            first_revision,
            last_revision: catalog.end(timeline).revision,
            segments: segments.len(),
            bytes: segments.iter().map(|segment| segment.bytes).sum(),
            soundness,
        }
    }
}

/// Finds the backup from which a restore with [`RestoreOptions::latest`](super::RestoreOptions::latest) would start: normally the newest
/// backup of the store's latest [timeline](super#timelines). The timelines must not have diverged. Blocks as [`Listing::read`] does.
///
/// # Errors
/// As [`Listing::read`]. `Config` if the store is empty or the choice is in doubt; the message then names the candidates.
pub fn latest(config: &BackupConfig) -> Result<BackupInfo> {
    let store = location::existing_store(config, &CancellationToken::new())?;
    let choose = |mut catalog: Catalog| {
        catalog.list_open_chains(&*store)?;
        let chosen = choice::latest(&catalog, store.keys().encrypts());
        chosen.map(|chain| chain.base).map_err(|refusal| Error::Config(refusal.explain(&*store)))
    };
    // `conclude` repeats `choose` after an error that a change of the store may have caused. A chosen backup is never a fault.
    Catalog::read_ends(&*store)?.conclude(&*store, choose, |_| false)
}
