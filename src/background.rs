//! The background writer: one thread that writes applied state to the storage and frees space there.
//!
//! Clients never wait for this thread. Applied state is held in memory, and the entries that produced it are in the Raft log on disk. This
//! thread writes the state to the storage every [`WRITE_INTERVAL`] or [`WRITE_BYTES`], and syncs the storage every [`SYNC_INTERVAL`] or
//! [`SYNC_BYTES`] so that the log can be purged up to the synced entry. It also runs compactions, and rewrites the storage when too much
//! space is wasted. Each step is bounded, so that the thread can switch tasks or stop within milliseconds. While clients write, the thread
//! is [throttled](crate::util::throttle): it takes smaller steps and runs a third of the time, unless it would fall behind.
//!
//! ```text
//! apply -> tail (memory) --write_out--> storage --sync--> durable up to entry 900 -> the log before 900 can be purged
//! ```
//!
//! The thread works on the member's [current](Current) store. After a snapshot has replaced that store, the next turn switches to the new
//! one and drops all unwritten changes of the old one.
//!
//! # Compaction
//! A compaction is done in rounds of at most about [`COMPACT_TIME`]. The dead-record marks of each round are written before the next round,
//! so that neither memory nor batches grow. A compaction needs no further log entry, so the space of an idle store is freed too. A
//! compaction is [complete](BackgroundWriter::compacted) once all its dead-record marks are written to the storage.
//!
//! # When the disk is full
//! Writes fail, and the changes stay in memory. The member sees this through [`BackgroundWriter::is_full`], and then refuses requests that
//! need space while still serving those that free it. Every [`FULL_RETRY`] the storage is reopened and the write is retried. Any other
//! failure is fatal: the member stops.
//!
//! Meanwhile, compaction continues in memory, up to [`DEAD_RECORDS_HIGH`] dead records, because records marked dead in the tail need never
//! be written. The failed batch (at most a few MiB) cannot be changed, because its number and digest are published and a part of it may be
//! in the storage. So a compaction that finds dead records completes only when that batch and the new marks fit on the disk.
//!
//! # When a rewrite fails
//! The live files are not affected, so a failed rewrite neither causes requests to be refused nor stops the member, whether it ran out of
//! space (a rewrite needs room for a second copy) or of file descriptors. The caller of `defragment` gets the error, and no automatic
//! rewrite starts for [`REWRITE_PAUSE`]. The exception is corruption found while copying, which is fatal here as everywhere else. If the
//! live files themselves have failed, the next write reports the failure.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use crate::error::{Error, Result};
use crate::metrics::Counters;
use crate::mvcc::{Current, Store};
use crate::raft::machine::Clock;
use crate::storage::Backend;
use crate::util::sync::lock;
use crate::util::throttle::{Activity, PAUSE, is_throttled, throttled, yield_if_throttled};

/// How often the thread checks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The poll interval while idle. This is only a fallback, because the member calls [`BackgroundWriter::poll`] after it has applied entries.
/// In tests the interval is too long to expire, so that a missing call is noticed.
const IDLE_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 3600 } else { 5 });

/// Applied state is written after `WRITE_INTERVAL`, or at the next poll once the unwritten changes reach `WRITE_BYTES`. Larger writes share
/// fewer pages with old data, so less data is written twice. Together with sled's placeholders for upcoming keys, this batching cut the
/// bytes written per put at 64 clients from 2.8 kB to 1.0 kB.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
const WRITE_BYTES: u64 = 2 * 1024 * 1024;

/// Written state is synced after `SYNC_INTERVAL` or `SYNC_BYTES`, whichever comes first. This bounds the log that a restart must replay,
/// and under load it lets log segments be purged early enough to be reused.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
const SYNC_BYTES: u64 = 8 << 20;

/// How long to wait before the next attempt to write to a full disk.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// The maximum number of compaction steps between two writes, and the time after which no further step starts. The time limit is needed
/// because even a step with a bounded number of keys and bytes can take long on a slow disk. 16 steps mark at most 16,384 records dead.
/// While clients write, a round stops after the first step that marks a record, because sled applies a batch under one lock and takes half
/// a millisecond per thousand dead records.
const COMPACT_STEPS: usize = 16;
const COMPACT_TIME: Duration = Duration::from_millis(10);

