//! Bounds the bytes that a Txn reads back from its own puts, before the Txn is proposed.
//!
//! The code that applies a Txn measures its response against the state before the Txn, so it misses these bytes. For example, a single put
//! of 1 MB and 4000 ranges over its key produce a response of 4 GB. That code cannot be changed to count these bytes, because released
//! versions have accepted Txns like this. If it counted them, replay would drop acknowledged writes, and a mixed cluster would diverge.
//!
//! The bound depends on the request alone. It assumes the costlier branch of every Txn, and ignores revision filters.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use crate::error::ApplyError;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};

use super::budget::{ANSWER_BYTES_MAX, PAIR_OVERHEAD_BYTES};

/// The maximum number of matches that one check visits, where a match is a put whose key lies in a later range. A Txn with more matches is
/// refused as having too many operations. A single path through a Txn would exceed [`ANSWER_BYTES_MAX`] before reaching this limit, so only
/// a Txn with many alternative branches can reach it.
const MATCHES_MAX: usize = 1 << 20;

/// Refuses a Txn with `ResponseTooLarge` if it may read more than [`ANSWER_BYTES_MAX`] from its own puts, and with `TooManyOps` if it
/// exceeds [`MATCHES_MAX`]. The caller must have checked that no path through the Txn puts a key twice.
pub(super) fn check(txn: &TxnRequest) -> Result<(), ApplyError> {
    // Try a cheap upper bound first: every range returns every put.
    let (put_bytes, ranges) = totals(txn);
    if put_bytes.saturating_mul(ranges) <= ANSWER_BYTES_MAX {
        return Ok(());
    }
    OwnPuts::default().read_by_txn(txn).map(drop)
}

/// The bytes of all puts and the number of all ranges, in all branches.
fn totals(txn: &TxnRequest) -> (usize, usize) {
    txn.success.iter().chain(&txn.failure).fold((0, 0), |(bytes, ranges), op| match &op.request {
        Some(Request::RequestPut(put)) => (bytes + pair_bytes(&put.key, put.value.len()), ranges),
        Some(Request::RequestRange(_)) => (bytes, ranges + 1),
        Some(Request::RequestTxn(nested)) => {
            let nested = totals(nested);
            (bytes + nested.0, ranges + nested.1)
        }
        _ => (bytes, ranges),
    })
}

/// The bytes that a key-value pair counts for in a response.
fn pair_bytes(key: &[u8], value_bytes: usize) -> usize {
    key.len() + value_bytes + PAIR_OVERHEAD_BYTES
}

/// The puts that may precede the current operation.
#[derive(Default)]
struct OwnPuts<'a> {
    /// The size of each key's value. If alternative branches put the same key, the larger size.
    values: BTreeMap<&'a [u8], usize>,
    /// The key and value size of each put, in operation order, for undoing a branch.
    order: Vec<(&'a [u8], usize)>,
    /// The size of the largest pair.
    largest: usize,
    /// The number of matches visited so far, towards [`MATCHES_MAX`].
    matches: usize,
}

impl<'a> OwnPuts<'a> {
    fn add(&mut self, key: &'a [u8], value_bytes: usize) {
        let known = self.values.entry(key).or_default();
        *known = value_bytes.max(*known);
        self.order.push((key, value_bytes));
        self.largest = self.largest.max(pair_bytes(key, value_bytes));
    }

    /// The bytes that the costlier branch of a Txn reads from earlier puts. Also adds the puts of both branches.
    fn read_by_txn(&mut self, txn: &'a TxnRequest) -> Result<usize, ApplyError> {
        let before = self.order.len();
        let success = self.read_by_ops(&txn.success)?;
        // Hide the puts of the success branch while the failure branch is measured, and add them back for the operations after the Txn. No
        // path puts a key twice, so removing these keys removes no put from before the Txn.
        let puts = self.order.split_off(before);
        for (key, _) in &puts {
            self.values.remove(key);
        }
        let failure = self.read_by_ops(&txn.failure)?;
        for (key, value_bytes) in puts {
            self.add(key, value_bytes);
        }
        Ok(success.max(failure))
    }

    fn read_by_ops(&mut self, ops: &'a [RequestOp]) -> Result<usize, ApplyError> {
        let mut bytes = 0;
        for op in ops {
            match &op.request {
                Some(Request::RequestPut(put)) => self.add(&put.key, put.value.len()),
                Some(Request::RequestRange(range)) => bytes += self.read_by_range(range)?,
                Some(Request::RequestTxn(nested)) => bytes += self.read_by_txn(nested)?,
                _ => {}
            }
            if bytes > ANSWER_BYTES_MAX {
                return Err(ApplyError::ResponseTooLarge);
            }
        }
        Ok(bytes)
    }

