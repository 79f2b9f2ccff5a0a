//! Checks that the store agrees with a session about its locks. Renewing the session's lease shows only that the lease exists, so an
//! *audit* of the keys follows each renewal.
//!
//! Each lock or election is a [queue](crate::client::queue), in which the session has at most one key. That key is *held* from entering the
//! queue until leaving it, even while it waits, and *released* once its deletion is confirmed.
//!
//! Most disagreements mean that the store was restored from a backup. The audit then ends the client's *epoch*, the time between two
//! replacements of the store, and all sessions of that epoch are lost. A restore with a *bump* is harder to recognize, because it raises
//! the store's revision and compacts all history.
//!
//! | the store has | cause | action |
//! |---|---|---|
//! | a new key of a released lock | a request whose outcome was unknown has arrived late | delete the key, if it is unsettled |
//! | the old key of a released lock | a restore | end the [epoch](crate::client::epoch) |
//! | no trace of a held lock | a restore | end the epoch |
//! | an older value of a key than the session has seen | a restore, even one with a bump | end the epoch |
//! | the deletion of a held lock | another client | lose that lock; the session's other keys are intact |
//! | neither a held lock nor recent history | a restore with a bump, or a deletion compacted before a watch saw it | lose the session |
//!
//! A key is *unsettled* if a request for it had an unknown outcome, or if its deletion has failed. Such a key may exist without an owner.
//!
//! Each audit reads the held keys that no audit has seen yet, and the newest of the keys already seen. That is enough, because a restore
//! that loses an older key also loses the newest. If any key was released or is unsettled, or if the revision of the renewal suggests a
//! restore, the audit also lists the keys of the lease, to find those that should be gone.
//!
//! # Invariants
//! - The audit deletes a key only if this session may have created it. It holds the key's [guard](crate::client::key_locks) meanwhile, so
//!   that no task of the session enters that queue.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::REQUEST_RETRY;
use crate::client::epoch::Epoch;
use crate::client::key_locks::KeyLocks;
use crate::client::{Client, key_after, revision_of};
use crate::error::{ErrorKind, Result};
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, RangeRequest, TxnRequest};
use crate::util::sync::lock;

/// Maximum released keys that are remembered. Beyond it, the older half is forgotten.
const RELEASED_MAX: usize = 16_384;

/// Maximum unsettled keys. Beyond it the session is lost, so that they all expire with its lease.
const UNSETTLED_MAX: usize = 65_536;

/// Limits the cost of listing a large lease: with N times this many keys, the next N audits skip the listing, unless a key is unsettled or
/// a renewal suggests a restore.
const LISTED_KEYS_PER_RENEWAL: usize = 1000;

const UNDONE: &str = "it has undone a session's lock or its release";

pub(in crate::client) struct Audit {
    client: Client,
    lease: i64,
    epoch: Epoch,
    lost: CancellationToken,
    pub key_locks: Arc<KeyLocks>,
    keys: Mutex<QueueKeys>,
    /// Notified after each renewal of the lease, to start an audit.
    pub(super) renewed: Notify,
}

#[derive(Default)]
struct QueueKeys {
    held: BTreeMap<Bytes, HeldKey>,
    /// The highest `seen_at` of any held key, as of the last audit. The store had not lost the session's keys at this revision.
    verified_at: i64,
    /// The create revisions of the keys whose deletion is confirmed.
    released: BTreeMap<Bytes, i64>,
    /// The keys that may exist without an owner, now or at any later time.
    unsettled: BTreeSet<Bytes>,
}

#[derive(Clone)]
struct HeldKey {
    lost: CancellationToken,
    /// The key's create revision, which tells it from earlier and later keys of the same name.
    created: i64,
    /// The revision at which an audit has last seen the key.
    seen_at: Option<i64>,
}

/// The state of a key at a past revision.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PastKey {
    /// The key existed, with this create revision.
    Created(i64),
    Absent,
    /// The store no longer has that revision.
    Compacted,
}

impl Audit {
    /// Returns the audit, and a token that is cancelled when the session is lost. The end of the current epoch cancels it too.
    pub(super) fn new(client: Client, lease: i64, key_locks: Arc<KeyLocks>) -> (Arc<Audit>, CancellationToken) {
        let (epoch, lost) = client.backend.epochs().subscribe();
        (Arc::new(Audit { client, lease, epoch, lost: lost.clone(), key_locks, keys: Mutex::default(), renewed: Notify::new() }), lost)
    }

    /// Notes that the session has entered a queue with this key. Returns a token that is cancelled when the key is found deleted, or the
    /// session is lost.
    pub fn note_entry(&self, key: &Bytes, created: i64) -> CancellationToken {
        let lost = self.lost.child_token();
        let mut keys = lock(&self.keys);
        keys.held.insert(key.clone(), HeldKey { lost: lost.clone(), created, seen_at: None });
        // A key that is created after a release has a higher create revision, unless the store has gone back.
        if keys.released.remove(key).is_some_and(|released| created <= released) {
            self.note_restore();
        }
        lost
    }

