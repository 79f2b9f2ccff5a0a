//! Replaces the state of a running member with that of a peer, the *source*. A replacement is needed in three cases:
//! - The state is damaged.
//! - The state has yet to apply a log entry that is damaged.
//! - The state fills the disk with data that the other members have already freed.
//!
//! Before and during its replacement, a state may be:
//!
//! | term | meaning |
//! |---|---|
//! | paused | committed entries are not applied for now, and are replayed from the log later |
//! | halted | paused and unusable: it holds a part of an entry, or its files were removed (*discarded*) |
//! | blocked | unable to continue from the log: halted, or it needs a damaged entry |
//! | stuck | it occupies space that it cannot free: blocked but not discarded, or on a full disk with nothing left to free |
//!
//! The steps depend on the state's condition. A *trial* reads the source's whole state without storing it, to prove that the source can
//! supply it. The row `damaged` also covers a damaged log entry; a state that is already paused skips that row's trial.
//!
//! ```text
//! damaged                 hand over leadership -> trial -> pause -> fetch, build beside the old state, verify -> switch -> replay the log
//! full, nothing to free   trial -> remove the old state -> fetch, build, verify -> replay the log
//! halted, no peer helps   step down -> reload the state from its own files -> replay the log
//! ```
//!
//! The log and the vote are never touched, so the member counts towards the quorum throughout. `raft/machine/gate.rs` describes the switch.
//!
//! # Invariants
//! - A damaged state that still applies entries stays until its replacement is verified, and serves all that it can read. Its clients are
//!   sent away only after a trial. A blocked state serves no clients, so if the disk has no room for a second state, it is removed first,
//!   as on a full disk.
//! - A state is removed before its replacement has arrived only on three conditions: the other healthy voters are a quorum, the source has
//!   just passed a trial, and the removal leaves enough disk space for the source's state.
//! - A leader does not replace its state, because it would lose the remaining times of the leases, which only it tracks.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep};

use super::context::{BACKLOG_POLL_INTERVAL, MemberContext};
use super::election::Election;
use super::fitness::Fitness;
use super::snapshot_receiver::SnapshotReceiver;
use crate::error::{Error, Result};
use crate::member::background::BackgroundWriter;
use crate::proto::stream::{Condition, Problem};
use crate::raft::log::read_entries;
use crate::raft::network::MemberClient;
use crate::raft::transfer::fetch::FetchError;
use crate::storage::files::HeldDir;
use crate::util::backoff::Backoff;

/// How often the state is examined.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The delays after failed attempts. Each attempt may read a whole state.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How long a state must stay stuck before it is discarded. Meanwhile a compaction that the other members have done may free its space.
const STUCK_TIME: Duration = Duration::from_secs(4);

/// The space that a new state needs besides its data and its snapshot: for its reserves, and for a segment of the log.
const OVERHEAD_BYTES: u64 = 24 << 20;

/// A state on a full disk is not discarded unless its replacement is smaller by at least this much.
const GAIN_BYTES_MIN: u64 = 8 << 20;

/// The bytes of log entries that are replayed before other tasks may run.
const REPLAY_BYTES: usize = 1 << 20;

const NO_SOURCE: &str = "no other member is known to have an intact state";

const HALTED_ADVICE: &str = "if all members keep reporting this, restore a backup, or stop one and use \
    `quorate inspect --data-dir DIR --save FILE --salvage`";

pub(super) struct StateRepair {
    pub ctx: Arc<MemberContext>,
    pub fitness: Arc<Fitness>,
    pub election: Arc<Election>,
    pub background: Arc<BackgroundWriter>,
    pub receiver: Arc<SnapshotReceiver>,
}

/// A member that may supply a state.
struct RepairSource {
    client: MemberClient,
    condition: Condition,
}

/// The free space that is needed to fetch and build a state of `state_bytes`. The data is stored twice: as a snapshot file, and as a state.
fn required_bytes(state_bytes: u64) -> u64 {
    state_bytes.saturating_mul(2).saturating_add(OVERHEAD_BYTES)
}

/// Whether a new state fits into `free_bytes`. Only half of `OVERHEAD_BYTES` is required, because the log may already have allocated the
/// segment that the overhead includes.
fn fits(state_bytes: u64, free_bytes: u64) -> bool {
    free_bytes >= required_bytes(state_bytes) - OVERHEAD_BYTES / 2
}

/// Picks a source, and a different one after each failure, because a member may fail for a reason that it does not report. `None` if there
/// are no sources.
fn in_turn(mut sources: Vec<RepairSource>, failures: usize) -> Option<RepairSource> {
    let at = failures.checked_rem(sources.len())?;
    Some(sources.swap_remove(at))
}

fn is_fit(condition: &Condition) -> bool {
    condition.problem() == Problem::None && !condition.is_lagging
}

