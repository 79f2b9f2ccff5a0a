//! Counts the memory that clients make a member hold, in [parts](Part) that each have a limit.
//!
//! Without `memory-limit`, each part has a fixed limit. With it, the parts share the memory that the caches and queues leave, in three
//! steps. Each step gets the rest of the previous one, so a growing store or a crowd of idle clients shrinks the buffers:
//!
//! ```text
//! shared memory        228 MiB
//! - State               36          never refused: every member has to apply the log
//! = left for clients   192          Connections may take 4/8 of it, Streams 2/8, and Watches 1/8
//! - those three         96
//! - a third             32          buffers are copied on their way, and an allocator keeps the peak of each thread
//! = left for buffers    64          Requests may take 3/8 of it, Responses 2/8, Events 2/8, and Reads 1/8
//! ```
//!
//! # Invariants
//! - A part never uses the limit of another. So requests that wait for a quorum cannot stop the watches, and idle watches no request.
//! - Clients keep a quarter of the shared memory, however large the state is. The member then exceeds its limit, and health warns.
//!
//! # Caveats
//! - A limit that shrinks takes nothing back: it only refuses further charges.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The estimated memory of a connection with its buffers, and of a stream with a small request and response.
pub(crate) const CONNECTION_BYTES: usize = 32 << 10;
pub(crate) const STREAM_BYTES: usize = 4 << 10;

/// The memory of a watch besides its keys.
const WATCH_BYTES: usize = 768;

/// A use of memory. Each comment gives the behaviour beyond the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The index of keys, and the leases. Health warns.
    State,
    /// A further connection is closed, and a gateway call is refused.
    Connections,
    /// A further stream is refused, and may be retried.
    Streams,
    /// A further watch is canceled.
    Watches,
    /// Requests from their first byte until they are answered. A further one fails with `too many requests`.
    Requests,
    /// Responses that clients have not read. Further ones wait.
    Responses,
    /// Published events in the queues of watches. These watches fall behind, and read the history instead.
    Events,
    /// The results of large reads until they are sent. A further one fails with `too many requests`.
    Reads,
}

const PARTS: usize = Part::Reads as usize + 1;

