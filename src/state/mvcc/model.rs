//! A reference model of the store, and an interpreter that runs the two side by side.
//!
//! The [`Model`] keeps a map of the whole store for each revision, and serves requests by scanning the map. This is too slow for
//! production, but easy to verify. [`run`] decodes operations from arbitrary bytes, executes them on the store and on the model, and
//! compares every field of the results. In between it simulates a member's background activity: log entry boundaries, write-outs, syncs,
//! garbage collection, compaction steps, a full disk and power failures. Watches run at the same time, with queues so small that they
//! constantly fall back to reading the history.
//!
//! ```text
//! bytes   03 00 05 ..    put a/b=10 lease=1      store: revision 7, created 4     model: the same, or panic
//!         0b 02          write out
//!         0f 01          lose power, keep one batch; reopen; replay the log from there: the same responses
//! ```
//!
//! # What is compared
//! - after each step:
//!   - revisions, number of keys, the whole newest state, one key at an older revision, and [`Store::check`];
//!   - that leases and keys refer to each other;
//! - after each compaction step, garbage collection and power failure: that the history holds all records that reads and watches may still
//!   need, and no unknown records;
//! - for each request: every field of the response, or the error;
//! - for each watch:
//!   - that it receives every event once, in order, complete, with the correct previous key-value pair;
//!   - that a progress response follows all events up to its revision.
//!
//! # Caveats
//! - The store and the model share the message types of requests and responses, but no code that executes a request, and the model
//!   interprets key ranges itself, without [`KeyRange`](super::KeyRange). If both misinterpret etcd's behaviour in the same way, this
//!   comparison does not notice; the differential test against etcd covers that case.
//! - Time is not simulated: leases are granted and revoked, and never expire.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::error::ApplyError;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::proto::internal::command::Op;
use crate::proto::{EncodedKv, KeyValue};
use crate::storage::Revision;

pub(crate) mod both;
mod source;

use both::Both;
use source::InputBytes;

/// Maximum number of operations in one Txn. It is small so that tests reach the limit.
const MAX_OPS: usize = 6;

/// The test keys. They include keys that are prefixes of each other, the lowest and highest byte values, and the invalid empty key.
const KEYS: [&[u8]; 14] = [b"a", b"a\0", b"a/", b"a/b", b"a/b/c", b"a0", b"b", b"ba", b"c", b"d", b"\0", b"\xff", b"\xff\xff", b""];

const LEASES: [i64; 4] = [1, 2, -3, i64::MAX];

/// The store at one revision.
type State = BTreeMap<Bytes, KeyValue>;

/// One write of one key: its new state, or `None` for a deletion.
type Change = (Bytes, Option<KeyValue>);

/// The response to a request that writes.
#[derive(Clone, Debug, PartialEq)]
enum Answer {
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Done,
}

/// The reference model: one map of all keys per revision.
struct Model {
    /// The store at each revision, starting with the empty store at revision 1.
    states: Vec<State>,
    /// The changes of each of these revisions, in order.
    changes: Vec<Vec<Change>>,
    compacted: i64,
    /// The revisions of all compactions.
    compactions: BTreeSet<i64>,
    leases: BTreeSet<i64>,
}

