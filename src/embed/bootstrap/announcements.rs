//! Nodes of the cluster that have announced their address to this node: servers that are searching for their peers, and clients that may be
//! promoted.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::paxos::{JOIN_MAX, NodeId, NodeInfo};
use crate::util::sync::lock;

/// Maximum nodes remembered. When full, the node whose last announcement is oldest is evicted.
const NODES_MAX: usize = JOIN_MAX;

/// The last announcement of each node. They are numbered in order of arrival.
#[derive(Default)]
pub(crate) struct Announcements(Mutex<BTreeMap<NodeId, Announcement>>);

struct Announcement {
    number: u64,
    cluster: u128,
    who: NodeInfo,
    is_new: bool,
}

impl Announcements {
    /// Records that a node of a cluster has announced its address.
    pub fn note(&self, cluster: u128, who: NodeInfo) {
        let mut nodes = lock(&self.0);
        let oldest = nodes.iter().min_by_key(|(_, one)| one.number).map(|(&node, _)| node);
        if let Some(oldest) = oldest.filter(|_| nodes.len() >= NODES_MAX && !nodes.contains_key(&who.node)) {
            nodes.remove(&oldest);
        }
        let number = nodes.values().map(|one| one.number).max().map_or(0, |last| last + 1);
        nodes.insert(who.node, Announcement { number, cluster, who, is_new: true });
    }

    /// The nodes of a cluster that have announced themselves since the last call.
    pub fn take_new(&self, cluster: u128) -> Vec<NodeInfo> {
        let mut nodes = lock(&self.0);
        let new = nodes.values_mut().filter(|one| one.is_new && one.cluster == cluster);
        new.map(|one| {
            one.is_new = false;
            one.who.clone()
        })
        .collect()
    }

    /// Returns all remembered nodes of a cluster.
    pub fn of(&self, cluster: u128) -> Vec<NodeInfo> {
        lock(&self.0).values().filter(|one| one.cluster == cluster).map(|one| one.who.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_announcements_are_evicted() {
        let announcements = Announcements::default();
        let who = |node: u128| NodeInfo { node: NodeId(node), name: "n".into(), peer_url: String::new(), client_url: String::new() };
        let most = NODES_MAX as u128;
        (0..most).for_each(|node| announcements.note(7, who(node)));
        announcements.note(7, who(0));
        announcements.note(8, who(most));
        announcements.note(7, who(most + 1));
        // The oldest announcements, from nodes 1 and 2, are forgotten.
        let known: Vec<u128> = announcements.of(7).iter().map(|who| who.node.0).collect();
        assert!(known.iter().copied().eq([0].into_iter().chain(3..most).chain([most + 1])), "{known:?}");
        assert_eq!((announcements.of(8), announcements.take_new(7).len()), (vec![who(most)], known.len()));
        announcements.note(7, who(5));
        assert_eq!(announcements.take_new(7), [who(5)]);
    }
}
