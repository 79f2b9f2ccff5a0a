//! The rules of `initial-cluster-state=auto`, as functions of the answers from the *listed* members, which are those in `initial-cluster`.
//! [`next_step`] decides whether a member without usable data joins a cluster, creates one, or waits. [`is_removed`] and [`is_stranded`]
//! tell an existing member that it has lost its place in its cluster. The *caller* is the process that has collected the answers.
//!
//! A member is *blank* until it receives its first entry that could hold a write. A running member that is not blank is a *holder* of its
//! cluster's data.
//!
//! A process is *empty* if its data directory has no member at all, not even a blank one. A process has *no usable data* if it is empty, or
//! if its directory is that of a former member, which was removed from its cluster. The member that bootstraps a cluster asks each empty
//! process to *reserve* a random id, which the process keeps in memory, and which becomes its member id.

use super::peers::Answer;
use crate::proto::recovery::{LogSummary, ServerProfile};
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Empty, Peer, Running};
use crate::raft::timeline::forks::are_related;
use crate::recovery::rule;
use crate::runtime::environment::{Fault, has_planted_bug};

#[cfg(test)]
mod tests;

/// The remedy for a lost quorum.
pub(super) const RECOVER: &str = "if a majority of the members is lost for good, run `quorate cluster recover`";

/// The next step of a member without usable data. `Wait` holds the reason for waiting.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Become the member that a new cluster lists under this process's reserved id.
    Claim {
        cluster_id: u64,
        reserved_id: u64,
    },
    /// Ask this leader to add this member.
    Join(Peer),
    /// Create a cluster of all listed members.
    Bootstrap,
    Wait(String),
}

/// Decides the next step of the member `name`, from the `answers` of the other listed members. `own` is the member's own answer as an empty
/// process, or `None` if its directory has the data of a former member.
pub(super) fn next_step(name: &str, own: Option<&Empty>, answers: &[Answer]) -> Step {
    let holders = match holders(answers) {
        Ok(holders) => holders,
        Err(conflict) => return Step::Wait(conflict),
    };
    // The running members of the holders' cluster. If there is no holder, all running members.
    let members = || {
        let running = answers.iter().filter_map(Answer::running);
        running.filter(|member| holders.iter().all(|(_, holder)| holder.cluster_id == member.cluster_id))
    };

    // The order matters: a cluster that already lists this process comes first, then one that can add it. A new cluster is the last resort,
    // and only if no member has data.
    if let Some(&Empty { reserved_id, .. }) = own
        && let Some(member) = members().find(|member| member.membership.iter().any(|peer| peer.id == reserved_id))
    {
        return Step::Claim { cluster_id: member.cluster_id, reserved_id };
    }
    if let Some(leader) = leader(members()) {
        return Step::Join(leader.clone());
    }
    if let Some((peer, holder)) = holders.first() {
        return Step::Wait(format!("{} has the data of cluster {:x}, which has no leader; {RECOVER}", peer.name, holder.cluster_id));
    }
    // A cluster may well run there, so the advice for a lost one would be wrong.
    if let Some(refusal) = answers.iter().find_map(Answer::too_old) {
        return Step::Wait(refusal.to_string());
    }

    let Some(own) = own else { return Step::Wait(format!("no cluster answers, and {}", has_former_data(name))) };
    let obstacles: Vec<String> = answers.iter().filter_map(|answer| obstacle(own, answer)).collect();
    if !obstacles.is_empty() {
        return Step::Wait(format!("no cluster answers, and a new one needs all listed members to be empty: {}", obstacles.join("; ")));
    }

    // All members are empty. The one whose name sorts first bootstraps, and the others wait for it. Its `reason` says why it has not
    // bootstrapped yet.
    let empty = answers.iter().filter_map(|answer| match &answer.state {
        Ok(State::Empty(empty)) => Some((answer.peer.name.as_str(), &empty.reason)),
        _ => None,
    });
    match empty.min() {
        Some((first, reason)) if first < name => Step::Wait(format!("{first} creates the cluster, and reports: {reason}")),
        _ => Step::Bootstrap,
    }
}

/// Discards the answers from members of other deployments that happen to have the same token. The caller has no data, and so no cluster id
/// to compare. It recognizes its deployment by `urls` instead: its own peer URLs, or for an operator's command, those of the listed
/// members.
///
/// A *family* is a cluster and the earlier clusters that it claims to replace. A member belongs to the deployment in each of these cases:
/// - It *knows* one of `urls`: its `initial-cluster` or its membership has another member there.
/// - Its family overlaps the family of a member that knows one of `urls`.
/// - No member knows any of `urls` yet, as can happen while a cluster grows, and the member reports either no name, or the name that the
///   caller's `initial-cluster` gives for its address.
pub(super) fn dismiss_strangers(answers: &mut [Answer], urls: &[String]) {
    let family = |profile: ServerProfile| -> Vec<u64> {
        profile.log_summary.iter().flat_map(LogSummary::family).chain([profile.cluster_id]).collect()
    };
    // The ids of the clusters in the families of the members that know one of `urls`.
    let familiar: Vec<u64> = answers.iter().filter(|answer| answer.lists(urls)).filter_map(Answer::profile).flat_map(family).collect();

    for answer in answers {
        // Keep the answer of a member that knows one of `urls`, and that of a process without data, which has no profile.
        let Some(profile) = answer.profile().filter(|_| !answer.lists(urls)) else { continue };
        let belongs = match familiar[..] {
            [] => profile.name.is_empty() || profile.name == answer.peer.name,
            _ => are_related(family(profile), familiar.iter().copied()),
        };
        if !belongs {
            answer.dismiss("a member of another cluster, with another initial-cluster, has that address");
        }
    }
}

