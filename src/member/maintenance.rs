//! Bounds storage use. The module has three parts:
//!
//! - It enforces the space quota, by raising and disarming the NOSPACE alarm. The [bound on memory](super::memory) acts like the quota.
//! - It compacts old revisions: on request, on a schedule, or when space runs short.
//! - After entries are applied, it prompts the background writer, which removes compacted records, to check for work.
//!
//! # The NOSPACE alarm
//! Here, the *owner* of an alarm is the member that has raised it on exceeding its quota. The *fill* is the usage as a fraction of the
//! quota, or of the bound on memory if that fraction is higher.
//!
//! | event | result |
//! |---|---|
//! | a put would exceed a member's quota | it is rejected, and that member raises NOSPACE. Every member then rejects puts |
//! | compactions or deletions lower the fill to 90 % | the alarms that quotas have raised are disarmed |
//! | the owner restarts or is down, and the fill is at most 90 % | the owner's alarm is disarmed |
//!
//! # Invariants
//! - Requests that free space are never rejected for lack of space.
//! - Data that a running compaction is about to remove does not raise the alarm.
//! - A member catches up before it raises the alarm, because the others may have freed space that it still counts.
//! - An alarm raised by a client is disarmed only by a client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::context::MemberContext;
use super::fitness::Fitness;
use super::memory::{self, StateBound};
use super::proposer::Proposer;
use super::read_index::ReadIndex;
use super::retention::Retention;
use crate::config::AutoCompaction;
use crate::error::{ApplyError, Error, Result};
use crate::member::background::{BackgroundWriter, Quota};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, PutRequest, TxnRequest};
use crate::proto::internal::Command;
use crate::proto::internal::command::Op;
use crate::raft::Reply;
use crate::raft::apply::BY_QUOTA;
use crate::state::mvcc::response_size::costlier_branch;

/// How often space usage and openraft are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A quota alarm is disarmed only when usage is at most this [fill](Maintenance::fill). A large request may have raised the alarm at a
/// lower fill, so [`should_disarm`](Maintenance::should_disarm) has further conditions.
const DISARM_FILL: f64 = 0.9;

/// The minimum age at which an alarm is disarmed automatically. The delay lets the refused client list the alarm and disarm it.
const ALARM_TIME_MIN: Duration = Duration::from_secs(5);

/// The fill beyond which [`compact_for_space`](Maintenance::compact_for_space) shortens the history; and how often that is checked.
const COMPACTION_FILL: f64 = 0.75;
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How often a retention of a number of revisions is applied, as in etcd.
const REVISION_MODE_INTERVAL: Duration = Duration::from_secs(300);

/// How long a write waits for a compaction to free memory. After that it fails with `too many requests`.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// The quota cost of a put in addition to its key and value, as in etcd.
const PUT_OVERHEAD: u64 = 256;

/// Enforces the space quota and compacts the history.
pub(super) struct Maintenance {
    pub ctx: Arc<MemberContext>,
    pub proposer: Arc<Proposer>,
    pub reads: Arc<ReadIndex>,
    pub background: Arc<BackgroundWriter>,
    pub fitness: Arc<Fitness>,
    /// Whether this member has exceeded its quota since it started. Reaching the bound on memory does not count.
    pub has_raised_alarm: AtomicBool,
    pub memory: StateBound,
}

/// The limit that leaves no room for a request.
enum Exceeded {
    Quota,
    Memory,
}

impl Maintenance {
    // ---- The space quota

