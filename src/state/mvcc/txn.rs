//! Put, DeleteRange and Txn: their checks, in etcd's order, their execution, and the [`Tally`] that counts them for the metrics.
//!
//! A request is checked in two stages.
//! 1. Before it is proposed, it is checked *on its own*, by [`check_put`] and its siblings. So a request that can never succeed costs no
//!    log entry.
//! 2. When it is applied, it is checked *against the state* before it changes anything: [`txn`] walks the branches that the Txn will take.
//!    So a Txn is executed completely or not at all.
//!
//! After these checks the writes can no longer be refused.
//!
//! The second stage also enforces two limits that etcd does not have, through a [`Budget`]. One limits the *work* of a Txn: the keys that
//! it visits and the records that it reads. The other limits the size of the key-value pairs in a response. Every member must reach the
//! same result, so these limits depend only on the request and on the replicated state.
//!
//! All writes of a Txn share one revision, and are numbered within it. In this example, `3.1` means revision 3, write number 1:
//!
//! ```text
//! txn  if version(a) > 0             compared with the state before the Txn, nested ones too
//!      then put b=1                  3.0
//!           delete c                 3.1    (a tombstone, if c exists)
//!           range a..z               sees b=1 and no c
//!      else get a
//! ```
//!
//! # Caveats
//! - The *overlap check* refuses a Txn that writes a key twice. As in etcd, it lets a put and a delete write the same key in two cases:
//!   - The delete has no upper bound (`range_end` is one zero byte).
//!   - The put is in a nested Txn, and the delete is in a later nested Txn.
//! - A put that follows a delete of its key, as the first case allows, sees the key as deleted. If the put sets `ignore_value` or
//!   `ignore_lease`, there is no old value or lease to keep, so it fails with `key not found`.
//! - As in etcd, the header of each operation's response holds only the revision. The header of a nested Txn's response is empty.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::error::{ApplyError, Result};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    ResponseOp, TxnRequest, TxnResponse,
};
use crate::telemetry::metrics::Counters;

use super::budget::{Budget, PAIRS_UNMEASURED, READ_COST, VISIT_COST, WORK_MAX};
use super::index::{KeyState, Meta};
use super::range::{self, INLINE_KEYS, RangeScan};
use super::tree::Bound;
use super::{INLINE_OPS, KeyRange, STEP_BYTES, STEP_KEYS, Store, Writer, own_reads};

/// The maximum depth of nested Txns; a deeper Txn is refused as having too many operations. The limit ensures that every log entry can be
/// decoded: protobuf decoding stops at a depth of 100, each Txn takes two levels, and the enclosing log entry takes a few more.
pub(crate) const NESTING_MAX: usize = 32;

/// Operation counts for the metrics, which follow etcd's rules. Operations inside a Txn count like those outside. A compare counts as a
/// Range, and so does the read of the previous pair by a Put or a DeleteRange. A DeleteRange counts once, however many keys it deletes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub puts: u64,
    pub deletes: u64,
    pub ranges: u64,
    pub txns: u64,
    /// The total size of the puts' keys and values, in bytes.
    pub put_bytes: u64,
    /// The bytes of the key-value pairs in the responses.
    pub pair_bytes: usize,
    /// The cost of evaluating Txns; see [`WORK_MAX`].
    pub work: u64,
    /// The sum of `puts`, `deletes` and `ranges` at the last call of `end_txn` or `add`.
    before: u64,
}

impl Tally {
    /// Ends a transaction of the storage layer. etcd runs every request in such a transaction, not only Txns. A transaction is counted in
    /// `txns` only if it had more than one operation. So a Put that returns the previous pair counts, but a Txn of one Put does not.
    pub fn end_txn(&mut self) {
        let done = self.puts + self.deletes + self.ranges;
        self.txns += u64::from(done - self.before > 1);
        self.before = done;
    }

    /// Adds the operations of another request.
    pub fn add(&mut self, other: &Tally) {
        self.puts += other.puts;
        self.deletes += other.deletes;
        self.ranges += other.ranges;
        self.txns += other.txns;
        self.put_bytes += other.put_bytes;
        self.pair_bytes += other.pair_bytes;
        self.work += other.work;
        self.before = self.puts + self.deletes + self.ranges;
    }

