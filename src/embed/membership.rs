//! Changing which nodes are servers: growing to three or five, replacing a server, and removing a node. The [parent
//! module](super#changing-the-servers) describes the steps; `reconcile/reconciler.rs` has the rules for automatic changes.
//!
//! # Invariants
//! - Growing from one server to three never passes through two voters, and replacing a dead server never passes through four.
//! - Promotion bootstraps nothing: see [`bootstrap`](super::bootstrap).
//! - A server that was replaced moves its data to `removed-<time>/`, and continues as a client. A node that an operator has removed refuses
//!   to start, and its certificate is refused; it can join again with an empty directory.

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
