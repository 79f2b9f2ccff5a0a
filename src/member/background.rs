//! The background writer: one thread that writes applied state to the storage and frees space there.
//!
//! A write is acknowledged before this thread stores it. Applied state is held in memory, in the *tail*, and the entries that produced it
//! are in the Raft log on disk. The thread's [loop](worker) writes the state to the storage, and syncs it so that the log can be purged up
//! to the synced entry. It also runs compactions and frees their space. One iteration of the loop is a *turn*.
//!
//! ```text
//! apply -> tail (memory) --write_out--> storage --sync--> durable up to entry 900 -> the log before 900 can be purged
//! ```
//!
//! While clients write, the thread is [throttled](crate::runtime::throttle): it runs only for a share of the time. As its pending work (its
//! *debt*) grows, the [controller] raises that share, and then delays clients' writes, so that freeing keeps pace with writing.
//!
//! The storage keeps a *reserve* of allocated disk space. It releases that space when the disk is full, because deletes and compactions
//! need room before they free any.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use self::controller::Controller;
pub(crate) use self::controller::{Debt, Quota};
use self::worker::{WRITE_BYTES, Worker};
use crate::error::{Error, Result};
use crate::raft::machine::Clock;
use crate::runtime::threads;
use crate::state::mvcc::Current;
use crate::telemetry::metrics::{Counters, Histogram, MillisecondLatency};
use crate::util::sync::lock;

mod controller;
#[cfg(test)]
mod tests;
mod worker;

/// Callbacks through which the writer notifies the member.
pub(crate) trait WriterEvents: Send + 'static {
    /// Reports that the state is on disk up to a log entry. `applied` is the encoded position of that entry, as the applier stored it.
    fn durable(&self, applied: Bytes);
    /// Reports that a compaction is complete.
    fn compacted(&self);
    /// Reports that the disk has become full.
    fn full(&self);
    /// Reports that the storage cannot be written. `Corrupt` means that it is damaged; any other error means that it has failed for good.
    fn failed(&self, err: Error);
    /// Whether the store is unusable, and waits to be replaced with that of a peer.
    fn is_halted(&self) -> bool {
        false
    }
}

/// Requests for the thread's next turn. See the methods of [`BackgroundWriter`] that set them.
#[derive(Default)]
struct Requests {
    stop: bool,
    wake: bool,
    poll: bool,
    /// The free space that the log asks for.
    log_bytes: Option<u64>,
    defragment: Vec<oneshot::Sender<Result<()>>>,
}

/// The state that the thread shares with its handle.
struct Control {
    current: Arc<Current>,
    clock: Clock,
    controller: Mutex<Controller>,
    requests: Mutex<Requests>,
    woken: Condvar,
    /// Whether the thread has found the disk full.
    full: AtomicBool,
    /// The thread measures the free space once per turn, but writes can fill a nearly full disk within one turn. So each client write
    /// compares the [appended bytes](crate::storage::history::History::appended_bytes) with `appended_max`, the count at which the measured
    /// space would be used up. Once that count is reached, the write sets `is_room_used_up`. The next measurement resets both fields.
    appended_max: AtomicU64,
    is_room_used_up: AtomicBool,
    /// Whether the last turn has left work that it could continue at once.
    is_busy: AtomicBool,
    /// Whether the storage is being rewritten into new files, for a defragmentation or because it wastes too much space.
    rewriting: AtomicBool,
    /// Incremented before and after each turn, so it is odd during a turn.
    turns: AtomicU64,
    /// The number of tasks that the turns have run. A task is one step of a turn.
    tasks: AtomicU64,
    /// Skip the final write when stopping.
    skip_last_write: AtomicBool,
    /// The revision up to which compactions are complete.
    compacted: watch::Sender<i64>,
    compactions: MillisecondLatency,
    compaction_steps: MillisecondLatency,
    /// The equivalent of `woken` when the writer runs as a simulated task.
    #[cfg(feature = "simulation")]
    notified: tokio::sync::Notify,
}

impl Control {
    /// Locks the controller, and updates its unwritten bytes.
    fn controller(&self) -> MutexGuard<'_, Controller> {
        let store = self.current.get();
        let unwritten = store.history().unwritten_bytes();
        let mut controller = lock(&self.controller);
        controller.set_unwritten(unwritten, store.history().unwritten_limit());
        controller
    }

    fn notify(&self) {
        self.woken.notify_one();
        #[cfg(feature = "simulation")]
        self.notified.notify_one();
    }
}

