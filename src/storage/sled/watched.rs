//! A helper thread for the calls into sled that may hang, such as a flush. The caller *watches* the call: it waits with a timeout, and
//! checks on sled's own threads meanwhile.
//!
//! sled does its I/O on one pool of threads for the whole process, and waits for that pool without a timeout. Two faults make it wait
//! forever:
//!
//! | fault | the watching caller |
//! |---|---|
//! | a thread of the pool has panicked | gives up after a timeout |
//! | the pool has no thread, because the process was at its thread limit when sled was first used | makes sled start one |
//!
//! The helper thread lives as long as its database, so that a flush never needs a new one. When the data is rewritten into a new database,
//! that database takes the thread over, to save memory. A database is opened on its helper thread, which allocates 8 MB, and glibc would
//! keep that much in the arena of each new thread.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use ::sled::Db;

use crate::runtime::threads::{self, JobThread};
use crate::system;

/// The timeout of a flush. A disk of 1 MB/s writes the largest batch in a tenth of this time.
const TIMEOUT: Duration = Duration::from_secs(300);

/// The timeout is split into this many waits. If the whole process is paused, the pause then uses up only one wait, and does not make the
/// call time out.
const ROUNDS: u32 = 300;

/// The beginning of the names of sled's threads.
const POOL_NAME: &str = "sled-io";

/// sled starts a further thread whenever more than seven jobs are queued, and each segment that fills up is one job. With these three
/// constants, [`revive_pool`] fills about twelve segments of a scratch database.
const SCRATCH_SEGMENT_BYTES: usize = 4096;
const SCRATCH_VALUE: [u8; 512] = [0; 512];
const SCRATCH_WRITES: usize = 96;

/// The helper thread. Dropping this joins it, unless a call has timed out.
pub(super) struct WatchedThread(JobThread);

impl WatchedThread {
    pub fn start() -> io::Result<WatchedThread> {
        JobThread::start("quorate-flush").map(WatchedThread)
    }

    /// Runs a call, which must not panic: a panic ends the thread, and this and all later calls return `None`. Also returns `None` after
    /// [`TIMEOUT`], and then detaches the thread, which may never finish.
    pub fn run<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        watch(&self.0.submit(call)).inspect_err(|_| self.0.detach()).ok()
    }

    /// As [`run`](Self::run), but without a timeout. Returns `None` only if a call has panicked.
    pub fn run_to_end<T: Send + 'static>(&self, call: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let outcome = self.0.submit(call);
        std::iter::repeat_with(|| watch(&outcome)).find(|watched| !matches!(watched, Err(RecvTimeoutError::Timeout)))?.ok()
    }
}

/// Waits up to [`TIMEOUT`] for the outcome of a call. After each round without an outcome, revives sled's pool if the pool has no thread.
fn watch<T>(outcome: &Receiver<T>) -> Result<T, RecvTimeoutError> {
    let mut scratch = None;
    let watched = wait_in_rounds(TIMEOUT, |round| {
        outcome.recv_timeout(round).inspect_err(|_| {
            if system::has_thread(POOL_NAME) == Some(false)
                && let Err(error) = revive_pool(&mut scratch)
            {
                tracing::warn!(%error, "failed to start a thread for the state's database; retrying");
            }
        })
    });
    if watched.is_err() {
        // Leak the scratch database, because closing it would wait for the pool, which does not respond.
        std::mem::forget(scratch);
    }
    watched
}

/// Makes sled start a thread. sled has no interface for that, so this queues jobs by writing to a temporary `scratch` database.
fn revive_pool(scratch: &mut Option<Db>) -> ::sled::Result<()> {
    // Check first that the system allows a new thread. sled counts a refused thread as a running one, and starts no more once it has
    // counted 128.
    let _ = threads::spawn("quorate-probe", || ())?.join();

    let config = ::sled::Config::new().temporary(true).segment_size(SCRATCH_SEGMENT_BYTES).flush_every_ms(None);
    let db = scratch.take().map_or_else(|| config.open(), Ok)?;
    let db = scratch.insert(db);
    (0..SCRATCH_WRITES).try_for_each(|n| {
        // Vary the value, because sled skips a write that changes nothing.
        db.insert("key", [&n.to_be_bytes()[..], &SCRATCH_VALUE].concat()).map(drop)
    })
}

/// Repeats `wait` with the length of a round, until it has an outcome or all [`ROUNDS`] have timed out.
pub(super) fn wait_in_rounds<T>(
    timeout: Duration,
    mut wait: impl FnMut(Duration) -> Result<T, RecvTimeoutError>,
) -> Result<T, RecvTimeoutError> {
    let mut outcomes = (0..ROUNDS).map(|_| wait(timeout / ROUNDS));
    outcomes.find(|outcome| !matches!(outcome, Err(RecvTimeoutError::Timeout))).unwrap_or(Err(RecvTimeoutError::Timeout))
}
