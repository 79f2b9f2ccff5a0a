//! Sessions. A session keeps a lease alive for locks and elections, and notifies its owner before the lease can expire.
//!
//! `Client::session` grants the lease, and starts a background task that renews it. If no renewal succeeds in time, the session is *lost*,
//! and `Session::lost` returns. A lost session stays lost.
//!
//! # Notification
//! Locks and leaderships are lost when their lease expires, and other sessions may then acquire them. No member lets the lease expire
//! before its TTL has passed since the last successful renewal was *sent*. The session counts as lost a *margin* before that time. The
//! margin is a quarter of the TTL, clamped to between half a second and five seconds. The margin gives the caller time to stop work that
//! relies on the lease. All times use the monotonic clock.
//!
//! # Failures of the cluster
//! The next renewal is sent a third of the TTL after the last one, and retried until it succeeds, on all members at once if necessary (see
//! [`renew`](super::remote)). So a session survives the election of a new Raft leader, or any other failure, if some member responds again
//! at least 100 ms plus a round trip before the margin begins. With a TTL of 15 s, a renewal is sent every 5 s, and the margin begins 11.25
//! s after the last successful one. So the session survives any failure of up to 6 s, and one of up to 11 s if it begins right after a
//! renewal. A longer TTL survives longer failures.
//!
//! # Restores
//! A restored store may still have the lease, but with the keys of an earlier time. So a session is lost when the client notices a restore,
//! which ends the client's [epoch](super::epoch). The lease is then left to expire with those keys. Some restores give no other sign than
//! changed keys. To detect such a restore, the session's [`audit`] compares the keys of its locks with the store after each renewal.
//!
//! # Foreign leases
//! A member's Lock and Election services act for clients that renew their leases themselves. A [session for such a
//! lease](Session::of_foreign_lease) renews nothing, is never lost, and sends each request once: the service's caller sees every error, and
//! decides what to do.
//!
//! # Caveat
//! A process that does not run (suspended, swapped out, stopped) is not notified in time. To be certain, pass the
//! [fencing token](super::Lock::revision) to the systems that are written to, or write in a transaction with the
//! [lock's condition](super::Lock::held_condition).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};

use super::key_locks::KeyLocks;
use super::runtime::Task;
use super::{Client, Result, revision_of};
use crate::error::{ApplyError, Error, ErrorKind};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, PutRequest, TxnRequest};

mod audit;
mod key_watch;

use audit::Audit;

/// Renewals per TTL, if they succeed.
const RENEWALS: u32 = 3;

/// The pause after a failed renewal.
const RENEWAL_RETRY: Duration = Duration::from_millis(100);

/// The pause after a failed request that is repeated until the session is lost.
const REQUEST_RETRY: Duration = Duration::from_millis(100);

/// Maximum releases of locks or leaderships that one session has in flight. Further ones wait, so that thousands of dropped locks do not
/// delay a renewal.
const RELEASES_MAX: usize = 64;

/// How long before the TTL expires the session counts as lost.
fn margin(ttl: Duration) -> Duration {
    (ttl / 4).clamp(Duration::from_millis(500), Duration::from_secs(5))
}

/// A lease that is kept alive while a clone of the session, or a [`Lock`](super::Lock) or [`Leadership`](super::Leadership) that uses it,
/// exists. After that the lease expires; [`close`](Self::close) revokes it immediately. Created by [`Client::session`].
#[derive(Clone)]
#[must_use = "dropping a session lets its lease expire"]
pub struct Session(Arc<SharedSession>);

struct SharedSession {
    client: Client,
    lease: i64,
    validity: Arc<LeaseValidity>,
    audit: Arc<Audit>,
    owner: LeaseOwner,
    releases: Semaphore,
}

