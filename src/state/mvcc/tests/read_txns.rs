//! Read-only Txns: which thread runs them, and whether long Txns match the evaluation in apply.

use super::super::allowance::Allowance;
use super::super::read_txn::{self, LongTxn, Started};
use super::*;
use crate::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};

fn reading(ranges: impl IntoIterator<Item = RangeRequest>) -> TxnRequest {
    TxnRequest { success: ranges.into_iter().map(|range| in_txn(Request::RequestRange(range))).collect(), ..TxnRequest::default() }
}

fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

/// Puts a key, or deletes it if there is no value.
fn change(store: &Store, key: Bytes, value: Option<Bytes>) {
    let mut writer = store.begin();
    match value {
        Some(value) => writer.put(&key, &value, 0),
        None => writer.delete(&key),
    }
    writer.finish();
    store.history().commit(Bytes::new());
}

fn compact(store: &Store, at: i64) {
    if store.compact(at).is_ok() {
        while store.compact_step().unwrap().is_some() {}
    }
}

/// The inline limit is three keys in tests.
#[test]
fn only_short_txns_run_inline() {
    let store = filled(100);
    change(&store, "large".into(), Some(vec![0; 2 << 20].into()));
    let is_inline = |txn: &TxnRequest| matches!(read_txn::start(&store, txn), Started::Done(_));
    let comparing = |key: &'static str, end: &'static str, target: CompareTarget| TxnRequest {
        compare: vec![Compare { key: key.into(), range_end: end.into(), target: target.into(), ..Compare::default() }],
        ..TxnRequest::default()
    };
    for short in [
        reading([get("k000001"), get("k000002"), get("missing")]),
        reading([RangeRequest { limit: 1, ..all_keys() }]),
        reading([RangeRequest { count_only: true, ..all_keys() }]),
        reading([RangeRequest { keys_only: true, ..get("large") }]),
        comparing("large", "", CompareTarget::Mod),
    ] {
        assert!(is_inline(&short), "{short:?}");
    }
    for long in [
        reading([all_keys()]),
        reading(vec![RangeRequest { limit: 1, ..all_keys() }; 2]),
        reading([RangeRequest { limit: 1, sort_order: 2, sort_target: 4, ..all_keys() }]),
        reading([RangeRequest { count_only: true, revision: 2, ..all_keys() }]),
        reading([get("large")]),
        TxnRequest { failure: reading([all_keys()]).success, ..TxnRequest::default() },
        comparing("k", "l", CompareTarget::Mod),
        comparing("large", "", CompareTarget::Value),
    ] {
        assert!(!is_inline(&long), "{long:?}");
    }
    assert_eq!(store.open_reads(), 0);
}

#[test]
fn long_txns_are_bounded() {
    let store = filled(20_000);
    change(&store, "large".into(), Some(vec![0; 1 << 20].into()));
    let run = |range: RangeRequest, times| {
        let Started::Long(long) = read_txn::start(&store, &reading(vec![range; times])) else { panic!("the Txn ran inline") };
        long.run(&Allowance::default(), &mut Default::default()).unwrap().0.map(drop).map_err(|err| err.to_string())
    };
    assert_eq!(run(get("large"), 47), Ok(()));
    assert_eq!(run(get("large"), 48), Err(ApplyError::ResponseTooLarge.to_string()));
    assert_eq!(run(RangeRequest { min_mod_revision: i64::MAX, ..all_keys() }, 140), Err(ApplyError::TooManyOps.to_string()));
}

fn key() -> impl Strategy<Value = Bytes> {
    (b'a'..b'k').prop_map(|key| vec![key].into())
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(b"\0")), key()]
}

fn changes() -> impl Strategy<Value = Vec<(Bytes, Option<Bytes>)>> {
    prop::collection::vec((key(), prop::option::weighted(0.8, key())), 0..30)
}

fn compare() -> impl Strategy<Value = Compare> {
    (key(), range_end(), 0..5, 0..4, 0..12i64, key()).prop_map(|(key, range_end, target, result, number, value)| {
        let union = match target {
            0 => TargetUnion::Version(number % 3),
            1 => TargetUnion::CreateRevision(number),
            2 => TargetUnion::ModRevision(number),
            3 => TargetUnion::Value(value),
            _ => TargetUnion::Lease(0),
        };
        Compare { key, range_end, target, result, target_union: Some(union) }
    })
}

fn branch() -> impl Strategy<Value = Vec<RequestOp>> {
    let revision = prop_oneof![3 => Just(0), 1 => -2..20i64];
    let fields = (key(), range_end(), revision, 0..4i64, 0..3, 0..5, 0..6, prop_oneof![Just(0), 1..20i64]);
    let range = fields.prop_map(|(key, range_end, revision, limit, sort_order, sort_target, form, min_create_revision)| RangeRequest {
        keys_only: form == 0,
        count_only: form == 1,
        min_create_revision,
        ..RangeRequest { key, range_end, revision, limit, sort_order, sort_target, ..RangeRequest::default() }
    });
    prop::collection::vec(range.prop_map(|range| in_txn(Request::RequestRange(range))), 0..4)
}

proptest! {
    /// The test writes and compacts between `LongTxn::new` and `run`, which also shows that a waiting Txn holds no lock.
    #[test]
    fn long_txn_sees_state_at_start(
        before in changes(),
        compacted in 0..8i64,
        after in changes(),
        compare in prop::collection::vec(compare(), 0..3),
        success in branch(),
        failure in branch(),
    ) {
        let store = open(&Arc::new(Mem::new()));
        before.into_iter().for_each(|(key, value)| change(&store, key, value));
        compact(&store, compacted);
        let request = TxnRequest { compare, success, failure };
        let mut reader = store.begin_reading();
        let expected = txn::txn(&mut reader, &request, &|_| false).map_err(|err| err.to_string());
        reader.tally.end_txn();
        let operations = (reader.tally.ranges, reader.tally.txns);
        let long = LongTxn::new(&store, &reader.state, &request);
        drop(reader);

        after.into_iter().for_each(|(key, value)| change(&store, key, value));
        compact(&store, store.revision());
        let (response, tally) = long.run(&Allowance::default(), &mut Default::default()).unwrap();
        prop_assert_eq!(response.map_err(|err| err.to_string()), expected);
        prop_assert_eq!((tally.ranges, tally.txns), operations);
    }
}
