//! Small helpers that do not depend on the store.

pub(crate) mod backoff;
pub(crate) mod checksum;
#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod listening;
pub(crate) mod log_limiter;
pub(crate) mod member_ids;
pub(crate) mod progress;
pub(crate) mod setters;
pub(crate) mod shortage;
pub(crate) mod silence;
pub(crate) mod small_file;
pub(crate) mod spelling;
pub(crate) mod stopwatch;
pub(crate) mod sync;
pub(crate) mod timetable;
pub(crate) mod unix_time;
