//! Tests the store under [many schedules](crate::util::sync::interleavings) of the threads that share it: the applier, the background
//! writer and readers.
//!
//! Each revision puts all keys with the revision number as their value, so a reader can check that it saw exactly one revision.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use shuttle::thread::{JoinHandle, spawn};

use super::LIMITS;
use crate::proto::EncodedKv;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use crate::state::mvcc::Store;
use crate::state::mvcc::range::{RangeResult, RangeScan};
use crate::state::mvcc::watch::{Session, WatchAnswer, WatchHub, WatchLimits};
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::util::sync::interleavings::explore;

/// The test keys. There are more of them than one step of a range visits.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// The initial and the final revision.
const FIRST: i64 = 2;
const LAST: i64 = 6;

/// A store that is being written.
struct Running {
    store: Arc<Store>,
    hub: Arc<WatchHub>,
    threads: [JoinHandle<()>; 2],
}

impl Running {
    /// Starts the applier and the background writer. The cache holds one block, and a watch's queue holds two revisions. The applier
    /// compacts at each revision in `compactions`.
    fn start(compactions: &'static [i64]) -> Running {
        let options = HistoryOptions { cache_bytes: 1, ..HistoryOptions::default() };
        let store = Arc::new(Store::open(Arc::new(Mem::new()), options, &mut |_, _| {}).unwrap().0);
        let hub = Arc::new(WatchHub::with_limits(store.revision(), WatchLimits { queue_bytes: 300, catch_up_records: 5, ..LIMITS }));
        apply(&store, &hub, FIRST);
        let applied = store.clone();
        let published = hub.clone();
        let written = store.clone();
        let applier = spawn(move || {
            for revision in FIRST + 1..=LAST {
                apply(&applied, &published, revision);
                if compactions.contains(&revision) {
                    applied.compact(revision).unwrap();
                    applied.history().commit(Bytes::new());
                }
            }
        });
        let background = spawn(move || {
            for _ in 0..4 {
                written.history().write_out().unwrap();
                while written.compact_step().unwrap().is_some() {}
                written.history().sync().unwrap();
                written.history().collect(usize::MAX).unwrap();
            }
        });
        Running { store, hub, threads: [applier, background] }
    }

    fn finish(self) {
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        assert_eq!((self.store.check(), self.store.open_reads()), (Ok(()), 0));
        self.store.history().check_invariants();
    }
}

fn apply(store: &Store, hub: &WatchHub, revision: i64) {
    let mut writer = store.begin();
    KEYS.into_iter().for_each(|key| writer.put(&key.into(), &revision.to_string().into(), 0));
    hub.publish(&writer.finish().unwrap());
    store.history().commit(Bytes::new());
}

/// The revision that wrote a pair.
fn written_by(kv: &EncodedKv) -> i64 {
    let kv = kv.decode().unwrap();
    assert_eq!(kv.value, kv.mod_revision.to_string());
    kv.mod_revision
}

#[test]
fn range_sees_a_single_revision() {
    explore(|| {
        let running = Running::start(&[4, 6]);
        let request = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
        for _ in 0..4 {
            let pin = running.store.pin(0).unwrap();
            // The scan holds no values, so each value is read twice.
            let hits = RangeScan::new(&request, pin.at(), 0).run(&pin).unwrap().hits;
            let seen: Vec<_> = hits.into_iter().map(|hit| written_by(&hit.fetch(Some(&pin), false).unwrap())).collect();
            assert_eq!(seen, [pin.at(); KEYS.len()]);
        }
        running.finish();
    });
}

#[test]
fn unpinned_get_is_never_stale() {
    explore(|| {
        let running = Running::start(&[3, 4, 5, 6]);
        for key in KEYS.into_iter().cycle().take(12) {
            let before = running.store.revision();
            if let Some((result, revision)) = RangeResult::of_one(&running.store, &RangeRequest { key: key.into(), ..Default::default() }) {
                assert_eq!(result.hits.iter().flat_map(|hit| &hit.kv).map(written_by).collect::<Vec<_>>(), [revision]);
                assert!(revision >= before);
            }
            assert!(written_by(&running.store.get(key.as_bytes(), 0).unwrap().unwrap()) >= before);
        }
        running.finish();
    });
}

/// Blocks until the next response, relying on the waker as a connection does, so that a lost wake-up shows up as a deadlock.
fn next(session: &mut Session) -> WatchAnswer {
    let answer = shuttle::future::block_on(poll_fn(|cx| {
        shuttle::thread::yield_now();
        session.poll_next(cx)
    }));
    answer.unwrap()
}

/// Watches all keys from the first revision on. Returns the last revision received before the watch completed or was cancelled.
fn watch(running: &Running) -> i64 {
    let mut session = Session::new(running.hub.clone(), running.store.clone());
    session.create(&WatchCreateRequest { key: "a".into(), range_end: "z".into(), start_revision: FIRST, ..Default::default() });
    let mut last = FIRST - 1;
    while last < LAST {
        let answer = next(&mut session);
        for batch in &answer.batches {
            last += 1;
            assert_eq!(batch.events.iter().map(|event| written_by(&event.kv)).collect::<Vec<_>>(), [last; KEYS.len()]);
        }
        if answer.canceled {
            assert!(answer.compact_revision > last + 1, "cancelled at {} after revision {last}", answer.compact_revision);
            break;
        }
    }
    last
}

#[test]
fn watch_gets_each_event_once_in_order() {
    explore(|| {
        let running = Running::start(&[]);
        assert_eq!(watch(&running), LAST);
        running.finish();
    });
}

#[test]
fn watch_has_no_gap_during_compaction() {
    explore(|| {
        let running = Running::start(&[4, 6]);
        watch(&running);
        running.finish();
    });
}