enum LeaseOwner {
    /// The task renews the lease until the session is dropped.
    Session { _renewer: Task },
    /// The session belongs to one Lock or Campaign call. `_call` is held until that call and its cleanup have ended, so that a stopping
    /// member can wait for both.
    Foreign { _call: TaskTrackerToken },
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let lease = format_args!("{:x}", self.0.lease).to_string();
        f.debug_struct("Session").field("lease", &lease).field("lost", &self.is_lost()).finish_non_exhaustive()
    }
}

/// How long the session can rely on its lease: until the earliest time at which the lease can expire, minus the margin.
struct LeaseValidity {
    runtime: Handle,
    began: Instant,
    /// The end of the validity, in milliseconds since `began`.
    until_ms: AtomicU64,
    lost: CancellationToken,
}

/// The time on the clock of the runtime that renews the lease. The caller's runtime may have another clock, which a test has paused.
fn now_on(runtime: &Handle) -> Instant {
    let _entered = runtime.enter();
    Instant::now()
}

impl LeaseValidity {
    fn new(runtime: &Handle, began: Instant, until_ms: u64, lost: CancellationToken) -> Arc<LeaseValidity> {
        Arc::new(LeaseValidity { runtime: runtime.clone(), began, until_ms: AtomicU64::new(until_ms), lost })
    }

    fn extend(&self, until: Instant) {
        let ms = until.saturating_duration_since(self.began).as_millis();
        self.until_ms.store(u64::try_from(ms).unwrap_or(u64::MAX), Ordering::Release);
    }

    /// This also checks the clock, because the task that cancels `lost` may be late.
    fn is_lost(&self) -> bool {
        self.lost.is_cancelled() || (now_on(&self.runtime) - self.began).as_millis() >= u128::from(self.until_ms.load(Ordering::Acquire))
    }
}

/// # Sessions
impl Client {
    /// Grants a lease of `ttl` seconds and keeps renewing it. Servers raise a shorter TTL to their minimum (2 s by default).
    ///
    /// # Errors
    /// As [`Key::put`](super::Key::put). If the outcome is unknown, a lease may have been granted; it then expires unused.
    pub async fn session(&self, ttl: i64) -> Result<Session> {
        let sent = now_on(self.backend.runtime());
        let granted = self.lease_grant(0, ttl).await?;
        self.start_session(granted.id, granted.ttl, sent).await
    }

    /// Creates a session that keeps an existing lease alive.
    ///
    /// # Errors
    /// `LeaseNotFound` if the lease does not exist.
    pub async fn session_of(&self, lease: i64) -> Result<Session> {
        let sent = now_on(self.backend.runtime());
        let ttl = self.lease_keep_alive(lease).await?;
        // The epoch is *in doubt* if the renewal's response had a lower revision than the client expected. The cause is a lagging
        // member or a restore. After a restore, a linearizable read of any key ends the epoch now; the read's result does not matter.
        // Without that read, the new session would begin in the old epoch, and be lost at once.
        if self.backend.epochs().is_in_doubt() {
            let _ = self.key("health").get().await;
        }
        self.start_session(lease, ttl, sent).await
    }

    /// `sent` is the time at which the grant or the renewal of the lease was sent.
    async fn start_session(&self, lease: i64, ttl: i64, mut sent: Instant) -> Result<Session> {
        // A slow grant may have consumed much of the TTL, and the session would be lost at once. Renew the lease first.
        let now = now_on(self.backend.runtime());
        if now - sent > seconds(ttl) / RENEWALS && self.lease_keep_alive(lease).await.is_ok() {
            sent = now;
        }
        Ok(Session::new(self.clone(), lease, ttl, sent))
    }
}

impl Session {
    fn new(client: Client, lease: i64, ttl: i64, sent: Instant) -> Session {
        let (audit, lost) = Audit::new(client.clone(), lease, Arc::default());
        let validity = LeaseValidity::new(client.backend.runtime(), sent, 0, lost);
        let ttl = seconds(ttl);
        validity.extend(sent + ttl - margin(ttl).min(ttl));

        let owner =
            LeaseOwner::Session { _renewer: client.backend.spawn(maintain(client.clone(), lease, ttl, validity.clone(), audit.clone())) };
        Session(Arc::new(SharedSession { client, lease, validity, audit, owner, releases: Semaphore::new(RELEASES_MAX) }))
    }

