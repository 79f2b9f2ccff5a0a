//! Responses that clients have not read yet, and the eviction of clients that hold memory without making progress.
//!
//! A client may read as slowly as it likes, or pause. Its responses count against the memory pool, which all clients share, from when they
//! are encoded until they have left for the socket. Once the pool's memory for responses is full, each connection gets one unary response
//! at a time, and one message at a time for all its streams together.
//!
//! There is a *shortage* while work waits for memory, or while the memory for responses or for watch events is full. During a shortage, a
//! connection is *stalled* if its client has made no progress for [`SHORTAGE_TIMEOUT`] in reading a response or in sending a large request.
//! Stalled connections are closed, the largest first, until together they hold less than half of the limit that was reached.
//!
//! Many streams may share one buffer of watch events. Those events count against a stalled connection only once the memory for events has
//! itself been full for [`SHORTAGE_TIMEOUT`].
//!
//! ```text
//! limit 64 MiB    holds
//! a               40       reads slowly: it stays, although it has the most
//! b               30       stalled: closed
//! c               10       stalled: stays, since the remaining stalled connections hold less than half of the limit
//! ```
//!
//! # Invariants
//! - A connection waits here only while it has unread bytes of the same [`Payload`]. So no connection waits for another one's client, and
//!   no unary call waits for a watch that its client does not read.
//! - The JSON gateway calls the server over an in-process connection. The bytes of such a call count for the HTTP client's own connection,
//!   and the HTTP connection is closed if it stalls.
//!
//! # Caveats
//! - Streams share their connection's window and socket, so a large transfer on one stream counts as progress for all.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;

use super::{ConnectionUsage, Counted, Limits};
use crate::budget::memory::{Buffer, Charge, guarded};
use crate::telemetry::metrics::CloseReason;
use crate::util::silence::silence;

/// Maximum bytes of unread unary responses per connection. Beyond it, the connection's further requests are not read and large responses
/// are not encoded.
pub(in crate::api) const HELD_BYTES_MAX: usize = 8 << 20;

/// A client that keeps the server waiting is stalled if it transfers fewer than `PROGRESS_BYTES` within `SHORTAGE_TIMEOUT`.
pub(super) const PROGRESS_BYTES: usize = 1 << 10;
pub(in crate::api) const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of checks per [`SHORTAGE_TIMEOUT`]. A stall is measured in checks rather than in time, so that no client is blamed for a
/// pause of this process.
const STALL_CHECKS: usize = 6;

/// How often a stream or connection that waits because of a shortage checks whether the shortage is over.
pub(in crate::api) const SHORTAGE_RECHECK: Duration = Duration::from_millis(250);

/// A payload up to this size is not counted while the socket is writable. It is about to leave, and counting would slow small requests.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;

/// The memory that a queued payload takes besides its bytes.
const PAYLOAD_OVERHEAD: usize = 256;

/// The two kinds of unread bytes. They are counted separately, so that unread bytes of one kind never hold up the other kind.
#[derive(Clone, Copy)]
pub(in crate::api) enum Payload {
    /// The response to a unary call, or a chunk of it.
    Response,
    /// The messages of a stream.
    Message,
}

impl Payload {
    /// Whether a connection with these unread bytes has reached a limit of its own.
    fn fills_connection(self, bytes: usize) -> bool {
        matches!(self, Payload::Response) && bytes >= HELD_BYTES_MAX
    }
}

/// The unread bytes of one connection.
#[derive(Default)]
pub(super) struct Unread {
    responses: Backlog,
    messages: Backlog,
    /// The number of transfers that are waiting for the client to read or to send.
    awaited: AtomicUsize,
    /// The bytes that such transfers have moved. A check that finds [`PROGRESS_BYTES`] counts that as progress, and resets it.
    moved: AtomicUsize,
    /// The checks in a row that have found the connection without progress.
    idle_checks: AtomicUsize,
    /// The number of streams that are sending from a buffer of shared watch events.
    shared_sends: AtomicUsize,
}

#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// Notified whenever `bytes` falls.
    released: Notify,
    /// How often `bytes` has fallen.
    releases: AtomicUsize,
}

impl Unread {
    fn backlog(&self, payload: Payload) -> &Backlog {
        match payload {
            Payload::Response => &self.responses,
            Payload::Message => &self.messages,
        }
    }
}

