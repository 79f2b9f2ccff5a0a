//! Makes backups, one at a time: on request ([`BackupMaker::back_up`]) and when they are due ([`BackupMaker::run_schedule`]).
//!
//! A backup is streamed from the member into the backup store, which verifies it. If that succeeds, the expired backups are removed. In any
//! case the result is then recorded in the metrics and in the store.
//!
//! If several processes share a store, only one of them makes the scheduled backups. That process, normally the leader, is
//! [*on duty*](BackupMaker::is_on_duty). Before each scheduled backup, it looks in the store for a *successor*: a cluster that a restore or
//! a recovery has created to replace this cluster. If the successor has writes, this cluster is *fenced*: it stops its own writes, and must
//! not write to the store.
//!
//! A *regular* backup is a scheduled or on-demand one. The other kind is a *base*, which continuous backups make as the start of their log.

use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, SystemTime};

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::expectation::Expectation;
use super::keys::FORGOTTEN_KEY;
use super::retention::Retention;
use super::schedule::{Attempt, Schedule, sleep_until};
use super::store::{BackupInfo, BackupKind, BackupStore, LastTry};
use super::{format, lineage, location, newest};
use crate::client::Client;
use crate::config::{BackupConfig, BackupLocation};
use crate::error::{Error, Result};
use crate::member::Member;
use crate::runtime::environment;
use crate::telemetry::metrics::Counters;
use crate::util::backoff::Backoff;
use crate::util::sync::lock;

/// Bytes written to the store per batch. Reading from the member pauses until the batch is written.
const WRITE_BYTES: usize = 1 << 20;

/// Maximum restarts of a backup whose stream from a remote member breaks. A member that has stopped, or has found damage, refuses the next
/// request, so the client then tries its next endpoint.
const RESTARTS_MAX: usize = 3;

/// How long the process on duty waits while another process, such as the previous leader, holds the lock of a shared directory.
const LOCKED_TIMEOUT: Duration = Duration::from_secs(300);
const LOCKED_POLL: Duration = Duration::from_secs(1);

/// The delays between checks that this process is on duty, and that its cluster answers.
const DUTY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// How long a backup or an upload waits for the check for a successor, and how often it polls.
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const STORE_CHECK_POLL: Duration = Duration::from_millis(100);

/// How long a schedule without further times waits before it is evaluated again, in case the clock was wrong.
const EXHAUSTED_DELAY: Duration = Duration::from_secs(3600);

/// Returns whether this process is currently responsible for scheduled backups.
pub(crate) type RunsSchedule = Arc<dyn Fn() -> bool + Send + Sync>;

/// The kind of cluster that is backed up.
pub(super) enum BackupScope {
    /// A member that has the store to itself. If it runs in this process, `timeline` is the id that its [timeline](crate::raft::timeline)
    /// had when the backups started.
    Member { timeline: Option<u64> },
    /// A member that shares the store with its peers, and is responsible for it while it leads.
    Leader(Arc<Member>),
    /// An embedded node, which shares the store with the others. Its cluster has a random id. A client node has neither `leads` nor a
    /// `member`, and is never on duty. `expectation` decides whether the node reports a missing backup as overdue.
    Node { leads: Option<RunsSchedule>, member: Weak<Member>, expectation: Option<Arc<Expectation>> },
}

/// The progress and the latest results of this process's backups.
#[derive(Default)]
pub(super) struct Activity {
    pub is_running: bool,
    pub last_try: Option<LastTry>,
    /// When the next scheduled attempt is due.
    pub next: Option<SystemTime>,
    /// Why the last removal of expired backups failed, if it did.
    pub pruning_failure: Option<String>,
    /// The number of regular backups that this process has made.
    regular_backups: u64,
}

pub(super) struct BackupMaker {
    client: Client,
    pub config: BackupConfig,
    pub store: Arc<dyn BackupStore>,
    counters: Option<Arc<Counters>>,
    scope: BackupScope,
    /// Held during a backup.
    making: tokio::sync::Mutex<()>,
    /// Held while listing, so that an unresponsive store blocks only one thread.
    listing: Arc<tokio::sync::Mutex<()>>,
    activity: Mutex<Activity>,
    /// All tasks, including blocking ones. Shutdown waits for them.
    pub tasks: TaskTracker,
    pub stop: CancellationToken,
}

