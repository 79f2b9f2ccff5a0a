//! Lease renewal, TTL queries and expiry, all of which happen at the leader. The member that receives a grant also uses this module, to
//! limit the number of leases and to pick an id.
//!
//! Every member stores all leases, but only the leader's [`Lessor`](crate::state::lease::Lessor) tracks time. Renewals are not written to
//! the log. Followers batch their clients' renewals and forward them to the leader, as they do with commands.
//!
//! A new leader restarts each lease from its full TTL. So that a long lease still expires while leaders keep changing, the leader
//! periodically logs the lease's remaining time as a *checkpoint*, from which the next leader resumes.
//!
//! ```text
//! keep-alive of 7, 8 at b:   b --Renew [7, 8]--> a (leads): TTLs 60, 0 (no such lease)
//! lease 9 expires at a:      a proposes LeaseExpiry {9, term 5}: applied only in an entry of term 5
//! ```
//!
//! # Invariants
//! - A leader that may have been deposed renews no leases, because the next leader may let the lease expire.
//! - Leases do not age while there is no quorum. A leader that regains its quorum postpones all expiries by the length of the outage.
//! - A [suspended](super::node_controls) cluster renews and expires no lease. Afterwards its leases restart, as under a new leader.
//! - An expiry or a checkpoint is applied only in the term in which the leader decided on it, because another leader may have renewed the
//!   lease since.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::alias::InstantOf;
use openraft::{Instant as _, RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use super::batcher::{BatchLimits, Batcher, answer_all};
use super::context::{LEADER_BACKOFF, MemberContext};
use super::leadership::has_applied_own_term;
use super::{LeaderClient, ProposalQueue, Proposer};
use crate::error::{ApplyError, Error, Result};
use crate::proto::etcdserverpb::LeaseCheckpoint;
use crate::proto::internal::command::Op;
use crate::proto::internal::{Command, LeaseCheckpoints, LeaseExpiry};
use crate::proto::peer::{RenewRequest, RenewResponse, TimeToLiveRequest, TimeToLiveResponse};
use crate::raft::TypeConfig;
use crate::runtime::environment;
use crate::state::lease::{Renewal, STEP_LEASES};
use crate::util::log_limiter::LogLimiter;
use crate::util::sync::lock;

/// Maximum number of leases; further grants fail with `database space exceeded`. The quota does not count leases, and each takes about 700
/// bytes of memory.
const LEASES_MAX: usize = if cfg!(test) { 1000 } else { 4_000_000 };

/// Maximum number of leases revoked per round. Other expired leases wait for the next round.
const REVOKE_MAX: usize = 1000;

/// The pause before a renewal is retried, while its expired lease awaits revocation or the leader is unconfirmed. The expiry task also
/// pauses this long if it cannot confirm the leadership.
const EXPIRED_RETRY: Duration = Duration::from_millis(50);

/// How often the expiry task polls while this member's state is corrupt (*quarantined*) or out of date.
const QUARANTINE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Limits for forwarded renewals. A message holds up to 4096. The queue needs no limit, because the number of keep-alive streams bounds it.
/// Renewals are queued with a size of 0, so the limits in bytes have no effect.
const RENEWALS: BatchLimits = BatchLimits { queue_len: usize::MAX, queue_bytes: 0, batch_len: 4096, batch_size: 0, in_flight: 1 };

/// Sent in place of a TTL in the response to a batch. It marks a renewal that must be retried in a request of its own.
const RETRY_ALONE: i64 = -1;

/// Renews leases, reports their remaining time, and revokes them when they expire.
pub(crate) struct LeaseKeeper {
    ctx: Arc<MemberContext>,
    leader: Arc<LeaderClient>,
    queue: Arc<ProposalQueue>,
    proposer: Arc<Proposer>,
    /// Renewals to forward to the leader: each is a lease id, and is answered with its TTL.
    renewals: Batcher<i64, i64>,
    /// The term in which this member's lessor tracks time, or 0. Changed only with the lessor locked.
    term: AtomicU64,
    /// The send time of the newest message that a quorum has acknowledged in that term.
    confirmed: watch::Sender<Option<InstantOf<TypeConfig>>>,
    /// The next lease id to try. It starts at a random number on each startup.
    next_id: OnceLock<AtomicU64>,
    /// Limits the warnings about grants that are refused at [`LEASES_MAX`].
    refusals: LogLimiter,
}

impl LeaseKeeper {
    pub(super) fn new(
        ctx: Arc<MemberContext>,
        leader: Arc<LeaderClient>,
        queue: Arc<ProposalQueue>,
        proposer: Arc<Proposer>,
    ) -> Arc<LeaseKeeper> {
        Arc::new(LeaseKeeper {
            ctx,
            leader,
            queue,
            proposer,
            renewals: Batcher::new(RENEWALS),
            term: AtomicU64::new(0),
            confirmed: watch::Sender::new(None),
            next_id: OnceLock::new(),
            refusals: LogLimiter::default(),
        })
    }

    /// Starts the lease clocks when this member becomes the leader, and stops them when it no longer leads.
    pub(super) fn update(&self, now: &RaftMetrics<TypeConfig>) {
        let previous_term = self.term.load(Ordering::Relaxed);
        // A new leader starts the clocks only once it has applied an entry of its term, and so knows all leases. If the clocks already run
        // in this term, they keep running.
        let leads = now.state == ServerState::Leader && (has_applied_own_term(now) || previous_term == now.current_term);
        let term = if leads { now.current_term } else { 0 };

        // `confirmed` is the latest instant at which this member is known to have led: each member of a quorum has acknowledged a message
        // that was sent no earlier. A sole voter needs no confirmation.
        let confirmed =
            if leads && !self.ctx.leadership.is_sole_voter() { now.last_quorum_acked.map(|sent| sent.into_inner()) } else { None };

        // A long gap between two acknowledgements is an outage, during which clients could not renew their leases.
        let gap = confirmed.zip(*self.confirmed.borrow()).map_or(Duration::ZERO, |(latest, before)| latest - before);
        if term != previous_term {
            self.restart_clocks(term);
        } else if gap > self.ctx.options.election_timeout {
            lock(&self.ctx.machine.lessor).postpone(gap);
        }
        self.confirmed.send_if_modified(|before| std::mem::replace(before, confirmed) != confirmed);
    }

    /// Restarts the lease clocks for a term, or stops them if `term` is 0.
    fn restart_clocks(&self, term: u64) {
        let mut lessor = lock(&self.ctx.machine.lessor);
        let deadlines = lessor.demote();
        // Freeing the deadlines of many leases takes too long for this thread.
        if lessor.len() > STEP_LEASES {
            environment::spawn_blocking(&self.ctx.runtime, move || drop(deadlines));
        }

        if term != 0 {
            // Restart the clocks even if this member led before, because leaders of intervening terms may have renewed leases without its
            // knowledge. `promote` also extends each lease by an election timeout, on which `is_confirmed` relies.
            lessor.promote(self.ctx.machine.expiry_time(), self.ctx.options.election_timeout);
            self.ctx.machine.leases_changed.notify_one();
        }
        self.term.store(term, Ordering::Relaxed);
    }

    /// Whether a quorum has confirmed this member as the leader at most half an election timeout before `asked`, when the request arrived.
    /// A confirmation of that age suffices, because a later leader extends every lease by a full election timeout. A leader that has begun
    /// to transfer its leadership never counts as confirmed.
    fn is_confirmed(&self, asked: Instant) -> bool {
        // That is, `confirmed > asked - election_timeout / 2`. It compares ages, because the two instants have different types.
        let is_recent = |confirmed: InstantOf<TypeConfig>| asked.elapsed() + self.ctx.options.election_timeout / 2 > confirmed.elapsed();
        self.ctx.leadership.is_sole_voter()
            || (self.ctx.leadership.transferring_to().is_none() && self.confirmed.borrow().is_some_and(is_recent))
    }

    /// Waits until [`is_confirmed`](Self::is_confirmed) holds, which normally takes one round trip. Returns false if this member does not
    /// lead, begins to transfer its leadership, or stops.
    async fn confirm(&self, asked: Instant) -> bool {
        let mut changes = self.confirmed.subscribe();
        while self.term.load(Ordering::Relaxed) != 0 && self.ctx.leadership.transferring_to().is_none() {
            if self.is_confirmed(asked) {
                return true;
            }
            if matches!(self.ctx.within(self.ctx.options.heartbeat, changes.changed()).await, Err(Error::Stopped)) {
                break;
            }
        }
        false
    }

    // ---- Renewals

    /// Renews a lease and returns its TTL in seconds; 0 when there is no such lease.
    pub async fn renew(&self, id: i64) -> Result<i64> {
        let _call = self.ctx.admission.admit()?;
        self.ctx.check_running()?;
        self.ctx.check_not_quarantined()?;
        // A member that has fallen behind *sheds* its clients: it sends them to other members.
        self.ctx.check_not_shedding()?;

        let asked = Instant::now();
        let deadline = self.ctx.deadline();
        let mut backoff = LEADER_BACKOFF;
        loop {
            self.ctx.controls.check_current()?;
            match self.try_renew(id, asked) {
                Ok(Renewal::Renewed { ttl, clear_checkpoint: false }) => return Ok(ttl),
                // The lease has a checkpoint, from which the next leader would resume. Clear the checkpoint, by logging a remaining TTL of
                // 0, before reporting the renewal.
                Ok(Renewal::Renewed { .. }) => {
                    let checkpoint = LeaseCheckpoint { id, remaining_ttl: 0 };
                    self.proposer.propose(Command::of(Op::LeaseCheckpoint(checkpoint))).await?;
                    // Renew again: a new leader may have taken over meanwhile and started from the old checkpoint.
                }
                // The lease is about to be revoked, or this member may have been deposed without knowing it.
                Ok(Renewal::Expired) | Err(ApplyError::TimeoutLeaderFail) => self.ctx.pause(EXPIRED_RETRY).await?,
                Err(ApplyError::LeaseNotFound) => return Ok(0),
                Err(ApplyError::NotLeader) => match self.renew_at_leader(id).await {
                    Some(ttl) => return Ok(ttl),
                    None => self.ctx.back_off(&mut backoff).await?,
                },
                Err(err) => return Err(err.into()),
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
        }
    }

    /// Renews a lease if this member is confirmed to be the leader.
    ///
    /// # Errors
    /// `NotLeader`; `TimeoutLeaderFail` if this member may have been deposed; `LeaseNotFound`.
    fn try_renew(&self, id: i64, asked: Instant) -> Result<Renewal, ApplyError> {
        let mut lessor = lock(&self.ctx.machine.lessor);
        // The lessor is *primary* while its clocks run. Otherwise `lessor.renew` below fails with `NotLeader`.
        if lessor.is_primary() && !self.is_confirmed(asked) && !environment::has_planted_bug(environment::Fault::UnsureRenewals) {
            return Err(ApplyError::TimeoutLeaderFail);
        }
        let renewal = lessor.renew(id, self.ctx.machine.expiry_time());
        if let Ok(Renewal::Renewed { clear_checkpoint: false, .. }) = renewal {
            self.ctx.counters().leases_renewed.inc();
        }
        renewal
    }

    /// Forwards a renewal to the leader. Returns `None` if the caller should retry.
    async fn renew_at_leader(&self, id: i64) -> Option<i64> {
        let wait = self.renewals.push(id, 0, None).ok()?;
        match self.ctx.within(self.ctx.request_timeout(), wait).await.ok()?.ok()? {
            RETRY_ALONE => self.ask_leader(RenewRequest { id, ids: Vec::new() }).await.map(|answer| answer.ttl),
            ttl => Some(ttl),
        }
    }

    /// Sends queued renewals to the leader in batches.
    pub(super) async fn forward_renewals(self: Arc<Self>) {
        while let Some((batch, in_flight)) = self.renewals.next(|| self.ctx.leadership.round_trip()).await {
            let keeper = self.clone();
            self.ctx.spawn(async move {
                let (ids, callers): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
                // Callers that get no response retry.
                if let Some(answer) = keeper.ask_leader(RenewRequest { id: 0, ids }).await {
                    answer_all(callers.into_iter().zip(answer.ttls));
                }
                drop(in_flight);
            });
        }
    }

    /// Sends a batch of renewals in `ids` or, if that is empty, the single renewal of `id`. `None` if no leader has served the request.
    async fn ask_leader(&self, request: RenewRequest) -> Option<RenewResponse> {
        self.leader.response(request, self.ctx.request_timeout()).await.filter(|response| !response.not_leader)
    }

    /// The remaining time of a lease, in seconds; -1 when there is no such lease.
    pub async fn remaining(&self, id: i64) -> Result<i64> {
        self.ctx.check_not_quarantined()?;
        let _call = self.ctx.admission.admit()?;
        let asked = Instant::now();
        let deadline = self.ctx.deadline();
        let mut backoff = LEADER_BACKOFF;
        loop {
            if let Some(remaining) = self.remaining_here(id, asked) {
                return Ok(remaining);
            }

            let limit = deadline.saturating_duration_since(Instant::now());
            if let Some(response) = self.leader.response(TimeToLiveRequest { id }, limit).await.filter(|response| !response.not_leader) {
                return Ok(response.remaining);
            }
            if Instant::now() >= deadline {
                return Err(Error::Timeout);
            }
            self.ctx.back_off(&mut backoff).await?;
        }
    }

    /// Like [`remaining`](Self::remaining), but returns `None` unless this member is confirmed to be the leader.
    fn remaining_here(&self, id: i64, asked: Instant) -> Option<i64> {
        let lessor = lock(&self.ctx.machine.lessor);
        let leads = lessor.is_primary() && self.is_confirmed(asked);
        leads.then(|| lessor.time_to_live(id, self.ctx.machine.expiry_time(), false).map_or(-1, |found| found.remaining))
    }

    // ---- For other members

    /// Renews leases of another member's clients.
    pub async fn serve_renewals(&self, request: RenewRequest) -> Result<RenewResponse> {
        let asked = Instant::now();
        if self.ctx.is_state_unreliable() || !self.confirm(asked).await || self.ctx.controls.check_current().is_err() {
            return Ok(RenewResponse { not_leader: true, ..RenewResponse::default() });
        }

        // A request without `ids` is a single renewal of `id`, which may wait, for example until its checkpoint is cleared. The renewals of
        // a batch never wait: those that would have to are answered with `RETRY_ALONE`.
        if request.ids.is_empty() {
            return Ok(RenewResponse { ttl: self.renew(request.id).await?, ..RenewResponse::default() });
        }

        let ttls = request.ids.iter().map(|id| match self.try_renew(*id, asked) {
            Ok(Renewal::Renewed { ttl, clear_checkpoint: false }) => ttl,
            Err(ApplyError::LeaseNotFound) => 0,
            _ => RETRY_ALONE,
        });
        Ok(RenewResponse { ttls: ttls.collect(), ..RenewResponse::default() })
    }

    pub async fn serve_time_to_live(&self, request: TimeToLiveRequest) -> Result<TimeToLiveResponse> {
        let asked = Instant::now();
        let leads = !self.ctx.is_state_unreliable() && self.confirm(asked).await;
        let remaining = if leads { self.remaining_here(request.id, asked) } else { None };
        Ok(TimeToLiveResponse { remaining: remaining.unwrap_or(-1), not_leader: remaining.is_none() })
    }

    /// Rejects a grant at [`LEASES_MAX`]. Grants that are already in flight are not counted, so they may exceed the limit.
    pub(super) fn check_room(&self) -> Result<(), ApplyError> {
        if lock(&self.ctx.machine.lessor).len() < LEASES_MAX {
            return Ok(());
        }
        if let Some(unreported) = self.refusals.admit() {
            tracing::warn!(limit = LEASES_MAX, unreported, "refused a lease grant: too many leases; revoke some, or let them expire");
        }
        Err(ApplyError::NoSpace)
    }

    /// Returns an id for a new lease. It is positive, so that it prints the same whether a client treats it as signed or unsigned. As in
    /// etcd, the ids that one member picks ascend, so leases granted together are stored together.
    pub(super) fn unused_id(&self) -> i64 {
        let next = self.next_id.get_or_init(|| AtomicU64::new(environment::random()));
        loop {
            let id = next.fetch_add(1, Ordering::Relaxed) as i64 & i64::MAX;
            if id != 0 && !lock(&self.ctx.machine.lessor).contains(id) {
                return id;
            }
        }
    }

    // ---- Expiry

    /// Lets leases expire, except while the cluster is suspended.
    pub(super) async fn revoke_expired(self: Arc<Self>) {
        let mut suspensions = self.ctx.controls.suspensions();
        loop {
            tokio::select! {
                biased;
                _ = suspensions.wait_for(Option::is_some) => {}
                never = self.expire() => match never {},
            }
            let _ = suspensions.wait_for(Option::is_none).await;
            // Only `update` changes the term, and it runs on this thread too.
            self.restart_clocks(self.term.load(Ordering::Relaxed));
        }
    }

    /// As the leader, proposes to revoke expired leases, and to store the remaining time of long-lived leases.
    async fn expire(&self) -> Infallible {
        let machine = &self.ctx.machine;
        loop {
            // A new leader starts the clocks of its leases in steps, so that other tasks can run in between.
            while lock(&machine.lessor).continue_promotion() {
                tokio::task::yield_now().await;
            }

            // Sleep until the next expiry or checkpoint, or until a grant may have brought that forward.
            let next = {
                let lessor = lock(&machine.lessor);
                lessor.next_expiry().into_iter().chain(lessor.next_checkpoint()).min()
            };
            let wait = next.map_or(Duration::from_secs(3600), |at| at.saturating_sub(machine.expiry_time()));
            if wait.is_zero() {
                // Do not use a timer here, because each grant would restart it, and a steady flow of grants would prevent expiry.
                tokio::task::yield_now().await;
            } else if tokio::time::timeout(wait, machine.leases_changed.notified()).await.is_ok() {
                continue;
            }

            if self.ctx.is_state_unreliable() {
                // This member's state is corrupt or out of date, so its leases may be wrong too.
                tokio::time::sleep(QUARANTINE_POLL_INTERVAL).await;
                continue;
            }
            // Do not expire leases without a quorum, because clients could not have renewed them.
            if !self.confirm(Instant::now()).await {
                tokio::time::sleep(EXPIRED_RETRY).await;
                continue;
            }

            let (expired, queued, term) = {
                let mut lessor = lock(&machine.lessor);
                let now = machine.expiry_time();
                let term = self.term.load(Ordering::Relaxed);
                let expired = lessor.expired(now, REVOKE_MAX);
                let due = if lessor.next_checkpoint().is_some_and(|at| at <= now) { lessor.checkpoints_due(now) } else { Vec::new() };
                let checkpoints: Vec<_> = due.into_iter().map(|(id, remaining_ttl)| LeaseCheckpoint { id, remaining_ttl }).collect();

                // Queue the checkpoints while the lessor is locked. A renewal clears its lease's checkpoint with a command of its own, and
                // that command must not enter the log before the checkpoint does. If the queue is full, the checkpoints are due again after
                // another interval.
                let op = (!checkpoints.is_empty()).then_some(Op::LeaseCheckpoints(LeaseCheckpoints { term, checkpoints }));
                let queued = op.and_then(|op| self.queue.try_enqueue(Command::of(op)).ok());
                (expired, queued, term)
            };
            if let Some(queued) = queued
                && let Err(err) = self.queue.outcome(queued, self.ctx.deadline()).await
                && !matches!(err, Error::Apply(ApplyError::NotLeader))
            {
                tracing::warn!(error = %err, "failed to checkpoint the remaining time of leases");
            }

            // The expiries are proposed together, so that they share one entry and one sync. They apply only in this term. A queued command
            // could otherwise take effect when this member leads again in a later term, after another leader has renewed the lease.
            let revoked = expired.into_iter().map(|id| {
                let op = Op::LeaseExpiry(LeaseExpiry { id, term });
                self.queue.propose(Command::of(op), self.ctx.deadline())
            });
            for result in futures_util::future::join_all(revoked).await {
                match result {
                    Ok(_) => self.ctx.counters().leases_expired.inc(),
                    Err(Error::Apply(ApplyError::LeaseNotFound | ApplyError::NotLeader)) => {}
                    // The lessor will report the lease as expired again.
                    Err(err) => tracing::warn!(error = %err, "failed to revoke an expired lease"),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use harness::until;

    use super::*;
    use crate::member::Member;
    use crate::member::tests::{put, start_server};
    use crate::proto::etcdserverpb::LeaseGrantRequest;

    #[tokio::test]
    async fn grants_fail_at_limit_until_lease_is_revoked() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = Some(dir.path().join("data"));
        let listen_client_urls = Vec::new();
        let listen_peer_urls = Vec::new();
        let server =
            crate::Server::start(crate::Config { data_dir, listen_client_urls, listen_peer_urls, ..Default::default() }).await.unwrap();
        let client = server.client();
        let mut last = 0;
        for _ in 0..LEASES_MAX {
            last = client.lease_grant(0, 600).await.unwrap().id;
        }
        assert!(matches!(client.lease_grant(0, 600).await, Err(Error::Apply(ApplyError::NoSpace))));
        client.key("no alarm").put("is raised").await.unwrap();
        client.lease_revoke(last).await.unwrap();
        client.lease_grant(0, 600).await.unwrap();
        server.shutdown().await.unwrap();
    }

    /// Stops the lease clocks, as an election would, and asks for a lease's remaining time. The next entry restarts the clocks.
    async fn remaining_after_election(member: &Member, id: i64) -> i64 {
        member.leases.restart_clocks(0);
        let (remaining, written) = tokio::join!(member.leases.remaining(id), put(member));
        written.unwrap();
        remaining.unwrap()
    }

    #[tokio::test]
    async fn next_leader_resumes_from_the_checkpoint_unless_the_lease_was_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let server = start_server(&dir).await;
        let member = server.member();
        let id = server.client().lease_grant(0, 3600).await.unwrap().id;
        assert!(member.leases.remaining(id).await.unwrap() > 3500);

        let next_checkpoint = || lock(&member.machine.lessor).next_checkpoint();
        let first = next_checkpoint();
        member.machine.set_skipped(600 * 1_000_000_000);
        until("the checkpoint is queued", async || next_checkpoint() > first).await;
        // This put is applied after the checkpoint.
        put(member).await.unwrap();
        let remaining = remaining_after_election(member, id).await;
        assert!((2900..3100).contains(&remaining), "{remaining}");

        assert_eq!(member.leases.renew(id).await.unwrap(), 3600);
        assert!(remaining_after_election(member, id).await > 3500);
        server.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn suspended_cluster_neither_renews_nor_expires_a_lease() {
        let dir = tempfile::tempdir().unwrap();
        let server = start_server(&dir).await;
        let (member, client) = (server.member(), server.client());
        let id = client.lease_grant(0, 60).await.unwrap().id;
        let skip = |seconds: u64| {
            member.machine.set_skipped(seconds * 1_000_000_000);
            member.machine.leases_changed.notify_one();
        };

        member.controls().set_older_cluster(Some("there is an older cluster".into()));
        let refusals =
            [client.lease_keep_alive(id).await.err(), client.lease_time_to_live(id).await.err(), client.key("a").get().await.err()];
        for refusal in refusals.map(Option::unwrap) {
            assert!(refusal.is_transient() && refusal.to_string().contains("there is an older cluster"), "{refusal}");
        }
        skip(100);
        tokio::time::sleep(Duration::from_millis(300)).await;

        member.controls().set_older_cluster(None);
        until("the lease is renewed", async || client.lease_keep_alive(id).await.unwrap() == 60).await;
        skip(200);
        until("the lease expires", async || client.lease_time_to_live(id).await.unwrap().is_none()).await;
        server.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn id_that_a_client_has_chosen_is_skipped() {
        let (_cluster, member) = crate::member::tests::start_sole_member(0).await;
        let grant = async |id| member.lease_grant(LeaseGrantRequest { ttl: 600, id }).await.unwrap().id;

        let first = grant(0).await;
        grant(first + 1).await;
        assert_eq!(grant(0).await, first + 2);
    }
}
