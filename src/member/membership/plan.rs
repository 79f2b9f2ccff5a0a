//! Validates membership changes on the leader, with etcd's checks in etcd's order, and computes the resulting membership.
//!
//! Clients and Raft may disagree on who votes. A member that is added as a voter gets `voter_to_be` set. If it would raise the quorum, it
//! starts as a Raft learner, and is promoted automatically. Clients see it as a voter from the start.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::Url;
use crate::error::{ApplyError, Error, Result};
use crate::proto::internal::Member;
use crate::proto::peer::change_request::Change;
use crate::raft::members::can_be_stored;
use crate::raft::voters::{is_only_voter, quorum};
use crate::raft::{LogId, Membership};
use crate::runtime::environment::{Fault, has_planted_bug};

/// The maximum number of entries that a learner may lack at its promotion. After the promotion, commits may have to wait until the new
/// voter has those entries. As in etcd, the learner may also lack no more than a tenth of the log.
const LAG_MAX: u64 = 1000;

/// One member, as the leader sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberStatus {
    /// Whether the member is a voter, or will be promoted automatically.
    pub voter: bool,
    /// Whether the member has started at least once. A member publishes its name when it starts.
    pub started: bool,
    /// Whether the leader has heard from the member within an election timeout. Always true for the leader.
    pub active: bool,
    /// The highest log index known to be replicated to the member.
    pub matched: u64,
}

/// The members as the leader sees them, while no change is in progress.
pub(super) struct MembershipView {
    /// The log id of the membership entry.
    pub at: Option<LogId>,
    pub membership: Membership,
    pub leader: u64,
    /// The index of the leader's last log entry.
    pub last: u64,
    pub members: BTreeMap<u64, MemberStatus>,
    pub max_learners: usize,
    /// Whether a member may take another member's URL, which happens when two nodes swap addresses.
    pub allows_shared_urls: bool,
}

/// The membership entry to append.
#[derive(Debug, PartialEq)]
pub(super) enum Plan {
    Replace(Membership),
    Update(u64, Member),
}

impl MembershipView {
    /// Counts the voters as clients see them, including those that await automatic promotion.
    fn count_voters(&self, which: impl Fn(&MemberStatus) -> bool) -> usize {
        self.members.values().filter(|member| member.voter && which(member)).count()
    }

    /// The members that vote in Raft now.
    pub fn voters(&self) -> BTreeSet<u64> {
        self.membership.voter_ids().collect()
    }

    pub fn nodes(&self) -> BTreeMap<u64, Member> {
        self.membership.nodes().map(|(&id, member)| (id, member.clone())).collect()
    }

    /// Whether some voter may be up although the checks do not yet count it as both active and started. There are two cases: an active
    /// voter has yet to publish its name, or an inactive voter has acknowledged nothing to this leader, which may just have been elected.
    pub fn is_settling(&self) -> bool {
        self.count_voters(|member| if member.active { !member.started } else { member.matched == 0 }) > 0
    }

    /// Formats the members that are unresponsive or have never started, with their peer URLs.
    pub fn absent(&self) -> String {
        let is_absent = |id| self.members.get(id).is_some_and(|member| !member.active || !member.started);
        let absent = self.membership.nodes().filter(|(id, _)| is_absent(*id));
        absent.map(|(id, member)| format!("{id:x} at {}", member.peer_urls.join(","))).collect::<Vec<_>>().join("; ")
    }

    /// Whether a member other than `own` has one of these peer URLs.
    fn has_peer_url(&self, urls: &[String], own: u64) -> bool {
        self.membership.nodes().any(|(&id, member)| id != own && member.peer_urls.iter().any(|url| urls.contains(url)))
    }

    /// Whether a member has nearly all of the log: at least nine tenths, and all but at most [`LAG_MAX`] entries.
    pub fn is_in_sync(&self, id: u64) -> bool {
        let matched = self.members.get(&id).map_or(0, |member| member.matched);
        matched.saturating_mul(10) >= self.last.saturating_mul(9) && self.last.saturating_sub(matched) <= LAG_MAX
    }

