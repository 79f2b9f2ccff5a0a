//! Finds the entry after which a member ships its log to the backup store (here, *the store*), when the member starts or is elected.
//!
//! A *chain* is a full backup, called its *base*, and the log segments that follow it without a gap. Each chain belongs to one
//! [timeline](crate::raft::timeline), which is identified by a pair: the cluster's id and the timeline's own id. A *cursor* marks the last
//! entry that the store has.
//!
//! | the store has | the member |
//! |---|---|
//! | an intact chain up to the end of the timeline, from this release and with the current key | continues it |
//! | entries that the member lacks or contradicts, as after the rollback of a machine | begins a new timeline, which preserves them |
//! | an unbroken log whose base is from another release or key, or that ends before a later backup | makes a new base, and fills the gap |
//! | anything else | makes a new base |
//!
//! The *gap* in the third row is the part of the log between the old chain's end and the new base.
//!
//! A bucket lists a backup before its verification, and keeps it if the uploader crashes or fails to remove it. The chain of such an
//! *unverified* base is continued too, but counts as saved only once [maintenance](super::maintenance) has read the base back.
//!
//! # Caveats
//! - A rollback goes unnoticed if the member has since written past the end of the stored log, and has purged that part of its own log. The
//!   member makes a new base, so the two histories are not mixed, but the earlier history eventually expires.
//! - A base passes for verified once a later backup has succeeded. If it is damaged, the revisions between the two may be unrestorable.
//! - Two running copies of a member share a timeline until the one that is behind reads the store again. A replay refuses a mixed log.

use super::{Cursor, Shipper};
use crate::backup::catalog::{Catalog, Chain, StoredLog, StoredSegment, folder, reservation_name};
use crate::backup::format;
use crate::backup::keys::as_damage;
use crate::backup::replay::link_of;
use crate::backup::segment::{TimelineKey, fingerprint};
use crate::backup::store::{BackupInfo, BackupStore, is_archived, is_missing};
use crate::config::BackupLocation;
use crate::error::{Error, Result};
use crate::proto::internal::fork::Consent;
use crate::proto::internal::{Fork, TimelinePoint};
use crate::runtime::environment;

/// The stored part of the member's own timeline.
pub(super) struct Stored {
    pub catalog: Catalog,
    /// The index and the fingerprint (a checksum) of the last shipped entry, if its segment is readable.
    last: Option<(u64, u32)>,
    /// The chain to continue, if any.
    chain: Option<Chain>,
    /// The end of the stored chain, if its log is unbroken but a new base is to supersede it.
    superseded_end: Option<TimelinePoint>,
    /// Whether the listed chain must not be continued: its last segment or its base is unreadable, or the base is from another release or
    /// key.
    pub is_chain_unusable: bool,
    /// Whether the listed base may have failed its verification.
    pub is_base_unverified: bool,
}

