//! Separates the state from Raft's position in the log, so that a running member can replace its state with one from any peer.
//!
//! openraft cannot do that by itself: it installs only snapshots that are ahead of its log, and it stalls if the state stops taking
//! entries. So a *gate* stands between the two. While the gate is closed, the state is *paused*: committed entries *pass*, which means that
//! Raft hands them over but they are not applied. The member keeps voting and storing entries. The passed entries are *replayed* from the
//! log later. *Raft's position* is the last entry that Raft has handed over, whether it was applied or has passed.
//!
//! ```text
//! entry       20      21 22 23 24      25 26
//! Raft        apply   pass ...         pass     apply ...
//! state       20      paused           a peer's, at 23; 24 to 26 are replayed; the gate opens
//! ```
//!
//! # Invariants
//! - The state never moves backwards, and applies each entry at most once. If it is ahead of Raft, entries pass until Raft reaches it.
//! - openraft may purge the log only up to the durable state or up to Raft's own position, whichever is earlier.
//! - A *halted* state, one that holds only a part of an entry or whose files were removed, is neither read, written nor sent. Only its
//!   replacement opens the gate again.
//! - The gate stays closed while the state lacks an entry that could not be applied or read.
//! - Callers change the gate only on Raft's thread, where each entry begins and ends. A pause during a long entry takes effect after it.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::TryFutureExt;
use openraft::EntryPayload;

use super::{Position, PreparedState, StateMachine};
use crate::error::{Error, Result};
use crate::raft::{RaftEntry, StoredMembership};
use crate::runtime::environment;
use crate::util::shortage::outlast;
use crate::util::sync::lock;

#[derive(Default)]
pub(super) struct Gate {
    is_closed: AtomicBool,
    is_halted: AtomicBool,
    is_discarded: AtomicBool,
    /// The index of the last entry that could be applied only in part, or could not be read from the log; 0 if there was none.
    failed_index: AtomicU64,
    /// Raft's position, if it differs from the state's.
    passed: Mutex<Option<Position>>,
    /// Held while the state is replaced or discarded, and by [`StateMachine::hold`].
    pub(super) switching: tokio::sync::Mutex<()>,
}

impl StateMachine {
    /// Keeps the state from being replaced, discarded or changed by a replay, for work that spans several turns of Raft's thread.
    pub(in crate::raft) async fn hold(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.gate.switching.lock().await
    }

    /// Whether committed entries are not being applied.
    pub fn is_paused(&self) -> bool {
        self.gate.is_closed.load(Ordering::SeqCst)
    }

    /// Whether the state is unusable, because it holds a part of an entry or was discarded. A halted state is also paused.
    pub fn is_halted(&self) -> bool {
        self.gate.is_halted.load(Ordering::SeqCst)
    }

    /// Whether the state cannot continue from the log, because it is halted or has not reached `failed_index`, an entry that could not be
    /// applied or read.
    pub fn is_blocked(&self) -> bool {
        self.is_halted() || self.applied_log_id().map_or(0, |id| id.index) < self.required_index()
    }

    /// Whether the files of a halted state were removed.
    pub fn is_discarded(&self) -> bool {
        self.gate.is_discarded.load(Ordering::SeqCst)
    }

    /// Whether the state is on a disk, and another voter could supply a new state.
    pub fn is_replaceable(&self) -> bool {
        !self.store().history().backend().is_in_memory() && lock(&self.applied).membership.voter_ids().count() > 1
    }

    /// Stops applying entries, until [`resume`](Self::resume) succeeds.
    pub fn pause(&self) {
        self.gate.is_closed.store(true, Ordering::SeqCst);
    }

    fn halt(&self) {
        self.pause();
        self.gate.is_halted.store(true, Ordering::SeqCst);
    }

    /// Halts the state after it has failed to apply the entry at `index`.
    ///
    /// # Errors
    /// Returns `error` and changes nothing, unless the error is `Corrupt` and the state [is replaceable](Self::is_replaceable).
    pub(in crate::raft) fn halt_at(&self, index: u64, error: Error) -> Result<()> {
        self.pause_through(index, error.clone())?;
        self.halt();
        self.store().history().damage().report(&error);
        Ok(())
    }

    /// Pauses the state because of an `error` in reading or applying the entry at `index`. Only a state that includes that entry can
    /// resume.
    ///
    /// # Errors
    /// Returns `error` and changes nothing, unless the error is `Corrupt` and the state [is replaceable](Self::is_replaceable).
    pub fn pause_through(&self, index: u64, error: Error) -> Result<()> {
        if !matches!(error, Error::Corrupt { .. }) || !self.is_replaceable() {
            return Err(error);
        }
        self.pause();
        self.gate.failed_index.fetch_max(index, Ordering::SeqCst);
        Ok(())
    }