    /// Rejects a request that needs space if no space is available. Returns `None` if the request fits. If it seems to exceed the quota or
    /// the bound on memory, returns a future that has to succeed before the request may go on. That future catches up with the leader,
    /// checks again, and raises the alarm if necessary.
    pub fn check_space(&self, cost: u64) -> Result<Option<BoxFuture<'_, Result<()>>>> {
        Ok(self.exceeded(cost)?.map(|_| self.confirm_quota(cost).boxed()))
    }

    /// Returns the limit that a request of `cost` bytes would exceed, judging by this member's state, which may lag. Fails if the request
    /// must be refused for a reason that calls for no new alarm, such as a full disk or an existing alarm.
    fn exceeded(&self, cost: u64) -> Result<Option<Exceeded>> {
        self.ctx.check_writable()?;
        if self.ctx.machine.has_alarm(AlarmType::Nospace) || self.fitness.is_disk_full() {
            return Err(ApplyError::NoSpace.into());
        }
        if self.memory.is_reached(&self.ctx) {
            return Ok(Some(Exceeded::Memory));
        }
        if self.ctx.options.quota_bytes.is_none_or(|quota| self.ctx.store().history().live_bytes() + cost <= quota) {
            return Ok(None);
        }

        // The bytes in use may include data that a running compaction is about to remove. `Pending` means that the answer depends on that
        // compaction, so the client should retry.
        match self.background.check_quota(cost) {
            Quota::Available => Ok(None),
            Quota::Pending => Err(ApplyError::TooManyRequests.into()),
            Quota::Exceeded => Ok(Some(Exceeded::Quota)),
        }
    }

    /// Whether the store has applied a compaction whose records the background writer is still removing.
    fn is_compacting(&self) -> bool {
        // `revisions().1` is the revision of the last applied compaction, and `compacted()` that of the last completed one.
        self.ctx.store().revisions().1 > *self.background.compacted().borrow()
    }

    /// The usage as a fraction of the quota or of the bound on memory (`memory::count`), whichever fraction is higher.
    fn fill(&self) -> f64 {
        let of_quota = self.ctx.options.quota_bytes.map_or(0.0, |quota| self.ctx.store().history().live_bytes() as f64 / quota as f64);
        of_quota.max(memory::count(&self.ctx))
    }

    /// Catches up with the leader, and checks both limits again. If the request still exceeds one, raises the alarm and fails.
    async fn confirm_quota(&self, cost: u64) -> Result<()> {
        self.reads.barrier().await?;
        if matches!(self.exceeded(cost)?, Some(Exceeded::Memory)) {
            timeout(RECLAIM_TIMEOUT, self.reclaim_memory()).await.map_err(|_| ApplyError::TooManyRequests)??;
        }

        match self.exceeded(cost)? {
            None => return Ok(()),
            Some(Exceeded::Quota) => {
                tracing::warn!(quota = self.ctx.options.quota_bytes, "the space quota is exceeded: raising the NOSPACE alarm");
                self.has_raised_alarm.store(true, Ordering::Relaxed);
            }
            Some(Exceeded::Memory) => tracing::warn!(
                ceiling = self.ctx.options.budget.memory.ceiling.as_ref().map(|ceiling| ceiling.bytes()),
                "keys, revisions and leases have used up the memory that memory-ceiling leaves: raising the NOSPACE alarm"
            ),
        }

        let in_use = self.ctx.store().history().live_bytes();
        self.propose_alarm(self.ctx.id(), AlarmAction::Activate, Some(in_use)).await?;
        Err(ApplyError::NoSpace.into())
    }

    /// Waits for a running compaction, and then frees the [reclaimable](memory) keys: those that were deleted exactly at the compacted
    /// revision, and that only a later compaction drops.
    async fn reclaim_memory(&self) -> Result<()> {
        let (newest, compacted) = self.ctx.store().revisions();
        self.background.compacted().wait_for(|done| *done >= compacted).await.map_err(|_| Error::Stopped)?;

        // If the bound is reached, but would not be without the reclaimable keys, then compacting one revision further makes room. `count`
        // is the used fraction of the bound without those keys.
        if newest > compacted && self.memory.is_reached(&self.ctx) && memory::count(&self.ctx) < 1.0 {
            match self.compact(CompactionRequest { revision: compacted + 1, physical: true }).await {
                Ok(_) | Err(Error::Apply(ApplyError::Compacted)) => {}
                Err(err) => return Err(err),
            }
        }
        Ok(())
    }

    /// Raises or disarms a NOSPACE alarm on the quota's behalf, which the command id `BY_QUOTA` records. `in_use` is stored with a new
    /// alarm, to tell later whether usage has fallen.
    async fn propose_alarm(&self, member_id: u64, action: AlarmAction, in_use: Option<u64>) -> Result<Reply> {
        let request = AlarmRequest { action: action as i32, member_id, alarm: AlarmType::Nospace as i32 };
        self.proposer.propose_own(Command { id: BY_QUOTA, op: Some(Op::Alarm(request)), in_use, ..Command::default() }).await
    }

    /// Raises the alarm if the writes of other members' clients take this member to its bound on memory. The smallest bound of any voter
    /// thus limits the whole cluster, as the smallest quota does in etcd.
    pub async fn enforce_memory_bound(self: Arc<Self>) {
        let mut checked = memory::written_bytes(&self.ctx);
        loop {
            self.ctx.next_tick(POLL_INTERVAL).await;
            let written = memory::written_bytes(&self.ctx);
            let has_grown = std::mem::replace(&mut checked, written) != written;
            if has_grown && self.ctx.leadership.check_voter().is_ok() && matches!(self.exceeded(0), Ok(Some(Exceeded::Memory))) {
                // After a failure, the next write causes another attempt.
                let _ = self.confirm_quota(0).await;
            }
        }
    }

    /// Disarms quota alarms once space is available again.
    pub async fn disarm_alarms(self: Arc<Self>) {
        // The time of the last change of the alarms.
        let mut changed = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = self.ctx.machine.alarms_changed.notified() => changed = Instant::now(),
                () = sleep(POLL_INTERVAL), if self.ctx.machine.has_alarm(AlarmType::Nospace) => {}
            }
            if changed.elapsed() < ALARM_TIME_MIN {
                continue;
            }

            if !self.ctx.leadership.has_leader() || self.fill() > DISARM_FILL {
                continue;
            }

            for (member_id, is_freed) in self.ctx.machine.quota_alarms() {
                if !self.should_disarm(member_id, is_freed) {
                    continue;
                }
                let disarmed = self.propose_alarm(member_id, AlarmAction::Deactivate, None).await;
                let member = format_args!("{member_id:x}");
                match disarmed {
                    Ok(_) => tracing::info!(%member, "there is room within the space quota again: disarmed the NOSPACE alarm"),
                    Err(err) => tracing::warn!(%member, error = %err, "failed to disarm the NOSPACE alarm"),
                }
            }
        }
    }

    /// Whether this member disarms the alarm that member `owner` has raised. The caller has checked that this member's quota has room.
    ///
    /// `is_freed` means that usage has fallen since the alarm was raised. If usage has not fallen, the process that raised the alarm would
    /// only raise it again. The alarm then stands for as long as that process is running and fit (has no known problem).
    fn should_disarm(&self, owner: u64, is_freed: bool) -> bool {
        let is_leader = self.ctx.leadership.is_leader();
        let is_owner_fit = self.fitness.problem_of(owner).is_none();

        if owner == self.ctx.id() {
            // If this process has not raised the alarm, the member was restarted since, perhaps with a larger quota. Only the owner can
            // know of such a restart. An unfit follower disarms nothing, because its state may be outdated.
            (is_leader || is_owner_fit) && (is_freed || !self.has_raised_alarm.load(Ordering::Relaxed))
        } else {
            // All members store the same data, so the leader can act for the owner. `condition_of` is `None` if the owner is not connected.
            is_leader && (is_freed || !is_owner_fit || self.fitness.condition_of(owner).is_none())
        }
    }

    // ---- Compaction

    pub async fn compact(&self, request: CompactionRequest) -> Result<Reply> {
        self.ctx.check_writable()?;
        let CompactionRequest { physical, revision, .. } = request;
        let outcome = self.proposer.propose(Command::of(Op::Compaction(request))).await;
        self.background.wake();

        // A physical compaction responds only once the compacted records have been removed.
        if physical && matches!(outcome, Ok(_) | Err(Error::Apply(ApplyError::Compacted))) {
            // `Compacted` means that an earlier compaction covers this one. As in etcd, wait for its removal of the records too.
            let mut done = self.background.compacted();
            let wanted = revision.min(self.ctx.store().revisions().1);
            // There is no time limit, because the client has its own deadline. Give up only if a stalled read blocks the compaction, or the
            // background writer has stopped.
            loop {
                // `is_held` means that a read still needs records that the compaction would remove. `last_blocking_step` grows whenever
                // such a read makes progress.
                let step_before = self.ctx.store().last_blocking_step(wanted);
                let is_stalled = || self.ctx.store().is_held(wanted) && self.ctx.store().last_blocking_step(wanted) == step_before;
                match self.ctx.within(self.ctx.request_timeout(), done.wait_for(|done| *done >= wanted)).await {
                    Ok(_) => break,
                    Err(Error::Timeout) if !is_stalled() && self.background.is_running() => {}
                    Err(err) => return Err(err),
                }
            }
        }
        outcome
    }

    /// As the leader, compacts old revisions as configured.
    pub async fn compact_automatically(self: Arc<Self>, auto: AutoCompaction) {
        match auto {
            AutoCompaction::Revision(keep) => loop {
                self.compact_as_leader(self.ctx.store().revision().saturating_sub(keep)).await;
                sleep(REVISION_MODE_INTERVAL).await;
            },
            AutoCompaction::Periodic(period) => self.compact_periodically(period).await,
        }
    }

    /// Follows etcd's schedule: compacts once in each period, but at least hourly, and samples the revision ten times as often.
    async fn compact_periodically(&self, period: Duration) {
        let interval = period.min(Duration::from_secs(3600));
        let mut retention = Retention::open(period, self.ctx.dir.clone(), self.ctx.store().revision()).await;
        let mut due = Instant::now();
        loop {
            // A process that is short-lived has to compact as soon as it leads.
            let leader_change = self.ctx.leadership.changed();
            let now = Instant::now();
            let revision = retention.sample(self.ctx.store().revision());
            if now >= due && self.compact_as_leader(revision).await {
                due = now + interval;
            }
            let (newest, compacted) = self.ctx.store().revisions();
            retention.save(newest, compacted).await;
            let _ = timeout((interval / 10).max(Duration::from_millis(100)), leader_change).await;
        }
    }

    /// As the leader, halves the retained history whenever the quota or the memory is getting full.
    pub async fn compact_for_space(self: Arc<Self>) {
        // The lowest fill since this task last compacted; 0 before its first compaction. If it stays high, the current values themselves
        // take the space, and another compaction helps only once more history has accumulated. So the threshold for compacting is halfway
        // between this fill and 100 %, but at least `COMPACTION_FILL`.
        let mut least_used: f64 = 0.0;
        let mut is_still_full = false;
        loop {
            if !std::mem::take(&mut is_still_full) {
                self.ctx.next_tick(SPACE_POLL_INTERVAL).await;
            }
            let used = self.fill();
            least_used = used.min(least_used);

            let (newest, compacted) = self.ctx.store().revisions();
            let threshold = COMPACTION_FILL.max(least_used.midpoint(1.0));
            let needs_space = used > threshold || !self.ctx.machine.quota_alarms().is_empty();
            let revision = newest - (newest - compacted) / 2;
            if needs_space && !self.is_compacting() && self.compact_as_leader(revision).await {
                least_used = used;
                // If that has not freed enough, halve again without waiting. The large revisions may be the newest, and writes are refused
                // until those are gone.
                let _ = self.background.compacted().wait_for(|done| *done >= revision).await;
                is_still_full = self.fill() > DISARM_FILL;
            }
        }
    }

    /// Compacts the history up to `revision`, if this member leads and that revision is not compacted yet. Returns whether it has done so.
    async fn compact_as_leader(&self, revision: i64) -> bool {
        if revision <= self.ctx.store().revisions().1.max(0) || !self.ctx.leadership.is_leader() {
            return false;
        }
        let outcome = self.compact(CompactionRequest { revision, physical: false }).await;
        match &outcome {
            Ok(_) => tracing::info!(revision, "auto-compaction is done"),
            Err(err) => tracing::warn!(revision, error = %err, "auto-compaction failed"),
        }
        outcome.is_ok()
    }

    // ---- The background writer

    /// Makes the background writer poll within [`POLL_INTERVAL`] of each applied entry or installed snapshot, so that it can sleep while
    /// the member is idle.
    pub async fn poll_writer(self: Arc<Self>) {
        let mut metrics = self.ctx.raft.metrics();
        let mut seen = None;
        loop {
            let applied = metrics.borrow_and_update().last_applied;
            if std::mem::replace(&mut seen, applied) != applied {
                self.ctx.next_tick(POLL_INTERVAL).await;
                self.background.poll();
            } else if metrics.changed().await.is_err() {
                return;
            }
        }
    }
}

