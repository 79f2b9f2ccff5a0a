//! Decides how much of its mirror a proxy may show to callers.
//!
//! The mirror was fetched with the proxy's own credentials, and only the store knows a caller's permissions. So it is shown only while the
//! store has no authentication, which a read without credentials finds out. Otherwise every call is forwarded. The servers of embedded nodes
//! cannot enable authentication, so their mirrors need no such checks.
//!
//! # Invariants
//! - A change is shown only after the store has allowed such a read at that revision or later. Until then callers see an earlier revision.
//! - While the store does not answer, its last answer applies, also after a restart.

use std::convert::Infallible;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::{LocalCopy, Mirror, Shared, Source};
use crate::client::revision_of;
use crate::error::{Error, ErrorKind, Result};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse};
use crate::util::sync::{lock, read};

/// How long an answer applies to calls, if the mirror does not change.
const VALIDITY: Duration = Duration::from_secs(1);

/// The pause between two checks in the background, and their interval if the mirror does not change.
const CHECK_PAUSE: Duration = Duration::from_millis(250);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// How long a call waits for the store's answer.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct PublicAccess {
    /// The revision of the last change to the copy. It is set before the change can be read.
    pub changed: AtomicI64,
    last: Mutex<LastCheck>,
    /// Lets concurrent calls share a check.
    checking: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy)]
struct LastCheck {
    ended: Option<Instant>,
    /// The last change before the check began.
    changed: i64,
    /// The revision up to which anyone may read; 0 if the store has refused, or has never answered.
    public: i64,
}

impl PublicAccess {
    pub fn new(revision: i64, public: i64) -> PublicAccess {
        let last = Mutex::new(LastCheck { ended: None, changed: 0, public });
        PublicAccess { changed: AtomicI64::new(revision), last, checking: Default::default() }
    }

    fn is_due(&self, changed: i64) -> bool {
        let last = *lock(&self.last);
        last.ended.is_none_or(|ended| ended.elapsed() > VALIDITY) || last.public.max(last.changed) < changed
    }

    /// Asks the store, and returns whether it has refused.
    async fn check(&self, shared: &Shared, timeout: Option<Duration>) -> bool {
        let changed = self.changed.load(Ordering::SeqCst);
        let answer = read_anonymously(shared, 0, timeout).await;
        let is_refused = answer.as_ref().is_err_and(|err| err.kind() == ErrorKind::PermissionDenied);
        let mut last = lock(&self.last);
        let public = if is_refused { 0 } else { last.public.max(answer.unwrap_or_default()) };
        *last = LastCheck { ended: Some(Instant::now()), changed, public };
        drop(last);
        shared.updated.send_replace(());
        is_refused
    }
}

/// Makes a read at a revision without credentials, and returns the store's revision.
async fn read_anonymously(shared: &Shared, revision: i64, timeout: Option<Duration>) -> Result<i64> {
    let anonymous = shared.client.on_behalf_of(None);
    let request = RangeRequest::key("health").with_count_only(true).with_serializable(true).with_revision(revision);
    tokio::select! {
        response = anonymous.range(request) => Ok(revision_of(&response?.header)),
        _ = shared.client.sleep(timeout.unwrap_or_default()), if timeout.is_some() => Err(Error::Timeout),
    }
}

/// Keeps the store's answer fresh, for an outage.
pub(super) async fn keep_checked(shared: &Shared, source: &Source) -> Result<Infallible> {
    let (Source::Copy(copy), true) = (source, shared.checks_access) else { return std::future::pending().await };
    let mut changes = shared.changes.subscribe();
    loop {
        let is_refused = copy.access.check(shared, None).await;
        shared.client.sleep(CHECK_PAUSE).await?;
        changes.mark_unchanged();
        if is_refused || copy.public_revision(shared) >= copy.access.changed.load(Ordering::SeqCst) {
            tokio::select! {
                slept = shared.client.sleep(IDLE_INTERVAL) => slept?,
                _ = changes.changed(), if !is_refused => {}
            }
        }
    }
}

impl LocalCopy {
    /// The newest revision that anyone may see, as of the last check; 0 for none.
    pub fn public_revision(&self, shared: &Shared) -> i64 {
        let newest = self.replica.store().revision();
        if !shared.checks_access {
            return newest;
        }
        let mut last = lock(&self.access.last);
        if last.public >= self.access.changed.load(Ordering::SeqCst) {
            last.public = last.public.max(newest);
        }
        last.public.min(newest)
    }

    /// The newest revision that a call may see, which also reads the revision `past` unless that is 0; `None` if the store has to answer it.
    pub async fn admit(&self, shared: &Shared, past: i64, is_store_lost: bool) -> Option<i64> {
        let (access, public) = (&self.access, Some(self.public_revision(shared)).filter(|public| *public > 0)?);
        if is_store_lost {
            return Some(public);
        }
        let changed = access.changed.load(Ordering::SeqCst);
        if shared.checks_access && access.is_due(changed) {
            let _checking = access.checking.lock().await;
            if access.is_due(changed) {
                access.check(shared, Some(CALL_TIMEOUT)).await;
            }
        }
        // The copy's history outlives the store's compactions.
        if (1..self.replica.store().revision()).contains(&past)
            && read_anonymously(shared, past, Some(CALL_TIMEOUT)).await.is_err_and(|err| !err.is_transient())
        {
            return None;
        }
        Some(self.public_revision(shared)).filter(|public| *public > 0)
    }
}

impl Mirror {
    /// The copy, if a proxy can answer from one. A member's store is never shown: its server does that.
    pub(super) fn copy(&self) -> Option<Arc<LocalCopy>> {
        if let Source::Copy(copy) = &*read(&self.shared.source) { Some(copy.clone()) } else { None }
    }

    /// As [`answer`](Self::answer), for any caller of a proxy.
    pub(in crate::client) async fn answer_publicly(&self, request: &RangeRequest, is_store_lost: bool) -> Option<RangeResponse> {
        let copy = self.copy().filter(|_| self.can_answer(request))?;
        let public = copy.admit(&self.shared, request.revision, is_store_lost).await.filter(|public| request.revision <= *public)?;
        let pin = copy.replica.store().pin(if request.revision > 0 { request.revision } else { public }).ok()?;
        self.answer_at(pin, public, request).await
    }
}