    pub fn is_active(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.active)
    }

    /// Whether one more voter would leave the quorum as it is, and so can only add to the fault tolerance.
    pub fn has_room_for_voter(&self) -> bool {
        let voters = self.membership.voter_ids().count();
        quorum(voters + 1) == quorum(voters) && !has_planted_bug(Fault::HiddenVoters)
    }

    /// Plans the membership that results from applying `change` to the voters and the members.
    pub fn with(&self, change: impl FnOnce(&mut BTreeSet<u64>, &mut BTreeMap<u64, Member>)) -> Result<Plan> {
        let mut voters = self.voters();
        let mut members = self.nodes();
        change(&mut voters, &mut members);
        Membership::new(vec![voters], members).map(Plan::Replace).map_err(Error::failed)
    }

    /// Validates a change. Returns the affected member and the entry to append. New members get ids from `new_id`.
    /// With `strict`, a change that might cost the quorum is rejected.
    pub fn plan(&self, change: &Change, new_id: &mut dyn FnMut() -> u64, strict: bool) -> Result<(u64, Plan)> {
        match change {
            Change::Add(add) => {
                let id = new_id();
                if strict {
                    self.check_add(add.learner)?;
                }
                if self.has_peer_url(&add.peer_urls, id) {
                    return Err(ApplyError::PeerUrlExists.into());
                }
                let learners = self.members.len() - self.count_voters(|_| true);
                if add.learner && learners >= self.max_learners {
                    return Err(ApplyError::TooManyLearners.into());
                }

                let member = Member { peer_urls: add.peer_urls.clone(), voter_to_be: !add.learner, ..Member::default() };
                self.check_size(id, &member)?;
                // A new voter that would raise the quorum starts as a learner. `voter_to_be` has it promoted later.
                let votes = !add.learner && self.has_room_for_voter();
                let plan = self.with(|voters, members| {
                    voters.extend(votes.then_some(id));
                    members.insert(id, member);
                });
                Ok((id, plan?))
            }
            Change::Remove(id) => {
                if strict {
                    self.check_remove(*id)?;
                }
                // Fails if there is no such member.
                self.member(*id)?;
                if is_only_voter(&self.membership, *id) {
                    // There would be no voter left.
                    return Err(ApplyError::NotEnoughStarted.into());
                }
                if strict {
                    self.check_quorum_without(*id)?;
                }

                let plan = self.with(|voters, members| {
                    voters.remove(id);
                    members.remove(id);
                });
                Ok((*id, plan?))
            }
            Change::Update(update) => {
                let mut member = self.member(update.id)?.clone();
                if !self.allows_shared_urls && self.has_peer_url(&update.peer_urls, update.id) {
                    return Err(ApplyError::PeerUrlExists.into());
                }

                member.peer_urls = update.peer_urls.clone();
                self.check_size(update.id, &member)?;
                Ok((update.id, Plan::Update(update.id, member)))
            }
            Change::Promote(id) => {
                let member = self.member(*id)?;
                if self.members.get(id).is_some_and(|member| member.voter) {
                    return Err(ApplyError::MemberNotLearner.into());
                }
                // Besides a learner that lags, two others are refused:
                // - One that `Change::AddServers` has added. The module `promotion` promotes it together with its group.
                // - With `strict`, one that is down, because promoting it would reduce fault tolerance. etcd lacks this check.
                if member.promotion_group != 0 || !self.is_in_sync(*id) || (strict && !self.is_active(*id)) {
                    return Err(ApplyError::LearnerNotReady.into());
                }

                // Each `1 +` is the promoted member, which counts as a voter that is started and active.
                let needed = quorum(1 + self.count_voters(|_| true));
                if strict && 1 + self.count_voters(|member| member.started) < needed {
                    return Err(ApplyError::NotEnoughStarted.into());
                }
                if strict && 1 + self.count_voters(|member| member.active) < needed {
                    return Err(ApplyError::UnhealthyCluster.into());
                }

                Ok((*id, self.with(|voters, _| voters.extend([*id]))?))
            }
            Change::AddServers(servers) => self.plan_servers(servers, new_id),
        }
    }

    /// Checks that the membership can still be stored after adding or replacing this member.
    fn check_size(&self, id: u64, member: &Member) -> Result<(), ApplyError> {
        let others = self.membership.nodes().filter(|(other, _)| **other != id).map(|(_, other)| other);
        if can_be_stored(others.chain([member])) { Ok(()) } else { Err(ApplyError::RequestTooLarge) }
    }

    fn member(&self, id: u64) -> Result<&Member, ApplyError> {
        self.membership.get_node(&id).ok_or(ApplyError::MemberNotFound)
    }

    /// Checks that the existing voters alone make up the quorum of a cluster with one more voter, in case the new member is down. That many
    /// must be active, even for adding a learner. For adding a voter, that many must also have started.
    fn check_add(&self, learner: bool) -> Result<(), ApplyError> {
        let voters = self.count_voters(|_| true);
        let started = self.count_voters(|member| member.started);
        // A single voter is exempt from the quorum checks, or its cluster could never grow: it cannot make up the quorum of two alone.
        if voters == 1 {
            return if learner || started == 1 { Ok(()) } else { Err(ApplyError::NotEnoughStarted) };
        }

        if !learner && started < quorum(voters + 1) {
            return Err(ApplyError::NotEnoughStarted);
        }
        if self.count_voters(|member| member.active) < quorum(voters + 1) {
            return Err(ApplyError::UnhealthyCluster);
        }
        Ok(())
    }

    /// Checks that the members that vote in Raft keep a quorum without `id`. Unlike in [`check_remove`](Self::check_remove), a member that
    /// was added as a voter but is not promoted yet does not count.
    fn check_quorum_without(&self, id: u64) -> Result<(), ApplyError> {
        let mut voters = self.voters();
        if voters.remove(&id) && voters.iter().filter(|voter| self.is_active(**voter)).count() < quorum(voters.len()) {
            return Err(ApplyError::UnhealthyCluster);
        }
        Ok(())
    }

    /// etcd's check that the cluster keeps its quorum without `id`, on the member list that clients see.
    fn check_remove(&self, id: u64) -> Result<(), ApplyError> {
        let member = self.members.get(&id);
        if member.is_some_and(|member| !member.voter) {
            return Ok(());
        }

        // Count the voters that would remain. If `id` is not a member, nothing is subtracted, and the caller rejects the id afterwards.
        let voters = self.count_voters(|_| true) - usize::from(member.is_some());
        let started = self.count_voters(|member| member.started) - usize::from(member.is_some_and(|member| member.started));
        if started < quorum(voters) {
            return Err(ApplyError::NotEnoughStarted);
        }

        // Removing a member that is down cannot cost the quorum.
        if id != self.leader && !self.is_active(id) {
            return Ok(());
        }
        // The member is up, so its removal leaves one active voter fewer.
        if self.count_voters(|member| member.active).saturating_sub(1) < quorum(voters) {
            return Err(ApplyError::UnhealthyCluster);
        }
        Ok(())
    }
}

