//! Detects that a store was restored from a backup while a watch was disconnected.
//!
//! A restored store reuses the lost revisions for other writes, and `etcdutl snapshot restore` keeps the cluster ID. A watch that resumed
//! at its *position*, the first undelivered revision, would miss changes, and would never learn that some delivered changes were lost. So
//! each new stream is checked against the history that its watches have seen:
//!
//! | check | detects |
//! |---|---|
//! | the [epoch](crate::client::epoch) | a restore that any part of the client has noticed |
//! | the cluster ID, and the revision of a linearizable read | another cluster; a store that has not reached the old revision again |
//! | the last put and the last deletion are read at their revisions | delivered events that were lost |
//! | a *replay*: the watch starts right after its last event, instead of at its position | new events at revisions that had none |
//!
//! If the store lacks a change that a watch has seen, it was restored, and the client's epoch ends. If the store has a change that the
//! watch has *not* seen, the epoch continues, and only the watches that were being checked end. An unseen change does not prove a restore,
//! because etcd's proxy can drop events. That happens when the proxy merges a watch that is catching up with another watch.
//!
//! Watches that come from the same source, such as one stream, have seen the same history. Each has its own replay, but they share the
//! other checks: one [`HistoryCheck`] of a few reads. The exception is a watch that continues from a read of one key, or of an empty range.
//! It replays no revisions before that read. Instead it has a check of its own, which repeats the read.
//!
//! # Caveat
//! The last two checks need history. They miss a restore if both of these happen before the watch reconnects:
//! - The store passes the old revision again.
//! - The differing revisions are compacted, or become more than [`REPLAY_REVISIONS_MAX`] revisions old.
//!
//! A watch may continue from a *listing*: a read of all keys in its range at one revision. A listing shows no deletions, so the watch does
//! not know which events followed its newest put. Once a restored store has passed the listing's revision, the checks therefore miss any
//! difference in the revisions after that put.

use bytes::Bytes;

use crate::client::epoch::{Epoch, Epochs};
use crate::client::events::{EventKind, WatchEvent, WatchMessage, decode};
use crate::client::first_key;
use crate::error::{ErrorKind, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use crate::util::checksum::crc32c;

/// Maximum revisions that a resumed watch reads again. It bounds the server's work for a watch of keys that rarely change.
const REPLAY_REVISIONS_MAX: i64 = 10_000;

/// The source whose history a watch has seen last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::client) enum Origin {
    /// A listing, or no source yet.
    #[default]
    Unknown,
    /// The member in this process, or a mirror's copy.
    Local,
    /// The stream with this number.
    Stream(u64),
}

/// The facts about a store's history that a watch has learned.
#[derive(Clone, Debug, Default)]
pub(in crate::client) struct SeenHistory {
    /// The cluster ID; 0 if unknown.
    pub cluster: u64,
    /// The epoch in which the watch was created, if that is known.
    pub epoch: Option<Epoch>,
    pub origin: Origin,
    /// A revision that the store has reached; 0 before the watch is created.
    pub revision: i64,
    /// The watch has had no event after this revision, so a replay can start right after it. It can be lower than `revision`, which
    /// progress notifications advance too.
    pub quiet_after: i64,
    /// The revision of the listing that the watch continues from. A listing does not show deletions, so unseen events up to this revision
    /// are expected in a replay. 0 without a listing, and once the first replay is over.
    pub listed: i64,
    /// Whether the watch continues from a [read](Self::of_read).
    follows_read: bool,
    last_put: Option<Write>,
    last_deletion: Option<Write>,
}

/// A put or deletion that a watch has seen, and that a check looks for in the store.
#[derive(Clone, Debug)]
struct Write {
    key: Bytes,
    /// Set only for a range that was found empty, which counts as a deletion at the revision of the read.
    range_end: Bytes,
    revision: i64,
    /// The checksum of the value; `None` for a deletion.
    checksum: Option<u32>,
}

impl Write {
    fn new(kv: &KeyValue, kind: EventKind) -> Write {
        let checksum = (kind == EventKind::Put).then(|| crc32c(&kv.value));
        // A slice would keep the whole response in memory.
        Write { key: Bytes::copy_from_slice(&kv.key), range_end: Bytes::new(), revision: kv.mod_revision, checksum }
    }

    fn request(&self, revision: i64) -> RangeRequest {
        RangeRequest { key: self.key.clone(), range_end: self.range_end.clone(), revision, limit: 1, ..RangeRequest::default() }
    }

