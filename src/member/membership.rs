//! Cluster membership: the [member list](directory) and changes to it.
//!
//! Any member accepts a change from a client and forwards it to the leader, which validates it as etcd does and appends it as one log
//! entry. A change affects one member or one group of servers, and starts only after the previous change is committed. In the embedded
//! mode, members are called *servers*, and are added by the request `AddServers`. Each request has this effect in Raft:
//!
//! ```text
//! add d as a learner              d is a learner
//! promote the learner d           d is a voter; refused unless d has the log
//! add a voter d to 2 or 4 voters  d is a voter at once, because the quorum stays the same
//! add a voter d to 1 or 3 voters  clients see a voter, but d is a learner until it is promoted, at the latest once it has the log
//! remove d                        d is removed, and its id is never reused; d finishes its calls first: see `departure`
//! add the servers d and e         both are learners, and are promoted automatically in one change: see `promotion`
//! ```
//!
//! # Invariants
//! - A new voter raises the quorum only once it runs, so a member that never starts or has wrong URLs does no harm. While it waits for its
//!   automatic promotion, it is *pending*. etcd's checks apply to the member list that clients see, in which a pending member is a voter.
//! - A pending member is promoted as soon as its vote can help to form a quorum, so it helps as early as in etcd. There are two exceptions:
//!   - A removal leaves an even number of voters. One more voter would then not raise the quorum (two voters and three both need two), so
//!     the pending member's vote could help at once. But its promotion is a separate entry, which takes one more commit.
//!   - Two pending members are running while a voter is down. They are promoted only once one of them has the log, whereas with all voters
//!     up, neither needs the log.
//! - A change that the leader rejected or never received was not made. The outcome is reported as unknown only if the change may have been
//!   made.
//! - Without a leader, a change waits for one. With `strict_reconfig`, it is rejected immediately unless [a quorum is up](quorum), or the
//!   change adds servers.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, EntryPayload};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::context::{LEADER_BACKOFF, LEADER_RETRY, MemberContext};
use super::fitness::Fitness;
use super::leader_client::{LeaderClient, Sent, refusal};
use super::leadership::{Contact, matched};
use super::transfer::LeadershipTransfer;
use super::{Health, Proposer, ReadIndex};
use crate::error::{ApplyError, Error, Result};
use crate::proto::peer::change_request::Change;
use crate::proto::peer::change_response::Outcome;
use crate::proto::peer::{AddMember, AddServers, ChangeRequest, ChangeResponse, Ineligible, Nothing, UpdateMember};
use crate::raft::voters::is_only_voter;
use crate::raft::{LogId, Membership};
use crate::runtime::environment;
use crate::util::member_ids::member_id;
use crate::util::sync::lock;
pub(crate) use plan::checked_urls;
use plan::{MemberStatus, MembershipView, Plan};

mod departure;
pub(crate) mod directory;
pub(crate) mod outdated;
mod plan;
pub(crate) mod promotion;
mod quorum;

/// How many derived ids (one per second of the timestamp) are tried for an added member before a random one is used.
const ADDED_ID_TRIES: usize = 1000;

/// Lists the cluster's members and executes membership changes.
pub(crate) struct ClusterMembership {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    reads: Arc<ReadIndex>,
    proposer: Arc<Proposer>,
    fitness: Arc<Fitness>,
    transfer: Arc<LeadershipTransfer>,
    /// Held by the leader while it plans and appends a change.
    one_change: Mutex<()>,
    /// How long an added server may make no progress before it is removed again. Unlimited if unset.
    promotion_timeout: OnceLock<Duration>,
    /// The progress of the added servers that were [promoted](promotion) before they had the log, and are still catching up.
    lagging_voters: std::sync::Mutex<promotion::StallTimers>,
}

/// How long a promotion waits for a learner to catch up. Clients time out after five seconds, and should get the reason first.
const LEARNER_WAIT: Duration = Duration::from_secs(1);

/// The leader's contact with each voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoterContact {
    pub term: u64,
    /// Whether a membership change is in progress, or a learner is awaiting automatic promotion.
    pub is_changing: bool,
    /// Keyed by member id.
    pub voters: BTreeMap<u64, Contact>,
}

/// The outcome of appending a change.
enum Appended {
    /// Applied at this log index.
    Done(u64),
    /// Nothing was appended, because the membership that the change was planned for has changed or is not committed yet.
    Again,
    NotLeader,
    Unknown,
}

