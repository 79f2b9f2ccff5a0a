//! Locks: the first session in a [queue](super::queue) holds the lock.

use std::time::Duration;

use bytes::Bytes;

use super::Result;
use super::queue::{QueueEntry, QueueKey, SessionQueue};
use super::runtime::Task;
use super::session::Session;
use crate::error::Error;
use crate::proto::etcdserverpb::Compare;

/// The key of a lock is watched only after this long, so that a brief lock costs no further requests.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// A held lock, returned by [`Session::lock`]. Dropping it releases the lock in the background, on a best-effort basis;
/// [`unlock`](Self::unlock) releases it immediately.
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    /// Watches the key, to report its deletion.
    watch: Task,
    entry: QueueEntry,
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Lock").field(&self.entry).finish()
    }
}

impl Session {
    /// Acquires a lock, waiting until it is free. If the future is dropped, its place in the queue is given up in the background, on a
    /// best-effort basis. A future that is kept but not polled keeps its place, and so blocks the lock once it is first in the queue.
    ///
    /// The lock is not reentrant: a second call on the session or one of its clones waits until the lock is released.
    ///
    /// # Errors
    /// `SessionLost` if the lease may have expired; `QueueBlocked` if a key without a lease lies under `name/`; else as
    /// [`Client::txn`](super::Client::txn).
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut config = quorate::Config::default();
    /// # config.data_dir = Some(dir.path().into());
    /// # config.listen_client_urls.clear();
    /// # config.listen_peer_urls.clear();
    /// # let server = quorate::Server::start(config).await?;
    /// # let client = server.client();
    /// use quorate::proto::etcdserverpb::{PutRequest, TxnRequest};
    ///
    /// let mine = client.session(10).await?;
    /// let yours = client.session(10).await?;
    /// let lock = mine.lock("maintenance").await?;
    /// assert!(yours.try_lock("maintenance").await?.is_none());
    /// // This is written only if the lock is still held.
    /// let response = client.txn(TxnRequest::new().when(lock.held_condition()).then(PutRequest::new("state", "in progress"))).await?;
    /// assert!(response.succeeded);
    /// lock.unlock().await?;
    /// assert!(yours.try_lock("maintenance").await?.is_some());
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock> {
        // `lead` waits until the session is first in the queue. Unlike an election, a lock has no value to set.
        SessionQueue::new(self, name.as_ref()).lead(None).await.map(Lock::new)
    }

    /// Acquires a lock if it is free and has no waiters. Returns `None` otherwise, including when another task holds it through a clone of
    /// this session. Keep the lock in a variable: the compiler does not warn of an unused `Option`.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Lock>> {
        let queue = SessionQueue::new(self, name.as_ref());
        let attempt = async move {
            // The `bool` says whether the entry is first in the queue. `None` means that another task of the session is using the queue.
            match queue.try_enter().await? {
                Some((entry, true)) => Ok(Some(Lock::new(entry))),
                Some((entry, false)) => entry.leave().await.map(|()| None),
                None => Ok(None),
            }
        };
        // A failed attempt must leave the queue even if the caller stops polling.
        self.in_task(attempt).await
    }
}

impl Lock {
    fn new(entry: QueueEntry) -> Lock {
        let QueueKey { session, key, revision } = entry.own.clone();
        let lost = entry.lost.clone();
        let watch = async move {
            let _ = session.client().sleep(WATCH_DELAY).await;
            match session.wait_while(&key, |kv| kv.create_revision == revision).await {
                // The key is gone. The session's *audit*, which compares the session's keys with the store, finds out whether the key was
                // deleted or lost in a restore. That must happen now: once `lost` is cancelled, the holder drops the lock, and the session
                // forgets the key.
                Ok(()) => session.audit().check_missing(&key).await,
                Err(Error::SessionLost | Error::Stopped) => {}
                Err(err) => tracing::warn!(?key, error = %err, "a lock counts as lost, because its key cannot be read"),
            }
            lost.cancel();
        };
        Lock { watch: entry.own.session.client().backend.spawn(watch), entry }
    }

    /// Waits until the lock can no longer be relied on: its session is [lost](Session::lost), its key was deleted, or the user may no
    /// longer read that key.
    ///
    /// Cancel-safe.
    pub async fn lost(&self) {
        self.entry.lost.cancelled().await;
    }

    /// The key that represents the lock, as in etcd: the name, a slash, and the lease in hexadecimal.
    pub fn key(&self) -> &Bytes {
        &self.entry.own.key
    }

    /// The fencing token: the create revision of the key. Every later holder has a higher revision, so a storage system can fence off stale
    /// holders by rejecting tokens below the highest that it has seen.
    pub fn revision(&self) -> i64 {
        self.entry.own.revision
    }

    /// A transaction condition that holds only while the lock is held.
    pub fn held_condition(&self) -> Compare {
        self.entry.own.held_condition()
    }

    /// The session that holds the lock.
    pub fn session(&self) -> &Session {
        &self.entry.own.session
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// `SessionLost` if the lock was already lost, in which case another session may have held it meanwhile. Otherwise as
    /// [`Client::txn`](super::Client::txn).
    pub async fn unlock(self) -> Result<()> {
        drop(self.watch);
        self.entry.leave().await
    }
}
