//! Watches, and their messages.
//!
//! # Guarantees
//! - Each matching event is delivered once, in the order of revisions; all events of a revision are in one message.
//! - If a connection breaks or a member fails, a remote watch continues with the next member, after the last delivered revision; the caller
//!   sees only a delay. [Progress notifications](WatchMessage::Progress) count as delivered, so a watch of keys that rarely change does not
//!   fall behind compaction.
//! - If the next revision was compacted, the watch reports that, and ends. [`ListWatch`](super::ListWatch) then lists the keys again.
//! - A restore of the store from a backup is [detected](super::seen_history), and reported in the same way.

use crate::client::in_process::InProcessWatch;
use crate::client::mirror::watcher::MirrorWatch;
use crate::client::namespace::Namespace;
use crate::client::remote::watch::RemoteWatch;
use crate::client::router::RoutedWatch;
use crate::client::streamed::{Source, Streamed, impl_stream};
use crate::error::{ApplyError, Error, Result};
use crate::mvcc::Store;
use crate::mvcc::watch::{Batch, WatchAnswer};
use crate::proto::{EncodedKv, KeyValue};

/// The kind of a [`WatchEvent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted; `kv` has only the key and the revision.
    Delete,
}

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The kind of change.
    pub kind: EventKind,
    /// The key and value after the change.
    pub kv: KeyValue,
    /// The key and value before the change, if they were requested, existed, and were not compacted.
    pub prev_kv: Option<KeyValue>,
}

/// A message of a [`Watcher`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchMessage {
    /// Events in order, with all events of their revisions.
    Events(Vec<WatchEvent>),
    /// All events up to this revision were delivered.
    Progress {
        /// The revision.
        revision: i64,
    },
    /// The watch has ended because its next revision was compacted, or the store was restored from a backup. Read the keys again, and watch
    /// from there.
    Compacted {
        /// The oldest revision that a watch can start at. After a restore it is the store's revision, which may be lower than earlier ones.
        revision: i64,
    },
}

impl WatchMessage {
    /// The revision of the last event or, for other messages, their `revision` field.
    pub fn revision(&self) -> i64 {
        match self {
            WatchMessage::Events(events) => events.last().map_or(0, |event| event.kv.mod_revision),
            WatchMessage::Progress { revision } | WatchMessage::Compacted { revision } => *revision,
        }
    }
}

/// Converts a watch response from an in-process store into events or a progress notification.
pub(super) fn message_of(answer: &WatchAnswer, store: &Store) -> Result<WatchMessage> {
    if answer.batches.is_empty() {
        return Ok(WatchMessage::Progress { revision: answer.revision });
    }
    let mut events = Vec::new();
    for event in answer.batches.iter().flat_map(|batch| &batch.events) {
        let prev = if answer.prev_kv { Batch::prev(event, store)? } else { None };
        events.push(WatchEvent {
            kind: if event.delete { EventKind::Delete } else { EventKind::Put },
            kv: decode(&event.kv)?,
            prev_kv: prev.as_ref().map(decode).transpose()?,
        });
    }
    Ok(WatchMessage::Events(events))
}

pub(super) fn decode(kv: &EncodedKv) -> Result<KeyValue> {
    kv.decode().map_err(|err| Error::Failed(format!("failed to decode a key-value pair: {err}")))
}

/// The error for a watch that the server cancelled for a reason other than compaction. `immediately` means that the request itself was
/// rejected.
pub(super) fn cancelled(immediately: bool, reason: String) -> Error {
    // etcd's message may be wrapped in a gRPC error.
    match ApplyError::of_text(reason.rsplit_once(" desc = ").map_or(&*reason, |(_, text)| text)) {
        Some(err) => err.into(),
        None if immediately => Error::Config(reason),
        None => {
            Error::Refused { code: CANCELLED, message: if reason.is_empty() { "the server cancelled the watch".into() } else { reason } }
        }
    }
}

/// The gRPC status code `CANCELLED`.
const CANCELLED: i32 = 1;

