//! Automatic replacement of a dead server, after [`EmbedConfig::replace_after`]; it is off by default.
//!
//! The leader measures how long each other server has been silent. Once a server has been silent for `replace_after`, the leader queries
//! the nodes that it knows, and promotes the eligible client with the best [placement](super::placement), as
//! [`Node::replace`](super::Node::replace) does:
//!
//! ```text
//! n3 is silent              n1, the leader, waits
//! ... for replace_after     asked: 10.0.0.4, no node answers; 10.0.0.5, a client of this cluster: it is promoted in the place of n3
//! n5 is restarted           n5 catches up; one change makes n5 a voter and removes n3
//! or n5 never starts        it is removed after promote_timeout; n3 is a server as before, and others are tried before n5
//! ```
//!
//! A client that is not in the servers' `JOIN` is considered if it is supervised, or also has `replace_after` set.
//!
//! # Invariants
//! - [`decide`] starts a replacement only if the cluster has three or five servers, of which a majority is alive at that
//!   moment; no membership change is in progress; and at least `replace_after` has passed since the previous replacement.
//! - Silence is measured by one leader, in one term, without interruption. If the leader loses contact with a quorum or is suspended, it
//!   stops counting and starts over afterwards, because it may itself be the partitioned server.
//! - No server is removed before its replacement votes. The rules for every change of the membership apply: see
//!   [`membership`](super::membership).
//! - If a promoted client fails to start as a server, it is not tried again for twice `replace_after`, regardless of who requested the
//!   promotion. This backoff doubles with each failure, up to an hour. After the backoff the client is tried again, because its host may
//!   only have been down, but clients with fewer failures are preferred.
//!
//! # Caveats
//! - Only the server that saw a promotion fail remembers the failure, and only until it stops. So another leader may try the same client
//!   again.
//! - If a server comes back after a client was promoted in its place, it is still replaced once that client starts. Until then the old
//!   server keeps voting.
//! - Equally placed clients are ordered by their addresses as text, those in `JOIN` first. This order is the same on every server, and has
//!   no other meaning.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use tokio::time::Instant;

use super::bootstrap::client::host_port;
use super::bootstrap::paxos::{JOIN_MAX, NodeId, NodeInfo};
use super::config::EmbedConfig;
use super::context::NodeContext;
use super::member::promoted_node;
use super::membership::requests::{eligible, promotion};
use super::placement::Placement;
use super::probe::nodes::NodeProber;
use crate::error::{Error, Result};
use crate::member::membership::promotion::reason;
use crate::member::{Contact, MemberInfo};
use crate::metrics::node::ReplacementFigures;
use crate::server::Server;
use crate::util::sync::lock;

use self::decide::{
    ClientAnswer, FailedPromotions, Idle, LastPromotion, LeadershipTimer, PromotionEvent, ReplacementDecision, ReplacementFacts,
    candidate_addresses, decide,
};

pub(super) mod decide;
#[cfg(test)]
mod tests;

/// How often the leader checks which servers are alive.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the leader retries a replacement while no client is eligible.
const TRY_INTERVAL: Duration = Duration::from_secs(5);

/// How often the leader logs that no client can replace a dead server.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The state of automatic replacement, for the health page and the metrics.
#[derive(Debug, Default)]
pub(super) struct ReplacementStatus {
    after: Option<Duration>,
    counts: Mutex<ReplacementCounts>,
}

#[derive(Clone, Debug, Default)]
struct ReplacementCounts {
    begun: u64,
    failed: u64,
    /// The server that is to be replaced, and why no client can replace it.
    wanted: Option<(String, Vec<String>)>,
}

impl ReplacementStatus {
    pub fn new(after: Option<Duration>) -> ReplacementStatus {
        ReplacementStatus { after, counts: Mutex::default() }
    }

