//! Tracks the current leader and this member's role. The state is updated from Raft, and is cheap for other components to read.
//!
//! # Queries
//! | | |
//! |---|---|
//! | [`leader`](LeaderTracker::leader) | the last known leader, even if it is gone; 0 in a later term whose leader is not known yet |
//! | [`has_leader`](LeaderTracker::has_leader) | whether that leader was heard from recently; this is reported to clients |
//! | [`leader_lost`](LeaderTracker::leader_lost) | since when that leader is known to be gone, so that an election need not wait |
//! | [`is_sole_voter`](LeaderTracker::is_sole_voter) | whether this member can serve reads and writes without any other member |
//!
//! # Invariants
//! - A member stops acting as the sole voter *before* another voter is appended to the log; see [`LeaderTracker::adding_voters`]. The new
//!   voter could be elected before this member's tasks have noticed it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::error::{ApplyError, Result};
use crate::proto::stream::{Condition, Problem};
use crate::raft::machine::StateMachine;
use crate::raft::network::Network;
use crate::raft::voters::{is_learner, is_only_voter, is_quorum, newest_of_quorum, peer_count};
use crate::raft::{Raft, TypeConfig};
use crate::util::sync::lock;

/// This member's view of the current leader and of its own role.
pub(crate) struct LeaderTracker {
    id: u64,
    election_timeout: Duration,
    raft: Raft,
    machine: Arc<StateMachine>,
    network: Network,
    term: AtomicU64,
    leader: AtomicU64,
    leader_changed: Notify,
    /// When `leader` last changed.
    leader_since: Mutex<Instant>,
    /// When a leader's message was last accepted. Unlike the method `heard`, this ignores progress on a large append.
    heard: Mutex<Option<Instant>>,
    is_sole_voter: AtomicBool,
    is_member: AtomicBool,
    /// Whether a quorum has acknowledged this member as its leader since it started.
    has_led: AtomicBool,
    is_learner: AtomicBool,
    /// Whether there are other members.
    has_peers: watch::Sender<bool>,
    role: watch::Sender<Role>,
    /// The number of in-flight membership changes that add another voter.
    adding_voters: AtomicUsize,
    /// The term in which this member has begun to transfer its leadership, and the transferee.
    transferring: Mutex<Option<(u64, u64)>>,
    /// The last term whose leader is known to be giving up its leadership, and the reason. It serves only to explain the change to
    /// operators.
    departure: Mutex<Option<(u64, &'static str)>>,
}

/// A member's role, at the level of detail that its timers need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The member is the leader and the only member.
    Alone,
    /// The member is the leader, and all other members are learners.
    SoleVoter,
    /// The member is the leader, and there are other voters.
    Leader,
    /// The member follows another member, as a voter or as a learner.
    Follower,
    /// The member knows of no leader, or is the only voter and has not been elected yet.
    Leaderless,
}

impl Role {
    pub fn leads(self) -> bool {
        self == Role::Alone || self.leads_peers()
    }

    fn leads_peers(self) -> bool {
        matches!(self, Role::SoleVoter | Role::Leader)
    }
}

/// When the leader last heard from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Contact {
    /// Whether the last contact was within an election timeout.
    pub recent: bool,
    /// Time since the last contact; `None` if there was none in this leader's term.
    pub ago: Option<Duration>,
}

/// While this guard exists, the member does not consider itself the sole voter.
pub(super) struct AddingVoters<'a>(&'a LeaderTracker);

