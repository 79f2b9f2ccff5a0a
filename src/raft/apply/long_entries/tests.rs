//! In tests a step has three keys, so a few dozen keys make a request long.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;

use super::*;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
};
use crate::proto::internal::LeaseExpiry;
use crate::raft::machine::lease_name;
use crate::raft::{Proposal, log_id};
use crate::state::lease::{Lessor, LessorOptions, STEP_LEASES};
use crate::state::mvcc::Store;
use crate::state::mvcc::allowance::Allowance;
use crate::state::mvcc::range::{RangeResult, RangeScan};
use crate::state::mvcc::read_txn::{self, Started};
use crate::state::mvcc::txn::Tally;
use crate::state::mvcc::watch::{self, Session};
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;

const KEYS: usize = 40;
const LEASE: i64 = 7;
const TERM: u64 = 1;

fn key(number: usize) -> String {
    format!("old/{number:02}")
}

fn command(op: Op) -> Command {
    Command { op: Some(op), ..Command::default() }
}

fn entry(machine: &StateMachine, ops: impl IntoIterator<Item = Op>) -> RaftEntry {
    let payload = EntryPayload::Normal(Proposal::new(ops.into_iter().map(command).collect()));
    RaftEntry { log_id: log_id(TERM, machine.current_index()), payload }
}

/// A state with [`KEYS`] keys on one lease.
fn filled() -> Arc<StateMachine> {
    let (store, saved) = Store::open(Arc::new(Mem::new()), HistoryOptions::default(), &mut |_, _| {}).unwrap();
    let lessor = Lessor::new(LessorOptions::default());
    let clock = Arc::new(|| Duration::ZERO);
    let machine = StateMachine::new(Arc::new(store), saved, Vec::new(), lessor, clock, Duration::MAX, Arc::default()).unwrap();

    let puts = (0..KEYS).map(|number| Op::Put(PutRequest { lease: LEASE, ..PutRequest::new(key(number), "value") }));
    let grant = Op::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 60 });
    machine.apply_entry(&entry(&machine, [grant].into_iter().chain(puts)), false).unwrap();
    Arc::new(machine)
}

/// Every kind of command that deletes all keys.
fn deletions() -> Vec<Op> {
    let all = DeleteRangeRequest::prefix("old/");
    let txn = TxnRequest::new().then(PutRequest::new("new", "")).then(all.clone()).then(RangeRequest::range("a", "z"));
    vec![
        Op::DeleteRange(DeleteRangeRequest { prev_kv: true, ..all }),
        Op::Txn(txn.clone()),
        Op::Txn(TxnRequest::new().then(txn)),
        Op::Txn((0..KEYS).fold(TxnRequest::new(), |txn, number| txn.then(DeleteRangeRequest::key(key(number))))),
        Op::LeaseRevoke(LeaseRevokeRequest { id: LEASE }),
        Op::LeaseExpiry(LeaseExpiry { id: LEASE, term: TERM }),
    ]
}

/// Applies a command in steps on this thread, so that `pause` sees the state between any two of them.
fn apply_in_steps(machine: &StateMachine, op: Op, pause: &dyn Fn()) {
    machine.apply(&command(op), TERM, &mut Tally::default(), Some(pause)).unwrap().unwrap();
}

/// Asserts that each way of reading finds `expected` old keys, which is all of them or none.
fn assert_reads_find(store: &Arc<Store>, expected: usize) {
    let first = RangeRequest::key(key(0));
    assert_eq!(RangeResult::of_one(store, &first).unwrap().0.count, i64::from(expected > 0));

    let page = RangeRequest { limit: 1, ..RangeRequest::prefix("old/") };
    let pin = store.pin(0).unwrap();
    let result = RangeScan::new(&page, pin.at(), 0).start(store).unwrap_or_else(|scan| scan.run(&pin)).unwrap();
    assert_eq!(result.count, expected as i64);

    let (response, _) = match read_txn::start(store, &TxnRequest::new().when(Compare::exists(key(0))).then(page.clone()).otherwise(page)) {
        Started::Done(evaluated) => evaluated,
        Started::Long(long) => long.run(&Allowance::default(), &mut Default::default()).unwrap(),
    };
    let response = response.unwrap();
    assert_eq!(response.succeeded, expected > 0);
    assert!(matches!(&response.responses[0].response, Some(Response::ResponseRange(range)) if range.count == expected as i64));
}

#[test]
fn long_write_takes_bounded_steps_and_appears_at_once() {
    for op in deletions() {
        let machine = filled();
        let store = machine.store();
        let before = store.revision();
        let live = RefCell::new(vec![store.keys()]);
        apply_in_steps(&machine, op.clone(), &|| {
            live.borrow_mut().push(store.keys());
            let is_published = store.revision() > before;
            assert_reads_find(&store, if is_published { 0 } else { KEYS });
            if !machine.are_keys_moving.load(Ordering::SeqCst) {
                let listed = lock(&machine.lessor).keys(LEASE).map_or(0, |keys| keys.len());
                assert_eq!(listed, if is_published { 0 } else { KEYS });
            }
        });

        let mut live = live.into_inner();
        live.push(store.keys());
        assert!(live.windows(2).all(|pair| pair[0].abs_diff(pair[1]) <= STEP_KEYS), "{op:?}: {live:?}");
        assert_reads_find(&store, 0);
    }
}

