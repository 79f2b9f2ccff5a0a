//! Large writes, which exhaust buffers and preallocated space.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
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

/// Overwrites a few keys at full speed, and compacts the history after every [`Overwrites::ROUND_BYTES`].
pub struct Overwrites {
    client: Client,
    keys: usize,
    value: Bytes,
    puts: usize,
}

impl Overwrites {
    pub const ROUND_BYTES: usize = 10_000_000;

    pub fn new(client: &Client, keys: usize, value_bytes: usize) -> Overwrites {
        Overwrites { client: client.clone(), keys, value: megabyte().slice(..value_bytes), puts: 0 }
    }

    pub fn written_bytes(&self) -> u64 {
        (self.puts * self.value.len()) as u64
    }

    /// Runs one round. Panics if a request fails.
    pub async fn write_and_compact(&mut self) {
        let numbers = self.puts..self.puts + Self::ROUND_BYTES / self.value.len();
        let put = async |number: usize| self.client.put(&format!("key{}", number % self.keys), self.value.clone()).await;
        let revisions: Result<Vec<i64>, _> = stream::iter(numbers.clone()).map(put).buffer_unordered(8).try_collect().await;
        let revisions = revisions.unwrap_or_else(|status| panic!("a put has failed after {} bytes: {status}", self.written_bytes()));
        self.puts = numbers.end;
        self.client.compact(revisions.into_iter().max().expect("a round has puts")).await.expect("the compaction is accepted");
    }
}

/// The disk usage of the files below a directory. Files that are removed meanwhile do not count.
pub fn directory_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let usage = |entry: std::fs::DirEntry| {
        entry.metadata().ok().map(|meta| if meta.is_dir() { directory_bytes(&entry.path()) } else { meta.blocks() * 512 })
    };
    entries.filter_map(usage).sum()
}
