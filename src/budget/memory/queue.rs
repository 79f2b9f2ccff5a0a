//! A queue that gives each connection an equal share of bytes.
//!
//! This is fair queueing with a virtual clock, which counts the bytes that each waiting connection has been entitled to so far. A new
//! waiter's place is the clock plus all bytes that its connection now waits for, and the lowest place is served first. So a connection with
//! many waiters delays only its own waiters, and small work overtakes large work. For example, with three connections and the clock at 0:
//!
//! ```text
//! a asks for 10, 10 and 10; b for 15; c for 1      places 10, 20, 30; 15; 1      order c a b a a
//! ```
//!
//! # Invariants
//! - Each waiter that is served advances the clock, and newcomers are placed after the clock. So no waiter starves.
//! - The queue has no length limit of its own. Each waiting call or watch is charged to the memory pool, which refuses further ones when it
//!   runs short.

use std::collections::BTreeMap;

use super::MODEST_BYTES;

/// A waiter's place on the virtual clock, followed by its arrival number, which breaks ties.
pub(super) type Place = (u64, u64);

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// Each waiter with its connection and its bytes.
    waiters: BTreeMap<Place, (u64, usize, T)>,
    /// The bytes that each connection waits for.
    backlogs: BTreeMap<u64, usize>,
    clock: u64,
    arrivals: u64,
    /// The number of waiters that ask for at most `MODEST_BYTES`.
    modest: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue { waiters: BTreeMap::new(), backlogs: BTreeMap::new(), clock: 0, arrivals: 0, modest: 0 }
    }
}

impl<T> FairQueue<T> {
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Whether any waiter is *modest*: it asks for at most [`MODEST_BYTES`].
    pub fn has_modest(&self) -> bool {
        self.modest > 0
    }

    pub fn push(&mut self, connection: u64, bytes: usize, waiter: T) -> Place {
        let backlog = self.backlogs.entry(connection).or_default();
        *backlog += bytes;
        self.arrivals += 1;
        self.modest += usize::from(bytes <= MODEST_BYTES);

        let place = (self.clock + *backlog as u64, self.arrivals);
        self.waiters.insert(place, (connection, bytes, waiter));
        place
    }

    /// Takes the first waiter, with its bytes.
    pub fn pop(&mut self) -> Option<(usize, T)> {
        let (place, (_, bytes, _)) = self.waiters.first_key_value()?;
        // Spread the served bytes evenly over the connections that are waiting.
        self.clock += bytes.div_ceil(self.backlogs.len().max(1)) as u64;
        self.remove(*place)
    }

    pub fn remove(&mut self, place: Place) -> Option<(usize, T)> {
        let (connection, bytes, waiter) = self.waiters.remove(&place)?;
        self.modest -= usize::from(bytes <= MODEST_BYTES);
        match self.backlogs.get_mut(&connection) {
            Some(backlog) if *backlog > bytes => *backlog -= bytes,
            _ => _ = self.backlogs.remove(&connection),
        }
        Some((bytes, waiter))
    }
}