    /// Adds the operations to the metrics.
    pub fn count(&self, counters: &Counters) {
        for (counter, count) in [
            (&counters.puts, self.puts),
            (&counters.deletes, self.deletes),
            (&counters.ranges, self.ranges),
            (&counters.txns, self.txns),
            (&counters.put_bytes, self.put_bytes),
        ] {
            if count > 0 {
                counter.add(count);
            }
        }
    }
}

/// Checks a Put as far as possible without the state.
pub(crate) fn check_put(put: &PutRequest) -> Result<(), ApplyError> {
    if put.key.is_empty() {
        Err(ApplyError::EmptyKey)
    } else if put.ignore_value && !put.value.is_empty() {
        Err(ApplyError::ValueProvided)
    } else if put.ignore_lease && put.lease != 0 {
        Err(ApplyError::LeaseProvided)
    } else {
        Ok(())
    }
}

/// Checks a DeleteRange as far as possible without the state.
pub(crate) fn check_delete(delete: &DeleteRangeRequest) -> Result<(), ApplyError> {
    if delete.key.is_empty() { Err(ApplyError::EmptyKey) } else { Ok(()) }
}

/// Checks a Txn as far as possible without the state.
pub(crate) fn check_txn(txn: &TxnRequest, max_ops: usize) -> Result<(), ApplyError> {
    check_ops(txn, max_ops, NESTING_MAX)?;
    writes(&txn.success)?;
    writes(&txn.failure)?;
    // Apply does not measure the bytes that a Txn reads back from its own puts, so they are limited here.
    own_reads::check(txn)
}

/// Whether these Txns have so many operations in total that a pass over them, such as [`check_txn`], should run on a thread that may block.
pub(crate) fn has_many_ops<'a>(txns: impl IntoIterator<Item = &'a TxnRequest>) -> bool {
    fn subtract_ops(left: usize, txn: &TxnRequest) -> Option<usize> {
        let left = left.checked_sub(txn.compare.len() + txn.success.len() + txn.failure.len())?;
        txn.success.iter().chain(&txn.failure).try_fold(left, |left, op| match &op.request {
            // A nested Txn counts extra, because the overlap check visits its keys again at each level of nesting. The extra count also
            // bounds this recursion.
            Some(Request::RequestTxn(nested)) => subtract_ops(left.checked_sub(INLINE_OPS.div_ceil(NESTING_MAX))?, nested),
            _ => Some(left),
        })
    }
    txns.into_iter().try_fold(INLINE_OPS, subtract_ops).is_none()
}

/// Checks the number of operations, the nesting, and each operation. As in etcd, a Txn's number of operations is the length of the longest
/// of `compare`, `success` and `failure`, and the limit for a nested Txn is `max_ops` minus that number. `depth` is the number of levels
/// still allowed.
fn check_ops(txn: &TxnRequest, max_ops: usize, depth: usize) -> Result<(), ApplyError> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let Some(left) = max_ops.checked_sub(ops) else { return Err(ApplyError::TooManyOps) };
    let Some(depth) = depth.checked_sub(1) else { return Err(ApplyError::TooManyOps) };
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ApplyError::EmptyKey);
    }
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Request::RequestRange(request)) => range::check(request),
        Some(Request::RequestPut(request)) => check_put(request),
        Some(Request::RequestDeleteRange(request)) => check_delete(request),
        Some(Request::RequestTxn(request)) => check_ops(request, left, depth),
        // etcd treats an empty operation as if its key did not exist.
        None => Err(ApplyError::KeyNotFound),
    })
}

/// A set of single keys and disjoint, non-adjacent spans. Insertion and lookup take logarithmic time, regardless of the order in which a
/// request lists its keys.
#[derive(Default)]
pub(super) struct KeySet<'a> {
    pub(super) keys: BTreeSet<&'a [u8]>,
    /// Maps the first key of each span to its exclusive end, which is `None` if the span has no upper bound.
    spans: BTreeMap<&'a [u8], Option<&'a [u8]>>,
}

