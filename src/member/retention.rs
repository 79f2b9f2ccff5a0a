//! Tracks which revisions are older than the period of a periodic compaction.
//!
//! A *sample* is the store's revision at some time. One sample is also kept on disk, with its wall-clock time, because a process that
//! restarts more often than the period would otherwise never compact. Without that file, the period only begins again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::environment;
use crate::storage::files::{self, HeldDir};
use crate::util::unix_time::since_epoch;

/// The file in `member`, with a revision and its time in milliseconds since 1970.
const FILE: &str = "retained-since";

pub(super) struct Retention {
    period: Duration,
    dir: Option<Arc<HeldDir>>,
    /// Each sample's revision, after the time at which it is one period old. The oldest comes first.
    samples: VecDeque<(Instant, i64)>,
    /// The newest revision that is known to be one period old.
    expired: i64,
    /// The revision in the file.
    saved: Option<i64>,
}

impl Retention {
    /// `newest` is the store's revision.
    pub async fn open(period: Duration, dir: Option<Arc<HeldDir>>, newest: i64) -> Retention {
        let mut retention = Retention { period, dir, samples: VecDeque::new(), expired: 0, saved: None };
        if let Some((revision, at)) = retention.load().await.filter(|(revision, _)| *revision <= newest) {
            retention.add(revision, since_epoch(environment::now()).saturating_sub(at));
            retention.saved = Some(revision);
        }
        retention
    }

    async fn load(&self) -> Option<(i64, Duration)> {
        let dir = self.dir.clone()?;
        let read = move || Ok(std::fs::read_to_string(dir.checked_path()?.join(FILE)).ok());
        let text = environment::try_blocking(read).await.ok()??;
        let (revision, at_ms) = text.trim().split_once(' ')?;
        Some((revision.parse().ok()?, Duration::from_millis(at_ms.parse().ok()?)))
    }

    fn add(&mut self, revision: i64, age: Duration) {
        self.samples.extend(Instant::now().checked_add(self.period.saturating_sub(age)).map(|due| (due, revision)));
    }

    /// Takes a sample, and returns the newest revision that is one period old; 0 if there is none.
    pub fn sample(&mut self, newest: i64) -> i64 {
        self.add(newest, Duration::ZERO);
        while let Some((_, revision)) = self.samples.pop_front_if(|(due, _)| *due <= Instant::now()) {
            self.expired = revision;
        }
        self.expired
    }

    /// Replaces the sample on disk once a compaction has reached it.
    pub async fn save(&mut self, newest: i64, compacted: i64) {
        let is_due = newest > compacted && self.saved.is_none_or(|saved| saved <= compacted);
        let Some(dir) = self.dir.clone().filter(|_| is_due) else { return };
        let text = format!("{newest} {}\n", since_epoch(environment::now()).as_millis());
        // After a failure, the next poll tries again.
        if environment::try_blocking(move || files::write_whole(dir.checked_path()?, FILE, text.as_bytes())).await.is_ok() {
            self.saved = Some(newest);
        }
    }
}
