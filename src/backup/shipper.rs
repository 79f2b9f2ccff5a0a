//! Continuous backups: ships a member's committed log to the backup store, as [segments](super::segment) that follow a full backup, the
//! *base*. A base and the segments that follow it without a gap are a *chain*. Only the member that is *on duty*, normally the leader,
//! ships. A write is *saved* once the store has a chain that contains it.
//!
//! Committed entries are equal on all members, so two leaders may upload the same ones, and no lock is needed. The store is the only record
//! of progress. A member that comes on duty therefore takes these steps:
//!
//! 1. It [*resumes*](resume): it lists the store, and sets its *cursor* to the last entry of the stored chain.
//! 2. If there is no chain that it can continue, it makes a base.
//! 3. At each interval, it uploads the committed entries after the cursor, and advances the cursor.
//!
//! After a failed upload or a change of term, it *starts over* at step 1. [`Shipper::run`] runs five loops concurrently, and the first of
//! them takes the steps above:
//!
//! | loop | job |
//! |---|---|
//! | [`ship`](Shipper::ship) | uploads the new entries at each interval |
//! | [`beat`](Shipper::beat) | writes the [heartbeat] |
//! | [`watch_chain`](Shipper::watch_chain) | checks that the store [still has](presence) the chain |
//! | [`maintain`](Shipper::maintain) | makes a new base when the log has outgrown the current base, and removes old segments |
//! | [`monitor`](Shipper::monitor) | tracks the age of unsaved writes. It never waits for the store, so health shows a hung store |
//!
//! # Invariants
//! - Writes never wait for the store, and nothing is queued in memory. Unsaved entries stay in the Raft log, within the same limit as the
//!   entries for a lagging follower; a nearly full disk retains none. If unsaved entries are purged, a new base replaces them, at most once
//!   a minute.
//! - A revision is reported as saved only if the store has a base and an unbroken log up to it. A lost chain is noticed within one
//!   heartbeat period. A single lost segment is noticed by the next round of maintenance.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::catalog::{Catalog, StoredSegment, heartbeat_name};
use super::heartbeat::{self, Heartbeat};
use super::maker::BackupMaker;
use super::segment::{Segment, TimelineKey, fingerprint};
use super::store::{BackupKind, is_missing};
use crate::config::BackupLocation;
use crate::error::{Error, Result};
use crate::member::Member;
use crate::runtime::environment;
use crate::storage::wal::LogEntry;
use crate::telemetry::metrics::backups::{Shipping, StoreProblem};
use crate::telemetry::status::unix_ms;
use crate::util::backoff::Backoff;
use crate::util::sync::lock;

mod maintenance;
mod presence;
mod resume;

/// The target size of a segment; its last entry may exceed it. A longer backlog is shipped in several.
const SEGMENT_BYTES: usize = 4 << 20;

/// The longest time between two checks of the leadership and of the log's end.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A follower retains its log for the shipping interval plus this time, so that it can resume without a new base if it is elected.
const TAKEOVER_TIME: Duration = Duration::from_secs(10);

/// The minimum time between two bases that replace purged entries. A nearly full disk retains no log. Without this limit it would cause one
/// base after another, and each would push an older base out of retention.
const BASE_SPACING: Duration = Duration::from_secs(60);

/// Shutdown waits this long for the last entries to be shipped.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// If a leader stops right after its election, the shipper may not have [resumed](resume) yet. These are how long the stop waits for that,
/// and how often it polls.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);
const RESUME_POLL: Duration = Duration::from_millis(20);

/// The last entry that the store has. Its index is 0 until there is a base.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// The cluster id and the timeline's id.
    timeline: TimelineKey,
    index: u64,
    /// A lower bound of the revision at that entry.
    revision: i64,
    /// The entry's [`fingerprint`]; `None` if the entry is the last of a base.
    fingerprint: Option<u32>,
    /// The highest index and revision that had been shipped when this shipper resumed, even if their segments are missing now. The
    /// heartbeat never reports less, because a heartbeat that is ahead of the stored log reveals that the last segments were lost.
    shipped_before: (u64, i64),
    /// The last time at which the store had all writes, according to the heartbeat that this shipper found when it resumed. New heartbeats
    /// repeat this time until the shipper has caught up.
    saved_before: Option<SystemTime>,
}

