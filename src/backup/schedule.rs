//! The backup schedule: a timetable, a random delay, and retries.
//!
//! ```text
//! schedule "0 */12 * * *"    next(10:00) = 12:00    next(12:00) = 24:00    plus a random delay up to the jitter
//! ```
//!
//! If a scheduled time has passed since the newest backup, for example while the process was down, the missed backup is made late. A failed
//! backup is retried with backoff. A retry that would fall after the next scheduled time is dropped.

use std::time::{Duration, SystemTime};

use crate::runtime::environment;
use crate::util::backoff::Backoff;
use crate::util::timetable::Timetable;

/// Maximum sleep before the clock is read again, because the clock may be adjusted or the machine suspended.
const SLEEP_MAX: Duration = Duration::from_secs(30);

/// The first and the longest delay before a failed backup is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15 * 60);

/// How long a cluster without any backup runs before it makes one, unless a scheduled time comes first. A new cluster is usually being
/// filled meanwhile.
const FIRST_BACKUP_DELAY: Duration = Duration::from_secs(5 * 60);

/// When backups are due.
#[derive(Debug)]
pub(super) struct Schedule {
    timetable: Timetable,
    jitter: Duration,
    retries: Backoff,
}

/// The next attempt at a backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub due: SystemTime,
    pub is_retry: bool,
}

impl Schedule {
    pub fn new(timetable: Timetable, jitter: Duration) -> Self {
        Schedule { timetable, jitter, retries: Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX) }
    }

    /// The first attempt after `after`: a retry if the previous attempt `has_failed` and the retry comes before the next scheduled time,
    /// and otherwise the scheduled backup. `None` if there is neither.
    pub fn next(&mut self, after: SystemTime, has_failed: bool) -> Option<Attempt> {
        let scheduled = self.timetable.next(after);
        if has_failed {
            let due = after + self.retries.next_delay();
            if scheduled.is_none_or(|scheduled| due < scheduled) {
                return Some(Attempt { due, is_retry: true });
            }
        } else {
            self.retries.reset();
        }
        Some(Attempt { due: scheduled? + self.delay(), is_retry: false })
    }

    /// When to make up for a missed backup, given the time of the `newest` one; `None` if none was missed. If there is no backup yet, the
    /// first is due after [`FIRST_BACKUP_DELAY`].
    pub fn make_up(&self, newest: Option<SystemTime>, now: SystemTime) -> Option<SystemTime> {
        let Some(newest) = newest else { return Some(now + FIRST_BACKUP_DELAY) };
        // The missed time may be so recent that its random delay has not passed yet.
        let missed = self.timetable.next(newest)?;
        (missed <= now).then(|| now.max(missed + self.delay()))
    }

    /// A random delay below the jitter.
    fn delay(&self) -> Duration {
        let jitter = u64::try_from(self.jitter.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(environment::random().checked_rem(jitter).unwrap_or(0))
    }
}

/// Sleeps until the system clock reaches `due`.
///
/// # Errors
/// Returns the current time as the error if the clock was set back during the sleep.
pub(super) async fn sleep_until(due: SystemTime) -> Result<(), SystemTime> {
    let mut before = environment::now();
    loop {
        let now = environment::now();
        let Some(pause) = next_sleep(before, now, due)? else { return Ok(()) };
        before = now;
        tokio::time::sleep(pause).await;
    }
}

