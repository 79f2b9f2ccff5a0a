//! Typed records: the keys with a prefix, whose values are JSON documents of one type.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::backend::ClientBackend;
use super::events::EventKind;
use super::namespace::Namespace;
use super::{Changes, Client, Committed, ListUpdate, Mirror, MirrorRead, MirrorView, Transaction, WatchEvent, revision_of};
use crate::error::{Error, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{Compare, PutRequest};
use crate::util::log_limiter::LogLimiter;

mod equality;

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
/// A key-value pair is invalid if its key is not UTF-8 or its value is not a `T`. Reading or updating it fails with
/// [`Error::InvalidRecord`]; `put` and `delete` repair it. A list skips it and logs a warning, and `watch` reports it as
/// [`Change::Invalid`](super::Change::Invalid). Writing a value that could not be read back, such as a NaN, fails with `InvalidRecord` too.
/// (A NaN or an infinity in an `Option` is accepted, and reads back as `None`.) Other errors are those of the underlying call.
///
/// The records stay in the namespace of their own client, even in a transaction or a view of another client. If the records lie outside
/// that other client's namespace, the call fails with [`Error::Config`]. Lists and watches omit the keys that
/// [transactions](Client::transact) write for their own use.
pub struct Records<T, S = Client> {
    source: S,
    namespace: Option<Namespace>,
    prefix: String,
    /// Limits the warnings about invalid records that a list has skipped.
    skipped: Arc<LogLimiter>,
    value: PhantomData<fn() -> T>,
}

/// # Typed records
impl Client {
    /// The records under a prefix, such as `volumes/`.
    pub fn records<T>(&self, prefix: impl Into<String>) -> Records<T> {
        Records::new(self.clone(), self.namespace.clone(), prefix.into())
    }
}

impl Mirror {
    /// The mirrored records under a prefix.
    pub fn records<T>(&self, prefix: impl Into<String>) -> Records<T, Mirror> {
        Records::new(self.clone(), self.namespace.clone(), prefix.into())
    }
}

impl<T, S> Records<T, S> {
    fn new(source: S, namespace: Option<Namespace>, prefix: String) -> Self {
        Records { source, namespace, prefix, skipped: Arc::default(), value: PhantomData }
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

    /// Decodes an event of the prefix into the record's name and its new state, which is `None` for a deletion.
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

    fn decode_valid(&self, kvs: &[KeyValue]) -> Vec<Record<T>> {
        let warn = |err: &Error| {
            if let Some(unreported) = self.skipped.admit() {
                tracing::warn!(error = %err, unreported, "skipped a record");
            }
        };
        let records = kvs.iter().filter(|kv| !Transaction::is_own_key(&kv.key));
        records.filter_map(|kv| self.decode(kv).inspect_err(warn).ok()).collect()
    }

    fn decode_changes(self, backend: &ClientBackend, updates: BoxStream<'static, Result<ListUpdate>>) -> Changes<Record<T>>
    where
        T: 'static,
        S: Send + 'static,
    {
        let updates = updates.map_ok(|mut update| {
            match &mut update {
                ListUpdate::Snapshot(listing) => listing.kvs.retain(|kv| !Transaction::is_own_key(&kv.key)),
                ListUpdate::Events(events) => events.retain(|event| !Transaction::is_own_key(&event.kv.key)),
                ListUpdate::Progress { .. } => {}
            }
            update
        });
        Changes::new(backend, updates.boxed(), move |kv| self.decode(kv))
    }

    /// The key of a record in the namespace of a transaction or a view.
    fn key_in(&self, namespace: Option<&Namespace>, name: &str) -> Result<Bytes> {
        Namespace::translate(self.key(name).as_bytes(), self.namespace.as_ref(), namespace)
    }

    /// Converts pairs that were read in the namespace of a transaction or a view back to the records' own.
    fn pairs_from(&self, namespace: Option<&Namespace>, kvs: impl IntoIterator<Item = KeyValue>) -> Result<Vec<KeyValue>> {
        kvs.into_iter().map(|kv| Ok(KeyValue { key: Namespace::translate(&kv.key, namespace, self.namespace.as_ref())?, ..kv })).collect()
    }
}

impl<T: Serialize + DeserializeOwned> Records<T> {
    /// Reads a record, linearizably.
    pub async fn get(&self, name: &str) -> Result<Option<Record<T>>> {
        self.decode_found(self.source.key(self.key(name)).get().await?)
    }

    /// All valid records at one revision, sorted by name.
    pub async fn list(&self) -> Result<Vec<Record<T>>> {
        Ok(self.decode_valid(&self.source.prefix(&self.prefix).list().await?.kvs))
    }

    /// The records, and then their changes.
    pub fn watch(&self) -> Changes<Record<T>>
    where
        T: 'static,
    {
        self.clone().decode_changes(&self.source.backend, self.source.updates(self.prefix.clone().into()))
    }

    /// Writes a record, and returns the revision.
    pub async fn put(&self, name: &str, value: &T) -> Result<i64> {
        let request = PutRequest { key: self.key(name).into(), value: self.encode(name, value)?, ..PutRequest::default() };
        Ok(revision_of(&self.source.put_with(request).await?.header))
    }

    /// Deletes a record, and returns whether it existed.
    pub async fn delete(&self, name: &str) -> Result<bool> {
        self.source.key(self.key(name)).delete().await
    }

    /// Writes a record unless it exists, and returns whether this call created it. If a response is lost, the outcome is determined as in
    /// [`Client::transact`].
    pub async fn create(&self, name: &str, value: &T) -> Result<Committed<bool>> {
        let new = self.encode(name, value)?;
        // The closure returns the value to store, and this call's result. For an existing record it returns the stored value, and an
        // unchanged value is not written.
        self.source.update_with(self.key(name).into(), |old| Ok((Some(old.map_or(&new, |kv| &kv.value).clone()), old.is_none()))).await
    }

    /// As [`Key::update`](super::Key::update). If `change` returns an equal value, nothing is written, so fields that `T` does not know are
    /// kept. Otherwise they are lost, unless `T` collects them with `#[serde(flatten)]`. Values are compared as JSON; the order of a
    /// `HashMap` or a `HashSet` does not count.
    pub async fn update(&self, name: &str, mut change: impl FnMut(Option<T>) -> Option<T>) -> Result<Committed<Option<T>>> {
        let change = |old: Option<&KeyValue>| {
            let value = old.map(|kv| self.decode(kv)).transpose()?.map(|record| record.value);
            // For the comparison below, encode the old value again, so that it lacks the fields that `T` does not know, just as the new
            // value does. If this encoding fails, the two values count as different.
            let before = value.as_ref().and_then(|value| serde_json::to_vec(value).ok());
            let new = change(value);
            let encoded = new.as_ref().map(|value| self.encode(name, value)).transpose()?;
            let is_equal = before.zip(encoded.as_ref()).is_some_and(|(before, after)| equality::is_equal::<T>(&before, after));
            // For an equal value, return the stored bytes, so that nothing is written.
            Ok((if is_equal { old.map(|kv| kv.value.clone()) } else { encoded }, new))
        };
        self.source.update_with(self.key(name).into(), change).await
    }

    /// Reads a record in a transaction.
    pub async fn get_in(&self, transaction: &Transaction, name: &str) -> Result<Option<Record<T>>> {
        let namespace = transaction.namespace();
        let found = transaction.get(self.key_in(namespace, name)?).await?;
        self.decode_found(self.pairs_from(namespace, found)?.pop())
    }

    /// Lists the valid records in a transaction; see [`Transaction::list`].
    pub async fn list_in_transaction(&self, transaction: &Transaction) -> Result<Vec<Record<T>>> {
        let namespace = transaction.namespace();
        let found = transaction.list(self.key_in(namespace, "")?).await?;
        Ok(self.decode_valid(&self.pairs_from(namespace, found)?))
    }

    /// Writes a record when the transaction commits. The write detaches the key from its lease, if any, so the key no longer expires.
    pub fn put_in(&self, transaction: &Transaction, name: &str, value: &T) -> Result<()> {
        transaction.put(self.key_in(transaction.namespace(), name)?, self.encode(name, value)?);
        Ok(())
    }

    /// Deletes a record when the transaction commits. If the record is outside the transaction's namespace, the commit fails.
    pub fn delete_in(&self, transaction: &Transaction, name: &str) {
        match self.key_in(transaction.namespace(), name) {
            Ok(key) => transaction.delete(key),
            Err(err) => transaction.refuse(err),
        }
    }

    /// A condition that a record has not changed since it was read, for a transaction in the records' own namespace.
    pub fn unchanged(&self, record: &Record<T>) -> Compare {
        Compare::mod_revision_is(self.key(&record.name), record.mod_revision)
    }

    /// Encodes a value, for a put or a [registration](Client::register).
    pub fn encode(&self, name: &str, value: &T) -> Result<Bytes> {
        let refuse = |reason: String| invalid(self.key(name).as_bytes(), reason);
        let encoded = serde_json::to_vec(value).map_err(|err| refuse(err.to_string()))?;
        serde_json::from_slice::<T>(&encoded).map_err(|err| refuse(format!("the value could not be read back: {err}")))?;
        Ok(encoded.into())
    }
}

impl<T: DeserializeOwned> Records<T, Mirror> {
    /// As [`Mirror::get`].
    pub fn get(&self, name: &str) -> Result<MirrorRead<Option<Record<T>>>> {
        self.source.get(self.key(name))?.try_map(|kv| self.decode_found(kv))
    }

    /// As [`Mirror::list`].
    pub fn list(&self) -> Result<MirrorRead<Vec<Record<T>>>> {
        self.source.list(&self.prefix)?.try_map(|kvs| Ok(self.decode_valid(&kvs)))
    }

    /// As [`Mirror::watch`].
    pub fn watch(&self) -> Changes<Record<T>>
    where
        T: 'static,
    {
        self.clone().decode_changes(self.source.backend(), self.source.updates(self.prefix.clone().into()))
    }

    /// Reads a record at the revision of a [view](Mirror::read).
    pub fn get_in(&self, view: &MirrorView<'_>, name: &str) -> Result<Option<Record<T>>> {
        let namespace = view.mirror.namespace.as_ref();
        let found = view.get(self.key_in(namespace, name)?)?;
        self.decode_found(self.pairs_from(namespace, found)?.pop())
    }

    /// Lists the records at the revision of a [view](Mirror::read).
    pub fn list_in(&self, view: &MirrorView<'_>) -> Result<Vec<Record<T>>> {
        let namespace = view.mirror.namespace.as_ref();
        let found = view.list(self.key_in(namespace, "")?)?;
        Ok(self.decode_valid(&self.pairs_from(namespace, found)?))
    }
}

fn invalid(key: &[u8], reason: impl ToString) -> Error {
    Error::InvalidRecord { key: String::from_utf8_lossy(key).into_owned(), reason: reason.to_string() }
}

impl<T, S: Clone> Clone for Records<T, S> {
    fn clone(&self) -> Self {
        Records {
            source: self.source.clone(),
            namespace: self.namespace.clone(),
            prefix: self.prefix.clone(),
            skipped: self.skipped.clone(),
            value: PhantomData,
        }
    }
}

impl<T, S> std::fmt::Debug for Records<T, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Records").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
