//! The memory pool for clients, and the policy that decides which work is admitted, which waits, and which is refused. It does no I/O.
//!
//! Each use of memory is a [*part*](Part) of the pool, and has its own counter. The pool's size follows from `memory-limit`. Without that
//! setting the pool is practically unlimited, and only the fixed maximum of each part applies.
//!
//! The state (keys and leases) is subtracted from the pool first. Clients use the rest in two ways:
//!
//! - *Standing* memory is held for as long as the client likes, so waiting for it is pointless: when it runs short, new work is
//!   [refused](ClientMemory::try_charge). All standing parts count in one sum, but each part has its own threshold for that sum, beyond
//!   which it is refused. Watches are refused first and short calls last, so short calls still work when watches have taken all that they
//!   may.
//! - *Buffers* are the parts for uploads, reads, responses and the like. They are freed as work completes, so large work [waits](Ticket)
//!   for them in a [fair queue](queue) before it begins. Standing memory and an allowance for busy connections are subtracted first, and
//!   the buffers get half of the remainder. They get only half because their data is copied on its way, and because the allocator keeps
//!   each thread's peak.
//!
//! Data may move from one buffer to another: a read turns into a response, for example. So a limit applies not to one buffer, but to its
//! [*kind*](Buffer::kind): the buffer together with those that its data moves on to. Kinds overlap: the results of writes also turn into
//! responses, so unread responses count towards both reads and results.
//!
//! Work waits only for the [`Queued`] buffers; the others hold the output of admitted work, such as responses. A [`Charge`] counts memory
//! in a part until it is dropped, and an [`Account`] sums the charges of one connection.
//!
//! ```text
//! pool 164 MiB, state 14, watches 10: buffers get (164 - 14 - 10) / 2 = 70
//! six lists a..f of 20 MiB each: a to d run, since less than 70 was in use when each arrived; e and f wait
//! a get of 20 kB           runs at once: it is small
//! a put of 1 MB            runs at once: uploads always have a quarter of the 70
//! list a has been sent     e runs, since only 60 is in use
//! ```
//!
//! # Invariants
//! - Each kind of buffer may use all buffer memory that the other kinds leave free, and at least a quarter of the total. So
//!   writes that wait for a quorum cannot starve reads, and large reads cannot starve writes. Small work, such as a get, never waits.
//! - Work of any size is admitted while its kind uses less than this share, which is the kind's *limit*. So a kind exceeds its limit by at
//!   most one piece of work, plus a [reserve](MODEST_BYTES) for work of modest size. Even work that is larger than the pool runs, unless it
//!   would exceed the [`ceiling`], at which the process would be killed.
//! - A call takes its buffers in a fixed order: first for its upload, then for its read or the result of its write, and last for the
//!   conversion to JSON. It never waits for a kind that it holds, or for an earlier kind, so waiting cannot deadlock. The transport closes
//!   connections that hold buffers and make no progress.
//! - Clients keep a quarter of the pool, however large the state is. If the state takes more than the rest, the member exceeds
//!   `memory-limit`, and its status shows a warning.
//!
//! # Caveats
//! - When a limit shrinks, memory that was already granted is not revoked.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, oneshot};

use crate::budget::pressure::{Pressure, Refusal};
use crate::error::Result;
use crate::util::sync::lock;

mod ceiling;
mod parts;
mod queue;
#[cfg(test)]
mod tests;
mod ticket;

pub(crate) use ceiling::Ceiling;
pub(crate) use parts::{Buffer, Part, Queued, Standing};
use queue::FairQueue;
pub(crate) use ticket::{SMALL_BYTES, Ticket};

/// The estimated memory of a connection with its buffers, and of a stream with a small request and response.
pub(crate) const CONNECTION_BYTES: usize = 32 << 10;
pub(crate) const STREAM_BYTES: usize = 4 << 10;

/// The memory of a watch besides its keys.
const WATCH_BYTES: usize = 768;

