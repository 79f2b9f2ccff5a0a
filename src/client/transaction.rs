//! Optimistic transactions that are retried on conflict, and applied at most once.
//!
//! The caller's code reads at one revision, and its writes are buffered. The commit is a single Txn. It fails if a key that was read has
//! changed, or if a key was added under a prefix that the code has listed.
//!
//! # Unknown outcomes
//! If the response to a commit is lost, the written keys cannot reveal the outcome: another client may have written the same values, and
//! the request may still be in flight. So the client *settles* the outcome with two additional keys. Each commit writes its own id to
//! `MARKER`, whose history thus shows whether the commit was applied. Each commit also requires `FENCE` to be unchanged, so a write to that
//! key keeps a commit in flight from being applied later:
//!
//! ```text
//! commit    if the reads and FENCE are unchanged: the writes, and MARKER = a random id
//! settle    put FENCE and MARKER            the commit can no longer succeed
//!           watch MARKER up to that put     the commit was applied if, and only if, its id occurs
//! ```
//!
//! Writing the fence also makes the other commits in flight fail, and they are then retried.
//!
//! A commit omits the two keys if the user may not write them, or if it only deletes keys while the store is full. An unknown outcome is
//! then returned as an error.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::events::{WatchMessage, decode};
use super::requests::copied;
use super::{Client, RETRY_BACKOFF, prefix_range, revision_of};
use crate::error::{ApplyError, Error, ErrorKind, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::compare::CompareResult;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest};
use crate::util::backoff::Backoff;
use crate::util::sync::lock;

const MARKER: &str = "quorate-transaction/last";
const FENCE: &str = "quorate-transaction/fence";

/// How long to try to settle an unknown outcome. It covers several elections.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum random backoff after a conflict. The bound starts at one millisecond, and doubles up to this value.
const CONFLICT_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the value tells the outcome, such as whether a record was created"]
pub struct Committed<T> {
    /// The value that the last attempt returned.
    pub value: T,
    /// The revision of the writes or, if there were none, of the reads. Pass it to [`Mirror::wait_for`](super::Mirror::wait_for).
    pub revision: i64,
}

/// One attempt of [`Client::transact`]. Clones belong to the same attempt.
#[derive(Clone, Debug)]
pub struct Transaction(Arc<Attempt>);

#[derive(Debug)]
struct Attempt {
    client: Client,
    /// The revision of all reads. It is set by the first read that completes.
    revision: OnceLock<i64>,
    changes: Mutex<Changes>,
}

#[derive(Debug, Default)]
struct Changes {
    /// The `mod_revision` of each key that was read; 0 if it was missing.
    reads: BTreeMap<Bytes, i64>,
    /// The prefixes that were listed.
    prefixes: BTreeSet<Bytes>,
    /// The new value and lease of each key; `None` deletes it.
    writes: BTreeMap<Bytes, Option<(Bytes, i64)>>,
    conditions: Vec<Compare>,
    /// Whether the revision of the reads was compacted.
    is_compacted: bool,
    /// The error of a buffered write whose method returns no `Result`. The commit fails with it.
    refusal: Option<Error>,
}

