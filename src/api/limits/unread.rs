//! The memory of responses that clients have not read yet.
//!
//! A client may read as slowly as it likes, or pause. Its responses are counted from when they are encoded until they have left for the
//! socket, and two measures bound their sum:
//!
//! 1. *Back-pressure.* Beyond the limit, a connection gets its responses one at a time, and so do its streams together.
//!    This alone absorbs a burst, such as one large event for a thousand watchers.
//! 2. *Closing.* If that many bytes stay unread for [`SHORTAGE_TIMEOUT`], the connections with most of them are closed, until the rest fit.
//!
//! ```text
//! limit 512 MiB    unread at first    the same bytes 10 s later
//! a                300                  0     reads fast: it stays, although it had the most
//! b                290                290     closed
//! c                250                250     stays: without b, the rest fit
//! d                  1                  1     stays
//! ```
//!
//! With `memory-limit`, one response for each connection may be too many. So these measures begin at half of the memory for responses. Once
//! all of it is used, [no stream](Limits::is_exhausted) produces a message and large reads are refused, and the closing begins sooner.
//! One response may be larger than that memory, and cannot be split. So one [oversized](ConnectionUsage::charge_for) payload at a time
//! counts for only a quarter of it.
//!
//! # Invariants
//! - Until then, a connection waits only while it has unread bytes of the same [`Payload`]. So no connection waits for another one's client,
//!   and no unary call waits for a watch that its client does not read.
//! - The bytes of a gateway call count for its client's connection, and that is the one that is closed.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{ConnectionUsage, Limits};
use crate::telemetry::metrics::CloseReason;
use crate::util::memory::Part;
use crate::util::silence::silence;
use crate::util::sync::lock;

/// Maximum bytes of unread unary responses per connection. Beyond it, the connection's further requests are not read and large responses
/// are not encoded.
pub(in crate::api) const HELD_BYTES_MAX: usize = 8 << 20;

/// How long bytes must stay unread before they count against their connection in a shortage.
pub(in crate::api) const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same while the memory is [exhausted](Limits::is_exhausted), because all other streams then wait.
const EXHAUSTION_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an oversized payload keeps its reduced charge although another connection is closed for lack of memory.
const OVERSIZED_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a stream or connection that waits because of a shortage checks whether other connections have ended it.
pub(in crate::api) const SHORTAGE_RECHECK: Duration = Duration::from_millis(250);

/// A payload up to this size is not counted while the socket is writable. It is about to leave, and counting would slow small requests.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;

/// The memory that a queued payload takes besides its bytes.
const PAYLOAD_OVERHEAD: usize = 256;

/// The kinds of unread bytes, which do not wait for each other.
#[derive(Clone, Copy)]
pub(in crate::api) enum Payload {
    /// The response to a unary call, or a chunk of it.
    Response,
    /// The messages of a stream.
    Message,
    /// The memory in which a stream prepares its next messages.
    Prepared,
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
    prepared: Backlog,
    /// All kinds, including those of the connection's gateway calls.
    total: Mutex<Total>,
}

#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// Notified whenever `bytes` falls, and the number of those times.
    released: Notify,
    releases: AtomicUsize,
}

#[derive(Default)]
struct Total {
    bytes: usize,
    /// The part of `bytes` that was already unread when the current round began. Each look at a shortage begins a round.
    overdue: usize,
    round: u64,
}

impl Unread {
    fn backlog(&self, payload: Payload) -> &Backlog {
        match payload {
            Payload::Response => &self.responses,
            Payload::Message => &self.messages,
            Payload::Prepared => &self.prepared,
        }
    }
}

impl ConnectionUsage {
    /// Whether another payload may be produced.
    pub fn has_room(&self, payload: Payload) -> bool {
        self.fits(payload, matches!(payload, Payload::Response))
    }

    /// Like [`has_room`](Self::has_room). A message that is [prepared](Payload::Prepared) has its memory already, and frees it by leaving.
    pub fn has_room_for_message(&self, is_prepared: bool) -> bool {
        self.fits(Payload::Message, is_prepared)
    }

    /// With `is_exempt`, a connection that holds no payload of this kind may always hold one.
    fn fits(&self, payload: Payload, is_exempt: bool) -> bool {
        match self.unread.backlog(payload).bytes.load(Ordering::Relaxed) {
            0 => is_exempt || !self.limits.is_exhausted(),
            bytes => !(payload.fills_connection(bytes) || self.limits.is_short()),
        }
    }

    /// Whether only a shortage keeps another payload from being produced. Its end wakes no task.
    pub fn waits_for_shortage(&self, payload: Payload) -> bool {
        !self.has_room(payload) && !payload.fills_connection(self.unread.backlog(payload).bytes.load(Ordering::Relaxed))
    }

    /// Waits until another payload may be produced. The caller must [`hold`](Self::hold) it, or finish, within the same poll, because the
    /// next waiter has already been woken.
    pub fn room(&self, payload: Payload) -> impl Future<Output = ()> {
        self.until_fits(payload, matches!(payload, Payload::Response))
    }

