//! The leader's replacement decisions, and the state that they need. Pure logic: the time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::embed::bootstrap::client::host_port;
use crate::embed::bootstrap::paxos::{NodeId, NodeInfo};
use crate::member::Contact;
use crate::member::membership::VoterContact;

/// The cluster sizes at which servers are replaced: a single server cannot replace itself, and other sizes are left to operators.
const SERVERS: [usize; 2] = [3, 5];

/// A longer gap between two checks restarts the count, because this process was stalled, and may have missed messages from the other
/// servers.
const GAP_MAX: Duration = Duration::from_secs(5);

/// Maximum backoff for a client whose promotion has failed. `replace_after` must also elapse.
pub(super) const BACK_OFF_MAX: Duration = Duration::from_secs(3600);

/// Maximum failed clients remembered. When full, the client whose backoff expires first is evicted, and then counts as new.
pub(super) const FAILED_MAX: usize = 64;

/// The inputs to a decision.
#[derive(Clone, Copy)]
pub(super) struct ReplacementFacts<'a> {
    /// [`EmbedConfig::replace_after`](crate::embed::EmbedConfig::replace_after).
    pub after: Duration,
    /// For how long this server has led, in contact with a quorum, without a break. `None` if it is not currently leading with a quorum.
    pub counted: Option<Duration>,
    pub is_changing: bool,
    /// How long ago this server last started a replacement, counting attempts whose outcome is unknown.
    pub last: Option<Duration>,
    pub voters: &'a BTreeMap<u64, Contact>,
    /// The clients that could replace a server, in order. `None` if they have not been queried yet.
    pub clients: Option<&'a [ClientAnswer]>,
}

/// The response of a candidate for replacing a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClientAnswer {
    /// `host:port`.
    pub address: String,
    /// The node, or why it is not eligible.
    pub found: Result<NodeInfo, String>,
}

/// Why nothing is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Idle {
    NotLeading,
    OtherSize,
    AllAlive,
    NoQuorum,
    Changing,
    TooSoon,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReplacementDecision {
    Idle(Idle),
    /// This server is to be replaced: query the candidates.
    Ask(u64),
    /// The client with this index replaces the server.
    Promote {
        replaced: u64,
        by: usize,
    },
    /// No client is eligible; `why` has the reason for each.
    NoClient {
        replaced: u64,
        why: Vec<String>,
    },
}

/// How often the promotion of a client has failed, and for how long the client is not tried again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::embed) struct FailureRecord {
    pub times: u32,
    pub left: Duration,
}

/// Decides what to do now. `record` returns the failures of a client.
pub(super) fn decide(facts: ReplacementFacts<'_>, record: impl Fn(NodeId) -> FailureRecord) -> ReplacementDecision {
    let ReplacementFacts { after, counted, is_changing, last, voters, clients } = facts;
    let idle = ReplacementDecision::Idle;
    let Some(counted) = counted else { return idle(Idle::NotLeading) };
    if !SERVERS.contains(&voters.len()) {
        return idle(Idle::OtherSize);
    }
    let silent = |heard: &Contact| heard.ago.map_or(counted, |ago| ago.min(counted));
    let overdue = voters.iter().filter(|(_, heard)| !heard.recent && silent(heard) >= after);
    let Some((&replaced, _)) = overdue.max_by_key(|(_, heard)| silent(heard)) else { return idle(Idle::AllAlive) };
    if !has_quorum(voters) {
        return idle(Idle::NoQuorum);
    }
    if is_changing {
        return idle(Idle::Changing);
    }
    if last.is_some_and(|last| last < after) {
        return idle(Idle::TooSoon);
    }
    let Some(clients) = clients else { return ReplacementDecision::Ask(replaced) };
    // A client's failure count, or the reason that it cannot be tried.
    let check = |client: &ClientAnswer| {
        let FailureRecord { times, left } = record(client.found.as_ref().map_err(Clone::clone)?.node);
        if left.is_zero() {
            return Ok(times);
        }
        let (address, left) = (&client.address, left.as_secs() + 1);
        Err(format!(
            "the node at {address} was promoted and has not started as a server, or could not be promoted: not tried for another {left}s"
        ))
    };
    let checked: Vec<Result<u32, String>> = clients.iter().map(check).collect();
    let eligible = checked.iter().enumerate().filter_map(|(by, checked)| Some((*checked.as_ref().ok()?, by)));
    match eligible.min() {
        Some((_, by)) => ReplacementDecision::Promote { replaced, by },
        None => ReplacementDecision::NoClient { replaced, why: checked.into_iter().filter_map(Result::err).collect() },
    }
}

/// Whether a majority was heard from recently.
fn has_quorum(voters: &BTreeMap<u64, Contact>) -> bool {
    voters.values().filter(|heard| heard.recent).count() > voters.len() / 2
}

