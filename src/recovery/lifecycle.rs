//! Decides the next step for a server's data directory: start the server, wait, set the data aside, or install it. The logic does no I/O,
//! and is the same for the standalone and the embedded mode.
//!
//! - Data is *set aside* when its server joins another cluster: the files are kept in a subdirectory.
//! - A *staged* cluster is one that a recovery builds in a separate directory. It is *installed* when it replaces the current server.
//! - A restored or staged cluster is the *successor* of the cluster that it replaces, its *predecessor*.
//! - When servers of two clusters *meet*, [the rule](crate::recovery::rule) compares their logs. Its *verdict* tells a server how to treat
//!   the other cluster.
//!
//! The caller starts with the [`Facts`] that it already has, and adds a fact whenever [`next_step`] asks for a [`Check`]. Safety depends on
//! the order of the checks, and this design keeps that order in one place:
//!
//! | order | check | why it is needed, or comes at this point |
//! |---|---|---|
//! | 1 | [`Predecessor`](Check::Predecessor) | It may take long, so it comes before the peers' answers, which must be fresh. |
//! | 2 | [`Peers`](Check::Peers) | Without it, old servers that start together could elect a leader, and accept writes. |
//! | 3 | [`Log`](Check::Log) | Data is given up only on a verdict about the whole log of the stopped server. |
//! | 4 | [`Store`](Check::Store) | The successor's servers may be down. Skipped if a peer has a leader, as in a rolling restart. |
//!
//! For a staged cluster, check 3 comes before check 2, so that the peers' answers are still fresh at the end. Check 3 may be slow in that
//! case: if the replaced server has writes that are given up, it saves them as a backup.
//!
//! For example, cluster A ran on a, b and c. While a and b were down, an operator recovered cluster B from c, and B has taken writes. Now
//! server a starts. It was not restored, so it has no predecessor to wait for. It asks its peers and meets c, and the rule tells it to join
//! B. The verdict also holds for a's whole log, so a's data is set aside. If c is down too, no peer answers, and a reads the backup store
//! instead. It finds B's writes there, and therefore refuses writes after it has started.
//!
//! # Invariants
//! - A server is neither started nor installed until all applicable checks have run.
//! - A server that may not start still contacts its peers, so it can learn of a successor and leave.

use std::time::Duration;

use super::confirm::Activity;
use crate::net::peer::release::TooOld;

#[cfg(test)]
mod tests;

/// How often a server that was restored over its own directory (a *rollback*) asks whether the former cluster has been stopped.
const ROLLBACK_POLL: Duration = Duration::from_secs(1);

/// The owner of the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// A member with `initial-cluster-state=auto`.
    Member,
    /// The server of an embedded node.
    Node,
    /// The new cluster of a recovery, in either mode.
    Staged,
}

/// A defect of a directory that only an operator can mend.
#[derive(Debug)]
pub(crate) enum Obstacle {
    /// A recovery has found damage.
    Damaged,
    /// The data belongs to a cluster at other URLs. The string is one of those URLs.
    Moved(String),
}

/// The answers of the other servers.
#[derive(Debug, Default)]
pub(crate) struct Peers {
    /// A peer says that this server was removed.
    pub is_removed: bool,
    /// A peer of this cluster has a leader.
    pub has_leader: bool,
    /// For a staged cluster or a rollback: the evidence that the cluster which it replaces still runs.
    pub running_predecessor: Option<String>,
    pub too_old: Option<OldPeer>,
}

/// Why a server waits for a peer whose release is too old. Its text is the reason to show to the operator.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OldPeer {
    /// This server's restored cluster has never served.
    #[error("the cluster was restored, but the former one may still run: {0}")]
    MayRunPredecessor(TooOld),
    /// The usual remedy, to stop all members, would end the wait.
    #[error(
        "this server's data is outdated, so it waits until the peer with newer data is upgraded: {}. Keep this server running meanwhile. \
         Restart it only if that peer's data is lost, because it then serves its own",
        .0.without_remedy()
    )]
    HasNewerData(TooOld),
}

/// The verdict on the whole log of a stopped server. For a staged cluster, the verdict is about the server being replaced. `Stays` means
/// that the server keeps its data, so a staged cluster cannot be installed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Stays,
    /// A successor has all of the server's writes, except those whose loss an operator has accepted.
    Replaced,
    /// The server's restored cluster must never serve, because the cluster that it was to replace still runs. `is_manual` is set if an
    /// operator made the restore. `has_met_predecessor` is set if the server has met the running cluster, and so knows which cluster to
    /// join.
    Abandoned {
        reason: String,
        is_manual: bool,
        has_met_predecessor: bool,
    },
}

/// The facts gathered about a directory so far. A check that has not been made is `None`.
#[derive(Debug)]
pub(crate) struct Facts {
    pub subject: Subject,
    pub obstacle: Option<Obstacle>,
    /// The predecessor's activity in the backup store. `Running`: it still writes there. `Wait`: the store must be read again. `Stopped`:
    /// it is quiet, or there is none to wait for. `Unknown`: there is no evidence, which counts as `Stopped`.
    pub predecessor: Option<Activity>,
    pub peers: Option<Peers>,
    pub fate: Option<Fate>,
    pub has_read_store: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    /// For a restored cluster that has never served: check whether its predecessor is still writing to the backup store.
    Predecessor,
    /// Apply the rule to each server that answers.
    Peers,
    /// If a meeting has told the server to leave, check that verdict against the final log of the stopped server.
    Log,
    /// Look for a successor in the backup store. The server starts in any case, but refuses writes if a successor has saved writes there.
    Store,
}

