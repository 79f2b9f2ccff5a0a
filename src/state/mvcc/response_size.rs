//! Estimates the size of a response before its request is proposed, so that the member can reserve memory for it.
//!
//! [`txn_pairs`] and [`delete_pairs`] bound the number of key-value pairs from the request alone. [`result_bytes`] measures a Txn's pairs
//! in the store.

use std::sync::Arc;

use super::Store;
use super::allowance::Allowance;
use super::budget::{ANSWER_BYTES_MAX, PAIR_OVERHEAD_BYTES};
use super::range::has_revision_filter;
use super::range_walk::RangeWalk;
use crate::error::Result;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

/// A response with at most this many pairs is not measured, so that an ordinary compare-and-swap never waits for memory.
pub(crate) const FEW_PAIRS: usize = 4;

/// The Range that would return the same pairs as an operation; `None` if the operation returns no pairs itself.
fn read_of(op: &Request) -> Option<RangeRequest> {
    match op {
        Request::RequestRange(range) if !range.count_only => Some(range.clone()),
        Request::RequestPut(put) if put.prev_kv => Some(RangeRequest { key: put.key.clone(), ..RangeRequest::default() }),
        Request::RequestDeleteRange(delete) => read_of_delete(delete),
        _ => None,
    }
}

fn read_of_delete(delete: &DeleteRangeRequest) -> Option<RangeRequest> {
    delete.prev_kv.then(|| RangeRequest { key: delete.key.clone(), range_end: delete.range_end.clone(), ..RangeRequest::default() })
}

/// The most pairs that a read can return, whatever the store holds.
fn read_pairs(read: RangeRequest) -> usize {
    match usize::try_from(read.limit) {
        _ if read.range_end.is_empty() => 1,
        Ok(limit @ 1..) => limit,
        _ => usize::MAX,
    }
}

/// As [`read_pairs`], for a delete.
pub(crate) fn delete_pairs(delete: &DeleteRangeRequest) -> usize {
    read_of_delete(delete).map_or(0, read_pairs)
}

/// As [`read_pairs`], for a Txn.
pub(crate) fn txn_pairs(txn: &TxnRequest) -> usize {
    costlier_branch(txn, &|op| read_of(op).map_or(0, read_pairs))
}

/// The memory of the pairs that the costlier branch would return now, up to [`ANSWER_BYTES_MAX`]. For a Range with a `limit`, this measures
/// the first keys, even if a sort would select others.
///
/// # Errors
/// Fails if a record cannot be read. Also fails once `allowance` is used up, so that other reads get to run; the next call then measures
/// from the beginning.
pub(crate) fn result_bytes(txn: &TxnRequest, store: &Arc<Store>, allowance: &Allowance) -> Result<usize> {
    // Bound the work: measure at most two maximal responses in total, however many branches are nested. Further pairs are not counted.
    measure(txn, store, allowance, &mut (2 * ANSWER_BYTES_MAX))
}

fn measure(txn: &TxnRequest, store: &Arc<Store>, allowance: &Allowance, bytes_left: &mut usize) -> Result<usize> {
    let mut branch = |ops: &[RequestOp]| -> Result<usize> {
        let mut bytes = 0;
        for op in ops.iter().filter_map(|op| op.request.as_ref()) {
            if let Request::RequestTxn(nested) = op {
                bytes += measure(nested, store, allowance, bytes_left)?;
            }
            // The pin protects the read's revision from compaction. Skip an operation that returns no pairs. Also skip a read of a
            // compacted or future revision, which cannot be pinned: if its branch is taken, the Txn is refused.
            let Some((read, pin)) = read_of(op).and_then(|read| store.pin(read.revision).ok().map(|pin| (read, pin))) else { continue };
            let mut walk = RangeWalk::new(&read, pin.store(), pin.at());
            while bytes < ANSWER_BYTES_MAX
                && *bytes_left > 0
                && let Some(len) = walk.next_size(&pin, allowance)?
            {
                bytes += len + PAIR_OVERHEAD_BYTES;
                *bytes_left = bytes_left.saturating_sub(len + PAIR_OVERHEAD_BYTES);
            }
        }
        Ok(bytes.min(ANSWER_BYTES_MAX))
    };
    Ok(branch(&txn.success)?.max(branch(&txn.failure)?))
}

/// Whether a read in any branch of the Txn filters by revisions. [`result_bytes`] ignores such filters, so it may then be far too high.
pub(crate) fn has_filter(txn: &TxnRequest) -> bool {
    // Each filtered read costs 1, so the cost is 0 only if no branch has one.
    costlier_branch(txn, &|op| usize::from(matches!(op, Request::RequestRange(read) if has_revision_filter(read)))) > 0
}

/// The total cost of a transaction's costlier branch, including nested transactions.
pub(crate) fn costlier_branch(txn: &TxnRequest, cost: &dyn Fn(&Request) -> usize) -> usize {
    let branch = |ops: &[RequestOp]| {
        let costs = ops.iter().filter_map(|op| op.request.as_ref()).map(|op| match op {
            Request::RequestTxn(txn) => costlier_branch(txn, cost),
            op => cost(op),
        });
        costs.fold(0, usize::saturating_add)
    };
    branch(&txn.success).max(branch(&txn.failure))
}
