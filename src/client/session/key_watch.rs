//! Waits until a key is deleted or changed. Locks, candidacies and registrations use this to notice that they have lost their key, or that
//! a key in their way is gone.
//!
//! The wait is a loop: read the key, then watch it from the revision of that read.
//! - If the watch ends without a change, the loop starts again after a delay.
//! - If the watch stays open but is *cut off*, because its stream to the store keeps failing, `poll_while` reads the key every 2 s. When
//!   polling sees a change, the loop starts again, and the loop's own read confirms the change.
//!
//! The loop also remembers the key's newest revision. If a later read returns an older one, the store may have been restored from a backup.

use std::time::Duration;

use bytes::Bytes;

use super::Session;
use crate::client::backend::Target;
use crate::client::{EventKind, RETRY_BACKOFF, WatchMessage, revision_of};
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};

/// Maximum consecutive retries of a refused read: about 1 s for an error of the store (`Error::Apply`), and about 20 s for any other
/// refusal (`Error::Refused`), such as a load balancer's. After these retries the wait fails, because the state of the key is unknown.
const STORE_REFUSALS_MAX: u32 = 5;
const BALANCER_REFUSALS_MAX: u32 = 30;

/// How often a key is read while its watch is cut off.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl Session {
    /// Waits while `key` exists and satisfies `condition`.
    ///
    /// # Errors
    /// `SessionLost`; the error of a read that keeps being refused.
    pub(in crate::client) async fn wait_while(&self, key: &Bytes, condition: impl Fn(&KeyValue) -> bool) -> Result<()> {
        let mut backoff = RETRY_BACKOFF;
        let mut refusals = 0;
        // The revision of the key's last write that a read or the watch has shown.
        let mut written = 0;
        loop {
            match self.retry(|| self.client().range(RangeRequest::key(key))).await {
                Ok(response) => {
                    refusals = 0;
                    let Some(kv) = response.key_values()?.pop().filter(&condition) else { return Ok(()) };
                    // A version older than one already seen suggests a restore, but may also come from a proxy's cache. `check_rollback`
                    // reads the key again, and ends the session if it is still older.
                    if kv.mod_revision < written {
                        self.audit().check_rollback(key, written).await;
                    }

                    written = written.max(kv.mod_revision);
                    let watch = self.watch_while(&kv, revision_of(&response.header), &condition, &mut written);
                    let has_changed = tokio::select! {
                        biased;
                        has_changed = self.unless_lost(watch) => has_changed?,
                        // Yield `false` even if polling has seen a change, so that the next read of this loop confirms it.
                        () = self.poll_while(key, &condition) => false,
                    };
                    if has_changed {
                        return Ok(());
                    }
                }
                Err(Error::Apply(_)) if refusals < STORE_REFUSALS_MAX => refusals += 1,
                Err(Error::Refused { .. }) if refusals < BALANCER_REFUSALS_MAX => refusals += 1,
                Err(err) => return Err(err),
            }
            self.unless_lost(self.client().sleep(backoff.next_jittered())).await??;
        }
    }

    /// Polls a key whenever the client's watches are cut off. Returns once the key is deleted or fails the condition, or the client stops.
    /// The caller keeps its watch meanwhile, because the watch may reveal a restore when it resumes.
    async fn poll_while(&self, key: &Bytes, condition: impl Fn(&KeyValue) -> bool) {
        let client = self.client();
        while client.sleep(POLL_INTERVAL).await.is_ok() {
            let is_cut_off = matches!(client.backend.target(), Target::Remote(remote) if remote.are_watches_cut_off());
            if is_cut_off && client.key(key).get().await.is_ok_and(|stored| !stored.is_some_and(|kv| condition(&kv))) {
                return;
            }
        }
    }

    /// Watches a key that was read at `revision`, and raises `written` to the revision of each event. Returns true once the key is deleted
    /// or fails the condition. Returns false if the watch ends first: after an error, a compaction or a restore.
    async fn watch_while(&self, kv: &KeyValue, revision: i64, condition: impl Fn(&KeyValue) -> bool, written: &mut i64) -> bool {
        let mut watcher = self.client().watch_after_read(WatchCreateRequest::key(&kv.key), revision, Some(kv));
        while let Ok(Some(message)) = watcher.next().await {
            let WatchMessage::Events(events) = message else { continue };
            if events.iter().any(|event| event.kind == EventKind::Delete) {
                // Tell the session, so that it does not take the missing key for a restore.
                self.audit().note_deletion(&kv.key, kv.create_revision);
                return true;
            }
            if !events.iter().all(|event| condition(&event.kv)) {
                return true;
            }
            *written = events.iter().map(|event| event.kv.mod_revision).fold(*written, i64::max);
        }
        false
    }
}