/// Why an answer rules out a new cluster, if it does.
fn obstacle(own: &Empty, Answer { peer: Peer { name, .. }, state, .. }: &Answer) -> Option<String> {
    Some(match state {
        // `settings` is a digest of the settings on which the members of a new cluster must agree.
        Ok(State::Empty(other)) if other.settings == own.settings => return None,
        Ok(State::Empty(_)) => {
            format!("{name} was started with another initial-cluster, token or restore, or only one has a root password")
        }
        Ok(State::Removed(_)) => has_former_data(name),
        Ok(State::Joining(_) | State::Starting(_) | State::Running(_)) => format!("{name} is starting"),
        // A bug that only the simulation injects, to prove that its checks find it.
        Err(_) if has_planted_bug(Fault::SilentMembersIgnored) => return None,
        Err(why) => format!("{name} does not answer ({why})"),
    })
}

fn has_former_data(name: &str) -> String {
    format!(
        "{name} has the data of a former member: if the cluster is lost for good, run `quorate cluster recover`; to start empty, move \
         that directory away"
    )
}

/// The running members that have data, except for those of clusters that have a successor.
///
/// # Errors
/// A description of the conflict, if they belong to more than one cluster.
pub(super) fn holders(answers: &[Answer]) -> Result<Vec<(&Peer, &Running)>, String> {
    let running = answers.iter().filter_map(|answer| Some((&answer.peer, answer.running()?)));
    let holders: Vec<_> = running.filter(|(_, member)| !member.is_blank && !has_successor(member.cluster_id, answers)).collect();
    if holders.windows(2).all(|pair| pair[0].1.cluster_id == pair[1].1.cluster_id) {
        return Ok(holders);
    }

    let clusters: Vec<_> = holders.iter().map(|(peer, member)| format!("{} to {:x}", peer.name, member.cluster_id)).collect();
    Err(format!("the members belong to unrelated clusters ({}): `quorate cluster recover` shows the sides", clusters.join(", ")))
}

/// The leader according to the member with the most recent log, among those of `members` that know a leader.
pub(super) fn leader<'a>(members: impl Iterator<Item = &'a Running>) -> Option<&'a Peer> {
    let member = members.filter(|member| member.leader != 0).max_by_key(|member| (member.last_term, member.last_index))?;
    member.membership.iter().find(|peer| peer.id == member.leader)
}

/// Whether a running cluster replaces the cluster `cluster_id`. A successor counts only once it has had a leader, because until then it may
/// never form.
fn has_successor(cluster_id: u64, answers: &[Answer]) -> bool {
    let log_summaries = answers.iter().filter(|answer| answer.running().is_some()).filter_map(|answer| answer.profile()?.log_summary);
    let (own, others): (Vec<_>, Vec<_>) = log_summaries.partition(|log_summary| log_summary.cluster_id == cluster_id);
    // Without a log summary from a running member of this cluster, there is nothing to compare. Otherwise some member of another cluster
    // must have had a leader, and must count as the successor against each of those summaries.
    !own.is_empty() && others.iter().any(|other| other.has_served() && own.iter().all(|own| rule::succeeds(other, own)))
}

/// Whether the caller was removed from its cluster, according to a peer with a leader.
pub(super) fn is_removed(cluster_id: u64, answers: &[Answer]) -> bool {
    answers.iter().filter_map(Answer::running).any(|peer| peer.cluster_id == cluster_id && peer.leader != 0 && peer.is_caller_removed)
}

/// Whether the member `own` has nothing to lose, and waits for a cluster that will never form, because its bootstrap or its join was
/// interrupted.
pub(super) fn is_stranded(own: &Running, answers: &[Answer]) -> bool {
    let running = answers.iter().filter_map(Answer::running).chain([own]);
    // `peers` are the running members of this cluster, including `own`. If one of them has data, the cluster has formed.
    let (peers, of_other_clusters): (Vec<_>, Vec<_>) = running.partition(|member| member.cluster_id == own.cluster_id);
    if peers.iter().any(|peer| !peer.is_blank) {
        return false;
    }
    // The listed members have formed another cluster instead.
    if of_other_clusters.iter().any(|member| member.leader != 0) {
        return true;
    }
    // A process that is silent or starting may still turn out to be a member of this cluster.
    if answers.iter().any(|answer| matches!(answer.state, Err(_) | Ok(State::Starting(_)))) {
        return false;
    }

    // The cluster can form only if a majority of its voters are present. A voter is present if it runs, or if an empty process still holds
    // its reserved id.
    let present: Vec<u64> = peers.iter().map(|peer| peer.member_id).chain(answers.iter().filter_map(Answer::reserved_id)).collect();
    !peers.iter().any(|peer| has_majority(&peer.membership, &present))
}

fn has_majority(peers: &[Peer], present: &[u64]) -> bool {
    let voters = || peers.iter().filter(|peer| peer.votes);
    voters().filter(|peer| present.contains(&peer.id)).count() * 2 > voters().count()
}

/// The evidence that a cluster still has its quorum, if the answers contain any.
pub(super) fn evidence_of_quorum(cluster_id: u64, answers: &[Answer]) -> Option<&'static str> {
    let peers: Vec<_> = answers.iter().filter_map(Answer::running).filter(|peer| peer.cluster_id == cluster_id).collect();
    let newest = peers.iter().max_by_key(|peer| (peer.last_term, peer.last_index))?;
    let present: Vec<u64> = peers.iter().map(|peer| peer.member_id).collect();
    if has_majority(&newest.membership, &present) {
        return Some("the cluster has not lost its quorum: a majority of its members answers");
    }
    let has_leader = peers.iter().any(|peer| peer.leader != 0);
    has_leader.then_some("the cluster still has a leader (if its quorum was lost just now, try again in a few seconds)")
}
