//! Streams of changes: the keys that were added, updated and removed, each with its previous value.
//!
//! A stream is fed by a listing of the keys, followed by watch events. It remembers the key-value pairs that it has reported. After a
//! compaction, a restore or a change of a node's role, the keys are listed again, and the stream reports the difference between that
//! listing and the remembered pairs.
//!
//! # Invariants
//! - Applying the batches in order to an empty map yields, after each batch, the keys at one revision. The exception is a key whose value
//!   cannot be decoded: it keeps its last valid value, if any.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};

use super::backend::ClientBackend;
use super::events::EventKind;
use super::list::ListUpdate;
use super::streamed::{ItemSource, Streamed};
use crate::error::{Error, Result};
use crate::proto::KeyValue;

/// A change of one key or record.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change<T> {
    /// The key was created, or existed when the stream began.
    Added(T),
    /// The key was written again.
    Updated {
        /// The state that was reported last.
        old: T,
        /// The new state.
        new: T,
    },
    /// The key was deleted. This is the state that was reported last.
    Removed(T),
    /// The key holds a value that is not a record of this type, for example one from a newer release. The key is not reported as removed.
    /// If it had a valid state before, its next `Updated` or `Removed` carries that state.
    Invalid {
        /// The key.
        key: Bytes,
        /// The error of decoding.
        reason: String,
    },
}

/// The changes of the keys with a prefix, in batches. Created by [`Mirror::watch`](super::Mirror::watch) and `Records::watch`.
///
/// The first batch adds all existing keys, and may be empty. Every later batch has whole transactions. If history was compacted or the
/// store was restored, a batch has the net changes instead. The stream keeps a copy of the keys and values in memory.
///
/// It is also a [`Stream`], which ends only after [`Error::Stopped`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> quorate::Result<()> {
/// # let server = quorate::testing::TestServer::start().await?;
/// # let client = server.client();
/// use quorate::client::Change;
///
/// client.key("volumes/a").put("1").await?;
/// let mut changes = client.mirror("volumes/").await?.watch("volumes/");
/// assert!(matches!(&changes.next().await?[..], [Change::Added(kv)] if kv.value == "1"));
/// client.key("volumes/a").put("2").await?;
/// assert!(matches!(&changes.next().await?[..], [Change::Updated { old, new }] if old.value == "1" && new.value == "2"));
/// # Ok(())
/// # }
/// ```
pub struct Changes<T: 'static>(Streamed<ChangeSource<T>>);

impl<T> Changes<T> {
    pub(super) fn new(
        backend: &ClientBackend,
        updates: BoxStream<'static, Result<ListUpdate>>,
        decode: impl Fn(&KeyValue) -> Result<T> + Send + 'static,
    ) -> Self {
        let reflector = Reflector { known: BTreeMap::new(), decode: Box::new(decode) };
        Changes(Streamed::new(backend.timers().clone(), ChangeSource { updates, reflector, has_begun: false }))
    }

    /// Waits for the next batch.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// As a read of the mirror, or as [`ListWatch::next`](super::ListWatch::next). After an error the next call pauses for up to a
    /// second and continues, and misses no net change.
    pub async fn next(&mut self) -> Result<Vec<Change<T>>> {
        self.0.next().await?.ok_or(Error::Stopped)
    }
}

impl<T> Stream for Changes<T> {
    type Item = Result<Vec<Change<T>>>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().0.poll_next(cx)
    }
}

impl<T> std::fmt::Debug for Changes<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

struct ChangeSource<T> {
    updates: BoxStream<'static, Result<ListUpdate>>,
    reflector: Reflector<T>,
    has_begun: bool,
}

impl<T: 'static> ItemSource for ChangeSource<T> {
    type Item = Vec<Change<T>>;

    async fn next_item(&mut self) -> Result<Option<Self::Item>> {
        while let Some(update) = self.updates.next().await {
            let changes = self.reflector.apply(update?);
            let is_first = !std::mem::replace(&mut self.has_begun, true);
            if is_first || !changes.is_empty() {
                return Ok(Some(changes));
            }
        }
        Ok(None)
    }
}

/// Turns listings and events into changes.
struct Reflector<T> {
    /// The last valid pair of each key. Pairs are kept instead of decoded values, so that `T` need not be `Clone`.
    known: BTreeMap<Bytes, KeyValue>,
    decode: Box<dyn Fn(&KeyValue) -> Result<T> + Send>,
}

