//! [Start checks](super::start_check) for nodes whose [release](crate::net::peer::release) is too old to be a peer.
//!
//! An old node's id, view and origin can be trusted, but the fields of its profile have changed their meaning. So a profile never proves
//! that this server's data is outdated, and no verdict on it is stored. A server with outdated data waits, and leaves that data untouched.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::copies::{HOLDER_TIMEOUT, Identified, identify_any, meet_twin};
use super::foreign::is_foreign_self_restore;
use super::others::Others;
use crate::embed::bootstrap::paxos::{ClusterView, NodeRequest};
use crate::embed::cluster::context::NodeContext;
use crate::error::{Error, Result};
use crate::net::peer::release::TooOld;
use crate::recovery::arbiter::Arbiter;
use crate::recovery::lifecycle::OldPeer;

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

/// Holds back a server whose data only old nodes show to be outdated, until a peer can settle that, or their answers change. Silence does
/// not end the wait, or this server could serve while such a node restarts. `show` gets the reason for a wait.
///
/// # Errors
/// `NoCluster` if `late` is cancelled during the wait.
pub(in crate::embed) async fn await_upgrade(node: &NodeContext, late: &CancellationToken, show: impl Fn(String)) -> Result<()> {
    let (Some(arbiter), Some(known)) = (node.recovery.arbiter(), node.known()) else { return Ok(()) };
    // The old nodes whose last answer showed newer data, by URL.
    let mut awaited = BTreeMap::new();
    let mut logged = String::new();
    loop {
        // If a peer has a quorum or newer data, the ordinary checks decide.
        let Others { answers, has_quorum: false } = Others::ask(node, &known).await else { return Ok(()) };
        for (url, found) in answers {
            match (has_newer_data(node, arbiter, &known, &found).await, found.check_release()) {
                (Some(false), _) => awaited.remove(&url),
                (Some(true), Ok(())) => return Ok(()),
                (None, Ok(())) => continue,
                (_, Err(refusal)) => awaited.insert(url, refusal),
            };
        }

        let Some(refusal) = awaited.values().next() else { return Ok(()) };
        let reason = OldPeer::HasNewerData(refusal.clone()).to_string();
        if reason != logged {
            tracing::warn!("{reason}");
            show(reason.clone());
            logged = reason;
        }
        if late.run_until_cancelled(sleep(UPGRADE_POLL)).await.is_none() {
            return Err(Error::NoCluster(logged));
        }
    }
}

/// Whether a node knows that this sole server's cluster has grown, or belongs to a cluster that has taken its place. `None` if the node
/// claims that place without the log summary that the rule needs, like a client that reaches none of its servers.
async fn has_newer_data(node: &NodeContext, arbiter: &Arbiter, known: &ClusterView, found: &Identified) -> Option<bool> {
    let Identified { view, report, .. } = found;
    if found.is_of(known) {
        let own = node.me().node;
        return Some(view.as_of > known.as_of && known.has_only_server(own) && !view.has_only_server(own));
    }
    if !report.origin.as_ref().is_some_and(|origin| origin.adopts.contains(&node.profile().cluster_id)) {
        return Some(false);
    }
    // The claim is void if an operator has since chosen this cluster, or if the other is a staging copy.
    let theirs = report.profile.as_ref()?;
    Some(arbiter.would_stop_for(theirs).await? && !is_foreign_self_restore(node, theirs, report).await)
}