/// The next action for a directory. Each string is a reason to show to the operator.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Check(Check),
    /// Decide again after this delay.
    Wait(Duration, String),
    Start,
    /// Set the data aside, and join the running cluster as a new server.
    SetAside(String),
    /// Put the staged cluster in the place of the current server.
    Install,
    /// Neither start nor install. The process stays up, to report the reason and to take part in a recovery.
    Fail(String),
}

impl Facts {
    pub fn new(subject: Subject) -> Facts {
        Facts { subject, obstacle: None, predecessor: None, peers: None, fate: None, has_read_store: false }
    }

    /// The facts about a server that was stopped because a meeting told it to leave. Only its log is left to check.
    pub fn after_meeting(subject: Subject) -> Facts {
        Facts { predecessor: Some(Activity::Stopped), peers: Some(Peers::default()), has_read_store: true, ..Facts::new(subject) }
    }
}

pub(crate) fn next_step(facts: &Facts) -> Step {
    let Some(predecessor) = &facts.predecessor else { return Step::Check(Check::Predecessor) };
    if facts.subject == Subject::Staged {
        return next_step_of_staged(facts, predecessor);
    }

    let Some(peers) = &facts.peers else { return Step::Check(Check::Peers) };
    if peers.is_removed {
        return Step::SetAside("it was removed from its cluster".into());
    }

    match &facts.fate {
        None => return Step::Check(Check::Log),
        Some(Fate::Stays) => {}
        Some(Fate::Replaced) => return Step::SetAside("another cluster has replaced its cluster".into()),
        // After a restore that was not manual, the server joins the running cluster by itself, if it can find that cluster. A standalone
        // member finds it through `initial-cluster`. An embedded node must have met it.
        Some(Fate::Abandoned { reason, is_manual: false, has_met_predecessor })
            if *has_met_predecessor || facts.subject == Subject::Member =>
        {
            return Step::SetAside(reason.clone());
        }
        Some(Fate::Abandoned { reason, .. }) => {
            return Step::Fail(format!(
                "{reason}. This machine has the restored data, and the former cluster is still in use. To join that, move this member's \
                 directory away. To roll it back, stop all members, and restore again. If it is lost by now, run `quorate cluster recover`"
            ));
        }
    }

    // A rollback waits while the cluster that it is to replace still serves.
    if let Some(evidence) = &peers.running_predecessor {
        let reason = format!(
            "this member was restored, but {evidence}. To join that, move this member's directory away. To roll it back, stop and restore \
             the other members too"
        );
        return Step::Wait(ROLLBACK_POLL, reason);
    }

    if let Some(reason) = peers.too_old.as_ref().filter(|_| !peers.has_leader) {
        return Step::Wait(ROLLBACK_POLL, reason.to_string());
    }

    // The first arm that matches gives the reason: damage takes precedence over the predecessor, and the predecessor over `Moved`.
    match (&facts.obstacle, predecessor) {
        (Some(Obstacle::Damaged), _) => Step::Fail(
            "a recovery has found this member's data damaged: run `quorate cluster recover` again for the best source that is left".into(),
        ),
        (_, Activity::Wait(delay, reason)) => Step::Wait(*delay, reason.clone()),
        (_, Activity::Running(evidence)) => Step::Fail(evidence.clone()),
        (Some(Obstacle::Moved(url)), _) => Step::Fail(format!(
            "this member's data is that of a cluster at other URLs, such as {url}, so it does not start. If it is a copy, or has moved, run \
             `quorate cluster recover` to make it a cluster of the listed members; otherwise correct initial-cluster"
        )),
        // A peer with a leader shows that the cluster is running, as in a rolling restart. The store is then not read, so that such a
        // restart does not depend on it.
        (None, Activity::Stopped | Activity::Unknown) if peers.has_leader || facts.has_read_store => Step::Start,
        (None, Activity::Stopped | Activity::Unknown) => Step::Check(Check::Store),
    }
}

fn next_step_of_staged(facts: &Facts, predecessor: &Activity) -> Step {
    // Each arm assumes that those above it did not match. The checks thus run in the order predecessor, log, peers.
    match (predecessor, &facts.fate, &facts.peers) {
        (Activity::Running(evidence), ..) => Step::Fail(evidence.clone()),
        (Activity::Wait(delay, reason), ..) => Step::Wait(*delay, reason.clone()),
        (_, None, _) => Step::Check(Check::Log),
        // The current server must stay, because the staged cluster lacks some of its writes.
        (_, Some(Fate::Stays), _) => Step::Fail("this server has received writes since the plan was made".into()),
        (.., None) => Step::Check(Check::Peers),
        (.., Some(peers)) => peers.running_predecessor.clone().map_or(Step::Install, Step::Fail),
    }
}
