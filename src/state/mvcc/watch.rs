//! Watches: event delivery, and catch-up for watchers that fall behind.
//!
//! The [`WatchHub`] knows which ranges are watched. The code that applies Raft's entries [publishes](WatchHub::publish) each commit once.
//! Watchers with the same range and filters form a *group*. The hub finds the groups that the commit matches, and hands each of their
//! watchers a pointer to one shared [`Batch`] of events. The batch is encoded once, and then copied into each stream. A [`Session`] is the
//! receiving side: the watches of one client stream, polled by the task that sends to the client. A watch may ask for each event's
//! *previous pair*: the key-value pair that the event has replaced.
//!
//! | file | purpose |
//! |---|---|
//! | `hub` | ranges, groups of watchers; publishing, at once or in steps |
//! | `events` | the events of one revision, and their encoding |
//! | `queue` | the events queued for one session |
//! | `session` | creating, canceling and polling the watches of a stream |
//! | `answer` | one response, and its size |
//! | `catch_up` | one bounded step of reading the history |
//! | `large_revision` | reading a revision while it is sent |
//! | `lookup` | finding a step's records through the index |
//! | `sampling` | reporting the load of watches to `quorate top` |
//!
//! # Two states
//! A watch is either *synced*, and receives published events, or *behind*, and reads the history from its own `next` revision. A watch
//! starts behind if its start revision is in the past. It falls behind when the session's queue is full. Its queued events are then
//! dropped, since the history has them. A slow client therefore costs the writer only the check for a full queue. The watch becomes synced
//! again once it has read up to the last published revision, which is checked *under the hub's lock*. At that point all earlier events have
//! been read and all later events will be queued, so there are no gaps or duplicates.
//!
//! ```text
//! revisions 7 to 11 are published    the queue takes 7 and 8, but not 9: it drops both, and the watch is behind, with `next` = 7
//! the client resumes reading         the watch reads 7 to 11 from the history; 11 is the last published: synced, with `next` = 12
//! ```
//!
//! # Snapshots
//! When an installed snapshot replaces the store ([`WatchHub::replace`]), every watch falls behind at its current position and continues in
//! the new history. If the new history starts after a watch's position, the watch is canceled as after a compaction. Every other watch
//! receives the same events as it would have without the snapshot. Events that were already read from the old store stay valid,
//! since the new history continues the old one.
//!
//! # The cost of catching up
//! Catch-up proceeds in steps. One step serves the stream's watches that are behind. It visits each *record* (one change of one key in the
//! history) once, and matches the key against the watches as publishing does. It reads a large value in full only if a watch matches.
//!
//! A step stops after 512 records or 256 KiB, which takes 1 to 2 ms when everything comes from disk. Only indivisible work takes longer:
//! - one large value (5 ms per MiB);
//! - one revision with many records;
//! - one extra read for each requested previous pair, up to one response per watch.
//!
//! A member's sessions run their steps on threads that may block ([`Session::reading_elsewhere`]); the runtime only delivers the results.
//! Sessions take turns, so that requests are served in between: see `member/catch_up_queue.rs`.
//!
//! A stream that watches few of the written keys does not visit the other records at all: it [looks up](lookup) the records of its keys in
//! the index. A thousand streams that resume together therefore cost about as much as their events, not a thousand scans.
//!
//! A step also spends time on each of its watches. With more than 512 watches, as when a proxy resumes, the step's limits therefore grow in
//! proportion. One step serves at most 2048 watches; any others are served by later steps, in rotation.
//!
//! A step syncs its watches only if nothing new was published while it ran. With more than 512 watches and steady writes, a step on
//! another thread always returns too late for that. So once only the commits since the previous step are left, such a step runs directly on
//! the thread that polls the session. That is cheap, because those records are few and in memory. If the commits include a *long write*,
//! which may have changed very many keys, the step runs on another thread as usual.
//!
//! While a step is in flight, its watches stay in the *behind* state, and only the step's result advances them; the next step reads the
//! events published in the meantime. A watch that is canceled during the step receives none of the step's events. Each watch has a serial
//! number, which distinguishes the canceled watch from a new one with the same id.
//!
//! # Memory
//! Events are charged to the member's memory for clients. A published batch and its encoding are charged once, however many streams send
//! them. A catch-up step is charged like a [read](crate::budget::memory::Ticket) until its events are sent. A step that outgrows the free
//! memory drops its events, waits for enough memory, and starts over. Synced watches never wait for memory: they fall behind if there is
//! none for their events. A revision whose events are too large to hold is read from the history while it is sent ([`LargeRevision`]).
//!
//! # Invariants
//! A watch receives each matching event exactly once, in revision order. The events of one revision arrive in one response, unless the
//! watch requested fragments. A progress response for revision *r* follows all events up to *r*.
//!
//! # Source
//! The wire behaviour is etcd's: `server/etcdserver/api/v3rpc/watch.go`, `server/storage/mvcc/watchable_store.go`.