impl ClusterMembership {
    pub(super) fn new(
        ctx: Arc<MemberContext>,
        leader: Arc<LeaderClient>,
        reads: Arc<ReadIndex>,
        proposer: Arc<Proposer>,
        fitness: Arc<Fitness>,
        transfer: Arc<LeadershipTransfer>,
    ) -> Arc<ClusterMembership> {
        let one_change = Mutex::new(());
        let promotion_timeout = OnceLock::new();
        let lagging_voters = Default::default();
        Arc::new(ClusterMembership { ctx, leader, reads, proposer, fitness, transfer, one_change, promotion_timeout, lagging_voters })
    }

    /// Adds a member, as a voter or a learner. Returns its id.
    pub async fn add(&self, peer_urls: &[String], learner: bool) -> Result<u64> {
        self.change(Change::Add(AddMember { peer_urls: checked_urls(peer_urls)?, learner })).await
    }

    /// Removes a member, this one or another.
    pub async fn remove(&self, id: u64) -> Result<()> {
        self.change(Change::Remove(id)).await.map(drop)
    }

    /// As the leader, removes a member if it stays silent for several election timeouts.
    ///
    /// # Errors
    /// `Ineligible` if the member is up; `NotLeader`; the errors of `remove`.
    pub async fn remove_dead(&self, id: u64) -> Result<()> {
        let term = self.ctx.leadership.term();
        let leads = || self.ctx.leadership.is_leader() && self.ctx.leadership.term() == term;
        // Give the member as long to make contact as a server gets before it is replaced as dead. The `AddServers` only selects that
        // duration, and is not executed.
        let still_leads = self.wait_for_contact(&AddServers { replaces: vec![id], ..AddServers::default() }, leads).await?;

        // `recent` means that this leader has heard from the member within an election timeout.
        if self.ctx.leadership.contact(&self.ctx.raft.metrics().borrow_watched(), id).recent {
            return Err(promotion::ineligible(promotion::reason::STILL_ALIVE, format!("member {id:x} is up")));
        }
        if still_leads && self.change_in_term(Change::Remove(id), term).await? { Ok(()) } else { Err(ApplyError::NotLeader.into()) }
    }

    /// Sets the URLs at which the other members reach a member.
    pub async fn update(&self, id: u64, peer_urls: &[String]) -> Result<()> {
        self.change(Change::Update(UpdateMember { id, peer_urls: checked_urls(peer_urls)? })).await.map(drop)
    }

    /// Makes a learner a voter.
    pub async fn promote(&self, id: u64) -> Result<()> {
        self.change(Change::Promote(id)).await.map(drop)
    }

    /// Adds servers, which are [promoted](promotion) together. Returns once this member has applied the entry that adds them as learners.
    ///
    /// # Errors
    /// `Ineligible`, in which case nothing was changed, or any error that other membership changes can return.
    pub async fn add_servers(&self, servers: AddServers) -> Result<()> {
        self.change(Change::AddServers(servers)).await.map(drop)
    }

    /// Makes a change only while this member leads in `term`, because the next leader has its own view of which members are dead. Returns
    /// whether this member was still that leader; if not, nothing was changed.
    ///
    /// # Errors
    /// As `add_servers`.
    pub async fn change_in_term(&self, change: Change, term: u64) -> Result<bool> {
        self.ctx.check_running()?;
        match self.change_as_leader(&change, Some(term)).await? {
            Sent::Done(_) => Ok(true),
            Sent::NotExecuted => Ok(false),
            Sent::Unknown => Err(ApplyError::TimeoutLeaderFail.into()),
        }
    }

    /// Sets how long an added server may make no progress before this member, as the leader, removes it again.
    pub fn set_promotion_timeout(&self, timeout: Duration) {
        let _ = self.promotion_timeout.set(timeout);
    }

    /// This member's contact with the voters, if it leads.
    pub fn voter_contact(&self) -> Option<VoterContact> {
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        if !self.ctx.leadership.is_leader() || now.current_leader != Some(self.ctx.id()) {
            return None;
        }
        let membership = now.membership_config.membership();
        let is_committed = now.membership_config.log_id() == now.committed_membership_config.log_id();
        let voters = membership.voter_ids().map(|id| (id, self.ctx.leadership.contact(&now, id))).collect();
        Some(VoterContact { term: now.current_term, is_changing: !is_committed || promotion::is_changing(membership), voters })
    }

