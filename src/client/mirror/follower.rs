//! The task that keeps a mirror up to date.
//!
//! The mirror's reads go to a *source*: either a *copy* of the keys in memory, or the store of the member in this process. On its own, "the
//! store" means the cluster whose keys are mirrored. The task takes these steps:
//! 1. It lists the keys for a new copy. A member's store needs no listing.
//! 2. It watches the keys, and applies their changes to the copy. A member's store updates itself, so there the watches only signal changes
//!    and progress.
//! 3. It *installs* the new source, that is, switches reads to it, once that source has caught up with the previous one. After a restore,
//!    it does not wait for that.
//! 4. It starts over after an error, a compaction or a restore, and when the member in this process comes or goes.
//!
//! Each prefix has its own watch, because a user may lack permission for the keys between two prefixes. A revision is applied once every
//! watch has reached it, through an event or a progress notification, so a transaction that spans prefixes appears atomically:
//!
//! ```text
//! volumes/   event 12                    pending: 12     applied: 9
//! nodes/     (asked for) progress 12                     applied: 12
//! ```
//!
//! etcd's proxy ignores progress requests. Behind it, [*idle checks*](super::idle) take their place: reads that show a prefix to be
//! unchanged.
//!
//! The same task repeats the [access checks](super::access), which decide whether a proxy may show the mirror to all its callers.
//!
//! The mirror is periodically *confirmed* with a linearizable read: once the mirror has reached that read's revision, it contains every
//! write that was acknowledged before the read.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::{Fuse, FusedFuture};
use futures_util::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::access::keep_checked;
use super::idle::{self, Finding, IdleCheck, MISMATCHES_MAX, QUIET_PERIOD};
use super::{LocalCopy, MirrorSource, PROGRESS_BACKOFF, Shared, Switch};
use crate::client::local::LocalBackend;
use crate::client::resume::Opening;
use crate::client::resume::SeenHistory;
use crate::client::{EventKind, RETRY_BACKOFF, WatchMessage, Watcher, first_key, revision_of};
use crate::error::{Error, ErrorKind, Result};
use crate::proto::KeyValue;
use crate::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use crate::runtime::environment;
use crate::state::mvcc::replica::{Replica, ReplicaLoader, size_of_pair};
use crate::util::sync::{read, write};
use crate::util::timetable::{POLL_SLOT, until_poll_slot};

const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
const CONFIRM_RETRY: Duration = Duration::from_secs(1);

/// The delay between cleanups of a replica that is changing.
const TIDY_INTERVAL: Duration = Duration::from_millis(500);

/// The delay before keys that exceeded the size limit are fetched again. It is long because each attempt transfers data up to the limit.
const TOO_LARGE_PAUSE: Duration = Duration::from_secs(30);

/// Updates the mirror until its client has stopped.
pub(super) async fn run(shared: Arc<Shared>) {
    tokio::select! {
        () = keep_following(&shared) => {}
        _ = keep_checked(&shared) => {}
    }
}

/// Follows the store again and again: after an error, a compaction or a restore, and when the client's own member comes or goes.
async fn keep_following(shared: &Arc<Shared>) {
    let epochs = shared.client.backend.epochs();
    let mut backoff = RETRY_BACKOFF;
    let mut last_epoch = epochs.current();
    let mut is_replaced = false;
    loop {
        let (epoch, replaced) = epochs.subscribe();
        // An epoch ends, and `replaced` is cancelled, when the client notices that the store was restored or replaced.
        is_replaced |= std::mem::replace(&mut last_epoch, epoch) != epoch;
        let member = shared.own_member();
        let began = Instant::now();
        let outcome = tokio::select! {
            biased;
            () = replaced.cancelled() => continue,
            outcome = follow(shared, member.clone(), &mut is_replaced) => outcome,
            () = shared.client.own_member_changed(member.as_ref()) => continue,
        };
        // After an attempt that has worked for a while, the pauses start short again.
        if began.elapsed() > CONFIRM_INTERVAL {
            backoff.reset();
        }

        // Keys that exceed the limit cannot be kept up to date, so drop the old copy. Reads fail until a later listing fits.
        let is_too_large = matches!(outcome, Err(Error::MirrorTooLarge { .. }));
        if is_too_large {
            shared.install(MirrorSource::TooLarge, Switch::Forced);
        }
        // A copy that may no longer follow the store gets no event, so its watches would stay silent. They continue at the store.
        if outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
            && let Some(copy) = shared.copy()
        {
            copy.retired.cancel();
            shared.check_requested.notify_one();
        }
        shared.set_error(outcome.err());

        let pause = if is_too_large { TOO_LARGE_PAUSE } else { backoff.next_jittered() };
        tokio::select! {
            slept = shared.client.sleep(pause) => if slept.is_err() { return },
            () = shared.client.own_member_changed(member.as_ref()) => {}
        }
    }
}

