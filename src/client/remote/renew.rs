//! Renewals of leases. An ordinary renewal fails over like any other call. An *urgent* one tries several members at once. A session's
//! renewals are always urgent, and those that a proxy forwards become urgent if they take long:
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
//! would cost one timeout per unresponsive member. So they are tried concurrently, which is safe because renewing a lease twice is
//! harmless.
//!
//! No member then delays another, and the lease is renewed at most [`RETRY`] after any member is able to renew it. So a session survives an
//! election if the cluster recovers at least [`RETRY`] plus a round trip before the session is lost.
//!
//! If another member answers before the current one, its answer is held back for up to one more [`RETRY`], to see whether the current
//! member answers too. If the current member does not, it is marked as *silent*, and the client's reads and watches leave it.
//!
//! # Invariants
//! - The request to the current member stays in flight while the others are tried, because that member may only be slow.
//! - The concurrent attempts use *spare* connections, one for each address of an endpoint. All sessions share these connections and their
//!   login. More sessions cause no more handshakes or logins.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::{FusedFuture, select_all};
use futures_util::{FutureExt, StreamExt, stream};
use tokio::sync::oneshot;
use tonic::{Request, Response, Status};

use super::connections::MemberConnection;
use super::failure::{CallFailure, classify};
use super::{Destination, RemoteBackend, Timers, with_leader};
use crate::api::methods;
use crate::client::runtime::Task;
use crate::error::{Error, Result};
use crate::proto::etcdserverpb::lease_client::LeaseClient;
use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use crate::util::sync::lock;

/// The delay before retrying a member that rejected the renewal or failed. It is short because the lease is about to expire, but long
/// enough not to overload members that have no leader.
pub(in crate::client) const RETRY: Duration = Duration::from_millis(100);

/// A forwarded renewal becomes urgent after this long. It is also the timeout of each urgent attempt.
const FORWARDED_TIMEOUT: Duration = Duration::from_millis(500);

/// The timeout of a forwarded renewal is the lease's TTL divided by this, if that is less than [`FORWARDED_TIMEOUT`]. The fraction is small
/// because a proxy does not know how much of the TTL is left: the lease may be about to expire.
const FORWARDED_TIMEOUTS_PER_TTL: u32 = 12;

/// Maximum leases in one generation of [`ShortLeases`].
const SHORT_LEASES_MAX: usize = 16_384;

/// A spare connection gets at least this long for its handshake and its login.
const SPARE_AGE_MIN: Duration = Duration::from_secs(1);

/// How long the stream of an answered renewal may take to end.
const STREAM_END_TIMEOUT: Duration = Duration::from_secs(2);

/// The member that an urgent attempt asks: over the current connection, or over the spare connection to a destination.
#[derive(Clone)]
enum Target {
    Current(MemberConnection),
    Spare(Destination),
}

/// The timeouts of forwarded renewals, for the leases that are too short for [`FORWARDED_TIMEOUT`].
#[derive(Default)]
pub(super) struct ForwardedTimeouts(Mutex<ShortLeases>);

/// Two generations of timeouts by lease ID. When `recent` is full, it replaces `older`, so leases that are no longer renewed drop out.
#[derive(Default)]
struct ShortLeases {
    recent: BTreeMap<i64, Duration>,
    older: BTreeMap<i64, Duration>,
}

impl ForwardedTimeouts {
    /// Records the TTL in the response to a grant or a renewal.
    pub fn note_ttl(&self, id: i64, ttl: i64) {
        let timeout = Duration::from_secs(ttl.unsigned_abs()) / FORWARDED_TIMEOUTS_PER_TTL;
        if ttl <= 0 || timeout >= FORWARDED_TIMEOUT {
            return;
        }

        let mut leases = lock(&self.0);
        if leases.recent.len() >= SHORT_LEASES_MAX {
            leases.older = std::mem::take(&mut leases.recent);
        }
        leases.recent.insert(id, timeout);
    }

    fn get(&self, id: i64) -> Duration {
        let leases = lock(&self.0);
        leases.recent.get(&id).or(leases.older.get(&id)).copied().unwrap_or(FORWARDED_TIMEOUT)
    }
}

