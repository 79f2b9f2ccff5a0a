//! Tests on the simulated disk and on a real disk. Randomized tests are in `tests/chaos.rs`.

use super::sim::{Rng, SimDisk};
use super::*;
use std::sync::mpsc::{Receiver, Sender, channel};

mod chaos;
mod scripts;

fn options(segment_bytes: u64) -> WalOptions {
    WalOptions { segment_bytes, ..WalOptions::default() }
}

fn entry(term: u64, index: u64, payload: impl Into<Bytes>) -> LogEntry {
    LogEntry { id: LogId { term, node: 1, index }, payload: payload.into() }
}

fn id(term: u64, index: u64) -> LogId {
    LogId { term, node: 1, index }
}

fn open(disk: &Arc<SimDisk>, options: WalOptions) -> Result<(Wal, Recovered)> {
    let (wal, recovered) = Wal::read_on(disk.clone(), options)?;
    wal.accept()?;
    Ok((wal, recovered))
}

/// Creates callbacks that send their tag and result to one channel.
struct Answers {
    sender: Sender<(u64, Result<()>)>,
    receiver: Receiver<(u64, Result<()>)>,
}

impl Answers {
    fn new() -> Self {
        let (sender, receiver) = channel();
        Self { sender, receiver }
    }

    fn done(&self, tag: u64) -> WriteCallback {
        let sender = self.sender.clone();
        Box::new(move |result| {
            let _ = sender.send((tag, result));
        })
    }

    fn next(&self) -> (u64, Result<()>) {
        self.receiver.recv_timeout(Duration::from_secs(60)).expect("a callback within a minute")
    }

    fn wait(&self, tag: u64) {
        let (got, result) = self.next();
        assert_eq!(got, tag);
        result.expect("durable");
    }
}

/// Calls the log and waits until the request is durable or has failed.
fn durable(call: impl FnOnce(WriteCallback) -> Result<()>) -> Result<()> {
    let (sender, receiver) = channel();
    call(Box::new(move |result| _ = sender.send(result)))?;
    receiver.recv_timeout(Duration::from_secs(60)).expect("a callback within a minute")
}

/// Waits until the next segment is prepared, so that its syncs and writes are not counted.
fn wait_for_next_segment(wal: &Wal) {
    while wal.shared.lock().next.is_none() {
        std::thread::yield_now();
    }
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let began = std::time::Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "timed out");
        std::thread::yield_now();
    }
}

fn append(wal: &Wal, answers: &Answers, indexes: std::ops::Range<u64>, size: usize) {
    for index in indexes {
        wal.append(vec![entry(1, index, vec![index as u8; size])], answers.done(index)).expect("accepted");
        answers.wait(index);
    }
}

#[test]
fn group_commit_takes_one_sync() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk, options(1 << 20)).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..1, 10);
    // The second segment is being prepared meanwhile; its syncs must finish before they are counted.
    wait_for_next_segment(&wal);
    let before = disk.file_syncs();
    disk.hold_syncs(true);
    wal.append(vec![entry(1, 1, "first")], answers.done(1)).unwrap();
    disk.wait_for_held();
    for index in 2..100 {
        wal.append(vec![entry(1, index, "x")], answers.done(index)).unwrap();
    }
    wal.save_vote("v".into(), answers.done(100)).unwrap();
    assert_eq!(wal.entries(0..u64::MAX, usize::MAX).unwrap().len(), 100, "readable before they are durable");
    assert!(wal.queued_bytes() > 0);
    disk.hold_syncs(false);
    for index in 1..=100 {
        answers.wait(index); // in order
    }
    assert_eq!(disk.file_syncs() - before, 2);
    assert_eq!(wal.queued_bytes(), 0);
    wal.close().unwrap();
    assert!(matches!(wal.append(vec![entry(1, 100, "x")], answers.done(0)), Err(Error::Stopped)));
}

#[test]
fn failed_sync_is_fatal_and_not_retried() {
    for write in [false, true] {
        let disk = SimDisk::new(2);
        let (wal, _) = open(&disk, options(1 << 16)).unwrap();
        let answers = Answers::new();
        append(&wal, &answers, 0..3, 100);
        wait_for_next_segment(&wal);
        // Wait for the mark too, so that the injected fault hits the intended operation.
        while wal.shared.lock().sleep != WriterSleep::Deep {
            std::thread::yield_now();
        }
        if write {
            disk.fail_write_in(0)
        } else {
            disk.fail_sync_in(0)
        }
        let accepted = wal.append(vec![entry(1, 3, "lost?")], answers.done(3));
        if accepted.is_ok() {
            let (_, result) = answers.next();
            assert!(matches!(result, Err(Error::Io { .. })), "{result:?}");
        }
        assert!(matches!(wal.failed(), Some(Error::Io { .. })));
        let syncs = disk.file_syncs();
        assert!(matches!(wal.append(vec![entry(1, 4, "x")], answers.done(4)), Err(Error::Io { .. })));
        assert!(matches!(wal.save_vote("x".into(), answers.done(5)), Err(Error::Io { .. })));
        assert!(wal.close().is_err());
        assert_eq!(disk.file_syncs(), syncs);
        drop(wal);
        // Data that is only in the page cache is rewritten on open, so a power cut right after opening must not lose it.
        let (wal, recovered) = open(&disk, options(1 << 16)).unwrap();
        disk.cut_now();
        drop(wal);
        disk.power_on();
        let (_wal, again) = open(&disk, options(1 << 16)).unwrap();
        assert_eq!(again.state, recovered.state);
        assert!(recovered.state.next() >= 3);
    }
}

