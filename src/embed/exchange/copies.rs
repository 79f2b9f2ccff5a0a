//! Detects that two processes run with one node id, by applying the [rules for copies](identity) to the messages of other nodes.
//!
//! - *Run*: one start of a node, with a random *session* id.
//! - *Twins*: two simultaneous runs with one node id, because the node's directory was copied.
//! - *Holder*: the twin that keeps the node id.
//! - *Copy*: the twin that runs on the copied directory.
//! - A response that names the holder *accuses* the requester of being a copy.
//!
//! A node can learn of twins in three ways:
//! - Another node's message comes from a new address or a new run. `other_process_of` checks whether a twin still answers at that node's
//!   last known URL.
//! - A response accuses this node. `consider_accusation` decides whether to believe it.
//! - A response carries this node's own id. `meet_twin` decides whether this node gives up the id.
//!
//! A node that turns out to be the copy records `Departure::Copied`, which makes it start over as a new node.

use std::time::Duration;

use tokio::time::timeout;

use crate::embed::bootstrap::client::check_release;
use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo, NodeRequest, NodeResponse, Role};
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::identity::{self, Accused, Run};
use crate::net::peer::release::TooOld;
use crate::proto::node::{Extension, Report};

/// How long a node's previous address has to answer. It must be shorter than the timeout with which nodes poll each other, because this
/// check runs while the polling node waits for its response.
pub(super) const HOLDER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Handles a response which says that another process has this node's id.
pub(super) async fn consider_accusation(
    node: &NodeContext,
    from: &NodeInfo,
    their_view: &ClusterView,
    report: &Report,
    extension: &Extension,
) {
    let Some(view) = node.known().filter(|view| view.decision.cluster == their_view.decision.cluster) else { return };
    note_duplicate(node, &node.me().name, [&extension.holder, &node.me().peer_url]);

    let has_leader = node.server.has_leader();
    let accused = Accused { who: node.me(), role: node.role(), has_leader, view: &view };
    // The accuser must have a leader, and must not be a copy itself.
    if extension.has_leader && accused.believes(from, their_view) && other_process_of(node, Run::new(from, report), &view).await.is_none() {
        node.depart(Departure::Copied);
    }
}

/// A node's description of itself.
pub(in crate::embed) struct Identified {
    pub who: NodeInfo,
    pub view: ClusterView,
    pub report: Report,
}

impl Identified {
    /// Whether the node belongs to the cluster of this view.
    pub(super) fn is_of(&self, view: &ClusterView) -> bool {
        self.view.decision.cluster == view.decision.cluster
    }

    /// Fails if the node's release is too old. Its profile may then have another meaning, so no verdict may rest on it.
    pub(super) fn check_release(&self) -> Result<(), TooOld> {
        check_release(&self.who, Some(&self.report)).map(drop)
    }
}

/// Asks the node at a URL who it is, without announcing this node. `None` if it is silent, too old, or has no cluster.
pub(in crate::embed) async fn identify(node: &NodeContext, url: &str) -> Option<Identified> {
    identify_any(node, url).await.filter(|found| found.check_release().is_ok())
}

/// As [`identify`], for a node of any release that sends a report.
pub(super) async fn identify_any(node: &NodeContext, url: &str) -> Option<Identified> {
    let mut client = node.client(url.to_owned()).reading_old_nodes();
    let reply = timeout(HOLDER_TIMEOUT, client.request(None, &NodeRequest::Present { from: None })).await.ok()?.ok()?;
    let NodeResponse::Present { who, known, .. } = reply.response else { return None };
    Some(Identified { who, view: known, report: reply.extension.report? })
}

/// The URL of another process with the sender's id, if one still runs where that node was last known.
pub(super) async fn other_process_of(node: &NodeContext, sender: Run<'_>, view: &ClusterView) -> Option<String> {
    let contact = node.roster.get(sender.who.node);
    let is_new_run = match &contact {
        Some(contact) => contact.report.session != sender.session,
        // This node has not heard from the sender since its own start, so even the first message may come from a copy. That is checked only
        // if both nodes are servers.
        None => node.role() == Role::Server && node.is_server(sender.who.node),
    };

    // `previous` is `Some` only if the sender was last known at another address.
    let previous = identity::previous_url(contact.as_ref().map(|contact| &contact.who), view, sender.who);
    let url = match previous {
        Some(previous) => previous,
        // A copy may advertise the same URL as its original.
        None if is_new_run => sender.who.peer_url.as_str(),
        None => return None,
    };

    let holder = twin_at(node, url, sender).await?;
    note_duplicate(node, &holder.name, [&holder.peer_url, &sender.who.peer_url]);
    Some(holder.peer_url)
}

/// The node at a URL, if it is another run of the same node.
pub(super) async fn twin_at(node: &NodeContext, url: &str, run: Run<'_>) -> Option<NodeInfo> {
    let Identified { who, report, .. } = identify_any(node, url).await?;
    Run::new(&who, &report).is_twin_of(run).then_some(who)
}

/// Handles a response with this node's own id.
pub(in crate::embed) fn meet_twin(node: &NodeContext, who: &NodeInfo, twin: &Report) {
    let own = node.report();
    if twin.session == own.session {
        // This node has reached itself.
        return;
    }

    note_duplicate(node, &node.me().name, [&who.peer_url, &node.me().peer_url]);
    if identity::yields_to(&own, twin) {
        node.depart(Departure::Copied);
    }
}

/// Records that two processes have the id of a node.
fn note_duplicate(node: &NodeContext, name: &str, urls: [&str; 2]) {
    let places =
        if urls[0] == urls[1] { format!("twice with the URL {}", urls[0]) } else { format!("both at {} and at {}", urls[0], urls[1]) };
    let description = format!("node {name} runs {places}, so its directory was copied");
    node.log_failure("accept a node", Err(crate::Error::Failed(description.clone())));
    node.identity.note_duplicate(description);
}
