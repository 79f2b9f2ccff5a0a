//! Turns the nodes' answers into a [plan](crate::recovery::plan), and tells when a recovery is complete. All of it is pure.
//!
//! A *source* is data from which a node could rebuild the cluster, and a *side* is one history of that data. A side's *head* is the source
//! that has all of its writes. Each answer has the node's *report* (its description of itself), its *view* (the servers that it knows), and
//! its *survey* (its sources, and the state of its server).

use crate::embed::bootstrap::paxos::{ClusterView, NodeId, NodeInfo};
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::cluster::refusal::{AMBIGUOUS, HAS_QUORUM, NO_SOURCE, NOT_SUPERVISED};
use crate::embed::cluster::target;
use crate::error::Result;
use crate::member::membership::promotion::ineligible;
use crate::proto::node::survey::ServerState;
use crate::proto::node::{Report, Survey};
use crate::proto::recovery::Source;
use crate::proto::recovery::source::Kind;
use crate::recovery::driver::Progress;
use crate::recovery::plan::{self, Action, Participant, Plan, Refusal};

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
    pub survey: Survey,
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
        matches!(self.survey.server(), ServerState::Starting | ServerState::Running)
    }

    pub fn sources(&self) -> impl Iterator<Item = &Source> {
        self.survey.sources.iter()
    }

    /// This node as an input to the plan. `has_majority` says whether a majority of its cluster's voters is up.
    fn participant(&self, has_majority: bool) -> Participant {
        let profile = self.report.profile.clone().unwrap_or_default();

        // The plan prefers the node with the highest `suitability` among those with equal data. Each merit is one bit of that number, the
        // most important first, so each merit outweighs all that follow it.
        // A *supervised* node changes its role by itself. An *ineligible* node must not be a server.
        let merits = [self.report.is_supervised, !self.survey.lacks_ca_key, !self.report.is_ineligible];
        let suitability = merits.into_iter().fold(0, |bits, merit| 2 * bits + u8::from(merit));

        Participant {
            id: self.who.node.0,
            name: self.who.name.clone(),
            cluster_id: self.cluster(),
            former_clusters: self.replaced_clusters().to_vec(),
            // A restored cluster is *abandoned*, and never serves, if the cluster that it was to replace still runs.
            has_never_served: !profile.abandoned.is_empty(),
            is_in_majority: has_majority && self.is_up(),
            suitability,
            sources: self.sources().cloned().collect(),
            // Rivals are the clusters from which this one has diverged. A client only repeats those that its servers report.
            rivals: if self.is_server { profile.rivals } else { Vec::new() },
        }
    }
}

#[derive(Debug)]
pub(in crate::embed) enum Decision {
    /// A recovery is needed. `plan.choice` is `None` if the operator has yet to name a side.
    Planned(Box<NodePlan>),
    /// The node with this id is already building a new cluster.
    Building(NodeId),
    /// The cluster with this Raft id has been recovered, and only lacks some of its nodes or servers.
    Completing(u64),
}

/// A plan, with the details that apply only to embedded nodes.
#[derive(Clone, Debug)]
pub(in crate::embed) struct NodePlan {
    pub plan: Plan,
    /// The node that carries out the choice, if there is one.
    pub node: Option<NodeInfo>,
    /// The number of servers that the cluster had.
    pub servers: u32,
    /// The names of the servers that are not up.
    pub missing: Vec<String>,
    /// Whether the credentials that the cluster's own CA has issued stay valid. They do not if `node` lacks the CA's key.
    pub keeps_credentials: bool,
}

/// The nodes of one cluster.
struct Group<'a> {
    nodes: Vec<&'a Answer>,
    /// The node with the newest view of the servers.
    newest: &'a Answer,
}

impl Group<'_> {
    fn has_majority(&self) -> bool {
        has_majority(&self.nodes, &self.newest.view)
    }

    fn missing_servers(&self) -> Vec<String> {
        let is_up = |server: &NodeInfo| self.nodes.iter().any(|node| node.who.node == server.node && node.is_up());
        self.newest.view.servers.iter().filter(|server| !is_up(server)).map(|server| server.name.clone()).collect()
    }

    /// Whether both clusters belong to one deployment: they have the same `JOIN` list, or their lineages overlap. A cluster's *lineage* is
    /// the cluster itself, and the clusters that it replaces.
    fn is_related(&self, other: &Group<'_>) -> bool {
        let lineage = |group: &Group<'_>| {
            let replaced = group.nodes.iter().map(|node| node.replaced_clusters()).max_by_key(|replaced| replaced.len());
            [replaced.unwrap_or_default(), &[group.newest.cluster()]].concat()
        };
        let theirs = lineage(other);
        self.newest.report.join_digest == other.newest.report.join_digest || lineage(self).iter().any(|id| theirs.contains(id))
    }
}