    /// Null if servers are not replaced automatically. See [`Node::health_json`](super::Node::health_json).
    pub fn to_json(&self) -> serde_json::Value {
        let Some(after) = self.after else { return serde_json::Value::Null };
        let ReplacementCounts { begun, failed, wanted } = lock(&self.counts).clone();
        let wanted = wanted.map(|(server, refused)| serde_json::json!({ "server": server, "refused": refused }));
        serde_json::json!({ "afterSeconds": after.as_secs_f64(), "begun": begun, "failed": failed, "wanted": wanted })
    }

    fn update(&self, server: &Server, change: impl FnOnce(&mut ReplacementCounts)) {
        let figures = {
            let mut counts = lock(&self.counts);
            change(&mut counts);
            ReplacementFigures { begun: counts.begun, failed: counts.failed, is_wanting: counts.wanted.is_some() }
        };
        server.metrics().counters.node.set_replacements(figures);
    }
}

/// Replaces dead servers while this server leads, until the future is dropped.
pub(super) async fn run(server: &Server, node: &NodeContext, config: &EmbedConfig, prober: &NodeProber, status: &ReplacementStatus) {
    let Some(after) = config.replace_after else { return std::future::pending().await };
    status.update(server, |_| {});
    let (mut timer, mut failures, mut attempt) = (LeadershipTimer::default(), FailedPromotions::default(), LastPromotion::default());
    let (mut last, mut tried_at, mut logged_at): (Option<Instant>, Option<Instant>, Option<Instant>) = Default::default();
    // Runs concurrently with the checks, because it may take longer than the check interval.
    let mut promoting = pin!(Fuse::terminated());
    loop {
        let outcome: Option<(NodeInfo, u64, Result<bool>)> = tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => None,
            done = &mut promoting => Some(done),
        };
        let now = Instant::now();
        let listed = server.member().membership.members().1;
        let promoted: BTreeMap<NodeId, bool> = listed.values().filter_map(|listed| Some((promoted_node(listed)?, listed.votes))).collect();
        failures.update(now, after, &promoted);
        match attempt.update(&promoted) {
            None => {}
            Some(PromotionEvent::Begun) => status.update(server, |counts| counts.begun += 1),
            Some(PromotionEvent::Failed) => {
                status.update(server, |counts| counts.failed += 1);
                tracing::warn!(
                    "failed to replace a dead server: the client that was promoted in its place has not started as a server, or was removed"
                );
            }
        }
        if let Some((who, replaced, done)) = outcome {
            let name = member_name(server, replaced);
            match done {
                Ok(true) => {
                    (last, attempt) = (Some(now), LastPromotion(Some((who.node, false))));
                    tracing::warn!(server = name, by = %who.peer_url, "a server was silent for {after:?}: a client was promoted in its place");
                }
                // Another server leads.
                Ok(false) => {}
                Err(Error::Ineligible { reason, what }) => {
                    // These problems are specific to the client and will persist, so they count as a failure of that client.
                    if [reason::ALREADY_MEMBER, reason::ADDRESS_TAKEN].contains(&&*reason) {
                        failures.note(now, after, who.node);
                    }
                    tracing::debug!(server = name, by = %who.peer_url, reason, what, "failed to replace a server automatically");
                    status.update(server, |counts| counts.wanted = Some((name, vec![format!("{reason}: {what}")])));
                }
                Err(err) => {
                    // If the change was made, the membership will show it.
                    (last, attempt) = (Some(now), LastPromotion(Some((who.node, false))));
                    tracing::warn!(server = name, by = %who.peer_url, error = %err, "the outcome of a server replacement is unknown");
                }
            }
            continue;
        }
        let contact = server.member().membership.voter_contact();
        let counted = timer.check(now, contact.as_ref());
        let (term, is_changing, voters) = contact.map_or_else(Default::default, |now| (now.term, now.is_changing, now.voters));
        let ago = |at: Option<Instant>| at.map(|at| now.duration_since(at));
        let facts = ReplacementFacts { after, counted, is_changing, last: ago(last), voters: &voters, clients: None };
        let record = |node| failures.record(now, node);
        let mut decision = decide(facts, record);
        let mut clients = Vec::new();
        if let ReplacementDecision::Ask(_) = decision
            && promoting.is_terminated()
            && ago(tried_at).is_none_or(|ago| ago >= TRY_INTERVAL)
            && let Some(answers) = ask_clients(node, prober, &config.join, &listed, &voters)
        {
            tried_at = Some(now);
            clients = answers;
            decision = decide(ReplacementFacts { clients: Some(&clients), ..facts }, record);
        }
        match decision {
            ReplacementDecision::Ask(_) | ReplacementDecision::Idle(Idle::TooSoon) => {}
            ReplacementDecision::Idle(_) => {
                prober.ask(&[]);
                if lock(&status.counts).wanted.is_some() {
                    status.update(server, |counts| counts.wanted = None);
                }
            }
            ReplacementDecision::Promote { replaced, by } => {
                if let Ok(who) = clients.swap_remove(by).found {
                    promoting.set(promote(server, who, replaced, term).fuse());
                }
            }
            ReplacementDecision::NoClient { replaced, why } => {
                let name = member_name(server, replaced);
                if ago(logged_at).is_none_or(|ago| ago >= LOG_INTERVAL) {
                    logged_at = Some(now);
                    tracing::warn!(server = name, refused = ?why, "a server was silent for {after:?}, and no client can replace it");
                }
                status.update(server, |counts| counts.wanted = Some((name, why)));
            }
        }
    }
}