    /// Whether this is the last write to the key as of `revision`; `None` if that revision was compacted.
    async fn is_last_at<F>(&self, read: &impl Fn(RangeRequest) -> F, revision: i64) -> Result<Option<bool>>
    where
        F: Future<Output = Result<RangeResponse>>,
    {
        let found = match read(self.request(revision)).await {
            Err(err) if err.kind() == ErrorKind::Compacted => return Ok(None),
            response => response?.kvs.first().map(decode).transpose()?,
        };

        // After a deletion, both are `None`.
        let actual = found.map(|kv| (kv.mod_revision, crc32c(&kv.value)));
        let expected = self.checksum.map(|checksum| (self.revision, checksum));
        Ok(Some(actual == expected))
    }
}

impl SeenHistory {
    /// The history as of a listing. `newest` is the listed pair that was written last; its key must include the client's namespace.
    pub fn of_listing(revision: i64, newest: Option<&KeyValue>) -> SeenHistory {
        let last_put = newest.map(|kv| Write::new(kv, EventKind::Put));
        let quiet_after = newest.map_or(0, |kv| kv.mod_revision);
        SeenHistory { revision, quiet_after, listed: revision, last_put, ..SeenHistory::default() }
    }

    /// The history as of a read. `found` is the watch's single key, or `None` if the watch's range was empty. The check repeats that read,
    /// so the watch need not replay earlier revisions. The watch's keys must include the client's namespace.
    pub fn of_read(watch: &WatchCreateRequest, revision: i64, found: Option<&KeyValue>) -> SeenHistory {
        let key = first_key(&watch.key);
        let seen = SeenHistory { revision, quiet_after: revision, follows_read: true, ..SeenHistory::default() };
        match found {
            Some(kv) => SeenHistory { last_put: Some(Write { key, ..Write::new(kv, EventKind::Put) }), ..seen },
            None => {
                SeenHistory { last_deletion: Some(Write { key, range_end: watch.range_end.clone(), revision, checksum: None }), ..seen }
            }
        }
    }

    /// Whether the check may be merged with those of other watches from the same source. A watch that follows a read replays nothing before
    /// that read, so it depends on its own check, which repeats the read.
    pub fn can_share_check(&self) -> bool {
        self.origin != Origin::Unknown && !self.follows_read
    }

    /// Records the creation of a watch that starts at `start`, when the store had `revision`.
    pub fn record_start(&mut self, start: i64, revision: i64) {
        // Only the first creation counts. The watch knows nothing yet about the revisions from `start` on, so its history ends just before
        // `start`. If the store has not got that far, the history ends at the store's revision.
        if self.revision == 0 {
            self.revision = revision.min(start - 1);
            self.quiet_after = self.quiet_after.max(start - 1);
        }
    }

    pub fn record(&mut self, message: &WatchMessage) {
        match message {
            WatchMessage::Events(events) => self.record_events(events),
            WatchMessage::Progress { revision } => self.revision = self.revision.max(*revision),
            WatchMessage::Compacted { .. } => {}
        }
    }

    fn record_events(&mut self, events: &[WatchEvent]) {
        for (last, kind) in [(&mut self.last_put, EventKind::Put), (&mut self.last_deletion, EventKind::Delete)] {
            if let Some(at) = events.iter().rposition(|event| event.kind == kind) {
                let event = &events[at];
                // One Txn may put a key, and then delete a range with that key. No read shows the put, so a check cannot look for it.
                let is_hidden =
                    events[at + 1..].iter().any(|later| (later.kv.mod_revision, &later.kv.key) == (event.kv.mod_revision, &event.kv.key));
                *last = (!is_hidden).then(|| Write::new(&event.kv, kind));
                self.quiet_after = self.quiet_after.max(event.kv.mod_revision);
                self.revision = self.revision.max(event.kv.mod_revision);
            }
        }
    }

    /// The start revision for a watch whose first undelivered revision is `next`: right after the watch's last event, but at most
    /// [`REPLAY_REVISIONS_MAX`] before `next`, and never after `next`. A watch that was not created yet has nothing to replay.
    pub fn replay_from(&self, next: i64) -> i64 {
        if self.revision == 0 {
            return next;
        }
        let after_last_event = self.quiet_after + 1;
        after_last_event.max(next - REPLAY_REVISIONS_MAX).min(next)
    }

    /// Advances past events that a resumed watch has read again, and returns whether the watch knew of them. They do not become
    /// `last_put` or `last_deletion`, because the rest of the replay may change their keys again.
    pub fn record_replayed(&mut self, events: &[WatchEvent]) -> bool {
        let last = events.last().map_or(0, |last| last.kv.mod_revision);
        // The watch has received the events up to `quiet_after`, and its listing reflects those up to `listed`.
        let is_known = last <= self.quiet_after.max(self.listed);
        self.quiet_after = self.quiet_after.max(last);
        is_known
    }

