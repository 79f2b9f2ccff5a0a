//! The queues of keys behind locks and elections, as the Lock and Election services use them. The key of lease 7 in the queue `n` is `n/7`,
//! and the oldest key holds the lock. The services' callers renew their own leases, which are called [foreign](crate::client::session)
//! here.
//!
//! # Abandoned keys
//! The key of a cancelled or failed call must be deleted, even if that has to wait for a leader. But the caller may meanwhile have called
//! again at another member, and hold the lock with the same key. So a call whose key already exists writes the key again, and the deletion
//! is conditional on the key's mod revision:
//!
//! ```text
//! member A   Lock with lease 7 puts n/7 at revision 20, and waits. A loses its leader, and the call is cancelled.
//! member B   Lock with lease 7 finds n/7, writes it again at revision 25, and gets the lock.
//! member A   deletes n/7 if its mod revision is still 20: nothing happens.
//! ```
//!
//! If the mod revision has changed, the key is deleted only if an older key is still ahead of it, because it then cannot hold the lock.
//!
//! The write can be skipped if the key's mod revision is known to be *granted*: a call has returned it as the holder, and has therefore
//! left no deletion pending. A member knows this only of its own grants, which it remembers. So a holder that calls the same member again
//! writes nothing, as in etcd. In the example, B must write, because it cannot tell whether A has granted or abandoned revision 20.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{QueueKey, SessionQueue, first_in, head_of, queue_key_of};
use crate::client::backend::ClientBackend;
use crate::client::key_locks::{KeyGuard, KeyLocks};
use crate::client::swap::first_of;
use crate::client::{Client, RETRY_BACKOFF, Session};
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, TxnRequest};
use crate::util::sync::lock;

/// Maximum grants that are remembered. If the holder of a forgotten grant calls again, its key is rewritten.
const GRANTED_MAX: usize = 4096;

/// A key that was observed to be first in its queue.
pub(crate) struct FirstKey {
    pub own: QueueKey,
    /// The store revisions at which the queue was entered, and at which the key was observed to be first.
    pub entered_at: i64,
    pub first_at: i64,
}

/// The state that the Lock and Campaign calls of one member or proxy share.
#[derive(Clone, Default)]
pub(crate) struct QueueCalls {
    /// The keys in use. If a call is cancelled and retried with the same lease, the retry waits until the cancelled call has made its first
    /// attempt to delete the key.
    keys: Arc<KeyLocks>,
    /// The mod revisions of the most recently granted keys.
    granted: Arc<Mutex<BTreeSet<i64>>>,
    /// Tracks each call until its key has been granted or deleted.
    running: TaskTracker,
    stopping: CancellationToken,
}

impl QueueCalls {
    /// Fails all calls with `Stopped`, and waits up to `limit` until they have left their queues. The store must still be usable.
    pub async fn stop(&self, limit: Duration) {
        self.stopping.cancel();
        self.running.close();
        if tokio::time::timeout(limit, self.running.wait()).await.is_err() {
            tracing::warn!(
                calls = self.running.len(),
                "failed to delete the keys of waiting locks before the stop; they expire with their leases"
            );
        }
    }
}

