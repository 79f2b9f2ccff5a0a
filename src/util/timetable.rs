//! The times at which a recurring job is due.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use croner::Cron;

/// The polls of idle clients fall on multiples of this interval by the wall clock. A server then wakes once for many of them, and confirms
/// their linearizable reads together.
pub(crate) const POLL_SLOT: Duration = Duration::from_millis(500);

/// The time until the next multiple of [`POLL_SLOT`].
pub(crate) fn until_poll_slot() -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    POLL_SLOT - Duration::from_nanos((now.as_nanos() % POLL_SLOT.as_nanos()) as u64)
}

#[derive(Clone, Debug)]
pub(crate) enum Timetable {
    /// A cron expression, in UTC.
    Cron(Box<Cron>),
    /// Each multiple of this many seconds since 1970, so that neither a restart nor another node shifts the times.
    Every(u64),
}

impl Timetable {
    /// The first time after `after`, if any.
    pub fn next(&self, after: SystemTime) -> Option<SystemTime> {
        match self {
            Timetable::Cron(cron) => cron.find_next_occurrence(&DateTime::<Utc>::from(after), false).ok().map(SystemTime::from),
            Timetable::Every(seconds) => {
                let passed = after.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs().checked_div(*seconds)?;
                SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs((passed + 1).checked_mul(*seconds)?))
            }
        }
    }
}