/// The state that the loops share.
#[derive(Default)]
struct State {
    /// `None` while another member is on duty.
    cursor: Option<Cursor>,
    /// The names of the chain's base and last segment. `None` unless the store is believed to have a verified chain up to the cursor.
    chain: Option<presence::ChainEnds>,
    /// Whether the cursor is known to match the store. During an outage the cluster may have been replaced, so nothing more is written
    /// until the shipper has [resumed](resume).
    is_resumed: bool,
    /// Whether at least half of the servers would be unable to restore the chain, because they lack its base or its key; see
    /// [`agreement`](super::agreement).
    is_disputed: bool,
    /// The listing from which the shipper has resumed. The first round of maintenance reuses it.
    resumed_from: Option<(Cursor, resume::Stored)>,
    /// The last listing of the store, from which the [supervisor](super::supervisor) updates the member's health. It comes with the number
    /// of backups that this member had made by then, so that the supervisor can tell an outdated listing.
    listed: Option<(u64, Catalog)>,
    heartbeat_failure: Option<String>,
    /// The amount of log shipped since this counter last triggered a round of maintenance.
    growth: maintenance::Growth,
}

impl State {
    fn is_restorable(&self) -> bool {
        self.chain.is_some() && !self.is_disputed
    }

    fn forget_position(&mut self) {
        self.cursor = None;
        self.chain = None;
    }
}

pub(super) struct Shipper {
    maker: Arc<BackupMaker>,
    member: Arc<Member>,
    interval: Duration,
    /// No other lock is taken while this one is held.
    state: Mutex<State>,
    /// Held while entries are uploaded.
    uploading: tokio::sync::Mutex<()>,
    maintenance_due: Notify,
    /// Unlike `maintenance_due`, this also ends the delay after a round that has found a problem.
    verification_due: Notify,
    heartbeat_due: Notify,
}

impl Shipper {
    pub fn new(maker: Arc<BackupMaker>, member: Arc<Member>, interval: Duration) -> Result<Arc<Shipper>> {
        // If this member has used the store before, a missing store is a loss, and must not be created again.
        if presence::has_used(&member, &maker.config.dir)? {
            maker.store.expect_present();
        }
        // Retain the whole log at first, because it is not known yet which entries the store has.
        member.machine.transfers.retain_for_backup(Some(0));

        Ok(Arc::new(Shipper {
            maker,
            member,
            interval,
            state: Mutex::default(),
            uploading: Default::default(),
            maintenance_due: Notify::new(),
            verification_due: Notify::new(),
            heartbeat_due: Notify::new(),
        }))
    }

