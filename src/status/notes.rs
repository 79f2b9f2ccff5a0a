//! The part of a status that only an embedded node knows: zones, other clusters, and its own warnings.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{ServerStatus, Status};

/// Returns a node's current notes.
pub(crate) type NotesSource = Arc<dyn Fn() -> NodeNotes + Send + Sync>;

/// Empty outside the embedded mode.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeNotes {
    pub cluster: Option<u128>,
    /// Addresses in `JOIN` that belong to another cluster.
    pub foreign_nodes: Vec<String>,
    /// The zone of each server that has reported one, by member id.
    pub zones: BTreeMap<u64, String>,
    pub warnings: Vec<NodeWarning>,
}

/// A condition of a node that needs an operator, with its description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeWarning {
    /// The cluster is read-only, because it has met an older one.
    OlderCluster(String),
    BackendSwitched(String),
    /// A supervised node goes on without its server.
    ServerFailed(String),
    MirrorFailed(String),
}

impl NodeWarning {
    /// A stable identifier, and the description.
    pub fn parts(&self) -> (&'static str, &str) {
        match self {
            NodeWarning::OlderCluster(text) => ("older-cluster", text),
            NodeWarning::BackendSwitched(text) => ("backend-switched", text),
            NodeWarning::ServerFailed(text) => ("server-failed", text),
            NodeWarning::MirrorFailed(text) => ("mirror-failed", text),
        }
    }
}

impl Status {
    pub(super) fn zone_of(&self, server: &ServerStatus) -> Option<&str> {
        self.notes.zones.get(&server.member.id).map(String::as_str)
    }

    /// The zones without which the voters that answer now would be no quorum. `None` unless each of those voters has a zone.
    pub(super) fn critical_zones(&self) -> Option<Vec<&str>> {
        let voters = || self.servers.iter().filter(|server| !server.member.is_learner);
        let up: Vec<&str> = voters().filter(|server| server.answer.is_ok()).map(|server| self.zone_of(server)).collect::<Option<_>>()?;
        let is_critical = |zone: &&str| 2 * up.iter().filter(|other| *other != zone).count() <= voters().count();
        let mut critical: Vec<&str> = up.iter().copied().filter(is_critical).collect();
        critical.sort_unstable();
        critical.dedup();
        (!up.is_empty()).then_some(critical)
    }

    /// A sentence on the effect of losing one zone, if zones are known.
    pub(super) fn zone_summary(&self) -> Option<String> {
        Some(match &self.critical_zones()?[..] {
            [] => "Writes continue if any one zone is lost.".into(),
            zones => format!("The loss of zone {} would stop writes.", zones.join(" or ")),
        })
    }
}
