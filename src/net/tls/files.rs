//! Reloads files when they change, so that certificates can be renewed without a restart.
//!
//! ```text
//! handshake at 10.0 s   the files have not changed          the cached value is used
//! 10.5 s                server.crt is replaced
//! 10.7 s  handshake     checked less than a second ago      the old value is used
//! 11.1 s  handshake     it has changed: reload              the new value is used (if invalid: the old value, with an error log)
//! ```
//!
//! # Invariants
//! - The files are checked before a handshake, at most once per [`CHECK_INTERVAL`], on a blocking thread. The handshake waits at most
//!   [`CHECK_TIMEOUT`], so that a stalled disk or a busy thread pool does not lock clients out.
//! - Invalid files, such as a new certificate whose key has not been replaced yet, are not used. They are retried at each check, and the
//!   error is logged once.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::error::Result;
use crate::util::sync::lock;

/// Maximum size of a certificate or key file; larger files are refused. An operating system's full CA bundle is about a fifth of this.
pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;

/// Minimum time between checks. A replaced certificate is in use by the first handshake after this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a handshake waits for a check before it uses the previous value. The check continues, and no new check starts until it
/// finishes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A file's modification time, size and inode, which reveal a change; `None` for a missing file.
type Stamp = Option<(SystemTime, u64, u64)>;

/// Builds the value from the files.
type Make<T> = Box<dyn Fn() -> Result<T> + Send + Sync>;

/// A value that is built from files, and rebuilt when they change.
pub(super) struct Watched<T> {
    files: Vec<PathBuf>,
    /// `None` for a [fixed](Self::fixed) value.
    make: Option<Make<T>>,
    state: Mutex<Checked<T>>,
}

struct Checked<T> {
    made: Arc<T>,
    /// When the last check began.
    last: Instant,
    /// Whether a check is running.
    running: bool,
    /// The files' stamps at the last attempt to build the value.
    stamps: Vec<Stamp>,
    /// Whether that attempt failed. The next check then tries again, even if the files are unchanged.
    failed: bool,
}

impl<T: Send + Sync + 'static> Watched<T> {
    /// Builds the initial value.
    ///
    /// # Errors
    /// Any error that `make` returns.
    pub fn open(files: Vec<PathBuf>, make: impl Fn() -> Result<T> + Send + Sync + 'static) -> Result<Arc<Self>> {
        // Take the stamps before reading, so that the next check detects changes in between.
        let stamps = stamps(&files);
        let state = Checked { made: Arc::new(make()?), last: Instant::now(), running: false, stamps, failed: false };
        Ok(Arc::new(Watched { files, make: Some(Box::new(make)), state: Mutex::new(state) }))
    }

    /// Wraps a constant value that is never reloaded.
    pub fn fixed(value: T) -> Arc<Self> {
        let state = Checked { made: Arc::new(value), last: Instant::now(), running: false, stamps: Vec::new(), failed: false };
        Arc::new(Watched { files: Vec::new(), make: None, state: Mutex::new(state) })
    }

    /// The value as of the last check.
    pub fn last(&self) -> Arc<T> {
        lock(&self.state).made.clone()
    }

    /// The current value, reloaded first if a check is due and the files have changed.
    pub async fn current(self: &Arc<Self>) -> Arc<T> {
        {
            let mut state = lock(&self.state);
            if self.make.is_none() || state.running || state.last.elapsed() < CHECK_INTERVAL {
                return state.made.clone();
            }
            state.running = true;
            state.last = Instant::now();
        }
        let running = RunningCheck(self.clone());
        let check = tokio::task::spawn_blocking(move || running.0.check());
        // On timeout or runtime shutdown, the old value is used.
        let _ = tokio::time::timeout(CHECK_TIMEOUT, check).await;
        self.last()
    }

    fn check(&self) {
        let stamps = stamps(&self.files);
        let (changed, failed) = {
            let state = lock(&self.state);
            (state.stamps != stamps, state.failed)
        };
        if !changed && !failed {
            return;
        }

        let Some(make) = &self.make else { return };
        let made = make();
        let mut state = lock(&self.state);
        state.stamps = stamps;
        state.failed = made.is_err();
        match made {
            Ok(made) => {
                state.made = Arc::new(made);
                tracing::info!(files = ?self.files, "reloaded the changed certificates");
            }
            Err(err) if changed => {
                tracing::error!(error = %err, "failed to reload the changed certificates; the old ones stay in use")
            }
            // A retry with unchanged files: the failure has already been logged.
            Err(_) => {}
        }
    }
}

/// Marks a check as running until dropped, including while it waits for a thread.
struct RunningCheck<T>(Arc<Watched<T>>);

impl<T> Drop for RunningCheck<T> {
    fn drop(&mut self) {
        lock(&self.0.state).running = false;
    }
}

fn stamps(files: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let data = std::fs::metadata(path).ok()?;
        Some((data.modified().ok()?, data.len(), data.ino()))
    };
    files.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[tokio::test]
    async fn broken_files_do_not_replace_good_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "1").unwrap();
        let read = path.clone();
        let made = Arc::new(Mutex::new(0));
        let count = made.clone();
        let watched = Watched::open(vec![path.clone()], move || {
            *count.lock().unwrap() += 1;
            let text = std::fs::read_to_string(&read).map_err(|err| Error::Config(err.to_string()))?;
            text.parse::<u32>().map_err(|err| Error::Config(err.to_string()))
        });
        let watched = watched.unwrap();
        assert_eq!(*watched.current().await, 1);
        tokio::time::pause();
        for (text, want, read) in
            [(None, 1, 1), (Some("22"), 22, 2), (Some("xxx"), 22, 3), (None, 22, 4), (Some("4444"), 4444, 5), (None, 4444, 5)]
        {
            if let Some(text) = text {
                std::fs::write(&path, text).unwrap();
                // The files are not checked again within the interval.
                assert_eq!(*made.lock().unwrap(), read - 1);
            }
            tokio::time::advance(CHECK_INTERVAL).await;
            assert_eq!((*watched.current().await, *made.lock().unwrap()), (want, read), "{text:?}");
        }
        std::fs::remove_file(&path).unwrap();
        tokio::time::advance(CHECK_INTERVAL).await;
        assert_eq!(*watched.current().await, 4444);
    }

    /// With a stalled disk, the first handshake waits until the timeout and later handshakes do not wait. The result is used once it
    /// arrives.
    #[tokio::test]
    async fn slow_check_does_not_block_clients() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "1").unwrap();
        let (answer, disk) = std::sync::mpsc::channel::<()>();
        let read = path.clone();
        let disk = Mutex::new(disk);
        let watched = Watched::open(vec![path.clone()], move || {
            let text = std::fs::read_to_string(&read).map_err(|err| Error::Config(err.to_string()))?;
            if text != "1" {
                let _ = disk.lock().unwrap().recv();
            }
            text.parse::<u32>().map_err(|err| Error::Config(err.to_string()))
        });
        let watched = watched.unwrap();
        tokio::time::pause();
        std::fs::write(&path, "22").unwrap();
        tokio::time::advance(CHECK_INTERVAL).await;
        let ours = watched.clone();
        let waiting = tokio::spawn(async move { *ours.current().await });
        while !lock(&watched.state).running {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(CHECK_INTERVAL).await;
        assert_eq!(*watched.current().await, 1);
        assert!(!waiting.is_finished());
        tokio::time::advance(CHECK_TIMEOUT).await;
        assert_eq!(waiting.await.unwrap(), 1);
        answer.send(()).unwrap();
        while lock(&watched.state).running {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(*watched.current().await, 22);
    }
}
