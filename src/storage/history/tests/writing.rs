//! Tests of the content, timing and amplification of writes.

use super::*;
/// A failed batch may or may not be present after the reopen; either way it ends up applied exactly once.
#[test]
fn failed_batch_is_reapplied() {
    for kept in [false, true] {
        let backend = memory(Content::new());
        let (history, ..) = open(&backend, 0).unwrap();
        history.append(rev(2), record(rev(2), 50));
        history.commit(Bytes::from_static(b"2"));
        history.sync().unwrap();
        history.append(rev(3), record(rev(3), CHUNK_BYTES * 3));
        history.mark_dead(&[rev(2)]);
        history.put_meta(b"a", Some(Bytes::from_static(b"b")));
        history.commit(Bytes::from_static(b"3"));
        backend.fail_next_apply(FULL);
        assert!(history.write_out().unwrap_err().is_disk_full());
        assert!(history.sync().unwrap_err().is_disk_full(), "writes must fail until reopen");
        // New entries are still applied, and readers are not affected.
        history.append(rev(4), record(rev(4), 50));
        history.mark_dead(&[rev(3)]);
        history.commit(Bytes::from_static(b"4"));
        assert!(history.get(rev(3)).unwrap().is_some_and(|found| found == record(rev(3), CHUNK_BYTES * 3)));
        history.check_invariants();
        backend.reopen_with_loss(usize::from(kept));
        assert_eq!(all(&history, rev(0), END), [(rev(4), record(rev(4), 50))]);
        assert_eq!(history.sync().unwrap().unwrap(), "4");
        history.check_invariants();
        let (_, saved, records) = open(&memory(backend.after_crash(0)), 0).unwrap();
        assert_eq!(records.into_iter().collect::<Vec<_>>(), [(rev(4), record(rev(4), 50))]);
        assert_eq!((saved.applied.unwrap(), saved.meta.len()), (Bytes::from_static(b"4"), 1));
    }
}

/// Only lost batches are applied again, so that after a power cut at any time the backend holds only whole batches.
#[test]
fn lost_batches_are_reapplied_in_order() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    for main in 2..8 {
        history.append(rev(main), record(rev(main), 3000));
        history.mark_dead(&[rev(main - 2)]);
        history.commit(Bytes::from(main.to_string()));
        history.write_out().unwrap();
    }
    backend.reopen_with_loss(3);
    history.write_out().unwrap();
    assert_eq!(backend.unsynced(), 6);
    for kept in 0..=6 {
        let (_, saved, records) = open(&memory(backend.after_crash(kept)), 0).unwrap();
        assert_eq!(number(saved.applied.as_ref()), if kept == 0 { 0 } else { kept + 1 });
        assert_eq!(records.len(), kept.min(2));
    }
}

/// Uncommitted changes stay in memory when committed changes are written.
#[test]
fn nothing_is_written_beyond_the_last_commit() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    history.append(rev(2), record(rev(2), 5));
    assert!(!history.write_out().unwrap());
    history.put_meta(b"k", Some(Bytes::from_static(b"1")));
    history.commit(Bytes::from_static(b"one"));
    history.append(rev(3), record(rev(3), 5));
    history.mark_dead(&[rev(2)]);
    history.put_meta(b"k", Some(Bytes::from_static(b"2")));
    assert!(history.write_out().unwrap());
    assert!(!history.write_out().unwrap());
    history.check_invariants();
    let (_, saved, records) = open(&memory(backend.dump()), 0).unwrap();
    assert_eq!(saved.applied.unwrap(), "one");
    assert_eq!(saved.meta[b"k".as_slice()], "1");
    assert_eq!(records.into_keys().collect::<Vec<_>>(), [rev(2)]);
    assert_eq!(all(&history, rev(0), END).len(), 1);
}

/// A tail that has grown large is written in batches of bounded size, each of which holds only whole entries.
#[test]
fn long_tail_is_written_in_bounded_batches() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    for main in 2..400 {
        history.append(rev(main), record(rev(main), 300));
        history.append(next_revision(rev(main)), record(next_revision(rev(main)), 300));
        // The second record of each fourth entry is marked dead two entries later: in another change set, perhaps in another batch.
        if main % 4 == 0 {
            history.mark_dead(&[next_revision(rev(main - 2))]);
        }
        history.commit(Bytes::from(main.to_string()));
    }
    history.write_out().unwrap();
    history.check_invariants();
    let calls = backend.calls();
    assert!(calls.applies > 20 && calls.syncs > 0, "{calls:?}");
    // A crash after any batch leaves only whole entries.
    for kept in 0..backend.unsynced() {
        let (_, saved, records) = open(&memory(backend.after_crash(kept)), 0).unwrap();
        let applied = number(saved.applied.as_ref()) as i64;
        for main in 2..400 {
            let dead = main % 4 == 2 && main + 2 <= applied;
            assert_eq!(records.contains_key(&rev(main)), main <= applied, "{main} at {applied}");
            assert_eq!(records.contains_key(&next_revision(rev(main))), main <= applied && !dead, "{main}/1 at {applied}");
        }
    }
}