/// How long to sleep before the clock is read again; `None` once `due` is reached. Fails with `now` if that is earlier than `before`, the
/// previous reading.
fn next_sleep(before: SystemTime, now: SystemTime, due: SystemTime) -> Result<Option<Duration>, SystemTime> {
    if now < before {
        return Err(now);
    }
    Ok(due.duration_since(now).ok().filter(|left| !left.is_zero()).map(|left| left.min(SLEEP_MAX)))
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, Utc};

    use super::*;
    use crate::config::BackupConfig;

    fn timetable(text: &str) -> Timetable {
        BackupConfig { schedule: Some(text.into()), ..BackupConfig::new("dir") }.timetable().unwrap().unwrap()
    }

    fn at(text: &str) -> SystemTime {
        DateTime::parse_from_rfc3339(text).unwrap().with_timezone(&Utc).into()
    }

    fn next(cron: &str, after: &str) -> Option<SystemTime> {
        Schedule::new(timetable(cron), Duration::ZERO).next(at(after), false).map(|attempt| attempt.due)
    }

    #[test]
    fn next_returns_first_later_time() {
        for (cron, after, due) in [
            ("0 */12 * * *", "2026-11-23T10:00:00Z", "2026-11-23T12:00:00Z"),
            ("0 */12 * * *", "2026-11-23T12:00:00Z", "2026-11-24T00:00:00Z"),
            ("0 */12 * * *", "2026-11-23T12:00:00.001Z", "2026-11-24T00:00:00Z"),
            ("*/5 * * * * *", "2026-11-23T12:00:03.2Z", "2026-11-23T12:00:05Z"),
            ("30 2 29 2 *", "2026-11-23T12:00:00Z", "2028-02-29T02:30:00Z"),
            ("0 0 * * SUN", "2026-11-23T12:00:00Z", "2026-11-29T00:00:00Z"),
            ("0/15 * * * *", "2026-11-23T12:16:00Z", "2026-11-23T12:30:00Z"),
            ("@every 1h", "2026-11-23T12:00:00Z", "2026-11-23T13:00:00Z"),
            ("@every 1h30m", "2026-11-23T12:10:00Z", "2026-11-23T13:30:00Z"),
            ("@daily", "2026-12-31T12:00:00Z", "2027-01-01T00:00:00Z"),
        ] {
            assert_eq!(next(cron, after), Some(at(due)), "{cron} after {after}");
        }
        assert_eq!(next("0 0 30 2 *", "2026-11-23T12:00:00Z"), None);
    }

    #[test]
    fn retries_back_off_until_the_next_scheduled_time() {
        let mut schedule = Schedule::new(timetable("@hourly"), Duration::ZERO);
        let mut now = at("2026-11-23T12:00:00Z");
        let mut delays = Vec::new();
        while let Some(Attempt { due, is_retry: true }) = schedule.next(now, true) {
            delays.push(due.duration_since(now).unwrap().as_secs());
            now = due;
        }
        assert_eq!(delays, [5, 10, 20, 40, 80, 160, 320, 640, 900, 900]);
        let next_hour = at("2026-11-23T13:00:00Z");
        assert_eq!(schedule.next(now, true), Some(Attempt { due: next_hour, is_retry: false }));
        // A success starts the delays again.
        assert_eq!(schedule.next(now, false), Some(Attempt { due: next_hour, is_retry: false }));
        assert_eq!(schedule.next(next_hour, true), Some(Attempt { due: next_hour + RETRY_DELAY, is_retry: true }));
    }

    #[test]
    fn backup_is_due_by_age() {
        let schedule = Schedule::new(timetable("@daily"), Duration::from_secs(5));
        let now = at("2026-11-23T12:00:00Z");
        assert_eq!(schedule.make_up(Some(at("2026-11-23T00:00:03Z")), now), None);
        assert_eq!(schedule.make_up(Some(at("2026-11-22T23:59:00Z")), now), Some(now));
        assert_eq!(schedule.make_up(None, now), Some(now + FIRST_BACKUP_DELAY));
    }

    #[test]
    fn delay_is_below_jitter() {
        let cron = timetable("@daily");
        assert_eq!(Schedule::new(cron.clone(), Duration::ZERO).delay(), Duration::ZERO);
        let schedule = Schedule::new(cron, Duration::from_secs(5));
        let delays: std::collections::BTreeSet<Duration> = (0..100).map(|_| schedule.delay()).collect();
        assert!(delays.len() > 50 && delays.last() < Some(&Duration::from_secs(5)));
    }

    #[test]
    fn detects_clock_set_back() {
        let before = at("2027-11-23T12:00:00Z");
        let due = at("2027-11-24T00:00:00Z");
        let second = Duration::from_secs(1);
        assert_eq!(next_sleep(before, at("2026-11-23T12:00:00Z"), due), Err(at("2026-11-23T12:00:00Z")));
        assert_eq!(next_sleep(before, before, due), Ok(Some(SLEEP_MAX)));
        assert_eq!(next_sleep(before, due - second, due), Ok(Some(second)));
        assert_eq!((next_sleep(before, due, due), next_sleep(before, due + second, due)), (Ok(None), Ok(None)));
    }

    #[tokio::test]
    async fn sleep_until_past_time_returns_immediately() {
        sleep_until(SystemTime::now() - Duration::from_secs(5)).await.unwrap();
        let due = SystemTime::now() + Duration::from_millis(50);
        sleep_until(due).await.unwrap();
        assert!(SystemTime::now() >= due);
    }
}
