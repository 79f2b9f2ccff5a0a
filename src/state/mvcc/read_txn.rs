//! Read-only Txns. A short Txn runs on the calling thread, and a long Txn runs in steps on a thread that may block.
//!
//! [`start`] estimates the cost of a Txn under the store's shared lock. The *inline limits* are the work that a Range may do on the calling
//! thread. If the cost is within these limits, `start` evaluates the Txn without releasing the lock. It uses the same code that applies
//! Txns from the log. If the cost is higher, `start` pins the revision against compaction, and returns a [`LongTxn`]. It does the same for
//! any Txn while a *long write*, one that is applied in steps, is running.
//!
//! Three limits apply to a long Txn:
//! - The [`Allowance`] paces it. The first attempt has a small allowance. If that is not enough, the Txn waits for a *turn* among the long
//!   reads, and starts over.
//! - The [`Ticket`] reserves its memory. If that is denied, the Txn waits for the memory, and starts over.
//! - The [`Budget`] bounds its total work, as in apply. A Txn that exceeds it is refused.
//!
//! # Invariants
//! - A long Txn holds the lock for one step of [`STEP_KEYS`] keys at a time, and reads records without the lock. Moving the Txn to another
//!   thread would not be enough, because apply runs on Raft's thread, which would block on the lock.
//! - All compares and ranges see the revision and the compaction mark as of the call to [`start`], regardless of later writes.
//! - If [`txn::txn`] would accept a Txn's work and response size, a long Txn accepts them too.

use std::sync::Arc;

use crate::budget::memory::Ticket;
use crate::error::{ApplyError, Result};
use crate::proto::etcdserverpb::compare::CompareTarget;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{Compare, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse};

use super::allowance::{Allowance, WALK_WORK, record_work};
use super::budget::{ANSWER_BYTES_MAX, Budget, PAIR_OVERHEAD_BYTES, PAIRS_UNMEASURED};
use super::index::KeyState;
use super::range::{InlineBudget, RangeScan};
use super::txn::{self, Tally};
use super::{KeyRange, Pin, STEP_KEYS, Store, StoreState};

/// The outcome of a read-only Txn, and its operation counts for the metrics.
pub(crate) type Evaluated = (Result<TxnResponse>, Tally);

/// The result of [`start`].
pub(crate) enum Started {
    Done(Evaluated),
    Long(LongTxn),
}

/// Evaluates a [read-only](txn::is_read_only) Txn if it is short, and otherwise pins the revisions that it may read.
pub(crate) fn start(store: &Arc<Store>, request: &TxnRequest) -> Started {
    let mut reader = store.begin_reading();
    // A long write releases the lock between its steps, and until it ends, `counted_revision` is its unfinished revision. `txn::txn` reads
    // the current state of each key, and so would see the unfinished write. A `LongTxn` does not, because it reads at a fixed revision.
    let is_long_write_running = store.counted_revision(&reader.state) != reader.state.revision;
    if !is_long_write_running && is_short(store, &reader.state, request) {
        // A read-only Txn has no puts, so it never asks whether a lease exists.
        let response = txn::txn(&mut reader, request, &|_| false);
        reader.tally.end_txn();
        return Started::Done((response, reader.tally));
    }
    Started::Long(LongTxn::new(store, &reader.state, request))
}

/// Whether the compares and both branches together stay within the inline limits. A read-only Txn has no nested Txns.
fn is_short(store: &Store, state: &StoreState, request: &TxnRequest) -> bool {
    let mut budget = InlineBudget::new(store, state);
    let compares_fit = request.compare.iter().all(|compare| {
        let reads_values = compare.target == CompareTarget::Value as i32;
        // A compare may visit every key of its range. It reads the keys' records only if it compares values.
        budget.visit(&KeyRange::new(&compare.key, &compare.range_end), state.revision, usize::MAX, |_| reads_values)
    });
    compares_fit && all_ranges(request).all(|range| RangeScan::of_txn(range, state.revision).fits(&mut budget))
}

