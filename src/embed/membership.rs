//! Changing which nodes are servers: growing to three or five, replacing a server, and removing a node.
//!
//! ```no_run
//! # async fn change(node: &quorate::embed::Node) -> Result<(), quorate::Error> {
//! node.grow(&["10.0.0.2", "10.0.0.3"]).await?; // one server becomes three
//! node.replace("node-3", "10.0.0.4").await?; // node-3 is dead
//! node.remove("node-1").await?;
//! # Ok(())
//! # }
//! ```
//!
//! The *host* is the program that embeds a node, and a *client* is a node that is not a server. Any node accepts a change from its host; a
//! client forwards the change to a server. The server checks that the change is possible (see below), and writes it to the Raft log. From
//! then on the current leader carries it out, even if servers restart in the meantime. Here a cluster with the one server `a` grows by the
//! clients `b` and `c`:
//!
//! ```text
//! in the Raft log                   on the nodes b and c
//! 1. b and c are added as learners  2. they are notified, and save the promotion; they remain clients until their next start
//!                                   3. they restart as servers, and fetch the data
//! 4. one change makes both voters   5. they are full servers, and all other nodes learn of them
//! ```
//!
//! A [supervised](super::Node::supervise) node changes its role by itself. With [`Node::start`](super::Node::start) *the host restarts a
//! promoted node*: [`Node::promoted`](super::Node::promoted) signals when, as do the health report and a warning in the log. The promotion
//! is undone if the node does not start as a server, or makes no progress, within
//! [`EmbedConfig::promote_timeout`](super::EmbedConfig::promote_timeout). The node then remains a client, as do any nodes that were
//! promoted in the same change.
//!
//! Eligibility is checked before anything is changed; [`Error::Ineligible`] lists the reasons for a refusal.
//!
//! # Automatic changes
//! With [`EmbedConfig::replace_after`](super::EmbedConfig::replace_after) the leader makes such a change itself, once a server has been
//! silent or missing for that long. Even without that setting, the leader promotes a node that appears on the machine of a silent server.
//! It also swaps supervised servers for clients, to spread the servers over zones. `reconcile/reconciler.rs` has the rules.
//!
//! The cluster aims for a target number of servers, at first `KV_SERVERS`. Growing raises the target. Removing a live server lowers it if
//! an odd number of servers remains, but never below an explicit `KV_SERVERS`. Servers beyond the target are not replaced: one that is
//! [drained](super::Node::drain), or has been silent for `replace_after`, is only removed.
//!
//! # Invariants
//! - Growing from one server to three never passes through two voters, and replacing a dead server never passes through four.
//! - Promotion bootstraps nothing: see [`bootstrap`](super::bootstrap).
//! - A server that was replaced moves its data to `removed-<time>/`, and continues as a client. A node that an operator has removed refuses
//!   to start, and its certificate is refused; it can join again with an empty directory.
//!
//! # Caveats
//! - Removing one server of three leaves two, and neither of them may fail; the log warns of it. Replacing the server is better.
//! - Once a client has been promoted in a server's place, the server is replaced even if it comes back. Until the client votes, calling
//!   [`remove`](super::Node::remove) on the client cancels the replacement.
//! - The first start of a promoted node as a server needs the other servers, and waits for them; later starts do not.
//! - A request to grow or replace cancels an earlier promotion whose node stays down or unfit for 5 s. A node that waits for its host to
//!   restart it does not count as down.
//! - The replacement of a dead or removed server votes before it has the data, so that the cluster survives the leader's failure meanwhile.

use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::admin::Admin;
use super::bootstrap::paxos::MembershipChange;
use crate::embed::cluster::context::NodeContext;
use crate::error::{Error, Result};
use crate::member::membership::promotion::reason;

pub(super) mod commands;
mod credentials;
pub(super) mod promote;
mod record_change;
pub(super) mod requests;
pub(super) mod sync;

/// Maximum queued changes from the host. When the queue is full, the host waits.
pub(super) const REQUESTS_MAX: usize = 4;

/// A request of the host.
pub(super) enum HostChange {
    Servers(MembershipChange),
    Drain,
}

/// A request of the host, and the channel for its outcome.
pub(super) type HostRequest = (HostChange, oneshot::Sender<Result<()>>);

/// Executes the host's requests in turn, each with the node's `current` context. A request keeps running even if it causes a change of
/// role. Never returns, even after the host has closed the channel.
pub(super) async fn serve_host(current: impl Fn() -> Option<Arc<NodeContext>>, mut host: mpsc::Receiver<HostRequest>) -> Infallible {
    while let Some((request, answer)) = host.recv().await {
        // The host may have given up waiting.
        let _ = answer.send(match (current(), request) {
            (Some(node), HostChange::Servers(change)) => execute_or_forward(&node, change).await,
            (Some(node), HostChange::Drain) => commands::drain(&node).await,
            (None, _) => Err(Error::Stopped),
        });
    }
    std::future::pending().await
}

/// Executes a change on this node's server, or forwards it to another server if this node cannot execute it.
async fn execute_or_forward(node: &NodeContext, change: MembershipChange) -> Result<()> {
    match node.admin.submit(change.clone()).await {
        // `NOT_READY` means that this node cannot execute the change, for example because it runs no server. Forward it below.
        Err(Error::Ineligible { reason, .. }) if reason == reason::NOT_READY => {}
        outcome => return outcome,
    }

    let known = node.known().ok_or(Error::Stopped)?;
    let servers = known.servers.into_iter().map(|server| server.peer_url).collect();
    Admin::with(node.dialer.clone(), servers, Some(known.decision.cluster)).change(&change).await
}