    /// Runs until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        let _release = Release(&self.member);
        tokio::join!(self.monitor(), Box::pin(self.ship()), self.beat(), self.watch_chain(), Box::pin(self.maintain()));
    }

    /// Ships the remaining entries before a shutdown, if the store responds in time.
    pub async fn flush(&self) {
        if self.is_resumed()
            && let Err(error) = timeout(FLUSH_TIMEOUT, self.upload()).await.unwrap_or(Err(Error::Timeout))
        {
            tracing::warn!(%error, "failed to ship the last entries of the log before the shutdown");
        }
    }

    /// Returns a task that ships the writes which a stopping server acknowledges until its ports are closed; `None` if this member does not
    /// ship. Call it before the stop begins. A stopping member hands over its leadership, which clears the shared cursor, so the task takes
    /// a copy of the cursor now.
    pub async fn last_upload(self: Arc<Self>) -> Option<impl Future<Output = ()>> {
        let position = || self.cursor().filter(|cursor| cursor.index > 0 && self.is_resumed());
        let deadline = Instant::now() + RESUME_TIMEOUT;
        while position().is_none() && self.maker.is_on_duty() && Instant::now() < deadline {
            sleep(RESUME_POLL).await;
        }

        let mut cursor = position()?;
        // Ask the server to keep its log open for one last read. The server grants that after it has answered its last call, and then waits
        // until the grant is dropped.
        let last_read = self.member.controls().request_last_read();
        Some(async move {
            // The store's directory may have been unmounted. Check now, because the member forgets its chain once it hands over its
            // leadership.
            if !BackupLocation::is_object_store(&self.maker.config.dir) && !matches!(self.check_chain().await, Ok(true)) {
                return;
            }

            let Some(Ok(_grant)) = self.maker.stop.run_until_cancelled(last_read).await else { return };
            let _uploading = self.uploading.lock().await;
            // Prefer the shared cursor, which may have advanced meanwhile. It is gone if the leadership has been handed over.
            cursor = self.cursor().unwrap_or(cursor);
            let (end, revision) = self.committed();
            // The last three conditions are those under which `upload` ships too.
            while cursor.index < end && cursor.timeline == self.timeline() && self.is_log_current() && !self.member.controls().is_fenced() {
                match self.upload_segment(cursor, end, revision).await {
                    Ok(Some(next)) => cursor = next,
                    Ok(None) => break,
                    Err(error) => return tracing::warn!(%error, "failed to ship the last entries of the log before the shutdown"),
                }
            }
            self.start_over();
        })
    }

    async fn ship(&self) {
        let mut backoff = Backoff::new(self.poll_interval(), heartbeat::period(self.interval));
        loop {
            if !self.maker.is_on_duty() {
                self.state().forget_position();
                sleep(self.poll_interval()).await;
                continue;
            }

            let outcome = self.ship_while_on_duty(&mut backoff).await;
            self.start_over();
            if let Err(error) = outcome {
                // A shortage of descriptors or threads is not the store's fault, and may end at any moment, so retry soon.
                if error.is_shortage() {
                    backoff.reset();
                }

                let failure = error.to_string();
                // `watch_chain` normally reports a missing store, but has no chain to check before the shipper has a cursor. Report the
                // loss here in that case.
                if is_missing(&error) && self.cursor().is_none() {
                    self.member.counters().backups.set_problem(StoreProblem::ChainLost, Some(failure.clone()));
                }
                // Log only the first of a series of failures.
                if self.report(|shipping| shipping.failure.replace(failure).is_none()) == Some(true) {
                    tracing::warn!(%error, "failed to ship the log to the backup store; retrying");
                }
                sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Ships until another member takes over, the term changes, this member begins a new [timeline](crate::raft::timeline), or the shipper
    /// has to resume. The caller then starts over, also after an error, which leaves the store's content unknown.
    async fn ship_while_on_duty(&self, backoff: &mut Backoff) -> Result<()> {
        let term = self.member.leadership.term();
        // `resume` returns `None` if the timeline has changed or the duty has ended. `superseded` is for `start_chain`.
        let Some((cursor, mut superseded)) = self.resume().await? else { return Ok(()) };
        self.advance(cursor);
        self.state().is_resumed = true;
        self.heartbeat_due.notify_one();

        let mut is_first_upload = true;
        // The earliest time for another base; see `BASE_SPACING`.
        let mut next_base = Instant::now();
        while self.is_resumed() && cursor.timeline == self.timeline() {
            let next_round = Instant::now() + self.interval;
            // Upload before checking the duty, so that a deposed leader still ships its committed entries: there may be no next leader.
            let needs_base = !self.upload().await?;
            if !self.is_resumed() || !self.maker.is_on_duty() || self.member.leadership.term() != term {
                break;
            }
            if needs_base {
                if Instant::now() < next_base {
                    sleep(self.poll_interval()).await;
                } else {
                    next_base = Instant::now() + BASE_SPACING;
                    self.start_chain(superseded.take()).await?;
                }
                continue;
            }

            backoff.reset();
            if self.report(|shipping| shipping.failure.take()).flatten().is_some() {
                tracing::info!("the log is shipped to the backup store again");
            }
            if std::mem::take(&mut is_first_upload) {
                self.maintenance_due.notify_one();
                // Only after an upload: with a store that refuses writes, each retry would download the base again.
                if self.base().is_none() {
                    self.verification_due.notify_one();
                }
            }

            // Wait for the next round. The interval may be much longer than the heartbeat period, so wake up early in two cases:
            // - The shipper has to resume. Heartbeats pause until then, and servers without data could take the cluster for lost.
            // - The term has changed. Heartbeats would report an outdated cursor.
            while Instant::now() < next_round && self.is_resumed() && self.member.leadership.term() == term {
                sleep_until(next_round.min(Instant::now() + POLL_INTERVAL_MAX)).await;
            }
        }
        Ok(())
    }

    /// Makes a base, and moves the cursor to it. `superseded` is the end of the stored chain that the new base replaces, if any.
    async fn start_chain(&self, superseded: Option<Cursor>) -> Result<()> {
        let base = self.maker.back_up(BackupKind::Base).await?;
        let point = base.point();

        // Fill the gap between the old chain and the new base. The latest state does not need these entries, but a restore to one of their
        // revisions does.
        let mut end = superseded.filter(|cursor| cursor.timeline == point.key() && self.is_log_current());
        while let Some(cursor) = end.filter(|cursor| cursor.index < point.index) {
            end = self.upload_segment(cursor, point.index, point.revision).await?;
        }

        self.set_chain(base.name, None);
        self.state().resumed_from = None;
        self.advance(Cursor { timeline: point.key(), index: point.index, revision: point.revision, ..Cursor::default() });
        self.maintenance_due.notify_one();
        Ok(())
    }

    /// Uploads all entries that are committed now. Returns false if a new base is needed first: the chain is missing or of another
    /// timeline, or the Raft log lacks the next entries.
    async fn upload(&self) -> Result<bool> {
        let _uploading = self.uploading.lock().await;
        // A fenced cluster has stopped its writes because of another cluster, and must upload nothing. Return true, so that the caller does
        // not make a base either.
        if self.member.controls().is_fenced() {
            return Ok(true);
        }
        let Some(mut cursor) = self.cursor().filter(|cursor| cursor.index > 0) else { return Ok(false) };
        let began = Instant::now();
        let (end, revision) = self.committed();
        if cursor.timeline != self.timeline() || (cursor.index < end && !self.is_log_current()) {
            return Ok(false);
        }

        while cursor.index < end {
            // Check a directory before each upload. It may be unmounted for less than a heartbeat period, which `watch_chain` could miss.
            // An object store is not checked here, because each request may cost money.
            if !BackupLocation::is_object_store(&self.maker.config.dir) && !self.check_chain().await? {
                return Ok(false);
            }

            let Some(next) = self.upload_segment(cursor, end, revision).await? else { return Ok(false) };
            cursor = next;
            self.advance(cursor);
        }

        // Update the revision even if nothing was uploaded: the previous round may have read it while the last entry was only partly
        // applied. Clear `saved_before`, because this leader has caught up now.
        self.advance(Cursor { revision: revision.max(cursor.revision), saved_before: None, ..cursor });
        // All writes from before `began` are saved now, so any unsaved write is at most that old.
        let has_more = self.committed().0 > end;
        if self.state().is_restorable() {
            self.report(|shipping| shipping.unsaved_since = has_more.then_some(began));
        }
        Ok(true)
    }

    /// Uploads the next segment of the entries up to `end`. `revision` is a lower bound of the revision at `end`. Returns the cursor at the
    /// segment's last entry, or `None` if the log lacks the entries.
    async fn upload_segment(&self, mut cursor: Cursor, end: u64, revision: i64) -> Result<Option<Cursor>> {
        let entries = self.entries(cursor.index + 1, end).await?;
        let Some(last) = entries.last() else { return Ok(None) };
        let previous = cursor.fingerprint.replace(fingerprint(last));
        cursor.index = last.id.index;
        // The revision is known only at `end`. An earlier segment repeats the previous revision, which is still a lower bound.
        if cursor.index == end {
            cursor.revision = revision;
        }

        let created_unix_s = unix_ms(environment::now()) / 1000;
        let bytes = self.put(Segment { timeline: cursor.timeline, revision: cursor.revision, created_unix_s, previous, entries }).await?;
        // `add` returns true once enough log has been shipped for another round of maintenance.
        if self.state().growth.add(bytes) {
            self.maintenance_due.notify_one();
        }
        Ok(Some(cursor))
    }

    /// Reads one segment's worth of the entries from `first` to `last`; none if the first is purged or damaged.
    async fn entries(&self, first: u64, last: u64) -> Result<Vec<LogEntry>> {
        let member = self.member.clone();
        match self.maker.run_tracked(move || member.wal().entries(first..last + 1, SEGMENT_BYTES)).await {
            Ok(entries) if entries.first().is_some_and(|entry| entry.id.index == first) => Ok(entries),
            Ok(_) | Err(Error::Corrupt { .. }) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Stores a segment, and returns its size.
    async fn put(&self, segment: Segment) -> Result<u64> {
        let store = self.maker.store.clone();
        let put = move || {
            let name =
                StoredSegment { timeline: segment.timeline, span: segment.span(), is_encrypted: store.keys().encrypts(), bytes: 0 }.name();
            let plain = segment.encode();
            drop(segment);

            let bytes = store.keys().encrypt(plain).map_err(|err| Error::io("encrypt", store.path(&name), err))?;
            let size = bytes.len() as u64;
            store.put(&name, bytes.into()).map(|()| (name, size))
        };

        let (name, size) = self.maker.run_tracked(put).await?;
        if let Some(ends) = &mut self.state().chain {
            ends.last = Some(name);
        }
        Ok(size)
    }

    async fn beat(&self) {
        let period = heartbeat::period(self.interval);
        let mut at_ms = 0;
        loop {
            let _ = timeout(period, self.heartbeat_due.notified()).await;
            // Write no heartbeat without a quorum, which the read barrier checks. A heartbeat tells servers without data that the cluster
            // still runs, so they would not restore it although it can no longer serve.
            if !self.maker.is_on_duty() || self.member.reads.barrier().await.is_err() {
                continue;
            }
            let (Some(cursor), true) = (self.cursor(), self.is_resumed()) else { continue };
            // Report whichever position has the higher index; see `Cursor::shipped_before`.
            let (index, revision) = cursor.shipped_before.max((cursor.index, cursor.revision));

            // `at_ms`, the heartbeat's timestamp, must keep rising. So it is ahead of `now_ms` after the clock was set back.
            let now_ms = unix_ms(environment::now());
            at_ms = now_ms.max(at_ms + 1);
            let unsaved_age = self.report(|shipping| shipping.unsaved_age()).unwrap_or_default().as_millis() as u64;
            // `saved_ms` is when the store last had all writes. It must not be in the future, so derive it from `now_ms`, not `at_ms`.
            let saved_ms = cursor.saved_before.map_or(now_ms.saturating_sub(unsaved_age), unix_ms).min(now_ms);
            let unsaved_ms = at_ms - saved_ms;
            let beat = Heartbeat { at_ms, period, index, revision, unsaved_ms };
            let store = self.maker.store.clone();
            let written = self.maker.run_tracked(move || store.put(&heartbeat_name(cursor.timeline), beat.encode().into())).await;

            // In an idle cluster, the heartbeat is the only write that can reveal a failed or vanished store.
            let failure = written.err().map(|error| format!("{error}; without its heartbeat, the cluster looks lost to a self-restore"));
            let has_failed = failure.is_some();
            let had_failed = std::mem::replace(&mut self.state().heartbeat_failure, failure).is_some();
            // After the first of a series of failures, make the shipper list the store again.
            if has_failed && !had_failed {
                self.start_over();
                self.maintenance_due.notify_one();
            }
        }
    }

    async fn monitor(&self) {
        let backups = &self.member.counters().backups;
        let mut last_poll = Instant::now();
        // A follower needs the unshipped entries if it is elected, but does not know how far the leader has shipped. So it samples its
        // committed index periodically. `marks` holds the last two samples, the older first, and the log is retained from the older one on.
        let mut marks = [0, self.committed().0];
        let mut next_mark = last_poll + self.interval + TAKEOVER_TIME;
        loop {
            let now = Instant::now();
            let (end, _) = self.committed();

            if self.maker.is_on_duty() {
                let saved = self.cursor().map_or(0, |cursor| cursor.index);
                let is_restorable = self.state().is_restorable();
                let mut shipping = backups.shipping();
                let state = shipping.get_or_insert_with(|| Shipping::new(self.interval));
                if end > saved || !is_restorable {
                    // Count from the previous poll, because a write may have come right after it.
                    state.unsaved_since.get_or_insert(last_poll);
                }
            } else {
                *backups.shipping() = None;
                if now >= next_mark {
                    marks = [marks[1], end];
                    next_mark = now + self.interval + TAKEOVER_TIME;
                    self.member.machine.transfers.retain_for_backup(Some(marks[0]));
                }
            }

            last_poll = now;
            sleep(self.poll_interval()).await;
        }
    }

    /// The index of the last entry that is known to be committed, and a lower bound of the revision at that entry.
    fn committed(&self) -> (u64, i64) {
        // `exposed` is the newest committed entry that this member has begun to apply, or has announced to a peer. Read the revision before
        // it. In the other order, a later entry could be applied in between, and the revision would be too high for `exposed`.
        let revision = self.member.store().revision();
        let exposed = self.member.machine.exposed().map_or(0, |id| id.index);
        (exposed, revision)
    }

    /// Whether the Raft log contains the entry that the state machine has reached. After a snapshot is installed, the state machine may be
    /// ahead of a log that still ends with uncommitted entries, which must not be shipped.
    fn is_log_current(&self) -> bool {
        let exposed = self.member.machine.exposed();
        // openraft's `leader_id` is the entry's term.
        exposed.is_some_and(|id| self.member.wal().log_id(id.index).is_some_and(|own| own.term == *id.leader_id))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Takes the last [listing](State::listed).
    pub fn take_listing(&self) -> Option<(u64, Catalog)> {
        self.state().listed.take()
    }

    fn is_resumed(&self) -> bool {
        self.state().is_resumed
    }

    /// Makes the shipper read the store again before it writes.
    fn start_over(&self) {
        self.state().is_resumed = false;
    }

    fn timeline(&self) -> TimelineKey {
        (self.member.identity.cluster_id, self.member.timeline().id)
    }

    fn cursor(&self) -> Option<Cursor> {
        self.state().cursor
    }

    fn advance(&self, cursor: Cursor) {
        self.state().cursor = Some(cursor);
        // Retain the last shipped entry too, so that it can be compared with the store after a restart.
        self.member.machine.transfers.retain_for_backup(Some(cursor.index));
        self.report_saved();
    }

    /// Updates the shipping status that health and metrics show. Returns `None`, and updates nothing, unless this member is on duty.
    fn report<T>(&self, update: impl FnOnce(&mut Shipping) -> T) -> Option<T> {
        let mut shipping = self.member.counters().backups.shipping();
        self.maker.is_on_duty().then(|| update(shipping.get_or_insert_with(|| Shipping::new(self.interval))))
    }

    fn poll_interval(&self) -> Duration {
        self.interval.min(POLL_INTERVAL_MAX)
    }
}

/// Releases the member's log when dropped, because the member may outlive its backups.
struct Release<'a>(&'a Member);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        self.0.machine.transfers.retain_for_backup(None);
        *self.0.counters().backups.shipping() = None;
    }
}
