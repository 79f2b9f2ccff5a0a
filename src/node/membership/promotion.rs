//! Learners that become voters by themselves: alone, if they were added as voters, or together, if they were added as servers.
//!
//! Servers come as learners, and become voters all in one change, as soon as all of them have the log. So a cluster of one server grows to three
//! without ever being one of two, which the loss of either would stop; and a server that is replaced goes by the very change by which the new one
//! comes.
//!
//! ```text
//! voters        added                        when all of them have the log
//! [a]           b, c                         [a] to [a b c], which is joint; then [a b c]
//! [a b d]       c, in place of d             [a b d] to [a b c]; then [a b c], and d is removed
//! ```
//!
//! What is intended is part of the membership itself, with the learners: with which others each is promoted, and whom they replace. So it is
//! made with the entry that adds them, and any leader continues it, after any change of leader and any restart. A leader with a joint membership
//! takes it to its second set, too. Only how long a learner has made no progress ([`StalledLearners`]) is counted anew by each leader.
//!
//! # What the leader does
//! [`promote_learners`](ClusterMembership::promote_learners) looks at the membership again and again, in this order:
//!
//! | the membership | what the leader appends |
//! |---|---|
//! | is joint | its second set: [`leave_joint`](ClusterMembership::leave_joint) |
//! | has a learner that was added as a voter, and has the log | that one as a voter: [`ready_voter`](MembershipView::ready_voter) |
//! | has learners that were added as servers | all of them as voters once they have the log, or their removal: [`step`](MembershipView::step) |
//!
//! # A leader that ends between the two entries
//! The next leader finishes the change, and never reverts it half done:
//!
//! ```text
//! its log has the joint entry     it was committed, or is by the next leader's first entry: then that leader appends the last one
//! its log has not                 the voters are the old ones; the learners are still there, and it begins the change anew
//! ```
//!
//! While the entry is in a log it takes a majority of both sets to be elected there, and to commit anything. So a leader that ends when one
//! of three servers is dead, or that was the only one, is waited for, as with any change; nothing that was acknowledged is lost. A joint membership
//! is left towards the second set alone: servers that were added are removed again only before the joint entry.
//!
//! # Invariants
//! - Whether the change is allowed is checked before anything is changed. The leader has led for an election timeout then, in which it has heard from
//!   all members that are up; and a server that is replaced as dead was not heard from for three.
//! - Servers are added one group at a time. While they wait, they cost no quorum.
//! - There are one or three voters, before and after. A learner of a group is promoted in no other way.
//! - A learner that makes no progress for the promotion timeout is removed, with its group: they could never vote. Progress is a longer log, the
//!   whole log while the learner is up, or a snapshot under way, which ends by itself when it stalls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::super::leadership::quorum;
use super::ClusterMembership;
use super::plan::{MembershipView, Plan, checked_urls};
use crate::error::{ApplyError, Error, Result};
use crate::node::hex_list;
use crate::proto::internal::Member;
use crate::proto::peer::{Enlist, Enlisted};
use crate::raft::Membership;
use crate::raft::members::can_be_stored;

/// How many servers may vote. Any other number is refused: two are less safe than one, and four no safer than three.
const SERVERS: [usize; 2] = [1, 3];

/// Election timeouts for which a server that is replaced as dead may not have been heard from. One may pass on a busy machine.
pub(super) const DEAD_TIMEOUTS: u32 = 3;

/// Bytes of the id of a node.
const NODE_BYTES: usize = 16;

/// How often the leader looks whether a learner can be promoted.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Why a change of the servers is refused: names that stay, for programs.
pub(crate) mod reason {
    pub const BUSY: &str = "Busy";
    /// This node does not carry out changes now; another one may.
    pub const NOT_READY: &str = "NotReady";
    pub const ALREADY_MEMBER: &str = "AlreadyMember";
    pub const ADDRESS_TAKEN: &str = "AddressTaken";
    pub const NOT_A_SERVER: &str = "NotAServer";
    pub const STILL_ALIVE: &str = "StillAlive";
    pub const SERVER_COUNT: &str = "ServerCount";
    pub const QUORUM_AT_RISK: &str = "QuorumAtRisk";
}

