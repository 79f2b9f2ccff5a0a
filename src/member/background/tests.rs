//! Tests of the background writer with an in-memory store: compacting an idle store, compacting on a full disk, and failed rewrites.

use std::io::ErrorKind;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc;
use std::time::Instant;

use super::worker::{POLL_INTERVAL, REWRITE_BYTES_MIN, REWRITE_PAUSE, SYNC_BYTES};
use super::*;
use crate::member::raft_service::RaftService;
use crate::member::tests::{LONG_TIMEOUT_MS, start_cluster};
use crate::member::write_pacer::WritePacer;
use crate::proto::peer::AppendRequest;
use crate::raft::vote_to_proto;
use crate::state::mvcc::Store;
use crate::storage::Backend;
use crate::storage::history::HistoryOptions;
use crate::storage::mem::{Fault, Mem};

/// A generous timeout for busy machines.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stores the reported failure.
#[derive(Clone, Default)]
struct ReportedFailure(Arc<Mutex<Option<Error>>>);

impl WriterEvents for ReportedFailure {
    fn durable(&self, _: Bytes) {}
    fn compacted(&self) {}
    fn full(&self) {}
    fn failed(&self, err: Error) {
        *lock(&self.0) = Some(err);
    }
}

fn open(disk: &Arc<Mem>) -> Arc<Store> {
    Arc::new(Store::open(disk.clone(), HistoryOptions::default(), &mut |_, _| {}).unwrap().0)
}

fn start(store: &Arc<Store>, failure: &ReportedFailure, clock: Clock) -> BackgroundWriter {
    BackgroundWriter::start(Arc::new(Current::new(store.clone())), failure.clone(), "test", None, clock, Arc::default()).unwrap()
}

fn real_clock() -> Clock {
    let began = Instant::now();
    Arc::new(move || began.elapsed())
}

/// Writes one key repeatedly, each time in a separate log entry.
fn write(store: &Store, times: usize) {
    for _ in 0..times {
        let mut writer = store.begin();
        writer.put(&Bytes::from_static(b"key"), &Bytes::from_static(&[b'v'; 100]), 0);
        writer.finish().unwrap();
        store.history().commit(Bytes::from_static(b"applied"));
    }
}

fn compact(store: &Store) -> i64 {
    let revision = store.revision();
    store.compact(revision).unwrap();
    store.history().commit(Bytes::from_static(b"compacted"));
    revision
}

