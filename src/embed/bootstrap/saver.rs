//! Writes a node's files on a dedicated thread, because all of the runtime's blocking threads may be waiting for DNS.

use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot};

use super::node_dir::NodeDir;
use crate::error::{Error, Result};
use crate::runtime::threads;

/// Maximum queued writes. When the queue is full, the caller waits.
const WRITES_MAX: usize = 2;

/// A write; `None` stops the thread.
type Write = Option<Box<dyn FnOnce(&NodeDir) + Send>>;

/// Sends writes to the thread.
#[derive(Clone)]
pub(crate) struct Saver(mpsc::Sender<Write>);

/// The writer thread. It keeps the directory locked until it exits, which happens when it is stopped or all savers are dropped.
pub(crate) struct SaverThread {
    saver: Saver,
    /// `None` in a simulation, where a task does the writes.
    thread: Option<JoinHandle<()>>,
    /// No value is ever sent. The channel closes when the thread has dropped the directory.
    ended: oneshot::Receiver<()>,
}

impl Saver {
    /// Starts the writer thread, or a task in a simulation.
    ///
    /// # Errors
    /// `Io` if the thread cannot be started.
    pub fn start(dir: Arc<NodeDir>) -> Result<(Saver, SaverThread)> {
        let (writes, mut queue) = mpsc::channel::<Write>(WRITES_MAX);
        let (alive, ended) = oneshot::channel();

        #[cfg(feature = "simulation")]
        if crate::runtime::environment::is_simulated() {
            tokio::spawn(crate::runtime::environment::owned(async move {
                while let Some(Some(write)) = queue.recv().await {
                    write(&dir);
                }
                drop((dir, alive));
            }));
            return Ok((Saver(writes.clone()), SaverThread { saver: Saver(writes), thread: None, ended }));
        }

        let run = move || {
            while let Some(Some(write)) = queue.blocking_recv() {
                write(&dir);
            }
            drop(dir);
            drop::<oneshot::Sender<()>>(alive);
        };
        let thread = threads::spawn("quorate-embed-save", run);
        let thread = thread.map_err(|err| Error::io("start the thread that writes", "the node's state", err))?;
        Ok((Saver(writes.clone()), SaverThread { saver: Saver(writes), thread: Some(thread), ended }))
    }

    /// Runs a write on the thread, and returns its result.
    pub async fn run(&self, write: impl FnOnce(&NodeDir) -> Result<()> + Send + 'static) -> Result<()> {
        let gone = || Error::Failed("the thread that writes the node's state has exited".into());
        let (done, written) = oneshot::channel();
        // The caller may have been cancelled by the time the write completes.
        self.0.send(Some(Box::new(move |dir| drop(done.send(write(dir)))))).await.map_err(|_| gone())?;
        written.await.unwrap_or_else(|_| Err(gone()))
    }
}

impl SaverThread {
    /// Returns when the queued writes are done, and the thread has released the directory. Later writes fail.
    pub async fn stop(self) {
        let _ = self.saver.0.send(None).await;
        let _ = self.ended.await;
        if self.thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that writes the node's state has panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::node_dir::DirOptions;
    use super::super::paxos::{NodeState, Unbound};
    use super::*;

    /// Stopping the thread at any moment unlocks the directory, even if savers still exist.
    #[tokio::test]
    async fn stopped_thread_unlocks_directory() {
        let dir = tempfile::tempdir().unwrap();
        for round in 0..20 {
            let (held, _) = NodeDir::open(dir.path(), &DirOptions::default()).unwrap();
            let (saver, thread) = Saver::start(Arc::new(held)).unwrap();
            let writer = saver.clone();
            tokio::spawn(async move { writer.run(|dir| dir.save(&NodeState::Unbound(Unbound::default()))).await });
            // Stop sometimes before the write, and sometimes during it.
            for _ in 0..round {
                tokio::task::yield_now().await;
            }
            thread.stop().await;
            assert!(saver.run(|_| Ok(())).await.is_err());
        }
        NodeDir::open(dir.path(), &DirOptions::default()).unwrap();
    }
}
