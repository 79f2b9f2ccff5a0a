//! Tests of reads, including reads that race with a writer that moves the records.

use super::*;
/// A sync happens between a reader's two lookups: the record is not yet in the backend at the first lookup, and no longer in the unsynced
/// batches at the second.
#[test]
fn finds_record_synced_between_lookups() {
    for (tag, length) in [(tag::BLOCK, 50), (tag::BLOCK, CHUNK_BYTES * 2), (tag::CHUNK, CHUNK_BYTES * 2)] {
        let backend = memory(Content::new());
        let (history, ..) = open(&backend, 0).unwrap();
        let history = Arc::new(history);
        (2..100).for_each(|main| history.append(rev(main), record(rev(main), length)));
        history.commit(Bytes::from_static(b"99"));
        backend.fail_next_apply(FULL);
        history.write_out().unwrap_err();
        backend.reopen_with_loss(0);
        assert!(backend.dump().is_empty());
        let syncing = history.clone();
        backend.during_get(tag, move || drop(syncing.sync().unwrap()));
        assert_eq!(history.get(rev(2)).unwrap().unwrap(), record(rev(2), length));
        assert_eq!(lock(&history.unsynced).bytes, 0);
    }
}

/// Between a reader's lookups in the map and in the backend the block is repacked, or the record is marked dead.
#[test]
fn finds_block_moved_between_lookups() {
    for dies in [false, true] {
        for (tag, length) in [(tag::BLOCK, 50), (tag::BLOCK, CHUNK_BYTES * 2), (tag::CHUNK, CHUNK_BYTES * 2)] {
            let backend = memory(Content::new());
            let (history, ..) = open(&backend, 0).unwrap();
            let history = Arc::new(history);
            (2..100).for_each(|main| history.append(rev(main), record(rev(main), length)));
            history.commit(Bytes::from_static(b"99"));
            history.sync().unwrap();
            let moving = history.clone();
            let move_it = move || {
                let dying: Vec<Revision> = (2..60).filter(|main| dies || *main != 20).map(rev).collect();
                moving.mark_dead(&dying);
                moving.commit(Bytes::from_static(b"100"));
                moving.sync().unwrap();
                while moving.collect(1 << 20).unwrap() {}
            };
            backend.during_get(tag, move_it);
            let found = history.get(rev(20)).unwrap();
            assert!(dies || found.is_some(), "{length} bytes");
            assert!(found.is_none_or(|found| found == record(rev(20), length)));
            history.check_invariants();
        }
    }
}

#[test]
fn records_of_all_sizes_round_trip() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 30_000).unwrap();
    let lengths = [0, 1, 100, BLOCK_BYTES / 2, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, CHUNK_BYTES, CHUNK_BYTES + 1, 1_600_000];
    let expected: Vec<(Revision, Record)> = (2..).zip(lengths).map(|(main, length)| (rev(main), record(rev(main), length))).collect();
    expected.iter().for_each(|(rev, record)| history.append(*rev, record.clone()));
    history.commit(Bytes::new());
    for _ in 0..3 {
        assert_eq!(all(&history, rev(0), END), expected);
        assert!(expected.iter().all(|(rev, record)| history.get(*rev).unwrap().as_ref() == Some(record)));
        history.sync().unwrap();
    }
    assert!(backend.dump().values().all(|value| value.len() <= BLOCK_BYTES));
    assert!(open(&backend, 0).unwrap().2.into_iter().eq(expected));
}

#[test]
fn visitor_can_stop_scan() {
    let (history, ..) = open(&sample(), 0).unwrap();
    history.append(rev(70), record(rev(70), 5));
    let mut seen = Vec::new();
    let visit = &mut |rev: Revision, _: &Record| {
        seen.push(rev.main);
        Ok(seen.len() < 3)
    };
    history.scan(rev(57), END, visit).unwrap();
    assert_eq!(seen, [57, 58, 70]);
    assert!(history.scan(rev(2), END, &mut |_, _| Err(Error::Stopped)).is_err());
    history.scan(rev(9), rev(9), &mut |_, _| panic!("an empty range")).unwrap();
    history.scan(rev(9), rev(2), &mut |_, _| panic!("a reversed range")).unwrap();
}

/// In a sequential read, or while there is room in the cache, blocks are not read one by one.
#[test]
fn neighbouring_blocks_are_prefetched() {
    const BLOCKS: usize = 100;
    // `reads` returns the number of backend reads since its last call.
    let counted = std::cell::Cell::new(0);
    let total = |backend: &Mem| backend.calls().gets + backend.calls().scans;
    let reads = |backend: &Mem| total(backend) - counted.replace(total(backend));
    let fill = |cache_bytes| {
        let backend = memory(Content::new());
        let (history, ..) = open(&backend, cache_bytes).unwrap();
        for main in 1..=(BLOCKS * BLOCK_RECORDS) as i64 {
            history.append(rev(main), record(rev(main), 9));
        }
        history.commit(Bytes::from_static(b"1"));
        history.write_out().unwrap();
        history.sync().unwrap();
        drop(history);
        let (history, ..) = open(&backend, cache_bytes).unwrap();
        counted.set(total(&backend));
        (backend, history)
    };
    let all = || (1..=(BLOCKS * BLOCK_RECORDS) as i64).map(rev);

    // The runs have 1, 2, 4, 8, 16, 32 and 32 blocks, and a last run reads the rest.
    let (backend, history) = fill(0);
    history.scan(Revision::default(), END, &mut |_, _| Ok(true)).unwrap();
    assert_eq!(reads(&backend), 8);

    // A compaction that fits into one batch reads the same runs, and the manifest.
    history.mark_dead(&all().step_by(BLOCK_RECORDS).collect::<Vec<_>>());
    assert!(history.write_out().unwrap());
    assert_eq!(reads(&backend), 9);

    // A one-block cache would keep only the last block of a run, and the reader would then fetch each block.
    let (backend, history) = fill(1 << 20);
    let mut reader = history.reader();
    all().for_each(|rev| assert!(reader.get(rev).unwrap().is_some()));
    assert!(reads(&backend) <= 13, "sequential reader");

    let (backend, history) = fill(1 << 24);
    let mut mixed: Vec<Revision> = all().collect();
    mixed.sort_by_key(|rev| rev.main * 7919 % 4001);
    mixed.iter().for_each(|rev| assert!(history.get(*rev).unwrap().is_some()));
    assert!(reads(&backend) < BLOCKS / 2, "gets while the cache fills");
    mixed.iter().for_each(|rev| assert!(history.get(*rev).unwrap().is_some()));
    assert_eq!(reads(&backend), 0, "all of it is cached");
}

