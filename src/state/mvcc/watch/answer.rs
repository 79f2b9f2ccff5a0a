//! A [`WatchAnswer`] is one response on a watch stream. Just before it is sent, it is cut to size: first between revisions, and then into
//! fragments if its watch allows them.
//!
//! Its events come in *batches*, one for each revision. Two kinds of batch get a response of their own. A *long* batch is slow to encode,
//! because the previous key-value pairs of its events must be read. The events of a *large* batch are read from the history while they are
//! sent, instead of being held in memory. A batch is large from the start if it is too big to hold. It can also become large later, for
//! watches with `prev_kv`, if its previous pairs turn out too big or memory is short.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use prost::Message;

use super::events::{BATCH_OVERHEAD, Batch};
use super::{EventFilter, LargeRevision, WatchLimits};
use crate::error::Result;
use crate::proto::etcdserverpb::WatchResponse;
use crate::state::mvcc::{KeyRange, Store};

/// One response to a watching client, before it is encoded.
#[derive(Debug, Default)]
pub(crate) struct WatchAnswer {
    /// Revision for the header.
    pub revision: i64,
    pub watch_id: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub cancel_reason: String,
    /// Whether another fragment of the same response follows.
    pub fragment: bool,
    /// The events, in order; the in-process client takes them from here without encoding.
    pub batches: Vec<Arc<Batch>>,
    /// Whether the watch requested previous key-values.
    pub prev_kv: bool,
    /// Whether the watch requested fragments.
    pub allows_fragments: bool,
    /// The keys and the filter of the watch, for reading its events from the history. Set only if a batch may be [large](Batch::is_large).
    pub(super) selection: Option<Arc<(KeyRange, EventFilter)>>,
    /// Set if this response is one of several fragments: its share of the encoded events. `batches` is then empty.
    pub(super) part: Option<Vec<Bytes>>,
}

impl WatchAnswer {
    /// The response's long batch, if it has one; it must be encoded on a thread that may block. Only the first batch is checked, because a
    /// long batch [gets a response of its own](Self::split_off_excess).
    pub(super) fn long_batch(&self, store: &Store) -> Option<&Arc<Batch>> {
        self.batches.first().filter(|batch| self.prev_kv && batch.is_long(store))
    }

    /// A reader for the events, if the response consists of a large batch. The caller then sends these events instead of the
    /// [bodies](Self::bodies).
    pub fn large_revision(&self, store: &Arc<Store>) -> Option<LargeRevision> {
        let (range, filter) = self.selection.as_deref()?;
        // A response with several batches never needs a reader. `split_off_excess` has left in it only batches that were not large then.
        // One of them may have become large since, but only for a watch with `prev_kv`. For such a watch, `split_off_excess` has cached the
        // encoding of each batch, so `bodies` can still send them all.
        let [batch] = &self.batches[..] else { return None };
        batch.is_large(self.prev_kv).then(|| LargeRevision::new(store, batch.revision, range.clone(), *filter, self.prev_kv))
    }

    /// The encoded events, each with the tag of `WatchResponse.events`.
    pub fn bodies(&self, store: &Store) -> Result<Vec<Bytes>> {
        match &self.part {
            Some(part) => Ok(part.clone()),
            None => self.batches.iter().map(|batch| Ok(batch.body(self.prev_kv, store)?.bytes.clone())).collect(),
        }
    }

    /// Keeps the batches that fit into one response, at least one, and returns the others as a further response. The size of the previous
    /// key-value pairs is known only once they are read. So if the watch wants them, this encodes the batches that it keeps, and at most
    /// one more.
    pub(super) fn split_off_excess(&mut self, limits: &WatchLimits, store: &Store) -> Result<Option<WatchAnswer>> {
        if self.batches.len() < 2 {
            return Ok(None);
        }

        let mut bytes = 0;
        let mut kept = 0;
        for batch in &self.batches {
            let size = match self.prev_kv {
                // A large or long batch cannot be encoded here. Give it a size above the limit, so that it gets a response of its own.
                _ if batch.is_large(self.prev_kv) => limits.response_bytes + 1,
                true if batch.is_long(store) => limits.response_bytes + 1,
                true => batch.body(true, store)?.bytes.len(),
                // `cost` is the size of the events plus the fixed overhead that a queue charges for a batch.
                false => batch.cost - BATCH_OVERHEAD,
            };
            // An empty response has room for any batch.
            if !limits.has_room(bytes, size) {
                break;
            }
            bytes += size;
            kept += 1;
        }
        if kept == self.batches.len() {
            return Ok(None);
        }

        let batches = self.batches.split_off(kept);
        let excess = WatchAnswer { batches, allows_fragments: self.allows_fragments, selection: self.selection.clone(), ..self.head() };
        // The header must not claim a revision whose events are still to come.
        self.revision = self.batches.last().map_or(0, |batch| batch.revision);
        Ok(Some(excess))
    }

    /// The fragments to send in the place of this response; none if it is sent whole.
    pub(super) fn fragments(&self, limits: &WatchLimits, store: &Store) -> Result<Vec<WatchAnswer>> {
        if !self.allows_fragments {
            return Ok(Vec::new());
        }

        let mut fragments = Vec::new();
        let mut part = Vec::new();
        let mut part_bytes = 0;
        for batch in &self.batches {
            let body = batch.body(self.prev_kv, store)?;
            // These are offsets in `body.bytes`, like the end of each event in `body.ends`. The bytes before `taken` are in an earlier
            // fragment, those from `taken` to `from` will join `part`, and the next event begins at `from`.
            let mut taken = 0;
            let mut from = 0;
            for &end in &body.ends {
                if part_bytes > 0 && part_bytes + (end - from) > limits.fragment_bytes {
                    part.push(body.bytes.slice(taken..from));
                    fragments.push(WatchAnswer { part: Some(std::mem::take(&mut part)), fragment: true, ..self.head() });
                    taken = from;
                    part_bytes = 0;
                }
                part_bytes += end - from;
                from = end;
            }
            part.push(body.bytes.slice(taken..));
        }

        if !fragments.is_empty() {
            fragments.push(WatchAnswer { part: Some(part), ..self.head() });
        }
        Ok(fragments)
    }

    /// A response for the same watch and revision, without events.
    fn head(&self) -> WatchAnswer {
        WatchAnswer { revision: self.revision, watch_id: self.watch_id, prev_kv: self.prev_kv, ..WatchAnswer::default() }
    }
}

/// Encodes a response: `head`, which holds every field except the events, followed by the already encoded events.
pub(crate) fn encode_answer(head: &WatchResponse, bodies: &[Bytes], out: &mut impl BufMut) {
    head.encode_raw(out);
    for body in bodies {
        out.put_slice(body);
    }
}