mod answer;
mod catch_up;
mod events;
mod hub;
mod large_revision;
mod lookup;
mod queue;
mod sampling;
mod session;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use self::answer::{WatchAnswer, encode_answer};
pub(crate) use self::catch_up::PendingStep;
pub(crate) use self::events::Batch;
pub(crate) use self::hub::{FanOut, WatchHub};
pub(crate) use self::large_revision::{EventSizes, LargeRevision};
pub(super) use self::lookup::SharedLookups;
pub(crate) use self::session::Session;

/// The bounds of queues, responses and steps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchLimits {
    /// Maximum bytes of events queued for one session. Beyond this limit, the watch that would receive the next event falls behind and its
    /// queued events are dropped; it reads them from the history once the client resumes reading.
    pub queue_bytes: usize,
    /// Maximum number of revisions in one response, as in etcd. Further revisions go into the next response.
    pub response_revisions: usize,
    /// Once a response holds this many bytes of events, with their previous pairs, no further revision is added to it. A revision that
    /// exceeds this limit by itself is not split, and gets a response of its own.
    pub response_bytes: usize,
    /// A response with more bytes of events is split if the watch requested fragments.
    pub fragment_bytes: usize,
    /// The maximum number of records, and of bytes, that one catch-up step reads from the history, whether they match a watch or not. Such
    /// a step takes 1 or 2 ms from a cold disk. A step stops only between revisions, so its last revision may exceed these limits.
    pub catch_up_records: usize,
    pub catch_up_bytes: usize,
    /// Maximum number of events that one step collects for all groups of watches together. A step that reaches this number, or
    /// `queue_bytes` of events, in the middle of a revision completes that revision for only some of the matching groups. The other groups
    /// get that revision and all later ones from the next step.
    pub catch_up_events: usize,
    /// Maximum number of index entries that one step visits to find its records. A step whose ranges have more keys scans the history.
    pub lookup_entries: usize,
    /// Maximum number of watches that one catch-up step serves, or that one poll sends periodic progress responses to. The polling thread
    /// visits each of them, which takes a few milliseconds.
    pub step_watches: usize,
}

impl WatchLimits {
    /// Whether a response with `bytes` of events has room for a further revision of `size` bytes. An empty response takes any revision.
    /// Otherwise the two sizes are checked separately, so their sum may exceed `response_bytes`.
    pub fn has_room(&self, bytes: usize, size: usize) -> bool {
        bytes == 0 || (bytes < self.response_bytes && size <= self.response_bytes)
    }
}

/// The production limits. Tests use smaller limits.
pub(crate) const LIMITS: WatchLimits = WatchLimits {
    queue_bytes: 8 << 20,
    response_revisions: 1000,
    response_bytes: 1 << 20,
    fragment_bytes: 2 << 20,
    catch_up_records: 512,
    catch_up_bytes: 256 << 10,
    catch_up_events: 64 << 10,
    lookup_entries: 1 << 20,
    step_watches: 2048,
};

/// Maximum number of watches per server. Beyond this limit a new watch is canceled at once, with a reason.
const WATCHES_MAX: usize = 1_000_000;

/// The reason for refusing a watch beyond that number.
pub(crate) const TOO_MANY_WATCHES: &str = "etcdserver: too many watches";

/// The watch id in responses that are for the whole stream.
pub(crate) const NO_WATCH: i64 = -1;

/// The kinds of events that a watch filters out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct EventFilter {
    pub no_put: bool,
    pub no_delete: bool,
}

impl EventFilter {
    /// Whether an event gets through the filter. `delete` is true for a deletion, and false for a put.
    pub fn passes(self, delete: bool) -> bool {
        if delete { !self.no_delete } else { !self.no_put }
    }
}
