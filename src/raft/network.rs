//! Clients of the other members, for Raft and for the requests that members forward to each other. The [transport](crate::net::peer)
//! carries their calls.
//!
//! [`Network`] also holds the state that these clients share: each follower's latest acknowledgement, the current round of pre-votes, and
//! the index up to which the leader has given up on replicating entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::machine::StateMachine;
use super::{LogId, Membership};
use crate::net::peer::{Link, Request, Transport};
use crate::proto::internal;
use crate::util::sync::lock;

/// Creates clients for other members. Clones share the transport.
#[derive(Clone)]
pub(crate) struct Network {
    pub transport: Arc<Transport>,
    /// The applied state; `None` while a member is still fetching its state.
    pub(super) machine: Option<Arc<StateMachine>>,
    pub(super) election_timeout: Duration,
    acknowledged: Arc<Mutex<BTreeMap<u64, Acknowledged>>>,
    /// See [`Network::abandon_entries`].
    abandoned: watch::Sender<u64>,
    /// The latest round of pre-votes; see [`Network::begin_pre_vote`].
    pub(super) pre_vote_round: Arc<Mutex<Arc<PreVotes>>>,
}

/// One round of pre-votes, in which a candidate asks each voter again and again until that voter grants its pre-vote.
#[derive(Default)]
pub(crate) struct PreVotes {
    /// Abandons the requests, so that no later grant starts an election.
    pub abandon: CancellationToken,
    /// The candidate's last log id, which each repeated request carries. The candidate updates it during the round, because its log keeps
    /// growing if it still receives a leader's appends.
    pub last: Mutex<Option<LogId>>,
    /// The voters that have granted their pre-vote.
    pub granted: Mutex<BTreeSet<u64>>,
}

/// Summarizes a follower's replies to this member as the leader of `term`.
#[derive(Clone, Copy)]
pub(crate) struct Acknowledged {
    pub term: u64,
    /// When the last reply arrived.
    pub replied: Instant,
    /// The highest entry that the follower has acknowledged.
    pub entry: Option<LogId>,
}

/// A client for calls to one member.
#[derive(Clone)]
pub(crate) struct MemberClient {
    pub(super) network: Network,
    pub link: Arc<Link>,
    /// Whether openraft sends its heartbeats through this client.
    pub(super) sends_heartbeats: bool,
}

impl Network {
    pub fn new(transport: Arc<Transport>, machine: Option<Arc<StateMachine>>, election_timeout: Duration) -> Network {
        Network {
            transport,
            machine,
            election_timeout,
            acknowledged: Arc::default(),
            abandoned: watch::Sender::new(0),
            pre_vote_round: Arc::default(),
        }
    }

    /// Updates the transport's links to match a new membership.
    pub fn follow(&self, membership: &Membership) {
        lock(&self.acknowledged).retain(|id, _| membership.get_node(id).is_some());
        self.transport.follow(&membership.nodes().map(|(&id, member)| (id, member.peer_urls.clone())).collect());
    }

    /// Returns a client for calls to member `id`.
    pub fn client(&self, id: u64, member: &internal::Member) -> MemberClient {
        MemberClient { network: self.clone(), link: self.transport.link(id, &member.peer_urls), sends_heartbeats: false }
    }

    /// Begins a round of pre-votes, and abandons the previous one. openraft asks each voter only once; `MemberClient::pre_vote` repeats a
    /// refused request for as long as the round lasts.
    pub fn begin_pre_vote(&self, last: Option<LogId>) -> Arc<PreVotes> {
        let round = Arc::new(PreVotes { last: Mutex::new(last), ..PreVotes::default() });
        std::mem::replace(&mut *lock(&self.pre_vote_round), round.clone()).abandon.cancel();
        round
    }

    /// Gives up on members that still need an entry up to index `upto`: their replication and their snapshots fail, so that those entries
    /// can be purged.
    pub fn abandon_entries(&self, upto: u64) {
        // Raise the index to `upto`, and wake the waiters only if it has risen.
        self.abandoned.send_if_modified(|before| std::mem::replace(before, upto.max(*before)) < upto);
    }

    /// Waits until the entry after `last` is [abandoned](Self::abandon_entries), and returns the error with which to fail an append or a
    /// snapshot. `last` is the entry that precedes the append, or the snapshot's last entry. If it is `None`, this waits forever.
    pub(super) async fn until_abandoned(&self, last: Option<LogId>) -> Status {
        // `wait_for` cannot fail, because the sender lives as long as `self`.
        let _ = self.abandoned.subscribe().wait_for(|upto| last.is_some_and(|last| last.index < *upto)).await;
        Status::aborted("the member lags further than the log is retained")
    }

    /// The last time at which a member showed that it follows this leader in `term`, by a reply or by progress on a large append. `None`
    /// until the member has replied in that term.
    pub fn last_contact(&self, id: u64, term: u64) -> Option<Instant> {
        // The later of the two times. Without a large append the second is `None`, which compares below every `Some`.
        Some(self.acknowledged(id, term)?.replied).max(self.transport.get(id).and_then(|link| link.entries_transferred()))
    }

    pub fn acknowledged(&self, id: u64, term: u64) -> Option<Acknowledged> {
        lock(&self.acknowledged).get(&id).copied().filter(|acknowledged| acknowledged.term == term)
    }

    pub(super) fn record_reply(&self, id: u64, reply: Acknowledged) {
        let mut acknowledged = lock(&self.acknowledged);
        let known = acknowledged.entry(id).or_insert(reply);
        if known.term == reply.term {
            *known = Acknowledged { entry: known.entry.max(reply.entry), ..reply };
        } else if known.term < reply.term {
            *known = reply;
        }
    }
}

impl MemberClient {
    /// The id of the member that this client calls.
    pub fn id(&self) -> u64 {
        self.link.id()
    }

    /// Calls the member.
    ///
    /// # Errors
    /// The member's error; `Unavailable` if it cannot be reached; `DeadlineExceeded` if the call has made no progress within the limit.
    pub async fn call<R: Request>(&self, request: R, limit: Duration) -> Result<R::Response, Status> {
        Ok(self.link.call(R::METHOD, request, limit).await?)
    }
}