impl<'a> KeySet<'a> {
    /// Adds a span, and merges it with all spans that it overlaps or touches.
    pub(super) fn add_span(&mut self, mut start: &'a [u8], mut end: Option<&'a [u8]>) {
        if end.is_some_and(|end| end <= start) {
            return;
        }
        // The later of two ends. `None` means no upper bound, so it counts as the later end.
        let later = |a: Option<&'a [u8]>, b: Option<&'a [u8]>| Some(a?.max(b?));
        // Merge with the last span that starts at or before `start`, if it reaches `start`. Then absorb the spans that start up to `end`.
        if let Some((&first, &last)) = self.spans.range(..=start).next_back()
            && last.is_none_or(|last| last >= start)
        {
            start = first;
            end = later(end, last);
        }
        while let Some((&first, &last)) = self.spans.range(start..).next()
            && end.is_none_or(|end| first <= end)
        {
            self.spans.remove(first);
            end = later(end, last);
        }
        self.spans.insert(start, end);
    }

    fn extend(&mut self, other: KeySet<'a>) {
        self.keys.extend(other.keys);
        for (start, end) in other.spans {
            self.add_span(start, end);
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        let within = |(_, end): (&&[u8], &Option<&[u8]>)| end.is_none_or(|end| key < end);
        self.keys.contains(key) || self.spans.range(..=key).next_back().is_some_and(within)
    }
}

/// The keys that a list of operations puts, and those that it deletes.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a Bytes>,
    deleted: KeySet<'a>,
}

/// The overlap check: returns the keys that the operations write, or an error if two operations write the same key. Deletes may overlap
/// each other. So may the two branches of a nested Txn, because only one of them is ever taken.
fn writes(ops: &[RequestOp]) -> Result<Writes<'_>, ApplyError> {
    // Check in etcd's order: first the deletes, then the nested Txns, and then the puts.
    let mut all = Writes::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            match &delete.range_end[..] {
                b"" => _ = all.deleted.keys.insert(&delete.key),
                // In this check only, etcd treats a `range_end` of one zero byte as a literal bound, which makes the range empty. See the
                // module docs.
                end => all.deleted.add_span(&delete.key, Some(end)),
            }
        }
    }

    for op in ops {
        let Some(Request::RequestTxn(txn)) = &op.request else { continue };
        let branches = [writes(&txn.success)?, writes(&txn.failure)?];
        if branches.iter().flat_map(|branch| &branch.puts).any(|key| all.puts.contains(key) || all.deleted.contains(key)) {
            return Err(ApplyError::DuplicateKey);
        }
        for branch in branches {
            all.puts.extend(branch.puts);
            all.deleted.extend(branch.deleted);
        }
    }

    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request
            && (all.deleted.contains(&put.key) || !all.puts.insert(&put.key))
        {
            return Err(ApplyError::DuplicateKey);
        }
    }
    Ok(all)
}

/// Refuses a Txn whose *walks* visit too many keys. A walk is a multi-key range that names a revision, which may be an old one. Whatever
/// the request's `limit`, a walk may have to visit every index entry in its range, because the index can count keys only at the newest
/// revision.
///
/// Apply does not charge all of a walk's visits as [work](WORK_MAX), and cannot be changed to do so, because members running earlier
/// releases would reach a different result. So the visits are limited here, before the Txn is proposed.
///
/// # Errors
/// `TooManyOps` if the ranges visit too many keys.
pub(crate) fn check_walks(txn: &TxnRequest, store: &Store) -> Result<(), ApplyError> {
    subtract_walks(txn, store, WORK_MAX).map(drop).ok_or(ApplyError::TooManyOps)
}

/// Whether the walks of a Txn visit so few keys that [`check_walks`] is not needed. Unlike `check_walks`, this function is always quick: it
/// gives up after about `INLINE_KEYS` keys.
pub(crate) fn has_short_walks(txn: &TxnRequest, store: &Store) -> bool {
    subtract_walks(txn, store, INLINE_KEYS).is_some()
}

/// Whether a Txn, or a Txn nested in it, has a [walk](check_walks).
pub(crate) fn has_walks(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestRange(range)) => is_walk(range),
        Some(Request::RequestTxn(txn)) => has_walks(txn),
        _ => false,
    })
}

