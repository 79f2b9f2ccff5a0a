//! Open lists: the quorum rule for a `JOIN` list whose entries are DNS records, and so change over time.
//!
//! Nodes cannot agree on the size of such a list, so a majority of it means nothing. Instead a proposer needs *every* entry that it knows
//! of, and at least as many nodes as the new cluster will have servers. Two such quorums share an acceptor if the two proposers see at
//! least one record in common, and Paxos needs no more than that.

use std::collections::{BTreeMap, BTreeSet};

use super::{EntryStatus, NodeId, PaxosNode};
use crate::runtime::environment::{Fault, has_planted_bug};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct OpenList {
    /// The entries that need not answer, because they are further addresses of a machine that answers at another entry.
    pub optional: BTreeSet<usize>,
    /// Whether `KV_SERVERS` is `auto`: if three or more nodes are ready, the cluster gets three servers instead of `list.servers`.
    pub is_auto: bool,
}

/// Updates a map that is keyed by the index of an entry. `moved` gives the new index for an old one, or `None` if the entry is gone.
pub(super) fn reindex<T>(map: &mut BTreeMap<usize, T>, moved: &impl Fn(usize) -> Option<usize>) {
    *map = std::mem::take(map).into_iter().filter_map(|(at, value)| Some((moved(at)?, value))).collect();
}

impl PaxosNode {
    /// Replaces the entries of the list, but not its id. `open` is `None` for a fixed list. If the entries have changed, a proposal in
    /// flight is abandoned.
    pub(crate) fn set_entries(&mut self, entries: Vec<String>, open: Option<OpenList>) {
        self.open = open;
        if entries == self.list.entries {
            return;
        }

        // State is kept by an entry's position in the list, so move it to the new positions. `own` is this node's entry, and `own_again`
        // has any other entries that lead to this node. `self.entries` holds each entry's status, and `list.entries` its address.
        let before = std::mem::replace(&mut self.list.entries, entries.clone());
        let moved = |at: usize| entries.iter().position(|entry| Some(entry) == before.get(at));
        self.own = self.own.and_then(moved);
        self.own_again = self.own_again.iter().copied().filter_map(moved).collect();
        reindex(&mut self.entries, &moved);
        self.clusters.reindex(&moved);
        self.policy.reindex(&moved);
        self.proposal = None;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Whether a quorum can do without the entry at this index. Always false for a fixed list.
    pub(crate) fn is_optional(&self, at: usize) -> bool {
        let is_alias = |open: &OpenList| open.optional.contains(&at) || self.own_again.contains(&at);
        self.open.as_ref().is_some_and(|open| is_alias(open) || has_planted_bug(Fault::SilentRecordsIgnored))
    }

    /// The number of servers that a cluster of the ready nodes would have.
    pub(crate) fn servers(&self) -> usize {
        let ready = self.standings().iter().filter(|status| matches!(status, EntryStatus::Own | EntryStatus::Ready(_))).count();
        if self.open.as_ref().is_some_and(|open| open.is_auto) && ready >= 3 { 3 } else { self.list.servers }
    }

    /// Whether the nodes at these entries form a quorum. A node that answers at two entries counts once.
    pub(super) fn is_quorum(&self, nodes: &BTreeMap<usize, NodeId>) -> bool {
        let distinct = nodes.values().collect::<BTreeSet<_>>().len();
        match self.open {
            None => distinct >= self.list.quorum,
            Some(_) => distinct >= self.servers() && (0..self.list.entries.len()).all(|at| nodes.contains_key(&at) || self.is_optional(at)),
        }
    }
}
