//! Long writes: requests that visit or change too many keys to hold the store's lock from beginning to end.
//!
//! A [`WriteEstimate`] tells whether requests are short. A long request gets a [`Writer`] that works [in steps](Store::begin_in_steps). It
//! reads under the shared lock, and takes the exclusive lock only to write. It pauses after [`STEP_KEYS`] units of *work*: one unit for
//! each record written, and one more for each KiB. In all other respects it runs the same code as any other writer, with the same results,
//! so members need not agree on which requests are long.
//!
//! ```text
//! delete a..z as revision 8    find | tombstones a..h | pause | tombstones i..z | the store's revision becomes 8
//! range a..z meanwhile         reads at revision 7, and finds every key
//! ```
//!
//! # Invariants
//! - The index may hold writes beyond the store's revision. A reader therefore asks for a key's state at a revision, never for its current
//!   state. The index's counts of live keys include these writes too, so they are valid only at the [counted
//!   revision](Store::counted_revision).
//! - No compaction step runs during a long write. The compaction would wait for the exclusive lock, and all readers would queue behind it.
//! - A writer holds no lock while it pauses.

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;

use super::allowance::record_work;
use super::range::{InlineBudget, RangeScan};
use super::{INLINE_OPS, KeyRange, LockedState, STEP_KEYS, Store, StoreState, Writer};
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use crate::util::sync::{lock, read, write};

/// How often, and how many times, a compaction step checks whether a long write has ended. After the last poll the step gives up, so that
/// the background writer can do other work.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_micros(500);
const COMPACTION_POLLS_MAX: usize = 10;

/// The state that long writes share with readers and with the compaction.
#[derive(Default)]
pub(super) struct LongWrites {
    /// Held during a compaction step, and to set `is_running`. A long write therefore cannot begin during a compaction step.
    turn: Mutex<()>,
    is_running: AtomicBool,
    /// The revision that the last long write has created, or is still creating. It changes only under the store's exclusive lock.
    revision: AtomicI64,
}

impl LongWrites {
    /// Returns a guard that keeps long writes from beginning, or `None` if a long write is running and does not end soon.
    pub fn exclude(&self) -> Option<MutexGuard<'_, ()>> {
        let turn = lock(&self.turn);
        for _ in 0..COMPACTION_POLLS_MAX {
            if !self.is_running.load(Ordering::SeqCst) {
                return Some(turn);
            }
            std::thread::sleep(COMPACTION_POLL_INTERVAL);
        }
        None
    }
}

/// The progress of one long write.
pub(super) struct Steps<'a> {
    shared: &'a LongWrites,
    pause: &'a dyn Fn(),
    /// The units of work since the last pause.
    work: usize,
}

impl Drop for Steps<'_> {
    fn drop(&mut self) {
        self.shared.is_running.store(false, Ordering::SeqCst);
    }
}

impl Store {
    /// As [`begin`](Self::begin), for a long request on a thread that may block. The writer calls `pause` between its steps. The pause must
    /// give waiting readers the time to take the lock, because the lock itself is not fair.
    pub fn begin_in_steps<'a>(&'a self, pause: &'a dyn Fn()) -> Writer<'a> {
        let shared = &self.long_writes;
        let turn = lock(&shared.turn);
        shared.is_running.store(true, Ordering::SeqCst);
        drop(turn);

        let mut writer = self.begin_reading();
        writer.steps = Some(Steps { shared, pause, work: 0 });
        writer
    }

    /// The revision of the last long write; 0 if there was none.
    pub(super) fn last_long_write(&self) -> i64 {
        self.long_writes.revision.load(Ordering::Relaxed)
    }

    /// The revision that the index's counts of live keys describe. This is normally the store's revision. During a long write it is the
    /// unfinished revision, at which no reader reads, so readers must count keys by visiting them.
    pub(super) fn counted_revision(&self, state: &StoreState) -> i64 {
        state.revision.max(self.last_long_write())
    }