    /// Notes that a held key was deleted, rather than lost in a restore. Cancels only that key's token.
    pub fn note_deletion(&self, key: &Bytes, created: i64) {
        if let Entry::Occupied(held) = lock(&self.keys).held.entry(key.clone())
            && held.get().created == created
        {
            held.remove().lost.cancel();
        }
    }

    /// Notes that the session is leaving a queue. Call this before the deletion is sent, or an audit could take the key for lost.
    pub fn note_leaving(&self, key: &Bytes) {
        lock(&self.keys).held.remove(key);
    }

    /// Notes that the deletion of a key is confirmed.
    pub fn note_release(&self, key: &Bytes, created: i64) {
        let released = &mut lock(&self.keys).released;
        released.insert(key.clone(), created);
        if released.len() > RELEASED_MAX {
            let mut revisions: Vec<i64> = released.values().copied().collect();
            let (_, median, _) = revisions.select_nth_unstable(RELEASED_MAX / 2);
            released.retain(|_, created| created > median);
        }
    }

    /// Notes that the outcome of a key's creation is unknown, or that its deletion has failed.
    pub fn note_unsettled(&self, key: &Bytes) {
        let unsettled = &mut lock(&self.keys).unsettled;
        if unsettled.insert(key.clone()) && unsettled.len() > UNSETTLED_MAX {
            self.give_up("too many of its lock requests have had no response");
        }
    }

    fn note_restore(&self) {
        self.client.backend.epochs().end(self.epoch, UNDONE);
    }

    fn give_up(&self, reason: &str) {
        tracing::warn!(lease = %format_args!("{:x}", self.lease), "session lost: {reason}");
        self.lost.cancel();
    }

    /// Audits after each renewal. Never returns.
    pub(super) async fn run(&self) {
        let mut listings_to_skip = 0;
        loop {
            self.renewed.notified().await;
            while let Err(err) = self.check(&mut listings_to_skip).await {
                tracing::debug!(error = %err, "failed to check the keys of a session");
                if !err.is_transient() || self.client.sleep(REQUEST_RETRY).await.is_err() {
                    break;
                }
            }
        }
    }

    async fn check(&self, listings_to_skip: &mut usize) -> Result<()> {
        let verified_at = lock(&self.keys).verified_at;
        // Check the held keys that are new, and the newest of the others.
        let (held, has_released, has_unsettled) = {
            let keys = lock(&self.keys);
            let newest_seen = keys.held.iter().filter(|(_, held)| held.seen_at.is_some()).max_by_key(|(_, held)| held.created);
            let due = keys.held.iter().filter(|(_, held)| held.seen_at.is_none()).chain(newest_seen);
            (due.map(|(key, held)| (key.clone(), held.clone())).collect::<Vec<_>>(), !keys.released.is_empty(), !keys.unsettled.is_empty())
        };
        for (key, held) in held {
            self.check_held(&key, held, verified_at).await?;
        }
        {
            let keys = &mut *lock(&self.keys);
            keys.verified_at = keys.held.values().filter_map(|held| held.seen_at).fold(verified_at, i64::max);
        }

        // Look for keys of the lease that should be gone. The epoch is *in doubt* if the last renewal had a lower revision than an earlier
        // response, which means a lagging member or a restore.
        let is_in_doubt = self.client.backend.epochs().is_in_doubt();
        if has_unsettled || is_in_doubt || (has_released && *listings_to_skip == 0) {
            let attached = self.client.lease_time_to_live(self.lease).await?.map(|lease| lease.keys).unwrap_or_default();
            for key in &attached {
                self.check_attached(key).await?;
            }
            *listings_to_skip = attached.len() / LISTED_KEYS_PER_RENEWAL;

            // A linearizable read resolves the doubt: the client ends the epoch if the read's revision is low too. Any readable key will
            // do.
            if is_in_doubt {
                self.read(attached.first().map_or(b"health", |key| &key[..]), 0).await?;
            }
        } else {
            *listings_to_skip = listings_to_skip.saturating_sub(1);
        }
        Ok(())
    }

    /// Audits a held key at once, because the caller has found it missing.
    pub async fn check_missing(&self, key: &Bytes) {
        let verified_at = lock(&self.keys).verified_at;
        let Some(held) = lock(&self.keys).held.get(key).cloned() else { return };
        // After an error, the next audit tries again.
        let _ = self.check_held(key, held, verified_at).await;
    }

    /// Ends the epoch if the stored version of a key is older than `written`, the revision of a write that the session has seen. The caller
    /// has read an older version, but a read of a single key may come from the leasing cache of etcd's proxy. So the key is read again as a
    /// range, which bypasses that cache.
    pub async fn check_rollback(&self, key: &Bytes, written: i64) {
        let only_key = RangeRequest::range(key, key_after(key));
        let stored = self.client.range(only_key).await.and_then(|response| response.key_values());
        if stored.is_ok_and(|kvs| kvs.iter().any(|kv| kv.mod_revision < written)) {
            self.client.backend.epochs().end(self.epoch, "it has undone a write to a session's key");
        }
    }