/// A member's name and id, for display.
fn member_name(server: &Server, id: u64) -> String {
    let members = server.client().last_members();
    let name = members.iter().find(|member| member.id == id).map_or("", |member| &member.name);
    format!("{name} ({id:x})")
}

/// The prober's responses from the nodes that may replace a server, best placed first, once all are available.
fn ask_clients(
    node: &NodeContext,
    prober: &NodeProber,
    join: &[String],
    listed: &BTreeMap<u64, MemberInfo>,
    voters: &BTreeMap<u64, Contact>,
) -> Option<Vec<ClientAnswer>> {
    let is_up = |id: &u64| voters.get(id).is_some_and(|voter| voter.recent);
    let staying: Vec<Placement> = node.server_reports().iter().filter(|(id, _)| is_up(id)).map(|(_, report)| report.into()).collect();
    let rank =
        |who: &NodeInfo| node.roster.get(who.node).map(|contact| Placement::from(&contact.report)).unwrap_or_default().rank(&staying);
    let willing = node.clients().into_iter().filter(|client| client.report.accepts_promotion && !client.report.is_ineligible);
    let mut announced: Vec<NodeInfo> = willing.map(|client| client.who).filter(|who| node.dialer.can_dial(&who.peer_url)).collect();
    announced.sort_by_cached_key(rank);
    announced.truncate(JOIN_MAX);
    let urls = listed.iter().filter(|(id, _)| is_up(id)).flat_map(|(_, listed)| &listed.member.peer_urls).chain([&node.me().peer_url]);
    let taken = urls.map(|url| host_port(url).to_owned()).collect();
    let addresses = candidate_addresses(join, &announced, node.me().node, &taken, &node.member_nodes().into_values().collect());
    let answers = prober.ask(&addresses.iter().map(|address| node.dialer.url(address)).collect::<Vec<_>>())?;
    let clients = addresses.into_iter().zip(answers).map(|(address, answer)| {
        let found = eligible(node, &address, answer).map_err(|err| match err {
            Error::Ineligible { reason, what } => format!("{reason}: {what}"),
            err => format!("{address}: {err}"),
        });
        ClientAnswer { address, found }
    });
    let mut clients: Vec<ClientAnswer> = clients.collect();
    clients.sort_by_cached_key(|client| client.found.as_ref().ok().map(rank));
    Some(clients)
}

async fn promote(server: &Server, who: NodeInfo, replaced: u64, term: u64) -> (NodeInfo, u64, Result<bool>) {
    let done = server.member().membership.add_servers_in_term(promotion(vec![who.clone()], vec![replaced], false), term).await;
    (who, replaced, done)
}
