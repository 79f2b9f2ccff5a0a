//! Decides whether a bootstrap waits, starts empty or restores, and which node restores. Each node with a backup store reports its
//! *source*: the latest state in its backup store. Pure logic; `recovery::self_restore` does the work.
//!
//! | reports from the nodes that are listed in `JOIN`, and that answer | outcome |
//! |---|---|
//! | a *doubt* (a reason to wait), or different histories | all wait |
//! | no backup | an empty cluster |
//! | backups of one history | an eligible node with that state and `KV_RESTORE=auto` restores it, and only its proposals are supported |
//! | such backups, but no such node | all wait |
//!
//! Nodes may disagree for a moment, and two may restore. That wastes work, but Paxos still chooses only one cluster.

use std::cmp::Reverse;

use super::paxos::{Decision, Mandate, NodeInfo};
use crate::backup::backups_exist;
use crate::proto::node::RestoreReport;
use crate::telemetry::status::format::argument;

/// A node's own progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalRestore {
    /// `None` unless the node has a backup store, and may bootstrap.
    pub report: Option<RestoreReport>,
    /// The restored cluster that is complete on this node's disk, and has the store's latest state.
    pub staged: Option<Decision>,
}

impl LocalRestore {
    /// The state before the store has answered.
    pub fn checking() -> LocalRestore {
        let report = RestoreReport { doubt: "the backup store has not answered yet".into(), ..RestoreReport::default() };
        LocalRestore { report: Some(report), staged: None }
    }
}

/// The work that the bootstrap needs from this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RestoreTask {
    /// None, because the node takes part in no bootstrap. It does not access the store.
    #[default]
    Idle,
    /// Report on the store. The report passes on `may_build`: whether this node can be chosen to restore.
    Survey { may_build: bool },
    /// Restore a cluster that is to have this many servers.
    Build { servers: usize },
}

/// A listed node that is ready to bootstrap, and has a backup store.
pub(super) struct Participant<'a> {
    pub who: NodeInfo,
    pub report: &'a RestoreReport,
}

/// How the cluster starts. `Wait` has the reason, and the `builder` is the node that restores.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum InitialState {
    #[default]
    Empty,
    Wait(String),
    Restore {
        builder: NodeInfo,
        revision: i64,
    },
}

impl InitialState {
    /// The initial state that follows from the participants' reports. The choice of the builder does not depend on their order.
    pub fn of(participants: &[Participant<'_>]) -> InitialState {
        if let Some(node) = participants.iter().find(|node| !node.report.doubt.is_empty()) {
            return InitialState::Wait(format!("node {} waits: {}", node.who.name, node.report.doubt));
        }

        // The sources may differ if each node uses a local directory as its backup store.
        let sources = || participants.iter().filter_map(|node| Some((node, node.report.source?)));
        let Some((holder, latest)) = sources().max_by_key(|(_, source)| source.index) else { return InitialState::Empty };
        let by_hand = |store: &str| format!("run `quorate restore {} --latest --node --rejoin`", argument(store, "STORE"));
        let store = &holder.report.store;
        let holder = &holder.who.name;
        if let Some((other, _)) = sources().find(|(_, source)| (source.cluster, source.timeline) != (latest.cluster, latest.timeline)) {
            return InitialState::Wait(format!(
                "the stores of nodes {holder} and {} have different histories; stop the node with the right one, {} there, and start it",
                other.who.name,
                by_hand(if other.report.store == *store { store } else { "" })
            ));
        }

        // Prefer a node that is already restoring, and then the node with the fewest failed attempts.
        let able = sources().filter(|(node, source)| node.report.may_build && source.index == latest.index);
        match able.min_by_key(|(node, _)| (Reverse(node.report.is_building), node.report.failures, node.who.node)) {
            Some((builder, _)) => InitialState::Restore { builder: builder.who.clone(), revision: latest.revision },
            None => {
                let remedy = format!(
                    "stop node {holder}, {} there, and start it; or set KV_RESTORE=auto on it, if it is eligible (KV_ELIGIBLE) and \
                     reaches itself at JOIN",
                    by_hand(store)
                );
                InitialState::Wait(backups_exist(latest.revision, &remedy))
            }
        }
    }

    /// The proposals that the node `me` may make and support. The builder may propose only `staged`, the cluster that it has restored, and
    /// nothing until it has one.
    pub fn mandate(&self, me: &NodeInfo, staged: Option<&Decision>) -> Mandate {
        match self {
            InitialState::Empty => Mandate::Any,
            InitialState::Wait(_) => Mandate::None,
            InitialState::Restore { builder, .. } if builder.node != me.node => Mandate::Support(builder.node),
            InitialState::Restore { .. } => staged.cloned().map_or(Mandate::None, Mandate::Propose),
        }
    }

    /// The reason that no empty cluster is bootstrapped; `None` for `Empty`.
    pub fn description(&self) -> Option<String> {
        match self {
            InitialState::Empty => None,
            InitialState::Wait(why) => Some(why.clone()),
            InitialState::Restore { builder, revision } => Some(format!(
                "KV_RESTORE is auto, and node {} is chosen to restore revision {revision} from the backup store",
                builder.name
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::paxos::node_info;
    use super::*;
    use crate::proto::node::RestoreSource;

    fn found(timeline: u64, index: u64) -> RestoreReport {
        RestoreReport {
            source: Some(RestoreSource { cluster: 1, timeline, index, revision: 9, alive_ms: 0 }),
            may_build: true,
            ..RestoreReport::default()
        }
    }

    /// The verdict for the nodes 1, 2 and so on.
    fn verdict(reports: &[RestoreReport]) -> InitialState {
        let participant = |(id, report)| Participant { who: node_info(id), report };
        InitialState::of(&(1..).zip(reports).map(participant).collect::<Vec<_>>())
    }

    #[test]
    fn builder_has_the_latest_state() {
        let second = InitialState::Restore { builder: node_info(2), revision: 9 };
        assert_eq!(verdict(&[RestoreReport::default()]), InitialState::Empty);
        assert_eq!(verdict(&[RestoreReport::default(), found(7, 5)]), second);
        assert_eq!(verdict(&[found(7, 4), found(7, 5), found(7, 5)]), second);
        assert_eq!(verdict(&[RestoreReport { failures: 1, ..found(7, 5) }, found(7, 5)]), second);
        assert_eq!(verdict(&[found(7, 5), RestoreReport { is_building: true, ..found(7, 5) }]), second);
    }

    #[test]
    fn any_doubt_stops_all_nodes() {
        let doubt = RestoreReport { doubt: "no key".into(), ..RestoreReport::default() };
        for (reports, reason) in [
            (vec![RestoreReport::default(), doubt.clone()], "n2 waits: no key"),
            (vec![found(7, 5), doubt], "n2 waits: no key"),
            (vec![found(7, 5), found(8, 6)], "different histories"),
            (vec![found(7, 5), RestoreReport { may_build: false, ..found(7, 6) }], "KV_ELIGIBLE"),
        ] {
            let verdict = verdict(&reports);
            assert_eq!(verdict.mandate(&node_info(1), None), Mandate::None);
            assert!(verdict.description().unwrap().contains(reason), "{verdict:?}");
        }
    }
}