impl Drop for AddingVoters<'_> {
    fn drop(&mut self) {
        self.0.adding_voters.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Whether a member could lead, judging by the `condition` that it reports: it has no problem, keeps up with the log, and reaches a quorum
/// of healthy voters. The voter `without` does not count towards that quorum. `voter_sets` has two sets during a change of the membership.
pub(super) fn can_lead(condition: &Condition, without: Option<u64>, voter_sets: &[BTreeSet<u64>]) -> bool {
    let reached = condition.reaches.iter().copied().filter(|id| Some(*id) != without).collect();
    condition.problem() == Problem::None && !condition.is_lagging && is_quorum(&reached, voter_sets)
}

/// Whether a leader has applied an entry of its own term. Only then does the leader know all committed entries.
pub(super) fn has_applied_own_term(now: &RaftMetrics<TypeConfig>) -> bool {
    now.last_applied.is_some_and(|applied| *applied.leader_id == now.current_term)
}

/// The last known leader. If this member was removed as the leader and has stepped down, openraft still names it, because its vote is
/// unchanged. The result is `None` then.
fn current_leader(now: &RaftMetrics<TypeConfig>) -> Option<u64> {
    now.current_leader.filter(|leader| *leader != now.id || now.state == ServerState::Leader)
}

impl LeaderTracker {
    /// Creates the tracker for member `id`.
    pub(super) fn new(id: u64, election_timeout: Duration, raft: Raft, machine: Arc<StateMachine>, network: Network) -> Arc<LeaderTracker> {
        Arc::new(LeaderTracker {
            id,
            election_timeout,
            raft,
            machine,
            network,
            term: AtomicU64::new(0),
            leader: AtomicU64::new(0),
            leader_changed: Notify::new(),
            leader_since: Mutex::new(Instant::now()),
            heard: Mutex::default(),
            is_sole_voter: AtomicBool::new(false),
            is_member: AtomicBool::new(false),
            has_led: AtomicBool::new(false),
            is_learner: AtomicBool::new(false),
            has_peers: watch::Sender::new(false),
            role: watch::Sender::new(Role::Leaderless),
            adding_voters: AtomicUsize::new(0),
            transferring: Mutex::default(),
            departure: Mutex::default(),
        })
    }

    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// The member id of the last known leader; 0 when there is none.
    pub fn leader(&self) -> u64 {
        self.leader.load(Ordering::Relaxed)
    }

    pub fn is_leader(&self) -> bool {
        self.leader() == self.id
    }

    /// Whether the membership in this member's log includes this member. A joining member receives that entry from the leader.
    pub fn is_member(&self) -> bool {
        self.is_member.load(Ordering::Relaxed)
    }

    /// The ids of the voters. A joining member does not know them until it receives the membership, so it assumes that it and all its peers
    /// vote.
    pub(super) fn presumed_voters(&self) -> Vec<u64> {
        if self.is_member() {
            self.raft.metrics().borrow_watched().membership_config.voter_ids().collect()
        } else {
            self.network.transport.linked_ids().into_iter().chain([self.id]).collect()
        }
    }

    pub fn is_learner(&self) -> bool {
        self.is_learner.load(Ordering::Relaxed)
    }

    /// # Errors
    /// `NotSupportedForLearner` if this member is a learner.
    pub(super) fn check_voter(&self) -> Result<()> {
        if self.is_learner() { Err(ApplyError::NotSupportedForLearner.into()) } else { Ok(()) }
    }

    /// Whether this member can decide alone: it is the only voter, leads, has applied an entry of its own term, and is not adding a voter.
    /// Unlike [`Role::SoleVoter`], this also holds if there are no other members.
    pub fn is_sole_voter(&self) -> bool {
        self.is_sole_voter.load(Ordering::SeqCst)
    }

    /// Whether there are other members.
    pub fn has_peers(&self) -> bool {
        self.peer_count() > 0
    }

    /// The number of other members.
    pub(super) fn peer_count(&self) -> usize {
        peer_count(self.raft.metrics().borrow_watched().membership_config.membership(), self.id)
    }

    /// Subscribes to this member's role.
    pub(super) fn roles(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    /// Whether this member is the leader and has peers.
    pub(super) fn is_leading_peers(&self) -> bool {
        self.role.borrow().leads_peers()
    }

    /// Waits until this member is the leader and has peers. The leader's background tasks wait on this.
    pub(super) async fn until_leading_peers(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.roles().wait_for(|role| role.leads_peers()).await;
    }

    /// Waits until there are other members. Peer-related tasks wait on this, so that an idle single member sleeps.
    pub(super) async fn peers(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.has_peers.subscribe().wait_for(|has_peers| *has_peers).await;
    }

    fn has_quorum_within(&self, limit: Duration) -> bool {
        let metrics = self.raft.metrics();
        let acknowledged = metrics.borrow_watched().last_quorum_acked.as_ref().map(|at| at.elapsed());
        acknowledged.is_some_and(|ago| ago < limit)
    }

    /// Whether there is a live leader: it was heard from within two election timeouts or, if this member leads, a quorum has responded
    /// within that time. [`leader`](Self::leader) keeps the old leader's id until this member enters a later term, and after a restart
    /// names the leader of the stored vote, which may be long gone.
    pub fn has_leader(&self) -> bool {
        let recent = 2 * self.election_timeout;
        if self.is_sole_voter() {
            true
        } else if self.is_leader() {
            self.has_quorum_within(recent)
        } else {
            self.leader() != 0 && self.heard().is_some_and(|heard| heard.elapsed() < recent)
        }
    }

    /// Whether this member has led, or heard from a leader, since it started.
    pub fn has_had_leader(&self) -> bool {
        self.has_led.load(Ordering::Relaxed) || self.heard().is_some()
    }

    /// The time at which this member last heard from a leader. Both a message and progress on a large append count.
    pub(super) fn heard(&self) -> Option<Instant> {
        let transferred = self.network.transport.get(self.leader()).and_then(|link| link.entries_transferred());
        (*lock(&self.heard)).max(transferred)
    }

    /// Records a message from the leader.
    pub(super) fn hear_leader(&self) {
        *lock(&self.heard) = Some(Instant::now());
    }

    /// The time at which this member lost its connection to the leader; `None` if the leader is not lost. The leader is lost in two cases:
    ///
    /// - The link's control stream has closed, the next dial has failed, and no message from the leader has arrived since. A leader whose
    ///   removal this member has applied also counts as lost, because this member then closes its streams to that leader.
    /// - The leader reaches this member, but this member cannot reach the leader: the last dial has failed, and yet the leader has been
    ///   heard since. The result is the time of that dial. Such a one-way link is possible only with unary gRPC calls, because a peer
    ///   stream carries calls in both directions. A new leader has a grace period of one election timeout, in which failed dials do not
    ///   count.
    pub(super) fn leader_lost(&self) -> Option<Instant> {
        let link = self.network.transport.get(self.leader())?;
        let heard = *lock(&self.heard);
        let grace_end = *lock(&self.leader_since) + self.election_timeout;
        // `heard` is `None` if no leader was ever heard, and `None` is less than any `Some`.
        let is_one_way = |failed: &Instant| *failed > grace_end && heard > Some(*failed);
        link.lost().filter(|lost| Some(*lost) >= heard).or_else(|| link.unreachable().filter(is_one_way))
    }

    // ---- Changes

    /// Updates the tracker from Raft's metrics.
    pub(super) fn update(&self, now: &RaftMetrics<TypeConfig>) {
        self.term.store(now.current_term, Ordering::Relaxed);
        self.has_led.fetch_or(now.last_quorum_acked.is_some(), Ordering::Relaxed);
        let leader = current_leader(now).unwrap_or(0);
        if leader != self.leader.swap(leader, Ordering::Relaxed) {
            *lock(&self.leader_since) = Instant::now();
            self.leader_changed.notify_waiters();
            if leader != 0 {
                self.machine.counters.leader_changes_seen.inc();
            }
        }

        let membership = now.membership_config.membership();
        self.is_learner.store(is_learner(membership, self.id), Ordering::Relaxed);
        self.is_member.store(membership.get_node(&self.id).is_some(), Ordering::Relaxed);
        let has_peers = peer_count(membership, self.id) > 0;
        self.has_peers.send_if_modified(|before| std::mem::replace(before, has_peers) != has_peers);

        let votes_alone = is_only_voter(membership, self.id);
        let role = match now.state {
            ServerState::Leader if !has_peers => Role::Alone,
            ServerState::Leader if votes_alone => Role::SoleVoter,
            ServerState::Leader => Role::Leader,
            ServerState::Follower | ServerState::Learner if leader != 0 && leader != self.id && !votes_alone => Role::Follower,
            _ => Role::Leaderless,
        };
        self.role.send_if_modified(|before| std::mem::replace(before, role) != role);

        let decides_alone = votes_alone && now.state == ServerState::Leader && has_applied_own_term(now);
        let is_adding = || self.adding_voters.load(Ordering::SeqCst) > 0;
        // This races with the method `adding_voters`, which raises the counter and then clears `is_sole_voter`. Here `is_sole_voter` is set
        // and then the counter is read again. With `SeqCst`, either that read sees the raised counter, or the method's clearing comes last.
        self.is_sole_voter.store(decides_alone && !is_adding(), Ordering::SeqCst);
        if is_adding() {
            // Another thread began a change after the first check.
            self.is_sole_voter.store(false, Ordering::SeqCst);
        }
    }

    /// Call before adding a voter, and hold the guard until the change is committed or abandoned.
    pub(super) fn adding_voters(&self) -> AddingVoters<'_> {
        self.adding_voters.fetch_add(1, Ordering::SeqCst);
        self.is_sole_voter.store(false, Ordering::SeqCst);
        AddingVoters(self)
    }

    /// The member to which this leader has begun to transfer its leadership in the current term.
    pub(super) fn transferring_to(&self) -> Option<u64> {
        lock(&self.transferring).filter(|(term, _)| *term == self.term()).map(|(_, to)| to)
    }

    pub(super) fn begin_transfer(&self, to: u64) {
        *lock(&self.transferring) = Some((self.term(), to));
        self.record_handover();
    }

    /// Records why the current leader gives up its role. The first reason of a term is kept, because it is the most specific.
    pub(super) fn record_departure(&self, reason: &'static str) {
        let term = self.term();
        let mut departure = lock(&self.departure);
        if departure.is_none_or(|(recorded, _)| recorded != term) {
            *departure = Some((term, reason));
        }
    }

    pub(super) fn record_handover(&self) {
        self.record_departure("it has handed over");
    }

    /// Explains to an operator why `leader` no longer leads in `term`. In the returned text, "it" is that leader.
    pub fn departure_reason(&self, leader: u64, term: u64) -> &'static str {
        let recorded = *lock(&self.departure);
        let is_connected = || self.network.transport.get(leader).is_some_and(|link| link.is_connected());
        match recorded {
            Some((recorded, reason)) if recorded == term => reason,
            _ if leader == self.id && self.term() == term => "it has no contact with a quorum",
            _ if leader == self.id => "another member has begun a later term",
            _ if is_connected() => "it has stopped sending heartbeats",
            _ => "the connection to it is lost",
        }
    }

    /// Waits until the leader changes or becomes unknown.
    pub(super) fn changed(&self) -> impl Future<Output = ()> {
        self.leader_changed.notified()
    }

    /// Waits until this member no longer regards `leader` as the leader.
    pub(super) async fn until_deposed(&self, leader: u64) {
        let mut metrics = self.raft.metrics();
        // Read the metrics instead of `leader()`, which may be updated only after this check. A stale value would be noticed only at the
        // next change of the metrics, which could take a long time.
        while current_leader(&metrics.borrow_and_update()) == Some(leader) && metrics.changed().await.is_ok() {}
    }

    /// Estimates the time that a request from this member spends on the network: one round trip to the leader, plus one from the leader to
    /// a quorum. A follower does not know the second value, and uses its own round trip to a quorum instead.
    pub(super) fn round_trip(&self) -> Duration {
        let to = |id: u64| if id == self.id { Some(Duration::ZERO) } else { self.network.transport.get(id)?.round_trip() };
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        // `newest_of_quorum` finds the greatest value that a quorum reaches, so `Reverse` yields the round trip of the nearest quorum.
        let to_quorum = newest_of_quorum(membership.membership().get_joint_config(), |id| to(*id).map(Reverse));
        to(self.leader()).unwrap_or_default() + to_quorum.map_or(Duration::ZERO, |Reverse(round_trip)| round_trip)
    }

    // ---- The leader's view of other members

    /// How long ago this leader last heard from a member. Its contact with itself is always current.
    pub(super) fn contact(&self, now: &RaftMetrics<TypeConfig>, id: u64) -> Contact {
        if id == self.id {
            return Contact { recent: true, ago: Some(Duration::ZERO) };
        }
        let last = if now.state == ServerState::Leader { self.network.last_contact(id, now.current_term) } else { None };
        let ago = last.map(|at| at.elapsed());
        Contact { recent: ago.is_some_and(|ago| ago < self.election_timeout), ago }
    }
}

/// The highest log index known to be replicated to a member; 0 if none is known, as when this member does not lead.
pub(super) fn matched(now: &RaftMetrics<TypeConfig>, id: u64) -> u64 {
    now.replication.as_ref().and_then(|all| all.get(&id)).and_then(|matched| matched.as_ref()).map_or(0, |at| at.index)
}