/// Records marked dead after the last commit are written without another commit, and do not slow down clients meanwhile.
#[test]
fn dead_records_are_written_without_an_entry() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    let everything: Vec<Revision> = (2..3000).map(rev).collect();
    everything.iter().for_each(|rev| history.append(*rev, record(*rev, 100)));
    history.commit(Bytes::from_static(b"all"));
    history.sync().unwrap();
    history.mark_dead(&everything[1..]);
    assert!(history.stats().tail_bytes > SMALL.behind_bytes as u64 && !history.is_behind(), "dead records must not slow down writers");
    history.check_invariants();
    assert!(history.write_out().unwrap());
    assert!(!history.write_out().unwrap());
    assert_eq!((history.pending_dead_records(), history.stats().live_records), (0, 1));
    while history.collect(1 << 20).unwrap() {}
    history.check_invariants();
    assert!(stored_bytes(&backend) < 1000, "{} bytes are left", stored_bytes(&backend));
    let (_, saved, records) = open(&memory(backend.dump()), 0).unwrap();
    assert_eq!((saved.applied.unwrap(), records.len()), (Bytes::from_static(b"all"), 1));
}

/// The entry that is being applied may be the reason that records can be removed, so the entry and its marks are stored together.
#[test]
fn dead_records_within_an_entry_are_committed_with_it() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    history.append(rev(2), record(rev(2), 5));
    history.append(rev(3), record(rev(3), 5));
    history.commit(Bytes::from_static(b"one"));
    history.mark_dead(&[rev(2)]);
    history.append(rev(4), record(rev(4), 5));
    history.mark_dead(&[rev(3)]);
    assert!(history.write_out().unwrap());
    assert_eq!(history.pending_dead_records(), 1);
    assert_eq!(open(&memory(backend.dump()), 0).unwrap().2.into_keys().collect::<Vec<_>>(), [rev(3)]);
    history.append(rev(5), record(rev(5), 5));
    history.commit(Bytes::from_static(b"two"));
    history.write_out().unwrap();
    history.check_invariants();
    assert_eq!(history.pending_dead_records(), 0);
    let (_, saved, records) = open(&memory(backend.dump()), 0).unwrap();
    assert_eq!((saved.applied.unwrap(), records.into_keys().collect()), (Bytes::from_static(b"two"), vec![rev(4), rev(5)]));
}

/// In a new history nothing is stored, and marking records dead must not change that.
#[test]
fn dead_records_in_a_new_history_write_nothing() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    history.mark_dead(&[rev(2)]);
    history.write_out().unwrap();
    history.check_invariants();
    assert_eq!((history.pending_dead_records(), backend.dump().len()), (0, 0));
}

/// When all records are dead, blocks and chunks are deleted at once, and only the manifest is left.
#[test]
fn dead_blocks_and_chunks_leave_the_backend() {
    let backend = sample();
    let (history, ..) = open(&backend, 0).unwrap();
    let everything: Vec<Revision> = (2..59).map(rev).collect();
    history.mark_dead(&everything);
    (0..5).for_each(|lease| history.put_meta(format!("lease/{lease}").as_bytes(), None));
    history.commit(Bytes::from_static(b"end"));
    history.write_out().unwrap();
    history.check_invariants();
    assert_eq!(backend.dump().into_keys().collect::<Vec<_>>(), [Key::Manifest.encode()]);
    assert_eq!((history.stats().live_bytes, history.stats().live_records), (0, 0));
    assert!(open(&backend, 0).unwrap().2.is_empty());
}

/// With three of four records dead, collection shrinks the blocks to about the live size, in bounded steps.
#[test]
fn collection_frees_the_space_in_bounded_steps() {
    let backend = memory(Content::new());
    let (history, ..) = open(&backend, 0).unwrap();
    for main in 2..2002 {
        history.append(rev(main), record(rev(main), 200));
        history.commit(Bytes::from(main.to_string()));
    }
    history.write_out().unwrap();
    assert!(!history.collect(1 << 20).unwrap(), "nothing to do");
    let full = stored_bytes(&backend);
    let dying: Vec<Revision> = (2..2002).filter(|main| main % 4 != 0).map(rev).collect();
    history.mark_dead(&dying);
    history.commit(Bytes::from_static(b"x"));
    history.write_out().unwrap();
    let mut steps = 0;
    loop {
        let before = history.stats().written_bytes;
        let more = history.collect(40_000).unwrap();
        assert!(history.stats().written_bytes - before < 40_000);
        history.check_invariants();
        steps += 1;
        if !more {
            break;
        }
    }
    assert!(steps > 5, "{steps} steps");
    assert!(stored_bytes(&backend) * 10 < full * 3, "{} of {full} bytes are left", stored_bytes(&backend));
    let blocks = history.stats().blocks;
    assert!(blocks <= 500 / BLOCK_RECORDS as u64 + steps, "{blocks} blocks after {steps} steps: each but a step's last should be full");
    assert_eq!(all(&history, rev(0), END).len(), 500);
}

/// Checks the write amplification at several batch sizes; see the docs of the `history` module.
#[test]
fn record_is_written_at_most_twice() {
    for (per_write, limit_percent) in [(1, 300), (4, 250), (16, 250), (31, 240), (33, 240), (100, 180), (4000, 125)] {
        let (history, ..) = open_limited(&memory(Content::new()), 1 << 20, LIMITS).unwrap();
        let mut appended = 0;
        for main in 2..8002 {
            let record = record(rev(main), 300);
            appended += record.bytes.len() as u64;
            history.append(rev(main), record);
            history.commit(Bytes::from(main.to_string()));
            if main % per_write == 0 {
                history.write_out().unwrap();
                let small = read(&history.map).range(..).rev().take_while(|(_, slot)| slot.meta.live() < BLOCK_RECORDS).count();
                assert!(small < BLOCK_RECORDS, "{small} small blocks at the end");
            }
        }
        let written = history.stats().written_bytes;
        println!("{per_write} records a batch: {:.2} bytes written for each appended", written as f64 / appended as f64);
        assert!(written * 100 < appended * limit_percent, "{written} bytes written for {appended} at {per_write} records a batch");
        history.check_invariants();
    }
}
