//! Throttling of background work, so that requests are not starved of CPU.
//!
//! The scheduler lets a busy thread run for several milliseconds before a newly woken thread gets its turn. When every CPU is busy, a put
//! would wait that long for the thread that acknowledges it. So work inside [`throttled`] gets only a *share* of the time: it runs for a
//! short *burst*, and then pauses at its next call of [`yield_if_throttled`]. Outside [`throttled`], and on other threads, that call does
//! nothing.
//!
//! ```text
//! throttled(SHARE_MIN, || for block in blocks { pack(block); yield_if_throttled() })
//! |-0.2 ms-|.....|-0.2 ms-|.....|-0.25 ms-|.....        a CPU is held for at most one burst plus one block
//! ```
//!
//! On a busy host, a thread that has paused may wait for a CPU much longer than it asked to sleep. The next burst is then longer by the
//! same factor, so that the work still gets its share of the time. No thread lowers its scheduling priority, because other processes could
//! then starve it.
//!
//! An [`IdleDetector`] tells background work whether clients have been active recently, so that it can run faster while they are not.
//!
//! # Invariants
//! - No pause happens while holding a lock that a request may wait for. A paused thread may hold only two kinds of lock:
//!   - a lock that only the writers of the storage use;
//!   - a read lock, if no other thread takes the matching write lock.
//!
//! # Measurements
//! The load was 2000 puts/s on two cores, while a million revisions were compacted. Without throttling, the background writer held a core
//! for up to 6.5 ms at a time. The log thread waited 1.3 ms (p99) for a core. Put p99 was 4.4 ms, against 0.8 ms at rest; the disk was
//! nearly idle.

use std::cell::Cell;
use std::cmp::Ordering;
use std::time::{Duration, Instant};

/// The share of the time for work that yields to clients.
pub(crate) const SHARE_MIN: f64 = 1.0 / 3.0;
/// The share of the time for work that pauses only to let waiting threads take a lock.
pub(crate) const SHARE_MAX: f64 = 0.9;

/// The length of a burst: normally `BURST`, and up to `BURST_MAX` after a pause that took too long. A burst may overrun by up to the
/// longest gap between two calls of [`yield_if_throttled`].
const BURST: Duration = Duration::from_micros(200);
const BURST_MAX: Duration = Duration::from_millis(50);

/// Comparisons between clock reads during a sort; a clock read costs more than a comparison.
const COMPARISONS_PER_CHECK: u32 = 4096;

/// How long the observed number must stay unchanged before an [`IdleDetector`] reports idleness.
const IDLE_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
struct Burst {
    /// The share of the time for which the work may run.
    share: f64,
    end: Instant,
}

thread_local! {
    /// The current burst of this thread; `None` if its work is not throttled.
    static CURRENT: Cell<Option<Burst>> = const { Cell::new(None) };
}

/// Runs `work` for a `share` of the time, by pausing in [`yield_if_throttled`]. With a share of 1 it never pauses. A share below
/// [`SHARE_MIN`] is raised to that minimum.
pub(crate) fn throttled<T>(share: f64, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Burst>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }
    let _restore = Restore(CURRENT.replace((share < 1.0).then(|| Burst { share: share.max(SHARE_MIN), end: Instant::now() + BURST })));
    work()
}

/// Pauses if the current work is [`throttled`] and its burst is over.
pub(crate) fn yield_if_throttled() {
    let Some(Burst { share, end }) = CURRENT.get() else { return };
    let paused = Instant::now();
    if paused >= end {
        std::thread::sleep(BURST.mul_f64((1.0 - share) / share));
        let resumed = Instant::now();
        CURRENT.set(Some(Burst { share, end: resumed + burst_after(resumed - paused, share) }));
    }
}

/// The length of the burst after a pause of this length.
fn burst_after(pause: Duration, share: f64) -> Duration {
    pause.mul_f64(share / (1.0 - share)).clamp(BURST, BURST_MAX)
}

/// Sorts with the pauses of [`yield_if_throttled`], because a sort can be long: a million items take 30 ms.
pub(crate) fn sort_yielding<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let mut compared = 0_u32;
    items.sort_unstable_by(|a, b| {
        compared = compared.wrapping_add(1);
        if compared.is_multiple_of(COMPARISONS_PER_CHECK) {
            yield_if_throttled();
        }
        compare(a, b)
    });
}

/// Detects recent activity from changes to a number, such as a revision.
#[derive(Default)]
pub(crate) struct IdleDetector {
    number: Option<i64>,
    changed: Option<Duration>,
}

impl IdleDetector {
    /// Compares `number` with its previous value. Returns whether a change was seen within the last [`IDLE_AFTER`]. The first call sees no
    /// change.
    pub fn is_recent(&mut self, now: Duration, number: i64) -> bool {
        if self.number.replace(number).is_some_and(|before| before != number) {
            self.changed = Some(now);
        }
        self.changed.is_some_and(|changed| now.saturating_sub(changed) < IDLE_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether `work` pauses when it starts at the end of a burst.
    fn pauses(share: f64, work: impl FnOnce()) -> bool {
        throttled(share, || {
            let burst = CURRENT.get();
            std::thread::sleep(BURST);
            work();
            CURRENT.get() != burst
        })
    }

    #[test]
    fn only_throttled_work_pauses() {
        assert!(pauses(SHARE_MIN, yield_if_throttled));
        assert!(!pauses(1.0, yield_if_throttled));
        assert!(!pauses(SHARE_MIN, || throttled(1.0, yield_if_throttled)));
        assert_eq!(CURRENT.get(), None);
    }

    #[test]
    fn long_pause_is_followed_by_a_long_burst() {
        let bursts = [0, 2, 6, 10_000].map(|ms| burst_after(Duration::from_millis(ms), 0.2));
        assert_eq!(bursts, [BURST, Duration::from_micros(500), Duration::from_micros(1500), BURST_MAX]);
    }

    #[test]
    fn long_sort_pauses() {
        let mut numbers: Vec<u32> = (0..10_000).map(|n| n * 7919 % 10_000).collect();
        assert!(pauses(SHARE_MIN, || sort_yielding(&mut numbers, Ord::cmp)));
        assert!(numbers.into_iter().eq(0..10_000));
    }

    #[test]
    fn activity_expires_after_idle_second() {
        let mut activity = IdleDetector::default();
        let at = Duration::from_millis;
        let samples = [(100, 7), (200, 7), (300, 8), (400, 9), (1399, 9), (1400, 9), (2000, 10)];
        assert_eq!(samples.map(|(ms, number)| activity.is_recent(at(ms), number)), [false, false, true, true, true, false, true]);
    }

    #[test]
    fn throttling_ends_with_a_panic() {
        let panicked = std::panic::catch_unwind(|| throttled(SHARE_MIN, || std::panic::resume_unwind(Box::new(()))));
        assert!(panicked.is_err());
        assert_eq!(CURRENT.get(), None);
    }
}
