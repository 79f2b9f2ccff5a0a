//! A slot for a cache of facts about a backup store, shared by all parts of one node or member. The slot is a field of the backup
//! settings, because each part opens the store from its own clone of those settings.

use std::any::Any;
use std::sync::{Arc, Mutex};

/// The slot. Its content is type-erased, because the cache is defined in a higher layer. A default `StoreCache` has no slot, and shares
/// nothing. All `StoreCache`s compare as equal, so that the cache does not affect the comparison of settings.
#[derive(Clone, Debug, Default)]
#[cfg_attr(not(feature = "object-store"), allow(dead_code, reason = "only buckets share a cache"))]
pub(crate) struct StoreCache(Option<Arc<Mutex<Box<dyn Any + Send>>>>);

impl StoreCache {
    /// An empty slot that its clones share.
    pub fn shared() -> StoreCache {
        StoreCache(Some(Arc::new(Mutex::new(Box::new(())))))
    }

    /// The cache for the store at `url`, as read with these encryption keys. A cache for another store or other keys is discarded.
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
