//! The buffers of one watch: the fragments of an incomplete revision, and the messages that its caller has yet to read. [`Unread`] charges
//! the unread events of all watches to the memory pool.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::budget::memory::{Buffer, Charge, ClientMemory};
use crate::client::events::{WatchEvent, WatchMessage};
use crate::error::{ApplyError, Result};
use crate::proto::KeyValue;

/// Maximum size of the events of one revision, with the previous values. They are delivered in one message, so all of them are in memory.
/// The limit is large enough for a request that deletes every key. If the limit is exceeded, the watch fails with `ResponseTooLarge`.
const REVISION_BYTES_MAX: usize = 1 << 30;

pub(super) fn size_of_events(events: &[WatchEvent]) -> usize {
    let size_of_kv = |kv: &KeyValue| kv.key.len() + kv.value.len();
    events.iter().map(|event| size_of::<WatchEvent>() + size_of_kv(&event.kv) + event.prev_kv.as_ref().map_or(0, size_of_kv)).sum()
}

/// Unread events may take `1 / POOL_SHARE` of the memory pool's limit for events. The rest is left for one further message of each watch,
/// and for the events of a member in the same process.
const POOL_SHARE: usize = 2;

/// The number of copies of a revision's events that a proxy holds at once: as they arrive, as it sends them, and encoded.
const REVISION_COPIES: usize = 3;

/// The size of the unread events of all watches.
pub(super) struct Unread(Charge);

impl Default for Unread {
    fn default() -> Self {
        Unread::in_pool(&Arc::default())
    }
}

impl Unread {
    pub fn in_pool(memory: &Arc<ClientMemory>) -> Unread {
        Unread(memory.charge(Buffer::Events, 0))
    }

    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        self.0.bytes()
    }

    pub fn add(&mut self, bytes: usize) {
        self.0.grow(bytes);
    }

    pub fn remove(&mut self, bytes: usize) {
        if bytes > 0 {
            self.0.resize(self.0.bytes() - bytes);
        }
    }

    /// Whether a watch with `bytes` of unread events holds too much. Two conditions must hold: the pool's events exceed the limit for
    /// unread events (see [`POOL_SHARE`]), and `bytes` exceeds that limit divided by the number of `watches`. Only a watch over its share
    /// is paused, so that one stalled caller does not slow the others.
    pub fn exceeds_share(&self, bytes: usize, watches: usize) -> bool {
        let pool = self.0.pool();
        let bytes_max = pool.limit(Buffer::Events) / POOL_SHARE;
        pool.used(Buffer::Events) > bytes_max && bytes > bytes_max / watches.max(1)
    }

    /// Checks that the process has memory for [`REVISION_COPIES`] copies of one revision's events, which take `bytes` each.
    ///
    /// # Errors
    /// `ResourceExhausted` if the copies would take the process beyond `memory-ceiling`.
    pub fn check_revision(&self, bytes: usize) -> Result<()> {
        self.0.pool().check_ceiling(REVISION_COPIES * bytes, "list the keys again, or watch them at a server")
    }
}

/// The unread messages of a watch. The inbox only counts their size; the code that fills it enforces the limits.
#[derive(Default)]
pub(in crate::client) struct Inbox {
    messages: VecDeque<Result<WatchMessage>>,
    bytes: usize,
}

impl Inbox {
    /// The memory that the events use.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a message. If it and the last queued message are both progress notifications, it replaces that message.
    pub fn push(&mut self, message: Result<WatchMessage>) {
        match &message {
            Ok(WatchMessage::Events(events)) => self.bytes += size_of_events(events),
            Ok(WatchMessage::Progress { .. }) => drop(self.messages.pop_back_if(|last| matches!(last, Ok(WatchMessage::Progress { .. })))),
            Ok(WatchMessage::Compacted { .. }) | Err(_) => {}
        }
        self.messages.push_back(message);
    }

    pub fn pop(&mut self) -> Option<Result<WatchMessage>> {
        let message = self.messages.pop_front()?;
        if let Ok(WatchMessage::Events(events)) = &message {
            self.bytes -= size_of_events(events);
        }
        Some(message)
    }

    /// Appends the messages of another inbox.
    pub fn append(&mut self, mut later: Inbox) {
        self.bytes += later.bytes;
        self.messages.append(&mut later.messages);
    }
}

/// The events of a revision that may be incomplete. A server splits a large response into *fragments*, so the events of a fragment's last
/// revision are held back until it is known that no more follow.
#[derive(Default)]
pub(super) struct Fragments {
    events: Vec<WatchEvent>,
    bytes: usize,
}

impl Fragments {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Adds the events of a response, and returns those of all complete revisions. `is_continued` says that the response is a fragment, so
    /// that its last revision may be incomplete.
    ///
    /// # Errors
    /// `ResponseTooLarge` if the events that are held back exceed [`REVISION_BYTES_MAX`].
    pub fn join(&mut self, mut events: Vec<WatchEvent>, is_continued: bool) -> Result<Vec<WatchEvent>> {
        self.bytes += size_of_events(&events);
        self.events.append(&mut events);

        // `complete` is the number of leading events whose revisions are complete. `events` is empty now, and receives them.
        let complete = match self.events.last().map(|last| last.kv.mod_revision) {
            // The events are sorted by revision.
            Some(last) if is_continued => self.events.partition_point(|event| event.kv.mod_revision < last),
            _ => self.events.len(),
        };
        if complete > 0 {
            let rest = self.events.split_off(complete);
            events = std::mem::replace(&mut self.events, rest);
            self.bytes -= size_of_events(&events);
        }

        if self.bytes > REVISION_BYTES_MAX { Err(ApplyError::ResponseTooLarge.into()) } else { Ok(events) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::events::EventKind;
    use crate::error::Error;

    fn join(fragments: &mut Fragments, revisions: &[i64], is_continued: bool) -> Result<Vec<i64>> {
        let event =
            |&mod_revision| WatchEvent { kind: EventKind::Put, kv: KeyValue { mod_revision, ..KeyValue::default() }, prev_kv: None };
        let events = fragments.join(revisions.iter().map(event).collect(), is_continued)?;
        Ok(events.iter().map(|event| event.kv.mod_revision).collect())
    }

    #[test]
    fn fragments_are_joined_by_revision() {
        let mut fragments = Fragments::default();
        assert_eq!(join(&mut fragments, &[5, 6, 7], true).unwrap(), [5, 6]);
        assert!(join(&mut fragments, &[7], true).unwrap().is_empty());
        assert_eq!(join(&mut fragments, &[7, 8], true).unwrap(), [7, 7, 7]);
        assert_eq!(join(&mut fragments, &[8], false).unwrap(), [8, 8]);
        assert_eq!(fragments.bytes, 0);
    }

    #[test]
    fn revision_beyond_the_limit_is_refused() {
        let mut fragments = Fragments { events: Vec::new(), bytes: REVISION_BYTES_MAX };
        assert!(matches!(join(&mut fragments, &[9], true), Err(Error::Apply(ApplyError::ResponseTooLarge))));
    }
}
