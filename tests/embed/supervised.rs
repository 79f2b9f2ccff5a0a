//! Checks that supervised nodes need no operator: one cluster for life, changes of role, placement, and TLS from a token.
//!
//! ```text
//! cargo test --test supervised                           nodes in this process, on loopback
//! cargo test --test supervised -- --include-ignored      also `quorate embed` processes in network namespaces; needs root and iproute2
//! ```
//!
//! `QUORATE_BIN` names another binary for those processes. Dozens of unoptimised ones overload a small machine.

mod chaos;
mod fleet;
mod life;
mod loopback;
mod placement;
mod roles;
mod tls;