/// Measures for how long this server has led, in contact with a quorum, without a break.
#[derive(Default)]
pub(in crate::embed) struct LeadershipTimer {
    /// The term, the start of the count, and the time of the last check.
    current: Option<(u64, Instant, Instant)>,
}

impl LeadershipTimer {
    pub fn check(&mut self, now: Instant, contact: Option<&VoterContact>) -> Option<Duration> {
        let Some(contact) = contact.filter(|contact| has_quorum(&contact.voters)) else {
            self.current = None;
            return None;
        };
        let since = match self.current {
            Some((term, since, last)) if term == contact.term && now.duration_since(last) < GAP_MAX => since,
            _ => now,
        };
        self.current = Some((contact.term, since, now));
        Some(now.duration_since(since))
    }
}

/// The clients whose promotion has failed.
#[derive(Default)]
pub(in crate::embed) struct FailedPromotions {
    /// The clients that are currently promoted but do not vote yet.
    waiting: BTreeSet<NodeId>,
    /// How often each client has failed in a row, and until when it is not tried again.
    pub(super) failed: BTreeMap<NodeId, (u32, Instant)>,
}

impl FailedPromotions {
    /// Updates the records from the promoted nodes, each mapped to whether it votes. A waiting node that has disappeared counts as failed.
    pub fn update(&mut self, now: Instant, after: Duration, promoted: &BTreeMap<NodeId, bool>) {
        self.failed.retain(|node, _| promoted.get(node) != Some(&true));
        let removed: Vec<NodeId> = self.waiting.iter().copied().filter(|node| !promoted.contains_key(node)).collect();
        for node in removed {
            self.note(now, after, node);
        }
        self.waiting = promoted.iter().filter(|(_, votes)| !**votes).map(|(&node, _)| node).collect();
    }

    pub fn note(&mut self, now: Instant, after: Duration, node: NodeId) {
        let times = self.failed.get(&node).map_or(0, |(times, _)| *times).saturating_add(1);
        self.failed.insert(node, (times, now + back_off(times, after)));
        if self.failed.len() > FAILED_MAX
            && let Some(soonest) = self.failed.iter().min_by_key(|(_, (_, until))| *until).map(|(&node, _)| node)
        {
            self.failed.remove(&soonest);
        }
    }

    pub fn record(&self, now: Instant, node: NodeId) -> FailureRecord {
        let record = |(times, until): &(u32, Instant)| FailureRecord { times: *times, left: until.saturating_duration_since(now) };
        self.failed.get(&node).map(record).unwrap_or_default()
    }
}

pub(super) fn back_off(times: u32, after: Duration) -> Duration {
    after.saturating_mul(1 << times.min(16)).min(BACK_OFF_MAX)
}

/// The client that this server last promoted (or may have promoted), and whether the client has appeared in the membership. Cleared when
/// the client votes or is removed.
#[derive(Default)]
pub(super) struct LastPromotion(pub Option<(NodeId, bool)>);

/// A change in the state of a promotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PromotionEvent {
    Begun,
    Failed,
}

impl LastPromotion {
    /// Updates the state from the promoted nodes, each mapped to whether it votes, and returns the resulting event.
    pub fn update(&mut self, promoted: &BTreeMap<NodeId, bool>) -> Option<PromotionEvent> {
        let (node, is_seen) = self.0?;
        let votes = promoted.get(&node);
        if votes.is_some() || is_seen {
            self.0 = votes.filter(|votes| !**votes).map(|_| (node, true));
        }
        match votes {
            Some(_) if !is_seen => Some(PromotionEvent::Begun),
            None if is_seen => Some(PromotionEvent::Failed),
            _ => None,
        }
    }
}

/// The `host:port` addresses of possible clients: the entries of JOIN, then the nodes that have announced themselves. This node and the
/// members are left out, except for the address of the server that is replaced, because a node with a new disk may be there by now.
pub(super) fn candidate_addresses(
    join: &[String],
    announced: &[NodeInfo],
    own: NodeId,
    taken: &BTreeSet<String>,
    members: &BTreeSet<NodeId>,
) -> Vec<String> {
    let mut listed: Vec<String> = join.iter().filter(|address| !taken.contains(*address)).cloned().collect();
    listed.sort();
    let others = announced.iter().filter(|who| who.node != own && !members.contains(&who.node)).map(|who| host_port(&who.peer_url));
    let others: BTreeSet<String> = others.filter(|at| !taken.contains(*at)).map(str::to_owned).collect();
    let others = others.into_iter().filter(|address| !listed.contains(address)).collect::<Vec<_>>();
    listed.into_iter().chain(others).collect()
}
