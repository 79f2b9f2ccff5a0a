//! Promotes learners automatically. There are two kinds:
//!
//! - A member that a client has added as a voter starts as a learner if it would raise the quorum. It is promoted individually, by the
//!   rules of [`ready_voter`](MembershipView::ready_voter).
//! - *Servers*, the members of the embedded mode, are added by an `AddServers` request, and are promoted as a group.
//!
//! A member is *up*, or active, if the leader has heard from it within an election timeout. It *has the log*, or is in sync, if it lacks at
//! most a small part of the leader's log.
//!
//! Servers join as learners, and are promoted in a single change once all of them have the log. A cluster thus grows from one server to
//! three without ever having two, where the loss of either server would stop the cluster. Likewise, a replaced server leaves in the same
//! change that promotes its replacement.
//!
//! ```text
//! voters        added                        when all of them have the log
//! [a]           b, c                         [a] to [a b c], which is joint; then [a b c]
//! [a b d]       c, in place of d             [a b d] to [a b c]; then [a b c], and d is removed
//! ```
//!
//! A server normally has to have the log before it is promoted. Two kinds of server are exempt: the replacement of a dead server, and a
//! single server that fills a vacancy. In both cases the new server is promoted as soon as it runs, provided that the other voters can
//! commit without it. If the leader is lost while that server catches up, its vote can then help to elect another. A server that stalls
//! after its promotion is not removed, because that would leave its place empty. Instead,
//! [`stalled_voters`](ClusterMembership::stalled_voters) reports the server, so that it can be replaced in turn.
//!
//! The intent is stored in the membership. A learner that was added as a voter has `voter_to_be`. A learner that was added as a server
//! records its group in `promotion_group` (0 for none), and the members it `replaces`. This record is written by the entry that adds the
//! learners, so any leader can continue after a leader change or a restart. Any leader also completes a joint membership. Only the timer
//! that detects a learner without progress ([`StallTimers`]) restarts with each new leader.
//!
//! # The leader's loop
//! [`promote_learners`](ClusterMembership::promote_learners) polls the membership, and checks in this order:
//!
//! | if the membership | the leader appends |
//! |---|---|
//! | is joint | its second set: [`leave_joint`](ClusterMembership::leave_joint) |
//! | has a learner that was added as a voter, and is ready | its promotion: [`ready_voter`](MembershipView::ready_voter) |
//! | has learners added as servers | their promotion or removal: [`added_servers_step`](MembershipView::added_servers_step) |
//!
//! # Leader failure between the two entries
//! The next leader completes the change. A joint membership is never reverted, so added servers can be removed only before the joint entry:
//!
//! ```text
//! its log has the joint entry     it commits that entry, at the latest along with its own first entry, then appends the final membership
//! its log does not                the old voters and the learners remain, and it starts the change again
//! ```
//!
//! While the joint entry is in a member's log, that member needs a majority of both sets to be elected or to commit. If either set has no
//! majority without the failed leader, the cluster therefore waits for that leader to return. This happens if the leader was the only
//! server, or if a set has three servers and another of them is dead too. No acknowledged write is lost.
//!
//! # Invariants
//! - A change of the servers is validated before anything is modified. The leader first waits for an election timeout, so that it has heard
//!   from all live members. A server that is replaced as dead must have been silent for three election timeouts.
//! - Servers are added one group at a time. They do not affect the quorum while they wait.
//! - Adding servers leaves one, three or five voters. A learner in a group cannot be promoted in any other way.
//! - A learner that makes no progress for the promotion timeout is removed together with the rest of its group, which cannot be promoted
//!   without it. A learner makes progress while its log grows, or while it receives or installs a snapshot. After three failed transfers,
//!   snapshots no longer count, because each transfer starts again from the first chunk. A learner that is up and has the log never times
//!   out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::Instant;

