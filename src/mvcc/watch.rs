//! Watches: delivery of events to watchers, and how those that fall behind catch up.
//!
//! The [`WatchHub`] knows which ranges are watched. Apply [publishes](WatchHub::publish) each commit once; the hub finds the groups of
//! watchers whose range it matches and hands each watcher a pointer to one shared [`Batch`], which is encoded once and copied into
//! each stream. A [`Session`] is the receiving side: the watches of one client stream, polled by the task that sends to the client.
//!
//! | file | job |
//! |---|---|
//! | `hub` | ranges, groups of watchers, publishing |
//! | `events` | the events of one revision, and their encoding |
//! | `queue` | what waits for one session |
//! | `session` | creating, canceling and polling the watches of a stream |
//! | `catch_up` | one bounded step of reading the history |
//!
//! # Two states
//! A watch is *synced*, and receives what is published, or *behind*, and reads the history from its own `next` revision. It starts
//! behind if its start revision lies in the past, and falls behind when the session's queue is full: its queued events are dropped
//! then, since the history has them. A slow client costs the writer no more than the look at a full queue. The watch is synced again
//! when, *under the hub's lock*, it has read up to the revision published last: later events will be queued, earlier ones were read,
//! so there is neither a gap nor a repeat.
//!
//! ```text
//! publish 7 8 9 10 11        the queue holds 7 8 and is full at 9: the watch is behind, from 7 on
//!                            the client reads again: history 7..=11, published is 11: synced, next 12
//! ```
//!
//! # Snapshots
//! When an installed snapshot replaces the store ([`WatchHub::replace`]), every watch falls behind at its current position and reads
//! on in the new history. It gets the events that it would have got, unless that history begins later: then it is canceled as after a
//! compaction. A step that was read in the old store stays valid, since one history continues the other.
//!
//! # The cost of catching up
//! Catching up goes in steps. A step reads for all watches of a stream that are behind: it looks at each record once, finds the
//! watches that match its key as publishing does, and reads the rest of a large value only if there are any. It ends after 512
//! records or 256 KiB: 1 or 2 ms when all of it comes from the disk. Only what must not be divided takes longer: one large value
//! (5 ms per MiB), one revision of many records, and one more read for each previous pair that was asked for. A member's sessions
//! read their steps on threads that may wait for the disk ([`Session::reading_elsewhere`]); the runtime only delivers the results.
//! Sessions take turns at that, so that requests get in between: see `node/catch_up_queue.rs`.
//!
//! While a step is being read, its watches are behind and only its result moves them on: events published meanwhile are read by the
//! next step. A watch that was canceled meanwhile, recognised by its serial number, gets nothing.
//!
//! # Invariants
//! A watch gets each matching event exactly once, in the order of revisions. The events of one revision come in one response, unless
//! fragments were asked for. A progress response of revision *r* comes after all events up to *r*.
//!
//! # Source
//! The wire behaviour is etcd's: `server/etcdserver/api/v3rpc/watch.go`, `server/storage/mvcc/watchable_store.go`.

mod catch_up;
mod events;
mod hub;
mod queue;
mod session;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use self::catch_up::PendingStep;
pub(crate) use self::events::Batch;
pub(crate) use self::hub::WatchHub;
pub(crate) use self::session::{Session, WatchAnswer, encode_answer};

/// The bounds of queues, responses and steps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchLimits {
    /// Bytes of events queued for one session. Beyond it the watch that the next event is for falls behind, and its queued events are
    /// dropped: it reads them from the history once the client takes them.
    pub queue_bytes: usize,
    /// Revisions in one response; further ones go into the next. The same bound as etcd's.
    pub response_revisions: usize,
    /// Bytes of events after which a response takes no further revision. A single revision is not split at this bound.
    pub response_bytes: usize,
    /// A response with more bytes of events is split if the watch asked for fragments.
    pub fragment_bytes: usize,
    /// Records, and bytes, of the history that one step of catching up reads, whether they match a watch or not: 1 or 2 ms from a cold
    /// disk. A single revision that is larger is a step of its own.
    pub catch_up_records: usize,
    pub catch_up_bytes: usize,
    /// Events that one step collects for all groups of watches together. Beyond it, or beyond `queue_bytes` of them, all but one of the
    /// groups that match a revision leave the rest of it, and everything later, to the next step.
    pub catch_up_events: usize,
}

/// Only tests set other limits, to reach them.
pub(crate) const LIMITS: WatchLimits = WatchLimits {
    queue_bytes: 8 << 20,
    response_revisions: 1000,
    response_bytes: 1 << 20,
    fragment_bytes: 2 << 20,
    catch_up_records: 512,
    catch_up_bytes: 256 << 10,
    catch_up_events: 64 << 10,
};

/// Watches of one server. Beyond it a new watch is canceled at once, with a reason.
const WATCHES_MAX: usize = 1_000_000;

/// The watch id in responses that are for the whole stream.
pub(crate) const NO_WATCH: i64 = -1;

/// Which kinds of events a watch does not want.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct EventFilter {
    pub no_put: bool,
    pub no_delete: bool,
}

impl EventFilter {
    pub fn passes(self, delete: bool) -> bool {
        if delete { !self.no_delete } else { !self.no_put }
    }
}
