//! The rules of `initial-cluster-state=auto`, as functions of the other members' answers.

use super::peers::Answer;
use crate::proto::standalone::response::State;
use crate::proto::standalone::{Empty, Running, Seat};
use crate::util::environment::{Fault, has_fault};

#[cfg(test)]
mod tests;

/// The remedy for a lost quorum.
pub(super) const RECOVER: &str = "if a majority of the members is lost for good, run `quorate cluster recover`";

/// The next step of a member without usable data.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Take the seat that a new cluster holds for this member's ticket.
    Claim {
        cluster_id: u64,
        ticket: u64,
    },
    /// Ask this leader for a seat.
    Join(Seat),
    /// Create a cluster of all listed members.
    Bootstrap,
    Wait(String),
}

/// Decides for the member `name`. `own` is `None` if it has the data of a former member.
pub(super) fn next_step(name: &str, own: Option<&Empty>, answers: &[Answer]) -> Step {
    let holders = match holders(answers) {
        Ok(holders) => holders,
        Err(conflict) => return Step::Wait(conflict),
    };
    let members = || {
        let running = answers.iter().filter_map(Answer::running);
        running.filter(|member| holders.iter().all(|(_, holder)| holder.cluster_id == member.cluster_id))
    };

    if let Some(&Empty { ticket, .. }) = own
        && let Some(member) = members().find(|member| member.seats.iter().any(|seat| seat.id == ticket))
    {
        return Step::Claim { cluster_id: member.cluster_id, ticket };
    }
    if let Some(leader) = leader(members()) {
        return Step::Join(leader.clone());
    }
    if let Some((seat, holder)) = holders.first() {
        return Step::Wait(format!("{} has the data of cluster {:x}, which has no leader; {RECOVER}", seat.name, holder.cluster_id));
    }

    let Some(own) = own else { return Step::Wait(format!("no cluster answers, and {}", has_former_data(name))) };
    let obstacles: Vec<String> = answers.iter().filter_map(|answer| obstacle(own, answer)).collect();
    if !obstacles.is_empty() {
        return Step::Wait(format!("no cluster answers, and a new one needs all listed members to be empty: {}", obstacles.join("; ")));
    }

    let empty = answers.iter().filter_map(|answer| match &answer.state {
        Ok(State::Empty(empty)) => Some((answer.seat.name.as_str(), &empty.reason)),
        _ => None,
    });
    match empty.min() {
        Some((first, reason)) if first < name => Step::Wait(format!("{first} creates the cluster, and reports: {reason}")),
        _ => Step::Bootstrap,
    }
}

/// Why an answer rules out a new cluster, if it does.
fn obstacle(own: &Empty, Answer { seat: Seat { name, .. }, state, .. }: &Answer) -> Option<String> {
    Some(match state {
        Ok(State::Empty(other)) if other.settings == own.settings => return None,
        Ok(State::Empty(_)) => {
            format!("{name} was started with another initial-cluster, token or restore, or only one has a root password")
        }
        Ok(State::Removed(_)) => has_former_data(name),
        Ok(State::Joining(_) | State::Starting(_) | State::Running(_)) => format!("{name} is starting"),
        Err(_) if has_fault(Fault::SilentMembersIgnored) => return None,
        Err(why) => format!("{name} does not answer ({why})"),
    })
}

fn has_former_data(name: &str) -> String {
    format!("{name} has the data of a former member: save it with `quorate inspect --save`, or move its directory away to start empty")
}

/// The running members that have data, except for those of clusters that have a successor.
///
/// # Errors
/// A description of the conflict, if they belong to more than one cluster.
pub(super) fn holders(answers: &[Answer]) -> Result<Vec<(&Seat, &Running)>, String> {
    let running = answers.iter().filter_map(|answer| Some((&answer.seat, answer.running()?)));
    let holders: Vec<_> = running.filter(|(_, member)| !member.is_blank && successor(member.cluster_id, answers).is_none()).collect();
    if holders.windows(2).all(|pair| pair[0].1.cluster_id == pair[1].1.cluster_id) {
        return Ok(holders);
    }

    let clusters: Vec<_> = holders.iter().map(|(seat, member)| format!("{} to {:x}", seat.name, member.cluster_id)).collect();
    Err(format!("the members belong to unrelated clusters ({}): stop those with the wrong data, and move it away", clusters.join(", ")))
}