impl RemoteBackend {
    /// Renews a lease with an ordinary call. If the renewal is *forwarded* for a proxy's caller, and is slow, urgent attempts run beside
    /// that call.
    pub async fn lease_renew(&self, id: i64) -> Result<LeaseKeepAliveResponse> {
        let send = |to, id: Request<i64>| async move { self.keep_alive(to, id.into_inner()).await.map(Response::new) };
        let timeout = self.shared.forwarded_timeouts.get(id);
        let urgent = async {
            loop {
                self.timers.sleep(timeout).await?;
                let is_retry = false;
                match Box::pin(self.renew_anywhere(id, timeout, is_retry)).await {
                    Err(err) if err.is_transient() => {}
                    outcome => return outcome,
                }
            }
        };

        // The cluster id and the revision that are known before the request.
        let before = self.epochs().baseline();
        let response = tokio::select! {
            biased;
            response = self.call(methods::LEASE_KEEP_ALIVE.kind, id, send) => response?,
            response = urgent, if self.forwarded.is_some() => response?,
        };
        if self.forwarded.is_some() {
            self.shared.forwarded_timeouts.note_ttl(id, response.ttl);
        }
        // A cluster id in the header that differs from `before` proves that the store was replaced, for example by a restore.
        self.epochs().confirm_renewal(before, &response.header.unwrap_or_default());
        Ok(response)
    }

    /// Makes one urgent attempt to renew a lease, and returns its TTL. `is_retry` says that the previous attempt has failed.
    pub async fn lease_renew_urgently(&self, id: i64, timeout: Duration, is_retry: bool) -> Result<i64> {
        let before = self.epochs().baseline();
        let response = self.renew_anywhere(id, timeout, is_retry).await?;
        self.epochs().confirm_renewal(before, &response.header.unwrap_or_default());
        Ok(response.ttl.max(0))
    }

    /// Makes one urgent attempt: at the current member first, unless `is_retry` is set, and then at all members.
    async fn renew_anywhere(&self, id: i64, timeout: Duration, is_retry: bool) -> Result<LeaseKeepAliveResponse> {
        self.timers.check()?;
        let connections = &self.shared.connections;
        // `first` is tried alone, before the others. A retry has no `first`, because another call may have made an unresponsive member the
        // current one again since the failed attempt.
        let current = &connections.current();
        let first = current.clone().filter(|_| !is_retry);
        let all = || connections.destinations().into_iter().map(Target::Spare).collect();

        // The destination of the current member, until that member has answered. Even a refusal shows that it is not silent.
        let unanswered = &Mutex::new(first.as_ref().map(|connection| connection.destination.clone()));
        // Renews at one member, and returns a nested `Result`. `Err(_)` makes `renew_urgently` keep trying. `Ok(answer)` ends the attempt,
        // and `answer` is then the response or a final error.
        let ask = |target: Target| async move {
            let connection = match target {
                Target::Current(connection) => connection,
                Target::Spare(destination) => connections.spare(&destination, timeout.max(SPARE_AGE_MIN), &self.timers)?,
            };
            // Give up on this member as soon as any call marks it as silent.
            let renewed =
                connection.silent.run_until_cancelled(self.log_in_and_renew(connection.clone(), id)).await.ok_or(Error::Timeout)?;
            lock(unanswered).take_if(|destination| *destination == connection.destination);
            let answer = match renewed.map_err(|status| classify(&status)) {
                Ok(response) => self.check_cluster(&connection, &response.header).map(|()| Ok(response))?,
                // For a forwarded renewal, a rejected token is final: this member may have forgotten it, and only the proxy's caller can
                // log in again. The exception is a client that expects a particular cluster, as only embedded nodes do. Their store has no
                // users, so the refusal comes from another cluster, and the other members are still tried.
                Err(CallFailure::Unauthorized(err)) if self.forwarded.is_some() && self.expected_cluster().is_none() => Err(err),
                Err(failure) => return Err(failure.into_error()),
            };

            // If `unanswered` is still set, another member has answered before the current one. After an election all members answer at
            // once, so give the current member a moment. If it has not answered by then, mark it as silent, and send the client's further
            // calls to the member that has answered.
            if lock(unanswered).is_some() {
                self.timers.sleep(RETRY.min(timeout / 4)).await?;
            }
            if let Some(silent) = lock(unanswered).take() {
                connections.move_to(&connection.destination, &[silent]);
            }
            // Make this connection the current one, unless another call has replaced `current` meanwhile.
            connections.keep(connection, current.as_ref());
            Ok(answer)
        };
        renew_urgently(&self.timers, timeout, first.map(Target::Current), all, ask).await?
    }

