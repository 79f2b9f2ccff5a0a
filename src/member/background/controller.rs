//! Balances background work against the clients. This module is pure logic, and reads no clock.
//!
//! A [`Debt`] is work that client writes have left for the background writer. Each kind has a limit, and the *pressure* is the largest
//! ratio of a debt to its limit. The pressure determines the *share* of the time for which the background writer may run, and the rate at
//! which clients may write:
//!
//! ```text
//! pressure             0 ....... 0.1 ........... 0.4 ... 0.5 ............... 1 ......
//! background's share   a third       rising          nine tenths
//! writers              unlimited                         256 MB/s, falling   1 MB/s
//! ```
//!
//! Under steady load the pressure settles where the background work just keeps pace. The rate depends on the pressure alone, so it cannot
//! oscillate as a rate that adapts step by step can.
//!
//! The controller also checks requests against the space quota, and decides when the long reads that block a compaction must hurry or fail.
//!
//! # Invariants
//! - The debts of compaction and waste are capped by the bytes that clients have written since the debt arose. So a single large compaction
//!   causes little pressure, and does not slow the clients.
//! - A debt does not count while slower writers would not reduce it, as when a long read blocks a compaction.

use std::collections::VecDeque;
use std::time::Duration;

use crate::runtime::environment::scaled;
use crate::runtime::throttle::{SHARE_MAX, SHARE_MIN};
use crate::storage::history::TAIL_BYTES_HIGH;

/// The pressures between which the background's share rises from its minimum to its maximum.
const SHARE_PRESSURES: (f64, f64) = (0.1, 0.4);

/// The pressures between which the writers' rate falls, and the rates at those pressures in bytes a second. Writers are never stopped,
/// because their requests would time out.
const RATE_PRESSURES: (f64, f64) = (0.5, 1.0);
const RATES: (f64, f64) = (256e6, 1e6);

/// The bytes that one step of freeing space may copy, at the least and at the greatest share. Large steps are more efficient, because each
/// step costs several syncs. But they delay the Raft log, whose writes wait until the disk has written the step's data.
const STEP_BYTES: (f64, f64) = (256.0 * 1024.0, 2.0 * 1024.0 * 1024.0);

/// The limits of compaction and waste are half of the bytes in use, but at least `LIMIT_BYTES`. They are then capped at half of the free
/// disk space, and that of compaction also at half of the quota, but never fall below `LIMIT_BYTES_MIN`.
const LIMIT_BYTES: u64 = 128 << 20;
const LIMIT_BYTES_MIN: u64 = 16 << 20;

/// The limit of [`Debt::Log`].
const LOG_LIMIT_BYTES: u64 = 256 << 20;

/// While a compaction runs, the bytes in use may exceed the quota by an *overdraft*: the quota itself, but at least this much.
const OVERDRAFT_BYTES_MIN: u64 = 64 << 20;

/// A write counts against the rate as at most this many bytes. Even at the lowest rate, the next write then waits only about two seconds.
const CHARGE_BYTES_MAX: u64 = 2 << 20;

/// A shorter delay is carried over to a later write, because timers are not precise enough.
const DELAY_MIN: Duration = Duration::from_millis(2);

/// The number of unfinished compactions that are tracked. A further one is merged into the newest.
const COMPACTIONS_MAX: usize = 64;

/// Work that writes have left for the background, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Debt {
    /// Applied changes that are only in memory and in the log.
    Unwritten,
    /// Records written since the oldest unfinished compaction was requested, or since a read last blocked it, whichever is later.
    Compaction,
    /// Space of compacted records that has yet to be freed.
    Waste,
    /// Log beyond the amount that is retained for other members.
    Log,
}

impl Debt {
    pub const ALL: [Debt; 4] = [Debt::Unwritten, Debt::Compaction, Debt::Waste, Debt::Log];

    /// The value of the label `kind` in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Debt::Unwritten => "unwritten",
            Debt::Compaction => "compaction",
            Debt::Waste => "waste",
            Debt::Log => "log",
        }
    }
}

/// The state of the store after a *turn*, one iteration of the background writer's loop. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observation {
    /// The total size of all records (puts and deletions) that were appended to the history so far. The controller uses these
    /// *appended bytes* as a clock: it notes their value at an event, and later subtracts it to get the bytes written since.
    pub appended: u64,
    pub in_use: u64,
    /// The free space on the disk.
    pub free: u64,
    /// The space of compacted records that has yet to be freed.
    pub waste: u64,
    /// The revisions of the newest requested compaction, and of the newest complete one.
    pub requested: i64,
    pub compacted: i64,
    /// Whether a read keeps the requested compaction from completing.
    pub is_blocked: bool,
}

