//! Decides which *entries* (addresses) of a long `JOIN` list a node greets while it waits for a cluster, and how often. To *greet* is to
//! send `Hello`. Pure logic.
//!
//! If all nodes greeted each other, the cost of waiting would grow with the square of the fleet. But only a proposer has to hear from all
//! entries. And if the list is a *pool* (a DNS name for many machines), a bootstrap needs all entries anyway, so it does not matter which
//! node proposes. So in a large pool the nodes greet the first few entries that answer, and only the nodes at those entries greet every
//! entry and can propose. Greetings also back off while their outcome stays the same.
//!
//! To Paxos, a greeting that is not sent is a lost message, so nothing here affects its safety.

use std::time::Duration;

use tokio::time::Instant;

/// In a pool of up to this many entries, all nodes greet each other.
pub(super) const FULL_MESH_MAX: usize = 16;

/// The number of nodes in a larger pool that greet all entries.
const PROPOSERS: usize = 2;

/// The number of further entries that a node greets before it joins a cluster, to notice a second cluster.
const WITNESSES: usize = 4;

/// The first pause between two greetings. It doubles while their outcome stays the same. No pause exceeds the longest pause (see below).
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// The *stretch* is the factor by which timeouts grow with the list's length. The longest pause is `PAUSE_PER_STEP * (stretch - 1)`, so a
/// short list, with a stretch of 1, has no pause. Paxos trusts an answer for more than twice the longest pause, so answers do not expire
/// between greetings.
const PAUSE_PER_STEP: Duration = Duration::from_millis(600);

/// The outcome of the last request to an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Outcome {
    #[default]
    Unknown,
    Failed,
    /// This node itself has answered.
    Own,
    /// A node without a cluster has answered.
    Unbound,
    /// A node of a cluster has answered.
    Bound,
}

/// The greetings to one entry.
#[derive(Default)]
pub(super) struct Greeting {
    pub outcome: Outcome,
    last: Option<Instant>,
    pause: Duration,
}

impl Greeting {
    /// Records the outcome of a request, and sets the pause before the next greeting.
    pub fn note(&mut self, now: Instant, outcome: Outcome, stretch: u64) {
        let pause = if outcome == self.outcome { 2 * self.pause } else { Duration::ZERO };
        // A short list has a stretch of 1, and so no pause.
        self.pause = pause.max(PAUSE_MIN).min(PAUSE_PER_STEP * (stretch as u32 - 1));
        self.outcome = outcome;
        self.last = Some(now);
    }

    pub fn is_due(&self, now: Instant) -> bool {
        self.last.is_none_or(|last| now >= last + self.pause)
    }
}

/// For each entry of a large pool, whether this node greets it. A proposer greets all entries. Any other node greets the entries up to the
/// last proposer. Once a cluster has answered, it also greets that cluster's entries and a few others. `seed` differs between nodes.
pub(super) fn select(outcomes: &[Outcome], seed: u64) -> Vec<bool> {
    // The proposers are the nodes at the first entries that have not failed. All nodes greet the `leading` entries, which end with the last
    // proposer, and include the failed entries before it.
    let mut working = outcomes.iter().enumerate().filter(|(_, outcome)| **outcome != Outcome::Failed);
    let leading = working.nth(PROPOSERS - 1).map_or(outcomes.len(), |(at, _)| at + 1);
    let is_proposer = outcomes[..leading].contains(&Outcome::Own);

    // Once a cluster has answered, a few more entries are greeted as witnesses, to notice a second cluster. They are evenly spaced, and the
    // seed makes different nodes choose different witnesses.
    let has_cluster = outcomes.contains(&Outcome::Bound);
    let stride = outcomes.len().div_ceil(WITNESSES);
    let is_witness = |at: usize| has_cluster && at % stride == seed as usize % stride;
    (0..outcomes.len()).map(|at| is_proposer || at < leading || is_witness(at) || outcomes[at] == Outcome::Bound).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of entries that all nodes of a pool greet together, while the first `down` nodes are down.
    fn greeted(nodes: usize, down: usize) -> usize {
        let of_node = |own: usize| {
            let mut outcomes = vec![Outcome::Unbound; nodes];
            outcomes[..down].fill(Outcome::Failed);
            outcomes[own] = Outcome::Own;
            select(&outcomes, 0).into_iter().skip(down).filter(|is_greeted| *is_greeted).count()
        };
        (down..nodes).map(of_node).sum()
    }

    #[test]
    fn greetings_grow_linearly_with_the_pool() {
        assert_eq!([greeted(20, 0), greeted(40, 0), greeted(60, 0)], [76, 156, 236]);
        assert_eq!(greeted(60, 20), greeted(40, 0));
    }

    #[test]
    fn greetings_back_off_until_the_outcome_changes() {
        let mut greeting = Greeting::default();
        let mut pause_ms = |outcome, stretch| {
            greeting.note(Instant::now(), outcome, stretch);
            greeting.pause.as_millis()
        };
        assert_eq!([(); 5].map(|()| pause_ms(Outcome::Failed, 3)), [200, 400, 800, 1200, 1200]);
        assert_eq!(pause_ms(Outcome::Unbound, 3), 200);
        assert_eq!(pause_ms(Outcome::Unbound, 1), 0);
    }
}