/// Follows the store. Returns `Ok` when the keys have to be fetched again, as after a compaction or a restore. The caller starts over after
/// an error too.
///
/// `member` is the member in this process, if there is one. `is_replaced` is set while the mirror still shows the keys of a store that has
/// since been restored or replaced. The caller sets the flag when the client's epoch ends, and this function sets it if a listing has a
/// lower revision than the mirror. It is cleared once reads go to a source with the new store's keys.
async fn follow(shared: &Shared, member: Option<LocalBackend>, is_replaced: &mut bool) -> Result<()> {
    let began = SystemTime::now();
    let before = shared.revision_of(&read(&shared.source));
    let (source, listings) = match member {
        // A member's store needs no listing.
        Some(member) => (MirrorSource::Member(member), vec![Listed::default(); shared.prefixes.len()]),
        None => {
            let (replica, listings) = fetch(shared).await?;
            // A lower revision also reveals a restore. The client's epochs cover only this process, so they miss a restore that happened
            // after an earlier process saved the copy to disk.
            *is_replaced |= replica.store().revision() < before;
            // The 0 is the copy's *public* revision, up to which a proxy may show it to any caller. Only an access check raises it.
            // `checks_access` is set if a proxy serves the mirror and the store may have users.
            let copy = LocalCopy::new(replica, 0);
            if shared.checks_access {
                copy.access.check(shared).await;
            }
            // The listing was a linearizable read. If no source is installed yet, record that confirmation now, so that even the first
            // successful read has one.
            if matches!(*read(&shared.source), MirrorSource::Loading) {
                shared.confirm(began);
            }
            (MirrorSource::Copy(copy), listings)
        }
    };

    // Normally a source is installed once it has caught up with the previous one. A restored store may never catch up, so switch now.
    if *is_replaced && shared.install(source.clone(), Switch::Forced) {
        tracing::warn!(before, now = source.store_revision(), "the store was restored: resetting the mirror to its revision");
        *is_replaced = false;
    }

    let start = source.store_revision();
    let watch = |(prefix, Listed { seen, keys }): (&Bytes, _)| {
        let request = WatchCreateRequest::prefix(prefix).with_start_revision(start + 1).with_progress_notify(true);
        let watcher = shared.client.watch_after(request, seen);
        let idle = IdleState { keys, opening: None, quiet_since: Instant::now(), mismatches: 0 };
        PrefixWatch { prefix: prefix.clone(), watcher, position: start, idle, requested: 0, has_request: false }
    };
    let watches = shared.prefixes.iter().zip(listings).map(watch).collect();

    // A copy's listing is also its first pending confirmation, which takes effect once the copy is installed.
    let confirmation = matches!(source, MirrorSource::Copy(_)).then_some((began, start));
    let mut follower = Follower {
        shared,
        source: source.clone(),
        is_installed: false,
        watches,
        pending: BTreeMap::new(),
        pending_bytes: 0,
        confirmation,
        is_refresh_due: false,
    };
    tokio::select! {
        outcome = follower.run() => outcome,
        Err(err) = tidy(shared, &source) => Err(err),
    }
}

