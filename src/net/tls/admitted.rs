//! The open connections of clients with a certificate, so that a connection can be closed once its certificate is no longer trusted.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use futures_util::task::AtomicWaker;

use crate::util::sync::lock;

pub(super) type RevokedFlag = Arc<Flag>;

/// Set when a connection's trust has ended. All its reads and writes then fail.
#[derive(Debug, Default)]
pub(super) struct Flag {
    is_set: AtomicBool,
    /// Woken when the flag is set, so that an idle connection ends too.
    pub reader: AtomicWaker,
}

impl Flag {
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    fn set(&self) {
        self.is_set.store(true, Ordering::Release);
        self.reader.wake();
    }
}

/// The open connections. Each has its *grounds* `T`: the facts about its certificate that are needed to check it again.
pub(super) struct Admitted<T>(Mutex<Vec<(T, Weak<Flag>)>>);

impl<T> Default for Admitted<T> {
    fn default() -> Self {
        Admitted(Mutex::default())
    }
}

impl<T> Admitted<T> {
    /// Registers a connection, until its flag is dropped.
    pub fn add(&self, grounds: T) -> RevokedFlag {
        let flag = RevokedFlag::default();
        let mut all = lock(&self.0);
        // Remove closed connections only when the vector would otherwise grow, which amortizes the cost.
        if all.len() == all.capacity() {
            all.retain(|(_, flag)| flag.strong_count() > 0);
        }
        all.push((grounds, Arc::downgrade(&flag)));
        flag
    }

    pub fn any(&self, condition: impl Fn(&T) -> bool) -> bool {
        lock(&self.0).iter().any(|(grounds, _)| condition(grounds))
    }

    /// Ends the connections that fail the test, and returns their number. No lock is held during the tests.
    pub fn revoke_unless(&self, mut is_trusted: impl FnMut(&mut T) -> bool) -> usize {
        let mut all = std::mem::take(&mut *lock(&self.0));
        all.retain(|(_, flag)| flag.strong_count() > 0);
        let untrusted = all.extract_if(.., |(grounds, _)| !is_trusted(grounds));
        let count = untrusted.filter_map(|(_, flag)| flag.upgrade()).inspect(|flag| flag.set()).count();
        lock(&self.0).append(&mut all);
        count
    }
}
