//! The handles [`Key`] and [`Prefix`], for calls with a borrowed key or prefix.
//!
//! The methods of [`Client`] take `impl Into<Bytes>`, which avoids copying the bytes but excludes borrowed strings. The handles accept
//! borrowed arguments, and copy them.

use bytes::Bytes;

use super::requests::copied;
use super::{Client, Committed, ListWatch, Listing, Swap, Watcher};
use crate::error::Result;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, PutResponse, RangeRequest, WatchCreateRequest};

/// A handle for one key. Created by [`Client::key`]. Its methods fail like the client's methods of the same name.
#[derive(Clone, Debug)]
pub struct Key<'a> {
    client: &'a Client,
    key: Bytes,
}

/// A handle for the keys with a prefix. Created by [`Client::prefix`]. Its methods fail like the client's methods of the same name, and
/// `count` like [`Client::range`].
#[derive(Clone, Debug)]
pub struct Prefix<'a> {
    client: &'a Client,
    prefix: Bytes,
}

/// # Keys and prefixes
impl Client {
    /// Returns a handle for one key. The key may be borrowed: `client.key(&name).put(&value)`.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Key<'_> {
        Key { client: self, key: copied(key) }
    }

    /// Returns a handle for the keys with a prefix. The prefix may be borrowed: `client.prefix(&folder).watch()`.
    pub fn prefix(&self, prefix: impl AsRef<[u8]>) -> Prefix<'_> {
        Prefix { client: self, prefix: copied(prefix) }
    }
}

impl Key<'_> {
    /// As [`Client::get`].
    pub async fn get(self) -> Result<Option<KeyValue>> {
        self.client.get(self.key).await
    }

    /// As [`Client::put`].
    pub async fn put(self, value: impl AsRef<[u8]>) -> Result<PutResponse> {
        self.put_with_lease(value, 0).await
    }

    /// As [`Client::put`]. The key is deleted when the lease expires; a `lease` of 0 means no lease.
    pub async fn put_with_lease(self, value: impl AsRef<[u8]>, lease: i64) -> Result<PutResponse> {
        self.client.put_with(PutRequest { key: self.key, value: copied(value), lease, ..PutRequest::default() }).await
    }

    /// As [`Client::delete`].
    pub async fn delete(self) -> Result<bool> {
        self.client.delete(self.key).await
    }

    /// As [`Client::create`].
    pub async fn create(self, value: impl AsRef<[u8]>) -> Result<Swap> {
        self.client.create(self.key, copied(value)).await
    }

    /// As [`Client::compare_and_swap`].
    pub async fn compare_and_swap(self, mod_revision: i64, value: impl AsRef<[u8]>) -> Result<Swap> {
        self.client.compare_and_swap(self.key, mod_revision, copied(value)).await
    }

    /// As [`Client::compare_and_delete`].
    pub async fn compare_and_delete(self, mod_revision: i64) -> Result<Swap> {
        self.client.compare_and_delete(self.key, mod_revision).await
    }

    /// As [`Client::update`].
    pub async fn update(self, change: impl FnMut(Option<&[u8]>) -> Option<Vec<u8>>) -> Result<Committed<Option<Bytes>>> {
        self.client.update(self.key, change).await
    }

    /// As [`Client::watch`], starting now.
    pub fn watch(self) -> Result<Watcher> {
        self.client.watch(WatchCreateRequest::key(self.key))
    }
}

impl Prefix<'_> {
    /// As [`Client::list`].
    pub async fn list(self) -> Result<Listing> {
        self.client.list(self.prefix).await
    }

    /// The number of keys.
    pub async fn count(self) -> Result<i64> {
        Ok(self.client.range(RangeRequest::prefix(self.prefix).with_count_only(true)).await?.count)
    }

    /// Deletes the keys, and returns how many were deleted.
    pub async fn delete(self) -> Result<i64> {
        Ok(self.client.delete_with(DeleteRangeRequest::prefix(self.prefix)).await?.deleted)
    }

    /// As [`Client::watch`], starting now.
    pub fn watch(self) -> Result<Watcher> {
        self.client.watch(WatchCreateRequest::prefix(self.prefix))
    }

    /// As [`Client::list_then_watch`].
    pub fn list_then_watch(self) -> ListWatch {
        self.client.list_then_watch(self.prefix)
    }
}
