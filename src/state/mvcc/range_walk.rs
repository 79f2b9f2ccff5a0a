//! Visits the keys of a range at one revision, in key order. Each *step* locks the index once, and collects a bounded number of *hits*:
//! keys that exist at that revision, each with the revision of its record.
//!
//! Unlike a [`RangeScan`](super::range::RangeScan), a walk holds only the hits of one step, so it can neither sort nor filter.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::allowance::{Allowance, DISK_WORK};
use super::range::{Hit, hit};
use super::{KeyRange, Pin, STEP_KEYS, Store};
use crate::error::Result;
use crate::proto::etcdserverpb::RangeRequest;

/// An iterator over the first keys of a range, up to the request's limit. The caller has pinned the revision.
pub(crate) struct RangeWalk {
    store: Arc<Store>,
    range: KeyRange,
    at: i64,
    keys_only: bool,
    /// The number of keys that the limit still allows.
    left: usize,
    /// The key at which the next step begins; `None` after the last step.
    from: Option<Vec<u8>>,
    /// The hits of the current step that have not been returned yet.
    step: std::vec::IntoIter<Hit>,
    /// The work of the last call of `next_size`, which the next call charges.
    uncharged_work: usize,
}

impl RangeWalk {
    pub fn new(request: &RangeRequest, store: &Arc<Store>, at: i64) -> RangeWalk {
        RangeWalk {
            store: store.clone(),
            range: KeyRange::new(&request.key, &request.range_end),
            at,
            keys_only: request.keys_only,
            left: usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX),
            from: Some(request.key.to_vec()),
            step: Vec::new().into_iter(),
            uncharged_work: 0,
        }
    }

    /// Advances past the next key, and returns the encoded size of its key-value pair; `None` at the end of the walk.
    ///
    /// # Errors
    /// - A record cannot be read.
    /// - `allowance` is used up, so other reads get to run first. The walk has not advanced, and the caller repeats the call later.
    pub fn next_size(&mut self, pin: &Pin, allowance: &Allowance) -> Result<Option<usize>> {
        // Charge the work of the previous call now. If this call charged its own work and that failed, the walk would already have
        // advanced, and the pair's size would be lost.
        allowance.charge(std::mem::take(&mut self.uncharged_work))?;

        let Some(hit) = self.next() else { return Ok(None) };
        let cached_size = self.store.history().reader().cached_size(hit.revision);
        // No disk read is needed if the record is cached, or if the index has supplied the whole pair (`kv`), as it may for `keys_only`.
        self.uncharged_work = if hit.kv.is_some() || cached_size.is_some() { 1 } else { DISK_WORK };
        // The cached size includes the value, so it does not apply to `keys_only`.
        match cached_size.filter(|_| !self.keys_only) {
            Some(len) => Ok(Some(len)),
            None => hit.fetch(Some(pin), self.keys_only).map(|kv| Some(kv.encoded_len())),
        }
    }

    /// Returns the hits of the step that begins at the key `from`. If keys remain, sets `self.from` to the start of the next step.
    fn take_step(&mut self, from: &[u8]) -> Vec<Hit> {
        let state = self.store.state();
        // A range without a span is a single key.
        let Some((_, end)) = self.range.span() else {
            let found = state.index.get(from).and_then(|entry| entry.at(self.at));
            return Vec::from_iter(found.map(|found| hit(self.range.start().clone(), found, self.keys_only)));
        };

        let mut entries = state.index.range(from, end);
        let live = entries.by_ref().take(STEP_KEYS).filter_map(|(key, entry)| Some((key, entry.at(self.at)?)));
        // Copy the key only for `keys_only`. Otherwise the record is read later, and it contains the key.
        let name = |key: super::tree::TreeKey<'_>| if self.keys_only { key.to_vec().into() } else { Bytes::new() };
        let hits = live.take(self.left).map(|(key, found)| hit(name(key), found, self.keys_only).bypassing_cache()).collect();
        self.from = entries.next().map(|(key, _)| key.to_vec());
        hits
    }
}

impl Iterator for RangeWalk {
    type Item = Hit;

    fn next(&mut self) -> Option<Hit> {
        while self.left > 0 {
            if let Some(hit) = self.step.next() {
                self.left -= 1;
                return Some(hit);
            }
            let from = self.from.take()?;
            self.step = self.take_step(&from).into_iter();
        }
        None
    }
}