/// Work up to this size is *modest*. It may exceed the limit of its kind by an eighth, the *reserve*, so that many slow transfers do not
/// hold it up. Modest work overtakes only larger work: once other modest work is waiting, it queues like any work.
const MODEST_BYTES: usize = 256 << 10;

/// The upper bound on the limit of each kind of buffer, however large the pool is.
const BUFFER_BYTES_MAX: usize = 512 << 20;

/// Memory counts as low once the state has reached this [fraction](Ceiling::fill) of its *bound*, the most that the [`ceiling`] lets the
/// state take.
const LOW_FILL: f64 = 0.8;

/// Maximum memory for the large headers of one connection or call.
pub(crate) const HEADER_BYTES_MAX: usize = 256 << 20;

/// The pool.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    bytes: usize,
    pub ceiling: Option<Ceiling>,
    used: [AtomicUsize; Part::COUNT],
    lines: [Line; Queued::ALL.len()],
    /// The id of the next [`Account`].
    accounts: AtomicU64,
    /// The size of the data that several connections share, such as one JSON response that goes to many watches.
    shared: Arc<AtomicUsize>,
    /// Notified when work begins to wait, or finds its buffers used up.
    pub shortage: Notify,
    pub pressure: Pressure,
}

/// The waiting line of one [`Queued`] buffer. Each waiter is an account, and a channel on which it receives its charge.
#[derive(Debug, Default)]
struct Line {
    queue: Mutex<FairQueue<(Account, oneshot::Sender<Charge>)>>,
    /// The queue's length, so that a release usually needs no lock.
    len: AtomicUsize,
}

impl Default for ClientMemory {
    fn default() -> Self {
        ClientMemory::new(usize::MAX)
    }
}

impl ClientMemory {
    pub fn new(bytes: usize) -> ClientMemory {
        let (used, lines, accounts, shared, shortage, pressure) = Default::default();
        ClientMemory { bytes, ceiling: None, used, lines, accounts, shared, shortage, pressure }
    }

    pub fn with_ceiling(self, ceiling: Option<Ceiling>) -> ClientMemory {
        ClientMemory { ceiling, ..self }
    }