#[tokio::test]
async fn long_entry_leaves_the_thread_and_has_the_same_effect() {
    for op in deletions() {
        let [inline, elsewhere] = [filled(), filled()];
        let put = Op::Put(PutRequest { prev_kv: true, ..PutRequest::new(key(1), "again") });
        let entry = entry(&inline, [put.clone(), op, put]);
        let expected = inline.apply_entry(&entry, true).unwrap();

        let mut inline_ops = 0;
        let mut receiving = pin!(elsewhere.receive(&entry, true, &mut inline_ops));
        assert!(receiving.as_mut().now_or_never().is_none());
        assert!(elsewhere.hold().now_or_never().is_none(), "the state must not be replaced meanwhile");
        // A leader that lags because of this entry must not hand over.
        assert!(lock(&elsewhere.long_entry_times).is_busy(elsewhere.now(), Duration::ZERO..Duration::MAX));
        // A pause of the gate takes effect after the entry.
        elsewhere.pause();
        assert_eq!(receiving.await.unwrap(), expected);
        assert!(elsewhere.resume());

        elsewhere.check().unwrap();
        assert_eq!(elsewhere.applied_log_id(), inline.applied_log_id());
        assert_eq!(elsewhere.metas(), inline.metas());
        let hash = |machine: &StateMachine| {
            let mut hashing = machine.store().begin_hash(0).unwrap();
            while hashing.step(usize::MAX).unwrap() {}
            hashing.finish().hash
        };
        assert_eq!(hash(&elsewhere), hash(&inline));
    }
}

#[test]
fn only_short_entries_run_inline() {
    let machine = filled();
    let is_short = |ops: Vec<Op>| machine.receive(&entry(&machine, ops), true, &mut 0).now_or_never().is_some();
    let swap = TxnRequest::new().when(Compare::exists(key(0))).then(PutRequest::new(key(0), "")).otherwise(RangeRequest::key(key(0)));
    assert!(is_short(vec![Op::Txn(swap), Op::DeleteRange(DeleteRangeRequest::range(key(1), key(3)))]));
    assert!(is_short(vec![Op::Put(PutRequest::new("key", "")); STEP_KEYS]));

    let compare = Compare { range_end: "z".into(), ..Compare::exists("a") };
    let puts = (0..STEP_KEYS).fold(TxnRequest::new(), |txn, number| txn.then(PutRequest::new(format!("new/{number}"), "")));
    for long in [
        vec![Op::Txn(TxnRequest::new().when(compare))],
        vec![Op::Txn(TxnRequest::new().otherwise(RangeRequest::prefix("old/")))],
        vec![Op::Txn((0..STEP_KEYS).fold(puts, |txn, _| txn.then(RangeRequest::prefix("new/"))))],
        (4..KEYS).map(|number| Op::DeleteRange(DeleteRangeRequest::range(key(number), key(number + 1)))).collect(),
    ] {
        assert_eq!(machine.short_ops(commands_of(&entry(&machine, long.clone()))), None, "{long:?}");
    }
}

#[test]
fn compaction_waits_for_a_long_write() {
    let machine = filled();
    machine.apply_entry(&entry(&machine, [Op::Put(PutRequest::new(key(0), "again"))]), false).unwrap();
    let store = machine.store();
    let at = store.revision();
    store.compact(at).unwrap();

    apply_in_steps(&machine, Op::DeleteRange(DeleteRangeRequest::range(key(0), key(2 * STEP_KEYS))), &|| {
        if store.revision() == at {
            (0..3).for_each(|_| assert_eq!(store.compact_step().unwrap(), Some(0)));
        }
    });
    assert!(store.compaction_done() < at);
    while store.compact_step().unwrap().is_some() {}
    assert_eq!(store.compaction_done(), at);
}

/// The number of events that a session has received, and the revision of each progress response.
fn drain(session: &mut Session) -> (usize, Vec<i64>) {
    let mut events = 0;
    let mut progress = Vec::new();
    // A session that catches up yields between its steps.
    for _ in 0..10 {
        if let Poll::Ready(answer) = session.poll_next(&mut Context::from_waker(Waker::noop())) {
            let answer = answer.unwrap();
            events += answer.batches.iter().map(|batch| batch.events.len()).sum::<usize>();
            progress.extend((answer.batches.is_empty() && !answer.created).then_some(answer.revision));
        }
    }
    (events, progress)
}

