//! Reads the events of one revision from the history while they are sent, if together they are too large to hold in memory.
//!
//! A response begins with its length, so the revision is visited twice: once for the sizes, and once for the bytes.
//!
//! # Invariants
//! - The revision is not pinned, so a paused client delays no compaction. If a compaction removes records that are still to be read, the
//!   stream fails, perhaps in the middle of a message. Clients resume their watches after such a failure, and then learn of the compaction.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::EventFilter;
use super::events::{Batch, encode_event, encoded_event_len};
use crate::error::{Error, Result};
use crate::state::mvcc::allowance::{Allowance, record_work};
use crate::state::mvcc::{Event, KeyRange, Store};
use crate::storage::Revision;

/// The events of a revision that match one watch, and the position within them.
#[derive(Clone)]
pub(crate) struct LargeRevision {
    store: Arc<Store>,
    range: KeyRange,
    filter: EventFilter,
    prev_kv: bool,
    /// The next record to visit. Only `sub` advances.
    next: Revision,
}

/// The size of encoded events.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct EventSizes {
    pub total: usize,
    pub largest: usize,
}

impl LargeRevision {
    pub(super) fn new(store: &Arc<Store>, revision: i64, range: KeyRange, filter: EventFilter, prev_kv: bool) -> LargeRevision {
        // As in etcd, the events at the compacted revision have no previous pairs. `revisions().1` is the compacted revision.
        let prev_kv = prev_kv && store.revisions().1 < revision;
        LargeRevision { store: store.clone(), range, filter, prev_kv, next: Revision { main: revision, sub: 0 } }
    }

    /// Adds the sizes of the remaining events to `sizes`. This advances the position, so a later `read` needs a clone from before this
    /// call.
    ///
    /// # Errors
    /// As [`read`](Self::read). Also fails when `allowance` is used up, so that other reads get to run. That error is only a pause: call
    /// again with the same `sizes` to continue.
    pub fn measure(&mut self, sizes: &mut EventSizes, allowance: &Allowance) -> Result<()> {
        let prev_kv = self.prev_kv;
        self.visit(allowance, |event, store| {
            let len = encoded_event_len(event, if prev_kv { Batch::prev_size(event, store)? } else { None });
            sizes.total += len;
            sizes.largest = sizes.largest.max(len);
            Ok(true)
        })
    }

    /// Encodes the next events, until their size reaches `bytes` or the revision ends. Unlike `measure`, it never pauses.
    ///
    /// # Errors
    /// A record cannot be read; `Unavailable` if the revision has been compacted.
    pub fn read(&mut self, bytes: usize) -> Result<Bytes> {
        let prev_kv = self.prev_kv;
        let mut encoded = BytesMut::new();
        self.visit(&Allowance::default(), |event, store| {
            let prev = if prev_kv { Batch::prev(event, store)? } else { None };
            encode_event(event, prev.as_ref(), &mut encoded);
            Ok(encoded.len() < bytes)
        })?;
        Ok(encoded.freeze())
    }

    /// Passes the next events to `visit`, until it returns false or the revision ends.
    fn visit(&mut self, allowance: &Allowance, mut visit: impl FnMut(&Event, &Store) -> Result<bool>) -> Result<()> {
        let store = self.store.clone();
        let main = self.next.main;
        store.history().scan(self.next, Revision { main: main + 1, sub: 0 }, &mut |revision, record| {
            let event = Event::of_record(revision, record).ok_or_else(|| store.history().missing(revision))?;
            let is_watched = self.filter.passes(event.delete) && self.range.contains(&event.key);
            let goes_on = !is_watched || visit(&event, &store)?;
            self.next.sub = revision.sub + 1;
            allowance.charge(record_work(event.kv.encoded_len()))?;
            Ok(goes_on)
        })?;

        // Check afterwards that no compaction has removed records during the scan. With `prev_kv`, the state at `main - 1` is needed too.
        let oldest_needed = main - i64::from(self.prev_kv);
        if store.revisions().1 > oldest_needed { Err(LargeRevision::interrupted()) } else { Ok(()) }
    }

    /// The error for a revision that a compaction has overtaken while it was being sent.
    pub fn interrupted() -> Error {
        Error::Unavailable("the history was compacted while a large revision was being sent: resume the watches".into())
    }
}
