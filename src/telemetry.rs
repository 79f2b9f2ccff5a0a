//! A member's reports about itself, for operators and monitoring systems.
//!
//! | module | job |
//! |---|---|
//! | [`status`] | the health model: one snapshot, the problems that follow from it, and the status page |
//! | [`metrics`] | Prometheus metrics, with etcd's names |
//! | [`sampler`] | the load by client, method and prefix, for `quorate top` |
//! | [`heavy_hitters`], [`key_names`] | bounded tables of the largest items, and short names for their keys |
//! | [`expiry`] | the remaining life of certificates |
//! | [`spans`] | the tracing spans of requests |

pub(crate) mod expiry;
pub(crate) mod heavy_hitters;
pub(crate) mod key_names;
pub mod metrics;
pub(crate) mod sampler;
pub mod spans;
pub(crate) mod status;