/// On a nearly full disk the log leaves space to the state, which must be written before the log can be purged.
#[test]
fn segment_is_full_size_only_if_two_fit() {
    const SEGMENT: u64 = 64 << 10;
    for (free, expected) in [(3 * SEGMENT, SEGMENT), (3 * SEGMENT - 1, SEGMENT / 2), (SEGMENT + SEGMENT / 4, SEGMENT / 8)] {
        let disk = SimDisk::new(1);
        // The first segment uses part of this space.
        disk.set_free(free);
        let (wal, _) = open(&disk, options(SEGMENT)).unwrap();
        wait_for_next_segment(&wal);
        assert_eq!(wal.shared.lock().next.as_ref().unwrap().capacity, expected, "{free} bytes free at the start");
        wal.close().unwrap();
    }
}

#[test]
fn full_disk_refuses_appends_and_recovers() {
    let disk = SimDisk::new(3);
    disk.set_free(2 * 8192);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let answers = Answers::new();
    // Appends until one is refused. Before each append, waits for the outcome of preparing the next segment: an append accepted before the
    // outcome is known would wait for space instead of failing.
    let fill = |most: u64| {
        for _ in 0..most {
            while wal.shared.lock().next.is_none() && !wal.space_low() {
                std::thread::yield_now();
            }
            let index = wal.log_state().next();
            match wal.append(vec![entry(1, index, vec![7; 200])], answers.done(index)) {
                Ok(()) => answers.wait(index),
                Err(error) => {
                    assert_eq!(wal.log_state().next(), index, "a refused append must not change the log");
                    return Some(error);
                }
            }
        }
        None
    };
    let refused = fill(100).expect("100 entries cannot fit in 16 KiB");
    assert!(refused.is_disk_full(), "{refused}");
    assert!(wal.space_low());
    assert!(wal.failed().is_none());
    // Votes still succeed, and so does a purge, which frees the first segment for reuse.
    wal.save_vote("vote".into(), answers.done(1000)).unwrap();
    answers.wait(1000);
    wal.purge(id(1, wal.log_state().next() - 2), answers.done(1001)).unwrap();
    answers.wait(1001);
    while wal.space_low() {
        std::thread::yield_now();
    }
    assert!(fill(5).is_none());
    // The log also recovers on its own when space is freed elsewhere.
    assert!(fill(100).is_some());
    disk.set_free(1 << 20);
    while wal.space_low() {
        std::thread::yield_now();
    }
    assert!(fill(50).is_none());
    let state = wal.log_state();
    drop(wal);
    let (_wal, recovered) = open(&disk, options(8192)).unwrap();
    assert_eq!(recovered.state, state);
}

#[test]
fn entries_wait_for_a_descriptor_and_the_disk_is_not_full() {
    for errno in [rustix::io::Errno::MFILE, rustix::io::Errno::NFILE] {
        let disk = SimDisk::new(3);
        let (wal, _) = open(&disk, options(8192)).unwrap();
        let answers = Answers::new();
        wait_for_next_segment(&wal);
        disk.refuse_descriptors(Some(errno.raw_os_error()));

        // Each segment holds one entry.
        append(&wal, &answers, 0..2, 5000);
        wait_until(|| wal.shortage().is_some());
        assert!(!wal.space_low());
        assert!(!wal.is_starved());
        assert_eq!(wal.room_for(5000, 0), Room::Pending);
        assert!(wal.is_starved());

        // Raft does not survive a refusal.
        wal.append(vec![entry(1, 2, vec![2; 5000])], answers.done(2)).unwrap();
        disk.refuse_descriptors(None);
        answers.wait(2);
        assert!(wal.shortage().is_none());
        wal.close().unwrap();
    }
}

#[tokio::test]
async fn failure_between_appends_is_reported() {
    let disk = SimDisk::new(3);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    wait_for_next_segment(&wal);
    disk.refuse_descriptors(Some(rustix::io::Errno::IO.raw_os_error()));

    append(&wal, &Answers::new(), 0..1, 5000);
    // This entry moves on to the next segment, and the one after that cannot be created.
    wal.append(vec![entry(1, 1, vec![1; 5000])], Box::new(drop)).unwrap();
    assert!(matches!(wal.until_failed().await, Error::Io { .. }));
}

/// On a copy-on-write file system even an overwrite needs space, and the lack of it shows when the data is written back.
#[test]
fn frame_that_finds_the_disk_full_is_written_again() {
    let disk = SimDisk::new(3);
    let (wal, _) = open(&disk, options(1 << 16)).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..3, 100);
    wait_for_next_segment(&wal);
    disk.refuse_overwrites(true);
    wal.append(vec![entry(1, 3, vec![3; 2000])], answers.done(3)).unwrap();
    wait_until(|| wal.space_low());
    assert_eq!(wal.room_for(1, 0), Room::Exhausted);
    assert!(answers.receiver.try_recv().is_err(), "the entry is not durable");
    disk.refuse_overwrites(false);
    answers.wait(3);
    assert!(!wal.space_low());
    disk.cut_losing_all();
    drop(wal);
    disk.power_on();
    let (wal, _) = open(&disk, options(1 << 16)).unwrap();
    assert_eq!(wal.entries(3..4, usize::MAX).unwrap(), [entry(1, 3, vec![3; 2000])]);
}

