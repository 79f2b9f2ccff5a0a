//! Embedded mode: gives a platform a metadata store, by running the same few lines of code in each of its nodes.
//!
//! No node is special. All nodes are given the same list of addresses, `JOIN`. One, three or five of the listed nodes
//! bootstrap the cluster and hold the data; all other nodes are their clients. The host (the program that embeds the node) gets a
//! [client](Node::client), its [role](Node::role), and one signal for whether metadata can be written,
//! [`availability`](Node::availability).
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
//! # let dir = tempfile::tempdir()?;
//! # let port = || std::net::TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).map(|addr| addr.port());
//! # let peer = port()?;
//! # let client = port()?;
//! use quorate::embed::{Access, EmbedConfig, Node, Role};
//!
//! // In production: EmbedConfig::from_env()?
//! # let vars = [("JOIN", format!("127.0.0.1:{peer}")), ("KV_PEER_PORT", peer.to_string()), ("KV_CLIENT_PORT", client.to_string())];
//! # let data_dir = ("KV_DATA_DIR".to_owned(), dir.path().join("data").to_string_lossy().into_owned());
//! # let no_delay = ("KV_BOOTSTRAP_DELAY".to_owned(), "0s".to_owned());
//! # let config = EmbedConfig::from_vars(vars.map(|(name, value)| (name.to_owned(), value)).into_iter().chain([data_dir, no_delay]))?;
//! let node = Node::supervise(config).await?;
//! assert_eq!(node.role(), Role::Server); // it is the only node in JOIN
//! let mut availability = node.availability();
//! availability.wait_for(|now| now.access == Access::ReadWrite).await?;
//! node.client().key("volumes/a").put("3 replicas").await?; // the same on every node
//! node.shutdown().await?;
//! # Ok(())
//! # })
//! # }
//! ```
//!
//! | module | |
//! |---|---|
//! | [`config`] | the settings |
//! | [`bootstrap`] | how the nodes agree on a cluster and its first servers |
//! | `node`, `lifecycle` | the host's handle; how a node starts, changes its role or address, and stops; its local endpoint |
//! | `cluster`, `exchange`, `peer_port` | the state of a running node, the detection of copied directories, and the reports that nodes send each other |
//! | `security` | TLS from files, or from the cluster's own CA |
//! | `probe`, [`availability`] | probes of the store, the servers and other nodes |
//! | `reconcile`, `placement` | the next step towards the desired servers; the ranking of nodes as servers |
//! | [`membership`], [`admin`] | operators' requests |
//! | `recovery` | the replacement of a cluster that has lost its quorum, or all its data |
//! | `irreversible` | every step that cannot be undone, and the evidence that it needs |
//! | `health`, `backups` | the health report and metrics; backups, and restoring a cluster from one |
//!
//! # Invariants
//! - A node's role and cluster are on disk before it acts in that role. [`bootstrap`] decides both, and [`membership`] may change the role
//!   later. A [supervised](Node::supervise) node takes up its new role by itself; a node started with [`Node::start`] does so at its next
//!   start.
//! - A restart with data needs no network. A node that an operator has removed remembers that, and refuses to start.
//! - [`Node::start`] waits for other nodes no longer than the configured time, and can be retried; after an error nothing is left running
//!   or open. The time for the node's own work, such as reading its data, is not limited.
//! - Everything runs on the node's own threads: the node neither uses nor blocks the host's runtime, and never terminates the process. DNS
//!   lookups do not block anything either, but a lookup's thread may exit shortly after the node has stopped.
//!
//! # Operation
//! The leader makes backups on a schedule, and any node can make one on request; see [`Node::back_up`]. [`restore()`] creates a new cluster
//! from a backup. A node reports its state in [`Node::health_json`] and at `KV_HEALTH_PORT`, and the latency of the servers in
//! [`Node::peers`]. History is compacted and space reclaimed automatically.
//!
//! # Changing the servers
//! ```no_run
//! # async fn change(node: &quorate::embed::Node) -> Result<(), quorate::Error> {
//! node.grow(&["10.0.0.2", "10.0.0.3"]).await?; // one server becomes three
//! node.replace("node-3", "10.0.0.4").await?; // node-3 is dead
//! node.remove("node-1").await?;
//! # Ok(())
//! # }
//! ```
//!
//! Any node accepts a change from its host; a client forwards the change to a server. The server checks that the change is possible, and
//! writes it to the Raft log. From then on the current leader carries it out, even if servers restart in the meantime. Here a cluster with
//! the one server `a` grows by the clients `b` and `c`:
//!
//! ```text
//! in the Raft log                   on the nodes b and c
//! 1. b and c are added as learners  2. they are notified, and save the promotion; they remain clients until their next start
//!                                   3. they restart as servers, and fetch the data
//! 4. one change makes both voters   5. they are full servers, and all other nodes learn of them
//! ```
//!
//! A [supervised](Node::supervise) node changes its role by itself. With [`Node::start`] *the host restarts a promoted node*:
//! [`Node::promoted`] signals when, as do the health report and a warning in the log. The promotion is undone if the node does not start as
//! a server, or makes no progress, within [`EmbedConfig::promote_timeout`]. The node then remains a client, as do any nodes that were
//! promoted in the same change.
//!
//! Eligibility is checked before anything is changed; [`Error::Ineligible`](crate::Error::Ineligible) lists the reasons for a refusal.
//!
//! ## Automatic changes
//! The leader makes such a change itself once a server has been silent or missing for [`EmbedConfig::replace_after`]. Even if that is
//! never, the leader promotes a node that appears on the machine of a silent server. It also swaps supervised servers for
//! clients, to spread the servers over zones.
//!
//! The cluster aims for a target number of servers, at first `KV_SERVERS`. Growing raises the target. Removing a live server lowers it if
//! an odd number of servers remains, but never below an explicit `KV_SERVERS`. Servers beyond the target are not replaced: one that is
//! [drained](Node::drain), or has been silent for `replace_after`, is only removed.
//!
//! ## Special cases
//! - Removing one server of three leaves two, and neither of them may fail; the log warns of it. Replacing the server is better.
//! - Once a client has been promoted in a server's place, the server is replaced even if it comes back. Until the client votes, calling
//!   [`remove`](Node::remove) on the client cancels the replacement.
//! - The first start of a promoted node as a server needs the other servers, and waits for them; later starts do not.
//! - A request to grow or replace cancels an earlier promotion whose node stays down or unfit for 5 s. A node that waits for its host to
//!   restart it does not count as down.
//! - The replacement of a dead or removed server votes before it has the data, so that the cluster survives the leader's failure meanwhile.
//!
//! # Addresses
//! A node without a configured address detects it, and follows it if it changes. A server that restarts at a different address
//! updates its address in the membership, which requires a quorum. If all servers have moved, they first find each other through the
//! entries of `JOIN` (`probe`). Clients track the servers by asking any server. If no server is at its old address, clients also ask the
//! addresses in `JOIN`.
//!
//! # TLS
//! Certificates come either from files or, if a token is set, from the cluster's own CA, which issues and renews them. Either way, every
//! port requires a client certificate. Plain text must be allowed explicitly, except on loopback (`security`). If the nodes use an external
//! etcd as their [`Backend`], that etcd has certificates and users of its own.
//!
//! # Caveats
//! - A running cluster can move from plain text to its own CA, but not to or from certificate files.
//! - With certificates, a request for `/health` or `/metrics` at a server's port also needs a client certificate.
//! - If the servers have moved, a node finds them only through a `JOIN` list that contains one of their new addresses. The list may be the
//!   node's own, or that of another node that it knows.

pub mod admin;
mod availability;
mod backups;
pub(crate) mod bootstrap;
mod cluster;
mod config;
mod exchange;
mod health;
mod irreversible;
mod lifecycle;
mod membership;
mod node;
mod peer_port;
mod placement;
mod probe;
mod reconcile;
mod recovery;
mod security;

pub use self::availability::{Access, Availability};
pub use self::backups::restore::{RestoredNode, restore};
pub use self::bootstrap::paxos::{MembershipChange, Role};
pub use self::bootstrap::token::Token;
pub use self::config::{Backend, CLIENT_PORT, EmbedConfig, PEER_PORT, Servers, TlsMode};
#[cfg(feature = "cli")]
pub(crate) use self::lifecycle::health_url;
#[cfg(feature = "simulation")]
pub(crate) use self::lifecycle::simulated;
pub use self::node::Node;
pub use self::probe::Peer;
