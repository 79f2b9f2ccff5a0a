//! Remembers the clients whose promotion has failed, whether the reconciler or an operator requested it.
//!
//! Such a client is skipped for a *backoff*, which doubles with each failure. It is then tried again, because its machine may only have
//! been down. There is no backoff if the client could not be reached, or was never observed as a member. Such a failure still counts, and
//! clients with fewer failures are preferred.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::state::ObservedServer;
use crate::embed::bootstrap::paxos::NodeId;

const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// Maximum failed clients remembered. Beyond this, the client whose backoff expires first is forgotten, with its failures.
const FAILED_MAX: usize = 64;

/// How often the promotion of a client has failed, and for how long the client is not tried again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FailureRecord {
    pub times: u32,
    pub remaining: Duration,
}

#[derive(Default)]
pub(super) struct FailedPromotions {
    /// The nodes that were members at the last observation, but did not vote yet or still lacked the data, by member id.
    waiting: BTreeMap<u64, NodeId>,
    /// The nodes that were promoted since the last observation, and should be members at the next.
    expected: Vec<NodeId>,
    /// How often each client has failed in a row, and until when it is not tried again.
    failed: BTreeMap<NodeId, (u32, Instant)>,
}

impl FailedPromotions {
    /// Compares the membership with the last observation. A promotion has failed if its member does not appear, or disappears before it is
    /// *established*, that is, votes and has the data. An established member's failures are forgotten. The first backoff is twice `unit`.
    pub fn update(&mut self, now: Instant, unit: Duration, servers: &[ObservedServer]) {
        for node in std::mem::take(&mut self.expected) {
            if servers.iter().all(|server| server.node != Some(node)) {
                // No backoff, because the promotion may not have reached the log.
                self.record_failure(now, Duration::ZERO, node);
            }
        }

        for (member, node) in std::mem::take(&mut self.waiting) {
            match servers.iter().find(|server| server.member == member) {
                None => self.record_failure(now, unit, node),
                Some(server) if server.is_established() => drop(self.failed.remove(&node)),
                Some(_) => {}
            }
        }

        let waiting = servers.iter().filter(|server| !server.is_established());
        self.waiting = waiting.filter_map(|server| Some((server.member, server.node?))).collect();
    }

    /// Records that a node was promoted, so that a failure is noticed even if its member comes and goes between two observations.
    pub fn expect(&mut self, node: NodeId) {
        self.expected.push(node);
    }

    /// Counts a failure. The backoff is `unit`, doubled for each failure; a `unit` of zero means no backoff.
    pub fn record_failure(&mut self, now: Instant, unit: Duration, node: NodeId) {
        let times = self.failed.get(&node).map_or(0, |(times, _)| *times).saturating_add(1);
        self.failed.insert(node, (times, now + backoff(times, unit)));
        if self.failed.len() > FAILED_MAX
            && let Some(soonest) = self.failed.iter().min_by_key(|(_, (_, until))| *until).map(|(&node, _)| node)
        {
            self.failed.remove(&soonest);
        }
    }

    pub fn get(&self, now: Instant, node: NodeId) -> FailureRecord {
        let record = |(times, until): &(u32, Instant)| FailureRecord { times: *times, remaining: until.saturating_duration_since(now) };
        self.failed.get(&node).map(record).unwrap_or_default()
    }
}

fn backoff(times: u32, unit: Duration) -> Duration {
    unit.saturating_mul(1 << times.min(16)).min(BACKOFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::super::tests::server;
    use super::*;

    const UNIT: Duration = Duration::from_secs(180);

    #[test]
    fn failed_client_backs_off_exponentially() {
        use super::super::state::Stage::{self, Promoted, Voter};

        let start = Instant::now();
        let mut failures = FailedPromotions::default();
        let mut update = |at: u64, members: &[(u64, Stage)]| {
            let now = start + Duration::from_secs(at);
            let servers: Vec<_> = members.iter().map(|&(id, stage)| ObservedServer { stage, ..server(id) }).collect();
            failures.update(now, UNIT, &servers);
            let FailureRecord { times, remaining } = failures.get(now, NodeId(4));
            (times, remaining.as_secs())
        };
        assert_eq!(update(0, &[(4, Promoted)]), (0, 0));
        assert_eq!(update(300, &[]), (1, 360));
        assert_eq!(update(659, &[(5, Promoted)]), (1, 1));
        assert_eq!(update(660, &[(5, Voter)]), (1, 0));
        for (at, times, remaining) in [(1000, 2, 720), (2000, 3, 1440), (4000, 4, 2880), (8000, 5, 3600), (12_000, 6, 3600)] {
            assert_eq!(update(at, &[(4, Promoted), (5, Voter)]).0, times - 1);
            assert_eq!(update(at, &[(5, Voter)]), (times, remaining), "{at}");
        }
        // The client finally starts. Its failures are forgotten, even if it is removed later.
        update(16_000, &[(4, Promoted)]);
        assert_eq!(update(16_001, &[(4, Voter)]), (0, 0));
        assert_eq!(update(16_002, &[]), (0, 0));
        update(16_003, &[(4, Promoted)]);
        assert_eq!(update(16_004, &[]), (1, 360));
    }

    #[test]
    fn clients_and_backoffs_are_bounded() {
        let mut failures = FailedPromotions::default();
        (100..200).for_each(|node| failures.record_failure(Instant::now(), UNIT, NodeId(node)));
        assert_eq!(failures.failed.len(), FAILED_MAX);
        assert_eq!([backoff(1, Duration::from_secs(7200)), backoff(9, Duration::MAX)], [BACKOFF_MAX; 2]);
        assert_eq!(backoff(u32::MAX, Duration::from_millis(1)), Duration::from_millis(65_536));
    }
}
