//! Background writers, and large writes that exhaust buffers and preallocated space.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use crate::Client;
use crate::in_process::retry_if;
use crate::pb::{DeleteRangeRequest, PutRequest};

/// Keys that [`write_megabytes`] overwrites in turn.
const KEYS: usize = 10;

/// Limits [`write_megabytes`] to 25 MB/s, so that it does not saturate a healthy cluster.
const PUT_INTERVAL: Duration = Duration::from_millis(40);

/// The number of keys that the writers of a [`Load`] divide among themselves.
const LOAD_KEYS: usize = 200;

/// The value of each key whose last write was acknowledged; `None` after a deletion.
type Acknowledged = BTreeMap<String, Option<Bytes>>;

/// Writers that put and delete the keys below a prefix, some with a lease, until they are stopped.
pub struct Load {
    progress: Arc<Progress>,
    writers: Vec<JoinHandle<Acknowledged>>,
}

#[derive(Default)]
struct Progress {
    is_stopped: AtomicBool,
    revision: AtomicI64,
    writes: AtomicUsize,
}

impl Load {
    /// Starts 1, 2, 4 or 8 writers, which wait for `pause` after each write.
    pub fn start(client: &quorate::Client, prefix: &'static str, writers: usize, pause: Duration) -> Load {
        let progress = Arc::<Progress>::default();
        let spawn = |writer| tokio::spawn(write(client.clone(), prefix, (writer..).step_by(writers), pause, progress.clone()));
        Load { writers: (0..writers).map(spawn).collect(), progress }
    }

    /// The number of acknowledged writes.
    pub fn writes(&self) -> usize {
        self.progress.writes.load(SeqCst)
    }

    /// The newest acknowledged revision.
    pub fn revision(&self) -> i64 {
        self.progress.revision.load(SeqCst)
    }

    pub async fn stop(self) -> Acknowledged {
        self.progress.is_stopped.store(true, SeqCst);
        futures_util::future::join_all(self.writers).await.into_iter().flat_map(Result::unwrap).collect()
    }

    /// Stops the writers, and checks that `client` reads every acknowledged write.
    pub async fn verify(self, client: &quorate::Client) {
        let acknowledged = self.stop().await;
        assert!(acknowledged.len() > 10, "{acknowledged:?}");
        for (key, value) in acknowledged {
            assert_eq!(retry_if("a get", |_| true, || client.key(&key).get()).await.map(|kv| kv.value), value, "{key}");
        }
    }
}

async fn write(
    client: quorate::Client,
    prefix: &str,
    numbers: impl Iterator<Item = usize>,
    pause: Duration,
    progress: Arc<Progress>,
) -> Acknowledged {
    let lease = client.lease_grant(0, 3600).await.map_or(0, |lease| lease.id);
    let mut acknowledged = Acknowledged::new();
    for number in numbers.take_while(|_| !progress.is_stopped.load(SeqCst)) {
        // Every other round of writes overwrites a few keys, so that even a short run has several versions of them.
        let key = format!("{prefix}/{:03}", number % if number / 8 % 2 == 0 { LOAD_KEYS } else { 8 });
        let value = (number % 9 != 8).then(|| Bytes::from(format!("{number:width$}", width = 50 + number * 37 % 3000)));
        let header = match &value {
            None => client.delete_with(DeleteRangeRequest::key(&key)).await.map(|answer| answer.header),
            Some(value) => {
                let put = PutRequest { lease: if number % 5 == 0 { lease } else { 0 }, ..PutRequest::new(&key, value) };
                client.put_with(put).await.map(|answer| answer.header)
            }
        };
        let Ok(Some(header)) = header else {
            // The outcome is unknown: the member is too busy, or was stopped.
            acknowledged.remove(&key);
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };
        acknowledged.insert(key, value);
        progress.revision.fetch_max(header.revision, SeqCst);
        progress.writes.fetch_add(1, SeqCst);
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
    }
    acknowledged
}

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
