//! The checks in which a node asks the other nodes before it starts its server or joins a cluster. A cluster that was restored to replace
//! another is the *successor*, and the other is its *predecessor*. In the order of a start, after the wait for [old nodes](old_nodes):
//! 1. [`confirm_successor`] holds back a successor while its predecessor may still run.
//! 2. [`other_successor`] finds another cluster for a node that cannot reach the successor that it was told to join.
//! 3. [`run`], once the node has its cluster, finds out whether a server's directory is outdated, or a copy of another node's.
//!
//! If the node has to leave its role, the code that handles another node's answer records a *departure*.
//!
//! In [`run`], two kinds of server get the full check, which polls the other servers and `JOIN`:
//! - A server that may run on a copied directory, because its address has changed, or another process with its id answers at its own URL.
//!   Its report has `is_checking` set.
//! - A sole server, whose directory may have been rolled back, and which needs no vote to accept writes.
//!
//! Any other server that restarts only asks whether a recovery has replaced its cluster, because a majority of the replaced servers that
//! restart together could otherwise accept writes. The wait is short, and silence lets the server start: a restart needs no network.
//!
//! A server leaves the decisions about other clusters to its *arbiter*. The arbiter runs the checks of a start in the order of the
//! [lifecycle](crate::recovery::lifecycle), and applies the [recovery rule](crate::recovery::rule). That rule compares *profiles*, the
//! servers' descriptions of themselves and their logs, and its result is a *verdict*.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::copies::{HOLDER_TIMEOUT, Identified, identify, twin_at};
use super::foreign::{adopt_verdicts, apply_rule};
use super::others::{Others, known_urls};
use super::{absorb, announcement, old_nodes};
use crate::embed::bootstrap::client::REQUEST_TIMEOUT;
use crate::embed::bootstrap::paxos::{ClusterView, NodeRequest, Role};
use crate::embed::bootstrap::wire::from_id;
use crate::embed::cluster::context::NodeContext;
use crate::embed::cluster::identity::Run;
use crate::embed::config::EmbedConfig;
use crate::error::{Error, Result};
use crate::proto::node::Report;
use crate::proto::recovery::ServerProfile;
use crate::raft::timeline::forks::ForkKind;
use crate::recovery::confirm::Activity;
use crate::recovery::lifecycle::{Facts, OldPeer, Peers, Step, Subject};

/// How long a server waits for the other nodes before it starts, and how often it asks them.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a node that has left its cluster waits only for the successor, before it considers other clusters.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(15);

/// Records a departure if this node runs on a copied directory, and stores any newer view of the servers. `is_restart` says that the node
/// already belonged to its cluster when it opened its directory.
pub(in crate::embed) async fn run(node: &NodeContext, config: &EmbedConfig, is_restart: bool) {
    // This node's URL may lead to another machine if it has a DNS name or a forwarded address. Check whether a *twin* answers there: a
    // process with this node's id but another `session`, which is random for each start. `set_url_taken` then sets `is_checking`.
    let is_indirect = config.advertise_name.is_some() || config.listen_ip.is_some();
    let own = Run { who: node.me(), session: node.driver.session };
    if node.role() == Role::Server && is_indirect && twin_at(node, &own.who.peer_url, own).await.is_some() {
        node.identity.set_url_taken();
    }

    let Some(known) = node.known() else { return };
    let is_sole = is_restart && node.role() == Role::Server && known.has_only_server(own.who.node);
    // `wait` is how long addresses that do not answer are retried. It is zero unless this server may run on a copied directory, or is the
    // sole server and can be reached from other machines.
    let mut wait = if node.report().is_checking { CHECK_TIMEOUT } else { Duration::ZERO };
    if is_sole && !config.is_on_loopback() {
        // `JOIN` may list no other server. The server then learns of the others only when they poll it, so it also waits for their polls.
        wait = wait.max(CHECK_TIMEOUT.min(config.bootstrap_delay).min(config.start_timeout / 2));
    }

    let is_server = node.role() == Role::Server;
    if is_server && node.report().is_checking {
        old_nodes::meet_twins(node, known_urls(node, &known)).await;
    }
    // `peers` asks the other nodes. On a server that restarts, the arbiter awaits it as one of the lifecycle's checks.
    let peers = async {
        if !is_sole && wait.is_zero() {
            return if is_restart && is_server { meet_others(node, &known).await } else { Peers::default() };
        }

        // The full check. A sole server listens for the whole of `wait`, even if all addresses have answered. A departure ends the check.
        let mut departure = node.departure.subscribe();
        let listen = sleep(if is_sole { wait } else { Duration::ZERO });
        tokio::select! {
            biased;
            _ = departure.wait_for(Option::is_some) => {}
            _ = join(ask_all(node, &known, wait), listen) => {}
        }
        // The answers may have sent a newer view of the servers to the driver, the task that owns the node's bootstrap state. The driver
        // handles its inputs in order, so that view is in effect once it has responded to this request.
        let _ = node.driver.request(NodeRequest::Hello).await;
        // Any departure counts as a removal, after which the arbiter skips its further checks. The exception is a departure for a successor
        // (`is_superseded`), which still has to be checked against the server's log.
        Peers { is_removed: node.departure.borrow().is_some() && !node.is_superseded(), ..Peers::default() }
    };

    // `confirm_successor` has already checked the predecessor, so it is passed as `Stopped`. The step that the arbiter returns is dropped,
    // because its decision takes effect in other ways: it records a departure, or marks the cluster as abandoned. The server of an
    // abandoned cluster fails to start.
    match node.recovery.arbiter().filter(|_| is_restart && is_server) {
        Some(arbiter) => drop(arbiter.decide(Facts { predecessor: Some(Activity::Stopped), ..Facts::new(Subject::Node) }, peers).await),
        None => drop(peers.await),
    }

    // Of two twins, the one whose report has `is_checking` yields the id. A node on a copied directory has a departure by now, and keeps
    // that flag, so that it cannot win the id from the original before it has left.
    if node.departure.borrow().is_none() {
        node.identity.set_checked();
    }
}