/// # Transactions
impl Client {
    /// Runs `body`, and commits its writes atomically, unless a key that it has read has changed meanwhile. In that case `body` runs again,
    /// so it should have no other side effects. Nothing is written if it returns an error.
    ///
    /// If the call succeeds, the writes were applied exactly once, even if a response was lost. To ensure that, each commit also writes a
    /// key under the prefix `quorate-transaction/`. The server's `max-txn-ops` limits a transaction to 127 keys read and 127 keys written
    /// by default.
    ///
    /// Write `body` as an async closure without `move`. It can borrow variables, such as a lock, but not change them.
    ///
    /// ```
    /// # async fn example(client: quorate::Client, session: quorate::client::Session) -> quorate::Result<()> {
    /// let lock = session.lock("maintenance").await?;
    /// let _ = client.transact(async |transaction| {
    ///     transaction.require(lock.held_condition());
    ///     transaction.put("state", "in progress");
    ///     Ok(())
    /// }).await?;
    /// lock.unlock().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body`; `ConditionFailed`; otherwise as [`txn`](Self::txn). A read that gets no response fails with `Unavailable`,
    /// because nothing was written.
    ///
    /// The outcome is unknown only in these cases:
    /// - The store stays unreachable for 20 s after the commit.
    /// - History is compacted or restored meanwhile.
    /// - The store is full.
    /// - The user may not read and write the prefix `quorate-transaction/`.
    pub async fn transact<T, F>(&self, body: impl FnMut(Transaction) -> F) -> Result<Committed<T>>
    where
        F: Future<Output = Result<T>>,
    {
        self.try_transact(body).await
    }