/// Decides what a recovery has to do. `keep` is the operator's choice of a side.
///
/// # Errors
/// `Ineligible` if a recovery is not needed, not safe, or not possible with this command.
pub(in crate::embed) fn decide(answers: &[Answer], keep: Option<&str>) -> Result<Decision> {
    if let Some(builder) = answers.iter().find(|node| node.survey.is_rebuilding) {
        return Ok(Decision::Building(builder.who.node));
    }
    let groups = groups(answers)?;
    let nothing_to_recover = || {
        ineligible(
            HAS_QUORUM,
            "a majority of the servers answers, or did a moment ago, so there is nothing to recover; see `quorate status`",
        )
    };

    // If a cluster has a majority, but none of its running servers has reported its data, a plan would overlook that data. That does not
    // apply to a cluster that was replaced, because its servers leave by themselves.
    let is_replaced = |group: &Group<'_>| answers.iter().any(|node| node.replaced_clusters().contains(&group.newest.cluster()));
    let mut participants = Vec::new();
    for group in &groups {
        let has_majority = group.has_majority();
        let is_surveyed = group.nodes.iter().any(|node| node.is_up() && node.sources().any(|source| source.kind() == Kind::Server));
        if has_majority && !is_surveyed && !is_replaced(group) {
            return Err(nothing_to_recover());
        }
        participants.extend(group.nodes.iter().map(|node| node.participant(has_majority)));
    }

    let plan = plan::plan(&participants, keep).map_err(|refusal| match refusal {
        Refusal::NoSource => {
            ineligible(NO_SOURCE, format!("no node that answers has this cluster's data, or a backup of it in KV_BACKUP_STORE; {BY_HAND}"))
        }
        Refusal::Name(problem) => ineligible(AMBIGUOUS, problem),
    })?;
    let servers = groups.iter().map(|group| former_size(&group.nodes, &group.newest.view)).max().unwrap_or(1);
    // Find the holder of the chosen side's head, which is the node that has the newest copy of that side's data.
    let chosen = plan.choice.as_ref().and_then(|choice| {
        let is_holder = |node: &&&Answer| Some(node.who.node.0) == choice.side.head.holder;
        groups.iter().find_map(|group| Some((choice.action, group, *group.nodes.iter().find(is_holder)?)))
    });

    let planned = match chosen {
        // No side has all writes, so the operator has to choose.
        None => NodePlan { plan, node: None, servers, missing: Vec::new(), keeps_credentials: true },
        // The chosen side already serves. Either an earlier recovery is not complete yet, or none is needed.
        Some((Action::None, group, node)) => {
            // The target (the desired number of servers) is marked as recovering until the cluster has reached it. Use the newest target of
            // any node, because the leader gets a new target before the others do.
            let target = group.nodes.iter().map(|node| node.report.server_target).fold(None, target::newer);
            let is_refilling = target.is_some_and(|target| target.is_recovering);
            // Work also remains while there is a second group, whose nodes have yet to join this cluster.
            return if is_refilling || groups.len() > 1 { Ok(Decision::Completing(node.cluster())) } else { Err(nothing_to_recover()) };
        }
        Some((Action::Rebuild, _, node)) if !node.report.is_supervised => {
            return Err(ineligible(
                NOT_SUPERVISED,
                format!("node {} has the newest data, but is not supervised; {BY_HAND}", node.who.name),
            ));
        }
        Some((_, group, node)) => NodePlan {
            plan,
            node: Some(node.who.clone()),
            servers,
            missing: group.missing_servers(),
            keeps_credentials: !node.survey.lacks_ca_key,
        },
    };
    Ok(Decision::Planned(Box::new(planned)))
}

/// Groups the nodes by their clusters.
///
/// # Errors
/// `Ineligible`, with the reason `AMBIGUOUS`, if an address leads to another deployment, which a recovery must not take over.
fn groups(answers: &[Answer]) -> Result<Vec<Group<'_>>> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    for node in answers {
        match groups.iter_mut().find(|group| group.newest.view.decision.cluster == node.view.decision.cluster) {
            Some(group) => {
                group.nodes.push(node);
                group.newest = std::cmp::max_by_key(group.newest, node, |node| (node.view.as_of, node.who.node));
            }
            None => groups.push(Group { nodes: vec![node], newest: node }),
        }
    }
    if groups.iter().all(|first| groups.iter().all(|second| first.is_related(second))) {
        return Ok(groups);
    }

    let describe = |group: &Group<'_>| {
        let names: Vec<&str> = group.nodes.iter().map(|node| node.who.name.as_str()).collect();
        format!("{:032x} on {}", group.newest.view.decision.cluster, names.join(", "))
    };
    let listed: Vec<String> = groups.iter().map(describe).collect();
    Err(ineligible(AMBIGUOUS, format!("several clusters answer: {}. Stop the nodes of all but one", listed.join("; "))))
}