    /// The size of the pool.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn used(&self, part: impl Into<Part>) -> usize {
        self.used[part.into().index()].load(SeqCst)
    }

    /// Whether the state leaves the clients only their minimum share of the pool, or is near its bound.
    pub fn is_low(&self) -> bool {
        self.for_clients() == self.bytes / 4 || self.ceiling.as_ref().is_some_and(|ceiling| ceiling.fill() >= LOW_FILL)
    }

    /// The clients' share: the pool without the state, but at least a quarter of the pool.
    fn for_clients(&self) -> usize {
        self.bytes.saturating_sub(self.used(Part::State)).max(self.bytes / 4)
    }

    pub fn total(&self, parts: &[impl Into<Part> + Copy]) -> usize {
        parts.iter().map(|part| self.used(*part)).sum()
    }

    fn total_of_buffers(&self) -> usize {
        self.total(&Queued::ALL) + self.total(&Buffer::UNQUEUED)
    }

    /// How many more bytes a standing part may take.
    pub fn room(&self, part: Standing) -> usize {
        // Each part is refused once all standing memory reaches its threshold, in sixteenths of the clients' share, or once the part itself
        // reaches its maximum.
        let (sixteenths, bytes_max) = match part {
            // `Idle` is for watches and for calls that may wait for days, such as Lock; `Keys` is for their keys and requests.
            Standing::Idle => (12, usize::MAX),
            Standing::Keys => (12, 256 << 20),
            // Calls that wait in the queue of a buffer.
            Standing::Waiters => (13, BUFFER_BYTES_MAX.min(self.for_clients() / 2)),
            Standing::Connections => (14, usize::MAX),
            Standing::Requests => (15, BUFFER_BYTES_MAX),
            Standing::Streams => (16, 262_144 * STREAM_BYTES),
        };
        self.room_below(sixteenths).min(bytes_max.saturating_sub(self.used(part)))
    }

    /// How many more bytes of flow-control window the connections may grant to fast uploads.
    pub fn room_for_windows(&self) -> usize {
        self.room_below(12).min((self.for_clients() / 4).saturating_sub(self.used(Part::Windows)))
    }

    /// The bytes that are left until the sum of all standing memory reaches `sixteenths` / 16 of the clients' share.
    fn room_below(&self, sixteenths: usize) -> usize {
        (self.for_clients() / 16 * sixteenths).saturating_sub(self.total(&Standing::ALL))
    }

    /// The memory for all buffers together: half of the clients' share that remains after standing memory and an allowance for busy
    /// connections. That remainder counts as at least an eighth of the share.
    fn for_buffers(&self) -> usize {
        let for_clients = self.for_clients();
        // A busy connection outgrows its estimate, because h2 keeps the allocations for its largest frames. The allowance for this growth
        // leaves less for the buffers, but causes no refusal.
        let growth = self.used(Standing::Connections) / 2 + self.used(Part::Windows);
        for_clients.saturating_sub(self.total(&Standing::ALL) + growth).max(for_clients / 8) / 2
    }

    /// The memory in all buffers that count towards the limit of `part`.
    fn used_by_kind(&self, part: impl Into<Buffer>) -> usize {
        self.total(part.into().kind())
    }

    /// The current limit of a kind of buffer: the buffer memory that the other kinds leave free, but at least a quarter of the total.
    pub fn limit(&self, part: impl Into<Buffer>) -> usize {
        let buffers = self.for_buffers();
        // `buffers` minus the use of the other kinds, which is the use of all buffers minus that of this kind.
        let left_by_others = (buffers + self.used_by_kind(part)).saturating_sub(self.total_of_buffers());
        left_by_others.max(buffers / 4).clamp(1, BUFFER_BYTES_MAX)
    }

    /// Whether a buffer has reached its limit. `Responses` counts only its own bytes here: small calls have responses too, and must not
    /// wait because of large reads.
    pub fn is_full(&self, part: impl Into<Buffer>) -> bool {
        let part = part.into();
        let used = if part == Buffer::Responses { self.used(part) } else { self.used_by_kind(part) };
        used >= self.limit(part)
    }

    /// Whether work of this size fits the [reserve](MODEST_BYTES).
    fn has_reserve_for(&self, part: Queued, bytes: usize) -> bool {
        let limit = self.limit(part);
        bytes <= MODEST_BYTES && self.used_by_kind(part) + bytes <= limit + limit / 8
    }

    fn line(&self, part: Queued) -> &Line {
        &self.lines[part as usize]
    }

    /// The number of waiters for a part.
    pub fn waiting(&self, part: Queued) -> usize {
        self.line(part).len.load(SeqCst)
    }

    /// The lowest limit among the buffers that currently hold up work; `None` if there is no shortage.
    pub fn scarcest_limit(&self) -> Option<usize> {
        let awaited = Queued::ALL.into_iter().filter(|part| self.waiting(*part) > 0).map(Buffer::Queued);
        // These two have no queue, but slow their clients when full: responses go out one at a time, and watches read from the history.
        let full = [Buffer::Responses, Buffer::Events].into_iter().filter(|part| self.is_full(*part));
        awaited.chain(full).map(|part| self.limit(part)).min()
    }

    /// Admits the waiters for which there is room.
    fn dispatch(&self) {
        for part in Queued::ALL {
            let line = self.line(part);
            while self.waiting(part) > 0 && !self.is_full(part) {
                let mut queue = lock(&line.queue);
                // Check again under the lock, because another thread may have admitted work meanwhile.
                let next = if self.is_full(part) { None } else { queue.pop() };
                let Some((bytes, (account, waiter))) = next else { break };
                let charge = account.charge(part, bytes);
                line.len.store(queue.len(), SeqCst);

                // Unlock before sending. If the waiter has just gone, `send` drops the charge, which calls `dispatch` and takes this lock
                // again.
                drop(queue);
                let _ = waiter.send(charge);
            }
        }
    }

    /// Counts `bytes` until they are [released](Self::release), even beyond the limit.
    pub fn add(&self, part: impl Into<Part>, bytes: usize) {
        self.used[part.into().index()].fetch_add(bytes, SeqCst);
    }

    pub fn release(&self, part: impl Into<Part>, bytes: usize) {
        self.used[part.into().index()].fetch_sub(bytes, SeqCst);
        self.dispatch();
    }

    /// Records the memory of the state; 0 once the member has stopped.
    pub fn set_state(&self, bytes: usize) {
        self.used[Part::State.index()].store(bytes, SeqCst);
        // A running member reports its memory need to the ceiling itself. A stopped member no longer does, so reset that need here.
        if let Some(ceiling) = self.ceiling.as_ref().filter(|_| bytes == 0) {
            ceiling.set_needed(0, 0);
        }
        self.dispatch();
    }

    /// Counts `bytes` until the result is dropped, even beyond the limit.
    pub fn charge(self: &Arc<Self>, part: impl Into<Part>, bytes: usize) -> Charge {
        let part = part.into();
        self.add(part, bytes);
        Charge { memory: self.clone(), held: None, part, bytes: bytes.into() }
    }

    /// Like [`charge`](Self::charge), for memory that connections [hold together](Account::hold_shared).
    #[cfg(feature = "gateway")]
    pub fn charge_shared(self: &Arc<Self>, part: Queued, bytes: usize) -> Charge {
        let charge = Charge { memory: self.clone(), held: Some(self.shared.clone()), part: part.into(), bytes: 0.into() };
        charge.grow(bytes);
        charge
    }

    /// The memory that connections hold together, counted once.
    pub fn shared(&self) -> usize {
        self.shared.load(Relaxed)
    }

    /// Charges a standing part.
    ///
    /// # Errors
    /// The [refusal](Pressure::refuse), if the part has no room.
    pub fn try_charge(self: &Arc<Self>, part: Standing, bytes: usize, reason: Refusal) -> Result<Charge> {
        if bytes <= self.room(part) { Ok(self.charge(part, bytes)) } else { Err(self.pressure.refuse(reason)) }
    }

    /// Like [`try_charge`](Self::try_charge), for a watch whose keys have `key_bytes`.
    pub fn try_charge_watch(self: &Arc<Self>, key_bytes: usize) -> Result<[Charge; 2]> {
        Ok([self.try_charge(Standing::Idle, WATCH_BYTES, Refusal::Watches)?, self.try_charge(Standing::Keys, key_bytes, Refusal::Watches)?])
    }

    /// Opens the account of a connection.
    pub fn account(self: &Arc<Self>) -> Account {
        Account {
            memory: self.clone(),
            id: self.accounts.fetch_add(1, Relaxed),
            held: Arc::default(),
            held_shared: Arc::default(),
            read_overhead: 0,
        }
    }
}

