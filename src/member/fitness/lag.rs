//! Measures how long committed entries wait until this member applies them.
//!
//! The detector picks the newest committed entry, counts the polls until it is applied, and picks the next. Like a
//! [stall](super::stall), the lag does not grow while the process is paused.

use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LagDetector {
    /// The index of the picked entry, and how long it has waited so far.
    target: u64,
    waited: Duration,
    /// The wait for the previous target. Without it, a member that advances but stays far behind would seem up to date whenever a new
    /// target is picked.
    previous: Duration,
}

impl LagDetector {
    /// Records a poll. `committed` is the newest index that any member is known to have committed.
    pub fn poll(&mut self, applied: u64, committed: u64, period: Duration) {
        if applied >= committed {
            *self = LagDetector::default();
        } else if applied >= self.target {
            *self = LagDetector { target: committed, waited: Duration::ZERO, previous: self.waited };
        } else {
            self.waited += period;
        }
    }

    pub fn lag(&self) -> Duration {
        self.waited.max(self.previous)
    }

    /// The index that this member is waiting to apply; 0 if it is current.
    pub fn target(&self) -> u64 {
        self.target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls once a second, and returns the lag in seconds after each poll.
    fn lags(polls: impl IntoIterator<Item = (u64, u64)>) -> Vec<u64> {
        let mut detector = LagDetector::default();
        let poll = |(applied, committed)| {
            detector.poll(applied, committed, Duration::from_secs(1));
            detector.lag().as_secs()
        };
        polls.into_iter().map(poll).collect()
    }

    #[test]
    fn busy_member_that_keeps_up_has_no_lag() {
        assert_eq!(lags((0..5).map(|second| (1000 * second, 1000 * second + 900))), [0; 5]);
    }

    #[test]
    fn one_missing_entry_counts_until_it_is_applied() {
        assert_eq!(lags([(7, 7), (7, 8), (7, 8), (7, 8), (8, 8)]), [0, 0, 1, 2, 0]);
    }

    #[test]
    fn steady_lag_does_not_flap() {
        assert_eq!(lags((0..10).map(|second| (second, second + 4))), [0, 1, 2, 3, 3, 3, 3, 3, 3, 3]);
    }

    #[test]
    fn lag_ends_under_load() {
        assert_eq!(lags([(0, 10), (0, 20), (0, 30), (39, 40), (49, 50)]), [0, 1, 2, 2, 0]);
    }
}
