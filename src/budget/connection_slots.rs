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
pub(crate) enum CallerKind {
    Client,
    Peer,
    /// A caller on the ports for metrics and health, which are open to anyone.
    Monitoring,
    /// A caller on a node's peer port that lacks the cluster's certificate.
    Uncertified,
    /// A caller on a full client port, which gets one health check.
    Probe,
}

const KINDS: usize = CallerKind::Probe as usize + 1;

/// The open connections of each kind.
#[derive(Debug)]
pub(crate) struct ConnectionSlots {
    total: usize,
    reserved: [usize; KINDS],
    /// The maximum of each kind.
    most: [usize; KINDS],
    taken: Mutex<[usize; KINDS]>,
}

impl ConnectionSlots {
    /// `total` must be at least [`SLOTS_MIN`].
    pub fn new(total: usize) -> Arc<ConnectionSlots> {
        // In the order of `CallerKind`: clients, peers, monitoring, uncertified callers, probes.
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
    pub fn free(&self, kind: CallerKind) -> usize {
        self.free_beside(&lock(&self.taken), kind)
    }

    fn free_beside(&self, taken: &[usize; KINDS], kind: CallerKind) -> usize {
        let own = kind as usize;
        // Each other kind blocks the slots that it holds or its reserved slots, whichever are more.
        let of_others: usize = (0..KINDS).filter(|other| *other != own).map(|other| taken[other].max(self.reserved[other])).sum();
        self.total.saturating_sub(of_others).min(self.most[own]).saturating_sub(taken[own])
    }

    /// Takes a slot until the result is dropped; `None` if none is free.
    pub fn take(self: &Arc<Self>, kind: CallerKind) -> Option<Slot> {
        let mut taken = lock(&self.taken);
        if self.free_beside(&taken, kind) == 0 {
            return None;
        }
        taken[kind as usize] += 1;
        Some(Slot { slots: self.clone(), kind })
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct Slot {
    slots: Arc<ConnectionSlots>,
    pub kind: CallerKind,
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.slots.taken)[self.kind as usize] -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [CallerKind; KINDS] =
        [CallerKind::Client, CallerKind::Peer, CallerKind::Monitoring, CallerKind::Uncertified, CallerKind::Probe];

    fn take_all(slots: &Arc<ConnectionSlots>, kind: CallerKind) -> Vec<Slot> {
        std::iter::from_fn(|| slots.take(kind)).collect()
    }

    #[test]
    fn a_kind_alone_gets_its_maximum() {
        let slots = ConnectionSlots::new(700);
        assert_eq!(ALL.map(|kind| take_all(&slots, kind).len()), [627, 495, 87, 87, 10]);
    }

    #[test]
    fn no_kind_takes_the_reserved_slots_of_another() {
        for total in [SLOTS_MIN, 700, 60_000] {
            for first in ALL {
                let slots = ConnectionSlots::new(total);
                let mut taken = take_all(&slots, first);
                for kind in ALL.into_iter().filter(|kind| *kind != first) {
                    let own = take_all(&slots, kind);
                    assert!(own.len() >= slots.reserved[kind as usize], "{kind:?} after {first:?} of {total}");
                    taken.extend(own);
                }
                assert_eq!(taken.len(), total);
            }
        }
    }
}
