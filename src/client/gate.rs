//! Fails the calls of a node's client immediately while the store is known to be unreachable.
//!
//! The node probes the servers, and sets the gate from the result. The gate has one switch for writes, and another for linearizable reads.
//! It also holds the node's mirror, to which the client's serializable reads fall back.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::watch;

use super::Mirror;
use crate::error::{Error, Outage, Result};
use crate::util::sync::lock;

/// How long a serializable read waits for a server before the mirror answers it.
pub(super) const MIRROR_DELAY: Duration = Duration::from_millis(500);

/// The current reasons for refusing writes and linearizable reads. `None` means that such calls are allowed.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    writes: watch::Sender<Option<String>>,
    linearizable_reads: watch::Sender<Option<String>>,
    /// Answers serializable reads while linearizable ones are refused, and also when no server answers within [`MIRROR_DELAY`].
    mirror: Mutex<Option<Mirror>>,
}

impl Gate {
    /// Sets both switches. Each argument is the reason for refusing those calls, or `None` to allow them.
    pub fn set(&self, writes: Option<&str>, linearizable_reads: Option<&str>) {
        for (current, reason) in [(&self.writes, writes), (&self.linearizable_reads, linearizable_reads)] {
            if current.borrow().as_deref() != reason {
                current.send_replace(reason.map(str::to_owned));
            }
        }
    }

    pub fn mirror(&self) -> Option<Mirror> {
        lock(&self.mirror).clone()
    }

    pub fn set_mirror(&self, mirror: Option<Mirror>) {
        *lock(&self.mirror) = mirror;
    }

    pub fn refuses_reads(&self) -> bool {
        self.linearizable_reads.borrow().is_some()
    }

    /// # Errors
    /// `Unavailable` while writes are refused.
    pub(super) async fn check_write(&self) -> Result<()> {
        let Some(reason) = self.writes.borrow().clone() else { return Ok(()) };
        refuse(reason).await
    }

    /// Runs a linearizable read, and abandons it as soon as the gate starts to refuse such reads.
    ///
    /// # Errors
    /// `Unavailable` while linearizable reads are refused; otherwise the read's error.
    pub(super) async fn read<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        if !self.refuses_reads() {
            let refused = async { drop(self.linearizable_reads.subscribe().wait_for(Option::is_some).await) };
            tokio::select! {
                biased;
                outcome = read => return outcome,
                () = refused => {}
            }
        }
        let reason = self.linearizable_reads.borrow().clone().unwrap_or_default();
        let hint = match self.mirror() {
            Some(_) => "read the mirror instead, with Node::mirror or a serializable read (etcdctl: --consistency=s)",
            None => "set KV_MIRROR to keep a mirror of the keys readable on this node",
        };
        refuse(format!("{reason}; linearizable reads fail meanwhile: {hint}")).await
    }
}

async fn refuse<T>(reason: String) -> Result<T> {
    // A caller that retries in a loop must not starve other tasks.
    tokio::task::yield_now().await;
    Err(Error::Unavailable(Outage::ReadOnly(reason)))
}
