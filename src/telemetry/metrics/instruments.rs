//! Thread-safe counters and histograms.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bucket bounds, in seconds, of etcd's histograms for log and backend syncs.
pub const SYNC_BUCKETS: [f64; 14] = [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

/// Bucket bounds, in seconds, for defragmentation.
pub const REWRITE_BUCKETS: [f64; 13] = [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2, 102.4, 204.8, 409.6];

/// Bucket bounds, in seconds, for store hashes and snapshots.
pub const LONG_BUCKETS: [f64; 17] =
    [0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 2.56, 5.12, 10.24, 20.48, 40.96, 81.92, 163.84, 327.68, 655.36];

/// Bucket bounds, in milliseconds, for whole compactions.
pub(super) const COMPACTION_BUCKETS: [f64; 14] =
    [100.0, 200.0, 400.0, 800.0, 1600.0, 3200.0, 6400.0, 12800.0, 25600.0, 51200.0, 102400.0, 204800.0, 409600.0, 819200.0];
/// Bucket bounds, in milliseconds, for the steps of a compaction.
pub(super) const COMPACTION_STEP_BUCKETS: [f64; 13] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 2048.0, 4096.0];

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one.
    pub fn inc(&self) {
        self.add(1);
    }

    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// The current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A histogram of durations.
#[derive(Debug)]
pub struct Latency {
    bounds: &'static [f64],
    /// One counter per bound, plus one counter for durations above the last bound.
    buckets: Box<[AtomicU64]>,
    nanos: AtomicU64,
}

impl Latency {
    /// An empty histogram with upper bounds in seconds, ascending.
    pub fn new(bounds: &'static [f64]) -> Self {
        Latency { bounds, buckets: (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect(), nanos: AtomicU64::new(0) }
    }

    /// Records one duration.
    pub fn observe(&self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = self.bounds.iter().position(|bound| seconds <= *bound).unwrap_or(self.bounds.len());
        if let Some(bucket) = self.buckets.get(bucket) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        self.nanos.fetch_add(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(super) fn histogram(&self) -> Histogram {
        let counts = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect();
        Histogram { bounds: self.bounds, counts, sum: self.nanos.load(Ordering::Relaxed) as f64 / 1e9 }
    }
}

/// A histogram of durations that etcd reports in milliseconds.
#[derive(Debug)]
pub(crate) struct MillisecondLatency(Latency);

impl MillisecondLatency {
    pub fn of_compactions() -> Self {
        MillisecondLatency(Latency::new(&COMPACTION_BUCKETS))
    }

    pub fn of_compaction_steps() -> Self {
        MillisecondLatency(Latency::new(&COMPACTION_STEP_BUCKETS))
    }

    pub fn observe(&self, took: Duration) {
        // `Latency` works in seconds. Scale the duration so that its numbers come out in milliseconds.
        self.0.observe(took.saturating_mul(1000));
    }

    pub fn histogram(&self) -> Histogram {
        self.0.histogram()
    }
}

/// A histogram as plain numbers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Histogram {
    /// Upper bounds, ascending.
    pub bounds: &'static [f64],
    /// The number of values in each bucket (not cumulative), plus one count for values above the last bound.
    pub counts: Vec<u64>,
    /// The sum of all values.
    pub sum: f64,
}