/// Tracks the buffers of one connection. The fair queues give each account an equal share. In a lasting shortage, the server *evicts*
/// (closes) the stalled connections whose accounts hold the most.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    pub memory: Arc<ClientMemory>,
    pub id: u64,
    held: Arc<AtomicUsize>,
    held_shared: Arc<AtomicUsize>,
    /// Extra memory that each large read of this connection needs later, for example in the JSON gateway.
    pub read_overhead: usize,
}

impl Account {
    /// The bytes that are charged to this connection alone.
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// The part of the [shared](ClientMemory::shared) memory that this connection keeps from being freed.
    pub fn held_shared(&self) -> usize {
        self.held_shared.load(Relaxed)
    }

    /// Like [`ClientMemory::charge`], for this connection.
    pub fn charge(&self, part: impl Into<Part>, bytes: usize) -> Charge {
        let charge = Charge { memory: self.memory.clone(), held: Some(self.held.clone()), part: part.into(), bytes: 0.into() };
        charge.grow(bytes);
        charge
    }

    /// Attributes shared memory to this connection, without charging the pool again.
    #[cfg(feature = "gateway")]
    pub fn hold_shared(&self, bytes: usize) -> Holding {
        self.held_shared.fetch_add(bytes, Relaxed);
        Holding { held: self.held_shared.clone(), bytes }
    }
}

