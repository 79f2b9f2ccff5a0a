//! What the [checks of a start](super::start_check) learn from nodes whose [release](crate::net::peer::release) is too old for a peer.
//!
//! Such a node's id, view and origin mean the same in every release, but its profile does not. So the recovery rule is never applied to it:
//! the start waits instead, which can be undone.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

use super::copies::{HOLDER_TIMEOUT, Identified, identify_any, meet_twin};
use crate::embed::bootstrap::paxos::{ClusterView, NodeRequest};
use crate::embed::cluster::context::NodeContext;
use crate::net::peer::release::TooOld;

/// The refusal of an old node at one of these URLs.
pub(super) async fn find(node: &NodeContext, urls: BTreeSet<String>) -> Option<TooOld> {
    let refusal = async |url: String| {
        let reply = timeout(HOLDER_TIMEOUT, node.client(url).request(None, &NodeRequest::Present { from: None })).await.ok()?;
        TooOld::of(&reply.err()?).cloned()
    };
    let others = urls.into_iter().filter(|url| *url != node.me().peer_url);
    join_all(others.map(refusal)).await.into_iter().flatten().next()
}

/// Looks for an old twin of a server that restarts, and fails if an old node shows that the server is outdated. Ends as soon as a peer
/// reports a quorum, as in a rolling restart.
pub(super) async fn check_server(node: &NodeContext, known: &ClusterView, urls: BTreeSet<String>) -> Result<(), TooOld> {
    let others = urls.iter().filter(|url| **url != node.me().peer_url);
    let mut answers: FuturesUnordered<_> = others.map(|url| identify_any(node, url)).collect();
    while let Some(answer) = answers.next().await {
        let Some(found) = answer else { continue };
        match found.check_release() {
            Ok(()) if found.view.decision.cluster == known.decision.cluster && found.report.has_quorum() => break,
            Ok(()) => {}
            Err(_) if found.who.node == node.me().node => meet_twin(node, &found.who, &found.report),
            Err(refusal) if has_newer_data(node, known, &found) => return Err(refusal),
            Err(_) => {}
        }
    }
    Ok(())
}

/// Whether a node knows that this sole server's cluster has grown, or belongs to a cluster of this deployment that has replaced it.
fn has_newer_data(node: &NodeContext, known: &ClusterView, found: &Identified) -> bool {
    let is_sole = |view: &ClusterView| view.servers.iter().all(|server| server.node == node.me().node);
    if found.view.decision.cluster == known.decision.cluster {
        return found.view.as_of > known.as_of && is_sole(known) && !is_sole(&found.view);
    }
    let replaces_ours = found.report.origin.as_ref().is_some_and(|origin| origin.adopts.contains(&node.profile().cluster_id));
    replaces_ours && found.report.has_quorum() && found.report.join_digest == node.report().join_digest
}
