//! A restore from a store. [`RestorePlan`] chooses the backup and the part of the shipped log that the options ask for. It then replays the
//! log onto the restored backup, with the code that applies entries in a running member.
//!
//! The log is stored in *segments*. A *chain* is a backup, called its *base*, and the segments that follow it without a gap. Each chain
//! belongs to one [timeline](crate::raft::timeline).
//!
//! # Invariants
//! - Each entry is applied once, in order. Segments may overlap, because committed entries are equal on all members.
//! - Each segment must agree with the last entry of the previous segment, which is checked by that entry's checksum, or *fingerprint*. A
//!   mismatch means that two copies of a member have shipped different histories.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::SystemTime;

use super::catalog::{Catalog, Chain, StoredSegment, reservation_name};
use super::choice::{self, Refusal};
use super::lineage::readable;
use super::location;
use super::offline::OfflineState;
use super::segment::{Segment, fingerprint};
use super::store::{BackupInfo, BackupStore, LOG_FOLDER, PREFIX, is_trusted};
use crate::config::RestoreOptions;
use crate::error::{Error, Result};
use crate::raft::log::decode;
use crate::runtime::environment;
use crate::state::snapshot::Header;
use crate::telemetry::status::unix_ms;

/// Segments are fetched and checked ahead of their use, by at least [`READERS_MIN`] threads. An object store gets more threads, as long as
/// the segments that are read ahead fit into [`READ_AHEAD_BYTES`].
const READERS_MIN: usize = 4;
const READ_AHEAD_BYTES: u64 = 16 << 20;

/// The compactions that the log requests are carried out whenever the replay has written this many bytes of records. Otherwise the index
/// would keep all revisions of a long log.
const COMPACTION_BYTES: u64 = 8 << 20;

/// A restore from a store: the chosen backup, and the log that follows it.
pub(super) struct RestorePlan {
    store: Arc<dyn BackupStore>,
    pub catalog: Catalog,
    pub chain: Chain,
}

impl RestorePlan {
    /// Chooses the backup and the log that the options ask for, and passes the plan to `restore`. `source` is a store, or a backup in one.
    /// If the chosen objects are pruned before they have been read, `restore` is called again with a new plan.
    ///
    /// # Errors
    /// `Config` if the choice is in doubt, or the log has a gap; `Io`; those of `restore`.
    pub fn run<T>(source: &Path, options: &RestoreOptions, restore: impl FnMut(RestorePlan) -> Result<T>) -> Result<T> {
        // `parent` is the store that holds `source`, if `source` is named like a backup in a store.
        let parent = location::store_of(source).map(|(store, _)| store);
        if parent.is_none() && source.is_file() {
            let what =
                format!("--latest, --to-revision and --to-time need a store, or a backup in one ({PREFIX}...), not {}", source.display());
            return Err(Error::Config(what));
        }
        RestorePlan::run_in(&location::store_to_restore(parent.as_deref().unwrap_or(source), options)?, source, options, restore)
    }

    /// As [`run`](Self::run), with the store of `source`.
    pub fn run_in<T>(
        store: &Arc<dyn BackupStore>,
        source: &Path,
        options: &RestoreOptions,
        mut restore: impl FnMut(RestorePlan) -> Result<T>,
    ) -> Result<T> {
        let attempt = |catalog| restore(RestorePlan::new(store.clone(), catalog, source, options)?);
        // After an error that pruning may have caused, `conclude` repeats the attempt if the store's backups have changed. A successful
        // attempt is never repeated (`|_| false`).
        Catalog::read_ends(&**store)?.conclude(&**store, attempt, |_| false)
    }