/// Counts shared memory for one of its holders, until it is dropped.
#[cfg(feature = "gateway")]
pub(crate) struct Holding {
    held: Arc<AtomicUsize>,
    bytes: usize,
}

#[cfg(feature = "gateway")]
impl Drop for Holding {
    fn drop(&mut self) {
        self.held.fetch_sub(self.bytes, Relaxed);
    }
}

/// Counts memory until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    memory: Arc<ClientMemory>,
    /// The counter of the connection, or of the shared memory, to which the bytes are attributed as well.
    held: Option<Arc<AtomicUsize>>,
    part: Part,
    bytes: AtomicUsize,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Adds `bytes` to the charge, even beyond the limit.
    pub fn grow(&self, bytes: usize) {
        self.memory.add(self.part, bytes);
        self.bytes.fetch_add(bytes, Relaxed);
        if let Some(held) = &self.held {
            held.fetch_add(bytes, Relaxed);
        }
    }

    /// Sets the charge to `bytes`, even beyond the limit.
    pub fn resize(&mut self, bytes: usize) {
        let Some(freed) = self.bytes().checked_sub(bytes) else { return self.grow(bytes - self.bytes()) };
        *self.bytes.get_mut() = bytes;
        if let Some(held) = &self.held {
            held.fetch_sub(freed, Relaxed);
        }
        self.memory.release(self.part, freed);
    }

    /// Resizes a charge for [headers](Part::Headers). Returns whether the headers are acceptable. A small charge always is; "small" grows
    /// with the pool, from 256 KiB to 4 MiB. A larger charge must be within [`HEADER_BYTES_MAX`], and the headers of all connections
    /// together must fit into a quarter of the pool and into [`BUFFER_BYTES_MAX`].
    pub fn resize_headers(&mut self, bytes: usize) -> bool {
        self.resize(bytes);
        let pool = self.memory.bytes;
        let is_small = bytes <= (pool / 4096).clamp(256 << 10, 4 << 20);
        is_small || (bytes <= HEADER_BYTES_MAX && self.memory.used(Part::Headers) <= BUFFER_BYTES_MAX.min(pool / 4))
    }

    /// Detaches the charge from its connection; the pool still counts it. Use this for memory that the server's own work holds. The
    /// connection is not evicted because of such memory.
    pub fn unattributed(mut self) -> Charge {
        if let Some(held) = self.held.take() {
            held.fetch_sub(self.bytes(), Relaxed);
        }
        self
    }

    pub fn pool(&self) -> &ClientMemory {
        &self.memory
    }

    /// Another charge to the same part, not attributed to any connection.
    pub fn another(&self, bytes: usize) -> Charge {
        self.memory.charge(self.part, bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Wraps `bytes` so that `guard` lives until the last slice of them is dropped, even if that slice is in a buffer of h2 or hyper.
pub(crate) fn guarded(bytes: bytes::Bytes, guard: impl Send + 'static) -> bytes::Bytes {
    struct Guarded<G> {
        bytes: bytes::Bytes,
        _guard: G,
    }

    impl<G> AsRef<[u8]> for Guarded<G> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    bytes::Bytes::from_owner(Guarded { bytes, _guard: guard })
}
