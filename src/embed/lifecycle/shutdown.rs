//! The steps of a node's shutdown that wait for other processes, and the deadline that bounds them.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::server::Server;

/// How long connections to the node's own ports may take to finish.
pub(super) const DRAIN: Duration = Duration::from_millis(200);

/// Timeout for the transfer of the leadership to one voter at shutdown. If no voter takes over, the other servers hold an election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The deadline of a shutdown, and the operations that were cut off to meet it.
#[derive(Default)]
pub(super) struct ShutdownLimit {
    pub deadline: Option<Instant>,
    cut: Vec<&'static str>,
}

impl ShutdownLimit {
    /// The remaining time, capped at `most`.
    pub fn remaining(&self, most: Duration) -> Duration {
        self.deadline.map_or(most, |deadline| deadline.saturating_duration_since(Instant::now()).min(most))
    }

    /// Records an operation that was cut off. Without a deadline it is only logged.
    pub fn cut(&mut self, what: &'static str) {
        if self.deadline.is_some() {
            self.cut.push(what);
        } else {
            tracing::warn!(what, "a shutdown step timed out and was cut off");
        }
    }

    /// # Errors
    /// `CutOff` if any operation was cut off.
    pub fn result(&self) -> Result<()> {
        if self.cut.is_empty() { Ok(()) } else { Err(Error::CutOff(self.cut.join(", "))) }
    }
}

/// Transfers the leadership, and stops the server.
pub(super) async fn stop_server(server: Server, limit: &mut ShutdownLimit) -> Result<()> {
    transfer_leadership(&server, limit).await;
    let (closed, cut) = server.shutdown_by(limit.deadline).await;
    limit.cut.extend(cut);
    match closed {
        // The removal caused the shutdown, and is already on disk.
        Err(Error::Removed) => Ok(()),
        other => other,
    }
}

/// Transfers the leadership to another voter, if this server is the leader, so that no election is needed.
async fn transfer_leadership(server: &Server, limit: &mut ShutdownLimit) {
    let local = server.member();
    if !local.leadership.is_leader() {
        return;
    }

    let others = server.client().last_members().into_iter().filter(|member| !member.is_learner && member.id != server.member_id());
    for member in others {
        if limit.remaining(TRANSFER_TIMEOUT).is_zero() {
            return limit.cut("the transfer of leadership");
        }
        match tokio::time::timeout(limit.remaining(TRANSFER_TIMEOUT), local.transfer.move_leader(member.id)).await {
            Ok(Ok(())) => return,
            Ok(Err(err)) => tracing::debug!(to = %member.name, error = %err, "failed to transfer leadership"),
            Err(_) if limit.remaining(TRANSFER_TIMEOUT).is_zero() => return limit.cut("the transfer of leadership"),
            Err(_) => tracing::debug!(to = %member.name, "leadership transfer timed out"),
        }
    }
}
