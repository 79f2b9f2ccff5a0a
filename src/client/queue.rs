//! The queues underlying [locks](super::lock) and [elections](super::election): the session with the oldest key is first.
//!
//! # Layout
//! As in etcd, the queue `n` has the keys `n/<lease in hexadecimal>`, each attached to its session's lease. A session puts its key unless
//! the key exists. The key with the lowest create revision under `n/` is the *head*, and its session is *first*. Every other session waits
//! for the deletion of the key just before its own. Because the layout is the same, `etcdctl lock n`, `etcdctl elect n` and etcd's
//! concurrency package use the same queues.
//!
//! ```text
//! lock n with lease 7    put n/7, create revision 20: the first
//! lock n with lease a    put n/a, create revision 21: waits until n/7 is deleted
//! unlock                 delete n/7, if its create revision is still 20
//! ```
//!
//! Every key under `n/` counts. A key without a lease would be first for ever, so a session that finds such a key ahead of its own fails
//! with `QueueBlocked`, unless its lease is foreign (see below).
//!
//! A member's Lock and Election [services] enter the queues on behalf of clients written in other languages. Those clients renew their own
//! leases, which are called *foreign* here.
//!
//! After each renewal of its lease, a session's *audit* compares its queue keys with the store, to find deleted keys, leftover keys and
//! restores. The `note_*` calls in this module tell the audit which keys to expect.
//!
//! # Invariants
//! - Entering is a single idempotent transaction, so it may be retried if its response is lost. If the first attempt arrives after
//!   the session has left the queue, the [session](super::session) deletes that key after its next renewal.
//! - A waiter also watches its own key, which may be deleted with its lease, and reads that key again before the waiter counts as first.
//! - To leave the queue, the key is deleted only if it still has its create revision. Until the deletion is confirmed, or the session is
//!   lost, the session does not enter the same queue again: entering needs the key's [*guard*](super::key_locks), which the leaving task
//!   holds until then.
//! - A separate task enters the queue, and hands over the [`QueueEntry`]. If the caller has stopped waiting, the task deletes the key. The
//!   exception is the key of a foreign lease that was already first before the call: that key is kept.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::TryFutureExt;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::events::{EventKind, WatchMessage, decode};
use super::key_locks::KeyGuard;
use super::session::Session;
use super::swap::first_of;
use super::{Client, Result, revision_of};
use crate::error::{Error, ErrorKind};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest};

mod services;

pub(crate) use services::QueueCalls;

/// A session's key in a queue, with the create revision that distinguishes it from an earlier or later key of the same name.
#[derive(Clone, Debug)]
pub(crate) struct QueueKey {
    pub session: Session,
    pub key: Bytes,
    pub revision: i64,
}

/// A session's handle to a queue.
pub(super) struct SessionQueue {
    session: Session,
    prefix: Bytes,
    /// The session's key.
    key: Bytes,
    /// Used only with a foreign lease: the mod revision at which [`put_key`](Self::put_key) need not rewrite the session's existing key, or
    /// 0 if there is none. It is set if this member's [services] have already *granted* the key at its current mod revision, that is, told
    /// a caller that it holds the lock.
    granted: i64,
}

/// A place in a queue. If it is dropped, its key is deleted in the background.
#[derive(Debug)]
pub(super) struct QueueEntry {
    pub own: QueueKey,
    prefix: Bytes,
    /// The value of the key. If the key already existed, this may differ from the requested value.
    value: Bytes,
    /// The key's mod revision after the queue was entered.
    modified: i64,
    /// The store revisions at which the queue was entered, and at which this entry was seen to be first.
    entered_at: i64,
    pub first_at: i64,
    /// Cancelled when the session is lost, or its audit finds the key deleted.
    pub lost: CancellationToken,
    /// Keeps the session's other tasks from using the key. `None` if the key is not to be deleted when the entry is dropped.
    guard: Option<KeyGuard>,
}

/// The prefix of a queue's keys.
pub(super) fn queue_prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The request for the first key of a queue.
fn first_in(prefix: &Bytes) -> RangeRequest {
    RangeRequest::prefix(prefix).with_sort(SortTarget::Create, SortOrder::Ascend).with_limit(1)
}

/// The first key of a queue, and the current revision.
pub(super) async fn head_of(client: &Client, name: &[u8]) -> Result<(Option<KeyValue>, i64)> {
    let response = client.range(first_in(&queue_prefix(name))).await?;
    Ok((response.kvs.first().map(decode).transpose()?, revision_of(&response.header)))
}

