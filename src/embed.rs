//! Embedded mode: gives a platform a metadata store, by running the same few lines of code in each of its nodes.
//!
//! No node is special. All are given one list of addresses, `JOIN`; the first one or three of the listed nodes that are up bootstrap the
//! cluster and hold the data, all others are their clients. A host gets a [client](Node::client), its [role](Node::role), and one signal
//! for whether metadata can be written, [`availability`](Node::availability).
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! # let port = || std::net::TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).map(|addr| addr.port());
//! # let (peer, client) = (port()?, port()?);
//! use quorate::embed::{Access, EmbedConfig, Node, Role};
//!
//! // In production: EmbedConfig::from_env()?
//! # let vars = [("JOIN", format!("127.0.0.1:{peer}")), ("KV_PEER_PORT", peer.to_string()), ("KV_CLIENT_PORT", client.to_string())];
//! # let data_dir = ("KV_DATA_DIR".to_owned(), dir.path().join("data").to_string_lossy().into_owned());
//! # let config = EmbedConfig::from_vars(vars.map(|(name, value)| (name.to_owned(), value)).into_iter().chain([data_dir]))?;
//! let node = Node::start(config).await?;
//! assert_eq!(node.role(), Role::Server); // it is the only one in its list
//! let mut availability = node.availability();
//! availability.wait_for(|now| now.access == Access::ReadWrite).await?;
//! node.client().put("volumes/a", "3 replicas").await?; // the same on every node
//! node.shutdown().await?;
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! | module | |
//! |---|---|
//! | [`config`], `security`, `advertise` | the configuration, certificates, the node's own address |
//! | [`bootstrap`] | how the nodes agree on a cluster and its servers |
//! | `lifecycle`, `member` | how a node starts and stops, and runs its server |
//! | `probe`, [`availability`] | probes of the store, the servers and other nodes |
//! | [`membership`], `replacement` | changing which nodes are servers, by request or automatically |
//! | `health`, `backups`, `restore` | the health page and metrics, backups, and a cluster from a backup |
//!
//! # Invariants
//! - A node's role and cluster are on disk before it acts in that role, and do not change while it runs; [`bootstrap`] decides them. A
//!   client may be promoted to a [server](membership), and is one from its next start on; nothing else ever changes.
//! - A restart with data needs no network. A server that was removed remembers that, and refuses to start.
//! - [`Node::start`] waits for other nodes no longer than the configured time, and can be retried; after an error nothing is left running
//!   or open. The time for the node's own work, such as reading its data, is not limited. Everything runs on the node's own threads: the
//!   host's runtime is neither used nor blocked, and the process is never terminated. Nor does a name lookup block anything; its thread may
//!   exit shortly after the node has stopped.
//!
//! # Operation
//! The leader makes backups on a schedule, and any node on request; see [`Node::back_up`]. A backup becomes a new cluster with
//! [`restore()`]. The state of a node is in [`Node::health_json`] and at `KV_HEALTH_PORT`; the latency of the servers in [`Node::peers`].
//! History is compacted and space reclaimed automatically.
//!
//! # Addresses
//! A node without a configured address detects it once, when it starts (`advertise`). A server that is back at another address changes it
//! in the membership, which takes a quorum. When all have moved, they find each other at the entries of `JOIN` first (`probe`). Clients
//! follow the servers by asking any of them; if none is where it was, they ask at the addresses in `JOIN`, too.
//!
//! # TLS
//! Nodes with certificates require one on every port; without certificates, plain text has to be allowed, except on loopback (`security`).
//! An external etcd has certificates and users of its own.
//!
//! # Caveats
//! - A cluster cannot switch between TLS and plain text after bootstrap.
//! - With certificates, a request for `/health` or `/metrics` at a server's port needs one, too.
//! - A server that has moved is found by nodes that have one of the new addresses in their `JOIN`, or know a node that has.

mod advertise;
pub mod availability;
mod backups;
pub mod bootstrap;
pub mod config;
mod health;
mod lifecycle;
mod member;
pub mod membership;
mod node;
mod probe;
mod replacement;
mod restore;
mod security;

pub use self::availability::{Access, Availability};
pub use self::bootstrap::paxos::Role;
pub use self::bootstrap::token::Token;
pub use self::config::{Backend, EmbedConfig, Servers};
pub use self::node::Node;
pub use self::probe::Peer;
pub use self::restore::{RestoredNode, restore, restore_with};
pub use crate::client::{Secret, TlsFiles};
pub use crate::config::{BackupConfig, StoreOptions};

#[deprecated(note = "use quorate::embed::bootstrap")]
pub mod founding;

/// The former name of [`membership`].
#[deprecated(note = "use quorate::embed::membership")]
pub mod members {
    pub use super::membership::{MembershipChange as Order, change_servers as give};
}