#[test]
fn newest_segments_within_a_size_are_found_and_spares_can_be_dropped() {
    let disk = SimDisk::new(3);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let answers = Answers::new();
    // Each segment holds one entry.
    append(&wal, &answers, 0..6, 5000);
    assert_eq!(wal.used_bytes(), 6 * 8192);
    assert_eq!([0, 8192, 3 * 8192 - 1, 3 * 8192, u64::MAX].map(|bytes| wal.first_within(bytes)), [5, 5, 4, 3, 0]);
    wait_for_next_segment(&wal);
    durable(|done| wal.purge(id(1, 4), done)).unwrap();
    wal.drop_spares();
    wait_until(|| wal.metrics().disk_bytes == 2 * 8192);
}

#[test]
fn spare_that_cannot_be_renamed_is_not_leaked() {
    let disk = SimDisk::new(3);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let answers = Answers::new();
    // Each segment holds one entry.
    append(&wal, &answers, 0..6, 5000);
    wait_for_next_segment(&wal);
    durable(|done| wal.purge(id(1, 4), done)).unwrap();
    wait_until(|| wal.shared.lock().purged.is_empty());

    // The entry takes the prepared segment, and the next one is made from a spare.
    disk.refuse_renames(true);
    append(&wal, &answers, 6..7, 5000);
    wait_until(|| wal.space_low());
    disk.refuse_renames(false);
    wait_for_next_segment(&wal);

    let on_disk: usize = disk.names().iter().map(|name| disk.content(name).len()).sum();
    assert_eq!(on_disk as u64, wal.metrics().disk_bytes, "{:?}", disk.names());
}

#[test]
fn wake_ups_do_not_postpone_the_retry_on_a_full_disk() {
    let disk = SimDisk::new(3);
    disk.set_free(8192);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    wait_until(|| wal.space_low());
    disk.set_free(1 << 20);
    wait_until(|| {
        wal.drop_spares();
        !wal.space_low()
    });
}

#[test]
fn entry_in_a_deleted_directory_is_not_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = Wal::open(dir.path(), options(1 << 16)).unwrap();
    wait_for_next_segment(&wal);
    std::fs::remove_dir_all(dir.path()).unwrap();
    let error = durable(|done| wal.append(vec![entry(1, 0, "lost")], done)).unwrap_err();
    assert!(error.to_string().contains("was deleted"), "{error}");
}

/// Tools that manage volumes replace links, and change the modes of directories.
#[test]
fn entries_are_acknowledged_while_the_path_leads_to_the_same_directory() {
    use std::os::unix::fs::{PermissionsExt, symlink};
    let dir = tempfile::tempdir().unwrap();
    let [target, link, new_link] = ["target", "link", "new link"].map(|name| dir.path().join(name));
    std::fs::create_dir(&target).unwrap();
    symlink(&target, &link).unwrap();
    let (wal, _) = Wal::open(&link, options(8192)).unwrap();

    // Each entry begins a segment, whose directory is then checked in full.
    let answers = Answers::new();
    for index in 0..3 {
        append(&wal, &answers, index..index + 1, 5000);
        symlink(&target, &new_link).unwrap();
        std::fs::rename(&new_link, &link).unwrap();
        std::fs::set_permissions(&target, PermissionsExt::from_mode(0o750)).unwrap();
    }
    wal.close().unwrap();
}

/// Segments grow, are purged and are recycled under the reader.
#[test]
fn reads_and_scrubs_beside_appends_and_purges_find_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, _) = Wal::open(dir.path(), WalOptions { cache_bytes: 0, fsync: false, ..options(8192) }).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let answers = Answers::new();
            for index in 0..500 {
                append(&wal, &answers, index..index + 1, 2000);
                durable(|done| wal.purge(id(1, index.saturating_sub(6)), done)).unwrap();
            }
        });

        loop {
            let mut cursor = LogCursor::default();
            while wal.scrub(&mut cursor).unwrap() {}
            for entry in wal.entries(0..u64::MAX, usize::MAX).unwrap() {
                assert_eq!(entry.payload, vec![entry.id.index as u8; 2000]);
            }
            if writer.is_finished() {
                break;
            }
        }
    });
    assert!(!wal.is_damaged());
}

#[test]
fn room_counts_only_reserved_space() {
    const SEGMENT: usize = 64 << 10;
    let disk = SimDisk::new(5);
    disk.set_free(3 * SEGMENT as u64);
    let (wal, _) = open(&disk, options(SEGMENT as u64)).unwrap();
    let answers = Answers::new();
    wait_for_next_segment(&wal);
    assert_eq!(wal.room_for(1000, SEGMENT / 2), Room::Available);
    assert_eq!(wal.room_for(1000, SEGMENT), Room::Pending, "earlier entries must be written first");
    // Fill the second segment while the outcome of preparing the third is unknown.
    disk.hold_creates(true);
    let mut index = 0;
    while wal.room_for(1000, 0) == Room::Available {
        append(&wal, &answers, index..index + 1, 1000);
        index += 1;
    }
    assert_eq!((wal.room_for(1000, 0), wal.shared.lock().segments.len()), (Room::Pending, 2));
    while wal.queued_bytes() > 0 {
        std::thread::yield_now();
    }
    assert!(wal.waits_at().is_some(), "waiting for a segment counts as waiting for the disk");
    disk.set_free(0);
    disk.hold_creates(false);
    while !wal.space_low() {
        std::thread::yield_now();
    }
    assert_eq!((wal.room_for(1000, 0), wal.waits_at()), (Room::Exhausted, None));
    // An election still fits: a vote, and the new leader's first entry.
    durable(|done| wal.save_vote("vote".into(), done)).unwrap();
    durable(|done| wal.append(vec![entry(2, index, Bytes::new())], done)).unwrap();
}

