//! The background writer's loop, which writes the applied state to disk and frees space there.
//!
//! One iteration of the loop is a *turn*. A turn runs one short round of each task below, in this order, so that the thread can switch
//! tasks or stop within milliseconds. A *record* is one version of a key, and records are stored in *blocks*. *Waste* is the disk space
//! that removed data still occupies.
//!
//! | task | effect |
//! |---|---|
//! | compact | finds the records that a compaction removes, and marks them as *dead* in memory |
//! | write | stores the applied changes and those marks, if a write is due; syncs them if a sync is due |
//! | collect | repacks the live records of blocks that are mostly dead |
//! | reclaim | returns the space of deleted values, such as those blocks, to the file system |
//! | rewrite | copies the whole database into new files, on request or when it has grown too wasteful |
//!
//! The loop works on the member's [current](crate::state::mvcc::Current) store. After a snapshot has replaced that store, the next turn
//! switches to the new one and drops all unwritten changes of the old one.
//!
//! # Compaction
//! A compaction is done in rounds of at most about [`ROUND_TIME`]. Unless writes are failing, the dead-record marks of each round are
//! written before the next round, so that neither memory nor batches grow. A compaction needs no further log entry, so the space of an idle
//! store is freed too. A compaction is [complete](super::BackgroundWriter::compacted) once all its dead-record marks are written to the
//! storage.
//!
//! # When the disk is full
//! The storage keeps a *reserve* of allocated space, which it releases when the disk runs out. The disk counts as
//! [full](super::BackgroundWriter::is_full) early, while the changes in memory still fit and the reserve still has room for deleting every
//! key. The member then refuses requests that need space, and serves those that free it. Reads that block a compaction are aborted. If a
//! write fails nevertheless, its changes stay in memory. Space is still reclaimed, and every [`FULL_RETRY`] the storage is reopened and the
//! write is retried.
//!
//! While writes fail, compaction continues in memory, up to [`DEAD_RECORDS_HIGH`] dead records. That saves space, because a record that
//! dies in memory need never be written. The records of the failed batch are the exception: a part of that batch may already be in the
//! storage, so it must be repeated unchanged, before any new marks. A compaction that finds dead records therefore completes only once the
//! disk has room for both that batch and the compaction's marks.
//!
//! # When the storage is damaged
//! The damage is [recorded](crate::storage::damage), so that the member replaces the store. Until then the tasks that do not need the
//! damaged data continue, and a failed write is retried as on a full disk. Any other failure is fatal: the member stops.
//!
//! # When descriptors or threads are short
//! A write rarely needs a new file descriptor or thread. If the system refuses one, the write is retried as on a full disk, but puts are
//! accepted until the changes in memory reach their limit.
//!
//! # When a rewrite fails
//! The live files are not affected, so a failed rewrite neither causes requests to be refused nor stops the member, whether it ran out of
//! space or of file descriptors. The caller of `defragment` gets the error, and no automatic rewrite starts for [`REWRITE_PAUSE`].
//! If the live files themselves have failed, the next write reports the failure.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::controller::{Debt, Observation, step_bytes};
use super::{Control, Requests, WriterEvents};
use crate::error::{Error, Outage, Result};
use crate::runtime::environment::scaled;
use crate::runtime::throttle::{IdleDetector, SHARE_MAX, throttled, yield_if_throttled};
use crate::state::mvcc::Store;
use crate::storage::history::{RECORD_OVERHEAD, deletion_cost};
use crate::storage::{Backend, Space};
use crate::telemetry::metrics::Counters;
use crate::util::sync::lock;

/// How often the thread checks for work.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The poll interval while idle. The member [polls](super::BackgroundWriter::poll) the thread after it has applied entries, so this
/// interval only serves to check that the storage's files are still in place. In tests the interval is too long to expire, so that a
/// missing call is noticed.
const IDLE_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 3600 } else { 5 });

/// Applied state is written after `WRITE_INTERVAL`, or once the unwritten changes reach `WRITE_BYTES`. Each write costs several syncs, and
/// small writes create small blocks that are written again later.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const WRITE_BYTES: u64 = 2 * 1024 * 1024;

