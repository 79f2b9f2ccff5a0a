//! The work that a long read may do before it has to give way to other reads, or to stop because its caller has gone.
//!
//! A long read runs in *steps*, which `member/long_reads.rs` schedules. The first step starts at once. Each later step waits for a *turn*:
//! one of a few permits that all long reads share.
//!
//! A read [charges](Allowance::charge) its work as it goes. When the step's allowance is used up, the charge fails, and the read returns
//! that error. The scheduler then calls the read again in a turn, and the read continues where it stopped. A read that cannot resume starts
//! over in that turn, and [lifts the limit](Allowance::lift_in_turn) so that it is not interrupted again.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use super::STEP_KEYS;
use crate::error::{Error, Result};

/// The work of one step, which takes a few milliseconds. The unit is the reading of a small record from memory.
const STEP_WORK: usize = 4 * STEP_KEYS;

/// The work of visiting [`STEP_KEYS`] entries of the index.
pub(super) const WALK_WORK: usize = STEP_KEYS.div_ceil(8);

/// The additional work of reading a record from the disk.
pub(super) const DISK_WORK: usize = 32;

/// The work of reading or writing a record of this size.
pub(crate) fn record_work(bytes: usize) -> usize {
    1 + bytes / 1024
}

/// The remaining work of a read's current step. Clones share it. The default has no limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Allowance(Option<Arc<Limit>>);

#[derive(Debug)]
struct Limit {
    /// The work that the current step may still do.
    left: AtomicUsize,
    /// False during the first step, and true in all later ones.
    has_turn: AtomicBool,
    is_canceled: AtomicBool,
}

impl Allowance {
    /// The allowance for a read's first step, which needs no turn.
    pub fn first_step() -> Allowance {
        Allowance(Some(Arc::new(Limit { left: STEP_WORK.into(), has_turn: false.into(), is_canceled: false.into() })))
    }

    /// An allowance without a limit on work. Its charges fail only after a cancellation.
    pub fn until_canceled() -> Allowance {
        Allowance(Some(Arc::new(Limit { left: usize::MAX.into(), has_turn: true.into(), is_canceled: false.into() })))
    }

    /// Allows another step, for which the read has waited its turn.
    pub fn begin_turn(&self) {
        if let Some(limit) = &self.0 {
            limit.left.store(STEP_WORK, Relaxed);
            limit.has_turn.store(true, Relaxed);
        }
    }

    /// Makes all further charges fail.
    pub fn cancel(&self) {
        if let Some(limit) = &self.0 {
            limit.is_canceled.store(true, Relaxed);
        }
    }

    /// Whether the read has stopped only to give way, and needs another step.
    pub fn needs_turn(&self) -> bool {
        self.0.as_ref().is_some_and(|limit| limit.left.load(Relaxed) == 0 && !limit.is_canceled.load(Relaxed))
    }

    /// Removes the limit if the read has a turn, so that only a cancellation interrupts it. Does nothing in a first step. Call this before
    /// work that would have to start over after an interruption.
    pub fn lift_in_turn(&self) {
        if let Some(limit) = self.0.as_ref().filter(|limit| limit.has_turn.load(Relaxed)) {
            limit.left.store(usize::MAX, Relaxed);
        }
    }

    /// Ensures that the read has a turn. In a first step this fails, so that the scheduler calls the read again in a turn. In a turn it
    /// removes the limit. Call this before long work that cannot be interrupted at all.
    ///
    /// # Errors
    /// As [`charge`](Self::charge): always in a first step, and otherwise only after a cancellation.
    pub fn require_turn(&self) -> Result<()> {
        self.lift_in_turn();
        self.charge(STEP_WORK)
    }

    /// Records work that has been done.
    ///
    /// # Errors
    /// `Stopped` if the step is over, or the read was canceled. The error never reaches a client: either the scheduler runs another step,
    /// or the client has gone.
    pub fn charge(&self, work: usize) -> Result<()> {
        let Some(limit) = &self.0 else { return Ok(()) };
        // A separate load and store are enough, because only one thread runs a read at a time.
        let left = limit.left.load(Relaxed).saturating_sub(work);
        limit.left.store(left, Relaxed);
        if left == 0 || limit.is_canceled.load(Relaxed) { Err(Error::Stopped) } else { Ok(()) }
    }
}
