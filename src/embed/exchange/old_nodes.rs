//! [Start checks](super::start_check) for nodes whose [release](crate::net::peer::release) is too old to be a peer.
//!
//! An old node's id, view and origin can be trusted, but the fields of its profile have changed their meaning. So the recovery rule is
//! never applied to it. If it has newer data, this server waits, and leaves its own data untouched.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::copies::{HOLDER_TIMEOUT, Identified, identify_any, meet_twin};
use super::{SUCCESSOR_TIMEOUT, known_urls};
use crate::embed::bootstrap::paxos::{ClusterView, NodeRequest};
use crate::embed::cluster::context::NodeContext;
use crate::error::{Error, Result};
use crate::net::peer::release::TooOld;

/// How often a server asks whether the node that it waits for has been upgraded.
const UPGRADE_POLL: Duration = Duration::from_secs(1);

/// The refusal of an old node at one of these URLs.
pub(super) async fn find(node: &NodeContext, urls: BTreeSet<String>) -> Option<TooOld> {
    let refusal = async |url: String| {
        let reply = timeout(HOLDER_TIMEOUT, node.client(url).request(None, &NodeRequest::Present { from: None })).await.ok()?;
        TooOld::of(&reply.err()?).cloned()
    };
    let others = urls.into_iter().filter(|url| *url != node.me().peer_url);
    join_all(others.map(refusal)).await.into_iter().flatten().next()
}

/// Handles the old twins of this node at these URLs.
pub(super) async fn meet_twins(node: &NodeContext, urls: BTreeSet<String>) {
    for found in join_all(urls.iter().map(|url| identify_any(node, url))).await.into_iter().flatten() {
        if found.who.node == node.me().node && found.check_release().is_err() {
            meet_twin(node, &found.who, &found.report);
        }
    }
}

/// Holds back a server whose data only old nodes show to be outdated, until a peer can settle that. The wait outlasts an old node's
/// restart, so that this server cannot serve in the gap. `show` gets the reason for a wait.
///
/// # Errors
/// `NoCluster` if `late` is cancelled during the wait.
pub(in crate::embed) async fn await_upgrade(node: &NodeContext, late: &CancellationToken, show: impl Fn(String)) -> Result<()> {
    let Some(known) = node.known().filter(|_| node.recovery.arbiter().is_some()) else { return Ok(()) };
    let Evidence::Old(refusal) = evidence(node, &known).await else { return Ok(()) };
    let reason = format!("this server's data is outdated, so it waits until the node with newer data is upgraded: {refusal}");
    tracing::warn!("{reason}");
    show(reason.clone());
    while !matches!(evidence(node, &known).await, Evidence::FromPeer) {
        if late.run_until_cancelled(sleep(UPGRADE_POLL)).await.is_none() {
            return Err(Error::NoCluster(reason));
        }
    }
    Ok(())
}

/// The outcome of asking the other nodes whether this server's data is current.
enum Evidence {
    None,
    /// An old node has newer data.
    Old(TooOld),
    /// A peer has newer data, or reports a quorum of this cluster. The ordinary checks then decide.
    FromPeer,
}

async fn evidence(node: &NodeContext, known: &ClusterView) -> Evidence {
    let urls = known_urls(node, known);
    let others = urls.iter().filter(|url| **url != node.me().peer_url);
    let mut answers: FuturesUnordered<_> = others.map(|url| timeout(SUCCESSOR_TIMEOUT, identify_any(node, url))).collect();
    let mut evidence = Evidence::None;
    while let Some(answer) = answers.next().await {
        let Ok(Some(found)) = answer else { continue };
        let is_newer = has_newer_data(node, known, &found);
        let has_quorum = found.view.decision.cluster == known.decision.cluster && found.report.has_quorum();
        match found.check_release() {
            Ok(()) if is_newer || has_quorum => return Evidence::FromPeer,
            Err(refusal) if is_newer => evidence = Evidence::Old(refusal),
            _ => {}
        }
    }
    evidence
}

/// Whether a node knows that this sole server's cluster has grown, or belongs to a cluster that claims its place.
fn has_newer_data(node: &NodeContext, known: &ClusterView, found: &Identified) -> bool {
    let is_sole = |view: &ClusterView| view.servers.iter().all(|server| server.node == node.me().node);
    if found.view.decision.cluster == known.decision.cluster {
        return found.view.as_of > known.as_of && is_sole(known) && !is_sole(&found.view);
    }
    found.report.origin.as_ref().is_some_and(|origin| origin.adopts.contains(&node.profile().cluster_id))
}
