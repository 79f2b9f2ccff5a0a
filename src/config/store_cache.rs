//! The slot through which the parts of one running node or member share their knowledge of its backup store. It travels with the settings,
//! because each part opens the store from those.

use std::any::Any;
use std::sync::{Arc, Mutex};

/// The default shares nothing. It is no setting, so all values are equal.
#[derive(Clone, Debug, Default)]
#[cfg_attr(not(feature = "object-store"), allow(dead_code, reason = "only buckets share a cache"))]
pub(crate) struct StoreCache(Option<Arc<Mutex<Box<dyn Any + Send>>>>);

impl StoreCache {
    /// An empty slot that its clones share.
    pub fn shared() -> StoreCache {
        StoreCache(Some(Arc::new(Mutex::new(Box::new(())))))
    }

    /// The cache for a store that is read with these keys. It replaces any other.
    #[cfg(feature = "object-store")]
    pub fn get<T: Default + Send + Sync + 'static>(&self, url: &str, key_ids: &[u64]) -> Arc<T> {
        let Some(mut slot) = self.0.as_deref().map(crate::util::sync::lock) else { return Arc::default() };
        let cache = match slot.downcast_ref::<(String, Vec<u64>, Arc<T>)>() {
            Some((known_url, known_ids, cache)) if known_url == url && known_ids == key_ids => cache.clone(),
            _ => Arc::default(),
        };
        *slot = Box::new((url.to_owned(), key_ids.to_vec(), cache.clone()));
        cache
    }
}

impl PartialEq for StoreCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for StoreCache {}
