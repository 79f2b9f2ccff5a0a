//! Decides from the nodes' answers whether a recovery is needed, from which source, and when it is complete. All of it is pure.
//!
//! # Invariants
//! - The choice depends only on the answers, not on their order, so operators who reach the same nodes choose alike.
//! - Sources are ranked as Raft ranks logs: by the term of the last entry, then by its index. No clock takes part.

use std::collections::{BTreeMap, BTreeSet};

use crate::embed::bootstrap::paxos::{ClusterView, NodeId, NodeInfo};
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::cluster::refusal::{AMBIGUOUS, HAS_QUORUM, NO_SOURCE, NOT_SUPERVISED};
use crate::embed::cluster::target;
use crate::error::Result;
use crate::member::membership::promotion::{ineligible, reason};
use crate::proto::node::source::Kind;
use crate::proto::node::survey::ServerState;
use crate::proto::node::{LogEnd, Report, Source, Survey};

#[cfg(test)]
mod tests;

/// The advice for the cases that the command cannot handle.
const BY_HAND: &str = "see \"Recover by hand\" in docs/recovery.md";

/// The answer of a node that belongs to a cluster.
#[derive(Clone, Debug)]
pub(in crate::embed) struct Answer {
    pub who: NodeInfo,
    pub view: ClusterView,
    pub is_server: bool,
    pub report: Report,
    /// `None` from a release that cannot be surveyed.
    pub survey: Option<Survey>,
}

impl Answer {
    /// The Raft id of the node's cluster.
    pub fn cluster(&self) -> u64 {
        raft_cluster_id(&self.view.decision).unwrap_or(0)
    }

    /// The Raft ids of the clusters that the node's cluster replaces, the most recent last.
    pub fn replaced_clusters(&self) -> &[u64] {
        self.report.origin.as_ref().map_or(&[], |origin| &origin.adopts)
    }

    /// Whether the node has a server that runs, or is about to.
    fn is_up(&self) -> bool {
        self.survey.as_ref().map_or(self.is_server, |survey| matches!(survey.server(), ServerState::Starting | ServerState::Running))
    }

    fn sources(&self) -> impl Iterator<Item = &Source> {
        self.survey.iter().flat_map(|survey| &survey.sources)
    }
}

impl LogEnd {
    /// The key by which the more recent of two logs is the greater.
    pub(in crate::embed) fn rank(self) -> (u64, u64) {
        (self.term, self.index)
    }
}

#[derive(Debug)]
pub(in crate::embed) enum Decision {
    /// The cluster has to be rebuilt.
    Rebuild(Box<Choice>),
    /// A recovery has begun, and only has to be completed.
    Complete {
        /// The Raft id of the cluster that has lost its quorum.
        lost: u64,
        /// The node that is building the new cluster, unless that exists already.
        builder: Option<NodeId>,
    },
}

#[derive(Clone, Debug)]
pub(in crate::embed) struct Choice {
    /// The Raft id of the cluster that has lost its quorum.
    pub lost: u64,
    pub node: NodeInfo,
    pub source: Source,
    /// The number of servers that the cluster had.
    pub servers: u32,
    /// The names of the servers that are not up.
    pub missing: Vec<String>,
    pub keeps_credentials: bool,
}

/// Decides what a recovery has to do. `answers` must not be empty.
///
/// # Errors
/// `Ineligible`, with the reason that there must be no recovery, or that this one cannot do it.
pub(in crate::embed) fn decide(answers: &[Answer]) -> Result<Decision> {
    let replaced: BTreeSet<u64> = answers.iter().flat_map(|answer| answer.replaced_clusters()).copied().collect();
    let (stragglers, nodes): (Vec<&Answer>, Vec<&Answer>) = answers.iter().partition(|answer| replaced.contains(&answer.cluster()));
    let newest = newest_view(&nodes)?;
    let lost = newest.cluster();

    if let Some(builder) = nodes.iter().find(|node| node.survey.as_ref().is_some_and(|survey| survey.is_rebuilding)) {
        return Ok(Decision::Complete { lost, builder: Some(builder.who.node) });
    }

    if has_majority(&nodes, &newest.view) {
        // The leader is the first to have a new target.
        let target = nodes.iter().map(|node| node.report.server_target).fold(None, target::newer);
        let is_refilling = target.is_some_and(|target| target.is_recovering);
        return match nodes.iter().find_map(|node| node.replaced_clusters().last()) {
            Some(former) if is_refilling || !stragglers.is_empty() => Ok(Decision::Complete { lost: *former, builder: None }),
            _ => Err(ineligible(
                HAS_QUORUM,
                "a majority of the servers answers, or did a moment ago, so there is nothing to recover; see `quorate status`",
            )),
        };
    }

    // Such a server may have the newest data.
    if let Some(old) = nodes.iter().find(|node| node.is_server && node.survey.is_none()) {
        let problem = format!("server {} runs release 0.1.3 or earlier, which cannot take part: upgrade it, or {BY_HAND}", old.who.name);
        return Err(ineligible(reason::NOT_READY, problem));
    }

    let Some((node, source)) = best_source(&nodes) else {
        let problem = format!("no node that answers has this cluster's data, or a backup of it in KV_BACKUP_STORE; {BY_HAND}");
        return Err(ineligible(NO_SOURCE, problem));
    };
    if !node.report.is_supervised {
        return Err(ineligible(NOT_SUPERVISED, format!("node {} has the newest data, but is not supervised; {BY_HAND}", node.who.name)));
    }

    let is_up = |server: &NodeInfo| nodes.iter().any(|node| node.who.node == server.node && node.is_up());
    Ok(Decision::Rebuild(Box::new(Choice {
        lost,
        node: node.who.clone(),
        source: source.clone(),
        servers: former_size(&nodes, &newest.view),
        missing: newest.view.servers.iter().filter(|server| !is_up(server)).map(|server| server.name.clone()).collect(),
        keeps_credentials: node.survey.as_ref().is_some_and(|survey| !survey.lacks_ca_key),
    })))
}

