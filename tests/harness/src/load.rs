//! Large writes, which exhaust buffers and preallocated space.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::MissedTickBehavior;

use crate::Client;

/// Keys that [`write_megabytes`] overwrites in turn.
const KEYS: usize = 10;

/// Limits [`write_megabytes`] to 25 MB/s, so that it does not saturate a healthy cluster.
const PUT_INTERVAL: Duration = Duration::from_millis(40);

/// 1 MB of random, and so incompressible, bytes.
pub fn megabyte() -> Bytes {
    let mut value = vec![0; 1_000_000];
    rand::fill(&mut value[..]);
    value.into()
}

/// Sends `count` puts of 1 MB one after another, and ignores errors. Returns after `timeout` at the latest.
pub async fn write_megabytes(client: &Client, count: usize, timeout: Duration) {
    let value = megabyte();
    let mut ticks = tokio::time::interval(PUT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let puts = async {
        for number in 0..count {
            ticks.tick().await;
            let _ = client.put(&format!("large/{}", number % KEYS), value.clone()).await;
        }
    };
    let _ = tokio::time::timeout(timeout, puts).await;
}
