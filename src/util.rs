//! Small helpers that do not depend on the store.

pub(crate) mod backoff;
pub(crate) mod checksum;
pub(crate) mod connection_slots;
pub(crate) mod environment;
pub(crate) mod executor;
#[cfg(test)]
pub(crate) mod golden;
pub(crate) mod heavy_hitters;
pub(crate) mod key_names;
pub(crate) mod listening;
pub(crate) mod log_limiter;
pub(crate) mod member_ids;
pub(crate) mod memory;
pub(crate) mod pressure;
pub(crate) mod progress;
pub(crate) mod relay;
pub(crate) mod setters;
pub(crate) mod shortage;
pub(crate) mod silence;
pub(crate) mod stopwatch;
pub(crate) mod sync;
pub(crate) mod tasks;
pub(crate) mod threads;
pub(crate) mod throttle;
pub(crate) mod timetable;
pub(crate) mod unix_time;
