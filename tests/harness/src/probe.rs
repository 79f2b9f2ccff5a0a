//! Measures the longest time without an acknowledged write.
//!
//! Puts are sent at a fixed rate, whether or not earlier ones were answered. A put that was forwarded to a dead leader may hang for
//! seconds, so a client that waited for each response would measure its own timeout. The request timeout bounds the number of puts in
//! flight.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use crate::Client;

struct Gaps {
    /// The last acknowledgement, or the start.
    last_write: Instant,
    longest: Duration,
}

/// A background task that writes until the probe is dropped.
pub struct Probe {
    gaps: Arc<Mutex<Gaps>>,
    task: JoinHandle<()>,
}

impl Probe {
    /// Sends one put per `interval`, to each of `clients` in turn. The interval is the resolution of the result.
    pub fn start(clients: Vec<Client>, interval: Duration) -> Probe {
        Probe::with_value(clients, interval, Bytes::new())
    }

    pub fn with_value(clients: Vec<Client>, interval: Duration, value: Bytes) -> Probe {
        let gaps = Arc::new(Mutex::new(Gaps { last_write: Instant::now(), longest: Duration::ZERO }));
        Probe { gaps: gaps.clone(), task: tokio::spawn(write(clients, interval, value, gaps)) }
    }

    /// The time since the last acknowledged write, or since the start.
    pub fn current_gap(&self) -> Duration {
        self.gaps.lock().unwrap().last_write.elapsed()
    }

    /// The longest time without an acknowledged write, including the current gap.
    pub fn longest_gap(&self) -> Duration {
        let gaps = self.gaps.lock().unwrap();
        gaps.longest.max(gaps.last_write.elapsed())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn write(clients: Vec<Client>, interval: Duration, value: Bytes, gaps: Arc<Mutex<Gaps>>) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut puts = JoinSet::new();
    for client in clients.into_iter().cycle() {
        ticks.tick().await;
        while puts.try_join_next().is_some() {}
        let gaps = gaps.clone();
        let value = value.clone();
        puts.spawn(async move {
            if client.put("probe", value).await.is_ok() {
                let mut gaps = gaps.lock().unwrap();
                *gaps = Gaps { last_write: Instant::now(), longest: gaps.longest.max(gaps.last_write.elapsed()) };
            }
        });
    }
}