fn is_walk(range: &RangeRequest) -> bool {
    range.revision > 0 && !range.range_end.is_empty()
}

/// Subtracts from `left` the keys that the Txn's [walks](check_walks) visit, in both branches. Returns `None` if the number of keys exceeds
/// `left`.
pub(super) fn subtract_walks(txn: &TxnRequest, store: &Store, left: usize) -> Option<usize> {
    txn.success.iter().chain(&txn.failure).try_fold(left, |left, op| match &op.request {
        Some(Request::RequestRange(range)) if is_walk(range) => {
            left.checked_sub(store.count_entries(&KeyRange::new(&range.key, &range.range_end), left + 1))
        }
        Some(Request::RequestTxn(txn)) => subtract_walks(txn, store, left),
        _ => Some(left),
    })
}

/// Whether the Txn can only read: it contains neither writes nor nested Txns.
pub(crate) fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether all reads of a read-only Txn are serializable, so that this member may serve them from its local state. Unlike in etcd, a Txn
/// with only compares is not serializable, because nothing in it permits a stale read. An empty Txn is serializable, since it reads
/// nothing.
pub(crate) fn is_serializable(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    // False only for a Txn that has compares, but no operations.
    let may_be_stale = txn.compare.is_empty() || ops.peek().is_some();
    may_be_stale && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

pub(super) fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// Executes a Put outside a Txn.
pub(crate) fn put(writer: &mut Writer<'_>, request: &PutRequest, lease_exists: &dyn Fn(i64) -> bool) -> Result<PutResponse> {
    if request.lease != 0 && !lease_exists(request.lease) {
        return Err(ApplyError::LeaseNotFound.into());
    }
    if (request.ignore_value || request.ignore_lease) && writer.current(&request.key).is_none() {
        writer.tally.ranges += 1;
        return Err(ApplyError::KeyNotFound.into());
    }
    do_put(writer, request)
}

/// Executes a Put. The caller has checked that the key exists if `ignore_value` or `ignore_lease` needs it.
fn do_put(writer: &mut Writer<'_>, request: &PutRequest) -> Result<PutResponse> {
    let before = writer.current(&request.key);
    writer.tally.ranges += u64::from(request.prev_kv || request.ignore_value || request.ignore_lease);
    let prev = match before {
        Some(found) if request.prev_kv || request.ignore_value => Some(writer.fetch(found)?),
        _ => None,
    };
    let value = match (&prev, before) {
        (Some(kv), Some(found)) if request.ignore_value => kv.decode().map_err(|_| writer.store.history().missing(found.revision))?.value,
        _ => request.value.clone(),
    };
    let lease = match before {
        // A key's current state always has `meta`.
        Some(KeyState { meta: Some(Meta { lease, .. }), .. }) if request.ignore_lease => lease,
        _ => request.lease,
    };
    writer.put(&request.key, &value, lease);
    // `count_pair` tallies the pair, and returns `None` if this member omits it from the response; see `range_in`.
    let prev_kv = prev.filter(|_| request.prev_kv).and_then(|kv| writer.count_pair(kv));
    Ok(PutResponse { header: header(writer.at()), prev_kv })
}

/// Executes a DeleteRange outside a Txn.
pub(crate) fn delete_range(writer: &mut Writer<'_>, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse> {
    if request.prev_kv {
        let mut budget = Budget::new();
        let key = &request.key;
        let range_end = &request.range_end;
        let at = writer.at();
        // As for a Txn, count the pairs first, and measure their size only if there are many.
        if count_range(writer, &KeyRange::new(key, range_end), usize::MAX, at, &mut budget)? > PAIRS_UNMEASURED {
            measure_now(writer, key, range_end, &mut budget)?;
        }
    }
    do_delete_range(writer, request)
}

/// Executes a DeleteRange, in a Txn or outside.
fn do_delete_range(writer: &mut Writer<'_>, request: &DeleteRangeRequest) -> Result<DeleteRangeResponse> {
    let range = KeyRange::new(&request.key, &request.range_end);
    writer.tally.deletes += 1;
    let mut prev_kvs = Vec::new();
    if request.prev_kv {
        writer.tally.ranges += 1;
        for found in Vec::from_iter(writer.find(&range, range.start()).map(|(_, found)| found)) {
            let kv = writer.fetch(found)?;
            prev_kvs.extend(writer.count_pair(kv));
        }
    }

    // The index cannot change while it is iterated, so copy a bounded number of keys, delete them, and repeat. Each step begins at the last
    // deleted key, which `find` now skips.
    let mut deleted = 0;
    let mut from = range.start().clone();
    loop {
        let mut bytes = 0;
        // The key that crosses the limit is still taken, so that every step deletes at least one.
        let has_room = |key: &Bytes| {
            bytes += key.len();
            bytes - key.len() < STEP_BYTES
        };
        let keys = writer.find(&range, &from).take(STEP_KEYS).map(|(key, _)| key);
        let mut step: Vec<Bytes> = keys.take_while(has_room).collect();
        let is_full = step.len() == STEP_KEYS || bytes >= STEP_BYTES;

        // If the request is a long write (see `long_write`), readers may take the store's lock between two steps.
        step.iter().for_each(|key| writer.delete(key));
        writer.admit_readers();
        deleted += step.len() as i64;
        let Some(last) = step.pop().filter(|_| is_full) else { break };
        from = last;
    }
    Ok(DeleteRangeResponse { header: header(writer.at()), deleted, prev_kvs })
}

/// Executes a Range within a Txn.
fn range_in(writer: &mut Writer<'_>, request: &RangeRequest) -> Result<RangeResponse> {
    writer.tally.ranges += 1;
    let newest = writer.at();
    // The only negative revision that passes `check_revision` is -1, before the first compaction. Like 0, it means the newest.
    let at = if request.revision <= 0 { newest } else { request.revision };
    // Every member applies the Txn, but only one sends the response. The others save memory with `Writer::limit_pairs`: pairs beyond that
    // limit are tallied, but left out of the response.
    let hold_bytes = writer.pair_bytes_max.saturating_sub(writer.tally.pair_bytes);
    let result = RangeScan::new(request, at, hold_bytes).run_in(writer)?;
    writer.tally.pair_bytes += result.hits.iter().map(|hit| hit.len).sum::<usize>();
    let kvs = result.hits.into_iter().filter_map(|hit| hit.kv).collect();
    Ok(RangeResponse { header: header(newest), kvs, more: result.more, count: result.count })
}

/// Executes a Txn: evaluates the compares, checks the branches that it takes, and only then executes them.
pub(crate) fn txn(writer: &mut Writer<'_>, request: &TxnRequest, lease_exists: &dyn Fn(i64) -> bool) -> Result<TxnResponse> {
    let mut budget = Budget::new();
    let response = txn_within(writer, request, lease_exists, &mut budget);
    writer.tally.work += budget.work_used() as u64;
    response
}

fn txn_within(
    writer: &mut Writer<'_>,
    request: &TxnRequest,
    lease_exists: &dyn Fn(i64) -> bool,
    budget: &mut Budget,
) -> Result<TxnResponse> {
    let taken = checked_branches(writer, request, lease_exists, budget)?;
    // Refuse an oversized response before anything is written. Measuring reads the records, whereas counting needs only the index. So count
    // the pairs first, and measure them only if there are many.
    if count(writer, &taken.ops, budget)? > PAIRS_UNMEASURED {
        measure(writer, &taken.ops, budget)?;
    }
    let mut response = execute(writer, request, &mut taken.outcomes.iter())?;
    response.header = header(writer.at());
    Ok(response)
}

/// Executes the writes of a Txn from etcd's log, which is replayed when an etcd data directory is converted. No client waits for the Txn,
/// so it gets no response. The limits on work and response size are not enforced: etcd does not have them, so another etcd member may
/// already have applied the Txn.
pub(crate) fn unanswered_txn(writer: &mut Writer<'_>, request: &TxnRequest, lease_exists: &dyn Fn(i64) -> bool) -> Result<()> {
    for op in checked_branches(writer, request, lease_exists, &mut Budget::unlimited())?.ops {
        writer.admit_readers();
        match op {
            Request::RequestPut(put) => drop(do_put(writer, put)?),
            Request::RequestDeleteRange(delete) => unanswered_delete(writer, delete)?,
            Request::RequestRange(_) | Request::RequestTxn(_) => {}
        }
    }
    Ok(())
}

/// Like [`unanswered_txn`], for a DeleteRange.
pub(crate) fn unanswered_delete(writer: &mut Writer<'_>, request: &DeleteRangeRequest) -> Result<()> {
    do_delete_range(writer, &DeleteRangeRequest { prev_kv: false, ..request.clone() }).map(drop)
}

/// Evaluates the compares, and checks the branches that they select.
fn checked_branches<'a>(
    writer: &mut Writer<'_>,
    request: &'a TxnRequest,
    lease_exists: &dyn Fn(i64) -> bool,
    budget: &mut Budget,
) -> Result<TakenBranches<'a>> {
    let mut taken = TakenBranches::default();
    compare(writer, request, &mut taken, budget)?;
    if !is_read_only(request) {
        check_puts(writer, &taken.ops, lease_exists)?;
    }
    for op in &taken.ops {
        if let Request::RequestRange(range) = op {
            check_revision(range.revision, writer.state.revision, writer.state.compacted)?;
        }
    }
    if !is_read_only(request) {
        // For a Txn that writes, etcd evaluates the compares in a separate transaction.
        writer.tally.end_txn();
    }
    Ok(taken)
}

