//! Builds a [`Catalog`] by listing a store. Only the needed parts of the logs are listed.
//!
//! - Each *timeline*, an unbroken sequence of revisions, has its own log in the store, made of uploaded *segments*.
//! - A *chain* is a backup (its *base*) and the segments that follow it without a gap.
//! - The *heartbeat* object names the last uploaded entry. Later segments may exist.
//!
//! A store may hold hundreds of thousands of segments. Their names sort by their first entries, so a listing can begin anywhere. The
//! diagram shows one log, and the part of it that each method adds to the catalog:
//!
//! ```text
//! | earlier chains ........ | base | its chain ........ | heartbeat | later segments |
//!                                                       <-- read_ends --------------->
//!                           <-- list_after(base) ------>
//! ```
//!
//! # A store that changes
//! A listing is not atomic. A directory lists in any order, and may or may not show a file that is created meanwhile, so a listing can
//! contain a segment and lack the previous one. A listed backup may also be pruned before it is read. Neither case is damage, so findings
//! have to be confirmed:
//!
//! | finding | confirmed if |
//! |---|---|
//! | a gap in a log | a second listing has it too. Segments are uploaded in order, so all earlier segments exist by then |
//! | any other obstacle to a restore | a [second listing](Catalog::conclude) has the same backups |
//!
//! # Invariants
//! - Each log is listed from some entry to its end, so the end of every [timeline](crate::raft::timeline) is always known. No part is
//!   listed twice, except to confirm a gap.
//! - A chain is complete only after [`Catalog::list_after`] for its base, or for an earlier backup.

use std::io::Read;

use super::{Catalog, StoredLog, StoredSegment, folder, heartbeat_name, timeline_of};
use crate::backup::heartbeat::{self, Heartbeat};
use crate::backup::keys::as_damage;
use crate::backup::lineage::{self, readable};
use crate::backup::parallel::read_all;
use crate::backup::segment::TimelineKey;
use crate::backup::store::{AFTER_DIGITS, BackupStore, is_archived, is_missing, is_trusted, is_withheld};
use crate::error::{Error, Result};
use crate::proto::internal::TimelinePoint;

/// The first index that exceeds the 16 digits in a segment's name. It stands for the end of any log.
const INDEX_END: u64 = 10_u64.pow(16);

/// The search for the segment that holds an entry goes backwards, and multiplies its distance by this factor in each step.
const LOOK_BACK_FACTOR: u64 = 8;

/// Maximum attempts to read a store whose backups keep changing. The result of the last attempt is returned. If it is an error that
/// [needs confirmation](needs_confirmation), the message says that the backups kept changing.
const ATTEMPTS_MAX: usize = 3;

/// Whether an absent or unfinished object could have caused `error`, which may then be due only to a change during the listing.
fn needs_confirmation(error: &Error) -> bool {
    is_missing(error) || matches!(error, Error::Config(_) | Error::Corrupt { .. } | Error::Format { .. })
}

impl Catalog {
    /// Lists the backups, and the end of each log. The store may be written meanwhile.
    ///
    /// # Errors
    /// `Io`, as for all methods that list.
    pub fn read_ends(store: &dyn BackupStore) -> Result<Catalog> {
        // The top level of the log's folder has a subfolder for each timeline, and an object for each starting revision that a restored
        // cluster has reserved. `of_objects` takes names with sizes, but the sizes do not matter here.
        let entries: Vec<(String, u64)> = store.list_log()?.into_iter().map(|name| (name, 0)).collect();
        let mut catalog = Catalog::of_objects(&entries);

        let timelines: Vec<TimelineKey> = entries.iter().filter_map(|(name, _)| timeline_of(name)).collect();
        let ends = read_all(&timelines, store.concurrency(), |timeline| StoredLog::read_end(store, *timeline))?;
        let mut without_heartbeat = Vec::new();
        for (timeline, (log, refusal)) in timelines.into_iter().zip(ends) {
            if log.heartbeat.is_none() {
                without_heartbeat.push((timeline, refusal));
            }
            catalog.logs.insert(timeline, log);
        }

        // List the backups after the logs, so that they include the base of every listed segment.
        catalog.backups = store.list()?;

        // A log without a heartbeat has not been listed yet. List it from the later of two entries: that of the timeline's last backup, and
        // the one at which a restore has replaced the timeline. The backups of later timelines record the second kind of entry in their
        // `predecessors`.
        for (timeline, refusal) in without_heartbeat {
            let predecessors = readable(&catalog.backups).flat_map(|(_, lineage)| &lineage.predecessors);
            let replaced_at = predecessors.filter(|point| point.key() == timeline).map(|point| point.index).max();
            // `refusal` is set if the store has denied access to the heartbeat. The denial is harmless only if the cluster has been
            // replaced. Any other cluster may still run, and only its heartbeat would show that.
            if let (Some(error), None) = (refusal, replaced_at) {
                return Err(error);
            }
            catalog.list_after_index(store, timeline, catalog.end(timeline).index.max(replaced_at.unwrap_or(0)))?;
        }

        catalog.logs.retain(|_, log| log.heartbeat.is_some() || !log.segments.is_empty());
        Ok(catalog)
    }

