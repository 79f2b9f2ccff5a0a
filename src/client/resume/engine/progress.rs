//! Paces and counts the progress requests of one watch stream.
//!
//! A server answers a progress request for all watches of the stream at once, and drops the request while any of them is catching up. So
//! the client keeps a single request open, and repeats it with a backoff until some response arrives.
//!
//! A response does not name its request. So the client counts the requests, including each repetition, and the responses. From these
//! counts, `horizon` tells which responses are recent enough to cover a new watch.

use std::time::Duration;

use tokio::time::Instant;

use crate::util::backoff::Backoff;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(1));

/// The confirmation of a new watch can arrive before progress responses that the server has produced earlier. It is assumed to overtake at
/// most this many responses. etcd has separate queues for confirmations and for progress, and picks a queue at random. So the chance of
/// overtaking halves with each further response.
const OVERTAKEN_MAX: u64 = 32;

pub(super) struct ProgressRequests {
    /// The number of requests, which is also the serial number of the last one.
    pub sent: u64,
    /// The number of responses for the whole stream.
    pub answered: u64,
    /// The time before which no further request is sent.
    pub retry_at: Option<Instant>,
    backoff: Backoff,
}

impl Default for ProgressRequests {
    fn default() -> Self {
        ProgressRequests { sent: 0, answered: 0, retry_at: None, backoff: RETRY_BACKOFF }
    }
}

impl ProgressRequests {
    pub fn may_send(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| at <= now)
    }

    pub fn record_request(&mut self, now: Instant) {
        self.sent += 1;
        self.retry_at = Some(now + self.backoff.next_delay());
    }

    /// Allows the next request at once.
    pub fn finish_request(&mut self) {
        self.retry_at = None;
        self.backoff.reset();
    }

    /// The value that `answered` can reach through the requests that were sent so far. Any further response answers a later request. A
    /// new watch records this value, and trusts only the responses beyond it, because earlier ones may not cover that watch. At most
    /// `OVERTAKEN_MAX` unanswered requests are counted, because the server may have dropped any number of them.
    pub fn horizon(&self) -> u64 {
        self.answered + self.sent.saturating_sub(self.answered).min(OVERTAKEN_MAX)
    }
}