fn wait_for(description: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting for {description}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// The number of records that a restart would find.
fn stored_records(disk: &Mem) -> u64 {
    open(&Arc::new(Mem::with(disk.dump()))).history().stats().live_records
}

/// A compaction completes without further writes, and its records are gone from the storage by then.
#[test]
fn compaction_completes_on_idle_store() {
    let disk = Arc::new(Mem::new());
    let failure = ReportedFailure::default();
    let store = open(&disk);
    write(&store, 3000);
    let wanted = compact(&store);
    store.history().sync().unwrap();
    assert_eq!(stored_records(&disk), 3000);
    let background = start(&store, &failure, real_clock());
    let compacted = background.compacted();
    wait_for("the compaction", || *compacted.borrow() == wanted);
    assert_eq!((stored_records(&disk), store.history().pending_dead_records()), (1, 0));
    wait_for("the space", || disk.dump().values().map(Bytes::len).sum::<usize>() < 1000);
    let (_, steps) = background.compaction_times();
    assert!(steps.counts.iter().sum::<u64>() > 0, "the metrics must count the steps");
    background.stop();
    assert!(lock(&failure.0).is_none());
    store.check().unwrap();
    assert!(store.get(b"key", 0).unwrap().is_some());
}

#[test]
fn unapplied_entries_delay_writes_until_they_are_applied() {
    let background = start(&open(&Arc::new(Mem::new())), &ReportedFailure::default(), Arc::new(|| Duration::ZERO));
    let (is_following, backlog) = (true, 1 << 30);
    background.admit(1 << 20, is_following, backlog).unwrap();
    background.admit(1, is_following, backlog).unwrap_err();
    background.admit(1, is_following, 0).unwrap();
    background.stop();
}

#[tokio::test]
async fn empty_append_is_answered_while_writes_are_delayed() {
    let options = HistoryOptions { unwritten_bytes: 1000, ..HistoryOptions::default() };
    let store = Arc::new(Store::open(Arc::new(Mem::new()), options, &mut |_, _| {}).unwrap().0);
    // With the writer stopped and the clock standing still, the delay never ends.
    let background = Arc::new(start(&store, &ReportedFailure::default(), Arc::new(|| Duration::ZERO)));
    background.stop();
    write(&store, 100);
    let is_following = true;
    background.admit(1 << 20, is_following, 0).unwrap();
    background.admit(0, is_following, 0).unwrap_err();

    let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
    let follower = &members[1];
    let pacer = WritePacer { ctx: follower.ctx.clone(), background };
    let service = RaftService::new(follower.ctx.clone(), follower.fitness.clone(), pacer);
    let heartbeat = AppendRequest { vote: Some(vote_to_proto(&members[0].ctx.vote().unwrap())), ..AppendRequest::default() };
    tokio::time::timeout(TIMEOUT, service.append(heartbeat)).await.unwrap().unwrap();
}

/// Compactions, rewrites and shutdown complete even when throttled by continuous writes.
#[test]
fn throttled_work_completes() {
    let disk = Arc::new(Mem::new());
    let failure = ReportedFailure::default();
    let store = open(&disk);
    write(&store, 200);
    let background = start(&store, &failure, real_clock());
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let done = AtomicBool::new(false);
    let applier = Mutex::new(());
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    std::thread::scope(|scope| {
        // Stops the thread below even if a wait times out; otherwise the scope would wait for that thread forever.
        let _done = SetOnDrop(&done);
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                let applying = lock(&applier);
                write(&store, 1);
                drop(applying);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        for _ in 0..3 {
            let compacted = background.compacted();
            let applying = lock(&applier);
            // A revision can be compacted only once, and the other thread may not have written since.
            write(&store, 1);
            let wanted = compact(&store);
            drop(applying);
            background.poll();
            wait_for("the compaction", || *compacted.borrow() >= wanted);
            runtime.block_on(background.defragment()).unwrap();
        }
        // Wait until the thread has seen the writes before stopping it.
        let written = || store.history().stats().written_bytes;
        let before = store.history().stats().written_bytes;
        wait_for("a write", || {
            background.poll();
            written() > before
        });
        background.stop();
    });
    assert!(lock(&failure.0).is_none() && disk.calls().rewrites >= 3);
    store.history().sync().unwrap();
    assert_eq!(stored_records(&disk), store.history().stats().live_records);
    store.check().unwrap();
}

/// Compaction continues while nothing can be written, and is reported once its dead records were written.
#[test]
fn full_disk_does_not_stop_compaction() {
    let disk = Arc::new(Mem::new());
    let failure = ReportedFailure::default();
    let store = open(&disk);
    write(&store, 300);
    store.history().sync().unwrap();
    disk.set_capacity(Some(0));
    let background = start(&store, &failure, real_clock());
    let compacted = background.compacted();
    write(&store, 200);
    background.poll();
    wait_for("the disk to be full", || background.is_full());
    // These records are in no batch yet, and need never be written.
    write(&store, 300);
    let wanted = compact(&store);
    background.wake();
    wait_for("the compaction in memory", || store.compaction_done() == wanted);
    assert!(background.is_full() && *compacted.borrow() < wanted, "the compaction was reported before it was written");
    assert_eq!(stored_records(&disk), 300);
    disk.set_capacity(None);
    wait_for("the compaction", || *compacted.borrow() == wanted);
    assert!(!background.is_full());
    assert_eq!(stored_records(&disk), 1);
    background.stop();
    assert!(lock(&failure.0).is_none());
}

#[test]
fn failed_write_of_the_state_is_fatal() {
    let disk = Arc::new(Mem::new());
    let failure = ReportedFailure::default();
    let store = open(&disk);
    disk.fail_next_apply(Fault::broken());
    write(&store, 1);

    let background = start(&store, &failure, real_clock());
    wait_for("the failure", || matches!(*lock(&failure.0), Some(Error::Io { .. })));
    assert!(!background.is_full());
}

#[test]
fn write_of_the_state_is_repeated_after_a_shortage() {
    let disk = Arc::new(Mem::new());
    let failure = ReportedFailure::default();
    let store = open(&disk);
    disk.fail_next_apply(Fault { kind: ErrorKind::WouldBlock, ..Fault::disk_full() });
    write(&store, 1);

    let background = start(&store, &failure, real_clock());
    background.wake();
    wait_for("the write", || {
        assert!(!background.is_full());
        disk.calls().applies > 0
    });
    background.stop();
    assert_eq!(stored_records(&disk), 1);
    assert!(lock(&failure.0).is_none());
}

/// A failed rewrite is reported to its caller and only suspends automatic rewrites.
#[test]
fn failed_rewrite_is_not_fatal() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        let disk = Arc::new(Mem::new());
        let failure = ReportedFailure::default();
        let store = open(&disk);
        let now = Arc::new(AtomicU64::new(0));
        let clock: Clock = {
            let now = now.clone();
            Arc::new(move || Duration::from_secs(now.load(Ordering::Relaxed)))
        };
        disk.refuse_rewrites(Some(kind));
        let background = start(&store, &failure, clock);
        let begun = || disk.calls().rewrites;
        let error = runtime.block_on(background.defragment()).unwrap_err();
        assert!(matches!(error, Error::Io { .. }), "{error}");
        assert_eq!((begun(), background.is_full(), background.is_rewriting()), (1, false, false));
        // A rewrite would free much space, but the pause is not over.
        disk.add_garbage(10 * REWRITE_BYTES_MIN);
        write(&store, 10);
        background.wake();
        wait_for("a write", || store.history().stats().tail_records == 0);
        std::thread::sleep(3 * POLL_INTERVAL);
        assert_eq!(begun(), 1);
        now.store(REWRITE_PAUSE.as_secs() + 1, Ordering::Relaxed);
        background.poll();
        wait_for("the next attempt", || begun() > 1);
        std::thread::sleep(3 * POLL_INTERVAL);
        assert_eq!(begun(), 2, "another rewrite started without a pause");
        // An explicit request ignores the pause.
        disk.refuse_rewrites(None);
        runtime.block_on(background.defragment()).unwrap();
        assert_eq!(begun(), 3);
        assert!(!background.is_full() && lock(&failure.0).is_none());
        background.stop();
    }
}