/// The branches that a Txn takes.
#[derive(Default)]
struct TakenBranches<'a> {
    /// Whether the compares hold, in order: first for the Txn itself, then for each Txn nested in the branches taken.
    outcomes: Vec<bool>,
    /// The operations of these branches in order, with nested Txns flattened.
    ops: Vec<&'a Request>,
}

/// Evaluates the compares of the Txn and of the Txns nested in the branches taken, in order.
fn compare<'a>(writer: &mut Writer<'_>, txn: &'a TxnRequest, taken: &mut TakenBranches<'a>, budget: &mut Budget) -> Result<()> {
    let mut holds = true;
    for one in &txn.compare {
        writer.tally.ranges += 1;
        if !compare_one(writer, one, budget)? {
            holds = false;
            break;
        }
    }
    taken.outcomes.push(holds);
    for request in branch(txn, holds).iter().filter_map(|op| op.request.as_ref()) {
        match request {
            Request::RequestTxn(nested) => compare(writer, nested, taken, budget)?,
            other => taken.ops.push(other),
        }
    }
    Ok(())
}

pub(super) fn branch(txn: &TxnRequest, holds: bool) -> &[RequestOp] {
    if holds { &txn.success } else { &txn.failure }
}

/// Whether a compare holds for every key of its range or, if the range has no keys, for a missing key.
fn compare_one(writer: &Writer<'_>, compare: &Compare, budget: &mut Budget) -> Result<bool> {
    let mut check = |found| holds_for_key(writer.store, compare, found, budget);
    let range = KeyRange::new(&compare.key, &compare.range_end);
    if let KeyRange::Key(key) = &range
        && let Some(found) = writer.current(key)
    {
        return check(found);
    }

    // The key is missing, or the compare is for a range. A missing key gets an empty span, so that the loop visits nothing.
    let (start, end) = range.span().unwrap_or((b"", Bound::Before(b"")));
    let mut visited = 0;
    let mut all_hold = true;
    // Count live keys only, because the number of deleted keys that the index still has depends on the progress of this member's
    // compaction.
    for found in writer.state.index.range(start, end).filter_map(|(_, entry)| entry.current()) {
        visited += 1;
        all_hold = check(found)?;
        // Beyond `WORK_MAX` keys, the charge below fails anyway.
        if !all_hold || visited > WORK_MAX {
            break;
        }
    }

    budget.work(visited)?;
    Ok(if visited == 0 { holds_for_missing_key(compare) } else { all_hold })
}

