//! Decides how much of its mirror a proxy may show to callers.
//!
//! The mirror is fetched with the proxy's own credentials, and only the store knows a caller's permissions. So the proxy serves the mirror
//! only while the store has authentication disabled, which it checks with an anonymous read. Otherwise every call is forwarded. The servers
//! of embedded nodes cannot enable authentication, so their mirrors need no such checks: `Shared::checks_access` is false there.
//!
//! A *copy* is the mirror's replica of the keys in memory. Its *public* revision is the newest one that the checks allow any caller to see.
//!
//! The checks run in the background, in [`keep_checked`]. A call asks [`LocalCopy::admit`] for the public revision. If the last check is
//! outdated, `admit` requests a new one, and waits briefly for its result.
//!
//! # Invariants
//! - A change is shown only after the store has allowed an anonymous read at that revision or later. Until then callers see an earlier
//!   revision.
//! - While the store does not respond, the result of the last check applies, even after a restart: the mirror's file has it.
//! - Checks of one copy never overlap, and a call never runs a check itself: a caller that stalls must not block the others.

use std::convert::Infallible;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::{LocalCopy, Mirror, MirrorSource, Shared, is_lasting};
use crate::client::revision_of;
use crate::error::Result;
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::runtime::environment;
use crate::util::sync::{lock, read};

/// How long the result of a check remains valid for calls, if the mirror does not change.
const VALIDITY: Duration = Duration::from_secs(1);

/// The minimum delay between checks, unless a call requests one.
const CHECK_PAUSE: Duration = Duration::from_millis(250);
/// The interval between background checks while the mirror does not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// How long calls wait for a check, measured from the start of the check.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The key that a check reads. It need not exist.
const CHECKED_KEY: &str = "quorate-access";

pub(super) struct PublicAccess {
    /// The revision of the last change to the copy. It is set before the change can be read.
    pub changed: AtomicI64,
    last: Mutex<LastCheck>,
}

#[derive(Clone, Copy, Default)]
struct LastCheck {
    /// `None` until the first check has ended.
    ended: Option<Instant>,
    /// The value of `PublicAccess::changed` when the check began.
    changed: i64,
    /// The revision up to which any caller may read; 0 if the store has denied the read, or has never responded.
    public: i64,
    /// The start time of the check in flight, if there is one.
    next_began: Option<Instant>,
}

impl PublicAccess {
    pub fn new(revision: i64, public: i64) -> PublicAccess {
        PublicAccess { changed: AtomicI64::new(revision), last: Mutex::new(LastCheck { public, ..LastCheck::default() }) }
    }

    /// Whether a call has to wait for a new check, because the last check has expired or does not cover `changed`. That argument is the
    /// value of `self.changed` when the call began.
    fn is_due(&self, changed: i64) -> bool {
        let last = *lock(&self.last);
        let has_expired = last.ended.is_none_or(|ended| ended.elapsed() > VALIDITY);
        // Another check adds nothing if the change is already public, or if the last check began after the change, whatever its result.
        let covers_change = last.public.max(last.changed) >= changed;
        let is_outdated = has_expired || !covers_change;
        // A check that has already run for this long is unlikely to be answered, so calls stop waiting for it.
        is_outdated && last.next_began.is_none_or(|began| began.elapsed() < CALL_TIMEOUT)
    }

    /// Checks access with the store, and returns whether it was denied. Any permanent error ([`is_lasting`]) counts as a denial.
    pub async fn check(&self, shared: &Shared) -> bool {
        let changed = self.changed.load(Ordering::SeqCst);
        lock(&self.last).next_began = Some(Instant::now());
        let answer = read_anonymously(shared, 0).await;
        let refusal = answer.as_ref().err().filter(|err| is_lasting(err));

        let mut last = lock(&self.last);
        // Log a refusal only if access was allowed until now, or if this is the first check.
        let is_new_refusal = last.public > 0 || last.ended.is_none();
        if is_new_refusal && let Some(err) = refusal {
            tracing::info!(error = %err, "the store has refused a read without a login: calls are forwarded, not answered from the mirror");
        }
        let public = match &answer {
            Ok(revision) => last.public.max(*revision),
            Err(_) if refusal.is_some() => 0,
            // The store did not respond, so the last result still applies.
            Err(_) => last.public,
        };
        *last = LastCheck { ended: Some(Instant::now()), changed, public, next_began: None };
        drop(last);

        // Wake the calls that wait for this check in `admit`.
        shared.updated.send_replace(());
        refusal.is_some()
    }
}

/// Reads at `revision` (0 for the newest) without credentials, and returns the store's current revision.
async fn read_anonymously(shared: &Shared, revision: i64) -> Result<i64> {
    // etcd's proxy answers a repeated serializable read from its cache. A limit changes nothing here, but makes each request unique.
    let limit = i64::from(environment::random() as u32);
    let request = RangeRequest::key(CHECKED_KEY).with_count_only(true).with_serializable(true).with_revision(revision);
    let request = RangeRequest { limit, ..request };
    Ok(revision_of(&shared.client.on_behalf_of(None).range(request).await?.header))
}

