//! The handles [`Key`] and [`Prefix`], for the everyday calls.
//!
//! They accept borrowed arguments, and copy them. The client's methods that take a whole request, such as [`Client::put_with`], have all
//! options, and copy nothing.

use bytes::Bytes;

use super::events::decode;
use super::requests::copied;
use super::{Client, Committed, ListWatch, Listing, Swap, Watcher};
use crate::error::Result;
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, PutResponse, RangeRequest, WatchCreateRequest};

/// A handle for one key. Created by [`Client::key`].
#[derive(Clone, Debug)]
pub struct Key<'a> {
    client: &'a Client,
    key: Bytes,
}

/// A handle for the keys with a prefix. Created by [`Client::prefix`].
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
    /// Reads a key; `None` if it does not exist. The read is linearizable: it sees every write that was acknowledged before.
    ///
    /// # Errors
    /// etcd's errors as [`Error::Apply`](crate::Error::Apply).
    pub async fn get(self) -> Result<Option<KeyValue>> {
        let response = self.client.range(RangeRequest { key: self.key, ..RangeRequest::default() }).await?;
        response.kvs.first().map(decode).transpose()
    }

    /// Puts a key.
    ///
    /// # Errors
    /// etcd's errors as [`Error::Apply`](crate::Error::Apply). These errors leave the outcome open:
    /// - The kind [`OutcomeUnknown`](crate::ErrorKind::OutcomeUnknown): the key may have been written, or may be written later.
    /// - `NoSpace`, if the server is etcd itself: etcd applies the write that exceeds its quota.
    /// - The kinds `Corrupt` and `Other`.
    ///
    /// After any other error the key was not written, and will not be. A remote client retries a write only if it certainly was not
    /// executed.
    pub async fn put(self, value: impl AsRef<[u8]>) -> Result<PutResponse> {
        self.put_with_lease(value, 0).await
    }

    /// As [`put`](Self::put). The key is deleted when the lease expires; a `lease` of 0 means no lease.
    pub async fn put_with_lease(self, value: impl AsRef<[u8]>, lease: i64) -> Result<PutResponse> {
        self.client.put_with(PutRequest { key: self.key, value: copied(value), lease, ..PutRequest::default() }).await
    }

    /// Deletes a key, and returns whether it existed.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn delete(self) -> Result<bool> {
        Ok(self.client.delete_with(DeleteRangeRequest { key: self.key, ..DeleteRangeRequest::default() }).await?.deleted > 0)
    }

    /// Puts a key unless it exists.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn create(self, value: impl AsRef<[u8]>) -> Result<Swap> {
        self.client.create_with(PutRequest { key: self.key, value: copied(value), ..PutRequest::default() }).await
    }

    /// Puts a key if its `mod_revision` equals the given one; 0 means that the key must not exist.
    ///
    /// # Errors
    /// As [`put`](Self::put). If the outcome is unknown, read the key again.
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
    /// use quorate::client::Swap;
    /// assert!(client.key("counter").create("1").await?.is_done());
    /// let read = client.key("counter").get().await?.expect("the key was just created");
    /// assert_eq!(client.key("counter").compare_and_swap(read.mod_revision, "2").await?, Swap::Done { revision: 3 });
    /// let late = client.key("counter").compare_and_swap(read.mod_revision, "2").await?;
    /// assert!(matches!(late, Swap::Differs { current: Some(kv) } if kv.value == "2"));
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub async fn compare_and_swap(self, mod_revision: i64, value: impl AsRef<[u8]>) -> Result<Swap> {
        self.client.compare_and_swap_with(mod_revision, PutRequest { key: self.key, value: copied(value), ..PutRequest::default() }).await
    }

    /// Deletes a key if its `mod_revision` equals the given one. With 0, a missing key gives `Done`, although nothing is deleted.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn compare_and_delete(self, mod_revision: i64) -> Result<Swap> {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        self.client.swap(Compare::mod_revision_is(self.key, mod_revision), delete.into()).await
    }

    /// Replaces a key's value with the result of `change`, in a [transaction](Client::transact), and returns the new value. `None` stands
    /// for a missing key, so `change` can also create and delete it. The key keeps its lease. An unchanged value is not written.
    ///
    /// # Errors
    /// As [`Client::transact`].
    pub async fn update(self, mut change: impl FnMut(Option<&[u8]>) -> Option<Vec<u8>>) -> Result<Committed<Option<Bytes>>> {
        let change = |old: Option<&KeyValue>| {
            let new = change(old.map(|kv| &kv.value[..])).map(Bytes::from);
            Ok((new.clone(), new))
        };
        self.client.update_with(self.key, change).await
    }

    /// As [`Client::watch`], starting now.
    pub fn watch(self) -> Result<Watcher> {
        self.client.watch(WatchCreateRequest::key(self.key))
    }
}

impl Prefix<'_> {
    /// The keys, and their values, at one revision. An empty prefix means all keys.
    ///
    /// The keys are read in pages; the listing restarts if its revision is compacted in the meantime.
    ///
    /// # Errors
    /// As [`Client::range`].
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
    /// client.key("volumes/a").put("1").await?;
    /// client.key("volumes/b").put("2").await?;
    /// client.key("nodes/x").put("3").await?;
    /// let volumes = client.prefix("volumes/").list().await?;
    /// assert_eq!((volumes.kvs.len(), volumes.revision), (2, 4));
    /// # server.shutdown().await?;
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    pub async fn list(self) -> Result<Listing> {
        self.client.list_range(RangeRequest::prefix(self.prefix)).await
    }

    /// The number of keys.
    ///
    /// # Errors
    /// As [`Client::range`].
    pub async fn count(self) -> Result<i64> {
        Ok(self.client.range(RangeRequest::prefix(self.prefix).with_count_only(true)).await?.count)
    }

    /// Deletes the keys, and returns how many were deleted.
    ///
    /// # Errors
    /// As [`Key::put`].
    pub async fn delete(self) -> Result<i64> {
        Ok(self.client.delete_with(DeleteRangeRequest::prefix(self.prefix)).await?.deleted)
    }

    /// As [`Client::watch`], starting now.
    pub fn watch(self) -> Result<Watcher> {
        self.client.watch(WatchCreateRequest::prefix(self.prefix))
    }

    /// Lists the keys, and then watches them; see [`ListWatch`].
    pub fn list_then_watch(self) -> ListWatch {
        self.client.list_then_watch_with(WatchCreateRequest::prefix(self.prefix).with_progress_notify(true))
    }
}