#[test]
fn entries_larger_than_a_segment_are_accepted_only_with_reserved_space() {
    const SEGMENT: usize = 64 << 10;
    for (free, expected) in [(0, Room::Exhausted), (u64::MAX, Room::Available)] {
        let disk = SimDisk::new(6);
        let (wal, _) = open(&disk, options(SEGMENT as u64)).unwrap();
        wait_for_next_segment(&wal);
        disk.set_free(free);
        while wal.room_for(4 * SEGMENT, 0) == Room::Pending {
            std::thread::yield_now();
        }
        assert_eq!(wal.room_for(4 * SEGMENT, 0), expected);
        disk.set_free(0);
        if expected == Room::Available {
            let batch = (0..64).map(|index| entry(1, index, vec![1; SEGMENT / 16])).collect();
            durable(|done| wal.append(batch, done)).unwrap();
        }
        durable(|done| wal.save_vote("vote".into(), done)).unwrap();
    }
}

#[test]
fn next_segment_is_kept_while_accepted_entries_may_need_it() {
    const SEGMENT: usize = 64 << 10;
    let disk = SimDisk::new(6);
    let (wal, _) = open(&disk, options(SEGMENT as u64)).unwrap();
    wait_for_next_segment(&wal);
    disk.set_free(0);
    assert_eq!(wal.room_for(4 * SEGMENT, SEGMENT / 2), Room::Pending);
    assert_eq!(wal.shared.lock().next_bytes_min, 0, "no replacement was requested");
    assert_eq!(wal.room_for(1000, SEGMENT / 2), Room::Available);
}

#[test]
fn close_marks_the_last_frame() {
    let disk = SimDisk::new(7);
    let (wal, _) = open(&disk, options(1 << 16)).unwrap();
    // The log is closed at once, before the idle writer would add a mark.
    wal.append(vec![entry(1, 0, "acknowledged")], Box::new(drop)).unwrap();
    wal.close().unwrap();
    let name = state::segment_name(1);
    let at = disk.content(&name).windows(12).position(|bytes| bytes == b"acknowledged").unwrap();
    disk.tamper(&name, |bytes| bytes[at] ^= 1);
    assert!(matches!(open(&disk, options(1 << 16)), Err(Error::Corrupt { .. })));
}

#[test]
fn purge_overtakes_entries_waiting_for_space() {
    let disk = SimDisk::new(4);
    disk.set_free(2 * 8192);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let answers = Answers::new();
    // Write into the second segment, and block the preparation of the third, so that its outcome stays unknown.
    let mut index = 0;
    wait_for_next_segment(&wal);
    disk.hold_creates(true);
    while wal.shared.lock().segments.len() < 2 {
        append(&wal, &answers, index..index + 1, 500);
        index += 1;
    }
    disk.wait_for_held();
    let first = index;
    while index < first + 18 {
        wal.append(vec![entry(1, index, vec![1; 500])], answers.done(index)).expect("the full disk is not detected yet");
        index += 1;
    }
    // The queued entries need more than the second segment, and only the purge, requested last, frees the space of the first segment.
    wal.purge(id(1, first - 2), answers.done(9999)).unwrap();
    disk.hold_creates(false);
    let mut tags = Vec::new();
    while tags.len() < 19 {
        let (tag, result) = answers.next();
        result.unwrap();
        tags.push(tag);
    }
    let purge = tags.iter().position(|tag| *tag == 9999).unwrap();
    assert!((1..18).contains(&purge), "{tags:?}");
    tags.remove(purge);
    assert!(tags.is_sorted());
    let state = wal.log_state();
    assert_eq!(state.next(), index);
    wal.close().unwrap();
    drop(wal);
    let (_wal, recovered) = open(&disk, options(8192)).unwrap();
    assert_eq!(recovered.state, state);
}

#[test]
fn close_fails_requests_waiting_for_space() {
    let disk = SimDisk::new(5);
    disk.set_free(4096);
    disk.hold_creates(false);
    let (wal, _) = open(&disk, options(4096)).unwrap();
    let answers = Answers::new();
    // Each append is either accepted or refused, depending on whether the failure is known yet.
    let mut accepted = 0;
    let mut refused = 0;
    for index in 0..50 {
        match wal.append(vec![entry(1, accepted, vec![1; 500])], answers.done(index)) {
            Ok(()) => accepted += 1,
            Err(error) => {
                assert!(error.is_disk_full());
                refused += 1;
            }
        }
    }
    assert!(refused > 0 || accepted == 50);
    wal.close().unwrap();
    let results: Vec<_> = (0..accepted).map(|_| answers.next().1).collect();
    let durable = results.iter().take_while(|result| result.is_ok()).count();
    assert!(results[durable..].iter().all(|result| result.as_ref().is_err_and(Error::is_disk_full)));
    drop(wal);
    let (_wal, recovered) = open(&disk, options(4096)).unwrap();
    assert_eq!(recovered.state.next(), durable as u64);
}

