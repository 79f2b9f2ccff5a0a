//! Confirms with a quorum that this member still leads, for linearizable reads. No clock is trusted.
//!
//! A newer leader needs the votes of a quorum, and each of those voters moves to a later term. So if a quorum is still in this leader's
//! term after a read has begun, no newer leader was elected before the read. Any message that shows a member to be in this term counts as
//! that member's confirmation:
//!
//! ```text
//! read at the leader a:    a --heartbeat--> b                 a and b are a quorum of three
//! read at the follower b:  b --ReadIndex, term 7--> a         b and a are a quorum too; no further message is needed
//! ```
//!
//! The leader asks only as many members as it needs, starting with those that have recently been the fastest to respond. If one of these
//! calls fails or is late, it asks the remaining voters. Once per heartbeat interval it asks all voters, to learn which are fastest.
//!
//! # Invariants
//! - Only messages that were sent after the reads began count. That includes a follower's request for its own reads.
//! - The entry that `read_entry` returns is at least as new as any entry that a client has seen at any member before the check began.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, timeout, timeout_at};

use super::context::MemberContext;
use super::leadership::has_applied_own_term;
use crate::raft::voters::is_quorum;
use crate::raft::{LogId, Membership, StoredMembership, Vote};
use crate::runtime::environment::{self, Fault};
use crate::util::sync::lock;

/// A reply counts as late after twice the usual round trip plus this margin, which allows for scheduling delays on a busy machine.
const LATE_MARGIN: Duration = Duration::from_millis(5);

/// Evidence that `member` was still in `term` after the reads being confirmed had begun.
#[derive(Clone, Copy)]
pub(super) struct Witness {
    pub member: u64,
    pub term: u64,
}

pub(super) struct LeaderCheck {
    ctx: Arc<MemberContext>,
    fastest: Mutex<Option<Fastest>>,
}

/// The *ranking* of the voters by speed, from the last check that went on to ask all voters.
#[derive(Clone)]
struct Fastest {
    /// The members that completed the quorum, in the order of their replies.
    members: Arc<[u64]>,
    /// How long `members` took to complete the quorum.
    round_trip: Duration,
    measured: Instant,
}

impl LeaderCheck {
    pub fn new(ctx: Arc<MemberContext>) -> LeaderCheck {
        LeaderCheck { ctx, fastest: Mutex::default() }
    }

    /// Returns the entry that a member must apply before it serves reads that began before this call. Returns `None` if this member does
    /// not lead, or no quorum confirms it within two election timeouts. `witness` is the follower that has asked, if any.
    pub async fn read_entry(&self, witness: Option<Witness>) -> Option<LogId> {
        let checking = async {
            let (vote, membership) = self.established().await?;
            // The newest entry that this leader has begun to apply, or has announced as committed. No reader can have seen a later one.
            let entry = self.ctx.machine.exposed()?;
            // This leader counts as one confirmation. The follower that asked counts as another, if it is in the same term.
            let witness = witness.filter(|witness| witness.term == vote.leader_id.term).map(|witness| witness.member);
            let confirmed = witness.into_iter().chain([self.ctx.id()]).collect();

            tokio::select! {
                biased;
                is_confirmed = self.ask_quorum(vote, membership.membership(), confirmed) => is_confirmed.then_some(entry),
                // Give up once deposed, so that the reads can be retried at the next leader without waiting for unresponsive members.
                () = self.ctx.leadership.until_deposed(self.ctx.id()) => None,
            }
        };
        timeout(2 * self.ctx.options.election_timeout, checking).await.ok().flatten()
    }

    /// Waits until this leader has applied an entry of its term, and so knows all earlier commits. Returns its vote and the membership, or
    /// `None` if this member does not lead.
    async fn established(&self) -> Option<(Vote, Arc<StoredMembership>)> {
        let mut metrics = self.ctx.raft.metrics();
        loop {
            {
                let now = metrics.borrow_and_update();
                let vote = Vote::new_committed(now.current_term, self.ctx.id());
                // The metrics may lag behind a vote for another member, so the stored vote is checked too.
                if now.state != ServerState::Leader || self.ctx.vote()?.leader_id != vote.leader_id {
                    return None;
                }
                if has_applied_own_term(&now) || environment::has_planted_bug(Fault::EarlyReads) {
                    return Some((vote, now.membership_config.clone()));
                }
            }
            metrics.changed().await.ok()?;
        }
    }

