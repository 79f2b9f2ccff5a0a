//! Writes a node's state to its directory. It uses a dedicated thread, because all of the runtime's blocking threads may be waiting for
//! DNS.

use std::sync::Arc;
use std::sync::mpsc as blocking;
use std::thread::JoinHandle;

use tokio::sync::oneshot;

use super::node_dir::NodeDir;
use super::paxos::NodeState;
use crate::error::{Error, Result};

/// Maximum queued states. There is never more than one, because the driver waits for each save.
const SAVES_MAX: usize = 1;

/// A state, and the channel for the result.
type Save = (NodeState, oneshot::Sender<Result<()>>);

/// Sends states to the thread, which exits when the `Saver` is dropped.
pub(super) struct Saver(blocking::SyncSender<Save>);

/// The writer thread. It holds the directory until it exits.
pub(super) struct SaverThread {
    thread: JoinHandle<()>,
    /// No value is ever sent. The channel closes when the thread has dropped the directory.
    ended: oneshot::Receiver<()>,
}

impl Saver {
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn start(dir: Arc<NodeDir>) -> Result<(Saver, SaverThread)> {
        let (saves, queue) = blocking::sync_channel::<Save>(SAVES_MAX);
        let (alive, ended) = oneshot::channel();
        let write = move || {
            while let Ok((state, done)) = queue.recv() {
                // The driver may have been stopped since.
                let _ = done.send(dir.save(&state));
            }
            drop(dir);
            drop::<oneshot::Sender<()>>(alive);
        };
        let thread = std::thread::Builder::new().name("quorate-embed-save".into()).spawn(write);
        let thread = thread.map_err(|err| Error::io("start the thread that writes", "the node's state", err))?;
        Ok((Saver(saves), SaverThread { thread, ended }))
    }

    /// Returns when the state is on disk.
    pub async fn save(&self, state: NodeState) -> Result<()> {
        let gone = || Error::Failed("the thread that writes the node's state has exited".into());
        let (done, saved) = oneshot::channel();
        // This does not block, because the previous save has completed.
        self.0.send((state, done)).map_err(|_| gone())?;
        saved.await.unwrap_or_else(|_| Err(gone()))
    }
}

impl SaverThread {
    /// Returns when the last state is written, and the directory is unlocked.
    pub async fn join(self) {
        let _ = self.ended.await;
        if self.thread.join().is_err() {
            tracing::error!("the thread that writes the node's state has panicked");
        }
    }
}