use super::ClusterMembership;
use super::plan::{MembershipView, Plan, checked_urls};
use crate::error::{ApplyError, Error, Result};
use crate::member::hex_list;
use crate::proto::internal::Member;
use crate::proto::peer::{AddServers, NewServer};
use crate::raft::Membership;
use crate::raft::members::can_be_stored;
use crate::raft::voters::quorum;
use crate::runtime::environment::{Fault, has_planted_bug};
use crate::util::stopwatch::Stopwatch;
use crate::util::sync::lock;

/// The allowed numbers of voting servers. An even number is no safer than the odd number below it.
const SERVERS: [usize; 3] = [1, 3, 5];

/// The number of election timeouts for which a server must be silent to be replaced as dead. One is too few, because a busy machine can be
/// silent that long.
pub(super) const DEAD_TIMEOUTS: u32 = 3;

/// The length of a node id, in bytes. It identifies a node of the embedded mode, and is distinct from the id of that node's member.
const NODE_BYTES: usize = 16;

/// How often the leader polls for learners to promote.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Stable, machine-readable reasons for rejecting a change of the servers.
pub(crate) mod reason {
    pub const BUSY: &str = "Busy";
    /// This node cannot execute changes now; another node may be able to.
    pub const NOT_READY: &str = "NotReady";
    pub const ALREADY_MEMBER: &str = "AlreadyMember";
    pub const ADDRESS_TAKEN: &str = "AddressTaken";
    pub const NOT_A_SERVER: &str = "NotAServer";
    pub const STILL_ALIVE: &str = "StillAlive";
    pub const SERVER_COUNT: &str = "ServerCount";
    pub const QUORUM_AT_RISK: &str = "QuorumAtRisk";
}

/// Builds an `Ineligible` error.
pub(crate) fn ineligible(reason: &str, what: impl Into<String>) -> Error {
    Error::Ineligible { reason: reason.into(), what: what.into() }
}

/// The next step for added servers.
#[derive(Debug, PartialEq)]
enum Step {
    Wait,
    /// All added servers are ready, so the leader appends this joint membership.
    Promote(Membership),
    /// The added servers can never be promoted, for the given reason.
    Remove(String),
}

/// The learners that are to be promoted together.
fn added_servers(membership: &Membership) -> BTreeMap<u64, &Member> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    membership
        .nodes()
        .filter(|(id, member)| member.promotion_group != 0 && !voters.contains(id))
        .map(|(&id, member)| (id, member))
        .collect()
}

/// Whether an automatic change of the voters is pending.
pub(super) fn is_changing(membership: &Membership) -> bool {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let will_vote = |(id, member): (&u64, &Member)| !voters.contains(id) && (member.promotion_group != 0 || member.voter_to_be);
    membership.get_joint_config().len() > 1 || membership.nodes().any(will_vote)
}

