//! Typed records: the keys with a prefix, whose values are JSON documents of one type.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::events::EventKind;
use super::{Client, Committed, Mirror, MirrorRead, MirrorView, Transaction, WatchEvent, revision_of};
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::Compare;

/// A stored value with its metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record<T> {
    /// The key without the prefix.
    pub name: String,
    /// The value.
    pub value: T,
    /// The revision of the last write.
    pub mod_revision: i64,
    /// The lease that the key is attached to, or 0.
    pub lease: i64,
}

/// The records under a prefix, in the store or, if `S` is [`Mirror`], in a mirror. Created by [`Client::records`] and [`Mirror::records`].
///
/// A read fails with [`Error::InvalidRecord`] if a key is not UTF-8 or its value is not a `T`. Other errors are those of the underlying
/// call.
pub struct Records<T, S = Client> {
    source: S,
    prefix: String,
    value: PhantomData<fn() -> T>,
}

impl Client {
    /// The records under a prefix, such as `volumes/`.
    pub fn records<T>(&self, prefix: impl Into<String>) -> Records<T> {
        Records { source: self.clone(), prefix: prefix.into(), value: PhantomData }
    }
}

impl Mirror {
    /// The mirrored records under a prefix.
    pub fn records<T>(&self, prefix: impl Into<String>) -> Records<T, Mirror> {
        Records { source: self.clone(), prefix: prefix.into(), value: PhantomData }
    }
}

impl<T: DeserializeOwned, S> Records<T, S> {
    /// The key of a record.
    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Decodes a pair from a listing or a watch of the prefix.
    pub fn decode(&self, kv: &KeyValue) -> Result<Record<T>> {
        let name = self.name_of(&kv.key)?;
        let value = serde_json::from_slice(&kv.value).map_err(|err| invalid(&kv.key, err))?;
        Ok(Record { name, value, mod_revision: kv.mod_revision, lease: kv.lease })
    }

    /// Decodes an event of the prefix into the record's name and its new state.
    pub fn decode_event(&self, event: &WatchEvent) -> Result<(String, Option<Record<T>>)> {
        Ok((self.name_of(&event.kv.key)?, (event.kind == EventKind::Put).then(|| self.decode(&event.kv)).transpose()?))
    }

    fn name_of(&self, key: &[u8]) -> Result<String> {
        let name = key.strip_prefix(self.prefix.as_bytes()).ok_or_else(|| invalid(key, format!("the prefix is not {:?}", self.prefix)))?;
        String::from_utf8(name.to_vec()).map_err(|_| invalid(key, "the key is not UTF-8"))
    }

    fn decode_found(&self, kv: Option<KeyValue>) -> Result<Option<Record<T>>> {
        kv.map(|kv| self.decode(&kv)).transpose()
    }

    fn decode_all(&self, kvs: &[KeyValue]) -> Result<Vec<Record<T>>> {
        kvs.iter().map(|kv| self.decode(kv)).collect()
    }
}

impl<T: Serialize + DeserializeOwned> Records<T> {
    /// Reads a record, linearizably.
    pub async fn get(&self, name: &str) -> Result<Option<Record<T>>> {
        self.decode_found(self.source.get(self.key(name)).await?)
    }

    /// All records at one revision, sorted by name.
    pub async fn list(&self) -> Result<Vec<Record<T>>> {
        self.decode_all(&self.source.list(self.prefix.clone()).await?.kvs)
    }

    /// Writes a record, and returns the revision.
    pub async fn put(&self, name: &str, value: &T) -> Result<i64> {
        Ok(revision_of(&self.source.put(self.key(name), self.encode(name, value)?).await?.header))
    }

    /// Deletes a record, and returns whether it existed.
    pub async fn delete(&self, name: &str) -> Result<bool> {
        self.source.delete(self.key(name)).await
    }

    /// Writes a record unless it exists, and returns whether this call created it. If a response is lost, the outcome is determined as in
    /// [`Client::transact`].
    pub async fn create(&self, name: &str, value: &T) -> Result<Committed<bool>> {
        let new = self.encode(name, value)?;
        self.source.update_with(self.key(name).into(), |old| Ok((Some(old.map_or(&new, |kv| &kv.value).clone()), old.is_none()))).await
    }

    /// As [`Client::update`].
    pub async fn update(&self, name: &str, mut change: impl FnMut(Option<T>) -> Option<T>) -> Result<Committed<Option<T>>> {
        let change = |old: Option<&KeyValue>| {
            let new = change(old.map(|kv| self.decode(kv)).transpose()?.map(|record| record.value));
            Ok((new.as_ref().map(|value| self.encode(name, value)).transpose()?, new))
        };
        self.source.update_with(self.key(name).into(), change).await
    }

    /// Reads a record in a transaction.
    pub async fn get_in(&self, transaction: &Transaction, name: &str) -> Result<Option<Record<T>>> {
        self.decode_found(transaction.get(self.key(name)).await?)
    }

    /// Writes a record when the transaction commits.
    pub fn put_in(&self, transaction: &Transaction, name: &str, value: &T) -> Result<()> {
        self.encode(name, value).map(|value| transaction.put(self.key(name), value))
    }

    /// Deletes a record when the transaction commits.
    pub fn delete_in(&self, transaction: &Transaction, name: &str) {
        transaction.delete(self.key(name));
    }

    /// A condition that a record has not changed since it was read.
    pub fn unchanged(&self, record: &Record<T>) -> Compare {
        Compare::mod_revision_is(self.key(&record.name), record.mod_revision)
    }

    /// Encodes a value, for a put or a [registration](Client::register).
    pub fn encode(&self, name: &str, value: &T) -> Result<Bytes> {
        serde_json::to_vec(value).map(Bytes::from).map_err(|err| invalid(self.key(name).as_bytes(), err))
    }
}

impl<T: DeserializeOwned> Records<T, Mirror> {
    /// As [`Mirror::get`].
    pub fn get(&self, name: &str) -> Result<MirrorRead<Option<Record<T>>>> {
        self.source.get(self.key(name))?.try_map(|kv| self.decode_found(kv))
    }

    /// As [`Mirror::list`].
    pub fn list(&self) -> Result<MirrorRead<Vec<Record<T>>>> {
        self.source.list(&self.prefix)?.try_map(|kvs| self.decode_all(&kvs))
    }

    /// Reads a record at the revision of a [view](Mirror::read).
    pub fn get_in(&self, view: &MirrorView<'_>, name: &str) -> Result<Option<Record<T>>> {
        self.decode_found(view.get(self.key(name))?)
    }

    /// Lists the records at the revision of a [view](Mirror::read).
    pub fn list_in(&self, view: &MirrorView<'_>) -> Result<Vec<Record<T>>> {
        self.decode_all(&view.list(&self.prefix)?)
    }
}

fn invalid(key: &[u8], reason: impl ToString) -> Error {
    Error::InvalidRecord { key: String::from_utf8_lossy(key).into_owned(), reason: reason.to_string() }
}

impl<T, S: Clone> Clone for Records<T, S> {
    fn clone(&self) -> Self {
        Records { source: self.source.clone(), prefix: self.prefix.clone(), value: PhantomData }
    }
}

impl<T, S> std::fmt::Debug for Records<T, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Records").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