/// The leader according to the most current of `members` that has one.
pub(super) fn leader<'a>(members: impl Iterator<Item = &'a Running>) -> Option<&'a Seat> {
    let member = members.filter(|member| member.leader != 0).max_by_key(|member| (member.last_term, member.last_index))?;
    member.seats.iter().find(|seat| seat.id == member.leader)
}

/// The id of a cluster that was restored or recovered from this one. It does not count before it has had a leader, since it may never form.
fn successor(cluster_id: u64, answers: &[Answer]) -> Option<u64> {
    let mut others = answers.iter().filter_map(Answer::running).filter(|other| other.cluster_id != cluster_id && !other.is_blank);
    others.find(|other| other.predecessors.contains(&cluster_id)).map(|other| other.cluster_id)
}

/// Why a member of this cluster can never serve again, if the answers show that.
pub(super) fn obsolete(cluster_id: u64, answers: &[Answer]) -> Option<String> {
    if let Some(successor) = successor(cluster_id, answers) {
        return Some(format!("cluster {successor:x} has replaced its cluster {cluster_id:x}"));
    }

    let mut peers = answers.iter().filter_map(Answer::running).filter(|peer| peer.cluster_id == cluster_id);
    peers.any(|peer| peer.leader != 0 && peer.is_caller_removed).then(|| "it was removed from its cluster".into())
}

/// Another cluster that serves at the listed URLs, while no peer of this cluster answers. A member that was restored or recovered by itself
/// must not serve beside it.
pub(super) fn rival(cluster_id: u64, answers: &[Answer]) -> Option<u64> {
    let running = || answers.iter().filter_map(Answer::running);
    if running().any(|peer| peer.cluster_id == cluster_id) {
        return None;
    }
    running().find(|other| other.leader != 0).map(|other| other.cluster_id)
}

/// Whether a member has nothing to lose, and waits for a cluster that will not form: its bootstrap or its join was interrupted.
pub(super) fn is_stranded(own: &Running, answers: &[Answer]) -> bool {
    let running = answers.iter().filter_map(Answer::running).chain([own]);
    let (peers, strangers): (Vec<_>, Vec<_>) = running.partition(|member| member.cluster_id == own.cluster_id);
    if peers.iter().any(|peer| !peer.is_blank) {
        return false;
    }
    if strangers.iter().any(|stranger| stranger.leader != 0) {
        return true;
    }
    if answers.iter().any(|answer| matches!(answer.state, Err(_) | Ok(State::Starting(_)))) {
        return false;
    }

    let present: Vec<u64> = peers.iter().map(|peer| peer.member_id).chain(answers.iter().filter_map(Answer::ticket)).collect();
    !peers.iter().any(|peer| has_majority(&peer.seats, &present))
}

fn has_majority(seats: &[Seat], present: &[u64]) -> bool {
    let voters = || seats.iter().filter(|seat| seat.votes);
    voters().filter(|seat| present.contains(&seat.id)).count() * 2 > voters().count()
}

/// The survivor with the newest log, from which a cluster without a quorum is recovered.
///
/// # Errors
/// Why the cluster must not, or cannot, be recovered.
pub(super) fn recovery_source(answers: &[Answer]) -> Result<(&Seat, &Running), String> {
    if let Some(answer) = answers.iter().find(|answer| matches!(answer.state, Ok(State::Starting(_)))) {
        return Err(format!("{} is starting or recovering; try again when it has finished", answer.seat.name));
    }

    // The id breaks ties, so that two operators choose the same member.
    let newest = holders(answers)?.into_iter().max_by_key(|(_, member)| (member.last_term, member.last_index, member.member_id));
    let (seat, source) = newest.ok_or("no member with data answers; start one, or restore a backup")?;

    let peers: Vec<_> = answers.iter().filter_map(Answer::running).filter(|peer| peer.cluster_id == source.cluster_id).collect();
    let present: Vec<u64> = peers.iter().map(|peer| peer.member_id).collect();
    if has_majority(&source.seats, &present) {
        return Err("the cluster has not lost its quorum: a majority of its members answers".into());
    }
    if peers.iter().any(|peer| peer.leader != 0) {
        return Err("the cluster still has a leader (if its quorum was lost just now, try again in a few seconds)".into());
    }
    Ok((seat, source))
}