impl ConnectionUsage {
    /// Whether another payload may be produced. A connection without unread bytes always has room, so a shortage never stops it entirely.
    pub fn has_room(&self, payload: Payload) -> bool {
        let bytes = self.unread.backlog(payload).bytes.load(Ordering::Relaxed);
        bytes == 0 || !(payload.fills_connection(bytes) || self.limits.memory.is_full(Buffer::Responses))
    }

    /// Whether there is no room only because the pool is short of memory. The end of a shortage wakes no task, so the caller has to poll.
    pub fn waits_for_shortage(&self, payload: Payload) -> bool {
        !self.has_room(payload) && !payload.fills_connection(self.unread.backlog(payload).bytes.load(Ordering::Relaxed))
    }

    /// Waits until another payload may be produced. The room is not reserved, and the next waiter is woken to check for room too. So the
    /// caller must [`hold`](Self::hold) its payload, or finish, before it yields; otherwise both would take the same room.
    pub async fn room(&self, payload: Payload) {
        let Backlog { bytes, released, .. } = self.unread.backlog(payload);
        while !self.has_room(payload) {
            if payload.fills_connection(bytes.load(Ordering::Relaxed)) {
                released.notified().await;
            } else {
                // Wake `end_shortages`, which may not know of this shortage: a shortage can also begin because the limit has shrunk.
                self.limits.memory.shortage.notify_waiters();
                // Poll, because the shortage may end long before this connection releases any bytes.
                let _ = tokio::time::timeout(SHORTAGE_RECHECK, released.notified()).await;
            }
        }
        // A release wakes only one waiter, so pass the wake-up on.
        released.notify_one();
    }

    /// The number of payloads that have left or were dropped so far. It grows as long as the wait for [`room`](Self::room) makes progress.
    pub fn releases(&self, payload: Payload) -> usize {
        self.unread.backlog(payload).releases.load(Ordering::Relaxed)
    }

    /// Awaits the next message of a stream, but polls for it only while there is room. A stream may have been idle since long before a
    /// shortage, so one check beforehand would not do.
    pub async fn with_room<F: Future>(&self, next: F) -> F::Output {
        let mut next = pin!(next);
        loop {
            let polled = poll_fn(|cx| if self.has_room(Payload::Message) { next.as_mut().poll(cx).map(Some) } else { Poll::Ready(None) });
            match polled.await {
                Some(message) => return message,
                None => Box::pin(self.room(Payload::Message)).await,
            }
        }
    }

    /// Counts `bytes` as unread until the guard is dropped.
    pub fn hold(self: &Arc<Self>, payload: Payload, bytes: usize) -> HeldBytes {
        self.unread.backlog(payload).bytes.fetch_add(bytes, Ordering::Relaxed);
        let charge = self.account.charge(Buffer::Responses, bytes);
        if self.limits.memory.is_full(Buffer::Responses) {
            self.limits.memory.shortage.notify_waiters();
        }
        HeldBytes { usage: self.clone(), payload, charge }
    }

    /// Returns the same bytes, which count as unread until their last slice is dropped.
    pub fn counted(self: &Arc<Self>, payload: Payload, bytes: Bytes) -> Bytes {
        let held = self.hold(payload, bytes.len() + PAYLOAD_OVERHEAD);
        guarded(bytes, held)
    }

    /// Like [`counted`](Self::counted), but a small payload is not counted while the socket is writable.
    pub fn counted_unless_small(self: &Arc<Self>, payload: Payload, bytes: Bytes) -> Bytes {
        if bytes.len() <= UNCOUNTED_BYTES_MAX && !self.is_blocked() { bytes } else { self.counted(payload, bytes) }
    }