    /// Chooses the chain to restore. `source` either names the backup to start from, or is the store, and the backup is chosen here. The
    /// options say where to stop: at a time, at a revision, or else at the end of the log.
    fn new(store: Arc<dyn BackupStore>, mut catalog: Catalog, source: &Path, options: &RestoreOptions) -> Result<RestorePlan> {
        let named = catalog.backups.iter().find(|backup| source.ends_with(&backup.name)).cloned();
        if named.is_none() && location::store_of(source).is_some() {
            return Err(Error::io("open", source, std::io::ErrorKind::NotFound.into()));
        }

        let own_urls = options.peer_urls();
        if let Some(time) = options.to_time {
            return RestorePlan::before(time, store, catalog, named, &own_urls);
        }

        // The catalog has only the end of each log so far. List the segments that the choice below needs.
        match (&named, options.to_revision) {
            (Some(base), _) => catalog.list_after(&*store, base.point())?,
            (None, Some(revision)) => list_towards(&mut catalog, &*store, revision)?,
            (None, None) => catalog.list_open_chains(&*store)?,
        }

        // With a key, only encrypted backups are chosen, because anyone who can write to the store could forge a plain one.
        let has_key = store.keys().encrypts();
        // `planned_index` is set only for an automatic restore or a recovery. It is the last log index that the store had when that restore
        // was planned.
        let chosen = match (&named, options.to_revision, options.planned_index) {
            (None, Some(revision), _) => choice::at_revision(&catalog, revision, has_key),
            // The latest state of this deployment, ignoring the backups of copies that have run on other machines.
            (None, None, _) => choice::latest_for(&choice::without_bystanders(catalog.clone(), &own_urls), &own_urls, has_key),
            // A backup has no `lineage` if its beginning is unreadable. Go on, so that the attempt to read the backup reports the cause.
            (Some(base), ..) if base.lineage.is_none() => Ok(catalog.chain(base)),
            (Some(base), Some(revision), _) if revision < base.revision => {
                return Err(Error::Config(format!("{} is later than revision {revision}; name its store instead", source.display())));
            }
            // The chain must reach the end of its timeline.
            (Some(base), None, None) => choice::continued(&catalog, base),
            // The chain need not reach the end of its timeline, but must reach the planned entry, if there is one. Whether it reaches
            // `to_revision` shows only in the replay.
            (Some(base), _, planned_index) => match catalog.chain(base) {
                chain if planned_index.is_some_and(|planned| chain.end.index < planned) => Err(choice::gap_after(&catalog, chain)),
                chain => Ok(chain),
            },
        };
        let chain = chosen.map_err(|refusal| Error::Config(refusal.explain(&*store)))?;
        Ok(RestorePlan { store, catalog, chain })
    }

    /// The plan that leads to a time, from the `named` backup if there is one.
    fn before(
        time: SystemTime,
        store: Arc<dyn BackupStore>,
        mut catalog: Catalog,
        named: Option<BackupInfo>,
        own_urls: &[String],
    ) -> Result<RestorePlan> {
        // A future time suggests a wrong time zone. Restoring up to it would include the mistake that the operator wants to undo.
        if time > environment::now() {
            return Err(Error::Config("--to-time is in the future; check its zone, or use --latest".into()));
        }

        // No write in a backup is later than its `state_ms`.
        let base = match named {
            Some(base) if base.state_ms < unix_ms(time) => base,
            Some(base) => return Err(Error::Config(format!("{} is later than --to-time; name its store instead", base.path.display()))),
            // Choose the last backup before the time. The store may also have backups of copies of this cluster. A copy that has run only
            // on unrelated machines (a *bystander*) is ignored. A copy that has run on one of the original's machines, but not at
            // `own_urls`, may be a trial or a real restore, so `refuse_copy` leaves that choice to the operator.
            None => choice::before_time(&choice::without_bystanders(catalog.clone(), own_urls), time, store.keys().encrypts())
                .and_then(|base| choice::refuse_copy(&base, &catalog, own_urls).map(|()| base))
                .map_err(|refusal| Error::Config(refusal.explain(&*store).replace("--latest", "--to-time TIME")))?,
        };
        catalog.list_after(&*store, base.point())?;
        Ok(RestorePlan { chain: catalog.chain(&base), store, catalog })
    }

