//! The members of the cluster: the [list](directory) of them, and changes.
//!
//! Any member takes a change from its client and sends it to the leader, which checks it as etcd does and makes it one entry of the log. A change
//! moves one member, or one group of servers; it begins when the one before is committed.
//!
//! ```text
//! add d (learner)     ->  Raft: learner          promote d  ->  Raft: voter, if d has the log
//! add d               ->  Raft: learner; clients see the voter that it becomes by itself as soon as it has the log
//! remove d            ->  Raft: gone, its id for good; d learns it from the others, and stops
//! add servers d, e    ->  Raft: learners, and by themselves voters in one change: see `promotion`
//! ```
//!
//! # Invariants
//! - A voter counts for the quorum only once it has (nearly) all of the log: one that never starts, or was given wrong URLs, costs nothing.
//!   etcd counts it at once; its checks are kept, for they are about the members as clients see them.
//! - A change that the leader has refused, or has not received, was not made. The outcome is reported as unknown only when it is.
//! - Without a leader a change waits for one only while [a quorum is up](quorum). Otherwise it is refused at once.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, EntryPayload};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::context::{LEADER_RETRY, MemberContext};
use super::leader_client::{LeaderClient, Sent, refusal};
use super::leadership::{Contact, is_learner, matched};
use super::{Proposer, ReadIndex};
use crate::environment;
use crate::error::{ApplyError, Error, Result};
use crate::lock::lock;
use crate::member_ids::member_id;
use crate::proto::peer::change_request::Change;
use crate::proto::peer::change_response::Outcome;
use crate::proto::peer::{AddMember, ChangeRequest, ChangeResponse, Enlist, Ineligible, Nothing, UpdateMember};
use crate::raft::LogId;
pub(crate) use plan::checked_urls;
use plan::{MemberStatus, MembershipView, Plan};

pub(crate) mod directory;
mod plan;
pub(crate) mod promotion;
mod quorum;

/// Ids that are derived for an added member, of one second each, before it gets a random one.
const ADDED_ID_TRIES: usize = 1000;

/// See the module's head.
pub(crate) struct ClusterMembership {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    reads: Arc<ReadIndex>,
    proposer: Arc<Proposer>,
    one_change: Mutex<()>,
    /// How long an added server may make no progress before it is removed again. Unset: for ever.
    promotion_timeout: OnceLock<Duration>,
}

/// How long a promotion waits for a learner that is not known to have the log. Clients give up after five seconds, and should learn why.
const LEARNER_WAIT: Duration = Duration::from_secs(1);

/// How the leader hears from the voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoterContact {
    pub term: u64,
    /// The membership is being changed, or a learner will be promoted by itself.
    pub is_changing: bool,
    /// Of each voter, by its id.
    pub voters: BTreeMap<u64, Contact>,
}