    /// Like [`room`](Self::room), for [`has_room_for_message`](Self::has_room_for_message).
    pub fn room_for_message(&self, is_prepared: bool) -> impl Future<Output = ()> {
        self.until_fits(Payload::Message, is_prepared)
    }

    async fn until_fits(&self, payload: Payload, is_exempt: bool) {
        let Backlog { bytes, released, .. } = self.unread.backlog(payload);
        while !self.fits(payload, is_exempt) {
            if payload.fills_connection(bytes.load(Ordering::Relaxed)) {
                released.notified().await;
            } else {
                // A shortage may also begin because the limit shrinks.
                self.limits.shortage.notify_one();
                // The connection's own bytes may stay unread for long after the shortage.
                let _ = tokio::time::timeout(SHORTAGE_RECHECK, released.notified()).await;
            }
        }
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
        let (bytes, oversized) = self.charge_for(payload, bytes);
        self.unread.backlog(payload).bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.limits.memory.add(Part::Responses, bytes) >= self.limits.shortage_bytes() {
            self.limits.shortage.notify_one();
        }
        let mut total = lock(&self.client().unread.total);
        total.bytes += bytes;
        HeldBytes { usage: self.clone(), payload, bytes, round: total.round, _oversized: oversized }
    }

    /// The bytes that a payload counts for. That is less than its size for one oversized payload at a time, for as long as the returned
    /// record lives. Otherwise a single large response would be a shortage, and its reader would be closed at every attempt.
    fn charge_for(self: &Arc<Self>, payload: Payload, bytes: usize) -> (usize, Option<Arc<Oversized>>) {
        let limits = &self.limits;
        if !limits.memory.is_limited() || matches!(payload, Payload::Prepared) || bytes < limits.shortage_bytes() {
            return (bytes, None);
        }

        let mut current = lock(&limits.oversized);
        if current.strong_count() > 0 {
            return (bytes, None);
        }
        let oversized = Arc::new(Oversized { holder: Arc::downgrade(self), since: Instant::now() });
        *current = Arc::downgrade(&oversized);
        (limits.shortage_bytes() / 2, Some(oversized))
    }

    /// Returns the same bytes, which count as unread until their last slice is dropped, even if that is in a buffer of h2 or hyper.
    pub fn counted(self: &Arc<Self>, payload: Payload, bytes: Bytes) -> Bytes {
        let held = self.hold(payload, bytes.len() + PAYLOAD_OVERHEAD);
        Bytes::from_owner(CountedBytes { bytes, _held: held })
    }

    /// Like [`counted`](Self::counted), except for a few bytes on a writable socket.
    pub fn counted_unless_small(self: &Arc<Self>, payload: Payload, bytes: Bytes) -> Bytes {
        if bytes.len() <= UNCOUNTED_BYTES_MAX && !self.is_blocked() { bytes } else { self.counted(payload, bytes) }
    }
}

/// The payload that counts for less than its size.
pub(super) struct Oversized {
    holder: Weak<ConnectionUsage>,
    since: Instant,
}

/// Counts unread bytes until it is dropped.
pub(in crate::api) struct HeldBytes {
    usage: Arc<ConnectionUsage>,
    payload: Payload,
    bytes: usize,
    round: u64,
    _oversized: Option<Arc<Oversized>>,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        let mut total = lock(&self.usage.client().unread.total);
        total.bytes -= self.bytes;
        if self.round < total.round {
            total.overdue -= self.bytes;
        }
        drop(total);

        let backlog = self.usage.unread.backlog(self.payload);
        backlog.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.usage.limits.memory.release(Part::Responses, self.bytes);
        backlog.releases.fetch_add(1, Ordering::Relaxed);
        backlog.released.notify_one();
    }
}

