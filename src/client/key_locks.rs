//! In-process locks that let only one task of a session use a key at a time.
//!
//! Each distributed lock or election is a queue of keys in the store. A session's key consists of the queue's name and the session's lease,
//! so the store cannot distinguish two tasks of one session. The task that holds the [`KeyGuard`] may put the key, wait in the queue, hold
//! the distributed lock or the leadership, and delete the key. The guard is kept until the deletion is confirmed. If it were released
//! earlier, the next task could find the old key, mistake it for a new one, and lose it to the deletion that is still in progress.
//!
//! # Invariants
//! - There is at most one guard per key, and the map contains exactly the keys that have a guard.
//! - Tasks acquire the guard in request order. Cancelled waiters are skipped.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::util::sync::lock;

/// The locks of a session.
#[derive(Default)]
pub(super) struct KeyLocks(Mutex<BTreeMap<Bytes, KeyLock>>);

#[derive(Default)]
struct KeyLock {
    /// The holder is only waiting for its key to be deleted.
    is_releasing: bool,
    /// The waiting tasks, in order.
    waiting: VecDeque<oneshot::Sender<KeyGuard>>,
}

/// The exclusive right to a key among the tasks of a session.
pub(super) struct KeyGuard {
    locks: Arc<KeyLocks>,
    key: Bytes,
    /// Set if the waiter for which this guard was made has been cancelled. Dropping the guard then unlocks nothing, because `unlock` itself
    /// goes on to the next waiter.
    is_void: bool,
}

impl std::fmt::Debug for KeyGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("KeyGuard").field(&self.key).finish()
    }
}

impl KeyLocks {
    /// Locks a key, and waits for it if necessary. The `Option` comes from `lock_if`, and is never `None` here.
    pub async fn lock(self: &Arc<Self>, key: &Bytes) -> Option<KeyGuard> {
        self.lock_if(key, |_| true).await
    }

    /// Locks a key if it is free. Waits for it only if its holder is about to release it, and no other task is waiting. Otherwise returns
    /// `None`.
    pub async fn try_lock(self: &Arc<Self>, key: &Bytes) -> Option<KeyGuard> {
        self.lock_if(key, |lock| lock.is_releasing && lock.waiting.is_empty()).await
    }

    /// Locks a key in order to delete it, or returns `None` if the key is already locked. See [`KeyGuard::releasing`].
    pub fn lock_for_release(self: &Arc<Self>, key: &Bytes) -> Option<KeyGuard> {
        let mut locks = lock(&self.0);
        let Entry::Vacant(free) = locks.entry(key.clone()) else { return None };
        free.insert(KeyLock { is_releasing: true, ..KeyLock::default() });
        Some(self.guard(key))
    }

    /// Locks a key. If it is already locked, waits for it if `may_wait` allows that, and otherwise returns `None`.
    async fn lock_if(self: &Arc<Self>, key: &Bytes, may_wait: impl Fn(&KeyLock) -> bool) -> Option<KeyGuard> {
        let receiver = {
            let (sender, receiver) = oneshot::channel();
            let mut locks = lock(&self.0);
            match locks.get_mut(key) {
                None => {
                    locks.insert(key.clone(), KeyLock::default());
                    drop(locks);
                    let _ = sender.send(self.guard(key));
                }
                Some(lock) if may_wait(lock) => {
                    lock.waiting.retain(|waiting| !waiting.is_closed());
                    lock.waiting.push_back(sender);
                }
                Some(_) => return None,
            }
            receiver
        };
        receiver.await.ok()
    }

    fn guard(self: &Arc<Self>, key: &Bytes) -> KeyGuard {
        KeyGuard { locks: self.clone(), key: key.clone(), is_void: false }
    }

    /// Hands the lock over to the next task that still waits.
    fn unlock(self: &Arc<Self>, key: &Bytes) {
        loop {
            let next = {
                let mut locks = lock(&self.0);
                let Some(lock) = locks.get_mut(key) else { return };
                lock.is_releasing = false;
                match lock.waiting.pop_front() {
                    Some(next) => next,
                    None => {
                        locks.remove(key);
                        return;
                    }
                }
            };
            // If the waiter is cancelled after this, dropping the guard passes the lock on.
            match next.send(self.guard(key)) {
                Ok(()) => return,
                Err(mut guard) => guard.is_void = true,
            }
        }
    }
}

impl KeyGuard {
    /// Announces that the lock will be released as soon as the key is deleted, so that [`KeyLocks::try_lock`] waits for it.
    pub fn releasing(&self) {
        if let Some(lock) = lock(&self.locks.0).get_mut(&self.key) {
            lock.is_releasing = true;
        }
    }
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        if !self.is_void {
            self.locks.unlock(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn tasks_lock_in_order() {
        let locks = Arc::new(KeyLocks::default());
        let key = Bytes::from_static(b"l/1");
        let first = locks.lock(&key).now_or_never().flatten().expect("the key is unlocked");
        assert!(locks.try_lock(&key).now_or_never().expect("should not wait").is_none());
        let mut second = Box::pin(locks.lock(&key));
        assert!(second.as_mut().now_or_never().is_none());
        // Many cancelled waiters, and one live waiter.
        for _ in 0..10_000 {
            assert!(locks.lock(&key).now_or_never().is_none());
        }
        assert!(lock(&locks.0)[&key].waiting.len() <= 2, "cancelled waiters are removed");
        let mut last = Box::pin(locks.lock(&key));
        assert!(last.as_mut().now_or_never().is_none());
        drop(first);
        let guard = second.now_or_never().flatten().expect("next in line");
        assert!(last.as_mut().now_or_never().is_none());
        // A guard handed to a cancelled waiter is passed on.
        let mut unread = Box::pin(locks.lock(&key));
        assert!(unread.as_mut().now_or_never().is_none());
        guard.releasing();
        assert!(locks.try_lock(&key).now_or_never().expect("should not wait").is_none(), "another task waits");
        drop(guard);
        drop(last.now_or_never().flatten().expect("next in line"));
        drop(unread);
        assert!(lock(&locks.0).is_empty());
    }

    #[test]
    fn try_lock_waits_for_a_release() {
        let locks = Arc::new(KeyLocks::default());
        let key = Bytes::from_static(b"l/1");
        let guard = locks.try_lock(&key).now_or_never().flatten().expect("the key is unlocked");
        guard.releasing();
        let mut trying = Box::pin(locks.try_lock(&key));
        assert!(trying.as_mut().now_or_never().is_none());
        drop(guard);
        let guard = trying.now_or_never().flatten().expect("the key was released");
        assert!(locks.try_lock(&key).now_or_never().expect("should not wait").is_none(), "the key is locked again");
        drop(guard);
        assert!(lock(&locks.0).is_empty());
    }
}