/// A stream of changes to a key or range. Dropping it cancels the watch.
///
/// It is also a [`Stream`](futures_util::Stream) of the results of [`next`](Self::next).
pub struct Watcher(Streamed<NamespacedWatch>);

impl_stream!(Watcher => WatchMessage);

struct NamespacedWatch {
    source: AnyWatch,
    namespace: Option<Namespace>,
}

pub(super) enum AnyWatch {
    Direct(WatchSource),
    Routed(Box<RoutedWatch>),
    Mirrored(Box<MirrorWatch>),
}

pub(super) enum WatchSource {
    InProcess(Box<InProcessWatch>),
    Remote(RemoteWatch),
}

impl WatchSource {
    /// The first revision, if the watch has been created.
    pub fn start(&mut self) -> Option<i64> {
        match self {
            WatchSource::InProcess(watch) => watch.start_revision(),
            WatchSource::Remote(watch) => watch.start_revision(),
        }
    }

    pub async fn started(&mut self) -> Result<i64> {
        match self {
            WatchSource::InProcess(watch) => watch.started().await,
            WatchSource::Remote(watch) => watch.started().await,
        }
    }

    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        match self {
            WatchSource::InProcess(watch) => watch.next().await,
            WatchSource::Remote(watch) => watch.next().await,
        }
    }

    pub fn request_progress(&mut self) {
        match self {
            WatchSource::InProcess(watch) => watch.request_progress(),
            WatchSource::Remote(watch) => watch.request_progress(),
        }
    }
}

impl Source for NamespacedWatch {
    type Item = WatchMessage;

    async fn next_item(&mut self) -> Result<Option<WatchMessage>> {
        let message = match &mut self.source {
            AnyWatch::Direct(watch) => watch.next().await?,
            AnyWatch::Routed(watch) => watch.next().await?,
            AnyWatch::Mirrored(watch) => watch.next().await?,
        };
        Ok(match &self.namespace {
            Some(namespace) => message.map(|message| namespace.strip_message(message)),
            None => message,
        })
    }
}

impl Watcher {
    pub(super) fn new(source: AnyWatch, namespace: Option<Namespace>) -> Self {
        Watcher(Streamed::new(NamespacedWatch { source, namespace }))
    }

    /// Waits until the watch is created, and returns its first revision. An in-process watch is created immediately; a remote watch of
    /// current changes starts when the member has received the request, which may be after a concurrent write.
    ///
    /// Cancel-safe.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn started(&mut self) -> Result<i64> {
        match &mut self.0.source().source {
            AnyWatch::Direct(watch) => watch.started().await,
            AnyWatch::Routed(watch) => watch.started().await,
            AnyWatch::Mirrored(watch) => Ok(watch.start),
        }
    }

    /// Waits for the next message; `None` after [`WatchMessage::Compacted`] or an error that ended the watch.
    ///
    /// A remote watch waits for as long as no member can be reached.
    ///
    /// Cancel-safe: no message is lost if the future is dropped.
    ///
    /// # Errors
    /// Every error terminates the watch. `Config` if the request is invalid; `Refused`, or one of etcd's errors as [`Error::Apply`], if the
    /// server cancelled it; `ResponseTooLarge` if the events of one revision exceed the limit of a remote client (1 GiB); `Stopped`, from
    /// every call, if the in-process member, or the node that owns the client, has stopped.
    pub async fn next(&mut self) -> Result<Option<WatchMessage>> {
        self.0.source().next_item().await
    }

    /// Requests a [`WatchMessage::Progress`] once all earlier events are delivered. As in etcd, the notification may not arrive while the
    /// watch is catching up; in that case request it again.
    pub fn request_progress(&mut self) {
        match &mut self.0.source().source {
            AnyWatch::Direct(watch) => watch.request_progress(),
            AnyWatch::Mirrored(watch) => watch.request_progress(),
            AnyWatch::Routed(watch) => watch.request_progress(),
        }
    }
}