/// Asks the nodes at these URLs who they are, without announcing this node. Yields those that have a cluster.
fn ask_around(node: &NodeContext, urls: BTreeSet<String>) -> impl Stream<Item = Identified> + Unpin + use<'_> {
    let ask = move |url: String| async move { identify(node, &url).await };
    urls.into_iter().filter(|url| *url != node.me().peer_url).map(ask).collect::<FuturesUnordered<_>>().filter_map(ready)
}

/// The profiles of the servers that answer at any address that this node knows.
pub(in crate::embed) async fn profiles(node: &NodeContext) -> Vec<ServerProfile> {
    let mut urls = node.known().map(|known| known_urls(node, &known)).unwrap_or_default();
    urls.extend(node.roster.recent_servers().into_iter().map(|server| server.who.peer_url));
    ask_around(node, urls).collect::<Vec<_>>().await.into_iter().filter_map(|found| found.report.profile).collect()
}

/// Applies the recovery rule to the nodes that answer.
async fn meet_others(node: &NodeContext, known: &ClusterView) -> Peers {
    let Others { answers, has_quorum } = Others::ask(node, known).await;
    let mut answers: Vec<_> = answers.into_values().filter(|found| found.check_release().is_ok()).collect();

    // Adopt this cluster's verdicts before judging other clusters.
    answers.sort_by_key(|found| !found.is_of(known));
    for found in &answers {
        let Some(profile) = &found.report.profile else { continue };
        if found.is_of(known) {
            adopt_verdicts(node, &found.report).await;
        } else {
            apply_rule(node, known, found.view.decision.cluster, profile, &found.report).await;
        }
    }
    Peers { has_leader: has_quorum, ..Peers::default() }
}

/// Holds back a restored cluster that has never served, until neither the backup store nor a node shows that its predecessor runs. If the
/// predecessor turns out to run, the restored cluster is *abandoned*: it must never serve. `show` gets the reason for a wait.
///
/// # Errors
/// `NoCluster` if `late` is cancelled while a node that is too old holds the cluster back, because only an operator can end that wait.
pub(in crate::embed) async fn confirm_successor(node: &NodeContext, late: &CancellationToken, show: impl Fn(String)) -> Result<()> {
    let (Some(arbiter), Some(known)) = (node.recovery.arbiter(), node.known()) else { return Ok(()) };
    let mut logged = String::new();
    while node.departure.borrow().is_none() && arbiter.is_unconfirmed().await {
        // Skip the search for a successor in the backup store, because `run` does that search once the node has joined.
        let facts = Facts { has_read_store: true, ..Facts::new(Subject::Node) };
        let mut has_old_node = false;
        let peers = async {
            // A rollback is a restore over a directory of the cluster that it replaces, and the log summary records it as a fork of that
            // kind. `check_rollback` abandons the restored cluster if the replaced one still serves.
            if arbiter.profile().log_summary.is_some_and(|own| own.forks.iter().any(|fork| fork.kind() == ForkKind::Rollback)) {
                arbiter.check_rollback(&former_servers(node, &known).await, Subject::Node).await;
            }
            let urls = former_urls(node, &known).await;
            let (peers, too_old) = join(meet_others(node, &known), old_nodes::find(node, urls)).await;
            has_old_node = too_old.is_some();
            Peers { too_old: too_old.map(OldPeer::MayRunPredecessor), ..peers }
        };
        let Step::Wait(delay, reason) = arbiter.decide(facts, peers).await else { break };
        if has_old_node && late.is_cancelled() {
            return Err(Error::NoCluster(reason));
        }

        if reason != logged {
            tracing::warn!("{reason}");
            logged.clone_from(&reason);
        }
        show(reason);
        sleep(delay).await;
    }
    Ok(())
}