/// Whether the quota has room for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Quota {
    Available,
    /// The answer depends on a compaction that is still running. The request may be retried.
    Pending,
    Exceeded,
}

#[derive(Default)]
pub(super) struct Controller {
    quota: Option<u64>,
    observed: Observation,
    /// The revision of each unfinished compaction, and the appended bytes when it was requested, oldest first.
    compactions: VecDeque<(i64, u64)>,
    /// The bytes in use after the last complete compaction, not counting those written since it was requested.
    kept: u64,
    /// The appended bytes at the last observation in which a read blocked a compaction.
    blocked_until: u64,
    /// The appended bytes at the last observation without waste.
    waste_since: u64,
    /// The size of [`Debt::Unwritten`], and its limit at a leader.
    unwritten: u64,
    unwritten_limit: u64,
    /// Whether the member is paced as a follower, which may buffer twice as many unwritten bytes as a leader.
    is_following: bool,
    /// The size of [`Debt::Log`].
    log: u64,
    /// The leaky bucket of [`admit`](Self::admit): the admitted bytes that have yet to drain, and the time of the last draining.
    owed: f64,
    paid_at: Duration,
    /// The delay that the last write was told to wait, and the total time that writes have waited.
    delay: Duration,
    delayed: Duration,
}

impl Controller {
    pub fn new(quota: Option<u64>) -> Controller {
        let observed = Observation { free: u64::MAX, ..Observation::default() };
        Controller { quota, observed, unwritten_limit: TAIL_BYTES_HIGH as u64, ..Controller::default() }
    }

    /// Forgets the debts of a store that was replaced.
    pub fn reset(&mut self) {
        *self = Controller { delayed: self.delayed, ..Controller::new(self.quota) };
    }

    pub fn observe(&mut self, latest: Observation) {
        let newest_known = self.compactions.back().map_or(self.observed.compacted, |(revision, _)| *revision);
        // Track a newly requested compaction. If the list is full, merge it into the newest entry.
        if latest.requested > newest_known {
            match self.compactions.get_mut(COMPACTIONS_MAX - 1) {
                Some((revision, _)) => *revision = latest.requested,
                None => self.compactions.push_back((latest.requested, latest.appended)),
            }
        }

        // Drop the compactions that have completed, and estimate how much data they have kept.
        while let Some((_, appended)) = self.compactions.pop_front_if(|(revision, _)| *revision <= latest.compacted) {
            let written_since = latest.appended.saturating_sub(appended);
            self.kept = latest.in_use.saturating_sub(written_since);
        }

        if latest.is_blocked {
            self.blocked_until = latest.appended;
        }
        if latest.waste == 0 {
            self.waste_since = latest.appended;
        }
        self.observed = latest;
    }

    /// Sets the unwritten bytes, and the limit that applies to them at a leader. They are not part of an `Observation`, because they keep
    /// growing while the background writer is stalled in a turn.
    pub fn set_unwritten(&mut self, bytes: u64, limit: u64) {
        self.unwritten_limit = limit;
        self.unwritten = bytes;
    }

    /// Counts entries that are about to be applied as unwritten, until the next [`set_unwritten`](Self::set_unwritten).
    pub fn add_unapplied(&mut self, bytes: u64) {
        self.unwritten += bytes;
    }

    pub fn set_following(&mut self, is_following: bool) {
        self.is_following = is_following;
    }

    pub fn set_log(&mut self, bytes: u64) {
        self.log = bytes;
    }

    pub fn debt(&self, debt: Debt) -> u64 {
        // See the module's invariants: the bytes written while a read blocked the compaction do not count, and waste counts only up to the
        // bytes written since it arose.
        match debt {
            Debt::Unwritten => self.unwritten,
            Debt::Compaction => self.compaction_lag().min(self.observed.appended.saturating_sub(self.blocked_until)),
            Debt::Waste => self.observed.waste.min(self.observed.appended.saturating_sub(self.waste_since)),
            Debt::Log => self.log,
        }
    }

    pub fn limit(&self, debt: Debt) -> u64 {
        let Observation { in_use, free, .. } = self.observed;
        // `scaled` leaves a limit unchanged, except in a simulation, where it shrinks the limit so that small loads reach it.
        let bounded = |room: u64| (in_use / 2).max(scaled(LIMIT_BYTES)).min(room / 2).max(scaled(LIMIT_BYTES_MIN));
        match debt {
            Debt::Unwritten if self.is_following => 2 * self.unwritten_limit,
            Debt::Unwritten => self.unwritten_limit,
            Debt::Compaction => bounded(free.min(self.quota.unwrap_or(u64::MAX))),
            Debt::Waste => bounded(free),
            Debt::Log => scaled(LOG_LIMIT_BYTES),
        }
    }