/// Whether a compare holds for one key. The key's record is read in two cases:
/// - The compare is on the value.
/// - `found` is not the key's current state. The index holds the metadata of the current state only.
pub(super) fn holds_for_key(store: &Store, compare: &Compare, found: KeyState, budget: &mut Budget) -> Result<bool> {
    let target = CompareTarget::try_from(compare.target);
    if target != Ok(CompareTarget::Value) {
        let meta = match found.meta {
            Some(meta) => meta,
            None => range::read_meta(store, found.revision)?,
        };
        return Ok(holds(compare, target, meta, found.revision.main));
    }
    budget.work(READ_COST)?;
    let wanted = match &compare.target_union {
        Some(TargetUnion::Value(value)) => value.as_ref(),
        _ => b"",
    };
    Ok(ordering(compare, range::decode(store, found.revision)?.value.as_ref().cmp(wanted)))
}

/// Whether a compare holds for a missing key. A value compare never holds, and the key's numeric fields all count as 0.
pub(super) fn holds_for_missing_key(compare: &Compare) -> bool {
    let target = CompareTarget::try_from(compare.target);
    target != Ok(CompareTarget::Value) && holds(compare, target, Meta { created: 0, version: 0, lease: 0 }, 0)
}

/// Compares a numeric field of a key with the requested value. A union variant that does not match the target counts as 0.
fn holds(compare: &Compare, target: Result<CompareTarget, prost::UnknownEnumValue>, meta: Meta, modified: i64) -> bool {
    let (has, wanted) = match (target, &compare.target_union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(wanted))) => (meta.version, *wanted),
        (Ok(CompareTarget::Version), _) => (meta.version, 0),
        (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(wanted))) => (meta.created, *wanted),
        (Ok(CompareTarget::Create), _) => (meta.created, 0),
        (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(wanted))) => (modified, *wanted),
        (Ok(CompareTarget::Mod), _) => (modified, 0),
        (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(wanted))) => (meta.lease, *wanted),
        (Ok(CompareTarget::Lease), _) => (meta.lease, 0),
        // etcd compares 0 with 0 for an unknown target.
        (Ok(CompareTarget::Value) | Err(_), _) => (0, 0),
    };
    ordering(compare, has.cmp(&wanted))
}

