//! Detects that a store was restored from a backup while a watch was disconnected.
//!
//! A restored store reuses the lost revisions for other writes, and `etcdutl snapshot restore` keeps the cluster ID. A watch that resumed
//! at its old position would miss changes, and would never learn that some delivered changes were lost. So each new connection is checked
//! against the history that the watch has seen:
//!
//! | check | detects |
//! |---|---|
//! | the cluster ID, and the revision of a linearizable read | another cluster; a store that has not reached the old revision again |
//! | the last put and the last deletion are read at their revisions | delivered events that were lost |
//! | the watch starts right after its last event, instead of at its position | new events at revisions that had none |
//!
//! # Caveat
//! The last two checks need history. A restore goes unnoticed if, before the watch reconnects, the store passes the old revision and the
//! differing revisions are compacted or are more than [`REPLAY_REVISIONS_MAX`] revisions old.

use bytes::Bytes;

use super::RemoteBackend;
use crate::client::events::{EventKind, WatchEvent, WatchMessage, decode};
use crate::client::first_key;
use crate::error::{ErrorKind, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};

/// Maximum revisions that a resumed watch reads again. It bounds the server's work for a watch of keys that rarely change.
const REPLAY_REVISIONS_MAX: i64 = 10_000;

/// The facts about a store's history that a watch has learned.
#[derive(Clone, Debug, Default)]
pub(in crate::client) struct SeenHistory {
    /// The cluster ID; 0 if unknown.
    pub cluster: u64,
    /// A revision that the store has reached; 0 before the watch is created.
    pub revision: i64,
    /// The watch has had no event after this revision.
    pub quiet_after: i64,
    /// The revision of the listing that the watch continues from. A listing does not show deletions, so unseen events up to this revision
    /// are expected.
    pub listed: i64,
    last_put: Option<Write>,
    last_deletion: Option<Write>,
}

#[derive(Clone, Debug)]
struct Write {
    key: Bytes,
    revision: i64,
    /// The checksum of the value; `None` for a deletion.
    checksum: Option<u32>,
}

impl Write {
    fn new(kv: &KeyValue, kind: EventKind) -> Write {
        let checksum = (kind == EventKind::Put).then(|| crc32c::crc32c(&kv.value));
        // A slice would keep the whole response in memory.
        Write { key: Bytes::copy_from_slice(&kv.key), revision: kv.mod_revision, checksum }
    }

    /// Whether this is the last write to the key as of `revision`; `None` if that revision was compacted.
    async fn is_last_at(&self, remote: &RemoteBackend, revision: i64) -> Result<Option<bool>> {
        let found = match remote.range(RangeRequest { key: self.key.clone(), revision, ..RangeRequest::default() }).await {
            Err(err) if err.kind() == ErrorKind::Compacted => return Ok(None),
            response => response?.kvs.first().map(decode).transpose()?,
        };
        Ok(Some(found.map(|kv| (kv.mod_revision, crc32c::crc32c(&kv.value))) == self.checksum.map(|checksum| (self.revision, checksum))))
    }
}

impl SeenHistory {
    /// The history as of a listing. The `newest` key must include the client's namespace.
    pub fn of_listing(revision: i64, newest: Option<&KeyValue>) -> SeenHistory {
        let last_put = newest.map(|kv| Write::new(kv, EventKind::Put));
        let quiet_after = newest.map_or(0, |kv| kv.mod_revision);
        SeenHistory { cluster: 0, revision, quiet_after, listed: revision, last_put, last_deletion: None }
    }

    /// Records the creation of a watch that starts at `start`, when the store had `revision`.
    pub fn record_start(&mut self, start: i64, revision: i64) {
        if self.revision == 0 {
            (self.revision, self.quiet_after) = (revision.min(start - 1), self.quiet_after.max(start - 1));
        }
    }

    pub fn record(&mut self, message: &WatchMessage) {
        match message {
            WatchMessage::Events(events) => self.record_events(events),
            WatchMessage::Progress { revision } => self.revision = self.revision.max(*revision),
            WatchMessage::Compacted { .. } => {}
        }
    }

    pub fn record_events(&mut self, events: &[WatchEvent]) {
        for (last, kind) in [(&mut self.last_put, EventKind::Put), (&mut self.last_deletion, EventKind::Delete)] {
            if let Some(event) = events.iter().rfind(|event| event.kind == kind) {
                *last = Some(Write::new(&event.kv, kind));
                self.quiet_after = self.quiet_after.max(event.kv.mod_revision);
                self.revision = self.revision.max(event.kv.mod_revision);
            }
        }
    }

    /// The start revision for a watch whose first undelivered revision is `next`.
    pub fn replay_from(&self, next: i64) -> i64 {
        if self.revision == 0 { next } else { (self.quiet_after + 1).max(next - REPLAY_REVISIONS_MAX).min(next) }
    }

    /// Returns the store's revision if its history differs from this one.
    ///
    /// # Errors
    /// As [`Client::range`](crate::Client::range).
    pub async fn find_divergence(&self, remote: &RemoteBackend, watch: &WatchCreateRequest) -> Result<Option<i64>> {
        if self.revision == 0 {
            return Ok(None);
        }
        let request = RangeRequest { key: first_key(&watch.key), count_only: true, ..RangeRequest::default() };
        let header = remote.range(request).await?.header.unwrap_or_default();
        if header.revision < self.revision || (self.cluster != 0 && self.cluster != header.cluster_id) {
            return Ok(Some(header.revision));
        }
        let writes = || self.last_put.iter().chain(&self.last_deletion);
        for write in writes() {
            let mut matches = write.is_last_at(remote, write.revision).await?;
            // The key must still have been unchanged at the last known revision, unless the watch may have missed a later write.
            let is_newest = writes().all(|other| other.revision <= write.revision) && watch.filters.is_empty();
            if matches.is_none() && is_newest {
                matches = write.is_last_at(remote, self.revision).await?;
            }
            if matches == Some(false) {
                return Ok(Some(header.revision));
            }
        }
        Ok(None)
    }
}