/// A refusal.
pub(crate) fn ineligible(reason: &str, what: impl Into<String>) -> Error {
    Error::Ineligible { reason: reason.into(), what: what.into() }
}

/// What is to be done about added servers.
#[derive(Debug, PartialEq)]
enum Step {
    Wait,
    /// All of them have the log: this joint membership is next.
    Promote(Membership),
    /// They can never vote; why.
    Remove(String),
}

/// The learners that are to be promoted together.
fn added_servers(membership: &Membership) -> BTreeMap<u64, &Member> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    membership.nodes().filter(|(id, member)| member.enlisted != 0 && !voters.contains(id)).map(|(&id, member)| (id, member)).collect()
}

/// Whether the voters will change by themselves.
pub(super) fn is_changing(membership: &Membership) -> bool {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let will_vote = |(id, member): (&u64, &Member)| !voters.contains(id) && (member.enlisted != 0 || member.voter_to_be);
    membership.get_joint_config().len() > 1 || membership.nodes().any(will_vote)
}

/// What a joint membership leads to: its last set votes, and members that have voted only in another set are removed. None for one that is not joint.
fn without_joint(membership: &Membership) -> Option<Membership> {
    let (last, before) = membership.get_joint_config().split_last().filter(|(_, before)| !before.is_empty())?;
    let stays = |id: &u64| last.contains(id) || !before.iter().any(|set| set.contains(id));
    let members: BTreeMap<u64, Member> = membership.nodes().filter(|(id, _)| stays(id)).map(|(&id, member)| (id, member.clone())).collect();
    Membership::new(vec![last.clone()], members).ok()
}

impl MembershipView {
    fn name(&self, id: u64) -> String {
        match self.membership.get_node(&id) {
            Some(member) => format!("member {id:x} at {}", member.peer_urls.join(", ")),
            None => format!("member {id:x}"),
        }
    }

    fn count_active(&self, ids: &BTreeSet<u64>) -> usize {
        ids.iter().filter(|id| self.is_active(**id)).count()
    }

    /// Checks whether these servers may be added. Returns the first one's id, and what to append.
    pub(super) fn plan_servers(&self, servers: &Enlist, new_id: &mut dyn FnMut() -> u64) -> Result<(u64, Plan)> {
        let Enlist { members: new, replaces, even_alive } = servers;
        if new.is_empty() || new.iter().any(|server| server.node.len() != NODE_BYTES) {
            return Err(Error::Failed("a request to add servers names none, or has a malformed node id".into()));
        }
        if let Some((&id, _)) = added_servers(&self.membership).first_key_value() {
            let what = format!("{} is being promoted, and does not vote yet; wait until it does, or remove it", self.name(id));
            return Err(ineligible(reason::BUSY, what));
        }
        let mut members = self.nodes();
        let mut group = 0;
        for Enlisted { peer_urls, node } in new {
            let urls = checked_urls(peer_urls)?;
            if let Some((&id, _)) = members.iter().find(|(_, member)| member.node == *node) {
                return Err(ineligible(reason::ALREADY_MEMBER, format!("the node at {} is {}", urls.join(", "), self.name(id))));
            }
            // A dead server may be replaced at its own address, by a node whose disk is new.
            let is_there = |(id, member): &(&u64, &Member)| !replaces.contains(id) && member.peer_urls.iter().any(|url| urls.contains(url));
            if let Some((&id, _)) = members.iter().find(is_there) {
                let what = format!("{} is the address of {}; remove that first", urls.join(", "), self.name(id));
                return Err(ineligible(reason::ADDRESS_TAKEN, what));
            }
            let id = new_id();
            group = if group == 0 { id } else { group };
            let member = Member { peer_urls: urls, node: node.clone(), enlisted: group, replaces: replaces.clone(), ..Member::default() };
            members.insert(id, member);
        }
        let voters = self.voters();
        for &id in replaces {
            if !voters.contains(&id) {
                return Err(ineligible(reason::NOT_A_SERVER, format!("{} does not vote, and cannot be replaced", self.name(id))));
            }
            if !even_alive && self.is_active(id) {
                let what =
                    format!("{} is up; it is replaced nevertheless only if that is asked for (--even-alive, replace_alive)", self.name(id));
                return Err(ineligible(reason::STILL_ALIVE, what));
            }
        }
        let stay: BTreeSet<u64> = voters.iter().copied().filter(|id| !replaces.contains(id)).collect();
        let after = stay.len() + new.len();
        if !SERVERS.contains(&after) {
            let what = format!("there are {} servers, and there would be {after}; a cluster has one or three", voters.len());
            return Err(ineligible(reason::SERVER_COUNT, what));
        }
        let (active, needed) = (self.count_active(&stay), quorum(voters.len()));
        // A single server that is moved to another node has no other beside it.
        if !stay.is_empty() && active < needed {
            let what = format!("of the {} servers that stay {active} are up, and {needed} are needed", stay.len());
            return Err(ineligible(reason::QUORUM_AT_RISK, what));
        }
        if !can_be_stored(members.values()) {
            return Err(ApplyError::RequestTooLarge.into());
        }
        let membership = Membership::new(vec![voters], members).map_err(Error::failed)?;
        Ok((group, Plan::Replace(membership)))
    }

