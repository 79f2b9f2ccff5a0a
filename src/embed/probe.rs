//! Probes of the store, the servers and other nodes.
//!
//! There is one prober for each port of a node, because the two answer different questions:
//!
//! | port | requests | results |
//! |---|---|---|
//! | client port of the servers | `store`: a linearizable read twice a second, a serializable read every two seconds | [availability](super::availability), latencies |
//! | peer port of all nodes | `nodes`: an [exchange](crate::embed::exchange) of reports, every one to ten seconds | the servers and their addresses, foreign clusters, certificates, the entries of JOIN |
//!
//! Each prober is one task, with one client for each address. The clients of a large cluster poll less often, and keep fewer connections
//! ([`pace`](super::cluster::pace)). A starting server also fetches the other servers' lists of [`clients`].

mod clients;
pub(super) mod foreign;
mod latency;
pub(super) mod nodes;
mod server;
pub(super) mod status;
pub(super) mod store;

pub use self::latency::Peer;
