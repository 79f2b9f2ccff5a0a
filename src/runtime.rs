//! Threads, tasks, randomness and the clock: those of the host, or of a simulation.

pub(crate) mod environment;
pub(crate) mod executor;
pub(crate) mod relay;
pub(crate) mod tasks;
pub(crate) mod threads;
pub(crate) mod throttle;
