//! Small helpers that do not depend on the store.

pub(crate) mod backoff;
pub(crate) mod environment;
pub(crate) mod listening;
pub(crate) mod log_limiter;
pub(crate) mod progress;
pub(crate) mod setters;
pub(crate) mod sync;
pub(crate) mod throttle;
pub(crate) mod timetable;
