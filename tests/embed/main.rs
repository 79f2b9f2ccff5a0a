//! The embedded mode: bootstrap, membership, supervision and observability of nodes. `REQUIREMENTS.md` maps each requirement to its test.
#![forbid(unsafe_code)]

mod age;
mod basics;
mod bootstrap;
mod common;
mod foreign_clusters;
mod members;
mod namespaces;
mod observability;
mod protections;
mod supervised;
mod tls;
mod upkeep;