    /// A session for a foreign lease, which the caller of a service renews itself. A missing lease is detected only when a key is attached
    /// to it. Several sessions may use the same lease, and so the same key in the queue of a lock or election. Sessions that enter queues
    /// therefore share `keys`, the in-process locks by which they take turns at such a key. `calls` tracks the session until its last clone
    /// is dropped.
    pub(super) fn of_foreign_lease(client: Client, lease: i64, keys: Arc<KeyLocks>, calls: &TaskTracker) -> Session {
        let (audit, _) = Audit::new(client.clone(), lease, keys);
        let validity = LeaseValidity::new(client.backend.runtime(), Instant::now(), u64::MAX, CancellationToken::new());
        let owner = LeaseOwner::Foreign { _call: calls.token() };
        Session(Arc::new(SharedSession { client, lease, validity, audit, owner, releases: Semaphore::new(RELEASES_MAX) }))
    }

    /// The ID of the lease, for [`PutRequest::lease`](crate::proto::etcdserverpb::PutRequest).
    pub fn lease(&self) -> i64 {
        self.0.lease
    }

    /// The client that created the session.
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Waits until the lease can no longer be relied on. That moment precedes the earliest possible expiry by a margin: a quarter of the
    /// TTL, from 0.5 s to 5 s. The wait ends earlier on learning that the lease was revoked, the store was restored, or the client has
    /// stopped.
    pub async fn lost(&self) {
        self.0.validity.lost.cancelled().await;
    }

    /// Whether the lease can no longer be relied on.
    pub fn is_lost(&self) -> bool {
        self.0.validity.is_lost()
    }

    /// Revokes the lease, which deletes its keys and releases its locks and leaderships. All clones of the session count as lost.
    ///
    /// # Errors
    /// As [`Client::lease_revoke`]; the lease then expires.
    pub async fn close(self) -> Result<()> {
        self.0.validity.lost.cancel();
        match self.0.client.lease_revoke(self.0.lease).await {
            Err(err) if err.kind() == ErrorKind::LeaseNotFound => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    /// Whether the lease is renewed by its owner rather than by this session.
    pub(super) fn is_foreign(&self) -> bool {
        matches!(self.0.owner, LeaseOwner::Foreign { .. })
    }

    /// Waits until fewer than [`RELEASES_MAX`] releases are in flight.
    pub(super) async fn release_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.0.releases.acquire().await.ok()
    }

    /// The in-process locks by which the tasks that share the session take turns at each queue key.
    pub(super) fn key_locks(&self) -> &Arc<KeyLocks> {
        &self.0.audit.key_locks
    }

    pub(super) fn audit(&self) -> &Audit {
        &self.0.audit
    }

    /// Awaits a future, unless the session is lost first.
    ///
    /// # Errors
    /// `SessionLost`.
    pub(super) async fn unless_lost<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.lost() => Err(Error::SessionLost),
            output = future => Ok(output),
        }
    }

    /// Runs a call in a task, so that it finishes even if the caller stops polling.
    ///
    /// # Errors
    /// The call's error; `SessionLost` if the client has stopped, and the session with it.
    pub(super) async fn in_task<T: Send + 'static>(&self, call: impl Future<Output = Result<T>> + Send + 'static) -> Result<T> {
        match Task::call(self.0.client.backend.runtime(), Box::pin(call)).await {
            Err(Error::Stopped) if self.is_lost() => Err(Error::SessionLost),
            outcome => outcome,
        }
    }

    /// Retries an idempotent request until it gets a definitive response or the session is lost. With a foreign lease the request is sent
    /// only once.
    ///
    /// # Errors
    /// The request's error; `SessionLost`.
    pub(super) async fn retry<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T> {
        if self.is_foreign() {
            return attempt().await;
        }
        let trying = async {
            loop {
                match attempt().await {
                    Err(err) if err.is_transient() => {
                        tracing::debug!(error = %err, "retrying a session request");
                        self.0.client.backend.sleep(REQUEST_RETRY).await?;
                    }
                    // The key's lease is gone.
                    Err(Error::Apply(ApplyError::LeaseNotFound)) => return Err(Error::SessionLost),
                    outcome => return outcome,
                }
            }
        };
        self.unless_lost(trying).await?
    }

    /// Puts a key with the session's lease if the stored pair satisfies a condition. Returns the revision, or `None` if the condition is
    /// false. Each attempt is conditional on the revisions of the pair that it replaces, so that a delayed attempt cannot overwrite a later
    /// value.
    ///
    /// # Errors
    /// As [`retry`](Self::retry).
    pub(super) async fn put_if(&self, key: &Bytes, value: Bytes, condition: impl Fn(Option<&KeyValue>) -> bool) -> Result<Option<i64>> {
        let client = self.client();
        let put = PutRequest { key: key.clone(), value, lease: self.lease(), ..PutRequest::default() };
        loop {
            let stored = self.retry(|| client.key(key).get()).await?;
            if !condition(stored.as_ref()) {
                return Ok(None);
            }

            // A restored store may use the same revisions again, so the mod revision alone does not identify the pair.
            let stored = stored.unwrap_or_default();
            let txn = TxnRequest::new()
                .when(Compare::mod_revision_is(key.clone(), stored.mod_revision))
                .when(Compare::create_revision_is(key.clone(), stored.create_revision))
                .then(put.clone());
            let response = self.retry(|| client.txn(txn.clone())).await?;
            if response.succeeded {
                return Ok(Some(revision_of(&response.header)));
            }
        }
    }
}