/// The state that the watch of a prefix continues from.
#[derive(Clone, Default)]
struct Listed {
    /// The listing's revision and newest write, by which the watch detects a restore.
    seen: SeenHistory,
    /// The number of listed keys.
    keys: i64,
}

/// Lists all prefixes at one revision: that of the first listing.
async fn fetch(shared: &Shared) -> Result<(Replica, Vec<Listed>)> {
    let mut loader = ReplicaLoader::new(shared.bytes_max)?;
    let mut listings = Vec::new();
    let mut revision = 0;
    for prefix in &shared.prefixes {
        let mut pages = shared.client.pages(RangeRequest::prefix(prefix).with_revision(revision))?;
        let mut newest = None;
        let mut keys = 0;
        while let Some(page) = pages.next().await? {
            newest = page.iter().chain(&newest).max_by_key(|kv| kv.mod_revision).cloned();
            keys += page.len() as i64;
            loader.add(page)?;
        }
        revision = pages.revision();
        listings.push(Listed { seen: SeenHistory::of_listing(revision, newest.as_ref()), keys });
    }
    shared.fetches.fetch_add(1, Ordering::Relaxed);

    let mut loader = environment::try_blocking(move || {
        loader.sort();
        Ok(loader)
    })
    .await?;
    // Build the replica in this task rather than on a blocking thread, so that the allocator reuses the memory of the pages.
    while loader.step()? {
        tokio::task::yield_now().await;
    }
    Ok((loader.finish(revision)?, listings))
}

/// Trims a copy's history after changes. Returns only with an error.
async fn tidy(shared: &Shared, source: &MirrorSource) -> Result<Infallible> {
    let MirrorSource::Copy(copy) = source else { return std::future::pending().await };
    let mut changes = shared.changes.subscribe();
    loop {
        let _ = changes.changed().await;
        shared.client.sleep(TIDY_INTERVAL).await?;
        changes.mark_unchanged();
        let copy = copy.clone();
        environment::try_blocking(move || copy.replica.tidy()).await?;
    }
}

/// Sleeps for `pause`, and then performs the linearizable read for a confirmation. Returns the time just before the read, and the read's
/// revision. Returns `None` if that revision is lower than one that the mirror already had, which means that the store was restored.
async fn confirm(shared: &Shared, source: &MirrorSource, pause: Duration) -> Result<Option<(SystemTime, i64)>> {
    shared.client.sleep(pause).await?;
    let began = SystemTime::now();
    // `shared.source`, to which reads go, is still the previous source until `source` is installed.
    let before = source.store_revision().max(shared.revision_of(&read(&shared.source)));
    let revision = probe(shared, 0).await?;
    Ok((revision >= before).then_some((began, revision)))
}

/// Whether the store has compacted this revision. Waits until the store answers.
async fn is_compacted(shared: &Shared, revision: i64) -> Result<bool> {
    let mut backoff = RETRY_BACKOFF;
    loop {
        match probe(shared, revision).await {
            Err(err) if err.is_transient() => shared.set_error(Some(err)),
            outcome => return Ok(outcome.is_err_and(|err| err.kind() == ErrorKind::Compacted)),
        }
        shared.client.sleep(backoff.next_jittered()).await?;
    }
}

/// Makes a linearizable read at a revision (0: the newest), and returns the store's revision.
async fn probe(shared: &Shared, revision: i64) -> Result<i64> {
    let key = shared.prefixes.first().map(first_key).unwrap_or_default();
    let response = shared.client.range(RangeRequest::key(key).with_count_only(true).with_revision(revision)).await?;
    Ok(revision_of(&response.header))
}

struct PrefixWatch {
    prefix: Bytes,
    watcher: Watcher,
    /// All events up to this revision were received.
    position: i64,
    idle: IdleState,
    /// The revision that the last progress request was meant to reach.
    requested: i64,
    /// Whether the last progress request is still unanswered.
    has_request: bool,
}

