//! Placement: the ranking of nodes as servers, for the bootstrap and for the reconciler.
//!
//! Servers are spread over zones as evenly as the eligible nodes allow. The best new server is a node in a zone that has no server yet,
//! then a node whose zone is unknown, then a node in a zone that has a server.

use std::cmp::Reverse;

use crate::proto::node::Report;

/// The default of `KV_LEADER_PRIORITY`.
pub(super) const DEFAULT_PRIORITY: u32 = 1;

/// The settings of a node that affect placement.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Placement {
    /// Empty if unknown.
    pub zone: String,
    /// Whether the node may be a server: it is not marked as ineligible, and its disk is not full.
    pub is_eligible: bool,
    /// `KV_LEADER_PRIORITY`. Among nodes in equally crowded zones, the highest priority is preferred.
    pub priority: u32,
}

impl Default for Placement {
    fn default() -> Self {
        Placement { zone: String::new(), is_eligible: true, priority: DEFAULT_PRIORITY }
    }
}

impl From<&Report> for Placement {
    fn from(report: &Report) -> Placement {
        Placement {
            zone: report.zone.clone(),
            is_eligible: !report.is_ineligible && !report.is_disk_full,
            priority: report.leader_priority,
        }
    }
}

impl Placement {
    /// Ranks this node as an addition to `servers`, by the crowding of its zone and then by its priority; a lower rank is better.
    pub fn rank<'a>(&self, servers: impl IntoIterator<Item = &'a Placement>) -> (usize, Reverse<u32>) {
        // Each server in the same zone counts 2, so that an unknown zone (1) ranks between a zone with no server (0) and a zone with one
        // (2).
        let crowding = if self.zone.is_empty() { 1 } else { 2 * servers.into_iter().filter(|server| server.zone == self.zone).count() };
        (crowding, Reverse(self.priority))
    }
}

/// The indexes of a server and of the client that should take its place, if that improves the placement. Among equal improvements the
/// first server is chosen. Only the servers for which `may_move` holds are considered.
pub(super) fn next_move(servers: &[Placement], clients: &[Placement], may_move: impl Fn(usize) -> bool) -> Option<(usize, usize)> {
    let moves = servers.iter().enumerate().filter(|(from, _)| may_move(*from)).filter_map(|(from, server)| {
        let others = || servers.iter().enumerate().filter(move |(other, _)| *other != from).map(|(_, other)| other);
        let (crowding, _) = server.rank(others());

        // Any eligible client may replace an ineligible server. Otherwise both zones must be known, and the client's less crowded.
        let is_better = |client: &Placement| !server.zone.is_empty() && !client.zone.is_empty() && client.rank(others()).0 < crowding;
        let candidates = clients.iter().enumerate().filter(|(_, client)| client.is_eligible && (!server.is_eligible || is_better(client)));
        let (to, _) = candidates.min_by_key(|(_, client)| client.rank(others()))?;

        // An ineligible server moves first, then the one in the most crowded zone, then the one with the lowest priority.
        let order = (server.is_eligible, Reverse(crowding), server.priority);
        Some((order, (from, to)))
    });
    moves.min().map(|(_, chosen)| chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates one node per letter; the letter is the node's zone. `-` means no zone, and a capital letter means an ineligible node.
    fn nodes(zones: &str) -> Vec<Placement> {
        let zone = |letter: char| if letter == '-' { String::new() } else { letter.to_ascii_lowercase().into() };
        zones.chars().map(|letter| Placement { zone: zone(letter), is_eligible: !letter.is_uppercase(), ..Placement::default() }).collect()
    }

    #[test]
    fn servers_move_only_to_improve_the_spread() {
        for (servers, clients, expected) in [
            ("abc", "abcd", None),
            ("aab", "abc", Some((0, 2))),
            ("aab", "ab", None),
            ("aab", "C-", None),
            ("aaa", "ab", Some((0, 1))),
            ("---", "abc", None),
            ("bbaaa", "bc", Some((2, 1))),
            ("aabbc", "c", None),
            ("abC", "-ac", Some((2, 2))),
            ("abC", "a-", Some((2, 1))),
            ("abC", "", None),
        ] {
            assert_eq!(next_move(&nodes(servers), &nodes(clients), |_| true), expected, "{servers} with {clients}");
        }
        assert_eq!(next_move(&nodes("aab"), &nodes("c"), |server| server != 0), Some((1, 0)));
    }

    #[test]
    fn moves_end_at_an_even_spread() {
        let mut servers = nodes("aaaaa");
        let mut clients = nodes("bbbbcccc");
        let mut moves = 0;
        while let Some((from, to)) = next_move(&servers, &clients, |_| true) {
            std::mem::swap(&mut servers[from], &mut clients[to]);
            moves += 1;
        }
        let count = |zone: &str| servers.iter().filter(|server| server.zone == zone).count();
        assert_eq!((moves, ["a", "b", "c"].map(count)), (3, [2, 2, 1]));
    }
}