    /// Checks that a held key still exists. If it does not, finds out whether it was deleted, or lost in a restore.
    ///
    /// `verified_at` is a revision at which the store had not lost the session's keys. It must be from an earlier audit, because the other
    /// reads of this audit may already have reached a restored store.
    async fn check_held(&self, key: &Bytes, held: HeldKey, verified_at: i64) -> Result<()> {
        let is_same = |now: &HeldKey| now.created == held.created;
        let (created, revision) = self.read(key, 0).await?;
        {
            let keys = &mut *lock(&self.keys);
            let Some(now) = keys.held.get_mut(key).filter(|now| is_same(now)) else { return Ok(()) };
            if created == Some(held.created) {
                now.seen_at = Some(revision);
                return Ok(());
            }
        }

        // The key is gone. Read it at the last revision at which it is known to have existed. After a deletion the history still has it
        // there; after a restore it does not.
        match self.read_past(key, held.seen_at.unwrap_or(held.created)).await? {
            PastKey::Created(created) if created == held.created => self.note_deletion(key, held.created),
            PastKey::Created(_) | PastKey::Absent => self.note_restore(),
            PastKey::Compacted => {
                // A restore with a bump compacts all history, whereas a routine compaction leaves the last seconds. So look for the
                // deletion in recent history, up to the store's current `revision`.
                let was_deleted = self.is_deletion(key, held.created, verified_at.max(held.created)..revision).await?;
                // If the session has left the queue during these reads, it no longer relies on the key, and need not give up.
                if was_deleted || !lock(&self.keys).held.get(key).is_some_and(is_same) {
                    self.note_deletion(key, held.created);
                } else {
                    self.give_up("the key of one of its locks is gone with all recent history, as after a restore");
                }
            }
        }
        Ok(())
    }

    /// Whether the history shows that a missing key was deleted, rather than lost in a restore with a bump. `revisions` starts at a
    /// revision from before any such restore, and ends at one at which the key is missing.
    async fn is_deletion(&self, key: &[u8], created: i64, mut revisions: Range<i64>) -> Result<bool> {
        // A restore with a bump would have compacted the start. If the start is still readable, there was none, so the key was deleted.
        if self.read_past(key, revisions.start).await? != PastKey::Compacted {
            return Ok(true);
        }

        // Bisect for a revision after the compaction at which the key still existed: compacted revisions are too early, and those without
        // the key are too late. If there is such a revision, the key was in this store's own history, and only a deletion can have removed
        // it.
        while !revisions.is_empty() {
            let middle = revisions.start.midpoint(revisions.end);
            match self.read_past(key, middle).await? {
                PastKey::Created(found) if found == created => return Ok(true),
                PastKey::Created(_) | PastKey::Absent => revisions.end = middle,
                PastKey::Compacted => revisions.start = middle + 1,
            }
        }
        Ok(false)
    }

    /// Checks a key that is attached to the lease, but should be gone. If its create revision is at most that of the released key, the
    /// store was restored. Otherwise the key is deleted if it is unsettled. Keys that are in use, or were never in a queue of this session,
    /// are skipped.
    async fn check_attached(&self, key: &Bytes) -> Result<()> {
        // The create revision with which the key was released, if it was, and whether the key is unsettled.
        let record = || {
            let keys = lock(&self.keys);
            (keys.released.get(key).copied(), keys.unsettled.contains(key))
        };
        if record() == (None, false) {
            return Ok(());
        }
        // `None` means that a task of the session is using the key.
        let Some(guard) = self.key_locks.lock_for_release(key) else { return Ok(()) };

        // Another task may have used the key before the guard was taken, so look it up again.
        let (released, is_unsettled) = record();
        let (Some(created), _) = self.read(key, 0).await? else { return Ok(()) };
        if released.is_some_and(|released| created <= released) {
            self.note_restore();
        } else if is_unsettled {
            tracing::info!(?key, "deleting the key of a lock that was released; a late request has created it again");
            // The guard is kept until the outcome is known, or the session could adopt the key and lose it to a late deletion.
            let delete = TxnRequest::new().when(Compare::create_revision_is(key.clone(), created)).then(DeleteRangeRequest::key(key));
            while self.client.txn(delete.clone()).await.is_err_and(|err| err.is_transient()) {
                self.client.sleep(REQUEST_RETRY).await?;
            }
        }
        drop(guard);
        Ok(())
    }

    async fn read_past(&self, key: &[u8], revision: i64) -> Result<PastKey> {
        match self.read(key, revision).await {
            Ok((Some(created), _)) => Ok(PastKey::Created(created)),
            Ok((None, _)) => Ok(PastKey::Absent),
            Err(err) if err.kind() == ErrorKind::Compacted => Ok(PastKey::Compacted),
            Err(err) => Err(err),
        }
    }

    /// The create revision of a key at a revision (0: the newest), and the store's revision.
    async fn read(&self, key: &[u8], revision: i64) -> Result<(Option<i64>, i64)> {
        let response = self.client.range(RangeRequest::key(key).with_revision(revision)).await?;
        Ok((response.key_values()?.first().map(|kv| kv.create_revision), revision_of(&response.header)))
    }
}
