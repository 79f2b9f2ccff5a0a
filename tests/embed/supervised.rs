//! Checks that supervised nodes need no operator: they stay in one cluster, change roles, place servers, and set up TLS from a token.
//!
//! ```text
//! cargo full --test embed supervised::                        nodes in this process, on loopback
//! cargo test --test embed supervised:: -- --include-ignored   also `quorate embed` processes in network namespaces
//! ```
//!
//! The namespace tests need root and iproute2. They start dozens of processes, which overload a small machine if the binary is unoptimised;
//! `QUORATE_BIN` selects another binary.

mod chaos;
mod continuity;
mod copies;
mod directories;
mod disks;
mod divergence;
mod fleet;
mod life;
mod loopback;
mod machines;
mod maintenance;
mod names;
mod placement;
mod recovery;
mod roles;
pub mod self_restore;
mod stores;
mod tls;