/// A handle to the background writer thread; [`stop`](Self::stop) joins it.
pub(crate) struct BackgroundWriter {
    shared: Arc<Control>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl BackgroundWriter {
    /// Starts the thread. `quota` is the space quota in bytes, if there is one.
    ///
    /// # Errors
    /// `Io` when the thread cannot be started.
    pub fn start(
        current: Arc<Current>,
        events: impl WriterEvents,
        name: &str,
        quota: Option<u64>,
        clock: Clock,
        counters: Arc<Counters>,
    ) -> Result<BackgroundWriter> {
        let shared = Arc::new(Control {
            compacted: watch::Sender::new(current.get().compaction_done()),
            current,
            clock,
            controller: Mutex::new(Controller::new(quota)),
            requests: Mutex::default(),
            woken: Condvar::new(),
            full: AtomicBool::new(false),
            appended_max: AtomicU64::new(u64::MAX),
            is_room_used_up: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            rewriting: AtomicBool::new(false),
            turns: AtomicU64::new(0),
            tasks: AtomicU64::new(0),
            compactions: MillisecondLatency::of_compactions(),
            compaction_steps: MillisecondLatency::of_compaction_steps(),
            skip_last_write: AtomicBool::new(false),
            #[cfg(feature = "simulation")]
            notified: tokio::sync::Notify::new(),
        });

        let worker = Worker::new(shared.clone(), Box::new(events), counters);
        #[cfg(feature = "simulation")]
        if crate::runtime::environment::is_simulated() {
            tokio::spawn(crate::runtime::environment::owned(worker.run_as_task()));
            return Ok(BackgroundWriter { shared, thread: Mutex::new(None) });
        }

        let thread = threads::spawn(&format!("quorate-store-{name}"), move || worker.run());
        let thread = thread.map_err(|err| Error::io("start the background writer of", name, err))?;
        Ok(BackgroundWriter { shared, thread: Mutex::new(Some(thread)) })
    }

    /// Whether the disk is full: the thread has found it so, or later writes are estimated to have used up the room outside the reserve.
    pub fn is_full(&self) -> bool {
        self.is_measured_full() || self.shared.is_room_used_up.load(Ordering::Relaxed)
    }

    /// Like [`is_full`](Self::is_full), but only by the thread's last measurement. It ignores later writes.
    pub fn is_measured_full(&self) -> bool {
        self.shared.full.load(Ordering::Relaxed)
    }

    /// Whether the disk is full, and there is nothing left to free.
    pub fn is_stuck(&self) -> bool {
        self.is_full() && !self.shared.is_busy.load(Ordering::Relaxed)
    }

    /// Asks the next turn to release enough of the storage's reserve to leave `bytes` free for the log. Nothing is released if the
    /// reserve cannot spare that much.
    pub fn make_room_for_log(&self, bytes: u64) {
        lock(&self.shared.requests).log_bytes = Some(bytes);
    }

    /// Admits a write of `bytes` to the log. `Err` is the expected wait at the present rate; the caller must pause and ask again. With
    /// `is_following`, the member is paced as a follower, which tolerates twice as many unwritten bytes as a leader. The `unapplied` bytes
    /// of its log count as unwritten.
    pub fn admit(&self, bytes: u64, is_following: bool, unapplied: u64) -> Result<(), Duration> {
        if self.shared.current.get().history().appended_bytes() >= self.shared.appended_max.load(Ordering::Relaxed) {
            self.shared.is_room_used_up.store(true, Ordering::Relaxed);
        }

        let mut controller = self.shared.controller();
        let is_write_due = controller.debt(Debt::Unwritten) >= WRITE_BYTES;
        controller.set_following(is_following);
        controller.add_unapplied(unapplied);
        let admitted = controller.admit((self.shared.clock)(), bytes);
        drop(controller);

        // If enough bytes are unwritten and the thread is idle, make it write them now, instead of at its next poll.
        if is_write_due && self.current_turn().is_none() && !self.shared.full.load(Ordering::Relaxed) {
            self.poll();
        }
        admitted
    }

    /// Reports the size of the log beyond the amount that is retained for other members.
    pub fn set_log_debt(&self, bytes: u64) {
        lock(&self.shared.controller).set_log(bytes);
    }

    /// Whether the space quota has room for a request that costs `cost` bytes.
    pub fn check_quota(&self, cost: u64) -> Quota {
        let store = self.shared.current.get();
        // Read the compacted revision before the bytes in use, or a request could be refused wrongly. If a compaction completed between the
        // two reads, the other order would see the large size from before it, and no pending compaction that could reduce that size.
        let compacted = *self.shared.compacted.borrow();
        let needed = store.history().live_bytes().saturating_add(cost);
        let (_, requested_compaction) = store.revisions();
        let is_compaction_pending = requested_compaction > compacted;
        lock(&self.shared.controller).check_quota(needed, is_compaction_pending)
    }

    /// Whether long reads, such as snapshots, have blocked a compaction for so long that they should now run unthrottled.
    pub fn must_hurry_reads(&self) -> bool {
        lock(&self.shared.controller).must_hurry_reads()
    }

    /// The bytes in use, minus those that a compaction might have freed if a long read did not block it.
    pub fn unblocked_bytes(&self) -> u64 {
        let in_use = self.shared.current.get().history().live_bytes();
        in_use.saturating_sub(lock(&self.shared.controller).blocked_bytes())
    }

    /// Each debt with its size and its limit, in bytes.
    pub fn debts(&self) -> [(Debt, u64, u64); 4] {
        let controller = self.shared.controller();
        Debt::ALL.map(|debt| (debt, controller.debt(debt), controller.limit(debt)))
    }

    /// The limit on writes in bytes per second, if any, and the total time for which writes were delayed.
    pub fn pacing(&self) -> (Option<f64>, Duration) {
        let controller = self.shared.controller();
        (controller.write_rate(), controller.delayed())
    }

    /// How long compactions took, and how long their steps took, in milliseconds.
    pub fn compaction_times(&self) -> (Histogram, Histogram) {
        (self.shared.compactions.histogram(), self.shared.compaction_steps.histogram())
    }

    /// The number of the current turn (one iteration of the thread's loop), or `None` between turns. Turns are bounded, so a long turn
    /// indicates a slow disk.
    pub fn current_turn(&self) -> Option<u64> {
        let turns = self.shared.turns.load(Ordering::Relaxed);
        if turns % 2 == 1 { Some(turns) } else { None }
    }

    /// Like [`current_turn`](Self::current_turn), but the number also grows during a turn, with each task and with the bytes written. If it
    /// stops growing, the disk has stalled.
    pub fn progress(&self) -> Option<u64> {
        let turn = self.current_turn()?;
        Some(turn + self.shared.tasks.load(Ordering::Relaxed) + self.shared.current.get().history().written_bytes())
    }

    /// Whether the storage is being rewritten.
    pub fn is_rewriting(&self) -> bool {
        self.shared.rewriting.load(Ordering::Relaxed)
    }

    /// Whether the thread is running.
    pub fn is_running(&self) -> bool {
        #[cfg(feature = "simulation")]
        if crate::runtime::environment::is_simulated() {
            return true;
        }
        lock(&self.thread).as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Wakes the thread to write, or to begin a compaction.
    pub fn wake(&self) {
        lock(&self.shared.requests).wake = true;
        self.shared.notify();
    }

    /// Makes the thread check for work. Unlike [`wake`](Self::wake), this causes a write only if one is due anyway.
    pub fn poll(&self) {
        lock(&self.shared.requests).poll = true;
        self.shared.notify();
    }

    /// Rewrites the storage into new files without wasted space, while it stays in use.
    pub async fn defragment(&self) -> Result<()> {
        let (done, wait) = oneshot::channel();
        {
            let mut requests = lock(&self.shared.requests);
            if requests.stop {
                return Err(Error::Stopped);
            }
            requests.defragment.push(done);
        }
        self.shared.notify();
        wait.await.unwrap_or(Err(Error::Stopped))
    }

    /// Subscribes to the revision up to which compactions are complete.
    pub fn compacted(&self) -> watch::Receiver<i64> {
        self.shared.compacted.subscribe()
    }

    /// Makes [`stop`](Self::stop) skip the final write, as if the process crashed: the next start replays the log, which takes longer.
    pub fn skip_last_write(&self) {
        self.shared.skip_last_write.store(true, Ordering::Relaxed);
    }

    /// Writes and syncs everything (unless [`skip_last_write`](Self::skip_last_write) was called), and joins the thread. Blocks, so it must
    /// not be called from async code.
    pub fn stop(&self) {
        lock(&self.shared.requests).stop = true;
        self.shared.notify();
        let thread = lock(&self.thread).take();
        if let Some(thread) = thread {
            // The panic hook has already reported any panic of the thread.
            let _ = thread.join();
        }
    }
}

impl Drop for BackgroundWriter {
    fn drop(&mut self) {
        self.stop();
    }
}