/// The node with the newest view of the servers.
///
/// # Errors
/// `Ambiguous` unless all nodes belong to one cluster.
fn newest_view<'a>(nodes: &[&'a Answer]) -> Result<&'a Answer> {
    let mut clusters: BTreeMap<u128, Vec<&str>> = BTreeMap::new();
    for node in nodes {
        clusters.entry(node.view.decision.cluster).or_default().push(&node.who.name);
    }

    match nodes.iter().max_by_key(|node| (node.view.as_of, node.who.node)) {
        Some(newest) if clusters.len() == 1 => Ok(newest),
        _ => {
            let listed: Vec<String> = clusters.iter().map(|(id, names)| format!("{id:032x} on {}", names.join(", "))).collect();
            Err(ineligible(AMBIGUOUS, format!("several clusters answer: {}. Stop the nodes of all but one", listed.join("; "))))
        }
    }
}

fn has_majority(nodes: &[&Answer], view: &ClusterView) -> bool {
    if nodes.iter().any(|node| node.report.has_quorum == Some(true)) {
        return true;
    }
    let up: Vec<&Answer> = nodes.iter().copied().filter(|node| node.is_up()).collect();

    // A view also lists the servers that do not vote yet, so the voters in the most recent log take precedence.
    let log_end = |node: &Answer| node.sources().find(|source| source.kind() == Kind::Server).and_then(|source| source.end);
    let running = up.iter().filter_map(|node| Some((log_end(node)?.rank(), node.who.node, &node.survey.as_ref()?.voter_sets)));
    match running.filter(|(.., sets)| !sets.is_empty()).max_by_key(|(end, node, _)| (*end, *node)) {
        Some((.., voter_sets)) => voter_sets.iter().all(|voters| {
            let answering = voters.members.iter().filter(|voter| up.iter().any(|node| node.report.member == **voter));
            2 * answering.count() > voters.members.len()
        }),
        None => 2 * view.servers.iter().filter(|server| up.iter().any(|node| node.who.node == server.node)).count() > view.servers.len(),
    }
}

/// The most recent source. Among equal ones, the node that makes the best server wins, and then the source that is fastest to read.
fn best_source<'a>(nodes: &[&'a Answer]) -> Option<(&'a Answer, &'a Source)> {
    let offers = nodes.iter().flat_map(|node| node.sources().map(move |source| (*node, source)));
    offers.max_by_key(|(node, source)| {
        let has_ca_key = node.survey.as_ref().is_some_and(|survey| !survey.lacks_ca_key);
        let suitability = (node.report.is_supervised, has_ca_key, !node.report.is_ineligible);
        (source.end.map(LogEnd::rank), suitability, source.kind() == Kind::Server, node.who.node, &source.name)
    })
}

/// The number of servers that the cluster is to have again.
fn former_size(nodes: &[&Answer], view: &ClusterView) -> u32 {
    let desired = nodes.iter().filter_map(|node| Some(node.survey.as_ref()?.desired_servers)).max().unwrap_or(0);
    match (desired, view.servers.len()) {
        (1.., _) => desired,
        (0, 0..=1) => 1,
        // Two or four servers were three, in the middle of a change.
        (0, 2..=4) => 3,
        (0, _) => 5,
    }
}

/// The state of the cluster that a recovery has created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::embed) struct Progress {
    pub voters: usize,
    /// The work that is left; `None` if the cluster has all its servers, and all nodes have joined it.
    pub pending: Option<String>,
    /// Whether nothing more can happen until further nodes start.
    pub is_final: bool,
}

/// Assesses the new cluster, given its nodes and the names of the nodes that have not joined it yet. `None` until it has a quorum.
pub(in crate::embed) fn assess(joined: &[&Answer], waiting: &[&str]) -> Option<Progress> {
    let with_quorum = joined.iter().filter(|node| node.report.has_quorum == Some(true));
    let servers: Vec<(&Report, &Survey)> = with_quorum.filter_map(|node| Some((&node.report, node.survey.as_ref()?))).collect();
    let voters = servers.iter().flat_map(|(_, survey)| &survey.voter_sets).map(|voters| voters.members.len()).min()?;

    if !waiting.is_empty() {
        return Some(Progress { voters, pending: Some(format!("these nodes have not joined: {}", waiting.join(", "))), is_final: false });
    }

    let assessments = servers.iter().filter_map(|(report, _)| report.assessment.as_ref());
    let pending = assessments.filter(|assessment| assessment.is_at_risk).map(|assessment| assessment.pending.clone()).next();

    // Servers are added in pairs, so one spare node changes nothing.
    let can_serve = |node: &Answer| node.is_server || (node.report.accepts_promotion && !node.report.is_ineligible);
    let candidates = joined.iter().filter(|node| can_serve(node)).count();
    let desired = servers.iter().map(|(_, survey)| survey.desired_servers as usize).max().unwrap_or(0);
    let lacks_nodes = voters < desired && candidates < voters + 2;
    Some(Progress { voters, is_final: lacks_nodes || (voters >= desired && pending.is_none()), pending })
}
