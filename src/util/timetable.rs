//! The times at which a recurring job is due.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, Utc};
use croner::Cron;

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