/// The membership that follows a joint one: its second set votes, and voters that are only in the first set are removed. Returns `None` if
/// the membership is not joint.
fn without_joint(membership: &Membership) -> Option<Membership> {
    let (last, before) = membership.get_joint_config().split_last()?;
    if before.is_empty() {
        return None;
    }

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

    /// Checks whether these servers may be added. Returns the first server's id and the entry to append.
    pub(super) fn plan_servers(&self, servers: &AddServers, new_id: &mut dyn FnMut() -> u64) -> Result<(u64, Plan)> {
        let AddServers { members: new, replaces, even_alive } = servers;
        if new.is_empty() || new.iter().any(|server| server.node.len() != NODE_BYTES) {
            return Err(Error::Failed("the request to add servers lists no servers, or has a malformed node id".into()));
        }

        if let Some((&id, _)) = added_servers(&self.membership).first_key_value() {
            let what = format!("{} is being promoted, and does not vote yet; wait until it does, or remove it", self.name(id));
            return Err(ineligible(reason::BUSY, what));
        }

        // The id of the first server names the group.
        let mut members = self.nodes();
        let mut group = 0;
        for NewServer { peer_urls, node } in new {
            let urls = checked_urls(peer_urls)?;

            // A node must not be a member twice, unless it replaces its own dead member. That happens if the node's machine was rolled back
            // to a time when it was a client. So the node's existing member is a conflict unless it is both replaced and inactive.
            let is_same_node = |(id, member): &(&u64, &Member)| member.node == *node && (!replaces.contains(id) || self.is_active(**id));
            if let Some((&id, _)) = members.iter().find(is_same_node) {
                return Err(ineligible(reason::ALREADY_MEMBER, format!("the node at {} is {}", urls.join(", "), self.name(id))));
            }

            // The address of a dead server may have been reused by another node, or by the same machine with a new disk. A server that is
            // being replaced counts as dead too. The servers that this loop has added are not in `self.members`, so they do not count as
            // dead.
            let is_dead = |id: &u64| replaces.contains(id) || self.members.contains_key(id) && !self.is_active(*id);
            let holds_address = |(id, member): &(&u64, &Member)| !is_dead(id) && member.peer_urls.iter().any(|url| urls.contains(url));
            if let Some((&id, _)) = members.iter().find(holds_address) {
                let what = format!("{} is the address of {}; remove that member first", urls.join(", "), self.name(id));
                return Err(ineligible(reason::ADDRESS_TAKEN, what));
            }

            let id = new_id();
            group = if group == 0 { id } else { group };
            let member =
                Member { peer_urls: urls, node: node.clone(), promotion_group: group, replaces: replaces.clone(), ..Member::default() };
            members.insert(id, member);
        }

        let voters = self.voters();
        for &id in replaces {
            if !voters.contains(&id) {
                return Err(ineligible(reason::NOT_A_SERVER, format!("{} does not vote, and cannot be replaced", self.name(id))));
            }
            if !even_alive && self.is_active(id) {
                let what =
                    format!("{} is up; replacing a live server must be requested explicitly (--even-alive, replace_alive)", self.name(id));
                return Err(ineligible(reason::STILL_ALIVE, what));
            }
        }

        let stay: BTreeSet<u64> = voters.iter().copied().filter(|id| !replaces.contains(id)).collect();
        let after = stay.len() + new.len();
        if !SERVERS.contains(&after) {
            let what = format!("there are {} servers, and there would be {after}; a cluster has one, three or five", voters.len());
            return Err(ineligible(reason::SERVER_COUNT, what));
        }

        // The servers that stay, and are up, must be a quorum of the present voters by themselves.
        let active = self.count_active(&stay);
        let needed = quorum(voters.len());
        // The exception is a change in which no server stays, as when a single server moves to another node.
        if !stay.is_empty() && active < needed {
            let what = format!("only {active} of the {} remaining servers are up, and {needed} are needed", stay.len());
            return Err(ineligible(reason::QUORUM_AT_RISK, what));
        }

        if !can_be_stored(members.values()) {
            return Err(ApplyError::RequestTooLarge.into());
        }
        let membership = Membership::new(vec![voters], members).map_err(Error::failed)?;
        Ok((group, Plan::Replace(membership)))
    }

    /// The next step for added servers; `None` if there are none.
    fn added_servers_step(&self) -> Option<Step> {
        let added = added_servers(&self.membership);
        if added.is_empty() {
            return None;
        }
        let voters = self.voters();
        let replaced: BTreeSet<u64> = added.values().flat_map(|member| &member.replaces).copied().collect();
        let goal: BTreeSet<u64> = voters.difference(&replaced).copied().chain(added.keys().copied()).collect();
        if !SERVERS.contains(&goal.len()) {
            // Another membership change has intervened.
            return Some(Step::Remove(format!("with {} others there would be {} voters", goal.len() - added.len(), goal.len())));
        }

        // A server may vote before it has the log (`may_lag`) on two conditions. It must not replace a working server. And the voters that
        // stay must be able to commit without it.
        let staying: BTreeSet<u64> = voters.difference(&replaced).copied().collect();
        // The number of voters stays the same, and none of the replaced ones is up.
        let replaces_dead_voters = goal.len() == voters.len() && self.count_active(&replaced) == 0;
        let fills_vacancy = replaced.is_empty() && added.len() == 1;
        let may_lag = (replaces_dead_voters || fills_vacancy)
            && self.count_active(&staying) >= quorum(goal.len())
            && !has_planted_bug(Fault::HiddenVoters);
        let is_ready = added.keys().all(|id| self.is_active(*id) && (may_lag || self.is_in_sync(*id)));

        // The joint membership needs a majority of both sets.
        let has_quorum = |set: &BTreeSet<u64>| self.count_active(set) >= quorum(set.len());
        if !is_ready || !has_quorum(&voters) || !has_quorum(&goal) {
            return Some(Step::Wait);
        }
        Some(Membership::new(vec![voters, goal], self.nodes()).map_or(Step::Wait, Step::Promote))
    }

    /// Chooses a learner that is ready for promotion; `None` if there is none. Only the learners that were added as voters are considered.
    ///
    /// The first case that applies decides. "2 of 3" stands for a quorum of two among three voters.
    ///
    /// 1. The number of voters is even, so one more leaves the quorum unchanged: 2 of 2 becomes 2 of 3. Any learner is ready, even one that
    ///    is down, but one that is up is preferred.
    /// 2. The number is odd, so one more raises the quorum: 2 of 3 becomes 3 of 4. A learner is ready if it is up and has the log.
    /// 3. The number is odd, and no learner qualifies for case 2, but all voters and at least two learners are up. One learner is ready
    ///    without the log, and another follows by case 1. Together they let the cluster survive one more failure: 2 of 3 becomes 3 of 5.
    fn ready_voter(&self) -> Option<u64> {
        let voters = self.voters();
        let learners = self.membership.nodes().filter(|(id, member)| member.voter_to_be && !voters.contains(id));
        let (up, down): (Vec<u64>, Vec<u64>) = learners.map(|(&id, _)| id).partition(|id| self.is_active(*id));

        // Case 1.
        if self.has_room_for_voter() {
            return up.first().or(down.first()).copied();
        }

        // Case 2, or else case 3. Case 3 needs all voters to be up, or every commit would wait for the promoted learner to catch up.
        let second = if self.count_active(&voters) == voters.len() { up.get(1) } else { None };
        up.iter().find(|id| self.is_in_sync(**id)).or(second).copied()
    }
}