/// The quota cost of a put.
pub(super) fn put_cost(put: &PutRequest) -> u64 {
    PUT_OVERHEAD + put.key.len() as u64 + put.value.len() as u64
}

/// The quota cost of a transaction; 0 if it has no puts.
pub(super) fn txn_cost(txn: &TxnRequest) -> u64 {
    costlier_branch(txn, &|op| if let Request::RequestPut(put) = op { put_cost(put) as usize } else { 0 }) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::tests::{put, start_cluster, start_sole_member};
    use crate::state::auth::Caller;

    /// The store is nearly empty, but the same request would only raise the alarm again.
    #[tokio::test]
    async fn alarm_of_a_large_request_stands_until_space_is_freed() {
        let (_cluster, member) = start_sole_member(100_000).await;

        let refused = member.put(Caller::host(), PutRequest::new("key", vec![0_u8; 200_000])).await;
        assert!(matches!(refused, Err(Error::Apply(ApplyError::NoSpace))), "{refused:?}");
        assert_eq!([false, true].map(|is_freed| member.maintenance.should_disarm(member.ctx.id(), is_freed)), [false, true]);
    }

    #[tokio::test]
    async fn periodic_compaction_runs_once_in_each_period() {
        let (_cluster, members) = start_cluster(crate::member::tests::LONG_TIMEOUT_MS).await;
        let member = &members[0];
        let began = Instant::now();
        member.ctx.spawn(member.maintenance.clone().compact_automatically(AutoCompaction::Periodic(Duration::from_secs(1))));

        let mut compactions = std::collections::BTreeSet::new();
        harness::until("three compactions", async || {
            put(member).await.unwrap();
            compactions.extend(Some(member.store().revisions().1).filter(|revision| *revision > 0));
            compactions.len() == 3
        })
        .await;
        assert!(compactions.len() as u64 <= began.elapsed().as_secs());
    }

    #[tokio::test]
    async fn periodic_compaction_outlasts_restarts_and_keeps_the_period() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("member/retained-since");
        let start = async || {
            let config = crate::Config { auto_compaction_retention: "1h".into(), ..crate::Config::default() };
            crate::Server::start(config.with_data_dir(dir.path()).without_listeners()).await.unwrap()
        };
        let server = start().await;
        for _ in 0..3 {
            put(server.member()).await.unwrap();
        }
        harness::until("a sample is saved", async || file.exists()).await;
        server.shutdown().await.unwrap();

        let server = start().await;
        sleep(Duration::from_millis(300)).await;
        assert_eq!(server.member().store().revisions().1, -1);
        server.shutdown().await.unwrap();

        std::fs::write(&file, "3 1700000000000\n").unwrap();
        let server = start().await;
        harness::until("the old history is compacted", async || server.member().store().revisions().1 == 3).await;
        harness::until("a new sample is saved", async || std::fs::read_to_string(&file).unwrap().starts_with("4 ")).await;
        server.shutdown().await.unwrap();
    }

    /// Compacts while a read holds the history for longer than a request may take.
    async fn compact_during_a_read(makes_progress: bool) -> Result<()> {
        let (_cluster, members) = start_cluster(1000).await;
        let member = &members[0];
        harness::until("a put succeeds", async || put(member).await.is_ok()).await;

        let pin = member.store().pin_history().pin;
        let read = async move {
            let began = Instant::now();
            while !makes_progress || began.elapsed() < member.ctx.request_timeout() + Duration::from_secs(2) {
                sleep(Duration::from_millis(100)).await;
                if makes_progress {
                    pin.validate(Ok(())).unwrap();
                }
            }
            drop(pin);
            std::future::pending().await
        };
        tokio::select! {
            compacted = member.compact(CompactionRequest { revision: member.store().revision(), physical: true }) => compacted.map(drop),
            never = read => never,
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn physical_compaction_times_out_behind_a_stalled_read() {
        assert!(matches!(compact_during_a_read(false).await, Err(Error::Timeout)));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn physical_compaction_waits_for_a_slow_read() {
        compact_during_a_read(true).await.unwrap();
    }
}