impl Shipper {
    /// Returns the cursor from which to ship; its index is 0 if a new base is needed. If that base supersedes an unbroken chain, a second
    /// cursor marks the chain's end, where the gap begins. Returns `None` if the caller has to start over, because the timeline has changed
    /// or this process is no longer responsible for the backups.
    pub(super) async fn resume(&self) -> Result<Option<(Cursor, Option<Cursor>)>> {
        // A read barrier waits until this member has applied every write that was acknowledged before it.
        self.member.reads.barrier().await?;
        // Have the cluster commit an id for its timeline, if it has none yet.
        self.member.name_timeline().await;
        let timeline = self.timeline();
        // The log's folder is named after the timeline's id, which is 0 until the cluster has committed one.
        if timeline.1 == 0 {
            return Err(Error::Config("continuous backups begin once all members are upgraded, and the cluster accepts writes".into()));
        }

        // If the chain that this shipper wrote earlier has vanished from the store, report that. The result is not needed, because the
        // listing decides how to go on.
        self.check_chain().await?;
        let stored = self.read_stored(timeline).await?;
        self.maker.check_key(&stored.catalog.backups)?;
        // The store may have backups of a cluster that was restored to replace this one. If so, wait until the member has decided whether
        // it may still write there.
        self.maker.await_verdict(&self.member, &stored.catalog.backups).await?;

        // After this barrier, the member has every entry that its cluster could have shipped before the listing.
        self.member.reads.barrier().await?;
        // The waits above may have outlasted this process's responsibility for the backups, or the timeline.
        if !self.maker.is_on_duty() || timeline != self.timeline() {
            return Ok(None);
        }
        if self.contradicts(&stored, timeline).await? {
            tracing::warn!(
                "the backup store has writes of this cluster that the cluster lacks, so its data was rolled back or copied. They are kept, \
                 and the cluster begins a new timeline"
            );
            self.state().forget_position();
            // `Consent::None` records that no operator has agreed to lose the writes of the old timeline.
            self.member.fork_timeline(vec![Fork::replacing(timeline.0, timeline.1, Consent::None)]).await?;
            environment::count("timelines forked by the shipper");
            return Ok(None);
        }

        // A restored cluster, whose timeline has a `parent`, already hands out revisions, and may be lost again before its first base is
        // complete. Reserve its revision in the store, so that the next restore starts above it. That is skipped if the store already knows
        // of so high a revision, or has a log of this timeline.
        let (_, revision) = self.committed();
        let is_restored = self.member.timeline().parent.is_some();
        let needs_reservation = is_restored && stored.catalog.revision() < revision && !stored.catalog.logs.contains_key(&timeline);
        let store = self.maker.store.clone();
        let prepare = move || {
            store.create_folder(&folder(timeline))?;
            if needs_reservation { store.put(&reservation_name(revision), "\n".into()) } else { Ok(()) }
        };
        self.maker.run_tracked(prepare).await?;
        self.record_store().await;

        // The shipper's heartbeat, the object in which it reports its progress, carries over two facts from the stored log: how far it was
        // shipped, and when all writes were last saved.
        let shipped_before = stored.catalog.logs.get(&timeline).map(StoredLog::end).unwrap_or_default();
        let saved_before = stored.catalog.logs.get(&timeline).and_then(|log| log.heartbeat?.saved_at());
        let cursor_at = |end: TimelinePoint| {
            let fingerprint = stored.last.filter(|(index, _)| *index == end.index).map(|(_, fingerprint)| fingerprint);
            Cursor { timeline, index: end.index, revision: end.revision, fingerprint, shipped_before, saved_before }
        };
        // Without a chain to continue, the cursor is at index 0, which makes the shipper begin with a new base.
        let cursor = cursor_at(stored.chain.as_ref().map(|chain| chain.end).unwrap_or_default());
        let superseded = stored.superseded_end.map(cursor_at);

        match &stored.chain {
            Some(chain) if !stored.is_base_unverified => {
                self.set_chain(chain.base.name.clone(), chain.segments.last().map(StoredSegment::name));
            }
            _ => self.state().chain = None,
        }
        // If a chain is continued, keep the listing, which the first round of maintenance reuses.
        self.state().resumed_from = stored.chain.is_some().then_some((cursor, stored));
        Ok(Some((cursor, superseded)))
    }

    /// Reads the stored part of `timeline`. Also leaves the listing for the backup `supervisor`, which updates the member's health from it.
    /// The listing comes with `made`, the number of backups made so far, so that the supervisor can recognize it as outdated.
    pub(super) async fn read_stored(&self, timeline: TimelineKey) -> Result<Stored> {
        let made = self.member.counters().backups.made.get();
        let mut stored = self.maker.read_store(move |store| read(store, timeline)).await?;
        self.state().listed = Some((made, stored.catalog.clone()));

        if let Some(base) = stored.catalog.current_base(timeline, self.maker.store.keys().encrypts()) {
            stored.is_base_unverified = !self.is_verified(base).await?;
        }
        Ok(stored)
    }

    /// Whether a listed base is known to have passed its verification. A later backup that has passed will do, because a restore of the
    /// latest state begins with the newest backup.
    async fn is_verified(&self, base: &BackupInfo) -> Result<bool> {
        if !BackupLocation::is_object_store(&self.maker.config.dir) || self.base().as_ref() == Some(&base.name) {
            return Ok(true);
        }
        let last = self.maker.read_store(|store| Ok(store.read_last_try())).await?;
        Ok(last.is_some_and(|last| last.outcome.is_ok_and(|made| made == base.name || last.at > base.created)))
    }

    /// Whether the store has entries of the timeline that are not in this member's history. Between the listing and this call, the caller
    /// must pass a read barrier, or a member that merely lags would see a contradiction.
    pub(super) async fn contradicts(&self, stored: &Stored, timeline: TimelineKey) -> Result<bool> {
        let (index, revision) = self.committed();
        let end = stored.catalog.end(timeline);
        if end.index > index || end.revision > revision {
            return Ok(true);
        }

        // The member has got at least as far as the store. Compare the last shipped entry with the member's own. If either is unavailable,
        // assume that they agree.
        let Some((last, expected)) = stored.last else { return Ok(false) };
        Ok(self.entries(last, last).await?.first().is_some_and(|own| fingerprint(own) != expected))
    }
}

