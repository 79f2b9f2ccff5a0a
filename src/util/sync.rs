//! Lock helpers that ignore poisoning.
//!
//! A thread that panics while holding a lock poisons it, and every later `lock()` would panic in turn: one fault would take down the whole
//! member and the host's threads. Each update under our locks leaves the state consistent, so these helpers ignore the poison.

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

#[cfg(test)]
pub(crate) mod interleavings;

/// Locks a mutex, ignoring poisoning.
pub(crate) fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    #[cfg(test)]
    interleavings::wait_for(mutex, interleavings::Access::Exclusive, || mutex.try_lock());
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Acquires a read lock, ignoring poisoning.
pub(crate) fn read<T: ?Sized>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    #[cfg(test)]
    interleavings::wait_for(lock, interleavings::Access::Shared, || lock.try_read());
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

/// Acquires a write lock, ignoring poisoning.
pub(crate) fn write<T: ?Sized>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    #[cfg(test)]
    interleavings::wait_for(lock, interleavings::Access::Exclusive, || lock.try_write());
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
