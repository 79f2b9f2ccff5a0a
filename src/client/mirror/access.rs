//! Decides whether a proxy may show its mirror to callers.
//!
//! The mirror was fetched with the proxy's own credentials, and only the store knows a caller's permissions. So it is shown only while the
//! store has no authentication, which a read without credentials finds out. Otherwise every call is forwarded.
//!
//! # Invariants
//! - While the store answers, a change is shown only after the store has allowed such a read at that revision or later.
//! - While it does not answer, its last answer applies, also after a restart. Without any answer nothing is shown.

use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::{Mirror, Shared, Source};
use crate::client::revision_of;
use crate::error::ErrorKind;
use crate::proto::etcdserverpb::RangeRequest;
use crate::util::sync::{lock, read};

/// How long an answer applies to calls, if the mirror does not change.
const VALIDITY: Duration = Duration::from_secs(1);

/// How often the store is asked without calls, if the mirror does not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// How long a call waits for the store's answer.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);

/// The revision of a check that the store has not answered. The previous answer then applies to all revisions.
const UNANSWERED: i64 = i64::MAX;

#[derive(Default)]
pub(super) struct PublicAccess {
    last: Mutex<LastCheck>,
    /// Lets concurrent calls share a check.
    checking: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy, Default)]
struct LastCheck {
    ended: Option<Instant>,
    is_public: bool,
    /// The revision up to which `is_public` holds.
    revision: i64,
}

impl PublicAccess {
    pub fn is_public(&self) -> bool {
        lock(&self.last).is_public
    }

    /// Sets the answer from before a restart.
    pub fn restore(&self, is_public: bool) {
        lock(&self.last).is_public = is_public;
    }

    /// Whether the last answer is older than `validity`, or does not cover the change at revision `changed`.
    fn is_due(&self, changed: i64, validity: Duration) -> bool {
        let last = *lock(&self.last);
        last.ended.is_none_or(|ended| ended.elapsed() > validity) || (last.is_public && last.revision < changed)
    }

    /// Keeps the answer fresh for an outage.
    pub async fn check_if_due(&self, shared: &Shared) {
        if self.is_due(shared.changing.load(Ordering::SeqCst), IDLE_INTERVAL) || lock(&self.last).revision == UNANSWERED {
            self.check(shared, None).await;
        }
    }

    async fn check(&self, shared: &Shared, timeout: Option<Duration>) {
        let anonymous = shared.client.on_behalf_of(None);
        let request = RangeRequest::key("health").with_count_only(true).with_serializable(true);
        let answer = tokio::select! {
            answer = anonymous.range(request) => Some(answer),
            _ = shared.client.sleep(timeout.unwrap_or_default()), if timeout.is_some() => None,
        };
        let mut last = lock(&self.last);
        (last.is_public, last.revision) = match answer {
            Some(Ok(response)) => (true, revision_of(&response.header)),
            Some(Err(err)) if err.kind() == ErrorKind::PermissionDenied => (false, 0),
            Some(Err(_)) | None => (last.is_public, UNANSWERED),
        };
        last.ended = Some(Instant::now());
        drop(last);
        shared.updated.send_replace(());
    }
}

impl Mirror {
    /// Whether a proxy's callers could see the mirror at the last check. A member's store is never shown: its server does that.
    pub(in crate::client) fn was_public(&self) -> bool {
        matches!(*read(&self.shared.source), Source::Copy(_)) && self.shared.access.as_ref().is_some_and(PublicAccess::is_public)
    }

    /// Whether any caller of a proxy may see all that was read from the mirror before this call.
    pub(in crate::client) async fn is_public(&self, is_store_lost: bool) -> bool {
        let (shared, changed) = (&*self.shared, self.shared.changing.load(Ordering::SeqCst));
        let Some(access) = shared.access.as_ref().filter(|_| !is_store_lost) else { return self.was_public() };
        if access.is_due(changed, VALIDITY) {
            let _checking = access.checking.lock().await;
            if access.is_due(changed, VALIDITY) {
                access.check(shared, Some(CALL_TIMEOUT)).await;
            }
        }
        self.was_public() && lock(&access.last).revision >= changed
    }
}