/// The state of a prefix for [idle checks](super::idle).
struct IdleState {
    /// The number of the copy's keys with this prefix.
    keys: i64,
    /// Identifies the watch at its server, if that server ignores progress requests. It changes when the watch is resumed.
    opening: Option<Opening>,
    /// The time of the last event or, if that is later, of the last change of `opening`.
    quiet_since: Instant,
    /// The number of checks since then that have found a change which no event has reported.
    mismatches: u32,
}

impl IdleState {
    fn restart(&mut self) {
        self.quiet_since = Instant::now();
        self.mismatches = 0;
    }
}

impl PrefixWatch {
    /// Whether a message has events at revisions that an idle check has already found unchanged. The copy has moved past those revisions,
    /// so its history lacks the events.
    fn has_late_events(&self, message: Option<&WatchMessage>) -> bool {
        matches!(message, Some(WatchMessage::Events(events)) if events.iter().any(|event| event.kv.mod_revision <= self.position))
    }
}

struct Follower<'a> {
    shared: &'a Shared,
    source: MirrorSource,
    /// Whether reads go to `source`. False as long as `source` is behind the previous source.
    is_installed: bool,
    watches: Vec<PrefixWatch>,
    /// The changes of revisions that some watch has not reached. They count against the mirror's limit.
    pending: BTreeMap<i64, Vec<KeyValue>>,
    pending_bytes: usize,
    /// A pending confirmation: once the mirror reaches this revision, it is confirmed as of this time.
    confirmation: Option<(SystemTime, i64)>,
    /// Whether a caller waits for progress that only an idle check can show.
    is_refresh_due: bool,
}

