//! Asks the nodes at all known addresses who they are, before a server starts. The node does not announce itself in these requests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout_at};

use super::copies::{Identified, identify_any};
use crate::embed::bootstrap::paxos::ClusterView;
use crate::embed::cluster::context::NodeContext;

/// How long a server waits for the answers. The wait lasts that long only if a node hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The answers of the other nodes, of any release.
#[derive(Default)]
pub(super) struct Others {
    /// By the URL that was dialed.
    pub answers: BTreeMap<String, Identified>,
    /// Whether a peer reports a quorum of this cluster, as in a rolling restart. The remaining answers are then not awaited.
    pub has_quorum: bool,
}

impl Others {
    pub async fn ask(node: &NodeContext, known: &ClusterView) -> Others {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        let urls = known_urls(node, known).into_iter().filter(|url| *url != node.me().peer_url);
        let mut asked: FuturesUnordered<_> = urls.map(|url| async move { (identify_any(node, &url).await, url) }).collect();

        let mut others = Others::default();
        while !others.has_quorum
            && let Ok(Some((found, url))) = timeout_at(deadline, asked.next()).await
        {
            let Some(found) = found else { continue };
            others.has_quorum = found.is_of(known) && found.report.has_quorum() && found.check_release().is_ok();
            others.answers.insert(url, found);
        }
        others
    }
}

/// The peer URLs of the servers and of `JOIN`.
pub(super) fn known_urls(node: &NodeContext, known: &ClusterView) -> BTreeSet<String> {
    known.servers.iter().map(|server| server.peer_url.clone()).chain(node.join_urls()).collect()
}