/// Pause after each compaction step. The lock that steps share with requests is unfair: without a pause, the next step would reacquire it
/// before a waiting request wakes up.
const STEP_PAUSE: Duration = Duration::from_micros(100);

/// Work is [throttled](crate::util::throttle) in favour of clients that write, unless more than this many bytes wait to be written.
const THROTTLE_BYTES_MAX: u64 = 4 * WRITE_BYTES;

/// Maximum number of dead records (about 64 MiB) that wait in memory while the disk is full. At this limit, compaction pauses too.
const DEAD_RECORDS_HIGH: usize = 1 << 20;

/// How long automatic rewrites are suspended after a rewrite fails or fills the disk.
const REWRITE_PAUSE: Duration = Duration::from_secs(10 * 60);

/// The bytes that one step may rewrite, when unthrottled and when throttled. Steps are small because a write to the Raft log has to wait
/// until the disk has written the step's data.
const STEP_BYTES: usize = 256 << 10;
const THROTTLED_STEP_BYTES: usize = 64 << 10;

/// The storage is rewritten into fresh files when its size on disk exceeds 2.5 times its live bytes plus this margin, and is also well
/// above its size after the last rewrite.
const REWRITE_BYTES_MIN: u64 = 64 << 20;

/// Callbacks through which the writer notifies the member.
pub(crate) trait WriterEvents: Send + 'static {
    /// Reports that the state is on disk up to the log entry that was committed with `applied`.
    fn durable(&self, applied: Bytes);
    /// Reports that a compaction is complete.
    fn compacted(&self);
    /// Reports that the storage has failed permanently.
    fn failed(&self, err: Error);
}

#[derive(Default)]
struct Requests {
    stop: bool,
    wake: bool,
    poll: bool,
    defragment: Vec<oneshot::Sender<Result<()>>>,
}

#[derive(Default)]
struct Control {
    requests: Mutex<Requests>,
    woken: Condvar,
    full: AtomicBool,
    rewriting: AtomicBool,
    /// Incremented before and after each turn, so it is odd during a turn.
    turns: AtomicU64,
    /// Skip the final write when stopping.
    skip_last_write: AtomicBool,
    compacted: watch::Sender<i64>,
    /// The equivalent of `woken` when the writer runs as a simulated task.
    #[cfg(feature = "simulation")]
    notified: tokio::sync::Notify,
}

impl Control {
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
    /// Starts the thread.
    ///
    /// # Errors
    /// `Io` when the thread cannot be started.
    pub fn start(
        current: Arc<Current>,
        events: impl WriterEvents,
        name: &str,
        clock: Clock,
        counters: Arc<Counters>,
    ) -> Result<BackgroundWriter> {
        let store = current.get();
        let backend = store.history().backend().clone();
        let shared = Arc::new(Control::default());
        shared.compacted.send_replace(store.compaction_done());
        let synced = clock();
        let worker = Worker {
            current,
            store,
            backend,
            events: Box::new(events),
            shared: shared.clone(),
            clock,
            counters,
            dirty: false,
            waiting: Vec::new(),
            copying: false,
            rewritten_bytes: 0,
            rewrite_began: None,
            paused_until: Duration::ZERO,
            unwritten: false,
            failed: false,
            activity: Activity::default(),
            synced,
            synced_bytes: 0,
            written: Duration::ZERO,
        };
        #[cfg(feature = "simulation")]
        if crate::util::environment::is_simulated() {
            tokio::spawn(crate::util::environment::owned(worker.run_as_task()));
            return Ok(BackgroundWriter { shared, thread: Mutex::new(None) });
        }
        let thread = std::thread::Builder::new().name(format!("quorate-store-{name}")).spawn(move || worker.run());
        let thread = thread.map_err(|err| Error::io("start the background writer of", name, err))?;
        Ok(BackgroundWriter { shared, thread: Mutex::new(Some(thread)) })
    }

    /// Whether the disk was full at the last write.
    pub fn is_full(&self) -> bool {
        self.shared.full.load(Ordering::Relaxed)
    }

    /// The number of the current turn (one iteration of the thread's loop), or `None` between turns. Turns are bounded, so a long turn
    /// indicates a stalled disk.
    pub fn works_at(&self) -> Option<u64> {
        Some(self.shared.turns.load(Ordering::Relaxed)).filter(|turns| turns % 2 == 1)
    }

