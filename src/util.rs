//! Small helpers that know nothing of the store.

pub(crate) mod environment;
pub(crate) mod log_limiter;
pub(crate) mod sync;
pub(crate) mod throttle;
