//! Bootstrap: how nodes that share only a list of addresses form a single cluster.
//!
//! Every node is started with the same `JOIN` list. One, three or five of the listed nodes become the cluster's servers, and all other
//! nodes become its clients. No node is special, none is chosen in advance, and they may start in any order, be partitioned, and crash.
//!
//! The nodes use Paxos to agree on one *decision*: the cluster's id and its initial servers. The acceptors are the *entries* of the list. A
//! node that *proposes* a decision first needs a *promise* from a quorum of them. With its promise, an acceptor refuses all lower-numbered
//! proposals, and reports any decision that it has accepted. A decision is final once a quorum has *accepted* it.
//!
//! | file | |
//! |---|---|
//! | [`paxos`] | the consensus: a state machine without clock, disk and network, which the tests exercise |
//! | `driver` | runs the consensus: the timer, the messages, the disk, and log lines that name the missing nodes (`report`) |
//! | `records`, `entries` | the DNS records of the names in the list, and the acceptors that follow from them |
//! | `greetings` | which entries of a long list a waiting node asks, and how often |
//! | `restoration` | whether the cluster starts empty or from the backup store, and which node restores it |
//! | `node_dir`, `locked_dir`, `aside` | the node's directory |
//! | `state_file`, `record_file`, `saver` | the files `kv-state.json` and `cluster-record`, and the thread that writes them |
//! | `client`, `wire` | requests to other nodes, and their messages |
//! | `token` | the HMAC (*seal*) by which nodes with a shared token authenticate each other |
//! | `admin` | the queue of membership changes, and the tickets for operators' requests |
//!
//! # Guarantees
//! *One JOIN list never produces two clusters.* This holds despite lost, delayed or duplicated messages, partitions, crashes at any point,
//! and any start order. The one condition is a limit on how many listed nodes lose their disk during the bootstrap:
//!
//! | entries in the list | 1 | 2 | 3 | 4 | 5 | 6 | 7 |
//! |---|---|---|---|---|---|---|---|
//! | must be up to bootstrap | 1 | 2 | 3 | 3 | 4 | 4 | 5 |
//! | may lose their disk | 0 | 1 | 2 | 1 | 2 | 1 | 2 |
//!
//! To see why, take `n` entries and a quorum of `q`, which is the row "must be up". A decision must have been accepted by a quorum. A node
//! may propose a different decision only after a second quorum has reported that no decision was made. The two quorums overlap in at least
//! `2q - n` nodes, and the table lets only `2q - n - 1` nodes lose their disk. So one of the shared nodes still has its state. That node
//! has either accepted the first decision and reports it, or has promised not to accept it. Plain majorities may share only one node, so a
//! single wiped disk could bootstrap a second cluster; the model in `tests/embed/bootstrap.rs` finds that execution.
//!
//! *A DNS name with several address records* stands for all of those addresses. Nodes may see different records, so the table does not
//! apply: a bootstrap needs every record that any participant sees, and at least `KV_SERVERS` nodes. Two clusters can then form only if two
//! groups of that size have no record in common.
//!
//! *Bootstrap terminates* within a few seconds once enough of the listed nodes can reach each other. *Every node of a cluster reports that
//! cluster when asked*, so one running node is enough for a new node to join, even if their lists differ. If nodes of two clusters respond,
//! the new node joins neither cluster and reports both, with their JOIN entries. It still joins neither after a restart, even if one of the
//! clusters is then unreachable. A node that has joined keeps its cluster, even when it stops being a server. It starts over as a new node
//! only if another cluster has replaced its own, or if its directory turns out to be a copy of another node's.
//!
//! *After the bootstrap* any number of listed nodes may lose their disks, provided that a node of the cluster still reaches them. The
//! remaining nodes announce the cluster to every entry of the list, and an empty node listens for `KV_BOOTSTRAP_DELAY` before it proposes
//! or promises. It thus hears of the cluster before it could help to bootstrap another. The model in `tests/embed/bootstrap/life.rs` covers
//! growth, replacement, removal and wiped disks.
//!
//! *A node's role*, server or client, is stored along with its cluster. A client may be [promoted](paxos::PromotionGrant), which makes it a
//! server from its next start on. Promotion neither bootstraps nor joins a cluster, so a node without a cluster cannot be promoted. A
//! directory without a state file is a new node, even at an old address. Such a node gets a vote in an existing cluster only by promotion.
//!
//! # Limitations
//! - Two different lists may produce two clusters. Nodes with different lists take no part in each other's bootstrap (the log says so), but
//!   each list has its own quorum. Give all nodes the same list.
//! - If enough listed nodes lose their disks while no node of the cluster can reach them, they cannot distinguish this from a first start,
//!   and bootstrap a second cluster. `KV_BOOTSTRAP=false` rules that out. Otherwise the younger cluster becomes read-only when it discovers
//!   the older cluster.
//! - Copying a node's directory to another node counts as a wipe. When the two nodes meet, one of them starts over with a new id.
//! - Bootstrap with three entries needs all three up. That is the price of tolerating a wiped disk.
//! - A founder (an initial server) that loses its disk before starting its server counts as dead from the start, and the other founders
//!   continue. If it was the only server, the cluster never comes up.
//! - Nodes trust each other: a malicious node can do anything. TLS, or the shared token, keeps outsiders out.
//!
//! # When JOIN changes
//! A bound node (a node that belongs to a cluster) ignores the change. An unbound node uses the new list and keeps its promises, which only
//! makes it more conservative. The exception is a node that has accepted a decision under the old list. A quorum may have accepted that
//! decision too. So the node keeps the old list until it is bound, and says so in the log.

pub(crate) mod admin;
pub(crate) mod aside;
pub(crate) mod client;
pub(crate) mod driver;
mod entries;
mod greetings;
mod locked_dir;
pub(crate) mod node_dir;
#[allow(missing_docs, reason = "public only through `internals`")]
pub(crate) mod paxos;
pub(crate) mod record_file;
pub(crate) mod records;
mod report;
pub(crate) mod restoration;
pub(crate) mod saver;
pub(crate) mod state_file;
pub(crate) mod token;
pub(crate) mod wire;