impl Follower<'_> {
    /// Applies the changes of the watches until the keys have to be fetched again.
    async fn run(&mut self) -> Result<()> {
        let shared = self.shared;
        let source = self.source.clone();
        let mut confirming = pin!(confirm(shared, &source, Duration::ZERO));
        let mut retry_backoff = PROGRESS_BACKOFF;
        let mut retry_at = None;
        let mut idle_checks = pin!(Fuse::terminated());
        let mut next_idle_check = Instant::now();

        // The loop ends with true if the copy's history differs from the store's: after a restore, or after events that an idle check has
        // overtaken. It ends with false if the copy is correct, but cannot be continued.
        let is_history_invalid = loop {
            self.apply()?;

            // A server may drop a progress request, so it is repeated while any watch is behind.
            let is_waiting = self.request_progress();
            if !is_waiting {
                retry_backoff = PROGRESS_BACKOFF;
                retry_at = None;
            } else if retry_at.is_none() {
                retry_at = Some(Instant::now() + retry_backoff.next_delay());
            }

            tokio::select! {
                (index, message) = next_message(&mut self.watches) => {
                    let message = message.transpose()?;
                    if self.watches[index].has_late_events(message.as_ref()) {
                        break true;
                    }
                    if !self.receive(index, message) {
                        // A watch ends in the same way after a compaction and after a restore. If the store still has the watch's next
                        // revision, the cause was a restore.
                        break !is_compacted(shared, self.watches[index].position + 1).await?;
                    }
                }
                () = shared.refresh.notified() => {
                    // A caller has asked for progress. If a watch's server ignores such requests (`opening_without_progress` is `Some`), an
                    // idle check is needed instead.
                    for watch in &mut self.watches {
                        watch.watcher.request_progress();
                        self.is_refresh_due |= watch.watcher.opening_without_progress().is_some();
                    }
                }
                slept = shared.client.sleep(retry_at.map_or(Duration::ZERO, |at| at - Instant::now())), if retry_at.is_some() => {
                    slept?;
                    // Forget the unanswered requests, so that the next iteration repeats them.
                    retry_at = None;
                    for watch in &mut self.watches {
                        watch.requested = 0;
                        watch.has_request = false;
                    }
                    // The server may ignore progress requests altogether, so also start a round of idle checks if one is due.
                    if idle_checks.is_terminated() && Instant::now() >= next_idle_check && let Some(checks) = self.idle_checks() {
                        idle_checks.set(idle::run(&shared.client, checks).fuse());
                    }
                }
                (findings, pause) = &mut idle_checks => {
                    next_idle_check = Instant::now() + pause;
                    self.record_findings(findings);
                    // The checks keep finding a change that no event reports, so the server has dropped those events. Fetch the keys again.
                    // The copy has not advanced past the change, so its history is still valid.
                    if self.watches.iter().any(|watch| watch.idle.mismatches >= MISMATCHES_MAX) {
                        break false;
                    }
                }
                confirmed = &mut confirming => {
                    // During an outage, retry soon, so that the mirror is confirmed soon after the store is back. Otherwise, align the read
                    // to a multiple of `POLL_SLOT` on the wall clock, as all clients do, so that a server can confirm their reads together.
                    let is_outage = confirmed.as_ref().is_err_and(Error::is_transient);
                    let pause = if is_outage { CONFIRM_RETRY } else { CONFIRM_INTERVAL - POLL_SLOT + until_poll_slot() };
                    match confirmed {
                        Ok(None) => {
                            // The store was restored. A member already has the restored keys, so reads can switch to it now. A copy has to
                            // be fetched again.
                            if matches!(source, MirrorSource::Member(_)) {
                                shared.install(source.clone(), Switch::Forced);
                            }
                            break true;
                        }
                        // If a confirmation is still pending, keep it: its revision is reached first, so even a lagging mirror gets
                        // confirmed.
                        Ok(confirmation) => self.confirmation = self.confirmation.or(confirmation),
                        Err(err @ Error::Stopped) => return Err(err),
                        Err(ref err) => shared.set_error(Some(err.clone())),
                    }
                    confirming.set(confirm(shared, &source, pause));
                }
            }
        };

        // Signal the watches that a proxy serves from the copy. `invalidated` ends them. `retired` moves them to the store, which may still
        // have the revisions that they need next.
        match &source {
            MirrorSource::Copy(copy) if is_history_invalid => copy.invalidated.cancel(),
            MirrorSource::Copy(copy) => copy.retired.cancel(),
            MirrorSource::Member(_) | MirrorSource::Loading | MirrorSource::TooLarge => {}
        }
        tracing::info!("the store was compacted or restored, or events were missed: fetching the mirror's keys again");
        Ok(())
    }

    /// Handles a message from a watch. Returns whether the watch continues.
    fn receive(&mut self, index: usize, message: Option<WatchMessage>) -> bool {
        let watch = &mut self.watches[index];
        match message {
            Some(WatchMessage::Events(events)) => {
                watch.idle.restart();
                for event in events {
                    // The replica recognises a deletion by its version 0.
                    let version = if event.kind == EventKind::Delete { 0 } else { event.kv.version };
                    watch.position = event.kv.mod_revision;
                    // Update the key count: version 1 is a new key, and version 0 a deleted one.
                    watch.idle.keys += i64::from(version == 1) - i64::from(version == 0);
                    self.pending_bytes += size_of_pair(&event.kv);
                    self.pending.entry(watch.position).or_default().push(KeyValue { version, ..event.kv });
                }
            }
            Some(WatchMessage::Progress { revision }) => {
                watch.position = watch.position.max(revision);
                watch.has_request = false;
            }
            Some(WatchMessage::Compacted { .. }) | None => return false,
        }
        true
    }

    /// Applies the revisions that all watches have reached.
    fn apply(&mut self) -> Result<()> {
        let shared = self.shared;
        let reached = self.watches.iter().map(|watch| watch.position).min().unwrap_or_default();

        let mut changed = None;
        while let Some(entry) = self.pending.first_entry().filter(|entry| *entry.key() <= reached) {
            let (revision, changes) = entry.remove_entry();
            let bytes = changes.iter().map(size_of_pair).sum::<usize>();
            if let MirrorSource::Copy(copy) = &self.source {
                // Adding `bytes` gives a cheap upper bound for the copy's new size: it ignores the pairs that the changes replace. Compute
                // the exact size only if this bound exceeds the limit.
                if copy.replica.bytes() + bytes > shared.bytes_max {
                    shared.check_size(copy.replica.bytes_after(&changes)?)?;
                }
                // Tell the access checks of the change before it can be read, so that no caller of a proxy sees it unchecked.
                copy.access.changed.store(revision, Ordering::SeqCst);
                copy.replica.apply(&changes)?;
            }
            self.pending_bytes -= bytes;
            changed = Some(revision);
        }

        if self.pending_bytes > shared.bytes_max {
            return Err(Error::Unavailable("the watch on one mirrored prefix lags too far behind the watch on another".into()));
        }
        if let MirrorSource::Copy(copy) = &self.source {
            copy.replica.advance(reached);
        }

        // Until this source has caught up, reads go to the previous one, so there is nothing to announce.
        self.is_installed = self.is_installed || shared.install(self.source.clone(), Switch::IfCaughtUp);
        if !self.is_installed {
            return Ok(());
        }

        // The watches can be ahead of the source: if the member in this process has fallen behind, they may have moved to another server.
        let readable = reached.min(self.source.store_revision());
        if let Some((at, _)) = self.confirmation.take_if(|(_, revision)| *revision <= readable) {
            shared.confirm(at);
            shared.set_error(None);
        }
        if let Some(revision) = changed {
            shared.changes.send_replace(revision);
        }
        shared.updated.send_replace(());
        Ok(())
    }

    /// The revision that all watches need to reach, if any.
    fn wanted_revision(&self) -> Option<i64> {
        let newest = self.watches.iter().map(|watch| watch.position).max().unwrap_or_default();
        let pending = self.pending.last_key_value().map(|(revision, _)| *revision);
        let to_confirm = self.confirmation.map(|(_, revision)| revision);
        // Ask for any progress at all if the source still has to catch up with the previous one, or if a caller waits for progress.
        let any_progress = (!self.is_installed || self.is_refresh_due).then_some(newest + 1);
        // The highest of the three; `None` is less than any revision.
        pending.max(to_confirm).max(any_progress)
    }

    /// The idle checks that are due: one for each watch that is behind, has been quiet, and is at a server that ignores progress requests.
    /// `None` if there is no such watch.
    fn idle_checks(&mut self) -> Option<Vec<IdleCheck>> {
        // Only a copy gets idle checks. If `wanted` is `None`, no watch counts as behind below, because `None` is less than any `Some`.
        let wanted = self.wanted_revision().filter(|_| matches!(self.source, MirrorSource::Copy(_)));
        self.is_refresh_due = false;

        let mut checks = Vec::new();
        for PrefixWatch { prefix, watcher, position, idle, .. } in &mut self.watches {
            // If `opening` has changed, the watch was resumed and may still be catching up, so its quiet period starts again.
            let opening = watcher.opening_without_progress();
            if std::mem::replace(&mut idle.opening, opening) != opening {
                idle.restart();
            }
            if let Some(opening) = opening
                && Some(*position) < wanted
                && idle.quiet_since.elapsed() >= QUIET_PERIOD
            {
                checks.push(IdleCheck { prefix: prefix.clone(), since: *position, keys: idle.keys, opening });
            }
        }
        (!checks.is_empty()).then_some(checks)
    }

    /// Moves each watch to the revision at which its prefix was unchanged, unless the watch has moved or was resumed meanwhile.
    fn record_findings(&mut self, findings: Vec<(IdleCheck, Finding)>) {
        for (check, finding) in findings {
            let Some(watch) = self.watches.iter_mut().find(|watch| watch.prefix == check.prefix) else { continue };
            if watch.position != check.since || watch.watcher.opening_without_progress() != Some(check.opening) {
                continue;
            }
            match finding {
                Finding::UnchangedAt(revision) => {
                    // The watcher refuses if it has unread events, because the position must not pass them.
                    if watch.watcher.assume_progress(check.opening, revision) {
                        watch.position = watch.position.max(revision);
                    }
                }
                Finding::Changed => watch.idle.mismatches += 1,
            }
        }
    }

    /// Requests progress from the watches that have not reached a needed revision. Returns whether there are any such watches.
    fn request_progress(&mut self) -> bool {
        let Some(wanted) = self.wanted_revision() else { return false };
        let mut is_waiting = false;
        for watch in &mut self.watches {
            is_waiting |= watch.position < wanted;
            if watch.position.max(watch.requested) < wanted && !watch.has_request {
                watch.requested = wanted;
                watch.has_request = true;
                watch.watcher.request_progress();
            }
        }
        is_waiting
    }
}