impl<T> Reflector<T> {
    fn apply(&mut self, update: ListUpdate) -> Vec<Change<T>> {
        let mut changes = Vec::new();
        match update {
            ListUpdate::Snapshot(listing) => {
                let is_gone = |key: &&Bytes| listing.kvs.binary_search_by(|kv| kv.key.cmp(key)).is_err();
                for key in self.known.keys().filter(is_gone).cloned().collect::<Vec<_>>() {
                    changes.extend(self.remove(&key));
                }
                listing.kvs.iter().for_each(|kv| self.put(kv, &mut changes));
            }
            ListUpdate::Events(events) => {
                for event in events {
                    match event.kind {
                        EventKind::Put => self.put(&event.kv, &mut changes),
                        EventKind::Delete => changes.extend(self.remove(&event.kv.key)),
                    }
                }
            }
            ListUpdate::Progress { .. } => {}
        }
        changes
    }

    fn put(&mut self, kv: &KeyValue, changes: &mut Vec<Change<T>>) {
        match self.known.get(&kv.key) {
            Some(known) if known == kv => return,
            // The key was deleted and created again between two listings, so report it as removed, and then as added.
            Some(known) if known.create_revision != kv.create_revision => changes.extend(self.remove(&kv.key)),
            _ => {}
        }
        // Copy the key and the value, because they are slices that would keep the whole response in memory.
        let kv = KeyValue { key: Bytes::copy_from_slice(&kv.key), value: Bytes::copy_from_slice(&kv.value), ..*kv };
        changes.push(match (self.decode)(&kv) {
            Ok(new) => match self.known.insert(kv.key.clone(), kv).and_then(|old| (self.decode)(&old).ok()) {
                Some(old) => Change::Updated { old, new },
                None => Change::Added(new),
            },
            Err(Error::InvalidRecord { reason, .. }) => Change::Invalid { key: kv.key, reason },
            Err(err) => Change::Invalid { key: kv.key, reason: err.to_string() },
        });
    }

    /// Forgets a key, and returns its removal; `None` if the key never had a valid value. `known` holds only pairs that were decoded
    /// before, so decoding one again does not fail.
    fn remove(&mut self, key: &[u8]) -> Option<Change<T>> {
        (self.decode)(&self.known.remove(key)?).ok().map(Change::Removed)
    }
}

#[cfg(test)]
mod tests {
    use super::Change::{Added, Removed, Updated};
    use super::*;
    use crate::client::events::WatchEvent;
    use crate::client::list::Listing;

    fn reflector() -> Reflector<u32> {
        Reflector { known: BTreeMap::new(), decode: Box::new(|kv| String::from_utf8_lossy(&kv.value).parse().map_err(Error::failed)) }
    }

    fn pair(key: &'static str, create_revision: i64, value: &'static str) -> KeyValue {
        KeyValue { key: key.into(), create_revision, value: value.into(), ..KeyValue::default() }
    }

    fn listing(kvs: &[KeyValue]) -> ListUpdate {
        ListUpdate::Snapshot(Listing { revision: 0, kvs: kvs.to_vec() })
    }

    fn event(kind: EventKind, kv: KeyValue) -> ListUpdate {
        ListUpdate::Events(vec![WatchEvent { kind, kv, prev_kv: None }])
    }

    #[test]
    fn new_listing_yields_the_net_changes() {
        let mut reflector = reflector();
        let first = [pair("gone", 2, "1"), pair("kept", 3, "2"), pair("recreated", 4, "3"), pair("updated", 5, "4")];
        assert_eq!(reflector.apply(listing(&first)), [Added(1), Added(2), Added(3), Added(4)]);
        let second = [pair("kept", 3, "2"), pair("new", 8, "5"), pair("recreated", 9, "6"), pair("updated", 5, "7")];
        assert_eq!(reflector.apply(listing(&second)), [Removed(1), Added(5), Removed(3), Added(6), Updated { old: 4, new: 7 }]);
        assert_eq!(reflector.apply(listing(&second)), []);
    }

    #[test]
    fn invalid_value_is_reported_and_removes_nothing() {
        let mut reflector = reflector();
        assert_eq!(reflector.apply(event(EventKind::Put, pair("a", 2, "1"))), [Added(1)]);
        for update in [event(EventKind::Put, pair("a", 2, "x")), listing(&[pair("a", 2, "x")])] {
            assert!(matches!(&reflector.apply(update)[..], [Change::Invalid { key, .. }] if key == "a"));
        }
        assert_eq!(reflector.apply(event(EventKind::Put, pair("a", 2, "2"))), [Updated { old: 1, new: 2 }]);
        assert_eq!(reflector.apply(event(EventKind::Delete, pair("a", 0, ""))), [Removed(2)]);
        assert_eq!(reflector.apply(event(EventKind::Delete, pair("unknown", 0, ""))), []);
    }
}