/// Written state is synced after `SYNC_INTERVAL` or `SYNC_BYTES`, whichever comes first. This bounds the log that a restart must replay,
/// and under load it lets log segments be purged early enough to be reused.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
pub(super) const SYNC_BYTES: u64 = 8 << 20;

/// How long to wait before the next attempt to write to a full disk.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// A disk's *room* is the bytes that may still be written, less the changes that wait in memory. A disk counts as full once its room falls
/// below half of this value, and accepts puts again only once the room reaches the whole value. The gap keeps the disk from flapping
/// between full and usable with every write.
const RESUME_BYTES: u64 = 2 << 20;

/// The total size of the blocks that one turn repacks on a full disk. Repacking starts only if twice as much space is free or reserved.
const FULL_COLLECT_BYTES: usize = 512 << 10;

/// The time after which a round of a task starts no further step.
const ROUND_TIME: Duration = Duration::from_millis(20);

/// The maximum number of compaction steps in one round. Steps that mark no record dead do not count. 16 steps mark at most 16,384 records
/// dead.
const COMPACT_STEPS: usize = 16;

/// Maximum number of dead records (about 64 MiB) that wait in memory while the disk is full. At this limit, compaction pauses too.
const DEAD_RECORDS_HIGH: usize = 1 << 20;

/// How long automatic rewrites are suspended after a rewrite fails or fills the disk.
pub(super) const REWRITE_PAUSE: Duration = Duration::from_secs(10 * 60);

/// The storage is rewritten once its database is larger than this margin plus twice the size that it had after the last rewrite.
pub(super) const REWRITE_BYTES_MIN: u64 = 64 << 20;

/// The free space that an automatic rewrite needs in addition to its copy of the live data.
const REWRITE_FREE_BYTES: u64 = 16 << 20;

pub(super) struct Worker {
    /// The store that the worker currently writes, and that store's backend.
    store: Arc<Store>,
    backend: Arc<dyn Backend>,
    events: Box<dyn WriterEvents>,
    shared: Arc<Control>,
    counters: Arc<Counters>,
    /// Whether something was written since the last sync.
    dirty: bool,
    /// Whether the last write found the disk full.
    hit_full_disk: bool,
    /// Whether the last write failed because the system could not provide a file descriptor or a thread.
    hit_shortage: bool,
    /// Whether the last write has failed because of damage.
    hit_damage: bool,
    /// Whether the last turn has left waste to reclaim.
    is_reclaiming: bool,
    /// The space that the storage reserves for deleting all keys.
    deletion_bytes: u64,
    /// Callers that wait for the current rewrite.
    waiting: Vec<oneshot::Sender<Result<()>>>,
    /// The start time of the current rewrite, if one is in progress.
    rewrite_began: Option<Duration>,
    /// The time of the first step of the current compaction.
    compaction_began: Option<Duration>,
    /// No automatic rewrite starts before this time.
    paused_until: Duration,
    /// Whether compaction has made dead-record marks that are not written yet.
    has_unwritten_marks: bool,
    /// Whether the storage has failed for good. No task runs after that.
    failed: bool,
    /// Detects client writes by watching the store's revision.
    activity: IdleDetector,
    /// The times of the last sync and of the last write.
    synced_at: Duration,
    written_at: Duration,
    /// The bytes that the history had written at the last sync.
    synced_bytes: u64,
}

impl Worker {
    pub fn new(shared: Arc<Control>, events: Box<dyn WriterEvents>, counters: Arc<Counters>) -> Worker {
        let store = shared.current.get();
        let mut worker = Worker {
            backend: store.history().backend().clone(),
            store,
            events,
            synced_at: (shared.clock)(),
            shared,
            counters,
            dirty: false,
            hit_full_disk: false,
            hit_shortage: false,
            hit_damage: false,
            is_reclaiming: false,
            deletion_bytes: 0,
            waiting: Vec::new(),
            rewrite_began: None,
            compaction_began: None,
            paused_until: Duration::ZERO,
            has_unwritten_marks: false,
            failed: false,
            activity: IdleDetector::default(),
            written_at: Duration::ZERO,
            synced_bytes: 0,
        };
        // Size the reserve before the first turn, because the log is about to be replayed, and may hold a large delete.
        worker.size_reserve();
        worker.report_room(&worker.backend.space());
        worker
    }