#[test]
fn watch_gets_a_large_commit_once_whenever_it_is_created() {
    let machine = filled();
    let revision = machine.store().revision() + 1;
    let open = |range_end: String| {
        let mut session = Session::new(machine.hub.clone(), machine.store());
        let key = "old/".into();
        session.create(&WatchCreateRequest { key, range_end: range_end.into(), start_revision: revision, ..Default::default() });
        session
    };

    let sessions = RefCell::new(vec![(open(key(5)), 5, 0)]);
    apply_in_steps(&machine, Op::DeleteRange(DeleteRangeRequest::prefix("old/")), &|| {
        let mut sessions = sessions.borrow_mut();
        sessions.push((open("old0".into()), KEYS, 0));
        // Half of the sessions read at once, and the others only at the end.
        for (session, expected, received) in sessions.iter_mut().step_by(2) {
            session.progress();
            let (events, progress) = drain(session);
            *received += events;
            assert!(progress.iter().all(|reported| *reported < revision) || received == expected);
        }
    });

    let sessions = sessions.into_inner();
    assert!(sessions.len() > 3 * KEYS / STEP_KEYS, "the tombstones, the lease and the events each take steps");
    for (mut session, expected, received) in sessions {
        assert_eq!(received + drain(&mut session).0, expected);
    }
}

#[tokio::test]
async fn snapshot_of_many_leases_begins_on_another_thread() {
    let machine = filled();
    assert!(machine.begin_live_snapshot().now_or_never().is_some());

    let ids = (0..STEP_LEASES as i64).map(|number| i64::MAX - number).chain([i64::MIN]);
    machine.apply_entry(&entry(&machine, ids.clone().map(|id| Op::LeaseGrant(LeaseGrantRequest { id, ttl: 60 }))), false).unwrap();

    // With the users locked, the snapshot cannot begin on this thread, or end on any other.
    let mut beginning = pin!(machine.begin_live_snapshot());
    {
        let _users = crate::util::sync::write(&machine.auth);
        assert!(beginning.as_mut().now_or_never().is_none());
    }
    let metas = beginning.await.unwrap().metas;
    assert!(ids.chain([LEASE]).all(|id| metas.contains_key(&lease_name(id))));
}

/// Opens a stream with this many watches of the first key: on the key itself, or each on a range of its own.
fn watch_first_key(machine: &StateMachine, watches: usize, has_ranges: bool) -> Session {
    let mut session = Session::new(machine.hub.clone(), machine.store());
    for number in 0..watches {
        let range_end = if has_ranges { format!("{}/{number}", key(0)) } else { String::new() };
        session.create(&WatchCreateRequest { key: key(0).into(), range_end: range_end.into(), ..Default::default() });
    }
    session
}

#[test]
fn write_is_long_only_if_it_reaches_many_watches() {
    for has_ranges in [false, true] {
        let machine = filled();
        let is_long = |op| machine.short_ops(&[command(op)]).is_none();
        let put = || PutRequest::new(key(0), "");
        let writes = [
            Op::Put(put()),
            Op::DeleteRange(DeleteRangeRequest::key(key(0))),
            Op::DeleteRange(DeleteRangeRequest::prefix(key(0))),
            Op::Txn(TxnRequest::new().otherwise(TxnRequest::new().then(put()))),
            Op::LeaseRevoke(LeaseRevokeRequest { id: LEASE + 1 }),
        ];
        let grant = Op::LeaseGrant(LeaseGrantRequest { id: LEASE + 1, ttl: 60 });
        machine.apply_entry(&entry(&machine, [grant, Op::Put(PutRequest { lease: LEASE + 1, ..put() })]), false).unwrap();

        let _few = watch_first_key(&machine, 1, has_ranges);
        assert_eq!(writes.clone().map(is_long), [false; 5]);

        let _many = watch_first_key(&machine, 100, has_ranges);
        assert_eq!(writes.map(is_long), [true; 5]);
        assert!(!is_long(Op::Put(PutRequest::new(key(1), ""))));
    }
}

#[test]
fn put_reaches_many_watches_in_bounded_steps() {
    const WATCHES: usize = 100;
    for has_ranges in [false, true] {
        let machine = filled();
        let mut session = watch_first_key(&machine, WATCHES, has_ranges);
        let queued = RefCell::new(vec![0]);
        apply_in_steps(&machine, Op::Put(PutRequest::new(key(0), "")), &|| queued.borrow_mut().push(machine.hub.figures().pending));

        let queued = queued.into_inner();
        assert!(queued.windows(2).all(|pair| pair[1] - pair[0] <= STEP_KEYS), "{queued:?}");
        let steps_to_match = queued.iter().filter(|queued| **queued == 0).count();
        assert!(!has_ranges || steps_to_match > WATCHES / STEP_KEYS, "{queued:?}");
        assert_eq!(watch::tests::drain(&mut session), (0..WATCHES as i64).map(|id| (id, 1)).collect());
    }
}