    /// As [`transact`](Self::transact), for a `body` that fails with the caller's own error type.
    ///
    /// # Errors
    /// The error of `body`, after which nothing is written; otherwise as [`transact`](Self::transact).
    pub async fn try_transact<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<Committed<T>, E>
    where
        F: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let mut backoff = Backoff::new(Duration::from_millis(1), CONFLICT_PAUSE_MAX);
        loop {
            let attempt = Arc::new(Attempt { client: self.clone(), revision: Default::default(), changes: Mutex::default() });
            // An error is dropped or returned before the next await, so `E` need not be `Send`.
            let value = match body(Transaction(attempt.clone())).await {
                // A read has failed only because its revision was compacted, so run the body again, whatever it has returned.
                _ if lock(&attempt.changes).is_compacted => None,
                outcome => Some(outcome?),
            };
            if let Some(value) = value {
                let changes = std::mem::take(&mut *lock(&attempt.changes));
                let read_at = attempt.revision.get().copied().unwrap_or(0);
                if let Some(revision) = Box::pin(self.commit(&changes, read_at)).await? {
                    return Ok(Committed { value, revision });
                }
            }

            self.sleep(rand::random_range(Duration::ZERO..backoff.next_delay())).await?;
        }
    }

    /// As [`Key::update`](super::Key::update). `change` returns the new value, and the caller's result.
    pub(super) async fn update_with<T>(
        &self,
        key: Bytes,
        change: impl FnMut(Option<&KeyValue>) -> Result<(Option<Bytes>, T)>,
    ) -> Result<Committed<T>> {
        let key = &key;
        let change = &Mutex::new(change);
        self.transact(|transaction| async move {
            let old = transaction.get(key).await?;
            let (new, result) = lock(change)(old.as_ref())?;
            if new.as_ref() != old.as_ref().map(|kv| &kv.value) {
                transaction.write(key.clone(), new.map(|value| (value, old.map_or(0, |kv| kv.lease))));
            }
            Ok(result)
        })
        .await
    }

    /// Returns the revision of the commit; `None` if it was certainly not applied, and has to be attempted again. `read_at` is the revision
    /// of the attempt's reads, or 0 if there were none.
    async fn commit(&self, changes: &Changes, read_at: i64) -> Result<Option<i64>> {
        if let Some(err) = &changes.refusal {
            return Err(err.clone());
        }

        // With nothing to write or require, no commit is needed: all reads were at one revision.
        if changes.writes.is_empty() && changes.conditions.is_empty() {
            return Ok(Some(read_at));
        }
        // With only conditions, the Txn writes nothing, so it needs no marker, and its errors are those of a read.
        if changes.writes.is_empty() {
            return self.send_commit(changes, read_at, TxnRequest::new()).await.map_err(before_any_write);
        }

        // Commit with the marker. If the marker may be the reason for a refusal, commit again without it.
        match self.commit_marked(changes, read_at).await {
            Err(Error::Apply(ApplyError::PermissionDenied)) => {}
            // A full store accepts deletions, but not the marker.
            Err(Error::Apply(ApplyError::NoSpace)) if changes.writes.values().all(Option::is_none) => {}
            outcome => return outcome,
        }
        self.send_commit(changes, read_at, TxnRequest::new()).await
    }

    /// As [`commit`](Self::commit), with the marker that reveals the outcome if the response is lost.
    async fn commit_marked(&self, changes: &Changes, mut read_at: i64) -> Result<Option<i64>> {
        // A transaction without reads still needs a revision, to compare the fence with and to search the marker from.
        if read_at == 0 {
            read_at = revision_of(&self.range(RangeRequest::key(FENCE)).await.map_err(before_any_write)?.header);
        }

        let id = format!("{:032x}", rand::random::<u128>());
        // The fence must not have been written after `read_at`.
        let is_unfenced = Compare::mod_revision_is(FENCE, read_at + 1).with_result(CompareResult::Less);
        let marked = TxnRequest::new().when(is_unfenced).then(PutRequest::new(MARKER, &id));
        let unknown = match self.send_commit(changes, read_at, marked).await {
            Err(err) if err.kind() == ErrorKind::OutcomeUnknown => err,
            // etcd applies the write that exceeds its quota, so the commit may have been applied despite this error.
            Err(Error::Apply(ApplyError::NoSpace)) => return self.settle_without_space(&id, read_at).await.map(Some),
            outcome => return outcome,
        };

        let settle = Box::pin(self.settle(&id, read_at));
        let settled = self.backend.timers().timeout(Some(SETTLE_TIMEOUT), settle).await.unwrap_or(Err(Error::Timeout));
        // If the outcome cannot be settled, return the commit's original error.
        settled.inspect_err(|err| tracing::debug!(error = %err, "failed to settle the outcome of a transaction")).or(Err(unknown))
    }

    /// Adds the changes to `txn`, and executes it. Returns the revision of the commit, or `None` after a conflict.
    async fn send_commit(&self, changes: &Changes, read_at: i64, mut txn: TxnRequest) -> Result<Option<i64>> {
        txn.compare.extend(changes.reads.iter().map(|(key, revision)| Compare::mod_revision_is(key.clone(), *revision)));
        // A comparison of a range sees only the keys that exist, so it detects additions; deletions are detected through `reads`.
        txn.compare.extend(changes.prefixes.iter().map(|prefix| {
            let (key, range_end) = prefix_range(prefix.clone());
            Compare { range_end, ..Compare::mod_revision_is(key, read_at + 1).with_result(CompareResult::Less) }
        }));
        txn.success.extend(changes.writes.iter().map(|(key, write)| match write.clone() {
            Some((value, lease)) => RequestOp::from(PutRequest { key: key.clone(), value, lease, ..PutRequest::default() }),
            None => DeleteRangeRequest::key(key).into(),
        }));
        if !changes.conditions.is_empty() {
            txn.compare.extend(changes.conditions.iter().cloned());
            // The failure branch tests the conditions alone, in a nested transaction. That tells a false condition from a conflict.
            txn = txn.otherwise(TxnRequest { compare: changes.conditions.clone(), ..TxnRequest::new() });
        }

        let response = self.txn(txn).await?;
        match response.responses.first().and_then(|operation| operation.response.as_ref()) {
            _ if response.succeeded => Ok(Some(revision_of(&response.header))),
            Some(Response::ResponseTxn(conditions)) if !conditions.succeeded => Err(Error::ConditionFailed),
            _ => Ok(None),
        }
    }

    /// Fences off the commit with this id, and returns its revision if it was applied. `None` means that it was not applied, and never will
    /// be.
    async fn settle(&self, id: &str, read_at: i64) -> Result<Option<i64>> {
        // The marker is written too, so that the watch in `find_marker` gets an event at which to stop.
        let fence = TxnRequest::new().then(PutRequest::new(FENCE, "")).then(PutRequest::new(MARKER, ""));
        let mut backoff = RETRY_BACKOFF;
        let fenced_at = loop {
            match self.txn(fence.clone()).await {
                Err(err) if err.is_transient() => self.sleep(backoff.next_jittered()).await?,
                response => break revision_of(&response?.header),
            }
        };

        // The fence was written after the reads, so it has a higher revision unless the store has gone back.
        if fenced_at <= read_at {
            return Err(Error::Failed("the store was restored from a backup".into()));
        }
        self.find_marker(id, read_at, fenced_at).await
    }

    /// Settles a commit that has failed with `NoSpace`, which etcd may have applied anyway. The commit is no longer in flight, so it needs
    /// no fence. Returns its revision if it was applied, `NoSpace` if it was not, and `OutcomeUnknown` if the search fails.
    async fn settle_without_space(&self, id: &str, read_at: i64) -> Result<i64> {
        let find = async {
            match self.key(MARKER).get().await?.filter(|marker| marker.mod_revision > read_at) {
                Some(marker) => self.find_marker(id, read_at, marker.mod_revision).await,
                None => Ok(None),
            }
        };
        let found = self.backend.timers().timeout(Some(SETTLE_TIMEOUT), Box::pin(find)).await.unwrap_or(Err(Error::Timeout));
        match found {
            Ok(Some(revision)) => Ok(revision),
            Ok(None) => Err(ApplyError::NoSpace.into()),
            Err(err) => Err(Error::OutcomeUnknown(format!("{}; {err}", ApplyError::NoSpace))),
        }
    }

    /// Returns the revision at which the marker was set to this id, if it was. Searches after `read_at`, and up to `last_written`, which
    /// must be the revision of a write to the marker.
    async fn find_marker(&self, id: &str, read_at: i64, last_written: i64) -> Result<Option<i64>> {
        let mut markers = self.watch(WatchCreateRequest::key(MARKER).with_start_revision(read_at + 1))?;
        loop {
            let events = match markers.next().await? {
                Some(WatchMessage::Events(events)) => events,
                Some(WatchMessage::Progress { .. }) => continue,
                Some(WatchMessage::Compacted { .. }) | None => return Err(ApplyError::Compacted.into()),
            };
            if let Some(last) = events.iter().find(|event| event.kv.value == id || event.kv.mod_revision >= last_written) {
                return Ok((last.kv.value == id).then_some(last.kv.mod_revision));
            }
        }
    }
}