fn within(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        b"" => key == start,
        b"\0" => key >= start,
        _ => key >= start && key < end,
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

fn number(kv: &KeyValue, target: SortTarget) -> i64 {
    match target {
        SortTarget::Version => kv.version,
        SortTarget::Create => kv.create_revision,
        SortTarget::Mod => kv.mod_revision,
        SortTarget::Key | SortTarget::Value => 0,
    }
}

/// A Range over one state; the response has no header.
fn range_over(state: &State, request: &RangeRequest) -> RangeResponse {
    let mut kvs: Vec<KeyValue> = state.values().filter(|kv| within(&kv.key, &request.key, &request.range_end)).cloned().collect();
    let count = kvs.len() as i64;
    if request.count_only {
        return RangeResponse { count, ..RangeResponse::default() };
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let order = SortOrder::try_from(request.sort_order).unwrap();
    let target = SortTarget::try_from(request.sort_target).unwrap();
    let bounds = [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    if order == SortOrder::None && bounds == [0; 4] && limit > 0 {
        // Without an order etcd fetches one key more than the limit, and sorts only the fetched keys.
        kvs.truncate(limit.saturating_add(1));
    }
    kvs.retain(|kv| {
        (bounds[0] == 0 || kv.mod_revision >= bounds[0])
            && (bounds[1] == 0 || kv.mod_revision <= bounds[1])
            && (bounds[2] == 0 || kv.create_revision >= bounds[2])
            && (bounds[3] == 0 || kv.create_revision <= bounds[3])
    });
    kvs.sort_by(|a, b| {
        let ascending = match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Value => a.value.cmp(&b.value),
            _ => number(a, target).cmp(&number(b, target)),
        };
        if order == SortOrder::Descend { ascending.reverse() } else { ascending }
    });
    let more = limit > 0 && kvs.len() > limit;
    kvs.truncate(if limit > 0 { limit } else { usize::MAX });
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    RangeResponse { header: None, kvs: kvs.iter().map(EncodedKv::encode).collect(), more, count }
}

/// Whether a compare holds for a state.
fn holds(compare: &Compare, state: &State) -> bool {
    let target = CompareTarget::try_from(compare.target).ok();
    let result = |ordering: Ordering| match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering == Ordering::Equal,
        Ok(CompareResult::NotEqual) => ordering != Ordering::Equal,
        Ok(CompareResult::Greater) => ordering == Ordering::Greater,
        Ok(CompareResult::Less) => ordering == Ordering::Less,
        Err(_) => true,
    };
    let holds_of = |kv: &KeyValue| {
        let (has, wanted) = match (target, &compare.target_union) {
            (Some(CompareTarget::Value), Some(TargetUnion::Value(value))) => return result(kv.value.cmp(value)),
            (Some(CompareTarget::Value), _) => return result(kv.value.as_ref().cmp(b"")),
            (Some(CompareTarget::Version), Some(TargetUnion::Version(wanted))) => (kv.version, *wanted),
            (Some(CompareTarget::Version), _) => (kv.version, 0),
            (Some(CompareTarget::Create), Some(TargetUnion::CreateRevision(wanted))) => (kv.create_revision, *wanted),
            (Some(CompareTarget::Create), _) => (kv.create_revision, 0),
            (Some(CompareTarget::Mod), Some(TargetUnion::ModRevision(wanted))) => (kv.mod_revision, *wanted),
            (Some(CompareTarget::Mod), _) => (kv.mod_revision, 0),
            (Some(CompareTarget::Lease), Some(TargetUnion::Lease(wanted))) => (kv.lease, *wanted),
            (Some(CompareTarget::Lease), _) => (kv.lease, 0),
            (None, _) => (0, 0),
        };
        result(has.cmp(&wanted))
    };
    let mut found = state.values().filter(|kv| within(&kv.key, &compare.key, &compare.range_end)).peekable();
    match found.peek() {
        None => target != Some(CompareTarget::Value) && holds_of(&KeyValue::default()),
        Some(_) => found.all(holds_of),
    }
}

// Checks that do not need the state.

fn check(op: &Op) -> Result<(), ApplyError> {
    match op {
        Op::Put(put) => check_request(&Request::RequestPut(put.clone()), MAX_OPS),
        Op::DeleteRange(delete) => check_request(&Request::RequestDeleteRange(delete.clone()), MAX_OPS),
        Op::Txn(txn) => {
            check_request(&Request::RequestTxn(txn.clone()), MAX_OPS)?;
            written(&txn.success)?;
            written(&txn.failure).map(|_| ())
        }
        _ => Ok(()),
    }
}

fn check_request(request: &Request, budget: usize) -> Result<(), ApplyError> {
    match request {
        Request::RequestRange(range) if range.key.is_empty() => Err(ApplyError::EmptyKey),
        Request::RequestRange(range) if !(0..=2).contains(&range.sort_order) => Err(ApplyError::InvalidSortOption),
        Request::RequestRange(range) if !(0..=4).contains(&range.sort_target) => Err(ApplyError::InvalidSortOption),
        Request::RequestPut(put) if put.key.is_empty() => Err(ApplyError::EmptyKey),
        Request::RequestPut(put) if put.ignore_value && !put.value.is_empty() => Err(ApplyError::ValueProvided),
        Request::RequestPut(put) if put.ignore_lease && put.lease != 0 => Err(ApplyError::LeaseProvided),
        Request::RequestDeleteRange(delete) if delete.key.is_empty() => Err(ApplyError::EmptyKey),
        Request::RequestTxn(txn) => {
            let longest = [txn.compare.len(), txn.success.len(), txn.failure.len()].into_iter().max().unwrap();
            if longest > budget {
                return Err(ApplyError::TooManyOps);
            }
            if txn.compare.iter().any(|compare| compare.key.is_empty()) {
                return Err(ApplyError::EmptyKey);
            }
            for op in txn.success.iter().chain(&txn.failure) {
                check_request(op.request.as_ref().ok_or(ApplyError::KeyNotFound)?, budget - longest)?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Returns the keys that `ops` put and the ranges that they delete. Fails if two operations write the same key in a way that etcd detects.
/// On each nesting level, etcd checks all deletes first, then the nested Txns in order, then the puts.
#[allow(clippy::type_complexity)]
fn written(ops: &[RequestOp]) -> Result<(BTreeSet<Bytes>, Vec<(Bytes, Bytes)>), ApplyError> {
    let mut puts = BTreeSet::new();
    let mut deletes = Vec::new();
    let clash = |key: &Bytes, puts: &BTreeSet<Bytes>, deletes: &[(Bytes, Bytes)]| {
        // A delete with no upper bound (its end is one zero byte) is treated as empty here.
        let deleted = |(start, end): &(Bytes, Bytes)| if end.is_empty() { key == start } else { key >= start && key < end };
        if puts.contains(key) || deletes.iter().any(deleted) { Err(ApplyError::DuplicateKey) } else { Ok(()) }
    };
    let requests = || ops.iter().filter_map(|op| op.request.as_ref());
    for request in requests() {
        if let Request::RequestDeleteRange(delete) = request {
            deletes.push((delete.key.clone(), delete.range_end.clone()));
        }
    }
    for request in requests() {
        if let Request::RequestTxn(txn) = request {
            let then = written(&txn.success)?;
            let otherwise = written(&txn.failure)?;
            then.0.iter().chain(&otherwise.0).try_for_each(|key| clash(key, &puts, &deletes))?;
            for (more_puts, more_deletes) in [then, otherwise] {
                puts.extend(more_puts);
                deletes.extend(more_deletes);
            }
        }
    }
    for request in requests() {
        if let Request::RequestPut(put) = request {
            clash(&put.key, &puts, &deletes)?;
            puts.insert(put.key.clone());
        }
    }
    Ok((puts, deletes))
}

/// A write request in progress.
struct Draft<'a> {
    model: &'a Model,
    state: State,
    changes: Vec<Change>,
}

impl Draft<'_> {
    fn at(&self) -> i64 {
        self.model.newest() + i64::from(!self.changes.is_empty())
    }

    fn put(&mut self, put: &PutRequest, in_txn: bool) -> Result<PutResponse, ApplyError> {
        let before = self.state.get(&put.key).cloned();
        let no_lease = put.lease != 0 && !self.model.leases.contains(&put.lease);
        let no_key = (put.ignore_value || put.ignore_lease) && before.is_none();
        match (no_key, no_lease) {
            (true, true) => return Err(if in_txn { ApplyError::KeyNotFound } else { ApplyError::LeaseNotFound }),
            (true, false) => return Err(ApplyError::KeyNotFound),
            (false, true) => return Err(ApplyError::LeaseNotFound),
            (false, false) => {}
        }
        let main = self.model.newest() + 1;
        let old = before.clone().unwrap_or(KeyValue { create_revision: main, ..KeyValue::default() });
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.create_revision,
            mod_revision: main,
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.state.insert(put.key.clone(), kv.clone());
        self.changes.push((put.key.clone(), Some(kv)));
        let prev_kv = if put.prev_kv { before.map(|kv| EncodedKv::encode(&kv)) } else { None };
        Ok(PutResponse { header: header(main), prev_kv })
    }

    fn delete(&mut self, delete: &DeleteRangeRequest) -> DeleteRangeResponse {
        let gone: Vec<KeyValue> = self.state.values().filter(|kv| within(&kv.key, &delete.key, &delete.range_end)).cloned().collect();
        for kv in &gone {
            self.state.remove(&kv.key);
            self.changes.push((kv.key.clone(), None));
        }
        let prev_kvs = if delete.prev_kv { gone.iter().map(EncodedKv::encode).collect() } else { Vec::new() };
        DeleteRangeResponse { header: header(self.at()), deleted: gone.len() as i64, prev_kvs }
    }

    /// Executes a Txn. All compares, also those of nested Txns, see `before`, the state before the request. `check_ranges` selects whether
    /// a Range with an invalid revision fails the Txn.
    fn txn(&mut self, txn: &TxnRequest, before: &State, check_ranges: bool) -> Result<TxnResponse, ApplyError> {
        let succeeded = txn.compare.iter().all(|compare| holds(compare, before));
        let mut responses = Vec::new();
        for op in if succeeded { &txn.success } else { &txn.failure } {
            let response = match op.request.as_ref().unwrap() {
                Request::RequestPut(put) => Response::ResponsePut(self.put(put, true)?),
                Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
                Request::RequestTxn(nested) => Response::ResponseTxn(self.txn(nested, before, check_ranges)?),
                Request::RequestRange(range) => {
                    let at = range.revision;
                    let refused = if at > self.model.newest() {
                        Some(ApplyError::FutureRevision)
                    } else {
                        (at != 0 && at < self.model.compacted).then_some(ApplyError::Compacted)
                    };
                    let mut response = match refused {
                        Some(err) if check_ranges => return Err(err),
                        Some(_) => RangeResponse::default(),
                        None if at <= 0 => range_over(&self.state, range),
                        None => range_over(self.model.state(at), range),
                    };
                    response.header = header(self.at());
                    Response::ResponseRange(response)
                }
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(0), succeeded, responses })
    }
}

impl Model {
    fn new() -> Model {
        Model {
            states: vec![State::new()],
            changes: vec![Vec::new()],
            compacted: -1,
            compactions: BTreeSet::new(),
            leases: BTreeSet::new(),
        }
    }

    fn newest(&self) -> i64 {
        self.states.len() as i64
    }

    fn state(&self, revision: i64) -> &State {
        &self.states[revision as usize - 1]
    }

    fn changes(&self, revision: i64) -> &[Change] {
        &self.changes[revision as usize - 1]
    }

    /// Returns the revision that a read at `at` sees.
    fn readable(&self, at: i64) -> Result<i64, ApplyError> {
        match at {
            at if at <= 0 => Ok(self.newest()),
            at if at > self.newest() => Err(ApplyError::FutureRevision),
            at if at < self.compacted => Err(ApplyError::Compacted),
            at => Ok(at),
        }
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, ApplyError> {
        check_request(&Request::RequestRange(request.clone()), 0)?;
        Ok(range_over(self.state(self.readable(request.revision)?), request))
    }

    /// Executes an operation that [`check`] has accepted.
    fn apply(&mut self, op: &Op) -> Result<Answer, ApplyError> {
        let mut draft = Draft { model: self, state: self.state(self.newest()).clone(), changes: Vec::new() };
        let answer = match op {
            Op::Put(put) => Answer::Put(draft.put(put, false)?),
            Op::DeleteRange(delete) => Answer::Delete(draft.delete(delete)),
            Op::Txn(txn) => {
                let before = draft.state.clone();
                // etcd checks all puts before the first range. So begin with a dry run in which only a put can fail.
                let _ = Draft { model: self, state: before.clone(), changes: Vec::new() }.txn(txn, &before, false)?;
                let mut response = draft.txn(txn, &before, true)?;
                response.header = header(draft.at());
                Answer::Txn(response)
            }
            Op::Compaction(CompactionRequest { revision, .. }) => {
                if *revision <= self.compacted {
                    return Err(ApplyError::Compacted);
                }
                if *revision > self.newest() {
                    return Err(ApplyError::FutureRevision);
                }
                self.compacted = *revision;
                self.compactions.insert(*revision);
                return Ok(Answer::Done);
            }
            Op::LeaseGrant(LeaseGrantRequest { id, .. }) => {
                return if self.leases.insert(*id) { Ok(Answer::Done) } else { Err(ApplyError::LeaseExists) };
            }
            Op::LeaseRevoke(LeaseRevokeRequest { id }) => {
                if !self.leases.contains(id) {
                    return Err(ApplyError::LeaseNotFound);
                }
                let keys: Vec<Bytes> = draft.state.values().filter(|kv| kv.lease == *id).map(|kv| kv.key.clone()).collect();
                for key in keys {
                    draft.delete(&DeleteRangeRequest { key, ..DeleteRangeRequest::default() });
                }
                Answer::Done
            }
            other => panic!("the model does not support {other:?}"),
        };
        let Draft { state, changes, .. } = draft;
        if let Op::LeaseRevoke(revoke) = op {
            self.leases.remove(&revoke.id);
        }
        if !changes.is_empty() {
            self.states.push(state);
            self.changes.push(changes);
        }
        Ok(answer)
    }

    /// The records that must exist after a compaction at `upto`, each with a flag that is true for a tombstone. These are all writes after
    /// `upto`, and each key's last write up to `upto`, unless that write is a deletion below `upto`.
    fn records(&self, upto: i64) -> BTreeMap<Revision, bool> {
        let mut records = BTreeMap::new();
        let mut last: BTreeMap<&Bytes, (Revision, bool)> = BTreeMap::new();
        for main in 1..=self.newest() {
            for (sub, (key, kv)) in self.changes(main).iter().enumerate() {
                let record = (Revision { main, sub: sub as u32 }, kv.is_none());
                if main > upto {
                    records.insert(record.0, record.1);
                } else {
                    last.insert(key, record);
                }
            }
        }
        records.extend(last.into_values().filter(|(revision, tombstone)| !tombstone || revision.main == upto));
        records
    }
}

/// Decodes operations from `bytes`, and executes them on both the store and the model.
///
/// # Panics
/// If the store and the model differ, or an invariant is violated.
pub fn run(bytes: &[u8]) {
    let mut source = InputBytes(bytes);
    let mut both = Both::new(&mut source);
    while !source.0.is_empty() {
        both.step(&mut source);
        both.check();
    }
    both.quiesce();
    both.check();
}