struct CountedBytes {
    bytes: Bytes,
    _held: HeldBytes,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Limits {
    /// The unread bytes at which a shortage begins.
    fn shortage_bytes(&self) -> usize {
        let limit = self.memory.limit(Part::Responses);
        if self.memory.is_limited() { limit / 2 } else { limit }
    }

    fn is_short(&self) -> bool {
        self.memory.used(Part::Responses) >= self.shortage_bytes()
    }

    /// Whether `memory-limit` leaves no room even for one message on each connection.
    pub(in crate::api) fn is_exhausted(&self) -> bool {
        self.memory.is_limited() && self.memory.is_full(Part::Responses)
    }

    /// Ends each lasting shortage by closing connections. Runs until the future is dropped.
    pub(in crate::api) async fn end_shortages(&self) -> Infallible {
        // Listeners share their limits, and the task of one of them is enough.
        let _only_one = self.shortage_task.lock().await;
        loop {
            while !self.is_short() {
                self.shortage.notified().await;
            }

            for connection in self.open_connections() {
                let mut total = lock(&connection.unread.total);
                total.overdue = total.bytes;
                total.round += 1;
            }
            for _ in 0..SHORTAGE_TIMEOUT.as_secs() / EXHAUSTION_TIMEOUT.as_secs() {
                silence(EXHAUSTION_TIMEOUT).await;
                if self.is_exhausted() {
                    break;
                }
            }
            self.close_largest_holders();
        }
    }

    fn close_largest_holders(&self) {
        let overdue = |connection: &ConnectionUsage| lock(&connection.unread.total).overdue;
        let mut holders: Vec<_> = self.open_connections().into_iter().map(|connection| (overdue(&connection), connection)).collect();
        holders.sort_by_key(|(bytes, _)| Reverse(*bytes));

        let mut left: usize = holders.iter().map(|(bytes, _)| bytes).sum();

        // A paused client must not keep the reduced charge from the readers that are closed for lack of it.
        let oversized = lock(&self.oversized).upgrade();
        if left >= self.shortage_bytes()
            && let Some(holder) = oversized.filter(|it| it.since.elapsed() >= OVERSIZED_TIMEOUT).and_then(|it| it.holder.upgrade())
        {
            holder.client().close(CloseReason::UnreadResponses);
        }

        for (bytes, connection) in holders {
            if left < self.shortage_bytes() {
                return;
            }
            connection.close(CloseReason::UnreadResponses);
            left -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::time::sleep;

    use super::*;
    use crate::api::testing::{ClientMemory, MIB, limits};

    fn connections<const N: usize>() -> (Arc<Limits>, [Arc<ConnectionUsage>; N]) {
        let limits = limits();
        let watched = limits.clone();
        tokio::spawn(async move { watched.end_shortages().await });
        let connections = std::array::from_fn(|_| ConnectionUsage::of_host(limits.clone()));
        (limits, connections)
    }

    #[tokio::test(start_paused = true)]
    async fn shortage_closes_the_largest_holder_of_overdue_bytes() {
        let (limits, connections) = connections::<4>();
        let [fast, largest, large, small] = &connections;
        let mut read_soon = fast.hold(Payload::Message, 300 * MIB);
        let _unread = [
            largest.hold(Payload::Message, 90 * MIB),
            largest.for_call().unwrap().hold(Payload::Message, 200 * MIB),
            large.hold(Payload::Response, 250 * MIB),
            small.hold(Payload::Message, MIB),
        ];

        // Progress with other responses does not protect the largest holder.
        for _ in 0..=SHORTAGE_TIMEOUT.as_secs() {
            sleep(Duration::from_secs(1)).await;
            drop(std::mem::replace(&mut read_soon, fast.hold(Payload::Message, 300 * MIB)));
            drop(largest.hold(Payload::Response, MIB));
        }
        assert_eq!(connections.each_ref().map(|connection| connection.closing.is_cancelled()), [false, true, false, false]);
        assert_eq!(limits.closed.counts(), [(CloseReason::UnreadResponses, 1)]);
    }

    /// Whether a connection that holds payloads of these sizes in MiB, of a limit of 16 MiB, is closed within `timeout`.
    async fn is_closed(sizes: &[usize], timeout: Duration) -> bool {
        let mut limits = limits();
        Arc::get_mut(&mut limits).unwrap().memory = Arc::new(ClientMemory::shared(96 * MIB, 0));
        assert_eq!(limits.memory.limit(Part::Responses), 16 * MIB);
        let connection = ConnectionUsage::of_host(limits.clone());
        let _unread: Vec<_> = sizes.iter().map(|size| connection.hold(Payload::Message, size * MIB)).collect();
        let _ = tokio::time::timeout(timeout, limits.end_shortages()).await;
        connection.closing.is_cancelled()
    }

    #[tokio::test(start_paused = true)]
    async fn holder_that_makes_all_streams_wait_is_closed_early() {
        assert!(is_closed(&[1; 16], SHORTAGE_TIMEOUT / 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn holder_that_leaves_room_is_not_closed_early() {
        assert!(!is_closed(&[1; 15], SHORTAGE_TIMEOUT / 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn one_oversized_response_is_no_shortage_but_two_are() {
        assert!(!is_closed(&[40], 3 * SHORTAGE_TIMEOUT).await);
        assert!(is_closed(&[40, 40], SHORTAGE_TIMEOUT / 2).await);
    }

    #[tokio::test(start_paused = true)]
    async fn paused_holder_of_an_oversized_response_gives_way_after_a_while() {
        let mut limits = limits();
        Arc::get_mut(&mut limits).unwrap().memory = Arc::new(ClientMemory::shared(96 * MIB, 0));
        let paused = ConnectionUsage::of_host(limits.clone());
        let _unread = paused.hold(Payload::Message, 40 * MIB);

        for is_overdue in [false, true] {
            let reader = ConnectionUsage::of_host(limits.clone());
            let unread = reader.hold(Payload::Message, 40 * MIB);
            let _ = tokio::time::timeout(SHORTAGE_TIMEOUT / 2, limits.end_shortages()).await;
            assert_eq!(paused.closing.is_cancelled(), is_overdue);

            drop(unread);
            sleep(OVERSIZED_TIMEOUT).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn bursts_beyond_the_limit_close_no_connection() {
        let (limits, [paused, fast]) = connections();
        let _unread = paused.hold(Payload::Message, 100 * MIB);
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
