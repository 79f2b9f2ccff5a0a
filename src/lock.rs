//! Locks that outlive a panic.
//!
//! A thread that panics while it holds a lock poisons it, and every later `lock()` would panic in turn: one fault would
//! take the whole member with it, and the host's threads too. The state behind our locks is changed in steps that leave
//! it whole, so these helpers take the lock as it is.

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

#[cfg(test)]
pub(crate) mod interleavings;

/// Takes a mutex, poisoned or not.
pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    #[cfg(test)]
    interleavings::wait_for(mutex, interleavings::Access::Exclusive, || mutex.try_lock());
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes a lock shared, poisoned or not.
pub(crate) fn read<T: ?Sized>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    #[cfg(test)]
    interleavings::wait_for(lock, interleavings::Access::Shared, || lock.try_read());
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

/// Takes a lock alone, poisoned or not.
pub(crate) fn write<T: ?Sized>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    #[cfg(test)]
    interleavings::wait_for(lock, interleavings::Access::Exclusive, || lock.try_write());
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