    /// Calls `read` with this catalog, and guards against a store that changes meanwhile.
    ///
    /// If `read` reports a fault, the backups are listed again. If they have changed, `read` is repeated with a fresh catalog; otherwise
    /// the fault is returned. A fault is an error that [needs confirmation](needs_confirmation), or a result for which `is_fault` holds. A
    /// failed decryption is returned as `Corrupt`.
    pub fn conclude<T>(
        mut self,
        store: &dyn BackupStore,
        mut read: impl FnMut(Catalog) -> Result<T>,
        is_fault: impl Fn(&T) -> bool,
    ) -> Result<T> {
        for _ in 1..ATTEMPTS_MAX {
            let backups = self.backups.clone();
            let outcome = read(self).map_err(as_damage);
            if !outcome.as_ref().map_or_else(needs_confirmation, &is_fault) {
                return outcome;
            }

            match store.list() {
                Ok(again) if again == backups => return outcome,
                Ok(_) => self = Catalog::read_ends(store)?,
                // The fault cannot be confirmed. Return the error of `read` if there is one, and otherwise that of the listing.
                Err(error) => return outcome.and(Err(error)),
            }
        }

        // The last attempt, whose result is not confirmed.
        read(self).map_err(|error| match as_damage(error) {
            error if needs_confirmation(&error) => Error::Failed(format!(
                "the backups kept changing while they were read, so try again; the last attempt failed with: {error}"
            )),
            error => error,
        })
    }

    /// Lists every object.
    pub fn list_all(&mut self, store: &dyn BackupStore) -> Result<()> {
        self.logs.iter_mut().try_for_each(|(timeline, log)| log.list_from(store, *timeline, 0))?;
        for timeline in Vec::from_iter(self.logs.keys().copied()) {
            // The log up to `last_expired` may have been removed on purpose, so only later gaps matter.
            self.confirm_gaps(store, timeline, self.last_expired(timeline))?;
        }
        Ok(())
    }

    /// Lists the newest chain of each timeline that has not been replaced by another.
    pub fn list_open_chains(&mut self, store: &dyn BackupStore) -> Result<()> {
        // `states()` has the backups and the ends of the logs. `open_ends` picks the ends from which a restore may have to choose.
        for end in lineage::open_ends(&self.states()) {
            // Take the newest backup that may be restored automatically. If an encryption key is configured, that backup must be encrypted.
            let base = self.backups_of(end.point().key()).into_iter().rfind(|backup| is_trusted(backup, store.keys().encrypts()));
            if let Some(base) = base {
                self.list_after(store, base.point())?;
            }
        }
        Ok(())
    }

    /// Lists the segments that have entries after a point, and in any case the timeline's last segment.
    pub fn list_after(&mut self, store: &dyn BackupStore, point: TimelinePoint) -> Result<()> {
        self.list_after_index(store, point.key(), point.index)
    }

    /// As [`list_after`](Self::list_after), for the entry at `index`.
    pub fn list_after_index(&mut self, store: &dyn BackupStore, timeline: TimelineKey, index: u64) -> Result<()> {
        let Some(log) = self.logs.get_mut(&timeline) else { return Ok(()) };
        let next = index.saturating_add(1);

        // The entry `next` may be in the middle of a segment, whose name then sorts before `next`. So extend the listing backwards, until
        // the first listed segment begins at or before `next`, or the log is listed from its start (`listed_from` is at most 1).
        let mut distance = 0;
        while log.listed_from > 1 && log.segments.first().is_none_or(|segment| segment.span.first > next) {
            log.list_from(store, timeline, next.saturating_sub(distance))?;
            distance = distance.max(1).saturating_mul(LOOK_BACK_FACTOR);
        }
        self.confirm_gaps(store, timeline, index)
    }

    /// If the listed segments lack an entry between `index` and the end of the timeline, lists the log again, and adds the missed segments.
    fn confirm_gaps(&mut self, store: &dyn BackupStore, timeline: TimelineKey, index: u64) -> Result<()> {
        let end = self.end(timeline).index;
        let Some(log) = self.logs.get_mut(&timeline) else { return Ok(()) };
        let spans = log.segments.iter().map(|segment| segment.span);
        // `reached` is the last entry that follows `index` without a gap: a segment extends it only by beginning at `reached + 1` or
        // earlier.
        let reached = spans.fold(index, |reached, span| if span.first - 1 <= reached { reached.max(span.last) } else { reached });
        if reached >= end {
            return Ok(());
        }

        // Segments beyond the known end are left out, because uploads may be in progress there, and this listing could show a new gap.
        log.segments.extend(list_segments(store, timeline, log.listed_from, end.saturating_add(1))?);
        log.segments.sort_by_key(|segment| (segment.span, segment.is_encrypted));
        log.segments.dedup_by_key(|segment| (segment.span, segment.is_encrypted));
        Ok(())
    }