/// The clock is frozen, so only the size threshold can trigger the sync.
#[test]
fn large_write_triggers_early_sync() {
    struct Durable(std::sync::mpsc::Sender<Bytes>);
    impl WriterEvents for Durable {
        fn durable(&self, applied: Bytes) {
            let _ = self.0.send(applied);
        }
        fn compacted(&self) {}
        fn full(&self) {}
        fn failed(&self, _: Error) {}
    }
    let store = open(&Arc::new(Mem::new()));
    let (sender, durable) = std::sync::mpsc::channel();
    let current = Arc::new(Current::new(store.clone()));
    let clock = Arc::new(|| Duration::ZERO);
    let background = BackgroundWriter::start(current, Durable(sender), "test", None, clock, Arc::default()).unwrap();
    let mut writer = store.begin();
    writer.put(&Bytes::from_static(b"key"), &vec![b'v'; SYNC_BYTES as usize].into(), 0);
    writer.finish().unwrap();
    store.history().commit(Bytes::from_static(b"large"));
    background.poll();
    // The first sync may have come before the commit.
    assert!(std::iter::from_fn(|| durable.recv_timeout(TIMEOUT).ok()).any(|applied| applied == "large"));
}

/// The files' waste is freed although no write succeeds, and that makes room for the write.
#[test]
fn full_disk_does_not_stop_reclaiming() {
    let disk = Arc::new(Mem::new());
    let failure = ReportedFailure::default();
    let store = open(&disk);
    let mut writer = store.begin();
    writer.put(&Bytes::from_static(b"key"), &vec![b'v'; 8 << 20].into(), 0);
    writer.finish().unwrap();
    store.history().commit(Bytes::from_static(b"large"));
    store.history().sync().unwrap();
    write(&store, 1);
    compact(&store);
    while store.compact_step().unwrap().is_some() {}
    store.history().sync().unwrap();
    disk.set_capacity(Some(disk.disk_bytes()));
    write(&store, 10);
    assert!(store.history().write_out().unwrap_err().is_disk_full());
    let background = start(&store, &failure, real_clock());
    wait_for("the write", || stored_records(&disk) == 11);
    wait_for("room", || !background.is_full());
    background.stop();
    assert!(lock(&failure.0).is_none());
}

