//! The exchange between two nodes: each tells the other its address, its report and its view of the cluster.
//!
//! - *Report*: a node's description of itself. It includes the node's *verdicts* on other clusters under the recovery
//!   [rule](crate::recovery::rule), and the older clusters that stop its own cluster's writes.
//! - *View*: a list of the cluster's servers.
//! - *Record*: the facts that each node stores outside the Raft log, such as the CA and the removed nodes.
//! - *Unbound* node: one without a cluster.
//!
//! | message | contains | its receiver |
//! |---|---|---|
//! | request | the sender's address, report and view | stores these, or joins the sender's cluster if unbound |
//! | response | the same, and if needed a server's record and a certificate | stores these, and merges the record |
//!
//! The [prober](crate::embed::probe::nodes) sends the requests, and the [peer port](super::peer_port) serves them. Both messages are a
//! `Present` with an `Extension`, which carries the report and the other optional parts. A response may make this node *depart*, that is,
//! end its current role.
//!
//! A *run* is one start of a node. If a node's directory is copied, two runs have the node's id at the same time. They are *twins*, and the
//! one that keeps the id is the *holder*.
//!
//! # Invariants
//! - The record is accepted only from a server.
//! - A new run of a node is accepted only after a check that no twin answers at the node's last known URL; see [`copies`].

use self::copies::{consider_accusation, meet_twin, other_process_of, twin_at};
use self::foreign::{adopt_verdicts, meet_foreign, merge_older_clusters};
use crate::embed::bootstrap::client::Reply;
use crate::embed::bootstrap::paxos::{ClusterView, NodeInfo, NodeRequest, NodeResponse, Role};
use crate::embed::bootstrap::wire;
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::identity::{Run, previous_url};
use crate::embed::cluster::member::other_voters;
use crate::embed::cluster::rediscovery;
use crate::proto::node::{Extension, RecordFile, Report};
use crate::raft::timeline::forks;

pub(super) mod copies;
mod foreign;
pub(super) mod old_nodes;
mod others;
pub(super) mod start_check;

/// The relation of a message's sender to this node.
#[derive(PartialEq, Eq)]
pub(super) enum Sender {
    /// Another node of this cluster.
    Peer,
    /// A copy of another node. The string is the peer URL of the holder.
    Duplicate(String),
    /// This node itself or a copy of it, a removed node, or a node of another cluster. Also any sender while this node has no cluster.
    Other,
}

// ---- As the requester

/// The request with which this node polls another. `known` is this node's view.
pub(in crate::embed) fn announcement(node: &NodeContext, known: &ClusterView) -> (NodeRequest, Extension) {
    let wants_certificate = !node.has_fresh_certificate() && node.role() == Role::Client;
    let extension = Extension { report: Some(node.report()), view: Some(wire::known_to(known)), wants_certificate, ..Extension::default() };
    (NodeRequest::Present { from: Some((known.decision.cluster, node.me().clone())) }, extension)
}

/// Processes the response to an [`announcement`].
pub(in crate::embed) async fn absorb(node: &NodeContext, Reply { response, extension, clock_offset_ms }: &Reply) {
    // `who` is the responder, and `known` is its view.
    let (NodeResponse::Present { who, known, .. }, Some(report)) = (response, &extension.report) else { return };
    if who.node == node.me().node {
        return meet_twin(node, who, report);
    }
    // The responder says that another process, at the URL `holder`, has this node's id.
    if !extension.holder.is_empty() {
        return consider_accusation(node, who, known, report, extension).await;
    }
    if observe(node, who, known.decision.cluster, Some(known), report).await != Sender::Peer {
        return;
    }
    node.roster.set_clock_offset(who.node, *clock_offset_ms);

    // The rest of a response counts only if it is from a server.
    if !node.is_server(who.node) {
        return;
    }
    // An operator has removed this node from the cluster.
    if extension.is_node_removed {
        return node.depart(Departure::Evicted);
    }
    // `certificates` is set if the cluster has its own CA. Adopt the server's clock for the rotation of that CA, so that all nodes take
    // each step of the rotation together.
    if node.certificates.is_some() && extension.authority_time_ms != 0 {
        node.log_failure("store the cluster record", node.record.follow_clock(extension.authority_time_ms, node.role()).await);
    }

    if let Some(record) = &extension.record {
        let merged = node.record.update(|own| {
            // A client takes the CAs of a server that has a leader, even if its own are newer. It may have got those from one server, which
            // failed to pass them on, and the cluster would then never use them. `merge` keeps a client's newer CAs, so clear them first,
            // unless the server's record has no CA (generation 0).
            if extension.has_leader && node.role() == Role::Client && record.generation() > 0 {
                own.authorities.clear();
            }
            own.merge(record, node.role());
        });
        node.log_failure("store the cluster record", merged.await);
        node.apply_record();
    }

    // Store the cluster's *forks*, which name the earlier clusters that it has replaced. An operator may later restore a backup into this
    // node's directory, and that restore needs the forks. A server has them in its own files, so only a client stores them with its record.
    if node.role() == Role::Client
        && let Some(log_summary) = report.profile.as_ref().and_then(|profile| profile.log_summary.as_ref())
        && !log_summary.forks.is_empty()
    {
        let merge = |file: &mut RecordFile| file.forks = forks::merged(&[&file.forks, &log_summary.forks]);
        node.log_failure("store the cluster record", node.record.update_file(merge).await);
    }

    // This node's server has failed because its data was rolled back or lost. The responder's leader proves that a quorum runs without this
    // server, so the node can give up that data.
    if extension.has_leader && node.server.is_outdated() {
        node.depart(Departure::Outdated);
    }
    // A server whose member was removed departs as `Replaced`: it becomes a client, and its old data may later be deleted. Outdated data
    // must be kept, so do not depart here if the responder's view shows the data to be outdated. That view makes the server fail instead,
    // and the node then departs as `Outdated`, which keeps the data.
    if extension.is_member_removed && node.role() == Role::Server && !is_outdated_by(node, known) {
        node.depart(Departure::Replaced);
    }

    if node.role() == Role::Client
        && !extension.certificate.is_empty()
        && let Some(certificates) = &node.certificates
    {
        let stored = async {
            certificates.install(extension.certificate.to_vec())?;
            node.record.update_file(|file| file.certificate = extension.certificate.clone()).await
        };
        node.log_failure("renew this node's certificate", stored.await);
    }
}

