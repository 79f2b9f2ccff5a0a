//! Checks that supervised nodes need no operator: they stay in one cluster, change roles, place servers, and set up TLS from a token.
//!
//! ```text
//! cargo test --test embed supervised:: -- --ignored
//! ```
//!
//! Some tests run nodes in this process, on loopback. The others run `quorate embed` in network namespaces, and need root and iproute2.
//! They start dozens of processes, which overload a small machine if the binary is unoptimised; `QUORATE_BIN` selects another binary.

mod chaos;
mod fleet;
mod life;
mod loopback;
mod placement;
mod roles;
mod tls;
