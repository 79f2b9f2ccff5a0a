//! The shared code of quorate's tests and benchmarks.
//!
//! | need | use |
//! |---|---|
//! | a child process, free ports, a wait | [`Process`], [`run`], [`ports`], [`eventually()`], [`until`], [`until_logged`] |
//! | members of quorate or etcd as processes | [`Member`], [`Cluster`] |
//! | embedded nodes as processes | [`Fleet`] |
//! | requests, and comparison of responses | [`Client`], [`Clients`], [`watch`], [`generate`], [`render`] |
//! | the same calls as JSON, through a proxy, or through a node | [`doors`] |
//! | members or embedded nodes in the test's process | [`in_process`], [`nodes`] |
//! | faults and load | [`Network`], [`gate`], [`disk`], [`Probe`], [`load`], [`maintenance`] |
//! | refused descriptors and threads, and interrupted calls | [`shortages`] |
//! | checks of a recorded history | [`checkers`] |
//! | HTTP, TLS, users, an object store | [`http1`], [`TlsClient`], [`certificates`], [`secure`], [`users`], [`bucket`] |
//! | a benchmark's flags and measurements | [`mod@bench`], [`Usage`] |
//!
//! # Faults
//!
//! A [`Cluster`] works with any binary that takes etcd's flags.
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
//! | SIGKILL, SIGTERM | [`Member::kill`], [`Member::stop`] | | |
//! | older data directory | [`Member::save_directory`], [`Member::roll_back_directory`] | | |
//! | slow syncs, stalled disk | [`Member::syncs`] | `sync_faults` | Linux 5.19 |
//! | delay, bandwidth, loss, cut, blocked port | [`Cluster::network`] | `isolated` | root, `ip`, `mount`, `/dev/net/tun` |
//! | slow or failing DNS | [`Cluster::set_dns`] | `peer_names` | as `isolated` |
//! | cut, held or delayed connections, without root | [`gate::Gate`], [`Cluster::advertise`] | | |
//! | power cut | [`Member::mount_disk`] | | root, loop devices |
//! | full disk | [`Member::fill_disk`] | `volumes` | as `isolated` |
//!
//! A [`Fleet`] runs its nodes on isolated hosts, or on loopback. Members and nodes are started through `setpriv`, from util-linux.
//!
//! # Invariants
//!
//! - Traffic stays on loopback or in the cluster's own network namespaces, which have no route to the outside.
//! - Namespaces are anonymous and mounts exist only in them, so the kernel removes both, even if the test process is killed. Members die
//!   with the test process.
//! - A failure of the harness itself, such as a missing prerequisite, is a panic. A failed request is a `Result`.
#![deny(unsafe_code)]

pub mod bench;
pub mod bucket;
pub mod build;
pub mod certificates;
pub mod checkers;
mod client;
mod clients;
mod cluster;
mod command;
mod container;
pub mod disk;
mod dns;
pub mod doors;
pub mod etcd_tools;
mod eventually;
mod fleet;
pub mod gate;
pub mod generate;
mod home;
mod host;
pub mod http1;
pub mod in_process;
mod lease;
pub mod load;
pub mod maintenance;
mod member;
mod metrics;
pub mod moving;
mod network;
pub mod nodes;
pub mod pb;
pub mod ports;
mod probe;
mod process;
mod program;
pub mod raw;
pub mod render;
pub mod secure;
pub mod shortages;
mod syncs;
mod system;
mod test_process;
mod test_server;
mod tls_client;
mod usage;
pub mod users;
mod volume;
pub mod waiters;
pub mod watch;

pub use client::Client;
pub use clients::{CALL_LIMIT, Clients};
pub use cluster::{Builder, Cluster};
pub use command::{outcome, run, try_run};
pub use dns::Dns;
pub use eventually::{TIMEOUT, eventually, retry, until, until_logged, until_some, until_within};
pub use fleet::{Fleet, HEALTH_PORT, Image};
pub use home::Home;
pub use lease::RenewedLease;
pub use member::{Member, Refusal};
pub use metrics::metric;
pub use network::{Link, Network};
pub use ports::free_addresses;
pub use probe::Probe;
pub use process::{Process, log_tail, read_log};
pub use program::{Kind, Reference, Version, binary, optional_reference, reference};
pub use syncs::{Disk, Syncs};
pub use test_process::{in_own_process, setting, without_descriptors};
pub use test_server::TestServer;
pub use tls_client::TlsClient;
pub use usage::Usage;

/// Locks a mutex even if a thread has panicked with it, so that the first failure is the one reported.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
