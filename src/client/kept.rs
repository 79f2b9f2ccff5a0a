//! The state of in-process watches and backups. The member owns that state, and the host's handle has only a weak reference. A handle that
//! outlives the member therefore does not keep the member's files open. See [`local`](super::local).

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use crate::api::Api;
use crate::error::{Error, Result};
use crate::member::Member;
use crate::util::sync::lock;

/// A member, and the values that are [kept](Kept) with it. The map's key is the address of the value.
pub(super) struct Anchored {
    pub api: Api,
    kept: Mutex<BTreeMap<usize, Arc<dyn Any + Send + Sync>>>,
}

impl Anchored {
    pub fn new(api: Api) -> Arc<Anchored> {
        Arc::new(Anchored { api, kept: Mutex::default() })
    }
}

/// A value that holds files or memory of a member. It is dropped with this handle or with the member, whichever comes first.
pub(super) struct Kept<T> {
    value: Weak<Mutex<T>>,
    anchored: Weak<Anchored>,
}

impl<T: Send + 'static> Kept<T> {
    /// `value` must not hold the [`Anchored`], which would then never be dropped.
    pub fn new(anchored: &Arc<Anchored>, value: T) -> Kept<T> {
        let value = Arc::new(Mutex::new(value));
        let kept = Kept { value: Arc::downgrade(&value), anchored: Arc::downgrade(anchored) };
        lock(&anchored.kept).insert(kept.value.as_ptr().addr(), value);
        kept
    }

    /// # Errors
    /// `Stopped` if the member is gone.
    pub fn with<R>(&self, access: impl FnOnce(&Member, &mut T) -> R) -> Result<R> {
        let (anchored, value) = self.anchored.upgrade().zip(self.value.upgrade()).ok_or(Error::Stopped)?;
        let mut value = lock(&value);
        Ok(access(&anchored.api.member, &mut value))
    }
}

impl<T> Drop for Kept<T> {
    fn drop(&mut self) {
        if let Some(anchored) = self.anchored.upgrade() {
            // The value is dropped after the lock is released.
            let _value = lock(&anchored.kept).remove(&self.value.as_ptr().addr());
        }
    }
}