/// Formats a lease ID for a key as Go does; an ID chosen by a client may be negative.
fn lease_hex(lease: i64) -> String {
    format!("{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs())
}

/// The key of a lease in a queue.
fn queue_key_of(name: &[u8], lease: i64) -> Bytes {
    [&queue_prefix(name), lease_hex(lease).as_bytes()].concat().into()
}

impl SessionQueue {
    pub fn new(session: &Session, name: &[u8]) -> SessionQueue {
        SessionQueue { session: session.clone(), prefix: queue_prefix(name), key: queue_key_of(name, session.lease()), granted: 0 }
    }

    /// Enters the queue, or finds the session's existing key, and waits until the key is first. Sets the key's value unless `value` is
    /// `None`. If another task of the session is using the queue, first waits until that task releases the key's guard.
    ///
    /// # Errors
    /// `SessionLost`; `QueueBlocked`; as [`Client::txn`].
    pub async fn lead(self, value: Option<Bytes>) -> Result<QueueEntry> {
        let guard = self.session.unless_lost(self.session.key_locks().lock(&self.key)).await?.ok_or(Error::SessionLost)?;
        let (mut entry, is_first) = self.enter_with(guard, value.clone().unwrap_or_default()).await?;
        if let Some(value) = value
            && entry.value != value
        {
            entry.modified = entry.own.put(value).await?;
        }

        if !is_first {
            entry.first_at = entry.wait().await?;
        }
        Ok(entry)
    }

    /// Enters the queue, and returns the entry and whether it is first. Returns `None` if another task of the session is using the queue,
    /// but waits for a task that is already leaving it.
    pub async fn try_enter(self) -> Result<Option<(QueueEntry, bool)>> {
        match self.session.unless_lost(self.session.key_locks().try_lock(&self.key)).await? {
            Some(guard) => self.enter_with(guard, Bytes::new()).await.map(Some),
            None => Ok(None),
        }
    }

    async fn enter_with(self, guard: KeyGuard, value: Bytes) -> Result<(QueueEntry, bool)> {
        let (sender, entered) = oneshot::channel();
        let session = self.session.clone();
        let was_running = session.client().backend.timers().check().is_ok();
        // This task continues if the caller stops waiting, because the transaction may already have been sent and its key must then be
        // deleted.
        let enter = async move {
            // If there is no receiver, the entry is dropped, which deletes the key.
            let _ = sender.send(self.put_key(guard, value).await);
        };
        session.client().backend.spawn(enter).detach();
        // If no result arrives, the task was cancelled because its runtime shut down. If the client was still running when the task was
        // spawned, the transaction may have been sent, so its outcome is unknown (`in_flight`).
        entered.await.unwrap_or_else(|_| Err(if was_running { Error::Stopped.in_flight() } else { Error::Stopped }))
    }

    /// Puts the session's key into the queue, unless it is there already; a foreign lease's existing key may be rewritten. Also returns
    /// whether the key is the first.
    async fn put_key(self, guard: KeyGuard, value: Bytes) -> Result<(QueueEntry, bool)> {
        let SessionQueue { session, prefix, key, granted } = self;
        let put = PutRequest { key: key.clone(), value, lease: session.lease(), ..PutRequest::default() };

        // If the key is missing: put it, and read the head of the queue. Otherwise: read the key, and the head.
        let mut txn = TxnRequest::new().when(Compare::create_revision_is(key.clone(), 0)).then(put.clone());
        if session.is_foreign() {
            // Protect an existing key from an earlier, cancelled call with this lease, which may still be trying to delete it. That
            // deletion requires an unchanged mod revision, so rewriting the key with its own value defeats it. The rewrite is not needed at
            // the mod revision `granted`, because no deletion is pending for a key that was granted.
            let is_granted = Compare::mod_revision_is(key.clone(), granted);
            let rewrite = PutRequest { value: Bytes::new(), ignore_value: true, ..put.clone() };
            txn = txn.otherwise(TxnRequest::new().when(is_granted).otherwise(rewrite));
        }
        let txn = txn.then(first_in(&prefix)).otherwise(RangeRequest::key(&key)).otherwise(first_in(&prefix));

        // A request with an unknown outcome may create the key much later. The session's audit then has to delete it.
        let note_failure = |err: &Error| {
            if err.kind() == ErrorKind::OutcomeUnknown {
                session.audit().note_unsettled(&key);
            }
        };
        let response = session.retry(|| session.client().txn(txn.clone()).inspect_err(note_failure)).await;

        // etcd applies the write that exceeds its quota, so the key may exist despite the error. Delete the key, or it would block the
        // queue. The key of a foreign lease is left, because an earlier call may hold the lock with it.
        if response.as_ref().is_err_and(|err| err.kind() == ErrorKind::NoSpace)
            && !session.is_foreign()
            && let (Some(applied), _) = read_first(&session, &RangeRequest::key(&key)).await?
        {
            QueueKey { session: session.clone(), key: key.clone(), revision: applied.create_revision }.delete().await?;
        }
        let response = response?;

        // The last response is the head of the queue. The one before is that of the put, or the existing key. `max` only keeps `last - 1`
        // from underflowing if responses are missing; `first_of` then returns an error.
        let last = response.responses.len().max(2) - 1;
        let entered_at = revision_of(&response.header);
        let (revision, modified, value) = if response.succeeded {
            (entered_at, entered_at, put.value)
        } else {
            let own = first_of(&response, last - 1)?;
            let own = own.ok_or_else(|| Error::Failed("queue key is missing despite a non-zero create revision".into()))?;
            (own.create_revision, own.mod_revision, own.value)
        };
        // Keep the head only if it is ahead of this session's key. So `None` means that the session's key is the first.
        let head = first_of(&response, last)?.filter(|head| head.create_revision < revision);
        let lost = session.audit().note_entry(&key, revision);

        // If `owns_key` is set, the entry keeps the guard, and so deletes the key when it is dropped. The one exception is the key of a
        // foreign lease that already existed and is first: an earlier call may hold the lock with that key.
        let owns_key = response.succeeded || head.is_some() || !session.is_foreign();
        let own = QueueKey { session, key, revision };
        let entry = QueueEntry { own, prefix, value, modified, entered_at, first_at: entered_at, lost, guard: owns_key.then_some(guard) };
        match &head {
            // A restore ends the session, and `note_entry` or the header of this response may just have revealed one.
            _ if entry.own.session.is_lost() => return Err(Error::SessionLost),
            Some(head) => entry.check_predecessor(head)?,
            None => {}
        }
        Ok((entry, head.is_none()))
    }
}

impl QueueKey {
    /// The condition that the key exists with this create revision.
    pub fn held_condition(&self) -> Compare {
        Compare::create_revision_is(self.key.clone(), self.revision)
    }

    /// Writes the key's value, and returns the revision.
    ///
    /// # Errors
    /// `SessionLost` if the key does not exist any more; else as [`Client::txn`].
    pub async fn put(&self, value: Bytes) -> Result<i64> {
        // A session with its own lease retries its requests, so it needs `put_if` to keep a late attempt from overwriting a newer value.
        // With a foreign lease, the request is sent only once.
        if !self.session.is_foreign() {
            let is_held = |stored: Option<&KeyValue>| stored.is_some_and(|kv| kv.create_revision == self.revision);
            return self.session.put_if(&self.key, value, is_held).await?.ok_or(Error::SessionLost);
        }

        let put = PutRequest { key: self.key.clone(), value, lease: self.session.lease(), ..PutRequest::default() };
        let txn = TxnRequest { compare: vec![self.held_condition()], success: vec![put.into()], failure: Vec::new() };
        let response = self.session.client().txn(txn).await?;
        if response.succeeded { Ok(revision_of(&response.header)) } else { Err(Error::SessionLost) }
    }

    /// Deletes the key. Returns the revision, and whether the key still existed.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn delete(&self) -> Result<(i64, bool)> {
        self.delete_with(self.session.client()).await
    }

    async fn delete_with(&self, client: &Client) -> Result<(i64, bool)> {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        let txn = TxnRequest { compare: vec![self.held_condition()], success: vec![delete.into()], failure: Vec::new() };
        // If the outcome of an earlier attempt is unknown, it may have deleted the key.
        let may_be_done = AtomicBool::new(false);
        let attempt = async || {
            let outcome = client.txn(txn.clone()).await;
            if outcome.as_ref().is_err_and(|err| err.kind() == ErrorKind::OutcomeUnknown) {
                may_be_done.store(true, Ordering::Relaxed);
            }
            outcome
        };

        // Tell the audit first, so that it does not take the missing key for a lost lock.
        let audit = self.session.audit();
        audit.note_leaving(&self.key);
        // The permit limits the number of this session's deletions in flight.
        let _permit = self.session.release_permit().await;
        let response = self.session.retry(attempt).await.inspect_err(|_| audit.note_unsettled(&self.key))?;
        audit.note_release(&self.key, self.revision);
        Ok((revision_of(&response.header), response.succeeded || may_be_done.load(Ordering::Relaxed)))
    }
}