/// Measures how long the servers that are catching up have made no progress.
#[derive(Default)]
pub(super) struct StallTimers {
    /// For each server, a number that grows with its progress, and the time since it last grew.
    servers: BTreeMap<u64, (u64, Duration)>,
    /// Measures the time between two polls. It discounts pauses of this process, because a paused leader sends nothing.
    stopwatch: Stopwatch,
}

impl StallTimers {
    /// Updates the timers, and returns the servers whose timer has reached `limit`.
    ///
    /// Each item of `all` is `(id, progress, is_in_sync)`. `is_in_sync` marks a server that has nothing left to do. A server's timer
    /// restarts if that flag is set, or if `progress` has grown since the last call. Otherwise the timer keeps running. A server that is
    /// missing from `all` loses its timer.
    fn find_stalled(&mut self, now: Instant, limit: Duration, all: impl IntoIterator<Item = (u64, u64, bool)>) -> Vec<u64> {
        let gap = self.stopwatch.lap(now);
        let timers = all.into_iter().map(|(id, progress, is_in_sync)| match self.servers.get(&id) {
            Some(&(before, waited)) if progress <= before && !is_in_sync => (id, (progress, waited + gap)),
            _ => (id, (progress, Duration::ZERO)),
        });
        self.servers = timers.collect();

        self.servers.iter().filter(|(_, (_, waited))| *waited >= limit).map(|(id, _)| *id).collect()
    }
}