/// What came of appending a change.
enum Appended {
    /// Applied, with this entry.
    Done(u64),
    /// Nothing was appended: the membership that it was planned for has changed, or is not committed yet.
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
    ) -> Arc<ClusterMembership> {
        let (one_change, promotion_timeout) = (Mutex::new(()), OnceLock::new());
        Arc::new(ClusterMembership { ctx, leader, reads, proposer, one_change, promotion_timeout })
    }

    /// Adds a member, as a voter or a learner. Returns its id.
    pub async fn add(&self, peer_urls: &[String], learner: bool) -> Result<u64> {
        self.change(Change::Add(AddMember { peer_urls: checked_urls(peer_urls)?, learner })).await
    }

    /// Removes a member, this one or another.
    pub async fn remove(&self, id: u64) -> Result<()> {
        self.change(Change::Remove(id)).await.map(drop)
    }

    /// Sets the URLs at which the other members reach a member.
    pub async fn update(&self, id: u64, peer_urls: &[String]) -> Result<()> {
        self.change(Change::Update(UpdateMember { id, peer_urls: checked_urls(peer_urls)? })).await.map(drop)
    }

    /// Makes a learner a voter.
    pub async fn promote(&self, id: u64) -> Result<()> {
        self.change(Change::Promote(id)).await.map(drop)
    }

    /// Adds servers, which are [promoted](promotion) together. Returns when they are learners, and this member has applied that.
    ///
    /// # Errors
    /// `Ineligible`, and then nothing was changed; those of any membership change.
    pub async fn add_servers(&self, servers: Enlist) -> Result<()> {
        self.change(Change::Enlist(servers)).await.map(drop)
    }

    /// As [`add_servers`](Self::add_servers), by the leader of this term alone: the next leader has its own view of which members are dead. Returns
    /// whether this member was still that leader; if not, nothing was changed.
    ///
    /// # Errors
    /// As `add_servers`.
    pub async fn add_servers_in_term(&self, servers: Enlist, term: u64) -> Result<bool> {
        self.ctx.check_running()?;
        match self.change_as_leader(&Change::Enlist(servers), term).await? {
            Sent::Done(_) => Ok(true),
            Sent::Refused => Ok(false),
            Sent::Unknown => Err(ApplyError::TimeoutLeaderFail.into()),
        }
    }

    /// Has added servers removed again that make no progress for so long, whenever this member leads.
    pub fn set_promotion_timeout(&self, timeout: Duration) {
        let _ = self.promotion_timeout.set(timeout);
    }

    /// How this member hears from the voters, if it leads.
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

    /// Returns when this member is a learner, or is none, whichever is asked for.
    pub async fn until_learner_is(&self, wanted: bool) {
        let mut metrics = self.ctx.raft.metrics();
        while is_learner(metrics.borrow_and_update().membership_config.membership(), self.ctx.id()) != wanted {
            if metrics.changed().await.is_err() {
                // Raft has ended, and nothing changes any more.
                std::future::pending::<()>().await;
            }
        }
    }

    /// Has the leader make a change, and waits until this member has applied it, too.
    async fn change(&self, change: Change) -> Result<u64> {
        self.ctx.check_running()?;
        self.ctx.leadership.check_voter()?;
        // Before it adds servers, the leader waits for contact.
        let timeouts = if matches!(change, Change::Enlist(_)) { promotion::DEAD_TIMEOUTS } else { 0 };
        let (deadline, mut pause) = (self.ctx.deadline() + timeouts * self.ctx.options.election_timeout, LEADER_RETRY);
        // Servers are added under conditions of their own.
        let is_strict = self.ctx.options.strict_reconfig && !matches!(change, Change::Enlist(_));
        let mut has_leader = self.ctx.leadership.has_leader();
        loop {
            if is_strict && !has_leader {
                self.check_quorum_is_up().await?;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Error::Timeout);
            }
            let request = ChangeRequest { change: Some(change.clone()) };
            let response = if self.ctx.leadership.is_leader() {
                self.serve_change(request).await?
            } else {
                let sending = self.leader.send(request, left);
                match sending.await {
                    Sent::Done(response) => response,
                    Sent::Refused => ChangeResponse { index: 0, outcome: Some(Outcome::NotLeader(Nothing {})) },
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
                Some(Outcome::Refused(text)) => return Err(refusal(&text).into()),
                Some(Outcome::Ineligible(Ineligible { reason, what })) => return Err(Error::Ineligible { reason, what }),
                Some(Outcome::NotLeader(_)) => {
                    has_leader = false;
                    self.ctx.backoff(&mut pause).await?;
                }
                Some(Outcome::Unknown(_)) | None => {
                    // If this member has stopped meanwhile, that is the reason.
                    self.ctx.check_running()?;
                    return Err(ApplyError::TimeoutLeaderFail.into());
                }
            }
        }
    }

    /// Makes a change as the leader, for a client of any member.
    pub async fn serve_change(&self, request: ChangeRequest) -> Result<ChangeResponse> {
        let change = request.change.ok_or_else(|| Error::Failed("a request for a membership change without a change".into()))?;
        self.ctx.check_running()?;
        let sent = if self.ctx.leadership.is_leader() {
            self.change_as_leader(&change, self.ctx.leadership.term()).await
        } else {
            Ok(Sent::Refused)
        };
        let (index, outcome) = match sent {
            Ok(Sent::Done((index, id))) => (index, Outcome::Done(id)),
            Ok(Sent::Refused) | Err(Error::Timeout) => (0, Outcome::NotLeader(Nothing {})),
            Ok(Sent::Unknown) | Err(Error::Stopped) => (0, Outcome::Unknown(Nothing {})),
            Err(Error::Apply(refused)) => (0, Outcome::Refused(refused.to_string())),
            Err(Error::Ineligible { reason, what }) => (0, Outcome::Ineligible(Ineligible { reason, what })),
            Err(err) => return Err(err),
        };
        Ok(ChangeResponse { index, outcome: Some(outcome) })
    }

    // ---- As the leader

    /// Makes a change. Servers are added by the leader of this term alone. Returns the entry's index, and the id of the member.
    async fn change_as_leader(&self, change: &Change, term: u64) -> Result<Sent<(u64, u64)>> {
        let leads = || self.ctx.leadership.is_leader() && (self.ctx.leadership.term() == term || !matches!(change, Change::Enlist(_)));
        if let Change::Enlist(servers) = change
            && !self.wait_for_contact(servers, leads).await?
        {
            return Ok(Sent::Refused);
        }
        let deadline = self.ctx.deadline();
        let _one = self.ctx.by(deadline, self.one_change.lock()).await?;
        let began = Instant::now();
        loop {
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
            let view = self.view();
            // Not before: the view is of that leader, too.
            if !leads() {
                return Ok(Sent::Refused);
            }
            let Some(view) = view else {
                self.ctx.pause(LEADER_RETRY).await?;
                continue;
            };
            let mut new_id = || match change {
                Change::Add(add) => self.added_id(&view, &add.peer_urls),
                _ => self.unused_id(&view),
            };
            let (id, plan) = match view.plan(change, &mut new_id, self.ctx.options.strict_reconfig) {
                // A learner that has just started may have the log before this leader has heard so.
                Err(Error::Apply(ApplyError::LearnerNotReady)) if began.elapsed() < LEARNER_WAIT => {
                    self.ctx.pause(LEADER_RETRY).await?;
                    continue;
                }
                Err(Error::Apply(refusal @ (ApplyError::UnhealthyCluster | ApplyError::NotEnoughStarted))) => {
                    if view.is_settling() && began.elapsed() < self.ctx.options.election_timeout {
                        self.ctx.pause(LEADER_RETRY).await?;
                        continue;
                    }
                    // Not in the error, which etcd's clients recognise by its exact text.
                    tracing::warn!(error = %refusal, absent = view.absent(), "refused a change of the members");
                    return Err(refusal.into());
                }
                planned => planned?,
            };
            match self.ctx.by(deadline, self.append(plan, view.at)).await {
                Ok(appended) => match appended? {
                    Appended::Done(index) => {
                        if matches!(change, Change::Promote(_)) {
                            self.ctx.counters().learner_promote_successes.inc();
                        }
                        return Ok(Sent::Done((index, id)));
                    }
                    Appended::Again => self.ctx.pause(LEADER_RETRY).await?,
                    Appended::NotLeader => return Ok(Sent::Refused),
                    Appended::Unknown => return Ok(Sent::Unknown),
                },
                Err(Error::Timeout) => return Ok(Sent::Unknown),
                Err(err) => return Err(err),
            }
        }
    }

    /// The id of a member that is added now, as etcd derives it from its URLs and the time.
    fn added_id(&self, view: &MembershipView, peer_urls: &[String]) -> u64 {
        // Of the next second, if a member has or had that one.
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

    /// Appends a change that was planned for the membership of an entry.
    async fn append(&self, plan: Plan, at: Option<LogId>) -> Result<Appended> {
        let is_current = [Precondition::LastMembershipLogId { last_membership_log_id: at }];
        let raft = &self.ctx.raft;
        let result = match plan {
            Plan::Replace(membership) => {
                let has_other_voters = !membership.voter_ids().eq([self.ctx.id()]);
                let _adding = has_other_voters.then(|| self.ctx.leadership.adding_voters());
                raft.append_membership(membership, EntryPayload::Blank, is_current).await
            }
            Plan::Update(id, member) => raft.change_membership_if(ChangeMembers::SetNodes([(id, member)].into()), true, is_current).await,
        };
        use ChangeMembershipError::{InProgress, UncommittedLeaderLog};
        match result {
            Ok(response) => Ok(Appended::Done(response.log_id.index)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Ok(Appended::NotLeader),
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => Ok(Appended::Unknown),
            Err(RaftError::APIError(
                ClientWriteError::ChangeMembershipError(InProgress(_) | UncommittedLeaderLog(_)) | ClientWriteError::PreconditionFailed(_),
            )) => Ok(Appended::Again),
            Err(err) => Err(Error::failed(err)),
        }
    }

    /// The same, unless it takes too long: the change may still be made then. Returns whether it was.
    async fn append_within_timeout(&self, plan: Plan, at: Option<LogId>) -> Result<bool> {
        Ok(matches!(self.ctx.within(self.ctx.request_timeout(), self.append(plan, at)).await??, Appended::Done(_)))
    }

    /// The members as this leader sees them. None while a change is under way, or once this member does not vote.
    fn view(&self) -> Option<MembershipView> {
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let membership = now.membership_config.membership();
        let is_settled =
            now.membership_config.log_id() == now.committed_membership_config.log_id() && membership.get_joint_config().len() == 1;
        let voters: Vec<u64> = membership.voter_ids().collect();
        // A leader that has removed itself leads until another does: the next change is for that one.
        if !is_settled || !voters.contains(&self.ctx.id()) {
            return None;
        }
        let known = lock(&self.ctx.machine.members);
        let members = membership.nodes().map(|(&id, member)| {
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
            membership: membership.clone(),
        })
    }

    // ---- For simulations

    /// The sets of voters, as this member's log has them, two of them while one replaces the other; and whether that is committed.
    #[cfg(feature = "simulation")]
    pub fn voter_sets(&self) -> (Vec<std::collections::BTreeSet<u64>>, bool) {
        let metrics = self.ctx.raft.metrics();
        let now = metrics.borrow_watched();
        let is_committed = now.membership_config.log_id() == now.committed_membership_config.log_id();
        (now.membership_config.membership().get_joint_config().clone(), is_committed)
    }

    /// Returns when this member's log has a joint membership, or knows of one that it is committed.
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