    pub fn run(mut self) {
        let turns = std::panic::AssertUnwindSafe(|| {
            let mut pause = Some(POLL_INTERVAL);
            while let Some(wait) = pause {
                let requests = self.wait(wait);
                // The thread works for only `share` of its time, in steps of a matching size. The last turn is not throttled.
                let share = if requests.stop { 1.0 } else { self.share() };
                // `turns` is incremented before and after a turn, so it is odd during one.
                self.shared.turns.fetch_add(1, Ordering::Relaxed);
                pause = throttled(share, || self.turn(requests, step_bytes(share)));
                self.shared.turns.fetch_add(1, Ordering::Relaxed);
            }
        });
        if std::panic::catch_unwind(turns).is_err() {
            // Otherwise the member would keep running without writing its state.
            self.events.failed(Error::Failed("the background writer panicked".into()));
        }
    }

    /// The equivalent of [`run`](Self::run) for simulations. Other tasks run between turns.
    #[cfg(feature = "simulation")]
    pub async fn run_as_task(mut self) {
        let shared = self.shared.clone();
        let mut pause = Some(POLL_INTERVAL);
        while let Some(wait) = pause {
            let _ = tokio::time::timeout(wait.max(Duration::from_millis(1)), shared.notified.notified()).await;
            let requests = self.wait(Duration::ZERO);
            shared.turns.fetch_add(1, Ordering::Relaxed);
            crate::runtime::environment::state_disk().await;
            let step_bytes = step_bytes(self.share());
            pause = self.turn(requests, step_bytes);
            shared.turns.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn now(&self) -> Duration {
        (self.shared.clock)()
    }

    /// The fraction of its time for which the thread may run. While clients write, the [controller](super::controller) sets it. Otherwise
    /// it is [`SHARE_MAX`], so the thread still pauses a little. Compaction takes an unfair lock that requests need too, so without pauses
    /// requests could starve.
    fn share(&mut self) -> f64 {
        if self.activity.is_recent(self.now(), self.store.revision()) { self.shared.controller().share() } else { SHARE_MAX }
    }

    /// Sleeps for `wait`, or until there is a request.
    fn wait(&self, wait: Duration) -> Requests {
        let mut requests = lock(&self.shared.requests);
        if !requests.stop && !requests.wake && !requests.poll && requests.defragment.is_empty() && !wait.is_zero() {
            requests = self.shared.woken.wait_timeout(requests, wait).unwrap_or_else(std::sync::PoisonError::into_inner).0;
        }

        // A request to stop stays set, so that `defragment` accepts no further callers.
        let rest = Requests { stop: requests.stop, ..Requests::default() };
        std::mem::replace(&mut *requests, rest)
    }

    /// Does the work that is due. Returns the pause before the next turn, or `None` after the last turn. Of the requests, `wake` asks for a
    /// write, whereas `poll` only ends the wait before the turn.
    fn turn(&mut self, requests: Requests, step_bytes: usize) -> Option<Duration> {
        let Requests { stop, wake, defragment, log_bytes, poll: _ } = requests;
        if stop && self.shared.skip_last_write.load(Ordering::Relaxed) {
            return None;
        }

        self.switch_store();
        let rewrite_requested = !defragment.is_empty();
        self.waiting.extend(defragment);
        // A halted store is unusable, and must not be written. Wait until a peer's store replaces it, and send the callers of `defragment`
        // to other members meanwhile.
        if self.events.is_halted() {
            self.end_rewrite(&Err(Error::Unavailable(Outage::Behind)));
            return (!stop).then_some(FULL_RETRY);
        }

        let mut busy = !stop && self.run_task(Worker::compact);
        let must_sync = stop || rewrite_requested || self.is_sync_due();
        if must_sync || self.is_write_due(wake) {
            self.run_task(|worker| worker.write(must_sync, stop));
        }
        if stop {
            return None;
        }

        self.size_reserve();
        // The Raft log has asked for disk space, so release a part of the reserve.
        if let Some(bytes) = log_bytes {
            self.backend.lend_reserve(bytes);
        }
        busy |= self.run_task(|worker| worker.collect(step_bytes));
        yield_if_throttled();
        self.is_reclaiming = self.run_task(|worker| worker.reclaim(step_bytes));
        busy |= self.is_reclaiming;
        busy |= self.run_task(|worker| worker.rewrite(step_bytes));

        self.shared.is_busy.store(busy, Ordering::Relaxed);
        self.report();
        yield_if_throttled();

        Some(if busy || (!self.failed && self.is_write_due(false)) {
            Duration::ZERO
        } else if self.shared.full.load(Ordering::Relaxed) {
            FULL_RETRY
        } else if self.is_idle() {
            IDLE_INTERVAL
        } else {
            POLL_INTERVAL
        })
    }

    /// Runs a task unless the storage has failed. Returns whether the task has more to do at once.
    fn run_task(&mut self, task: impl FnOnce(&mut Worker) -> Result<bool>) -> bool {
        let more = if self.failed { Err(Error::Stopped) } else { task(self) };
        self.shared.tasks.fetch_add(1, Ordering::Relaxed);
        more.unwrap_or_else(|err| {
            self.handle_failure(err);
            false
        })
    }

    /// Whether the last write has failed for a temporary cause: a full disk, or a shortage of descriptors or threads. The storage must then
    /// be reopened before the next write.
    fn must_reopen(&self) -> bool {
        self.hit_full_disk || self.hit_shortage
    }

    /// Whether no work is left, so that the thread may sleep for [`IDLE_INTERVAL`].
    fn is_idle(&self) -> bool {
        // `revisions().1` is the revision of the last requested compaction. The history's *tail* is its changes in memory.
        let has_compacted = self.store.compaction_done() >= self.store.revisions().1;
        has_compacted && !self.dirty && !self.has_unwritten_marks && self.waiting.is_empty() && self.store.history().stats().tail_bytes == 0
    }

    fn is_sync_due(&self) -> bool {
        let stats = self.store.history().stats();
        let elapsed = self.now().saturating_sub(self.synced_at);
        // A large log also calls for a sync, which lets it be purged. `Debt::Log` is the log beyond the amount that is retained for other
        // members. It is checked separately from the size of the changes, because the log can grow without changing the state much, as with
        // transactions whose compares fail.
        let is_log_large = elapsed >= POLL_INTERVAL && self.shared.controller().debt(Debt::Log) > 0;
        let is_large = (stats.written_bytes + stats.tail_bytes).saturating_sub(self.synced_bytes) >= scaled(SYNC_BYTES);
        // After a failed write, sync with each retry, and not in between.
        if self.must_reopen() || self.hit_damage { self.is_write_due(false) } else { is_log_large || is_large || elapsed >= SYNC_INTERVAL }
    }

    /// Whether to write now. `is_requested` means that the thread was woken to write. Dead-record marks are written at once, so that they
    /// do not pile up over several rounds of compaction. After a failed write, the next one is due only after `FULL_RETRY`.
    fn is_write_due(&self, is_requested: bool) -> bool {
        let history = self.store.history();
        let elapsed = self.now().saturating_sub(self.written_at);
        if self.must_reopen() || self.hit_damage {
            return elapsed >= FULL_RETRY;
        }
        is_requested || elapsed >= WRITE_INTERVAL || history.pending_dead_records() > 0 || history.unwritten_bytes() >= WRITE_BYTES
    }

    /// Switches to the member's current store, if it was replaced.
    fn switch_store(&mut self) {
        if self.shared.current.is(&self.store) {
            return;
        }
        tracing::debug!("the background writer is switching to the new store");

        self.end_rewrite(&Err(Error::Failed("a snapshot from the leader has replaced the storage".into())));
        self.store = self.shared.current.get();
        self.backend = self.store.history().backend().clone();

        self.shared.controller().reset();
        self.dirty = false;
        self.hit_full_disk = false;
        self.hit_shortage = false;
        self.hit_damage = false;
        self.has_unwritten_marks = false;
        self.synced_bytes = 0;
        self.paused_until = Duration::ZERO;
    }

    /// Publishes the outcome of a turn: the progress of compaction, whether the disk is full, and the figures from which the controller
    /// derives the *debts*, the work that writes have left for this thread.
    fn report(&mut self) {
        let history = self.store.history();
        let space = self.backend.space();
        let is_full = self.report_room(&space);

        // The revision of the last requested compaction.
        let requested = self.store.revisions().1;
        // The marks are still unwritten while some are pending, or if the write that took them has hit a full disk or a shortage.
        self.has_unwritten_marks &= history.pending_dead_records() > 0 || self.must_reopen();
        // A compaction is complete only when all its dead-record marks are written.
        let compacted = if self.has_unwritten_marks { *self.shared.compacted.borrow() } else { self.store.compaction_done() };
        let observation = Observation {
            appended: history.appended_bytes(),
            in_use: history.live_bytes(),
            free: space.free_bytes,
            waste: space.reclaimable_bytes + history.collectable_bytes(),
            requested,
            compacted,
            is_blocked: self.store.is_compaction_blocked(),
        };

        let mut controller = self.shared.controller();
        controller.observe(observation);
        // The controller asks to abort the reads that block a compaction only after clients have written much more. Clients cannot do that
        // on a full disk, so there the reads are aborted at once.
        let must_abort_reads = controller.must_abort_reads() || (is_full && observation.is_blocked);
        drop(controller);
        if must_abort_reads && self.store.revoke_pins(requested) {
            tracing::warn!(revision = requested, "space is running out: aborting the snapshots and ranges that block a compaction");
        }

        // Publish `compacted`. If it has changed, a compaction has completed.
        if self.shared.compacted.send_if_modified(|before| std::mem::replace(before, compacted) != compacted) {
            let now = self.now();
            self.shared.compactions.observe(now.saturating_sub(self.compaction_began.take().unwrap_or(now)));
            self.events.compacted();
        }
    }

    /// Publishes how much more may be written. Returns whether the disk is full.
    fn report_room(&self, space: &Space) -> bool {
        let history = self.store.history();
        let room = space.room_bytes.saturating_sub(history.unwritten_bytes());
        // A disk that is already full needs more room to count as usable again, so that the state does not flap.
        let room_min = if self.shared.full.load(Ordering::Relaxed) { RESUME_BYTES } else { RESUME_BYTES / 2 };
        let is_full = self.hit_full_disk || space.is_low || room < room_min;
        self.set_full(is_full, &"only reserved space is left");

        // Clients could fill the disk before the next measurement, so give them a limit. Once the appended bytes reach `appended_max`, a
        // write sets `is_room_used_up`, and the disk counts as full until it is measured again. The limit allows only half of the room,
        // because the log may be on the same disk, and grows by as much as the state.
        self.shared.appended_max.store(history.appended_bytes().saturating_add(room / 2), Ordering::Relaxed);
        self.shared.is_room_used_up.store(false, Ordering::Relaxed);
        is_full
    }

    /// Sizes the storage's reserve for deleting all keys. The space for a deleted key stays reserved until its tombstone is written.
    fn size_reserve(&mut self) {
        let for_live_keys = self.store.deletion_bytes();
        // The reserve may shrink only as far as it still covers the unwritten tombstones. Their number is unknown, so assume the worst
        // case: all unwritten bytes are tombstones of the shortest key, which need the most disk space for their size in memory.
        let tombstones_max = self.store.history().unwritten_bytes().div_ceil(RECORD_OVERHEAD);
        // After a write has found the disk full, the reserve does not shrink at all.
        let reserve_max = if self.hit_full_disk { u64::MAX } else { for_live_keys + tombstones_max * deletion_cost(0) };
        // Grow to `for_live_keys` at once, but shrink only down to `reserve_max`.
        self.deletion_bytes = self.deletion_bytes.clamp(for_live_keys, reserve_max);
        self.backend.reserve_for_deletion(self.deletion_bytes);
    }

    fn set_full(&self, is_full: bool, cause: &dyn std::fmt::Display) {
        match (self.shared.full.swap(is_full, Ordering::Relaxed), is_full) {
            (false, true) => {
                tracing::error!(error = %cause, "the disk is full: writes that need space are refused until space is freed");
                self.events.full();
            }
            (true, false) => tracing::info!("the disk accepts writes again"),
            _ => {}
        }
    }

    /// Writes the applied changes, and syncs if `sync` is set. `is_last` marks the write before the thread stops. If the previous write
    /// failed for a temporary cause, the storage is reopened first. As a task, this never has more to do, so it returns `false`.
    fn write(&mut self, sync: bool, is_last: bool) -> Result<bool> {
        let outcome = self.try_write(sync, is_last);
        self.hit_damage = false;
        // Tell the member about damage. Despite its name, `failed` does not treat `Corrupt` as fatal.
        if let Err(err @ Error::Corrupt { .. }) = &outcome {
            self.hit_damage = true;
            self.dirty = true;
            self.events.failed(err.clone());
        }
        outcome.map(|()| false)
    }

    fn try_write(&mut self, sync: bool, is_last: bool) -> Result<()> {
        let began = self.now();
        self.written_at = began;
        if self.must_reopen() {
            // The failed handle refuses further writes; a reopened handle may find space.
            self.backend.reopen()?;
        }

        // Write only once per turn. Later changes wait for the next turn, because small batches are expensive, in syncs and in bytes.
        let has_written = self.store.history().write_out()?;
        self.dirty |= has_written || self.must_reopen();
        self.hit_full_disk = false;
        self.hit_shortage = false;

        let syncs = sync && self.dirty;
        // The position of the last log entry whose changes are now durable.
        let applied = if syncs { self.store.history().sync()? } else { None };
        if sync {
            self.dirty = false;
            self.synced_at = self.now();
            self.synced_bytes = self.store.history().stats().written_bytes;
        }

        // Reporting the state as durable lets the log be purged. So first check that the state's files have not been deleted or replaced,
        // or a restart would find neither the state nor the log entries.
        if sync && !is_last {
            self.backend.check_files()?;
        }
        if let Some(applied) = applied {
            self.events.durable(applied);
        }

        if has_written || syncs {
            self.counters.backend_commit.observe(self.now().saturating_sub(began));
        }
        Ok(())
    }

    /// Handles a failure: a full disk and a shortage are temporary, damage is repaired, and everything else is fatal.
    fn handle_failure(&mut self, err: Error) {
        if self.events.is_halted() || !self.shared.current.is(&self.store) {
            tracing::info!(error = %err, "the storage failed after it was given up");
            return;
        }

        if err.is_disk_full() {
            self.hit_full_disk = true;
            self.set_full(true, &err);
        } else if err.is_shortage() {
            self.counters.shortage().record(&err);
            self.dirty = true;
            if !std::mem::replace(&mut self.hit_shortage, true) {
                tracing::warn!(error = %err, "failed to write the state; retrying");
            }
        } else if matches!(err, Error::Corrupt { .. }) {
            self.store.history().damage().report(&err);
        } else if !std::mem::replace(&mut self.failed, true) {
            tracing::error!(error = %err, "the storage has failed");
            self.events.failed(err.clone());
        }

        // The backend aborts a rewrite in progress, either now or before the next write. Do not start another soon, because the rewrite may
        // be what has filled the disk.
        if self.rewrite_began.is_some() {
            self.paused_until = self.now() + REWRITE_PAUSE;
        }
        self.end_rewrite(&Err(err));
    }

    /// Runs a round of compaction, in memory. Like the tasks below, returns whether it has more to do at once.
    fn compact(&mut self) -> Result<bool> {
        if self.store.history().pending_dead_records() >= DEAD_RECORDS_HIGH {
            return Ok(false);
        }
        let began = self.now();
        let mut steps = 0;
        while steps < COMPACT_STEPS && self.now().saturating_sub(began) < ROUND_TIME {
            let step_began = self.now();
            let Some(removed) = self.store.compact_step()? else { return Ok(false) };

            self.compaction_began.get_or_insert(step_began);
            self.shared.compaction_steps.observe(self.now().saturating_sub(step_began));
            self.counters.compacted_keys.add(removed as u64);
            self.has_unwritten_marks |= removed > 0;
            steps += usize::from(removed > 0);
            yield_if_throttled();
        }
        Ok(true)
    }

    /// Repacks blocks that are mostly dead. The copies take extra space until the old blocks are reclaimed. So on a full disk, repacking
    /// waits until reclaiming has finished. If the copies did not fit, their failed write would hold up all later writes.
    fn collect(&self, step_bytes: usize) -> Result<bool> {
        let history = self.store.history();
        if !self.shared.full.load(Ordering::Relaxed) {
            return history.collect(step_bytes);
        }

        let space = self.backend.space();
        if self.hit_full_disk || space.free_bytes.saturating_add(space.reserve_bytes) < 2 * FULL_COLLECT_BYTES as u64 {
            return Ok(false);
        }
        // While waste is being reclaimed, repack nothing, but report that there is more to do.
        Ok(self.is_reclaiming || history.collect(FULL_COLLECT_BYTES)?)
    }

    /// Runs a round of freeing the space of deleted values.
    fn reclaim(&self, step_bytes: usize) -> Result<bool> {
        let began = self.now();
        while self.backend.reclaim(step_bytes)? {
            yield_if_throttled();
            if self.now().saturating_sub(began) >= ROUND_TIME {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the database is so wasteful that a rewrite should begin, and the disk has room for that.
    fn needs_rewrite(&self) -> bool {
        let space = self.backend.space();
        let copy_bytes = space.database_bytes.min(self.store.history().live_bytes());
        let is_wasteful = space.database_bytes > 2 * space.rewritten_bytes + REWRITE_BYTES_MIN;
        is_wasteful && space.free_bytes > copy_bytes + REWRITE_FREE_BYTES && self.now() >= self.paused_until
    }

    /// Begins a rewrite if one is wanted, and takes a step of the current one.
    fn rewrite(&mut self, step_bytes: usize) -> Result<bool> {
        if self.must_reopen() || (self.rewrite_began.is_none() && self.waiting.is_empty() && !self.needs_rewrite()) {
            return Ok(false);
        }

        let started = if self.rewrite_began.is_none() { self.backend.start_rewrite() } else { Ok(()) };
        let began = *self.rewrite_began.get_or_insert((self.shared.clock)());
        self.shared.rewriting.store(true, Ordering::Relaxed);

        // `rewrite_step` returns whether further steps remain.
        match started.and_then(|()| self.backend.rewrite_step(step_bytes)) {
            Ok(true) => return Ok(true),
            Ok(false) => {
                self.counters.defragment.observe(self.now().saturating_sub(began));
                self.end_rewrite(&Ok(()));
            }
            Err(err @ Error::Corrupt { .. }) => return Err(err),
            Err(err) => {
                tracing::warn!(error = %err, retry_in = ?REWRITE_PAUSE, "rewriting the storage failed; keeping the old files");
                self.counters.shortage().record(&err);
                self.paused_until = self.now() + REWRITE_PAUSE;
                self.end_rewrite(&Err(err));
            }
        }
        Ok(false)
    }

    /// Notifies the callers that wait for the current rewrite.
    fn end_rewrite(&mut self, outcome: &Result<()>) {
        self.rewrite_began = None;
        self.shared.rewriting.store(false, Ordering::Relaxed);
        for done in self.waiting.drain(..) {
            let _ = done.send(outcome.clone());
        }
    }
}