impl ClusterMembership {
    /// As the leader, waits long enough to hear from all live members. A new leader has not heard from any member yet, and would otherwise
    /// consider them dead. The wait is one election timeout, or [`DEAD_TIMEOUTS`] of them if `servers` replaces a server as dead. Returns
    /// whether this member still leads afterwards, according to `leads`.
    pub(super) async fn wait_for_contact(&self, servers: &AddServers, leads: impl Fn() -> bool) -> Result<bool> {
        let timeouts = if servers.replaces.is_empty() || servers.even_alive { 1 } else { DEAD_TIMEOUTS };
        for _ in 0..timeouts {
            if !leads() {
                return Ok(false);
            }
            self.ctx.pause(self.ctx.options.election_timeout).await?;

            let is_up = |id: &u64| self.ctx.leadership.contact(&self.ctx.raft.metrics().borrow_watched(), *id).recent;
            // A server that is to be replaced as dead has responded. The change will be rejected, so there is no need to wait longer.
            if !servers.even_alive && servers.replaces.iter().any(is_up) {
                break;
            }
        }
        Ok(leads())
    }

    /// Promotes learners whenever this member leads.
    pub(in crate::member) async fn promote_learners(self: Arc<Self>) {
        let mut timers = StallTimers::default();
        loop {
            self.ctx.next_tick(POLL_INTERVAL).await;
            if !self.ctx.leadership.is_leader() || !is_changing(self.ctx.raft.metrics().borrow_watched().membership_config.membership()) {
                timers = StallTimers::default();
                // Sleep while this member does not lead, or has no peers. Otherwise this returns at once.
                self.ctx.leadership.until_leading_peers().await;
                continue;
            }

            let _one = self.one_change.lock().await;
            if let Err(err) = self.promotion_step(&mut timers).await {
                tracing::warn!(error = %err, "failed to promote learners; will retry");
            }
        }
    }

    async fn promotion_step(&self, timers: &mut StallTimers) -> Result<()> {
        self.leave_joint().await?;
        let Some(view) = self.view() else { return Ok(()) };

        if let Some(id) = view.ready_voter() {
            let plan = view.with(|voters, _| voters.extend([id]))?;
            if self.append_within_timeout(plan, view.at).await? {
                tracing::info!(member = %format_args!("{id:x}"), "an added member is now a voter");
            }
            return Ok(());
        }

        let Some(step) = view.added_servers_step() else { return Ok(()) };
        let added: Vec<u64> = added_servers(&view.membership).into_keys().collect();
        let stalled = self.find_stalled(timers, &view, &added);
        // Find the reason for removing the group, or return. A stalled learner takes precedence over `Wait` and `Promote`.
        let reason = match step {
            Step::Remove(reason) => reason,
            _ if !stalled.is_empty() => format!("{} has made no progress for {:?}", hex_list(&stalled), self.promotion_timeout()),
            Step::Wait => return Ok(()),
            Step::Promote(membership) => {
                if self.append_within_timeout(Plan::Replace(membership), view.at).await? {
                    tracing::info!(members = hex_list(&added), "the added servers are now voters");
                    self.leave_joint().await?;
                }
                return Ok(());
            }
        };

        // The group cannot be promoted, so remove all of its learners.
        let plan = view.with(|_, members| members.retain(|id, _| !added.contains(id)))?;
        if self.append_within_timeout(plan, view.at).await? {
            tracing::warn!(
                members = hex_list(&added),
                reason,
                "rolled back the promotion of the added servers: they will be clients at their next start"
            );
        }
        Ok(())
    }

    /// As the leader, returns those of the `lagging` voters that have made no progress for the promotion timeout. Call this periodically,
    /// also on a follower: the timers start over with each leader.
    pub fn stalled_voters(&self, lagging: &[u64]) -> Vec<u64> {
        let view = if !lagging.is_empty() && self.ctx.leadership.is_leader() { self.view() } else { None };

        let mut timers = lock(&self.lagging_voters);
        match view {
            Some(view) => self.find_stalled(&mut timers, &view, lagging),
            None => {
                *timers = StallTimers::default();
                Vec::new()
            }
        }
    }

