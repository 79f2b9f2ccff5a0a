//! Tracks how long [long entries](super::apply), which touch many keys or watches, keep this member busy. Every member spends about as long
//! on applying such an entry, and then on writing its changes. So a leader that lags for that reason gains nothing by a handover.
//!
//! # Caveats
//! - An entry that is long because of this member's watches counts too, although the other members do not have that work.

use std::ops::Range;
use std::time::Duration;

/// Writing an entry's changes may take this many times as long as applying it.
const WRITE_FACTOR: u32 = 2;

#[derive(Clone, Debug, Default)]
pub(crate) struct LongEntryTimes {
    /// When the entry that is being applied began.
    running_since: Option<Duration>,
    /// The estimated time by which the changes of all finished entries are written.
    written_by: Duration,
    /// How long it took to apply the entry that determines `written_by`.
    took: Duration,
}

impl LongEntryTimes {
    pub fn begin(&mut self, now: Duration) {
        self.running_since = Some(now);
    }

    pub fn end(&mut self, now: Duration) {
        let took = self.running_since.take().map_or(Duration::ZERO, |began| now.saturating_sub(began));
        let written_by = now + WRITE_FACTOR * took;
        if written_by > self.written_by {
            self.took = took;
            self.written_by = written_by;
        }
    }

    /// Whether a long entry keeps this member busy: it is being applied, or its changes may not be written yet. An entry counts only if the
    /// time spent on applying it is within `durations`: a quicker entry causes no lag, and a slower one suggests that the disk hangs.
    pub fn is_busy(&self, now: Duration, durations: Range<Duration>) -> bool {
        let is_applying = self.running_since.is_some_and(|began| durations.contains(&now.saturating_sub(began)));
        is_applying || (durations.contains(&self.took) && now < self.written_by)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn slow_entry_counts_until_its_changes_may_be_written() {
        let mut times = LongEntryTimes::default();
        times.begin(at(100));
        assert!(times.is_busy(at(103), at(2)..at(20)));

        times.end(at(104));
        times.begin(at(105));
        times.end(at(105));
        assert_eq!([111, 112].map(|now| times.is_busy(at(now), at(2)..at(20))), [true, false]);
    }

    #[test]
    fn quick_or_hung_entry_does_not_count() {
        let mut times = LongEntryTimes::default();
        times.begin(at(100));
        assert_eq!([101, 120].map(|now| times.is_busy(at(now), at(2)..at(20))), [false, false]);

        times.end(at(101));
        assert!(!times.is_busy(at(102), at(2)..at(20)));
    }
}
