//! Durability, linearizability and availability of real processes under injected faults.
#![forbid(unsafe_code)]

mod availability;
mod ceiling;
mod checkers;
mod crash;
mod disks;
mod memory;
mod mirrors;
mod random;
mod shortages;
mod space;
