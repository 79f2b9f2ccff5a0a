//! Bounds on the number of pairs in a response, from its request alone or from the index.

use bytes::Bytes;

use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

/// Returns the number of pairs to assume for a key and a range end.
pub(crate) type CountPairs<'a> = &'a dyn Fn(&Bytes, &Bytes) -> usize;

pub(crate) fn range_pairs(range: &RangeRequest, count: CountPairs<'_>) -> usize {
    let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    if range.count_only { 0 } else { count(&range.key, &range.range_end).min(limit) }
}

pub(crate) fn delete_pairs(delete: &DeleteRangeRequest, count: CountPairs<'_>) -> usize {
    if delete.prev_kv { count(&delete.key, &delete.range_end) } else { 0 }
}

pub(crate) fn txn_pairs(txn: &TxnRequest, count: CountPairs<'_>) -> usize {
    costlier_branch(txn, &|op| match op {
        Request::RequestRange(range) => range_pairs(range, count),
        Request::RequestPut(put) if put.prev_kv => count(&put.key, &Bytes::new()),
        Request::RequestDeleteRange(delete) => delete_pairs(delete, count),
        _ => 0,
    })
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