/// Converts the error of a read, so that it does not suggest an unknown outcome: no write was sent. `Stopped` and `Removed` are kept.
fn before_any_write(err: Error) -> Error {
    match err {
        Error::Stopped | Error::Removed => err,
        err if err.kind() == ErrorKind::OutcomeUnknown => Error::Unavailable(format!("a read of the transaction failed: {err}").into()),
        err => err,
    }
}

impl Attempt {
    /// Runs a read at the attempt's revision. `read` takes that revision, or 0 for the first read, and returns its result with the revision
    /// that it has read at.
    async fn read<T, F: Future<Output = Result<(T, i64)>>>(&self, read: impl Fn(i64) -> F) -> Result<T> {
        loop {
            let revision = self.revision.get().copied();
            let outcome = read(revision.unwrap_or(0)).await;
            lock(&self.changes).is_compacted |= outcome.as_ref().is_err_and(|err| err.kind() == ErrorKind::Compacted);
            let (found, read_at) = outcome.map_err(before_any_write)?;

            // Concurrent first reads do not wait for each other. The first to complete sets the attempt's revision, and a read that has
            // seen another revision is repeated.
            if revision.is_some() || *self.revision.get_or_init(|| read_at) == read_at {
                return Ok(found);
            }
        }
    }
}

impl Transaction {
    /// Reads a key. All reads of an attempt see the same revision, plus the attempt's own writes. If the attempt has put the key, the
    /// returned `create_revision`, `mod_revision` and `version` are 0.
    ///
    /// # Errors
    /// As [`Key::get`](super::Key::get).
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let attempt = &*self.0;
        let key = copied(key);
        if let Some(write) = lock(&attempt.changes).writes.get(&key).cloned() {
            return Ok(write.map(|put| buffered_pair(key, put)));
        }