impl QueueEntry {
    /// Fails if a key that is ahead in the queue has no lease, because that key would never expire. The callers of the Lock and Election
    /// services wait even for such a key, as they do with etcd.
    ///
    /// # Errors
    /// `QueueBlocked`.
    fn check_predecessor(&self, kv: &KeyValue) -> Result<()> {
        if kv.lease == 0 && !self.own.session.is_foreign() { Err(Error::QueueBlocked { key: kv.key.clone() }) } else { Ok(()) }
    }

    /// Waits until the entry is first, and returns the revision at which that was observed.
    ///
    /// # Errors
    /// `SessionLost` as soon as the key is deleted, with its lease or by another client; `QueueBlocked`; else as [`Client::range`] and
    /// [`Client::watch`].
    async fn wait(&self) -> Result<i64> {
        let QueueKey { session, key, revision } = &self.own;
        let client = session.client();
        // The predecessor: the newest key that is older than ours.
        let previous_request =
            RangeRequest { sort_order: SortOrder::Descend as i32, max_create_revision: revision - 1, ..first_in(&self.prefix) };
        let own_request = RangeRequest { key: key.clone(), ..RangeRequest::default() };

        loop {
            // Our own key is read last: if it still exists after no predecessor was found, it is the first.
            let (previous, previous_at) = read_first(session, &previous_request).await?;
            let (own, own_at) = read_first(session, &own_request).await?;
            let own = own.filter(|own| own.create_revision == *revision && !session.is_lost()).ok_or(Error::SessionLost)?;
            let Some(previous) = previous else {
                // No key is ahead, so this entry is first. But another call with the same foreign lease may have rewritten the key. If that
                // call is cancelled, it deletes the key, provided that the key still has the mod revision of that rewrite. Writing the key
                // once more prevents the deletion.
                let is_shared = session.is_foreign() && own.mod_revision != self.modified;
                return if is_shared { self.own.put(own.value).await } else { Ok(own_at) };
            };

            self.check_predecessor(&previous)?;
            if previous.lease == 0 || !previous.key.ends_with(lease_hex(previous.lease).as_bytes()) {
                tracing::warn!(key = ?previous.key, "a lock or an election waits for a key under its name that does not look like a candidate");
            }

            let either_deleted = async {
                tokio::select! {
                    biased;
                    outcome = wait_deleted(client, &previous, previous_at) => outcome,
                    outcome = wait_deleted(client, &own, own_at) => outcome,
                }
            };
            session.unless_lost(either_deleted).await??;
        }
    }

