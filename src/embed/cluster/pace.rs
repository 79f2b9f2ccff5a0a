//! Slows the polls of healthy clients in a large cluster, so that the servers' load hardly grows with the number of nodes.
//!
//! Servers report how many nodes they know. A client derives a *slowdown* from that, stretches its intervals by it, and stays connected
//! only to the servers that it uses:
//!
//! | interval | up to 32 nodes | 500 nodes |
//! |---|---|---|
//! | probe of the store | 0.5 s | 5 s |
//! | poll of the followed server | 2 s | 10 s |
//! | poll of any other address | 10 s | 160 s |
//! | latency of each server | 2 s | 160 s |
//!
//! The *followed* server is the one that a client polls for changes of the cluster. Slowed clients also align their polls to common
//! [instants](crate::util::timetable::POLL_SLOT), so that a server wakes up once for many of them.
//!
//! # Invariants
//! - A client probes at the full rate while the store is unhealthy, and polls at the full rate while it reaches no server.

use std::time::Duration;

use tokio::time::Interval;

use crate::embed::availability::PROBE_INTERVAL;
use crate::util::timetable::{POLL_SLOT, until_poll_slot};

/// The number of nodes for each step of the slowdown.
const NODES_PER_STEP: u32 = 32;
const SLOWDOWN_MAX: u32 = 32;

/// The longest probe interval. A client may notice an outage up to this much later.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The longest poll interval for the followed server. A client has to learn of a new CA before the CA becomes active.
const FOLLOW_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// The factor by which a node's intervals are stretched.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::embed) struct Slowdown {
    /// The factor minus one.
    pub steps: u32,
}

impl Slowdown {
    pub fn of_cluster(nodes: u32) -> Slowdown {
        Slowdown { steps: nodes.saturating_sub(1) / NODES_PER_STEP }
    }

    /// Whether connections to other servers are closed between their uses.
    pub fn is_sparse(self) -> bool {
        self.steps > 0
    }

    /// Aligns the next tick to a poll slot. Call this right after `ticks` has ticked.
    pub fn align(self, ticks: &mut Interval) {
        if self.is_sparse() {
            ticks.reset_after(ticks.period().saturating_sub(POLL_SLOT) + until_poll_slot());
        }
    }

    pub fn stretch(self, interval: Duration) -> Duration {
        interval * self.steps.saturating_add(1).min(SLOWDOWN_MAX)
    }

    pub fn probe_interval(self) -> Duration {
        self.stretch(PROBE_INTERVAL).min(PROBE_INTERVAL_MAX)
    }

    pub fn follow_interval(self, interval: Duration) -> Duration {
        self.stretch(interval).min(FOLLOW_INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_stretch_with_the_cluster_up_to_their_limits() {
        let seconds = |nodes| {
            let slowdown = Slowdown::of_cluster(nodes);
            let poll = Duration::from_secs(2);
            [slowdown.probe_interval(), slowdown.follow_interval(poll), slowdown.stretch(poll)].map(|interval| interval.as_secs_f64())
        };
        assert_eq!([seconds(0), seconds(32), seconds(33)], [[0.5, 2.0, 2.0], [0.5, 2.0, 2.0], [1.0, 4.0, 4.0]]);
        assert_eq!([seconds(500), seconds(u32::MAX)], [[5.0, 10.0, 32.0], [5.0, 10.0, 64.0]]);
        assert!(!Slowdown::of_cluster(32).is_sparse() && Slowdown::of_cluster(33).is_sparse());
    }
}