/// The maximum TTL, some 285 years, as in etcd. A longer TTL from a server is clamped to this value, so that time arithmetic cannot
/// overflow.
const TTL_MAX_SECS: u64 = 9_000_000_000;

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0).min(TTL_MAX_SECS))
}

/// Renews a session's lease and audits its keys, until the session is lost or its client has stopped.
async fn maintain(client: Client, lease: i64, ttl: Duration, validity: Arc<LeaseValidity>, audit: Arc<Audit>) {
    let renew =
        |timeout, is_retry| client.backend.lease_renew_urgently(lease, timeout, is_retry).inspect_ok(|_| audit.renewed.notify_one());
    tokio::select! {
        biased;
        () = keep_alive(renew, lease, ttl, validity.began, validity) => {}
        // Without a limit, `timeout` interrupts the audit only when the client stops.
        _ = client.backend.timers().timeout(None, Box::pin(audit.run())) => {}
    }
}

/// Renews a lease until the session is lost, and cancels `validity.lost` on exit. `renew` takes two arguments: the timeout after which to
/// try other members, and whether the previous attempt failed. It returns the new TTL, or 0 if the lease is gone. `confirmed` is the time
/// at which the last successful grant or renewal was sent.
async fn keep_alive<F: Future<Output = Result<i64>>>(
    renew: impl Fn(Duration, bool) -> F,
    lease: i64,
    mut ttl: Duration,
    mut confirmed: Instant,
    validity: Arc<LeaseValidity>,
) {
    let lost = validity.lost.clone();
    let _cancel_at_the_end = lost.clone().drop_guard();
    loop {
        let until = confirmed + ttl - margin(ttl).min(ttl);
        validity.extend(until);
        tokio::select! {
            () = lost.cancelled() => return,
            () = tokio::time::sleep_until((confirmed + ttl / RENEWALS).min(until)) => {}
        }

        let mut is_retry = false;
        loop {
            let sent = Instant::now();
            if sent >= until {
                tracing::warn!(lease = %format_args!("{lease:x}"), "session lost: its lease could not be renewed in time");
                return;
            }
            // Leave time to try other members if this one does not respond.
            let renewing = renew(ttl / RENEWALS / 2, is_retry);
            is_retry = true;
            let outcome = tokio::select! {
                () = lost.cancelled() => return,
                outcome = tokio::time::timeout_at(until, renewing) => outcome,
            };

            match outcome {
                Ok(Ok(0)) => {
                    tracing::warn!(lease = %format_args!("{lease:x}"), "session lost: its lease has expired or was revoked");
                    return;
                }
                Ok(Ok(renewed)) => {
                    // The server has restarted the TTL at some time after `sent`, so counting from there is safe.
                    confirmed = sent;
                    ttl = seconds(renewed);
                    break;
                }
                Ok(Err(err)) => {
                    tracing::debug!(lease = %format_args!("{lease:x}"), error = %err, "failed to renew a lease");
                    tokio::time::sleep_until((sent + RENEWAL_RETRY).max(Instant::now()).min(until)).await;
                }
                // `until` has passed, so the next iteration reports the loss.
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::remote::renew::{RETRY, renew_urgently};
    use crate::client::runtime::{RuntimeShutdown, Timers};

    /// One member hangs, one is down, and one answers as soon as the cluster has recovered. If the cluster recovers before the last
    /// possible moment, the session survives; if the cluster never recovers, the session is lost at that moment.
    #[tokio::test(start_paused = true)]
    async fn session_survives_election() {
        const ROUND_TRIP: Duration = Duration::from_millis(10);
        #[derive(Clone)]
        enum Member {
            Hangs,
            Down,
            RecoversAt(Instant),
        }
        let timers = Timers::new(tokio::runtime::Handle::current(), RuntimeShutdown::default());
        for secs in [2u32, 5, 15, 60] {
            let ttl = Duration::from_secs(secs.into());
            let reliable = ttl - margin(ttl);
            let steps = 97;
            for step in 0..=steps + 1 {
                let began = Instant::now();
                let in_time = step <= steps;
                // At the last possible moment, or never.
                let outage = if in_time { (reliable - RETRY - 3 * ROUND_TRIP) * step / steps } else { 10 * ttl };
                let recovery = began + outage;
                let validity = LeaseValidity::new(timers.runtime(), began, 0, CancellationToken::new());
                let ask = |member: Member| async move {
                    tokio::time::sleep(ROUND_TRIP).await;
                    match member {
                        Member::Hangs => std::future::pending().await,
                        Member::RecoversAt(recovery) if Instant::now() >= recovery => Ok(i64::from(secs)),
                        Member::Down | Member::RecoversAt(_) => Err(Error::Unavailable("for the test".into())),
                    }
                };
                let renew = |timeout, is_retry: bool| {
                    let timers = &timers;
                    let first = (!is_retry).then_some(Member::Hangs);
                    let all = move || vec![Member::Hangs, Member::Down, Member::RecoversAt(recovery)];
                    async move { renew_urgently(timers, timeout, first, all, ask).await }
                };
                let keeping = keep_alive(renew, 7, ttl, began, validity.clone());
                let kept = tokio::time::timeout(3 * ttl, keeping).await.is_err();
                assert_eq!(kept, in_time, "TTL {secs} s, outage of {outage:?}");
                if !in_time {
                    let lost = began.elapsed();
                    assert!((reliable..=reliable + ROUND_TRIP).contains(&lost), "TTL {secs} s: lost after {lost:?}");
                }
            }
        }
    }

    #[test]
    fn extreme_ttls_do_not_overflow() {
        for ttl in [i64::MIN, -1, 0, 1, 9_000_000_000, i64::MAX] {
            assert!(Instant::now().checked_add(seconds(ttl)).is_some(), "{ttl} s");
        }
    }

    #[test]
    fn margin_is_clamped_quarter_of_ttl() {
        for (ttl, ms) in [(1, 500), (2, 500), (8, 2_000), (20, 5_000), (600, 5_000)] {
            assert_eq!(margin(Duration::from_secs(ttl)), Duration::from_millis(ms), "{ttl} s");
        }
    }
}
