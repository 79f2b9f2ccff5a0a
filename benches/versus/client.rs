//! The closed loop of one client, and the counters that the clients of a thread share.

use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::stats::{Errors, Histogram};
use crate::wire::{Result, lock};

/// The pause of a client after an error, so that a dead server does not get a million requests.
const AFTER_ERROR: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    SetUp,
    Warm,
    Measured,
    Last,
    Over,
}

/// The shared counters of a thread's clients.
#[derive(Default)]
pub struct Tally {
    pub histogram: Histogram,
    pub operations: u64,
    /// Operations that ended after the measured time.
    pub late: u64,
    pub errors: Errors,
}

pub enum Signal {
    Ready,
    Finished,
    /// The thread could not even connect.
    Failed(String),
}

/// The shared state of one thread's clients.
pub struct Shared {
    pub phase: watch::Receiver<Phase>,
    pub tally: Mutex<Tally>,
    pub signals: Sender<Signal>,
}

impl Shared {
    pub fn fail(&self, error: impl ToString) {
        lock(&self.tally).errors.record(error);
    }

    fn count(&self, operations: u64, latency: Duration) {
        let phase = *self.phase.borrow();
        let mut tally = lock(&self.tally);
        match phase {
            Phase::SetUp | Phase::Warm => {}
            Phase::Measured => {
                tally.operations += operations;
                tally.histogram.record(latency);
            }
            Phase::Last | Phase::Over => {
                // The operation started within the measured time but ended after it. Its latency is recorded, but it does not count towards
                // throughput.
                tally.late += operations;
                tally.histogram.record(latency);
            }
        }
    }
}

/// A client, which always has one operation in progress.
pub trait Client: Send + 'static {
    fn set_up(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Performs one operation as the row defines it, or several operations that share one latency. Returns the number of operations.
    fn step(&mut self) -> impl Future<Output = Result<u64>> + Send;
}

pub async fn drive(mut client: impl Client, shared: Arc<Shared>) {
    let mut phase = shared.phase.clone();
    let set_up = client.set_up().await;
    let _ = shared.signals.send(Signal::Ready);
    match set_up {
        Err(error) => shared.fail(error),
        Ok(()) => {
            if phase.wait_for(|phase| *phase > Phase::SetUp).await.is_err() {
                return;
            }
            while *phase.borrow() < Phase::Last {
                let began = Instant::now();
                match client.step().await {
                    Ok(operations) => shared.count(operations, began.elapsed()),
                    Err(error) => {
                        shared.fail(error);
                        tokio::time::sleep(AFTER_ERROR).await;
                    }
                }
            }
        }
    }
    let _ = shared.signals.send(Signal::Finished);
    // Streams stay open until CPU time and bytes are read, because closing a thousand streams is work for the server.
    let _ = phase.wait_for(|phase| *phase == Phase::Over).await;
}