    /// Applies the log to the state of the backup, and advances the backup's `header` with it. Returns the largest amount by which a single
    /// entry has reduced the number of keys.
    ///
    /// # Errors
    /// `Corrupt` or `Format`, with the name of an object; `Config` if the log ends before the wanted revision; `Io`.
    pub fn replay(&self, state: &OfflineState, header: &mut Header, options: &RestoreOptions) -> Result<usize> {
        // Without a lineage, the backup's timeline is unknown, and so is the log that follows it.
        if self.chain.base.lineage.is_none() {
            return Err(Error::Config(Refusal::Unreadable(self.chain.base.clone().into()).explain(&*self.store)));
        }
        let is_done = |header: &Header| options.to_revision.is_some_and(|wanted| header.revision >= wanted);

        let mut has_reached_time = false;
        // The index and the fingerprint of the previous segment's last entry.
        let mut previous_end = None;
        // The bytes of records that had been written at the last compaction; see `COMPACTION_BYTES`.
        let mut compacted_at = 0;
        let mut largest_delete = 0;

        // The closure gets each segment in turn, and returns whether to go on.
        let replayed = read_ahead(&*self.store, &self.chain.segments, |stored, fetched| {
            // Stop before looking at `fetched`: a segment beyond the wanted revision may be damaged, which may be why the operator chose
            // that revision.
            if is_done(header) {
                return Ok(false);
            }
            let segment = fetched?;
            // Only a segment's upload time is known, rounded down to seconds. A segment from the wanted time's second or later may contain
            // writes after that time, so stop before it.
            has_reached_time = options.to_time.is_some_and(|time| segment.created_unix_s >= unix_ms(time) / 1000);
            if has_reached_time {
                return Ok(false);
            }

            check_link(&*self.store, stored, &segment, previous_end)?;

            // Skip the entries that the backup or an overlapping segment has already supplied.
            for entry in &segment.entries {
                if entry.id.index > header.applied.index && !is_done(header) {
                    let entry = decode(entry)?;
                    let wants_outcomes = false;
                    let keys_before = state.machine.store().keys();
                    state.machine.apply_until(&entry, wants_outcomes, options.to_revision)?;
                    largest_delete = largest_delete.max(keys_before.saturating_sub(state.machine.store().keys()));
                    state.write_if_due()?;
                    let written = state.machine.store().history().appended_bytes();
                    if written > compacted_at + COMPACTION_BYTES {
                        state.compact(options.progress.as_ref())?;
                        compacted_at = written;
                    }
                    header.applied.term = *entry.log_id.leader_id;
                    header.applied.index = entry.log_id.index;
                    header.revision = state.machine.store().revision();
                }
            }

            // The member that shipped these entries had reached `segment.revision` with them, so a lower revision means another history.
            if header.revision < segment.revision && !is_done(header) {
                return Err(diverged(&*self.store, stored));
            }

            header.created_unix_s = segment.created_unix_s;
            previous_end = link_of(&segment);
            options.progress.iter().for_each(|progress| progress.add(stored.bytes as usize));
            Ok(!is_done(header))
        });
        replayed.map_err(|error| match error {
            Error::Corrupt { path, offset, what } => {
                let what = format!("{what}; to accept the loss of all later writes, restore with --to-revision {}", header.revision);
                Error::Corrupt { path, offset, what }
            }
            error => error,
        })?;

        if options.to_time.is_some() && !has_reached_time {
            self.check_log_end(header.revision)?;
        }
        match options.to_revision {
            Some(wanted) if wanted != header.revision => Err(self.unreachable(wanted, header.revision)),
            _ => Ok(largest_delete),
        }
    }

    /// Handles a restore to a time whose log has run out at `revision`, before that time was reached. Fails if the store knows of later
    /// entries, because they may have been written before that time too.
    fn check_log_end(&self, revision: i64) -> Result<()> {
        let end = self.chain.end;
        // `end.key()` identifies the chain's timeline.
        if self.catalog.end(end.key()).index > end.index {
            return Err(Error::Config(format!(
                "the store lacks the log after revision {revision}, so writes from before --to-time may be missing; to accept their loss, \
                 restore with --to-revision {revision}"
            )));
        }

        // A successor, that is, a cluster whose timeline follows this one, may already have served at the wanted time. Only warn of
        // that: the successor's first backups may have expired, so the time at which it took over is unknown.
        let mut backups = readable(&self.catalog.backups);
        if let Some((first, _)) = backups.find(|(_, lineage)| lineage.predecessors.iter().any(|point| point.key() == end.key())) {
            tracing::warn!(
                "this is the last state of a cluster that a restore has replaced. If its successor already served at --to-time, the \
                 nearest state of that is {}",
                first.path.display()
            );
        }
        Ok(())
    }

    /// The error for a replay that has ended at the revision `reached` instead of `wanted`.
    fn unreachable(&self, wanted: i64, reached: i64) -> Error {
        let mut chain = self.chain.clone();
        chain.end.revision = reached;
        // The log has a gap if the index of the timeline's last shipped entry (`end().0`) is beyond the end of the chain.
        let is_gap = self.catalog.logs.get(&chain.end.key()).is_some_and(|log| log.end().0 > chain.end.index);
        let cause = if is_gap {
            choice::gap_after(&self.catalog, chain).explain(&*self.store)
        } else {
            format!("{} and the log after it end at revision {reached}", chain.base.path.display())
        };
        Error::Config(format!("revision {wanted} cannot be restored: {cause}"))
    }

