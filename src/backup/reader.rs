//! Reads a backup store on another thread, and waits for as long as the store makes progress.
//!
//! A *read* is a job that may make many requests, and may span several calls of `StoreReader::poll`. Each call continues the pending read,
//! so a store that hangs blocks only one thread per reader.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::location;
use super::store::BackupStore;
use crate::config::{BackupConfig, BackupLocation};
use crate::error::{Error, Result};
use crate::runtime::environment;
use crate::runtime::tasks::TaskHandle;

/// How long the store may go without a response before it counts as hung.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Replaces `STALL_TIMEOUT` for a *bucket*, an object store, that has already responded during this read. Among thousands of requests one
/// may get lost, and the bucket's client repeats it only after 30 s.
const RETRY_TIMEOUT: Duration = Duration::from_secs(40);

/// How long one call of `poll` waits for a store that makes progress.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A store whose requests are cancelled when the last clone is dropped.
#[derive(Clone)]
pub(super) struct OpenStore {
    pub store: Arc<dyn BackupStore>,
    is_bucket: bool,
    _stop: Arc<DropGuard>,
}

impl OpenStore {
    /// Checks the settings, without contacting the store.
    pub fn new(config: &BackupConfig) -> Result<OpenStore> {
        let stop = CancellationToken::new();
        let is_bucket = BackupLocation::is_object_store(&config.dir);
        Ok(OpenStore { store: location::existing_store(config, &stop)?, is_bucket, _stop: Arc::new(stop.drop_guard()) })
    }
}

/// Runs one read at a time, with a result of type `T`.
pub(crate) struct StoreReader<T> {
    read: Option<PendingRead<T>>,
    /// [`STALL_TIMEOUT`], unless the caller cannot wait that long.
    pub(super) stall_timeout: Duration,
}

struct PendingRead<T> {
    open: OpenStore,
    job: TaskHandle<Result<T>>,
    /// The store's number of responses, and when that number last changed.
    responses: u64,
    progress_at: Instant,
    has_responded: bool,
    polled_at: Instant,
}

impl<T> Default for StoreReader<T> {
    fn default() -> Self {
        StoreReader { read: None, stall_timeout: STALL_TIMEOUT }
    }
}

impl<T: Send + 'static> StoreReader<T> {
    /// Starts `work`, unless the work of an earlier call is still pending, and waits for the result. Returns `None` if the work is making
    /// progress but needs more time; call again then. Cancel safe.
    ///
    /// `runtime` must not be a server's runtime, because the server's shutdown would wait for a hung read.
    ///
    /// # Errors
    /// Those of `open` and `work`; `Io` if the store hangs. A hung read stays pending, and the next call checks it again.
    pub(super) async fn poll(
        &mut self,
        runtime: &Handle,
        open: impl FnOnce() -> Result<OpenStore>,
        work: impl FnOnce(&dyn BackupStore) -> Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        // Discard a finished read that has not been polled recently: its caller gave up, and the result is outdated.
        self.read.take_if(|read| read.job.is_finished() && read.polled_at.elapsed() > STALL_TIMEOUT / 2);
        let read = match &mut self.read {
            Some(read) => read,
            idle => {
                let open = open()?;
                let store = open.store.clone();
                let responses = store.responses();
                let job = environment::spawn_blocking(runtime, move || work(&*store));
                let now = Instant::now();
                idle.insert(PendingRead { open, job, responses, progress_at: now, has_responded: false, polled_at: now })
            }
        };

        read.polled_at = Instant::now();
        let deadline = Instant::now() + CALL_TIMEOUT;
        while Instant::now() < deadline {
            let wake_at = Instant::now() + POLL_INTERVAL;
            if let Ok(outcome) = timeout_at(wake_at, &mut read.job).await {
                self.read = None;
                return outcome.map_err(Error::of_task).flatten().map(Some);
            }

            // A late timer means that this process was paused, including the read. That time does not count as a stall.
            read.progress_at += wake_at.elapsed();
            read.polled_at = Instant::now();
            let earlier_responses = std::mem::replace(&mut read.responses, read.open.store.responses());
            if read.responses != earlier_responses {
                read.progress_at = Instant::now();
                read.has_responded = true;
            }

            // Allow time for the retry of a lost request, unless the caller has shortened `stall_timeout`. A starting server does that when
            // it searches the store for a successor, because its start waits for the search.
            let awaits_retry = read.open.is_bucket && read.has_responded && self.stall_timeout >= STALL_TIMEOUT;
            let stall_timeout = if awaits_retry { RETRY_TIMEOUT } else { self.stall_timeout };
            if read.progress_at.elapsed() >= stall_timeout {
                let hung = io::Error::new(io::ErrorKind::TimedOut, format!("it has not answered for {stall_timeout:?}"));
                return Err(Error::io("list", read.open.store.path(""), hung));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::mpsc;

    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    /// Reads for twice the stall timeout, while the clock advances in these steps. The store answers before each of the first
    /// `answers` steps.
    async fn read_slowly(step: Duration, mut answers: usize, is_bucket: bool) -> Result<()> {
        let dir = tempfile::tempdir().unwrap();
        let open = OpenStore { is_bucket, ..OpenStore::new(&BackupConfig::new(dir.path())).unwrap() };
        let (finish, finished) = mpsc::channel::<()>();
        let mut finished = Some(finished);
        let mut read = pin!(async {
            let mut reader = StoreReader::default();
            loop {
                let finished = finished.take();
                let work = move |_: &dyn BackupStore| Ok(finished.map(|finished| finished.recv()));
                if reader.poll(&Handle::current(), || Ok(open.clone()), work).await?.is_some() {
                    return Ok(());
                }
            }
        });

        let end = Instant::now() + 2 * STALL_TIMEOUT;
        loop {
            if let Some(outcome) = (&mut read).now_or_never() {
                return outcome;
            }
            if Instant::now() >= end {
                drop(finish);
                return read.await;
            }
            if answers > 0 {
                answers -= 1;
                assert!(open.store.open_raw("absent").is_err());
            }
            advance(step).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_store_counts_as_hung() {
        for (answers, is_bucket) in [(0, false), (0, true), (1, false)] {
            let error = read_slowly(POLL_INTERVAL, answers, is_bucket).await.unwrap_err();
            assert!(error.to_string().contains("has not answered"), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bucket_that_has_answered_gets_time_to_repeat_a_lost_request() {
        read_slowly(POLL_INTERVAL, 1, true).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn slow_store_or_paused_process_does_not_count_as_hung() {
        read_slowly(POLL_INTERVAL, usize::MAX, false).await.unwrap();
        read_slowly(2 * STALL_TIMEOUT, 0, false).await.unwrap();
    }
}
