//! A node's answer to the survey that begins a recovery. The answer has the state of the node's server, the other nodes that it knows, and
//! its *sources*. A source is data from which the node could rebuild the cluster.

use crate::embed::bootstrap::paxos::Role;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::local_server::Failure;
use crate::proto::node::survey::ServerState;
use crate::proto::node::{Survey, VoterSet};
use crate::proto::recovery::{Inventory, SurveyRequest};
use crate::runtime::environment;

/// Describes this node. Its sources are added only on request, because listing them requires reading its disk and the backup store. A node
/// that belongs to no cluster reports none.
pub(in crate::embed) async fn answer(node: &NodeContext, request: &SurveyRequest) -> Survey {
    let has_sources = request.with_sources && node.known().is_some();
    let Inventory { sources, warnings, damaged, is_partial } =
        if has_sources { inventory(node, request).await } else { Inventory::default() };
    let mut survey = Survey { sources, warnings, damaged, is_partial, ..Survey::default() };

    // The rest is read after the slow part, so that it is current.
    let member = node.member();
    survey.set_server(match (node.role(), &member, node.server.failure()) {
        (Role::Client, ..) => ServerState::None,
        (Role::Server, Some(_), _) => ServerState::Running,
        (Role::Server, None, Some(_)) => ServerState::Failed,
        (Role::Server, None, None) => ServerState::Starting,
    });
    if let Some(member) = member {
        let (voter_sets, _) = member.membership.voter_sets();
        survey.voter_sets = voter_sets.into_iter().map(|voters| VoterSet { members: voters.into_iter().collect() }).collect();
    }
    // A client estimates the desired number of servers from its settings. It cannot count the servers that it knows, because the cluster
    // may not have regrown since a recovery or a restore. A server gets the number from its reconciler, the task that maintains the set of
    // servers. Until that task has run, the server reports 0, for unknown.
    let estimate = || node.server_setting.desired(node.record.server_target(), node.recovery.config.servers_for(node.join.len()));
    survey.desired_servers =
        node.server.desired_servers().unwrap_or_else(|| if node.role() == Role::Client { estimate() } else { 0 }) as u32;

    // The operator's command extends its survey to these nodes. They include the nodes of clusters that have replaced this one according to
    // the backup store, because a node that has missed a recovery knows them in no other way.
    survey.nodes = known_nodes(node);
    survey.nodes.extend(node.recovery.rebuilder.sources.successor_urls(node.profile().cluster_id));

    // Report why this node refuses writes, if it does. A simulated node runs no availability probes, so it would always report a refusal.
    if !environment::is_simulated() {
        let availability = node.availability.get().map(|current| current.borrow().clone()).unwrap_or_default();
        survey.write_refusal = availability.access.refuses_writes().then_some(availability.reason);
    }

    let has_ca_key = node.record.get(|record| record.authorities.iter().any(|authority| !authority.key.is_empty()));
    survey.lacks_ca_key = node.certificates.is_some() && !has_ca_key;
    (survey.is_rebuilding, survey.failure) = node.recovery.rebuilder.progress();
    survey
}

/// The peer URLs of the nodes that are up, and of the nodes of *rivals*: the clusters from which this one has diverged.
fn known_nodes(node: &NodeContext) -> Vec<String> {
    let mut contacts = node.roster.select(|contact| contact.is_recent());

    // Include only the nodes of current rivals: `node.rivals` also keeps those of settled divergences, which may belong to any cluster by
    // now.
    let rivals = node.profile().rivals;
    contacts.extend(node.rivals.select(|contact| {
        rivals.iter().any(|rival| contact.report.profile.as_ref().is_some_and(|profile| profile.cluster_id == rival.cluster_id()))
    }));
    contacts.into_iter().map(|contact| contact.who.peer_url).collect()
}

async fn inventory(node: &NodeContext, request: &SurveyRequest) -> Inventory {
    // Do not offer an *outdated* server as a source. Its data is gone, or was replaced by an older copy, such as a snapshot of its disk.
    // Unlike a restore, that begins no new timeline, so any writes on top of the older copy would pass for the cluster's own. `survey`
    // reads the server's data through the server's arbiter, so passing `None` leaves the server out.
    let is_outdated = node.server.failure() == Some(Failure::Outdated);
    let server = if is_outdated { None } else { node.recovery.arbiter() };
    let mut inventory = node.recovery.rebuilder.sources.survey(server, request).await;
    if is_outdated {
        inventory.warnings.push("its server's data was rolled back, and is no source".into());
    }
    inventory
}