    /// Records the restored cluster's first revision in the store. If that cluster is lost before its first backup, the next restore still
    /// starts above that revision.
    pub fn reserve(&self, revision: i64) {
        let written = self.store.create_folder(LOG_FOLDER).and_then(|()| self.store.put(&reservation_name(revision), "\n".into()));
        if let Err(error) = written {
            tracing::warn!(%error, revision, "failed to record the restored cluster's first revision in the backup store");
        }
    }
}

/// Lists each timeline's log from its last backup before a revision.
fn list_towards(catalog: &mut Catalog, store: &dyn BackupStore, revision: i64) -> Result<()> {
    let is_start = |backup: &&BackupInfo| backup.revision < revision && is_trusted(backup, store.keys().encrypts());
    let starts = catalog.logs.keys().filter_map(|timeline| Some(catalog.backups_of(*timeline).into_iter().rfind(is_start)?.point()));
    for start in starts.collect::<Vec<_>>() {
        catalog.list_after(store, start)?;
    }
    Ok(())
}

/// The index and the fingerprint of a segment's last entry.
pub(super) fn link_of(segment: &Segment) -> Option<(u64, u32)> {
    segment.entries.last().map(|entry| (entry.id.index, fingerprint(entry)))
}

/// Checks that a segment agrees with the [end](link_of) of an earlier one.
pub(super) fn check_link(store: &dyn BackupStore, stored: &StoredSegment, segment: &Segment, earlier: Option<(u64, u32)>) -> Result<()> {
    let differs = earlier.is_some_and(|(index, expected)| segment.fingerprint_at(index).is_some_and(|found| found != expected));
    if differs { Err(diverged(store, stored)) } else { Ok(()) }
}

fn diverged(store: &dyn BackupStore, stored: &StoredSegment) -> Error {
    let what = "it does not continue the entries before it, so a copy of the member may have written it".into();
    Error::Corrupt { path: store.path(&stored.name()), offset: None, what }
}

/// Passes each segment to `consume`, in order, until `consume` returns false or an error. A segment that cannot be read or decoded is
/// passed as an `Err`, for `consume` to handle.
pub(super) fn read_ahead(
    store: &dyn BackupStore,
    segments: &[StoredSegment],
    mut consume: impl FnMut(&StoredSegment, Result<Segment>) -> Result<bool>,
) -> Result<()> {
    let fetch = |stored: &StoredSegment| {
        let segment = stored.read(store)?;
        let unknown = |index| Error::Format { path: store.path(&stored.name()), what: format!("this release cannot read entry {index}") };
        // The decoded entries are not kept, because small commands take several times their stored size.
        segment.entries.iter().try_for_each(|entry| decode(entry).map(drop).map_err(|_| unknown(entry.id.index)))?;
        Ok(segment)
    };

    // Each reader holds one segment in memory. Use the most readers whose segments together always fit into `READ_AHEAD_BYTES`.
    let fits = |readers: &usize| segments.chunks(*readers).all(|ahead| ahead.iter().map(|it| it.bytes).sum::<u64>() <= READ_AHEAD_BYTES);
    let readers = (READERS_MIN..=store.concurrency()).rfind(fits).unwrap_or(READERS_MIN);

    std::thread::scope(|threads| {
        // The segments are assigned to the readers round-robin. A reader exits when its receiver is dropped.
        let mut receivers = Vec::new();
        for reader in 0..readers.min(segments.len()) {
            let (sender, receiver) = mpsc::sync_channel(0);
            let read = move || segments.iter().skip(reader).step_by(readers).all(|stored| sender.send(fetch(stored)).is_ok());
            let spawned = crate::runtime::threads::spawn_scoped(threads, "quorate-restore", read);
            receivers.push(spawned.is_ok().then_some(receiver));
        }

        for (stored, receiver) in segments.iter().zip(receivers.iter().cycle()) {
            // This thread fetches the segments of readers that could not be started.
            let fetched = receiver.as_ref().map_or_else(|| fetch(stored), |receiver| receiver.recv().unwrap_or(Err(Error::Stopped)));
            if !consume(stored, fetched)? {
                break;
            }
        }
        Ok(())
    })
}