    /// What is to be done about added servers. None when there are none.
    fn added_servers_step(&self) -> Option<Step> {
        let added = added_servers(&self.membership);
        if added.is_empty() {
            return None;
        }
        let voters = self.voters();
        let replaced: BTreeSet<u64> = added.values().flat_map(|member| &member.replaces).copied().collect();
        let goal: BTreeSet<u64> = voters.difference(&replaced).copied().chain(added.keys().copied()).collect();
        if !SERVERS.contains(&goal.len()) {
            // The membership was changed otherwise meanwhile.
            return Some(Step::Remove(format!("with {} others there would be {} voters", goal.len() - added.len(), goal.len())));
        }
        let is_ready = added.keys().all(|id| self.is_in_sync(*id) && self.is_active(*id));
        let has_quorum = |set: &BTreeSet<u64>| self.count_active(set) >= quorum(set.len());
        if !is_ready || !has_quorum(&voters) || !has_quorum(&goal) {
            return Some(Step::Wait);
        }
        Some(Membership::new(vec![voters, goal], self.nodes()).map_or(Step::Wait, Step::Promote))
    }

    /// A member that was added as a voter, and can vote from now on. One that has the log and is down would cost a voter that is up.
    fn ready_voter(&self) -> Option<u64> {
        let voters = self.voters();
        let learners = self.membership.nodes().filter(|(id, member)| member.voter_to_be && !voters.contains(id));
        learners.map(|(&id, _)| id).find(|id| self.is_in_sync(*id) && self.is_active(*id))
    }
}

/// Since when each learner has made no progress, and how much of the log it had then.
#[derive(Default)]
struct StalledLearners(BTreeMap<u64, (u64, Instant)>);

impl StalledLearners {
    /// Returns the learners that have made no progress for `limit`. Of each it takes the id, the index up to which it has the log, and whether it
    /// makes progress otherwise: it is up and has the whole log, or a snapshot is being sent to it.
    fn find_stalled(&mut self, now: Instant, limit: Duration, all: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<u64> {
        let (mut seen, mut stalled) = (BTreeMap::new(), Vec::new());
        for (id, matched, progresses) in all {
            let since = match self.0.get(&id) {
                Some(&(before, since)) if matched <= before && !progresses => since,
                _ => now,
            };
            if now.duration_since(since) >= limit {
                stalled.push(id);
            }
            seen.insert(id, (matched, since));
        }
        self.0 = seen;
        stalled
    }
}

impl ClusterMembership {
    /// As the leader, waits long enough to hear from all members that are up: a leader that was just elected has heard from none, and would take
    /// them for dead. Returns whether it still `leads`.
    pub(super) async fn wait_for_contact(&self, servers: &Enlist, leads: impl Fn() -> bool) -> Result<bool> {
        let timeouts = if servers.replaces.is_empty() || servers.even_alive { 1 } else { DEAD_TIMEOUTS };
        for _ in 0..timeouts {
            if !leads() {
                return Ok(false);
            }
            self.ctx.pause(self.ctx.options.election_timeout).await?;
            let is_up = |id: &u64| self.ctx.leadership.contact(&self.ctx.raft.metrics().borrow_watched(), *id).recent;
            // Then the change is refused.
            if !servers.even_alive && servers.replaces.iter().any(is_up) {
                break;
            }
        }
        Ok(leads())
    }