    async fn log_in_and_renew(&self, mut connection: MemberConnection, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        if let Some(forwarded) = &self.forwarded {
            connection.channel.forward(forwarded.clone());
        }
        let token_version = connection.channel.authenticate(self.timers.runtime()).await?;
        let response = self.keep_alive(connection.clone(), id).await;
        if let Err(CallFailure::Unauthorized(err)) = response.as_ref().map_err(classify) {
            // The next attempt gets a new token.
            connection.channel.invalidate_token(token_version, &err);
        }
        response
    }

    /// Renews a lease over a stream that carries a single request.
    async fn keep_alive(&self, connection: MemberConnection, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        // etcd's proxy abandons a renewal when its stream is half-closed, so keep the request side open until the response arrives.
        let (_open, closed) = oneshot::channel::<()>();
        let requests = stream::iter([LeaseKeepAliveRequest { id }]).chain(stream::pending()).take_until(closed);
        let mut responses = LeaseClient::new(connection.channel).lease_keep_alive(with_leader(requests)).await?.into_inner();
        let response = responses.message().await?.ok_or_else(|| Status::unavailable("the keepalive stream ended without a response"))?;

        // Let the stream end instead of resetting it: servers take many resets for an attack.
        let timers = self.timers.clone();
        Task::spawn(self.timers.runtime(), async move { drop(timers.timeout(Some(STREAM_END_TIMEOUT), responses.message()).await) })
            .detach();
        Ok(response)
    }
}

/// Calls `ask` for the `first` member. If that fails or takes longer than `timeout`, calls it for `all` members concurrently, and retries
/// each of them until one succeeds.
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
    // The first attempt yields `None` if there is no first member, or if it fails. In both cases all members are tried without waiting for
    // the timeout. If the attempt is merely slow, the `select!` below keeps polling it.
    let log = |err: &Error| tracing::debug!(error = %err, "the current member failed to renew a lease; trying all");
    let mut first = pin!(async { ask(first?).await.inspect_err(log).ok() }.fuse());
    if let Ok(Some(done)) = timers.timeout(Some(timeout), &mut first).await {
        return Ok(done);
    }

    let ask = &ask;
    let again = |member: M| async move {
        loop {
            match ask(member.clone()).await {
                Ok(done) => return Ok::<T, Error>(done),
                // Retry after any `Err`. To end the attempt with an error, `ask` returns that error inside `T`.
                Err(err) => tracing::debug!(error = %err, "a member failed to renew a lease"),
            }
            timers.sleep(RETRY).await?;
        }
    };

    let asked: Vec<_> = all().into_iter().map(|member| Box::pin(again(member))).collect();
    if asked.is_empty() {
        return Err(Error::Unavailable("no endpoints are known".into()));
    }
    tokio::select! {
        biased;
        Some(done) = &mut first, if !first.is_terminated() => Ok(done),
        outcome = timers.timeout(Some(timeout), select_all(asked)) => outcome?.0,
    }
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

    #[test]
    fn only_short_leases_that_are_in_use_have_a_shorter_timeout() {
        let timeouts = ForwardedTimeouts::default();
        let (renewed, abandoned, long, missing) = (-1, -2, -3, -4);
        for (id, ttl) in [(abandoned, 3), (long, 60), (missing, 0)] {
            timeouts.note_ttl(id, ttl);
        }
        let short = Duration::from_millis(250);
        assert_eq!([abandoned, long, missing].map(|id| timeouts.get(id)), [short, FORWARDED_TIMEOUT, FORWARDED_TIMEOUT]);

        for id in (0..).take(3 * SHORT_LEASES_MAX) {
            timeouts.note_ttl(if id % 1000 == 0 { renewed } else { id }, 3);
            assert_eq!(timeouts.get(renewed), short);
        }
        assert_eq!(timeouts.get(abandoned), FORWARDED_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_first_member_may_answer_while_the_others_are_tried() {
        let timers = Timers::new(Handle::current(), RuntimeShutdown::default());
        let recovery = Instant::now() + Duration::from_secs(3);
        let renewal = renew_urgently(&timers, Duration::from_secs(2), Some(Member::Waits), || vec![Member::Hangs], |it| ask(it, recovery));
        assert_eq!(renewal.await.unwrap(), 12);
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
