//! Detection of work that makes no progress.
//!
//! Stalls are measured by counting polls instead of reading a clock, so that a pause of the whole process is not mistaken for a disk stall.

use std::time::Duration;

/// After a stall ends, its remembered duration shrinks by the elapsed time divided by this value, so a long stall is remembered for longer.
const DECAY: u32 = 4;

/// The maximum remembered stall, in election timeouts. It ensures that a member is fit again within 20 election timeouts after its disk
/// recovers.
const REMEMBERED_TIMEOUTS_MAX: u32 = 5;

/// The number of election timeouts for which a wait counts as the disk's present latency.
const LATENCY_TIMEOUTS: u32 = 2;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StallDetector {
    /// Where the work was waiting at the last poll, and for how long it has been waiting there.
    position: Option<u64>,
    current: Duration,
    /// The longest recent wait, which [decays](DECAY) slowly. It keeps a member unfit for a while after a stall.
    remembered: Duration,
    /// The longest wait of the last [`LATENCY_TIMEOUTS`], and the time since it ended. It extends the election timeout.
    latency: Duration,
    latency_age: Duration,
}

impl StallDetector {
    /// Records a poll. `position` is a counter that changes whenever the work makes progress, or `None` if there is no work. `period` is
    /// the time since the previous poll.
    pub fn poll(&mut self, position: Option<u64>, period: Duration, election_timeout: Duration) {
        self.current = if position.is_some() && position == self.position { self.current + period } else { Duration::ZERO };
        self.remembered = self.remembered.saturating_sub(period / DECAY).max(self.current).min(REMEMBERED_TIMEOUTS_MAX * election_timeout);
        self.position = position;

        self.latency_age += period;
        if self.current >= self.latency || self.latency_age > LATENCY_TIMEOUTS * election_timeout {
            self.latency = self.current;
            self.latency_age = Duration::ZERO;
        }
    }

    /// How long the work has been waiting at its position.
    pub fn current(&self) -> Duration {
        self.current
    }

    /// The duration of the current wait, or of one that has just ended.
    pub fn latency(&self) -> Duration {
        self.latency
    }

    /// The duration of the current stall or of a remembered earlier stall, whichever is longer.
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
    fn past_stall_is_soon_no_latency() {
        let mut disk = StallDetector::default();
        poll_all(&mut disk, [Some(7); 61]);
        poll_all(&mut disk, [None; 20]);
        assert_eq!(disk.latency(), 6 * TIMEOUT);
        assert_eq!(poll_all(&mut disk, [None]), (0, 4475));
        assert_eq!(disk.latency(), Duration::ZERO);
    }

    #[test]
    fn equally_long_wait_renews_the_latency() {
        let mut disk = StallDetector::default();
        poll_all(&mut disk, [Some(7); 11]);
        poll_all(&mut disk, [Some(8); 11]);
        poll_all(&mut disk, [None; 20]);
        assert_eq!(disk.latency(), TIMEOUT);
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