    /// Promotes learners whenever this member leads.
    pub(in crate::node) async fn promote_learners(self: Arc<Self>) {
        let mut stalled = StalledLearners::default();
        loop {
            self.ctx.next_tick(LOOK_INTERVAL).await;
            if !self.ctx.leadership.is_leader() || !is_changing(self.ctx.raft.metrics().borrow_watched().membership_config.membership()) {
                stalled = StalledLearners::default();
                self.ctx.leadership.leads().await;
                continue;
            }
            let _one = self.one_change.lock().await;
            if let Err(err) = self.promotion_step(&mut stalled).await {
                tracing::warn!(error = %err, "promoting learners; this is tried again");
            }
        }
    }

    async fn promotion_step(&self, stalled: &mut StalledLearners) -> Result<()> {
        self.leave_joint().await?;
        let Some(view) = self.view() else { return Ok(()) };
        if let Some(id) = view.ready_voter() {
            if self.append_within_timeout(view.with(|voters, _| voters.extend([id]))?, view.at).await? {
                tracing::info!(member = %format_args!("{id:x}"), "an added member has the log, and votes");
            }
            return Ok(());
        }
        let Some(step) = view.added_servers_step() else { return Ok(()) };
        let added: Vec<u64> = added_servers(&view.membership).into_keys().collect();
        let progress = added.iter().map(|&id| {
            let is_sent_snapshot = self.ctx.counters().peers.get(id).is_some_and(|peer| peer.is_sent_snapshot());
            let matched = view.members.get(&id).map_or(0, |member| member.matched);
            (id, matched, is_sent_snapshot || (view.is_in_sync(id) && view.is_active(id)))
        });
        let limit = self.promotion_timeout.get().copied().unwrap_or(Duration::MAX);
        let stalled = stalled.find_stalled(Instant::now(), limit, progress);
        let reason = match step {
            Step::Remove(reason) => reason,
            _ if !stalled.is_empty() => format!("{} has made no progress for {limit:?}", hex_list(&stalled)),
            Step::Wait => return Ok(()),
            Step::Promote(membership) => {
                if self.append_within_timeout(Plan::Replace(membership), view.at).await? {
                    tracing::info!(members = hex_list(&added), "the added servers have the log, and vote");
                    self.leave_joint().await?;
                }
                return Ok(());
            }
        };
        if self.append_within_timeout(view.with(|_, members| members.retain(|id, _| !added.contains(id)))?, view.at).await? {
            tracing::warn!(
                members = hex_list(&added),
                reason,
                "removed the added servers again: they are clients from their next start on"
            );
        }
        Ok(())
    }

