//! Temporary shortages of file descriptors and threads. The host program's other work can cause one at any time, and the system then
//! refuses the calls that need a new descriptor or thread.
//!
//! | the refused call is needed for | consequence |
//! |---|---|
//! | a start | the start fails, and leaves nothing behind |
//! | a write to the log or a flush of the state | this cannot happen: the descriptors and threads are held from the start |
//! | the next segment of the log, or a step that cannot be undone | the step is repeated, and whatever needs it waits |
//! | a backup, a defragmentation, a snapshot or a connection | that operation fails with the system's error |
//!
//! # Invariants
//! - A [shortage](Error::is_shortage) never stops a running member, and is never reported as a full or damaged disk. Nor does a
//!   file count as missing because of one: see [`if_usable`].
//! - A call that a signal has interrupted (`EINTR`) does not indicate a shortage, and is repeated on the spot. The standard library does
//!   that for most calls; with rustix, the caller must.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use super::sync::lock;
use crate::error::{Error, Result};

/// The pause before a refused call is repeated.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long the member's health shows a shortage after the last refused call. Retries come more often than this, so a lasting shortage
/// shows without gaps.
const REPORT_TIME: Duration = Duration::from_secs(3);

/// Repeats an operation for as long as it fails because of a shortage.
pub(crate) async fn outlast<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut() -> F) -> Result<T> {
    let mut is_logged = false;
    loop {
        match attempt().await {
            Err(error) if error.is_shortage() => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(%error, "the process is short of file descriptors or threads; retrying");
                }
            }
            outcome => return outcome,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Like [`Result::ok`], for a file that may be treated as missing if it is unusable.
///
/// # Errors
/// A shortage, which says nothing about the file.
pub(crate) fn if_usable<T>(read: Result<T>) -> Result<Option<T>> {
    match read {
        Err(error) if error.is_shortage() => Err(error),
        read => Ok(read.ok()),
    }
}

/// The time and the cause of the last shortage, for the member's health. A port at its connection limit counts as a shortage here.
#[derive(Debug, Default)]
pub(crate) struct RecentShortage(Mutex<Option<(Instant, Error)>>);

impl RecentShortage {
    /// Records an error if it is a shortage.
    pub fn record(&self, error: &Error) {
        if error.is_shortage() {
            *lock(&self.0) = Some((Instant::now(), error.clone()));
        }
    }

    /// Records that a new connection was closed because of the connection limit or the memory limit.
    pub fn record_full_port(&self) {
        let cause = "a new connection was closed, because `max-connections` or `memory-limit` leaves no place for it";
        *lock(&self.0) = Some((Instant::now(), Error::Failed(cause.into())));
    }

    /// The last recorded error, unless it is older than [`REPORT_TIME`].
    pub fn current(&self) -> Option<Error> {
        lock(&self.0).as_ref().filter(|(at, _)| at.elapsed() < REPORT_TIME).map(|(_, error)| error.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use rustix::io::Errno;

    use super::*;

    fn error(errno: Errno) -> Error {
        Error::io("open", "file", errno.into())
    }

    #[tokio::test(start_paused = true)]
    async fn only_shortages_are_outlasted() {
        let mut errnos = [Errno::MFILE, Errno::NFILE, Errno::AGAIN, Errno::NOSPC].into_iter();
        let outcome = outlast(|| ready(errnos.next().map(error).map_or(Ok(()), Err))).await;
        assert!(outcome.unwrap_err().is_disk_full());
    }

    #[test]
    fn shortage_does_not_make_a_file_unusable() {
        assert!(if_usable::<()>(Err(error(Errno::MFILE))).is_err());
        assert!(if_usable::<()>(Err(error(Errno::IO))).unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn shortage_is_reported_until_the_refusals_end() {
        let recent = RecentShortage::default();
        recent.record(&error(Errno::IO));
        assert!(recent.current().is_none());

        recent.record(&error(Errno::MFILE));
        tokio::time::sleep(REPORT_TIME / 2).await;
        assert!(recent.current().is_some());
        tokio::time::sleep(REPORT_TIME).await;
        assert!(recent.current().is_none());
    }
}
