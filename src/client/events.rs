//! The messages of a watch, and their conversion from the responses of an in-process store or a remote server.

use std::task::{Context, Poll, Waker};

use crate::error::{ApplyError, Error, Result};
use crate::proto::mvccpb::Event;
use crate::proto::mvccpb::event::EventType;
use crate::proto::{EncodedKv, KeyValue};
use crate::state::mvcc::Store;
use crate::state::mvcc::watch::{Batch, Session, WatchAnswer};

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

/// A message of a [`Watcher`](super::Watcher).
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

/// Takes the response to the creation of a watch in an in-process store, and returns the store's revision.
///
/// # Errors
/// The reason that the watch was refused.
pub(super) fn confirm_creation(session: &mut Session) -> Result<i64> {
    // The store queues this response when the watch is created, so one poll is enough.
    let Poll::Ready(answer) = session.poll_next(&mut Context::from_waker(Waker::noop())) else {
        return Err(Error::Failed("the store has not confirmed a watch".into()));
    };
    let answer = answer?;
    if answer.canceled { Err(cancelled(true, answer.cancel_reason)) } else { Ok(answer.revision) }
}

/// Converts a later watch response from an in-process store.
pub(super) fn message_of(answer: WatchAnswer, store: &Store) -> Result<WatchMessage> {
    if answer.compact_revision > 0 {
        return Ok(WatchMessage::Compacted { revision: answer.compact_revision });
    }
    if answer.canceled {
        return Err(cancelled(false, answer.cancel_reason));
    }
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

/// Converts an event from a remote server.
pub(super) fn decode_event(event: &Event) -> Result<WatchEvent> {
    let kv = decode(event.kv.as_ref().ok_or_else(|| Error::Failed("received an event without a key".into()))?)?;
    let kind = if event.r#type == EventType::Delete as i32 { EventKind::Delete } else { EventKind::Put };
    Ok(WatchEvent { kind, kv, prev_kv: event.prev_kv.as_ref().map(decode).transpose()? })
}

pub(super) fn decode(kv: &EncodedKv) -> Result<KeyValue> {
    kv.decode().map_err(|err| Error::Failed(format!("failed to decode a key-value pair: {err}")))
}

/// The error for a watch that the server cancelled for a reason other than compaction. A `reason` that is one of etcd's known messages
/// becomes that error. Any other becomes `Config` if the request itself was rejected (`immediately`), and otherwise `Refused`.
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
