//! Limits on the work and the response size of one Txn or DeleteRange, and the costs that count against them.
//!
//! Before a request changes anything, it is evaluated against the current state, and charges its work to a [`Budget`]. If its response will
//! have more than 32 key-value pairs, their size is measured in that same state, and charged too. A request that exceeds either limit is
//! refused.

use crate::error::{ApplyError, Result};

/// Maximum bytes of key-value pairs in the response to one Txn or DeleteRange. The pairs are held in memory until the response is sent
/// because, unlike the pairs of a Range, they cannot be fetched a second time. A request that needs more is refused before it has changed
/// anything.
pub(crate) const ANSWER_BYTES_MAX: usize = 48 << 20;

/// The number of pairs that a response may have without being measured beforehand. No pair is larger than a request, so with the
/// default `max-request-bytes` (1.5 MiB) these pairs total at most about `ANSWER_BYTES_MAX`. With a higher limit they can exceed it.
pub(super) const PAIRS_UNMEASURED: usize = 32;

/// Memory overhead charged for each pair of a response, in addition to its encoding. The value must not change, because it affects the
/// outcome of apply.
pub(super) const PAIR_OVERHEAD_BYTES: usize = 96;

/// The maximum cost of evaluating one Txn: one visit to a key costs 1, and reading a record costs [`READ_COST`]. This is about a second of
/// work; a Txn that needs more is refused as having too many operations before it has changed anything. All members evaluate the Txn at the
/// same log position, so all of them refuse it.
pub(super) const WORK_MAX: usize = 8 << 20;

/// The cost of reading a record, in addition to the cost of visiting its key.
pub(super) const READ_COST: usize = 8;

/// The total cost of a key that a range finds, because a Txn visits that key up to three times: to count the pairs of the response, to
/// measure them, and to execute the range.
pub(super) const VISIT_COST: usize = 3;

/// The work and response bytes that one Txn or DeleteRange may still use.
pub(super) struct Budget {
    work: usize,
    bytes: usize,
}

impl Budget {
    pub(super) fn new() -> Budget {
        Budget { work: WORK_MAX, bytes: ANSWER_BYTES_MAX }
    }

    pub(super) fn unlimited() -> Budget {
        Budget { work: usize::MAX, bytes: usize::MAX }
    }

    /// The work charged so far. Valid only for a budget that [`new`](Self::new) has created.
    pub(super) fn work_used(&self) -> usize {
        WORK_MAX - self.work
    }

    /// Charges work to the budget.
    pub(super) fn work(&mut self, work: usize) -> Result<()> {
        let left = self.work.checked_sub(work);
        // If the budget is exceeded, the work up to the limit has still been done, so `work_used` must report it.
        self.work = left.unwrap_or(0);
        left.map(drop).ok_or_else(|| ApplyError::TooManyOps.into())
    }

    /// Charges response bytes to the budget.
    pub(super) fn answer(&mut self, bytes: usize) -> Result<()> {
        self.bytes = self.bytes.checked_sub(bytes).ok_or(ApplyError::ResponseTooLarge)?;
        Ok(())
    }
}