/// Checks access to the current copy whenever a call requests a check. Also checks after changes, so that the last result is recent when an
/// outage begins.
pub(super) async fn keep_checked(shared: &Shared) -> Result<Infallible> {
    if !shared.checks_access {
        return std::future::pending().await;
    }

    let mut changes = shared.changes.subscribe();
    loop {
        changes.mark_unchanged();
        let mut is_refused = false;
        let mut has_unchecked_change = false;
        if let Some(copy) = shared.copy() {
            is_refused = copy.access.check(shared).await;
            has_unchecked_change = copy.public_revision(shared) < copy.access.changed.load(Ordering::SeqCst);
        }

        // `due` sleeps for the pause, and then waits for an unchecked change, at most for the idle interval. After a refusal it ignores
        // changes, because nothing is shown. A call's request starts the next check at once, even during the pause.
        let due = async {
            shared.client.sleep(CHECK_PAUSE).await?;
            tokio::select! {
                slept = shared.client.sleep(IDLE_INTERVAL) => slept,
                _ = changes.changed(), if !is_refused => Ok(()),
                () = std::future::ready(()), if !is_refused && has_unchecked_change => Ok(()),
            }
        };
        tokio::select! {
            due = due => due?,
            () = shared.check_requested.notified() => {}
        }
    }
}

impl LocalCopy {
    /// The newest revision that any caller may see, as of the last check; 0 if there is none.
    pub fn public_revision(&self, shared: &Shared) -> i64 {
        let newest = self.replica.store().revision();
        if !shared.checks_access {
            return newest;
        }

        // If no key has changed since the public revision, later revisions show nothing new, and are public too.
        let mut last = lock(&self.access.last);
        if last.public >= self.access.changed.load(Ordering::SeqCst) {
            last.public = last.public.max(newest);
        }
        last.public.min(newest)
    }

    /// Returns the newest revision that a call may see, or `None` if the store has to serve the call. `past` is the revision that the call
    /// asks for, or 0 for the newest. With `is_store_lost`, the store is known to be unreachable, so the last check applies without any
    /// wait.
    pub async fn admit(&self, shared: &Shared, past: i64, is_store_lost: bool) -> Option<i64> {
        // The store has denied the last check, or has never answered one. Forward the call without waiting for the next check.
        if self.public_revision(shared) == 0 {
            return None;
        }

        let changed = self.access.changed.load(Ordering::SeqCst);
        let mut updated = shared.updated.subscribe();
        // This future first waits for a check if one is due. Its result is whether the store refuses a read at `past`.
        let ask_store = async {
            if shared.checks_access && self.access.is_due(changed) {
                shared.check_requested.notify_one();
                // `keep_checked` checks only the current copy, so stop waiting if another copy has replaced this one.
                let is_current = || shared.copy().is_some_and(|current| std::ptr::eq(&*current, self));
                while self.access.is_due(changed) && is_current() && updated.changed().await.is_ok() {}
            }
            // The copy may still have history that the store has compacted. So if `past` is older than the copy's newest revision, ask the
            // store whether it still serves that revision.
            (1..self.replica.store().revision()).contains(&past) && read_anonymously(shared, past).await.is_err_and(|err| is_lasting(&err))
        };

        // Without a timely answer from the store, the result of the last check applies.
        let timers = shared.client.backend.timers();
        let is_refused = !is_store_lost && timers.timeout(Some(CALL_TIMEOUT), std::pin::pin!(ask_store)).await.unwrap_or(false);
        Some(self.public_revision(shared)).filter(|public| *public > 0 && !is_refused)
    }
}

impl Shared {
    /// Returns the copy that a proxy may serve, if there is one. The mirror's source may instead be the store of a local member. A proxy
    /// never serves that store; the member's own server does.
    pub(super) fn copy(&self) -> Option<Arc<LocalCopy>> {
        if let MirrorSource::Copy(copy) = &*read(&self.source) { Some(copy.clone()) } else { None }
    }
}

impl Mirror {
    /// Serves a serializable Range for any caller of a proxy, at no later revision than the public one. Returns `None` if the request has
    /// to go to the store, which includes every error.
    pub(in crate::client) async fn answer_publicly(&self, request: &RangeRequest, is_store_lost: bool) -> Option<RangeResponse> {
        let copy = self.shared.copy()?;
        if !self.can_answer(request) {
            return None;
        }

        let public = copy.admit(&self.shared, request.revision, is_store_lost).await.filter(|public| request.revision <= *public)?;
        // Read at the requested revision, or else at the public one. The response's header has the public revision in either case.
        let pin = copy.replica.store().pin(if request.revision > 0 { request.revision } else { public }).ok()?;
        self.answer_at(pin, public, request).await
    }
}
