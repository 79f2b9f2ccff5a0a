//! A healthy majority serves while the fault lasts: slow links, partial partitions, failing DNS, sick disks, stops.
//!
//! ```text
//! cargo test --test availability -- --include-ignored                    all tests; needs root and iproute2
//! QUORATE_BIN=etcd cargo test --test availability -- --include-ignored   the same with another binary
//! ```
//!
//! Members run with default timing. The limits only tell an outage from a recovery; `benches/failover` measures the times.
#![forbid(unsafe_code)]

mod common;
mod disks;
mod lifecycle;
mod links;
mod partitions;