    /// Asks voters until they form a quorum with the `confirmed` members. Returns `false` if too many calls fail, or as soon as one voter
    /// rejects this leader.
    async fn ask_quorum(&self, vote: Vote, membership: &Membership, mut confirmed: BTreeSet<u64>) -> bool {
        let voter_sets = membership.get_joint_config();
        if is_quorum(&confirmed, voter_sets) {
            return true;
        }

        // If the ranking is less than a heartbeat interval old, first ask only the fastest voters that complete a quorum. `asked_first` is
        // `None` if there is no such ranking, or if it has too few voters.
        let ask = |id: u64| self.ask(id, membership, vote).map(move |reply| (id, reply));
        let began = Instant::now();
        let fastest = lock(&self.fastest).clone().filter(|fastest| began < fastest.measured + self.ctx.options.heartbeat);
        let asked_first = fastest.as_ref().and_then(|fastest| fewest(&fastest.members, &confirmed, voter_sets));
        let mut calls: FuturesUnordered<_> = asked_first.iter().flatten().map(|id| ask(*id)).collect();
        if let (Some(fastest), Some(_)) = (&fastest, &asked_first) {
            let late = began + 2 * fastest.round_trip + LATE_MARGIN;
            while let Ok(reply) = timeout_at(late, calls.next()).await {
                match reply {
                    Some((id, Some(true))) => drop(confirmed.insert(id)),
                    // The member no longer accepts this leader.
                    Some((_, Some(false))) => return false,
                    // The call has failed, so ask the others.
                    Some((_, None)) => break,
                    // All of them have accepted, and they were chosen to complete a quorum.
                    None => return true,
                }
            }
        }

        // Ask all other voters, and rank them by the order of their replies. Late calls from above stay in flight, and still count.
        let asked = Instant::now();
        let mut members = Vec::new();
        let is_new = |id: &u64| !confirmed.contains(id) && !asked_first.iter().flatten().any(|other| other == id);
        calls.extend(membership.voter_ids().filter(is_new).map(ask));
        while !is_quorum(&confirmed, voter_sets) {
            match calls.next().await {
                Some((id, Some(true))) => {
                    confirmed.insert(id);
                    members.push(id);
                }
                // A call has failed, but the others may still complete a quorum.
                Some((_, None)) => {}
                // A member no longer accepts this leader, or no calls are left.
                Some((_, Some(false))) | None => return false,
            }
        }

        *lock(&self.fastest) = Some(Fastest { members: members.into(), round_trip: asked.elapsed(), measured: Instant::now() });
        true
    }

    /// Whether a member accepts this leader's vote; `None` if the call fails.
    async fn ask(&self, id: u64, membership: &Membership, vote: Vote) -> Option<bool> {
        self.ctx.network.client(id, membership.get_node(&id)?).accepts(vote).await
    }
}

/// Picks members from `ranked`, in order, until they form a quorum with `confirmed`. Returns `None` if there are not enough.
fn fewest(ranked: &[u64], confirmed: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) -> Option<Vec<u64>> {
    let mut all = confirmed.clone();
    let mut chosen = Vec::new();
    for id in ranked.iter().filter(|id| !confirmed.contains(id)) {
        all.insert(*id);
        chosen.push(*id);
        if is_quorum(&all, voter_sets) {
            return Some(chosen);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewest_members_complete_each_quorum() {
        let five = [BTreeSet::from([1, 2, 3, 4, 5])];
        assert_eq!(fewest(&[4, 2, 3], &[1].into(), &five), Some(vec![4, 2]));
        assert_eq!(fewest(&[4, 2, 3], &[1, 4].into(), &five), Some(vec![2]));
        // A member that was removed since it was ranked does not count.
        assert_eq!(fewest(&[9, 2], &[1].into(), &five), None);
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4, 5])];
        assert_eq!(fewest(&[2], &[1].into(), &joint), None);
        assert_eq!(fewest(&[2, 5, 3], &[1].into(), &joint), Some(vec![2, 5]));
    }
}