/// Whether the nodes of one cluster that are up form a majority of its voters. A node that reports a quorum is proof enough.
fn has_majority(nodes: &[&Answer], view: &ClusterView) -> bool {
    if nodes.iter().any(|node| node.report.has_quorum()) {
        return true;
    }
    let up: Vec<&Answer> = nodes.iter().copied().filter(|node| node.is_up()).collect();

    // A view also lists the servers that do not vote yet, so the voters in the most recent log take precedence.
    let log_end = |node: &Answer| node.sources().find(|source| source.kind() == Kind::Server).and_then(|source| source.end);
    // `running` has the end of the log, the id and the voter sets of each running server.
    let running = up.iter().filter_map(|node| Some((log_end(node)?.rank(), node.who.node, &node.survey.voter_sets)));
    // There are two sets of voters during a change of the membership, and each needs a majority. Without any log, use the view.
    match running.filter(|(.., sets)| !sets.is_empty()).max_by_key(|(end, node, _)| (*end, *node)) {
        Some((.., voter_sets)) => voter_sets.iter().all(|voters| {
            let answering = voters.members.iter().filter(|voter| up.iter().any(|node| node.report.member == **voter));
            2 * answering.count() > voters.members.len()
        }),
        None => 2 * view.servers.iter().filter(|server| up.iter().any(|node| node.who.node == server.node)).count() > view.servers.len(),
    }
}

/// The number of servers that the cluster is to have again.
fn former_size(nodes: &[&Answer], view: &ClusterView) -> u32 {
    let desired_by = |is_server: bool| {
        let asked = nodes.iter().filter(|node| node.is_server == is_server);
        asked.map(|node| node.survey.desired_servers).max().unwrap_or(0)
    };
    let by_servers = desired_by(true);
    let by_clients = desired_by(false);

    // Prefer the number that a server reports, which is 0 if none knows it. Otherwise use the clients' estimate, but no less than the view
    // implies.
    match (by_servers, view.servers.len()) {
        (desired @ 1.., _) => desired,
        (0, 0..=1) => by_clients.max(1),
        // Two or four servers indicate a cluster of three in the middle of a membership change.
        (0, 2..=4) => by_clients.max(3),
        (0, _) => 5,
    }
}

/// Assesses the new cluster, given its nodes and the names of the nodes that have not joined it yet. `is_kept` means that an existing
/// cluster was kept, instead of a new one built. `None` until a server with a quorum has reported its voters.
pub(in crate::embed) fn assess(joined: &[&Answer], waiting: &[&str], is_kept: bool) -> Option<Progress> {
    let with_quorum = joined.iter().filter(|node| node.report.has_quorum());
    let servers: Vec<(&Report, &Survey)> = with_quorum.map(|node| (&node.report, &node.survey)).collect();
    // During a change of the membership there are two sets of voters. The smaller one counts, until the change is complete.
    let voters = servers.iter().flat_map(|(_, survey)| &survey.voter_sets).map(|voters| voters.members.len()).min()?;

    // A server's *assessment* describes the cluster's remaining work. That work counts only while the cluster is at risk, which means that
    // it tolerates fewer failures than it should.
    let assessments = servers.iter().filter_map(|(report, _)| report.assessment.as_ref());
    let pending = assessments.filter(|assessment| assessment.is_at_risk).map(|assessment| assessment.pending.clone()).next();

    // Servers are added in pairs, so the cluster can grow only if at least two more nodes can serve than vote now.
    let can_serve = |node: &Answer| node.is_server || (node.report.accepts_promotion && !node.report.is_ineligible);
    let candidates = joined.iter().filter(|node| can_serve(node)).count();
    let desired = servers.iter().map(|(_, survey)| survey.desired_servers as usize).max().unwrap_or(0);
    let lacks_nodes = voters < desired && candidates < voters + 2;
    // A cluster that was kept in place replaces its missing servers as its settings say, which may be never.
    let is_refilling = servers.iter().any(|(report, _)| report.server_target.is_some_and(|target| target.is_recovering));
    // Waiting is pointless if the cluster cannot grow, is not going to, or is complete.
    let is_final = lacks_nodes || (is_kept && !is_refilling) || (voters >= desired && pending.is_none());

    let refusal = |node: &&Answer| Some((node.who.name.clone(), node.survey.write_refusal.clone()?));
    Some(Progress {
        voters,
        pending: if waiting.is_empty() { pending } else { Some(format!("these nodes have not joined: {}", waiting.join(", "))) },
        // The caller watches this measure to detect a stall. It is 0 only if there is nothing left to wait for.
        remaining: if is_final && waiting.is_empty() { 0 } else { 1 + waiting.len() + desired.saturating_sub(voters) },
        write_refusal: joined.iter().find_map(refusal),
    })
}