    /// Leaves the queue.
    ///
    /// # Errors
    /// `SessionLost` if the key did not exist any more; else as [`Client::txn`].
    pub async fn leave(mut self) -> Result<()> {
        let session = self.own.session.clone();
        // From now on, a `try_enter` of this session may wait for the guard instead of returning `None`.
        if let Some(guard) = &self.guard {
            guard.releasing();
        }

        // Run in a task: the session cannot enter the queue again until the guard is released, and the caller may stop polling.
        let leave = async move {
            let outcome = self.own.delete().await;
            // Whatever the outcome, there is nothing left to delete in the background.
            drop(self.guard.take());
            if outcome?.1 { Ok(()) } else { Err(Error::SessionLost) }
        };
        session.in_task(leave).await
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let Some(guard) = self.guard.take() else { return };
        // The key of a lost session disappears with its lease.
        if self.own.session.is_lost() {
            return;
        }
        guard.releasing();
        let own = self.own.clone();
        let modified = self.modified;
        let prefix = self.prefix.clone();
        let leave = async move {
            // Use the host's permissions, because the caller's credentials may have expired during its wait.
            let client = own.session.client().as_host();
            let outcome = match own.session.is_foreign() {
                true => services::delete_abandoned(&client, &own, &prefix, modified, guard).await,
                false => own.delete_with(&client).await.map(|_| drop(guard)),
            };
            if let Err(err) = outcome {
                tracing::debug!(error = %err, "failed to delete a queue key; it will be deleted with its lease");
            }
        };
        // The task keeps the session alive until the key is deleted or the session is lost.
        self.own.session.client().backend.spawn(leave).detach();
    }
}

/// The first key that a request finds, and the revision of the store.
async fn read_first(session: &Session, request: &RangeRequest) -> Result<(Option<KeyValue>, i64)> {
    let response = session.retry(|| session.client().range(request.clone())).await?;
    Ok((response.kvs.first().map(decode).transpose()?, revision_of(&response.header)))
}

/// Waits until a key that was read at `revision` is deleted, or has to be read again.
async fn wait_deleted(client: &Client, kv: &KeyValue, revision: i64) -> Result<()> {
    let mut watcher = client.watch_after_read(WatchCreateRequest::key(&kv.key), revision, Some(kv));
    while let Some(message) = watcher.next().await? {
        match message {
            WatchMessage::Events(events) if events.iter().any(|event| event.kind == EventKind::Delete) => return Ok(()),
            // The caller reads the queue again.
            WatchMessage::Compacted { .. } => return Ok(()),
            WatchMessage::Events(_) | WatchMessage::Progress { .. } => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_hex_matches_etcd() {
        let ids = [7, 0x2040_a292_54b0_b90d, -7, i64::MIN];
        assert_eq!(ids.map(lease_hex), ["7", "2040a29254b0b90d", "-7", "-8000000000000000"]);
    }
}