/// Returns the next message of any watch, with that watch's index. The watches that are furthest behind are polled first.
async fn next_message(watches: &mut [PrefixWatch]) -> (usize, Option<Result<WatchMessage>>) {
    watches.sort_by_key(|watch| watch.position);
    poll_fn(|cx| {
        for (index, watch) in watches.iter_mut().enumerate() {
            if let Poll::Ready(message) = watch.watcher.poll_next_unpin(cx) {
                return Poll::Ready((index, message));
            }
        }
        Poll::Pending
    })
    .await
}

impl MirrorSource {
    fn store_revision(&self) -> i64 {
        match self {
            MirrorSource::Copy(copy) => copy.replica.store().revision(),
            MirrorSource::Member(member) => member.header().revision,
            MirrorSource::Loading | MirrorSource::TooLarge => 0,
        }
    }
}

impl Shared {
    /// The highest revision that reads of a source may have seen. A member's store may be gone by now, so its reads record their revision
    /// in `member_revision`.
    fn revision_of(&self, source: &MirrorSource) -> i64 {
        if matches!(source, MirrorSource::Member(_)) { self.member_revision.load(Ordering::Relaxed) } else { source.store_revision() }
    }

    /// Switches reads to `source`, if `switch` allows that. Returns whether it switched.
    pub(super) fn install(&self, source: MirrorSource, switch: Switch) -> bool {
        self.install_if(source, switch, |_| true)
    }