    /// Submits a change to the leader, and waits until this member has applied it too. Returns the id of the affected member.
    async fn change(&self, change: Change) -> Result<u64> {
        self.ctx.check_running()?;
        // A learner accepts no changes from clients.
        self.ctx.leadership.check_voter()?;

        // Extend the deadline when adding servers, because the leader first waits to hear from the other members, for up to `DEAD_TIMEOUTS`
        // election timeouts.
        let timeouts = if matches!(change, Change::AddServers(_)) { promotion::DEAD_TIMEOUTS } else { 0 };
        let deadline = self.ctx.deadline() + timeouts * self.ctx.options.election_timeout;
        let mut backoff = LEADER_BACKOFF;

        // With `strict_reconfig`, a change fails at once if there is no leader and no quorum is up. Adding servers is exempt, because it
        // has its own checks.
        let is_strict = self.ctx.options.strict_reconfig && !matches!(change, Change::AddServers(_));
        let mut has_leader = self.ctx.leadership.has_leader();
        loop {
            if is_strict && !has_leader {
                self.check_quorum_is_up().await?;
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(Error::Timeout);
            }

            let request = ChangeRequest { change: Some(change.clone()) };
            let response = if self.ctx.leadership.is_leader() {
                self.serve_change(request).await?
            } else {
                let sending = self.leader.send(request, remaining);
                match sending.await {
                    Sent::Done(response) => response,
                    Sent::NotExecuted => ChangeResponse { index: 0, outcome: Some(Outcome::NotLeader(Nothing {})) },
                    // A response without an outcome counts as unknown below.
                    Sent::Unknown => ChangeResponse::default(),
                }
            };

            match response.outcome {
                Some(Outcome::Done(id)) => {
                    // A removed member is not sent the entry that removes it.
                    if change != Change::Remove(self.ctx.id()) {
                        self.ctx.applied_upto(response.index, deadline).await?;
                    }
                    return Ok(id);
                }
                // A check has failed. The text is that of an `ApplyError`.
                Some(Outcome::Refused(text)) => return Err(refusal(&text).into()),
                Some(Outcome::Ineligible(Ineligible { reason, what })) => return Err(Error::Ineligible { reason, what }),
                Some(Outcome::NotLeader(_)) => {
                    has_leader = false;
                    self.ctx.back_off(&mut backoff).await?;
                }
                // This member has asked for its own removal, and the leader may have closed the stream to it before the response was sent.
                // So wait to see whether the removal has happened.
                Some(Outcome::Unknown(_)) | None if change == Change::Remove(self.ctx.id()) && self.learns_of_removal().await => {
                    return Ok(self.ctx.id());
                }
                Some(Outcome::Unknown(_)) | None => {
                    // If this member has stopped meanwhile, report that as the cause instead.
                    self.ctx.check_running()?;
                    return Err(ApplyError::TimeoutLeaderFail.into());
                }
            }
        }
    }

    /// Waits for the result of a removal that the leader has [announced](departure) to this member: until the member stops, or the
    /// announcement expires. Returns whether the member has stopped because it was removed.
    async fn learns_of_removal(&self) -> bool {
        while self.is_leaving() && self.ctx.pause(LEADER_RETRY).await.is_ok() {}
        matches!(*self.ctx.health.borrow(), Health::Failed(Error::Removed))
    }

    /// Executes a change as the leader, on behalf of a client of any member.
    pub async fn serve_change(&self, request: ChangeRequest) -> Result<ChangeResponse> {
        let change = request.change.ok_or_else(|| Error::Failed("the membership change request contains no change".into()))?;
        self.ctx.check_running()?;

        let sent = if self.ctx.leadership.is_leader() {
            // Adding servers is confined to the current term, because it relies on which members this leader has heard from.
            let term = matches!(change, Change::AddServers(_)).then(|| self.ctx.leadership.term());
            self.change_as_leader(&change, term).await
        } else {
            Ok(Sent::NotExecuted)
        };

        let (index, outcome) = match sent {
            Ok(Sent::Done((index, id))) => (index, Outcome::Done(id)),
            // `change_as_leader` returns `Timeout` only if it has appended nothing, so the sender may retry.
            Ok(Sent::NotExecuted) | Err(Error::Timeout) => (0, Outcome::NotLeader(Nothing {})),
            Ok(Sent::Unknown) | Err(Error::Stopped) => (0, Outcome::Unknown(Nothing {})),
            Err(Error::Apply(refused)) => (0, Outcome::Refused(refused.to_string())),
            Err(Error::Ineligible { reason, what }) => (0, Outcome::Ineligible(Ineligible { reason, what })),
            Err(err) => return Err(err),
        };
        Ok(ChangeResponse { index, outcome: Some(outcome) })
    }

    // ---- As the leader