    /// Records that a transfer waits for the client, until the guard is dropped.
    pub fn await_client(&self) -> Counted<'_> {
        Counted::new(&self.unread.awaited, 1)
    }

    /// Records the progress of a transfer that has waited for the client.
    pub fn note_moved(&self, bytes: usize) {
        self.unread.moved.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Records that a stream sends from a buffer of shared watch events, until the guard is dropped. For a call of the JSON gateway, this
    /// is recorded on the HTTP client's connection.
    pub fn send_shared(&self) -> Counted<'_> {
        Counted::new(&self.client().unread.shared_sends, 1)
    }

    /// Checks for progress. Returns whether the server has waited for the client in vain during each of the last [`STALL_CHECKS`]
    /// intervals. The server waits for the client while the socket is full (`is_blocked`), or a transfer is `awaited`.
    fn check_stalled(&self) -> bool {
        let Unread { awaited, moved, idle_checks, .. } = &self.unread;
        let is_awaited = self.is_blocked() || awaited.load(Ordering::Relaxed) > 0;
        if !is_awaited || moved.load(Ordering::Relaxed) >= PROGRESS_BYTES {
            moved.store(0, Ordering::Relaxed);
            idle_checks.store(0, Ordering::Relaxed);
        }
        is_awaited && idle_checks.fetch_add(1, Ordering::Relaxed) >= STALL_CHECKS
    }
}

/// Counts unread bytes until it is dropped.
pub(in crate::api) struct HeldBytes {
    usage: Arc<ConnectionUsage>,
    payload: Payload,
    charge: Charge,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        let backlog = self.usage.unread.backlog(self.payload);
        backlog.bytes.fetch_sub(self.charge.bytes(), Ordering::Relaxed);
        backlog.releases.fetch_add(1, Ordering::Relaxed);
        backlog.released.notify_one();
    }
}

impl Limits {
    /// Reports each lasting shortage, and closes the stalled connections that cause it. Runs until the future is dropped.
    pub(in crate::api) async fn end_shortages(&self) -> Infallible {
        // Several listeners may share these limits, and each starts this task. Only one needs to run.
        let _only_one = self.shortage_task.lock().await;
        let memory = &self.memory;
        // The number of consecutive checks that have found any shortage, and the number that have found the memory for events full.
        let mut checks = 0;
        let mut event_checks = 0;
        loop {
            // `limit` is the lowest limit that holds up any work. If there is none, there is no shortage: sleep until one begins.
            let shortage = memory.shortage.notified();
            let Some(limit) = memory.scarcest_limit() else {
                checks = 0;
                event_checks = 0;
                shortage.await;
                continue;
            };
            checks += 1;
            event_checks = if memory.is_full(Buffer::Events) { event_checks + 1 } else { 0 };

            let mut stalled = self.open_connections();
            stalled.retain(|connection| connection.check_stalled() && !connection.closing.is_cancelled());
            // Every check updates the connections' stall counts above, but act only once the shortage has lasted for `SHORTAGE_TIMEOUT`.
            if checks > STALL_CHECKS {
                // Log the shortage, and show it in the member's health.
                memory.pressure.record_wait();
                // The stalled connections may together keep less than `tolerated` bytes. Besides its own memory, a connection may hold two
                // kinds of memory jointly with others, which only closing all the holders frees:
                // - Watch events. They count only once the memory for events has been full for `SHORTAGE_TIMEOUT`.
                // - JSON that the gateway has not sent yet, which the pool calls `shared` (unrelated to `shared_sends`, which is about
                //   events). It counts only if its total reaches `tolerated`.
                let event_bytes = if event_checks > STALL_CHECKS { memory.used(Buffer::Events) } else { 0 };
                let tolerated = limit / 2;
                let counts_json = memory.shared() >= tolerated;
                let held = |connection: &ConnectionUsage| {
                    let json = if counts_json { connection.account.held_shared() } else { 0 };
                    // A connection that is sending from a buffer of events may hold any of them, so all count against it.
                    let events = if connection.unread.shared_sends.load(Ordering::Relaxed) > 0 { event_bytes } else { 0 };
                    connection.account.held() + json + events
                };
                close_largest(&stalled, held, tolerated);
            }
            drop(stalled);
            silence(SHORTAGE_TIMEOUT / STALL_CHECKS as u32).await;
        }
    }
}

