//! Urgent renewal of a session's lease.
//!
//! ```text
//! current member ── answers within the timeout ─────> done
//!                ── rejects, fails or hangs ────────> try all members concurrently, retrying each
//!                                                       ── the first to answer becomes the current member
//!                                                       ── no answer within the timeout: the next attempt uses new connections
//! ```
//!
//! # Purpose
//! After a leader fails, there is no way to know which member will respond first, or how long the others will hang. Trying them in turn
//! would cost one timeout per unresponsive member. When they are tried concurrently, no member delays another, and the lease is renewed at
//! most [`RETRY`] after any member is able to renew it. Renewing a lease twice is harmless. So a session survives an election if the
//! cluster recovers at least [`RETRY`] plus a round trip before the session is lost.

use std::time::Duration;

use futures_util::future::select_all;

use super::Timers;
use crate::error::{Error, Result};

/// The delay before retrying a member that rejected the renewal or failed. It is short because the lease is about to expire, but long
/// enough not to overload members that have no leader.
pub(in crate::client) const RETRY: Duration = Duration::from_millis(100);

/// Tries the first member, and then all members concurrently.
///
/// # Errors
/// `Timeout` if there is no response within twice `timeout`; `Unavailable` without members; `Stopped`.
pub(in crate::client) async fn renew_urgently<M: Clone, T, F: Future<Output = Result<T>>>(
    timers: &Timers,
    timeout: Duration,
    first: Option<M>,
    all: impl FnOnce() -> Vec<M>,
    ask: impl Fn(M) -> F,
) -> Result<T> {
    if let Some(first) = first {
        match timers.timeout(Some(timeout), ask(first)).await {
            Ok(Ok(done)) => return Ok(done),
            Err(Error::Stopped) => return Err(Error::Stopped),
            Ok(Err(err)) | Err(err) => tracing::debug!(error = %err, "the current member failed to renew a lease; trying all"),
        }
    }

    let ask = &ask;
    let again = |member: M| async move {
        loop {
            match ask(member.clone()).await {
                Ok(done) => return Ok::<T, Error>(done),
                // Even after a definitive error, another member may succeed.
                Err(err) => tracing::debug!(error = %err, "a member failed to renew a lease"),
            }
            timers.sleep(RETRY).await?;
        }
    };

    let asked: Vec<_> = all().into_iter().map(|member| Box::pin(again(member))).collect();
    if asked.is_empty() {
        return Err(Error::Unavailable("no endpoints are known".into()));
    }
    timers.timeout(Some(timeout), select_all(asked)).await?.0
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::runtime::Handle;
    use tokio::time::{Instant, sleep, sleep_until};

    use super::*;
    use crate::client::runtime::RuntimeShutdown;

    /// How a member behaves until the cluster has recovered.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Member {
        /// The member never answers.
        Hangs,
        /// The member rejects requests because it has no leader.
        Rejects,
        /// The member answers once there is a leader.
        Waits,
        /// The member never accepts a connection.
        Down,
    }

    const ROUND_TRIP: Duration = Duration::from_millis(10);

    async fn ask(member: Member, recovery: Instant) -> Result<i64> {
        sleep(ROUND_TRIP).await;
        match member {
            Member::Hangs => std::future::pending().await,
            Member::Waits => sleep_until(recovery).await,
            Member::Rejects if Instant::now() >= recovery => {}
            Member::Rejects | Member::Down => return Err(Error::Unavailable("for the test".into())),
        }
        Ok(12)
    }

    #[tokio::test(start_paused = true)]
    async fn first_response_from_any_member_wins() {
        use Member::*;
        let timers = Timers::new(Handle::current(), RuntimeShutdown::default());
        let timeout = Duration::from_secs(2);
        for first in [None, Some(Hangs), Some(Rejects), Some(Down), Some(Waits)] {
            for others in [vec![Hangs, Down, Rejects], vec![Hangs, Waits, Down], vec![Rejects], vec![Down, Down, Hangs, Waits]] {
                for ms in (0..=3_800).step_by(37) {
                    let began = Instant::now();
                    let recovery = began + Duration::from_millis(ms);
                    // A session repeats this until it succeeds.
                    let first = Cell::new(first);
                    let done = loop {
                        let outcome =
                            renew_urgently(&timers, timeout, first.take(), || others.clone(), |member| ask(member, recovery)).await;
                        if let Ok(ttl) = outcome {
                            break ttl;
                        }
                    };
                    assert_eq!(done, 12);
                    // Only the first member can delay the renewal.
                    let latest = recovery.max(began + timeout) + RETRY + 3 * ROUND_TRIP;
                    assert!(Instant::now() <= latest, "{first:?} and {others:?}, recovered after {ms} ms: {:?}", began.elapsed());
                }
            }
        }
        let no_members = renew_urgently(&timers, timeout, None::<Member>, Vec::new, |member| ask(member, Instant::now())).await;
        assert!(matches!(no_members, Err(Error::Unavailable(_))));
    }
}