// ---- On both sides

/// Handles a request or a response from the node `who`, which belongs to `cluster`, and returns its relation to this node. The report and
/// the view of a peer are stored. An unbound node instead passes the view to its bootstrap, which may join that cluster.
pub(super) async fn observe(node: &NodeContext, who: &NodeInfo, cluster: u128, view: Option<&ClusterView>, report: &Report) -> Sender {
    // `ours` is this node's view. An unbound node has none.
    let Some(ours) = node.known() else {
        // Join only a cluster that can take writes. A restored cluster that was abandoned never will. A cluster that has discovered an
        // older one is read-only: its report lists the older cluster in `older_clusters` if that has a quorum, and otherwise in `claims`.
        let is_abandoned = report.profile.as_ref().is_some_and(|profile| !profile.abandoned.is_empty());
        let is_writable = report.older_clusters.is_empty() && report.claims.is_empty();
        if is_writable
            && !is_abandoned
            && let Some(view) = view
        {
            node.driver.announced(view.clone()).await;
        }
        return Sender::Other;
    };

    if cluster != ours.decision.cluster {
        meet_foreign(node, &ours, who, cluster, report).await;
        return Sender::Other;
    }
    if who.node == node.me().node || node.is_removed(who.node) {
        return Sender::Other;
    }
    if let Some(holder) = other_process_of(node, Run::new(who, report), &ours).await {
        return Sender::Duplicate(holder);
    }

    merge_older_clusters(node, report).await;
    adopt_verdicts(node, report).await;
    node.roster.note(who.clone(), report.clone());
    // Clients store the desired number of servers too, for a recovery after the loss of all servers.
    node.merge_server_target(report.server_target).await;

    // If the sender is a server too, tell this node's member the sender's current address.
    if let Some(member) = node.member() {
        rediscovery::hint(&member, node, who);
    }
    // `as_of` is the log index of a view, so the view with the higher one is newer.
    if let Some(view) = view
        && view.as_of > ours.as_of
        && should_learn(node, &ours, view).await
    {
        node.driver.learn(view.clone()).await;
    }
    Sender::Peer
}

/// Whether this node adopts `view`, which is newer than `ours`. A server with a leader does not, because it takes its view from the Raft
/// membership, unless `view` shows that this membership is outdated.
async fn should_learn(node: &NodeContext, ours: &ClusterView, view: &ClusterView) -> bool {
    let own = Run { who: node.me(), session: node.driver.session };
    let is_sole = node.role() == Role::Server && ours.has_only_server(own.who.node);

    // Only the sole server can change its cluster. So a newer view that lists this server at another address, `url`, normally comes from a
    // copy of its directory, and is ignored. But if this server has just moved, `url` may be its own former address. In that case the view
    // is ignored only if a twin answers at `url`.
    if is_sole && let Some(url) = previous_url(None, view, own.who) {
        let has_moved = previous_url(None, ours, own.who).is_some();
        if !has_moved || twin_at(node, url, own).await.is_some() {
            return false;
        }
    }
    !node.server.has_leader() || is_outdated_by(node, view)
}

/// Whether a view shows that this node's running member has outdated data: the directory was rolled back to a time when the member was the
/// only voter, and the view lists other voters at a later log index.
fn is_outdated_by(node: &NodeContext, view: &ClusterView) -> bool {
    node.member().is_some_and(|member| member.membership.check_current(other_voters(view, node.me().node)).is_err())
}
