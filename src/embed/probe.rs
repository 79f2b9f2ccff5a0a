//! Probes of the store, the servers and other nodes.
//!
//! There is one prober for each port of a node, because the two answer different questions:
//!
//! | port | asked | what is derived |
//! |---|---|---|
//! | client port of the servers | `store`: a linearizable read twice a second, a serializable one every other second | [availability](super::availability), latencies |
//! | peer port of all nodes | `nodes`: an [exchange](super::exchange) of reports, every one to ten seconds | who the servers are and where, foreign clusters, certificates, who can replace a dead server |
//!
//! Each prober is one task, with one connection to each address. The clients of a large cluster ask less often, and keep fewer
//! connections (`pace`).

mod connection;
pub(super) mod foreign;
mod latency;
pub(super) mod nodes;
pub(super) mod pace;
pub(super) mod rediscovery;
pub(super) mod status;
pub(super) mod store;

pub use self::latency::Peer;
