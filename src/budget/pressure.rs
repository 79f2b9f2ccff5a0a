//! Reports a shortage of [memory](super::memory), in which requests wait or are refused. The reports go to the clients, the metrics, the
//! log and the status page.

use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use crate::error::Error;
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// The message of a refusal. It must not be etcd's `too many requests`, because the Go client maps that text to a code that it does not
/// retry.
pub(crate) const SHORT_OF_MEMORY: &str = "this member is short of memory; retry, or use another member";

/// The message for a unary call that was not executed. etcd's Go client retries a write, a Txn or a Lock only if it gets exactly this text.
pub(crate) const NOT_RECEIVED: &str = "there is no connection available";

/// How long the status shows a shortage after work was last refused or kept waiting.
const REPORT_PERIOD: Duration = Duration::from_secs(10);

/// The *reason* of a refusal: the kind of work that was refused. `docs/limits.md` names the limit behind each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Connections,
    Streams,
    Watches,
    Locks,
    Requests,
    Reads,
    Writes,
    Logins,
    Maintenance,
}

const LABELS: [&str; Refusal::Maintenance as usize + 1] =
    ["connections", "streams", "watches", "locks", "requests", "reads", "writes", "logins", "maintenance"];

/// The refusals of one memory pool, counted by reason, and the time of its last shortage.
#[derive(Debug, Default)]
pub(crate) struct Pressure {
    refusals: [(AtomicU64, LogLimiter); LABELS.len()],
    last_shortage: Mutex<Option<Instant>>,
}

impl Pressure {
    /// Records a refusal for lack of memory. Returns the error for the client, with a code that clients retry.
    pub fn refuse(&self, reason: Refusal) -> Error {
        self.count(reason);
        *lock(&self.last_shortage) = Some(Instant::now());
        // These three kinds are unary calls that were not executed, so a retry is safe. `NOT_RECEIVED` makes etcd's Go client retry any
        // call, even a write.
        let text = if matches!(reason, Refusal::Locks | Refusal::Requests | Refusal::Reads) { NOT_RECEIVED } else { SHORT_OF_MEMORY };
        Error::Refused { code: tonic::Code::Unavailable as i32, message: text.into() }
    }

    /// Counts a refusal, and logs it unless this reason was logged just before. Unlike [`refuse`](Self::refuse), this records no shortage
    /// of memory, so it also suits refusals by other limits.
    pub fn count(&self, reason: Refusal) {
        let (counter, limiter) = &self.refusals[reason as usize];
        counter.fetch_add(1, Relaxed);
        if let Some(unreported) = limiter.admit() {
            tracing::warn!(reason = LABELS[reason as usize], unreported, "refused a client's request, because a limit is reached");
        }
    }

    /// Records that work has been waiting for memory for some time. Only the beginning of a shortage is logged.
    pub fn record_wait(&self) {
        if !self.is_recent() {
            tracing::warn!("large requests are waiting for memory");
        }
        *lock(&self.last_shortage) = Some(Instant::now());
    }

    /// Whether work was refused for lack of memory, or kept waiting, within the last [`REPORT_PERIOD`]. The status then shows a shortage.
    pub fn is_recent(&self) -> bool {
        lock(&self.last_shortage).is_some_and(|last| last.elapsed() < REPORT_PERIOD)
    }

    /// The label and the count of each reason.
    pub fn refusals(&self) -> impl Iterator<Item = (&'static str, u64)> {
        LABELS.into_iter().zip(self.refusals.iter().map(|(counter, _)| counter.load(Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_recent_lack_of_memory_is_reported() {
        let pressure = Pressure::default();
        pressure.count(Refusal::Logins);
        assert!(!pressure.is_recent());

        pressure.refuse(Refusal::Watches);
        assert!(pressure.is_recent());
        assert_eq!(Vec::from_iter(pressure.refusals().filter(|(_, count)| *count > 0)), [("watches", 1), ("logins", 1)]);

        tokio::time::sleep(REPORT_PERIOD).await;
        assert!(!pressure.is_recent());
    }

    #[test]
    fn manual_names_each_reason() {
        for label in LABELS {
            assert!(include_str!("../../docs/limits.md").contains(&format!("| `{label}` |")), "{label}");
        }
    }
}
