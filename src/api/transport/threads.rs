//! The threads that serve connections.
//!
//! A connection stays on one thread for its whole life: TLS, decoding, reads, encoding and watch event delivery all run there. Writes are
//! passed in batches to the member's *own thread*, which runs Raft and applies the log. Reads need only the store's lock, which they share
//! with that thread.
//!
//! ```text
//! one thread:   listener --accept--> the member's own thread
//! several:      listener --accept--> the member's own thread if it has no connection, else the thread with the fewest connections
//! ```
//!
//! # Invariants
//! - If there are other threads, the member's own thread serves at most one connection. A single client then never waits for another thread
//!   to wake up, and with many clients the thread that handles all writes has little else to do.
//! - Dropping [`ConnectionThreads`] joins its threads. Connections that are still open are aborted.

use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::runtime::{Handle, Runtime};
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::runtime::{environment, threads};

/// Blocking threads per connection thread, for decompression and JSON gateway conversions. All but the first are started on demand.
const BLOCKING_THREADS: usize = 4;

/// Distributes connections over a set of threads. The default is the member's own thread alone.
#[derive(Default)]
pub(crate) struct ConnectionThreads {
    own: ConnectionCount,
    others: Vec<ConnectionThread>,
}

/// Counts a thread's connections. Each connection holds one reference, and the thread holds one more.
type ConnectionCount = Arc<()>;

pub(crate) struct ConnectionThread {
    count: ConnectionCount,
    runtime: Handle,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl ConnectionThreads {
    /// Starts `threads` threads in addition to the member's own. If `threads` is at most 1, starts none, and the member's own thread serves
    /// all connections.
    ///
    /// # Errors
    /// `Io`, if a thread cannot be started.
    pub fn start(name: &str, threads: usize) -> Result<ConnectionThreads> {
        let count = if threads > 1 { threads } else { 0 };
        let others = (1..=count).map(|number| ConnectionThread::start(&format!("quorate-{number}-{name}"))).collect::<Result<_>>()?;
        Ok(ConnectionThreads { own: ConnectionCount::default(), others })
    }

    /// Picks the runtime for the next connection (`None` for the member's own thread, which is the caller), and returns a guard that counts
    /// the connection.
    pub(super) fn next(&self) -> (Option<&Handle>, ConnectionCount) {
        match self.others.iter().min_by_key(|thread| Arc::strong_count(&thread.count)) {
            Some(idlest) if Arc::strong_count(&self.own) > 1 => (Some(&idlest.runtime), idlest.count.clone()),
            _ => (None, self.own.clone()),
        }
    }
}

impl ConnectionThread {
    #[cfg(feature = "testing")]
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Starts a thread that runs its own runtime until it is dropped.
    ///
    /// # Errors
    /// `Io`.
    pub fn start(name: &str) -> Result<ConnectionThread> {
        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let serve = move |runtime: Runtime| {
            environment::set_connection_runtime(Some(runtime.handle().clone()));
            runtime.block_on(stopped);
        };
        let (runtime, thread) =
            threads::spawn_runtime(name, BLOCKING_THREADS, serve).map_err(|err| Error::io("start the thread", name, err))?;
        Ok(ConnectionThread { count: ConnectionCount::default(), runtime, stop, thread: Some(thread) })
    }
}

impl Drop for ConnectionThread {
    fn drop(&mut self) {
        self.stop.cancel();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a connection thread panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_spread_evenly_with_one_on_the_own_thread() {
        let threads = ConnectionThreads::start("test", 3).unwrap();
        let mut taken: Vec<_> = (0..7).map(|_| threads.next()).collect();
        let served = |count: &ConnectionCount| Arc::strong_count(count) - 1;
        assert!(taken[0].0.is_none() && served(&threads.own) == 1);
        assert_eq!(threads.others.iter().map(|thread| served(&thread.count)).collect::<Vec<_>>(), [2, 2, 2]);
        // The slot of a closed connection is reused first.
        let id = taken.remove(2).0.unwrap().id();
        assert_eq!(threads.next().0.unwrap().id(), id);
        taken.remove(0);
        assert!(threads.next().0.is_none());
        let alone = ConnectionThreads::start("test", 1).unwrap();
        assert!([alone.next(), alone.next()].iter().all(|(runtime, _)| runtime.is_none()));
    }

    #[test]
    fn remaining_tasks_are_dropped_with_the_threads() {
        let threads = ConnectionThreads::start("test", 2).unwrap();
        let _own = threads.next();
        let other = threads.next();
        let (dropped, wait) = std::sync::mpsc::channel::<()>();
        other.0.unwrap().spawn(async move {
            let _dropped = dropped;
            std::future::pending::<()>().await;
        });
        drop((_own, other));
        drop(threads);
        assert!(wait.recv().is_err());
    }
}