fn ordering(compare: &Compare, ordering: std::cmp::Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        // In etcd a compare with an unknown relation holds.
        Err(_) => true,
    }
}

/// Checks the puts of the branches taken: that the key exists if `ignore_value` or `ignore_lease` is set, and that the lease exists.
fn check_puts(writer: &mut Writer<'_>, ops: &[&Request], lease_exists: &dyn Fn(i64) -> bool) -> Result<(), ApplyError> {
    // The keys that earlier operations will have deleted.
    let mut deleted = KeySet::default();
    for op in ops {
        match op {
            Request::RequestPut(put) => {
                if put.ignore_value || put.ignore_lease {
                    writer.tally.ranges += 1;
                    if deleted.contains(&put.key) || writer.current(&put.key).is_none() {
                        return Err(ApplyError::KeyNotFound);
                    }
                }
                if put.lease != 0 && !lease_exists(put.lease) {
                    return Err(ApplyError::LeaseNotFound);
                }
            }
            Request::RequestDeleteRange(delete) => match &delete.range_end[..] {
                b"" => _ = deleted.keys.insert(&delete.key),
                b"\0" => deleted.add_span(&delete.key, None),
                end => deleted.add_span(&delete.key, Some(end)),
            },
            _ => {}
        }
    }
    Ok(())
}

/// The maximum number of pairs in the responses of the branches taken, based on the state before the Txn. Neither this function nor
/// [`measure`] counts the Txn's own writes, because [`own_reads`] bounds them before the Txn is proposed.
fn count(writer: &Writer<'_>, ops: &[&Request], budget: &mut Budget) -> Result<usize> {
    let mut pairs = 0;
    for op in ops {
        pairs += match op {
            Request::RequestRange(range) if !range.count_only => {
                let at = if range.revision <= 0 { writer.at() } else { range.revision };
                let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
                // A sort or a filter visits the whole range, whatever the limit.
                let visit_limit = if RangeScan::new(range, at, 0).selects() { usize::MAX } else { limit };
                count_range(writer, &KeyRange::new(&range.key, &range.range_end), visit_limit, at, budget)?.min(limit)
            }
            Request::RequestDeleteRange(delete) if delete.prev_kv => {
                count_range(writer, &KeyRange::new(&delete.key, &delete.range_end), usize::MAX, writer.at(), budget)?
            }
            Request::RequestPut(put) => usize::from(put.prev_kv),
            _ => 0,
        };
    }
    Ok(pairs)
}

