//! Clusters of real processes, faults and load, for tests and benchmarks. Works with any binary that takes etcd's flags.
//!
//! ```text
//! let mut cluster = Cluster::builder(binary).isolated().start().await;
//! let (leader, followers) = cluster.roles().await;
//! let probe = Probe::start(cluster.clients(&followers), Duration::from_millis(20));
//! cluster.network().block_peer_port(leader);
//! tokio::time::sleep(Duration::from_secs(10)).await;
//! println!("longest time without a write: {:?}", probe.longest_gap());
//! ```
//!
//! | fault | call | [`Builder`] option | needs |
//! |---|---|---|---|
//! | SIGKILL, SIGTERM | [`Member::kill`], [`Member::terminate`] | | |
//! | older data directory | [`Member::save_directory`], [`Member::roll_back_directory`] | | |
//! | slow syncs, stalled disk | [`Member::syncs`] | `sync_faults` | Linux 5.19 |
//! | delay, bandwidth, loss, cut, blocked port | [`Cluster::network`] | `isolated` | root, `ip`, `mount`, `/dev/net/tun` |
//! | slow or failing DNS | [`Cluster::set_dns`] | `peer_names` | as `isolated` |
//! | full disk | [`Member::fill_disk`] | `volumes` | as `isolated` |
//!
//! A [`Fleet`] runs nodes of the embedded mode on isolated hosts. Members and nodes are started through `setpriv`, from util-linux.
//!
//! # Invariants
//!
//! - Traffic stays on loopback or in the cluster's own network namespaces, which have no route to the outside.
//! - Namespaces are anonymous and mounts exist only in them, so the kernel removes both, even if the test process is killed. Members die
//!   with the test process.
//! - A failure of the harness itself, such as a missing prerequisite, is a panic. A failed request is a `Result`.
#![deny(unsafe_code)]

mod binary;
mod client;
mod cluster;
mod dns;
mod eventually;
mod fleet;
mod host;
mod lease;
pub mod load;
mod member;
mod network;
mod probe;
mod process;
mod syncs;
mod test_server;
mod volume;

pub use binary::Version;
pub use client::Client;
pub use cluster::{Builder, Cluster, free_addresses};
pub use dns::Dns;
pub use eventually::eventually;
pub use fleet::Fleet;
pub use lease::RenewedLease;
pub use member::Member;
pub use network::{Link, Network};
pub use probe::Probe;
pub use process::Process;
pub use syncs::{Disk, Syncs};
pub use test_server::TestServer;
