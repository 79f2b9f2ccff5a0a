//! Checks that a healthy majority keeps serving during a fault: slow links, partial partitions, failing DNS, faulty disks or stopped
//! members.
//!
//! ```text
//! cargo test --test faults availability:: -- --include-ignored                    all tests; needs root and iproute2
//! QUORATE_BIN=etcd cargo test --test faults availability:: -- --include-ignored   the same with another binary
//! ```
//!
//! Members run with default timing. The timeouts only distinguish an outage from a recovery; `benches/failover` measures recovery times.

mod common;
mod disks;
mod lifecycle;
mod links;
mod partitions;
mod reads;