    fn read_by_range(&mut self, range: &RangeRequest) -> Result<usize, ApplyError> {
        // A count returns no pairs, and a read at an explicit revision does not see the Txn's own puts.
        if range.count_only || range.revision > 0 {
            return Ok(0);
        }

        let start = &range.key[..];
        // As in etcd, an empty end means the single key `start`, and a zero byte means all keys from `start` on.
        let end = match &range.range_end[..] {
            [] => Included(start),
            [0] => Unbounded,
            end if end <= start => return Ok(0),
            end => Excluded(end),
        };

        // With a limit, a sort may select any of the pairs, so assume that each selected pair is as large as the largest.
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let bytes_max = limit.map_or(usize::MAX, |limit| limit.saturating_mul(self.largest));
        let mut bytes = 0;
        for (key, value_bytes) in self.values.range::<[u8], _>((Included(start), end)) {
            self.matches += 1;
            if self.matches > MATCHES_MAX {
                return Err(ApplyError::TooManyOps);
            }
            bytes += pair_bytes(key, if range.keys_only { 0 } else { *value_bytes });
            if bytes >= bytes_max {
                return Ok(bytes_max);
            }
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::PutRequest;

    const TOO_LARGE: Result<(), ApplyError> = Err(ApplyError::ResponseTooLarge);

    fn op(request: Request) -> Vec<RequestOp> {
        vec![RequestOp { request: Some(request) }]
    }

    fn put(key: &str, bytes: usize) -> Vec<RequestOp> {
        op(Request::RequestPut(PutRequest { key: key.to_owned().into(), value: vec![0; bytes].into(), ..PutRequest::default() }))
    }

    fn span(key: &'static str, end: &'static str) -> RangeRequest {
        RangeRequest { key: key.into(), range_end: end.into(), ..RangeRequest::default() }
    }

    fn reads(range: RangeRequest, times: usize) -> Vec<RequestOp> {
        vec![RequestOp { request: Some(Request::RequestRange(range)) }; times]
    }

    fn nested(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> Vec<RequestOp> {
        op(Request::RequestTxn(TxnRequest { compare: Vec::new(), success, failure }))
    }

    fn checked(ops: &[Vec<RequestOp>]) -> Result<(), ApplyError> {
        check(&TxnRequest { success: ops.concat(), ..TxnRequest::default() })
    }

    #[test]
    fn only_reads_of_earlier_puts_count() {
        let after_put = |range, times| checked(&[put("k", 1 << 20), reads(range, times)]);
        assert_eq!(after_put(span("k", ""), 47), Ok(()));
        for range in [span("k", ""), span("a", "z"), span("a", "\0"), RangeRequest { limit: 1, revision: -1, ..span("a", "z") }] {
            assert_eq!(after_put(range.clone(), 48), TOO_LARGE, "{range:?}");
        }
        for range in [
            span("j", ""),
            span("a", "k"),
            span("z", "a"),
            RangeRequest { count_only: true, ..span("k", "") },
            RangeRequest { keys_only: true, ..span("k", "") },
            RangeRequest { revision: 1, ..span("k", "") },
        ] {
            assert_eq!(after_put(range.clone(), 100), Ok(()), "{range:?}");
        }
        assert_eq!(checked(&[reads(span("k", ""), 100), put("k", 1 << 20)]), Ok(()));
    }

    #[test]
    fn limit_bounds_counted_pairs() {
        let puts: Vec<_> = (0..10).flat_map(|number| put(&format!("k{number}"), 100_000)).collect();
        let with_limit = |limit| checked(&[puts.clone(), reads(RangeRequest { limit, ..span("k", "l") }, 100)]);
        assert_eq!((with_limit(5), with_limit(6), with_limit(0)), (Ok(()), TOO_LARGE, TOO_LARGE));
    }

    #[test]
    fn branches_exclude_each_other() {
        let large = || put("k", 1 << 20);
        let get = |times| reads(span("k", ""), times);
        assert_eq!(checked(&[nested(large(), get(100))]), Ok(()));
        assert_eq!(checked(&[large(), nested(get(40), get(40))]), Ok(()));
        assert_eq!(checked(&[large(), nested(get(40), vec![]), nested(vec![], get(40))]), TOO_LARGE);
        assert_eq!(checked(&[nested(large(), put("k", 1)), get(100)]), TOO_LARGE);
        assert_eq!(checked(&[nested(put("k", 1), large()), get(100)]), TOO_LARGE);
    }

    #[test]
    fn check_cost_is_bounded() {
        let puts: Vec<_> = (0..1000).flat_map(|number| put(&format!("k{number}"), 0)).collect();
        let pair = || nested(reads(span("k", "l"), 400), reads(span("k", "l"), 400));
        assert_eq!(checked(&[puts.clone(), pair()]), Ok(()));
        assert_eq!(checked(&[puts, nested(pair(), pair())]), Err(ApplyError::TooManyOps));
    }
}