    /// The check for the watch that has seen this history.
    pub fn check(&self, watch: &WatchCreateRequest) -> HistoryCheck {
        let writes = [&self.last_put, &self.last_deletion];
        let newest = writes.into_iter().flatten().map(|write| write.revision).max();
        let expect = |write: &Option<Write>| {
            let write = write.clone()?;
            // If this is the watch's newest event, the key was still unchanged at the last known revision. Otherwise the key may have been
            // written again: by the newer event, or by an event that the watch's filters have hidden.
            let unchanged_at = (Some(write.revision) == newest && watch.filters.is_empty()).then_some(self.revision);
            let read_at = if unchanged_at.is_some() { self.quiet_after.max(write.revision) } else { write.revision };
            Some(ExpectedWrite { write, read_at, unchanged_at })
        };

        HistoryCheck {
            key: first_key(&watch.key),
            epoch: self.epoch,
            cluster: self.cluster,
            revision: self.revision,
            writes: writes.map(expect),
        }
    }
}

/// The reads that show whether a store has the history that some watches have seen.
#[derive(Clone, Debug)]
pub(in crate::client) struct HistoryCheck {
    /// A key that the user may read.
    key: Bytes,
    epoch: Option<Epoch>,
    cluster: u64,
    revision: i64,
    /// The newest put and the newest deletion.
    writes: [Option<ExpectedWrite>; 2],
}

#[derive(Clone, Debug)]
struct ExpectedWrite {
    write: Write,
    /// The revision to read first: the write's own or, if `unchanged_at` is set, the later of that and `quiet_after`. The replay covers the
    /// revisions after `quiet_after`, so the read and the replay together leave no gap.
    read_at: i64,
    /// The last revision that the watch knows, if `write` was still the key's last write at that revision. It is read if `read_at` was
    /// compacted.
    unchanged_at: Option<i64>,
}

impl HistoryCheck {
    /// Combines the checks of two watches that have seen the same history.
    pub fn merge(mut self, other: HistoryCheck) -> HistoryCheck {
        // Keep the newer write of each kind: a restore that has lost the older one has lost the newer one too. `None`, for no write, is
        // less than any revision.
        let revision = |expected: &Option<ExpectedWrite>| expected.as_ref().map(|expected| expected.write.revision);
        self.revision = self.revision.max(other.revision);
        for (own, other) in self.writes.iter_mut().zip(other.writes) {
            if revision(&other) > revision(own) {
                *own = other;
            }
        }
        self
    }

