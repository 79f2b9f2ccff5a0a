//! Detection of work that makes no progress.
//!
//! A stall is counted in polls, not timed: a process that was itself paused has not waited for its disk.

use std::time::Duration;

/// A stall that has ended is forgotten at this fraction of the time that passes, so a long one is remembered for longer.
const DECAY: u32 = 4;

/// Election timeouts of a stall that are remembered, so that a member whose disk is back is fit again within 20 of them.
const REMEMBERED_TIMEOUTS_MAX: u32 = 5;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StallDetector {
    position: Option<u64>,
    current: Duration,
    remembered: Duration,
}

impl StallDetector {
    /// Takes the position at which the work waits, `None` if it is idle, `period` after the last poll.
    pub fn poll(&mut self, position: Option<u64>, period: Duration, election_timeout: Duration) {
        self.current = if position.is_some() && position == self.position { self.current + period } else { Duration::ZERO };
        self.remembered = self.remembered.saturating_sub(period / DECAY).max(self.current).min(REMEMBERED_TIMEOUTS_MAX * election_timeout);
        self.position = position;
    }

    /// How long the work has been waiting at its position.
    pub fn current(&self) -> Duration {
        self.current
    }

    /// The same, or an earlier wait that is not forgotten yet.
    pub fn recent(&self) -> Duration {
        self.current.max(self.remembered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_millis(100);
    const TIMEOUT: Duration = Duration::from_secs(1);

    fn poll_all(detector: &mut StallDetector, positions: impl IntoIterator<Item = Option<u64>>) -> (u128, u128) {
        positions.into_iter().for_each(|position| detector.poll(position, PERIOD, TIMEOUT));
        (detector.current().as_millis(), detector.recent().as_millis())
    }

    #[test]
    fn busy_or_idle_disk_has_not_stalled() {
        let mut disk = StallDetector::default();
        assert_eq!(poll_all(&mut disk, (0..100).map(Some)), (0, 0));
        assert_eq!(poll_all(&mut disk, [None; 100]), (0, 0));
    }

    #[test]
    fn stall_is_forgotten_gradually() {
        let mut disk = StallDetector::default();
        assert_eq!(poll_all(&mut disk, [Some(7); 11]), (1000, 1000));
        assert_eq!(poll_all(&mut disk, [Some(8), None, Some(8), None]), (0, 900));
        assert_eq!(poll_all(&mut disk, [Some(9); 601]), (60_000, 60_000));
        assert_eq!(poll_all(&mut disk, [None; 201]), (0, 0));
    }
}