/// Counts the keys of a range that existed at a revision, up to `limit`. Only these keys are charged as work, because the outcome must be
/// the same on all members. The index holds other keys too, but their number depends on how far this member's compaction has got.
fn count_range(writer: &Writer<'_>, range: &KeyRange, limit: usize, at: i64, budget: &mut Budget) -> Result<usize> {
    // A single key counts as 1 even if it is missing. It is not charged, because the limit on the number of operations already bounds that
    // cost.
    let Some((start, end)) = range.span() else { return Ok(1) };
    let found = writer.state.index.range(start, end).filter(|(_, entry)| entry.at(at).is_some());
    let count = found.take(limit.min(WORK_MAX)).count();
    budget.work(VISIT_COST * count)?;
    Ok(count)
}

/// Charges the size of the responses of the branches taken to the budget. Fails if the budget is exceeded.
fn measure(writer: &Writer<'_>, ops: &[&Request], budget: &mut Budget) -> Result<()> {
    for op in ops {
        match op {
            Request::RequestRange(range) if !range.count_only => RangeScan::of_txn(range, writer.at()).measure_in(writer, budget)?,
            Request::RequestDeleteRange(delete) if delete.prev_kv => measure_now(writer, &delete.key, &delete.range_end, budget)?,
            Request::RequestPut(put) if put.prev_kv => measure_now(writer, &put.key, &Bytes::new(), budget)?,
            _ => {}
        }
    }
    Ok(())
}

/// Charges the size of each current pair of a range to the budget.
fn measure_now(writer: &Writer<'_>, key: &Bytes, range_end: &Bytes, budget: &mut Budget) -> Result<()> {
    let request = RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() };
    RangeScan::new(&request, writer.at(), 0).measure_in(writer, budget)
}

/// Executes the branches taken. `path` yields the [outcomes](TakenBranches::outcomes) of the compares, one for each Txn.
fn execute(writer: &mut Writer<'_>, txn: &TxnRequest, path: &mut std::slice::Iter<'_, bool>) -> Result<TxnResponse> {
    let succeeded = path.next().copied().unwrap_or(false);
    let ops = branch(txn, succeeded);
    let mut responses = Vec::with_capacity(ops.len());
    for op in ops {
        writer.admit_readers();
        let response = match &op.request {
            Some(Request::RequestRange(request)) => Some(Response::ResponseRange(range_in(writer, request)?)),
            Some(Request::RequestPut(request)) => Some(Response::ResponsePut(do_put(writer, request)?)),
            Some(Request::RequestDeleteRange(request)) => Some(Response::ResponseDeleteRange(do_delete_range(writer, request)?)),
            Some(Request::RequestTxn(request)) => Some(Response::ResponseTxn(execute(writer, request, path)?)),
            None => None,
        };
        responses.push(ResponseOp { response });
    }
    Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
}

/// Checks that a Range in a Txn may read at revision `at`. A standalone Range takes any negative revision to mean the newest, but here a
/// negative revision is refused as compacted. The one exception is -1 before the first compaction, when `compacted` is -1 too.
pub(super) fn check_revision(at: i64, newest: i64, compacted: i64) -> Result<(), ApplyError> {
    if at > newest {
        Err(ApplyError::FutureRevision)
    } else if at != 0 && at < compacted {
        Err(ApplyError::Compacted)
    } else {
        Ok(())
    }
}

impl Writer<'_> {
    /// The live keys of a range from `from` on, including this request's own writes.
    fn find<'a>(&'a self, range: &'a KeyRange, from: &'a [u8]) -> impl Iterator<Item = (Bytes, KeyState)> {
        // `span` is `None` for a single key. So a single key yields only `single`, and any other range only `entries`.
        let single = range.span().is_none().then(|| Some((range.start().clone(), self.current(range.start())?))).flatten();
        let entries = range.span().into_iter().flat_map(move |(_, end)| self.state.index.range(from, end));
        single.into_iter().chain(entries.filter_map(|(key, entry)| entry.current().map(|found| (key.to_vec().into(), found))))
    }
}