/// Validates peer URLs, and returns them canonicalized and sorted.
pub(crate) fn checked_urls(urls: &[String]) -> Result<Vec<String>, ApplyError> {
    let checked: Result<Vec<String>, _> = urls.iter().map(|url| url.parse::<Url>().map(|url| url.to_string())).collect();
    let mut checked = checked.ok().filter(|urls| !urls.is_empty()).ok_or(ApplyError::MemberBadUrls)?;
    checked.sort();
    Ok(checked)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::proto::peer::{AddMember, UpdateMember};
    use crate::raft::voters::is_learner;

    pub fn url(id: u64) -> Vec<String> {
        vec![format!("http://127.0.0.1:{id}")]
    }

    /// Returns a view of members 1 to `n`, led by member 1. Unless `but` overrides their status, all are voters, are up, and have the whole
    /// log of 100 entries.
    pub fn view(n: u64, but: &[(u64, MemberStatus)]) -> MembershipView {
        let status = |id| but.iter().find(|(other, _)| *other == id).map_or(UP, |(_, status)| status.clone());
        let members: BTreeMap<u64, MemberStatus> = (1..=n).map(|id| (id, status(id))).collect();
        let nodes: BTreeMap<u64, Member> = (1..=n).map(|id| (id, Member { peer_urls: url(id), ..Member::default() })).collect();
        let voters = members.iter().filter(|(_, member)| member.voter).map(|(&id, _)| id).collect();
        MembershipView {
            at: None,
            membership: Membership::new(vec![voters], nodes).unwrap(),
            leader: 1,
            last: 100,
            members,
            max_learners: 1,
            allows_shared_urls: false,
        }
    }

    #[test]
    fn learner_count_is_limited() {
        let add = Change::Add(AddMember { peer_urls: url(9), learner: true });
        for (max_learners, outcome) in [(0, Some(ApplyError::TooManyLearners)), (1, Some(ApplyError::TooManyLearners)), (2, None)] {
            assert_eq!(refused(&MembershipView { max_learners, ..view(4, &[(4, LEARNER)]) }, &add), outcome, "{max_learners}");
        }
        assert_eq!(refused(&MembershipView { max_learners: 0, ..view(3, &[]) }, &add), Some(ApplyError::TooManyLearners));
    }

    pub const UP: MemberStatus = MemberStatus { voter: true, started: true, active: true, matched: 100 };
    pub const DOWN: MemberStatus = MemberStatus { active: false, ..UP };
    const UNSTARTED: MemberStatus = MemberStatus { started: false, ..DOWN };
    pub const LEARNER: MemberStatus = MemberStatus { voter: false, ..UP };

    fn refused(view: &MembershipView, change: &Change) -> Option<ApplyError> {
        match view.plan(change, &mut || 99, true) {
            Ok(_) => None,
            Err(Error::Apply(err)) => Some(err),
            Err(err) => panic!("{err}"),
        }
    }

    /// A member that was added as a voter and has not caught up counts for etcd's checks, but not towards the quorum.
    #[test]
    fn pending_voter_does_not_count_towards_quorum() {
        let mut view = view(4, &[(3, DOWN)]);
        view.membership = Membership::new(vec![[1, 2, 3].into()], view.nodes()).unwrap();
        assert_eq!(refused(&view, &Change::Remove(2)), Some(ApplyError::UnhealthyCluster));
        assert_eq!(refused(&view, &Change::Remove(3)), None);
    }

    #[test]
    fn unhealthy_cluster_accepts_a_member_without_strict_checks() {
        let add = Change::Add(AddMember { peer_urls: url(9), learner: false });
        assert!(matches!(view(3, &[(3, DOWN)]).plan(&add, &mut || 99, false), Ok((99, _))));
    }

    /// The expected outcomes are those of etcd 3.5.
    #[test]
    fn checks_match_etcd() {
        use ApplyError::*;
        let add = |id: u64, learner| Change::Add(AddMember { peer_urls: url(id), learner });
        let update = |id, to| Change::Update(UpdateMember { id, peer_urls: url(to) });
        let none: &[(u64, MemberStatus)] = &[];
        for (n, but, change, outcome) in [
            (1, none, add(9, false), None),
            (3, none, add(9, false), None),
            (3, none, add(9, true), None),
            (3, none, add(2, true), Some(PeerUrlExists)),
            (3, &[(3, DOWN)], add(9, false), Some(UnhealthyCluster)),
            (3, &[(3, DOWN)], add(9, true), Some(UnhealthyCluster)),
            (4, &[(4, DOWN)], add(9, false), None),
            (2, &[(2, UNSTARTED)], add(9, false), Some(NotEnoughStarted)),
            (4, &[(4, LEARNER)], add(9, true), Some(TooManyLearners)),
            (4, &[(4, LEARNER)], add(9, false), None),
            (3, none, Change::Remove(8), Some(MemberNotFound)),
            (3, none, Change::Remove(1), None),
            (3, none, Change::Remove(2), None),
            (1, none, Change::Remove(1), Some(NotEnoughStarted)),
            (3, &[(3, DOWN)], Change::Remove(2), Some(UnhealthyCluster)),
            (3, &[(3, DOWN)], Change::Remove(1), Some(UnhealthyCluster)),
            (3, &[(3, DOWN)], Change::Remove(3), None),
            (3, &[(3, UNSTARTED)], Change::Remove(2), Some(NotEnoughStarted)),
            (3, &[(3, UNSTARTED)], Change::Remove(3), None),
            (4, &[(4, LEARNER)], Change::Remove(4), None),
            (3, none, update(8, 9), Some(MemberNotFound)),
            (3, none, update(2, 3), Some(PeerUrlExists)),
            (3, none, update(2, 2), None),
            (3, none, Change::Promote(8), Some(MemberNotFound)),
            (3, none, Change::Promote(2), Some(MemberNotLearner)),
            (4, &[(4, LEARNER)], Change::Promote(4), None),
            (4, &[(4, MemberStatus { matched: 89, ..LEARNER })], Change::Promote(4), Some(LearnerNotReady)),
            (4, &[(4, MemberStatus { matched: 90, ..LEARNER })], Change::Promote(4), None),
            // These two differ from etcd, which promotes both and may lose its quorum as a result.
            (4, &[(4, MemberStatus { active: false, ..LEARNER })], Change::Promote(4), Some(LearnerNotReady)),
            (4, &[(4, LEARNER), (2, DOWN), (3, DOWN)], Change::Promote(4), Some(UnhealthyCluster)),
            (4, &[(4, LEARNER), (2, UNSTARTED), (3, UNSTARTED)], Change::Promote(4), Some(NotEnoughStarted)),
        ] {
            assert_eq!(refused(&view(n, but), &change), outcome, "{n} {but:?} {change:?}");
        }
        // Even without the strict checks, the last voter cannot be removed.
        assert!(view(1, none).plan(&Change::Remove(1), &mut || 9, false).is_err());
        assert!(view(3, &[(3, DOWN)]).plan(&Change::Remove(2), &mut || 9, false).is_ok());
    }

    /// An oversized membership must be rejected, or the log would hold an entry that no member can apply.
    #[test]
    fn oversized_membership_is_rejected() {
        let urls = |len: usize| vec![format!("http://{}:1", "a".repeat(len))];
        let changes = |len| {
            let add = Change::Add(AddMember { peer_urls: urls(len), learner: true });
            [add, Change::Update(UpdateMember { id: 2, peer_urls: urls(len) })]
        };
        assert_eq!(changes(6000).map(|change| refused(&view(3, &[]), &change)), [None, None]);
        assert_eq!(changes(8000).map(|change| refused(&view(3, &[]), &change)), [Some(ApplyError::RequestTooLarge); 2]);
    }

    #[test]
    fn added_voter_counts_at_once_if_the_quorum_stays() {
        for (n, learner, voters) in [(1, false, 1), (2, false, 3), (2, true, 2), (3, false, 3), (4, false, 5), (5, false, 5)] {
            let add = Change::Add(AddMember { peer_urls: url(9), learner });
            let (9, Plan::Replace(membership)) = view(n, &[]).plan(&add, &mut || 9, true).unwrap() else {
                panic!("expected a new membership")
            };
            assert_eq!(membership.voter_ids().count(), voters, "{n} members, learner: {learner}");
        }
    }

    #[test]
    fn voter_that_would_raise_the_quorum_does_not_vote_yet() {
        let add = Change::Add(AddMember { peer_urls: url(9), learner: false });
        let (9, Plan::Replace(membership)) = view(3, &[]).plan(&add, &mut || 9, true).unwrap() else { panic!("expected a new membership") };
        assert!(membership.voter_ids().eq([1, 2, 3]) && membership.get_node(&9).unwrap().voter_to_be);
        assert!(!is_learner(&membership, 9) && !is_learner(&membership, 1) && !is_learner(&membership, 8));
    }

    #[test]
    fn peer_urls_are_sorted() {
        let urls = |texts: &[&str]| checked_urls(&texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>());
        assert_eq!(urls(&["http://b:2", "http://a:1"]).unwrap(), ["http://a:1", "http://b:2"]);
        assert!(urls(&[]).is_err() && urls(&["nowhere"]).is_err());
    }

    #[test]
    fn new_leader_waits_for_voters_that_have_yet_to_answer() {
        let is_settling = |status| view(3, &[(3, status)]).is_settling();
        assert!(is_settling(MemberStatus { matched: 0, ..DOWN }));
        assert!(is_settling(MemberStatus { started: false, ..UP }));
        assert!(!is_settling(DOWN));
        assert!(!is_settling(UP));
    }
}