/// Reads the stored part of a timeline. If there is no chain to continue and the backups have changed meanwhile, reads it again.
fn read(store: &dyn BackupStore, timeline: TimelineKey) -> Result<Stored> {
    Catalog::read_ends(store)?.conclude(store, |catalog| stored_in(catalog, store, timeline), |stored| stored.chain.is_none())
}

fn stored_in(mut catalog: Catalog, store: &dyn BackupStore, timeline: TimelineKey) -> Result<Stored> {
    // Take the newest encrypted base if the store has a key, and otherwise the newest plain one. List the log after that base. Without a
    // base, list only the log's end.
    let base = catalog.current_base(timeline, store.keys().encrypts()).cloned();
    catalog.list_after_index(store, timeline, base.as_ref().map_or_else(|| catalog.end(timeline), BackupInfo::point).index)?;

    let last = match catalog.segments(timeline).iter().max_by_key(|segment| segment.span.last) {
        // `link_of` gives the index and the fingerprint of the segment's last entry.
        Some(segment) => if_usable(segment.read(store))?.as_ref().and_then(link_of),
        None => None,
    };

    // Three ends may differ. `last` is the last entry in any segment. `end` is the last entry that any backup, segment or heartbeat of the
    // timeline mentions. `chain.end` is the last entry that can be reached from the base without a gap.
    let end = catalog.end(timeline).index;
    let chain = base.map(|base| catalog.chain(&base));
    let is_end_unreadable = chain.as_ref().is_some_and(|chain| !chain.segments.is_empty() && last.is_none());
    let is_chain_unusable = match &chain {
        Some(chain) => is_end_unreadable || !is_base_current(store, chain)?,
        None => false,
    };

    // The chain is *broken* if its end is unreadable, or if `last` lies beyond that end, so that a segment in between is missing. An
    // unbroken chain is continued if it is usable and reaches the end of the timeline. If not, a new base supersedes it, and the shipper
    // fills the gap between the two. After a broken chain, no gap is filled.
    let unbroken = chain.filter(|chain| !is_end_unreadable && last.is_none_or(|(index, _)| index <= chain.end.index));
    let (chain, superseded_end) = match unbroken {
        Some(chain) if chain.end.index == end && !is_chain_unusable => (Some(chain), None),
        unbroken => (None, unbroken.map(|chain| chain.end)),
    };
    Ok(Stored { catalog, last, chain, superseded_end, is_chain_unusable, is_base_unverified: false })
}

/// Whether the chain's base was made by this release, and with the current encryption key.
///
/// A new base after an upgrade keeps the replay of another release's entries short. A new base after a key rotation lets the operator
/// retire the old key.
fn is_base_current(store: &dyn BackupStore, Chain { base, .. }: &Chain) -> Result<bool> {
    let open = || format::reader(store.keys().current().decrypt(store.open_raw(&base.name)?, &base.path)?, &base.path);
    Ok(if_usable(open())?.is_some_and(|reader| reader.header().version == env!("CARGO_PKG_VERSION")))
}

/// Returns `None` if an object is damaged, missing, archived or encrypted with another key, and an error if the store has failed.
fn if_usable<T>(read: Result<T>) -> Result<Option<T>> {
    match read.map_err(as_damage) {
        Err(Error::Corrupt { .. } | Error::Format { .. }) => Ok(None),
        Err(error) if is_missing(&error) || is_archived(&error) => Ok(None),
        read => read.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::fixture::{Fixture, TIMELINE};

    #[test]
    fn chain_is_continued_although_a_listing_misses_a_part_of_it() {
        let fixture = Fixture::new();
        for store in fixture.with_incomplete_listings() {
            assert_eq!(read(&*store, TIMELINE).unwrap().chain.map(|chain| chain.end.index), Some(Fixture::END));
        }
    }

    #[test]
    fn chain_with_a_lost_or_damaged_segment_is_not_continued() {
        let fixture = Fixture::new();
        fixture.store.remove(&fixture.segment(5)).unwrap();
        assert!(read(&*fixture.store, TIMELINE).unwrap().chain.is_none());

        let fixture = Fixture::new();
        fixture.store.put(&fixture.segment(Fixture::END), "damaged".into()).unwrap();
        let stored = read(&*fixture.store, TIMELINE).unwrap();
        assert!(stored.chain.is_none());
        assert!(stored.is_chain_unusable);
    }
}