    /// Whether the storage is being rewritten.
    pub fn is_rewriting(&self) -> bool {
        self.shared.rewriting.load(Ordering::Relaxed)
    }

    /// Whether the thread is running.
    pub fn is_running(&self) -> bool {
        #[cfg(feature = "simulation")]
        if crate::util::environment::is_simulated() {
            return true;
        }
        lock(&self.thread).as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// Wakes the thread to write, or to begin a compaction.
    pub fn wake(&self) {
        lock(&self.shared.requests).wake = true;
        self.shared.notify();
    }

    /// Makes the thread check for work, and write only if a write is due.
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

    /// Writes and syncs everything, and joins the thread. Blocks, so it must not be called from async code.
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

struct Worker {
    current: Arc<Current>,
    /// The store that the worker currently writes, and that store's backend.
    store: Arc<Store>,
    backend: Arc<dyn Backend>,
    events: Box<dyn WriterEvents>,
    shared: Arc<Control>,
    clock: Clock,
    counters: Arc<Counters>,
    /// Something was written since the last sync.
    dirty: bool,
    /// Callers that wait for the current rewrite.
    waiting: Vec<oneshot::Sender<Result<()>>>,
    /// Whether a rewrite is in progress, and the size of the storage after the last one.
    copying: bool,
    rewritten_bytes: u64,
    /// The start time of the current rewrite.
    rewrite_began: Option<Duration>,
    /// No automatic rewrite starts before this time.
    paused_until: Duration,
    /// Whether compaction has made dead-record marks that are not written yet.
    unwritten: bool,
    failed: bool,
    /// Detects client writes by watching the store's revision.
    activity: Activity,
    /// The times of the last sync and of the last write.
    synced: Duration,
    written: Duration,
    /// The bytes that the history had written at the last sync.
    synced_bytes: u64,
}

impl Worker {
    fn run(mut self) {
        let turns = std::panic::AssertUnwindSafe(|| {
            let mut pause = Some(POLL_INTERVAL);
            while let Some(wait) = pause {
                let full = self.shared.full.load(Ordering::Relaxed);
                let requests = self.wait(wait);
                let throttle = !requests.stop && self.must_throttle();
                self.shared.turns.fetch_add(1, Ordering::Relaxed);
                pause = throttled(throttle, || self.turn(full, requests));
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
    async fn run_as_task(mut self) {
        let shared = self.shared.clone();
        let mut pause = Some(POLL_INTERVAL);
        while let Some(wait) = pause {
            let full = shared.full.load(Ordering::Relaxed);
            let _ = tokio::time::timeout(wait.max(Duration::from_millis(1)), shared.notified.notified()).await;
            let requests = self.wait(Duration::ZERO);
            shared.turns.fetch_add(1, Ordering::Relaxed);
            crate::util::environment::state_disk().await;
            pause = self.turn(full, requests);
            shared.turns.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Does the work that is due. Returns the pause before the next turn, or `None` after the last turn.
    fn turn(&mut self, full: bool, requests: Requests) -> Option<Duration> {
        let Requests { stop, wake, defragment, poll: _ } = requests;
        if stop && self.shared.skip_last_write.load(Ordering::Relaxed) {
            return None;
        }
        self.switch_store();
        let began = (self.clock)();
        let rewrite_requested = !defragment.is_empty();
        self.waiting.extend(defragment);
        let stats = self.store.history().stats();
        let sync_bytes_reached = (stats.written_bytes + stats.tail_bytes).saturating_sub(self.synced_bytes) >= SYNC_BYTES;
        let must_sync = stop || rewrite_requested || sync_bytes_reached || began.saturating_sub(self.synced) >= SYNC_INTERVAL;
        let mut busy = !self.failed && !stop && self.compact().unwrap_or_else(|err| self.handle_failure(err));
        // Do not retry a full disk after every round of compaction.
        if full && !stop && !rewrite_requested && (self.clock)().saturating_sub(self.written) < FULL_RETRY {
            return Some(if busy { Duration::ZERO } else { FULL_RETRY });
        }
        // Dead-record marks are written at once, because the next round of compaction waits for that write. Other changes wait until a
        // write is due.
        let history = self.store.history();
        let is_old = (self.clock)().saturating_sub(self.written) >= WRITE_INTERVAL;
        let due = must_sync || full || wake || is_old || history.pending_dead_records() > 0 || history.stats().tail_bytes >= WRITE_BYTES;
        let written = if self.failed {
            Err(Error::Stopped)
        } else if due {
            self.write(must_sync)
        } else {
            Ok(())
        };
        if must_sync {
            (self.synced, self.synced_bytes) = ((self.clock)(), self.store.history().stats().written_bytes);
        }
        if stop {
            return None;
        }
        let more = written.and_then(|()| {
            self.unwritten &= self.store.history().pending_dead_records() > 0;
            self.free_space(rewrite_requested, busy)
        });
        busy |= more.unwrap_or_else(|err| self.handle_failure(err));
        self.report_compacted();
        if due {
            self.written = (self.clock)();
        }
        Some(if self.store.history().is_behind() && !self.failed {
            // The member slows down writers until the thread has caught up.
            Duration::ZERO
        } else if busy {
            if is_throttled() { PAUSE } else { Duration::ZERO }
        } else if self.shared.full.load(Ordering::Relaxed) {
            FULL_RETRY
        } else if self.is_idle() {
            IDLE_INTERVAL
        } else {
            POLL_INTERVAL
        })
    }

    fn is_idle(&self) -> bool {
        let has_compacted = self.store.compaction_done() >= self.store.revisions().1;
        has_compacted && !self.dirty && !self.unwritten && self.waiting.is_empty() && self.store.history().stats().tail_bytes == 0
    }

    /// Whether to throttle: true if clients are writing and the thread is keeping up with them.
    fn must_throttle(&mut self) -> bool {
        self.activity.is_recent((self.clock)(), self.store.revision()) && self.store.history().stats().tail_bytes < THROTTLE_BYTES_MAX
    }

    /// Switches to the member's current store, if it was replaced.
    fn switch_store(&mut self) {
        if self.current.is(&self.store) {
            return;
        }
        tracing::debug!("the background writer is switching to the new store");
        self.end_rewrite(&Err(Error::Failed("a snapshot from the leader has replaced the storage".into())));
        self.store = self.current.get();
        self.backend = self.store.history().backend().clone();
        self.shared.full.store(false, Ordering::Relaxed);
        (self.dirty, self.unwritten, self.rewritten_bytes, self.synced_bytes, self.paused_until) = (false, false, 0, 0, Duration::ZERO);
    }

    /// Publishes the progress of compaction, once all dead-record marks are written.
    fn report_compacted(&self) {
        if self.unwritten {
            return;
        }
        let done = self.store.compaction_done();
        if self.shared.compacted.send_if_modified(|before| std::mem::replace(before, done) != done) {
            self.events.compacted();
        }
    }

    /// Sleeps for `wait`, or until there is a request.
    fn wait(&self, wait: Duration) -> Requests {
        let mut requests = lock(&self.shared.requests);
        if !requests.stop && !requests.wake && !requests.poll && requests.defragment.is_empty() && !wait.is_zero() {
            requests = self.shared.woken.wait_timeout(requests, wait).unwrap_or_else(std::sync::PoisonError::into_inner).0;
        }
        let rest = Requests { stop: requests.stop, ..Requests::default() };
        std::mem::replace(&mut *requests, rest)
    }

    /// Writes the applied changes, and syncs if `sync` is set. If the last write found the disk full, the storage is reopened first.
    fn write(&mut self, sync: bool) -> Result<()> {
        if self.shared.full.load(Ordering::Relaxed) {
            // The failed handle refuses further writes; a reopened handle may find space.
            self.backend.reopen()?;
        }
        let began = (self.clock)();
        // Write only once per turn. Later changes wait for the next turn, because small batches are expensive, in syncs and in bytes.
        let has_written = self.store.history().write_out()?;
        self.dirty |= has_written;
        let syncs = sync && self.dirty;
        if syncs {
            if let Some(applied) = self.store.history().sync()? {
                self.events.durable(applied);
            }
            self.dirty = false;
        }
        if has_written || syncs {
            self.counters.backend_commit.observe((self.clock)().saturating_sub(began));
        }
        if self.shared.full.swap(false, Ordering::Relaxed) {
            tracing::info!("the disk accepts writes again");
        }
        Ok(())
    }

    /// Handles a failure: a full disk is temporary, everything else is fatal.
    fn handle_failure(&mut self, err: Error) -> bool {
        if self.failed {
            return false;
        }
        if !self.current.is(&self.store) {
            tracing::info!(error = %err, "the storage failed after a snapshot had replaced it");
            return false;
        }
        if err.is_disk_full() {
            if !self.shared.full.swap(true, Ordering::Relaxed) {
                tracing::error!(error = %err, "the disk is full: writes that need space are refused until space is freed");
            }
        } else {
            self.failed = true;
            tracing::error!(error = %err, "the storage has failed");
            self.events.failed(err.clone());
        }
        // The backend aborts a rewrite in progress, either now or before the next write.
        if self.copying {
            // The rewrite may have filled the disk.
            self.paused_until = (self.clock)() + REWRITE_PAUSE;
        }
        self.end_rewrite(&Err(err));
        false
    }

    /// Notifies the callers that wait for the current rewrite.
    fn end_rewrite(&mut self, outcome: &Result<()>) {
        self.copying = false;
        self.rewrite_began = None;
        self.shared.rewriting.store(false, Ordering::Relaxed);
        for done in self.waiting.drain(..) {
            let _ = done.send(outcome.clone());
        }
    }

    /// Runs a round of compaction, in memory. Returns whether there is more to do at once.
    fn compact(&mut self) -> Result<bool> {
        if self.store.history().pending_dead_records() >= DEAD_RECORDS_HIGH {
            return Ok(false);
        }
        let began = (self.clock)();
        for _ in 0..COMPACT_STEPS {
            let Some(removed) = self.store.compact_step()? else { return Ok(false) };
            self.counters.compacted_keys.add(removed as u64);
            self.unwritten |= removed > 0;
            if (self.clock)().saturating_sub(began) >= COMPACT_TIME {
                break;
            }
            #[cfg(feature = "simulation")]
            if crate::util::environment::is_simulated() {
                continue;
            }
            if is_throttled() && removed > 0 {
                break;
            }
            yield_if_throttled();
            std::thread::sleep(STEP_PAUSE);
        }
        Ok(true)
    }

    /// Collects garbage and rewrites the storage, running one bounded step of each task. Returns whether there is more to do at once.
    fn free_space(&mut self, rewrite_requested: bool, busy: bool) -> Result<bool> {
        let more = self.store.history().collect(step_bytes())?;
        yield_if_throttled();
        let stats = self.store.history().stats();
        let wasteful = stats.disk_bytes > stats.live_bytes / 2 * 5 + REWRITE_BYTES_MIN && stats.disk_bytes > self.rewritten_bytes / 5 * 7;
        // The old files count as waste until the rewrite has removed them.
        let may_begin = !self.copying && (self.clock)() >= self.paused_until;
        match self.rewrite(rewrite_requested || (wasteful && may_begin && !busy && !more)) {
            Ok(copying) => Ok(more || copying),
            Err(err @ Error::Corrupt { .. }) => Err(err),
            Err(err) => {
                tracing::warn!(error = %err, retry_in = ?REWRITE_PAUSE, "rewriting the storage failed; keeping the old files");
                self.paused_until = (self.clock)() + REWRITE_PAUSE;
                self.end_rewrite(&Err(err));
                Ok(more)
            }
        }
    }

    /// Begins a rewrite, or continues the current one. Returns whether there is more to do.
    fn rewrite(&mut self, begin: bool) -> Result<bool> {
        if begin {
            self.backend.start_rewrite()?;
            self.rewrite_began.get_or_insert((self.clock)());
            self.shared.rewriting.store(true, Ordering::Relaxed);
        }
        let more = self.backend.rewrite_step(step_bytes())?;
        if !more && self.copying {
            self.rewritten_bytes = self.backend.disk_bytes();
        }
        self.copying = more;
        if !more {
            if let Some(began) = self.rewrite_began {
                self.counters.defragment.observe((self.clock)().saturating_sub(began));
            }
            self.end_rewrite(&Ok(()));
        }
        Ok(more)
    }
}

/// Bytes that one step may rewrite now.
fn step_bytes() -> usize {
    if is_throttled() { THROTTLED_STEP_BYTES } else { STEP_BYTES }
}

#[cfg(test)]
mod tests;