    /// The index that a replacement must have reached. It is at least `failed_index`. It is also at least the state's own index, so that no
    /// client sees the state go back.
    pub fn required_index(&self) -> u64 {
        self.applied_log_id().map_or(0, |id| id.index).max(self.gate.failed_index.load(Ordering::SeqCst))
    }

    /// Whether the next entry from Raft is applied: the state is not paused, and is neither behind nor ahead of Raft.
    pub fn follows_raft(&self) -> bool {
        !self.is_paused() && lock(&self.gate.passed).is_none()
    }

    /// Records that Raft has handed over an entry that was not applied.
    pub(in crate::raft) fn pass(&self, entry: &RaftEntry) {
        // The entry is committed, so readers on other members may see its effects. `expose` makes this member's read index cover it.
        self.expose(entry.log_id);
        let membership = match &entry.payload {
            EntryPayload::Membership(membership) => StoredMembership::new(Some(entry.log_id), membership.clone()),
            _ => self.raft_position().membership,
        };
        self.set_raft_position(Position { log_id: Some(entry.log_id), membership });
    }

    /// The position up to which Raft has handed over entries.
    pub fn raft_position(&self) -> Position {
        let passed = lock(&self.gate.passed).clone();
        passed.unwrap_or_else(|| self.applied())
    }

    pub(in crate::raft) fn set_raft_position(&self, position: Position) {
        let differs = position.log_id != self.applied_log_id();
        *lock(&self.gate.passed) = differs.then_some(position);
    }

    /// The position up to which the log may be purged.
    pub fn purgeable(&self) -> Position {
        std::cmp::min_by_key(self.durable(), self.raft_position(), |position| position.log_id)
    }

    /// Opens the gate, unless the state is blocked or lacks entries that have passed. Returns whether the gate is open.
    pub fn resume(&self) -> bool {
        let position = self.raft_position();
        if self.is_blocked() || self.applied_log_id() < position.log_id {
            return false;
        }
        // This clears `passed` if the state has caught up. If the state is ahead, entries keep passing until Raft reaches it.
        self.set_raft_position(position);
        self.gate.is_closed.store(false, Ordering::SeqCst);
        true
    }

    /// Replaces the state, on disk and in memory, unless the new state is older than [`required_index`](Self::required_index). Returns
    /// whether it did. The caller then [resumes](Self::resume). `is_from_raft` means that openraft is installing a leader's snapshot.
    /// openraft hands over no entries meanwhile, so the gate can stay open. Any other replacement closes the gate first.
    ///
    /// # Errors
    /// As [`Backend::activate`](crate::storage::Backend::activate). The member must stop.
    pub async fn install(&self, prepared: PreparedState, is_from_raft: bool) -> Result<bool> {
        let _switching = self.gate.switching.lock().await;
        self.switch_to(prepared, is_from_raft).await
    }

    /// As [`install`](Self::install), for a caller that holds `switching`.
    pub(super) async fn switch_to(&self, prepared: PreparedState, is_from_raft: bool) -> Result<bool> {
        if prepared.meta().last_log_id.map_or(0, |id| id.index) < self.required_index() {
            return Ok(false);
        }

        if !is_from_raft {
            self.pause();
        }
        let backend = prepared.store().history().backend().clone();
        let activate = move || backend.activate();
        // Switch on disk first. `outlast` retries while the process is short of file descriptors or threads.
        outlast(|| on_blocking_thread(activate.clone()).inspect_err(|error| self.counters.shortage().record(error))).await?;

        // Raft's position defaults to the state's, so save it across the replacement.
        let position = self.raft_position();
        self.replace(prepared);
        self.set_raft_position(position);
        self.gate.is_discarded.store(false, Ordering::SeqCst);
        self.gate.is_halted.store(false, Ordering::SeqCst);
        Ok(true)
    }

    /// Halts the state and removes its files.
    ///
    /// # Errors
    /// As [`Backend::discard`](crate::storage::Backend::discard). The state stays halted, and the call may be repeated.
    pub async fn discard(&self) -> Result<()> {
        let _switching = self.gate.switching.lock().await;
        self.halt();
        let backend = self.store().history().backend().clone();
        on_blocking_thread(move || backend.discard()).await?;
        self.gate.is_discarded.store(true, Ordering::SeqCst);
        Ok(())
    }
}

pub(in crate::raft) async fn on_blocking_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    environment::spawn_blocking(&tokio::runtime::Handle::current(), work).await.map_err(Error::failed)?
}