/// Readers never miss a record while it moves from the tail to a block and from block to block, nor while the backend fails
/// and loses its last batches. Revisions divisible by three are never marked dead.
#[test]
fn readers_miss_nothing_while_records_move() {
    let backend = memory(Content::new());
    backend.yield_around_applies();
    let (history, ..) = open(&backend, 20_000).unwrap();
    let history = &history;
    let backend = &backend;
    let newest = &AtomicI64::new(1);
    let stop = &AtomicBool::new(false);
    let length = |main: i64| if main % 60 == 0 { CHUNK_BYTES + 9 } else { 40 };
    thread::scope(|scope| {
        for seed in 1..4u64 {
            scope.spawn(move || {
                let mut random = seed;
                let mut next = |below: i64| {
                    random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                    (random >> 33) as i64 % below.max(1)
                };
                while !stop.load(Ordering::Acquire) {
                    let last = newest.load(Ordering::Acquire);
                    for _ in 0..20 {
                        // Half of the reads target the newest records, which are about to move.
                        let main = if next(2) == 0 { next(last) } else { last - next(100.min(last)) } / 3 * 3;
                        if main < 2 {
                            continue;
                        }
                        let found = history.get(rev(main)).unwrap().unwrap_or_else(|| panic!("{main} of {last} is missing"));
                        assert_eq!(found, record(rev(main), length(main)));
                    }
                    let from = next(last);
                    let to = last.min(from + 300) + 1;
                    let found: Vec<i64> = all(history, rev(from), rev(to)).iter().map(|(rev, _)| rev.main).collect();
                    assert!(found.is_sorted_by(|a, b| a < b));
                    let lasting: Vec<i64> = found.into_iter().filter(|main| main % 3 == 0).collect();
                    assert_eq!(lasting, (from.max(2)..to).filter(|main| main % 3 == 0).collect::<Vec<_>>());
                }
            });
        }
        scope.spawn(move || {
            for turn in 0.. {
                let stopping = stop.load(Ordering::Acquire);
                let written = history.write_out().and_then(|_| history.collect(20_000));
                if turn % 7 == 0 {
                    let _ = history.sync();
                }
                match turn % 11 {
                    3 => backend.fail_next_apply(FULL),
                    _ if written.is_err() => backend.reopen_with_loss(turn % (backend.unsynced() + 1)),
                    _ => {}
                }
                if stopping {
                    break;
                }
                thread::yield_now();
            }
        });
        for main in 2..6000 {
            history.append(rev(main), record(rev(main), length(main)));
            if main % 3 != 0 && main > 40 {
                history.mark_dead(&[rev(main - 39 + main % 3)].map(|rev| if rev.main % 3 == 0 { next_revision(rev) } else { rev }));
            }
            history.commit(Bytes::from(main.to_string()));
            newest.store(main, Ordering::Release);
            if main % 16 == 0 {
                thread::yield_now();
            }
        }
        stop.store(true, Ordering::Release);
    });
    backend.reopen().unwrap();
    history.sync().unwrap();
    history.check_invariants();
    let (again, _, records) = open(backend, 0).unwrap();
    assert_eq!(records.into_iter().collect::<Vec<_>>(), all(history, rev(0), END));
    assert_eq!(again.stats().live_bytes, history.stats().live_bytes);
}

#[test]
fn cache_grows_only_for_blocks_that_are_read() {
    let backend = memory(Content::new());
    let initial = SMALL.initial_cache_bytes as u64;
    let read_all = |history: &History| {
        (2..1000).for_each(|main| assert_eq!(history.get(rev(main)).unwrap(), Some(record(rev(main), 300))));
        history.check_invariants();
    };
    let (history, ..) = open(&backend, 1 << 20).unwrap();
    (2..1000).for_each(|main| history.append(rev(main), record(rev(main), 300)));
    history.commit(Bytes::from_static(b"999"));
    history.sync().unwrap();
    let (reopened, ..) = open(&backend, 1 << 20).unwrap();
    for history in [history, reopened] {
        assert_eq!(all(&history, rev(0), END).len(), 998);
        assert!((initial / 2..=initial).contains(&history.stats().cache_bytes), "{:?}", history.stats());
        assert!(history.get_cached(rev(999)).is_some() && history.get_cached(rev(2)).is_none());
        read_all(&history);
        assert!((2..1000).all(|main| history.get_cached(rev(main)).is_some()));
    }
    let (bounded, ..) = open(&backend, 200_000).unwrap();
    read_all(&bounded);
    assert!((3 * initial..=150_000).contains(&bounded.stats().cache_bytes), "{:?}", bounded.stats());
}