    /// Executes a change while this member leads, and only in `term` if that is set. Returns the entry's index and the affected member's
    /// id. `Sent::NotExecuted` means that this member no longer leads, and has appended nothing; a failed check is an error instead.
    async fn change_as_leader(&self, change: &Change, term: Option<u64>) -> Result<Sent<(u64, u64)>> {
        let leads = || self.ctx.leadership.is_leader() && term.is_none_or(|term| self.ctx.leadership.term() == term);
        // A new leader has heard from no member yet. Before it adds servers, it waits, so that it does not take live members for dead.
        if let Change::AddServers(servers) = change
            && !self.wait_for_contact(servers, leads).await?
        {
            return Ok(Sent::NotExecuted);
        }

        let deadline = self.ctx.deadline();
        let began = Instant::now();
        let _one = self.ctx.by(deadline, self.one_change.lock()).await?;
        loop {
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }

            let view = self.view();
            // Checked after taking the view, so that the view is known to be from this member's time as the leader.
            if !leads() {
                return Ok(Sent::NotExecuted);
            }
            // There is no view while the previous change is in progress, so wait for that change to end.
            let Some(view) = view else {
                self.ctx.pause(LEADER_RETRY).await?;
                continue;
            };

            let mut new_id = || match change {
                Change::Add(add) => self.added_id(&view, &add.peer_urls),
                _ => self.unused_id(&view),
            };
            let (id, plan) = match view.plan(change, &mut new_id, self.ctx.options.strict_reconfig) {
                // A learner that has just started may have caught up without this leader knowing it yet, so wait briefly.
                Err(Error::Apply(ApplyError::LearnerNotReady)) if began.elapsed() < LEARNER_WAIT => {
                    self.ctx.pause(LEADER_RETRY).await?;
                    continue;
                }
                Err(Error::Apply(refusal @ (ApplyError::UnhealthyCluster | ApplyError::NotEnoughStarted))) => {
                    // The count of healthy voters may be about to rise, as just after an election, so wait briefly before refusing.
                    if view.is_settling() && began.elapsed() < self.ctx.settling_timeout() {
                        self.ctx.pause(LEADER_RETRY).await?;
                        continue;
                    }
                    // The details go to the log, because etcd's clients match the exact error text.
                    tracing::warn!(error = %refusal, absent = view.absent(), "refused a change of the members");
                    return Err(refusal.into());
                }
                planned => planned?,
            };

            // Let the leaving member finish its calls. If the leaving member is this leader, it tries to hand over its leadership instead.
            // `prepare_departures` returns false if another member leads now, and the caller then retries there.
            if let (Change::Remove(_), Plan::Replace(next)) = (change, &plan)
                && !self.prepare_departures(next).await
            {
                return Ok(Sent::NotExecuted);
            }

            // After a timeout the entry may already be in the log, so the outcome is unknown.
            match self.ctx.by(deadline, self.append(plan, view.at)).await {
                Ok(appended) => match appended? {
                    Appended::Done(index) => {
                        if matches!(change, Change::Promote(_)) {
                            self.ctx.counters().learner_promote_successes.inc();
                        }
                        return Ok(Sent::Done((index, id)));
                    }
                    Appended::Again => self.ctx.pause(LEADER_RETRY).await?,
                    Appended::NotLeader => return Ok(Sent::NotExecuted),
                    Appended::Unknown => return Ok(Sent::Unknown),
                },
                Err(Error::Timeout) => return Ok(Sent::Unknown),
                Err(err) => return Err(err),
            }
        }
    }

    /// The id for a new member, derived from its URLs and the current time, as in etcd.
    fn added_id(&self, view: &MembershipView, peer_urls: &[String]) -> u64 {
        // If the id is or was in use, try the id derived from the next second.
        let ids = (environment::unix_seconds()..).map(|second| member_id(peer_urls.to_vec(), "", Some(second)));
        ids.take(ADDED_ID_TRIES).find(|id| self.is_unused(view, *id)).unwrap_or_else(|| self.unused_id(view))
    }

    /// An id that no member has, or ever had.
    fn unused_id(&self, view: &MembershipView) -> u64 {
        loop {
            let id = environment::random();
            if self.is_unused(view, id) {
                return id;
            }
        }
    }

    fn is_unused(&self, view: &MembershipView, id: u64) -> bool {
        id != 0 && view.membership.get_node(&id).is_none() && !lock(&self.ctx.machine.members).is_removed(id)
    }

    /// Appends a change, provided that `at` is still the latest membership entry.
    async fn append(&self, plan: Plan, at: Option<LogId>) -> Result<Appended> {
        let is_current = [Precondition::LastMembershipLogId { last_membership_log_id: at }];
        let raft = &self.ctx.raft;
        // Boxed, because openraft's futures are deeply nested. A program that embeds this crate would otherwise exceed the compiler's
        // recursion limit in its own futures.
        let result = match plan {
            Plan::Replace(membership) => {
                let has_other_voters = !is_only_voter(&membership, self.ctx.id());
                // Until the append ends, the guard keeps this member from serving reads as the sole voter, because another voter could be
                // elected.
                let _adding = has_other_voters.then(|| self.ctx.leadership.adding_voters());
                Box::pin(raft.append_membership(membership, EntryPayload::Blank, is_current)).await
            }
            Plan::Update(id, member) => {
                // `true` is openraft's `retain`, which keeps removed voters as learners. An update removes none.
                Box::pin(raft.change_membership_if(ChangeMembers::SetNodes([(id, member)].into()), true, is_current)).await
            }
        };

        use ChangeMembershipError::{InProgress, UncommittedLeaderLog};
        match result {
            Ok(response) => Ok(Appended::Done(response.log_id.index)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Ok(Appended::NotLeader),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Ok(Appended::Unknown),
            Err(RaftError::APIError(
                ClientWriteError::ChangeMembershipError(InProgress(_) | UncommittedLeaderLog(_)) | ClientWriteError::PreconditionFailed(_),
            )) => Ok(Appended::Again),
            Err(err) => Err(Error::of_raft(err)),
        }
    }

    /// Like `append`, with a timeout after which the change may still take effect. Returns whether the change was applied.
    async fn append_within_timeout(&self, plan: Plan, at: Option<LogId>) -> Result<bool> {
        Ok(matches!(self.ctx.within(self.ctx.request_timeout(), self.append(plan, at)).await??, Appended::Done(_)))
    }

    /// The members as this leader sees them. `None` while a change is in progress, or if this member is no longer a voter.
    fn view(&self) -> Option<MembershipView> {
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        // The latest membership must be committed, and must not be *joint*: in transition between two sets of voters.
        let is_change_complete =
            now.membership_config.log_id() == now.committed_membership_config.log_id() && membership.get_joint_config().len() == 1;
        let voters: Vec<u64> = membership.voter_ids().collect();
        // A leader that has removed itself leads until it is replaced, but leaves further changes to the next leader.
        if !is_change_complete || !voters.contains(&self.ctx.id()) {
            return None;
        }

        let known = lock(&self.ctx.machine.members);
        let members = membership.nodes().map(|(&id, member)| {
            // `voter_to_be` marks a member that was added as a voter, even while it is pending. A member has started if it has published
            // its attributes, such as its name. A member of the initial cluster counts as started too; it is recognized by having a name in
            // the membership, which an added member lacks.
            let status = MemberStatus {
                voter: member.voter_to_be || voters.contains(&id),
                started: known.attributes(id).is_some() || !member.name.is_empty(),
                active: self.ctx.leadership.contact(&now, id).recent,
                matched: matched(&now, id),
            };
            (id, status)
        });

        Some(MembershipView {
            at: *now.membership_config.log_id(),
            leader: self.ctx.id(),
            last: now.last_log_index.unwrap_or(0),
            members: members.collect(),
            max_learners: self.ctx.options.max_learners,
            allows_shared_urls: self.ctx.controls.is_embedded(),
            membership: membership.clone(),
        })
    }

    // ---- The membership in the log

    /// The latest membership in this member's log, which may not be committed.
    pub fn latest(&self) -> Membership {
        self.ctx.raft.metrics().borrow_watched().membership_config.membership().clone()
    }

    /// The voter sets in this member's log (two in a joint membership), and whether that membership is committed.
    pub fn voter_sets(&self) -> (Vec<std::collections::BTreeSet<u64>>, bool) {
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let is_committed = now.membership_config.log_id() == now.committed_membership_config.log_id();
        (now.membership_config.membership().get_joint_config().clone(), is_committed)
    }

    /// Waits until this member's latest membership is joint. With `is_committed`, waits until the committed one is joint.
    #[cfg(feature = "simulation")]
    pub async fn until_joint(&self, is_committed: bool) {
        let mut metrics = self.ctx.raft.metrics();
        loop {
            let is_joint = {
                let now = metrics.borrow_watched();
                let config = if is_committed { &now.committed_membership_config } else { &now.membership_config };
                config.membership().get_joint_config().len() > 1
            };
            if is_joint || metrics.changed().await.is_err() {
                return;
            }
        }
    }
}