impl BackupMaker {
    /// Checks the settings, and opens the store.
    ///
    /// # Errors
    /// As [`location::store`].
    pub fn open(client: Client, mut config: BackupConfig, counters: Option<Arc<Counters>>, scope: BackupScope) -> Result<BackupMaker> {
        config.validate()?;
        config.resolve_paths();
        let stop = CancellationToken::new();
        let is_shared = !matches!(scope, BackupScope::Member { .. });
        let store = location::store(&config, is_shared, &stop)?;
        // A shared directory or an object store may be slow to respond, and must not block this thread.
        let last_try = if is_shared || BackupLocation::is_object_store(&config.dir) { None } else { store.read_last_try() };
        Ok(BackupMaker {
            client,
            config,
            store,
            counters,
            scope,
            making: Default::default(),
            listing: Default::default(),
            activity: Mutex::new(Activity { last_try, ..Activity::default() }),
            tasks: TaskTracker::new(),
            stop,
        })
    }

    /// Whether the store is shared with the other members, which are then meant to have the same backup settings.
    pub fn is_shared(&self) -> bool {
        !matches!(self.scope, BackupScope::Member { .. })
    }

    pub fn activity(&self) -> MutexGuard<'_, Activity> {
        lock(&self.activity)
    }

    pub async fn list(&self) -> Result<Vec<BackupInfo>> {
        self.read_store(|store| store.list()).await
    }

    /// Reads the store on a thread that may block.
    pub async fn read_store<T: Send + 'static>(&self, read: impl FnOnce(&dyn BackupStore) -> Result<T> + Send + 'static) -> Result<T> {
        let listing = self.listing.clone().lock_owned().await;
        let store = self.store.clone();
        self.run_tracked(move || {
            let _listing = listing;
            read(&*store)
        })
        .await
    }

    /// Runs backups when they are due, until the future is dropped.
    pub async fn run_schedule(self: Arc<Self>, mut schedule: Schedule) {
        // The next attempt is the first one after this time. If `has_failed` is set, that attempt may be an early retry.
        let mut after = environment::now();
        let mut has_failed = false;
        // Whether the last scheduled time may have passed while this process was down, or while another process was on duty.
        let mut may_have_missed = true;
        // The number of regular backups as of the previous attempt. Any further backup was made on demand.
        let mut known_backups = 0;
        loop {
            let attempt = schedule.next(after, has_failed);
            self.activity().next = attempt.as_ref().map(|attempt| attempt.due);
            let Some(Attempt { due, is_retry }) = attempt else {
                tracing::warn!(schedule = self.config.schedule, "the backup schedule has no further times");
                tokio::time::sleep(EXHAUSTED_DELAY).await;
                after = environment::now();
                continue;
            };

            // Sleep until the attempt is due, or until a missed backup has to be made up for. An *extra* attempt is one outside the
            // timetable: a retry, or such a late backup.
            let is_extra = tokio::select! {
                biased;
                slept = sleep_until(due) => match slept {
                    Ok(()) => is_retry,
                    Err(now) => {
                        // The clock was set back, perhaps by years. Schedule from the earlier time, so that no pending backup is skipped.
                        after = after.min(now);
                        continue;
                    }
                },
                () = self.until_missed(&schedule, due), if may_have_missed => true,
            };
            // If the check finds a successor with writes, `accept_duty` returns false below. If the check itself fails, `make` repeats it.
            let retries_successor_check = !self.check_for_successor().await;

            after = environment::now();
            has_failed = false;
            let is_on_duty = self.accept_duty();
            may_have_missed = !is_on_duty;

            // An on-demand backup since the last attempt makes an extra attempt unnecessary.
            let previous_backups = std::mem::replace(&mut known_backups, self.activity().regular_backups);
            let is_redundant = is_extra && known_backups != previous_backups;
            if !is_on_duty || is_redundant {
                continue;
            }

            let Ok(_making) = self.making.try_lock() else {
                // Another backup is in progress. Schedule a retry, which is skipped if that backup is a regular one and succeeds.
                has_failed = true;
                continue;
            };
            has_failed = self.make_and_report(BackupKind::Regular, retries_successor_check).await.is_err();
            known_backups = self.activity().regular_backups;
            // Skip scheduled times that passed during the backup.
            after = environment::now();
        }
    }

    /// Whether this process is responsible for scheduled and continuous backups now. A fenced cluster leaves the store to the cluster that
    /// caused the fence. On a node, `leads` includes the check for a fence.
    pub fn is_on_duty(&self) -> bool {
        match &self.scope {
            BackupScope::Member { .. } => true,
            BackupScope::Leader(member) => member.leadership.is_leader() && !member.controls().is_fenced(),
            BackupScope::Node { leads, .. } => leads.as_ref().is_some_and(|leads| leads()),
        }
    }

    /// Checks a shared store for a successor of this cluster, which may fence the cluster. Returns true if the check has completed or was
    /// not needed, and false if it failed or timed out. The caller learns of a fence from `is_on_duty`.
    async fn check_for_successor(&self) -> bool {
        let member = match &self.scope {
            BackupScope::Member { .. } => None,
            BackupScope::Leader(member) => Some(member.clone()),
            BackupScope::Node { member, .. } => member.upgrade(),
        };
        let Some(member) = member.filter(|_| self.is_on_duty()) else { return true };
        let check = async { self.await_verdict(&member, &self.list().await?).await };
        matches!(tokio::time::timeout(STORE_CHECK_TIMEOUT, check).await, Ok(Ok(())))
    }

    /// If one of the `stored` backups belongs to a cluster that claims to be the successor of the member's cluster, waits for the verdict
    /// of the member's arbiter, the component that compares its cluster with others. If the successor has writes, the arbiter fences this
    /// cluster. An upload before the verdict would make the two timelines diverge in the store, which then has no latest state.
    pub async fn await_verdict(&self, member: &Member, stored: &[BackupInfo]) -> Result<()> {
        if !lineage::is_claimed(member.identity.cluster_id, stored) {
            return Ok(());
        }

        member.controls().request_store_check();
        let deadline = tokio::time::Instant::now() + STORE_CHECK_TIMEOUT;
        while member.controls().is_store_check_pending() && self.is_on_duty() {
            if tokio::time::Instant::now() >= deadline {
                let problem = "the backup store has a successor of this cluster that cannot be read; see `quorate backup list`";
                return Err(Error::Failed(problem.into()));
            }
            tokio::time::sleep(STORE_CHECK_POLL).await;
        }
        Ok(())
    }

    /// Refuses to write plain text beside encrypted backups.
    pub fn check_key(&self, stored: &[BackupInfo]) -> Result<()> {
        let is_forgotten = !self.store.keys().encrypts() && stored.iter().any(BackupInfo::is_encrypted);
        if is_forgotten { Err(Error::Config(FORGOTTEN_KEY.into())) } else { Ok(()) }
    }

    /// Returns whether this process makes the backup that is due now. On a node, also passes the answer to the [`Expectation`].
    fn accept_duty(&self) -> bool {
        let is_on_duty = self.is_on_duty();
        if let BackupScope::Node { expectation: Some(expectation), .. } = &self.scope {
            expectation.on_due(is_on_duty);
        }
        is_on_duty
    }

    /// Waits until this process is on duty, and then until it is time to make up for a missed backup. Never returns if none was missed.
    /// `scheduled` is the time of the next scheduled attempt.
    async fn until_missed(&self, schedule: &Schedule, scheduled: SystemTime) {
        let mut backoff = DUTY_BACKOFF;
        let committed = loop {
            if self.is_on_duty()
                && let Ok(committed) = format::committed(&self.client).await
            {
                break committed;
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };

        // If the store cannot be listed, return at once. The attempt that follows reports the cause, long before the scheduled time.
        let Ok(mut stored) = self.list().await else { return };
        // Find the newest regular backup of this cluster, and of its timeline if that is given. A backup that is ahead of the cluster
        // belongs to an earlier cluster with the same id.
        stored.retain(|backup| backup.revision <= committed.revision && backup.kind() == BackupKind::Regular);
        let timeline = match &self.scope {
            BackupScope::Member { timeline } => *timeline,
            BackupScope::Leader(member) => Some(member.timeline().id),
            BackupScope::Node { .. } => None,
        };
        let now = environment::now();
        let Some(due) = schedule.make_up(newest(&stored, committed.cluster_id, timeline, now), now) else { return pending().await };
        self.activity().next = Some(due.min(scheduled));
        tokio::time::sleep(due.duration_since(now).unwrap_or_default()).await;
    }

    /// Creates a backup, after waiting for any backup in progress.
    pub async fn back_up(&self, kind: BackupKind) -> Result<BackupInfo> {
        let _making = self.making.lock().await;
        let retries_successor_check = false;
        self.make_and_report(kind, retries_successor_check).await
    }

    /// Creates a backup, applies the retention, and reports the result. The caller holds `making`. `retries_successor_check` is set if the
    /// caller's check for a successor has failed or timed out; the check is then repeated once the store responds.
    async fn make_and_report(&self, kind: BackupKind, retries_successor_check: bool) -> Result<BackupInfo> {
        let mut begun = environment::now();
        self.activity().is_running = true;
        // Reset the flag even if this future is dropped.
        let _running = Running(self);
        let mut outcome = self.make(begun, kind, retries_successor_check).await;

        // Another process, such as the previous leader, may hold the lock of a shared directory. Only the process on duty waits for it.
        let deadline = tokio::time::Instant::now() + LOCKED_TIMEOUT;
        let mut has_waited = false;
        while let Err(Failure::Other(error @ Error::Locked { .. })) = &outcome
            && tokio::time::Instant::now() < deadline
        {
            match (self.is_on_duty(), has_waited) {
                (true, false) => tracing::warn!(%error, "waiting for the backup of another process"),
                (true, true) => {}
                // This process has lost the duty while it waited. The next leader makes the backup, so report no failure.
                (false, true) => return Err(error.clone()),
                // An on-demand backup by a process that is not on duty fails without waiting.
                (false, false) => break,
            }
            has_waited = true;
            tokio::time::sleep(LOCKED_POLL).await;
            begun = environment::now();
            outcome = self.make(begun, kind, retries_successor_check).await;
        }

        // Start over if the stream from a remote member has broken.
        for _ in 0..RESTARTS_MAX {
            let Err(Failure::Interrupted(error @ Error::Unavailable(_))) = &outcome else { break };
            tracing::warn!(%error, "restarting the backup");
            outcome = self.make(begun, kind, retries_successor_check).await;
        }
        let outcome = outcome.map_err(|(Failure::Interrupted(error) | Failure::Other(error))| error);

        let counters = self.counters.as_ref().map(|counters| &counters.backups);
        match &outcome {
            Ok(made) => {
                let took = environment::now().duration_since(begun).ok();
                tracing::info!(name = %made.name, revision = made.revision, bytes = made.bytes, ?took, "made a backup");
                self.remove_expired(made).await;
                self.activity().regular_backups += u64::from(kind == BackupKind::Regular);
                if let Some(counters) = counters {
                    counters.made.inc();
                    counters.note(made.created);
                }
            }
            Err(error) => {
                tracing::error!(%error, dir = %self.config.dir.display(), "backup failed");
                if let Some(counters) = counters {
                    counters.fail(environment::now(), error.to_string(), kind == BackupKind::Base);
                }
            }
        }

        let last = LastTry { at: begun, outcome: outcome.as_ref().map(|made| made.name.clone()).map_err(Error::to_string) };
        self.activity().last_try = Some(last.clone());
        let store = self.store.clone();
        if let Err(error) = self.run_tracked(move || store.write_last_try(&last)).await {
            tracing::warn!(%error, "cannot store the result of the backup");
        }
        outcome
    }

    /// Streams one backup from the member into the store.
    async fn make(&self, begun: SystemTime, kind: BackupKind, retries_successor_check: bool) -> Result<BackupInfo, Failure> {
        let store = self.store.clone();
        let mut writer = self.run_tracked(move || store.create(begun, kind)).await?;
        // A store that cannot be listed proves nothing, and its credentials may allow only writes.
        if !self.store.keys().encrypts()
            && let Ok(stored) = self.list().await
        {
            self.check_key(&stored)?;
        }
        // The store has just responded, so repeat the check. If it finds a successor with writes, this process is no longer on duty. If it
        // fails again, go on: a check that keeps failing must not stop the backups.
        if retries_successor_check && self.check_for_successor().await && !self.is_on_duty() {
            return Err(Error::Failed("this server no longer leads, or its cluster has a successor".into()).into());
        }

        // Read the revision before the backup begins, so that concurrent writes cannot make the backup look outdated.
        let min_revision = format::committed(&self.client).await?.revision;
        let mut source = self.client.backup().await?;
        let mut more = true;
        while more {
            let mut chunks = Vec::new();
            let mut bytes = 0;
            while more && bytes < WRITE_BYTES {
                match source.next().await.map_err(Failure::Interrupted)? {
                    Some(chunk) => {
                        bytes += chunk.len();
                        chunks.push(chunk);
                    }
                    None => more = false,
                }
            }
            // If this future is dropped, the blocking thread drops the writer, which removes its file.
            writer = self.run_tracked(move || chunks.iter().try_for_each(|chunk| writer.write(chunk)).map(|()| writer)).await?;
            self.config.progress.iter().for_each(|progress| progress.add(bytes));
        }
        drop(source);
        let stop = self.stop.clone();
        Ok(self.run_tracked(move || writer.finish(min_revision, &stop)).await?)
    }

    /// Runs work that blocks on the disk. It continues if the future is dropped.
    pub async fn run_tracked<T: Send + 'static>(&self, work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
        let token = self.tasks.token();
        let tracked = move || {
            let _token = token;
            work()
        };
        environment::try_blocking(tracked).await
    }

    /// Removes backups beyond the configured limits. Failed removals are retried after the next backup.
    async fn remove_expired(&self, new: &BackupInfo) {
        let is_cluster_unique = matches!(self.scope, BackupScope::Node { .. });
        let retention = Retention { keep: self.config.keep, keep_for: self.config.keep_for, is_cluster_unique };
        let store = self.store.clone();
        let new = new.clone();
        let removed = self.run_tracked(move || {
            let stored = match store.list() {
                // Without a limit nothing expires. The listing is then only for the warnings, so its failure is ignored.
                Err(_) if !retention.has_limit() => return Ok(()),
                stored => stored?,
            };
            warn_of_retained(&stored, &new, retention);

            let mut outcome = Ok(());
            for backup in retention.expired(&stored, &new, environment::now()) {
                match store.remove(&backup.name) {
                    Ok(()) => tracing::info!(name = %backup.name, "removed an old backup"),
                    // Keep going with the remaining backups.
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
            outcome
        });
        let failure = removed.await.err().map(|error| format!("cannot remove old backups: {error}"));
        if let Some(failure) = &failure {
            tracing::warn!("{failure}");
        }
        self.activity().pruning_failure = failure;
    }
}

/// Warns of backups that look like predecessors of the `new` backup, but that retention will not remove.
fn warn_of_retained(stored: &[BackupInfo], new: &BackupInfo, retention: Retention) {
    // A backup's `lineage` is its place among the timelines, or `None` if that is unreadable. `supersedes` holds if the new backup has all
    // writes of the other one, or if an operator has chosen to give those writes up.
    let Some(own) = &new.lineage else { return };
    let is_same_cluster = |backup: &BackupInfo| backup.cluster_id == new.cluster_id && backup.created < new.created;
    let others = lineage::readable(stored).filter(|(backup, other)| is_same_cluster(backup) && !own.supersedes(other));
    if let Some((other, _)) = others.max_by_key(|(backup, _)| backup.revision) {
        tracing::warn!(
            "the store has backups of this cluster id that the cluster does not continue, such as {}: it may have started empty or lost \
             writes. They are kept until you restore one, or move them away",
            other.name
        );
    }

    if !retention.has_limit() {
        return;
    }
    // Retention removes only ancestors of the new backup. It recognises them by the timeline's id, by the members' incarnations (random ids
    // of their data directories), or by a random cluster id.
    if new.timeline.is_none() && own.incarnations.is_empty() && !retention.is_cluster_unique {
        tracing::warn!("old backups are not removed, because the cluster's timeline has no id yet; it gets one once it is upgraded");
    }
    let mut unreadable = stored.iter().filter(|backup| backup.lineage.is_none());
    if let Some(newest) = unreadable.next_back() {
        tracing::warn!(name = %newest.name, others = unreadable.count(), "a backup is retained because its timeline is unreadable");
    }
}

/// Why a backup was not made.
enum Failure {
    /// The member failed while it was sending its data.
    Interrupted(Error),
    Other(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Other(error)
    }
}

/// Marks the backup as finished when dropped.
struct Running<'a>(&'a BackupMaker);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.activity().is_running = false;
    }
}
