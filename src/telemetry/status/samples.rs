//! Load and latency over the last hour, for the plots on the status page. The caller regularly passes in its cumulative counters, the
//! [`Totals`]. Each [`Sample`] is computed from the difference between two of these readings:
//!
//! ```text
//! Totals at 12:00:00   revision 100, 10 requests in 0.1 s
//! Totals at 12:00:10   revision 150, 30 requests in 0.2 s    ->   Sample: 5 writes per second, 5 ms per request
//! ```

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::telemetry::metrics::Histogram;
use crate::util::sync::lock;

/// The minimum time between two samples.
pub(crate) const INTERVAL: Duration = Duration::from_secs(10);

/// How long a sample is kept. Together with the interval, this limits the number of samples to 360.
pub(super) const WINDOW: Duration = Duration::from_secs(3600);

/// The JSON key, the title and the unit of each value in a sample.
pub(super) const SERIES: [(&str, &str, &str); 4] = [
    ("writesPerSecond", "Writes to the cluster", "/s"),
    ("readsPerSecond", "Reads at this server", "/s"),
    ("requestMs", "Mean request latency", "ms"),
    ("syncMs", "Mean disk sync latency", "ms"),
];

/// Cumulative counts since startup. If this node does not know a value, the field is `None` or has a count of 0.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub revision: Option<u64>,
    pub reads: Option<u64>,
    pub requests: Timed,
    pub syncs: Timed,
}

/// A number of operations and their total duration.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Timed {
    pub count: u64,
    pub seconds: f64,
}

impl Timed {
    pub fn of(histograms: &[Histogram]) -> Timed {
        Timed { count: histograms.iter().flat_map(|each| &each.counts).sum(), seconds: histograms.iter().map(|each| each.sum).sum() }
    }

    fn mean_ms_since(self, before: Timed) -> Option<f64> {
        (self.count > before.count).then(|| (self.seconds - before.seconds).max(0.0) * 1000.0 / (self.count - before.count) as f64)
    }
}

/// The values of the [`SERIES`] in one interval. A value is `None` if it is unknown, or is the mean of no operations.
type Values = [Option<f32>; SERIES.len()];

/// The values of one interval, and how long ago the interval ended.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Sample {
    pub age: Duration,
    pub values: Values,
}

/// The load and latency samples of the last hour.
#[derive(Default)]
pub(crate) struct RecentSamples(Mutex<Recorded>);

#[derive(Default)]
struct Recorded {
    /// The reading with which the current interval began.
    last: Option<(Instant, Totals)>,
    samples: VecDeque<(Instant, Values)>,
}

impl RecentSamples {
    /// Adds a sample if the current interval has lasted at least [`INTERVAL`]. The first call only begins an interval.
    pub fn record(&self, totals: Totals) {
        let now = Instant::now();
        let mut recorded = lock(&self.0);
        let (at, before) = *recorded.last.get_or_insert((now, totals));
        if now - at < INTERVAL {
            return;
        }
        let rate = |of: fn(Totals) -> Option<u64>| Some(of(totals)?.checked_sub(of(before)?)? as f64 / (now - at).as_secs_f64());
        let request_ms = totals.requests.mean_ms_since(before.requests);
        let sync_ms = totals.syncs.mean_ms_since(before.syncs);
        let values = [rate(|totals| totals.revision), rate(|totals| totals.reads), request_ms, sync_ms];
        recorded.samples.retain(|(at, _)| now - *at < WINDOW);
        recorded.samples.push_back((now, values.map(|value| Some(value? as f32))));
        recorded.last = Some((now, totals));
    }

    /// Returns the samples, oldest first.
    pub fn list(&self) -> Vec<Sample> {
        let recorded = lock(&self.0);
        recorded.samples.iter().map(|&(at, values)| Sample { age: at.elapsed(), values }).filter(|sample| sample.age <= WINDOW).collect()
    }
}