#[test]
fn oversized_entry_gets_own_segment() {
    let disk = SimDisk::new(6);
    let (wal, _) = open(&disk, WalOptions { cache_bytes: 0, ..options(4096) }).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..3, 300);
    append(&wal, &answers, 3..4, 100_000);
    append(&wal, &answers, 4..12, 300);
    assert_eq!(wal.entries(3..4, 1).unwrap()[0].payload.len(), 100_000);
    let too_large = wal.append(vec![entry(1, 12, vec![0; MAX_ENTRY_BYTES + 1])], answers.done(0));
    assert!(matches!(too_large, Err(Error::Apply(ApplyError::RequestTooLarge))));
    let all = wal.entries(0..u64::MAX, usize::MAX).unwrap();
    drop(wal);
    let (wal, _) = open(&disk, options(4096)).unwrap();
    assert_eq!(wal.entries(0..u64::MAX, usize::MAX).unwrap(), all);
    // An oversized file is not kept for reuse.
    wal.purge(id(1, 11), answers.done(77)).unwrap();
    answers.wait(77);
    while wal.metrics().disk_bytes > 5 * 4096 || wal.shared.lock().next.is_none() {
        std::thread::yield_now();
    }
}

#[test]
fn segment_files_are_reused_and_bounded() {
    let disk = SimDisk::new(7);
    let (wal, _) = open(&disk, options(4096)).unwrap();
    let answers = Answers::new();
    for round in 0..100 {
        append(&wal, &answers, round * 10..round * 10 + 10, 150);
        wal.purge(id(1, round * 10 + 8), answers.done(1 << 40)).unwrap();
        answers.wait(1 << 40);
    }
    while !wal.shared.lock().purged.is_empty() {
        std::thread::yield_now();
    }
    wal.close().unwrap();
    assert!(disk.names().len() <= 2 + 1 + MAX_SPARES + 1, "{:?}", disk.names());
    assert_eq!(wal.entries(0..u64::MAX, usize::MAX).unwrap().len(), 1);
    drop(wal);
    let (wal, recovered) = open(&disk, options(4096)).unwrap();
    assert_eq!((recovered.state.first, recovered.state.next()), (999, 1000));
    assert_eq!(recovered.torn, None);
    assert_eq!(wal.log_id(998), Some(id(1, 998)), "the id of the last purged entry is still known");
    assert_eq!(wal.log_id(997), None);
}

#[test]
fn next_segment_waits_for_spare_during_first_quarter() {
    const ENTRY: usize = 1 << 20;
    for is_purged in [true, false] {
        let disk = SimDisk::new(7);
        let (wal, _) = open(&disk, options(space::SPARE_WORTH_WAITING)).unwrap();
        let answers = Answers::new();
        // Three entries fit into the small first segment, seven into the second; the last entry begins the third segment.
        append(&wal, &answers, 0..11, ENTRY);
        {
            let state = wal.shared.lock();
            assert!(state.segments.len() == 3 && state.next.is_none() && space::expects_spare(&state, space::SPARE_WORTH_WAITING));
        }
        if is_purged {
            durable(|done| wal.purge(id(1, 9), done)).unwrap();
        } else {
            append(&wal, &answers, 11..12, ENTRY);
        }
        wait_for_next_segment(&wal);
        wal.close().unwrap();
        // If a new file had been created, the purged segment would remain as an extra spare.
        assert_eq!(disk.names().len(), if is_purged { 2 } else { 4 }, "{:?}", disk.names());
    }
}

#[test]
fn reads_from_cache_and_disk() {
    let disk = SimDisk::new(8);
    let (wal, _) = open(&disk, WalOptions { cache_bytes: 1000, ..options(8192) }).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..200, 90);
    assert!(wal.metrics().cache_bytes <= 1000 + 200);
    for (start, end) in [(0, 200), (0, 1), (150, 200), (199, 200), (50, 60)] {
        let entries = wal.entries(start..end, usize::MAX).unwrap();
        assert_eq!(entries.len() as u64, end - start);
        assert!(entries.iter().zip(start..).all(|(e, index)| e.id.index == index && e.payload == vec![index as u8; 90]));
    }
    assert_eq!(wal.entries(0..200, 0).unwrap().len(), 1, "at least one entry is returned");
    assert!((2..5).contains(&wal.entries(0..200, 300).unwrap().len()));
    assert_eq!(wal.entries(200..300, 1).unwrap(), vec![]);
    assert_eq!(wal.entries(0..4, usize::MAX).unwrap().len(), 4);
    // A read reports corruption.
    wal.shared.lock().locations.get(7).unwrap();
    disk.tamper(&segment_one(), |bytes| bytes[200..2000].fill(1));
    assert!(!wal.is_damaged());
    assert!(matches!(wal.entries(7..8, 1), Err(Error::Corrupt { .. })));
    assert!(wal.is_damaged());
}

fn segment_one() -> String {
    state::segment_name(1)
}

