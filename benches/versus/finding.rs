//! Ratios between the two sides.
//!
//! A [`Finding`] is one line of the first table: one metric of one row, with one value for each round and side. Rounds are paired: the
//! ratio is the median of the rounds' ratios, with minimum and maximum, so that anything that slows down the whole machine cancels out.

use serde_json::{Value, json};

use crate::format::{count, size, three_digits, time};
use crate::load::Round;
use crate::rows::{Metric, Row};
use crate::stats::Spread;

/// One row, with the rounds of both sides.
pub struct Measured {
    pub row: Row,
    pub sides: [Vec<Round>; 2],
}

impl Measured {
    /// Returns both sides' values, with the same round at the same index. A round that one side could not measure is omitted for both
    /// sides, unless that side has no measurements at all.
    fn pairs(&self, metric: Metric) -> [Vec<f64>; 2] {
        let unpaired = self.sides.each_ref().map(|rounds| values(rounds, metric));
        if unpaired.iter().any(Vec::is_empty) {
            return unpaired;
        }
        let [a, b] = &self.sides;
        let (a, b) = a.iter().zip(b).filter_map(|(a, b)| value(a, metric).zip(value(b, metric))).unzip();
        [a, b]
    }

    /// The bytes written per operation over all rounds. A median would miss data that a server writes only occasionally, such as a new log
    /// file.
    fn written(&self) -> Option<[f64; 2]> {
        let mean = |rounds: &[Round]| {
            let bytes: f64 = rounds.iter().map(|round| round.server.map(|server| server.written_mb * 1e6)).sum::<Option<f64>>()?;
            let operations: u64 = rounds.iter().map(|round| round.accounted_operations).sum();
            (operations > 0).then(|| bytes / operations as f64)
        };
        Some([mean(&self.sides[0])?, mean(&self.sides[1])?])
    }

    pub fn errors(&self) -> u64 {
        self.sides.iter().flatten().map(|round| round.errors.count).sum()
    }

    /// The throughput, the CPU time and, if the row writes, the bytes written.
    pub fn findings(&self) -> Vec<Finding> {
        let finding = |metric| Finding {
            title: self.row.title.to_string(),
            metric,
            sides: self.pairs(metric),
            overall: if metric == Metric::Written { self.written() } else { None },
            errors: self.errors(),
        };
        let written = (!self.row.is_read_only()).then_some(Metric::Written);
        [Metric::Throughput, Metric::Cpu].into_iter().chain(written).map(finding).collect()
    }
}

pub fn values(rounds: &[Round], metric: Metric) -> Vec<f64> {
    rounds.iter().filter_map(|round| value(round, metric)).collect()
}

pub fn value(round: &Round, metric: Metric) -> Option<f64> {
    match metric {
        Metric::Throughput => Some(round.per_second()),
        Metric::P50 => (round.operations > 0).then_some(round.latency.p50_us),
        Metric::P99 => (round.operations > 0).then_some(round.latency.p99_us),
        Metric::Cpu => Some(round.per_operation(round.server?.cpu_s * 1e6)),
        Metric::Written => Some(round.per_operation(round.server?.written_mb * 1e6)),
        Metric::Memory => Some(round.server?.resident_mb * 1e6),
        Metric::Disk => None,
    }
}

/// One metric of both sides.
#[derive(Clone)]
pub struct Finding {
    pub title: String,
    pub metric: Metric,
    pub sides: [Vec<f64>; 2],
    /// The values of both sides over all rounds. If set, they are used instead of the medians.
    pub overall: Option<[f64; 2]>,
    pub errors: u64,
}

impl Finding {
    /// Returns the spread of the ratio of B to A. If `overall` is set, the ratio over all rounds replaces the median.
    pub fn ratio(&self) -> Option<Spread> {
        let [a, b] = &self.sides;
        let within = Spread::of(&a.iter().zip(b).map(|(a, b)| b / a).collect::<Vec<_>>())?;
        Some(self.overall.map_or(within, |[a, b]| Spread { median: b / a, ..within }))
    }

    /// A, B and the ratio, as cells of a table.
    pub fn cells(&self) -> String {
        let ratio = self.ratio().map_or("?".into(), |ratio| {
            format!("{} ({} to {})", three_digits(ratio.median), three_digits(ratio.min), three_digits(ratio.max))
        });
        let [a, b] =
            [0, 1].map(|at| self.overall.map_or_else(|| show_median(self.metric, &self.sides[at]), |all| show(self.metric, all[at])));
        if self.errors > 0 { format!("{a} | {b} | **errors**") } else { format!("{a} | {b} | {ratio}") }
    }

    pub fn json(&self) -> Value {
        json!({
            "title": self.title, "metric": self.metric.key(), "a": self.sides[0], "b": self.sides[1], "errors": self.errors,
            "ratio": self.ratio().map(|ratio| json!({ "median": ratio.median, "min": ratio.min, "max": ratio.max })),
        })
    }
}

pub fn show_median(metric: Metric, values: &[f64]) -> String {
    Spread::of(values).map_or("?".into(), |spread| show(metric, spread.median))
}

fn show(metric: Metric, value: f64) -> String {
    match metric {
        Metric::Throughput => count(value),
        Metric::P50 | Metric::P99 | Metric::Cpu => time(value),
        Metric::Written | Metric::Memory | Metric::Disk => size(value),
    }
}