    pub fn pressure(&self) -> f64 {
        Debt::ALL.into_iter().map(|debt| self.debt(debt) as f64 / self.limit(debt) as f64).fold(0.0, f64::max)
    }

    /// The part of its time for which the background writer may run while clients write.
    pub fn share(&self) -> f64 {
        SHARE_MIN + (SHARE_MAX - SHARE_MIN) * position(self.pressure(), SHARE_PRESSURES)
    }

    /// The bytes a second that writers are limited to, if any.
    pub fn write_rate(&self) -> Option<f64> {
        let pressure = self.pressure();
        // The rate falls exponentially between the two pressures.
        let (fastest, slowest) = RATES;
        (pressure > RATE_PRESSURES.0).then(|| fastest * (slowest / fastest).powf(position(pressure, RATE_PRESSURES)))
    }

    /// Admits a write of `bytes`, or returns how long the caller has to wait at the present rate before it asks again.
    pub fn admit(&mut self, now: Duration, bytes: u64) -> Result<(), Duration> {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.paid_at, now));
        // If the previous call was told to wait, add the time that it has actually waited to the total.
        self.delayed += elapsed.min(std::mem::take(&mut self.delay));

        let Some(rate) = self.write_rate() else {
            self.owed = 0.0;
            return Ok(());
        };

        // A leaky bucket: the owed bytes drain at the rate, and a write waits until those of its predecessors have drained.
        self.owed = (self.owed - rate * elapsed.as_secs_f64()).max(0.0);
        let delay = Duration::from_secs_f64(self.owed / rate);
        if delay >= DELAY_MIN {
            self.delay = delay;
            return Err(delay);
        }

        self.owed += bytes.min(CHARGE_BYTES_MAX) as f64;
        Ok(())
    }

    /// The total time that writes have waited.
    pub fn delayed(&self) -> Duration {
        self.delayed
    }

    /// Checks a request that would bring the bytes in use to `needed`.
    ///
    /// Beyond the quota the result is `Exceeded`, unless a compaction is running. The compaction may free enough space, so the request is
    /// then admitted (`Available`). It has to be retried (`Pending`) if that looks unlikely: the previous compaction has left more than the
    /// quota in use, or the overdraft is used up.
    pub fn check_quota(&self, needed: u64, is_compacting: bool) -> Quota {
        match self.quota {
            Some(quota) if needed > quota && !is_compacting => Quota::Exceeded,
            Some(quota) if needed > quota && (self.kept > quota || needed - quota > overdraft(quota)) => Quota::Pending,
            _ => Quota::Available,
        }
    }

    /// While a read blocks a compaction, the bytes written since the oldest unfinished compaction was requested; otherwise 0. Without that
    /// read, the compaction might have freed as many.
    pub fn blocked_bytes(&self) -> u64 {
        if self.observed.is_blocked { self.compaction_lag() } else { 0 }
    }

    /// Whether reads have blocked a compaction for so long that they should now run unthrottled.
    pub fn must_hurry_reads(&self) -> bool {
        self.blocked_bytes() > self.limit(Debt::Compaction)
    }

    /// Whether the reads that block a compaction must fail, because writes would soon be refused otherwise: the reads already have to
    /// hurry, and either more than half of the overdraft is used, or the disk is nearly full.
    pub fn must_abort_reads(&self) -> bool {
        let Observation { in_use, free, .. } = self.observed;
        let is_overdrawn = self.quota.is_some_and(|quota| in_use > quota.saturating_add(overdraft(quota) / 2));
        self.must_hurry_reads() && (is_overdrawn || free < scaled(LIMIT_BYTES))
    }

    /// The bytes that were written since the oldest unfinished compaction was requested.
    fn compaction_lag(&self) -> u64 {
        self.compactions.front().map_or(0, |(_, appended)| self.observed.appended.saturating_sub(*appended))
    }
}

/// The bytes that one step may copy at a share.
pub(super) fn step_bytes(share: f64) -> usize {
    (STEP_BYTES.0 + (STEP_BYTES.1 - STEP_BYTES.0) * position(share, (SHARE_MIN, SHARE_MAX))) as usize
}

fn overdraft(quota: u64) -> u64 {
    quota.max(scaled(OVERDRAFT_BYTES_MIN))
}

/// The position of a value between two bounds, from 0 to 1.
fn position(value: f64, (low, high): (f64, f64)) -> f64 {
    ((value - low) / (high - low)).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests;
