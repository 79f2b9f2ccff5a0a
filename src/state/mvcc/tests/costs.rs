//! The work that reads and compactions do, counted in reads from the backend and in steps.

use std::sync::{Arc, Mutex};

use bytes::Bytes;

use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use crate::state::mvcc::Store;
use crate::state::mvcc::range::{HOLD_BYTES, RangeScan};
use crate::state::mvcc::watch::tests::{drain, from, furnished, put, watch};
use crate::state::mvcc::watch::{LIMITS, PendingStep, Session, WatchHub, WatchLimits};
use crate::storage::history::HistoryOptions;
use crate::storage::mem::Mem;
use crate::util::sync::lock;

/// A value of this size is stored in two chunks.
const LARGE_BYTES: usize = 20_000;

/// A store whose blocks stay in the cache, so that the backend's gets are those of large records. `cached` of these fit in their cache.
fn store_of_large_values(keys: usize, cached: usize) -> (Arc<Mem>, Arc<Store>, WatchHub) {
    let backend = Arc::new(Mem::new());
    let options = HistoryOptions { cache_bytes: 4 * cached * (LARGE_BYTES + 100), ..HistoryOptions::default() };
    let (store, _) = Store::open(backend.clone(), options, &mut |_, _| {}).unwrap();
    let hub = WatchHub::with_limits(store.revision(), LIMITS);
    for number in 0..keys {
        put(&store, &hub, [format!("key/{number:03}")], &vec![number as u8; LARGE_BYTES].into());
    }
    (backend, Arc::new(store), hub)
}

fn compact(store: &Store) {
    store.compact(store.revision()).unwrap();
    while store.compact_step().unwrap().is_some() {}
}

#[test]
fn hashes_read_no_large_record() {
    // Records in the tail are hashed byte by byte, so the store that is never written out is the control.
    let [control, stored] = [false, true].map(|is_written| {
        let (backend, store, hub) = store_of_large_values(30, 1);
        compact(&store);
        put(&store, &hub, ["key/007".to_owned()], &vec![0; LARGE_BYTES].into());
        if is_written {
            store.history().sync().unwrap();
        }

        let before = backend.calls().gets;
        let hash = store.hash(0).unwrap();
        compact(&store);
        assert_eq!(backend.calls().gets, before);
        (hash, store.compaction_hashes())
    });
    assert_eq!(stored, control);
}

#[test]
fn list_reads_each_large_value_once_and_keeps_those_that_fit() {
    const KEYS: usize = 30;
    const CACHED: usize = 10;
    let (backend, store, _) = store_of_large_values(KEYS, CACHED);
    store.history().sync().unwrap();

    let list = || {
        let before = backend.calls().gets;
        let pin = store.pin(0).unwrap();
        let result = RangeScan::new(&RangeRequest::prefix("key/"), pin.at(), 0).run(&pin).unwrap();
        assert_eq!(result.hits.len(), KEYS);
        for hit in result.hits {
            let announced = hit.len;
            assert_eq!(hit.fetch(Some(&pin), false).unwrap().to_bytes().len(), announced);
        }
        backend.calls().gets - before
    };
    assert_eq!(list(), 2 * KEYS);
    assert_eq!(list(), 2 * (KEYS - CACHED));
}

#[test]
fn later_pages_do_not_count_every_key() {
    const KEYS: i64 = 40;
    let (_, store, hub) = furnished(LIMITS);
    put(&store, &hub, (0..KEYS).map(|number| format!("key/{number:03}")), &Bytes::new());
    let revision = store.revision();
    put(&store, &hub, ["key/999".to_owned()], &Bytes::new());

    // Returns the count, and whether the first step was enough, which visits three keys in tests.
    let page = |first: i64, end: &str, revision| {
        let request = RangeRequest { limit: 1, revision, ..RangeRequest::range(format!("key/{first:03}"), end) };
        let pin = store.pin(revision).unwrap();
        match RangeScan::new(&request, revision, HOLD_BYTES).start(&store) {
            Ok(result) => (result.unwrap().count, true),
            Err(scan) => (scan.run(&pin).unwrap().count, false),
        }
    };
    assert_eq!(page(0, "key0", revision), (KEYS, false));
    for first in 1..KEYS {
        for _attempt in 0..2 {
            assert_eq!(page(first, "key0", revision), (KEYS - first, true));
        }
    }

    // The counts apply to no other range or revision.
    put(&store, &hub, ["other".to_owned()], &Bytes::new());
    assert_eq!(page(1, "key/020", revision), (19, false));
    assert_eq!(page(1, "key0", revision + 1), (KEYS, false));
}

/// The limits for streams that resume: a scan of [`write_others`] takes 50 steps.
const RESUME_LIMITS: WatchLimits = WatchLimits { catch_up_records: 40, ..LIMITS };

fn write_others(store: &Store, hub: &WatchHub) {
    (0..2000).for_each(|number| put(store, hub, [format!("other/{}", number % 10)], &Bytes::new()));
}

/// Lets a new stream catch up. Returns the number of its events and of its steps.
fn resume(store: &Arc<Store>, hub: &Arc<WatchHub>, request: WatchCreateRequest) -> (usize, usize) {
    let pending: Arc<Mutex<Option<PendingStep>>> = Arc::default();
    let slot = pending.clone();
    let mut session = Session::new(hub.clone(), store.clone()).reading_elsewhere(Arc::new(move |step| *lock(&slot) = Some(step)));
    session.create(&request);

    let mut events = 0;
    let mut steps = 0;
    loop {
        events += drain(&mut session).values().sum::<usize>();
        let Some(step) = lock(&pending).take() else { break };
        step.read();
        steps += 1;
    }
    assert!(session.behind().is_empty());
    (events, steps)
}

#[test]
fn resuming_streams_read_only_their_own_records() {
    let (backend, store, hub) = furnished(RESUME_LIMITS);
    let write_own = || put(&store, &hub, ["own/a", "own/b"].map(String::from), &Bytes::new());
    write_own();
    write_others(&store, &hub);
    write_own();
    store.history().sync().unwrap();

    for (key, end, events) in [("own/a", "", 2), ("own/", "own0", 4), ("own/b", "\0", 2), ("none", "", 0)] {
        let before = backend.calls();
        assert_eq!(resume(&store, &hub, from(2, watch(key.to_owned(), end))), (events, 1));
        let reads = backend.calls().gets + backend.calls().scans - before.gets - before.scans;
        assert!(reads <= 3, "{reads} reads for {key}");
    }
    assert_eq!(resume(&store, &hub, from(2, watch("other/3".to_owned(), ""))), (200, 5));
    assert_eq!(resume(&store, &hub, from(2, watch("other/".to_owned(), "other0"))).0, 2000);
}

#[test]
fn streams_share_the_lookup_of_a_large_range() {
    let (_, store, hub) = furnished(RESUME_LIMITS);
    put(&store, &hub, (0..2000).map(|number| format!("own/{number}")), &Bytes::new());
    write_others(&store, &hub);
    put(&store, &hub, ["own/7".to_owned()], &Bytes::new());
    let resume_at = |start| resume(&store, &hub, from(start, watch("own/".to_owned(), "own0")));

    // The first stream scans until it has earned the lookup.
    assert_eq!(resume_at(3), (1, 3));
    assert_eq!(resume_at(100), (1, 1));

    // A later write is not in the shared result.
    put(&store, &hub, ["own/8".to_owned()], &Bytes::new());
    assert_eq!(resume_at(100), (2, 2));
}