fn ranges(ops: &[RequestOp]) -> impl Iterator<Item = &RangeRequest> {
    ops.iter().filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

fn all_ranges(request: &TxnRequest) -> impl Iterator<Item = &RangeRequest> {
    ranges(&request.success).chain(ranges(&request.failure))
}

/// A read-only Txn that exceeds the inline limits, or that started during a long write.
pub(crate) struct LongTxn {
    request: TxnRequest,
    /// The store's revision and compaction mark when the Txn started.
    revision: i64,
    compacted: i64,
    /// The oldest revision that the Txn may read. The pin protects all later revisions too.
    pin: Pin,
}

impl LongTxn {
    pub(super) fn new(store: &Arc<Store>, state: &StoreState, request: &TxnRequest) -> LongTxn {
        // Pin the oldest revision that a Range names, or else the current one. A compacted revision needs no pin, because its Range fails.
        let readable = all_ranges(request).map(|range| range.revision).filter(|at| *at > 0 && *at >= state.compacted);
        let pin = store.pin_locked(state, readable.fold(state.revision, i64::min));
        LongTxn { request: request.clone(), revision: state.revision, compacted: state.compacted, pin }
    }

    /// Evaluates the Txn, which may take seconds. The Txn's own errors, such as a compacted revision, are returned inside [`Evaluated`].
    ///
    /// `ticket` reserves the memory for the response as it grows. If that memory is denied, [`Ticket::is_short`] is true afterwards: the
    /// caller must discard the result, wait for the memory, and call this again.
    ///
    /// # Errors
    /// Fails if `allowance` is canceled or used up. If it is used up, the caller must wait for a turn and call this again, which starts
    /// over.
    pub fn run(&self, allowance: &Allowance, ticket: &mut Ticket) -> Result<Evaluated> {
        // The Txn cannot resume after an interruption. So if this call has a turn, lift the limit and let the Txn run to the end.
        allowance.lift_in_turn();
        let mut tally = Tally::default();
        let response = self.evaluate(&mut tally, allowance, ticket);
        // Charging 0 only tests whether the allowance has ended. If so, `response` may hold just that interruption, so fail with the outer
        // error instead of returning it as the Txn's outcome.
        allowance.charge(0)?;
        tally.end_txn();
        Ok((response, tally))
    }

    fn evaluate(&self, tally: &mut Tally, allowance: &Allowance, ticket: &mut Ticket) -> Result<TxnResponse> {
        let store = self.pin.store();
        // A *walk* is a Range over several keys at a named revision. `budget`, below, does not cover all index entries that walks visit, so
        // `check_walks` limits those. That check is slow and cannot be interrupted, so it needs a turn: without one, `require_turn` fails,
        // and `run` is called again in a turn.
        if !txn::has_short_walks(&self.request, store) {
            allowance.require_turn()?;
            txn::check_walks(&self.request, store)?;
        }

        let mut budget = Budget::new();
        let mut succeeded = true;
        for compare in &self.request.compare {
            tally.ranges += 1;
            if !self.holds(compare, &mut budget, allowance)? {
                succeeded = false;
                break;
            }
        }
        let ops = txn::branch(&self.request, succeeded);
        ranges(ops).try_for_each(|range| txn::check_revision(range.revision, self.revision, self.compacted))?;

        let header = txn::header(self.revision);
        let mut pairs = 0;
        let mut bytes = 0;
        let mut responses = Vec::with_capacity(ops.len());
        for range in ranges(ops) {
            tally.ranges += 1;
            let scan = RangeScan::of_txn(range, self.revision);
            ticket.grow_to(bytes + scan.working_bytes(store))?;
            let result = scan.within(allowance).select(store, &mut budget)?;
            let mut kvs = Vec::new();
            for hit in result.hits {
                let kv = hit.fetch(Some(&self.pin), range.keys_only)?;
                allowance.charge(record_work(prost::Message::encoded_len(&kv)))?;
                pairs += 1;
                bytes += prost::Message::encoded_len(&kv) + PAIR_OVERHEAD_BYTES;
                // As in `txn::txn`, a response with few pairs is exempt from the size limit.
                if pairs > PAIRS_UNMEASURED && bytes > ANSWER_BYTES_MAX {
                    return Err(ApplyError::ResponseTooLarge.into());
                }
                ticket.grow_to(bytes)?;
                kvs.push(kv);
            }
            let response = RangeResponse { header, kvs, more: result.more, count: result.count };
            responses.push(ResponseOp { response: Some(Response::ResponseRange(response)) });
        }
        Ok(TxnResponse { header, succeeded, responses })
    }

    /// Whether a compare holds for every key of its range. An empty range is compared as one missing key.
    fn holds(&self, compare: &Compare, budget: &mut Budget, allowance: &Allowance) -> Result<bool> {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let mut from = Some(range.start().to_vec());
        let mut is_empty = true;
        while let Some(key) = from {
            let keys;
            (keys, from) = self.step(&range, &key);

            // `allowance` is charged for each step except the last, and for each value that is read. `budget` is charged as in apply: each
            // key costs 1, unless the compare is on a single key (it has no `span`).
            allowance.charge(WALK_WORK * usize::from(from.is_some()))?;
            for found in keys {
                is_empty = false;
                allowance.charge(usize::from(compare.target == CompareTarget::Value as i32))?;
                budget.work(usize::from(range.span().is_some()))?;
                if !txn::holds_for_key(self.pin.store(), compare, found, budget)? {
                    return Ok(false);
                }
            }
        }
        Ok(!is_empty || txn::holds_for_missing_key(compare))
    }

    /// The live keys among the next [`STEP_KEYS`] index entries of a range, and the key to continue from.
    fn step(&self, range: &KeyRange, from: &[u8]) -> (Vec<KeyState>, Option<Vec<u8>>) {
        let state = self.pin.store().state();
        // A single key has no span, and needs only one lookup.
        let Some((_, end)) = range.span() else {
            return (state.index.get(from).and_then(|entry| entry.at(self.revision)).into_iter().collect(), None);
        };
        let mut entries = state.index.range(from, end);
        let keys = entries.by_ref().take(STEP_KEYS).filter_map(|(_, entry)| entry.at(self.revision)).collect();
        (keys, entries.next().map(|(key, _)| key.to_vec()))
    }
}