/// The addresses at which a restored node looks for the former cluster.
async fn former_urls(node: &NodeContext, known: &ClusterView) -> BTreeSet<String> {
    let mut urls = known_urls(node, known);
    urls.extend(node.recovery.rebuilder.sources.former_voter_urls().await);
    urls
}

/// The profiles of the servers that a restored node can find. The servers may all be outside `JOIN` by now. So the node also asks the
/// voters that its former data lists, and the servers that the answering nodes know.
async fn former_servers(node: &NodeContext, known: &ClusterView) -> Vec<ServerProfile> {
    let urls = former_urls(node, known).await;
    let mut found: Vec<Identified> = ask_around(node, urls.clone()).collect().await;

    let named = found.iter().flat_map(|answer| &answer.view.servers).map(|server| server.peer_url.clone());
    let further = named.filter(|url| !urls.contains(url)).collect();
    found.extend(ask_around(node, further).collect::<Vec<_>>().await);

    // Keep only servers: a client reports the member id 0.
    found.into_iter().filter(|answer| answer.report.member != 0).filter_map(|answer| answer.report.profile).collect()
}

/// Finds another cluster for a node that has left its own for a successor, but cannot reach that successor, which may itself have been lost
/// or replaced. Returns the id of a cluster that answers at `JOIN` while the successor does not. Never returns on a node that awaits no
/// successor.
pub(in crate::embed) async fn other_successor(node: &NodeContext) -> u128 {
    let Some(awaited) = from_id(&node.record.file().successor) else { return pending().await };
    loop {
        sleep(SUCCESSOR_WAIT).await;
        let mut found: Vec<Identified> = ask_around(node, node.join_urls().into_iter().collect()).collect().await;

        // Ignore a cluster that has another `JOIN` list and replaces no cluster: it is a stranger at a reused address. `adopts` lists the
        // clusters that a restored cluster replaces.
        let join_digest = node.report().join_digest;
        let replaces_another = |report: &Report| report.origin.as_ref().is_some_and(|origin| !origin.adopts.is_empty());
        found.retain(|answer| answer.report.join_digest == join_digest || replaces_another(&answer.report));

        // The awaited successor ranks first, so the node keeps waiting if it answers. Among the others, a cluster with a quorum is best.
        let best = found.iter().max_by_key(|answer| (answer.view.decision.cluster == awaited, answer.report.has_quorum()));
        if let Some(other) = best.map(|answer| answer.view.decision.cluster).filter(|cluster| *cluster != awaited) {
            return other;
        }
    }
}

/// Polls the servers and `JOIN`. Addresses at which no other node answers are tried again for `retry_for`.
async fn ask_all(node: &NodeContext, known: &ClusterView, retry_for: Duration) {
    // Give the names in `JOIN` a moment to resolve, so that their DNS records are polled too.
    let mut records = node.driver.records.clone();
    let _ = timeout(HOLDER_TIMEOUT, records.wait_for(|records| records.has_looked_up(&node.join))).await;
    let urls = known_urls(node, known);

    // Retry even an address that refuses the connection. A twin may be running there, because a node closes its peer port for a moment when
    // it starts its server.
    let began = Instant::now();
    let poll = async |url: String| loop {
        let (request, extension) = announcement(node, known);
        if let Ok(reply) = node.client(url.clone()).exchange(REQUEST_TIMEOUT, None, &request, extension).await {
            absorb(node, &reply).await;
            // An answer with this node's own id is not that of another node, so the address is tried again.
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