impl Part {
    /// The limit without `memory-limit`. The number of connections has its own limit.
    fn fixed_limit(self) -> usize {
        match self {
            Part::State | Part::Connections | Part::Reads => usize::MAX,
            Part::Streams => 262_144 * STREAM_BYTES,
            Part::Watches => 256 << 20,
            Part::Requests | Part::Responses | Part::Events => 512 << 20,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Limits {
    Fixed([usize; PARTS]),
    /// `request_bytes` is the least limit of [`Part::Requests`].
    Shared {
        bytes: usize,
        request_bytes: usize,
    },
}

/// The counters of all parts.
#[derive(Debug)]
pub(crate) struct ClientMemory {
    limits: Limits,
    used: [AtomicUsize; PARTS],
    /// Whether a [read](Self::charge_read) counts for less than its size.
    has_reduced_read: AtomicBool,
}

impl Default for ClientMemory {
    fn default() -> Self {
        use Part::{Connections, Events, Reads, Requests, Responses, State, Streams, Watches};
        let limits = [State, Connections, Streams, Watches, Requests, Responses, Events, Reads].map(Part::fixed_limit);
        ClientMemory { limits: Limits::Fixed(limits), used: Default::default(), has_reduced_read: AtomicBool::new(false) }
    }
}

impl ClientMemory {
    /// Parts that share `bytes`. Requests may always take `request_bytes`, so that the largest one can be served.
    pub fn shared(bytes: usize, request_bytes: usize) -> ClientMemory {
        ClientMemory { limits: Limits::Shared { bytes, request_bytes }, used: Default::default(), has_reduced_read: AtomicBool::new(false) }
    }

    /// The fixed limits, except for one part.
    #[cfg(test)]
    pub fn with_limit(part: Part, bytes: usize) -> Arc<ClientMemory> {
        let mut memory = ClientMemory::default();
        if let Limits::Fixed(limits) = &mut memory.limits {
            limits[part as usize] = bytes;
        }
        Arc::new(memory)
    }

    /// The memory that all parts share; `None` without `memory-limit`.
    pub fn shared_bytes(&self) -> Option<usize> {
        match self.limits {
            Limits::Fixed(_) => None,
            Limits::Shared { bytes, .. } => Some(bytes),
        }
    }

    /// Whether `memory-limit` is set.
    pub fn is_limited(&self) -> bool {
        self.shared_bytes().is_some()
    }

    pub fn used(&self, part: Part) -> usize {
        self.used[part as usize].load(Ordering::Relaxed)
    }

    pub fn limit(&self, part: Part) -> usize {
        let (bytes, request_bytes) = match &self.limits {
            Limits::Fixed(limits) => return limits[part as usize],
            Limits::Shared { bytes, request_bytes } => (*bytes, *request_bytes),
        };

        let for_clients = bytes.saturating_sub(self.used(Part::State)).max(bytes / 4);
        let for_buffers = || {
            let idle = self.used(Part::Connections) + self.used(Part::Streams) + self.used(Part::Watches);
            for_clients.saturating_sub(idle).max(for_clients / 8) / 3 * 2
        };
        match part {
            Part::State => bytes - bytes / 4,
            Part::Connections => for_clients / 2,
            Part::Streams => for_clients / 4,
            Part::Watches => for_clients / 8,
            Part::Requests => (for_buffers() / 8 * 3).max(request_bytes),
            Part::Responses | Part::Events => for_buffers() / 4,
            Part::Reads => for_buffers() / 8,
        }
    }

    /// Whether a part has reached its limit.
    pub fn is_full(&self, part: Part) -> bool {
        self.used(part) >= self.limit(part)
    }

    /// Counts `bytes` until they are [released](Self::release), whatever the limit. Returns the part's new total.
    pub fn add(&self, part: Part, bytes: usize) -> usize {
        self.used[part as usize].fetch_add(bytes, Ordering::Relaxed).saturating_add(bytes)
    }

    /// Like [`add`](Self::add), but counts nothing and returns `false` if that would exceed the limit.
    pub fn try_add(&self, part: Part, bytes: usize) -> bool {
        let fits = self.add(part, bytes) <= self.limit(part);
        if !fits {
            self.release(part, bytes);
        }
        fits
    }

    pub fn release(&self, part: Part, bytes: usize) {
        self.used[part as usize].fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Sets the size of the state.
    pub fn set_state(&self, bytes: usize) {
        self.used[Part::State as usize].store(bytes, Ordering::Relaxed);
    }

    /// Counts `bytes` until the result is dropped, whatever the limit.
    pub fn charge(self: &Arc<Self>, part: Part, bytes: usize) -> Charge {
        self.add(part, bytes);
        Charge { memory: self.clone(), part, bytes: AtomicUsize::new(bytes), is_reduced: false }
    }

    /// Like [`charge`](Self::charge); `None` if that would exceed the limit.
    pub fn try_charge(self: &Arc<Self>, part: Part, bytes: usize) -> Option<Charge> {
        self.try_add(part, bytes).then(|| Charge { memory: self.clone(), part, bytes: AtomicUsize::new(bytes), is_reduced: false })
    }

    /// Charges the result of a read. One at a time that would nearly fill the part counts as three quarters of it, so that other reads go
    /// on.
    pub fn charge_read(self: &Arc<Self>, bytes: usize) -> Charge {
        let most = self.limit(Part::Reads) / 4 * 3;
        let is_reduced = bytes > most && !self.has_reduced_read.swap(true, Ordering::Relaxed);
        let mut charge = self.charge(Part::Reads, if is_reduced { most } else { bytes });
        charge.is_reduced = is_reduced;
        charge
    }

    /// Charges a watch whose keys have `key_bytes`. Without `memory-limit` only they count, because the number of watches has its own limit.
    pub fn try_charge_watch(self: &Arc<Self>, key_bytes: usize) -> Option<Charge> {
        self.try_charge(Part::Watches, if self.is_limited() { key_bytes + WATCH_BYTES } else { key_bytes })
    }
}

/// Counts memory until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    memory: Arc<ClientMemory>,
    part: Part,
    bytes: AtomicUsize,
    is_reduced: bool,
}

impl Charge {
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Counts further bytes, whatever the limit.
    pub fn grow(&self, bytes: usize) {
        self.memory.add(self.part, bytes);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.memory.release(self.part, self.bytes());
        if self.is_reduced {
            self.memory.has_reduced_read.store(false, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const BUFFERS: [Part; 4] = [Part::Requests, Part::Responses, Part::Events, Part::Reads];

    #[test]
    fn one_huge_read_leaves_room_for_others() {
        let memory = ClientMemory::with_limit(Part::Reads, 1000);
        let first = memory.charge_read(5000);
        assert!(!memory.is_full(Part::Reads));
        let second = memory.charge_read(5000);
        assert!(memory.is_full(Part::Reads));

        drop((first, second));
        assert_eq!(memory.charge_read(5000).bytes(), 750);
    }

    #[test]
    fn state_and_idle_clients_shrink_the_buffers() {
        let memory = Arc::new(ClientMemory::shared(228 * MIB, MIB));
        memory.set_state(36 * MIB);
        let connections = memory.try_charge(Part::Connections, 96 * MIB).unwrap();
        assert!(memory.try_charge(Part::Connections, 1).is_none());
        assert_eq!(BUFFERS.map(|part| memory.limit(part) / MIB), [24, 16, 16, 8]);

        drop(connections);
        assert_eq!(BUFFERS.map(|part| memory.limit(part) / MIB), [48, 32, 32, 16]);
    }

    #[test]
    fn full_parts_stay_within_the_shared_memory() {
        let memory = ClientMemory::shared(224 * MIB, MIB);
        memory.set_state(32 * MIB);
        for part in [Part::Connections, Part::Streams, Part::Watches].into_iter().chain(BUFFERS) {
            assert!(memory.try_add(part, memory.limit(part)));
        }
        assert_eq!(memory.used.iter().map(|used| used.load(Ordering::Relaxed)).sum::<usize>(), 216 * MIB);
    }

    #[test]
    fn clients_keep_a_share_beside_an_oversized_state() {
        let memory = ClientMemory::shared(160 * MIB, 20 * MIB);
        memory.set_state(1000 * MIB);
        assert!(memory.is_full(Part::State));
        assert_eq!(memory.limit(Part::Connections), 20 * MIB);
        assert_eq!(memory.limit(Part::Requests), 20 * MIB);
    }
}