    /// Estimates the work of some requests. `add` must add the requests to the estimate, and return whether they are short. The result is
    /// their number of operations, or `None` if they are long.
    pub fn estimate(&self, add: impl FnOnce(&mut WriteEstimate<'_>) -> bool) -> Option<usize> {
        let state = self.state();
        let mut estimate = WriteEstimate { reads: InlineBudget::new(self, &state), revision: state.revision, ops: 0, puts: 0 };
        add(&mut estimate).then_some(estimate.ops)
    }
}

impl Writer<'_> {
    /// Upgrades a long write to the exclusive lock. Any other writer holds that lock from its beginning.
    pub fn exclude_readers(&mut self) {
        if self.steps.is_some() && matches!(self.state, LockedState::Shared(_)) {
            // Release the shared lock first. The state cannot change in between, because there is no other writer.
            self.state = LockedState::Released;
            self.state = LockedState::Exclusive(write(&self.store.state));
        }
    }

    /// Downgrades a long write to the shared lock, and pauses if it has done [`STEP_KEYS`] units of work since its last pause. Does nothing
    /// for any other writer, or if the lock is already shared. Call it before anything that may take long.
    pub(super) fn admit_readers(&mut self) {
        let Some(steps) = &mut self.steps else { return };
        if matches!(self.state, LockedState::Exclusive(_)) {
            self.state = LockedState::Released;
            if steps.work >= STEP_KEYS {
                steps.work = 0;
                (steps.pause)();
            }
            self.state = LockedState::Shared(read(&self.store.state));
        }
    }

    /// Counts a record that was just written at revision `self.main`, and ends the step once the step's work reaches [`STEP_KEYS`].
    pub(super) fn count_record(&mut self, bytes: usize) {
        let Some(steps) = &mut self.steps else { return };
        steps.shared.revision.store(self.main, Ordering::Relaxed);
        steps.work += record_work(bytes);
        if steps.work >= STEP_KEYS {
            self.admit_readers();
        }
    }
}

/// An upper bound of the work of consecutive requests. Each method returns whether the requests so far are still short in total. The
/// methods stop as soon as the requests are long, so estimating is always cheap.
pub(crate) struct WriteEstimate<'a> {
    /// The keys and records that the requests may still read.
    reads: InlineBudget<'a>,
    revision: i64,
    ops: usize,
    puts: usize,
}

impl WriteEstimate<'_> {
    /// Adds operations on single keys that read no record.
    pub fn add(&mut self, ops: usize) -> bool {
        self.ops += ops;
        self.ops <= INLINE_OPS
    }

    pub fn add_put(&mut self, put: &PutRequest) -> bool {
        self.puts += 1;
        self.add_visit(&put.key, &Bytes::new(), put.prev_kv || put.ignore_value)
    }

    pub fn add_delete(&mut self, delete: &DeleteRangeRequest) -> bool {
        self.add_visit(&delete.key, &delete.range_end, delete.prev_kv)
    }

    /// Adds both branches of a Txn.
    pub fn add_txn(&mut self, txn: &TxnRequest) -> bool {
        let value = CompareTarget::Value as i32;
        self.add(1)
            && txn.compare.iter().all(|compare| self.add_visit(&compare.key, &compare.range_end, compare.target == value))
            && txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
                Some(Request::RequestRange(range)) => {
                    // `fits` charges the keys and records that the Range would read to the budget.
                    self.add_op(&range.range_end) && RangeScan::of_txn(range, self.revision).fits(&mut self.reads)
                }
                Some(Request::RequestPut(put)) => self.add_put(put),
                Some(Request::RequestDeleteRange(delete)) => self.add_delete(delete),
                Some(Request::RequestTxn(nested)) => self.add_txn(nested),
                None => self.add(1),
            })
    }

    /// Adds one operation on a key or a range, without its reads.
    fn add_op(&mut self, range_end: &[u8]) -> bool {
        // An empty `range_end` means a single key. A range may also cover the keys of all earlier puts, which are not in the index yet.
        self.add(if range_end.is_empty() { 1 } else { 1 + self.puts })
    }

    /// Adds an operation that visits the keys of a range, and also reads their records if `reads_records` is set.
    fn add_visit(&mut self, key: &Bytes, range_end: &Bytes, reads_records: bool) -> bool {
        // One key without its record costs no reads. Otherwise charge the budget for all keys of the range (`usize::MAX`: no limit).
        let is_trivial = range_end.is_empty() && !reads_records;
        self.add_op(range_end)
            && (is_trivial || self.reads.visit(&KeyRange::new(key, range_end), self.revision, usize::MAX, |_| reads_records))
    }
}
