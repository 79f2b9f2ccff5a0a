//! Checks that supervised nodes need no operator: one cluster for life, changes of role, placement, and TLS from a token.
//!
//! ```text
//! cargo test --test supervised                           nodes in this process, on loopback
//! cargo test --test supervised -- --include-ignored      also `quorate embed` processes in network namespaces; needs root and iproute2
//! ```
//!
//! `QUORATE_BIN` names another binary for those processes. Dozens of unoptimised ones overload a small machine.
#![forbid(unsafe_code)]

mod chaos;
mod fleet;
mod life;
mod loopback;
#[path = "../common/nodes.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod nodes;
mod placement;
#[path = "../common/ports.rs"]
mod ports;
mod roles;
mod tls;