#[test]
fn invalid_calls_fail_without_effect() {
    let disk = SimDisk::new(9);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..10, 10);
    wal.purge(id(1, 4), answers.done(50)).unwrap();
    answers.wait(50);
    let before = wal.log_state();
    let refused = |result: Result<()>| assert!(matches!(result, Err(Error::Failed(_))), "{result:?}");
    refused(wal.append(vec![entry(1, 11, "gap")], answers.done(0)));
    refused(wal.append(vec![entry(1, 10, "fine"), entry(1, 12, "gap")], answers.done(0)));
    refused(wal.append(vec![entry(0, 10, "older term")], answers.done(0)));
    refused(wal.append(vec![entry(1, u64::MAX, "no index")], answers.done(0)));
    refused(wal.truncate_after(Some(3), answers.done(0)));
    refused(wal.truncate_after(None, answers.done(0)));
    refused(wal.purge(id(1, u64::MAX), answers.done(0)));
    let large = Bytes::from(vec![0; MAX_OPAQUE_BYTES + 1]);
    assert!(matches!(wal.save_vote(large.clone(), answers.done(0)), Err(Error::Apply(ApplyError::RequestTooLarge))));
    assert!(matches!(wal.save_committed(large), Err(Error::Apply(ApplyError::RequestTooLarge))));
    assert_eq!(wal.log_state(), before);
    // An older purge and a truncation after the end are both harmless.
    wal.purge(id(1, 2), answers.done(60)).unwrap();
    answers.wait(60);
    wal.truncate_after(Some(100), answers.done(61)).unwrap();
    answers.wait(61);
    assert_eq!(wal.log_state(), before);
    assert!(matches!(open(&disk, options(100)), Err(Error::Config(_))));
}

#[test]
fn queue_is_bounded() {
    let disk = SimDisk::new(10);
    // A write may wait for the next segment to be filled with zeros, which is slow on the simulated disk.
    let (wal, _) = open(&disk, options(4 << 20)).unwrap();
    // An empty queue accepts a request of any size, which could otherwise never be written.
    wal.shared.lock().admit(MAX_QUEUED_BYTES + 1, 0, QueueLimit::Enforced).unwrap();

    let answers = Answers::new();
    disk.hold_syncs(true);
    let megabyte = Bytes::from(vec![0; 1 << 20]);
    let mut index = 0;
    let error = loop {
        match wal.append(vec![entry(1, index, megabyte.clone())], answers.done(index)) {
            Ok(()) => index += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::Apply(ApplyError::TooManyRequests)), "{error}");
    assert_eq!(index, 63);
    wal.save_vote("votes bypass the queue limit".into(), answers.done(index)).unwrap();
    disk.hold_syncs(false);
    for index in 0..=index {
        answers.wait(index);
    }
    append(&wal, &answers, index..index + 1, 10);
}

#[test]
fn last_handle_can_be_dropped_in_callback() {
    let disk = SimDisk::new(11);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let wal = Arc::new(wal);
    let (sender, receiver) = channel();
    let held = wal.clone();
    disk.hold_syncs(true);
    let done = move |result: Result<()>| {
        drop(held);
        let _ = sender.send(result);
    };
    wal.append(vec![entry(1, 0, "x")], Box::new(done)).unwrap();
    drop(wal);
    disk.hold_syncs(false);
    receiver.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
}

#[test]
fn committed_id_is_written_when_idle_without_sync() {
    let disk = SimDisk::new(12);
    let (wal, _) = open(&disk, options(8192)).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..2, 10);
    wait_for_next_segment(&wal);
    let syncs = disk.file_syncs();
    wal.save_committed("c1".into()).unwrap();
    while !disk.content(&segment_one()).windows(2).any(|bytes| bytes == b"c1") {
        std::thread::yield_now();
    }
    assert_eq!(disk.file_syncs(), syncs);
    // The next frame overwrites the mark, and holds the committed id.
    append(&wal, &answers, 2..3, 10);
    disk.kill();
    drop(wal);
    disk.power_on();
    let (_wal, recovered) = open(&disk, options(8192)).unwrap();
    assert_eq!(recovered.state.committed.as_deref(), Some(&b"c1"[..]));
}

/// A quorum may commit an entry before it is on this disk.
#[test]
fn committed_id_is_never_ahead_of_entries() {
    let disk = SimDisk::new(1);
    let (wal, _) = open(&disk, options(16 << 20)).unwrap();
    let answers = Answers::new();
    append(&wal, &answers, 0..1, 10);
    wait_for_next_segment(&wal);
    disk.hold_syncs(true);
    wal.append(vec![entry(1, 1, "first")], answers.done(1)).unwrap();
    disk.wait_for_held();
    // The writer takes these entries together, and each is too large to share a frame.
    for index in 2..6 {
        wal.append(vec![entry(1, index, vec![7; 3 << 20])], answers.done(index)).unwrap();
    }
    wal.save_committed("entry 5".into()).unwrap();
    disk.fail_sync_in(2);
    disk.hold_syncs(false);
    // The number of frames written before the failure depends on how the writer thread batched the requests.
    let mut last = 0;
    loop {
        match answers.next() {
            (index, Ok(())) => last = index,
            (index, Err(_)) => break assert_eq!(index, last + 1),
        }
    }
    assert!(last < 5);
    drop(wal);
    disk.cut_losing_all();
    disk.power_on();
    let (wal, recovered) = open(&disk, options(16 << 20)).unwrap();
    assert_eq!((recovered.state.last, recovered.state.committed), (Some(id(1, last)), None));
    wal.close().unwrap();
}

