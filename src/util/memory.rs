//! The pool of memory for clients, and the policy that says who gets it, who waits, and who is refused. It does no I/O.
//!
//! Without `memory-limit` the pool is only very large, so that just the ceiling of each [part](Part) applies. The state comes out of the
//! pool first, and clients have two uses for the rest:
//!
//! - *Standing* memory lasts as long as its client likes, so waiting for it is pointless, and it is [refused](ClientMemory::try_charge).
//!   All its parts count in one sum. Watches are refused first, and short calls last, which is their reserve.
//! - *Buffers* are freed by progress, so large work [waits](Ticket) for them in a [fair queue](queue), before it begins. They get half of
//!   the memory that is left, because they are copied on their way, and an allocator keeps the peak of each thread.
//!
//! ```text
//! pool 164 MiB, state 14, standing 10: buffers get 70
//! lists of 20 MiB    a b c d run, since each found less than 70 in use; e and f wait
//! a get of 20 kB     runs at once: it is small
//! a put of 1 MB      runs at once: uploads always have a quarter of the 70
//! a is sent          e runs
//! ```
//!
//! # Invariants
//! - Work is admitted whenever its kind is below its limit, whatever its size. So the limit is exceeded by one piece of work at most, and
//!   work that is larger than the pool runs too.
//! - A ticket holds nothing while it waits, so waiters cannot block each other. The transport evicts holders that make no progress.
//! - Uploads, reads and events may each use all free buffers, and always a quarter. So writes that wait for a quorum starve no read.
//! - Clients keep a quarter of the pool, however large the state is. The member then exceeds its limit, and health warns.
//!
//! # Caveats
//! - A limit that shrinks takes nothing back.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, oneshot};

use crate::error::Result;
use crate::util::pressure::{Pressure, Refusal};
use crate::util::sync::lock;

mod queue;
#[cfg(test)]
mod tests;
mod ticket;

use queue::FairQueue;
pub(crate) use ticket::{SMALL_BYTES, Ticket};

/// The estimated memory of a connection with its buffers, and of a stream with a small request and response.
pub(crate) const CONNECTION_BYTES: usize = 32 << 10;
pub(crate) const STREAM_BYTES: usize = 4 << 10;

/// The memory of a watch besides its keys.
const WATCH_BYTES: usize = 768;

/// A use of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The index of keys, and the leases. Never refused.
    State,
    /// The room that connections have promised to fast uploads. It shrinks the buffers, but causes no refusal.
    Windows,
    /// Watches, and the calls that may wait for days.
    Idle,
    /// The keys and requests of those.
    Keys,
    Connections,
    /// Small requests until they are answered, and calls that wait for their turn.
    Requests,
    Streams,
    /// Large requests until they are answered. Further ones wait.
    Uploads,
    /// Large reads and catch-up steps until they are sent. Further ones wait while these and the responses reach the limit.
    Reads,
    /// Encoded responses that clients have not read. Beyond the limit, each connection gets its responses one at a time.
    Responses,
    /// Published events, once for all their watches. Beyond the limit, watches read the history instead.
    Events,
    /// A connection's references to buffers that count in another part. They count only in its [`Account`].
    Shared,
}

const STANDING: [Part; 5] = [Part::Idle, Part::Keys, Part::Connections, Part::Requests, Part::Streams];
const QUEUED: [Part; 2] = [Part::Uploads, Part::Reads];

/// The limit of each kind of buffer, however large the pool is.
const BUFFER_BYTES_MAX: usize = 512 << 20;

/// The pool.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    bytes: usize,
    used: [AtomicUsize; Part::Shared as usize + 1],
    lines: [Line; QUEUED.len()],
    accounts: AtomicU64,
    /// Notified when work begins to wait, or finds its buffers used up.
    pub shortage: Notify,
    pub pressure: Pressure,
}

