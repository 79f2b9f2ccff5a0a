//! The times at which recurring work is due: a [`Timetable`] for scheduled jobs such as backups, and common times for the polls of clients.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use croner::Cron;

use crate::util::unix_time;

/// Idle clients align their polls to wall-clock multiples of this interval. A server then wakes up once for many polls, and confirms their
/// linearizable reads together.
pub(crate) const POLL_SLOT: Duration = Duration::from_millis(500);

/// The time until the next multiple of [`POLL_SLOT`].
pub(crate) fn until_poll_slot() -> Duration {
    until_multiple(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(), POLL_SLOT)
}

/// The time from `elapsed` to the next greater multiple of `period`.
pub(crate) fn until_multiple(elapsed: Duration, period: Duration) -> Duration {
    let past = elapsed.as_nanos().checked_rem(period.as_nanos()).unwrap_or(0);
    period.saturating_sub(Duration::from_nanos(u64::try_from(past).unwrap_or(u64::MAX)))
}

#[derive(Clone, Debug)]
pub(crate) enum Timetable {
    /// A cron expression, in UTC.
    Cron(Box<Cron>),
    /// Every multiple of this many seconds since the Unix epoch, so that the times are the same across restarts and on all nodes.
    Every(u64),
}

impl Timetable {
    /// The first time after `after`, if any.
    pub fn next(&self, after: SystemTime) -> Option<SystemTime> {
        match self {
            Timetable::Cron(cron) => cron.find_next_occurrence(&DateTime::<Utc>::from(after), false).ok().map(SystemTime::from),
            Timetable::Every(seconds) => {
                let passed = after.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs().checked_div(*seconds)?;
                unix_time::from_secs((passed + 1).checked_mul(*seconds)?)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_of_different_periods_coincide() {
        let next =
            |elapsed, period| elapsed + until_multiple(Duration::from_millis(elapsed), Duration::from_millis(period)).as_millis() as u64;
        assert_eq!([next(901, 100), next(630, 500), next(0, 1000)], [1000; 3]);
        // The current tick and missed ticks are skipped.
        assert_eq!([next(1000, 100), next(1750, 100)], [1100, 1800]);
    }
}