    /// Lists the segments of a timeline that may be removed, because they end at or before the oldest base whose chain is kept.
    pub fn list_expired(&self, store: &dyn BackupStore, timeline: TimelineKey) -> Result<Vec<StoredSegment>> {
        let last = self.last_expired(timeline);
        let mut segments = list_segments(store, timeline, 0, last.saturating_add(1))?;
        segments.retain(|segment| segment.span.last <= last);
        Ok(segments)
    }
}

impl StoredLog {
    /// Reads the heartbeat, and then lists the segments after it. In the opposite order, an upload in between could put the heartbeat ahead
    /// of the listed log. Without a heartbeat, no segment is listed. If the store [denies access](is_withheld) to the heartbeat, that error
    /// is returned beside the empty log, for the caller to judge.
    fn read_end(store: &dyn BackupStore, timeline: TimelineKey) -> Result<(StoredLog, Option<Error>)> {
        // Segments that begin before `listed_from` have not been listed, which at first is all of them.
        let mut log = StoredLog { listed_from: INDEX_END, ..StoredLog::default() };
        match read_heartbeat(store, timeline) {
            Ok(Some(beat)) => {
                log.heartbeat = Some(beat);
                log.list_from(store, timeline, beat.index.saturating_add(1))?;
                Ok((log, None))
            }
            Err(error) if !is_withheld(&error) => Err(error),
            // There is no heartbeat, or access to it was denied.
            unread => Ok((log, unread.err())),
        }
    }

    /// Extends the listing backwards, so that it has all segments that begin at the entry `first` or later.
    fn list_from(&mut self, store: &dyn BackupStore, timeline: TimelineKey, first: u64) -> Result<()> {
        if first < self.listed_from {
            self.segments.splice(..0, list_segments(store, timeline, first, self.listed_from)?);
            self.listed_from = first;
        }
        Ok(())
    }
}

/// The segments that begin at the entry `start` or later, and before `end`.
fn list_segments(store: &dyn BackupStore, timeline: TimelineKey, start: u64, end: u64) -> Result<Vec<StoredSegment>> {
    // Turn the indexes into bounds for names. `AFTER_DIGITS` sorts after the name of every segment.
    let [start, end] = [start, end].map(|index| if index < INDEX_END { format!("{index:016}") } else { AFTER_DIGITS.into() });
    let objects = store.list_folder(&folder(timeline), start.as_str()..end.as_str())?;
    Ok(Catalog::of_objects(&objects).logs.remove(&timeline).unwrap_or_default().segments)
}

/// Returns `None` if the heartbeat is missing, malformed, or so old that it has been archived.
fn read_heartbeat(store: &dyn BackupStore, timeline: TimelineKey) -> Result<Option<Heartbeat>> {
    let name = heartbeat_name(timeline);
    let mut bytes = Vec::new();
    let read = store.open_raw(&name).and_then(|source| {
        source.take(heartbeat::BYTES_MAX).read_to_end(&mut bytes).map_err(|err| Error::io("read", store.path(&name), err))
    });

    match read {
        Err(error) if is_missing(&error) || is_archived(&error) => Ok(None),
        Err(Error::Io { source, .. }) if source.kind() == std::io::ErrorKind::IsADirectory => Ok(None),
        read => read.map(|_| Heartbeat::parse(&bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::directory::BackupDirectory;
    use crate::backup::segment::Span;

    const TIMELINE: TimelineKey = (1, 2);

    #[test]
    fn partial_listing_has_every_later_entry_and_few_earlier_ones() {
        let dir = tempfile::tempdir().unwrap();
        let store = BackupDirectory::shared(dir.path());
        store.create_folder(&folder(TIMELINE)).unwrap();

        let mut last = 0;
        for length in [1, 3, 1, 20, 2].repeat(20) {
            let span = Span { first: last + 1, last: last + length, term: 1, revision: 1 };
            std::fs::write(store.path(&folder(TIMELINE)).join(span.name()), "x").unwrap();
            last = span.last;
        }
        let beat = Heartbeat { index: last - 2, ..Heartbeat::default() };
        store.put(&heartbeat_name(TIMELINE), beat.encode().into()).unwrap();

        let ends = Catalog::read_ends(&store).unwrap();
        let mut all = ends.clone();
        all.list_all(&store).unwrap();
        assert_eq!((all.segments(TIMELINE).len(), ends.segments(TIMELINE).len()), (100, 1));
        assert_eq!(ends.watermarks(), all.watermarks());

        for index in 0..=last {
            let mut catalog = ends.clone();
            catalog.list_after_index(&store, TIMELINE, index).unwrap();
            let listed = catalog.segments(TIMELINE);
            assert!(all.segments(TIMELINE).ends_with(listed));
            assert!((index.saturating_sub(64)..=index + 1).contains(&listed[0].span.first), "{index}");
        }
    }
}