    /// Measures the progress of `servers`, and returns those that have made none for the promotion timeout. `servers` are either the
    /// learners of a group, or the lagging voters that were passed to `stalled_voters`.
    fn find_stalled(&self, timers: &mut StallTimers, view: &MembershipView, servers: &[u64]) -> Vec<u64> {
        let progress = servers.iter().map(|&id| {
            // Progress is the sum of two numbers: the last log index that the server has, and the completed steps of its snapshots. A
            // snapshot that is merely in flight does not show progress, because a stalled transfer is started again and again.
            let snapshot_steps = self.ctx.counters().peers.get(id).map_or(0, |peer| peer.snapshot_steps());
            let matched = view.members.get(&id).map_or(0, |member| member.matched);
            let has_log = view.is_in_sync(id) && view.is_active(id);
            if has_log && view.voters().contains(&id) {
                // This voter has received the log, yet the caller of `stalled_voters` says that it lags. So the voter has not applied the
                // log, and receiving more entries does not help. Report a constant progress of 0, so that its timer keeps running.
                return (id, 0, false);
            }
            // Here `has_log` is true only for a learner. That learner is just waiting for the rest of its group, so its timer restarts.
            (id, matched + snapshot_steps, has_log)
        });
        timers.find_stalled(Instant::now(), self.promotion_timeout(), progress)
    }

    fn promotion_timeout(&self) -> Duration {
        self.promotion_timeout.get().copied().unwrap_or(Duration::MAX)
    }

    /// Completes a committed joint membership, if there is one, by moving to its second set.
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
        // If this leader is among the voters that leave, this tries to hand over the leadership. It returns false if another member leads
        // now, and that member then completes the change.
        if !self.prepare_departures(&next).await {
            return Ok(());
        }

