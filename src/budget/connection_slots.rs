//! Divides `max-connections` among the kinds of callers, on all ports of a member together.
//!
//! Each kind has reserved slots. The remaining slots are first come, first served, so that the same limit suits both a member with many
//! clients and a node with many peers. The section "Connections" of `docs/limits.md` has the share of each kind.
//!
//! # Invariants
//! - All kinds together never hold more than the total.
//! - A kind can always get its reserved slots, however many connections the other kinds open.
//! - The kinds that need no credentials also have a maximum: monitoring, and peers without a certificate. Probes (health checks at a full
//!   client port) get only their reserved slots.

use std::sync::{Arc, Mutex};

use crate::util::sync::lock;

/// The smallest total at which every kind has its reserved slots.
pub(crate) const SLOTS_MIN: usize = 64;

/// A kind of caller, which depends mainly on the port that it has connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Client,
    Peer,
    /// A caller on the ports for metrics and health, which are open to anyone.
    Monitoring,
    /// A caller on a node's peer port that lacks the cluster's certificate.
    Uncertified,
    /// A caller on a full client port, which gets one health check.
    Probe,
}

const PORTS: usize = Port::Probe as usize + 1;

/// The open connections of each kind.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    total: usize,
    reserved: [usize; PORTS],
    /// The maximum of each kind.
    most: [usize; PORTS],
    taken: Mutex<[usize; PORTS]>,
}

impl ConnectionSlots {
    /// `total` must be at least [`SLOTS_MIN`].
    pub fn new(total: usize) -> Arc<ConnectionSlots> {
        // In the order of `Port`: clients, peers, monitoring, uncertified callers, probes.
        let few = (total / 64).clamp(4, 64);
        let reserved = [total / 4, (total / 16).max(32), few, few, few];
        let most = [total, total, total / 8, total / 8, few];
        Arc::new(ConnectionSlots { total, reserved, most, taken: Mutex::default() })
    }

    /// Slots for these numbers of clients and probes only.
    #[cfg(test)]
    pub fn for_clients(clients: usize, probes: usize) -> Arc<ConnectionSlots> {
        let slots = [clients, 0, 0, 0, probes];
        Arc::new(ConnectionSlots { total: clients + probes, reserved: slots, most: slots, taken: Mutex::default() })
    }

    pub fn total(&self) -> usize {
        self.total
    }

    /// How many more connections a kind can open now.
    pub fn free(&self, port: Port) -> usize {
        self.free_beside(&lock(&self.taken), port)
    }

    fn free_beside(&self, taken: &[usize; PORTS], port: Port) -> usize {
        let own = port as usize;
        // Each other kind blocks the slots that it holds or its reserved slots, whichever are more.
        let of_others: usize = (0..PORTS).filter(|kind| *kind != own).map(|kind| taken[kind].max(self.reserved[kind])).sum();
        self.total.saturating_sub(of_others).min(self.most[own]).saturating_sub(taken[own])
    }

    /// Takes a slot until the result is dropped; `None` if none is free.
    pub fn take(self: &Arc<Self>, port: Port) -> Option<Slot> {
        let mut taken = lock(&self.taken);
        if self.free_beside(&taken, port) == 0 {
            return None;
        }
        taken[port as usize] += 1;
        Some(Slot { slots: self.clone(), port })
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct Slot {
    slots: Arc<ConnectionSlots>,
    pub port: Port,
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.slots.taken)[self.port as usize] -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [Port; PORTS] = [Port::Client, Port::Peer, Port::Monitoring, Port::Uncertified, Port::Probe];

    fn take_all(slots: &Arc<ConnectionSlots>, port: Port) -> Vec<Slot> {
        std::iter::from_fn(|| slots.take(port)).collect()
    }

    #[test]
    fn a_kind_alone_gets_its_maximum() {
        let slots = ConnectionSlots::new(700);
        assert_eq!(ALL.map(|port| take_all(&slots, port).len()), [627, 495, 87, 87, 10]);
    }

    #[test]
    fn no_kind_takes_the_reserved_slots_of_another() {
        for total in [SLOTS_MIN, 700, 60_000] {
            for first in ALL {
                let slots = ConnectionSlots::new(total);
                let mut taken = take_all(&slots, first);
                for port in ALL.into_iter().filter(|port| *port != first) {
                    let own = take_all(&slots, port);
                    assert!(own.len() >= slots.reserved[port as usize], "{port:?} after {first:?} of {total}");
                    taken.extend(own);
                }
                assert_eq!(taken.len(), total);
            }
        }
    }
}