    /// As [`install`](Self::install), if the current source satisfies a condition.
    pub(super) fn install_if(&self, source: MirrorSource, switch: Switch, condition: impl Fn(&MirrorSource) -> bool) -> bool {
        let is_forced = switch == Switch::Forced;
        let mut current = write(&self.source);
        let revision = source.store_revision();
        // Never switch to a stopped member, because it is about to close its files. Before it does, it moves the mirrors that read its
        // store to copies (see `handover`). That happens only once, so a mirror that switched to it afterwards would be left with a closed
        // store.
        let is_stopped =
            matches!(&source, MirrorSource::Member(member) if member.upgrade().and_then(|member| member.check_running()).is_err());
        if is_stopped || !condition(&current) || (!is_forced && revision < self.revision_of(&current)) {
            return false;
        }
        self.member_revision.store(revision, Ordering::Relaxed);
        let previous = std::mem::replace(&mut *current, source.clone());
        drop(current);

        match (previous, source) {
            // The copy was installed already, so there is nothing to signal.
            (MirrorSource::Copy(previous), MirrorSource::Copy(copy)) if Arc::ptr_eq(&previous, &copy) => return true,
            (MirrorSource::Copy(previous), source) => {
                // Signal to a proxy's watches that the previous copy is no longer updated (`retired`). A switch is forced either because
                // the keys have outgrown the limit, or after a restore. Only a restore also invalidates the copy's history.
                if is_forced && !matches!(source, MirrorSource::TooLarge) {
                    previous.invalidated.cancel();
                }
                previous.retired.cancel();
            }
            _ => {}
        }

        self.changes.send_replace(revision);
        self.set_error(None);
        true
    }

    pub(super) fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes > self.bytes_max { Err(Error::MirrorTooLarge { limit: self.bytes_max }) } else { Ok(()) }
    }
}