impl StateRepair {
    /// Whether another member is expected to have an intact and current state.
    pub fn has_source(&self) -> bool {
        !self.sources().is_empty()
    }

    /// Replaces the state whenever that is needed. Snapshots are stored in `member_dir`.
    pub async fn run(self: Arc<Self>, member_dir: Arc<HeldDir>) {
        let machine = &self.ctx.machine;
        let mut backoff = RETRY_BACKOFF;
        let mut retry_at = Instant::now();
        let mut stuck_since = None;
        let mut failures = 0;
        loop {
            if let Err(err) = self.replay().await {
                return self.ctx.fail(err);
            }
            // A sole member has no source, so sleep until there are peers. A paused state does not wait: it may need a replay or a reload.
            if !machine.is_paused() {
                self.ctx.leadership.peers().await;
            }
            self.ctx.next_tick(POLL_INTERVAL).await;

            // `discard_for` is a source for whose state this member should discard its own. It is `None` even for a stuck state if
            // discarding is unsafe or unnecessary, or would not help. The state is discarded once there has been such a source for
            // `STUCK_TIME`.
            let discard_for = in_turn(self.sources_to_discard_for().await, failures);
            stuck_since = if discard_for.is_some() { Some(stuck_since.unwrap_or_else(Instant::now)) } else { None };
            if Instant::now() < retry_at {
                continue;
            }
            if self.ctx.leadership.is_leader() {
                // A leader is not repaired until it has handed over. If it is halted and no member can take over, it must step down by
                // itself, or it would lead forever.
                if machine.is_halted() && !self.has_source() {
                    tracing::warn!("this leader's state has halted, and no other member can take over; stepping down");
                    self.election.step_down(self.ctx.leadership.term()).await;
                }
                continue;
            }

            // The state needs a replacement if it is blocked, or if a reader or writer has found damage in it.
            let is_unusable = machine.is_blocked() || self.ctx.store().history().damage().first().is_some();
            // The first arm only removes the state. The state is then blocked but no longer stuck, so a later iteration takes the second
            // arm, and fetches the replacement.
            let outcome = match discard_for {
                Some(source) if stuck_since.is_some_and(|since| since.elapsed() >= STUCK_TIME) => self.discard(&source).await,
                // Do not fetch a state while the leader offers a snapshot, which repairs the state as well.
                None if is_unusable && !self.receiver.is_offered() => self.repair(in_turn(self.sources(), failures), &member_dir).await,
                // Nothing is due: the state is fine, a snapshot is on offer, or `STUCK_TIME` has not passed yet.
                _ => continue,
            };

            match outcome {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    let retry_in = backoff.next_delay();
                    tracing::warn!(%error, ?retry_in, "failed to replace the state with that of another member");
                    retry_at = Instant::now() + retry_in;
                    failures += 1;
                }
            }
        }
    }

    /// The members that are expected to have an intact and current state. The leader comes last, because it is the busiest.
    fn sources(&self) -> Vec<RepairSource> {
        let machine = &self.ctx.machine;
        // A member without a CORRUPT alarm is normally trusted. But if an alarm names no member, or at least half of the voters have one,
        // it is unknown which state is correct, so there is no source.
        if machine.is_all_corrupt() {
            return Vec::new();
        }

        let stored = self.ctx.raft.metrics().borrow_watched().membership_config.clone();
        let others = stored.membership().nodes().filter(|(id, _)| **id != self.ctx.id() && !machine.is_corrupt(**id));
        let sources = others.filter_map(|(&id, member)| {
            let condition = self.fitness.condition_of(id)?;
            let is_sound = match condition.problem() {
                Problem::None | Problem::DiskFull => !condition.is_lagging,
                // A damaged peer may still have the affected data intact in its cache. That is worth a try only if this member's state is
                // blocked, because this member then has nothing to lose.
                Problem::Damaged => machine.is_blocked(),
                _ => false,
            };
            is_sound.then(|| RepairSource { client: self.ctx.network.client(id, member), condition })
        });

        let mut sources: Vec<_> = sources.collect();
        sources.sort_by_key(|source| source.client.id() == self.ctx.leadership.leader());
        sources
    }

    /// Whether the state occupies space, and can neither free it nor apply further entries.
    fn is_stuck(&self) -> bool {
        if self.ctx.machine.is_blocked() { !self.ctx.machine.is_discarded() } else { self.background.is_stuck() }
    }

    /// The sources for which this member should delete its own state before it fetches theirs. Empty unless the state is stuck.
    async fn sources_to_discard_for(&self) -> Vec<RepairSource> {
        let mut suitable = Vec::new();
        if self.is_stuck() {
            for source in self.sources() {
                if self.may_discard_for(&source).await {
                    suitable.push(source);
                }
            }
        }
        suitable
    }

    /// Whether this member should delete its own state to make room for `source`'s: deleting must be safe and necessary, and must leave
    /// enough disk space.
    async fn may_discard_for(&self, source: &RepairSource) -> bool {
        let state_bytes = source.condition.state_bytes;
        let is_size_known = state_bytes != 0;
        // With `false`, this member does not count towards the quorum.
        let are_others_a_fit_quorum = || self.fitness.is_quorum_with(false, is_fit);
        if !is_size_known || !self.is_stuck() || !are_others_a_fit_quorum() {
            return false;
        }

        let backend = self.ctx.store().history().backend().clone();
        let is_blocked = self.ctx.machine.is_blocked();
        let helps = self.ctx.blocking(move || {
            let space = backend.space();
            let own_bytes = backend.disk_bytes();
            // A blocked state must be replaced anyway, so it is deleted first only if there is no room for both. A state that merely fills
            // the disk is deleted only if it is clearly larger than the source's. Otherwise a state that was just fetched would be
            // discarded again if the disk stayed full.
            let is_larger = own_bytes > state_bytes.saturating_add(state_bytes / 4 + GAIN_BYTES_MIN);
            let is_necessary = if is_blocked { !fits(state_bytes, space.free_bytes) } else { is_larger };

            // Deleting frees the state's files, and its reserve: the space that it has allocated in advance for a full disk.
            let available_bytes = space.free_bytes.saturating_add(space.reserve_bytes + own_bytes);
            is_necessary && available_bytes >= required_bytes(state_bytes)
        });
        helps.await.unwrap_or(false)
    }

    /// Removes the state, if the source passes a trial.
    async fn discard(&self, source: &RepairSource) -> Result<(), FetchError> {
        // The replacement must include all applied entries, and any entry that could not be applied or read.
        let min_index = self.ctx.machine.required_index();
        self.wait_for_commit(source, min_index).await;
        source.client.verify_snapshot(min_index).await?;

        // The trial may have taken minutes.
        if !self.may_discard_for(source).await || self.ctx.leadership.is_leader() {
            return Err(FetchError::Remote("the members' conditions have changed".into()));
        }

        tracing::warn!("the disk has no room for a second state: removing the state, to fetch another member's");
        self.pause();
        Ok(self.ctx.machine.discard().await?)
    }

    /// Replaces the state with the source's. If that fails, a halted state is reloaded from its own files.
    async fn repair(&self, source: Option<RepairSource>, member_dir: &HeldDir) -> Result<(), FetchError> {
        let machine = &self.ctx.machine;
        let replaced = match source {
            Some(source) => self.replace(&source, member_dir).await,
            None => Err(FetchError::Remote(NO_SOURCE.into())),
        };
        let Err(failure) = replaced else { return Ok(()) };
        if !machine.is_halted() || machine.is_discarded() {
            return Err(failure);
        }

        let reloaded = self.reload().await;
        reloaded.map_err(|error| FetchError::Remote(format!("{failure}; failed to reload the stored state: {error}; {HALTED_ADVICE}")))
    }

    async fn reload(&self) -> Result<()> {
        // Wait for the background writer to finish its *turn* (one iteration of its loop): a turn that began before the halt may write.
        while self.background.current_turn().is_some() {
            sleep(BACKLOG_POLL_INTERVAL).await;
        }

        let wal = self.ctx.wal.clone();
        let read_log = move |indexes| read_entries(&wal, indexes, REPLAY_BYTES);
        if self.ctx.machine.reload(self.ctx.options.history.clone(), read_log).await? {
            self.background.poll();
            tracing::info!("the stored state is readable again, and was reloaded");
        }
        Ok(())
    }

    /// Fetches the source's state, and switches to it.
    async fn replace(&self, source: &RepairSource, member_dir: &HeldDir) -> Result<(), FetchError> {
        let machine = &self.ctx.machine;
        // While this lock is held, the leader's snapshots are refused, because the disk may not have room for both.
        let _fetching = self.receiver.fetching.lock().await;
        self.check_room(source).await?;
        // Pausing ends the clients' watches, so first make sure with a trial that the source can supply its state, at any index.
        if !machine.is_paused() {
            source.client.verify_snapshot(0).await?;
        }

        self.pause();
        // As in `discard`, the replacement must include all applied entries, and any entry that could not be applied or read.
        let min_index = machine.required_index();
        self.wait_for_commit(source, min_index).await;

        let never_give_up = || false;
        let (file, last) = source.client.fetch_snapshot(member_dir.checked_path()?, min_index, &never_give_up).await?;
        let prepared = self.receiver.prepare(file.path().to_owned(), last).await;
        // Remove the file whether or not the state could be built.
        self.ctx.blocking(move || drop(file)).await?;
        let prepared = prepared?;

        let store = prepared.store().clone();
        // This member may have won an election that began before the pause.
        let may_install = !self.ctx.leadership.is_leader();
        let is_from_raft = false;
        let is_installed = may_install && machine.install(prepared, is_from_raft).await.inspect_err(|err| self.ctx.fail(err.clone()))?;
        if !is_installed {
            // This member leads now, or the fetched state is too old. Have the unused store removed in the background.
            machine.retire(store);
            return Ok(());
        }

        self.background.poll();
        self.ctx.counters().state_rebuilds.inc();
        tracing::info!(from = %format_args!("{:x}", source.client.id()), entry = last.index, "the state was replaced with another member's");
        Ok(())
    }

    /// Checks that a second state fits, so that a futile attempt does not fill the disk.
    async fn check_room(&self, source: &RepairSource) -> Result<()> {
        let state_bytes = source.condition.state_bytes;
        let backend = self.ctx.store().history().backend().clone();
        let check = move || {
            if fits(state_bytes, backend.space().free_bytes) {
                return Ok(());
            }
            let required = required_bytes(state_bytes);
            let cause = std::io::Error::new(std::io::ErrorKind::StorageFull, format!("{required} bytes of free space are needed"));
            Err(Error::io("build a second state beside", backend.path(), cause))
        };
        self.ctx.blocking(check).await?
    }

    /// Stops applying entries, and sends the clients to other members.
    fn pause(&self) {
        self.ctx.machine.pause();
        self.ctx.set_shedding(true);
        self.fitness.announce();
    }

    /// Gives the source time to reach an index, because an older snapshot is useless. The wait is limited, because the source may be cut
    /// off from the leader.
    async fn wait_for_commit(&self, source: &RepairSource, index: u64) {
        let deadline = Instant::now() + 2 * self.ctx.options.election_timeout;
        while Instant::now() < deadline && self.fitness.condition_of(source.client.id()).is_some_and(|now| now.committed < index) {
            sleep(self.ctx.options.heartbeat).await;
        }
    }

    /// Applies the entries that were committed during a pause, and ends the pause. Does nothing if the state is halted or not paused.
    /// Returns `Ok` with the state still paused if it needs another repair, or an entry that Raft has not handed over yet.
    async fn replay(&self) -> Result<()> {
        let machine = &self.ctx.machine;
        // `resume` ends the pause and returns true once the state has caught up with Raft.
        while machine.is_paused() && !machine.is_halted() && !machine.resume() {
            self.background.poll();
            let store = self.ctx.store();
            // If too many applied changes are still unwritten, let the background writer catch up first. If it cannot write, return, so
            // that `run` can replace the state.
            if store.history().is_far_behind() {
                if self.background.is_full() || store.history().damage().first().is_some() {
                    break;
                }
                sleep(BACKLOG_POLL_INTERVAL).await;
                continue;
            }

            let next = machine.applied_log_id().map_or(0, |id| id.index + 1);
            let end = machine.raft_position().log_id.map_or(0, |id| id.index + 1);
            if next >= end {
                // The state waits for an entry that Raft has not handed over yet.
                break;
            }

            let wal = self.ctx.wal.clone();
            match self.ctx.blocking(move || read_entries(&wal, next..end, REPLAY_BYTES)).await? {
                Ok(entries) => {
                    for entry in &entries {
                        machine.apply_passed(entry).await?;
                    }
                }
                // If the log is damaged, stay paused until `run` has fetched a state that includes all of these entries.
                Err(error) => return machine.pause_through(end - 1, error),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::tests::{LONG_TIMEOUT_MS, put, start_cluster, start_server};

    #[tokio::test]
    async fn state_that_does_not_fit_is_not_fetched() {
        let (_cluster, members) = start_cluster(LONG_TIMEOUT_MS).await;
        let (id, peer) = members[0].membership.members().1.into_iter().find(|(id, _)| *id != members[0].ctx.id()).unwrap();
        let source = |state_bytes| RepairSource {
            client: members[0].ctx.network.client(id, &peer.member),
            condition: Condition { state_bytes, ..Condition::default() },
        };
        // The members of the cluster are in memory, where the space has no limit.
        let dir = tempfile::tempdir().unwrap();
        let server = start_server(&dir).await;
        let member = server.member();

        let refusal = member.repair.replace(&source(1 << 60), member.ctx.dir.as_ref().unwrap()).await.unwrap_err().to_string();
        assert!(refusal.ends_with(&format!("{} bytes of free space are needed", (2 << 60) + OVERHEAD_BYTES)), "{refusal}");
        put(member).await.unwrap();

        // A source whose state is in memory reports no size.
        member.repair.check_room(&source(0)).await.unwrap();
        server.shutdown().await.unwrap();
    }
}
