//! Asks the other nodes before a server starts from a directory that may be a copy, or outdated.
//!
//! That concerns a server that has moved or lost its URL, and a sole server, which needs no vote to accept writes. Any other server only
//! asks whether a recovery has replaced its cluster, because a majority that returns together would accept writes too. The wait is short,
//! and silence lets the server start: a restart needs no network.

use std::collections::BTreeSet;
use std::future::ready;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};

use super::copies::{HOLDER_TIMEOUT, identify, twin_at};
use super::foreign::is_successor;
use super::{absorb, announcement};
use crate::embed::bootstrap::client::REQUEST_TIMEOUT;
use crate::embed::bootstrap::paxos::{ClusterView, NodeRequest, Role};
use crate::embed::cluster::context::{Departure, NodeContext};
use crate::embed::cluster::identity::Run;
use crate::embed::cluster::member::raft_cluster_id;
use crate::embed::config::EmbedConfig;
use crate::proto::node::Report;

/// How long a server waits for the other nodes before it starts, and how often it asks them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a server that restarts waits to hear of a successor of its cluster. Only nodes that hang make it wait that long.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// Records a departure if this node is a copy, and stores any newer view. `is_restart` says whether the view is from the disk.
pub(in crate::embed) async fn run(node: &NodeContext, config: &EmbedConfig, is_restart: bool) {
    // A name, or an address that is forwarded, may lead to another machine.
    let is_indirect = config.advertise_name.is_some() || config.listen_ip.is_some();
    let own = Run { who: node.me(), session: node.driver.session };
    if node.role() == Role::Server && is_indirect && twin_at(node, &own.who.peer_url, own).await.is_some() {
        node.identity.set_url_taken();
    }

    let Some(known) = node.known() else { return };
    let is_sole = is_restart && node.role() == Role::Server && known.servers.iter().all(|server| server.node == own.who.node);
    let mut wait = if node.report().is_checking { CHECK_TIMEOUT } else { Duration::ZERO };
    if is_sole && !config.is_on_loopback() {
        // `JOIN` may list no other server, so this is also the time for their polls to arrive.
        wait = wait.max(CHECK_TIMEOUT.min(config.bootstrap_delay).min(config.start_timeout / 2));
    }

    if is_sole || !wait.is_zero() {
        let mut departure = node.departure.subscribe();
        let listen = sleep(if is_sole { wait } else { Duration::ZERO });
        tokio::select! {
            biased;
            _ = departure.wait_for(Option::is_some) => {}
            _ = join(ask_all(node, &known, wait), listen) => {}
        }
        // The driver handles its inputs in order, so a newer view is in effect once it has responded.
        let _ = node.driver.request(NodeRequest::Hello).await;
    } else if is_restart && node.role() == Role::Server {
        let _ = timeout(SUCCESSOR_TIMEOUT, ask_for_successor(node, &known)).await;
    }

    // A copy keeps reporting that it is checking, so that no other copy yields to it.
    if node.departure.borrow().is_none() {
        node.identity.set_checked();
    }
}

/// The peer URLs of the servers and of `JOIN`.
fn known_urls(node: &NodeContext, known: &ClusterView) -> BTreeSet<String> {
    known.servers.iter().map(|server| server.peer_url.clone()).chain(node.join_urls()).collect()
}

/// Asks the servers and `JOIN` who they are, without announcing this node. Yields the view and the report of each that has a cluster.
fn ask_around<'a>(node: &'a NodeContext, known: &ClusterView) -> impl Stream<Item = (ClusterView, Report)> + Unpin + use<'a> {
    let ask = move |url: String| async move { identify(node, &url).await.and_then(|found| Some((found.view, found.report?))) };
    let others = known_urls(node, known).into_iter().filter(|url| *url != node.me().peer_url);
    others.map(ask).collect::<FuturesUnordered<_>>().filter_map(ready)
}

/// Records a departure if a node of a successor answers. Stops early when a server of this cluster has a quorum, as in a rolling restart.
async fn ask_for_successor(node: &NodeContext, known: &ClusterView) {
    let mut answers = ask_around(node, known);
    while let Some((theirs, report)) = answers.next().await {
        if is_successor(known, &report) {
            return node.depart(Departure::Superseded(theirs.decision.cluster));
        }
        if theirs.decision.cluster == known.decision.cluster && report.has_quorum == Some(true) {
            return;
        }
    }
}

/// Abandons a recovery whose server has never run, if the cluster that it was to replace has a quorum again. The node may have been down
/// for long, and that cluster has the later writes. Call this before the peer port opens, because any answer there ends that cluster.
pub(in crate::embed) async fn yield_to_former_cluster(node: &NodeContext) {
    let Some(known) = node.known() else { return };
    let is_founder = known.decision.founders.iter().any(|founder| founder.node == node.me().node);
    let is_recovering = node.record.server_target().is_some_and(|target| target.is_recovering);
    if !is_founder || !is_recovering || node.record.started_member() != 0 {
        return;
    }

    // Only the last of the replaced clusters counts. The earlier ones lack the writes that this node has recovered.
    let lost = node.record.get(|record| record.origin.as_ref()?.adopts.last().copied());
    let is_serving = |(theirs, report): &(ClusterView, Report)| {
        ready(lost.is_some() && raft_cluster_id(&theirs.decision) == lost && report.has_quorum == Some(true))
    };
    if let Ok(Some((former, _))) = timeout(SUCCESSOR_TIMEOUT, ask_around(node, &known).filter(is_serving).next()).await {
        tracing::warn!(
            "the recovery at this node is abandoned, because the former cluster has a quorum again; move away the data \
             directories of any nodes that have joined the recovered cluster"
        );
        node.depart(Departure::Superseded(former.decision.cluster));
    }
}

/// Polls the servers and `JOIN`. Addresses at which no other node answers are tried again for `retry_for`.
async fn ask_all(node: &NodeContext, known: &ClusterView, retry_for: Duration) {
    let mut records = node.driver.records.clone();
    let _ = timeout(HOLDER_TIMEOUT, records.wait_for(|records| records.has_looked_up(&node.join))).await;
    let urls = known_urls(node, known);

    // A refused connection proves nothing: another copy closes its port while its server starts.
    let began = Instant::now();
    let poll = async |url: String| loop {
        let (request, extension) = announcement(node, known);
        if let Ok(reply) = node.client(url.clone()).exchange(REQUEST_TIMEOUT, None, &request, extension).await {
            absorb(node, &reply).await;
            if reply.response.who() != node.me().node {
                return;
            }
        }
        if began.elapsed() >= retry_for {
            return;
        }
        sleep(CHECK_INTERVAL).await;
    };
    let _ = timeout(CHECK_TIMEOUT, join_all(urls.into_iter().map(poll))).await;
}