#[test]
fn unknown_format_version_is_reported() {
    let disk = SimDisk::new(13);
    drop(open(&disk, options(8192)).unwrap());
    disk.tamper(&segment_one(), |bytes| {
        bytes[8..12].copy_from_slice(&2u32.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    });
    let error = open(&disk, options(8192)).err().unwrap();
    assert_eq!(error.to_string(), "log/0000000000000001.log: log format 2; this release reads format 1");
}

#[test]
fn round_trip_on_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("member/log");
    let answers = Answers::new();
    let expected;
    {
        let (wal, _) = Wal::open(&path, options(64 << 10)).unwrap();
        append(&wal, &answers, 0..50, 5000);
        wal.truncate_after(Some(44), answers.done(1000)).unwrap();
        answers.wait(1000);
        append(&wal, &answers, 45..60, 100);
        wal.purge(id(1, 30), answers.done(1001)).unwrap();
        answers.wait(1001);
        wal.save_vote("vote".into(), answers.done(1002)).unwrap();
        answers.wait(1002);
        wal.save_committed("committed".into()).unwrap();
        expected = wal.entries(0..u64::MAX, usize::MAX).unwrap();
        wal.close().unwrap();
        assert!(wal.metrics().disk_bytes >= 64 << 10);
    }
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    let (recovered, log) = dump(&path).unwrap();
    assert_eq!(log.entries(0..u64::MAX, usize::MAX).unwrap(), expected);
    assert_eq!(recovered.state.vote.as_deref(), Some(&b"vote"[..]));
    assert_eq!(recovered.state.committed.as_deref(), Some(&b"committed"[..]));
    assert_eq!((recovered.state.first, recovered.state.next()), (31, 60));
    let (wal, again) = Wal::open(&path, WalOptions { cache_bytes: 0, ..options(64 << 10) }).unwrap();
    assert_eq!(again, recovered);
    assert_eq!(wal.entries(0..u64::MAX, usize::MAX).unwrap(), expected);
    wal.close().unwrap();
    // A truncated file is damage, not a torn write.
    let last = std::fs::read_dir(&path).unwrap().map(|e| e.unwrap().path()).filter(|p| p.extension().is_some_and(|e| e == "log"));
    let last = last.max().unwrap();
    std::fs::OpenOptions::new().write(true).open(last).unwrap().set_len(100).unwrap();
    assert!(matches!(Wal::open(&path, options(64 << 10)), Err(Error::Corrupt { offset: Some(100), .. })));
    assert!(matches!(dump(dir.path().join("nowhere")), Err(Error::Io { .. })));
}

#[test]
fn decoder_rejects_out_of_order_frames() {
    let header = frame::SegmentHeader { sequence: 4, salt: 99, capacity: 4096 };
    let build = |sequences: &[(u64, bool)]| {
        let mut bytes = header.encode().to_vec();
        let mut buf = frame::FrameBuilder::default();
        for (sequence, mark) in sequences {
            buf.begin(99, MAX_FRAME_BYTES);
            buf.push(&LogRecord::Vote(b"some vote"));
            bytes.extend_from_slice(if *mark { buf.finish_mark(*sequence) } else { buf.finish(*sequence) });
        }
        bytes.resize(4096, 0);
        bytes
    };
    let decode = |bytes: &[u8], expected| decode_segment(bytes, expected, &mut |_| Ok(()));
    let fine = decode(&build(&[(7, false), (8, false), (8, true)]), None).unwrap();
    assert_eq!((fine.frames, fine.last_frame, fine.tail), (2, 8, frame::SegmentTail::Marked));
    assert_eq!(decode(&build(&[(7, false)]), Some(6)).unwrap_err(), SegmentError::Gap { expected: 6, found: 7 });
    assert_eq!(decode(&build(&[]), Some(6)).unwrap().frames, 0);
    let damaged = |result| assert!(matches!(result, Err(SegmentError::Damaged { .. })), "{result:?}");
    damaged(decode(&build(&[]), None));
    damaged(decode(&build(&[(7, false), (9, false)]), None));
    damaged(decode(&build(&[(7, false), (8, true)]), None));
    damaged(decode(&build(&[(7, false), (7, true), (8, false)]), None));
    // An error from the visitor is reported as damage at that record.
    let objected = decode_segment(&build(&[(7, false)]), None, &mut |_| Err("no".into())).unwrap_err();
    assert_eq!(objected, SegmentError::Damaged { offset: 104, what: "no".into() });
}

/// A segment with one frame, whose checksums are all valid.
fn segment_with(sequence: u64, frame_number: u64, records: &[LogRecord<'_>]) -> Vec<u8> {
    let header = frame::SegmentHeader { sequence, salt: 99 + sequence, capacity: 4096 };
    let mut builder = frame::FrameBuilder::default();
    builder.begin(header.salt, MAX_FRAME_BYTES);
    for record in records {
        builder.push(record);
    }
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(builder.finish(frame_number));
    bytes.resize(4096, 0);
    bytes
}

fn checkpoint(first: u64, last: Option<LogId>) -> LogRecord<'static> {
    LogRecord::Checkpoint { first, vote: None, committed: None, purged: None, last }
}

