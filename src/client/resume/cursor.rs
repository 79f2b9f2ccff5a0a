//! The position of a watch. It moves with the watch from one *source* to the next: a remote member, the member in this process, or a
//! mirror.
//!
//! The position advances with each delivered event and progress notification. It does not follow the header of a message with events,
//! because that header carries the current revision even if the source is still catching up.

use super::history::SeenHistory;
use crate::budget::memory::Account;
use crate::client::events::WatchMessage;
use crate::proto::etcdserverpb::WatchCreateRequest;

/// Everything that is needed to continue a watch at another source.
#[derive(Clone, Debug, Default)]
pub(in crate::client) struct Cursor {
    /// `start_revision` is the first revision that was not delivered, or 0 until a watch of current changes is created.
    pub request: WatchCreateRequest,
    /// The store's history, as the watch has seen it. A remote source is checked against it, to detect a restore.
    pub seen: SeenHistory,
    /// The first revision, once the watch is created.
    pub start: Option<i64>,
    /// For a proxy's watch, the memory account of its caller's connection. Large events wait until the account admits them.
    pub account: Option<Account>,
}

impl Cursor {
    pub fn new(request: WatchCreateRequest, seen: SeenHistory) -> Cursor {
        // The source chooses the watch's ID, and whether to use fragments.
        Cursor { request: WatchCreateRequest { watch_id: 0, fragment: false, ..request }, seen, start: None, account: None }
    }

    /// The first revision that was not delivered.
    pub fn next(&self) -> i64 {
        self.request.start_revision
    }

    /// Records that a source at `revision` has created the watch.
    pub fn record_creation(&mut self, revision: i64) {
        // A watch of current changes gets its position from the first source, so that later sources leave no gap.
        if self.next() == 0 {
            self.request.start_revision = revision + 1;
        }
        self.start.get_or_insert(self.request.start_revision);
        self.seen.record_start(self.request.start_revision, revision);
    }

    /// Advances past a message. Returns false for a progress notification from a source that has not reached the position.
    pub fn advance(&mut self, message: &WatchMessage) -> bool {
        let next = message.revision().saturating_add(1);
        match message {
            WatchMessage::Progress { .. } if next < self.next() => return false,
            WatchMessage::Events(_) | WatchMessage::Progress { .. } => self.request.start_revision = self.next().max(next),
            WatchMessage::Compacted { .. } => {}
        }

        self.seen.record(message);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_is_fixed_by_the_first_source() {
        let mut cursor = Cursor::default();
        cursor.record_creation(7);
        assert!(cursor.advance(&WatchMessage::Progress { revision: 9 }));
        cursor.record_creation(20);
        assert_eq!(cursor.start, Some(8));
        assert_eq!(cursor.next(), 10);
    }

    #[test]
    fn progress_of_a_lagging_source_is_dropped() {
        let mut cursor = Cursor::new(WatchCreateRequest::key("a").with_start_revision(10), SeenHistory::default());
        assert!(!cursor.advance(&WatchMessage::Progress { revision: 8 }));
        assert!(cursor.advance(&WatchMessage::Progress { revision: 9 }));
        assert_eq!(cursor.next(), 10);
    }
}
