//! Pins, which protect a revision from compaction while a read uses it in several steps.
//!
//! Some reads proceed only as fast as a client or a peer receives the data. A slow receiver could then block compactions until the disk is
//! full. So these reads make their pins [revocable](Pin::revocable). Revocation takes effect at once, without waiting for the read, and the
//! pin then protects nothing. Such a read must therefore [validate](Pin::validate) its pin after each step.
//!
//! A pin keeps only the records that are visible at its revision or later. A scan of the history also visits older records, and so needs
//! [`Store::pin_history`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use super::{FIRST_REVISION, Store, StoreState};
use crate::error::{ApplyError, Result};
use crate::util::sync::lock;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PinKey {
    at: i64,
    is_revocable: bool,
}

/// The pins that share a [`PinKey`].
#[derive(Default)]
struct Holders {
    count: usize,
    /// The sequence number, from [`Pins::steps`], of the latest step that one of these pins has validated; 0 if there is none.
    last_step: u64,
}

/// All pins of a store.
#[derive(Default)]
pub(super) struct Pins {
    counts: Mutex<BTreeMap<PinKey, Holders>>,
    /// Revocable pins below this revision are revoked, and not in `counts`. This field changes only while `counts` is locked.
    revoked_below: AtomicI64,
    /// Counts the validated steps of all reads, so that a waiting compaction can tell a slow read from a stalled one.
    steps: AtomicU64,
}

impl Pins {
    /// The oldest protected revision.
    pub fn oldest(&self) -> Option<i64> {
        lock(&self.counts).keys().next().map(|key| key.at)
    }

    fn is_revoked(&self, key: PinKey) -> bool {
        key.is_revocable && key.at < self.revoked_below.load(Ordering::SeqCst)
    }

    fn add(&self, key: PinKey) {
        let mut counts = lock(&self.counts);
        if !self.is_revoked(key) {
            counts.entry(key).or_default().count += 1;
        }
    }

    fn record_step(&self, key: PinKey) {
        if let Some(holders) = lock(&self.counts).get_mut(&key) {
            holders.last_step = self.steps.fetch_add(1, Ordering::Relaxed) + 1;
        }
    }

    fn remove(&self, key: PinKey) {
        let mut counts = lock(&self.counts);
        match counts.get_mut(&key) {
            Some(holders) if holders.count > 1 => holders.count -= 1,
            _ => drop(counts.remove(&key)),
        }
    }
}

/// Protects a revision from compaction until it is dropped.
pub(crate) struct Pin {
    store: Arc<Store>,
    key: PinKey,
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.store.pins.remove(self.key);
    }
}

impl Pin {
    fn new(store: &Arc<Store>, key: PinKey) -> Pin {
        store.pins.add(key);
        Pin { store: store.clone(), key }
    }

    /// The pinned revision.
    pub fn at(&self) -> i64 {
        self.key.at
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Allows the store to [revoke](Store::revoke_pins) this pin.
    pub fn revocable(self) -> Pin {
        Pin::new(&self.store, PinKey { is_revocable: true, ..self.key })
    }

    /// Records that a read has made a step, and passes the step's `outcome` through. Fails instead if the pin has been revoked, because a
    /// compaction may then have removed records that the step needed.
    ///
    /// # Errors
    /// `Compacted`, or the read's own error.
    pub fn validate<T>(&self, outcome: Result<T>) -> Result<T> {
        self.store.pins.record_step(self.key);
        if self.store.pins.is_revoked(self.key) { Err(ApplyError::Compacted.into()) } else { outcome }
    }
}

/// The history from the last compaction up to the newest revision, as of one moment.
pub(crate) struct PinnedHistory {
    /// A revocable pin at `compacted`, or at the first revision if there was no compaction. It holds up all later compactions.
    pub pin: Pin,
    /// The revision of the last compaction, or -1. That compaction may still be removing records.
    pub compacted: i64,
    pub newest: i64,
}

impl Store {
    /// Pins the whole history, for a scan.
    pub fn pin_history(self: &Arc<Self>) -> PinnedHistory {
        let state = self.state();
        let pin = Pin::new(self, PinKey { at: state.compacted.max(FIRST_REVISION), is_revocable: true });
        PinnedHistory { pin, compacted: state.compacted, newest: state.revision }
    }

    /// Pins revision `at` (0: the newest) for a multi-step read.
    pub fn pin(self: &Arc<Self>, at: i64) -> Result<Pin, ApplyError> {
        // Check and pin under the state lock, which a compaction takes to raise the compacted revision. So either the check fails, or the
        // compaction sees this pin.
        let state = self.state();
        let at = if at <= 0 { state.revision } else { at };
        state.check(at)?;
        Ok(self.pin_locked(&state, at))
    }

    /// Pins a revision that the caller has checked against `_state`. The caller must still hold the state lock.
    pub(super) fn pin_locked(self: &Arc<Self>, _state: &StoreState, at: i64) -> Pin {
        Pin::new(self, PinKey { at, is_revocable: false })
    }

    /// Whether a pinned read needs records that a compaction at `upto` would remove.
    pub fn is_held(&self, upto: i64) -> bool {
        self.pins.oldest().is_some_and(|pinned| pinned < upto)
    }

    /// Whether a requested compaction cannot proceed until a pinned read ends.
    pub fn is_compaction_blocked(&self) -> bool {
        let done = self.compaction_done();
        // `revisions().1` is the revision of the last requested compaction, and `done` that of the last completed one. The request is
        // blocked if a pin does not allow compacting even one revision beyond `done`.
        self.revisions().1 > done && self.is_held(done + 1)
    }

    /// Revokes the revocable pins that block a compaction at `upto`. Returns whether there were any.
    pub fn revoke_pins(&self, upto: i64) -> bool {
        let mut counts = lock(&self.pins.counts);
        self.pins.revoked_below.fetch_max(upto, Ordering::SeqCst);
        counts.extract_if(.., |key, _| self.pins.is_revoked(*key)).count() > 0
    }

    /// A progress marker for the reads that [hold up](Self::is_held) a compaction at `upto`: the sequence number of their latest step. It
    /// grows only when one of these reads makes progress, whatever other reads do.
    pub fn last_blocking_step(&self, upto: i64) -> u64 {
        let counts = lock(&self.pins.counts);
        counts.iter().take_while(|(key, _)| key.at < upto).map(|(_, holders)| holders.last_step).max().unwrap_or(0)
    }

    /// The number of reads that hold a pin, not counting revoked pins.
    pub fn open_reads(&self) -> usize {
        lock(&self.pins.counts).values().map(|holders| holders.count).sum()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::state::mvcc::watch::LIMITS;
    use crate::state::mvcc::watch::tests::{furnished, put};

    #[test]
    fn only_steps_of_blocking_reads_count_as_progress() {
        let (_, store, hub) = furnished(LIMITS);
        (0..4).for_each(|_| put(&store, &hub, ["key".to_owned()], &Bytes::new()));
        let blocking = store.pin(2).unwrap().revocable();
        let harmless = store.pin(4).unwrap().revocable();

        blocking.validate(Ok(())).unwrap();
        let step = store.last_blocking_step(4);
        harmless.validate(Ok(())).unwrap();
        assert_eq!(store.last_blocking_step(4), step);

        blocking.validate(Ok(())).unwrap();
        assert!(store.last_blocking_step(4) > step);
    }
}