        let voters: Vec<u64> = next.voter_ids().collect();
        if self.append_within_timeout(Plan::Replace(next), at).await? {
            tracing::info!(voters = hex_list(&voters), "the membership change is complete");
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

    fn servers(urls: &[u64], replaces: &[u64]) -> AddServers {
        let members = urls.iter().map(|&id| NewServer { peer_urls: url(id), node: node(id as u8) }).collect();
        AddServers { members, replaces: replaces.to_vec(), even_alive: false }
    }

    /// New members get ids starting at 90.
    fn plan(view: &MembershipView, servers: &AddServers) -> Result<Membership> {
        let mut ids = 90..;
        match view.plan_servers(servers, &mut || ids.next().unwrap())? {
            (90, Plan::Replace(membership)) => Ok(membership),
            other => panic!("{other:?}"),
        }
    }

    fn refused(view: &MembershipView, servers: &AddServers) -> Option<String> {
        match plan(view, servers) {
            Ok(_) => None,
            Err(Error::Ineligible { reason, .. }) => Some(reason),
            Err(err) => panic!("{err}"),
        }
    }

    /// The view after adding `servers`, with the statuses in `new`.
    fn after(mut view: MembershipView, servers: &AddServers, new: &[MemberStatus]) -> MembershipView {
        view.membership = plan(&view, servers).unwrap();
        view.members.extend((90..).zip(new.iter().cloned()));
        view
    }

    #[test]
    fn malformed_request_is_refused() {
        let mut without_node = servers(&[8, 9], &[]);
        without_node.members[1].node.clear();
        for request in [servers(&[], &[]), without_node] {
            assert!(matches!(plan(&view(1, &[]), &request), Err(Error::Failed(_))), "{request:?}");
        }
    }

    #[test]
    fn ineligible_servers_are_refused_with_a_reason() {
        use reason::*;
        let alive = AddServers { even_alive: true, ..servers(&[9], &[3]) };
        for (n, but, change, outcome) in [
            (1, &[][..], servers(&[8, 9], &[]), None),
            (1, &[], servers(&[9], &[]), Some(SERVER_COUNT)),
            (1, &[], servers(&[7, 8, 9], &[]), Some(SERVER_COUNT)),
            (1, &[], servers(&[1, 9], &[]), Some(ADDRESS_TAKEN)),
            (1, &[], servers(&[9, 9], &[]), Some(ALREADY_MEMBER)),
            (2, &[], servers(&[9], &[]), None),
            (2, &[(2, DOWN)], servers(&[9], &[]), Some(QUORUM_AT_RISK)),
            (3, &[], servers(&[8, 9], &[]), None),
            (3, &[], servers(&[9], &[]), Some(SERVER_COUNT)),
            (5, &[], servers(&[8, 9], &[]), Some(SERVER_COUNT)),
            (5, &[(4, DOWN), (5, DOWN)], servers(&[4], &[5]), None),
            (3, &[], servers(&[9], &[3]), Some(STILL_ALIVE)),
            (3, &[], alive.clone(), None),
            (3, &[(2, DOWN)], alive, Some(QUORUM_AT_RISK)),
            (3, &[(3, DOWN)], servers(&[9], &[3]), None),
            (3, &[(3, DOWN)], servers(&[3], &[3]), None),
            (3, &[(3, DOWN)], servers(&[2], &[3]), Some(ADDRESS_TAKEN)),
            (3, &[(3, DOWN)], servers(&[9], &[4]), Some(NOT_A_SERVER)),
            (3, &[(3, DOWN), (2, DOWN)], servers(&[9], &[3]), Some(QUORUM_AT_RISK)),
            (4, &[(3, DOWN), (4, LEARNER)], servers(&[9], &[4]), Some(NOT_A_SERVER)),
            (1, &[], AddServers { even_alive: true, ..servers(&[9], &[1]) }, None),
            (1, &[], servers(&[9], &[1]), Some(STILL_ALIVE)),
        ] {
            assert_eq!(refused(&view(n, but), &change).as_deref(), outcome, "{n} {but:?} {change:?}");
        }
        let busy = after(view(1, &[]), &servers(&[8, 9], &[]), &[DOWN, DOWN]);
        assert_eq!(refused(&busy, &servers(&[6, 7], &[])).as_deref(), Some(BUSY));
        // A member of a group cannot be promoted individually.
        let alone = after(view(1, &[]), &servers(&[8, 9], &[]), &[LEARNER, LEARNER]);
        assert!(matches!(alone.plan(&Change::Promote(90), &mut || 0, true), Err(Error::Apply(ApplyError::LearnerNotReady))));
    }

    /// Servers are promoted in a single joint change, and only once both are up and have the log.
    #[test]
    fn one_server_grows_to_three_in_one_change() {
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
    fn dead_server_is_replaced_in_one_change() {
        let view = after(view(3, &[(3, DOWN)]), &servers(&[9], &[3]), &[LEARNER]);
        let Some(Step::Promote(joint)) = view.added_servers_step() else { panic!("expected a promotion") };
        assert_eq!(*joint.get_joint_config(), vec![[1, 2, 3].into(), [1, 2, 90].into()]);
        let last = without_joint(&joint).unwrap();
        assert_eq!(*last.get_joint_config(), vec![[1, 2, 90].into()]);
        assert!(last.get_node(&3).is_none() && last.get_node(&90).is_some());
    }

    #[test]
    fn server_votes_before_it_has_the_log_only_for_a_dead_voter_or_a_vacancy() {
        let empty = MemberStatus { matched: 0, ..LEARNER };
        let is_promoted =
            |before, change: &AddServers, new| matches!(after(before, change, &[new]).added_servers_step(), Some(Step::Promote(_)));
        let replace = AddServers { even_alive: true, ..servers(&[9], &[3]) };
        assert!(is_promoted(view(3, &[(3, DOWN)]), &replace, empty.clone()));
        assert!(is_promoted(view(2, &[]), &servers(&[9], &[]), empty.clone()));
        assert!(!is_promoted(view(3, &[]), &replace, empty.clone()));
        assert!(!is_promoted(view(3, &[(3, DOWN)]), &replace, MemberStatus { active: false, ..empty }));
    }

    #[test]
    fn node_replaces_its_own_member_only_if_that_is_dead() {
        for (status, outcome) in [(DOWN, None), (UP, Some(reason::ALREADY_MEMBER))] {
            let mut view = view(3, &[(3, status)]);
            let mut members = view.nodes();
            members.entry(3).and_modify(|member| member.node = node(9));
            view.membership = Membership::new(vec![view.voters()], members).unwrap();
            assert_eq!(refused(&view, &AddServers { even_alive: true, ..servers(&[9], &[3]) }).as_deref(), outcome);
        }
    }

    /// A promotion starts only if it can complete, and is abandoned once it cannot.
    #[test]
    fn promotion_reacts_to_concurrent_changes() {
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
    fn pending_voter_is_promoted_early_if_that_adds_fault_tolerance() {
        let behind = MemberStatus { matched: 0, ..LEARNER };
        let down = MemberStatus { active: false, ..behind };
        for (voters, pending, ready) in [
            (3, vec![LEARNER], Some(4)),
            (3, vec![behind.clone()], None),
            (3, vec![behind.clone(), down.clone()], None),
            (3, vec![behind.clone(), behind.clone()], Some(5)),
            // A voter was removed after its replacement had been added.
            (2, vec![down.clone()], Some(3)),
            (4, vec![down, behind], Some(6)),
        ] {
            let pending: Vec<_> = (voters + 1..).zip(pending).collect();
            let mut view = view(voters + pending.len() as u64, &pending);
            let mut members = view.nodes();
            members.values_mut().for_each(|member| member.voter_to_be = true);
            view.membership = Membership::new(vec![view.voters()], members).unwrap();
            assert_eq!(view.ready_voter(), ready, "{voters} voters, {pending:?}");
            view.members.insert(2, DOWN);
            assert_eq!(view.ready_voter(), ready.filter(|id| *id != 5), "{voters} voters with one down, {pending:?}");
        }
    }

    #[test]
    fn learners_without_progress_are_reported() {
        let mut now = Instant::now();
        let mut learners = StallTimers::default();
        // Polls once a second, and returns the result of the last poll.
        let mut poll_for = |seconds: u64, all: &[(u64, u64, bool)]| {
            let mut stalled = Vec::new();
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                stalled = learners.find_stalled(now, Duration::from_secs(300), all.iter().copied());
            }
            stalled
        };
        assert!(poll_for(299, &[(1, 0, false), (2, 0, false), (3, 7, true)]).is_empty());
        // 1 receives entries, 2 is in sync for a moment, 3 has the whole log; then each stalls.
        assert!(poll_for(1, &[(1, 5, false), (2, 0, true), (3, 7, true)]).is_empty());
        assert!(poll_for(299, &[(1, 5, false), (2, 0, false), (3, 7, true)]).is_empty());
        assert_eq!(poll_for(1, &[(1, 5, false), (2, 0, false), (3, 7, false)]), [1, 2]);
        // A learner that is removed and added again starts over.
        assert_eq!(poll_for(299, &[(3, 7, false)]), [3]);
        assert!(poll_for(2, &[(1, 5, false)]).is_empty());
    }

    #[test]
    fn slow_learner_and_paused_leader_are_no_stall() {
        let start = Instant::now();
        let mut learners = StallTimers::default();
        let mut is_stalled = |second: u64, progress| {
            !learners.find_stalled(start + Duration::from_secs(second), Duration::from_secs(300), [(1, progress, false)]).is_empty()
        };
        assert!((0..3000).all(|second| !is_stalled(second, second / 299)));
        assert!(!is_stalled(3000 + 3600, 2999 / 299));
    }
}
