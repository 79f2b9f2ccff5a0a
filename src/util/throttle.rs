//! Throttling of background work, so that requests are not starved of CPU.
//!
//! The scheduler lets a busy thread run for several milliseconds before a newly woken thread gets its turn. When every CPU is busy, a put
//! would wait that long for the thread that acknowledges it. So work inside [`throttled`] pauses after each [`BURST`], wherever it calls
//! [`yield_if_throttled`]. Outside [`throttled`], and on other threads, that call does nothing.
//!
//! ```text
//! throttled(true, || for block in blocks { pack(block); yield_if_throttled() })
//! |-0.2 ms-|.....|-0.2 ms-|.....|-0.25 ms-|.....        a CPU is held for at most one burst plus one block
//! ```
//!
//! # Invariants
//! - No pause happens while holding a lock that a request may wait for. A paused thread may hold only locks that storage writers alone use,
//!   or read locks on which no other thread takes the write lock.
//!
//! # Measurements
//! Without throttling, at 2000 puts/s on two cores while a million revisions were compacted, the background writer held a core for up to
//! 6.5 ms at a time, and the log thread waited 1.3 ms (p99) for a core. Put p99 was 4.4 ms, against 0.8 ms at rest; the disk was nearly
//! idle.

use std::cell::Cell;
use std::cmp::Ordering;
use std::time::{Duration, Instant};

/// How long throttled work runs between pauses. A burst may overrun by up to the longest gap between two calls of [`yield_if_throttled`].
const BURST: Duration = Duration::from_micros(200);

/// The length of a pause: twice a burst.
pub(crate) const PAUSE: Duration = Duration::from_micros(400);

/// Comparisons between clock reads during a sort; a clock read costs more than a comparison.
const COMPARISONS_PER_CHECK: u32 = 4096;

/// How long the observed number must stay unchanged before an [`Activity`] counts as idle.
const IDLE_AFTER: Duration = Duration::from_secs(1);

thread_local! {
    /// When the current burst of this thread began; `None` if its work is not throttled.
    static BURST_START: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `work`, pausing in [`yield_if_throttled`] only if `throttle` is true.
pub(crate) fn throttled<T>(throttle: bool, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Instant>);
    impl Drop for Restore {
        fn drop(&mut self) {
            BURST_START.set(self.0);
        }
    }
    let _restore = Restore(BURST_START.replace(throttle.then(Instant::now)));
    work()
}

/// Whether the current work is [`throttled`].
pub(crate) fn is_throttled() -> bool {
    BURST_START.get().is_some()
}

/// Pauses if the current work is [`throttled`] and its burst is over.
pub(crate) fn yield_if_throttled() {
    if BURST_START.get().is_some_and(|start| start.elapsed() >= BURST) {
        std::thread::sleep(PAUSE);
        BURST_START.set(Some(Instant::now()));
    }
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
pub(crate) struct Activity {
    number: Option<i64>,
    changed: Option<Duration>,
}

impl Activity {
    /// Compares `number` with its previous value. Returns whether a change was seen within [`IDLE_AFTER`].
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

    #[test]
    fn only_throttled_work_pauses() {
        let pauses = |throttle| {
            throttled(throttle, || {
                let start = BURST_START.get();
                std::thread::sleep(BURST);
                yield_if_throttled();
                (is_throttled(), BURST_START.get() != start)
            })
        };
        assert_eq!(pauses(true), (true, true));
        assert_eq!(pauses(false), (false, false));
        assert!(throttled(true, || throttled(false, || !is_throttled()) && is_throttled()) && !is_throttled());
    }

    #[test]
    fn long_sort_pauses() {
        let mut numbers: Vec<u32> = (0..10_000).map(|n| n * 7919 % 10_000).collect();
        let has_paused = throttled(true, || {
            let start = BURST_START.get();
            std::thread::sleep(BURST);
            sort_yielding(&mut numbers, Ord::cmp);
            BURST_START.get() != start
        });
        assert!(has_paused && numbers.into_iter().eq(0..10_000));
    }

    #[test]
    fn activity_expires_after_idle_second() {
        let (mut activity, at) = (Activity::default(), Duration::from_millis);
        let samples = [(100, 7), (200, 7), (300, 8), (400, 9), (1399, 9), (1400, 9), (2000, 10)];
        assert_eq!(samples.map(|(ms, number)| activity.is_recent(at(ms), number)), [false, false, true, true, true, false, true]);
    }

    #[test]
    fn throttling_ends_with_a_panic() {
        let panicked = std::panic::catch_unwind(|| throttled(true, || std::panic::resume_unwind(Box::new(()))));
        assert!(panicked.is_err() && !is_throttled());
    }
}