    /// Returns `None` if the watches can continue. Returns the store's revision if its history differs, or if the watches' epoch has ended.
    /// Ends that epoch if the difference proves a restore.
    ///
    /// # Errors
    /// Those of `read`.
    pub async fn find_divergence<F>(&self, epochs: &Epochs, read: impl Fn(RangeRequest) -> F) -> Result<Option<i64>>
    where
        F: Future<Output = Result<RangeResponse>>,
    {
        // Only the header of this linearizable read matters: it has the cluster ID and the current revision.
        let request = RangeRequest { key: self.key.clone(), count_only: true, ..RangeRequest::default() };
        let header = read(request).await?.header.unwrap_or_default();
        let restored = || {
            self.epoch.inspect(|epoch| epochs.end(*epoch, "it lacks changes that a watch has seen"));
            Ok(Some(header.revision))
        };
        let has_ended = self.epoch.is_some_and(|epoch| epoch != epochs.current());
        let is_other_cluster = self.cluster != 0 && self.cluster != header.cluster_id;
        if has_ended || header.revision < self.revision || is_other_cluster {
            return restored();
        }

        // Look for each write at up to three revisions: `read_at`, `unchanged_at`, and the current one. `is_last_at` returns `None` if a
        // revision was compacted, and the next one then has to decide.
        let mut has_missed_a_change = false;
        for ExpectedWrite { write, read_at, unchanged_at } in self.writes.iter().flatten() {
            match write.is_last_at(&read, *read_at).await? {
                Some(true) => continue,
                Some(false) => return restored(),
                None => {}
            }
            if let Some(revision) = unchanged_at {
                match write.is_last_at(&read, *revision).await? {
                    Some(true) => continue,
                    // The watch may merely have missed a later write. That ends the watches, but only the read below can prove a restore.
                    Some(false) => has_missed_a_change = true,
                    None => {}
                }
            }

            // A restore may compact all history, so read the key's current version (revision 0). The write is known to be lost only if that
            // version is older than the write.
            if read(write.request(0)).await?.key_values()?.first().is_some_and(|kv| kv.mod_revision < write.revision) {
                return restored();
            }
        }
        Ok(has_missed_a_change.then_some(header.revision))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::error::ApplyError;
    use crate::proto::EncodedKv;
    use crate::proto::etcdserverpb::ResponseHeader;

    fn pair(key: &'static str, revision: i64, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), mod_revision: revision, value: value.into(), ..KeyValue::default() }
    }

    /// Runs the merged check of two watches, which have seen `a` at 3 and `b` at 5, and the revision 8, against a store.
    fn divergence(revision: i64, compacted: i64, pairs: &[KeyValue]) -> Option<i64> {
        let check = |kv: KeyValue| SeenHistory::of_listing(8, Some(&kv)).check(&WatchCreateRequest::key(&kv.key));
        run(check(pair("a", 3, "x")).merge(check(pair("b", 5, "y"))), revision, compacted, pairs).0
    }

    /// Also returns whether the check has ended the epoch.
    fn run(mut check: HistoryCheck, revision: i64, compacted: i64, pairs: &[KeyValue]) -> (Option<i64>, bool) {
        let read = |request: RangeRequest| {
            let found = pairs.iter().rfind(|kv| kv.key == request.key && (request.revision == 0 || kv.mod_revision <= request.revision));
            let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
            let response = RangeResponse { header, kvs: found.map(EncodedKv::encode).into_iter().collect(), ..RangeResponse::default() };
            std::future::ready(if (1..compacted).contains(&request.revision) { Err(ApplyError::Compacted.into()) } else { Ok(response) })
        };
        let epochs = Epochs::default();
        let (epoch, ended) = epochs.subscribe();
        check.epoch = Some(epoch);
        (check.find_divergence(&epochs, read).now_or_never().unwrap().unwrap(), ended.is_cancelled())
    }

    fn event(kind: EventKind, kv: KeyValue) -> WatchEvent {
        WatchEvent { kind, kv, prev_kv: None }
    }

    #[test]
    fn half_a_replay_neither_feigns_nor_hides_a_restore() {
        let listed = [pair("a", 3, "x")];
        let mut seen = SeenHistory::of_listing(8, listed.first());
        assert!(seen.record_replayed(&[event(EventKind::Put, pair("deleted since", 5, ""))]));
        let check = || seen.check(&WatchCreateRequest::prefix(""));

        assert_eq!(run(check(), 10, 8, &listed), (None, false));
        assert_eq!(run(check(), 10, 0, &[pair("a", 3, "restored")]), (Some(10), true));
        assert_eq!(run(check(), 10, 8, &[pair("a", 2, "restored")]), (Some(10), true));
        assert_eq!(run(check(), 10, 8, &[pair("a", 6, "missed")]), (Some(10), false));
    }

    #[test]
    fn put_that_its_own_txn_has_deleted_is_no_lost_write() {
        let mut seen = SeenHistory::default();
        seen.record_events(&[EventKind::Put, EventKind::Delete].map(|kind| event(kind, pair("a", 5, ""))));
        assert_eq!(run(seen.check(&WatchCreateRequest::key("a")), 5, 0, &[]), (None, false));
    }

    #[test]
    fn same_history_passes_even_if_it_is_compacted() {
        for compacted in [0, 7, 10] {
            assert_eq!(divergence(10, compacted, &[pair("a", 3, "x"), pair("b", 5, "y"), pair("b", 9, "z")]), None, "{compacted}");
        }
    }

    #[test]
    fn watch_after_a_read_replays_nothing() {
        let watch = WatchCreateRequest::key("a");
        for found in [None, Some(&pair("a", 3, "x"))] {
            assert_eq!(SeenHistory::of_read(&watch, 8, found).replay_from(9), 9, "{found:?}");
        }
    }

    #[test]
    fn lower_revision_or_another_newest_write_is_a_restore() {
        assert_eq!(divergence(7, 0, &[pair("a", 3, "x"), pair("b", 5, "y")]), Some(7));
        assert_eq!(divergence(10, 0, &[pair("a", 3, "x")]), Some(10));
        assert_eq!(divergence(10, 0, &[pair("a", 3, "x"), pair("b", 5, "other")]), Some(10));
        assert_eq!(divergence(10, 7, &[pair("a", 3, "x"), pair("b", 6, "y")]), Some(10));
        assert_eq!(divergence(1000, 1000, &[pair("a", 3, "x"), pair("b", 4, "old")]), Some(1000));
    }
}
