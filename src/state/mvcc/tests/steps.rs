//! Long reads that are interrupted by their allowance, and watches that wait for the encoding of previous pairs.

use std::task::{Context, Poll, Waker};

use super::super::allowance::Allowance;
use super::super::read_txn::{self, Started};
use super::super::watch::LIMITS;
use super::super::watch::tests::{furnished, put, watch};
use super::*;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};

const KEYS: usize = 200;

/// Calls `read` as a member does. Returns its result and the number of its steps.
fn in_steps<T>(mut read: impl FnMut(&Allowance) -> Result<T>) -> (T, usize) {
    let allowance = Allowance::first_step();
    let mut steps = 1;
    loop {
        match read(&allowance) {
            Err(_) if allowance.needs_turn() && steps < 10 * KEYS => allowance.begin_turn(),
            outcome => return (outcome.unwrap(), steps),
        }
        steps += 1;
    }
}

fn sorted_by_value(range: RangeRequest) -> RangeRequest {
    range.with_sort(SortTarget::Value, SortOrder::Descend)
}

#[test]
fn interrupted_range_continues_with_the_same_result() {
    let (_, store, hub) = furnished(LIMITS);
    for number in 0..KEYS {
        // One value alone is more than a step may read.
        put(&store, &hub, [format!("k{number:03}")], &vec![(number * 7) as u8; if number == 0 { 100_000 } else { 10 }].into());
    }
    let old = store.revision();
    put(&store, &hub, (0..KEYS).map(|number| format!("k{number:03}")), &Bytes::new());

    let pin = store.pin(old).unwrap();
    for (request, steps_min) in [
        (all_keys(), KEYS / (4 * STEP_KEYS)),
        (RangeRequest { count_only: true, ..all_keys() }, 2),
        (RangeRequest { min_create_revision: 9, limit: 5, ..all_keys() }, 2),
        (sorted_by_value(all_keys()), 2),
        (sorted_by_value(RangeRequest::key("k000")), 2),
    ] {
        let scan = || RangeScan::new(&request, old, HOLD_BYTES);
        let mut interrupted = scan();
        let (result, steps) = in_steps(|allowance| interrupted.resume(&pin, allowance));
        assert!(steps >= steps_min, "{request:?}: {steps}");
        assert_eq!(collect(result, &pin, false, HOLD_BYTES), collect(scan().run(&pin).unwrap(), &pin, false, HOLD_BYTES));
    }
}

#[test]
fn canceled_reads_stop_even_in_a_turn() {
    let store = filled(KEYS);
    let pin = store.pin(0).unwrap();
    let canceled = || {
        let allowance = Allowance::first_step();
        allowance.begin_turn();
        allowance.cancel();
        allowance
    };
    assert!(RangeScan::new(&sorted_by_value(all_keys()), pin.at(), 0).resume(&pin, &canceled()).is_err());

    let Started::Long(long) = read_txn::start(&store, &TxnRequest::new().then(all_keys())) else { panic!("the Txn is short") };
    assert!(long.run(&canceled(), &mut Default::default()).is_err());
    let ((response, _), steps) = in_steps(|allowance| long.run(allowance, &mut Default::default()));
    assert_eq!(response.unwrap().range(0).unwrap().kvs.len(), KEYS);
    assert_eq!(steps, 2, "a Txn starts over only once");
}

#[test]
fn txn_that_walks_many_keys_and_returns_none_waits_for_a_turn() {
    let store = filled(KEYS);
    let txn = TxnRequest::new().then(RangeRequest { min_mod_revision: store.revision() + 1, ..all_keys() });
    let Started::Long(long) = read_txn::start(&store, &txn) else { panic!("the Txn is short") };
    let ((response, _), steps) = in_steps(|allowance| long.run(allowance, &mut Default::default()));
    assert!(response.unwrap().range(0).unwrap().kvs.is_empty());
    assert_eq!(steps, 2);
}

#[test]
fn large_previous_pairs_are_encoded_elsewhere() {
    for (value_bytes, fragment, is_long) in [(100, false, false), (1 << 20, false, true), (1 << 20, true, true)] {
        let (_, store, hub) = furnished(LIMITS);
        put(&store, &hub, ["a", "b"].map(String::from), &vec![0; value_bytes].into());

        let requested = Arc::new(AtomicBool::new(false));
        let is_requested = requested.clone();
        let mut session = Session::new(hub.clone(), store.clone()).encoding_elsewhere(Box::new(move |batch, store| {
            is_requested.store(true, Ordering::SeqCst);
            Box::pin(async move {
                tokio::task::yield_now().await;
                in_steps(|allowance| batch.prepare(&store, allowance));
                Ok(())
            })
        }));
        session.create(&WatchCreateRequest { prev_kv: true, fragment, ..watch("a".into(), "z") });
        put(&store, &hub, ["a", "b"].map(String::from), &Bytes::new());

        let mut sizes = Vec::new();
        for _ in 0..10 {
            if let Poll::Ready(answer) = session.poll_next(&mut Context::from_waker(Waker::noop())) {
                sizes.push(answer.unwrap().bodies(&store).unwrap().iter().map(Bytes::len).sum::<usize>() / value_bytes);
            }
        }
        assert_eq!(requested.load(Ordering::SeqCst), is_long);
        assert_eq!(sizes, if fragment { vec![0, 1, 1] } else { vec![0, 2] });
    }
}

#[test]
fn stream_with_many_watches_is_closed_in_steps() {
    let (_, store, hub) = furnished(LIMITS);
    let (spawn, spawned) = std::sync::mpsc::channel();
    let mut session = Session::new(hub.clone(), store).closing_elsewhere(Box::new(move |task| spawn.send(task).unwrap()));
    (0..KEYS).for_each(|number| session.create(&watch(number.to_string(), "")));
    drop(session);

    let mut task = spawned.try_recv().unwrap();
    let mut left = KEYS;
    while task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        left -= STEP_KEYS;
        assert_eq!(hub.figures().watches, left);
    }
    assert!(left < STEP_KEYS);
    assert_eq!(hub.figures(), Default::default());
}
