//! Bootstrap: how nodes that know nothing but one list of addresses become one cluster.
//!
//! Every node is started with the same `JOIN` list. The first ones that are up become its servers (one or three), all others its clients.
//! No node is special, none is chosen in advance, and they may start in any order, be partitioned, and crash.
//!
//! | file | |
//! |---|---|
//! | [`paxos`] | the consensus: a state machine without clock, disk and network, which the tests exercise |
//! | `driver` | runs it: the timer, the messages, the disk, and log lines that name the missing nodes (`report`) |
//! | `node_dir`, `saver` | the node's directory, its state in `kv-state.json`, and the thread that writes it |
//! | `client`, `wire`, `token` | requests to other nodes, their messages, and the seal by which nodes with a shared token authenticate each other |
//! | `admin`, `announcements` | other requests to a server: membership changes, and the addresses of other nodes |
//!
//! # Guarantees
//! *Never two clusters from one JOIN list*, whatever is lost, delayed, duplicated or partitioned, whichever nodes crash at whatever point,
//! and in whatever order they start, as long as no more listed nodes lose their disk during the bootstrap than the table allows:
//!
//! | entries in the list | 1 | 2 | 3 | 4 | 5 | 6 | 7 |
//! |---|---|---|---|---|---|---|---|
//! | must be up to bootstrap | 1 | 2 | 3 | 3 | 4 | 4 | 5 |
//! | may lose their disk | 0 | 1 | 2 | 1 | 2 | 1 | 2 |
//!
//! Why it holds: a decision was accepted by a quorum, and a node that proposes another has to hear from a quorum first that no decision was
//! made. The two quorums share at least `2q - n` nodes; without those that have lost their disk, one is left that remembers. It has either
//! accepted the first decision, and reports it, or has promised not to. Plain majorities share one node, and one wiped disk bootstraps a
//! second cluster: the model in `tests/founding.rs` finds that execution.
//!
//! *Bootstrap terminates* within a few seconds once enough of the listed nodes can reach each other. And *every node of a cluster responds
//! with that cluster*: one running node is enough for any other to join, whatever its list. If nodes of two clusters respond, neither is
//! joined, and both are reported with their entries, even after a restart while one of them is unreachable. A node that has joined cannot
//! forget its cluster; the table applies only until then.
//!
//! A node's role never changes while it runs, and is stored with the cluster. A client may be [promoted](paxos::PromotionGrant): then it is
//! a server from its next start on. Promotion bootstraps nothing and joins nothing: a node without a cluster cannot be promoted. A
//! directory without a state file is a new node, also at an old address: it never takes the place of the node that was there.
//!
//! # Limitations
//! - Two lists may make two clusters. Nodes with different lists take no part in each other's bootstrap (the log says so), but each list
//!   has its own quorum. Give all nodes one list.
//! - A list of one entry relies on that node's disk: when it is lost, the node bootstraps another cluster. The first one is lost with it,
//!   unless it has grown; then give the node a list with the others before its directory is removed.
//! - If more disks are wiped than the table allows, before their nodes have learned of the cluster again, there may be a second one.
//!   Copying a node's directory to another counts as a wipe; while both are up this is noticed, and neither proposes.
//! - Bootstrap with three entries needs all three up. That is the price of tolerating a wiped disk.
//! - A founder that loses its disk before it has started its server is dead from the start; the other two continue. A cluster of one server
//!   is lost then: it never comes up.
//! - Nodes trust each other: a malicious one can do anything. TLS, or the shared token, keeps others out.
//!
//! # When JOIN changes
//! A bound node ignores it. An unbound one uses the new list, and keeps its promises, which only makes it more conservative, unless it has
//! accepted a decision under the old list. That may have been decided, so it keeps the old list until it is bound, and logs that.

pub(crate) mod admin;
pub(crate) mod announcements;
pub(crate) mod client;
pub(crate) mod driver;
pub(crate) mod node_dir;
pub mod paxos;
mod report;
mod saver;
pub(crate) mod token;
pub(crate) mod wire;