/// The work that waits for one part.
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
        let (used, lines, accounts, shortage, pressure) = Default::default();
        ClientMemory { bytes, used, lines, accounts, shortage, pressure }
    }

    /// The size of the pool.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn used(&self, part: Part) -> usize {
        self.used[part as usize].load(SeqCst)
    }

    /// Whether the state leaves the clients only their least share.
    pub fn is_low(&self) -> bool {
        self.for_clients() == self.bytes / 4
    }

    fn for_clients(&self) -> usize {
        self.bytes.saturating_sub(self.used(Part::State)).max(self.bytes / 4)
    }

    fn standing(&self) -> usize {
        STANDING.iter().map(|part| self.used(*part)).sum()
    }

    /// The further bytes that a standing part may take.
    pub fn room(&self, part: Part) -> usize {
        // The level of all standing memory at which the part is refused, and the ceiling of the part itself.
        let (eighths, ceiling) = match part {
            Part::Windows => (6, self.for_clients() / 4),
            Part::Idle => (6, usize::MAX),
            Part::Keys => (6, 256 << 20),
            Part::Connections => (7, usize::MAX),
            Part::Requests => (7, 512 << 20),
            _ => (8, 262_144 * STREAM_BYTES),
        };
        (self.for_clients() / 8 * eighths).saturating_sub(self.standing()).min(ceiling.saturating_sub(self.used(part)))
    }

    /// The bytes in a kind of buffer. Reads turn into responses, so those are one kind.
    fn buffered(&self, part: Part) -> usize {
        if matches!(part, Part::Reads | Part::Responses) { self.used(Part::Reads) + self.used(Part::Responses) } else { self.used(part) }
    }

    /// The current limit of a kind of buffer.
    pub fn limit(&self, part: Part) -> usize {
        let for_clients = self.for_clients();
        let buffers = for_clients.saturating_sub(self.standing() + self.used(Part::Windows)).max(for_clients / 8) / 2;
        let all = self.buffered(Part::Uploads) + self.buffered(Part::Reads) + self.buffered(Part::Events);
        (buffers + self.buffered(part)).saturating_sub(all).max(buffers / 4).clamp(1, BUFFER_BYTES_MAX)
    }

    /// Whether a buffer has reached its limit. Reads make no response wait, because small calls have those too.
    pub fn is_full(&self, part: Part) -> bool {
        (if part == Part::Responses { self.used(part) } else { self.buffered(part) }) >= self.limit(part)
    }

    fn line(&self, part: Part) -> &Line {
        &self.lines[usize::from(part != Part::Uploads)]
    }

    /// The number of uploads or reads that wait for their turn.
    pub fn waiting(&self, part: Part) -> usize {
        self.line(part).len.load(SeqCst)
    }

    /// The lowest limit that holds up any work; `None` if there is no shortage.
    pub fn scarcest_limit(&self) -> Option<usize> {
        let queued = QUEUED.into_iter().filter(|part| self.waiting(*part) > 0);
        queued.chain([Part::Responses, Part::Events].into_iter().filter(|part| self.is_full(*part))).map(|part| self.limit(part)).min()
    }

    /// Admits the waiters for which there is room.
    fn dispatch(&self) {
        for part in QUEUED {
            let line = self.line(part);
            while self.waiting(part) > 0 && !self.is_full(part) {
                let mut queue = lock(&line.queue);
                let next = if self.is_full(part) { None } else { queue.pop() };
                let Some((bytes, (account, waiter))) = next else { break };
                let charge = account.charge(part, bytes);
                line.len.store(queue.len(), SeqCst);

                // If the waiter has just gone, the charge is dropped here, which takes the lock.
                drop(queue);
                let _ = waiter.send(charge);
            }
        }
    }

    /// Counts `bytes` until they are [released](Self::release), whatever the limit.
    pub fn add(&self, part: Part, bytes: usize) {
        self.used[part as usize].fetch_add(bytes, SeqCst);
    }

    pub fn release(&self, part: Part, bytes: usize) {
        self.used[part as usize].fetch_sub(bytes, SeqCst);
        self.dispatch();
    }

    pub fn set_state(&self, bytes: usize) {
        self.used[Part::State as usize].store(bytes, SeqCst);
        self.dispatch();
    }

    /// Counts `bytes` until the result is dropped, whatever the limit.
    pub fn charge(self: &Arc<Self>, part: Part, bytes: usize) -> Charge {
        self.add(part, bytes);
        Charge { memory: self.clone(), held: None, part, bytes: bytes.into() }
    }

    /// Charges a standing part.
    ///
    /// # Errors
    /// The [refusal](Pressure::refuse), if the part has no room.
    pub fn try_charge(self: &Arc<Self>, part: Part, bytes: usize, reason: Refusal) -> Result<Charge> {
        if bytes <= self.room(part) { Ok(self.charge(part, bytes)) } else { Err(self.pressure.refuse(reason)) }
    }

    /// Like [`try_charge`](Self::try_charge), for a watch whose keys have `key_bytes`.
    pub fn try_charge_watch(self: &Arc<Self>, key_bytes: usize) -> Result<[Charge; 2]> {
        Ok([self.try_charge(Part::Idle, WATCH_BYTES, Refusal::Watches)?, self.try_charge(Part::Keys, key_bytes, Refusal::Watches)?])
    }

    /// Opens the account of a connection.
    pub fn account(self: &Arc<Self>) -> Account {
        Account { memory: self.clone(), id: self.accounts.fetch_add(1, Relaxed), held: Arc::default(), read_overhead: 0 }
    }
}

/// The buffers of one connection, which is the unit of fairness and of eviction.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    pub memory: Arc<ClientMemory>,
    pub id: u64,
    held: Arc<AtomicUsize>,
    /// The memory that each large read takes further along its way, as in the JSON gateway.
    pub read_overhead: usize,
}

impl Account {
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }

    /// Like [`ClientMemory::charge`], for this connection.
    pub fn charge(&self, part: Part, bytes: usize) -> Charge {
        let charge = Charge { memory: self.memory.clone(), held: Some(self.held.clone()), part, bytes: 0.into() };
        charge.grow(bytes);
        charge
    }
}

/// Counts memory until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    memory: Arc<ClientMemory>,
    held: Option<Arc<AtomicUsize>>,
    part: Part,
    bytes: AtomicUsize,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Counts further bytes, whatever the limit.
    pub fn grow(&self, bytes: usize) {
        self.memory.add(self.part, bytes);
        self.bytes.fetch_add(bytes, Relaxed);
        if let Some(held) = &self.held {
            held.fetch_add(bytes, Relaxed);
        }
    }

    /// Counts `bytes` from now on, whatever the limit.
    pub fn resize(&mut self, bytes: usize) {
        let Some(freed) = self.bytes().checked_sub(bytes) else { return self.grow(bytes - self.bytes()) };
        *self.bytes.get_mut() = bytes;
        if let Some(held) = &self.held {
            held.fetch_sub(freed, Relaxed);
        }
        self.memory.release(self.part, freed);
    }

    /// A further charge to the same part, for no connection.
    pub fn another(&self, bytes: usize) -> Charge {
        self.memory.charge(self.part, bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Returns the same bytes, which keep `guard` until their last slice is dropped, even if that is in a buffer of h2 or hyper.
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