/// Closes stalled connections, the largest first, until the remaining ones together hold less than `tolerated` bytes.
fn close_largest(stalled: &[Arc<ConnectionUsage>], held: impl Fn(&ConnectionUsage) -> usize, tolerated: usize) {
    let mut holders: Vec<_> = stalled.iter().map(|connection| (held(connection), connection)).collect();
    holders.sort_by_key(|(bytes, _)| Reverse(*bytes));

    let mut left: usize = holders.iter().map(|(bytes, _)| bytes).sum();
    for (bytes, connection) in holders {
        if left < tolerated {
            return;
        }
        connection.close(CloseReason::UnreadResponses);
        left -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::sleep;

    use super::*;
    use crate::api::testing::{MIB, limits};
    use crate::budget::memory::Queued;

    fn connections<const N: usize>() -> (Arc<Limits>, [Arc<ConnectionUsage>; N]) {
        let limits = limits();
        let watched = limits.clone();
        tokio::spawn(async move { watched.end_shortages().await });
        let connections = std::array::from_fn(|_| ConnectionUsage::of_host(limits.clone()));
        (limits, connections)
    }

    #[tokio::test(start_paused = true)]
    async fn shortage_closes_the_largest_stalled_holder() {
        let (limits, connections) = connections::<4>();
        let [reading, largest, large, small] = &connections;
        let _awaited = connections.each_ref().map(|connection| connection.await_client());
        let _unread = [
            reading.hold(Payload::Message, 300 * MIB),
            largest.hold(Payload::Message, 90 * MIB),
            largest.for_call().unwrap().hold(Payload::Message, 200 * MIB),
            large.hold(Payload::Response, 250 * MIB),
            small.hold(Payload::Message, MIB),
        ];

        // Neither a trickle nor other responses protect the largest holder.
        for _ in 0..=SHORTAGE_TIMEOUT.as_secs() {
            sleep(Duration::from_secs(1)).await;
            reading.note_moved(PROGRESS_BYTES);
            largest.note_moved(1);
            drop(largest.hold(Payload::Response, MIB));
        }
        assert_eq!(connections.each_ref().map(|connection| connection.closing.is_cancelled()), [false, true, false, false]);
        assert_eq!(limits.closed.counts(), [(CloseReason::UnreadResponses, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn holder_is_evicted_only_if_it_stalls_while_others_wait() {
        let (limits, [holder, other]) = connections();
        let _held = holder.account.charge(Queued::Reads, 1000 * MIB);
        let wait = async || tokio::time::timeout(3 * SHORTAGE_TIMEOUT, other.account.admit(Queued::Reads, MIB)).await.is_err();

        // The server is still at work for the holder.
        assert!(wait().await);
        assert!(limits.memory.pressure.is_recent());

        let _awaited = holder.await_client();
        sleep(100 * SHORTAGE_TIMEOUT).await;
        assert_eq!(limits.closed.counts(), []);

        assert!(wait().await);
        assert!(holder.closing.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn paused_watcher_is_evicted_only_for_a_shortage_of_events() {
        let (limits, [paused, other]) = connections();
        let _sending = (paused.send_shared(), paused.await_client());
        let events = limits.memory.charge(Buffer::Events, 300 * MIB);
        let _burst = other.hold(Payload::Response, 1000 * MIB);
        sleep(10 * SHORTAGE_TIMEOUT).await;
        assert_eq!(limits.closed.counts(), []);

        events.grow(300 * MIB);
        sleep(2 * SHORTAGE_TIMEOUT).await;
        assert!(paused.closing.is_cancelled());
        assert!(!other.closing.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_beyond_the_limit_close_no_connection() {
        let (limits, [paused, fast]) = connections();
        let _unread = paused.hold(Payload::Message, 100 * MIB);
        let _awaited = paused.await_client();
        for _ in 0..100 {
            let _burst = fast.hold(Payload::Message, 1000 * MIB);
            sleep(SHORTAGE_TIMEOUT / 2).await;
        }
        assert_eq!(limits.closed.counts(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn unread_stream_delays_other_streams_only_during_a_shortage() {
        let (_limits, [connection, other]) = connections();
        let _unread = connection.hold(Payload::Message, 2 * HELD_BYTES_MAX);
        let mut idle = pin!(connection.with_room(sleep(Duration::from_secs(1))));
        assert!(idle.as_mut().now_or_never().is_none());
        assert!(connection.has_room(Payload::Message));

        let burst = other.hold(Payload::Response, 512 * MIB);
        assert!(tokio::time::timeout(Duration::from_secs(2), idle.as_mut()).await.is_err());
        assert!(connection.has_room(Payload::Response));
        assert!(other.has_room(Payload::Message));

        drop(burst);
        tokio::time::timeout(2 * SHORTAGE_RECHECK, idle).await.unwrap();
    }
}