        let request = &RangeRequest::key(&key);
        let read = |revision| async move {
            let response = attempt.client.range(request.clone().with_revision(revision)).await?;
            Ok((response.kvs.first().map(decode).transpose()?, revision_of(&response.header)))
        };
        let found = attempt.read(read).await?;
        lock(&attempt.changes).reads.insert(key, found.as_ref().map_or(0, |kv| kv.mod_revision));
        Ok(found)
    }

    /// Reads the keys with a prefix, sorted, as [`get`](Self::get) does. The attempt is repeated if one is added, changed or deleted before
    /// the commit. The prefix and each of its keys count against the limit of 127 keys read.
    ///
    /// # Errors
    /// As [`Prefix::list`](super::Prefix::list).
    pub async fn list(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>> {
        let attempt = &*self.0;
        let prefix = copied(prefix);
        let request = &RangeRequest::prefix(&prefix);
        let read = |revision| async move {
            let listing = attempt.client.list_once(request.clone().with_revision(revision)).await?;
            Ok((listing.kvs, listing.revision))
        };
        let mut found: BTreeMap<Bytes, KeyValue> = attempt.read(read).await?.into_iter().map(|kv| (kv.key.clone(), kv)).collect();

        // Record the stored keys as read, and then overlay the attempt's own writes.
        let mut changes = lock(&attempt.changes);
        changes.reads.extend(found.values().map(|kv| (kv.key.clone(), kv.mod_revision)));
        for (key, write) in changes.writes.iter().filter(|(key, _)| key.starts_with(&prefix)) {
            match write.clone() {
                Some(put) => found.insert(key.clone(), buffered_pair(key.clone(), put)),
                None => found.remove(key),
            };
        }
        changes.prefixes.insert(prefix);
        Ok(found.into_values().collect())
    }

    /// Puts a key when the transaction commits. If the key had a lease, it loses it.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.put_with_lease(key, value, 0);
    }

    /// As [`put`](Self::put). The key is deleted when the lease expires.
    pub fn put_with_lease(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lease: i64) {
        self.write(copied(key), Some((copied(value), lease)));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.write(copied(key), None);
    }

    /// Adds a condition for the commit, such as [`Lock::held_condition`](super::Lock::held_condition). If it is false, the transaction
    /// fails with [`Error::ConditionFailed`], and is not retried. The condition's key is taken to be in the transaction's namespace.
    pub fn require(&self, condition: Compare) {
        lock(&self.0.changes).conditions.push(condition);
    }

    fn write(&self, key: Bytes, write: Option<(Bytes, i64)>) {
        lock(&self.0.changes).writes.insert(key, write);
    }
}

/// Support for typed records.
#[cfg(feature = "serde")]
impl Transaction {
    pub(super) fn namespace(&self) -> Option<&super::Namespace> {
        self.0.client.namespace.as_ref()
    }

    /// Makes the commit fail with this error.
    pub(super) fn refuse(&self, err: Error) {
        lock(&self.0.changes).refusal.get_or_insert(err);
    }

    /// Whether this is the marker or the fence of some namespace.
    pub(super) fn is_own_key(key: &[u8]) -> bool {
        key.ends_with(MARKER.as_bytes()) || key.ends_with(FENCE.as_bytes())
    }
}

/// The pair that a read returns for a buffered put.
fn buffered_pair(key: Bytes, (value, lease): (Bytes, i64)) -> KeyValue {
    KeyValue { key, value, lease, ..KeyValue::default() }
}