/// A read that blocks a compaction neither causes the quota to be exceeded, nor fills the disk.
#[test]
fn blocking_read_is_revoked_when_space_runs_out() {
    let store = open(&Arc::new(Mem::new()));
    let current = Arc::new(Current::new(store.clone()));
    let background =
        BackgroundWriter::start(current, ReportedFailure::default(), "test", Some(1 << 20), real_clock(), Arc::default()).unwrap();
    write(&store, 1);
    let pin = store.pin(0).unwrap().revocable();
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let mut written = 0;
    while pin.validate(Ok(())).is_ok() {
        let mut writer = store.begin();
        writer.put(&Bytes::from_static(b"key"), &value.slice(1000..), 0);
        writer.finish().unwrap();
        compact(&store);
        background.wake();
        wait_for("the write", || store.history().unwritten_bytes() == 0 && background.current_turn().is_none());
        assert_eq!(background.check_quota(0), Quota::Available, "after {written} MiB");
        written += 1;
    }
    assert!(written > 32, "revoked after {written} MiB");
    wait_for("the compaction", || store.history().live_bytes() < 1 << 20);
}

#[test]
fn blocking_read_is_revoked_on_a_full_disk_without_further_writes() {
    let disk = Arc::new(Mem::new());
    let store = open(&disk);
    write(&store, 1);
    let pin = store.pin(0).unwrap().revocable();
    write(&store, 10);
    compact(&store);
    disk.set_capacity(Some(0));

    let _background = start(&store, &ReportedFailure::default(), real_clock());
    wait_for("the revocation", || pin.validate(Ok(())).is_err());
}

/// Holds the writer up in a turn: after its sync, and again at its end. Each time it sends on `held`, and waits for `resume`.
struct Holdups {
    held: mpsc::Sender<()>,
    resume: mpsc::Receiver<()>,
}

impl WriterEvents for Holdups {
    fn durable(&self, _: Bytes) {
        self.compacted();
    }
    fn compacted(&self) {
        let _ = self.held.send(());
        let _ = self.resume.recv();
    }
    fn full(&self) {}
    fn failed(&self, _: Error) {}
}

#[test]
fn long_turn_shows_its_progress() {
    let store = open(&Arc::new(Mem::new()));
    write(&store, 10);
    compact(&store);

    // The clock jumps after its first reading, so the first turn syncs.
    let has_started = AtomicBool::new(false);
    let clock = Arc::new(move || if has_started.swap(true, Ordering::Relaxed) { TIMEOUT } else { Duration::ZERO });
    let (held, is_held) = mpsc::channel();
    let (resumer, resume) = mpsc::channel();
    let current = Arc::new(Current::new(store.clone()));
    let background = BackgroundWriter::start(current, Holdups { held, resume }, "test", None, clock, Arc::default()).unwrap();
    // Moved here to be dropped first, because dropping the writer waits for its thread.
    let resumer = Box::new(resumer);

    is_held.recv_timeout(TIMEOUT).unwrap();
    let turn = background.current_turn().unwrap();
    let at_sync = background.progress().unwrap();
    assert_eq!(background.progress(), Some(at_sync));

    write(&store, 1);
    store.history().write_out().unwrap();
    let after_batch = background.progress().unwrap();
    assert!(after_batch > at_sync);

    resumer.send(()).unwrap();
    is_held.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(background.current_turn(), Some(turn));
    assert!(background.progress() > Some(after_batch));
}