/// Calls for the Lock and Election services of a member, which act for clients that renew their leases themselves.
impl Client {
    /// Enters a queue with a foreign lease, and waits until its key is first. The key then remains until it is deleted or the lease
    /// expires. Sets the key's value unless `value` is `None`. If the future is dropped, the key is removed from the queue in the
    /// background.
    ///
    /// # Errors
    /// `SessionLost` if the key was deleted during the wait; `PermissionDenied` if the caller may no longer read the queue or write its
    /// key; otherwise as [`txn`](Self::txn).
    pub(crate) async fn lead_queue(&self, calls: &QueueCalls, name: &[u8], lease: i64, value: Option<Bytes>) -> Result<FirstKey> {
        let session = Session::of_foreign_lease(self.clone(), lease, calls.keys.clone(), &calls.running);
        let lead = async {
            // Read before writing, so that the call fails here if there is no quorum. A write might instead stay in the log, and create
            // the key long after the call.
            let existing = self.key(queue_key_of(name, lease)).get().await?.map(|kv| kv.mod_revision);
            // The existing key is rewritten unless `granted` is its mod revision; 0 matches no existing key.
            let granted = existing.filter(|modified| lock(&calls.granted).contains(modified)).unwrap_or(0);
            SessionQueue { granted, ..SessionQueue::new(&session, name) }.lead(value).await
        };
        let mut entry = tokio::select! {
            biased;
            () = calls.stopping.cancelled() => return Err(Error::Stopped),
            entry = lead => entry?,
        };

        // `first_at > entered_at` means that the call has waited. The caller may have lost the permission to write meanwhile without any
        // error, because waiting only reads. `check_delete` tests that permission. A local check is enough: the last read of the wait has
        // brought this member's users and roles up to date.
        if entry.first_at > entry.entered_at
            && let ClientBackend::InProcess(member) = &self.backend
        {
            member.upgrade()?.check_delete(&entry.own.key)?;
        }

        let mut granted = lock(&calls.granted);
        granted.insert(entry.modified);
        if granted.len() > GRANTED_MAX {
            granted.pop_first();
        }
        // The key now belongs to the caller, so dropping the entry must not delete it.
        entry.guard = None;
        Ok(FirstKey { own: entry.own.clone(), entered_at: entry.entered_at, first_at: entry.first_at })
    }

    /// A foreign lease's key in a queue, identified by its create revision.
    pub(crate) fn queue_key(&self, lease: i64, key: Bytes, revision: i64) -> QueueKey {
        QueueKey { session: Session::of_foreign_lease(self.clone(), lease, Arc::default(), &TaskTracker::new()), key, revision }
    }

    /// The first key of a queue, and the revision of the store.
    ///
    /// # Errors
    /// As [`range`](Self::range).
    pub(crate) async fn first_in_queue(&self, name: &[u8]) -> Result<(Option<KeyValue>, i64)> {
        head_of(self, name).await
    }

    /// Runs a call that may wait indefinitely, and cancels it when the in-process member starts to shut down, because shutdown waits for
    /// in-flight calls.
    ///
    /// # Errors
    /// `Stopped` if the member shuts down; otherwise the call's error.
    pub(crate) async fn while_serving<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let ClientBackend::InProcess(member) = &self.backend else { return call.await };
        tokio::select! {
            biased;
            outcome = call => outcome,
            () = member.stopping() => Err(Error::Stopped),
        }
    }
}

/// Deletes the key `own` of a call that has ended, unless the key may have been granted to another call since its mod revision was
/// `modified`. The deletion at that mod revision is retried after transient errors. `prefix` is that of the queue, and `guard`
/// keeps other calls in this process from using the key.
pub(super) async fn delete_abandoned(client: &Client, own: &QueueKey, prefix: &Bytes, modified: i64, guard: KeyGuard) -> Result<()> {
    // Every deletion also requires that the key still has its create revision (`held_condition`).
    let delete_if = |condition| TxnRequest::new().when(own.held_condition()).when(condition).then(DeleteRangeRequest::key(&own.key));
    let txn = delete_if(Compare::mod_revision_is(own.key.clone(), modified));
    let mut outcome = client.txn(txn.clone().otherwise(first_in(prefix))).await;

    // If the comparison has failed, the key is gone, or another call has rewritten it. The transaction has then read `head`, the first key
    // of the queue. If `head` is older than our key, our key has never been first, so no call can have been granted it. That holds for as
    // long as `head` exists, so delete our key on that condition, whatever its mod revision.
    if let Ok(response) = &outcome
        && !response.succeeded
        && let Some(head) = first_of(response, 0)?.filter(|head| head.create_revision < own.revision)
    {
        return client.txn(delete_if(Compare::create_revision_is(head.key, head.create_revision))).await.map(drop);
    }
    // The retries may take long, so let the next call with this key proceed. That call changes the mod revision, after which a retry
    // deletes nothing.
    drop(guard);

    let mut backoff = RETRY_BACKOFF;
    while outcome.as_ref().is_err_and(Error::is_transient) {
        client.sleep(backoff.next_jittered()).await?;
        outcome = client.txn(txn.clone()).await;
    }
    outcome.map(drop)
}