#[test]
fn inconsistent_log_is_refused_despite_valid_checksums() {
    let empty = checkpoint(0, None);
    let last = Some(id(1, 3));
    for (segments, expected) in [
        (vec![segment_with(1, 1, &[LogRecord::Vote(b"vote")])], "must begin with a checkpoint"),
        (vec![segment_with(1, 1, &[empty, empty])], "a second checkpoint"),
        (vec![segment_with(1, 1, &[empty, LogRecord::Truncate { last }])], "an entry that is not in the log"),
        (vec![segment_with(1, 1, &[checkpoint(9, last)])], "contradicts itself"),
        (vec![segment_with(1, 1, &[empty]), segment_with(2, 2, &[checkpoint(0, last)])], "does not match the segments before it"),
        (vec![segment_with(1, 5, &[empty]), segment_with(2, 5, &[empty])], "expected frame 6, found frame 5"),
        (vec![segment_with(7, 1, &[empty])], "belongs to segment 0000000000000007"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        for (sequence, bytes) in (1..).zip(&segments) {
            std::fs::write(dir.path().join(state::segment_name(sequence)), bytes).unwrap();
        }
        let error = dump(dir.path()).err().unwrap();
        let newest = state::segment_name(segments.len() as u64);
        assert!(matches!(&error, Error::Corrupt { path, what, .. } if path.ends_with(&newest) && what.contains(expected)), "{error}");
    }
}

#[test]
fn oversized_file_is_refused_without_being_read() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::File::create(dir.path().join(segment_one())).unwrap().set_len(1 << 32).unwrap();
    let error = dump(dir.path()).err().unwrap();
    assert!(error.to_string().contains("too large for a segment"), "{error}");
}

#[test]
fn entries_after_a_lost_segment_are_readable_until_their_file_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(state::segment_name(2));
    let record = |index| LogRecord::Entry { id: id(1, index), payload: b"kept" };
    std::fs::write(&path, segment_with(2, 9, &[checkpoint(0, Some(id(1, 3))), record(4), record(5)])).unwrap();

    let (log, damage) = readable_part(dir.path());
    assert!(damage.unwrap().to_string().contains("entries 0 to 3 are missing"));
    assert_eq!(log.entries(0..u64::MAX, usize::MAX).unwrap(), [entry(1, 4, "kept"), entry(1, 5, "kept")]);

    std::fs::write(&path, "").unwrap();
    let error = log.entries(0..u64::MAX, usize::MAX).unwrap_err();
    assert!(matches!(&error, Error::Corrupt { what, .. } if what == "the file is too short"), "{error}");
}

#[test]
fn closed_log_is_not_repaired() {
    let disk = SimDisk::new(1);
    let (wal, _) = Wal::read_on(disk.clone(), options(8192)).unwrap();
    wal.close().unwrap();
    assert!(matches!(wal.accept(), Err(Error::Stopped)));
    assert!(disk.names().is_empty());
}

#[test]
fn record_with_an_unknown_kind_or_flag_is_not_intact() {
    // Kind 2 is a truncation, whose first byte says whether a log id follows.
    for (kind, flag, expected) in [(2, 0, Some(LogRecord::Truncate { last: None })), (2, 2, None), (7, 0, None)] {
        let covered = [1, 0, 0, 0, kind, flag];
        let bytes = [&crc32c::crc32c(&covered).to_le_bytes()[..], &covered[..]].concat();
        assert_eq!(frame::decode_record(&bytes, 0).map(|(record, ..)| record), expected, "kind {kind}, flag {flag}");
    }
}

mod decoder {
    use super::*;
    use proptest::prelude::*;

    /// A segment as the log writes it.
    fn valid() -> Vec<u8> {
        let disk = SimDisk::new(14);
        let (wal, _) = open(&disk, options(4096)).unwrap();
        let answers = Answers::new();
        append(&wal, &answers, 0..8, 60);
        wal.save_committed("c".into()).unwrap();
        wal.purge(id(1, 1), answers.done(9)).unwrap();
        answers.wait(9);
        wal.close().unwrap();
        disk.content(&segment_one())
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..2000), expected in any::<Option<u64>>()) {
            let _ = decode_segment(&bytes, expected, &mut |_| Ok(()));
            let _ = frame::decode_record(&bytes, 0);
        }

        /// Recomputes the header checksums after the mutations, so that the decoder gets further.
        #[test]
        fn mutated_log_does_not_panic(
            changes in proptest::collection::vec((0usize..4096, any::<u8>()), 0..6),
            cut in 0usize..=4096,
            seed in any::<u64>(),
        ) {
            let mut bytes = valid();
            let mut rng = Rng(seed);
            for (at, byte) in changes {
                bytes[if rng.below(2) == 0 { at } else { at % 1200 }] = byte;
            }
            let crc = crc32c::crc32c(&bytes[..60]);
            bytes[60..64].copy_from_slice(&crc.to_le_bytes());
            for at in (64..bytes.len() - 40).step_by(8) {
                let salt = bytes[24..32].to_vec();
                if rng.below(2) == 0 && bytes[at..].starts_with(b"q") {
                    bytes[at + 8..at + 16].copy_from_slice(&salt);
                    let crc = crc32c::crc32c(&bytes[at..at + 36]);
                    bytes[at + 36..at + 40].copy_from_slice(&crc.to_le_bytes());
                }
            }
            bytes.truncate(cut);
            let mut records = 0;
            let _ = decode_segment(&bytes, None, &mut |_| { records += 1; Ok(()) });
            prop_assert!(records <= bytes.len() / frame::RECORD_HEADER_LEN);
        }
    }
}

#[test]
fn new_log_reserves_little_and_grows_before_it_accepts_a_large_entry() {
    let reserved = |fsync| {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(dir.path(), WalOptions { fsync, ..WalOptions::default() }).unwrap();
        [2 << 20, 10 << 20].map(|bytes| {
            while wal.room_for(bytes, 0) == Room::Pending {
                std::thread::sleep(Duration::from_millis(1));
            }
            let files = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata().unwrap());
            files.map(|file| std::os::unix::fs::MetadataExt::blocks(&file) * 512).sum::<u64>() >> 20
        })
    };
    assert_eq!((reserved(true), reserved(false)), ([5, 65], [0, 0]));
}