    /// Takes a joint membership, if there is one and it is committed, to its last set.
    async fn leave_joint(&self) -> Result<()> {
        let (at, next) = {
            let metrics = self.ctx.raft.metrics();
            let now = metrics.borrow_watched();
            if now.membership_config.log_id() != now.committed_membership_config.log_id() {
                return Ok(());
            }
            (*now.membership_config.log_id(), without_joint(now.membership_config.membership()))
        };
        let Some(next) = next else { return Ok(()) };
        let voters: Vec<u64> = next.voter_ids().collect();
        if self.append_within_timeout(Plan::Replace(next), at).await? {
            tracing::info!(voters = hex_list(&voters), "the change of the servers is complete");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::MemberStatus;
    use super::super::plan::tests::{DOWN, LEARNER, UP, url, view};
    use super::*;
    use crate::error::ApplyError;
    use crate::proto::peer::change_request::Change;

    fn node(id: u8) -> bytes::Bytes {
        vec![id; NODE_BYTES].into()
    }

    fn servers(urls: &[u64], replaces: &[u64]) -> Enlist {
        let members = urls.iter().map(|&id| Enlisted { peer_urls: url(id), node: node(id as u8) }).collect();
        Enlist { members, replaces: replaces.to_vec(), even_alive: false }
    }

    /// New members get the ids from 90 on.
    fn plan(view: &MembershipView, servers: &Enlist) -> Result<Membership> {
        let mut ids = 90..;
        match view.plan_servers(servers, &mut || ids.next().unwrap())? {
            (90, Plan::Replace(membership)) => Ok(membership),
            other => panic!("{other:?}"),
        }
    }

    fn refused(view: &MembershipView, servers: &Enlist) -> Option<String> {
        match plan(view, servers) {
            Ok(_) => None,
            Err(Error::Ineligible { reason, .. }) => Some(reason),
            Err(err) => panic!("{err}"),
        }
    }

    /// The view after servers were added, which are in the given state.
    fn after(mut view: MembershipView, servers: &Enlist, new: &[MemberStatus]) -> MembershipView {
        view.membership = plan(&view, servers).unwrap();
        view.members.extend((90..).zip(new.iter().cloned()));
        view
    }

    #[test]
    fn ineligible_servers_are_refused_with_a_reason() {
        use reason::*;
        let alive = Enlist { even_alive: true, ..servers(&[9], &[3]) };
        for (n, but, change, outcome) in [
            (1, &[][..], servers(&[8, 9], &[]), None),
            (1, &[], servers(&[9], &[]), Some(SERVER_COUNT)),
            (1, &[], servers(&[7, 8, 9], &[]), Some(SERVER_COUNT)),
            (1, &[], servers(&[1, 9], &[]), Some(ADDRESS_TAKEN)),
            (1, &[], servers(&[9, 9], &[]), Some(ALREADY_MEMBER)),
            (2, &[], servers(&[9], &[]), None),
            (2, &[(2, DOWN)], servers(&[9], &[]), Some(QUORUM_AT_RISK)),
            (3, &[], servers(&[8, 9], &[]), Some(SERVER_COUNT)),
            (3, &[], servers(&[9], &[3]), Some(STILL_ALIVE)),
            (3, &[], alive.clone(), None),
            (3, &[(2, DOWN)], alive, Some(QUORUM_AT_RISK)),
            (3, &[(3, DOWN)], servers(&[9], &[3]), None),
            (3, &[(3, DOWN)], servers(&[3], &[3]), None),
            (3, &[(3, DOWN)], servers(&[2], &[3]), Some(ADDRESS_TAKEN)),
            (3, &[(3, DOWN)], servers(&[9], &[4]), Some(NOT_A_SERVER)),
            (3, &[(3, DOWN), (2, DOWN)], servers(&[9], &[3]), Some(QUORUM_AT_RISK)),
            (4, &[(3, DOWN), (4, LEARNER)], servers(&[9], &[4]), Some(NOT_A_SERVER)),
            (1, &[], Enlist { even_alive: true, ..servers(&[9], &[1]) }, None),
            (1, &[], servers(&[9], &[1]), Some(STILL_ALIVE)),
        ] {
            assert_eq!(refused(&view(n, but), &change).as_deref(), outcome, "{n} {but:?} {change:?}");
        }
        let busy = after(view(1, &[]), &servers(&[8, 9], &[]), &[DOWN, DOWN]);
        assert_eq!(refused(&busy, &servers(&[6, 7], &[])).as_deref(), Some(BUSY));
        // Nor is one of them promoted alone.
        let alone = after(view(1, &[]), &servers(&[8, 9], &[]), &[LEARNER, LEARNER]);
        assert!(matches!(alone.plan(&Change::Promote(90), &mut || 0, true), Err(Error::Apply(ApplyError::LearnerNotReady))));
    }

    /// One joint change, when both are up and have the log, and not before.
    #[test]
    fn one_becomes_three_at_once() {
        let behind = MemberStatus { matched: 89, ..LEARNER };
        let down = MemberStatus { active: false, ..LEARNER };
        for (b, c, ready) in [(LEARNER, behind, false), (LEARNER, down, false), (LEARNER, LEARNER, true)] {
            let view = after(view(1, &[]), &servers(&[8, 9], &[]), &[b, c]);
            assert!(view.membership.voter_ids().eq([1]) && is_changing(&view.membership));
            let step = view.added_servers_step().unwrap();
            let Step::Promote(joint) = step else {
                assert!(!ready && step == Step::Wait);
                continue;
            };
            assert!(ready && *joint.get_joint_config() == vec![[1].into(), [1, 90, 91].into()], "{joint:?}");
            let last = without_joint(&joint).unwrap();
            assert_eq!(*last.get_joint_config(), vec![[1, 90, 91].into()]);
            assert!(without_joint(&last).is_none() && added_servers(&last).is_empty() && !is_changing(&last));
        }
    }

    #[test]
    fn the_dead_one_goes_as_the_new_one_comes() {
        let view = after(view(3, &[(3, DOWN)]), &servers(&[9], &[3]), &[LEARNER]);
        let Some(Step::Promote(joint)) = view.added_servers_step() else { panic!("it waits") };
        assert_eq!(*joint.get_joint_config(), vec![[1, 2, 3].into(), [1, 2, 90].into()]);
        let last = without_joint(&joint).unwrap();
        assert_eq!(*last.get_joint_config(), vec![[1, 2, 90].into()]);
        assert!(last.get_node(&3).is_none() && last.get_node(&90).is_some());
    }

    /// A promotion is begun only while it can be completed, and given up when it cannot any more.
    #[test]
    fn other_changes_meanwhile_are_noticed() {
        let mut one_left = after(view(1, &[]), &servers(&[8, 9], &[]), &[LEARNER, LEARNER]);
        let Ok(Plan::Replace(without)) = one_left.with(|_, members| drop(members.remove(&91))) else { panic!("refused") };
        one_left.membership = without;
        assert!(matches!(one_left.added_servers_step(), Some(Step::Remove(_))));
        let mut two_down = after(view(3, &[(3, DOWN)]), &servers(&[9], &[3]), &[LEARNER]);
        two_down.members.insert(2, DOWN);
        assert_eq!(two_down.added_servers_step(), Some(Step::Wait));
        two_down.members.insert(2, UP);
        assert!(matches!(two_down.added_servers_step(), Some(Step::Promote(_))));
        assert_eq!(view(3, &[]).added_servers_step(), None);
    }

    #[test]
    fn learners_without_progress_are_reported() {
        let (start, limit) = (Instant::now(), Duration::from_secs(300));
        let mut learners = StalledLearners::default();
        let mut find_stalled =
            |after: u64, all: &[(u64, u64, bool)]| learners.find_stalled(start + Duration::from_secs(after), limit, all.iter().copied());
        assert!(find_stalled(0, &[(1, 0, false), (2, 0, false), (3, 7, true)]).is_empty());
        // 1 gets something, 2 is sent a snapshot, 3 has all there is; then each stops.
        assert!(find_stalled(299, &[(1, 5, false), (2, 0, true), (3, 7, true)]).is_empty());
        assert!(find_stalled(598, &[(1, 5, false), (2, 0, false), (3, 7, true)]).is_empty());
        assert_eq!(find_stalled(599, &[(1, 5, false), (2, 0, false), (3, 7, false)]), [1, 2]);
        // One that was removed and is added again begins anew.
        assert_eq!(find_stalled(898, &[(3, 7, false)]), [3]);
        assert!(find_stalled(900, &[(1, 5, false)]).is_empty());
    }
}
